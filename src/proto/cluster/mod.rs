//! Cluster membership, and the replica placement and capacity computed from it.

pub mod capacity;
#[doc(hidden)]
pub mod failure_domain;
pub mod map;
pub mod placement;
pub mod replicas;
