//! Tests that a draining or dead member keeps counting toward the cluster's capacity until a
//! `Retire` command is applied for it.

use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, ClusterId, NodeId};

use crate::namespace::ops::cluster::RETIRED_MAX;
use crate::namespace::{Command, LogEntry, Namespace, SpaceLimits};

const MEMORY: u64 = 1 << 30;

fn apply(namespace: &mut Namespace, command: Command) -> Result<u64, Status> {
    let entry = LogEntry { command, level: namespace.level(), ..LogEntry::empty() };
    namespace.apply(namespace.applied() + 1, &entry)?;
    namespace.check_invariants();
    Ok(namespace.capacity())
}

fn set(id: u64, state: MemberState) -> Command {
    let address = Address::Tcp { host: "n".into(), port: id as u16 };
    let id = NodeId(id);
    let zone = String::new();
    match state {
        MemberState::Dead => Command::MarkDead { node: id },
        _ => Command::SetMember(Member { id, address, memory: MEMORY, zone, state }),
    }
}

fn retire(id: u64) -> Command {
    Command::Retire(NodeId(id))
}

fn cluster(nodes: u64) -> Namespace {
    let mut namespace = Namespace::new(SpaceLimits::default());
    let create = Command::CreateCluster { cluster: ClusterId(1), replicas: 2, awaited: vec![] };
    for command in [create].into_iter().chain((1..=nodes).map(|id| set(id, MemberState::Live))) {
        apply(&mut namespace, command).unwrap();
    }
    namespace
}

#[test]
fn capacity_is_stable_while_remaining_nodes_can_hold_it() {
    let mut namespace = cluster(5);
    for (command, half_nodes) in [
        (set(5, MemberState::Leaving), 4),
        (set(5, MemberState::Dead), 4),
        (set(4, MemberState::Dead), 3),
        (set(4, MemberState::Live), 4),
        // Capacity excludes one node's worth of space as a repair reserve, which node 5's death
        // used up. Node 6 only restores that reserve, so it adds no capacity.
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
}

#[test]
fn usage_is_stable_while_member_is_absent() {
    for nodes in 3..7 {
        let mut namespace = cluster(nodes);
        let charges = |namespace: &Namespace| {
            let content = [b"1", b"3"]
                .map(|n| Replicas::parse(n).unwrap().charge(1000, namespace.nominal_map()));
            (content, namespace.capacity.namespace_charge(1000), namespace.space())
        };
        let before = charges(&namespace);
        apply(&mut namespace, set(1, MemberState::Dead)).unwrap();
        assert_eq!(charges(&namespace), before, "{nodes} nodes");
    }
}

#[test]
fn retired_members_are_bounded() {
    let mut namespace = cluster(3);
    for count in 1..=RETIRED_MAX + 2 {
        let id = 3 + count as u64;
        for command in [set(id, MemberState::Live), set(id, MemberState::Dead), retire(id)] {
            apply(&mut namespace, command).unwrap();
        }
        assert_eq!(namespace.map().members.len(), 3 + count.min(RETIRED_MAX));
        assert_eq!(namespace.capacity(), MEMORY);
    }
}
