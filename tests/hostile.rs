//! Tests of the network layer against peers that send invalid data, send too much, or never read.
//! Each is disconnected and the reason is logged. Other peers are unaffected, and the server's
//! memory stays bounded.
#![allow(clippy::disallowed_methods)]

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{
    Frame, Hello, Lane, LinkAction, LinkEvent, LinkId, ProcessKind, SessionToken,
};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, ByteRange, ChunkHash, ClusterId, Epoch, NodeId, Term};
use dfs_proto::wire::codec;
use dfs_proto::wire::frame::{self, Endpoints, FrameKind, HEADER_BYTES, Header, Rules};
use dfs_proto::wire::message::{Body, Notice, Request, Response};
use dfs_proto::wire::namespace::QueryReply;
use dfs_runtime::net::Net;
use dfs_test_support::{allocator, require};

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

const CLUSTER: ClusterId = ClusterId(0xabcdef);
const SERVER: u64 = 11;
const PEER: u64 = 22;
const NAMES: Endpoints = Endpoints { cluster: CLUSTER, sender: PEER, receiver: SERVER };

fn hello() -> Hello {
    let token = SessionToken::default();
    Hello {
        cluster: CLUSTER,
        kind: ProcessKind::Node,
        sender: PEER,
        lane: Lane::Bulk,
        expect: None,
        token,
        level: Level::OWN,
    }
}

fn hello_bytes(hello: &Hello) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::append_hello(&mut bytes, hello, hello.expect.map_or(0, |node| node.0)).unwrap();
    bytes
}

fn message_bytes(names: Endpoints, body: Body) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::append_message(
        &mut bytes,
        names,
        Lane::Bulk,
        &Frame { request: 1, body, payload: Bytes::new() },
    )
    .unwrap();
    bytes
}

struct Server {
    net: Net,
    port: u16,
    events: Vec<LinkEvent>,
}

impl Server {
    fn new() -> Server {
        let mut net = Net::new().unwrap();
        net.set_identity(Hello { sender: SERVER, ..hello() });
        let Address::Tcp { port, .. } = net.listen(&"127.0.0.1:0".parse().unwrap()).unwrap() else {
            unreachable!()
        };
        Server { net, port, events: Vec::new() }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream.set_nonblocking(true).unwrap();
        stream
    }

    /// Handles events until `holds` returns true. If that takes too long, the test fails with a
    /// message that names `what`.
    fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Server) -> bool) {
        let begin = Instant::now();
        while !holds(self) {
            assert!(begin.elapsed() < Duration::from_secs(40), "timed out waiting for {what}");
            self.net.poll(Some(Duration::from_millis(2)), &mut self.events).unwrap();
        }
    }

    /// Connects a peer whose hello is valid. Returns its socket and the server's link to it.
    fn admit(&mut self) -> (TcpStream, LinkId) {
        self.admit_as(hello())
    }

    fn admit_as(&mut self, hello: Hello) -> (TcpStream, LinkId) {
        let mut stream = self.connect();
        stream.write_all(&hello_bytes(&hello)).unwrap();
        let before = self.events.len();
        let mut link = None;
        self.until("admission", |server| {
            link = server.events[before..].iter().find_map(|event| match event {
                LinkEvent::Up { link, peer } if *peer == hello => Some(*link),
                _ => None,
            });
            link.is_some()
        });
        (stream, link.expect("the link is up"))
    }

    /// Sends a request from a new peer as a barrier. Once it arrives, the server has read all
    /// earlier input, except on connections under backpressure.
    fn read_all(&mut self) {
        let (mut stream, link) = self.admit();
        stream.write_all(&message_bytes(NAMES, Body::Request(Request::Status))).unwrap();
        self.until("the request of another peer", |server| server.has_received(link));
        drop(stream);
        self.until("its disconnect", |server| server.down_reason(link).is_some());
    }

    /// Queues `count` responses of 1 MiB for a peer.
    fn send_responses(&mut self, link: LinkId, count: usize) {
        let payload = Bytes::from(vec![7; 1 << 20]);
        for request in 0..count as u64 {
            let body = Body::Response(Ok(Response::Done));
            let frame = Frame { request, body, payload: payload.clone() };
            self.net.act(LinkAction::Send { link, frame });
        }
    }

    /// Reads from the peer's socket until the server closes it.
    fn read_to_end(&mut self, stream: &mut TcpStream) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut buffer = [0; 4096];
        self.until("the end of the stream", |_| {
            match stream.read(&mut buffer) {
                Ok(0) => return true,
                Ok(count) => bytes.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(_) => return true,
            }
            false
        });
        bytes
    }

    fn has_received(&self, link: LinkId) -> bool {
        self.events.iter().any(|event| match event {
            LinkEvent::Received { link: from, .. } => *from == link,
            _ => false,
        })
    }

    fn down_reason(&self, link: LinkId) -> Option<Status> {
        self.events.iter().find_map(|event| match event {
            LinkEvent::Down { link: down, reason, .. } if *down == link => Some(*reason),
            _ => None,
        })
    }
}

/// The hello of a client, with the token that proves its session.
fn client_hello() -> Hello {
    let token = SessionToken::new(1);
    Hello { kind: ProcessKind::Client, sender: token.session().0, token, ..hello() }
}

/// Makes the kernel drop all packets that arrive for this socket.
fn cut_off(stream: &TcpStream) {
    let code = (libc::BPF_RET | libc::BPF_K) as u16;
    let mut drop_all = libc::sock_filter { code, jt: 0, jf: 0, k: 0 };
    let program = libc::sock_fprog { len: 1, filter: &mut drop_all };
    let length = size_of::<libc::sock_fprog>() as libc::socklen_t;
    let level = libc::SOL_SOCKET;
    let option = libc::SO_ATTACH_FILTER;
    // SAFETY: the filter program outlives the call, and the kernel copies it.
    let result = unsafe {
        libc::setsockopt(stream.as_raw_fd(), level, option, (&raw const program).cast(), length)
    };
    assert_eq!(result, 0);
}

#[test]
fn garbage_closes_only_its_connection() {
    let mut server = Server::new();
    let (mut honest, honest_link) = server.admit();
    let mut random = Random::new(1);
    for round in 0..200 {
        let length = 1 + random.below(5000) as usize;
        let mut garbage: Vec<u8> = (0..length).map(|_| random.next() as u8).collect();
        if round % 4 == 1 {
            // It begins like a valid hello.
            let good = hello_bytes(&hello());
            let kept = random.below(good.len() as u64) as usize;
            garbage.splice(0..0, good[..kept].iter().copied());
        }
        let mut stream = server.connect();
        drop(stream.write_all(&garbage));
        if round % 4 == 2 {
            drop(stream);
            continue;
        }
        stream.shutdown(std::net::Shutdown::Write).ok();
        server.read_to_end(&mut stream);
    }
    // Corrupt each byte of a valid frame in turn, after a proper handshake.
    let valid = message_bytes(
        NAMES,
        Body::Request(Request::Get {
            hash: ChunkHash([1; 32]),
            range: ByteRange { offset: 0, length: 9 },
        }),
    );
    for at in 0..valid.len() {
        let (mut stream, link) = server.admit();
        let mut bytes = valid.clone();
        bytes[at] ^= 0xff;
        stream.write_all(&bytes).unwrap();
        stream.shutdown(std::net::Shutdown::Write).ok();
        // Some changes leave the frame valid. The connection then closes at EOF.
        server.until("the disconnect", |server| server.down_reason(link).is_some());
    }
    honest.write_all(&valid).unwrap();
    server.until("the honest peer's frame", |server| server.has_received(honest_link));
    server.until("all other connections to end", |server| server.net.connections() == 1);
}

#[test]
fn version_mismatch_is_reported() {
    let mut server = Server::new();
    let mut stream = server.connect();
    let names = Endpoints { receiver: 0, ..NAMES };
    let header =
        Header { kind: FrameKind::Hello, body_bytes: 3, payload_bytes: 0, request: 0, names };
    stream.write_all(&header.to_bytes_of_version(limits::PROTOCOL_VERSION + 1)).unwrap();
    stream.write_all(b"new").unwrap();
    let response = server.read_to_end(&mut stream);
    let head: [u8; HEADER_BYTES] = response[..HEADER_BYTES].try_into().unwrap();
    assert_eq!(Header::parse(&head, &Rules::Hello).unwrap().names.sender, SERVER);
    assert!(server.events.is_empty());
    assert_eq!(server.net.counters().refused, 1);

    // A dialer also reports a version mismatch.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string().parse().unwrap();
    let link = LinkId(1);
    server.net.act(LinkAction::Connect { link, address, hello: Hello { sender: 5, ..hello() } });
    server.net.flush();
    let (mut accepted, _) = listener.accept().unwrap();
    accepted.write_all(&header.to_bytes_of_version(limits::PROTOCOL_VERSION + 1)).unwrap();
    server.until("the disconnect", |server| server.down_reason(link) == Some(Status::WrongVersion));
}

/// `dfs doctor` sends this query, which should not be logged as a refusal.
#[test]
fn version_query_is_not_counted_as_refusal() {
    let mut server = Server::new();
    let mut stream = server.connect();
    let names = Endpoints { cluster: ClusterId(0), sender: 0, receiver: 0 };
    let kind = FrameKind::VersionQuestion;
    let query = Header { kind, body_bytes: 0, payload_bytes: 0, request: 0, names };
    stream.write_all(&query.to_bytes()).unwrap();
    let response = server.read_to_end(&mut stream);
    let head: [u8; HEADER_BYTES] = response[..HEADER_BYTES].try_into().unwrap();
    assert_eq!(Header::parse(&head, &Rules::Hello).unwrap().kind, FrameKind::Refusal);
    assert_eq!(server.net.counters().refused, 0);
}

#[test]
fn wrong_cluster_and_wrong_node_get_the_nodes_hello_and_are_closed() {
    let mut server = Server::new();
    for wrong in
        [Hello { cluster: ClusterId(1), ..hello() }, Hello { expect: Some(NodeId(1)), ..hello() }]
    {
        let mut stream = server.connect();
        stream.write_all(&hello_bytes(&wrong)).unwrap();
        let response = server.read_to_end(&mut stream);
        let seen: Hello = codec::decode(&response[HEADER_BYTES..], 200).unwrap();
        assert_eq!((seen.sender, seen.cluster, seen.lane), (SERVER, CLUSTER, Lane::Bulk));
    }
    assert!(server.events.is_empty());
    assert_eq!(server.net.counters().refused, 2);
}

#[test]
fn misaddressed_frames_are_rejected() {
    let mut server = Server::new();
    for names in [
        Endpoints { sender: 23, ..NAMES },
        Endpoints { receiver: 12, ..NAMES },
        Endpoints { cluster: ClusterId(1), ..NAMES },
    ] {
        let (mut stream, link) = server.admit();
        stream.write_all(&message_bytes(names, Body::Request(Request::Status))).unwrap();
        server
            .until("the disconnect", |server| server.down_reason(link) == Some(Status::WrongNode));
    }
}

#[test]
fn ranges_beyond_a_chunk_are_malformed() {
    let mut server = Server::new();
    let beyond = ByteRange { offset: u64::MAX, length: 2 };
    let proof = Body::Response(Ok(Response::Bytes {
        range: ByteRange { offset: 0, length: 1 },
        total: 1,
        proof: vec![[0; 32]; 1000],
    }));
    for body in [Body::Request(Request::Get { hash: ChunkHash([0; 32]), range: beyond }), proof] {
        let (mut stream, link) = server.admit();
        stream.write_all(&message_bytes(NAMES, body)).unwrap();
        server
            .until("the disconnect", |server| server.down_reason(link) == Some(Status::Malformed));
    }
}

/// Some responses decode to many times their encoded size, so a client could use them to exhaust
/// the server's memory.
#[test]
fn clients_may_only_send_requests() {
    let mut server = Server::new();
    let client = client_hello();
    let names = Endpoints { sender: client.sender, ..NAMES };
    for body in [Body::Response(Ok(Response::Done)), Body::Notice(Notice::Stop)] {
        let (mut stream, link) = server.admit_as(client);
        stream.write_all(&message_bytes(names, body)).unwrap();
        server
            .until("the disconnect", |server| server.down_reason(link) == Some(Status::Malformed));
        assert!(!server.has_received(link));
    }
    let (mut stream, link) = server.admit_as(client);
    stream.write_all(&message_bytes(names, Body::Request(Request::Status))).unwrap();
    server.until("the request", |server| server.has_received(link));
}

#[test]
fn declared_frame_size_is_not_preallocated() {
    let mut server = Server::new();
    let header = Header {
        kind: FrameKind::Message,
        body_bytes: 1000,
        payload_bytes: limits::PAYLOAD_BYTES_MAX,
        request: 1,
        names: NAMES,
    };
    let begun = [&header.to_bytes()[..], &[0; 2000]].concat();
    let streams = allocator::assert_bounded_memory(200 * begun.len(), || {
        let mut streams: Vec<_> = (0..200).map(|_| server.admit().0).collect();
        streams.iter_mut().for_each(|stream| stream.write_all(&begun).unwrap());
        server.read_all();
        streams
    });
    assert_eq!(server.net.connections(), streams.len());
    // An oversized length is rejected from the header alone.
    let (mut stream, link) = server.admit();
    let huge = Header { payload_bytes: u32::MAX as usize, ..header };
    stream.write_all(&huge.to_bytes()).unwrap();
    server.until("the disconnect", |server| server.down_reason(link) == Some(Status::TooLong));
}

#[test]
fn a_silent_connection_is_closed_and_a_flood_of_them_is_bounded() {
    let mut server = Server::new();
    let mut idle = server.connect();
    let begin = Instant::now();
    assert!(server.read_to_end(&mut idle).is_empty());
    assert!(begin.elapsed() >= limits::HANDSHAKE_TIMEOUT - Duration::from_millis(200));

    let (_honest, honest_link) = server.admit();
    let mut flood = Vec::new();
    for _ in 0..3 * limits::UNAUTHENTICATED_MAX {
        flood.push(server.connect());
        server.net.poll(Some(Duration::ZERO), &mut server.events).unwrap();
        assert!(server.net.unauthenticated() <= limits::UNAUTHENTICATED_MAX);
    }
    // Each connection beyond the limit evicts the oldest silent one, which counts as refused.
    server.until("all connections to be accepted", |server| {
        server.net.counters().refused > 2 * limits::UNAUTHENTICATED_MAX as u64
    });
    // During the flood, a peer that sends a hello is admitted, and the existing connection stays
    // up.
    server.admit();
    assert_eq!(server.down_reason(honest_link), None);
}

#[test]
fn stalled_reader_gets_backpressure_then_is_dropped() {
    let mut server = Server::new();
    let (mut stream, link) = server.admit();
    let responses = limits::SEND_QUEUE_BYTES_MAX / (1 << 20) + 20;
    server.send_responses(link, responses);
    // More than `SEND_QUEUE_BYTES_MAX` is queued for it, so its requests stay in the socket.
    stream.write_all(&message_bytes(NAMES, Body::Request(Request::Status))).unwrap();
    server.read_all();
    assert!(!server.has_received(link));
    // Once it reads its responses, the server resumes reading its requests.
    let mut buffer = vec![0; 1 << 20];
    server.until("the request", |server| {
        while matches!(stream.read(&mut buffer), Ok(count) if count > 0) {}
        server.has_received(link)
    });
    // It stops reading again. With twice the limit queued, it is dropped immediately.
    server.send_responses(link, 2 * responses + 20);
    server.until("the drop", |server| server.down_reason(link) == Some(Status::Busy));

    // A peer with a short queue is dropped after a period without progress.
    let (_stalled, link) = server.admit();
    server.send_responses(link, 20);
    // The same applies to a peer that sent only part of a frame.
    let (mut sender, unfinished) = server.admit();
    sender
        .write_all(&message_bytes(NAMES, Body::Request(Request::Status))[..HEADER_BYTES + 1])
        .unwrap();
    server.until("both links to time out", |server| {
        server.down_reason(link) == Some(Status::TimedOut)
            && server.down_reason(unfinished) == Some(Status::TimedOut)
    });
}

#[test]
fn large_replies_do_not_keep_a_slow_client_from_being_heard() {
    let mut server = Server::new();
    let hello = Hello { lane: Lane::Control, ..client_hello() };
    let names = Endpoints { sender: hello.sender, ..NAMES };
    let (mut stream, link) = server.admit_as(hello);
    let answer = QueryReply::Xattr(vec![7; 60_000].into());
    let reply = Response::QueryReply { answer, grants: Vec::new(), term: Term(1), epoch: Epoch(1) };
    for request in 1..400 {
        let body = Body::Response(Ok(reply.clone()));
        let frame = Frame { request, body, payload: Bytes::new() };
        server.net.act(LinkAction::Send { link, frame });
    }
    stream.write_all(&message_bytes(names, Body::Request(Request::Status))).unwrap();
    server.until("the request", |server| server.has_received(link));
}

#[test]
fn many_stalled_readers_are_dropped_early() {
    let mut server = Server::new();
    // Only clients' unread responses count toward the shared limit. Nodes are trusted to read, so
    // this one gets the full timeout.
    let (_node, node_link) = server.admit();
    server.send_responses(node_link, 30);
    let mut clients = Vec::new();
    for _ in 0..limits::UNREAD_ANSWERS_BYTES_MAX / (30 << 20) + 2 {
        let (stream, link) = server.admit_as(client_hello());
        server.send_responses(link, 30);
        clients.push((stream, link));
    }
    server.until("one of them to be dropped", |server| {
        clients.iter().any(|(_, link)| server.down_reason(*link) == Some(Status::TimedOut))
    });
    assert_eq!(server.down_reason(node_link), None);
}

#[test]
fn connection_without_tcp_acks_times_out() {
    require!(Root); // Recent kernels do not let other users filter a TCP socket.
    let mut server = Server::new();
    let (stream, link) = server.admit();
    cut_off(&stream);
    // The kernel accepts the frame immediately, so the send queue stays empty.
    let frame = Frame { request: 0, body: Body::Notice(Notice::Stop), payload: Bytes::new() };
    server.net.act(LinkAction::Send { link, frame });
    server.until("the disconnect", |server| server.down_reason(link).is_some());
}

#[test]
fn handshake_survives_connection_flood() {
    let mut server = Server::new();
    let mut honest = server.connect();
    honest.write_all(&hello_bytes(&hello())).unwrap();
    server.until("its connection to be accepted", |server| server.net.unauthenticated() == 1);
    let _flood: Vec<_> = (0..100).map(|_| server.connect()).collect();
    server.until("the flood to be accepted", |server| server.net.counters().refused > 30);
    assert!(matches!(server.events[..], [LinkEvent::Up { .. }]), "{:?}", server.events);
}

#[test]
fn flooding_clients_share_one_read_budget() {
    const CLIENTS: usize = 100;
    let mut server = Server::new();
    let client = client_hello();
    let names = Endpoints { sender: client.sender, ..NAMES };
    let hash = ChunkHash([1; 32]);
    let request = message_bytes(names, Body::Request(Request::Suspect { hash }));
    let each = (32 << 10) / request.len();
    let mut streams: Vec<_> = (0..CLIENTS).map(|_| server.admit_as(client).0).collect();
    server.events.clear();
    for stream in &mut streams {
        stream.write_all(&request.repeat(each)).unwrap();
    }
    server.net.poll(Some(Duration::ZERO), &mut server.events).unwrap();
    let read = server.events.len() * request.len();
    assert!(read > 0 && read <= limits::CLIENTS_TURN_BYTES_MAX, "{read} bytes in one iteration");
    server.until("all requests", |server| server.events.len() == CLIENTS * each);
}
