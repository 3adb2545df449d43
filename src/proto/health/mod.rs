//! Health checks: derives a list of problems from a status report.
//!
//! The CLI and the nodes share these pure functions, so both show the same warnings. Each kind of
//! problem has a stable code, listed in the man page of `dfs status`.

mod host_risk;
mod plural;
pub mod recovery;
mod saves;

use std::fmt;

pub use self::plural::count;
use crate::cluster::capacity::capacity;
use crate::cluster::map::{ClusterMap, MemberState};
use crate::wire::message::{Findings, MemberReport, StatusReport};
use crate::wire::namespace::Space;

/// Usage threshold for `NEARLY_FULL`.
const NEARLY_FULL_PERCENT: u128 = 90;

/// Severity of a problem. The cluster's health is the severity of its worst problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Informational. The cluster is healthy.
    Note,
    /// Everything works, but the cluster tolerates fewer failures than it should.
    Degraded,
    /// Operations fail or data is lost.
    Critical,
}

impl Severity {
    /// The stable name used in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Note => "note",
            Severity::Degraded => "degraded",
            Severity::Critical => "critical",
        }
    }
}

macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $severity:ident, $meaning:literal;)*) => {
        /// A health code. The names are stable, because scripts and alerts match on them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code { $($(#[$doc])* $variant,)* }

        impl Code {
            /// All codes, in the order in which problems of one severity are listed.
            pub const ALL: &'static [Code] = &[$(Code::$variant,)*];

            /// The stable name.
            pub fn name(self) -> &'static str {
                match self { $(Code::$variant => $name,)* }
            }

            /// The severity of problems with this code.
            pub fn severity(self) -> Severity {
                match self { $(Code::$variant => Severity::$severity,)* }
            }

            /// A description of the problem and its remedy, for the man page.
            pub fn meaning(self) -> &'static str {
                match self { $(Code::$variant => $meaning,)* }
            }
        }
    };
}

codes! {
    NoCluster = "NO_CLUSTER", Critical,
        "The node has not joined a cluster yet. Start the nodes it is waiting for, which are \
         listed in its log";
    NoLeader = "NO_LEADER", Critical,
        "There is no leader, so requests block. If this persists, restart the missing nodes or \
         see `dfs recover`";
    DataLost = "DATA_LOST", Critical,
        "Some file data has no live replica. Reconnect any partitioned nodes; `dfs fsck` lists \
         the affected files";
    NamespacesDiffer = "TREES_DIFFER", Critical,
        "The metadata replicas have diverged and no quorum agrees. Back up what you need, start a \
         new cluster, and report the bug with the node logs";
    Full = "FULL", Critical,
        "Writes fail with \"no space left\". Remove files, or add nodes (for space) or memory \
         (for metadata)";
    TooFewNodes = "TOO_FEW_NODES", Degraded,
        "One more node failure may lose data or stop the cluster. Start more nodes";
    CopiesMissing = "COPIES_MISSING", Degraded,
        "Some chunks are under-replicated. Repair is automatic if the other nodes have space";
    NodeHalted = "NODE_HALTED", Degraded,
        "A node's metadata replica is being resynchronized. Unless the node merely fell far \
         behind, report the bug with its log";
    NearlyFull = "NEARLY_FULL", Degraded,
        "At least 90% of the space or of the metadata memory is used. Remove files, or add nodes \
         (for space) or memory (for metadata)";
    SaveLate = "SAVE_LATE", Degraded,
        "A node with `--saves` has no current and complete save, for the reason that the status \
         names. Or a periodic `dfs save` is overdue: check the timer on the machine that runs it. \
         To end that schedule, save once more with `--every 0s`";
    NodeDown = "NODE_DOWN", Note,
        "A node has failed, left or become unreachable, and the others have taken over. Restart \
         it or remove it with `dfs drain`. The entry usually expires after ten minutes";
    NodeLeaving = "NODE_LEAVING", Note,
        "A node is draining. Do not stop it until its data has been moved";
    ClockDiffers = "CLOCK_DIFFERS", Note,
        "The local clock differs from cluster time, which is used for file timestamps. \
         Synchronize all machines with NTP. Cluster time follows their median after five minutes; \
         if it is ahead, the correction takes four times as long as the offset";
    ChangeSkipped = "CHANGE_SKIPPED", Note,
        "A bug made all nodes skip an operation, and the application got an error. Report the bug \
         with the node logs";
    MixedReleases = "MIXED_RELEASES", Note,
        "Some nodes run an older release. New features are enabled once all are upgraded";
    BadMemory = "BAD_MEMORY", Note,
        "Replicas were corrupted in a node's memory and have been replaced. If this recurs, test \
         the machine's RAM";
    DataUnavailable = "DATA_UNAVAILABLE", Critical,
        "All replicas of some data are on stalled or unreachable nodes, so reads of it block. \
         Bring those nodes back without restarting them, which would erase their data";
    HostRisk = "HOST_RISK", Degraded,
        "The loss of one host or zone could stop the cluster or lose data. Run nodes in three \
        or more zones (by default, each host is one), with a similar amount of memory in each";
    NodeSlow = "NODE_SLOW", Degraded,
        "A node answers heartbeats but transfers data slowly or not at all, so it is avoided. \
        Check its load, its network link and the MTU, or drain it";
    GarbageStuck = "GARBAGE_STUCK", Degraded,
        "The space of deleted files is not being freed. Resume or kill any suspended mounts; if \
        there are none, report the leader's log";
    ReserveInUse = "RESERVE_IN_USE", Note,
        "A node is down and the repair reserve is in use, so another failure could not be fully \
         repaired. Restart the node, add a node, or remove files";
    WorkQuarantined = "WORK_QUARANTINED", Degraded,
        "A bug makes a background task fail, such as freeing a file. The leader retries it every \
        minute, and other work continues. Report the leader's log";
    ClusterConflict = "CLUSTER_CONFLICT", Critical,
        "Two clusters claim the same addresses, so a restarted node may join the wrong one. Copy \
         the files you need from one cluster, shut it down, and start its nodes again";
    Restoring = "RESTORING", Critical,
        "A node with `--saves` is restoring the newest save. Clients wait until it has finished";
    RestoreFailed = "RESTORE_FAILED", Critical,
        "The newest save is unreachable, damaged or too large. Clients wait, and nothing is \
         saved. Fix the cause that the status names; the restore is retried";
    SaveFailed = "SAVE_FAILED", Degraded,
        "The node with `--saves` is down or cannot save. Fix the cause that the status names. \
         Until then, the last nodes do not stop while they have unsaved files";
    OldMounts = "OLD_MOUNTS", Note,
        "Mounts below protocol level 25 can return wrong data and overwrite synced data. Find them \
         with `dfs sessions`, install the new release there, and mount again";
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A problem found in a status report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub code: Code,
    /// One sentence, without a final period, that states the problem and the next step.
    pub text: String,
}

/// Returns the cluster's problems, most severe first. `leaderless` is the result of
/// [`recovery::explain`], if the caller has queried all nodes about a missing leader.
pub fn problems(report: &StatusReport, leaderless: Option<&str>) -> Vec<Problem> {
    let mut problem_list = Vec::new();
    for &code in Code::ALL {
        let members = report.members.iter();
        let texts = check_cluster(code, report, leaderless)
            .into_iter()
            .chain(members.filter_map(|member| check_member(code, member, &report.findings)));
        problem_list.extend(texts.map(|text| Problem { code, text }));
    }
    problem_list.sort_by_key(|problem| std::cmp::Reverse(problem.code.severity()));
    problem_list
}

/// Returns the highest severity among `problems`, or `Note` if there are none.
pub fn severity(problems: &[Problem]) -> Severity {
    problems.iter().map(|problem| problem.code.severity()).max().unwrap_or(Severity::Note)
}

/// Summarizes the cluster's health in one sentence. `problems` must be sorted most severe first.
pub fn sentence(report: &StatusReport, problems: &[Problem]) -> String {
    let worst = problems.first().filter(|worst| worst.code.severity() > Severity::Note);
    if let Some(Problem { code, text }) = worst {
        let word = if code.severity() == Severity::Critical { "Critical" } else { "Degraded" };
        return format!("{word}: {text}.");
    }
    let live = report.members.iter().filter(|node| node.member.state != MemberState::Dead);
    let nodes = count(live.count() as u64, "node", "nodes");
    let copies = count(report.replicas.into(), "copy", "copies");
    let copies = copies + &unreplicated_text(report);
    if report.repair.known {
        format!("Healthy: {nodes}, every chunk has {copies}.")
    } else {
        format!("Healthy: {nodes}, verifying that every chunk has {copies}.")
    }
}

/// Returns a suffix for the health summary that counts the chunks in single-replica directories, if
/// there are any.
pub fn unreplicated_text(report: &StatusReport) -> String {
    match report.members.iter().map(|node| node.unreplicated_chunks).sum::<u64>() {
        0 => String::new(),
        chunks => format!(", except {chunks} in directories that keep one copy"),
    }
}

fn check_cluster(code: Code, report: &StatusReport, leaderless: Option<&str>) -> Option<String> {
    let has_cluster = report.cluster.0 != 0;
    let space = &report.space;
    let findings = &report.findings;
    match code {
        Code::NoCluster => (!has_cluster).then(|| {
            let waits = "no cluster yet: the node is waiting for the peers listed in its log";
            report.why_degraded.clone().unwrap_or_else(|| waits.to_string())
        }),
        Code::NoLeader if leaderless.is_some() => leaderless.map(str::to_string),
        Code::NoLeader => {
            (has_cluster && !report.from_leader && report.leader.is_none()).then(|| {
                let seconds = report.recovery.leaderless_ms / 1000;
                format!(
                    "no leader for {seconds} s; if this persists, restart the missing nodes or \
                     see `dfs recover`"
                )
            })
        }
        Code::DataUnavailable => (findings.unavailable_chunks > 0).then(|| {
            format!(
                "{} unavailable because all replicas are on stalled or unreachable nodes; bring \
                 those nodes back without restarting them",
                count(findings.unavailable_chunks, "chunk is", "chunks are")
            )
        }),
        Code::WorkQuarantined => (findings.quarantined_count > 0).then(|| {
            format!(
                "a bug blocks {}, including {}; report the leader's log",
                count(findings.quarantined_count, "background task", "background tasks"),
                findings.quarantined.join(", ")
            )
        }),
        Code::ClusterConflict => findings.conflicting_cluster.as_ref().map(|(cluster, at)| {
            format!(
                "another cluster ({cluster}, at {at}) claims the same addresses; before you \
                 restart any node, copy the files you need from one cluster and shut it down"
            )
        }),
        Code::HostRisk => host_risk::host_risk(report),
        Code::Restoring => {
            saves::restoring(findings.saves.as_ref()?, report.why_degraded.as_deref())
        }
        Code::RestoreFailed => {
            saves::restore_failure(findings.saves.as_ref()?, findings.too_old.as_ref())
        }
        Code::SaveLate => saves::shortfall(findings.saves.as_ref()?),
        Code::SaveFailed => saves::save_failure(findings.saves.as_ref()?),
        Code::GarbageStuck => (findings.leaked_inodes > 0).then(|| {
            format!(
                "{} or more deleted files or directories are not being freed; look for stopped \
                mounts, or report the leader's log",
                findings.leaked_inodes
            )
        }),
        Code::ReserveInUse if report.from_leader => {
            (space.available > 0 && space.used > capacity(&map_of(report))).then(|| {
                "the repair reserve is in use while a node is down; restart it, add a node or \
                 remove files"
                    .to_string()
            })
        }
        Code::DataLost => (lost_chunks(report) > 0).then(|| {
            let chunks = count(lost_chunks(report), "chunk", "chunks");
            format!(
                "no live replica of {chunks}; reconnect any partitioned nodes, or run `dfs fsck` \
                 to list the affected files"
            )
        }),
        // A node has no usage data until it has received the namespace.
        Code::Full | Code::NearlyFull if !has_cluster || report.applied == 0 => None,
        Code::Full if percent_of_metadata(report) >= 100 => Some(
            "the metadata memory limit is reached and writes fail; remove files, forks or \
            snapshots, or start nodes with more --memory"
                .to_string(),
        ),
        Code::Full => (percent_used(space) >= 100 || findings.refuses_writes).then(|| {
            "the cluster is full and writes fail; remove files or start more nodes".to_string()
        }),
        Code::NearlyFull if findings.refuses_writes => None,
        Code::NearlyFull => {
            let bytes = percent_used(space);
            let metadata = percent_of_metadata(report);
            (NEARLY_FULL_PERCENT..100).contains(&bytes.max(metadata)).then(|| {
                if bytes >= metadata {
                    format!("{bytes} % of the space is used; remove files or start more nodes")
                } else {
                    format!(
                        "{metadata} % of the metadata memory is used; remove files, forks or \
                        snapshots, or start nodes with more --memory"
                    )
                }
            })
        }
        // Skip this check if `NO_CLUSTER` or `NO_LEADER` already explains the problem.
        Code::TooFewNodes if has_cluster && leaderless.is_none() => report.why_degraded.clone(),
        Code::CopiesMissing => under_replication(report),
        Code::NamespacesDiffer => report.metadata.differ.then(|| {
            "the metadata replicas have diverged and no quorum agrees; back up what you need and \
             report the bug with the node logs"
                .to_string()
        }),
        Code::ChangeSkipped => (report.metadata.skipped > 0).then(|| {
            format!(
                "a bug made all nodes skip log entry {}, and the application got an error; report \
                 the bug with the node logs",
                report.metadata.skipped
            )
        }),
        Code::NodeSlow => slow_nodes(report),
        Code::MixedReleases => older_nodes(report),
        Code::OldMounts => (findings.old_mounts > 0).then(|| {
            format!(
                "{} an old release (below level 25) that can overwrite data; see `dfs sessions`, \
                 then upgrade and mount again",
                count(findings.old_mounts, "mount runs", "mounts run")
            )
        }),
        _ => None,
    }
}

/// Counts the chunks whose holders are all gone for good, not just stalled or partitioned.
pub fn lost_chunks(report: &StatusReport) -> u64 {
    if !report.repair.known {
        return 0;
    }
    report.repair.lost_chunks.saturating_sub(report.findings.unavailable_chunks)
}

/// Builds a partial cluster map from the report, for use with [`crate::cluster::capacity`].
pub fn map_of(report: &StatusReport) -> ClusterMap {
    let members = report.members.iter().map(|node| node.member.clone()).collect();
    ClusterMap { members, replicas: report.replicas, ..ClusterMap::default() }
}

/// Percentage of the capacity in use. Returns 100 as soon as new data no longer fits, even though
/// headroom remains for modifying existing files.
fn percent_used(space: &Space) -> u128 {
    match space.capacity {
        0 => 0,
        _ if space.available == 0 => 100,
        capacity => u128::from(space.used) * 100 / u128::from(capacity),
    }
}

/// The memory limit for metadata, if the report has it.
pub fn metadata_limit(report: &StatusReport) -> Option<u64> {
    Some(report.findings.namespace_bytes_max).filter(|limit| *limit > 0)
}

/// Percentage of the metadata limit in use. Every voter stores the whole namespace within a fixed
/// share of its memory. Once that is exhausted, creates and most writes fail regardless of free
/// space.
pub fn percent_of_metadata(report: &StatusReport) -> u128 {
    match metadata_limit(report) {
        Some(limit) => u128::from(report.namespace_bytes) * 100 / u128::from(limit),
        None => percent_of_inodes(&report.space),
    }
}

/// Approximates [`percent_of_metadata`] by assuming that all inodes have the same size.
fn percent_of_inodes(space: &Space) -> u128 {
    let inodes = u128::from(space.inodes);
    // The root directory always exists, so 0 means that there is no namespace yet.
    if inodes == 0 { 0 } else { inodes * 100 / (inodes + u128::from(space.inodes_available)) }
}

fn under_replication(report: &StatusReport) -> Option<String> {
    let repair = &report.repair;
    if !repair.known {
        // The repair scan is incomplete, so also look for dead nodes with recorded chunks. A dead
        // node stays recorded as a holder until its chunks have been re-replicated.
        let has_replicas = |node: &MemberReport| {
            node.member.state == MemberState::Dead && node.recorded_chunks > 0
        };
        let uncounted = "replicas were lost with a node; scanning for chunks to repair";
        let is_weak = repair.weak_chunks > 0 || report.members.iter().any(has_replicas);
        return is_weak.then(|| uncounted.to_string());
    }
    // Lost chunks cannot be repaired, and are reported separately.
    let repairable = repair.weak_chunks.saturating_sub(repair.lost_chunks);
    if repairable == 0 {
        return None;
    }
    let storage_count = report.members.iter().filter(|node| node.member.takes_chunks()).count();
    let blocked = report.findings.blocked_chunks;
    let advice = match repair.seconds_left {
        _ if storage_count < report.replicas.into() => "repair needs more nodes".to_string(),
        _ if blocked > 0 => {
            format!("no node has space for {blocked} of them, so add a node or remove files")
        }
        Some(seconds) => format!("repair is running, about {seconds} s left"),
        None => "repair is running".to_string(),
    };
    Some(format!("{} under-replicated; {advice}", count(repairable, "chunk is", "chunks are")))
}

fn slow_nodes(report: &StatusReport) -> Option<String> {
    let members = report.members.iter().map(|node| &node.member);
    let slow = members.filter(|member| report.findings.slow_nodes.contains(&member.id));
    let slow: Vec<String> = slow.map(|member| member.address.to_string()).collect();
    let is = if slow.len() == 1 { "is" } else { "are" };
    (!slow.is_empty()).then(|| {
        format!("{} {is} slow and being avoided; check load, network link and MTU", slow.join(", "))
    })
}

/// Lists the live nodes that run an older release than the others.
fn older_nodes(report: &StatusReport) -> Option<String> {
    let live: Vec<&MemberReport> =
        report.members.iter().filter(|node| node.silent_ms.is_some()).collect();
    let newest = live.iter().map(|node| node.metadata.level).max()?;
    let older = live.iter().filter(|node| node.metadata.level < newest);
    let older: Vec<String> = older.map(|node| node.member.address.to_string()).collect();
    (report.from_leader && !older.is_empty()).then(|| {
        format!(
            "{} ha{} an older release than the other nodes; upgrade when convenient",
            older.join(", "),
            if older.len() == 1 { "s" } else { "ve" }
        )
    })
}

fn check_member(code: Code, report: &MemberReport, findings: &Findings) -> Option<String> {
    let address = &report.member.address;
    let state = report.member.state;
    match code {
        Code::NodeDown if state == MemberState::Dead => {
            // A drained node stays listed until it is replaced as a voter. It looks like a failed
            // node, except that it has no recorded chunks.
            let is_down =
                if report.recorded_chunks > 0 { "is down" } else { "is down or has left" };
            Some(format!(
                "{address} {is_down}, and the others have taken over its work; restart it \
                unless it is gone for good"
            ))
        }
        Code::NodeLeaving if state == MemberState::Leaving => Some(format!(
            "{address} is draining; {} left{}",
            count(report.recorded_chunks, "chunk is", "chunks are"),
            match findings.blocked_chunks {
                0 => "",
                _ => ", and the other nodes are full, so add a node or remove files",
            }
        )),
        Code::NodeHalted if report.metadata.is_halted && report.metadata.applied == 0 => {
            Some(format!("{address} fell far behind and is fetching the metadata again"))
        }
        Code::NodeHalted if report.metadata.is_halted => Some(format!(
            "{address} halted because of a bug and is resynchronizing its metadata; report the bug \
             with its log"
        )),
        Code::BadMemory if report.scrubbed.corrupt > 0 => Some(format!(
            "{address} found and replaced {} in its memory; test its RAM if this recurs",
            count(report.scrubbed.corrupt, "corrupt replica", "corrupt replicas")
        )),
        _ => None,
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::cluster::map::Member;
    use crate::level::Level;
    use crate::types::{Address, ClusterId, Epoch, NodeId, Term};
    use crate::wire::message::RepairReport;

    /// A report with three live nodes, the first of which is the leader.
    pub fn healthy() -> StatusReport {
        let member = |id| MemberReport {
            member: Member {
                id: NodeId(id),
                address: Address::Tcp { host: "n".into(), port: id as u16 },
                memory: 1 << 30,
                zone: String::new(),
                state: MemberState::Live,
            },
            voter: true,
            leader: id == 1,
            stored: 0,
            chunks: 0,
            recorded_chunks: 0,
            resident: 0,
            scrubbed: Default::default(),
            silent_ms: Some(1),
            metadata: Default::default(),
            is_data_node: Default::default(),
            unreplicated_chunks: Default::default(),
        };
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
            referenced_bytes: 0,
            referenced_chunks: 0,
            namespace_bytes: 0,
            space: Default::default(),
            replicas: 2,
            voters: 3,
            repair: RepairReport { known: true, ..RepairReport::default() },
            recovery: Default::default(),
            metadata: Default::default(),
            findings: Default::default(),
        }
    }

    /// Applies `change` to a healthy report and returns the summary and health codes.
    fn evaluate(change: impl Fn(&mut StatusReport)) -> (String, Vec<&'static str>) {
        let mut report = healthy();
        change(&mut report);
        let problem_list = problems(&report, None);
        (
            sentence(&report, &problem_list),
            problem_list.iter().map(|problem| problem.code.name()).collect(),
        )
    }

    #[test]
    fn summary_reports_health_and_repair() {
        let (sentence, codes) = evaluate(|_| {});
        assert_eq!(
            (&sentence[..], codes.len()),
            ("Healthy: 3 nodes, every chunk has 2 copies.", 0)
        );
        let (sentence, codes) = evaluate(|report| {
            report.repair.weak_chunks = 7;
            report.repair.seconds_left = Some(3);
            report.members[2].member.state = MemberState::Dead;
        });
        assert_eq!(codes, ["COPIES_MISSING", "NODE_DOWN"]);
        let repair = "7 chunks are under-replicated; repair is running, about 3 s left";
        assert_eq!(sentence, format!("Degraded: {repair}."));
    }

    #[test]
    fn reports_mixed_releases() {
        let (sentence, codes) = evaluate(|report| {
            report.members[1].metadata.level = Level::OWN;
        });
        assert_eq!((&sentence[..8], codes), ("Healthy:", vec!["MIXED_RELEASES"]));
        let newer = |node: &mut MemberReport| node.metadata.level = Level::OWN;
        assert_eq!(evaluate(|report| report.members.iter_mut().for_each(newer)).1.len(), 0);
    }

    #[test]
    fn the_worst_problem_comes_first() {
        let (sentence, codes) = evaluate(|report| {
            report.why_degraded = Some("few".to_string());
            report.members[1].member.state = MemberState::Leaving;
            report.members[2].scrubbed.corrupt = 1;
            (report.repair.weak_chunks, report.repair.lost_chunks) = (1, 1);
        });
        assert_eq!(codes, ["DATA_LOST", "TOO_FEW_NODES", "NODE_LEAVING", "BAD_MEMORY"]);
        assert!(sentence.starts_with("Critical: no live replica of 1 chunk;"), "{sentence}");
    }

    #[test]
    fn healthy_after_repair() {
        let (sentence, codes) =
            evaluate(|report| report.members[2].member.state = MemberState::Dead);
        assert_eq!(codes, ["NODE_DOWN"]);
        assert_eq!(sentence, "Healthy: 2 nodes, every chunk has 2 copies.");
    }

    #[test]
    fn node_down_advice_allows_for_drained_nodes() {
        let mut report = healthy();
        // A drained node looks like a failed one.
        report.members[2].member.state = MemberState::Dead;
        let text = &problems(&report, None)[0].text;
        assert!(
            text.contains("has left") && text.ends_with("unless it is gone for good"),
            "{text}"
        );
    }

    #[test]
    fn degraded_while_scanning_after_node_failure() {
        let (sentence, codes) = evaluate(|report| {
            report.repair.known = false;
            (report.members[2].member.state, report.members[2].recorded_chunks) =
                (MemberState::Dead, 7);
        });
        assert_eq!(codes, ["COPIES_MISSING", "NODE_DOWN"]);
        assert!(sentence.starts_with("Degraded: replicas were lost with a node;"), "{sentence}");
    }

    #[test]
    fn reports_missing_leader_or_cluster() {
        let lost = |report: &mut StatusReport| (report.from_leader, report.leader) = (false, None);
        assert_eq!(evaluate(lost).1, ["NO_LEADER"]);
        assert_eq!(
            evaluate(|report| report.from_leader = false).1.len(),
            0,
            "a follower that knows the leader reports no problem"
        );
        assert_eq!(evaluate(|report| report.cluster = ClusterId(0)).1, ["NO_CLUSTER"]);
        let report = healthy();
        let problem_list = problems(&report, Some("no majority"));
        assert_eq!(sentence(&report, &problem_list), "Critical: no majority.");
    }

    #[test]
    fn node_without_cluster_is_not_full() {
        let (sentence, codes) = evaluate(|report| {
            report.cluster = ClusterId(0);
            // Even an empty namespace has a root directory.
            report.space = Space { capacity: 1, used: 1, inodes: 1, ..Space::default() };
            report.why_degraded = Some("no cluster yet: waiting for n:1".to_string());
        });
        assert_eq!(codes, ["NO_CLUSTER"]);
        assert_eq!(sentence, "Critical: no cluster yet: waiting for n:1.");
    }

    #[test]
    fn warns_before_full() {
        let mut report = healthy();
        for (used, available, code) in [
            (89, 11, None),
            (90, 8, Some(Code::NearlyFull)),
            (99, 0, Some(Code::Full)),
            (100, 0, Some(Code::Full)),
        ] {
            report.space = Space { capacity: 100, used, available, ..Space::default() };
            let problem_list = problems(&report, None);
            assert_eq!(problem_list.first().map(|problem| problem.code), code, "{used}");
        }
    }

    #[test]
    fn metadata_usage_is_measured_in_bytes() {
        let mut report = healthy();
        report.findings.namespace_bytes_max = 1000;
        for (bytes, available, code) in [(900, 50, Code::NearlyFull), (1000, 0, Code::Full)] {
            report.namespace_bytes = bytes;
            report.space =
                Space { capacity: 100, used: 1, available, inodes: 1, inodes_available: 9 };
            let [problem] = &problems(&report, None)[..] else { panic!("{bytes}") };
            assert!(problem.code == code && problem.text.contains("metadata"), "{}", problem.text);
        }
    }

    #[test]
    fn inode_exhaustion_is_reported_as_full() {
        let mut report = healthy();
        for (inodes_available, code) in
            [(50, None), (10, Some(Code::NearlyFull)), (0, Some(Code::Full))]
        {
            let capacity = 100;
            let available = 99;
            let inodes = 100;
            report.space = Space { capacity, used: 1, available, inodes, inodes_available };
            let problem_list: Vec<Code> =
                problems(&report, None).iter().map(|problem_list| problem_list.code).collect();
            assert_eq!(problem_list, Vec::from_iter(code), "{inodes_available}");
        }
    }
}
