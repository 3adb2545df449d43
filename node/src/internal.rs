//! For this project's other crates and tests. Not offered to users: it may change in any release.

use std::ffi::OsString;

use dfs_proto::compression::saving;
use dfs_proto::internal::SharingBug;
use dfs_proto::types::{Address, ChunkHash, ClusterId, InodeId, NodeId, SessionId};

use crate::args::{Args, Options};
use crate::chunk::ChunkStore;
use crate::event_loop::{self, Observer, Stop};
use crate::namespace::Namespace;
use crate::node::Node;

pub use crate::extras::Extras;
pub use crate::node::saver::Saver;
pub use crate::save_tasks::SaveOptions;

/// Parses the command line and the `--config` file, if any.
pub fn parse(words: Vec<OsString>) -> Result<(Args, Extras), clap::Error> {
    crate::config_file::parse_with_extras(words)
}

/// Like [`event_loop::serve_supervised`].
pub fn serve(
    options: &Options,
    extras: &Extras,
    stop: &Stop,
    ready: impl FnOnce(&Address, ClusterId, NodeId),
    observer: Option<Observer<'_>>,
) -> Result<(), String> {
    event_loop::serve_with_extras(options, extras, stop, ready, observer)
}

/// The tasks of a node with `--saves`, for a driver that runs them.
pub fn saver(node: &mut Node) -> Option<&mut Saver> {
    node.saver.as_mut()
}

/// Whether the session has lost delegations or locks, and its client has yet to confirm that.
pub fn is_suspended(namespace: &Namespace, session: SessionId) -> bool {
    namespace.is_suspended(session)
}

/// The revocations that the leader has proposed: their sessions, and the first inode of each.
pub fn proposed_revocations(node: &Node) -> impl Iterator<Item = (SessionId, InodeId)> {
    node.proposed_revocations()
}

/// Whether the session has a write delegation or a store claim on the inode.
pub fn may_buffer(namespace: &Namespace, session: SessionId, ino: InodeId) -> bool {
    namespace.may_buffer(session, ino)
}

/// Whether the session has the file's write delegation, or an exclusive store claim.
pub fn excludes_others(namespace: &Namespace, session: SessionId, ino: InodeId) -> bool {
    [namespace.writer(ino), namespace.exclusive_claimant(ino)].contains(&Some(session))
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

/// For tests. Call this before the node's first input.
pub fn inject_bug(node: &mut Node, bug: SharingBug) {
    node.inject_sharing_bug(bug);
}
