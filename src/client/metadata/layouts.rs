//! Cache of file layouts: the extents of a byte range, and the nodes that hold their chunks. A
//! layout is valid while a delegation guarantees that the file's data version is unchanged. Without
//! a delegation, revalidating a layout takes one request to the leader.
//!
//! Each reply describes one range with a limited number of extents. The cache keeps the latest
//! reply for each file, plus earlier replies with many extents that it does not replace.
//!
//! Seeks should not need one request each, so a cache miss requests the 256 MiB around the read,
//! and each further miss twice as much. One reply holds the layout of roughly 1 GiB. The part that
//! the read does not need is charged to the [allowance](super::allowance).
//!
//! Once a file has changed, or its chunks have moved to other nodes, the doubling starts from the
//! size of the read instead. Long replies, which include inline data, would soon be obsolete.

use std::sync::Arc;

use dfs_proto::cluster::locality::split_receipts;
use dfs_proto::limits;
use dfs_proto::types::{Attributes, ByteRange, ChunkHash, InodeId};
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{
    ChunkClaim, ChunkLocation, Extent, FileLayout, LayoutVersion, Op, OpReply, Patch, Source,
    WriteAt, WritebackCommit,
};

use crate::lru::Lru;
use crate::requests::{Body, Completed};

/// Maximum number of files whose layouts a client caches.
const FILES_MAX: usize = limits::CLIENT_DELEGATIONS_MAX;
/// Memory per layout for its own fields and its file's entry in the cache.
const OVERHEAD_BYTES: usize = 320;
/// A layout with fewer extents is cheap to fetch again, and is dropped when the next one arrives.
const KEPT_EXTENTS_MIN: usize = 8;
/// The length of the first query for an unchanged file. The reply has about 40 KiB.
const FIRST_QUERY_BYTES: u64 = 256 << 20;

/// The extents and chunk locations for a range of one file.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub(crate) version: LayoutVersion,
    /// The range that the extents describe, including the part beyond the file's end.
    pub(crate) covered: ByteRange,
    /// Whether the range was cut short by the reply's size limit.
    pub(crate) truncated: bool,
    pub(crate) extents: Vec<Extent>,
    /// The chunks that the extents reference, with their holders. Sorted by hash.
    pub(crate) chunks: Vec<ChunkLocation>,
}

impl Layout {
    /// Approximate memory use.
    fn bytes(&self) -> usize {
        let inline = |extent: &Extent| {
            if let Source::Inline(bytes) = &extent.source { bytes.len() } else { 0 }
        };
        let extents: usize =
            self.extents.iter().map(|extent| size_of::<Extent>() + inline(extent)).sum();
        let chunks: usize = self
            .chunks
            .iter()
            .map(|location| size_of::<ChunkLocation>() + size_of_val(&location.holders[..]))
            .sum();
        OVERHEAD_BYTES + extents + chunks
    }

    pub(crate) fn covers(&self, range: ByteRange) -> bool {
        self.covered.offset <= range.offset && self.covered.end() >= range.end()
    }

    pub(crate) fn location(&self, hash: &ChunkHash) -> Option<&ChunkLocation> {
        self.chunks
            .binary_search_by(|location| location.hash.cmp(hash))
            .ok()
            .map(|index| &self.chunks[index])
    }

    /// Extents that overlap the range.
    pub(crate) fn within(&self, range: ByteRange) -> impl Iterator<Item = &Extent> {
        let first = self
            .extents
            .partition_point(|extent| extent.offset.saturating_add(extent.length) <= range.offset);
        self.extents[first..].iter().take_while(move |extent| extent.offset < range.end())
    }
}

/// The cached layouts of one file.
#[derive(Default)]
struct CachedFile {
    /// Oldest first. All have the same version.
    layouts: Vec<Arc<Layout>>,
    /// Memory used by the layouts.
    bytes: usize,
    /// The leader has suggested compacting the file, and it has not been read since.
    is_compactable: bool,
    /// How many more reads count as hits on prefetched extents.
    prefetched: usize,
    /// Whether layouts of the file have become obsolete.
    has_changed: bool,
}

impl CachedFile {
    fn add(&mut self, layout: Arc<Layout>) {
        if self.layouts.last().is_some_and(|last| last.version != layout.version) {
            self.clear();
        }
        let is_longer =
            |last: &Arc<Layout>| last.covers(layout.covered) && !layout.covers(last.covered);
        if self.layouts.last().is_some_and(is_longer) {
            return;
        }
        let is_replaced = |last: &mut Arc<Layout>| {
            !last.truncated
                && (last.extents.len() < KEPT_EXTENTS_MIN || layout.covers(last.covered))
        };
        if let Some(replaced) = self.layouts.pop_if(is_replaced) {
            self.bytes -= replaced.bytes();
        }
        self.bytes += layout.bytes();
        self.layouts.push(layout);
    }

    fn clear(&mut self) {
        self.layouts.clear();
        self.bytes = 0;
        self.prefetched = 0;
        self.has_changed = true;
    }
}

/// The cached layouts, limited by the number of files and by memory.
pub(crate) struct Layouts {
    files: Lru<InodeId, CachedFile>,
    bytes: usize,
    bytes_max: usize,
}

impl Layouts {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Layouts { files: Lru::default(), bytes: 0, bytes_max }
    }

    pub(crate) fn evictions(&self) -> u64 {
        self.files.evictions
    }

    /// The newest layout of the file that covers the range.
    pub(crate) fn find(&self, ino: InodeId, range: ByteRange) -> Option<Arc<Layout>> {
        let cached = self.files.get(&ino)?;
        cached.layouts.iter().rev().find(|layout| layout.covers(range)).cloned()
    }

    /// The length of the file's longest layout, from which the next query's length is computed.
    /// Returns 0 if `data_version` shows that the file has changed.
    pub(crate) fn longest(&self, ino: InodeId, data_version: Option<u64>) -> u64 {
        let layouts = self.files.get(&ino).into_iter().flat_map(|cached| &cached.layouts);
        layouts
            .filter(|layout| data_version.is_none_or(|version| layout.version.data == version))
            .map(|layout| layout.covered.length)
            .max()
            .unwrap_or(0)
    }

    /// Whether layouts of the file have become obsolete.
    pub(crate) fn has_changed(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|file| file.has_changed)
    }

    /// The range whose layout should be requested after a seek to `offset`.
    pub(crate) fn region(&self, ino: InodeId, data_version: u64, offset: u64) -> ByteRange {
        let layouts = self.files.get(&ino).map_or(&[][..], |file| &file.layouts);
        let has_changed = self.has_changed(ino)
            || layouts.iter().any(|layout| layout.version.data != data_version);
        let length_min = if has_changed { 1 } else { FIRST_QUERY_BYTES };
        let length = self.longest(ino, Some(data_version)).saturating_mul(2).max(length_min);

        // The reply has to reach `offset` even if the file is fragmented.
        let truncated = layouts.iter().filter(|layout| layout.truncated);
        let reach = truncated.map(|layout| layout.covered.length).fold(length, u64::min);
        let alignment = 1 << reach.max(1).ilog2();
        ByteRange { offset: offset / alignment * alignment, length }
    }

    pub(crate) fn insert(&mut self, ino: InodeId, layout: Arc<Layout>) {
        let mut file = self.files.remove(&ino).unwrap_or_default();
        self.bytes -= file.bytes;
        file.add(layout);
        self.bytes += file.bytes;
        self.files.use_or_insert(ino, || file);
        while self.files.len() > FILES_MAX || self.bytes > self.bytes_max {
            let Some((_, oldest)) = self.files.pop_oldest() else { break };
            self.bytes -= oldest.bytes;
        }
    }

    /// Drops all layouts of the file after a read failed with one of them. Moving chunks does not
    /// change the version, so the others may be stale too.
    pub(crate) fn invalidate(&mut self, ino: InodeId) {
        if let Some(cached) = self.files.get_mut(&ino) {
            self.bytes -= cached.bytes;
            cached.clear();
        }
    }

    /// Derives the layouts of files that a completed request committed in full, which saves
    /// querying them.
    pub(crate) fn store_commits(&mut self, completed: &Completed) {
        let (
            Body::Op(Op::Commit(commits)),
            Ok(Response::OpReply { replied: OpReply::Committed { attributes, .. }, .. }),
        ) = (&completed.body, &completed.result)
        else {
            return;
        };
        // A late reply, or the reply to a retry, may predate a change by another session.
        if !completed.is_first_attempt || !completed.is_current {
            return;
        }
        for commit in commits {
            if let Some(committed) = attributes.iter().find(|cached| cached.ino == commit.ino) {
                self.store_commit(commit, committed);
            }
        }
    }

    /// `attributes` are the file's attributes after the commit.
    fn store_commit(&mut self, commit: &WritebackCommit, attributes: &Attributes) {
        let WritebackCommit { ino, patches, chunks, .. } = commit;
        let mut extents = Vec::with_capacity(patches.len());
        let mut end = 0;
        for Patch { at, length, source } in patches {
            if *at != WriteAt::Offset(end) {
                return;
            }
            extents.push(Extent { offset: end, length: *length, source: source.clone() });
            end += length;
        }
        if end != attributes.size {
            return;
        }
        self.store_whole_file(*ino, attributes.data_version, extents, chunks);
    }

    /// Caches the layout of a file that this session wrote in full.
    pub(crate) fn store_whole_file(
        &mut self,
        ino: InodeId,
        data_version: u64,
        extents: Vec<Extent>,
        chunks: &[ChunkClaim],
    ) {
        let end = extents.last().map_or(0, |last| last.offset + last.length);
        let location = |claim: &ChunkClaim| ChunkLocation {
            hash: claim.hash,
            length: claim.length,
            upload_id: claim.upload_id,
            holders: split_receipts(&claim.receipts).0.to_vec(),
        };
        let mut chunks: Vec<ChunkLocation> = chunks.iter().map(location).collect();
        chunks.sort_by_key(|location| location.hash);
        // The client does not know the `layout` counter, so it uses 0. The real value is never 0
        // for a file with data, so a revalidation finds a mismatch and the leader sends the full
        // layout.
        let version = LayoutVersion { data: data_version, layout: 0 };
        let covered = ByteRange { offset: 0, length: end };
        let layout = Layout { version, covered, truncated: false, extents, chunks };
        self.insert(ino, Arc::new(layout));
    }

    /// Caches the layout of a whole file, unless the cached one is as new. Returns it if it was
    /// cached.
    pub(crate) fn store_file(&mut self, file: FileLayout) -> Option<Arc<Layout>> {
        let FileLayout { ino, version, extents, chunks, is_compactable } = file;
        let newest = self.files.get(&ino).and_then(|cached| cached.layouts.last());
        if newest.is_some_and(|newest| newest.version.data >= version.data) {
            return None;
        }
        let length = extents.last().map_or(0, |last| last.offset + last.length);
        let covered = ByteRange { offset: 0, length };
        let layout = Arc::new(Layout { version, covered, truncated: false, extents, chunks });
        self.insert(ino, layout.clone());
        self.files.get_mut(&ino)?.is_compactable |= is_compactable;
        Some(layout)
    }

    /// Records that the file's newest layout has this many extents that no read has asked for.
    pub(crate) fn note_prefetched(&mut self, ino: InodeId, extents: usize) {
        if let Some(cached) = self.files.get_mut(&ino) {
            cached.prefetched += extents;
        }
    }

    /// Called when a read finds its layout. Returns whether that counts as a hit on a prefetched
    /// extent.
    pub(crate) fn take_prefetched(&mut self, ino: InodeId) -> bool {
        let cached = self.files.get_mut(&ino).filter(|cached| cached.prefetched > 0);
        cached.map(|cached| cached.prefetched -= 1).is_some()
    }

    /// Whether any layout of the file is known.
    pub(crate) fn contains(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|cached| !cached.layouts.is_empty())
    }

    /// Returns and clears the file's compaction hint. Called on a read.
    pub(crate) fn take_compactable(&mut self, ino: InodeId) -> bool {
        self.files.get_mut(&ino).is_some_and(|cached| std::mem::take(&mut cached.is_compactable))
    }

    pub(crate) fn mark_used(&mut self, ino: InodeId) {
        self.files.use_mut(&ino);
    }

    pub(crate) fn check_invariants(&self) {
        self.files.check_invariants();
        let mut total = 0;
        for (_, cached) in self.files.iter() {
            let bytes = cached.layouts.iter().map(|layout| layout.bytes());
            assert_eq!(cached.bytes, bytes.sum::<usize>());
            total += cached.bytes;
        }
        assert_eq!(self.bytes, total);
    }
}
