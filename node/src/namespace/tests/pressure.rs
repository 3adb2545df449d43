//! Tests what the log accepts and refuses while a node is over its memory budget.

use dfs_proto::cluster::placement;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::wire::membership::MemoryPressure;

use super::*;

fn report(world: &mut World, node: u64, pressure: MemoryPressure) {
    world.apply(Command::SetPressure { node: NodeId(node), pressure }).unwrap();
}

#[test]
fn new_replica_replaces_a_shedding_one_unless_that_costs_a_zone() {
    let mut world = World::new();
    let zone = |node: u64| if node <= 2 { "east" } else { "west" };
    for node in 1..=4 {
        let member = Member { zone: zone(node).into(), ..member(node, node as u16) };
        world.apply(Command::SetMember(member)).unwrap();
    }
    let ino = world.file("a");
    let map = world.namespace.map();
    let order = placement::order(map, placement::group_in(map, &upload(1, 1).0));
    let (shedding, other) = (order[0].0, order[1].0);
    let neighbor = |node| (1..=4).find(|&it| it != node && zone(it) == zone(node)).unwrap();
    let chunk = claim(1, 1, &[shedding, other]);
    world.write_chunk(ino, 0, chunk.clone()).unwrap();
    let released_by = |world: &mut World, node| {
        world.deleted();
        world.announce_replica(node, &chunk);
        assert_eq!(world.namespace.placed_chunk(&chunk.hash).unwrap().holders.len(), 2);
        Vec::from_iter(world.deleted().into_iter().flat_map(|deleted| deleted.2))
    };
    assert_eq!(released_by(&mut world, neighbor(shedding)), [], "no node is shedding");
    report(&mut world, shedding, MemoryPressure::Shedding);
    assert_eq!(released_by(&mut world, neighbor(other)), []);
    assert_eq!(released_by(&mut world, other), []);
    assert_eq!(released_by(&mut world, neighbor(shedding)), [NodeId(shedding)]);
    assert_eq!(released_by(&mut world, neighbor(shedding)), [], "a duplicate");
}

#[test]
fn pressure_stops_growth_but_not_deletions_or_locks() {
    let mut world = World::new();
    let ino = world.file("kept");
    for (key, pressure) in [(1, MemoryPressure::Critical), (2, MemoryPressure::Stuck)] {
        world.file("old");
        report(&mut world, 1, pressure);
        assert_eq!(world.create(ROOT, "new", NewKind::File).err(), Some(Status::NoSpace));
        world.unlink("old").unwrap();
        let is_final = pressure == MemoryPressure::Stuck;
        assert_eq!(world.namespace.space().available == 0, is_final);
        let (kind, range, mode) = (LockKind::Flock, LockRange::WHOLE, Some(LockMode::Shared));
        let lock = SetLock { kind, key, range, mode, wait: LockWait::Never, pid: 1 };
        world.op(Op::SetLock { ino, lock }).unwrap();
        report(&mut world, 1, MemoryPressure::Shedding);
    }
    report(&mut world, 1, MemoryPressure::Stuck);
    world.apply(Command::MarkDead { node: NodeId(1) }).unwrap();
    world.file("after the node's death");
}
