//! A bitmap of a file's dirty pages, used to estimate `st_blocks` before the data is committed.

use std::collections::BTreeMap;

use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::posix::pages;

const PER_SLOT: u64 = SLOT_BYTES / pages::PAGE_BYTES;

/// One bit for each page of a slot (a 1 MiB section of the file).
type Slot = [u64; PER_SLOT as usize / 64];

/// The dirty pages of one file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DirtyPages {
    slots: BTreeMap<u64, Slot>,
    count: u64,
}

impl DirtyPages {
    /// Counts the dirty pages that start at or after offset `bytes`.
    pub(super) fn count_from(&self, bytes: u64) -> u64 {
        let first = bytes.div_ceil(pages::PAGE_BYTES);
        let first_slot = first / PER_SLOT;
        let first = first % PER_SLOT;
        if self.slots.first_key_value().is_none_or(|(&slot, _)| (slot, 0) >= (first_slot, first)) {
            return self.count;
        }
        let within = |(&slot, words): (&u64, &Slot)| {
            let skip = if slot == first_slot { first } else { 0 };
            let words = words.iter().enumerate().map(|(index, word)| {
                let skip = skip.saturating_sub(64 * index as u64);
                if skip < 64 { (word >> skip).count_ones() } else { 0 }
            });
            u64::from(words.sum::<u32>())
        };
        self.slots.range(first_slot..).map(within).sum()
    }

    /// Counts the dirty pages in the page range `first..end`.
    pub(super) fn count_between(&self, first: u64, end: u64) -> u64 {
        let is_dirty = |page: &u64| {
            let slot = self.slots.get(&(page / PER_SLOT));
            slot.is_some_and(|slot| slot[(page % PER_SLOT / 64) as usize] >> (page % 64) & 1 == 1)
        };
        (first..end).filter(is_dirty).count() as u64
    }

    /// Marks the pages of a byte range as dirty.
    pub(super) fn add(&mut self, offset: u64, length: usize) {
        let (mut page, end) = pages::touched(offset, offset + length as u64);
        while page < end {
            let slot = self.slots.entry(page / PER_SLOT).or_default();
            let word = &mut slot[(page % PER_SLOT / 64) as usize];
            let count = (end - page).min(64 - page % 64);
            let bits = u64::MAX >> (64 - count) << (page % 64);
            self.count += u64::from((bits & !*word).count_ones());
            *word |= bits;
            page += count;
        }
    }

    /// Clears the slots containing offsets `start` through `end`. The caller re-adds the pages that
    /// are still dirty.
    pub(super) fn forget(&mut self, start: u64, end: u64) {
        let within = self.slots.range(start / SLOT_BYTES..=end / SLOT_BYTES);
        for index in within.map(|(&index, _)| index).collect::<Vec<_>>() {
            let slot = self.slots.remove(&index).unwrap_or_default();
            self.count -= slot.iter().map(|word| u64::from(word.count_ones())).sum::<u64>();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::random::Random;

    #[test]
    fn pages_are_counted_once() {
        for seed in dfs_test_support::seeds(0..50) {
            let mut random = Random::new(seed);
            let mut dirty = DirtyPages::default();
            let mut model = vec![false; 3 * PER_SLOT as usize];
            for _ in 0..30 {
                let offset = random.below(3 * SLOT_BYTES - 1);
                let length = (1 + random.below(50_000)).min(3 * SLOT_BYTES - offset);
                let (first, end) = pages::touched(offset, offset + length);
                dirty.add(offset, length as usize);
                model[first as usize..end as usize].fill(true);
                if random.chance(1, 10) {
                    dirty.forget(SLOT_BYTES, SLOT_BYTES + 5);
                    model[PER_SLOT as usize..2 * PER_SLOT as usize].fill(false);
                }
                for bytes in [0, random.below(3 * SLOT_BYTES), SLOT_BYTES] {
                    let from = bytes.div_ceil(pages::PAGE_BYTES) as usize;
                    let count = model[from..].iter().filter(|page| **page).count();
                    assert_eq!(dirty.count_from(bytes), count as u64, "seed {seed}");
                }
            }
        }
    }
}
