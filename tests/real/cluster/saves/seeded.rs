//! Random trees are saved, damaged, recovered, pruned and restored, in random order. Everything
//! that was saved must come back and behave as before, in nodes of the same size.
//!
//! `DFS_SEEDS=n` runs more seeds, starting at `DFS_SEEDS_FROM`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

use dfs_proto::random::Random;
use dfs_test_support::{
    Cluster, Mount, Options, TempDir, env_number, names, random_bytes, require, wait_until,
};

use super::random_tree::{
    EXEMPT, assert_same, await_link_counts, change, describe_all, describe_behavior, fill,
};
use super::{ALL, Fleet, TIMEOUT, largest_pack};

fn seeds() -> impl Iterator<Item = Random> {
    dfs_test_support::seeds(1..2).inspect(|seed| println!("DFS_SEED={seed}")).map(Random::new)
}

/// Each round continues in the cluster that the one before has restored. A single node has no
/// repair reserve that could hide a restore's waste.
#[test]
fn restores_by_hand_keep_files_snapshots_and_sharing() {
    require!(Fuse);
    let start =
        || Cluster::start_with(1, Options { unix: true, memory: "64MiB", ..Options::default() });
    for mut random in seeds() {
        let temp = TempDir::new();
        let saves = temp.path().to_str().unwrap();
        let mut cluster = start();
        for round in 0..3 {
            let mount = Mount::new(&cluster);
            let dfs = |line: &str| cluster.dfs(&Vec::from_iter(line.split(' ')));
            for _ in 0..2 {
                cluster.dfs_ok(&["save", saves, "--keep", "1"]);
                (0..25).for_each(|_| _ = change(mount.path(), &dfs, &mut random));
            }
            if round == 2 {
                fill(&mount.path().join("filler"), &mut random);
            }
            cluster.dfs_ok(&["sync"]);
            await_link_counts(mount.path());
            let expected = describe_all(mount.path());
            drop(mount);
            let used = |cluster: &Cluster| cluster.dfs_json(&["df"])["used"].as_u64().unwrap();
            let before = used(&cluster);
            let saved = cluster.dfs(&["save", saves, "--keep", "1"]).text();
            assert!(!saved.contains("may not fit"), "{saved}");
            let behavior = describe_behavior(Mount::new(&cluster).path());

            cluster = start();
            cluster.dfs_ok(&["restore", saves]);
            let after = used(&cluster);
            println!("round {round}: {} files, {before} bytes, then {after}", expected.len());
            assert!(after <= before + (256 << 10), "the restore has lost sharing");
            let restored = Mount::new(&cluster);
            assert_same(&expected, &describe_all(restored.path()));
            assert_same(&behavior, &describe_behavior(restored.path()));
            cluster.dfs_ok(&["fsck"]);
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// Files are written until `ENOSPC`, before a reboot.
    Fill,
    PowerFailure,
    /// Two machines fail, and the operator runs `dfs recover`.
    Recovery,
    /// A byte of a pack changes.
    Damage,
    /// The operator saves by hand with `--keep 1`, after exempting a save.
    Prune,
}

#[test]
fn savers_bring_everything_back() {
    require!(Fuse);
    for mut random in seeds() {
        let saver = "--memory 48MiB --saves $/a --save-every 300ms";
        let mut fleet = Fleet::start([saver, "--memory 48MiB", "--memory 48MiB"]);
        fleet.dfs(&format!("mkdir -p /{EXEMPT}/0")).ok();
        let mut events =
            [Event::Fill, Event::PowerFailure, Event::Recovery, Event::Damage, Event::Prune];
        events.sort_by_cached_key(|_| random.next());
        for event in events {
            println!("{event:?}");
            let writer = mount(&fleet, if random.chance(1, 2) { "-o compress" } else { "" });
            (0..20).for_each(|_| _ = change(writer.path(), &|line| fleet.dfs(line), &mut random));
            if let Event::Fill = event {
                fill(&writer.path().join("filler"), &mut random);
            }
            fleet.dfs("sync").ok();
            await_link_counts(writer.path());
            let expected = describe_all(writer.path());
            drop(writer);
            save_again(&fleet);
            let behavior = describe_behavior(mount(&fleet, "").path());

            happen(&mut fleet, event, &mut random);
            fleet.cut_power();
            fleet.boot(&ALL);
            fleet.await_status("the restore", |status| status["saver"]["restoring"] == false);
            let restored = mount(&fleet, "");
            assert_same(&expected, &describe_all(restored.path()));
            assert_same(&behavior, &describe_behavior(restored.path()));
            drop(restored);
            fleet.dfs("rm -rf /filler").ok();
        }
    }
}

/// Work, snapshots, killed mounts and restarts, with a disk of three times the capacity.
/// `DFS_STEPS` sets the number of cycles.
#[test]
fn no_save_fails_on_a_disk_of_the_advised_size() {
    require!(Fuse, Root);
    for mut random in seeds() {
        let mut fleet = Fleet::start(["--memory 48MiB"; 3]);
        let space: serde_json::Value =
            serde_json::from_str(&fleet.dfs("--json df").text()).unwrap();
        let capacity = space["capacity"].as_u64().unwrap() as usize;
        let disk = TempDir::new();
        let options = ["-t", "tmpfs", "-o", &format!("size={}", 3 * capacity), "tmpfs"];
        assert!(Command::new("mount").args(options).arg(disk.path()).status().unwrap().success());
        let directory = disk.path().join("dfs");
        fleet.options[0] += &format!(" --saves {}", directory.display());
        fleet.reboot();
        fleet.dfs("mkdir -p /results /jobs").ok();
        for cycle in 0..env_number("DFS_STEPS").unwrap_or(2) {
            let mut worker = mount(&fleet, "");
            let mut files = BTreeMap::new();
            let mut write = |path: String, length| {
                let bytes = random_bytes(random.next(), length);
                fs::write(worker.path().join(&path), &bytes).unwrap();
                File::open(worker.path().join(&path)).unwrap().sync_all().unwrap();
                files.insert(path, bytes);
            };
            for _ in 0..4 {
                (0..4).for_each(|part| write(format!("results/{part}"), capacity / 8));
                fleet.dfs("save --now").ok();
            }
            fleet.dfs(&format!("rm -rf /jobs/{0} /jobs/.snap/{0}", cycle % 3)).ok();
            fleet.dfs(&format!("snapshot /jobs {}", cycle % 3)).ok();
            fs::create_dir(worker.path().join(format!("jobs/{}", cycle % 3))).unwrap();
            (0..4).for_each(|part| write(format!("jobs/{}/{part}", cycle % 3), 30_000));
            worker.signal(libc::SIGKILL);
            worker.wait(TIMEOUT);
            let saved = fleet.dfs("save --now").text();
            assert!(!saved.contains("which"), "cycle {cycle}: {saved}");
            assert!(!fleet.node(0).log_text().contains("cannot save"), "cycle {cycle}");
            let saves = names(&directory.join("saves"));
            assert!(saves.len() <= 6, "cycle {cycle}: {saves:?}");
            fleet.reboot();
            for (path, bytes) in files {
                assert!(fleet.dfs(&format!("cat /{path}")).ok() == bytes, "cycle {cycle}: {path}");
            }
        }
        fleet.cut_power();
    }
}

fn happen(fleet: &mut Fleet, event: Event, random: &mut Random) {
    match event {
        Event::Fill | Event::PowerFailure => {}
        Event::Recovery => {
            let survivor = random.below(3) as usize;
            let failed = Vec::from_iter(ALL.into_iter().filter(|machine| *machine != survivor));
            failed.iter().for_each(|&machine| fleet.node(machine).kill());
            wait_until(TIMEOUT, "the recovery", || fleet.dfs("recover --yes").code() == 0);
            fleet.boot(&failed);
            // Enough to prune all saves from before.
            (0..7).for_each(|_| save_again(fleet));
        }
        Event::Damage => {
            let pack = File::options().write(true).open(largest_pack(&fleet.path("a"))).unwrap();
            pack.write_all_at(b"rot", random.below(pack.metadata().unwrap().len())).unwrap();
            wait_until(TIMEOUT, "an intact save", || {
                save_again(fleet);
                let newest = names(&fleet.path("a/saves")).into_iter().max().unwrap();
                fleet.dfs(&format!("restore --check $/a --save {newest}")).code() == 0
            });
        }
        Event::Prune => {
            let saves = fleet.path("a/saves");
            fs::copy(saves.join(names(&saves).into_iter().max().unwrap()), saves.join("kept"))
                .unwrap();
            save_again(fleet);
            fleet.dfs("save $/a --keep 1").ok();
            fleet.dfs("restore --check $/a --save kept").ok();
            fs::remove_file(saves.join("kept")).unwrap();
        }
    }
}

fn mount(fleet: &Fleet, options: &str) -> Mount {
    let nodes = fleet.addresses.join(",");
    let words = fleet.words(&format!("--secret-file $/secret --nodes {nodes} {options}"));
    Mount::with(&Vec::from_iter(words.iter().map(String::as_str)))
}

/// Makes a change that needs no space, and waits until it is saved.
fn save_again(fleet: &Fleet) {
    let number: u8 =
        fleet.dfs(&format!("ls /{EXEMPT}")).text().trim().trim_end_matches('/').parse().unwrap();
    fleet.dfs(&format!("mv /{EXEMPT}/{number} /{EXEMPT}/{}", 1 - number)).ok();
    fleet.await_saved();
}
