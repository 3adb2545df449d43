//! Tracks the lock owners of each file handle, in order to release their locks on close.
//!
//! The kernel sends FLUSH for every close(2), and RELEASE when the last reference to the open file
//! is dropped. Any close releases the process's fcntl locks on that file, whereas flock and OFD
//! locks last until RELEASE. The only fcntl locks left by then are those granted after the close.
//! RELEASE can therefore release all remaining locks taken through the handle, regardless of kind.

use std::collections::{BTreeMap, BTreeSet};

use dfs_client::Call;
use dfs_proto::posix::locks::{LockKind, LockRange};
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{LockWait, SetLock};

use super::calls::{CallId, CallQueue, Continuation, Effect, LockAcquirer};
use crate::fs::requests::{Handle, Reply, Token};

/// The locks of all open files.
#[derive(Debug, Default)]
pub(super) struct HandleLocks {
    /// Lock owners (lock kind and owner ID) that have requested locks through each handle.
    owners: BTreeMap<Handle, BTreeSet<(LockKind, u64)>>,
    /// Fenced handles, whose locks or buffered writes were lost when a session expired. Another
    /// client may have modified the file since, so I/O on these handles fails until they are
    /// closed. The value is whether the handle is writable, in which case close(2) fails too.
    fenced: BTreeMap<Handle, bool>,
    /// The writable handles whose close has to report a loss, until their next fsync.
    pub close_errors: BTreeMap<Handle, Status>,
    /// The call ID of each blocking lock request, by token.
    waiting: BTreeMap<Token, CallId>,
    /// The blocking lock requests that were interrupted without a signal.
    failing: BTreeSet<Token>,
}

impl HandleLocks {
    /// Fails if the handle has lost locks or data.
    pub(crate) fn check(&self, handle: Handle) -> Result<(), Status> {
        if self.fenced.contains_key(&handle) { Err(Status::SessionGone) } else { Ok(()) }
    }

    /// The handles that have been used for locking.
    pub(crate) fn handles(&self) -> impl Iterator<Item = Handle> {
        self.owners.keys().copied()
    }

    pub(crate) fn owners(&self, handle: Handle) -> impl Iterator<Item = (LockKind, u64)> {
        self.owners.get(&handle).into_iter().flatten().copied()
    }

    /// Whether a blocking lock request through the handle is in flight.
    pub(crate) fn is_waiting(&self, calls: &CallQueue, handle: Handle) -> bool {
        self.waiting.values().any(|id| {
            matches!(calls.continuation(*id),
                Some(Continuation::Lock { acquirer: Some(acquirer), .. })
                    if acquirer.handle == handle)
        })
    }

    /// Interrupts the request if it is waiting for a lock.
    pub(crate) fn on_interrupt(&self, calls: &mut CallQueue, token: Token) {
        if let Some(&CallId(id)) = self.waiting.get(&token) {
            calls.effect(Effect::Interrupt { id });
        }
    }

    /// Makes all waiting requests fail, unless they have just been granted.
    pub(crate) fn fail_waits(&mut self, calls: &mut CallQueue) {
        for (&token, &CallId(id)) in &self.waiting {
            if self.failing.insert(token) {
                calls.effect(Effect::Interrupt { id });
            }
        }
    }

    /// Fences handles after the session's locks were lost, and returns the files that had locks.
    /// `held_lock` returns whether an owner held a lock, and `is_writable` whether a handle is
    /// writable.
    pub(crate) fn on_locks_lost(
        &mut self,
        files: &[(Handle, InodeId)],
        held_lock: impl Fn(InodeId, LockKind, u64) -> bool,
        is_writable: impl Fn(Handle) -> bool,
    ) -> BTreeSet<InodeId> {
        let mut files_with_lost_locks = BTreeSet::new();
        for &(handle, ino) in files {
            let mut owners = self.owners.get(&handle).into_iter().flatten();
            if owners.any(|&(kind, key)| held_lock(ino, kind, key)) {
                self.fence(handle, is_writable(handle));
                files_with_lost_locks.insert(ino);
            }
        }
        // An application may lock through one descriptor and write through another, or from a child
        // process as with flock(1), so fence the file's other handles too. There are two
        // exceptions. If a handle has been used for locking but held no lock, its application will
        // lock again before writing. A read-only handle cannot damage the file, and its application
        // may never lock (`tail -f`).
        for &(handle, ino) in files {
            let has_owner = self.owners.get(&handle).is_some_and(|owners| !owners.is_empty());
            if files_with_lost_locks.contains(&ino) && !has_owner && is_writable(handle) {
                self.fence(handle, true);
            }
        }
        files_with_lost_locks
    }

    /// Fences a handle that has lost locks or uncommitted data.
    pub(crate) fn fence(&mut self, handle: Handle, is_writable: bool) {
        self.fenced.insert(handle, is_writable);
    }

    /// Acquires or releases a lock.
    pub(crate) fn set(
        &mut self,
        calls: &mut CallQueue,
        token: Token,
        ino: InodeId,
        handle: Handle,
        lock: SetLock,
    ) {
        let acquirer = lock.mode.map(|_| LockAcquirer { handle, kind: lock.kind, key: lock.key });
        self.add_owner(acquirer);
        let waits = lock.mode.is_some() && lock.wait != LockWait::Never;
        let id = calls.call(Continuation::Lock { token, acquirer }, Call::Lock { ino, lock });
        if waits {
            self.waiting.insert(token, id);
        }
    }

    fn add_owner(&mut self, acquirer: Option<LockAcquirer>) {
        if let Some(LockAcquirer { handle, kind, key }) = acquirer {
            self.owners.entry(handle).or_default().insert((kind, key));
        }
    }

    /// Called with the result of [`HandleLocks::set`] or [`HandleLocks::flush`].
    pub(crate) fn on_set(
        &mut self,
        calls: &mut CallQueue,
        token: Token,
        acquirer: Option<LockAcquirer>,
        result: Result<dfs_client::Reply, Status>,
    ) {
        self.waiting.remove(&token);
        // Without a pending signal, the kernel would turn EINTR into its internal ERESTARTSYS.
        let is_failing = self.failing.remove(&token);
        let result = result.map_err(|status| if is_failing { Status::SessionGone } else { status });
        // Another thread may have closed the descriptor in the meantime, which removed the owner.
        // No further FLUSH will come, so record the owner again for RELEASE.
        self.add_owner(acquirer.filter(|_| result.is_ok()));
        calls.reply(token, result.map_or_else(Reply::Error, |_| Reply::Done));
    }

    /// Handles FLUSH: releases the fcntl locks of the lock owner `key`, and reports a loss to a
    /// writer that may never call fsync.
    pub(crate) fn flush(
        &mut self,
        calls: &mut CallQueue,
        token: Token,
        ino: InodeId,
        handle: Handle,
        key: u64,
        sync_error: Option<Status>,
    ) {
        if let Some(owners) = self.owners.get_mut(&handle) {
            owners.remove(&(LockKind::Fcntl, key));
        }
        let fenced = (self.fenced.get(&handle) == Some(&true)).then_some(Status::SessionGone);
        if let Some(status) = fenced.or(self.close_errors.get(&handle).copied()).or(sync_error) {
            calls.call(Continuation::Unlock, unlock(ino, LockKind::Fcntl, key));
            return calls.reply(token, Reply::Error(status));
        }
        // Fast path: most applications never lock.
        if self.owners.is_empty() {
            return calls.reply(token, Reply::Done);
        }
        // This sends no message if the owner holds no lock on the file.
        calls.call(Continuation::Lock { token, acquirer: None }, unlock(ino, LockKind::Fcntl, key));
    }

    /// Handles RELEASE: releases all remaining locks taken through the handle.
    pub(crate) fn release(&mut self, calls: &mut CallQueue, ino: InodeId, handle: Handle) {
        self.fenced.remove(&handle);
        self.close_errors.remove(&handle);
        for (kind, key) in self.owners.remove(&handle).unwrap_or_default() {
            calls.call(Continuation::Unlock, unlock(ino, kind, key));
        }
    }
}

fn unlock(ino: InodeId, kind: LockKind, key: u64) -> Call {
    Call::Lock {
        ino,
        lock: SetLock {
            kind,
            key,
            range: LockRange::WHOLE,
            mode: None,
            wait: LockWait::Never,
            pid: 0,
        },
    }
}
