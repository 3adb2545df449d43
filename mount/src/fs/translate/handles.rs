//! The tables of open file handles, directory streams and kernel lookup counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::id_map::IdMap;
use dfs_proto::types::{Attributes, Cookie, InodeId};
use dfs_proto::wire::listing::ListingBound;
use dfs_proto::wire::namespace::DirectoryEntry;

use crate::fs::requests::{DOT_ENTRIES, Handle, Listing};

/// An inode that is open or being opened.
#[derive(Debug, Default)]
struct OpenInode {
    /// Reference count: handles plus pending opens. Never 0.
    refs: u64,
    /// Whether the client holds an open reference, which stops the cluster from deleting the inode
    /// when it is unlinked.
    is_held: bool,
    /// Whether this mount has created or written the file while it was open.
    is_changed: bool,
    /// Whether its next rename or link must fail, because it has lost changes.
    is_incomplete: bool,
}

/// An open directory. Buffers one batch of entries between requests.
#[derive(Debug)]
struct DirectoryStream {
    ino: InodeId,
    /// Excludes entries that were created after the first batch.
    bound: ListingBound,
    batch: Option<Batch>,
}

impl DirectoryStream {
    fn new(ino: InodeId) -> Self {
        DirectoryStream { ino, bound: ListingBound::default(), batch: None }
    }
}

/// Consecutive entries after the cookie `after`.
#[derive(Debug)]
pub(crate) struct Batch {
    pub after: Cookie,
    pub entries: Arc<Vec<DirectoryEntry>>,
    /// Whether this is the last batch.
    pub end: bool,
    pub directory: Attributes,
    /// The value of [`CallQueue::changes`](super::calls::CallQueue::changes) when the batch
    /// arrived. If that counter has changed since, the attributes may be stale.
    pub changes: u64,
}

/// Open handles and lookup counts.
#[derive(Debug, Default)]
pub(crate) struct Handles {
    files: IdMap<Handle, InodeId>,
    /// The handles that CREATE has returned.
    pub(super) creators: BTreeSet<Handle>,
    streams: BTreeMap<Handle, DirectoryStream>,
    inodes: IdMap<InodeId, OpenInode>,
    /// The kernel's lookup count for each inode.
    lookups: IdMap<InodeId, u64>,
    last_handle: u64,
}

impl Handles {
    /// Adds a reference for a pending open. Returns whether the client already has the inode open.
    pub(crate) fn add_ref(&mut self, ino: InodeId) -> bool {
        let open = self.inodes.entry(ino).or_default();
        open.refs += 1;
        open.is_held
    }

    /// Records that the client has opened the inode.
    pub(crate) fn on_held(&mut self, ino: InodeId) {
        self.inodes.entry(ino).and_modify(|open| open.is_held = true);
    }

    pub(crate) fn on_changed(&mut self, ino: InodeId) {
        self.inodes.entry(ino).and_modify(|open| open.is_changed = true);
    }

    /// Whether this mount has created or written the file while it was open.
    pub(crate) fn is_changed(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|open| open.is_changed)
    }

    /// Called for a loss that the file's writer learns of only when it closes the file.
    pub(crate) fn on_lost(&mut self, ino: InodeId) {
        self.inodes.entry(ino).and_modify(|open| open.is_incomplete |= open.is_changed);
    }

    /// Whether the file is still open since such a loss. This is true only once.
    pub(super) fn take_incomplete(&mut self, ino: InodeId) -> bool {
        self.inodes.get_mut(&ino).is_some_and(|open| std::mem::take(&mut open.is_incomplete))
    }

    /// Whether the handle has created its file, which even a read-only one can.
    pub(crate) fn is_creator(&self, handle: Handle) -> bool {
        self.creators.contains(&handle)
    }

    /// Allocates the handle for an open that was registered with [`Handles::add_ref`].
    pub(crate) fn finish_open(&mut self, ino: InodeId) -> Handle {
        assert!(self.inodes.contains_key(&ino), "`add_ref` must be called before `finish_open`");
        let handle = self.handle();
        self.files.insert(handle, ino);
        handle
    }

    /// Drops a reference after a close or a failed open. Returns whether it was the last one.
    pub(crate) fn drop_ref(&mut self, ino: InodeId) -> bool {
        let open = self.inodes.get_mut(&ino).expect("the inode is referenced");
        open.refs -= 1;
        open.refs == 0 && self.inodes.remove(&ino).is_some()
    }

    /// Removes a handle. Returns its inode, which the caller passes to [`Handles::drop_ref`].
    pub(crate) fn close(&mut self, handle: Handle) -> Option<InodeId> {
        self.creators.remove(&handle);
        self.files.remove(&handle)
    }

    /// Allocates only handles above `last`.
    pub(super) fn skip(&mut self, last: u64) {
        self.last_handle = self.last_handle.max(last);
    }

    /// Adds a handle that an earlier process opened.
    pub(super) fn inherit(&mut self, handle: Handle, ino: InodeId, is_directory: bool) {
        self.skip(handle.0);
        self.add_ref(ino);
        self.on_held(ino);
        self.on_changed(ino);
        self.lookups.entry(ino).or_insert(1);
        if is_directory {
            self.streams.insert(handle, DirectoryStream::new(ino));
        } else {
            self.files.insert(handle, ino);
        }
    }

    /// The inode of an open file.
    pub(super) fn file(&self, handle: Handle) -> Option<InodeId> {
        self.files.get(&handle).copied()
    }

    /// Whether the handle is open on that inode.
    pub(crate) fn is_open(&self, handle: Handle, ino: InodeId) -> bool {
        self.files.get(&handle) == Some(&ino)
    }

    /// Whether the inode is open or being opened.
    pub(crate) fn is_inode_open(&self, ino: InodeId) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// All open files.
    pub(crate) fn files(&self) -> impl Iterator<Item = (Handle, InodeId)> {
        self.files.iter().map(|(&handle, &ino)| (handle, ino))
    }

    /// The handles of a file or directory.
    pub(crate) fn of_inode(&self, ino: InodeId) -> impl Iterator<Item = Handle> {
        let files = self.files.select(|_, open| *open == ino).map(|(handle, _)| *handle);
        let streams = self.streams.iter().filter(move |(_, stream)| stream.ino == ino);
        files.chain(streams.map(|(handle, _)| *handle))
    }

    /// Inodes that are open or being opened.
    pub(crate) fn open_inodes(&self) -> impl Iterator<Item = InodeId> {
        self.inodes.keys().copied()
    }

    /// Opens a directory.
    pub(crate) fn open_stream(&mut self, ino: InodeId) -> Handle {
        let handle = self.handle();
        self.streams.insert(handle, DirectoryStream::new(ino));
        handle
    }

    /// Closes a directory. Returns its inode, which the caller passes to [`Handles::drop_ref`].
    pub(crate) fn close_stream(&mut self, handle: Handle) -> Option<InodeId> {
        self.streams.remove(&handle).map(|stream| stream.ino)
    }

    /// The inode of an open directory.
    pub(crate) fn stream(&self, handle: Handle) -> Option<InodeId> {
        self.streams.get(&handle).map(|stream| stream.ino)
    }

    /// Drops the batch and the bound, because a rewind must show new entries.
    pub(crate) fn rewind(&mut self, handle: Handle) {
        if let Some(stream) = self.streams.get_mut(&handle) {
            stream.bound = ListingBound::default();
            stream.batch = None;
        }
    }

    /// Buffers a batch, minus the entries added since the listing began. `newest_cookie` comes from
    /// the leader's reply; see [`ListingBound::cut`].
    pub(crate) fn set_batch(&mut self, handle: Handle, mut batch: Batch, newest_cookie: Cookie) {
        if let Some(stream) = self.streams.get_mut(&handle) {
            let entries = Arc::make_mut(&mut batch.entries);
            batch.end = stream.bound.cut(entries, newest_cookie, batch.end);
            stream.batch = Some(batch);
        }
    }

    /// The entries after `offset`, if they are buffered. With `plus` (READDIRPLUS) the reply
    /// includes attributes, so the batch is usable only if nothing has changed since it arrived.
    pub(crate) fn listing(
        &self,
        handle: Handle,
        offset: u64,
        plus: bool,
        changes: u64,
    ) -> Option<Listing> {
        let batch = self.streams.get(&handle)?.batch.as_ref()?;
        let after = Cookie(offset.saturating_sub(DOT_ENTRIES));
        let last = batch.entries.last().map_or(batch.after, |entry| entry.cookie);
        if after < batch.after || (after >= last && !batch.end) {
            return None;
        }
        let start = batch.entries.partition_point(|entry| entry.cookie <= after);
        // Stale attributes matter only if entries remain. Refetching at the end of the listing
        // could return a removed and recreated entry twice.
        if plus && batch.changes != changes && start < batch.entries.len() {
            return None;
        }
        Some(Listing {
            plus,
            offset,
            directory: batch.directory,
            entries: batch.entries.clone(),
            start,
        })
    }

    /// Increments the inode's lookup count.
    pub(crate) fn count_lookup(&mut self, ino: InodeId) {
        *self.lookups.entry(ino).or_default() += 1;
    }

    /// Subtracts `count` from the lookup count, and returns whether it reached zero.
    pub(crate) fn forget(&mut self, ino: InodeId, count: u64) -> bool {
        let Some(lookups) = self.lookups.get_mut(&ino) else { return true };
        *lookups = lookups.saturating_sub(count);
        let gone = *lookups == 0;
        if gone {
            self.lookups.remove(&ino);
        }
        gone
    }

    /// The kernel's lookup count for the inode.
    pub(crate) fn lookups(&self, ino: InodeId) -> u64 {
        self.lookups.get(&ino).copied().unwrap_or(0)
    }

    /// Number of inodes that the kernel has cached.
    pub(crate) fn inodes_looked_up(&self) -> usize {
        self.lookups.len()
    }

    /// Panics if an invariant is violated. For tests and simulation.
    pub(crate) fn check_invariants(&self) {
        for ino in self.files.values() {
            assert!(self.inodes.contains_key(ino), "the inode of each handle is referenced");
        }
        for (ino, open) in self.inodes.iter() {
            let handles = self.files.values().filter(|&other| other == ino).count() as u64;
            assert!(
                open.refs >= handles && open.refs > 0,
                "each handle of {ino} holds a reference"
            );
        }
    }

    fn handle(&mut self) -> Handle {
        self.last_handle += 1;
        Handle(self.last_handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeId = InodeId(7);

    #[test]
    fn lookup_count_saturates_at_zero() {
        let mut handles = Handles::default();
        handles.count_lookup(INO);
        handles.count_lookup(INO);
        handles.forget(INO, 1);
        assert_eq!(handles.lookups(INO), 1);
        handles.forget(INO, 9);
        handles.forget(INO, 9);
        assert_eq!(handles.lookups(INO), 0);
    }
}
