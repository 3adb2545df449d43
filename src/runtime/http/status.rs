//! Builds `status.json`, the data behind the status page.

use std::collections::BTreeMap;

use dfs_proto::activity::Latency;
use dfs_proto::cluster::map::MemberState;
use dfs_proto::health;
use dfs_proto::limits;
use dfs_proto::types::NodeId;
use dfs_proto::wire::activity::NodeActivity;
use dfs_proto::wire::message::{ClusterActivity, MemberReport};
use serde_json::{Value, json};

/// Returns the cluster's status and activity. Counters are cumulative, and the page computes the
/// rates.
pub fn json(cluster: &ClusterActivity) -> Value {
    let ClusterActivity { status, nodes } = cluster;
    let activities: BTreeMap<NodeId, &NodeActivity> =
        nodes.iter().map(|activity| (activity.node, activity)).collect();
    let problems = health::problems(status, None);
    // A node that has not joined yet is not in the member list.
    let responder = status.members.iter().find(|member| member.member.id == status.node);
    let answered_by = responder
        .map_or_else(|| status.node.to_string(), |member| member.member.address.to_string());
    let parts = status.findings.breakdown.iter().flat_map(|breakdown| breakdown.parts());
    let parts = parts.map(|(key, text, bytes)| json!({ "key": key, "text": text, "bytes": bytes }));
    let repair = &status.repair;
    json!({
        "cluster": status.cluster.to_string(),
        "answered_by": answered_by,
        "health": {
            "severity": health::severity(&problems).name(),
            "sentence": health::sentence(status, &problems),
            "problems": problems
                .iter()
                .map(|problem| json!({ "code": problem.code.name(), "text": problem.text }))
                .collect::<Value>(),
        },
        "repair": {
            "known": repair.known,
            "weak_chunks": repair.weak_chunks,
            "weak_bytes": repair.weak_bytes,
            "misplaced_chunks": repair.misplaced_chunks,
            "misplaced_bytes": repair.misplaced_bytes,
            "seconds_left": repair.seconds_left,
        },
        "used": status.space.used,
        "available": status.space.available,
        "capacity": status.space.capacity,
        "breakdown": parts.collect::<Value>(),
        "compression_saving": status.findings.compression_saving,
        "sample_seconds": limits::ACTIVITY_SAMPLE_TIME.as_secs(),
        "nodes": status
            .members
            .iter()
            .map(|member| node(member, activities.get(&member.member.id).copied()))
            .collect::<Value>(),
        "directories": nodes
            .iter()
            .flat_map(|node| &node.directories)
            .map(|directory| json!({ "path": directory.path, "per_minute": directory.per_minute }))
            .collect::<Value>(),
    })
}

/// The name of a member's state, on the status page and in `dfs status`.
pub fn state_text(state: MemberState) -> &'static str {
    match state {
        MemberState::Live => "live",
        MemberState::Leaving => "leaving",
        MemberState::Dead => "dead",
    }
}

/// Returns the entry for one node. Without an activity report, its counters are 0.
fn node(report: &MemberReport, activity: Option<&NodeActivity>) -> Value {
    let no_activity = NodeActivity::default();
    let activity = activity.unwrap_or(&no_activity);
    let mut latency_total = Latency::default();
    let operations = activity.operations.iter();
    for (_, tally) in operations.filter(|(operation, _)| operation.is_application_traffic()) {
        latency_total.merge(&tally.latency);
    }

    let client = |client: &dfs_proto::wire::activity::ClientActivity| {
        json!({
            "client": format!("{:08x}", client.client),
            "host": client.host,
            "requests": client.requests,
            "written": client.written,
            "read": client.read,
        })
    };
    json!({
        "id": report.member.id.to_string(),
        "address": report.member.address.to_string(),
        "state": state_text(report.member.state),
        "leader": report.leader,
        "memory": report.member.memory,
        "stored": report.stored,
        "silent_ms": report.silent_ms,
        "measured_at": activity.measured_at.0 / 1_000_000,
        "operations": latency_total.count(),
        "nanos": latency_total.sum().as_nanos() as u64,
        "written": activity.written,
        "read": activity.read,
        "clients": activity.clients.iter().map(client).collect::<Value>(),
        "history": activity
            .history
            .iter()
            .map(|sample| json!([sample.operations, sample.nanos, sample.written, sample.read]))
            .collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::types::NodeId;
    use dfs_proto::wire::message::StatusReport;

    #[test]
    fn reports_free_space() {
        let mut status = StatusReport::default();
        (status.space.available, status.space.capacity) = (3, 5);
        let page = json(&ClusterActivity { nodes: Vec::new(), status });
        assert_eq!([&page["available"], &page["capacity"]], [3, 5]);
    }

    #[test]
    fn node_without_cluster_reports_its_id() {
        let status = StatusReport { node: NodeId(1), ..StatusReport::default() };
        let page = json(&ClusterActivity { nodes: Vec::new(), status });
        assert_eq!(page["answered_by"], "1");
    }
}
