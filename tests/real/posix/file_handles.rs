//! File handles (name_to_handle_at(2)), which NFS servers and fanotify use to identify files.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::mem;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use dfs_test_support::posix::{c_path, checked};
use dfs_test_support::{Cluster, Mount, require};

/// Size of the `handle_bytes` and `handle_type` fields of `struct file_handle`.
const HEADER: usize = 8;

/// A `struct file_handle` of the maximum size.
#[derive(Clone, Debug, PartialEq)]
#[repr(C, align(8))]
struct FileHandle([u8; HEADER + libc::MAX_HANDLE_SZ as usize]);

const EMPTY: FileHandle = FileHandle([0; HEADER + libc::MAX_HANDLE_SZ as usize]);

/// name_to_handle_at(2); a symbolic link is not followed.
fn handle_of(path: &Path) -> io::Result<FileHandle> {
    let mut handle = EMPTY;
    handle.0[..4].copy_from_slice(&(libc::MAX_HANDLE_SZ as u32).to_ne_bytes());
    let path = c_path(path);
    let mut mount = 0;
    // SAFETY: the buffer has the size given in its header. The buffer and the path outlive the
    // call.
    checked(unsafe {
        let handle = handle.0.as_mut_ptr().cast();
        libc::name_to_handle_at(libc::AT_FDCWD, path.as_ptr(), handle, &mut mount, 0)
    })?;
    Ok(handle)
}

/// open_by_handle_at(2).
fn open(mount: &Path, handle: &FileHandle, flags: libc::c_int) -> io::Result<File> {
    let root = File::open(mount)?;
    let mut handle = handle.clone();
    // SAFETY: the handle outlives the call, and we own the new descriptor.
    unsafe {
        let handle = handle.0.as_mut_ptr().cast();
        let opened = checked(libc::open_by_handle_at(root.as_raw_fd(), handle, flags))?;
        Ok(OwnedFd::from_raw_fd(opened).into())
    }
}

fn read_by_handle(mount: &Path, handle: &FileHandle) -> io::Result<String> {
    let mut text = String::new();
    open(mount, handle, libc::O_RDONLY)?.read_to_string(&mut text)?;
    Ok(text)
}

/// The path that the kernel reconstructs for a directory handle.
fn path_of(mount: &Path, handle: &FileHandle) -> PathBuf {
    let found = open(mount, handle, libc::O_RDONLY).expect("a directory");
    fs::read_link(format!("/proc/self/fd/{}", found.as_raw_fd())).expect("/proc")
}

fn is_stale<T>(result: io::Result<T>) -> bool {
    result.is_err_and(|error| error.raw_os_error() == Some(libc::ESTALE))
}

#[test]
fn handle_works_on_all_mounts_until_unlink() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let first = Mount::new(&cluster);
    let at = |name: &str| first.path().join(name);
    fs::create_dir_all(at("a/b/c")).unwrap();
    fs::write(at("a/b/f"), "hello").unwrap();
    symlink("f", at("a/b/link")).unwrap();
    let [file, directory, link, root] =
        ["a/b/f", "a/b/c", "a/b/link", ""].map(|name| handle_of(&at(name)).unwrap());
    assert_eq!(read_by_handle(first.path(), &file).unwrap(), "hello");

    // A handle bypasses the directories whose recall would flush the new inodes to the cluster.
    File::open(at("a/b")).unwrap().sync_all().unwrap();

    // A mount with cold caches resolves handles by inode number, and their parents through "..".
    let second = Mount::new(&cluster);
    assert_eq!(path_of(second.path(), &directory), second.path().join("a/b/c"));
    assert_eq!(read_by_handle(second.path(), &file).unwrap(), "hello");
    let found = open(second.path(), &link, libc::O_PATH | libc::O_NOFOLLOW);
    assert!(found.and_then(|link| link.metadata()).unwrap().is_symlink());
    assert_eq!(path_of(second.path(), &root), second.path());
    assert_eq!(handle_of(&second.path().join("a/b/f")).unwrap(), file);

    // Handles are coherent across mounts, and survive a rename and a remount.
    open(second.path(), &file, libc::O_WRONLY | libc::O_APPEND)
        .unwrap()
        .write_all(b" world")
        .unwrap();
    assert_eq!(read_by_handle(first.path(), &file).unwrap(), "hello world");
    fs::rename(at("a/b"), at("moved")).unwrap();
    assert!(second.unmount().success());
    let second = Mount::new(&cluster);
    assert_eq!(read_by_handle(second.path(), &file).unwrap(), "hello world");
    assert_eq!(path_of(second.path(), &directory), second.path().join("moved/c"));

    // After an unlink, the handle stays valid only on the mount that has the file open.
    let kept = File::open(at("moved/f")).unwrap();
    fs::remove_file(at("moved/f")).unwrap();
    fs::remove_dir(at("moved/c")).unwrap();
    let third = Mount::new(&cluster);
    assert!(is_stale(read_by_handle(third.path(), &file)));
    assert!(is_stale(open(third.path(), &directory, libc::O_RDONLY)));
    assert!(is_stale(read_by_handle(second.path(), &file)));
    assert_eq!(read_by_handle(first.path(), &file).unwrap(), "hello world");
    drop(kept);
    dfs_test_support::wait_until(std::time::Duration::from_secs(10), "the handle is stale", || {
        is_stale(read_by_handle(first.path(), &file))
    });
}

#[test]
fn handle_from_other_cluster_is_stale() {
    require!(Fuse);
    let handles = [(); 2].map(|()| {
        let cluster = Cluster::start(1);
        let mount = Mount::new(&cluster);
        fs::write(mount.path().join("f"), "x").unwrap();
        let inode = fs::metadata(mount.path().join("f")).unwrap().ino();
        (inode, handle_of(&mount.path().join("f")).unwrap(), mount, cluster)
    });
    let [(old_inode, old, ..), (inode, _, mount, _cluster)] = &handles;
    assert_eq!(old_inode, inode, "this test needs the same inode number in both clusters");
    assert!(is_stale(read_by_handle(mount.path(), old)));
}

#[test]
fn fanotify_reports_usable_handles() {
    require!(Fuse);
    /// An event is a `struct fanotify_event_metadata` followed by a `struct
    /// fanotify_event_info_fid`: a four-byte header, the fsid and the handle.
    const EVENT: usize = mem::size_of::<libc::fanotify_event_metadata>();
    const HANDLE: usize = EVENT + 4 + 8;
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let path = mount.path().join("f");
    fs::write(&path, "x").unwrap();
    let name = c_path(&path);
    let flags = libc::FAN_CLASS_NOTIF | libc::FAN_REPORT_FID | libc::FAN_NONBLOCK;
    // SAFETY: the path outlives the calls, and we own the new descriptor.
    let mut group = unsafe {
        let group = File::from(OwnedFd::from_raw_fd(
            checked(libc::fanotify_init(flags, libc::O_RDONLY as u32)).unwrap(),
        ));
        let how = libc::FAN_MARK_ADD | libc::FAN_MARK_INODE;
        let events = libc::FAN_MODIFY;
        let directory = libc::AT_FDCWD;
        let name = name.as_ptr();
        checked(libc::fanotify_mark(group.as_raw_fd(), how, events, directory, name)).unwrap();
        group
    };
    File::options().append(true).open(&path).unwrap().write_all(b"y").unwrap();
    let mut event = [0; 256];
    let length = group.read(&mut event).unwrap();
    let mut handle = EMPTY;
    handle.0[..length - HANDLE].copy_from_slice(&event[HANDLE..length]);
    assert_eq!(read_by_handle(mount.path(), &handle).unwrap(), "xy");
}
