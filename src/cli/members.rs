//! Commands to take a node out of the cluster: `drain` and `can-stop`.
#![allow(clippy::disallowed_methods)] // A command waits in real time.

use std::time::{Duration, Instant};

use dfs::cluster_map::MemberState;
use dfs::level::Level;
use dfs::status::Status;
use dfs::types::NodeId;
use dfs::wire::message::{MemberReport, StatusReport};

use crate::failure::Failure;
use crate::interrupt;
use crate::store::Store;

/// Time between two status requests while a node is being drained.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// If no data moves for this long, the command stops waiting. The drain itself continues.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two status requests while the command waits to hear from the other nodes.
const HEARTBEAT_POLL: Duration = Duration::from_millis(50);

/// Moves the data of the node to other nodes, and returns when the node has left, with a line that
/// says so. If the command stops waiting, the drain continues.
pub fn drain(store: &Store, name: &str) -> Result<String, Failure> {
    let report = leaders_report(store)?;
    let member = find(&report, name)?;
    let (node, address) = (member.member.id, member.member.address.clone());
    store.drain(node).map_err(|status| match status {
        Status::NoSpace => Failure::new(format!(
            "cannot drain {address}: the other nodes have no room for what is \
                stored; add a node or remove files"
        )),
        Status::Degraded => Failure::new(format!(
            "cannot drain {address}: fewer nodes than the {} copies of each chunk would be left; \
            add a node",
            report.replicas
        )),
        status => Failure::status(format!("cannot drain {address}"), status),
    })?;
    let mut chunks_left = u64::MAX;
    let mut last_progress = Instant::now();
    loop {
        let is_stuck = last_progress.elapsed() > PROGRESS_TIMEOUT;
        // The node that is drained may be the leader. Then there is no leader for a moment.
        match leaders_report(store) {
            Ok(report) => {
                // A node that was declared dead during the drain has not left yet while it is still
                // a recorded holder of chunks. Either these are being copied again from other
                // nodes, or the node returns and continues to leave.
                let gone = |other: &&MemberReport| {
                    other.member.state == MemberState::Dead && other.recorded_chunks == 0
                };
                let member = report
                    .members
                    .iter()
                    .find(|other| other.member.id == node)
                    .filter(|other| !gone(other));
                let Some(member) = member else {
                    return Ok(format!("{address} has left; the other nodes have all its data\n"));
                };
                if member.recorded_chunks < chunks_left {
                    (chunks_left, last_progress) = (member.recorded_chunks, Instant::now());
                } else if is_stuck {
                    return Err(Failure::new(format!(
                        "{address} has not left, and nothing has changed for {} s: {}; see dfs \
                        status, the drain continues",
                        PROGRESS_TIMEOUT.as_secs(),
                        reason_not_to_leave(&report, member)
                    )));
                }
            }
            Err(failure) if is_stuck => return Err(failure),
            Err(_) => {}
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
}

/// Returns a line that says so if the node may be killed now without losing data or interrupting
/// the service. Otherwise the error tells the reason.
///
/// Somebody may have killed another node a moment ago, and the leader may not know it yet. So this
/// waits, for at most `timeout`, until all other nodes have shown that they were alive after the
/// command began. It also waits while a voter that was cut off fetches what it has missed.
pub fn can_stop(store: &Store, name: &str, timeout: Duration) -> Result<String, Failure> {
    let began = Instant::now();
    loop {
        let waited = began.elapsed();
        let report = leaders_report(store)?;
        let member = find(&report, name)?;
        let silent = silent_member(&report, member, waited);
        let reason = match (reason_to_stay(&report, member), silent) {
            (Some(reason), _) => reason,
            (None, None) => return Ok(format!("{name} may stop now\n")),
            (None, Some(other)) if waited >= timeout => {
                format!("{} does not answer, or is still catching up", other.member.address)
            }
            (None, Some(_)) => {
                interrupt::pause(HEARTBEAT_POLL)?;
                continue;
            }
        };
        return Err(Failure::new(format!("{name} must not stop now: {reason}")));
    }
}

/// Gets the status report. Fails if it does not come from a leader, because only a leader knows
/// everything that is needed here.
fn leaders_report(store: &Store) -> Result<StatusReport, Failure> {
    let report = store.report().map_err(|error| Failure::status("status", error.status))?;
    if !report.from_leader {
        return Err(Failure::new("the cluster has no leader now; try again in a few seconds"));
    }
    Ok(report)
}

/// Returns the living member with that address or id.
fn find<'a>(report: &'a StatusReport, name: &str) -> Result<&'a MemberReport, Failure> {
    let living = |member: &&MemberReport| member.member.state != MemberState::Dead;
    let found = report.members.iter().filter(living).find(|member| member.member.is_named(name));
    found.ok_or_else(|| {
        Failure::new(format!("no living node {name}; dfs status lists addresses and ids"))
    })
}

/// Returns a node other than `member` that may have died without the leader's knowledge: it has
/// answered no heartbeat since the command began. For a voter that still lacks many log entries,
/// the leader reports no answer either. `waited`: how long the command had run when it asked for
/// this report.
fn silent_member<'a>(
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

/// Returns what a node that is being drained waits for.
fn reason_not_to_leave(report: &StatusReport, member: &MemberReport) -> String {
    let chunks = member.recorded_chunks;
    if chunks > 0 {
        return format!("it still holds {chunks} chunks");
    }
    match reason_to_vote(report, member) {
        Some(reason) => format!("{reason}, so start another node"),
        None if member.voter => "no other node has taken over its vote yet".to_string(),
        None => "it has handed over everything, but still runs".to_string(),
    }
}

/// Returns why the others would be no majority of the voters without the node, or `None` if they
/// would. Voters that are leaving may be gone in a moment, so they do not count. While the voters
/// are being changed, there are two sets of them, and each needs a majority.
fn reason_to_vote(report: &StatusReport, member: &MemberReport) -> Option<String> {
    let node = member.member.id;
    let stays = |voter: &&NodeId| {
        let mut others = report.members.iter().filter(|other| other.member.id != node);
        others.any(|other| other.member.id == **voter && other.member.state == MemberState::Live)
    };
    report.recovery.voter_sets.iter().find_map(|voters| {
        let (others, all) = (voters.iter().filter(stays).count(), voters.len());
        let remaining = others + usize::from(voters.contains(&node));
        (2 * others <= all).then(|| {
            format!("{remaining} of {all} voters remain, and without it there is no majority")
        })
    })
}

/// Returns why the node must not be stopped, or `None` if it may be. The leader may not know yet
/// that another node has died.
fn reason_to_stay(report: &StatusReport, member: &MemberReport) -> Option<String> {
    if let Some(reason) = reason_to_vote(report, member) {
        return Some(reason);
    }
    if report.trees.0.level > Level::OWN {
        return Some(
            "the programs here are older than the cluster, and a node that starts with them could \
            not join; install a newer release"
                .to_string(),
        );
    }
    let repair = &report.repair;
    if member.recorded_chunks > 0 && report.replicas < 2 {
        return Some(format!("it holds the only copy of {} chunks", member.recorded_chunks));
    }
    if let count @ 1.. = member.unreplicated_chunks.0 {
        return Some(format!(
            "it holds {count} chunks of directories that keep one copy; `dfs drain`, Ctrl-C or \
            SIGTERM moves them first"
        ));
    }
    if !repair.known {
        return Some(
            "the leader has not looked at all chunks since the last change yet".to_string(),
        );
    }
    // After a recovery, it may take a moment until a node has reported what it holds.
    if member.chunks > 0 && repair.lost_chunks > 0 {
        return Some(format!(
            "no living node is known to hold {} chunks, and this one may have them; bring back \
            nodes that were cut off, or remove the files that `dfs fsck` lists",
            repair.lost_chunks
        ));
    }
    if member.recorded_chunks > 0 && repair.weak_chunks > 0 {
        return Some(format!("{} chunks lack a copy; repair is under way", repair.weak_chunks));
    }
    let others = report
        .members
        .iter()
        .filter(|other| other.member.takes_chunks() && other.member.id != member.member.id)
        .count();
    if member.recorded_chunks > 0 && others == 0 {
        return Some("it is the only node that holds data".to_string());
    }
    None
}

#[cfg(test)]
pub mod tests {
    use dfs::cluster_map::Member;
    use dfs::types::{Address, ClusterId, Epoch, Term};
    use dfs::wire::message::{RecoveryState, RepairReport};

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
        let (leader, scrubbed, silent_ms) = (id == 1, Default::default(), Some(5));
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
            tree: Default::default(),
            is_store: Default::default(),
            unreplicated_chunks: Default::default(),
        }
    }

    /// Three healthy nodes, the first of which leads.
    pub fn report() -> StatusReport {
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
            trees: Default::default(),
        }
    }

    fn reason(change: impl Fn(&mut StatusReport)) -> String {
        let mut report = report();
        change(&mut report);
        reason_to_stay(&report, &report.members[1]).unwrap_or_default()
    }

    #[test]
    fn no_node_may_stop_if_the_programs_here_are_too_old_to_replace_it() {
        let newer = Level::new(Level::OWN.number() + 1);
        assert!(reason(|report| report.trees.0.level = newer).contains("older than the cluster"));
        assert_eq!(reason(|report| report.trees.0.level = Level::OWN), "");
    }

    #[test]
    fn one_of_three_healthy_nodes_may_stop_but_no_second_one() {
        assert_eq!(reason(|_| {}), "");
        assert!(
            reason(|report| report.members[2].member.state = MemberState::Dead)
                .contains("2 of 3 voters")
        );
        assert!(reason(|report| _ = report.members.pop()).contains("2 of 3 voters"));
        assert!(
            reason(|report| report.members[2].member.state = MemberState::Leaving)
                .contains("2 of 3 voters"),
            "the third may leave at any moment"
        );
        // The second node was the only voter, and the change to three is not complete.
        let changing = |report: &mut StatusReport| {
            report.recovery.voter_sets.push(vec![NodeId(2)]);
        };
        assert!(reason(changing).contains("1 of 1 voters"));
        assert!(reason(|report| report.repair.weak_chunks = 7).contains("7 chunks lack"));
        let lost = |report: &mut StatusReport| {
            (report.repair.weak_chunks, report.repair.lost_chunks) = (7, 7);
        };
        assert!(reason(lost).contains("`dfs fsck`"), "repair cannot help");
        assert!(reason(|report| report.repair.known = false).contains("not looked"));
        assert!(reason(|report| report.replicas = 1).contains("only copy"));
        // A node that has neither chunks nor a vote is never needed.
        let idle = |report: &mut StatusReport| {
            report.repair.weak_chunks = 7;
            report.recovery.voter_sets = vec![vec![NodeId(1), NodeId(3)]];
            (report.members[1].recorded_chunks, report.members[1].voter) = (0, false);
        };
        assert_eq!(reason(idle), "");
    }

    /// A drained node may have handed over all chunks, and still be needed.
    #[test]
    fn a_drain_that_gets_stuck_says_what_the_node_waits_for() {
        let reason = |change: &dyn Fn(&mut StatusReport)| {
            let mut report = report();
            report.members[1].member.state = MemberState::Leaving;
            report.members[1].recorded_chunks = 0;
            change(&mut report);
            reason_not_to_leave(&report, &report.members[1])
        };
        assert_eq!(
            reason(&|report| report.members[1].recorded_chunks = 7),
            "it still holds 7 chunks"
        );
        let lone = reason(&|report| report.members[2].member.state = MemberState::Dead);
        assert!(lone.contains("2 of 3 voters") && lone.contains("start another node"), "{lone}");
        assert!(reason(&|_| {}).contains("taken over its vote"));
        assert!(reason(&|report| report.members[1].voter = false).contains("still runs"));
    }

    #[test]
    fn the_others_must_have_been_alive_since_the_command_began() {
        let mut report = report();
        let mut silent = |silent_ms, waited| {
            report.members[2].silent_ms = silent_ms;
            let other = silent_member(&report, &report.members[1], Duration::from_millis(waited));
            other.map(|other| other.member.id)
        };
        assert_eq!(silent(Some(150), 0), Some(NodeId(1)), "nobody can have been heard yet");
        assert_eq!(silent(Some(150), 100), Some(NodeId(3)));
        assert_eq!(silent(Some(50), 100), None);
        assert_eq!(silent(None, 5000), Some(NodeId(3)), "a new leader has not heard of it");
    }

    #[test]
    fn nodes_are_found_by_address_and_id_if_they_live() {
        let mut report = report();
        let id = report.members[2].member.id.to_string();
        assert_eq!(find(&report, "h:3").unwrap().member.id, NodeId(3));
        assert_eq!(find(&report, &id).unwrap().member.id, NodeId(3));
        report.members[2].member.state = MemberState::Dead;
        assert!(find(&report, "h:3").is_err());
    }
}
