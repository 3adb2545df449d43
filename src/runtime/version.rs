//! Identifies this build: its version, its protocol level and, if known, its commit.

use std::sync::{LazyLock, OnceLock};

use dfs_proto::level::Level;

use crate::http::Exposition;

const VERSION: &str = env!("CARGO_PKG_VERSION");
static COMMIT: OnceLock<&str> = OnceLock::new();

/// Each program calls this first. If a library knew the commit, every commit would recompile it.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// What `--version` prints after the program's name.
pub fn version_text() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let commit = COMMIT.get().filter(|commit| !commit.is_empty());
        let commit = commit.map(|commit| format!(", commit {commit}")).unwrap_or_default();
        format!("{VERSION} (protocol level {}{commit})", Level::OWN.number())
    });
    &TEXT
}

/// Adds the metric `dfs_build_info`.
pub fn expose_version(exposition: &mut Exposition) {
    let level = Level::OWN.number().to_string();
    let commit = COMMIT.get().copied().unwrap_or_default();
    let labels = [("version", VERSION), ("level", &level), ("commit", commit)];
    exposition
        .gauge("dfs_build_info", "The program's version, protocol level and commit.")
        .value(&labels, 1);
}
