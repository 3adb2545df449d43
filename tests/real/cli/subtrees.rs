//! Subtree operations (`dfs fork`, `snapshot`, `diff`, `du` and `rm -r`) while applications use the
//! same files on two mounts.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Seek};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dfs_test_support::{
    Cluster, Mount, Options, TempDir, install, names, program, random_bytes, require, wait_until,
};

use super::fixtures::{describe, populate};

fn shell(directory: &Path, script: &str) -> String {
    let output = Command::new("bash").args(["-euc", script]).current_dir(directory).output();
    let output = output.expect("bash runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{script}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// Like [`describe`], but ignores hard links, which a fork turns into separate files.
fn describe_without_links(root: &Path) -> Vec<String> {
    let text = describe(root);
    let alone = |line: &str| match line.split_once(" names, as /") {
        Some((before, after)) => {
            let rest = after.split_once(' ').map_or("", |(_, rest)| rest);
            format!("{} {rest}", before.rsplit_once(' ').unwrap().0)
        }
        None => line.to_string(),
    };
    text.lines().map(alone).collect()
}

/// A counter is written to one file on the first mount, then to another file on the second.
/// Concurrent forks must preserve that order and include every write that completed before they
/// started.
fn forks_are_point_in_time(cluster: &Cluster, [a, b]: [&Path; 2]) {
    fs::create_dir(a.join("source")).unwrap();
    let paths = [a.join("source/first"), b.join("source/second")];
    fs::write(&paths[0], [0; 8]).unwrap();
    fs::write(a.join("source/second"), [0; 8]).unwrap();
    let [first, second] = paths.map(|path| OpenOptions::new().write(true).open(path).unwrap());
    let written = AtomicU64::new(0);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 1u64.. {
                first.write_all_at(&number.to_be_bytes(), 0).unwrap();
                second.write_all_at(&number.to_be_bytes(), 0).unwrap();
                written.store(number, Ordering::SeqCst);
                if done.load(Ordering::SeqCst) {
                    return;
                }
            }
        });
        for round in 0..10 {
            let before = written.load(Ordering::SeqCst);
            let copy = format!("copy{round}");
            let target = format!("/{copy}");
            let forked = cluster.dfs(&["fork", "/source", &target]);
            let number = |name: &str| {
                let bytes = fs::read(b.join(&copy).join(name)).unwrap();
                u64::from_be_bytes(bytes[..].try_into().unwrap())
            };
            let is_ok = forked.code() == 0;
            let [first, second] = if is_ok { ["first", "second"].map(number) } else { [before; 2] };
            done.store(round == 9 || !is_ok || first < second, Ordering::SeqCst);
            forked.ok();
            assert!(before <= second, "the fork has {second}, but {before} was already written");
            assert!(
                second <= first && first <= second + 1,
                "write order violated: {first}, {second}"
            );
        }
    });
    cluster.dfs_ok(&["rm", "-r", "/source"]);
}

fn forks_are_complete_and_independent(cluster: &Cluster, [a, b]: [&Path; 2]) {
    let source = a.join("tree");
    fs::create_dir(&source).unwrap();
    populate(&source);
    let before = describe_without_links(&source);
    cluster.dfs_ok(&["snapshot", "/tree", "first"]);
    cluster.dfs_ok(&["fork", "/tree", "/fork"]);
    assert_eq!(describe_without_links(&b.join("fork")), before);
    fs::write(b.join("fork/text"), "changed in the copy").unwrap();
    fs::remove_file(b.join("fork/dir/random")).unwrap();
    fs::write(source.join("new"), "beside the copy").unwrap();
    assert_eq!(fs::read(source.join("text")).unwrap(), b"some text\n");
    assert!(!a.join("fork/new").exists() && source.join("dir/random").exists());
    // The snapshot still has the original state, and so does a fork of it.
    cluster.dfs_ok(&["fork", "/tree/.snap/first", "/second"]);
    assert_eq!(describe_without_links(&a.join("second")), before);
    assert!(!names(&source).contains(&".snap".to_string()));
    let usage = cluster.dfs_json(&["du", "/second", "/fork/text"]);
    let files = before.len() as u64 - 1 - usage[0]["directories"].as_u64().unwrap();
    assert_eq!((usage[0]["files"].as_u64(), &usage[1]["bytes"]), (Some(files), &19.into()));
    // An existing target is never overwritten.
    let refused = cluster.dfs(&["fork", "/tree", "/fork"]).failed();
    assert!(refused.contains("cannot fork /tree to /fork: file exists"), "{refused}");
    assert!(cluster.dfs(&["snapshot", "/tree", "first"]).failed().contains("/tree/.snap/first"));
    assert!(cluster.dfs(&["fork", "/missing", "/x"]).failed().contains("no such file"));
}

#[test]
fn du_lists_subdirectories_down_to_a_depth() {
    let cluster = Cluster::start(1);
    cluster.dfs_ok(&["mkdir", "-p", "/top/b", "/top/a/deep/deeper"]);
    cluster.dfs_input(&["put", "-", "/top/a/deep/file"], b"12345").ok();
    cluster.dfs_input(&["put", "-", "/top/file"], b"12").ok();
    let rows = |depth: &str| {
        let usage = cluster.dfs_json(&["du", "--depth", depth, "/top", "/top/file"]);
        let row =
            |row: &serde_json::Value| format!("{}={}", row["path"].as_str().unwrap(), row["bytes"]);
        usage.as_array().unwrap().iter().map(row).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(rows("0"), "/top=7 /top/file=2");
    assert_eq!(rows("2"), "/top=7 /top/a=5 /top/a/deep=5 /top/b=0 /top/file=2");
}

/// Checks the output of `dfs diff`, and the exclusive space that `dfs snapshot` reports.
fn diff_lists_changes(cluster: &Cluster, [a, b]: [&Path; 2]) {
    let script = "mkdir -p d/kept d/dir/deep && cd d && echo 1 >kept/file && echo 2 >dir/deep/text
        head -c 3000000 /dev/urandom >large && echo x >gone && ln -s gone link && touch same mode";
    shell(a, script);
    cluster.dfs_ok(&["snapshot", "/d", "base"]);
    let compare = |old: &str, new: &str| {
        let found = cluster.dfs(&["diff", old, new]);
        let code = found.code();
        (code, String::from_utf8(found.output.stdout).unwrap())
    };
    assert_eq!(compare("/d/.snap/base", "/d"), (0, String::new()));
    cluster.dfs_ok(&["fork", "/d/.snap/base", "/e"]);
    assert_eq!(compare("/e", "/d"), (0, String::new()));
    // Rewriting a file with identical data is not a difference.
    let script =
        "echo 3 >dir/deep/text; printf x | dd of=large seek=5000 bs=1 conv=notrunc status=none
        rm gone; chmod 600 mode; rm link; mkdir link new; echo 4 >new/inside; cp same s; mv s same
        echo 1 >kept/file";
    shell(&b.join("e"), script);
    let expected = "M dir/deep/text\nD gone\nM large\nT link/\nM mode\nA new/\n";
    assert_eq!(compare("/d/.snap/base", "/e"), (1, expected.to_string()));
    assert_eq!(compare("/d", "/e"), (1, expected.to_string()));
    assert_eq!(compare("/d/missing", "/e").0, 2);
    let found = cluster.dfs(&["--json", "diff", "/d", "/e"]);
    let found: serde_json::Value = serde_json::from_slice(&found.output.stdout).unwrap();
    assert_eq!((&found[4]["path"], &found[4]["parts"][0]), (&"mode".into(), &"mode".into()));
    // Only one chunk of the large file changes. The rest stay shared.
    fs::remove_file(a.join("d/gone")).unwrap();
    let script = "printf x | dd of=d/large seek=5000 bs=1 conv=notrunc status=none; sync d";
    shell(a, script);
    let all = cluster.dfs_json(&["snapshot", "/d"]);
    assert_eq!((&all[0]["path"], &all[0]["complete"]), (&"/d/.snap/base".into(), &true.into()));
    let kept = all[0]["only_there"].as_u64().unwrap();
    assert!((1..2 << 20).contains(&kept), "{all}");
    assert_eq!(cluster.dfs_json(&["snapshot", "/e"]), serde_json::json!([]));
    cluster.dfs_ok(&["rm", "-r", "/d", "/e"]);
}

fn open_files_survive_removal(cluster: &Cluster, [a, b]: [&Path; 2]) {
    fs::create_dir_all(a.join("gone/deep")).unwrap();
    let content = random_bytes(7, 300_000);
    fs::write(a.join("gone/deep/file"), &content).unwrap();
    let mut open = File::open(b.join("gone/deep/file")).unwrap();
    let mut written = File::create(b.join("gone/written")).unwrap();
    std::io::Write::write_all(&mut written, b"not synced").unwrap();
    cluster.dfs_ok(&["rm", "-r", "/gone"]);
    assert!(!a.join("gone").exists() && !b.join("gone").exists());
    fs::create_dir(a.join("gone")).unwrap();
    assert!(names(&b.join("gone")).is_empty());
    for _ in 0..20 {
        let mut found = Vec::new();
        open.rewind().unwrap();
        open.read_to_end(&mut found).unwrap();
        assert!(found == content);
        std::thread::sleep(Duration::from_millis(100));
    }
    written.sync_all().unwrap();
    drop((open, written));
    let is_freed = || used(cluster) < 40 << 20;
    wait_until(Duration::from_secs(90), "the space is free", is_freed);
}

fn used(cluster: &Cluster) -> u64 {
    cluster.dfs_json(&["df"])["used"].as_u64().unwrap()
}

/// git and SQLite work in forks, even if the database was being written during the fork.
fn applications_work_in_forks(cluster: &Cluster, [a, b]: [&Path; 2]) {
    shell(
        a,
        "mkdir work && cd work && git init -q . && git config user.name n
        git config user.email n@example.org && seq 100 >text && git add . && git commit -qm one
        sqlite3 db 'create table t(n integer); insert into t values(0);' && echo db >.gitignore",
    );
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let insert =
                "for n in $(seq 40); do sqlite3 work/db \"insert into t values($n)\"; done";
            shell(a, insert)
        });
        for round in 0..5 {
            cluster.dfs_ok(&["fork", "/work", &format!("/work{round}")]);
        }
        writer.join().unwrap();
    });
    for round in 0..5 {
        let work = b.join(format!("work{round}"));
        // The rows must have no gaps.
        let check = "pragma integrity_check; select count(*) = max(n) + 1 from t;";
        assert_eq!(shell(&work, &format!("sqlite3 db '{check}'")), "ok\n1\n");
        assert_eq!(shell(&work, "git diff"), "");
        let script = "echo x >>text; git commit -qam two; git log --oneline";
        assert_eq!(shell(&work, script).lines().count(), 2);
    }
    assert_eq!(shell(a, "cd work && git log --oneline").lines().count(), 1);
    shell(a, "cd work && git fsck");
}

/// These directories are so large that both the fork and the copy-on-write before the first change
/// take several steps.
fn large_forks_can_be_modified(cluster: &Cluster, [a, b]: [&Path; 2]) {
    let script = "mkdir -p large/deep && cd large && seq 3000 | xargs touch
        seq 2000 | split -l 1 -a 4 - deep/";
    shell(a, script);
    cluster.dfs_ok(&["fork", "/large", "/copy"]);
    cluster.dfs_ok(&["snapshot", "/copy", "s"]);
    let changes = "echo new >1 && rm 2 && mkdir 1dir && mv 3 deep/3 && ln 4 1dir/5 && chmod 600 9";
    shell(&b.join("copy"), changes);
    let listed = |directory: &Path| shell(directory, "find . | sort").lines().count();
    assert_eq!([listed(&a.join("large")), listed(&a.join("copy"))], [5002, 5003]);
    assert_eq!(listed(&b.join("copy/.snap/s")), 5002);
    let script = "cat copy/deep/* | sort -n | md5sum; seq 2000 | md5sum; cat copy/1 copy/.snap/s/1";
    let read = shell(a, script);
    let [copied, expected, new] = read.lines().collect::<Vec<_>>()[..] else { panic!("{read}") };
    assert_eq!((copied, new), (expected, "new"));
    shell(b, "rm -r copy/deep");
    let totals = cluster.dfs_json(&["du", "/copy"]);
    assert_eq!((&totals[0]["files"], &totals[0]["directories"]), (&2999.into(), &1.into()));
    cluster.dfs_ok(&["fsck"]);
}

#[test]
fn fork_snapshot_diff_and_remove() {
    require!(Fuse, Diff, Git, Sqlite);
    let cluster = Cluster::start(3);
    let mounts = [Mount::new(&cluster), Mount::new(&cluster)];
    let at = [mounts[0].path(), mounts[1].path()];
    forks_are_point_in_time(&cluster, at);
    forks_are_complete_and_independent(&cluster, at);
    applications_work_in_forks(&cluster, at);
    large_forks_can_be_modified(&cluster, at);
    diff_lists_changes(&cluster, at);
    cluster.dfs_ok(&["rm", "-r", "/"]);
    assert!(names(at[0]).is_empty());
    open_files_survive_removal(&cluster, at);
    cluster.dfs_ok(&["fsck"]);
}

#[test]
fn ownership_checks_and_full_cluster() {
    require!(Fuse);
    let extra = vec!["--insecure"];
    let cluster = Cluster::start_with(1, Options { memory: "64MiB", extra, ..Options::default() });
    let mount = Mount::new(&cluster);
    let programs = TempDir::new();
    fs::set_permissions(programs.path(), Permissions::from_mode(0o755)).unwrap();
    install(&program("dfs"), &programs.path().join("dfs"));
    let as_ann = |arguments: &[&str]| {
        let mut command = Command::new(programs.path().join("dfs"));
        command.args(["--nodes", &cluster.addresses()]).args(arguments).uid(1001).gid(1001);
        let output = command.output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let own = mount.path().join("own");
    let mixed = mount.path().join("mixed");
    for directory in [&own, &mixed] {
        fs::create_dir(directory).unwrap();
        fs::write(directory.join("file"), random_bytes(3, 1 << 20)).unwrap();
        [directory, &directory.join("file")]
            .iter()
            .for_each(|path| chown(path, Some(1001), Some(1001)).unwrap());
    }
    fs::write(mixed.join("of root"), "x").unwrap();
    assert_eq!(as_ann(&["fork", "/own", "/copy"]), (true, String::new()));
    assert_eq!(fs::metadata(mount.path().join("copy/file")).unwrap().uid(), 1001);
    let (worked, message) = as_ann(&["fork", "/mixed", "/other"]);
    assert!(
        !worked && message.contains("you must own the directory and all its contents"),
        "{message}"
    );
    assert_eq!(
        as_ann(&["snapshot", "/mixed", "s"]),
        (true, String::new()),
        "a snapshot is read-only, so it may contain other users' files"
    );
    let out = Command::new("mv")
        .args(["mixed/.snap/s", "taken"])
        .current_dir(mount.path())
        .uid(1001)
        .gid(1001)
        .output()
        .unwrap();
    assert!(!out.status.success(), "must not fork another user's files");
    cluster.dfs_ok(&["mkdir", "/of-root"]);
    let (worked, message) = as_ann(&["snapshot", "/of-root", "s"]);
    assert!(!worked && message.contains("only its owner may do this"), "{message}");
    cluster.dfs_ok(&["snapshot", "/of-root", "s"]);
    let (worked, message) = as_ann(&["rm", "-r", "/of-root/.snap/s"]);
    assert!(!worked && message.contains("not permitted"), "{message}");
    cluster.dfs_ok(&["mkdir", "/other", "/other/.snap"]);
    let refused = cluster.dfs(&["snapshot", "/other", "s"]).failed();
    assert!(refused.contains("/other/.snap: exists but is not a snapshot directory"), "{refused}");
    assert_eq!(as_ann(&["rm", "-r", "/copy"]), (true, String::new()));

    // In a full cluster, forks need no data space and removal always works.
    let filler = File::create(mount.path().join("filler")).unwrap();
    let mut written = 0;
    while filler.write_all_at(&random_bytes(written, 1 << 20), written << 20).is_ok() {
        written += 1;
    }
    drop(filler);
    let forks =
        (0..50).take_while(|n| cluster.dfs(&["fork", "/own", &format!("/f{n}")]).code() == 0);
    let forks = forks.count();
    (0..forks).for_each(|n| _ = cluster.dfs_ok(&["rm", "-r", &format!("/f{n}")]));
    cluster.dfs_ok(&["rm", "-r", "/mixed"]);
    assert_eq!(fs::read(own.join("file")).unwrap(), random_bytes(3, 1 << 20));
}

/// Snapshots can be managed with mkdir, rename and rmdir in `.snap`.
#[test]
fn snapshots_through_snap_directory() {
    require!(Fuse, Attr);
    let cluster = Cluster::start(1);
    let nodes = cluster.addresses();
    let mounts = [Mount::new(&cluster), Mount::with(&["--nodes", &nodes, "-o", "snapdir"])];
    let [a, b] = [mounts[0].path(), mounts[1].path()];
    // A user's own `.snap` remains an ordinary directory.
    shell(a, "mkdir -p old/.snap work/sub && echo own >old/.snap/file && echo 1 >work/sub/file");
    assert_eq!(shell(b, "cat old/.snap/file; ls -A old"), "own\n.snap\n");
    assert_eq!(shell(a, "ls -A work; ls work/.snap || echo none"), "sub\nnone\n");
    let script = "mkdir work/.snap/one; ls -A work; cat work/.snap/one/sub/file";
    assert_eq!(shell(b, script), "sub\n1\n");
    // Once `.snap` exists, it also works on mounts without `snapdir`.
    let script = "echo 2 >work/sub/file; mkdir work/.snap/two; ls work/.snap; ls -A work";
    assert_eq!(shell(a, script), "one\ntwo\nsub\n");
    for change in ["echo 3 >>one/sub/file", "touch one/new", "rm one/sub/file", "chmod 700 one"] {
        let refused = shell(&b.join("work/.snap"), &format!("! bash -c '{change}' 2>&1"));
        assert!(refused.contains("Read-only file system"), "{change}: {refused}");
    }
    let script = "mv work/.snap/two copy; echo 4 >>copy/sub/file; cat copy/sub/file";
    assert_eq!(shell(a, script), "2\n4\n");
    let script = "cat copy/sub/file work/sub/file; rmdir work/.snap/one; ls work/.snap
        getfattr --only-values -n user.dfs.usage copy";
    assert_eq!(shell(b, script), "2\n4\n2\nbytes=4 files=1 directories=1");
    // Each kernel locks `.snap` while the other mount must invalidate entries in it.
    cluster.dfs_ok(&["snapshot", "/work", "stays"]); // An empty `.snap` could be removed.
    std::thread::scope(|scope| {
        for (mount, name) in [(a, "a"), (b, "b")] {
            let each = format!("d=work/.snap/{name}$n; mkdir $d; echo $n >work/{name}; rmdir $d");
            scope.spawn(move || shell(mount, &format!("for n in $(seq 10); do {each}; done")));
        }
    });
    assert_eq!(shell(a, "rmdir work/.snap/stays; rm -r work; ls -A"), "copy\nold\n");
    cluster.dfs_ok(&["fsck"]);
}

#[test]
fn forks_that_fill_the_cluster_can_be_found_and_removed() {
    require!(Fuse);
    const FILES: usize = 500;
    const FORKS: usize = 100;
    // The smaller node runs out of space, and the larger one reaches the metadata limit first.
    let cases = [("64MiB", 64, "start more nodes"), ("256MiB", 112, "out of metadata memory")];
    for (memory, limit_mib, advice) in cases {
        let cluster = Cluster::start_with(1, Options { memory, ..Options::default() });
        let mount = Mount::new(&cluster);
        let root = mount.path();
        fs::create_dir(root.join("source")).unwrap();
        for number in 0..FILES {
            let link = root.join(format!("source/{number}"));
            std::os::unix::fs::symlink("x".repeat(4000), link).unwrap();
        }
        cluster.dfs_ok(&["snapshot", "/source", "base"]);
        for fork in 0..FORKS {
            cluster.dfs_ok(&["fork", "/source/.snap/base", &format!("/{fork}")]);
        }
        let unlink = |fork| fs::remove_file(root.join(format!("{fork}/0"))).is_ok();
        let unlinked = (0..FORKS).take_while(|fork| unlink(*fork)).count();
        let refused = cluster.dfs(&["rm", &format!("/{unlinked}/0")]).failed();
        assert!(refused.contains(advice) && refused.contains("dfs rm -r"), "{refused}");
        let refused = cluster.dfs(&["put", "/etc/passwd", "/new"]).failed();
        let limit = format!("of {limit_mib}.0MiB");
        assert!(refused.contains(advice) && refused.contains(&limit), "{refused}");
        let refused = cluster.dfs(&["put", "-r", "/etc/passwd", "/new"]).stderr().to_string();
        assert!(refused.contains(advice), "{refused}");

        let space = cluster.dfs_json(&["df"]);
        assert_eq!(space["available"], 0);
        assert!(space["metadata_used"].as_u64().unwrap() > 30 << 20, "{space}");
        assert_eq!(space["metadata_limit"], limit_mib << 20);
        assert_eq!(cluster.dfs_json(&["du", "/"])[0]["files"], (FORKS + 1) * FILES - unlinked);
        assert_eq!(cluster.dfs_json(&["snapshot"])[0]["path"], "/source/.snap/base");
        assert_eq!(names(&root.join(unlinked.to_string())).len(), FILES);
        cluster.dfs_ok(&["rm", "-r", &format!("/{unlinked}"), "/source/.snap/base", "/"]);
        cluster.dfs_ok(&["mkdir", "/new"]);
    }
}
