//! Passes a mount from one process to the next: keeps the [`Ledger`] current, and resumes from it.
//!
//! The successor starts its own session, and treats the old one like another machine's until it has
//! ended it; see `process/earlier_sessions.rs`. The old delegations cover the dentries and
//! attributes that the kernel still has. Pages are dropped, because mappings use them without a
//! request. Stores into them need their twins, which a live predecessor passes on.
//!
//! A planned replacement differs from a crash in that the predecessor first empties the ledger of
//! everything that could be lost, except for the locks that it was told to break.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::link::LinkAction;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};

use super::ledger::{Key, Ledger, Link, OpenHandle, Record};
use super::mmap::Mappings;
use super::recorder::Recorder;
use super::requests::{Handle, OpenMode};
use super::{Fs, FsOutput};

/// How often to remove the records of changes that were committed in the background.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);

/// How the previous process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Predecessor {
    /// It has just handed over.
    Retired,
    /// It died, possibly long ago.
    Dead,
}

impl Fs {
    /// Declares that the driver uses `Fs::poll_ledger_write`.
    pub fn start_ledger(&mut self) {
        self.recorder.insert(Box::default()).on_new_session(self.config.token);
    }

    /// See [`Ledger::poll_write`]. The driver must write all changes before it sends a reply.
    pub(crate) fn poll_ledger_write(&mut self) -> Option<(u64, impl AsRef<[u8]> + use<>)> {
        self.recorder.as_mut()?.ledger.poll_write()
    }

    /// Takes over the handles and errors of the previous process. Must precede all requests.
    /// Returns the number of inodes whose buffered changes were lost with that process.
    /// `twins` is from [`Mappings::twins_for_successor`], or empty.
    pub(crate) fn inherit(
        &mut self,
        now: Time,
        ledger: Ledger,
        predecessor: Predecessor,
        twins: &[u8],
    ) -> usize {
        let mut handles = Vec::new();
        let mut unflushed = BTreeSet::new();
        for record in ledger.records() {
            self.translator.losses.errors.inherit(record);
            match record {
                Record::Handle(open) => handles.push(open),
                Record::Unflushed(ino) => _ = unflushed.insert(ino),
                Record::Link(link) => self.translator.losses.parents.insert(link),
                _ => {}
            }
        }

        Self::log_losses(&unflushed);
        self.translator.inherit_handles(&handles);
        let writable = handles.iter().filter_map(|open| Some((open.handle, open.ino, open.mode?)));
        self.mappings.inherit(writable, twins);
        for open in &handles {
            if open.mode.is_some_and(|mode| mode.read) {
                self.readers.add(open.ino, open.handle);
            }
        }
        self.translator.on_inodes_lost(&unflushed, &unflushed, |handle| {
            self.mappings.twins().is_open_for_writing(handle)
        });
        let failing = handles.iter().filter(|open| open.fails_close).map(|open| open.ino);
        failing
            .chain(unflushed.iter().copied())
            .for_each(|ino| self.fail_closes(ino, Status::SessionGone));
        self.kernel_cache.inherit(now, &handles);
        if predecessor == Predecessor::Dead {
            self.failed_writes.on_crash(handles.iter().map(|open| open.handle).max());
        }
        let locked =
            BTreeSet::from_iter(handles.iter().filter(|it| it.holds_lock).map(|it| it.ino));
        for ino in &locked {
            tracing::warn!(ino = ino.0, "lost the locks on a file; locate it with `find -inum`");
        }
        self.with_mappings(now, |mappings, facts| {
            for ino in mappings.dirty_files(facts) {
                if predecessor == Predecessor::Dead || locked.contains(&ino) {
                    tracing::warn!(
                        ino = ino.0,
                        "discarding a file's dirty mapped pages, if it has any"
                    );
                    mappings.fence(ino);
                }
            }
        });
        self.recorder.insert(Recorder::new(ledger).into()).on_new_session(self.config.token);
        self.drain(now);
        self.core.report_open_files(now);
        self.drain(now);
        unflushed.len()
    }

    /// Makes this new file system succeed `old`, whose cluster is gone. Must precede all inputs.
    pub(crate) fn succeed(&mut self, now: Time, old: Fs) {
        if old.lost_changes().is_some() || old.has_unflushed() {
            tracing::error!("changes that were not synced are lost with the old cluster");
            self.translator.losses.errors.mark_all_directories(Status::SessionGone);
        }
        self.sessions_lost = old.sessions_lost + 1;
        let is_link = |output: &FsOutput| matches!(output, FsOutput::Link(_));
        self.outputs.extend(old.outputs.into_iter().filter(is_link));
        let close = |link| FsOutput::Link(LinkAction::Close { link });
        self.outputs.extend(old.links.into_iter().map(close));
        old.job_bytes_min.into_iter().for_each(|bytes_min| self.enable_jobs(bytes_min));
        if let Some(Recorder { mut ledger, .. }) = old.recorder.map(|it| *it) {
            let keys = Vec::from_iter(ledger.records().map(|record| record.key()));
            keys.into_iter().for_each(|key| ledger.remove(key));
            self.recorder.insert(Recorder::new(ledger).into()).on_new_session(self.config.token);
        }
        self.drain(now);
    }

    /// Allocates only handles above `last`, because the kernel may have others that are unknown.
    pub(crate) fn skip_handles(&mut self, last: u64) {
        self.translator.skip_handles(last);
    }

    /// The sessions of earlier processes that may still exist: the configuration with which to join
    /// each, and until when the kernel relies on its delegations.
    pub(crate) fn earlier_sessions(&self) -> Vec<(dfs_client::Config, Time)> {
        let Some(Recorder { ledger, session, .. }) = self.recorder.as_deref() else {
            return Vec::new();
        };
        let describe = |record| match record {
            Record::Session { token, cached_until } if Some(token) != *session => {
                let own = self.config_with_members();
                let mut config = dfs_client::Config::with_token(own.nodes, token.into());
                config.cluster = own.cluster;
                Some((config, cached_until))
            }
            _ => None,
        };
        ledger.records().filter_map(describe).collect()
    }

    /// Whether unlinked files stay allocated for the inherited handles without an earlier session.
    pub(crate) fn holds_inherited_files(&self) -> bool {
        self.core.are_open_files_reported()
    }

    pub(crate) fn on_earlier_session_ended(&mut self, session: SessionId) {
        self.recorder.iter_mut().for_each(|it| it.ledger.remove(Key::Session(session)));
    }

    /// Logs the inodes whose buffered changes did not outlive their session.
    pub(super) fn log_losses(inos: &BTreeSet<InodeId>) {
        for ino in inos {
            tracing::error!(
                ino = ino.0,
                "changes to an inode may be lost; locate it with `find -inum`"
            );
        }
    }

    /// A file on which an application holds or awaits a lock. Locks belong to the session, so they
    /// cannot be handed over.
    pub(crate) fn locked_file(&self) -> Option<InodeId> {
        let mut handles = self.translator.locking_handles().filter_map(|id| self.describe(id));
        let found =
            handles.find(|open| open.holds_lock || self.translator.awaits_lock(open.handle));
        found.map(|open| open.ino)
    }

    /// Fails the requests that are waiting for a lock, since a successor could not answer them.
    pub(crate) fn fail_lock_waits(&mut self, now: Time) {
        self.translator.fail_lock_waits();
        self.drain(now);
    }

    /// See [`Mappings::begin_handover`].
    pub(crate) fn begin_handover(&mut self, now: Time) {
        self.with_mappings(now, Mappings::begin_handover);
        self.drain(now);
    }

    pub(crate) fn is_writing_back_stores(&self) -> bool {
        self.kernel_cache.has_drains() || self.mappings.writebacks().detached_bytes() > 0
    }

    /// Whether nothing is in progress that a successor would have to finish.
    pub(crate) fn is_idle(&self) -> bool {
        self.translator.in_flight() == 0
            && self.mappings.writebacks().is_empty()
            && self.held_requests().next().is_none()
            && self.kernel_cache.is_idle()
            && self.grants.is_empty()
    }

    /// Brings the ledger up to date, and returns whether all changes are committed.
    pub(crate) fn sweep_ledger(&mut self, now: Time) -> bool {
        self.recorder.iter_mut().for_each(|it| it.sweep_now());
        self.update_ledger(now);
        self.recorder.as_ref().is_some_and(|recorder| {
            !recorder.ledger.changes().any(|record| matches!(record, Record::Unflushed(_)))
        })
    }

    /// Called when the successor has the connection. From then on, this state machine only answers
    /// recalls. It keeps its open references, so that unlinked files survive until the successor
    /// has reported its own.
    pub(crate) fn retire(&mut self) {
        self.recorder = None;
        self.mappings.retire();
        self.kernel_cache.retire();
    }

    /// Called after each input.
    pub(super) fn update_ledger(&mut self, now: Time) {
        while let Some(key) = self.translator.losses.errors.pop_changed() {
            self.recorder.iter_mut().for_each(|recorder| recorder.outdated.push(key));
        }
        let Some(mut recorder) = self.recorder.take() else {
            return self.translator.losses.relinked.clear();
        };
        let Recorder { ledger, outdated, touched, journal_seen, next_sweep, .. } = &mut *recorder;

        let written = touched.drain(..).filter(|ino| self.is_unflushed(*ino));
        for ino in written.chain(self.core.new_changes(journal_seen).flatten().copied()) {
            let record = Record::Unflushed(ino);
            if ledger.get(Key::Inode(ino)) != Some(record) {
                self.record_links(ledger, ino);
                ledger.insert(record);
            }
        }
        while let Some(ino) = self.translator.losses.relinked.pop() {
            if self.needs_links(ino) {
                self.record_links(ledger, ino);
            }
        }

        if now >= *next_sweep {
            *next_sweep = now + SWEEP_INTERVAL;
            outdated.extend(self.translator.locking_handles().map(Key::Handle));
            // Most of these are still unflushed, and need not be sorted.
            let ancestors = self.record_needed_ancestors(ledger);
            let changed = ledger
                .changes()
                .filter(|old| !matches!(old, Record::Link(link) if ancestors.contains(link)))
                .filter(|old| self.current_record(old.key(), Some(*old)) != Some(*old));
            outdated.extend(changed.map(|record| record.key()));
        }

        // The process may die after any write. Record the consequences of a loss before its inode
        // is changed, which sorts later, and remove records last.
        outdated.sort_unstable();
        outdated.retain(|key| {
            let Some(record) = self.current_record(*key, ledger.get(*key)) else { return true };
            if let Record::Handle(OpenHandle { ino, mode: Some(_), .. }) = record {
                self.record_links(ledger, ino);
            }
            ledger.insert(record);
            false
        });
        outdated.drain(..).for_each(|key| ledger.remove(key));
        self.recorder = Some(recorder);
    }

    /// Asserts that a crash now would be reported.
    pub(super) fn check_ledger(&self) {
        let Some(Recorder { ledger, .. }) = self.recorder.as_deref() else { return };
        let changed = self.core.dirty_files().into_iter().chain(self.core.unflushed_inodes());
        for ino in changed.filter(|ino| self.core.is_unflushed(*ino)) {
            assert!(matches!(ledger.get(Key::Inode(ino)), Some(Record::Unflushed(_))), "{ino}");
        }
        for key in self.translator.losses.errors.keys() {
            assert!(ledger.get(key).is_some(), "{key:?}");
        }
        for record in ledger.records() {
            if let Record::Handle(recorded) = record {
                let open = self.describe(recorded.handle).expect("recorded handles are open");
                assert_eq!((open.ino, open.is_fenced), (recorded.ino, recorded.is_fenced));
            }
        }
    }

    /// Whether the inode could lose changes, in this process or through an inherited handle.
    fn needs_links(&self, ino: InodeId) -> bool {
        self.is_unflushed(ino) || self.translator.is_inode_open(ino)
    }

    fn record_links(&self, ledger: &mut Ledger, ino: InodeId) {
        for link in self.translator.losses.parents.links_of(ino) {
            ledger.insert(Record::Link(link));

            let mut directory = link.entry.directory;
            while let Some(above) = self.translator.losses.parents.named_link(directory)
                && let record = Record::Link(above)
                && ledger.get(record.key()) != Some(record)
            {
                ledger.insert(record);
                directory = above.entry.directory;
            }
        }
    }

    /// Returns the links of the directories above the inodes that could lose changes. Records those
    /// that have been moved.
    fn record_needed_ancestors(&self, ledger: &mut Ledger) -> BTreeSet<Link> {
        let mut ancestors = BTreeSet::new();
        for record in ledger.changes() {
            let Record::Link(mut link) = record else { continue };
            if !self.needs_links(link.ino) {
                continue;
            }
            while let Some(above) = self.translator.losses.parents.named_link(link.entry.directory)
                && ancestors.insert(above)
            {
                link = above;
            }
        }

        ancestors.iter().for_each(|link| ledger.insert(Record::Link(*link)));
        ancestors
    }

    /// Whether the mount would lose anything if it ended now.
    pub(super) fn has_unflushed(&self) -> bool {
        self.core.dirty_files().into_iter().any(|ino| self.is_unflushed(ino))
            || !self.core.unflushed_inodes().is_empty()
            || !self.mappings.writebacks().is_empty()
    }

    fn is_unflushed(&self, ino: InodeId) -> bool {
        self.core.is_unflushed(ino) || self.mappings.writebacks().has_detached(ino)
    }

    fn current_record(&self, key: Key, old: Option<Record>) -> Option<Record> {
        match (key, old) {
            (Key::Session(_), _) => old,
            (Key::Handle(handle), _) => self.describe(handle).map(Record::Handle),
            (Key::Link { ino, .. }, _) if !self.needs_links(ino) => None,
            (Key::Link { ino, .. }, _) => {
                let links = self.translator.losses.parents.links_of(ino);
                links.map(Record::Link).find(|record| record.key() == key)
            }
            (Key::Inode(ino), Some(Record::Unflushed(_))) if self.is_unflushed(ino) => old,
            _ => self.translator.losses.errors.describe(key),
        }
    }

    fn describe(&self, handle: Handle) -> Option<OpenHandle> {
        let holds_lock = |ino, kind, key| self.core.holds_lock(ino, kind, key);
        let open = self.translator.describe_handle(handle, holds_lock)?;
        let mode = self.mappings.twins().mode(handle);
        Some(OpenHandle {
            is_cached: self.kernel_cache.is_cached(open.ino, handle),
            mode: mode.map(|mode| OpenMode { truncate: false, exclusive: false, ..mode }),
            ..open
        })
    }
}
