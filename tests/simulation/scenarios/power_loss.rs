//! Failure of a machine that runs both the leader and a client. Measures how long other clients
//! wait after a power loss, and checks that a partitioned client never returns stale results.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::Call;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, Query, SetAttributes};
use dfs_proto::wire::patience::REVOKE_AFTER;

use crate::calls::{create, create_delegated, name, write};
use crate::plan::Plan;
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::Speed;
use crate::world::{Death, MILLISECOND, SECOND};

/// The surviving client's action immediately after the power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Sync a file for which it holds a write delegation.
    Sync,
    /// Truncate that file, which requires the leader.
    Truncate,
    /// Create a file in a third client's directory that no other client has read.
    CreateInUncached,
    /// Create a file in a directory that the dead client had read.
    CreateInCached,
    /// Read a file that the dead client was writing.
    ReadDirty,
}

const ACTIONS: [Action; 5] = [
    Action::Sync,
    Action::Truncate,
    Action::CreateInUncached,
    Action::CreateInCached,
    Action::ReadDirty,
];

/// Times measured from the power loss.
#[derive(Clone, Copy, Debug)]
struct Timeline {
    pub elected: Duration,
    pub answered: Duration,
}

/// Forms a cluster of `count` nodes at the current protocol level.
fn form(plan: Plan, count: usize, bug: Option<InjectedBug>) -> Run {
    let nodes = vec![256 << 20; count];
    let zones = vec![""; count];
    let mut run = Run::new(Plan { nodes, zones, older_nodes: 0, ..plan.without_faults() }, bug);
    (run.world.caches, run.world.writeback) = (true, true);
    run.form();
    run.run_until(60 * SECOND, "raising the level", |run| {
        let mut nodes = run.world.nodes();
        nodes
            .any(|(_, node)| node.map().level < Level::OWN)
            .then(|| "a node is at an older level".into())
    });
    run
}

/// The leader and a client die at the same instant, and another client makes a call.
fn leader_and_client_lose_power(plan: Plan, action: Action) -> Timeline {
    let mut run = form(Plan { clients: 3, mounts: false, ..plan }, 3, None);
    let [victim, other, third] = [0, 1, 2].map(|client| run.start_client(client));
    let seen = create_delegated(&mut run, third, ROOT, "seen", NewKind::Directory);
    let unseen = create_delegated(&mut run, third, ROOT, "unseen", NewKind::Directory);
    create_delegated(&mut run, third, seen, "there", NewKind::File);
    let query = Query::Lookup { parent: seen, name: name("there") };
    run.call(victim, Call::Query(query)).expect("the file exists");
    let pause = run.world.random.below(2 * SECOND);
    run.run_for(pause);
    let own = create_delegated(&mut run, other, ROOT, "own", NewKind::File);
    let unfinished = create_delegated(&mut run, victim, ROOT, "unfinished", NewKind::File);
    for (client, ino) in [(other, own), (victim, unfinished)] {
        run.call(client, write(ino, &Bytes::from_static(b"bytes"))).expect("a write");
    }
    let host = run.leader_host().expect("a leader");
    let leader = run.world.pid_on(host).expect("a running node");
    [leader, victim].into_iter().for_each(|pid| run.world.kill(pid, Death::PowerLoss));
    let died = run.world.now;
    let call = match action {
        Action::Sync => Call::Sync { ino: own },
        Action::Truncate => {
            let set = SetAttributes { size: Some(1), ..SetAttributes::default() };
            Call::Op(Op::SetAttributes { ino: own, set, required_owner: None })
        }
        Action::CreateInUncached => create(unseen, "new", NewKind::File, 0),
        Action::CreateInCached => create(seen, "new", NewKind::File, 0),
        Action::ReadDirty => {
            Call::Read { ino: unfinished, range: ByteRange { offset: 0, length: 100 } }
        }
    };
    let call = run.send(other, call);
    run.run_until(10 * SECOND, "an election", |run| {
        run.leader_host().is_none().then(|| "no leader".into())
    });
    let since = |run: &Run| Duration::from_nanos(run.world.now - died);
    let elected = since(&run);
    while !run.is_complete(call) {
        run.run_for(MILLISECOND);
    }
    run.wait(call).expect("the call succeeds");
    Timeline { elected, answered: since(&run) }
}

/// Only the leader loses power. Returns the time to create a file for which idle clients have
/// cached a negative lookup.
fn leader_loses_power(plan: Plan, nodes: usize) -> Duration {
    let speed = Speed { latency_ns: 500_000, jitter_ns: 500_000, ns_per_byte: 1 };
    let mut run = form(Plan { clients: 3, mounts: false, speed, ..plan }, nodes, None);
    let clients = [0, 1, 2].map(|client| run.start_client(client));
    let lookup = Call::Query(Query::Lookup { parent: ROOT, name: name("new") });
    for client in clients {
        run.call(client, lookup.clone()).expect_err("the file does not exist");
    }
    let pause = 6 * SECOND + run.world.random.below(2 * SECOND);
    run.run_for(pause);
    let host = run.leader_host().expect("a leader");
    run.world.kill(run.world.pid_on(host).expect("a running node"), Death::PowerLoss);
    let died = run.world.now;
    run.call(clients[0], create(ROOT, "new", NewKind::File, 0)).expect("the call succeeds");
    let took = Duration::from_nanos(run.world.now - died);
    run.call(clients[1], lookup).expect("the file exists");
    took
}

/// The leader and a client can reach only each other, and keep running. The client has cached a
/// negative lookup, and must stop using it before another client's create returns.
pub fn partition_leader_and_client(plan: Plan, bug: Option<InjectedBug>) {
    let mounts = plan.seed.is_multiple_of(2);
    let mut run = form(Plan { clients: 2, mounts, ..plan }, 3, bug);
    let far = run.plan.client_host(0);
    let near = run.plan.client_host(1);
    let writer = run.start_client(0);
    let reader = run.start_client(1);
    let lookup = Call::Query(Query::Lookup { parent: ROOT, name: name("new") });
    let missing = |run: &mut Run| {
        let seen = run.send(reader, lookup.clone());
        run.run_for(MILLISECOND);
        run.is_complete(seen) && matches!(run.wait(seen), Err(Status::NotFound))
    };
    let pause = run.world.random.below(2 * SECOND);
    run.run_for(pause);
    run.call(reader, lookup.clone()).expect_err("the file does not exist");
    let host = run.leader_host().expect("a leader");
    // Cut off the other hosts one at a time, so that they lose contact with the leader at different
    // times.
    for other in (0..3).filter(|&other| other != host).chain([far]) {
        for one in [host, near] {
            run.world.block(one, other);
            run.world.block(other, one);
        }
        let pause = run.world.random.below(SECOND / 2);
        run.run_for(pause);
    }
    assert!(missing(&mut run), "the partitioned client must still answer from its cache");
    let made = run.send(writer, create(ROOT, "new", NewKind::File, 0));
    while !run.is_complete(made) {
        run.run_for(MILLISECOND);
    }
    run.wait(made).expect("the majority side must accept the create");
    assert!(!missing(&mut run), "stale negative lookup");
}

/// Every call waits for the election. Only calls that need something the dead client may have
/// cached also wait for its lease to expire, or for its grace period if it may have written it.
#[test]
fn only_conflicting_calls_wait_for_dead_client() {
    const SLACK: Duration = Duration::from_millis(500);
    let lease = limits::SESSION_LEASE + limits::SESSION_MARGIN;
    // The third client is idle. It notices the leader's death at its next session renewal, and only
    // then receives the recall of its directory.
    let noticed = limits::SESSION_RENEW_INTERVAL + limits::ATTEMPT_TIMEOUT;
    // A new leader waits this long for the other nodes' reports.
    let report_time = Duration::from_millis(2500);
    with_seeds(12, |seed| {
        for action in ACTIONS {
            let Timeline { elected, answered } =
                leader_and_client_lose_power(Plan::basic(seed), action);
            println!("seed {seed}: elected after {elected:?}, {action:?} done after {answered:?}");
            let expired = lease.max(elected + report_time);
            let latest = SLACK
                + match action {
                    Action::Sync | Action::Truncate => elected,
                    Action::CreateInUncached => elected.max(noticed) + SLACK,
                    Action::CreateInCached => expired + SLACK,
                    Action::ReadDirty => expired + (REVOKE_AFTER - lease) + SLACK,
                };
            assert!(answered < latest, "{action:?} was done after {answered:?}");
            let waits_for_lease = matches!(action, Action::CreateInCached | Action::ReadDirty);
            let earliest = if waits_for_lease { limits::SESSION_LEASE } else { Duration::ZERO };
            assert!(answered >= earliest, "{action:?} was done after {answered:?}");
        }
    });
}

#[test]
fn failover_after_power_loss_is_subsecond() {
    with_seeds(12, |seed| {
        let nodes = [3, 5, 12][seed as usize % 3];
        let took = leader_loses_power(Plan::basic(seed), nodes);
        println!("seed {seed}, {nodes} nodes: {took:?}");
        assert!(took < Duration::from_secs(1), "{took:?} with {nodes} nodes");
    });
}

#[test]
fn partitioned_client_serves_no_stale_reads() {
    with_seeds(20, |seed| partition_leader_and_client(Plan::basic(seed), None));
}
