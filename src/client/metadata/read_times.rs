//! Compact records of the times at which files were read.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId, Timestamp};

/// The files of a data set have mostly consecutive numbers, so this many share an entry.
const BLOCK: u64 = 8;
/// Memory per entry, with the overhead of the map.
const BLOCK_BYTES: usize = 112;

/// The attributes that decide whether a read is news.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileTimes {
    pub(crate) atime: Timestamp,
    pub(crate) ctime: Timestamp,
}

impl FileTimes {
    pub(crate) fn of(file: &Attributes) -> FileTimes {
        FileTimes { atime: file.atime, ctime: file.ctime }
    }
}

/// Nanoseconds since the epoch, or 0, by inode.
#[derive(Default)]
pub(crate) struct ReadTimes(BTreeMap<u64, [u64; BLOCK as usize]>);

impl ReadTimes {
    pub(crate) fn insert(&mut self, ino: InodeId, time: Timestamp) {
        let nanos = i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos);
        self.0.entry(ino.0 / BLOCK).or_default()[(ino.0 % BLOCK) as usize] =
            nanos.try_into().unwrap_or(0);
    }

    /// The file's access time after the recorded read. A later change may have set it back.
    pub(crate) fn atime(&self, ino: InodeId, file: FileTimes) -> Timestamp {
        let nanos = self.0.get(&(ino.0 / BLOCK)).map_or(0, |block| block[(ino.0 % BLOCK) as usize]);
        let read = Timestamp::default().after(Duration::from_nanos(nanos));
        if nanos > 0 && file.ctime <= read { file.atime.max(read) } else { file.atime }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len() * BLOCK_BYTES
    }
}

/// The reads by this client that update access times.
#[derive(Default)]
pub(crate) struct Reads {
    /// The files to report, with the access time that the reader saw.
    pub(crate) pending: BTreeMap<InodeId, Timestamp>,
    pub(crate) due: Time,
    /// Prevents repeated reports, above all of the shared files of forks, which keep their times.
    pub(crate) noted: ReadTimes,
    /// Whether this client's key is read-only.
    pub(crate) is_forbidden: bool,
}
