//! Keeps a hash of each [shadow copy](super::shadow_pages) that is discarded while its page stays.
//!
//! After a [gap in the lease](super::lease_gaps), other mounts may have changed the file. A page of
//! the file that still has its digest can serve as the twin all the same.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::ops::Range;

use dfs_proto::types::InodeId;
use twox_hash::XxHash64;

use super::shadow_table::{PAGE_BYTES, PageKey};

const BLOCK_PAGES: u64 = 64;
/// The memory that a block takes in its table.
const BLOCK_BYTES: usize = 576;
/// The smallest limit for a generation. It is enough for 256 MiB of pages.
const BLOCKS_MIN: usize = 1024;

/// It need not resist attacks: whoever could cause a collision can write to the file anyway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageDigest(NonZeroU64);

impl PageDigest {
    pub fn of(page: &[u8]) -> Self {
        let hash = XxHash64::oneshot(0, page);
        PageDigest(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN))
    }
}

/// The digests of adjacent pages, by inode and block index.
type Generation = BTreeMap<(InodeId, u64), Box<[Option<PageDigest>; BLOCK_PAGES as usize]>>;

/// Linux does not report the pages that it evicts, so the oldest digests make way for new ones.
#[derive(Debug, Default)]
pub(super) struct PageDigests {
    new: Generation,
    old: Generation,
}

impl PageDigests {
    pub fn get(&self, (ino, page): PageKey) -> Option<PageDigest> {
        let key = (ino, page / BLOCK_PAGES);
        self.new.get(&key).or_else(|| self.old.get(&key))?[(page % BLOCK_PAGES) as usize]
    }

    pub fn has_file(&self, ino: InodeId) -> bool {
        let has_it = |blocks: &Generation| blocks.range((ino, 0)..(ino, u64::MAX)).next().is_some();
        has_it(&self.new) || has_it(&self.old)
    }

    pub fn insert(&mut self, (ino, page): PageKey, bytes: &[u8]) {
        let key = (ino, page / BLOCK_PAGES);
        let block = self.new.entry(key).or_insert_with(|| {
            self.old.remove(&key).unwrap_or_else(|| Box::new([None; BLOCK_PAGES as usize]))
        });
        block[(page % BLOCK_PAGES) as usize] = Some(PageDigest::of(bytes));
    }

    /// Follows a write of all or part of the page.
    pub fn on_written(&mut self, key @ (ino, page): PageKey, bytes: &[u8]) {
        if self.get(key).is_none() {
            return;
        }

        if bytes.len() == PAGE_BYTES {
            self.insert(key, bytes);
        } else {
            let start = page * PAGE_BYTES as u64;
            self.remove(ino, start..start + 1);
        }
    }

    /// Forgets the pages that contain any of these bytes.
    pub fn remove(&mut self, ino: InodeId, bytes: Range<u64>) {
        let pages = bytes.start / PAGE_BYTES as u64..bytes.end.div_ceil(PAGE_BYTES as u64);
        let keys = (ino, pages.start / BLOCK_PAGES)..(ino, pages.end.div_ceil(BLOCK_PAGES));

        for blocks in [&mut self.new, &mut self.old] {
            let mut emptied = Vec::new();
            for (key, block) in blocks.range_mut(keys.clone()) {
                for (page, digest) in (key.1 * BLOCK_PAGES..).zip(block.iter_mut()) {
                    digest.take_if(|_| pages.contains(&page));
                }
                if block.iter().all(Option::is_none) {
                    emptied.push(*key);
                }
            }
            for key in emptied {
                blocks.remove(&key);
            }
        }
    }

    /// Drops the old generation once the new one takes half of `budget`.
    pub fn trim(&mut self, budget: usize) {
        if self.new.len() >= BLOCKS_MIN.max(budget / 2 / BLOCK_BYTES) {
            self.old = std::mem::take(&mut self.new);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeId = InodeId(5);

    #[test]
    fn a_digest_follows_its_page_or_is_forgotten() {
        let mut digests = PageDigests::default();
        (62..66).for_each(|page| digests.insert((INO, page), b"old"));

        digests.on_written((INO, 61), &[1; PAGE_BYTES]);
        digests.on_written((INO, 62), &[1; PAGE_BYTES]);
        digests.on_written((INO, 63), b"part");
        digests.remove(INO, 66 * PAGE_BYTES as u64 - 1..u64::MAX);

        let [new, old] = [&[1; PAGE_BYTES][..], b"old"].map(|it| Some(PageDigest::of(it)));
        let found = Vec::from_iter((61..66).map(|page| digests.get((INO, page))));
        assert_eq!(found, [None, new, None, old, None]);

        digests.remove(INO, 0..u64::MAX);
        assert!(!digests.has_file(INO));
    }

    #[test]
    fn the_oldest_digests_make_way() {
        let mut digests = PageDigests::default();
        let keys = (0..3 * BLOCKS_MIN as u64).map(|block| (INO, block * BLOCK_PAGES));
        for key in keys.clone() {
            digests.insert(key, b"");
            digests.trim(0);
        }

        let kept = keys.clone().filter(|key| digests.get(*key).is_some());
        assert!(kept.eq(keys.skip(2 * BLOCKS_MIN)));
    }
}
