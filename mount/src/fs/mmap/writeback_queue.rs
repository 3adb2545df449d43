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
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::diff::Diff;
use crate::fs::requests::Handle;

/// Limits on the writebacks in progress. A file that has none may always start one.
const RUNNING_MAX: usize = 64;
const RUNNING_BYTES_MAX: u64 = 64 << 20;
/// How many of a file's writebacks may read their twins at a time, or ahead of their turn.
const READS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct QueuedWriteback {
    pub ino: InodeId,
    pub handle: Handle,
    pub bytes: Range<u64>,
    pub sync: bool,
    /// The changes that may not have been written yet.
    pub parts: Vec<Diff>,
    /// The number of sessions that were lost before it arrived. No later one may write it.
    pub session: u64,
}

/// The tokens of one file's writebacks.
#[derive(Debug)]
struct FileQueue {
    waiting: BTreeSet<u64>,
    running: BTreeSet<u64>,
    /// Those in `waiting` whose twins must first be read from the file, and those that are reading.
    twinless: BTreeSet<u64>,
    reading: BTreeSet<u64>,
    attached: BTreeSet<u64>,
    detached: BTreeSet<u64>,
    /// Index of `detached`, and the length of the longest.
    by_offset: BTreeSet<(u64, u64)>,
    longest: u64,
    /// `None` while the file is stalled.
    stall: Option<Countdown>,
    /// Whether an attempt has failed since the last success.
    is_failing: bool,
    paused_until: Option<Time>,
}

/// What to do next with a writeback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    ReadTwins,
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
}

impl QueuedWriteback {
    pub fn length(&self) -> u64 {
        self.bytes.end - self.bytes.start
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
            twinless: BTreeSet::new(),
            reading: BTreeSet::new(),
            attached: BTreeSet::new(),
            detached: BTreeSet::new(),
            by_offset: BTreeSet::new(),
            longest: 0,
            stall: Some(stall),
            is_failing: false,
            paused_until: None,
        }
    }

    fn next_read(&self, is_recalled: bool) -> Option<u64> {
        let token = *self.twinless.iter().find(|token| !self.reading.contains(token))?;
        let is_due = is_recalled || self.waiting.range(..token).nth(READS_MAX).is_none();
        (is_due && self.reading.len() < READS_MAX).then_some(token)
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
        self.get(token).is_some_and(|it| self.files[&it.ino].detached.contains(&token))
    }

    /// The detached writebacks of a file, oldest first.
    pub fn detached(&self, ino: InodeId) -> impl DoubleEndedIterator<Item = u64> {
        self.files.get(&ino).into_iter().flat_map(|file| file.detached.iter().copied())
    }

    pub fn has_detached(&self, ino: InodeId) -> bool {
        self.detached(ino).next().is_some()
    }

    pub fn files_with_detached(&self) -> impl Iterator<Item = InodeId> {
        self.files.keys().copied().filter(|ino| self.has_detached(*ino))
    }

    pub fn lacks_twins(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|file| !file.twinless.is_empty())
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
    pub fn add(&mut self, token: u64, new: QueuedWriteback, lacks_twins: bool, stall: Countdown) {
        let file = self.files.entry(new.ino).or_insert_with(|| FileQueue::new(stall));
        file.waiting.insert(token);
        file.attached.insert(token);
        if lacks_twins {
            file.twinless.insert(token);
        }
        self.by_token.insert(token, new);
    }

    /// Returns the next step, and records it as taken. The writebacks of a file are detached while
    /// it `is_recalled`, and up to `stalled_bytes_max` while it is stalled.
    pub fn poll(
        &mut self,
        stalled_bytes_max: u64,
        is_recalled: impl Fn(InodeId) -> bool,
    ) -> Option<(u64, Step)> {
        let has_room = self.running < RUNNING_MAX && self.running_bytes < RUNNING_BYTES_MAX;
        let share = RUNNING_MAX.div_ceil(self.files.len().max(1));
        for (ino, file) in &mut self.files {
            let is_recalled = is_recalled(*ino);
            if let Some(&token) = file.attached.first()
                && (is_recalled && !file.twinless.contains(&token)
                    || file.stall.is_none() && self.detached_bytes < stalled_bytes_max)
            {
                let writeback = &self.by_token[&token];
                file.attached.remove(&token);
                file.detached.insert(token);
                file.by_offset.insert((writeback.bytes.start, token));
                file.longest = file.longest.max(writeback.length());
                self.detached_bytes += writeback.length();
                return Some((token, Step::Detach));
            }
            if file.paused_until.is_some() {
                continue;
            }
            if let Some(token) = file.next_read(is_recalled) {
                file.reading.insert(token);
                return Some((token, Step::ReadTwins));
            }
            if (file.running.is_empty() || has_room && file.running.len() < share)
                && let Some(&token) = file.waiting.first()
                && !file.twinless.contains(&token)
                && let next = &self.by_token[&token]
                && !file.running.iter().any(|other| self.by_token[other].overlaps(&next.bytes))
            {
                file.waiting.remove(&token);
                file.running.insert(token);
                self.running += 1;
                self.running_bytes += next.length();
                return Some((token, Step::Write));
            }
        }
        None
    }

    /// Replaces the writeback's changes with some that are ready to be written.
    pub fn set_parts(&mut self, token: u64, parts: Vec<Diff>) {
        let writeback = self.by_token.get_mut(&token).expect("the writeback is queued");
        writeback.parts = parts;
        let file = self.files.get_mut(&writeback.ino).expect("its file has a queue");
        file.twinless.remove(&token);
        file.reading.remove(&token);
    }

    /// Repeats the writeback's current step at `at`.
    pub fn retry(&mut self, token: u64, at: Time) {
        let file = self.stop(token);
        file.waiting.insert(token);
        file.paused_until.get_or_insert(at);
        file.is_failing = true;
    }

    /// Stalls the file without waiting for its countdown, because an attempt has timed out.
    pub fn stall(&mut self, ino: InodeId) {
        self.files.entry(ino).and_modify(|file| file.stall = None);
    }

    /// Removes a writeback that has succeeded, or failed for good.
    pub fn remove(&mut self, token: u64) -> QueuedWriteback {
        self.stop(token);
        let writeback = self.by_token.remove(&token).expect("the writeback is queued");
        let file = self.files.get_mut(&writeback.ino).expect("its file has a queue");
        file.is_failing = false;
        for tokens in [&mut file.waiting, &mut file.twinless, &mut file.attached] {
            tokens.remove(&token);
        }
        if file.detached.remove(&token) {
            file.by_offset.remove(&(writeback.bytes.start, token));
            self.detached_bytes -= writeback.length();
        }
        if file.attached.is_empty() && file.detached.is_empty() {
            self.files.remove(&writeback.ino);
        }
        writeback
    }

    /// All files share the mount's link, so any progress counts for those that are not failing.
    pub fn on_progress(&mut self, stall: Countdown) {
        for file in self.files.values_mut().filter(|file| !file.is_failing) {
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
        file.reading.remove(&token);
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

    fn add(queue: &mut WritebackQueue, token: u64, ino: u64, bytes: Range<u64>, lacks_twins: bool) {
        let parts = vec![Diff::plain((bytes.start, vec![token as u8].into()))];
        let (ino, handle) = (InodeId(ino), Handle(1));
        let new = QueuedWriteback { ino, handle, bytes, sync: false, parts, session: 0 };
        queue.add(token, new, lacks_twins, Countdown::new(Time(0), Duration::from_secs(8)));
    }

    fn steps(queue: &mut WritebackQueue, is_recalled: bool) -> Vec<(u64, Step)> {
        let steps = std::iter::from_fn(|| queue.poll(20, |_| is_recalled)).collect();
        queue.check_invariants();
        steps
    }

    #[test]
    fn another_file_overtakes_a_backlog() {
        for (length, started) in [(1, RUNNING_MAX), (RUNNING_BYTES_MAX / 4, 4)] {
            let mut queue = WritebackQueue::default();
            (0..100).for_each(|n| add(&mut queue, n, 5, n * length..(n + 1) * length, false));
            assert_eq!(steps(&mut queue, false).len(), started);
            add(&mut queue, 100, 6, 0..1, false);
            assert_eq!(steps(&mut queue, false), [(100, Step::Write)]);
        }
    }

    #[test]
    fn a_retry_precedes_later_stores_to_its_page() {
        let mut queue = WritebackQueue::default();
        add(&mut queue, 1, 5, 0..10, false);
        assert_eq!(steps(&mut queue, false), [(1, Step::Write)]);
        queue.retry(1, Time(9));
        queue.stall(InodeId(5));
        add(&mut queue, 2, 5, 0..10, false);
        add(&mut queue, 3, 5, 0..10, false);
        assert_eq!(steps(&mut queue, false), [(1, Step::Detach), (2, Step::Detach)], "the limit");
        let overlay = queue.overlay(InodeId(5), 9..20, 4);
        assert_eq!(Vec::from_iter(overlay.iter().map(|diff| diff.bytes[0])), [1, 2]);
        queue.on_deadline(Time(9));
        assert_eq!(steps(&mut queue, false), [(1, Step::Write)]);
    }

    #[test]
    fn a_recall_detaches_writebacks_once_they_have_twins() {
        let mut queue = WritebackQueue::default();
        (0..100).for_each(|n| add(&mut queue, n, 5, n..n + 1, true));
        assert_eq!(steps(&mut queue, true).len(), READS_MAX);
        queue.set_parts(0, Vec::new());
        let next = (READS_MAX as u64, Step::ReadTwins);
        assert_eq!(steps(&mut queue, true), [(0, Step::Detach), next, (0, Step::Write)]);
    }
}
