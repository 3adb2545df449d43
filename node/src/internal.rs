//! For this project's other crates and tests. Not offered to users: it may change in any release.

use dfs_proto::compression::saving;
use dfs_proto::types::{ChunkHash, SessionId};

use crate::chunk::ChunkStore;
use crate::namespace::Namespace;

/// Whether the session has lost delegations or locks, and its client has yet to confirm that.
pub fn is_suspended(namespace: &Namespace, session: SessionId) -> bool {
    namespace.is_suspended(session)
}

/// Whether the store's replica takes more memory than the namespace charges for it.
pub fn exceeds_charge(chunks: &ChunkStore, namespace: &Namespace, hash: &ChunkHash) -> bool {
    chunks.stored(hash).is_some_and(|stored| {
        saving(stored.bytes.len() as u64, stored.length.into()) < namespace.saving_of(hash)
    })
}

/// By how much compression reduces the charge for one replica of a chunk.
pub fn compression_saving(namespace: &Namespace, hash: &ChunkHash) -> u64 {
    namespace.saving_of(hash)
}
