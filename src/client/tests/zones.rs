//! Tests that uploads spread a chunk's replicas across zones, even when its placement targets are
//! full, unresponsive or dead.

use super::*;

/// Four nodes, two in each of two zones.
fn zoned() -> World {
    let mut world = World::new();
    world.nodes.push(Node::default());
    let fourth = Member { id: NodeId(103), address: address(3), ..world.map.members[0].clone() };
    world.map.members.push(fourth);
    for (member, zone) in world.map.members.iter_mut().zip(["east", "east", "west", "west"]) {
        member.zone = zone.into();
    }
    world.map.epoch = Epoch(2);
    // The reply carries the new epoch, so the client fetches the map.
    world.call(touch(INO)).unwrap();
    world.run_until(|world| world.core.map().is_some_and(|map| map.epoch == Epoch(2)));
    world
}

/// Writes `chunks` chunks, and returns the node indexes of each one's holders.
fn write(world: &mut World, chunks: usize, seed: u64) -> Vec<Vec<u64>> {
    world.locations.clear();
    world.write(WriteAt::Offset(0), random_bytes(chunks << 20, seed)).unwrap();
    world
        .locations
        .values()
        .map(|location| location.holders.iter().map(|node| node.0 - 100).collect())
        .collect()
}

fn spans_both_zones(holders: &[u64]) -> bool {
    holders.iter().any(|&node| node < 2) && holders.iter().any(|&node| node >= 2)
}

#[test]
fn replicas_are_in_different_zones() {
    let mut world = zoned();
    let holders = write(&mut world, 12, 1);
    assert!(
        holders.len() == 12 && holders.iter().all(|holders| spans_both_zones(holders)),
        "{holders:?}"
    );
}

#[test]
fn full_target_is_replaced_within_its_zone() {
    let mut world = zoned();
    world.nodes[2].full = true;
    let holders = write(&mut world, 12, 2);
    assert!(
        holders.iter().all(|holders| spans_both_zones(holders) && !holders.contains(&2)),
        "{holders:?}"
    );
    // If a whole zone is full, both replicas go to the other.
    world.nodes[3].full = true;
    let holders = write(&mut world, 4, 3);
    assert!(
        holders.iter().all(|holders| holders.contains(&0) && holders.contains(&1)),
        "{holders:?}"
    );
}

#[test]
fn dead_target_is_replaced_within_its_zone() {
    let mut world = zoned();
    // The map still lists the node as live.
    world.kill(1);
    let holders = write(&mut world, 12, 4);
    assert!(
        holders.iter().all(|holders| spans_both_zones(holders) && !holders.contains(&1)),
        "{holders:?}"
    );
    // The map catches up.
    world.map.members[1].state = MemberState::Dead;
    world.map.epoch = Epoch(3);
    let holders = write(&mut world, 12, 5);
    assert!(holders.iter().all(|holders| spans_both_zones(holders)), "{holders:?}");
    // Both replicas go to the east zone only once the west nodes have been declared dead.
    world.nodes[3].unresponsive = true;
    world.kill(2);
    world.map.members.push(Member {
        id: NodeId(104),
        address: address(4),
        zone: "east".into(),
        ..world.map.members[0].clone()
    });
    world.nodes.push(Node::default());
    world.map.epoch = Epoch(4);
    assert!(world.write(WriteAt::Offset(0), random_bytes(1 << 20, 7)).is_err());
    world.map.members[2..4].iter_mut().for_each(|member| member.state = MemberState::Dead);
    world.map.epoch = Epoch(5);
    world.call(touch(INO)).unwrap();
    let holders = write(&mut world, 3, 6);
    assert!(
        holders.iter().all(|holders| holders.contains(&0) && holders.contains(&4)),
        "{holders:?}"
    );
}
