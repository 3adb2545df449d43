//! One node and several mount state machines on an in-memory network with no latency, in virtual
//! time. The test acts as each mount's kernel.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;

use dfs_client::{Config, Event};
use dfs_mount::fs::requests::{Context, KernelInvalidation, Reply, Request};
use dfs_mount::fs::translate::Options;
use dfs_mount::fs::{Fs, FsOutput};
use dfs_node::node::{Node, NodeConfig, NodeOutput, Start};
use dfs_proto::link::{Hello, LinkAction, LinkEvent, LinkId};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, Timestamp};
use dfs_proto::wire::message::{Body, Response};
use dfs_proto::wire::namespace::OpReply;
use dfs_test_support::allocator::{self, Allocated};

/// The node sees the link IDs of mount n offset by n times this number.
const LINKS_PER_MOUNT: u64 = 1 << 50;

pub struct World {
    pub now: Time,
    pub mounts: Vec<Fs>,
    /// The ledger file of each mount.
    pub ledgers: Vec<Vec<u8>>,
    /// The node's handshake message, or `None` until it can serve clients.
    pub identity: Option<Hello>,
    /// Connections to this address fail.
    pub unreachable_address: Option<Address>,
    /// If set, replies to commits are rewritten to fail with this status.
    pub commit_error: Option<Status>,
    /// Until then, the node seems too full for any chunk.
    pub refuses_uploads_until: Time,
    /// Messages on their way to the node.
    pub to_node: VecDeque<LinkEvent>,
    /// Replies that the test has not taken yet, by token.
    pub replies: BTreeMap<u64, Reply>,
    /// Events emitted by the mounts.
    pub events: Vec<Event>,
    /// Kernel cache invalidations issued by the mounts.
    pub invalidations: Vec<KernelInvalidation>,
    /// A dirty mmap page: the mount, and the writeback request that its kernel sends before it
    /// invalidates a file's pages.
    pub dirty_page: Option<(usize, Context, Request)>,
    /// If set, page range invalidations never complete, as if their writeback had stalled.
    pub stalls_ranges: bool,
    /// If set, the last mount's invalidations are added here, and the test completes them.
    pub running_invalidations: Option<Vec<(u64, KernelInvalidation)>>,
    /// The token of the last request.
    pub last_token: u64,
    /// Allocations by the mounts. Zero unless [`allocator::CountingAllocator`] is installed.
    pub allocated: Allocated,
    /// Number of wake-ups of the mounts' network threads: for incoming messages, for deadlines, and
    /// for requests that need a message or an earlier deadline.
    pub wake_ups: u64,
    /// Whether the requests since the last [`Self::drain`] woke the network thread, or `None` if
    /// there were no requests.
    woken_by_request: Option<bool>,
    node: Node,
    /// Open connections, by the node's link ID.
    links: BTreeSet<LinkId>,
    to_mounts: VecDeque<(usize, LinkEvent)>,
}

/// Translates a mount's link ID to the node's.
fn incoming(mount: usize, link: LinkId) -> LinkId {
    LinkId((link.0 + mount as u64 * LINKS_PER_MOUNT) | LinkId::INCOMING)
}

impl World {
    /// Creates a node at `node:1` and one mount per configuration.
    pub fn new(mounts: Vec<Config>, seed: u64) -> Self {
        let now = Time(1_000_000_000);
        let config = NodeConfig::new(
            "node:1".parse().expect("a valid address"),
            256 << 20,
            Start::Bootstrap { replicas: 2 },
        );
        let mount = |(number, config): (u64, Config)| {
            let mut fs = Fs::new(config, Options::default(), now, seed ^ number);
            fs.start_ledger();
            fs
        };
        World {
            now,
            ledgers: vec![Vec::new(); mounts.len()],
            mounts: (1..).zip(mounts).map(mount).collect(),
            identity: None,
            unreachable_address: None,
            commit_error: None,
            refuses_uploads_until: Time(0),
            to_node: VecDeque::new(),
            replies: BTreeMap::new(),
            events: Vec::new(),
            invalidations: Vec::new(),
            dirty_page: None,
            stalls_ranges: false,
            running_invalidations: None,
            last_token: 0,
            allocated: Allocated::default(),
            wake_ups: 0,
            woken_by_request: None,
            node: Node::new(config, now, Timestamp::default(), seed),
            links: BTreeSet::new(),
            to_mounts: VecDeque::new(),
        }
    }

    fn wall(&self) -> Timestamp {
        Timestamp {
            seconds: 1_700_000_000 + (self.now.0 / 1_000_000_000) as i64,
            nanos: (self.now.0 % 1_000_000_000) as u32,
        }
    }

    /// Sends a request to a mount. Returns its token.
    pub fn submit(&mut self, mount: usize, context: Context, request: Request) -> u64 {
        self.last_token += 1;
        let now = self.now;
        let token = self.last_token;
        let deadline = self.mounts[mount].next_deadline();
        self.run(mount, |fs| fs.on_request(now, token, context, request));
        let wakes = self.mounts[mount].next_deadline() < deadline;
        self.wake_ups += u64::from(wakes);
        self.woken_by_request = Some(self.woken_by_request.unwrap_or_default() || wakes);
        token
    }

    /// Calls a mount, and counts what it allocates.
    fn run<R>(&mut self, mount: usize, call: impl FnOnce(&mut Fs) -> R) -> R {
        let before = allocator::allocated();
        let result = call(&mut self.mounts[mount]);
        let after = allocator::allocated();
        self.allocated.count += after.count - before.count;
        self.allocated.bytes += after.bytes - before.bytes;
        result
    }

    /// Delivers all messages in flight. Returns whether there were any.
    pub fn deliver(&mut self) -> bool {
        self.drain();
        let found = !self.to_node.is_empty() || !self.to_mounts.is_empty();
        let wall = self.wall();
        while let Some(event) = self.to_node.pop_front() {
            self.node.handle(self.now, wall, event);
        }
        let receivers: BTreeSet<usize> = self.to_mounts.iter().map(|(mount, _)| *mount).collect();
        self.wake_ups += receivers.len() as u64;
        let now = self.now;
        while let Some((mount, event)) = self.to_mounts.pop_front() {
            self.run(mount, |fs| fs.on_link(now, event));
        }
        found
    }

    /// Breaks the connections of a mount that has died.
    pub fn close_links(&mut self, mount: usize) {
        self.drain();
        self.to_mounts.retain(|(receiver, _)| *receiver != mount);
        let own = incoming(mount, LinkId(0))..incoming(mount + 1, LinkId(0));
        for link in Vec::from_iter(self.links.range(own).copied()) {
            self.on_action(
                mount,
                LinkAction::Close { link: LinkId((link.0 & !LinkId::INCOMING) % LINKS_PER_MOUNT) },
            );
        }
    }

    /// Advances to the next deadline. Panics with `what` if that deadline is later than `end`.
    pub fn advance(&mut self, end: Time, what: impl Debug) {
        let deadlines = self.mounts.iter().map(Fs::next_deadline);
        self.now = deadlines.fold(self.node.next_deadline(), Time::min).max(self.now);
        assert!(self.now <= end, "timed out: {:.200}", format!("{what:?}"));
        let wall = self.wall();
        self.node.on_deadline(self.now, wall);
        let now = self.now;
        for mount in 0..self.mounts.len() {
            self.wake_ups += u64::from(self.mounts[mount].next_deadline() <= now);
            self.run(mount, |fs| fs.on_deadline(now));
        }
    }

    fn drain(&mut self) {
        for mount in 0..self.mounts.len() {
            while let Some(output) = self.run(mount, Fs::poll_output) {
                match output {
                    FsOutput::Link(action) => self.on_action(mount, action),
                    FsOutput::Reply { token, reply, .. } => {
                        assert!(
                            self.replies.insert(token, reply).is_none(),
                            "a request got two replies"
                        )
                    }
                    FsOutput::Event(event) => self.events.push(event),
                    FsOutput::Invalidate { id, invalidation } => {
                        if let Some(running) = &mut self.running_invalidations
                            && mount + 1 == self.mounts.len()
                        {
                            running.push((id, invalidation));
                            continue;
                        }
                        if matches!(
                            invalidation,
                            KernelInvalidation::Inode { .. }
                                | KernelInvalidation::Pages { first: 0, .. }
                        ) && let Some((_, context, write_back)) =
                            self.dirty_page.take_if(|(writer, ..)| *writer == mount)
                        {
                            self.submit(mount, context, write_back);
                        }
                        if !(self.stalls_ranges
                            && matches!(invalidation, KernelInvalidation::Pages { .. }))
                        {
                            self.mounts[mount].on_invalidated(self.now, id)
                        }
                        self.invalidations.push(invalidation);
                    }
                    FsOutput::Done { .. } => {}
                }
            }
            self.mounts[mount].write_ledger(&mut self.ledgers[mount]);
            self.mounts[mount].check_invariants();
        }
        self.woken_by_request = None;
        while let Some(output) = self.node.poll_output() {
            match output {
                NodeOutput::Identity(hello) => self.identity = Some(hello),
                // Drop responses on closed connections and on those that the test injected.
                NodeOutput::Link(LinkAction::Send { link, mut frame })
                    if self.links.contains(&link) =>
                {
                    if let Some(status) = self.commit_error
                        && let Body::Response(Ok(Response::OpReply { replied, .. })) =
                            &mut frame.body
                        && let OpReply::Committed { outcomes, attributes } = replied
                    {
                        outcomes.fill(Err(status));
                        attributes.clear();
                    }
                    if self.now < self.refuses_uploads_until
                        && matches!(frame.body, Body::Response(Ok(Response::Receipt { .. })))
                    {
                        frame.body = Body::Response(Err(Status::Full.into()));
                    }
                    let number = link.0 & !LinkId::INCOMING;
                    let link = LinkId(number % LINKS_PER_MOUNT);
                    let event = LinkEvent::Received { link, frame };
                    self.to_mounts.push_back(((number / LINKS_PER_MOUNT) as usize, event));
                }
                NodeOutput::Link(_) | NodeOutput::Ready { .. } | NodeOutput::Discard(_) => {}
                NodeOutput::Stopped { reason } => panic!("the node stopped: {reason}"),
            }
        }
    }

    fn on_action(&mut self, mount: usize, action: LinkAction) {
        if let Some(was_woken @ false) = &mut self.woken_by_request {
            *was_woken = true;
            self.wake_ups += 1;
        }
        match action {
            LinkAction::Connect { link, address, hello } => {
                let event = match self.identity {
                    Some(identity) if self.unreachable_address.as_ref() != Some(&address) => {
                        let at_node = incoming(mount, link);
                        self.links.insert(at_node);
                        self.to_node.push_back(LinkEvent::Up { link: at_node, peer: hello });
                        LinkEvent::Up { link, peer: Hello { lane: hello.lane, ..identity } }
                    }
                    _ => LinkEvent::Down { link, reason: Status::Disconnected, wrong_node: None },
                };
                self.to_mounts.push_back((mount, event));
            }
            LinkAction::Send { link, frame } => {
                self.to_node.push_back(LinkEvent::Received { link: incoming(mount, link), frame })
            }
            LinkAction::Close { link } => {
                let link = incoming(mount, link);
                let reason = Status::Disconnected;
                self.links.remove(&link);
                self.to_node.push_back(LinkEvent::Down { link, reason, wrong_node: None });
            }
        }
    }
}
