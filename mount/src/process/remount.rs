//! Changes the flags of an existing mount: `mount -o remount,...`.
//!
//! The kernel alone enforces these flags, because a copy of the flags in the daemon would go stale
//! on a remount. The daemon keeps its original options, such as `--nodes`, `--cache` and
//! `relaxed=`.
#![allow(clippy::disallowed_methods)] // This code may block and use the clock.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use dfs_runtime::mountinfo;
use dfs_runtime::timeout::Timeout;
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::process::args::MountOptions;
use crate::process::mounting::{error_message, mounts, print_notice, resolve};

/// How long to retry on EBUSY. FUSE releases files asynchronously, so the mount stays busy briefly
/// after close(2) returns.
const BUSY_TIMEOUT: Duration = Duration::from_secs(1);
const BUSY_RETRY: Duration = Duration::from_millis(5);

/// Remounts `point` with new flags. As with mount(8), flags missing from `options` are cleared.
pub(crate) fn change(point: &Path, options: &MountOptions) -> Result<(), String> {
    let shown = point.display();
    let path = resolve(point)?;
    let mounted = mounts()?.into_iter().rev().find(|mount| mount.point == path);
    let Some(mounted) = mounted.filter(|mount| mount.is_fuse()) else {
        return Err(format!("{shown}: not a dfs mount; omit remount to mount it"));
    };
    if options.allow_other.is_some_and(|wanted| wanted != mounted.has_option("allow_other")) {
        return Err(format!(
            "{shown}: cannot change allow_other on a remount; unmount and mount again"
        ));
    }
    for (name, is_given) in
        [("relaxed", !options.relaxed.is_zero()), ("snapdir", options.snapdir.is_some())]
    {
        if is_given {
            print_notice(&format!(
                "{shown}: {name}= is ignored on a remount; it applies to the next mount"
            ));
        }
    }
    let mut timeout = Timeout::new(BUSY_TIMEOUT);
    let done = loop {
        match set_flags(&path, options.flags) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) && !timeout.is_over() => {
                thread::sleep(BUSY_RETRY)
            }
            done => break done,
        }
    };
    done.map_err(|error| match error.raw_os_error() {
        Some(libc::EPERM) => {
            format!("{shown}: only root can remount; unmount and mount again instead")
        }
        Some(libc::EBUSY) => format!(
            "{shown}: files are open for writing, or were deleted and are still open; close them \
            first (fuser -vm {shown} lists the processes)"
        ),
        _ => format!("{shown}: cannot remount: {}", error_message(&error)),
    })?;
    if options.flags & libc::MS_RDONLY != 0 {
        // The kernel syncs a local file system on a read-only remount, but not a FUSE mount. An
        // fsync of any dfs directory commits all of the mount's dirty data.
        File::open(&path).and_then(|root| root.sync_all()).map_err(|error| {
            format!(
                "{shown}: remounted read-only, but not all data could be committed: {}",
                error_message(&error)
            )
        })?;
    }
    Ok(())
}

/// Whether the file system at `point` is currently read-only. `None` if it is no longer there.
pub(crate) fn is_read_only(point: &Path) -> Option<bool> {
    let mounted =
        mounts().ok()?.into_iter().rfind(|mount| mount.point == point && mount.is_fuse())?;
    // Ignore the per-mount flag, because a request may come through a writable bind mount.
    Some(mounted.has_option("ro"))
}

/// Returns a function that tells whether the mount at `point` is neither `ro` nor `noatime`. It
/// reads the mount table only after a change, which poll(2) reports; see proc_pid_mounts(5).
pub(crate) fn watch_atime_flags(point: PathBuf) -> impl FnMut() -> bool {
    let mut table: Option<File> = None;
    let mut allows_updates = true;
    move || {
        let has_changed = table.as_ref().is_none_or(|table| {
            poll(&mut [PollFd::new(table.as_fd(), PollFlags::POLLPRI)], PollTimeout::ZERO) != Ok(0)
        });
        if has_changed {
            table = table.take().or_else(|| File::open(mountinfo::PATH).ok());
            let mounts = mounts().unwrap_or_default();
            if let Some(own) = mounts.iter().rfind(|it| it.point == point && it.is_fuse()) {
                allows_updates = !own.is_read_only() && !own.has_mount_flag("noatime");
            }
        }
        allows_updates
    }
}

fn set_flags(path: &Path, flags: libc::c_ulong) -> io::Result<()> {
    let flags = MsFlags::MS_REMOUNT | MsFlags::from_bits_retain(flags);
    Ok(mount(None::<&str>, path, None::<&str>, flags, None::<&str>)?)
}
