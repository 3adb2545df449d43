//! The operations of the namespace state machine, one module per subject. Each module adds methods
//! to `Namespace`, which `apply` and `query` dispatch to.

mod access_times;
mod ancestry;
mod chunks;
pub(super) mod cluster;
pub(super) mod data;
mod delegations;
pub(super) mod directory;
pub(super) mod holders;
pub(super) mod inode_allocator;
mod journal;
pub(super) mod locks;
mod mount_risks;
mod open_paths;
mod quota_charges;
mod quota_credit;
mod quotas;
mod replication_factor;
mod saves;
pub(super) mod session;
mod shutdown;
mod staging;
mod store_claims;
pub(super) mod suspension;
pub(super) mod usage;
pub(super) mod xattr;
