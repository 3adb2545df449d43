//! Cluster-wide checks: safety invariants that must hold after every event, and the state to which
//! a cluster must converge once all faults have ended.

use std::collections::{BTreeMap, BTreeSet};

use dfs_node::namespace::Namespace;
use dfs_node::node::Node;
use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::level::Level;
use dfs_proto::types::{
    ByteRange, ChunkHash, ClusterId, Epoch, InodeId, NodeId, SessionId, Term, Timestamp, UploadId,
};
use dfs_proto::wire::namespace::ChunkLocation;

use crate::world::network::Pid;
use crate::world::process::{Program, WALL_SECONDS_AT_START};
use crate::world::{SECOND, World};

/// Maximum error of cluster time in seconds. It accumulates from the clocks of the bootstrap node
/// and later leaders (each accurate to a second) and from each leader change.
const CLUSTER_TIME_ERROR_MAX: i64 = 5;

/// Checking invariants takes time proportional to the state, so it is done only after a certain
/// amount of activity. Each event loop iteration adds 1 to the activity, and `APPLY_WEIGHT` more if
/// it applied log entries.
const APPLY_WEIGHT: u64 = 32;
const ACTIVITY_PER_CHECK: u64 = 16 * APPLY_WEIGHT;

/// Observations accumulated during a run.
#[derive(Default)]
pub struct Checks {
    /// The leader of each term.
    leaders: BTreeMap<(ClusterId, Term), NodeId>,
    /// Hash of the state after each log entry, with the node that was the first to apply the entry.
    states: BTreeMap<(ClusterId, u64), (NodeId, u64)>,
    /// The last log entry that each node had applied at its last check.
    applied: BTreeMap<NodeId, u64>,
    /// The newest cluster map epoch that any node has applied. `live` lists the live members of
    /// that map.
    epoch: Epoch,
    live: BTreeSet<NodeId>,
    /// The revocations that each node had proposed at its last check.
    revocations: BTreeMap<Pid, Vec<(SessionId, InodeId)>>,
    /// Nodes that a leader has declared dead.
    pub dead: BTreeSet<NodeId>,
    /// Tolerates temporary divergence after an injected panic: an unreachable node may have applied
    /// a log entry that the other nodes skipped. It receives their namespace within seconds, and
    /// must agree with them in the end.
    pub may_diverge: bool,
    /// Tolerates nodes that briefly stop applying the log, which is expected only after an injected
    /// panic.
    pub may_halt: bool,
    /// Activity of all nodes since invariants were last checked, see [`APPLY_WEIGHT`].
    activity: u64,
}

impl Checks {
    /// The last log entry that any node has applied.
    pub fn last_applied(&self) -> u64 {
        self.states.keys().map(|(_, index)| *index).max().unwrap_or(0)
    }

    /// Whenever a mount holds stores that it has accepted, the log says whom to ask for them.
    pub fn check_accepted_stores(&self, world: &World) {
        for process in world.processes.values() {
            let Program::Mount(mount) = &process.program else { continue };
            for ino in mount.files_with_covered_stores() {
                let Some(namespace) = self.latest_namespace(world) else { return };

                let session = mount.session();
                let is_in_journal = mount.client().unflushed_inodes().contains(&ino);
                assert!(
                    namespace.may_buffer(session, ino)
                        || is_fenced(namespace, session)
                        || is_in_journal,
                    "the leader does not know that {session} holds stores into {ino}"
                );
            }
        }
    }

    /// A page never outlives its twin, unless the log keeps other sessions from changing its file.
    pub fn check_twins(&self, world: &mut World) {
        let mut stores = Vec::new();
        for process in world.processes.values_mut() {
            let Program::Mount(mount) = &mut process.program else { continue };
            let files = std::mem::take(&mut mount.stores_without_twins).into_iter();
            let is_in_journal = |ino| mount.client().is_creation_unflushed(ino);
            stores.extend(files.filter(|(ino, _)| !is_in_journal(*ino)));
        }

        for (ino, session) in stores {
            let Some(namespace) = self.latest_namespace(world) else { return };
            assert!(
                excludes_others(namespace, session, ino) || is_fenced(namespace, session),
                "{session} has a store into a page of {ino} that has no twin"
            );
        }
    }

    /// `None` if the only node that has applied the latest entries has died.
    fn latest_namespace<'a>(&self, world: &'a World) -> Option<&'a Namespace> {
        let last = self.applied.values().copied().max();
        world.nodes().map(|(_, node)| node.namespace()).find(|it| Some(it.applied()) >= last)
    }

    /// The last term that had a leader.
    pub fn last_term(&self) -> Term {
        self.leaders.keys().map(|(_, term)| *term).max().unwrap_or_default()
    }

    /// How many terms had a leader.
    pub fn terms(&self) -> usize {
        self.leaders.len()
    }

    /// Checks the nodes that ran during the last event.
    pub fn check_changed_nodes(&mut self, world: &mut World) {
        while let Some(pid) = world.changed.pop_first() {
            let Some(node) = world.processes.get(&pid).and_then(|process| process.as_node()) else {
                continue;
            };
            self.check_node(node, world);
            self.check_revocations(pid, node, world);
            self.activity += 1;
            let size =
                node.namespace().usage().namespace_bytes / 256 + node.chunks().usage().chunks;
            if self.activity >= ACTIVITY_PER_CHECK.max(size) {
                self.activity = 0;
                node.check_invariants();
            }
        }
    }

    /// A silent session loses nothing unless another client's request is blocked on it.
    fn check_revocations(&mut self, pid: Pid, node: &Node, world: &World) {
        let proposed = Vec::from_iter(node.proposed_revocations());
        let earlier = self.revocations.entry(pid).or_default();
        for &(session, ino) in proposed.iter().filter(|it| !earlier.contains(it)) {
            let waiting = world.open_requests.waiting_for(world.now, pid, node.namespace(), ino);
            assert!(
                waiting.into_iter().any(|client| world.session_of(client) != Some(session)),
                "{session} loses {ino} at {}, although no request is blocked on it",
                world.now
            );
        }
        *earlier = proposed;
    }

    fn check_node(&mut self, node: &Node, world: &World) {
        let now = world.now;
        let id = node.id();
        let applied = node.namespace().applied();
        let cluster = node.namespace().map().cluster;
        if let Some(term) = node.leader_term() {
            let leader = *self.leaders.entry((cluster, term)).or_insert(id);
            assert_eq!(leader, id, "two leaders in term {term}");
            // The leader stamps each log entry with cluster time, which is unset until the first
            // entry is applied.
            let off = node.cluster_time().seconds - WALL_SECONDS_AT_START - (now / SECOND) as i64;
            let drift = (now * world.drift_ppm / 1_000_000 / SECOND) as i64;
            let is_set = node.namespace().time() != Timestamp::default();
            assert!(
                !is_set || off.abs() <= CLUSTER_TIME_ERROR_MAX + drift,
                "cluster time of {id} is off by {off} s"
            );
        }
        let has_halted = node.group().is_some_and(|group| group.is_halted());
        assert!(self.may_halt || !has_halted, "{id} has halted after applying entry {applied}");
        if self.applied.insert(id, applied) != Some(applied) {
            self.activity += APPLY_WEIGHT;
            let state_hash = node.namespace().state_hash();
            let (first, hash) = *self.states.entry((cluster, applied)).or_insert((id, state_hash));
            self.record_deaths(node.namespace().map());
            assert!(
                hash == state_hash || self.may_diverge,
                "{id} and {first} differ after applying entry {applied}"
            );
        }
    }

    /// Records the members that were live in the previous epoch but are not in this one.
    fn record_deaths(&mut self, map: &ClusterMap) {
        if map.epoch <= self.epoch {
            return;
        }
        let live: BTreeSet<NodeId> = map
            .members
            .iter()
            .filter(|member| map.is_live(member.id))
            .map(|member| member.id)
            .collect();
        if std::env::var_os("DFS_SIM_LOG").is_some() {
            eprintln!("epoch {}: live {live:x?}, voters {:x?}", map.epoch, map.voters);
        }
        self.dead.extend(self.live.difference(&live));
        (self.epoch, self.live) = (map.epoch, live);
    }

    pub fn check_all_invariants(&self, world: &World) {
        world.nodes().for_each(|(_, node)| node.check_invariants());
        world.processes.values().for_each(|process| {
            if let Program::Client(core) = &process.program {
                core.check_invariants();
            }
        });
    }
}

/// The expected state of a cluster once repair and deletion have finished.
#[derive(Clone, Debug)]
pub struct Expected {
    pub nodes: usize,
    /// Minimum number of live replicas of each referenced chunk.
    pub replicas_min: usize,
    /// Nodes are so small that a chunk may fit on none.
    pub may_lack_space: bool,
    /// Number of metadata nodes once the cluster has reached the current protocol level.
    pub metadata_nodes: usize,
    /// Nodes may still have uploads of these sessions.
    pub dead_sessions: BTreeSet<SessionId>,
}

/// Whether the cluster can survive the death of any node: all nodes are members, there are at least
/// three voters, all live, and each chunk is actually stored on two nodes.
pub fn can_lose_any_node(world: &World, nodes: usize) -> bool {
    let live: Vec<&Node> = world.nodes().map(|(_, node)| node).collect();
    let leaders: Vec<&&Node> = live.iter().filter(|node| node.leader_term().is_some()).collect();
    let [leader] = leaders[..] else { return false };
    let map = leader.namespace().map();
    let by_id: BTreeMap<NodeId, &&Node> = live.iter().map(|node| (node.id(), node)).collect();
    let members = map.members.iter().filter(|member| map.is_live(member.id));
    let here = |node: &NodeId| by_id.contains_key(node) && map.is_live(*node);
    let ready = live.len() == nodes
        && live.iter().all(|node| node.is_ready())
        && members.map(|member| member.id).all(|id| here(&id));
    let voting = map.voters.len() >= 3 && map.voters.iter().all(here);
    let kept = |place: &ChunkLocation, holder: &NodeId| {
        here(holder) && by_id[holder].chunks().contains(&place.hash)
    };
    ready
        && voting
        && leader
            .namespace()
            .chunk_locations()
            .all(|place| place.holders.iter().filter(|holder| kept(&place, holder)).count() >= 2)
}

/// Whether the `staying` nodes form a quorum and have a replica of every chunk, so that losing the
/// others loses no acknowledged change. `last_applied` is the last log entry that any node has
/// applied.
pub fn has_quorum_and_data(
    world: &World,
    staying: &BTreeMap<NodeId, &Node>,
    last_applied: u64,
) -> bool {
    let leaders: Vec<&Node> =
        world.nodes().map(|(_, node)| node).filter(|node| node.leader_term().is_some()).collect();
    let [leader] = leaders[..] else { return false };
    let (map, Some(group)) = (leader.namespace().map(), leader.group()) else { return false };
    // A log entry that the leader has not applied yet might refer to chunks that are stored only on
    // the departing nodes. The check below would miss those chunks.
    if leader.namespace().applied() < last_applied || group.is_changing() {
        return false;
    }
    let running: BTreeSet<NodeId> = world.nodes().map(|(_, node)| node.id()).collect();
    // A dead node that is still considered live could be recorded as one of a new chunk's two
    // holders.
    let all_known = map
        .members
        .iter()
        .filter(|member| map.is_live(member.id))
        .all(|member| running.contains(&member.id));
    let voters = &group.configuration().voters;
    let has_quorum =
        voters.iter().filter(|voter| staying.contains_key(voter)).count() * 2 > voters.len();
    // Voters still in joint consensus also need a quorum of the old configuration.
    let is_change_known = (voters.iter().filter_map(|voter| staying.get(voter)?.group()))
        .all(|group| !group.configuration().is_joint());
    let kept = |place: &ChunkLocation, holder: &NodeId| {
        map.is_live(*holder)
            && staying.get(holder).is_some_and(|node| node.chunks().contains(&place.hash))
    };
    all_known
        && has_quorum
        && is_change_known
        && map.replicas_needed() > 1
        && leader
            .namespace()
            .chunk_locations()
            .all(|place| place.holders.iter().any(|holder| kept(&place, holder)))
}

/// Describes a chunk that would be under-replicated without this node, if any. Ignores chunks that
/// the node does not hold, which may be under-replicated for other reasons.
pub fn under_replicated_without(world: &World, without: Pid) -> Option<String> {
    let (_, leaving) = world.nodes().find(|(pid, _)| *pid == without)?;
    let others: BTreeMap<NodeId, &Node> = world
        .nodes()
        .filter(|(pid, _)| *pid != without)
        .map(|(_, node)| (node.id(), node))
        .collect();
    // The node with the highest applied index has all acknowledged changes.
    let newest = others.values().max_by_key(|node| node.namespace().applied())?;
    let needed = newest.namespace().map().replicas_needed();
    newest.namespace().chunk_locations().find_map(|place| {
        let kept = |holder: &&NodeId| {
            others.get(holder).is_some_and(|node| node.chunks().contains(&place.hash))
        };
        let kept: Vec<NodeId> = place.holders.iter().filter(kept).copied().collect();
        let is_holder =
            leaving.chunks().contains(&place.hash) || place.holders.contains(&leaving.id());
        (is_holder && kept.len() < needed).then(|| {
            format!("{:?} is on {kept:?} of {:?}, {needed} needed", place.hash, place.holders)
        })
    })
}

/// Returns why the cluster has not reached the [`Expected`] state, or `None` if it has.
pub fn why_not_converged(world: &World, expected: &Expected) -> Option<String> {
    let nodes: Vec<&Node> = world.nodes().map(|(_, node)| node).collect();
    let leaders: Vec<&&Node> = nodes.iter().filter(|node| node.leader_term().is_some()).collect();
    let [leader] = leaders[..] else { return Some(format!("{} leaders", leaders.len())) };
    let applied = |node: &Node| node.namespace().applied();
    let has_metadata = |node: &&&Node| leader.map().is_metadata_node(node.id());
    if let Some(other) =
        nodes.iter().filter(|node| !has_metadata(node)).find(|node| applied(node) > 0)
    {
        return Some(format!("{} still has a namespace replica", other.id()));
    }
    let metadata_nodes: Vec<&&Node> = nodes.iter().filter(has_metadata).collect();
    let is_raised = leader.map().level == Level::OWN;
    let voters = leader.map().voters.len();
    if is_raised && metadata_nodes.len() != expected.metadata_nodes.max(voters).min(nodes.len()) {
        return Some(format!(
            "{} of {} nodes are metadata nodes",
            metadata_nodes.len(),
            nodes.len()
        ));
    }
    if let Some(lagging) = metadata_nodes.iter().find(|node| applied(node) != applied(leader)) {
        return Some(format!(
            "{} is at {}, the leader {} at {}",
            lagging.id(),
            applied(lagging),
            leader.id(),
            applied(leader)
        ));
    }
    if let Some(other) = metadata_nodes
        .iter()
        .find(|node| node.namespace().state_hash() != leader.namespace().state_hash())
    {
        return Some(format!("the states of {} and {} differ", other.id(), leader.id()));
    }
    let map = leader.map();
    let ids: BTreeSet<NodeId> = nodes.iter().map(|node| node.id()).collect();
    let live: BTreeSet<NodeId> = map
        .members
        .iter()
        .filter(|member| map.is_live(member.id))
        .map(|member| member.id)
        .collect();
    if live != ids || ids.len() != expected.nodes {
        return Some(format!(
            "live in the map: {live:?}, running: {ids:?}, expected: {}",
            expected.nodes
        ));
    }
    if let Some(leaving) = map.members.iter().find(|member| member.state == MemberState::Leaving) {
        return Some(format!("{} is leaving", leaving.id));
    }
    let voters: BTreeSet<NodeId> = map.voters.iter().copied().collect();
    // With few metadata nodes there are three voters, unless five were promoted earlier.
    let least = dfs_proto::cluster::map::voters_wanted(ids.len().min(expected.metadata_nodes));
    let most = dfs_proto::cluster::map::voters_wanted(ids.len());
    if !(least..=most).contains(&voters.len()) || !voters.is_subset(&ids) {
        return Some(format!("voters are {voters:?} of {ids:?}"));
    }
    why_chunks_not_converged(leader, &nodes, expected)
}

/// Describes a replica that does not match its hash, if any.
pub fn corrupt_replica(world: &World) -> Option<String> {
    world.nodes().find_map(|(_, node)| {
        let mut hashes: Vec<ChunkHash> = node.chunks().uploads().map(|(hash, _)| hash).collect();
        hashes.dedup();
        hashes.into_iter().find_map(|hash| {
            let part = node.chunks().get(&hash, ByteRange { offset: 0, length: u64::MAX });
            (!part.is_ok_and(|part| ChunkHash::of(&part.bytes) == hash))
                .then(|| format!("{} holds a corrupt replica of {hash:?}", node.id()))
        })
    })
}

/// Whether no node has space for another replica. Chunks are stored whole, so this can happen when
/// nodes are barely larger than a chunk.
fn fits_nowhere(record: &ChunkLocation, live: &[NodeId], nodes: &BTreeMap<NodeId, &Node>) -> bool {
    let leader = nodes.values().find(|node| node.leader_term().is_some());
    let saving = leader.map_or(0, |leader| leader.namespace().saving_of(&record.hash));
    let fits = |id: &NodeId, node: &Node| {
        let usage = node.chunks().usage();
        let taken = usage.charged + node.namespace().usage().namespace_bytes;
        !live.contains(id)
            && taken + dfs_proto::cluster::capacity::chunk_charge(u64::from(record.length))
                <= usage.budget + saving
    };
    !nodes.iter().any(|(id, node)| fits(id, node))
}

/// Number of chunks that are under-replicated for lack of space. Requires a leader.
pub fn unplaceable_chunks(world: &World, replicas_min: usize) -> u64 {
    let nodes: BTreeMap<NodeId, &Node> = world.nodes().map(|(_, node)| (node.id(), node)).collect();
    let leader = nodes.values().find(|node| node.leader_term().is_some()).expect("a leader");
    let live = |place: &ChunkLocation| {
        place
            .holders
            .iter()
            .copied()
            .filter(|holder| nodes.contains_key(holder))
            .collect::<Vec<_>>()
    };
    let places = leader.namespace().chunk_locations().map(|place| (live(&place), place));
    places
        .filter(|(live, place)| live.len() < replicas_min && fits_nowhere(place, live, &nodes))
        .count() as u64
}

/// Describes a chunk that is under-replicated or not stored on exactly its recorded holders, if
/// any.
fn why_chunks_not_converged(leader: &Node, nodes: &[&Node], expected: &Expected) -> Option<String> {
    let records: Vec<ChunkLocation> = leader.namespace().chunk_locations().collect();
    let by_id: BTreeMap<NodeId, &Node> = nodes.iter().map(|node| (node.id(), *node)).collect();
    let mut wanted: BTreeMap<NodeId, BTreeSet<(ChunkHash, UploadId)>> = BTreeMap::new();
    for record in &records {
        let live: Vec<NodeId> =
            record.holders.iter().copied().filter(|holder| by_id.contains_key(holder)).collect();
        let stuck =
            expected.may_lack_space && !live.is_empty() && fits_nowhere(record, &live, &by_id);
        let replicas = leader.namespace().placed_chunk(&record.hash).map(|chunk| chunk.replicas);
        let chosen = replicas.filter(|replicas| replicas.chosen().is_some());
        let replicas_min =
            chosen.map_or(expected.replicas_min, |replicas| replicas.needed(leader.map()));
        if live.len() < replicas_min && !stuck {
            let usages: Vec<_> = by_id
                .values()
                .map(|node| {
                    (node.id(), node.chunks().usage(), node.namespace().usage().namespace_bytes)
                })
                .collect();
            return Some(format!(
                "{:?} ({}) has live holders {live:?} of {:?}; {usages:?}",
                record.hash, record.length, record.holders
            ));
        }
        let is_oversized = |holder: &&NodeId| {
            by_id[*holder].chunks().stored(&record.hash).is_some_and(|stored| {
                let saving =
                    dfs_proto::compression::saving(stored.bytes.len() as u64, stored.length.into());
                saving < leader.namespace().saving_of(&record.hash)
            })
        };
        if let Some(holder) = live.iter().find(is_oversized) {
            return Some(format!(
                "{:?} takes more memory on {holder} than is charged",
                record.hash
            ));
        }
        live.iter().for_each(|holder| {
            _ = wanted.entry(*holder).or_default().insert((record.hash, record.upload_id))
        });
    }
    for (id, node) in &by_id {
        let held: BTreeSet<(ChunkHash, UploadId)> = node.chunks().uploads().collect();
        let wanted = wanted.remove(id).unwrap_or_default();
        // Until the leader ends a dead session, a node may store the chunk under that session's
        // upload ID instead of the recorded one.
        let has_substitute = |hash: &ChunkHash| {
            held.iter().any(|(other, upload_id)| {
                other == hash && expected.dead_sessions.contains(&upload_id.session)
            })
        };
        if let Some(missing) = wanted.difference(&held).find(|(hash, _)| !has_substitute(hash)) {
            return Some(format!(
                "{id} should hold {missing:?} but does not ({} of {} held)",
                held.len(),
                wanted.len()
            ));
        }
        if let Some(garbage) = held
            .difference(&wanted)
            .find(|(_, upload_id)| !expected.dead_sessions.contains(&upload_id.session))
        {
            return Some(format!(
                "{id} holds {garbage:?}, which is garbage ({} held, {} wanted)",
                held.len(),
                wanted.len()
            ));
        }
    }
    None
}

/// Whether the cluster accepts none of the session's writes.
fn is_fenced(namespace: &Namespace, session: SessionId) -> bool {
    namespace.session(session).is_none() || namespace.is_suspended(session)
}

/// Whether the session has the file's write delegation, or an exclusive store claim.
pub fn excludes_others(namespace: &Namespace, session: SessionId, ino: InodeId) -> bool {
    [namespace.writer(ino), namespace.exclusive_claimant(ino)].contains(&Some(session))
}
