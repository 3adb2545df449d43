//! Two mounts hold locks on different records of a growing file, and make random calls on them, one
//! at a time. The records share pages with each other and with a mapped header. Every result, and
//! the stored file, must match the same calls on tmpfs.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::{copy_range, fallocate, tmpfs};
use dfs_test_support::require;
use nix::fcntl::OFlag;

use super::locks::{Held, Locking};
use super::{APPEND, Mounts, assert_same, open, read};

/// Record 0 is the header, with one byte for each mount.
const RECORD_BYTES: usize = 300;
const MAPPED_BYTES: usize = 64 << 10;
const STEPS: usize = 40;
const SEEDS: u64 = 3;

#[derive(Clone, Copy, Debug)]
enum Change {
    Write,
    DirectWrite,
    Copy,
    /// This and the next two store through the mapping.
    Store,
    Allocate,
    /// This and the next are safe only for the record after the last.
    Truncate,
    Append,
}

/// One application's view of the file.
struct View {
    path: PathBuf,
    file: File,
    mapping: Mapping,
}

impl View {
    fn new(path: &Path) -> Self {
        let file = open(path, OFlag::O_RDWR).unwrap();
        let mapping = Mapping::new(&file, MAPPED_BYTES, MapMode::SharedWrite).unwrap();
        View { path: path.into(), file, mapping }
    }

    fn change(&self, how: Change, record: usize, value: u8) {
        let (start, bytes) = (record * RECORD_BYTES, [value; RECORD_BYTES]);
        let (offset, length) = (start as u64, RECORD_BYTES as u64);
        let write = |flags| open(&self.path, flags).unwrap().write_all_at(&bytes, offset).unwrap();
        match how {
            Change::Write => return self.file.write_all_at(&bytes, offset).unwrap(),
            Change::DirectWrite => return write(OFlag::O_WRONLY),
            Change::Append => return write(APPEND),
            Change::Copy => {
                let source = self.path.with_extension(format!("source{record}"));
                fs::write(&source, bytes).unwrap();
                let copied =
                    copy_range(&File::open(source).unwrap(), 0, &self.file, offset, length);
                return assert_eq!(copied.unwrap(), length);
            }
            Change::Allocate => fallocate(&self.file, 0, offset, length).unwrap(),
            Change::Truncate => self.file.set_len(offset + length).unwrap(),
            Change::Store => {}
        }
        self.mapping.store(start, &bytes).unwrap();
    }
}

fn share_records(mounts: &Mounts, locking: Locking, seed: u64) {
    println!("seed {seed} with {locking:?}");
    let random = &mut Random::new(seed ^ (locking as u64) << 32);
    let paths = mounts.new_cached_file(&[0; RECORD_BYTES]);
    let directory = tmpfs();
    fs::write(directory.path().join("file"), [0; RECORD_BYTES]).unwrap();
    let model = View::new(&directory.path().join("file"));
    let views = paths.each_ref().map(|path| View::new(path));
    let mut held: [Option<(usize, Held)>; 2] = [None, None];
    let mut is_written = vec![true];
    for step in 0..STEPS {
        let mount = random.below(2) as usize;
        let (view, other) = (&views[mount], held[1 - mount].as_ref().map(|(record, _)| *record));
        let Some((record, lock)) = held[mount].take() else {
            let mut record = 1 + random.below(3 * is_written.len() as u64) as usize;
            if record >= is_written.len() || Some(record) == other {
                record = is_written.len();
                is_written.push(false);
            }
            let range = record * RECORD_BYTES..(record + 1) * RECORD_BYTES;
            held[mount] = Some((record, locking.hold(&view.path, &view.file, range)));
            continue;
        };
        // A mount keeps the page only once it has a delegation again.
        for pause in &[0, 120][..1 + random.chance(1, 3) as usize] {
            std::thread::sleep(Duration::from_millis(*pause));
            let header = |view: &View| view.mapping.load(mount, 1).unwrap();
            assert_eq!(header(view), header(&model), "the header");
        }
        let (start, is_old) = (record * RECORD_BYTES, is_written[record]);
        let is_next = model.file.metadata().unwrap().len() == start as u64;
        let changes = match (is_old, is_next) {
            (true, _) => &[Change::Write, Change::Store, Change::Store][..],
            (_, false) => &[Change::Write, Change::DirectWrite, Change::Copy, Change::Allocate],
            (_, true) => &[Change::Write, Change::Allocate, Change::Truncate, Change::Append],
        };
        let how = changes[random.below(changes.len() as u64) as usize];
        let value = if is_old && random.chance(1, 2) { 0 } else { 1 + step as u8 };
        println!("mount {mount}: {how:?} of {value} in record {record}");
        if is_old {
            let expected = read(&model.file, start, RECORD_BYTES).unwrap();
            assert_same(&view.mapping.load(start, RECORD_BYTES).unwrap(), &expected, "a record");
        }
        for view in [view, &model] {
            view.change(how, record, value);
            view.mapping.store(mount, &[1 + step as u8]).unwrap();
        }
        is_written[record] = true;
        if locking.needs_msync() {
            view.mapping.sync().unwrap();
        }
        drop(lock);
    }
    drop(held);
    drop(views);
    for path in &paths {
        assert_same(&fs::read(path).unwrap(), &fs::read(&model.path).unwrap(), "at the end");
    }
}

fn check(lockings: &[Locking]) {
    let mounts = Mounts::new();
    for &locking in lockings {
        for seed in dfs_test_support::seeds(0..SEEDS) {
            share_records(&mounts, locking, seed);
        }
    }
}

#[test]
fn records_under_range_locks_match_tmpfs() {
    require!(Fuse);
    check(&[Locking::OpenFileRange, Locking::ProcessRange]);
}

#[test]
fn records_under_lock_files_match_tmpfs() {
    require!(Fuse);
    check(&[Locking::LockFile, Locking::ClosedLockFile]);
}

#[test]
fn records_under_exclusive_names_match_tmpfs() {
    require!(Fuse);
    check(&[Locking::Directory, Locking::ExclusiveFile, Locking::Link]);
}
