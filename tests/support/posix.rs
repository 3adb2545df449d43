//! System calls that the standard library lacks, and a way to make calls as another user.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::TempDir;

/// The credentials and the umask with which a thread makes system calls.
#[derive(Clone, Copy, Debug)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: &'static [u32],
    pub umask: u32,
}

/// Root, with the usual umask.
pub const ROOT: User = User { uid: 0, gid: 0, groups: &[], umask: 0o022 };

/// Runs the closure as `user` on a new thread. On Linux, credentials are per thread, and the umask
/// can be unshared.
pub fn as_user<T: Send>(user: User, run: impl FnOnce() -> T + Send) -> T {
    let worker = move || {
        // SAFETY: these raw system calls change only this thread. The wrappers of the C library
        // would change the credentials of all threads.
        unsafe {
            assert_eq!(libc::unshare(libc::CLONE_FS), 0, "cannot unshare the umask");
            libc::umask(user.umask);
            if user.uid != 0 || user.gid != 0 {
                let keep = u32::MAX;
                assert_eq!(
                    libc::syscall(libc::SYS_setgroups, user.groups.len(), user.groups.as_ptr()),
                    0
                );
                assert_eq!(libc::syscall(libc::SYS_setresgid, keep, user.gid, keep), 0);
                assert_eq!(libc::syscall(libc::SYS_setresuid, keep, user.uid, keep), 0);
            }
        }
        run()
    };
    std::thread::scope(|scope| scope.spawn(worker).join().expect("the closure does not panic"))
}

pub fn c_path(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).expect("no NUL")
}

fn c_name(name: &str) -> CString {
    CString::new(name).expect("no NUL")
}

/// Converts a negative system call result into the error in `errno`.
pub fn checked<T: PartialOrd + Default>(returned: T) -> io::Result<T> {
    if returned < T::default() { Err(io::Error::last_os_error()) } else { Ok(returned) }
}

/// Asserts that a call failed and returns its errno.
pub fn errno<T: std::fmt::Debug>(result: io::Result<T>) -> i32 {
    result.expect_err("the call should fail").raw_os_error().expect("an errno")
}

/// lsetxattr(2).
pub fn set_xattr(path: &Path, name: &str, value: &[u8], flags: i32) -> io::Result<()> {
    let path = c_path(path);
    let name = c_name(name);
    // SAFETY: NUL-terminated strings and a buffer of the length that is passed; all outlive the
    // call.
    checked(unsafe {
        libc::lsetxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), flags)
    })
    .map(drop)
}

/// fsetxattr(2).
pub fn fset_xattr(file: &impl AsRawFd, name: &str, value: &[u8]) -> io::Result<()> {
    let name = c_name(name);
    // SAFETY: a NUL-terminated string and a buffer of the length that is passed; both outlive the
    // call.
    checked(unsafe {
        libc::fsetxattr(file.as_raw_fd(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0)
    })
    .map(drop)
}

/// lremovexattr(2).
pub fn remove_xattr(path: &Path, name: &str) -> io::Result<()> {
    let path = c_path(path);
    let name = c_name(name);
    // SAFETY: NUL-terminated strings that outlive the call.
    checked(unsafe { libc::lremovexattr(path.as_ptr(), name.as_ptr()) }).map(drop)
}

/// lgetxattr(2) with a buffer of `size` bytes. If `size` is 0, returns a zero-filled vector of the
/// value's length.
pub fn xattr_sized(path: &Path, name: &str, size: usize) -> io::Result<Vec<u8>> {
    let path = c_path(path);
    let name = c_name(name);
    let mut buffer = vec![0u8; size];
    // SAFETY: NUL-terminated strings and a buffer of the size that is passed; all outlive the call.
    let length = checked(unsafe {
        libc::lgetxattr(path.as_ptr(), name.as_ptr(), buffer.as_mut_ptr().cast(), size)
    })?;
    buffer.resize(length as usize, 0);
    Ok(buffer)
}

/// The value of an extended attribute.
pub fn xattr(path: &Path, name: &str) -> io::Result<Vec<u8>> {
    xattr_sized(path, name, 1 << 16)
}

/// fgetxattr(2).
pub fn fget_xattr(file: &impl AsRawFd, name: &str) -> io::Result<Vec<u8>> {
    let name = c_name(name);
    let mut buffer = vec![0u8; 1 << 16];
    // SAFETY: a NUL-terminated string and a buffer of the size that is passed; both outlive the
    // call.
    let length = checked(unsafe {
        libc::fgetxattr(file.as_raw_fd(), name.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len())
    })?;
    buffer.truncate(length as usize);
    Ok(buffer)
}

/// llistxattr(2), sorted.
pub fn xattrs(path: &Path) -> io::Result<Vec<String>> {
    let path = c_path(path);
    let mut buffer = vec![0u8; 1 << 16];
    // SAFETY: a NUL-terminated string and a buffer of the size that is passed; both outlive the
    // call.
    let length = checked(unsafe {
        libc::llistxattr(path.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len())
    })?;
    buffer.truncate(length as usize);
    let mut names: Vec<String> =
        String::from_utf8_lossy(&buffer).split_terminator('\0').map(str::to_string).collect();
    names.sort();
    Ok(names)
}

/// The mode (octal) and the number of links. Requests no other fields from statx(2).
pub fn mode_and_links(path: &Path) -> io::Result<(String, u32)> {
    let path = c_path(path);
    // SAFETY: all zeros is a valid value of this C structure.
    let mut stat: libc::statx = unsafe { std::mem::zeroed() };
    let mask = libc::STATX_TYPE | libc::STATX_MODE | libc::STATX_NLINK;
    let flags = libc::AT_SYMLINK_NOFOLLOW;
    // SAFETY: a NUL-terminated string and a structure that outlive the call.
    checked(unsafe { libc::statx(libc::AT_FDCWD, path.as_ptr(), flags, mask, &mut stat) })?;
    Ok((format!("{:o}", stat.stx_mode), stat.stx_nlink))
}

/// Mounts a new tmpfs on a temporary directory.
pub fn tmpfs() -> TempDir {
    let directory = TempDir::new();
    let kind = c_path(Path::new("tmpfs"));
    let target = c_path(directory.path());
    // SAFETY: NUL-terminated strings that outlive the call.
    let code =
        unsafe { libc::mount(kind.as_ptr(), target.as_ptr(), kind.as_ptr(), 0, std::ptr::null()) };
    assert_eq!(code, 0, "mounting a tmpfs needs root");
    directory
}

/// mknod(2): file type and permissions in `mode`.
pub fn mknod(path: &Path, mode: u32, device: u64) -> io::Result<()> {
    let path = c_path(path);
    // SAFETY: a NUL-terminated string that outlives the call.
    checked(unsafe { libc::mknod(path.as_ptr(), mode, device) }).map(drop)
}

/// renameat2(2).
pub fn rename2(from: &Path, to: &Path, flags: u32) -> io::Result<()> {
    let from = c_path(from);
    let to = c_path(to);
    // SAFETY: NUL-terminated strings that outlive the call.
    checked(unsafe {
        libc::renameat2(libc::AT_FDCWD, from.as_ptr(), libc::AT_FDCWD, to.as_ptr(), flags)
    })
    .map(drop)
}

/// flock(2).
pub fn flock(file: &impl AsRawFd, operation: i32) -> io::Result<()> {
    // SAFETY: plain system call with an open descriptor.
    checked(unsafe { libc::flock(file.as_raw_fd(), operation) }).map(drop)
}

/// fallocate(2).
pub fn fallocate(file: &impl AsRawFd, mode: i32, offset: u64, length: u64) -> io::Result<()> {
    // SAFETY: plain system call with an open descriptor.
    checked(unsafe { libc::fallocate(file.as_raw_fd(), mode, offset as i64, length as i64) })
        .map(drop)
}

/// copy_file_range(2). Returns the number of bytes copied.
pub fn copy_range(
    from: &impl AsRawFd,
    from_offset: u64,
    to: &impl AsRawFd,
    to_offset: u64,
    length: u64,
) -> io::Result<u64> {
    let from = from.as_raw_fd();
    let to = to.as_raw_fd();
    let mut from_offset = from_offset as i64;
    let mut to_offset = to_offset as i64;
    // SAFETY: both descriptors are open, and the offsets outlive the call.
    let copied = checked(unsafe {
        libc::copy_file_range(from, &mut from_offset, to, &mut to_offset, length as usize, 0)
    })?;
    Ok(copied as u64)
}

/// Creates an idmapped clone of the mount at `path` for a user namespace, as container runtimes do
/// for volumes. The clone is detached and reachable only through the returned descriptor.
pub fn id_mapped(path: &Path, namespace: &impl AsRawFd) -> io::Result<OwnedFd> {
    const OPEN_TREE_CLONE: libc::c_int = 1;
    const MOUNT_ATTR_IDMAP: u64 = 0x10_0000;
    let path = c_path(path);
    // SAFETY: a NUL-terminated string that outlives the call.
    let tree = checked(unsafe {
        libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), OPEN_TREE_CLONE)
    })?;
    // SAFETY: the call has returned a new descriptor.
    let tree = unsafe { OwnedFd::from_raw_fd(tree as i32) };
    let wanted = [MOUNT_ATTR_IDMAP, 0, 0, namespace.as_raw_fd() as u64];
    // SAFETY: a `mount_attr` of four words, whose size is given, outlives the call.
    checked(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            wanted.as_ptr(),
            size_of_val(&wanted),
        )
    })?;
    Ok(tree)
}

/// statvfs(3).
pub fn statvfs(path: &Path) -> io::Result<libc::statvfs> {
    let path = c_path(path);
    // SAFETY: all zeros is a valid value of this C structure.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: a NUL-terminated string and a structure that outlive the call.
    checked(unsafe { libc::statvfs(path.as_ptr(), &mut found) })?;
    Ok(found)
}

/// Encodes a POSIX ACL as an xattr value. Each entry is (tag, permissions, ID). The tags are 1
/// (owner), 2 (named user), 4 (owning group), 8 (named group), 16 (mask) and 32 (other).
pub fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let mut bytes = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend_from_slice(&tag.to_le_bytes());
        bytes.extend_from_slice(&permissions.to_le_bytes());
        bytes.extend_from_slice(&id.to_le_bytes());
    }
    bytes
}

/// An ACL with one named user, `uid`. The other arguments are the permissions of each entry.
pub fn acl_with_user(
    owner: u16,
    uid: u32,
    user: u16,
    group: u16,
    mask: u16,
    other: u16,
) -> Vec<u8> {
    let none = u32::MAX;
    acl(&[(1, owner, none), (2, user, uid), (4, group, none), (16, mask, none), (32, other, none)])
}

/// An ACL that is equivalent to plain mode bits.
pub fn acl_minimal(owner: u16, group: u16, other: u16) -> Vec<u8> {
    let none = u32::MAX;
    acl(&[(1, owner, none), (4, group, none), (32, other, none)])
}

/// A value of `security.capability`: version 2, cap_net_raw permitted and effective.
pub fn capability() -> Vec<u8> {
    let words: [u32; 5] = [0x0200_0001, 1 << 13, 0, 0, 0];
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

pub const ACCESS_ACL: &str = "system.posix_acl_access";
pub const DEFAULT_ACL: &str = "system.posix_acl_default";
