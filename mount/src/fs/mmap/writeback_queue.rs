//! Queues the writebacks of mapped pages until the client has accepted their data.
//!
//! The kernel has one queue for the writebacks and the read-ahead of all files. The mount therefore
//! takes writebacks as they come, and starts a limited number, in order for each file. Linux counts
//! their pages toward its dirty limit until the reply, which bounds this queue.
//!
//! Linux never repeats a writeback, so one that times out is retried for as long as the session
//! lives. [`super::stores`] drives this queue, and defines its terms.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use dfs_proto::countdown::Countdown;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, InodeId};

use super::diff::Diff;
use crate::fs::requests::Handle;

/// Limits on the writebacks in progress. A file that has none may always start one.
const RUNNING_MAX: usize = 64;
const RUNNING_BYTES_MAX: u64 = 64 << 20;

/// Whether the leader makes other mounts wait for a file's stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cover {
    Present,
    Missing,
    /// The cluster's level is too low for a claim, or it has refused one.
    Unobtainable,
}

/// What a file's next step depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conditions {
    pub cover: Cover,
    /// See [`Claims::first_excluded`](super::claims::Claims::first_excluded).
    pub first_excluded: u64,
    pub awaits_claim: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// For its turn, for a claim, or for another attempt.
    Waiting(Custody),
    /// It is being checked or written.
    Running(Custody),
}

/// Who waits for a writeback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Custody {
    /// The kernel.
    Attached,
    /// It is detached, and other mounts wait for it.
    Covered,
    /// It was detached without cover.
    Late,
}

impl State {
    pub(crate) const NEW: State = State::Waiting(Custody::Attached);

    fn custody(self) -> Custody {
        let (State::Waiting(custody) | State::Running(custody)) = self;
        custody
    }

    fn is_running(self) -> bool {
        matches!(self, State::Running(_))
    }

    pub(crate) fn is_detached(self) -> bool {
        self.custody() != Custody::Attached
    }
}

#[derive(Debug)]
pub(super) struct QueuedWriteback {
    pub ino: InodeId,
    pub handle: Handle,
    pub bytes: Range<u64>,
    pub sync: bool,
    /// Whether `munmap` must wait for its commit; see [`WritebackQueue::continue_as_commit`].
    pub needs_commit: bool,
    /// Whether its program can exit even while it is attached.
    pub is_unawaited: bool,
    pub changes: Vec<Diff>,
    /// Those of the changes that may not have been written yet.
    pub parts: Vec<Diff>,
    /// The number of sessions that were lost before it arrived. No later one may write it.
    pub session: u64,
    pub state: State,
}

/// One file's writebacks, of which there may be tens of thousands.
#[derive(Debug, Default)]
struct FileQueue {
    by_token: BTreeMap<u64, QueuedWriteback>,
    /// Writebacks start in order, and are detached in order. From these tokens on, none has.
    unstarted_from: u64,
    attached_from: u64,
    /// `None` while the file is stalled.
    stall: Option<Countdown>,
    /// The latest error since the last success.
    failure: Option<Status>,
    paused_until: Option<Time>,
}

/// What to do next with a writeback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Like `Write`, unless the bytes have changed in the file.
    Check,
    Write,
    Detach,
}

#[derive(Debug, Default)]
pub(crate) struct WritebackQueue {
    files: BTreeMap<InodeId, FileQueue>,
    /// The file of each token.
    index: BTreeMap<u64, InodeId>,
    running: usize,
    running_bytes: u64,
    detached_bytes: u64,
    detached_bytes_max: u64,
    /// The last known [`lease_epoch`](dfs_client::Core::lease_epoch).
    lease_epoch: Option<u64>,
    /// The files that may have stores from before an outage. Their programs may have exited in it.
    interrupted: BTreeSet<InodeId>,
}

impl QueuedWriteback {
    pub(crate) fn length(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    pub(crate) fn range(&self) -> ByteRange {
        ByteRange { offset: self.bytes.start, length: self.length() }
    }

    pub(crate) fn overlaps(&self, bytes: &Range<u64>) -> bool {
        self.bytes.start < bytes.end && bytes.start < self.bytes.end
    }
}

impl FileQueue {
    fn running(&self) -> impl Iterator<Item = &QueuedWriteback> {
        let started = self.by_token.range(..self.unstarted_from);
        started.map(|(_, it)| it).filter(|it| it.state.is_running())
    }

    /// Detaches the oldest attached writeback, and returns its token and length.
    fn detach(&mut self, cover: Cover) -> Option<(u64, u64)> {
        let (&token, next) = self.by_token.range_mut(self.attached_from..).next()?;
        next.state = match (next.state, cover) {
            (State::Waiting(_), Cover::Present) => State::Waiting(Custody::Covered),
            (State::Running(_), Cover::Present) => State::Running(Custody::Covered),
            (State::Waiting(_), _) => State::Waiting(Custody::Late),
            // This attempt would escape the check.
            (State::Running(_), _) => return None,
        };

        self.attached_from = token + 1;
        Some((token, next.length()))
    }
}

/// What the rest of the mount may know.
impl WritebackQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    pub(crate) fn contains(&self, token: u64) -> bool {
        self.index.contains_key(&token)
    }

    pub(crate) fn detached_bytes(&self) -> u64 {
        self.detached_bytes
    }

    pub(crate) fn has_detached(&self, ino: InodeId) -> bool {
        self.detached(ino).next().is_some()
    }

    pub(crate) fn files_with_detached(&self) -> impl Iterator<Item = InodeId> {
        self.files.keys().copied().filter(|ino| self.has_detached(*ino))
    }

    pub(crate) fn files_with_covered(&self) -> impl Iterator<Item = InodeId> {
        let has_covered =
            |ino| self.detached(ino).any(|(_, it)| it.state.custody() == Custody::Covered);
        self.files.keys().copied().filter(move |ino| has_covered(*ino))
    }

    pub(crate) fn is_stalled(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|file| file.stall.is_none())
    }
}

impl WritebackQueue {
    pub(super) fn new(detached_bytes_max: u64) -> Self {
        WritebackQueue { detached_bytes_max, ..WritebackQueue::default() }
    }

    pub(super) fn get(&self, token: u64) -> Option<&QueuedWriteback> {
        self.files[self.index.get(&token)?].by_token.get(&token)
    }

    pub(super) fn files(&self) -> Vec<InodeId> {
        self.files.keys().copied().collect()
    }

    pub(super) fn has_file(&self, ino: InodeId) -> bool {
        self.files.contains_key(&ino)
    }

    /// The detached writebacks of a file with their tokens, oldest first.
    pub(super) fn detached(
        &self,
        ino: InodeId,
    ) -> impl DoubleEndedIterator<Item = (u64, &QueuedWriteback)> {
        let file = self.files.get(&ino).into_iter();
        file.flat_map(|file| file.by_token.range(..file.attached_from))
            .map(|(token, it)| (*token, it))
    }

    pub(super) fn has_any_before(&self, ino: InodeId, token: u64) -> bool {
        self.files.get(&ino).is_some_and(|file| file.by_token.range(..token).next().is_some())
    }

    /// Whether the file's newest writeback is attached, but unawaited.
    pub(super) fn has_unawaited(&self, ino: InodeId) -> bool {
        let newest = self.files.get(&ino).and_then(|file| file.by_token.values().next_back());
        newest.is_some_and(|it| it.is_unawaited && !it.state.is_detached())
    }

    /// The writebacks that are not running.
    pub(super) fn waiting(&self) -> Vec<u64> {
        let all = self.files.values().flat_map(|file| &file.by_token);
        all.filter(|(_, it)| !it.state.is_running()).map(|(token, _)| *token).collect()
    }

    /// Adds a writeback. Its file counts as stalled if nothing progresses until `stall` is over.
    pub(super) fn add(&mut self, token: u64, new: QueuedWriteback, stall: Countdown) {
        let first = || FileQueue { stall: Some(stall), ..FileQueue::default() };
        self.index.insert(token, new.ino);
        self.files.entry(new.ino).or_insert_with(first).by_token.insert(token, new);
    }

    /// `uncovered` lists the files whose stores other mounts do not wait for.
    pub(super) fn set_lease_epoch(
        &mut self,
        new: Option<u64>,
        uncovered: impl FnOnce() -> BTreeSet<InodeId>,
    ) {
        let old = std::mem::replace(&mut self.lease_epoch, new);
        if old.is_some() && old != new {
            self.interrupted = uncovered();
        }
    }

    /// Returns the file's next step, and records it as taken.
    pub(super) fn poll(&mut self, ino: InodeId, conditions: Conditions) -> Option<(u64, Step)> {
        let Conditions { cover, first_excluded, awaits_claim } = conditions;
        let share = RUNNING_MAX.div_ceil(self.files.len().max(1));
        let file = self.files.get_mut(&ino)?;

        // A stalled file starts nothing until it is detached, which new attempts would delay.
        let is_stalled = file.stall.is_none() && self.detached_bytes < self.detached_bytes_max;
        if is_stalled && file.by_token.range(file.attached_from..).next().is_some() {
            let (token, length) = file.detach(cover)?;
            self.detached_bytes += length;
            return Some((token, Step::Detach));
        }

        let (&token, next) = file.by_token.iter().find(|(_, it)| !it.state.is_running())?;
        let running = file.running().count();
        let has_room =
            self.running < RUNNING_MAX && self.running_bytes < RUNNING_BYTES_MAX && running < share;
        let has_turn = has_room || running == 0;
        if file.paused_until.is_some()
            || !has_turn
            || file.running().any(|it| it.overlaps(&next.bytes))
        {
            return None;
        }

        let custody = next.state.custody();
        let step = match custody {
            Custody::Attached if token >= first_excluded => return None,
            Custody::Late if cover == Cover::Missing => return None,
            Custody::Late => Step::Check,
            // An attempt that an outage has interrupted could otherwise land at any later time.
            Custody::Attached if next.is_unawaited && awaits_claim => return None,
            _ if next.is_unawaited && self.interrupted.contains(&ino) => Step::Check,
            _ => Step::Write,
        };

        self.running += 1;
        self.running_bytes += next.length();
        file.unstarted_from = file.unstarted_from.max(token + 1);
        self.get_mut(token).state = State::Running(custody);
        Some((token, step))
    }

    /// Records what a failed attempt may not have written.
    pub(super) fn set_parts(&mut self, token: u64, parts: Vec<Diff>) {
        self.get_mut(token).parts = parts;
    }

    /// Called when the writeback's stores are written. Returns whether it must sync the file before
    /// its reply, in which case that is its next step.
    ///
    /// `munmap` waits for a file's pages in ascending order. So a later page that has yet to be
    /// written can sync for this one too, and scattered pages share a few commits.
    pub(super) fn continue_as_commit(&mut self, token: u64) -> bool {
        let written = self.get(token).expect("the writeback is queued");
        let is_pending = |it: &QueuedWriteback| it.needs_commit && !it.state.is_detached();
        let mut others = self.files[&written.ino].by_token.values().rev();
        if !is_pending(written)
            || others.any(|it| is_pending(it) && it.bytes.start >= written.bytes.end)
        {
            return false;
        }

        self.stop(token).failure = None;
        let writeback = self.get_mut(token);
        (writeback.needs_commit, writeback.sync) = (false, true);
        writeback.changes.clear();
        writeback.parts.clear();
        true
    }

    /// Repeats the writeback at `at`. A timeout stalls the file at once.
    pub(super) fn retry(&mut self, token: u64, at: Time, status: Status) {
        let file = self.stop(token);
        file.paused_until = Some(at);
        file.failure = Some(status);
        if status == Status::TimedOut {
            file.stall = None;
        }
    }

    /// The error of a stalled file's attempt, until the next one begins.
    pub(super) fn recent_failure(&self, ino: InodeId) -> Option<Status> {
        let file = self.files.get(&ino)?;
        file.failure.filter(|_| file.stall.is_none() && file.paused_until.is_some())
    }

    /// Removes a writeback that has succeeded, or failed for good.
    pub(super) fn remove(&mut self, token: u64) -> QueuedWriteback {
        let file = self.stop(token);
        let writeback = file.by_token.remove(&token).expect("the writeback is queued");
        file.failure = None;

        if file.by_token.is_empty() {
            self.files.remove(&writeback.ino);
            if self.lease_epoch.is_some() {
                self.interrupted.remove(&writeback.ino);
            }
        }
        if writeback.state.is_detached() {
            self.detached_bytes -= writeback.length();
        }
        self.index.remove(&token);
        writeback
    }

    /// All files share the mount's link, so any progress counts for those that are not failing.
    pub(super) fn on_progress(&mut self, stall: Countdown) {
        for file in self.files.values_mut().filter(|file| file.failure.is_none()) {
            file.stall = Some(stall);
        }
    }

    pub(super) fn on_deadline(&mut self, now: Time) {
        for file in self.files.values_mut() {
            file.stall.take_if(|stall| stall.is_over(now));
            file.paused_until.take_if(|until| *until <= now);
        }
    }

    pub(super) fn next_deadline(&self) -> Time {
        let deadlines =
            |file: &FileQueue| [file.stall.map(|it| it.next_check()), file.paused_until];
        self.files.values().flat_map(deadlines).flatten().min().unwrap_or(Time::NEVER)
    }

    pub(super) fn check_invariants(&self) {
        let sum = |count: fn(&FileQueue) -> usize| self.files.values().map(count).sum::<usize>();
        assert_eq!(self.running, sum(|file| file.running().count()));
        assert_eq!(self.index.len(), sum(|file| file.by_token.len()));
        assert!(self.running <= RUNNING_MAX + self.files.len());

        for file in self.files.values() {
            let mut all = file.by_token.iter();
            assert!(all.all(|(token, it)| it.state.is_detached() == (*token < file.attached_from)));
        }
    }

    /// Ends the writeback's current step.
    fn stop(&mut self, token: u64) -> &mut FileQueue {
        let writeback = self.get_mut(token);
        let (ino, length) = (writeback.ino, writeback.length());
        if let State::Running(custody) = writeback.state {
            writeback.state = State::Waiting(custody);
            self.running -= 1;
            self.running_bytes -= length;
        }
        self.files.get_mut(&ino).expect("its file has a queue")
    }

    fn get_mut(&mut self, token: u64) -> &mut QueuedWriteback {
        let file = self.index.get(&token).and_then(|ino| self.files.get_mut(ino));
        file.and_then(|file| file.by_token.get_mut(&token)).expect("the writeback is queued")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn add(queue: &mut WritebackQueue, token: u64, ino: u64, bytes: Range<u64>) {
        let parts = vec![Diff::plain((bytes.start, vec![token as u8].into()))];
        let (ino, handle) = (InodeId(ino), Handle(1));
        let new = QueuedWriteback {
            ino,
            handle,
            bytes,
            sync: false,
            needs_commit: false,
            is_unawaited: false,
            changes: parts.clone(),
            parts,
            session: 0,
            state: State::NEW,
        };
        queue.add(token, new, Countdown::new(Time(0), Duration::from_secs(8)));
    }

    fn steps(queue: &mut WritebackQueue) -> Vec<(u64, Step)> {
        let conditions =
            Conditions { cover: Cover::Present, first_excluded: u64::MAX, awaits_claim: false };
        let next = || queue.files().into_iter().find_map(|ino| queue.poll(ino, conditions));
        let steps = std::iter::from_fn(next).collect();
        queue.check_invariants();
        steps
    }

    #[test]
    fn another_file_overtakes_a_backlog() {
        for (length, started) in [(1, RUNNING_MAX), (RUNNING_BYTES_MAX / 4, 4)] {
            let mut queue = WritebackQueue::new(20);
            (0..100).for_each(|n| add(&mut queue, n, 5, n * length..(n + 1) * length));
            assert_eq!(steps(&mut queue).len(), started);
            add(&mut queue, 100, 6, 0..1);
            assert_eq!(steps(&mut queue), [(100, Step::Write)]);
        }
    }

    #[test]
    fn only_the_highest_unwritten_page_syncs() {
        let mut queue = WritebackQueue::new(20);
        for token in 0..3 {
            add(&mut queue, token, 5, token * 10..token * 10 + 1);
            queue.get_mut(token).needs_commit = true;
        }
        assert_eq!(steps(&mut queue).len(), 3);

        assert!(!queue.continue_as_commit(0));
        queue.remove(0);
        assert!(queue.continue_as_commit(2));
        assert_eq!(steps(&mut queue), [(2, Step::Write)]);
        assert!(queue.get(2).is_some_and(|it| it.sync && it.parts.is_empty()));

        assert!(queue.continue_as_commit(1), "that sync may have missed these stores");
        assert!(!queue.continue_as_commit(2));
    }

    #[test]
    fn a_retry_precedes_later_stores_to_its_page() {
        let mut queue = WritebackQueue::new(20);
        add(&mut queue, 1, 5, 0..10);
        assert_eq!(steps(&mut queue), [(1, Step::Write)]);
        queue.retry(1, Time(9), Status::TimedOut);
        add(&mut queue, 2, 5, 0..10);
        add(&mut queue, 3, 5, 0..10);
        assert_eq!(steps(&mut queue), [(1, Step::Detach), (2, Step::Detach)], "the limit");
        queue.on_deadline(Time(9));
        assert_eq!(steps(&mut queue), [(1, Step::Write)]);
    }
}
