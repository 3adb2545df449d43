//! The client's metadata cache. It serves queries, stores the leader's replies, and determines how
//! long the kernel may cache them. It sends no messages.
//!
//! The cache is kept coherent by delegations, which the leader grants with its replies and recalls
//! before a change. Attributes, link targets, positive and negative entries, listings and layouts
//! are cached only if the same reply grants the delegation that covers them. While another
//! session's change is in progress, the leader replies without grants, because the reply may
//! predate the change. Some queries therefore miss right after a change.
//!
//! Replies and recalls arrive in order on one connection. Replies from an earlier term or a
//! replaced connection are not cached. A reply may also predate this session's own journaled
//! changes, so `Journal::withhold_grants` removes its grants on the inodes that they affect.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::cluster::replicas::{REPLICAS_ATTRIBUTE, Replicas};
use dfs_proto::limits;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, Cookie, Delegation, FileKind, InodeId, Name, Timestamp};
use dfs_proto::wire::footprint::{AffectedEntry, NameUse};
use dfs_proto::wire::message::{Grant, Request, Response};
use dfs_proto::wire::namespace::{
    DirectoryEntry, LockOutcome, NewKind, Op, OpReply, Query, QueryReply, RenameMode, SetAttributes,
};

use super::allowance::{Allowance, ITEM_BYTES, QUERY_BYTES};
use super::delegated_directories::DelegatedDirectories;
use super::delegations::{DelegationTable, Retention};
use super::dentries::{DentryCache, Entry, ListedEntry};
use super::hashed_entry::HashedEntry;
use super::in_flight::InFlightChanges;
use super::name_prefetch::NamePrefetch;
use super::search::Permissions;
use super::shuffle::{ListedFile, ShufflePrefetch};
use super::xattrs::ACL_NAMES;
use crate::lru::Lru;
use crate::metadata::predictor::{DirectoryPrefetch, ListedKind, Listings, PrefetchWindow};
use crate::requests::write_set::WriteSet;
use crate::requests::{Body, Completed};

/// The source and target entries after a rename.
#[derive(Clone, Copy, Debug)]
struct RenamedEntries {
    from: Entry,
    to: Entry,
}

/// Maximum number of files whose replica count is cached without a delegation.
const REPLICAS_KNOWN_MAX: usize = 4096;
/// Maximum number of directories whose last known entry is remembered.
const DIRECTORY_HINTS_MAX: usize = 1024;

/// The session's delegations, the metadata cached under them, and its own changes in flight.
#[derive(Default)]
pub(crate) struct MetadataCache {
    pub(crate) delegations: DelegationTable,
    pub(crate) dentries: DentryCache,
    pub(crate) delegated_dirs: DelegatedDirectories,
    pub(crate) in_flight: InFlightChanges,
    /// Limits the prefetching of metadata.
    pub(crate) allowance: Allowance,
    pub(crate) listings: Listings,
    /// Small files likely to be read next.
    pub(crate) file_prefetch: PrefetchWindow,
    /// Files likely to be read in random order.
    pub(crate) shuffle_prefetch: ShufflePrefetch,
    /// Directories likely to be listed next.
    pub(crate) directory_prefetch: DirectoryPrefetch,
    /// Names in busy directories.
    pub(crate) name_prefetch: NamePrefetch,
    /// Replica counts that files inherited from their directory. A file's count never changes, so
    /// caching it needs no delegation.
    replicas: Lru<InodeId, Replicas>,
    /// The parent and name under which a directory was last seen. Any remote change in a directory
    /// recalls its delegation, but its entry stays cached in the parent, and this finds it there.
    directory_hints: Lru<InodeId, (InodeId, Name)>,
    /// Injects `InjectedBug::OwnChmodIgnored`.
    pub(crate) ignores_own_chmod: bool,
}

impl MetadataCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        MetadataCache {
            delegations: DelegationTable::new(),
            dentries: DentryCache::new(bytes_max),
            delegated_dirs: DelegatedDirectories::new(bytes_max),
            allowance: Allowance::for_metadata(bytes_max),
            ..MetadataCache::default()
        }
    }

    // --- queries

    /// The replica count for the file's chunks. Falls back to the default if it is unknown; repair
    /// corrects a wrong guess.
    pub(crate) fn replicas(&self, ino: InodeId) -> Replicas {
        let cached = self.delegations.cached_attributes(ino).map(|attrs| attrs.replicas);
        self.replicas.get(&ino).copied().or(cached).unwrap_or_default()
    }

    /// Serves a query from the cache, ignoring buffered writes. Returns `None` on a miss.
    pub(crate) fn serve(&mut self, now: Time, query: &Query) -> Option<Result<QueryReply, Status>> {
        if self.in_flight.has_overflowed() {
            return None;
        }
        if let Query::Xattr { ino, .. } | Query::Xattrs { ino } = query
            && self.delegations.take_unused_xattrs(*ino)
        {
            self.allowance.on_hit(QUERY_BYTES);
        }
        let answer = match query {
            Query::Lookup { parent, name } => match self.entry(now, *parent, name) {
                Entry::Present(ino) => {
                    let found = self.attributes(now, ino)?;
                    self.store_entry(*parent, name, &found);
                    QueryReply::Attributes(found)
                }
                Entry::Absent => return Some(Err(Status::NotFound)),
                Entry::Unknown => return None,
            },
            Query::Attributes { ino } => QueryReply::Attributes(self.attributes(now, *ino)?),
            Query::ReadLink { ino } if !self.in_flight.is_changing_inode(*ino) => {
                QueryReply::LinkTarget(self.delegations.target(now, *ino)?)
            }
            Query::ReadDirectory { ino, after, limit } => {
                let attributes = self.attributes(now, *ino)?;
                if !self.may_use_entries(now, *ino) {
                    return None;
                }
                let limit = (*limit as usize).min(limits::READDIR_ENTRIES_MAX);
                let (listing, end, newest_cookie) =
                    match self.delegated_dirs.list(*ino, *after, limit) {
                        Some(delegated) => delegated,
                        None if self.delegated_dirs.contains(*ino) => return None,
                        None => {
                            let (listing, end) = self.dentries.list(*ino, *after, limit)?;
                            (listing, end, self.dentries.newest_cookie(*ino))
                        }
                    };
                // If the attributes of any entry are unknown, the leader is asked for the whole
                // listing. That is cheaper than one query for each unknown entry.
                let entries = listing.into_iter().map(|listed| {
                    if self.delegations.take_unused(listed.ino) {
                        self.allowance.on_hit(ITEM_BYTES);
                    }
                    let attributes = self.attributes(now, listed.ino)?;
                    let name = listed.name;
                    let cookie = listed.cookie;
                    Some(DirectoryEntry { name, cookie, attributes, attributes_valid: true })
                });
                let entries = entries.collect::<Option<_>>()?;
                QueryReply::Directory { entries, newest_cookie, end, attributes }
            }
            // The kernel constantly asks for extended attributes that most inodes lack. Answer
            // those queries from the inode's `xattrs` flags, which show the absence.
            Query::Xattr { ino, name } => {
                let Some(attrs) = self.attributes(now, *ino) else {
                    return self.searched_acl(now, *ino, name.as_bytes());
                };
                if let Some(count) = attrs.replicas.chosen()
                    && name.as_bytes() == REPLICAS_ATTRIBUTE
                {
                    return Some(Ok(QueryReply::Xattr(count.to_string().into())));
                }
                if !self.delegations.has_xattr(&attrs, name.as_bytes())? {
                    return Some(Err(Status::NoData));
                }
                QueryReply::Xattr(self.delegations.xattrs(*ino)?.get(name.as_bytes())?.clone())
            }
            Query::Xattrs { ino } => match self.attributes(now, *ino)?.xattrs {
                flags if !flags.has(XattrFlags::ANY) => QueryReply::Xattrs(Bytes::new()),
                flags => QueryReply::Xattrs(self.delegations.xattrs(*ino)?.list(flags)?),
            },
            _ => return None,
        };
        Some(Ok(answer))
    }

    /// Serves a permission check's query for an ACL under a search delegation.
    fn searched_acl(
        &mut self,
        now: Time,
        directory: InodeId,
        name: &[u8],
    ) -> Option<Result<QueryReply, Status>> {
        let cached = self.permissions(now, directory).filter(|_| ACL_NAMES.contains(&name))?;
        if !cached.attributes.xattrs.has(XattrFlags::of_name(name)) {
            return Some(Err(Status::NoData));
        }
        Some(Ok(QueryReply::Xattr(cached.acls.get(name)?.clone())))
    }

    /// What is cached under the directory's search delegation, if it is valid now.
    pub(crate) fn permissions(&mut self, now: Time, directory: InodeId) -> Option<&Permissions> {
        let is_changing = self.in_flight.is_changing_itself(directory) && !self.ignores_own_chmod;
        if is_changing || self.in_flight.has_overflowed() || !self.delegations.has_lease(now) {
            return None;
        }
        self.delegations.mark_used(directory);
        self.delegations.search.permissions(directory)
    }

    /// Looks up a name. Returns `Unknown` if the cached entry may not be used now.
    pub(crate) fn entry(&mut self, now: Time, directory: InodeId, name: &Name) -> Entry {
        if self.in_flight.is_changing_name(directory, name) {
            return Entry::Unknown;
        }
        let mut entry = Entry::Unknown;
        if self.may_use_entries(now, directory) {
            self.delegations.mark_used(directory);
            let delegated = self.delegated_dirs.entry(directory, name);
            entry = delegated.unwrap_or_else(|| self.dentries.entry(directory, name));
        }
        let is_changing = || {
            self.delegations.search.contains(directory)
                || self.delegations.kept_names.was_just_recalled(now, directory)
        };
        match entry {
            Entry::Unknown if self.delegations.has_lease(now) && is_changing() => {
                self.kept_entry(directory, name)
            }
            entry => entry,
        }
    }

    fn kept_entry(&self, directory: InodeId, name: &Name) -> Entry {
        self.delegations.kept_names.child(directory, name).map_or(Entry::Unknown, Entry::Present)
    }

    /// Keeps a name from a reply with this `delegation` on its inode. A grant shows that no change
    /// of the name is pending, and the search delegation that nobody has acquired the directory.
    fn keep_name(&mut self, directory: InodeId, name: &Name, Grant { ino, delegation }: Grant) {
        if !delegation.is_empty() && self.delegations.search.contains(directory) {
            self.delegations.keep_name(directory, name, ino);
        }
    }

    /// Called when the delegation on the directory's entries is recalled, while they are current.
    pub(crate) fn keep_names(&mut self, directory: InodeId) {
        for (name, ino) in self.dentries.present(directory) {
            self.delegations.keep_name(directory, name, ino);
        }
    }

    /// The inode's directory entry, if it is certain to be the only one.
    pub(crate) fn only_entry(&self, now: Time, ino: InodeId) -> Option<HashedEntry> {
        let is_valid = self.delegations.has_lease(now) && !self.in_flight.has_uncertain();
        let hinted = || {
            let (parent, name) = self.directory_hints.get(&ino)?;
            let is_confirmed = self.may_use_entries(now, *parent)
                && !self.in_flight.is_changing_name(*parent, name)
                && self.peek_entry(*parent, name) == Entry::Present(ino);
            is_confirmed.then(|| HashedEntry::new(*parent, name))
        };
        self.delegations.only_entry(ino).or_else(hinted).filter(|_| is_valid)
    }

    /// Records where an inode with these current attributes is.
    pub(crate) fn store_entry(&mut self, parent: InodeId, name: &Name, found: &Attributes) {
        self.delegations.store_entry(parent, name, found);
        if found.kind != FileKind::Directory {
            return;
        }

        let hint = self.directory_hints.use_or_insert(found.ino, || (parent, name.clone()));
        if (hint.0, &hint.1) != (parent, name) {
            *hint = (parent, name.clone());
        }
        if self.directory_hints.len() > DIRECTORY_HINTS_MAX {
            self.directory_hints.pop_oldest();
        }
    }

    fn may_use_entries(&self, now: Time, directory: InodeId) -> bool {
        let delegation = if self.delegated_dirs.contains(directory) {
            Delegation::WRITE
        } else {
            Delegation::NAMES
        };
        self.delegations.is_valid(now, directory, delegation)
    }

    /// The last known state of the entry, whether or not it is still valid.
    pub(crate) fn peek_entry(&self, directory: InodeId, name: &Name) -> Entry {
        match self.peek_recallable_entry(directory, name) {
            Entry::Unknown => self.kept_entry(directory, name),
            entry => entry,
        }
    }

    /// Like [`Self::peek_entry`], for the entries that the directory's own delegations cover.
    fn peek_recallable_entry(&self, directory: InodeId, name: &Name) -> Entry {
        let delegated = self.delegated_dirs.entry(directory, name);
        delegated.unwrap_or_else(|| self.dentries.peek(directory, name))
    }

    /// Returns the inodes that need write delegations for the operation to run locally. Returns
    /// `None` if one of the inodes is unknown, or if only the leader can execute the operation.
    ///
    /// Callers rely on the order. If the operation changes directory entries, the list starts with
    /// the parent directory. The last inode is the starting point for predicting which inodes the
    /// application will change next.
    pub(crate) fn inodes_changed(&self, op: &Op) -> Option<Vec<InodeId>> {
        let is_local = match op {
            Op::Rename { mode, .. } => *mode != RenameMode::Exchange,
            Op::SetAttributes { set, .. } => set.size.is_none_or(|size| size == 0),
            Op::SetXattr { .. } => true,
            op => matches!(op, Op::Unlink { .. } | Op::Rmdir { .. } | Op::Link { .. }),
        };
        let footprint = is_local.then(|| op.footprint())?;
        let mut inos: Vec<InodeId> = footprint.directories().chain(footprint.changed).collect();
        // A rename adds its source first and the replaced file, if any, last. Predictions follow
        // earlier directory listings, and the replaced file is the more likely of the two to appear
        // in one, because the source is often a new temporary file.
        for dentry in footprint.names().filter(|dentry| dentry.changes_inode()) {
            match self.peek_entry(dentry.directory, &dentry.name) {
                Entry::Present(ino) => inos.push(ino),
                Entry::Absent if dentry.is_target() => {}
                Entry::Absent | Entry::Unknown => return None,
            }
        }
        Some(inos)
    }

    /// Updates the attributes of a delegated directory after a local change to its entries.
    pub(crate) fn touch_directory(&mut self, directory: InodeId, at: Timestamp) {
        let links = self.delegated_dirs.links(directory);
        self.delegations.update_attributes(directory, |attributes| {
            attributes.version += 1;
            attributes.mtime = at;
            attributes.ctime = at;
            attributes.links = links.unwrap_or(attributes.links);
        });
    }

    /// Updates an inode's attributes after a local link, rename or unlink. `links` is the new link
    /// count, if it changed.
    pub(crate) fn update_links(&mut self, ino: InodeId, at: Timestamp, links: Option<u32>) {
        self.delegations.invalidate_entry(ino);
        self.delegations.update_attributes(ino, |attributes| {
            attributes.version += 1;
            attributes.ctime = at;
            attributes.links = links.unwrap_or(attributes.links);
        });
    }

    /// Called before a directory's write delegation is returned. Its entries stay cached if the
    /// session also holds the `NAMES` delegation.
    pub(crate) fn end_directory_delegation(&mut self, directory: InodeId) {
        if self.delegated_dirs.contains(directory) {
            // These entries do not reflect the changes made under the delegation.
            self.dentries.invalidate_directory(directory);
        }
        if let Some((listing, newest_cookie)) = self.delegated_dirs.take(directory)
            && self.holds_names(directory)
        {
            self.dentries.store_complete(directory, listing, newest_cookie);
        }
    }

    /// Activates a newly granted directory delegation from the cached listing. Returns false if the
    /// listing is incomplete. The `NAMES` delegation guarantees that no entry was added without a
    /// recall. `skip_check` injects a bug that accepts a partial listing.
    pub(crate) fn activate_from_cached_listing(
        &mut self,
        now: Time,
        directory: InodeId,
        skip_check: bool,
    ) -> bool {
        let has_full_listing = self.delegations.is_valid(now, directory, Delegation::NAMES)
            && self.holds_names(directory)
            && self.dentries.is_complete(directory);
        let listed = self.dentries.list(directory, Cookie(0), usize::MAX).unwrap_or_default();
        let entries = listed.0.into_iter().map(|ListedEntry { cookie, name, ino }| {
            let attributes = *self.delegations.cached_attributes(ino)?;
            Some(DirectoryEntry { name, cookie, attributes, attributes_valid: true })
        });
        let parent = self.delegations.cached_attributes(directory).map(|attrs| attrs.parent);
        let (true, Some(entries), Some(parent)) =
            (has_full_listing || skip_check, entries.collect::<Option<Vec<_>>>(), parent)
        else {
            return false;
        };
        let newest_cookie = self.dentries.newest_cookie(directory);
        self.delegated_dirs.add_existing(directory, parent, &entries, newest_cookie);
        true
    }

    pub(crate) fn holds_names(&self, directory: InodeId) -> bool {
        self.delegations.held(directory).contains(Delegation::NAMES)
            && !self.delegations.is_returning(directory)
    }

    /// Returns the cached attributes if they are valid now.
    pub(crate) fn attributes(&mut self, now: Time, ino: InodeId) -> Option<Attributes> {
        if self.in_flight.is_changing_inode(ino) || self.in_flight.has_overflowed() {
            return None;
        }
        if self.delegations.take_unused(ino) {
            self.allowance.on_hit(QUERY_BYTES);
        }
        self.delegations.attributes(now, ino)
    }

    /// Charges a recall to prefetching if the delegation was never used. Once the allowance is
    /// exhausted, the other unused delegations are returned before they are recalled one by one.
    pub(crate) fn charge_recall(&mut self, ino: InodeId) {
        if self.delegations.take_unused(ino) {
            self.allowance.on_recall();
            if !self.allowance.is_available() {
                self.delegations.return_unused();
            }
        }
    }

    // --- kernel cache lifetimes

    /// Until when the kernel may use the attributes and data last returned for the inode.
    pub(crate) fn lifetime(&self, ino: InodeId) -> Option<Time> {
        // Require the read delegation. A write delegation is not enough, because the session may
        // give one up without invalidating the kernel cache, and may already be doing so.
        self.lifetime_under(ino, Delegation::READ)
    }

    /// Like [`Self::lifetime`], for what any of the `wanted` delegations covers.
    pub(crate) fn lifetime_under(&self, ino: InodeId, wanted: Delegation) -> Option<Time> {
        let settled = !self.in_flight.is_changing_inode(ino) && !self.in_flight.has_uncertain();
        self.delegations.cached_until(ino, wanted).filter(|_| settled)
    }

    /// Until when the kernel may use the result of a lookup. `found` is `None` for a negative
    /// entry.
    pub(crate) fn name_lifetime(
        &self,
        directory: InodeId,
        name: &Name,
        found: Option<InodeId>,
    ) -> Option<Time> {
        let found = found.map_or(Entry::Absent, Entry::Present);
        let is_known = self.peek_recallable_entry(directory, name) == found;
        self.entries_valid_until(directory)
            .filter(|_| is_known && !self.in_flight.is_changing_name(directory, name))
    }

    /// Until when the kernel may use a listing of the directory that is requested now.
    pub(crate) fn listing_lifetime(&self, directory: InodeId) -> Option<Time> {
        self.entries_valid_until(directory)
            .filter(|_| !self.delegations.are_entries_changing(directory))
    }

    /// Until when the kernel may keep entries of the directory that are known to be valid.
    pub(crate) fn entries_valid_until(&self, directory: InodeId) -> Option<Time> {
        self.delegations
            .cached_until(directory, Delegation::NAMES)
            .filter(|_| !self.in_flight.has_uncertain())
    }

    // --- caching replies

    /// Caches a reply from the current term, along with the delegations that it grants.
    pub(crate) fn on_reply(&mut self, body: &Body, response: &Response, retention: Retention) {
        let (Response::QueryReply { grants, .. } | Response::OpReply { grants, .. }) = response
        else {
            return;
        };
        for grant in grants {
            self.delegations.grant(*grant, retention);
        }
        if let (Response::QueryReply { answer, .. }, Body::Plain(Request::Query(query))) =
            (response, body)
        {
            self.store(query, answer, grants, retention);
        }
    }

    fn store(
        &mut self,
        query: &Query,
        answer: &QueryReply,
        grants: &[Grant],
        retention: Retention,
    ) {
        match (query, answer) {
            (Query::Lookup { parent, name }, QueryReply::Attributes(attributes)) => {
                if self.is_granted(grants, *parent, Delegation::NAMES) {
                    self.dentries.store(*parent, name, Entry::Present(attributes.ino));
                }
                if self.is_granted(grants, attributes.ino, Delegation::READ) {
                    self.store_entry(*parent, name, attributes);
                }
                self.keep_name(*parent, name, grant_on(grants, attributes.ino));
                self.store_attributes(attributes, grants);
            }
            (Query::Lookup { parent, name }, QueryReply::Absent)
                if self.is_granted(grants, *parent, Delegation::NAMES) =>
            {
                self.dentries.store(*parent, name, Entry::Absent);
            }
            (Query::ReadLink { ino }, QueryReply::LinkTarget(target))
                if self.is_granted(grants, *ino, Delegation::READ) =>
            {
                self.delegations.store_target(*ino, target)
            }
            // This reply grants nothing. But if the attributes are still cached, no recall has
            // preceded it, so they describe the same state of the inode.
            (Query::Xattr { ino, name }, QueryReply::Xattr(value)) => {
                self.delegations.search.store_acl(*ino, name.as_bytes(), value);
                if let Some(&attributes) = self.delegations.cached_attributes(*ino)
                    && !self.in_flight.is_changing_inode(*ino)
                {
                    self.delegations.store_acl(&attributes, name.as_bytes(), value);
                }
            }
            (_, QueryReply::XattrSets(sets)) => {
                let settled = sets.iter().filter(|set| !self.in_flight.is_changing_inode(set.ino));
                settled.for_each(|set| self.delegations.store_xattrs(set));
            }
            (
                Query::ReadDirectory { ino, after, .. },
                QueryReply::Directory { entries, newest_cookie, end, attributes },
            ) => {
                // Do not cache the entries of an `EvictFirst` page. The entry cache evicts only
                // whole directories, so it cannot give one page a lower priority.
                if retention != Retention::EvictFirst
                    && self.is_granted(grants, *ino, Delegation::NAMES)
                {
                    self.dentries.store_listing(*ino, *after, entries, *newest_cookie, *end);
                }
                let listed = entries.iter().map(listed).collect();
                self.listings.add(*ino, *after == Cookie(0), listed);
                // Prefetching layouts is useless without delegations, because each read would have
                // to revalidate its layout with the leader anyway.
                if !grants.is_empty() {
                    self.shuffle_prefetch.on_listed(entries.iter().filter_map(listed_file));
                }
                self.store_attributes(attributes, grants);
                let granted: BTreeMap<InodeId, Delegation> =
                    grants.iter().map(|grant| (grant.ino, grant.delegation)).collect();
                for entry in entries.iter().filter(|entry| entry.attributes_valid) {
                    let delegation =
                        granted.get(&entry.attributes.ino).copied().unwrap_or_default();
                    let grant = Grant { ino: entry.attributes.ino, delegation };
                    self.keep_name(*ino, &entry.name, grant);
                    self.store_attributes(&entry.attributes, &[grant]);
                }
            }
            (
                _,
                QueryReply::Attributes(attributes)
                | QueryReply::Extents { attributes, .. }
                | QueryReply::Unchanged { attributes },
            ) => {
                self.store_attributes(attributes, grants);
            }
            _ => {}
        }
    }

    fn store_attributes(&mut self, attributes: &Attributes, grants: &[Grant]) {
        let ino = attributes.ino;
        if attributes.kind == FileKind::Directory
            && self.is_granted(grants, ino, Delegation::SEARCH)
        {
            self.delegations.search.store_attributes(attributes);
        }
        if self.is_granted(grants, ino, Delegation::READ) || self.delegations.holds_write(ino) {
            self.delegations.store_attributes(attributes);
        }
    }

    /// Records a file's replica count. Called for every reply, even if caching is disabled.
    pub(crate) fn record_replicas(&mut self, completed: &Completed) {
        let file = match &completed.result {
            Ok(Response::OpReply { replied, .. }) => replied.attributes(),
            Ok(Response::QueryReply { answer: QueryReply::Attributes(found), .. }) => Some(found),
            _ => None,
        };
        if let Some(file) =
            file.filter(|file| file.kind == FileKind::File && file.replicas.chosen().is_some())
        {
            self.replicas.use_or_insert(file.ino, || file.replicas);
            if self.replicas.len() > REPLICAS_KNOWN_MAX {
                self.replicas.pop_oldest();
            }
        }
    }

    pub(crate) fn is_granted(
        &self,
        grants: &[Grant],
        ino: InodeId,
        delegation: Delegation,
    ) -> bool {
        !self.delegations.is_returning(ino)
            && grants.iter().any(|grant| grant.ino == ino && grant.delegation.contains(delegation))
    }

    // --- this session's operations

    /// Called before an operation is sent. Returns its write set: the inodes and directory entries
    /// that it changes. Queries about them bypass the cache until the operation completes.
    pub(crate) fn begin_change(&mut self, now: Time, op: &Op) -> WriteSet {
        let write_set =
            WriteSet::of(op, |directory, name| match self.entry(now, directory, name) {
                Entry::Present(ino) => Some(ino),
                _ => None,
            });
        if let Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. }
        | Op::SetAttributes { ino, set: SetAttributes { mode: Some(_), .. }, .. } = op
        {
            self.delegations.invalidate_xattrs(*ino);
        }
        self.in_flight.begin(&write_set);
        write_set
    }

    /// Called when an operation completes or is abandoned.
    pub(crate) fn end_change(&mut self, op: &Op, write_set: WriteSet, completed: &Completed) {
        match &completed.result {
            Ok(Response::OpReply { replied, directories, grants, .. }) => {
                let moved = self.entries_after_rename(op);
                match (op, replied) {
                    (Op::ReturnWrite { .. }, _) => {}
                    // Invalidate the cached attributes of each file whose commit succeeded. They
                    // predate the committed writes, which are about to leave the write buffer and
                    // so will no longer be overlaid on them.
                    (Op::Commit(commits), OpReply::Committed { outcomes, .. }) => {
                        let committed =
                            commits.iter().zip(outcomes).filter(|(_, done)| done.is_ok());
                        committed.for_each(|(commit, _)| {
                            self.delegations.invalidate_attributes(commit.ino)
                        });
                    }
                    _ => self.invalidate_write_set(&write_set),
                }
                // Cache the result only if the current leader replied to the first attempt. In that
                // case, any later change by another session causes a recall that arrives after this
                // reply. Any other reply may already be stale.
                if completed.is_first_attempt && completed.is_current {
                    self.record_write_delegations(op, replied);
                    self.store_op_result(op, replied, grants, moved);
                    directories.iter().for_each(|changed| self.store_attributes(changed, grants));
                }
            }
            Err(_) if completed.is_uncertain => self.invalidate_write_set(&write_set),
            _ => {}
        }
        match completed.number {
            Some((number, _)) if completed.is_uncertain => {
                self.in_flight.mark_uncertain(number, write_set)
            }
            _ => self.in_flight.end(&write_set),
        }
        // Resolve earlier operations that timed out. The cluster may still apply such an operation
        // until a later operation of this session reaches the Raft log.
        //
        // An `OpReply` normally proves that `op` reached the log. The exception is a reply that
        // refuses a delegation or lock, which the leader may send without writing to the log.
        let logged = matches!(&completed.result, Ok(Response::OpReply { replied, .. })
            if !matches!(replied, OpReply::WriteDelegation { granted: false, .. }
                | OpReply::Lock(LockOutcome::Refused)));
        if let (true, Some((_, refused_below))) = (logged, completed.number) {
            let (resolved, clear_all) = self.in_flight.resolve_below(refused_below);
            resolved.iter().for_each(|write_set| self.invalidate_write_set(write_set));
            if clear_all {
                self.dentries.clear();
                self.delegations.invalidate_all_attributes();
                self.delegations.invalidate_entries_if(|_| true);
            }
        }
    }

    /// Computes the source and target entries after a successful rename. `None` if their previous
    /// state is not cached.
    fn entries_after_rename(&mut self, op: &Op) -> Option<RenamedEntries> {
        let Op::Rename { from_parent, from_name, to_parent, to_name, mode } = op else {
            return None;
        };
        let source = self.dentries.entry(*from_parent, from_name);
        let target = self.dentries.entry(*to_parent, to_name);
        match (source, target, mode) {
            // Renaming onto a hard link of the same inode changes nothing.
            (Entry::Present(moved), Entry::Present(replaced), _) if moved == replaced => {
                Some(RenamedEntries { from: source, to: target })
            }
            (Entry::Present(_), Entry::Present(_), RenameMode::Exchange) => {
                Some(RenamedEntries { from: target, to: source })
            }
            (Entry::Present(_), Entry::Present(_) | Entry::Absent, _) => {
                Some(RenamedEntries { from: Entry::Absent, to: source })
            }
            _ => None,
        }
    }

    /// Completes the write set of an operation in flight with the inodes that the leader has named.
    pub(crate) fn identify_inodes(&mut self, write_set: &mut WriteSet, inodes: Vec<InodeId>) {
        self.in_flight.end(write_set);
        for ino in inodes {
            if !write_set.inodes.contains(&ino) {
                write_set.inodes.push(ino);
            }
        }
        write_set.has_unknown_inode = false;
        self.in_flight.begin(write_set);
    }

    fn invalidate_write_set(&mut self, write_set: &WriteSet) {
        for &ino in &write_set.inodes {
            self.delegations.invalidate_attributes(ino);
            let is_parent = write_set.names.iter().any(|(directory, _)| *directory == ino);
            if !write_set.names.is_empty() && !is_parent {
                self.delegations.invalidate_entry(ino);
            }
            if !is_parent && !self.ignores_own_chmod {
                self.delegations.search.invalidate_permissions(ino);
            }
        }
        for (directory, name) in &write_set.names {
            self.dentries.invalidate(*directory, name);
            self.delegations.kept_names.invalidate(*directory, name);
            self.dentries.invalidate_listing(*directory);
            self.delegations.invalidate_attributes(*directory);
        }
        if write_set.has_unknown_inode {
            // The operation changed an inode that the client cannot identify, so any cached
            // attributes may be stale. Delegated directories are exempt: before sending the
            // operation, the session gave up the delegation on every directory that could be
            // affected.
            let delegated = &self.delegated_dirs;
            self.delegations.invalidate_attributes_except(|ino| delegated.contains(ino));
            self.delegations.search.invalidate_all();
            let names = write_set.names.iter();
            let changed = Vec::from_iter(names.map(|(parent, it)| HashedEntry::new(*parent, it)));
            self.delegations.invalidate_entries_if(|entry| changed.contains(entry));
        }
    }

    /// Records the write delegations that an operation was granted.
    fn record_write_delegations(&mut self, op: &Op, replied: &OpReply) {
        // Require `created`. If a create finds an existing file, `write_granted` only reports a
        // delegation that the session held before. The session may already have given up that
        // delegation, in a journal entry that has not reached the leader yet.
        if let OpReply::Entry { attributes, created: true, write_granted: true } = replied {
            self.delegations.grant_write(attributes.ino);
            // A new inode has no extended attributes other than inherited ACLs.
            if attributes.xattrs.has(XattrFlags::ANY)
                && let Some(xattrs) = self.delegations.xattrs_mut(attributes.ino)
            {
                xattrs.is_complete = true;
            }
        }
        for (index, &ino) in op.footprint().acquired.iter().enumerate() {
            let is_granted = match replied {
                OpReply::Committed { outcomes, .. } => outcomes.get(index) == Some(&Ok(())),
                other => matches!(other, OpReply::WriteDelegation { granted: true, .. }),
            };
            if is_granted {
                self.delegations.acquire(ino);
                // The cluster removes an empty `.snap` subdirectory when it delegates the parent,
                // so the cached entry may be stale.
                if let Entry::Present(_) = self.dentries.peek(ino, &Name::snapshots()) {
                    self.dentries.invalidate(ino, &Name::snapshots());
                }
            }
        }
    }

    /// Caches the result of this session's operation, whose write set has already been invalidated.
    fn store_op_result(
        &mut self,
        op: &Op,
        replied: &OpReply,
        grants: &[Grant],
        moved: Option<RenamedEntries>,
    ) {
        for AffectedEntry { directory, name, usage } in op.footprint().names() {
            let entry = match (usage, replied, moved) {
                (NameUse::Added, OpReply::Entry { attributes, .. }, _) => {
                    self.store_entry(*directory, name, attributes);
                    self.keep_name(*directory, name, grant_on(grants, attributes.ino));
                    Entry::Present(attributes.ino)
                }
                (NameUse::Removed, ..) => Entry::Absent,
                (NameUse::RenamedFrom, _, Some(moved)) => moved.from,
                (NameUse::RenamedTo(_), _, Some(moved)) => moved.to,
                _ => continue,
            };
            // Caching the entry is safe. If another session changes the entry next, the recall
            // arrives after this reply and invalidates the entry.
            if self.holds_names(*directory) {
                self.dentries.store(*directory, name, entry);
            }
        }
        if let Op::Create { parent, kind: NewKind::Directory, .. } = op
            && let OpReply::Entry { attributes, created: true, .. } = replied
        {
            if self.delegations.holds_write(attributes.ino) {
                self.delegated_dirs.add_empty(attributes.ino, *parent);
            } else if self.is_granted(grants, attributes.ino, Delegation::NAMES) {
                self.dentries.store_empty(attributes.ino);
            }
        }
        replied.attributes().into_iter().for_each(|new| self.store_attributes(new, grants));
        if let OpReply::Committed { attributes, .. } = replied {
            attributes.iter().for_each(|committed| self.store_attributes(committed, grants));
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.delegations.check_invariants();
        self.dentries.check_invariants();
        self.delegated_dirs.check_invariants();
        self.in_flight.check_invariants();
    }
}

fn grant_on(grants: &[Grant], ino: InodeId) -> Grant {
    let found = grants.iter().find(|grant| grant.ino == ino);
    found.copied().unwrap_or(Grant { ino, delegation: Delegation::NONE })
}

fn listed(
    DirectoryEntry { attributes, attributes_valid, .. }: &DirectoryEntry,
) -> (InodeId, ListedKind) {
    let is_small =
        *attributes_valid && (1..=limits::SMALL_FILE_BYTES_MAX).contains(&attributes.size);
    match attributes.kind {
        FileKind::Directory => (attributes.ino, ListedKind::Directory),
        FileKind::File if is_small => (attributes.ino, ListedKind::SmallFile),
        _ => (attributes.ino, ListedKind::Other),
    }
}

fn listed_file(entry: &DirectoryEntry) -> Option<ListedFile> {
    let Attributes { ino, size, kind, .. } = entry.attributes;
    (entry.attributes_valid && kind == FileKind::File).then_some(ListedFile { ino, size })
}

/// All attributes in a reply.
pub(crate) fn attributes_in(response: &mut Response) -> Vec<&mut Attributes> {
    match response {
        Response::OpReply { replied, directories, .. } => {
            directories.iter_mut().chain(replied.attributes_mut()).collect()
        }
        Response::QueryReply { answer, .. } => match answer {
            QueryReply::Attributes(attributes)
            | QueryReply::Extents { attributes, .. }
            | QueryReply::Unchanged { attributes } => vec![attributes],
            QueryReply::Directory { entries, attributes, .. } => {
                let entries = entries.iter_mut().map(|entry| &mut entry.attributes);
                [attributes].into_iter().chain(entries).collect()
            }
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::RequestPurpose;
    use crate::tests::blank_for_test;
    use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
    use dfs_proto::types::{Epoch, RequestNumber, Term};
    use dfs_proto::wire::namespace::{LockWait, SetLock};

    const NOW: Time = Time(1 << 40);
    const DIRECTORY: InodeId = InodeId(1);
    const FILE: InodeId = InodeId(7);

    fn completed(op: &Op, number: u64, result: Result<OpReply, Status>) -> Completed {
        let directories = Vec::new();
        let grants = Vec::new();
        let term = Term(1);
        let epoch = Epoch(1);
        Completed {
            purpose: RequestPurpose::Ignored,
            body: Body::Op(op.clone()),
            is_uncertain: result.is_err(),
            result: result.map(|replied| Response::OpReply {
                replied,
                directories,
                grants,
                term,
                epoch,
            }),
            sent: NOW,
            is_current: true,
            is_first_attempt: true,
            access_updates: None,
            relinked: None,
            write_set: None,
            number: Some((RequestNumber(number), RequestNumber(number))),
        }
    }

    #[test]
    fn own_unlink_bypasses_cache_then_leaves_negative_entry() {
        let mut cache = MetadataCache::new(1 << 20);
        cache.delegations.on_renewed(NOW, Term(1), 1);
        let name = Name::new(b"a").unwrap();
        let query = Query::Lookup { parent: DIRECTORY, name: name.clone() };
        let body = Body::Plain(Request::Query(query.clone()));
        let term = Term(1);
        let epoch = Epoch(1);
        let grants = [(DIRECTORY, Delegation::NAMES), (FILE, Delegation::READ)];
        let grants: Vec<_> = grants.map(|(ino, delegation)| Grant { ino, delegation }).into();
        let answer = QueryReply::Attributes(blank_for_test(FILE));
        let response = Response::QueryReply { answer, grants, term, epoch };
        cache.on_reply(&body, &response, Retention::Normal);
        assert!(matches!(cache.serve(NOW, &query), Some(Ok(QueryReply::Attributes(found)))
            if found.ino == FILE));
        let op = Op::Unlink { parent: DIRECTORY, name };
        let write_set = cache.begin_change(NOW, &op);
        assert!(write_set.inodes.contains(&FILE) && cache.serve(NOW, &query).is_none());
        let completed = completed(&op, 1, Ok(OpReply::Done));
        cache.end_change(&op, write_set, &completed);
        assert_eq!(cache.serve(NOW, &query), Some(Err(Status::NotFound)));
        cache.check_invariants();
    }

    #[test]
    fn refused_lock_does_not_resolve_uncertain_operations() {
        let mut cache = MetadataCache::new(1 << 20);
        let kind = LockKind::Flock;
        let range = LockRange::WHOLE;
        let mode = Some(LockMode::Shared);
        let lock = SetLock { kind, key: 1, range, mode, wait: LockWait::UnlessDeadlock, pid: 1 };
        let lock = Op::SetLock { ino: FILE, lock };
        let abandoned = Op::ReturnWrite { ino: FILE };
        for (op, number, result, is_uncertain) in [
            (&abandoned, 1, Err(Status::TimedOut), true),
            (&lock, 2, Ok(OpReply::Lock(LockOutcome::Refused)), true),
            (&lock, 3, Ok(OpReply::Lock(LockOutcome::Granted)), false),
        ] {
            let write_set = cache.begin_change(NOW, op);
            cache.end_change(op, write_set, &completed(op, number, result));
            assert_eq!(cache.in_flight.has_uncertain(), is_uncertain, "after request {number}");
        }
    }
}
