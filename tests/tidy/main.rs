//! Repository lints: style, layering, documentation references and format stability.

mod budgets;
mod constants;
mod derived;
mod encoded;
mod frozen;
mod imports;
mod macros;
mod packaged_manual;
mod reference;
mod releases;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum line width in code and documents.
const COLUMNS_MAX: usize = 100;

/// Files and directories that may use I/O, threads and clocks. All other product code is sans-I/O.
const DRIVERS: &[&str] = &[
    "src/main.rs",
    "src/cli/",
    "src/client/blocking/",
    "src/client/driver/",
    "src/commit/",
    "src/python/",
    "src/runtime/",
    "node/src/args.rs",
    "node/src/config_file.rs",
    "node/src/event_loop.rs",
    "node/src/group/",
    "node/src/main.rs",
    "node/src/memory.rs",
    "node/src/save_tasks.rs",
    "mount/src/main.rs",
    "mount/src/fuse/",
    "mount/src/process/",
];

/// APIs that sans-I/O code must not use.
const DRIVER_APIS: &[&str] = &[
    "mio::",
    "fuser::",
    "crossbeam_channel",
    "std::net::Tcp",
    "std::net::Udp",
    "std::net::{",
    "std::os::unix::net",
    "std::thread",
    "std::sync::mpsc",
    "Instant::now",
    "SystemTime::now",
    "std::fs::",
    "std::process::",
    "clock::now",
    "clock::suspended",
    "clock::wall",
];

/// Layering within a crate, as (path prefix, forbidden imports). Cargo enforces it between crates.
const LAYERS: &[(&str, &[&str])] = &[
    ("src/proto/types.rs", &["crate::wire", "crate::cluster"]),
    ("src/proto/status.rs", &["crate::wire"]),
    ("src/proto/wire/", &["crate::link"]),
    ("src/proto/cluster/placement.rs", &["crate::wire", "crate::link"]),
    ("src/client/core", &["dfs_runtime", "crate::driver", "crate::blocking"]),
    ("node/src/namespace/", &["crate::raft", "crate::chunk", "crate::node", "crate::event_loop"]),
    ("node/src/chunk/", &["crate::raft", "crate::namespace", "crate::node", "crate::event_loop"]),
    ("node/src/raft/", &["crate::chunk", "crate::node", "crate::event_loop"]),
    ("mount/src/fs", &["crate::fuse", "crate::process"]),
];

/// Dependencies that are confined to part of a crate, as (API, allowed path prefixes).
const CONFINED_APIS: &[(&str, &[&str])] = &[
    ("bincode::", &["src/proto/wire/codec"]),
    ("raft::prelude", &["node/src/raft/"]),
    ("eraftpb", &["node/src/raft/"]),
    ("snow::", &["src/runtime/net/"]),
    ("ring::aead", &["src/runtime/net/"]),
    ("ring::rand", &["src/runtime/entropy"]),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The path relative to the repository root.
fn relative(path: &Path) -> String {
    path.strip_prefix(root()).expect("below the project").to_string_lossy().into_owned()
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("readable project") {
        let path = entry.expect("readable entry").path();
        let name =
            path.file_name().expect("a directory entry has a name").to_string_lossy().into_owned();
        if name == "target" || name == ".git" {
            continue;
        }
        if path.is_dir() {
            collect(&path, files);
        } else {
            files.push(path);
        }
    }
}

/// All files of the project, sorted.
fn files() -> Vec<PathBuf> {
    let mut files = Vec::new();
    collect(root(), &mut files);
    files.sort();
    files
}

/// The relative path and text of every Rust file.
fn sources() -> Vec<(String, String)> {
    files()
        .iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .map(|path| (relative(path), fs::read_to_string(path).expect("UTF-8 source")))
        .collect()
}

/// Code lines before the unit tests, numbered from 1, without comments.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    // Stop at the first inline test module. A `mod tests;` declaration does not count, because
    // product code may follow it.
    let is_inline = |at: usize| text[at..].lines().nth(1).is_some_and(|line| line.contains('{'));
    let mut unit_tests = text.match_indices("#[cfg(test)]\nmod ").map(|(at, _)| at);
    let end = unit_tests.find(|&at| is_inline(at)).unwrap_or(text.len());
    numbered(&text[..end]).filter_map(|(number, line)| {
        let code = line.find("//").map_or(line, |at| &line[..at]);
        (!code.trim().is_empty()).then_some((number, code))
    })
}

fn numbered(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines())
}

/// Returns `path:line: word` for each match.
fn find_words<'a>(
    path: &str,
    lines: impl Iterator<Item = (usize, &'a str)>,
    words: &[&str],
) -> Vec<String> {
    let mut found = Vec::new();
    for (number, line) in lines {
        let here = words.iter().filter(|word| line.contains(**word));
        found.extend(here.map(|word| format!("{path}:{number}: {word}")));
    }
    found
}

fn is_source(path: &str) -> bool {
    ["src/", "node/src/", "mount/src/"].iter().any(|prefix| path.starts_with(prefix))
}

/// Whether the file contains only unit tests.
fn is_unit_test(path: &str) -> bool {
    path.ends_with("/tests.rs")
        || path.ends_with("_test.rs")
        || path.ends_with("_tests.rs")
        || path.contains("/tests/")
}

fn is_driver(path: &str) -> bool {
    is_unit_test(path)
        || DRIVERS
            .iter()
            .any(|driver| path == *driver || (driver.ends_with('/') && path.starts_with(driver)))
}

fn assert_none(findings: Vec<String>, rule: &str) {
    assert!(findings.is_empty(), "{rule}:\n  {}", findings.join("\n  "));
}

#[test]
fn files_have_module_docs() {
    let missing = sources().into_iter().filter(|(_, text)| !text.starts_with("//! "));
    assert_none(missing.map(|(path, _)| path).collect(), "these files do not begin with `//!`");
}

#[test]
fn state_machines_are_sans_io() {
    let mut findings = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| is_source(path) && !is_driver(path)) {
        findings.extend(find_words(path, code(text), DRIVER_APIS));
    }
    assert_none(findings, "only drivers may use sockets, threads, channels, files and clocks");
}

#[test]
fn layers_are_respected() {
    let mut findings = Vec::new();
    for (path, text) in &sources() {
        for (_, forbidden) in LAYERS.iter().filter(|(prefix, _)| path.starts_with(prefix)) {
            findings.extend(find_words(path, code(text), forbidden));
        }
    }
    assert_none(findings, "a lower layer imports a higher one");
}

/// The module path of a file in a product crate. Skips the `dfs` crate, which only forwards to
/// items defined elsewhere.
fn module_of(path: &str) -> Option<imports::Module> {
    const CRATES: &[(&str, &str)] = &[
        ("src/proto/", "dfs_proto"),
        ("src/runtime/", "dfs_runtime"),
        ("src/client/", "dfs_client"),
        ("src/cli/", "dfs_cli"),
        ("src/python/", "dfs_python"),
        ("node/src/", "dfs_node"),
        ("mount/src/", "dfs_mount"),
    ];
    let (prefix, name) = CRATES.iter().find(|(prefix, _)| path.starts_with(prefix))?;
    let below = path.strip_prefix(prefix)?.strip_suffix(".rs")?;
    let mut module = vec![name.to_string()];
    module.extend(below.split('/').map(str::to_string));
    let last = module.last()?.clone();
    // A `main.rs` is treated as a module of its package's library.
    let is_root = module.len() == 2 && last == "lib";
    if last == "mod" || is_root {
        module.pop();
    }
    Some(module)
}

#[test]
fn no_import_cycles() {
    let mut files = imports::Sources::default();
    for (path, text) in sources().iter().filter(|(path, _)| !is_unit_test(path)) {
        if let Some(module) = module_of(path) {
            files.add(module, text);
        }
    }
    assert_none(files.cycles(), "modules import each other in a cycle");
}

#[test]
fn import_cycles_are_found_and_reexports_are_followed() {
    let mut files = imports::Sources::default();
    let module = |path: &str| path.split("::").map(str::to_string).collect::<Vec<_>>();
    files.add(module("a"), "mod b; mod c; pub use self::b::B; pub use self::c::C;");
    files.add(module("a::b"), "use crate::C; pub struct B(C);");
    files.add(module("a::c"), "pub struct C; #[cfg(test)] mod tests { use crate::B; }");
    assert!(files.cycles().is_empty(), "{:?}", files.cycles());
    files.add(module("a::c"), "pub struct C; fn f() { assert!(matches!(0, super::b::ZERO)); }");
    let cycles = files.cycles();
    assert!(cycles.len() == 1 && cycles[0].starts_with("a: b, c"), "{cycles:?}");
}

#[test]
fn dependencies_are_confined() {
    let mut findings = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| is_source(path)) {
        let foreign = CONFINED_APIS
            .iter()
            .filter(|(_, owners)| !owners.iter().any(|owner| path.starts_with(owner)));
        let words: Vec<&str> = foreign.map(|(word, _)| *word).collect();
        findings.extend(find_words(path, code(text), &words));
    }
    assert_none(findings, "a library is used outside the files that own it");
}

#[test]
fn no_unfinished_code() {
    let words = [
        concat!("to", "do!"),
        concat!("un", "implemented!"),
        concat!("FIX", "ME"),
        concat!("TO", "DO"),
        concat!("db", "g!("),
    ];
    let mut findings = Vec::new();
    for (path, text) in &sources() {
        findings.extend(find_words(path, numbered(text), &words));
    }
    assert_none(findings, "unfinished code or debugging output");
}

#[test]
fn no_machine_specific_paths() {
    let words = [
        concat!("/ho", "me/"),
        concat!("/ro", "ot/"),
        concat!("/wo", "rk/"),
        concat!("/Us", "ers/"),
        concat!("../sh", "ared"),
    ];
    let mut findings = Vec::new();
    for path in files().iter().filter(|path| !path.ends_with("Cargo.lock")) {
        let Ok(text) = fs::read_to_string(path) else { continue };
        findings.extend(find_words(&relative(path), numbered(&text), &words));
    }
    assert_none(findings, "machine-specific paths");
}

#[test]
fn no_unexpected_top_level_files() {
    const ALLOWED: &[&str] = &[
        "Cargo.toml",
        "Cargo.lock",
        "README.md",
        "LICENSE",
        "clippy.toml",
        "rustfmt.toml",
        "src",
        "mount",
        "node",
        "tests",
        "examples",
        "benches",
        "target",
    ];
    let names = fs::read_dir(root())
        .expect("readable project")
        .map(|entry| entry.expect("readable").file_name());
    let extra = names
        .map(|name| name.to_string_lossy().into_owned())
        .filter(|name| !name.starts_with('.') && !ALLOWED.contains(&name.as_str()));
    assert_none(extra.collect(), "unexpected at the top level");
}

fn document(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// A new command must be recorded in `interfaces.txt` before messages or documents refer to it.
#[test]
fn quoted_commands_exist() {
    const UNLISTED: &[&str] = &["debug", "help", "job-helper"];
    let interfaces = document("tests/compat/interfaces.txt");
    let exists = |name: &str| {
        UNLISTED.contains(&name) || interfaces.lines().any(|line| line == format!("dfs: {name}"))
    };
    let mut findings = Vec::new();
    for path in files() {
        let Ok(text) = fs::read_to_string(&path) else { continue };
        for quoted in text.split("`dfs ").skip(1) {
            let name: String =
                quoted.chars().take_while(|c| c.is_ascii_lowercase() || *c == '-').collect();
            if name.starts_with(char::is_alphabetic) && !exists(&name) {
                findings.push(format!("{}: dfs {name}", relative(&path)));
            }
        }
    }
    assert_none(findings, "these commands are not in tests/compat/interfaces.txt");
}

/// The names of all test functions.
fn tests() -> BTreeSet<String> {
    let sources = sources();
    let parts = sources.iter().flat_map(|(_, text)| text.split("#[test]\n").skip(1));
    parts
        .filter_map(|part| part.trim_start().strip_prefix("fn ")?.split_once('('))
        .map(|(name, _)| name.to_string())
        .collect()
}

#[test]
fn guarantees_list_existing_tests() {
    let text = document("tests/guarantees.md");
    let tests = tests();
    let mut findings = Vec::new();
    for guarantee in 1..=10 {
        let Some((_, after)) = text.split_once(&format!("\n## P{guarantee}: ")) else {
            findings.push(format!("P{guarantee} has no section"));
            continue;
        };
        let section = after.split("\n#").next().expect("the first part is always there");
        let named: Vec<&str> = section.split('`').skip(1).step_by(2).collect();
        if named.is_empty() {
            findings.push(format!("P{guarantee} names no test"));
        }
        let missing = named.iter().filter(|name| !tests.contains(**name));
        findings.extend(missing.map(|name| format!("P{guarantee}: there is no test {name}")));
    }
    assert_none(findings, "each guarantee in tests/guarantees.md must list existing tests");
}

/// Each row of a design decision table links to the module that explains the decision. Modules must
/// not defer to a document for the explanation.
#[test]
fn design_decisions_link_to_existing_modules() {
    let sources = sources();
    let mut findings = Vec::new();
    for (path, text) in &sources {
        findings.extend(find_words(path, numbered(text), &[concat!("Design ", "note")]));
    }
    for design in ["mount/DESIGN.md", "node/DESIGN.md"] {
        let text = document(design);
        assert!(text.contains("| module |\n"), "{design} has no table of decisions");
        let tables = text.split("| module |\n").skip(1).map(|table| table.lines().skip(1));
        for row in tables.flat_map(|lines| lines.take_while(|line| line.starts_with('|'))) {
            let module = row.trim_end_matches(" |").rsplit("| ").next().unwrap_or_default();
            if !sources.iter().any(|(path, _)| module == format!("`{path}`")) {
                findings.push(format!("{design}: {module}"));
            }
        }
    }
    assert_none(findings, "each design decision must be explained in an existing module");
}

#[test]
fn lines_fit_in_100_columns() {
    let mut findings = Vec::new();
    for path in files().iter().filter(|path| has_width_limit(path)) {
        let text = fs::read_to_string(path).expect("UTF-8 text");
        for (number, line) in numbered(&text) {
            // Markdown table rows and TOML inline tables cannot be wrapped.
            let is_row = line.starts_with('|') || line.starts_with("    { ");
            if line.chars().count() > COLUMNS_MAX && !is_row {
                findings.push(format!("{}:{number}", relative(path)));
            }
        }
    }
    assert_none(findings, "lines wider than 100 columns");
}

/// The width limit applies to Rust, Markdown, TOML and scripts, which may have no extension.
fn has_width_limit(path: &Path) -> bool {
    match path.extension().and_then(|extension| extension.to_str()) {
        Some(extension) => matches!(extension, "rs" | "md" | "sh" | "toml"),
        None => fs::read(path).is_ok_and(|bytes| bytes.starts_with(b"#!")),
    }
}

/// Every path in a rule must match a file, or a renamed file would silently escape its rule.
#[test]
fn rules_match_existing_files() {
    let sources = sources();
    let owners = CONFINED_APIS.iter().flat_map(|(_, owners)| owners.iter());
    let named = DRIVERS.iter().chain(LAYERS.iter().map(|(prefix, _)| prefix)).chain(owners);
    let missing = named.filter(|named| !sources.iter().any(|(path, _)| path.starts_with(**named)));
    assert_none(missing.map(|named| named.to_string()).collect(), "rule matches no file");
}

#[test]
fn sans_io_check_detects_violations() {
    let text = "//! x\n#[cfg(test)]\nmod more_tests;\nuse mio::Poll; // std::thread\n// mio::\n\
        #[cfg(test)]\nmod tests { use std::thread; }\n";
    let found: Vec<usize> = code(text)
        .filter(|(_, line)| DRIVER_APIS.iter().any(|word| line.contains(word)))
        .map(|(number, _)| number)
        .collect();
    assert_eq!(found, [4], "comments and unit tests are exempt, code is not");
    assert!(is_driver("src/cli/lib.rs") && is_driver("node/src/main.rs"));
    assert!(
        !is_driver("node/src/node/core.rs")
            && !is_driver("src/client/core.rs")
            && !is_driver("node/src/args.rs.rs")
    );
}
