//! The online consistency check behind `dfs fsck`. It verifies the namespace invariants, compares
//! chunk records with the replicas on each node, and finds under-replicated chunks, lost files and
//! unreferenced uploads. It triggers repair where that is possible.
//!
//! All I/O and waiting goes through a [`Probe`]. Clients keep working during the check, and their
//! changes must not be reported as errors. Each discrepancy is therefore rechecked until it either
//! disappears or persists with no concurrent change. Namespace-wide totals can be verified only if
//! nothing changes during a whole scan; the report says whether they were.

mod ledger;
pub mod paths;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::map::ClusterMap;
use crate::limits::{COMMAND_VISITS_MAX, FSCK_GARBAGE_AFTER};
use crate::status::Status;
use crate::types::{ChunkHash, InodeId, NodeId};
use crate::wire::fsck::{Check, Checked, InodeCounts, Position, Sums, Upload};
use crate::wire::message::StatusReport;
use ledger::{Ledger, ScanResult, Undecided};

/// Maximum number of errors listed in the report.
const FLAWS_MAX: usize = 1000;
/// Maximum number of tracked items of each kind: replicas, chunks, uploads and files.
const ITEMS_MAX: usize = 1 << 20;
/// Maximum number of namespace scans before giving up on records that keep changing.
const SCANS_MAX: u32 = 6;
/// Maximum number of times that the check starts over because a node died during it.
const RESTARTS_MAX: u32 = 2;
/// Polling interval while waiting for repair.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The checker's interface to the cluster.
pub trait Probe {
    /// The newest cluster map.
    fn map(&mut self) -> Result<ClusterMap, Status>;
    /// Sends a check to `node`, or to the leader if `node` is `None`.
    fn check(&mut self, node: Option<NodeId>, check: Check) -> Result<Checked, Status>;
    /// Waits for `length`.
    fn pause(&mut self, length: Duration);
    /// The leader's status report. Without one, the check does not look for uncollected garbage.
    fn status(&mut self) -> Result<Option<StatusReport>, Status> {
        Ok(None)
    }
}

/// [`Flaw::about`] for deleted data that is not being freed.
pub const GARBAGE: &str = "garbage";

/// An inconsistency that fsck cannot repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flaw {
    /// The affected record, such as `inode 17`.
    pub about: String,
    /// A description of the error.
    pub what: String,
}

/// An absolute path.
pub type Path = Vec<u8>;

/// The findings and repairs of one fsck run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub inodes: u64,
    /// Number of directory entries.
    pub names: u64,
    pub chunks: u64,
    /// Number of replicas recorded in the namespace (`copies`), and of replicas stored on the
    /// nodes, including uncommitted and unreferenced ones (`uploads`).
    pub copies: u64,
    pub uploads: u64,
    pub nodes: u64,
    /// Number of unlinked inodes (`orphans`), and of uploads that clients may still commit
    /// (`pending`). Neither is an error.
    pub orphans: u64,
    pub pending: u64,
    pub flaws: Vec<Flaw>,
    /// Number of errors omitted from `flaws`.
    pub flaws_more: u64,
    /// Inodes and chunks that could not be counted because they kept changing.
    pub uncounted: u64,
    /// Whether the leader's running totals (record counts, space used and so on) were verified.
    /// This requires a scan with no concurrent changes.
    pub sums_compared: bool,
    /// Replicas missing from their recorded holders. fsck has each holder report them to the
    /// leader, so that repair replaces them.
    pub missing: u64,
    /// Missing replicas that the leader had still not recorded as lost at the end.
    pub missing_left: u64,
    /// Peak and final number of under-replicated chunks.
    pub weak: u64,
    pub weak_left: u64,
    /// Unreferenced uploads found (excluding those already being deleted), and those left at the
    /// end.
    pub unreferenced: u64,
    pub unreferenced_left: u64,
    /// Chunks with no live replica.
    pub unreadable_chunks: u64,
    /// Sorted paths of the files with unreadable chunks, one per hard link, fork and snapshot.
    pub lost_files: Vec<Path>,
    /// Unlinked files with unreadable chunks.
    pub lost_orphans: u64,
    /// Live nodes that failed to respond, with the error.
    pub silent: Vec<(NodeId, Status)>,
}

impl Report {
    /// Whether no problem remains.
    pub fn is_clean(&self) -> bool {
        self.flaws.is_empty()
            && self.unreadable_chunks == 0
            && self.lost_files.is_empty()
            && self.lost_orphans == 0
            && self.missing_left == 0
            && self.weak_left == 0
            && self.unreferenced_left == 0
            && self.silent.is_empty()
    }

    fn add_error(&mut self, about: String, what: String) {
        let flaw = Flaw { about, what };
        if self.flaws.contains(&flaw) {
            return; // Already reported by an earlier scan.
        }
        if self.flaws.len() < FLAWS_MAX {
            self.flaws.push(flaw);
        } else {
            self.flaws_more += 1;
        }
    }
}

/// Checks the cluster, and waits for repair until it makes no progress for `timeout`. Fails only if
/// the leader does not respond.
pub fn run(probe: &mut impl Probe, timeout: Duration) -> Result<Report, Status> {
    let mut report = run_once(probe, timeout)?;
    for _ in 0..RESTARTS_MAX {
        // If a silent node has since been declared dead, only a new scan finds the chunks that are
        // now under-replicated or lost.
        let map = probe.map()?;
        if report.silent.iter().all(|(node, _)| map.is_live(*node)) {
            break;
        }
        report = run_once(probe, timeout)?;
    }
    Ok(report)
}

fn run_once(probe: &mut impl Probe, timeout: Duration) -> Result<Report, Status> {
    let mut run =
        Checker { probe, report: Report::default(), applied: 0, findings: OpenFindings::default() };
    run.scan_tables()?;
    run.check_nodes()?;
    run.wait_for_repair(timeout)?;
    run.find_lost_files()?;
    run.find_garbage()?;
    Ok(run.report)
}

/// Findings that repair may still resolve.
#[derive(Debug, Default)]
struct OpenFindings {
    missing: BTreeMap<NodeId, Vec<Upload>>,
    unreferenced: BTreeMap<NodeId, Vec<Upload>>,
    under_replicated: BTreeSet<ChunkHash>,
    unreadable: BTreeSet<ChunkHash>,
}

impl OpenFindings {
    fn missing(&self) -> usize {
        self.missing.values().map(Vec::len).sum()
    }

    fn unreferenced(&self) -> usize {
        self.unreferenced.values().map(Vec::len).sum()
    }

    /// Number of findings that repair is expected to resolve.
    fn count(&self) -> usize {
        self.missing() + self.unreferenced() + self.under_replicated.len()
    }
}

struct Checker<'p, P> {
    probe: &'p mut P,
    report: Report,
    /// The log index at the end of the scan. Nodes must have applied it before they reply.
    applied: u64,
    findings: OpenFindings,
}

impl<P: Probe> Checker<'_, P> {
    fn query_leader(&mut self, check: Check) -> Result<Checked, Status> {
        self.probe.check(None, check)
    }

    /// Scans the namespace, and rescans for records whose counts were inconclusive.
    fn scan_tables(&mut self) -> Result<(), Status> {
        let mut only: Option<Undecided> = None;
        for scan in 0..SCANS_MAX {
            // Every scan finds the same errors again, so take the maximum instead of the sum.
            let more_before = std::mem::take(&mut self.report.flaws_more);
            let result = self.scan_once(only.take(), scan == 0)?;
            for counts in &result.inodes {
                self.report.add_error(format!("inode {}", counts.ino.0), describe_counts(counts));
            }
            for (hash, difference) in &result.chunks {
                let what = format!("{difference:+} references compared with the stored count");
                self.report.add_error(format!("chunk {hash}"), what);
            }
            if let Some((expected, found)) = result.sums {
                self.report
                    .add_error("sums of all records".into(), describe_totals(&expected, &found));
            }
            self.report.flaws_more = self.report.flaws_more.max(more_before);
            self.report.sums_compared |= result.unchanged;
            self.report.uncounted = result.undecided.len() as u64;
            // If only the totals remain unverified, rescan just once.
            if result.undecided.is_empty() && (self.report.sums_compared || scan > 0) {
                break;
            }
            only = Some(result.undecided);
        }
        Ok(())
    }

    /// Runs one scan, restricted to `only` if given. The first scan also fills in the report's
    /// totals.
    fn scan_once(&mut self, only: Option<Undecided>, first: bool) -> Result<ScanResult, Status> {
        let mut ledger = Ledger::new(only);
        let mut after = None;
        loop {
            let Checked::Tables(slice) = self.query_leader(Check::Tables { after })? else {
                return Err(Status::Malformed);
            };
            ledger.add(&slice);
            self.applied = self.applied.max(slice.applied);
            for flaw in &slice.flaws {
                self.report.add_error(describe(&flaw.at), flaw.rule.violation_message().into());
            }
            if first {
                self.report.inodes += slice.inodes;
                self.report.orphans += slice.orphans;
                self.report.names += slice.names;
                self.report.chunks += slice.chunks;
                let remaining = ITEMS_MAX.saturating_sub(
                    self.findings.under_replicated.len() + self.findings.unreadable.len(),
                );
                self.findings.under_replicated.extend(slice.weak.iter().take(remaining));
                self.findings.unreadable.extend(slice.unreadable.iter().take(remaining));
            }
            match slice.next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
        // The stamp of an inode changes whenever the inode does.
        let mut stamps = BTreeMap::new();
        for inos in ledger.unbalanced_inodes().chunks(COMMAND_VISITS_MAX) {
            let Checked::Stamps(found) =
                self.query_leader(Check::Stamps { inos: inos.to_vec() })?
            else {
                return Err(Status::Malformed);
            };
            stamps.extend(inos.iter().copied().zip(found));
        }
        // Chunks whose references have not changed since the scan began.
        let mut untouched = BTreeSet::new();
        let since = ledger.start_index();
        for hashes in ledger.unbalanced_chunks().chunks(COMMAND_VISITS_MAX) {
            let check = Check::Untouched { since, hashes: hashes.to_vec() };
            let Checked::Untouched(found) = self.query_leader(check)? else {
                return Err(Status::Malformed);
            };
            untouched.extend(found);
        }
        Ok(ledger.evaluate(&stamps, &untouched))
    }

    /// Compares the namespace records with the contents of every live node.
    fn check_nodes(&mut self) -> Result<(), Status> {
        let map = self.probe.map()?;
        let nodes: Vec<NodeId> =
            map.members.iter().map(|member| member.id).filter(|&node| map.is_live(node)).collect();
        for node in nodes {
            self.report.nodes += 1;
            let checked = self.compare_records(node)?.and_then(|()| self.compare_uploads(node));
            if let Err(status) = checked {
                self.on_node_failure(node, status);
            }
        }
        self.report.missing = self.findings.missing() as u64;
        Ok(())
    }

    fn on_node_failure(&mut self, node: NodeId, status: Status) {
        self.findings.missing.remove(&node);
        self.findings.unreferenced.remove(&node);
        if !self.report.silent.iter().any(|(silent, _)| *silent == node) {
            self.report.silent.push((node, status));
        }
    }

    /// Finds recorded replicas that are missing from the node. The outer `Result` fails if a
    /// request to the leader fails, and the inner one if a request to the node fails.
    fn compare_records(&mut self, node: NodeId) -> Result<Result<(), Status>, Status> {
        let applied_min = self.applied;
        let mut after = None;
        loop {
            let checked = self.probe.check(Some(node), Check::Missing { applied_min, after });
            let (visited, missing, next) = match checked {
                Ok(Checked::Missing { visited, missing, next }) => (visited, missing, next),
                Ok(_) => return Ok(Err(Status::Malformed)),
                Err(status) => return Ok(Err(status)),
            };
            self.report.copies += visited;
            if !missing.is_empty() {
                // The node may lag behind the log, so confirm that the leader still records these
                // replicas on it.
                let missing = self.recorded(node, missing)?;
                let remaining = ITEMS_MAX.saturating_sub(self.findings.missing());
                self.findings
                    .missing
                    .entry(node)
                    .or_default()
                    .extend(missing.into_iter().take(remaining));
            }
            match next {
                Some(next) => after = Some(next),
                None => return Ok(Ok(())),
            }
        }
    }

    /// Returns which of these uploads the node holds according to the leader's records.
    fn recorded(&mut self, node: NodeId, items: Vec<Upload>) -> Result<Vec<Upload>, Status> {
        if items.is_empty() {
            return Ok(items);
        }
        match self.query_leader(Check::Recorded { node, items })? {
            Checked::Items(items) => Ok(items),
            _ => Err(Status::Malformed),
        }
    }

    /// Finds unreferenced uploads on the node and triggers their deletion. Fails if the node does
    /// not respond.
    fn compare_uploads(&mut self, node: NodeId) -> Result<(), Status> {
        let applied_min = self.applied;
        let mut after = None;
        loop {
            let checked =
                self.probe.check(Some(node), Check::Unreferenced { applied_min, after })?;
            let Checked::Unreferenced { visited, pending, unreferenced, next } = checked else {
                return Err(Status::Malformed);
            };
            self.report.uploads += visited;
            self.report.pending += pending;
            if !unreferenced.is_empty() {
                let remaining = ITEMS_MAX.saturating_sub(self.findings.unreferenced());
                self.findings
                    .unreferenced
                    .entry(node)
                    .or_default()
                    .extend(unreferenced.into_iter().take(remaining));
            }
            match next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
        if self.findings.unreferenced.contains_key(&node) {
            // In an audit, the node asks the leader which of its uploads are still needed, and
            // deletes the others.
            self.probe.check(Some(node), Check::Audit)?;
        }
        Ok(())
    }

    /// Checks the open findings again until they are resolved, or until repair has made no progress
    /// for `timeout`.
    fn wait_for_repair(&mut self, timeout: Duration) -> Result<(), Status> {
        let mut lowest_count = usize::MAX;
        let mut without_progress = Duration::ZERO;
        let mut elapsed = Duration::ZERO;
        loop {
            self.report_missing()?;
            self.recheck_unreferenced()?;
            self.recheck_holders()?;
            self.report.weak = self.report.weak.max(self.findings.under_replicated.len() as u64);
            let count = self.findings.count();
            if count < lowest_count {
                lowest_count = count;
                without_progress = Duration::ZERO;
            }
            if elapsed <= FSCK_GARBAGE_AFTER {
                // Uploads that disappear within the grace period were already being deleted, and
                // are not reported.
                self.report.unreferenced = self.findings.unreferenced() as u64;
            }
            if count == 0 || without_progress >= timeout {
                break;
            }
            self.probe.pause(PROGRESS_POLL_INTERVAL);
            without_progress += PROGRESS_POLL_INTERVAL;
            elapsed += PROGRESS_POLL_INTERVAL;
        }
        self.report.missing_left = self.findings.missing() as u64;
        self.report.unreferenced_left = self.findings.unreferenced() as u64;
        self.report.weak_left = self.findings.under_replicated.len() as u64;
        self.report.unreadable_chunks = self.findings.unreadable.len() as u64;
        Ok(())
    }

    /// Has the nodes report their missing replicas. Each stays an open finding until the leader has
    /// recorded the loss.
    fn report_missing(&mut self) -> Result<(), Status> {
        for (node, items) in std::mem::take(&mut self.findings.missing) {
            // These chunks become under-replicated once the leader records the loss.
            self.findings.under_replicated.extend(items.iter().map(|(hash, _)| *hash));
            let mut left = Vec::new();
            for part in items.chunks(COMMAND_VISITS_MAX) {
                match self.probe.check(Some(node), Check::ReportMissing { items: part.to_vec() }) {
                    Ok(Checked::Items(absent)) => left.extend(self.recorded(node, absent)?),
                    Ok(_) => return Err(Status::Malformed),
                    Err(status) => {
                        self.on_node_failure(node, status);
                        break;
                    }
                }
            }
            if !left.is_empty() {
                self.findings.missing.insert(node, left);
            }
        }
        Ok(())
    }

    fn recheck_unreferenced(&mut self) -> Result<(), Status> {
        for (node, items) in std::mem::take(&mut self.findings.unreferenced) {
            let mut left = Vec::new();
            for part in items.chunks(COMMAND_VISITS_MAX) {
                match self
                    .probe
                    .check(Some(node), Check::StillUnreferenced { items: part.to_vec() })
                {
                    Ok(Checked::Items(items)) => left.extend(items),
                    Ok(_) => return Err(Status::Malformed),
                    Err(status) => {
                        self.on_node_failure(node, status);
                        break;
                    }
                }
            }
            if !left.is_empty() {
                self.findings.unreferenced.insert(node, left);
            }
        }
        Ok(())
    }

    fn recheck_holders(&mut self) -> Result<(), Status> {
        let hashes: Vec<ChunkHash> = std::mem::take(&mut self.findings.under_replicated)
            .union(&std::mem::take(&mut self.findings.unreadable))
            .copied()
            .collect();
        for part in hashes.chunks(COMMAND_VISITS_MAX) {
            let Checked::Weak { weak, unreadable } =
                self.query_leader(Check::Weak { hashes: part.to_vec() })?
            else {
                return Err(Status::Malformed);
            };
            self.findings.under_replicated.extend(weak);
            self.findings.unreadable.extend(unreadable);
        }
        Ok(())
    }

    /// Lists the files with data that has no live replica. Rescans all files, because earlier
    /// findings may have been deleted or repaired.
    fn find_lost_files(&mut self) -> Result<(), Status> {
        // Data can be lost even if all recorded chunks are readable: one of the reported errors may
        // be an extent whose chunk has no record.
        if self.report.unreadable_chunks == 0 && self.report.flaws.is_empty() {
            return Ok(());
        }
        let mut inos = BTreeSet::new();
        let mut after = None;
        loop {
            let Checked::Unreadable { inos: found, next } =
                self.query_leader(Check::Unreadable { after })?
            else {
                return Err(Status::Malformed);
            };
            let remaining = ITEMS_MAX.saturating_sub(inos.len());
            inos.extend(found.into_iter().take(remaining));
            match next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
        let inos: Vec<InodeId> = inos.into_iter().collect();
        for part in inos.chunks(COMMAND_VISITS_MAX) {
            self.resolve_paths(part)?;
        }
        self.report.lost_files.sort();
        Ok(())
    }

    /// Reports the deleted files and directories whose space the leader fails to reclaim.
    fn find_garbage(&mut self) -> Result<(), Status> {
        let count = self.probe.status()?.map_or(0, |status| status.findings.leaked_inodes);
        if count > 0 {
            let what = format!(
                "{count} or more deleted files or directories are not being freed; see `dfs status`"
            );
            self.report.add_error(GARBAGE.into(), what);
        }
        Ok(())
    }

    /// Adds the paths of the wanted files to the report.
    fn resolve_paths(&mut self, wanted: &[InodeId]) -> Result<(), Status> {
        let visible = |after| Check::VisibleNames { after, wanted: wanted.to_vec() };
        let entries = paths::scan_names(|check| self.query_leader(check), visible)?;
        let max = ITEMS_MAX - self.report.lost_files.len();
        let (paths, unlinked) = paths::resolve(&entries, wanted, max);
        self.report.lost_files.extend(paths);
        self.report.lost_orphans += unlinked as u64;
        Ok(())
    }
}

/// Describes count mismatches. `+1 names` means one more link than the inode records.
fn describe_counts(inode: &InodeCounts) -> String {
    let counts = [
        (inode.names, "names"),
        (inode.entries, "entries"),
        (inode.subdirectories, "subdirectories"),
        (inode.blocks, "blocks of 512 bytes"),
        (inode.quota_names, "names in its quota"),
        (inode.quota_blocks, "blocks of 512 bytes in its quota"),
    ];
    let wrong = counts
        .iter()
        .filter(|(count, _)| *count != 0)
        .map(|(count, what)| format!("{count:+} {what}"));
    format!("{} compared with the stored count", wrong.collect::<Vec<_>>().join(", "))
}

fn describe_totals(expected: &Sums, found: &Sums) -> String {
    format!("the leader's totals are {expected:?}, but the records add up to {found:?}")
}

/// Names a record for the report.
fn describe(position: &Position) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match position {
        Position::Inode(ino) => format!("inode {}", ino.0),
        Position::Entry(directory, name) => {
            format!("name {:?} in directory {}", text(name), directory.0)
        }
        Position::Slot(ino, index) => format!("slot {index} of inode {}", ino.0),
        Position::Chunk(hash) => format!("chunk {hash}"),
        Position::Session(id) => format!("session {id}"),
        Position::Outcome(id, number) => format!("request {number} of session {id}"),
        Position::Writer(ino) => format!("writer of inode {}", ino.0),
        Position::Locks(ino) => format!("locks of inode {}", ino.0),
        Position::Xattr(ino, name) => format!("attribute {:?} of inode {}", text(name), ino.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::map::{Member, MemberState};
    use crate::types::{SessionId, UploadId};
    use crate::wire::fsck::{Flaw as FoundFlaw, Rule, TablesSlice};

    const UNLISTED: u64 = 7;

    /// A constantly changing namespace with more errors than a report can list.
    struct Inconsistent {
        applied: u64,
    }

    impl Probe for Inconsistent {
        fn map(&mut self) -> Result<ClusterMap, Status> {
            Ok(ClusterMap::default())
        }

        fn check(&mut self, _node: Option<NodeId>, check: Check) -> Result<Checked, Status> {
            let Check::Tables { after } = check else { return Err(Status::NotSupported) };
            self.applied += 1;
            let mut slice = TablesSlice { applied: self.applied, ..TablesSlice::default() };
            if after.is_none() {
                let at = |ino| Position::Inode(InodeId(ino));
                let flaw = |ino| FoundFlaw { at: at(ino), rule: Rule::NumberWasAssigned };
                slice.flaws = (0..FLAWS_MAX as u64 + UNLISTED).map(flaw).collect();
                slice.next = Some(at(0));
            }
            Ok(Checked::Tables(Box::new(slice)))
        }

        fn pause(&mut self, _length: Duration) {}
    }

    #[test]
    fn rescans_do_not_duplicate_errors() {
        let mut probe = Inconsistent { applied: 0 };
        let report = Report::default();
        let mut run =
            Checker { probe: &mut probe, report, applied: 0, findings: OpenFindings::default() };
        run.scan_tables().unwrap();
        assert_eq!((run.report.flaws.len(), run.report.flaws_more), (FLAWS_MAX, UNLISTED));
        assert_eq!(run.applied, 4, "fsck must scan twice, with two requests per scan");
    }

    /// A cluster with an unreachable leader and one node that is missing a replica.
    struct Leaderless;

    impl Probe for Leaderless {
        fn map(&mut self) -> Result<ClusterMap, Status> {
            let id = NodeId(1);
            let address = "n:1".parse().unwrap();
            let zone = String::new();
            let member = Member { id, address, memory: 1, zone, state: MemberState::Live };
            Ok(ClusterMap { members: vec![member], ..ClusterMap::default() })
        }

        fn check(&mut self, node: Option<NodeId>, _check: Check) -> Result<Checked, Status> {
            node.ok_or(Status::Unavailable)?;
            let upload_id = UploadId { session: SessionId(1), counter: 1 };
            let missing = vec![(ChunkHash([1; 32]), upload_id)];
            Ok(Checked::Missing { visited: 1, missing, next: None })
        }

        fn pause(&mut self, _length: Duration) {}
    }

    #[test]
    fn leader_failure_is_not_blamed_on_node() {
        let mut probe = Leaderless;
        let report = Report::default();
        let mut run =
            Checker { probe: &mut probe, report, applied: 0, findings: OpenFindings::default() };
        assert_eq!(run.check_nodes(), Err(Status::Unavailable));
        assert!(run.report.silent.is_empty());
    }

    /// A cluster whose only node dies after the namespace scan, with the only replica of a chunk.
    struct Dying {
        is_dead: bool,
    }

    impl Probe for Dying {
        fn map(&mut self) -> Result<ClusterMap, Status> {
            if self.is_dead { Ok(ClusterMap::default()) } else { Leaderless.map() }
        }

        fn check(&mut self, _node: Option<NodeId>, check: Check) -> Result<Checked, Status> {
            let unreadable = Vec::from_iter(self.is_dead.then_some(ChunkHash([1; 32])));
            match check {
                Check::Tables { .. } => Ok(Checked::Tables(Box::new(TablesSlice {
                    unreadable,
                    ..TablesSlice::default()
                }))),
                Check::Weak { .. } => Ok(Checked::Weak { weak: Vec::new(), unreadable }),
                Check::Unreadable { .. } => {
                    Ok(Checked::Unreadable { inos: Vec::new(), next: None })
                }
                _ => {
                    self.is_dead = true;
                    Err(Status::TimedOut)
                }
            }
        }

        fn pause(&mut self, _length: Duration) {}
    }

    #[test]
    fn node_that_dies_during_the_check_does_not_count_as_intact() {
        let report = run(&mut Dying { is_dead: false }, Duration::ZERO).unwrap();
        assert_eq!((report.unreadable_chunks, report.silent), (1, Vec::new()));
    }
}
