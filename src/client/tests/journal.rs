//! Tests of files created locally in a delegated directory: how their data is ordered with the
//! journal, and which kernel cache invalidations follow a batch.

use dfs_proto::wire::namespace::NewKind;

use super::data_path::wait_slowly;
use super::metadata::{name, rename, stat};
use super::writeback::committed_by;
use super::*;
use crate::cluster::Cluster;
use crate::environment::{Durability, Environment};
use crate::ids::{CallId, InvalidationId};
use crate::io::{Io, Phase};
use crate::metadata::delegations::Retention;

/// Writes at offset 0.
fn put(world: &mut World, ino: InodeId, bytes: impl AsRef<[u8]>) {
    world.call(write_to(ino, WriteAt::Offset(0), bytes)).unwrap();
}

/// A client with one delegated directory, whose renames do not wait.
fn with_delegated_directory() -> (World, InodeId) {
    let mut world = World::with_writeback();
    world
        .core
        .set_environment(Environment { durability: Durability::Buffered, ..Default::default() });
    let directory = world.create_delegated(DIRECTORY, "own", NewKind::Directory);
    (world, directory)
}

/// A client with a new file in a delegated directory. The file is open, has five dirty bytes, and
/// is unknown to the leader.
fn with_new_file() -> (World, InodeId) {
    let (mut world, directory) = with_delegated_directory();
    let ino = world.create_delegated(directory, "new", NewKind::File);
    put(&mut world, ino, b"bytes");
    assert!(!world.files.contains_key(&ino) && world.invalidated.is_empty());
    (world, ino)
}

/// The journal entry that each commit so far depended on, or 0 for none.
fn commit_dependencies(world: &World) -> Vec<u64> {
    let commits = world.log.iter().flat_map(|(_, request)| committed_by(request));
    commits.map(|commit| commit.after_step).collect()
}

#[test]
fn commit_is_pipelined_behind_create() {
    let (mut world, ino) = with_new_file();
    world.held_replies = Some(Vec::new());
    let sync = world.submit(Call::Sync { ino });
    world.drain();
    assert_eq!(commit_dependencies(&world), [1], "the commit is sent before the batch reply");
    // The fake leader grants no read delegation on the new file, so the kernel's cached inode must
    // be invalidated before the batch reply is processed.
    world.release_replies();
    assert!(!world.done.contains_key(&sync));
    world.confirm_invalidations();
    assert!(matches!(world.wait(sync), Ok(Reply::Done)));
    assert!(matches!(world.call(stat(ino)), Ok(Reply::Query(QueryReply::Attributes(attributes)))
            if attributes.size == 5));
}

#[test]
fn commit_that_overtakes_its_batch_is_resent() {
    let (mut world, ino) = with_new_file();
    // The leader accepts the batch only on the second attempt.
    world.overloaded = 1;
    let sync = world.submit(Call::Sync { ino });
    world.run_until(|world| !world.invalidated.is_empty());
    assert_eq!(commit_dependencies(&world), [1], "the retry waits for the batch reply");
    world.confirm_invalidations();
    assert!(matches!(world.wait(sync), Ok(Reply::Done)));
    assert_eq!((commit_dependencies(&world), world.files[&ino].size), (vec![1, 0], 5));
}

#[test]
fn commit_returning_delegation_waits_for_invalidation() {
    let (mut world, ino) = with_new_file();
    world.call(Call::Query(Query::Release { ino, sequence: 1 })).unwrap();
    let sync = world.submit(Call::Sync { ino });
    world.run_until(|world| !world.invalidated.is_empty());
    assert_eq!(commit_dependencies(&world), [0; 0]);
    world.confirm_invalidations();
    assert!(matches!(world.wait(sync), Ok(Reply::Done)));
    assert_eq!(commit_dependencies(&world), [0]);
    assert!(!world.write_delegations.contains(&ino));
}

impl World {
    /// Runs for `times` periods of `WRITEBACK_RETRY`, acknowledging invalidations after each.
    fn settle(&mut self, times: u32) {
        for _ in 0..times {
            self.run_for(limits::WRITEBACK_RETRY);
            self.confirm_invalidations();
        }
    }

    /// Creates a file with the given dirty data.
    fn put_new(&mut self, directory: InodeId, text: &str, bytes: impl AsRef<[u8]>) -> InodeId {
        let ino = self.create_delegated(directory, text, NewKind::File);
        put(self, ino, bytes);
        ino
    }

    fn size(&mut self, ino: InodeId) -> u64 {
        match self.call(stat(ino)) {
            Ok(Reply::Query(QueryReply::Attributes(attrs))) => attrs.size,
            other => panic!("{other:?}"),
        }
    }

    fn bytes_of(&mut self, ino: InodeId) -> Bytes {
        let range = ByteRange { offset: 0, length: 1 << 20 };
        match self.call(Call::Read { ino, range }) {
            Ok(Reply::Bytes(bytes)) => bytes,
            other => panic!("{other:?}"),
        }
    }
}

fn link(ino: InodeId, parent: InodeId, text: &str) -> Call {
    Call::Op(Op::Link { ino, parent, name: name(text) })
}

fn truncate(ino: InodeId) -> Call {
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    Call::Op(Op::SetAttributes { ino, set, required_owner: None })
}

/// Git writes each object this way.
#[test]
fn small_file_data_is_journaled_with_rename_or_link() {
    for is_linked in [true, false] {
        let (mut world, directory) = with_delegated_directory();
        let ino = world.put_new(directory, "old", b"bytes");
        world.held_replies = Some(Vec::new());
        let calls = match is_linked {
            true => {
                vec![
                    link(ino, directory, "new"),
                    Call::Op(Op::Unlink { parent: directory, name: name("old") }),
                ]
            }
            false => vec![rename(directory, "old", "new")],
        };
        for call in calls {
            world.call(call).expect("completes locally");
        }
        let renamed = Call::Query(Query::Lookup { parent: directory, name: name("new") });
        assert!(matches!(world.call(renamed), Ok(Reply::Query(QueryReply::Attributes(attrs)))
            if (attrs.ino, attrs.size, attrs.links) == (ino, 5, 1)));
        assert_eq!(world.bytes_of(ino), b"bytes"[..]);
        // Later writes are committed only after the journal entry is applied.
        world.call(write_to(ino, WriteAt::End, b" more")).unwrap();
        world.release_replies();
        world.settle(4);
        assert_eq!((world.size(ino), world.files[&ino].size), (10, 10));
        assert_eq!(world.bytes_of(ino), b"bytes more"[..]);
        assert!(world.core.dirty_files().is_empty());
    }
}

/// `rsync` replaces files this way.
#[test]
fn rename_of_medium_file_waits_only_for_upload() {
    let (mut world, directory) = with_delegated_directory();
    let bytes = random_bytes(100_000, 1);
    let ino = world.put_new(directory, "old", &bytes);
    world.call(Call::Query(Query::Release { ino, sequence: 1 })).unwrap();
    world.call(rename(directory, "old", "new")).unwrap();
    assert!(!world.files.contains_key(&ino), "the rename does not wait for the leader");
    assert_eq!(world.bytes_of(ino), bytes[..]);
    world.settle(4);
    assert_eq!((world.bytes_of(ino), world.files[&ino].size), (bytes.into(), 100_000));
    assert!(commit_dependencies(&world).is_empty() && world.core.dirty_files().is_empty());
    let session = &world.core.cluster.requests.session;
    assert_eq!(session.oldest_open_upload(), 2, "the upload is closed");
}

/// The uploaded chunk lacks the data written during the upload, so the rename cannot use it.
#[test]
fn file_growing_during_upload_is_committed_before_rename() {
    let (mut world, directory) = with_delegated_directory();
    let ino = world.put_new(directory, "old", random_bytes(100_000, 1));
    world.held_replies = Some(Vec::new());
    let renamed = world.submit(rename(directory, "old", "new"));
    world.drain();
    world.call(write_to(ino, WriteAt::End, b"more")).unwrap();
    world.release_replies();
    world.run_until(|world| !world.invalidated.is_empty() || world.done.contains_key(&renamed));
    world.confirm_invalidations();
    world.wait(renamed).unwrap();
    assert_eq!(world.files[&ino].size, 100_004);
    world.settle(4);
    assert_eq!(
        world.core.cluster.requests.session.oldest_open_upload(),
        3,
        "the unused upload and the commit's upload must both be closed"
    );
}

#[test]
fn large_file_is_committed_before_rename() {
    let (mut world, directory) = with_delegated_directory();
    let ino = world.put_new(directory, "large", random_bytes(limits::CHUNK_BYTES_MAX + 1, 1));
    world.call(Call::Query(Query::Release { ino, sequence: 1 })).unwrap();

    let renamed = world.submit(rename(directory, "large", "new"));
    world.run_until(|world| !world.invalidated.is_empty() || world.done.contains_key(&renamed));
    world.confirm_invalidations();
    world.wait(renamed).unwrap();
    assert!(world.files[&ino].size > 0 && world.core.dirty_files().is_empty());
}

/// A file's last commit normally returns its delegation. Here the data travels with the rename, so
/// there is no such commit.
#[test]
fn delegation_is_returned_after_rename_and_chmod() {
    let (mut world, directory) = with_delegated_directory();
    let ino = world.put_new(directory, "old", b"bytes");
    world.call(Call::Query(Query::Release { ino, sequence: 1 })).unwrap();
    world.held_replies = Some(Vec::new());
    world.call(rename(directory, "old", "new")).unwrap();
    world.run_for(Duration::from_millis(10));
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    world.call(Call::Op(Op::SetAttributes { ino, set, required_owner: None })).unwrap();
    world.release_replies();
    world.settle(4);
    assert!(!world.write_delegations.contains(&ino));
}

/// A refusal means that client and node disagree. The rename is lost, but the data must survive.
#[test]
fn data_of_refused_journal_entry_is_still_committed() {
    let (mut world, directory) = with_delegated_directory();
    let ino = world.put_new(directory, "old", b"bytes");
    world.settle(1);
    world.call(rename(directory, "old", "new")).unwrap();
    world.refused_entry = Some(Status::Internal);
    world.settle(6);
    assert!(world.refused_entry.is_none() && world.core.dirty_files().is_empty());
    assert_eq!(world.events.last(), Some(&Event::DataLost(Status::Internal)));
    assert_eq!(world.files[&ino].size, 5);
}

/// The nodes that hold the chunk may have been cut off from the leader along with this client.
#[test]
fn rename_is_retried_until_chunk_holders_return() {
    let (mut world, directory) = with_delegated_directory();
    let ino = world.create_delegated(directory, "old", NewKind::File);
    world.settle(1);
    put(&mut world, ino, random_bytes(100_000, 1));
    world.call(rename(directory, "old", "new")).unwrap();
    world.refused_entry = Some(Status::MissingReceipts);
    world.settle(6);
    assert!(world.refused_entry.is_none() && world.core.dirty_files().is_empty());
    assert!(!world.events.contains(&Event::DataLost(Status::MissingReceipts)));
    assert_eq!(world.files[&ino].size, 100_000);
}

/// If the commit were pipelined, its reply could be processed before the batch's. The file would
/// then look empty, and the next append would overwrite the data.
#[test]
fn write_after_truncation_is_committed_in_order() {
    let (mut world, directory) = with_delegated_directory();
    let ino = world.create_delegated(directory, "file", NewKind::File);
    world.settle(1);
    put(&mut world, ino, random_bytes(50_000, 1));
    world.call(Call::Sync { ino }).unwrap();
    assert_eq!(world.bytes_of(ino).len(), 50_000);
    world.held_replies = Some(Vec::new());
    world.call(truncate(ino)).expect("completes locally");
    assert_eq!((world.size(ino), world.bytes_of(ino).len()), (0, 0));
    world.call(write_to(ino, WriteAt::Offset(4096), b"bytes")).unwrap();
    // The truncated range reads as zeros.
    assert_eq!(world.bytes_of(ino), [&[0; 4096][..], b"bytes"].concat());
    let commits = |world: &World| commit_dependencies(world).len();
    let before = commits(&world);
    let sync = world.submit(Call::Sync { ino });
    world.drain();
    assert_eq!(
        commits(&world),
        before,
        "the commit must wait until the truncation is acknowledged"
    );
    world.release_replies();
    world.wait(sync).unwrap();
    world.call(write_to(ino, WriteAt::End, b" more")).unwrap();
    world.settle(4);
    let expected = [&[0; 4096][..], b"bytes more"].concat();
    assert_eq!((world.bytes_of(ino), world.files[&ino].size), (expected.into(), 4106));
}

/// On a slow link, flushing thousands of entries can take much longer than a call's timeout.
#[test]
fn calls_do_not_time_out_while_journal_progresses() {
    let (mut world, directory) = with_delegated_directory();
    let files: Vec<InodeId> = (0..200)
        .map(|n| world.create_delegated(directory, &n.to_string(), NewKind::File))
        .collect();
    world.settle(1);
    // With full nodes, all data goes into the journal, however slow that is.
    world.core.cluster.io.shortage.on_nodes_full(world.now);
    for (n, ino) in (0..).zip(&files) {
        put(&mut world, *ino, random_bytes(15_000, n));
    }
    world.held_replies = Some(Vec::new());
    for n in 0..files.len() {
        world.call(rename(directory, &n.to_string(), &format!("new{n}"))).unwrap();
    }
    let last = files[199];
    let started = world.now;
    let calls = [Call::Sync { ino: last }, touch(last)].map(|call| world.submit(call));
    for result in wait_slowly(&mut world, Duration::from_millis(800), &calls) {
        result.unwrap();
    }
    assert!(world.now.since(started) > limits::OP_TIMEOUT);
}

#[test]
fn open_of_unlinked_file_with_dropped_data_is_stale() {
    let (mut world, directory) = with_delegated_directory();
    let ino = world.create_delegated(directory, "new", NewKind::File);
    put(&mut world, ino, b"bytes");
    world.call(Call::Query(Query::Release { ino, sequence: 1 })).unwrap();
    world.call(Call::Op(Op::Unlink { parent: directory, name: name("new") })).unwrap();
    assert!(world.core.dirty_bytes() > 0, "the data is kept for a racing open");
    world.notice(Notice::SpaceShort);
    assert_eq!(world.core.dirty_bytes(), 0);
    let opened = world.call(Call::Query(Query::Open { ino, sequence: 2 }));
    assert_eq!(opened.err(), Some(Status::Stale));
}

/// The client cannot tell which inode changed. If it dropped the delegated directory's attributes,
/// it could no longer create files there locally.
#[test]
fn unlink_of_unknown_inode_keeps_directory_delegation() {
    let (mut world, directory) = with_delegated_directory();
    let other = InodeId(10);
    world.names.insert(name("other"), other);
    world.files.insert(other, File::default());
    world.call(Call::Op(Op::Unlink { parent: DIRECTORY, name: name("other") })).unwrap();
    let ino = world.create_delegated(directory, "new", NewKind::File);
    assert!(!world.files.contains_key(&ino), "the file must be created locally");
}

/// A file that was synced before it was closed has no final commit to return its delegation. If
/// such delegations piled up to the limit, the client could no longer create files locally.
#[test]
fn idle_delegations_are_returned_in_batches() {
    let mut world = World::with_writeback();
    let files = limits::IDLE_WRITERS_MAX as u64 + 500;
    let delegations = &mut world.core.cluster.cache.delegations;
    (0..files).for_each(|n| delegations.grant_write(InodeId(10_000 + n)));
    let before = world.count(is_operation);
    world.run_for(2 * limits::SESSION_RENEW_INTERVAL);
    let left = world.core.cluster.cache.delegations.write_delegation_count();
    assert_eq!(left, limits::IDLE_WRITERS_MAX);
    assert!(world.count(is_operation) - before < 10);
}

/// Only the `Cluster` layer of a client, without nodes.
fn cluster() -> Cluster {
    let io = Io::new(Config::new(Vec::new(), SessionId(1)), Time(1 << 40), 1);
    Cluster::new(io, 1 << 20)
}

#[test]
fn new_inodes_are_invalidated_only_if_others_may_change_them() {
    let mut cluster = cluster();
    let [granted, removed, left] = [10, 11, 12].map(InodeId);
    for ino in [granted, removed, left] {
        cluster.cache.delegations.add_new(ino);
        cluster.cache.delegations.store_attributes(&blank_for_test(ino));
        assert!(cluster.cache.lifetime(ino).is_some());
    }
    cluster.cache.delegations.update_attributes(removed, |attributes| attributes.links = 0);
    let grant = Grant { ino: granted, delegation: Delegation::READ };
    cluster.cache.delegations.grant(grant, Retention::Normal);
    let created = || [granted, removed, left].map(|ino| (ino, FileKind::File)).to_vec();
    assert!(cluster.on_batch_applied(created()));
    let Some(Output::Invalidate { id, what }) = cluster.io.poll_output() else {
        panic!("expected an invalidation")
    };
    assert_eq!(what, Invalidation::Inode { ino: left });
    assert!(cluster.io.poll_output().is_none() && !cluster.batch_reply_due);
    assert!(cluster.cache.lifetime(left).is_none() && cluster.cache.lifetime(granted).is_some());
    cluster.on_invalidated(InvalidationId(id));
    assert!(cluster.batch_reply_due);
    assert!(!cluster.on_batch_applied(created()));
}

/// The directory's delegation is returned before its creation is flushed. This can happen when an
/// application creates a directory and immediately creates a hard link inside it.
#[test]
fn entries_of_returned_new_directory_are_invalidated() {
    let mut cluster = cluster();
    let directory = InodeId(10);
    cluster.cache.delegations.add_new(directory);
    cluster.cache.delegated_dirs.add_empty(directory, DIRECTORY);
    assert!(cluster.cache.name_lifetime(directory, &name("x"), None).is_some());
    cluster.cache.end_directory_delegation(directory);
    let created = vec![(directory, FileKind::Directory)];
    assert!(cluster.on_batch_applied(created));
    let dropped =
        std::iter::from_fn(|| cluster.io.poll_output()).filter_map(|output| match output {
            Output::Invalidate { what, .. } => Some(what),
            _ => None,
        });
    let dropped: Vec<Invalidation> = dropped.collect();
    assert!(dropped.contains(&Invalidation::Names { directory }));
}

#[test]
fn call_is_not_starved_by_later_directory_acquisitions() {
    let mut cluster = cluster();
    (cluster.io.phase, cluster.io.config.writeback) = (Phase::Ready, true);
    cluster.io.map = Some(World::with_writeback().map.clone());
    let acquire = |cluster: &mut Cluster, ino| {
        cluster.request_write(ino, FileKind::Directory);
        cluster.acquisitions.contains(ino)
    };
    let [first, second] = [InodeId(8), InodeId(9)];
    assert!(acquire(&mut cluster, first));
    let op = Op::Rmdir { parent: InodeId(1), name: name("x") };
    assert!(cluster.blocks_op(&op));
    cluster.acquisitions.add_waiting(CallId(5), &op);
    assert!(!acquire(&mut cluster, second));
    assert_eq!(cluster.acquisitions.end(first), [CallId(5)].into());
    assert!(!cluster.blocks_op(&op) && acquire(&mut cluster, second));
}

#[test]
fn create_goes_to_leader_at_write_delegation_limit() {
    for excess in [0, 1] {
        let (mut world, directory) = with_delegated_directory();
        // This reserves space and inode numbers.
        world.create_delegated(directory, "first", NewKind::File);
        let delegations = &mut world.core.cluster.cache.delegations;
        for number in delegations.write_delegation_count()..limits::CLIENT_WRITERS_MAX - 1 + excess
        {
            delegations.grant_write(InodeId((1 << 50) + number as u64));
        }
        let create =
            world.submit(super::metadata::create_in(directory, "next", NewKind::File, true));
        world.drain();
        world.confirm_invalidations();
        world.settle(2);
        assert!(matches!(world.wait(create), Ok(Reply::Op(OpReply::Entry { created: true, .. }))));
        // The fake leader does not record the names in batches.
        assert_eq!(world.names.contains_key(&name("next")), excess > 0);
    }
}
