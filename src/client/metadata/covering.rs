//! Tracks which [pages of files](super::file_pages) to fetch, and which files from them are being
//! revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::hashed_entry::HashedEntry;
use crate::ids::{CallId, RevocationId};

/// After this time without a miss or a hit, the count of misses starts again.
const IDLE_AFTER: Duration = Duration::from_secs(60);

const MISSES_MAX: usize = 4096;

/// The fetching of pages, and the losses of covered files that are in progress.
#[derive(Default)]
pub(crate) struct Covering {
    /// Lookup misses of files that were about to be read, less those of absent names.
    read_misses: usize,
    last_used: Time,
    pub(crate) paused_until: Time,
    /// Directories with pages to fetch. One page is in flight at a time, to spare the leader.
    pub(crate) wanted: BTreeSet<InodeId>,
    pub(crate) is_fetching: bool,
    /// (directory, file, revocation): the copy is gone, but the kernel may still have it, or its
    /// open may be unreported. Until then, the file depends on the directory's delegation.
    pub(crate) revoking: BTreeMap<(InodeId, InodeId, RevocationId), HashedEntry>,
    /// Calls that wait for such revocations, and those that may check again.
    pub(crate) waiting: Vec<CallId>,
    pub(crate) ready: Vec<CallId>,
}

impl Covering {
    pub(crate) fn on_read_miss(&mut self, now: Time) {
        (self.read_misses, self.last_used) = ((self.read_misses(now) + 1).min(MISSES_MAX), now);
    }

    /// Called when a lookup has found nothing. Pages cannot answer such lookups, so a build that
    /// searches include paths is better served by listings.
    pub(crate) fn on_absent(&mut self) {
        self.read_misses = self.read_misses.saturating_sub(1);
    }

    /// Called when a page has served a lookup.
    pub(crate) fn on_hit(&mut self, now: Time) {
        self.last_used = now;
    }

    pub(crate) fn read_misses(&self, now: Time) -> usize {
        if now.since(self.last_used) <= IDLE_AFTER { self.read_misses } else { 0 }
    }

    pub(crate) fn on_revoking(&mut self, cover: HashedEntry, file: InodeId, id: RevocationId) {
        self.revoking.insert((cover.directory, file, id), cover);
    }

    pub(crate) fn on_revoked(&mut self, id: RevocationId) {
        self.revoking.retain(|(.., other), _| *other != id);
        self.ready.append(&mut self.waiting);
    }

    /// The directory's files that are being revoked.
    pub(crate) fn revoking_in(&self, directory: InodeId) -> impl Iterator<Item = InodeId> {
        let later = self.revoking.range((directory, InodeId(0), RevocationId(0))..);
        later.take_while(move |((by, ..), _)| *by == directory).map(|((_, file, _), _)| *file)
    }
}
