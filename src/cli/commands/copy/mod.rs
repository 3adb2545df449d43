//! `dfs put -r` and `dfs get -r`: copy directory trees between this machine and a cluster. They
//! preserve metadata like `cp -a` and skip unchanged files like rsync. With `--tar`, the local side
//! is an archive.

pub mod archive;
pub(super) mod destination;
mod fetch;
mod filter;
pub mod get;
pub mod local;
pub mod local_reader;
mod pinned;
mod plan;
pub mod put;
mod report;
pub mod sparse;
mod temporary;
mod timestamps;
