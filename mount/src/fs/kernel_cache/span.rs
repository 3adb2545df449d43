//! Ranges of pages.

use dfs_proto::posix::pages::{PAGE_BYTES, touched};

/// The pages `first..end` of a file. A set of pages is approximated by the span that encloses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Span {
    pub first: u64,
    pub end: u64,
}

impl Span {
    pub(crate) const ALL: Span = Span { first: 0, end: u64::MAX };

    /// The pages that contain the bytes `start..end`.
    pub(crate) fn of_bytes(start: u64, end: u64) -> Span {
        let (first, end) = touched(start, end);
        Span { first, end }
    }

    /// The pages that lie entirely in the bytes `start..end`.
    pub(crate) fn within_bytes(start: u64, end: u64) -> Span {
        Span { first: start.div_ceil(PAGE_BYTES), end: end / PAGE_BYTES }
    }

    /// The page that contains `offset`, and all later ones.
    pub(crate) fn from_byte(offset: u64) -> Span {
        Span { first: offset / PAGE_BYTES, end: u64::MAX }
    }

    pub(crate) fn is_empty(self) -> bool {
        self.first >= self.end
    }

    pub(crate) fn length(self) -> u64 {
        self.end.saturating_sub(self.first)
    }

    pub(crate) fn overlaps(self, other: Span) -> bool {
        !self.intersection(other).is_empty()
    }

    pub(crate) fn intersection(self, other: Span) -> Span {
        Span { first: self.first.max(other.first), end: self.end.min(other.end) }
    }

    /// Grows to enclose `other`.
    pub(crate) fn add(&mut self, other: Span) {
        if self.is_empty() {
            *self = other;
        } else if !other.is_empty() {
            *self = Span { first: self.first.min(other.first), end: self.end.max(other.end) };
        }
    }

    /// The parts before, between and after the `gaps`. Some may be empty.
    pub(crate) fn around(self, mut gaps: Vec<Span>) -> Vec<Span> {
        gaps.sort_by_key(|gap| gap.first);

        let (mut parts, mut first) = (Vec::new(), 0);
        for gap in gaps {
            parts.push(self.intersection(Span { first, end: gap.first }));
            first = first.max(gap.end);
        }
        parts.push(self.intersection(Span { first, ..Span::ALL }));
        parts
    }

    /// The span that encloses the pages outside `other`.
    pub(crate) fn without(self, other: Span) -> Span {
        let mut rest = self.intersection(Span { first: 0, end: other.first });
        rest.add(self.intersection(Span { first: other.end, end: u64::MAX }));
        rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_give_the_smallest_enclosing_span() {
        let spans = || (0..5).flat_map(|first| (0..5).map(move |end| Span { first, end }));
        let has = |span: Span, page| (span.first..span.end).contains(&page);
        let check = |span: Span, expected: &dyn Fn(u64) -> bool| {
            let pages = || (0..5).filter(|page| expected(*page));
            let found = span.first..span.end;
            assert_eq!((found.clone().min(), found.max()), (pages().min(), pages().max()));
        };
        for (a, b) in spans().flat_map(|a| spans().map(move |b| (a, b))) {
            let mut sum = a;
            sum.add(b);
            check(sum, &|page| has(a, page) || has(b, page));
            check(a.intersection(b), &|page| has(a, page) && has(b, page));
            check(a.without(b), &|page| has(a, page) && !has(b, page));
        }
    }
}
