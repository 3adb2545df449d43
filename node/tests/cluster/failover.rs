//! Delegations, open files and locks across a leader failover, and lease renewal at a leader that
//! has lost its quorum.
//!
//! A new leader does not know the sessions' open files and read delegations. As in NFSv4, each
//! session reports them in a reclaim.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Delegation, Epoch, InodeId, ROOT, SessionId};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{LockOutcome, LockWait, NewKind, Op, OpReply, Query, SetLock};

use super::world::{CLIENT, OTHER, SESSION, World, create, name, renewal};

/// A cluster with two caching sessions and a file created by `CLIENT`.
fn two_caching_sessions(seed: u64) -> (World, InodeId) {
    let mut world = World::three_nodes(seed);
    world.call(Request::EndSession).unwrap();
    for port in [CLIENT, OTHER] {
        world.add_client(port, 1);
        world.current_client = port;
        world.call(Request::OpenSession { is_caching: true }).unwrap();
    }
    world.current_client = CLIENT;
    let ino = world.create("a", false);
    (world, ino)
}

/// Like [`two_caching_sessions`], but with a new leader that does not know the delegations yet.
/// Also returns the time of the election.
fn failover_with_delegations(seed: u64) -> (World, InodeId, Time) {
    let (mut world, ino) = two_caching_sessions(seed);
    world.replace_leader();
    let started = world.now;
    (world, ino, started)
}

/// Changes the file's mode and returns the completion time.
fn chmod(world: &mut World, ino: InodeId) -> Time {
    let set = dfs_proto::wire::namespace::SetAttributes { mode: Some(0o600), ..Default::default() };
    world.op(Op::SetAttributes { ino, set, required_owner: None }).unwrap();
    world.now
}

/// Renews the current client's session. Returns its delegation generation (a counter that advances
/// when the session loses all its delegations), or 0 if no lease was granted.
fn renew(world: &mut World) -> u64 {
    match world.call(renewal(1)).unwrap() {
        Response::Renewed { era, .. } => era,
        other => panic!("{other:?}"),
    }
}

#[test]
fn mutation_waits_for_reclaim_or_lease_expiry() {
    // The other session never reclaims, so the chmod waits for its lease to expire.
    let (mut world, ino, started) = failover_with_delegations(31);
    let done = chmod(&mut world, ino);
    assert!(done.since(started) >= limits::SESSION_LEASE, "{:?}", done.since(started));
    world.current_client = OTHER;
    assert_eq!(
        (renew(&mut world), renew(&mut world)),
        (0, 2),
        "the expired session must get no lease at first, and then a new generation"
    );
    world.reclaim(0, &[], &[(ino, Delegation::READ)]);
    world.current_client = CLIENT;
    let before = world.now;
    let done = chmod(&mut world, ino);
    assert!(
        done.since(before) < Duration::from_millis(100) && world.recalls.is_empty(),
        "a late reclaim does not restore delegations"
    );

    // The other session reclaims a different inode, so the chmod does not wait.
    let (mut world, ino, started) = failover_with_delegations(32);
    world.current_client = OTHER;
    assert_eq!(renew(&mut world), 0, "no lease before the reclaim");
    world.reclaim(1, &[], &[]);
    assert_eq!(renew(&mut world), 0, "a reclaim for the previous term may be incomplete");
    world.reclaim(0, &[], &[(InodeId(999), Delegation::READ)]);
    assert_eq!(renew(&mut world), 1);
    world.current_client = CLIENT;
    assert!(chmod(&mut world, ino).since(started) < Duration::from_secs(3));

    // The other session reclaims this inode, so its delegation is recalled.
    let (mut world, ino, _) = failover_with_delegations(33);
    world.current_client = OTHER;
    world.reclaim(0, &[], &[(ino, Delegation::READ)]);
    let leader = world.leader().unwrap();
    let set = dfs_proto::wire::namespace::SetAttributes { mode: Some(0o600), ..Default::default() };
    world.current_client = CLIENT;
    let request = world.request(Op::SetAttributes { ino, set, required_owner: None });
    assert_eq!(
        world.call_node(leader, request.clone(), Bytes::new()).map_err(|failure| failure.status),
        Err(Status::TimedOut)
    );
    let &(port, term, number) = world.recalls.first().expect("a recall was sent");
    assert_eq!(port, OTHER);
    world.current_client = OTHER;
    world.call(Request::Recalled { term, number }).unwrap();
    world.current_client = CLIENT;
    assert!(matches!(world.call(request), Ok(Response::OpReply { .. })));
}

/// The other session died with the old leader and never reclaims.
#[test]
fn dead_session_blocks_only_inodes_it_may_cache() {
    let (mut world, shared) = two_caching_sessions(38);
    let write_delegated = world.create("b", false);
    assert!(matches!(
        world.op(Op::AcquireWrite { ino: write_delegated }),
        Ok(OpReply::WriteDelegation { granted: true, .. })
    ));
    let create_delegated =
        |world: &mut World, directory: InodeId, text: &str, new_kind: NewKind| {
            let mut op = create(text, false);
            if let Op::Create { parent, kind, acquire_write, .. } = &mut op {
                (*parent, *kind, *acquire_write) = (directory, new_kind, true);
            }
            match world.op(op).unwrap() {
                OpReply::Entry { attributes, write_granted: true, .. } => attributes.ino,
                other => panic!("{other:?}"),
            }
        };
    let directory = create_delegated(&mut world, ROOT, "own", NewKind::Directory);
    world.replace_leader();
    let started = world.now;
    chmod(&mut world, write_delegated);
    // The first create does not wait, because the dead session cannot have cached a directory that
    // is delegated to `CLIENT`. That create ends the delegation, but no other session reads the
    // directory afterward, so the second create does not wait either.
    let new = create_delegated(&mut world, directory, "x", NewKind::File);
    create_delegated(&mut world, directory, "y", NewKind::File);
    world.op(Op::ReturnWrite { ino: new }).unwrap();
    let done = chmod(&mut world, new);
    assert!(done.since(started) < Duration::from_secs(1), "{:?}", done.since(started));
    let done = chmod(&mut world, shared);
    assert!(
        done.since(started) >= limits::SESSION_LEASE,
        "changing a file that the dead session may cache must wait for its lease"
    );
}

#[test]
fn write_delegation_survives_failover() {
    let (mut world, ino) = two_caching_sessions(34);
    assert!(matches!(
        world.op(Op::AcquireWrite { ino }),
        Ok(OpReply::WriteDelegation { granted: true, .. })
    ));
    world.replace_leader();
    renew(&mut world);
    // Another session's query recalls the delegation immediately, without waiting for a reclaim.
    world.current_client = OTHER;
    let leader = world.leader().unwrap();
    let read = Request::Query(Query::Attributes { ino });
    assert_eq!(
        world.call_node(leader, read.clone(), Bytes::new()).map_err(|failure| failure.status),
        Err(Status::TimedOut)
    );
    let &(port, term, number) = world.recalls.first().expect("a recall was sent");
    assert_eq!(port, CLIENT);
    world.current_client = CLIENT;
    world.op(Op::ReturnWrite { ino }).unwrap();
    world.call(Request::Recalled { term, number }).unwrap();
    world.current_client = OTHER;
    assert!(matches!(world.call(read), Ok(Response::QueryReply { .. })));
}

/// The old leader's last log entry creates and opens a file. The session has since closed the file,
/// so its reclaim omits it. The new leader applies the create only after the failover, and must not
/// conclude that the file is still open.
#[test]
fn file_closed_before_failover_is_freed_on_unlink() {
    let (mut world, _) = two_caching_sessions(39);
    let ino = world.create("closed", true);
    world.replace_leader();
    for port in [OTHER, CLIENT] {
        world.current_client = port;
        world.reclaim(0, &[], &[]);
    }
    world.op(Op::Unlink { parent: ROOT, name: name("closed") }).unwrap();
    world.run_until("the inode is freed", |world| !world.exists(ino));
}

/// Another client unlinks the file before the creator has received its reply.
#[test]
fn retried_create_keeps_unlinked_file_open() {
    let (mut world, _) = two_caching_sessions(40);
    let request = world.request(create("new", true));
    world.call(request.clone()).unwrap();
    let ino = world.lookup("new").unwrap();
    world.replace_leader();
    for port in [CLIENT, OTHER] {
        world.current_client = port;
        world.reclaim(0, &[], &[]);
    }
    world.op(Op::Unlink { parent: ROOT, name: name("new") }).unwrap();
    world.run(4 * limits::REAP_GRACE);
    world.current_client = CLIENT;
    world.call(request).unwrap();
    // The next operation acknowledges the reply.
    world.create("next", false);
    world.run(2 * limits::REAP_GRACE);
    assert!(world.exists(ino));
    world.query(Query::Release { ino, sequence: 1 }).unwrap();
    world.run_until("the inode is freed", |world| !world.exists(ino));
}

/// The client retries because the old leader died before replying. The operation is the last log
/// entry, which the followers have stored but not applied.
#[test]
fn new_leader_replies_to_logged_operation() {
    let (mut world, _) = two_caching_sessions(36);
    // Connect the client to every node.
    for node in 1..=3 {
        world.call_node(node, Request::Map { known: Epoch(0) }, Bytes::new()).unwrap();
    }
    let request = world.request(create("b", false));
    let first = world.call(request.clone()).unwrap();
    world.replace_leader();
    let leader = world.leader().unwrap();
    let (second, _) = world.call_node(leader, request, Bytes::new()).expect("a timely response");
    let outcomes = [first, second].map(|response| match response {
        Response::OpReply { replied, .. } => replied,
        other => panic!("{other:?}"),
    });
    assert_eq!(outcomes[0], outcomes[1]);
}

/// The leader has proposed revoking an unresponsive session's delegation or lock, which another
/// session needs. The followers are unreachable, so the revocation cannot commit yet, but the
/// leader briefly keeps serving renewals. It must not grant the session a new lease, because other
/// sessions may write the file as soon as the revocation is applied.
#[test]
fn no_lease_while_revocation_is_pending() {
    for has_lock in [false, true] {
        let (mut world, ino) = two_caching_sessions(37);
        world.call(Request::SetRevokeDelay(4000)).unwrap();
        let exclusive = lock(ino, 0, Some(LockMode::Exclusive));
        let (taken, wanted) = if has_lock {
            (exclusive.clone(), world.request(exclusive))
        } else {
            (Op::AcquireWrite { ino }, Request::Query(Query::Attributes { ino }))
        };
        let replied = world.op(taken).unwrap();
        assert!(matches!(
            replied,
            OpReply::WriteDelegation { granted: true, .. } | OpReply::Lock(LockOutcome::Granted)
        ));
        world.run(limits::SESSION_LEASE + Duration::from_secs(1));
        let leader = world.leader().unwrap();
        let others: Vec<u16> = (1..=3).filter(|&port| port != leader).collect();
        world.kill(others[0]);
        world.paused = Some(others[1]);
        world.send(OTHER, leader, wanted, Bytes::new());
        world.run(Duration::from_millis(10));
        for _ in 0..3 {
            assert_eq!(renew(&mut world), 0, "has_lock: {has_lock}");
            world.run(Duration::from_millis(5));
        }
        world.paused = None;
        let silent = SessionId(SESSION + 1);
        let is_revoked = |world: &World| world.node(leader).namespace().is_suspended(silent);
        assert!(!is_revoked(&world), "the revocation is not committed yet");
        world.run_until("the revocation", is_revoked);
        assert!(matches!(world.call(renewal(1)), Ok(Response::Suspended(_))));
    }
}

/// Locks or unlocks one byte of the file.
fn lock(ino: InodeId, byte: u64, mode: Option<LockMode>) -> Op {
    let kind = LockKind::Fcntl;
    let range = LockRange { first: byte, last: byte };
    let lock = SetLock { kind, key: 1, range, mode, wait: LockWait::UnlessDeadlock, pid: 1 };
    Op::SetLock { ino, lock }
}

/// The old leader's last entry is an unlock, which the followers have stored but not applied.
#[test]
fn released_lock_causes_no_false_deadlock() {
    let (mut world, ino) = two_caching_sessions(35);
    let exclusive = Some(LockMode::Exclusive);
    for (port, byte) in [(CLIENT, 0), (OTHER, 1)] {
        world.current_client = port;
        let granted = OpReply::Lock(LockOutcome::Granted);
        assert_eq!(world.op(lock(ino, byte, exclusive)), Ok(granted));
        // Connect the client to every node.
        for node in 1..=3 {
            world.call_node(node, Request::Map { known: Epoch(0) }, Bytes::new()).unwrap();
        }
    }
    world.op(lock(ino, 1, None)).unwrap();
    world.replace_leader();
    // Each session requests the other's byte before the new leader has applied anything.
    let leader = world.leader().unwrap();
    let tickets = [(CLIENT, 1), (OTHER, 0)].map(|(port, byte)| {
        let request = world.request(lock(ino, byte, exclusive));
        (port, world.send(port, leader, request, Bytes::new()))
    });
    let outcomes = tickets.map(|(port, ticket)| match world.response(port, ticket) {
        Ok((Response::OpReply { replied: OpReply::Lock(outcome), .. }, _)) => outcome,
        other => panic!("{other:?}"),
    });
    assert_eq!(outcomes, [LockOutcome::Granted, LockOutcome::Refused]);
}
