//! Tells a mount what it would lose in a crash, so that it can record that for its successor.

use dfs_proto::types::InodeId;

use crate::core::Core;
use crate::interface::LossScope;

/// Whether the inode has buffered changes that would be lost with this process.
pub fn is_unflushed(core: &Core, ino: InodeId) -> bool {
    core.calls.data.writeback.dirty.is_wanted(ino)
        || core.cluster.requests.journal.last_entry_of(ino).is_some()
}

/// Whether the next `Sync` of the file will report lost data.
pub fn has_lost_data(core: &Core, ino: InodeId) -> bool {
    core.calls.data.writeback.has_lost(ino)
}

/// All files for which [`has_lost_data`] holds.
pub fn files_with_lost_data(core: &Core) -> impl Iterator<Item = InodeId> {
    core.calls.data.writeback.lost_files()
}

/// The inodes of each buffered metadata change since the last call. `seen` starts at 0 in each
/// session.
pub fn new_changes<'a>(
    core: &'a Core,
    seen: &mut u64,
) -> impl Iterator<Item = &'a [InodeId]> + use<'a> {
    let journal = &core.cluster.requests.journal;
    journal.changes_after(std::mem::replace(seen, journal.newest()))
}

/// Who would be affected by the loss of a buffered change to these inodes.
pub fn loss_scope(core: &Core, inos: &[InodeId]) -> LossScope {
    core.cluster.loss_scope(inos)
}
