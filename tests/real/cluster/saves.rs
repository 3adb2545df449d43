//! Tests of `dfs-node --saves`: reboots and power failures of three machines, for which loopback
//! addresses stand.

mod liveness;
mod random_tree;
mod seeded;
mod sharing;
mod silent_mounts;

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::{
    CommandResult, Mount, Node, StartingNode, TempDir, command, compressible_bytes, dfs_with,
    free_port, http, names, random_bytes, require, run, wait_until, with_private_descriptors,
};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const ALL: [usize; 3] = [0, 1, 2];

struct Fleet {
    nodes: [Option<Node>; 3],
    addresses: [String; 3],
    /// Each machine's options. `$` stands for the temporary directory.
    options: [String; 3],
    temp: TempDir,
}

impl Fleet {
    /// Creates the directories `$/a`, `$/b` and `$/c`, and starts the machines. They have `--peers`
    /// unless their options say otherwise.
    fn start(options: [&str; 3]) -> Fleet {
        let mut fleet = Fleet::new(options);
        fleet.boot(&ALL);
        fleet.await_healthy();
        fleet
    }

    fn new(options: [&str; 3]) -> Fleet {
        // A group also takes the following port, so each fleet needs hosts of its own.
        let port = free_port();
        let network = format!("127.72.{}", port % 256);
        let fleet = Fleet {
            nodes: [None, None, None],
            addresses: [1, 2, 3].map(|host| format!("{network}.{host}:{port}")),
            options: options.map(String::from),
            temp: TempDir::new(),
        };
        ["a", "b", "c"].iter().for_each(|name| fs::create_dir(fleet.path(name)).unwrap());
        dfs_with("a", &["keygen", fleet.path("secret").to_str().unwrap()], None).ok();
        fleet
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    fn words(&self, line: &str) -> Vec<String> {
        let word = |word: &str| word.replace('$', self.temp.path().to_str().unwrap());
        line.split_whitespace().map(word).collect()
    }

    fn boot(&mut self, machines: &[usize]) {
        let spawn = |&machine: &usize| {
            let mut line = self.options[machine].replace("ALL", &self.addresses.join(","));
            line += &format!(" --listen {} --secret-file $/secret", self.addresses[machine]);
            if !line.contains("--join") && !line.contains("--bootstrap") {
                line += &format!(" --peers {}", self.addresses.join(","));
            }
            if !line.contains("--memory") {
                line += " --memory 192MiB";
            }
            let words = self.words(&(line + " --linger 100ms --http 127.0.0.1:0"));
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            StartingNode::spawn(&words, &self.path(&format!("{machine}.log")))
        };
        let starting: Vec<StartingNode> = machines.iter().map(spawn).collect();
        for (machine, node) in machines.iter().zip(starting) {
            self.nodes[*machine] = Some(node.ready());
        }
    }

    fn node(&mut self, machine: usize) -> &mut Node {
        self.nodes[machine].as_mut().unwrap()
    }

    fn signal(&mut self, machines: &[usize]) {
        machines.iter().for_each(|&machine| self.node(machine).signal(libc::SIGTERM));
    }

    fn await_exit(&mut self, machines: &[usize]) {
        machines.iter().for_each(|&machine| assert!(self.node(machine).wait(TIMEOUT).success()));
    }

    fn stop(&mut self, machines: &[usize]) {
        self.signal(machines);
        self.await_exit(machines);
    }

    fn cut_power(&mut self) {
        self.nodes.iter_mut().flatten().for_each(Node::kill);
    }

    fn dfs(&self, line: &str) -> CommandResult {
        let words = self.words(&format!("--secret-file $/secret {line}"));
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        dfs_with(&self.addresses.join(","), &words, None)
    }

    fn await_status(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        wait_until(TIMEOUT, what, || {
            status = serde_json::from_str(&self.dfs("--json status").stdout()).unwrap_or_default();
            condition(&status)
        });
        status
    }

    fn await_healthy(&self) {
        self.await_status("a healthy cluster", |status| status["health"] == "healthy");
    }

    fn await_saved(&self) {
        self.await_status("a save", |status| status["saver"]["unsaved_changes"] == false);
    }

    fn await_problem(&self, code: &str, text: &str) {
        self.await_status(&format!("{code}: {text}"), |status| {
            let mut problems = status["problems"].as_array().into_iter().flatten();
            problems.any(|it| it["code"] == code && it["text"].as_str().unwrap().contains(text))
        });
    }

    fn await_log(&mut self, machines: &[usize], text: &str) {
        wait_until(TIMEOUT, text, || {
            machines.iter().any(|&machine| self.node(machine).log_text().contains(text))
        });
    }

    fn put(&self, name: &str, length: usize) {
        self.temp.file(name, &random_bytes(name.len() as u64, length));
        self.dfs(&format!("put $/{name} /{name}")).ok();
    }

    /// Asserts that the root has exactly these files, which were [`Fleet::put`].
    fn assert_files(&self, names: &[&str]) {
        assert_eq!(Vec::from_iter(self.dfs("ls").text().split_whitespace()), names);
        for name in names {
            assert!(self.dfs(&format!("cat /{name}")).ok() == fs::read(self.path(name)).unwrap());
        }
    }

    /// Exchanges `$/a` and `$/b`, as if a disk were mounted or unmounted at `$/a`.
    fn swap_disk(&self) {
        let [a, b] = ["a", "b"].map(|name| self.path(name));
        renameat2(AT_FDCWD, &a, AT_FDCWD, &b, RenameFlags::RENAME_EXCHANGE).unwrap();
    }

    fn newest_manifest(&self, directory: &str) -> PathBuf {
        let saves = self.path(directory).join("saves");
        saves.join(names(&saves).into_iter().max().unwrap())
    }

    /// Saves until `$/a` has a later name than `$/b`. Quick saves have names ahead of the clock.
    fn save_past_other_disk(&self) {
        wait_until(TIMEOUT, "a later save", || {
            self.dfs("save --now").ok();
            self.newest_manifest("a").file_name() > self.newest_manifest("b").file_name()
        });
    }

    /// Saves, and runs the task with which a standby copies that save from `$/a` to `directory`.
    fn save_and_copy(&self, directory: &str) {
        self.dfs("save --now").ok();
        let manifest = self.newest_manifest("a");
        let save: Value = serde_json::from_slice(&fs::read(&manifest).unwrap()).unwrap();
        let [id, series] = ["cluster", "series"]
            .map(|key| u128::from_str_radix(save[key].as_str().unwrap(), 16).unwrap());
        let name = manifest.file_name().unwrap().display();
        let task = format!(r#"{{"Copy":{{"name":"{name}","cluster":{id},"series":{series}}}}}"#);
        let order = format!(r#"{{"task":{task},"cluster":{id},"version":0,"index":0,"wanted":0}}"#);
        self.dfs(&format!("save-task {directory} {order}")).ok();
    }

    fn reboot(&mut self) {
        self.cut_power();
        self.boot(&ALL);
    }

    fn assert_closed(&mut self, reason: &str) {
        let refused = self.dfs("--op-timeout 300ms ls");
        assert!(refused.code() == 1 && refused.stderr().contains(reason), "{}", refused.stderr());
        for machine in ALL {
            let (code, _, body) =
                http::get(&http::http_address(self.node(machine)), "/readyz", &[]);
            assert!(code == 503 && body.contains("restored"), "{code} {body}");
        }
    }
}

fn largest_pack(directory: &Path) -> PathBuf {
    let entries = |path: PathBuf| fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    let packs = entries(directory.join("packs")).flat_map(entries);
    packs.max_by_key(|path| path.metadata().unwrap().len()).unwrap()
}

fn damage(directory: &Path) {
    let pack = File::options().write(true).open(largest_pack(directory)).unwrap();
    pack.write_all_at(b"rot!", 100_000).unwrap();
}

#[test]
fn reboots_keep_every_synced_file() {
    let mut fleet = Fleet::start(["", "--saves $/a --count 2", ""]);
    fleet.put("large", 3 << 20);
    fleet.put("small", 10);
    fleet.stop(&ALL);
    fleet.boot(&ALL);
    fleet.assert_files(&["large", "small"]);
    // A cluster that was emptied on purpose stays empty.
    fleet.dfs("rm /large /small").ok();
    fleet.dfs("shutdown").ok();
    fleet.await_exit(&ALL);
    fleet.boot(&ALL);
    fleet.assert_files(&[]);
}

#[test]
fn a_single_machine_keeps_its_files_and_six_saves() {
    let mut fleet = Fleet::new(["--bootstrap --count 2 --saves $/a", "", ""]);
    let files = ["1", "22", "333", "4444"];
    for (count, name) in files.iter().enumerate() {
        fleet.boot(&[0]);
        fleet.assert_files(&files[..count]);
        fleet.put(name, 100_000);
        fleet.stop(&[0]);
    }
    assert_eq!(names(&fleet.path("a/saves")).len(), 6);
}

#[test]
fn a_second_power_failure_during_the_restore_loses_nothing() {
    let mut fleet = Fleet::start(["", "", "--saves $/a --save-every 200ms"]);
    fleet.put("large", 20 << 20);
    fleet.put("small", 10);
    fleet.await_saved();
    fleet.cut_power();
    let saves = names(&fleet.path("a/saves"));
    let options = fleet.options.clone();
    fleet.options.iter_mut().for_each(|options| *options += " --rate 1MiB");
    fleet.boot(&ALL);
    let status = fleet.await_status("progress", |status| {
        status["saver"]["progress"]["total_bytes"] == (20 << 20) + 10
    });
    assert_eq!(status["problems"][0]["code"], "RESTORING");
    fleet.assert_closed("% of the data");
    fleet.cut_power();
    assert_eq!(names(&fleet.path("a/saves")), saves);
    fleet.options = options;
    fleet.boot(&ALL);
    fleet.assert_files(&["large", "small"]);
}

#[test]
fn an_unusable_save_stops_the_cluster_until_it_is_fixed() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("file", 1 << 20);
    fleet.stop(&ALL);
    let saves = names(&fleet.path("a/saves"));
    let manifest = fleet.path("a/saves").join(saves.iter().max().unwrap());
    let pack = largest_pack(&fleet.path("a"));
    let [good_manifest, good_pack] = [&manifest, &pack].map(|path| fs::read(path).unwrap());
    fs::write(&manifest, "{").unwrap();
    fs::write(&pack, vec![7; good_pack.len()]).unwrap();
    fs::rename(fleet.path("a"), fleet.path("away")).unwrap();
    fleet.boot(&ALL);
    fleet.await_problem("RESTORE_FAILED", "mount its disk");
    fleet.assert_closed("mount its disk");
    fs::rename(fleet.path("away"), fleet.path("a")).unwrap();
    fleet.await_problem("RESTORE_FAILED", "is damaged (EOF");
    fs::write(&manifest, good_manifest).unwrap();
    fleet.await_problem("RESTORE_FAILED", "nothing was restored");
    fleet.assert_closed("--partial");
    // Such a cluster stops without a save.
    fleet.stop(&ALL);
    assert_eq!(names(&fleet.path("a/saves")), saves);
    fs::write(&pack, good_pack).unwrap();
    // Packs without a manifest are not a first start.
    let move_saves = |from: &Path, to: &Path| {
        saves.iter().for_each(|name| fs::rename(from.join(name), to.join(name)).unwrap());
    };
    let (home, elsewhere) = (fleet.path("a/saves"), fleet.path("b"));
    move_saves(&home, &elsewhere);
    fleet.boot(&ALL);
    fleet.await_problem("RESTORE_FAILED", "has saved data");
    move_saves(&elsewhere, &home);
    fleet.assert_files(&["file"]);
}

#[test]
fn a_save_that_is_too_large_can_be_restored_in_part() {
    let mut fleet = Fleet::new(["--bootstrap --saves $/a", "", ""]);
    fleet.boot(&[0]);
    fleet.temp.file("zipped", &compressible_bytes(1, 48 << 20, 200));
    fleet.dfs("put --compress $/zipped /zipped").ok();
    fleet.await_status("compression", |_| fleet.dfs("df").stdout().contains("SAVED"));
    fleet.stop(&[0]);
    let large = fleet.options[0].clone();
    let small = large.clone() + " --memory 64MiB";
    fleet.options[0] = small.clone();
    fleet.boot(&[0]);
    fleet.assert_files(&["zipped"]);
    fleet.stop(&[0]);
    fleet.options[0] = large;
    fleet.boot(&[0]);
    fleet.dfs("rm /zipped").ok();
    fleet.put("large", 48 << 20);
    fleet.put("small", 10);
    fleet.stop(&[0]);
    fleet.options[0] = small;
    fleet.boot(&[0]);
    fleet.await_problem("RESTORE_FAILED", "start more nodes");
    fleet.dfs("restore $/a /small").ok();
    fleet.assert_files(&["small"]);
}

#[test]
fn a_failing_final_save_keeps_the_files() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.await_saved();
    fleet.put("file", 100_000);
    fs::rename(fleet.path("a"), fleet.path("away")).unwrap();
    fleet.signal(&ALL);
    fleet.await_problem("SAVE_FAILED", "mount its disk");
    fleet.await_log(&ALL, "cannot stop yet: the files are not saved");
    fleet.assert_files(&["file"]);
    fs::rename(fleet.path("away"), fleet.path("a")).unwrap();
    fleet.await_exit(&ALL);
    fleet.boot(&ALL);
    fleet.assert_files(&["file"]);

    fleet.await_saved();
    fleet.put("unsaved", 10);
    fs::rename(fleet.path("a"), fleet.path("away")).unwrap();
    let refused = fleet.dfs("shutdown");
    assert!(refused.code() == 1 && refused.stderr().contains("--no-save"), "{}", refused.stderr());
    fleet.assert_files(&["file", "unsaved"]);
    fleet.dfs("shutdown --no-save").ok();
    fleet.await_exit(&ALL);
}

#[test]
fn the_last_holders_wait_for_the_saver_only_with_unsaved_files() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("early", 100_000);
    fleet.stop(&[0]);
    fleet.assert_files(&["early"]);
    fleet.stop(&[1, 2]);
    fleet.boot(&ALL);
    fleet.await_healthy();
    fleet.stop(&[0]);
    fleet.put("late", 200_000);
    fleet.await_problem("SAVE_FAILED", "has unsaved changes");
    assert!(fleet.dfs("shutdown").stderr().contains("--no-save"));
    fleet.signal(&[1, 2]);
    fleet.await_log(&[1, 2], "cannot stop yet: the files are not saved");
    fleet.boot(&[0]);
    fleet.await_saved();
    fleet.cut_power();
    fleet.boot(&ALL);
    fleet.assert_files(&["early", "late"]);
}

#[test]
fn several_savers_take_over_and_restore_the_newest_save() {
    for directories in [["a", "b", "c"], ["a"; 3]] {
        let options = directories.map(|name| format!("--saves $/{name}"));
        let mut fleet = Fleet::start(options.each_ref().map(String::as_str));
        fleet.put("early", 100_000);
        let status = fleet.await_status("a saver", |status| status["saver"]["restoring"] == false);
        let is_first = |machine: &usize| status["saver"]["address"] == *fleet.addresses[*machine];
        let (first, others): (Vec<usize>, Vec<usize>) = ALL.into_iter().partition(is_first);
        fleet.stop(&first);
        fleet.put("late", 200_000);
        fleet.stop(&others);
        fleet.boot(&ALL);
        fleet.assert_files(&["early", "late"]);
    }
}

#[test]
fn a_saver_that_joins_late_does_not_save_over_its_files() {
    let mut fleet =
        Fleet::start(["--bootstrap --one-release", "--join ALL", "--join ALL --saves $/a"]);
    fleet.put("file", 100_000);
    fleet.put("other", 10);
    fleet.stop(&ALL);
    let saves = names(&fleet.path("a/saves"));
    fleet.boot(&[0, 1]);
    fleet.dfs("mkdir /other").ok();
    fleet.put("pid", 5);
    fleet.boot(&[2]);
    fleet.await_problem("RESTORE_FAILED", "/other: exists");
    assert_eq!(names(&fleet.path("a/saves")), saves);
    fleet.dfs("rm -r /other").ok();
    fleet.await_healthy();
    fleet.assert_files(&["file", "other", "pid"]);
}

/// The saver does not find its cluster at first, so it forms another and restores the last save.
#[test]
fn a_restored_cluster_without_changes_yields_to_the_running_one() {
    let mut fleet = Fleet::start(["--bootstrap --saves $/a", "--join ALL", "--join ALL"]);
    fleet.put("old", 100_000);
    fleet.stop(&[0]);
    fleet.put("new", 10);
    let saves = names(&fleet.path("a/saves"));
    [1, 2].iter().for_each(|&machine| fleet.node(machine).pause());
    fleet.boot(&[0]);
    fleet.await_log(&[0], "the files are in place");
    assert_eq!(names(&fleet.path("a/saves")), saves);
    [1, 2].iter().for_each(|&machine| fleet.node(machine).resume());
    fleet.await_status("one cluster", |status| {
        status["health"] == "healthy" && status["saver"]["unsaved_changes"] == false
    });
    fleet.cut_power();
    fleet.boot(&ALL);
    fleet.assert_files(&["new", "old"]);
}

#[test]
fn lost_data_does_not_stop_the_saves() {
    let mut fleet = Fleet::start(["--saves $/a --replicas 1", "--replicas 1", "--replicas 1"]);
    fleet.put("changed", 100_000);
    fleet.stop(&[0]);
    fleet.boot(&[0]);
    // The next periodic save is ten minutes away.
    fleet.await_log(&[0], "saved the files");
    fleet.temp.file("large", &random_bytes(1, 32 << 20));
    fleet.dfs("put $/large /changed").ok();
    fleet.dfs("put $/large /new").ok();
    fleet.put("intact", 10);
    fleet.node(2).kill();
    fleet.boot(&[2]);
    fleet.await_problem("DATA_LOST", "no live replica");
    fleet.stop(&ALL);
    fleet.boot(&ALL);
    fleet.assert_files(&["changed", "intact"]);
    assert!(fleet.dfs("status").text().contains("old), which "));
}

#[test]
fn lost_data_heals_from_the_save_after_a_recovery() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("file", (24 << 20) + 5);
    fleet.dfs("save --now").ok();
    fleet.await_status("no surplus replicas", super::is_placed_by_hash);
    [0, 1].iter().for_each(|&machine| fleet.node(machine).kill());
    fleet.await_problem("NO_LEADER", "old), from which it puts lost data back");
    wait_until(TIMEOUT, "the recovery", || fleet.dfs("recover --yes").code() == 0);
    fleet.await_status("lost chunks", |status| status["repair"]["lost_chunks"].as_u64() > Some(0));
    fleet.boot(&[0, 1]);
    fleet.await_healthy();
    fleet.assert_files(&["file"]);
    fleet.dfs("fsck").ok();
}

#[test]
fn a_full_cluster_heals() {
    let mut fleet = Fleet::new(["--bootstrap --saves $/a --memory 32MiB --debug-faults", "", ""]);
    fleet.boot(&[0]);
    fleet.await_saved();
    fleet.put("file", 100_000);
    let mut seeds = 100..;
    for length in [1 << 20, 128 << 10, 16 << 10, 2 << 10, 0] {
        seeds.find(|seed| {
            fleet.temp.file("filler", &random_bytes(*seed, length));
            fleet.dfs(&format!("put $/filler /{seed}")).code() != 0
        });
    }
    (0..100).find(|name| fleet.dfs(&format!("mkdir /{name}")).code() != 0).unwrap();
    fleet.dfs("save --now").ok();
    let located: Value = serde_json::from_str(&fleet.dfs("--json locate /file").text()).unwrap();
    fleet.dfs(&format!("debug drop {}", located["extents"][0]["chunk"].as_str().unwrap())).ok();
    wait_until(TIMEOUT, "healing", || fleet.dfs("--op-timeout 2s cat /file").code() == 0);
}

#[test]
fn a_save_that_a_restore_passed_over_is_kept_and_reported() {
    let mut fleet = Fleet::start(["--saves $/a --save-keep 2", "", ""]);
    fleet.put("file", 10);
    fleet.dfs("save --now").ok();
    let copy = |fleet: &Fleet, line| {
        assert!(
            std::process::Command::new("cp").args(fleet.words(line)).status().unwrap().success()
        );
    };
    copy(&fleet, "-aT $/a $/b");
    fleet.put("precious", 10);
    fleet.dfs("save --now").ok();
    fleet.cut_power();
    fleet.options[0] = "--saves $/b --save-keep 1".into();
    fleet.boot(&ALL);
    fleet.put("new", 10);
    let newest = |directory| names(&fleet.path(directory)).into_iter().max();
    while newest("b/saves") <= newest("a/saves") {
        fleet.dfs("save --now").ok();
    }
    copy(&fleet, "-aT $/a $/b");
    fleet.dfs("save --now").ok();
    fleet.dfs("restore --check $/b /precious").ok();
    fleet.await_problem("SAVE_LATE", "never restored");
}

#[test]
fn a_standbys_copy_is_kept_only_if_a_restore_passed_over_its_original() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("file", 10);
    fleet.save_and_copy("$/c");
    let restored = fleet.newest_manifest("a");
    fleet.put("precious", 10);
    fleet.save_and_copy("$/b");
    fleet.cut_power();
    while fleet.newest_manifest("a") != restored {
        fs::remove_file(fleet.newest_manifest("a")).unwrap();
    }
    fleet.boot(&ALL);
    fleet.assert_files(&["file"]);
    fleet.save_past_other_disk();
    fleet.reboot();
    fleet.await_healthy();
    (0..6).for_each(|_| fleet.save_and_copy("$/b"));
    fleet.dfs("restore $/b /precious").ok();
    fleet.save_and_copy("$/c");
    let is_marked = |saves| names(&fleet.path(saves)).iter().any(|it| it.ends_with(".unrestored"));
    assert!(is_marked("b/saves") && !is_marked("c/saves"));
}

#[test]
fn saves_on_request_are_scrubbed_and_pruned() {
    let mut fleet = Fleet::start(["--saves $/a --save-keep 2", "", ""]);
    assert!(fleet.dfs("status").text().contains("restored nothing"));
    fleet.put("file", 1 << 20);
    fleet.dfs("save --now").ok();
    fleet.dfs("snapshot / monday").ok();
    fleet.await_status("a change", |status| status["saver"]["unsaved_changes"] == true);
    fs::rename(fleet.path("a"), fleet.path("away")).unwrap();
    assert!(fleet.dfs("save --now").stderr().contains("mount its disk"));
    damage(&fleet.path("away"));
    fs::rename(fleet.path("away"), fleet.path("a")).unwrap();
    let saved: Value = serde_json::from_str(&fleet.dfs("--json save --now").text()).unwrap();
    assert_eq!(names(&fleet.path("a/saves")).len(), 2);
    fleet.cut_power();
    fleet.boot(&ALL);
    fleet.assert_files(&["file"]);
    let line = format!("restored save {} (", saved["save"].as_str().unwrap());
    assert!(fleet.dfs("status").text().contains(&line));
}

#[test]
fn one_save_repairs_all_damaged_packs() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    let files = ["f", "ff", "fff", "ffff"]; // The length of a name selects the content.
    for file in files {
        fleet.put(file, 200_000);
        fleet.dfs("save --now").ok();
    }
    let entries = |path: PathBuf| fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    for path in entries(fleet.path("a/packs")).flat_map(entries) {
        let file = File::options().write(true).open(path).unwrap();
        if file.metadata().unwrap().len() >= 200_000 {
            file.write_all_at(b"rot!", 100_000).unwrap();
        }
    }
    fleet.dfs("save --now").ok();
    fleet.dfs("restore --check $/a").ok();
    fleet.reboot();
    fleet.assert_files(&files);
}

#[test]
fn a_manifest_that_names_a_wrong_list_is_replaced() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("file", 100_000);
    fleet.dfs("save --now").ok();
    let path = fleet.newest_manifest("a");
    let mut manifest: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    manifest["names"][0] = "0".repeat(64).into();
    fs::write(&path, manifest.to_string()).unwrap();
    // The saver does this once a minute.
    let order = r#"{"task":"Inspect","cluster":1,"version":1,"index":1,"wanted":0}"#;
    let output = fleet.dfs(&format!("save-task $/a {order}")).text();
    assert!(output.contains(r#""is_damaged":true"#), "{output}");
    fleet.dfs("save --now").ok();
    fleet.reboot();
    fleet.assert_files(&["file"]);
}

#[test]
fn either_disk_brings_the_files_back_and_refills_the_other() {
    let mut fleet = Fleet::start(["--saves $/a", "--saves $/b", ""]);
    fleet.put("file", 1 << 20);
    let replace =
        |path: &Path| fs::remove_dir_all(path).and_then(|()| fs::create_dir(path)).unwrap();
    for (disk, lose) in [("a", replace as fn(&Path)), ("b", damage), ("a", damage)] {
        fleet.dfs("shutdown").ok();
        fleet.await_exit(&ALL);
        lose(&fleet.path(disk));
        fleet.boot(&ALL);
        fleet.assert_files(&["file"]);
        wait_until(TIMEOUT, "a copy", || {
            fleet.dfs(&format!("restore --check $/{disk}")).code() == 0
        });
        fleet.await_healthy();
    }
}

#[test]
fn a_copy_keeps_the_files_that_a_restore_by_hand_left_out() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("damaged", 1 << 20);
    fleet.put("urgent", 10);
    fleet.put("later", 10);
    fleet.dfs("save --now").ok();
    fleet.cut_power();
    damage(&fleet.path("a"));
    // `$/b` stands for a standby's directory, whose task would race with the saver's first save.
    let copied = std::process::Command::new("cp").args(fleet.words("-aT $/a $/b")).status();
    assert!(copied.unwrap().success());
    let name = names(&fleet.path("b/saves")).into_iter().max().unwrap();
    fleet.boot(&ALL);
    fleet.await_problem("RESTORE_FAILED", "damaged");
    wait_until(TIMEOUT, "the restore", || fleet.dfs("restore $/a /urgent").code() == 0);
    let status = fleet.await_status("a healthy cluster", |status| status["health"] == "healthy");
    let id = u128::from_str_radix(status["cluster"].as_str().unwrap(), 16).unwrap();
    let task = format!(r#"{{"Copy":{{"name":"{name}","cluster":{id},"series":{id}}}}}"#);
    let order = format!(r#"{{"task":{task},"cluster":{id},"version":0,"index":0,"wanted":0}}"#);
    let output = fleet.dfs(&format!("save-task $/b {order}")).stdout();
    assert!(output.contains(r#""is_copy":true"#), "{output}");
    fleet.dfs("restore $/b /later").ok();
    fleet.assert_files(&["later", "urgent"]);
}

#[test]
fn emptying_the_directory_starts_an_empty_cluster() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("old", 10);
    fleet.stop(&ALL);
    for entry in fs::read_dir(fleet.path("a")).unwrap() {
        let path = entry.unwrap().path();
        fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
    }
    fleet.boot(&ALL);
    fleet.put("new", 10);
    fleet.assert_files(&["new"]);
}

#[test]
fn a_disk_that_is_mounted_late_is_restored() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("file", 100_000);
    fleet.dfs("save --now").ok();
    fleet.cut_power();
    fleet.swap_disk();
    fleet.boot(&ALL);
    fleet.await_problem("RESTORE_FAILED", "has had saves, but is empty");
    fs::remove_file(fleet.path(".a.dfs-saves")).unwrap();
    fleet.put("new", 10);
    fleet.save_past_other_disk();
    fleet.swap_disk();
    fleet.dfs("save --now").ok();
    fleet.assert_files(&["file", "new"]);
}

#[test]
fn a_disk_that_missed_two_boots_is_reported_and_keeps_its_save() {
    for has_old_save_beneath in [false, true] {
        let mut fleet = Fleet::start(["--saves $/a --save-keep 1", "", ""]);
        if has_old_save_beneath {
            fleet.stop(&ALL);
            let copied = std::process::Command::new("cp").args(fleet.words("-aT $/a $/b")).status();
            assert!(copied.unwrap().success());
            fleet.boot(&ALL);
        }
        fleet.put("precious", 100_000);
        fleet.stop(&ALL);
        fleet.swap_disk();
        fs::remove_file(fleet.path(".a.dfs-saves")).unwrap();
        fleet.boot(&ALL);
        fleet.put("new", 10);
        fleet.save_past_other_disk();
        fleet.reboot();
        fleet.await_healthy();
        fleet.swap_disk();
        assert!(fleet.dfs("save --now").text().contains("never restored"));
        fleet.reboot();
        fleet.await_problem("SAVE_LATE", "never restored");
        fleet.dfs("restore $/a /precious").ok();
        fleet.assert_files(&["new", "precious"]);
        let saves = fleet.path("a/saves");
        let marked = names(&saves).into_iter().find(|name| name.ends_with(".unrestored"));
        fs::remove_file(saves.join(marked.unwrap())).unwrap();
        fleet.dfs("save --now").ok();
        fleet.await_healthy();
    }
}

#[test]
fn a_late_disk_with_a_newer_save_is_reported_without_any_change() {
    let mut fleet = Fleet::start(["--saves $/a --save-every 1s", "", ""]);
    fleet.stop(&ALL);
    let copied = std::process::Command::new("cp").args(fleet.words("-aT $/a $/b")).status();
    assert!(copied.unwrap().success());
    fleet.boot(&ALL);
    fleet.put("file", 10);
    fleet.stop(&ALL);
    fleet.swap_disk();
    fleet.boot(&ALL);
    fleet.await_healthy();
    fleet.swap_disk();
    fleet.await_status("a warning", |it| it["problems"].to_string().contains("mounted late"));
    fleet.dfs("shutdown --no-save").ok();
    fleet.await_exit(&ALL);
    fleet.boot(&ALL);
    fleet.assert_files(&["file"]);
}

#[test]
fn a_truncated_manifest_is_restored_from_the_other_disk() {
    let mut fleet = Fleet::start(["--saves $/a", "--saves $/b", ""]);
    fleet.put("file", 100_000);
    fleet.dfs("shutdown").ok();
    fleet.await_exit(&ALL);
    fs::write(fleet.newest_manifest("a"), "{").unwrap();
    fleet.boot(&ALL);
    fleet.assert_files(&["file"]);
    wait_until(TIMEOUT, "a copy", || fleet.dfs("restore --check $/a").code() == 0);
}

#[test]
fn the_last_complete_save_outlives_the_restore_of_a_flawed_one() {
    for flaw in [r#""flaw":"was read from the live tree""#, r#""flaw":"lacks","left_out":1"#] {
        let mut fleet = Fleet::start(["--saves $/a --save-keep 2", "", ""]);
        fleet.put("missed", 100_000);
        fleet.dfs("save --now").ok();
        fleet.dfs("rm /missed").ok();
        fleet.dfs("save --now").ok();
        fleet.cut_power();
        let manifest = fleet.newest_manifest("a");
        let text = fs::read_to_string(&manifest).unwrap();
        fs::write(manifest, format!("{{{flaw},{}", &text[1..])).unwrap();
        fleet.boot(&ALL);
        fleet.assert_files(&[]);
        (0..3).for_each(|_| _ = fleet.dfs("save --now").ok());
        assert_eq!(names(&fleet.path("a/saves")).len(), 3, "only that one stays");
        fleet.dfs("restore $/a /missed").ok();
    }
}

#[test]
fn a_failed_heal_is_retried_before_the_next_save() {
    let mut fleet = Fleet::new(["--bootstrap --saves $/a --debug-faults", "", ""]);
    fleet.boot(&[0]);
    fleet.put("file", 100_000);
    fleet.dfs("save --now").ok();
    // The saver needs this name.
    fleet.dfs("mkdir /.dfs-put-heal").ok();
    let located: Value = serde_json::from_str(&fleet.dfs("--json locate /file").text()).unwrap();
    fleet.dfs(&format!("debug drop {}", located["extents"][0]["chunk"].as_str().unwrap())).ok();
    // Only a read notices the loss.
    fleet.dfs("--op-timeout 2s cat /file").failed();
    fleet.await_log(&[0], "could not be used to put lost data back");
    fleet.dfs("rm -r /.dfs-put-heal").ok();
    fleet.await_status("healing", |status| status["repair"]["lost_chunks"] == 0);
    fleet.assert_files(&["file"]);
}

#[test]
fn a_mount_that_crashed_before_the_restore_can_be_replaced() {
    require!(Fuse);
    with_private_descriptors(|| {
        let mut fleet = Fleet::start(["--saves $/a", "", ""]);
        let nodes = fleet.addresses.join(",");
        let words = fleet.words(&format!("--replace --secret-file $/secret --nodes {nodes}"));
        let arguments = Vec::from_iter(words.iter().map(String::as_str));
        let mut crashed = Mount::with(&arguments);
        let root = crashed.path().to_path_buf();
        let open = |name| File::options().read(true).write(true).open(root.join(name)).unwrap();
        let all = ["z", "y", "x"];
        all.iter().for_each(|name| fs::write(root.join(name), name).unwrap());
        let stale = all.map(open);
        stale.iter().for_each(|file| file.sync_all().unwrap());
        fleet.dfs("save --now").ok();
        crashed.signal(libc::SIGKILL);
        crashed.wait(TIMEOUT);
        fleet.reboot();
        fleet.await_healthy();
        // Other addresses may be a mistake.
        let other = [&arguments[..4], &[&fleet.addresses[0], root.to_str().unwrap()]].concat();
        assert!(run("dfs-mount", &other, None).failed().contains("umount -l"));
        let mut successors = Vec::new();
        for _ in 0..2 {
            successors.push(Mount::at(&root, &arguments));
            let fresh = all.map(open);
            for file in &stale {
                assert!(file.write_all_at(b"!", 0).is_err() && file.set_len(0).is_err());
            }
            assert_eq!(fresh.map(|file| std::io::read_to_string(file).unwrap()), all);
            assert_eq!(names(&root), ["x", "y", "z"]);
        }
    });
}

#[test]
fn a_hung_save_gives_way_to_writers() {
    let fleet = Fleet::start(["--saves $/a --memory 64MiB", "--memory 64MiB", "--memory 64MiB"]);
    fleet.put("first", 24 << 20);
    // The save has its snapshot when it blocks on this index.
    fs::create_dir_all(fleet.path("a/packs/00")).unwrap();
    let stall = fleet.path(&format!("a/packs/00/{:064}.list", 0));
    nix::unistd::mkfifo(&stall, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::thread::scope(|scope| {
        let save = scope.spawn(|| fleet.dfs("save --now"));
        let writer = File::options().write(true).open(&stall).unwrap();
        fs::remove_file(&stall).unwrap();
        fleet.dfs("rm /first").ok();
        fleet.put("second", 24 << 20);
        fleet.await_problem("SAVE_LATE", "writers needed the space");
        drop(writer);
        save.join().unwrap().ok();
    });
    fleet.await_healthy();
    fleet.dfs("restore --check $/a /second").ok();
}

#[test]
fn a_shutdown_outwaits_a_slow_save() {
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.await_saved();
    fleet.put("file", 10);
    // The save blocks when it reads this manifest.
    let stall = fleet.path("a/saves/2020-01-01T000000Z");
    nix::unistd::mkfifo(&stall, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::thread::scope(|scope| {
        let shutdown = scope.spawn(|| fleet.dfs("--op-timeout 2s shutdown"));
        // Other commands with this timeout would have given up by then.
        let started = Instant::now();
        wait_until(TIMEOUT, "a timeout", || started.elapsed() > Duration::from_secs(3));
        assert!(!shutdown.is_finished());
        let writer = File::options().read(true).write(true).open(&stall).unwrap();
        fs::remove_file(&stall).unwrap();
        drop(writer);
        shutdown.join().unwrap().ok();
    });
    fleet.await_exit(&ALL);
    fleet.boot(&ALL);
    fleet.assert_files(&["file"]);
}

#[test]
fn a_tree_whose_snapshot_does_not_fit_is_saved() {
    const FILES: usize = 26_000;
    let fleet = Fleet::start(["--memory 34MiB"; 3]);
    fs::create_dir(fleet.path("b/files")).unwrap();
    (0..1000).for_each(|name| _ = fleet.temp.file(&format!("b/files/{name:0200}"), b""));
    (0..FILES / 1000).for_each(|copy| _ = fleet.dfs(&format!("put -r $/b/files /{copy}")).ok());
    let saved: Value = serde_json::from_str(&fleet.dfs("--json save $/c").text()).unwrap();
    assert_eq!((&saved["instant"], &saved["files"]), (&false.into(), &FILES.into()));
}

#[test]
fn a_standby_saver_reports_its_missing_directory() {
    let mut fleet = Fleet::new(["--saves $/a --save-every 1s", "--saves $/b --save-every 1s", ""]);
    fleet.boot(&ALL);
    let status = fleet.await_status("a save", |status| status["saver"]["last_save"].is_string());
    let standby = if status["saver"]["address"] == *fleet.addresses[0] { "b" } else { "a" };
    fs::rename(fleet.path(standby), fleet.path("away")).unwrap();
    fleet.await_problem("SAVE_FAILED", "cannot read its saves");
    fs::rename(fleet.path("away"), fleet.path(standby)).unwrap();
    fleet.await_healthy();
}

#[test]
fn the_setting_can_be_added_and_removed_in_a_running_cluster() {
    let mut fleet = Fleet::start([""; 3]);
    fleet.put("file", 100_000);
    for (options, is_saved) in [("--saves $/a", true), ("", false)] {
        fleet.stop(&[0]);
        fleet.options[0] = options.into();
        fleet.boot(&[0]);
        fleet.await_status("the new setting", |status| {
            status["health"] == "healthy" && status["saver"]["last_save"].is_string() == is_saved
        });
        fleet.assert_files(&["file"]);
    }
    fleet.put("unsaved", 10);
    fleet.stop(&ALL);
}

#[test]
fn a_scheduled_save_does_not_bury_the_files_of_a_lost_cluster() {
    let mut fleet = Fleet::new(["--bootstrap", "", ""]);
    let reboot = |fleet: &mut Fleet| {
        fleet.cut_power();
        fleet.boot(&[0]);
    };
    reboot(&mut fleet);
    ["one", "three"].iter().for_each(|name| fleet.put(name, 10));
    fleet.dfs("save --every 10m $/a").ok();
    reboot(&mut fleet);
    fleet.put("pid", 5);
    assert!(fleet.dfs("save --every 10m $/a").stderr().contains("only 1 of the 2 files"));
    reboot(&mut fleet);
    fleet.dfs("restore $/a").ok();
    fleet.assert_files(&["one", "three"]);
    fleet.dfs("rm /one").ok();
    fleet.dfs("save --every 10m $/a").ok();
}

#[test]
fn mounts_switch_to_the_restored_cluster() {
    require!(Fuse);
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    let words =
        fleet.words(&format!("--secret-file $/secret --nodes {}", fleet.addresses.join(",")));
    let arguments = Vec::from_iter(words.iter().map(String::as_str));
    let mut mount = Mount::with(&arguments);
    let root = mount.path().to_path_buf();
    let open = |name: &str| File::options().read(true).write(true).open(root.join(name)).unwrap();
    // The restore numbers these in another order.
    let all = ["z", "y", "x", "w"];
    fs::create_dir(root.join("directory")).unwrap();
    all.iter().for_each(|name| fs::write(root.join(name), name).unwrap());
    let (mut stale, mut retired) = (Vec::new(), Vec::new());
    for round in 0..2 {
        stale.extend(all.map(open));
        let directory = File::open(root.join("directory")).unwrap();
        let mapping = Mapping::new(&stale[stale.len() - 1], 1, MapMode::SharedWrite).unwrap();
        assert_eq!(mapping.load(0, 1).unwrap(), b"w");
        directory.sync_all().unwrap();
        fleet.stop(&ALL);
        fleet.boot(&ALL);
        wait_until(TIMEOUT, "the mount has switched", || {
            assert!(mount.is_mounted());
            mount.log_text().contains("switched to a cluster")
                && File::create_new(root.join(format!("directory/{round}"))).is_ok()
        });
        // Only the ledger's header tells a successor which node IDs and handles are stale.
        let next = Mount::at(&root, &[&["--replace"], &arguments[..]].concat());
        let fresh = all.map(open);
        for file in &stale {
            assert!(file.write_all_at(b"!", 0).is_err() && file.set_len(0).is_err());
            assert!(file.read_at(&mut [0], 0).is_err() && file.sync_all().is_err());
        }
        _ = mapping.store(0, b"!").and_then(|()| mapping.sync());
        assert!(File::create(format!("/proc/self/fd/{}/new", directory.as_raw_fd())).is_err());
        drop((mapping, directory));
        for (name, file) in all.iter().zip(fresh) {
            assert_eq!(std::io::read_to_string(file).unwrap(), *name);
            assert_eq!(fleet.dfs(&format!("cat /{name}")).text(), *name);
        }
        assert_eq!(names(&root), ["directory", "w", "x", "y", "z"]);
        assert_eq!(names(&root.join("directory")).len(), round + 1);
        assert!(mount.wait(TIMEOUT).success());
        // Dropping the old process's `Mount` would unmount the directory.
        retired.push(std::mem::replace(&mut mount, next));
    }
}

#[test]
fn a_mount_from_before_the_saver_switches_although_a_member_stays_away() {
    require!(Fuse);
    let mut fleet = Fleet::start([""; 3]);
    let words =
        fleet.words(&format!("--secret-file $/secret --nodes {}", fleet.addresses.join(",")));
    let mount = Mount::with(&Vec::from_iter(words.iter().map(String::as_str)));
    fleet.dfs("mkdir -p /tree/sub").ok();
    fleet.stop(&[0]);
    fleet.options[0] = "--saves $/a".into();
    fleet.boot(&[0]);
    fleet.await_saved();
    fleet.await_healthy();
    fleet.cut_power();
    fleet.options = ["--saves $/a --bootstrap", "--join ALL", ""].map(String::from);
    fleet.boot(&[0, 1]);
    let tree = mount.path().join("tree");
    wait_until(TIMEOUT, "the mount has switched", || {
        mount.log_text().contains("switched to a cluster") && tree.exists()
    });
    // The mount's inode numbers now differ from the cluster's.
    let error = fleet.dfs(&format!("put -r --dry-run {} /tree/sub", tree.display())).failed();
    assert!(error.contains("into itself"), "{error}");
}

#[test]
fn a_download_is_updated_after_reboots_unless_it_has_lost_changes() {
    let mut fleet = Fleet::new(["--bootstrap --saves $/a", "", ""]);
    let boot = |fleet: &mut Fleet| {
        fleet.boot(&[0]);
        fleet.await_saved();
        wait_until(TIMEOUT, "the files are restored", || fleet.dfs("ls").code() == 0);
    };
    let reboot = |fleet: &mut Fleet| {
        fleet.stop(&[0]);
        boot(fleet);
    };
    let download = "get -r --delete /tree $/copy";
    boot(&mut fleet);
    for change in ["mkdir -p /tree/one", "ls", "ls", "mv /tree/one /tree/two"] {
        fleet.dfs(change).ok();
        fleet.dfs(download).ok();
        reboot(&mut fleet);
    }
    fleet.dfs("mkdir /other").ok();
    reboot(&mut fleet);
    // Otherwise the first change after a restore is saved at once.
    fleet.dfs("save --now").ok();
    fleet.dfs("mkdir /tree/unsaved").ok();
    fleet.dfs(download).ok();
    fleet.cut_power();
    boot(&mut fleet);
    // A later save does not make up for the loss.
    fleet.dfs("mkdir /tree/later").ok();
    reboot(&mut fleet);
    assert!(fleet.dfs(download).failed().contains("a cluster that is gone"));
    assert_eq!(names(&fleet.path("copy")), ["two", "unsaved"]);
}

#[test]
fn a_starting_mount_waits_for_the_restore_and_for_the_next_one() {
    require!(Fuse);
    let mut fleet = Fleet::start(["--saves $/a", "", ""]);
    fleet.put("large", 20 << 20);
    fleet.stop(&ALL);
    let options = fleet.options.clone();
    fleet.options.iter_mut().for_each(|options| *options += " --rate 256KiB");
    fleet.boot(&ALL);
    let (log, point) = (fleet.path("mount.log"), fleet.path("b"));
    let mut dfs_mount = command("dfs-mount");
    dfs_mount.args(fleet.words("-f --secret-file $/secret $/b --nodes"));
    dfs_mount.arg(fleet.addresses.join(",")).stderr(File::create(&log).unwrap());
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| Mount::from_command_within(dfs_mount, &point, 2 * TIMEOUT));
        wait_until(TIMEOUT, "the mount has outlasted its timeout", || {
            fs::read_to_string(&log).unwrap().contains("restores")
        });
        fleet.cut_power();
        fleet.options = options;
        fleet.boot(&ALL);
        assert_eq!(names(starting.join().unwrap().path()), ["large"]);
    });
}
