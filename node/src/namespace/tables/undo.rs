//! The undo log, which lets the store roll back a log entry that panics partway through.

use super::record::{Key, Record, Usage};

/// Number of changes for which the undo log stays allocated between Raft log entries. It covers the
/// records that a fork typically creates in one log entry.
pub(super) const RETAINED_CAPACITY: usize = 4096;

/// The information needed to restore the tables to the start of the current log entry.
#[derive(Debug, Default)]
pub(crate) struct Undo {
    /// Whether an entry is being applied that may have to be undone.
    pub(super) is_active: bool,
    /// The changed keys in order, each with its old record, or `None` if it did not exist.
    pub(super) changed: Vec<(Key, Option<Record>)>,
    pub(super) usage: Usage,
    pub(super) discount: u64,
    pub(super) hash: u64,
    /// Whether a table update is in progress, so that tables and indexes may be inconsistent.
    pub(super) is_changing: bool,
    /// Fault injection: panic after this many more changes.
    #[cfg(test)]
    pub panics_after: Option<u32>,
}

impl Undo {
    /// Whether the record must be saved before it changes.
    pub(super) fn needs_old(&self, key: &Key) -> bool {
        // A log entry often changes one inode repeatedly, such as the parent of many new files.
        // Only its oldest version is needed.
        self.is_active && !self.changed.iter().rev().take(4).any(|(changed, _)| changed == key)
    }

    /// Fault injection hook, called in the middle of each change.
    pub(super) fn maybe_inject_panic(&mut self) {
        #[cfg(test)]
        if let Some(left) = &mut self.panics_after {
            if *left == 0 {
                // Most entries of most tests get here, so skip the hook and its backtrace.
                std::panic::resume_unwind(Box::new("injected panic"));
            }
            *left -= 1;
        }
    }

    pub(super) fn push(&mut self, key: Key, old: Option<Record>) {
        if self.is_active {
            self.changed.push((key, old));
        }
    }
}
