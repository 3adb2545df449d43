//! Tests of the RPC client: connecting, timeouts, backoff, flow control and cancellation.

use super::*;
use crate::types::{ByteRange, ChunkHash};

const TIMEOUT: Duration = Duration::from_millis(1000);

fn at(milliseconds: u64) -> Time {
    Time(milliseconds * 1_000_000)
}

fn peer(port: u16, node: Option<u64>) -> Peer {
    Peer { address: Address::Tcp { host: "n".into(), port }, node: node.map(NodeId) }
}

fn hello(node: u64) -> Hello {
    Hello {
        cluster: ClusterId(7),
        kind: ProcessKind::Node,
        sender: node,
        lane: Lane::Control,
        expect: None,
        token: SessionToken::default(),
        level: Level::OLDEST,
    }
}

fn peers() -> Peers {
    Peers::new(ProcessKind::Client, 5, Random::new(1))
}

/// Sends a request to whichever node is at port 1.
fn send_request(peers: &mut Peers, milliseconds: u64, request: Request) -> Ticket {
    peers.request(at(milliseconds), &peer(1, None), request, Bytes::new(), TIMEOUT)
}

/// A request to read `length` bytes of a chunk.
fn get(length: usize) -> Request {
    let range = ByteRange { offset: 0, length: length as u64 };
    Request::Get { hash: ChunkHash([0; 32]), range }
}

fn response_event(link: LinkId, request: u64) -> LinkEvent {
    let body = Body::Response(Ok(Response::Done));
    LinkEvent::Received { link, frame: Frame { request, body, payload: Bytes::new() } }
}

fn dialed(peers: &mut Peers) -> LinkId {
    match peers.poll_action() {
        Some(LinkAction::Connect { link, .. }) => link,
        other => panic!("expected a dial, got {other:?}"),
    }
}

/// Completes the pending dial at 1 ms, with node 9 as the peer.
fn connected(peers: &mut Peers) -> LinkId {
    let link = dialed(peers);
    peers.on_event(at(1), LinkEvent::Up { link, peer: hello(9) });
    link
}

fn sent(peers: &mut Peers) -> Frame {
    match peers.poll_action() {
        Some(LinkAction::Send { frame, .. }) => frame,
        other => panic!("expected a frame, got {other:?}"),
    }
}

fn failed(peers: &mut Peers) -> (Ticket, Status) {
    loop {
        match peers.poll_output() {
            Some(PeersOutput::Failed { ticket, failure }) => return (ticket, failure.status),
            Some(PeersOutput::NodeFound { .. }) => continue,
            other => panic!("expected a failure, got {other:?}"),
        }
    }
}

#[test]
fn request_connects_and_completes() {
    let mut peers = peers();
    let ticket = send_request(&mut peers, 0, Request::Identify);
    let link = dialed(&mut peers);
    assert!(peers.poll_action().is_none());
    peers.on_event(at(1), LinkEvent::Up { link, peer: hello(9) });
    assert!(matches!(peers.poll_output(), Some(PeersOutput::NodeFound { node: NodeId(9), .. })));
    let request = sent(&mut peers).request;
    peers.on_event(at(2), response_event(link, request));
    let Some(PeersOutput::Answered {
        ticket: answered,
        from: NodeId(9),
        response: Response::Done,
        ..
    }) = peers.poll_output()
    else {
        panic!("no answer");
    };
    assert_eq!(answered, ticket);
    peers.on_event(at(3), response_event(link, request));
    assert!(peers.poll_output().is_none(), "a duplicate response is ignored");
    peers.on_deadline(at(2000));
    assert!(peers.poll_output().is_none());
    peers.check_invariants();
}

#[test]
fn timeout_reconnects_silent_link() {
    let mut peers = peers();
    send_request(&mut peers, 0, Request::Identify);
    let link = connected(&mut peers);
    for now in [1000, 2000, 3000] {
        peers.on_deadline(at(now));
        assert_eq!(failed(&mut peers).1, Status::TimedOut);
        sent(&mut peers);
        send_request(&mut peers, now, Request::Identify);
        peers.check_invariants();
    }
    peers.on_deadline(at(4000));
    assert_eq!(failed(&mut peers).1, Status::TimedOut);
    sent(&mut peers);
    assert!(
        matches!(peers.poll_action(), Some(LinkAction::Close { link: closed }) if closed == link)
    );
    // The reconnect backoff has expired by now.
    send_request(&mut peers, 4100, Request::Identify);
    dialed(&mut peers);
    peers.check_invariants();
}

#[test]
fn responses_extend_deadline() {
    let mut peers = peers();
    let first = send_request(&mut peers, 0, Request::Identify);
    let second = send_request(&mut peers, 0, Request::Identify);
    let link = connected(&mut peers);
    assert_eq!(
        peers.postpone(second, TIMEOUT),
        None,
        "only a response on the link can extend a deadline"
    );
    // The peer is not told about the cancellation and responds anyway.
    peers.cancel(first);
    peers.on_event(at(900), response_event(link, first.0));
    assert_eq!(peers.postpone(second, TIMEOUT), Some(at(1900)));
    peers.check_invariants();
    peers.on_deadline(at(1899));
    assert_eq!(peers.waiting(), 1);
    peers.on_deadline(at(1900));
    assert_eq!(failed(&mut peers), (second, Status::TimedOut));
}

#[test]
fn wrong_incarnation_fails_request() {
    let mut peers = peers();
    let ticket = peers.request(at(0), &peer(1, Some(3)), Request::Identify, Bytes::new(), TIMEOUT);
    let link = dialed(&mut peers);
    peers.on_event(
        at(1),
        LinkEvent::Down { link, reason: Status::WrongNode, wrong_node: Some(NodeId(4)) },
    );
    assert!(matches!(peers.poll_output(), Some(PeersOutput::NodeFound { node: NodeId(4), .. })));
    assert_eq!(failed(&mut peers), (ticket, Status::WrongNode));
    // The request also fails if the handshake succeeds, but with another node.
    peers.request(at(500), &peer(1, Some(3)), Request::Identify, Bytes::new(), TIMEOUT);
    let link = dialed(&mut peers);
    peers.on_event(at(501), LinkEvent::Up { link, peer: hello(4) });
    assert_eq!(failed(&mut peers).1, Status::WrongNode);
    peers.check_invariants();
}

#[test]
fn requests_fail_fast_during_backoff() {
    let mut peers = peers();
    for now in (0..5000).step_by(500) {
        send_request(&mut peers, now, Request::Identify);
        let link = dialed(&mut peers);
        peers.on_event(
            at(now),
            LinkEvent::Down { link, reason: Status::Disconnected, wrong_node: None },
        );
        assert_eq!(failed(&mut peers).1, Status::Disconnected);
        send_request(&mut peers, now, Request::Identify);
        assert_eq!(failed(&mut peers).1, Status::Disconnected);
        assert!(peers.poll_action().is_none(), "no second dial before the delay is over");
    }
    peers.check_invariants();
}

#[test]
fn lanes_are_independent_and_wrong_cluster_is_rejected() {
    let mut peers = peers();
    peers.set_cluster(ClusterId(8));
    send_request(&mut peers, 0, Request::Identify);
    send_request(&mut peers, 0, get(1));
    let control = dialed(&mut peers);
    let bulk = dialed(&mut peers);
    assert_ne!(control, bulk);
    peers.on_event(at(1), LinkEvent::Up { link: control, peer: hello(9) });
    assert_eq!(failed(&mut peers).1, Status::WrongCluster);
    assert_eq!(peers.waiting(), 1, "the request on the bulk connection must still be pending");
    peers.check_invariants();
}

#[test]
fn chunk_reads_are_flow_controlled() {
    let mut peers = peers();
    for _ in 0..100 {
        send_request(&mut peers, 0, get(limits::CHUNK_BYTES_MAX));
    }
    let link = connected(&mut peers);
    let sent = |peers: &mut Peers| std::iter::from_fn(|| peers.poll_action()).count();
    assert_eq!(sent(&mut peers) * limits::CHUNK_BYTES_MAX, limits::SEND_QUEUE_BYTES_MAX);
    // The peer also responds to canceled requests.
    peers.cancel(Ticket(2));
    for request in [1, 2] {
        peers.on_event(at(2), response_event(link, request));
        assert_eq!(sent(&mut peers), 1);
        peers.check_invariants();
    }
    peers.on_event(at(3), LinkEvent::Down { link, reason: Status::Disconnected, wrong_node: None });
    assert_eq!(peers.waiting(), 0);
    peers.check_invariants();
}

#[test]
fn notice_queue_drops_oldest() {
    let mut peers = peers();
    for id in 0..limits::LINK_NOTICES_QUEUED_MAX as u64 + 3 {
        peers.notify(at(0), &peer(1, None), Notice::SnapshotProgress { id, next: 0 }, Bytes::new());
    }
    connected(&mut peers);
    assert!(matches!(sent(&mut peers).body, Body::Notice(Notice::SnapshotProgress { id: 3, .. })));
    assert_eq!(
        std::iter::from_fn(|| peers.poll_action()).count(),
        limits::LINK_NOTICES_QUEUED_MAX - 1
    );
}

#[test]
fn forget_fails_uncanceled_requests() {
    let mut peers = peers();
    let canceled = send_request(&mut peers, 0, Request::Identify);
    let other = send_request(&mut peers, 0, Request::Identify);
    peers.cancel(canceled);
    peers.forget(&peer(1, None).address);
    assert_eq!(failed(&mut peers), (other, Status::Disconnected));
    assert!(peers.poll_output().is_none());
    assert_eq!(peers.waiting(), 0);
    peers.check_invariants();
}
