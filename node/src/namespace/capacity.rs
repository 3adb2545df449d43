//! The capacity of the cluster while members come and go.
//!
//! A member that is leaving or dead is *absent*: it is probably restarting or stalled. The cluster
//! keeps the *nominal* capacity that it had with that member, by drawing on its reserve for repair,
//! until the member is back or retired. The usable capacity is lower only if the remaining nodes
//! cannot physically hold that much, so an accepted write always finds room.

use dfs::capacity::{Rooms, capacity};
use dfs::cluster_map::{ClusterMap, MemberState, RETIREMENT_SINCE};

use super::state::{Header, Namespace};

/// What follows from the header. Cached, because most operations ask for the spare capacity and
/// there may be a thousand nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    usable: u64,
    /// The capacity of the present storage nodes, with a full reserve.
    with_reserve: u64,
    rooms: Rooms,
    nominal_map: ClusterMap,
}

impl Capacity {
    pub(super) fn of(header: &Header) -> Capacity {
        let map = &header.map;
        let (with_reserve, rooms) = (capacity(map), Rooms::of(map));
        let kept = header.nominal_capacity.0.min(rooms.physical_capacity(map.replicas, 0));
        let nominal_map = nominal_map(header);
        Capacity { usable: kept.max(with_reserve), with_reserve, rooms, nominal_map }
    }
}

fn nominal_map(header: &Header) -> ClusterMap {
    let (replicas, members) = (header.map.replicas, header.map.members.clone());
    let mut map = ClusterMap { replicas, members, ..ClusterMap::default() };
    if header.map.level.0 >= RETIREMENT_SINCE {
        map.members.retain(|member| !header.retired.0.contains(&member.id));
        map.members.iter_mut().for_each(|member| member.state = MemberState::Live);
    }
    map
}

impl Namespace {
    /// How many bytes the namespace and the chunks may take together. Only one copy of each chunk
    /// counts. Operations that add content beyond it are refused.
    pub fn capacity(&self) -> u64 {
        self.capacity.usable
    }

    /// The capacity once the absent members are back.
    pub(crate) fn nominal_capacity(&self) -> u64 {
        self.header.nominal_capacity.0.max(self.capacity.usable)
    }

    /// A map of the members as if the absent ones were back. Replicas are charged by this map, so
    /// that the usage does not jump when a node stalls.
    pub(crate) fn nominal_map(&self) -> &ClusterMap {
        &self.capacity.nominal_map
    }

    /// The part of the capacity that `bytes` of metadata take.
    pub(super) fn namespace_charge(&self, bytes: u64) -> u64 {
        let Capacity { usable, with_reserve, rooms, .. } = &self.capacity;
        let replicas = self.map().replicas;
        let charge = rooms.namespace_charge(replicas, bytes);
        if usable == with_reserve {
            return charge;
        }
        charge.max(usable.saturating_sub(rooms.physical_capacity(replicas, bytes)))
    }

    /// Called when the cluster map has changed.
    pub(super) fn update_capacity(&mut self) {
        if self.level() >= RETIREMENT_SINCE {
            // Absent members only keep capacity. They add none when a replacement joins.
            let kept = self.header.nominal_capacity.0.min(capacity(&nominal_map(&self.header)));
            self.header.nominal_capacity.0 = kept.max(capacity(&self.header.map));
        }
        self.capacity = Capacity::of(&self.header);
    }
}
