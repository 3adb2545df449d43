//! Writes file data.

mod group_commit;
mod hashing;
mod held_commits;
pub(super) mod held_queue;
pub(super) mod machine;
pub(super) mod page_merges;
pub(super) mod patches;
pub(super) mod space_waits;
pub(crate) mod stream_queue;
mod streams;
