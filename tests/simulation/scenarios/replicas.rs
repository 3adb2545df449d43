//! Replica placement across zones, and cluster-wide and per-directory replica counts.

use bytes::Bytes;
use dfs_client::Call;
use dfs_node::node::Node;
use dfs_proto::cluster::replicas::REPLICAS_ATTRIBUTE;
use dfs_proto::posix::xattr::{XattrCondition, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, WriteAt};

use crate::calls::{create_delegated, create_file, read, write};
use crate::plan::Plan;
use crate::run::Run;
use crate::run::checks::why_not_converged;
use crate::with_seeds;
use crate::world::network::Pid;
use crate::world::{Death, SECOND};

fn formed(plan: Plan) -> Run {
    let mut run = Run::new(Plan { older_nodes: 0, ..plan }, None);
    run.form();
    run
}

fn set_replicas(run: &mut Run, client: Pid, ino: InodeId, count: u8) {
    let name = XattrName::new(REPLICAS_ATTRIBUTE).unwrap();
    let value = count.to_string().into();
    let condition = XattrCondition::default();
    let kill_setgid = false;
    let required_owner = None;
    let op = Op::SetXattr { ino, name, value, condition, kill_setgid, required_owner };
    run.call(client, Call::Op(op)).expect("the replica count attribute is supported");
}

/// Runs the standard workload and faults with a replication factor of three.
fn run_with_three_replicas(plan: Plan) {
    let nodes = plan.nodes.iter().map(|&memory| if memory > 0 { 256 << 20 } else { 0 }).collect();
    let mut run = formed(Plan { nodes, replicas: 2, ..plan });
    // A client number that the workload and its checks do not use.
    let client = run.start_client(run.plan.clients + 4);
    set_replicas(&mut run, client, ROOT, 3);
    run.run_after_forming();
}

/// Writes until the cluster is full, and checks that all acknowledged data has `count` replicas.
/// Returns the number of bytes written.
fn fill(plan: Plan, count: u8) -> u64 {
    const LENGTH: u64 = 256 << 10;
    let nodes = vec![32 << 20; 4];
    let zones = vec![""; 4];
    let plan = Plan { nodes, zones, replicas: 2, mounts: false, ..plan.without_faults() };
    let mut run = formed(plan);
    (run.world.caches, run.world.writeback) = (true, true);
    let client = run.start_client(0);
    let top = create_delegated(&mut run, client, ROOT, "top", NewKind::Directory);
    set_replicas(&mut run, client, top, count);
    let below = create_delegated(&mut run, client, top, "below", NewKind::Directory);
    let ino = create_delegated(&mut run, client, below, "file", NewKind::File);
    let mut written: u64 = 0;
    loop {
        let bytes = Bytes::from((written + 1).to_le_bytes().repeat(LENGTH as usize / 8));
        let write = Call::Write { ino, at: WriteAt::End, bytes, kill_privileges: false };
        match run.call(client, write) {
            Ok(_) => written += LENGTH,
            Err(Status::NoSpace) => break,
            Err(status) => panic!("a write returned {status:?}"),
        }
    }
    run.call(client, Call::Flush).expect("acknowledged writes fit");
    let stored: u64 = run.world.nodes().map(|(_, node)| node.chunks().usage().stored).sum();
    let least = written * u64::from(count);
    let most = (written + 8 * LENGTH) * u64::from(count);
    assert!(
        (least..most).contains(&stored),
        "{stored} bytes stored for {count} replicas of {written} bytes"
    );
    run.run_until(90 * SECOND, "convergence", |run| why_not_converged(&run.world, &run.expected()));
    written
}

/// The leader. The cluster must have one.
fn leader(run: &Run) -> (Pid, &Node) {
    run.world.nodes().find(|(_, node)| node.leader_term().is_some()).expect("a leader")
}

/// With four nodes in two zones, every chunk has a replica in each zone, before and after a node
/// dies.
fn write_across_zones(plan: Plan) {
    let nodes = vec![256 << 20; 4];
    let zones = vec!["east", "east", "west", "west"];
    let mut run = Run::new(Plan { nodes, zones, ..plan.without_faults() }, None);
    run.form();
    let client = run.start_client(0);
    let put = |run: &mut Run, from: u8| {
        for number in from..from + 40 {
            let ino = create_file(run, client, &format!("file{number}"));
            let bytes: Vec<u8> = (0..40_000u32).map(|at| (at % 251) as u8 ^ number).collect();
            run.call(client, write(ino, &Bytes::from(bytes))).expect("a write");
            run.call(client, Call::Flush).expect("a flush");
        }
    };
    put(&mut run, 0);
    let chunks = assert_zone_spread(&run);
    assert!(chunks >= 40, "{chunks} chunks");
    // New chunks must span both zones, both before and after the node is declared dead.
    let died = run.world.pid_on(3).expect("a running node");
    run.world.kill(died, Death::PowerLoss);
    put(&mut run, 40);
    assert!(assert_zone_spread(&run) >= 80);
    run.run_for(5 * SECOND);
    put(&mut run, 80);
    assert!(assert_zone_spread(&run) >= 120);
}

/// Checks that every chunk is in two zones. Returns the number of chunks.
fn assert_zone_spread(run: &Run) -> usize {
    let (_, leader) = leader(run);
    let zone =
        |holder| leader.map().member(holder).map(|member| member.zone.clone()).expect("a member");
    let places: Vec<_> = leader.namespace().chunk_locations().collect();
    for place in &places {
        let zones: std::collections::BTreeSet<String> =
            place.holders.iter().map(|holder| zone(*holder)).collect();
        assert_eq!(
            zones.len(),
            2,
            "{:?} is on {:?} of {:?}",
            place.hash,
            place.holders,
            leader.map()
        );
    }
    places.len()
}

/// With one or three replicas, each chunk is on that many nodes, and the reported capacity reflects
/// this. With three replicas, any two of five nodes may die simultaneously.
fn check_replica_count(plan: Plan, replicas: u8) {
    let nodes = vec![64 << 20; 5];
    let zones = vec![""; 5];
    let mut run = Run::new(Plan { nodes, zones, replicas, ..plan.without_faults() }, None);
    run.form();
    let client = run.start_client(0);
    let mut files = Vec::new();
    for number in 0..20u8 {
        let ino = create_file(&mut run, client, &format!("file{number}"));
        let bytes: Bytes =
            (0..100_000u32).map(|at| (at % 249) as u8 ^ number).collect::<Vec<u8>>().into();
        run.call(client, write(ino, &bytes)).expect("a write");
        run.call(client, Call::Flush).expect("a flush");
        files.push((ino, bytes));
    }
    let (first, leader) = leader(&run);
    let holders: Vec<usize> =
        leader.namespace().chunk_locations().map(|place| place.holders.len()).collect();
    assert!(
        holders.len() >= 20 && holders.iter().all(|&count| count == replicas as usize),
        "{holders:?}"
    );
    // The capacity is that of the cluster without its largest node.
    assert_eq!(leader.namespace().capacity(), 4 * (64 << 20) / u64::from(replicas));
    assert_eq!(leader.map().why_degraded(), None);
    let others = run.world.nodes().map(|(pid, _)| pid).filter(|pid| *pid != first);
    let victims: Vec<Pid> =
        std::iter::once(first).chain(others).take(replicas as usize - 1).collect();
    victims.into_iter().for_each(|pid| run.world.kill(pid, Death::Killed));
    run.run_for(10 * SECOND);
    // Read through a new client, because the writer may still have the data cached.
    let reader = run.start_client(1);
    for (ino, bytes) in files {
        assert!(read(&mut run, reader, ino) == bytes, "a replica must survive");
    }
}

#[test]
fn replicas_span_zones_despite_node_failure() {
    with_seeds(4, |seed| write_across_zones(Plan::basic(seed)));
}

#[test]
fn chunks_have_configured_replica_count() {
    with_seeds(4, |seed| {
        check_replica_count(Plan::basic(seed), if seed % 4 < 2 { 1 } else { 3 });
    });
}

#[test]
fn directory_replica_count_survives_faults() {
    with_seeds(6, |seed| run_with_three_replicas(Plan::basic(seed)));
    // Regression: a write was lost when a request to create an existing file overtook the message
    // that returned a delegation.
    run_with_three_replicas(Plan::basic(13));
    with_seeds(3, |seed| run_with_three_replicas(Plan::with_data_nodes(seed)));
    // Regression: a new leader still considered itself a data node and issued no repair orders.
    run_with_three_replicas(Plan::with_data_nodes(102));
}

#[test]
fn capacity_is_inverse_to_replica_count() {
    with_seeds(1, |seed| {
        let stored = [1, 2, 3].map(|count| fill(Plan::basic(seed), count) * u64::from(count));
        assert!(
            stored.iter().all(|bytes| bytes.abs_diff(stored[1]) < stored[1] / 10),
            "{stored:?}"
        );
    });
}
