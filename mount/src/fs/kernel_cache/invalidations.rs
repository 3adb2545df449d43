//! Tracks in-flight kernel invalidations and the delegation recalls that wait for them.
//!
//! A recall completes when all its invalidations do. Some invalidations need a kernel lock, which
//! can deadlock: the lock holder waits for this mount, the mount waits for the leader, and the
//! leader waits for the recall. The recall therefore has a *fallback*, which uses only non-blocking
//! invalidations: it invalidates the attributes and, if necessary, all dentries. The fallback
//! normally starts after [`limits::RECALL_WAIT_MAX`]. It can start immediately if the lock is known
//! to be held. Remaining pages are left to the next refresh.
//!
//! A recall thus never waits indefinitely for a kernel lock. The cost is that a fallback may flush
//! the mount's entire dentry cache.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_proto::countdown::Countdown;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::fs::requests::KernelInvalidation;

/// Retry interval for invalidating an inode that the kernel does not know. The reply that
/// introduces the inode may still be in flight.
const RETRY_DELAY: Duration = Duration::from_millis(1);
/// When to stop retrying. The kernel processes a reply within microseconds, so an inode that is
/// still unknown after this long was evicted.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InvalidationId(pub u64);

/// Identifies a delegation recall or a writeback barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecallId(pub u64);

/// A recall that waits for an invalidation. `fell_back` records whether the invalidation belongs to
/// the recall's fallback. Once a recall has fallen back, it no longer waits for its original
/// invalidations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Waiter {
    id: RecallId,
    fell_back: bool,
}

/// An in-flight invalidation.
#[derive(Debug)]
struct SentInvalidation {
    /// Set if no waiter needs the dentry to be removed.
    expires_only: bool,
    waiters: Vec<Waiter>,
    /// Set if the invalidation was requested again while in flight and must be resent. Holds the
    /// recalls that wait for the resend.
    resend: Option<Vec<Waiter>>,
}

/// A delegation recall, or a writeback initiated by the mount.
#[derive(Debug)]
struct Recall {
    /// Number of outstanding invalidations.
    remaining: usize,
    /// Number of outstanding dentry invalidations. The last one ends the wait for their expiry.
    entries: usize,
    fell_back: bool,
    /// Time until the fallback. Excludes stalls of this process, during which the kernel cannot
    /// write pages back.
    countdown: Countdown,
    /// When to check the countdown or, after the fallback, to stop waiting.
    deadline: Time,
    inodes: Vec<InodeId>,
    to_expire: Vec<KernelInvalidation>,
    /// When the last affected dentry expires, if the kernel has any cached.
    dentry_expiry: Option<Time>,
}

/// An action or event for the owner of [`Invalidations`].
#[derive(Debug, PartialEq, Eq)]
pub enum InvalidationOutput {
    /// Send an invalidation to the kernel.
    Send { id: InvalidationId, invalidation: KernelInvalidation },
    /// The recall is complete.
    RecallDone { id: RecallId },
    /// An invalidation is complete, and has not been requested again since it was sent.
    Settled(KernelInvalidation),
    /// An invalidation is complete.
    Done { id: InvalidationId },
}

/// The invalidations and recalls in progress.
#[derive(Debug, Default)]
pub struct Invalidations {
    /// Whether the kernel supports [`KernelInvalidation::AllNames`].
    can_invalidate_all_dentries: bool,
    invalidations: BTreeMap<KernelInvalidation, SentInvalidation>,
    by_id: BTreeMap<InvalidationId, KernelInvalidation>,
    recalls: BTreeMap<RecallId, Recall>,
    deadlines: BTreeSet<(Time, RecallId)>,
    /// Scheduled retries for inodes that the kernel did not know.
    retries: BTreeSet<(Time, InvalidationId)>,
    /// Remaining retry time, by invalidation ID.
    retry_timeouts: BTreeMap<InvalidationId, Countdown>,
    next_id: u64,
    outputs: VecDeque<InvalidationOutput>,
}

impl Invalidations {
    pub fn new(can_invalidate_all_dentries: bool) -> Self {
        Invalidations { can_invalidate_all_dentries, next_id: 1, ..Invalidations::default() }
    }

    /// Sets whether the kernel supports [`KernelInvalidation::AllNames`].
    pub fn set_can_forget_all_names(&mut self, supported: bool) {
        self.can_invalidate_all_dentries = supported;
    }

    /// Starts a recall of the attributes and pages of `inodes`. If `conditions.dentry_expiry` is in
    /// the future, the recall also covers the dentries `names`, or all dentries if that is empty.
    /// With `conditions.expires_only`, the fallback expires `names` instead of all dentries.
    /// Returns `true` if pages may remain cached afterward.
    pub fn begin_recall(
        &mut self,
        now: Time,
        id: RecallId,
        inodes: Vec<InodeId>,
        mut names: Vec<KernelInvalidation>,
        conditions: RecallConditions,
    ) -> bool {
        let must_wait = conditions.writeback_timeout.is_some();
        let too_many = !must_wait && self.by_id.len() >= limits::INVALIDATIONS_IN_FLIGHT_MAX;
        let pages_locked = !must_wait && conditions.pages_locked;
        let dentry_expiry = conditions.dentry_expiry.filter(|&until| now < until);
        let mut needed: Vec<KernelInvalidation> =
            inodes.iter().map(|&ino| KernelInvalidation::Inode { ino }).collect();
        let to_expire =
            if conditions.expires_only { std::mem::take(&mut names) } else { Vec::new() };
        // A thread that was slow to process its reply has given the dentry a later expiry.
        let may_be_late = !conditions.directory_locked
            && conditions.dentry_expiry.is_some_and(|until| now < until + limits::OP_TIMEOUT);
        if dentry_expiry.is_none() && !may_be_late {
            names.clear();
        }
        let needs_all_dentries = dentry_expiry.is_some() && names.is_empty();
        // The fallback can miss the dentries that a reply in flight is about to add or renew. Right
        // after such a reply, therefore, fall back only at the deadline.
        let fall_back_now = !conditions.just_replied
            && (too_many
                || pages_locked
                || needs_all_dentries
                || (!names.is_empty() && conditions.directory_locked));
        // If the fallback has to wait for expiry, the directory lock may become free before then.
        if fall_back_now && self.can_invalidate_all_dentries {
            names.clear();
        }
        let entries = names.len();
        needed.extend(names);
        // Only the fallback can invalidate all dentries. If that is needed, count one extra
        // invalidation, so that the recall cannot complete before the fallback runs.
        let remaining = needed.len() + usize::from(needs_all_dentries);
        let timeout = conditions.writeback_timeout.unwrap_or(limits::RECALL_WAIT_MAX);
        let countdown = Countdown::new(now, timeout);
        let deadline = countdown.next_check();
        let recall = Recall {
            remaining,
            entries,
            fell_back: false,
            countdown,
            deadline,
            inodes,
            to_expire,
            dentry_expiry,
        };
        self.recalls.insert(id, recall);
        self.deadlines.insert((deadline, id));
        let drops_pages = !too_many && !pages_locked;
        if drops_pages {
            needed.into_iter().for_each(|invalidation| {
                self.send_or_resend(invalidation, vec![Waiter { id, fell_back: false }])
            });
        }
        if fall_back_now {
            self.fall_back(now, id);
        } else {
            self.finish_if_done(id);
        }
        !drops_pages
    }

    /// Makes the kernel write back and drop page ranges. Emits [`InvalidationOutput::RecallDone`]
    /// with `id` on completion or when `countdown` expires.
    pub fn begin_drop(
        &mut self,
        id: RecallId,
        parts: Vec<KernelInvalidation>,
        countdown: Countdown,
    ) {
        let deadline = countdown.next_check();
        let remaining = parts.len();
        let recall = Recall {
            remaining,
            entries: 0,
            fell_back: false,
            countdown,
            deadline,
            inodes: Vec::new(),
            to_expire: Vec::new(),
            dentry_expiry: None,
        };
        self.recalls.insert(id, recall);
        self.deadlines.insert((deadline, id));
        for part in parts {
            self.send_or_resend(part, vec![Waiter { id, fell_back: false }]);
        }
        self.finish_if_done(id);
    }

    /// Invalidates the inode's attributes and pages, independently of any recall.
    pub fn drop_pages(&mut self, ino: InodeId) {
        self.send_or_resend(KernelInvalidation::Inode { ino }, Vec::new());
    }

    /// Invalidates the inode's attributes. Emits [`InvalidationOutput::Settled`] on completion.
    pub fn invalidate_attributes(&mut self, ino: InodeId) {
        self.send_or_resend(KernelInvalidation::Attributes { ino }, Vec::new());
    }

    /// Invalidates all dentries if the kernel supports it, independently of any recall.
    pub fn invalidate_all_dentries(&mut self) {
        if self.can_invalidate_all_dentries {
            self.send_or_resend(KernelInvalidation::AllNames, Vec::new());
        }
    }

    /// Whether this invalidation only has to expire its dentry.
    pub fn expires_only(&self, invalidation: &KernelInvalidation) -> bool {
        self.invalidations.get(invalidation).is_some_and(|sent| sent.expires_only)
    }

    /// Schedules a retry because the kernel did not know the inode. Either the reply that
    /// introduces the inode or its FORGET may still be in flight.
    pub fn on_unknown_inode(&mut self, now: Time, id: InvalidationId) {
        self.retry_timeouts.entry(id).or_insert(Countdown::new(now, RETRY_TIMEOUT));
        self.retries.insert((now + RETRY_DELAY, id));
    }

    /// Sends the retries that are due. If `kernel_has_inode` returns `false`, the kernel has
    /// evicted the inode and the invalidation counts as complete.
    pub fn retry(&mut self, now: Time, kernel_has_inode: impl Fn(InodeId) -> bool) {
        while let Some(&(at, id)) = self.retries.first()
            && at <= now
        {
            self.retries.pop_first();
            let timed_out = self.retry_timeouts.get_mut(&id).is_some_and(|left| left.is_over(now));
            match self.by_id.get(&id) {
                Some(
                    KernelInvalidation::Inode { ino }
                    | KernelInvalidation::Pages { ino, .. }
                    | KernelInvalidation::Attributes { ino },
                ) if kernel_has_inode(*ino) && !timed_out => {
                    let invalidation = self.by_id[&id].clone();
                    self.outputs.push_back(InvalidationOutput::Send { id, invalidation });
                }
                _ => self.on_invalidated(id),
            }
        }
    }

    /// Completes an invalidation.
    pub fn on_invalidated(&mut self, id: InvalidationId) {
        self.retry_timeouts.remove(&id);
        let Some(invalidation) = self.by_id.remove(&id) else { return };
        let sent =
            self.invalidations.remove(&invalidation).expect("both tables contain the invalidation");
        self.outputs.push_back(InvalidationOutput::Done { id });
        if sent.resend.is_none() {
            self.outputs.push_back(InvalidationOutput::Settled(invalidation.clone()));
        }
        for Waiter { id, fell_back } in sent.waiters {
            let Some(recall) = self.recalls.get_mut(&id) else { continue };
            recall.remaining -= usize::from(recall.fell_back == fell_back);
            if let KernelInvalidation::Entry { .. } = invalidation {
                recall.entries -= 1;
                if recall.entries == 0 && recall.dentry_expiry.take().is_some() && recall.fell_back
                {
                    self.deadlines.remove(&(recall.deadline, id));
                }
            }
            self.finish_if_done(id);
        }
        if let Some(waiters) = sent.resend {
            self.send(
                SentInvalidation { waiters, resend: None, expires_only: sent.expires_only },
                invalidation,
            );
        }
    }

    /// Called when the kernel evicts an inode. A directory is evicted only after all its dentries,
    /// so its recalls stop waiting for them to expire.
    pub fn on_forget(&mut self, ino: InodeId) {
        for (&id, recall) in &mut self.recalls {
            if recall.inodes == [ino] && recall.dentry_expiry.is_some() {
                self.deadlines.remove(&(recall.deadline, id));
                recall.deadline = Time(0);
                recall.dentry_expiry = Some(recall.deadline);
                self.deadlines.insert((recall.deadline, id));
            }
        }
    }

    /// Handles recall deadlines: starts the fallback, or stops waiting for dentries to expire.
    pub fn on_deadline(&mut self, now: Time) {
        while let Some(&(at, id)) = self.deadlines.first()
            && at <= now
        {
            self.deadlines.pop_first();
            let Some(recall) = self.recalls.get_mut(&id) else { continue };
            if recall.fell_back {
                // All affected dentries have expired.
                recall.dentry_expiry = None;
                self.finish_if_done(id);
            } else if recall.countdown.is_over(now) {
                self.fall_back(now, id);
            } else {
                recall.deadline = recall.countdown.next_check();
                self.deadlines.insert((recall.deadline, id));
            }
        }
    }

    /// When to call [`Invalidations::on_deadline`] and [`Invalidations::retry`].
    pub fn next_deadline(&self) -> Time {
        let deadline = self.deadlines.first().map_or(Time::NEVER, |&(at, _)| at);
        let retry = self.retries.first().map_or(Time::NEVER, |&(at, _)| at);
        deadline.min(retry)
    }

    /// Discards all recalls after the session was lost.
    pub fn discard_recalls(&mut self) {
        self.recalls.clear();
        self.deadlines.clear();
        // The next session reuses recall IDs, starting at 1.
        for sent in self.invalidations.values_mut() {
            sent.waiters.clear();
            sent.resend.iter_mut().for_each(Vec::clear);
        }
    }

    /// Whether [`Invalidations::poll`] has an output.
    pub fn has_work(&self) -> bool {
        !self.outputs.is_empty()
    }

    pub fn poll(&mut self) -> Option<InvalidationOutput> {
        self.outputs.pop_front()
    }

    #[cfg(test)]
    fn in_flight(&self) -> usize {
        self.by_id.len()
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        assert_eq!(self.invalidations.len(), self.by_id.len(), "each invalidation has one ID");
        for (id, recall) in &self.recalls {
            let waits = !recall.fell_back || recall.dentry_expiry.is_some();
            assert_eq!(
                self.deadlines.contains(&(recall.deadline, *id)),
                waits,
                "each recall has a deadline while it needs one"
            );
        }
    }

    /// Switches a recall to non-blocking invalidations.
    fn fall_back(&mut self, now: Time, id: RecallId) {
        let recall = self.recalls.get_mut(&id).expect("only a recall in flight falls back");
        self.deadlines.remove(&(recall.deadline, id));
        recall.fell_back = true;
        let inodes = recall.inodes.clone();
        let dentry_expiry = recall.dentry_expiry.filter(|&until| now < until);
        let invalidates_all_dentries = dentry_expiry.is_some() && self.can_invalidate_all_dentries;
        recall.remaining = inodes.len() + usize::from(invalidates_all_dentries);
        recall.dentry_expiry = dentry_expiry.filter(|_| !invalidates_all_dentries);
        // Non-blocking invalidations need no deadline; only waiting for dentry expiry does.
        recall.deadline = recall.dentry_expiry.unwrap_or(Time::NEVER);
        if recall.dentry_expiry.is_some() {
            self.deadlines.insert((recall.deadline, id));
        }
        let to_expire = std::mem::take(&mut recall.to_expire);
        recall.entries += to_expire.len();
        for entry in to_expire {
            let expires_only = self.invalidations.get(&entry).is_none_or(|sent| sent.expires_only);
            // These may block, so they only shorten the wait for expiry.
            self.send_or_resend(entry.clone(), vec![Waiter { id, fell_back: false }]);
            self.invalidations.entry(entry).and_modify(|sent| sent.expires_only = expires_only);
        }
        let attributes = inodes.into_iter().map(|ino| KernelInvalidation::Attributes { ino });
        for invalidation in
            attributes.chain(invalidates_all_dentries.then_some(KernelInvalidation::AllNames))
        {
            self.send_or_resend(invalidation, vec![Waiter { id, fell_back: true }]);
        }
        self.finish_if_done(id);
    }

    fn finish_if_done(&mut self, id: RecallId) {
        let done = self.recalls.get(&id).is_some_and(|recall| {
            recall.remaining == 0 && (!recall.fell_back || recall.dentry_expiry.is_none())
        });
        if done {
            let recall = self.recalls.remove(&id).expect("looked up just now");
            self.deadlines.remove(&(recall.deadline, id));
            self.outputs.push_back(InvalidationOutput::RecallDone { id });
        }
    }

    /// Sends an invalidation. If an identical invalidation is in flight, sends the new one after
    /// that one completes. The earlier invalidation is not enough, because it may miss recently
    /// cached data.
    fn send_or_resend(&mut self, invalidation: KernelInvalidation, waiters: Vec<Waiter>) {
        match self.invalidations.get_mut(&invalidation) {
            Some(sent) => {
                sent.expires_only = false;
                sent.resend.get_or_insert_default().extend(waiters)
            }
            None => self.send(
                SentInvalidation { waiters, resend: None, expires_only: false },
                invalidation,
            ),
        }
    }

    fn send(&mut self, sent: SentInvalidation, invalidation: KernelInvalidation) {
        let id = InvalidationId(self.next_id);
        self.next_id += 1;
        self.by_id.insert(id, invalidation.clone());
        self.invalidations.insert(invalidation.clone(), sent);
        self.outputs.push_back(InvalidationOutput::Send { id, invalidation });
    }
}

/// The kernel state that determines how a recall proceeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecallConditions {
    /// When the last affected dentry expires.
    pub dentry_expiry: Option<Time>,
    /// Whether an in-flight request holds the directory lock.
    pub directory_locked: bool,
    /// Set if the recall covers a whole directory, whose names are not changing yet.
    pub expires_only: bool,
    /// Whether the kernel may still be processing a reply that the fallback would miss.
    pub just_replied: bool,
    /// Whether an in-flight request holds page locks.
    pub pages_locked: bool,
    /// If set, the recall waits up to this long for dirty pages to be written back.
    pub writeback_timeout: Option<Duration>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeId = InodeId(5);
    const LATER: Duration = Duration::from_millis(500);

    fn entry() -> KernelInvalidation {
        KernelInvalidation::Entry { parent: INO, name: b"a".to_vec() }
    }

    fn take_sent(table: &mut Invalidations) -> Vec<(InvalidationId, KernelInvalidation)> {
        let mut sent = Vec::new();
        table.outputs.retain(|output| match output {
            InvalidationOutput::Send { id, invalidation } => {
                sent.push((*id, invalidation.clone()));
                false
            }
            _ => true,
        });
        table.check_invariants();
        sent
    }

    fn completed(table: &mut Invalidations) -> Vec<u64> {
        let mut ids = Vec::new();
        table.outputs.retain(|output| match output {
            InvalidationOutput::RecallDone { id } => {
                ids.push(id.0);
                false
            }
            _ => true,
        });
        ids
    }

    fn with_cached_dentry(now: Time) -> RecallConditions {
        RecallConditions { dentry_expiry: Some(now + LATER), ..RecallConditions::default() }
    }

    #[test]
    fn recall_waits_for_all_invalidations() {
        let mut table = Invalidations::new(true);
        table.begin_recall(
            Time(1),
            RecallId(7),
            vec![INO],
            vec![entry()],
            with_cached_dentry(Time(1)),
        );
        let sent = take_sent(&mut table);
        assert_eq!(
            sent.iter().map(|(_, invalidation)| invalidation.clone()).collect::<Vec<_>>(),
            [KernelInvalidation::Inode { ino: INO }, entry()]
        );
        table.on_invalidated(sent[0].0);
        assert!(completed(&mut table).is_empty());
        table.on_invalidated(sent[1].0);
        assert_eq!(completed(&mut table), [7]);
        assert_eq!(table.next_deadline(), Time::NEVER);
    }

    #[test]
    fn blocked_recall_falls_back_to_nonblocking_invalidations() {
        let mut table = Invalidations::new(true);
        table.begin_recall(
            Time(1),
            RecallId(7),
            vec![INO],
            vec![entry()],
            with_cached_dentry(Time(1)),
        );
        let blocked = take_sent(&mut table);
        table.on_deadline(table.next_deadline());
        let sent = take_sent(&mut table);
        let expected = [KernelInvalidation::Attributes { ino: INO }, KernelInvalidation::AllNames];
        assert_eq!(
            sent.iter().map(|(_, invalidation)| invalidation.clone()).collect::<Vec<_>>(),
            expected
        );
        table.on_invalidated(sent[0].0);
        // Late completions of the original invalidations are ignored.
        table.on_invalidated(blocked[0].0);
        assert!(completed(&mut table).is_empty());
        table.on_invalidated(sent[1].0);
        assert_eq!(completed(&mut table), [7]);
        table.on_invalidated(blocked[1].0);
        assert_eq!((completed(&mut table).len(), table.in_flight()), (0, 0));
    }

    #[test]
    fn recall_waits_for_in_flight_listing_under_overload() {
        let mut table = Invalidations::new(true);
        for number in 0..limits::INVALIDATIONS_IN_FLIGHT_MAX as u64 {
            table.drop_pages(InodeId(100 + number));
        }
        take_sent(&mut table);
        let conditions = RecallConditions { just_replied: true, ..with_cached_dentry(Time(1)) };
        table.begin_recall(Time(1), RecallId(7), vec![INO], vec![], conditions);
        assert!(
            take_sent(&mut table).is_empty(),
            "invalidating all dentries now would miss those that READDIRPLUS will add"
        );
        table.on_deadline(Time(1) + limits::RECALL_WAIT_MAX);
        for (id, _) in take_sent(&mut table) {
            table.on_invalidated(id);
        }
        assert_eq!(completed(&mut table), [7]);
    }

    #[test]
    fn old_invalidation_does_not_complete_recall_of_new_session() {
        let mut table = Invalidations::new(true);
        table.begin_recall(
            Time(1),
            RecallId(1),
            vec![],
            vec![entry()],
            with_cached_dentry(Time(1)),
        );
        let old = take_sent(&mut table);
        table.discard_recalls();
        table.begin_recall(Time(2), RecallId(1), vec![INO], vec![], RecallConditions::default());
        let new = take_sent(&mut table);
        table.on_invalidated(old[0].0);
        assert!(completed(&mut table).is_empty());
        table.on_invalidated(new[0].0);
        assert_eq!(completed(&mut table), [1]);
    }

    #[test]
    fn recall_without_epochs_waits_for_dentry_expiry() {
        let mut table = Invalidations::new(false);
        let conditions = RecallConditions { directory_locked: true, ..with_cached_dentry(Time(1)) };
        table.begin_recall(Time(1), RecallId(7), vec![], vec![entry()], conditions);
        let blocked = take_sent(&mut table);
        assert!(completed(&mut table).is_empty());
        assert_eq!(table.next_deadline(), Time(1) + LATER);
        table.on_deadline(Time(1) + LATER);
        assert_eq!(completed(&mut table), [7]);
        table.on_invalidated(blocked[0].0);
        let now = Time(1) + LATER;
        table.begin_recall(now, RecallId(8), vec![], vec![entry()], conditions);
        assert_eq!(completed(&mut table), [8]);
        let conditions = RecallConditions { directory_locked: true, ..with_cached_dentry(now) };
        table.begin_recall(now, RecallId(9), vec![], vec![entry()], conditions);
        take_sent(&mut table).into_iter().for_each(|(id, _)| table.on_invalidated(id));
        assert_eq!(completed(&mut table), [9], "the lock became free before the dentry expired");
    }

    #[test]
    fn eviction_of_the_directory_ends_the_wait_for_its_dentries() {
        let mut table = Invalidations::new(false);
        let now = Time(1);
        table.begin_recall(now, RecallId(7), vec![INO], vec![], with_cached_dentry(now));
        take_sent(&mut table).into_iter().for_each(|(id, _)| table.on_invalidated(id));
        table.on_forget(InodeId(6));
        assert_eq!(table.next_deadline(), now + LATER);
        table.on_forget(INO);
        table.check_invariants();
        table.on_deadline(now);
        assert_eq!(completed(&mut table), [7]);
    }

    #[test]
    fn duplicate_invalidation_is_resent() {
        let mut table = Invalidations::new(true);
        table.drop_pages(INO);
        table.begin_recall(Time(1), RecallId(7), vec![INO], vec![], RecallConditions::default());
        let first = take_sent(&mut table);
        assert_eq!(first.len(), 1);
        table.on_invalidated(first[0].0);
        assert!(
            completed(&mut table).is_empty(),
            "an invalidation sent before the recall must not complete it"
        );
        let second = take_sent(&mut table);
        table.on_invalidated(second[0].0);
        assert_eq!((completed(&mut table), table.in_flight()), (vec![7], 0));
    }

    #[test]
    fn unknown_inode_is_retried_until_evicted() {
        let mut table = Invalidations::new(true);
        table.begin_recall(Time(1), RecallId(7), vec![INO], vec![], RecallConditions::default());
        let first = take_sent(&mut table);
        table.on_unknown_inode(Time(1), first[0].0);
        assert!(completed(&mut table).is_empty());
        let at = table.next_deadline();
        table.retry(at, |_| true);
        assert_eq!(take_sent(&mut table), first);
        table.on_unknown_inode(at, first[0].0);
        table.retry(table.next_deadline(), |_| false);
        assert_eq!(
            (completed(&mut table), table.in_flight()),
            (vec![7], 0),
            "the recall completes once the kernel has evicted the inode"
        );
    }

    #[test]
    fn unknown_inode_retries_time_out() {
        let mut table = Invalidations::new(true);
        table.begin_recall(Time(1), RecallId(7), vec![INO], vec![], RecallConditions::default());
        let (id, _) = take_sent(&mut table)[0];
        table.on_unknown_inode(Time(1), id);
        while table.in_flight() > 0 {
            let now = table.retries.first().unwrap().0;
            assert!(now <= Time(1) + RETRY_TIMEOUT);
            table.retry(now, |_| true);
            table.on_unknown_inode(now, id);
        }
        assert_eq!(completed(&mut table), [7]);
    }

    #[test]
    fn process_stall_does_not_expire_writeback_timeout() {
        let mut table = Invalidations::new(true);
        let timeout = limits::MAPPED_RECALL_WAIT_MAX;
        let conditions =
            RecallConditions { writeback_timeout: Some(timeout), ..Default::default() };
        table.begin_recall(Time(1), RecallId(7), vec![InodeId(5)], vec![], conditions);
        let resumed = Time(1) + 3 * timeout;
        let mut now = resumed;
        table.on_deadline(now);
        while !table.recalls[&RecallId(7)].fell_back {
            table.check_invariants();
            now = table.next_deadline();
            table.on_deadline(now);
        }
        assert!((timeout / 2..=timeout).contains(&now.since(resumed)));
    }
}
