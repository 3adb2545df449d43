//! Finds out which resource ran out. The cluster's errors do not tell space from metadata memory,
//! or a quota's space limit from its file limit.

use dfs_client::Client;
use dfs_proto::health::{metadata_limit, percent_of_metadata};
use dfs_proto::status::Status;
use dfs_proto::types::{FileKind, InodeId, ROOT};
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::namespace::{Query, QueryReply, Space};

use crate::failure::Failure;
use crate::output::format::size_text;
use crate::store::{Store, TreePath};

/// Rounds up, as `df` does.
pub(crate) fn percent_used(space: &Space) -> u128 {
    match space.capacity {
        0 => 0,
        capacity => (u128::from(space.used) * 100).div_ceil(capacity.into()),
    }
}

/// Describes the usage of the cluster's space and metadata memory in one line.
pub(crate) fn summary(report: &StatusReport) -> String {
    let limit = metadata_limit(report).map(|limit| format!(" of {}", size_text(limit)));
    format!(
        "{} of {} used, metadata {}{}",
        size_text(report.space.used),
        size_text(report.space.capacity),
        size_text(report.namespace_bytes),
        limit.unwrap_or_default()
    )
}

/// Explains why the cluster is full. A request is refused before either resource is completely
/// used, so this names the fuller one.
pub(crate) fn in_cluster(client: &Client) -> Option<String> {
    let report = client.status().ok()?;
    // A failed upload may have been deleted already, leaving both resources nearly empty.
    let advice = if percent_of_metadata(&report) > percent_used(&report.space).max(50) {
        "out of metadata memory: delete files, forks or snapshots, or give the nodes more --memory"
    } else {
        "out of data space: delete something or start more nodes"
    };
    Some(format!("{advice} (`dfs df`: {})", summary(&report)))
}

/// Explains why the directory's quota refused a change that adds this many entries.
pub(crate) fn in_quota(client: &Client, directory: InodeId, entries: u64) -> Option<String> {
    let QueryReply::Quota(Some(quota)) = client.query(Query::Quota(directory)).ok()? else {
        return None;
    };
    // Only this reply includes the file limit that follows from a quota's size.
    let QueryReply::Space(space) = client.query(Query::SpaceIn(directory)).ok()? else {
        return None;
    };
    let files_max = quota.limits.files.unwrap_or(space.inodes + space.inodes_available);
    Some(match quota.limits.bytes {
        Some(bytes_max) if entries <= files_max.saturating_sub(space.inodes) => format!(
            "over the quota's space limit ({} of {} used): delete something or raise it with \
             `dfs quota`",
            size_text(space.used),
            size_text(bytes_max)
        ),
        _ => format!(
            "over the quota's file limit ({} of {files_max} used): delete something or raise it \
             with `dfs quota --files`",
            space.inodes
        ),
    })
}

/// Adds the exhausted resource to a failure that is due to a full cluster.
pub(crate) fn name_resource(store: &Store, failure: Failure) -> Failure {
    let Failure::NoSpace(what) = &failure else { return failure };
    Failure::explained(what, Status::NoSpace, in_cluster(store.client()).as_deref())
}

/// Adds the exceeded limit to a failure that is due to the quota at `target`, which need not exist.
/// `entries` returns how many entries were to be added there.
pub(crate) fn name_limit(
    store: &Store,
    failure: Failure,
    target: &TreePath,
    entries: impl FnOnce() -> u64,
) -> Failure {
    let Failure::OverQuota(what) = &failure else { return failure };
    let existing = target.with_parents().map_while(|path| store.lookup(&path).ok());
    let nearest = existing.filter(|found| found.kind == FileKind::Directory).last();
    let cause = in_quota(store.client(), nearest.map_or(ROOT, |found| found.ino), entries());
    Failure::explained(what, Status::QuotaExceeded, cause.as_deref())
}
