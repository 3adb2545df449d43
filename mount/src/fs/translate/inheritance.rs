//! Converts the translator's handles to and from the records of the ledger, and catches up on the
//! inodes that the kernel knows only from an earlier process.

use std::collections::BTreeSet;

use dfs_client::Call;
use dfs_proto::posix::locks::LockKind;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::Query;

use super::Translator;
use super::calls::{Continuation, Deferred};
use super::replies::attributes_of;
use crate::fs::ledger::OpenHandle;
use crate::fs::requests::{Context, Handle, Reply, Request, Token};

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
            has_error: self.losses.errors.has_handle(handle),
            fails_close: self.locks.close_errors.contains_key(&handle),
            is_creator: self.opens.handles.is_creator(handle),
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
            self.opens.handles.creators.extend(open.is_creator.then_some(open.handle));
            self.locks
                .close_errors
                .extend(open.fails_close.then_some((open.handle, Status::SessionGone)));
            self.opens.unseen.insert(open.ino);
            if open.is_directory {
                self.losses.parents.on_directory_used(open.ino);
            }
            let may_rely_on_lock =
                locked.contains(&open.ino) && open.mode.is_some() && !open.has_locked;
            if open.is_fenced || open.holds_lock || may_rely_on_lock {
                self.locks
                    .fence(open.handle, open.mode.is_some() || open.is_fenced && open.is_creator);
            }
        }
        self.on_new_session();
    }

    /// Starts a request. If its meaning depends on whether an inode is a `.snap` or in a snapshot,
    /// and this process has not seen that inode yet, fetches its attributes first.
    pub(super) fn start_when_seen(&mut self, token: Token, context: Context, request: Request) {
        let inos = match request {
            _ if !self.opens.is_inherited => [ROOT; 2],
            Request::Open { ino, mode } if mode.write => [ino; 2],
            Request::MakeNode { parent, .. } | Request::RemoveDirectory { parent, .. } => {
                [parent; 2]
            }
            Request::Rename { from_parent, to_parent, .. } => [from_parent, to_parent],
            Request::Link { ino, parent, .. } => [ino, parent],
            _ => [ROOT; 2],
        };
        let is_unseen = |ino: &InodeId| {
            *ino != ROOT && (self.lookups(*ino) == 0 || self.opens.unseen.contains(ino))
        };
        if let Some(ino) = inos.into_iter().find(is_unseen) {
            let deferred = Box::new(Deferred { token, context, request, ino });
            self.calls
                .call(Continuation::Inspect(deferred), Call::Query(Query::Attributes { ino }));
        } else {
            self.start_when_traced(token, context, request);
        }
    }

    pub(super) fn on_inspected(
        &mut self,
        Deferred { token, context, request, ino }: Deferred,
        result: Result<dfs_client::Reply, Status>,
    ) {
        match result.and_then(attributes_of) {
            Ok(attributes) => self.record_snapshot_flags(&attributes),
            // The request itself knows which error the kernel expects.
            Err(Status::Stale | Status::NotFound) => {}
            Err(status) => return self.calls.reply(token, Reply::Error(status)),
        }
        self.opens.unseen.remove(&ino);
        if self.lookups(ino) == 0 {
            // The kernel holds the inode, so a FORGET will follow.
            self.count_lookup(ino);
        }
        self.start_when_seen(token, context, request);
    }

    pub(crate) fn skip_handles(&mut self, last: u64) {
        self.opens.handles.skip(last);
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

    pub(crate) fn is_inode_open(&self, ino: InodeId) -> bool {
        self.opens.handles.is_inode_open(ino)
    }
}
