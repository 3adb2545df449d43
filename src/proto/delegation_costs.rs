//! The prices by which clients and the leader decide who holds a directory. The unit is the cost of
//! one query at the leader.
//!
//! Both sides follow the ski rental rule: send requests until they have cost as much as the
//! delegation that would save them, and only then take it. A client keeps the account for write
//! delegations and speculative listings, because only it sees what they save. The leader keeps it
//! for read delegations, because only it sees all readers.

/// A change through the leader, which takes a log entry. This is what a local change saves.
pub const CHANGE: usize = 8;

/// Requesting a write delegation or returning it: a log entry each.
pub const WRITE_TRANSFER: usize = CHANGE;

/// The recall of a directory's write delegation. Both sessions wait for the journal and for the
/// return, and the next request recalls what the other session has cached meanwhile.
pub const WRITE_RECALL: usize = 7 * CHANGE;

/// The recall of a delegation on a file or its locks. The other session waits for uploads and a
/// commit, or for its lock, and mounts drop the file's pages at the next grant.
pub const FILE_RECALL: usize = 16 * CHANGE;

/// The same, if nothing cached is lost, because the other session only reads or locks the file. The
/// holder pays for the request and the return, and the other session waits about as long.
pub const LIGHT_RECALL: usize = 4 * CHANGE;

/// A read delegation on a file that is being changed. A lookup and an open must pay for it, because
/// a mount decides at the open whether a descriptor ever uses the page cache.
pub const BUSY_FILE: usize = 2;

/// Listing the entries of a write-delegated directory.
pub fn listing(entries: usize) -> usize {
    entries / 16
}

/// Listing entries in order to cache them. Others must later recall each one that they change.
pub fn prefetch(entries: usize) -> usize {
    entries / 2
}
