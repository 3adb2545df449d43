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

#[cfg(test)]
mod tests {
    use dfs::cluster_map::Member;
    use dfs::level::{Level, Needs};
    use dfs::replicas::Replicas;
    use dfs::status::Status;
    use dfs::types::{Address, ClusterId, NodeId};

    use super::*;
    use crate::namespace::cluster::RETIRED_MAX;
    use crate::namespace::command::Raise;
    use crate::namespace::{Command, LogEntry, SpaceLimits};

    const MEMORY: u64 = 1 << 30;

    fn apply(namespace: &mut Namespace, command: Command) -> Result<u64, Status> {
        let entry = LogEntry { command, level: namespace.level(), ..LogEntry::empty() };
        namespace.apply(namespace.applied() + 1, &entry)?;
        namespace.check_invariants();
        Ok(namespace.capacity())
    }

    fn set(id: u64, state: MemberState) -> Command {
        let address = Address::Tcp { host: "n".into(), port: id as u16 };
        let (id, zone) = (NodeId(id), String::new());
        match state {
            MemberState::Dead => Command::MarkDead { node: id },
            _ => Command::SetMember(Member { id, address, memory: MEMORY, zone, state }),
        }
    }

    fn retire(id: u64) -> Command {
        Command::Retire(Needs(NodeId(id)))
    }

    fn cluster(nodes: u64, level: Level) -> Namespace {
        let mut namespace = Namespace::new(SpaceLimits::default());
        let create = Command::CreateCluster { cluster: ClusterId(1), replicas: 2, awaited: vec![] };
        for command in [create].into_iter().chain((1..=nodes).map(|id| set(id, MemberState::Live)))
        {
            apply(&mut namespace, command).unwrap();
        }
        let raise = Raise { level, epoch: namespace.map().epoch };
        apply(&mut namespace, Command::Raise(Needs(raise))).unwrap();
        namespace
    }

    #[test]
    fn absent_members_keep_the_capacity_that_the_others_can_hold() {
        let mut namespace = cluster(5, Level::OWN);
        for (command, half_nodes) in [
            (set(5, MemberState::Leaving), 4),
            (set(5, MemberState::Dead), 4),
            (set(4, MemberState::Dead), 3),
            (set(4, MemberState::Live), 4),
            // A replacement at another address restores the reserve, and adds nothing.
            (set(6, MemberState::Live), 4),
            (retire(5), 4),
            (set(6, MemberState::Dead), 4),
            (retire(6), 3),
            (set(6, MemberState::Live), 4),
        ] {
            let capacity = apply(&mut namespace, command.clone());
            assert_eq!(capacity, Ok(half_nodes * MEMORY / 2), "{command:?}");
        }
        assert_eq!(apply(&mut namespace, retire(6)), Err(Status::Conflict));
        let mut older = cluster(5, Level::new(22));
        assert_eq!(apply(&mut older, set(5, MemberState::Dead)), Ok(3 * MEMORY / 2));
    }

    #[test]
    fn charges_stay_while_a_member_is_absent() {
        for nodes in 3..7 {
            let mut namespace = cluster(nodes, Level::OWN);
            let charges = |namespace: &Namespace| {
                let content = [b"1", b"3"]
                    .map(|n| Replicas::parse(n).unwrap().charge(1000, namespace.nominal_map()));
                (content, namespace.namespace_charge(1000), namespace.space())
            };
            let before = charges(&namespace);
            apply(&mut namespace, set(1, MemberState::Dead)).unwrap();
            assert_eq!(charges(&namespace), before, "{nodes} nodes");
        }
    }

    #[test]
    fn the_map_keeps_a_bounded_number_of_retired_members() {
        let mut namespace = cluster(3, Level::OWN);
        for count in 1..=RETIRED_MAX + 2 {
            let id = 3 + count as u64;
            for command in [set(id, MemberState::Live), set(id, MemberState::Dead), retire(id)] {
                apply(&mut namespace, command).unwrap();
            }
            assert_eq!(namespace.map().members.len(), 3 + count.min(RETIRED_MAX));
            assert_eq!(namespace.capacity(), MEMORY);
        }
    }
}
