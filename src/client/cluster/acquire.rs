//! Asks for the `WRITE` right on many inodes at once, as [`crate::client::metadata::rights_ahead`]
//! explains, and decides which are worth it.

use crate::client::metadata::rights_ahead::{UNUSED_DIRECTORY, UNUSED_FILE};
use crate::client::requests::{Completed, RequestPurpose};
use crate::level::{Level, Needs};
use crate::limits;
use crate::status::Status;
use crate::time::Time;
use crate::types::{FileKind, InodeId, ROOT, Rights};
use crate::wire::batch::{Change, Step};
use crate::wire::message::Response;
use crate::wire::namespace::{Op, OpReply};

use super::Cluster;

/// The level of a cluster from which on sessions ask for many inodes at once.
const SINCE: Level = Level::new(15);

impl Cluster {
    /// Whether the session may ask for the `WRITE` right on the inode now.
    pub(crate) fn may_acquire(&self, ino: InodeId) -> bool {
        let cache = &self.cache;
        let level = self.io.map.as_ref().map_or(Level::FIRST, |map| map.level.0);
        let Some(known) = cache.rights.cached_attributes(ino) else { return false };
        // See `on_name_added`.
        let is_hindered = known.kind == FileKind::Directory
            && (ino == ROOT
                || cache.changes.has_uncertain()
                || !self.awaiting_open_reports.is_empty()
                || !self.takeovers.may_begin());
        self.io.config.writeback
            && self.io.is_ready()
            && level >= SINCE
            && !is_hindered
            && !cache.rights.held(ino).contains(Rights::WRITE)
            && cache.rights.writers() < limits::CLIENT_WRITERS_MAX / 2
            && !cache.changes.is_changing_inode(ino)
            && self.acquisitions.may_request(self.io.now, ino)
            && !self.takeovers.concerns(ino)
            && !self.requests.is_requesting(ino)
    }

    /// The inode that the operation changes, if programs may have reached what was asked for in
    /// advance.
    pub(crate) fn predicted_change(&self, op: &Op) -> Option<InodeId> {
        let inos = || self.cache.inodes_changed(op);
        self.cache.next_changes.has_unused().then(inos)??.pop()
    }

    /// Whether the operation has to wait, see
    /// [`crate::client::metadata::takeovers::Takeovers::holds_up`].
    pub(crate) fn holds_up(&self, op: &Op) -> bool {
        self.takeovers.holds_up(op, |parent, name| self.cache.known_entry(parent, name))
    }

    /// Asks for the `WRITE` right on these inodes. In a request of its own, asks for it on those
    /// that a program will probably change after `ino`, whose name may be in this `directory`.
    pub(crate) fn acquire(&mut self, wanted: Vec<InodeId>, (directory, ino): (InodeId, InodeId)) {
        let mut next = self.next_after((directory, ino));
        next.retain(|next| !wanted.contains(next));
        // The leader may have to wait for whoever uses one of these. A program waits only for what
        // it needs itself.
        for inos in [wanted, next].into_iter().filter(|inos| !inos.is_empty()) {
            for &ino in &inos {
                self.takeovers.begin_for(ino, self.is_directory(ino));
            }
            self.cache.next_changes.on_question();
            let purpose = RequestPurpose::AcquireWrites(inos.clone());
            self.change(Op::AcquireWrites(Needs(inos)), purpose);
        }
    }

    /// What a program will probably change after this inode, and this session may not yet.
    fn next_after(&mut self, (directory, ino): (InodeId, InodeId)) -> Vec<InodeId> {
        let mut listed = std::mem::take(&mut self.cache.next_changes);
        let is_left_out = |next| {
            // Without the right to cache it, another session may write it by now. What is open is
            // probably used by others, too. Of a directory the session has to know all names.
            !self.cache.rights.may(self.io.now, next, Rights::READ)
                || self.open_inodes.is_open(next)
                || self.is_directory(next) && !self.cache.names.has_all(next)
                || self.requests.journal.last_step_of(next).is_some()
                || !self.may_acquire(next)
        };
        let mut next = listed.choose(ino, is_left_out);
        // The leader has never listed what this session has made.
        if next.is_empty() {
            let directory = self.cache.owned.parent(ino).unwrap_or(directory);
            listed.on_listed(self.cache.owned.children(directory));
            next = listed.choose(ino, is_left_out);
        }
        self.cache.next_changes = listed;
        next
    }

    fn is_directory(&self, ino: InodeId) -> bool {
        let known = self.cache.rights.cached_attributes(ino);
        known.is_some_and(|known| known.kind == FileKind::Directory)
    }

    /// Called when a request for the right on several inodes was answered, for each of them.
    pub(crate) fn on_acquired_ahead(&mut self, ino: InodeId) {
        let granted = self.cache.rights.held(ino).contains(Rights::WRITE);
        self.acquisitions.on_answer(self.io.now, ino, granted);
        if granted {
            self.ahead.add(self.io.now, ino);
        }
    }

    /// Whether a program has changed the inode lately, and may do so again.
    pub(crate) fn is_in_use(&self, now: Time, ino: InodeId) -> bool {
        let Some(known) = self.cache.rights.cached_attributes(ino) else { return false };
        let is_directory = known.kind == FileKind::Directory;
        let unused = if is_directory { UNUSED_DIRECTORY } else { UNUSED_FILE };
        self.requests.cluster_now(now).is_none_or(|now| known.ctime.after(unused) > now)
    }

    /// Called when the session does not return a right that it got in advance yet.
    pub(crate) fn keep_ahead(&mut self, now: Time, ino: InodeId) {
        if self.cache.rights.held(ino).contains(Rights::WRITE) {
            self.ahead.add(now, ino);
        }
    }

    /// Called when a request for the right on these inodes has ended. If the session does not know
    /// which rights it has got, or the leader may have recalled them since, it returns them all.
    /// The journal repeats that until it is done. Otherwise whoever wants one of them would wait
    /// until the leader has repeated the recall.
    pub(crate) fn return_doubtful(&mut self, inos: &[InodeId], completed: &Completed) {
        // A refusal counts as a failed attempt, and grants nothing.
        let is_certain = match &completed.result {
            Ok(_) => completed.is_current && completed.is_first_attempt,
            Err(_) => !completed.is_uncertain,
        };
        if is_certain {
            return;
        }
        for &ino in inos {
            if !self.cache.rights.held(ino).contains(Rights::WRITE) {
                let now = self.requests.cluster_now(self.io.now).unwrap_or_default();
                let step = Step {
                    at: self.requests.journal.time(now),
                    change: Change::ReturnWrite { ino },
                };
                self.requests.journal.push(self.io.now, step, &[], None);
            }
        }
    }

    /// Called when a program has changed an inode for which the session has asked in advance. Asks
    /// for the next ones if it is time.
    pub(crate) fn on_changed_as_predicted(&mut self, ino: InodeId) {
        if self.cache.next_changes.on_used(ino) {
            self.acquire(Vec::new(), (ino, ino));
        }
    }

    /// Called when the cluster, not the local writeback, has executed a write, and when a program
    /// wants an exclusive lock that only the cluster can grant. A session that keeps doing so
    /// requests the `WRITE` right on the file. `ino` must not be a directory: with the right on
    /// one, this session would also have to know all its names, see `on_name_added`.
    pub(crate) fn on_written_through(&mut self, ino: InodeId) {
        if !self.io.config.writeback || self.cache.rights.held(ino).contains(Rights::WRITE) {
            return;
        }
        // If an earlier return of the right is still under way, it might also return the new right.
        if self.acquisitions.on_written(self.io.now, ino)
            && !self.cache.changes.is_changing_inode(ino)
            && !self.requests.is_acquiring(ino)
        {
            self.change(Op::AcquireWrite { ino }, RequestPurpose::AcquireWrite(ino));
        }
    }

    /// Called when the leader has added a name. A session that keeps making files in a directory
    /// asks for the right to change names there by itself.
    pub(super) fn on_name_added(&mut self, directory: InodeId) {
        // Every mount needs the names of the root all the time. Operations of this session that are
        // under way, or may still happen, would change names after the leader has listed them.
        if !self.io.config.writeback
            || directory == ROOT
            || self.cache.rights.held(directory).contains(Rights::WRITE)
            || !self.acquisitions.on_written(self.io.now, directory)
            || self.cache.changes.is_changing_inode(directory)
            || self.cache.changes.has_uncertain()
            || !self.awaiting_open_reports.is_empty()
            || !self.takeovers.begin(directory)
        {
            return;
        }
        let purpose = RequestPurpose::AcquireWrite(directory);
        self.change(Op::AcquireWrite { ino: directory }, purpose);
    }

    /// Called when a request for the `WRITE` right was answered.
    pub(crate) fn on_acquired(&mut self, ino: InodeId, result: &Result<Response, Status>) {
        let granted = matches!(
            result,
            Ok(Response::OpReply { replied: OpReply::WriteRight { granted: true, .. }, .. })
        );
        self.acquisitions.on_answer(self.io.now, ino, granted);
    }
}
