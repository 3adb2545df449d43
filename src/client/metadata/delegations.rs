//! The session's delegations, the lease that covers them, and the attributes, ACLs and link
//! targets cached under them.
//!
//! `READ` allows caching an inode's attributes and data, and `NAMES` allows caching a directory's
//! entries (see [`super::dentries`]). Both are *volatile*: the leader records them only in memory.
//! `WRITE` is exclusive, is part of the replicated state, and ends only through the Raft log.
//! Cached data is dropped together with its delegation.
//!
//! `FILES` on a directory is volatile too. When one of the files that it *covers* is used, the
//! table gets a `READ` delegation on the file, which the leader has no record of (see
//! [`crate::cluster`]).
//!
//! `Delegation::DATA` is what remains of `READ` on an open file when only its attributes or links
//! change. The client caches nothing under it, but the kernel keeps the file's pages.
//!
//! `Delegation::SEARCH` covers the permissions of a busy directory (see [`super::search`]).
//!
//! The client and the leader share no clock. The client counts the lease from when it *sent* the
//! renewal, and the leader counts from when the renewal arrived, so the lease always expires on the
//! client first. Each client sends one small renewal message per second.
//!
//! After the lease expires, the cache is kept but not used. Each renewal reply carries a generation
//! number (`era` on the wire), which increases when the leader cancels (*voids*) the session's
//! volatile delegations. If the number is unchanged, the cache is valid again.
//!
//! A new leader extends the lease only after the client has *reclaimed* its volatile delegations by
//! listing them. A client whose lease has expired drops them instead.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::sparse_maps::decrement;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, Delegation, FileKind, InodeId, Name, SNAPSHOTS, Term};
use dfs_proto::wire::inode::XattrSet;
use dfs_proto::wire::message::Grant;

use super::delegated_directories::DelegatedDirectories;
use super::hashed_entry::HashedEntry;
use super::kept_names::KeptNames;
use super::search::SearchCache;
use super::write_state::WriteState;
use super::xattrs::{ACL_NAMES, CachedXattrs, is_cacheable_acl};
use crate::lru::Lru;

/// How long the client uses its delegations after sending a renewal. To allow for clock drift, the
/// client shortens the lease by `SESSION_MARGIN` and the leader lengthens it by the same amount.
const LEASE: Duration = limits::SESSION_LEASE.saturating_sub(limits::SESSION_MARGIN);
/// Delegations that the leader holds only in memory, and that must be reclaimed after a leader
/// change.
pub(crate) const VOLATILE: Delegation =
    Delegation(PAGES.0 | Delegation::NAMES.0 | Delegation::FILES.0 | Delegation::SEARCH.0);
/// Delegations that the leader recalls before the inode is renamed or loses a name.
const NAMED: Delegation = Delegation(Delegation::READ.0 | Delegation::SEARCH.0);
/// Delegations under which the kernel may keep a file's pages.
pub(crate) const PAGES: Delegation = Delegation(Delegation::READ.0 | Delegation::DATA.0);
/// Delegations that allow caching attributes, layout and data.
pub(crate) const CONTENT: Delegation = Delegation(Delegation::READ.0 | Delegation::WRITE.0);
/// Maximum number of idle write delegations returned at a time.
const IDLE_WRITERS_RETURNED: usize = 1024;
/// Prefetching is disabled if the delegation limit is below this. One listing can add
/// `READDIR_ENTRIES_MAX` delegations, which would evict the working set.
const PREFETCH_INODES_MIN: usize = 8 * limits::READDIR_ENTRIES_MAX;
/// Delegations on deleted inodes are returned once there are enough to be worth a request.
const DELETED_MIN: usize = 64;
/// Maximum number of deleted inodes whose delegations are returned per lease renewal, so that mass
/// deletion is not slowed down. The rest are left to LRU eviction.
const DELETED_MAX: usize = 1024;

/// How the contents of a reply compete for space in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retention {
    /// They count as recently used.
    Normal,
    /// Like `Normal`, but the application has not asked for them.
    Prefetched,
    /// They are a by-product of a long scan, and must not evict the working set.
    EvictFirst,
}

/// The delegations on one inode, and the metadata cached under them.
#[derive(Debug, Default)]
struct InodeDelegations {
    /// Never empty.
    delegation: Delegation,
    /// Cached only under [`CONTENT`].
    attributes: Option<Attributes>,
    target: Option<Box<[u8]>>,
    /// The inode's entry, if it has no other. Cached only under [`CONTENT`], which another
    /// session's rename or link recalls.
    only_entry: Option<HashedEntry>,
    /// They belong to `attributes`: they are unusable without them, and are dropped when others are
    /// stored. Under `WRITE` they are kept, because only this session can change them.
    xattrs: Option<Box<CachedXattrs>>,
    /// Another client may still be changing an entry of this directory, so replies may predate the
    /// change. Cleared by the next grant of `NAMES`.
    entries_changing: bool,
    /// The inode was created locally and has no [`VOLATILE`] delegations yet. Caching is safe
    /// without them, because no other session can know of the inode.
    is_new: bool,
    /// The write delegation was acquired on an existing inode, which other sessions may have open.
    is_acquired: bool,
    /// The directory whose `FILES` delegation implies `READ`, unless that was granted directly.
    covered_by: Option<HashedEntry>,
}

/// The lease that covers all delegations, with the term and generation of its last renewal.
#[derive(Debug, Default)]
struct Lease {
    term: Term,
    generation: u64,
    until: Time,
    /// How often read delegations may have ended without a recall.
    breaks: u64,
}

/// The delegations of one session.
#[derive(Default)]
pub(crate) struct DelegationTable {
    lease: Lease,
    held: Lru<InodeId, InodeDelegations>,
    /// For each inode, the number of delegation returns in progress. New grants on these inodes are
    /// ignored, because the leader may process the return after the grant, which would cancel the
    /// grant.
    returning: BTreeMap<InodeId, u32>,
    /// Maximum number of inodes with delegations. Write delegations do not count, because they are
    /// returned differently.
    inodes_max: usize,
    /// Number of inodes with `WRITE`.
    write_delegation_count: usize,
    /// Write delegation states, for inodes that are not in the default state.
    writes: IdMap<InodeId, WriteState>,
    /// Number of `writes` with `is_returning`.
    returning_write_count: usize,
    /// Inodes that this session has deleted. The leader never recalls their delegations.
    deleted: BTreeSet<InodeId>,
    /// Inodes moved from `deleted` at a lease renewal. Their delegations are due to be returned.
    deleted_due: BTreeSet<InodeId>,
    /// Inodes whose attributes were prefetched and have not been used.
    unused: BTreeSet<InodeId>,
    /// Whether the delegations on `unused` are being returned.
    returns_unused: bool,
    /// Index of `covered_by`, with the file.
    covered: BTreeSet<(HashedEntry, InodeId)>,
    pub(crate) search: SearchCache,
    pub(crate) kept_names: KeptNames,
    /// Injects [`crate::::OldAclKept`].
    pub(crate) keeps_old_acls: bool,
}

impl DelegationTable {
    pub(crate) fn new() -> Self {
        DelegationTable { inodes_max: limits::CLIENT_DELEGATIONS_MAX, ..DelegationTable::default() }
    }

    // --- lease

    /// Handles the reply to a renewal sent at `sent`. Returns whether the leader has voided the
    /// volatile delegations.
    pub(crate) fn on_renewed(&mut self, sent: Time, term: Term, generation: u64) -> bool {
        // Generation 0 means that the leader did not extend the lease, for example because the
        // reclaim is still pending.
        if term < self.lease.term || generation == 0 {
            return false; // The lease expires unless a later renewal extends it.
        }
        // In a new term, generation 1 means that the reclaim arrived in time.
        let expected = if term > self.lease.term { 1 } else { self.lease.generation };
        if generation < expected {
            return false; // A newer reply has overtaken this one.
        }
        // An earlier leader may have stopped waiting for a recall, and died before saying so.
        if term > self.lease.term && sent >= self.lease.until {
            self.lease.breaks += 1;
        }
        self.lease.term = term;
        self.lease.generation = generation;
        self.lease.until = self.lease.until.max(sent + LEASE);
        if self.deleted.len() >= DELETED_MIN {
            self.deleted_due = std::mem::take(&mut self.deleted);
        }
        generation > expected
    }

    /// Whether `term` is new and the session holds volatile delegations under an expired lease.
    /// They must not be reclaimed: an earlier leader may have voided them and died before saying
    /// so.
    pub(crate) fn may_be_void(&self, now: Time, term: Term) -> bool {
        term > self.lease.term
            && now >= self.lease.until
            && self.held.values().any(|held| held.delegation.intersects(VOLATILE))
    }

    /// Removes all volatile delegations and returns the list.
    pub(crate) fn void(&mut self) -> Vec<(InodeId, Delegation)> {
        self.lease.breaks += 1;
        let all =
            self.held.iter().map(|(ino, held)| (ino, held.delegation.without(Delegation::WRITE)));
        let all: Vec<_> = all.filter(|(_, delegation)| !delegation.is_empty()).collect();
        all.iter().for_each(|(ino, _)| _ = self.revoke(*ino, Delegation::WRITE));
        all
    }

    /// All volatile delegations that the leader has granted, for a reclaim.
    pub(crate) fn volatile(&self) -> Vec<(InodeId, Delegation)> {
        let granted = self.held.iter().filter(|(_, held)| held.covered_by.is_none());
        let all = granted.map(|(ino, held)| (ino, held.delegation.without(Delegation::WRITE)));
        all.filter(|(_, delegation)| !delegation.is_empty()).collect()
    }

    // --- delegations

    /// The lease expiry, possibly in the past, if the session holds any of the `wanted`
    /// delegations.
    pub(crate) fn valid_until(&self, ino: InodeId, wanted: Delegation) -> Option<Time> {
        let held = self.held.get(&ino)?;
        held.delegation.intersects(wanted).then_some(self.lease.until)
    }

    pub(crate) fn lease_breaks(&self) -> u64 {
        self.lease.breaks
    }

    pub(crate) fn has_lease(&self, now: Time) -> bool {
        now < self.lease.until
    }

    /// Whether any of the `wanted` delegations is valid now.
    pub(crate) fn is_valid(&self, now: Time, ino: InodeId, wanted: Delegation) -> bool {
        self.valid_until(ino, wanted).is_some_and(|until| now < until)
    }

    /// The delegations on the inode, even if the lease has expired.
    pub(crate) fn held(&self, ino: InodeId) -> Delegation {
        self.held.get(&ino).map_or(Delegation::NONE, |held| held.delegation)
    }

    /// Adds the delegations granted by a reply, except `WRITE`; see
    /// [`DelegationTable::grant_write`].
    pub(crate) fn grant(&mut self, grant: Grant, retention: Retention) {
        if self.is_returning(grant.ino) {
            return;
        }
        let mut delegation = Delegation(grant.delegation.0 & VOLATILE.0);
        if delegation.contains(Delegation::SEARCH) {
            match self.holds_write(grant.ino) {
                true => delegation = delegation.without(Delegation::SEARCH),
                false => self.search.begin(grant.ino),
            }
        }
        if !delegation.is_empty() {
            let new = InodeDelegations::default;
            let held = match retention {
                Retention::Normal | Retention::Prefetched => {
                    self.held.use_or_insert(grant.ino, new)
                }
                Retention::EvictFirst => self.held.get_or_insert_oldest(grant.ino, new),
            };
            if retention == Retention::Prefetched && held.delegation.is_empty() {
                self.unused.insert(grant.ino);
            }
            held.delegation = held.delegation.with(delegation);
            held.is_new = false;
            held.entries_changing &= !delegation.contains(Delegation::NAMES);
            if let Some(cover) = held.covered_by.take_if(|_| delegation.contains(Delegation::READ))
            {
                self.covered.remove(&(cover, grant.ino));
            }
        }
    }

    /// Caches the attributes of a file that the directory's `FILES` delegation covers.
    pub(crate) fn cover(&mut self, cover: HashedEntry, attributes: &Attributes) {
        let held = self.held.use_or_insert(attributes.ino, InodeDelegations::default);
        if held.delegation.is_empty() {
            (held.delegation, held.covered_by) = (Delegation::READ, Some(cover));
            self.covered.insert((cover, attributes.ino));
        }
        self.store_attributes(attributes);
    }

    /// The directory that covers the file, if the file has no read delegation of its own.
    pub(crate) fn covered_by(&self, ino: InodeId) -> Option<InodeId> {
        Some(self.cover_of(ino)?.directory)
    }

    pub(crate) fn cover_of(&self, ino: InodeId) -> Option<HashedEntry> {
        self.held.get(&ino)?.covered_by
    }

    /// The files for which [`Self::cover_of`] returns `cover`.
    pub(crate) fn covered_as(&self, cover: HashedEntry) -> impl Iterator<Item = InodeId> {
        self.covered.range((cover, InodeId(0))..=(cover, InodeId(u64::MAX))).map(|(_, file)| *file)
    }

    /// The files for which [`Self::covered_by`] returns the directory.
    pub(crate) fn covered_in(&self, directory: InodeId) -> impl Iterator<Item = InodeId> {
        let [first, last] = [NonZeroU32::MIN, NonZeroU32::MAX]
            .map(|name_hash| HashedEntry { directory, name_hash });
        let all = (first, InodeId(0))..=(last, InodeId(u64::MAX));
        self.covered.range(all).map(|(_, file)| *file)
    }

    /// Records a write delegation granted through the log.
    pub(crate) fn grant_write(&mut self, ino: InodeId) {
        self.add_write(ino);
    }

    /// Like [`Self::grant_write`], for an inode that already existed.
    pub(crate) fn acquire(&mut self, ino: InodeId) {
        self.add_write(ino).is_acquired = true;
    }

    /// Whether the session holds a write delegation on an inode that other sessions may have open.
    pub(crate) fn is_acquired(&self, ino: InodeId) -> bool {
        self.held.get(&ino).is_some_and(|held| held.is_acquired)
    }

    /// Records a locally created inode, which is implicitly write-delegated.
    pub(crate) fn add_new(&mut self, ino: InodeId) {
        self.add_write(ino).is_new = true;
    }

    /// Records that other sessions may know of a locally created inode. Returns whether it was
    /// still marked as new.
    pub(crate) fn clear_new(&mut self, ino: InodeId) -> bool {
        self.held.get_mut(&ino).is_some_and(|held| std::mem::take(&mut held.is_new))
    }

    /// Until when the kernel may cache data covered by the volatile delegation `wanted`.
    pub(crate) fn cached_until(&self, ino: InodeId, wanted: Delegation) -> Option<Time> {
        let held = self.held.get(&ino)?;
        (held.is_new || held.delegation.intersects(wanted)).then_some(self.lease.until)
    }

    fn add_write(&mut self, ino: InodeId) -> &mut InodeDelegations {
        self.unused.remove(&ino);
        let held = self.held.use_or_insert(ino, InodeDelegations::default);
        // The leader recalls nothing from the writer, whose local changes would outdate these.
        if held.delegation.contains(Delegation::SEARCH) {
            held.delegation = held.delegation.without(Delegation::SEARCH);
            self.search.end(ino);
            self.kept_names.on_revoked(ino);
        }
        self.kept_names.invalidate_directory(ino);
        if !held.delegation.contains(Delegation::WRITE) {
            self.write_delegation_count += 1;
            held.xattrs = None;
        }
        held.delegation = held.delegation.with(Delegation::WRITE);
        held
    }

    pub(crate) fn write_state(&self, ino: InodeId) -> WriteState {
        self.writes.get(&ino).copied().unwrap_or_default()
    }

    pub(crate) fn update_write_state(
        &mut self,
        ino: InodeId,
        change: impl FnOnce(&mut WriteState),
    ) {
        let mut state = self.writes.remove(&ino).unwrap_or_default();
        self.returning_write_count -= usize::from(state.is_returning);
        change(&mut state);
        self.returning_write_count += usize::from(state.is_returning);
        self.writes.extend((state != WriteState::default()).then_some((ino, state)));
    }

    pub(crate) fn has_write_states(&self) -> bool {
        !self.writes.is_empty()
    }

    pub(crate) fn is_returning_any_write(&self) -> bool {
        self.returning_write_count > 0
    }

    /// The inodes whose write delegation is pinned or in transition.
    pub(crate) fn write_states(&self) -> impl Iterator<Item = (InodeId, WriteState)> {
        self.writes.iter().map(|(ino, state)| (*ino, *state))
    }

    /// Whether the session holds the write delegation, even if the lease has expired.
    pub(crate) fn holds_write(&self, ino: InodeId) -> bool {
        self.held(ino).contains(Delegation::WRITE)
    }

    /// Number of inodes on which the session has `WRITE`.
    pub(crate) fn write_delegation_count(&self) -> usize {
        self.write_delegation_count
    }

    /// Whether the inode's delegations are being returned, in which case new grants are ignored.
    pub(crate) fn is_returning(&self, ino: InodeId) -> bool {
        self.returning.contains_key(&ino)
    }

    pub(crate) fn begin_return(&mut self, ino: InodeId) {
        *self.returning.entry(ino).or_default() += 1;
    }

    pub(crate) fn end_return(&mut self, ino: InodeId) {
        decrement(&mut self.returning, &ino, 1).expect("`begin_return` must precede `end_return`");
    }

    /// Removes all delegations except `keep`, and the metadata cached under them. Returns the
    /// removed delegations.
    pub(crate) fn revoke(&mut self, ino: InodeId, keep: Delegation) -> Delegation {
        let Some(held) = self.held.get_mut(&ino) else { return Delegation::NONE };
        let lost = held.delegation.without(keep);
        held.delegation = held.delegation.without(lost);
        self.write_delegation_count -= usize::from(lost.contains(Delegation::WRITE));
        held.is_acquired &= held.delegation.contains(Delegation::WRITE);
        if let Some(cover) = held.covered_by.take_if(|_| lost.contains(Delegation::READ)) {
            self.covered.remove(&(cover, ino));
        }
        if !held.delegation.intersects(CONTENT) {
            held.attributes = None;
            held.target = None;
            held.only_entry = None;
        }
        if lost.contains(Delegation::SEARCH) {
            self.search.end(ino);
        }
        if !held.delegation.intersects(NAMED) {
            self.kept_names.on_revoked(ino);
        }
        if held.delegation.is_empty() {
            self.held.remove(&ino);
            self.unused.remove(&ino);
        }
        lost
    }

    /// Records that another client is changing an entry. The leader grants no delegation on the
    /// directory until the change is complete.
    pub(crate) fn mark_entries_changing(&mut self, directory: InodeId) {
        if let Some(held) = self.held.get_mut(&directory) {
            held.entries_changing = true;
        }
    }

    /// Whether another client may be changing an entry of the directory.
    pub(crate) fn are_entries_changing(&self, directory: InodeId) -> bool {
        self.held.get(&directory).is_some_and(|held| held.entries_changing)
    }

    /// Applies the delegation limit announced by the leader.
    pub(crate) fn set_inodes_max(&mut self, inodes_max: u32) {
        self.inodes_max = limits::CLIENT_DELEGATIONS_MAX.min(inodes_max as usize);
    }

    pub(crate) fn inodes_max(&self) -> usize {
        self.inodes_max
    }

    /// Whether the delegation limit is high enough for prefetching.
    pub(crate) fn allows_prefetch(&self) -> bool {
        self.inodes_max >= PREFETCH_INODES_MIN
    }

    /// If the session is over its limit, picks up to `count` least recently used inodes without a
    /// write delegation. It picks more than necessary, so that the next grant does not exceed the
    /// limit again. It picks none while many returns are in progress, to avoid flooding the kernel
    /// with invalidations.
    ///
    /// The kernel uses open files without telling the client, so inodes that are `in_use` count as
    /// recently used, as long as they take at most half of the table. So do directories with
    /// `FILES`.
    pub(crate) fn surplus(
        &mut self,
        count: usize,
        in_use: impl Fn(InodeId) -> bool,
    ) -> Vec<(InodeId, Delegation)> {
        if self.returning.len() + count > limits::INVALIDATIONS_IN_FLIGHT_MAX {
            return Vec::new();
        }
        self.returns_unused &= !self.unused.is_empty();
        if self.returns_unused {
            return self.unused.iter().take(count).map(|ino| (*ino, self.held(*ino))).collect();
        }
        let excess =
            (self.held.len() - self.write_delegation_count).saturating_sub(self.inodes_max);
        if excess == 0 {
            return Vec::new();
        }
        let mut kept = Vec::new();
        let old = self.held.oldest_first().map(|(ino, held)| (ino, held.delegation));
        let surplus = old
            .filter(|(_, delegation)| !delegation.contains(Delegation::WRITE))
            .filter(|(ino, delegation)| {
                let is_kept = kept.len() < self.inodes_max / 2
                    && (delegation.contains(Delegation::FILES) || in_use(*ino));
                kept.extend(is_kept.then_some(*ino));
                !is_kept
            })
            .take(count.min(excess + self.inodes_max / 4))
            .collect();
        kept.into_iter().for_each(|ino| self.mark_used(ino));
        surplus
    }

    /// Whether the inode's attributes were prefetched and have not been used. Returns true only
    /// once.
    pub(crate) fn take_unused(&mut self, ino: InodeId) -> bool {
        self.unused.remove(&ino)
    }

    /// Makes [`Self::surplus`] pick all prefetched inodes that have not been used.
    pub(crate) fn return_unused(&mut self) {
        self.returns_unused = true;
    }

    /// Called when this session removes the inode's last link.
    pub(crate) fn note_deleted(&mut self, ino: InodeId) {
        if self.deleted.len() < DELETED_MAX && self.held(ino).intersects(VOLATILE) {
            self.deleted.insert(ino);
        }
    }

    /// Like [`Self::surplus`], but picks deleted inodes that are no longer in use.
    pub(crate) fn take_deleted(
        &mut self,
        count: usize,
        is_open: impl Fn(InodeId) -> bool,
    ) -> Vec<(InodeId, Delegation)> {
        let mut unused = Vec::new();
        while unused.len() < count
            && self.returning.is_empty()
            && let Some(ino) = self.deleted_due.pop_first()
        {
            let Some(held) = self.held.get(&ino) else { continue };
            if held.attributes.is_some_and(|attributes| attributes.links > 0) {
                continue; // The deletion failed.
            }
            if held.delegation.contains(Delegation::WRITE) || is_open(ino) {
                self.note_deleted(ino);
            } else {
                unused.push((ino, held.delegation));
            }
        }
        unused
    }

    /// If the session holds write delegations on too many files, picks least recently used files
    /// that are not `busy`. Skips delegated directories, which have their own limit.
    ///
    /// If some of the oldest files are busy, the result is shorter. Newer inodes are not picked in
    /// their place, because a newly delegated directory may not be in `directories` yet and would
    /// be mistaken for a file.
    pub(crate) fn idle_write_delegations(
        &self,
        directories: &DelegatedDirectories,
        busy: impl Fn(InodeId) -> bool,
    ) -> Vec<InodeId> {
        let files = self.write_delegation_count.saturating_sub(directories.len());
        let surplus = files.saturating_sub(limits::IDLE_WRITERS_MAX);
        let writers = self
            .held
            .oldest_first()
            .filter(|(_, held)| held.delegation.contains(Delegation::WRITE));
        writers
            .map(|(ino, _)| ino)
            .filter(|ino| !directories.contains(*ino))
            .take(surplus)
            .filter(|ino| !busy(*ino))
            .take(IDLE_WRITERS_RETURNED)
            .collect()
    }

    // --- cached metadata

    /// The attributes, if they are valid now. Ignores buffered writes.
    pub(crate) fn attributes(&mut self, now: Time, ino: InodeId) -> Option<Attributes> {
        if !self.is_valid(now, ino, CONTENT) {
            return None;
        }
        self.held.use_mut(&ino)?.attributes
    }

    /// Caches attributes if a delegation allows it and they are not older than the cached ones.
    pub(crate) fn store_attributes(&mut self, attributes: &Attributes) {
        if let Some(held) =
            self.held.get_mut(&attributes.ino).filter(|held| held.delegation.intersects(CONTENT))
            && held.attributes.is_none_or(|cached| cached.version <= attributes.version)
        {
            let is_same = held.attributes.is_some_and(|old| old.version == attributes.version);
            let is_exclusive = || {
                held.delegation.contains(Delegation::WRITE)
                    && self.writes.get(&attributes.ino).is_none_or(|state| !state.is_ending())
            };
            held.xattrs.take_if(|_| !is_same && !is_exclusive() && !self.keeps_old_acls);
            held.attributes = Some(*attributes);
        }
    }

    /// The cached extended attributes. They are valid while the attributes are.
    pub(crate) fn xattrs(&self, ino: InodeId) -> Option<&CachedXattrs> {
        self.held.get(&ino)?.xattrs.as_deref()
    }

    /// For local changes. `None` without the write delegation.
    pub(crate) fn xattrs_mut(&mut self, ino: InodeId) -> Option<&mut CachedXattrs> {
        let held =
            self.held.get_mut(&ino).filter(|held| held.delegation.contains(Delegation::WRITE))?;
        Some(held.xattrs.get_or_insert_default())
    }

    /// Whether the inode has extended attributes that [`Self::store_xattrs`] could cache. Under a
    /// write delegation, they could lack local changes.
    pub(crate) fn lacks_xattrs(&self, ino: InodeId) -> bool {
        let flags = self.cached_attributes(ino).map(|cached| cached.xattrs).unwrap_or_default();
        flags.has(XattrFlags::ANY)
            && !flags.has(XattrFlags::SNAPSHOTS)
            && !self.holds_write(ino)
            && self.xattrs(ino).is_none_or(|cached| !cached.is_complete)
    }

    pub(crate) fn store_xattrs(&mut self, set: &XattrSet) {
        if self.lacks_xattrs(set.ino)
            && let Some(held) = self.held.get_mut(&set.ino)
            && held.attributes.is_some_and(|cached| cached.version == set.version)
        {
            held.xattrs = Some(Box::new(CachedXattrs::prefetched(&set.values)));
        }
    }

    /// Like [`Self::take_unused`], for the extended attributes.
    pub(crate) fn take_unused_xattrs(&mut self, ino: InodeId) -> bool {
        let cached = self.held.get_mut(&ino).and_then(|held| held.xattrs.as_mut());
        cached.is_some_and(|cached| std::mem::take(&mut cached.is_unused))
    }

    /// Whether the inode has the extended attribute, if that is known.
    pub(crate) fn has_xattr(&self, of: &Attributes, name: &[u8]) -> Option<bool> {
        let may_exist = of.xattrs.has(XattrFlags::of_name(name));
        if !may_exist || ACL_NAMES.contains(&name) {
            return Some(may_exist);
        }
        Some(self.xattrs(of.ino).filter(|cached| cached.is_complete)?.get(name).is_some())
    }

    /// Called before this session asks the leader to change the inode's extended attributes.
    pub(crate) fn invalidate_xattrs(&mut self, ino: InodeId) {
        if let Some(held) = self.held.get_mut(&ino) {
            held.xattrs = None;
        }
    }

    /// Caches an extended attribute that the inode had along with the attributes `of`, if it is an
    /// ACL. That of `.snap` is not cached, because it follows changes to another inode.
    pub(crate) fn store_acl(&mut self, of: &Attributes, name: &[u8], value: &Bytes) {
        if is_cacheable_acl(name, value)
            && !of.xattrs.has(XattrFlags::SNAPSHOTS)
            && let Some(held) = self.held.get_mut(&of.ino)
            && held.attributes.is_some_and(|cached| cached.version == of.version)
        {
            held.xattrs.get_or_insert_default().put(name, Some(value.clone()));
        }
    }

    /// The cached attributes, whether they may be used now or not.
    pub(crate) fn cached_attributes(&self, ino: InodeId) -> Option<&Attributes> {
        self.held.get(&ino)?.attributes.as_ref()
    }

    /// Applies a locally executed change to the cached attributes, as the leader will later.
    pub(crate) fn update_attributes(&mut self, ino: InodeId, change: impl FnOnce(&mut Attributes)) {
        if let Some(held) = self.held.get_mut(&ino)
            && let Some(attributes) = &mut held.attributes
        {
            change(attributes);
        }
    }

    /// Called when an operation of this session may have changed the attributes.
    pub(crate) fn invalidate_attributes(&mut self, ino: InodeId) {
        if let Some(held) = self.held.get_mut(&ino) {
            held.attributes = None;
        }
    }

    /// Invalidates the attributes of all inodes not known to be unchanged.
    pub(crate) fn invalidate_attributes_except(&mut self, is_unchanged: impl Fn(InodeId) -> bool) {
        for held in self.held.values_mut() {
            if held.attributes.is_some_and(|cached| !is_unchanged(cached.ino)) {
                held.attributes = None;
            }
        }
    }

    pub(crate) fn invalidate_files_if(&mut self, is_stale: impl Fn(&Attributes) -> bool) {
        for held in self.held.values_mut() {
            held.attributes.take_if(|cached| cached.kind == FileKind::File && is_stale(cached));
        }
    }

    pub(crate) fn invalidate_all_attributes(&mut self) {
        self.search.invalidate_all();
        self.kept_names.clear();
        self.held.values_mut().for_each(|held| (held.attributes, held.xattrs) = (None, None));
    }

    pub(crate) fn target(&mut self, now: Time, ino: InodeId) -> Option<Vec<u8>> {
        if !self.is_valid(now, ino, CONTENT) {
            return None;
        }
        self.held.use_mut(&ino)?.target.as_deref().map(Vec::from)
    }

    pub(crate) fn store_target(&mut self, ino: InodeId, target: &[u8]) {
        if let Some(held) =
            self.held.get_mut(&ino).filter(|held| held.delegation.intersects(CONTENT))
        {
            held.target = Some(target.into());
        }
    }

    pub(crate) fn only_entry(&self, ino: InodeId) -> Option<HashedEntry> {
        self.held.get(&ino)?.only_entry
    }

    pub(super) fn store_entry(&mut self, directory: InodeId, name: &Name, found: &Attributes) {
        let has_one_entry = found.kind == FileKind::Directory || found.links == 1;
        if let Some(held) = self.held.get_mut(&found.ino)
            && has_one_entry
            && held.delegation.intersects(CONTENT)
        {
            held.only_entry.get_or_insert_with(|| HashedEntry::new(directory, name));
        }
    }

    /// Caches a current name of the inode for as long as the inode's delegation lasts, if it has
    /// one from the leader. `.snap` comes and goes without a recall.
    pub(super) fn keep_name(&mut self, directory: InodeId, name: &Name, ino: InodeId) {
        let is_named = |held: &InodeDelegations| {
            held.delegation.intersects(NAMED) && held.covered_by.is_none()
        };
        if self.held.get(&ino).is_some_and(is_named) && name.as_bytes() != SNAPSHOTS {
            self.kept_names.store(directory, name, ino);
        }
    }

    /// Called when this session renames or links the inode.
    pub(crate) fn invalidate_entry(&mut self, ino: InodeId) {
        if let Some(held) = self.held.get_mut(&ino) {
            held.only_entry = None;
        }
    }

    pub(crate) fn invalidate_entries_if(&mut self, is_stale: impl Fn(&HashedEntry) -> bool) {
        self.held.values_mut().for_each(|held| _ = held.only_entry.take_if(|it| is_stale(it)));
    }

    /// Marks the inode as recently used.
    pub(crate) fn mark_used(&mut self, ino: InodeId) {
        self.held.use_mut(&ino);
    }

    /// Asserts that the LRU order is correct and that nothing is cached without a delegation.
    pub(crate) fn check_invariants(&self) {
        self.held.check_invariants();
        self.kept_names.check_invariants(|ino| self.held(ino).intersects(NAMED));
        let searched =
            self.held.iter().filter(|(_, it)| it.delegation.contains(Delegation::SEARCH));
        let searched = BTreeSet::from_iter(searched.map(|(ino, _)| ino));
        assert_eq!(searched, self.search.directories().collect());
        let returning = self.writes.values().filter(|state| state.is_returning);
        assert_eq!(returning.count(), self.returning_write_count);
        assert!(
            self.unused.iter().all(|ino| !self.held(*ino).is_empty() && !self.holds_write(*ino))
        );
        let covered = self.held.iter().filter_map(|(ino, held)| Some((held.covered_by?, ino)));
        assert_eq!(self.covered, covered.collect());
        let mut directories = self.covered.iter().map(|(cover, _)| cover.directory);
        assert!(directories.all(|directory| self.held(directory).contains(Delegation::FILES)));
        for held in self.held.values() {
            assert!(!held.delegation.is_empty());
            assert!(
                held.delegation.intersects(CONTENT)
                    || (held.attributes.is_none() && held.target.is_none())
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::blank_for_test;

    const A: InodeId = InodeId(10);
    const B: InodeId = InodeId(11);

    fn second(n: u64) -> Time {
        Time((100 + n) * 1_000_000_000)
    }

    fn read(ino: InodeId) -> Grant {
        Grant { ino, delegation: Delegation::READ }
    }

    #[test]
    fn delegations_are_valid_only_during_lease() {
        let mut table = DelegationTable::new();
        table.grant(read(A), Retention::Normal);
        assert!(!table.is_valid(second(0), A, CONTENT), "no lease yet");
        assert!(!table.on_renewed(second(0), Term(1), 1));
        assert_eq!(table.valid_until(A, CONTENT), Some(second(0) + LEASE));
        table.grant_write(B);
        assert!(!table.is_valid(second(4), A, CONTENT) && !table.is_valid(second(4), B, CONTENT));
        assert_eq!(table.held(A), Delegation::READ, "lease expiry alone discards nothing");
        assert!(
            !table.on_renewed(second(4), Term(1), 1),
            "an unchanged generation keeps the delegations"
        );
        assert!(table.is_valid(second(5), A, CONTENT));
        assert!(
            table.on_renewed(second(5), Term(1), 2),
            "a higher generation voids the volatile delegations"
        );
        assert_eq!(table.void(), [(A, Delegation::READ)]);
        assert!(
            !table.is_valid(second(5), A, CONTENT)
                && table.is_valid(second(5), B, Delegation::WRITE)
        );
        table.check_invariants();
    }

    #[test]
    fn new_leader_extends_only_reclaimed_delegations() {
        let mut table = DelegationTable::new();
        table.on_renewed(second(0), Term(1), 3);
        table.grant(read(A), Retention::Normal);
        assert!(!table.on_renewed(second(2), Term(2), 0));
        assert_eq!(table.valid_until(A, CONTENT), Some(second(0) + LEASE));
        assert!(
            !table.on_renewed(second(3), Term(2), 1),
            "generation 1 in a new term means that the reclaim arrived in time"
        );
        assert_eq!(table.valid_until(A, CONTENT), Some(second(3) + LEASE));
        assert!(
            !table.on_renewed(second(9), Term(1), 3),
            "a reply from an earlier term is ignored"
        );
        assert_eq!(table.valid_until(A, CONTENT), Some(second(3) + LEASE));
        assert!(
            table.on_renewed(second(4), Term(3), 2),
            "generation 2 in a new term means that the reclaim arrived too late"
        );
        table.check_invariants();
    }

    #[test]
    fn attributes_never_regress_and_end_with_delegation() {
        let mut table = DelegationTable::new();
        table.on_renewed(second(0), Term(1), 1);
        let delegation = Delegation::READ.with(Delegation::NAMES);
        table.grant(Grant { ino: A, delegation }, Retention::Normal);
        let attributes = |version| Attributes { version, ..blank_for_test(A) };
        table.store_attributes(&attributes(5));
        table.store_attributes(&attributes(4));
        assert_eq!(table.attributes(second(1), A).map(|cached| cached.version), Some(5));
        assert_eq!(table.revoke(A, Delegation::NAMES.with(Delegation::WRITE)), Delegation::READ);
        table.store_attributes(&attributes(6));
        assert_eq!(table.attributes(second(1), A), None);
        assert!(table.is_valid(second(1), A, Delegation::NAMES));
        table.check_invariants();
    }

    #[test]
    fn surplus_is_lru_and_excludes_write_delegations() {
        let mut table = DelegationTable::new();
        table.set_inodes_max(2);
        table.grant_write(InodeId(1));
        (2..=4).for_each(|n| table.grant(read(InodeId(n)), Retention::Normal));
        table.mark_used(InodeId(2));
        assert_eq!(table.surplus(1, |_| false), [(InodeId(3), Delegation::READ)]);
        table.revoke(InodeId(3), Delegation::NONE);
        assert!(table.surplus(1, |_| false).is_empty());
    }

    #[test]
    fn inodes_in_use_keep_up_to_half_of_the_table() {
        let mut table = DelegationTable::new();
        table.set_inodes_max(4);
        (1..=5).for_each(|n| table.grant(read(InodeId(n)), Retention::Normal));
        assert_eq!(table.surplus(1, |ino| ino == InodeId(1)), [(InodeId(2), Delegation::READ)]);
        assert_eq!(table.surplus(1, |_| true), [(InodeId(4), Delegation::READ)]);
    }

    #[test]
    fn deleted_inodes_are_returned_in_bounded_batches() {
        for (deleted, returned) in [
            (DELETED_MIN - 1, 0),
            (DELETED_MIN, DELETED_MIN - 2),
            (DELETED_MAX + 1, DELETED_MAX - 2),
        ] {
            let mut table = DelegationTable::new();
            table.grant_write(InodeId(1));
            let is_open = |ino| ino == InodeId(2);
            for ino in (1..=deleted as u64).map(InodeId) {
                table.grant(read(ino), Retention::Normal);
                table.note_deleted(ino);
            }
            assert!(table.take_deleted(usize::MAX, is_open).is_empty());
            table.on_renewed(second(0), Term::default(), 1);
            assert_eq!(table.take_deleted(usize::MAX, is_open).len(), returned);
            assert!(table.deleted.contains(&InodeId(1)) && table.deleted.contains(&InodeId(2)));
        }
    }

    #[test]
    fn idle_files_are_returned_but_directories_are_kept() {
        let mut table = DelegationTable::new();
        let mut directories = DelegatedDirectories::new(usize::MAX);
        let newest = InodeId(limits::IDLE_WRITERS_MAX as u64 + 20);
        (1..=newest.0).for_each(|n| table.grant_write(InodeId(n)));
        (1..=10).for_each(|n| directories.add_empty(InodeId(n), InodeId(0)));
        assert_eq!(
            table.idle_write_delegations(&directories, |ino| ino.0 > 12),
            [InodeId(11), InodeId(12)]
        );
        assert_eq!(table.idle_write_delegations(&directories, |_| false).len(), 10);
        assert!(table.idle_write_delegations(&directories, |ino| ino != newest).is_empty());
    }
}
