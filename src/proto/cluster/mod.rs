//! Cluster membership, and the replica placement and capacity computed from it.

pub mod capacity;
pub(crate) mod failure_domain;
pub mod locality;
pub mod map;
pub mod placement;
pub mod replicas;
