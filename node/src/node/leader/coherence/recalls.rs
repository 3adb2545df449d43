//! Tracks unacknowledged delegation recalls, and the operations and reads that wait for them.
//!
//! **Deadlines.** A session that must first commit megabytes over a lossy network is slow, not
//! dead, but it must not block others forever. If it does not complete a recall within one lease
//! period, its lease is no longer renewed, and the delegation is revoked one period later, unless
//! the session is [silent](super::silent_holders). Each
//! commit of the recalled file restarts the deadline. For a write delegation, a lease renewal that
//! reports writeback in progress also restarts the deadline, for up to two minutes after the last
//! commit. The reason is that the session may have to commit all its other files first, which takes
//! almost that long at 10 Mbit/s. A session that reports actual progress, such as uploads, gets the
//! same time for any recall. The waiting clients are told of commits and of such progress, and
//! their calls time out only without either.
//!
//! A revocation needs a request that is blocked on the recall at that moment. A silent session
//! keeps everything if its waiters have given up, or have been answered in another way.
//!
//! **Non-evicting waiters** never cause a revocation.
//! `dfs sync` fails instead if a writing mount is partitioned or killed, because
//! it cannot know that everything is replicated. After a mount is killed, `dfs sync` may fail with
//! `SilentWriter` for ten minutes, or until someone replaces that mount or uses its files. Forks
//! (copy-on-write copies of a directory) do not evict either, and a recall that only forks wait for
//! has no deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::sparse_maps::decrement;
use dfs_proto::time::Time;
use dfs_proto::types::{Delegation, InodeId, Name, RequestNumber, SessionId};
use dfs_proto::wire::message::Recall;

use super::contention::Contention;

/// Identifies a client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OpId {
    pub session: SessionId,
    pub number: RequestNumber,
}

impl OpId {
    pub(crate) const MIN: OpId = OpId::new(SessionId(0), RequestNumber(0));
    pub(crate) const MAX: OpId = OpId::new(SessionId(u64::MAX), RequestNumber(u64::MAX));

    pub(crate) const fn new(session: SessionId, number: RequestNumber) -> Self {
        OpId { session, number }
    }

    /// The range that covers all operations of a session.
    pub(crate) fn all_of(session: SessionId) -> RangeInclusive<OpId> {
        OpId { session, ..OpId::MIN }..=OpId { session, ..OpId::MAX }
    }
}

/// An operation or a read that waits for a recall.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waiter {
    Op(OpId),
    /// A read of an inode that is write-delegated to another session.
    Read(u64),
    /// A `Sync` or `Find` query or an inspection, which never causes an eviction.
    NonEvictingRead(u64),
    /// An operation that reads a subtree or waits for a quota. It never causes an eviction or stops
    /// a session's lease from being renewed.
    NonEvictingOp(OpId),
}

impl Waiter {
    pub(crate) fn may_revoke(self) -> bool {
        matches!(self, Waiter::Op(_) | Waiter::Read(_))
    }
}

/// A recall that is not acknowledged yet.
#[derive(Debug)]
pub(crate) struct PendingRecall {
    pub session: SessionId,
    /// The delegations and cached directory entries that the session must give up.
    pub items: Vec<Recall>,
    /// When the recall was first sent, or when the session last showed progress. See
    /// [`Recalls::is_overdue`].
    progress_at: Time,
    /// When the recall was first sent, or when the session last committed bytes of a recalled file.
    committed_at: Time,
    /// When to send the recall, for the first time or again.
    send_at: Time,
    /// Whether there is progress that the waiters do not know of, and when they may be told.
    has_progress: bool,
    report_at: Time,
    /// When a request was last seen waiting for it.
    pub awaited_at: Time,
    pub waiters: BTreeSet<Waiter>,
    /// The last waiter that has asked for each inode, of those that may cause a revocation.
    last_waiters: BTreeMap<InodeId, Waiter>,
    /// Whether only [`Waiter::NonEvictingOp`] waiters requested this recall, which then has no
    /// deadline.
    pub has_no_deadline: bool,
}

impl PendingRecall {
    /// The inodes on which a request is known to be blocked. One that is not the last to have asked
    /// must be refused, so that it asks again.
    pub(crate) fn awaited_inodes(&self) -> impl Iterator<Item = InodeId> {
        self.last_waiters.iter().filter(|(_, it)| self.waiters.contains(it)).map(|(ino, _)| *ino)
    }

    /// The time since the recall was sent, or since a recalled file was last committed.
    pub(crate) fn stalled_for(&self, now: Time) -> Duration {
        now.since(self.committed_at)
    }

    /// For how long the recall has been past its deadline.
    pub(crate) fn overdue_for(&self, now: Time) -> Duration {
        if self.has_no_deadline {
            return Duration::ZERO;
        }
        match self.claimed_file() {
            // A claimant does not know that it is awaited, so it reports no progress.
            Some(_) => now.since(self.committed_at + limits::FLUSH_WAIT_MAX),
            None => now.since(self.progress_at + limits::SESSION_LEASE),
        }
    }

    /// The file, if this is a [`claim_recall`].
    pub(crate) fn claimed_file(&self) -> Option<InodeId> {
        self.items.first().and_then(claimed_file)
    }
}

/// Stands for the wait for a store claim. It takes no delegation away, and is never sent, because a
/// mount releases its claim as soon as it can.
pub(crate) fn claim_recall(ino: InodeId) -> Recall {
    Recall::Inode { ino, keep: Delegation(u8::MAX) }
}

fn claimed_file(item: &Recall) -> Option<InodeId> {
    match *item {
        Recall::Inode { ino, .. } if *item == claim_recall(ino) => Some(ino),
        _ => None,
    }
}

/// All pending recalls, and per-inode contention statistics.
#[derive(Debug, Default)]
pub(crate) struct Recalls {
    pending: BTreeMap<u64, PendingRecall>,
    /// Index of `pending`.
    by_item: BTreeMap<(SessionId, Recall), u64>,
    /// Indexes of `pending`, by session and by `send_at`. Thousands of sessions may have a recall
    /// each, so requests must not visit them all.
    by_session: BTreeSet<(SessionId, u64)>,
    by_time: BTreeSet<(Time, u64)>,
    /// How many recalls in `pending` each operation or read waits for.
    awaited: BTreeMap<Waiter, usize>,
    pub contention: Contention,
    last_number: u64,
    /// Number of recalls so far.
    sent: u64,
}

impl Recalls {
    /// Number of recalls that are not acknowledged.
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Number of recalls in this term, excluding retransmissions.
    pub(crate) fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns a new number for a recall, or for a read that waits for one.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Blocks `waiter` until `items` are returned. Creates recalls for the items that are not
    /// already being recalled, and returns their numbers.
    pub(crate) fn request(
        &mut self,
        now: Time,
        waiter: Waiter,
        items: Vec<(SessionId, Recall)>,
    ) -> Vec<u64> {
        // Collect the items in sets, because an operation may name an inode several times.
        let mut new_items: BTreeMap<SessionId, BTreeSet<Recall>> = BTreeMap::new();
        let has_no_deadline = matches!(waiter, Waiter::NonEvictingOp(_));
        let awaited = |item: &Recall| match *item {
            Recall::Inode { ino, .. } if waiter.may_revoke() => Some((ino, waiter)),
            _ => None,
        };
        for (session, item) in items {
            let existing_number =
                self.by_item.get(&(session, item.clone())).or_else(|| match item {
                    _ if claimed_file(&item).is_some() => None,
                    // A full recall of the inode covers this one.
                    Recall::Inode { ino, .. } => {
                        self.by_item.get(&(session, Recall::Inode { ino, keep: Delegation::NONE }))
                    }
                    Recall::Name { .. } => None,
                });
            match existing_number.and_then(|number| self.pending.get_mut(number)) {
                Some(recall) => {
                    if recall.has_no_deadline && !has_no_deadline {
                        recall.has_no_deadline = false;
                        (recall.progress_at, recall.committed_at) = (now, now);
                    }
                    recall.awaited_at = now;
                    recall.last_waiters.extend(awaited(&item));
                    let is_new = recall.waiters.insert(waiter);
                    *self.awaited.entry(waiter).or_default() += usize::from(is_new);
                }
                None => _ = new_items.entry(session).or_default().insert(item),
            }
        }
        self.count_contention(now, &new_items);
        let mut numbers = Vec::new();
        for (session, items) in new_items {
            let (claims, items): (Vec<_>, _) =
                items.into_iter().partition(|item| claimed_file(item).is_some());
            for items in items.chunks(limits::RECALL_ITEMS_MAX).chain(claims.chunks(1)) {
                let number = self.next_number();
                items
                    .iter()
                    .for_each(|item| _ = self.by_item.insert((session, item.clone()), number));
                let recall = PendingRecall {
                    session,
                    items: items.to_vec(),
                    progress_at: now,
                    committed_at: now,
                    send_at: now,
                    has_progress: false,
                    report_at: now + limits::ATTEMPT_TIMEOUT,
                    awaited_at: now,
                    waiters: BTreeSet::from([waiter]),
                    last_waiters: items.iter().filter_map(awaited).collect(),
                    has_no_deadline,
                };
                self.pending.insert(number, recall);
                self.by_session.insert((session, number));
                self.by_time.insert((now, number));
                *self.awaited.entry(waiter).or_default() += 1;
                self.sent += 1;
                numbers.push(number);
            }
        }
        numbers
    }

    /// Counts each inode that one change recalls, once.
    fn count_contention(&mut self, now: Time, items: &BTreeMap<SessionId, BTreeSet<Recall>>) {
        let mut is_costly: BTreeMap<InodeId, bool> = BTreeMap::new();
        for item in items.values().flatten() {
            let (ino, counts) = match *item {
                // A downgrade for a reader is cheap: the session keeps its cache, and writes
                // through until it regains the write delegation.
                Recall::Inode { ino, keep } => (ino, !keep.contains(Delegation::READ)),
                Recall::Name { directory, .. } => (directory, false),
            };
            *is_costly.entry(ino).or_default() |= counts;
        }
        for (ino, is_costly) in is_costly {
            self.contention.on_conflict(now, ino);
            if is_costly {
                self.contention.on_recall(now, ino);
            }
        }
    }

    pub(crate) fn get(&self, number: u64) -> Option<&PendingRecall> {
        self.pending.get(&number)
    }

    /// Whether `item` is being recalled from the session.
    pub(crate) fn contains(&self, session: SessionId, item: &Recall) -> bool {
        self.by_item.contains_key(&(session, item.clone()))
    }

    pub(crate) fn number_of(&self, item: &(SessionId, Recall)) -> Option<u64> {
        self.by_item.get(item).copied()
    }

    /// Removes and returns the recall's matching waiters. The recall stays pending.
    pub(crate) fn take_waiters(
        &mut self,
        number: u64,
        matches: impl Fn(&Waiter) -> bool,
    ) -> BTreeSet<Waiter> {
        let Some(recall) = self.pending.get_mut(&number) else { return BTreeSet::new() };
        let taken;
        (taken, recall.waiters) = recall.waiters.iter().copied().partition(matches);
        self.end_waits(&taken);
        taken
    }

    /// Whether the operation or read waits for any recall.
    pub(crate) fn is_awaited_by(&self, waiter: Waiter) -> bool {
        self.awaited.contains_key(&waiter)
    }

    /// The numbers of the session's recalls.
    pub(crate) fn of_session(&self, session: SessionId) -> Vec<u64> {
        let numbers = self.by_session.range((session, 0)..=(session, u64::MAX));
        numbers.map(|(_, number)| *number).collect()
    }

    /// Sessions that have not acknowledged all their recalls.
    pub(crate) fn sessions(&self) -> BTreeSet<SessionId> {
        self.pending.values().map(|recall| recall.session).collect()
    }

    /// Whether the session's write delegation on the inode is being recalled.
    pub(crate) fn is_write_recalled(&self, session: SessionId, ino: InodeId) -> bool {
        let recall = |keep| (session, Recall::Inode { ino, keep: Delegation(keep) });
        let mut recalls = self.by_item.range(recall(0)..=recall(u8::MAX));
        recalls.any(|((_, recall), _)| {
            matches!(recall, Recall::Inode { keep, .. } if !keep.contains(Delegation::WRITE))
        })
    }

    /// Whether a pending recall covers any of these delegations. The delegations must not be
    /// granted again until the recall is acknowledged. The session returns only what it held when
    /// the recall arrived, so the leader would count the new grant as returned while the session
    /// still uses it.
    pub(crate) fn is_recalled(
        &self,
        session: SessionId,
        ino: InodeId,
        delegation: Delegation,
    ) -> bool {
        let inode = |keep| (session, Recall::Inode { ino, keep: Delegation(keep) });
        let overlaps = |item: &Recall| match item {
            Recall::Inode { keep, .. } => !keep.contains(delegation),
            _ => false,
        };
        let mut inodes = self.by_item.range(inode(0)..=inode(u8::MAX));
        let first = Name::new([1]).expect("the smallest valid name");
        let mut names =
            self.by_item.range((session, Recall::Name { directory: ino, name: first })..);
        let is_of_directory =
            |item: &Recall| matches!(item, Recall::Name { directory, .. } if *directory == ino);
        inodes.any(|((_, item), _)| overlaps(item))
            || names
                .next()
                .is_some_and(|((holder, item), _)| *holder == session && is_of_directory(item))
    }

    /// Removes the session's abandoned operations below `below` from the waiter lists, which could
    /// otherwise grow without bound. The recalls stay pending.
    pub(crate) fn forget_waiters(&mut self, session: SessionId, below: RequestNumber) {
        let all = |waiter: fn(OpId) -> Waiter| {
            waiter(OpId::new(session, RequestNumber(0)))..waiter(OpId::new(session, below))
        };
        for recall in self.pending.values_mut() {
            let ops = all(Waiter::Op);
            let non_evicting = all(Waiter::NonEvictingOp);
            let abandoned = recall.waiters.range(ops).chain(recall.waiters.range(non_evicting));
            for waiter in abandoned.copied().collect::<Vec<Waiter>>() {
                recall.waiters.remove(&waiter);
                self.awaited.remove(&waiter);
            }
        }
    }

    /// Like [`Self::forget_waiters`], for one canceled operation.
    pub(crate) fn forget_waiter(&mut self, id: OpId) {
        for waiter in [Waiter::Op(id), Waiter::NonEvictingOp(id)] {
            let mut left = self.awaited.remove(&waiter).unwrap_or_default();
            // Stop early: there may be thousands of recalls, and an old operation usually waits for
            // one of the first.
            let mut recalls = self.pending.values_mut();
            while left > 0
                && let Some(recall) = recalls.next()
            {
                left -= usize::from(recall.waiters.remove(&waiter));
            }
        }
    }

    /// Removes and returns the recall's non-evicting waiters. The recall stays pending.
    pub(crate) fn take_non_evicting_waiters(&mut self, number: u64) -> BTreeSet<Waiter> {
        let Some(recall) = self.pending.get_mut(&number) else { return BTreeSet::new() };
        // The non-evicting variants sort last.
        let waiters = recall.waiters.split_off(&Waiter::NonEvictingRead(0));
        self.end_waits(&waiters);
        waiters
    }

    /// Like [`Self::take_waiters`], for waiters that are expected to come back.
    pub(crate) fn dismiss_waiters(
        &mut self,
        now: Time,
        number: u64,
        matches: impl Fn(&Waiter) -> bool,
    ) -> BTreeSet<Waiter> {
        if let Some(recall) = self.pending.get_mut(&number).filter(|it| !it.waiters.is_empty()) {
            recall.awaited_at = now;
        }
        self.take_waiters(number, matches)
    }

    fn end_waits(&mut self, waiters: &BTreeSet<Waiter>) {
        for waiter in waiters {
            decrement(&mut self.awaited, waiter, 1).expect("every waiter is counted in `awaited`");
        }
    }

    /// Removes a recall that was acknowledged or is no longer needed.
    pub(crate) fn finish(&mut self, number: u64) -> Option<PendingRecall> {
        let recall = self.pending.remove(&number)?;
        self.by_session.remove(&(recall.session, number));
        self.by_time.remove(&(recall.send_at, number));
        self.end_waits(&recall.waiters);
        for item in &recall.items {
            self.by_item.remove(&(recall.session, item.clone()));
        }
        Some(recall)
    }
}

/// Retransmission and deadlines.
impl Recalls {
    /// Returns the recalls that must be sent now, for the first time or again.
    pub(crate) fn take_due(&mut self, now: Time) -> Vec<u64> {
        let due = self.by_time.range(..=(now, u64::MAX));
        let mut due: Vec<u64> = due.map(|(_, number)| *number).collect();
        due.sort_unstable();
        due.iter().for_each(|&number| self.schedule(number, now + limits::RECALL_RESEND));
        due
    }

    /// Called when the session has a new link. All its recalls are sent again.
    pub(crate) fn resend(&mut self, now: Time, session: SessionId) {
        self.of_session(session).into_iter().for_each(|number| self.schedule(number, now));
    }

    fn schedule(&mut self, number: u64, at: Time) {
        let Some(recall) = self.pending.get_mut(&number) else { return };
        self.by_time.remove(&(recall.send_at, number));
        recall.send_at = at;
        self.by_time.insert((at, number));
    }

    /// Called when the session reports that it is still committing what it wrote to the recalled
    /// files. Without a commit, such reports extend the deadline only for a while. Otherwise a
    /// session that commits nothing could block the file for all others forever.
    pub(crate) fn on_writeback_running(&mut self, now: Time, session: SessionId, number: u64) {
        if let Some(recall) =
            self.pending.get_mut(&number).filter(|recall| recall.session == session)
        {
            let latest = recall.committed_at + limits::FLUSH_WAIT_MAX;
            recall.progress_at = recall.progress_at.max(now.min(latest));
        }
    }

    /// Called when the session has committed bytes of the file. Extends the deadline of its
    /// recalls.
    pub(crate) fn on_writeback_committed(&mut self, now: Time, session: SessionId, ino: InodeId) {
        let recall = |keep| (session, Recall::Inode { ino, keep: Delegation(keep) });
        for (_, number) in self.by_item.range(recall(0)..=recall(u8::MAX)) {
            if let Some(recall) = self.pending.get_mut(number) {
                (recall.progress_at, recall.committed_at) = (now, now);
                recall.has_progress = true;
            }
        }
    }

    /// Like [`Self::on_writeback_running`], for progress that also counts for the waiters.
    pub(crate) fn on_progress(&mut self, now: Time, session: SessionId, number: u64) {
        self.on_writeback_running(now, session, number);
        if let Some(recall) = self.pending.get_mut(&number).filter(|it| it.session == session) {
            recall.has_progress = true;
        }
    }

    /// A claimant does not know that it is awaited, so its renewals count as progress.
    pub(crate) fn note_claim_progress(&mut self, is_renewing: impl Fn(SessionId) -> bool) {
        for recall in self.pending.values_mut().filter(|it| it.claimed_file().is_some()) {
            recall.has_progress |= is_renewing(recall.session);
        }
    }

    /// Returns the waiters that should now be told of progress.
    pub(crate) fn take_progress(&mut self, now: Time) -> BTreeSet<Waiter> {
        let mut waiters = BTreeSet::new();
        for recall in self.pending.values_mut().filter(|it| it.has_progress && it.report_at <= now)
        {
            recall.has_progress = false;
            recall.report_at = now + limits::ATTEMPT_TIMEOUT;
            waiters.extend(&recall.waiters);
        }
        waiters
    }

    /// Called after this process was paused. No session could show progress meanwhile, so the
    /// deadlines of all recalls start again.
    pub(crate) fn restart(&mut self, now: Time) {
        for recall in self.pending.values_mut() {
            (recall.progress_at, recall.committed_at) = (now, now);
        }
    }

    /// Whether the session has a recall that is unacknowledged and has made no progress for more
    /// than one lease period. The leader does not renew such a session's lease.
    pub(crate) fn is_overdue(&self, now: Time, session: SessionId) -> bool {
        let mut numbers = self.by_session.range((session, 0)..=(session, u64::MAX));
        numbers.any(|(_, number)| !self.pending[number].overdue_for(now).is_zero())
    }

    /// Panics if the index does not match the recalls, or if too many inodes are counted.
    pub(crate) fn check_invariants(&self) {
        self.contention.check_invariants();
        for (number, recall) in &self.pending {
            for item in &recall.items {
                let indexed = self.by_item.get(&(recall.session, item.clone()));
                assert_eq!(indexed, Some(number), "`by_item` does not match `pending`");
            }
        }
        let items: usize = self.pending.values().map(|recall| recall.items.len()).sum();
        assert_eq!(self.by_item.len(), items);
        let sessions = self.pending.iter().map(|(number, recall)| (recall.session, *number));
        assert_eq!(
            self.by_session,
            sessions.collect::<BTreeSet<_>>(),
            "`by_session` is out of date"
        );
        let times = self.pending.iter().map(|(number, recall)| (recall.send_at, *number));
        assert_eq!(self.by_time, times.collect::<BTreeSet<_>>(), "`by_time` is out of date");
        let waits: usize = self.pending.values().map(|recall| recall.waiters.len()).sum();
        assert_eq!(self.awaited.values().sum::<usize>(), waits);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ROOT;

    use super::*;

    const HOLDER: SessionId = SessionId(9);
    const OTHER: SessionId = SessionId(1);
    const FILE: InodeId = InodeId(7);
    const NOW: Time = Time(1_000_000_000);
    const READER: Waiter = Waiter::Read(1);

    fn recall(keep: Delegation) -> Vec<(SessionId, Recall)> {
        vec![(HOLDER, Recall::Inode { ino: FILE, keep })]
    }

    #[test]
    fn pending_recall_blocks_grants() {
        let mut recalls = Recalls::default();
        let name = Recall::Name { directory: ROOT, name: Name::new("x").unwrap() };
        let file_recalls = recalls.request(NOW, READER, recall(Delegation::NAMES));
        let entry_recalls = recalls.request(NOW, READER, vec![(HOLDER, name)]);
        assert!(recalls.is_recalled(HOLDER, FILE, Delegation::READ));
        assert!(!recalls.is_recalled(HOLDER, FILE, Delegation::NAMES));
        assert!(recalls.is_recalled(HOLDER, ROOT, Delegation::NAMES));
        assert!(!recalls.is_recalled(OTHER, FILE, Delegation::READ));
        assert!(!recalls.is_recalled(HOLDER, InodeId(6), Delegation::READ));
        assert!(!recalls.is_recalled(HOLDER, InodeId(8), Delegation::READ));
        recalls.finish(file_recalls[0]);
        recalls.finish(entry_recalls[0]);
        assert!(!recalls.is_recalled(HOLDER, FILE, Delegation::READ));
        assert!(!recalls.is_recalled(HOLDER, ROOT, Delegation::NAMES));
    }

    #[test]
    fn only_the_inodes_of_remaining_waiters_are_awaited() {
        let mut recalls = Recalls::default();
        let both = [FILE, ROOT].map(|ino| (HOLDER, Recall::Inode { ino, keep: Delegation::NONE }));
        let number = recalls.request(NOW, Waiter::Read(2), both.into())[0];
        recalls.request(NOW, READER, recall(Delegation::READ));
        let awaited = |it: &Recalls| Vec::from_iter(it.get(number).unwrap().awaited_inodes());
        assert_eq!(awaited(&recalls), [ROOT, FILE]);

        recalls.take_waiters(number, |waiter| *waiter != READER);
        assert_eq!(awaited(&recalls), [FILE]);
    }

    #[test]
    fn deduplicates_items() {
        let mut recalls = Recalls::default();
        let items = (0..=limits::RECALL_ITEMS_MAX).flat_map(|_| recall(Delegation::NONE));
        recalls.request(NOW, READER, items.collect());
        recalls.check_invariants();
        assert_eq!(recalls.len(), 1);
    }

    #[test]
    fn waiters_share_a_recall() {
        let mut recalls = Recalls::default();
        let first = recalls.request(NOW, READER, recall(Delegation::NONE));
        assert_eq!(first.len(), 1);
        let second = recalls.request(NOW, Waiter::Read(2), recall(Delegation::READ));
        assert!(second.is_empty(), "the full recall covers this one");
        assert_eq!(recalls.take_due(NOW), first);
        assert!(recalls.take_due(NOW).is_empty());
        assert_eq!(
            recalls.take_due(NOW + limits::RECALL_RESEND),
            first,
            "an unacknowledged recall must be resent"
        );
        recalls.resend(NOW, HOLDER);
        assert_eq!(recalls.take_due(NOW), first, "resent immediately over a new link");
        recalls.check_invariants();
        let finished = recalls.finish(first[0]).unwrap();
        assert_eq!(finished.waiters, [READER, Waiter::Read(2)].into());
        assert!(recalls.finish(first[0]).is_none());
        recalls.check_invariants();
    }

    #[test]
    fn recall_outlives_abandoned_waiters() {
        let mut recalls = Recalls::default();
        let op = |number| Waiter::Op(OpId::new(OTHER, RequestNumber(number)));
        for number in 1..=3 {
            recalls.request(NOW, op(number), recall(Delegation::NONE));
        }
        recalls.forget_waiters(OTHER, RequestNumber(3));
        assert!(!recalls.is_awaited_by(op(2)) && recalls.is_awaited_by(op(3)));
        recalls.forget_waiter(OpId::new(OTHER, RequestNumber(3)));
        assert!(!recalls.is_awaited_by(op(3)));
        assert_eq!(recalls.len(), 1);
        recalls.check_invariants();
    }

    #[test]
    fn recall_without_progress_becomes_overdue() {
        let mut recalls = Recalls::default();
        recalls.request(NOW, READER, recall(Delegation::NONE));
        let late = NOW + limits::SESSION_LEASE + limits::RECALL_RESEND;
        assert!(recalls.is_overdue(late, HOLDER) && !recalls.is_overdue(late, OTHER));
        recalls.on_writeback_committed(late, HOLDER, ROOT);
        assert!(recalls.is_overdue(late, HOLDER), "committing another file is not progress");
        recalls.on_writeback_committed(late, HOLDER, FILE);
        assert!(!recalls.is_overdue(late, HOLDER));
    }

    #[test]
    fn recall_for_fork_has_no_deadline() {
        let mut recalls = Recalls::default();
        let fork = Waiter::NonEvictingOp(OpId::new(OTHER, RequestNumber(1)));
        recalls.request(NOW, fork, recall(Delegation::READ));
        let late = NOW + 10 * limits::SESSION_LEASE;
        assert!(!recalls.is_overdue(late, HOLDER));
        assert!(
            recalls.request(late, READER, recall(Delegation::READ)).is_empty(),
            "the reader must share the fork's pending recall"
        );
        assert!(!recalls.is_overdue(late + limits::SESSION_LEASE, HOLDER));
        assert!(recalls.is_overdue(late + 2 * limits::SESSION_LEASE, HOLDER));
        recalls.forget_waiters(OTHER, RequestNumber(2));
        assert!(!recalls.is_awaited_by(fork));
        recalls.check_invariants();
    }

    #[test]
    fn extension_without_commit_is_bounded() {
        let mut recalls = Recalls::default();
        let number = recalls.request(NOW, READER, recall(Delegation::NONE))[0];
        let lease = limits::SESSION_LEASE;
        let wait_max = limits::FLUSH_WAIT_MAX;
        recalls.on_writeback_running(NOW + lease, OTHER, number);
        assert!(
            recalls.is_overdue(NOW + lease + lease, HOLDER),
            "another session's progress report must not extend the deadline"
        );
        let report = |recalls: &mut Recalls, from: Time, until: Time| {
            let mut at = from;
            while at < until {
                recalls.on_writeback_running(at, HOLDER, number);
                assert!(!recalls.is_overdue(at, HOLDER));
                at = at + lease;
            }
            at
        };
        let at = report(&mut recalls, NOW, NOW + wait_max);
        recalls.on_writeback_committed(at, HOLDER, FILE);
        let end = at + wait_max;
        report(&mut recalls, at, end);
        let late = end + lease + lease;
        recalls.on_writeback_running(late, HOLDER, number);
        assert!(
            recalls.is_overdue(late, HOLDER),
            "without a commit, reports extend the deadline only up to FLUSH_WAIT_MAX"
        );
        recalls.on_writeback_committed(late, HOLDER, FILE);
        assert!(!recalls.is_overdue(late, HOLDER));
    }

    #[test]
    fn change_counts_once_however_many_sessions_it_recalls() {
        let mut recalls = Recalls::default();
        let item = Recall::Inode { ino: FILE, keep: Delegation::NONE };
        for _ in 0..limits::CONTENDED_RECALLS {
            assert!(!recalls.contention.is_contended(FILE));
            let items = (1..10).map(|session| (SessionId(session), item.clone())).collect();
            for number in recalls.request(NOW, READER, items) {
                recalls.finish(number);
            }
        }
        assert!(recalls.contention.is_contended(FILE));
    }
}
