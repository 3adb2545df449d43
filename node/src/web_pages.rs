//! Supplies the node's HTTP endpoints: readiness, Prometheus metrics and cluster status.

use dfs_proto::health::{self, Code};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::Timestamp;
use dfs_proto::wire::activity::NodeActivity;
use dfs_proto::wire::message::{ClusterActivity, MemberReport, StatusReport};
use dfs_runtime::clock;
use dfs_runtime::http::{Exposition, PageSource};
use dfs_runtime::net::Net;

use crate::node::Node;

/// The state needed to serve an HTTP request.
pub(crate) struct Pages<'a> {
    pub node: &'a mut Node,
    pub net: &'a Net,
    pub now: Time,
    pub wall: Timestamp,
}

impl PageSource for Pages<'_> {
    fn ready(&mut self) -> Result<(), &'static str> {
        if self.node.is_settled() {
            Ok(())
        } else if self.node.has_conflict() {
            Err("another cluster claims the same addresses, so no node may stop; see `dfs status`")
        } else if self.node.is_restoring() {
            Err("the cluster has not restored its files yet; `dfs status` shows the progress")
        } else if self.node.is_ready() {
            Err("some chunks are under-replicated, so no other node may stop yet")
        } else {
            Err("this node has not joined a cluster yet")
        }
    }

    fn metrics(&mut self) -> String {
        let report = self.node.report();
        let activity = self.node.activity();
        let mut exposition = Exposition::default();
        dfs_runtime::version::expose_version(&mut exposition);
        let is_ready = self.node.is_ready();
        exposition
            .gauge("dfs_node_ready", "Whether the node is a member that has caught up.")
            .value(&[], is_ready.into());
        exposition
            .gauge("dfs_node_leader", "Whether the node leads the cluster.")
            .value(&[], report.from_leader.into());
        if let Some(this_node) =
            report.members.iter().find(|member| member.member.id == report.node)
        {
            memory(&mut exposition, this_node);
        }
        load(&mut exposition, self.node);
        requests(&mut exposition, &activity);
        waiting(&mut exposition, &activity);
        network(&mut exposition, self.net);
        problems(&mut exposition, &report);
        if report.from_leader {
            cluster(&mut exposition, &report);
        }
        exposition.into_text()
    }

    fn cluster(&mut self) -> Result<ClusterActivity, Status> {
        Ok(self.node.cluster_activity(self.now, self.wall))
    }
}

fn memory(exposition: &mut Exposition, this_node: &MemberReport) {
    exposition
        .gauge("dfs_node_memory_bytes", "Memory that the node contributes for chunks.")
        .value(&[], this_node.member.memory);
    exposition
        .gauge("dfs_node_stored_bytes", "Bytes of the chunks that the node stores.")
        .value(&[], this_node.stored);
    exposition
        .gauge("dfs_node_stored_chunks", "Number of chunks that the node stores.")
        .value(&[], this_node.chunks);
    exposition
        .gauge("process_resident_memory_bytes", "Resident memory size in bytes.")
        .value(&[], this_node.resident);
    exposition
        .counter("dfs_node_scrubbed_bytes_total", "Bytes verified by scrubbing.")
        .value(&[], this_node.scrubbed.bytes);
    exposition
        .counter("dfs_node_corrupt_copies_total", "Replicas found corrupt in memory.")
        .value(&[], this_node.scrubbed.corrupt);
}

/// Pages are served by the event loop's thread, which does all of the node's work.
fn load(exposition: &mut Exposition, node: &Node) {
    exposition
        .counter("dfs_node_busy_seconds_total", "CPU time of the thread that serves all requests.")
        .seconds(&[], clock::thread_cpu_time());
    exposition
        .counter("dfs_node_log_entries_total", "Index of the last log entry that the node applied.")
        .value(&[], node.namespace().applied());
}

fn requests(exposition: &mut Exposition, activity: &NodeActivity) {
    let mut durations = exposition
        .histogram("dfs_node_request_duration_seconds", "Time from a request to its reply.");
    for (operation, tally) in &activity.operations {
        durations.latency(&[("operation", operation.word())], &tally.latency);
    }
    let mut failures = exposition
        .counter("dfs_node_request_failures_total", "Requests that ended with this status.");
    for (operation, tally) in &activity.operations {
        for (status, count) in &tally.failures {
            let labels = [("operation", operation.word()), ("status", &format!("{status:?}"))];
            failures.value(&labels, *count);
        }
    }
    exposition
        .counter("dfs_node_written_bytes_total", "File data written to the node.")
        .value(&[], activity.written);
    exposition
        .counter("dfs_node_read_bytes_total", "File data read from the node.")
        .value(&[], activity.read);
}

fn waiting(exposition: &mut Exposition, activity: &NodeActivity) {
    let waiting = &activity.waiting;
    exposition
        .gauge("dfs_node_waiting_requests", "Requests that wait for other nodes or clients.")
        .value(&[("queue", "log")], waiting.log)
        .value(&[("queue", "reads")], waiting.reads)
        .value(&[("queue", "changes")], waiting.changes);
    exposition
        .gauge("dfs_node_pending_recalls", "Recalls that clients have not acknowledged yet.")
        .value(&[], waiting.recalls);
    exposition
        .counter("dfs_node_recalls_total", "Recalls since the node became the leader.")
        .value(&[], waiting.recalls_sent);
    exposition
        .gauge("dfs_node_client_rights", "Delegations held by clients; 0 except on the leader.")
        .value(&[], waiting.delegations);
}

fn network(exposition: &mut Exposition, net: &Net) {
    exposition
        .gauge("dfs_node_connections", "Open connections with nodes and clients.")
        .value(&[], net.connections() as u64);
    let counters = net.counters();
    let lanes = [("control", counters.control), ("bulk", counters.bulk)];
    let mut received = exposition
        .counter("dfs_node_network_received_bytes_total", "Bytes received from all peers.");
    for (lane, counters) in lanes {
        received.value(&[("lane", lane)], counters.bytes_in);
    }
    let mut sent =
        exposition.counter("dfs_node_network_sent_bytes_total", "Bytes sent to all peers.");
    for (lane, counters) in lanes {
        sent.value(&[("lane", lane)], counters.bytes_out);
    }
    exposition
        .counter(
            "dfs_node_refused_connections_total",
            "Connections closed because a peer's input was rejected.",
        )
        .value(&[], counters.refused);
}

/// Every node exports the problems it knows of, so that they are visible even without a leader.
fn problems(exposition: &mut Exposition, report: &StatusReport) {
    let detected = health::problems(report, None);
    let mut problems =
        exposition.gauge("dfs_cluster_problems", "Cluster problems, by health code.");
    for code in Code::ALL {
        let count = detected.iter().filter(|problem| problem.code == *code).count();
        let labels = [("code", code.name()), ("severity", code.severity().name())];
        problems.value(&labels, count as u64);
    }
}

/// Cluster-wide metrics, which only the leader exports.
fn cluster(exposition: &mut Exposition, report: &StatusReport) {
    let space = &report.space;
    let repair = &report.repair;
    exposition
        .gauge("dfs_cluster_capacity_bytes", "Capacity for file data, counting one replica.")
        .value(&[], space.capacity);
    exposition
        .gauge("dfs_cluster_used_bytes", "Used space, counting one replica.")
        .value(&[], space.used);
    exposition
        .gauge("dfs_cluster_compression_saved_bytes", "Space that compression saves.")
        .value(&[], report.findings.compression_saving);
    exposition
        .gauge("dfs_cluster_metadata_bytes", "Memory used by metadata on each metadata node.")
        .value(&[], report.namespace_bytes);
    exposition
        .gauge("dfs_cluster_metadata_limit_bytes", "Metadata size at which creates fail.")
        .value(&[], report.findings.namespace_bytes_max);
    exposition
        .gauge("dfs_cluster_inodes", "Number of inodes of all types.")
        .value(&[], report.inodes);
    exposition
        .gauge("dfs_cluster_sessions", "Mounts and commands with a session.")
        .value(&[], report.sessions);
    exposition
        .gauge("dfs_cluster_weak_chunks", "Under-replicated chunks.")
        .value(&[], repair.weak_chunks);
    exposition
        .gauge("dfs_cluster_repair_bytes", "Bytes that repair has to copy.")
        .value(&[], repair.weak_bytes + repair.misplaced_bytes);
    exposition
        .gauge("dfs_cluster_lost_chunks", "Chunks without a replica on a live node.")
        .value(&[], repair.lost_chunks);
}
