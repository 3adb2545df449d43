//! Scripted tests of the [`Translator`]. Each test sends kernel requests and stands in for the
//! client by completing the resulting calls.

use dfs_proto::posix::locks::{LockMode, LockRange};
use dfs_proto::types::{Attributes, ROOT, Timestamp};
use dfs_proto::wire::namespace::{DirectoryEntry, LockWait, RenameMode, SetAttributes, SetLock};

use super::*;
use crate::fs::requests::OpenMode;

const USER: Context = Context { uid: 1000, gid: 100, pid: 1 };
pub(super) const INO: InodeId = InodeId(9);

pub(super) fn attributes(ino: InodeId, kind: FileKind) -> Attributes {
    let time = Timestamp::default();
    Attributes {
        ino,
        kind,
        mode: 0o644,
        uid: 0,
        gid: 0,
        links: 1,
        size: 0,
        blocks: 0,
        atime: time,
        mtime: time,
        ctime: time,
        rdev: 0,
        version: 1,
        data_version: 1,
        parent: ROOT,
        xattrs: Default::default(),
        replicas: Default::default(),
    }
}

/// Attributes of the file `INO`, for tests in other files.
pub(crate) fn test_attributes() -> Attributes {
    attributes(INO, FileKind::File)
}

/// A translator and the token of its last request.
pub(super) struct Harness {
    pub(super) translator: Translator,
    token: u64,
}

impl Harness {
    pub(super) fn new() -> Self {
        Harness { translator: Translator::new(Options::default()), token: 0 }
    }

    pub(super) fn submit(&mut self, request: Request) -> u64 {
        self.token += 1;
        self.translator.on_request(self.token, USER, request);
        self.token
    }

    pub(super) fn expect_call(&mut self) -> (u64, Call) {
        match self.translator.poll_effect() {
            Some(Effect::Call { id, call }) => (id, call),
            other => panic!("expected a call, got {other:?}"),
        }
    }

    pub(super) fn expect_reply(&mut self) -> (u64, Reply) {
        match self.translator.poll_effect() {
            Some(Effect::Reply { token, reply }) => (token, reply),
            other => panic!("expected a reply, got {other:?}"),
        }
    }

    pub(super) fn complete(&mut self, id: u64, result: Result<dfs_client::Reply, Status>) {
        self.translator.on_done(id, result);
        self.translator.check_invariants();
    }

    pub(super) fn complete_query(&mut self, id: u64, answer: QueryReply) {
        self.complete(id, Ok(dfs_client::Reply::Query(answer)));
    }

    /// Sends a request, completes its call with `result`, and returns the reply.
    pub(super) fn round_trip(
        &mut self,
        request: Request,
        result: Result<dfs_client::Reply, Status>,
    ) -> Reply {
        let token = self.submit(request);
        let (id, _) = self.expect_call();
        self.complete(id, result);
        let (got, reply) = self.expect_reply();
        assert_eq!(got, token);
        reply
    }

    /// Asserts that no effect is pending.
    pub(super) fn assert_idle(&mut self) {
        assert!(self.translator.poll_effect().is_none());
    }

    pub(super) fn open(&mut self) -> Handle {
        let token = self.submit(Request::Open { ino: INO, mode: OpenMode::default() });
        let (id, call) = self.expect_call();
        assert!(matches!(call, Call::Open { ino: INO, .. }));
        self.complete_query(id, QueryReply::Done);
        match self.expect_reply() {
            (got, Reply::Opened(handle)) if got == token => handle,
            other => panic!("{other:?}"),
        }
    }

    /// Opens the root directory and grants its open reference.
    fn open_root(&mut self) -> Handle {
        self.submit(Request::OpenDirectory { ino: ROOT });
        let Reply::Opened(handle) = self.expect_reply().1 else { panic!() };
        let (hold, _) = self.expect_call();
        self.complete_query(hold, QueryReply::Done);
        handle
    }
}

#[test]
fn unverified_open_follows_the_current_mode() {
    let (read, execute) = (OpenMode::from_flags(libc::O_RDONLY), OpenMode::from_flags(0x20));
    for (bits, mode, is_allowed) in
        [(0o644, read, true), (0o711, read, false), (0o711, execute, true), (0o644, execute, false)]
    {
        let mut harness = Harness::new();
        let (request, check) =
            (Request::Open { ino: INO, mode }, calls::Check::Open { ino: INO, mode });
        harness.translator.start_after_checks(Token(1), USER, request, vec![check]);
        let (id, _) = harness.expect_call();
        let file = Attributes { mode: bits, uid: USER.uid + 1, ..test_attributes() };
        harness.complete_query(id, QueryReply::Attributes(file));

        match is_allowed {
            true => assert!(matches!(harness.expect_call().1, Call::Open { ino: INO, .. })),
            false => assert_eq!(harness.expect_reply(), (1, Reply::Error(Status::AccessDenied))),
        }
    }
}

#[test]
fn names_are_checked_before_anything_is_sent() {
    let mut harness = Harness::new();
    let token = harness.submit(Request::Lookup { parent: ROOT, name: vec![b'a'; 256] });
    assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::NameTooLong)));
    let token = harness.submit(Request::Unlink { parent: ROOT, name: b"..".to_vec() });
    assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::InvalidArgument)));
    harness.assert_idle();
}

#[test]
fn names_in_a_removed_directory_are_not_found() {
    let mut harness = Harness::new();
    let name = || b"a".to_vec();
    let requests = [
        Request::Lookup { parent: INO, name: name() },
        Request::MakeNode { parent: INO, name: name(), kind: NewKind::Fifo, mode: 0o600, umask: 0 },
        Request::Create {
            parent: INO,
            name: name(),
            permissions: 0o600,
            umask: 0,
            mode: OpenMode::default(),
        },
        Request::Unlink { parent: INO, name: name() },
        Request::RemoveDirectory { parent: INO, name: name() },
        Request::Link { ino: InodeId(8), parent: INO, name: name() },
        Request::Rename {
            from_parent: INO,
            from_name: name(),
            to_parent: ROOT,
            to_name: name(),
            mode: RenameMode::Replace,
            leaves_whiteout: false,
        },
    ];
    for request in requests {
        let is_lookup = matches!(request, Request::Lookup { .. });
        let expected = if is_lookup { Reply::Absent } else { Reply::Error(Status::NotFound) };
        assert_eq!(harness.round_trip(request, Err(Status::Stale)), expected);
    }
    let get = Request::GetAttributes { ino: INO };
    assert_eq!(harness.round_trip(get, Err(Status::Stale)), Reply::Error(Status::Stale));
}

#[test]
fn lookup_counts_until_the_kernel_forgets_it() {
    let mut harness = Harness::new();
    let lookup = |name: &[u8]| Request::Lookup { parent: ROOT, name: name.to_vec() };
    let found = attributes(INO, FileKind::File);
    let answer = Ok(dfs_client::Reply::Query(QueryReply::Attributes(found)));
    assert_eq!(harness.round_trip(lookup(b"\xff"), answer), Reply::Entry(found));
    assert_eq!(harness.translator.lookups(INO), 1);
    harness.translator.on_forget(INO, 1);
    assert_eq!(harness.translator.lookups(INO), 0);
    assert_eq!(harness.round_trip(lookup(b"b"), Err(Status::NotFound)), Reply::Absent);
}

#[test]
fn handles_share_one_open_reference() {
    let mut harness = Harness::new();
    let open = || Request::Open { ino: INO, mode: OpenMode::default() };
    let first = harness.submit(open());
    let second = harness.submit(open());
    for (id, call) in [harness.expect_call(), harness.expect_call()] {
        assert!(matches!(call, Call::Open { ino: INO }));
        harness.complete_query(id, QueryReply::Done);
    }
    let third = harness.submit(open());
    let handles = [first, second, third].map(|token| match harness.expect_reply() {
        (got, Reply::Opened(handle)) if got == token => handle,
        other => panic!("{other:?}"),
    });
    for handle in handles {
        harness.assert_idle();
        let token = harness.submit(Request::Release { handle });
        assert_eq!(harness.expect_reply(), (token, Reply::Done));
    }
    let (id, call) = harness.expect_call();
    assert!(matches!(call, Call::Close { ino: INO }));
    harness.complete_query(id, QueryReply::Done);
    harness.assert_idle();
    assert_eq!(harness.translator.in_flight(), 0);
}

#[test]
fn new_session_reclaims_open_references() {
    let mut harness = Harness::new();
    harness.open();
    harness.translator.on_new_session();
    assert!(matches!(harness.expect_call().1, Call::Hold { ino: INO }));
    harness.assert_idle();
}

/// If a lock is granted after its descriptor was closed, Linux returns `EBADF` without unlocking.
/// RELEASE must drop the lock, or the lock would outlive the process.
#[test]
fn lock_granted_after_close_is_dropped_on_release() {
    let mut harness = Harness::new();
    let handle = harness.open();
    let key = 7;
    let lock_byte = |first| {
        let range = LockRange { first, last: first };
        let mode = Some(LockMode::Exclusive);
        let lock = SetLock {
            kind: LockKind::Fcntl,
            key,
            range,
            mode,
            wait: LockWait::UnlessDeadlock,
            pid: 1,
        };
        Request::SetLock { ino: INO, handle, lock }
    };
    let done = || Ok(dfs_client::Reply::Done);
    assert_eq!(harness.round_trip(lock_byte(0), done()), Reply::Done);
    let waits = harness.submit(lock_byte(1));
    let (waiting, _) = harness.expect_call();
    // Another thread closes the descriptor.
    let close = Request::Flush { ino: INO, handle, key };
    assert_eq!(harness.round_trip(close, done()), Reply::Done);
    harness.complete(waiting, done());
    assert_eq!(harness.expect_reply(), (waits, Reply::Done));
    harness.submit(Request::Release { handle });
    let (_, call) = harness.expect_call();
    assert!(matches!(call, Call::Lock { ino: INO, lock }
        if lock.key == key && lock.mode.is_none()));
}

#[test]
fn failed_truncation_releases_open_reference() {
    let mut harness = Harness::new();
    let mode = OpenMode { truncate: true, write: true, ..OpenMode::default() };
    let open = Request::Open { ino: INO, mode };
    let token = harness.submit(open);
    let (id, _) = harness.expect_call();
    harness.complete_query(id, QueryReply::Done);
    let (id, call) = harness.expect_call();
    let truncates = matches!(call, Call::Op(Op::SetAttributes { set, .. })
        if set.size == Some(0) && set.kill_privileges);
    assert!(truncates);
    harness.complete(id, Err(Status::NoSpace));
    assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::NoSpace)));
    assert!(matches!(harness.expect_call().1, Call::Close { .. }));
    assert_eq!(harness.translator.opens.handles.open_inodes().count(), 0);
}

#[test]
fn last_failed_open_releases_open_reference() {
    let mut harness = Harness::new();
    let open = Request::Open { ino: INO, mode: OpenMode::default() };
    let tokens = [open.clone(), open].map(|open| harness.submit(open));
    let ids = [harness.expect_call().0, harness.expect_call().0];
    harness.complete(ids[0], Err(Status::TimedOut));
    assert_eq!(harness.expect_reply(), (tokens[0], Reply::Error(Status::TimedOut)));
    harness.complete(ids[1], Err(Status::TimedOut));
    assert!(matches!(harness.expect_call().1, Call::Close { ino: INO }));
    assert_eq!(harness.expect_reply(), (tokens[1], Reply::Error(Status::TimedOut)));
    assert_eq!(harness.translator.opens.handles.open_inodes().count(), 0);
}

#[test]
fn create_reopens_only_existing_files() {
    let mut harness = Harness::new();
    let create = |truncate| Request::Create {
        parent: ROOT,
        name: b"f".to_vec(),
        permissions: 0o600,
        umask: 0,
        mode: OpenMode { truncate, write: true, ..OpenMode::default() },
    };
    let entry = |attributes, created| {
        Ok(dfs_client::Reply::Op(OpReply::Entry { attributes, created, write_granted: false }))
    };
    let token = harness.submit(create(true));
    let (id, call) = harness.expect_call();
    assert!(matches!(
        call,
        Call::Op(Op::Create {
            keep_open: true,
            exclusive: false,
            uid: 1000,
            gid: 100,
            mode: 0o600,
            ..
        })
    ));
    harness.complete(id, entry(attributes(INO, FileKind::File), true));
    assert!(
        matches!(harness.expect_reply(), (got, Reply::Created(_, _)) if got == token),
        "a new file needs no truncation"
    );
    harness.assert_idle();

    let found = Attributes { uid: 1000, size: 5, ..attributes(InodeId(10), FileKind::File) };
    let token = harness.submit(create(false));
    let (id, _) = harness.expect_call();
    harness.complete(id, entry(found, false));
    let (id, call) = harness.expect_call();
    assert!(matches!(call, Call::Open { ino: InodeId(10), .. }));
    harness.complete_query(id, QueryReply::Done);
    match harness.expect_reply() {
        (got, Reply::Created(_, attributes)) if got == token => {
            assert_eq!(attributes, found)
        }
        other => panic!("{other:?}"),
    }
}

fn write(handle: Handle, offset: u64, bytes: [u8; 3], kind: WriteKind) -> Request {
    let bytes = bytes::Bytes::copy_from_slice(&bytes);
    Request::Write { ino: INO, handle, offset, bytes, kind, sync: false }
}

fn written(offset: u64) -> Result<dfs_client::Reply, Status> {
    let attributes = attributes(INO, FileKind::File);
    Ok(dfs_client::Reply::Op(OpReply::Written { offset, attributes }))
}

#[test]
fn write_kind_determines_offset_and_setuid_clearing() {
    let mut harness = Harness::new();
    let handle = harness.open();
    for (kind, end, kill) in [
        (WriteKind::At, false, true),
        (WriteKind::Append, true, true),
        (WriteKind::Mapped, false, false),
    ] {
        let token = harness.submit(write(handle, 7, *b"abc", kind));
        let (id, call) = harness.expect_call();
        let Call::Write { at, kill_privileges, .. } = call else { panic!("{call:?}") };
        assert_eq!((at == WriteAt::End, kill_privileges), (end, kill));
        harness.complete(id, written(9));
        let result = harness.translator.poll_effect();
        assert!(
            matches!(result, Some(Effect::Written { token: got, offset: 9, .. }) if got == token),
            "{result:?}"
        );
        assert_eq!(harness.expect_reply(), (token, Reply::Written(3)));
    }
}

#[test]
fn maximum_file_size_is_enforced() {
    let mut harness = Harness::new();
    let handle = harness.open();
    let token = harness.submit(write(handle, limits::FILE_BYTES_MAX - 2, *b"abc", WriteKind::At));
    assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::FileTooLarge)));
    let size = Some(limits::FILE_BYTES_MAX + 1);
    let set = SetAttributes { size, ..SetAttributes::default() };
    let token = harness.submit(Request::SetAttributes { ino: INO, set });
    assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::FileTooLarge)));
    let read = |offset| {
        let range = ByteRange { offset, length: 10 };
        Request::Read { ino: INO, handle, range, paged: false }
    };
    let token = harness.submit(read(limits::FILE_BYTES_MAX));
    assert_eq!(harness.expect_reply(), (token, Reply::Bytes(bytes::Bytes::new())));
    harness.submit(read(limits::FILE_BYTES_MAX - 4));
    assert!(matches!(
        harness.expect_call().1,
        Call::Read { range: ByteRange { length: 4, .. }, .. }
    ));
}

#[test]
fn closed_handle_is_rejected() {
    let mut harness = Harness::new();
    let handle = harness.open();
    harness.submit(Request::Release { handle });
    harness.expect_reply();
    harness.expect_call();
    let token = harness.submit(write(handle, 0, *b"abc", WriteKind::At));
    assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::BadHandle)));
}

/// With io_uring, the kernel sends the parts of a long write concurrently.
#[test]
fn appends_are_serialized() {
    let mut harness = Harness::new();
    let handle = harness.open();
    let append = |byte| write(handle, 0, [byte; 3], WriteKind::Append);
    let tokens = [1, 2, 3, 4].map(|byte| harness.submit(append(byte)));
    for byte in [1, 2] {
        let (id, call) = harness.expect_call();
        assert!(matches!(call, Call::Write { bytes, .. } if bytes[0] == byte));
        harness.assert_idle();
        harness.complete(id, written(0));
        assert!(matches!(harness.translator.poll_effect(), Some(Effect::Written { .. })));
        assert_eq!(harness.expect_reply(), (tokens[byte as usize - 1], Reply::Written(3)));
    }
    // After a failed part, the rest of the write must not be appended.
    let (id, _) = harness.expect_call();
    harness.complete(id, Err(Status::NoSpace));
    for token in &tokens[2..] {
        assert_eq!(harness.expect_reply(), (*token, Reply::Error(Status::NoSpace)));
    }
    harness.submit(append(5));
    harness.expect_call();
    harness.assert_idle();
}

/// One page of the root's listing, as the leader returns it.
fn page(cookies: std::ops::Range<u64>, newest_cookie: u64, end: bool) -> QueryReply {
    let entry = |cookie| DirectoryEntry {
        name: Name::new(format!("n{cookie}")).unwrap(),
        cookie: Cookie(cookie),
        attributes: attributes(InodeId(100 + cookie), FileKind::File),
        attributes_valid: true,
    };
    QueryReply::Directory {
        entries: cookies.map(entry).collect(),
        newest_cookie: Cookie(newest_cookie),
        end,
        attributes: attributes(ROOT, FileKind::Directory),
    }
}

/// The names of a listing, each with the position after it.
fn entries(reply: &Reply) -> Vec<(String, u64)> {
    let Reply::Listing(listing) = reply else { panic!("{reply:?}") };
    listing
        .iter()
        .map(|entry| (String::from_utf8(entry.name.to_vec()).unwrap(), entry.next))
        .collect()
}

#[test]
fn directory_stream_keeps_one_batch_and_drops_it_on_rewind() {
    let mut harness = Harness::new();
    harness.submit(Request::OpenDirectory { ino: ROOT });
    let Reply::Opened(handle) = harness.expect_reply().1 else { panic!() };
    let (hold, call) = harness.expect_call();
    assert!(matches!(call, Call::Hold { ino: ROOT }), "opendir takes an open reference");
    harness.submit(Request::OpenDirectory { ino: ROOT });
    let Reply::Opened(other) = harness.expect_reply().1 else { panic!() };
    harness.assert_idle();
    harness.complete_query(hold, QueryReply::Done);
    harness.submit(Request::ReleaseDirectory { handle: other });
    harness.expect_reply();
    harness.assert_idle();
    let list = |offset| Request::ReadDirectory { handle, offset, plus: true };

    harness.submit(list(0));
    let (id, call) = harness.expect_call();
    assert!(matches!(call, Call::Query(Query::ReadDirectory { after: Cookie(0), .. })));
    harness.complete_query(id, page(1..4, 9, false));
    let reply = harness.expect_reply().1;
    let expected = [(".", 1), ("..", 2), ("n1", 3), ("n2", 4), ("n3", 5)]
        .map(|(name, next)| (name.to_string(), next));
    assert_eq!(entries(&reply), expected);
    let Reply::Listing(listing) = &reply else { panic!() };
    harness.translator.on_listing_taken(listing, 4);
    assert_eq!(
        [101, 102, 103].map(|ino| harness.translator.lookups(InodeId(ino))),
        [1, 1, 0],
        "`.` and `..` do not count as lookups"
    );

    // The kernel accepted two of three entries. The third entry comes from the buffered batch, and
    // later entries come from the cluster.
    harness.submit(list(4));
    assert_eq!(entries(&harness.expect_reply().1), [("n3".to_string(), 5)]);
    harness.submit(list(5));
    let (id, call) = harness.expect_call();
    assert!(matches!(call, Call::Query(Query::ReadDirectory { after: Cookie(3), .. })));
    harness.complete_query(id, page(4..5, 9, true));
    assert_eq!(entries(&harness.expect_reply().1), [("n4".to_string(), 6)]);
    harness.submit(list(6));
    assert_eq!(entries(&harness.expect_reply().1), []);
    harness.assert_idle();

    // A position before the batch, and a rewind, need a new query.
    for offset in [4, 0] {
        harness.submit(list(offset));
        let (id, _) = harness.expect_call();
        harness.complete(id, Err(Status::Stale));
        assert_eq!(
            harness.expect_reply().1,
            Reply::Error(Status::NotFound),
            "listing a removed directory fails with ENOENT"
        );
    }
    let token = harness.submit(Request::ReleaseDirectory { handle });
    assert_eq!(harness.expect_reply(), (token, Reply::Done));
    assert!(matches!(harness.expect_call().1, Call::Close { ino: ROOT }));
    let token = harness.submit(list(0));
    assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::BadHandle)));
}

#[test]
fn readdirplus_refetches_after_change() {
    let mut harness = Harness::new();
    let handle = harness.open_root();
    let list = |offset, plus| Request::ReadDirectory { handle, offset, plus };
    harness.submit(list(0, true));
    let (id, _) = harness.expect_call();
    harness.complete_query(id, page(1..9, 8, true));
    harness.expect_reply();
    harness.submit(list(4, true));
    assert_eq!(entries(&harness.expect_reply().1).len(), 6);
    harness.translator.on_change();
    harness.submit(list(4, false));
    assert_eq!(
        entries(&harness.expect_reply().1).len(),
        6,
        "a listing without attributes stays valid"
    );
    harness.submit(list(4, true));
    let (id, call) = harness.expect_call();
    assert!(matches!(call, Call::Query(Query::ReadDirectory { after: Cookie(2), .. })));
    // Another mount changes something while the query is in flight.
    harness.translator.on_change();
    harness.complete_query(id, page(3..9, 8, true));
    assert_eq!(entries(&harness.expect_reply().1).len(), 6);
    // A finished listing stays finished. Otherwise an entry that was removed and recreated could be
    // listed twice.
    harness.translator.on_change();
    harness.submit(list(10, true));
    assert_eq!(entries(&harness.expect_reply().1), []);
}

/// A stale listing would give the kernel the file's old size, and cause SIGBUS in a process that
/// maps the file.
#[test]
fn readdirplus_refetches_after_open() {
    let mut harness = Harness::new();
    let handle = harness.open_root();
    let list = |offset| Request::ReadDirectory { handle, offset, plus: true };
    harness.submit(list(0));
    let (id, _) = harness.expect_call();
    harness.complete_query(id, page(1..9, 8, true));
    harness.expect_reply();
    // Another mount extends one of the listed files. An application then opens and maps it.
    let ino = InodeId(105);
    harness.submit(Request::Open { ino, mode: OpenMode::default() });
    let (id, _) = harness.expect_call();
    let longer = Attributes { size: 8192, version: 2, ..attributes(ino, FileKind::File) };
    harness.complete_query(id, QueryReply::Attributes(longer));
    assert!(matches!(harness.expect_reply().1, Reply::Opened(_)));
    harness.submit(list(4));
    let (_, call) = harness.expect_call();
    assert!(matches!(call, Call::Query(Query::ReadDirectory { after: Cookie(2), .. })));
}

#[test]
fn lookup_by_number_finds_only_linked_inodes() {
    let mut harness = Harness::new();
    let directory = InodeId(5);
    let found = |links, ino, parent| {
        QueryReply::Attributes(Attributes { links, parent, ..attributes(ino, FileKind::Directory) })
    };
    let expect_getattr = |harness: &mut Harness, wanted| match harness.expect_call() {
        (id, Call::Query(Query::Attributes { ino })) if ino == wanted => id,
        other => panic!("{other:?}"),
    };
    let token = harness.submit(Request::LookupNumber { ino: INO });
    let id = expect_getattr(&mut harness, INO);
    harness.complete_query(id, found(2, INO, directory));
    let reply = harness.expect_reply();
    assert!(matches!(reply, (got, Reply::Entry(entry)) if got == token && entry.ino == INO));
    let token = harness.submit(Request::LookupParent { ino: INO });
    let id = expect_getattr(&mut harness, INO);
    harness.complete_query(id, found(2, INO, directory));
    let id = expect_getattr(&mut harness, directory);
    harness.complete_query(id, found(2, directory, ROOT));
    let reply = harness.expect_reply();
    assert!(matches!(reply, (got, Reply::Entry(entry)) if got == token && entry.ino == directory));
    // Each reply increments the lookup count.
    assert_eq!([INO, directory].map(|ino| harness.translator.lookups(ino)), [1, 1]);

    for request in [Request::LookupNumber { ino: INO }, Request::LookupParent { ino: INO }] {
        for gone in [Ok(dfs_client::Reply::Query(found(0, INO, directory))), Err(Status::Stale)] {
            let token = harness.submit(request.clone());
            let id = expect_getattr(&mut harness, INO);
            harness.complete(id, gone);
            assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::Stale)));
        }
    }
    assert_eq!(harness.translator.lookups(INO), 1);
    harness.assert_idle();
}
