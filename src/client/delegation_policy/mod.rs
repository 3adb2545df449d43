//! Decides when this session requests write delegations, and when it gives them up early.
//!
//! A write delegation lets the session change a file or directory without a Raft round per change,
//! but any other session that touches the inode must then wait for a recall. The session gets one
//! on each inode that it creates. For existing inodes, the rest of the client reports events to
//! [`DelegationPolicy`], and asks it questions. It sends nothing itself, and no answer can make a
//! result wrong.

mod accounts;
mod files;
mod prediction;
pub(crate) mod price;
mod returns;
mod siblings;
mod sync_points;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, Delegation, FileKind, InodeId, Timestamp};

pub(crate) use self::accounts::DirectoryEvent;
use self::price::WINDOW;
use self::sync_points::SyncPoint;
use crate::metadata::predictor::Listings;

/// A session with this many write delegations sends no batched requests for more.
pub(crate) const WRITERS_MAX: usize = limits::CLIENT_WRITERS_MAX / 2;

#[derive(Debug, Default)]
pub(crate) struct DelegationPolicy {
    accounts: accounts::DirectoryAccounts,
    files: files::FileAccounts,
    prediction: prediction::Prediction,
    siblings: siblings::Siblings,
    returns: returns::Returns,
    sync_points: sync_points::SyncPoints,
}

/// Directories: each has an [account](accounts) of what its delegation costs and saves.
impl DelegationPolicy {
    /// `is_listed` says that its complete listing is cached. That costs nothing more, and shows
    /// that nobody has changed the directory since.
    pub(crate) fn may_request_directory(&self, now: Time, ino: InodeId, is_listed: bool) -> bool {
        self.accounts.price(now, ino).is_paid() && (self.accounts.may_speculate(ino) || is_listed)
    }

    /// Whether the changes in this directory alone justify a request.
    pub(crate) fn wants_directory(&self, now: Time, directory: InodeId) -> bool {
        self.accounts.price(now, directory).is_earned()
    }

    /// Whether a rename may request the directory. Otherwise publishing one file would take it from
    /// the sessions that use it next.
    ///
    /// One that nobody has recalled is exempt if the rename `needs_more` delegations anyway.
    /// Renames of existing files are usually part of a traversal, which can then be predicted.
    pub(crate) fn wants_for_rename(&self, now: Time, directory: InodeId, needs_more: bool) -> bool {
        let is_exempt = needs_more && !self.accounts.is_shared(directory);
        is_exempt || self.wants_directory(now, directory)
    }

    /// Whether a create should wait to regain a delegation that had paid off before its recall.
    pub(crate) fn wants_back(&self, now: Time, directory: InodeId) -> bool {
        self.accounts.has_paid_off(now, directory)
    }

    pub(crate) fn may_prefetch_listing(&self, directory: InodeId) -> bool {
        self.accounts.may_speculate(directory)
    }

    pub(crate) fn on_directory(&mut self, now: Time, directory: InodeId, event: DirectoryEvent) {
        self.accounts.record(now, directory, event);
    }
}

/// Files: requested after repeated writes or exclusive locks, by the same [price] as directories.
impl DelegationPolicy {
    pub(crate) fn may_request_file(&self, now: Time, file: InodeId) -> bool {
        self.files.price(now, file).is_paid()
    }

    /// Records a write or lock through the leader. Returns whether to request the delegation now.
    pub(crate) fn on_remote_write(&mut self, now: Time, file: InodeId) -> bool {
        self.files.on_remote_change(now, file)
    }

    pub(crate) fn on_local_write(&mut self, file: InodeId) {
        self.files.on_local_change(file);
    }

    pub(crate) fn on_local_lock(&mut self, now: Time, file: InodeId) {
        self.returns.locked.insert(file, now);
        self.files.on_local_change(file);
    }

    pub(crate) fn on_file_recalled(&mut self, now: Time, file: InodeId, keep: Delegation) {
        self.files.on_recalled(now, file, keep);
    }
}

/// Traversals such as `rm -r`: the inodes that they reach next are [predicted](prediction), or else
/// a file's [siblings] are requested with it.
impl DelegationPolicy {
    /// Records a change that would go to the leader. Returns whether more are likely to follow.
    pub(crate) fn on_missing_delegation(&mut self, now: Time) -> bool {
        self.prediction.last_miss.replace(now).is_some_and(|last| now.since(last) <= WINDOW)
    }

    /// Records that a change waits for the inode's delegation. Returns how many of its siblings
    /// may be requested too.
    pub(crate) fn on_change_waits(&mut self, now: Time, ino: InodeId, listed: &Listings) -> usize {
        self.prediction.on_change_waits(now, ino, listed);
        self.siblings.on_miss(now)
    }

    /// Whether [`Self::on_expected_change`] needs to be called.
    pub(crate) fn expects_changes(&self) -> bool {
        !self.prediction.window.unused.is_empty() || !self.siblings.unused.is_empty()
    }

    /// Records a local change. Returns whether to predict further ones now.
    pub(crate) fn on_expected_change(&mut self, now: Time, ino: InodeId) -> bool {
        self.siblings.on_changed(now, ino);
        self.prediction.on_changed(now, ino)
    }

    /// The candidates that are likely to be changed after `ino`.
    pub(crate) fn predict(
        &self,
        ino: InodeId,
        listed: &Listings,
        is_candidate: impl Fn(&InodeId) -> bool,
    ) -> Vec<InodeId> {
        self.prediction.next_after(ino, listed, is_candidate)
    }

    /// One prediction at a time is enough.
    pub(crate) fn may_predict(&self) -> bool {
        self.prediction.window.requests_in_flight == 0
    }

    pub(crate) fn on_predicted(&mut self, inos: &[InodeId]) {
        self.prediction.window.begin(inos);
    }

    pub(crate) fn on_siblings_requested(&mut self, siblings: &[InodeId]) {
        self.siblings.on_requested(siblings);
    }

    pub(crate) fn on_batch_requested(&mut self) {
        self.prediction.window.requests_in_flight += 1;
    }

    pub(crate) fn on_batch_answered(&mut self) {
        self.prediction.window.requests_in_flight -= 1;
    }

    /// Records the answer to any request for an existing inode.
    pub(crate) fn on_answer(
        &mut self,
        now: Time,
        ino: InodeId,
        is_directory: bool,
        is_granted: bool,
    ) {
        if is_granted {
            self.on_held(now, ino);
        } else if self.siblings.unused.remove(&ino) {
            // Its delegation may be available by the time a call needs it.
            return;
        }

        match (is_directory, is_granted) {
            (true, true) => self.on_directory(now, ino, DirectoryEvent::Granted),
            (true, false) => self.on_directory(now, ino, DirectoryEvent::Refused),
            (false, true) => {}
            (false, false) => self.files.on_refused(now, ino),
        }
    }

    /// Called when another session needs an inode that this one had acquired.
    pub(crate) fn on_acquired_recalled(&mut self, now: Time) {
        self.siblings.on_recalled(now);
    }
}

/// Giving up delegations [before they are recalled](returns).
impl DelegationPolicy {
    /// Schedules an idle check for a delegation that is new or still in use.
    pub(crate) fn on_held(&mut self, now: Time, ino: InodeId) {
        self.returns.checks.push_back((now, ino));
    }

    /// Returns the delegations whose idle check is due, which is all of them after a sync, and
    /// whether that is the reason.
    pub(crate) fn take_due_checks(&mut self, now: Time) -> (Vec<InodeId>, bool) {
        let is_synced = self.sync_points.advance(now);
        let due = self.returns.take_due(now, is_synced, self.synced_at());
        due.iter().for_each(|ino| _ = self.siblings.unused.remove(ino));
        (due, is_synced)
    }

    /// How many delegations are not among the newest, which the application is about to use.
    pub(crate) fn old_checks(&self) -> usize {
        self.returns.checks.len().saturating_sub(WRITERS_MAX / 8)
    }

    pub(crate) fn take_oldest_check(&mut self) -> Option<InodeId> {
        let (_, ino) = self.returns.checks.pop_front()?;
        self.siblings.unused.remove(&ino);
        Some(ino)
    }

    /// The delegations that await an idle check, oldest first.
    pub(crate) fn held(&self) -> Vec<InodeId> {
        self.returns.checks.iter().map(|(_, ino)| *ino).collect()
    }

    pub(crate) fn retain_held(&mut self, is_held: impl Fn(InodeId) -> bool) {
        self.returns.checks.retain(|(_, ino)| is_held(*ino));
    }

    /// Whether the application has changed the inode recently, and has not synced since.
    pub(crate) fn is_in_use(&self, of: &Attributes, is_open: bool, now: Option<Timestamp>) -> bool {
        // If this machine vanished, whoever has needed the directory before would have to wait.
        let expects_more = match of.kind {
            FileKind::Directory => !self.accounts.is_shared(of.ino),
            _ => is_open,
        };
        let unused = if expects_more { returns::UNUSED_DIRECTORY } else { returns::UNUSED_FILE };
        of.ctime > self.sync_points.current.timestamp
            && now.is_none_or(|now| of.ctime.after(unused) > now)
    }

    /// Whether the application has locked the file recently, which its times do not show.
    pub(crate) fn was_locked(&self, file: InodeId) -> bool {
        self.returns.locked.contains_key(&file)
    }

    pub(crate) fn is_unused_sibling(&self, file: InodeId) -> bool {
        self.siblings.unused.contains(&file)
    }

    /// A lock delegation that was last used at or before this time is idle.
    pub(crate) fn locks_idle_since(&self, now: Time) -> Time {
        self.synced_at().max(now - returns::UNUSED_DIRECTORY)
    }

    /// Whatever was last used before this is no longer needed.
    pub(crate) fn synced_at(&self) -> Time {
        self.sync_points.current.time
    }

    /// Called when all changes of the session have been flushed.
    pub(crate) fn on_synced(&mut self, time: Time, timestamp: Timestamp) {
        self.sync_points.add(SyncPoint { time, timestamp });
    }

    /// Records the recall of a listed directory. Returns how many others to give up with it.
    pub(crate) fn on_tree_recalled(&mut self, now: Time) -> usize {
        self.returns.on_directory_recalled(now)
    }

    /// Records a delegated subdirectory of one that is being given up.
    pub(crate) fn on_subdirectory_exposed(&mut self, directory: InodeId) {
        self.returns.subdirectories.push(directory);
    }

    /// The directory that the other session's traversal is expected to reach next.
    pub(crate) fn take_exposed_subdirectory(&mut self) -> Option<InodeId> {
        self.returns.subdirectories.pop()
    }

    /// Called when another session has had to wait for a new, closed file.
    pub(crate) fn on_new_file_recalled(&mut self, now: Time) {
        self.returns.on_close_until = now + WINDOW;
    }

    /// Whether to commit a new file, and give up its delegation, as soon as it is closed.
    pub(crate) fn returns_on_close(&self, now: Time) -> bool {
        now < self.returns.on_close_until
    }
}
