//! Random system calls on one file through several descriptors and mappings, and their execution.

use std::fs::{self, File, Permissions};
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::time::SystemTime;

use dfs_proto::random::Random;
use dfs_test_support::mapping::{MapMode, Mapping, send_from, send_to};
use dfs_test_support::posix::{copy_range, fallocate};
use nix::fcntl::{FcntlArg, OFlag, PosixFadviseAdvice, fcntl, posix_fadvise};

use super::{open, read};

const SLOTS: usize = 4;
pub const MAPPED_BYTES: usize = 1 << 20;

/// A call on one mount, through the descriptor or the mapping in `slot`.
#[derive(Clone, Debug)]
pub struct Step {
    pub mount: usize,
    pub slot: usize,
    pub call: Call,
}

/// Calls that write carry the value with which they fill the range.
#[derive(Clone, Debug)]
pub enum Call {
    Open(OFlag),
    /// Leaves the slot's mapping in place.
    Close,
    SetFlags(OFlag),
    Read(Range<usize>),
    Write(Range<usize>, u8),
    SendFrom(Range<usize>),
    SendTo(Range<usize>, u8),
    Copy {
        from: Range<usize>,
        to: usize,
    },
    Map(MapMode),
    Unmap,
    Load(Range<usize>),
    Store(Range<usize>, u8),
    Msync,
    Fsync,
    Truncate(usize),
    TruncatePath(usize),
    Allocate(Range<usize>),
    Punch(Range<usize>),
    Chmod(u32),
    /// Always sets the same time, which hides changes from a kernel that compares mtimes.
    ResetMtime,
    Stat,
    SeekEnd,
    Evict,
    /// Opens, reads and closes the file.
    ReadPath,
}

fn pick<T: Clone>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}

/// Draws a run. Each omits some kinds of calls (swarm testing), because many of them drop the
/// cached pages and would hide what the others left there.
pub fn draw(seed: u64, mounts: usize, length: usize) -> Vec<Step> {
    let random = &mut Random::new(seed);
    let span = pick(random, &[100, 6000, 20_000, 20_000, 300_000]);
    let enabled = random.next();
    let mut steps = Vec::new();
    for mount in 0..mounts {
        for slot in 0..SLOTS {
            let flags = if slot == 0 { OFlag::O_RDWR } else { draw_flags(random) };
            steps.push(Step { mount, slot, call: Call::Open(flags) });
        }
        if random.chance(1, 2) {
            steps.push(Step { mount, slot: 0, call: Call::Map(MapMode::SharedWrite) });
        }
    }
    let mut mount = 0;
    for index in 0..length {
        if random.chance(1, 6) {
            mount = (mount + 1) % mounts;
        }
        let call = draw_call(random, span, enabled, 1 + (index % 255) as u8);
        steps.push(Step { mount, slot: random.below(SLOTS as u64) as usize, call });
    }
    steps
}

fn draw_flags(random: &mut Random) -> OFlag {
    let mut flags = pick(random, &[OFlag::O_RDONLY, OFlag::O_WRONLY, OFlag::O_RDWR, OFlag::O_RDWR]);
    flags.set(OFlag::O_TRUNC, flags != OFlag::O_RDONLY && random.chance(1, 8));
    for flag in [OFlag::O_APPEND, OFlag::O_DIRECT, OFlag::O_SYNC, OFlag::O_CREAT] {
        flags.set(flag, random.chance(1, 5));
    }
    flags
}

/// `enabled` has one bit for each optional kind of call.
fn draw_call(random: &mut Random, span: u64, enabled: u64, fill: u8) -> Call {
    use Call::*;
    let alignment = if span > 4096 { pick(random, &[1, 1, 1, 4096]) } else { 1 };
    let start = random.below(span) as usize / alignment * alignment;
    let longest = pick(random, &[10, span / 8, span]);
    let end = (start + 1 + random.below(longest) as usize).next_multiple_of(alignment);
    let seen = pick(random, &[start..end, 0..MAPPED_BYTES]);
    if random.chance(3, 5) {
        let (write, store) = (Write(start..end, fill), Store(start..end, fill));
        return pick(random, &[Read(seen.clone()), Load(seen), write, store]);
    }
    let optional = [
        Close,
        SetFlags(pick(random, &[OFlag::empty(), OFlag::O_APPEND, OFlag::O_DIRECT])),
        SendFrom(seen),
        SendTo(start..end, fill),
        Copy { from: start..end, to: end + random.below(span) as usize },
        Map(MapMode::SharedWrite),
        Map(pick(random, &[MapMode::SharedRead, MapMode::PrivateRead])),
        Unmap,
        Msync,
        Fsync,
        Truncate(pick(random, &[0, start, end])),
        TruncatePath(start),
        Allocate(start..end),
        Punch(start..end),
        Chmod(0o600 + random.below(0o100) as u32),
        ResetMtime,
        Stat,
        SeekEnd,
        Evict,
        ReadPath,
    ];
    let mut calls = vec![Open(draw_flags(random))];
    calls.extend((0..).zip(optional).filter(|(bit, _)| (enabled >> bit) & 1 == 1).map(|(_, c)| c));
    pick(random, &calls)
}

/// The result of a successful call.
#[derive(Debug, PartialEq)]
pub enum Output {
    Done,
    Count(u64),
    Bytes(Vec<u8>),
    Attributes { size: u64, mode: u32 },
}

/// The descriptors and mappings that an application has of one file.
pub struct Application {
    pub path: PathBuf,
    files: [Option<File>; SLOTS],
    mappings: [Option<Mapping>; SLOTS],
}

impl Application {
    pub fn new(path: PathBuf) -> Self {
        Application { path, files: Default::default(), mappings: Default::default() }
    }

    pub fn sync_mappings(&self) -> io::Result<()> {
        self.mappings.iter().flatten().try_for_each(Mapping::sync)
    }

    /// An empty slot gives `EBADF`, so any subsequence of a run is a valid run.
    pub fn call(&mut self, slot: usize, call: &Call) -> io::Result<Output> {
        let file = self.files[slot].as_ref().ok_or(nix::Error::EBADF);
        let mapping = self.mappings[slot].as_ref().ok_or(nix::Error::EBADF);
        let count = |count: usize| Output::Count(count as u64);
        match call.clone() {
            Call::Read(at) => return read(file?, at.start, at.len()).map(Output::Bytes),
            Call::SendFrom(at) => return send_from(file?, at.start, at.len()).map(Output::Bytes),
            Call::Load(at) => return mapping?.load(at.start, at.len()).map(Output::Bytes),
            Call::ReadPath => return fs::read(&self.path).map(Output::Bytes),
            Call::SeekEnd => return file?.seek(SeekFrom::End(0)).map(Output::Count),
            Call::Stat => {
                let found = file?.metadata()?;
                return Ok(Output::Attributes { size: found.len(), mode: found.mode() });
            }
            Call::Write(at, fill) => {
                return file?.write_at(&vec![fill; at.len()], at.start as u64).map(count);
            }
            Call::SendTo(at, fill) => {
                return send_to(file?, at.start, &vec![fill; at.len()]).map(count);
            }
            Call::Copy { from, to } => {
                return copy_range(file?, from.start as u64, file?, to as u64, from.len() as u64)
                    .map(Output::Count);
            }
            Call::Open(flags) => self.files[slot] = Some(open(&self.path, flags)?),
            Call::Close => self.files[slot] = None,
            Call::SetFlags(flags) => _ = fcntl(file?, FcntlArg::F_SETFL(flags))?,
            Call::Map(mode) => self.mappings[slot] = Some(Mapping::new(file?, MAPPED_BYTES, mode)?),
            Call::Unmap => self.mappings[slot] = None,
            Call::Store(at, fill) => mapping?.store(at.start, &vec![fill; at.len()])?,
            Call::Msync => mapping?.sync()?,
            Call::Fsync => file?.sync_all()?,
            Call::Truncate(size) => file?.set_len(size as u64)?,
            Call::TruncatePath(size) => nix::unistd::truncate(&self.path, size as i64)?,
            Call::Allocate(at) => fallocate(file?, 0, at.start as u64, at.len() as u64)?,
            Call::Punch(at) => {
                let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
                fallocate(file?, mode, at.start as u64, at.len() as u64)?;
            }
            Call::Chmod(mode) => file?.set_permissions(Permissions::from_mode(mode))?,
            Call::ResetMtime => file?.set_modified(SystemTime::UNIX_EPOCH)?,
            Call::Evict => posix_fadvise(file?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?,
        }
        Ok(Output::Done)
    }
}
