//! File operations and their random generator. Each operation is self-contained, so any subsequence
//! can be replayed.

use dfs_proto::random::Random;

/// How many files a run can have open at a time.
pub const FDS_MAX: usize = 6;
/// Maximum file size: just over 1 MiB, to cross a chunk boundary.
const FILE_MAX: u64 = 1_100_000;

/// Flags for open(2). Files are always opened read-write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenFlags {
    pub create: bool,
    pub exclusive: bool,
    pub truncate: bool,
    pub append: bool,
}

/// What a rename does if the new name exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameKind {
    Replace,
    NoReplace,
    Exchange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allocate {
    Plain,
    KeepSize,
    PunchHole,
    ZeroRange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    Shared,
    Exclusive,
}

/// Whether setting an extended attribute may create or replace it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrMode {
    Any,
    Create,
    Replace,
}

/// A file operation. Paths are relative to the run's directory, an `fd` indexes the table of open
/// descriptors, and a `seed` is expanded into data by [`pattern`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Open {
        fd: usize,
        path: String,
        how: OpenFlags,
    },
    Close {
        fd: usize,
    },
    Write {
        fd: usize,
        offset: u64,
        length: usize,
        seed: u64,
    },
    Read {
        fd: usize,
        offset: u64,
        length: usize,
    },
    SetLength {
        fd: usize,
        length: u64,
    },
    MapWrite {
        fd: usize,
        offset: u64,
        length: usize,
        seed: u64,
    },
    MapRead {
        fd: usize,
    },
    Sync {
        fd: usize,
    },
    Copy {
        from: usize,
        to: usize,
        from_offset: u64,
        to_offset: u64,
        length: u64,
    },
    Allocate {
        fd: usize,
        how: Allocate,
        offset: u64,
        length: u64,
    },
    /// Non-blocking flock(2). Unlocks instead if the descriptor already holds a lock.
    Lock {
        fd: usize,
        kind: LockMode,
    },
    Truncate {
        path: String,
        length: u64,
    },
    /// Overwrites the whole file, preserving its size and mtime.
    OverwriteSilently {
        path: String,
        seed: u64,
    },
    Append {
        path: String,
        length: usize,
        seed: u64,
    },
    Rename {
        from: String,
        to: String,
        how: RenameKind,
    },
    Link {
        from: String,
        to: String,
    },
    Unlink {
        path: String,
    },
    Mkdir {
        path: String,
    },
    Rmdir {
        path: String,
    },
    Symlink {
        path: String,
        target: String,
    },
    ReadLink {
        path: String,
    },
    ReadDir {
        path: String,
    },
    Chmod {
        path: String,
        mode: u32,
    },
    SetTimes {
        path: String,
        seconds: i64,
        nanos: i64,
    },
    SyncDir {
        path: String,
    },
    SetXattr {
        path: String,
        name: String,
        length: usize,
        seed: u64,
        how: XattrMode,
    },
    GetXattr {
        path: String,
        name: String,
    },
    RemoveXattr {
        path: String,
        name: String,
    },
}

/// An operation on one of the two mounts. A descriptor belongs to the mount that opened it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub mount: usize,
    pub op: Op,
    /// Whether to verify both mounts afterwards. Sometimes false, so that dirty state accumulates.
    pub check: bool,
}

/// Deterministic pseudorandom data.
pub fn pattern(seed: u64, length: usize) -> Vec<u8> {
    crate::mixed_bytes(seed, length)
}

fn pick<T: Clone>(random: &mut Random, from: &[T]) -> T {
    from[random.below(from.len() as u64) as usize].clone()
}

/// Picks from a few names so that operations collide: files f*, directories d*, symlinks s*.
fn path(random: &mut Random, leaves: &[&str]) -> String {
    let mut path = String::new();
    for _ in 0..pick(random, &[0, 0, 0, 1, 1, 2]) {
        path.push_str(pick(random, &["d0/", "d1/"]));
    }
    path + pick(random, leaves)
}

const FILES: [&str; 4] = ["f0", "f1", "f2", "f3"];
const DIRECTORIES: [&str; 2] = ["d0", "d1"];
const BOTH: [&str; 6] = ["f0", "f1", "f2", "f3", "d0", "d1"];
const LINKS: [&str; 2] = ["s0", "s1"];
const NAMES: [&str; 2] = ["user.a", "user.b"];

fn length(random: &mut Random) -> usize {
    let max = pick(random, &[10, 10, 1000, 5000, 5000, 20_000, 70_000, 300_000]);
    1 + random.below(max) as usize
}

fn offset(random: &mut Random, length: u64) -> u64 {
    let max = pick(random, &[1, 1, 500, 5000, 20_000, 100_000, 700_000]);
    let at = match random.below(6) {
        0 => random.below(4) * 4096,
        1 => (1 << 20) - random.below(10_000),
        _ => random.below(max),
    };
    at.min(FILE_MAX - length)
}

fn op_on_fd(random: &mut Random) -> Op {
    let fd = random.below(FDS_MAX as u64) as usize;
    let bytes = length(random);
    let at = offset(random, bytes as u64);
    match random.below(24) {
        0..=7 => Op::Write { fd, offset: at, length: bytes, seed: random.below(1 << 32) },
        8..=11 => Op::Read { fd, offset: at, length: bytes },
        12..=13 => Op::SetLength { fd, length: at },
        14..=15 => Op::MapWrite { fd, offset: at, length: bytes, seed: random.below(1 << 32) },
        16 => Op::MapRead { fd },
        17 => Op::Sync { fd },
        18..=19 => {
            let to = random.below(FDS_MAX as u64) as usize;
            let length = bytes as u64;
            Op::Copy { from: fd, to, from_offset: at, to_offset: offset(random, length), length }
        }
        20..=21 => {
            let how = pick(
                random,
                &[Allocate::Plain, Allocate::KeepSize, Allocate::PunchHole, Allocate::ZeroRange],
            );
            Op::Allocate { fd, how, offset: at, length: bytes as u64 }
        }
        22 => Op::Lock { fd, kind: pick(random, &[LockMode::Shared, LockMode::Exclusive]) },
        _ => Op::Close { fd },
    }
}

fn op_on_path(random: &mut Random) -> Op {
    let bytes = length(random);
    match random.below(36) {
        0..=1 => Op::Truncate { path: path(random, &BOTH), length: offset(random, 0) },
        2..=4 => Op::OverwriteSilently { path: path(random, &FILES), seed: random.below(1 << 32) },
        5..=7 => Op::Append {
            path: path(random, &FILES),
            length: bytes.min(20_000),
            seed: random.below(1 << 32),
        },
        8..=12 => {
            let how = pick(
                random,
                &[
                    RenameKind::Replace,
                    RenameKind::Replace,
                    RenameKind::NoReplace,
                    RenameKind::Exchange,
                ],
            );
            let names: &[&str] =
                pick(random, &[&FILES[..], &FILES[..], &DIRECTORIES[..], &BOTH[..], &LINKS[..]]);
            Op::Rename { from: path(random, names), to: path(random, names), how }
        }
        13..=15 => Op::Link { from: path(random, &BOTH), to: path(random, &FILES) },
        16..=18 => Op::Unlink { path: path(random, &[&BOTH[..], &LINKS[..]].concat()) },
        19..=22 => Op::Mkdir { path: path(random, &DIRECTORIES) },
        23 => Op::Rmdir { path: path(random, &BOTH) },
        24 => {
            Op::Symlink { path: path(random, &LINKS), target: format!("t{}", random.below(1000)) }
        }
        25 => Op::ReadLink { path: path(random, &LINKS) },
        26..=27 => Op::ReadDir { path: path(random, &DIRECTORIES) },
        28 => Op::Chmod { path: path(random, &BOTH), mode: 0o600 + random.below(0o200) as u32 },
        29..=30 => {
            let seconds = pick(random, &[-1000, 0, 1_000_000_000, 1 << 33]);
            let nanos = random.below(1_000_000_000) as i64;
            Op::SetTimes { path: path(random, &BOTH), seconds, nanos }
        }
        31 => Op::SyncDir { path: path(random, &DIRECTORIES) },
        number => {
            let path = path(random, &BOTH);
            let name = pick(random, &NAMES).to_string();
            match number {
                32..=33 => {
                    let how =
                        pick(random, &[XattrMode::Any, XattrMode::Create, XattrMode::Replace]);
                    Op::SetXattr {
                        path,
                        name,
                        length: random.below(300) as usize,
                        seed: random.below(1 << 32),
                        how,
                    }
                }
                34 => Op::GetXattr { path, name },
                _ => Op::RemoveXattr { path, name },
            }
        }
    }
}

fn open(random: &mut Random) -> Op {
    let fd = random.below(FDS_MAX as u64) as usize;
    let how = OpenFlags {
        create: random.below(4) != 0,
        exclusive: random.below(8) == 0,
        truncate: random.below(8) == 0,
        append: random.below(5) == 0,
    };
    // O_EXCL is undefined without O_CREAT.
    let how = OpenFlags { exclusive: how.exclusive && how.create, ..how };
    Op::Open {
        fd,
        path: path(random, &[&FILES[..], &FILES[..], &DIRECTORIES[..], &LINKS[..1]].concat()),
        how,
    }
}

/// Generates `count` steps deterministically from `seed`.
pub fn draw(seed: u64, count: usize) -> Vec<Step> {
    let mut random = Random::new(seed);
    let mut mount = 0;
    let mut step = || {
        // Usually switch mounts, but sometimes run several steps on the same mount.
        if random.below(3) != 0 {
            mount = 1 - mount;
        }
        let op = match random.below(10) {
            0..=2 => open(&mut random),
            3..=6 => op_on_fd(&mut random),
            _ => op_on_path(&mut random),
        };
        Step { mount, op, check: random.below(10) < 7 }
    };
    (0..count).map(|_| step()).collect()
}
