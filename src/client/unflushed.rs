//! Tells a mount what it has lost, and what it would lose in a crash.

use std::collections::BTreeMap;

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use crate::core::Core;

/// Whether the inode has buffered changes that would be lost with this process.
pub fn is_unflushed(core: &Core, ino: InodeId) -> bool {
    core.calls.data.writeback.dirty.is_wanted(ino)
        || core.cluster.requests.journal.last_entry_of(ino).is_some()
}

/// Whether the inode itself would be lost with this process.
pub fn is_creation_unflushed(core: &Core, ino: InodeId) -> bool {
    core.cluster.requests.journal.creates(ino)
}

/// Returns the inodes and causes of the `Event::DataLost` events since the last call. The caller
/// takes over reporting them, so a later `Call::Sync` does not.
pub fn take_lost_inodes(core: &mut Core) -> BTreeMap<InodeId, Status> {
    let lost = std::mem::take(&mut core.cluster.lost_inodes);
    for ino in lost.keys() {
        core.calls.data.writeback.take_lost(*ino);
    }
    core.cluster.losses.clear();
    lost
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
