//! Client cache coherence: leases, delegations and recalls as in NFSv4, and the admission queue in
//! which conflicting operations wait. [`caching::Caching`] ties these together.

pub(crate) mod admission_queue;
mod busy_directories;
pub(crate) mod caching;
pub(crate) mod contention;
pub(crate) mod covered_files;
pub(crate) mod delegations;
mod holds;
pub(crate) mod leases;
pub(crate) mod lock_set;
pub(crate) mod open_paths;
pub(crate) mod reaping;
pub(crate) mod recalls;
pub(crate) mod reclaims;
pub(crate) mod releases;
pub(crate) mod silent_holders;
mod store_claims;
pub(crate) mod subtrees;
