//! Refreshes the open files that a lock may protect; see `fs/grants.rs`.

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::KernelCache;
use super::held::HeldReply;
use super::in_flight::InFlight;
use super::page_use::PageUse;
use crate::fs::requests::{ContentCache, Reply, Token};

impl KernelCache {
    /// The readable open files that may be out of date. Without the session's lease, recalls may
    /// have been missed, so that is all of them.
    pub(crate) fn unverified_files(&mut self, has_lease: bool) -> Vec<InodeId> {
        self.files.unverified_files(has_lease)
    }

    pub(crate) fn page_use(&mut self, ino: InodeId) -> Option<&mut PageUse> {
        self.files.page_use(ino)
    }

    pub(crate) fn is_open(&self, ino: InodeId) -> bool {
        self.files.is_open(ino)
    }

    /// Called after an inspection, whose version omits what a silent mount has buffered. That
    /// mount's recall has made the pages stale, unless their lease has expired instead.
    pub(crate) fn on_inspected(&mut self, now: Time, ino: InodeId) {
        if self.files.get(ino).is_some_and(|file| file.has_expired_lease(now)) {
            self.files.on_lease_lost(now, ino);
        }
    }

    pub(crate) fn on_visit_refused(&mut self, ino: InodeId) {
        self.files.on_visit_refused(ino);
    }

    /// Starts a refresh that nothing waits for, if the file needs one.
    pub(crate) fn refresh_file(&mut self, now: Time, ino: InodeId) {
        self.files.refresh(ino, None);
        self.advance(now);
    }

    /// Refreshes each file as for a lock on it. If that takes time, returns `true`, and later emits
    /// a reply with the token `id`. The grant may hold the lock of a `directory`.
    pub(crate) fn refresh_files(
        &mut self,
        now: Time,
        id: u64,
        files: &[InodeId],
        directory: Option<InodeId>,
    ) -> bool {
        let (id, mut reply, mut waits) = (Token(id), Reply::Done, 0);
        for &ino in files {
            let request = InFlight::Lock { ino };
            // Awaiting an inode lock takes a visit, which that directory lock could block.
            let is_held = match directory {
                Some(_) => self.files.verify(now, ino, id),
                None => self.files.hold(now, id, 0, &request, &mut reply, &mut self.notifications),
            };
            waits += usize::from(is_held);
        }
        if waits > 0 {
            let (content, countdown) = (ContentCache::Bypass, self.countdown(now));
            let locks = |ino| InFlight::Name { parents: [ino; 2], name: None, cacheable: true };
            self.requests.begin(id, 0, directory.map_or(InFlight::Lock { ino: files[0] }, locks));
            self.held.add(id, HeldReply { reply, content, waits, countdown });
            self.advance(now);
        }
        waits > 0
    }
}
