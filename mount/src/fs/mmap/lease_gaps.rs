//! Remembers the data versions of files that had pages without shadow copies when the lease ended.
//!
//! Such a file is *in doubt*: other mounts may have changed it without a recall, so it can serve as
//! the twin of those pages only if it still has that version. Every change raises the version by
//! one, which lets the mount discount its own writes.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::limits;
use dfs_proto::types::InodeId;

#[derive(Debug)]
struct Doubt {
    /// The lease epoch under which the pages were last known to match the file.
    epoch: u64,
    /// The last version that has no changes by other mounts.
    version: u64,
    /// Later versions that this mount has written. Their replies can arrive in any order.
    own: BTreeSet<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct LeaseGaps {
    /// The last known [`lease_epoch`](dfs_client::internal::lease_epoch).
    epoch: Option<u64>,
    doubts: BTreeMap<InodeId, Doubt>,
    /// The files that may have stores from before a gap, with or without shadow copies. Their
    /// programs may have exited during it.
    crossed: BTreeSet<InodeId>,
}

impl LeaseGaps {
    /// `versions` lists the files that depend on the lease.
    pub fn set_epoch(&mut self, new: Option<u64>, versions: impl FnOnce() -> Vec<(InodeId, u64)>) {
        if new == self.epoch {
            return;
        }

        if let Some(epoch) = self.epoch {
            self.crossed.clear();
            for (ino, version) in versions() {
                self.crossed.insert(ino);
                self.doubts.entry(ino).or_insert(Doubt { epoch, version, own: BTreeSet::new() });
            }
        }
        self.doubts.retain(|_, doubt| Some(doubt.epoch) != new);
        self.epoch = new;
    }

    pub fn files(&self) -> Vec<InodeId> {
        self.doubts.keys().copied().collect()
    }

    pub fn has_crossed(&self, ino: InodeId) -> bool {
        self.crossed.contains(&ino)
    }

    /// Called when the file has no more writebacks.
    pub fn on_all_written(&mut self, ino: InodeId) {
        if self.epoch.is_some() {
            self.crossed.remove(&ino);
        }
    }

    pub fn is_in_doubt(&self, ino: InodeId) -> bool {
        self.doubts.contains_key(&ino)
    }

    pub fn end_doubt(&mut self, ino: InodeId) {
        self.doubts.remove(&ino);
    }

    /// Records that a write by this mount has produced the version.
    pub fn on_written(&mut self, ino: InodeId, version: u64) {
        let Some(doubt) = self.doubts.get_mut(&ino) else { return };
        if (1..=limits::SESSION_WINDOW).contains(&version.saturating_sub(doubt.version)) {
            doubt.own.insert(version);
        }
        while doubt.own.remove(&(doubt.version + 1)) {
            doubt.version += 1;
        }
    }

    /// Whether this version may have changes of which the pages know nothing.
    pub fn is_foreign(&self, ino: InodeId, version: u64) -> bool {
        self.doubts.get(&ino).is_some_and(|doubt| version > doubt.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeId = InodeId(5);

    fn after_gap(next_epoch: u64) -> LeaseGaps {
        let mut gaps = LeaseGaps::default();
        for epoch in [Some(1), None, Some(next_epoch)] {
            gaps.set_epoch(epoch, || vec![(INO, 10)]);
        }
        gaps
    }

    #[test]
    fn a_lease_that_continues_ends_the_doubt() {
        assert!(!after_gap(1).is_in_doubt(INO));
        assert!(after_gap(2).is_in_doubt(INO));
    }

    #[test]
    fn own_writes_do_not_hide_one_between_them() {
        let mut gaps = after_gap(2);
        [12, 14, 11].into_iter().for_each(|version| gaps.on_written(INO, version));

        assert!(!gaps.is_foreign(INO, 12));
        assert!(gaps.is_foreign(INO, 14));
    }
}
