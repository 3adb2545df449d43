//! Drives reads, writes, compactions and rewrites: feeds replies and finished transfers into their
//! state machines, and executes the steps that those return.
//!
//! The folder owns no state, and only adds methods to `DataPath` and `Calls`. It may call all other
//! modules of [`super`].

mod compaction;
mod group_commit;
mod held_commits;
mod read;
mod rewrite;
mod small_files;
mod streams;
mod write;
