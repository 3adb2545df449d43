//! Verifies inode and chunk reference counts during an online scan of the namespace.
//!
//! The count stored in each record is subtracted, and every reference that the scan finds (a
//! directory entry, slot or extent) is added. Correct counts therefore sum to zero.
//!
//! The namespace may change during the scan, so a nonzero sum is an error only if its inode or
//! chunk did not change. Otherwise the next scan recounts it. An inode is unchanged if it still has
//! the stamp that the scan saw (see [`Check::Stamps`](crate::wire::fsck::Check::Stamps)). A chunk
//! is unchanged if no reference was added or removed since the scan began. A quota's usage is
//! an error only if nothing changed at all: a rename within the quota leaves its stamp as it is,
//! but can move a file past the scan.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{ChunkHash, InodeId};
use crate::wire::fsck::{InodeCounts, Sums, TablesSlice};

/// The running counts of one scan.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    inodes: BTreeMap<InodeId, InodeCounts>,
    chunks: BTreeMap<ChunkHash, i64>,
    /// Restricts counting to the records that the previous scan left undecided. `None` counts
    /// everything.
    only: Option<Undecided>,
    /// The leader's applied log index at the first and the latest slice (page) of the scan.
    applied: Option<(u64, u64)>,
    /// The totals found by the scan (`sums`), and the leader's running totals (`expected_sums`).
    sums: Sums,
    expected_sums: Sums,
}

/// Inodes and chunks that the next scan must recount.
#[derive(Debug, Default)]
pub(crate) struct Undecided {
    inodes: BTreeSet<InodeId>,
    chunks: BTreeSet<ChunkHash>,
}

/// The result of a scan.
#[derive(Debug, Default)]
pub(crate) struct ScanResult {
    /// Inodes whose counts are wrong, with the differences.
    pub inodes: Vec<InodeCounts>,
    pub chunks: Vec<(ChunkHash, i64)>,
    /// The expected and actual totals, if they differ and the namespace did not change during the
    /// scan.
    pub sums: Option<(Sums, Sums)>,
    /// Whether the namespace stayed unchanged throughout the scan.
    pub unchanged: bool,
    pub undecided: Undecided,
}

impl Undecided {
    pub(crate) fn is_empty(&self) -> bool {
        self.inodes.is_empty() && self.chunks.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.inodes.len() + self.chunks.len()
    }
}

impl Ledger {
    /// Starts a scan that counts the records in `only`, or all records.
    pub(crate) fn new(only: Option<Undecided>) -> Self {
        Ledger { only, ..Ledger::default() }
    }

    pub(crate) fn add(&mut self, slice: &TablesSlice) {
        let first = self.applied.map_or(slice.applied, |(first, _)| first);
        self.applied = Some((first, slice.applied));
        self.expected_sums = slice.expected_sums;
        self.sums.add(&slice.sums);
        for counts in &slice.inode_counts {
            if self.only.as_ref().is_none_or(|only| only.inodes.contains(&counts.ino)) {
                self.add_inode_counts(counts);
            }
        }
        for (hash, count) in &slice.references {
            if self.only.as_ref().is_none_or(|only| only.chunks.contains(hash)) {
                let sum = self.chunks.entry(*hash).or_default();
                *sum = sum.wrapping_add(*count);
                if *sum == 0 {
                    self.chunks.remove(hash);
                }
            }
        }
    }

    fn add_inode_counts(&mut self, counts: &InodeCounts) {
        let sum = self
            .inodes
            .entry(counts.ino)
            .or_insert(InodeCounts { ino: counts.ino, ..InodeCounts::default() });
        sum.names = sum.names.wrapping_add(counts.names);
        sum.entries = sum.entries.wrapping_add(counts.entries);
        sum.subdirectories = sum.subdirectories.wrapping_add(counts.subdirectories);
        sum.blocks = sum.blocks.wrapping_add(counts.blocks);
        sum.quota_names = sum.quota_names.wrapping_add(counts.quota_names);
        sum.quota_blocks = sum.quota_blocks.wrapping_add(counts.quota_blocks);
        sum.stamp = counts.stamp.or(sum.stamp);
    }

    /// The inodes whose counts are not zero. [`Ledger::evaluate`] needs their current stamps.
    pub(crate) fn unbalanced_inodes(&self) -> Vec<InodeId> {
        let is_unbalanced = |sum: &&InodeCounts| {
            has_wrong_own_counts(sum) || (sum.quota_names, sum.quota_blocks) != (0, 0)
        };
        self.inodes.values().filter(is_unbalanced).map(|sum| sum.ino).collect()
    }

    /// The chunks whose counts are not zero. [`Ledger::evaluate`] needs to know which of them have
    /// not changed.
    pub(crate) fn unbalanced_chunks(&self) -> Vec<ChunkHash> {
        self.chunks.keys().copied().collect()
    }

    /// The log index at which the scan began.
    pub(crate) fn start_index(&self) -> u64 {
        self.applied.map_or(0, |(first, _)| first)
    }

    /// Separates real errors from concurrent changes. `stamps` holds the current stamps of
    /// [`Ledger::unbalanced_inodes`], and `untouched` is the subset of
    /// [`Ledger::unbalanced_chunks`] whose references did not change during the scan.
    pub(crate) fn evaluate(
        self,
        stamps: &BTreeMap<InodeId, Option<u64>>,
        untouched: &BTreeSet<ChunkHash>,
    ) -> ScanResult {
        let mut result = ScanResult {
            unchanged: self.applied.is_some_and(|(first, last)| first == last),
            ..ScanResult::default()
        };
        if result.unchanged && self.sums != self.expected_sums {
            result.sums = Some((self.expected_sums, self.sums));
        }
        for (ino, counts) in self.inodes {
            match stamps.get(&ino).copied().flatten() {
                // Either the counts balance or the inode was deleted. The per-slice checks report
                // any entry or slot that still refers to a deleted inode.
                None => {}
                Some(_) if result.unchanged => result.inodes.push(counts),
                stamp if stamp == counts.stamp && has_wrong_own_counts(&counts) => {
                    let (quota_names, quota_blocks) = Default::default();
                    result.inodes.push(InodeCounts { quota_names, quota_blocks, ..counts })
                }
                _ => _ = result.undecided.inodes.insert(ino),
            }
        }
        for (hash, difference) in self.chunks {
            if result.unchanged || untouched.contains(&hash) {
                result.chunks.push((hash, difference));
            } else {
                result.undecided.chunks.insert(hash);
            }
        }
        result
    }
}

/// Whether any count is wrong whose change would also change the inode's stamp.
fn has_wrong_own_counts(sum: &InodeCounts) -> bool {
    (sum.names, sum.entries, sum.subdirectories, sum.blocks) != (0, 0, 0, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(
        applied: u64,
        inode_counts: &[InodeCounts],
        references: &[(ChunkHash, i64)],
    ) -> TablesSlice {
        TablesSlice {
            applied,
            inode_counts: inode_counts.to_vec(),
            references: references.to_vec(),
            ..TablesSlice::default()
        }
    }

    fn counts(ino: u64, names: i64, stamp: Option<u64>) -> InodeCounts {
        InodeCounts { ino: InodeId(ino), names, stamp, ..InodeCounts::default() }
    }

    fn stamps(of: &[(u64, Option<u64>)]) -> BTreeMap<InodeId, Option<u64>> {
        of.iter().map(|&(ino, stamp)| (InodeId(ino), stamp)).collect()
    }

    const HASH: ChunkHash = ChunkHash([7; 32]);

    #[test]
    fn counts_that_add_up_to_zero_are_correct() {
        let mut ledger = Ledger::new(None);
        ledger.add(&slice(5, &[counts(2, -2, Some(9))], &[(HASH, 1)]));
        ledger.add(&slice(6, &[counts(2, 1, None)], &[(HASH, 2)]));
        ledger.add(&slice(7, &[counts(2, 1, None)], &[(HASH, -3)]));
        let result = ledger.evaluate(&stamps(&[]), &BTreeSet::new());
        assert!(
            result.inodes.is_empty()
                && result.chunks.is_empty()
                && result.undecided.is_empty()
                && !result.unchanged
        );
    }

    #[test]
    fn changed_inode_is_recounted() {
        let scan = |only: Option<Undecided>| {
            let mut ledger = Ledger::new(only);
            ledger.add(&slice(
                5,
                &[counts(2, -2, Some(9)), counts(3, -1, Some(4)), counts(4, -1, Some(1))],
                &[],
            ));
            ledger.add(&slice(6, &[counts(2, 1, None)], &[]));
            ledger
        };
        assert_eq!(scan(None).unbalanced_inodes(), [InodeId(2), InodeId(3), InodeId(4)]);
        // Inode 2 has the same stamp as before, inode 3 has changed, inode 4 is gone.
        let result = scan(None)
            .evaluate(&stamps(&[(2, Some(9)), (3, Some(5)), (4, None)]), &BTreeSet::new());
        assert_eq!(result.inodes, [counts(2, -1, Some(9))]);
        assert_eq!(result.undecided.len(), 1);
        // Only the undecided inode is recounted.
        let again = scan(Some(result.undecided));
        assert_eq!(again.unbalanced_inodes(), [InodeId(3)]);
    }

    #[test]
    fn extra_link_is_found_despite_other_changes() {
        let mut ledger = Ledger::new(None);
        ledger.add(&slice(5, &[counts(2, -1, Some(9))], &[]));
        ledger.add(&slice(6, &[counts(2, 1, None)], &[]));
        ledger.add(&slice(7, &[counts(2, 1, None)], &[]));
        assert_eq!(ledger.unbalanced_inodes(), [InodeId(2)]);
        let result = ledger.evaluate(&stamps(&[(2, Some(9))]), &BTreeSet::new());
        assert_eq!(result.inodes, [counts(2, 1, Some(9))]);
    }

    #[test]
    fn quota_usage_is_recounted_after_any_change() {
        for (last, errors) in [(5, 1), (6, 0)] {
            let mut quota = counts(2, 0, Some(9));
            quota.quota_names = -1;
            let mut ledger = Ledger::new(None);
            ledger.add(&slice(5, &[quota], &[]));
            ledger.add(&slice(last, &[], &[]));
            let result = ledger.evaluate(&stamps(&[(2, Some(9))]), &BTreeSet::new());
            assert_eq!((result.inodes.len(), result.undecided.len()), (errors, 1 - errors));
        }
    }

    #[test]
    fn changed_references_are_recounted() {
        let scan = |only: Option<Undecided>, last: u64, untouched: &[ChunkHash]| {
            let mut ledger = Ledger::new(only);
            ledger.add(&slice(5, &[], &[(HASH, 1)]));
            ledger.add(&slice(last, &[], &[(HASH, -2)]));
            assert_eq!((ledger.unbalanced_chunks(), ledger.start_index()), (vec![HASH], 5));
            ledger.evaluate(&stamps(&[]), &untouched.iter().copied().collect())
        };
        assert_eq!(scan(None, 5, &[]).chunks, [(HASH, -1)]);
        assert_eq!(scan(None, 6, &[HASH]).chunks, [(HASH, -1)]);
        let open = scan(None, 6, &[]);
        assert_eq!((open.chunks.len(), open.undecided.len()), (0, 1));
        assert_eq!(scan(Some(open.undecided), 6, &[HASH]).chunks, [(HASH, -1)]);
    }

    #[test]
    fn sums_are_compared_only_if_nothing_has_changed() {
        let other = Sums { inodes: 1, ..Sums::default() };
        for (last, expected) in [(5, true), (6, false)] {
            let mut ledger = Ledger::new(None);
            ledger.add(&slice(5, &[], &[]));
            ledger.add(&TablesSlice { sums: other, ..slice(last, &[], &[]) });
            assert_eq!(ledger.evaluate(&stamps(&[]), &BTreeSet::new()).sums.is_some(), expected);
        }
    }
}
