//! Queues the writebacks of mapped pages until the client has accepted their data.
//!
//! The kernel has one queue for the writebacks and the read-ahead of all files. The mount therefore
//! takes writebacks as they come, and starts a limited number, in order for each file. Linux counts
//! their pages toward its dirty limit until the reply, which bounds this queue.
//!
//! Linux never repeats a writeback, so one that times out is retried for as long as the session
//! lives. If the kernel must not wait that long, the writeback is *detached*: it is answered early,
//! and its data then counts as buffered. `fs/stores.rs` drives this queue.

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

/// The error for stores that could undo what another mount has written. It is `EIO`.
pub(crate) const OVERTAKEN: Status = Status::RightLost;

/// Whether a step that has failed in this way is repeated.
pub(crate) fn is_transient(status: Status) -> bool {
    use Status::{
        Busy, Disconnected, MissingReceipts, SilentWriter, StaleMap, TimedOut, Unavailable,
    };
    matches!(
        status,
        TimedOut | Unavailable | Disconnected | Busy | MissingReceipts | StaleMap | SilentWriter
    )
}

/// Whether the leader makes other mounts wait for a file's stores; see `fs/store_claims.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cover {
    Present,
    Missing,
    /// The cluster's level is too low for a claim, or it has refused one.
    Unobtainable,
}

/// What a file's next step depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    pub cover: Cover,
    /// See [`Claims::first_excluded`](super::claims::Claims::first_excluded).
    pub first_excluded: u64,
    pub awaits_claim: bool,
}

/// How a writeback was detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Custody {
    Covered,
    /// During a stall, without cover.
    Late,
}

#[derive(Debug)]
pub(crate) struct QueuedWriteback {
    pub ino: InodeId,
    pub handle: Handle,
    pub bytes: Range<u64>,
    pub sync: bool,
    /// Whether its program can exit even while it is attached.
    pub is_unawaited: bool,
    pub changes: Vec<Diff>,
    /// Those of the changes that may not have been written yet.
    pub parts: Vec<Diff>,
    /// The number of sessions that were lost before it arrived. No later one may write it.
    pub session: u64,
}

/// The tokens of one file's writebacks.
#[derive(Debug)]
struct FileQueue {
    waiting: BTreeSet<u64>,
    running: BTreeSet<u64>,
    attached: BTreeSet<u64>,
    detached: BTreeMap<u64, Custody>,
    /// Index of `detached`, and the length of the longest.
    by_offset: BTreeSet<(u64, u64)>,
    longest: u64,
    /// `None` while the file is stalled.
    stall: Option<Countdown>,
    /// The latest error since the last success.
    failure: Option<Status>,
    paused_until: Option<Time>,
}

/// What to do next with a writeback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Like `Write`, unless the bytes have changed in the file.
    Check,
    Write,
    Detach,
}

#[derive(Debug, Default)]
pub(crate) struct WritebackQueue {
    by_token: BTreeMap<u64, QueuedWriteback>,
    files: BTreeMap<InodeId, FileQueue>,
    running: usize,
    running_bytes: u64,
    detached_bytes: u64,
    /// The last known [`lease_epoch`](dfs_client::internal::lease_epoch).
    lease_epoch: Option<u64>,
    /// The files that may have stores from before an outage. Their programs may have exited in it.
    interrupted: BTreeSet<InodeId>,
}

impl QueuedWriteback {
    pub fn length(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    pub fn range(&self) -> ByteRange {
        ByteRange { offset: self.bytes.start, length: self.length() }
    }

    fn overlaps(&self, bytes: &Range<u64>) -> bool {
        self.bytes.start < bytes.end && bytes.start < self.bytes.end
    }
}

impl FileQueue {
    fn new(stall: Countdown) -> Self {
        FileQueue {
            waiting: BTreeSet::new(),
            running: BTreeSet::new(),
            attached: BTreeSet::new(),
            detached: BTreeMap::new(),
            by_offset: BTreeSet::new(),
            longest: 0,
            stall: Some(stall),
            failure: None,
            paused_until: None,
        }
    }
}

impl WritebackQueue {
    pub fn is_empty(&self) -> bool {
        self.by_token.is_empty()
    }

    pub fn get(&self, token: u64) -> Option<&QueuedWriteback> {
        self.by_token.get(&token)
    }

    pub fn detached_bytes(&self) -> u64 {
        self.detached_bytes
    }

    pub fn is_detached(&self, token: u64) -> bool {
        self.get(token).is_some_and(|it| self.files[&it.ino].detached.contains_key(&token))
    }

    /// The detached writebacks of a file, oldest first.
    pub fn detached(&self, ino: InodeId) -> impl DoubleEndedIterator<Item = u64> {
        self.files.get(&ino).into_iter().flat_map(|file| file.detached.keys().copied())
    }

    pub fn has_detached(&self, ino: InodeId) -> bool {
        self.detached(ino).next().is_some()
    }

    pub fn files_with_detached(&self) -> impl Iterator<Item = InodeId> {
        self.files.keys().copied().filter(|ino| self.has_detached(*ino))
    }

    pub fn files_with_covered(&self) -> impl Iterator<Item = InodeId> {
        let is_covered =
            |file: &FileQueue| file.detached.values().any(|it| *it == Custody::Covered);
        self.files.iter().filter(move |(_, file)| is_covered(file)).map(|(ino, _)| *ino)
    }

    pub fn files(&self) -> Vec<InodeId> {
        self.files.keys().copied().collect()
    }

    pub fn has_attached_before(&self, ino: InodeId, token: u64) -> bool {
        self.files.get(&ino).is_some_and(|file| file.attached.range(..token).next().is_some())
    }

    /// Whether the file's newest attached writeback [is unawaited](QueuedWriteback::is_unawaited).
    pub fn has_unawaited(&self, ino: InodeId) -> bool {
        let newest = self.files.get(&ino).and_then(|file| file.attached.last());
        newest.is_some_and(|token| self.by_token[token].is_unawaited)
    }

    pub fn is_stalled(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|file| file.stall.is_none())
    }

    /// The writebacks that are not running.
    pub fn waiting(&self) -> Vec<u64> {
        self.files.values().flat_map(|file| &file.waiting).copied().collect()
    }

    /// The detached changes that the request `reader` must see in these bytes, oldest first.
    pub fn overlay(&self, ino: InodeId, bytes: Range<u64>, reader: u64) -> Vec<Diff> {
        let Some(file) = self.files.get(&ino) else { return Vec::new() };
        let near = (bytes.start.saturating_sub(file.longest), 0)..(bytes.end, 0);
        let tokens = BTreeSet::from_iter(file.by_offset.range(near).map(|(_, token)| *token));
        let earlier = tokens.range(..reader).map(|token| &self.by_token[token]);
        earlier.filter(|it| it.overlaps(&bytes)).flat_map(|it| it.parts.clone()).collect()
    }

    /// Adds a writeback. Its file counts as stalled if nothing progresses until `stall` is over.
    pub fn add(&mut self, token: u64, new: QueuedWriteback, stall: Countdown) {
        let file = self.files.entry(new.ino).or_insert_with(|| FileQueue::new(stall));
        file.waiting.insert(token);
        file.attached.insert(token);
        self.by_token.insert(token, new);
    }

    /// Notices outages. `mappable` lists the files whose stores other mounts do not wait for.
    pub fn set_lease_epoch(&mut self, new: Option<u64>, mappable: impl FnOnce() -> Vec<InodeId>) {
        let old = std::mem::replace(&mut self.lease_epoch, new);
        if old.is_some() && old != new {
            self.interrupted = mappable().into_iter().collect();
        }
    }

    /// Returns the file's next step, and records it as taken. While it is stalled, its writebacks
    /// are detached, up to `stalled_bytes_max`.
    pub fn poll(
        &mut self,
        ino: InodeId,
        conditions: Conditions,
        stalled_bytes_max: u64,
    ) -> Option<(u64, Step)> {
        let Conditions { cover, first_excluded, awaits_claim } = conditions;
        let share = RUNNING_MAX.div_ceil(self.files.len().max(1));
        let file = self.files.get_mut(&ino)?;

        let is_stalled = file.stall.is_none() && self.detached_bytes < stalled_bytes_max;
        if is_stalled && let Some(&token) = file.attached.first() {
            let custody = if cover == Cover::Present { Custody::Covered } else { Custody::Late };
            // A running attempt would escape the check. New ones would prolong the wait for it.
            if custody == Custody::Late && file.running.contains(&token) {
                return None;
            }

            let writeback = &self.by_token[&token];
            file.attached.remove(&token);
            file.detached.insert(token, custody);
            file.by_offset.insert((writeback.bytes.start, token));
            file.longest = file.longest.max(writeback.length());
            self.detached_bytes += writeback.length();
            return Some((token, Step::Detach));
        }

        if file.paused_until.is_some() {
            return None;
        }
        let token = *file.waiting.first()?;
        let next = &self.by_token[&token];
        let has_room = self.running < RUNNING_MAX
            && self.running_bytes < RUNNING_BYTES_MAX
            && file.running.len() < share;
        let has_turn = has_room || file.running.is_empty();
        if !has_turn || file.running.iter().any(|it| self.by_token[it].overlaps(&next.bytes)) {
            return None;
        }
        let step = match file.detached.get(&token) {
            None if token >= first_excluded => return None,
            Some(Custody::Late) if cover == Cover::Missing => return None,
            Some(Custody::Late) => Step::Check,
            // An attempt that an outage has interrupted could otherwise land at any later time.
            None if next.is_unawaited && awaits_claim => return None,
            _ if next.is_unawaited && self.interrupted.contains(&ino) => Step::Check,
            _ => Step::Write,
        };

        file.waiting.remove(&token);
        file.running.insert(token);
        self.running += 1;
        self.running_bytes += next.length();
        Some((token, step))
    }

    /// Records what a failed attempt may not have written.
    pub fn set_parts(&mut self, token: u64, parts: Vec<Diff>) {
        self.by_token.get_mut(&token).expect("the writeback is queued").parts = parts;
    }

    /// Repeats the writeback's current step at `at`. A timeout stalls the file at once.
    pub fn retry(&mut self, token: u64, at: Time, status: Status) {
        let file = self.stop(token);
        file.waiting.insert(token);
        file.paused_until = Some(at);
        file.failure = Some(status);
        if status == Status::TimedOut {
            file.stall = None;
        }
    }

    /// The error of a stalled file's attempt, until the next one begins.
    pub fn recent_failure(&self, ino: InodeId) -> Option<Status> {
        let file = self.files.get(&ino)?;
        file.failure.filter(|_| file.stall.is_none() && file.paused_until.is_some())
    }

    /// Removes a writeback that has succeeded, or failed for good.
    pub fn remove(&mut self, token: u64) -> QueuedWriteback {
        self.stop(token);
        let writeback = self.by_token.remove(&token).expect("the writeback is queued");
        let file = self.files.get_mut(&writeback.ino).expect("its file has a queue");
        file.failure = None;
        for tokens in [&mut file.waiting, &mut file.attached] {
            tokens.remove(&token);
        }
        if file.detached.remove(&token).is_some() {
            file.by_offset.remove(&(writeback.bytes.start, token));
            self.detached_bytes -= writeback.length();
        }
        if file.attached.is_empty() && file.detached.is_empty() {
            self.files.remove(&writeback.ino);
            if self.lease_epoch.is_some() {
                self.interrupted.remove(&writeback.ino);
            }
        }
        writeback
    }

    /// All files share the mount's link, so any progress counts for those that are not failing.
    pub fn on_progress(&mut self, stall: Countdown) {
        for file in self.files.values_mut().filter(|file| file.failure.is_none()) {
            file.stall = Some(stall);
        }
    }

    pub fn on_deadline(&mut self, now: Time) {
        for file in self.files.values_mut() {
            file.stall.take_if(|stall| stall.is_over(now));
            file.paused_until.take_if(|until| *until <= now);
        }
    }

    pub fn next_deadline(&self) -> Time {
        let deadlines =
            |file: &FileQueue| [file.stall.map(|it| it.next_check()), file.paused_until];
        self.files.values().flat_map(deadlines).flatten().min().unwrap_or(Time::NEVER)
    }

    pub fn check_invariants(&self) {
        let sum = |count: fn(&FileQueue) -> usize| self.files.values().map(count).sum::<usize>();
        assert_eq!(self.running, sum(|file| file.running.len()));
        assert_eq!(self.by_token.len(), self.running + sum(|file| file.waiting.len()));
        assert_eq!(self.by_token.len(), sum(|file| file.attached.len() + file.by_offset.len()));
        assert!(self.running <= RUNNING_MAX + self.files.len());
    }

    /// Ends the writeback's current step.
    fn stop(&mut self, token: u64) -> &mut FileQueue {
        let writeback = &self.by_token[&token];
        let file = self.files.get_mut(&writeback.ino).expect("its file has a queue");
        if file.running.remove(&token) {
            self.running -= 1;
            self.running_bytes -= writeback.length();
        }
        file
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
            is_unawaited: false,
            changes: parts.clone(),
            parts,
            session: 0,
        };
        queue.add(token, new, Countdown::new(Time(0), Duration::from_secs(8)));
    }

    fn steps(queue: &mut WritebackQueue) -> Vec<(u64, Step)> {
        let conditions =
            Conditions { cover: Cover::Present, first_excluded: u64::MAX, awaits_claim: false };
        let next = || queue.files().into_iter().find_map(|ino| queue.poll(ino, conditions, 20));
        let steps = std::iter::from_fn(next).collect();
        queue.check_invariants();
        steps
    }

    #[test]
    fn another_file_overtakes_a_backlog() {
        for (length, started) in [(1, RUNNING_MAX), (RUNNING_BYTES_MAX / 4, 4)] {
            let mut queue = WritebackQueue::default();
            (0..100).for_each(|n| add(&mut queue, n, 5, n * length..(n + 1) * length));
            assert_eq!(steps(&mut queue).len(), started);
            add(&mut queue, 100, 6, 0..1);
            assert_eq!(steps(&mut queue), [(100, Step::Write)]);
        }
    }

    #[test]
    fn a_retry_precedes_later_stores_to_its_page() {
        let mut queue = WritebackQueue::default();
        add(&mut queue, 1, 5, 0..10);
        assert_eq!(steps(&mut queue), [(1, Step::Write)]);
        queue.retry(1, Time(9), Status::TimedOut);
        add(&mut queue, 2, 5, 0..10);
        add(&mut queue, 3, 5, 0..10);
        assert_eq!(steps(&mut queue), [(1, Step::Detach), (2, Step::Detach)], "the limit");
        let overlay = queue.overlay(InodeId(5), 9..20, 4);
        assert_eq!(Vec::from_iter(overlay.iter().map(|diff| diff.bytes[0])), [1, 2]);
        queue.on_deadline(Time(9));
        assert_eq!(steps(&mut queue), [(1, Step::Write)]);
    }
}
