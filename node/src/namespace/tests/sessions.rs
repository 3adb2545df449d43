//! Tests sessions and their reply cache, which makes each request execute exactly once.

use super::*;

#[test]
fn duplicate_request_gets_cached_outcome() {
    let mut world = World::new();
    let new_inode = world.create(ROOT, "a", NewKind::File).unwrap();
    let hash = world.namespace.tables_hash();
    assert_eq!(
        world.repeat(),
        Ok(OpReply::Entry { attributes: new_inode, created: true, write_granted: false })
    );
    assert_eq!(world.namespace.tables_hash(), hash, "the repeated request changed nothing");
    // Errors are cached too: the retry fails although the name no longer exists.
    assert_eq!(world.create(ROOT, "a", NewKind::File), Err(Status::Exists));
    let refused = world.last_request.clone().unwrap();
    world.unlink("a").unwrap();
    assert_eq!(world.apply(refused.clone()), Err(Status::Exists));
    // An acknowledged outcome is dropped, but a delayed duplicate still changes nothing.
    world.progress(world.number + 1, 1);
    assert_eq!(world.namespace.outcome(SESSION, RequestNumber(1)), None);
    assert_eq!(world.apply(refused), Err(Status::TooOld));
    world.namespace.check_invariants();
}

#[test]
fn transient_error_is_not_cached() {
    let mut world = World::new();
    let ino = world.file("a");
    world.open(OTHER);
    world.namespace.acquire(OTHER, ino).unwrap();
    let range = dfs_proto::posix::locks::LockRange::WHOLE;
    let mode = Some(dfs_proto::posix::locks::LockMode::Shared);
    let kind = dfs_proto::posix::locks::LockKind::Flock;
    let lock = SetLock { kind, key: 1, range, mode, wait: LockWait::Never, pid: 1 };
    assert_eq!(world.op(Op::SetLock { ino, lock }), Err(Status::Busy));
    assert_eq!(world.namespace.outcome(SESSION, RequestNumber(world.number)), None);
    world.namespace.return_delegation(OTHER, ino).unwrap();
    assert_eq!(world.repeat(), Ok(OpReply::Lock(LockOutcome::Granted)));
    world.namespace.check_invariants();
}

/// After an append is rejected for too few replicas, the client uploads one more replica and
/// retries under a new request number. A delayed duplicate of the first attempt must not append the
/// data again.
#[test]
fn duplicate_of_rejected_append_is_not_applied() {
    let mut world = World::new();
    let ino = world.file("a");
    let append = |receipts: &[u64]| {
        let claim = claim(1, 1, receipts);
        let patches = vec![chunk_patch(WriteAt::End, &claim)];
        Op::Write { ino, patches, chunks: vec![claim], kill_privileges: false }
    };
    assert_eq!(world.op(append(&[1])), Err(Status::MissingReceipts));
    let first = world.last_request.clone().unwrap();
    world.op(append(&[1, 2])).unwrap();
    assert_eq!(world.apply(first), Err(Status::MissingReceipts));
    assert_eq!(world.attributes(ino).size, 1000);
    world.namespace.check_invariants();
}

#[test]
fn commit_caches_outcome_per_file() {
    let mut world = World::new();
    let [first, foreign, last] = ["a", "b", "c"].map(|text| world.file(text));
    for ino in [first, last] {
        world.op(Op::AcquireWrite { ino }).unwrap();
    }
    let start = WriteAt::Offset(0);
    let small = |ino, bytes: &[u8]| commit_of(ino, vec![inline_patch(start, bytes)], Vec::new());
    let claim = claim(1, 1, &[1]);
    let commits = vec![
        small(first, b"first"),
        small(foreign, b"foreign"),
        small(InodeId(999), b"gone"),
        commit_of(last, vec![chunk_patch(start, &claim)], vec![claim]),
        WritebackCommit { returns_delegation: true, ..small(last, b"last") },
    ];
    let lost = Status::RightLost;
    let stale = Status::Stale;
    let missing = Status::MissingReceipts;
    let outcomes = vec![Ok(()), Err(lost), Err(stale), Err(missing), Ok(())];
    assert_eq!(world.commit(commits), outcomes);
    assert_eq!([first, foreign, last].map(|ino| world.attributes(ino).size), [5, 0, 4]);
    assert_eq!([first, last].map(|ino| world.namespace.writer(ino)), [Some(SESSION), None]);
    // With node 2 dead, one replica would be enough. A duplicate request must still get the cached
    // errors: the client resends rejected writes under a new request number, so they could
    // otherwise be applied twice.
    world.apply(Command::MarkDead { node: NodeId(2) }).unwrap();
    let hash = world.namespace.tables_hash();
    assert_eq!(world.repeat(), Ok(OpReply::Committed { outcomes, attributes: Vec::new() }));
    assert_eq!(world.namespace.tables_hash(), hash);
    world.namespace.check_invariants();
}

#[test]
fn requests_outside_window_are_rejected() {
    let mut world = World::new();
    let mut request = |number| {
        world.apply(Command::Request {
            session: SESSION,
            number: RequestNumber(number),
            answered_below: RequestNumber(1),
            oldest_open_upload: 1,
            op: Op::Unlink { parent: ROOT, name: name("x") },
        })
    };
    assert_eq!(request(limits::SESSION_WINDOW), Err(Status::NotFound));
    assert_eq!(request(limits::SESSION_WINDOW + 1), Err(Status::Busy));
    assert_eq!(request(u64::MAX), Err(Status::Busy));
    assert_eq!(request(0), Err(Status::TooOld));
}

#[test]
fn unacknowledged_outcomes_are_bounded() {
    let mut world = World::new();
    let request = |session, number| Command::Request {
        session: SessionId(session),
        number: RequestNumber(number),
        answered_below: RequestNumber(1),
        oldest_open_upload: 1,
        op: Op::ReturnWrite { ino: ROOT },
    };
    // Sends requests until one is rejected. Returns the number accepted.
    let mut fill = |session, first: u64| {
        world.open(SessionId(session));
        (first..).take_while(|&number| world.apply(request(session, number)).is_ok()).count()
    };
    let window = limits::SESSION_WINDOW as usize;
    assert!((100..164).all(|session| fill(session, 1) == window));
    assert_eq!(fill(164, 2), 16, "once the reply cache is half full, each session gets 16 entries");
    assert_eq!(
        world.apply(request(164, 1)),
        Ok(OpReply::Done),
        "a session's oldest unanswered request is always accepted"
    );
    assert_eq!(world.apply(request(164, 18)), Err(Status::Busy));
}

#[test]
fn evicted_session_cannot_be_reopened() {
    let mut world = World::new();
    assert_eq!(world.apply(Command::EvictSession { session: SESSION }), Err(Status::Conflict));
    world.apply(Command::ExpireSession { session: SESSION }).unwrap();
    assert_eq!(world.namespace.session(SESSION).unwrap().state, SessionState::Expired);
    world.file("a");
    assert_eq!(
        world.namespace.session(SESSION).unwrap().state,
        SessionState::Open,
        "a request revives the session"
    );
    world.apply(Command::ExpireSession { session: SESSION }).unwrap();
    world.apply(Command::EvictSession { session: SESSION }).unwrap();
    assert_eq!(world.unlink("a"), Err(Status::SessionGone));
    assert_eq!(
        world.apply(Command::OpenSession { session: SESSION, is_caching: true }),
        Err(Status::SessionGone)
    );
    world.namespace.check_invariants();
}

#[test]
fn extreme_request_numbers_leak_no_outcomes() {
    let mut world = World::new();
    let request = |number: u64, answered_below: u64| Command::Request {
        session: SESSION,
        number: RequestNumber(number),
        answered_below: RequestNumber(answered_below),
        oldest_open_upload: u64::MAX,
        op: Op::SetReservation { bytes: 0, numbers: 0 },
    };
    let last = u64::MAX;
    assert_eq!(world.apply(request(last, last - 1)), Err(Status::InvalidArgument));
    world.apply(request(last - 1, last - 1)).unwrap();
    assert_eq!(world.apply(request(last - 1, last)), Err(Status::TooOld));
    world.apply(Command::EndSession { session: SESSION }).unwrap();
    assert!(world.namespace.outcome(SESSION, RequestNumber(last - 1)).is_none());
    world.namespace.check_invariants();
}

#[test]
fn suspension_lasts_until_the_client_knows_of_every_revocation() {
    let mut world = World::new();
    let files = ["a", "b"].map(|name| world.file(name));
    files.iter().for_each(|&ino| _ = world.op(Op::AcquireWrite { ino }).unwrap());
    let [first, second] = files.map(|ino| {
        assert_eq!(world.namespace.writer(ino), Some(SESSION));
        world.apply(Command::Revoke { session: SESSION, inos: vec![ino, ROOT] }).unwrap();
        world.namespace.suspension(SESSION).unwrap()
    });
    assert_eq!(second.revoked, files);
    assert_eq!(
        world.apply(Command::Resume { session: SESSION, index: first.index }),
        Err(Status::Conflict)
    );
    assert_eq!(world.op(Op::AcquireWrite { ino: files[0] }), Err(crate::namespace::SUSPENDED));
    world.apply(Command::Resume { session: SESSION, index: second.index }).unwrap();
    world.op(Op::AcquireWrite { ino: files[0] }).unwrap();
}

/// A leader of 0.8.0 logs an older client's request at level 30.
#[test]
fn only_clients_of_level_31_keep_paths_open() {
    let mut world = World::new();
    for (number, level) in [(20, Level::new(30)), (21, Level::OWN)] {
        let ino = world.directory(ROOT, &number.to_string());
        let command = Command::Request {
            session: SESSION,
            number: RequestNumber(number),
            answered_below: RequestNumber(1),
            oldest_open_upload: 1,
            op: Op::AcquireWrite { ino },
        };
        world.apply_at(level, command).unwrap();

        assert_eq!(world.namespace.writer(ino), Some(SESSION));
        assert_eq!(world.namespace.keeps_paths_open(ino), level == Level::OWN);
    }
}

#[test]
fn exclusive_store_claim_excludes_others_from_level_32() {
    use dfs_proto::wire::store_claims::StoreClaim;

    let mut world = World::at_oldest_level();
    let other = SessionId(SESSION.0 + 1);
    world.open(other);
    let claim_twice = |world: &mut World, name: &str| {
        let ino = world.file(name);
        let claim = Op::ClaimStores(StoreClaim { ino, number: 1 });
        world.op(Op::AcquireWrite { ino }).unwrap();
        world.op(claim.clone()).unwrap();
        assert_eq!(world.namespace.exclusive_claimant(ino), Some(SESSION));
        world.op_of(other, claim).map(drop)
    };

    assert_eq!(claim_twice(&mut world, "a"), Ok(()), "as a node of 0.8.0 applies it");
    world.raise_level();
    assert_eq!(claim_twice(&mut world, "b"), Err(Status::Busy));
}
