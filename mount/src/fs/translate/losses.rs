//! Decides which requests report a *loss*: changes that were acknowledged but never committed.
//!
//! A loss marks its inode and every directory above it, and each mark fails one fsync. As with
//! Linux's `errseq_t`, the inode's other open descriptors then get the error too. A program thus
//! cannot consume the error of another that works elsewhere.
//!
//! Many programs never sync, so a loss also fails the next new entry in its own directory. That
//! keeps a job from publishing an incomplete result.

use std::collections::BTreeSet;

use dfs_client::Call;
use dfs_proto::internal::IdMap;
use dfs_proto::level::Needs;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, ROOT};
use dfs_proto::wire::namespace::{Query, QueryReply, RenameMode};

use super::calls::{Calls, Continuation};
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
    Sync { ino: InodeId, handle: Option<Handle>, is_directory: bool },
}

#[derive(Debug, Default)]
pub(crate) struct Losses {
    pub errors: PendingErrors,
    pub parents: Parents,
    /// The inodes that have got new links, which the ledger may need.
    pub relinked: Vec<InodeId>,
    requests: IdMap<Token, Watched>,
}

impl Losses {
    /// Records the loss of a change to the inode's data, attributes or entries.
    pub fn record(&mut self, ino: InodeId, status: Status) {
        self.errors.mark(Mark::Sync(ino), status);
        self.record_in_directories(ino, status);
    }

    /// Like [`Self::record`], for a file whose own fsync Linux will fail.
    pub fn record_in_directories(&mut self, ino: InodeId, status: Status) {
        let mut directories = BTreeSet::new();
        if self.parents.is_directory(ino) {
            directories.insert(ino);
        } else {
            directories.extend(self.parents.links_of(ino).map(|link| link.entry.directory));
        }

        let has_unknown = directories.remove(&UNKNOWN);
        if has_unknown || directories.is_empty() {
            tracing::debug!(%ino, "a loss is in an unknown directory");
            self.errors.mark_all_directories(status);
        }
        for directory in directories {
            self.mark_upward(directory, status);
            // A program that has run out of space must be able to continue once it has freed some.
            if status.errno() == libc::EIO {
                self.errors.mark(Mark::NewEntry(directory), status);
            }
        }
    }

    /// Fails if the request must not start.
    pub fn on_request(&mut self, token: Token, request: &Request) -> Result<(), Status> {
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
            | Request::OpenDirectory { ino } => {
                self.parents.on_directory_used(ino);
                return Ok(());
            }
            Request::Sync { ino, handle, directory } => {
                Watched::Sync { ino, handle, is_directory: directory }
            }
            Request::Write { ino, handle, sync: true, .. } => {
                Watched::Sync { ino, handle: Some(handle), is_directory: false }
            }
            _ => return Ok(()),
        };

        if let Some(status) = self.take_refusal(watched) {
            tracing::warn!(?watched, "failing a create or rename once, because changes were lost");
            return Err(status);
        }
        self.requests.insert(token, watched);
        Ok(())
    }

    /// Learns from a reply, or replaces it with the error that its request has to report.
    pub fn on_reply(&mut self, token: Token, reply: &mut Reply, handles: &Handles) {
        let Some(watched) = self.requests.remove(&token) else { return };

        match (watched, &*reply) {
            (Watched::Sync { ino, handle, is_directory }, _) => {
                if let Some(status) = self.report(ino, handle, is_directory, handles) {
                    *reply = Reply::Error(status);
                }
            }
            (Watched::Lookup(entry), Reply::Entry(found)) => self.on_found(entry, found),
            (Watched::Create(entry), Reply::Entry(found) | Reply::Created(_, found)) => {
                self.on_found(entry, found);
                if found.kind == FileKind::Directory {
                    self.errors.exempt(found.ino, true);
                } else if found.links > 1 {
                    self.carry_error(Link { ino: found.ino, entry, is_directory: false });
                }
            }
            (Watched::Rename { from, to, mode }, Reply::Done) => {
                let moved = self.parents.take(from);
                if mode == RenameMode::Exchange
                    && let Some(exchanged) = self.parents.take(to)
                {
                    self.on_moved(exchanged, from);
                }
                if let Some(moved) = moved {
                    self.on_moved(moved, to);
                }
            }
            // The request was in flight during the loss, so it is the one that reports it.
            (_, Reply::Error(Status::SessionGone)) => _ = self.take_refusal(watched),
            _ => {}
        }
    }

    pub fn on_found(&mut self, entry: Entry, found: &Attributes) {
        let is_new = self.parents.on_found(entry, found);
        if is_new {
            self.relinked.push(found.ino);
        }
    }

    /// Continues a directory fsync after its flush of the whole mount.
    pub(super) fn on_flushed(&self, calls: &mut Calls, token: Token, error: Option<Status>) {
        match error {
            // The flush has committed everything else, and the marks say who has lost something.
            None | Some(Status::RightLost | Status::Damaged) => self.trace_next(calls, token),
            Some(status) => calls.reply(token, Reply::Error(status)),
        }
    }

    /// Continues a directory fsync with the attributes of a directory that contains a loss.
    pub(super) fn on_traced(
        &mut self,
        calls: &mut Calls,
        token: Token,
        directory: InodeId,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let parent = match result {
            Ok(dfs_client::Reply::Query(
                QueryReply::Attributes(found) | QueryReply::Incomplete(Needs(found)),
            )) if found.links > 0 => found.parent,
            // It was removed, or its creation was lost, which has marked its parent.
            Ok(_) | Err(Status::NotFound | Status::Stale) => ROOT,
            Err(status) => return calls.reply(token, Reply::Error(status)),
        };

        if let Some(status) = self.errors.take(Mark::Ancestors(directory)) {
            self.errors.mark(Mark::Sync(directory), status);
            if parent == ROOT || parent == directory {
                self.errors.mark(Mark::Sync(ROOT), status);
            } else {
                self.errors.mark(Mark::Ancestors(parent), status);
            }
        }
        self.trace_next(calls, token);
    }

    /// Replies to a directory fsync once all marks are in place.
    fn trace_next(&self, calls: &mut Calls, token: Token) {
        let Some(directory) = self.errors.next_untraced() else {
            return calls.reply(token, Reply::Done);
        };

        let query = Query::Attributes { ino: directory };
        calls.call(Continuation::TraceLoss { token, directory }, Call::Query(query));
    }

    /// Marks the directory, and those above it as far as this mount knows them.
    fn mark_upward(&mut self, mut directory: InodeId, status: Status) {
        self.errors.mark(Mark::Ancestors(directory), status);
        self.errors.mark(Mark::Sync(ROOT), status);

        // Outdated links can form a cycle.
        let mut visited = BTreeSet::new();
        while visited.insert(directory) {
            self.errors.mark(Mark::Sync(directory), status);
            let link = self.parents.links_of(directory).next();
            directory = link.map_or(ROOT, |link| link.entry.directory);
        }
    }

    fn on_moved(&mut self, old: Link, entry: Entry) {
        let link = Link { entry, ..old };
        self.parents.insert(link);
        self.relinked.push(link.ino);
        if entry.directory != old.entry.directory {
            self.carry_error(link);
        }
    }

    /// Extends an inode's unreported loss to the directory of its new link.
    fn carry_error(&mut self, link: Link) {
        if let Some(status) = self.errors.sync_error(link.ino, link.is_directory) {
            self.mark_upward(link.entry.directory, status);
        }
    }

    fn take_refusal(&mut self, request: Watched) -> Option<Status> {
        let affected = match request {
            Watched::Create(entry) => [Some(entry.directory), None, None],
            // Renaming a directory publishes its files too.
            Watched::Rename { from, to, .. } => {
                [Some(from.directory), Some(to.directory), self.parents.inode_at(from)]
            }
            Watched::Lookup(_) | Watched::Sync { .. } => return None,
        };

        let mut refusal = None;
        for directory in affected.into_iter().flatten() {
            refusal = refusal.or(self.errors.take(Mark::NewEntry(directory)));
        }
        refusal
    }

    /// Takes the error for an fsync.
    fn report(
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
