//! Brings the kernel's pages and size of a file up to date.
//!
//! A reply cannot be trusted to do that. The kernel applies it on the requesting thread, which may
//! run arbitrarily late, and other threads see the new size before the old pages are gone. A
//! *refresh* uses notifications instead, which are complete when they return:
//!
//! 1. Drop the stale pages. This waits for the reads in flight, and later reads get newer data. It
//!    also supersedes all replies.
//! 2. Raise the size.
//! 3. Drop the empty page that step 2 leaves behind. A reader would hold a reference to it while
//!    waiting for its data, and could then combine that data with a later size. Also drop the old
//!    last page if it was read in between, because the kernel may have zeroed its end.
//! 4. Lower the size, which no notification can do. A thread of the mount [visits](Visit) the file,
//!    and applies the reply to its own lookup. It then reads the kernel's size, so an attempt that
//!    was superseded can be repeated.
//!
//! These steps need only page locks, so a request that holds an inode or directory lock can wait
//! for them. A visit may also need the root directory's lock; see [`Refresh::unblock`]. One refresh
//! runs per file at a time.

use std::time::Duration;

use dfs_proto::countdown::Countdown;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::file::File;
use super::in_flight::{InFlight, InFlightRequests};
use super::notifications::{Notification, Notifications, Visit};
use super::span::Span;
use crate::fs::requests::Token;

/// A visit that takes longer to reach the mount may be blocked by one of the waiting requests.
const VISIT_DELAY_MAX: Duration = limits::OP_TIMEOUT.checked_div(4).unwrap();

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Step {
    #[default]
    DropStale,
    Extend,
    DropLast,
    Lower,
}

/// How far a visit has come.
#[derive(Clone, Copy, Debug, Default)]
enum Progress {
    Sent,
    Answered,
    #[default]
    Complete,
}

/// The running refresh of a file, and the next one.
#[derive(Debug, Default)]
pub(super) struct Refresh {
    step: Step,
    /// The step's notification, once it is sent.
    sent: Option<u64>,
    /// When the step stops waiting for the file to become quiet.
    postponed_until: Option<Time>,
    visit: Progress,
    /// Runs until the visit is known to have reached the mount.
    arrival: Option<Countdown>,
    /// When to release the requests that may block a visit.
    unblock_at: Option<Time>,
    /// The writes whose replies would supersede a visit.
    writes: Vec<Token>,
    /// The truncation that waits until the size is set, which would otherwise undo it.
    pub truncation: Option<Token>,
    /// The size to give the kernel, and whether it may have a smaller one.
    size: u64,
    must_extend: bool,
    /// The size when the last request joined. This mount's writes may have raised it beyond `size`.
    joined_size: u64,
    /// The requests that wait for this refresh.
    waiters: Vec<Token>,
    /// Set if another refresh follows, to the requests that wait for it.
    next: Option<Vec<Token>>,
}

/// A completed refresh.
pub(super) struct Refreshed {
    pub waiters: Vec<Token>,
    pub size: u64,
    pub next: Option<Refresh>,
}

impl Refresh {
    /// Skips the first step, because the writer is about to raise the size anyway. Until then,
    /// dropping a dirty page would write it back, which zeroes the bytes beyond the size.
    pub(crate) fn after_extending_write(size: u64) -> Self {
        Refresh { step: Step::Extend, size, joined_size: size, ..Refresh::default() }
    }

    pub(crate) fn has_started(&self) -> bool {
        self.step != Step::DropStale || self.sent.is_some()
    }

    fn is_extending(&self) -> bool {
        self.step == Step::Extend && self.sent.is_some()
    }

    /// Whether a thread of the mount may be about to set the size.
    pub(crate) fn is_resizing(&self) -> bool {
        self.is_extending() || matches!(self.visit, Progress::Answered)
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.postponed_until.or(self.unblock_at)
    }

    /// Makes sure that all changes to `file` so far are covered, and lets a request wait for that.
    pub(crate) fn join(&mut self, file: &File, waiter: Option<Token>) {
        if self.has_started() && file.is_due() {
            self.next.get_or_insert_default().extend(waiter);
        } else {
            self.waiters.extend(waiter);
            self.joined_size = file.size();
        }
    }

    /// Keeps the refresh from undoing a truncation to `size`.
    pub(crate) fn limit(&mut self, size: u64) {
        self.joined_size = self.joined_size.min(size);
        if !self.is_extending() {
            self.size = self.size.min(size);
        }
    }

    /// Returns whether the reply to a write must wait, so that a busy writer cannot starve a visit.
    pub(crate) fn hold_write(&mut self, token: Token) -> bool {
        self.writes.extend((self.step == Step::Lower).then_some(token));
        self.step == Step::Lower
    }

    /// Called for the lookup of one of the file's `visits`, which does not say of which.
    pub(crate) fn on_visit_arrived(&mut self, mut visits: impl Iterator<Item = u64>) {
        if visits.all(|id| Some(id) == self.sent) {
            self.arrival = None;
        }
    }

    /// Returns the size with which to answer a visit at once, if the refresh waits for that.
    pub(crate) fn answer_visit(&mut self, file: &mut File) -> Option<u64> {
        self.sent.filter(|_| self.step == Step::Lower)?;
        self.visit = Progress::Answered;
        Some(file.lower())
    }

    /// Records the kernel's size at the end of the visit `id`.
    pub(crate) fn on_visited(&mut self, id: u64, file: &mut File, size: u64) {
        if self.sent == Some(id) {
            self.visit = Progress::Complete;
            file.on_size_reached(size);
        }
    }

    /// Returns the requests that must stop waiting, because a visit may be waiting for them: a
    /// write can have a page locked, and others a directory. The kernel does not reveal all such
    /// cycles. If the visit still does not arrive, only the requests that depend on the kernel's
    /// size keep waiting. They time out rather than use the old one.
    pub(crate) fn unblock(&mut self, now: Time, requests: &InFlightRequests) -> Vec<Token> {
        if self.unblock_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.unblock_at = Some(now + limits::RECALL_WAIT_MAX);
        let mut released = std::mem::take(&mut self.writes);
        if let Some(countdown) = &mut self.arrival {
            let is_late = countdown.is_over(now);
            let may_block = |token: &mut Token| match requests.get(*token) {
                Some((
                    _,
                    InFlight::Revalidate { .. } | InFlight::Open { .. } | InFlight::Lock { .. },
                )) => false,
                _ => is_late || requests.locks_a_directory(*token),
            };
            for waiters in self.next.iter_mut().chain([&mut self.waiters]) {
                released.extend(waiters.extract_if(.., may_block));
            }
        }
        released
    }

    pub(crate) fn on_notified(&mut self, id: u64, file: &mut File) {
        if self.sent.take_if(|sent| *sent == id).is_none() {
            return;
        }
        self.arrival = None;
        self.step = match self.step {
            Step::DropStale if self.must_extend => Step::Extend,
            Step::Extend => {
                file.on_size_reached(self.size);
                Step::DropLast
            }
            Step::Lower if !matches!(std::mem::take(&mut self.visit), Progress::Complete) => {
                file.on_visit_failed();
                Step::Lower
            }
            _ => Step::Lower,
        };
    }

    /// Sends the next notification, or completes the refresh.
    ///
    /// While the file `is_busy`, each step is postponed briefly. That is not needed for
    /// correctness. It keeps notifier threads from blocking in the kernel.
    pub(crate) fn advance(
        &mut self,
        now: Time,
        ino: InodeId,
        file: &mut File,
        is_open: bool,
        is_busy: bool,
        notifications: &mut Notifications,
    ) -> Option<Refreshed> {
        if self.sent.is_some() {
            return None;
        }
        if !self.has_started() {
            self.size = file.size();
        }
        let size = self.size;
        if size == 0 && self.has_started() {
            (self.step, self.postponed_until) = (Step::Lower, None);
        }
        let is_done = match self.step {
            Step::DropStale => !file.is_due(),
            Step::Extend | Step::DropLast => false,
            // Visiting a closed file could make an unmount fail.
            Step::Lower => !(file.must_lower() && is_open),
        };
        if is_done {
            let next = self.next.take().map(|waiters| Refresh { waiters, ..Refresh::default() });
            self.waiters.append(&mut self.writes);
            let size = size.max(self.joined_size);
            return Some(Refreshed { waiters: std::mem::take(&mut self.waiters), size, next });
        }
        if self.step == Step::Lower {
            self.sent = Some(notifications.send(Notification::Visit(ino, Visit::Size)));
            self.visit = Progress::Sent;
            self.arrival = Some(Countdown::new(now, VISIT_DELAY_MAX));
            self.unblock_at.get_or_insert(now + limits::RECALL_WAIT_MAX);
            return None;
        }
        if is_busy && now < *self.postponed_until.get_or_insert(now + limits::RECALL_WAIT_MAX) {
            return None;
        }
        self.postponed_until = None;
        self.sent = Some(notifications.send(match self.step {
            Step::DropStale => {
                self.must_extend = file.must_extend();
                Notification::drop_pages(ino, file.take_stale())
            }
            Step::Extend => Notification::Extend { ino, size },
            _ => {
                let mut span = Span::of_bytes(size - 1, size);
                span.add(file.stale());
                Notification::drop_pages(ino, span)
            }
        }));
        None
    }

    /// The requests that waited for an inode that the kernel has evicted.
    pub(crate) fn into_waiters(self) -> impl Iterator<Item = Token> {
        let others = self.writes.into_iter().chain(self.truncation);
        self.waiters.into_iter().chain(self.next.into_iter().flatten()).chain(others)
    }
}
