//! An ordered set of inode numbers, stored as a sparse bitmap. Files that were created together
//! have nearby numbers, and take less than a byte each.

use std::collections::BTreeMap;

use dfs_proto::types::InodeId;

/// Memory per word, including its share of the tree.
const WORD_BYTES: usize = 40;

/// The nonzero words of the bitmap, by index.
#[derive(Debug, Default)]
pub(super) struct InodeSet(BTreeMap<u64, u64>);

impl InodeSet {
    pub(super) fn bytes(&self) -> usize {
        self.0.len() * WORD_BYTES
    }

    pub(super) fn contains(&self, ino: InodeId) -> bool {
        self.0.get(&(ino.0 / 64)).is_some_and(|word| word & bit(ino) != 0)
    }

    pub(super) fn insert(&mut self, ino: InodeId) {
        *self.0.entry(ino.0 / 64).or_default() |= bit(ino);
    }

    pub(super) fn remove(&mut self, ino: InodeId) {
        let Some(word) = self.0.get_mut(&(ino.0 / 64)) else { return };
        *word &= !bit(ino);
        if *word == 0 {
            self.0.remove(&(ino.0 / 64));
        }
    }

    /// The members above `ino`, followed by those below it.
    pub(super) fn cycle_after(&self, ino: InodeId) -> impl Iterator<Item = InodeId> {
        let members = |(&index, &word): (&u64, &u64)| {
            (0..64).map(move |at| InodeId(64 * index + at)).filter(move |ino| word & bit(*ino) != 0)
        };
        let above = self.0.range(ino.0 / 64..).flat_map(members).filter(move |next| *next > ino);
        above.chain(self.0.iter().flat_map(members).take_while(move |next| *next < ino))
    }
}

fn bit(ino: InodeId) -> u64 {
    1 << (ino.0 % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cycle_visits_every_other_member_once() {
        let mut set = InodeSet::default();
        [3, 63, 64, 65, 66, 200, u64::MAX].into_iter().for_each(|n| set.insert(InodeId(n)));
        set.remove(InodeId(200));
        let cycle: Vec<u64> = set.cycle_after(InodeId(65)).map(|ino| ino.0).collect();
        assert_eq!(cycle, [66, u64::MAX, 3, 63, 64]);
        assert_eq!(set.bytes(), 3 * WORD_BYTES);
    }
}
