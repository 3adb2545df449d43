//! Brings the kernel's pages and size of a file up to date.
//!
//! A reply cannot be trusted to do that. The kernel applies it on the requesting thread, which may
//! run arbitrarily late, and other threads see the new size before the old pages are gone. A
//! *refresh* uses notifications instead, which are complete when they return:
//!
//! 1. Drop the stale pages. This waits for the reads in flight, and later reads get newer data. It
//!    also supersedes all replies, so those that lower the size must have been applied before.
//! 2. Wait for [stragglers](super::stragglers), and raise the size.
//! 3. Drop the empty page that step 2 leaves behind. A reader would hold a reference to it while
//!    waiting for its data, and could then combine that data with a later size. Also drop the old
//!    last page if it was read in between, because the kernel may have zeroed its end.
//!
//! These steps need only page locks, so a request that holds an inode or directory lock can wait
//! for them. One refresh runs per file at a time.

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::file::{Changes, File};
use super::notifications::{Notification, Notifications};
use super::span::Span;
use super::stragglers::Stragglers;
use crate::fs::requests::Token;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Step {
    #[default]
    DropStale,
    /// Precedes `DropStale` if a straggler is about to lower the size.
    AwaitShrink,
    AwaitStragglers,
    Extend,
    DropLast,
    Done,
}

/// The running refresh of a file, and the next one.
#[derive(Debug, Default)]
pub(super) struct Refresh {
    step: Step,
    /// The step's notification, once it is sent.
    sent: Option<u64>,
    /// When the step stops waiting for the file to become quiet.
    postponed_until: Option<Time>,
    has_awaited_shrink: bool,
    changes: Changes,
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
    pub fn has_started(&self) -> bool {
        match self.step {
            Step::DropStale => self.sent.is_some(),
            Step::AwaitShrink => false,
            _ => true,
        }
    }

    pub fn is_extending(&self) -> bool {
        self.step == Step::Extend && self.sent.is_some()
    }

    pub fn deadline(&self) -> Option<Time> {
        self.postponed_until
    }

    /// Makes sure that all changes to `file` so far are covered, and lets a request wait for that.
    pub fn join(&mut self, file: &File, waiter: Option<Token>) {
        if self.has_started() && file.is_due() {
            self.next.get_or_insert_default().extend(waiter);
        } else {
            self.waiters.extend(waiter);
        }
    }

    /// Keeps the refresh from undoing a truncation to `size`.
    pub fn limit(&mut self, size: u64) {
        if !self.is_extending() {
            self.changes.size = self.changes.size.min(size);
        }
    }

    pub fn on_notified(&mut self, id: u64, file: &mut File) {
        if self.sent.take_if(|sent| *sent == id).is_none() {
            return;
        }
        self.step = match self.step {
            Step::AwaitShrink => Step::DropStale,
            Step::DropStale if self.changes.is_resized => Step::AwaitStragglers,
            Step::AwaitStragglers => Step::Extend,
            Step::Extend => {
                file.on_extended(self.changes.size);
                Step::DropLast
            }
            _ => Step::Done,
        };
    }

    /// Sends the next notification, or completes the refresh.
    ///
    /// While the file `is_busy`, each step is postponed briefly. That is not needed for
    /// correctness. It keeps notifier threads from blocking in the kernel, and lets short reads and
    /// revalidations lower the size before they are superseded.
    pub fn advance(
        &mut self,
        now: Time,
        ino: InodeId,
        file: &mut File,
        mut stragglers: Option<&mut Stragglers>,
        is_busy: bool,
        notifications: &mut Notifications,
    ) -> Option<Refreshed> {
        let mut await_stragglers = || {
            let start = |threads| notifications.send(Notification::AwaitThreads { ino, threads });
            stragglers.as_mut()?.wait(start)
        };
        if self.step == Step::AwaitStragglers && self.sent.is_none() {
            self.sent = await_stragglers();
            if self.sent.is_none() {
                self.step = Step::Extend;
            }
        }
        if self.sent.is_some() {
            return None;
        }
        if !self.has_started() {
            self.changes.size = file.size();
        }
        let size = self.changes.size;
        let is_done = match self.step {
            Step::AwaitShrink | Step::DropStale => !file.is_due(),
            Step::AwaitStragglers | Step::Extend | Step::DropLast => size == 0,
            Step::Done => true,
        };
        if is_done {
            let next = self.next.take().map(|waiters| Refresh { waiters, ..Refresh::default() });
            return Some(Refreshed { waiters: std::mem::take(&mut self.waiters), size, next });
        }
        if is_busy && now < *self.postponed_until.get_or_insert(now + limits::RECALL_WAIT_MAX) {
            return None;
        }
        self.postponed_until = None;
        if !self.has_started()
            && file.is_shrinking()
            && !std::mem::replace(&mut self.has_awaited_shrink, true)
            && let Some(id) = await_stragglers()
        {
            (self.step, self.sent) = (Step::AwaitShrink, Some(id));
            return None;
        }
        self.sent = Some(notifications.send(match self.step {
            Step::DropStale => {
                self.changes = file.take_changes();
                Notification::drop_pages(ino, self.changes.stale)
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
    pub fn into_waiters(self) -> impl Iterator<Item = Token> {
        self.waiters.into_iter().chain(self.next.into_iter().flatten())
    }
}
