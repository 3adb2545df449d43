//! The logic of uploads and commits: write-throughs, writeback, and the results of compactions and
//! rewrites. Data is cut into [`patches`], passes [`hashing`], and enters the state machine in
//! [`machine`]; `steps/write.rs` drives it. The folder also owns the queues of commits that wait,
//! and the [`page_merges`].
//!
//! It may call the lower layers, [`super::read`] and [`super::compaction`].

pub(super) mod hashing;
pub(super) mod held_queue;
pub(super) mod machine;
pub(super) mod page_merges;
pub(super) mod patches;
pub(crate) mod stream_queue;
