//! Lets a thread of the mount *visit* a file: make a system call on it, as an application would.
//! That does what no notification can; see `fs/kernel_cache/refresh.rs`.
//!
//! The thread looks up a secret name in the root directory, which the mount resolves to the inode.
//! This works for renamed and unlinked files, needs no privileges, and leaves no descriptor that
//! would keep the mount busy.
//!
//! That lookup needs the root directory's lock, and would move a directory's only dentry. A file
//! handle has neither problem, but needs a privilege. Without it, a directory is found by its path.
//!
//! Opening a file shows its name to `inotify`, so that visit uses a second name, which works only
//! for this process and its user.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Weak;

use dfs_proto::limits;
use dfs_proto::types::InodeId;
use dfs_runtime::{entropy, mountinfo};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag};
use nix::sched::CloneFlags;
use nix::sys::stat::Mode;

use crate::fs::kernel_cache::{Permissions, Visited};
use crate::fs::requests::Context;
use crate::fuse::detached;
use crate::fuse::node_ids::node_id;

/// What `stat` shows for an ID that is not mapped in the caller's user namespace.
const OVERFLOW_ID: u32 = 65534;
const PATH_FLAGS: OFlag = OFlag::O_PATH.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

#[derive(Debug)]
pub(crate) struct OwnMount {
    point: PathBuf,
    /// The superblock's `major:minor`.
    device: String,
    /// The connection's /dev/fuse. It is closed with the notifier.
    connection: Weak<File>,
    /// Precedes the inode number in a name. It is too long for a real one, but not for FUSE.
    prefix: String,
    /// Likewise, for the names that are not secret.
    open_prefix: String,
}

impl OwnMount {
    pub(crate) fn new(point: PathBuf, device: String, connection: Weak<File>) -> io::Result<Self> {
        let secret = u128::from_ne_bytes(entropy::draw()?);
        let prefix = format!("{secret:-<0$x}", limits::NAME_BYTES_MAX);
        let open_prefix =
            format!("{:-<1$}", format!(".dfs-flush-{device}"), limits::NAME_BYTES_MAX);
        Ok(OwnMount { point, device, connection, prefix, open_prefix })
    }

    /// The inode that a secret name stands for.
    pub(super) fn resolve(&self, name: &[u8], caller: Context) -> Option<InodeId> {
        // Requests on an idmapped mount have no user.
        let is_trusted =
            || caller.uid == nix::unistd::geteuid().as_raw() || is_own_thread(caller.pid);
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

    /// Makes the kernel apply the file's attributes, and returns those that it then has.
    pub(super) fn apply_attributes(&self, ino: InodeId) -> io::Result<Visited> {
        // The lookup fetches the attributes.
        let cached = |path: CString| statx(AT_FDCWD, &path, libc::AT_STATX_DONT_SYNC);
        self.visit(&self.prefix, ino, cached).map(applied)
    }

    /// Like [`Self::apply_attributes`], but tries the file handle first.
    pub(super) fn refresh_file(&self, file: FileHandle) -> io::Result<Visited> {
        let opened = file.open(&self.point, PATH_FLAGS).map_err(io::Error::from);
        match opened.and_then(|it| self.verify(it, file)) {
            Ok(opened) => refresh(opened),
            Err(_) => self.apply_attributes(file.ino),
        }
    }

    /// Like [`Self::apply_attributes`], for a directory.
    pub(super) fn refresh_directory(&self, target: &Directory) -> io::Result<Visited> {
        self.at_root(|root| {
            let by_handle = target.handle.open(root, Directory::FLAGS);
            let opened = by_handle.or_else(|_| target.open_by_path(root))?;
            refresh(self.verify(opened, target.handle)?)
        })
    }

    /// A path may lead elsewhere by now, even to another file system.
    fn verify(&self, opened: OwnedFd, wanted: FileHandle) -> io::Result<OwnedFd> {
        let found = statx(opened.as_fd(), c"", libc::AT_EMPTY_PATH | libc::AT_STATX_DONT_SYNC)?;
        let is_wanted = found.stx_ino == node_id(wanted.ino) && self.contains(&found);
        is_wanted.then_some(opened).ok_or(Errno::ESTALE.into())
    }

    /// Waits for the current holder of the file's inode lock.
    pub(super) fn await_inode_lock(&self, ino: InodeId) -> io::Result<()> {
        self.visit(&self.prefix, ino, |path| {
            // The VFS takes the lock, and the mount then rejects this name.
            // SAFETY: both strings outlive the call.
            match Errno::result(unsafe { libc::lremovexattr(path.as_ptr(), c"system.-".as_ptr()) })
            {
                // Nothing that the lock protects can happen on a read-only mount.
                Err(Errno::EOPNOTSUPP | Errno::EROFS) => Ok(()),
                result => result.map(drop),
            }
        })
    }

    fn visit<T>(
        &self,
        prefix: &str,
        ino: InodeId,
        call: impl Fn(CString) -> nix::Result<T>,
    ) -> io::Result<T> {
        self.at_root(|root| {
            let path = root.join(format!("{prefix}{}", ino.0));
            Ok(call(CString::new(path.into_os_string().into_vec())?)?)
        })
    }

    /// Tries the mount point, and then the other places to which the root has been moved or bound.
    fn at_root<T>(&self, call: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
        call(&self.point).or_else(|error| {
            let mut others = mountinfo::read()?.into_iter().filter(|it| {
                it.device() == self.device && it.root == Path::new("/") && it.point != self.point
            });
            let at_new_mount = || {
                let root = self.mount_if_hidden()?;
                // A notifier thread has its own table of descriptors.
                call(Path::new(&format!("/proc/thread-self/fd/{}/.", root.as_raw_fd()))).ok()
            };
            others.find_map(|other| call(&other.point).ok()).or_else(at_new_mount).ok_or(error)
        })
    }

    /// Since Linux 5.15, a second mount of a connection shares the inodes of the first.
    fn mount_if_hidden(&self) -> Option<OwnedFd> {
        let point = CString::new(self.point.clone().into_os_string().into_vec()).ok()?;
        if statx(AT_FDCWD, &point, libc::AT_STATX_DONT_SYNC).is_ok_and(|it| self.contains(&it)) {
            return None;
        }

        let connection = self.connection.upgrade()?;
        let number = CString::new(connection.as_raw_fd().to_string()).ok()?;
        detached::mount(c"fuse", &[(c"fd", &number)]).ok()
    }

    fn contains(&self, file: &libc::statx) -> bool {
        format!("{}:{}", file.stx_dev_major, file.stx_dev_minor) == self.device
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FileHandle {
    pub ino: InodeId,
    pub generation: u32,
}

impl FileHandle {
    /// Takes no lock and works after a move, but needs CAP_DAC_READ_SEARCH.
    fn open(self, root: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
        /// See `fuse_encode_fh`.
        const FILEID_INO64_GEN: u32 = 0x81;

        // The call needs a place in the file system. A descriptor would cost two requests, so this
        // thread gets a working directory of its own.
        nix::sched::unshare(CloneFlags::CLONE_FS)?;
        nix::unistd::chdir(root)?;

        let node = node_id(self.ino);
        // A `struct file_handle` with 12 bytes of content.
        let mut handle = [12, FILEID_INO64_GEN, (node >> 32) as u32, node as u32, self.generation];

        // SAFETY: the handle is as long as it says, and nothing else owns the new descriptor.
        let opened = unsafe {
            let (handle, flags) = (handle.as_mut_ptr(), flags.bits());
            let fd = libc::syscall(libc::SYS_open_by_handle_at, libc::AT_FDCWD, handle, flags);
            Errno::result(fd).map(|fd| OwnedFd::from_raw_fd(fd as RawFd))
        };
        // Staying would keep the mount busy.
        nix::unistd::chdir("/").and(opened)
    }
}

/// The ways to find a directory again.
#[derive(Debug)]
pub(super) struct Directory {
    pub handle: FileHandle,
    /// From the root. It is outdated if another mount has moved the directory.
    pub path: Option<Vec<Vec<u8>>>,
}

impl Directory {
    /// Root in a user namespace may open a handle only with `O_DIRECTORY` (`may_decode_fh`).
    const FLAGS: OFlag = PATH_FLAGS.union(OFlag::O_DIRECTORY);

    fn open_by_path(&self, root: &Path) -> nix::Result<OwnedFd> {
        let root = nix::fcntl::open(root, Self::FLAGS, Mode::empty())?;
        self.path.as_ref().ok_or(Errno::ESTALE)?.iter().try_fold(root, |parent, name| {
            nix::fcntl::openat(&parent, name.as_slice(), Self::FLAGS, Mode::empty())
        })
    }
}

pub(super) fn is_own_thread(thread: u32) -> bool {
    // SAFETY: the signal 0 is not sent.
    unsafe { libc::syscall(libc::SYS_tgkill, std::process::id(), thread, 0) == 0 }
}

fn statx(directory: BorrowedFd, path: &CStr, flags: libc::c_int) -> nix::Result<libc::statx> {
    let (directory, flags) = (directory.as_raw_fd(), flags | libc::AT_SYMLINK_NOFOLLOW);
    // SAFETY: an all-zero statx is valid; the path and the buffer outlive the call.
    unsafe {
        let mut stat: libc::statx = std::mem::zeroed();
        let status =
            libc::statx(directory, path.as_ptr(), flags, libc::STATX_BASIC_STATS, &mut stat);
        Errno::result(status).map(|_| stat)
    }
}

/// Makes the kernel fetch the attributes, and returns those that it then has.
fn refresh(opened: OwnedFd) -> io::Result<Visited> {
    let stat = |sync| statx(opened.as_fd(), c"", libc::AT_EMPTY_PATH | sync);
    stat(libc::AT_STATX_FORCE_SYNC)?;
    Ok(applied(stat(libc::AT_STATX_DONT_SYNC)?))
}

/// False in a container that has a user namespace.
fn maps_all_ids() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map");
    map.ok().is_none_or(|map| map.split_whitespace().eq(["0", "0", "4294967295"]))
}

fn applied(stat: libc::statx) -> Visited {
    let mode = stat.stx_mode & 0o7777;
    let [uid, gid] = [stat.stx_uid, stat.stx_gid].map(|id| match id {
        OVERFLOW_ID if !maps_all_ids() => Permissions::UNMAPPED,
        id => id,
    });
    let permissions = Permissions { mode, uid, gid };
    Visited::Applied { size: stat.stx_size, permissions }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::Name;

    use super::*;

    const STRANGER: Context = Context { uid: u32::MAX, gid: 0, pid: 0 };

    #[test]
    fn visible_names_work_only_for_the_mount() {
        let own = OwnMount::new("/".into(), "0:1".into(), Weak::new()).unwrap();
        let name = format!("{}7", own.open_prefix);
        assert_eq!(own.resolve(name.as_bytes(), STRANGER), None);
        let thread = Context { pid: std::process::id(), ..STRANGER };
        assert_eq!(own.resolve(name.as_bytes(), thread), Some(InodeId(7)));
    }

    #[test]
    fn secret_names_are_not_valid_elsewhere() {
        let [own, other] =
            [(); 2].map(|()| OwnMount::new("/".into(), "0:1".into(), Weak::new()).unwrap());
        let name = format!("{}7", own.prefix);
        assert_eq!(own.resolve(name.as_bytes(), STRANGER), Some(InodeId(7)));
        assert_eq!(other.resolve(name.as_bytes(), STRANGER), None);
        assert!(Name::new(name).is_err());
    }
}
