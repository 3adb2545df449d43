//! Page arithmetic. As on other file systems, a file's space is accounted in pages.
//!
//! `st_blocks` counts every page that contains data, and space is preallocated in whole pages. A
//! gap is therefore a hole only if it spans a whole page; filling a smaller gap has no visible
//! effect.

use crate::limits::{COMPACTED_EXTENTS_MAX, RAFT_LOG_BYTES_MIN, SESSION_WINDOW, SLOT_BYTES};

/// Page size.
pub const PAGE_BYTES: u64 = 4096;
/// Units of `st_blocks` in a page.
const BLOCKS_PER_PAGE: u64 = PAGE_BYTES / 512;

// A compacted slot (a 1 MiB section of a file) must stay within the extent limit. In the worst
// case, every other page is a hole, and each page in between takes three extents: its data, and
// reserved space on both sides.
const _: () = assert!(3 * SLOT_BYTES / PAGE_BYTES / 2 <= COMPACTED_EXTENTS_MAX as u64);
const _: () = assert!(SLOT_BYTES.is_multiple_of(PAGE_BYTES));
// Even on the smallest node, the leader's queue of pending operations must hold `SESSION_WINDOW`
// one-page writes from a session. Each takes less than two pages there, and a session may use as
// much queue memory as the Raft log does.
const _: () = assert!(2 * SESSION_WINDOW * PAGE_BYTES <= RAFT_LOG_BYTES_MIN as u64);

/// Returns the half-open range of pages that overlap the byte range.
pub fn touched(start: u64, end: u64) -> (u64, u64) {
    (start / PAGE_BYTES, end.div_ceil(PAGE_BYTES))
}

/// Whether a range contains a whole page.
pub fn contains_whole_page(start: u64, end: u64) -> bool {
    start.div_ceil(PAGE_BYTES) < end / PAGE_BYTES
}

/// Converts a number of pages to units of `st_blocks`.
pub fn as_blocks(pages: u64) -> u64 {
    pages * BLOCKS_PER_PAGE
}

/// Returns `st_blocks` for a non-sparse file of this size.
pub fn blocks_of(bytes: u64) -> u64 {
    as_blocks(bytes.div_ceil(PAGE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_boundaries() {
        let a = PAGE_BYTES;
        let b = 2 * PAGE_BYTES;
        assert!(
            contains_whole_page(a, b)
                && contains_whole_page(a - 1, b + 1)
                && contains_whole_page(0, a)
        );
        assert!(
            !contains_whole_page(a + 1, b + 1)
                && !contains_whole_page(1, b - 1)
                && !contains_whole_page(a, a)
        );
        assert_eq!((touched(a - 1, a + 1), touched(a, b), touched(5, 6)), ((0, 2), (1, 2), (0, 1)));
        assert_eq!((blocks_of(0), blocks_of(1), blocks_of(a + 1)), (0, 8, 16));
    }
}
