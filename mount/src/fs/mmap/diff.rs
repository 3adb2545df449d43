//! The changes in written-back pages, and the ways to write them.

use std::ops::Range;

use bytes::Bytes;
use dfs_proto::posix::pages::{PAGE_BYTES, touched};

/// New data for a range of a file.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Diff {
    pub offset: u64,
    pub bytes: Bytes,
    /// The range's shadow copy. If it is set, only the bytes that differ from it may be written.
    pub twin: Option<Bytes>,
}

impl Diff {
    pub fn plain((offset, bytes): (u64, Bytes)) -> Self {
        Diff { offset, bytes, twin: None }
    }

    pub fn slice(&self, range: Range<usize>) -> Diff {
        Diff {
            offset: self.offset + range.start as u64,
            bytes: self.bytes.slice(range.clone()),
            twin: self.twin.as_ref().map(|twin| twin.slice(range)),
        }
    }

    /// The runs of changed bytes, without twins.
    pub fn runs(&self) -> impl Iterator<Item = Diff> {
        let (new, old) = (&self.bytes[..], self.twin.as_deref());
        let is_changed = move |at: &usize| old.is_none_or(|old| old[*at] != new[*at]);
        let mut end = 0;
        std::iter::from_fn(move || {
            let start = (end..new.len()).find(is_changed)?;
            end = (start..new.len()).find(|at| !is_changed(at)).unwrap_or(new.len());
            Some(Diff::plain((self.offset + start as u64, self.bytes.slice(start..end))))
        })
    }

    pub fn has_more_runs_than(&self, count: usize) -> bool {
        self.twin.is_some() && self.runs().nth(count).is_some()
    }

    /// Splits the range at a page boundary, if it contains one.
    pub fn halves(&self) -> Option<[Diff; 2]> {
        let (first, end) = touched(self.offset, self.offset + self.bytes.len() as u64);
        (end - first > 1).then(|| {
            let middle = (first.midpoint(end) * PAGE_BYTES - self.offset) as usize;
            [self.slice(0..middle), self.slice(middle..self.bytes.len())]
        })
    }
}
