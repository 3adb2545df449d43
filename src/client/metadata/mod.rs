//! Data structures for cached metadata, the delegations that protect it, and open inodes. They send
//! no messages; [`super::cluster`] keeps them in sync with the leader.

pub(crate) mod acquisitions;
pub(crate) mod allowance;
pub(crate) mod cache;
pub(crate) mod covering;
pub(crate) mod delegated_directories;
pub(crate) mod delegations;
pub(crate) mod dentries;
pub(crate) mod directory_contents;
pub(crate) mod file_pages;
pub(crate) mod hashed_entry;
mod hashed_names;
pub(crate) mod in_flight;
mod inode_set;
mod kept_names;
pub(crate) mod layouts;
mod name_prefetch;
pub(crate) mod open_inodes;
pub(crate) mod predictor;
pub(crate) mod read_times;
pub(crate) mod reclaim;
pub(crate) mod revocations;
pub(crate) mod scans;
mod search;
pub(crate) mod shuffle;
pub(crate) mod write_state;
pub(crate) mod xattrs;
