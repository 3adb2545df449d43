//! What a restore may do in a cluster that has no other files.
//!
//! Whatever the cluster held must fit again. But overwrites and buffered writes can fill it beyond
//! the limits for new data, and rebuilding forks takes extra metadata for a moment. A restore
//! therefore gets the highest limits that any other operation has. So does a saver that puts lost
//! chunks back: they are still charged, and it only needs room for a scratch file's metadata.

use dfs_proto::types::{InodeId, ROOT, SessionId, Timestamp};
use dfs_proto::wire::namespace::{Op, SetAttributes, SetTime};
use dfs_proto::wire::saves;

use super::state::Namespace;
use super::tables::Inode;

/// The directory in which `dfs restore` builds the tree.
const STAGING_NAME: &str = saves::RESTORE_DIRECTORY;
/// The directory that a saver creates and locks while it puts lost chunks back.
const HEALING_NAME: &str = saves::HEALING_DIRECTORY;
/// Covers what operations demand beyond their final size: a compressed chunk is first charged in
/// full, and a fork needs room for a whole log entry's work.
const MARGIN_BYTES: u64 = 2 << 20;

impl Namespace {
    /// Whether the cluster is closed for a restore, or contains nothing but a restore by hand.
    pub(super) fn is_restoring(&self) -> bool {
        let is_by_hand = || {
            let root = self.store.directory(ROOT).and_then(Inode::directory)?;
            let staging =
                (root.entries == 1).then(|| self.store.entry(ROOT, STAGING_NAME.as_bytes()))??;
            Some(self.store.directory(staging.ino)?.uid == 0)
        };
        self.is_healing || self.saves().is_closed || is_by_hand() == Some(true)
    }

    /// Whether the request creates the directory for healing, or its session has locked that.
    pub(super) fn is_part_of_healing(&self, session: SessionId, op: &Op) -> bool {
        if self.saves().savers.is_empty() || self.session(session).is_none_or(|it| it.is_caching) {
            return false;
        }
        match (self.store.entry(ROOT, HEALING_NAME.as_bytes()), op) {
            (None, Op::Create { parent: ROOT, name, .. }) => {
                name.as_bytes() == HEALING_NAME.as_bytes()
            }
            (None, _) => false,
            (Some(entry), Op::SetLock { ino, .. }) => *ino == entry.ino,
            // No session has the ID 0.
            (Some(entry), _) => {
                self.is_locked_by_other(SessionId(0), entry.ino)
                    && !self.is_locked_by_other(session, entry.ino)
            }
        }
    }

    /// Applies such a request with a restore's limits. The root keeps its mtime, because no user
    /// has changed it.
    pub(super) fn while_healing<T>(&mut self, apply: impl FnOnce(&mut Self) -> T) -> T {
        let mtime = self.store.directory(ROOT).map(|root| root.mtime);
        self.is_healing = true;
        let outcome = apply(self);
        self.is_healing = false;
        if let Some(mtime) = mtime {
            self.store.change_inode(ROOT, |root| root.mtime = mtime);
        }
        outcome
    }

    /// The free capacity for a restore, if one is running.
    pub(super) fn spare_for_restore(&self) -> Option<u64> {
        self.is_restoring().then(|| self.spare_with_overdraft(MARGIN_BYTES))
    }

    /// Recognizes the one change that a snapshot allows: a restore sets the time it was taken.
    pub(super) fn as_backdating(&self, op: &Op) -> Option<(InodeId, Timestamp)> {
        let Op::SetAttributes { ino, set, required_owner: None } = op else { return None };
        let Some(SetTime::At(time)) = set.ctime else { return None };
        let is_only_ctime = *set == SetAttributes { ctime: set.ctime, ..SetAttributes::default() };
        (is_only_ctime && self.is_snapshot(*ino) && self.is_restoring()).then_some((*ino, time))
    }
}
