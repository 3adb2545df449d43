//! Tracks the acquisition of write delegations on existing directories, and the calls that are
//! waiting for any delegation request.
//!
//! The session first obtains the delegation and then lists the directory, unless the complete
//! listing is cached. Its own changes to the directory wait meanwhile, so that the listing stays
//! accurate. The root is never acquired.
//!
//! Listing a large directory pays off only if many changes follow (the ski rental problem). The
//! session therefore abandons a long listing, estimates the directory's size, and sends its changes
//! to the leader. Once those changes have cost about as much as a full listing, it tries again. The
//! same rule applies after a recall, so a shared directory is not listed over and over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::{Cookie, InodeId};
use dfs_proto::wire::namespace::{DirectoryEntry, Op, Query};
use dfs_proto::{delegation_costs, limits};

use crate::ids::CallId;
use crate::lru::Lru;
use crate::metadata::directory_contents::DirectoryContents;

/// A directory with up to this many entries is always worth listing.
const SMALL_ENTRIES_MAX: usize = 8 * limits::READDIR_ENTRIES_MAX;
/// A listing is abandoned once it reaches this multiple of the directory's estimated size. The next
/// estimate is then at least that large.
const ESTIMATE_MARGIN: usize = 4;
/// An estimate is at most this multiple of the entries listed so far. Sizes are extrapolated from
/// the range of readdir cookies, which overestimates them if many entries have been removed.
const EXTRAPOLATION_MAX: usize = 64;
/// Maximum number of size estimates, and their lifetime. The lifetime restarts whenever this
/// session changes the directory through the leader.
const ESTIMATES_MAX: usize = 1024;
const ESTIMATE_LIFETIME: Duration = Duration::from_secs(10);

/// The estimated size of a large directory.
#[derive(Debug, Default)]
struct Estimate {
    entries: usize,
    /// This session's changes through the leader since it last requested the delegation.
    changes: usize,
    expires: Time,
}

#[derive(Debug, Default)]
struct Acquisition {
    /// The entries received so far.
    contents: DirectoryContents,
    first_cookie: Option<Cookie>,
    /// The listing is abandoned at this size or time.
    entries_max: usize,
    deadline: Time,
}

/// One reply to a listing query.
pub(crate) struct Page<'a> {
    pub(crate) entries: &'a [DirectoryEntry],
    pub(crate) parent: InodeId,
    pub(crate) newest_cookie: Cookie,
    pub(crate) end: bool,
}

/// The directory acquisitions in progress.
#[derive(Debug, Default)]
pub(crate) struct DirectoryAcquisitions {
    in_progress: BTreeMap<InodeId, Acquisition>,
    estimates: Lru<InodeId, Estimate>,
    /// Calls waiting for a delegation request, a listing or a return. Some may have ended since.
    pub(crate) waiting: BTreeSet<CallId>,
    /// Whether a call is waiting for all acquisitions to finish. No new one starts meanwhile, so
    /// that the call cannot starve.
    pub(crate) awaits_all: bool,
    /// Calls that have already asked for what they need to run locally.
    attempted: BTreeSet<CallId>,
}

/// The next step in listing a directory.
#[derive(Debug)]
pub(crate) enum Listing {
    /// Send this query for the next page.
    Next(Query),
    /// The listing is complete.
    Complete(DirectoryContents),
    /// The directory has too many entries to be delegated now.
    TooLong,
}

impl DirectoryAcquisitions {
    /// Starts an acquisition. Calls wait for it, so it may use only half of their `op_timeout`.
    pub(crate) fn begin(&mut self, now: Time, directory: InodeId, op_timeout: Duration) {
        let mut entries_max = SMALL_ENTRIES_MAX;
        if let Some(estimate) = self.estimate(now, directory) {
            estimate.changes = 0;
            entries_max = estimate.entries.saturating_mul(ESTIMATE_MARGIN);
        }
        let deadline = now + op_timeout / 2;
        self.in_progress
            .insert(directory, Acquisition { entries_max, deadline, ..Acquisition::default() });
    }

    /// Records that the leader changed the directory for this session.
    pub(crate) fn on_changed_by_leader(&mut self, now: Time, directory: InodeId) {
        if let Some(estimate) = self.estimate(now, directory) {
            estimate.changes += 1;
            estimate.expires = now + ESTIMATE_LIFETIME;
        }
    }

    pub(crate) fn is_worth_listing(&self, now: Time, directory: InodeId) -> bool {
        self.estimates.get(&directory).is_none_or(|estimate| {
            let spent = estimate.changes * delegation_costs::CHANGE;
            now >= estimate.expires || spent >= delegation_costs::listing(estimate.entries)
        })
    }

    /// Whether a listing is in progress that may take seconds.
    pub(crate) fn is_listing_large_directory(&self) -> bool {
        self.in_progress.values().any(|listing| listing.entries_max > SMALL_ENTRIES_MAX)
    }

    /// Whether the listing of this directory has outgrown the size that is always worth listing.
    pub(crate) fn is_long_listing(&self, directory: InodeId) -> bool {
        let listing = self.in_progress.get(&directory);
        listing.is_some_and(|listing| listing.contents.len() >= SMALL_ENTRIES_MAX)
    }

    fn estimate(&mut self, now: Time, directory: InodeId) -> Option<&mut Estimate> {
        self.estimates.use_mut(&directory).filter(|estimate| now < estimate.expires)
    }

    fn set_estimate(&mut self, now: Time, directory: InodeId, entries: usize) {
        self.estimates.remove(&directory);
        if entries >= SMALL_ENTRIES_MAX {
            let estimate = Estimate { entries, changes: 0, expires: now + ESTIMATE_LIFETIME };
            self.estimates.use_or_insert(directory, || estimate);
        }
        if self.estimates.len() > ESTIMATES_MAX {
            self.estimates.pop_oldest();
        }
    }

    pub(crate) fn contains(&self, directory: InodeId) -> bool {
        self.in_progress.contains_key(&directory)
    }

    /// Whether an operation with an unresolved name must wait, because the name could refer to a
    /// directory being acquired.
    pub(crate) fn may_block(&self, op: &Op) -> bool {
        may_affect_any_directory(op) && !self.in_progress.is_empty()
    }

    /// Whether the call may ask for what it needs to run locally. Each tries once, and then falls
    /// back to the leader.
    pub(crate) fn take_attempt(&mut self, call: CallId) -> bool {
        self.attempted.insert(call)
    }

    pub(crate) fn on_call_finished(&mut self, call: CallId) {
        self.attempted.remove(&call);
    }

    /// Adds a call whose operation has to wait.
    pub(crate) fn add_waiting(&mut self, call: CallId, op: &Op) {
        self.waiting.insert(call);
        self.awaits_all |= may_affect_any_directory(op);
    }

    /// Returns the query for the first page of the listing.
    pub(crate) fn first_query(directory: InodeId) -> Query {
        listing_query(directory, Cookie(0))
    }

    /// Adds a page of the listing. All listings in progress may use `bytes_max` together.
    pub(crate) fn on_listed(
        &mut self,
        now: Time,
        directory: InodeId,
        page: &Page,
        bytes_max: usize,
    ) -> Listing {
        let bytes: usize = self.in_progress.values().map(|listing| listing.contents.bytes()).sum();
        let Some(listing) = self.in_progress.get_mut(&directory) else { return Listing::TooLong };
        listing.contents.extend(page.entries);
        // Replace the names with their hashes once this listing uses a quarter of the memory limit,
        // to leave room for the session's other directories.
        listing.contents.shrink(bytes_max / 4);
        let count = listing.contents.len();
        if page.end {
            let mut contents = std::mem::take(&mut listing.contents);
            contents.parent = page.parent;
            contents.newest_cookie = page.newest_cookie;
            self.set_estimate(now, directory, count);
            return Listing::Complete(contents);
        }
        let Some(last) = page.entries.last() else { return Listing::TooLong };
        let first = *listing.first_cookie.get_or_insert(page.entries[0].cookie);
        if count < listing.entries_max && now < listing.deadline && bytes <= bytes_max {
            return Listing::Next(listing_query(directory, last.cookie));
        }
        let span = |until: Cookie| until.0.saturating_sub(first.0).max(1);
        let factor = span(page.newest_cookie).div_ceil(span(last.cookie));
        let extrapolated = count * factor.min(EXTRAPOLATION_MAX as u64) as usize;
        let entries = extrapolated.max(listing.entries_max);
        self.set_estimate(now, directory, entries);
        Listing::TooLong
    }

    /// Called when the acquisition of a directory or file has finished. Returns the calls to retry,
    /// some of which may have to wait again.
    pub(crate) fn end(&mut self, directory: InodeId) -> BTreeSet<CallId> {
        self.in_progress.remove(&directory);
        self.take_waiting()
    }

    /// Returns the calls to retry.
    pub(crate) fn take_waiting(&mut self) -> BTreeSet<CallId> {
        self.awaits_all = false;
        std::mem::take(&mut self.waiting)
    }
}

/// Whether the operation can affect a directory that it identifies only by name.
fn may_affect_any_directory(op: &Op) -> bool {
    matches!(op, Op::Rmdir { .. } | Op::RemoveTree(_) | Op::Rename { .. })
}

fn listing_query(directory: InodeId, after: Cookie) -> Query {
    Query::ReadDirectory { ino: directory, after, limit: limits::READDIR_ENTRIES_MAX as u32 }
}
