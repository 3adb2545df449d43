//! Tests of writeback: when buffered writes are committed, which calls wait for them, and how they
//! survive recalls, lost replies and a full cluster.

use dfs_proto::wire::namespace::NewKind;

use super::data_path::wait_slowly;
use super::metadata::{create_in, is_recalled, name, rename, stat};
use super::*;

/// Time after which every buffered write is committed, even if nothing waits for it.
pub(super) const COMMITTED_AFTER: Duration = Duration::from_millis(1500);

pub(super) fn committed_by(request: &Request) -> &[WritebackCommit] {
    if let Request::Namespace { op: Op::Commit(commits), .. } = request { commits } else { &[] }
}

pub(super) fn is_commit(request: &Request) -> bool {
    !committed_by(request).is_empty()
}

pub(super) fn is_write_through(request: &Request) -> bool {
    matches!(request, Request::Namespace { op: Op::Write { .. } | Op::WriteIf(_), .. })
}

pub(super) fn is_returning_commit(request: &Request) -> bool {
    committed_by(request).iter().any(|commit| commit.returns_delegation)
}

pub(super) fn is_return_write(request: &Request) -> bool {
    matches!(request, Request::Namespace { op: Op::ReturnWrite { .. }, .. })
}

fn is_reserve(request: &Request) -> bool {
    matches!(request, Request::Namespace { op: Op::SetReservation { .. }, .. })
}

pub(super) fn write_at(ino: InodeId, offset: u64, bytes: impl AsRef<[u8]>) -> Call {
    write_to(ino, WriteAt::Offset(offset), bytes)
}

/// Creates a file with a write delegation.
fn create_to_write(text: &str) -> Call {
    create_in(DIRECTORY, text, NewKind::File, true)
}

impl World {
    /// A client with writeback enabled.
    pub(super) fn with_writeback() -> World {
        let mut world = World::start(true, true);
        world.run_for(Duration::from_millis(10));
        world
    }

    /// A writeback client with one open, write-delegated file.
    pub(super) fn with_file() -> (World, InodeId) {
        let mut world = World::with_writeback();
        let ino = world.create("f");
        (world, ino)
    }

    /// Creates a directory, or creates and opens a file, with a write delegation.
    pub(super) fn create_delegated(
        &mut self,
        parent: InodeId,
        text: &str,
        kind: NewKind,
    ) -> InodeId {
        match self.call(create_in(parent, text, kind, true)) {
            Ok(Reply::Op(OpReply::Entry { attributes, write_granted: true, .. })) => attributes.ino,
            other => panic!("{other:?}"),
        }
    }

    fn create(&mut self, text: &str) -> InodeId {
        self.create_delegated(DIRECTORY, text, NewKind::File)
    }

    /// Writes, and asserts that the write was buffered.
    pub(super) fn put(&mut self, ino: InodeId, offset: u64, bytes: impl AsRef<[u8]>) {
        let sent = |request: &Request| is_commit(request) || is_write_through(request);
        let before = self.count(sent);
        self.call(write_at(ino, offset, bytes)).unwrap();
        assert_eq!(self.count(sent), before, "the write must be buffered");
    }

    fn get(&mut self, ino: InodeId) -> Result<Bytes, Status> {
        match self.call(Call::Read { ino, range: ByteRange { offset: 0, length: 1 << 20 } })? {
            Reply::Bytes(bytes) => Ok(bytes),
            other => panic!("{other:?}"),
        }
    }

    /// The file's committed data as another client would see it, assembled from the nodes' chunks.
    pub(super) fn committed(&self, ino: InodeId) -> Vec<u8> {
        let file = &self.files[&ino];
        let mut bytes = vec![0; file.size as usize];
        for extent in &file.extents {
            let part = match &extent.source {
                Source::Hole => continue,
                Source::Inline(part) => part.clone(),
                Source::Chunk { hash, offset } => {
                    let chunk = self
                        .nodes
                        .iter()
                        .find_map(|node| node.chunks.get(hash))
                        .expect("some node stores the chunk");
                    chunk.slice(*offset as usize..*offset as usize + extent.length as usize)
                }
            };
            bytes[extent.offset as usize..][..part.len()].copy_from_slice(&part);
        }
        bytes
    }

    fn is_dirty(&self) -> bool {
        !self.core.dirty_files().is_empty()
    }
}

#[test]
fn whole_slots_are_uploaded_without_copying() {
    let (mut world, ino) = World::with_file();
    let slots = limits::WRITEBACK_SLOTS as u64;
    let mut buffers: Vec<*const u8> = (0..slots)
        .map(|slot| {
            let bytes = Bytes::from(random_bytes(limits::CHUNK_BYTES_MAX, slot));
            let at = WriteAt::Offset(slot * limits::SLOT_BYTES);
            let buffer = bytes.as_ptr();
            world.call(Call::Write { ino, at, bytes, kill_privileges: false }).unwrap();
            buffer
        })
        .collect();
    world.run_for(Duration::from_millis(10));
    let stored = world.nodes.iter().flat_map(|node| node.chunks.values());
    let mut stored: Vec<*const u8> = stored.map(|bytes| bytes.as_ptr()).collect();
    stored.sort_unstable();
    stored.dedup();
    buffers.sort_unstable();
    assert_eq!(stored, buffers);
}

#[test]
fn buffered_writes_are_committed_after_one_second() {
    let (mut world, ino) = World::with_file();
    for at in 0..20 {
        world.put(ino, at * 100, random_bytes(100, at));
    }
    assert_eq!(world.get(ino).unwrap().len(), 2000);
    assert!(matches!(world.call(stat(ino)), Ok(Reply::Query(QueryReply::Attributes(attributes)))
            if attributes.size == 2000));
    assert_eq!(world.count(is_commit), 0);
    let expected = world.get(ino).unwrap();
    world.run_for(COMMITTED_AFTER);
    assert_eq!((world.count(is_commit), world.is_dirty()), (1, false));
    assert_eq!(world.committed(ino), expected);
    assert_eq!(world.get(ino).unwrap(), expected);
}

#[test]
fn files_share_commit_and_fail_independently() {
    let (mut world, first) = World::with_file();
    let [foreign, last] = ["g", "h"].map(|text| world.create(text));
    [first, foreign, last].into_iter().for_each(|ino| world.put(ino, 0, b"bytes"));
    world.write_delegations.remove(&foreign);
    world.run_for(COMMITTED_AFTER);
    assert_eq!((world.count(is_commit), world.is_dirty()), (1, false));
    assert!(matches!(world.call(Call::Sync { ino: foreign }), Err(Status::RightLost)));
    for ino in [first, last] {
        assert!(matches!(world.call(Call::Sync { ino }), Ok(Reply::Done)));
        assert_eq!(world.committed(ino), b"bytes");
        assert_eq!(world.get(ino).unwrap(), b"bytes"[..]);
    }
}

#[test]
fn commits_are_batched_unless_awaited() {
    let (mut world, first) = World::with_file();
    let [second, third] = ["g", "h"].map(|text| world.create(text));
    world.put(first, 0, b"first");
    world.run_for(Duration::from_millis(300));
    world.put(second, 0, b"second");
    world.put(third, 0, b"third");
    world.held_replies = Some(Vec::new());
    world.run_until(|world| world.count(is_commit) == 1);
    world.run_for(Duration::from_millis(500));
    assert_eq!(world.count(is_commit), 1);
    let sync = world.submit(Call::Sync { ino: third });
    world.drain();
    let sent = world.log.iter().rev().find(|(_, request)| is_commit(request)).unwrap();
    let files: Vec<InodeId> = committed_by(&sent.1).iter().map(|commit| commit.ino).collect();
    assert_eq!((world.count(is_commit), files), (2, vec![second, third]));
    world.release_replies();
    assert!(matches!(world.wait(sync), Ok(Reply::Done)));
    assert!(!world.is_dirty());
}

#[test]
fn pinned_delegation_is_not_returned_with_commit() {
    for keeps in [false, true] {
        let (mut world, ino) = World::with_file();
        world.put(ino, 0, b"before");
        assert!(!keeps || world.core.keep_exclusive_write(world.now, ino));
        world.run_for(COMMITTED_AFTER);
        assert!(!world.is_dirty());
        assert_eq!(world.core.has_exclusive_write(world.now, ino), keeps);
        assert_eq!(world.count(is_returning_commit), usize::from(!keeps));
    }
}

#[test]
fn local_setattr_checks_owner() {
    let (mut world, ino) = World::with_file();
    world.call(stat(ino)).unwrap();
    let before = world.count(is_operation);
    for (required_owner, refusal) in
        [(Some(7), Some(Status::NotPermitted)), (Some(0), None), (None, None)]
    {
        let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
        let result = world.call(Call::Op(Op::SetAttributes { ino, set, required_owner }));
        assert_eq!(result.err(), refusal);
    }
    assert_eq!(world.count(is_operation), before, "the client must check the owner locally");
}

#[test]
fn streaming_writes_do_not_starve_older_data() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"header");
    let started = world.now;
    while world.now.since(started) < COMMITTED_AFTER {
        for slot in 1..=limits::WRITEBACK_SLOTS as u64 {
            let bytes = vec![1_u8; limits::CHUNK_BYTES_MAX];
            world.call(write_at(ino, slot * limits::SLOT_BYTES, bytes)).unwrap();
        }
        world.run_for(Duration::from_millis(100));
    }
    assert_eq!(world.committed(ino)[..6], *b"header");
}

#[test]
fn under_replicated_commit_is_retried() {
    let (mut world, ino) = World::with_file();
    let bytes = random_bytes(100_000, 1);
    world.put(ino, 0, &bytes);
    world.refusals = vec![Status::MissingReceipts; 2];
    world.run_for(COMMITTED_AFTER * 3);
    assert_eq!((world.count(is_commit), world.is_dirty()), (3, false));
    assert_eq!(world.committed(ino), bytes);
}

#[test]
fn recall_commits_and_returns_delegation_in_one_request() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"before");
    world.recall_inode(1, ino);
    assert_eq!(world.core.lifetime(ino), None, "the kernel may not cache a recalled file");
    world.put(ino, 6, b" and during the recall");
    assert_eq!((world.count(is_commit), world.count(is_recalled)), (0, 0));
    world.held_replies = Some(Vec::new());
    world.confirm_invalidations();
    assert_eq!((world.count(is_returning_commit), world.count(is_recalled)), (1, 0));
    assert_eq!(world.core.lifetime(ino), None);
    world.release_replies();
    assert_eq!(
        (world.count(is_commit), world.count(is_return_write), world.count(is_recalled)),
        (1, 0, 1)
    );
    assert!(!world.write_delegations.contains(&ino) && !world.is_dirty());
    assert_eq!(world.committed(ino), b"before and during the recall");
    // Later writes go through to the cluster.
    world.call(write_at(ino, 0, b"B")).unwrap();
    assert_eq!(world.count(is_write_through), 1);
}

#[test]
fn returning_commit_with_lost_reply_counts_as_done() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    world.recall_inode(1, ino);
    world.replies_to_drop = u32::MAX;
    world.confirm_invalidations();
    world.run_for(limits::OP_TIMEOUT + Duration::from_millis(100));
    assert!(
        world.is_dirty() && !world.write_delegations.contains(&ino),
        "the commit was applied but not acknowledged"
    );
    world.replies_to_drop = 0;
    assert!(
        matches!(world.call(Call::Sync { ino }), Ok(Reply::Done)),
        "fsync must not report a loss"
    );
    assert!(!world.is_dirty());
    assert_eq!(world.committed(ino), b"bytes");
    // The old dirty data must not hide another client's later write.
    world.files.get_mut(&ino).unwrap().patch(Patch {
        at: WriteAt::Offset(0),
        length: 5,
        source: Source::Inline(Bytes::from_static(b"other")),
    });
    world.files.get_mut(&ino).unwrap().version.data += 1;
    world.recall_inode(2, ino);
    world.confirm_invalidations();
    assert_eq!(world.get(ino).unwrap(), b"other"[..]);
}

#[test]
fn writes_are_not_buffered_while_delegation_is_uncertain() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    // The commit also returns the delegation. Its reply is lost, and then the leader is overloaded.
    world.replies_to_drop = 1;
    world.run_until(|world| !world.write_delegations.contains(&ino));
    world.overloaded = 3;
    world.run_until(|world| world.overloaded == 0);
    // The commit's outcome is unknown until a retry gets a reply.
    world.call(touch(INO)).unwrap();
    let lookup = Query::Lookup { parent: DIRECTORY, name: name("f") };
    world.call(Call::Query(lookup)).unwrap();
    world.call(write_at(ino, 5, b" and more")).unwrap();
    assert!(matches!(world.call(Call::Sync { ino }), Ok(Reply::Done)));
    assert_eq!(world.committed(ino), b"bytes and more");
}

#[test]
fn reads_and_stats_wait_while_delegation_is_uncertain() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    world.recall_inode(1, ino);
    // The leader dies after applying the commit but before replying.
    world.replies_to_drop = 1;
    world.confirm_invalidations();
    assert!(world.is_dirty() && !world.write_delegations.contains(&ino));
    // Meanwhile another client replaces the data under the new leader.
    let file = world.files.get_mut(&ino).unwrap();
    let source = Source::Inline(Bytes::from_static(b"new"));
    (file.size, file.extents) = (3, vec![Extent { offset: 0, length: 3, source }]);
    file.version.data += 1;
    let stat = world.submit(stat(ino));
    assert_eq!(world.get(ino).unwrap(), b"new"[..]);
    assert!(matches!(world.wait(stat), Ok(Reply::Query(QueryReply::Attributes(attributes)))
        if attributes.size == 3));
}

#[test]
fn flush_completes_alongside_deferred_read() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    world.recall_inode(1, ino);
    world.replies_to_drop = u32::MAX;
    world.confirm_invalidations();
    world.run_for(limits::OP_TIMEOUT + Duration::from_millis(100));
    world.replies_to_drop = 0;
    // The session may no longer hold the delegation, so the read waits for the commit.
    let read = world.submit(Call::Read { ino, range: ByteRange { offset: 0, length: 5 } });
    let flush = world.submit(Call::Flush);
    assert!(matches!(world.wait(read), Ok(Reply::Bytes(bytes)) if bytes == b"bytes"[..]));
    assert!(matches!(world.wait(flush), Ok(Reply::Done)));
}

#[test]
fn failed_commit_keeps_data_and_retries() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"first");
    world.refusals = vec![Status::Internal; 4];
    world.run_for(COMMITTED_AFTER);
    assert!(world.count(is_commit) >= 1 && world.is_dirty());
    world.put(ino, 3, b"st write");
    assert_eq!(world.get(ino).unwrap(), b"first write"[..]);
    world.run_for(COMMITTED_AFTER * 3);
    assert!(!world.is_dirty());
    assert_eq!(world.committed(ino), b"first write");
}

#[test]
fn sync_times_out_without_losing_data() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    let started = world.now;
    assert!(matches!(world.call(Call::Sync { ino }), Err(Status::TimedOut)));
    assert!(world.now.since(started) <= limits::OP_TIMEOUT + Duration::from_secs(1));
    assert!(world.is_dirty());
    world.nodes.iter_mut().for_each(|node| node.unresponsive = false);
    assert!(matches!(world.call(Call::Sync { ino }), Ok(Reply::Done)));
    assert_eq!(world.committed(ino), b"bytes");
}

#[test]
fn sync_does_not_time_out_while_uploads_progress() {
    let (mut world, ino) = World::with_file();
    // Too much to overtake other uploads.
    world.put(ino, 0, random_bytes(600_000, 1));
    world.held_replies = Some(Vec::new());
    // Write 64 MiB to another file, four times as much as the client uploads at once.
    for slot in 0..64u8 {
        let bytes = vec![slot + 1; limits::CHUNK_BYTES_MAX];
        world.submit(write_at(INO, u64::from(slot) * limits::SLOT_BYTES, bytes));
    }
    let started = world.now;
    let sync = world.submit(Call::Sync { ino });
    let synced = wait_slowly(&mut world, Duration::from_millis(100), &[sync]);
    assert!(matches!(synced[..], [Ok(Reply::Done)]));
    assert!(world.now.since(started) > limits::OP_TIMEOUT);
}

#[test]
fn dirty_data_is_not_read_without_lease() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    world.run_for(Duration::from_secs(5));
    let token = world.submit(Call::Read { ino, range: ByteRange { offset: 0, length: 5 } });
    world.drain();
    assert!(!world.done.contains_key(&token), "the read must wait until the lease is renewed");
    world.nodes.iter_mut().for_each(|node| node.unresponsive = false);
    assert!(matches!(world.wait(token), Ok(Reply::Bytes(bytes)) if bytes == b"bytes"[..]));
}

#[test]
fn rename_commits_renamed_file_first() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, random_bytes(50_000, 1));
    let other = world.create("other");
    world.put(other, 0, b"not published");
    world.call(rename(DIRECTORY, "f", "g")).unwrap();
    let is_rename =
        |request: &Request| matches!(request, Request::Namespace { op: Op::Rename { .. }, .. });
    let sent = world.log.iter().map(|(_, request)| request);
    let order = sent.filter(|request| is_commit(request) || is_rename(request)).map(is_commit);
    assert_eq!(order.collect::<Vec<_>>(), [true, false]);
    assert_eq!(world.core.dirty_files(), [other]);
}

#[test]
fn write_without_reservation_reports_no_space() {
    let (mut world, ino) = World::with_file();
    world.space_available = 0;
    assert!(matches!(world.call(write_at(ino, 0, b"bytes")), Err(Status::NoSpace)));
    assert!(!world.is_dirty());
    world.space_available = 1 << 40;
    world.call(write_at(ino, 0, b"bytes")).unwrap();
    assert_eq!(world.committed(ino), b"bytes");
    // After a pause, the client reserves space again.
    world.run_for(limits::RESERVE_PAUSE);
    world.put(ino, 5, b" more");
}

#[test]
fn write_waiting_for_reservation_times_out() {
    let (mut world, ino) = World::with_file();
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    let started = world.now;
    let first = world.submit(write_at(ino, 0, b"first"));
    world.run_for(Duration::from_secs(2));
    let second = world.submit(write_at(ino, 0, b"second"));
    assert_eq!(world.wait(first).err(), Some(Status::TimedOut));
    let took = world.now.since(started);
    assert!(took <= limits::OP_TIMEOUT + Duration::from_secs(1), "{took:?}");
    // The second write is still waiting, and the leader recovers before its deadline.
    world.nodes.iter_mut().for_each(|node| node.unresponsive = false);
    world.wait(second).unwrap();
}

#[test]
fn dirty_data_is_committed_before_reporting_no_space() {
    let (mut world, ino) = World::with_file();
    let another = world.create("g");
    world.put(ino, 0, b"bytes");
    world.space_available = 0;
    world.held_replies = Some(Vec::new());
    let write = world.submit(write_at(another, 0, random_bytes(3 << 20, 1)));
    world.drain();
    while world.count(|request| is_commit(request) || is_write_through(request)) == 0 {
        let (link, frame) = world.held_replies.as_mut().unwrap().remove(0);
        world.deliver(link, frame);
    }
    assert_eq!((world.count(is_commit), world.count(is_write_through)), (1, 0));
    assert_eq!(world.committed(ino), b"bytes");
    // Pretend that the commit freed enough space.
    world.space_available = 1 << 40;
    world.release_replies();
    world.wait(write).unwrap();
    assert_eq!(world.committed(another), random_bytes(3 << 20, 1));
}

#[test]
fn write_waiting_for_space_ignores_other_files_data_loss() {
    let (mut world, ino) = World::with_file();
    let another = world.create("g");
    world.put(ino, 0, b"bytes");
    world.space_available = 0;
    world.write_delegations.remove(&ino);
    let write = write_at(another, 0, random_bytes(3 << 20, 1));
    assert!(matches!(world.call(write), Err(Status::NoSpace)));
    assert!(matches!(world.call(Call::Sync { ino }), Err(Status::RightLost)));
}

#[test]
fn write_waiting_for_space_ignores_other_files_failed_commit() {
    let (mut world, ino) = World::with_file();
    let another = world.create("g");
    world.put(ino, 0, b"bytes");
    // Fail the reservation and the commit.
    world.refusals = vec![Status::Internal; 2];
    world.call(write_at(another, 0, random_bytes(3 << 20, 1))).unwrap();
    assert_eq!(world.core.dirty_files(), [ino]);
    world.run_for(COMMITTED_AFTER);
    assert_eq!(world.committed(ino), b"bytes");
}

#[test]
fn space_shortage_releases_surplus_reservation() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    let reserved = |world: &World| {
        let asked = world.log.iter().rev().find_map(|(_, request)| match request {
            Request::Namespace { op: Op::SetReservation { bytes, .. }, .. } => Some(*bytes),
            _ => None,
        });
        (asked.unwrap(), world.count(is_reserve))
    };
    let (first, count) = reserved(&world);
    assert!(first >= limits::RESERVE_SURPLUS_MIN && count == 1);
    // The client commits immediately and then releases its reservation.
    world.notice(Notice::SpaceShort);
    assert!(!world.is_dirty());
    assert_eq!(reserved(&world), (0, 3));
    world.notice(Notice::SpaceShort);
    assert_eq!(reserved(&world).1, 3, "nothing left to release");
    // After `RESERVE_PAUSE`, the client may reserve again, even though others are still short of
    // space.
    world.run_for(limits::RESERVE_PAUSE);
    world.notice(Notice::SpaceShort);
    let another = world.create("g");
    world.call(write_at(another, 0, random_bytes(100_000, 1))).unwrap();
    assert_eq!(reserved(&world).1, 4);
    world.run_for(COMMITTED_AFTER);
    assert!(!world.is_dirty());
}

#[test]
fn create_is_retried_under_new_number_while_space_is_freed() {
    let (mut world, _) = World::with_file();
    world.refusals = vec![Status::NoSpace, Status::FreeingSpace, Status::FreeingSpace];
    assert!(
        matches!(world.call(create_to_write("g")), Err(Status::NoSpace)),
        "the final refusal reaches the caller"
    );
    world.refusals = vec![Status::FreeingSpace, Status::FreeingSpace];
    let before = world.log.len();
    world.create("h");
    let numbers: Vec<_> = world.log[before..]
        .iter()
        .filter_map(|(_, request)| match request {
            Request::Namespace { number, op: Op::Create { .. }, .. } => Some(number.0),
            _ => None,
        })
        .collect();
    assert!(numbers.len() == 3 && numbers.windows(2).all(|pair| pair[0] < pair[1]), "{numbers:?}");
}

#[test]
fn setattr_is_not_starved_by_writes() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"0");
    world.held_replies = Some(Vec::new());
    let token = world.submit(touch(ino));
    world.drain();
    for round in 0..6 {
        world.submit(write_at(ino, round, b"1"));
        world.drain();
        world.deliver_held_replies();
    }
    assert!(world.done.contains_key(&token), "the call was starved");
    world.release_replies();
    world.run_for(COMMITTED_AFTER);
    assert_eq!(world.committed(ino), b"111111");
}

/// The client cannot resolve the name, so it commits all dirty files.
#[test]
fn rename_is_not_starved_by_newly_dirty_files() {
    let (mut world, first) = World::with_file();
    let files = [first, world.create("g")];
    world.put(first, 0, b"0");
    world.core.cluster.cache.dentries.clear();
    world.held_replies = Some(Vec::new());
    let token = world.submit(rename(DIRECTORY, "f", "h"));
    world.drain();
    assert_eq!((world.count(is_commit), world.done.len()), (1, 0));
    for round in 1..7 {
        world.submit(write_at(files[round % 2], 0, b"1"));
        world.drain();
        world.deliver_held_replies();
    }
    assert!(world.done.contains_key(&token), "the call was starved");
}

#[test]
fn file_is_not_cached_while_delegation_is_uncertain() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    world.call(Call::Query(Query::Release { ino, sequence: 1 })).unwrap();
    world.replies_to_drop = u32::MAX;
    world.run_until(|world| world.core.cluster.write_state(ino).is_return_uncertain);
    let known = world
        .core
        .cluster
        .cache
        .delegations
        .cached_attributes(ino)
        .map_or(0, |cached| cached.version);
    assert_eq!(world.core.attributes_lifetime(ino, known), None);
    assert!(!world.core.has_exclusive_write(world.now, ino));
    world.replies_to_drop = 0;
    world.run_until(|world| !world.is_dirty());
    assert_eq!(world.core.cluster.cache.delegations.write_states().count(), 0);
}

/// The leader evicts a session that acknowledges a recall but keeps the delegation.
#[test]
fn recall_returns_delegation_after_refused_commit() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"bytes");
    // The file is closed, so its commit also returns the delegation.
    world.call(Call::Query(Query::Release { ino, sequence: 1 })).unwrap();
    world.refusals = vec![Status::Busy];
    world.run_until(|world| world.count(is_returning_commit) == 1);
    // Because of this write, the next attempt keeps the delegation.
    world.put(ino, 5, b" more");
    world.recall_inode(1, ino);
    world.confirm_invalidations();
    world.run_until(|world| world.count(is_recalled) == 1);
    assert!(!world.write_delegations.contains(&ino) && !world.is_dirty());
    assert_eq!(world.committed(ino), b"bytes more");
}

#[test]
fn recalls_need_no_log_entry_after_timed_out_create() {
    let (mut world, _) = World::with_file();
    world.replies_to_drop = u32::MAX;
    let token = world.submit(create_to_write("unheard"));
    assert_eq!(world.wait(token).err(), Some(Status::TimedOut));
    world.replies_to_drop = 0;
    world.run_for(Duration::from_secs(2));
    let unacknowledged = world.names[&name("unheard")];
    assert!(world.write_delegations.contains(&unacknowledged), "the create was applied");
    // While the timed-out create could still be applied, the client had to answer every recall with
    // `ReturnWrite`, in case the create granted a write delegation. A later operation has now been
    // applied, so a delayed create would be refused and this precaution ends.
    let before = world.count(is_return_write);
    for number in 1..=20 {
        let ino = InodeId(100 + number);
        world.files.insert(ino, File::default());
        world.call(stat(ino)).unwrap();
        world.recall_inode(number, ino);
        world.confirm_invalidations();
    }
    assert_eq!((world.count(is_recalled), world.count(is_return_write) - before), (20, 0));
    // The client does not know that the create granted it a delegation. It only acknowledges the
    // first recall, and returns the delegation when the leader repeats that recall.
    world.recall_inode(21, unacknowledged);
    world.confirm_invalidations();
    assert_eq!((world.count(is_recalled), world.count(is_return_write) - before), (21, 0));
    world.recall_inode(21, unacknowledged);
    world.confirm_invalidations();
    world.run_for(Duration::from_millis(10));
    assert_eq!((world.count(is_recalled), world.count(is_return_write) - before), (22, 1));
    assert!(!world.write_delegations.contains(&unacknowledged));
}

/// The recalls that the last lease renewal reported as still in progress.
pub(super) fn reported_recalls(world: &World) -> Vec<u64> {
    let reported = |(_, request): &(usize, Request)| {
        if let Request::Renew { committing_recalls, .. } = request {
            Some(committing_recalls.clone())
        } else {
            None
        }
    };
    world.log.iter().rev().find_map(reported).expect("a renewal was sent")
}

/// The leader would otherwise evict the session, and the data would be lost.
#[test]
fn renewal_reports_recalls_between_attempts_to_commit() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, random_bytes(100_000, 1));
    world.nodes.iter_mut().for_each(|node| node.full = true);
    world.recall_inode(7, ino);
    world.confirm_invalidations();
    world.run_for(3 * limits::FULL_WAIT_MAX);
    assert_eq!(reported_recalls(&world), [7]);
    world.nodes.iter_mut().for_each(|node| node.full = false);
    world.run_for(3 * limits::FULL_WAIT_MAX);
    assert_eq!(reported_recalls(&world), [0; 0]);
}

#[test]
fn renewal_reports_recalls_waiting_for_commit() {
    let (mut world, ino) = World::with_file();
    let renewal = limits::SESSION_RENEW_INTERVAL + Duration::from_millis(100);
    world.put(ino, 0, random_bytes(100_000, 1));
    world.nodes.iter_mut().for_each(|node| node.full = true);
    world.recall_inode(7, ino);
    world.run_for(renewal);
    assert_eq!(reported_recalls(&world), [7], "the kernel may be slow to write its pages back");
    world.confirm_invalidations();
    world.run_for(renewal);
    assert_eq!(reported_recalls(&world), [7]);
    world.nodes.iter_mut().for_each(|node| node.full = false);
    world.run_until(|world| world.count(is_recalled) == 1);
    world.run_for(renewal);
    assert_eq!(reported_recalls(&world), [0; 0]);
    assert!(!world.is_dirty());
}

/// Operations blocked on another session can fill the request window, so that the client cannot
/// return the delegation. Unless the renewal lists the recall as in progress, the leader would
/// evict this session for ignoring it.
#[test]
fn renewal_reports_recall_blocked_by_full_window() {
    let (mut world, ino) = World::with_file();
    while world.core.cluster.requests.session.allocate_number().is_some() {}
    world.recall_inode(7, ino);
    world.confirm_invalidations();
    world.run_for(limits::SESSION_RENEW_INTERVAL + Duration::from_millis(100));
    assert_eq!((world.count(is_return_write), reported_recalls(&world)), (0, vec![7]));
}

#[test]
fn closing_file_unpins_delegation() {
    let (mut world, ino) = World::with_file();
    assert!(world.core.keep_exclusive_write(world.now, ino));
    world.run_for(COMMITTED_AFTER);
    assert!(world.core.cluster.write_state(ino).is_pinned);
    world.call(Call::Query(Query::Release { ino, sequence: 1 })).unwrap();
    world.run_for(COMMITTED_AFTER);
    assert!(
        world.core.cluster.cache.delegations.write_states().next().is_none(),
        "the write state must not leak"
    );
}

#[test]
fn recall_waits_for_return_in_flight() {
    for has_create_in_flight in [false, true] {
        let (mut world, _) = World::with_file();
        // Drop the create's reply to force a retry. The client immediately returns the delegation
        // in the retry's reply, because the leader may have recalled it meanwhile.
        world.replies_to_drop = 1;
        let unacknowledged = world.submit(create_to_write("unheard"));
        world.drain();
        world.held_replies = Some(Vec::new());
        let is_batch =
            |request: &Request| matches!(request, Request::Namespace { op: Op::Batch(_), .. });
        while !world.done.contains_key(&unacknowledged) {
            world.run_until(|world| {
                world.held_replies.as_ref().is_some_and(|replies| !replies.is_empty())
            });
            let (link, frame) = world.held_replies.as_mut().unwrap().remove(0);
            world.deliver(link, frame);
        }
        world.run_until(|world| world.count(is_batch) == 1);
        if has_create_in_flight {
            // While a create is in flight, the client may hold a write delegation on any file.
            world.submit(create_to_write("other"));
            world.drain();
        }
        world.recall_inode(1, world.names[&name("unheard")]);
        world.confirm_invalidations();
        assert_eq!(world.count(is_recalled), 0);
        world.release_replies();
        assert_eq!(
            (world.count(is_recalled), world.count(is_return_write)),
            (1, 1),
            "the client must return the delegation and acknowledge the recall"
        );
        world.core.check_invariants();
    }
}

#[test]
fn commits_do_not_count_toward_call_limit() {
    let (mut world, _) = World::with_file();
    let files = limits::CLIENT_CALLS_MAX + 10;
    for n in 0..files {
        let ino = InodeId(100_000 + n as u64);
        world.files.insert(ino, File::default());
        world.write_delegations.insert(ino);
        let delegations = &mut world.core.cluster.cache.delegations;
        delegations.grant_write(ino);
        delegations.store_attributes(&attributes(ino, &world.files[&ino]));
        world.submit(write_at(ino, 0, b"x"));
        world.drain();
    }
    assert!(world.core.dirty_files().len() > limits::CLIENT_CALLS_MAX);
    world.held_replies = Some(Vec::new());
    let flush = world.submit(Call::Flush);
    world.drain();
    let query = world.submit(Call::Query(Query::Space));
    world.drain();
    assert!(
        !matches!(world.done.get(&query), Some(Err(Status::Busy))),
        "internal commits exhausted the call limit"
    );
    world.release_replies();
    assert!(matches!(world.wait(flush), Ok(Reply::Done)));
    assert!(!world.is_dirty());
}

/// Before committing scattered writes, the client reads the data between them. On a slow link,
/// these reads take longer than a call's timeout.
#[test]
fn sync_does_not_time_out_during_gap_fill() {
    let (mut world, ino) = World::with_file();
    for slot in 0..16_u8 {
        let bytes = vec![slot + 1; limits::CHUNK_BYTES_MAX - 1];
        world.put(ino, u64::from(slot) * limits::SLOT_BYTES, bytes);
    }
    world.call(Call::Sync { ino }).unwrap();
    for slot in 0..16 {
        (0..70).for_each(|n| world.put(ino, slot * limits::SLOT_BYTES + n * 500, b"xy"));
    }
    world.held_replies = Some(Vec::new());
    let started = world.now;
    let sync = world.submit(Call::Sync { ino });
    let results = wait_slowly(&mut world, Duration::from_millis(800), &[sync]);
    assert!(matches!(results[..], [Ok(Reply::Done)]));
    assert!(world.now.since(started) > limits::OP_TIMEOUT);
}
