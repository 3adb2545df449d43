//! The commits that `steps/held_commits.rs` is holding back, and the groups that they form.

use std::collections::BTreeSet;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::ids::CallId;

/// Identifies the writes whose first attempts may share a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Group {
    /// Write-throughs that each replace one slot of this file.
    Slots(InodeId),
    /// Write-throughs of inline data to this file.
    Inline(InodeId),
    /// The running batch of compactions.
    SmallFiles,
}

/// The writes whose next commit is ready and held back.
#[derive(Default)]
pub(crate) struct HeldCommits {
    /// The writebacks of sequential writers, which wait for more data.
    pub(crate) sequential: BTreeSet<CallId>,
    pub(crate) grouped: BTreeSet<(Group, CallId)>,
    /// When `grouped` stops waiting for uploads, which may keep failing.
    pub(crate) grouped_until: Time,
}

impl HeldCommits {
    pub(crate) fn add_to_group(&mut self, now: Time, group: Group, call: CallId) {
        if self.grouped.is_empty() {
            self.grouped_until = now + limits::WRITEBACK_AGE;
        }
        self.grouped.insert((group, call));
    }

    /// Whether enough whole slots are held for one commit. The limit is shared by all files,
    /// because nodes refuse further uploads from a session with too many uncommitted ones.
    pub(crate) fn is_full(&self) -> bool {
        let slots = self.grouped.iter().filter(|(group, _)| matches!(group, Group::Slots(_)));
        slots.count() >= limits::WRITE_CHUNKS_MAX
    }
}
