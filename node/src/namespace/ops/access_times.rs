//! Updates the access times of files that clients have read, and lists the updates for other
//! clients' caches.

use std::time::Duration;

use dfs_proto::types::{InodeId, Timestamp};
use dfs_proto::wire::access_times::{AccessUpdates, MarkedFiles, is_outdated};
use dfs_proto::wire::namespace::OpReply;

use crate::namespace::Namespace;
use crate::namespace::tables::is_frozen;

/// How long a read may take to be reported, or an update to reach a responsive client.
const DELIVERY_TIME: Duration = Duration::from_secs(60);
/// Maximum size of the updates in one round of renewals, for all sessions together.
const SENT_BYTES_MAX: usize = 128 << 20;

impl Namespace {
    /// Needs no space, and skips the files that a fork or snapshot shares. Versions and cached
    /// images stay as they are, so forks, saves and `dfs diff` see no change.
    pub(in crate::namespace) fn mark_read(
        &mut self,
        reads: &[(InodeId, Timestamp)],
        now: Timestamp,
    ) -> OpReply {
        let mut files = Vec::new();
        for &(ino, seen) in reads {
            let Some((inode, None)) = self.store.find(ino) else { continue };
            let (atime, ctime): (Timestamp, Timestamp) = (inode.atime.into(), inode.ctime.into());
            // A time that an application has set since the read takes precedence.
            let was_set = atime != seen && now < ctime.after(DELIVERY_TIME);
            if inode.file().is_some() && !is_frozen(ino) && is_outdated(atime, now) && !was_set {
                self.store.change_inode(ino, |inode| inode.atime = now.into());
                files.push(ino);
            }
        }
        if !files.is_empty() {
            let batch = MarkedFiles { index: self.applied(), time: now, files };
            let previous = self.header.last_access_update;
            self.header.last_access_update = batch.index;
            self.access_updates.push(previous, batch);
        }
        OpReply::Done
    }

    /// The updates after the log index `known`, if there are any.
    pub(crate) fn access_updates(&self, known: u64) -> Option<AccessUpdates> {
        let through = Some(self.header.last_access_update).filter(|last| *last > known)?;
        let batches = self.access_updates.after(
            known,
            SENT_BYTES_MAX / self.sessions().len().max(1),
            |oldest| self.time() < oldest.after(DELIVERY_TIME),
        );
        Some(AccessUpdates { through, batches })
    }
}
