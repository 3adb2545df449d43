//! Bounded ancestry queries: whether an inode is inside a subtree, and which sessions hold write
//! delegations. The leader needs both before an operation on a whole subtree.

use std::collections::BTreeSet;

use dfs_proto::types::{InodeId, SessionId};

use super::directory::DEPTH_MAX;
use crate::namespace::state::Namespace;
use crate::namespace::tables::DIRECTORIES_MAX;

/// Maximum number of directories that [`Namespace::is_in`] visits. In practice, only files with
/// many hard links have more ancestors.
const VISITS_MAX: usize = 512;
/// Maximum number of entries or ancestors that [`Namespace::contains`] visits.
const SEARCHED_MAX: usize = 1 << 15;

impl Namespace {
    /// Whether the inode is a directory that matches `is_wanted`, or is below one through any of
    /// its links. Conservatively returns true at the search limit.
    pub fn is_in(&self, ino: InodeId, is_wanted: impl Fn(InodeId) -> bool) -> bool {
        let mut found: Vec<InodeId> = if self.is_directory(ino) {
            vec![ino]
        } else {
            self.store.directories_of(ino).take(VISITS_MAX).collect()
        };
        let mut visits = 0;
        while let Some(mut ancestor) = found.pop() {
            loop {
                visits += 1;
                if is_wanted(ancestor) || visits >= VISITS_MAX {
                    return true;
                }
                match self.parent(ancestor) {
                    Some(parent) if parent != ancestor => ancestor = parent,
                    _ => break,
                }
            }
        }
        false
    }

    /// Whether the directory or one of its ancestors was removed. Returns false at the search
    /// limit, so that files can still be created in very deep directories.
    pub fn is_in_removed_directory(&self, ino: InodeId) -> bool {
        self.is_directory(ino) && self.path_to_root(ino).any(|directory| self.is_orphan(directory))
    }

    /// The directories that link to the inode, up to `DIRECTORIES_MAX`.
    pub(crate) fn parents(&self, ino: InodeId) -> impl Iterator<Item = InodeId> {
        self.store.directories_of(ino).take(DIRECTORIES_MAX)
    }

    /// The directory and its ancestors, innermost first.
    pub(crate) fn path_to_root(&self, directory: InodeId) -> impl Iterator<Item = InodeId> {
        let parent_of = |ino: &InodeId| self.parent(*ino).filter(|parent| parent != ino);
        std::iter::successors(Some(directory), parent_of).take(DEPTH_MAX)
    }

    /// Whether the subtree at `directory` contains any of `inos`; `is_target` tests membership in
    /// `inos`. Searches downward from the directory and, if the subtree is too large, upward from
    /// the inodes. Conservatively returns true if both searches hit the limit.
    pub(in crate::namespace) fn contains(
        &self,
        directory: InodeId,
        inos: impl Iterator<Item = InodeId>,
        is_target: impl Fn(InodeId) -> bool,
    ) -> bool {
        let found = self.search_downward(directory, is_target);
        found.or_else(|| self.search_upward(directory, inos)).unwrap_or(true)
    }

    fn search_downward(
        &self,
        directory: InodeId,
        is_target: impl Fn(InodeId) -> bool,
    ) -> Option<bool> {
        if is_target(directory) {
            return Some(true);
        }
        let mut unvisited = vec![directory];
        let mut visits = 0;
        while let Some(directory) = unvisited.pop() {
            // Skip the entries that a fork (copy-on-write clone) still shares with its source,
            // because their inodes have no records.
            for (_, ino) in self.store.private_entries(directory) {
                visits += 1;
                if visits > SEARCHED_MAX {
                    return None;
                }
                if is_target(ino) {
                    return Some(true);
                }
                if self.is_directory(ino) {
                    unvisited.push(ino);
                }
            }
        }
        Some(false)
    }

    fn search_upward(
        &self,
        directory: InodeId,
        inos: impl Iterator<Item = InodeId>,
    ) -> Option<bool> {
        let mut visits = 0;
        for ino in inos {
            let mut found: Vec<InodeId> = match self.is_directory(ino) {
                true => vec![ino],
                false => self.store.directories_of(ino).take(SEARCHED_MAX).collect(),
            };
            while let Some(mut ancestor) = found.pop() {
                // A removed directory is no longer part of its parent's subtree.
                while !self.is_orphan(ancestor) {
                    visits += 1;
                    if visits > SEARCHED_MAX {
                        return None;
                    }
                    match self.parent(ancestor) {
                        _ if ancestor == directory => return Some(true),
                        Some(parent) if parent != ancestor => ancestor = parent,
                        _ => break,
                    }
                }
            }
        }
        Some(false)
    }

    /// The inodes of the directory's first `count` entries, excluding a fork's shared entries.
    pub fn first_children(&self, directory: InodeId, count: usize) -> Vec<InodeId> {
        self.store.private_entries(directory).take(count).map(|(_, ino)| ino).collect()
    }

    /// Sessions that hold at least one write delegation.
    pub fn writing_sessions(&self) -> BTreeSet<SessionId> {
        self.store.writing_sessions().collect()
    }

    /// The inodes on which the session holds a write delegation.
    pub fn written_by(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        self.store.written_by(session).into_iter().flatten().copied()
    }
}
