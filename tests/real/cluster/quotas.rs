//! `dfs quota`, and quota enforcement across two mounts.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dfs_test_support::{
    Cluster, Mount, Options, TempDir, posix, random_bytes, require, wait_until,
    with_private_descriptors,
};

const MIB: u64 = 1 << 20;

/// Writes until EDQUOT. Returns the number of bytes written.
fn fill(path: &Path) -> u64 {
    fill_open(File::create(path).unwrap())
}

fn fill_open(mut file: File) -> u64 {
    let bytes = vec![7; MIB as usize];
    let mut written = 0;
    loop {
        match file.write(&bytes) {
            Ok(_) if written > 1024 * MIB => panic!("the quota is not enforced"),
            Ok(count) => written += count as u64,
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::QuotaExceeded, "{error}");
                file.sync_all().expect("acknowledged writes fit");
                return written;
            }
        }
    }
}

/// Bytes and files in the directory, as its quota counts them.
fn used(cluster: &Cluster, path: &str) -> (u64, u64) {
    let quota = &cluster.dfs_json(&["quota", path])["quota"];
    (quota["bytes"].as_u64().unwrap(), quota["files"].as_u64().unwrap())
}

fn available(mount: &Mount, name: &str) -> u64 {
    let directory = mount.path().join(name);
    let output = Command::new("df").args(["-B1", "--output=avail"]).arg(directory).output();
    let output = output.unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().last().unwrap().trim().parse().unwrap()
}

/// Such a write keeps a page locked while the leader recalls the writer's own delegation.
#[test]
fn cached_unaligned_write_at_the_limit_gets_edquot() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    for round in 0..3 {
        let directory = format!("/box{round}");
        cluster.dfs_ok(&["mkdir", &directory]);
        cluster.dfs_ok(&["quota", &directory, "200KiB"]);
        let path = mount.path().join(&directory[1..]).join("file");
        let mut file = File::options().read(true).write(true).create_new(true).open(path).unwrap();
        let error = (0..100).find_map(|_| file.write_all(&[7; 9000]).err()).unwrap();
        assert_eq!(error.kind(), ErrorKind::QuotaExceeded, "{error}");
        file.sync_all().expect("acknowledged writes fit");
    }
    assert!(!mount.log_text().contains("stalled"), "{}", mount.log_text());
}

#[test]
fn two_mounts_cannot_exceed_quota() {
    require!(Fuse, UtilLinux);
    let options = Options { memory: "2GiB", ..Options::default() };
    let cluster = Cluster::start_with(1, options);
    let a = Mount::new(&cluster);
    let b = Mount::new(&cluster);
    cluster.dfs_ok(&["mkdir", "/box"]);
    cluster.dfs_ok(&["quota", "/box", "500MiB", "--files", "100000"]);
    // Both mounts can buffer writes while most of the quota is unused.
    fs::create_dir_all(a.path().join("box/a")).unwrap();
    fs::create_dir_all(b.path().join("box/b")).unwrap();
    for (mount, name) in [(&a, "a"), (&b, "b")] {
        fs::write(mount.path().join("box").join(name).join("first"), "x").unwrap();
    }
    let reserved = a.path().join("box/reserved");
    assert!(
        Command::new("fallocate").args(["-l", "400MiB"]).arg(&reserved).status().unwrap().success()
    );
    let written = std::thread::scope(|scope| {
        let writers = [(&a, "box/a/large"), (&b, "box/b/large")]
            .map(|(mount, name)| scope.spawn(move || fill(&mount.path().join(name))));
        writers.map(|writer| writer.join().unwrap())
    });
    let (bytes, files) = used(&cluster, "/box");
    assert_eq!(files, 7);
    assert!(bytes <= 500 * MIB && bytes > 497 * MIB, "{bytes} after {written:?}");
    assert!(available(&b, "box/b") < 3 * MIB);
    // Deletions free quota immediately.
    let refused = fs::write(b.path().join("box/b/first"), vec![1; 4 * MIB as usize]).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);
    fs::remove_file(&reserved).unwrap();
    fs::write(b.path().join("box/b/first"), vec![1; 2 * MIB as usize]).unwrap();
    assert!(available(&b, "box/b") > 390 * MIB);
    fs::remove_dir_all(b.path().join("box/b")).unwrap();
    fs::remove_dir_all(a.path().join("box/a")).unwrap();
    assert_eq!(used(&cluster, "/box"), (0, 0));
    cluster.dfs_ok(&["fsck"]);
}

#[test]
fn unlinked_file_counts_until_closed() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start_with(1, Options { memory: "2GiB", ..Options::default() });
        let mount = Mount::new(&cluster);
        for (mib, rounds) in [(4, 10), (450, 1)] {
            let name = format!("/box{mib}");
            cluster.dfs_ok(&["mkdir", &name]);
            cluster.dfs_ok(&["quota", &name, &format!("{mib}MiB")]);
            let path = mount.path().join(&name[1..]).join("temporary");
            for _ in 0..rounds {
                let file = File::create(&path).unwrap();
                fs::remove_file(&path).unwrap();
                let written = fill_open(file);
                assert!(((mib - 1) * MIB..=mib * MIB).contains(&written), "{written} of {mib} MiB");
            }
        }
        cluster.dfs_ok(&["fsck"]);
    });
}

#[test]
fn set_show_and_remove_quota() {
    require!(Fuse, Attr);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let directory = mount.path().join("box");
    fs::create_dir_all(directory.join("below")).unwrap();
    fs::write(directory.join("below/file"), vec![1; 10_000]).unwrap();
    cluster.dfs_ok(&["sync"]);
    let shown = String::from_utf8(cluster.dfs_ok(&["quota", "/box"])).unwrap();
    assert_eq!(shown, "/box has no quota\n");
    cluster.dfs_ok(&["quota", "/box", "20GiB", "--files", "3"]);
    let shown = String::from_utf8(cluster.dfs_ok(&["quota", "/box/below"])).unwrap();
    assert!(shown.contains("12.0KiB of 20.0GiB") && shown.contains("2 of 3"), "{shown}");
    fs::write(directory.join("third"), "x").unwrap();
    let fourth = fs::write(directory.join("fourth"), "x").unwrap_err();
    assert_eq!(fourth.kind(), ErrorKind::QuotaExceeded);
    for (arguments, text) in [
        (&["quota", "/box/below", "1MiB"][..], "/box already has a quota"),
        (&["quota", "/", "1MiB"], "a subdirectory already has a quota"),
        (&["quota", "/missing", "1MiB"], "no such file"),
        (&["quota", "/box/third", "1MiB"], "not a directory"),
    ] {
        let refused = cluster.dfs(arguments).failed();
        assert!(refused.contains(text), "{refused}");
    }
    for arguments in [&["quota", "/box", "many"][..], &["quota", "/box", "none", "--files", "3"]] {
        assert_eq!(cluster.dfs(arguments).code(), 2, "{arguments:?}");
    }
    let lowered = cluster.dfs(&["quota", "/box", "4KiB"]);
    assert!(
        lowered.code() == 0 && lowered.stderr().contains("already over quota"),
        "{}",
        lowered.stderr()
    );
    assert_eq!(cluster.dfs_json(&["quota", "/box"])["quota"]["files_max"], 3, "unchanged");
    let moved = Command::new("mv").arg(directory.join("below")).arg(mount.path()).status();
    assert!(moved.unwrap().success());
    assert_eq!(fs::read(mount.path().join("below/file")).unwrap(), vec![1; 10_000]);
    cluster.dfs_ok(&["quota", "/box", "none"]);
    assert_eq!(cluster.dfs_json(&["quota", "/box"])["quota"], serde_json::Value::Null);
    let script = "setfattr -n trusted.dfs.quota -v 'bytes=8192 files=9' box
            getfattr --only-values -n trusted.dfs.quota box; setfattr -x trusted.dfs.quota box";
    let output = Command::new("bash").args(["-euc", script]).current_dir(mount.path()).output();
    let output = output.unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "bytes=8192 files=9");
}

/// Runs a script as an ordinary user, and returns its error output if it fails.
fn as_user(directory: &Path, script: &str) -> Result<(), String> {
    let mut bash = Command::new("bash");
    bash.args(["-euc", script]).env("LC_ALL", "C").current_dir(directory).uid(1001).gid(1001);
    let output = bash.output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
}

#[test]
fn user_cannot_keep_more_than_quota() {
    require!(Fuse, Root, Attr);
    let cluster = Cluster::start(1);
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "snapdir,max_replicas=2"]);
    // Each step retains more than a tenth of the quota, so ten steps must exceed it.
    for (name, step) in [
        ("snapshots", "head -c 30K /dev/urandom >f; mkdir .snap/$n; rm f"),
        ("xattrs", "touch $n; setfattr -n user.x -v $(printf %030000d 0) $n"),
        ("directories", "mkdir $n; setfattr -n user.x -v $(printf %030000d 0) $n"),
        ("symlinks", "for m in {1..8}; do ln -s $(printf %04000d 0) $n.$m; done"),
        ("open", "head -c 30K /dev/urandom >f; sync f; exec {fd}<f; rm f"),
        ("buffered", "mkdir $n; head -c 30K /dev/urandom >$n/f; exec {fd}<$n/f; rm $n/f"),
        ("links", "touch $n; ln $n $n.a; ln $n $n.b; head -c 12K /dev/urandom >$n"),
        ("preallocated", "touch $n; fallocate -n -l 30K $n"),
    ] {
        let directory = mount.path().join(name);
        fs::create_dir(&directory).unwrap();
        std::os::unix::fs::chown(&directory, Some(1001), None).unwrap();
        cluster.dfs_ok(&["quota", &format!("/{name}"), "256KiB"]);
        let script = format!("for n in {{1..10}}; do {step}; echo step $n >&2; done");
        let error = as_user(&directory, &script).expect_err(name);
        assert!(error.contains("step 6") && error.contains("quota exceeded"), "{name}: {error}");
        cluster.dfs_ok(&["snapshot", &format!("/{name}"), "by-root"]);
        assert!(used(&cluster, &format!("/{name}")).0 <= 256 << 10, "{name}");
    }
    let set_replicas = |count| {
        as_user(&mount.path().join("open"), &format!("setfattr -n user.dfs.replicas -v {count} ."))
    };
    assert_eq!((set_replicas(1), set_replicas(2)), (Ok(()), Ok(())));
    assert!(set_replicas(3).unwrap_err().contains("not permitted"));
    cluster.dfs_ok(&["fsck"]);
}

#[test]
fn removed_snapshots_count_only_while_they_are_open() {
    require!(Fuse, Root);
    let cluster = Cluster::start(1);
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "snapdir"]);
    let home = mount.path().join("box");
    fs::create_dir(&home).unwrap();
    std::os::unix::fs::chown(&home, Some(1001), None).unwrap();
    cluster.dfs_ok(&["quota", "/box", "256KiB"]);
    as_user(&home, "mkdir d; head -c 100K /dev/urandom >d/f").unwrap();
    let mut open = Vec::new();
    wait_until(Duration::from_secs(30), "snapshots are refused", || {
        if let Err(error) = as_user(&home, "mkdir d/.snap/s") {
            return error.contains("quota exceeded");
        }
        open.push(File::open(home.join("d/.snap/s/f")).unwrap());
        as_user(&home, "rmdir d/.snap/s").unwrap();
        false
    });
    assert!(open.len() >= 2);
    drop(open);
    let is_taken = || as_user(&home, "mkdir d/.snap/s").is_ok();
    wait_until(Duration::from_secs(30), "snapshots are allowed again", is_taken);
    // The snapshot is freed in the background, and the write must wait for that.
    cluster.dfs_ok(&["rm", "-r", "/box/d"]);
    as_user(&home, "head -c 240K /dev/urandom >f").unwrap();
    cluster.dfs_ok(&["fsck"]);
}

#[test]
fn implied_file_limit_is_explained() {
    let cluster = Cluster::start(1);
    cluster.dfs_ok(&["mkdir", "/box"]);
    // Each fork doubles the number of directories.
    for round in 0..13 {
        cluster.dfs_ok(&["fork", "/box", &format!("/box/{round}")]);
    }
    assert_eq!(cluster.dfs(&["quota", "/box", "1GiB"]).stderr(), "");
    assert!(cluster.dfs(&["quota", "/box", "1MiB"]).stderr().contains("--files"));
    assert!(cluster.dfs(&["quota", "/box"]).stderr().contains("--files"));
    assert_eq!(cluster.dfs(&["quota", "/box", "--files", "9000"]).stderr(), "");
}

#[test]
fn directory_moves_between_quotas_while_it_is_written() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    for (path, size) in [("/large", "20GiB"), ("/small", "4MiB")] {
        cluster.dfs_ok(&["mkdir", path]);
        cluster.dfs_ok(&["quota", path, size]);
    }
    fs::create_dir_all(mount.path().join("large/job/out")).unwrap();
    let mut file = File::create(mount.path().join("large/job/out/file")).unwrap();
    file.write_all(&vec![1; 7 * MIB as usize / 2]).unwrap();
    // The move fits only after the mount has returned its unused credit (reserved quota) for the
    // destination.
    fs::create_dir(mount.path().join("small/busy")).unwrap();
    fs::write(mount.path().join("small/busy/file"), "x").unwrap();
    cluster.dfs_ok(&["mv", "/large/job", "/small"]);
    assert_eq!(used(&cluster, "/large"), (0, 0));
    assert!(fill_open(file) < MIB / 2, "the new quota applies");
    assert!(mount.path().join("small/job").is_dir());
    fs::rename(mount.path().join("small/job"), mount.path().join("kept")).unwrap();
    assert_eq!(used(&cluster, "/small"), (4096, 2));
    cluster.dfs_ok(&["fsck"]);
}

/// Starts a cluster in which `/box` has a quota of 8 MiB and belongs to the user of [`as_user`].
fn with_sandbox() -> (Cluster, Mount) {
    let cluster = Cluster::start_with(1, Options { memory: "1GiB", ..Options::default() });
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "snapdir"]);
    cluster.dfs_ok(&["mkdir", "/box"]);
    std::os::unix::fs::chown(mount.path().join("box"), Some(1001), None).unwrap();
    cluster.dfs_ok(&["quota", "/box", "8MiB"]);
    (cluster, mount)
}

#[test]
fn files_in_removed_open_directory_stay_within_quota() {
    require!(Fuse, Root);
    let (cluster, mount) = with_sandbox();
    let tree = mount.path().join("box/tree");
    fs::create_dir_all(tree.join("inner")).unwrap();
    let files = ["a", "inner/b"].map(|name| File::create(tree.join(name)).unwrap());
    let _pin = File::open(&tree).unwrap();
    cluster.dfs_ok(&["rm", "-r", "/box/tree"]);
    let written: u64 = files.iter().map(|file| fill_open(file.try_clone().unwrap())).sum();
    assert!((7 * MIB..=8 * MIB).contains(&written), "{written}");
    cluster.dfs_ok(&["fsck"]);
}

#[test]
fn partly_used_chunks_are_bounded() {
    require!(Fuse, Root);
    let (cluster, mount) = with_sandbox();
    let home = mount.path().join("box");
    // Each step keeps a chunk of 1 MiB, of which the quota counts 4 KiB.
    let script = "mkdir d; cd d; for n in {1..60}; do
        dd if=/dev/urandom of=f bs=1M count=1 conv=fsync status=none
        truncate -s 1 f; mkdir .snap/$n; rm f; echo step $n >&2; done";
    let error = as_user(&home, script).unwrap_err();
    assert!(error.contains("step 20") && error.contains("quota exceeded"), "{error}");
    cluster.dfs_ok(&["snapshot", "/box", "by-root"]);
    as_user(&home, "rmdir d/.snap/*").unwrap();
    let is_written = || as_user(&home, "echo data >new").is_ok();
    wait_until(Duration::from_secs(30), "writes are allowed again", is_written);
    cluster.dfs_ok(&["fsck"]);
}

#[test]
fn overwrites_are_compacted_instead_of_refused() {
    require!(Fuse, Root);
    let (cluster, mount) = with_sandbox();
    let path = mount.path().join("box/file");
    let file = File::create(&path).unwrap();
    let mut expected = vec![0; 6 * MIB as usize];
    // Each round leaves one page of the previous round's chunks in use.
    for round in 0..16 {
        for slot in 0..6 {
            let offset = slot * MIB + round * 4096;
            let bytes = random_bytes(offset + 1, (MIB - round * 4096) as usize);
            file.write_all_at(&bytes, offset).unwrap();
            file.sync_all().unwrap();
            expected[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
        }
    }
    drop(file);
    let is_small = || cluster.dfs_json(&["df"])["used"].as_u64().unwrap() < 40 * MIB;
    wait_until(Duration::from_secs(30), "the old chunks are freed", is_small);
    assert!(cluster.dfs_ok(&["cat", "/box/file"]) == expected);
}

#[test]
fn short_copies_from_outside_the_quota_are_not_refused() {
    require!(Fuse, Root);
    let (_cluster, mount) = with_sandbox();
    let data = random_bytes(1, 100 * MIB as usize);
    fs::write(mount.path().join("archive"), &data).unwrap();
    let archive = File::open(mount.path().join("archive")).unwrap();
    for offset in (0..100).map(|index| index * MIB) {
        let path = mount.path().join(format!("box/{offset}"));
        let record = File::create(&path).unwrap();
        assert_eq!(posix::copy_range(&archive, offset, &record, 0, 4096).unwrap(), 4096);
        assert!(fs::read(path).unwrap() == data[offset as usize..][..4096]);
    }
}

#[test]
fn commands_name_the_exceeded_limit() {
    require!(Tar);
    let cluster = Cluster::start(1);
    let local = TempDir::new();
    let [tree, file, archive, saves] = ["tree", "tree/0", "a.tar", "saves"]
        .map(|name| local.path().join(name).to_str().unwrap().to_string());
    fs::create_dir(&tree).unwrap();
    (0..4).for_each(|n| fs::write(format!("{tree}/{n}"), random_bytes(n, 50_000)).unwrap());
    let pack =
        Command::new("tar").args(["-cf", &archive, "tree"]).current_dir(local.path()).status();
    assert!(pack.unwrap().success());
    cluster.dfs_ok(&["mkdir", "/box"]);
    cluster.dfs_ok(&["put", "-r", &tree, "/box/tree"]);
    cluster.dfs_ok(&["save", &saves, "/box/tree"]);
    cluster.dfs_ok(&["mv", "/box/tree", "/tree"]);
    let assert_names = |limit: &str, command: &[&str]| {
        let refused = cluster.dfs(command);
        let error = refused.stderr();
        assert!(refused.code() == 1 && error.contains(limit), "{command:?}: {error}");
    };
    for (size, files, limit) in [("1GiB", "3", "file limit"), ("16KiB", "99", "space limit")] {
        cluster.dfs_ok(&["quota", "/box", size, "--files", files]);
        assert_names(limit, &["put", "-r", &tree, "/box"]);
        assert_names(limit, &["put", "--tar", &archive, "/box"]);
        assert_names(limit, &["fork", "/tree", "/box/fork"]);
        assert_names(limit, &["mv", "/tree", "/box"]);
        assert_names(limit, &["restore", &saves]);
    }
    assert_names("space limit (0B of 16.0KiB used)", &["put", &file, "/box"]);
    cluster.dfs_ok(&["quota", "/box", "--files", "1"]);
    assert_names("file limit (1 of 1 used)", &["mkdir", "-p", "/box/a/b"]);
    assert_names("file limit", &["put", &file, "/box"]);
}
