//! `dfs save` and `dfs restore`: incremental, deduplicated backups to a directory outside the
//! cluster, called the repository.
//!
//! As in restic or Git, data is stored as content-addressed objects in pack files. An object holds
//! either file data or a list of directory entries, and each save has a manifest that points to its
//! root directory. The format, described in `README.txt`, can be read by any later release or by a
//! short script.

mod attempt;
mod check;
#[cfg(test)]
mod crash_test;
pub(crate) mod create;
mod data;
pub(crate) mod directory;
mod disk;
mod extract;
mod fit;
mod fork_map;
mod forks;
pub(crate) mod format;
mod heal;
pub(crate) mod history;
mod image;
mod incremental;
mod known_lists;
mod packs;
mod pins;
mod plan;
mod privacy;
mod prune;
mod quotas;
pub(crate) mod report;
pub(crate) mod repository;
pub(crate) mod request;
pub(crate) mod restore;
pub(crate) mod rules;
mod safeguards;
mod schedule;
mod scrub;
mod selection;
mod snapshot;
pub(crate) mod task;
mod user_snapshots;
mod walk;
