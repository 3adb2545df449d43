//! [`Node`]: owns the node's components, routes events to them and runs them in a fixed order.
//!
//! Requests are handled on arrival, but the commands they propose are only queued. When the driver
//! polls for output, the node runs one event loop iteration, which replicates all queued commands
//! as a batch and does all other due work. The `dispatch` module holds the remaining methods of
//! [`Node`], which route messages and committed entries to the components.

use std::collections::BTreeSet;

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{LinkEvent, LinkId};
use dfs_proto::machine::MachineKey;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, InodeId, NodeId, SessionId, Term, Timestamp};
use dfs_proto::wire::message::{ClusterActivity, Request};

use super::config::{Linger, NodeConfig, Start};
use super::data::repair::{free_bytes, used_bytes};
use super::data::storage::Storage;
use super::io::{Io, NodeOutput, Purpose, ReplyTo, Stage};
use super::leader::Leader;
use super::membership::claim_sender::ClaimSender;
use super::membership::claims::Rival;
use super::membership::formation::Formation;
use super::membership::join::Joining;
use super::membership::join_failures;
use super::membership::leader_watch::LeaderWatch;
use super::membership::leave::Leaving;
use super::membership::probes::Probes;
use super::overview::Overview;
use super::replication::snapshots::SnapshotTransfers;
use super::replication::store::MetadataStore;
use super::saver::Saver;
use crate::chunk::ChunkStore;
use crate::dense_map::Pass;
use crate::namespace::{Command, Namespace};
use crate::raft::RaftGroup;

/// Maximum number of rounds per iteration. A sole voter commits immediately, so without this limit
/// a long task would starve network events.
const ITERATION_ROUNDS_MAX: usize = 32;

/// The state machine of one node.
pub struct Node {
    pub(super) io: Io,
    pub(super) metadata: MetadataStore,
    pub(super) storage: Storage,
    /// `None` unless this node leads.
    pub(super) leading: Option<Leader>,
    pub(super) watch: LeaderWatch,
    pub(super) joining: Joining,
    pub(super) formation: Formation,
    pub(super) leaving: Leaving,
    /// The latest `dfs shutdown` that waits for a reply.
    pub(super) shutdown_reply: Option<ReplyTo>,
    pub(super) claim_sender: ClaimSender,
    pub(super) rival: Rival,
    /// Whether the OS chose this node's port. A claim to its address is then a coincidence.
    pub(crate) has_ephemeral_port: bool,
    /// The machine that new IDs refer to, if the driver knows it.
    pub(crate) machine: Option<MachineKey>,
    pub(super) snapshots: SnapshotTransfers,
    pub(super) overview: Overview,
    pub(super) probes: Probes,
    /// `Some` on a node with `--saves`.
    pub(crate) saver: Option<Saver>,
    /// The savers among the nodes that this one waits for before it forms a cluster.
    pub(super) founding_savers: BTreeSet<Address>,
    /// See [`Node::is_settled`].
    is_settled: bool,
    /// Resident memory of the process, in bytes.
    pub(super) resident: u64,
    /// Whether anything arrived since the last iteration.
    iteration_needed: bool,
    /// See [`Node::inject_panic`]. Kept here because snapshots replace the namespace.
    pub(super) injected_panic: Option<fn(&Command) -> bool>,
}

/// For the driver.
impl Node {
    /// Creates the node of a new process. `seed` must be a new random number for every process: the
    /// node's ID is derived from it.
    pub fn new(config: NodeConfig, now: Time, wall: Timestamp, seed: u64) -> Self {
        let mut node = Node::without_cluster(config, now, wall, seed);
        if matches!(node.io.config.start, Start::Bootstrap { .. }) {
            node.form_cluster();
        }
        node
    }

    /// Like [`Node::new`], but the node waits briefly to be contacted by its previous cluster
    /// before it forms a new one. Use this if the cluster may survive a restart of this node.
    pub fn new_or_rejoining(config: NodeConfig, now: Time, wall: Timestamp, seed: u64) -> Self {
        let mut node = Node::without_cluster(config, now, wall, seed);
        node.formation.wait_for_claims();
        node
    }

    fn without_cluster(config: NodeConfig, now: Time, wall: Timestamp, seed: u64) -> Self {
        let io = Io::new(config, now, wall, seed);
        let config = &io.config;
        Node {
            metadata: MetadataStore::new(now),
            storage: Storage::new(config),
            leading: None,
            watch: LeaderWatch::new(now),
            joining: Joining::new(config, now),
            formation: Formation::new(&config.start, &config.address, now),
            leaving: Leaving::No,
            shutdown_reply: None,
            claim_sender: ClaimSender::new(&io),
            rival: Rival::default(),
            has_ephemeral_port: false,
            machine: None,
            snapshots: SnapshotTransfers::default(),
            overview: Overview::default(),
            probes: Probes::default(),
            saver: None,
            founding_savers: BTreeSet::new(),
            is_settled: false,
            resident: 0,
            iteration_needed: true,
            injected_panic: None,
            io,
        }
    }

    /// Handles a network event.
    pub fn handle(&mut self, now: Time, wall: Timestamp, event: LinkEvent) {
        self.set_time(now, wall);
        let link = match &event {
            LinkEvent::Up { link, .. }
            | LinkEvent::Received { link, .. }
            | LinkEvent::Down { link, .. } => *link,
        };
        if self.io.stage == Stage::Stopped {
            return;
        }
        if ClaimSender::owns(link) {
            let own = self.own_claim();
            if let Some(counterclaim) = self.claim_sender.on_link_event(&self.io, own, event) {
                self.on_rival(counterclaim);
            }
            return;
        }
        if !link.is_incoming() {
            return self.io.on_link_event(event);
        }
        match event {
            LinkEvent::Up { link, peer } => {
                if let Some(session) = self.io.on_incoming_up(link, peer) {
                    self.on_session_link(session, link, 0);
                }
            }
            LinkEvent::Down { link, reason, .. } => {
                if reason == Status::Disconnected
                    && let Some(session) = self.io.session_using(link)
                    && self.metadata.namespace.session(session).is_some()
                {
                    self.io.absent_clients.on_hang_up(self.io.now, session);
                }
                self.io.on_incoming_down(link);
                if self.io.leader_link == Some(link)
                    && let Some(group) = &mut self.metadata.group
                {
                    group.on_leader_link_closed(self.io.now);
                }
            }
            LinkEvent::Received { link, frame } => self.on_frame(link, frame),
        }
    }

    /// Does the work that is due by now.
    pub fn on_deadline(&mut self, now: Time, wall: Timestamp) {
        self.set_time(now, wall);
        if self.io.stage == Stage::Stopped {
            return;
        }
        self.io.on_deadline();
        self.claim_sender.on_deadline(now);
        if let Some(group) = &mut self.metadata.group {
            group.on_deadline(now);
        }
    }

    /// The time at which [`Node::on_deadline`] must be called next.
    pub fn next_deadline(&self) -> Time {
        if self.io.stage == Stage::Stopped {
            return Time::NEVER;
        }
        let group = match &self.metadata.group {
            // Run again immediately, because the last iteration left committed entries unapplied.
            Some(group) if group.has_only_entries() => return Time(0),
            Some(group) => group.next_deadline(),
            None => Time::NEVER,
        };
        let leading = self
            .leading
            .as_ref()
            .map_or(Time::NEVER, |leader| leader.next_deadline(&self.metadata));
        self.io
            .next_deadline()
            .min(group)
            .min(leading)
            .min(self.leaving.next_deadline())
            .min(self.claim_sender.next_deadline())
            .min(self.joining.next_deadline())
            .min(self.storage.next_deadline(&self.io, &self.metadata))
            .min(self.snapshots.next_deadline())
            .min(self.overview.next_deadline())
            .min(self.saver.as_ref().map_or(Time::NEVER, Saver::next_deadline))
    }

    /// Returns the next action for the driver.
    pub fn poll_output(&mut self) -> Option<NodeOutput> {
        if !self.io.has_output() && self.iteration_needed {
            self.run_iteration();
        }
        self.io.pop_output()
    }

    /// Handles a stop signal. The node hands over its leadership, vote and data, and stops once the
    /// cluster has released it.
    pub fn leave(&mut self, now: Time) {
        self.saver.iter_mut().for_each(Saver::hurry);
        self.set_time(now, self.io.wall);
        self.leaving.on_signal(&mut self.io);
        self.metadata.tasks.run_round_at(self.io.now);
    }

    pub fn set_linger(&mut self, linger: Linger) {
        self.io.linger = linger;
    }

    /// Explains why joining through the `--join` addresses fails, if a log message is due.
    /// `system_error` returns the OS error from connecting to an address, if known.
    pub fn explain_join_failures<'a>(
        &mut self,
        now: Time,
        system_error: impl Fn(&Address) -> Option<&'a str>,
    ) -> Option<String> {
        // Explain failures only for `--join`. With `--peers`, cluster formation logs which nodes it
        // is waiting for.
        if self.io.stage != Stage::Joining || !matches!(self.io.config.start, Start::Join(_)) {
            return None;
        }
        let failures = self.joining.take_failures(now)?;
        Some(join_failures::explain(&self.io.config.address, &failures, system_error))
    }

    /// If this node is stopping, the time until which its supervisor should wait before it asks
    /// again.
    pub fn leaves_by(&self) -> Option<Time> {
        self.leaving.ends(&self.io)
    }

    /// How many chunks this node holds, according to the namespace.
    pub fn chunks_held(&self) -> u64 {
        self.metadata.namespace.chunks_on(self.io.id)
    }

    /// Called when the driver has refused the node at `peer` because of its protocol level.
    pub fn on_outdated_node(&mut self, now: Time, peer: &str, level: Level) {
        self.set_time(now, self.io.wall);
        if self.io.cluster.0 == 0 && self.formation.forms_clusters() {
            self.formation.on_outdated_node(now, peer, level);
        }
    }

    /// The state of the whole cluster, for the status page of this node.
    pub fn cluster_activity(&mut self, now: Time, wall: Timestamp) -> ClusterActivity {
        self.set_time(now, wall);
        self.overview()
    }

    /// Called once the driver has sent an iteration's replies, to record their latency.
    pub fn end_iteration(&mut self, now: Time) {
        self.io.activity.end_iteration(now);
    }

    /// Records the name of the host that has opened a link, for `dfs top`.
    pub fn set_host(&mut self, link: LinkId, host: &str) {
        self.io.set_host(link, host);
    }

    /// Resident memory of the process, for `dfs status`; the driver measures it at intervals.
    pub fn set_resident(&mut self, bytes: u64) {
        self.resident = bytes;
    }

    /// Memory used by chunks and metadata on this node.
    pub fn used_bytes(&self) -> u64 {
        used_bytes(&self.storage.chunks, &self.metadata.namespace)
    }

    /// Frees a few old log entries, or reallocates a few small chunks or records. Returns false
    /// once the pass has covered all.
    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        // A voter that is away may need the log if this node becomes the leader.
        let is_live = |node: &NodeId| self.io.map.is_live(*node);
        let shrink_log = |group: &mut RaftGroup| {
            group.configuration().voters.iter().all(is_live) && group.shrink_log()
        };
        self.metadata.group.as_mut().is_some_and(shrink_log)
            || self.storage.chunks.defragment(pass)
            || self.metadata.namespace.defragment(pass)
    }

    /// Fetches no replicas before `until`.
    pub(crate) fn delay_repair(&mut self, until: Time) {
        self.storage.repair.delay_pulls(until);
    }

    /// Permits debug requests that corrupt chunks on this node, for end-to-end tests.
    pub fn permit_faults(&mut self) {
        self.storage.faults_permitted = true;
    }
}

/// For tests, logs and the driver.
impl Node {
    /// The ID of this incarnation. Changes when the node has to join again as a new member.
    pub fn id(&self) -> NodeId {
        self.io.id
    }

    /// The newest cluster map that the node knows.
    pub fn map(&self) -> &ClusterMap {
        &self.io.map
    }

    /// The replicated state.
    pub fn namespace(&self) -> &Namespace {
        &self.metadata.namespace
    }

    /// The chunks that this node stores.
    pub fn chunks(&self) -> &ChunkStore {
        &self.storage.chunks
    }

    /// The chunks that this node stores, for tests that corrupt them.
    pub fn chunks_mut(&mut self) -> &mut ChunkStore {
        &mut self.storage.chunks
    }

    /// Corrupts this node's namespace, as a bug or faulty RAM would.
    pub fn corrupt_namespace_for_test(&mut self) {
        self.metadata.namespace.corrupt_for_test();
    }

    /// Makes this node panic whenever it applies a command that matches, as a bug would. `None`
    /// removes the bug.
    pub fn inject_panic(&mut self, matches: Option<fn(&Command) -> bool>) {
        self.injected_panic = matches;
        self.metadata.namespace.inject_panic(matches);
    }

    /// The Raft group, once the node is a member.
    pub fn group(&self) -> Option<&RaftGroup> {
        self.metadata.group.as_ref()
    }

    /// Whether the node has reported `Ready`.
    pub fn is_ready(&self) -> bool {
        self.io.stage == Stage::Serving
    }

    /// Whether repair has caught up at least once since this node became ready: every surviving
    /// chunk was fully replicated, so another node could stop. Stays true if replicas are lost
    /// later, but is false while another cluster claims the same addresses.
    pub fn is_settled(&self) -> bool {
        self.is_settled && !self.has_conflict()
    }

    /// Whether another cluster claims the same addresses.
    pub(crate) fn has_conflict(&self) -> bool {
        self.rival.conflict(self.io.now).is_some()
    }

    /// The term in which this node is the leader, as far as it knows. `None` on other nodes.
    pub fn leader_term(&self) -> Option<Term> {
        self.metadata.leader_term()
    }

    /// The timestamp that this node would assign to a file change as the leader.
    pub fn cluster_time(&self) -> Timestamp {
        self.metadata.cluster_time(&self.io)
    }

    /// The tasks of a node with `--saves`, for a driver that runs them.
    pub fn saver(&mut self) -> Option<&mut Saver> {
        self.saver.as_mut()
    }

    /// The revocations that the leader has proposed: their sessions, and the first inode of each.
    pub fn proposed_revocations(&self) -> impl Iterator<Item = (SessionId, InodeId)> {
        self.metadata.tasks.revocations()
    }

    /// For tests, which make the leader demote nodes this way.
    pub fn set_metadata_nodes(&mut self, count: usize) {
        self.io.config.metadata_nodes = count;
    }

    /// Asserts what must always hold. Costs time proportional to the state.
    pub fn check_invariants(&self) {
        self.io.check_invariants();
        self.metadata.check_invariants();
        self.storage.check_invariants();
        assert!(
            self.io.map.epoch >= self.metadata.namespace.map().epoch,
            "the node's cluster map must not be older than the one in its namespace"
        );
        if let Some(leader) = &self.leading {
            leader.check_invariants();
        }
    }
}

/// Event loop iterations.
impl Node {
    /// Sets the current time. A paused process could not receive messages, so after a pause the
    /// timeouts for other nodes are extended.
    fn set_time(&mut self, now: Time, wall: Timestamp) {
        let paused = now.since(self.io.now);
        if paused > limits::NODE_PAUSE_MIN {
            tracing::info!(milliseconds = paused.as_millis() as u64, "this process was paused");
            if let Some(leader) = &mut self.leading {
                leader.on_pause(now, paused);
            }
            self.io.on_pause(paused);
            self.metadata.clock.on_pause(paused);
            self.snapshots.on_pause(paused);
            self.storage.repair.on_pause(paused);
            self.formation.on_pause(paused);
            self.rival.on_pause(paused);
            self.watch.last_contact = now;
        }
        self.io.now = self.io.now.max(now);
        self.io.wall = wall;
        self.iteration_needed = true;
    }

    /// Runs one iteration. If there are both Raft messages to send and committed entries to apply,
    /// it only sends the messages, because other nodes are waiting. The next iteration does the
    /// rest.
    fn run_iteration(&mut self) {
        self.iteration_needed = false;
        if self.io.stage != Stage::Stopped && !self.send_before_applying() {
            for _ in 0..ITERATION_ROUNDS_MAX {
                if !self.handle_arrivals() && !self.run_tasks() {
                    break;
                }
            }
            self.finish_iteration();
        }
        self.io.flush_links();
        self.claim_sender.flush_links(&mut self.io);
    }

    /// Handles peer responses and Raft output, and resumes waiting operations. Returns whether
    /// there was anything to do.
    fn handle_arrivals(&mut self) -> bool {
        let mut any = false;
        while let Some(output) = self.io.poll_links() {
            self.on_links_output(output);
            any = true;
        }
        any |= self.drain_group();
        any | self.advance_admission()
    }

    /// Starts due background tasks. Returns whether that produced Raft output.
    fn run_tasks(&mut self) -> bool {
        let Node { io, metadata, storage, formation, leading, founding_savers, .. } = self;
        if let Some(leader) = leading {
            leader.advance_tasks(io, metadata, storage, formation, founding_savers);
        }
        self.advance_saver();
        self.advance_stage();
        self.drain_group()
    }

    /// Whether all surviving chunks are fully replicated, as far as this node knows.
    pub(super) fn is_fully_replicated(&self) -> bool {
        let data_node = self.metadata.data_node;
        data_node
            .map_or(self.storage.repair.is_complete(), |data_node| data_node.membership.is_whole)
    }

    /// Resumes unblocked operations and reads. Returns whether there were any.
    fn advance_admission(&mut self) -> bool {
        let Some(leader) = &mut self.leading else { return false };
        leader.advance_admission(&mut self.io, &mut self.metadata)
    }

    /// Does the work that runs once, at the end of each iteration.
    fn finish_iteration(&mut self) {
        let io = &mut self.io;
        let metadata = &mut self.metadata;
        match &mut self.leading {
            Some(leader) => {
                leader.finish_iteration(io, metadata);
                // Send the map before repair sends replication orders to data nodes, because a data
                // node drops its queued orders when it receives a new map.
                leader.send_map_to_members(io, &metadata.namespace);
                let free = free_bytes(io, &self.storage.chunks, &metadata.namespace);
                self.snapshots.advance(io, metadata, free);
            }
            None => self.snapshots.stop_sending(metadata),
        }
        self.overview.advance(io, metadata.leader());
        for slow in self.probes.advance(io, metadata.leader()) {
            if let Some(leader) = &mut self.leading {
                leader.members.on_slow(io, slow);
            } else if let Some(leader) = metadata.leader() {
                let request = Request::SlowNode(slow);
                io.request(leader, request, Purpose::Ignored, limits::ATTEMPT_TIMEOUT);
            }
        }
        self.storage.finish_iteration(io);
        self.storage.report_to_leader(io, metadata);
        let Storage { repair, chunks, .. } = &mut self.storage;
        repair.advance(io, metadata, chunks);
        self.storage.notices.advance(io, metadata);
        if !self.is_ready() || self.is_restoring() {
            self.is_settled = false;
        } else if !self.is_settled && self.is_fully_replicated() {
            self.is_settled = true;
            tracing::info!("no replica is missing; run `dfs can-stop` before stopping a node");
        }
        self.drain_group();
        if let Some(leader) = &mut self.leading {
            leader.send_map(&mut self.io, &self.metadata.namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::{Name, ROOT, RequestNumber, SessionId};
    use dfs_proto::wire::activity::Operation;
    use dfs_proto::wire::namespace::{NewKind, Op};

    use super::*;

    fn single_voter() -> Node {
        let address = Address::Tcp { host: "n".into(), port: 1 };
        let config = NodeConfig::new(address, 8 << 30, Start::Bootstrap { replicas: 1 });
        let mut node = Node::new(config, Time(0), Timestamp::default(), 1);
        node.run_iteration();
        assert!(node.is_ready());
        node
    }

    fn commit(node: &mut Node, command: Command) {
        node.metadata.propose(&node.io, command).unwrap();
        node.drain_group();
    }

    #[test]
    fn long_task_yields_between_iterations() {
        let mut node = single_voter();
        let session = SessionId(7);
        commit(&mut node, Command::OpenSession { session, is_caching: false });
        // Each round frees 256 unlinked files.
        let files = 256 * (ITERATION_ROUNDS_MAX + 1);
        let parent = ROOT;
        let name = Name::new("file").unwrap();
        let create = Op::Create {
            parent,
            name: name.clone(),
            kind: NewKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            exclusive: true,
            keep_open: false,
            umask: 0,
            acquire_write: false,
        };
        let ops = [create, Op::Unlink { parent, name }].into_iter().cycle().take(2 * files);
        for (op, number) in ops.zip((1..).map(RequestNumber)) {
            let answered_below = number;
            let oldest_open_upload = 1;
            let request =
                Command::Request { session, number, answered_below, oldest_open_upload, op };
            commit(&mut node, request);
        }
        commit(&mut node, Command::EndSession { session });
        let now = Time(0) + limits::REAP_GRACE;
        node.on_deadline(now, Timestamp::default().after(limits::REAP_GRACE));
        node.run_iteration();
        let left = node.namespace().orphans().count();
        assert!((1..files / 4).contains(&left), "{left} of {files} files are left");
        assert!(node.next_deadline() <= now);
        node.run_iteration();
        assert_eq!(node.namespace().orphans().count(), 0);
    }

    /// Exceeds `store::PROPOSALS_MAX`.
    #[test]
    fn limits_pending_proposals() {
        let mut node = single_voter();
        let link = LinkId(1);
        let operation = Operation::ALL[0];
        let reply_to = ReplyTo { link, request: 1, operation, received: Time(0) };
        let propose = |node: &mut Node, id: u64| {
            let command = Command::EndSession { session: SessionId(id) };
            node.metadata.propose_for(&mut node.io, reply_to, command)
        };
        let excess = (1 << 16) + 1;
        assert_eq!((1..=excess).find(|id| !propose(&mut node, *id)), Some(excess));
        assert!(propose(&mut node, 1), "a retry does not count toward the limit");
        node.metadata.take_reply(&Command::EndSession { session: SessionId(1) }).unwrap();
        assert!(propose(&mut node, excess));
    }

    /// Exceeds `members::ADDRESS_CHECKS_MAX`.
    #[test]
    fn limits_concurrent_address_checks() {
        let mut node = single_voter();
        let members = &mut node.leading.as_mut().unwrap().members;
        assert_eq!((1..=65).find(|id| !members.begin_address_check(NodeId(*id))), Some(65));
        members.end_address_check(NodeId(1));
        assert!(members.begin_address_check(NodeId(65)));
    }
}
