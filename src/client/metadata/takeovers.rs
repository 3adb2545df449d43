//! Directories that this session is taking over: it has changed names in them repeatedly, and asks
//! for the right to do so by itself. Also the files on which it has asked for the `WRITE` right
//! together with such directories, see [`super::rights_ahead`].
//!
//! The session first gets the `WRITE` right, then lists the directory, unless it knows all names.
//! Its own changes of names there wait meanwhile, so the listing is complete when the session
//! begins to use it. The root and long directories are never taken over.

use std::collections::{BTreeMap, BTreeSet};

use crate::limits;
use crate::types::{Cookie, InodeId, Name};
use crate::wire::footprint::Named;
use crate::wire::namespace::{DirectoryEntry, Op, Query};

use super::names::Entry;

/// A client does not take over a directory with more names than this.
const NAMES_MAX: usize = 8 * limits::READDIR_ENTRIES_MAX;

/// The takeovers under way.
#[derive(Debug, Default)]
pub(crate) struct Takeovers {
    /// What the leader has listed so far of each directory.
    listed: BTreeMap<InodeId, Vec<DirectoryEntry>>,
    /// Files on which the session has asked for the `WRITE` right. Its own changes of them wait,
    /// because the leader would carry them out.
    files: BTreeSet<InodeId>,
    /// Calls that wait until a takeover has ended. Some may have ended themselves since.
    waiting: BTreeSet<u64>,
    /// Whether a call waits until no directory at all is being taken over. Until then, no other
    /// takeover begins. Otherwise the call might wait for ever.
    awaits_all: bool,
}

/// How a takeover continues.
#[derive(Debug)]
pub(crate) enum Listing {
    /// Send this query, which asks for the next names.
    Next(Query),
    /// These are all names.
    Complete(Vec<DirectoryEntry>),
    /// The directory has too many names to be taken over.
    TooLong,
}

impl Takeovers {
    /// Returns `false` if the directory is being taken over already, or may not be now.
    pub(crate) fn begin(&mut self, directory: InodeId) -> bool {
        !self.awaits_all && self.listed.insert(directory, Vec::new()).is_none()
    }

    /// Whether another takeover may begin now.
    pub(crate) fn may_begin(&self) -> bool {
        !self.awaits_all
    }

    /// Called when the session asks for the right on a directory or file, and may do so.
    pub(crate) fn begin_for(&mut self, ino: InodeId, is_directory: bool) {
        if is_directory {
            self.listed.insert(ino, Vec::new());
        } else {
            self.files.insert(ino);
        }
    }

    pub(crate) fn contains(&self, directory: InodeId) -> bool {
        self.listed.contains_key(&directory)
    }

    /// Whether the session is about to get the right on this directory or file.
    pub(crate) fn concerns(&self, ino: InodeId) -> bool {
        self.contains(ino) || self.files.contains(&ino)
    }

    /// Whether the operation has to wait, because it changes a directory that is being taken over,
    /// or names in it, or may do so. `child`: what a name refers to.
    pub(crate) fn holds_up(&self, op: &Op, child: impl Fn(InodeId, &Name) -> Entry) -> bool {
        if self.listed.is_empty() && self.files.is_empty() {
            return false;
        }
        let concerns_child = |named: &Named| match child(named.directory, &named.name) {
            Entry::There(ino) => self.concerns(ino),
            Entry::Absent => false,
            // It may be a directory that is being taken over.
            Entry::Unknown => is_held_up_by_all(op) && !self.listed.is_empty(),
        };
        let footprint = op.footprint();
        footprint.directories().chain(footprint.changed).any(|ino| self.concerns(ino))
            || footprint.names().any(|named| named.changes_inode() && concerns_child(named))
    }

    /// Adds a call whose operation has to wait.
    pub(crate) fn add_waiting(&mut self, call: u64, op: &Op) {
        self.waiting.insert(call);
        self.awaits_all |= is_held_up_by_all(op);
    }

    /// Returns the query for the first names of the directory.
    pub(crate) fn first_query(directory: InodeId) -> Query {
        listing_query(directory, Cookie(0))
    }

    /// Called with the next names. `end`: there are no more.
    pub(crate) fn on_listed(
        &mut self,
        directory: InodeId,
        entries: Vec<DirectoryEntry>,
        end: bool,
    ) -> Listing {
        let Some(listed) = self.listed.get_mut(&directory) else { return Listing::TooLong };
        listed.extend(entries);
        match listed.last() {
            _ if end => Listing::Complete(std::mem::take(listed)),
            Some(last) if listed.len() < NAMES_MAX => {
                Listing::Next(listing_query(directory, last.cookie))
            }
            _ => Listing::TooLong,
        }
    }

    /// Called when the takeover has ended, or the session has got an answer about the file. Returns
    /// the calls that may continue, or have to wait for another takeover.
    pub(crate) fn end(&mut self, directory: InodeId) -> BTreeSet<u64> {
        self.listed.remove(&directory);
        self.files.remove(&directory);
        self.awaits_all = false;
        std::mem::take(&mut self.waiting)
    }

    pub(crate) fn check_invariants(&self) {
        let is_any = !self.listed.is_empty() || !self.files.is_empty();
        assert!(is_any || self.waiting.is_empty(), "calls wait for a takeover");
    }
}

/// Whether the operation may change names in any directory, as far as this table can tell.
fn is_held_up_by_all(op: &Op) -> bool {
    matches!(op, Op::Rmdir { .. } | Op::RemoveTree(_) | Op::Rename { .. })
}

fn listing_query(directory: InodeId, after: Cookie) -> Query {
    Query::ReadDirectory { ino: directory, after, limit: limits::READDIR_ENTRIES_MAX as u32 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_waits_for_all_takeovers_does_not_wait_for_later_ones() {
        let [first, second] = [InodeId(8), InodeId(9)];
        let mut takeovers = Takeovers::default();
        assert!(takeovers.begin(first));
        let op = Op::Rmdir { parent: InodeId(1), name: Name::new("x").unwrap() };
        let unknown = |_, _: &Name| Entry::Unknown;
        assert!(takeovers.holds_up(&op, unknown));
        takeovers.add_waiting(5, &op);
        assert!(!takeovers.begin(second));
        assert_eq!(takeovers.end(first), [5].into());
        assert!(!takeovers.holds_up(&op, unknown) && takeovers.begin(second));
        takeovers.check_invariants();
    }
}
