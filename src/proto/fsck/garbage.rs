//! Finds deleted files and directories whose space is not being reclaimed.
//!
//! Since protocol level 23 the leader detects this itself. Earlier releases never free a removed
//! directory with `COMMAND_VISITS_MAX` or more entries, so with an older leader, fsck looks for
//! removed directories that do not shrink.

use std::time::Duration;

use crate::level::Level;
use crate::limits::COMMAND_VISITS_MAX;
use crate::status::Status;
use crate::types::{InodeId, ROOT};
use crate::wire::fsck::{Check, Checked, TablesSlice};

use super::{Checker, PROGRESS_POLL_INTERVAL, Probe};

const LEADER_WATCHES_SINCE: Level = Level::new(23);

impl<P: Probe> Checker<'_, P> {
    /// Collects non-empty directories that appear to be unlinked, from one slice (page) of the
    /// namespace scan.
    ///
    /// A slice subtracts the counts stored in each inode and adds the directory entries that it
    /// finds. `entries < 0` therefore indicates a non-empty directory, and `names == 0` one without
    /// a link. However, `names` is also 0 if the directory's link is in the same slice, so
    /// [`Self::find_garbage`] confirms each candidate.
    pub(super) fn note_removed_directories(&mut self, slice: &TablesSlice) {
        let removed = slice.inode_counts.iter().filter(|counts| {
            slice.orphans > 0 && counts.names == 0 && counts.entries < 0 && counts.ino != ROOT
        });
        let remaining = COMMAND_VISITS_MAX - self.findings.removed_directories.len();
        self.findings.removed_directories.extend(removed.map(|counts| counts.ino).take(remaining));
    }

    pub(super) fn find_garbage(&mut self, timeout: Duration) -> Result<(), Status> {
        let Some(status) = self.probe.status()? else { return Ok(()) };
        let mut members = status.members.iter();
        let (count, advice) =
            if members.any(|one| one.leader && one.metadata.level >= LEADER_WATCHES_SINCE) {
                (status.findings.leaked_inodes, "see `dfs status`")
            } else {
                (self.count_stuck_directories(timeout)?, "unless they are open, upgrade the nodes")
            };
        if count > 0 {
            let what = format!(
                "{count} or more deleted files or directories are not being freed; {advice}"
            );
            self.report.add_error(super::GARBAGE.into(), what);
        }
        Ok(())
    }

    /// Waits until the removed directories have not changed for `timeout`, and returns how many
    /// remain.
    fn count_stuck_directories(&mut self, timeout: Duration) -> Result<u64, Status> {
        let mut inos: Vec<InodeId> = Vec::new();
        for ino in std::mem::take(&mut self.findings.removed_directories) {
            if !self.probe.try_is_linked(ino)? {
                inos.push(ino);
            }
        }
        let mut before = Vec::new();
        let mut unchanged = Duration::ZERO;
        loop {
            let Checked::Stamps(stamps) =
                self.query_leader(Check::Stamps { inos: inos.clone() })?
            else {
                return Err(Status::Malformed);
            };
            let left = stamps.iter().flatten().count() as u64;
            if stamps != before {
                before = stamps;
                unchanged = Duration::ZERO;
            }
            if left == 0 || unchanged >= timeout {
                return Ok(left);
            }
            self.probe.pause(PROGRESS_POLL_INTERVAL);
            unchanged += PROGRESS_POLL_INTERVAL;
        }
    }
}
