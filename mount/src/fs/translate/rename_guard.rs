//! Keeps renames on this mount from moving a mount point into a subtree that is being removed.
//!
//! A removal checks the paths in its caller's mount table. Linux refuses to rename a mount point,
//! but not the directories above it, and does not lock them. So a removal and a rename that
//! involve the same name exclude each other here. Requests have no paths, so names must do.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hasher};

use dfs_proto::status::Status;
use dfs_proto::types::Name;
use dfs_proto::wire::namespace::RenameMode;

use crate::fs::requests::Token;

const EXCHANGES_MAX: usize = 256;

/// Spares each rename a copy of its names. A collision only excludes one more name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NameHash(u64);

impl NameHash {
    fn of(name: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(name);
        NameHash(hasher.finish())
    }
}

#[derive(Debug, Default)]
pub(super) struct RenameGuard {
    /// The names above mount points, for each unanswered removal.
    removals: BTreeMap<Token, BTreeSet<NameHash>>,
    /// The old and the new name of each unanswered rename.
    renames: BTreeMap<Token, [NameHash; 2]>,
    /// Linux updates the mount table only after the reply. A removal notices that an outdated path
    /// leads nowhere, but after an exchange it leads to another directory.
    recent_exchanges: VecDeque<[NameHash; 2]>,
}

impl RenameGuard {
    pub(crate) fn begin_rename(
        &mut self,
        token: Token,
        names: [&[u8]; 2],
        mode: RenameMode,
    ) -> Result<(), Status> {
        let names = names.map(NameHash::of);
        if self.removals.values().any(|guarded| names.iter().any(|it| guarded.contains(it))) {
            return Err(Status::Busy);
        }

        if mode == RenameMode::Exchange {
            self.recent_exchanges.truncate(EXCHANGES_MAX - 1);
            self.recent_exchanges.push_front(names);
        }
        self.renames.insert(token, names);
        Ok(())
    }

    /// Returns whether the removal can rely on these paths until its reply.
    pub(crate) fn begin_removal(&mut self, token: Token, above_mount_points: &[Vec<Name>]) -> bool {
        let names = above_mount_points.iter().flatten();
        let guarded = BTreeSet::from_iter(names.map(|name| NameHash::of(name.as_bytes())));

        let mut moving = self.renames.values().chain(&self.recent_exchanges).flatten();
        if moving.any(|name| guarded.contains(name)) {
            return false;
        }
        self.removals.insert(token, guarded);
        true
    }

    pub(crate) fn on_reply(&mut self, token: Token) {
        self.removals.remove(&token);
        self.renames.remove(&token);
    }
}
