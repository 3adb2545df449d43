//! Tests `fcntl` and `flock` locks: conflicts, limits, cleanup and Raft snapshots.

use dfs_proto::level::Level;
use dfs_proto::posix::locks::{LockKind, LockMode, LockOwner, LockRange};

use super::*;

fn lock(kind: LockKind, key: u64, range: (u64, u64), mode: Option<LockMode>) -> SetLock {
    let range = LockRange { first: range.0, last: range.1 };
    SetLock { kind, key, range, mode, wait: LockWait::Never, pid: 1 }
}

/// Sets a lock as the session `OTHER`.
fn lock_as_other(world: &mut World, ino: InodeId, lock: SetLock) -> Result<OpReply, Status> {
    world.op_of(OTHER, Op::SetLock { ino, lock })
}

fn unlocked_inodes(world: &mut World) -> Vec<InodeId> {
    let unlocked_inodes =
        |effect| if let Effect::Unlocked(ino) = effect { Some(ino) } else { None };
    world.namespace.drain_effects().into_iter().filter_map(unlocked_inodes).collect()
}

const GRANTED: Result<OpReply, Status> = Ok(OpReply::Lock(LockOutcome::Granted));
const REFUSED: Result<OpReply, Status> = Ok(OpReply::Lock(LockOutcome::Refused));
const EXCLUSIVE: Option<LockMode> = Some(LockMode::Exclusive);
const SHARED: Option<LockMode> = Some(LockMode::Shared);
const WHOLE: (u64, u64) = (0, LockRange::LAST);

#[test]
fn locks_conflict_only_within_one_kind() {
    let mut world = World::new();
    world.apply(Command::OpenSession { session: OTHER, is_caching: false }).unwrap();
    let ino = world.file("f");
    let mut set = |lock| world.op(Op::SetLock { ino, lock });
    assert_eq!(set(lock(LockKind::Fcntl, 1, (0, 9), EXCLUSIVE)), GRANTED);
    assert_eq!(set(lock(LockKind::Fcntl, 2, (9, 9), SHARED)), REFUSED);
    assert_eq!(set(lock(LockKind::Fcntl, 2, (10, 10), EXCLUSIVE)), GRANTED);
    assert_eq!(set(lock(LockKind::Flock, 2, WHOLE, EXCLUSIVE)), GRANTED);
    assert_eq!(
        set(lock(LockKind::Flock, 3, (0, 5), EXCLUSIVE)),
        Err(Status::InvalidArgument),
        "a flock has no range"
    );
    assert_eq!(
        lock_as_other(&mut world, ino, lock(LockKind::Fcntl, 1, (5, 5), EXCLUSIVE)),
        REFUSED,
        "the same key in another session is a different lock owner"
    );
    let conflict = world.namespace.test_lock(
        ino,
        LockOwner { kind: LockKind::Fcntl, session: OTHER, key: 1 },
        LockRange::WHOLE,
        SHARED,
    );
    assert_eq!(
        conflict,
        Ok(QueryReply::Lock(Some((LockRange { first: 0, last: 9 }, LockMode::Exclusive, 1))))
    );
    unlocked_inodes(&mut world);
    assert_eq!(
        world.op(Op::SetLock { ino, lock: lock(LockKind::Fcntl, 1, (5, 5), None) }),
        Ok(OpReply::Done)
    );
    assert_eq!(unlocked_inodes(&mut world), vec![ino]);
    assert_eq!(
        lock_as_other(&mut world, ino, lock(LockKind::Fcntl, 1, (5, 5), EXCLUSIVE)),
        GRANTED
    );
    assert_eq!(
        world.op(Op::SetLock { ino: InodeId(999), lock: lock(LockKind::Fcntl, 1, (5, 5), None) }),
        Err(Status::Stale)
    );
    world.namespace.check_invariants();
}

#[test]
fn failed_upgrade_drops_flock_but_keeps_fcntl_lock() {
    let mut world = World::new();
    let ino = world.file("f");
    for kind in [LockKind::Flock, LockKind::Fcntl] {
        for key in [1, 2] {
            assert_eq!(
                world.op(Op::SetLock { ino, lock: lock(kind, key, WHOLE, SHARED) }),
                GRANTED
            );
        }
        assert_eq!(world.op(Op::SetLock { ino, lock: lock(kind, 1, WHOLE, EXCLUSIVE) }), REFUSED);
        assert_eq!(world.repeat(), REFUSED, "a repeated request changes nothing");
        let second = world.op(Op::SetLock { ino, lock: lock(kind, 2, WHOLE, EXCLUSIVE) });
        assert_eq!(
            second,
            if kind == LockKind::Flock { GRANTED } else { REFUSED },
            "as on Linux, owner 1's failed upgrade releases its lock only with flock"
        );
    }
    world.namespace.check_invariants();
}

#[test]
fn locks_are_freed_with_session_or_inode() {
    let mut world = World::new();
    world.apply(Command::OpenSession { session: OTHER, is_caching: false }).unwrap();
    let inos: Vec<InodeId> = (0..1500).map(|number| world.file(&format!("f{number}"))).collect();
    for &ino in &inos {
        assert_eq!(
            world.op(Op::SetLock { ino, lock: lock(LockKind::Flock, 1, WHOLE, EXCLUSIVE) }),
            GRANTED
        );
    }
    let unlinked = inos[3];
    world.op(Op::Unlink { parent: ROOT, name: Name::new("f3").unwrap() }).unwrap();
    world.apply(Command::Reap { inos: vec![unlinked] }).unwrap();
    world.namespace.check_invariants();

    unlocked_inodes(&mut world);
    world.apply(Command::ExpireSession { session: SESSION }).unwrap();
    assert_eq!(
        lock_as_other(&mut world, inos[0], lock(LockKind::Flock, 1, WHOLE, SHARED)),
        REFUSED,
        "an expired session keeps its locks until it is evicted"
    );
    world.apply(Command::EvictSession { session: SESSION }).unwrap();
    let first = unlocked_inodes(&mut world);
    assert!(
        first.len() < inos.len() && first.len() >= 512,
        "one command unlocked {} inodes",
        first.len()
    );
    assert_eq!(
        lock_as_other(&mut world, inos[1499], lock(LockKind::Flock, 1, WHOLE, EXCLUSIVE)),
        GRANTED,
        "an ended session's locks stop blocking others even before they are removed"
    );
    world.namespace.check_invariants();
    while let Some(session) = {
        let mut left = world.namespace.sessions_to_unlock();
        left.next()
    } {
        world.apply(Command::DropLocks { session }).unwrap();
    }
    world.namespace.check_invariants();
    let owner = LockOwner { kind: LockKind::Flock, session: OTHER, key: 1 };
    assert!(
        world.namespace.has_lock(inos[1499], owner),
        "the cleanup must keep the other session's lock"
    );
    world.apply(Command::DropLocks { session: OTHER }).unwrap();
    assert!(world.namespace.has_lock(inos[1499], owner), "a live session keeps its locks");
}

#[test]
fn locks_have_a_higher_metadata_limit_than_files() {
    let mut world = World::new();
    let ino = world.file("f");
    for n in 0..100 {
        world.file(&format!("f{n}"));
    }
    let used = world.namespace.usage().namespace_bytes;
    for (namespace_bytes_max, expected) in
        [(used / 2, Err(Status::NoLocks)), (used / 25 * 16, GRANTED)]
    {
        let limits = SpaceLimits { namespace_bytes_max, ..SpaceLimits::default() };
        world.apply(Command::SetLimits(limits)).unwrap();
        assert_eq!(world.namespace.check_change_limit(), Err(Status::NoSpace));
        let lock = lock(LockKind::Flock, 1, WHOLE, SHARED);
        assert_eq!(world.op(Op::SetLock { ino, lock }), expected);
    }
}

#[test]
fn locks_per_inode_are_limited() {
    let mut world = World::new();
    let ino = world.file("f");
    let mut at = |first: u64, mode| {
        world.op(Op::SetLock { ino, lock: lock(LockKind::Fcntl, 1, (first, first), mode) })
    };
    for number in 0..limits::LOCKS_PER_INODE_MAX as u64 {
        assert_eq!(at(2 * number, EXCLUSIVE), GRANTED);
    }
    assert_eq!(at(2 * limits::LOCKS_PER_INODE_MAX as u64, EXCLUSIVE), Err(Status::NoLocks));
    assert_eq!(at(0, None), Ok(OpReply::Done));
    assert_eq!(at(2 * limits::LOCKS_PER_INODE_MAX as u64, EXCLUSIVE), GRANTED);
    world.namespace.check_invariants();
}

#[test]
fn raft_snapshot_ignores_concurrent_lock_changes() {
    let mut world = World::new();
    let inos: Vec<InodeId> = (0..5).map(|number| world.file(&format!("f{number}"))).collect();
    for &ino in &inos {
        world.op(Op::SetLock { ino, lock: lock(LockKind::Fcntl, 1, (3, 7), SHARED) }).unwrap();
    }
    let hash = world.namespace.state_hash();
    world.namespace.begin_snapshot();
    let mut loader = SnapshotLoader::new(Level::OWN);
    // While the Raft snapshot is streamed, change locks both before and after its cursor.
    let mut round = 0;
    while let Some((slice, _)) = world.namespace.next_snapshot_slice(200) {
        loader.push(&slice).unwrap();
        let mode = [None, EXCLUSIVE][round % 2];
        world
            .op(Op::SetLock { ino: inos[round % 5], lock: lock(LockKind::Fcntl, 1, (3, 7), mode) })
            .unwrap();
        round += 1;
    }
    assert!(round > 5);
    let loaded = loader.finish().unwrap();
    assert_eq!(loaded.state_hash(), hash);
    loaded.check_invariants();
    assert!(inos.iter().all(|&ino| {
        loaded.has_lock(ino, LockOwner { kind: LockKind::Fcntl, session: SESSION, key: 1 })
    }));
}
