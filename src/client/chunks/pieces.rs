//! The parts of one chunk that a cache or a read holds.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::types::ByteRange;

/// Verified data, by offset in the chunk. Pieces may overlap, but none contains another.
#[derive(Debug, Default)]
pub(crate) struct Pieces {
    by_offset: BTreeMap<u64, Bytes>,
}

impl Pieces {
    /// Adds a piece, replacing those that it contains.
    pub(crate) fn insert(&mut self, offset: u64, bytes: Bytes) {
        let range = ByteRange { offset, length: bytes.len() as u64 };
        if self.find(range).is_none() {
            self.by_offset
                .retain(|start, data| *start < offset || start + data.len() as u64 > range.end());
            self.by_offset.insert(offset, bytes);
        }
    }

    /// Returns the data if a single piece contains all of it.
    pub(super) fn find(&self, range: ByteRange) -> Option<Bytes> {
        let (&start, data) = self.by_offset.range(..=range.offset).next_back()?;
        let from = (range.offset - start) as usize;
        (start + data.len() as u64 >= range.end())
            .then(|| data.slice(from..from + range.length as usize))
    }

    /// Returns the data as consecutive slices, if none of it is missing.
    pub(crate) fn slices(&self, range: ByteRange) -> Option<Vec<Bytes>> {
        let mut slices = Vec::new();
        let mut at = range.offset;
        while at < range.end() {
            let (&start, data) = self.by_offset.range(..=at).next_back()?;
            let end = range.end().min(start + data.len() as u64);
            if end <= at {
                return None;
            }
            slices.push(data.slice((at - start) as usize..(end - start) as usize));
            at = end;
        }
        Some(slices)
    }

    /// The pieces that overlap the range.
    pub(super) fn within(&self, range: ByteRange) -> Pieces {
        let before_end = self.by_offset.range(..range.end()).rev();
        let overlapping =
            before_end.take_while(|(start, data)| **start + data.len() as u64 > range.offset);
        Pieces { by_offset: overlapping.map(|(start, data)| (*start, data.clone())).collect() }
    }

    /// The range of each piece, in order.
    pub(super) fn ranges(&self) -> impl Iterator<Item = ByteRange> {
        self.by_offset.iter().map(|(&offset, data)| ByteRange { offset, length: data.len() as u64 })
    }

    /// The parts of the range that are missing.
    pub(crate) fn gaps(&self, range: ByteRange) -> Vec<ByteRange> {
        gaps(range, self.ranges())
    }
}

/// The parts of `range` outside all `known` ranges, which are sorted by offset.
pub(super) fn gaps(range: ByteRange, known: impl Iterator<Item = ByteRange>) -> Vec<ByteRange> {
    let mut gaps = Vec::new();
    let mut at = range.offset;
    for known in known.take_while(|known| known.offset < range.end()) {
        if known.offset > at {
            gaps.push(ByteRange { offset: at, length: known.offset - at });
        }
        at = at.max(known.end());
    }
    if at < range.end() {
        gaps.push(ByteRange { offset: at, length: range.end() - at });
    }
    gaps
}

/// The smallest range that contains both.
pub(crate) fn hull(one: ByteRange, other: ByteRange) -> ByteRange {
    let offset = one.offset.min(other.offset);
    ByteRange { offset, length: one.end().max(other.end()) - offset }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use dfs_proto::random::Random;

    use super::*;

    #[test]
    fn pieces_agree_with_a_set_of_offsets() {
        let offsets = |range: ByteRange| range.offset..range.end();
        let data = |range| Vec::from_iter(offsets(range).map(|offset| offset as u8));
        for seed in 0..100 {
            let mut random = Random::new(seed);
            let mut range = || ByteRange { offset: random.below(60), length: 1 + random.below(20) };
            let (mut pieces, mut known) = (Pieces::default(), BTreeSet::new());
            for _ in 0..20 {
                let (new, wanted) = (range(), range());
                pieces.insert(new.offset, data(new).into());
                known.extend(offsets(new));

                let near = pieces.within(wanted);
                let missing = Vec::from_iter(offsets(wanted).filter(|at| !known.contains(at)));
                assert_eq!(
                    Vec::from_iter(near.gaps(wanted).into_iter().flat_map(offsets)),
                    missing
                );
                let found = near.slices(wanted).map(|slices| slices.concat());
                assert_eq!(found, missing.is_empty().then(|| data(wanted)));
            }
        }
    }
}
