//! Records which write delegations keep paths through their directory open.
//!
//! What the holder of an acquired directory never buffers, so that paths through the directory keep
//! working if the holder vanishes:
//!
//! - a change of its owner, mode or extended attributes, which `ls -l` reads for `..`;
//! - its rename;
//! - the removal or rename of a subdirectory, without that subdirectory's own write delegation.
//!
//! A directory that the holder has just created is exempt, because no other session has a path
//! through it.

use dfs_proto::types::{Cookie, InodeId, SessionId};
use dfs_proto::wire::namespace::Op;

use crate::namespace::state::Namespace;

/// [`Namespace::may_be_removed`] looks at no more entries than this.
const VISITS_MAX: usize = 4096;

impl Namespace {
    /// Whether the directory has a holder that buffers no change on which a path depends.
    pub(crate) fn keeps_paths_open(&self, directory: InodeId) -> bool {
        self.store.keeps_paths_open(directory)
    }

    /// Called after an operation of a client that knows the rules.
    pub(in crate::namespace) fn record_open_paths(&mut self, session: SessionId, op: &Op) {
        if !matches!(op, Op::AcquireWrite { .. } | Op::AcquireWrites(_)) {
            return;
        }
        for &ino in op.footprint().acquired {
            if self.writer(ino) == Some(session) && self.is_directory(ino) {
                self.store.keep_paths_open(ino);
            }
        }
    }

    /// Whether a session may have buffered the directory's removal. It would need the delegations
    /// on its parent, and on every directory in its tree. Conservatively returns true at the limit.
    pub(crate) fn may_be_removed(&self, directory: InodeId) -> bool {
        let Some(holder) = self.parent(directory).and_then(|parent| self.writer(parent)) else {
            return false;
        };

        let (mut unvisited, mut visits_left) = (vec![directory], VISITS_MAX);
        while let Some(directory) = unvisited.pop() {
            if self.writer(directory) != Some(holder) {
                return false;
            }

            let subdirectories = self.attributes(directory).map_or(0, |it| it.links.max(2) - 2);
            let entries = self.store.entries_after_cookie(directory, Cookie(0)).take(visits_left);
            let children = entries.map(|dirent| dirent.entry.ino).inspect(|_| visits_left -= 1);
            let directories = children.filter(|ino| self.is_directory(*ino));
            unvisited.extend(directories.take(subdirectories as usize));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ROOT;

    use super::*;
    use crate::namespace::tests::{SESSION, World};

    #[test]
    fn directory_is_certain_if_a_free_subdirectory_is_found_within_the_limit() {
        for (earlier, may_be_removed) in [(VISITS_MAX - 1, false), (VISITS_MAX, true)] {
            let mut world = World::new();
            let jobs = world.directory(ROOT, "jobs");
            let team = world.directory(jobs, "team");
            let mut held = vec![jobs, team];
            held.extend((0..earlier).map(|number| world.directory(team, &number.to_string())));
            let own = world.directory(team, "own");

            let namespace = &mut world.namespace;
            held.iter().for_each(|ino| namespace.store.put_writer(*ino, Some(SESSION)));
            assert_eq!(namespace.may_be_removed(team), may_be_removed);
            assert!(namespace.may_be_removed(held[2]));
            assert!(!namespace.may_be_removed(jobs) && !namespace.may_be_removed(own));
        }
    }
}
