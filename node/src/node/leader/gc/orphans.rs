//! Garbage collection of orphans (unlinked inodes) and of data beyond the end of truncated files.
//!
//! An unlinked file must survive until its last close on any machine. It stays in the namespace
//! until the leader sees that it is open nowhere, and is then freed incrementally. The decision
//! depends only on current state, so retries take the same path as the first attempt.
//!
//! A new leader frees no file from earlier terms until all sessions have *reclaimed* their open
//! files by reporting them. Nor does the leader free a file whose creator may still be waiting for
//! the reply. If a create-and-open call is abandoned, its client cancels the create in the
//! background and closes the file if it exists.
//!
//! A removed subtree is also unlinked incrementally. Before each batch, delegations on its inodes
//! are recalled, which makes sessions report the files they have open.
//!
//! Space can be freed late. If a client dies together with the leader, files that existed then keep
//! their space for up to ten minutes after deletion (less when space is short). Deleted files that
//! a killed mount had cached keep their space for up to a minute.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Op, Patch, Source, WriteAt, WriteIf};

use super::partitioned::PartitionedSessions;
use crate::namespace::{Command, LastInodes, Namespace, WorkItem};
use crate::node::io::Io;
use crate::node::leader::clients::open_files::OpenFiles;
use crate::node::leader::coherence::caching::Caching;
use crate::node::leader::coherence::lock_set;
use crate::node::leader::coherence::recalls::OpId;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// Maximum number of inodes in a grace period. Inodes beyond the limit are freed as soon as they
/// are closed.
const GRACES_MAX: usize = 16_384;
/// How often the leader checks whether the files that keep removed forks allocated are still open.
const OPEN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of unlinked or truncated files freed per command.
const FREED_MAX: usize = 256;
/// Maximum number of orphans scanned per round. The next round continues after them.
const VISITS_MAX: usize = limits::COMMAND_VISITS_MAX;
/// Maximum number of directory entries per round whose delegations are checked and recalled.
const RECALL_VISITS_MAX: usize = 8 * VISITS_MAX;
/// Rounds follow each other immediately while there is garbage. If there are more grace periods
/// than a round may visit, they are checked only at this interval.
const GRACE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Freeing pauses while this many bytes of old records are kept for a Raft snapshot that is being
/// sent. They take more memory than freeing them returns.
const KEPT_FOR_SNAPSHOT_BYTES_MAX: u64 = 4 << 20;

/// A generous estimate of the space that freeing a small file returns.
const SMALL_FILE_CHARGE: usize = 8 * limits::INLINE_KEPT_BYTES_MAX;

/// Decides when orphans and truncated data are freed.
#[derive(Debug, Default)]
pub(crate) struct Orphans {
    /// Grace periods of recently unlinked inodes: a client that already looked up such an inode may
    /// still open it.
    grace_until: BTreeMap<InodeId, Time>,
    partitioned: PartitionedSessions,
    /// Scan cursor: the last inode visited, or `None` at the start.
    position: Option<InodeId>,
    /// The highest inode numbers that were in use when this term began. An inode with a higher
    /// number was created in this term. `None` until all entries of earlier terms are applied.
    inodes_before_term: Option<LastInodes>,
    /// Inodes that operations of earlier terms created or found, with those operations. If the
    /// reply was lost, the client learns that it has the inode open only when it retries. Bounded
    /// by the number of cached results at the start of this term.
    opened_by: BTreeSet<(InodeId, OpId)>,
    /// The hard-linked files in each directory of the latest `Command::Reap`. A client may cache
    /// their old link counts while that command is in the log, so the files' delegations are
    /// recalled again once the command is applied.
    losing_links: Vec<(InodeId, Vec<InodeId>)>,
    /// When [`Self::recall_open_shared_files`] runs next.
    next_open_check: Time,
    next_grace_check: Time,
    /// Whether the responsive sessions have had time to reclaim.
    are_earlier_leases_expired: bool,
}

impl Orphans {
    /// Called when the inode loses its last link. Returns whether the inode qualifies for a grace
    /// period. If it does not, the caller should start a task round to free the inode.
    pub(crate) fn on_orphaned(&mut self, now: Time, namespace: &Namespace, ino: InodeId) -> bool {
        let has_grace_period = has_space(namespace) || is_small(namespace, ino);
        if has_grace_period && self.grace_until.len() < GRACES_MAX {
            self.grace_until.insert(ino, now + limits::REAP_GRACE);
        }
        has_grace_period
    }

    /// Lets the inode be freed as soon as it is closed.
    pub(crate) fn cancel_grace(&mut self, ino: InodeId) {
        self.grace_until.remove(&ino);
    }

    /// Whether an operation of an earlier term may have opened the inode without its client knowing
    /// yet. That is possible as long as the namespace still caches the operation's result for
    /// retries.
    fn is_unanswered(&self, namespace: &Namespace, ino: InodeId) -> bool {
        let first = (ino, OpId::MIN);
        let mut operations = self.opened_by.range(first..).take_while(|(key, _)| *key == ino);
        operations.any(|(_, id)| namespace.outcome(id.session, id.number).is_some())
    }

    /// Returns a batch of orphans that are open nowhere. Checks the recently closed inodes, then
    /// continues the scan.
    ///
    /// Until all sessions have reclaimed, only inodes created in this term qualify, because this
    /// leader has seen all their opens. Older inodes may have to wait until a killed session is
    /// evicted. New inodes cannot wait that long. A mount that creates and removes a file keeps the
    /// write delegation until the file is freed, and would soon reach its delegation limit.
    fn find_unused(
        &mut self,
        namespace: &Namespace,
        caching: &Caching,
        open_files: &mut OpenFiles,
    ) -> Vec<InodeId> {
        let mut candidates = open_files.take_closed();
        candidates.retain(|&ino| namespace.is_orphan(ino));
        let next: Vec<InodeId> = namespace.orphans_after(self.position).take(VISITS_MAX).collect();
        let last = next.last().copied().filter(|_| next.len() == VISITS_MAX);
        candidates.extend(next);
        let is_unused = self.unused(namespace, caching, open_files);
        let unused: Vec<InodeId> =
            candidates.into_iter().filter(is_unused).take(FREED_MAX).collect();
        if unused.len() < FREED_MAX {
            self.position = last;
        }
        unused
    }

    /// Returns a predicate for whether an orphan may be freed.
    fn unused<'a>(
        &'a self,
        namespace: &'a Namespace,
        caching: &'a Caching,
        open_files: &'a OpenFiles,
    ) -> impl Fn(&InodeId) -> bool {
        // Do not wait for a dead session that cannot be evicted because its eviction causes a panic
        // and is quarantined. It will never reclaim.
        let all_reclaimed = namespace.sessions().all(|(session, _)| {
            open_files.has_reclaimed(session)
                || namespace.quarantine.blocks(WorkItem::Evict(session))
        });
        move |&ino| {
            let is_new = self.inodes_before_term.as_ref().is_some_and(|last| last.precede(ino));
            let fills_quota =
                || namespace.quota_of_removed(ino).is_some() && !is_small(namespace, ino);
            // No name has ever led other sessions to a staged file.
            let is_abandoned = self.are_earlier_leases_expired
                && namespace
                    .staged_by(ino)
                    .is_some_and(|writer| namespace.session(writer).is_none());
            (all_reclaimed || is_new || is_abandoned)
                && !is_any_open(namespace, open_files, ino)
                && (!self.grace_until.contains_key(&ino) || fills_quota())
                && (is_abandoned
                    || !self.partitioned.may_have_open(namespace, &caching.delegations, ino))
                && !caching.is_being_recalled(ino)
                && !self.is_unanswered(namespace, ino)
                && !namespace.quarantine.blocks(WorkItem::Reap(ino))
        }
    }

    /// Whether an orphan is about to be freed from a quota that the operation is charged to. Small
    /// files count only if the operation may then fit. Otherwise, lock file churn would delay every
    /// `EDQUOT` until the deadline.
    pub(crate) fn will_free_quota(
        &self,
        namespace: &Namespace,
        caching: &Caching,
        open_files: &OpenFiles,
        op: &Op,
    ) -> bool {
        let quotas = lock_set::charged_quotas(namespace, op);
        let is_unused = self.unused(namespace, caching, open_files);
        let charged = quotas.iter().flat_map(|quota| namespace.charged_orphans(*quota));
        let closed =
            Vec::from_iter(charged.filter(|ino| !open_files.is_open(*ino)).take(VISITS_MAX));

        let blocks_left = quotas.iter().map(|quota| namespace.quota_blocks_left(*quota)).min();
        let mut missing = match closed.len() {
            VISITS_MAX => 0, // The orphans that are not visited may free enough.
            _ => missing_blocks(namespace, op, blocks_left.unwrap_or(0)),
        };
        closed
            .into_iter()
            .chain(quotas.iter().flat_map(|quota| namespace.orphans_with_snapshots(*quota)))
            .filter(|ino| is_unused(ino) || self.grace_until.contains_key(ino))
            .any(|ino| {
                missing = missing.saturating_sub(namespace.counted_blocks(ino));
                missing == 0 || namespace.refers_to_inodes(ino) || !is_small(namespace, ino)
            })
    }

    /// Makes clients report closes in removed forks. A shared file keeps its link count there, so
    /// its client sees no reason to report the close before it returns the delegation.
    fn recall_open_shared_files(
        &mut self,
        now: Time,
        namespace: &Namespace,
        caching: &mut Caching,
        open_files: &OpenFiles,
    ) {
        let cached: BTreeSet<InodeId> = namespace
            .orphans_after(self.position)
            .take(VISITS_MAX)
            .filter_map(|ino| namespace.shared_inode_range(ino))
            .flat_map(|shared| open_files.open_between(shared).take(VISITS_MAX))
            .filter(|ino| caching.delegations.sessions_with(*ino).next().is_some())
            .take(VISITS_MAX)
            .collect();
        self.next_open_check = now + OPEN_CHECK_INTERVAL;
        for ino in cached {
            caching.recall_removed(now, ino, None);
        }
    }

    /// Ends the grace periods that are over, or whose space is needed.
    fn expire_graces(&mut self, now: Time, namespace: &Namespace) {
        if self.grace_until.len() > VISITS_MAX && now < self.next_grace_check {
            return;
        }
        self.next_grace_check = now + GRACE_CHECK_INTERVAL;
        let has_space = has_space(namespace);
        self.grace_until
            .retain(|&ino, until| now < *until && (has_space || is_small(namespace, ino)));
    }

    /// Called periodically. Proposes to free a bounded batch of garbage.
    pub(crate) fn advance(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        caching: &mut Caching,
        open_files: &mut OpenFiles,
    ) {
        let namespace = &metadata.namespace;
        self.expire_graces(io.now, namespace);
        self.partitioned.update(io, namespace, caching, has_space(namespace));
        self.are_earlier_leases_expired = caching.leases.are_earlier_expired(io.now);
        if self.inodes_before_term.is_none()
            && metadata.leader_term().is_some_and(|term| metadata.applied_term >= term)
        {
            self.inodes_before_term = Some(namespace.last_inodes());
            let entries = namespace.remembered_entries().into_iter();
            self.opened_by =
                entries.map(|(ino, (session, number))| (ino, OpId { session, number })).collect();
        }
        if io.now >= self.next_open_check {
            self.recall_open_shared_files(io.now, namespace, caching, open_files);
        }
        // Open orphans count against their quota. Find those that were not charged at unlink time,
        // because the open was reported later or to an earlier leader.
        let scanned = namespace.orphans_after(self.position).take(VISITS_MAX);
        let uncharged: Vec<InodeId> =
            scanned.filter(|ino| needs_charge(namespace, open_files, *ino)).collect();
        // One command at a time: until it is applied, none of its inodes may be opened.
        let start = self.position;
        let mut unused = if open_files.is_freeing_any()
            || namespace.bytes_kept_for_snapshot() >= KEPT_FOR_SNAPSHOT_BYTES_MAX
        {
            Vec::new()
        } else {
            for (directory, files) in self.losing_links.drain(..) {
                caching.recall_all(io.now, namespace, directory, files);
            }
            caching.reaping.expire(io.now, namespace);
            self.find_unused(namespace, caching, open_files)
        };
        let mut last_of_full_batch = unused.get(FREED_MAX - 1).copied();
        // `Reap` removes at most `VISITS_MAX` directory entries, visiting the inodes in list order.
        // A directory that is still waiting for recalls is skipped, and uses none of the budget.
        let mut budget = VISITS_MAX;
        let mut visited = 0;
        unused.retain(|&ino| {
            if visited >= RECALL_VISITS_MAX {
                return false;
            }
            let children = namespace.first_children(ino, budget.max(1));
            let entries = children.len();
            visited += entries;
            if visited >= RECALL_VISITS_MAX {
                last_of_full_batch = Some(ino);
            }
            let mut linked = children.clone();
            linked.retain(|child| namespace.hard_link_count(*child).is_some());
            let is_empty = entries == 0 && !namespace.has_entries(ino);
            let is_ready =
                is_empty || budget > 0 && !caching.recall_all(io.now, namespace, ino, children);
            budget -= if is_ready { entries } else { 0 };
            if is_ready && !linked.is_empty() {
                self.losing_links.push((ino, linked));
            }
            is_ready
        });
        if unused.is_empty() && last_of_full_batch.is_some() {
            // The whole batch is waiting for recalls. Move the cursor past it, so that it does not
            // block later inodes.
            self.position = last_of_full_batch;
        }
        // Grace periods and recalls end soon, so skip past them without waiting for the next
        // heartbeat. Files may stay open for hours, and scanning them constantly would be a waste.
        let is_in_grace = |last: InodeId| {
            let latest = self.grace_until.range(..=last).next_back();
            latest.is_some_and(|(ino, _)| Some(*ino) > start)
        };
        let is_skipping = unused.is_empty()
            && self.position > start
            && (last_of_full_batch.is_some() || self.position.is_some_and(is_in_grace));
        let truncated: Vec<InodeId> = trimmable(namespace).take(FREED_MAX).collect();
        if !unused.is_empty()
            && metadata.propose(io, Command::Reap { inos: unused.clone() }).is_ok()
        {
            open_files.begin_freeing(unused);
        }
        if is_skipping {
            metadata.tasks.run_round_at(io.now);
        }
        if !uncharged.is_empty() {
            let command = Command::ChargeOrphans(uncharged);
            metadata.propose_task(io, LeaderTask::ChargeOrphans, command);
        }
        if !truncated.is_empty() {
            metadata.propose_task(io, LeaderTask::Trim, Command::Trim { inos: truncated });
        }
    }

    /// Extends the grace periods by the time for which this process was paused, because no client
    /// could report an open meanwhile.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.grace_until.values_mut().for_each(|until| *until = *until + pause);
        self.partitioned.on_pause(pause);
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.grace_until.len() <= GRACES_MAX);
    }
}

/// A low estimate of the blocks that must be freed before a refused operation fits into its quota.
fn missing_blocks(namespace: &Namespace, op: &Op, blocks_left: u64) -> u64 {
    let growth = match op {
        Op::Write { ino, patches, .. } | Op::WriteIf(WriteIf { ino, patches, .. }) => {
            let size = namespace.attributes(*ino).map_or(0, |file| file.size);
            let allocated = size.max(namespace.counted_blocks(*ino) * 512);
            let beyond_end = |patch: &Patch| {
                let offset = if let WriteAt::Offset(offset) = patch.at { offset } else { size };
                patch.length.saturating_sub(allocated.saturating_sub(offset))
            };
            let data = patches.iter().filter(|patch| patch.source != Source::Hole);
            data.map(beyond_end).max().unwrap_or(0) / 512
        }
        Op::Allocate { ino, range, .. } => {
            (range.length / 512).saturating_sub(namespace.counted_blocks(*ino))
        }
        Op::Copy { .. } => 0,
        // Other operations may have reached the limit on the number of files instead.
        _ => return 0,
    };
    growth.saturating_sub(blocks_left).max(1)
}

/// Whether this is an open, unlinked file that its quota does not count yet.
pub(crate) fn needs_charge(namespace: &Namespace, open_files: &OpenFiles, ino: InodeId) -> bool {
    namespace.is_uncharged_orphan(ino) && open_files.is_open(ino)
}

/// The files whose truncated data can be freed.
fn trimmable(namespace: &Namespace) -> impl Iterator<Item = InodeId> {
    namespace.truncations_pending().filter(|&ino| !namespace.quarantine.blocks(WorkItem::Trim(ino)))
}

/// Whether the inode is open. For a fork (a copy-on-write copy of a directory), also checks the
/// inodes that it still shares with its source, because freeing the fork would invalidate their
/// inode numbers.
pub(crate) fn is_any_open(namespace: &Namespace, open_files: &OpenFiles, ino: InodeId) -> bool {
    open_files.is_open(ino)
        || namespace.shared_inode_range(ino).is_some_and(|all| open_files.is_any_open(all))
}

/// Whether enough space will soon be freed that a rejected client should retry. For a chunk write,
/// freeing a few small files is not enough. Otherwise, lock file churn in a full cluster would
/// delay every `ENOSPC` until the deadline.
pub(crate) fn expects_space(
    namespace: &Namespace,
    open_files: &OpenFiles,
    command: &Command,
) -> bool {
    let needed: usize = match command {
        Command::Request {
            op: Op::Write { chunks, .. } | Op::WriteIf(WriteIf { chunks, .. }),
            ..
        } => chunks.iter().map(|chunk| chunk.length as usize).sum(),
        _ => 0,
    };
    let enough_small_files = (needed / SMALL_FILE_CHARGE).min(VISITS_MAX);
    let is_freeable = |&ino: &InodeId| !namespace.quarantine.blocks(WorkItem::Reap(ino));
    let orphans = namespace.orphans().filter(is_freeable);
    let closed = orphans.filter(|ino| !is_any_open(namespace, open_files, *ino));
    trimmable(namespace).next().is_some()
        || closed.enumerate().any(|(earlier, ino)| {
            earlier >= enough_small_files
                || namespace.refers_to_inodes(ino)
                || namespace
                    .attributes(ino)
                    .is_ok_and(|file| file.blocks * 512 > SMALL_FILE_CHARGE as u64)
        })
}

/// Whether unlinked inodes may keep their space for a grace period. That space still counts as
/// used, so it could cause writes to be refused.
fn has_space(namespace: &Namespace) -> bool {
    namespace.space().used <= namespace.nominal_capacity() / 2
}

/// Whether the inode needs little more memory than its record. Such files get a grace period even
/// when space is short, because applications constantly open and unlink small lock files.
fn is_small(namespace: &Namespace, ino: InodeId) -> bool {
    namespace
        .attributes(ino)
        .is_ok_and(|attributes| attributes.size <= limits::INLINE_KEPT_BYTES_MAX as u64)
}
