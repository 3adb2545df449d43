//! Restores the saves of all releases, which are in `tests/saves`, each with a description of its
//! contents. To add one, with this build or with the programs in `DFS_BIN`:
//!
//!     DFS_RECORD=LEVEL cargo test --test real record_a_save
//!
//! `LEVEL-full` has everything that the release of this level could store. A save that is named
//! only `LEVEL` has just plain files.

use std::fmt::Write;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use dfs_test_support::posix::{ACCESS_ACL, acl_with_user, fallocate, set_xattr, xattr};
use dfs_test_support::{Cluster, Mount, Options, TempDir, names, random_bytes, require};

use super::fixtures::{describe, is_live, populate, text};

// The levels from which mounts can compress, and from which saves keep these things.
const COMPRESSION_SINCE: u16 = 25;
const POLICY_SINCE: u16 = 24;
const SNAPSHOTS_SINCE: u16 = 27;
const FORKS_SINCE: u16 = 30;

fn recordings() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/saves")
}

/// Adds to [`populate`] what a local file system does not have, in the directory `/special`.
fn add_special_files(cluster: &Cluster, root: &Path, level: u16) {
    let at = |name: &str| root.join("special").join(name);
    let dfs = |command: &str| cluster.dfs_ok(&Vec::from_iter(command.split(' ')));
    for directory in ["source/below", "limited", "single", "triple", "emptied"] {
        fs::create_dir_all(at(directory)).unwrap();
    }

    for (directory, replicas) in [("single", "1"), ("triple", "3")] {
        set_xattr(&at(directory), "user.dfs.replicas", replicas.as_bytes(), 0).unwrap();
        fs::write(at(directory).join("file"), random_bytes(replicas.parse().unwrap(), 5000))
            .unwrap();
    }
    fs::rename(at("triple/file"), at("keeps-its-replicas")).unwrap();

    let preallocated = File::create(at("source/preallocated")).unwrap();
    fallocate(&preallocated, 0, 0, 3 << 20).unwrap();
    preallocated.write_all_at(b"written", (1 << 20) + 5).unwrap();
    preallocated.sync_all().unwrap();

    if level >= COMPRESSION_SINCE {
        let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "compress"]);
        fs::write(mount.path().join("special/source/compressed"), "text ".repeat(8000)).unwrap();
        assert!(mount.unmount().success());
    }

    fs::write(at("source/changing"), "first").unwrap();
    fs::write(at("source/removed"), random_bytes(5, 5000)).unwrap();
    fs::write(at("source/below/linked"), random_bytes(6, 5000)).unwrap();
    fs::hard_link(at("source/below/linked"), at("source/link")).unwrap();
    set_xattr(&at("source/link"), ACCESS_ACL, &acl_with_user(6, 1002, 4, 0, 4, 0), 0).unwrap();

    dfs("snapshot /special/source first");
    fs::write(at("source/changing"), "second").unwrap();
    fs::remove_file(at("source/removed")).unwrap();
    dfs("snapshot /special/source second");
    dfs("fork /special/source /special/fork");
    fs::write(at("fork/changing"), "third").unwrap();
    fs::write(at("fork/added"), "new").unwrap();

    dfs("quota /special/limited 100MiB --files 1000");
    dfs("fork /special/source/.snap/first /special/limited/fork");
    dfs("snapshot /special/limited only");
    dfs("snapshot /special/emptied gone");
    dfs("rm -r /special/emptied/.snap/gone");
}

/// Describes everything that the saves of this level keep.
fn describe_fully(root: &Path, level: u16) -> String {
    let mut text = describe(root);
    let mut left = vec![String::from("special")];
    while let Some(name) = left.pop() {
        let path = root.join(&name);
        for attribute in ["user.dfs.replicas", "trusted.dfs.quota"] {
            if let Some(value) = xattr(&path, attribute).ok().filter(|_| level >= POLICY_SINCE) {
                writeln!(text, "/{name} {attribute}={}", value.escape_ascii()).unwrap();
            }
        }
        if !path.is_dir() {
            if level >= FORKS_SINCE && !is_live(&path) {
                writeln!(text, "/{name} is shared").unwrap();
            }
            continue;
        }

        let snapshots = path.join(".snap");
        if level >= SNAPSHOTS_SINCE && snapshots.is_dir() {
            for snapshot in names(&snapshots) {
                for line in describe(&snapshots.join(&snapshot)).lines() {
                    writeln!(text, "/{name}/.snap/{snapshot}{line}").unwrap();
                }
            }
        }
        left.extend(names(&path).iter().rev().map(|entry| format!("{name}/{entry}")));
    }
    text
}

#[test]
fn record_a_save() {
    require!(Fuse);
    let Ok(level) = std::env::var("DFS_RECORD") else { return };
    let level = level.parse().expect("a protocol level");
    let target = recordings().join(format!("{level}-full"));
    assert!(!target.exists(), "a recording is never replaced");

    // A node on a Unix socket starts at its newest protocol level.
    let cluster = Cluster::start_with(1, Options { unix: true, ..Options::default() });
    let mount = Mount::new(&cluster);
    assert_eq!(cluster.dfs_json(&["status"])["nodes"][0]["level"], level);
    add_special_files(&cluster, mount.path(), level);
    populate(mount.path());

    cluster.dfs_ok(&["save", text(&target)]);
    fs::remove_dir_all(target.join("work")).unwrap();
    fs::write(target.with_extension("txt"), describe_fully(mount.path(), level)).unwrap();
}

#[test]
fn restores_saves_of_all_releases() {
    require!(Fuse, Diff, Python);
    let all = fs::read_dir(recordings()).unwrap().map(|entry| entry.unwrap().path());
    let all: Vec<PathBuf> = all.filter(|path| path.is_dir()).collect();
    assert!(!all.is_empty());

    for save in all {
        let cluster = Cluster::start_with(1, Options { unix: true, ..Options::default() });
        cluster.dfs_ok(&["restore", text(&save)]);
        let mount = Mount::new(&cluster);
        let found = match text(save.file_name().unwrap().as_ref()).strip_suffix("-full") {
            Some(level) => describe_fully(mount.path(), level.parse().unwrap()),
            None => describe(mount.path()),
        };
        let expected = fs::read_to_string(save.with_extension("txt")).unwrap();
        let difference = expected.lines().zip(found.lines()).find(|(old, new)| old != new);
        assert!(found == expected, "{}: {difference:#?}", save.display());

        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/read_save.py");
        let copies = TempDir::new();
        let copy = copies.path().join("copy");
        let read = Command::new("python3").arg(script).args([&save, &copy]).output();
        let read = read.expect("python3 runs");
        assert!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
        let compared = Command::new("diff")
            .args(["--recursive", "--no-dereference"])
            .args([&copy, &mount.path().to_path_buf()])
            .output()
            .expect("diff runs");
        let different = String::from_utf8_lossy(&compared.stdout).into_owned();
        let others = different.lines().filter(|line| !is_special(line)).collect::<Vec<_>>();
        assert!(others.is_empty(), "{different}");

        // The directory takes a new save, and keeps the old one.
        let continued = copies.path().join("saves");
        assert!(Command::new("cp").arg("-r").args([&save, &continued]).status().unwrap().success());
        let saved = cluster.dfs_json(&["save", text(&continued), "--keep", "1"]);
        let name = saved["save"].as_str().unwrap();
        cluster.dfs_ok(&["restore", "--check", text(&continued), "--save", name]);
        cluster.dfs_ok(&["restore", "--check", text(&continued)]);
    }
}

/// Whether a line from `diff` is about a special file, which `read_save.py` skips.
fn is_special(line: &str) -> bool {
    ["pipe", "socket", "null", "block"].iter().any(|name| line.ends_with(&format!(": {name}")))
}
