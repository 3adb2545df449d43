//! A sparse array keyed by inode number, optimized for mostly consecutive numbers.
//!
//! Items are stored in pages of 64 numbers, each with a presence bitmap. Lookups need no search,
//! and the overhead is about one byte per item, whereas a `BTreeMap` nearly doubles the size of
//! item and key. An item that is alone on its page costs about 90 extra bytes.

use std::collections::{BTreeSet, HashMap};

use dfs_proto::types::InodeId;
use foldhash::fast::FixedState;

use crate::dense_map::{Cursor, Pass, trim};

/// Inode numbers per page.
const PAGE: u64 = u64::BITS as u64;

/// A map from inode number to `T` that iterates in key order.
#[derive(Debug)]
pub(crate) struct InodeMap<T> {
    pages: HashMap<u64, Page<T>, FixedState>,
    /// The keys of `pages`.
    order: BTreeSet<u64>,
    cursor: Cursor<u64>,
}

/// The items for 64 consecutive numbers. Never empty.
#[derive(Debug)]
struct Page<T> {
    /// A bit for each number that has an item.
    present: u64,
    items: Vec<T>,
}

impl<T> Default for InodeMap<T> {
    fn default() -> Self {
        InodeMap { pages: HashMap::default(), order: BTreeSet::new(), cursor: Cursor::default() }
    }
}

impl<T> InodeMap<T> {
    pub(crate) fn get(&self, ino: InodeId) -> Option<&T> {
        let page = self.pages.get(&(ino.0 / PAGE))?;
        page.position(ino).ok().map(|index| &page.items[index])
    }

    pub(crate) fn get_mut(&mut self, ino: InodeId) -> Option<&mut T> {
        let page = self.pages.get_mut(&(ino.0 / PAGE))?;
        page.position(ino).ok().map(|index| &mut page.items[index])
    }

    /// Returns the replaced item, if any.
    pub(crate) fn insert(&mut self, ino: InodeId, item: T) -> Option<T> {
        let number = ino.0 / PAGE;
        let page = match self.pages.get_mut(&number) {
            Some(page) => page,
            None => self.add_page(number),
        };
        let index = match page.position(ino) {
            Ok(index) => return Some(std::mem::replace(&mut page.items[index], item)),
            Err(index) => index,
        };
        if page.items.len() == page.items.capacity() {
            // Pages usually fill in ascending order, because sessions allocate consecutive numbers.
            // Grow by half, but not beyond the numbers left in the page.
            let left = PAGE - ino.0 % PAGE;
            page.items.reserve_exact((index / 2).clamp(1, left as usize));
        }
        page.present |= 1 << (ino.0 % PAGE);
        page.items.insert(index, item);
        None
    }

    fn add_page(&mut self, number: u64) -> &mut Page<T> {
        // Only the last page is allocated at full capacity.
        let is_last = self.order.last().is_none_or(|last| *last < number);
        let before =
            self.order.last().filter(|_| is_last).and_then(|last| self.pages.get_mut(last));
        before.into_iter().for_each(|before| before.items.shrink_to_fit());
        self.order.insert(number);
        self.pages.entry(number).or_insert(Page::new(if is_last { PAGE as usize } else { 0 }))
    }

    pub(crate) fn remove(&mut self, ino: InodeId) -> Option<T> {
        let page = self.pages.get_mut(&(ino.0 / PAGE))?;
        let item = page.items.remove(page.position(ino).ok()?);
        page.present &= !(1 << (ino.0 % PAGE));
        if page.present == 0 {
            self.pages.remove(&(ino.0 / PAGE));
            self.order.remove(&(ino.0 / PAGE));
            if self.pages.len() < self.pages.capacity() / 4 {
                self.pages.shrink_to(2 * self.pages.len());
            }
        } else {
            trim(&mut page.items);
        }
        Some(item)
    }

    /// Iterates in key order, starting after `after`.
    pub(crate) fn after(&self, after: Option<InodeId>) -> impl Iterator<Item = (InodeId, &T)> {
        let pages = self.order.range(after.map_or(0, |after| after.0 / PAGE)..);
        let items = pages.flat_map(|number| {
            let page = &self.pages[number];
            let bits = (0..PAGE).filter(|bit| page.present & 1 << bit != 0);
            bits.map(move |bit| InodeId(number * PAGE + bit)).zip(&page.items)
        });
        items.skip_while(move |(ino, _)| Some(*ino) <= after)
    }
}

impl<T: Clone> InodeMap<T> {
    /// Reallocates the next page and its items. Returns false once the pass has covered all pages.
    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        self.cursor.step(pass, |after| {
            let number = *self.order.range(after.map_or(0, |after| after + 1)..).next()?;
            let page = self.pages.get_mut(&number)?;
            page.items = page.items.to_vec();
            Some(number)
        })
    }
}

impl<T> Page<T> {
    fn new(capacity: usize) -> Self {
        Page { present: 0, items: Vec::with_capacity(capacity) }
    }

    /// The item's index, or its insertion point as the error.
    fn position(&self, ino: InodeId) -> Result<usize, usize> {
        let bit = 1 << (ino.0 % PAGE);
        let before = (self.present & (bit - 1)).count_ones() as usize;
        if self.present & bit != 0 { Ok(before) } else { Err(before) }
    }
}

/// Merges two sorted iterators.
pub(super) fn merged<T, K: Ord>(
    first: impl Iterator<Item = T>,
    second: impl Iterator<Item = T>,
    key: impl Fn(&T) -> K,
) -> impl Iterator<Item = T> {
    let mut first = first.peekable();
    let mut second = second.peekable();
    std::iter::from_fn(move || {
        let is_next = |item: &T| second.peek().is_none_or(|other| key(item) < key(other));
        first.next_if(is_next).or_else(|| second.next())
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use dfs_proto::random::Random;

    use super::*;

    #[test]
    fn matches_btree_map() {
        for first in [0, u64::MAX - 299] {
            let mut table = InodeMap::default();
            let mut model = BTreeMap::new();
            let mut random = Random::new(first);
            for step in 0..20_000 {
                let ino = InodeId(first + random.below(300));
                // Alternate between filling and emptying the table.
                if (random.below(20) == 0) == (step / 2_500 % 2 == 0) {
                    assert_eq!(table.remove(ino), model.remove(&ino));
                } else {
                    assert_eq!(table.insert(ino, step), model.insert(ino, step));
                }
                let ino = InodeId(first + random.below(300));
                assert_eq!(table.get(ino), model.get(&ino));
                let after = (step % 8 > 0).then_some(ino);
                let expected = model.iter().filter(|(ino, _)| Some(**ino) > after);
                assert!(table.after(after).eq(expected.map(|(ino, item)| (*ino, item))));
                let is_tight = |page: &Page<_>| page.items.capacity() <= 2 * page.items.len() + 2;
                assert!(table.order.iter().rev().skip(1).all(|key| is_tight(&table.pages[key])));
            }
        }
    }
}
