//! Garbage collection of unlinked inodes, truncated data and unreferenced chunks.

pub(crate) mod deletions;
pub(crate) mod leak_check;
pub(crate) mod orphans;
mod partitioned;
pub(crate) mod removals;
