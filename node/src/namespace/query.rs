//! Read-only queries: lookup, getattr, readdir, file layouts and others. The caller has checked
//! that this node is the leader.

use dfs_proto::limits;
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrFlags};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, ChunkHash, Cookie, InodeId, Name, ROOT, SNAPSHOTS};
use dfs_proto::wire::conditional_write::{extents_digest, replaced_range};
use dfs_proto::wire::file_page::{PageBuilder, Row, may_have_row};
use dfs_proto::wire::namespace::{
    ChunkLocation, DirectoryEntry, Extent, FileLayout, FilePage, LayoutVersion, Patch, Query,
    QueryReply, Source,
};

use super::state::Namespace;
use super::tables::{Body, Content, File, SlotExtent};

/// Maximum number of slots (1 MiB sections of a file) that one query visits, including truncated
/// slots that are not freed yet.
const SLOTS_VISITED_MAX: usize = 4 * limits::COMMAND_VISITS_MAX;
/// Maximum number of extents in the files that a `Layouts` query skips. They take no space in the
/// reply, but visiting them takes CPU time.
const EXTENTS_SKIPPED_MAX: usize = 4 * limits::EXTENTS_ANSWER_MAX;

/// A reply under construction that describes a file's layout: its extents, and where their chunks
/// are stored.
#[derive(Default)]
struct Layout {
    extents: Vec<Extent>,
    /// Sorted by hash once the reply is complete.
    chunks: Vec<ChunkLocation>,
    /// Slots that should be compacted, with their versions.
    compactable: Vec<(u64, u64)>,
    /// The extents cover the range up to this offset.
    cursor: u64,
    inline_bytes: usize,
}

impl Namespace {
    /// A path of the inode for display, without control characters. Searches at most `visits`
    /// directory entries and decrements `visits` accordingly. The path starts with `...` if the
    /// search budget runs out or the path exceeds `bytes_max`.
    pub fn path_of(&self, ino: InodeId, visits: &mut usize, bytes_max: usize) -> String {
        const LEFT_OUT: &str = "...";
        let mut path = String::new();
        let mut cursor = ino;
        while cursor != ROOT {
            let Some(parent) = self.parent(cursor).or_else(|| self.parents(cursor).next()) else {
                return LEFT_OUT.to_string() + &path;
            };
            let mut names = self.store.entries_after_cookie(parent, Cookie(0)).take(*visits);
            let found = names.find(|dirent| {
                *visits -= 1;
                dirent.entry.ino == cursor
            });
            let name = found.map(|dirent| String::from_utf8_lossy(dirent.name).into_owned());
            let name = name.map(|name| name.replace(char::is_control, "?"));
            match name.filter(|name| name.len() + path.len() + LEFT_OUT.len() < bytes_max) {
                Some(name) => path.insert_str(0, &format!("/{name}")),
                None => return LEFT_OUT.to_string() + &path,
            }
            cursor = parent;
        }
        if path.is_empty() { "/".to_string() } else { path }
    }
}

impl Namespace {
    /// Runs a query. Errors: `NotSupported` for queries that need session or leader state, which
    /// the node handles itself.
    pub fn query(&self, query: &Query) -> Result<QueryReply, Status> {
        match query {
            Query::Lookup { parent, name } | Query::LookupFile { parent, name } => {
                match self.lookup(*parent, name) {
                    Err(Status::NotFound) if self.store.inode(*parent).is_some() => {
                        Ok(QueryReply::Absent)
                    }
                    Ok(found) if matches!(query, Query::LookupFile { .. }) => {
                        Ok(match self.layouts(&[found.ino]).pop() {
                            Some(layout) => QueryReply::File { attributes: found, layout },
                            None => QueryReply::Attributes(found),
                        })
                    }
                    found => found.map(QueryReply::Attributes),
                }
            }
            Query::Resolve { path } | Query::Find(path) => {
                if path.len() > limits::PATH_NAMES_MAX {
                    return Err(Status::NameTooLong);
                }
                let mut found = self.attributes(ROOT)?;
                for name in path {
                    found = self.lookup(found.ino, name)?;
                }
                Ok(QueryReply::Attributes(found))
            }
            Query::Attributes { ino } => Ok(QueryReply::Attributes(self.attributes(*ino)?)),
            Query::ReadLink { ino } => match &self.store.inode(*ino).ok_or(Status::Stale)?.body {
                Body::Symlink(target) => Ok(QueryReply::LinkTarget(target.to_vec())),
                _ => Err(Status::InvalidArgument),
            },
            Query::ReadDirectory { ino, after, limit } => self.read_directory(*ino, *after, *limit),
            Query::Extents { ino, range, known_version } => {
                self.extents(*ino, *range, *known_version)
            }
            Query::ChunkExtents { ino, hash, from_slot: slot } => {
                Ok(QueryReply::ChunkExtents(self.chunk_extents(*ino, hash, *slot)?))
            }
            Query::Layouts { files } => Ok(QueryReply::Layouts(self.layouts(files))),
            Query::Seek { ino, offset, what } => self.seek(*ino, *offset, *what),
            Query::Xattr { ino, name } => self.xattr(*ino, name),
            Query::Xattrs { ino } => self.xattrs(*ino),
            Query::XattrSets(inos) => {
                let sets = inos.iter().filter_map(|ino| self.small_xattr_set(*ino));
                Ok(QueryReply::XattrSets(sets.collect()))
            }
            Query::Origins(inos) => {
                let origins = inos.iter().map(|ino| self.origin(*ino)).collect();
                Ok(QueryReply::Origins(origins))
            }
            Query::OwnEntries(directories) => {
                Ok(QueryReply::OwnEntries(self.own_entries(directories)))
            }
            Query::OwnerAccess(ino) => Ok(QueryReply::OwnerAccess(self.cached_owner_access(*ino))),
            Query::Snapshots(after) => Ok(QueryReply::Snapshots(self.list_snap_dirs(*after))),
            Query::Quota(ino) => Ok(QueryReply::Quota(self.quota(*ino)?)),
            Query::QuotaPolicies(inos) => {
                let found = inos.iter().filter_map(|ino| Some((*ino, self.quota_policy(*ino)?)));
                Ok(QueryReply::QuotaPolicies(found.collect()))
            }
            Query::SnapshotSizes(inos) => {
                let sizes = inos.iter().map(|ino| self.snapshot_size(*ino)).collect();
                Ok(QueryReply::SnapshotSizes(sizes))
            }
            Query::Compare(pending) => {
                Ok(QueryReply::Compared(self.compare_snapshots(pending.clone())))
            }
            Query::Open { .. }
            | Query::Release { .. }
            | Query::Reclaim { .. }
            | Query::Files { .. }
            | Query::SaveNow(_)
            | Query::Breakdown(_)
            | Query::Space
            | Query::SpaceIn(_)
            | Query::Sync(_)
            | Query::AwaitSilentWriters(_)
            | Query::MountsAtRisk
            | Query::TestLock { .. }
            | Query::LeaveLockQueue { .. } => Err(Status::NotSupported),
        }
    }

    fn lookup(&self, parent: InodeId, name: &Name) -> Result<Attributes, Status> {
        name.check()?;
        let inode = self.store.inode(parent).ok_or(Status::NotFound)?;
        if !inode.is_directory() {
            return Err(Status::NotDirectory);
        }
        let entry = self.store.entry(parent, name.as_bytes()).ok_or(Status::NotFound)?;
        self.attributes(entry.ino)
    }

    fn read_directory(
        &self,
        ino: InodeId,
        after: Cookie,
        limit: u32,
    ) -> Result<QueryReply, Status> {
        let inode = self.store.inode(ino).ok_or(Status::NotFound)?;
        let newest_cookie = Cookie(inode.directory().ok_or(Status::NotDirectory)?.cookie);
        let limit = (limit as usize).clamp(1, limits::READDIR_ENTRIES_MAX);
        let mut entries = Vec::new();
        let mut end = true;
        for dirent in self.store.entries_after_cookie(ino, after) {
            if entries.len() == limit {
                end = false;
                break;
            }
            if **dirent.name == *SNAPSHOTS && self.is_snap_dir(dirent.backing_ino) {
                continue;
            }
            let name = Name::new(dirent.name.to_vec()).expect("stored names were checked");
            let cookie = dirent.entry.cookie;
            let attributes = self.attributes_of(ino, &dirent)?;
            entries.push(DirectoryEntry { name, cookie, attributes, attributes_valid: true });
        }
        Ok(QueryReply::Directory { entries, newest_cookie, end, attributes: self.attributes(ino)? })
    }

    /// Packs the files among the directory's entries after the cookie, except those that `admits`
    /// rejects.
    pub(crate) fn file_page(
        &self,
        directory: InodeId,
        after: Cookie,
        mut admits: impl FnMut(InodeId) -> bool,
    ) -> FilePage {
        let mut page = PageBuilder::default();
        let mut extents = 0;
        for dirent in self.store.entries_after_cookie(directory, after) {
            if page.is_full() || extents > EXTENTS_SKIPPED_MAX {
                return page.finish(false);
            }
            page.visit(dirent.entry.cookie);
            let Ok(attributes) = self.attributes_of(directory, &dirent) else { continue };
            let ino = attributes.ino;
            if !may_have_row(&attributes) || !admits(ino) {
                continue;
            }
            let Ok(file) = self.file(ino) else { continue };
            let (layout, truncated) =
                self.layout(ino, &file, ByteRange { offset: 0, length: file.size });
            extents += layout.extents.len();
            // A file that awaits compaction gets no row. But one that forks share is never
            // compacted, so its row carries the data that was inline at the time.
            if !truncated && layout.inline_bytes <= limits::INLINE_WRITE_BYTES_MAX {
                let Layout { extents, chunks, compactable, .. } = layout;
                let (version, is_compactable) = (file.layout_version(), !compactable.is_empty());
                let layout = FileLayout { ino, version, extents, chunks, is_compactable };
                let name = Name::new(dirent.name.to_vec()).expect("stored names were checked");
                let has_acl = attributes.xattrs.has(XattrFlags::ACCESS_ACL);
                let acl = has_acl.then(|| self.store.xattr(ino, ACCESS_ACL)).flatten();
                page.push_with_acl(Row { name, attributes, layout }, acl);
            }
        }
        page.finish(true)
    }

    /// The number of entries that were ever added to the directory.
    pub(crate) fn entries_added(&self, directory: InodeId) -> u64 {
        let inode = self.store.inode(directory);
        inode.and_then(|inode| Some(inode.directory()?.cookie)).unwrap_or(0)
    }

    fn extents(
        &self,
        ino: InodeId,
        range: ByteRange,
        cached_version: Option<LayoutVersion>,
    ) -> Result<QueryReply, Status> {
        let file = self.file(ino)?;
        let attributes = self.attributes(ino)?;
        let version = file.layout_version();
        if cached_version == Some(version) {
            return Ok(QueryReply::Unchanged { attributes });
        }
        let (layout, truncated) = self.layout(ino, &file, range);
        let Layout { extents, chunks, compactable, .. } = layout;
        Ok(QueryReply::Extents { attributes, version, extents, chunks, truncated, compactable })
    }

    /// The digest of the extents that the patches of an `Op::WriteIf` would replace.
    pub(super) fn replaced_digest(
        &self,
        ino: InodeId,
        patches: &[Patch],
    ) -> Result<ChunkHash, Status> {
        let range = replaced_range(patches).ok_or(Status::InvalidArgument)?;
        let file = self.file(ino)?;
        match self.collect_layout(ino, &file, range) {
            (layout, false) => Ok(extents_digest(&layout.extents, range)),
            (_, true) => Err(Status::Conflict),
        }
    }

    /// Returns layouts for as many of the `files` as fit into one reply. Skips files that are
    /// larger than one slot.
    fn layouts(&self, files: &[InodeId]) -> Vec<FileLayout> {
        let mut layouts = Vec::new();
        let mut extents_count = 0;
        let mut extents_skipped = 0;
        let mut inline_bytes = 0;
        for ino in files.iter().copied() {
            let Ok(file) = self.file(ino) else { continue };
            if file.size > limits::SLOT_BYTES {
                continue;
            }
            let whole = ByteRange { offset: 0, length: file.size };
            let (layout, truncated) = self.layout(ino, &file, whole);
            // Skip a file that needs compaction, unless it is small. It may have too much inline
            // data to prefetch.
            let is_compactable = !layout.compactable.is_empty();
            if truncated || is_compactable && file.size > limits::SMALL_FILE_BYTES_MAX {
                extents_skipped += layout.extents.len();
                if extents_skipped > EXTENTS_SKIPPED_MAX {
                    break;
                }
                continue;
            }
            extents_count += layout.extents.len();
            inline_bytes += layout.inline_bytes;
            if extents_count > limits::EXTENTS_ANSWER_MAX
                || inline_bytes > limits::EXTENTS_INLINE_BYTES_MAX
            {
                break;
            }
            let Layout { extents, chunks, .. } = layout;
            let version = file.layout_version();
            layouts.push(FileLayout { ino, version, extents, chunks, is_compactable });
        }
        layouts
    }

    /// Returns the layout of the range, and whether it was cut short to fit into the reply.
    fn layout(&self, ino: InodeId, file: &File, range: ByteRange) -> (Layout, bool) {
        let (mut layout, truncated) = self.collect_layout(ino, file, range);
        if self.store.shared(ino).is_some() {
            // A fork (copy-on-write clone) shares this file. Compaction would only force a copy.
            layout.compactable.clear();
        }
        layout.chunks.sort_by_key(|location| location.hash);
        layout.chunks.dedup_by_key(|location| location.hash);
        (layout, truncated)
    }

    fn collect_layout(&self, ino: InodeId, file: &File, range: ByteRange) -> (Layout, bool) {
        let end = range.end().min(file.size);
        let mut layout = Layout { cursor: range.offset, ..Layout::default() };
        if range.offset >= end {
            // There is no data, but the client may have to compact a slot of preallocated space.
            let index = range.offset / limits::SLOT_BYTES;
            let slot = self.store.slot(ino, index).filter(|slot| {
                index * limits::SLOT_BYTES >= file.size
                    && !file.is_slot_truncated(index, slot.created_layout)
                    && slot.needs_compaction()
            });
            layout.compactable.extend(slot.map(|slot| (index, slot.version)));
            return (layout, false);
        }
        for (visited, (index, slot)) in
            self.store.slots_from(ino, range.offset / limits::SLOT_BYTES).enumerate()
        {
            let base = index * limits::SLOT_BYTES;
            if base >= end {
                break;
            }
            if visited >= SLOTS_VISITED_MAX
                || layout.compactable.len() >= limits::EXTENTS_ANSWER_MAX
            {
                layout.hole_until(base);
                return (layout, true);
            }
            if file.is_slot_truncated(index, slot.created_layout) {
                continue;
            }
            if self.should_compact(ino, &slot) {
                layout.compactable.push((index, slot.version));
            }
            for extent in slot.extents().iter().filter(|extent| !extent.is_reserved()) {
                let wanted = (base + u64::from(extent.start)).max(range.offset)
                    ..(base + u64::from(extent.end())).min(end);
                if wanted.is_empty() {
                    continue;
                }
                // Leave space for the extent and for a hole on either side.
                if layout.extents.len() + 3 > limits::EXTENTS_ANSWER_MAX
                    || layout.inline_bytes > limits::EXTENTS_INLINE_BYTES_MAX
                {
                    return (layout, true);
                }
                layout.hole_until(wanted.start);
                self.add_extent(&mut layout, extent, base, wanted.end);
            }
        }
        layout.hole_until(end);
        (layout, false)
    }

    /// Adds the part of the extent from the end of the layout up to `end`.
    fn add_extent(&self, layout: &mut Layout, extent: &SlotExtent, base: u64, end: u64) {
        let skip = (layout.cursor - base) as u32 - extent.start;
        let length = end - layout.cursor;
        let source = match &extent.content {
            Content::Inline(bytes) => {
                layout.inline_bytes += length as usize;
                Source::Inline(bytes.slice(skip as usize..skip as usize + length as usize))
            }
            Content::Chunk { hash, offset } => {
                let chunk =
                    self.store.chunk(hash).expect("an extent refers to a chunk with a record");
                if layout.chunks.last().is_none_or(|last| last.hash != *hash) {
                    let length = chunk.length;
                    let upload_id = chunk.upload_id;
                    // A chunk record may still list nodes that have left the cluster map. Omit
                    // those nodes: the client would mistake an unknown holder for a node that has
                    // just joined, and would wait for it.
                    let holders = chunk.holders.iter().copied();
                    let holders =
                        holders.filter(|node| self.map().member(*node).is_some()).collect();
                    layout.chunks.push(ChunkLocation { hash: *hash, length, upload_id, holders });
                }
                Source::Chunk { hash: *hash, offset: offset + skip }
            }
            Content::Reserved => Source::Hole,
        };
        layout.extents.push(Extent { offset: layout.cursor, length, source });
        layout.cursor = end;
    }
}

impl Layout {
    fn hole_until(&mut self, end: u64) {
        if end > self.cursor {
            self.extents.push(Extent {
                offset: self.cursor,
                length: end - self.cursor,
                source: Source::Hole,
            });
            self.cursor = end;
        }
    }
}
