//! Tracks this mount's exclusive locks, and the pages in which they begin or end.
//!
//! Another mount may lock and change the rest of such a page, so exactly the modified bytes must be
//! written back. Any other page is either wholly locked, or not protected by a lock at all.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use dfs_proto::posix::locks::{LockKind, LockMode, LockOwner, LockRange, LockTable};
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::SetLock;

use crate::fs::requests::{Handle, Reply, Request};

/// The largest page size of the supported architectures.
const KERNEL_PAGE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct LockEdges {
    /// Lock requests in flight, by token.
    requests: BTreeMap<u64, (InodeId, Handle, SetLock)>,
    /// The exclusive locks, by the handle through which they were taken.
    tables: BTreeMap<(InodeId, Handle), LockTable>,
    /// The files of those handles.
    files: BTreeMap<Handle, InodeId>,
}

impl LockEdges {
    pub fn on_request(&mut self, token: u64, request: &Request) {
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

    pub fn on_reply(&mut self, token: u64, reply: &Reply) {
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
    pub fn released_by(&self, request: &Request) -> Option<InodeId> {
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

    /// Whether the request in flight locks only a part of its file exclusively.
    pub fn adds_edges(&self, token: u64) -> bool {
        self.requests.get(&token).is_some_and(|(_, _, lock)| {
            lock.mode == Some(LockMode::Exclusive) && lock.range != LockRange::WHOLE
        })
    }

    /// Whether the kernel may write this page back together with the edge of a lock.
    pub fn is_near_edge(&self, ino: InodeId, page: u64) -> bool {
        let start = page * PAGE_BYTES / KERNEL_PAGE_BYTES_MAX * KERNEL_PAGE_BYTES_MAX;
        self.edges(ino).any(|edge| start < edge && edge < start + KERNEL_PAGE_BYTES_MAX)
    }

    /// The offsets at which a lock begins, or before which it ends.
    fn edges(&self, ino: InodeId) -> impl Iterator<Item = u64> {
        let locks = self.tables.range(handles_of(ino)).flat_map(|(_, table)| table.iter());
        locks.flat_map(|lock| [lock.range.first, lock.range.last + 1])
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
