//! How this process describes itself to the cluster, for `dfs sessions`.

use std::path::{Path, PathBuf};

use dfs_proto::wire::sessions::ClientDescription;

/// Describes this process. Omits what a sandbox hides.
pub fn own_description(mount_point: Option<&Path>) -> ClientDescription {
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    ClientDescription {
        host_name: nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned(),
        program: program.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        pid: std::process::id(),
        release: env!("CARGO_PKG_VERSION").to_string(),
        mount_point: mount_point.map(|path| path.display().to_string()),
        ..ClientDescription::default()
    }
}
