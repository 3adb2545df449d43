//! Tests how the leader grants and recalls delegations. The tests act as the clients of a single
//! node, and control the order of all messages.

mod races;
mod space;
mod starvation;
mod subtrees;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dfs_node::node::{Node, NodeConfig, NodeOutput, Start};
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{
    Frame, Hello, Lane, LinkAction, LinkEvent, LinkId, ProcessKind, SessionToken,
};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{
    Address, Attributes, Cookie, Delegation, InodeId, Name, ROOT, RequestNumber, SessionId, Term,
    Timestamp,
};
use dfs_proto::wire::message::{Body, Failure, Grant, Notice, Recall, Request, Response};
use dfs_proto::wire::namespace::{
    NewKind, Op, OpReply, Patch, Query, QueryReply, SetAttributes, Source, SyncStage, WriteAt,
    WritebackCommit,
};

const A: u64 = 0xa;
const B: u64 = 0xb;
const C: u64 = 0xc;

/// A single-node cluster, and a record of the messages it sent to each session.
struct Leader {
    node: Node,
    now: Time,
    links: BTreeMap<u64, LinkId>,
    next_link: u64,
    last_request: u64,
    /// The number of the last operation of each session.
    numbers: BTreeMap<u64, u64>,
    /// Responses by session and request ID.
    responses: BTreeMap<(u64, u64), Result<Response, Failure>>,
    /// Recall notices by session, oldest first, as (term, recall number, recalled items).
    recalls: BTreeMap<u64, Vec<(Term, u64, Vec<Recall>)>>,
    /// How often each session was asked to return reserved space.
    space_requests: BTreeMap<u64, u32>,
    /// How many messages the node has sent to the sessions.
    messages: usize,
}

impl Leader {
    /// Starts the node and opens the given caching sessions.
    fn with(sessions: &[u64]) -> Leader {
        let address = Address::Tcp { host: "n".into(), port: 1 };
        let start = Start::Bootstrap { replicas: 1 };
        let config = NodeConfig::new(address, 64 << 20, start);
        let now = Time(1_000_000_000);
        let mut leader = Leader {
            node: Node::new(config, now, Timestamp { seconds: 1_000, nanos: 0 }, 7),
            now,
            links: BTreeMap::new(),
            next_link: LinkId::INCOMING,
            last_request: 0,
            numbers: BTreeMap::new(),
            responses: BTreeMap::new(),
            recalls: BTreeMap::new(),
            space_requests: BTreeMap::new(),
            messages: 0,
        };
        leader.advance(Duration::from_secs(1));
        assert!(leader.node.is_ready());
        for &session in sessions {
            leader.connect(session);
            let opened = leader.call(session, Request::OpenSession { is_caching: true }).unwrap();
            assert!(matches!(opened, Response::Renewed { era: 1, .. }), "{opened:?}");
        }
        leader
    }

    /// As with `revoke_after=4s` on all mounts.
    fn shorten_grace_periods(&mut self) {
        for session in Vec::from_iter(self.links.keys().copied()) {
            self.call(session, Request::SetRevokeDelay(4000)).unwrap();
        }
    }

    fn wall(&self) -> Timestamp {
        Timestamp { seconds: 1_000 + (self.now.0 / 1_000_000_000) as i64, nanos: 0 }
    }

    fn connect(&mut self, session: u64) {
        let link = LinkId(self.next_link);
        self.next_link += 1;
        self.links.insert(session, link);
        let peer = Hello {
            cluster: Default::default(),
            kind: ProcessKind::Client,
            sender: session,
            lane: Lane::Control,
            expect: None,
            token: SessionToken::default(),
            level: Level::OWN,
        };
        self.feed(LinkEvent::Up { link, peer });
    }

    fn disconnect(&mut self, session: u64) {
        let link = self.links.remove(&session).expect("connected");
        self.feed(LinkEvent::Down { link, reason: Status::Disconnected, wrong_node: None });
    }

    fn feed(&mut self, event: LinkEvent) {
        let wall = self.wall();
        self.node.handle(self.now, wall, event);
        self.drain();
    }

    /// Runs one event loop iteration and records the messages sent.
    fn drain(&mut self) {
        while let Some(output) = self.node.poll_output() {
            let NodeOutput::Link(LinkAction::Send { link, frame }) = output else { continue };
            let Some(session) =
                self.links.iter().find(|(_, known)| **known == link).map(|(session, _)| *session)
            else {
                continue;
            };
            self.messages += 1;
            match frame.body {
                Body::Response(response) => {
                    _ = self.responses.insert((session, frame.request), response)
                }
                Body::Notice(Notice::Recall { term, number, items }) => {
                    self.recalls.entry(session).or_default().push((term, number, items));
                }
                Body::Notice(Notice::SpaceShort) => {
                    *self.space_requests.entry(session).or_default() += 1
                }
                _ => {}
            }
        }
        self.node.check_invariants();
    }

    /// Advances time without renewing leases. Uses small steps, because the leader would take a
    /// large jump to mean that its process had been suspended.
    fn advance(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now = (self.now + Duration::from_millis(50)).min(end);
            let wall = self.wall();
            self.node.on_deadline(self.now, wall);
            self.drain();
        }
    }

    /// Advances time while the given sessions renew their leases.
    fn advance_renewing(&mut self, duration: Duration, sessions: &[u64]) {
        let end = self.now + duration;
        while self.now < end {
            sessions.iter().for_each(|&session| _ = self.renew(session));
            self.advance(Duration::from_millis(500).min(end.since(self.now)));
        }
    }

    /// Repeats a request that a silent session blocks, as a waiting client does. Returns `None` if
    /// it has no other answer within `duration`.
    fn keep_asking(
        &mut self,
        session: u64,
        request: Request,
        duration: Duration,
    ) -> Option<Result<Response, Status>> {
        let (end, mut id) = (self.now + duration, self.send(session, request.clone()));
        while self.now < end {
            self.advance_renewing(Duration::from_millis(250), &[session]);
            match self.response(session, id) {
                Some(Err(Status::SilentWriter)) => id = self.send(session, request.clone()),
                None => {}
                answer => return answer,
            }
        }
        None
    }

    /// Delivers a request without finishing the event loop iteration. Returns the request ID.
    fn deliver(&mut self, link: LinkId, request: Request) -> u64 {
        self.last_request += 1;
        let (request, body) = (self.last_request, Body::Request(request));
        let frame = Frame { request, body, payload: Bytes::new() };
        let wall = self.wall();
        self.node.handle(self.now, wall, LinkEvent::Received { link, frame });
        request
    }

    /// Sends a request that may block. Returns the request ID to pass to `response`.
    fn send(&mut self, session: u64, request: Request) -> u64 {
        let request = self.deliver(self.links[&session], request);
        self.drain();
        request
    }

    /// Takes the response to a request, or returns `None` if it is still blocked.
    fn response(&mut self, session: u64, request: u64) -> Option<Result<Response, Status>> {
        self.responses
            .remove(&(session, request))
            .map(|answer| answer.map_err(|failure| failure.status))
    }

    /// Sends a request and returns its response. Panics if it blocks.
    fn call(&mut self, session: u64, request: Request) -> Result<Response, Status> {
        let id = self.send(session, request.clone());
        self.response(session, id)
            .unwrap_or_else(|| panic!("session {session:x} is blocked on {request:?}"))
    }

    fn renew(&mut self, session: u64) -> Result<u64, Status> {
        self.renew_committing(session, Term(0), Vec::new())
    }

    /// Renews a session, reporting that it is still flushing writes for the given recalls. Returns
    /// the delegation generation (a counter that advances when the session loses all its
    /// delegations), or 0 if no lease was granted. `RightLost` means that the session is suspended.
    fn renew_committing(
        &mut self,
        session: u64,
        term: Term,
        committing_recalls: Vec<u64>,
    ) -> Result<u64, Status> {
        match self.call(
            session,
            Request::Renew {
                answered_below: RequestNumber(1),
                oldest_open_upload: 1,
                term,
                committing_recalls,
            },
        )? {
            Response::Renewed { era, delegations_max: 1.., .. } => Ok(era),
            Response::Suspended(_) => Err(Status::RightLost),
            other => panic!("{other:?}"),
        }
    }

    /// Wraps the operation in a request with the session's next request number.
    fn request(&mut self, session: u64, op: Op) -> Request {
        let number = self.numbers.entry(session).or_default();
        *number += 1;
        Request::Namespace {
            number: RequestNumber(*number),
            answered_below: RequestNumber(1),
            oldest_open_upload: 1,
            op,
        }
    }

    /// Like `send`, for an operation.
    fn send_op(&mut self, session: u64, op: Op) -> u64 {
        let request = self.request(session, op);
        self.send(session, request)
    }

    /// Like `call`, for an operation.
    fn op(&mut self, session: u64, op: Op) -> Result<(OpReply, Vec<Grant>), Status> {
        let request = self.request(session, op);
        self.call(session, request).map(op_reply)
    }

    /// Commits `write` as a buffered write, without returning the delegation.
    fn commit(&mut self, session: u64, write: Op) -> Result<(), Status> {
        match self.op(session, commit(vec![write], Timestamp::default(), false))? {
            (OpReply::Committed { outcomes, .. }, _) => outcomes[0],
            other => panic!("{other:?}"),
        }
    }

    /// Reserves up to `bytes` for the session. Returns the resulting reservation and the last inode
    /// number that the session allocated.
    fn reserve(&mut self, session: u64, bytes: u64) -> (u64, InodeId) {
        match self.op(session, Op::SetReservation { bytes, numbers: 0 }).unwrap().0 {
            OpReply::Reserved { bytes, last_inode, .. } => (bytes, last_inode),
            other => panic!("{other:?}"),
        }
    }

    /// Like `call`, for a query.
    fn query(&mut self, session: u64, query: Query) -> Result<(QueryReply, Vec<Grant>), Status> {
        self.call(session, Request::Query(query)).map(query_reply)
    }

    /// Creates a file in the root, with a write delegation if `write` is set.
    fn create(&mut self, session: u64, text: &str, write: bool) -> Attributes {
        match self.op(session, create(text, write)).unwrap() {
            (OpReply::Entry { attributes, created: true, write_granted }, _)
                if write_granted == write =>
            {
                attributes
            }
            other => panic!("{other:?}"),
        }
    }

    /// The session's unacknowledged recalls.
    fn recalls(&self, session: u64) -> Vec<Recall> {
        self.recalls
            .get(&session)
            .into_iter()
            .flatten()
            .flat_map(|(_, _, items)| items.clone())
            .collect()
    }

    /// Acknowledges all recalls that the session was sent.
    fn acknowledge(&mut self, session: u64) {
        for (term, number, _) in self.recalls.remove(&session).unwrap_or_default() {
            assert_eq!(self.call(session, Request::Recalled { term, number }), Ok(Response::Done));
        }
    }
}

fn op_reply(response: Response) -> (OpReply, Vec<Grant>) {
    match response {
        Response::OpReply { replied, grants, .. } => (replied, grants),
        Response::Relinked { replied, grants, .. } => (replied, grants),
        other => panic!("{other:?}"),
    }
}

fn query_reply(response: Response) -> (QueryReply, Vec<Grant>) {
    match response {
        Response::QueryReply { answer, grants, .. } => (answer, grants),
        other => panic!("{other:?}"),
    }
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn create(text: &str, write: bool) -> Op {
    create_in(ROOT, text, NewKind::File, write)
}

fn create_in(parent: InodeId, text: &str, kind: NewKind, write: bool) -> Op {
    Op::Create {
        parent,
        name: name(text),
        kind,
        mode: 0o644,
        uid: 0,
        gid: 0,
        exclusive: true,
        keep_open: false,
        acquire_write: write,
        umask: 0,
    }
}

fn unlink(text: &str) -> Op {
    Op::Unlink { parent: ROOT, name: name(text) }
}

fn lookup(text: &str) -> Query {
    Query::Lookup { parent: ROOT, name: name(text) }
}

fn chmod(ino: InodeId, mode: u16) -> Op {
    let set = SetAttributes { mode: Some(mode), ..SetAttributes::default() };
    Op::SetAttributes { ino, set, required_owner: None }
}

fn write(ino: InodeId, text: &str) -> Op {
    let source = Source::Inline(Bytes::copy_from_slice(text.as_bytes()));
    let patches = vec![Patch { at: WriteAt::Offset(0), length: text.len() as u64, source }];
    Op::Write { ino, patches, chunks: Vec::new(), kill_privileges: false }
}

/// Converts `Op::Write`s into a writeback commit of data that was buffered at `written_at`.
fn commit(writes: Vec<Op>, written_at: Timestamp, returns_delegation: bool) -> Op {
    let commit = |write: Op| {
        let Op::Write { ino, patches, chunks, kill_privileges } = write else {
            panic!("not a write")
        };
        let written_at = Some(written_at);
        let after_step = 0;
        WritebackCommit {
            ino,
            after_step,
            patches,
            chunks,
            kill_privileges,
            written_at,
            returns_delegation,
        }
    };
    Op::Commit(writes.into_iter().map(commit).collect())
}

fn grant(ino: InodeId, delegation: Delegation) -> Grant {
    Grant { ino, delegation }
}

/// A renewal that acknowledges or abandons all operations below `answered_below`.
fn renewal(answered_below: u64) -> Request {
    Request::Renew {
        answered_below: RequestNumber(answered_below),
        oldest_open_upload: 1,
        term: Term(0),
        committing_recalls: Vec::new(),
    }
}

#[test]
fn replies_grant_delegations_without_recalls() {
    let mut leader = Leader::with(&[A, B]);
    let (_, grants) = leader.query(B, lookup("x")).unwrap();
    assert_eq!(grants, [grant(ROOT, Delegation::NAMES)], "an absent name may be cached as well");
    let before = leader.messages;
    let file = leader.create(B, "x", false);
    assert_eq!(leader.messages - before, 1, "a session's own delegations do not conflict");
    let (_, grants) = leader.query(A, lookup("x")).unwrap();
    assert_eq!(grants, [grant(ROOT, Delegation::NAMES), grant(file.ino, Delegation::READ)]);
    let (answer, grants) =
        leader.query(A, Query::ReadDirectory { ino: ROOT, after: Cookie(0), limit: 10 }).unwrap();
    assert_eq!(
        grants,
        [grant(ROOT, Delegation::NAMES.with(Delegation::READ)), grant(file.ino, Delegation::READ)]
    );
    assert!(matches!(answer, QueryReply::Directory { entries, .. } if entries[0].attributes_valid));
    assert!(leader.recalls.is_empty());
}

#[test]
fn mutation_waits_for_recall_acknowledgments() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", false);
    leader.query(B, lookup("x")).unwrap();
    let before = leader.messages;
    let request = leader.send_op(A, chmod(file.ino, 0o600));
    assert_eq!(leader.response(A, request), None);
    assert_eq!(leader.recalls(B), [Recall::Inode { ino: file.ino, keep: Delegation::DATA }]);
    // During the recall, queries see the old state and get no delegation.
    let (answer, grants) = leader.query(B, Query::Attributes { ino: file.ino }).unwrap();
    assert!(
        matches!(answer, QueryReply::Attributes(seen) if seen.mode == 0o644) && grants.is_empty()
    );
    leader.acknowledge(B);
    assert!(matches!(leader.response(A, request), Some(Ok(Response::OpReply { .. }))));
    assert_eq!(
        leader.messages - before,
        4,
        "one recall, plus responses to the acknowledgment, the query and the chmod"
    );
    let (answer, grants) = leader.query(B, Query::Attributes { ino: file.ino }).unwrap();
    assert!(matches!(answer, QueryReply::Attributes(seen) if seen.mode == 0o600));
    assert_eq!(grants, [grant(file.ino, Delegation::READ)]);
}

#[test]
fn open_file_keeps_its_data_delegated_until_a_write() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(A, "x", false).ino;
    leader.query(B, Query::Attributes { ino }).unwrap();
    leader.send_op(A, chmod(ino, 0o600));
    assert_eq!(
        leader.query(B, Query::Open { ino, sequence: 1 }).unwrap().1,
        [grant(ino, Delegation::DATA)]
    );
    leader.acknowledge(B);
    leader.op(A, chmod(ino, 0o644)).unwrap();
    let acquire = Op::AcquireWrites(vec![ino]);
    assert_eq!(leader.op(A, acquire).err(), Some(Status::Conflict));
    let request = leader.send_op(A, write(ino, "new"));
    assert_eq!(leader.response(A, request), None);
    assert_eq!(leader.recalls(B), [Recall::Inode { ino, keep: Delegation::NONE }]);
    leader.acknowledge(B);
    assert!(leader.response(A, request).is_some());
    leader.op(A, write(ino, "newer")).unwrap();
}

#[test]
fn recall_is_resent_until_acknowledged() {
    let mut leader = Leader::with(&[A, B, C]);
    let file = leader.create(A, "x", false);
    leader.query(B, Query::Attributes { ino: file.ino }).unwrap();
    leader.disconnect(B);
    let request = leader.send_op(A, chmod(file.ino, 0o600));
    assert!(leader.recalls(B).is_empty());
    leader.connect(B);
    let (term, number, _) = leader.recalls[&B][0].clone();
    leader.advance_renewing(2 * limits::RECALL_RESEND, &[B]);
    assert!(leader.recalls[&B].len() >= 2, "the recall was not resent");
    leader.call(C, Request::Recalled { term, number }).unwrap();
    leader.call(B, Request::Recalled { term: Term(term.0 + 1), number }).unwrap();
    leader.call(B, Request::Recalled { term, number: number + 1 }).unwrap();
    assert_eq!(leader.response(A, request), None);
    leader.acknowledge(B);
    assert!(leader.response(A, request).is_some());
}

#[test]
fn create_recalls_cached_entry() {
    let mut leader = Leader::with(&[A, B]);
    leader.query(B, lookup("y")).unwrap();
    leader.query(B, Query::Attributes { ino: ROOT }).unwrap();
    let request = leader.send_op(A, create("x", false));
    assert_eq!(leader.recalls(B), [Recall::Name { directory: ROOT, name: name("x") }]);
    let (_, grants) = leader.query(B, lookup("x")).unwrap();
    assert!(grants.is_empty(), "a directory that is about to change must not be delegated");
    leader.acknowledge(B);
    assert!(leader.response(A, request).is_some());
    // The session may still cache the other entries, but not the directory's attributes.
    let other = leader.send_op(A, create("z", false));
    assert_eq!(leader.recalls(B), [Recall::Name { directory: ROOT, name: name("z") }]);
    leader.acknowledge(B);
    assert!(leader.response(A, other).is_some());
    let change = leader.send_op(A, chmod(ROOT, 0o700));
    assert!(leader.response(A, change).is_some(), "nobody caches the attributes");
}

#[test]
fn repeated_entry_recalls_revoke_directory() {
    let mut leader = Leader::with(&[A, B]);
    leader.query(B, lookup("y")).unwrap();
    for index in 0..limits::NAME_RECALLS_MAX {
        let request = leader.send_op(A, create(&format!("f{index}"), false));
        assert!(matches!(leader.recalls(B)[..], [Recall::Name { .. }]));
        leader.acknowledge(B);
        assert!(leader.response(A, request).is_some());
    }
    leader.send_op(A, create("last", false));
    assert_eq!(leader.recalls(B), [Recall::Inode { ino: ROOT, keep: Delegation::SEARCH }]);
    leader.acknowledge(B);
    leader.create(A, "free", false);
}

#[test]
fn read_recalls_write_delegation() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", true);
    let (answer, grants) =
        leader.query(B, Query::ReadDirectory { ino: ROOT, after: Cookie(0), limit: 10 }).unwrap();
    assert!(
        matches!(answer, QueryReply::Directory { entries, .. } if !entries[0].attributes_valid),
        "a listing does not wait"
    );
    assert_eq!(grants, [grant(ROOT, Delegation::NAMES.with(Delegation::READ))]);
    let request = leader.send(B, Request::Query(lookup("x")));
    assert_eq!(
        leader.recalls(A),
        [Recall::Inode { ino: file.ino, keep: Delegation::NAMES.with(Delegation::READ) }]
    );
    // An acknowledgment is not enough: returning a write delegation must go through the log.
    let (term, number, _) = leader.recalls[&A][0].clone();
    leader.call(A, Request::Recalled { term, number }).unwrap();
    assert_eq!(leader.response(B, request), None);
    let written = Timestamp { seconds: leader.wall().seconds, nanos: 5 };
    leader.op(A, commit(vec![write(file.ino, "text")], written, true)).unwrap();
    leader.acknowledge(A);
    let Some(Ok(response)) = leader.response(B, request) else { panic!("still blocked") };
    let (QueryReply::Attributes(seen), grants) = query_reply(response) else {
        panic!("no attributes")
    };
    assert_eq!((seen.size, seen.mtime, seen.ctime), (4, written, written));
    assert!(grants.contains(&grant(file.ino, Delegation::READ)));
    assert_eq!(leader.commit(A, write(file.ino, "late")), Err(Status::RightLost));
}

#[test]
fn open_elsewhere_does_not_prevent_write_delegation() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", false);
    leader.query(B, Query::Open { ino: file.ino, sequence: 1 }).unwrap();
    let request = leader.send_op(A, Op::AcquireWrite { ino: file.ino });
    assert_eq!(leader.recalls(B), [Recall::Inode { ino: file.ino, keep: Delegation::NONE }]);
    assert_eq!(leader.response(A, request), None);
    leader.acknowledge(B);
    let (granted, _) =
        op_reply(leader.response(A, request).expect("the leader has replied").unwrap());
    assert!(matches!(granted, OpReply::WriteDelegation { granted: true, .. }));
    leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
    let (refused, grants) = leader.op(A, Op::AcquireWrite { ino: file.ino }).unwrap();
    assert!(
        matches!(refused, OpReply::WriteDelegation { granted: false, .. }) && grants.is_empty(),
        "a delegation must not be granted again while it is being recalled"
    );
}

#[test]
fn retry_replaces_pending_request() {
    let mut leader = Leader::with(&[A, B]);
    leader.query(B, lookup("x")).unwrap();
    let request = leader.request(A, create("x", false));
    let first = leader.send(A, request.clone());
    let entries = leader.node.namespace().applied();
    let second = leader.send(A, request.clone());
    leader.acknowledge(B);
    assert_eq!(leader.response(A, first), None);
    let (_, grants) =
        op_reply(leader.response(A, second).expect("the leader has replied").unwrap());
    assert!(!grants.is_empty());
    assert_eq!(
        leader.node.namespace().applied() - entries,
        1,
        "the request and its retry must share one log entry"
    );
    // Later retries get the original result but no delegations, because the file may have changed.
    let (again, grants) = leader.call(A, request).map(op_reply).unwrap();
    assert!(matches!(again, OpReply::Entry { created: true, .. }) && grants.is_empty());
}

#[test]
fn recall_wait_ends_at_lease_expiry() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", false);
    leader.query(B, Query::Attributes { ino: file.ino }).unwrap();
    let request = leader.send_op(A, chmod(file.ino, 0o600));
    leader.advance_renewing(limits::SESSION_LEASE, &[A]);
    assert_eq!(leader.response(A, request), None);
    leader.advance_renewing(Duration::from_secs(1), &[A]);
    assert!(leader.response(A, request).is_some());
    // `B`'s lease has expired, so its first renewal is granted no lease and returns 0. The second
    // returns generation 2, which tells `B` that its delegations from generation 1 are void.
    assert_eq!((leader.renew(B), leader.renew(B)), (Ok(0), Ok(2)));
    let (_, grants) = leader.query(B, Query::Attributes { ino: file.ino }).unwrap();
    assert_eq!(grants, [grant(file.ino, Delegation::READ)]);
}

#[test]
fn silent_writer_is_suspended() {
    let mut leader = Leader::with(&[A, B]);
    leader.shorten_grace_periods();
    let [file, other] = ["x", "y"].map(|name| leader.create(A, name, true).ino);
    let request = Request::Query(Query::Attributes { ino: file });
    assert!(leader.keep_asking(B, request, 2 * limits::SESSION_LEASE).is_some());
    let writers = [file, other].map(|ino| leader.node.namespace().writer(ino));
    assert_eq!(writers, [None, Some(SessionId(A))]);
    leader.query(B, Query::Sync(SyncStage::Begin)).expect("a sync skips the session");
    assert_eq!(leader.query(A, Query::Attributes { ino: file }), Err(Status::SilentWriter));
    assert!(leader.renew(A).is_err());
    assert_eq!(leader.renew(A), Err(Status::RightLost));
}

#[test]
fn ignoring_recall_forfeits_lease() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", false);
    leader.query(B, Query::Attributes { ino: file.ino }).unwrap();
    let request = leader.send_op(A, chmod(file.ino, 0o600));
    leader.advance_renewing(limits::SESSION_LEASE, &[A, B]);
    assert_eq!(leader.response(A, request), None);
    leader.advance_renewing(limits::SESSION_LEASE + Duration::from_millis(1_200), &[A, B]);
    assert!(
        leader.response(A, request).is_some(),
        "the chmod must complete once B has lost its lease"
    );
    assert!(leader.renew(B).is_ok_and(|era| era == 2));
}

#[test]
fn writeback_progress_extends_recall_deadline() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", true);
    leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
    for _ in 0..6 {
        leader.advance_renewing(Duration::from_secs(2), &[A, B]);
        leader.commit(A, write(file.ino, "text")).unwrap();
    }
    let request = leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
    assert_eq!(leader.response(B, request), None);
    leader.op(A, Op::ReturnWrite { ino: file.ino }).unwrap();
    leader.acknowledge(A);
    assert!(leader.response(B, request).is_some());
}

#[test]
fn batched_commit_counts_for_each_file() {
    let mut leader = Leader::with(&[A, B]);
    let files = ["x", "y", "z"].map(|text| leader.create(A, text, text != "z").ino);
    leader.send(B, Request::Query(Query::Attributes { ino: files[1] }));
    leader.advance_renewing(Duration::from_secs(3), &[A, B]);
    let writes = files.map(|ino| write(ino, "text")).to_vec();
    let (replied, grants) = leader.op(A, commit(writes, Timestamp::default(), false)).unwrap();
    let OpReply::Committed { outcomes, attributes } = replied else { panic!("{replied:?}") };
    assert_eq!(outcomes, [Ok(()), Ok(()), Err(Status::RightLost)]);
    assert_eq!(attributes.iter().map(|known| known.ino).collect::<Vec<_>>(), files[..2]);
    assert_eq!(grants, [grant(files[0], Delegation::READ), grant(files[1], Delegation::READ)]);
    // The commit counts as progress on the recalled file. Without it, `A` would be evicted during
    // this wait.
    leader.advance_renewing(Duration::from_millis(6500), &[A, B]);
    assert_eq!(leader.node.namespace().writer(files[1]), Some(SessionId(A)));
}

#[test]
fn flush_reports_extend_deadline_up_to_limit() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", true);
    leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
    let (term, number, _) = leader.recalls[&A][0];
    let report = |leader: &mut Leader, duration: Duration, term: Term, number: u64| {
        let end = leader.now + duration;
        while leader.now < end && leader.renew_committing(A, term, vec![number]).is_ok() {
            _ = leader.renew(B);
            leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
            leader.advance(Duration::from_millis(500));
        }
    };
    report(&mut leader, limits::FLUSH_WAIT_MAX, term, number);
    assert_eq!(
        leader.node.namespace().writer(file.ino),
        Some(SessionId(A)),
        "A must keep its delegation while it reports an ongoing flush"
    );
    leader.commit(A, write(file.ino, "text")).unwrap();
    report(&mut leader, limits::FLUSH_WAIT_MAX, term, number);
    assert_eq!(
        leader.node.namespace().writer(file.ino),
        Some(SessionId(A)),
        "a commit must restart the time limit for flushing"
    );
    // Without another commit, renewals that report an ongoing flush stop extending the recall
    // deadline. Those with the wrong term or recall number never extend it.
    report(&mut leader, 3 * limits::SESSION_LEASE, term, number);
    assert_eq!(leader.node.namespace().writer(file.ino), None);
    assert_eq!(leader.renew(A), Err(Status::RightLost));

    for (term, number) in [(Term(term.0 + 1), number), (term, number + 1)] {
        let mut leader = Leader::with(&[A, B]);
        let file = leader.create(A, "x", true);
        leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
        report(&mut leader, 3 * limits::SESSION_LEASE, term, number);
        assert_eq!(leader.node.namespace().writer(file.ino), None, "{term:?} {number}");
    }
}

#[test]
fn leader_pause_does_not_consume_flush_time() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", true);
    leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
    let (term, number, _) = leader.recalls[&A][0];
    leader.now = leader.now + 2 * limits::FLUSH_WAIT_MAX;
    let end = leader.now + 2 * limits::SESSION_LEASE;
    while leader.now < end {
        leader.advance(Duration::from_millis(500));
        assert!(leader.renew_committing(A, term, vec![number]).is_ok(), "A was evicted");
    }
    assert_eq!(leader.node.namespace().writer(file.ino), Some(SessionId(A)));
}

#[test]
fn query_blocked_by_writer_times_out() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", true);
    let getattr = leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
    let (term, number, _) = leader.recalls[&A][0];
    let end = leader.now + limits::OP_TIMEOUT + Duration::from_secs(1);
    while leader.now < end {
        assert!(leader.renew_committing(A, term, vec![number]).is_ok() && leader.renew(B).is_ok());
        leader.advance(Duration::from_millis(500));
    }
    assert_eq!(leader.response(B, getattr), Some(Err(Status::Unavailable)));
    leader.op(A, Op::ReturnWrite { ino: file.ino }).unwrap();
    leader.acknowledge(A);
    assert!(leader.query(B, Query::Attributes { ino: file.ino }).is_ok());
}

#[test]
fn contention_suspends_delegations() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", false);
    let mut granted = 0;
    for mode in 0..limits::CONTENDED_RECALLS {
        granted += leader.query(B, Query::Attributes { ino: file.ino }).unwrap().1.len();
        leader.send_op(A, chmod(file.ino, mode as u16));
        leader.acknowledge(B);
    }
    assert_eq!(granted, limits::CONTENDED_RECALLS as usize);
    assert!(leader.query(B, Query::Attributes { ino: file.ino }).unwrap().1.is_empty());
    leader.advance_renewing(limits::CONTENDED_TIME + Duration::from_millis(100), &[A, B]);
    assert_eq!(leader.query(B, Query::Attributes { ino: file.ino }).unwrap().1.len(), 1);
}

/// Makes `ino` contended, and checks that B needs `price` queries in a row to get a delegation. One
/// query per change earns nothing.
fn assert_price(leader: &mut Leader, ino: InodeId, second: Query, price: usize) {
    let getattr = Query::Attributes { ino };
    for mode in 0..limits::CONTENDED_RECALLS {
        assert!((0..price).any(|_| !leader.query(B, getattr.clone()).unwrap().1.is_empty()));
        leader.send_op(A, chmod(ino, 0o770 + mode as u16));
        leader.acknowledge(B);
    }
    for _ in 0..10 {
        assert!(leader.query(B, getattr.clone()).unwrap().1.is_empty());
        leader.op(A, chmod(ino, 0o700)).unwrap();
    }
    let mut queries = [getattr, second].into_iter().cycle().take(price);
    let granted = queries.position(|query| !leader.query(B, query).unwrap().1.is_empty());
    assert_eq!(granted, Some(price - 1));
}

#[test]
fn use_earns_a_delegation_on_a_contended_inode() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(A, "x", false).ino;
    assert_price(&mut leader, ino, Query::Open { ino, sequence: 1 }, 2);
}

#[test]
fn changes_of_a_directory_itself_never_suspend_its_delegations() {
    let mut leader = Leader::with(&[A, B]);
    for mode in 0..2 * limits::CONTENDED_RECALLS {
        let (_, grants) = leader.query(B, Query::Attributes { ino: ROOT }).unwrap();
        assert_eq!(Vec::from_iter(grants.iter().map(|it| it.delegation)), [Delegation::READ]);
        leader.send_op(A, chmod(ROOT, 0o770 + mode as u16));
        leader.acknowledge(B);
    }
}

#[test]
fn session_end_acknowledges_recalls() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(B, "x", true);
    leader.query(B, Query::Attributes { ino: file.ino }).unwrap();
    let request = leader.send_op(A, chmod(file.ino, 0o600));
    assert_eq!(leader.response(A, request), None);
    leader.call(B, Request::EndSession).unwrap();
    assert!(leader.response(A, request).is_some());
}

#[test]
fn non_caching_session_recalls_but_gets_no_delegations() {
    let mut leader = Leader::with(&[B]);
    leader.connect(A);
    leader.call(A, Request::OpenSession { is_caching: false }).unwrap();
    let (replied, grants) = leader.op(A, create("x", true)).unwrap();
    let OpReply::Entry { attributes, write_granted: false, .. } = replied else {
        panic!("{replied:?}")
    };
    assert!(grants.is_empty());
    leader.query(B, lookup("x")).unwrap();
    let request = leader.send_op(A, unlink("x"));
    assert!(
        leader.recalls(B).contains(&Recall::Inode { ino: attributes.ino, keep: Delegation::NONE })
    );
    leader.acknowledge(B);
    assert!(leader.response(A, request).is_some());
}

#[test]
fn delegations_are_granted_only_on_current_connection() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", true);
    let old = leader.links[&B];
    leader.send(B, Request::Query(Query::Attributes { ino: file.ino }));
    leader.connect(B);
    leader.renew(B).unwrap();
    // The query arrived on the old connection, which is still up, but recalls use the new one.
    leader.op(A, Op::ReturnWrite { ino: file.ino }).unwrap();
    leader.links.insert(B, old);
    leader.acknowledge(A);
    let responses: Vec<_> = leader.responses.values().cloned().collect();
    assert!(
        matches!(&responses[..], [Ok(Response::QueryReply { grants, .. })] if grants.is_empty()),
        "{responses:?}"
    );
}
