//! Helpers for the command tests: a sample directory tree, tree comparison and pseudoterminals.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Permissions};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dfs_test_support::posix::*;
use dfs_test_support::random_bytes;

const KIB: usize = 1 << 10;

fn os_str(name: &[u8]) -> &OsStr {
    OsStr::from_bytes(name)
}

/// Populates `root` with every file type and kind of attribute.
pub fn populate(root: &Path) {
    let at = |name: &str| root.join(name);
    fs::set_permissions(root, Permissions::from_mode(0o1777)).unwrap();
    for name in ["dir/deep/deeper", "set", "empty"] {
        fs::create_dir_all(at(name)).unwrap();
    }
    fs::write(at("text"), "some text\n").unwrap();
    fs::write(at("nothing"), "").unwrap();
    fs::write(root.join(os_str(b"odd\xff\n\x1b name")), [0, 255, 10]).unwrap();
    fs::write(at(&"long".repeat(63)), "x").unwrap();
    let random = random_bytes(1, 40 * KIB);
    fs::write(at("dir/random"), &random).unwrap();
    fs::write(at("dir/same"), &random).unwrap();
    // Overwrite the middle, so that the file has several extents.
    let changed = File::options().write(true).open(at("dir/same")).unwrap();
    changed.sync_all().unwrap();
    changed.write_all_at(&random_bytes(2, 2 * KIB), 20 * KIB as u64).unwrap();
    changed.sync_all().unwrap();
    let sparse = File::create(at("dir/sparse")).unwrap();
    sparse.write_all_at(b"begin", 0).unwrap();
    sparse.write_all_at(b"middle", 5 << 20).unwrap();
    sparse.set_len((9 << 20) + 1).unwrap();
    for name in ["first", "dir/second", "dir/deep/third"] {
        match name {
            "first" => fs::write(at(name), random_bytes(3, 3 * KIB)).unwrap(),
            _ => fs::hard_link(at("first"), at(name)).unwrap(),
        }
    }
    symlink("missing/target", at("link")).unwrap();
    symlink(os_str(b"\xfe"), at("dir/odd link")).unwrap();
    lchown(at("link"), Some(7), Some(8)).unwrap();
    for (name, kind, device) in [
        ("pipe", libc::S_IFIFO, 0),
        ("socket", libc::S_IFSOCK, 0),
        ("null", libc::S_IFCHR, libc::makedev(1, 3)),
        ("block", libc::S_IFBLK, libc::makedev(259, 70_000)),
    ] {
        mknod(&at(name), kind | 0o640, device).unwrap();
    }
    chown(at("text"), Some(1234), Some(5678)).unwrap();
    fs::write(at("program"), "#!/bin/true\n").unwrap();
    fs::set_permissions(at("program"), Permissions::from_mode(0o6755)).unwrap();
    set_xattr(&at("program"), "security.capability", &capability(), 0).unwrap();
    set_xattr(&at("text"), "user.note", b"a note", 0).unwrap();
    set_xattr(&at("text"), "user.\u{fc}", b"\xff\0", 0).unwrap();
    set_xattr(&at("dir"), "trusted.t", b"", 0).unwrap();
    set_xattr(&at("text"), ACCESS_ACL, &acl_with_user(6, 1002, 4, 0, 4, 0), 0).unwrap();
    set_xattr(&at("set"), DEFAULT_ACL, &acl_with_user(7, 1002, 7, 5, 7, 0), 0).unwrap();
    fs::write(at("set/inherits"), "x").unwrap();
    chown(at("set"), Some(0), Some(2002)).unwrap();
    fs::set_permissions(at("set"), Permissions::from_mode(0o2570)).unwrap();
    for (name, modified) in [
        ("text", SystemTime::UNIX_EPOCH - Duration::from_millis(1500)),
        ("dir/random", SystemTime::UNIX_EPOCH + Duration::new(5_000_000_000, 7)),
        ("dir", SystemTime::UNIX_EPOCH + Duration::new(1, 0)),
    ] {
        let file = File::open(at(name)).unwrap();
        file.set_times(FileTimes::new().set_modified(modified)).unwrap();
    }
}

/// Describes each file under `root` in one line, including everything a backup must preserve.
pub fn describe(root: &Path) -> String {
    let mut lines = Vec::new();
    let mut links = BTreeMap::new();
    let mut left = vec![root.to_path_buf()];
    while let Some(path) = left.pop() {
        let found = fs::symlink_metadata(&path).unwrap();
        let name = path.strip_prefix(root).unwrap().as_os_str().as_bytes().escape_ascii();
        let time = format!("{}.{:09}", found.mtime(), found.mtime_nsec());
        let mode = found.mode();
        let uid = found.uid();
        let gid = found.gid();
        let mut line = format!("/{name} {mode:o} {uid}:{gid} {time} {:x}", found.rdev());
        if found.is_dir() {
            let entries = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
            let mut entries: Vec<PathBuf> = entries.collect();
            entries.sort();
            left.extend(entries.into_iter().rev());
        } else if found.nlink() > 1 {
            let first = links.entry(found.ino()).or_insert(name.to_string());
            line += &format!(" {} names, as /{first}", found.nlink());
        }
        if found.is_file() {
            let hash = blake3::hash(&fs::read(&path).unwrap());
            line += &format!(" {} {} data {:?}", found.len(), hash, data_slots(&path, found.len()));
        }
        if found.is_symlink() {
            let target = fs::read_link(&path).unwrap();
            line += &format!(" to {}", target.as_os_str().as_bytes().escape_ascii());
        }
        // This attribute is the save history for `dfs status`, not user data.
        for name in xattrs(&path).unwrap().iter().filter(|name| *name != "trusted.dfs.saves") {
            line += &format!(" {name}={}", xattr(&path, name).unwrap().escape_ascii());
        }
        lines.push(line);
    }
    lines.join("\n") + "\n"
}

/// Whether the file has an inode of its own. Only then do reads update its access time, and can it
/// be changed in a full cluster.
pub fn is_live(file: &Path) -> bool {
    let origin = xattr(file, "system.dfs.origin").unwrap();
    origin == fs::metadata(file).unwrap().ino().to_string().as_bytes()
}

/// Returns the indexes of the slots (1 MiB sections of the file) that contain data. Copies need not
/// preserve holes within a slot.
fn data_slots(path: &Path, length: u64) -> Vec<u64> {
    let file = File::open(path).unwrap();
    let has_data = |slot: &u64| {
        let begin = (slot << 20) as i64;
        let end = ((slot + 1) << 20) as i64;
        // SAFETY: the descriptor is open.
        let found = unsafe { libc::lseek(file.as_raw_fd(), begin, libc::SEEK_DATA) };
        (begin..end).contains(&found)
    };
    (0..length.div_ceil(1 << 20)).filter(has_data).collect()
}

pub fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

/// Opens a pseudoterminal and returns its master and slave.
pub fn terminal() -> (File, File) {
    let checked = |result: i32| {
        assert!(result >= 0, "{}", std::io::Error::last_os_error());
        result
    };
    // A child that inherited the master would keep the terminal alive.
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    let size = libc::winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: `size` is only read. Nobody else owns the two descriptors that are opened here.
    unsafe {
        let screen = checked(libc::posix_openpt(flags));
        checked(libc::unlockpt(screen));
        checked(libc::ioctl(screen, libc::TIOCSWINSZ, &size));
        let program = checked(libc::ioctl(screen, libc::TIOCGPTPEER, flags));
        (File::from_raw_fd(screen), File::from_raw_fd(program))
    }
}
