//! Undoes the changes of a log entry that could not be applied to its end.

use super::record::{Key, Record, Usage};

/// The list of changes keeps its memory for the next entry if it has at most this many places. So
/// many has an entry that freezes names.
pub(super) const PLACES_KEPT: usize = 4096;

/// The state of the tables before the present log entry.
#[derive(Debug, Default)]
pub struct Undo {
    /// Whether an entry is being applied that may have to be undone.
    pub(super) is_active: bool,
    /// What was changed, in order, with its old state: `None` for a record that did not exist.
    pub(super) changed: Vec<(Key, Option<Record>)>,
    pub(super) usage: Usage,
    pub(super) hash: u64,
    /// Whether a change of the tables has begun and not ended: they may contradict each other.
    pub(super) is_changing: bool,
    /// After how many more changes a test wants the program to panic.
    #[cfg(test)]
    pub panics_after: Option<u32>,
}

impl Undo {
    /// Whether the old state of a record that is about to change is needed.
    pub(super) fn wants(&self, key: &Key) -> bool {
        // One entry often changes the same inode again and again, like the directory in which it
        // makes files. The first of its old states is enough.
        self.is_active && !self.changed.iter().rev().take(4).any(|(changed, _)| changed == key)
    }

    /// Called in the middle of each change.
    pub(super) fn panic_if_planted(&mut self) {
        #[cfg(test)]
        if let Some(left) = &mut self.panics_after {
            assert!(*left > 0, "a test wants this panic");
            *left -= 1;
        }
    }

    pub(super) fn note(&mut self, key: Key, old: Option<Record>) {
        if self.is_active {
            self.changed.push((key, old));
        }
    }
}
