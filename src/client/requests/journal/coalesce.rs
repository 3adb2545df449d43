//! Coalesces entries that cancel out in the journal, the client's queue of unflushed metadata
//! changes. Compilers, shells and test suites create files and directories and remove them a moment
//! later. The cluster never sees such inodes; it learns only that their parent directories changed.
//!
//! An inode is omitted only if its creation and removal are in the same batch. Otherwise a client
//! crash between two batches could leave the namespace in a state that applications never saw.

use std::collections::BTreeMap;

use dfs_proto::types::InodeId;
use dfs_proto::wire::batch::{Change, Coalesced, CoalescedDirectory, JournalEntry};

/// How a journal entry is represented in its batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Disposition {
    #[default]
    Sent,
    /// Omitted, except for its effect on the parent directory.
    ParentOnly,
    /// Omitted entirely, because it changes no directory that survives.
    Omitted,
}

/// The parts of a journal entry that matter for coalescing.
pub(super) struct Candidate<'a> {
    pub(super) change: &'a Change,
    /// All inodes that it changes.
    pub(super) inos: &'a [InodeId],
    /// The inode that loses its last link. `None` if there is none, or if it is still open.
    pub(super) removes: Option<InodeId>,
}

/// Decides which entries of one batch can be omitted.
pub(super) fn choose_dispositions(steps: &[Candidate]) -> Vec<Disposition> {
    // Inodes that may still be omitted, with the indexes of their entries so far.
    let mut omittable: BTreeMap<InodeId, Vec<usize>> = BTreeMap::new();
    let mut removed: BTreeMap<InodeId, Vec<usize>> = BTreeMap::new();
    for (index, entry) in steps.iter().enumerate() {
        let subject = match entry.change {
            Change::Create { ino, .. } => {
                omittable.insert(*ino, Vec::new());
                Some(*ino)
            }
            Change::SetAttributes { ino, .. } => Some(*ino),
            Change::Unlink { .. } | Change::Rmdir { .. } => entry.removes,
            // This rename or link references a chunk. If the chunk's holders are gone, the cluster
            // applies the batch only up to here, so treat this point like the end of a batch.
            Change::StoredName(_) => {
                omittable.clear();
                None
            }
            _ => None,
        };
        match subject.and_then(|ino| omittable.get_mut(&ino)) {
            Some(entries) => {
                entries.push(index);
                removed.extend(entry.removes.and_then(|ino| omittable.remove_entry(&ino)));
            }
            // This entry is sent, so no inode that it mentions can be omitted. The parent of such
            // an inode must be kept too, which happens automatically: the parent cannot be removed
            // until a later entry unlinks or moves the child. That later entry also ends up here,
            // and it mentions the parent.
            None => entry.inos.iter().for_each(|ino| _ = omittable.remove(ino)),
        }
    }
    let mut dispositions = vec![Disposition::Sent; steps.len()];
    for &index in removed.values().flatten() {
        let parent_survives =
            steps[index].change.directories().any(|ino| !removed.contains_key(&ino));
        dispositions[index] =
            if parent_survives { Disposition::ParentOnly } else { Disposition::Omitted };
    }
    dispositions
}

/// Appends a journal entry to a batch. Consecutive omitted entries are merged into one summary, a
/// `Change::Undone`. Returns how much the addition counts toward the batch's entry limit.
pub(super) fn append_entry(
    steps: &mut Vec<JournalEntry>,
    entry: &JournalEntry,
    disposition: Disposition,
) -> usize {
    if disposition == Disposition::Sent {
        steps.push(entry.clone());
        return 1;
    }
    let last = steps.pop_if(|last| matches!(last.change, Change::Undone(_)));
    let (before, mut summary) = match last.map(|last| (last.change.places(), last.change)) {
        Some((places, Change::Undone(summary))) => (places, summary),
        _ => (0, Coalesced::default()),
    };
    summary.steps += 1;
    if let Change::Create { ino, .. } = entry.change {
        summary.last_inode = ino;
    }
    for ino in entry.change.directories().filter(|_| disposition == Disposition::ParentOnly) {
        match summary.directories.iter_mut().find(|directory| directory.ino == ino) {
            Some(directory) => {
                (directory.changes, directory.at) = (directory.changes + 1, entry.at)
            }
            None => summary.directories.push(CoalescedDirectory { ino, changes: 1, at: entry.at }),
        }
    }
    let change = Change::Undone(summary);
    let added = change.places() - before;
    steps.push(JournalEntry { at: entry.at, change });
    added
}
