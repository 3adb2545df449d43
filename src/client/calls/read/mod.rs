//! The logic of reads. The state machine in [`machine`] collects a range's [`extents`] and fetches
//! their chunks; `steps/read.rs` drives it. The folder also owns the [`read_ahead`] policy, and
//! starts each [`prefetch`] of metadata and small files.
//!
//! It may call the lower layers, and passes the leader's hints to [`super::compaction`].

pub(super) mod chunk_prefetch;
pub(super) mod drop_behind;
pub(super) mod extents;
pub(super) mod machine;
pub(crate) mod prefetch;
pub(super) mod read_ahead;
mod runs;
