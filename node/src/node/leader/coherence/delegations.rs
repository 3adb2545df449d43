//! The table of read delegations (`READ` for attributes and data, `NAMES` for a directory's
//! entries, `FILES` for its [small files](super::covered_files), `DATA_DELEGATION` for data alone,
//! `Delegation::SEARCH` for a directory's permissions), by inode and session. Write delegations are
//! recorded in the namespace instead.
//!
//! The table is not replicated, so after a leader change each session must *reclaim* its
//! delegations by reporting them to the new leader. A session's *generation* is 0 until that
//! reclaim and 1 afterwards. It advances whenever the session's lease expires and its delegations
//! are voided.
//!
//! Without a limit, a thousand mounts that each listed a large directory tree would cost the leader
//! 3 GB. The table may use 1/64 of the smallest voter's memory, so that it fits on any new leader.
//! The limit is never below 16 MiB (262,144 delegations).
//!
//! Each session may normally keep 65,536 delegations. As the table fills, lease renewals announce a
//! lower, max-min fair share, and sessions return their least recently used delegations. A session
//! that ignores its share is capped at 131,072, half the smallest table, and the others share the
//! rest. The leader never drops a delegation unilaterally, because the session would keep using it;
//! when the table is full, it stops granting.
//!
//! When many mounts scan large directory trees, each mount therefore caches less and sends more
//! requests. Several Byzantine clients together can prevent the others from caching, which slows
//! those other clients down.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Delegation, InodeId, SessionId};

use crate::node::leader::reads::ITERATION_COST_MAX;

/// One session's delegations on one inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    pub delegation: Delegation,
    /// Number of single-entry recalls since the session last asked for an entry or the attributes.
    /// After `NAME_RECALLS_MAX`, the whole directory is recalled.
    pub name_recalls: u8,
    /// Number of changes to the directory's files and entries since `FILES` was last granted.
    pub covered_changes: u16,
}

#[derive(Debug, Default)]
struct SessionDelegations {
    generation: u64,
    inos: BTreeSet<InodeId>,
}

/// The read delegations granted or reclaimed in this term.
#[derive(Debug, Default)]
pub(crate) struct DelegationTable {
    /// Maximum size of `held`.
    max: usize,
    /// The current per-session limit on delegated inodes.
    share: usize,
    sessions: BTreeMap<SessionId, SessionDelegations>,
    /// A single flat map: nested maps would take three times the memory per cached file.
    held: BTreeMap<(InodeId, SessionId), Held>,
    /// Delegations that were voided or whose session ended, awaiting incremental removal from
    /// `held`. A failed network switch cuts off many mounts together, and removing all their
    /// delegations in one iteration would delay heartbeats. A session gets no grants while it is
    /// listed here.
    discarded: BTreeMap<SessionId, BTreeSet<InodeId>>,
    /// For each session, the inodes whose delegations were voided. The session may have opened
    /// these inodes without telling the leader, and will report that in its next reclaim. `None`
    /// means that the session may have any inode open, because there were too many inodes to list
    /// or its reclaim was incomplete.
    voided: BTreeMap<SessionId, Option<BTreeSet<InodeId>>>,
    /// The sessions that may hold `FILES`.
    covering: BTreeSet<SessionId>,
}

impl DelegationTable {
    /// An empty table for `max` delegations.
    pub(crate) fn new(max: usize) -> Self {
        let mut table = DelegationTable::default();
        table.update_shares(max);
        table
    }

    /// Called periodically. Sets the table size, and recomputes the per-session limit.
    pub(crate) fn update_shares(&mut self, max: usize) {
        self.max = max;
        let counts = self.sessions.values().map(|state| state.inos.len()).collect();
        let share = fair_share(max - self.session_max(), counts);
        self.share = share.min(limits::CLIENT_DELEGATIONS_MAX);
    }

    /// The current per-session limit on delegated inodes.
    pub(crate) fn share(&self) -> u32 {
        self.share as u32
    }

    /// The hard limit for a session that ignores its share. This many table entries are set aside
    /// before shares are computed, so one such session costs the others nothing.
    fn session_max(&self) -> usize {
        limits::SESSION_DELEGATIONS_MAX.min(self.max / 2)
    }

    /// Starts the session's first generation, in which all its delegations are known. Called when
    /// the session is opened or completes its reclaim.
    pub(crate) fn begin(&mut self, session: SessionId) {
        let state = self.sessions.entry(session).or_default();
        state.generation = state.generation.max(1);
    }

    /// Number of (inode, session) entries, including discarded ones that are not removed yet.
    pub(crate) fn len(&self) -> usize {
        self.held.len()
    }

    /// The session's delegation generation, or 0 until it has reclaimed.
    pub(crate) fn generation(&self, session: SessionId) -> u64 {
        self.sessions.get(&session).map_or(0, |state| state.generation)
    }

    /// Records one part of the session's reclaim; `last` marks the final part. The reclaim is
    /// ignored if the session's generation is above 0, because its delegations are then already
    /// recorded or void. Returns `Busy` if the delegations do not fit into the table, in which case
    /// the reclaim stays incomplete until the leader voids the session's delegations.
    pub(crate) fn reclaim(
        &mut self,
        session: SessionId,
        delegations: &[(InodeId, Delegation)],
        last: bool,
    ) -> Result<(), Status> {
        if last {
            self.voided.remove(&session);
        }
        if self.generation(session) > 0 {
            return Ok(());
        }
        for &(ino, delegation) in delegations {
            if !delegation.without(Delegation::WRITE).is_empty()
                && !self.add(session, ino, delegation)
            {
                return Err(Status::Busy);
            }
        }
        if last {
            self.begin(session);
        }
        Ok(())
    }

    /// Adds to the session's delegations. Returns false if the session has not reclaimed yet or a
    /// limit is reached.
    pub(crate) fn grant(
        &mut self,
        session: SessionId,
        ino: InodeId,
        delegation: Delegation,
    ) -> bool {
        self.generation(session) > 0 && self.add(session, ino, delegation)
    }

    fn add(&mut self, session: SessionId, ino: InodeId, delegation: Delegation) -> bool {
        let delegation = delegation.without(Delegation::WRITE);
        let session_max = self.session_max();
        let state = self.sessions.entry(session).or_default();
        let is_full = state.inos.len() >= session_max || self.held.len() >= self.max;
        let is_refused = is_full && !state.inos.contains(&ino);
        if delegation.is_empty() || is_refused || self.discarded.contains_key(&session) {
            return false;
        }
        let held = self.held.entry((ino, session)).or_insert_with(|| {
            state.inos.insert(ino);
            Held::default()
        });
        held.delegation = held.delegation.with(delegation);
        // A path lookup through cached entries asks only for the attributes.
        if delegation.intersects(Delegation::NAMES.with(Delegation::READ)) {
            held.name_recalls = 0;
        }
        if delegation.contains(Delegation::FILES) {
            held.covered_changes = 0;
            self.covering.insert(session);
        }
        true
    }

    /// The session's delegations on the inode.
    pub(crate) fn held(&self, session: SessionId, ino: InodeId) -> Delegation {
        let held = self.held.get(&(ino, session));
        held.filter(|_| !self.discarded.contains_key(&session))
            .map_or(Delegation::NONE, |held| held.delegation)
    }

    /// All sessions with a delegation on the inode.
    pub(crate) fn sessions_with(&self, ino: InodeId) -> impl Iterator<Item = (SessionId, Held)> {
        let all = (ino, SessionId(0))..=(ino, SessionId(u64::MAX));
        let held = self.held.range(all).map(|(&(_, session), held)| (session, *held));
        held.filter(move |(session, _)| !self.discarded.contains_key(session))
    }

    /// All delegations on a range of inodes.
    pub(crate) fn held_between(
        &self,
        inos: RangeInclusive<InodeId>,
    ) -> impl Iterator<Item = (InodeId, SessionId)> {
        let all = (*inos.start(), SessionId(0))..=(*inos.end(), SessionId(u64::MAX));
        let held = self.held.range(all).map(|(&held, _)| held);
        held.filter(move |(_, session)| !self.discarded.contains_key(session))
    }

    /// Counts the recall of a single directory entry.
    pub(crate) fn count_name_recall(&mut self, session: SessionId, directory: InodeId) {
        if let Some(held) = self.held.get_mut(&(directory, session)) {
            held.name_recalls = held.name_recalls.saturating_add(1);
        }
    }

    /// Whether any session may hold `FILES`.
    pub(crate) fn covers_any_files(&self) -> bool {
        !self.covering.is_empty()
    }

    /// The sessions other than `session` that hold `FILES` on the directory.
    pub(crate) fn others_covering(&self, session: SessionId, directory: InodeId) -> Vec<SessionId> {
        if !self.covers_any_files() {
            return Vec::new();
        }
        let holders = self.sessions_with(directory);
        let others = holders.filter(|(other, held)| {
            *other != session && held.delegation.contains(Delegation::FILES)
        });
        others.map(|(other, _)| other).collect()
    }

    /// Counts a change that the session's `FILES` delegation has made more expensive.
    pub(crate) fn count_covered_change(&mut self, session: SessionId, directory: InodeId) {
        if let Some(held) = self.held.get_mut(&(directory, session)) {
            held.covered_changes = held.covered_changes.saturating_add(1);
        }
    }

    pub(crate) fn remove(&mut self, session: SessionId, ino: InodeId, delegation: Delegation) {
        let Some(held) = self.held.get_mut(&(ino, session)) else { return };
        held.delegation = held.delegation.without(delegation);
        if !held.delegation.is_empty() {
            return;
        }
        self.held.remove(&(ino, session));
        if let Some(state) = self.sessions.get_mut(&session) {
            state.inos.remove(&ino);
        }
    }

    /// Voids all of the session's delegations and starts a new generation.
    pub(crate) fn void(&mut self, session: SessionId) {
        let state = self.sessions.entry(session).or_default();
        let has_reclaimed = state.generation > 0;
        let inos = std::mem::take(&mut state.inos);
        state.generation = state.generation.max(1) + 1;
        let before: usize = self.voided.values().flatten().map(BTreeSet::len).sum();
        let has_space = before + inos.len() <= self.max / 2;
        // The leader does not know which files a directory's delegation has covered.
        let has_files = |ino: &InodeId| self.held(session, *ino).contains(Delegation::FILES);
        let is_known =
            has_reclaimed && !(self.covering.contains(&session) && inos.iter().any(has_files));
        self.covering.remove(&session);
        let voided = self.voided.entry(session).or_insert_with(|| Some(BTreeSet::new()));
        match voided {
            Some(voided) if is_known && has_space => voided.append(&mut inos.clone()),
            _ => *voided = None,
        }
        self.discard(session, inos);
    }

    /// The sessions that have not reclaimed since their delegations were voided.
    pub(crate) fn voided_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.voided.keys().copied()
    }

    /// Whether the session may have opened one of the inodes locally, under a delegation that was
    /// since voided.
    pub(crate) fn may_be_open(&self, session: SessionId, inos: RangeInclusive<InodeId>) -> bool {
        let voided = self.voided.get(&session);
        voided.is_some_and(|all| all.as_ref().is_none_or(|all| all.range(inos).next().is_some()))
    }

    /// Called when the session has ended.
    pub(crate) fn end(&mut self, session: SessionId) {
        self.covering.remove(&session);
        self.voided.remove(&session);
        if let Some(state) = self.sessions.remove(&session) {
            self.discard(session, state.inos);
        }
    }

    /// Schedules the removal of the session's delegations, which are on `inos`.
    fn discard(&mut self, session: SessionId, inos: BTreeSet<InodeId>) {
        if !inos.is_empty() {
            self.discarded.insert(session, inos);
        }
    }

    pub(crate) fn has_discarded(&self) -> bool {
        !self.discarded.is_empty()
    }

    /// Removes one event loop iteration's worth of discarded delegations.
    pub(crate) fn remove_discarded(&mut self) {
        for _ in 0..ITERATION_COST_MAX {
            let Some(mut first) = self.discarded.first_entry() else { return };
            let session = *first.key();
            let ino = first.get_mut().pop_first();
            match ino {
                Some(ino) => _ = self.held.remove(&(ino, session)),
                None => _ = first.remove(),
            }
        }
    }

    /// Asserts that `held` agrees with the per-session index, and that the limits hold.
    pub(crate) fn check_invariants(&self) {
        let mut inos: BTreeMap<SessionId, BTreeSet<InodeId>> = BTreeMap::new();
        for (&(ino, session), held) in &self.held {
            assert!(
                !held.delegation.is_empty() && !held.delegation.intersects(Delegation::WRITE),
                "the table holds only read delegations"
            );
            if let Some(discarded) = self.discarded.get(&session) {
                assert!(discarded.contains(&ino), "leaked delegation");
                continue;
            }
            inos.entry(session).or_default().insert(ino);
        }
        for (session, state) in &self.sessions {
            let indexed = inos.remove(session).unwrap_or_default();
            assert_eq!(indexed, state.inos, "a session's inode index does not match `held`");
            assert!(state.inos.len() <= limits::SESSION_DELEGATIONS_MAX);
        }
        assert!(inos.is_empty(), "`held` has delegations of an unknown session");
    }
}

/// Returns the max-min fair share of `total` for sessions that currently hold `counts`. Each
/// session's demand is taken as 1.5 times its count; otherwise the limit would lift as soon as all
/// sessions complied.
fn fair_share(total: usize, mut counts: Vec<usize>) -> usize {
    counts.sort_unstable();
    let mut left = total;
    let mut sessions = counts.len();
    for count in counts {
        let needed = count + count / 2;
        let share = left / sessions;
        if needed > share {
            return share;
        }
        (left, sessions) = (left - needed, sessions - 1);
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const FILE: InodeId = InodeId(7);
    const DIRECTORY: InodeId = InodeId(8);

    #[test]
    fn grants_and_removes_individually() {
        let mut table = DelegationTable::new(100);
        table.begin(A);
        assert!(
            table.grant(A, DIRECTORY, Delegation::READ)
                && table.grant(A, DIRECTORY, Delegation::NAMES)
        );
        table.remove(A, DIRECTORY, Delegation::READ);
        assert_eq!(table.held(A, DIRECTORY), Delegation::NAMES);
        table.remove(A, DIRECTORY, Delegation::NAMES);
        assert_eq!(table.sessions_with(DIRECTORY).count(), 0);
        table.check_invariants();
    }

    #[test]
    fn no_grants_before_reclaim() {
        let mut table = DelegationTable::new(100);
        assert!(!table.grant(A, FILE, Delegation::READ));
        table.reclaim(A, &[(FILE, Delegation::READ.with(Delegation::WRITE))], false).unwrap();
        assert_eq!((table.generation(A), table.held(A, FILE)), (0, Delegation::READ));
        table.reclaim(A, &[(DIRECTORY, Delegation::NAMES)], true).unwrap();
        assert_eq!(table.generation(A), 1);
        table.reclaim(A, &[(InodeId(9), Delegation::READ)], true).unwrap();
        assert_eq!(table.held(A, InodeId(9)), Delegation::NONE, "a late duplicate adds nothing");
        table.check_invariants();
    }

    #[test]
    fn late_reclaim_does_not_restore_voided_delegations() {
        let mut table = DelegationTable::new(100);
        table.void(A);
        assert_eq!(
            table.generation(A),
            2,
            "generation 1 would tell the client that its old delegations are valid"
        );
        table.reclaim(A, &[(FILE, Delegation::READ)], true).unwrap();
        assert_eq!(table.held(A, FILE), Delegation::NONE);
        table.begin(B);
        table.grant(B, FILE, Delegation::READ);
        table.void(B);
        assert_eq!((table.generation(B), table.sessions_with(FILE).count()), (2, 0));
        table.remove_discarded();
        assert!(table.grant(B, FILE, Delegation::READ), "grants resume in the new generation");
        table.end(B);
        table.check_invariants();
    }

    #[test]
    fn voids_immediately_and_removes_incrementally() {
        let count = 3 * ITERATION_COST_MAX as usize;
        let mut table = DelegationTable::new(2 * count);
        table.begin(A);
        assert!((0..count as u64).all(|ino| table.grant(A, InodeId(ino), Delegation::READ)));
        table.void(A);
        for left in [3, 2, 1] {
            assert_eq!(table.len().div_ceil(ITERATION_COST_MAX as usize), left);
            assert_eq!(
                (table.held(A, FILE), table.sessions_with(FILE).count()),
                (Delegation::NONE, 0)
            );
            assert!(
                !table.grant(A, FILE, Delegation::READ),
                "grants must wait until the voided delegations are removed"
            );
            table.check_invariants();
            table.remove_discarded();
        }
        table.remove_discarded();
        assert!(!table.has_discarded() && table.grant(A, FILE, Delegation::READ));
        table.check_invariants();
    }

    #[test]
    fn grant_resets_name_recall_count() {
        let mut table = DelegationTable::new(100);
        table.begin(A);
        table.grant(A, DIRECTORY, Delegation::NAMES);
        table.count_name_recall(A, DIRECTORY);
        table.count_name_recall(A, DIRECTORY);
        assert_eq!(table.held[&(DIRECTORY, A)].name_recalls, 2);
        table.grant(A, DIRECTORY, Delegation::NAMES);
        assert_eq!(table.held[&(DIRECTORY, A)].name_recalls, 0);
    }

    #[test]
    fn share_is_max_min_fair() {
        assert_eq!(fair_share(100, vec![60, 4]), usize::MAX, "all demands fit");
        assert_eq!(fair_share(100, vec![80, 4]), 94);
        assert_eq!(fair_share(100, vec![50, 50, 4, 50]), 31);
    }

    #[test]
    fn stays_bounded_with_byzantine_client() {
        const MAX: usize = 10_000;
        let mut table = DelegationTable::new(MAX);
        let byzantine = SessionId(99);
        table.begin(byzantine);
        let take = |ino: &u64| table.grant(byzantine, InodeId(*ino), Delegation::READ);
        assert_eq!(
            (0..20_000).filter(take).count(),
            MAX / 2,
            "a client that returns no delegations is capped at half the table"
        );
        let mut readers: Vec<(SessionId, VecDeque<InodeId>)> =
            (1..=10).map(|id| (SessionId(id), VecDeque::new())).collect();
        readers.iter().for_each(|(reader, _)| table.begin(*reader));
        for ino in (0..2000).map(InodeId) {
            for (reader, kept) in &mut readers {
                assert!(
                    table.grant(*reader, ino, Delegation::READ),
                    "the Byzantine client does not affect the readers"
                );
                kept.push_back(ino);
            }
            assert!(table.len() <= MAX);
            if ino.0 % 40 != 39 {
                continue;
            }
            // All sessions renew their leases and learn their share.
            table.update_shares(MAX);
            for (reader, kept) in &mut readers {
                let surplus = kept.len().saturating_sub(table.share() as usize);
                kept.drain(..surplus).for_each(|ino| table.remove(*reader, ino, Delegation::READ));
            }
        }
        assert_eq!(table.share() as usize, MAX / 2 / 11);
        table.check_invariants();
    }

    #[test]
    fn oversized_reclaim_stays_incomplete_until_voided() {
        let mut table = DelegationTable::new(4);
        let delegations = [1, 2, 3].map(|ino| (InodeId(ino), Delegation::READ));
        assert_eq!(table.reclaim(A, &delegations, true), Err(Status::Busy));
        assert_eq!(table.generation(A), 0, "a reclaim that does not fit must stay incomplete");
        table.void(A);
        table.remove_discarded();
        assert!(
            table.may_be_open(A, FILE..=FILE),
            "after an incomplete reclaim, the session may have any file open"
        );
        assert_eq!(table.reclaim(A, &delegations, true), Ok(()));
        assert_eq!((table.generation(A), table.len()), (2, 0));
        table.check_invariants();
    }

    #[test]
    fn voided_overflow_treats_all_files_as_open() {
        let mut table = DelegationTable::new(4);
        for session in [A, B] {
            table.begin(session);
            assert!([1, 2].iter().all(|ino| table.grant(session, InodeId(*ino), Delegation::READ)));
        }
        table.void(A);
        assert!(
            table.may_be_open(A, InodeId(0)..=InodeId(1)) && !table.may_be_open(A, FILE..=FILE)
        );
        table.void(B);
        assert!(table.may_be_open(B, FILE..=FILE));
        table.end(B);
        assert!(!table.may_be_open(B, FILE..=FILE));
    }

    #[test]
    fn enforces_per_session_limit() {
        let mut table = DelegationTable::new(4 * limits::SESSION_DELEGATIONS_MAX);
        table.begin(A);
        table.begin(B);
        let excess = InodeId(limits::SESSION_DELEGATIONS_MAX as u64 + 1);
        assert!((1..excess.0).all(|ino| table.grant(A, InodeId(ino), Delegation::READ)));
        assert!(!table.grant(A, excess, Delegation::READ));
        assert!(
            table.grant(A, DIRECTORY, Delegation::NAMES)
                && table.grant(B, excess, Delegation::READ)
        );
        table.remove(A, FILE, Delegation::READ);
        assert!(table.grant(A, excess, Delegation::READ));
    }
}
