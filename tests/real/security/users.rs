//! Non-root users: permission checks across mounts, ownership in `dfs get` and `dfs put`, and
//! running a cluster without root.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use dfs_test_support::posix::{
    ACCESS_ACL, DEFAULT_ACL, ROOT, User, acl_minimal, acl_with_user, as_user, fget_xattr,
    fset_xattr, set_xattr, tmpfs, xattr,
};
use dfs_test_support::{
    Cluster, KillOnDrop, Mount, Options, TempDir, command, install, program, random_bytes, require,
    wait_until,
};

const ANN: User = User { uid: 1001, gid: 2001, groups: &[], umask: 0 };
const BOB: User = User { uid: 1002, gid: 2002, groups: &[2001], umask: 0 };

/// Two `allow_other` mounts with a world-writable directory named `shared`.
fn two_mounts(cluster: &Cluster) -> [Mount; 2] {
    let mounts =
        [(); 2].map(|()| Mount::with(&["--nodes", &cluster.addresses(), "-o", "allow_other"]));
    let shared = mounts[0].path().join("shared");
    fs::create_dir(&shared).unwrap();
    fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
    mounts
}

/// open(2) with `O_CREAT`, and without `O_EXCL`.
fn open(path: &Path, truncate: bool, mode: u32) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(truncate).mode(mode).open(path)
}

#[test]
fn create_race_does_not_bypass_permissions() {
    require!(Fuse);
    const FILES: usize = 600;
    let cluster = Cluster::start(1);
    let [a, b] = two_mounts(&cluster);
    let at_a = a.path().join("shared/x");
    let at_b = b.path().join("shared/x");
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                let mut options = OpenOptions::new();
                match options.write(true).create_new(true).mode(0o600).open(&at_a) {
                    Ok(file) => {
                        io::Write::write_all(&mut &file, b"secret").unwrap();
                        fs::remove_file(&at_a).unwrap();
                    }
                    Err(error) => assert_eq!(error.kind(), ErrorKind::AlreadyExists),
                }
            }
        });
        // Return errors instead of panicking, which would leave the other thread running forever.
        let outcome = as_user(ANN, || {
            let mut opened = 0;
            let mut refused = 0;
            while opened < FILES && refused < 20 * FILES {
                match open(&at_b, opened % 2 == 1, 0o600) {
                    Ok(file) if file.metadata()?.uid() == ANN.uid => {
                        fs::remove_file(&at_b)?;
                        opened += 1;
                    }
                    Ok(_) => return Err(io::Error::other("opened root's file without permission")),
                    Err(error) if error.raw_os_error() == Some(libc::EACCES) => refused += 1,
                    Err(error) => return Err(error),
                }
            }
            Ok((opened, refused))
        });
        done.store(true, Ordering::Relaxed);
        let (opened, refused) = outcome.expect("each open returns the user's own file or EACCES");
        assert!(
            opened > 0 && refused > 0,
            "the threads never raced: {opened} opened, {refused} refused"
        );
    });
}

/// Runs `then` under a lock file that is unlinked on release. Retries if the locked inode is no
/// longer the one at `path`.
fn with_lock_file(path: &Path, truncate: bool, then: impl FnOnce()) {
    loop {
        let file = open(path, truncate, 0o666).expect("a lock file can always be opened");
        // SAFETY: a system call on a descriptor that is open.
        assert_eq!(unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX) }, 0);
        let locked = file.metadata().unwrap().ino();
        match fs::metadata(path) {
            Ok(named) if named.ino() == locked => {
                then();
                return fs::remove_file(path).unwrap();
            }
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound),
        }
    }
}

fn lock_files_work(cluster: &Cluster, [a, b]: &[Mount; 2]) {
    const ROUNDS: usize = 60;
    let inside = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for (user, mount) in [(ANN, a), (BOB, b), (ROOT, a), (ANN, b)] {
            let inside = &inside;
            let path = mount.path().join("shared/lock");
            let user = User { umask: 0, ..user };
            scope.spawn(move || {
                as_user(user, || {
                    for round in 0..ROUNDS {
                        with_lock_file(&path, round % 4 == 3, || {
                            assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "locked twice");
                            inside.fetch_sub(1, Ordering::SeqCst);
                        });
                    }
                })
            });
        }
    });
    cluster.dfs_ok(&["status"]); // The node survived freeing the unlinked files.
}

#[test]
fn lock_files_work_across_mounts() {
    require!(Fuse);
    let cluster = Cluster::start_with(1, Options { memory: "64MiB", ..Options::default() });
    let mounts = two_mounts(&cluster);
    lock_files_work(&cluster, &mounts);
    // Orphans are freed more eagerly when the cluster is over half full.
    let filling = mounts[0].path().join("filling");
    let space = cluster.dfs_json(&["df"]);
    let capacity = space["capacity"].as_u64().expect("a number") as usize;
    fs::write(&filling, random_bytes(1, capacity * 6 / 10)).unwrap();
    File::open(&filling).unwrap().sync_all().unwrap();
    lock_files_work(&cluster, &mounts);
}

/// The kernel checks permissions against the owner it has cached, which a remote chown makes stale.
/// The test uses an open descriptor, because a path lookup would refresh the cache.
#[test]
fn remote_chown_revokes_owner_privileges() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let [a, b] = two_mounts(&cluster);
    let at_a = a.path().join("shared/x");
    let at_b = b.path().join("shared/x");
    let open = || File::open(&at_b).and_then(|file| file.metadata().map(|seen| (file, seen.uid())));
    as_user(ANN, || fs::write(&at_a, b"content")).unwrap();
    let (file, owner) = as_user(ANN, open).unwrap();
    assert_eq!(owner, ANN.uid);
    type Change = fn(&File) -> io::Result<()>;
    let changes: [(&str, Change); 3] = [
        ("chmod", |file| file.set_permissions(Permissions::from_mode(0o640))),
        ("utimens", |file| file.set_modified(SystemTime::UNIX_EPOCH)),
        ("setfacl", |file| fset_xattr(file, ACCESS_ACL, &acl_minimal(6, 0, 0))),
    ];
    for (label, change) in changes {
        as_user(ANN, || change(&file)).unwrap_or_else(|error| panic!("{label}: {error}"));
    }
    std::os::unix::fs::chown(&at_a, Some(BOB.uid), Some(BOB.gid)).unwrap();
    let before = fs::metadata(&at_a).unwrap().ctime_nsec();
    for (label, change) in changes {
        let refused = as_user(ANN, || change(&file)).map_err(|error| error.raw_os_error());
        assert_eq!(refused, Err(Some(libc::EPERM)), "{label}");
    }
    assert_eq!(fs::metadata(&at_a).unwrap().ctime_nsec(), before);
    let (file, owner) = as_user(BOB, open).unwrap();
    assert_eq!(owner, BOB.uid);
    for (label, change) in changes {
        as_user(BOB, || change(&file)).unwrap_or_else(|error| panic!("{label}: {error}"));
    }
    // Ann may change Bob's file if her process has the capability for it.
    for (capability, change) in [("fowner", ["chmod", "604"]), ("chown", ["chgrp", "2001"])] {
        let grants = ["--inh-caps", "--ambient-caps"].map(|set| format!("{set}=+{capability}"));
        let mut command = Command::new("setpriv");
        let ids = [format!("--reuid={}", ANN.uid), format!("--regid={}", ANN.gid)];
        command.args(ids).arg("--clear-groups").args(grants);
        let status = command.args(change).arg(&at_b).status().expect("setpriv runs");
        assert!(status.success(), "{change:?} with CAP_{capability}: {status}");
    }
    let seen = fs::metadata(&at_a).unwrap();
    assert_eq!((seen.mode() & 0o7777, seen.uid(), seen.gid()), (0o604, BOB.uid, 2001));
}

/// chmod keeps the setgid bit only if the caller is in the file's group. The kernel checks this
/// against its cached GID, which a remote chgrp makes stale.
#[test]
fn setgid_check_sees_remote_chgrp() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let [a, b] = two_mounts(&cluster);
    let at_a = a.path().join("shared/x");
    let at_b = b.path().join("shared/x");
    let file = as_user(BOB, || File::create(&at_b)).unwrap();
    // Bob is in the first two groups.
    for (group, expected) in [(BOB.gid, 0o2755), (ANN.gid, 0o2755), (2003, 0o755)] {
        std::os::unix::fs::chown(&at_a, None, Some(group)).unwrap();
        as_user(BOB, || file.set_permissions(Permissions::from_mode(0o2755))).unwrap();
        let seen = fs::metadata(&at_a).unwrap();
        assert_eq!((seen.gid(), seen.mode() & 0o7777), (group, expected));
    }
}

/// `dfs get` must overwrite another user's file in place. Replacing it would transfer ownership to
/// the caller.
#[test]
fn get_preserves_foreign_owner() {
    require!(Root, UtilLinux);
    let cluster = Cluster::start_insecure(1);
    cluster.dfs_input(&["put", "-", "/report"], b"new").ok();
    let temp = TempDir::new();
    let dfs = temp.path().join("dfs");
    let shared = temp.path().join("shared");
    // Other users may not have access to the build directory.
    install(&program("dfs"), &dfs);
    fs::create_dir(&shared).unwrap();
    fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
    let report = shared.join("report");
    fs::write(&report, "of yesterday").unwrap();
    std::os::unix::fs::chown(&report, Some(ANN.uid), Some(ANN.gid)).unwrap();
    fs::set_permissions(&report, Permissions::from_mode(0o660)).unwrap();
    // Bob has write access through the group.
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={}", BOB.uid), format!("--regid={}", BOB.gid)]);
    command.arg(format!("--groups={}", ANN.gid)).arg(dfs);
    command.args(["--nodes", &cluster.addresses(), "get", "/report"]).arg(&report);
    assert!(command.status().expect("setpriv runs").success());
    assert_eq!(fs::read(&report).unwrap(), b"new");
    let seen = fs::metadata(&report).unwrap();
    assert_eq!((seen.uid(), seen.gid(), seen.mode() & 0o777), (ANN.uid, ANN.gid, 0o660));
    assert_eq!(fs::read_dir(&shared).unwrap().count(), 1, "no temporary file remains");
}

/// Even a file with an ACL must be replaced atomically, so that a failed transfer keeps the old
/// data.
#[test]
fn get_preserves_acl() {
    let cluster = Cluster::start(1);
    cluster.dfs_input(&["put", "-", "/report"], b"new").ok();
    let temp = TempDir::new();
    let report = temp.file("report", b"of yesterday");
    let old = File::open(&report).unwrap();
    let acl = acl_with_user(6, BOB.uid, 4, 0, 4, 0);
    fset_xattr(&old, ACCESS_ACL, &acl).unwrap();
    cluster.dfs_ok(&["get", "/report", report.to_str().expect("a UTF-8 path")]);
    let new = File::open(&report).unwrap();
    assert_ne!(
        new.metadata().unwrap().ino(),
        old.metadata().unwrap().ino(),
        "the inode is replaced"
    );
    assert_eq!(fget_xattr(&new, ACCESS_ACL).unwrap(), acl);
}

/// Containers often bind-mount a single file, which cannot be replaced by rename.
#[test]
fn get_writes_into_bind_mounted_file() {
    require!(Root);
    let cluster = Cluster::start(1);
    cluster.dfs_input(&["put", "-", "/report"], b"new").ok();
    let temp = tmpfs();
    let host = temp.file("host", b"of yesterday");
    let container = temp.file("container", b"");
    let bound = Command::new("mount").arg("--bind").args([&host, &container]).status();
    assert!(bound.expect("mount runs").success());
    cluster.dfs_ok(&["get", "/report", container.to_str().expect("a UTF-8 path")]);
    assert_eq!(fs::read(&host).unwrap(), b"new");
}

/// The new data must never be more accessible than the file it replaces.
#[test]
fn put_applies_group_and_acl_before_writing() {
    require!(Fuse);
    const LENGTH: usize = 3 << 19;
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let shared = mount.path().join("shared");
    let report = shared.join("report");
    fs::create_dir(&shared).unwrap();
    fs::write(&report, "of yesterday").unwrap();
    std::os::unix::fs::chown(&report, Some(ANN.uid), Some(ANN.gid)).unwrap();
    set_xattr(&report, ACCESS_ACL, &acl_with_user(6, BOB.uid, 4, 0, 4, 0), 0).unwrap();
    // New files here would inherit a different group and a more permissive ACL.
    std::os::unix::fs::chown(&shared, None, Some(BOB.gid)).unwrap();
    fs::set_permissions(&shared, Permissions::from_mode(0o2770)).unwrap();
    set_xattr(&shared, DEFAULT_ACL, &acl_with_user(7, 1003, 7, 7, 7, 0), 0).unwrap();
    let access = |path: &Path| {
        let seen = fs::metadata(path).unwrap();
        (seen.uid(), seen.gid(), seen.mode() & 0o7777, xattr(path, ACCESS_ACL).unwrap())
    };
    let before = access(&report);

    let mut put = command("dfs");
    put.args(["--nodes", &cluster.addresses(), "put", "-", "/shared/report"]);
    let mut put = KillOnDrop(put.stdin(Stdio::piped()).spawn().expect("dfs starts"));
    let mut input = put.0.stdin.take().expect("piped");
    // `dfs` sends the first MiB, and then waits for the rest.
    io::Write::write_all(&mut input, &random_bytes(1, LENGTH)).unwrap();
    let has_started = || cluster.dfs_json(&["df"])["used"].as_u64().unwrap() >= 1 << 20;
    wait_until(Duration::from_secs(20), "the upload has started", has_started);
    assert_eq!(fs::read_dir(&shared).unwrap().count(), 1, "the staged file must be invisible");
    drop(input);
    assert!(put.0.wait().expect("a child").success());
    assert_eq!((access(&report), fs::metadata(&report).unwrap().len()), (before, LENGTH as u64));
}

/// Runs the script as `nobody` in a mount namespace where `/dev/fuse` is world-writable, as on most
/// machines. Other tests' mounts are detached so that the namespace does not keep them alive.
const AS_NOBODY: &str = r#"
    findmnt -rn -o TARGET,FSTYPE | while read -r mounted kind; do
        [[ $kind != fuse.* ]] || umount -l "$mounted" 2>/dev/null || true
    done
    mount -t tmpfs -o dev,mode=755 none "$1/dev"
    mknod -m 666 "$1/dev/fuse" c 10 229
    mount --bind "$1/dev/fuse" /dev/fuse
    cd "$1/home"
    exec env -i HOME="$1/home" PATH="$1/bin:$PATH" \
        setpriv --reuid=65534 --regid=65534 --clear-groups timeout 300 bash -x "$1/script"
"#;

#[test]
fn readme_commands_work_without_root() {
    require!(Fuse, Fusermount, Git, Tar, UtilLinux);
    let temp = TempDir::new();
    let at = |name: &str| temp.path().join(name);
    ["dev", "home", "bin"].iter().for_each(|name| fs::create_dir(at(name)).unwrap());
    for name in ["dfs", "dfs-node", "dfs-mount"] {
        // Other users may not have access to the build directory.
        install(&program(name), &at("bin").join(name));
    }
    std::os::unix::fs::chown(at("home"), Some(65534), Some(65534)).unwrap();
    temp.file("script", include_bytes!("ordinary_user.sh"));
    let mut command = Command::new("unshare");
    command.args(["--mount", "bash", "-euc", AS_NOBODY, "bash"]).arg(temp.path());
    let output = command.output().expect("unshare runs");
    let outcome = [&output.stdout, &output.stderr].map(|outcome| String::from_utf8_lossy(outcome));
    assert!(
        output.status.success() && outcome[0].ends_with("all done\n"),
        "{}\n{}\n{}",
        output.status,
        outcome[0],
        outcome[1]
    );
}
