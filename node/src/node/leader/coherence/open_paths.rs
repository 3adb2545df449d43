//! Answers path lookups through a directory whose write delegation a silent session holds.
//!
//! The holder may have buffered changes, but never these:
//!
//! - a change of the directory's owner, mode or extended attributes, which `ls -l` reads for `..`;
//! - its rename;
//! - the removal or rename of a subdirectory, without that subdirectory's own write delegation.
//!
//! A directory that the holder has just created is exempt, because no other session has a path
//! through it.
//!
//! No delegation on the directory is granted with these answers, so nothing remains of them when
//! the holder returns. They have the last times and link count that reached the cluster.
//!
//! A responsive holder is recalled instead, because only it knows the directory's times.

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::types::{InodeId, SessionId};

use super::leases::Leases;
use super::lock_set::Needed;
use crate::namespace::Namespace;
use crate::node::io::Io;

/// The view of one query.
pub(crate) struct OpenPaths<'a> {
    pub io: &'a Io,
    pub namespace: &'a Namespace,
    pub leases: &'a Leases,
    pub session: SessionId,
}

impl OpenPaths<'_> {
    /// Whether the query can do without the holder of the inode's write delegation.
    pub(crate) fn can_answer(&self, ino: InodeId, needed: Needed) -> bool {
        match needed {
            Needed::Permissions => self.leads_through(ino),
            Needed::Child(child) => self.has_silent_holder(ino) && self.surely_exists(child),
            Needed::Everything => false,
        }
    }

    /// Whether the directory has a silent holder, but its permissions are known. Only mounts need
    /// them for a path, so commands and libraries wait for the current attributes.
    pub(crate) fn leads_through(&self, directory: InodeId) -> bool {
        self.has_silent_holder(directory)
            && self.namespace.session(self.session).is_some_and(|record| record.is_caching)
            && self.surely_exists(directory)
    }

    fn has_silent_holder(&self, directory: InodeId) -> bool {
        let is_silent = |holder| {
            holder != self.session
                && self.leases.is_expired(self.io.now, holder)
                && self.namespace.keeps_paths_open(directory)
        };
        self.namespace.writer(directory).is_some_and(is_silent)
    }

    fn surely_exists(&self, ino: InodeId) -> bool {
        let is_assumed = self.io.has_injected_bug(InjectedBug::RemovalsOverlooked);
        self.namespace.is_directory(ino) && (!self.namespace.may_be_removed(ino) || is_assumed)
    }
}
