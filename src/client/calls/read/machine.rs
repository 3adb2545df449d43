//! Reads a range of a file. The client gets the layout from the leader, unless it is cached under a
//! delegation, and then takes the data from the chunk cache or fetches it from replica holders.
//!
//! [`Read`] is a state machine: it is fed replies and fetched data, and returns the next step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId};
use dfs_proto::wire::namespace::{ChunkLocation, Extent, LayoutVersion, QueryReply, Source};
use dfs_proto::wire::patience::Freshness;

use super::chunk_prefetch::{prefetch_range, round_up_small};
use super::extents::{ExtentMap, NewLayout};
use super::read_ahead::{ReadAhead, Room};
use super::runs::{GROUP_BYTES, STREAM_BYTES_MIN};
use crate::calls::compaction::planner::CompactionPlanner;
use crate::chunks::cache::ChunkCache;
use crate::chunks::pieces::{Pieces, hull};
use crate::chunks::{Chunks, Fetched};
use crate::cluster::Cluster;
use crate::ids::CallId;
use crate::jobs::join;
use crate::metadata::layouts::Layout;
use crate::requests::RequestPurpose;
use crate::writeback::dirty::{DirtyFiles, DirtySnapshot, copy_over};

/// If a chunk cannot be fetched, the client reloads the layout and starts another round of fetches.
/// A failed round is *definitive* if every holder replied that it lacks the chunk. The read fails
/// after this many consecutive definitive rounds with the same layout.
const DEFINITIVE_ROUNDS: u32 = 2;
/// Maximum number of restarts caused by dirty data being committed during the read.
const RESTARTS_MAX: u32 = 4;
/// A read of this size is assumed to be part of a sequential scan.
const LARGE_BYTES_MIN: u64 = 128 << 10;
/// Number of slots (1 MiB sections of the file) whose layout is requested for a sequential reader.
const LAYOUT_PREFETCH_SLOTS: u64 = 16;
/// Read-ahead stalls at the end of the cached layout, so each query of a streaming reader covers
/// this many times the range of the previous one.
const LAYOUT_GROWTH_STREAMING: u64 = 64;

/// The next step of a read.
#[derive(Debug, PartialEq)]
pub(crate) enum ReadStep {
    /// Wait for the fetches in progress.
    Wait,
    /// Fetch these ranges of chunks. [`Read::fetch`] does this itself, and returns `Wait` instead.
    Fetch(Vec<(ChunkLocation, Vec<ByteRange>)>),
    /// Reload the layout and start another round. The number of failed rounds sets the backoff; 0
    /// means no delay.
    Retry(u32),
    /// All data is present. The result is the [`join`] of these parts.
    Join(Vec<(usize, Bytes)>),
    Done(Result<Bytes, Status>),
}

/// A read in progress.
#[derive(Debug, Default)]
pub(crate) struct Read {
    pub(crate) map: ExtentMap,
    /// Whether an application requested the read. The client also reads internally, to rewrite
    /// fragmented data.
    for_application: bool,
    /// Whether to return entire chunks, including the bytes that the range does not use.
    is_whole_chunk: bool,
    /// Whether the read fails if the file is unlinked.
    pub(crate) requires_link: bool,
    /// How many bytes were read sequentially before this read.
    pub(crate) run_bytes: u64,
    /// Whether read-ahead knows of this read.
    is_recorded: bool,
    dirty: DirtySnapshot,
    restarts: u32,
    parts: Vec<Part>,
    /// What has been collected for the missing parts. The cache may evict it meanwhile.
    pieces: BTreeMap<ChunkHash, Pieces>,
    /// Number of fetches in progress.
    waiting: usize,
    failed: Option<Status>,
    /// Number of rounds of fetches that have failed.
    failed_rounds: u32,
    /// Consecutive definitive rounds with the same `failed_locations`; see [`DEFINITIVE_ROUNDS`].
    definitive_rounds: u32,
    /// The version of the layout and the missing chunks in the last failed round.
    failed_locations: Option<(LayoutVersion, Vec<ChunkLocation>)>,
}

/// A part of the result that comes from one extent.
#[derive(Clone, Debug)]
struct Part {
    length: u64,
    bytes: Option<Bytes>,
    /// The chunk and the range in it that contain the bytes, if those may have to be fetched.
    chunk: Option<(ChunkHash, ByteRange)>,
}

impl Read {
    /// Creates an application's read.
    pub(crate) fn new(ino: InodeId, range: ByteRange, dirty: DirtySnapshot) -> Self {
        let map = ExtentMap::new(ino, range);
        Read { map, for_application: true, dirty, ..Read::default() }
    }

    /// Creates an internal read of a whole slot.
    pub(crate) fn whole_slot(ino: InodeId, slot: u64) -> Self {
        let offset = slot.saturating_mul(limits::SLOT_BYTES);
        let range = ByteRange { offset, length: limits::SLOT_BYTES };
        let read = Read::new(ino, range, DirtySnapshot::default());
        Read { for_application: false, ..read }
    }

    /// Creates a read of the chunk that holds the byte at `offset`.
    pub(crate) fn whole_chunk(ino: InodeId, offset: u64) -> Self {
        let map = ExtentMap::new(ino, ByteRange { offset, length: 1 });
        Read { map, is_whole_chunk: true, ..Read::default() }
    }

    /// Queries the extents of the rest of the range. If `cached_layout` is still current, the
    /// leader confirms it instead of sending extents.
    pub(crate) fn query_extents(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        cached_layout: Option<Arc<Layout>>,
    ) {
        let mut length_min = 0;
        if self.for_application && cached_layout.is_none() {
            let wanted = self.wanted_layout(cluster);
            length_min = wanted.end().saturating_sub(self.map.look_behind(wanted.offset));
        }

        let query = self.map.next_query(cached_layout, length_min);
        if self.for_application || self.is_whole_chunk {
            cluster.query(query, RequestPurpose::Call(id));
        } else {
            // Rewriting a slot needs only its committed data.
            cluster.inspect(query, Freshness::Current, id);
        }
    }

    /// The range whose layout to request, for the benefit of later reads.
    fn wanted_layout(&self, cluster: &mut Cluster) -> ByteRange {
        let ExtentMap { ino, range, .. } = self.map;
        let is_sequential = self.run_bytes > 0 || range.length >= LARGE_BYTES_MIN;
        let ahead = if is_sequential { LAYOUT_PREFETCH_SLOTS * limits::SLOT_BYTES } else { 0 };
        let mut wanted = ByteRange { length: ahead, ..range };

        let data_version = cluster.attributes(ino).map(|attributes| attributes.data_version);
        if self.run_bytes >= STREAM_BYTES_MIN && cluster.cache.allowance.is_available() {
            let longest = cluster.layouts.longest(ino, data_version);
            wanted.length = ahead.max(longest.saturating_mul(LAYOUT_GROWTH_STREAMING));
        } else if let Some(version) = data_version
            && cluster.may_prefetch_layouts()
        {
            // Without cached attributes, later reads would have to ask the leader anyway.
            wanted = hull(wanted, cluster.layouts.region(ino, version, range.offset));
        }

        // Concurrent reads would each fetch the same layout, with up to a megabyte of inline data.
        let is_on_its_way = wanted.length > 0 && cluster.requests.is_locating(ino, range.end());
        if is_on_its_way { range } else { wanted }
    }

    /// Discards the known extents and queries the whole range again, because the data may have
    /// moved.
    pub(crate) fn reload_extents(&mut self, cluster: &mut Cluster, id: CallId) {
        cluster.on_stale_layout(self.map.ino);
        self.map.reset();
        self.query_extents(cluster, id, None);
    }

    /// Handles the leader's reply and caches the layout. Returns whether the whole range is
    /// located.
    pub(crate) fn on_reply(
        &mut self,
        cluster: &mut Cluster,
        planner: &mut CompactionPlanner,
        id: CallId,
        answer: QueryReply,
    ) -> Result<bool, Status> {
        let (located, new_layout) = self.map.on_reply(answer, self.for_application)?;
        if let Some(NewLayout { layout, compactable }) = new_layout {
            planner.on_hint(&mut cluster.io, self.map.ino, &compactable);
            cluster.layouts.insert(self.map.ino, layout.clone());

            let ExtentMap { ino, range, .. } = self.map;
            let is_behind =
                |extent: &Extent| extent.offset.saturating_add(extent.length) <= range.offset;
            let (behind, rest) = layout.extents.split_at(layout.extents.partition_point(is_behind));
            cluster.charge_extents(ino, behind);
            cluster.charge_extents(ino, &rest[layout.within(range).count()..]);
        }
        if !located {
            self.query_extents(cluster, id, None);
        }
        Ok(located)
    }

    /// Fetches the uncached parts of the located range, and starts read-ahead.
    pub(crate) fn fetch(
        &mut self,
        cluster: &mut Cluster,
        chunks: &mut Chunks,
        read_ahead: &mut ReadAhead,
        id: CallId,
    ) -> ReadStep {
        let step = self.begin_round(&mut chunks.cache);
        if !self.for_application || self.is_recorded {
            return self.start_fetches(cluster, chunks, id, step, 0);
        }

        let is_miss = matches!(step, ReadStep::Fetch(_));
        cluster.io.counters.content_misses += u64::from(is_miss);
        cluster.io.counters.content_hits += u64::from(!is_miss);

        let (now, ino) = (cluster.now(), self.map.ino);
        let size = self.map.attributes.map_or(0, |attributes| attributes.size);
        let range = self.range_within(size);
        let progress = read_ahead.on_read(now, ino, range, size);
        self.is_recorded = true;

        // Every read earns like a hit. A miss then pays for what it fetches, but no more than it
        // has earned: a small read needs the rest to verify its data.
        let demand = progress.map_or(range.length, |progress| progress.demand);
        cluster.data_allowance.on_hit(demand);
        let charge_max = 2 * demand;

        // The window advances by whole slots, so most hits need no plan.
        let room = Room { cache_bytes: chunks.cache.capacity(), budget: chunks.prefetch_budget() };
        let needs_plan = progress.is_some_and(|progress| is_miss || progress.ends_slot);
        if !needs_plan || room.budget == 0 {
            return self.start_fetches(cluster, chunks, id, step, charge_max);
        }

        let mut plan = read_ahead.plan(now, ino, range, room);
        if is_miss {
            read_ahead.set_waiting(ino, range, true);
            // The rest of the chunk shares the read's request, however much else is in flight.
            let end = plan.until.min(range.end().next_multiple_of(limits::SLOT_BYTES));
            if end > range.end().next_multiple_of(GROUP_BYTES) {
                prefetch_range(cluster, chunks, ino, range.offset..end, u64::MAX);
            }
        }
        let step = self.start_fetches(cluster, chunks, id, step, charge_max);

        for ahead in [&mut plan.beyond_run, &mut plan.beyond_sweep] {
            ahead.end = prefetch_range(cluster, chunks, ino, ahead.clone(), room.budget);
        }
        read_ahead.on_prefetched(ino, plan);
        step
    }

    /// Carries out a [`ReadStep::Fetch`], and charges up to `charge_max` bytes to the allowance.
    fn start_fetches(
        &mut self,
        cluster: &mut Cluster,
        chunks: &mut Chunks,
        id: CallId,
        step: ReadStep,
        charge_max: u64,
    ) -> ReadStep {
        let ReadStep::Fetch(missing) = step else { return step };

        let mut bytes = 0;
        for (location, ranges) in missing {
            let started = chunks.fetch(&mut cluster.io, Some(id), &location, &ranges);
            self.waiting += started.fetches;
            bytes += started.bytes;
        }
        cluster.data_allowance.spend(bytes.min(charge_max));
        ReadStep::Wait
    }

    /// The part of the read that lies within a file of this size.
    fn range_within(&self, size: u64) -> ByteRange {
        let range = self.map.range;
        ByteRange { length: range.end().min(size).saturating_sub(range.offset), ..range }
    }

    /// Takes the bytes from the cache where possible, and returns which other parts must be
    /// fetched.
    fn begin_round(&mut self, cache: &mut ChunkCache) -> ReadStep {
        let Some(attributes) = self.map.attributes else {
            return ReadStep::Done(Err(Status::Malformed));
        };
        if self.requires_link && attributes.links == 0 {
            return ReadStep::Done(Err(Status::Stale));
        }

        let wanted = self.range_within(attributes.size);
        self.parts = match plan_parts(&self.map.extents, &self.map.locations, wanted) {
            Ok(parts) => parts,
            Err(status) => return ReadStep::Done(Err(status)),
        };
        self.failed = None;
        self.waiting = 0;

        let mut uncached: BTreeMap<ChunkHash, ByteRange> = BTreeMap::new();
        for part in self.parts.iter_mut().filter(|part| part.bytes.is_none()) {
            let Some((hash, mut range)) = part.chunk else { continue };
            if self.is_whole_chunk {
                range = ByteRange { offset: 0, length: self.map.locations[&hash].length.into() };
                (part.length, part.chunk) = (range.length, Some((hash, range)));
            }
            part.bytes = cache.find(&hash, range).or_else(|| cache.merge(&hash, range));
            if part.bytes.is_none() {
                uncached.entry(hash).and_modify(|all| *all = hull(*all, range)).or_insert(range);
            }
        }

        let mut fetches = Vec::new();
        for (hash, range) in uncached {
            let location = &self.map.locations[&hash];
            let range = round_up_small(range, location);
            let pieces = cache.pieces(&hash, range);
            let gaps = pieces.gaps(range);
            if !gaps.is_empty() {
                fetches.push((location.clone(), gaps));
            }
            self.pieces.insert(hash, pieces);
        }
        if !fetches.is_empty() {
            return ReadStep::Fetch(fetches);
        }

        self.fill_parts();
        self.complete()
    }

    /// Whether receiving this chunk counts as progress. In the first round of fetches, every chunk
    /// counts. Later, only the chunks that the previous round failed to get count, not those
    /// fetched again after a cache eviction.
    pub(crate) fn is_missing(&self, hash: &ChunkHash) -> bool {
        let failed = self.failed_locations.as_ref();
        failed.is_none_or(|(_, locations)| locations.iter().any(|location| location.hash == *hash))
    }

    /// Handles a finished fetch. `late` means that the read's deadline has passed.
    pub(crate) fn on_fetched(&mut self, fetched: Fetched, late: bool) -> ReadStep {
        if self.waiting == 0 {
            return ReadStep::Wait;
        }
        self.waiting -= 1;
        match fetched.result {
            Ok(bytes) => self.pieces.entry(fetched.hash).or_default().insert(fetched.offset, bytes),
            // Do not overwrite another error with `UnknownChunk`. The other error may be temporary,
            // so the round must not count as definitive.
            Err(Status::UnknownChunk) => {
                self.failed.get_or_insert(Status::UnknownChunk);
            }
            Err(status) => self.failed = Some(status),
        }
        if self.waiting > 0 {
            return ReadStep::Wait;
        }

        self.fill_parts();
        if self.parts.iter().all(|part| part.bytes.is_some()) {
            return self.complete();
        }
        if !self.map.has_fresh_locations && !late {
            return ReadStep::Retry(0);
        }

        self.failed_rounds += 1;
        let missing = self.parts.iter().filter(|part| part.bytes.is_none());
        let locations = missing
            .filter_map(|part| {
                part.chunk.and_then(|(hash, _)| self.map.locations.get(&hash)).cloned()
            })
            .collect();
        let failed_locations = Some((self.map.version, locations));
        let unchanged = self.failed_locations == failed_locations;
        self.failed_locations = failed_locations;
        self.definitive_rounds = match self.failed {
            Some(Status::UnknownChunk) if unchanged => self.definitive_rounds + 1,
            Some(Status::UnknownChunk) => 1,
            _ => 0,
        };
        if self.definitive_rounds >= DEFINITIVE_ROUNDS || late {
            return ReadStep::Done(Err(Status::Unavailable));
        }
        ReadStep::Retry(self.failed_rounds)
    }

    /// The last step of a successful read. A single part is returned without copying.
    fn complete(&self) -> ReadStep {
        match &self.parts[..] {
            [Part { length, bytes: Some(bytes), .. }] if bytes.len() as u64 == *length => {
                ReadStep::Done(Ok(bytes.clone()))
            }
            parts => ReadStep::Join(contents(parts)),
        }
    }

    /// Replaces each missing part by the collected pieces, if they cover all of it.
    fn fill_parts(&mut self) {
        if self.pieces.is_empty() {
            return;
        }

        let pieces = std::mem::take(&mut self.pieces);
        let filled =
            |bytes: Bytes| Part { length: bytes.len() as u64, bytes: Some(bytes), chunk: None };
        for part in std::mem::take(&mut self.parts) {
            let missing = part.chunk.filter(|_| part.bytes.is_none());
            match missing.and_then(|(hash, range)| pieces.get(&hash)?.slices(range)) {
                Some(slices) => self.parts.extend(slices.into_iter().map(filled)),
                None => self.parts.push(part),
            }
        }
    }

    /// Called after chunks could not be fetched. Returns the bytes, with zeros in place of missing
    /// ones, and the offsets in the file where missing parts begin.
    pub(crate) fn partial_result(&self) -> (Bytes, BTreeSet<u64>) {
        let mut at = self.map.range.offset;
        let mut missing = BTreeSet::new();
        for part in &self.parts {
            if part.bytes.is_none() {
                missing.insert(at);
            }
            at += part.length;
        }
        (join(&contents(&self.parts)), missing)
    }

    /// Returns whether the read must restart because some of the dirty data that it captured at its
    /// start has since been committed. A newer write may then have gone straight to the cluster,
    /// and overlaying the captured data on the fetched data could hide part of that write. A
    /// truncation may also have removed the hole before dirty data that lies beyond the read.
    ///
    /// On a restart, captures the dirty data again, and the caller must reload the layout. Returns
    /// false after `RESTARTS_MAX` restarts.
    pub(crate) fn restart_if_committed(&mut self, dirty: &DirtyFiles) -> bool {
        let ino = self.map.ino;
        let size = self.map.attributes.map_or(0, |attributes| attributes.size);
        let adds_hole = size < self.dirty.end.min(self.map.range.end());
        let uses_dirty_data = adds_hole || !self.dirty.segments.is_empty();
        if !uses_dirty_data
            || self.dirty.last_commit == dirty.last_commit(ino)
            || self.restarts >= RESTARTS_MAX
        {
            return false;
        }
        self.restarts += 1;
        self.dirty = dirty.snapshot(ino, self.map.range);
        true
    }

    /// Overlays the data that was dirty when the read started.
    ///
    /// Using the current dirty data could expose writes out of order. Suppose that write A goes
    /// straight to the cluster during the read, and write B is then buffered. The fetched data may
    /// predate A, so the reader would see B without A.
    pub(crate) fn add_dirty(&self, bytes: Bytes) -> Bytes {
        let range = self.map.range;
        let end = self.dirty.end.min(range.end());
        let length = (end.saturating_sub(range.offset) as usize).max(bytes.len());
        if self.dirty.segments.is_empty() && length == bytes.len() {
            return bytes;
        }
        let mut whole = BytesMut::with_capacity(length);
        whole.extend_from_slice(&bytes);
        whole.resize(length, 0);
        copy_over(&mut whole, range.offset, &self.dirty.segments);
        whole.freeze()
    }
}

/// Splits the wanted range at extent boundaries. Fails with `Malformed` if the extents have gaps or
/// point outside their chunks.
fn plan_parts(
    extents: &[Extent],
    locations: &BTreeMap<ChunkHash, ChunkLocation>,
    wanted: ByteRange,
) -> Result<Vec<Part>, Status> {
    let mut parts: Vec<Part> = Vec::new();
    let mut at = wanted.offset;
    for extent in extents {
        let extent_end = extent.offset.saturating_add(extent.length);
        if extent_end <= at || at >= wanted.end() {
            continue;
        }
        if extent.offset > at {
            return Err(Status::Malformed);
        }
        let skip = at - extent.offset;
        let length = extent_end.min(wanted.end()) - at;
        let part = match &extent.source {
            Source::Hole => Part { length, bytes: Some(Bytes::new()), chunk: None },
            Source::Inline(bytes) => {
                let from = skip as usize;
                let until = (skip + length) as usize;
                if until > bytes.len() {
                    return Err(Status::Malformed);
                }
                Part { length, bytes: Some(bytes.slice(from..until)), chunk: None }
            }
            Source::Chunk { hash, offset } => {
                let range = ByteRange { offset: *offset as u64 + skip, length };
                if locations.get(hash).is_none_or(|location| range.end() > location.length as u64) {
                    return Err(Status::Malformed);
                }
                Part { length, bytes: None, chunk: Some((*hash, range)) }
            }
        };
        parts.push(part);
        at += length;
    }
    if at < wanted.end() {
        return Err(Status::Malformed);
    }
    Ok(parts)
}

/// The length and data of each part. Holes and missing parts have no data.
fn contents(parts: &[Part]) -> Vec<(usize, Bytes)> {
    let content = |part: &Part| (part.length as usize, part.bytes.clone().unwrap_or_default());
    parts.iter().map(content).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::blank_for_test;
    use dfs_proto::types::{Attributes, SessionId, UploadId};
    use dfs_proto::wire::namespace::Query;

    fn location(n: u8, length: u32) -> ChunkLocation {
        ChunkLocation {
            hash: ChunkHash([n; 32]),
            length,
            upload_id: UploadId { session: SessionId(1), counter: 1 },
            holders: Vec::new(),
        }
    }

    fn hash(n: u8) -> ChunkHash {
        ChunkHash([n; 32])
    }

    fn extent(offset: u64, length: u64, source: Source) -> Extent {
        Extent { offset, length, source }
    }

    #[test]
    fn parts_follow_extents_and_gaps_are_rejected() {
        let locations: BTreeMap<_, _> = [(ChunkHash([1; 32]), location(1, 100))].into();
        let extents = vec![
            extent(0, 50, Source::Chunk { hash: ChunkHash([1; 32]), offset: 10 }),
            extent(50, 10, Source::Hole),
            extent(60, 4, Source::Inline(Bytes::from_static(b"abcd"))),
        ];
        let mut parts =
            plan_parts(&extents, &locations, ByteRange { offset: 45, length: 18 }).unwrap();
        assert_eq!(parts[0].chunk, Some((ChunkHash([1; 32]), ByteRange { offset: 55, length: 5 })));
        parts[0].bytes = Some(Bytes::from_static(b"12345"));
        assert_eq!(&join(&contents(&parts))[..], b"12345\0\0\0\0\0\0\0\0\0\0abc");
        assert!(plan_parts(&extents, &locations, ByteRange { offset: 60, length: 5 }).is_err());
        assert!(
            plan_parts(&extents[1..], &locations, ByteRange { offset: 45, length: 8 }).is_err()
        );
        let beyond = vec![extent(0, 95, Source::Chunk { hash: ChunkHash([1; 32]), offset: 10 })];
        assert!(plan_parts(&beyond, &locations, ByteRange { offset: 0, length: 95 }).is_err());
        assert!(
            contents(
                &plan_parts(&extents, &locations, ByteRange { offset: 3, length: 0 }).unwrap()
            )
            .is_empty()
        );
    }

    #[test]
    fn read_retries_once_if_no_holder_has_chunk() {
        let range = ByteRange { offset: 10, length: 200 };
        let attributes = Attributes { size: 120, ..blank_for_test(InodeId(1)) };
        let hash = ChunkHash([1; 32]);
        let reply = || QueryReply::Extents {
            attributes,
            version: LayoutVersion::default(),
            extents: vec![extent(10, 110, Source::Chunk { hash, offset: 0 })],
            chunks: vec![location(1, 110)],
            truncated: false,
            compactable: Vec::new(),
        };
        let mut cache = ChunkCache::new(1 << 20);
        let mut read = Read::new(InodeId(1), range, DirtySnapshot::default());
        let fetch = || {
            ReadStep::Fetch(vec![(location(1, 110), vec![ByteRange { offset: 0, length: 110 }])])
        };
        let fetched = |result| Fetched { call: CallId(1), hash, offset: 0, result };
        for rounds in 1..=2 {
            let query = read.map.next_query(None, 0);
            assert!(matches!(query, Query::Extents { range: asked, .. } if asked == range));
            assert!(read.map.on_reply(reply(), false).unwrap().0);
            assert_eq!(read.begin_round(&mut cache), fetch());
            read.waiting = 1;
            let step = read.on_fetched(fetched(Err(Status::UnknownChunk)), false);
            let lost = ReadStep::Done(Err(Status::Unavailable));
            assert_eq!(step, if rounds == 1 { ReadStep::Retry(1) } else { lost });
            read.map.reset();
        }
        read.map.on_reply(reply(), false).unwrap();
        assert_eq!(read.begin_round(&mut cache), fetch());
        read.waiting = 1;
        let bytes = Bytes::from(vec![7; 110]);
        let step = read.on_fetched(fetched(Ok(bytes.clone())), false);
        assert_eq!(step, ReadStep::Done(Ok(bytes.clone())));
        cache.insert(hash, 0, bytes.clone());
        assert_eq!(
            read.begin_round(&mut cache),
            ReadStep::Done(Ok(bytes)),
            "the chunk is now served from the cache"
        );
    }

    #[test]
    fn read_of_two_lost_chunks_fails_after_two_rounds() {
        let range = ByteRange { offset: 0, length: 20 };
        let lost = |n: u8| extent(10 * n as u64, 10, Source::Chunk { hash: hash(n), offset: 0 });
        let mut read = Read::new(InodeId(1), range, DirtySnapshot::default());
        for rounds in 1..=2 {
            let reply = QueryReply::Extents {
                attributes: Attributes { size: 20, ..blank_for_test(InodeId(1)) },
                version: LayoutVersion::default(),
                extents: vec![lost(0), lost(1)],
                chunks: vec![location(0, 10), location(1, 10)],
                truncated: false,
                compactable: Vec::new(),
            };
            assert!(read.map.on_reply(reply, false).unwrap().0);
            let step = read.begin_round(&mut ChunkCache::new(1 << 20));
            assert!(matches!(step, ReadStep::Fetch(fetches) if fetches.len() == 2));
            read.waiting = 2;
            let result = |n| Fetched {
                call: CallId(1),
                hash: hash(n),
                offset: 0,
                result: Err(Status::UnknownChunk),
            };
            assert_eq!(read.on_fetched(result(0), false), ReadStep::Wait);
            let end = ReadStep::Done(Err(Status::Unavailable));
            let step = read.on_fetched(result(1), false);
            assert_eq!(step, if rounds == 1 { ReadStep::Retry(1) } else { end });
            read.map.reset();
        }
    }
}
