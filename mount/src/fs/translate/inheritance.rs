//! Converts the translator's handles and errors to and from the records of the ledger.

use std::collections::BTreeSet;

use dfs_client::LossScope;
use dfs_proto::posix::locks::LockKind;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use super::Translator;
use crate::fs::ledger::{OpenHandle, Record};
use crate::fs::requests::Handle;

impl Translator {
    /// Omits the cache and open modes, which the translator does not know.
    pub(crate) fn describe_handle(
        &self,
        handle: Handle,
        holds_lock: impl Fn(InodeId, LockKind, u64) -> bool,
    ) -> Option<OpenHandle> {
        let directory = self.opens.handles.stream(handle);
        let ino = directory.or(self.opens.handles.file(handle))?;
        Some(OpenHandle {
            handle,
            ino,
            is_directory: directory.is_some(),
            is_cached: false,
            mode: None,
            has_locked: self.locks.owners(handle).next().is_some(),
            holds_lock: self.locks.owners(handle).any(|(kind, key)| holds_lock(ino, kind, key)),
            is_fenced: self.locks.check(handle).is_err(),
        })
    }

    /// Reopens the handles, and fences the same ones as [`Translator::on_locks_lost`].
    pub(crate) fn inherit_handles(&mut self, handles: &[OpenHandle]) {
        self.opens.is_inherited = true;
        let locked = BTreeSet::from_iter(
            handles.iter().filter_map(|open| open.holds_lock.then_some(open.ino)),
        );
        for open in handles {
            self.opens.handles.inherit(open.handle, open.ino, open.is_directory);
            let may_rely_on_lock =
                locked.contains(&open.ino) && open.mode.is_some() && !open.has_locked;
            if open.is_fenced || open.holds_lock || may_rely_on_lock {
                self.locks.on_writes_lost(open.handle);
            }
        }
        self.on_new_session();
    }

    /// The handles that have been used for locking.
    pub(crate) fn locking_handles(&self) -> impl Iterator<Item = Handle> {
        self.locks.handles()
    }

    pub(crate) fn awaits_lock(&self, handle: Handle) -> bool {
        self.locks.is_waiting(&self.calls, handle)
    }

    pub(crate) fn fail_lock_waits(&mut self) {
        self.locks.fail_waits(&mut self.calls);
    }

    /// Whether the inode's next fsync will report lost changes.
    pub(crate) fn has_lost(&self, ino: InodeId) -> bool {
        self.lost.contains(&ino)
    }

    pub(crate) fn loss_scopes(&self) -> impl Iterator<Item = LossScope> {
        self.losses.scopes()
    }

    pub(crate) fn describe_loss(&self, scope: LossScope) -> Option<Record> {
        let is_reported_outside = self.losses.is_reported_outside(scope)?;
        Some(Record::Loss { scope, is_reported_outside })
    }

    pub(crate) fn inherit_loss(&mut self, scope: LossScope, is_reported_outside: bool) {
        self.losses.record(scope, Status::SessionGone);
        if is_reported_outside {
            self.losses.on_reported_outside(scope);
        }
    }
}
