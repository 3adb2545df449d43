//! Remembers which files may be large, even after their attributes have left the cache.
//!
//! A write delegation makes other mounts drop their cached pages of the file. The client therefore
//! skips large files when it speculatively requests delegations on the
//! siblings of a changed file. It cannot rely on cached
//! attributes for the sizes, because in a huge directory most of them have been evicted.

use dfs_proto::types::{Attributes, InodeId};

use super::inode_set::InodeSet;

/// A file above this size is large.
const SIZE_THRESHOLD: u64 = 1 << 20;
/// Memory limit, enough for 1.6 million consecutive inode numbers. Deleted files accumulate, so the
/// set starts over when it is full.
const BYTES_MAX: usize = 1 << 20;

pub(crate) fn is_large(attributes: &Attributes) -> bool {
    attributes.size > SIZE_THRESHOLD
}

/// The files that were large when last seen, or that may have grown since. This is only a hint.
#[derive(Debug, Default)]
pub(crate) struct LargeFiles(InodeSet);

impl LargeFiles {
    pub(crate) fn contains(&self, ino: InodeId) -> bool {
        self.0.contains(ino)
    }

    /// Called for all attributes that arrive from the leader.
    pub(crate) fn observe(&mut self, attributes: &Attributes) {
        match is_large(attributes) {
            true => self.insert(attributes.ino),
            false => self.0.remove(attributes.ino),
        }
    }

    pub(crate) fn insert(&mut self, ino: InodeId) {
        if self.0.bytes() >= BYTES_MAX {
            self.0 = InodeSet::default();
        }
        self.0.insert(ino);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starts_over_when_full() {
        let mut files = LargeFiles::default();
        let mut sparse = (1..).map(|n| InodeId(n << 10));
        while files.0.bytes() < BYTES_MAX {
            files.insert(sparse.next().unwrap());
        }
        assert!(files.contains(InodeId(1 << 10)));
        files.insert(InodeId(1));
        assert!(files.contains(InodeId(1)) && !files.contains(InodeId(1 << 10)));
    }
}
