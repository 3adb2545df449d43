//! Tests of the network layer: handshakes and frames between two `Net`s in one thread, and the
//! stability of message encodings.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dfs_proto::level::Level;
use dfs_proto::link::{
    Frame, Hello, Lane, LinkAction, LinkEvent, LinkId, ProcessKind, SessionToken,
};
use dfs_proto::status::Status;
use dfs_proto::types::{
    Address, ByteRange, ChunkHash, ClusterId, Delegation, Epoch, InodeId, Name, NodeId,
    RequestNumber, SessionId, Term, UploadId,
};
use dfs_proto::wire::access::Access;
use dfs_proto::wire::codec;
use dfs_proto::wire::fsck::{Check, Checked, Flaw, Position, Rule, TablesSlice};
use dfs_proto::wire::message::{
    Body, ClusterState, DebugAction, Grant, Notice, RecoveryState, Request, Response,
};
use dfs_proto::wire::namespace::{Op, OpReply, Patch, Query, Source, WriteAt};
use dfs_runtime::net::Net;
use dfs_runtime::secret::{Encryption, Key, SecretFile};
use dfs_test_support::TempDir;

const CLUSTER: ClusterId = ClusterId(0xabcdef);
const SERVER: u64 = 11;
const CLIENT: u64 = 22;

fn hello(sender: u64, lane: Lane) -> Hello {
    let token = SessionToken::default();
    let level = Level::OWN;
    Hello { cluster: CLUSTER, kind: ProcessKind::Node, sender, lane, expect: None, token, level }
}

/// The handshake message of a client whose token matches its session ID.
fn client_hello(lane: Lane) -> Hello {
    let token = SessionToken::new(CLIENT.into());
    Hello { kind: ProcessKind::Client, token, ..hello(token.session().0, lane) }
}

fn tcp() -> Address {
    "127.0.0.1:0".parse().unwrap()
}

fn unix(directory: &TempDir) -> Address {
    Address::Unix(directory.path().join("socket"))
}

/// A server and a client, with the events that each has received.
struct Pair {
    server: Net,
    client: Net,
    address: Address,
    at_server: Vec<LinkEvent>,
    at_client: Vec<LinkEvent>,
}

impl Pair {
    fn new(address: &Address) -> Pair {
        let mut server = Net::new().unwrap();
        server.set_identity(hello(SERVER, Lane::Control));
        let address = server.listen(address).unwrap();
        Pair {
            server,
            client: Net::new().unwrap(),
            address,
            at_server: Vec::new(),
            at_client: Vec::new(),
        }
    }

    fn poll_once(&mut self) {
        self.client.poll(Some(Duration::from_millis(1)), &mut self.at_client).unwrap();
        self.server.poll(Some(Duration::from_millis(1)), &mut self.at_server).unwrap();
    }

    /// Runs both until the condition holds.
    fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Pair) -> bool) {
        let begin = Instant::now();
        while !holds(self) {
            assert!(
                begin.elapsed() < Duration::from_secs(30),
                "{what} never happened: {:?} {:?}",
                self.at_client.len(),
                self.at_server.len()
            );
            self.poll_once();
        }
    }

    fn connect(&mut self, link: LinkId, hello: Hello) {
        self.client.act(LinkAction::Connect { link, address: self.address.clone(), hello });
    }

    /// Connects and waits for both sides to complete the handshake. Returns the server's link ID.
    fn link(&mut self, link: LinkId, hello: Hello) -> LinkId {
        self.connect(link, hello);
        self.until("the handshake", |pair| {
            ups(&pair.at_client).len() == 1 && ups(&pair.at_server).len() == 1
        });
        assert_eq!(ups(&self.at_client)[0].1.sender, SERVER);
        let (incoming, seen) = ups(&self.at_server)[0];
        assert_eq!((seen.sender, seen.lane, seen.kind), (hello.sender, hello.lane, hello.kind));
        assert!(incoming.is_incoming());
        self.at_client.clear();
        self.at_server.clear();
        incoming
    }
}

fn ups(events: &[LinkEvent]) -> Vec<(LinkId, Hello)> {
    let up = |event: &LinkEvent| match event {
        LinkEvent::Up { link, peer } => Some((*link, *peer)),
        _ => None,
    };
    events.iter().filter_map(up).collect()
}

fn downs(events: &[LinkEvent]) -> Vec<(LinkId, Status, Option<NodeId>)> {
    let down = |event: &LinkEvent| match event {
        LinkEvent::Down { link, reason, wrong_node } => Some((*link, *reason, *wrong_node)),
        _ => None,
    };
    events.iter().filter_map(down).collect()
}

fn frames(events: &[LinkEvent]) -> Vec<&Frame> {
    fn frame(event: &LinkEvent) -> Option<&Frame> {
        match event {
            LinkEvent::Received { frame, .. } => Some(frame),
            _ => None,
        }
    }
    events.iter().filter_map(frame).collect()
}

fn received_on(events: &[LinkEvent]) -> Vec<LinkId> {
    let link = |event: &LinkEvent| match event {
        LinkEvent::Received { link, .. } => Some(*link),
        _ => None,
    };
    events.iter().filter_map(link).collect()
}

fn pattern(seed: usize, length: usize) -> Bytes {
    (0..length)
        .map(|index| (index.wrapping_mul(31) ^ (index >> 8) ^ seed) as u8)
        .collect::<Vec<_>>()
        .into()
}

fn put(request: u64, payload: Bytes) -> Frame {
    let upload_id = UploadId { session: SessionId(CLIENT), counter: request };
    let body = Body::Request(Request::Put {
        epoch: Epoch(1),
        hash: ChunkHash([request as u8; 32]),
        upload_id,
    });
    Frame { request, body, payload }
}

fn round_trip(address: &Address, secret: Option<&SecretFile>) {
    let mut pair = Pair::new(address);
    pair.server.set_secret(secret.cloned());
    pair.client.set_secret(secret.cloned());
    let link = LinkId(1);
    let incoming = pair.link(link, hello(CLIENT, Lane::Bulk));
    let lengths = [0, 1, 100, 2048, 2049, 65_536, 1 << 20, 3, (1 << 20) - 1, 0, 300_000];
    for (index, &length) in lengths.iter().enumerate() {
        let frame = put(index as u64, pattern(index, length));
        pair.client.act(LinkAction::Send { link, frame });
    }
    pair.until("every request", |pair| frames(&pair.at_server).len() == lengths.len());
    for (index, frame) in frames(&pair.at_server).iter().enumerate() {
        assert_eq!(frame.request, index as u64);
        assert_eq!(frame.body, put(index as u64, Bytes::new()).body);
        assert!(frame.payload == pattern(index, lengths[index]), "payload {index}");
    }
    let body = Body::Response(Ok(Response::Bytes {
        range: ByteRange { offset: 0, length: 5 },
        total: 5,
        proof: Vec::new(),
    }));
    pair.server.act(LinkAction::Send {
        link: incoming,
        frame: Frame { request: 4, body: body.clone(), payload: pattern(9, 5) },
    });
    pair.until("the response", |pair| !frames(&pair.at_client).is_empty());
    assert_eq!((frames(&pair.at_client)[0].request, &frames(&pair.at_client)[0].body), (4, &body));

    let sent = pair.client.counters().bulk;
    let received = pair.server.counters().bulk;
    assert_eq!((sent.frames_out, sent.frames_in), (lengths.len() as u64, 1));
    assert_eq!((sent.bytes_out, sent.bytes_in), (received.bytes_in, received.bytes_out));
    assert_eq!(pair.server.counters().control, Default::default());

    pair.client.act(LinkAction::Close { link });
    pair.until("the disconnect", |pair| {
        downs(&pair.at_server) == [(incoming, Status::Disconnected, None)]
    });
    pair.until("the socket's release", |pair| pair.client.connections() == 0);
    assert!(downs(&pair.at_client).is_empty());
}

#[test]
fn frames_round_trip_over_tcp() {
    round_trip(&tcp(), None);
}

/// A secret file with these keys.
fn secret_file(directory: &TempDir, name: &str, keys: &[&Key]) -> SecretFile {
    let lines: String = keys.iter().map(|key| format!("{}\n", key.line().as_str())).collect();
    let path = directory.file(name, lines.as_bytes());
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    SecretFile::open(&path).unwrap()
}

fn key(encryption: Encryption) -> Key {
    Key::generate(encryption).unwrap()
}

#[test]
fn authenticated_frames_round_trip_over_every_transport() {
    let directory = TempDir::new();
    for encryption in [Encryption::Secure, Encryption::Integrity] {
        let secret = secret_file(&directory, "secret", &[&key(encryption)]);
        round_trip(&tcp(), Some(&secret));
        round_trip(&unix(&directory), Some(&secret));
    }
}

#[test]
fn secret_mismatch_is_reported_without_plaintext_fallback() {
    let directory = TempDir::new();
    let one = secret_file(&directory, "one", &[&key(Encryption::Secure)]);
    let other = secret_file(&directory, "other", &[&key(Encryption::Secure)]);
    for (server, client, reason) in [
        (Some(&one), None, Status::SecretMissing),
        (None, Some(&one), Status::NoSecret),
        (Some(&one), Some(&other), Status::WrongSecret),
    ] {
        let mut pair = Pair::new(&tcp());
        pair.server.set_secret(server.cloned());
        pair.client.set_secret(client.cloned());
        pair.connect(LinkId(1), hello(CLIENT, Lane::Control));
        pair.until("a refusal", |pair| !downs(&pair.at_client).is_empty());
        assert_eq!(downs(&pair.at_client), [(LinkId(1), reason, None)]);
        pair.until("the disconnect", |pair| pair.server.connections() == 0);
        assert!(pair.at_server.is_empty());
        assert_eq!(pair.server.counters().refused, 1);
    }
}

#[test]
fn key_roles_and_revocation_are_enforced() {
    let directory = TempDir::new();
    let old = key(Encryption::Secure);
    let new = key(Encryption::Secure);
    let root = secret_file(&directory, "nodes", &[&old]);
    let reader = root.secret().key_for(Access::Reader).unwrap();
    let mut pair = Pair::new(&tcp());
    pair.server.set_secret(Some(root));
    pair.client.set_secret(Some(secret_file(&directory, "reader", &[&reader])));
    let link = LinkId(1);
    let incoming = pair.link(link, client_hello(Lane::Control));
    for (request, body) in [(1, Request::Shutdown), (2, Request::Status)] {
        let frame = Frame { request, body: Body::Request(body), payload: Bytes::new() };
        pair.client.act(LinkAction::Send { link, frame });
    }
    pair.until("the request that is allowed", |pair| !frames(&pair.at_server).is_empty());
    assert_eq!(frames(&pair.at_server)[0].request, 2);
    pair.until("the refusal", |pair| !frames(&pair.at_client).is_empty());
    let refused = Body::Response(Err(Status::RoleTooLow.into()));
    assert_eq!(
        (frames(&pair.at_client)[0].request, &frames(&pair.at_client)[0].body),
        (1, &refused)
    );
    // Only a node key may claim to be a node.
    pair.connect(LinkId(2), hello(CLIENT, Lane::Control));
    pair.until("the impostor's disconnect", |pair| downs(&pair.at_client).len() == 1);
    // Adding a key leaves the connection open. Removing the key that it uses closes it.
    let own_key = |pair: &Pair| pair.server.secret().map(|secret| secret.own().clone());
    let first = own_key(&pair);
    secret_file(&directory, "nodes", &[&new, &old]);
    pair.until("the server reads the second key", |pair| own_key(pair) != first);
    assert!(downs(&pair.at_server).is_empty());
    secret_file(&directory, "nodes", &[&new]);
    pair.until("the disconnect", |pair| {
        downs(&pair.at_server) == [(incoming, Status::WrongSecret, None)]
    });
}

/// A stolen machine keeps its old secret file, so the other side must close the connection.
#[test]
fn key_revocation_closes_outgoing_connections() {
    let directory = TempDir::new();
    let old = key(Encryption::Secure);
    let new = key(Encryption::Secure);
    let mut pair = Pair::new(&tcp());
    pair.server.set_secret(Some(secret_file(&directory, "stolen", &[&old])));
    // Start with two keys, so that the rewrite below changes the file's length. The client could
    // otherwise miss the change, because both writes may get the same ctime.
    pair.client.set_secret(Some(secret_file(&directory, "own", &[&old, &new])));
    let link = LinkId(1);
    pair.link(link, hello(CLIENT, Lane::Control));
    secret_file(&directory, "own", &[&new]);
    pair.until("the disconnect", |pair| {
        downs(&pair.at_client) == [(link, Status::Disconnected, None)]
    });
}

#[test]
fn hung_secret_file_does_not_block_event_loop() {
    let directory = TempDir::new();
    let secret = secret_file(&directory, "blocked", &[&key(Encryption::Secure)]);
    let path = directory.path().join("blocked");
    std::fs::remove_file(&path).unwrap();
    // Opening a FIFO blocks until there is a writer, which mimics a hung network file system.
    let made = std::process::Command::new("mkfifo").args(["-m", "600"]).arg(&path).status();
    assert!(made.unwrap().success());
    let (done, end) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut net = Net::new().unwrap();
        net.set_secret(Some(secret));
        let mut poll_once = || net.poll(Some(Duration::from_millis(50)), &mut Vec::new()).unwrap();
        // A nonblocking open for writing succeeds only once the FIFO has a reader.
        let mut options = std::fs::OpenOptions::new();
        options.write(true).custom_flags(libc::O_NONBLOCK);
        let _writer = loop {
            poll_once();
            if let Ok(writer) = options.open(&path) {
                break writer;
            }
        };
        // Now the reader waits for bytes that never come.
        poll_once();
        done.send(()).unwrap();
    });
    assert!(
        end.recv_timeout(Duration::from_secs(10)).is_ok(),
        "the event loop blocked on the secret file"
    );
}

#[test]
fn replayed_handshake_is_rejected() {
    use std::io::{Read, Write};
    let directory = TempDir::new();
    let secret = secret_file(&directory, "secret", &[&key(Encryption::Secure)]);
    let mut pair = Pair::new(&tcp());
    pair.server.set_secret(Some(secret.clone()));
    pair.client.set_secret(Some(secret));
    // An eavesdropper records the first message and replays it to the server.
    let eavesdropper = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = eavesdropper.local_addr().unwrap().to_string().parse().unwrap();
    let hello = hello(CLIENT, Lane::Control);
    pair.client.act(LinkAction::Connect { link: LinkId(1), address, hello });
    let (mut victim, _) = eavesdropper.accept().unwrap();
    victim.set_nonblocking(true).unwrap();
    let mut recorded = [0; 400];
    let mut length = 0;
    pair.until("the first message", |_| {
        length = victim.read(&mut recorded).unwrap_or(0);
        length > 0
    });
    let mut stream = std::net::TcpStream::connect(pair.address.to_string()).unwrap();
    stream.set_nonblocking(true).unwrap();
    stream.write_all(&recorded[..length]).unwrap();
    // The server cannot detect the replay yet.
    pair.until("a response", |_| stream.read(&mut [0; 400]).is_ok_and(|length| length > 0));
    stream.write_all(&recorded[..length]).unwrap();
    pair.until("the disconnect", |pair| pair.server.connections() == 0);
    assert!(pair.at_server.is_empty());
}

#[test]
fn keyed_handshake_survives_connection_flood() {
    let directory = TempDir::new();
    let secret = secret_file(&directory, "secret", &[&key(Encryption::Secure)]);
    let mut pair = Pair::new(&tcp());
    pair.server.set_secret(Some(secret.clone()));
    pair.client.set_secret(Some(secret));
    pair.connect(LinkId(1), hello(CLIENT, Lane::Control));
    pair.until("the first message", |pair| pair.server.unauthenticated() == 1);
    // The client is not polled, so its handshake stays incomplete during the flood.
    let address = pair.address.to_string();
    let mut poll_once =
        || pair.server.poll(Some(Duration::from_millis(1)), &mut pair.at_server).unwrap();
    (0..20).for_each(|_| poll_once());
    let _flood: Vec<_> =
        (0..100).map(|_| std::net::TcpStream::connect(&address).unwrap()).collect();
    (0..50).for_each(|_| poll_once());
    assert!(pair.server.counters().refused > 30, "the flood was too small");
    pair.until("the end of the handshake", |pair| !ups(&pair.at_server).is_empty());
}

#[test]
fn unix_socket_round_trip_and_cleanup() {
    let directory = TempDir::new();
    let address = unix(&directory);
    let Address::Unix(path) = &address else { unreachable!() };
    // A stale socket file is replaced, but one with a live listener is not.
    drop(std::os::unix::net::UnixListener::bind(path).unwrap());
    round_trip(&address, None);
    assert!(!path.exists());
    let mut first = Net::new().unwrap();
    first.listen(&address).unwrap();
    let refused = Net::new().unwrap().listen(&address).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::AddrInUse);
    drop(first);
    assert!(!path.exists());
}

#[test]
fn a_port_in_use_is_an_error() {
    let mut first = Net::new().unwrap();
    let address = first.listen(&tcp()).unwrap();
    assert_eq!(
        Net::new().unwrap().listen(&address).unwrap_err().kind(),
        std::io::ErrorKind::AddrInUse
    );
}

#[test]
fn large_payloads_in_full_duplex() {
    let mut pair = Pair::new(&tcp());
    let link = LinkId(5);
    let incoming = pair.link(link, hello(CLIENT, Lane::Bulk));
    let count = 24;
    let payload = pattern(3, 1 << 20);
    for request in 0..count {
        pair.client.act(LinkAction::Send { link, frame: put(request, payload.clone()) });
        pair.server.act(LinkAction::Send { link: incoming, frame: put(request, payload.clone()) });
    }
    pair.until("all", |pair| {
        frames(&pair.at_server).len() as u64 == count
            && frames(&pair.at_client).len() as u64 == count
    });
    for frame in frames(&pair.at_server).into_iter().chain(frames(&pair.at_client)) {
        assert!(frame.payload == payload);
    }
}

#[test]
fn small_frames_keep_their_order() {
    let mut pair = Pair::new(&tcp());
    let link = LinkId(1);
    pair.link(link, client_hello(Lane::Control));
    for request in 0..20_000 {
        let body = Body::Request(Request::Query(Query::Attributes { ino: InodeId(request) }));
        pair.client
            .act(LinkAction::Send { link, frame: Frame { request, body, payload: Bytes::new() } });
    }
    pair.until("all", |pair| frames(&pair.at_server).len() == 20_000);
    assert!(
        frames(&pair.at_server)
            .iter()
            .enumerate()
            .all(|(index, frame)| frame.request == index as u64)
    );
}

#[test]
fn waker_interrupts_poll() {
    // Without connections, only the waker can interrupt the poll.
    let mut net = Net::new().unwrap();
    let waker = net.waker();
    let waking = std::thread::spawn(move || waker.wake().unwrap());
    let begin = Instant::now();
    let wait = Duration::from_secs(30);
    net.poll(Some(wait), &mut Vec::new()).unwrap();
    assert!(begin.elapsed() < wait);
    waking.join().unwrap();
}

#[test]
fn dialer_gets_refusal_reason() {
    let mut pair = Pair::new(&tcp());
    pair.connect(LinkId(1), Hello { expect: Some(NodeId(99)), ..hello(CLIENT, Lane::Control) });
    pair.connect(LinkId(2), Hello { cluster: ClusterId(5), ..hello(CLIENT, Lane::Control) });
    pair.until("both disconnects", |pair| {
        downs(&pair.at_client).len() == 2 && pair.server.connections() == 0
    });
    let reasons: BTreeMap<LinkId, _> = downs(&pair.at_client)
        .into_iter()
        .map(|(link, reason, wrong_node)| (link, (reason, wrong_node)))
        .collect();
    assert_eq!(reasons[&LinkId(1)], (Status::WrongNode, Some(NodeId(SERVER))));
    assert_eq!(reasons[&LinkId(2)], (Status::WrongCluster, None));
    assert!(pair.at_server.is_empty());
}

/// Frames carry the cluster IDs from the handshake, even if either side later joins another
/// cluster.
#[test]
fn connection_survives_cluster_change() {
    let mut pair = Pair::new(&tcp());
    let link = LinkId(1);
    let cluster = ClusterId(0);
    let expect = Some(NodeId(SERVER));
    let incoming = pair.link(link, Hello { cluster, expect, ..hello(CLIENT, Lane::Control) });
    pair.server.set_identity(Hello { cluster: ClusterId(77), ..hello(SERVER, Lane::Control) });
    let frame = Frame { request: 0, body: Body::Notice(Notice::Stop), payload: Bytes::new() };
    pair.client.act(LinkAction::Send { link, frame: frame.clone() });
    pair.server.act(LinkAction::Send { link: incoming, frame });
    pair.until("both", |pair| {
        frames(&pair.at_client).len() == 1 && frames(&pair.at_server).len() == 1
    });
}

#[test]
fn session_hijacking_is_rejected() {
    let directory = TempDir::new();
    for secret in [None, Some(secret_file(&directory, "secret", &[&key(Encryption::Secure)]))] {
        let mut pair = Pair::new(&tcp());
        pair.server.set_secret(secret.clone());
        pair.client.set_secret(secret);
        pair.link(LinkId(1), client_hello(Lane::Control));
        // Connect with the same session ID but the wrong token. An attacker can learn the ID,
        // because `dfs status` lists it.
        pair.connect(
            LinkId(2),
            Hello { token: SessionToken::new(5), ..client_hello(Lane::Control) },
        );
        pair.until("the disconnect", |pair| !downs(&pair.at_client).is_empty());
        assert!(pair.at_server.is_empty());
    }
}

#[test]
fn failed_dial_and_peer_death_report_down() {
    let mut pair = Pair::new(&tcp());
    let hello = hello(CLIENT, Lane::Bulk);
    let directory = TempDir::new();
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for (link, address) in
        [(LinkId(2), closed.to_string().parse().unwrap()), (LinkId(3), unix(&directory))]
    {
        pair.client.act(LinkAction::Connect { link, address, hello });
    }
    pair.until("both disconnects", |pair| downs(&pair.at_client).len() == 2);
    assert!(downs(&pair.at_client).iter().all(|(_, reason, _)| *reason == Status::Disconnected));
    pair.at_client.clear();

    pair.link(LinkId(1), hello);
    pair.server = Net::new().unwrap();
    pair.until("the disconnect", |pair| !downs(&pair.at_client).is_empty());
    assert_eq!(downs(&pair.at_client), [(LinkId(1), Status::Disconnected, None)]);
}

#[test]
fn rate_limit_applies_only_to_bulk_lane() {
    let mut pair = Pair::new(&tcp());
    let bulk = LinkId(1);
    pair.link(bulk, hello(CLIENT, Lane::Bulk));
    let control = LinkId(2);
    pair.link(control, hello(CLIENT, Lane::Control));
    let rate = 8 << 20;
    pair.server.set_rate(Some(rate));
    let begin = Instant::now();
    let payload = pattern(1, 1 << 20);
    for request in 0..4 {
        pair.client.act(LinkAction::Send { link: bulk, frame: put(request, payload.clone()) });
    }
    let frame = Frame { request: 100, body: Body::Request(Request::Status), payload: Bytes::new() };
    pair.client.act(LinkAction::Send { link: control, frame });
    pair.until("control", |pair| frames(&pair.at_server).iter().any(|frame| frame.request == 100));
    assert!(frames(&pair.at_server).len() < 5, "the bulk rate limit delayed the control lane");
    pair.until("bulk", |pair| frames(&pair.at_server).len() == 5);
    assert!(
        begin.elapsed() > Duration::from_millis(420),
        "4 MiB at 8 MiB/s came in {:?}",
        begin.elapsed()
    );
}

#[test]
fn outgoing_rate_limit_is_shared_fairly() {
    let mut pair = Pair::new(&tcp());
    let links: Vec<(LinkId, LinkId)> = (1..4)
        .map(|number| (LinkId(number), pair.link(LinkId(number), hello(CLIENT, Lane::Bulk))))
        .collect();
    // At a higher rate, a link would get a larger burst after a stall of this thread.
    pair.server.set_rate(Some(3 << 20));
    let begin = Instant::now();
    for request in 0..2 {
        for &(_, incoming) in &links {
            pair.server
                .act(LinkAction::Send { link: incoming, frame: put(request, pattern(0, 1 << 18)) });
        }
    }
    pair.until("the first frame of each link", |pair| frames(&pair.at_client).len() >= 3);
    let first: std::collections::BTreeSet<LinkId> =
        received_on(&pair.at_client).into_iter().take(3).collect();
    assert_eq!(first.len(), 3, "one link was served before the others");
    pair.until("all", |pair| frames(&pair.at_client).len() == 6);
    assert!(
        begin.elapsed() > Duration::from_millis(300),
        "1.5 MiB at 3 MiB/s came in {:?}",
        begin.elapsed()
    );
    // Removing the limit resumes throttled connections.
    pair.server.act(LinkAction::Send { link: links[0].1, frame: put(9, pattern(0, 1 << 20)) });
    pair.server.flush();
    pair.server.set_rate(None);
    pair.until("the rest", |pair| frames(&pair.at_client).len() == 7);
}

#[test]
fn close_flushes_queued_frames() {
    let mut pair = Pair::new(&tcp());
    let link = LinkId(1);
    let incoming = pair.link(link, hello(CLIENT, Lane::Bulk));
    for request in 0..12 {
        pair.client.act(LinkAction::Send { link, frame: put(request, pattern(0, 1 << 20)) });
        // Concurrent traffic from the peer must not break the closing connection.
        pair.server.act(LinkAction::Send { link: incoming, frame: put(request, pattern(0, 4096)) });
    }
    pair.client.act(LinkAction::Close { link });
    // Frames sent after the close are discarded.
    pair.client.act(LinkAction::Send { link, frame: put(99, Bytes::new()) });
    pair.until("the disconnect", |pair| !downs(&pair.at_server).is_empty());
    assert_eq!(frames(&pair.at_server).len(), 12);
    pair.until("the socket's release", |pair| pair.client.connections() == 0);
    assert!(pair.at_client.is_empty());
}

#[test]
fn finish_flushes_queued_frames() {
    let mut pair = Pair::new(&tcp());
    let link = LinkId(1);
    pair.link(link, hello(CLIENT, Lane::Bulk));
    let mut client = std::mem::replace(&mut pair.client, Net::new().unwrap());
    for request in 0..20 {
        client.act(LinkAction::Send { link, frame: put(request, pattern(0, 1 << 20)) });
    }
    let leaving = std::thread::spawn(move || client.finish(Duration::from_secs(20)).unwrap());
    pair.until("the disconnect", |pair| !downs(&pair.at_server).is_empty());
    leaving.join().unwrap();
    assert_eq!(frames(&pair.at_server).len(), 20);
}

/// Encodes a message as hex. All releases read these encodings, so they must never change.
fn hex(value: &impl serde::Serialize) -> String {
    codec::encode(value, 4096).unwrap().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A request that writes three bytes at the end of a file.
fn write_request() -> Request {
    let patch =
        Patch { at: WriteAt::End, length: 3, source: Source::Inline(Bytes::from_static(b"xyz")) };
    Request::Namespace {
        number: RequestNumber(7),
        answered_below: RequestNumber(6),
        oldest_open_upload: 5,
        op: Op::Write {
            ino: InodeId(2),
            patches: vec![patch],
            chunks: Vec::new(),
            kill_privileges: true,
        },
    }
}

#[test]
fn request_encodings_are_stable() {
    let hash = ChunkHash([0xab; 32]);
    let item = (hash, UploadId { session: SessionId(3), counter: 4 });
    let hash_hex = "ab".repeat(32);
    let old_cluster = ClusterId(7);
    let cluster_hex = format!("07{}", "0".repeat(30));
    let lookup = Query::Lookup { parent: InodeId(1), name: Name::new("ab").unwrap() };
    let after = Some(Position::Entry(InodeId(1), b"ab".to_vec()));
    let cases = [
        (
            Request::Query(lookup),
            "0600000000000000010000000000000002000000000000006162".to_string(),
        ),
        (
            write_request(),
            "0500000007000000000000000600000000000000050000000000000006000000020000000000000\
             00100000000000000010000000300000000000000\
             01000000030000000000000078797a000000000000000001"
                .to_string(),
        ),
        (
            Request::Debug(DebugAction::Flip { hash, bit: 5 }),
            format!("1800000000000000{hash_hex}0500000000000000"),
        ),
        (Request::Debug(DebugAction::Scrub), "1800000001000000".to_string()),
        (Request::Debug(DebugAction::Drop { hash }), format!("1800000002000000{hash_hex}")),
        (
            Request::Fsck(Check::Tables { after }),
            "19000000000000000101000000010000000000000002000000000000006162".to_string(),
        ),
        (
            Request::Fsck(Check::Missing { applied_min: 9, after: Some(hash) }),
            format!("1900000007000000090000000000000001{hash_hex}"),
        ),
        (
            Request::Fsck(Check::ReportMissing { items: vec![item] }),
            format!("19000000080000000100000000000000{hash_hex}03000000000000000400000000000000"),
        ),
        (Request::Survey, "17000000".to_string()),
        (Request::Recover { old_cluster }, format!("1a000000{cluster_hex}")),
        (
            Request::Rejoin { old_cluster, join_at: "a:1".parse().unwrap() },
            format!("1b000000{cluster_hex}000000000100000000000000610100"),
        ),
    ];
    for (request, expected) in cases {
        assert_eq!(hex(&Body::Request(request)), format!("00000000{expected}"));
    }
}

#[test]
fn response_encodings_are_stable() {
    let item = (ChunkHash([0xab; 32]), UploadId { session: SessionId(3), counter: 4 });
    let item_hex = format!("{}03000000000000000400000000000000", "ab".repeat(32));
    let unreferenced =
        Checked::Unreferenced { visited: 3, pending: 1, unreferenced: vec![item], next: None };
    let slice = TablesSlice {
        applied: 7,
        flaws: vec![Flaw { at: Position::Inode(InodeId(2)), rule: Rule::TruncationsAreOrdered }],
        ..TablesSlice::default()
    };
    let peers = vec!["a:1".parse().unwrap(), "unix:/b".parse().unwrap()];
    let forming = ClusterState::Forming { founder: NodeId(5) };
    let replied = Response::OpReply {
        replied: OpReply::Done,
        directories: Vec::new(),
        grants: vec![Grant { ino: InodeId(2), delegation: Delegation::READ }],
        term: Term(3),
        epoch: Epoch(4),
    };
    let cases = [
        (
            replied,
            "0400000000000000000000000000000001000000000000000200000000000000\
             0103000000000000000400000000000000"
                .to_string(),
        ),
        (
            Response::Fsck(unreferenced),
            format!("0e00000008000000030000000000000001000000000000000100000000000000{item_hex}00"),
        ),
        (
            Response::Fsck(Checked::Tables(Box::new(slice))),
            format!(
                "0e000000000000000700000000000000{}0100000000000000000000000200000000000000\
                 08000000{}",
                "0".repeat(64),
                "0".repeat(322)
            ),
        ),
        (
            Response::Surveyed { cluster: ClusterId(0), state: ClusterState::None { peers } },
            "0d0000000000000000000000000000000000000000000000020000000000000000000000\
             01000000000000006101000100000002000000000000002f62"
                .to_string(),
        ),
        (
            Response::Surveyed { cluster: ClusterId(7), state: forming },
            "0d00000007000000000000000000000000000000010000000500000000000000".to_string(),
        ),
    ];
    for (response, expected) in cases {
        assert_eq!(hex(&Body::Response(Ok(response))), format!("0100000000000000{expected}"));
    }
    let refusal = Body::Response(Err(Status::NotLeader.into()));
    assert_eq!(hex(&refusal), "01000000010000002b00000000000000000000");
}

#[test]
fn hello_and_recovery_encodings_are_stable() {
    let recovery = RecoveryState {
        voter_sets: vec![vec![NodeId(2)]],
        log: (Term(3), 4),
        leaderless_ms: 5,
        lineage: vec![ClusterId(7)],
    };
    let one = "0100000000000000";
    assert_eq!(
        hex(&recovery),
        format!(
            "{one}{one}0200000000000000030000000000000004000000000000000500000000000000{one}07{}",
            "0".repeat(30)
        )
    );
    assert_eq!(
        hex(&hello(CLIENT, Lane::Bulk)),
        format!(
            "efcdab0000000000000000000000000000000000160000000000000001000000{}",
            "0".repeat(34)
        )
    );
}

#[test]
fn truncated_or_padded_message_is_malformed() {
    let body = Body::Request(write_request());
    let bytes = codec::encode(&body, 4096).unwrap();
    assert_eq!(codec::decode_body(&bytes, Lane::Control), Ok(body));
    for wrong in [&bytes[..bytes.len() - 1], &[&bytes[..], b"x"].concat()] {
        assert_eq!(codec::decode_body(wrong, Lane::Control), Err(Status::Malformed));
    }
    assert_eq!(codec::encode(&vec![0u64; 100], 807), Err(Status::TooLong));
}

/// The node would otherwise conclude that the client's process has exited.
#[test]
fn a_client_closes_a_late_connection_only_once_the_next_one_works() {
    let send = |net: &mut Net, link, body| {
        net.act(LinkAction::Send { link, frame: Frame { request: 1, body, payload: Bytes::new() } })
    };
    let (mut pair, [old, new]) = (Pair::new(&tcp()), [1, 2].map(LinkId));
    let abandoned = pair.link(old, client_hello(Lane::Control));
    send(&mut pair.client, old, Body::Request(Request::Status));

    // A response is late after a second in which the process was running.
    for _ in 0..1200 {
        pair.poll_once();
    }
    pair.client.act(LinkAction::Close { link: old });
    pair.connect(new, client_hello(Lane::Control));
    pair.until("the handshake", |pair| !ups(&pair.at_client).is_empty());
    send(&mut pair.client, new, Body::Request(Request::Status));
    pair.until("the second request", |pair| frames(&pair.at_server).len() == 2);
    assert_eq!(downs(&pair.at_server), []);

    // A node sends its map without moving the session.
    let replacement = ups(&pair.at_server)[0].0;
    send(&mut pair.server, replacement, Body::Response(Ok(Response::Map(None))));
    pair.until("the map", |pair| frames(&pair.at_client).len() == 1);
    send(&mut pair.client, new, Body::Request(Request::Status));
    pair.until("the third request", |pair| frames(&pair.at_server).len() == 3);
    assert_eq!(downs(&pair.at_server), []);

    send(&mut pair.server, replacement, Body::Response(Err(Status::NotLeader.into())));
    pair.until("the close", |pair| downs(&pair.at_server).iter().any(|it| it.0 == abandoned));
}
