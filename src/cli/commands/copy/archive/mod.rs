//! `dfs put --tar` and `dfs get --tar`. Where archivers disagree, extraction follows GNU tar.
//!
//! An archive is extracted in these stages:
//!
//! ```text
//! compression → reader (header, pax, sparse) → metadata (accounts, acl) → permissions → target
//! ```

mod accounts;
mod acl;
mod compression;
mod encode;
mod header;
mod metadata;
pub(crate) mod pack;
mod pax;
mod permissions;
mod reader;
mod sparse;
mod target;
pub(crate) mod unpack;
