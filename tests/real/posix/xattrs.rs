//! Cross-mount coherence of extended attributes, ACLs and special files. Also covers a huge sparse
//! file and a large number of open files.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use dfs_test_support::posix::*;
use dfs_test_support::{Cluster, Mount, require};
use nix::sys::resource::{Resource, setrlimit};

const BOB: User = User { uid: 1002, gid: 2002, groups: &[], umask: 0o022 };

fn two_mounts() -> (Cluster, Mount, Mount) {
    let cluster = Cluster::start(3);
    let with = || Mount::with(&["--nodes", &cluster.addresses(), "-o", "allow_other,dev"]);
    let a = with();
    let b = with();
    fs::set_permissions(a.path(), Permissions::from_mode(0o777)).unwrap();
    (cluster, a, b)
}

#[test]
fn p2_xattrs_are_coherent() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let at_a = a.path().join("f");
    let at_b = b.path().join("f");
    fs::write(&at_a, b"x").unwrap();
    let open = File::open(&at_b).unwrap();
    assert_eq!(errno(xattr(&at_b, "user.k")), libc::ENODATA);
    for round in 0..20u8 {
        let (writer, reader) = if round % 2 == 0 { (&at_a, &at_b) } else { (&at_b, &at_a) };
        let ctime = || fs::metadata(reader).map(|seen| (seen.ctime(), seen.ctime_nsec())).unwrap();
        let before = ctime();
        set_xattr(writer, "user.k", &[round; 100], 0).unwrap();
        assert_eq!(xattr(reader, "user.k").unwrap(), [round; 100]);
        assert_eq!(fget_xattr(&open, "user.k").unwrap(), [round; 100]);
        assert!(ctime() > before, "setxattr must update the ctime");
        assert_eq!(xattrs(reader).unwrap(), ["user.k"]);
        remove_xattr(reader, "user.k").unwrap();
        assert!(xattrs(writer).unwrap().is_empty());
        assert_eq!(errno(xattr(writer, "user.k")), libc::ENODATA);
    }
    // The maximum value size.
    let largest: Vec<u8> = (0..65_536u32).map(|index| (index * 7) as u8).collect();
    set_xattr(&at_a, "user.large", &largest, libc::XATTR_CREATE).unwrap();
    assert_eq!(xattr(&at_b, "user.large").unwrap(), largest);
    fs::write(a.path().join("many"), b"").unwrap();
    let set = |name: usize| set_xattr(&a.path().join("many"), &format!("user.{name}"), b"v", 0);
    // The number of attributes is limited by the size of a listxattr(2) result.
    let fit = dfs_proto::limits::XATTR_LIST_BYTES_MAX / "user.10000\0".len();
    (10_000..10_000 + fit).for_each(|name| set(name).unwrap());
    assert_eq!(errno(set(10_000 + fit)), libc::ENOSPC);
    assert_eq!(xattrs(&b.path().join("many")).unwrap().len(), fit);
}

#[test]
fn p2_acls_are_enforced_across_mounts() {
    require!(Fuse);
    let (cluster, a, b) = two_mounts();
    let at_a = a.path().join("f");
    let at_b = b.path().join("f");
    fs::write(&at_a, b"secret").unwrap();
    fs::set_permissions(&at_a, Permissions::from_mode(0o600)).unwrap();
    let read = || as_user(BOB, || fs::read(&at_b));
    for _ in 0..10 {
        assert_eq!(errno(read()), libc::EACCES);
        set_xattr(&at_a, ACCESS_ACL, &acl_with_user(6, BOB.uid, 4, 0, 4, 0), 0).unwrap();
        assert_eq!(read().unwrap(), b"secret");
        assert_eq!(fs::metadata(&at_b).unwrap().mode() & 0o777, 0o640);
        // The mask is the group bits of the mode.
        fs::set_permissions(&at_a, Permissions::from_mode(0o600)).unwrap();
        assert_eq!(errno(read()), libc::EACCES);
        assert_eq!(xattr(&at_b, ACCESS_ACL).unwrap(), acl_with_user(6, BOB.uid, 4, 0, 0, 0));
        fs::set_permissions(&at_a, Permissions::from_mode(0o640)).unwrap();
        assert_eq!(read().unwrap(), b"secret");
        remove_xattr(&at_a, ACCESS_ACL).unwrap();
        assert_eq!(errno(read()), libc::EACCES);
        fs::set_permissions(&at_a, Permissions::from_mode(0o600)).unwrap();
    }
    fs::create_dir(a.path().join("d")).unwrap();
    set_xattr(&a.path().join("d"), DEFAULT_ACL, &acl_with_user(7, BOB.uid, 7, 5, 7, 0), 0).unwrap();
    as_user(User { umask: 0o077, ..ROOT }, || fs::write(b.path().join("d/made"), b"")).unwrap();
    assert_eq!(
        xattr(&a.path().join("d/made"), ACCESS_ACL).unwrap(),
        acl_with_user(6, BOB.uid, 7, 5, 6, 0)
    );
    fs::create_dir(a.path().join("d/by_call")).unwrap();
    cluster.dfs_ok(&["mkdir", "/d/by_command"]);
    let mode = |name: &str| fs::metadata(b.path().join("d").join(name)).unwrap().mode();
    assert_eq!(
        mode("by_command"),
        mode("by_call"),
        "`dfs mkdir` must apply the default ACL instead of the umask"
    );
    remove_xattr(&b.path().join("d"), DEFAULT_ACL).unwrap();
    as_user(User { umask: 0o077, ..ROOT }, || fs::write(a.path().join("d/bare"), b"")).unwrap();
    assert_eq!(fs::metadata(b.path().join("d/bare")).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn trusted_xattrs_require_root() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let at = a.path().join("f");
    fs::write(&at, b"").unwrap();
    set_xattr(&at, "trusted.t", b"1", 0).unwrap();
    set_xattr(&at, "user.u", b"1", 0).unwrap();
    let at_b = b.path().join("f");
    assert_eq!(xattrs(&at_b).unwrap(), ["trusted.t", "user.u"]);
    assert_eq!(as_user(BOB, || xattrs(&at_b)).unwrap(), ["user.u"]);
    assert_eq!(errno(as_user(BOB, || xattr(&at_b, "trusted.t"))), libc::ENODATA);
}

#[test]
fn write_clears_capabilities_on_all_mounts() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let at_a = a.path().join("f");
    let at_b = b.path().join("f");
    fs::write(&at_a, b"program").unwrap();
    let open = OpenOptions::new().write(true).open(&at_a).unwrap();
    for _ in 0..10 {
        set_xattr(&at_b, "security.capability", &capability(), 0).unwrap();
        assert!(xattr(&at_a, "security.capability").is_ok());
        open.write_at(b"x", 0).unwrap();
        assert_eq!(errno(xattr(&at_b, "security.capability")), libc::ENODATA);
        assert_eq!(errno(xattr(&at_a, "security.capability")), libc::ENODATA);
    }
}

#[test]
fn special_files_and_exchange_are_coherent() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    mknod(&a.path().join("fifo"), libc::S_IFIFO | 0o644, 0).unwrap();
    mknod(&a.path().join("socket"), libc::S_IFSOCK | 0o644, 0).unwrap();
    mknod(&a.path().join("null"), libc::S_IFCHR | 0o644, libc::makedev(1, 3)).unwrap();
    let metadata = |name: &str| fs::symlink_metadata(b.path().join(name)).unwrap();
    assert!(metadata("fifo").file_type().is_fifo() && metadata("socket").file_type().is_socket());
    assert!(
        metadata("null").file_type().is_char_device()
            && metadata("null").rdev() == libc::makedev(1, 3)
    );
    assert_eq!(File::open(b.path().join("null")).unwrap().read(&mut [0; 9]).unwrap(), 0);
    symlink("fifo", a.path().join("link")).unwrap();
    for (left, right) in [("fifo", "null"), ("socket", "link"), ("link", "fifo")] {
        let inode = |mount: &Mount, name: &str| {
            fs::symlink_metadata(mount.path().join(name)).unwrap().ino()
        };
        let of_left = inode(&b, left);
        let of_right = inode(&b, right);
        rename2(&a.path().join(left), &a.path().join(right), libc::RENAME_EXCHANGE).unwrap();
        assert_eq!((inode(&b, left), inode(&b, right)), (of_right, of_left));
        assert_eq!(
            errno(rename2(&b.path().join(left), &b.path().join(right), libc::RENAME_NOREPLACE)),
            libc::EEXIST
        );
    }
    // Names in any encoding.
    let name = std::ffi::OsStr::from_bytes(b"\xff\xfe caf\xe9\n");
    fs::write(a.path().join(name), b"bytes").unwrap();
    assert_eq!(fs::read(b.path().join(name)).unwrap(), b"bytes");
    assert!(fs::read_dir(b.path()).unwrap().any(|entry| entry.unwrap().file_name() == name));
}

#[test]
fn tebibyte_sparse_file() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    const TEBIBYTE: u64 = 1 << 40;
    let at_a = a.path().join("sparse");
    let at_b = b.path().join("sparse");
    let file =
        OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&at_a).unwrap();
    file.set_len(TEBIBYTE).unwrap();
    file.write_all_at(b"end", TEBIBYTE - 3).unwrap();
    file.write_all_at(b"middle", TEBIBYTE / 2).unwrap();
    file.sync_all().unwrap();
    let seen = fs::metadata(&at_b).unwrap();
    assert_eq!(seen.len(), TEBIBYTE);
    assert!(seen.blocks() * 512 < 1 << 20, "{} blocks", seen.blocks());
    let reader = File::open(&at_b).unwrap();
    let mut bytes = [1; 10];
    assert_eq!(reader.read_at(&mut bytes, TEBIBYTE - 7).unwrap(), 7);
    assert_eq!(&bytes[..7], b"\0\0\0\0end");
    reader.read_exact_at(&mut bytes, TEBIBYTE / 2 - 2).unwrap();
    assert_eq!(&bytes, b"\0\0middle\0\0");
    let mut zeros = vec![1; 1 << 20];
    reader.read_exact_at(&mut zeros, TEBIBYTE / 4).unwrap();
    assert!(zeros.iter().all(|&byte| byte == 0));
    file.set_len(1).unwrap();
    assert_eq!(fs::metadata(&at_b).unwrap().blocks(), 0);
}

#[test]
fn ten_thousand_open_files() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    const FILES: usize = 10_000;
    let limit = FILES as u64 + 1000;
    setrlimit(Resource::RLIMIT_NOFILE, limit, limit).unwrap();
    fs::create_dir(a.path().join("d")).unwrap();
    let path = |mount: &Mount, index: usize| mount.path().join(format!("d/{index}"));
    let create = |index: usize| {
        OpenOptions::new().read(true).write(true).create_new(true).open(path(&a, index)).unwrap()
    };
    let mut files: Vec<File> = (0..FILES).map(create).collect();
    for index in (0..FILES).step_by(500) {
        files[index].write_all(index.to_string().as_bytes()).unwrap();
        assert_eq!(fs::read(path(&b, index)).unwrap(), index.to_string().as_bytes());
        // The open file survives an unlink on the other mount.
        fs::remove_file(path(&b, index)).unwrap();
        let mut seen = vec![0; index.to_string().len()];
        files[index].read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, index.to_string().as_bytes());
    }
    assert_eq!(fs::read_dir(b.path().join("d")).unwrap().count(), FILES - FILES / 500);
}

/// One mount packs a tree with `tar`, and the other unpacks it. Then `cp -a` copies the tree.
#[test]
fn tar_and_cp_preserve_xattrs_and_acls() {
    require!(Fuse, Tar);
    let (_cluster, a, b) = two_mounts();
    let tree = a.path().join("tree");
    fs::create_dir_all(tree.join("sub")).unwrap();
    for name in ["one", "sub/two"] {
        fs::write(tree.join(name), name).unwrap();
        set_xattr(&tree.join(name), "user.name", name.as_bytes(), 0).unwrap();
        set_xattr(&tree.join(name), ACCESS_ACL, &acl_with_user(6, BOB.uid, 4, 0, 4, 0), 0).unwrap();
    }
    set_xattr(&tree.join("sub"), DEFAULT_ACL, &acl_with_user(7, BOB.uid, 5, 0, 5, 0), 0).unwrap();
    fs::hard_link(tree.join("one"), tree.join("sub/three")).unwrap();
    let check = |root: &Path| {
        for name in ["one", "sub/two", "sub/three"] {
            let value = if name == "sub/three" { "one" } else { name };
            assert_eq!(xattr(&root.join(name), "user.name").unwrap(), value.as_bytes());
            assert_eq!(
                xattr(&root.join(name), ACCESS_ACL).unwrap(),
                acl_with_user(6, BOB.uid, 4, 0, 4, 0)
            );
        }
        assert_eq!(
            xattr(&root.join("sub"), DEFAULT_ACL).unwrap(),
            acl_with_user(7, BOB.uid, 5, 0, 5, 0)
        );
        assert_eq!(fs::metadata(root.join("one")).unwrap().nlink(), 2);
    };
    let run = |program: &str, arguments: &[&str]| {
        let status = std::process::Command::new(program).args(arguments).status();
        assert!(status.expect("the program runs").success(), "{program} {arguments:?}");
    };
    let at = |mount: &Mount, name: &str| mount.path().join(name).to_string_lossy().to_string();
    run("tar", &["--xattrs", "--acls", "-C", &at(&a, "tree"), "-cf", &at(&a, "tree.tar"), "."]);
    fs::create_dir(b.path().join("unpacked")).unwrap();
    run("tar", &["--xattrs", "--acls", "-C", &at(&b, "unpacked"), "-xf", &at(&b, "tree.tar")]);
    check(&a.path().join("unpacked"));
    run("cp", &["-a", &at(&a, "tree"), &at(&a, "copy")]);
    check(&b.path().join("copy"));
}

/// The first mount computes the results itself, and the second gets those of the leader.
#[test]
fn tools_under_a_default_acl_match_tmpfs() {
    require!(Fuse, Tar);
    let (_cluster, a, b) = two_mounts();
    let local = tempfile::tempdir_in("/dev/shm").unwrap();
    let script = "umask 077; mkdir -p tree/sub; echo a >tree/sub/f; mkfifo tree/fifo
        chmod 2750 tree/sub; cp -a tree copy; cp -r tree plain; install -D tree/sub/f bin/f
        mkdir tar; tar c tree | tar xC tar; chmod g-w copy/sub/f; sed -i s/a/b/ copy/sub/f
        truncate -s 1M sparse; mv plain/sub bin; find . | sort";
    let describe = |top: &Path, paths: &str| {
        Vec::from_iter(paths.lines().map(|line| {
            let path = top.join("team").join(line);
            let acls = [ACCESS_ACL, DEFAULT_ACL].map(|name| xattr(&path, name).ok());
            (line.to_string(), fs::metadata(&path).unwrap().mode(), acls)
        }))
    };
    let [expected, actual] = [local.path(), a.path()].map(|top| {
        let team = top.join("team");
        fs::create_dir(&team).unwrap();
        set_xattr(&team, DEFAULT_ACL, &acl_with_user(7, BOB.uid, 7, 5, 7, 1), 0).unwrap();
        let mut shell = std::process::Command::new("sh");
        let output = shell.args(["-ec", script]).current_dir(team).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let paths = String::from_utf8(output.stdout).unwrap();
        (describe(top, &paths), paths)
    });
    assert_eq!(actual, expected);
    assert_eq!(describe(b.path(), &expected.1), expected.0);
}
