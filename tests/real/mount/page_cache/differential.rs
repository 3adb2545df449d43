//! Makes the same random calls on dfs and on tmpfs, one at a time, and compares every result.
//!
//! `DFS_SEEDS=n` runs that many seeds, starting at `DFS_SEEDS_FROM`, and `DFS_STEPS` sets the
//! length of a run. Failing runs are shrunk and printed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dfs_test_support::fsx::shrink;
use dfs_test_support::mapping::MapMode;
use dfs_test_support::posix::tmpfs;
use dfs_test_support::{env_number, kernel_is_at_least, require};
use nix::fcntl::OFlag;

use super::calls::{Application, Call, MAPPED_BYTES, Output, Step, draw};
use super::locks::{Held, Locking};
use super::{Mounts, compare, open};

const SEEDS: u64 = 30;
const STEPS: u64 = 150;
/// Beyond the data, like SQLite's locks.
const LOCKED_BYTES: Range<usize> = 1 << 30..(1 << 30) + 1;
const FAILURES_SHOWN: usize = 3;
const SHRINK_BUDGET: Duration = Duration::from_secs(15);
/// How long an unlocked mapping may lag behind another mount's change.
const MAPPING_LAG: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Sharing {
    OneMount,
    /// The mounts take turns under a lock, and do nothing else to stay coherent.
    Locked(Locking),
    /// The mounts take turns without a lock, and use the manual's workarounds for mappings and
    /// `sendfile`.
    Unlocked,
}

struct Run<'a> {
    sharing: Sharing,
    is_uncached: bool,
    dfs: [Application; 2],
    tmpfs: [Application; 2],
    /// The flags with which each mount and slot was opened.
    flags: BTreeMap<(usize, usize), OFlag>,
    /// One descriptor per mount, for [`Sharing::Locked`].
    lockable: &'a [File],
    held: Option<Held<'a>>,
    /// The mount whose turn it is.
    mount: usize,
    /// Whether that mount has neither opened nor locked the file in this turn.
    may_lag: bool,
}

impl<'a> Run<'a> {
    fn new(
        mounts: &Mounts,
        paths: [PathBuf; 2],
        lockable: &'a [File],
        reference: &Path,
        sharing: Sharing,
    ) -> Self {
        fs::write(reference, b"").unwrap();
        fs::set_permissions(reference, fs::metadata(&paths[0]).unwrap().permissions()).unwrap();
        let held = match sharing {
            Sharing::Locked(locking) => Some(locking.hold(&paths[0], &lockable[0], LOCKED_BYTES)),
            _ => None,
        };
        Run {
            sharing,
            is_uncached: mounts.is_uncached,
            dfs: paths.map(Application::new),
            tmpfs: [0, 1].map(|_| Application::new(reference.into())),
            flags: BTreeMap::new(),
            lockable,
            held,
            mount: 0,
            may_lag: false,
        }
    }

    /// On failure, returns the step's index and a message.
    fn run(mut self, steps: &[Step]) -> Result<(), (usize, String)> {
        for (index, step) in steps.iter().enumerate() {
            self.step(step).map_err(|message| (index, message))?;
        }
        let expected = fs::read(&self.tmpfs[0].path).unwrap();
        let paths = self.dfs.map(|application| application.path);
        for (mount, path) in paths.iter().enumerate() {
            let found = fs::read(path).map_err(|error| error.to_string());
            found.and_then(|found| compare(&found, &expected)).map_err(|message| {
                (steps.len(), format!("after closing and unmapping, on mount {mount}: {message}"))
            })?;
        }
        fs::remove_file(&paths[0]).unwrap();
        Ok(())
    }

    fn size(&self) -> usize {
        fs::metadata(&self.tmpfs[0].path).unwrap().len() as usize
    }

    fn step(&mut self, step: &Step) -> Result<(), String> {
        if step.mount != self.mount {
            self.hand_over(step.mount).map_err(|error| format!("handover: {error}"))?;
        }
        // What a mapping holds beyond the end of the file is unspecified.
        let size = MAPPED_BYTES.min(self.size());
        let mut call = step.call.clone();
        match &mut call {
            Call::Load(range) | Call::Store(range, _) => {
                *range = range.start.min(size)..range.end.min(size);
                if self.may_lag {
                    self.await_mapping(step.slot, size)?;
                }
            }
            Call::SendFrom(_) | Call::Copy { .. } if self.may_lag => {
                self.call_both(step.slot, &Call::Stat)?;
            }
            Call::Open(flags) => {
                self.flags.insert((step.mount, step.slot), *flags);
                self.may_lag = false;
            }
            _ => {}
        }
        self.call_both(step.slot, &call)
    }

    fn hand_over(&mut self, next: usize) -> io::Result<()> {
        let previous = std::mem::replace(&mut self.mount, next);
        if let Sharing::Locked(locking) = self.sharing {
            if locking.needs_msync() {
                self.dfs[previous].sync_mappings()?;
            }
            self.held = None;
            self.held =
                Some(locking.hold(&self.dfs[next].path, &self.lockable[next], LOCKED_BYTES));
            return Ok(());
        }
        self.dfs[previous].sync_mappings()?;
        self.may_lag = true;
        Ok(())
    }

    /// Refreshes the size, and waits until the slot's mapping shows the other mount's changes.
    fn await_mapping(&mut self, slot: usize, size: usize) -> Result<(), String> {
        if self.tmpfs[self.mount].call(slot, &Call::Load(0..0)).is_err() {
            return Ok(()); // There is no mapping.
        }
        fs::metadata(&self.dfs[self.mount].path).map_err(|error| format!("stat: {error}"))?;
        let end = Instant::now() + MAPPING_LAG;
        while let Err(message) = self.call_both(slot, &Call::Load(0..size)) {
            if Instant::now() > end {
                return Err(format!("the mapping stays stale: {message}"));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn call_both(&mut self, slot: usize, call: &Call) -> Result<(), String> {
        let errno = |error: io::Error| nix::Error::try_from(error).expect("an errno");
        let found = self.dfs[self.mount].call(slot, call).map_err(errno);
        let mut call = call.clone();
        match &mut call {
            // tmpfs rejects this flag before Linux 6.6.
            Call::Open(flags) | Call::SetFlags(flags) => flags.remove(OFlag::O_DIRECT),
            Call::Map(MapMode::SharedRead | MapMode::SharedWrite)
                if found == Err(nix::Error::ENODEV) && !self.can_share_mapping(slot) =>
            {
                return Ok(());
            }
            _ => {}
        }
        match (found, self.tmpfs[self.mount].call(slot, &call).map_err(errno)) {
            (Ok(Output::Bytes(found)), Ok(Output::Bytes(expected))) => compare(&found, &expected),
            (found, expected) if found == expected => Ok(()),
            (found, Ok(Output::Bytes(_))) => Err(format!("found {found:?}, expected data")),
            (found, expected) => Err(format!("found {found:?}, expected {expected:?}")),
        }
    }

    fn can_share_mapping(&self, slot: usize) -> bool {
        let direct = self.flags[&(self.mount, slot)].intersects(OFlag::O_APPEND | OFlag::O_DIRECT);
        kernel_is_at_least(6, 6) || !(direct || self.is_uncached)
    }
}

/// The seeds use the `sharings` in turn.
fn check(mounts: &Mounts, sharings: &[Sharing]) {
    let reference = tmpfs();
    let run = |sharing, steps: &[Step]| {
        let paths = mounts.new_file(b"");
        let lockable = paths.iter().filter(|_| matches!(sharing, Sharing::Locked(_)));
        let lockable = Vec::from_iter(lockable.map(|path| open(path, OFlag::O_RDWR).unwrap()));
        Run::new(mounts, paths, &lockable, &reference.path().join("file"), sharing).run(steps)
    };
    let length = env_number("DFS_STEPS").unwrap_or(STEPS) as usize;
    let failure = |seed| {
        let sharing = sharings[seed as usize % sharings.len()];
        let mut steps = draw(seed, if sharing == Sharing::OneMount { 1 } else { 2 }, length);
        let (index, mut message) = run(sharing, &steps).err()?;
        steps.truncate(index + 1);
        let steps = shrink(steps, SHRINK_BUDGET, |steps| {
            let (index, latest) = run(sharing, steps).err()?;
            message = latest;
            Some(index)
        });
        let lines: String = steps.iter().map(|step| format!("  {step:?}\n")).collect();
        Some(format!("DFS_SEEDS_FROM={seed} DFS_SEEDS=1 ({sharing:?})\n{lines}  {message}\n"))
    };
    let seeds = dfs_test_support::seeds(0..SEEDS);
    let failures: Vec<String> = seeds.filter_map(failure).take(FAILURES_SHOWN).collect();
    assert!(failures.is_empty(), "dfs differs from tmpfs:\n{}", failures.concat());
}

#[test]
fn descriptors_on_one_mount_match_tmpfs() {
    require!(Fuse);
    check(&Mounts::new(), &[Sharing::OneMount]);
}

#[test]
fn descriptors_on_two_mounts_match_tmpfs() {
    require!(Fuse);
    check(&Mounts::new(), &[Sharing::Unlocked]);
}

#[test]
fn descriptors_under_locks_match_tmpfs() {
    require!(Fuse);
    check(&Mounts::new(), &[Locking::Flock, Locking::OpenFileRange].map(Sharing::Locked));
}

#[test]
fn descriptors_under_separate_locks_match_tmpfs() {
    require!(Fuse);
    let lockings = [Locking::LockFile, Locking::ClosedLockFile, Locking::Directory];
    check(&Mounts::new(), &lockings.map(Sharing::Locked));
}

#[test]
fn descriptors_of_hidden_threads_match_tmpfs() {
    require!(Fuse);
    check(&Mounts::blind(), &[Sharing::Unlocked, Sharing::Locked(Locking::Flock)]);
}

#[test]
fn nocache_descriptors_match_tmpfs() {
    require!(Fuse);
    let mounts = Mounts::uncached();
    for sharing in [Sharing::OneMount, Sharing::Unlocked, Sharing::Locked(Locking::Flock)] {
        check(&mounts, &[sharing]);
    }
}
