//! Recursive copies with `dfs put -r` and `dfs get -r`: fidelity, incremental updates, `--delete`,
//! tar archives and interruptions.

use std::fs::{self, File, FileTimes};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use dfs_test_support::posix::*;
use dfs_test_support::{
    Cluster, Mount, Options, TempDir, install, names, program, random_bytes, require, send_signal,
    wait_child, wait_until,
};

use super::fixtures::{describe, populate, text};

/// Like [`describe`], without the attributes that record the source of a copy.
fn describe_copy(root: &Path) -> String {
    let all = describe(root);
    let (first, rest) = all.split_once('\n').unwrap();
    let first = first.split(" user.dfs.copy-").next().unwrap();
    format!("{first}\n{rest}")
}

fn assert_same(a: &Path, b: &Path) {
    let a = describe_copy(a);
    let b = describe_copy(b);
    assert_eq!(a.lines().count(), b.lines().count(), "{a}\n{b}");
    a.lines().zip(b.lines()).for_each(|(a, b)| assert_eq!(a, b));
}

/// Starts `dfs` on the cluster.
fn start(cluster: &Cluster, arguments: &[&str]) -> Child {
    let mut command = Command::new(program("dfs"));
    command.args(["--nodes", &cluster.addresses()]).args(arguments);
    command.stdout(Stdio::null()).spawn().unwrap()
}

/// The command exits too soon to compact inline data.
#[test]
fn small_files_are_stored_in_chunks() {
    let cluster = Cluster::start(1);
    let source = TempDir::new();
    fs::write(source.path().join("small"), random_bytes(1, 2048)).unwrap();
    cluster.dfs_ok(&["put", "-r", text(source.path()), "/in"]);
    assert_eq!(cluster.holders("/in/small").len(), 1);
}

#[test]
fn round_trip_preserves_everything() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let source = tmpfs();
    let target = tmpfs();
    let mount = Mount::new(&cluster);
    let tree = source.path().join("tree");
    let copy = target.path().join("copy");
    fs::create_dir(&tree).unwrap();
    populate(&tree);
    fs::write(tree.join("large"), random_bytes(1, 5 << 20)).unwrap();
    fs::create_dir(tree.join("many")).unwrap();
    (0..1200).for_each(|n| fs::write(tree.join(format!("many/{n}")), format!("{n}")).unwrap());
    let put = ["put", "-r", text(&tree), "/in"];
    let first = cluster.dfs_json(&put);
    assert_eq!(first["skipped"].to_string(), "[]");
    let time = SystemTime::UNIX_EPOCH + Duration::from_nanos(1_234_567_891);
    File::open(&tree).unwrap().set_times(FileTimes::new().set_modified(time)).unwrap();
    let get = ["get", "-r", "/in", text(&copy)];
    for (command, copy) in [(&put, mount.path().join("in")), (&get, copy.clone())] {
        cluster.dfs_ok(command);
        assert_same(&tree, &copy);
        let again = cluster.dfs_json(command);
        assert_eq!((&again["copied"], &again["updated"]), (&0.into(), &0.into()), "{again}");
        assert_same(&tree, &copy);
    }
    // Only changed files are copied. Metadata-only changes are applied in place.
    fs::write(tree.join("many/7"), "other").unwrap();
    fs::set_permissions(tree.join("many/8"), fs::Permissions::from_mode(0o600)).unwrap();
    remove_xattr(&tree.join("text"), "user.note").unwrap();
    fs::remove_file(tree.join("first")).unwrap();
    fs::write(tree.join("first"), "is alone").unwrap();
    for (command, copy) in [(&put, mount.path().join("in")), (&get, copy.clone())] {
        let done = cluster.dfs_json(command);
        assert_eq!((&done["copied"], &done["updated"]), (&2.into(), &2.into()), "{done}");
        assert_same(&tree, &copy);
    }
    assert!(!cluster.dfs_ok(&["ls", "/"]).starts_with(b".dfs"), "leftover staging files");
}

#[test]
fn interoperates_with_gnu_tar() {
    require!(Fuse, Tar);
    let cluster = Cluster::start(1);
    let local = tmpfs();
    let mount = Mount::new(&cluster);
    let [tree, back, archive] = ["tree", "back", "a.tar"].map(|name| local.path().join(name));
    fs::create_dir(&tree).unwrap();
    populate(&tree);
    fs::remove_file(tree.join("socket")).unwrap();
    fs::write(tree.join("line\nend".repeat(20)), "a long name").unwrap();
    fs::write(tree.join("large"), random_bytes(1, (5 << 20) + 7)).unwrap();
    let tar = |arguments: &[&str]| {
        let all = ["--xattrs", "--xattrs-include=*", "--acls", "--numeric-owner"];
        let status = Command::new("tar").args(all).args(arguments).status().unwrap();
        assert!(status.success(), "{arguments:?}");
    };
    let below = |root: &Path| describe_copy(root).split_once('\n').unwrap().1.to_string();
    for format in [&["--format=posix"][..], &["--format=posix", "-S"]] {
        tar(&[format, &["-C", text(&tree), "-cf", text(&archive), "."]].concat());
        cluster.dfs_ok(&["put", "--tar", text(&archive), "/in"]);
        let expected = below(&tree);
        let found = below(&mount.path().join("in"));
        for (expected, found) in expected.lines().zip(found.lines()) {
            // Without -S, tar does not preserve holes.
            assert!(expected == found || format.len() == 1 && expected.contains("sparse"));
        }
        assert_eq!(expected.lines().count(), found.lines().count());
    }
    cluster.dfs_ok(&["get", "--tar", "/in", text(&archive)]);
    fs::create_dir(&back).unwrap();
    tar(&["-C", text(&back), "-xpf", text(&archive)]);
    assert_eq!(below(&tree), below(&back));
    // Old formats, and a pipe.
    let old = ["--format=gnu", "-S", "-C", text(&tree), "-cf", text(&archive), "dir", "first"];
    assert!(Command::new("tar").args(old).status().unwrap().success());
    cluster.dfs_input(&["put", "--tar", "-", "/gnu"], &fs::read(&archive).unwrap()).ok();
    for name in ["dir/sparse", "dir/random", "first"] {
        let copy = fs::read(mount.path().join("gnu").join(name)).unwrap();
        assert!(copy == fs::read(tree.join(name)).unwrap(), "{name}");
    }
    let piped = cluster.dfs_ok(&["get", "--tar", "/gnu/dir", "-"]);
    assert_eq!(piped.len() % 512, 0);
    for (bytes, why) in [
        (&b"\x1f\x8b\x08"[..], "unexpected end of archive"),
        (&[b"\x1f\x8b", &[1; 512][..]].concat(), "the gzip data is damaged"),
        (&piped[..piped.len() / 2], "unexpected end of archive"),
        (b"", "the input is empty"),
    ] {
        let stderr = cluster.dfs_input(&["put", "--tar", "-", "/wrong"], bytes).failed();
        assert!(stderr.contains(why) && stderr.lines().count() == 1, "{stderr}");
    }
    assert!(!cluster.dfs(&["ls", "/"]).text().contains(".dfs"), "leftover staging files");
}

#[test]
fn targets_follow_cp_and_reruns_update() {
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    let source = local.path().join("src");
    fs::create_dir(&source).unwrap();
    fs::write(source.join("a"), "1").unwrap();
    let list = |path: &str| String::from_utf8(cluster.dfs_ok(&["ls", path])).unwrap();
    cluster.dfs_ok(&["mkdir", "/there"]);
    for round in ["1", "22"] {
        fs::write(source.join("a"), round).unwrap();
        for (target, copy) in [("/new", "/new"), ("/there", "/there/src"), ("/", "/src")] {
            cluster.dfs_ok(&["put", "-r", text(&source), target]);
            assert_eq!(list(copy), "a\n", "{target}, round {round}");
            assert_eq!(cluster.dfs_ok(&["cat", &format!("{copy}/a")]), round.as_bytes());
        }
        cluster.dfs_ok(&["put", "-r", &format!("{}/.", text(&source)), "/content"]);
        assert_eq!(list("/content"), "a\n");
    }
    assert_eq!(list("/there"), "src\n");
    cluster.dfs_ok(&["put", "-r", text(&source.join("a")), "/there"]);
    cluster.dfs_ok(&["put", "-r", text(&source.join("a")), "/file"]);
    assert_eq!((list("/there"), list("/file")), ("a\nsrc\n".into(), "/file\n".into()));
    let there = local.path().join("there");
    let new = local.path().join("out");
    fs::create_dir(&there).unwrap();
    for round in ["1", "22"] {
        cluster.dfs_input(&["put", "-", "/new/a"], round.as_bytes()).ok();
        cluster.dfs_ok(&["get", "-r", "/new", text(&there)]);
        cluster.dfs_ok(&["get", "-r", "/new", text(&new)]);
        assert_eq!((names(&there), names(&new)), (vec!["new".into()], vec!["a".into()]));
        assert_eq!(fs::read(there.join("new/a")).unwrap(), round.as_bytes());
        assert_eq!(fs::read(new.join("a")).unwrap(), round.as_bytes());
    }
    for (wrong, why) in [
        (&["put", text(&source), "/x"][..], "use `dfs put -r`"),
        (&["get", "/new", text(&there)], "use `dfs get -r`"),
        (&["put", "-r", "missing", "/x"], "cannot read missing: no such file"),
        (&["get", "-r", "/missing", text(&there)], "no such file"),
        (&["put", "-r", text(&source), "/missing/x"], "/missing: no such file"),
        (&["put", "-r", text(&source), "/file/"], "not a directory"),
    ] {
        let stderr = cluster.dfs(wrong).failed();
        assert!(stderr.contains(why) && stderr.lines().count() == 1, "{wrong:?}: {stderr}");
    }
}

#[test]
fn copy_of_lost_cluster_is_protected() {
    let options = Options { unix: true, ..Options::default() };
    let mut cluster = Cluster::start_with(1, options);
    let local = TempDir::new();
    let copy = local.path().join("copy");
    let fill = |cluster: &Cluster, content: &str| {
        cluster.dfs_ok(&["mkdir", "/data"]);
        cluster.dfs_input(&["put", "-", "/data/a"], content.as_bytes()).ok();
    };
    let get = ["get", "-r", "/data", text(&copy)];
    fill(&cluster, "first");
    cluster.dfs_ok(&get);
    cluster.nodes.clear();
    cluster.add();
    fill(&cluster, "second");
    for options in [&[][..], &["--delete"]] {
        let stderr = cluster.dfs(&[&get, options].concat()).failed();
        assert!(stderr.contains("a copy from a cluster that is gone"), "{stderr}");
        assert_eq!(names(&copy), ["a"]);
        assert_eq!(fs::read(copy.join("a")).unwrap(), b"first");
    }
    // `/data` from a cluster at another address is a different source, so it goes into a
    // subdirectory.
    let other = Cluster::start(1);
    fill(&other, "other");
    other.dfs_ok(&get);
    assert_eq!(names(&copy), ["a", "data"]);
    assert_eq!(fs::read(copy.join("a")).unwrap(), b"first");
    cluster.dfs_ok(&["get", "-r", "/data/.", text(&copy)]);
    assert_eq!(fs::read(copy.join("a")).unwrap(), b"second", "the suggested command works");
}

#[test]
fn delete_respects_excludes_and_safeguards() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    let source = local.path().join("src");
    let back = local.path().join("back");
    let fill = |root: &Path| {
        fs::create_dir_all(root.join("old/keep.log")).unwrap();
        fs::create_dir_all(root.join("gone/deep")).unwrap();
        for name in ["a", "b", "x.o", "old/x.o", "gone/deep/file", "a.log"] {
            fs::write(root.join(name), name).unwrap();
        }
    };
    fill(&source);
    cluster.dfs_ok(&["put", "-r", text(&source), "/copy"]);
    cluster.dfs_ok(&["get", "-r", "/copy", text(&back)]);
    for name in ["old", "gone"] {
        fs::remove_dir_all(source.join(name)).unwrap();
    }
    for name in ["b", "x.o", "a.log"] {
        fs::remove_file(source.join(name)).unwrap();
    }
    fs::create_dir(source.join("b")).unwrap();
    let excluded = ["--delete", "--exclude", "*.o", "--exclude", "*.log"];
    let put = ["put", "-r", text(&source), "/copy"];
    cluster.dfs_ok(&["rm", "/copy/a"]);
    cluster.dfs_ok(&["mkdir", "-p", "/copy/a/inner"]);
    let kept = cluster.dfs(&put);
    let stderr = kept.stderr();
    assert!(stderr.contains("/a: is a directory in the cluster; --delete replaces it"), "{stderr}");
    assert_eq!(kept.code(), 1);
    let plan = cluster.dfs_ok(&[&put[..], &["-n"], &excluded].concat());
    let plan = String::from_utf8(plan).unwrap();
    assert!(plan.contains("removed    gone\n") && !plan.contains("x.o"), "{plan}");
    let mount = Mount::new(&cluster);
    let copy = mount.path().join("copy");
    assert!(copy.join("gone").exists(), "a dry run must not delete anything");
    cluster.dfs_ok(&[&put[..], &excluded].concat());
    let left = ["a", "a.log", "b", "old", "x.o"];
    assert_eq!(
        (names(&copy), names(&copy.join("old"))),
        (left.map(String::from).into(), vec!["keep.log".into(), "x.o".into()])
    );
    let get = ["get", "-r", "/copy", text(&back)];
    cluster.dfs_ok(&[&get[..], &excluded].concat());
    assert_eq!(names(&back), left);
    cluster.dfs_ok(&[&put[..], &["--delete"]].concat());
    assert_eq!(names(&copy), ["a", "b"]);
    // A directory that replaces a file also records its source, so the second run updates it
    // instead of creating `/file/src`.
    cluster.dfs_input(&["put", "-", "/file"], b"old").ok();
    for _ in 0..2 {
        cluster.dfs_ok(&["put", "-r", "--delete", text(&source), "/file"]);
        assert_eq!(cluster.dfs_ok(&["ls", "/file"]), b"a\nb\n");
    }
    // Guard against a missing or empty source, such as an unmounted disk or a restarted cluster.
    fs::remove_dir_all(&source).unwrap();
    assert!(cluster.dfs(&[&put[..], &["--delete"]].concat()).failed().contains("no such file"));
    fs::create_dir(&source).unwrap();
    let refused = cluster.dfs(&[&put[..], &["--delete"]].concat()).failed();
    assert!(refused.contains("is empty, so --delete would remove everything"), "{refused}");
    assert_eq!(names(&copy), ["a", "b"]);
    cluster.dfs_ok(&["rm", "-r", "/copy/a", "/copy/b"]);
    let refused = cluster.dfs(&[&get[..], &["--delete"]].concat()).failed();
    assert!(refused.contains("is empty, so --delete would remove everything"), "{refused}");
    assert_eq!(names(&back), left);
}

#[test]
fn unreadable_file_is_reported_and_skipped() {
    require!(Fuse, Tar);
    let options = Options { extra: vec!["--debug-faults"], ..Options::default() };
    let cluster = Cluster::start_with(1, options);
    let local = tmpfs();
    cluster.dfs_ok(&["mkdir", "/num"]);
    // Numeric names must not be confused with the copy's temporary names.
    for name in ["1", "2", "3"] {
        cluster.dfs_input(&["put", "-", &format!("/num/{name}")], &random_bytes(7, 3 << 20)).ok();
    }
    cluster.dfs_input(&["put", "-", "/num/1"], &random_bytes(1, 3 << 20)).ok();
    let located = cluster.dfs_json(&["locate", "/num/1"]);
    let last = located["extents"].as_array().unwrap().last().unwrap();
    cluster.dfs_ok(&["debug", "drop", last["chunk"].as_str().unwrap()]);
    let archive = local.path().join("a.tar");
    let out = local.path().join("out");
    let quickly = |arguments: &[&str]| cluster.dfs(&[&["--op-timeout", "2s"], arguments].concat());
    let stderr = quickly(&["get", "--tar", "/num", text(&archive)]).failed();
    assert!(stderr.contains("cannot read 1: "), "{stderr}");
    assert!(!archive.exists());
    let nodes = cluster.addresses();
    let arguments = ["--nodes", &nodes, "--op-timeout", "2s", "get", "--tar", "/num", "-"];
    let piped = Command::new(program("dfs")).args(arguments).output().unwrap();
    assert_eq!(piped.status.code(), Some(1));
    fs::write(&archive, piped.stdout).unwrap();
    let listed = Command::new("tar").arg("-tf").arg(&archive).output().unwrap();
    assert!(!listed.status.success(), "tar must reject the incomplete archive");
    let stderr = quickly(&["get", "-r", "/num", text(&out)]).stderr();
    assert!(stderr.contains("1 entry was not copied") && stderr.contains("/out/1: "), "{stderr}");
    assert_eq!(names(&out), ["2", "3"]);
    // An entry is replaced by one of another type only once the replacement is complete.
    let (above, file) = (local.path().join("above"), local.path().join("above/num"));
    fs::create_dir(&above).unwrap();
    fs::write(&file, "old").unwrap();
    let get = ["get", "-r", "--delete", "/.", text(&above)];
    let finished = quickly(&get);
    let stderr = finished.stderr();
    let out = finished.stdout();
    assert!(stderr.contains("/above/num/1: ") && !stderr.contains(".dfs-new"), "{stderr}");
    assert!(out.ends_with("copied 0 files (0B), 0 unchanged\n"), "{out}");
    assert_eq!((names(&above), fs::read(&file).unwrap()), (vec!["num".into()], b"old".into()));
    cluster.dfs_ok(&[&get[..], &["--exclude", "1"]].concat());
    assert_eq!((names(&above), names(&file)), (vec!["num".into()], vec!["2".into(), "3".into()]));
    let mount = Mount::with(&["--nodes", &nodes, "--op-timeout", "10s"]);
    let stderr = cluster.dfs(&["put", "-r", text(&mount.path().join("num")), "/copy"]).stderr();
    assert!(stderr.contains("1 entry was not copied") && stderr.contains("/copy/1 "), "{stderr}");
    assert_eq!(cluster.dfs_ok(&["ls", "/copy"]), b"2\n3\n");
}

#[test]
fn multiple_sources_do_not_clobber_each_other() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    let path = |name: &str| format!("{}/{name}", text(local.path()));
    for name in ["a/both/1", "b/both/2", "a/x", "b/y", "p/logs/1", "q/logs/2", "extra"] {
        fs::create_dir_all(Path::new(&path(name)).parent().unwrap()).unwrap();
        fs::write(path(name), name).unwrap();
    }
    let list = |path: &str| String::from_utf8(cluster.dfs_ok(&["ls", path])).unwrap();
    cluster.dfs_ok(&["mkdir", "/m"]);
    for _ in 0..3 {
        let sources = [&path("a/.")[..], &path("b/."), &path("extra")];
        cluster.dfs_ok(&[&["put", "-r", "--delete"], &sources[..], &["/m"]].concat());
        assert_eq!((list("/m"), list("/m/both")), ("both\nextra\nx\ny\n".into(), "1\n2\n".into()));
        cluster.dfs_input(&["put", "-", "/m/both/nobody"], b"has it").ok();
    }
    let p = path("p/logs");
    let q = path("q/logs");
    let stderr = cluster.dfs(&["put", "-r", &p, &q, "/m"]).failed();
    assert!(stderr.contains("have the same base name"), "{stderr}");
    // Sources with the same base name are not mistaken for each other.
    for source in [&p, &q, &p] {
        cluster.dfs_ok(&["put", "-r", "--delete", source, "/all"]);
    }
    assert_eq!(list("/all"), "1\n");
    cluster.dfs_ok(&["put", "-r", &q, "/all"]);
    assert_eq!((list("/all"), list("/all/logs")), ("1\nlogs\n".into(), "2\n".into()));
    // Copying a directory into itself is detected even through a mount.
    let mount = Mount::new(&cluster);
    let stderr = cluster.dfs(&["put", "-r", text(mount.path()), "/backup"]).failed();
    assert!(stderr.contains("cannot copy a directory into itself"), "{stderr}");
    let other = Cluster::start(1);
    other.dfs_ok(&["put", "-r", text(mount.path()), "/backup"]);
    assert_eq!(other.dfs_ok(&["ls", "/backup"]), b"all\nm\n");
}

#[test]
fn delete_keeps_copy_of_vanished_source() {
    require!(Root);
    const FILES: u64 = 3000;
    let cluster = Cluster::start(1);
    let local = tmpfs();
    let source = local.path().join("src");
    let moved = local.path().join("moved");
    fs::create_dir(&source).unwrap();
    let fill = |round: u64| {
        let write = |n: u64| fs::write(source.join(n.to_string()), random_bytes(n + round, 9000));
        (0..FILES).for_each(|n| write(n).unwrap());
    };
    fill(0);
    let put = ["put", "-r", "--delete", text(&source), "/copy"];
    cluster.dfs_ok(&put);
    fill(FILES);
    let mut child = start(&cluster, &put);
    let has_started = || cluster.dfs_json(&["df"])["inodes"].as_u64().unwrap() > FILES + 10;
    wait_until(Duration::from_secs(60), "the copy has started", || {
        has_started() || child.try_wait().unwrap().is_some()
    });
    fs::rename(&source, &moved).unwrap();
    assert_eq!(cluster.dfs_ok(&["ls", "/"]), b"copy\n", "staged files must be invisible");
    wait_child(&mut child, Duration::from_secs(60), "the process exits");
    assert_eq!(
        cluster.dfs_ok(&["ls", "/copy"]).split(|&byte| byte == b'\n').count() as u64 - 1,
        FILES
    );
}

#[test]
fn get_delete_spares_mounts_and_excluded_files() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let local = tmpfs();
    let source = local.path().join("src");
    let home = local.path().join("home");
    fs::create_dir_all(home.join("dir/deep")).unwrap();
    fs::create_dir_all(home.join("mnt")).unwrap();
    fs::create_dir(&source).unwrap();
    fs::write(source.join("private"), "private").unwrap();
    fs::set_permissions(source.join("private"), fs::Permissions::from_mode(0o640)).unwrap();
    fs::write(source.join("dir"), "a file").unwrap();
    mknod(&source.join("pipe"), libc::S_IFIFO | 0o600, 0).unwrap();
    cluster.dfs_ok(&["put", "-r", &format!("{}/.", text(&source)), "/"]);
    let acl = acl_with_user(7, 1234, 7, 5, 7, 0);
    set_xattr(&home, "system.posix_acl_default", &acl, 0).unwrap();
    fs::write(home.join("dir/deep/keep.o"), "excluded").unwrap();
    fs::write(home.join(".dfs-copy-mine"), "of the user").unwrap();
    let _mount = Mount::at(&home.join("mnt"), &["--nodes", &cluster.addresses()]);
    let get = ["get", "-r", "--delete", "/.", text(&home)];
    let stderr = cluster.dfs(&[&get[..], &["--exclude", "*.o"]].concat()).stderr();
    assert!(stderr.contains("/dir: not replaced, because it contains excluded"), "{stderr}");
    assert!(home.join("dir/deep/keep.o").exists() && home.join(".dfs-copy-mine").exists());
    let out = String::from_utf8(cluster.dfs_ok(&get)).unwrap();
    assert!(out.contains("/mnt (a mount point)"), "{out}");
    assert_eq!(names(&home), ["dir", "mnt", "pipe", "private"]);
    assert_eq!(fs::read(home.join("dir")).unwrap(), b"a file");
    assert_eq!(cluster.dfs_ok(&["ls", "/"]), b"dir\npipe\nprivate\n");
    assert!(xattr(&home.join("private"), "system.posix_acl_access").is_err());
    // Must not open the FIFO, which would block.
    cluster.dfs_ok(&["get", "-r", "/pipe", text(&local.path().join("pipe"))]);
}

#[test]
fn interrupted_copy_resumes_without_partial_files() {
    require!(Fuse);
    const FILES: u64 = 3000;
    let cluster = Cluster::start(3);
    let local = tmpfs();
    let source = local.path().join("src");
    let back = local.path().join("back");
    for directory in 0..3 {
        fs::create_dir_all(source.join(directory.to_string())).unwrap();
    }
    let name = |n: u64| format!("{}/{n}", n % 3);
    let content = |n: u64| random_bytes(n, 30_000);
    (0..FILES).for_each(|n| fs::write(source.join(name(n)), content(n)).unwrap());
    let mount = Mount::new(&cluster);
    let copy = mount.path().join("copy");
    for (command, copy) in [
        (["put", "-r", text(&source), "/copy"], &copy),
        (["get", "-r", "/copy", text(&back)], &back),
    ] {
        for signal in [libc::SIGINT, libc::SIGKILL] {
            let before = (0..FILES).filter(|&n| copy.join(name(n)).exists()).count() as u64;
            let mut child = start(&cluster, &command);
            wait_until(Duration::from_secs(60), "the copy has started", || {
                let done = (0..FILES).filter(|&n| copy.join(name(n)).exists()).count() as u64;
                done > before || child.try_wait().unwrap().is_some()
            });
            send_signal(child.id(), signal);
            wait_child(&mut child, Duration::from_secs(30), "the process exits");
            let there = (0..FILES).filter(|&n| copy.join(name(n)).exists());
            there.for_each(|n| assert!(fs::read(copy.join(name(n))).unwrap() == content(n), "{n}"));
            let remains = |path: &Path| names(path).iter().any(|name| name.starts_with(".dfs"));
            let is_left = remains(mount.path())
                || (0..3).any(|n| {
                    let directory = copy.join(n.to_string());
                    directory.exists() && remains(&directory)
                });
            assert!(!is_left || signal == libc::SIGKILL, "Ctrl-C leaves nothing behind");
        }
        cluster.dfs_ok(&command);
        assert_same(&source, copy);
    }
    // A killed command's staging directory is removed once it cannot be in use anymore.
    wait_until(Duration::from_secs(60), "a later command cleans up", || {
        fs::write(source.join("0/0"), format!("{:?}", SystemTime::now())).unwrap();
        cluster.dfs_ok(&["put", "-r", text(&source), "/copy"]);
        names(mount.path()) == ["copy"]
    });
}

#[test]
fn full_cluster_leaves_no_partial_files() {
    require!(Root);
    let options = Options { memory: "64MiB", ..Options::default() };
    let cluster = Cluster::start_with(1, options);
    let local = tmpfs();
    let source = local.path().join("src");
    fs::create_dir(&source).unwrap();
    (0..100).for_each(|n| fs::write(source.join(n.to_string()), random_bytes(n, 1 << 20)).unwrap());
    let stderr = cluster.dfs(&["put", "-r", text(&source), "/copy"]).failed();
    assert!(stderr.contains("no space") && stderr.contains("dfs df"), "{stderr}");
    let left = String::from_utf8(cluster.dfs_ok(&["ls", "/"])).unwrap();
    assert!(!left.contains(".dfs"), "{left}");
    for n in 0..100 {
        let found = cluster.dfs(&["cat", &format!("/copy/{n}")]);
        assert!(found.code() != 0 || found.ok() == random_bytes(n, 1 << 20));
    }
}

#[test]
fn tolerates_changing_source() {
    require!(Root);
    const FILES: u64 = 300;
    let cluster = Cluster::start(1);
    let local = tmpfs();
    let source = local.path().join("src");
    let back = local.path().join("back");
    fs::create_dir(&source).unwrap();
    let write = |n: u64, round: u64| {
        let path = source.join(n.to_string());
        let next = source.join("next");
        fs::write(&next, vec![round as u8; 50_000]).unwrap();
        fs::rename(next, path).unwrap();
    };
    (0..FILES).for_each(|n| write(n, 1));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (1u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                write(round % FILES, round);
                let _ = fs::remove_file(source.join((round * 7 % FILES).to_string()));
            }
        });
        for _ in 0..5 {
            cluster.dfs_ok(&["put", "-r", text(&source), "/copy"]);
        }
        stop.store(true, Ordering::Relaxed);
    });
    cluster.dfs_ok(&["get", "-r", "/copy", text(&back)]);
    let mut found = names(&back);
    found.retain(|name| name != "next");
    assert!(!found.is_empty());
    for name in found {
        let bytes = fs::read(back.join(&name)).unwrap();
        assert!(bytes.len() == 50_000 && bytes.iter().all(|byte| *byte == bytes[0]), "{name}");
    }
}

#[test]
fn non_root_copy_reports_skipped_files() {
    require!(Root);
    const USER: u32 = 2345;
    let cluster = Cluster::start_insecure(1);
    let local = TempDir::new();
    fs::set_permissions(local.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let source = local.path().join("src");
    let dfs = local.path().join("dfs");
    install(&program("dfs"), &dfs);
    fs::create_dir(&source).unwrap();
    for name in ["kind", "open", "secret"] {
        fs::write(source.join(name), name).unwrap();
    }
    fs::set_permissions(source.join("secret"), fs::Permissions::from_mode(0o600)).unwrap();
    fs::set_permissions(source.join("open"), fs::Permissions::from_mode(0o4755)).unwrap();
    fs::create_dir(source.join("closed")).unwrap();
    fs::set_permissions(source.join("closed"), fs::Permissions::from_mode(0o700)).unwrap();
    symlink("open", source.join("link")).unwrap();
    mknod(&source.join("null"), libc::S_IFCHR | 0o666, libc::makedev(1, 3)).unwrap();
    cluster.dfs_ok(&["mkdir", "/copy", "/copy/kind"]);
    for name in ["/copy/extra", "/copy/kind/old"] {
        cluster.dfs_input(&["put", "-", name], b"stays").ok();
    }
    let run = |arguments: &[&str]| {
        let mut command = Command::new(&dfs);
        command.args(["--nodes", &cluster.addresses()]).args(arguments).uid(USER).gid(USER);
        let done = command.current_dir("/").output().unwrap();
        let out = String::from_utf8(done.stdout);
        let err = String::from_utf8(done.stderr);
        (done.status.code(), out.unwrap(), err.unwrap())
    };
    let content = format!("{}/.", text(&source));
    let (code, out, stderr) = run(&["put", "-r", "--delete", &content, "/copy"]);
    assert_eq!(code, Some(1));
    assert!(stderr.starts_with("dfs: 4 entries were not copied: "), "{stderr}");
    assert!(
        stderr.contains("/copy/kind: not replaced, because the copy is incomplete"),
        "{stderr}"
    );
    assert!(
        stderr.contains("/secret: permission denied") && stderr.lines().count() == 1,
        "{stderr}"
    );
    assert!(out.contains("/null (a device, which only root can copy)"), "{out}");
    assert_eq!(cluster.dfs_ok(&["ls", "/copy"]), b"closed\nextra\nkind\nlink\nopen\n");
    assert_eq!(cluster.dfs_ok(&["ls", "/copy/kind"]), b"old\n");
    let open = cluster.dfs_json(&["stat", "/copy/open"]);
    assert_eq!((&open["uid"], &open["mode"]), (&USER.into(), &"0755".into()), "{open}");
    let back = local.path().join("back");
    let (code, _, stderr) = run(&["get", "-r", "/copy", text(&back)]);
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(fs::read(back.join("open")).unwrap(), b"open");
    // A read-only file can be downloaded again, but is not overwritten by a writable one.
    let read_only = local.file("read-only", b"data");
    fs::set_permissions(&read_only, fs::Permissions::from_mode(0o444)).unwrap();
    cluster.dfs_ok(&["put", text(&read_only), "/"]);
    for (path, code) in [("/read-only", 0), ("/read-only", 0), ("/copy/open", 1)] {
        assert_eq!(run(&["get", path, text(&back.join("single"))]).0, Some(code), "{path}");
    }
    // `--delete` also removes read-only directories.
    let extra = back.join("extra-directory");
    fs::create_dir(&extra).unwrap();
    fs::write(extra.join("file"), "old").unwrap();
    chown(&extra, Some(USER), Some(USER)).unwrap();
    fs::set_permissions(&extra, fs::Permissions::from_mode(0o555)).unwrap();
    let (code, _, stderr) = run(&["get", "-r", "--delete", "/copy", text(&back)]);
    assert!(code == Some(0) && !extra.exists(), "{stderr}");
}

#[test]
fn file_does_not_replace_excluded_directory() {
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    fs::create_dir_all(local.path().join("here/inner")).unwrap();
    local.file("there", b"file");
    cluster.dfs_ok(&["mkdir", "-p", "/there/inner"]);
    cluster.dfs_input(&["put", "-", "/here"], b"file").ok();
    let contents = format!("{}/.", text(local.path()));
    for [verb, from, to] in [["put", &contents, "/"], ["get", "/.", &contents]] {
        let stderr = cluster.dfs(&[verb, "-r", "--delete", "--exclude=*here/", from, to]).stderr();
        assert!(stderr.contains("not replaced, because it is excluded"), "{stderr}");
    }
    assert_eq!(cluster.dfs_ok(&["ls", "/there"]), b"inner\n");
    assert_eq!(names(&local.path().join("here")), ["inner"]);
}

#[test]
fn single_files_keep_holes_and_mtime() {
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    let [source, back] = ["source", "back"].map(|name| local.path().join(name));
    let file = File::create(&source).unwrap();
    file.write_all_at(b"data", 1 << 29).unwrap();
    file.set_len(1 << 30).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1000)).unwrap();
    for options in [&[][..], &["-a"]] {
        cluster.dfs_ok(&[&["put", text(&source), "/file"], options].concat());
        cluster.dfs_ok(&[&["get", "/file", text(&back)], options].concat());
        let stat = back.metadata().unwrap();
        assert!((stat.len(), stat.mtime()) == (1 << 30, 1000) && stat.blocks() < 8192, "{stat:?}");
        let mut data = [0; 4];
        File::open(&back).unwrap().read_exact_at(&mut data, 1 << 29).unwrap();
        assert_eq!(&data, b"data");
        cluster.dfs_ok(&["rm", "/file"]);
        fs::remove_file(&back).unwrap();
    }
    // This file reports a size of zero.
    cluster.dfs_ok(&["put", "/proc/version", "/"]);
    assert_eq!(cluster.dfs_ok(&["cat", "/version"]), fs::read("/proc/version").unwrap());
}

#[test]
fn copies_continue_after_a_failed_entry() {
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    let file = local.file("file", b"data");
    for options in [&[][..], &["-r"]] {
        let put = cluster.dfs(&[&["put", "missing", text(&file), "/"], options].concat());
        assert!(put.code() == 1 && put.stderr().contains("missing: no such file"));
        cluster.dfs_ok(&["mv", "/file", "/arrived"]);
    }
    // This path exceeds `PATH_MAX`.
    cluster.dfs_ok(&["mkdir", "-p", &format!("/{}", "n".repeat(255)).repeat(18)]);
    let get = cluster.dfs(&["get", "-r", "/.", text(local.path())]);
    assert!(get.code() == 1 && get.stderr().contains("too long"), "{}", get.stderr());
    assert_eq!(fs::read(local.path().join("arrived")).unwrap(), b"data");
}

#[test]
fn delete_spares_snapshots() {
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    local.file("replaced", b"file");
    let directories = ["/in/replaced/inner", "/in/deleted"];
    for directory in directories {
        cluster.dfs_ok(&["mkdir", "-p", directory]);
        cluster.dfs_ok(&["snapshot", directory, "kept"]);
    }
    let contents = format!("{}/.", text(local.path()));
    for exclude in ["--exclude=deleted", "--exclude=replaced"] {
        let put = cluster.dfs(&["put", "-r", "--delete", exclude, &contents, "/in"]);
        assert!(put.code() == 1 && put.stderr().contains("contains snapshots"), "{}", put.stderr());
    }
    for directory in directories {
        cluster.dfs_ok(&["stat", &format!("{directory}/.snap/kept")]);
    }
    assert_eq!(cluster.dfs_ok(&["ls", "/"]), b"in\n");
}

#[test]
fn uploads_continue_after_refused_entries() {
    require!(Tar);
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    let [source, archive] = ["source", "a.tar"].map(|name| local.path().join(name));
    fs::create_dir_all(source.join("big/sub")).unwrap();
    for (name, size) in
        [(".snap", 1), ("big/0", 2 << 20), ("big/sub/f", 1), ("f", 2 << 20), ("z", 3)]
    {
        fs::write(source.join(name), random_bytes(1, size)).unwrap();
    }
    // With this many entries, `big` exceeds the quota while its upload is still in progress.
    (1..4200).for_each(|n| fs::write(source.join(format!("big/{n}")), "").unwrap());
    let pack = ["--sort=name", "-C", text(&source), "-cf", text(&archive), "."];
    assert!(Command::new("tar").args(pack).status().unwrap().success());
    let contents = format!("{}/.", text(&source));
    for [option, from, to] in [["-r", &contents, "/copy"], ["--tar", text(&archive), "/tar"]] {
        cluster.dfs_ok(&["mkdir", to]);
        cluster.dfs_ok(&["quota", to, "1MiB"]);
        cluster.dfs_ok(&["snapshot", to, "first"]);
        let put = cluster.dfs(&["put", option, from, to]);
        let out = put.stdout();
        for name in [".snap", "big and its contents", "f"] {
            assert!(out.contains(&format!("not copied: {to}/{name}: ")), "{out}{}", put.stderr());
        }
        assert!(put.code() == 1 && out.contains("copied 1 file (3B)"), "{out}");
        assert_eq!(cluster.dfs_ok(&["ls", to]), b"z\n");
    }
    assert_eq!(cluster.dfs_ok(&["ls", "/"]), b"copy\ntar\n");
}

#[test]
fn copying_contents_updates_the_target_unless_it_is_shared() {
    let cluster = Cluster::start(1);
    let [source, back] = [TempDir::new(), TempDir::new()];
    let contents = format!("{}/.", text(source.path()));
    let state = |path: &Path| path.metadata().map(|stat| (stat.mode(), stat.mtime())).unwrap();
    source.file("file", b"data");
    for (mode, seconds) in [(0o750, 1000), (0o711, 2000)] {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        fs::set_permissions(source.path(), fs::Permissions::from_mode(mode)).unwrap();
        File::open(source.path()).unwrap().set_modified(time).unwrap();
        cluster.dfs_ok(&["put", "-r", &contents, "/in"]);
        cluster.dfs_ok(&["get", "-r", "/in/.", text(back.path())]);
        assert_eq!(state(back.path()), state(source.path()));
    }
    cluster.dfs_ok(&["put", "-r", &contents, "/"]);
    assert_eq!(cluster.dfs_json(&["stat", "/"])["mode"], "1777");
    cluster.dfs_ok(&["get", "-r", "/.", text(back.path())]);
    assert_eq!(state(back.path()).0, state(source.path()).0);
    cluster.dfs(&["get", "-r", "/file/.", text(back.path())]).failed();
}
