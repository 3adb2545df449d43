//! The changes in written-back pages, and the ways to write them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::posix::pages::{PAGE_BYTES, touched};
use dfs_proto::types::InodeId;

/// Up to this many runs in adjacent pages are written one by one, which needs no read.
const PLAIN_RUNS_MAX: usize = 4;

/// The kernel's writeback of `length` bytes at `offset`, reduced to its modified ranges.
#[derive(Debug)]
pub(crate) struct Writeback {
    pub ino: InodeId,
    pub offset: u64,
    pub length: u32,
    /// Commit the data before replying.
    pub sync: bool,
    /// The ranges that are not submitted yet.
    pub parts: VecDeque<Diff>,
}

/// New data for a range of a file.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Diff {
    pub offset: u64,
    pub bytes: Bytes,
    /// The range's twin. If it is set, only the bytes that differ from it may be written.
    pub twin: Option<Bytes>,
}

impl Diff {
    pub(crate) fn plain((offset, bytes): (u64, Bytes)) -> Self {
        Diff { offset, bytes, twin: None }
    }

    pub(crate) fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }

    /// Splits the range at page boundaries. Yields each part's offset, and its range of `bytes`.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (u64, Range<usize>)> + use<> {
        let Range { start, end } = self.range();
        (start / PAGE_BYTES..end.div_ceil(PAGE_BYTES)).map(move |page| {
            let from = start.max(page * PAGE_BYTES);
            (from, (from - start) as usize..(end.min((page + 1) * PAGE_BYTES) - start) as usize)
        })
    }

    /// The ranges of adjacent changed pages. Each has no twin, or lies within one slot. `twin_of`
    /// gets the offset and the new bytes of each page.
    pub(crate) fn changed_pages(
        &self,
        twin_of: impl Fn(u64, &[u8]) -> Option<Vec<u8>>,
    ) -> Vec<Diff> {
        let mut ranges: Vec<(Range<usize>, Option<Vec<u8>>)> = Vec::new();
        for (offset, part) in self.pages() {
            let new = &self.bytes[part.clone()];
            let previous = ranges.last_mut().filter(|(last, _)| last.end == part.start);
            match (previous, twin_of(offset, new)) {
                (_, Some(twin)) if twin == new => {}
                (Some((last, None)), None) => last.end = part.end,
                (Some((last, Some(twins))), Some(twin)) if !offset.is_multiple_of(SLOT_BYTES) => {
                    last.end = part.end;
                    twins.extend(twin);
                }
                (_, twin) => ranges.push((part, twin)),
            }
        }
        let diff = |(range, twin): (_, Option<Vec<u8>>)| Diff {
            twin: twin.map(compact),
            ..self.slice(range)
        };
        ranges.into_iter().map(diff).collect()
    }

    /// Whether `file`, the data from `start` on, has a third value or none in a changed byte.
    pub(crate) fn conflicts_with(&self, start: u64, file: &[u8]) -> bool {
        let Some(twin) = &self.twin else { return false };
        let current = file.get((self.offset - start) as usize..).unwrap_or_default();

        let mut changed = (0..twin.len()).filter(|at| twin[*at] != self.bytes[*at]);
        changed.any(|at| current.get(at).is_none_or(|it| ![twin[at], self.bytes[at]].contains(it)))
    }

    /// The writes to make: plain runs if they are few, and otherwise a merge.
    pub(crate) fn writes(&self) -> Vec<Diff> {
        if self.twin.is_none() || self.has_more_runs_than(PLAIN_RUNS_MAX) {
            vec![self.clone()]
        } else {
            self.runs().collect()
        }
    }

    pub(crate) fn slice(&self, range: Range<usize>) -> Diff {
        Diff {
            offset: self.offset + range.start as u64,
            bytes: self.bytes.slice(range.clone()),
            twin: self.twin.as_ref().map(|twin| twin.slice(range)),
        }
    }

    /// The runs of changed bytes, without twins.
    pub(crate) fn runs(&self) -> impl Iterator<Item = Diff> {
        let (new, old) = (&self.bytes[..], self.twin.as_deref());
        let is_changed = move |at: &usize| old.is_none_or(|old| old[*at] != new[*at]);
        let mut end = 0;
        std::iter::from_fn(move || {
            let start = (end..new.len()).find(is_changed)?;
            end = (start..new.len()).find(|at| !is_changed(at)).unwrap_or(new.len());
            Some(Diff::plain((self.offset + start as u64, self.bytes.slice(start..end))))
        })
    }

    pub(crate) fn has_more_runs_than(&self, count: usize) -> bool {
        self.twin.is_some() && self.runs().nth(count).is_some()
    }

    /// Splits the range at a page boundary, if it contains one.
    pub(crate) fn halves(&self) -> Option<[Diff; 2]> {
        let (first, end) = touched(self.offset, self.offset + self.bytes.len() as u64);
        (end - first > 1).then(|| {
            let middle = (first.midpoint(end) * PAGE_BYTES - self.offset) as usize;
            [self.slice(0..middle), self.slice(middle..self.bytes.len())]
        })
    }
}

/// Frees what a queued twin does not need. In a new file, that is all of it.
fn compact(twin: Vec<u8>) -> Bytes {
    static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; SLOT_BYTES as usize]);
    let zeros = &ZEROS[..twin.len()];
    if twin == zeros { Bytes::from_static(zeros) } else { twin.into_boxed_slice().into() }
}
