//! Tracks this mount's exclusive locks, whose release must wait for the stores that they protect.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use dfs_proto::posix::locks::{LockKind, LockMode, LockOwner, LockRange, LockTable};
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::SetLock;

use crate::fs::requests::{Handle, Reply, Request};

#[derive(Debug, Default)]
pub(crate) struct ExclusiveLocks {
    /// Lock requests in flight, by token.
    requests: BTreeMap<u64, (InodeId, Handle, SetLock)>,
    /// The exclusive locks, by the handle through which they were taken.
    tables: BTreeMap<(InodeId, Handle), LockTable>,
    /// The files of those handles.
    files: BTreeMap<Handle, InodeId>,
}

impl ExclusiveLocks {
    pub(crate) fn on_request(&mut self, token: u64, request: &Request) {
        match *request {
            Request::SetLock { ino, handle, lock } => {
                self.requests.insert(token, (ino, handle, lock));
            }
            Request::Flush { ino, key, .. } => {
                self.unlock(ino, owner(LockKind::Fcntl, key), LockRange::WHOLE)
            }
            Request::Release { handle } => {
                self.files.remove(&handle).inspect(|ino| _ = self.tables.remove(&(*ino, handle)));
            }
            _ => {}
        }
    }

    pub(crate) fn on_reply(&mut self, token: u64, reply: &Reply) {
        if let (Some((ino, handle, lock)), Reply::Done) = (self.requests.remove(&token), reply) {
            let owner = owner(lock.kind, lock.key);
            self.unlock(ino, owner, lock.range);
            if lock.mode == Some(LockMode::Exclusive) {
                let table = self.tables.entry((ino, handle)).or_default();
                table.set(owner, lock.range, lock.mode, lock.pid);
                self.files.insert(handle, ino);
            }
        }
    }

    /// The file in which the request releases or downgrades an exclusive lock.
    pub(crate) fn released_by(&self, request: &Request) -> Option<InodeId> {
        let (ino, owner, range) = match *request {
            Request::SetLock { ino, lock, .. } if lock.mode != Some(LockMode::Exclusive) => {
                (ino, owner(lock.kind, lock.key), lock.range)
            }
            Request::Flush { ino, key, .. } => (ino, owner(LockKind::Fcntl, key), LockRange::WHOLE),
            Request::Release { handle } => {
                let ino = *self.files.get(&handle)?;
                return (!self.tables[&(ino, handle)].is_empty()).then_some(ino);
            }
            _ => return None,
        };
        let mut tables = self.tables.range(handles_of(ino));
        tables.any(|(_, table)| table.holds_in(owner, range)).then_some(ino)
    }

    fn unlock(&mut self, ino: InodeId, owner: LockOwner, range: LockRange) {
        for (_, table) in self.tables.range_mut(handles_of(ino)) {
            table.set(owner, range, None, 0);
        }
    }
}

fn handles_of(ino: InodeId) -> RangeInclusive<(InodeId, Handle)> {
    (ino, Handle(0))..=(ino, Handle(u64::MAX))
}

fn owner(kind: LockKind, key: u64) -> LockOwner {
    LockOwner { kind, session: SessionId(0), key }
}
