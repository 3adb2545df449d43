//! Decides which members may start draining, that is, moving their data to other nodes before they
//! stop.
//!
//! If all nodes were restarted simultaneously, each would expect the others to take its data, and
//! all data would be lost. A node that the cluster cannot spare must therefore wait if other nodes
//! are draining or have just left. This gives those nodes time to restart and rejoin. If no node
//! returns, the cluster is evidently being shut down, and all nodes may leave.
//!
//! A host that does not return proves that only if it was still draining when the others asked to
//! leave. Otherwise it may have been removed, and one of the others has to go first. The leader
//! relies only on the requests that it has received itself: the cluster map also lists nodes as
//! draining that have long exited.
//!
//! Hosts with several nodes drain one host at a time. `dfs-node --count` restarts its nodes only
//! after all of them have exited, so if one node on each host had to wait, no host would restart.
//! Once a node is draining, the other nodes on its host may therefore start draining immediately.
//! This also keeps the first node's data and vote from moving to nodes that are about to stop.
//! Nodes on other hosts wait, unless the cluster can spare both hosts. If several hosts have
//! draining nodes, for example after `dfs drain`, the one with the fewest other nodes goes first.
//!
//! A node that has already left does not prove that the rest of its host is stopping: it may have
//! been removed by `dfs drain` or a lower `--count`. The other nodes on its host therefore count as
//! staying, and may skip the wait only if no other host is draining.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::capacity::NodeCapacities;
use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

use crate::namespace::Namespace;
use crate::node::io::Io;
use crate::node::membership::leave::check_removable;
use crate::node::replication::store::MetadataStore;

/// How long to wait for a departed node to return, or for a draining node to make progress.
const RETURN_TIME: Duration = Duration::from_secs(8);
/// How long a host whose data fits nowhere lets other hosts go first. It cannot restart, so only
/// their return can show that the cluster is not being shut down.
const GIVE_WAY_TIME: Duration = Duration::from_secs(2);
/// How long the leader waits for the members that it has admitted to begin draining.
const ADMISSION_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Departures {
    /// When each member first asked to leave.
    requested_at: BTreeMap<NodeId, Time>,
    live: BTreeSet<NodeId>,
    /// Number of chunks on draining members.
    chunks_to_move: u64,
    /// When a member last joined, left or handed over a chunk.
    changed_at: Time,
    /// When a node on each host was last heard from shortly after it had begun to drain.
    drained_at: BTreeMap<String, Time>,
    /// The members that were allowed to drain. The cluster map shows them as draining only once the
    /// change is committed.
    admitted: BTreeSet<NodeId>,
    /// When this leader last allowed a member to drain.
    admitted_at: Option<Time>,
}

impl Departures {
    /// Restarts the wait for departed nodes after this process was paused, because no node could
    /// rejoin meanwhile.
    pub fn restart_timeout(&mut self, now: Time) {
        self.changed_at = now;
    }

    /// Whether `node` may start draining. `has_recent_departure` means that another node left
    /// recently.
    pub fn may_leave(
        &mut self,
        io: &Io,
        metadata: &MetadataStore,
        node: NodeId,
        has_recent_departure: bool,
    ) -> bool {
        let is_leaving =
            |node| io.map.member(node).is_some_and(|member| member.state == MemberState::Leaving);
        self.admitted.retain(|&other| io.map.is_live(other));
        let host_of = |node| io.map.member(node).map(Member::host).unwrap_or_default();
        let host = host_of(node);
        if is_leaving(node) || self.admitted.contains(&node) {
            let is_within = |time| self.admitted_at.is_none_or(|at| io.now.since(at) < time);
            if is_within(RETURN_TIME) {
                self.drained_at.insert(host, io.now);
            }
            // The next leader would not know whom this one has admitted.
            let is_pending = |other: &NodeId| *other != node && !is_leaving(*other);
            return node != io.id
                || !(is_within(ADMISSION_TIME) && self.admitted.iter().any(is_pending));
        }
        self.requested_at.retain(|&other, _| io.map.is_live(other));
        let requested_at = *self.requested_at.entry(node).or_insert(io.now);
        let earliest = self.requested_at.values().copied().min().unwrap_or(requested_at);
        self.drained_at.retain(|_, at| *at >= earliest);
        let mut stopping = self.draining_hosts(io);
        let departed = hosts_with_departures(io, &metadata.namespace);
        let is_first =
            stopping.iter().min_by_key(|host| self.staying_nodes(io, host)) == Some(&host);
        let has_turn = is_first || stopping.is_empty() && departed.contains(&host);
        let fits_without = |hosts: &_| self.fits_on_other_hosts(&metadata.namespace, hosts);
        if has_turn && fits_without(&BTreeSet::from([host.clone()]))
            || stopping.contains(&host) && fits_without(&stopping)
        {
            self.admit(io.now, node);
            return true;
        }
        let awaits_other_host = !is_first && stopping.union(&departed).any(|other| *other != host);
        let gives_way = stopping.is_empty()
            && io.map.storage_nodes().any(|member| member.host() != host)
            && !fits_without(&BTreeSet::from([host.clone()]));
        stopping.insert(host.clone());
        // Wait for the pending membership change. Otherwise two nodes could each be allowed to
        // leave on the assumption that the other stays.
        let has_applied_earlier_terms = metadata.leader_term() == Some(metadata.applied_term);
        if metadata.is_member_changing() || !has_applied_earlier_terms {
            return false;
        }
        let members = io.map.members.iter();
        let live = members.filter(|member| member.state != MemberState::Dead);
        let live: BTreeSet<NodeId> = live.map(|member| member.id).collect();
        let leaving =
            live.iter().filter(|&other| is_leaving(*other) || self.admitted.contains(other));
        let chunks_to_move = leaving.map(|&other| metadata.namespace.chunks_on(other)).sum();
        if !self.live.is_empty() && (live != self.live || chunks_to_move < self.chunks_to_move) {
            self.changed_at = io.now;
        }
        (self.live, self.chunks_to_move) = (live, chunks_to_move);
        let is_any_draining =
            !self.admitted.is_empty() || self.live.iter().any(|&other| is_leaving(other));
        let are_others_leaving = has_recent_departure || is_any_draining;
        let would_leave = |member: &Member| {
            member.id == node
                || self.admitted.contains(&member.id)
                || awaits_other_host && stopping.contains(&member.host())
        };
        let is_needed = || {
            metadata.namespace.usage().inodes > 1 && check_removable(metadata, would_leave).is_err()
        };
        // The cluster reserves enough space to re-replicate only one node, so draining a whole host
        // may stall for lack of space. That host restarts only after its drain times out, so wait
        // for that timeout too.
        let may_stall = awaits_other_host && chunks_to_move > 0;
        let wait = if may_stall { RETURN_TIME + limits::LEAVE_TIME_MAX } else { RETURN_TIME };
        let waited = io.now.since(requested_at.max(self.changed_at));
        let delay = if gives_way { GIVE_WAY_TIME } else { Duration::ZERO };
        let has_timed_out = waited >= wait + delay;
        if !has_timed_out && (waited < delay || are_others_leaving && is_needed()) {
            return false;
        }
        let stays = |other: &NodeId| {
            !is_leaving(*other)
                && !self.admitted.contains(other)
                && !self.requested_at.contains_key(other)
        };
        let mut has_company = false;
        if has_timed_out && !self.live.iter().any(stays) {
            let drained = || self.drained_at.iter().filter(|(_, at)| **at >= requested_at);
            let is_shutdown =
                drained().any(|(other, _)| *other != host && self.staying_nodes(io, other) == 0);
            // A host restarts only once all its nodes have exited.
            let is_host_stopping = drained().any(|(other, _)| *other == host);
            let goes_too =
                |other: &NodeId| is_shutdown || is_host_stopping && host_of(*other) == host;
            let others = self.requested_at.keys().copied().filter(|other| *other != node);
            let others = Vec::from_iter(others.filter(goes_too));
            has_company = !others.is_empty();
            self.admitted.extend(others);
        }
        self.admit(io.now, node);
        // Any others now wait for this one. Nodes that drain together may not find space for their
        // data, and then none of them could restart.
        self.changed_at = io.now;
        node != io.id || !has_company
    }

    /// Whether the node has asked this leader for permission to drain.
    pub fn has_asked(&self, node: NodeId) -> bool {
        self.requested_at.contains_key(&node)
    }

    fn admit(&mut self, now: Time, node: NodeId) {
        self.admitted.insert(node);
        self.admitted_at = Some(now);
    }

    /// The hosts on which a node is draining or has been allowed to.
    fn draining_hosts(&self, io: &Io) -> BTreeSet<String> {
        let is_draining = |member: &&Member| {
            member.state == MemberState::Leaving || self.admitted.contains(&member.id)
        };
        io.map.members.iter().filter(is_draining).map(Member::host).collect()
    }

    /// The number of live nodes on `host` that have not been allowed to drain.
    fn staying_nodes(&self, io: &Io, host: &str) -> usize {
        let is_staying = |member: &&Member| {
            member.state == MemberState::Live && !self.admitted.contains(&member.id)
        };
        io.map.members.iter().filter(is_staying).filter(|member| member.host() == host).count()
    }

    /// Whether the nodes outside `hosts` can hold the namespace and one replica of every chunk.
    fn fits_on_other_hosts(&self, namespace: &Namespace, hosts: &BTreeSet<String>) -> bool {
        let mut map = namespace.map().clone();
        map.members.retain(|member| {
            member.takes_chunks()
                && !self.admitted.contains(&member.id)
                && !hosts.contains(&member.host())
        });
        let usage = namespace.usage();
        let space = NodeCapacities::of(&map).physical_capacity(1, usage.namespace_bytes);
        usage.charged_bytes <= space
            && map.members.iter().any(|member| map.is_metadata_node(member.id))
    }
}

/// The hosts on which a node has left and may be restarted.
fn hosts_with_departures(io: &Io, namespace: &Namespace) -> BTreeSet<String> {
    let has_left = |member: &&Member| {
        namespace.died_while_leaving(member.id) && !namespace.is_retired(member.id)
    };
    io.map.members.iter().filter(has_left).map(Member::host).collect()
}
