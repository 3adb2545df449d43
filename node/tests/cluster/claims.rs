//! All nodes that can form a cluster restart, while their cluster runs on nodes that joined later.

use dfs_node::node::Node;
use dfs_proto::health;

use super::*;

const LISTED: [u16; 3] = [1, 2, 3];
const JOINED: [u16; 2] = [4, 5];
/// Longer than any claim or relayed claim stays in effect.
const A_WHILE: Duration = Duration::from_secs(15);

fn start_listed(world: &mut World, list: &[u16]) {
    for &port in list {
        let start =
            Start::Peers { peers: list.iter().copied().map(address).collect(), replicas: 2 };
        world.start_with(port, address(port), start, Node::new_or_rejoining);
    }
}

/// The listed and the joined nodes, with a file.
fn grown_cluster(mut world: World) -> World {
    start_listed(&mut world, &LISTED);
    JOINED.into_iter().for_each(|port| world.join(port, &LISTED));
    world.run_until("five voters", |world| world.all_ready() && has_voters(world, 5));
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    world.create("kept", false);
    world.run(Duration::from_secs(1));
    world
}

/// A grown cluster whose listed nodes have left.
fn without_listed(world: World) -> World {
    let mut world = grown_cluster(world);
    LISTED.into_iter().for_each(|port| drain::leave(&mut world, port));
    world.run_until("the listed nodes exit", |world| world.nodes.len() == JOINED.len());
    world
}

/// Starts the listed nodes before their network is up, and connects a client to their new cluster.
fn form_second_cluster(world: &mut World) {
    world.cut_off(&JOINED);
    start_listed(world, &LISTED);
    world.run_until("a second cluster", World::all_ready);
    assert_ne!(world.node(1).map().cluster, world.node(4).map().cluster);
    let ticket = world.send(OTHER, 1, Request::OpenSession { is_caching: false }, Bytes::new());
    world.response(OTHER, ticket).unwrap();
}

fn create_in_second_cluster(world: &mut World) -> bool {
    let request = world.request(create("new", false));
    let ticket = world.send(OTHER, 1, request, Bytes::new());
    world.response(OTHER, ticket).is_ok()
}

fn reports_conflict(world: &World, port: u16) -> bool {
    let problems = health::problems(&world.node(port).report(), None);
    problems.iter().any(|problem| problem.code.name() == "CLUSTER_CONFLICT")
}

fn until_reunited(world: &mut World) {
    let cluster = world.node(4).map().cluster;
    world.run_until("one settled cluster", |world| {
        world.nodes.values().all(|(node, _)| node.is_settled() && node.map().cluster == cluster)
    });
    assert!(world.lookup("kept").is_ok());
}

#[test]
fn restarted_nodes_form_no_cluster() {
    let lists: [&[u16]; 4] = [&LISTED, &[1], &[2, 3], &[3, 6, 7]];
    for (seed, list) in (1..).zip(lists) {
        for level in [Level::OLDEST, Level::OWN] {
            let mut world = without_listed(World { level, ..World::new(seed) });
            let cluster = world.node(4).map().cluster;
            world.level = Level::OWN;
            start_listed(&mut world, list);
            world.run_until("a cluster", |world| world.node(list[0]).map().cluster.0 != 0);
            assert_eq!(world.node(list[0]).map().cluster, cluster, "{list:?} at {level:?}");
            until_reunited(&mut world);
        }
    }
}

#[test]
fn node_rejoins_although_its_seeds_are_gone() {
    let mut world = without_listed(World::new(5));
    world.join(3, &[1, 2]);
    until_reunited(&mut world);
}

#[test]
fn empty_cluster_yields_when_network_comes_up() {
    for level in [Level::OLDEST, Level::OWN] {
        let mut world = without_listed(World { level, ..World::new(6) });
        (world.level, world.metadata_nodes) = (Level::OWN, 3);
        form_second_cluster(&mut world);
        // A data node, at an address that the first cluster does not know.
        world.join(6, &[1]);
        world.run_until("the data node", World::all_ready);
        world.cut_off(&[]);
        until_reunited(&mut world);
    }
}

#[test]
fn cluster_without_quorum_is_kept_for_recovery() {
    let mut world = grown_cluster(World::new(7));
    LISTED.into_iter().for_each(|port| world.kill(port));
    start_listed(&mut world, &LISTED);
    world.run(A_WHILE);
    assert_eq!(world.node(1).map().cluster.0, 0);
    assert!(world.node(1).report().why_degraded.unwrap().contains("previous cluster"));
    let old_cluster = world.node(4).map().cluster;
    world.call_node(4, Request::Recover { old_cluster }, Bytes::new()).unwrap();
    world.run(A_WHILE);
    assert!(!reports_conflict(&world, 4), "a survivor that has yet to join is no conflict");
    let rejoin = Request::Rejoin { old_cluster, join_at: address(4) };
    world.call_node(5, rejoin, Bytes::new()).unwrap();
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    until_reunited(&mut world);
}

#[test]
fn new_cluster_forms_once_the_survivors_are_gone() {
    let mut world = grown_cluster(World::new(8));
    LISTED.into_iter().for_each(|port| world.kill(port));
    start_listed(&mut world, &LISTED);
    world.run(A_WHILE);
    assert!(!world.node(1).is_ready());
    JOINED.into_iter().for_each(|port| world.kill(port));
    world.run_until("a new cluster", World::all_ready);
}

#[test]
fn two_clusters_with_files_report_conflict_until_one_is_shut_down() {
    let mut world = without_listed(World::new(9));
    form_second_cluster(&mut world);
    assert!(create_in_second_cluster(&mut world));
    world.cut_off(&[]);
    let all_halt = |world: &World| {
        let halts = |&port: &u16| reports_conflict(world, port) && !world.node(port).is_settled();
        world.nodes.keys().all(halts)
    };
    world.run_until("all report the conflict", all_halt);
    // The conflict outlasts the first cluster's wait for its dead members.
    world.checks_invariants = false;
    world.run(Duration::from_mins(11));
    assert!(all_halt(&world));
    // The restarted node's seeds lead to the second cluster.
    drain::leave(&mut world, 5);
    world.run_until("the node exits", |world| !world.nodes.contains_key(&5));
    world.join(5, &LISTED);
    world.run_until("the node rejoins", World::all_ready);
    assert_eq!(world.node(5).map().cluster, world.node(4).map().cluster);
    assert!(all_halt(&world));
    world.call_node(1, Request::Shutdown, Bytes::new()).unwrap();
    world.run_until("the shutdown", |world| world.nodes.len() == JOINED.len());
    start_listed(&mut world, &LISTED);
    // The first client's session has expired by now.
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    until_reunited(&mut world);
}

#[test]
fn conflict_with_older_release_is_reported() {
    let mut world = without_listed(World::new(10));
    world.level = Level::OLDEST;
    form_second_cluster(&mut world);
    assert!(create_in_second_cluster(&mut world));
    world.cut_off(&[]);
    world.run_until("a conflict", |world| JOINED.iter().all(|&port| reports_conflict(world, port)));
}

/// The first file is created at each moment around the arrival of the first claim.
#[test]
fn acknowledged_file_prevents_yielding() {
    let reconnected = || {
        let mut world = without_listed(World::new(11));
        form_second_cluster(&mut world);
        world.cut_off(&[]);
        world
    };
    let mut world = reconnected();
    let second = world.node(1).map().cluster;
    world.run_until("a node yields", |world| {
        LISTED.iter().any(|&port| world.node(port).map().cluster != second)
    });
    let yields_at = world.now;
    let mut outcomes = BTreeSet::new();
    for lead in 0..6 {
        let mut world = reconnected();
        world.run_until("the moment", |world| world.now + world::DELAY * lead >= yields_at);
        let is_acknowledged = create_in_second_cluster(&mut world);
        outcomes.insert(is_acknowledged);
        world.run(A_WHILE);
        let serves = |node: &Node| node.map().cluster == second && node.leader_term().is_some();
        assert!(!is_acknowledged || world.nodes.values().any(|(node, _)| serves(node)), "{lead}");
    }
    assert_eq!(outcomes.len(), 2, "the test must cover both sides of the race");
}

#[test]
fn retiring_a_member_releases_its_address() {
    let mut world = grown_cluster(World::new(12));
    let moved = world.node(5).id();
    world.kill(5);
    world.start(6, Start::Bootstrap { replicas: 2 });
    world.current_client = OTHER;
    world.run_until("an unrelated cluster", World::all_ready);
    for request in [Request::OpenSession { is_caching: false }, world.request(create("new", false))]
    {
        world.call_node(6, request, Bytes::new()).unwrap();
    }
    world.join(5, &[6]);
    world.run_until("a conflict", |world| [1, 6].iter().all(|&port| reports_conflict(world, port)));
    world.run(limits::NODE_DEAD_AFTER);
    world.call_node(1, Request::Drain { node: moved }, Bytes::new()).unwrap();
    world.run(A_WHILE);
    assert!(world.nodes.values().all(|(node, _)| node.is_settled()));
    assert_eq!(world.node(5).map().cluster, world.node(6).map().cluster);
}

/// Removes the nodes one after another, as `dfs drain` does.
fn retire(world: &mut World, ports: &[u16]) {
    for &port in ports {
        let node = world.node(port).id();
        drain::leave(world, port);
        world.run_until("the node exits", |world| !world.nodes.contains_key(&port));
        world.run(A_WHILE);
        world.call(Request::Drain { node }).unwrap();
    }
    world.run(Duration::from_secs(1));
}

#[test]
fn reused_address_does_not_pull_in_another_cluster() {
    // The drained nodes, and the other cluster's `--peers`. Members still list node 3.
    let cases: [(&[u16], &[u16]); 5] = [
        (&[5], &[5, 6, 7]),
        (&[5], &[5]),
        (&[4, 5], &[4, 5]),
        (&[3], &[3, 6, 7]),
        (&[3, 5], &[3, 5, 6]),
    ];
    for (seed, (drained, list)) in (20..).zip(cases) {
        for metadata_nodes in [5, 8] {
            let mut world = grown_cluster(World { metadata_nodes, ..World::new(seed) });
            // With five metadata nodes, these two are data nodes at first.
            [8, 9].into_iter().for_each(|port| world.join(port, &LISTED));
            world.run_until("two more nodes", World::all_ready);
            retire(&mut world, drained);
            let old = world.node(1).map().cluster;
            start_listed(&mut world, list);
            world.run(A_WHILE);
            let are_apart = |world: &World| {
                world.nodes.iter().all(|(port, (node, _))| {
                    node.is_ready() && (node.map().cluster == old) != list.contains(port)
                })
            };
            assert!(are_apart(&world), "{list:?}");
            assert!(world.nodes.keys().all(|&port| !reports_conflict(&world, port)));
            world.current_client = OTHER;
            let leads = |port: &&u16| world.node(**port).leader_term().is_some();
            let leader = *list.iter().find(leads).unwrap();
            let create = world.request(create("new", false));
            for request in [Request::OpenSession { is_caching: false }, create] {
                world.call_node(leader, request, Bytes::new()).unwrap();
            }
            world.run(A_WHILE);
            assert!(are_apart(&world) && !reports_conflict(&world, leader), "{list:?}");
            assert_eq!(reports_conflict(&world, 1), list.contains(&3), "{list:?}");
        }
    }
}

#[test]
fn empty_cluster_stays_when_its_seed_is_reused() {
    let mut world = World::new(26);
    start_listed(&mut world, &LISTED);
    world.join(4, &LISTED);
    world.run_until("four nodes", World::all_ready);
    retire(&mut world, &[3]);
    let old = world.node(1).map().cluster;
    world.start(6, Start::Bootstrap { replicas: 2 });
    world.run_until("another cluster", World::all_ready);
    world.current_client = OTHER;
    for request in [Request::OpenSession { is_caching: false }, world.request(create("new", false))]
    {
        world.call_node(6, request, Bytes::new()).unwrap();
    }
    world.join(3, &[6]);
    world.run(A_WHILE);
    assert_eq!(world.node(3).map().cluster, world.node(6).map().cluster);
    assert!([1, 2, 4].iter().all(|&port| world.node(port).map().cluster == old));
}

#[test]
fn retired_nodes_rejoin_with_their_old_lists() {
    // The drained nodes, and the `--peers` with which they return. A list of one is `--bootstrap`.
    let cases: [(&[u16], &[u16]); 3] = [(&[1], &LISTED), (&LISTED, &LISTED), (&[1], &[1])];
    for (seed, (drained, list)) in (30..).zip(cases) {
        let mut world = World::new(seed);
        start_listed(&mut world, list);
        (2..=6).filter(|port| !list.contains(port)).for_each(|port| world.join(port, &[1]));
        world.run_until("six nodes", World::all_ready);
        world.call(Request::OpenSession { is_caching: false }).unwrap();
        world.create("kept", false);
        retire(&mut world, drained);
        for &port in drained {
            let peers = list.iter().copied().map(address).collect();
            let start = Start::Peers { peers, replicas: 2 };
            world.start_with(port, address(port), start, Node::new_or_rejoining);
        }
        until_reunited(&mut world);
    }
}

/// A cluster of a release that is too old cannot claim its addresses, but it keeps dialing them.
#[test]
fn no_cluster_is_formed_while_an_outdated_node_dials() {
    let mut world = World::new(33);
    world.start_with(1, address(1), Start::Bootstrap { replicas: 2 }, Node::new_or_rejoining);

    for _ in 0..30 {
        let now = world.now;
        world.node_mut(1).on_outdated_node(now, "old-host", Level::new(30));
        world.drain(1);
        world.run(Duration::from_millis(500));
    }
    let why = world.node(1).report().why_degraded.unwrap();
    assert!(why.contains("old-host") && why.contains("level 30") && why.contains("0.8.0"), "{why}");

    world.run_until("a cluster, once that node is gone", World::all_ready);
}
