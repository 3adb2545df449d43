//! Sends requests for write delegations when the [policy](crate::delegation_policy) calls for them:
//! on one inode that this session keeps writing, or on a batch of inodes that it is likely to
//! change.

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Cookie, Delegation, FileKind, InodeId, ROOT};
use dfs_proto::wire::batch::{Change, JournalEntry};
use dfs_proto::wire::footprint::AffectedEntry;
use dfs_proto::wire::namespace::Op;

use crate::cluster::Cluster;
use crate::delegation_policy::{DirectoryEvent, WRITERS_MAX};
use crate::metadata::dentries::Entry;
use crate::metadata::predictor::ListedKind;
use crate::requests::{Completed, RequestPurpose};

/// Maximum number of a directory's children that are examined for one request.
const CHILDREN_SEARCHED_MAX: usize = 1 << 10;
/// If listing order predicts at most this many inodes, the changed file's siblings (the files in
/// the same directory) are requested too, in the same request.
const SHORT_PREDICTION_MAX: usize = 4;
/// Siblings that are known to be larger are skipped, because other mounts would drop their pages.
const SIBLING_BYTES_MAX: u64 = 1 << 20;

impl Cluster {
    /// Whether the session may request a write delegation on the inode now.
    fn may_request(&self, ino: InodeId, is_directory: bool) -> bool {
        // Extra conditions for directories. The root is never requested, because every mount needs
        // it constantly. No operation of this session may be timed out or held back, because it
        // could change the directory after the session has listed it. And a call that is waiting
        // for all acquisitions to finish must not be starved by new ones.
        let may_request_directory = ino != ROOT
            && self.journals_changes()
            && !self.cache.in_flight.has_uncertain()
            && self.awaiting_open_reports.is_empty()
            && !self.acquisitions.awaits_all
            && self.acquisitions.is_worth_listing(self.now(), ino)
            && self.policy.may_request_directory(
                self.now(),
                ino,
                self.cache.dentries.is_complete(ino),
            );
        let may_request_kind = match is_directory {
            true => may_request_directory,
            false => self.policy.may_request_file(self.now(), ino),
        };
        self.io.config.writeback
            && self.io.is_ready()
            && may_request_kind
            && !self.cache.delegations.holds_write(ino)
            && !self.covers(ino)
            && !self.write_state(ino).is_requested
            // A request in flight may be giving up an earlier delegation on this inode. If it were
            // applied late, it would give up the new delegation too.
            && !self.cache.in_flight.is_changing_inode(ino)
    }

    /// Whether the inode may be included in a batched request. Its attributes must be cached,
    /// unless it is a file in the delegated directory `parent`.
    pub(crate) fn may_acquire(&self, ino: InodeId, parent: Option<InodeId>) -> bool {
        let is_known = match self.cache.delegations.cached_attributes(ino) {
            Some(attrs) => attrs.links > 0,
            None => parent.is_some_and(|parent| self.cache.delegated_dirs.has_file(parent, ino)),
        };
        is_known
            && self.cache.delegations.write_delegation_count() < WRITERS_MAX
            && self.may_request(ino, self.is_directory(ino))
    }

    /// Whether the file's write delegation is pinned until it is recalled.
    pub(crate) fn is_pinned(&self, ino: InodeId) -> bool {
        self.write_state(ino).is_pinned && self.open_inodes.is_open(ino)
    }

    /// The inode to pass to [`Self::on_changed_as_predicted`] once the operation has run locally.
    /// `None` if it is unknown or there are no unused speculative delegations.
    pub(crate) fn predicted_change(&self, op: &Op) -> Option<InodeId> {
        self.policy.expects_changes().then(|| self.cache.inodes_changed(op))??.pop()
    }

    /// Whether the operation must wait because it may change an inode whose delegation is being
    /// requested.
    pub(crate) fn blocks_op(&self, op: &Op) -> bool {
        let footprint = op.footprint();
        let is_requested = |ino| self.write_state(ino).is_requested;
        let is_blocked =
            |dentry: &AffectedEntry| match self.cache.peek_entry(dentry.directory, &dentry.name) {
                Entry::Present(ino) => is_requested(ino),
                Entry::Absent => false,
                Entry::Unknown => self.acquisitions.may_block(op),
            };
        self.cache.delegations.has_write_states()
            && (footprint.directories().chain(footprint.changed).any(is_requested)
                || footprint.names().any(|dentry| dentry.changes_inode() && is_blocked(dentry)))
    }

    fn begin_acquisition(&mut self, ino: InodeId, is_directory: bool) {
        self.update_write_state(ino, |state| state.is_requested = true);
        if is_directory {
            self.policy.on_directory(self.io.now, ino, DirectoryEvent::Requested);
            self.acquisitions.begin(self.io.now, ino, self.io.timeouts.background);
        }
    }

    /// Requests the write delegations that a call is waiting for, and those that later calls are
    /// likely to need. `directory` is a hint for the parent of the last inode in `wanted`.
    pub(crate) fn acquire(&mut self, mut wanted: Vec<InodeId>, directory: InodeId) {
        let Some(&ino) = wanted.last() else { return };
        let directory = self.cache.delegated_dirs.parent(ino).unwrap_or(directory);
        self.begin_acquisitions(&wanted);
        let tokens = self.policy.on_change_waits(self.io.now, ino, &self.cache.listings);
        let mut next = self.begin_predicted(directory, ino);
        // `tokens` is the number of siblings that may be requested. Skip them if many inodes were
        // predicted, because the application is then following the listing order.
        if tokens > 0 && next.len() <= SHORT_PREDICTION_MAX {
            wanted.append(&mut next);
            let room = limits::ACQUIRED_INODES_MAX - wanted.len();
            wanted.extend(self.begin_siblings(directory, ino, tokens.min(room)));
        }
        // Separate requests, so that the waiting call is not delayed by the recalls for `next`.
        self.send_acquire(wanted);
        self.send_acquire(next);
    }

    /// The first inodes in the directory's cached listing.
    fn cached_children(&mut self, directory: InodeId, count: usize) -> Vec<InodeId> {
        let (listing, _) =
            self.cache.dentries.list(directory, Cookie(0), count).unwrap_or_default();
        listing.into_iter().map(|entry| entry.ino).collect()
    }

    fn begin_acquisitions(&mut self, inos: &[InodeId]) {
        inos.iter().for_each(|&ino| self.begin_acquisition(ino, self.is_directory(ino)));
    }

    fn send_acquire(&mut self, inos: Vec<InodeId>) {
        if !inos.is_empty() {
            self.policy.on_batch_requested();
            self.send_op(Op::AcquireWrites(inos), RequestPurpose::Acquire);
        }
    }

    /// Marks up to `count` siblings of `ino` as requested, and returns them for the caller to send.
    fn begin_siblings(&mut self, directory: InodeId, ino: InodeId, count: usize) -> Vec<InodeId> {
        let listed = match self.cache.delegated_dirs.contains(directory) {
            true => Vec::new(),
            false => self.cached_children(directory, limits::ACQUIRED_INODES_MAX),
        };
        let delegated = &self.cache.delegated_dirs;
        let files = delegated.files_after(directory, ino);
        let is_candidate = |&file: &InodeId| {
            let attributes = self.cache.delegations.cached_attributes(file);
            let is_small_file = attributes
                .is_none_or(|it| it.kind != FileKind::Directory && it.size <= SIBLING_BYTES_MAX);
            // Pick only files that match `ino` in being private (unreachable by other sessions) or
            // not. Private files can be renamed and unlinked without their own delegations, so the
            // two kinds need delegations for different operations.
            delegated.is_private(file) == delegated.is_private(ino)
                && is_small_file
                && self.may_speculate(file, Some(directory))
        };
        let children = files.into_iter().flatten().chain(listed).take(CHILDREN_SEARCHED_MAX);
        let siblings = distinct(children.filter(is_candidate).take(count));
        self.policy.on_siblings_requested(&siblings);
        self.begin_acquisitions(&siblings);
        siblings
    }

    /// Marks the inodes that a traversal will reach after `ino` as requested, and returns them for
    /// the caller to send.
    fn begin_predicted(&mut self, directory: InodeId, ino: InodeId) -> Vec<InodeId> {
        let mut next = self.next_after(ino);
        // Predictions are based on listings from the leader, which lack locally created inodes. If
        // there is no prediction, try again with the contents of the delegated parent directory.
        let entries = self.cache.delegated_dirs.entry_count(directory);
        if next.is_empty()
            && self.policy.may_predict()
            && entries.is_some_and(|entries| entries <= CHILDREN_SEARCHED_MAX)
        {
            let children = self.cache.delegated_dirs.children(directory).into_iter();
            let kind = |ino| match self.cache.delegated_dirs.has_file(directory, ino) {
                true => ListedKind::Other,
                false => ListedKind::Directory,
            };
            let children = children.map(|ino| (ino, kind(ino))).collect();
            self.cache.listings.add(directory, true, children);
            next = self.next_after(ino);
        }
        if !next.is_empty() {
            self.policy.on_predicted(&next);
        }
        self.begin_acquisitions(&next);
        next
    }

    /// The undelegated inodes that are likely to be changed after `ino`.
    fn next_after(&self, ino: InodeId) -> Vec<InodeId> {
        // Skip inodes without a read delegation, which another session may be writing. Skip
        // directories unless their complete listing is cached.
        let is_candidate = |&next: &InodeId| {
            self.cache.delegations.is_valid(self.io.now, next, Delegation::READ)
                && self.may_speculate(next, None)
                && (!self.is_directory(next) || self.cache.dentries.is_complete(next))
        };
        distinct(self.policy.predict(ino, &self.cache.listings, is_candidate).into_iter())
    }

    /// Like [`Self::may_acquire`], for an inode that no call needs yet. Skips open files, which
    /// other sessions are probably using too. Also skips inodes with pending journal entries,
    /// because the request would have to wait for a journal flush.
    fn may_speculate(&self, ino: InodeId, parent: Option<InodeId>) -> bool {
        !self.cache.delegations.holds_write(ino)
            && self.may_acquire(ino, parent)
            && !self.open_inodes.is_open(ino)
            && self.requests.journal.last_entry_of(ino).is_none()
    }

    fn is_directory(&self, ino: InodeId) -> bool {
        let attrs = self.cache.delegations.cached_attributes(ino);
        attrs.is_some_and(|attrs| attrs.kind == FileKind::Directory)
    }

    /// Whether the inode was changed or locked recently, and not synced since.
    pub(crate) fn is_in_use(&self, now: Time, ino: InodeId) -> bool {
        let (is_open, now) = (self.open_inodes.is_open(ino), self.requests.cluster_now(now));
        let attrs = self.cache.delegations.cached_attributes(ino);
        self.policy.was_locked(ino)
            || attrs.is_some_and(|it| self.policy.is_in_use(it, is_open, now))
    }

    /// Called when all changes of the session have been flushed.
    pub(crate) fn on_synced(&mut self) {
        let time = self.now();
        if let Some(now) = self.requests.cluster_now(time) {
            let timestamp = self.requests.journal.next_timestamp(now);
            self.policy.on_synced(time, timestamp);
        }
    }

    /// Called after an operation that may have granted write delegations on `inos`. Gives up the
    /// delegations if the outcome is unknown, or if the reply is so late that a recall may have
    /// preceded it. The session cannot use such delegations, and keeping them would block other
    /// sessions until the leader repeats its recall.
    ///
    /// The returns go through the journal, which retries until it succeeds.
    pub(crate) fn return_if_uncertain(&mut self, inos: &[InodeId], completed: &Completed) {
        // For an error, check `is_uncertain`, because `is_first_attempt` is false even after a
        // definite refusal. A definite refusal grants nothing, so there is nothing to return.
        let is_certain = match &completed.result {
            Ok(_) => completed.is_current && completed.is_first_attempt,
            Err(_) => !completed.is_uncertain,
        };
        for &ino in inos {
            if !is_certain && !self.cache.delegations.holds_write(ino) {
                self.return_via_journal(ino);
                self.requests.journal.flush_now(self.io.now);
            }
        }
    }

    /// Records the use of a speculative delegation, and requests the next batch when it is due.
    pub(crate) fn on_changed_as_predicted(&mut self, ino: InodeId) {
        if self.policy.on_expected_change(self.io.now, ino) {
            let directory = self.cache.delegated_dirs.parent(ino).unwrap_or(ino);
            let next = self.begin_predicted(directory, ino);
            self.send_acquire(next);
        }
    }

    /// Called for an operation that would go to the leader. If it creates an entry in a directory
    /// that was recalled after the delegation had paid off, requests that again as soon as it is
    /// returned. Returns whether the call must wait. A change through the leader would invalidate
    /// the listing, which the session has kept.
    ///
    /// A rename or removal is more likely to be a job's last change than the first of many.
    pub(crate) fn regain_directory(&mut self, op: &Op) -> bool {
        let Op::Create { parent: directory, .. } = *op else { return false };
        if !self.policy.wants_back(self.now(), directory) {
            return false;
        }

        self.request_write(directory, FileKind::Directory);
        let state = self.write_state(directory);
        state.is_requested || state.is_returning
    }

    /// Records a write or exclusive lock that went through the leader. If that keeps happening,
    /// requests the file's write delegation.
    pub(crate) fn on_written_through(&mut self, ino: InodeId) {
        if self.io.config.writeback
            && !self.cache.delegations.holds_write(ino)
            && self.policy.on_remote_write(self.now(), ino)
        {
            self.request_write(ino, FileKind::File);
        }
    }

    /// Requests a write delegation, if that is possible now.
    pub(crate) fn request_write(&mut self, ino: InodeId, kind: FileKind) {
        let is_directory = kind == FileKind::Directory;
        self.uncover(ino);
        if self.may_request(ino, is_directory)
            // A pending create may concern the same file. If its reply is late,
            // `return_if_uncertain` would give up the delegation requested here.
            && (is_directory || !self.requests.is_creating())
        {
            self.begin_acquisition(ino, is_directory);
            self.send_op(Op::AcquireWrite { ino }, RequestPurpose::Acquire);
        }
    }

    /// Requests a file's write delegation in such a way that sessions which have the file open keep
    /// their cached data, and the request fails instead.
    pub(crate) fn request_write_if_unshared(&mut self, ino: InodeId) {
        if self.may_acquire(ino, None) {
            self.begin_acquisition(ino, false);
            self.send_acquire(vec![ino]);
        }
    }

    /// Returns a write delegation through the journal, so that many returns share one request.
    pub(crate) fn return_via_journal(&mut self, ino: InodeId) {
        let now = self.requests.cluster_now(self.now()).unwrap_or_default();
        let step = JournalEntry {
            at: self.requests.journal.next_timestamp(now),
            change: Change::ReturnWrite { ino },
        };
        self.requests.journal.push(self.io.now, step, &[], None);
    }
}

/// Removes duplicates, because a hard-linked file is listed more than once.
fn distinct(inos: impl Iterator<Item = InodeId>) -> Vec<InodeId> {
    let mut inos: Vec<InodeId> = inos.collect();
    inos.sort_unstable();
    inos.dedup();
    inos
}
