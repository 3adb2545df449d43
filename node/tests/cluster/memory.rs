//! Leadership in clusters whose nodes have different amounts of memory.

use super::*;

/// Waits for the latest protocol level, and opens a session.
pub(super) fn wait_for_level(world: &mut World) {
    world.run_until("the latest protocol level", |world| {
        world.all_ready() && world.nodes.values().all(|(node, _)| node.map().level == Level::OWN)
    });
    world.call(Request::OpenSession { is_caching: false }).unwrap();
}

#[test]
fn small_leader_does_not_hand_back_to_draining_node() {
    // Leadership goes to the eligible voter with the lowest ID. Find a seed where the leader and
    // the small node would pick each other.
    let find = |seed| {
        let mut world = World::new(seed);
        world.memory = 1 << 30;
        world.start(1, Start::Bootstrap { replicas: 2 });
        [2, 3].into_iter().for_each(|port| world.join(port, &[1]));
        world.memory = 256 << 20;
        world.join(4, &[1]);
        wait_for_level(&mut world);
        let leader = world.leader()?;
        let last = (1..=4).max_by_key(|&port| world.node(port).id())?;
        (last != 4 && last != leader).then_some((world, leader, last))
    };
    let (mut world, leader, last) = (510..).find_map(find).unwrap();
    world.kill((1..=3).find(|&port| port != leader && port != last).unwrap());
    world.run_until("the small node becomes a voter", |world| has_voters(world, 3));
    world.call(Request::Drain { node: world.node(leader).id() }).unwrap();
    world.run_until("the node exits", |world| !world.nodes.contains_key(&leader));
    world.create("after", false);
}
