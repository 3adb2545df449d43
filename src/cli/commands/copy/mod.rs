//! `dfs put -r` and `dfs get -r`: copy directory trees between this machine and a cluster. They
//! preserve metadata like `cp -a` and skip unchanged files like rsync. With `--tar`, the local side
//! is an archive.

pub(crate) mod archive;
pub(super) mod destination;
mod fetch;
mod filter;
pub(crate) mod get;
pub(crate) mod local;
pub(crate) mod local_reader;
mod pinned;
mod plan;
pub(crate) mod put;
mod report;
pub(crate) mod sparse;
mod temporary;
mod timestamps;
