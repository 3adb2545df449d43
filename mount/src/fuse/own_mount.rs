//! Lets a thread of the mount *visit* a file: make a system call on it, as an application would.
//! That does what no notification can; see `fs/kernel_cache/refresh.rs`.
//!
//! The thread looks up a secret name in the root directory, which the mount resolves to the inode.
//! This works for renamed and unlinked files, needs no privileges, and leaves no descriptor that
//! would keep the mount busy.
//!
//! Opening a file shows its name to `inotify`, so that visit uses a second name, which works only
//! for this process and its user.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use dfs_proto::limits;
use dfs_proto::types::InodeId;
use dfs_runtime::{entropy, mountinfo};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use crate::fs::requests::Context;

#[derive(Debug)]
pub(crate) struct OwnMount {
    point: PathBuf,
    /// The superblock's `major:minor`.
    device: String,
    /// Precedes the inode number in a name. It is too long for a real one, but not for FUSE.
    prefix: String,
    /// Likewise, for the names that are not secret.
    open_prefix: String,
}

impl OwnMount {
    pub fn new(point: PathBuf, device: String) -> io::Result<Self> {
        let secret = u128::from_ne_bytes(entropy::draw()?);
        let prefix = format!("{secret:-<0$x}", limits::NAME_BYTES_MAX);
        let open_prefix =
            format!("{:-<1$}", format!(".dfs-flush-{device}"), limits::NAME_BYTES_MAX);
        Ok(OwnMount { point, device, prefix, open_prefix })
    }

    /// The inode that a secret name stands for.
    pub(super) fn resolve(&self, name: &[u8], caller: Context) -> Option<InodeId> {
        // Requests on an idmapped mount have no user.
        let is_trusted = || {
            caller.uid == nix::unistd::geteuid().as_raw()
                || Path::new(&format!("/proc/self/task/{}", caller.pid)).exists()
        };
        let number = match name.strip_prefix(self.open_prefix.as_bytes()) {
            Some(number) if is_trusted() => number,
            _ => name.strip_prefix(self.prefix.as_bytes())?,
        };
        str::from_utf8(number).ok()?.parse().ok().map(InodeId)
    }

    /// Writes the file's dirty pages back and waits for them, as any close(2) does (`fuse_flush`).
    pub(super) fn flush(&self, ino: InodeId) -> io::Result<()> {
        self.visit(&self.open_prefix, ino, |path| {
            let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            nix::unistd::close(nix::fcntl::open(path.as_c_str(), flags, Mode::empty())?)
        })
    }

    /// syncfs(2). It only speeds things up, because not every kernel waits for FUSE in it.
    pub(super) fn write_back(&self) -> io::Result<()> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = nix::fcntl::open(&self.point, flags, Mode::empty())?;
        let device = nix::sys::stat::fstat(&root)?.st_dev;
        // Another file system may have taken this one's place.
        if format!("{}:{}", libc::major(device), libc::minor(device)) == self.device {
            nix::unistd::syncfs(&root)?;
        }
        Ok(())
    }

    /// Makes the kernel apply the file's attributes, and returns the size that it then has.
    pub(super) fn apply_size(&self, ino: InodeId) -> io::Result<u64> {
        self.visit(&self.prefix, ino, |path| {
            // The lookup has fetched the attributes.
            let flags = libc::AT_STATX_DONT_SYNC;
            // SAFETY: an all-zero statx is valid; the path and the buffer outlive the call.
            unsafe {
                let mut stat: libc::statx = std::mem::zeroed();
                let status =
                    libc::statx(libc::AT_FDCWD, path.as_ptr(), flags, libc::STATX_SIZE, &mut stat);
                Errno::result(status).map(|_| stat.stx_size)
            }
        })
    }

    /// Waits for the current holder of the file's inode lock.
    pub(super) fn await_inode_lock(&self, ino: InodeId) -> io::Result<()> {
        self.visit(&self.prefix, ino, |path| {
            // The VFS takes the lock, and the mount then rejects this name.
            // SAFETY: both strings outlive the call.
            match Errno::result(unsafe { libc::removexattr(path.as_ptr(), c"system.-".as_ptr()) }) {
                // Nothing that the lock protects can happen on a read-only mount.
                Err(Errno::EOPNOTSUPP | Errno::EROFS) => Ok(()),
                result => result.map(drop),
            }
        })
    }

    /// Tries the mount point, and then the other places to which the root has been moved or bound.
    fn visit<T>(
        &self,
        prefix: &str,
        ino: InodeId,
        call: impl Fn(CString) -> nix::Result<T>,
    ) -> io::Result<T> {
        let call_below = |point: &Path| {
            let path = point.join(format!("{prefix}{}", ino.0));
            Ok(call(CString::new(path.into_os_string().into_vec())?)?)
        };
        call_below(&self.point).or_else(|error: io::Error| {
            let mut others = mountinfo::read()?.into_iter().filter(|it| {
                it.device() == self.device && it.root == Path::new("/") && it.point != self.point
            });
            others.find_map(|other| call_below(&other.point).ok()).ok_or(error)
        })
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::Name;

    use super::*;

    const STRANGER: Context = Context { uid: u32::MAX, gid: 0, pid: 0 };

    #[test]
    fn visible_names_work_only_for_the_mount() {
        let own = OwnMount::new("/".into(), "0:1".into()).unwrap();
        let name = format!("{}7", own.open_prefix);
        assert_eq!(own.resolve(name.as_bytes(), STRANGER), None);
        let thread = Context { pid: std::process::id(), ..STRANGER };
        assert_eq!(own.resolve(name.as_bytes(), thread), Some(InodeId(7)));
    }

    #[test]
    fn secret_names_are_not_valid_elsewhere() {
        let [own, other] = [(); 2].map(|()| OwnMount::new("/".into(), "0:1".into()).unwrap());
        let name = format!("{}7", own.prefix);
        assert_eq!(own.resolve(name.as_bytes(), STRANGER), Some(InodeId(7)));
        assert_eq!(other.resolve(name.as_bytes(), STRANGER), None);
        assert!(Name::new(name).is_err());
    }
}
