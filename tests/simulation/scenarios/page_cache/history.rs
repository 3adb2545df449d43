//! The changes to one file, and the bytes and sizes that each read may therefore return.

use std::ops::Range;

use super::verdict::Violation;

/// A write, store or truncation. Changes to the same bytes, or to the size, are never concurrent.
#[derive(Debug)]
struct Change {
    range: Range<u64>,
    /// The value of all written bytes, which is never zero. `None` for a truncation.
    value: Option<u8>,
    /// The new size, if this changes it.
    size: Option<u64>,
    /// The logical time from which each mount must see the change.
    visible_from: [u64; 2],
}

/// The mount of a call that observes the file, and the logical time at which it began.
#[derive(Clone, Copy, Debug)]
pub struct Observer {
    mount: usize,
    began: u64,
}

impl Observer {
    fn must_see(&self, change: &Change) -> bool {
        change.visible_from[self.mount] <= self.began
    }
}

#[derive(Default)]
pub struct History {
    changes: Vec<Change>,
    /// The content after all changes, including those in progress.
    latest: Vec<u8>,
    clock: u64,
}

impl History {
    pub fn size(&self) -> u64 {
        self.latest.len() as u64
    }

    /// Records the start of a write that leaves no hole. Returns its number and its data.
    pub fn begin_write(&mut self, range: Range<u64>) -> (usize, Vec<u8>) {
        let value = (self.changes.len() % 255) as u8 + 1;
        let size = (range.end > self.size()).then_some(range.end);
        self.latest.resize(self.size().max(range.end) as usize, 0);
        self.latest[range.start as usize..range.end as usize].fill(value);
        let bytes = vec![value; range.clone().count()];
        self.changes.push(Change { range, value: Some(value), size, visible_from: [u64::MAX; 2] });
        (self.changes.len() - 1, bytes)
    }

    /// Records the start of a truncation that does not extend the file. Returns its number.
    pub fn begin_truncation(&mut self, size: u64) -> usize {
        self.latest.truncate(size as usize);
        let (range, size) = (size..u64::MAX, Some(size));
        self.changes.push(Change { range, value: None, size, visible_from: [u64::MAX; 2] });
        self.changes.len() - 1
    }

    /// Requires calls that begin on this mount from now on to see a change.
    pub fn complete_on(&mut self, change: usize, mount: usize) {
        self.clock += 1;
        let from = &mut self.changes[change].visible_from[mount];
        *from = self.clock.min(*from);
    }

    pub fn complete(&mut self, change: usize) {
        (0..2).for_each(|mount| self.complete_on(change, mount));
    }

    pub fn observe(&self, mount: usize) -> Observer {
        Observer { mount, began: self.clock }
    }

    /// The values of one property that a call may see, newest first. `property` returns `None` for
    /// changes that do not affect it.
    fn permitted<T>(&self, by: Observer, property: impl Fn(&Change) -> Option<T>) -> Vec<T> {
        let mut values = Vec::new();
        for change in self.changes.iter().rev() {
            let Some(value) = property(change) else { continue };
            values.push(value);
            if by.must_see(change) {
                break;
            }
        }
        values
    }

    pub fn races_with_truncation(&self, by: Observer) -> bool {
        self.changes.iter().any(|change| change.value.is_none() && !by.must_see(change))
    }

    /// Checks where the file ended for a call that looked at `range`. A write can take several
    /// requests, so sizes between the permitted ones are correct too.
    pub fn check_end(&self, by: Observer, range: &Range<u64>, end: u64) -> Result<(), Violation> {
        let sizes = self.permitted(by, |change| change.size);
        let ends = || sizes.iter().map(|size| range.start.max(*size).min(range.end));
        let wrong = |how| Violation {
            why: format!("ended {how}: at {end}, with sizes {sizes:?}"),
            bytes: Vec::new(),
        };
        if ends().all(|permitted| end < permitted) {
            return Err(wrong("early"));
        }
        if ends().all(|permitted| end > permitted) {
            return Err(wrong("late"));
        }
        Ok(())
    }

    /// Checks each byte of a read. `may_be_zero` exempts a zero at a file offset.
    pub fn check_bytes(
        &self,
        by: Observer,
        offset: u64,
        bytes: &[u8],
        may_be_zero: impl Fn(u64) -> bool,
    ) -> Result<(), Violation> {
        let mut violation = None;
        for (at, &byte) in (offset..).zip(bytes) {
            if self.latest.get(at as usize) == Some(&byte) || (byte == 0 && may_be_zero(at)) {
                continue;
            }
            let values =
                self.permitted(by, |change| change.range.contains(&at).then_some(change.value));
            if !values.contains(&Some(byte)) {
                let fault = if byte == 0 { "a zero" } else { "old data" };
                let why = format!("returned {fault}: {byte} at {at}, instead of {values:?}");
                violation
                    .get_or_insert(Violation { why, bytes: Vec::new() })
                    .bytes
                    .push((at, byte));
            }
        }
        violation.map_or(Ok(()), Err)
    }
}
