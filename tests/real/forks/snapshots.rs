//! No system call, command or library call may modify a snapshot. Also covers access to `.snap` and
//! its removal.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::{PermissionsExt, chown, fchown, lchown, symlink};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use dfs::Client;
use dfs::status::Status;
use dfs_test_support::posix::*;
use dfs_test_support::{Cluster, Mount, TempDir, install, program, require};
use libc::{EACCES, ENOENT, EOPNOTSUPP, EPERM, EROFS};
use nix::mount::{MsFlags, mount};

use super::observe::observe_all;
use super::{start_cluster, text};

const OWNER: User = User { uid: 1001, gid: 1001, ..ROOT };
const OTHER_USER: User = User { uid: 1002, gid: 1002, ..ROOT };

fn start() -> (Cluster, Mount) {
    let cluster = start_cluster();
    let mount = Mount::new(&cluster);
    (cluster, mount)
}

fn bind(source: &Path, flags: MsFlags) -> TempDir {
    let target = TempDir::new();
    for flags in [MsFlags::MS_BIND, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | flags] {
        mount(Some(source), target.path(), None::<&str>, flags, None::<&str>).unwrap();
    }
    target
}

/// Creates the directories `tree` and `outside` with the same contents, all owned by `OWNER`.
fn populate(root: &Path) {
    fs::set_permissions(root, Permissions::from_mode(0o777)).unwrap();
    as_user(OWNER, || {
        for directory in ["tree", "tree/sub", "outside"].map(|name| root.join(name)) {
            fs::create_dir_all(directory.join("empty")).unwrap();
            fs::write(directory.join("file"), "content").unwrap();
            set_xattr(&directory.join("file"), "user.old", b"1", 0).unwrap();
            symlink("file", directory.join("link")).unwrap();
            mknod(&directory.join("fifo"), libc::S_IFIFO | 0o644, 0).unwrap();
            for name in ["file", "empty"] {
                File::open(directory.join(name))
                    .unwrap()
                    .set_modified(SystemTime::UNIX_EPOCH)
                    .unwrap();
            }
        }
    });
}

fn open(path: &Path, flags: i32) -> io::Result<File> {
    let path = c_path(path);
    // SAFETY: the path outlives the call, and nobody else owns the new descriptor.
    unsafe {
        checked(libc::open(path.as_ptr(), flags | libc::O_CLOEXEC, 0o644))
            .map(|fd| File::from_raw_fd(fd))
    }
}

/// The description and errno of each call; 0 means success.
#[derive(Default)]
struct Outcomes(Vec<(String, i32)>);

impl Outcomes {
    /// Tries every way to modify `directory` and its entries.
    fn of(directory: &Path, outside: &Path) -> Self {
        let mut outcomes = Outcomes::default();
        for name in ["file", "link", "fifo", "empty", "."] {
            outcomes.change_inode(name, &directory.join(name));
        }
        outcomes.change_entries(directory, outside);
        outcomes.change_open_file(&File::open(directory.join("file")).unwrap());
        outcomes
    }

    fn add<T>(&mut self, call: impl Into<String>, result: io::Result<T>) {
        self.0
            .push((call.into(), result.map_or_else(|error| error.raw_os_error().unwrap(), |_| 0)));
    }

    fn change_inode(&mut self, name: &str, path: &Path) {
        let mut add =
            |call: &str, result: io::Result<()>| self.add(format!("{call} {name}"), result);
        for access in [libc::O_RDONLY, libc::O_WRONLY, libc::O_RDWR] {
            for flag in [
                0,
                libc::O_APPEND,
                libc::O_TRUNC,
                libc::O_SYNC,
                libc::O_CREAT,
                libc::O_CREAT | libc::O_EXCL,
            ] {
                add(
                    &format!("open {:o}", access | flag),
                    open(path, access | flag | libc::O_NONBLOCK).map(drop),
                );
            }
        }
        add("chmod", fs::set_permissions(path, Permissions::from_mode(0o700)));
        add("chown", lchown(path, Some(OWNER.uid), Some(OWNER.gid)));
        add("chown(-1, -1)", lchown(path, None, None));
        if name != "link" {
            add("set ACL", set_xattr(path, ACCESS_ACL, &acl_with_user(7, 5, 7, 5, 7, 5), 0));
            add("remove ACL", remove_xattr(path, ACCESS_ACL));
        }
        if !["link", "fifo"].contains(&name) {
            for key in ["user.old", "user.new", "user.dfs.replicas", "trusted.dfs.quota"] {
                add(&format!("setxattr {key}"), set_xattr(path, key, b"files=1", 0));
                add(&format!("removexattr {key}"), remove_xattr(path, key));
            }
        }
        let path = c_path(path);
        // SAFETY: the path outlives the calls, and null times mean the current time.
        unsafe {
            add("truncate", checked(libc::truncate(path.as_ptr(), 7)).map(drop));
            add("utimes", checked(libc::lutimes(path.as_ptr(), std::ptr::null())).map(drop));
        }
    }

    fn change_entries(&mut self, directory: &Path, outside: &Path) {
        let at = |name| directory.join(name);
        for name in ["new", "file"] {
            self.add(format!("creat {name}"), File::create(at(name)));
            self.add(format!("mkdir {name}"), fs::create_dir(at(name)));
            self.add(format!("mknod {name}"), mknod(&at(name), libc::S_IFIFO, 0));
            self.add(format!("symlink {name}"), symlink("target", at(name)));
            self.add(format!("bind {name}"), UnixListener::bind(at(name)));
        }
        self.add("tmpfile", open(directory, libc::O_TMPFILE | libc::O_RDWR));
        self.add("unlink", fs::remove_file(at("file")));
        self.add("unlink missing", fs::remove_file(at("missing")));
        self.add("rmdir", fs::remove_dir(at("empty")));
        self.add("whiteout", rename2(&at("file"), &at("new"), libc::RENAME_WHITEOUT));
        for (direction, from, to) in [
            ("within", directory, directory),
            ("out", directory, outside),
            ("in", outside, directory),
        ] {
            self.add(format!("link {direction}"), fs::hard_link(from.join("file"), to.join("new")));
            for (old, new, flags) in [
                ("file", "fifo", 0),
                ("empty", "new", libc::RENAME_NOREPLACE),
                ("file", "empty", libc::RENAME_EXCHANGE),
            ] {
                self.add(
                    format!("rename {direction} {flags}"),
                    rename2(&from.join(old), &to.join(new), flags),
                );
            }
        }
    }

    fn change_open_file(&mut self, mut file: &File) {
        let fd = file.as_raw_fd();
        self.add("reopen", open(Path::new(&format!("/proc/thread-self/fd/{fd}")), libc::O_RDWR));
        self.add("write", io::Write::write(&mut file, b"x"));
        self.add("ftruncate", file.set_len(0));
        self.add("fallocate", fallocate(file, 0, 0, 4096));
        self.add("copy_file_range", copy_range(file, 0, file, 100, 1));
        self.add("fchmod", file.set_permissions(Permissions::from_mode(0o600)));
        self.add("fchown", fchown(file, Some(OWNER.uid), None));
        self.add("futimens", file.set_modified(SystemTime::now()));
        self.add("fsetxattr", fset_xattr(file, "user.new", b"1"));
        self.add("fsync", file.sync_all());
        // SAFETY: the descriptor is open, and the mapping is never accessed.
        unsafe {
            self.add("flock", checked(libc::flock(fd, libc::LOCK_EX)));
            self.add("lockf", checked(libc::lockf(fd, libc::F_TLOCK, 0)));
            self.add("sendfile", checked(libc::sendfile(fd, fd, &mut 0, 1)));
            let page =
                libc::mmap(std::ptr::null_mut(), 1, libc::PROT_READ, libc::MAP_SHARED, fd, 0);
            assert_ne!(page, libc::MAP_FAILED);
            self.add("mprotect", checked(libc::mprotect(page, 1, libc::PROT_WRITE)));
            libc::munmap(page, 1);
        }
    }
}

/// Whether Linux fails the call with `errno` before it asks a FUSE file system. On a read-only
/// mount, `EROFS` takes precedence over these errors.
fn is_refused_by_kernel(user: User, call: &str, errno: i32) -> bool {
    match errno {
        EACCES | EPERM => user.uid == OTHER_USER.uid || user.uid != 0 && call.contains("trusted."),
        ENOENT => call == "unlink missing",
        EOPNOTSUPP => call == "tmpfile",
        _ => false,
    }
}

#[test]
fn snapshot_matches_read_only_bind_mount() {
    require!(Fuse);
    let (cluster, first) = start();
    let second = Mount::new(&cluster);
    let local = tmpfs();
    [local.path(), first.path()].into_iter().for_each(populate);
    let reference = bind(&local.path().join("tree"), MsFlags::MS_RDONLY);
    cluster.dfs_ok(&["snapshot", "/tree", "s"]);
    // The first mount learns of the inodes from listings, and the second from lookups.
    let before = observe_all(&first.path().join("tree/.snap/s"));
    let mut differences = Vec::new();
    for root in [first.path(), second.path()] {
        let snapshot = root.join("tree/.snap/s");
        for (user, sub) in
            [ROOT, OWNER, OTHER_USER].into_iter().flat_map(|user| [(user, ""), (user, "sub")])
        {
            let run = |tree: &Path, root: &Path| {
                as_user(user, || Outcomes::of(&tree.join(sub), &root.join("outside")).0)
            };
            let expected = run(reference.path(), local.path());
            for ((call, found), (_, expected)) in run(&snapshot, root).into_iter().zip(expected) {
                let is_read_only = [EROFS, libc::EXDEV].contains(&expected);
                if found != expected && !(is_read_only && is_refused_by_kernel(user, &call, found))
                {
                    differences.push(format!(
                        "user {} in /{sub}: {call}: {found}, not {expected}",
                        user.uid
                    ));
                }
            }
        }
        assert_eq!(observe_all(&snapshot), before);
    }
    assert!(differences.is_empty(), "{differences:#?}");

    // Moving the snapshot out of `.snap` makes it writable, although both mounts have cached this
    // file as read-only.
    let _held = File::open(second.path().join("tree/.snap/s/sub/file")).unwrap();
    fs::rename(first.path().join("tree/.snap/s"), first.path().join("promoted")).unwrap();
    for root in [second.path(), first.path()] {
        fs::write(root.join("promoted/sub/file"), "changed").unwrap();
        assert_eq!(errno(fs::rename(root.join("promoted"), root.join("tree/.snap/s"))), EPERM);
    }
}

#[test]
fn commands_and_library_cannot_change_a_snapshot() {
    require!(Fuse);
    let (cluster, mount) = start();
    populate(mount.path());
    cluster.dfs_ok(&["snapshot", "/tree", "s"]);
    let before = observe_all(&mount.path().join("tree/.snap/s"));
    let local = TempDir::new();
    local.file("file", b"other");
    let client =
        Client::connect(&[cluster.addresses().parse().unwrap()], Default::default()).unwrap();
    for directory in ["/tree/.snap/s", "/tree/.snap/s/sub"] {
        for command in [
            "put LOCAL/file DIR/file",
            "put LOCAL/file DIR/new",
            "mkdir DIR/new",
            "rm DIR/file",
            "rm -r DIR/empty",
            "mv DIR/file DIR/new",
            "mv DIR/empty /new",
            "mv /outside DIR/new",
            "fork /outside DIR/new",
            "snapshot DIR/empty new",
            "quota DIR 1GiB",
        ] {
            let command = command.replace("DIR", directory).replace("LOCAL", text(local.path()));
            let message = cluster.dfs(&command.split(' ').collect::<Vec<_>>()).failed();
            assert!(message.contains("read-only file system"), "{command}: {message}");
        }
        // A recursive copy continues after a refused entry, so it also prints its summary.
        let copy = cluster.dfs(&["put", "-r", text(local.path()), &format!("{directory}/new")]);
        assert_eq!(copy.code(), 1);
        assert!(copy.stderr().contains("read-only file system"), "{}", copy.stderr());
        let at = |name| format!("{directory}/{name}").into_bytes();
        let errors = [
            client.put(&at("file"), &mut &b"other"[..]).err(),
            client.mkdir(&at("new"), 0o755).err(),
            client.remove(&at("file")).err(),
            client.remove_tree(&at("empty")).err(),
            client.rename(&at("file"), b"/new").err(),
            client.fork(b"/outside", &at("new")).err(),
            client.set_quota(&at("empty"), None).err(),
        ];
        assert_eq!(errors.map(|error| Some(error?.status)), [Some(Status::ReadOnly); 7]);
    }
    assert_eq!(observe_all(&mount.path().join("tree/.snap/s")), before);
}

#[test]
fn acl_grants_access_to_snapshots() {
    require!(Fuse);
    let (cluster, first) = start();
    let second = Mount::new(&cluster);
    populate(first.path());
    let tree = first.path().join("tree");
    cluster.dfs_ok(&["snapshot", "/tree", "s"]);
    fs::set_permissions(&tree, Permissions::from_mode(0o700)).unwrap();
    for permissions in [1, 7, 1, 5] {
        set_xattr(&tree, ACCESS_ACL, &acl_with_user(7, OTHER_USER.uid, permissions, 0, 7, 0), 0)
            .unwrap();
        for snap_dir in [&second, &first].map(|mount| mount.path().join("tree/.snap")) {
            as_user(OTHER_USER, || {
                assert_eq!(fs::read(snap_dir.join("s/file")).unwrap(), b"content");
                assert_eq!(fs::read_dir(&snap_dir).is_ok(), permissions > 1, "{permissions}");
                assert_eq!(errno(fs::remove_dir(snap_dir.join("s"))), EACCES);
            });
        }
    }
}

#[test]
fn recursive_removal_includes_snapshots() {
    require!(Fuse);
    let extra = vec!["--one-release", "--insecure"];
    let cluster = Cluster::start_with(1, dfs_test_support::Options { extra, ..Default::default() });
    let mount = Mount::new(&cluster);
    populate(mount.path());
    chown(mount.path().join("tree/sub/file"), Some(OTHER_USER.uid), None).unwrap();
    let programs = TempDir::new();
    fs::set_permissions(programs.path(), Permissions::from_mode(0o755)).unwrap();
    install(&program("dfs"), &programs.path().join("dfs"));
    let remove = |user: User, path| {
        let mut command = Command::new(programs.path().join("dfs"));
        command.args(["--nodes", &cluster.addresses(), "rm", "-r", path]).uid(user.uid);
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    for directory in ["/tree", "/tree/sub", "/outside"] {
        ["a", "b"].iter().for_each(|name| _ = cluster.dfs_ok(&["snapshot", directory, name]));
    }
    let message = remove(OTHER_USER, "/outside/.snap");
    assert!(message.contains("/outside/.snap/a: operation not permitted"), "{message}");
    for path in ["/outside/.snap", "/tree"] {
        assert_eq!(remove(OWNER, path), "");
        assert!(!mount.path().join(&path[1..]).exists());
    }
    // A save's temporary snapshot leaves no `.snap` behind.
    cluster.dfs_ok(&["save", text(&programs.path().join("save"))]);
    assert!(!mount.path().join(".snap").exists());
}

#[test]
fn diff_quotes_ambiguous_names() {
    let cluster = Cluster::start(1);
    cluster.dfs_ok(&["mkdir", "/a", "/b", "/b/1\nD x", "/b/2\"\\\x1b", "/b/3 ü'"]);
    let expected = [r#"A "1\nD x/""#, r#"A "2\"\\\033/""#, "A 3 ü'/"];
    assert_eq!(cluster.dfs(&["diff", "/a", "/b"]).stdout().lines().collect::<Vec<_>>(), expected);
}
