//! Creates batches of files and directories in the cluster, for `dfs put` and `dfs restore`.
//!
//! A batch takes four pipelined phases: create the inodes, write the data, set the metadata, and
//! add the hard links.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use dfs_client::{Call, Client, Reply, WriteStream};
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, WriteAt};

use super::metadata::EntryMetadata;
use super::write;
use crate::failure::Failure;
use crate::pipelined::{CtrlC, in_bursts, pipelined};
use crate::shortage;

/// Identifies a source file, so that its hard links can be recreated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LinkId(pub u64);

/// A directory entry to create.
pub(crate) struct NewEntry {
    pub parent: InodeId,
    pub name: Name,
    /// The final path, for messages.
    pub display_path: String,
    pub metadata: EntryMetadata,
    /// Equal for all hard links to one file.
    pub link: Option<LinkId>,
    /// Set once the entry has been created.
    pub ino: Option<InodeId>,
}

/// A file's index in the batch, with either an offset and the data for it, or a read error.
pub(crate) type FilePiece = (usize, Result<(u64, Bytes), String>);

/// The end offset written in each file of a batch, and the indices of the files whose data could
/// not be copied.
pub(crate) type Written = (Vec<u64>, BTreeSet<usize>);

/// Metadata that has yet to be applied to an inode.
pub(crate) struct PendingMetadata {
    pub ino: InodeId,
    pub display_path: String,
    pub metadata: EntryMetadata,
}

/// What to do if the cluster refuses an entry, its data or an attribute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnRefusal {
    Abort,
    /// Add a message to [`TreeBuilder::errors`] and continue. Abort anyway once more than
    /// `no_space_max` entries have failed because the cluster is full: each of those failures takes
    /// seconds, as the write first waits for space.
    Continue {
        no_space_max: usize,
    },
}

/// Whether an error concerns one entry, so that other entries may still succeed.
pub(crate) fn is_refusal(status: Status) -> bool {
    use Status::*;
    let is_conflict = matches!(status, IsDirectory | NotDirectory | NotEmpty | OtherQuota);
    let is_invalid = matches!(status, InvalidArgument | NotSupported | NameTooLong | Range);
    let is_denied = matches!(status, NotPermitted | AccessDenied | ReadOnly);
    let is_too_large = matches!(status, FileTooLarge | TooLong | TooManyLinks | TooManyAttributes);
    is_conflict || is_invalid || is_denied || is_too_large || lacks_space(status)
}

fn lacks_space(status: Status) -> bool {
    matches!(status, Status::NoSpace | Status::Full | Status::QuotaExceeded)
}

/// Creates entries batch by batch, and tracks hard links and directories across batches.
pub(crate) struct TreeBuilder<'a> {
    client: &'a Client,
    /// The inode created for each group of hard links.
    pub links: HashMap<LinkId, InodeId>,
    /// Directories get their mode, mtime and ACLs last, once they are fully populated.
    pub directories: Vec<PendingMetadata>,
    /// An error message for each entry that could not be created.
    pub errors: Vec<String>,
    pub on_refusal: OnRefusal,
    /// The latest refusal that was due to a full cluster or quota.
    pub space_error: Option<Status>,
    /// Which resource ran out first. This is determined at once, because removing the incomplete
    /// files frees the resource again.
    pub shortage: Option<String>,
    /// The paths of the entries that failed because the cluster was full.
    without_space: BTreeSet<String>,
}

pub(crate) fn cannot_create(display_path: &str) -> impl Fn(Status) -> Failure {
    move |status| Failure::status(format!("cannot create {display_path}"), status)
}

impl<'a> TreeBuilder<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        TreeBuilder {
            client,
            links: HashMap::new(),
            directories: Vec::new(),
            errors: Vec::new(),
            on_refusal: OnRefusal::Abort,
            space_error: None,
            shortage: None,
            without_space: BTreeSet::new(),
        }
    }

    /// Creates a batch of entries. `content` receives the indices of the new regular files and
    /// yields their data in that order. A file whose data cannot be copied is removed again.
    pub(crate) fn create_batch<I: Iterator<Item = FilePiece>>(
        &mut self,
        entries: &mut [NewEntry],
        content: impl FnOnce(Vec<usize>) -> I,
    ) -> Result<(), Failure> {
        self.create_batch_with(entries, |this, entries, files| this.write(entries, content(files)))
    }

    /// Like [`Self::create_batch`], but `write` writes the data of the files at the given indices.
    pub(crate) fn create_batch_with(
        &mut self,
        entries: &mut [NewEntry],
        write: impl FnOnce(&mut Self, &[NewEntry], Vec<usize>) -> Result<Written, Failure>,
    ) -> Result<(), Failure> {
        let hard_links = self.create(entries)?;
        let files =
            entries.iter().enumerate().filter(|(_, new)| new.metadata.kind == NewKind::File);
        let files = files.filter_map(|(index, new)| new.ino.map(|_| index)).collect();
        let (ends, incomplete) = write(self, entries, files)?;
        let complete = entries.iter().enumerate().filter_map(|(index, new)| {
            let is_complete = !incomplete.contains(&index) && !new.metadata.is_directory();
            Some((
                new.ino.filter(|_| is_complete)?,
                &new.display_path[..],
                &new.metadata,
                ends[index],
            ))
        });
        self.set_metadata(complete)?;
        for index in incomplete {
            let NewEntry { parent, name, display_path, link, ino, .. } = &mut entries[index];
            // The file's other hard links fail too.
            link.map(|link| self.links.remove(&link));
            let unlink = Call::Op(Op::Unlink { parent: *parent, name: name.clone() });
            self.client.call(unlink).map_err(cannot_create(display_path))?;
            *ino = None;
        }
        self.link(entries, &hard_links)?;
        for NewEntry { ino, display_path, metadata, .. } in entries.iter() {
            if let Some(ino) = ino.filter(|_| metadata.is_directory()) {
                self.directories.push(PendingMetadata {
                    ino,
                    display_path: display_path.clone(),
                    metadata: metadata.clone(),
                });
            }
        }
        Ok(())
    }

    /// Handles an error on one entry. Returns `Ok` if `on_refusal` lets the command continue.
    pub(crate) fn tolerate(&mut self, display_path: &str, status: Status) -> Result<(), Failure> {
        if lacks_space(status) {
            self.space_error = Some(status);
        }
        if matches!(status, Status::NoSpace | Status::Full) {
            self.without_space.insert(display_path.to_string());
            self.shortage = self.shortage.take().or_else(|| shortage::in_cluster(self.client));
        }
        let continues = match self.on_refusal {
            OnRefusal::Abort => false,
            OnRefusal::Continue { no_space_max } => {
                is_refusal(status) && self.without_space.len() <= no_space_max
            }
        };
        continues.ok_or_else(|| self.failure(format!("cannot create {display_path}"), status))
    }

    /// Sets [`Self::shortage`] if a quota refused a change that adds `entries` to the directory.
    pub(crate) fn diagnose_quota(&mut self, status: Status, directory: InodeId, entries: u64) {
        if status == Status::QuotaExceeded && self.shortage.is_none() {
            self.shortage = shortage::in_quota(self.client, directory, entries);
        }
    }

    /// Like [`Failure::status`], but names the resource that ran out.
    pub(crate) fn failure(&self, what: String, status: Status) -> Failure {
        match self.shortage.as_deref().filter(|_| lacks_space(status)) {
            None => Failure::status(what, status),
            cause => Failure::explained(what, status, cause),
        }
    }

    /// Applies the deferred directory metadata.
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        let directories = std::mem::take(&mut self.directories);
        let all = directories
            .iter()
            .map(|directory| (directory.ino, &directory.display_path[..], &directory.metadata, 0));
        self.set_metadata(all)
    }

    /// Creates the inodes. Returns the indices of entries that are hard links to an existing inode.
    fn create(&mut self, entries: &mut [NewEntry]) -> Result<Vec<usize>, Failure> {
        let mut hard_links = Vec::new();
        let mut remaining: Vec<usize> = (0..entries.len()).collect();
        while !remaining.is_empty() {
            remaining = self.create_first_links(entries, &remaining, &mut hard_links)?;
        }
        Ok(hard_links)
    }

    /// Creates the entries at `indices`, but only the first of each group of hard links. Entries
    /// whose inode already exists are added to `hard_links`. Returns the rest of each group, which
    /// the caller passes in again once the outcome for the first entry is known.
    fn create_first_links(
        &mut self,
        entries: &mut [NewEntry],
        indices: &[usize],
        hard_links: &mut Vec<usize>,
    ) -> Result<Vec<usize>, Failure> {
        let mut waiting = Vec::new();
        let mut calls = Vec::new();
        let mut started = BTreeSet::new();
        for &index in indices {
            let new = &entries[index];
            if new.link.is_some_and(|link| self.links.contains_key(&link)) {
                hard_links.push(index);
                continue;
            }
            if new.link.is_some_and(|link| !started.insert(link)) {
                waiting.push(index);
                continue;
            }
            let EntryMetadata { kind, mode, owner, .. } = &new.metadata;
            // Keep a directory private until it is complete, with no setgid bit for children to
            // inherit.
            let mode = if new.metadata.is_directory() { 0o700 } else { *mode };
            let call = write::create(new.parent, new.name.clone(), kind.clone(), mode, *owner);
            calls.push((index, 0, call));
        }
        for (index, reply) in pipelined(self.client, CtrlC::Cancels, calls.into_iter()) {
            let new = &mut entries[index];
            match reply {
                Ok(Reply::Op(OpReply::Entry { attributes, .. })) => {
                    new.ino = Some(attributes.ino);
                    self.links.extend(new.link.map(|link| (link, attributes.ino)));
                }
                Ok(_) => return Err(cannot_create(&new.display_path)(Status::Malformed)),
                // A backup lists a name twice if the file was recreated during `dfs save`. Skip the
                // duplicate. If its file has another hard link, the next call creates the inode
                // under that name.
                Err(Status::Exists) => {}
                Err(status) => {
                    self.diagnose_quota(status, new.parent, 1);
                    self.tolerate(&new.display_path, status)?;
                    self.errors.push(format!("{} ({status})", new.display_path));
                    // The other hard links must fail too: in an archive, they come without data.
                    let link = new.link;
                    hard_links.extend(waiting.extract_if(.., |other| entries[*other].link == link));
                }
            }
        }
        Ok(waiting)
    }

    /// Writes the file data.
    fn write(
        &mut self,
        entries: &[NewEntry],
        content: impl Iterator<Item = FilePiece>,
    ) -> Result<Written, Failure> {
        let mut ends = vec![0; entries.len()];
        // The first read or write error of each file.
        let errors = RefCell::new(BTreeMap::new());
        let mut streams = Vec::from_iter(entries.iter().map(|_| WriteStream::default()));
        let calls = content.filter_map(|(index, piece)| {
            let ino = entries[index].ino.filter(|_| !errors.borrow().contains_key(&index))?;
            match piece {
                Ok((offset, bytes)) => {
                    let length = bytes.len();
                    ends[index] = ends[index].max(offset + length as u64);
                    let call = if length == 0 {
                        return None;
                    } else if length as u64 == entries[index].metadata.size {
                        // A single write needs no ordering, which takes time for each stream.
                        let at = WriteAt::Offset(offset);
                        Call::Write { ino, at, bytes, kill_privileges: false }
                    } else {
                        Call::WritePiece(streams[index].piece(ino, offset, bytes))
                    };
                    Some((index, length, call))
                }
                Err(why) => {
                    errors.borrow_mut().insert(index, why);
                    None
                }
            }
        });
        for (index, written) in pipelined(self.client, CtrlC::Cancels, in_bursts(calls)) {
            if let Err(status) = written {
                self.diagnose_quota(status, entries[index].parent, 0);
                self.tolerate(&entries[index].display_path, status)?;
                errors.borrow_mut().entry(index).or_insert_with(|| status.to_string());
            }
        }
        let errors = errors.into_inner();
        for (index, why) in &errors {
            self.errors.push(format!("{} ({why})", entries[*index].display_path));
        }
        Ok((ends, errors.into_keys().collect()))
    }

    /// Creates the remaining hard links.
    fn link(&mut self, entries: &mut [NewEntry], hard_links: &[usize]) -> Result<(), Failure> {
        let mut calls = Vec::new();
        for &index in hard_links {
            let NewEntry { parent, name, display_path, link, .. } = &entries[index];
            match link.and_then(|link| self.links.get(&link)) {
                Some(&ino) => {
                    let parent = *parent;
                    let name = name.clone();
                    calls.push(((index, ino), 0, Call::Op(Op::Link { ino, parent, name })));
                }
                None => self
                    .errors
                    .push(format!("{display_path} (hard link to a file that was not copied)")),
            }
        }
        for ((index, ino), linked) in pipelined(self.client, CtrlC::Cancels, calls.into_iter()) {
            let new = &mut entries[index];
            match linked {
                Ok(_) | Err(Status::Exists) => new.ino = Some(ino),
                Err(status) => {
                    self.diagnose_quota(status, new.parent, 1);
                    self.tolerate(&new.display_path, status)?;
                    self.errors.push(format!("{} ({status})", new.display_path));
                }
            }
        }
        Ok(())
    }

    /// Like the free function [`set_metadata`], but handles errors according to `on_refusal`.
    pub(crate) fn set_metadata<'t>(
        &mut self,
        inodes: impl Iterator<Item = (InodeId, &'t str, &'t EntryMetadata, u64)>,
    ) -> Result<(), Failure> {
        let mut changes = Vec::new();
        let mut xattrs = Vec::new();
        for (ino, display_path, metadata, end) in inodes {
            let size = (metadata.size > end).then_some(metadata.size);
            let (uid, gid) = metadata.owner;
            let call = write::set_attributes(ino, metadata.mode, uid, gid, metadata.mtime, size);
            changes.push(((display_path, &b"attributes"[..]), 0, call));
            for (name, value) in &metadata.xattrs {
                let call = write::set_xattr(ino, name.clone(), value.clone());
                xattrs.push(((display_path, name.as_bytes()), value.len(), call));
            }
        }
        for calls in [changes, xattrs] {
            for ((path, what), set) in pipelined(self.client, CtrlC::Cancels, calls.into_iter()) {
                if let Err(status) = set {
                    self.tolerate(path, status)?;
                    self.errors.push(format!("{} of {path}: {status}", what.escape_ascii()));
                }
            }
        }
        Ok(())
    }
}
