//! Snapshot-based `dfs save`: point-in-time consistency, and correctness when unchanged directories
//! are skipped.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs_client::{Call, Client};
use dfs_proto::types::Name;
use dfs_proto::wire::namespace::Op;
use dfs_test_support::posix::{ACCESS_ACL, acl_with_user, set_xattr};
use dfs_test_support::{
    Cluster, Mount, Options, TempDir, program, random_bytes, require, wait_until,
};

use super::fixtures::{describe, text};
use super::save::is_writing;

/// A save preserves write ordering and removes its temporary snapshot.
#[test]
fn save_is_point_in_time() {
    require!(Fuse);
    let saves = TempDir::new();
    let cluster = Cluster::start(3);
    let other = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let target = text(saves.path());
    for name in 0..40 {
        fs::create_dir(mount.path().join(format!("d{name}"))).unwrap();
        fs::write(mount.path().join(format!("d{name}/random")), random_bytes(name, 99_000))
            .unwrap();
    }
    let files = [0, 39].map(|name| mount.path().join(format!("d{name}/number")));
    let files = files.map(|path| fs::File::create(path).unwrap());
    // Numbers of a fixed width need no truncation, so every instant has one in both files.
    let write = |number: u64| {
        files.iter().for_each(|file| file.write_all_at(&number.to_le_bytes(), 0).unwrap());
    };
    write(0);

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| (1..).take_while(|_| !stop.load(Ordering::Relaxed)).for_each(write));
        let saved: Vec<_> = (0..3).map(|_| cluster.dfs(&["save", target])).collect();
        stop.store(true, Ordering::Relaxed);
        saved.into_iter().for_each(|saved| _ = saved.ok());
    });
    drop(files);

    other.dfs_ok(&["restore", target]);
    let number = |path: &str| u64::from_le_bytes(other.dfs_ok(&["cat", path]).try_into().unwrap());
    let (first, last) = (number("/d0/number"), number("/d39/number"));
    assert!(last > 0, "nothing was written during the saves");
    assert!(last <= first && first <= last + 1, "write order violated: {first}, {last}");

    assert_eq!(cluster.dfs_json(&["snapshot"]), serde_json::json!([]));
    let second = cluster.dfs_json(&["save", target]);
    let third = cluster.dfs_json(&["save", target]);
    assert_eq!((&third["bytes_written"], &third["files"]), (&0.into(), &second["files"]));
    cluster.dfs_ok(&["restore", "--check", target]);
    // A killed save leaves no snapshot listed.
    let mut save = Command::new(program("dfs"));
    fs::write(mount.path().join("large"), random_bytes(1, 30 << 20)).unwrap();
    let mut save = save.args(["--nodes", &cluster.addresses(), "save", target]).spawn().unwrap();
    wait_until(Duration::from_secs(30), "the save has started", || is_writing(saves.path()));
    save.kill().unwrap();
    save.wait().unwrap();
    assert_eq!(cluster.dfs_json(&["snapshot"]), serde_json::json!([]));
}

#[test]
fn save_that_stops_right_after_its_snapshot_gives_way() {
    let cluster = Cluster::start_with(1, Options { memory: "64MiB", ..Options::default() });
    let client =
        Client::connect(&[cluster.addresses().parse().unwrap()], Default::default()).unwrap();
    let length = client.space().unwrap().available as usize * 6 / 10;
    let put = |seed| cluster.dfs_input(&["put", "-", "/file"], &random_bytes(seed, length)).ok();
    put(0);
    // This session stays, like that of a hung or killed save.
    client.call(Call::Op(Op::BeginSave)).unwrap();
    let top = client.snapshot(b"/", Name::new(".dfs-save-0").unwrap()).unwrap();
    cluster.dfs_ok(&["rm", "/file"]);
    assert_eq!(client.totals_at(top.ino).unwrap().bytes, length as u64);
    put(1);
}

#[test]
fn users_snapshot_may_be_named_like_a_saves() {
    let (saves, [cluster, other]) = (TempDir::new(), [(); 2].map(|()| Cluster::start(1)));
    cluster.dfs_input(&["put", "-", "/file"], b"kept").ok();
    cluster.dfs_ok(&["snapshot", "/", ".dfs-save-1"]);
    cluster.dfs_ok(&["save", text(saves.path())]);
    other.dfs_ok(&["restore", text(saves.path())]);
    for cluster in [cluster, other] {
        assert_eq!(cluster.dfs_ok(&["cat", "/.snap/.dfs-save-1/file"]), b"kept");
    }
}

/// Hard links are restored as hard links, but files shared through a fork are not.
#[test]
fn distinguishes_hard_links_from_forks() {
    require!(Fuse);
    let saves = TempDir::new();
    let cluster = Cluster::start(1);
    let other = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let copy = Mount::new(&other);
    let at = |name: &str| mount.path().join(name);
    let compare = |expected: &[(&str, &str, u64)]| {
        cluster.dfs_ok(&["save", text(saves.path())]);
        other.dfs_ok(&["restore", text(saves.path())]);
        assert_eq!(describe(mount.path()), describe(copy.path()));
        for &(name, content, links) in expected {
            let path = copy.path().join(name);
            let found = (fs::read_to_string(&path).unwrap(), fs::metadata(&path).unwrap().nlink());
            assert_eq!(found, (content.into(), links), "{name}");
        }
        other.dfs_ok(&["rm", "-r", "/"]);
    };
    for name in ["m/sub", "single"] {
        fs::create_dir_all(at(name)).unwrap();
    }
    fs::write(at("m/sub/x"), "old").unwrap();
    fs::hard_link(at("m/sub/x"), at("m/y")).unwrap();
    fs::write(at("single/x"), "x").unwrap();
    // One fork sorts before its source, the other after it.
    cluster.dfs_ok(&["fork", "/m", "/a"]);
    cluster.dfs_ok(&["fork", "/m", "/z"]);
    compare(&[("a/y", "old", 1), ("m/y", "old", 2), ("z/sub/x", "old", 1)]);
    fs::write(at("m/y"), "new").unwrap();
    compare(&[("a/y", "old", 1), ("m/sub/x", "new", 2), ("z/sub/x", "old", 1)]);
    // A link to a file in a directory that does not change.
    fs::hard_link(at("single/x"), at("link")).unwrap();
    compare(&[("single/x", "x", 2), ("link", "x", 2)]);
    // A fork with its own hard links, and one that replaces its source.
    fs::write(at("a/new"), "linked").unwrap();
    fs::hard_link(at("a/new"), at("a/sub/new")).unwrap();
    cluster.dfs_ok(&["fork", "/m", "/copy"]);
    fs::rename(at("m"), at("moved")).unwrap();
    fs::rename(at("copy"), at("m")).unwrap();
    compare(&[("a/new", "linked", 2), ("a/y", "old", 1), ("m/y", "new", 1), ("moved/y", "new", 2)]);
    fs::write(at("moved/y"), "newest").unwrap();
    compare(&[("m/sub/x", "new", 1), ("moved/sub/x", "newest", 2)]);
}

#[test]
fn forks_are_restored_as_forks() {
    require!(Fuse);
    const FILES: u64 = 64;
    const FORKS: u64 = 14;
    let saves = TempDir::new();
    let [cluster, other] = [(); 2].map(|()| Cluster::start(1));
    let (mount, copy) = (Mount::new(&cluster), Mount::new(&other));
    let at = |name: &str| mount.path().join(name);
    fs::create_dir_all(at("base/one")).unwrap();
    (0..FILES).for_each(|file| fs::write(at(&format!("base/one/{file}")), "data").unwrap());
    cluster.dfs_ok(&["fork", "/base/one", "/base/two"]);
    (0..FORKS).for_each(|fork| _ = cluster.dfs_ok(&["fork", "/base", &format!("/{fork}")]));
    fs::write(at("1/one/1"), "changed").unwrap();
    fs::set_permissions(at("2"), fs::Permissions::from_mode(0o500)).unwrap();
    fs::hard_link(at("3/one/1"), at("3/link")).unwrap();
    cluster.dfs_ok(&["quota", "/4", "1MiB"]);
    cluster.dfs_ok(&["quota", "/5/two", "2MiB"]);
    cluster.dfs_ok(&["save", text(saves.path())]);
    other.dfs_ok(&["restore", text(saves.path())]);
    let inodes = other.dfs_json(&["status"])["inodes"].as_u64().unwrap();
    assert!(inodes < FORKS * FILES, "copies would take twice as many: {inodes}");
    assert_eq!(describe(mount.path()), describe(copy.path()));
    for path in ["/4", "/5/two"] {
        assert_eq!(cluster.dfs_ok(&["quota", path]), other.dfs_ok(&["quota", path]));
    }
}

#[test]
fn target_inside_a_mount_is_refused_in_any_spelling() {
    require!(Fuse);
    let (cluster, temp) = (Cluster::start(1), TempDir::new());
    let mount = Mount::new(&cluster);
    symlink(mount.path(), temp.path().join("link")).unwrap();
    for target in ["link/saves", "link/new/saves", "new/../link/saves"] {
        let refused = cluster.dfs(&["save", text(&temp.path().join(target))]);
        assert!(refused.stderr().contains("is on a dfs mount"), "{target}: {}", refused.stderr());
    }
}

#[test]
fn skipped_file_is_retried_by_next_save() {
    let options = Options { extra: vec!["--debug-faults"], ..Options::default() };
    let saves = TempDir::new();
    let cluster = Cluster::start_with(1, options);
    let target = text(saves.path());
    let bytes = random_bytes(1, 100 * (1 << 10));
    cluster.dfs_ok(&["mkdir", "-p", "/d/deep"]);
    cluster.dfs_input(&["put", "-", "/d/deep/lost"], &bytes).ok();
    let located = cluster.dfs_json(&["locate", "/d/deep/lost"]);
    cluster.dfs_ok(&["debug", "drop", located["extents"][0]["chunk"].as_str().unwrap()]);
    let saved = cluster.dfs_json(&["--op-timeout", "2s", "save", target, "--partial"]);
    assert_eq!(saved["complete"], false, "{saved}");
    // Uploading the same data elsewhere restores the chunk without modifying the directory.
    cluster.dfs_input(&["put", "-", "/again"], &bytes).ok();
    assert_eq!(cluster.dfs_ok(&["cat", "/d/deep/lost"]), bytes);
    let saved = cluster.dfs_json(&["save", target]);
    assert_eq!(saved["complete"], true, "{saved}");
    cluster.dfs_ok(&["rm", "-r", "/"]);
    cluster.dfs_ok(&["restore", target]);
    assert_eq!(cluster.dfs_ok(&["cat", "/d/deep/lost"]), bytes);
}

#[test]
fn damaged_save_does_not_displace_the_last_complete_one() {
    let options = Options { extra: vec!["--debug-faults"], ..Options::default() };
    let (saves, cluster) = (TempDir::new(), Cluster::start_with(1, options));
    let target = text(saves.path());
    let [intact, damaged] = [1, 2].map(|seed| {
        cluster.dfs_input(&["put", "-", "/file"], &random_bytes(seed, 100_000)).ok();
        cluster.dfs_json(&["save", target])["save"].as_str().unwrap().to_string()
    });
    let manifest = fs::read(saves.path().join("saves").join(damaged)).unwrap();
    let manifest: serde_json::Value = serde_json::from_slice(&manifest).unwrap();
    let pack = manifest["packs"][0].as_str().unwrap();
    fs::remove_file(saves.path().join(format!("packs/{}/{pack}.pack", &pack[..2]))).unwrap();
    let located = cluster.dfs_json(&["locate", "/file"]);
    cluster.dfs_ok(&["debug", "drop", located["extents"][0]["chunk"].as_str().unwrap()]);
    cluster.dfs(&["--op-timeout", "2s", "save", target, "--partial", "--keep", "1"]).ok();
    cluster.dfs_ok(&["restore", "--check", target, "--save", &intact]);
}

#[test]
fn snapshots_and_extended_forks_share_their_metadata_again() {
    require!(Fuse, Python);
    const FILES: u64 = 200;
    let temp = TempDir::new();
    let saves = temp.path().join("saves");
    let [cluster, other] = [(); 2].map(|()| Cluster::start(1));
    let (mount, copy) = (Mount::new(&cluster), Mount::new(&other));
    let at = |name: &str| mount.path().join(name);
    // The leader cannot report this path exactly.
    let (base, history) = ("base", "odd\nname");
    for directory in [base, history] {
        fs::create_dir(at(directory)).unwrap();
        (0..FILES).for_each(|file| fs::write(at(&format!("{directory}/{file}")), "old").unwrap());
    }
    for name in (0..8).map(|number| number.to_string()) {
        cluster.dfs_ok(&["fork", base, &name]);
        fs::write(at(&name).join("added"), &name).unwrap();
        cluster.dfs_ok(&["snapshot", history, &name]);
        fs::write(at(history).join(&name), "new").unwrap();
    }
    cluster.dfs_ok(&["save", text(&saves)]);
    other.dfs_ok(&["restore", text(&saves)]);
    // Both directories exist once live and once frozen. The rest is less than another copy.
    let inodes = || other.dfs_json(&["status"])["inodes"].as_u64().unwrap();
    wait_until(Duration::from_secs(30), "shared inodes", || inodes() < 4 * FILES + FILES / 2);
    assert_eq!(describe(mount.path()), describe(copy.path()));
    for path in (0..8).map(|name| format!("{history}/.snap/{name}")) {
        assert_eq!(describe(&at(&path)), describe(&copy.path().join(&path)));
        let taken = |cluster: &Cluster| cluster.dfs_json(&["stat", &path])["ctime"].clone();
        assert_eq!(taken(&cluster), taken(&other));
    }
    // A single directory comes back with its snapshots too.
    other.dfs_ok(&["mv", history, "/moved"]);
    other.dfs_ok(&["restore", text(&saves), history]);
    assert_eq!(other.dfs_ok(&["cat", &format!("{history}/.snap/3/3")]), b"old");

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/read_save.py");
    let out = temp.path().join("out");
    let read = Command::new("python3").args([script, "--snapshots"]).args([&saves, &out]).status();
    assert!(read.unwrap().success());
    let read = |name| fs::read_to_string(out.join(history).join(name)).unwrap();
    assert_eq!([read("3"), read(".snap/3/3"), read(".snap/4/3")], ["new", "old", "new"]);
}

#[test]
fn snapshots_across_renames_fit_into_a_full_cluster_again() {
    let (saves, files) = (TempDir::new(), TempDir::new());
    let options = || Options { memory: "32MiB", unix: true, ..Options::default() };
    let [cluster, other] = [(); 2].map(|()| Cluster::start_with(1, options()));
    (100..1100).for_each(|name| _ = files.file(&format!("{name:04}"), &random_bytes(name, 900)));
    cluster.dfs_ok(&["put", "-r", text(files.path()), "/100"]);
    for round in 100..116 {
        cluster.dfs_ok(&["rm", &format!("/{round}/{round:04}")]);
        cluster.dfs_ok(&["mv", &format!("/{round}"), &format!("/{}", round + 1)]);
        cluster.dfs_ok(&["snapshot", "/", &round.to_string()]);
    }
    let put =
        |seed| cluster.dfs_input(&["put", "-", &format!("/f{seed}")], &random_bytes(seed, 1 << 20));
    assert!((0..32).any(|seed| put(seed).code() != 0));
    assert!(!cluster.dfs(&["save", text(saves.path())]).text().contains("may not fit"));
    other.dfs_ok(&["restore", text(saves.path())]);
}

#[test]
fn a_removed_snapshot_comes_back_by_any_path_into_it() {
    let saves = TempDir::new();
    let cluster = Cluster::start_with(1, Options { unix: true, ..Options::default() });
    let dfs =
        |line: &str| cluster.dfs(&Vec::from_iter(line.replace('$', text(saves.path())).split(' ')));
    dfs("mkdir -p /p/sub").ok();
    for day in ["monday", "tuesday"] {
        cluster.dfs_input(&["put", "-", "/p/sub/file"], day.as_bytes()).ok();
        dfs(&format!("snapshot /p {day}")).ok();
    }
    dfs("mv /p/sub /p/live").ok();
    dfs("save $").ok();
    let file = "/p/.snap/monday/sub/file";
    assert!(dfs(&format!("restore $ {file}")).failed().contains("--to"));
    for path in ["/p/.snap/monday", file, "/p/.snap"] {
        dfs("rm -r /p/.snap/monday").ok();
        assert!(dfs(&format!("restore --check $ {path}")).text().starts_with("whole"));
        assert!(dfs(&format!("restore $ {path}")).text().contains(" at /p/.snap/monday from"));
        assert_eq!(dfs(&format!("cat {file} /p/live/file")).text(), "mondaytuesday");
        dfs(&format!("rm {file}")).failed();
    }
    // The newest save lacks it, and the cluster lacks its directory.
    dfs("mv /p /q").ok();
    dfs("save $").ok();
    dfs("restore $ /p/.snap/monday").ok();
    assert_eq!(dfs(&format!("cat {file}")).text(), "monday");
    assert_eq!(dfs("ls /p").text(), "");
    for path in ["/p/.snap/friday", "/p/.snap/monday/other", "/p/live/.snap"] {
        let error = dfs(&format!("restore $ {path}")).failed();
        assert!(error.contains("is not in save") && error.contains("no other"), "{error}");
    }

    for (arguments, copy) in [
        (&format!("{file} --to /new/name")[..], "/new/name"),
        (&format!("{file} --to /new"), "/new/file"),
        ("/p/.snap/monday --to /writable", "/writable/sub/file"),
        ("/q --to /q.old", "/q.old/.snap/monday/sub/file"),
        ("--to /all", "/all/q/.snap/monday/sub/file"),
    ] {
        dfs(&format!("restore $ {arguments}")).ok();
        assert_eq!(dfs(&format!("cat {copy}")).text(), "monday");
        assert!(dfs(&format!("restore $ {arguments}")).failed().contains("not be overwritten"));
    }
    dfs("rm /writable/sub/file").ok();
    assert!(dfs("restore $ /q --to /new/.snap/q").failed().contains("read-only"));
    dfs("fsck").ok();
}

#[test]
fn an_emptied_snap_directory_comes_back() {
    require!(Fuse);
    let saves = TempDir::new();
    let options = || Options { unix: true, ..Options::default() };
    let [cluster, other] = [(); 2].map(|()| Cluster::start_with(1, options()));
    cluster.dfs_ok(&["mkdir", "-p", "/d/d"]);
    for directory in ["/", "/d/"] {
        cluster.dfs_ok(&["snapshot", directory, "old"]);
        cluster.dfs_ok(&["rm", "-r", &format!("{directory}.snap/old")]);
    }
    cluster.dfs_ok(&["save", text(saves.path())]);
    other.dfs_ok(&["restore", text(saves.path())]);
    assert_eq!(other.dfs_json(&["snapshot"]), serde_json::json!([]));
    let mount = Mount::new(&other);
    for directory in ["", "d"].map(|name| mount.path().join(name)) {
        // A delegation would remove a `.snap` that has never held a snapshot.
        (0..50).for_each(|name| fs::write(directory.join(name.to_string()), "").unwrap());
        fs::create_dir_all(directory.join(".snap/new")).unwrap();
        assert!(directory.join(".snap/new/d").is_dir());
    }
}

#[test]
fn restoring_elsewhere_exposes_no_private_files() {
    require!(Fuse);
    let (saves, cluster) = (TempDir::new(), Cluster::start(1));
    let mount = Mount::new(&cluster);
    let at = |path: &str| mount.path().join(path);
    let set_mode = |path: &str, mode| {
        fs::set_permissions(at(path), fs::Permissions::from_mode(mode)).unwrap();
    };
    let create = |directory: &str, mode, file: Option<&str>| {
        fs::create_dir(at(directory)).unwrap();
        set_mode(directory, mode);
        if let Some(file) = file.map(|name| format!("{directory}/{name}")) {
            fs::write(at(&file), "text").unwrap();
            set_mode(&file, 0o644);
        }
    };
    for directory in ["public", "later", "private", "private/sub"] {
        create(directory, 0o755, Some("file"));
    }
    cluster.dfs_ok(&["snapshot", "/private", "old"]);
    set_mode("private", 0o700);
    let (whole, part) = (saves.path().join("whole"), saves.path().join("part"));
    cluster.dfs_ok(&["save", text(&whole)]);
    cluster.dfs_ok(&["save", text(&part), "/private/sub"]);
    set_mode("later", 0o700);
    create("used", 0o755, Some("other"));
    create("used-private", 0o700, Some("other"));
    create("empty", 0o755, None);
    create("empty-private", 0o700, None);

    let merged = [("", 0o755), ("/file", 0o600), ("/sub", 0o700), ("/.snap/old", 0o700)];
    for (saves, source, target, modes) in [
        (&whole, "/private", "used", &merged[..]),
        (&whole, "/private", "used-private", &[("", 0o700), ("/file", 0o644)]),
        (&whole, "/private", "empty", &[("", 0o700), ("/file", 0o644)]),
        (&whole, "/public", "empty-private", &[("", 0o700)]),
        (&whole, "/public", "copy", &[("", 0o755), ("/file", 0o644)]),
        (&whole, "/private/sub/file", "file", &[("", 0o600)]),
        (&whole, "/private/sub/file", "private/beside", &[("", 0o644)]),
        (&whole, "/private/.snap/old/sub", "new/sub", &[("", 0o700)]),
        (&whole, "/later", "earlier", &[("", 0o700)]),
        (&part, "/private/sub", "part", &[("", 0o700)]),
    ] {
        cluster.dfs_ok(&["restore", text(saves), source, "--to", &format!("/{target}")]);
        for (below, mode) in modes {
            let found = fs::metadata(at(&format!("{target}{below}"))).unwrap().mode() & 0o777;
            assert_eq!(found, *mode, "{target}{below} has mode {found:o}");
        }
    }

    cluster.dfs_ok(&["rm", "-r", "/private"]);
    cluster.dfs_ok(&["restore", text(&part), "/private/sub", "--to", "/orphan"]);
    assert_eq!(fs::metadata(at("orphan")).unwrap().mode() & 0o777, 0o700);
}

#[test]
fn file_restored_beside_its_original_keeps_its_mode_and_acl() {
    require!(Fuse);
    let (saves, cluster) = (TempDir::new(), Cluster::start(1));
    let mount = Mount::new(&cluster);
    let at = |path: &str| mount.path().join(path);
    let admit = |path, uid| set_xattr(&at(path), ACCESS_ACL, &acl_with_user(7, uid, 7, 5, 7, 0), 0);
    let restore = |to| cluster.dfs_ok(&["restore", text(saves.path()), "/team/file", "--to", to]);
    fs::create_dir(at("team")).unwrap();
    fs::set_permissions(at("team"), fs::Permissions::from_mode(0o770)).unwrap();
    fs::write(at("team/file"), "text").unwrap();
    admit("team/file", 1001).unwrap();
    cluster.dfs_ok(&["save", text(saves.path())]);

    admit("team", 1002).unwrap();
    restore("/team/old");
    assert_eq!(describe(&at("team/old")), describe(&at("team/file")));

    // The directory that the restore creates instead is public.
    cluster.dfs_ok(&["rm", "-r", "/team"]);
    restore("/team/old");
    assert_eq!(fs::metadata(at("team/old")).unwrap().mode() & 0o777, 0o700);
}
