//! Crash and concurrency tests for the save repository.
//!
//! A save is aborted before each of its disk operations in turn, simulating Ctrl-C, a full disk or
//! power loss. The last good save must stay intact, and the next save must succeed.
#![allow(clippy::disallowed_methods)] // Threads stand in for concurrent commands.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::thread;
use std::time::Duration;

use dfs_proto::limits::CHUNK_BYTES_MAX;
use dfs_proto::random::Random;

use super::disk::{Disk, Step};
use super::format::{Entry, Kind, Manifest};
use super::packs::{PackWriter, Packs, SMALL_PACKS_MAX};
use super::prune;
use super::repository::{self, Repository, WorkDir};
use super::rules::retention::Keep;

/// The unsynced state that is lost when the save stops.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    /// The machine keeps running.
    Nothing,
    /// Unsynced file data.
    Data,
    /// All unsynced directory entries. `EarlierEntries` spares the most recent one.
    Entries,
    EarlierEntries,
}

/// Fails disk operations from number `fails_at` on, and tracks unsynced data and entries.
#[derive(Default)]
struct CrashSimulator {
    steps: Cell<u32>,
    fails_at: Option<u32>,
    bytes: RefCell<Vec<PathBuf>>,
    names: RefCell<Vec<PathBuf>>,
}

impl CrashSimulator {
    fn disk(self: &Rc<Self>) -> Disk {
        let simulator = self.clone();
        Disk::new(move |step| simulator.on_step(step))
    }

    fn on_step(&self, step: Step) -> io::Result<()> {
        if self.fails_at.is_some_and(|at| self.steps.get() >= at) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.steps.set(self.steps.get() + 1);
        let mut bytes = self.bytes.borrow_mut();
        let mut names = self.names.borrow_mut();
        match step {
            Step::MakeDirectory(path) => names.push(path.into()),
            Step::Create(path) | Step::Write(path) => bytes.push(path.into()),
            Step::Sync(path) => {
                bytes.retain(|file| file != path);
                names.retain(|name| name.parent() != Some(path));
            }
            Step::Rename(from, to) => {
                bytes.iter_mut().filter(|file| *file == from).for_each(|file| *file = to.into());
                names.push(to.into());
            }
            Step::Remove(path) => {
                bytes.retain(|file| file != path);
                // A manifest is published with link(2), which bypasses `Disk`, and then its
                // temporary name `save` is removed. Record the new, unsynced entry now.
                if let Some(root) = path.ancestors().nth(3).filter(|_| path.ends_with("save")) {
                    let saves = fs::read_dir(root.join("saves"))?.flatten();
                    names.extend(saves.map(|save| save.path()).max());
                }
            }
        }
        Ok(())
    }

    fn crash(&self, loss: Loss) {
        let mut names = self.names.borrow().clone();
        if loss == Loss::EarlierEntries {
            names.pop();
        }
        if matches!(loss, Loss::Entries | Loss::EarlierEntries) {
            for name in names.iter().rev() {
                let _ =
                    if name.is_dir() { fs::remove_dir_all(name) } else { fs::remove_file(name) };
            }
        }
        if loss == Loss::Data {
            let files = self.bytes.borrow();
            for file in files.iter().filter_map(|path| File::options().write(true).open(path).ok())
            {
                file.set_len(file.metadata().unwrap().len() / 2).unwrap();
            }
        }
    }
}

/// Creates a test directory, on tmpfs if possible so that thousands of fsyncs are fast.
fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// Returns a disk that never fails.
fn reliable_disk() -> Disk {
    Rc::new(CrashSimulator::default()).disk()
}

/// Writes a save that references `objects` as the list objects of its root directory.
fn save(root: &Path, disk: Disk, objects: &[Vec<u8>]) -> Result<(), String> {
    save_of(root, disk, "cluster", objects)
}

/// Like [`save`], for the given cluster. Prunes as `--keep 1` does.
fn save_of(root: &Path, disk: Disk, cluster: &str, objects: &[Vec<u8>]) -> Result<(), String> {
    let describe = |error: io::Error| error.to_string();
    let repository = Repository::prepare(root, &disk).map_err(|failure| failure.to_string())?;
    let work = WorkDir::create(&repository, &disk).map_err(describe)?;
    let mut packs = Packs::new(repository.packs_path());
    packs.load_all().map_err(describe)?;
    let mut writer = PackWriter::new(packs, disk, work.path.clone());
    let names = objects.iter().map(|object| writer.put(object)).collect::<Result<_, _>>();
    let mut top = Entry::default();
    (top.kind, top.names) = (Kind::Directory, names.map_err(describe)?);
    let mut save = Manifest::new(repository::now(), cluster.into(), b"", top);
    save.packs = writer.finish_repacked().map_err(describe)?;
    repository.publish(&writer.disk, &work, &save).map_err(describe)?;
    prune::run(&repository, &writer.disk, Some(&work), b"", Keep::newest(1)).map_err(describe)
}

/// Reads the newest save.
fn read(root: &Path) -> Vec<Vec<u8>> {
    read_of(root, "cluster")
}

/// Reads the newest save of that cluster.
fn read_of(root: &Path, cluster: &str) -> Vec<Vec<u8>> {
    let repository = Repository::open(root).unwrap();
    let names = repository.saves().unwrap();
    let mut saves = names.iter().rev().map(|name| repository.read(name).unwrap());
    let save = saves.find(|save| save.cluster == cluster).expect("the cluster has a save");
    let mut packs = Packs::new(repository.packs_path());
    save.packs.iter().for_each(|&pack| packs.load(pack).unwrap());
    save.top.names.iter().map(|&name| packs.read(name).unwrap()).collect()
}

#[test]
fn crash_at_any_step_preserves_earlier_saves() {
    let temp = temp_dir();
    let root = temp.path().join("repository");
    let mut random = Random::new(1);
    let shared = random.bytes(CHUNK_BYTES_MAX);
    let old = vec![shared.clone(), b"old".to_vec()];
    let new = vec![shared, b"new".to_vec(), random.bytes(CHUNK_BYTES_MAX)];
    for loss in [Loss::Nothing, Loss::Data, Loss::Entries, Loss::EarlierEntries] {
        for fails_at in 0.. {
            save(&root, reliable_disk(), &old).unwrap();
            let simulator =
                Rc::new(CrashSimulator { fails_at: Some(fails_at), ..CrashSimulator::default() });
            let result = save(&root, simulator.disk(), &new);
            simulator.crash(loss);
            let found = read(&root);
            assert!(found == old || found == new, "{loss:?} after step {fails_at}");
            assert!(result.is_err() || found == new, "a successful save must be durable");
            save(&root, reliable_disk(), &new).unwrap();
            assert!(read(&root) == new, "{loss:?} after step {fails_at}");
            fs::remove_dir_all(&root).unwrap();
            if result.is_ok() {
                assert!(fails_at > 15, "the save took only {fails_at} disk operations");
                break;
            }
        }
    }
    // Also abort the very first save, which initializes the repository.
    for fails_at in 0..30 {
        let simulator =
            Rc::new(CrashSimulator { fails_at: Some(fails_at), ..CrashSimulator::default() });
        let _ = save(&root, simulator.disk(), &old);
        save(&root, reliable_disk(), &new).unwrap();
        assert!(read(&root) == new);
        fs::remove_dir_all(&root).unwrap();
    }
}

#[test]
fn mostly_unused_packs_are_repacked() {
    let temp = temp_dir();
    let root = temp.path().join("repository");
    let mut random = Random::new(1);
    let mut objects = vec![b"is always there".to_vec()];
    let packs = || {
        let parent = fs::read_dir(root.join("packs")).unwrap().map(|parent| parent.unwrap().path());
        parent.flat_map(|parent| fs::read_dir(parent).unwrap()).count() / 2
    };
    for round in 0..2 * SMALL_PACKS_MAX {
        // Each pack gets one object that stays live and one that only this save uses.
        objects.truncate(1 + round);
        objects.push(random.bytes(100));
        objects.push(random.bytes(if round % 2 == 0 { 10 } else { 10_000 }));
        save(&root, reliable_disk(), &objects).unwrap();
        assert!(read(&root) == objects);
        assert!(packs() <= SMALL_PACKS_MAX + 1, "{} packs in round {round}", packs());
    }
}

#[test]
fn corrupt_object_is_reported_and_rewritten() {
    let temp = temp_dir();
    let root = temp.path().join("repository");
    save(&root, reliable_disk(), &[b"first".to_vec(), b"second".to_vec()]).unwrap();
    let repository = Repository::open(&root).unwrap();
    let top = repository.read(&repository.saves().unwrap()[0]).unwrap();
    let mut packs = Packs::new(repository.packs_path());
    packs.load_all().unwrap();
    let parent = fs::read_dir(repository.packs_path()).unwrap().next().unwrap().unwrap().path();
    let mut files = fs::read_dir(parent).unwrap().map(|file| file.unwrap().path());
    let pack = files.find(|path| path.extension().unwrap() == "pack").unwrap();
    fs::write(&pack, "firstSecond").unwrap();
    assert_eq!(packs.read(top.top.names[0]).unwrap(), b"first");
    assert!(packs.read(top.top.names[1]).unwrap_err().contains("is damaged at byte 5"));
    let disk = reliable_disk();
    let work = WorkDir::create(&repository, &disk).unwrap();
    let mut writer = PackWriter::new(packs, disk, work.path.clone());
    assert!(writer.read(top.top.names[1]).is_err());
    writer.put(b"second").unwrap();
    writer.finish().unwrap();
    assert_eq!(writer.read(top.top.names[1]).unwrap(), b"second");
}

#[test]
fn prune_keeps_the_last_save_of_each_cluster() {
    let temp = temp_dir();
    let root = temp.path().join("repository");
    let clusters = ["first", "second", "second", "third"];
    for cluster in clusters {
        save_of(&root, reliable_disk(), cluster, &[cluster.into()]).unwrap();
    }
    assert_eq!(Repository::open(&root).unwrap().saves().unwrap().len(), 3);
    for cluster in clusters {
        assert_eq!(read_of(&root, cluster), [cluster.as_bytes()]);
    }
}

#[test]
fn worse_saves_do_not_displace_better_ones() {
    let temp = temp_dir();
    let disk = reliable_disk();
    let repository = Repository::prepare(temp.path(), &disk).unwrap();
    let work = WorkDir::create(&repository, &disk).unwrap();
    let publish = |flaw: Option<&str>, left_out| {
        let mut save = Manifest::new(repository::now(), "cluster".into(), b"", Entry::default());
        (save.flaw, save.left_out) = (flaw.map(String::from), left_out);
        let name = repository.publish(&disk, &work, &save).unwrap();
        prune::run(&repository, &disk, Some(&work), b"", Keep::newest(1)).unwrap();
        name
    };
    let last_of_each =
        [(None, 0), (Some("live"), 0), (Some("lacks"), 1)].map(|(flaw, left_out)| {
            publish(flaw, left_out);
            publish(flaw, left_out)
        });
    assert_eq!(repository.saves().unwrap(), last_of_each);
    assert_eq!(vec![publish(None, 0)], repository.saves().unwrap());
}

#[test]
fn nothing_is_pruned_past_an_unreadable_manifest() {
    for name in ["kept", "2001-01-01T000000Z"] {
        let temp = temp_dir();
        let root = temp.path();
        save(root, reliable_disk(), &[b"first".to_vec()]).unwrap();
        fs::write(root.join("saves").join(name), r#"{"format":1,"ti"#).unwrap();
        save(root, reliable_disk(), &[b"second".to_vec()]).unwrap();
        let repository = Repository::open(root).unwrap();
        assert!(repository.pruning_obstacle().unwrap().contains(name));
        assert_eq!(repository.restorable_saves().unwrap().len(), 3);
        assert_eq!(super::packs::files(&repository.packs_path()).unwrap().len(), 4);
    }
}

#[test]
fn the_save_after_a_scrub_replaces_what_is_damaged() {
    // The new pack has the name of the old one if it gets the same objects in the same order.
    for damaged in ["Firstsecond", "firstSecond", "first"] {
        let temp = temp_dir();
        let root = temp.path();
        let objects = [b"first".to_vec(), b"second".to_vec()];
        save(root, reliable_disk(), &objects).unwrap();
        let repository = Repository::open(root).unwrap();
        let scrub = |bytes| {
            super::scrub::scrub(&repository, &repository.last_save(b"").unwrap().unwrap(), bytes)
        };
        scrub(100).unwrap();
        fs::write(&super::packs::files(&repository.packs_path()).unwrap()[1].0, damaged).unwrap();
        assert!(scrub(100).is_err() && scrub(0).is_err());
        save(root, reliable_disk(), &objects).unwrap();
        assert_eq!((scrub(100), read(root)), (Ok(()), objects.to_vec()));
    }
}

#[test]
fn prune_spares_packs_of_a_concurrent_save() {
    let temp = temp_dir();
    let root = temp.path().join("repository");
    let old = vec![b"old".to_vec()];
    let new = vec![b"new".to_vec()];
    for at in 0.. {
        save_of(&root, reliable_disk(), "one", &old).unwrap();
        // The main save makes the old pack unused. Before its step `at`, start another save that
        // needs that pack.
        let other = Rc::new(RefCell::new(None));
        let steps = Cell::new(0);
        let handle = other.clone();
        let place = root.clone();
        let objects = old.clone();
        let disk = Disk::new(move |_| {
            if steps.replace(steps.get() + 1) == at {
                let root = place.clone();
                let old = objects.clone();
                let saving = thread::spawn(move || save_of(&root, reliable_disk(), "other", &old));
                // Give the other save time to finish, or to block on this one.
                for _ in 0..100 {
                    if !saving.is_finished() {
                        thread::sleep(Duration::from_millis(1));
                    }
                }
                *handle.borrow_mut() = Some(saving);
            }
            Ok(())
        });
        save_of(&root, disk, "one", &new).unwrap();
        let Some(saving) = other.take() else {
            assert!(at > 15, "the save took only {at} disk operations");
            break;
        };
        saving.join().unwrap().unwrap();
        assert!(read_of(&root, "other") == old && read_of(&root, "one") == new, "step {at}");
        fs::remove_dir_all(&root).unwrap();
    }
}

#[test]
fn save_fails_if_its_packs_vanish() {
    let temp = temp_dir();
    let root = temp.path().join("repository");
    let packs = root.join("packs");
    let disk = Disk::new(move |step| {
        if matches!(step, Step::Sync(path) if path.ends_with("saves")) {
            fs::remove_dir_all(&packs)?;
            fs::create_dir(&packs)?;
        }
        Ok(())
    });
    let failed = save(&root, disk, &[b"object".to_vec()])
        .expect_err("a save must fail if its pack was removed");
    assert!(failed.contains("run it again"), "{failed}");
    assert!(Repository::open(&root).unwrap().saves().unwrap().is_empty());
}

#[test]
fn simultaneous_saves_get_distinct_names() {
    let temp = temp_dir();
    let root = temp.path().join("repository");
    let publish = || {
        let disk = reliable_disk();
        let repository = Repository::prepare(&root, &disk).unwrap();
        let work = WorkDir::create(&repository, &disk).unwrap();
        let save = Manifest::new(repository::now(), "cluster".into(), b"", Entry::default());
        (0..50).for_each(|_| drop(repository.publish(&disk, &work, &save).unwrap()));
    };
    thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(publish))));
    assert_eq!(Repository::open(&root).unwrap().saves().unwrap().len(), 200);
}

#[test]
fn read_save_script_rejects_path_traversal() {
    dfs_test_support::require!(Python);
    let temp = temp_dir();
    let root = temp.path().join("repository");
    let outside = root.join("outside");
    for name in ["../outside", outside.to_str().unwrap(), "..", ".", ""] {
        let line =
            format!(r#"{{"name":"{name}","type":"file","mode":"600","mtime":"0","size":0}}"#);
        save(&root, reliable_disk(), &[line.into_bytes()]).unwrap();
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/read_save.py");
        let read = Command::new("python3").arg(script).args([&root, &root.join("new")]).output();
        let stderr = String::from_utf8(read.expect("python3 runs").stderr).unwrap();
        assert!(!outside.exists() && stderr.starts_with("refused: "), "{name}: {stderr}");
        fs::remove_dir_all(&root).unwrap();
    }
}

#[test]
fn stray_files_are_ignored_and_kept() {
    let temp = temp_dir();
    let root = temp.path().join("repository");
    let packs = || super::packs::files(&root.join("packs")).unwrap();
    let mut strays = Vec::new();
    let mut litter = |directory: &Path, names: &[&str]| {
        for path in names.iter().map(|name| directory.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "{}").unwrap();
            strays.push(path);
        }
    };
    litter(&root, &[".DS_Store", "Thumbs.db", "@eaDir/index"]);
    save(&root, reliable_disk(), &[b"first".to_vec()]).unwrap();
    let (list, pack) = packs().remove(0);
    let lookalikes = [format!("{}.par2", pack.0), format!("@eaDir/{}.pack", pack.0)];
    for directory in ["", "saves", "packs", "work", list.parent().unwrap().to_str().unwrap()] {
        litter(&root.join(directory), &[".DS_Store", "Thumbs.db", "notes/a", "0.json"]);
        litter(&root.join(directory), &[&lookalikes[0], &lookalikes[1]]);
    }
    save(&root, reliable_disk(), &[b"second".to_vec()]).unwrap();
    assert_eq!(read(&root), [b"second"]);
    assert!(
        !list.exists() && packs().len() == 2,
        "the old pack must be pruned despite stray files"
    );
    strays.iter().for_each(|path| assert!(path.exists(), "{path:?}"));

    let repository = Repository::open(&root).unwrap();
    let [name] = &repository.restorable_saves().unwrap()[..] else { panic!("expected one save") };
    fs::rename(root.join("saves").join(name), root.join("saves/pinned")).unwrap();
    save(&root, reliable_disk(), &[b"third".to_vec()]).unwrap();
    assert_eq!(read(&root), [b"third"]);
    assert_eq!(packs().len(), 4, "a renamed save keeps its pack");
    assert!(Repository::prepare(&root.join("notes"), &reliable_disk()).is_err());
}
