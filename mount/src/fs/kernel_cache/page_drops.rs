//! Schedules deferred invalidations of stale pages.
//!
//! Before a cached read(2), the kernel revalidates the file and drops stale pages itself. A memory
//! mapping, however, exposes stale pages without any request. A *check* therefore runs shortly
//! after pages become stale, and invalidates any that remain. Checks are skipped while the kernel
//! keeps revalidating the file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

/// The scheduled checks and postponed invalidations.
#[derive(Debug, Default)]
pub(super) struct PageDrops {
    /// Deadlines of invalidations that are postponed until in-flight requests release their page
    /// locks. Sending the invalidation earlier would block a notifier thread in the kernel. That
    /// thread would survive SIGKILL and hang the mount.
    postponed: BTreeMap<InodeId, Time>,
    /// When the kernel last revalidated each inode.
    revalidated: BTreeMap<InodeId, Time>,
    checks: BTreeSet<(Time, InodeId)>,
    /// The inodes in `checks`.
    scheduled: BTreeSet<InodeId>,
    /// Inodes with a skipped check since the last [`PageDrops::take_skipped`].
    skipped: BTreeSet<InodeId>,
}

impl PageDrops {
    /// Records that the kernel is revalidating a file that has stale pages or no delegation.
    pub fn on_revalidate(&mut self, now: Time, ino: InodeId) {
        self.revalidated.insert(ino, now);
    }

    /// Whether the last revalidation was less than `within` ago.
    pub fn was_revalidated(&self, now: Time, ino: InodeId, within: Duration) -> bool {
        self.revalidated.get(&ino).is_some_and(|&at| now < at + within)
    }

    /// Schedules a check, unless one is pending.
    pub fn schedule_check(&mut self, now: Time, ino: InodeId) {
        if self.scheduled.insert(ino) {
            self.checks.insert((now + limits::STALE_PAGES_AGE_MAX, ino));
        }
    }

    /// Skips a check and schedules the next one.
    pub fn skip_check(&mut self, now: Time, ino: InodeId) {
        self.skipped.insert(ino);
        self.schedule_check(now, ino);
    }

    /// Whether a check was skipped since the last call. If so, the caller sends the skipped
    /// invalidation. Without it, `KernelCache` would keep the file marked as stale, and each
    /// revalidation would drop even its valid pages. Only an invalidation clears the mark.
    pub fn take_skipped(&mut self, ino: InodeId) -> bool {
        self.skipped.remove(&ino)
    }

    /// Pops the next inode whose check is due.
    pub fn next_check(&mut self, now: Time) -> Option<InodeId> {
        let &(at, ino) = self.checks.first()?;
        if now < at {
            return None;
        }
        self.checks.pop_first();
        self.scheduled.remove(&ino);
        Some(ino)
    }

    /// Postpones an invalidation until no page of the inode is locked, or until a timeout.
    pub fn postpone(&mut self, now: Time, ino: InodeId) {
        self.postponed.entry(ino).or_insert(now + limits::RECALL_WAIT_MAX);
    }

    /// Removes a postponed invalidation, and returns whether there was one.
    pub fn take_postponed(&mut self, ino: InodeId) -> bool {
        self.postponed.remove(&ino).is_some()
    }

    /// Inodes whose postponed invalidations are past their deadline.
    pub fn overdue(&self, now: Time) -> Vec<InodeId> {
        let overdue = self.postponed.iter().filter(|(_, until)| **until <= now);
        overdue.map(|(&ino, _)| ino).collect()
    }

    /// When the next check or timeout is due.
    pub fn next_deadline(&self) -> Time {
        let check = self.checks.first().map_or(Time::NEVER, |&(at, _)| at);
        // A linear scan is fine: each in-flight request postpones at most one invalidation.
        let postponed = self.postponed.values().copied().min().unwrap_or(Time::NEVER);
        check.min(postponed)
    }

    /// Called when the kernel evicts the inode.
    pub fn forget(&mut self, ino: InodeId) {
        self.revalidated.remove(&ino);
        self.skipped.remove(&ino);
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self, locks_pages: impl Fn(InodeId) -> bool) {
        assert!(
            self.postponed.keys().all(|ino| locks_pages(*ino)),
            "a postponed invalidation waits for a locked page"
        );
        assert_eq!(
            self.checks.len(),
            self.scheduled.len(),
            "each inode has at most one scheduled check"
        );
    }
}
