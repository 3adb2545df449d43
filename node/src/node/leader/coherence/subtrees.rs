//! Coordinates subtree operations (forks, recursive removals and usage sums), so that they see a
//! consistent subtree. A fork is a copy-on-write copy of a directory; a snapshot is a read-only
//! fork.
//!
//! Changes that mounts have acknowledged to applications but not yet flushed are not in the log, so
//! a fork would miss them. All write delegations in the subtree are therefore recalled first,
//! including the requester's, since the requester does not know which of its inodes are in the
//! subtree. Read delegations are unaffected.
//!
//! 1. Stop granting write delegations in the subtree, even for new files.
//! 2. Scan each session's write delegations and recall those in the subtree. Directories come
//!    first: when returning them, sessions also return files they no longer need and report files
//!    they created.
//! 3. When no write delegation is left, *fence* the subtree: block moves into it, since the moved
//!    inodes may be delegated. Once the log is applied up to its current end, scan all sessions
//!    again. A pending log entry may have moved a directory in, and later entries may have granted
//!    delegations in that directory before the move was applied, so this step runs twice. After
//!    that, no write delegation can exist in the subtree until the operation is applied.
//!
//! A fork is thus causally consistent. If it contains change B, it also contains every change that
//! completed before B began: the earlier change was either already in the log, or is flushed by
//! these recalls.
//!
//! A fork never evicts a session. Otherwise, periodic snapshots would cost every suspended mount
//! its unsynced data and locks. A fork's recalls have no deadline. Once a session's lease expires,
//! the fork proceeds without that session's unflushed changes and is marked partial. If the session
//! reconnects before the fork is applied, the session must return its delegations first. Resolving
//! a command's path (`Query::Find`) does not evict either. Ordinary lookups and creates do evict an
//! unresponsive session that holds the directory's delegation, after its grace period. Examples are
//! `ls` and access through `.snap`. A recursive removal evicts like the removal of a single file.
//!
//! Usage sums need not be atomic, so they wait for only one round of recalls.
//!
//! The cost: a fork waits until all mounts have committed their writes in the subtree, and writers
//! there go through the log meanwhile, as in any shared directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::message::Recall;

use super::lock_set;
use super::recalls::{OpId, claim_recall};
use crate::namespace::Namespace;

/// Write delegations scanned per event loop iteration, at under a microsecond each. A session is
/// always scanned completely, even beyond this limit.
const VISITS_PER_ITERATION: usize = 8_000;
/// Initial limit on log entries per round. An operation on a large subtree is split into log
/// entries of about 2 ms of work each. A *round* is a group of such entries that are proposed
/// consecutively, so all other operations wait for it. A fork uses one entry per round until a
/// concurrent change undoes some of its work. From then on, the number doubles each round.
const SHORT_ROUND_MAX: u32 = 4;
/// After this many rounds, the limit rises to `ROUND_MAX`.
const SHORT_ROUNDS: u32 = 32;
const ROUND_MAX: u32 = 64;
/// A round of `ROUND_MAX` entries is *full*. While an operation's count of full rounds is in this
/// range, its subtree is *quiesced*: all changes in the subtree are blocked.
///
/// A fork needs this because it builds an immutable *image* of each source directory. A change
/// between rounds invalidates the directory's partial image, which wastes work and memory. Without
/// quiescing, a busy directory that is too large for one round could never be forked. Quiescing
/// lasts at most three seconds. Two cases start it sooner, to bound the wasted memory: a large
/// directory is quiesced by itself from the second round on, and the whole subtree once the
/// discarded images exceed [`WASTE_DIVISOR`].
const QUIESCED_ROUNDS: Range<u32> = 4..32;
/// Discarded images may have this part of the cluster's inodes.
const WASTE_DIVISOR: u64 = 16;
/// Number of times that step 3 of the module documentation runs.
const FENCES: u32 = 2;

/// The next action for a subtree operation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SubtreeAction {
    Wait,
    /// Recall these delegations.
    Recall(Vec<(SessionId, Recall)>),
    Propose,
}

/// The last and the applied log index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogState {
    pub last: u64,
    pub applied: u64,
}

/// An operation on the subtree at `directory`. `is_usage_sum` marks a usage sum, which need not be
/// atomic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubtreeOp {
    pub id: OpId,
    pub directory: InodeId,
    pub is_fork: bool,
    pub is_usage_sum: bool,
    /// Whether it removes a subtree under a quota. Changes in the subtree wait while such a removal
    /// is in the log, because they would be applied under no quota.
    pub frees_quota: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Guard {
    #[default]
    None,
    LargeDirectories,
    Subtree,
}

/// The progress of a subtree operation that is waiting or in the log.
#[derive(Debug, Default)]
struct Pending {
    directory: InodeId,
    is_fork: bool,
    is_usage_sum: bool,
    frees_quota: bool,
    /// The store claims in the subtree when the operation arrived. Waiting for later ones could
    /// starve it, because they cannot be denied. Exclusive ones are added, because they replace the
    /// delegations that it recalls.
    claims: BTreeMap<(InodeId, SessionId), u64>,
    /// Sessions that have yet to be scanned.
    unchecked: BTreeSet<SessionId>,
    /// Sessions with pending recalls. They are scanned again afterwards.
    recalled: BTreeSet<SessionId>,
    /// Sessions whose lease expired while they held write delegations in the subtree.
    silent: BTreeSet<SessionId>,
    /// The last log index when the subtree was fenced.
    fenced_at: Option<u64>,
    /// Number of fences so far, and whether to scan all sessions again once the log is applied up
    /// to `fenced_at`.
    fences: u32,
    needs_rescan: bool,
    /// The frozen image under construction, and whether a change has invalidated or awaited it.
    image: Option<InodeId>,
    is_disturbed: bool,
    /// Which changes wait for a fork before [`QUIESCED_ROUNDS`] begin.
    guard: Guard,
    /// Number of rounds since the image was first invalidated.
    rounds: u32,
    /// Number of log entries in the latest round.
    round_entries: u32,
    /// How many of those log entries are not applied yet.
    in_log: u32,
    /// Number of rounds with `ROUND_MAX` entries.
    full_rounds: u32,
}

/// The store claims in the subtree, with their numbers.
fn claims_in(
    namespace: &Namespace,
    directory: InodeId,
) -> impl Iterator<Item = ((InodeId, SessionId), u64)> {
    let inside = namespace
        .store_claims()
        .filter(move |(ino, _)| namespace.is_in(*ino, |it| it == directory));
    inside.filter_map(|(ino, session)| {
        Some(((ino, session), namespace.store_claim_number(session, ino)?))
    })
}

impl Pending {
    fn new(subtree: SubtreeOp, namespace: &Namespace) -> Self {
        Pending {
            claims: claims_in(namespace, subtree.directory).collect(),
            directory: subtree.directory,
            is_fork: subtree.is_fork,
            is_usage_sum: subtree.is_usage_sum,
            frees_quota: subtree.frees_quota,
            unchecked: namespace.writing_sessions(),
            ..Pending::default()
        }
    }

    /// Whether write delegations in the subtree are denied.
    fn denies_delegations(&self) -> bool {
        !self.is_usage_sum || self.round_entries == 0
    }

    /// Whether all changes in the subtree are blocked.
    fn is_quiesced(&self) -> bool {
        !self.is_usage_sum && QUIESCED_ROUNDS.contains(&self.full_rounds)
            || self.guard == Guard::Subtree
            || self.frees_quota && self.in_log > 0
    }
}

/// All subtree operations in progress, and the changes that they block.
#[derive(Debug, Default)]
pub(crate) struct SubtreeOps {
    pending: BTreeMap<OpId, Pending>,
    /// Index of `pending`.
    by_directory: BTreeSet<(InodeId, OpId)>,
    /// Operations to resume at the end of this event loop iteration, or in the next.
    unfinished: BTreeSet<OpId>,
    /// Operations that wait until the log is applied.
    awaiting_log: BTreeSet<OpId>,
    /// Changes that wait for a subtree operation to finish.
    blocked: BTreeSet<OpId>,
    /// Delegations scanned in this iteration.
    visits: usize,
}

impl SubtreeOps {
    /// Whether the inode may be in a subtree that is being read or removed, or was removed. Such an
    /// inode must not be write-delegated.
    pub(crate) fn may_contain(&self, namespace: &Namespace, ino: InodeId) -> bool {
        !self.pending.is_empty()
            && namespace
                .is_in(ino, |ancestor| self.ops_on(ancestor).any(Pending::denies_delegations))
            || namespace.is_in_removed_directory(ino)
    }

    /// Operations on this directory.
    fn ops_on(&self, directory: InodeId) -> impl Iterator<Item = &Pending> {
        let first = (directory, OpId::MIN);
        let matching =
            self.by_directory.range(first..).take_while(move |(key, _)| *key == directory);
        matching.filter_map(|(_, id)| self.pending.get(id))
    }

    /// Blocks an operation that moves an inode into a fenced subtree, or changes a quiesced one.
    /// `moves` has (source, destination) pairs, and `changed` all inodes that it changes. Returns
    /// whether it is blocked.
    pub(crate) fn block_conflicting(
        &mut self,
        namespace: &Namespace,
        id: OpId,
        moves: &[(InodeId, InodeId)],
        changed: &[InodeId],
    ) -> bool {
        let is_fenced =
            |directory| self.ops_on(directory).any(|pending| pending.fenced_at.is_some());
        let moves_in = |&(from, to): &(InodeId, InodeId)| {
            let is_outside = |directory| !namespace.is_in(from, |ancestor| ancestor == directory);
            namespace.is_in(to, |directory| is_fenced(directory) && is_outside(directory))
        };
        let is_quiesced = |directory| self.ops_on(directory).any(Pending::is_quiesced);
        let guards = |pending: &Pending| pending.guard == Guard::LargeDirectories;
        let is_guarded = |directory| {
            namespace.is_slow_to_freeze(directory)
                && namespace.is_in(directory, |top| self.ops_on(top).any(guards))
        };
        let waits = !self.pending.is_empty() && moves.iter().any(moves_in)
            || self.pending.values().any(Pending::is_quiesced)
                && changed.iter().any(|ino| namespace.is_in(*ino, is_quiesced))
            || self.pending.values().any(guards)
                && changed.iter().any(|ino| namespace.is_in(*ino, is_guarded));
        if waits {
            self.blocked.insert(id);
        }
        waits
    }

    /// Decides a subtree operation's next action. `is_awaiting` means that it has pending recalls.
    /// `is_silent` selects the sessions that it need not wait for.
    pub(crate) fn advance(
        &mut self,
        namespace: &Namespace,
        subtree: SubtreeOp,
        log: LogState,
        is_awaiting: bool,
        is_silent: impl Fn(SessionId) -> bool,
    ) -> SubtreeAction {
        let id = subtree.id;
        let pending = self.pending.entry(id).or_insert_with(|| Pending::new(subtree, namespace));
        self.by_directory.insert((subtree.directory, id));
        if pending.is_usage_sum && pending.round_entries > 0 {
            return SubtreeAction::Propose;
        }
        pending.silent.retain(|session| {
            is_silent(*session) || {
                pending.unchecked.insert(*session);
                false
            }
        });
        if !is_awaiting {
            pending.unchecked.append(&mut pending.recalled);
        }

        let claims = claims_in(namespace, subtree.directory);
        pending
            .claims
            .extend(claims.filter(|((ino, _), _)| namespace.exclusive_claimant(*ino).is_some()));
        pending.claims.retain(|&(ino, session), number| {
            namespace.store_claim_number(session, ino) == Some(*number)
        });
        let awaited = pending.claims.keys().filter(|(_, session)| !is_silent(*session));
        let recalls = Vec::from_iter(awaited.map(|(ino, session)| (*session, claim_recall(*ino))));
        // Later, the subtree may be quiesced, so that a claimant could not write.
        if !recalls.is_empty() && pending.round_entries == 0 {
            return SubtreeAction::Recall(recalls);
        }

        loop {
            if pending.fenced_at.is_some_and(|index| log.applied < index) {
                self.awaiting_log.insert(id);
                return SubtreeAction::Wait;
            }
            if std::mem::take(&mut pending.needs_rescan) {
                pending.unchecked = namespace.writing_sessions();
            }
            let mut recalls = Vec::new();
            while self.visits < VISITS_PER_ITERATION
                && let Some(session) = pending.unchecked.pop_first()
            {
                // Scan all of a session's delegations in one iteration. Between two partial scans,
                // the session could create a file in a delegated directory and return the
                // directory's delegation, and the scan would miss the delegation on the new file.
                let (visits, matching) = recalls_in(namespace, session, pending.directory);
                self.visits += visits;
                if matching.is_empty() {
                    continue;
                }
                if is_silent(session) {
                    if pending.silent.insert(session) {
                        let directory = pending.directory.0;
                        tracing::warn!(%session, directory, "skipping an expired session");
                    }
                } else {
                    pending.recalled.insert(session);
                    recalls.extend(matching);
                }
            }
            if !pending.unchecked.is_empty() {
                self.unfinished.insert(id);
            }
            if !recalls.is_empty() {
                // A session that has reconnected must be able to flush.
                if std::mem::replace(&mut pending.guard, Guard::None) != Guard::None {
                    self.unfinished.append(&mut self.blocked);
                }
                return SubtreeAction::Recall(recalls);
            }
            if !pending.unchecked.is_empty() || !pending.recalled.is_empty() {
                return SubtreeAction::Wait;
            }
            if pending.is_usage_sum || pending.fences == FENCES {
                return SubtreeAction::Propose;
            }
            (pending.fenced_at, pending.needs_rescan) = (Some(log.last), true);
            pending.fences += 1;
        }
    }

    /// Whether this is a subtree operation in progress.
    pub(crate) fn is_pending(&self, id: OpId) -> bool {
        self.pending.contains_key(&id)
    }

    /// The expired sessions whose unflushed changes the fork lacks.
    pub(crate) fn skipped_sessions(&self, id: OpId) -> Vec<SessionId> {
        let Some(pending) = self.pending.get(&id) else { return Vec::new() };
        let claimants = pending.claims.keys().map(|(_, session)| session);
        pending.silent.iter().chain(claimants).copied().collect()
    }

    /// Injected bug: skips the repeated scans.
    pub(crate) fn skip_rescan(&mut self, id: OpId) {
        if let Some(pending) = self.pending.get_mut(&id) {
            (pending.fenced_at, pending.fences) = (Some(0), FENCES);
            pending.needs_rescan = false;
        }
    }

    /// Starts a round, and returns its number of log entries.
    pub(crate) fn begin_round(&mut self, namespace: &Namespace, id: OpId) -> u32 {
        let Some(pending) = self.pending.get_mut(&id) else { return 1 };
        if pending.round_entries > 0 {
            // Usage sums and removals build no image, so `is_disturbed` is always set for them, and
            // their rounds grow in size.
            let image = namespace.image(pending.directory);
            pending.is_disturbed |=
                image.is_none() || pending.image.is_some_and(|old| image != Some(old));
            pending.image = image;
            if pending.is_fork && pending.guard != Guard::Subtree {
                let waste: u64 = namespace.discarded_images().take(VISITS_PER_ITERATION).sum();
                let is_wasteful =
                    pending.is_disturbed && waste > namespace.usage().inodes / WASTE_DIVISOR;
                pending.guard = if is_wasteful { Guard::Subtree } else { Guard::LargeDirectories };
                pending.is_disturbed |= !self.blocked.is_empty();
            }
        }
        let limit = match pending.rounds {
            _ if !pending.is_disturbed => 1,
            ..SHORT_ROUNDS => SHORT_ROUND_MAX,
            _ => ROUND_MAX,
        };
        pending.round_entries = (2 * pending.round_entries).clamp(1, limit);
        pending.rounds += u32::from(pending.is_disturbed);
        pending.in_log = pending.round_entries;
        pending.full_rounds += u32::from(pending.round_entries == ROUND_MAX);
        if pending.full_rounds >= QUIESCED_ROUNDS.end {
            pending.guard = Guard::None;
            self.unfinished.append(&mut self.blocked);
        }
        pending.round_entries
    }

    /// Called when a log entry has done part of the work. Returns whether it completed the round.
    /// The next round starts in a later iteration, because a sole voter applies entries immediately
    /// and would otherwise starve network I/O.
    pub(crate) fn on_part_done(&mut self, id: OpId) -> bool {
        let Some(pending) = self.pending.get_mut(&id) else { return false };
        pending.in_log = pending.in_log.saturating_sub(1);
        if pending.in_log == 0 {
            self.unfinished.insert(id);
        }
        pending.in_log == 0
    }

    /// Called periodically. Reevaluates the waiting operations, to detect abandoned ones.
    pub(crate) fn requeue_waiting(&mut self) {
        let waiting = self.pending.iter().filter(|(_, pending)| pending.in_log == 0);
        self.unfinished.extend(waiting.map(|(id, _)| *id));
    }

    /// Called when the operation was applied, or never will be. Returns the operations that waited
    /// for it.
    pub(crate) fn end(&mut self, id: OpId) -> BTreeSet<OpId> {
        self.blocked.remove(&id);
        self.unfinished.remove(&id);
        let Some(pending) = self.pending.remove(&id) else { return BTreeSet::new() };
        self.by_directory.remove(&(pending.directory, id));
        self.awaiting_log.remove(&id);
        std::mem::take(&mut self.blocked)
    }

    /// Whether an operation can resume in the next iteration.
    pub(crate) fn has_unfinished(&self) -> bool {
        !self.unfinished.is_empty()
    }

    /// Called at the end of each event loop iteration. Returns the operations to resume.
    pub(crate) fn end_iteration(&mut self, log: LogState) -> BTreeSet<OpId> {
        self.visits = 0;
        let mut ready = std::mem::take(&mut self.unfinished);
        let is_applied = |id: &OpId| {
            let fenced_at = self.pending.get(id).and_then(|pending| pending.fenced_at);
            fenced_at.is_none_or(|index| log.applied >= index)
        };
        ready.extend(self.awaiting_log.extract_if(.., is_applied));
        ready
    }

    /// Asserts that the index and the lists agree with the table.
    pub(crate) fn check_invariants(&self) {
        let indexed = self.pending.iter().map(|(id, pending)| (pending.directory, *id));
        assert_eq!(self.by_directory, indexed.collect::<BTreeSet<_>>(), "operations by directory");
        let mut waiting = self.awaiting_log.iter();
        assert!(waiting.all(|id| self.pending.contains_key(id)), "a finished operation waits");
        assert!(self.blocked.is_empty() || !self.pending.is_empty(), "blocked without a cause");
    }
}

/// Returns the number of delegations scanned, and recalls for the session's delegated directories
/// in the subtree. If there are no such directories, the recalls are for its delegated files.
fn recalls_in(
    namespace: &Namespace,
    session: SessionId,
    directory: InodeId,
) -> (usize, Vec<(SessionId, Recall)>) {
    let mut visits = 1;
    let mut directories = Vec::new();
    let mut others = Vec::new();
    for ino in namespace.written_by(session) {
        visits += 1;
        if namespace.is_in(ino, |ancestor| ancestor == directory) {
            let recalls = if namespace.is_directory(ino) { &mut directories } else { &mut others };
            recalls.push((session, lock_set::recall_of_writer(ino)));
        }
    }
    (visits, if directories.is_empty() { others } else { directories })
}

/// The next recalls of what the matching sessions may have buffered in a subtree.
pub(crate) fn recalls_from(
    namespace: &Namespace,
    directory: InodeId,
    matches: impl Fn(SessionId) -> bool,
) -> Vec<(SessionId, Recall)> {
    let mut recalls = Vec::new();
    for session in namespace.writing_sessions().into_iter().filter(|it| matches(*it)) {
        recalls.extend(recalls_in(namespace, session, directory).1);
    }

    for (ino, session) in namespace.store_claims() {
        if matches(session) && namespace.is_in(ino, |ancestor| ancestor == directory) {
            recalls.push((session, claim_recall(ino)));
        }
    }
    recalls
}
