//! Ownership and permissions of the files that this process creates. If such a file replaces
//! another, the cluster gives it the old file's permissions instead.

use std::sync::atomic::{AtomicBool, Ordering};

use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::library::StageFile;
use dfs_proto::wire::namespace::Op;
use dfs_runtime::text::read_lossy;

/// The owner and mode that a new file should get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Access {
    /// Permission bits, before the umask.
    pub(super) mode: u16,
    pub(super) umask: u16,
    /// User and group.
    pub(super) owner: (u32, u32),
}

impl Access {
    pub(super) fn of_new_file(mode: u16) -> Access {
        Access { mode: mode & 0o777, umask: umask(), owner: effective_ids() }
    }

    pub(super) fn stage(&self, parent: InodeId, name: &Name) -> Op {
        let Access { mode, umask, owner: (uid, gid) } = *self;
        Op::StageFile(StageFile { parent, name: name.clone(), mode, umask, uid, gid })
    }
}

/// See [`crate::blocking::act_as_root`].
pub(crate) static ACTS_AS_ROOT: AtomicBool = AtomicBool::new(false);

/// Returns the effective user and group of this process.
pub(super) fn effective_ids() -> (u32, u32) {
    if ACTS_AS_ROOT.load(Ordering::Relaxed) {
        return (0, 0);
    }
    (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw())
}

/// Returns the process's umask, read from `/proc`. The umask(2) call cannot read the mask without
/// changing it, which would race with other threads.
pub(super) fn umask() -> u16 {
    let status = read_lossy("/proc/self/status").unwrap_or_default();
    let bits = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    bits.and_then(|bits| u16::from_str_radix(bits.trim(), 8).ok()).unwrap_or(0o022)
}
