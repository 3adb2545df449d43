//! Halts, elections and membership changes that coincide.

use dfs_node::node::Node;
use dfs_node::raft::RaftGroup;

use super::trees::{POISON, are_alike, raised};
use super::*;

fn group(world: &World, port: u16) -> &RaftGroup {
    world.node(port).group().unwrap()
}

#[test]
fn halted_voters_elect_a_leader_although_a_membership_change_is_committed() {
    for seed in 330..333 {
        let mut world = raised(seed);
        (1..=3).for_each(|port| world.node_mut(port).permit_faults());
        let (leader, others) = (world.leader().unwrap(), followers(&world));
        world.create("first", false);
        world.run(Duration::from_secs(1));
        world.join(4, &[leader]);
        let last = group(&world, leader).last_index();
        world.until("the join is in the log", |world| group(world, leader).last_index() > last);
        let request = world.request(create(POISON, false));
        world.send(CLIENT, leader, request, Bytes::new());
        world.until("the followers halt with a new learner", |world| {
            let mut groups = others.iter().map(|&port| group(world, port));
            groups.all(|group| group.is_halted() && group.configuration().learners.len() == 1)
        });
        world.isolate(leader);
        world.create("next", false);
        world.until("equal states", are_alike);
    }
}
