//! Avoids committing the dirty data of deleted files.
//!
//! Most files that are unlinked while dirty are temporary and no longer exist when their commit is
//! due. The client first asks the leader whether the file exists, which is cheaper than a useless
//! upload. A file that has another link, or is open on another client, is committed as usual.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::requests::journal::SHORT_LIVED_AGE;

/// Maximum number of existence checks per file.
const CHECKS_MAX: u32 = 3;

/// Dirty files that may have been deleted, with the number of checks left for each.
#[derive(Debug, Default)]
pub(super) struct Unlinked(BTreeMap<InodeId, u32>);

impl Unlinked {
    /// Records that this session unlinked, renamed or replaced these files.
    pub(super) fn note(&mut self, inos: &[InodeId], is_dirty: impl Fn(InodeId) -> bool) {
        if inos.is_empty() {
            return;
        }
        self.0.retain(|ino, _| is_dirty(*ino));
        let dirty = inos.iter().copied().filter(|ino| is_dirty(*ino));
        self.0.extend(dirty.map(|ino| (ino, CHECKS_MAX)));
    }

    /// Returns whether to check that the file still exists, and counts the check.
    pub(super) fn take_check(&mut self, ino: InodeId) -> bool {
        let Some(left) = self.0.get_mut(&ino) else { return false };
        if *left == 0 {
            self.0.remove(&ino);
            return false;
        }
        *left -= 1;
        true
    }

    /// Removes a file when it is known whether it still exists.
    pub(super) fn forget(&mut self, ino: InodeId) {
        self.0.remove(&ino);
    }
}

/// Deleted files whose dirty data was recently dropped. The cluster still has their inodes, so a
/// process that looked up the name earlier could open one and find its data missing. This set lets
/// the client refuse such opens.
#[derive(Debug, Default)]
pub(super) struct Dropped {
    inos: BTreeSet<InodeId>,
    /// When each was dropped, oldest first.
    times: VecDeque<(Time, InodeId)>,
}

impl Dropped {
    pub(super) fn add(&mut self, now: Time, ino: InodeId) {
        self.expire(now);
        if self.inos.insert(ino) {
            self.times.push_back((now, ino));
        }
    }

    pub(super) fn contains(&mut self, now: Time, ino: InodeId) -> bool {
        self.expire(now);
        self.inos.contains(&ino)
    }

    fn expire(&mut self, now: Time) {
        // Remember a file for as long as its inode may exist. The unlink can stay in the journal
        // for slightly more than `SHORT_LIVED_AGE`, and the cluster then keeps the inode for
        // `REAP_GRACE`.
        let age_max = SHORT_LIVED_AGE + 2 * limits::REAP_GRACE;
        while let Some((_, ino)) = self.times.pop_front_if(|(at, _)| now.since(*at) > age_max) {
            self.inos.remove(&ino);
        }
    }
}
