//! Write-back caching: decides which writes are buffered, when they are committed, and which calls
//! wait for the commits.
//!
//! Committing every write(2) would make small writes slow, so a session with a write delegation
//! buffers them, like a local page cache. It holds that delegation on files it creates, and
//! requests it for files it writes repeatedly. The cost is that the last second of writes to open
//! files is lost if the client crashes.
//!
//! A write is buffered if the delegation's lease is valid, cluster space is reserved and memory is
//! available. If only memory is lacking and a commit of the file is in flight, the write waits for
//! that commit to free some. Otherwise it is written through, after the file's earlier buffered
//! writes. Write-throughs and `O_SYNC` writes are replicated and committed when they return.
//!
//! A buffered write is stamped with the current cluster time and its commit carries that time, so
//! `mtime` does not change at commit. The timestamp is never earlier than the file's last change,
//! and is later than anything this session has changed or seen.
//!
//! Dirty data is committed after one second, on `fsync` or `close`, on a recall, and at the end of
//! the session. Whole slots (1 MiB sections of a file) are uploaded as soon as there are four, and
//! a sequential writer's are committed sixteen at a time. Other operations that change, rename or
//! link a file wait until it is clean. Each file has at most one commit in flight, which keeps its
//! writes in order, but the next slots of a sequential writer are uploaded meanwhile. The last
//! commit of an idle file also returns its delegation.
//!
//! Commits run as internal calls. Short dirty ranges share a chunk, and many files share a request
//! (see [`commit_queue`]). A failed commit is retried. Data is lost only if the session or the
//! delegation is lost, or if a slot is at its extent limit and cannot be compacted because its data
//! is unreadable ([`Status::Damaged`]).

mod commit_queue;
mod credit;
pub(crate) mod dirty;
mod reservation;
mod unlinked;
mod waits;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId, Timestamp};
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{Op, OpReply, Query, QueryReply, RenameMode, WriteAt};
use dfs_proto::wire::quota::QuotaUsage;

use self::commit_queue::CommitQueue;
use self::credit::Credits;
use self::dirty::{CommitData, CommitScope, DirtyFiles, Segment};
use self::reservation::Reservation;
pub(crate) use self::reservation::ReserveOutcome;
use self::unlinked::{Dropped, Unlinked};
pub(crate) use self::waits::WaitPurpose;
use self::waits::Waits;
use crate::cluster::Cluster;
use crate::environment::Durability;
use crate::ids::CallId;
use crate::interface::{Call, Invalidation, Reply};
use crate::io::Timer;
use crate::metadata::dentries::Entry;
use crate::requests::RequestPurpose;

/// A pseudo-inode that stands for the journal in the set of files that a call waits for. The
/// journal holds the metadata changes that this client has made locally and not yet flushed.
pub(crate) const JOURNAL: InodeId = InodeId(0);

/// How a write is handled.
#[derive(Debug)]
pub(crate) enum WriteDecision {
    Buffered(OpReply),
    /// The write waits until the cluster has reserved space or granted quota credit.
    AwaitSpace,
    /// The write cannot be buffered right now: memory is full, or another call needs the file clean
    /// or is changing its attributes.
    Blocked,
    /// The write bypasses the buffer.
    WriteThrough,
}

/// The data and options for one writeback commit.
#[derive(Debug)]
pub(crate) struct Commit {
    /// Sorted by offset. No segment crosses a slot boundary.
    pub(crate) segments: Vec<Segment>,
    pub(crate) options: CommitOptions,
    /// Whether a call or a recall waits for this commit.
    pub(crate) awaited: bool,
}

/// Options for committing buffered data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommitOptions {
    /// The time of the last write. `None` if the application has set the timestamps since.
    pub(crate) written_at: Option<Timestamp>,
    pub(crate) kill_privileges: bool,
    /// The last part of the commit also returns the write delegation, if nothing is written
    /// meanwhile.
    pub(crate) returns_delegation: bool,
}

/// The writeback state of one session.
#[derive(Default)]
pub(crate) struct Writeback {
    pub(crate) dirty: DirtyFiles,
    pub(crate) waits: Waits,
    /// Writes that wait until the cluster has reserved space or granted quota credit.
    pub(crate) awaiting_space: BTreeSet<CallId>,
    reservation: Reservation,
    credits: Credits,
    /// Number of commits in progress.
    commits: usize,
    /// Commits whose chunks are uploaded, and which are waiting to be sent to the leader.
    pub(crate) commit_queue: CommitQueue,
    /// Files whose data is carried by a journal entry instead of a commit.
    in_journal: BTreeSet<InodeId>,
    unlinked: Unlinked,
    dropped: Dropped,
    /// Files that lost buffered data, until a `Sync` call reports the loss.
    lost: BTreeMap<InodeId, Status>,
    /// Flushes that will fail on completion, because a buffered change was lost meanwhile.
    failed_flushes: BTreeMap<CallId, Status>,
}

impl Writeback {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Writeback { dirty: DirtyFiles::new(bytes_max), ..Writeback::default() }
    }

    /// Overlays buffered writes and unflushed attribute changes on a reply.
    pub(crate) fn overlay_reply(&self, cluster: &Cluster, reply: &mut Reply) {
        let delegations = &cluster.cache.delegations;
        let overlay = |attributes: &mut Attributes| {
            let ino = attributes.ino;
            if let Some(attrs) = delegations.cached_attributes(ino)
                && attrs.version > attributes.version
                && delegations.holds_write(ino)
            {
                *attributes = *attrs;
            }
            self.dirty.overlay(attributes)
        };
        match reply {
            Reply::Query(QueryReply::Attributes(attributes)) => overlay(attributes),
            Reply::Op(replied) => replied.attributes_mut().iter_mut().for_each(overlay),
            Reply::Query(QueryReply::Space(space)) => {
                let dirty = self.dirty.bytes() as u64;
                space.used += dirty;
                space.capacity = space.capacity.max(space.used);
                space.available = space.available.saturating_sub(dirty);
            }
            Reply::Query(QueryReply::Directory { entries, .. }) => {
                entries.iter_mut().for_each(|entry| overlay(&mut entry.attributes))
            }
            _ => {}
        }
    }

    /// Number of commits in progress.
    pub(crate) fn commits(&self) -> usize {
        self.commits
    }

    // --- writes

    /// Buffers the write if possible, taking ownership of `bytes`. The data is copied if `bytes`
    /// shares its allocation.
    pub(crate) fn admit(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        at: WriteAt,
        bytes: &mut Bytes,
        kill_privileges: bool,
    ) -> WriteDecision {
        let now = cluster.now();
        let length = bytes.len();
        if !cluster.io.config.writeback
            || length == 0
            || length > limits::WRITEBACK_WRITE_BYTES_MAX
            || !cluster.has_write_delegation(ino)
        {
            return WriteDecision::WriteThrough;
        }
        // The attributes are needed for the size of the file and for the reply to the write.
        let attrs = cluster.attributes(ino);
        let Some(mut attributes) = attrs.filter(|_| !self.must_queue_write(ino)) else {
            return WriteDecision::Blocked;
        };
        self.dirty.overlay(&mut attributes);
        let offset = if let WriteAt::Offset(offset) = at { offset } else { attributes.size };
        let beyond = offset.saturating_add(length as u64) > limits::FILE_BYTES_MAX;
        if beyond {
            return WriteDecision::WriteThrough;
        }
        if !self.dirty.has_space(length) {
            return WriteDecision::Blocked;
        }
        let Some(written) = cluster.requests.cluster_now(now) else {
            return WriteDecision::WriteThrough;
        };
        // Only writes shorter than a page can fill a slot with extents.
        let compactions =
            if (length as u64) < PAGE_BYTES { self.dirty.compaction_charge() } else { 0 };
        let outcome = match self.reserve_write(cluster, dirty::charge(at, length), compactions) {
            ReserveOutcome::Reserved => {
                self.credits.spend_on_write(cluster, &self.dirty, &attributes, offset, length)
            }
            outcome => outcome,
        };
        match outcome {
            ReserveOutcome::Reserved => self.reservation.inherited = 0,
            ReserveOutcome::Requested => return WriteDecision::AwaitSpace,
            ReserveOutcome::Refused => return WriteDecision::WriteThrough,
        }
        // File times never go backward, even if another clock stamped the last change.
        let written = cluster.requests.journal.next_timestamp(written).max(attributes.ctime);
        let bytes = std::mem::take(bytes);
        cluster.policy.on_local_write(ino);
        self.dirty.write(now, ino, offset, bytes, written, kill_privileges);
        self.dirty.overlay(&mut attributes);
        if self.dirty.is_half_full() {
            self.dirty.commit_all_soon(now);
        }
        WriteDecision::Buffered(OpReply::Written { offset, attributes })
    }

    /// Whether the next write must queue behind the calls that wait for the file to become clean.
    /// Those may time out if the nodes are full, and a writeback of mapped pages would then lose
    /// its data.
    fn must_queue_write(&self, ino: InodeId) -> bool {
        self.waits.blocks_writes(ino) && !(self.reservation.inherited > 0 && self.lacks_space(ino))
    }

    /// Whether the file's last commit failed for lack of space.
    fn lacks_space(&self, ino: InodeId) -> bool {
        self.dirty.failure([ino].into_iter()) == Some(Status::NoSpace)
    }

    /// The file to commit before retrying a blocked write: the file itself, or another one to free
    /// memory.
    pub(crate) fn blocking_file(&self, ino: InodeId, length: usize) -> Option<(InodeId, u64)> {
        let is_full = !self.dirty.has_space(length);
        let same_file = (is_full || self.must_queue_write(ino)).then_some(ino);
        let newest = |ino| Some((ino, self.dirty.newest_write(ino)?));
        match same_file.and_then(newest) {
            None if is_full => self.dirty.first_committable().and_then(newest),
            found => found,
        }
    }

    /// Reserves space for a blocked write, so that it can wait for the buffer. Returns `Refused`
    /// unless the session has recently been writing through memory mappings.
    pub(crate) fn reserve_for_blocked_write(
        &mut self,
        cluster: &mut Cluster,
        at: WriteAt,
        length: usize,
    ) -> ReserveOutcome {
        match self.reservation.is_mapped {
            true => self.reserve_write(cluster, dirty::charge(at, length), 0),
            false => ReserveOutcome::Refused,
        }
    }

    /// Like [`Self::reserve`], but always succeeds if enough space was handed to this write by
    /// [`Self::free_mapped`]. Otherwise `extra` bytes must be reserved too.
    fn reserve_write(&mut self, cluster: &mut Cluster, charge: u64, extra: u64) -> ReserveOutcome {
        let outcome = self.reserve(cluster, charge + extra);
        if charge <= self.reservation.inherited { ReserveOutcome::Reserved } else { outcome }
    }

    /// Sets aside the space that a write inherited from [`Self::free_mapped`] while that write
    /// waits. Otherwise another call could take the space, and the mapped data would be lost.
    pub(crate) fn keep_space(&mut self, call: CallId, at: WriteAt, length: usize) {
        let inherited = std::mem::take(&mut self.reservation.inherited);
        if inherited > 0 {
            self.reservation.set_aside.insert(call, inherited.min(dirty::charge(at, length)));
        }
    }

    /// Ensures that `charge` bytes are reserved on top of what buffered writes and the journal
    /// need.
    pub(crate) fn reserve(&mut self, cluster: &mut Cluster, charge: u64) -> ReserveOutcome {
        let needed = self.charge(cluster) + charge;
        let (outcome, request) =
            self.reservation.reserve(cluster.now(), &cluster.io.shortage, needed);
        cluster.reserve(request);
        outcome
    }

    /// Requests more inode numbers before they run out. Returns whether a reservation request is in
    /// flight.
    pub(crate) fn request_inode_numbers(&mut self, cluster: &mut Cluster) -> bool {
        if cluster.inode_numbers_needed() > 0 {
            let request = self.reservation.repeat();
            cluster.reserve(request);
        }
        self.reservation.is_requested()
    }

    /// Upper bound on the space that all uncommitted changes need.
    fn charge(&self, cluster: &Cluster) -> u64 {
        self.dirty.charge() + cluster.requests.journal.charge() + self.reservation.charge()
    }

    /// Reserves space for another `bytes` of data written through memory mappings.
    pub(crate) fn reserve_mapped(&mut self, cluster: &mut Cluster, bytes: u64) -> ReserveOutcome {
        let outcome = self.reserve(cluster, reservation::mapped_charge(bytes));
        if outcome == ReserveOutcome::Reserved {
            self.reservation.mapped_bytes += bytes;
            self.reservation.is_mapped = true;
        }
        outcome
    }

    /// Releases space from [`Self::reserve_mapped`]. An immediately following write inherits the
    /// space.
    pub(crate) fn free_mapped(&mut self, bytes: u64) {
        let reservation = &mut self.reservation;
        reservation.mapped_bytes = reservation.mapped_bytes.saturating_sub(bytes);
        reservation.inherited = reservation::mapped_charge(bytes);
    }

    /// Whether the next write has a reservation, or may get one.
    pub(crate) fn may_have_space(&self, cluster: &Cluster) -> bool {
        !cluster.io.shortage.limits_reservations(cluster.now()) || self.reservation.inherited > 0
    }

    /// Deducts the `charge` of applied journal entries from the reservation.
    pub(crate) fn on_journal_applied(&mut self, charge: u64) {
        self.reservation.on_committed(charge);
    }

    /// Schedules the dirty data of an unlinked, closed file to be dropped, unless it is reopened
    /// first.
    pub(crate) fn drop_unlinked(&mut self, cluster: &Cluster, ino: InodeId) {
        if self.dirty.is_committing(ino) || self.must_become_clean(cluster, ino) {
            self.note_unlinked(&[ino]);
        } else {
            self.dirty.abandon(cluster.now(), ino);
        }
    }

    /// Handles the reply to a reservation request. Returns the calls that were waiting for it.
    pub(crate) fn on_reserved(
        &mut self,
        cluster: &mut Cluster,
        result: Result<Response, Status>,
    ) -> BTreeSet<CallId> {
        // No leader replied. Falling back to write-through would restart the calls' timeouts, so
        // retry here and let each call reach its own deadline.
        let is_unanswered = matches!(result, Err(Status::TimedOut | Status::Unavailable));
        if is_unanswered && !self.awaiting_space.is_empty() {
            cluster.reserve(self.reservation.requested());
            return BTreeSet::new();
        }
        let granted = match result {
            Ok(Response::OpReply { replied: OpReply::Reserved { bytes, block, .. }, .. }) => {
                cluster.requests.journal.add_inode_numbers(block);
                Some(bytes)
            }
            _ => None,
        };
        self.reservation.on_reply(cluster.now(), &mut cluster.io.shortage, granted);
        std::mem::take(&mut self.awaiting_space)
    }

    /// Called when the cluster is about to refuse another client's write for lack of space. Commits
    /// all dirty data and releases the surplus reservation. Committing helps because the data takes
    /// less space than was reserved for it.
    pub(crate) fn on_space_short(&mut self, cluster: &mut Cluster) {
        if self.reservation.on_short(cluster.now(), &mut cluster.io.shortage) {
            self.dirty.commit_all_soon(cluster.now());
            cluster.requests.journal.flush_now(cluster.now());
            self.return_space(cluster);
        }
    }

    /// Releases surplus reserved space if the cluster is short of it.
    pub(crate) fn return_space(&mut self, cluster: &mut Cluster) {
        let request =
            self.reservation.shrink(cluster.now(), &cluster.io.shortage, self.charge(cluster));
        cluster.reserve(request);
    }

    /// The files to commit before the call starts, each with the number of its newest write.
    pub(crate) fn dirty_before(&self, cluster: &Cluster, call: &Call) -> BTreeMap<InodeId, u64> {
        let mut inos: Vec<InodeId> = Vec::new();
        match call {
            Call::Query(Query::Xattr { ino, .. } | Query::Xattrs { ino })
            | Call::Allocate { ino, .. }
            | Call::Seek { ino, .. }
            | Call::Locate { ino, .. } => inos.push(*ino),
            // Wait for the commit that may have returned the delegation. Another session may have
            // changed the file since, so the dirty data must not be overlaid on the leader's reply.
            Call::Read { ino, .. } | Call::Query(Query::Attributes { ino })
                if cluster.write_state(*ino).may_be_gone() =>
            {
                inos.push(*ino)
            }
            Call::Copy { from, to, .. } => inos.extend([*from, *to]),
            // Directories and unknown names are handled in `calls/renames.rs`.
            Call::Op(Op::Rename { from_parent, from_name, to_parent, to_name, mode }) => {
                let exchanged = (*mode == RenameMode::Exchange).then_some((to_parent, to_name));
                for (parent, name) in [(from_parent, from_name)].into_iter().chain(exchanged) {
                    if let Entry::Present(ino) = cluster.cache.peek_entry(*parent, name) {
                        inos.push(ino);
                    }
                }
            }
            Call::Op(op) => inos.extend(op.footprint().changed),
            _ => {}
        }
        inos.into_iter().filter_map(|ino| Some((ino, self.dirty.newest_write(ino)?))).collect()
    }

    /// The files to commit before a write-through to `ino`, each with the number of its newest
    /// write. Normally only `ino` is committed. While the cluster is short of space, all dirty
    /// files are.
    pub(crate) fn files_before_write(
        &self,
        cluster: &Cluster,
        ino: InodeId,
    ) -> BTreeMap<InodeId, u64> {
        if cluster.io.shortage.limits_reservations(cluster.now()) {
            return self.dirty.newest_writes();
        }
        self.dirty.newest_write(ino).map(|last| (ino, last)).into_iter().collect()
    }

    // --- quota credit

    /// See [`Credits::announce`].
    pub(crate) fn announce_credit(&mut self, cluster: &mut Cluster, ino: InodeId) {
        self.credits.announce(cluster, &self.dirty, ino);
    }

    /// Spends quota credit on the journal entry that is about to be appended. Credit is the part of
    /// a quota that this session may use without asking the leader.
    pub(crate) fn spend_on_entry(
        &mut self,
        cluster: &mut Cluster,
        quota: InodeId,
        cost: QuotaUsage,
    ) -> ReserveOutcome {
        let outcome = self.credits.spend(cluster, &self.dirty, quota, cost);
        if matches!(outcome, ReserveOutcome::Reserved) {
            self.credits.note_journaled(quota, cluster.requests.journal.newest() + 1, cost);
        }
        outcome
    }

    /// Like [`Self::on_reserved`], for the reply to a credit request.
    pub(crate) fn on_credit(
        &mut self,
        cluster: &mut Cluster,
        quota: InodeId,
        result: Result<Response, Status>,
    ) -> BTreeSet<CallId> {
        let is_unanswered = matches!(result, Err(Status::TimedOut | Status::Unavailable));
        if is_unanswered && !self.awaiting_space.is_empty() {
            self.credits.retry(cluster, &self.dirty, quota);
            return BTreeSet::new();
        }
        self.credits.on_reply(cluster, &mut self.dirty, quota, result);
        std::mem::take(&mut self.awaiting_space)
    }

    // --- commits

    /// Returns the next file whose commit is due, if one more commit may start. Otherwise sets the
    /// timer for the next one.
    pub(crate) fn next_due(&mut self, cluster: &mut Cluster) -> Option<InodeId> {
        let io = &mut cluster.io;
        if !io.is_ready() {
            return None;
        }
        match self.dirty.first_due().filter(|_| self.commits < limits::WRITEBACK_COMMITS_MAX) {
            Some((at, ino)) if at <= io.now => return Some(ino),
            later => io.set_timer(later.map(|(at, _)| at), Timer::Writeback),
        }
        None
    }

    /// Whether enough whole slots of the file are dirty to commit them without delay.
    pub(crate) fn has_whole_slots(&self, ino: InodeId) -> bool {
        self.dirty.whole_slots(ino) >= limits::WRITEBACK_SLOTS
    }

    /// Until when the file's running commit may wait for a sequential writer's next slots.
    pub(crate) fn hold_deadline(&self, cluster: &Cluster, ino: InodeId) -> Option<Time> {
        let now = cluster.now();
        self.dirty.sequential_due(ino).filter(|due| {
            now < *due
                && !self.dirty.is_due(now, ino)
                // These slots could not join the commit, and have to wait for it.
                && !self.has_whole_slots(ino)
                && !self.dirty.is_half_full()
                && !cluster.io.shortage.limits_reservations(now)
                && !self.must_become_clean(cluster, ino)
        })
    }

    /// Returns a slot that must be read before the file is committed; see
    /// [`DirtyFiles::begin_fill`].
    pub(crate) fn begin_fill(&mut self, cluster: &Cluster, ino: InodeId) -> Option<u64> {
        let is_delegated = cluster.cache.delegations.holds_write(ino);
        // Skip this optimization while the delegation is being returned. During a recall the leader
        // counts only commits as progress, so slow reads could get the session evicted.
        if !is_delegated || cluster.write_state(ino).is_ending() {
            return None;
        }
        let slot = self.dirty.begin_fill(ino)?;
        self.commits += 1;
        Some(slot)
    }

    /// Handles the result of reading the slot at offset `start`.
    pub(crate) fn end_fill(&mut self, ino: InodeId, start: u64, committed: Option<&[u8]>) {
        self.commits -= 1;
        self.dirty.end_fill(ino, start, committed);
    }

    /// Takes the file's data for a commit. Returns `None` if there is none or a commit is already
    /// in progress.
    pub(crate) fn take_commit(
        &mut self,
        cluster: &Cluster,
        ino: InodeId,
        scope: CommitScope,
    ) -> Option<Commit> {
        // A streaming writer may never complete its older partial slots. They must still be
        // committed on time, because a rename may be waiting for them.
        let is_due = self.dirty.is_due(cluster.now(), ino);
        let scope = if is_due { CommitScope::All } else { scope };
        let taken = self.dirty.take(ino, scope)?;
        self.commits += 1;
        // Keep the delegation if a waiting call needs it. A commit that keeps the delegation is
        // also faster: it need not wait for the reply to the journal batch that creates the file.
        let is_idle = !self.waits.needs_delegation(ino)
            && (self.dirty.is_idle(cluster.now(), ino) || !cluster.open_inodes.is_open(ino));
        let options = CommitOptions {
            written_at: taken.written_at,
            kill_privileges: taken.kill_privileges,
            returns_delegation: scope == CommitScope::All
                && (cluster.write_state(ino).is_returning || is_idle),
        };
        Some(Commit {
            segments: taken.segments,
            options,
            awaited: self.must_become_clean(cluster, ino),
        })
    }

    /// Takes the data of a small new file for a journal entry. Returns `None` if there is none or
    /// an entry already carries it.
    pub(crate) fn take_for_journal(&mut self, ino: InodeId) -> Option<CommitData> {
        let taken = self.dirty.take(ino, CommitScope::All)?;
        self.in_journal.insert(ino);
        // The journal entry updates the mode and timestamps.
        self.dirty.on_attributes_set(ino);
        Some(taken)
    }

    /// Whether all of the file's dirty data is carried by a journal entry.
    pub(crate) fn is_in_journal(&self, ino: InodeId) -> bool {
        self.in_journal.contains(&ino) && self.dirty.is_all_taken(ino)
    }

    /// Returns the calls whose commits are to be sent now, oldest first.
    pub(crate) fn due_commits(&self, cluster: &Cluster) -> Vec<CallId> {
        // This runs after every input, so scan the queue only if some file may be awaited.
        let is_any_awaited =
            || self.waits.has_urgent() || cluster.cache.delegations.is_returning_any_write();
        if !cluster.io.is_ready() || self.commit_queue.may_wait() && !is_any_awaited() {
            return Vec::new();
        }
        self.commit_queue
            .due(|ino| self.waits.is_urgent(ino) || cluster.write_state(ino).is_returning)
    }

    /// Whether a call or a delegation return is waiting for the file to become clean.
    pub(crate) fn must_become_clean(&self, cluster: &Cluster, ino: InodeId) -> bool {
        self.waits.calls_waiting_for(ino).next().is_some() || cluster.write_state(ino).is_returning
    }

    /// Whether the last part of a commit may also give up the write delegation.
    ///
    /// The delegation is always kept if more data is dirty or a journaled rename or unlink of the
    /// file is pending.
    ///
    /// Unless the session is already giving it up (after a recall, for example), the delegation is
    /// also kept while it is pinned, a waiting call needs it, or the session has locks on the file.
    /// Locks matter because their holder may have dirtied mapped pages that only the kernel knows
    /// about. The kernel would later write those whole pages over other clients' data.
    pub(crate) fn may_return_with_commit(
        &self,
        cluster: &Cluster,
        ino: InodeId,
        has_locks: bool,
    ) -> bool {
        let is_needed = has_locks || cluster.is_pinned(ino) || self.waits.needs_delegation(ino);
        self.dirty.is_all_taken(ino)
            && !cluster.requests.journal.changes_name_of(ino)
            && cluster.cache.delegations.holds_write(ino)
            && (cluster.write_state(ino).is_returning || !is_needed)
    }

    /// Records that the commit has succeeded up to file offset `end`.
    pub(crate) fn on_part_committed(&mut self, ino: InodeId, end: u64) {
        let charge = self.dirty.on_part_committed(ino, end);
        self.reservation.on_committed(charge);
    }

    /// Updates the waits on a file after a commit succeeded or failed. Returns the unblocked calls.
    pub(crate) fn end_waits(&mut self, cluster: &Cluster, ino: InodeId) -> Vec<CallId> {
        let dirty = &self.dirty;
        let failed = dirty.failure([ino].into_iter()).is_some();
        let mut calls = self.waits.end_waits(ino, failed, |ino, last| match ino {
            JOURNAL => cluster.requests.journal.is_applied(last),
            _ => dirty.is_committed(ino, last),
        });
        // See `must_queue_write`.
        if self.lacks_space(ino) && dirty.has_space(limits::WRITEBACK_WRITE_BYTES_MAX) {
            let is_mapped = |call: &CallId| self.reservation.set_aside.contains_key(call);
            calls.extend(self.waits.calls_waiting_for(ino).filter(is_mapped));
        }
        calls
    }

    /// The last commit error of any file that the call is waiting for.
    pub(crate) fn failure_for(&self, call: CallId) -> Option<Status> {
        self.dirty.failure(self.waits.files_of(call))
    }

    /// Whether any file that the call waits for is being committed, and none has a commit error.
    pub(crate) fn is_committing_for(&self, call: CallId) -> bool {
        self.failure_for(call).is_none()
            && self.waits.files_of(call).any(|ino| self.dirty.is_committing(ino))
    }

    /// Called when the call has finished or no longer needs to wait.
    pub(crate) fn stop_waiting(&mut self, call: CallId) {
        self.waits.remove(call);
        self.awaiting_space.remove(&call);
        self.reservation.inherited = self.reservation.set_aside.remove(&call).unwrap_or(0);
        self.failed_flushes.remove(&call);
    }

    /// Cleans up after a commit's internal call.
    pub(crate) fn remove_commit(&mut self, call: CallId) {
        self.commits -= 1;
        self.commit_queue.forget(call);
    }

    /// Handles a finished commit, or a journal entry that carried the file's data. `returned` is
    /// set if the commit gave up the write delegation, or may have. Returns the calls that must
    /// fail because data was lost.
    pub(crate) fn on_commit_finished(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        result: Result<(), Status>,
        returned: bool,
    ) -> Vec<CallId> {
        self.in_journal.remove(&ino);
        if !cluster.io.is_ready() {
            return Vec::new(); // The dirty data is lost; `Core::dirty_files` lists the files.
        }
        let now = cluster.now();
        let mut refused = Vec::new();
        let before = cluster.write_state(ino);
        let is_over = matches!(result, Ok(()) | Err(Status::Damaged));
        cluster.update_write_state(ino, |state| {
            state.is_return_in_commit = false;
            state.is_return_uncertain = !is_over && (returned || state.is_return_uncertain);
        });
        match result {
            Ok(()) => {
                self.dirty.on_done(ino);
                if returned {
                    self.on_write_returned(cluster, ino, true);
                }
            }
            Err(Status::RightLost) if returned || before.is_return_uncertain => {
                // An earlier attempt, whose reply was lost, committed everything and returned the
                // delegation.
                self.forget(cluster, ino);
            }
            // These errors mean that the file was deleted and no session has it open.
            Err(Status::Stale | Status::NotFound) => self.forget(cluster, ino),
            Err(Status::RightLost) => {
                tracing::error!(
                    ino = ino.0,
                    dirty_bytes_total = self.dirty.bytes(),
                    "buffered writes \
                    lost: the cluster revoked the file's write delegation"
                );
                refused = self.note_lost(cluster, ino, Status::RightLost);
                self.forget(cluster, ino);
            }
            // Later attempts would fail, too.
            Err(Status::Damaged) => {
                tracing::error!(
                    ino = ino.0,
                    "buffered writes lost: too many extents around unreadable \
                    data in this part of the file"
                );
                refused = self.note_lost(cluster, ino, Status::Damaged);
                self.dirty.on_done(ino);
                cluster.invalidate(None, Invalidation::Inode { ino });
                if before.is_returning {
                    self.on_write_returned(cluster, ino, false);
                }
            }
            Err(status) => {
                tracing::warn!(ino = ino.0, %status, "cannot commit buffered writes; retrying");
                let charge = self.dirty.on_failed(now, ino, status);
                self.reservation.on_failed(charge);
                if before.is_returning {
                    self.on_write_returned(cluster, ino, false);
                }
            }
        }
        if self.dirty.is_empty() {
            self.return_space(cluster);
        }
        refused
    }

    /// Records the loss of buffered data, and returns the calls that must fail now.
    ///
    /// A flush of all files fails only later, once the other files are committed. An unmount ends
    /// the session right after such a flush, so failing early would lose those files too.
    fn note_lost(&mut self, cluster: &mut Cluster, ino: InodeId, status: Status) -> Vec<CallId> {
        cluster.report_loss(&[ino], status);
        // Keep the error for the next fsync. Reporting the error only to other calls is not enough,
        // because those may come from processes that never wrote the file. If an fsync is already
        // waiting, that call gets the error now instead.
        if !self.waits.is_syncing(ino) {
            self.lost.insert(ino, status);
        }
        let (flushes, others): (Vec<CallId>, Vec<CallId>) = self
            .waits
            .calls_waiting_for_data_of(ino)
            .partition(|call| self.waits.is_flush_of_all_files(*call));
        self.failed_flushes.extend(flushes.into_iter().map(|call| (call, status)));
        others
    }

    /// Called when the cluster has refused a journal entry, which may be that of a waiting rename.
    pub(crate) fn on_entry_lost(&mut self, status: Status) {
        self.failed_flushes.extend(self.waits.renames_behind(JOURNAL).map(|call| (call, status)));
    }

    /// The result of a flush that has nothing left to wait for.
    pub(crate) fn flush_result(&self, call: CallId) -> Result<Reply, Status> {
        self.failed_flushes.get(&call).map_or(Ok(Reply::Done), |status| Err(*status))
    }

    /// Drops a file's dirty data and its write delegation, because the data is committed or never
    /// can be.
    fn forget(&mut self, cluster: &mut Cluster, ino: InodeId) {
        self.dirty.forget(ino);
        self.on_write_returned(cluster, ino, true);
    }

    /// Returns and clears the file's data loss error.
    pub(crate) fn take_lost(&mut self, ino: InodeId) -> Option<Status> {
        self.lost.remove(&ino)
    }

    // --- returning write delegations

    /// Sends a pending delegation return if the file is clean.
    pub(crate) fn continue_return(&mut self, cluster: &mut Cluster, ino: InodeId) {
        let clean =
            !self.dirty.is_dirty(ino) || cluster.io.has_injected_bug(InjectedBug::FlushForgotten);
        let state = cluster.write_state(ino);
        if clean && state.is_returning && !state.is_return_sent {
            cluster.update_write_state(ino, |state| state.is_return_sent = true);
            cluster.send_op(Op::ReturnWrite { ino }, RequestPurpose::ReturnWrite(ino));
        }
    }

    /// Handles the result of returning a write delegation, by a commit or by `Op::ReturnWrite`. If
    /// `was_returned` is false, the outcome is unknown and the leader will repeat the recall.
    pub(crate) fn on_write_returned(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        was_returned: bool,
    ) {
        let is_dirty = self.dirty.is_dirty(ino);
        cluster.update_write_state(ino, |state| {
            state.is_returning = false;
            state.is_pinned = false;
            state.is_return_uncertain &= is_dirty;
        });
        if !was_returned && !is_dirty {
            // The delegation may be gone anyway, so stop buffering writes under it.
            cluster.drop_write_delegation(ino);
        }
        cluster.on_write_returned(ino, was_returned);
    }

    /// Releases idle reserved space after each renewal. If the session holds too many write
    /// delegations, lists idle ones for the caller to return.
    pub(crate) fn on_renewed(
        &mut self,
        cluster: &mut Cluster,
        has_locks: impl Fn(InodeId) -> bool,
    ) -> Vec<InodeId> {
        // Unpin the delegations of closed files. A recall would also unpin them, but a deleted file
        // is never recalled, so its state would leak.
        let pinned = cluster.cache.delegations.write_states().filter(|(_, state)| state.is_pinned);
        for (ino, _) in pinned.collect::<Vec<_>>() {
            let is_open = cluster.open_inodes.is_open(ino);
            cluster.update_write_state(ino, |state| state.is_pinned = is_open);
        }
        self.credits.return_idle(cluster, &self.dirty);
        if self.charge(cluster) == 0 {
            self.reservation.is_mapped = false;
            let synced = cluster.policy.synced_at();
            let request = self.reservation.on_idle(cluster.now(), synced);
            cluster.reserve(request);
        }
        let cache = &cluster.cache;
        cache.delegations.idle_write_delegations(&cache.delegated_dirs, |ino| {
            self.dirty.is_dirty(ino)
                || has_locks(ino)
                || cluster.write_state(ino).is_returning
                || cluster.is_pinned(ino)
        })
    }

    // --- unlinked files

    /// Records that this session unlinked, renamed or replaced these files. Writeback will check
    /// that they still exist before committing their dirty data.
    pub(crate) fn note_unlinked(&mut self, inos: &[InodeId]) {
        self.unlinked.note(inos, |ino| self.dirty.is_dirty(ino));
    }

    /// Handles the last close of a file. Returns whether to give up its write delegation, because
    /// another session is likely to need the file soon. An unlinked file is marked for an existence
    /// check, because its dirty data is probably not needed.
    pub(crate) fn on_closed(&mut self, cluster: &Cluster, ino: InodeId) -> bool {
        let attrs = cluster.cache.delegations.cached_attributes(ino);
        if attrs.is_some_and(|attrs| attrs.links == 0) {
            self.note_unlinked(&[ino]);
            return false;
        }
        if cluster.io.environment.durability == Durability::Durable {
            return cluster.has_write_delegation(ino) && !cluster.open_inodes.is_open(ino);
        }
        cluster.policy.returns_on_close(cluster.now()) && self.is_new_and_closed(cluster, ino)
    }

    /// Whether this session has created and closed the file, and others would have to wait for it.
    /// Only files that were opened with a request to the leader count as closed.
    pub(crate) fn is_new_and_closed(&self, cluster: &Cluster, ino: InodeId) -> bool {
        let delegations = &cluster.cache.delegations;
        let is_new = match cluster.io.is_safe() {
            // The close has committed the file.
            true => delegations.holds_write(ino) && !delegations.is_acquired(ino),
            false => {
                self.dirty.is_dirty(ino)
                    && delegations
                        .cached_attributes(ino)
                        .is_some_and(|attrs| attrs.data_version == 0)
            }
        };
        is_new && cluster.open_inodes.is_closed(ino)
    }

    /// Handles the open of a file that may have been unlinked since its lookup. Fails with `Stale`
    /// if its data was dropped.
    pub(crate) fn on_open(&mut self, now: Time, ino: InodeId) -> Result<(), Status> {
        self.dirty.on_open(now, ino);
        if self.dropped.contains(now, ino) { Err(Status::Stale) } else { Ok(()) }
    }

    /// Called when a commit is due. If the file is unlinked and unused, drops its data or first
    /// checks whether it still exists. Returns false if the commit may start.
    pub(crate) fn skip_commit_if_deleted(&mut self, cluster: &mut Cluster, ino: InodeId) -> bool {
        if cluster.open_inodes.is_open(ino) || self.must_become_clean(cluster, ino) {
            return false;
        }
        if self.dirty.is_abandoned(ino) {
            self.dropped.add(cluster.now(), ino);
            self.forget(cluster, ino);
            self.return_space(cluster);
            return true;
        }
        if !self.unlinked.take_check(ino) {
            return false;
        }
        self.dirty.postpone(cluster.now(), ino);
        cluster.query(Query::Attributes { ino }, RequestPurpose::Existence(ino));
        true
    }

    /// Handles the result of an existence check. Drops the dirty data if the file is gone.
    pub(crate) fn on_existence(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        result: Result<Response, Status>,
    ) {
        match result {
            // No session can open the file anymore. A commit that has started meanwhile fails with
            // the same error and drops the data itself.
            Err(Status::Stale | Status::NotFound)
                if !self.dirty.is_committing(ino) && !self.must_become_clean(cluster, ino) =>
            {
                self.unlinked.forget(ino);
                self.forget(cluster, ino);
            }
            // The file is unlinked but not freed yet: either the unlink is very recent, or another
            // session has the file open. Check again later.
            Ok(Response::QueryReply { answer: QueryReply::Attributes(attributes), .. })
                if attributes.links == 0 => {}
            _ => {
                self.unlinked.forget(ino);
                self.dirty.commit_soon(cluster.now(), ino);
            }
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.dirty.check_invariants();
        self.waits.check_invariants(|ino| ino == JOURNAL || self.dirty.is_dirty(ino));
        let committing = self.dirty.files().filter(|ino| self.dirty.is_committing(*ino)).count();
        assert!(
            committing <= self.commits + self.in_journal.len(),
            "more files are being committed than `commits` and `in_journal` record"
        );
        self.commit_queue.check_invariants(self.commits);
        assert!(
            self.reservation.is_requested()
                || self.credits.is_requested()
                || self.awaiting_space.is_empty(),
            "calls wait for space only while a request for it is in progress"
        );
    }
}
