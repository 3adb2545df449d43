//! Chooses the node on this machine that keeps a replica of a new chunk.
//!
//! While it writes, the client regularly asks the leader which of those nodes are *crowded*: much
//! fuller than the others. No upload waits for the answer.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, NodeId};
use dfs_proto::wire::message::{Request, Response};

use super::loads::NodeLoads;
use crate::environment::{Distance, Placement};
use crate::io::Io;

/// The leader is asked again after this much time or data.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
const QUERY_AFTER_BYTES: usize = limits::CLIENT_UPLOAD_BYTES_MAX;

#[derive(Debug, Default)]
pub(crate) struct LocalReplicas {
    /// The storage nodes on this machine.
    nodes: Vec<NodeId>,
    crowded: Vec<NodeId>,
    /// When the leader was last asked, and the bytes placed since.
    asked_at: Time,
    bytes: usize,
    is_query_due: bool,
    is_asking: bool,
}

impl LocalReplicas {
    pub(super) fn on_map(&mut self, io: &Io, loads: &NodeLoads) {
        let nodes = io.map.iter().flat_map(|map| map.storage_nodes()).map(|member| member.id);
        self.nodes = nodes.filter(|node| loads.distance(*node) == Distance::Host).collect();
    }

    /// The node that should replace one of the chunk's hashed `targets`, if any.
    pub(super) fn choose(
        &mut self,
        io: &Io,
        hash: &ChunkHash,
        length: usize,
        targets: &[NodeId],
    ) -> Option<NodeId> {
        // All readers of a file with a single, local replica would share one link.
        let default = if targets.len() > 1 { Placement::Local } else { Placement::Spread };
        if io.environment.placement.unwrap_or(default) == Placement::Spread
            || self.nodes.is_empty()
            || targets.iter().any(|target| self.nodes.contains(target))
            // The claim has no room to name the node.
            || targets.len() >= limits::HOLDERS_MAX
        {
            return None;
        }
        self.bytes += length;
        self.is_query_due =
            self.bytes >= QUERY_AFTER_BYTES || io.now >= self.asked_at + QUERY_INTERVAL;
        let mut roomy = self.nodes.iter().filter(|node| !self.crowded.contains(node));
        // The placement group depends on the other end of the hash.
        let number = usize::from(u16::from_le_bytes(*hash.0.last_chunk()?));
        let index = number.checked_rem(roomy.clone().count())?;
        roomy.nth(index).copied()
    }

    /// Returns a request for the leader, if one is due.
    pub(crate) fn take_query(&mut self, now: Time) -> Option<Request> {
        if !self.is_query_due || self.is_asking {
            return None;
        }
        (self.is_query_due, self.is_asking) = (false, true);
        (self.asked_at, self.bytes) = (now, 0);
        Some(Request::Crowded(self.nodes.clone()))
    }

    pub(crate) fn on_reply(&mut self, result: Result<Response, Status>) {
        self.is_asking = false;
        if let Ok(Response::Crowded(crowded)) = result
            && crowded != self.crowded
        {
            tracing::debug!(?crowded, "these nodes are too full for local replicas");
            self.crowded = crowded;
        }
    }
}
