//! Finds the commit from which a program is built.
//!
//! It is a macro so that a new commit recompiles only the `main.rs` files that call it. A build
//! script would recompile its package's library too, and all crates that depend on that.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

const DIRECTORY: &str = env!("CARGO_MANIFEST_DIR");

/// Expands to a `&'static str`: `DFS_COMMIT` if that is set, or else the abbreviated hash of
/// `HEAD`. It is empty if the sources are not a clone.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    // A copy of the sources may be inside another project's repository.
    let is_clone = git(&["rev-parse", "--show-prefix"]).as_deref() == Some("src/commit/");
    let (hash, files) = match git(&["rev-parse", "--short=8", "HEAD"]) {
        Some(hash) if is_clone => (hash, files_that_change_with_head()),
        _ => Default::default(),
    };

    // Cargo watches included files. Unused constants do not end up in the program. A commit goes
    // unnoticed only if the branch was packed and the reflog is disabled.
    let include = |file| format!("const _: &[u8] = include_bytes!({file:?});");
    let includes = String::from_iter(files.iter().map(include));
    let code = format!("{{ {includes} option_env!(\"DFS_COMMIT\").unwrap_or({hash:?}) }}");
    code.parse().expect("the code is well-formed")
}

fn files_that_change_with_head() -> Vec<PathBuf> {
    let branch = git(&["symbolic-ref", "HEAD"]).unwrap_or_else(|| "HEAD".into());
    ["HEAD", "logs/HEAD", "reftable/tables.list", &branch]
        .iter()
        .filter_map(|name| git(&["rev-parse", "--git-path", name]))
        .map(|path| Path::new(DIRECTORY).join(path))
        .filter(|path| path.is_file())
        .collect()
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).current_dir(DIRECTORY).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_string())
}
