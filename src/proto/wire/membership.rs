//! What nodes tell each other about their cluster and about their memory.

use serde::{Deserialize, Serialize};

use crate::types::{Address, ClusterId, Epoch};

/// A member's description of its cluster, for a node that the cluster expects to be a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressClaim {
    pub cluster: ClusterId,
    /// The member's own address.
    pub join_at: Address,
    pub epoch: Epoch,
    pub contents: ClusterContents,
    /// Whether the cluster has formed and has a leader.
    pub is_serving: bool,
    /// False if the member cannot tell whether `contents` is complete.
    pub can_yield: bool,
    /// Always false. It remains in the encoding.
    pub unused: bool,
}

/// What would be lost with a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClusterContents {
    Nothing,
    Sessions,
    Files,
}

/// How far the metadata has pushed a node over its memory budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemoryPressure {
    #[default]
    None,
    /// The node moves chunks to other nodes.
    Shedding,
    /// It has fallen behind with that, so operations that add metadata wait.
    Critical,
    /// It has no chunk that fits elsewhere, so those operations fail.
    Stuck,
}
