//! The in-memory Raft log, which implements [`Storage`] for the library (raft-rs).
//!
//! It holds the entries since the last compaction. Snapshots are not stored here:
//! [`super::RaftGroup`] handles followers that need compacted entries.
//!
//! Raft requires a voter to remember its votes and log, and a restart loses both. Each start is
//! therefore a new *incarnation* with a new Raft ID. It joins as a learner, and replaces the dead
//! voter in one joint configuration change. As a result, a restarted voter must fetch a snapshot,
//! and losing a majority of the voters simultaneously loses the namespace.

use std::collections::VecDeque;

use ::raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use ::raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

/// Memory that an entry takes in addition to its data: the struct, its place in the queue,
/// allocator overhead.
const ENTRY_OVERHEAD_BYTES: usize = 160;
/// Maximum number of entries dropped per call. A large node may retain millions for a follower, and
/// dropping them all together would delay heartbeats.
const DROPPED_MAX: usize = 1 << 10;

/// Entries `first..=last`, and the term of the entry before `first`.
pub(super) struct Log {
    /// Entry `i` has index `base_index + 1 + i`.
    entries: VecDeque<Entry>,
    /// Sum of [`cost`] over `entries`.
    bytes: usize,
    /// Index of the entry before the first one here; 0 if there is none. Compaction or a
    /// snapshot has replaced all entries up to this one.
    base_index: u64,
    base_term: u64,
    /// The state that the library reads once, at startup.
    initial: RaftState,
}

/// Memory that an entry takes.
fn cost(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES
}

impl Log {
    /// A log whose history up to `base_index` is already part of the state machine.
    pub(super) fn new(base_index: u64, base_term: u64, configuration: ConfState) -> Self {
        let hard = HardState { term: base_term, commit: base_index, ..Default::default() };
        Log {
            entries: VecDeque::new(),
            bytes: 0,
            base_index,
            base_term,
            initial: RaftState::new(hard, configuration),
        }
    }

    /// Index of the first entry that is still here.
    pub(super) fn first(&self) -> u64 {
        self.base_index + 1
    }

    /// Index of the last entry, compacted or not.
    pub(super) fn last(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    /// Bytes held, overhead included.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of entries held.
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The entries after `index`.
    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.index > index)
    }

    /// Appends entries. If the index of the first one is already in use, the old entries from there
    /// on are dropped.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        let Some(start) = entries.first().map(|entry| entry.index) else { return };
        assert!(
            start > self.base_index,
            "entry {start} would rewrite compacted history up to {}",
            self.base_index
        );
        assert!(start <= self.last() + 1, "entry {start} would leave a gap after {}", self.last());
        while self.last() >= start {
            let dropped = self.entries.pop_back().expect("the log has an entry at `start`");
            self.bytes -= cost(&dropped);
        }
        for entry in entries {
            assert!(entry.index == self.last() + 1, "entries of one append are contiguous");
            self.bytes += cost(&entry);
            self.entries.push_back(entry);
        }
    }

    /// Drops all entries. Called when a snapshot of the state after entry `index` is installed.
    pub(super) fn restart_at(&mut self, index: u64, term: u64) {
        self.entries.clear();
        self.bytes = 0;
        self.base_index = index;
        self.base_term = term;
    }

    /// Drops the oldest entries until the rest fits both limits. Never drops an entry after `upto`.
    /// Drops at most `DROPPED_MAX`; the next call continues.
    pub(super) fn compact(&mut self, upto: u64, bytes_max: usize, entries_max: usize) {
        for _ in 0..DROPPED_MAX {
            let fits = self.bytes <= bytes_max && self.entries.len() <= entries_max;
            if fits || self.base_index >= upto {
                return;
            }
            let Some(dropped) = self.entries.pop_front() else { return };
            self.bytes -= cost(&dropped);
            self.base_index = dropped.index;
            self.base_term = dropped.term;
        }
    }
}

impl Storage for Log {
    fn initial_state(&self) -> ::raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> ::raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last() + 1, "entries below {high} requested, last is {}", self.last());
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let range = (low - self.first()) as usize..(high - self.first()) as usize;
        let mut size = 0;
        let mut found = Vec::new();
        for entry in self.entries.range(range) {
            size += cost(entry) as u64;
            // Returns at least one entry. Otherwise an entry larger than `max_size` would stop
            // replication.
            if size > max_size && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
        }
        Ok(found)
    }

    fn term(&self, index: u64) -> ::raft::Result<u64> {
        if index == self.base_index {
            return Ok(self.base_term);
        }
        if index < self.base_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let place = (index - self.first()) as usize;
        self.entries
            .get(place)
            .map(|entry| entry.term)
            .ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> ::raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> ::raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> ::raft::Result<Snapshot> {
        // Never offer a snapshot, because the node sends snapshots without the library. Meanwhile
        // the library only probes the follower. Once the follower has installed the snapshot, it
        // acknowledges the snapshot's index, as it would an entry.
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 10].into(), ..Default::default() }
    }

    #[test]
    fn conflicting_suffix_is_replaced_and_the_bytes_are_counted() {
        let mut log = Log::new(1, 1, ConfState::default());
        log.append((2..10).map(|index| entry(index, 1)).collect());
        log.append(vec![entry(5, 2), entry(6, 2)]);
        assert_eq!((log.last(), log.term(4).unwrap(), log.term(6).unwrap()), (6, 1, 2));
        assert_eq!(log.bytes(), 5 * (10 + ENTRY_OVERHEAD_BYTES));
        assert!(log.term(7).is_err());
    }

    #[test]
    fn compaction_stops_at_upto_and_keeps_the_term_before_the_first_entry() {
        let mut log = Log::new(0, 0, ConfState::default());
        log.append((1..101).map(|index| entry(index, index / 10 + 1)).collect());
        log.compact(50, usize::MAX, 20);
        assert_eq!((log.first(), log.len()), (51, 50), "no entry after 50 is dropped");
        log.compact(100, usize::MAX, 20);
        assert_eq!((log.first(), log.term(80).unwrap()), (81, 9));
        assert!(matches!(
            log.entries(80, 82, None, GetEntriesContext::empty(false)),
            Err(Error::Store(StorageError::Compacted))
        ));
        assert_eq!(log.entries(90, 95, 1, GetEntriesContext::empty(false)).unwrap().len(), 1);
    }
}
