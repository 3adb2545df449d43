//! *Drains* a file: waits until all stores through its mappings have reached the mount.
//!
//! An invalidation writes dirty pages back and waits for them. Before Linux 6.16, however, a page
//! counts as clean once a copy of it is queued, for example by `munmap`. Such a writeback can be in
//! four places, which a drain checks in order:
//!
//! 1. Held back by a truncation or sync, whose thread has the inode lock.
//! 2. In the background queue, but only while [`BACKGROUND_MAX`] requests are active.
//! 3. In the queue from which the mount reads, ahead of a queue marker.
//! 4. Chained to an earlier writeback of the same page, and queued when that completes.
//!
//! A drain that is to keep the pages makes a [`Visit::Flush`] instead. It falls back on the steps
//! above if that fails or is slow.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dfs_proto::countdown::Countdown;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::in_flight::{InFlight, InFlightRequests};
use super::notifications::{Notification, Notifications, Visit};
use super::span::Span;
use crate::fs::requests::Token;

/// Maximum number of background requests (read-ahead, writeback, asynchronous I/O and RELEASE) in
/// flight. It is the most that Linux allows, so that reads do not queue behind writebacks.
pub(crate) const BACKGROUND_MAX: u16 = u16::MAX;
/// With this many, Linux omits read-ahead and writeback that nothing waits for.
pub(crate) const CONGESTION_THRESHOLD: u16 = 64;
/// The background queue is FIFO, and only writebacks and RELEASE can pile up in it. So if this many
/// other transfers arrive in a row, it has no old writebacks even though it never became empty.
pub(crate) const TRANSFERS_IN_A_ROW: usize = 4096;
/// How often to check whether the background queue is empty.
const RETRY_DELAY: Duration = Duration::from_millis(1);
/// How often to check who has the inode lock. A link, unlink, rename or copy can hold it while it
/// waits, at the leader, for the recall that this drain delays. Such a request blocks no writeback,
/// so a drain goes on if it finds the same one twice.
const LOCK_CHECK_DELAY: Duration = Duration::from_millis(50);
/// How long a write under a quota may be in flight before it is taken to wait for a recall.
const QUOTA_WAIT: Duration = Duration::from_millis(200);
/// How long the writebacks of other files count as progress. They may never end.
const QUEUE_WAIT: Duration = Duration::from_secs(90);
/// Linux chains at most two writebacks of a page to the one in flight. Further rounds would only
/// wait for stores that came after the drain began.
const ROUNDS_MAX: u32 = 3;
/// How long to wait for a visit, which may be blocked on the root directory's lock.
const VISIT_WAIT: Duration = Duration::from_millis(250);

/// How much a drain has to wait for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum DrainScope {
    /// The dirty pages in the bytes `start..end`. Direct I/O waits for queued writebacks itself.
    Bytes { start: u64, end: u64 },
    /// The whole file, for a request that holds its inode lock.
    LockedFile,
    /// The whole file.
    File,
    /// Like `File`, but the pages may stay cached.
    Stores,
    /// Like `File`, for the pages in the bytes `start..end`.
    Evicted { start: u64, end: u64 },
}

impl DrainScope {
    pub(crate) fn drops_all_pages(self) -> bool {
        matches!(self, DrainScope::File | DrainScope::LockedFile)
    }

    fn pages(self) -> Span {
        match self {
            DrainScope::Bytes { start, end } | DrainScope::Evicted { start, end } => {
                Span::of_bytes(start, end)
            }
            _ => Span::ALL,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Wait {
    /// The visit has yet to be sent.
    Start,
    Visit {
        sent: u64,
        until: Time,
    },
    Pages(u64),
    InodeLock {
        sent: u64,
        check_at: Time,
        /// The request that may have held the lock at the last check.
        holder: Option<Token>,
    },
    Marker(u64),
    Retry(Time),
    /// For the file's writebacks up to this request.
    Writebacks(Token),
}

#[derive(Debug)]
pub(super) struct Drain {
    pub ino: InodeId,
    pub scope: DrainScope,
    pub began: Token,
    wait: Wait,
    rounds: u32,
    /// An upper bound on the background requests that were active when the marker was sent.
    background: usize,
    transfers_in_a_row: usize,
    /// Whether a writeback of the file has completed since the marker was sent.
    has_written: bool,
    /// Since when only other files have been written back.
    queued_since: Option<Time>,
    /// `None` once the stall was reported.
    countdown: Option<Countdown>,
    /// See [`Drains::watch`]: when to check next, and the oldest write at the last check.
    write_check: Option<(Time, Option<Token>)>,
}

#[derive(Debug, Default)]
pub(super) struct Drains {
    /// Whether the kernel queues copies of pages.
    pub uses_markers: bool,
    /// Set if it may differ from [`BACKGROUND_MAX`].
    pub background_max: Option<u16>,
    drains: BTreeMap<u64, Drain>,
    finished: VecDeque<(u64, Drain)>,
}

impl Drains {
    pub(crate) fn begin(
        &mut self,
        id: u64,
        ino: InodeId,
        scope: DrainScope,
        began: Token,
        countdown: Countdown,
        notifications: &mut Notifications,
    ) {
        let wait = match scope {
            DrainScope::Stores => Wait::Start,
            _ => Wait::Pages(notifications.send(Notification::drop_pages(ino, scope.pages()))),
        };
        let drain = Drain {
            ino,
            scope,
            began,
            wait,
            rounds: 0,
            background: 0,
            transfers_in_a_row: 0,
            has_written: false,
            queued_since: None,
            countdown: Some(countdown),
            write_check: None,
        };
        self.drains.insert(id, drain);
    }

    /// Marks the drain as one that delays a recall, and watches it for deadlocks.
    ///
    /// Near the limit of a quota, the leader holds a write until all delegations there are
    /// returned, this mount's too. That write may have locked a page or the inode, or be a
    /// writeback, so the drain would wait for it.
    pub(crate) fn watch(&mut self, now: Time, id: u64) {
        self.drains.entry(id).and_modify(|drain| drain.write_check = Some((now, None)));
    }

    /// Returns the watched drains that the same write has blocked since the last check.
    pub(crate) fn take_deadlocked(&mut self, now: Time, requests: &InFlightRequests) -> Vec<u64> {
        let check = |(id, drain): (&u64, &mut Drain)| {
            let (_, previous) = drain.write_check.take_if(|(at, _)| *at <= now)?;
            let write = requests.oldest_write(drain.ino);
            let is_deadlocked = write.is_some() && write == previous;
            drain.write_check = (!is_deadlocked).then_some((now + QUOTA_WAIT, write));
            is_deadlocked.then_some(*id)
        };
        self.drains.iter_mut().filter_map(check).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.drains.is_empty()
    }

    pub(crate) fn is_visiting(&self, ino: InodeId) -> bool {
        self.drains.values().any(|drain| drain.ino == ino && drain.scope == DrainScope::Stores)
    }

    /// Completes the drain that waits for this successful visit, if any.
    pub(crate) fn on_visited(&mut self, visit: u64) {
        let awaits =
            |drain: &Drain| matches!(drain.wait, Wait::Visit { sent, .. } if sent == visit);
        let id = self.drains.iter().find_map(|(id, drain)| awaits(drain).then_some(*id));
        self.finished.extend(id.and_then(|id| self.drains.remove_entry(&id)));
    }

    pub(crate) fn on_request(&mut self, request: &InFlight) {
        for drain in self.drains.values_mut().filter(|_| request.may_be_background()) {
            drain.background += 1;
            match request {
                InFlight::Write { mapped: true, .. } => drain.transfers_in_a_row = 0,
                InFlight::Release => {}
                _ => drain.transfers_in_a_row += 1,
            }
        }
    }

    /// Called when a writeback of the file completes, which restarts the timeout. If the background
    /// queue was full, the drains of other files have come closer to its front too.
    pub(crate) fn on_written_back(
        &mut self,
        now: Time,
        ino: InodeId,
        background: usize,
        countdown: Countdown,
    ) {
        let was_full = background + 1 >= self.background_max.unwrap_or(BACKGROUND_MAX).into();
        for drain in self.drains.values_mut().filter(|drain| drain.ino == ino || was_full) {
            if drain.ino == ino {
                (drain.has_written, drain.queued_since) = (true, None);
            } else if now >= *drain.queued_since.get_or_insert(now) + QUEUE_WAIT {
                continue;
            }
            drain.countdown = drain.countdown.and(Some(countdown));
        }
    }

    pub(crate) fn restart_timeouts(&mut self, ino: InodeId, countdown: Countdown) {
        for drain in self.drains.values_mut().filter(|drain| drain.ino == ino) {
            drain.countdown = drain.countdown.and(Some(countdown));
        }
    }

    /// Advances the drains. `notified` is the notification that has just completed, if any.
    pub(crate) fn advance(
        &mut self,
        now: Time,
        notified: Option<u64>,
        requests: &InFlightRequests,
        notifications: &mut Notifications,
    ) {
        if self.drains.is_empty() {
            return;
        }
        let mut done = Vec::new();
        for (id, drain) in &mut self.drains {
            let is_ready = match drain.wait {
                Wait::Start => {
                    let sent = notifications.send(Notification::Visit(drain.ino, Visit::Flush));
                    drain.wait = Wait::Visit { sent, until: now + VISIT_WAIT };
                    false
                }
                Wait::Visit { sent, until } if notified == Some(sent) || until <= now => {
                    tracing::debug!(ino = %drain.ino, "no flush by a visit; dropping pages");
                    let sent = notifications.send(Notification::drop_pages(drain.ino, Span::ALL));
                    (drain.scope, drain.wait) = (DrainScope::File, Wait::Pages(sent));
                    false
                }
                Wait::Visit { .. } => false,
                Wait::InodeLock { sent, check_at, holder: previous } if check_at <= now => {
                    // A sync may be waiting for these writebacks, and holding back others.
                    let is_idle = requests.writebacks(drain.ino).next().is_none();
                    let is_truncated = requests.truncation(drain.ino).is_some();
                    let holder = requests.possible_lock_holder(drain.ino);
                    let holder = holder.filter(|_| is_idle && !is_truncated);
                    drain.wait = Wait::InodeLock { sent, check_at: now + LOCK_CHECK_DELAY, holder };
                    notified == Some(sent) || holder.is_some() && holder == previous
                }
                Wait::Pages(sent) | Wait::InodeLock { sent, .. } | Wait::Marker(sent) => {
                    notified == Some(sent)
                }
                Wait::Retry(at) => at <= now,
                Wait::Writebacks(last) => {
                    requests.writebacks(drain.ino).next().is_none_or(|first| first > last)
                }
            };
            if is_ready {
                let is_simple =
                    !self.uses_markers || matches!(drain.scope, DrainScope::Bytes { .. });
                let max = self.background_max.unwrap_or(BACKGROUND_MAX);
                match (!is_simple).then(|| drain.next(now, requests, notifications, max)).flatten()
                {
                    Some(wait) => drain.wait = wait,
                    None => done.push(*id),
                }
            }
        }
        self.finished.extend(done.iter().filter_map(|id| self.drains.remove_entry(id)));
    }

    /// Whether [`Drains::advance`] or [`Drains::poll_finished`] may have anything to do.
    pub(crate) fn has_work(&self) -> bool {
        !self.drains.is_empty() || !self.finished.is_empty()
    }

    pub(crate) fn poll_finished(&mut self) -> Option<(u64, Drain)> {
        self.finished.pop_front()
    }

    /// Returns the drains that have just exceeded their timeout.
    pub(crate) fn take_stalled(&mut self, now: Time) -> impl Iterator<Item = u64> {
        self.drains.iter_mut().filter_map(move |(id, drain)| {
            drain.countdown.take_if(|countdown| countdown.is_over(now)).map(|_| *id)
        })
    }

    pub(crate) fn next_deadline(&self) -> Time {
        let deadline = |drain: &Drain| match drain.wait {
            Wait::Retry(at)
            | Wait::Visit { until: at, .. }
            | Wait::InodeLock { check_at: at, .. } => Some(at),
            _ => drain.countdown.map(|countdown| countdown.next_check()),
        };
        let write_checks = self.drains.values().filter_map(|drain| Some(drain.write_check?.0));
        self.drains.values().filter_map(deadline).chain(write_checks).min().unwrap_or(Time::NEVER)
    }
}

impl Drain {
    /// Starts the next step, if there is one.
    fn next(
        &mut self,
        now: Time,
        requests: &InFlightRequests,
        notifications: &mut Notifications,
        background_max: u16,
    ) -> Option<Wait> {
        match self.wait {
            Wait::Pages(_) if self.scope != DrainScope::LockedFile => {
                let sent = notifications.send(Notification::wait_for_inode_lock(self.ino));
                let check_at = now + LOCK_CHECK_DELAY;
                return Some(Wait::InodeLock { sent, check_at, holder: None });
            }
            Wait::Marker(_) => {
                if self.background >= background_max.into()
                    && self.transfers_in_a_row < TRANSFERS_IN_A_ROW
                {
                    return Some(Wait::Retry(now + RETRY_DELAY));
                }
                self.rounds += 1;
                match requests.writebacks(self.ino).next_back() {
                    Some(last) => return Some(Wait::Writebacks(last)),
                    None if !self.has_written => return None,
                    None => {}
                }
            }
            _ => {}
        }
        self.background = requests.background();
        self.has_written = false;
        (self.rounds < ROUNDS_MAX)
            .then(|| Wait::Marker(notifications.send(Notification::QueueMarker)))
    }
}
