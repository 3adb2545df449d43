//! `dfs save` and `dfs restore`: disaster recovery, concurrent changes, damaged saves and full
//! disks. A save is an incremental backup in a local directory, with its data stored in pack files.

use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Permissions};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_test_support::posix::*;
use dfs_test_support::{
    Cluster, Mount, Options, SetOnDrop, TempDir, names, program, random_bytes, require,
    send_signal, wait_child, wait_until,
};

use super::fixtures::{describe, populate, terminal, text};

const KIB: usize = 1 << 10;

#[test]
fn restores_lost_cluster() {
    require!(Fuse);
    let saves = TempDir::new();
    let target = text(saves.path());
    let before = {
        let cluster = Cluster::start(3);
        let mount = Mount::new(&cluster);
        populate(mount.path());
        fs::write(mount.path().join("large"), random_bytes(4, 5 << 20)).unwrap();
        fs::create_dir(mount.path().join("many")).unwrap();
        (0..1200).for_each(|n| fs::write(mount.path().join(format!("many/{n}")), "x").unwrap());
        let first = cluster.dfs_json(&["save", target]);
        assert!(first["bytes_written"].as_u64() > Some(5 << 20), "{first}");
        let before = describe(mount.path());
        // The mount compacts small files a few seconds after they are written, so a later save may
        // have to rewrite their directory listings. Repeat the save until it writes nothing.
        let finds_nothing = || cluster.dfs_json(&["save", target])["bytes_written"] == 0;
        wait_until(Duration::from_secs(20), "a save finds nothing new", finds_nothing);
        fs::write(mount.path().join("many/700"), "other").unwrap();
        fs::remove_file(mount.path().join("many/3")).unwrap();
        let third = cluster.dfs_json(&["save", target, "--keep", "1"]);
        let written = third["bytes_written"].as_u64().unwrap();
        assert!((1..512 << 10).contains(&written), "{third}");
        assert_eq!(fs::read_dir(saves.path().join("saves")).unwrap().count(), 1);
        fs::remove_file(mount.path().join("many/700")).unwrap();
        assert_ne!(describe(mount.path()), before);
        describe(mount.path())
    };
    let cluster = Cluster::start(1);
    let refused = cluster.dfs(&["save", target]).failed();
    assert!(refused.contains("is empty in this new cluster"), "{refused}");
    let restored = cluster.dfs_json(&["restore", target]);
    assert_eq!(restored["left_out"], serde_json::json!([]));
    let again = cluster.dfs_json(&["save", target]);
    let written = again["bytes_written"].as_u64().unwrap();
    assert!(written < 1 << 20, "data is deduplicated across clusters: {again}");
    let mount = Mount::new(&cluster);
    assert_eq!(fs::read(mount.path().join("many/700")).unwrap(), b"other");
    fs::remove_file(mount.path().join("many/700")).unwrap();
    let after = describe(mount.path());
    assert_eq!(before.lines().count(), after.lines().count());
    for (before, after) in before.lines().zip(after.lines()) {
        // The unlink above changed the mtime of /many.
        assert!(before == after || before.starts_with("/many "), "{before}\n{after}");
    }
    let refused = cluster.dfs(&["restore", target]).failed();
    assert!(refused.contains("exists and will not be overwritten"), "{refused}");
    cluster.dfs_ok(&["restore", target, "/many/700"]);
    assert_eq!(cluster.dfs_ok(&["cat", "/many/700"]), b"other");
}

/// Attempts a random modification, ignoring errors.
fn change(root: &Path, random: &mut Random) {
    let mut place = || {
        let directory = ["", "a", "b", "b/c"][random.below(4) as usize];
        root.join(directory).join(format!("f{}", random.below(8)))
    };
    let path = place();
    let other = place();
    let bytes = random_bytes(random.next(), [3, 900, 20_000][random.below(3) as usize]);
    let offset = random.below(2_000);
    let open = || File::options().write(true).open(&path);
    let _ = match random.below(14) {
        0..4 => fs::write(&path, bytes),
        // Modify the data but preserve the size and the mtime.
        4 => open().and_then(|file| {
            let modified = file.metadata()?.modified()?;
            file.write_all_at(&bytes[..1], 0)?;
            file.set_times(FileTimes::new().set_modified(modified))
        }),
        5 => open().and_then(|file| file.write_all_at(&bytes, offset)),
        6 => open().and_then(|file| file.set_len(offset)),
        7 => fs::rename(&path, &other),
        8 => rename2(&path, &other, libc::RENAME_EXCHANGE),
        9 => fs::hard_link(&path, &other),
        10 => fs::remove_file(&path),
        11 => fs::set_permissions(&path, Permissions::from_mode(0o600 + offset as u32 % 64)),
        12 => set_xattr(&path, "user.a", &bytes[..3], 0),
        _ => chown(&path, Some(offset as u32), None),
    };
}

#[test]
fn incremental_save_captures_every_change() {
    require!(Fuse);
    dfs_test_support::seeds(1..2).for_each(save_random_changes);
}

fn save_random_changes(seed: u64) {
    let rounds = dfs_test_support::env_number("DFS_STEPS").unwrap_or(12);
    let saves = TempDir::new();
    let mut random = Random::new(seed);
    let from = Cluster::start(1);
    let to = Cluster::start(1);
    let source = Mount::new(&from);
    let copy = Mount::new(&to);
    fs::create_dir_all(source.path().join("b/c")).unwrap();
    fs::create_dir(source.path().join("a")).unwrap();
    for round in 0..rounds {
        (0..1 + random.below(60)).for_each(|_| change(source.path(), &mut random));
        from.dfs_ok(&["save", text(saves.path()), "--keep", "2"]);
        to.dfs_ok(&["restore", text(saves.path())]);
        let expected = describe(source.path());
        let found = describe(copy.path());
        assert!(expected == found, "DFS_SEED={seed}, round {round}:\n{expected}\n{found}");
        to.dfs_ok(&["rm", "-r", "/"]);
    }
}

#[test]
fn save_and_restore_survive_failover() {
    require!(Fuse);
    let saves = TempDir::new();
    let mut cluster = Cluster::start(4);
    let target = text(saves.path()).to_string();
    {
        let mount = Mount::new(&cluster);
        for name in 0..60 {
            fs::create_dir(mount.path().join(name.to_string())).unwrap();
            for file in 0..20 {
                let path = mount.path().join(format!("{name}/{file}"));
                fs::write(path, random_bytes(name * 20 + file, 50_000)).unwrap();
            }
        }
        assert!(mount.unmount().success());
    }
    for command in ["save", "restore"] {
        let mut all = Command::new(program("dfs"));
        all.args(["--nodes", &cluster.addresses(), command, &target]);
        let leader = cluster.leader();
        let mut child = all.spawn().unwrap();
        wait_until(Duration::from_secs(30), "the command has started", || {
            let has_started = match command {
                "save" => is_writing(saves.path()),
                _ => cluster.dfs_ok(&["ls", "/"]).starts_with(b".dfs-restore"),
            };
            has_started || child.try_wait().unwrap().is_some()
        });
        cluster.node(&leader).kill();
        let status = wait_child(&mut child, Duration::from_secs(60), "the process exits");
        assert!(status.success(), "dfs {command}");
        if command == "save" {
            cluster.dfs_ok(&["restore", "--check", &target]);
            cluster.dfs_ok(&["rm", "-r", "/"]);
            // The cluster must keep its quorum after the next crash.
            let next = cluster.leader();
            let may_die = || cluster.dfs(&["can-stop", &next]).code() == 0;
            wait_until(Duration::from_secs(60), "the dead voter is replaced", may_die);
        }
    }
    for name in [0, 700, 1199] {
        let path = format!("/{}/{}", name / 20, name % 20);
        assert!(cluster.dfs_ok(&["cat", &path]) == random_bytes(name, 50_000));
    }
}

#[test]
fn busy_files_are_saved_consistently() {
    require!(Fuse);
    const FILES: u64 = 20;
    let saves = TempDir::new();
    let cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let target = text(saves.path());
    let stop = AtomicBool::new(false);
    let last = std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        scope.spawn(|| {
            let at = |name: u64| mount.path().join(name.to_string());
            for round in (1u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                // Each version of a file repeats one byte. Half are overwritten in place, half
                // replaced by rename.
                let name = round % FILES;
                let bytes = vec![round as u8; 60_000];
                let path = if name.is_multiple_of(2) { at(name) } else { at(FILES) };
                let file = File::options().write(true).create(true).truncate(false).open(&path);
                file.unwrap().write_all_at(&bytes, 0).unwrap();
                fs::rename(path, at(name)).unwrap();
            }
        });
        wait_until(Duration::from_secs(30), "all files are there", || {
            fs::read_dir(mount.path()).unwrap().count() as u64 >= FILES
        });
        let [.., last] = [(); 5].map(|()| cluster.dfs_ok(&["--json", "save", target]));
        last
    });
    let last: serde_json::Value = serde_json::from_slice(&last).unwrap();
    let names: Vec<String> = (0..=FILES).map(|name| format!("/{name}")).collect();
    let names = names.iter().map(String::as_str);
    cluster.dfs_ok(&["rm", "-f"].into_iter().chain(names).collect::<Vec<_>>());
    cluster.dfs_ok(&["restore", target]);
    let mut found = 0;
    for entry in fs::read_dir(mount.path()).unwrap() {
        let path = entry.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        let shown = format!("/{}", text(path.file_name().unwrap().as_ref()));
        let is_torn =
            last["written_meanwhile"].as_array().unwrap().contains(&shown.as_str().into());
        let is_intact = bytes.len() == 60_000 && bytes.iter().all(|byte| *byte == bytes[0]);
        let is_temporary = shown == format!("/{FILES}") && bytes.is_empty();
        assert!(is_torn || is_intact || is_temporary, "{}", path.display());
        found += u64::from(shown != format!("/{FILES}"));
    }
    assert_eq!(found, FILES, "no file may be missing: {last}");
}

/// Whether a save to this directory is in progress.
pub fn is_writing(saves: &Path) -> bool {
    let mut inside = fs::read_dir(saves.join("work")).into_iter().flatten().flatten();
    inside.any(|entry| entry.path().join("pack").exists())
}

#[test]
fn files_replaced_during_save_are_included() {
    require!(Fuse);
    const SIZES: [usize; 3] = [500, 60_000, 3 << 20];
    let saves = TempDir::new();
    let cluster = Cluster::start(1);
    let other = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let target = text(saves.path());
    let at = |name: &str| mount.path().join(name);
    // Each version starts with its number.
    let version = |round: u64, size: usize| {
        [&round.to_le_bytes()[..], &random_bytes(round, size - 8)].concat()
    };
    let fill = |directory: &str, seed: u64| {
        fs::create_dir(at(directory)).unwrap();
        for size in SIZES {
            fs::write(at(&format!("{directory}/{size}")), version(seed, size)).unwrap();
        }
    };
    // The save lists the later directories while it is still reading this one.
    fs::create_dir(at("first")).unwrap();
    for name in 0..12 {
        fs::write(at(&format!("first/{name}")), random_bytes(name, 8 << 20)).unwrap();
    }
    fill("files", 100);
    fill("directory", 100);
    let stop = AtomicBool::new(false);
    let rounds = AtomicU64::new(0);
    let saved = std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        scope.spawn(|| {
            for round in (101..2000).take_while(|_| !stop.load(Ordering::Relaxed)) {
                rounds.store(round, Ordering::Relaxed);
                fill("new", round);
                for size in SIZES {
                    let from = format!("new/{size}");
                    let to = format!("files/{size}");
                    fs::rename(at(&from), at(&to)).unwrap();
                    fs::write(at(&from), version(round, size)).unwrap();
                }
                rename2(&at("new"), &at("directory"), libc::RENAME_EXCHANGE).unwrap();
                fs::remove_dir_all(at("new")).unwrap();
            }
        });
        let mut save = Command::new(program("dfs"));
        let mut save =
            save.args(["--nodes", &cluster.addresses(), "save", target]).spawn().unwrap();
        let timeout = Duration::from_secs(30);
        wait_until(timeout, "the save has listed everything", || is_writing(saves.path()));
        // Replace the listed files several times while the save is suspended.
        send_signal(save.id(), libc::SIGSTOP);
        let before = rounds.load(Ordering::Relaxed);
        wait_until(timeout, "ten rounds", || rounds.load(Ordering::Relaxed) > before + 10);
        send_signal(save.id(), libc::SIGCONT);
        save.wait()
    });
    assert!(saved.unwrap().success());
    other.dfs_ok(&["restore", target]);
    for directory in ["files", "directory"] {
        for size in SIZES {
            let path = format!("/{directory}/{size}");
            let bytes = other.dfs_ok(&["cat", &path]);
            assert_eq!(bytes.len(), size, "{path}");
            let round = u64::from_le_bytes(bytes[..8].try_into().unwrap());
            assert!((100..=rounds.load(Ordering::Relaxed)).contains(&round), "{path}: {round}");
            assert!(bytes == version(round, size), "{path} is a mixture of versions");
        }
    }
}

/// A recreated entry moves to the end of its directory, so a save may list it twice.
#[test]
fn restores_duplicate_entries() {
    require!(Fuse);
    const NAMES: usize = 10_000;
    let saves = TempDir::new();
    let cluster = Cluster::start(1);
    let other = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let target = text(saves.path());
    let at = |name: &str| mount.path().join(name);
    (0..NAMES).for_each(|name| fs::write(at(&name.to_string()), "old").unwrap());
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for name in (0..100).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                fs::write(at("new"), "new").unwrap();
                fs::remove_file(at(&name.to_string())).unwrap();
                fs::rename(at("new"), at(&name.to_string())).unwrap();
            }
        });
        let _stop = SetOnDrop(&stop);
        cluster.dfs_ok(&["save", target]);
    });
    other.dfs_ok(&["restore", target]);
    let listed = String::from_utf8(other.dfs_ok(&["ls", "/"])).unwrap();
    // Allow for a few missing files. The save lists the directory in several requests, and during
    // each one a file may be unlinked and not yet replaced.
    assert!(listed.lines().count() >= NAMES - 10, "{}", listed.lines().count());
}

/// Writes a save by hand, with `lines` as the listing of the root directory.
fn write_save(saves: &Path, lines: &str) {
    let list = blake3::hash(lines.as_bytes()).to_hex().to_string();
    let places = format!("{list} 0 {}\n", lines.len());
    let pack = blake3::hash(places.as_bytes()).to_hex().to_string();
    let parent = saves.join("packs").join(&pack[..2]);
    fs::create_dir_all(&parent).unwrap();
    fs::create_dir(saves.join("saves")).unwrap();
    fs::write(parent.join(format!("{pack}.pack")), lines).unwrap();
    fs::write(parent.join(format!("{pack}.list")), places).unwrap();
    let save = serde_json::json!({
        "format": 1, "time": "2026-12-22T10:15:00Z", "cluster": "a", "path": "/",
        "type": "directory", "mode": "755", "names": [list], "packs": [pack],
    });
    fs::write(saves.join("saves/2026-12-22T101500Z"), save.to_string()).unwrap();
}

#[test]
fn restores_hard_links_of_duplicate_entries() {
    let saves = TempDir::new();
    let cluster = Cluster::start(1);
    let line = |name: &str, text: &str, link: u64| {
        let line = serde_json::json!({
            "name": name, "type": "file", "mode": "644", "text": text, "size": text.len(),
            "link": link,
        });
        line.to_string() + "\n"
    };
    let lines =
        [("a", "old", 1), ("a", "new", 2), ("b", "new", 2), ("c", "new", 2), ("d", "old", 1)];
    let lines: String = lines.map(|(name, text, link)| line(name, text, link)).concat();
    write_save(saves.path(), &lines);
    cluster.dfs_ok(&["restore", text(saves.path())]);
    for (name, text) in [("/a", "old"), ("/b", "new"), ("/c", "new"), ("/d", "old")] {
        assert_eq!(cluster.dfs_ok(&["cat", name]), text.as_bytes(), "{name}");
        assert_eq!(cluster.dfs_json(&["stat", name])["links"], 2, "{name}");
    }
}

/// Flips a bit in every pack that contains `content`.
fn damage(saves: &Path, content: &[u8]) {
    let packs = fs::read_dir(saves.join("packs")).unwrap().flat_map(|parent| {
        fs::read_dir(parent.unwrap().path()).unwrap().map(|file| file.unwrap().path())
    });
    for pack in packs.filter(|path| path.extension() == Some(OsStr::new("pack"))) {
        let mut bytes = fs::read(&pack).unwrap();
        if let Some(at) = bytes.windows(content.len()).position(|found| found == content) {
            bytes[at] ^= 1;
            fs::write(&pack, bytes).unwrap();
        }
    }
}

#[test]
fn damaged_save_requires_partial() {
    let saves = TempDir::new();
    let cluster = Cluster::start(1);
    let target = text(saves.path());
    cluster.dfs_ok(&["mkdir", "-p", "/a/b"]);
    let lost = random_bytes(1, 100 * KIB);
    cluster.dfs_input(&["put", "-", "/a/b/lost"], &lost).ok();
    cluster.dfs_input(&["put", "-", "/a/whole"], &random_bytes(2, 100 * KIB)).ok();
    cluster.dfs_ok(&["save", target, "/a"]);
    cluster.dfs_ok(&["rm", "-r", "/a"]);
    let checked = cluster.dfs(&["restore", "--check", target]).text();
    assert!(checked.starts_with("whole: 2 files (200.0KiB) of /a in "), "{checked}");
    damage(saves.path(), &lost[..100]);
    let damaged = cluster.dfs(&["restore", "--check", target]).failed();
    assert!(damaged.contains("is damaged: /a/b/lost"), "{damaged}");
    let refused = cluster.dfs(&["restore", target]).failed();
    assert!(refused.contains("nothing was restored") && refused.contains("/a/b/lost"), "{refused}");
    assert!(cluster.dfs_ok(&["ls"]).is_empty(), "nothing is left");
    let restored = cluster.dfs_json(&["restore", target, "--partial"]);
    assert!(restored["left_out"][0].as_str().unwrap().starts_with("/a/b/lost "), "{restored}");
    assert_eq!(cluster.dfs_ok(&["cat", "/a/whole"]), random_bytes(2, 100 * KIB));
    assert!(cluster.dfs_ok(&["ls", "/a/b"]).is_empty());
    // A missing pack is reported too, and the next save does not depend on it.
    fs::remove_dir_all(saves.path().join("packs")).unwrap();
    let refused = cluster.dfs(&["restore", target, "/a/whole"]).failed();
    assert!(refused.contains("missing") || refused.contains("no such file"), "{refused}");
    cluster.dfs_ok(&["save", target, "/a"]);
    cluster.dfs_ok(&["rm", "-r", "/a"]);
    cluster.dfs_ok(&["restore", target, "/a/whole"]);
    assert_eq!(cluster.dfs_ok(&["ls", "/a"]), b"whole\n");
}

#[test]
fn save_that_a_restore_found_damaged_does_not_supersede_an_intact_one() {
    let (saves, lost, new) = (TempDir::new(), Cluster::start(1), Cluster::start(1));
    let target = text(saves.path());
    let versions = [1, 2].map(|seed| random_bytes(seed, 100 * KIB));
    let [intact, _] = versions.each_ref().map(|bytes| {
        lost.dfs_input(&["put", "-", "/file"], bytes).ok();
        lost.dfs_json(&["save", target])["save"].as_str().unwrap().to_string()
    });
    damage(saves.path(), &versions[1][..100]);
    new.dfs(&["restore", target, "--partial"]).ok();
    // A save by hand does not scrub, so only the restore can have found the damage.
    new.dfs(&["save", target, "--keep", "1", "--allow-empty"]).ok();
    new.dfs(&["restore", target, "/file", "--save", &intact]).ok();
    assert!(new.dfs_ok(&["cat", "/file"]) == versions[0]);
}

#[test]
fn lost_file_is_reported_and_can_be_skipped() {
    let options = Options { extra: vec!["--debug-faults"], ..Options::default() };
    let saves = TempDir::new();
    let cluster = Cluster::start_with(1, options);
    let target = text(saves.path());
    cluster.dfs_input(&["put", "-", "/lost"], &random_bytes(1, 100 * KIB)).ok();
    cluster.dfs_input(&["put", "-", "/whole"], &random_bytes(2, 100 * KIB)).ok();
    let located = cluster.dfs_json(&["locate", "/lost"]);
    cluster.dfs_ok(&["debug", "drop", located["extents"][0]["chunk"].as_str().unwrap()]);
    let refused = cluster.dfs(&["--op-timeout", "2s", "save", target]).failed();
    assert!(refused.contains("was not saved") && refused.contains("/lost: "), "{refused}");
    let saved = cluster.dfs_json(&["--op-timeout", "2s", "save", target, "--partial"]);
    assert!(saved["left_out"][0].as_str().unwrap().starts_with("/lost: "), "{saved}");
    cluster.dfs_ok(&["rm", "/lost", "/whole"]);
    cluster.dfs_ok(&["restore", target]);
    assert_eq!(cluster.dfs_ok(&["ls"]), b"whole\n");
}

#[test]
fn full_disk_preserves_previous_save() {
    require!(Root);
    let disk = TempDir::new();
    let cluster = Cluster::start(1);
    let mounted = Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=3m", "tmpfs", text(disk.path())])
        .status();
    assert!(mounted.expect("mount runs").success(), "mounting a tmpfs needs root");
    let saves = disk.path().join("saves of dfs");
    let target = text(&saves);
    cluster.dfs_input(&["put", "-", "/first"], &random_bytes(1, 1 << 20)).ok();
    cluster.dfs_ok(&["save", target]);
    cluster.dfs_input(&["put", "-", "/second"], &random_bytes(2, 4 << 20)).ok();
    let refused = cluster.dfs(&["save", target]).failed();
    assert!(refused.contains("no space left") || refused.contains("No space left"), "{refused}");
    assert_eq!(fs::read_dir(saves.join("work")).unwrap().count(), 0, "partial save remains");
    cluster.dfs_ok(&["rm", "/first", "/second"]);
    cluster.dfs_ok(&["restore", target]);
    assert_eq!(cluster.dfs_ok(&["cat", "/first"]), random_bytes(1, 1 << 20));
    assert_eq!(cluster.dfs_ok(&["ls"]), b"first\n");
    cluster.dfs_ok(&["save", target]);
}

#[test]
fn full_disk_is_freed_by_the_next_save() {
    require!(Root);
    let disk = TempDir::new();
    let cluster = Cluster::start(1);
    let target = text(disk.path());
    let mounted =
        Command::new("mount").args(["-t", "tmpfs", "-o", "size=4m", "tmpfs", target]).status();
    assert!(mounted.expect("mount runs").success());
    let put = |seed| cluster.dfs_input(&["put", "-", "/file"], &random_bytes(seed, 1 << 20)).ok();
    for seed in 0..3 {
        put(seed);
        cluster.dfs_ok(&["save", target]);
    }
    put(3);
    fs::write(disk.path().join(".other"), vec![1; 4 << 20]).unwrap_err();
    let refused = cluster.dfs(&["save", target, "--keep", "3"]).failed();
    let is_named = |save: &String| refused.contains(save);
    assert!(names(&disk.path().join("saves")).iter().all(is_named), "{refused}");
    assert_eq!(names(&disk.path().join("saves")).len(), 3);
    cluster.dfs_ok(&["save", target, "--keep", "1"]);
    cluster.dfs_ok(&["rm", "/file"]);
    cluster.dfs_ok(&["restore", target]);
    assert!(cluster.dfs_ok(&["cat", "/file"]) == random_bytes(3, 1 << 20));
}

#[test]
fn root_writes_as_the_owner_of_the_saves() {
    require!(Root);
    let cluster = Cluster::start(1);
    cluster.dfs_input(&["put", "-", "/file"], &random_bytes(1, 100 * KIB)).ok();
    // Owning just the directory does not entitle a user to everybody's files.
    for (owned, owner) in [(&["", "saves"][..], "999"), (&[""], "0")] {
        let saves = TempDir::new();
        for path in owned.iter().map(|name| saves.path().join(name)) {
            fs::create_dir_all(&path).and_then(|()| chown(path, Some(999), Some(999))).unwrap();
        }
        cluster.dfs_ok(&["save", text(saves.path())]);
        let others = Command::new("find")
            .arg(saves.path())
            .args(["-mindepth", "1", "!", "-uid", owner])
            .output();
        assert_eq!(String::from_utf8_lossy(&others.unwrap().stdout), "");
    }
}

#[test]
fn interrupted_save_and_restore_clean_up() {
    let saves = TempDir::new();
    let cluster = Cluster::start(1);
    let target = text(saves.path());
    for number in 0..8 {
        cluster
            .dfs_input(&["put", "-", &format!("/{number}")], &random_bytes(number, 8 << 20))
            .ok();
    }
    let interrupt = |arguments: &[&str], has_started: &dyn Fn() -> bool| {
        let mut command = Command::new(program("dfs"));
        let mut child =
            command.args(["--nodes", &cluster.addresses()]).args(arguments).spawn().unwrap();
        wait_until(Duration::from_secs(30), "the command has started", || {
            has_started() || child.try_wait().unwrap().is_some()
        });
        send_signal(child.id(), libc::SIGINT);
        wait_child(&mut child, Duration::from_secs(30), "the process exits")
    };
    interrupt(&["save", target], &|| is_writing(saves.path()));
    assert_eq!(fs::read_dir(saves.path().join("work")).unwrap().count(), 0);
    cluster.dfs_ok(&["save", target]);
    let paths: Vec<String> = (0..8).map(|number| format!("/{number}")).collect();
    let remove = || {
        let paths = paths.iter().map(String::as_str);
        cluster.dfs_ok(&["rm", "-f"].into_iter().chain(paths).collect::<Vec<_>>());
    };
    remove();
    let is_restoring = || cluster.dfs(&["stat", "/.dfs-restore"]).code() == 0;
    interrupt(&["restore", target], &is_restoring);
    let left = cluster.dfs_ok(&["ls"]);
    assert!(left.is_empty() || left.len() == 16, "expected all eight files or none: {left:?}");
    remove();
    cluster.dfs_ok(&["restore", target]);
    remove();
    let mut restore = Command::new(program("dfs"));
    restore.args(["--nodes", &cluster.addresses(), "restore", target]);
    let mut child = restore.spawn().unwrap();
    wait_until(Duration::from_secs(30), "the command has started", || {
        is_restoring() || child.try_wait().unwrap().is_some()
    });
    child.kill().unwrap();
    child.wait().unwrap();
    wait_until(Duration::from_secs(90), "a save removes what a killed restore has left", || {
        cluster.dfs(&["save", target]).code() == 0
    });
    assert!(!is_restoring());
}

#[test]
fn next_command_completes_killed_restore() {
    require!(Fuse);
    const FILES: usize = 4000;
    let saves = TempDir::new();
    let source = TempDir::new();
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let target = text(saves.path());
    (0..FILES).for_each(|name| fs::write(source.path().join(name.to_string()), "").unwrap());
    cluster.dfs_ok(&["put", "-r", &format!("{}/.", text(source.path())), "/"]);
    let set_mode = |mode| fs::set_permissions(mount.path(), Permissions::from_mode(mode)).unwrap();
    set_mode(0o711);
    cluster.dfs_ok(&["save", target]);
    let staging = mount.path().join(".dfs-restore");
    for next in ["save", "restore"] {
        loop {
            cluster.dfs_ok(&["rm", "-r", "/"]);
            set_mode(0o755);
            let mut restore = Command::new(program("dfs"));
            restore.args(["--nodes", &cluster.addresses(), "restore", target]);
            let mut child = restore.spawn().unwrap();
            wait_until(Duration::from_secs(60), "the restore is renaming entries", || {
                names(mount.path()).len() > 1 || child.try_wait().unwrap().is_some()
            });
            child.kill().unwrap();
            child.wait().unwrap();
            // On a busy machine the restore may have finished before the kill.
            if staging.exists() {
                break;
            }
        }
        wait_until(Duration::from_secs(90), "the killed restore is detected", || {
            let done = cluster.dfs(&[next, target]);
            match next {
                "save" => done.code() == 0,
                _ => done.failed().contains("completed an earlier `dfs restore`"),
            }
        });
        assert_eq!(names(mount.path()).len(), FILES, "{next}");
        assert_eq!(fs::metadata(mount.path()).unwrap().mode() & 0o7777, 0o711, "{next}");
    }
}

#[test]
fn shows_progress_on_terminal() {
    let saves = TempDir::new();
    let cluster = Cluster::start(1);
    cluster.dfs_input(&["put", "-", "/file"], &random_bytes(1, 32 << 20)).ok();
    for (command, expected) in [("save", " files, "), ("restore", " of 32.00 MiB, ")] {
        let (mut screen, program_end) = terminal();
        let reader = std::thread::spawn(move || {
            let mut shown = Vec::new();
            let _ = screen.read_to_end(&mut shown); // A pty reports EOF as EIO.
            String::from_utf8_lossy(&shown).into_owned()
        });
        let mut dfs = Command::new(program("dfs"));
        dfs.args(["--nodes", &cluster.addresses(), command, text(saves.path())]);
        dfs.env("TERM", "xterm").stdout(Stdio::null()).stderr(program_end);
        assert!(dfs.status().expect("dfs runs").success());
        drop(dfs); // Closes its copy of the slave.
        let shown = reader.join().unwrap();
        assert!(shown.contains(expected), "{shown:?}");
        cluster.dfs_ok(&["rm", "/file"]);
    }
}

#[test]
fn status_reports_last_and_overdue_saves() {
    let saves = TempDir::new();
    let cluster = Cluster::start(1);
    let target = saves.path().join("disk");
    assert_eq!(cluster.dfs_json(&["status"])["saves"], serde_json::json!([]));
    cluster.dfs_ok(&["save", "--every", "1h", text(&target)]);
    let status = cluster.dfs_json(&["status"]);
    let save = &status["saves"][0];
    assert_eq!((&save["path"], &save["every_seconds"]), (&"/".into(), &3600.into()), "{status}");
    assert!(save["target"].as_str().unwrap().ends_with(text(&target)), "{status}");
    assert_eq!(save["late"], false, "{status}");
    // Nothing else has changed, so the next save has nothing to write.
    let next = cluster.dfs_json(&["save", "--every", "1s", text(&target)]);
    assert_eq!(next["bytes_written"], 0, "{next}");
    wait_until(Duration::from_secs(60), "the next save is late", || {
        let status = cluster.dfs_json(&["status"]);
        status["problems"].as_array().unwrap().iter().any(|one| one["code"] == "SAVE_LATE")
    });
    fs::rename(&target, saves.path().join("unmounted")).unwrap();
    let refused = cluster.dfs(&["save", text(&target)]).failed();
    assert!(refused.contains("is the disk mounted?"), "{refused}");
}
