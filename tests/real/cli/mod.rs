//! The `dfs` command and the option parsing of all three binaries.

mod bench;
mod command_line;
mod copy_differential;
pub mod fixtures;
mod fsck;
mod job;
mod mistakes;
mod options;
mod paths;
mod policy;
mod recursive_copy;
mod save;
mod save_snapshot;
mod save_space;
mod sessions;
mod snapshot_list;
mod space_holders;
mod subtrees;
mod tar_archives;
mod tar_differential;
