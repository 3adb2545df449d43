//! Stores the [twins](super::twins), and chooses which to evict.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::types::InodeId;
use dfs_proto::wire::codec;

pub(super) const PAGE_BYTES: usize = 4096;
/// The memory that a twin takes in the tables. A page of zeros takes no more.
const ENTRY_BYTES: usize = 192;
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// An inode and a page index.
pub(super) type PageKey = (InodeId, u64);
type EncodedPage = (PageKey, Bytes, Vec<bool>);

/// A page as the kernel last read or wrote it. Bytes beyond the end of `bytes` are zeros.
#[derive(Debug)]
pub(super) struct Twin {
    /// Newer twins have higher values.
    pub sequence: u64,
    pub bytes: Cow<'static, [u8]>,
    /// Which bytes have been beyond the kernel's size since they last changed. Empty if none has.
    pub beyond_size: Vec<bool>,
}

impl Twin {
    /// The bytes from `start` on, to compare with `new`. Zeroed padding does not count as a change.
    pub(crate) fn to_compare(&self, start: usize, new: &[u8]) -> Vec<u8> {
        let mut twin = self.bytes.get(start..).unwrap_or_default().to_vec();
        twin.resize(new.len(), 0);
        for (at, is_beyond) in self.beyond_size.iter().skip(start).take(new.len()).enumerate() {
            if *is_beyond && new[at] == 0 {
                twin[at] = 0;
            }
        }
        twin
    }

    /// Whether the kernel may have replaced data with zeros.
    pub(crate) fn may_be_zeroed(&self) -> bool {
        self.bytes.iter().zip(&self.beyond_size).any(|(byte, is_beyond)| *is_beyond && *byte != 0)
    }

    fn memory(&self) -> usize {
        let data = if let Cow::Owned(bytes) = &self.bytes { bytes.capacity() } else { 0 };
        ENTRY_BYTES + data + self.beyond_size.len()
    }
}

#[derive(Debug, Default)]
pub(super) struct TwinTable {
    pages: BTreeMap<PageKey, Twin>,
    /// The pages that have not been chosen for eviction, by [`Twin::sequence`].
    kept: BTreeMap<u64, PageKey>,
    /// The memory of `pages`, and of those in `kept`.
    memory: usize,
    kept_memory: usize,
    last_sequence: u64,
}

impl TwinTable {
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn kept_memory(&self) -> usize {
        self.kept_memory
    }

    pub(crate) fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    pub(crate) fn get(&self, key: PageKey) -> Option<&Twin> {
        self.pages.get(&key)
    }

    /// The twins that contain any of these bytes.
    pub(crate) fn range(
        &self,
        ino: InodeId,
        bytes: Range<u64>,
    ) -> impl Iterator<Item = (&PageKey, &Twin)> {
        let page = PAGE_BYTES as u64;
        self.pages.range((ino, bytes.start / page)..(ino, bytes.end.div_ceil(page)))
    }

    pub(crate) fn keys(&self, ino: InodeId, bytes: Range<u64>) -> Vec<PageKey> {
        self.range(ino, bytes).map(|(key, _)| *key).collect()
    }

    pub(crate) fn insert(&mut self, key: PageKey, bytes: &[u8]) {
        let zeros = &ZEROS[..bytes.len()];
        let bytes = if bytes == zeros { Cow::Borrowed(zeros) } else { Cow::Owned(bytes.to_vec()) };
        self.add(key, Twin { sequence: 0, bytes, beyond_size: Vec::new() });
    }

    /// Makes the twin the newest, which cancels its eviction.
    pub(crate) fn renew(&mut self, key: PageKey) {
        if let Some(page) = self.remove(key) {
            self.add(key, page);
        }
    }

    pub(crate) fn change(&mut self, key: PageKey, change: impl FnOnce(&mut Twin)) {
        let Some(page) = self.pages.get_mut(&key) else { return };
        let before = page.memory();
        change(page);
        let after = page.memory();
        self.memory = self.memory + after - before;
        if after != before && self.kept.contains_key(&page.sequence) {
            self.kept_memory = self.kept_memory + after - before;
        }
    }

    pub(crate) fn remove(&mut self, key: PageKey) -> Option<Twin> {
        let page = self.pages.remove(&key)?;
        self.uncount(&page);
        Some(page)
    }

    /// Chooses the oldest twin for eviction. It stays in the table until it is removed.
    pub(crate) fn choose_oldest(&mut self) -> Option<PageKey> {
        let (_, key) = self.kept.pop_first()?;
        self.kept_memory -= self.pages[&key].memory();
        Some(key)
    }

    /// Encodes the twins that are newer than `sequence`. Other releases read this format.
    pub(crate) fn encode_since(&self, sequence: u64) -> Vec<u8> {
        let newer = self.pages.iter().filter(|(_, page)| page.sequence > sequence);
        let encoded: Vec<EncodedPage> = newer
            .map(|(key, page)| (*key, page.bytes.to_vec().into(), page.beyond_size.clone()))
            .collect();
        codec::encode(&encoded, usize::MAX).expect("there is no limit")
    }

    /// Adds the result of [`Self::encode_since`] for some files. Returns whether it was valid.
    pub(crate) fn load(&mut self, encoded: &[u8], is_wanted: impl Fn(InodeId) -> bool) -> bool {
        let Ok(pages) = codec::decode::<Vec<EncodedPage>>(encoded, usize::MAX) else {
            return false;
        };

        for (key, bytes, beyond_size) in pages.into_iter().filter(|(key, ..)| is_wanted(key.0)) {
            self.add(key, Twin { sequence: 0, bytes: bytes.to_vec().into(), beyond_size });
        }
        true
    }

    pub(crate) fn check_invariants(&self, is_tracked: impl Fn(InodeId) -> bool) {
        assert!(self.pages.keys().all(|(ino, _)| is_tracked(*ino)));
        assert_eq!(self.memory, self.pages.values().map(Twin::memory).sum::<usize>());
        assert!(self.kept.len() <= self.pages.len());
        assert_eq!(self.kept.len() == self.pages.len(), self.kept_memory == self.memory);
    }

    fn add(&mut self, key: PageKey, mut page: Twin) {
        self.last_sequence += 1;
        page.sequence = self.last_sequence;
        self.memory += page.memory();
        self.kept_memory += page.memory();
        self.kept.insert(page.sequence, key);
        if let Some(old) = self.pages.insert(key, page) {
            self.uncount(&old);
        }
    }

    fn uncount(&mut self, page: &Twin) {
        self.memory -= page.memory();
        if self.kept.remove(&page.sequence).is_some() {
            self.kept_memory -= page.memory();
        }
    }
}
