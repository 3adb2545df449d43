//! `dfs can-stop`: checks whether a node can be killed without losing data or quorum, for example
//! during a rolling restart. The decision is based on the leader's status report.
#![allow(clippy::disallowed_methods)] // A command waits in real time.

use std::time::{Duration, Instant};

use dfs_proto::cluster::capacity::{NodeCapacities, overwrite_headroom};
use dfs_proto::cluster::map::MemberState;
use dfs_proto::health;
use dfs_proto::level::{Level, Unsupported};
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{MemberReport, StatusReport};
use dfs_proto::wire::sessions::SessionReport;
use dfs_runtime::timeout::Timeout;

use super::sessions::place_text;
use crate::failure::Failure;
use crate::interrupt;
use crate::store::Store;

/// Status polling interval while waiting for fresh heartbeats or chunk counts.
pub(crate) const HEARTBEAT_POLL: Duration = Duration::from_millis(50);

/// How the node will be stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    /// It may be killed.
    Immediate,
    /// It first hands over its chunks, so it may hold their only replica.
    Graceful,
}

/// Checks whether the node can stop now without data loss or an outage. Returns a confirmation to
/// print, or an error with the reason.
///
/// Another node may have just died without the leader noticing. This therefore waits, up to
/// `timeout`, until every other node has acknowledged a heartbeat since the command started. It
/// also waits for lagging voters to catch up.
pub(crate) fn run(
    store: &Store,
    name: &str,
    stop: Stop,
    timeout: Duration,
) -> Result<String, Failure> {
    let started = Instant::now();
    let mut timeout = Timeout::new(timeout);
    loop {
        let waited = started.elapsed();
        let report = leader_report(store)?;
        let member = find(&report, name)?;
        let silent = unconfirmed_member(&report, member, waited);
        let sessions =
            store.sessions(None).map_err(|status| Failure::status("sessions", status))?;
        let silent = silent
            .map(|it| format!("{} is not responding, or is still catching up", it.member.address));
        let blocker = stop_blocker(&report, member, stop).or_else(|| outdated_clients(&sessions));
        let reason = match (blocker, silent.or_else(|| unidentified_mount(&report, &sessions))) {
            (Some(reason), _) => reason,
            (None, None) => return Ok(format!("{name} may stop now\n")),
            (None, Some(unknown)) if timeout.is_over() => unknown,
            (None, Some(_)) => {
                interrupt::pause(HEARTBEAT_POLL)?;
                continue;
            }
        };
        return Err(Failure::new(format!("{name} must not stop now: {reason}")));
    }
}

/// Fetches the status report. Fails unless it comes from the leader, because other nodes' reports
/// are incomplete.
pub(crate) fn leader_report(store: &Store) -> Result<StatusReport, Failure> {
    let report = store.report().map_err(|error| Failure::status("status", error.status))?;
    if !report.from_leader {
        return Err(Failure::new("the cluster has no leader now; try again in a few seconds"));
    }
    Ok(report)
}

/// Names the clients that a node of this release would refuse. A mount would lose its buffered
/// writes.
fn outdated_clients(sessions: &[SessionReport]) -> Option<String> {
    let outdated = Vec::from_iter(sessions.iter().filter_map(|session| {
        let level = session.origin.as_ref()?.level;
        (level < Level::OLDEST).then(|| (place_text(session), level))
    }));
    let ((first, level), others) = outdated.split_first()?;

    let more = match others.len() {
        0 => String::new(),
        count => format!(", and {count} more that `dfs sessions` lists"),
    };
    Some(format!("{first} {}{more}", Unsupported(*level)))
}

/// Names a mount that may be too old. Only nodes of the previous release admit such a one.
fn unidentified_mount(report: &StatusReport, sessions: &[SessionReport]) -> Option<String> {
    let mount = sessions.iter().find(|session| session.is_mount && session.origin.is_none())?;
    (report.metadata.level < Level::OWN).then(|| format!(
        "the release of {} is unknown, because it has not reached this leader; wait for it, or run \
         `dfs evict`", place_text(mount)))
}

/// Returns the live or draining member with this address or ID.
fn find<'a>(report: &'a StatusReport, name: &str) -> Result<&'a MemberReport, Failure> {
    let is_alive = |member: &&MemberReport| member.member.state != MemberState::Dead;
    let found = report.members.iter().filter(is_alive).find(|member| member.member.is_named(name));
    found.ok_or_else(|| {
        Failure::new(format!("no live node {name}; `dfs status` lists addresses and IDs"))
    })
}

/// Returns a node other than `member` that has not acknowledged a heartbeat since the command
/// started, and so may be dead. The leader also reports a voter that is far behind in the log as
/// unresponsive. `waited` is how long the command had been running when it requested `report`.
fn unconfirmed_member<'a>(
    report: &'a StatusReport,
    member: &MemberReport,
    waited: Duration,
) -> Option<&'a MemberReport> {
    let is_silent = |other: &&MemberReport| {
        other.member.id != member.member.id
            && other.member.state != MemberState::Dead
            && other.silent_ms.is_none_or(|millis| u128::from(millis) >= waited.as_millis())
    };
    report.members.iter().find(is_silent)
}

/// Returns an explanation if stopping the node would lose quorum. Draining voters do not count,
/// because they can leave at any moment. During a membership change (joint consensus), both voter
/// sets need a quorum.
pub(crate) fn quorum_blocker(report: &StatusReport, member: &MemberReport) -> Option<String> {
    let node = member.member.id;
    let stays = |voter: &&NodeId| {
        let mut others = report.members.iter().filter(|other| other.member.id != node);
        others.any(|other| other.member.id == **voter && other.member.state == MemberState::Live)
    };
    report.recovery.voter_sets.iter().find_map(|voters| {
        let others = voters.iter().filter(stays).count();
        let all = voters.len();
        let remaining = others + usize::from(voters.contains(&node));
        (2 * others <= all).then(|| {
            format!("{remaining} of {all} voters remain, and without it there is no quorum")
        })
    })
}

/// Returns the reason why the node must not be stopped, if any. Relies on `report`, which may not
/// reflect a very recent node failure.
fn stop_blocker(report: &StatusReport, member: &MemberReport, stop: Stop) -> Option<String> {
    let mut problems = health::problems(report, None).into_iter();
    if let Some(conflict) = problems.find(|problem| problem.code == health::Code::ClusterConflict) {
        return Some(conflict.text);
    }
    if let Some(reason) = quorum_blocker(report, member) {
        return Some(reason);
    }
    let level = report.metadata.level;
    if !(Level::OLDEST..=Level::OWN).contains(&level) {
        return Some(format!(
            "it could not join again, because the cluster {}",
            Unsupported(level)
        ));
    }
    let repair = &report.repair;
    if stop == Stop::Immediate && member.recorded_chunks > 0 && report.replicas < 2 {
        return Some(format!("it holds the only replica of {} chunks", member.recorded_chunks));
    }
    if let (Stop::Immediate, count @ 1..) = (stop, member.unreplicated_chunks) {
        return Some(format!(
            "it holds {count} chunks of single-replica directories; `dfs drain`, Ctrl-C or \
            SIGTERM moves them first"
        ));
    }
    if !repair.known {
        return Some("the leader is still scanning chunks after the last change".to_string());
    }
    // Some chunks have no known live replica. After `dfs recover`, this node may hold such chunks
    // without having reported them yet, so stopping it could destroy their last replica.
    if member.chunks > 0 && repair.lost_chunks > 0 {
        return Some(format!(
            "no live node is known to hold {} chunks, and this one may have them; bring back \
            any disconnected nodes, or remove the files that `dfs fsck` lists",
            repair.lost_chunks
        ));
    }
    if member.recorded_chunks > 0 && repair.weak_chunks > 0 {
        let next = match report.findings.blocked_chunks {
            0 => "repair is running",
            _ => "there is not enough space to repair them, so add a node or remove files",
        };
        return Some(format!("{} chunks are under-replicated; {next}", repair.weak_chunks));
    }
    let mut others = health::map_of(report);
    others.members.retain(|other| other.id != member.member.id);
    if member.recorded_chunks > 0 && others.storage_nodes().next().is_none() {
        return Some("it is the only node that holds data".to_string());
    }
    // The other nodes must have space for all the data. Include the headroom reserved for
    // overwrites: a full cluster may already be using it, and must still allow a rolling restart.
    let capacity = NodeCapacities::of(&others).physical_capacity(report.replicas, 0);
    let limit = capacity + overwrite_headroom(capacity);
    (member.recorded_chunks > 0 && report.space.used > limit).then(|| {
        "the other nodes lack space for its replicas, so writes would fail until it is back; add \
        a node or remove files"
            .to_string()
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use dfs_proto::cluster::map::Member;
    use dfs_proto::types::{Address, ClusterId, Epoch, Term};
    use dfs_proto::wire::message::{RecoveryState, RepairReport};

    use super::*;

    fn member(id: u64) -> MemberReport {
        let address = Address::Tcp { host: "h".into(), port: id as u16 };
        let member = Member {
            id: NodeId(id),
            address,
            memory: 1 << 30,
            zone: String::new(),
            state: MemberState::Live,
        };
        let leader = id == 1;
        let scrubbed = Default::default();
        let silent_ms = Some(5);
        MemberReport {
            member,
            voter: true,
            leader,
            stored: 1,
            chunks: 1,
            recorded_chunks: 1,
            resident: 0,
            scrubbed,
            silent_ms,
            metadata: Default::default(),
            is_data_node: Default::default(),
            unreplicated_chunks: Default::default(),
        }
    }

    /// Three healthy nodes. The first is the leader.
    pub(crate) fn report() -> StatusReport {
        StatusReport {
            cluster: ClusterId(1),
            node: NodeId(1),
            epoch: Epoch(1),
            term: Term(1),
            leader: Some(NodeId(1)),
            from_leader: true,
            members: (1..=3).map(member).collect(),
            why_degraded: None,
            applied: 1,
            inodes: 1,
            sessions: 0,
            referenced_bytes: 1,
            referenced_chunks: 1,
            namespace_bytes: 1,
            space: Default::default(),
            replicas: 2,
            voters: 3,
            repair: RepairReport { known: true, ..RepairReport::default() },
            findings: Default::default(),
            recovery: RecoveryState {
                voter_sets: vec![(1..=3).map(NodeId).collect()],
                ..RecoveryState::default()
            },
            metadata: Default::default(),
        }
    }

    fn reason(change: impl Fn(&mut StatusReport)) -> String {
        reason_for(Stop::Immediate, change)
    }

    fn reason_for(stop: Stop, change: impl Fn(&mut StatusReport)) -> String {
        let mut report = report();
        change(&mut report);
        stop_blocker(&report, &report.members[1], stop).unwrap_or_default()
    }

    #[test]
    fn graceful_stop_allows_single_replicas_that_fit_elsewhere() {
        let single: [fn(&mut StatusReport); 2] =
            [|report| report.replicas = 1, |report| report.members[1].unreplicated_chunks = 1];
        for single in single {
            assert_ne!(reason(single), "");
            assert_eq!(reason_for(Stop::Graceful, single), "");
            let full = |report: &mut StatusReport| {
                single(report);
                report.space.used = 3 << 30;
            };
            assert!(reason_for(Stop::Graceful, full).contains("lack space"));
        }
    }

    #[test]
    fn refuses_if_this_release_could_not_join() {
        let newer = Level::new(Level::OWN.number() + 1);
        assert!(reason(|report| report.metadata.level = newer).contains("install a newer release"));
        let older = Level::new(Level::OLDEST.number() - 1);
        assert!(reason(|report| report.metadata.level = older).contains("to 0.8.0 first"));
        assert_eq!(reason(|report| report.metadata.level = Level::OLDEST), "");
        assert_eq!(reason(|report| report.metadata.level = Level::OWN), "");
    }

    #[test]
    fn only_one_of_three_nodes_may_stop() {
        assert_eq!(reason(|_| {}), "");
        assert!(
            reason(|report| report.members[2].member.state = MemberState::Dead)
                .contains("2 of 3 voters")
        );
        assert!(reason(|report| _ = report.members.pop()).contains("2 of 3 voters"));
        assert!(
            reason(|report| report.members[2].member.state = MemberState::Leaving)
                .contains("2 of 3 voters"),
            "a draining voter must not count toward the quorum"
        );
        // Joint consensus: node 2 is the only voter in the old set, and the new set has three.
        let changing = |report: &mut StatusReport| {
            report.recovery.voter_sets.push(vec![NodeId(2)]);
        };
        assert!(reason(changing).contains("1 of 1 voters"));
        assert!(reason(|report| report.repair.weak_chunks = 7).contains("7 chunks are under-"));
        let lost = |report: &mut StatusReport| {
            (report.repair.weak_chunks, report.repair.lost_chunks) = (7, 7);
        };
        assert!(reason(lost).contains("`dfs fsck`"), "lost chunks need fsck, not repair");
        assert!(reason(|report| report.repair.known = false).contains("still scanning"));
        assert!(reason(|report| report.replicas = 1).contains("only replica"));
        // A node that has neither chunks nor a vote is never needed.
        let idle = |report: &mut StatusReport| {
            report.repair.weak_chunks = 7;
            report.recovery.voter_sets = vec![vec![NodeId(1), NodeId(3)]];
            (report.members[1].recorded_chunks, report.members[1].voter) = (0, false);
        };
        assert_eq!(reason(idle), "");
    }

    #[test]
    fn requires_fresh_heartbeats_from_other_nodes() {
        let mut report = report();
        let mut silent = |silent_ms, waited| {
            report.members[2].silent_ms = silent_ms;
            let other =
                unconfirmed_member(&report, &report.members[1], Duration::from_millis(waited));
            other.map(|other| other.member.id)
        };
        assert_eq!(silent(Some(150), 0), Some(NodeId(1)), "every heartbeat predates the command");
        assert_eq!(silent(Some(150), 100), Some(NodeId(3)));
        assert_eq!(silent(Some(50), 100), None);
        assert_eq!(silent(None, 5000), Some(NodeId(3)), "the leader never heard from node 3");
    }

    #[test]
    fn finds_live_nodes_by_address_or_id() {
        let mut report = report();
        let id = report.members[2].member.id.to_string();
        assert_eq!(find(&report, "h:3").unwrap().member.id, NodeId(3));
        assert_eq!(find(&report, &id).unwrap().member.id, NodeId(3));
        report.members[2].member.state = MemberState::Dead;
        assert!(find(&report, "h:3").is_err());
    }
}
