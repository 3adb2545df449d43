//! Decides which requests report a *loss*: changes that were acknowledged but never committed.
//!
//! A loss marks its inode and every directory above it. Each mark fails one call and is then gone,
//! so that long-running programs recover:
//!
//! - [`Mark::Sync`] fails an fsync. As with Linux's `errseq_t`, the inode's other open descriptors
//!   then get the error too. A program thus cannot consume the error of another that works
//!   elsewhere.
//! - [`Mark::Use`] is for programs that never sync. It fails a call with which they could publish
//!   an incomplete result: a create, link or rename, or the read-only open with which they would
//!   copy a file that they could not rename.
//!
//! The mount may not know all directories above a loss, because an earlier process has looked them
//! up or another mount has moved them. So a call that could take a directory's mark first *traces*
//! the marked directories to the root, by asking the cluster.

use std::collections::{BTreeMap, BTreeSet};

use dfs_client::Call;
use dfs_proto::id_map::IdMap;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, ROOT};
use dfs_proto::wire::namespace::{Query, QueryReply, RenameMode};

use super::calls::{CallQueue, Continuation};
use super::handles::Handles;
use super::parents::{Parents, UNKNOWN};
use super::pending_errors::PendingErrors;
use crate::fs::ledger::{Entry, Link, Mark};
use crate::fs::requests::{Handle, Reply, Request, Token};

/// A request whose reply shows where an inode is, or has to report a loss.
#[derive(Clone, Copy, Debug)]
enum Watched {
    Lookup(Entry),
    Create(Entry),
    Rename { from: Entry, to: Entry, mode: RenameMode },
    ReadOnlyOpen(InodeId),
    Sync { ino: InodeId, handle: Option<Handle>, is_directory: bool },
}

#[derive(Debug, Default)]
pub(crate) struct Losses {
    pub errors: PendingErrors,
    pub parents: Parents,
    /// The inodes that have got new links, which the ledger may need.
    pub relinked: Vec<InodeId>,
    requests: IdMap<Token, Watched>,
    /// The mount's own threads that are visiting a marked file. Their opens must not take its mark.
    visitors: BTreeMap<u32, InodeId>,
    /// The directories of changes that failed during the loss, which the trace must not mark again.
    reported_early: BTreeSet<InodeId>,
}

impl Losses {
    /// Records the loss of a change to the inode's data, attributes or entries.
    pub(crate) fn record(&mut self, ino: InodeId, status: Status) {
        self.errors.mark(Mark::Sync(ino), status);
        self.record_except_fsync(ino, status);
    }

    /// Like [`Self::record`], for a file whose own fsync Linux will fail.
    pub(crate) fn record_except_fsync(&mut self, ino: InodeId, status: Status) {
        self.mark_use(ino, status);

        let mut directories = self.directories_of(ino);
        let has_unknown = directories.remove(&UNKNOWN);
        if has_unknown || directories.is_empty() {
            tracing::debug!(%ino, "a loss is in an unknown directory");
            self.errors.mark_all_directories(status);
        }

        for directory in directories {
            self.errors.mark(Mark::Ancestors(directory), status);
            for above in self.parents.path_to_root(directory) {
                self.errors.mark(Mark::Sync(above), status);
                // Unrelated programs share the root, so it stands only for its own entries.
                if above != ROOT || directory == ROOT {
                    self.mark_use(above, status);
                }
            }
        }
    }

    fn mark_use(&mut self, ino: InodeId, status: Status) {
        // A program that has run out of space must be able to continue once it has freed some.
        if status.errno() == libc::EIO {
            self.errors.mark(Mark::Use(ino), status);
        }
    }

    /// The directories that a loss of the inode's changes affects directly.
    fn directories_of(&self, ino: InodeId) -> BTreeSet<InodeId> {
        if self.parents.is_directory(ino) {
            return BTreeSet::from([ino]);
        }
        self.parents.links_of(ino).map(|link| link.entry.directory).collect()
    }

    pub(super) fn on_request(&mut self, token: Token, thread: u32, request: &Request) {
        let watched = match *request {
            Request::Lookup { parent, ref name } => Watched::Lookup(Entry::new(parent, name)),
            Request::Create { parent, ref name, .. }
            | Request::MakeNode { parent, ref name, .. }
            | Request::Link { parent, ref name, .. } => {
                self.parents.on_directory_used(parent);
                Watched::Create(Entry::new(parent, name))
            }
            Request::Rename {
                from_parent, ref from_name, to_parent, ref to_name, mode, ..
            } => {
                self.parents.on_directory_used(from_parent);
                self.parents.on_directory_used(to_parent);
                let from = Entry::new(from_parent, from_name);
                Watched::Rename { from, to: Entry::new(to_parent, to_name), mode }
            }
            Request::Unlink { parent: ino, .. }
            | Request::RemoveDirectory { parent: ino, .. }
            | Request::OpenDirectory { ino } => return self.parents.on_directory_used(ino),
            Request::Open { ino, mode } if !mode.write && !mode.truncate => {
                if self.visitors.remove(&thread) == Some(ino) {
                    return;
                }
                Watched::ReadOnlyOpen(ino)
            }
            Request::Sync { ino, handle, directory } => {
                Watched::Sync { ino, handle, is_directory: directory }
            }
            Request::Write { ino, handle, sync: true, .. } => {
                Watched::Sync { ino, handle: Some(handle), is_directory: false }
            }
            _ => return,
        };

        self.requests.insert(token, watched);
    }

    /// Called when a thread of the mount looks up an open file; see `fuse/own_mount.rs`.
    pub(super) fn on_visit(&mut self, thread: u32, ino: InodeId) {
        if self.errors.has(Mark::Use(ino)) {
            self.visitors.insert(thread, ino);
        }
    }

    /// A directory to trace before the request starts, if that is a create, link or rename.
    pub(super) fn untraced_before(&self, token: Token) -> Option<InodeId> {
        let directory = self.errors.next_untraced()?;
        let watched = self.requests.get(&token)?;
        matches!(watched, Watched::Create(_) | Watched::Rename { .. }).then_some(directory)
    }

    /// Fails if the request is a create, link or rename that has to report a loss.
    pub(super) fn admit(
        &mut self,
        token: Token,
        request: &Request,
        handles: &mut Handles,
    ) -> Result<(), Status> {
        if !self.errors.has_ever_lost() {
            return Ok(());
        }
        let watched = self.requests.get(&token).copied();
        let error = watched.and_then(|watched| self.report_change(watched));

        // Another program may have taken the directory's error.
        let published = match (request, watched) {
            (&Request::Link { ino, .. }, _) => [Some(ino), None],
            (_, Some(Watched::Rename { from, to, mode })) => {
                let exchanged = self.parents.inode_at(to).filter(|_| mode == RenameMode::Exchange);
                [self.parents.inode_at(from), exchanged]
            }
            _ => [None; 2],
        };
        let incomplete =
            published.into_iter().flatten().filter(|ino| handles.take_incomplete(*ino));
        error.or((incomplete.count() > 0).then_some(Status::SessionGone)).map_or(Ok(()), Err)
    }

    /// Learns from a reply, or replaces it with the error that its request has to report. Returns
    /// the handle of a replaced reply, which the kernel will never release.
    pub(crate) fn on_reply(
        &mut self,
        token: Token,
        reply: &mut Reply,
        handles: &Handles,
    ) -> Option<Handle> {
        match (self.requests.remove(&token)?, &*reply) {
            (Watched::Sync { ino, handle, is_directory }, _) => {
                *reply = Reply::Error(self.report_sync(ino, handle, is_directory, handles)?);
            }
            // Only now, because the open may be the call that discovers the loss of the session.
            (Watched::ReadOnlyOpen(ino), &Reply::Opened(handle)) => {
                *reply = Reply::Error(self.report_open(ino)?);
                return Some(handle);
            }
            // It was in flight during the loss, so it is the one that reports it.
            (watched, Reply::Error(Status::SessionGone | Status::RightLost | Status::Damaged)) => {
                self.report_change(watched);
            }
            (Watched::Lookup(entry), Reply::Entry(found)) => self.on_found(entry, found),
            (Watched::Create(entry), Reply::Entry(found) | Reply::Created(_, found)) => {
                if found.kind == FileKind::Directory {
                    self.errors.exempt(found.ino, true);
                } else if found.links > 1 {
                    self.carry_error(Link { ino: found.ino, entry, is_directory: false }, None);
                }
                self.on_found(entry, found);
            }
            (Watched::Rename { from, to, mode }, Reply::Done) => {
                let moved = self.parents.take(from);
                if mode == RenameMode::Exchange
                    && let Some(exchanged) = self.parents.take(to)
                {
                    self.on_moved(exchanged, from);
                }
                self.on_moved(moved?, to);
            }
            _ => {}
        }
        None
    }

    pub(crate) fn on_found(&mut self, entry: Entry, found: &Attributes) {
        // Another mount may have moved it. A file could instead be back where a lost rename began.
        if found.kind == FileKind::Directory && self.parents.named_link(found.ino).is_some() {
            self.carry_error(Link { ino: found.ino, entry, is_directory: true }, None);
        }

        let is_new = self.parents.on_found(entry, found);
        if is_new {
            self.relinked.push(found.ino);
        }
    }

    /// Continues a directory fsync after its flush of the whole mount.
    pub(super) fn on_flushed(&self, calls: &mut CallQueue, token: Token, error: Option<Status>) {
        match error {
            // The flush has committed everything else, and the marks say who has lost something.
            None | Some(Status::RightLost | Status::Damaged) => self.trace_next(calls, token),
            Some(status) => calls.reply(token, Reply::Error(status)),
        }
    }

    /// Continues a trace with the attributes of a directory that contains a loss.
    pub(super) fn on_traced(
        &mut self,
        directory: InodeId,
        result: Result<dfs_client::Reply, Status>,
    ) -> Result<(), Status> {
        let parent = match result {
            Ok(dfs_client::Reply::Query(
                QueryReply::Attributes(found) | QueryReply::Incomplete(found),
            )) if found.links > 0 => found.parent,
            // It was removed, or its creation was lost, which has marked its parent.
            Ok(_) | Err(Status::NotFound | Status::Stale) => ROOT,
            Err(status) => return Err(status),
        };

        let Some(status) = self.errors.take(Mark::Ancestors(directory)) else { return Ok(()) };
        self.errors.mark(Mark::Sync(directory), status);
        if parent == ROOT || parent == directory {
            self.errors.mark(Mark::Sync(ROOT), status);
        } else {
            self.errors.mark(Mark::Ancestors(parent), status);
            let affects_use =
                self.errors.has(Mark::Use(directory)) || self.reported_early.contains(&directory);
            if affects_use && !self.reported_early.contains(&parent) {
                self.mark_use(parent, status);
            }
        }

        if self.errors.next_untraced().is_none() {
            self.reported_early.clear();
        }
        Ok(())
    }

    /// Replies to a directory fsync once all marks are in place.
    pub(super) fn trace_next(&self, calls: &mut CallQueue, token: Token) {
        let Some(directory) = self.errors.next_untraced() else {
            return calls.reply(token, Reply::Done);
        };

        let query = Query::Attributes { ino: directory };
        calls.call(Continuation::TraceLoss { token, directory }, Call::Query(query));
    }

    fn on_moved(&mut self, old: Link, entry: Entry) {
        let link = Link { entry, ..old };
        self.carry_error(link, Some(old));
        self.parents.insert(link);
        self.relinked.push(link.ino);
    }

    /// Extends an inode's pending fsync error to the directories that a new link puts above it.
    fn carry_error(&mut self, new: Link, replaced: Option<Link>) {
        let Some(status) = self.errors.sync_error(new.ino, new.is_directory) else { return };

        let old_links = self.parents.links_of(new.ino).chain(replaced);
        let old_paths = old_links.flat_map(|link| self.parents.path_to_root(link.entry.directory));
        let marked_before = BTreeSet::from_iter(old_paths);
        let above = self.parents.path_to_root(new.entry.directory);
        self.errors.carry(new.ino, status, above.difference(&marked_before).copied().collect());
    }

    /// Takes the errors of all directories that a create, link or rename changes or moves.
    fn report_change(&mut self, request: Watched) -> Option<Status> {
        let moved =
            |entry| self.parents.inode_at(entry).filter(|it| self.parents.is_directory(*it));
        let directories = match request {
            Watched::Create(entry) => [Some(entry.directory), None, None, None],
            Watched::Rename { from, to, mode } => {
                let exchanged = moved(to).filter(|_| mode == RenameMode::Exchange);
                [Some(from.directory), Some(to.directory), moved(from), exchanged]
            }
            _ => return None,
        };

        let mut error = None;
        for directory in directories.into_iter().flatten() {
            if self.errors.next_untraced().is_some() {
                self.reported_early.insert(directory);
            }
            if let Some(status) = self.errors.take(Mark::Use(directory)) {
                tracing::warn!(
                    ino = directory.0,
                    "failing a create or rename once, because changes were lost below a directory; \
                     locate it with `find -inum`"
                );
                error = Some(status);
            }
        }
        error
    }

    /// Takes the error for a read-only open.
    fn report_open(&mut self, ino: InodeId) -> Option<Status> {
        let status = self.errors.take(Mark::Use(ino))?;
        self.visitors.retain(|_, visited| *visited != ino);
        tracing::warn!(
            ino = ino.0,
            "failing an open once, because changes to the file were lost; locate it with \
             `find -inum`"
        );
        Some(status)
    }

    /// Takes the error for an fsync.
    fn report_sync(
        &mut self,
        ino: InodeId,
        handle: Option<Handle>,
        is_directory: bool,
        handles: &Handles,
    ) -> Option<Status> {
        let error = self.errors.take_sync_error(ino, is_directory);
        if let Some(status) = error {
            tracing::debug!(%ino, %status, "an fsync reports a loss");
            for open in handles.of_inode(ino) {
                self.errors.mark_handle(open, status);
            }
        }
        // Otherwise, a loss in an unknown directory would affect new ones for the mount's lifetime.
        if ino == ROOT {
            self.errors.narrow_to(self.parents.directories());
        }

        let own_error = handle.and_then(|handle| self.errors.take_handle(handle));
        error.or(own_error)
    }
}
