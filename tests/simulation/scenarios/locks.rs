//! Locks that clients grant locally exclude those of other clients, through recalls and faults.

use dfs_client::{Call, Reply};
use dfs_node::node::Node;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::{LockWait, NewKind, Query, QueryReply, SetLock};

use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

const EXCLUSIVE: Option<LockMode> = Some(LockMode::Exclusive);
const SHARED: Option<LockMode> = Some(LockMode::Shared);
const BYTES: usize = 3;

struct Scene {
    run: Run,
    clients: [Pid; 3],
    ino: InodeId,
}

fn range_of(byte: usize) -> LockRange {
    LockRange { first: byte as u64, last: byte as u64 }
}

impl Scene {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Self {
        let plan = Plan {
            nodes: vec![256 << 20; 3],
            zones: vec![""; 3],
            replicas: 2,
            clients: 0,
            mounts: false,
            older_nodes: 0,
            speed: Speed { latency_ns: 50_000, jitter_ns: 500_000, ns_per_byte: 1 },
            ..Plan::basic(seed).without_faults()
        };
        let mut run = Run::new(plan, None);
        run.form();
        run.run_until(60 * SECOND, "raising the level", |run| {
            let is_low = |(_, node): (Pid, &Node)| node.map().level < Level::OWN;
            run.world.nodes().any(is_low).then(String::new)
        });
        (run.world.caches, run.world.writeback, run.world.injected_bug) = (true, true, bug);
        let clients = [0, 1, 2].map(|client| run.start_client(client));
        run.run_for(3 * SECOND);
        let ino = run.create(clients[0], ROOT, "file", NewKind::File);
        Scene { run, clients, ino }
    }

    fn request(&self, key: u64, byte: usize, mode: Option<LockMode>, wait: LockWait) -> Call {
        let lock =
            SetLock { kind: LockKind::Fcntl, key, range: range_of(byte), mode, wait, pid: 7 };
        Call::Lock { ino: self.ino, lock }
    }

    fn lock(&mut self, client: Pid, byte: usize, mode: Option<LockMode>) -> Result<(), Status> {
        self.run.call(client, self.request(1, byte, mode, LockWait::Never)).map(drop)
    }

    /// Takes and releases shared locks until the client grants them without the cluster.
    fn earn_delegation(&mut self, client: Pid) {
        let is_local = |_| {
            let before = self.run.world.now;
            self.lock(client, 0, SHARED).unwrap();
            self.lock(client, 0, None).unwrap();
            self.run.world.now == before
        };
        assert!((0..100).any(is_local), "shared locks are never granted locally");
    }

    fn crash_leader(&mut self) {
        self.run.begin(Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND });
    }

    /// Pauses the client past its lease. Returns whether its session survives.
    fn survives_pause(&mut self, client: Pid, meanwhile: impl FnOnce(&mut Self)) -> bool {
        let session = self.run.world.session_of(client).unwrap();
        self.run.world.pause(client);
        meanwhile(self);
        self.run.run_for(8 * SECOND);
        self.run.world.resume(client);
        self.run.run_for(5 * SECOND);
        !self.run.namespace().has_ended(session)
    }
}

/// The model of a process.
struct Owner {
    client: Pid,
    key: u64,
    /// The locks that it may rely on.
    held: [Option<LockMode>; BYTES],
    /// The token, byte and mode of its call.
    call: Option<(u64, usize, Option<LockMode>)>,
}

/// Records the results of completed calls, and checks the locks that they have granted.
fn collect(run: &mut Run, owners: &mut [Owner]) {
    for at in 0..owners.len() {
        let is_complete = |call: &mut (u64, usize, Option<LockMode>)| run.is_complete(call.0);
        let Some((token, byte, mode)) = owners[at].call.take_if(is_complete) else { continue };
        let (Ok(_), Some(mode)) = (run.wait(token), mode) else { continue };
        owners[at].held[byte] = None;
        let mut others = owners.iter().filter_map(|owner| owner.held[byte]);
        assert!(!others.any(|held| held.excludes(mode)), "conflicting locks on byte {byte}");
        owners[at].held[byte] = Some(mode);
    }
}

/// Nine processes lock at random. In some phases they mostly read, and in others one client works
/// alone, so that both kinds of delegation come and go.
pub fn contend_for_locks(seed: u64, bug: Option<InjectedBug>) {
    let mut scene = Scene::new(seed, bug);
    let mut random = Random::new(seed);
    let (clients, ino) = (scene.clients, scene.ino);
    let owner =
        |key| Owner { client: clients[key as usize % 3], key, held: [None; BYTES], call: None };
    let mut owners: Vec<Owner> = (0..9).map(owner).collect();
    for phase in 0..8 {
        let alone = (phase % 2 == 1).then(|| clients[random.below(3) as usize]);
        let exclusive_odds = if alone.is_some() { 2 } else { 40 };
        // Only a client that knows the file asks for its write delegation.
        scene
            .run
            .call(alone.unwrap_or(clients[0]), Call::Query(Query::Attributes { ino }))
            .unwrap();
        for step in 0..600 {
            if (phase, step) == (4 + seed % 2, 400) {
                scene.crash_leader();
            }
            let owner = &mut owners[random.below(9) as usize];
            let byte = random.below(BYTES as u64) as usize;
            let rests = alone.is_some_and(|client| client != owner.client);
            let mode = match random.below(exclusive_odds) {
                _ if rests || owner.held[byte].is_some() && random.below(4) > 0 => None,
                0 => EXCLUSIVE,
                _ => SHARED,
            };
            if owner.call.is_none() {
                let waits = random.below(3) == 0;
                let wait = if waits { LockWait::UnlessDeadlock } else { LockWait::Never };
                if mode != EXCLUSIVE {
                    owner.held[byte] = owner.held[byte].and(mode);
                }
                let token =
                    scene.run.send(owner.client, scene.request(owner.key, byte, mode, wait));
                owner.call = Some((token, byte, mode));
            }
            scene.run.run_for((1 + random.below(4)) * MILLISECOND);
            collect(&mut scene.run, &mut owners);
        }
    }
    // Every waiter gets its turn, and no lock is leaked.
    for round in 0.. {
        assert!(round < 3000, "a call never completed");
        for owner in owners.iter_mut().filter(|owner| owner.call.is_none()) {
            let Some(byte) = owner.held.iter().position(Option::is_some) else { continue };
            owner.held[byte] = None;
            let unlock = scene.request(owner.key, byte, None, LockWait::Never);
            owner.call = Some((scene.run.send(owner.client, unlock), byte, None));
        }
        if owners.iter().all(|owner| owner.call.is_none()) {
            break;
        }
        scene.run.run_for(10 * MILLISECOND);
        collect(&mut scene.run, &mut owners);
    }
    (0..BYTES).for_each(|byte| scene.lock(clients[0], byte, EXCLUSIVE).expect("a leaked lock"));
}

#[test]
fn local_locks_exclude_those_of_other_clients() {
    with_seeds(4, |seed| contend_for_locks(seed, None));
}

#[test]
fn lock_delegation_is_invisible_and_survives_failover() {
    let mut scene = Scene::new(0, None);
    let [reader, writer, _] = scene.clients;
    let test = |scene: &mut Scene, client, byte| {
        let (ino, kind, range) = (scene.ino, LockKind::Fcntl, range_of(byte));
        let query = Query::TestLock { ino, kind, key: 2, range, mode: EXCLUSIVE };
        match scene.run.call(client, Call::Query(query)) {
            Ok(Reply::Query(QueryReply::Lock(found))) => found,
            other => panic!("F_GETLK returned {other:?}"),
        }
    };
    for client in [reader, writer] {
        scene.earn_delegation(reader);
        assert_eq!(test(&mut scene, client, 0), None);
        scene.run.run_for(5 * SECOND);
        scene.earn_delegation(reader);
        scene.lock(reader, 0, SHARED).unwrap();
        assert_eq!(test(&mut scene, client, 0), Some((range_of(0), LockMode::Shared, 7)));
        scene.lock(reader, 0, None).unwrap();
    }
    scene.run.run_for(5 * SECOND);
    scene.earn_delegation(reader);
    scene.lock(reader, 0, SHARED).unwrap();
    scene.crash_leader();
    assert_eq!(scene.lock(writer, 0, EXCLUSIVE), Err(Status::WouldBlock));
    assert_eq!(scene.lock(writer, 1, EXCLUSIVE), Ok(()));
    assert_eq!(scene.lock(reader, 1, SHARED), Err(Status::WouldBlock));
}

#[test]
fn outage_costs_no_shared_lock_that_nobody_needs() {
    let mut scene = Scene::new(1, None);
    let [reader, writer, _] = scene.clients;
    scene.earn_delegation(reader);
    scene.lock(reader, 0, SHARED).unwrap();
    assert!(scene.survives_pause(reader, |_| {}));
    // A lock that has been held for long is in the log, so the delegation can be revoked alone.
    assert!(scene.survives_pause(reader, |scene| scene.lock(writer, 1, EXCLUSIVE).unwrap()));
    assert_eq!(scene.lock(reader, 1, SHARED), Err(Status::WouldBlock));
    assert_eq!(scene.lock(writer, 0, EXCLUSIVE), Err(Status::WouldBlock));
}

#[test]
fn revoking_a_shared_lock_ends_the_session() {
    for held_for in [0, 3 * SECOND] {
        let mut scene = Scene::new(2, None);
        let [reader, writer, _] = scene.clients;
        scene.earn_delegation(reader);
        scene.lock(reader, 0, SHARED).unwrap();
        scene.run.run_for(held_for);
        assert!(!scene.survives_pause(reader, |scene| scene.lock(writer, 0, EXCLUSIVE).unwrap()));
    }
}
