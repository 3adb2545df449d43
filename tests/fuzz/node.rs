//! Fuzz target: a single-node cluster receives well-formed frames with arbitrary content from peers
//! that pose as clients and nodes. The node may reject them, leave its cluster, or stop on request.
//! It must not panic, break an invariant or use unbounded memory.

use std::time::Duration;

use bytes::Bytes;
use dfs_node::node::{Node, NodeConfig, NodeOutput, Start};
use dfs_proto::level::Level;
use dfs_proto::link::{Frame, Hello, Lane, LinkAction, LinkEvent, LinkId, ProcessKind};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, Timestamp};
use dfs_proto::wire::message::{Body, Request};
use dfs_proto::wire::{check, handshake};
use dfs_test_support::allocator::live_bytes;
use dfs_test_support::arbitrary::Source;

const MEMORY: u64 = 64 << 20;
const LINKS: u64 = 6;
const STEPS_MAX: usize = 150;
/// Memory allowed beyond the node's chunk capacity.
const SLACK_BYTES: usize = 32 << 20;

pub fn run(bytes: &[u8]) {
    let before = live_bytes();
    let mut source = Source::new(bytes);
    let mut world = World::new();
    for _ in 0..STEPS_MAX {
        if source.is_empty() || world.stopped {
            break;
        }
        world.step(&mut source);
        world.drain();
        world.node.check_invariants();
        let used_bytes = live_bytes().saturating_sub(before);
        assert!(used_bytes <= SLACK_BYTES + MEMORY as usize, "{used_bytes} bytes of memory");
    }
}

struct World {
    node: Node,
    now: Time,
    /// The node's handshake message.
    hello: Option<Hello>,
    links: [Option<LinkId>; LINKS as usize],
    next_link: u64,
    stopped: bool,
}

impl World {
    fn new() -> World {
        let address = Address::Tcp { host: "n".into(), port: 1 };
        let mut config = NodeConfig::new(address, MEMORY, Start::Bootstrap { replicas: 2 });
        config.raise_after = Duration::ZERO;
        let now = Time(1_000_000_000);
        let mut world = World {
            node: Node::new(config, now, wall(now), 1),
            now,
            hello: None,
            links: [None; LINKS as usize],
            next_link: LinkId::INCOMING,
            stopped: false,
        };
        world.drain();
        world.wait(3000);
        assert_eq!(world.node.namespace().level(), Level::OWN);

        // Start with one client and one node connected.
        world.open(0, ProcessKind::Client, 1);
        world.open(1, ProcessKind::Node, 2);
        world.send(0, Body::Request(Request::OpenSession { is_caching: true }), 0);
        world
    }

    fn step(&mut self, source: &mut Source) {
        let slot = u64::from(source.byte()) % LINKS;
        match source.byte() {
            0..20 => {
                let kind =
                    if source.byte() & 1 == 0 { ProcessKind::Client } else { ProcessKind::Node };
                self.open(slot, kind, 1 + u64::from(source.byte()) % 3);
            }
            20..25 => self.close(slot),
            25..45 => self.wait(1 << (source.byte() % 14)),
            45..200 => {
                if let Some(request) = source.value::<Request>() {
                    self.send(slot, Body::Request(request), source.byte());
                }
            }
            _ => {
                if let Some(body) = source.value::<Body>() {
                    self.send(slot, body, source.byte());
                }
            }
        }
    }

    fn open(&mut self, slot: u64, kind: ProcessKind, sender: u64) {
        self.close(slot);
        let lane = if slot.is_multiple_of(2) { Lane::Control } else { Lane::Bulk };
        let Some(hello) = self.hello else { return };
        let peer = Hello { kind, sender, lane, ..hello };
        if handshake::check_dialer(&hello, &peer).is_ok() {
            self.next_link += 1;
            let link = LinkId(self.next_link);
            self.links[slot as usize] = Some(link);
            self.handle(LinkEvent::Up { link, peer });
        }
    }

    fn close(&mut self, slot: u64) {
        if let Some(link) = self.links[slot as usize].take() {
            self.handle(LinkEvent::Down { link, reason: Status::Disconnected, wrong_node: None });
        }
    }

    fn send(&mut self, slot: u64, body: Body, payload: u8) {
        let Some(link) = self.links[slot as usize] else { return };
        // In a real node, the network layer rejects invalid messages before they get here.
        if check::body(&body).is_err() {
            return;
        }
        let payload = Bytes::from(vec![payload; usize::from(payload) * 64]);
        let frame = Frame { request: self.next_link, body, payload };
        self.handle(LinkEvent::Received { link, frame });
    }

    fn handle(&mut self, event: LinkEvent) {
        self.now = self.now + Duration::from_micros(100);
        self.node.handle(self.now, wall(self.now), event);
    }

    /// Advances virtual time, firing the deadlines that fall due.
    fn wait(&mut self, milliseconds: u64) {
        let end = self.now + Duration::from_millis(milliseconds);
        for _ in 0..200 {
            let next = self.node.next_deadline();
            if next > end {
                break;
            }
            self.now = self.now.max(next);
            self.node.on_deadline(self.now, wall(self.now));
            self.drain();
        }
        self.now = end;
        self.node.on_deadline(self.now, wall(self.now));
    }

    fn drain(&mut self) {
        let mut outputs = 0;
        while let Some(output) = self.node.poll_output() {
            outputs += 1;
            assert!(outputs < 100_000, "endless output");
            match output {
                NodeOutput::Identity(hello) => self.hello = Some(hello),
                NodeOutput::Stopped { .. } => self.stopped = true,
                // There are no other nodes to connect to.
                NodeOutput::Link(LinkAction::Connect { link, .. }) => {
                    let reason = Status::Disconnected;
                    self.handle(LinkEvent::Down { link, reason, wrong_node: None });
                }
                NodeOutput::Link(LinkAction::Close { link }) => {
                    let closed = self.links.iter_mut().find(|one| **one == Some(link));
                    if let Some(closed) = closed {
                        *closed = None;
                    }
                }
                NodeOutput::Link(LinkAction::Send { .. })
                | NodeOutput::Ready { .. }
                | NodeOutput::Discard(_) => {}
            }
        }
    }
}

fn wall(now: Time) -> Timestamp {
    Timestamp { seconds: 1_000_000 + (now.0 / 1_000_000_000) as i64, nanos: 0 }
}
