//! `dfs df`: shows the usage of the two resources that can run out: space and metadata memory.

use dfs_proto::health::{metadata_limit, percent_of_metadata};
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::namespace::Space;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::format::{size_text, table};
use crate::output::print_either;
use crate::shortage::percent_used;
use crate::store::Store;

pub fn run(store: &Store, json: bool) -> Result<(), Failure> {
    let space = store.space()?;
    let report = store.report().map_err(|error| Failure::status("df", error.status))?;
    print_either(json, || space_json(&space, &report), || space_text(&space, &report))
}

/// Sizes are logical: each chunk counts once, regardless of replication. `SAVED` appears only if
/// some data is compressed.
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
    let saving = report.findings.0.compression_saving.0;
    let columns = columns.into_iter().chain((saving > 0).then(|| ("SAVED", size_text(saving))));
    let (head, row) = columns.map(|(head, cell)| (head.to_string(), cell)).unzip();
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
        "compression_saving": report.findings.0.compression_saving.0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn df_of_an_empty_cluster_does_not_divide_by_zero() {
        assert_eq!(percent_used(&Space::default()), 0);
    }
}
