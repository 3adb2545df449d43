//! A compact reference to a directory entry.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU32;

use dfs_proto::types::{InodeId, Name};

/// A directory entry, without its name. Users must tolerate that different names compare as equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HashedEntry {
    pub(crate) directory: InodeId,
    /// Never zero, so that an `Option` takes no extra space. Each delegation has two.
    pub(crate) name_hash: NonZeroU32,
}

impl HashedEntry {
    pub(crate) fn new(directory: InodeId, name: &Name) -> Self {
        let name_hash = NonZeroU32::new(hash_of(directory, name)).unwrap_or(NonZeroU32::MIN);
        HashedEntry { directory, name_hash }
    }
}

pub(super) fn hash_of(directory: InodeId, name: &Name) -> u32 {
    let mut hasher = DefaultHasher::new();
    (directory, name).hash(&mut hasher);
    hasher.finish() as u32
}
