//! Tests of file locks: local grants under a write delegation, publication on recall, blocking,
//! interrupts and lost replies.

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::wire::namespace::{LockWait, SetLock};

use super::writeback::{is_return_write, is_returning_commit, reported_recalls};
use super::*;

const OWNER: u64 = 3;
const EXCLUSIVE: Option<LockMode> = Some(LockMode::Exclusive);
const SHARED: Option<LockMode> = Some(LockMode::Shared);

fn lock(ino: InodeId, key: u64, mode: Option<LockMode>, wait: LockWait) -> Call {
    let kind = LockKind::Fcntl;
    let range = LockRange::WHOLE;
    let pid = 1;
    Call::Lock { ino, lock: SetLock { kind, key, range, mode, wait, pid } }
}

fn is_lock(request: &Request) -> bool {
    matches!(request, Request::Namespace { op: Op::SetLock { .. }, .. })
}

impl World {
    fn holds(&self, ino: InodeId, key: u64) -> bool {
        self.core.holds_lock(ino, LockKind::Fcntl, key)
    }
}

#[test]
fn unlock_without_lock_sends_nothing() {
    let mut world = World::new();
    world.call(lock(INO, OWNER, None, LockWait::Never)).unwrap();
    assert_eq!(world.count(is_lock), 0);
    world.call(lock(INO, OWNER, EXCLUSIVE, LockWait::Never)).unwrap();
    assert!(world.holds(INO, OWNER) && !world.holds(INO, OWNER + 1));
    world.call(lock(INO, OWNER, None, LockWait::Never)).unwrap();
    assert_eq!((world.count(is_lock), world.holds(INO, OWNER)), (2, false));
}

#[test]
fn conflicting_lock_fails_or_blocks() {
    let mut world = World::new();
    world.locked = 1;
    let refused = world.call(lock(INO, OWNER, EXCLUSIVE, LockWait::Never));
    assert_eq!(refused.err(), Some(Status::WouldBlock));
    world.locked = 1;
    let waits = world.submit(lock(INO, OWNER, EXCLUSIVE, LockWait::UnlessDeadlock));
    world.drain();
    assert!(!world.done.contains_key(&waits) && !world.holds(INO, OWNER));
    // The notification triggers a retry before the polling interval ends.
    world.notice(Notice::LockFree { ino: INO, kind: LockKind::Fcntl, key: OWNER });
    assert!(matches!(world.done.remove(&waits), Some(Ok(Reply::Done))));
    assert!(world.holds(INO, OWNER));
    world.locked = u32::MAX;
    let interrupted = world.submit(lock(INO, OWNER + 1, EXCLUSIVE, LockWait::UnlessDeadlock));
    world.drain();
    world.core.interrupt(world.now, interrupted);
    world.drain();
    assert_eq!(world.done.remove(&interrupted).unwrap().err(), Some(Status::Interrupted));
    world.core.check_invariants();
}

#[test]
fn interrupt_does_not_wait_for_unresponsive_leader() {
    let mut world = World::new();
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    let waits = world.submit(lock(INO, OWNER, EXCLUSIVE, LockWait::UnlessDeadlock));
    // The mount keeps reporting the signal while the process is blocked.
    for _ in 0..6 {
        world.core.interrupt(world.now, waits);
        world.drain();
        world.run_for(limits::SIGNAL_POLL_INTERVAL);
    }
    assert_eq!(
        world.done.remove(&waits).expect("the interrupted call must have completed").err(),
        Some(Status::Interrupted)
    );
    world.core.check_invariants();
}

#[test]
fn local_locks_are_published_before_delegation_return() {
    let (mut world, ino) = World::with_file();
    world.call(lock(ino, OWNER, EXCLUSIVE, LockWait::Never)).unwrap();
    assert!(world.holds(ino, OWNER));
    assert_eq!(world.count(is_lock), 0, "the lock is granted locally");
    world.held_replies = Some(Vec::new());
    world.recall_inode(1, ino);
    world.confirm_invalidations();
    assert_eq!((world.count(is_lock), world.count(is_return_write)), (1, 0));
    let another = world.submit(lock(ino, OWNER + 1, EXCLUSIVE, LockWait::Never));
    world.drain();
    assert!(!world.done.contains_key(&another), "the first lock must be published first");
    world.release_replies();
    assert_eq!(world.count(is_return_write) + world.count(is_returning_commit), 1);
    assert!(world.holds(ino, OWNER));
    world.wait(another).unwrap();
    assert_eq!(world.count(is_lock), 2);
}

#[test]
fn renewal_reports_recall_waiting_for_locks() {
    let (mut world, ino) = World::with_file();
    world.call(lock(ino, OWNER, EXCLUSIVE, LockWait::Never)).unwrap();
    world.held_replies = Some(Vec::new());
    world.recall_inode(7, ino);
    world.confirm_invalidations();
    world.run_for(limits::SESSION_RENEW_INTERVAL + Duration::from_millis(100));
    assert_eq!(
        reported_recalls(&world),
        [7],
        "renewals must list the recall, so that the leader allows it more time"
    );
}

#[test]
fn unlock_during_publication_does_not_leak() {
    let (mut world, ino) = World::with_file();
    world.call(lock(ino, OWNER, EXCLUSIVE, LockWait::Never)).unwrap();
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    world.recall_inode(1, ino);
    world.confirm_invalidations();
    let released = world.call(lock(ino, OWNER, None, LockWait::Never));
    assert_eq!(released.err(), Some(Status::TimedOut));
    world.nodes.iter_mut().for_each(|node| node.unresponsive = false);
    world.run_for(limits::OP_TIMEOUT);
    assert!(!world.holds(ino, OWNER), "the timed-out unlock must complete in the background");
    world.core.check_invariants();
}

#[test]
fn mass_unlock_on_exit_leaks_nothing() {
    let mut world = World::new();
    let files = || (0..limits::CLIENT_CALLS_MAX as u64 + 10).map(|n| InodeId(100 + n));
    for ino in files() {
        world.submit(lock(ino, OWNER, SHARED, LockWait::Never));
        world.drain();
    }
    assert!(files().all(|ino| world.holds(ino, OWNER)));
    // The kernel neither waits for these unlocks nor retries them.
    world.held_replies = Some(Vec::new());
    for ino in files() {
        world.submit(lock(ino, OWNER, None, LockWait::Never));
    }
    let query = world.submit(Call::Query(Query::Space));
    world.drain();
    world.release_replies();
    assert!(!files().any(|ino| world.holds(ino, OWNER)), "every lock must be released");
    assert!(
        matches!(world.done.get(&query), Some(Ok(_))),
        "unlocks must not crowd out other calls"
    );
    world.core.check_invariants();
}

#[test]
fn lock_with_lost_reply_is_released_before_next_request() {
    let mut world = World::new();
    world.replies_to_drop = u32::MAX;
    let lost = world.call(lock(INO, OWNER, EXCLUSIVE, LockWait::Never));
    assert_eq!(lost.err(), Some(Status::TimedOut));
    world.replies_to_drop = 0;
    world.call(lock(INO, OWNER, SHARED, LockWait::Never)).unwrap();
    let mode = |(_, request): &(usize, Request)| match request {
        Request::Namespace { op: Op::SetLock { lock, .. }, .. } => Some(lock.mode),
        _ => None,
    };
    let mut modes: Vec<_> = world.log.iter().filter_map(mode).collect();
    modes.dedup();
    assert_eq!(modes, [EXCLUSIVE, None, SHARED]);
    assert!(world.holds(INO, OWNER));
    world.core.check_invariants();
}

#[test]
fn uncertain_lock_is_restored_after_leader_outage() {
    let mut world = World::new();
    world.call(lock(INO, OWNER, EXCLUSIVE, LockWait::Never)).unwrap();
    // The cluster downgrades the lock, but the reply is lost.
    world.replies_to_drop = u32::MAX;
    let downgrade = world.submit(lock(INO, OWNER, SHARED, LockWait::Never));
    world.drain();
    world.run_for(limits::OP_TIMEOUT - Duration::from_millis(1));
    // The request that restores the lock times out without finding a leader.
    (world.replies_to_drop, world.refusals) = (0, vec![Status::NotLeader]);
    assert_eq!(world.wait(downgrade).err(), Some(Status::TimedOut));
    world.run_for(2 * limits::OP_TIMEOUT);
    assert!(world.refusals.is_empty());
    assert!(
        world.outcomes.last_key_value().unwrap().1.is_ok(),
        "the request that restores the lock must be retried"
    );
}

/// Threads of one process share a lock owner.
#[test]
fn interrupted_thread_does_not_release_other_threads_lock() {
    let mut world = World::new();
    // Whether the cluster has granted the first lock is unknown.
    world.replies_to_drop = u32::MAX;
    let waits = world.submit(lock(INO, OWNER, EXCLUSIVE, LockWait::UnlessDeadlock));
    world.drain();
    world.run_for(limits::OP_TIMEOUT);
    (world.replies_to_drop, world.held_replies) = (0, Some(Vec::new()));
    let locks = world.submit(lock(INO, OWNER, SHARED, LockWait::Never));
    world.drain();
    world.core.interrupt(world.now, waits);
    world.drain();
    assert_eq!(
        world.done.remove(&waits).expect("the interrupted call must have completed").err(),
        Some(Status::Interrupted)
    );
    assert!(!world.done.contains_key(&locks), "the second lock call still awaits its reply");
    world.release_replies();
    world.wait(locks).unwrap();
    world.run_for(limits::OP_TIMEOUT);
    assert!(world.holds(INO, OWNER));
    world.core.check_invariants();
}

#[test]
fn lost_session_still_reports_its_locks() {
    let (mut world, ino) = World::with_file();
    world.call(lock(INO, OWNER, EXCLUSIVE, LockWait::Never)).unwrap();
    world.call(lock(ino, OWNER, EXCLUSIVE, LockWait::Never)).unwrap();
    assert_eq!(world.count(is_lock), 1, "the second lock is granted locally");
    world.refusals.push(Status::SessionGone);
    assert_eq!(world.call(touch(INO)).err(), Some(Status::SessionGone));
    assert_eq!(world.events.last(), Some(&Event::SessionLost));
    // The mount needs this to tell the owners that their locks are lost.
    assert!(world.holds(INO, OWNER) && world.holds(ino, OWNER));
}
