//! Reads data sets without the leader. After many lookups of small files have missed, the session
//! fetches [pages](crate::metadata::file_pages) of their directories. A directory's `FILES`
//! delegation then *covers* those files.
//!
//! A lookup copies the file's row into the ordinary caches, under a `READ` delegation that only the
//! client records. The kernel caches only such copies, so recalling a file works as usual. Losing
//! `FILES` recalls all copies from that directory.
//!
//! The leader finds the holders through the file's directory, and skips the session that requests
//! the change. That session therefore voids the row itself. It also revokes its copy before it
//! changes a covered file's links. It never requests a write delegation on a covered directory, so
//! it returns `FILES` once it has changed many entries.

use std::time::Duration;

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::posix::xattr::ACCESS_ACL;
use dfs_proto::types::{Attributes, Cookie, Delegation, InodeId, Name};
use dfs_proto::wire::file_page::{Row, may_have_row};
use dfs_proto::wire::message::{Grant, Request, Response};
use dfs_proto::wire::namespace::{FilePage, Op, Query, QueryReply};

use super::Cluster;
use super::prefetch::inline_bytes;
use crate::ids::CallId;
use crate::metadata::allowance::{ITEM_BYTES, QUERY_BYTES};
use crate::metadata::delegations::VOLATILE;
use crate::metadata::dentries::Entry;
use crate::metadata::hashed_entry::HashedEntry;
use crate::metadata::revocations::Cause;
use crate::requests::{Body, Completed, RequestPurpose};

/// Pages are fetched once the files that were looked up for reading would fill this fraction of
/// the delegation table. Listings serve smaller working sets.
const TABLE_FRACTION: usize = 32;
/// No pages are fetched for this long after the session has returned some for its own change.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of directories that wait for their turn.
const WANTED_MAX: usize = 1 << 12;

/// Fetching and using pages.
impl Cluster {
    /// Serves a lookup from a page, and copies the row into the ordinary caches.
    pub(super) fn find_covered(&mut self, directory: InodeId, name: &Name) -> Option<Attributes> {
        let (now, cache) = (self.io.now, &mut self.cache);
        if !cache.delegations.is_valid(now, directory, Delegation::FILES)
            || cache.in_flight.has_overflowed()
            || cache.in_flight.is_changing_name(directory, name)
        {
            return None;
        }
        let (Row { attributes, mut layout, .. }, acl) =
            self.file_pages.find_with_acl(directory, name)?;
        let ino = attributes.ino;
        if cache.in_flight.is_changing_inode(ino) || cache.delegations.holds_write(ino) {
            return None;
        }
        // A holder that has left would be mistaken for one that the map does not list yet.
        let map = self.io.map.as_ref()?;
        for chunk in &mut layout.chunks {
            chunk.holders.retain(|node| map.member(*node).is_some());
        }
        cache.delegations.mark_used(directory);
        cache.delegations.cover(HashedEntry::new(directory, name), &attributes);
        if let Some(acl) = acl {
            cache.delegations.store_acl(&attributes, ACCESS_ACL, &acl);
        }
        if cache.holds_names(directory) {
            cache.dentries.store(directory, name, Entry::Present(ino));
        }
        // The row may be from a page that was refetched because the chunks have moved.
        self.layouts.invalidate(ino);
        self.file_pages.allowance.on_hit(QUERY_BYTES + inline_bytes(&layout.extents));
        self.layouts.store_file(layout);
        self.covering.on_hit(now);
        self.attributes(ino)
    }

    /// Called when the ordinary caches have served a lookup. A listing fills them without layouts,
    /// so reading the file would still take a request.
    pub(super) fn on_lookup_hit(&mut self, directory: InodeId, name: &Name, found: &Attributes) {
        if self.is_reading_data_set()
            && may_have_row(found)
            && !self.layouts.contains(found.ino)
            && self.find_covered(directory, name).is_none()
            && self.cache.shuffle_prefetch.on_lookup_miss()
            && self.is_paged(directory)
        {
            self.want_pages(directory);
        }
    }

    /// Called when a read has failed with a cached layout.
    pub(crate) fn on_stale_layout(&mut self, ino: InodeId) {
        self.layouts.invalidate(ino);
        if let Some(directory) = self.cache.delegations.covered_by(ino) {
            self.file_pages.on_stale_row(directory, ino);
            self.want_pages(directory);
        }
    }

    /// Whether the directory's files are fetched as pages, which makes listing it pointless.
    pub(crate) fn is_paged(&self, directory: InodeId) -> bool {
        self.is_reading_data_set()
            && self.io.now >= self.covering.paused_until
            // The leader does not grant this while other sessions keep changing the directory.
            && self.cache.delegations.is_valid(self.io.now, directory, Delegation::NAMES)
    }

    /// Observes a completed request, after its grants were recorded.
    pub(super) fn update_pages(&mut self, completed: &Completed) {
        let Completed { body, purpose, result, write_set, is_current, .. } = completed;
        let reply = match result {
            Ok(Response::QueryReply { answer, grants, .. }) if *is_current => {
                Some((answer, grants))
            }
            _ => None,
        };
        match (body, reply) {
            (Body::Op(op), _) if !self.io.has_injected_bug(InjectedBug::OwnRowKept) => {
                let changed = write_set.iter().flat_map(|write_set| &write_set.inodes);
                changed.chain(op.footprint().acquired).for_each(|ino| self.file_pages.void(*ino));
                op.footprint().directories().for_each(|ino| self.file_pages.on_own_change(ino));
            }
            (
                Body::Plain(Request::Query(Query::Lookup { parent, .. })),
                Some((QueryReply::Attributes(found), _)),
            ) if may_have_row(found) && self.is_paged(*parent) => {
                self.file_pages.on_miss(*parent);
                self.want_pages(*parent);
            }
            (Body::Plain(Request::Query(Query::Lookup { .. })), Some((QueryReply::Absent, _))) => {
                self.covering.on_absent()
            }
            (&Body::Plain(Request::Query(Query::Files { directory, after })), _)
                if *purpose == RequestPurpose::PrefetchFiles =>
            {
                self.covering.is_fetching = false;
                self.file_pages.allowance.spend(QUERY_BYTES);
                match reply {
                    Some((QueryReply::Files(page), grants)) => {
                        self.on_page(directory, after, page, grants)
                    }
                    Some(_) => _ = self.covering.wanted.remove(&directory),
                    // The leader is busy or has changed, so wait for the next miss.
                    None => {
                        self.covering.wanted.remove(&directory);
                        return;
                    }
                }
                self.fetch_page();
            }
            _ => {}
        }
    }

    fn is_reading_data_set(&self) -> bool {
        let misses_min = self.cache.delegations.inodes_max() / TABLE_FRACTION;
        self.covering.read_misses(self.io.now) >= misses_min
    }

    fn want_pages(&mut self, directory: InodeId) {
        if self.covering.wanted.len() < WANTED_MAX && self.file_pages.next_page(directory).is_some()
        {
            self.covering.wanted.insert(directory);
        }
        self.fetch_page();
    }

    fn fetch_page(&mut self) {
        // What is earned later goes to the directories that are in use then.
        if !self.file_pages.allowance.is_available() {
            self.covering.wanted.clear();
        }
        while !self.covering.is_fetching
            && let Some(&directory) = self.covering.wanted.first()
        {
            match self.file_pages.next_page(directory).filter(|_| self.may_cover(directory)) {
                Some(after) => {
                    self.covering.is_fetching = true;
                    let query = Query::Files { directory, after };
                    self.send_prefetch(query, RequestPurpose::PrefetchFiles);
                }
                None => _ = self.covering.wanted.remove(&directory),
            }
        }
    }

    /// Whether a page of the directory may be cached. It could predate an operation of this session
    /// that has timed out or is held back, or that changes the directory.
    fn may_cover(&self, directory: InodeId) -> bool {
        let cache = &self.cache;
        self.io.now >= self.covering.paused_until
            && !cache.delegations.holds_write(directory)
            && !self.write_state(directory).is_requested
            && !cache.in_flight.is_changing_inode(directory)
            && !cache.in_flight.has_uncertain()
            && self.awaiting_open_reports.is_empty()
    }

    fn on_page(&mut self, directory: InodeId, after: Cookie, page: &FilePage, grants: &[Grant]) {
        // Entries without a row cost the leader time too.
        let visits = u64::from(page.entries) * ITEM_BYTES / 2;
        self.file_pages.allowance.spend(visits.max(page.bytes() as u64));
        if self.cache.is_granted(grants, directory, Delegation::FILES) && self.may_cover(directory)
        {
            self.file_pages.insert(directory, after, page.clone());
        }
        if self.file_pages.next_page(directory) != Some(page.last) {
            self.covering.wanted.remove(&directory);
        }
    }
}

/// This session's own changes.
impl Cluster {
    /// Whether the session or its kernel may cache files through the directory.
    pub(super) fn covers(&self, directory: InodeId) -> bool {
        self.cache.delegations.held(directory).contains(Delegation::FILES)
            || self.covering.revoking_in(directory).next().is_some()
    }

    /// Starts to revoke the covered files whose links the operation may change, as a recall would.
    /// Returns true if the call must wait for [`Self::next_uncovered_call`], and then ask again.
    pub(crate) fn uncover_for(&mut self, call: CallId, op: &Op) -> bool {
        if self.io.has_injected_bug(InjectedBug::CoverOutlivesLink) {
            return false;
        }
        let linked = if let Op::Link { ino, .. } = op { Some(*ino) } else { None };
        let mut covers = Vec::new();
        for entry in op.footprint().names().filter(|entry| entry.changes_inode()) {
            if self.covers(entry.directory) {
                self.uncover(entry.directory);
                covers.push(HashedEntry::new(entry.directory, &entry.name));
                if let Some(row) = self.file_pages.find(entry.directory, &entry.name) {
                    self.file_pages.void(row.attributes.ino);
                }
            }
        }
        if covers.is_empty() && linked.is_none() {
            return false;
        }
        linked.into_iter().for_each(|ino| self.file_pages.void(ino));
        let delegations = &self.cache.delegations;
        let named = covers.iter().flat_map(|cover| delegations.covered_as(*cover));
        let files = named.chain(linked.filter(|ino| delegations.covered_by(*ino).is_some()));
        for ino in Vec::from_iter(files) {
            let id = self.io.next_id();
            self.revocations.begin(id, Cause::Surplus(Vec::new()));
            self.drop_delegations(Some(id), ino, Delegation::READ);
            self.advance(id);
        }
        let mut revoking = self.covering.revoking.iter();
        let must_wait =
            revoking.any(|((_, file, _), cover)| linked == Some(*file) || covers.contains(cover));
        self.covering.waiting.extend(must_wait.then_some(call));
        must_wait
    }

    /// Returns the directory's `FILES` delegation if the session keeps changing the directory, so
    /// that it can request the write delegation.
    pub(super) fn uncover(&mut self, directory: InodeId) {
        if !self.cache.delegations.held(directory).contains(Delegation::FILES)
            || self.file_pages.is_worth_keeping(directory)
        {
            return;
        }
        self.covering.paused_until = self.io.now + PAUSE;
        let id = self.io.next_id();
        self.revocations.begin(id, Cause::Surplus(vec![(directory, Delegation::FILES)]));
        self.cache.delegations.begin_return(directory);
        self.revoke(
            Some(id),
            directory,
            VOLATILE.with(Delegation::WRITE).without(Delegation::FILES),
        );
        self.advance(id);
    }

    /// Returns a call that waited for [`Self::uncover_for`] and should be started again.
    pub(crate) fn next_uncovered_call(&mut self) -> Option<CallId> {
        self.covering.ready.pop()
    }
}
