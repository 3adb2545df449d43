//! Counts the users of each open inode, because the state machine closes an inode all at once.

use std::collections::BTreeMap;

use dfs_proto::types::InodeId;

/// Identifies an open file of the application, in all sessions of its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HandleId(pub(super) u64);

/// The open files of one session. Methods return the inode that has lost its last user, if any.
#[derive(Default)]
pub(super) struct OpenFiles {
    /// `None` until an open has succeeded.
    handles: BTreeMap<HandleId, Option<InodeId>>,
    /// Handles and opens in flight.
    users: BTreeMap<InodeId, u32>,
}

impl OpenFiles {
    pub(super) fn is_open(&self, handle: HandleId) -> bool {
        self.handles.get(&handle).is_some_and(Option::is_some)
    }

    pub(super) fn begin_open(&mut self, handle: HandleId) {
        self.handles.entry(handle).or_default();
    }

    /// Passes a user on to the handle, unless that has been released or opened meanwhile.
    pub(super) fn end_open(&mut self, handle: HandleId, ino: InodeId) -> Option<InodeId> {
        match self.handles.get_mut(&handle) {
            Some(opened @ None) => opened.replace(ino),
            _ => self.remove_user(ino),
        }
    }

    pub(super) fn release(&mut self, handle: HandleId) -> Option<InodeId> {
        let ino = self.handles.remove(&handle)??;
        self.remove_user(ino)
    }

    pub(super) fn add_user(&mut self, ino: InodeId) {
        *self.users.entry(ino).or_default() += 1;
    }

    pub(super) fn remove_user(&mut self, ino: InodeId) -> Option<InodeId> {
        let Some(users @ 2..) = self.users.remove(&ino) else { return Some(ino) };
        self.users.insert(ino, users - 1);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_and_duplicate_opens_leave_nothing_open() {
        let (mut files, ino) = (OpenFiles::default(), InodeId(7));
        let (kept, abandoned) = (HandleId(1), HandleId(2));
        for handle in [kept, kept, abandoned] {
            files.begin_open(handle);
            files.add_user(ino);
        }
        assert!(!files.is_open(kept));
        assert_eq!([files.end_open(kept, ino), files.end_open(kept, ino)], [None; 2]);
        assert_eq!([files.release(abandoned), files.release(kept)], [None; 2]);
        assert_eq!(files.end_open(abandoned, ino), Some(ino));
        assert!(files.users.is_empty() && files.handles.is_empty());
    }
}
