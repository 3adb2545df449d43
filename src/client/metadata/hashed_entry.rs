//! A compact reference to a directory entry.

use std::hash::{DefaultHasher, Hash, Hasher};

use dfs_proto::types::{InodeId, Name};

/// A directory entry, without its name. Users must tolerate that different names compare as equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HashedEntry {
    pub(crate) directory: InodeId,
    pub(crate) name_hash: u32,
}

impl HashedEntry {
    pub(crate) fn new(directory: InodeId, name: &Name) -> Self {
        HashedEntry { directory, name_hash: hash_of(directory, name) }
    }
}

pub(super) fn hash_of(directory: InodeId, name: &Name) -> u32 {
    let mut hasher = DefaultHasher::new();
    (directory, name).hash(&mut hasher);
    hasher.finish() as u32
}
