//! Finds a cluster from the local machine when the user has not given its address.

pub mod cluster_record;
pub(crate) mod fuse_server;
pub(crate) mod host_name;
mod installed;
pub(crate) mod large_packets;
pub mod local_node;
pub(crate) mod mount_identity;
pub(crate) mod mounted;
pub mod probe;
pub(crate) mod published;
pub(crate) mod running;
pub(crate) mod strangers;
