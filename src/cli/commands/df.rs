//! `dfs df`: shows the usage of the two resources that can run out: space and metadata memory.

use dfs_proto::health::{metadata_limit, percent_of_metadata};
use dfs_proto::status::Status;
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::namespace::Space;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::format::{size_text, table};
use crate::output::print_either;
use crate::store::Store;

pub fn run(store: &Store, json: bool) -> Result<(), Failure> {
    let space = store.space()?;
    let report = store.report().map_err(|error| Failure::status("df", error.status))?;
    print_either(json, || space_json(&space, &report), || space_text(&space, &report))
}

/// Rounds up, as `df` does.
fn percent_used(space: &Space) -> u128 {
    match space.capacity {
        0 => 0,
        capacity => (u128::from(space.used) * 100).div_ceil(capacity.into()),
    }
}

/// Sizes are logical: each chunk counts once, regardless of replication.
fn space_text(space: &Space, report: &StatusReport) -> String {
    let columns = [
        ("SIZE", size_text(space.capacity)),
        ("USED", size_text(space.used)),
        ("AVAILABLE", size_text(space.available)),
        ("USE%", format!("{}%", percent_used(space))),
        ("INODES", space.inodes.to_string()),
        ("IFREE", space.inodes_available.to_string()),
        ("METADATA", size_text(report.namespace_bytes)),
        ("MLIMIT", metadata_limit(report).map_or("-".to_string(), size_text)),
        ("MUSE%", format!("{}%", percent_of_metadata(report))),
    ];
    let (head, row) = columns.into_iter().map(|(head, cell)| (head.to_string(), cell)).unzip();
    table(&[head, row])
}

/// Sizes are in bytes.
fn space_json(space: &Space, report: &StatusReport) -> Value {
    json!({
        "capacity": space.capacity,
        "used": space.used,
        "available": space.available,
        "inodes": space.inodes,
        "inodes_available": space.inodes_available,
        "metadata_used": report.namespace_bytes,
        "metadata_limit": metadata_limit(report),
    })
}

/// Describes the usage of both resources in one line.
pub fn summary(report: &StatusReport) -> String {
    let limit = metadata_limit(report).map(|limit| format!(" of {}", size_text(limit)));
    format!(
        "{} of {} used, metadata {}{}",
        size_text(report.space.used),
        size_text(report.space.capacity),
        size_text(report.namespace_bytes),
        limit.unwrap_or_default()
    )
}

/// Extends a `NoSpace` failure to say whether data space or metadata memory ran out. The status
/// does not distinguish them, and requests fail before either reaches 100%, so this blames the one
/// with the higher usage.
pub fn name_shortage(store: &Store, failure: Failure) -> Failure {
    let Failure::NoSpace(what) = &failure else { return failure };
    let Ok(report) = store.report() else { return failure };
    // Blame metadata only above 50% usage. A failed upload has already been deleted, which may
    // leave both resources nearly empty.
    let advice = if percent_of_metadata(&report) > percent_used(&report.space).max(50) {
        "out of metadata memory: delete files, forks or snapshots, or give the nodes more --memory"
    } else {
        "delete something or start more nodes"
    };
    Failure::new(format!("{what}: {}; {advice} (`dfs df`: {})", Status::NoSpace, summary(&report)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn df_of_an_empty_cluster_does_not_divide_by_zero() {
        assert_eq!(percent_used(&Space::default()), 0);
    }
}
