//! Batches the entries that `dfs put` creates, builds them in a hidden staging directory, and
//! publishes them by renaming them into place.
//!
//! Each file therefore appears atomically, and an interrupted copy can be resumed. Entries in a
//! directory that is still staged need no rename of their own.

use std::collections::HashSet;
use std::io;

use bytes::Bytes;
use dfs_client::{Call, Client, Walk};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::{Op, RenameMode};

use super::builder::{LinkId, NewEntry, OnRefusal, TreeBuilder, cannot_create, is_refusal};
use super::metadata::EntryMetadata;
use super::staging::{self, PUT_PREFIX, StagingDir};
use super::write;
use crate::failure::Failure;
use crate::pipelined::{CtrlC, pipelined};

/// A batch is created when it reaches either of these limits.
const BATCH_ENTRIES: usize = 512;
const BATCH_BYTES: u64 = 32 << 20;
/// Staged entries are published when they reach either of these limits.
const STAGED_ENTRIES: usize = 4096;
const STAGED_BYTES: u64 = 256 << 20;

/// A cluster directory that receives new entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Parent {
    pub ino: InodeId,
    /// The value of [`StagedWriter::round`] when the directory was created, or 0 if it already
    /// existed. A directory created in the current round is still staged.
    round: u64,
}

impl Parent {
    /// Refers to a directory that existed before this copy.
    pub(crate) fn preexisting(ino: InodeId) -> Self {
        Parent { ino, round: 0 }
    }

    pub(crate) fn is_preexisting(&self) -> bool {
        self.round == 0
    }
}

/// The data of a new file, as pairs of offset and bytes.
pub(crate) type Content<'c> = Box<dyn Iterator<Item = io::Result<(u64, Bytes)>> + 'c>;

/// The outcome of creating an entry.
pub(crate) enum Created {
    Directory(Parent),
    /// A non-directory was created.
    NonDirectory,
    /// The entry was not created; see [`TreeBuilder::errors`].
    Failed,
}

/// An entry to create, at its final location.
pub(crate) struct EntrySpec {
    pub parent: Parent,
    pub name: Name,
    /// The final path, for messages.
    pub display_path: String,
    pub metadata: EntryMetadata,
    /// Equal for all hard links to one file.
    pub link: Option<LinkId>,
    /// Whether a directory replaces a non-directory or vice versa. See
    /// [`StagedWriter::publish_type_changes`].
    pub changes_type: bool,
}

/// A pending rename from the staging directory to the destination.
pub(crate) struct Move {
    from: (InodeId, Name),
    pub to: (InodeId, Name),
    pub display_path: String,
    changes_type: bool,
}

impl Move {
    pub(crate) fn call(&self, mode: RenameMode) -> Call {
        write::rename(self.from.0, self.from.1.clone(), self.to.0, self.to.1.clone(), mode)
    }
}

/// The number and total size of the non-directories that [`StagedWriter::discard`] removed.
#[derive(Default)]
pub(crate) struct Discarded {
    pub files: u64,
    pub bytes: u64,
}

/// Collects entries into batches, stages them, and publishes them in rounds.
pub(crate) struct StagedWriter<'a> {
    client: &'a Client,
    pub builder: TreeBuilder<'a>,
    /// Created on first use.
    staging_dir: Option<StagingDir<'a>>,
    batch: Vec<NewEntry>,
    contents: Vec<Content<'a>>,
    bytes: u64,
    /// The current round, counted from 1. Each call to [`StagedWriter::publish`] starts a new one.
    round: u64,
    staged_entries: usize,
    staged_bytes: u64,
    moves: Vec<Move>,
    discarded_directories: HashSet<InodeId>,
    next_name: u64,
    /// The most recent destination directory, and the directory where its entries are staged.
    last_parent: Option<(InodeId, InodeId)>,
}

impl<'a> StagedWriter<'a> {
    /// Creates a writer that skips refused entries. See [`OnRefusal::Continue`] for `no_space_max`.
    pub(crate) fn new(client: &'a Client, no_space_max: usize) -> Self {
        let mut builder = TreeBuilder::new(client);
        builder.on_refusal = OnRefusal::Continue { no_space_max };
        StagedWriter {
            client,
            builder,
            staging_dir: None,
            batch: Vec::new(),
            contents: Vec::new(),
            bytes: 0,
            round: 1,
            staged_entries: 0,
            staged_bytes: 0,
            moves: Vec::new(),
            discarded_directories: HashSet::new(),
            next_name: 0,
            last_parent: None,
        }
    }

    /// Whether a batch of this size should be flushed.
    pub(crate) fn is_batch_full(entries: usize, bytes: u64) -> bool {
        entries >= BATCH_ENTRIES || bytes >= BATCH_BYTES
    }

    /// Whether it is time to call [`StagedWriter::stage`].
    pub(crate) fn is_full(&self) -> bool {
        Self::is_batch_full(self.batch.len(), self.bytes)
    }

    /// Whether it is time to call [`StagedWriter::publish`].
    pub(crate) fn is_round_full(&self) -> bool {
        self.staged_entries >= STAGED_ENTRIES || self.staged_bytes >= STAGED_BYTES
    }

    /// Whether the directory was created since the last [`StagedWriter::publish`].
    pub(crate) fn is_staged(&self, directory: Parent) -> bool {
        directory.round == self.round
    }

    /// Adds an entry to the current batch.
    pub(crate) fn add(&mut self, spec: EntrySpec, content: Content<'a>) -> Result<(), Failure> {
        let new = self.redirect(spec)?;
        self.bytes += new.metadata.size;
        self.batch.push(new);
        self.contents.push(content);
        Ok(())
    }

    /// Creates a directory immediately, so that entries can be added to it. Returns `None` if the
    /// cluster refuses; see [`TreeBuilder::errors`].
    pub(crate) fn make_directory(&mut self, spec: EntrySpec) -> Result<Option<Parent>, Failure> {
        let mut new = [self.redirect(spec)?];
        self.builder.create_batch(&mut new, |_| std::iter::empty())?;
        self.cancel_failed_moves(&new);
        Ok(new[0].ino.map(|ino| Parent { ino, round: self.round }))
    }

    /// Redirects an entry to the staging directory, unless its parent is still staged.
    fn redirect(&mut self, spec: EntrySpec) -> Result<NewEntry, Failure> {
        let EntrySpec { parent, name, display_path, metadata, link, changes_type } = spec;
        let mut new =
            NewEntry { parent: parent.ino, name, display_path, metadata, link, ino: None };
        if !self.is_staged(parent) {
            let from = self.next_name(parent.ino)?;
            let to = (parent.ino, new.name);
            let display_path = new.display_path.clone();
            self.moves.push(Move { from: from.clone(), to, display_path, changes_type });
            (new.parent, new.name) = from;
        }
        Ok(new)
    }

    /// Returns the staging directory and a temporary name for an entry destined for `parent`.
    fn next_name(&mut self, parent: InodeId) -> Result<(InodeId, Name), Failure> {
        let failed = |status| Failure::status("cannot create a staging directory", status);
        self.next_name += 1;
        let name = Name::new(self.next_name.to_string()).map_err(failed)?;
        if let Some((_, directory)) = self.last_parent.filter(|(last, _)| *last == parent) {
            return Ok((directory, name));
        }
        let staging_dir = match &mut self.staging_dir {
            Some(staging_dir) => staging_dir,
            none => {
                staging::remove_abandoned(self.client, PUT_PREFIX.as_bytes()).map_err(failed)?;
                none.insert(StagingDir::create_unnamed(self.client).map_err(failed)?)
            }
        };
        let replicas = write::replicas_of(self.client, parent).map_err(failed)?;
        let directory = staging_dir.directory_for(replicas).map_err(failed)?;
        self.last_parent = Some((parent, directory));
        Ok((directory, name))
    }

    /// Creates the current batch and returns the outcome for each entry, in order. `on_bytes` is
    /// called with the length of each read.
    pub(crate) fn stage(&mut self, mut on_bytes: impl FnMut(u64)) -> Result<Vec<Created>, Failure> {
        let mut batch = std::mem::take(&mut self.batch);
        let contents = std::mem::take(&mut self.contents);
        self.builder.create_batch(&mut batch, |files| {
            let mut files = files.into_iter().peekable();
            let contents = contents.into_iter().enumerate();
            let contents = contents.filter(move |(index, _)| files.next_if_eq(index).is_some());
            let pieces =
                contents.flat_map(|(index, content)| content.map(move |piece| (index, piece)));
            pieces.map(|(index, piece)| {
                on_bytes(piece.as_ref().map_or(0, |(_, bytes)| bytes.len() as u64));
                (index, piece.map_err(|error| error.to_string()))
            })
        })?;
        let outcomes = batch.iter().map(|new| match new.ino {
            Some(ino) if new.metadata.is_directory() => {
                Created::Directory(Parent { ino, round: self.round })
            }
            Some(_) => Created::NonDirectory,
            None => Created::Failed,
        });
        let outcomes = outcomes.collect();
        self.cancel_failed_moves(&batch);
        self.staged_entries += batch.len();
        self.staged_bytes += std::mem::take(&mut self.bytes);
        Ok(outcomes)
    }

    fn cancel_failed_moves(&mut self, batch: &[NewEntry]) {
        for failed in batch.iter().filter(|new| new.ino.is_none()) {
            self.moves
                .retain(|rename| (rename.from.0, &rename.from.1) != (failed.parent, &failed.name));
        }
    }

    /// Renames the staged entries into place, except those that wait for
    /// [`StagedWriter::publish_type_changes`]. Returns the renames that failed, which the caller
    /// must retry or pass to [`StagedWriter::discard`].
    pub(crate) fn publish(&mut self) -> Vec<(Move, Status)> {
        let moves = std::mem::take(&mut self.moves).into_iter();
        let (deferred, moves) = moves.partition(|rename| rename.changes_type);
        self.moves = deferred;
        self.round += 1;
        self.staged_entries = 0;
        self.staged_bytes = 0;
        self.run_moves(moves, RenameMode::Replace)
    }

    /// Publishes the entries that turn a file into a directory or vice versa; call it once they are
    /// complete. The old entries are swapped into the staging directory and removed with it.
    pub(crate) fn publish_type_changes(&mut self) -> Vec<(Move, Status)> {
        let moves = std::mem::take(&mut self.moves);
        self.run_moves(moves, RenameMode::Exchange)
    }

    /// Runs the renames and returns those that failed. Stops at the first error that is not
    /// specific to one entry (see [`is_refusal`]).
    fn run_moves(&self, moves: Vec<Move>, mode: RenameMode) -> Vec<(Move, Status)> {
        let calls = moves.into_iter().map(|rename| {
            let call = rename.call(mode);
            (rename, 0, call)
        });
        let mut failed = Vec::new();
        for (rename, reply) in pipelined(self.client, CtrlC::Cancels, calls) {
            let Err(status) = reply else { continue };
            failed.push((rename, status));
            if !is_refusal(status) {
                break;
            }
        }
        failed
    }

    /// Adds the failed renames to [`TreeBuilder::errors`], and removes their entries. Staged data
    /// does not count against the destination's quota, so it could otherwise fill the cluster.
    pub(crate) fn discard(&mut self, failed: &[(Move, Status)]) -> Result<Discarded, Failure> {
        let mut discarded = Discarded::default();
        let mut files = HashSet::new();
        for (Move { from, to, display_path, .. }, status) in failed {
            self.builder.tolerate(display_path, *status)?;
            let mut what = "";
            let mut entries = 0;
            let removed = remove_staged(self.client, from.clone(), |entry| {
                entries += 1;
                if entry.kind == FileKind::Directory {
                    what = " and its contents";
                    self.discarded_directories.insert(entry.ino);
                } else {
                    files.insert(entry.ino);
                    discarded.files += 1;
                    discarded.bytes += if entry.kind == FileKind::File { entry.size } else { 0 };
                }
            });
            removed.map_err(cannot_create(display_path))?;
            self.builder.diagnose_quota(*status, to.0, entries);
            let reason = match status {
                Status::NotEmpty => "a non-empty directory has this name".to_string(),
                status => status.to_string(),
            };
            self.builder.errors.push(format!("{display_path}{what}: {reason}"));
        }
        if !failed.is_empty() {
            self.builder.links.retain(|_, ino| !files.contains(ino));
            self.builder.directories.retain(|new| !self.discarded_directories.contains(&new.ino));
        }
        Ok(discarded)
    }

    /// Whether [`StagedWriter::discard`] removed this directory.
    pub(crate) fn is_discarded(&self, directory: InodeId) -> bool {
        self.discarded_directories.contains(&directory)
    }

    /// Removes the staging directory, including anything unpublished.
    pub(crate) fn clean_up(&self) -> Result<(), Status> {
        self.staging_dir.as_ref().map_or(Ok(()), StagingDir::clean_up)
    }
}

/// Removes an entry recursively, after calling `visit` for it and each descendant.
fn remove_staged(
    client: &Client,
    (parent, name): (InodeId, Name),
    mut visit: impl FnMut(Attributes),
) -> Result<(), Status> {
    let found = dfs_client::blocking::queries::lookup(client, parent, &name)?;
    visit(found);
    if found.kind != FileKind::Directory {
        return client.call(Call::Op(Op::Unlink { parent, name })).map(drop);
    }
    for next in Walk::new(client, found.ino) {
        visit(next?.entry.attributes);
    }
    write::remove_all(client, parent, name, found.ino)
}
