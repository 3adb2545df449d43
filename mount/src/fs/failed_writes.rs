//! Detects the truncation that the kernel issues after a failed asynchronous write.
//!
//! When an extending write via io_uring or io_submit(2) fails, Linux truncates the file back to its
//! cached size (`fuse_do_truncate`). That would destroy data that another mount has appended in the
//! meantime, so the mount ignores the truncation. Partially written data remains, as with write(2).
//!
//! After a thread's write fails, the mount looks at that thread's next request other than a write.
//! If that request truncates the same file, it is attributed to the kernel. An application's
//! truncation does not match this rule, because Linux always precedes that truncation with a
//! GETXATTR for `security.capability`. However, an earlier asynchronous write could fail between
//! that GETXATTR and the truncation. Writes that are in flight when their thread sends a GETXATTR
//! are therefore no longer tracked.
//!
//! A crash fails the writes in flight without the successor's knowledge. At first, the successor
//! therefore rejects a truncation through an inherited handle unless it has seen the GETXATTR.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::fs::requests::{Handle, Reply, Request};
use crate::fs::tracked_request::{TrackedRequest, TrackedRequests};

/// Maximum number of tracked threads. The kernel's truncation immediately follows the failed write,
/// so few threads need tracking at a time.
const THREADS_MAX: usize = 256;

/// Tracks threads with a recently failed write.
#[derive(Debug, Default)]
pub(super) struct FailedWrites {
    /// Maps a thread to the file of its failed write, until the thread sends a request other than a
    /// write.
    threads: BTreeMap<u32, InodeId>,
    recovery: Option<Recovery>,
}

/// The time after a crash.
#[derive(Debug)]
struct Recovery {
    /// Set by the first request.
    until: Option<Time>,
    last_inherited: Handle,
    /// The threads that have sent a GETXATTR.
    threads: BTreeSet<u32>,
}

impl FailedWrites {
    pub(crate) fn on_crash(&mut self, last_inherited: Option<Handle>) {
        let threads = BTreeSet::new();
        self.recovery =
            last_inherited.map(|last_inherited| Recovery { until: None, last_inherited, threads });
    }

    /// Observes a request, and returns whether it may be the kernel's reaction to a crash.
    pub(crate) fn is_in_doubt(&mut self, now: Time, thread: u32, request: &Request) -> bool {
        self.recovery.take_if(|it| *it.until.get_or_insert(now + limits::OP_TIMEOUT) <= now);
        let Some(Recovery { last_inherited, threads, .. }) = &mut self.recovery else {
            return false;
        };
        threads.extend(matches!(request, Request::Xattr { .. }).then_some(thread));
        matches!(request, Request::Truncate { handle, .. }
            if *handle <= *last_inherited && !threads.contains(&thread))
    }

    /// Observes a request, and returns whether it is a kernel-initiated truncation.
    pub(crate) fn on_request(
        &mut self,
        states: &mut TrackedRequests,
        state: &mut TrackedRequest,
        request: &Request,
    ) -> bool {
        if let Request::Write { ino, .. } = request {
            // Threads outside our PID namespace all have ID 0 and cannot be tracked.
            state.written = (state.thread != 0).then_some(*ino);
            return false;
        }
        if let Request::Xattr { .. } = request {
            states
                .values_mut()
                .filter(|other| other.thread == state.thread)
                .for_each(|other| other.written = None);
        }
        let failed = self.threads.remove(&state.thread);
        matches!(request, Request::Truncate { ino, .. } if failed == Some(*ino))
    }

    pub(crate) fn on_reply(
        &mut self,
        &TrackedRequest { thread, written, .. }: &TrackedRequest,
        reply: &Reply,
    ) {
        if let (Some(ino), Reply::Error(_)) = (written, reply) {
            if self.threads.len() >= THREADS_MAX {
                self.threads.pop_first();
            }
            self.threads.insert(thread, ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dfs_proto::status::Status;
    use dfs_proto::wire::namespace::SetAttributes;

    use super::*;
    use crate::fs::requests::WriteKind;

    /// With io_submit(2), the application keeps running while its write is in flight.
    #[test]
    fn application_truncate_racing_with_failed_write_is_allowed() {
        const THREAD: u32 = 7;
        let ino = InodeId(5);
        let handle = Handle(1);
        let bytes = Bytes::from_static(b"x");
        let write =
            Request::Write { ino, handle, offset: 0, bytes, kind: WriteKind::At, sync: false };
        let getxattr = Request::Xattr { ino, name: b"security.capability".to_vec() };
        let truncate = Request::Truncate { ino, handle, set: SetAttributes::default() };
        for sends_getxattr in [false, true] {
            let mut writes = FailedWrites::default();
            let mut states = TrackedRequests::default();
            let new = || TrackedRequest { thread: THREAD, ..TrackedRequest::default() };
            let mut first = new();
            writes.on_request(&mut states, &mut first, &write);
            states.insert(1, first);
            if sends_getxattr {
                writes.on_request(&mut states, &mut new(), &getxattr);
            }
            writes.on_reply(&states[&1], &Reply::Error(Status::NoSpace));
            assert_eq!(writes.on_request(&mut states, &mut new(), &truncate), !sends_getxattr);
        }
    }
}
