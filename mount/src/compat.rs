//! Former public paths and names, kept so that existing code still compiles.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, Cookie, InodeId};
use dfs_proto::wire::namespace::DirectoryEntry;

use crate::fs::mmap::diff::{Diff, Writeback};
use crate::fs::mmap::page_request::{PageRequest, PageRequests};
use crate::fs::requests::{Handle, Reply, Token};

pub use crate::fs::mmap::reservations as mapped_space;
pub use crate::fs::{kernel_cache, requests, translate};
pub use crate::fuse::{caller, convert, lock_request, metrics, notifier, server};
pub use crate::process::{
    daemonize, dead_mount, embedded, flush_record, http as web_pages, mount_helper, mounting,
    remount, run,
};

pub mod args {
    pub use crate::process::args::{NOSUID_NODEV as HARMLESS, *};
}

pub mod guard {
    pub use crate::process::abort_on_exit::AbortOnExit as Guard;
}

pub mod mapped_pages {
    pub use crate::fs::mmap::page_request::PageChange;
    pub use crate::fs::mmap::twins::Twins as MappedPages;
}

pub mod replies {
    pub use crate::fuse::replies::*;
    pub use crate::fuse::request_limit::*;
}

pub mod signal_watch {
    pub use crate::fuse::signal_watch::SignalWatch;
    pub use crate::fuse::syscall_probe::*;
}

pub mod signals {
    pub use crate::fuse::signal_watch::thread_exists;
    pub use crate::process::signals::*;
}

#[doc(hidden)]
impl args::MountOptions {
    pub fn is_for_all(&self) -> bool {
        self.allows_other_users()
    }
}

#[doc(hidden)]
impl requests::Context {
    pub const NOT_TOLD: u32 = Self::UNKNOWN_ID;
}

#[doc(hidden)]
impl kernel_cache::KernelCache {
    pub fn sabotage(&mut self) {
        self.inject_bug()
    }

    /// Marks the upcoming recall `id` as the recall of a write delegation. Such a recall waits for
    /// the page writeback even if requests hold page locks. That cannot deadlock, because none of
    /// this mount's requests waits for the recall.
    pub fn mark_write_recall(&mut self, id: u64) {
        self.write_back_recalls.insert(id);
    }

    pub fn write_back(&mut self, now: Time, id: u64, ino: InodeId, timeout: Duration) {
        self.drop_parts(now, id, vec![requests::KernelInvalidation::Inode { ino }], timeout)
    }
}

#[doc(hidden)]
impl mapped_pages::MappedPages {
    pub fn has_uncopied(&self, ino: InodeId) -> bool {
        self.lacks_twins(ino)
    }

    pub fn has_unshadowed(&self, ino: InodeId) -> bool {
        self.lacks_twins(ino)
    }

    /// The modified ranges of written-back data. Pages without twins are returned in full.
    pub fn changed(&self, ino: InodeId, offset: u64, bytes: &Bytes) -> Vec<(u64, Bytes)> {
        let pages = self.changed_pages(ino, offset, bytes);
        pages.iter().flat_map(Diff::runs).map(|run| (run.offset, run.bytes)).collect()
    }

    /// No file needs an invalidation any more to get rid of its twins.
    pub fn take_obsolete(&mut self, _: impl Fn(InodeId) -> bool) -> Option<InodeId> {
        None
    }

    pub fn take_outlived(&mut self, exclusive: impl Fn(InodeId) -> bool) -> Option<InodeId> {
        self.take_obsolete(exclusive)
    }
}

#[doc(hidden)]
impl mapped_space::MappedSpace {
    pub fn on_reply(
        &mut self,
        (token, state): (u64, &mut PageRequest),
        reply: &Reply,
        may_have_holes: impl Fn(InodeId) -> bool,
    ) -> Option<u64> {
        let probes = mapped_space::PROBES_MAX;
        self.hold_reply(Time(0), (token, state), reply, probes, may_have_holes)?;
        self.needed(token)
    }

    pub fn divide(&self, ino: InodeId, parts: Vec<(u64, Bytes)>) -> Vec<(u64, Bytes)> {
        let diffs = self.divide_diffs(ino, parts.into_iter().map(Diff::plain).collect());
        diffs.into_iter().map(|diff| (diff.offset, diff.bytes)).collect()
    }

    pub fn on_space(
        &mut self,
        now: Time,
        (token, states): (u64, &PageRequests),
        result: Result<dfs_client::Reply, Status>,
    ) -> Option<mapped_space::SpaceOutcome> {
        self.on_reservation(now, token, states, result)
    }
}

#[doc(hidden)]
impl translate::Translator {
    /// Records the changes lost with a session.
    #[doc(hidden)]
    pub fn on_changes_lost(
        &mut self,
        files: &std::collections::BTreeSet<dfs_proto::types::InodeId>,
        others: &std::collections::BTreeSet<dfs_proto::types::InodeId>,
        is_writable: impl Fn(crate::fs::requests::Handle) -> bool,
    ) {
        self.on_inodes_lost(files, others, is_writable);
    }

    /// Makes the next fsync of each directory fail.
    #[doc(hidden)]
    pub fn on_data_lost(&mut self, status: dfs_proto::status::Status) {
        self.losses.errors.mark_all_directories(status);
    }

    pub fn write_parts(
        &mut self,
        token: u64,
        (ino, handle): (InodeId, Handle),
        (offset, length): (u64, u32),
        sync: bool,
        parts: Vec<(u64, Bytes)>,
    ) {
        let parts = parts.into_iter().map(Diff::plain).collect();
        let writeback = Writeback { ino, offset, length, sync, parts };
        self.write_back(Token(token), handle, writeback)
    }
}

#[doc(hidden)]
impl translate::handles::Handles {
    pub fn store_batch(
        &mut self,
        handle: Handle,
        after: Cookie,
        entries: Vec<DirectoryEntry>,
        (newest_cookie, end): (Cookie, bool),
        directory: Attributes,
        changes: u64,
    ) {
        let batch =
            translate::handles::Batch { after, entries: entries.into(), end, directory, changes };
        self.set_batch(handle, batch, newest_cookie)
    }

    pub fn add_user(&mut self, ino: InodeId) -> bool {
        self.add_ref(ino)
    }

    pub fn remove_user(&mut self, ino: InodeId) -> bool {
        self.drop_ref(ino)
    }
}
