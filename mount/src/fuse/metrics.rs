//! Renders a mount's metrics in the Prometheus text format.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use dfs_client::driver;
use dfs_proto::activity::Tally;
use dfs_proto::status::Status;
use dfs_runtime::http::Exposition;

use crate::fs::Fs;
use crate::fuse::polling;

/// Renders the metrics. `tallies` covers completed kernel requests by operation, and `running` is
/// the number in flight.
pub(crate) fn text(fs: &Fs, tallies: &BTreeMap<&'static str, Tally>, running: usize) -> String {
    let client = fs.counters();
    let mut exposition = Exposition::default();
    dfs_runtime::version::expose_version(&mut exposition);
    let mut durations =
        exposition.histogram("dfs_mount_request_duration_seconds", "Latency of FUSE requests.");
    for (kind, tally) in tallies {
        durations.latency(&[("operation", kind)], &tally.latency);
    }
    let mut failures =
        exposition.counter("dfs_mount_request_failures_total", "Failed FUSE requests, by status.");
    for (kind, tally) in tallies {
        for (status, count) in &tally.failures {
            failures.value(&[("operation", kind), ("status", &format!("{status:?}"))], *count);
        }
    }
    let timeouts = tallies.values().flat_map(|tally| &tally.failures);
    let timeouts = timeouts.filter(|(status, _)| *status == Status::TimedOut);
    exposition
        .counter("dfs_mount_timeouts_total", "Requests that timed out waiting for the cluster.")
        .value(&[], timeouts.map(|(_, count)| count).sum());
    exposition
        .gauge("dfs_mount_running_requests", "FUSE requests in flight.")
        .value(&[], running as u64);
    exposition
        .gauge("dfs_mount_dirty_bytes", "Written bytes that are not committed yet.")
        .value(&[], fs.dirty_bytes() as u64);
    exposition
        .counter(
            "dfs_mount_lost_write_backs_total",
            "Failed writebacks of mapped pages (data loss).",
        )
        .value(&[], fs.lost_write_backs());
    exposition
        .counter("dfs_mount_cache_hits_total", "Lookups served from the mount's caches.")
        .value(&[("cache", "metadata")], client.metadata_hits)
        .value(&[("cache", "content")], client.content_hits);
    exposition
        .counter("dfs_mount_cache_misses_total", "Lookups that required a request to a node.")
        .value(&[("cache", "metadata")], client.metadata_misses)
        .value(&[("cache", "content")], client.content_misses);
    exposition
        .counter("dfs_mount_recalls_total", "Delegation recalls received from the leader.")
        .value(&[], client.recalls);
    exposition
        .counter("dfs_mount_sent_bytes_total", "Chunk bytes sent to nodes, counting all replicas.")
        .value(&[], client.bulk_bytes_sent);
    exposition
        .counter("dfs_mount_received_bytes_total", "Chunk bytes received from nodes.")
        .value(&[], client.bulk_bytes_received);
    let mut safeguards = exposition.counter(
        "dfs_mount_safeguard_actions_total",
        "Requests changed or delayed to protect data.",
    );
    for (safeguard, count) in fs.safeguard_actions() {
        safeguards.value(&[("safeguard", safeguard)], *count);
    }
    exposition.into_text()
}

/// Renders the metrics of the threads that run the file system.
pub(super) fn driver_text(options: &driver::Options) -> String {
    let mut exposition = Exposition::default();
    exposition
        .gauge("dfs_mount_worker_threads", "Threads configured for hashing, encryption and copies.")
        .value(&[], options.threads as u64);
    exposition
        .counter("dfs_mount_polls_total", "Polls for the next FUSE request, by result.")
        .value(&[("result", "hit")], polling::HITS.load(Ordering::Relaxed))
        .value(&[("result", "miss")], polling::MISSES.load(Ordering::Relaxed));
    if let Some(lock_time) = &options.lock_time {
        exposition
            .counter("dfs_mount_lock_cpu_seconds_total", "CPU time under the file system's lock.")
            .seconds(&[], lock_time.total());
    }
    exposition.into_text()
}
