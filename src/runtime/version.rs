//! Identifies this build: its version, its protocol level and, if known, its commit.

use std::sync::LazyLock;

use dfs_proto::level::Level;

use crate::http::Exposition;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Set by `build.rs`, or by whoever builds from a source archive.
const COMMIT: Option<&str> = option_env!("DFS_COMMIT");

/// What `--version` prints after the program's name.
pub fn version_text() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let commit = COMMIT.filter(|commit| !commit.is_empty());
        let commit = commit.map(|commit| format!(", commit {commit}")).unwrap_or_default();
        format!("{VERSION} (protocol level {}{commit})", Level::OWN.number())
    });
    &TEXT
}

/// Adds the metric `dfs_build_info`.
pub fn expose_version(exposition: &mut Exposition) {
    let level = Level::OWN.number().to_string();
    let labels = [("version", VERSION), ("level", &level), ("commit", COMMIT.unwrap_or_default())];
    exposition
        .gauge("dfs_build_info", "The program's version, protocol level and commit.")
        .value(&labels, 1);
}
