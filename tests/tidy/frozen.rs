//! Compares the encoded types and protocol limits with the baselines in `tests/frozen/`, and checks
//! that `apply`, which executes Raft log entries, is deterministic.
//!
//! A cluster may mix this release with the previous or the next one. Existing definitions therefore
//! never change, and types are extended only as `src/proto/level.rs` describes. To record
//! additions, run:
//!
//!     DFS_FREEZE=1 cargo test --test tidy frozen

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::iter::Peekable;

use dfs_proto::level::Level;
use dfs_proto::limits;

use crate::constants::Constants;
use crate::encoded::{Part, Types, types};
use crate::imports::{Module, Sources, tokens};
use crate::{assert_none, is_source, is_unit_test, module_of, root, sources};

const TYPES: &str = "tests/frozen/types.txt";
const LIMITS: &str = "tests/frozen/limits.txt";

const TYPES_HEADER: &str = "\
# The schema of every encoded type. Numbers are field indexes or variant tags, serde attributes
# follow `#`, and foreign types come from external crates. Older releases depend on this schema, so
# never change, reorder or remove an entry. Renaming is safe, because names are not encoded. See
# tests/tidy/frozen.rs.
";
/// Prefix of the line that gives the protocol level of the last release.
const LEVEL_PREFIX: &str = "# Level: ";
const LIMITS_HEADER: &str = "\
# The constants of every module that `apply` or message validation depends on. All nodes must apply
# a log entry identically, and every process must respect the limits that its peers enforce. See
# tests/tidy/frozen.rs.
";

/// The product's source files and their constants.
struct Project {
    files: Vec<(Module, String)>,
    constants: Constants,
}

impl Project {
    fn read() -> Project {
        let mut files = Vec::new();
        for (path, text) in sources() {
            if is_source(&path) && !is_unit_test(&path) {
                files.extend(module_of(&path).map(|module| (module, text)));
            }
        }
        Project::from_files(files)
    }

    fn from_files(files: Vec<(Module, String)>) -> Project {
        let mut constants = Constants::default();
        files.iter().for_each(|(module, text)| constants.add(module, text));
        Project { files, constants }
    }

    /// The encoded types, with two exceptions. Backups made by `dfs save` use JSON, so keys may be
    /// added anywhere; `tests/saves` checks their compatibility. `dfs up` copies its own binary to
    /// each host, so the job protocol never crosses releases.
    fn types(&self) -> Types {
        let is_command = |module: &Module, name: &str| {
            module.starts_with(&["dfs_cli", "commands", name].map(String::from))
        };
        let mut files = self.files.clone();
        files.retain(|(module, _)| !is_command(module, "save") && !is_command(module, "job"));
        types(&files, &self.constants)
    }

    /// The modules under `roots` and their transitive dependencies.
    fn dependencies(&self, roots: &[&str]) -> BTreeSet<Module> {
        let is_below = |module: &&Module| {
            let path = module.join("::") + "::";
            roots.iter().any(|root| path.starts_with(&format!("{root}::")))
        };
        let mut imports = Sources::default();
        self.files.iter().for_each(|(module, text)| imports.add(module.clone(), text));
        let modules = self.files.iter().map(|(module, _)| module);
        imports.closure(modules.filter(is_below).cloned())
    }
}

/// Rewrites the baseline if `DFS_FREEZE` is set. Otherwise asserts that nothing is new.
fn record(path: &str, text: String, new: Vec<String>) {
    if std::env::var_os("DFS_FREEZE").is_some() {
        return fs::write(root().join(path), text).expect("a writable project");
    }
    let advice = "these items are new. If they cannot affect older releases, run \
        `DFS_FREEZE=1 cargo test --test tidy frozen` to add them to";
    assert_none(new, &format!("{advice} {path}"));
}

fn write_parts(parts: &[Part], depth: usize, text: &mut String) {
    for part in parts {
        let number = if depth > 0 { part.number.to_string() } else { String::new() };
        let space = if number.is_empty() || part.name.is_empty() { "" } else { " " };
        let colon =
            if part.content.is_empty() || part.content.starts_with(' ') { "" } else { ": " };
        let indent = "    ".repeat(depth);
        *text += &format!("{indent}{number}{space}{}{colon}{}\n", part.name, part.content);
        write_parts(&part.parts, depth + 1, text);
    }
}

/// Parses the output of [`write_parts`].
fn read_parts<'a>(lines: &mut Peekable<impl Iterator<Item = &'a str>>, depth: usize) -> Vec<Part> {
    let mut parts = Vec::new();
    let indent = "    ".repeat(depth);
    while let Some(line) =
        lines.next_if(|line| line.strip_prefix(&indent).is_some_and(|line| !line.starts_with(' ')))
    {
        let line = line.trim_start();
        let digits = if depth > 0 { line.find([' ', ':']).unwrap_or(line.len()) } else { 0 };
        let (number, rest) = line.split_at(digits);
        let end = rest.find(": ").or_else(|| rest.find(" #")).unwrap_or(rest.len());
        let (name, content) = rest.split_at(end);
        parts.push(Part {
            number: number.parse().unwrap_or(0),
            name: name.trim_start().to_string(),
            content: content.strip_prefix(": ").unwrap_or(content).to_string(),
            parts: read_parts(lines, depth + 1),
        });
    }
    parts
}

/// The rules for adding a field or variant.
struct ExtensionRules {
    /// The protocol level of the baseline.
    frozen: Level,
    /// The protocol levels of this build.
    oldest: Level,
    own: Level,
}

impl ExtensionRules {
    /// Whether the type is `wrapper<N, ...>`, and `N` is a new level.
    fn is_new(&self, wrapper: &str, ty: &str) -> bool {
        let number = ty.strip_prefix(wrapper).and_then(|rest| rest.strip_prefix('<'));
        let number = number.and_then(|rest| rest.split(',').next()?.parse().ok());
        number.is_some_and(|number| {
            let level = Level::new(number);
            self.frozen < level && level <= self.own
        })
    }

    /// The type, without a `Since` or `Needs` that every supported level has.
    fn without_expired<'a>(&self, ty: &'a str) -> &'a str {
        let unwrap = || {
            let arguments = ty.strip_prefix("Since<").or_else(|| ty.strip_prefix("Needs<"))?;
            let (number, inner) = arguments.strip_suffix('>')?.split_once(", ")?;
            (Level::new(number.parse().ok()?) <= self.oldest).then_some(inner)
        };
        unwrap().unwrap_or(ty)
    }

    /// Returns an error message if adding this part breaks older releases.
    fn check_addition(&self, path: &str, added: &Part) -> Option<String> {
        let next = self.frozen.number() + 1;
        let advice = match path {
            // These have no payload, so their senders need a gate.
            "enum dfs_proto::Status" | "enum dfs_proto::Operation" => {
                format!("Send it only behind `Level::gate({next})`, and add it to {TYPES} by hand")
            }
            _ if path.starts_with("enum ") && !path.contains(", ") => {
                if matches!(&added.parts[..], [one] if self.is_new("Needs", &one.content)) {
                    return None;
                }
                format!("Write `{}(Needs<{next}, T>)`, where `T` holds all its fields", added.name)
            }
            _ if self.is_new("Since", &added.content) => return None,
            _ => format!(
                "If the receiver can ignore this field, write `{}: Since<{next}, T>`. \
                Otherwise leave the type as it is, and add a variant to an enum",
                added.name
            ),
        };
        Some(format!(
            "{path}: `{}` was added.\n    Rule: older releases must never receive unknown data. \
            {advice}. Then raise `Level::OWN` to {next} in src/proto/level.rs.",
            added.name
        ))
    }
}

/// Describes the first incompatible change from `old` to `new`. `path` identifies the part.
fn incompatibility(path: &str, old: &Part, new: &Part, rules: &ExtensionRules) -> Option<String> {
    if rules.without_expired(&old.content) != new.content {
        return Some(format!(
            "{path} was `{}` and is `{}`.\n    Rule: encoded fields keep their types and serde \
             attributes, because older releases decode them that way.",
            old.content, new.content
        ));
    }
    let has =
        |parts: &[Part], name: &str| !name.is_empty() && parts.iter().any(|part| part.name == name);
    for before in &old.parts {
        let number = before.number;
        let after = new.parts.iter().find(|part| part.number == number);
        // Names are not encoded, so a rename is fine. A name that changed position is a reorder.
        let is_reordered = |after: &Part| {
            after.name != before.name
                && (has(&old.parts, &after.name) || has(&new.parts, &before.name))
        };
        let Some(after) = after.filter(|after| !is_reordered(after)) else {
            let now = after.map_or("nothing".to_string(), |after| format!("`{}`", after.name));
            return Some(format!(
                "{path}: {now} is at index {number}, where `{}` was.\n    Rule: fields and \
                variants are never inserted, moved or removed, because they are encoded by \
                 position.",
                before.name
            ));
        };
        let name = if after.name.is_empty() { number.to_string() } else { after.name.clone() };
        let rule = incompatibility(&format!("{path}, {name}"), before, after, rules);
        if rule.is_some() {
            return rule;
        }
    }
    let is_added = |part: &&Part| old.parts.iter().all(|before| before.number != part.number);
    new.parts.iter().filter(is_added).find_map(|added| rules.check_addition(path, added))
}

/// Finds fields that allow a list element to encode as zero bytes. A malicious eight-byte length
/// could then announce 2^64 elements and exhaust memory.
fn empty_elements(types: &Types) -> Vec<String> {
    fn find(path: &str, parts: &[Part], findings: &mut Vec<String>) {
        for part in parts {
            let inner = part.content.strip_prefix("Since<").unwrap_or(&part.content);
            let is_struct = path.starts_with("struct ");
            if inner.contains("Since<")
                || is_struct && part.number == 0 && part.content.starts_with("Since<")
            {
                findings.push(format!("{path}, {}: {}", part.name, part.content));
            }
            find(&format!("{path}, {}", part.name), &part.parts, findings);
        }
    }
    let mut findings = Vec::new();
    types.values().for_each(|ty| find(&ty.name, &ty.parts, &mut findings));
    findings
}

/// Returns the incompatible changes and the names of new types.
fn compare_types(
    frozen: &[Part],
    types: &Types,
    rules: &ExtensionRules,
) -> (Vec<String>, Vec<String>) {
    let findings = frozen.iter().filter_map(|old| match types.get(&old.name) {
        Some(new) => incompatibility(&old.name, old, new, rules),
        // An external type disappears only if a type that used it changed. That change is reported
        // instead.
        None if old.name.starts_with("foreign ") => None,
        None => Some(format!(
            "{} is gone.\n    Rule: older releases still send this type. If it was only \
             renamed, rename it in {TYPES} too.",
            old.name
        )),
    });
    let is_new = |name: &&String| frozen.iter().all(|old| old.name != **name);
    (findings.collect(), types.keys().filter(is_new).cloned().collect())
}

#[test]
fn frozen_types_are_unchanged() {
    let types = Project::read().types();
    let recorded = fs::read_to_string(root().join(TYPES)).unwrap_or_default();
    let mut lines = recorded.lines().filter(|line| !line.starts_with('#')).peekable();
    let frozen = recorded.lines().find_map(|line| line.strip_prefix(LEVEL_PREFIX)?.parse().ok());
    let rules = ExtensionRules {
        frozen: Level::new(frozen.expect("a level")),
        oldest: Level::OLDEST,
        own: Level::OWN,
    };
    let (findings, mut new) = compare_types(&read_parts(&mut lines, 0), &types, &rules);
    assert_none(
        findings,
        "older releases would misread these types; see src/proto/level.rs for how to extend them",
    );
    assert_none(
        empty_elements(&types),
        "`Since` must wrap a whole field and must not be a struct's first field, so that list \
         elements never encode as zero bytes",
    );
    // A level takes further additions until its log entries are recorded for a release.
    let is_released = root().join(format!("tests/frozen/{}.logs", rules.own.number())).exists();
    let level = if is_released { rules.own } else { rules.frozen };
    if rules.frozen < level {
        new.push(format!("level {}", level.number()));
    }
    let mut text = format!("{TYPES_HEADER}{LEVEL_PREFIX}{}\n", level.number());
    write_parts(&types.into_values().collect::<Vec<_>>(), 0, &mut text);
    record(TYPES, text, new);
}

/// Modules that apply log entries or validate messages. Their constants are frozen, as are those of
/// their transitive dependencies.
const PROTOCOL_MODULES: &[&str] =
    &["dfs_proto::limits", "dfs_proto::wire", "dfs_node::namespace", "dfs_node::raft"];

/// Modules that processes use to find and talk to each other. Only their own constants are frozen.
const RENDEZVOUS_MODULES: &[&str] = &[
    "dfs_cli::commands::unmount",
    "dfs_runtime::net::private_socket",
    "dfs_runtime::net::encryption",
    "dfs_mount::process::flush_record",
];

#[test]
fn frozen_limits_are_unchanged() {
    let project = Project::read();
    let mut agreed = project.dependencies(PROTOCOL_MODULES);
    agreed.extend(
        RENDEZVOUS_MODULES.iter().map(|path| path.split("::").map(str::to_string).collect()),
    );
    // The protocol level is negotiated, so it may increase.
    agreed.remove(["dfs_proto", "level"].map(str::to_string).as_slice());
    let values = project.constants.values(|module| agreed.contains(module));
    for (name, value) in compiled_limits() {
        assert_eq!(values[&format!("dfs_proto::limits::{name}")], value);
    }
    let recorded = fs::read_to_string(root().join(LIMITS)).unwrap_or_default();
    let frozen: BTreeMap<&str, &str> =
        recorded.lines().filter_map(|line| line.split_once(" = ")).collect();
    let findings = frozen.iter().filter_map(|(name, old)| match values.get(*name) {
        Some(new) if new == old => None,
        Some(new) => Some(format!("{name} was {old} and is {new}")),
        None => Some(format!("{name} was {old} and is gone")),
    });
    assert_none(
        findings.collect(),
        &format!(
            "nodes with different limits diverge, and a peer that exceeds a limit is disconnected. \
             Keep the value. If neither `apply` nor another process depends on it, update its \
             line in {LIMITS} and explain why in the commit message"
        ),
    );
    let new = values.keys().filter(|name| !frozen.contains_key(name.as_str())).cloned().collect();
    let lines = values.iter().map(|(name, value)| format!("{name} = {value}\n"));
    record(LIMITS, LIMITS_HEADER.to_string() + &lines.collect::<String>(), new);
}

/// The encoded types of a one-file test project.
fn types_of(text: &str) -> Types {
    let macros = "macro_rules! ids { ($($(#[$d:meta])* $n:ident,)*) => { \
        $(#[derive(Serialize)] pub struct $n(u64);)* }; } ids!(/** x */ Id, Other,);";
    Project::from_files(vec![(vec!["a".to_string()], format!("{macros} {text}"))]).types()
}

#[test]
fn only_incompatible_type_changes_are_reported() {
    const S: &str =
        "#[derive(Serialize)] struct S { a: Id, b: Id, c: Vec<u8>, #[serde(skip)] d: u8 }";
    const E: &str = "#[derive(Serialize)] enum E { A, B(S), C { x: [u8; LENGTH] } } \
        const LENGTH: usize = 2 << 1;";
    let old = types_of(&format!("{S} {E}"));
    let mut text = String::new();
    write_parts(&old.values().cloned().collect::<Vec<_>>(), 0, &mut text);
    assert!(
        text.contains("enum a::E\n    0 A\n    1 B\n        0: S\n    2 C\n        0 x: [u8; 4]")
    );
    assert!(text.contains("struct a::Id\n    0: u64\n"), "{text}");
    let frozen = read_parts(&mut text.lines().peekable(), 0);
    assert_eq!(frozen, old.values().cloned().collect::<Vec<_>>());

    let rules =
        ExtensionRules { frozen: Level::new(13), oldest: Level::new(13), own: Level::new(14) };
    let compare = |from: &str, to: &str| {
        let changed = format!("{S} {E}").replace(from, to);
        assert_ne!(changed, format!("{S} {E}"));
        compare_types(&frozen, &types_of(&changed), &rules)
    };
    for (from, to, expected) in [
        ("a: Id, b: Id", "a: Id, n: Id, b: Id", "`n` is at index 1, where `b` was"),
        ("a: Id, b: Id", "b: Id, a: Id", "`b` is at index 0, where `a` was"),
        ("b: Id", "b: Other", "b was `Id` and is `Other`"),
        ("c: Vec<u8>,", "", "nothing is at index 2, where `c` was"),
        ("c: Vec<u8>,", "c: Vec<u8>, n: u8,", "write `n: Since<14, T>`"),
        ("c: Vec<u8>,", "c: Vec<u8>, n: Since<13, u8>,", "write `n: Since<14, T>`"),
        ("c: Vec<u8>,", "c: Vec<u8>, n: Since<15, u8>,", "raise `Level::OWN` to 14"),
        ("LENGTH] }", "LENGTH] }, N", "Write `N(Needs<14, T>)`"),
        ("LENGTH] }", "LENGTH] }, N(u8, Needs<14, u8>)", "Write `N(Needs<14, T>)`"),
        ("c: Vec<u8>", "#[serde(with = \"x\")] c: Vec<u8>", "# with = \"x\"`"),
        ("A, B(S)", "A, N, B(S)", "`N` is at index 1, where `B` was"),
        ("A, B(S)", "B(S), A", "`B` is at index 0, where `A` was"),
        ("enum E { A", "enum E { A { x: u8 }", "`x` was added"),
        ("2 << 1", "2 << 2", "x was `[u8; 4]` and is `[u8; 8]`"),
        ("enum E", "enum F", "enum a::E is gone"),
    ] {
        let (findings, _) = compare(from, to);
        assert!(
            findings.len() == 1 && findings[0].contains(expected),
            "{from} -> {to}: {findings:?}"
        );
    }
    for (from, to) in [("b: Id", "other: Id"), ("d: u8", "d: u16"), ("A, B(S)", "N, B(S)")] {
        assert_eq!(compare(from, to), (vec![], vec![]), "{from} -> {to}");
    }
    for (from, to) in [
        ("c: Vec<u8>,", "c: Vec<u8>, n: Since<14, u8>,"),
        ("LENGTH] }", "LENGTH], n: Since<14, u8> }"),
        ("LENGTH] }", "LENGTH] }, N(Needs<14, u8>)"),
    ] {
        assert_eq!(compare(from, to).0, Vec::<String>::new(), "{from} -> {to}");
    }
    for (fields, is_allowed) in
        [("u8, Since<14, u8>", true), ("Since<14, u8>", false), ("u8, Vec<Since<14, u8>>", false)]
    {
        let types = types_of(&format!("#[derive(Serialize)] struct N({fields});"));
        assert_eq!(empty_elements(&types).is_empty(), is_allowed, "{fields}");
    }
    assert_eq!(rules.without_expired("Since<13, Vec<u8>>"), "Vec<u8>");
    assert_eq!(rules.without_expired("Needs<14, u8>"), "Needs<14, u8>");
    let added = compare("const", "#[derive(Serialize)] struct N(u64); const");
    assert_eq!(added, (vec![], vec!["struct a::N".to_string()]));
}

/// A few values from the compiler, to cross-check the evaluator in `constants.rs`.
fn compiled_limits() -> [(&'static str, String); 4] {
    [
        ("SLOT_BYTES", limits::SLOT_BYTES.to_string()),
        ("FILE_BYTES_MAX", limits::FILE_BYTES_MAX.to_string()),
        ("COMPACTED_EXTENTS_MAX", limits::COMPACTED_EXTENTS_MAX.to_string()),
        ("SESSION_MARGIN", format!("{:?}", limits::SESSION_MARGIN)),
    ]
}

/// Identifiers whose use can give different results on different nodes or at different times.
const NONDETERMINISTIC: &[&str] = &[
    "f32",
    "f64",
    "HashMap",
    "HashSet",
    "RandomState",
    "DefaultHasher",
    "Instant",
    "SystemTime",
    "clock",
    "entropy",
    "Random",
    "thread",
];

/// Uses that are known to be deterministic, as (module, identifier).
const DETERMINISTIC_USES: &[(&str, &str)] = &[
    // A seeded generator acts as a hash function.
    ("dfs_proto::cluster::placement", "Random"),
    ("dfs_proto::random", "Random"),
    // Used only for lookups. Iteration order comes from a sorted set.
    ("dfs_node::namespace::tables::inode_map", "HashMap"),
    // Used only to display latencies.
    ("dfs_proto::activity", "f64"),
];

#[test]
fn apply_is_deterministic() {
    let project = Project::read();
    let mut findings = Vec::new();
    let applying = project.dependencies(&["dfs_node::namespace"]);
    for (module, text) in project.files.iter().filter(|(module, _)| applying.contains(module)) {
        let name = module.join("::");
        let is_exempt = |word: &str| DETERMINISTIC_USES.contains(&(name.as_str(), word));
        let words = tokens(text).into_iter();
        let suspects = words.filter(|word| NONDETERMINISTIC.contains(&word.as_str()));
        findings
            .extend(suspects.filter(|word| !is_exempt(word)).map(|word| format!("{name}: {word}")));
    }
    assert_none(findings, "`apply` must have the same result on every node, whenever it runs");
}
