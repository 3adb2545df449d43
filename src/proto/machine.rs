//! Ties node IDs to machines.

use crate::random::Random;
use crate::types::{ChunkHash, NodeId};

/// The bits of a node ID that depend on the machine. The other 40 are random.
const MACHINE_MASK: u64 = (1 << 24) - 1;

/// Identifies a machine, whatever addresses its nodes advertise.
///
/// A node's ID ends in a checksum of its first part and this key. Clients thus find their local
/// nodes in the cluster map, without a request. A chance match only costs some speed.
#[derive(Clone, Copy, Debug)]
pub struct MachineKey(u64);

impl MachineKey {
    pub fn of(name: &str) -> Self {
        let hash = ChunkHash::of(name.as_bytes());
        MachineKey(u64::from_le_bytes(*hash.0.first_chunk().expect("a hash has 32 bytes")))
    }

    /// Turns a random number into an ID for a node on this machine.
    pub fn node_id(self, random: u64) -> NodeId {
        let unique = random & !MACHINE_MASK;
        NodeId((unique | Random::new(unique ^ self.0).next() & MACHINE_MASK).max(1))
    }

    pub fn runs(self, node: NodeId) -> bool {
        self.node_id(node.0) == node
    }
}
