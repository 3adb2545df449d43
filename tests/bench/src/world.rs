//! A namespace driven directly, without Raft or a network, for the metadata benchmarks.

use std::time::Instant;

use dfs_node::namespace::{Command, LogEntry, Namespace, Raise, SpaceLimits};
use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::level::Level;
use dfs_proto::status::Status;
use dfs_proto::types::{
    Address, ClusterId, InodeId, Name, NodeId, RequestNumber, SessionId, Timestamp,
};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply};

pub const SESSION: SessionId = SessionId(7);

/// A namespace at the latest protocol level, with one node and one session.
pub struct World {
    pub namespace: Namespace,
    /// Whether entries are applied with an undo log, as in a real node.
    pub can_undo: bool,
    /// Number of log entries that the last operation needed.
    pub entries: u64,
    /// Time to apply the slowest of those entries, in milliseconds.
    pub slowest_entry_ms: f64,
    /// The session's last request number.
    number: u64,
}

impl World {
    pub fn new() -> Result<World, Status> {
        let limits = SpaceLimits { namespace_bytes_max: 16 << 30, inline_bytes_max: 4 << 30 };
        let namespace = Namespace::new(limits);
        let mut world =
            World { namespace, can_undo: true, entries: 0, slowest_entry_ms: 0.0, number: 0 };
        let cluster = ClusterId(9);
        let awaited = Vec::new();
        world.apply(Command::CreateCluster { cluster, replicas: 1, awaited })?;
        world.apply(Command::SetMember(Member {
            id: NodeId(1),
            address: Address::Tcp { host: "node".into(), port: 1 },
            memory: 64 << 30,
            zone: String::new(),
            state: MemberState::Live,
        }))?;
        let raise = Raise { level: Level::OWN, epoch: world.namespace.map().epoch };
        world.apply(Command::Raise(raise))?;
        world.apply(Command::OpenSession { session: SESSION, is_caching: true })?;

        Ok(world)
    }

    pub fn apply(&mut self, command: Command) -> Result<OpReply, Status> {
        let index = self.namespace.applied() + 1;
        let time = Timestamp { seconds: index as i64 / 1000, nanos: 0 };
        let entry = LogEntry { time, command, ..LogEntry::empty() };
        if !self.can_undo {
            return self.namespace.apply(index, &entry);
        }
        self.namespace.try_apply(index, &entry, false).map_err(|_| Status::Internal)?
    }

    /// Executes an operation, in as many log entries as it needs.
    pub fn op(&mut self, op: Op) -> Result<OpReply, Status> {
        self.number += 1;
        let number = RequestNumber(self.number);
        let answered_below = RequestNumber(self.number.saturating_sub(10).max(1));
        let oldest_open_upload = 1;
        let command =
            Command::Request { session: SESSION, number, answered_below, oldest_open_upload, op };
        (self.entries, self.slowest_entry_ms) = (0, 0.0);
        loop {
            let started = Instant::now();
            let outcome = self.apply(command.clone());
            self.entries += 1;
            self.slowest_entry_ms =
                self.slowest_entry_ms.max(started.elapsed().as_secs_f64() * 1e3);
            self.namespace.drain_effects();
            if outcome != Err(Status::Unfinished) {
                return outcome;
            }
        }
    }

    pub fn create(
        &mut self,
        parent: InodeId,
        name: &str,
        kind: NewKind,
    ) -> Result<InodeId, Status> {
        match self.op(Op::create((parent, Name::new(name)?), kind, (0o755, 0), (0, 0)))? {
            OpReply::Entry { attributes, .. } => Ok(attributes.ino),
            _ => Err(Status::Internal),
        }
    }
}
