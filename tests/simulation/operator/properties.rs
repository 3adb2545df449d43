//! What must hold whatever the operator does. The checks look at the nodes' memory, so they cover
//! the failure of every machine at every tick, and not just the crashes that a seed injects.

use std::collections::{BTreeMap, BTreeSet};

use dfs_node::node::Node;
use dfs_proto::cluster::map::Member;
use dfs_proto::health::{self, Severity};
use dfs_proto::limits::INLINE_WRITE_BYTES_MAX;
use dfs_proto::types::{ChunkHash, ClusterId, Epoch, NodeId};

use super::machine::Machine;
use super::writer::File;
use crate::world::{SECOND, World};

/// A node with this much memory never fills up.
pub const AMPLE_MEMORY: u64 = 64 << 20;

type Machines = BTreeMap<usize, Machine>;

#[derive(Default)]
pub struct Properties {
    /// The cluster that holds the files, once it has formed.
    pub cluster: Option<ClusterId>,
    pub synced: Vec<File>,
    /// The chunks of `synced`.
    chunks: Vec<ChunkHash>,
    /// Since when the status has been "Healthy" on three or more hosts.
    healthy_since: Option<u64>,
    /// The epoch of the leader's map, and when it was first seen.
    epoch: Epoch,
    epoch_since: u64,
    crashed_at: u64,
}

/// How many machines store the chunk, up to two.
pub fn machines_with(world: &World, machines: &Machines, hash: &ChunkHash) -> usize {
    let stores =
        |machine: &&Machine| machine.nodes(world).any(|(_, node)| node.chunks().contains(hash));
    machines.values().filter(stores).take(2).count()
}

impl Properties {
    pub fn leader<'a>(&self, world: &'a World) -> Option<&'a Node> {
        let leaders =
            world.nodes().map(|(_, node)| node).filter(|node| node.leader_term().is_some());
        leaders
            .filter(|node| self.cluster.is_none_or(|cluster| node.map().cluster == cluster))
            .max_by_key(|node| node.leader_term())
    }

    /// No status can reflect a crash instantly, so a crash resets the health timer.
    pub fn on_crash(&mut self, now: u64) {
        self.healthy_since = None;
        self.crashed_at = now;
    }

    pub fn may_lose_host(&self, now: u64) -> bool {
        self.healthy_since.is_some_and(|since| now >= since + SECOND)
    }

    /// Records a file, and checks that it is on two machines if two zones had space all along.
    pub fn on_synced(
        &mut self,
        world: &World,
        machines: &Machines,
        file: File,
    ) -> Result<(), String> {
        let hash = ChunkHash::of(&file.bytes);
        let is_undisturbed = file.begun > self.epoch_since.max(self.crashed_at);
        self.synced.push(file);
        let Some(leader) = self.leader(world) else { return Ok(()) };
        // Inline data, and chunks that were split for lack of space, are only read back at the end.
        if leader.namespace().placed_chunk(&hash).is_none() {
            return Ok(());
        }
        self.chunks.push(hash);
        let map = leader.map();
        let ample = map.storage_nodes().filter(|member| member.memory >= AMPLE_MEMORY);
        let zones: BTreeSet<&str> = ample.map(|member| member.zone.as_str()).collect();
        let is_promised = is_undisturbed && map.epoch == self.epoch && zones.len() > 1;
        if is_promised && machines_with(world, machines, &hash) < 2 {
            return Err(format!("fsync returned with one machine holding chunk {hash}"));
        }
        Ok(())
    }

    /// Whether every chunk is on two machines, unless no node in another zone has space for it.
    pub fn is_spread(&self, world: &World, machines: &Machines) -> bool {
        let Some(map) = self.leader(world).map(Node::map) else { return false };
        let members = || world.nodes().filter_map(|(_, node)| Some((node, map.member(node.id())?)));
        let fits_elsewhere = |hash: &ChunkHash| {
            let holder = members().find(|(node, _)| node.chunks().contains(hash));
            members().any(|(node, member)| {
                holder.is_some_and(|(_, holder)| holder.zone != member.zone)
                    && node.used_bytes() + 2 * INLINE_WRITE_BYTES_MAX as u64 <= member.memory
            })
        };
        let is_spread = |hash| machines_with(world, machines, hash) > 1 || !fits_elsewhere(hash);
        self.chunks.iter().all(is_spread)
    }

    pub fn check(&mut self, world: &World, machines: &Machines) -> Result<(), String> {
        let Some(cluster) = self.cluster else { return Ok(()) };
        if !world.nodes().any(|(_, node)| node.namespace().map().cluster == cluster) {
            return Err("the namespace is lost".into());
        }
        let leader = self.leader(world);
        if let Some(leader) = leader.filter(|leader| leader.map().epoch != self.epoch) {
            (self.epoch, self.epoch_since) = (leader.map().epoch, world.now);
        }
        let since = self.healthy_since.unwrap_or(world.now);
        self.healthy_since = leader.is_some_and(is_healthy_on_three_hosts).then_some(since);
        let may_lose_host = self.may_lose_host(world.now);
        if let Some(leader) = leader.filter(|_| may_lose_host) {
            check_zones(world, machines, leader, &self.chunks)?;
        }
        for hash in &self.chunks {
            match machines_with(world, machines, hash) {
                0 => return Err(format!("synced data is lost: chunk {hash}")),
                1 if may_lose_host => {
                    return Err(format!("healthy, but one machine holds chunk {hash}"));
                }
                _ => {}
            }
        }
        leader
            .filter(|_| may_lose_host)
            .map_or(Ok(()), |leader| check_quorum(world, machines, leader))
    }
}

fn is_healthy_on_three_hosts(leader: &Node) -> bool {
    let map = leader.map();
    let live = map.members.iter().filter(|member| map.is_live(member.id));
    live.map(Member::host).collect::<BTreeSet<_>>().len() >= 3
        && health::severity(&health::problems(&leader.report(), None)) == Severity::Note
}

/// Checks that a quorum and every chunk exist outside each zone, unless it is the only one.
fn check_zones(
    world: &World,
    machines: &Machines,
    leader: &Node,
    chunks: &[ChunkHash],
) -> Result<(), String> {
    let voters = &leader.group().expect("a leader has a Raft group").configuration().voters;
    let zones = machines.values().map(|machine| &machine.running.zone);
    for zone in zones.filter(|zone| !zone.is_empty()) {
        let others = machines.values().filter(|machine| machine.running.zone != *zone);
        let others: Vec<&Node> = others.flat_map(|it| it.nodes(world)).map(|it| it.1).collect();
        let votes = others.iter().filter(|node| voters.contains(&node.id())).count();
        let survives = |hash| others.iter().any(|node| node.chunks().contains(hash));
        let has_members = others.iter().any(|node| leader.map().is_live(node.id()));
        if has_members && (2 * votes <= voters.len() || !chunks.iter().all(survives)) {
            return Err(format!("healthy, but the quorum or a chunk depends on zone {zone}"));
        }
    }
    Ok(())
}

/// Checks that a quorum is running outside each machine.
fn check_quorum(world: &World, machines: &Machines, leader: &Node) -> Result<(), String> {
    let configuration = leader.group().expect("a leader has a Raft group").configuration();
    for voters in [&configuration.voters, &configuration.outgoing] {
        let votes = |machine: &Machine| {
            let ids = machine.nodes(world).map(|(_, node)| node.id());
            ids.filter(|id: &NodeId| voters.contains(id)).count()
        };
        let running: usize = machines.values().map(votes).sum();
        let most = machines.values().map(votes).max().unwrap_or(0);
        if !voters.is_empty() && 2 * (running - most) <= voters.len() {
            return Err("healthy, but the quorum depends on one machine".into());
        }
    }
    Ok(())
}
