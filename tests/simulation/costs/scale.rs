//! Scalability: the leader's cost per operation is independent of the number of nodes, and no
//! single operation or failure blocks other calls for long.

use dfs_proto::wire::namespace::Fork;

use super::*;

const COUNT: u64 = 200;

/// Average number of messages, excluding heartbeats, that the leader sends per small synchronous
/// write, per synchronous create, and per batched create.
fn messages(nodes: usize) -> [f64; 3] {
    let mut cluster = Cluster::new(20, nodes);
    let trees = cluster.run.world.nodes().filter(|(_, node)| node.namespace().applied() > 0);
    assert_eq!(trees.count(), limits::METADATA_NODES_MAX);
    let plain = cluster.client();
    let caching = cluster.writeback_client();
    let (ino, _) = cluster.create(plain);
    let directory = create_op(ROOT, "owned", NewKind::Directory, true);
    let directory = cluster.add_inode(caching, directory);
    cluster.run.run_for(3 * SECOND);
    let leader = cluster.leader().id();
    let leader = cluster.pid_of(leader);
    let count = |cluster: &Cluster| {
        let sent = cluster
            .run
            .world
            .traffic
            .iter()
            .filter(|((pid, kind), _)| *pid == leader && *kind != "Ping");
        sent.map(|(_, sent)| sent.frames).sum::<u64>()
    };
    let mut costs = |work: &dyn Fn(&mut Cluster, u64)| {
        let before = count(&cluster);
        (0..COUNT).for_each(|number| work(&mut cluster, number));
        (count(&cluster) - before) as f64 / COUNT as f64
    };
    [
        costs(&|cluster, number| cluster.write(plain, ino, number * 100, &content(number, 100))),
        costs(&|cluster, _| _ = cluster.create(plain)),
        costs(&|cluster, number| {
            let new = create_op(directory, &format!("{number}"), NewKind::File, true);
            cluster.add_inode(caching, new);
        }),
    ]
}

#[test]
fn leader_traffic_is_independent_of_cluster_size() {
    let ten = messages(10);
    let thirty = messages(30);
    println!("synchronous write, create, create in a batch: {ten:.2?}, then {thirty:.2?} messages");
    for (few, many) in ten.into_iter().zip(thirty) {
        assert!(many < few * 1.1 + 0.3, "{few:.2}, then {many:.2}");
    }
}

#[test]
fn idle_data_node_wakes_only_for_heartbeats() {
    let mut cluster = Cluster::new(21, 10);
    // Two of the ten nodes were demoted to data nodes, which have no metadata replica. Add a third
    // data node that never had one.
    cluster.run.plan.nodes.push(256 << 20);
    cluster.run.start_node(10, Start::Join((0..3).map(address).collect()));
    let is_data_node = |(_, node): &(Pid, &Node)| node.namespace().applied() == 0;
    // Wait until the nodes have also opened the connections for their health probes.
    cluster.run.run_for(10 * SECOND);
    let before = cluster.sent_by_all("Ping").frames;
    for _ in 0..200 {
        cluster.run.run_for(10 * MILLISECOND);
        let world = &cluster.run.world;
        for (pid, _) in world.nodes().filter(is_data_node) {
            let left = world.processes[&pid].next_deadline().saturating_sub(world.now);
            assert!(left > 50 * MILLISECOND, "an idle data node wakes in {left} ns");
        }
    }
    assert_eq!(cluster.run.world.nodes().filter(is_data_node).count(), 3);
    // In two seconds: ten heartbeats per follower, and five per data node.
    assert_eq!(cluster.sent_by_all("Ping").frames - before, 7 * 10 + 3 * 5);
}

#[test]
fn continuous_creates_cost_twenty_entries_per_second() {
    let mut cluster = Cluster::new(22, 3);
    let client = cluster.writeback_client();
    let directory = cluster.add_inode(client, create_op(ROOT, "own", NewKind::Directory, true));
    let (_, _, entries) = cluster.costs(client, |cluster| {
        for number in 0..1000 {
            let new = create_op(directory, &format!("{number}"), NewKind::Directory, true);
            cluster.add_inode(client, new);
            cluster.run.run_for(MILLISECOND);
        }
    });
    assert!(entries < 30, "{entries}");
}

#[test]
fn fork_of_idle_tree_yields_after_each_entry() {
    let mut cluster = Cluster::new(23, 3);
    let client = cluster.writeback_client();
    let source = cluster.add_inode(client, create_op(ROOT, "source", NewKind::Directory, true));
    for number in 0..8000 {
        let link = NewKind::Symlink { target: b"x".to_vec() };
        cluster.add_inode(client, create_op(source, &format!("{number}"), link, true));
    }
    cluster.run.run_for(15 * SECOND);
    let before = cluster.entries();
    let fork = Fork::new(source, (ROOT, name("copy")), None);
    let token = cluster.run.send(client, Call::Op(Op::Fork(fork)));
    while !cluster.run.is_complete(token) {
        cluster.run.run_for(10_000);
        let log = cluster.leader().group().expect("the leader has a log");
        assert!(log.last_index() - log.applied_index() <= 1);
    }
    cluster.run.wait(token).expect("a fork");
    assert!(cluster.entries() - before >= 8);
}

#[test]
fn startup_and_failover_open_few_connections() {
    let mut cluster = Cluster::new(24, 30);
    cluster.run.world.caches = true;
    let clients: Vec<Pid> = (100..160).map(|client| cluster.run.start_client(client)).collect();
    cluster.run.run_for(6 * SECOND);
    let leader = cluster.pid_of(cluster.leader().id());
    let links_per_client = |cluster: &Cluster| {
        let all = cluster.run.world.network.connections.values().map(|link| &link.ends);
        let to_followers = all.filter(|[from, to]| clients.contains(&from.pid) && to.pid != leader);
        to_followers.filter(|[_, to]| to.pid != 0).count() as f64 / clients.len() as f64
    };
    let at_start = links_per_client(&cluster);
    cluster.run.world.kill(leader, Death::Killed);
    let ask = |&client: &Pid| cluster.run.send(client, Call::Query(Query::Space));
    for token in clients.iter().map(ask).collect::<Vec<_>>() {
        cluster.run.wait(token).expect("the next leader replies");
    }
    // The clients already have a connection to the new leader.
    let more = links_per_client(&cluster) - at_start;
    assert!(at_start < 7.0 && more < 0.5, "{at_start:.1} links, then {more:.1} more");
}

/// Each claim of an address costs a connection and a handshake. If every node made them, the load
/// would grow with the square of the cluster size, just when an election needs the CPUs.
#[test]
fn data_nodes_send_few_claims() {
    const NODES: usize = 64;
    let mut cluster = Cluster::form(25, vec![""; NODES], 256 << 20, true);
    let map = cluster.leader().map().clone();
    let claims_per_data_node = |cluster: &Cluster| {
        let world = &cluster.run.world;
        let data_nodes = world.nodes().filter(|(_, node)| !map.is_metadata_node(node.id()));
        let sent = data_nodes.filter_map(|(pid, _)| world.traffic.get(&(pid, "Identify")));
        sent.map(|sent| sent.frames).sum::<u64>() / (NODES - limits::METADATA_NODES_MAX) as u64
    };
    let at_start = claims_per_data_node(&cluster);
    let metadata_nodes = map.members.iter().filter(|member| map.is_metadata_node(member.id));
    for pid in metadata_nodes.map(|member| cluster.pid_of(member.id)).collect::<Vec<_>>() {
        cluster.run.world.pause(pid);
    }
    cluster.run.run_for(limits::LEADERLESS_MIN.as_nanos() as u64 + 2 * SECOND);
    let without_leader = claims_per_data_node(&cluster) - at_start;
    assert!((1..30).contains(&without_leader), "{without_leader}");
}

/// Kills the leader, and times a create that must recall an idle client's delegation.
fn failover(seed: u64, nodes: usize) -> u64 {
    let mut cluster = Cluster::new(seed, nodes);
    let busy = cluster.writeback_client();
    let idle = cluster.writeback_client();
    cluster.call(idle, Call::Query(Query::Attributes { ino: ROOT }));
    cluster.run.run_for(5 * SECOND + seed * SECOND / 17);
    let leader = cluster.pid_of(cluster.leader().id());
    let start = cluster.run.world.now;
    cluster.run.world.kill(leader, Death::Killed);
    cluster.create(busy);
    cluster.run.world.now - start
}

/// The bounds allow an extra half second in some runs. The simulator ignores half of all connection
/// attempts to a dead node, whereas a real kernel would refuse them immediately.
#[test]
fn a_killed_leader_is_replaced_before_an_election_timeout_ends() {
    for nodes in [3, 12] {
        let mut times: Vec<u64> =
            (0..21).map(|seed| failover(seed, nodes) * 1000 / SECOND).collect();
        times.sort_unstable();
        assert!(times[7] < 800 && times[20] < 1400, "{nodes} nodes, ms: {times:?}");
    }
}

/// Maximum latency of chunk reads and writes, in milliseconds, after the leader's rack loses power.
fn max_latency_after_rack_loss(seed: u64) -> u64 {
    let mut cluster = Cluster::in_zones(seed, ["a", "b", "c", "d"].repeat(4));
    let writer = cluster.client();
    let reader = cluster.client();
    let (ino, _) = cluster.create(writer);
    let length = 64 << 10;
    let place = |number: u64| number << 20;
    (0..9).for_each(|number| cluster.write(writer, ino, place(number), &content(number, length)));
    cluster.read(reader, ino, place(8), length);
    cluster.run.run_for(15 * SECOND + seed * SECOND / 17);
    let map = cluster.leader().map().clone();
    let leader = cluster.leader().id();
    let zone = &map.member(leader).expect("a member").zone;
    for member in map.members.iter().filter(|one| one.zone == *zone && map.is_live(one.id)) {
        cluster.run.world.kill(cluster.pid_of(member.id), Death::PowerLoss);
    }
    let call = |number: u64| {
        let start = cluster.run.world.now;
        match (number + seed) % 2 {
            0 => assert_eq!(
                cluster.read(reader, ino, place(number), length),
                content(number, length)
            ),
            _ => cluster.write(writer, ino, place(number), &content(number + 10, length)),
        }
        (cluster.run.world.now - start) / MILLISECOND
    };
    (0..8).map(call).max().expect("there were calls")
}

#[test]
fn rack_loss_delays_calls_less_than_a_second() {
    let times: Vec<u64> = (0..12).map(max_latency_after_rack_loss).collect();
    assert!(times.iter().all(|time| *time < 1000), "ms: {times:?}");
}

/// A node other than the leader loses power while clients write and read chunks. Returns the
/// maximum call latency, and the time from its declared death to full replication, both in
/// milliseconds.
fn node_failure_times(nodes: usize) -> (u64, u64) {
    let mut cluster = Cluster::new(26, nodes);
    let writer = cluster.client();
    let reader = cluster.client();
    let (ino, _) = cluster.create(writer);
    let length = 32 << 10;
    let place = |number: u64| number << 20;
    (0..400).for_each(|at| cluster.write(writer, ino, place(at), &content(at, length)));
    cluster.read(reader, ino, 0, length);
    cluster.run.run_for(3 * SECOND);
    let leader = cluster.leader().id();
    let others = cluster.run.world.nodes().filter(|(_, node)| node.id() != leader);
    let fullest = others.max_by_key(|(_, node)| cluster.leader().namespace().chunks_on(node.id()));
    let (pid, dead) = fullest.map(|(pid, node)| (pid, node.id())).expect("a follower");
    cluster.run.world.kill(pid, Death::PowerLoss);
    let mut longest = 0;
    let mut declared = None;
    for number in 1.. {
        let start = cluster.run.world.now;
        match number % 2 {
            0 => _ = cluster.read(reader, ino, place(number % 400), length),
            _ => cluster.write(writer, ino, place(400 + number), &content(400 + number, length)),
        }
        longest = longest.max(cluster.run.world.now - start);
        cluster.run.run_for(3 * MILLISECOND);
        let namespace = cluster.leader().namespace();
        let is_live = |node: &&NodeId| namespace.map().is_live(**node);
        if !is_live(&&dead) {
            declared.get_or_insert(cluster.run.world.now);
            if namespace.chunk_locations().all(|of| of.holders.iter().filter(is_live).count() > 1) {
                break;
            }
        }
    }
    let repair = cluster.run.world.now - declared.expect("the node was declared dead");
    (longest / MILLISECOND, repair / MILLISECOND)
}

#[test]
fn node_failure_impact_is_independent_of_cluster_size() {
    let five = node_failure_times(5);
    let hundred = node_failure_times(100);
    println!("longest call and repair, ms: {five:?} with five nodes, {hundred:?} with a hundred");
    assert!(hundred.0 <= five.0 + 5 && hundred.1 < 300, "{five:?}, then {hundred:?}");
}

#[test]
fn seventeenth_node_adds_placement_groups() {
    const BYTES: usize = 32 << 10;
    let mut cluster = Cluster::new(27, placement::FEW_GROUPS_NODES_MAX);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    let write = |cluster: &mut Cluster, at: u64| {
        cluster.write(client, ino, at << 20, &content(at, BYTES));
    };
    (0..100).for_each(|at| write(&mut cluster, at));
    cluster.run.plan.nodes.push(256 << 20);
    cluster.run.start_node(16, Start::Join((0..3).map(address).collect()));
    // The client keeps writing during rebalancing.
    for at in 100..200 {
        write(&mut cluster, at);
        cluster.run.run_for(20 * MILLISECOND);
    }
    cluster.run.run_for(10 * SECOND);
    let map = cluster.leader().map();
    let namespace = cluster.leader().namespace();
    assert!(map.has_many_groups);
    for placed in namespace.placed_chunks_after(None) {
        let mut owners = placement::owners(map, placement::group_in(map, &placed.hash));
        owners.sort();
        assert_eq!(placed.holders, owners);
    }
    let reader = cluster.client();
    let copies = cluster.leader().namespace().copied_bytes() / BYTES as u64;
    (0..200)
        .for_each(|at| assert!(cluster.read(reader, ino, at << 20, BYTES) == content(at, BYTES)));
    assert_eq!(cluster.stored(), 2 * 200 * BYTES as u64);
    assert!(
        (100..250).contains(&copies),
        "{copies} replicas copied; only chunks from before the join should move, once"
    );
}
