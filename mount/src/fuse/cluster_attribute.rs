//! Shows the cluster's ID as an extended attribute, for commands that cannot see this process.
//!
//! The state is global, because a process serves one mount.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Mutex;

use dfs_proto::types::ClusterId;
use dfs_runtime::discovery::mount_identity::CLUSTER_ATTRIBUTE;
use fuser::{Errno, ReplyXattr};

static CLUSTER: Mutex<ClusterId> = Mutex::new(ClusterId(0));

pub(crate) fn set(cluster: ClusterId) {
    *CLUSTER.lock().expect("no holder panics") = cluster;
}

pub(super) fn has_name(name: &OsStr) -> bool {
    name.as_bytes() == CLUSTER_ATTRIBUTE.to_bytes()
}

/// Answers a getxattr(2) with a buffer of `size` bytes.
pub(super) fn reply(reply: ReplyXattr, size: u32) {
    let value = CLUSTER.lock().expect("no holder panics").to_string();
    match size as usize {
        0 => reply.size(value.len() as u32),
        size if size < value.len() => reply.error(Errno::ERANGE),
        _ => reply.data(value.as_bytes()),
    }
}
