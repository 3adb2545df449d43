//! Checks of the project itself: what a machine can check of its style, its layers and its manual.

mod budgets;
mod constants;
mod derived;
mod encoded;
mod frozen;
mod imports;
mod macros;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Longest line of code, comments and documents.
const COLUMNS_MAX: usize = 100;

/// Files that may name sockets, threads, channels and clocks. Everything else under a `src` is a
/// core.
const DRIVERS: &[&str] = &[
    "src/args.rs",
    "src/cli/",
    "src/client/api.rs",
    "src/client/driver.rs",
    "src/manuals.rs",
    "src/net/",
    "src/secret.rs",
    "node/src/args.rs",
    "node/src/config_file.rs",
    "node/src/event_loop.rs",
    "node/src/main.rs",
    "mount/src/args.rs",
    "mount/src/caller.rs",
    "mount/src/convert.rs",
    "mount/src/daemonize.rs",
    "mount/src/embedded.rs",
    "mount/src/flush_record.rs",
    "mount/src/fuse.rs",
    "mount/src/guard.rs",
    "mount/src/dead_mount.rs",
    "mount/src/lock_request.rs",
    "mount/src/main.rs",
    "mount/src/mounting.rs",
    "mount/src/notifier.rs",
    "mount/src/remount.rs",
    "mount/src/replies.rs",
    "mount/src/run.rs",
    "mount/src/server.rs",
    "mount/src/signals.rs",
    "mount/src/signal_watch.rs",
    "mount/src/web_pages.rs",
];

/// What no core may name.
const DRIVER_WORDS: &[&str] = &[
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

/// (files, what they must not import): the layers, lowest first.
const LAYERS: &[(&str, &[&str])] = &[
    ("src/types.rs", &["crate::wire", "crate::client", "crate::net", "crate::cluster_map"]),
    ("src/status.rs", &["crate::wire", "crate::client", "crate::net"]),
    ("src/wire/", &["crate::client", "crate::net", "crate::link"]),
    ("src/placement.rs", &["crate::wire", "crate::client", "crate::net", "crate::link"]),
    ("src/peers.rs", &["crate::client", "crate::net"]),
    ("src/client/core", &["crate::net", "crate::client::driver", "crate::client::api"]),
    ("node/src/namespace/", &["crate::raft", "crate::chunk", "crate::node", "crate::event_loop"]),
    ("node/src/chunk/", &["crate::raft", "crate::namespace", "crate::node", "crate::event_loop"]),
    ("node/src/raft/", &["crate::chunk", "crate::node", "crate::event_loop"]),
    ("mount/src/fs", &["crate::fuse", "crate::daemonize"]),
];

/// (words, the only files that may use them).
const OWNERS: &[(&str, &[&str])] = &[
    ("bincode::", &["src/wire/codec"]),
    ("fuser::", &["mount/"]),
    ("raft::prelude", &["node/src/raft/"]),
    ("eraftpb", &["node/src/raft/"]),
    ("snow::", &["src/net/"]),
    ("ring::aead", &["src/net/"]),
    ("ring::rand", &["src/entropy"]),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Path relative to the project.
fn short(path: &Path) -> String {
    path.strip_prefix(root()).expect("below the project").to_string_lossy().into_owned()
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("readable project") {
        let path = entry.expect("readable entry").path();
        let name = path.file_name().expect("named").to_string_lossy().into_owned();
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

/// (short path, text) of all Rust files.
fn sources() -> Vec<(String, String)> {
    files()
        .iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .map(|path| (short(path), fs::read_to_string(path).expect("UTF-8 source")))
        .collect()
}

/// Code lines before the unit tests, numbered from 1, without comments.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    // `mod tests;` may stand before the code.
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

/// Says where these lines of a file contain one of the words.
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

/// Unit tests in a file of their own; they may use what they need.
fn is_unit_test(path: &str) -> bool {
    path.ends_with("/tests.rs")
        || path.ends_with("_test.rs")
        || path.ends_with("_tests.rs")
        || path.contains("/tests/")
        || path.contains("_test/")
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
fn files_say_what_they_are_for() {
    let silent = sources().into_iter().filter(|(_, text)| !text.starts_with("//! "));
    assert_none(silent.map(|(path, _)| path).collect(), "these files do not begin with `//!`");
}

#[test]
fn cores_name_no_driver() {
    let mut findings = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| is_source(path) && !is_driver(path)) {
        findings.extend(find_words(path, code(text), DRIVER_WORDS));
    }
    assert_none(findings, "only drivers name sockets, threads, channels, files and clocks");
}

#[test]
fn imports_point_one_way() {
    let mut findings = Vec::new();
    for (path, text) in &sources() {
        for (_, forbidden) in LAYERS.iter().filter(|(prefix, _)| path.starts_with(prefix)) {
            findings.extend(find_words(path, code(text), forbidden));
        }
    }
    assert_none(findings, "a lower layer imports a higher one");
}

/// The module that a source file is, from the name of its crate down.
fn module_of(path: &str) -> Option<imports::Module> {
    const CRATES: &[(&str, &str)] = &[
        ("src/cli/", "cli"),
        ("src/", "dfs"),
        ("node/src/", "dfs_node"),
        ("mount/src/", "dfs_mount"),
    ];
    let (prefix, name) = CRATES.iter().find(|(prefix, _)| path.starts_with(prefix))?;
    let below = path.strip_prefix(prefix)?.strip_suffix(".rs")?;
    let mut module = vec![name.to_string()];
    module.extend(below.split('/').map(str::to_string));
    let last = module.last()?.clone();
    // The other programs have a library, so their `main.rs` is a module beside it.
    let is_root = module.len() == 2 && (last == "lib" || last == "main" && *name == "cli");
    if last == "mod" || is_root {
        module.pop();
    }
    Some(module)
}

#[test]
fn no_modules_import_each_other() {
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
fn libraries_have_one_owner() {
    let mut findings = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| is_source(path)) {
        let foreign =
            OWNERS.iter().filter(|(_, owners)| !owners.iter().any(|owner| path.starts_with(owner)));
        let words: Vec<&str> = foreign.map(|(word, _)| *word).collect();
        findings.extend(find_words(path, code(text), &words));
    }
    assert_none(findings, "a library is used outside the files that own it");
}

#[test]
fn nothing_is_left_undone() {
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
    assert_none(findings, "finish it, or answer \"not yet\"");
}

#[test]
fn no_path_of_one_machine_is_named() {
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
        findings.extend(find_words(&short(path), numbered(&text), &words));
    }
    assert_none(findings, "a path that exists on one machine only");
}

#[test]
fn the_top_level_is_as_agreed() {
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

/// Names of all tests of the project.
fn tests() -> BTreeSet<String> {
    let sources = sources();
    let parts = sources.iter().flat_map(|(_, text)| text.split("#[test]\n").skip(1));
    parts
        .filter_map(|part| part.trim_start().strip_prefix("fn ")?.split_once('('))
        .map(|(name, _)| name.to_string())
        .collect()
}

#[test]
fn each_guarantee_names_its_tests() {
    let text = document("tests/README.md");
    let tests = tests();
    let mut findings = Vec::new();
    for guarantee in 1..=10 {
        let Some((_, after)) = text.split_once(&format!("\n### P{guarantee}: ")) else {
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
    assert_none(findings, "the guarantees in tests/README.md");
}

/// The tables of decisions in the documents name the modules that explain them. So no module refers
/// to a document for that.
#[test]
fn decisions_are_explained_in_modules_that_exist() {
    let sources = sources();
    let mut findings = Vec::new();
    for (path, text) in &sources {
        findings.extend(find_words(path, numbered(text), &[concat!("Design ", "note")]));
    }
    for place in ["mount/README.md", "node/README.md"] {
        let text = document(place);
        assert!(text.contains("| module |\n"), "{place} has no table of decisions");
        let tables = text.split("| module |\n").skip(1).map(|table| table.lines().skip(1));
        for row in tables.flat_map(|lines| lines.take_while(|line| line.starts_with('|'))) {
            let module = row.trim_end_matches(" |").rsplit("| ").next().unwrap_or_default();
            if !sources.iter().any(|(path, _)| module == format!("`{path}`")) {
                findings.push(format!("{place}: {module}"));
            }
        }
    }
    assert_none(findings, "a decision without its module, or a module that refers to a document");
}

#[test]
fn lines_are_narrow() {
    let mut findings = Vec::new();
    for path in files().iter().filter(|path| has_short_lines(path)) {
        let text = fs::read_to_string(path).expect("UTF-8 text");
        for (number, line) in numbered(&text) {
            // A row of a table cannot be broken, nor can an inline table of TOML.
            let is_row = line.starts_with('|') || line.starts_with("    { ");
            if line.chars().count() > COLUMNS_MAX && !is_row {
                findings.push(format!("{}:{number}", short(path)));
            }
        }
    }
    assert_none(findings, "lines end at 100 columns");
}

/// Whether the rule for lines holds for the file: for code, documents, settings, and scripts, which
/// may have no extension.
fn has_short_lines(path: &Path) -> bool {
    match path.extension().and_then(|extension| extension.to_str()) {
        Some(extension) => matches!(extension, "rs" | "md" | "sh" | "toml"),
        None => fs::read(path).is_ok_and(|bytes| bytes.starts_with(b"#!")),
    }
}

/// A file that was renamed would otherwise escape its rule.
#[test]
fn the_rules_name_files_that_exist() {
    let sources = sources();
    let owners = OWNERS.iter().flat_map(|(_, owners)| owners.iter());
    let named = DRIVERS.iter().chain(LAYERS.iter().map(|(prefix, _)| prefix)).chain(owners);
    let missing = named.filter(|named| !sources.iter().any(|(path, _)| path.starts_with(**named)));
    assert_none(missing.map(|named| named.to_string()).collect(), "a rule is for no file");
}

#[test]
fn the_rules_find_what_they_forbid() {
    let text = "//! x\n#[cfg(test)]\nmod more_tests;\nuse mio::Poll; // std::thread\n// mio::\n\
        #[cfg(test)]\nmod tests { use std::thread; }\n";
    let found: Vec<usize> = code(text)
        .filter(|(_, line)| DRIVER_WORDS.iter().any(|word| line.contains(word)))
        .map(|(number, _)| number)
        .collect();
    assert_eq!(found, [4], "comments and unit tests are exempt, code is not");
    assert!(is_driver("src/cli/main.rs") && is_driver("node/src/main.rs"));
    assert!(
        !is_driver("node/src/node.rs")
            && !is_driver("src/client/core.rs")
            && !is_driver("src/args.rs.rs")
    );
}
