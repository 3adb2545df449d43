//! Decides which requests report a *loss*: changes that were acknowledged but never committed.
//!
//! A loss marks its inode and every directory above it, and each mark fails one fsync. As with
//! Linux's `errseq_t`, the inode's other open descriptors then get the error too. A program thus
//! cannot consume the error of another that works elsewhere.
//!
//! Many programs never sync; see `publication.rs` for those.

use std::cell::LazyCell;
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
use super::publication::{Admission, Publication};
use crate::fs::ledger::{Entry, Job, Link, Mark};
use crate::fs::requests::{Context, Handle, Reply, Request, Token};

/// A request whose reply shows where an inode is, or has to report a loss.
#[derive(Clone, Copy, Debug)]
enum Watched {
    Lookup(Entry),
    Create(Entry, Job),
    Remove(Entry),
    Rename { from: Entry, to: Entry, mode: RenameMode, job: Job },
    Sync { ino: InodeId, handle: Option<Handle>, is_directory: bool },
}

#[derive(Debug, Default)]
pub(crate) struct Losses {
    pub errors: PendingErrors,
    pub parents: Parents,
    pub publication: Publication,
    /// Returns the ID of a thread's process group, if the driver can see the thread.
    pub process_group_of: Option<fn(u32) -> Option<u32>>,
    /// The inodes that have got new links, which the ledger may need.
    pub relinked: Vec<InodeId>,
    requests: IdMap<Token, Watched>,
}

impl Losses {
    /// Records the loss of a change to the inode's data, attributes or entries.
    pub fn record(&mut self, ino: InodeId, status: Status) {
        self.record_among(ino, status, |_| false);
    }

    /// Like [`Self::record`], for a file whose own fsync Linux will fail.
    pub fn record_in_directories(&mut self, ino: InodeId, status: Status) {
        self.mark_directories(ino, status);
        if status.errno() == libc::EIO {
            self.publication.record(ino, |_| false, &self.parents, &mut self.errors);
        }
    }

    /// Like [`Self::record`], for an inode whose creation may be lost with those of `others`.
    pub fn record_among(&mut self, ino: InodeId, status: Status, others: impl Fn(InodeId) -> bool) {
        self.errors.mark(Mark::Sync(ino), status);
        self.mark_directories(ino, status);
        if status.errno() == libc::EIO {
            self.publication.record(ino, others, &self.parents, &mut self.errors);
        }
    }

    fn mark_directories(&mut self, ino: InodeId, status: Status) {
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

    pub(super) fn on_request(
        &mut self,
        token: Token,
        context: Context,
        request: &Request,
    ) -> Admission {
        // This takes a system call, which most requests do not need.
        let process_group_of = self.process_group_of;
        let job = LazyCell::new(|| {
            Job::new(process_group_of.and_then(|of| of(context.pid)), context.uid)
        });

        self.watch(token, || *job, request);
        self.publication.on_request(
            token,
            context.pid,
            || *job,
            request,
            &self.parents,
            &mut self.errors,
        )
    }

    /// Continues after [`Admission::Check`].
    pub(super) fn on_checked(
        &mut self,
        token: Token,
        result: Result<dfs_client::Reply, Status>,
    ) -> Admission {
        match linked_inode(result) {
            Ok(found) => {
                self.publication.on_checked(token, found.is_some(), &self.parents, &mut self.errors)
            }
            Err(status) => Admission::Refuse(status),
        }
    }

    fn watch(&mut self, token: Token, job: impl Fn() -> Job, request: &Request) {
        // These need no open by this process.
        if let Request::Write { ino, .. } | Request::SetAttributes { ino, .. } = *request
            && self.parents.writer(ino) == Job::UNKNOWN
        {
            self.parents.set_writer(ino, job());
        }

        let watched = match *request {
            Request::Lookup { parent, ref name } => Watched::Lookup(Entry::new(parent, name)),
            Request::Create { parent, ref name, .. }
            | Request::MakeNode { parent, ref name, .. }
            | Request::Link { parent, ref name, .. } => {
                self.parents.on_directory_used(parent);
                Watched::Create(Entry::new(parent, name), job())
            }
            Request::Rename {
                from_parent, ref from_name, to_parent, ref to_name, mode, ..
            } => {
                self.parents.on_directory_used(from_parent);
                self.parents.on_directory_used(to_parent);
                let from = Entry::new(from_parent, from_name);
                Watched::Rename { from, to: Entry::new(to_parent, to_name), mode, job: job() }
            }
            Request::Unlink { parent, ref name }
            | Request::RemoveDirectory { parent, ref name } => {
                self.parents.on_directory_used(parent);
                Watched::Remove(Entry::new(parent, name))
            }
            Request::OpenDirectory { ino } => return self.parents.on_directory_used(ino),
            Request::Open { ino, mode } if mode.write => {
                return self.parents.set_writer(ino, job());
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

    /// Learns from a reply, or replaces it with the error that its request has to report.
    pub fn on_reply(&mut self, token: Token, reply: &mut Reply, handles: &Handles) {
        let watched = self.requests.remove(&token);
        if let Some(Watched::Sync { ino, handle, is_directory }) = watched
            && let Some(status) = self.report(ino, handle, is_directory, handles)
        {
            *reply = Reply::Error(status);
        }
        self.publication.on_reply(token, reply, &self.parents, &mut self.errors);

        let Some(watched) = watched else { return };
        match (watched, &*reply) {
            (Watched::Lookup(entry), Reply::Entry(found)) => self.on_found(entry, found),
            (Watched::Create(entry, job), Reply::Entry(found) | Reply::Created(_, found)) => {
                self.on_found(entry, found);
                self.parents.set_writer(found.ino, job);
                if found.kind == FileKind::Directory {
                    self.errors.exempt(found.ino, true);
                } else if found.links > 1 {
                    self.carry_error(Link { ino: found.ino, entry, is_directory: false });
                }
            }
            (Watched::Rename { from, to, mode, job }, Reply::Done) => {
                let moved = self.parents.take(from);
                if mode == RenameMode::Exchange
                    && let Some(exchanged) = self.parents.take(to)
                {
                    self.on_moved(exchanged, from, job);
                }
                if let Some(moved) = moved {
                    self.on_moved(moved, to, job);
                }
            }
            (Watched::Remove(entry), Reply::Done) => self.parents.on_removed(entry),
            _ => {}
        }
    }

    pub fn on_found(&mut self, entry: Entry, found: &Attributes) {
        let is_new = self.parents.on_found(entry, found);
        if is_new {
            self.relinked.push(found.ino);
        }
        self.publication.on_found(entry, found, &self.parents, &mut self.errors);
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
        let parent = match linked_inode(result) {
            Ok(Some(found)) => found.parent,
            // It was removed, or its creation was lost, which has marked its parent.
            Ok(None) => ROOT,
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

    fn on_moved(&mut self, old: Link, entry: Entry, job: Job) {
        let link = Link { entry, ..old };
        self.parents.insert(link);
        self.parents.set_writer(link.ino, job);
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

/// The attributes that an inspection has found, unless the inode has no name.
fn linked_inode(result: Result<dfs_client::Reply, Status>) -> Result<Option<Attributes>, Status> {
    match result {
        Ok(dfs_client::Reply::Query(
            QueryReply::Attributes(found) | QueryReply::Incomplete(Needs(found)),
        )) if found.links > 0 => Ok(Some(found)),
        Ok(_) | Err(Status::NotFound | Status::Stale) => Ok(None),
        Err(status) => Err(status),
    }
}
