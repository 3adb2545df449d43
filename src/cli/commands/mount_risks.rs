//! Asks the cluster which mounts may have changes that it lacks, before it is stopped.

use dfs_client::Client;
use dfs_proto::level::Needs;
use dfs_proto::status::Status;
use dfs_proto::wire::internal::mount_risks::{MountAtRisk, MountState};
use dfs_proto::wire::namespace::{Query, QueryReply};

use crate::failure::short_list;

pub fn list(client: &Client) -> Result<Vec<MountAtRisk>, Status> {
    match client.query(Query::MountsAtRisk(Needs(())))? {
        QueryReply::MountsAtRisk(Needs(mounts)) => Ok(mounts),
        _ => Err(Status::Malformed),
    }
}

/// Has the mounts flush, and lists those whose earlier changes may still be missing.
pub fn list_after_sync(client: &Client) -> Result<Vec<MountAtRisk>, Status> {
    let is_buffering = |mount: &MountAtRisk| mount.state == MountState::Buffering;
    let mounts = list(client)?;
    if !mounts.iter().any(is_buffering) {
        return Ok(mounts);
    }

    // A mount that has just vanished still has its lease, so only a recall tells it from the
    // others.
    let is_synced = client.sync().is_ok();
    let mut mounts = list(client)?;
    if is_synced {
        mounts.retain(|mount| !is_buffering(mount));
    }
    Ok(mounts)
}

/// The mounts that make a save partial.
pub struct SilentMounts {
    /// Their hosts and client IDs, as text.
    pub names: String,
    /// The time until the last of their grace periods ends.
    pub seconds_left: u64,
}

impl SilentMounts {
    pub fn among(mounts: &[MountAtRisk]) -> Option<SilentMounts> {
        let (mut names, mut seconds_left) = (Vec::new(), 0);
        for MountAtRisk { client, process, state } in mounts {
            let MountState::Silent { grace_left_ms } = state else { continue };
            let host = process.as_ref().map_or("an unknown host", |it| &it.host_name);
            names.push(format!("{host} (client {client:08x})"));
            seconds_left = grace_left_ms.div_ceil(1000).max(seconds_left);
        }
        (!names.is_empty()).then(|| SilentMounts { names: short_list(&names), seconds_left })
    }
}
