//! Scenarios in which the leader or other nodes are suspended, degraded or replaced.

use bytes::Bytes;
use dfs_client::Call;
use dfs_node::node::Node;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::posix::xattr::{XattrCondition, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, Query};

use crate::calls::{create, create_file, name, read, write};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::run::checks::can_lose_any_node;
use crate::with_seeds;
use crate::world::{Death, MILLISECOND, SECOND};

/// The leader's machine is suspended repeatedly, each time just long enough to force an election.
/// No node may be declared dead.
fn suspend_leader_briefly(plan: Plan) {
    let others: Vec<usize> = (0..plan.nodes.len()).collect();
    let client = plan.client_host(0);
    let mut run = Run::new(plan.without_faults(), None);
    run.form();
    for round in 0..20 {
        run.begin(Fault::Suspend {
            host: LEADER,
            client,
            others: others.clone(),
            length: 2 * SECOND,
            later: 400 * MILLISECOND,
        });
        run.run_for(6 * SECOND + round * 10 * MILLISECOND);
        assert!(run.checks.dead.is_empty(), "{:?} declared dead in round {round}", run.checks.dead);
    }
    assert!(run.checks.terms() > 20, "each round must cause an election");
}

/// While a client is paused, every node is restarted twice at the same address, so all node IDs
/// that the client knows are obsolete. The client must still find the new nodes and read its file.
fn replace_all_nodes(plan: Plan) {
    let mut run = Run::new(
        Plan { nodes: vec![256 << 20; 3], zones: vec![""; 3], ..plan.without_faults() },
        None,
    );
    run.form();
    let paused = run.start_client(0);
    let ino = create_file(&mut run, paused, "file");
    run.call(paused, write(ino, &Bytes::from_static(b"before"))).expect("a write");
    run.call(paused, Call::Sync { ino }).expect("a sync");
    run.world.pause(paused);
    for host in [0, 1, 2, 0, 1, 2] {
        run.begin(Fault::Crash { host, death: Death::Killed, restart_after: SECOND });
        run.run_until(60 * SECOND, "recovery from a crash", |run| {
            (!can_lose_any_node(&run.world, run.plan.nodes.len()))
                .then(|| format!("node {host} was replaced"))
        });
    }
    run.world.resume(paused);
    let until = run.world.now + 2 * limits::OP_TIMEOUT.as_nanos() as u64;
    let query = || Call::Query(Query::Lookup { parent: ROOT, name: name("file") });
    while run.call(paused, query()).is_err() {
        assert!(run.world.now < until, "the client did not find the new nodes");
        run.run_for(SECOND);
    }
    assert_eq!(read(&mut run, paused, ino), "before");
}

/// A voter is paused until it is declared dead and the entries it missed are compacted away. The
/// Raft snapshot is larger than the transfer window. The voter must return with its old ID.
fn pause_voter_past_compaction(plan: Plan) {
    let mut run = Run::new(
        Plan { nodes: vec![256 << 20; 3], zones: vec![""; 3], ..plan.without_faults() },
        None,
    );
    run.form();
    let client = run.start_client(0);
    // Extended attributes are the largest records that one call can make.
    let set = |run: &mut Run, ino: InodeId, round: usize| {
        let value = Bytes::from(vec![round as u8; limits::XATTR_VALUE_BYTES_MAX]);
        let name = XattrName::new(b"user.large").expect("a valid name");
        let condition = XattrCondition::default();
        run.call(
            client,
            Call::Op(Op::SetXattr {
                ino,
                name,
                value,
                condition,
                kill_setgid: false,
                required_owner: None,
            }),
        )
        .expect("an attribute");
    };
    let files = (limits::SNAPSHOT_WINDOW as usize + 4) * limits::SNAPSHOT_SLICE_BYTES
        / limits::XATTR_VALUE_BYTES_MAX;
    let inos: Vec<InodeId> =
        (0..files).map(|number| create_file(&mut run, client, &format!("file{number}"))).collect();
    inos.iter().for_each(|&ino| set(&mut run, ino, 0));
    let follower = run.world.nodes().find(|(_, node)| node.leader_term().is_none());
    let (paused, id) = follower.map(|(pid, node)| (pid, node.id())).expect("a follower");
    let host = run.world.processes[&paused].host;
    let routes: Vec<_> = (0..3)
        .filter(|&other| other != host)
        .flat_map(|other| [(host, other), (other, host)])
        .collect();
    run.world.pause(paused);
    routes.iter().for_each(|&(from, to)| run.world.block(from, to));
    (0..2 * limits::RAFT_LOG_BYTES_MIN / limits::XATTR_VALUE_BYTES_MAX)
        .for_each(|round| set(&mut run, inos[round % files], round));
    run.run_until(60 * SECOND, "failure detection", |run| {
        run.checks.dead.is_empty().then(|| "no node is dead".into())
    });
    run.run_for(SECOND);
    // Drop the stalled messages, as a TCP timeout would, so that the voter needs a snapshot.
    routes.iter().for_each(|&(from, to)| run.world.drop_stalled(from, to));
    routes.iter().for_each(|&(from, to)| run.world.unblock(from, to));
    run.world.resume(paused);
    run.run_until(60 * SECOND, "rejoining", |run| {
        (!can_lose_any_node(&run.world, 3)).then(|| format!("{paused} has not rejoined"))
    });
    assert_eq!(run.world.processes[&paused].as_node().map(Node::id), Some(id));
}

/// The leader and a client are suspended until a new leader is elected and another client creates a
/// file. On resuming, they can briefly reach only each other. The deposed leader must not serve a
/// stale negative lookup.
pub fn read_from_deposed_leader(plan: Plan, bug: Option<InjectedBug>) {
    // With some seeds the clients cache, but the reader's lease expires while it is suspended.
    let (caches, mounts) = [(false, false), (true, false), (true, true)][plan.seed as usize % 3];
    let plan = Plan { nodes: vec![256 << 20; 3], zones: vec![""; 3], clients: 2, mounts, ..plan };
    let far = plan.client_host(0);
    let near = plan.client_host(1);
    let mut run = Run::new(plan.without_faults(), bug);
    run.world.caches = caches;
    run.form();
    let writer = run.start_client(0);
    let reader = run.start_client(1);
    for round in 0..4 {
        let text = format!("name{round}");
        let lookup = Call::Query(Query::Lookup { parent: ROOT, name: name(&text) });
        assert_eq!(run.call(reader, lookup.clone()).err(), Some(Status::NotFound));
        let host = run.leader_host().expect("a leader");
        let leader = run.world.pid_on(host).expect("a running node");
        let others: Vec<usize> = (0..3).filter(|&other| other != host).chain([far]).collect();
        let routes: Vec<_> = [host, near]
            .into_iter()
            .flat_map(|one| others.iter().flat_map(move |&other| [(one, other), (other, one)]))
            .collect();
        routes.iter().for_each(|&(from, to)| run.world.block(from, to));
        [leader, reader].into_iter().for_each(|pid| run.world.pause(pid));
        // The create may time out while it waits for the reader's lease to expire.
        let make = || create(ROOT, &text, NewKind::File, 0);
        while !matches!(run.call(writer, make()), Ok(_) | Err(Status::Exists)) {}
        [leader, reader].into_iter().for_each(|pid| run.world.resume(pid));
        let seen = run.send(reader, lookup);
        run.run_for(300 * MILLISECOND);
        routes.iter().for_each(|&(from, to)| run.world.unblock(from, to));
        let seen = run.wait(seen);
        assert!(seen.is_ok(), "round {round}: stale negative lookup: {seen:?}");
        run.run_until(60 * SECOND, "the old leader's return", |run| {
            (!can_lose_any_node(&run.world, 3)).then(|| format!("{leader} has not rejoined"))
        });
    }
}

/// The leader's network passes heartbeats but drops large frames. No write may fail, another node
/// must take over, and the health report must identify the faulty node.
fn drop_large_leader_frames(plan: Plan) {
    let nodes = vec![256 << 20; plan.nodes.len()];
    let mut run = Run::new(Plan { nodes, older_nodes: 0, ..plan.without_faults() }, None);
    run.form();
    let client = run.start_client(0);
    let ino = create_file(&mut run, client, "file");
    run.run_for(3 * SECOND);
    let host = run.leader_host().expect("a leader");
    let began = run.world.now;
    run.begin(Fault::SmallFrames { host, length: 600 * SECOND });
    for round in 0..20 {
        run.call(client, write(ino, &vec![round + 1; 8 << 10].into())).expect("a write");
        run.call(client, Call::Sync { ino }).expect("a sync");
        assert_ne!(run.leader_host(), Some(host));
        let took = (run.world.now - began) / MILLISECOND;
        assert!(round > 0 || took < 8000, "the first write took {took} ms");
        run.run_for(SECOND);
    }
    let leader = run.leader_host().and_then(|host| run.world.node_on(host)).expect("a leader");
    let problems = dfs_proto::health::problems(&leader.report(), None);
    let is_named = problems.iter().any(|problem| {
        ["NODE_SLOW", "NODE_DOWN"].contains(&problem.code.name())
            && problem.text.contains(&run.plan.address(host).to_string())
    });
    assert!(is_named, "{problems:?}");
}

#[test]
fn briefly_suspended_leader_is_not_declared_dead() {
    with_seeds(10, |seed| suspend_leader_briefly(Plan::basic(seed)));
}

#[test]
fn leader_behind_mtu_black_hole_is_replaced() {
    with_seeds(12, |seed| drop_large_leader_frames(Plan::basic(seed)));
}

#[test]
fn deposed_leader_serves_no_stale_reads() {
    with_seeds(45, |seed| read_from_deposed_leader(Plan::basic(seed), None));
}

#[test]
fn lagging_voter_catches_up_by_snapshot() {
    with_seeds(3, |seed| pause_voter_past_compaction(Plan::basic(seed)));
}

#[test]
fn paused_client_finds_replaced_nodes() {
    with_seeds(4, |seed| replace_all_nodes(Plan::basic(seed)));
}
