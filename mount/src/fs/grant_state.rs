//! The lock grants that `grants.rs` is delaying.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use super::late_sizes::LateSizes;
use super::requests::{Reply, Request};

#[derive(Debug)]
pub(super) struct Grant {
    pub reply: Reply,
    /// The locked or mapped file, or the directory of the new name.
    pub locked: InodeId,
    /// The files to bring up to date.
    pub files: Vec<InodeId>,
    /// Those whose attributes have not arrived, and the number of queries in flight.
    pub unknown: BTreeSet<InodeId>,
    pub queries: usize,
    pub error: Option<Status>,
    /// The ID of the refresh that it waits for in step 2.
    pub barrier: Option<u64>,
    /// The files that were taken out of `files` to drop their pages around held reads.
    pub partly_locked: Vec<InodeId>,
    /// The value for [`LockGrants::checked`] if the grant succeeds.
    pub acquisitions: Option<u64>,
}

impl Grant {
    pub(crate) fn new(reply: Reply, locked: InodeId, files: Vec<InodeId>) -> Self {
        Grant {
            reply,
            locked,
            files,
            unknown: BTreeSet::new(),
            queries: 0,
            error: None,
            barrier: None,
            partly_locked: Vec::new(),
            acquisitions: None,
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        matches!(self.reply, Reply::Bytes(_))
    }
}

/// The grants in progress.
#[derive(Debug, Default)]
pub(super) struct LockGrants {
    pub by_token: BTreeMap<u64, Grant>,
    /// A directory that has been delegated to this mount since the last grant in it. No other mount
    /// can have released a lock there.
    pub exclusive_directory: Option<InodeId>,
    /// The client's count of acquisitions when the last successful grant began. While that stays
    /// the same, no lock has come from another mount.
    pub checked: Option<u64>,
    pub late_sizes: LateSizes,
}

impl LockGrants {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_token.is_empty()
    }

    pub(crate) fn delayed_read(&self) -> Option<u64> {
        self.by_token.iter().find_map(|(token, grant)| grant.is_read().then_some(*token))
    }

    /// Ends the wait of the grant that has this barrier, and returns its token.
    pub(crate) fn take_barrier(&mut self, id: u64) -> Option<u64> {
        let mut all = self.by_token.iter_mut();
        all.find_map(|(token, grant)| grant.barrier.take_if(|it| *it == id).map(|_| *token))
    }

    /// Ends the grant's wait for the kernel. Returns whether it was waiting.
    pub(crate) fn take_barrier_of(&mut self, token: u64) -> bool {
        self.by_token.get_mut(&token).is_some_and(|grant| grant.barrier.take().is_some())
    }

    pub(crate) fn on_session_lost(&mut self) {
        (self.exclusive_directory, self.checked) = (None, None);
        self.by_token.values_mut().for_each(|grant| grant.acquisitions = None);
    }

    pub(crate) fn on_recall(&mut self, ino: InodeId) {
        self.exclusive_directory.take_if(|directory| *directory == ino);
    }
}

/// The file or directory in which the request may acquire a lock.
pub(super) fn locked_inode(request: &Request) -> Option<InodeId> {
    match *request {
        Request::SetLock { ino, lock, .. } => lock.mode.map(|_| ino),
        Request::MakeNode { parent, .. } | Request::Link { parent, .. } => Some(parent),
        Request::Create { parent, mode, .. } if mode.exclusive => Some(parent),
        _ => None,
    }
}
