//! `dfs df`: shows the usage of the two resources that can run out: space and metadata memory.

use std::time::Duration;

use dfs_proto::health::{metadata_limit, percent_of_metadata};
use dfs_proto::status::Status;
use dfs_proto::wire::breakdown::Breakdown;
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::namespace::{Query, QueryReply, Space};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::interrupt;
use crate::output::format::{size_text, table};
use crate::output::print_either;
use crate::shortage::percent_used;
use crate::store::Store;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Each new leader starts the scan again, so it might never finish.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn run(store: &Store, with_breakdown: bool, json: bool) -> Result<(), Failure> {
    let space = store.space()?;
    let report = store.report().map_err(|error| Failure::status("df", error.status))?;
    if !with_breakdown {
        return print_either(
            json,
            || space_json(&space, Some(&report)),
            || space_text(&space, Some(&report)),
        );
    }
    let breakdown =
        breakdown(store, report.applied).map_err(|status| Failure::status("df", status))?;
    let space = Space { used: breakdown.used(), ..store.space()? };
    let mut value = space_json(&space, Some(&report));
    value["reserved_for_writes"] = breakdown.write_buffers.into();
    let mut rows = vec![vec!["USED".to_string(), "HELD BY".to_string()]];
    for (key, text, bytes) in breakdown.parts() {
        value["breakdown"][key] = bytes.into();
        rows.push(vec![size_text(bytes), text.to_string()]);
    }
    let text = format!(
        "{}\n{}\nMounts have reserved {} of the available space for writes.\n",
        space_text(&space, Some(&report)),
        table(&rows),
        size_text(breakdown.write_buffers)
    );
    print_either(json, || value, || text)
}

/// Waits for the leader to scan the namespace as of the log index `applied`.
#[allow(clippy::disallowed_methods)] // A command waits in real time.
fn breakdown(store: &Store, applied: u64) -> Result<Breakdown, Status> {
    for _ in 0..SCAN_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        interrupt::check()?;
        match store.client().query(Query::Breakdown(applied))? {
            QueryReply::Breakdown(breakdown) => return Ok(breakdown),
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
    Err(Status::TimedOut)
}

/// Sizes are logical: each chunk counts once, regardless of replication. `SAVED` appears only if
/// some data is compressed. Without a key, there is no `report`.
pub(crate) fn space_text(space: &Space, report: Option<&StatusReport>) -> String {
    let known = |cell: Option<String>| cell.unwrap_or("-".into());
    let columns = [
        ("SIZE", size_text(space.capacity)),
        ("USED", size_text(space.used)),
        ("AVAILABLE", size_text(space.available)),
        ("USE%", format!("{}%", percent_used(space))),
        ("INODES", space.inodes.to_string()),
        ("IFREE", space.inodes_available.to_string()),
        ("METADATA", known(report.map(|report| size_text(report.namespace_bytes)))),
        ("MLIMIT", known(report.and_then(metadata_limit).map(size_text))),
        ("MUSE%", known(report.map(|report| format!("{}%", percent_of_metadata(report))))),
    ];
    let saving = report.map_or(0, |report| report.findings.compression_saving);
    let columns = columns.into_iter().chain((saving > 0).then(|| ("SAVED", size_text(saving))));
    let (head, row) = columns.map(|(head, cell)| (head.to_string(), cell)).unzip();
    table(&[head, row])
}

/// Sizes are in bytes.
pub(crate) fn space_json(space: &Space, report: Option<&StatusReport>) -> Value {
    json!({
        "capacity": space.capacity,
        "used": space.used,
        "available": space.available,
        "inodes": space.inodes,
        "inodes_available": space.inodes_available,
        "metadata_used": report.map(|report| report.namespace_bytes),
        "metadata_limit": report.and_then(metadata_limit),
        "compression_saving": report.map(|report| report.findings.compression_saving),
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
