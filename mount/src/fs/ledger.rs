//! The *ledger*: what the next mount process must know if this one dies or is replaced.
//!
//! It is a table of fixed-size records, mirrored in a file that outlives the process. The driver
//! writes each change before it sends any reply, so the file always lists every open handle and
//! everything that a crash would lose. Records are removed lazily.
//!
//! Other releases read this format; see `process/connection.rs` for its version.

use std::collections::VecDeque;
use std::collections::hash_map::Entry::{Occupied, Vacant};

use dfs_proto::id_map::IdMap;
use dfs_proto::link::SessionToken;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, ROOT, SessionId};

use super::requests::{Handle, OpenMode};

/// Divides the page size, so that a kill cannot tear a record that extends the file.
const RECORD_BYTES: usize = 32;

/// The scope of a loss that may be anywhere.
const ANYWHERE: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Session(SessionId),
    Handle(Handle),
    History,
    Loss(u64),
    /// Any mark but [`Mark::Sync`].
    Mark(Mark),
    Inode(InodeId),
    Link {
        ino: InodeId,
        directory: InodeId,
    },
}

impl Key {
    pub(crate) const UNPLACED: Key = Key::Loss(ANYWHERE);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// A session that may still exist. Its token entitles a successor to end it.
    Session {
        token: StoredToken,
        /// When everything has expired that the kernel cached under the session's delegations.
        cached_until: Time,
    },
    Handle(OpenHandle),
    /// The inode may have buffered changes.
    Unflushed(InodeId),
    /// Where an inode is that has buffered changes or is open for writing, or a directory above it.
    Link(Link),
    Mark(Mark),
    /// A loss in an unknown directory. Up to 0.5.0, `scope` could also be the directory of a quota,
    /// or 0 for none, and an fsync outside that quota could have reported the loss.
    Loss {
        scope: u64,
        is_reported_outside: bool,
    },
    /// The mount has lost changes at some time. See `translate/pending_errors.rs` for the field.
    History {
        evicted_up_to: u64,
    },
}

/// Something that remains to be done about a loss; see `translate/losses.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Mark {
    /// Fail the inode's next fsync.
    Sync(InodeId),
    /// Fail a file's next read-only open, or the next create, link or rename in or of a directory.
    Use(InodeId),
    /// Ask the cluster what is above the directory, and mark that. Another mount may have moved it.
    Ancestors(InodeId),
}

impl Mark {
    pub(crate) fn key(self) -> Key {
        match self {
            // `Record::Unflushed` may replace it, because a crash turns that into this mark.
            Mark::Sync(ino) => Key::Inode(ino),
            Mark::Use(_) | Mark::Ancestors(_) => Key::Mark(self),
        }
    }
}

/// A name in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Entry {
    pub directory: InodeId,
    pub name_hash: u64,
}

impl Entry {
    /// Uses FNV-1a, because all releases must compute the same hash.
    pub(crate) fn new(directory: InodeId, name: &[u8]) -> Entry {
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        Entry { directory, name_hash: name.iter().fold(0xcbf2_9ce4_8422_2325, step) }
    }
}

/// A directory entry with its inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    pub ino: InodeId,
    pub entry: Entry,
    pub is_directory: bool,
}

/// A session token without the alignment of 128 bits, which would enlarge every record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredToken([u64; 2]);

impl From<SessionToken> for StoredToken {
    fn from(token: SessionToken) -> Self {
        StoredToken([token.bits() as u64, (token.bits() >> 64) as u64])
    }
}

impl From<StoredToken> for SessionToken {
    fn from(StoredToken([low, high]): StoredToken) -> Self {
        SessionToken::new(u128::from(high) << 64 | u128::from(low))
    }
}

/// An open file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenHandle {
    pub handle: Handle,
    pub ino: InodeId,
    pub is_directory: bool,
    /// Whether it uses the kernel's page cache.
    pub is_cached: bool,
    /// Set if it is open for writing.
    pub mode: Option<OpenMode>,
    pub has_locked: bool,
    pub holds_lock: bool,
    pub is_fenced: bool,
    /// Whether its next fsync fails.
    pub has_error: bool,
    pub fails_close: bool,
    /// Whether it has created its file.
    pub is_creator: bool,
}

/// The records, and the changes that the file still lacks.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Each record with its offset in the file.
    records: IdMap<Key, (u64, Record)>,
    free_offsets: Vec<u64>,
    writes: VecDeque<(u64, [u8; RECORD_BYTES])>,
}

impl Ledger {
    /// Parses the file's contents.
    pub(crate) fn load(bytes: &[u8]) -> Ledger {
        let mut ledger = Ledger::default();
        let (records, _) = bytes.as_chunks::<RECORD_BYTES>();
        for (offset, bytes) in (0..).step_by(RECORD_BYTES).zip(records) {
            match Record::decode(bytes) {
                Some(record) => _ = ledger.records.insert(record.key(), (offset, record)),
                None => ledger.free_offsets.push(offset),
            }
        }

        ledger
    }

    pub(crate) fn get(&self, key: Key) -> Option<Record> {
        self.records.get(&key).map(|(_, record)| *record)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = Record> {
        self.records.iter().map(|(_, (_, record))| *record)
    }

    /// The records of buffered changes and their links, in any order.
    pub(crate) fn changes(&self) -> impl Iterator<Item = Record> {
        let records = self.records.values().map(|(_, record)| *record);
        records.filter(|record| matches!(record, Record::Unflushed(_) | Record::Link(_)))
    }

    pub(crate) fn insert(&mut self, record: Record) {
        let end = (self.records.len() * RECORD_BYTES) as u64;
        let offset = match self.records.entry(record.key()) {
            Occupied(old) if old.get().1 == record => return,
            Occupied(mut old) => old.insert((old.get().0, record)).0,
            Vacant(free) => free.insert((self.free_offsets.pop().unwrap_or(end), record)).0,
        };
        self.writes.push_back((offset, record.encode()));
    }

    pub(crate) fn remove(&mut self, key: Key) {
        if let Some((offset, _)) = self.records.remove(&key) {
            self.free_offsets.push(offset);
            self.writes.push_back((offset, [0; RECORD_BYTES]));
        }
    }

    /// The next change to the file, with its offset. Changes must be written in order.
    pub(crate) fn poll_write(&mut self) -> Option<(u64, [u8; RECORD_BYTES])> {
        self.writes.pop_front()
    }
}

impl Record {
    pub(crate) const UNPLACED: Record =
        Record::Loss { scope: ANYWHERE, is_reported_outside: false };

    pub(crate) fn key(&self) -> Key {
        match *self {
            Record::Session { token, .. } => Key::Session(SessionToken::from(token).session()),
            Record::Handle(open) => Key::Handle(open.handle),
            Record::Unflushed(ino) => Key::Inode(ino),
            Record::Link(Link { ino, entry, .. }) => Key::Link { ino, directory: entry.directory },
            Record::Mark(mark) => mark.key(),
            Record::History { .. } => Key::History,
            Record::Loss { scope, .. } => Key::Loss(scope),
        }
    }

    /// Whether a successor that inherits this record has a loss to report for the whole mount.
    pub(crate) fn fails_sync_of_root(&self) -> bool {
        matches!(self, Record::Unflushed(_) | Record::Loss { .. } | Record::Mark(Mark::Sync(ROOT)))
    }

    /// Four little-endian words: the kind, an inode, a handle or scope, and flags. A session has
    /// its token and time in the last three, and a link its entry in the last two. Readers skip
    /// kinds that they do not know.
    fn encode(&self) -> [u8; RECORD_BYTES] {
        let words = match *self {
            Record::Handle(open) => {
                let OpenMode { write, read, direct, .. } = open.mode.unwrap_or_default();
                let OpenHandle { is_directory, is_cached, has_locked, holds_lock, .. } = open;
                let flags = [is_directory, is_cached, write, read, direct, has_locked, holds_lock];
                let more = [open.is_fenced, open.has_error, open.fails_close, open.is_creator];
                let flags = (0..).zip(flags.into_iter().chain(more));
                [1, open.ino.0, open.handle.0, flags.map(|(bit, set)| u64::from(set) << bit).sum()]
            }
            Record::Unflushed(ino) => [2, ino.0, ANYWHERE, 0],
            Record::Mark(Mark::Sync(ino)) => [3, ino.0, 0, 0],
            Record::Loss { scope, is_reported_outside } => {
                [4, 0, scope, is_reported_outside.into()]
            }
            Record::Session { token: StoredToken([low, high]), cached_until } => {
                [5, low, high, cached_until.0]
            }
            Record::Link(Link { ino, entry, is_directory }) => {
                [if is_directory { 7 } else { 6 }, ino.0, entry.directory.0, entry.name_hash]
            }
            Record::Mark(Mark::Use(ino)) => [8, ino.0, 0, 0],
            Record::Mark(Mark::Ancestors(ino)) => [9, ino.0, 0, 0],
            Record::History { evicted_up_to } => [10, evicted_up_to, 0, 0],
        };
        words.map(u64::to_le_bytes).as_flattened().try_into().expect("a record has four words")
    }

    fn decode(bytes: &[u8]) -> Option<Record> {
        let [kind, ino, number, flags] = words(bytes);
        let ino = InodeId(ino);
        let flag = |bit: u32| flags >> bit & 1 == 1;
        let mode = OpenMode { write: true, read: flag(3), direct: flag(4), ..OpenMode::default() };
        Some(match kind {
            1 => Record::Handle(OpenHandle {
                handle: Handle(number),
                ino,
                is_directory: flag(0),
                is_cached: flag(1),
                mode: flag(2).then_some(mode),
                has_locked: flag(5),
                holds_lock: flag(6),
                is_fenced: flag(7),
                has_error: flag(8),
                fails_close: flag(9),
                is_creator: flag(10),
            }),
            2 => Record::Unflushed(ino),
            3 => Record::Mark(Mark::Sync(ino)),
            4 => Record::Loss { scope: number, is_reported_outside: flag(0) },
            5 => Record::Session { token: StoredToken([ino.0, number]), cached_until: Time(flags) },
            6 | 7 => {
                let entry = Entry { directory: InodeId(number), name_hash: flags };
                Record::Link(Link { ino, entry, is_directory: kind == 7 })
            }
            8 => Record::Mark(Mark::Use(ino)),
            9 => Record::Mark(Mark::Ancestors(ino)),
            10 => Record::History { evicted_up_to: ino.0 },
            _ => return None,
        })
    }
}

fn words(record: &[u8]) -> [u64; 4] {
    std::array::from_fn(|word| {
        u64::from_le_bytes(std::array::from_fn(|byte| record[8 * word + byte]))
    })
}

#[cfg(test)]
mod tests {
    use dfs_proto::random::Random;

    use super::*;

    fn record(words: [u64; 4]) -> Record {
        Record::decode(&words.map(u64::to_le_bytes).concat()).unwrap()
    }

    #[test]
    fn format_is_stable() {
        let ino = InodeId(7);
        let open = OpenHandle {
            handle: Handle(9),
            ino,
            is_directory: false,
            is_cached: true,
            mode: Some(OpenMode::from_flags(libc::O_RDWR)),
            has_locked: true,
            holds_lock: false,
            is_fenced: true,
            has_error: false,
            fails_close: false,
            is_creator: false,
        };
        let loss = Record::Loss { scope: ANYWHERE, is_reported_outside: true };
        let link = Link { ino, entry: Entry::new(InodeId(5), b"a"), is_directory: false };
        assert_eq!(record([2, 7, 5, 0]), Record::Unflushed(ino), "0.5.0 records a quota");
        assert_eq!(record([2, 7, u64::MAX, 3]), Record::Unflushed(ino), "0.7.0 records a process");
        for (words, expected) in [
            ([1, 7, 9, 0b1010_1110], Record::Handle(open)),
            ([1, 7, 9, 0b1_1010_1110], Record::Handle(OpenHandle { has_error: true, ..open })),
            ([1, 7, 9, 0b10_1010_1110], Record::Handle(OpenHandle { fails_close: true, ..open })),
            ([1, 7, 9, 0b100_1010_1110], Record::Handle(OpenHandle { is_creator: true, ..open })),
            ([2, 7, u64::MAX, 0], Record::Unflushed(ino)),
            ([3, 7, 0, 0], Record::Mark(Mark::Sync(ino))),
            ([6, 7, 5, 0xaf63_dc4c_8601_ec8c], Record::Link(link)),
            ([7, 7, 5, 0xaf63_dc4c_8601_ec8c], Record::Link(Link { is_directory: true, ..link })),
            ([8, 7, 0, 0], Record::Mark(Mark::Use(ino))),
            ([9, 7, 0, 0], Record::Mark(Mark::Ancestors(ino))),
            ([10, 7, 0, 0], Record::History { evicted_up_to: 7 }),
            ([4, 0, u64::MAX, 1], loss),
            (
                [5, 2, 1, 9],
                Record::Session {
                    token: SessionToken::new((1 << 64) + 2).into(),
                    cached_until: Time(9),
                },
            ),
        ] {
            assert_eq!(record(words), expected);
            assert_eq!(expected.encode()[..], words.map(u64::to_le_bytes).concat());
        }
    }

    #[test]
    fn file_mirrors_the_records_and_reuses_space() {
        let mut random = Random::new(1);
        let mut ledger = Ledger::default();
        let mut file = Vec::new();
        for _ in 0..5000 {
            let [kind, ino, number] = [4, 8, 8].map(|bound| random.next() % bound);
            let record = record([kind + 1, ino, number, random.next()]);
            match random.next() % 8 {
                0 => ledger = Ledger::load(&file),
                1..4 => ledger.remove(record.key()),
                _ => ledger.insert(record),
            }
            while let Some((offset, bytes)) = ledger.poll_write() {
                let range = offset as usize..offset as usize + RECORD_BYTES;
                file.resize(file.len().max(range.end), 0);
                file[range].copy_from_slice(&bytes);
            }
            assert!(Ledger::load(&file).records().eq(ledger.records()));
            assert!(file.len() <= 3 * 8 * RECORD_BYTES);
        }
    }
}
