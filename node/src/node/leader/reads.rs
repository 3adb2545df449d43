//! Linearizable reads: queues them until leadership is proven, and schedules them fairly.
//!
//! A read may be answered once a quorum has confirmed that this node was still the leader when the
//! read arrived. The read then sees everything committed by that time.
//!
//! Some reads cost a thousand times as much as others, and no client may starve the rest. Each
//! event loop iteration serves reads for about 5 ms, round-robin across links, so a busy client
//! delays only itself. Once 8,192 reads are queued, each link is limited to one read, plus a lease
//! renewal. Queries that have waited half a second are rejected, because their clients are about to
//! retry. The admission queue has similar limits for operations.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::link::LinkId;
use dfs_proto::sparse_maps::decrement;
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, InodeId, NodeId, SessionId, UploadId};
use dfs_proto::wire::access_times::RenewAfter;
use dfs_proto::wire::fsck::Check;
use dfs_proto::wire::namespace::Query;
use dfs_proto::wire::patience::Freshness;

use crate::node::io::{Io, ReplyTo};
use crate::raft::RaftGroup;

/// Work budget per event loop iteration, in units of [`Read::cost`].
pub(crate) const ITERATION_COST_MAX: u32 = 5_000;
/// Per-link limit once the queue is half full, which leaves space for every session. One of these
/// entries is reserved for a lease renewal.
const LINK_SHARE: usize = limits::NODE_READS_MAX / 2 / limits::SESSIONS_MAX;

/// Maximum number of queued `Files` queries. Other reads wait for about this many, even if hundreds
/// of clients start to load a data set together.
const FILE_PAGES_MAX: usize = 16;

const _: () = assert!(LINK_SHARE > 1);

/// A request that needs proof of leadership but no log entry.
#[derive(Debug)]
pub(crate) enum Read {
    Query {
        session: SessionId,
        query: Query,
        if_delegated: IfDelegated,
    },
    /// See `Request::Renew`.
    Renew(SessionId, RenewAfter),
    Audit {
        node: NodeId,
        items: Vec<(ChunkHash, UploadId)>,
    },
    Fsck(Check),
    /// See `Request::Sessions`.
    Sessions {
        session: SessionId,
        ino: Option<InodeId>,
    },
}

/// What a query does to a session whose write delegation is in its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfDelegated {
    /// It recalls the delegation, and revokes it if the session is unresponsive.
    Revoke,
    /// It sees only what an unresponsive session has committed. A `Sync` fails instead.
    Recall(Freshness),
}

impl Read {
    /// See `Request::Query`.
    pub(crate) fn query(session: SessionId, query: Query) -> Read {
        let if_delegated = match query {
            Query::Sync(_) | Query::Find(_) => IfDelegated::Recall(Freshness::Current),
            _ => IfDelegated::Revoke,
        };
        Read::Query { session, query, if_delegated }
    }

    fn is_file_page(&self) -> bool {
        matches!(self, Read::Query { query: Query::Files { .. }, .. })
    }

    /// Approximate CPU time of the read, in microseconds.
    fn cost(&self) -> u32 {
        match self {
            Read::Query { query: Query::ReadDirectory { .. }, .. }
            | Read::Query { query: Query::Extents { .. } | Query::ChunkExtents { .. }, .. } => 100,
            Read::Query { query: Query::Layouts { files } | Query::XattrSets(files), .. } => {
                5 + 2 * files.len() as u32
            }
            Read::Query {
                query:
                    Query::Origins(inos) | Query::QuotaPolicies(inos) | Query::SnapshotSizes(inos),
                ..
            } => 5 + inos.len() as u32 / 2,
            Read::Query {
                query:
                    Query::Sync(_)
                    | Query::Snapshots(_)
                    | Query::AwaitSilentWriters(_)
                    | Query::MountsAtRisk,
                ..
            }
            | Read::Fsck(_) => 500,
            Read::Query {
                query: Query::Compare(_) | Query::Files { .. } | Query::OwnEntries(_),
                ..
            } => 1000,
            Read::Sessions { ino: Some(_), .. } => 500,
            Read::Sessions { ino: None, .. } => ITERATION_COST_MAX,
            Read::Audit { items, .. } => 5 + items.len() as u32,
            // Charge reclaims by size, because all clients send them concurrently after an
            // election.
            Read::Query { query: Query::Reclaim { open, delegations, .. }, .. } => {
                5 + (open.len() + delegations.len()) as u32
            }
            Read::Query { .. } | Read::Renew(..) => 5,
        }
    }
}

#[derive(Debug)]
pub(crate) struct PendingRead {
    pub reply_to: ReplyTo,
    pub received: Time,
    pub read: Read,
}

/// The queue of reads.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// Reads that await proof of leadership, in arrival order. Proof of leadership for one read
    /// also covers all earlier reads.
    pending: VecDeque<PendingRead>,
    /// Arrival time of the last read that triggered an immediate leadership confirmation.
    confirming: Time,
    /// Reads whose proof of leadership has arrived, keyed by (round, arrival order). Each link gets
    /// one read per round.
    proven: BTreeMap<(u64, u64), PendingRead>,
    /// The round of the newest read of each link in `proven`.
    rounds: BTreeMap<LinkId, u64>,
    arrivals: u64,
    /// Number of queued reads per link.
    by_link: BTreeMap<LinkId, usize>,
    /// Number of queued `Files` queries.
    file_pages: usize,
}

impl Reads {
    pub(crate) fn len(&self) -> usize {
        self.pending.len() + self.proven.len()
    }

    /// Whether reads with proof are left over from the last iteration.
    pub(crate) fn has_proven(&self) -> bool {
        !self.proven.is_empty()
    }

    /// Whether there is space to queue this read. A flood of queries must not block lease renewals,
    /// whether of other clients or of the same one.
    pub(crate) fn admits(&self, link: LinkId, read: &Read) -> bool {
        let link_reads = self.by_link.get(&link).copied().unwrap_or_default();
        let is_half_full = self.len() >= limits::NODE_READS_MAX / 2;
        let limit = LINK_SHARE - usize::from(!matches!(read, Read::Renew(..)));
        self.len() < limits::NODE_READS_MAX
            && (!is_half_full || link_reads < limit)
            && (!read.is_file_page() || self.file_pages < FILE_PAGES_MAX)
    }

    pub(crate) fn push(&mut self, now: Time, reply_to: ReplyTo, read: Read) {
        *self.by_link.entry(reply_to.link).or_default() += 1;
        self.file_pages += usize::from(read.is_file_page());
        self.pending.push_back(PendingRead { reply_to, received: now, read });
    }

    /// At the end of the term, removes all reads and returns their reply destinations.
    pub(crate) fn take_waiting(&mut self) -> Vec<ReplyTo> {
        self.rounds.clear();
        self.by_link.clear();
        self.file_pages = 0;
        let proven = std::mem::take(&mut self.proven).into_values();
        proven.chain(self.pending.drain(..)).map(|pending| pending.reply_to).collect()
    }

    /// Returns the reads to answer in this iteration. If other reads lack proof, starts a
    /// leadership confirmation without waiting for the next heartbeat.
    pub(crate) fn take_due(&mut self, io: &Io, group: &mut RaftGroup) -> Vec<PendingRead> {
        let has_injected_bug = io.has_injected_bug(InjectedBug::ReadFromDeposed);
        let can_read =
            |read: &PendingRead| group.can_read(io.now, read.received) || has_injected_bug;
        while let Some(read) = self.pending.pop_front_if(|read| can_read(read)) {
            self.add_proven(read);
        }
        if let Some(last) = self.pending.back().map(|read| read.received)
            && last > self.confirming
        {
            self.confirming = last;
            group.confirm(io.now);
        }
        let mut due = Vec::new();
        let mut cost = 0;
        while cost < ITERATION_COST_MAX
            && let Some((_, read)) = self.proven.pop_first()
        {
            cost += read.read.cost();
            self.file_pages -= usize::from(read.read.is_file_page());
            decrement(&mut self.by_link, &read.reply_to.link, 1);
            due.push(read);
        }
        if self.proven.is_empty() || self.rounds.len() >= limits::NODE_READS_MAX {
            self.rounds.clear();
        }
        due
    }

    fn add_proven(&mut self, read: PendingRead) {
        let current_round = self.proven.first_key_value().map_or(0, |(&(round, _), _)| round);
        let last = self.rounds.entry(read.reply_to.link).or_default();
        *last = current_round.max(*last + 1);
        self.arrivals += 1;
        self.proven.insert((*last, self.arrivals), read);
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.len() <= limits::NODE_READS_MAX);
        assert!(self.rounds.len() <= 2 * limits::NODE_READS_MAX);
        assert_eq!(self.by_link.values().sum::<usize>(), self.len());
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::Term;

    use dfs_proto::types::{Delegation, InodeId};
    use dfs_proto::wire::activity::Operation;

    use super::*;

    #[test]
    fn reclaims_are_spread_over_iterations() {
        let delegations = vec![(InodeId(7), Delegation::READ); limits::RECLAIM_ITEMS_MAX];
        let query = Query::Reclaim { term: Term(2), open: Vec::new(), delegations, last: false };
        let report = Read::query(SessionId(1), query);
        assert!(
            ITERATION_COST_MAX / report.cost() < 10,
            "a full reclaim takes about 1 ms, so an iteration must serve only a few"
        );
    }

    #[test]
    fn file_pages_leave_room_for_other_reads() {
        let read = |query| Read::query(SessionId(1), query);
        let page = || read(Query::Files { directory: InodeId(0), after: Default::default() });
        let mut reads = Reads::default();
        for link in (0..FILE_PAGES_MAX as u64).map(LinkId) {
            assert!(reads.admits(link, &page()));
            let to = ReplyTo { link, request: 1, operation: Operation::List, received: Time(0) };
            reads.push(Time(0), to, page());
        }
        assert!(
            !reads.admits(LinkId(99), &page()) && reads.admits(LinkId(99), &read(Query::Space))
        );
    }

    #[test]
    fn serves_links_round_robin() {
        let mut reads = Reads::default();
        let read = |link: u64, request: u64| PendingRead {
            reply_to: ReplyTo {
                link: LinkId(link),
                request,
                operation: Operation::Other,
                received: Time(0),
            },
            received: Time(0),
            read: Read::Fsck(Check::Audit),
        };
        (0..1000).for_each(|request| reads.add_proven(read(1, request)));
        reads.proven.pop_first();
        (0..3).for_each(|request| reads.add_proven(read(2, request)));
        let order: Vec<(u64, u64)> =
            std::iter::from_fn(|| reads.proven.pop_first().map(|(_, read)| read.reply_to))
                .map(|to| (to.link.0, to.request))
                .take(7)
                .collect();
        assert_eq!(order, [(1, 1), (2, 0), (1, 2), (2, 1), (1, 3), (2, 2), (1, 4)]);
    }
}
