//! Finds a cluster from the local machine when the user has not given its address.

pub mod cluster_record;
pub mod local_node;
pub mod probe;
pub(crate) mod published;
pub(crate) mod running;
