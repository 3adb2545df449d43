//! A long run of reads into the kernel's page cache evicts the chunks that it has passed. Their
//! buffers are then reused, which is much cheaper than faulting in new memory.

use std::hash::RandomState;

use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId};
use dfs_proto::wire::namespace::Source;

use super::read_ahead::{ReadAhead, WINDOW_BYTES_MAX};
use super::runs::{DROP_BEHIND_BYTES_MIN, History, REORDERED_READS_MAX, Run, STREAM_BYTES_MIN};
use crate::chunks::cache::ChunkCache;
use crate::cluster::Cluster;
use crate::lru::Lru;

/// Further chunks of a fragmented slot stay cached.
const DROPPED_CHUNKS_PER_SLOT_MAX: usize = 4;
const REMEMBERED_DROPS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct DropBehind {
    /// The chunks that were evicted recently.
    dropped: Lru<ChunkHash, (), RandomState>,
}

impl DropBehind {
    /// Evicts the chunks that a long run has passed. `read` is about to continue it.
    pub(crate) fn on_paged_read(
        &mut self,
        cluster: &Cluster,
        cache: &mut ChunkCache,
        read_ahead: &mut ReadAhead,
        ino: InodeId,
        read: ByteRange,
    ) {
        let Some(file) = read_ahead.history_mut(ino) else { return };
        let chunks_of = |slot: u64| {
            let range = ByteRange { offset: slot * SLOT_BYTES, length: SLOT_BYTES };
            let layout = cluster.layouts.find(ino, ByteRange { length: 1, ..range });
            let extents = layout.iter().flat_map(|layout| layout.within(range));
            let hashes = extents.filter_map(|extent| match extent.source {
                Source::Chunk { hash, .. } => Some(hash),
                _ => None,
            });
            hashes.take(DROPPED_CHUNKS_PER_SLOT_MAX).collect()
        };

        let passed = self.take_passed(cluster.now(), file, read, chunks_of);
        passed.into_iter().flatten().for_each(|hash| cache.remove(&hash));
    }

    /// The chunks that the run of `read` no longer needs.
    fn take_passed(
        &mut self,
        now: Time,
        file: &mut History,
        read: ByteRange,
        chunks_of: impl Fn(u64) -> Vec<ChunkHash>,
    ) -> Option<Vec<ChunkHash>> {
        let index = file.position(read)?;
        let run = &mut file.runs[index];
        let trail = &mut run.trail;
        let (first, end) = (run.start.div_ceil(SLOT_BYTES), run.end / SLOT_BYTES);
        let skipped = end.saturating_sub(WINDOW_BYTES_MAX / SLOT_BYTES);
        for slot in std::mem::replace(&mut trail.next_slot, end).max(first).max(skipped)..end {
            trail.chunks.extend(chunks_of(slot).into_iter().map(|hash| (slot, hash)));
        }
        trail.chunks.retain(|(slot, _)| *slot >= skipped);

        let kept = read.offset.saturating_sub(REORDERED_READS_MAX * read.length) / SLOT_BYTES;
        let first = trail.chunks.first()?.0;
        if run.length < DROP_BEHIND_BYTES_MIN || first >= kept {
            return None;
        }
        let passed = trail.chunks.extract_if(.., |(slot, _)| *slot < kept);
        let mut passed = Vec::from_iter(passed.map(|(_, hash)| hash));

        // A chunk may recur in the window, and would not be prefetched again.
        let window = kept..run.prefetched_until.max(read.end()).div_ceil(SLOT_BYTES);
        window.flat_map(chunks_of).for_each(|needed| passed.retain(|hash| *hash != needed));

        // Another run may be about to read these slots. If it has read them already, the page
        // cache evidently does not keep them.
        let needs_them = |other: &Run| {
            let may_reach_them = other.end > first * SLOT_BYTES || !other.is_idle(now);
            other.length >= STREAM_BYTES_MIN && other.start < kept * SLOT_BYTES && may_reach_them
        };
        if file.runs[..index].iter().chain(&file.runs[index + 1..]).any(needs_them) {
            return None;
        }

        // Forks and copies share chunks but not pages, so keep a chunk that was needed again.
        passed.retain(|hash| self.dropped.get(hash).is_none());
        for hash in &passed {
            self.dropped.use_or_insert(*hash, || ());
            if self.dropped.len() > REMEMBERED_DROPS_MAX {
                self.dropped.pop_oldest();
            }
        }
        Some(passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_long_run_drops_behind() {
        const PIECE: u64 = SLOT_BYTES / 4;
        let mut drop_behind = DropBehind::default();
        let mut dropped = |file: &mut History, slots: std::ops::Range<u64>| {
            let chunks_of = |slot: u64| vec![ChunkHash([slot as u8; 32])];
            let mut dropped = Vec::new();
            for piece in slots.start * 4..slots.end * 4 {
                let read = ByteRange { offset: piece * PIECE, length: PIECE };
                let passed = drop_behind.take_passed(Time(0), file, read, chunks_of);
                dropped.extend(passed.into_iter().flatten().map(|hash| hash.0[0]));
                file.record(Time(0), 0, read);
            }
            dropped
        };

        let file = &mut History::default();
        let short = DROP_BEHIND_BYTES_MIN / SLOT_BYTES;
        assert!(dropped(file, 0..short).is_empty());
        assert_eq!(dropped(file, short..40), Vec::from_iter(0..38));
        assert!(dropped(file, 0..30).is_empty(), "the file is read again");
        assert!(dropped(file, 100..140).is_empty(), "other runs may follow");
        assert!(dropped(&mut History::default(), 0..40).is_empty(), "a fork has the same chunks");
    }
}
