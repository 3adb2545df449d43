//! Finds a cluster from the local machine when the user has not given its address.

pub mod cluster_record;
pub mod fuse_server;
pub mod host_name;
mod installed;
pub mod large_packets;
pub mod local_node;
pub mod mount_identity;
pub mod mounted;
pub mod probe;
pub mod published;
pub mod running;
pub mod strangers;
