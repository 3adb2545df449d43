//! Finds this host's copy of a job's secret. Its path contains the host's name, but launchers such
//! as srun pass the `DFS_SECRET_FILE` of `dfs run` to the tasks on all hosts.

use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

/// If `path` is a job's secret on another host, returns the same job's secret on this one.
pub(crate) fn local_copy(path: &Path) -> Option<PathBuf> {
    let job = job_id(path).filter(|_| !path.exists())?;
    // Anybody can create a directory or a link with a matching name in /tmp.
    let is_own = |entry: &DirEntry| {
        entry.metadata().is_ok_and(|it| it.is_dir() && it.uid() == geteuid().as_raw())
    };
    let secret = |entry: &DirEntry| entry.path().join("secret");
    let mut entries = fs::read_dir(path.parent()?.parent()?).ok()?.flatten();
    entries.find(|entry| job_id(&secret(entry)) == Some(job) && is_own(entry)).as_ref().map(secret)
}

/// Parses `dfs-job-USER-HOST-ID/secret`.
fn job_id(secret: &Path) -> Option<&str> {
    let directory = secret.parent().filter(|_| secret.ends_with("secret"))?.file_name()?;
    directory.to_str()?.strip_prefix("dfs-job-")?.rsplit('-').next()
}
