//! Asks the cluster which mounts may have changes that it lacks, before it is stopped.

use dfs_client::Client;
use dfs_proto::status::Status;
use dfs_proto::wire::mount_risks::{MountAtRisk, MountState};
use dfs_proto::wire::namespace::{Query, QueryReply};

use crate::failure::short_list;

pub(crate) fn list(client: &Client) -> Result<Vec<MountAtRisk>, Status> {
    match client.query(Query::MountsAtRisk)? {
        QueryReply::MountsAtRisk(mounts) => Ok(mounts),
        _ => Err(Status::Malformed),
    }
}

/// Has the mounts flush, and lists those whose earlier changes may still be missing.
pub(crate) fn list_after_sync(client: &Client) -> Result<Vec<MountAtRisk>, Status> {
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

/// Lists the mounts' hosts and client IDs, unless there are none.
pub(crate) fn names<'a>(mounts: impl IntoIterator<Item = &'a MountAtRisk>) -> Option<String> {
    let names = Vec::from_iter(mounts.into_iter().map(|mount| {
        let host = mount.process.as_ref().map_or("an unknown host", |it| &it.host_name);
        format!("{host} (client {:08x})", mount.client)
    }));
    (!names.is_empty()).then(|| short_list(&names))
}

/// The mounts that make a save partial.
pub(crate) struct SilentMounts {
    /// Their hosts and client IDs, as text.
    pub names: String,
    /// The time until the last of their grace periods ends.
    pub seconds_left: u64,
}

impl SilentMounts {
    pub(crate) fn among(mounts: &[MountAtRisk]) -> Option<SilentMounts> {
        let time_left = |mount: &MountAtRisk| match mount.state {
            MountState::Silent { grace_left_ms } => Some(grace_left_ms.div_ceil(1000)),
            _ => None,
        };
        Some(SilentMounts {
            names: names(mounts.iter().filter(|mount| time_left(mount).is_some()))?,
            seconds_left: mounts.iter().filter_map(time_left).max()?,
        })
    }
}
