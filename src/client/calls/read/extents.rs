//! Collects the extents and chunk locations of a file range. The leader's replies are limited in
//! size, so a range may take several queries.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, ChunkHash, InodeId};
use dfs_proto::wire::namespace::{ChunkLocation, Extent, LayoutVersion, Query, QueryReply, Source};

use crate::metadata::layouts::Layout;

/// Maximum number of extents in one range, which may be a whole file.
const EXTENTS_MAX: usize = 1 << 18;

/// The extents of one range.
#[derive(Debug, Default)]
pub(crate) struct ExtentMap {
    pub(crate) ino: InodeId,
    pub(crate) range: ByteRange,
    /// The cached layout that the last query is revalidating.
    revalidating: Option<Arc<Layout>>,
    pub(crate) extents: Vec<Extent>,
    pub(crate) locations: BTreeMap<ChunkHash, ChunkLocation>,
    /// Whether the chunk locations came from the leader during this call. Cached locations may be
    /// stale, because moving chunks does not change the layout version.
    pub(crate) has_fresh_locations: bool,
    /// All extents before this offset are known.
    known_until: u64,
    pub(crate) attributes: Option<Attributes>,
    pub(crate) version: LayoutVersion,
    /// The file's layout counter in the first reply. None of the extents is older.
    pub(crate) first_layout: u64,
    /// Index and version of each slot (a 1 MiB section of the file) that the leader suggests
    /// compacting, that is, rewriting with fewer extents.
    compactable: Vec<(u64, u64)>,
}

/// The cacheable part of a reply.
#[derive(Debug)]
pub(crate) struct NewLayout {
    pub(crate) layout: Arc<Layout>,
    /// Slots that would benefit from a compaction.
    pub(crate) compactable: Vec<u64>,
}

impl ExtentMap {
    pub(crate) fn new(ino: InodeId, range: ByteRange) -> Self {
        ExtentMap { ino, range, known_until: range.offset, ..ExtentMap::default() }
    }

    /// Discards all results, to start over.
    pub(crate) fn reset(&mut self) {
        *self = ExtentMap::new(self.ino, self.range);
    }

    /// Makes the first query start at `offset`, before the range, for the benefit of later reads.
    /// Returns where the next query starts.
    pub(crate) fn look_behind(&mut self, offset: u64) -> u64 {
        if self.attributes.is_none() {
            self.known_until = offset.min(self.range.offset);
        }
        self.known_until
    }

    /// Builds the query for the rest of the range. If `cached_layout` is still current, the leader
    /// confirms it instead of sending extents. Without a cached layout, the query covers at least
    /// `length_min` bytes, so that later reads can use the reply too.
    pub(crate) fn next_query(
        &mut self,
        cached_layout: Option<Arc<Layout>>,
        length_min: u64,
    ) -> Query {
        let version = cached_layout.as_ref().map(|layout| layout.version);
        self.revalidating = cached_layout;
        let mut length = self.range.end().saturating_sub(self.known_until);
        if version.is_none() && length < length_min {
            length = length_min.min(limits::FILE_BYTES_MAX - self.known_until);
        }
        let range = ByteRange { offset: self.known_until, length };
        Query::Extents { ino: self.ino, range, known_version: version }
    }

    /// Handles a reply. Returns whether the range is complete and, if `should_cache` is set, the
    /// layout to cache.
    pub(crate) fn on_reply(
        &mut self,
        answer: QueryReply,
        should_cache: bool,
    ) -> Result<(bool, Option<NewLayout>), Status> {
        match answer {
            QueryReply::Unchanged { attributes } => {
                let layout = self.revalidating.take().ok_or(Status::Malformed)?;
                self.fill_from(Some(&layout), attributes);
                Ok((true, None))
            }
            QueryReply::Extents {
                attributes,
                version,
                extents,
                mut chunks,
                truncated,
                compactable,
            } => {
                let start = self.known_until;
                let requested_end = self.range.end();
                let end = extents
                    .last()
                    .map_or(start, |extent| extent.offset.saturating_add(extent.length));
                if truncated && end <= start {
                    return Err(Status::Malformed);
                }
                let covered_end = if truncated { end } else { end.max(requested_end) };
                chunks.sort_by_key(|location| location.hash);
                self.attributes = Some(attributes);
                self.version = version;
                if start <= self.range.offset {
                    self.first_layout = version.layout;
                }
                // A slot's version must not be newer than the first reply with its extents, or a
                // compaction could undo a write that came between two replies.
                let is_new = |(slot, _): &&(u64, u64)| {
                    start <= self.range.offset || *slot >= start.div_ceil(limits::SLOT_BYTES)
                };
                self.compactable.extend(compactable.iter().filter(is_new));
                self.has_fresh_locations = true;

                let covered = ByteRange { offset: start, length: covered_end - start };
                let layout = Layout { version, covered, truncated, extents, chunks };
                let is_complete = covered_end >= requested_end.min(attributes.size);
                if start < self.range.offset && !is_complete {
                    // Looking behind must not split the range over two replies, between which the
                    // file could change.
                    self.known_until = self.range.offset;
                } else {
                    self.known_until = covered_end;
                    self.add_extents(&layout);
                }
                if self.extents.len() > EXTENTS_MAX {
                    return Err(Status::Range);
                }

                let new_layout = should_cache.then(|| {
                    let compactable = compactable.iter().map(|(slot, _)| *slot).collect();
                    NewLayout { layout: Arc::new(layout), compactable }
                });
                Ok((is_complete, new_layout))
            }
            _ => Err(Status::Malformed),
        }
    }

    /// Takes the extents from a cached layout, which is `None` if the range is beyond the end of
    /// the file.
    pub(crate) fn fill_from(&mut self, layout: Option<&Layout>, attributes: Attributes) {
        self.attributes = Some(attributes);
        self.known_until = self.range.end();
        let Some(layout) = layout else { return };
        self.version = layout.version;
        self.extents.clear();
        self.add_extents(layout);
    }

    /// Takes the extents that overlap the range, and the locations of their chunks.
    fn add_extents(&mut self, layout: &Layout) {
        for extent in layout.within(self.range) {
            self.extents.push(extent.clone());
            if let Source::Chunk { hash, .. } = &extent.source {
                self.locations
                    .extend(layout.location(hash).map(|location| (*hash, location.clone())));
            }
        }
    }

    /// The slot's version, if the leader reports that the slot would benefit from a compaction.
    pub(crate) fn compactable_version(&self, slot: u64) -> Option<u64> {
        self.compactable.iter().find(|(index, _)| *index == slot).map(|(_, version)| *version)
    }

    /// Whether the slot should be compacted. An unlinked file will be deleted anyway, so it is
    /// skipped unless a call is waiting for the compaction (`awaited`).
    pub(crate) fn should_compact(&self, slot: u64, awaited: bool) -> bool {
        let unlinked = self.attributes.is_some_and(|attrs| attrs.links == 0);
        self.compactable_version(slot).is_some() && (awaited || !unlinked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::blank_for_test;

    /// The leader suggests no compaction while a fork shares the file, but does after a write.
    #[test]
    fn slot_version_from_a_later_reply_is_ignored() {
        let (ino, half) = (InodeId(1), limits::SLOT_BYTES / 2);
        let reply = |offset, compactable| QueryReply::Extents {
            attributes: Attributes { size: 2 * half, ..blank_for_test(ino) },
            version: LayoutVersion::default(),
            extents: vec![Extent { offset, length: half, source: Source::Hole }],
            chunks: Vec::new(),
            truncated: offset == 0,
            compactable,
        };
        let mut map = ExtentMap::new(ino, ByteRange { offset: 0, length: 2 * half });
        assert!(!map.on_reply(reply(0, Vec::new()), false).unwrap().0);
        assert!(map.on_reply(reply(half, vec![(0, 7)]), false).unwrap().0);
        assert_eq!(map.compactable_version(0), None);
    }

    #[test]
    fn range_is_queried_again_if_looking_behind_fills_the_reply() {
        let (ino, range) = (InodeId(1), ByteRange { offset: 100, length: 10 });
        for length in [50, 100, 105] {
            let mut map = ExtentMap::new(ino, range);
            assert_eq!(map.look_behind(0), 0);
            let reply = QueryReply::Extents {
                attributes: Attributes { size: 200, ..blank_for_test(ino) },
                version: LayoutVersion::default(),
                extents: vec![Extent { offset: 0, length, source: Source::Hole }],
                chunks: Vec::new(),
                truncated: true,
                compactable: Vec::new(),
            };

            assert!(!map.on_reply(reply, false).unwrap().0);
            assert!(map.extents.is_empty());
            assert_eq!(map.look_behind(0), range.offset);
        }
    }
}
