//! Reserves cluster space for writes through shared mappings.
//!
//! FUSE does not report a store into a mapped page until writeback, when the process may already
//! have exited. In a full cluster the data would be lost, silently so if the application ignores
//! errors from `msync` and `close`, as Python does. The mount therefore reserves space before it
//! returns pages of a hole to a writable mapping. If there is no space, the read fails and the
//! process gets SIGBUS, as on tmpfs.
//!
//! Many pages that the kernel reads around a fault are never modified. When space runs out, the
//! mount invalidates all reserved pages, which writes back the dirty ones and frees the
//! reservations of the rest. Scattered stores in a nearly full cluster therefore cause repeated
//! rereads.
//!
//! A plain `read` of a hole looks like a page fault to the mount, but must work in a full cluster.
//! [`UsesMapping`] distinguishes the two cases through /proc. That callback is consulted until the
//! file is known to be mapped, and again when a reservation fails. This slows down reading holes in
//! files opened read-write.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_proto::countdown::Countdown;
use dfs_proto::limits;
use dfs_proto::posix::pages::{PAGE_BYTES, touched};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, InodeId};

use crate::fs::mmap::barriers::parts_around;
use crate::fs::mmap::diff::Diff;
use crate::fs::mmap::page_bitmap::{GROUP_PAGES, Pages, contains, set};
use crate::fs::mmap::page_request::{PageRequest, PageRequests};
use crate::fs::requests::{KernelInvalidation, Reply, Request, WriteKind};

/// A thread that has not blocked yet is probed again, this many times. After that, its read counts
/// as read-ahead, for which a thread never blocks.
pub(crate) const PROBES_MAX: u32 = 4;
const PROBE_INTERVAL: Duration = Duration::from_micros(100);

/// Callback that returns whether the thread with the given ID is in a page fault. Its second
/// argument is the result to assume if the thread has not blocked yet and cannot be classified.
#[derive(Clone, Copy, Debug)]
pub struct UsesMapping(pub fn(u32, bool) -> bool);

impl Default for UsesMapping {
    fn default() -> Self {
        UsesMapping(|_, _| false)
    }
}

/// The reply to a read of a hole, held until space is reserved.
#[derive(Debug)]
struct Delayed {
    thread: u32,
    ino: InodeId,
    /// The all-zero pages in the range, any of which may be a hole.
    pages: Vec<u64>,
    range: ByteRange,
    reply: Reply,
    attempt: Attempt,
}

/// The successive attempts to reserve space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    /// Reserve the space for this session until the pages are written back.
    Session,
    /// Retry after invalidating other reserved pages to free their reservations.
    AfterInvalidation,
    /// Allocate the range in the file, like fallocate(2). Always succeeds if the range was
    /// preallocated.
    File,
}

/// Why the reply to a read is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    /// The caller must reserve this many bytes.
    Reserve(u64),
    /// [`MappedSpace::poll_probe`] will decide.
    Probe,
}

/// The next action after a reservation attempt.
#[derive(Debug)]
pub enum SpaceOutcome {
    /// Send the reply and release `unused` reserved bytes.
    Reply { reply: Reply, unused: u64 },
    /// Invalidate these page ranges, then retry.
    Drop { parts: Vec<KernelInvalidation> },
    /// Allocate the holes in this range.
    Allocate { ino: InodeId, range: ByteRange },
    /// No longer returned.
    WriteBack { ino: InodeId },
}

/// The indexes of the all-zero pages in `bytes`.
fn zero_pages(offset: u64, bytes: &[u8]) -> Vec<u64> {
    let pages = (offset / PAGE_BYTES..).zip(bytes.chunks(PAGE_BYTES as usize));
    pages.filter(|(_, page)| page.iter().all(|byte| *byte == 0)).map(|(page, _)| page).collect()
}

/// The reserved pages, and the replies that are waiting for a reservation.
#[derive(Debug, Default)]
pub struct MappedSpace {
    uses_mapping: UsesMapping,
    /// Files known to be mapped, and whether each has had a failed writeback.
    mapped: BTreeMap<InodeId, bool>,
    /// Reserved pages: holes that were read for a mapping and have not been written back since.
    pages: Pages,
    /// For each read that waits for space, by token: the reserved pages that are being invalidated
    /// to free that space, and the invalidation's timeout. A page is removed from here if the
    /// kernel rereads it.
    dropping: BTreeMap<u64, (Pages, Countdown)>,
    /// Number of pages in `pages`.
    count: u64,
    delayed: BTreeMap<u64, Delayed>,
    /// The delayed reads whose thread has not blocked yet: when to probe again, the token, and the
    /// number of probes so far.
    probes: VecDeque<(Time, u64, u32)>,
    /// For each file, the thread and the end of the last read of holes that was not a page fault.
    plain_reads: BTreeMap<InodeId, (u32, u64)>,
    /// Number of failed writebacks.
    lost: u64,
}

impl MappedSpace {
    pub fn new(uses_mapping: UsesMapping) -> Self {
        MappedSpace { uses_mapping, ..MappedSpace::default() }
    }

    /// Number of failed writebacks, each of which lost data.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// Observes a kernel request. `is_mappable` returns whether a file may have a writable mapping.
    /// Returns the number of reserved bytes to release.
    pub fn on_request(
        &mut self,
        state: &mut PageRequest,
        request: &Request,
        is_mappable: impl Fn(InodeId) -> bool,
    ) -> u64 {
        let before = self.count;
        match request {
            Request::Read { ino, range, paged: true, .. } if is_mappable(*ino) => {
                state.read = Some((*ino, *range));
            }
            Request::Write { ino, kind: WriteKind::Mapped, .. } => state.written_back = Some(*ino),
            Request::Release { .. } if !self.mapped.is_empty() || !self.plain_reads.is_empty() => {
                self.plain_reads.retain(|ino, _| is_mappable(*ino));
                let closed: BTreeSet<InodeId> =
                    self.mapped.keys().copied().filter(|ino| !is_mappable(*ino)).collect();
                self.mapped.retain(|ino, _| !closed.contains(ino));
                self.pages.retain(|(ino, _), _| !closed.contains(ino));
                self.count = self.pages.values().map(|pages| u64::from(pages.count_ones())).sum();
            }
            _ => {}
        }
        (before - self.count) * PAGE_BYTES
    }

    fn has_pages(&self, ino: InodeId) -> bool {
        self.pages.range((ino, 0)..=(ino, u64::MAX)).next().is_some()
    }

    /// Splits writeback ranges into reserved and other parts, the others last. A mixed write could
    /// fail for lack of space despite the reservation.
    pub(crate) fn divide_diffs(&self, ino: InodeId, parts: Vec<Diff>) -> Vec<Diff> {
        if !self.has_pages(ino) {
            return parts;
        }
        let mut reserved = Vec::new();
        let mut others = Vec::new();
        for mut rest in parts {
            while !rest.bytes.is_empty() {
                let Diff { offset, ref bytes, .. } = rest;
                let (first, end) = touched(offset, offset + bytes.len() as u64);
                let is_reserved = self.is_reserved(ino, first);
                let next = (first..end).find(|page| self.is_reserved(ino, *page) != is_reserved);
                let length = next.map_or(bytes.len(), |page| (page * PAGE_BYTES - offset) as usize);
                let part = rest.slice(0..length);
                rest = rest.slice(length..bytes.len());
                if is_reserved { reserved.push(part) } else { others.push(part) }
            }
        }
        reserved.extend(others);
        reserved
    }

    /// Called before a write is submitted. Returns the number of reserved bytes to release.
    pub fn on_write(
        &mut self,
        states: &PageRequests,
        ino: InodeId,
        offset: u64,
        length: usize,
    ) -> u64 {
        let before = self.count;
        if self.has_pages(ino) {
            let end = offset + length as u64;
            // A page that write(2) covers only partly stays reserved, because the kernel may still
            // write back all of it.
            let (first, end) = match states.values().any(|other| other.written_back == Some(ino)) {
                true => touched(offset, end),
                false => (offset.div_ceil(PAGE_BYTES), end / PAGE_BYTES),
            };
            self.set(ino, first..end, false);
        }
        (before - self.count) * PAGE_BYTES
    }

    /// Observes a reply. If it would return holes to a writable mapping, holds the reply. With
    /// `probes` at [`PROBES_MAX`], it decides at once.
    pub(crate) fn hold_reply(
        &mut self,
        now: Time,
        (token, state): (u64, &mut PageRequest),
        reply: &Reply,
        probes: u32,
        may_have_holes: impl Fn(InodeId) -> bool,
    ) -> Option<Hold> {
        if let (Some(ino), Reply::Error(status)) = (state.written_back.take(), reply) {
            self.on_lost(ino, *status);
        }
        let (ino, range) = state.read.take()?;
        let thread = state.thread;
        let Reply::Bytes(bytes) = reply else { return None };
        let pages = zero_pages(range.offset, bytes);
        if pages.is_empty() || !may_have_holes(ino) {
            return None;
        }
        let reply = reply.clone();
        self.delayed
            .insert(token, Delayed { thread, ino, pages, range, reply, attempt: Attempt::Session });
        self.probe(now, token, probes).ok()
    }

    /// Finds out whether a delayed read is for a mapping. If not, returns its reply.
    fn probe(&mut self, now: Time, token: u64, count: u32) -> Result<Hold, Box<Reply>> {
        let Delayed { thread, ino, range, ref pages, .. } = self.delayed[&token];
        let uses_mapping = self.uses_mapping.0;
        let reserve = Hold::Reserve(pages.len() as u64 * PAGE_BYTES);
        if self.mapped.contains_key(&ino) {
            return Ok(reserve);
        }
        if uses_mapping(thread, true) {
            if uses_mapping(thread, false) {
                return Ok(reserve);
            }
            let is_read_ahead = self.plain_reads.get(&ino) == Some(&(thread, range.offset));
            if count < PROBES_MAX && !is_read_ahead {
                self.probes.push_back((now + PROBE_INTERVAL, token, count + 1));
                return Ok(Hold::Probe);
            }
        }
        self.plain_reads.insert(ino, (thread, range.end()));
        Err(Box::new(self.delayed.remove(&token).expect("the read is delayed").reply))
    }

    /// Repeats a probe that is due. Returns the read's token, and its reply if it needs no space.
    pub(crate) fn poll_probe(&mut self, now: Time) -> Option<(u64, Result<Hold, Box<Reply>>)> {
        let (_, token, count) = self.probes.pop_front_if(|(due, ..)| *due <= now)?;
        Some((token, self.probe(now, token, count)))
    }

    pub(crate) fn next_probe(&self) -> Time {
        self.probes.front().map_or(Time::NEVER, |(due, ..)| *due)
    }

    pub(crate) fn on_lost(&mut self, ino: InodeId, status: Status) {
        self.lost += 1;
        let was_lost = self.mapped.insert(ino, true);
        if was_lost != Some(true) {
            tracing::error!(ino = ino.0, %status, "lost data written through a memory mapping; \
                locate the file with `find -inum`");
        }
    }

    /// Handles the result of a reservation attempt for the read `token`.
    pub(crate) fn on_reservation(
        &mut self,
        now: Time,
        token: u64,
        states: &PageRequests,
        result: Result<dfs_client::Reply, Status>,
    ) -> Option<SpaceOutcome> {
        let delayed = self.delayed.get_mut(&token)?;
        let failed = matches!(result, Err(Status::NoSpace | Status::SessionGone));
        // A plain read(2) needs no space.
        let must_reserve = !failed || (self.uses_mapping.0)(delayed.thread, true);
        let ino = delayed.ino;
        let range = delayed.range;
        let mut last = delayed.attempt;
        if last == Attempt::Session && failed && must_reserve {
            let parts = self.plan_drop(now, token, states);
            last = Attempt::AfterInvalidation;
            self.delayed.get_mut(&token)?.attempt = last;
            if !parts.is_empty() {
                return Some(SpaceOutcome::Drop { parts });
            }
        }
        if last == Attempt::AfterInvalidation && failed && must_reserve {
            self.delayed.get_mut(&token)?.attempt = Attempt::File;
            return Some(SpaceOutcome::Allocate { ino, range });
        }
        let Delayed { pages, reply, attempt, .. } = self.delayed.remove(&token)?;
        let mut unused = 0;
        let reply = match result {
            Err(status) if must_reserve => Reply::Error(status),
            Ok(_) if attempt != Attempt::File => {
                let before = self.count;
                self.mapped.entry(ino).or_default();
                unused = pages.len() as u64 * PAGE_BYTES;
                self.set(ino, pages, true);
                unused -= (self.count - before) * PAGE_BYTES;
                reply
            }
            _ => reply,
        };
        Some(SpaceOutcome::Reply { reply, unused })
    }

    /// Chooses the page ranges to invalidate in order to free space for the read `token`. Skips
    /// pages locked by in-flight reads, on which the invalidation would deadlock.
    fn plan_drop(
        &mut self,
        now: Time,
        token: u64,
        states: &PageRequests,
    ) -> Vec<KernelInvalidation> {
        let reads = states.values().filter_map(|state| state.read);
        let delayed = self.delayed.values().map(|delayed| (delayed.ino, delayed.range));
        let mut locked: BTreeMap<InodeId, BTreeSet<(u64, u64)>> = BTreeMap::new();
        for (ino, range) in reads.chain(delayed) {
            locked.entry(ino).or_default().insert(touched(range.offset, range.end()));
        }
        let mut pages = self.pages.clone();
        for (ino, parts) in &locked {
            parts.iter().flat_map(|(first, end)| *first..*end).for_each(|page| {
                set(&mut pages, *ino, page, false);
            });
        }
        let files: BTreeSet<InodeId> = pages.keys().map(|(ino, _)| *ino).collect();
        let mut parts = Vec::new();
        for ino in files {
            parts.extend(parts_around(ino, locked.remove(&ino).unwrap_or_default()));
        }
        if !parts.is_empty() {
            self.dropping.insert(token, (pages, Countdown::new(now, limits::RESERVE_PAUSE)));
        }
        parts
    }

    /// Abandons invalidations that timed out. Their pages may still be cached, so they stay
    /// reserved.
    ///
    /// `KernelCache` reports a timeout in the same way as a completion, so this module runs its own
    /// countdown to distinguish the two outcomes. Calling this method at every `KernelCache`
    /// deadline ensures that the countdown has expired by the time a timeout is reported.
    pub(crate) fn on_deadline(&mut self, now: Time) {
        self.dropping.retain(|_, (_, countdown)| !countdown.is_over(now));
    }

    /// Called when a [`SpaceOutcome::Drop`] completes or times out. Returns the number of reserved
    /// bytes to release.
    pub fn on_dropped(&mut self, now: Time, token: u64) -> u64 {
        let before = self.count;
        if let Some((pages, mut countdown)) = self.dropping.remove(&token)
            && !countdown.is_over(now)
        {
            for ((ino, group), bits) in pages {
                let pages = (0..GROUP_PAGES).filter(|bit| bits & (1 << bit) != 0);
                self.set(ino, pages.map(|bit| group * GROUP_PAGES + bit), false);
            }
        }
        (before - self.count) * PAGE_BYTES
    }

    /// The number of bytes to reserve for the read `token`.
    pub fn needed(&self, token: u64) -> Option<u64> {
        self.delayed.get(&token).map(|delayed| delayed.pages.len() as u64 * PAGE_BYTES)
    }

    /// Clears all reservations, which were lost with the session. Writebacks of those pages are
    /// rejected.
    pub fn on_session_lost(&mut self) {
        self.pages.clear();
        self.dropping.clear();
        self.count = 0;
    }

    fn is_reserved(&self, ino: InodeId, page: u64) -> bool {
        contains(&self.pages, ino, page)
    }

    fn set(&mut self, ino: InodeId, pages: impl IntoIterator<Item = u64>, is_reserved: bool) {
        for page in pages {
            match (set(&mut self.pages, ino, page, is_reserved), is_reserved) {
                (true, true) => self.count += 1,
                (true, false) => self.count -= 1,
                (false, _) => {}
            }
            if is_reserved {
                self.dropping.values_mut().for_each(|(pages, _)| {
                    set(pages, ino, page, false);
                });
            }
        }
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        let count = self.pages.values().map(|pages| u64::from(pages.count_ones())).sum::<u64>();
        assert_eq!(self.count, count);
        let is_valid = |ino, pages| pages != 0 && self.mapped.contains_key(ino);
        assert!(self.pages.iter().all(|((ino, _), pages)| is_valid(ino, *pages)));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::fs::requests::Handle;

    #[test]
    fn reserved_ranges_are_split_off_and_written_first() {
        const INO: InodeId = InodeId(5);
        let mut space = MappedSpace::default();
        let mut states = PageRequests::new();
        space.set(INO, [1, 64], true);
        let bytes = Bytes::from(vec![7; 70 * 4096 - 10]);
        let divided = space.divide_diffs(INO, vec![Diff::plain((10, bytes))]);
        let parts = divided.iter().map(|diff| (diff.offset, diff.bytes.len()));
        let page = 4096;
        let sixty_two = 62 * 4096;
        let reserved = [(page, 4096), (64 * page, 4096)];
        let others = [(10, 4086), (2 * page, sixty_two), (65 * page, 5 * 4096)];
        assert!(parts.eq(reserved.into_iter().chain(others)), "{divided:?}");
        assert_eq!(
            space.on_write(&states, INO, page, 100),
            0,
            "a page that write(2) covers only partly stays reserved"
        );
        assert_eq!(space.on_write(&states, INO, page, 4096), 4096);
        assert_eq!(space.on_write(&states, INO, page, 4096), 0);
        states.insert(1, PageRequest { written_back: Some(INO), ..PageRequest::default() });
        assert_eq!(
            space.on_write(&states, INO, 64 * page, 100),
            4096,
            "a writeback releases the whole page, even if the file ends inside it"
        );
    }

    #[test]
    fn a_running_thread_is_probed_again_later() {
        let mut now = Time(1);
        let mut space = MappedSpace::new(UsesMapping(|_, if_running| if_running));
        let read = |space: &mut MappedSpace, now, page: u64| {
            let range = ByteRange { offset: page * PAGE_BYTES, length: PAGE_BYTES };
            let mut state = PageRequest { read: Some((InodeId(5), range)), ..Default::default() };
            let reply = Reply::Bytes(Bytes::from(vec![0; PAGE_BYTES as usize]));
            space.hold_reply(now, (page, &mut state), &reply, 0, |_| true)
        };
        assert_eq!(read(&mut space, now, 1), Some(Hold::Probe));
        for count in 1..=PROBES_MAX {
            assert_eq!(space.poll_probe(now), None);
            now = space.next_probe();
            let (_, probed) = space.poll_probe(now).unwrap();
            assert_eq!(probed.is_err(), count == PROBES_MAX, "the last probe releases the reply");
        }
        assert_eq!(read(&mut space, now, 2), None, "read-ahead continues without a delay");
        assert_eq!(read(&mut space, now, 9), Some(Hold::Probe));
        space.uses_mapping = UsesMapping(|_, _| true);
        let probed = space.poll_probe(space.next_probe());
        assert_eq!(probed, Some((9, Ok(Hold::Reserve(PAGE_BYTES)))));
    }

    #[test]
    fn reclaiming_space_skips_locked_pages() {
        const INO: InodeId = InodeId(5);
        let now = Time(1);
        let page = PAGE_BYTES;
        let states = PageRequests::new();
        let mut space = MappedSpace::new(UsesMapping(|_, _| true));
        let read = |space: &mut MappedSpace, token: u64, first: u64| {
            let range = ByteRange { offset: first * page, length: 2 * page };
            let request = Request::Read { ino: INO, handle: Handle(1), range, paged: true };
            let mut state = PageRequest::default();
            space.on_request(&mut state, &request, |_| true);
            let reply = Reply::Bytes(Bytes::from(vec![0; 2 * page as usize]));
            let hold = space.hold_reply(now, (token, &mut state), &reply, 0, |_| true);
            assert_eq!(hold, Some(Hold::Reserve(2 * page)));
        };
        let granted = || Ok(dfs_client::Reply::Done);
        for (token, first) in [(1, 10), (2, 20), (3, 30)] {
            read(&mut space, token, first);
            let outcome = space.on_reservation(now, token, &states, granted());
            assert!(matches!(outcome, Some(SpaceOutcome::Reply { unused: 0, .. })));
        }
        read(&mut space, 4, 24);
        let outcome = space.on_reservation(now, 4, &states, Err(Status::NoSpace));
        let Some(SpaceOutcome::Drop { parts }) = outcome else { panic!("{outcome:?}") };
        let part = |first, end| KernelInvalidation::Pages { ino: INO, first, end };
        assert_eq!(parts, [part(0, 24), part(26, limits::FILE_BYTES_MAX / page)]);
        // Meanwhile one dirty page is written back, and two pages are reread.
        assert_eq!(space.on_write(&states, INO, 10 * page, page as usize), page);
        read(&mut space, 5, 20);
        space.on_reservation(now, 5, &states, granted());
        assert_eq!(space.on_dropped(now, 4), 3 * page);
        assert!(space.is_reserved(INO, 20) && !space.is_reserved(INO, 11));
        assert_eq!(space.needed(4), Some(2 * page));
        space.check_invariants();
    }
}
