//! `dfs drain`: removes a node from the cluster without losing data or quorum. The cluster moves
//! the data; this command requests the drain and polls the leader's status report until it is done.

use std::time::Duration;

use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::status::Status;
use dfs_proto::wire::message::{MemberReport, StatusReport};
use dfs_proto::{health, limits};
use dfs_runtime::timeout::Timeout;

use super::can_stop::{HEARTBEAT_POLL, leader_report, quorum_blocker};
use crate::failure::Failure;
use crate::interrupt;
use crate::store::Store;

/// Status polling interval during a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// If no data moves for this long, the command stops waiting. The drain itself continues.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Moves a node's data to other nodes, waits until it has left, and removes it from the cluster
/// map. For a dead node, waits for repair instead. The drain continues if the command gives up.
pub(crate) fn run(store: &Store, name: &str) -> Result<String, Failure> {
    // Fail fast if there is no leader.
    leader_report(store)?;
    let report = report_with_counts(store)?;
    let mut members = report.members.iter().map(|node| &node.member);
    let member = members.find(|member| member.is_named(name)).ok_or_else(|| {
        Failure::new(format!("unknown node {name}; `dfs status` lists addresses and IDs"))
    })?;
    let address = &member.address;
    let explain = |status| match status {
        Status::NoSpace => Failure::new(format!(
            "cannot drain {address}: the other nodes do not have enough space for the stored \
             data; add a node or remove files"
        )),
        Status::Degraded => Failure::new(format!(
            "cannot drain {address}: too few nodes would remain for {} replicas of each chunk; \
            add a node",
            report.replicas
        )),
        status => Failure::status(format!("cannot drain {address}"), status),
    };
    if member.state != MemberState::Dead {
        store.drain(member.id).map_err(explain)?;
    }
    let mut chunks_left = u64::MAX;
    let mut deadline = progress_timeout();
    loop {
        let now = report_with_counts(store)?;
        let Some(waiting) = still_draining(&now, member, health::lost_chunks(&report))? else {
            break;
        };
        if waiting.member.state == MemberState::Live {
            // The node is live and not draining, for example because it was presumed dead but had
            // only stalled. Request the drain.
            store.drain(member.id).map_err(explain)?;
        }
        if waiting.recorded_chunks < chunks_left {
            (chunks_left, deadline) = (waiting.recorded_chunks, progress_timeout());
        } else if deadline.is_over() {
            return Err(Failure::new(format!(
                "{address} has not left, and has made no progress for {} s: {}; the drain \
                 continues, see `dfs status`",
                PROGRESS_TIMEOUT.as_secs(),
                drain_blocker(&now, waiting)
            )));
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
    // Draining a node that has already left removes it from the cluster map.
    let failed = |status| Failure::status(format!("cannot remove {address}"), status);
    store.drain(member.id).map_err(failed)?;
    Ok(format!("{address} has left; the other nodes have all its data\n"))
}

fn progress_timeout() -> Timeout {
    Timeout::new(PROGRESS_TIMEOUT).with_step(limits::OP_TIMEOUT)
}

/// Waits for a report from the leader with current chunk counts. After a membership change, the
/// cluster needs a moment to recount, and possibly to elect a leader.
fn report_with_counts(store: &Store) -> Result<StatusReport, Failure> {
    let mut deadline = progress_timeout();
    loop {
        match leader_report(store) {
            Ok(report) if report.repair.known => return Ok(report),
            result if deadline.is_over() => {
                return result.and(Err(Failure::new("membership keeps changing; try again")));
            }
            _ => interrupt::pause(HEARTBEAT_POLL)?,
        }
    }
}

/// Returns the member's report while it is draining, and `None` once it is gone and its data is
/// safe. Fails if the drain can no longer succeed. `lost_before` is the number of chunks that were
/// already lost when the drain started.
fn still_draining<'a>(
    report: &'a StatusReport,
    drained: &Member,
    lost_before: u64,
) -> Result<Option<&'a MemberReport>, Failure> {
    let address = &drained.address;
    let lost = health::lost_chunks(report);
    let at_address = report.members.iter().find(|node| node.member.address == *address);
    let member_report = at_address.filter(|node| node.member.id == drained.id);
    if member_report.is_some_and(|node| node.member.state != MemberState::Dead) {
        return Ok(member_report);
    }
    let dead_holder = member_report.filter(|node| node.recorded_chunks > 0);
    // The node is dead or gone. Fail if chunks were lost during the drain. Also fail if this node
    // may have held chunks that were lost before the drain. Assume so if repair has nothing left to
    // copy and chunks are still recorded on the node.
    let is_repaired = report.repair.weak_chunks <= lost;
    if lost > lost_before || lost > 0 && is_repaired && dead_holder.is_some() {
        return Err(Failure::new(format!(
            "{address} is down, and {} lost; `dfs fsck` lists the files, remove or restore them",
            health::count(lost, "chunk is", "chunks are")
        )));
    }
    if member_report.is_none() && at_address.is_some() {
        return Err(Failure::new(format!(
            "{address} was restarted during the drain and is a member again; disable its \
             automatic restart, then drain it again"
        )));
    }
    // Keep waiting until repair replaces the dead node's replicas, or the node comes back and
    // drains.
    Ok(dead_holder.filter(|_| report.repair.weak_chunks > 0))
}

/// Explains why a drain has not finished.
fn drain_blocker(report: &StatusReport, member: &MemberReport) -> String {
    let chunks = member.recorded_chunks;
    if chunks > 0 && report.findings.blocked_chunks > 0 {
        return format!("it still holds {chunks} chunks, and the other nodes are full");
    }
    if chunks > 0 {
        return format!("it still holds {chunks} chunks");
    }
    match quorum_blocker(report, member) {
        Some(reason) => format!("{reason}, so start another node"),
        None if member.voter => "no other node has taken over its vote yet".to_string(),
        None => "it has handed over everything, but is still running".to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::can_stop::tests::report;

    /// A draining node can still be needed after it has handed over all its chunks.
    #[test]
    fn stuck_drain_reports_its_cause() {
        let reason = |change: &dyn Fn(&mut StatusReport)| {
            let mut report = report();
            report.members[1].member.state = MemberState::Leaving;
            report.members[1].recorded_chunks = 0;
            change(&mut report);
            drain_blocker(&report, &report.members[1])
        };
        assert_eq!(
            reason(&|report| report.members[1].recorded_chunks = 7),
            "it still holds 7 chunks"
        );
        let lone = reason(&|report| report.members[2].member.state = MemberState::Dead);
        assert!(lone.contains("2 of 3 voters") && lone.contains("start another node"), "{lone}");
        assert!(reason(&|_| {}).contains("taken over its vote"));
        assert!(reason(&|report| report.members[1].voter = false).contains("is still running"));
    }
}
