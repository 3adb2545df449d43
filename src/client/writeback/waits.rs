//! Tracks the calls that are waiting for dirty files to be committed. Each call waits for a
//! specific write number per file, so later writes do not delay it.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::sparse_maps::remove_member;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::Query;

use crate::ids::CallId;
use crate::interface::Call;

/// A flush of this many files finishes sooner if its commits are batched.
const BULK_FLUSH_FILES_MIN: usize = 8;

/// Why a call waits for files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitPurpose {
    /// The call is a flush of this file, or of all files if `None`. A flush waits only for earlier
    /// writes.
    Flush(Option<InodeId>),
    /// The call needs clean files. New writes to those files are blocked, because a steady stream
    /// of writes would starve the call.
    Clean,
    /// Like `Clean`, for a rename that has no use for the files' write delegations.
    Rename,
    /// Like `Clean`, for a write to this file. It waits for other files only because committing
    /// them frees surplus reserved space.
    Write(InodeId),
    /// The call is a write that found the buffer full. It resumes as soon as any part of its file
    /// is committed.
    Memory,
    /// The call reads the file or its attributes. It waits for a commit that may already have given
    /// up the write delegation, in which case another session may have changed the file.
    Read,
}

impl WaitPurpose {
    /// The purpose of a deferred call.
    pub(crate) fn for_deferred(call: &Call) -> WaitPurpose {
        match call {
            Call::Write { ino, .. } => WaitPurpose::Write(*ino),
            Call::Read { .. } | Call::Query(Query::Attributes { .. }) => WaitPurpose::Read,
            _ => WaitPurpose::Clean,
        }
    }
}

#[derive(Debug)]
struct Wait {
    /// For each file, the number of the last write to be committed before the call continues.
    files: BTreeMap<InodeId, u64>,
    purpose: WaitPurpose,
}

impl Wait {
    fn is_urgent(&self) -> bool {
        !matches!(self.purpose, WaitPurpose::Flush(None) | WaitPurpose::Rename)
            || self.files.len() < BULK_FLUSH_FILES_MIN
    }
}

impl Wait {
    fn is_for_space(&self, ino: InodeId) -> bool {
        matches!(self.purpose, WaitPurpose::Write(written) if written != ino)
    }
}

/// The waiting calls, indexed by call and by file.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    calls: BTreeMap<CallId, Wait>,
    /// The calls that wait for each file.
    files: BTreeMap<InodeId, BTreeSet<CallId>>,
}

impl Waits {
    /// Records that the call waits for `files`. Does nothing if `files` is empty.
    pub(crate) fn add(
        &mut self,
        call: CallId,
        files: BTreeMap<InodeId, u64>,
        purpose: WaitPurpose,
    ) {
        for ino in files.keys() {
            self.files.entry(*ino).or_default().insert(call);
        }
        if !files.is_empty() {
            self.calls.insert(call, Wait { files, purpose });
        }
    }

    /// Removes a call that has finished or no longer waits.
    pub(crate) fn remove(&mut self, call: CallId) {
        let Some(wait) = self.calls.remove(&call) else { return };
        for ino in wait.files.into_keys() {
            remove_member(&mut self.files, &ino, &call);
        }
    }

    pub(crate) fn is_waiting(&self, call: CallId) -> bool {
        self.calls.contains_key(&call)
    }

    /// The waiting calls.
    pub(crate) fn calls(&self) -> impl Iterator<Item = CallId> {
        self.calls.keys().copied()
    }

    /// The files that the call waits for.
    pub(crate) fn files_of(&self, call: CallId) -> impl Iterator<Item = InodeId> {
        self.calls.get(&call).into_iter().flat_map(|wait| wait.files.keys().copied())
    }

    /// The calls that wait for the file.
    pub(crate) fn calls_waiting_for(&self, ino: InodeId) -> impl Iterator<Item = CallId> {
        self.files.get(&ino).into_iter().flatten().copied()
    }

    /// The calls that need the file's data to be committed. Excludes readers and calls that only
    /// need the freed space.
    pub(crate) fn calls_waiting_for_data_of(&self, ino: InodeId) -> impl Iterator<Item = CallId> {
        self.calls_waiting_for(ino).filter(move |call| {
            let wait = &self.calls[call];
            wait.purpose != WaitPurpose::Read && !wait.is_for_space(ino)
        })
    }

    /// The calls that wait for the file and want to read it.
    pub(crate) fn readers_of(&self, ino: InodeId) -> Vec<CallId> {
        let reads = |call: &CallId| self.calls[call].purpose == WaitPurpose::Read;
        self.calls_waiting_for(ino).filter(reads).collect()
    }

    /// The renames and links that wait for the file.
    pub(crate) fn renames_behind(&self, ino: InodeId) -> impl Iterator<Item = CallId> {
        self.calls_waiting_for(ino).filter(|call| self.calls[call].purpose == WaitPurpose::Rename)
    }

    /// Whether new writes to the file must be delayed because a call waits for it.
    pub(crate) fn blocks_writes(&self, ino: InodeId) -> bool {
        self.calls_waiting_for(ino)
            .any(|call| !matches!(self.calls[&call].purpose, WaitPurpose::Flush(_)))
    }

    /// Whether a call that waits for the file may need its write delegation afterwards.
    pub(crate) fn needs_delegation(&self, ino: InodeId) -> bool {
        self.calls_waiting_for(ino).any(|call| {
            !matches!(self.calls[&call].purpose, WaitPurpose::Flush(_) | WaitPurpose::Rename)
        })
    }

    /// Removes and returns the writes to the file that wait for memory.
    pub(crate) fn end_memory_waits(&mut self, ino: InodeId) -> Vec<CallId> {
        let needs_memory = |call: &CallId| self.calls[call].purpose == WaitPurpose::Memory;
        let calls: Vec<CallId> = self.calls_waiting_for(ino).filter(needs_memory).collect();
        calls.iter().for_each(|call| self.remove(*call));
        calls
    }

    /// Whether the file's commit should skip batching because a call waits for it. A flush or
    /// rename that still waits for many files does not count.
    pub(crate) fn is_urgent(&self, ino: InodeId) -> bool {
        self.calls_waiting_for(ino).any(|call| self.calls[&call].is_urgent())
    }

    /// Whether [`Self::is_urgent`] holds for any file.
    pub(crate) fn has_urgent(&self) -> bool {
        self.calls.values().any(Wait::is_urgent)
    }

    /// Whether an fsync of this file is waiting.
    pub(crate) fn is_syncing(&self, ino: InodeId) -> bool {
        let sync = WaitPurpose::Flush(Some(ino));
        self.calls_waiting_for(ino).any(|call| self.calls[&call].purpose == sync)
    }

    /// Whether the call is a flush of all files.
    pub(crate) fn is_flush_of_all_files(&self, call: CallId) -> bool {
        self.calls.get(&call).is_some_and(|wait| wait.purpose == WaitPurpose::Flush(None))
    }

    /// Updates the waits on a file after a commit succeeded or `failed`, and returns the unblocked
    /// calls. `is_committed` tells whether a file's writes up to a number are committed.
    pub(crate) fn end_waits(
        &mut self,
        ino: InodeId,
        failed: bool,
        is_committed: impl Fn(InodeId, u64) -> bool,
    ) -> Vec<CallId> {
        let mut ready = Vec::new();
        for call in self.calls_waiting_for(ino).collect::<Vec<_>>() {
            let Some(wait) = self.calls.get_mut(&call) else { continue };
            let Some(&last) = wait.files.get(&ino) else { continue };
            let frees_no_space = failed && wait.is_for_space(ino);
            if !frees_no_space && !is_committed(ino, last) {
                continue;
            }
            // Do not recheck the other files: a flush may be waiting for thousands.
            wait.files.remove(&ino);
            if wait.files.is_empty() {
                self.calls.remove(&call);
                ready.push(call);
            }
            remove_member(&mut self.files, &ino, &call);
        }
        ready
    }

    /// Asserts that both indexes agree, and that no call waits for a clean file.
    pub(crate) fn check_invariants(&self, is_dirty: impl Fn(InodeId) -> bool) {
        let by_call: usize = self.calls.values().map(|wait| wait.files.len()).sum();
        assert_eq!(by_call, self.files.values().map(BTreeSet::len).sum::<usize>());
        assert!(
            self.files.keys().all(|ino| is_dirty(*ino)),
            "a call is still waiting for a clean file"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(1);
    const B: InodeId = InodeId(2);

    #[test]
    fn call_is_ready_when_all_its_files_are_committed() {
        let mut waits = Waits::default();
        waits.add(CallId(1), [(A, 5), (B, 6)].into(), WaitPurpose::Clean);
        waits.add(CallId(2), [(A, 9)].into(), WaitPurpose::Flush(None));
        waits.add(CallId(3), BTreeMap::new(), WaitPurpose::Clean);
        assert!(waits.blocks_writes(A) && !waits.is_waiting(CallId(3)));
        assert_eq!(waits.end_waits(A, false, |ino, last| ino == A && last <= 5), []);
        assert!(!waits.blocks_writes(A) && waits.calls_waiting_for(A).eq([CallId(2)]));
        assert!(waits.files_of(CallId(1)).eq([B]));
        assert_eq!(waits.end_waits(B, false, |_, last| last <= 6), [CallId(1)]);
        waits.check_invariants(|ino| ino == A);
        waits.remove(CallId(2));
        waits.check_invariants(|_| false);
    }

    #[test]
    fn flush_checks_each_file_once() {
        let mut waits = Waits::default();
        let files = (1..=1000).map(|ino| (InodeId(ino), 1)).collect();
        waits.add(CallId(1), files, WaitPurpose::Flush(None));
        let looks = std::cell::Cell::new(0);
        for committed in 1..=1000 {
            let ready = waits.end_waits(InodeId(committed), false, |ino, _| {
                looks.set(looks.get() + 1);
                ino.0 <= committed
            });
            assert_eq!(ready.len(), usize::from(committed == 1000));
        }
        assert_eq!(looks.get(), 1000);
    }

    #[test]
    fn write_waiting_for_space_skips_failed_commit() {
        let mut waits = Waits::default();
        waits.add(CallId(1), [(A, 5), (B, 6)].into(), WaitPurpose::Write(A));
        waits.add(CallId(2), [(B, 6)].into(), WaitPurpose::Clean);
        assert!(
            waits.calls_waiting_for_data_of(B).eq([CallId(2)])
                && waits.calls_waiting_for_data_of(A).eq([CallId(1)])
        );
        assert_eq!(waits.end_waits(B, true, |_, _| false), []);
        assert!(waits.files_of(CallId(1)).eq([A]) && waits.files_of(CallId(2)).eq([B]));
        assert_eq!(
            waits.end_waits(A, true, |_, _| false),
            [],
            "call 1 writes to A, so it must keep waiting after A's commit fails"
        );
    }
}
