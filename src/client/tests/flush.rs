//! Tests of flush, fsync and stat on dirty files: what each waits for, and how lost data is
//! reported.

use dfs_proto::wire::namespace::NewKind;

use super::metadata::stat;
use super::writeback::is_returning_commit;
use super::*;

/// A writeback client with one dirty file.
fn with_dirty_file() -> (World, InodeId) {
    let (mut world, ino) = World::with_file();
    world.call(write_to(ino, WriteAt::Offset(0), b"bytes")).unwrap();
    assert_eq!(world.core.dirty_files(), [ino]);
    (world, ino)
}

#[test]
fn flush_waits_for_earlier_writes() {
    let mut world = World::new();
    world.nodes[0].unresponsive = true;
    let write = world.submit(write_to(INO, WriteAt::End, b"x"));
    let flush = world.submit(Call::Flush);
    world.drain();
    assert!(!world.done.contains_key(&flush));
    world.nodes[0].unresponsive = false;
    world.wait(flush).unwrap();
    assert!(world.done.contains_key(&write));
}

#[test]
fn sync_waits_only_for_its_own_file() {
    let (mut world, ino) = with_dirty_file();
    // The reply to this change is lost, so the client retries a second later.
    world.replies_to_drop = 1;
    let change = world.submit(touch(INO));
    let sync = world.submit(Call::Sync { ino: INO });
    assert!(matches!(world.call(Call::Sync { ino }), Ok(Reply::Done)));
    assert!(!world.done.contains_key(&change) && !world.done.contains_key(&sync));
    assert!(matches!(world.wait(sync), Ok(Reply::Done)));
    assert!(world.done.contains_key(&change));
}

#[test]
fn sync_reports_data_loss_already_seen_by_other_call() {
    let (mut world, ino) = with_dirty_file();
    world.write_delegations.remove(&ino);
    assert_eq!(world.call(touch(ino)).err(), Some(Status::RightLost));
    assert!(matches!(world.call(Call::Sync { ino }), Err(Status::RightLost)));
    assert!(
        matches!(world.call(Call::Sync { ino }), Ok(Reply::Done)),
        "the data loss is reported only once"
    );
}

/// An unmount ends the session after the flush, which would lose anything still uncommitted.
#[test]
fn flush_commits_other_files_before_reporting_loss() {
    let (mut world, _) = with_dirty_file();
    let other = world.create_delegated(DIRECTORY, "other", NewKind::File);
    world.call(write_to(other, WriteAt::Offset(0), b"bytes")).unwrap();
    assert_eq!(world.core.dirty_files().len(), 2);
    // Refusals are popped last to first. The first file gets `RightLost` (its write delegation is
    // gone). The other file's commit is retried a little later.
    world.refusals = vec![Status::FreeingSpace, Status::RightLost];
    assert_eq!(world.call(Call::Flush).err(), Some(Status::RightLost));
    assert!(world.refusals.is_empty() && world.core.dirty_files().is_empty());
    assert_eq!(world.events.last(), Some(&Event::DataLost(Status::RightLost)));
    assert!(
        matches!(world.call(Call::Flush), Ok(Reply::Done)),
        "the data loss is reported only once"
    );
}

/// Calls `stat` while a commit that returns the write delegation is in flight, then delivers the
/// commit's reply. Returns the size that `stat` reports.
fn size_during_commit(world: &mut World, ino: InodeId) -> u64 {
    // Start just before the commit, because all other replies are held back too.
    world.run_for(limits::WRITEBACK_AGE - limits::FLUSH_ALIGNMENT);
    world.held_replies = Some(Vec::new());
    world.run_until(|world| world.count(is_returning_commit) > 0);
    let sent = world.now;
    let call = world.submit(stat(ino));
    world.drain();
    assert!(
        !world.done.contains_key(&call),
        "`stat` must wait, because the commit may have let other sessions write"
    );
    world.release_replies();
    let result = world.wait(call);
    assert_eq!(world.now, sent, "`stat` must complete as soon as the commit's reply arrives");
    match result {
        Ok(Reply::Query(QueryReply::Attributes(attributes))) => attributes.size,
        other => panic!("{other:?}"),
    }
}

/// The cluster may stay full for a long time, while the client keeps retrying the commit.
#[test]
fn stat_does_not_wait_for_refused_commit() {
    let (mut world, ino) = with_dirty_file();
    world.refusals = vec![Status::FreeingSpace; 100];
    assert_eq!(size_during_commit(&mut world, ino), 5);
    let refused = world.now;
    assert!(matches!(world.call(stat(ino)), Ok(Reply::Query(QueryReply::Attributes(attributes)))
        if attributes.size == 5));
    assert_eq!(world.now, refused);
}

#[test]
fn stat_succeeds_despite_data_loss() {
    let (mut world, ino) = with_dirty_file();
    world.write_delegations.remove(&ino);
    assert_eq!(size_during_commit(&mut world, ino), 0);
    assert!(matches!(world.call(Call::Sync { ino }), Err(Status::RightLost)));
}
