//! Decides which unresponsive sessions to evict early, to free what they hold.
//!
//! An eviction costs a paused mount its buffered writes and its locks. It frees the session's
//! reservation, the unlinked files that it may have open, and its uncommitted uploads. A full
//! cluster is therefore no reason by itself: a request must keep being refused, and the evictions
//! must free enough for it. Only a client with no buffers or locks, typically a killed command, is
//! evicted as a precaution. If such a client can reconnect, it is evicted even without a shortage.
//! So is one that has gone silent during an atomic write, whose data no user can see or remove.
//!
//! Each session first gets its [grace period](crate::node::leader::coherence::silent_holders).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::{Op, WriteIf};

use super::open_files::OpenFiles;
use crate::namespace::{Namespace, Session};
use crate::node::io::Io;
use crate::node::leader::coherence::leases::{LEASE_EXPIRES_AFTER, Leases};
use crate::node::leader::coherence::silent_holders::Need;

/// No session is evicted before it has been silent for this long.
pub(crate) const SILENCE_MIN: Duration = LEASE_EXPIRES_AFTER.saturating_mul(2);
/// Refusals that are further apart than this belong to different shortages.
const REFUSAL_GAP: Duration = limits::SPACE_ASK_TIME.saturating_mul(2);

type Sessions = BTreeSet<SessionId>;

/// The state of the nodes' memory for chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ChunkMemory {
    #[default]
    Ample,
    /// Nine tenths are used.
    NearlyFull,
    /// Too few nodes have any left for the replicas of a new chunk.
    Exhausted,
}

/// When a session's requests were refused.
#[derive(Debug)]
struct Refusals {
    first: Time,
    last: Time,
}

#[derive(Debug, Default)]
pub(crate) struct Evictions {
    /// Only the refusals that an eviction would cure.
    refusals: BTreeMap<SessionId, Refusals>,
    /// The sessions that hold what those requests need.
    in_the_way: Sessions,
    memory: ChunkMemory,
    /// Since when uncommitted uploads take the memory that the log counts as free. Nodes then
    /// refuse writes before the leader sees them, and it does not know whose uploads are to blame.
    clogged_since: Option<Time>,
}

impl Evictions {
    pub(crate) fn check_memory(&mut self, now: Time, namespace: &Namespace, memory: ChunkMemory) {
        let free = namespace.spare_for_new() + namespace.reserved_charge();
        let is_clogged = memory == ChunkMemory::Exhausted
            && free >= chunk_charge(limits::CHUNK_BYTES_MAX as u64);
        self.clogged_since = is_clogged.then(|| self.clogged_since.unwrap_or(now));
        self.memory = memory;
    }

    /// Handles an operation that was refused for lack of space. Returns whether evictions will make
    /// room for it, so that its client should retry.
    pub(crate) fn on_refusal(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        leases: &mut Leases,
        open_files: &OpenFiles,
        requester: SessionId,
        op: &Op,
    ) -> bool {
        let now = io.now;
        let sessions = || namespace.sessions().map(|(session, _)| session);
        let revocable: Sessions =
            sessions().filter(|it| leases.may_revoke(io, namespace, *it)).collect();
        let has_default_grace =
            |it: &SessionId| leases.is_expired(now, *it) && namespace.revoke_delay(*it).is_none();
        let silent = &sessions().filter(has_default_grace).collect::<Sessions>() | &revocable;
        // No application waits for the compaction of small files.
        if silent.is_empty() || matches!(op, Op::CompactFiles(_)) {
            return false;
        }

        let missing = needed_bytes(namespace, op).saturating_sub(namespace.spare_for_new());
        let choose_from = |sessions| choose(holdings(namespace, open_files, sessions), missing);
        let Some(victims) = choose_from(&revocable).or_else(|| choose_from(&silent)) else {
            tracing::debug!(%requester, missing, "evicting silent sessions would not free enough");
            return false;
        };

        let refusals = self.refusals.entry(requester).or_insert(Refusals { first: now, last: now });
        refusals.last = now;
        // Responsive sessions and garbage collection get the first chance to free the space.
        let mut is_due = now.since(refusals.first) >= limits::SPACE_ASK_TIME;
        for &victim in &victims {
            is_due &= leases.arbitrate(io, namespace, victim, requester, Need::Space);
        }
        if is_due {
            tracing::debug!(%requester, missing, ?victims, "silent sessions hold needed space");
            self.in_the_way.extend(victims);
        }
        true
    }

    /// The sessions to evict in this round.
    pub(crate) fn take_due(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        leases: &Leases,
        open_files: &OpenFiles,
    ) -> Sessions {
        let now = io.now;
        self.refusals.retain(|_, refusals| now.since(refusals.last) <= REFUSAL_GAP);
        let in_the_way = std::mem::take(&mut self.in_the_way);
        let is_clogged = self.clogged_since.is_some_and(|since| now.since(since) > REFUSAL_GAP);
        // Killed clients must not lock out new ones.
        let is_crowded = namespace.sessions().len() > limits::SESSIONS_MAX / 2;
        let needs_garbage_freed = namespace.orphans().next().is_some()
            && namespace.space().used > namespace.nominal_capacity() / 10 * 9;

        let is_due = |&(session, record): &(SessionId, &Session)| {
            if leases.silence(now, session) <= SILENCE_MIN {
                return false;
            }
            if in_the_way.contains(&session) {
                return true;
            }

            // Such a client has acknowledged nothing that an eviction would lose.
            let is_stateless = !record.is_caching && namespace.lock_count(session) == 0;
            let delays_garbage = needs_garbage_freed && !open_files.has_reclaimed(session);
            let may_hold_space = self.memory != ChunkMemory::Ample || delays_garbage;
            let is_cheap = is_stateless && (may_hold_space || namespace.is_reconnecting(session));
            let has_staged = namespace.has_staged(session);

            let is_wanted = is_clogged || is_crowded || is_cheap || has_staged;
            is_wanted && leases.may_revoke(io, namespace, session)
        };
        namespace.sessions().filter(is_due).map(|(session, _)| session).collect()
    }
}

/// A low estimate of the space that the operation takes.
fn needed_bytes(namespace: &Namespace, op: &Op) -> u64 {
    match op {
        Op::Write { ino, chunks, .. } | Op::WriteIf(WriteIf { ino, chunks, .. }) => charge(
            namespace,
            *ino,
            chunks.iter().map(|chunk| u64::from(chunk.length)).max().unwrap_or(0),
        ),
        Op::Allocate { ino, range, .. } => {
            let file = namespace.attributes(*ino);
            let overlap =
                file.map_or(0, |it| it.size.saturating_sub(range.offset).min(it.blocks * 512));
            charge(namespace, *ino, range.length.saturating_sub(overlap))
        }
        _ => 0,
    }
}

fn charge(namespace: &Namespace, ino: InodeId, bytes: u64) -> u64 {
    namespace.replicas_of(ino).charge(bytes, namespace.nominal_map())
}

/// The space that only `silent` sessions hold, keyed by the sessions that must all end to free it.
fn holdings(
    namespace: &Namespace,
    open_files: &OpenFiles,
    silent: &Sessions,
) -> BTreeMap<Sessions, u64> {
    let mut holdings = BTreeMap::new();
    // Reservations do not count toward the limit on metadata.
    if namespace.usage().namespace_bytes < namespace.metadata_limit() {
        for &session in silent.iter().filter(|session| namespace.reserved(**session) > 0) {
            holdings.insert(Sessions::from([session]), namespace.reserved(session));
        }
    }
    let mut by_openers: BTreeMap<Sessions, u64> = BTreeMap::new();
    for (visited, ino) in namespace.orphans().take(limits::COMMAND_VISITS_MAX).enumerate() {
        // The size of a removed subtree is unknown, and so is that of the orphans after the last.
        let is_last = visited + 1 == limits::COMMAND_VISITS_MAX;
        let bytes = match namespace.attributes(ino) {
            Ok(file) if !is_last && !namespace.refers_to_inodes(ino) => {
                charge(namespace, ino, file.blocks * 512)
            }
            _ => u64::MAX,
        };
        let inos = namespace.shared_inode_range(ino).unwrap_or(ino..=ino);
        let openers = open_files.openers(inos).take(limits::COMMAND_VISITS_MAX);
        let total = by_openers.entry(openers.collect()).or_default();
        *total = total.saturating_add(bytes);
    }
    let unreported = Vec::from_iter(silent.iter().filter(|it| !open_files.has_reclaimed(**it)));
    for (mut holders, bytes) in by_openers {
        // These sessions may have any file open.
        holders.extend(unreported.iter().copied());
        if !holders.is_empty() && holders.is_subset(silent) {
            let total = holdings.entry(holders).or_default();
            *total = total.saturating_add(bytes);
        }
    }
    holdings
}

/// Takes the largest holdings until they cover `missing` bytes. `None` if all together do not.
fn choose(holdings: BTreeMap<Sessions, u64>, mut missing: u64) -> Option<Sessions> {
    let mut holdings = Vec::from_iter(holdings);
    holdings.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let mut victims = Sessions::new();
    for (holders, bytes) in holdings {
        victims.extend(holders);
        missing = missing.saturating_sub(bytes);
        if missing == 0 {
            return Some(victims);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_no_more_sessions_than_the_request_needs() {
        let set = |ids: &[u64]| Sessions::from_iter(ids.iter().copied().map(SessionId));
        let holdings = || BTreeMap::from([(set(&[1]), 10), (set(&[2]), 50), (set(&[3, 4]), 20)]);
        assert_eq!(choose(holdings(), 50), Some(set(&[2])));
        assert_eq!(choose(holdings(), 51), Some(set(&[2, 3, 4])));
        assert_eq!(choose(holdings(), 80), Some(set(&[1, 2, 3, 4])));
        assert_eq!(choose(holdings(), 81), None);
        assert_eq!(choose(BTreeMap::new(), 0), None);
    }
}
