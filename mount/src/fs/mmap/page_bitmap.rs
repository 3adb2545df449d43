//! A sparse bitmap of pages.

use std::collections::BTreeMap;

use dfs_proto::types::InodeId;

/// Number of pages per bitmap word.
pub(super) const GROUP_PAGES: u64 = u64::BITS as u64;

/// The nonzero words, keyed by inode and word index.
pub(super) type Pages = BTreeMap<(InodeId, u64), u64>;

pub(super) fn contains(pages: &Pages, ino: InodeId, page: u64) -> bool {
    let word = pages.get(&(ino, page / GROUP_PAGES));
    word.is_some_and(|word| word & (1 << (page % GROUP_PAGES)) != 0)
}

/// Sets or clears a page's bit, and returns whether it changed.
pub(super) fn set(pages: &mut Pages, ino: InodeId, page: u64, value: bool) -> bool {
    let group = (ino, page / GROUP_PAGES);
    let bit = 1 << (page % GROUP_PAGES);
    let before = pages.get(&group).copied().unwrap_or_default();
    match if value { before | bit } else { before & !bit } {
        0 => _ = pages.remove(&group),
        after => _ = pages.insert(group, after),
    }
    (before & bit != 0) != value
}
