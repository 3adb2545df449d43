//! A node's startup configuration, and the bugs that the simulator can inject.

use std::time::Duration;

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::types::{Address, NodeId};

/// The leader's next heartbeat normally arrives within this time. An idle node runs its periodic
/// work on each heartbeat, which saves a separate wakeup. If no heartbeat arrives, the work runs
/// after this time.
pub const HEARTBEAT_LATE: Duration = Duration::from_millis(300);

/// [`HEARTBEAT_LATE`] for data nodes, which get heartbeats at half the usual rate unless repair is
/// needed. In a large idle cluster, heartbeats are most of the load.
pub const HEARTBEAT_LATE_DATA_NODE: Duration =
    HEARTBEAT_LATE.saturating_add(limits::HEARTBEAT_INTERVAL);

const _: () = assert!(
    limits::HEARTBEAT_INTERVAL.as_millis() < HEARTBEAT_LATE.as_millis()
        && HEARTBEAT_LATE_DATA_NODE.as_millis() < limits::NODE_PAUSE_MIN.as_millis()
);

/// How long a cluster whose members have all been signalled waits for a new or restarted node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Linger {
    /// `--linger`, if it was given.
    pub time: Option<Duration>,
    /// `--count`: how many nodes stop and restart together with this one, including itself.
    pub group_size: usize,
}

/// How a node enters a cluster.
#[derive(Clone, Debug)]
pub enum Start {
    /// Forms a new cluster with the given replication factor.
    Bootstrap { replicas: u8 },
    /// Joins the cluster found at one of the addresses. Never forms a new cluster.
    Join(Vec<Address>),
    /// The node belongs to a fixed list of nodes, which form a cluster once all are up and none is
    /// already in a cluster. A node that finds a cluster joins it.
    Peers { peers: Vec<Address>, replicas: u8 },
}

/// A node's startup configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Where clients and other nodes reach the node.
    pub address: Address,
    /// Bytes of RAM contributed to the cluster; 0 for a vote-only node.
    pub memory: u64,
    /// Fault zone of the node, such as its rack. May be empty.
    pub zone: String,
    /// The driver's rate limit for bulk traffic, in bytes per second. While clients are active,
    /// repair uses only part of this rate.
    pub rate: Option<u64>,
    pub start: Start,
    /// ID of this incarnation. It must never have been used. `None` draws a random one.
    pub id: Option<NodeId>,
    pub injected_bug: Option<InjectedBug>,
    /// The highest protocol level that this node supports. Tests lower it to emulate an older
    /// release.
    pub level: Level,
    /// How long the leader waits after the last membership change before it raises the cluster's
    /// protocol level. Nodes of several releases may be starting together, and the older ones
    /// cannot join after the raise. Once a node has left, the delay is always `RAISE_AFTER`,
    /// because a node of an older release may be restarting. In a new cluster, the wait ends when
    /// the first client connects.
    pub raise_after: Duration,
    /// Maximum number of metadata nodes. Only tests lower it.
    pub metadata_nodes: usize,
}

/// See [`NodeConfig::raise_after`].
pub(crate) const RAISE_AFTER: Duration = Duration::from_secs(10);

impl NodeConfig {
    /// A node without a zone or rate limit.
    pub fn new(address: Address, memory: u64, start: Start) -> Self {
        // No need to wait for older releases: with `--peers`, all nodes are present at formation,
        // and with a Unix socket, one user starts all nodes.
        let are_all_nodes_known =
            matches!(start, Start::Peers { .. }) || matches!(address, Address::Unix(_));
        NodeConfig {
            address,
            memory,
            zone: String::new(),
            rate: None,
            start,
            id: None,
            injected_bug: None,
            level: Level::OWN,
            raise_after: if are_all_nodes_known { Duration::ZERO } else { RAISE_AFTER },
            metadata_nodes: limits::METADATA_NODES_MAX,
        }
    }

    /// The other nodes' addresses in `--join` or `--peers`.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = &Address> {
        let listed: &[Address] = match &self.start {
            Start::Bootstrap { .. } => &[],
            Start::Join(addresses) | Start::Peers { peers: addresses, .. } => addresses,
        };
        listed.iter().filter(|address| **address != self.address)
    }
}
