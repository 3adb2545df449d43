//! Tracks in-flight invalidations of inodes, and the delegation recalls that wait for them.
//!
//! A recall completes when all its invalidations do. Dropping pages needs their locks, which can
//! deadlock: the lock holder waits for this mount, the mount waits for the leader, and the leader
//! waits for the recall. The recall therefore has a *fallback*, which invalidates only the
//! attributes, and never blocks. The fallback normally starts after [`limits::RECALL_WAIT_MAX`], or
//! immediately if a lock is known to be held. Remaining pages are left to the next refresh.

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
pub(crate) struct InvalidationId(pub u64);

/// Identifies a delegation recall or a writeback barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecallId(pub u64);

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
    waiters: Vec<Waiter>,
    /// Set if the invalidation was requested again while in flight and must be resent. Holds the
    /// recalls that wait for the resend.
    resend: Option<Vec<Waiter>>,
}

/// A delegation recall, or a writeback initiated by the mount.
#[derive(Debug)]
struct Recall {
    /// Whether the mount has initiated it. It then outlives the session.
    is_own: bool,
    /// Number of outstanding invalidations.
    remaining: usize,
    awaits_names: bool,
    fell_back: bool,
    /// Time until the fallback. Excludes stalls of this process, during which the kernel cannot
    /// write pages back.
    countdown: Countdown,
    /// When to check the countdown.
    deadline: Time,
    inodes: Vec<InodeId>,
}

/// An action or event for the owner of [`Invalidations`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InvalidationOutput {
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
pub(crate) struct Invalidations {
    invalidations: BTreeMap<KernelInvalidation, SentInvalidation>,
    by_id: BTreeMap<InvalidationId, KernelInvalidation>,
    recalls: BTreeMap<RecallId, Recall>,
    deadlines: BTreeSet<(Time, RecallId)>,
    /// Scheduled retries for inodes that the kernel did not know.
    retries: BTreeSet<(Time, InvalidationId)>,
    /// Remaining retry time, by invalidation ID.
    retry_timeouts: BTreeMap<InvalidationId, Countdown>,
    last_id: u64,
    outputs: VecDeque<InvalidationOutput>,
}

impl Invalidations {
    /// Starts a recall of the attributes and pages of `inodes`. Returns `true` if pages may remain
    /// cached afterward.
    pub(crate) fn begin_recall(
        &mut self,
        now: Time,
        id: RecallId,
        inodes: Vec<InodeId>,
        conditions: RecallConditions,
    ) -> bool {
        let RecallConditions { awaits_names, pages_locked, writeback_timeout } = conditions;
        let too_many = self.by_id.len() >= limits::INVALIDATIONS_IN_FLIGHT_MAX;
        let drops_pages = writeback_timeout.is_some() || !too_many && !pages_locked;
        if drops_pages {
            for &ino in &inodes {
                let waiter = Waiter { id, fell_back: false };
                self.send_or_resend(KernelInvalidation::Inode { ino }, vec![waiter]);
            }
        }
        let countdown = Countdown::new(now, writeback_timeout.unwrap_or(limits::RECALL_WAIT_MAX));
        let (remaining, deadline) = (inodes.len(), countdown.next_check());
        let recall = Recall {
            is_own: false,
            remaining,
            awaits_names,
            fell_back: false,
            countdown,
            deadline,
            inodes,
        };
        self.recalls.insert(id, recall);
        self.deadlines.insert((deadline, id));
        if drops_pages {
            self.finish_if_done(id);
        } else {
            self.fall_back(id);
        }
        !drops_pages
    }

    /// See [`RecallConditions::awaits_names`].
    pub(crate) fn on_names_recalled(&mut self, id: RecallId) {
        self.recalls.entry(id).and_modify(|recall| recall.awaits_names = false);
        self.finish_if_done(id);
    }

    /// Makes the kernel write back and drop page ranges. Emits [`InvalidationOutput::RecallDone`]
    /// with `id` on completion or when `countdown` expires.
    pub(crate) fn begin_drop(
        &mut self,
        id: RecallId,
        parts: Vec<KernelInvalidation>,
        countdown: Countdown,
    ) {
        let deadline = countdown.next_check();
        let remaining = parts.len();
        let recall = Recall {
            is_own: true,
            remaining,
            awaits_names: false,
            fell_back: false,
            countdown,
            deadline,
            inodes: Vec::new(),
        };
        self.recalls.insert(id, recall);
        self.deadlines.insert((deadline, id));
        for part in parts {
            self.send_or_resend(part, vec![Waiter { id, fell_back: false }]);
        }
        self.finish_if_done(id);
    }

    /// Invalidates the inode's attributes and pages, independently of any recall.
    pub(crate) fn drop_pages(&mut self, ino: InodeId) {
        self.send_or_resend(KernelInvalidation::Inode { ino }, Vec::new());
    }

    /// Invalidates the inode's attributes. Emits [`InvalidationOutput::Settled`] on completion.
    pub(crate) fn invalidate_attributes(&mut self, ino: InodeId) {
        self.send_or_resend(KernelInvalidation::Attributes { ino }, Vec::new());
    }

    /// Invalidates all dentries, independently of any recall.
    pub(crate) fn invalidate_all_dentries(&mut self) {
        self.send_or_resend(KernelInvalidation::AllNames, Vec::new());
    }

    /// Schedules a retry because the kernel did not know the inode. Either the reply that
    /// introduces the inode or its FORGET may still be in flight.
    pub(crate) fn on_unknown_inode(&mut self, now: Time, id: InvalidationId) {
        self.retry_timeouts.entry(id).or_insert(Countdown::new(now, RETRY_TIMEOUT));
        self.retries.insert((now + RETRY_DELAY, id));
    }

    /// Sends the retries that are due. If `kernel_has_inode` returns `false`, the kernel has
    /// evicted the inode and the invalidation counts as complete.
    pub(crate) fn retry(&mut self, now: Time, kernel_has_inode: impl Fn(InodeId) -> bool) {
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
    pub(crate) fn on_invalidated(&mut self, id: InvalidationId) {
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
            self.finish_if_done(id);
        }
        if let Some(waiters) = sent.resend {
            self.send(SentInvalidation { waiters, resend: None }, invalidation);
        }
    }

    /// Starts the fallbacks that are due.
    pub(crate) fn on_deadline(&mut self, now: Time) {
        while let Some(&(at, id)) = self.deadlines.first()
            && at <= now
        {
            self.deadlines.pop_first();
            let Some(recall) = self.recalls.get_mut(&id) else { continue };
            if recall.countdown.is_over(now) {
                self.fall_back(id);
            } else {
                recall.deadline = recall.countdown.next_check();
                self.deadlines.insert((recall.deadline, id));
            }
        }
    }

    /// When to call [`Invalidations::on_deadline`] and [`Invalidations::retry`].
    pub(crate) fn next_deadline(&self) -> Time {
        let deadline = self.deadlines.first().map_or(Time::NEVER, |&(at, _)| at);
        let retry = self.retries.first().map_or(Time::NEVER, |&(at, _)| at);
        deadline.min(retry)
    }

    /// Discards the recalls of a lost session. Drops continue, because page faults wait for them.
    pub(crate) fn discard_recalls(&mut self) {
        self.recalls.retain(|_, recall| recall.is_own);
        self.deadlines.retain(|(_, id)| self.recalls.contains_key(id));

        // The next session reuses recall IDs, starting at 1.
        for sent in self.invalidations.values_mut() {
            for waiters in sent.resend.iter_mut().chain([&mut sent.waiters]) {
                waiters.retain(|waiter| self.recalls.contains_key(&waiter.id));
            }
        }
    }

    /// Whether [`Invalidations::poll`] has an output.
    pub(crate) fn has_work(&self) -> bool {
        !self.outputs.is_empty()
    }

    pub(crate) fn poll(&mut self) -> Option<InvalidationOutput> {
        self.outputs.pop_front()
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.invalidations.len(), self.by_id.len(), "each invalidation has one ID");
        for (id, recall) in &self.recalls {
            assert_eq!(
                self.deadlines.contains(&(recall.deadline, *id)),
                !recall.fell_back,
                "each recall has a deadline while it needs one"
            );
        }
    }

    /// Switches a recall to non-blocking invalidations.
    fn fall_back(&mut self, id: RecallId) {
        let recall = self.recalls.get_mut(&id).expect("only a recall in flight falls back");
        self.deadlines.remove(&(recall.deadline, id));
        recall.fell_back = true;
        if recall.remaining > 0 {
            tracing::debug!(recall = id.0, "invalidating only the attributes");
            recall.remaining = recall.inodes.len();
            for ino in recall.inodes.clone() {
                let waiter = Waiter { id, fell_back: true };
                self.send_or_resend(KernelInvalidation::Attributes { ino }, vec![waiter]);
            }
        }
        self.finish_if_done(id);
    }

    fn finish_if_done(&mut self, id: RecallId) {
        let done = self
            .recalls
            .get(&id)
            .is_some_and(|recall| recall.remaining == 0 && !recall.awaits_names);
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
            Some(sent) => sent.resend.get_or_insert_default().extend(waiters),
            None => self.send(SentInvalidation { waiters, resend: None }, invalidation),
        }
    }

    fn send(&mut self, sent: SentInvalidation, invalidation: KernelInvalidation) {
        self.last_id += 1;
        let id = InvalidationId(self.last_id);
        self.by_id.insert(id, invalidation.clone());
        self.invalidations.insert(invalidation.clone(), sent);
        self.outputs.push_back(InvalidationOutput::Send { id, invalidation });
    }
}

/// The kernel state that determines how a recall proceeds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecallConditions {
    /// Whether the recall also waits for [`Invalidations::on_names_recalled`].
    pub awaits_names: bool,
    /// Whether an in-flight request holds page locks.
    pub pages_locked: bool,
    /// If set, the recall waits up to this long for dirty pages to be written back.
    pub writeback_timeout: Option<Duration>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeId = InodeId(5);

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

    #[test]
    fn recall_waits_for_its_invalidation_and_its_names() {
        let mut table = Invalidations::default();
        let conditions = RecallConditions { awaits_names: true, ..RecallConditions::default() };
        table.begin_recall(Time(1), RecallId(7), vec![INO], conditions);
        let [(id, sent)] = take_sent(&mut table).try_into().unwrap();
        assert_eq!(sent, KernelInvalidation::Inode { ino: INO });
        table.on_invalidated(id);
        table.on_deadline(table.next_deadline());
        assert!(completed(&mut table).is_empty() && take_sent(&mut table).is_empty());
        table.on_names_recalled(RecallId(7));
        assert_eq!(completed(&mut table), [7]);
        assert_eq!(table.next_deadline(), Time::NEVER);
    }

    #[test]
    fn blocked_recall_falls_back_to_nonblocking_invalidations() {
        let mut table = Invalidations::default();
        table.begin_recall(Time(1), RecallId(7), vec![INO], RecallConditions::default());
        let blocked = take_sent(&mut table);
        table.on_deadline(table.next_deadline());
        let [(id, sent)] = take_sent(&mut table).try_into().unwrap();
        assert_eq!(sent, KernelInvalidation::Attributes { ino: INO });
        // A late completion of the original invalidation is ignored.
        table.on_invalidated(blocked[0].0);
        assert!(completed(&mut table).is_empty());
        table.on_invalidated(id);
        assert_eq!((completed(&mut table), table.by_id.len()), (vec![7], 0));
    }

    #[test]
    fn recall_falls_back_at_once_under_overload() {
        let mut table = Invalidations::default();
        for number in 0..limits::INVALIDATIONS_IN_FLIGHT_MAX as u64 {
            table.drop_pages(InodeId(100 + number));
        }
        take_sent(&mut table);
        assert!(table.begin_recall(Time(1), RecallId(7), vec![INO], RecallConditions::default()));
        let [(id, sent)] = take_sent(&mut table).try_into().unwrap();
        assert_eq!(sent, KernelInvalidation::Attributes { ino: INO });
        table.on_invalidated(id);
        assert_eq!(completed(&mut table), [7]);
    }

    #[test]
    fn old_invalidation_does_not_complete_recall_of_new_session() {
        let mut table = Invalidations::default();
        table.begin_recall(Time(1), RecallId(1), vec![InodeId(6)], RecallConditions::default());
        let old = take_sent(&mut table);
        table.discard_recalls();
        table.begin_recall(Time(2), RecallId(1), vec![INO], RecallConditions::default());
        let new = take_sent(&mut table);
        table.on_invalidated(old[0].0);
        assert!(completed(&mut table).is_empty());
        table.on_invalidated(new[0].0);
        assert_eq!(completed(&mut table), [1]);
    }

    #[test]
    fn duplicate_invalidation_is_resent() {
        let mut table = Invalidations::default();
        table.drop_pages(INO);
        table.begin_recall(Time(1), RecallId(7), vec![INO], RecallConditions::default());
        let first = take_sent(&mut table);
        assert_eq!(first.len(), 1);
        table.on_invalidated(first[0].0);
        assert!(
            completed(&mut table).is_empty(),
            "an invalidation sent before the recall must not complete it"
        );
        let second = take_sent(&mut table);
        table.on_invalidated(second[0].0);
        assert_eq!((completed(&mut table), table.by_id.len()), (vec![7], 0));
    }

    #[test]
    fn unknown_inode_is_retried_until_evicted() {
        let mut table = Invalidations::default();
        table.begin_recall(Time(1), RecallId(7), vec![INO], RecallConditions::default());
        let first = take_sent(&mut table);
        table.on_unknown_inode(Time(1), first[0].0);
        assert!(completed(&mut table).is_empty());
        let at = table.next_deadline();
        table.retry(at, |_| true);
        assert_eq!(take_sent(&mut table), first);
        table.on_unknown_inode(at, first[0].0);
        table.retry(table.next_deadline(), |_| false);
        assert_eq!(
            (completed(&mut table), table.by_id.len()),
            (vec![7], 0),
            "the recall completes once the kernel has evicted the inode"
        );
    }

    #[test]
    fn unknown_inode_retries_time_out() {
        let mut table = Invalidations::default();
        table.begin_recall(Time(1), RecallId(7), vec![INO], RecallConditions::default());
        let (id, _) = take_sent(&mut table)[0];
        table.on_unknown_inode(Time(1), id);
        while !table.by_id.is_empty() {
            let now = table.retries.first().unwrap().0;
            assert!(now <= Time(1) + RETRY_TIMEOUT);
            table.retry(now, |_| true);
            table.on_unknown_inode(now, id);
        }
        assert_eq!(completed(&mut table), [7]);
    }

    #[test]
    fn process_stall_does_not_expire_writeback_timeout() {
        let mut table = Invalidations::default();
        let timeout = limits::MAPPED_RECALL_WAIT_MAX;
        let conditions =
            RecallConditions { writeback_timeout: Some(timeout), ..Default::default() };
        table.begin_recall(Time(1), RecallId(7), vec![InodeId(5)], conditions);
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
