//! Refreshes and drains.

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::status::Status;
use dfs_proto::wire::namespace::{LockWait, SetLock};

use super::*;

const FIRST_PAGE: KernelInvalidation = KernelInvalidation::Pages { ino: INO, first: 0, end: 1 };
const STAT: Request = Request::GetAttributes { ino: INO };
const REVALIDATE: Request = Request::Revalidate { ino: INO };

fn sized(data_version: u64, size: u64) -> Attributes {
    Attributes { size, ..attributes(data_version) }
}

fn set_attributes(size: Option<u64>) -> Request {
    Request::SetAttributes { ino: INO, set: SetAttributes { size, ..SetAttributes::default() } }
}

impl Harness {
    /// Starts with a file of 100 bytes that is open and cached.
    fn with_page(is_leased: bool) -> Self {
        let mut harness = Harness::new();
        harness.kernel_cache.can_map_uncached = false;
        harness.kernel_cache.can_visit = true;
        harness.content.take_if(|_| !is_leased);
        harness.cache_policy(&STAT, Reply::Attributes(sized(1, 100)));
        harness.open();
        harness.cache_policy(&REVALIDATE, Reply::Attributes(sized(1, 100)));
        harness.read();
        harness
    }

    fn answer(&mut self, request: &Request, reply: Reply) -> u64 {
        let token = self.submit(request);
        self.complete(token, reply);
        token
    }

    fn grant_lock(&mut self, found: Attributes) {
        let (kind, mode, wait) = (LockKind::Flock, Some(LockMode::Exclusive), LockWait::Never);
        let lock = SetLock { kind, key: 1, range: LockRange::WHOLE, mode, wait, pid: 1 };
        let token = self.submit(&Request::SetLock { ino: INO, handle: HANDLE, lock });
        self.with(|kernel_cache, now, leases| kernel_cache.observe(now, token, &found, leases));
        self.complete(token, Reply::Done);
    }

    fn finish_write(&mut self, request: &Request, offset: u64, found: Attributes) {
        let token = self.submit(request);
        self.with(|cache, now, leases| cache.on_written(now, token, offset, &found, leases));
        self.complete(token, Reply::Written(3));
    }

    /// Appends three bytes through another, direct handle.
    fn append(&mut self, offset: u64) {
        let (handle, bytes) = (Handle(2), bytes::Bytes::from_static(b"abc"));
        let kind = WriteKind::Append;
        let write = Request::Write { ino: INO, handle, offset, bytes, kind, sync: false };
        self.finish_write(&write, offset, sized(1, offset + 3));
    }

    /// Expects the steps of a refresh, and only then a reply.
    fn expect_refresh(&mut self, size: u64) -> Reply {
        let id = self.expect(FIRST_PAGE);
        assert_eq!(self.extension(), None, "the last page's padding would become readable");
        self.invalidated(id);
        self.expect_nothing();
        assert_eq!(self.extension(), Some(size));
        self.complete_invalidation(FIRST_PAGE);
        self.expect_reply().1
    }

    fn expect_visit(&mut self, expected: Visit) -> u64 {
        self.expect_nothing();
        let Some((id, KernelTask::Visit(ino, visit))) = self.kernel_cache.poll_task() else {
            panic!("no visit")
        };
        assert_eq!((ino, visit), (INO, expected));
        id
    }

    /// Returns the size that the visit's lookup gets.
    fn answer_visit(&mut self, found: Attributes) -> u64 {
        self.answer(&Request::LookupNumber { ino: INO }, Reply::Entry(found));
        self.expect_reply().1.attributes().expect("an entry").size
    }

    fn visited(&mut self, id: u64, size: u64) {
        let permissions = Permissions::of(&test_attributes());
        self.kernel_cache.on_visited(self.now, id, INO, Visited::Applied { size, permissions });
        self.invalidated(id);
    }

    fn run_for(&mut self, duration: Duration) {
        (0..100).for_each(|_| self.wait(duration / 100));
    }

    fn pass_marker(&mut self) {
        self.expect_nothing();
        let Some((id, KernelTask::QueueMarker)) = self.kernel_cache.poll_task() else {
            panic!("no marker")
        };
        self.invalidated(id);
    }
}

#[test]
fn every_reply_with_a_new_size_waits_for_a_refresh() {
    let grown = sized(2, 200);
    for (request, reply) in [
        (STAT, Reply::Attributes(grown)),
        (REVALIDATE, Reply::Attributes(grown)),
        (set_attributes(None), Reply::Attributes(grown)),
        (lookup(), Reply::Entry(grown)),
        (list(), listing(vec![DirectoryEntry { attributes: grown, ..entry(1, true) }], 0)),
    ] {
        let mut harness = Harness::with_page(false);
        let token = harness.answer(&request, reply.clone());
        assert_eq!(harness.kernel_cache.poll_held(), Some(token), "exempt from the request limit");
        assert_eq!(harness.expect_refresh(200), reply);
        harness.read();
        harness.cache_policy(&request, reply);
        harness.expect_nothing();
    }
}

#[test]
fn closed_file_is_refreshed_when_it_is_opened() {
    let mut harness = Harness::with_page(false);
    harness.cache_policy(&Request::Release { handle: HANDLE }, Reply::Done);
    harness.cache_policy(&STAT, Reply::Attributes(sized(2, 200)));
    harness.answer(&Request::Open { ino: INO, mode: OpenMode::default() }, Reply::Opened(HANDLE));
    harness.expect_refresh(200);
}

#[test]
fn change_during_a_refresh_needs_another() {
    let mut harness = Harness::with_page(false);
    harness.answer(&STAT, Reply::Attributes(sized(2, 200)));
    harness.answer(&STAT, Reply::Attributes(sized(3, 300)));
    assert_eq!(harness.expect_refresh(200), Reply::Attributes(sized(2, 200)));
    harness.complete_invalidation(KernelInvalidation::Attributes { ino: INO });
    assert_eq!(harness.extension(), Some(300));
}

#[test]
fn inherited_file_keeps_its_size_if_attributes_arrive_during_the_first_refresh() {
    let mut harness = Harness::new();
    harness.kernel_cache.can_visit = true;
    harness.kernel_cache.files.inherit(INO, HANDLE, OpenMode::default(), ContentCache::Refill);
    harness.wait(Duration::ZERO);
    harness.answer(&STAT, Reply::Attributes(sized(1, 100)));
    assert!(harness.settle().is_empty());
    harness.expect_visit(Visit::Size);
    assert_eq!(harness.answer_visit(sized(1, 100)), 100);
}

#[test]
fn stalled_refresh_fails_the_request() {
    let mut harness = Harness::with_page(false);
    harness.grant_lock(sized(2, 100));
    let blocked = harness.expect(FIRST_PAGE);
    harness.run_for(limits::OP_TIMEOUT);
    assert_eq!(harness.expect_reply().1, Reply::Error(Status::TimedOut));
    harness.answer(&REVALIDATE, Reply::Attributes(sized(2, 100)));
    harness.expect_nothing();
    harness.invalidated(blocked);
    assert_eq!(harness.settle().len(), 1);
}

#[test]
fn direct_write_waits_only_for_its_own_pages() {
    let direct = |offset| {
        let (handle, bytes) = (Handle(2), bytes::Bytes::from_static(b"abc"));
        Request::Write { ino: INO, handle, offset, bytes, kind: WriteKind::At, sync: false }
    };
    let mut harness = Harness::with_page(true);
    harness.finish_write(&direct(100), 100, sized(1, 103));
    assert_eq!(harness.expect_refresh(103), Reply::Written(3));
    harness.read();
    harness.finish_write(&direct(9000), 9000, sized(1, 9003));
    harness.expect_reply();
    harness.expect_nothing();
}

#[test]
fn direct_write_to_a_mappable_file_returns_after_the_size_is_raised() {
    for (direct, is_faulted) in [(false, false), (true, false), (true, true)] {
        let mut harness = Harness::new();
        harness.cache_policy(&STAT, Reply::Attributes(sized(1, 100)));
        let mode = OpenMode { read: true, write: true, direct, ..OpenMode::default() };
        harness.cache_policy(&Request::Open { ino: INO, mode }, Reply::Opened(HANDLE));
        if is_faulted {
            let range = ByteRange { offset: 8192, length: 4096 };
            let fault = Request::Read { ino: INO, handle: HANDLE, range, paged: true };
            harness.cache_policy(&fault, page());
        }
        harness.append(100);
        let waits = !direct || is_faulted;
        assert_eq!(harness.kernel_cache.files.is_refreshing(), waits);
    }
}

#[test]
fn open_returns_after_the_size_of_an_earlier_direct_write_is_raised() {
    let mut harness = Harness::new();
    harness.cache_policy(&STAT, Reply::Attributes(sized(1, 100)));
    let mode = OpenMode { write: true, direct: true, ..OpenMode::default() };
    harness.cache_policy(&Request::Open { ino: INO, mode }, Reply::Opened(Handle(2)));
    harness.append(100);
    harness.expect_reply();
    let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
    harness.answer(&Request::Open { ino: INO, mode }, Reply::Opened(HANDLE));
    assert!(harness.kernel_cache.files.is_refreshing());
}

#[test]
fn cached_write_keeps_its_page_unless_it_raced_or_moved() {
    for (writer, is_reread, offset, is_stale) in
        [(1, true, 100, false), (2, true, 100, true), (2, false, 100, false), (1, false, 108, true)]
    {
        let mut harness = Harness::with_page(true);
        if is_reread {
            harness.read();
        }
        harness.thread = writer;
        harness.finish_write(&write(100, WriteKind::Append), offset, sized(2, offset + 3));
        harness.expect_reply();
        harness.wait(limits::STALE_PAGES_AGE_MAX);
        assert_eq!(harness.poll().is_some(), is_stale);
    }
}

#[test]
fn unleased_pages_are_dropped_once_revalidations_stop() {
    let mut harness = Harness::with_page(false);
    for _ in 0..20 {
        harness.cache_policy(&REVALIDATE, Reply::Attributes(sized(1, 100)));
        harness.wait(limits::STALE_PAGES_AGE_MAX / 5);
        harness.expect_nothing();
    }
    harness.wait_for_deadline();
    harness.expect(FIRST_PAGE);
}

#[test]
fn unleased_page_of_a_fault_is_dropped_at_once() {
    let mut harness = Harness::new();
    harness.content = None;
    harness.open();
    harness.read();
    harness.expect(FIRST_PAGE);
}

#[test]
fn recall_leaves_locked_pages_to_a_refresh() {
    let mut harness = Harness::with_page(true);
    harness.submit(&read());
    harness.recall(7, Invalidation::Inode { ino: INO });
    harness.complete_invalidation(KernelInvalidation::Attributes { ino: INO });
    assert_eq!(harness.poll(), Some(CacheOutput::RecallDone { id: 7 }));
    harness.answer(&REVALIDATE, Reply::Attributes(sized(2, 100)));
    harness.expect_nothing();
    harness.wait(limits::RECALL_WAIT_MAX);
    harness.complete_invalidation(FIRST_PAGE);
    harness.expect_reply();
}

#[test]
fn session_loss_discards_recalls_and_drops_pages() {
    let mut harness = Harness::with_page(true);
    harness.recall(1, Invalidation::Inode { ino: ROOT });
    harness.with(|kernel_cache, now, _| kernel_cache.on_session_lost(now));
    assert_eq!(harness.settle(), []);
    harness.wait_for_deadline();
    harness.complete_invalidation(FIRST_PAGE);
    harness.kernel_cache.on_forget(INO);
    assert!(harness.kernel_cache.is_empty());
}

/// Starts with a reply that waits for the first visit after a truncation to 50 bytes.
fn lowering(request: &Request, reply: Reply) -> (Harness, u64) {
    let mut harness = Harness::with_page(false);
    harness.answer(request, reply);
    harness.complete_invalidation(FIRST_PAGE);
    assert_eq!(harness.extension(), Some(50));
    harness.complete_invalidation(FIRST_PAGE);
    let id = harness.expect_visit(Visit::Size);
    (harness, id)
}

#[test]
fn reply_with_a_smaller_size_waits_until_a_visit_has_applied_it() {
    let (mut harness, id) = lowering(&REVALIDATE, Reply::Attributes(sized(2, 50)));
    assert_eq!(harness.answer_visit(sized(2, 50)), 50);
    harness.visited(id, 100); // It was superseded.
    let id = harness.expect_visit(Visit::Size);
    assert_eq!(harness.answer_visit(sized(3, 500)), 100, "a visit must not expose the padding");
    harness.expect_nothing();
    harness.visited(id, 100);
    assert_eq!(harness.expect_reply().1, Reply::Attributes(sized(2, 50)));
}

#[test]
fn held_reply_keeps_the_size_of_a_write_during_the_refresh() {
    let mut harness = Harness::with_page(true);
    harness.read();
    harness.thread = 2; // The page may have been reread, so the write starts a refresh.
    harness.finish_write(&write(100, WriteKind::At), 100, sized(2, 103));
    harness.expect_reply();
    let id = harness.expect(FIRST_PAGE);
    harness.finish_write(&write(103, WriteKind::At), 103, sized(3, 106));
    harness.expect_reply();
    harness.answer(&set_attributes(None), Reply::Attributes(sized(3, 106)));
    harness.invalidated(id);
    assert_eq!(harness.expect_reply().1, Reply::Attributes(sized(3, 106)));
}

#[test]
fn page_of_a_mappable_file_is_dropped_only_after_a_write_has_raised_the_size() {
    let mut harness = Harness::with_page(true);
    let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
    harness.cache_policy(&Request::Open { ino: INO, mode }, Reply::Opened(Handle(2)));

    harness.read();
    harness.thread = 2; // The page may have been reread, so the write starts a refresh.
    harness.finish_write(&write(100, WriteKind::At), 100, sized(2, 103));
    harness.expect_reply();
    harness.expect_nothing();

    assert_eq!(harness.extension(), Some(103));
    harness.complete_invalidation(FIRST_PAGE);
}

#[test]
fn lookup_of_another_visit_does_not_hide_a_blocked_one() {
    let (mut harness, _) = lowering(&lookup(), Reply::Entry(sized(2, 50)));
    harness.kernel_cache.notifications.send(Notification::Visit(INO, Visit::Flush));
    harness.wait(Duration::ZERO);
    harness.expect_visit(Visit::Flush);
    harness.answer_visit(sized(2, 50));
    harness.wait(limits::RECALL_WAIT_MAX);
    assert_eq!(harness.expect_reply().1, Reply::Entry(sized(2, 50)), "it holds the root's lock");
}

#[test]
fn reads_restore_the_size_until_an_outdated_reply_is_applied() {
    let mut harness = Harness::with_page(false);
    harness.cache_policy(&set_attributes(None), Reply::Attributes(sized(1, 100)));
    harness.thread = 2;
    let mut is_refreshed = || {
        harness.answer(&REVALIDATE, Reply::Attributes(sized(2, 200)));
        let is_refreshed = harness.kernel_cache.files.is_refreshing();
        assert_eq!(harness.settle().len(), 1);
        is_refreshed
    };
    assert!(is_refreshed() && is_refreshed());
    let id = harness.expect_visit(Visit::Lock);
    harness.invalidated(id);
    harness.answer(&REVALIDATE, Reply::Attributes(sized(2, 200)));
    assert_eq!(harness.settle().len(), 1);
    harness.cache_policy(&REVALIDATE, Reply::Attributes(sized(2, 200)));
}

#[test]
fn visit_delays_writes_briefly_and_truncations_until_it_is_complete() {
    let (mut harness, id) = lowering(&STAT, Reply::Attributes(sized(2, 50)));
    harness.answer_visit(sized(2, 50));
    harness.finish_write(&write(0, WriteKind::At), 0, sized(3, 50));
    harness.expect_nothing();
    harness.wait(limits::RECALL_WAIT_MAX);
    assert_eq!(harness.expect_reply().1, Reply::Written(3));
    let truncation = harness.answer(&set_attributes(Some(80)), Reply::Attributes(sized(4, 80)));
    harness.run_for(limits::MAPPED_RECALL_WAIT_MAX / 2);
    harness.expect_nothing();
    harness.visited(id, 50);
    assert_eq!(harness.expect_reply().0, truncation);
}

#[test]
fn blocked_visit_releases_directory_locks_and_is_then_given_up() {
    let (mut harness, _) = lowering(&STAT, Reply::Attributes(sized(2, 50)));
    let lookup = harness.answer(&lookup(), Reply::Entry(sized(2, 50)));
    harness.expect_nothing();
    harness.wait(limits::RECALL_WAIT_MAX);
    assert_eq!(harness.expect_reply().0, lookup);
    harness.run_for(limits::OP_TIMEOUT / 5);
    harness.expect_nothing();
    harness.run_for(limits::OP_TIMEOUT / 5);
    assert_eq!(harness.expect_reply().1, Reply::Attributes(sized(2, 50)));
}

#[test]
fn lock_lowers_the_size_again_after_a_late_reply() {
    let mut harness = Harness::with_page(false);
    harness.cache_policy(&set_attributes(None), Reply::Attributes(sized(1, 100)));
    harness.thread = 2;
    harness.answer(&STAT, Reply::Attributes(sized(2, 0)));
    harness.complete_invalidation(FIRST_PAGE);
    let id = harness.expect_visit(Visit::Size);
    harness.answer_visit(sized(2, 0));
    harness.visited(id, 0);
    harness.expect_reply();
    harness.grant_lock(sized(2, 0));
    let id = harness.expect_visit(Visit::Lock);
    harness.invalidated(id);
    harness.complete_invalidation(KernelInvalidation::Attributes { ino: INO });
    harness.expect_visit(Visit::Size);
}

#[test]
fn lock_waits_for_a_late_reply_that_would_restore_the_old_size() {
    let mut harness = Harness::with_page(false);
    harness.cache_policy(&set_attributes(None), Reply::Attributes(sized(1, 100)));
    harness.thread = 2;
    harness.grant_lock(sized(2, 200));
    let inode_lock = harness.expect_visit(Visit::Lock);
    harness.invalidated(inode_lock);
    harness.expect_refresh(200);
}

#[test]
fn lock_waits_for_a_held_reply_that_would_restore_the_old_size() {
    let mut harness = Harness::with_page(false);
    harness.answer(&set_attributes(None), Reply::Attributes(sized(2, 200)));
    harness.expect(FIRST_PAGE);
    harness.thread = 2;
    harness.grant_lock(sized(3, 300));
    harness.expect_visit(Visit::Lock);
}

#[test]
fn extension_does_not_undo_a_truncation() {
    for (request, reply) in [
        (set_attributes(Some(150)), Reply::Attributes(sized(3, 150))),
        (read(), Reply::Bytes(vec![1; 150].into())),
    ] {
        let mut harness = Harness::with_page(false);
        harness.answer(&STAT, Reply::Attributes(sized(2, 200)));
        let id = harness.expect(FIRST_PAGE);
        harness.cache_policy(&request, reply);
        harness.invalidated(id);
        assert_eq!(harness.extension(), Some(150));
    }
    let mut harness = Harness::with_page(false);
    harness.answer(&STAT, Reply::Attributes(sized(2, 200)));
    harness.complete_invalidation(FIRST_PAGE);
    let truncation = harness.answer(&set_attributes(Some(0)), Reply::Attributes(sized(3, 0)));
    harness.expect_nothing();
    assert_eq!(harness.extension(), Some(200));
    assert_eq!(harness.expect_reply().0, truncation);
}

#[test]
fn copy_raises_the_size_on_old_kernels() {
    let mut harness = Harness::with_page(true);
    harness.kernel_cache.files.is_old_kernel = true;
    let file = (INO, HANDLE);
    let copy = Request::Copy { from: file, from_offset: 0, to: file, to_offset: 100, length: 9 };
    harness.answer(&copy, Reply::Written(9));
    harness.expect_refresh(109);
}

#[test]
fn oversized_file_clamps_copies() {
    let mut harness = Harness::with_page(false);
    harness.finish_write(&write(0, WriteKind::At), 0, sized(3, 3));
    harness.expect_reply();
    let file = (INO, HANDLE);
    let copy =
        |length| Request::Copy { from: file, from_offset: 1, to: file, to_offset: 200, length };
    let mut request = copy(99);
    harness.kernel_cache.clamp_copy(&mut request);
    assert_eq!(request, copy(2));
}

fn draining() -> Harness {
    let mut harness = Harness::with_page(true);
    harness.kernel_cache.drains.uses_markers = true;
    harness.with(|kernel_cache, now, _| kernel_cache.drain(now, 7, INO, DrainScope::File));
    harness.complete_invalidation(KernelInvalidation::Inode { ino: INO });
    harness.complete_invalidation(entry_invalidation(INO, "-"));
    harness
}

#[test]
fn drain_waits_for_queued_writebacks_beyond_its_timeout() {
    let mut harness = draining();
    let writeback = harness.submit(&write(0, WriteKind::Mapped));
    harness.pass_marker();
    harness.run_for(limits::OP_TIMEOUT);
    assert_eq!(harness.kernel_cache.poll_timeout(), Some(Timeout::Drain { id: 7 }));
    assert!(harness.kernel_cache.may_be_dirty(INO));
    harness.complete(writeback, Reply::Written(3));
    harness.expect_reply();
    harness.pass_marker();
    assert_eq!(harness.poll(), Some(CacheOutput::RecallDone { id: 7 }));
    assert!(!harness.kernel_cache.may_be_dirty(INO));
}

#[test]
fn drain_waits_while_the_background_queue_may_hold_writebacks() {
    for count in [63, 64] {
        let mut harness = draining();
        harness.kernel_cache.drains.background_max = Some(64);
        (0..count).for_each(|_| harness.read());
        harness.pass_marker();
        if count == 64 {
            harness.wait_for_deadline();
            harness.pass_marker();
        }
        assert_eq!(harness.poll(), Some(CacheOutput::RecallDone { id: 7 }));
    }
}

#[test]
fn writebacks_do_not_affect_the_readers_of_other_files() {
    let mut harness = Harness::new();
    harness.kernel_cache.can_map_uncached = true;
    (0..100).for_each(|page| _ = harness.submit(&write(page << 12, WriteKind::Mapped)));
    let open = Request::Open { ino: InodeId(10), mode: OpenMode::default() };
    assert_eq!(harness.cache_policy(&open, Reply::Opened(Handle(2))).content, ContentCache::Refill);
}

#[test]
fn writebacks_in_a_full_queue_extend_other_drains_for_a_while() {
    let mut harness = Harness::new();
    harness.with(|kernel_cache, now, _| kernel_cache.drain(now, 7, InodeId(10), DrainScope::File));
    harness.kernel_cache.drains.background_max = Some(64);
    (1..64).for_each(|_| _ = harness.submit(&write(0, WriteKind::Mapped)));
    let waited = (1..120).find(|_| {
        let writeback = harness.submit(&write(0, WriteKind::Mapped));
        harness.complete(writeback, Reply::Written(3));
        harness.run_for(Duration::from_secs(1));
        harness.kernel_cache.poll_timeout() == Some(Timeout::Drain { id: 7 })
    });
    assert!(waited > Some(90), "{waited:?}");
}

#[test]
fn direct_writer_beside_a_cached_handle_ends_the_ttl_unless_relaxed() {
    for relaxed in [Duration::ZERO, Duration::from_secs(60)] {
        let mut harness = Harness::new();
        harness.kernel_cache = KernelCache::new(relaxed);
        harness.stat(1);
        let files = &mut harness.kernel_cache.files;
        files.on_opened(INO, HANDLE, OpenMode::from_flags(libc::O_RDONLY), ContentCache::Keep);
        files.on_opened(INO, Handle(2), OpenMode::from_flags(libc::O_WRONLY), ContentCache::Bypass);

        harness.answer(&STAT, Reply::Attributes(attributes(1)));
        while let Some(CacheOutput::Invalidate { id, .. }) = harness.poll() {
            harness.invalidated(id);
        }
        assert_eq!(harness.stat(1).attributes, relaxed);

        harness.submit(&Request::Release { handle: Handle(2) });
        assert!(!harness.stat(1).attributes.is_zero());
    }
}
