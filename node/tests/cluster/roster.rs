//! What the leader tells operators about sessions, their locks and their conflicts.

use std::time::Duration;

use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::types::InodeId;
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{LockOutcome, LockWait, Op, OpReply, SetLock};
use dfs_proto::wire::sessions::{ClientDescription, SessionReport};

use super::world::{CLIENT, OTHER, World, renewal};

/// Lists the sessions as `OTHER`.
fn sessions(world: &mut World, ino: Option<InodeId>) -> Vec<SessionReport> {
    world.current_client = OTHER;
    let response = world.call(Request::Sessions(ino));
    world.current_client = CLIENT;
    let Ok(Response::Sessions(sessions)) = response else { panic!("{response:?}") };
    sessions
}

fn lock_byte(world: &mut World, ino: InodeId, offset: u64) -> OpReply {
    let lock = SetLock {
        kind: LockKind::Fcntl,
        key: 1,
        range: LockRange { first: offset, last: offset },
        mode: Some(LockMode::Exclusive),
        wait: LockWait::Never,
        pid: 42,
    };
    world.op(Op::SetLock { ino, lock }).unwrap()
}

#[test]
fn lists_sessions_with_descriptions_and_locks() {
    let mut world = World::three_nodes(34);
    let [locked, free] = ["locked", "free"].map(|name| world.create(name, false));
    // One more than roster::LISTED_LOCKS_MAX.
    for offset in 0..17 {
        assert_eq!(lock_byte(&mut world, locked, 2 * offset), OpReply::Lock(LockOutcome::Granted));
    }
    let description = ClientDescription { program: "job".into(), ..Default::default() };
    world.call(renewal(1)).unwrap();
    world.call(Request::Describe(Box::new(description.clone()))).unwrap();

    let [listed] = &sessions(&mut world, None)[..] else { panic!("expected one session") };
    assert!(listed.is_reachable);
    assert_eq!((listed.lock_count, listed.locks.len()), (17, 16));
    assert_eq!((listed.locks[0].path.as_str(), listed.locks[0].pid), ("/locked", Some(42)));
    let origin = listed.origin.as_ref().unwrap();
    assert_eq!((origin.level, &origin.description), (Level::OWN, &Some(description)));
    assert_eq!(sessions(&mut world, Some(locked))[0].locks.len(), 17);
    assert!(sessions(&mut world, Some(free)).is_empty());

    world.run(2 * limits::SESSION_LEASE);
    let [silent] = &sessions(&mut world, None)[..] else { panic!("expected one session") };
    assert!(!silent.is_reachable && silent.origin == listed.origin);
    world.call(Request::EndSession).unwrap();
    assert!(sessions(&mut world, None).is_empty());
}

#[test]
fn status_lists_contended_paths() {
    let mut world = World::three_nodes(36);
    let [wanted, own] = ["wanted", "own"].map(|name| world.create(name, false));
    let contended = |world: &World| {
        let paths = world.node(world.leader().unwrap()).report().findings.contended;
        paths.into_iter().map(|one| one.path).collect::<Vec<_>>()
    };
    lock_byte(&mut world, wanted, 0);
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    // Conflicts are reported for the last complete sampling period.
    for _ in 0..24 {
        world.current_client = CLIENT;
        world.call(renewal(1)).unwrap();
        lock_byte(&mut world, own, 0);
        world.current_client = OTHER;
        assert_eq!(lock_byte(&mut world, wanted, 0), OpReply::Lock(LockOutcome::Refused));
        world.run(Duration::from_millis(500));
    }
    assert_eq!(contended(&world), ["/wanted"]);
    world.run(Duration::from_secs(10));
    assert!(contended(&world).is_empty());
}
