//! The directory tree that an archive is extracted into.
//!
//! Entries are *staged* (created in a hidden directory) in batches, and then *published* (renamed
//! into place). The result is the same as creating them one by one: if a member replaces a staged
//! entry or has one in its path, the staged entries are published first. Only staged entries and a
//! bounded cache are kept in memory. Everything else is looked up in the cluster.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use dfs_client::blocking::queries::lookup;
use dfs_client::{Call, Client};
use dfs_proto::posix::acl::Acl;
use dfs_proto::posix::xattr::DEFAULT_ACL;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name, Timestamp};
use dfs_proto::wire::namespace::{Op, RenameMode, SetAttributes, SetTime};

use super::permissions::{Caller, DirectoryAccess, has_acl};
use crate::commands::copy::report::Report;
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::pipelined::{CtrlC, pipelined};
use crate::tree::builder::{LinkId, PendingMetadata, cannot_create, is_refusal};
use crate::tree::metadata::EntryMetadata;
use crate::tree::read::{self, Details};
use crate::tree::staged_writer::{Content, Created, EntrySpec, Move, Parent, StagedWriter};

/// Memory limit of the lookup cache, and an entry's estimated size without name and link target.
const CACHE_BYTES_MAX: usize = 16 << 20;
const CACHE_ENTRY_BYTES: usize = 300;
/// Memory for the paths and metadata of unpublished entries.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// Memory for the buffered file data of one batch.
const BATCH_BYTES_MAX: u64 = 12 << 20;
/// Extraction stops if more members than this do not fit in the cluster.
const NO_SPACE_ENTRIES_MAX: usize = 100;
/// Maximum number of symbolic links in one path, as on Linux.
const SYMLINKS_MAX: usize = 40;

/// Why a member was not stored.
pub(crate) enum Error {
    /// Only this member failed; extraction continues.
    Member(String),
    Fatal(Failure),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Error::Fatal(failure)
    }
}

impl Error {
    fn status(display_path: &str, status: Status) -> Self {
        if is_refusal(status) {
            Error::Member(status.to_string())
        } else {
            Error::Fatal(cannot_create(display_path)(status))
        }
    }
}

#[derive(Clone)]
struct Directory {
    handle: Parent,
    access: DirectoryAccess,
}

#[derive(Clone)]
enum Entry {
    Directory(Directory),
    Symlink { ino: InodeId, target: Vec<u8> },
    Other(InodeId),
}

/// A parent directory and a name in it.
type Key = (InodeId, Name);

/// A resolved path, whose last component need not exist.
pub(crate) struct Place<'p> {
    parent: Directory,
    name: Name,
    display_path: &'p str,
}

impl Place<'_> {
    fn key(&self) -> Key {
        (self.parent.handle.ino, self.name.clone())
    }

    fn spec(&self, metadata: EntryMetadata, link: Option<LinkId>) -> EntrySpec {
        EntrySpec {
            parent: self.parent.handle,
            name: self.name.clone(),
            display_path: self.display_path.to_string(),
            metadata,
            link,
            changes_type: false,
        }
    }
}

/// What [`Target::resolve`] does about missing directories.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    Create,
    Fail,
}

struct StagedFile {
    link: LinkId,
    size: u64,
}

pub(crate) struct Target<'a> {
    client: &'a Client,
    caller: Caller,
    writer: StagedWriter<'a>,
    root: Directory,
    /// Lookup results, and all unpublished directories.
    cache: HashMap<Key, Entry>,
    cache_bytes: usize,
    /// The unpublished non-directories.
    staged: HashMap<Key, StagedFile>,
    /// The keys of `staged` that are in the writer's current batch, in order.
    batch: Vec<Key>,
    batch_bytes: u64,
    pending_bytes: usize,
    last_link: u64,
    /// Names whose latest member failed. A hard link must not get an older file of that name.
    failed: HashSet<Key>,
    /// Directories that the cluster refused. A later member must not recreate one implicitly,
    /// because it would lack its archived mode.
    refused_directories: HashSet<Key>,
    /// Directories whose ACLs came from the archive. Their members inherit nothing, because the
    /// archive has their ACLs too.
    with_archived_acl: HashSet<InodeId>,
    /// Set at the very end, because any later member may modify a directory.
    directory_times: Vec<(InodeId, Timestamp)>,
    progress: Progress,
    pub report: Report,
}

impl<'a> Target<'a> {
    pub(crate) fn new(
        client: &'a Client,
        caller: Caller,
        root: Attributes,
    ) -> Result<Self, Status> {
        Ok(Target {
            client,
            caller,
            writer: StagedWriter::new(client, NO_SPACE_ENTRIES_MAX),
            root: existing_directory(&read::details_of(client, root)?),
            cache: HashMap::new(),
            cache_bytes: 0,
            staged: HashMap::new(),
            batch: Vec::new(),
            batch_bytes: 0,
            pending_bytes: 0,
            last_link: 0,
            failed: HashSet::new(),
            refused_directories: HashSet::new(),
            with_archived_acl: HashSet::new(),
            directory_times: Vec::new(),
            progress: Progress::new(None),
            report: Report::new(false),
        })
    }

    /// Resolves all but the last component of a path. Follows symbolic links as long as they stay
    /// inside the target, like `RESOLVE_BENEATH` in openat2(2). Returns `None` for the empty path.
    pub(crate) fn resolve<'p>(
        &mut self,
        path: &[Name],
        missing: Missing,
        display_path: &'p str,
    ) -> Result<Option<Place<'p>>, Error> {
        let Some((last, ancestors)) = path.split_last() else { return Ok(None) };
        let failed = |reason: &str| Error::Member(reason.to_string());
        let escapes = || failed("a symbolic link in the path leads out of the target");
        // The components to visit, last one first.
        let mut remaining: Vec<_> =
            ancestors.iter().rev().map(|name| (name.as_bytes().to_vec(), missing)).collect();
        let mut current = self.root.clone();
        let mut parents = Vec::new();
        let mut symlinks = 0;
        while let Some((component, missing)) = remaining.pop() {
            let name = match &component[..] {
                b"" | b"." => continue,
                b".." => {
                    current = parents.pop().ok_or_else(escapes)?;
                    continue;
                }
                _ => Name::new(component).map_err(|status| Error::status(display_path, status))?,
            };
            let place = Place { parent: current.clone(), name, display_path };
            let child = match self.look_up(&place)? {
                Some(Entry::Directory(child)) => child,
                Some(Entry::Symlink { target, .. }) => {
                    symlinks += 1;
                    if symlinks > SYMLINKS_MAX {
                        return Err(failed("too many symbolic links in the path"));
                    }
                    if target.starts_with(b"/") {
                        return Err(escapes());
                    }
                    let components = target.rsplit(|&byte| byte == b'/');
                    remaining.extend(components.map(|name| (name.to_vec(), Missing::Fail)));
                    continue;
                }
                Some(Entry::Other(_)) => {
                    return Err(failed(&format!("{} is not a directory", place.name)));
                }
                None if missing == Missing::Create => self.create_directory(&place)?,
                None => return Err(failed(&format!("{} does not exist", place.name))),
            };
            parents.push(std::mem::replace(&mut current, child));
        }
        Ok(Some(Place { parent: current, name: last.clone(), display_path }))
    }

    fn look_up(&mut self, place: &Place) -> Result<Option<Entry>, Error> {
        let key = place.key();
        if self.staged.contains_key(&key) {
            self.publish()?;
        }
        self.check_parent(place)?;
        let cached = self.cache.get(&key);
        if cached.is_some() || self.writer.is_staged(place.parent.handle) {
            return Ok(cached.cloned());
        }
        let failed = |status| Error::status(place.display_path, status);
        let found = match lookup(self.client, key.0, &key.1) {
            Ok(found) => found,
            Err(Status::NotFound) => return Ok(None),
            Err(status) => return Err(failed(status)),
        };
        if !matches!(found.kind, FileKind::Directory | FileKind::Symlink) {
            return Ok(Some(Entry::Other(found.ino)));
        }
        let details = read::details_of(self.client, found).map_err(failed)?;
        let xattr_bytes: usize = details.xattrs.iter().map(|(_, value)| value.len()).sum();
        self.cache_bytes += details.target.len() + xattr_bytes;
        let entry = match found.kind {
            FileKind::Directory => Entry::Directory(existing_directory(&details)),
            _ => Entry::Symlink { ino: found.ino, target: details.target },
        };
        self.remember(key, entry.clone());
        Ok(Some(entry))
    }

    /// Fails if the cluster has refused to publish the parent directory since the path was
    /// resolved.
    fn check_parent(&self, place: &Place) -> Result<(), Error> {
        if self.writer.is_discarded(place.parent.handle.ino) {
            return Err(Error::Member("its directory could not be created".to_string()));
        }
        Ok(())
    }

    fn remember(&mut self, key: Key, entry: Entry) {
        self.cache_bytes += CACHE_ENTRY_BYTES + key.1.as_bytes().len();
        self.cache.insert(key, entry);
    }

    /// Returns the state of the parent that a new entry inherits from.
    fn inherited(&self, Place { parent, .. }: &Place) -> DirectoryAccess {
        let mut access = parent.access.clone();
        access.default_acl.take_if(|_| self.with_archived_acl.contains(&parent.handle.ino));
        access
    }

    /// Creates a directory as `mkdir` would.
    fn create_directory(&mut self, place: &Place) -> Result<Directory, Error> {
        let refused = || Error::Member(format!("directory {} could not be created", place.name));
        if self.refused_directories.contains(&place.key()) {
            return Err(refused());
        }
        let inherited = self.inherited(place);
        let access = self.caller.mkdir(&inherited);
        let DirectoryAccess { mode, owner, .. } = access;
        let mut metadata = EntryMetadata { mode, owner, ..EntryMetadata::default_directory() };
        self.caller.adjust_new(&mut metadata, &inherited);
        self.charge(place.display_path, &metadata);
        let Some(handle) = self.writer.make_directory(place.spec(metadata, None))? else {
            self.refused_directories.insert(place.key());
            return Err(refused());
        };
        let directory = Directory { handle, access };
        self.remember(place.key(), Entry::Directory(directory.clone()));
        Ok(directory)
    }

    /// Creates a directory, or updates the metadata of an existing one. Replaces a non-directory.
    /// Without a `place`, the directory is the target itself.
    pub(crate) fn add_directory(
        &mut self,
        place: Option<&Place>,
        display_path: &str,
        mut metadata: EntryMetadata,
    ) -> Result<(), Error> {
        let Directory { handle, access } = match place {
            None => self.root.clone(),
            Some(place) => match self.look_up(place)? {
                Some(Entry::Directory(existing)) => existing,
                Some(_) => {
                    // The batch may hold a hard link to the file that is about to be removed.
                    self.flush()?;
                    let (parent, name) = place.key();
                    let removed = self.client.call(Call::Op(Op::Unlink { parent, name }));
                    removed.map_err(|status| Error::status(display_path, status))?;
                    self.create_directory(place)?
                }
                None => self.create_directory(place)?,
            },
        };
        if !self.caller.may_change(&access) {
            let line = format!("the attributes of {display_path} (it belongs to another user)");
            self.report.skipped.push(line);
            return Ok(());
        }
        self.with_archived_acl.extend(has_acl(&metadata).then_some(handle.ino));
        match place.filter(|_| self.writer.is_staged(handle)) {
            Some(place) => self.caller.adjust_new(&mut metadata, &self.inherited(place)),
            None => self.caller.adjust_existing(&mut metadata, &access),
        }
        self.charge(display_path, &metadata);
        self.directory_times.push((handle.ino, metadata.mtime));
        let display_path = display_path.to_string();
        let pending = PendingMetadata { ino: handle.ino, display_path, metadata };
        self.writer.builder.directories.push(pending);
        Ok(())
    }

    /// Adds a non-directory, replacing anything but a non-empty directory. If `linked` is given,
    /// the new entry is a hard link to the file currently at `linked`.
    pub(crate) fn add_file(
        &mut self,
        place: &Place,
        mut metadata: EntryMetadata,
        linked: Option<&Place>,
        content: Content<'a>,
    ) -> Result<(), Error> {
        let key = place.key();
        let is_directory = matches!(self.cache.get(&key), Some(Entry::Directory(_)));
        if is_directory || self.staged.contains_key(&key) {
            self.publish()?;
        }
        self.check_parent(place)?;
        let link = match linked {
            Some(linked) => self.link_of(linked)?,
            None => self.new_link(),
        };
        self.caller.adjust_new(&mut metadata, &self.inherited(place));
        self.charge(place.display_path, &metadata);
        self.cache.remove(&key);
        self.failed.remove(&key);
        self.staged.insert(key.clone(), StagedFile { link, size: metadata.size });
        self.batch.push(key);
        self.batch_bytes += metadata.size;
        self.progress.add(1, 0);
        self.writer.add(place.spec(metadata, Some(link)), content)?;
        if is_directory {
            // Later members depend on whether the directory could be replaced.
            self.publish()?;
        }
        Ok(())
    }

    fn new_link(&mut self) -> LinkId {
        self.last_link += 1;
        LinkId(self.last_link)
    }

    /// Returns a hard link ID for the file at `place`, valid until the next [`Target::publish`].
    fn link_of(&mut self, place: &Place) -> Result<LinkId, Error> {
        let failed = |why| Error::Member(format!("hard link target {} {why}", place.display_path));
        let key = place.key();
        if self.failed.contains(&key) {
            return Err(failed("was not copied"));
        }
        if let Some(staged) = self.staged.get(&key) {
            return Ok(staged.link);
        }
        match self.look_up(place)? {
            Some(Entry::Symlink { ino, .. } | Entry::Other(ino)) => {
                let link = self.new_link();
                self.writer.builder.links.insert(link, ino);
                Ok(link)
            }
            Some(Entry::Directory(_)) => Err(failed("is a directory")),
            None => Err(failed("is not in the archive")),
        }
    }

    /// Records that the member for `place` was not stored.
    pub(crate) fn mark_failed(&mut self, place: &Place) {
        self.failed.insert(place.key());
    }

    fn charge(&mut self, display_path: &str, metadata: &EntryMetadata) {
        self.pending_bytes += size_of::<PendingMetadata>() + display_path.len();
        for xattr @ (name, value) in &metadata.xattrs {
            self.pending_bytes += size_of_val(xattr) + name.as_bytes().len() + value.len();
        }
    }

    /// Flushes, publishes and evicts as the limits require. Call this between members.
    pub(crate) fn enforce_limits(&mut self) -> Result<(), Failure> {
        if self.writer.is_full() || self.batch_bytes >= BATCH_BYTES_MAX {
            self.flush()?;
        }
        let is_cache_full = self.cache_bytes >= CACHE_BYTES_MAX;
        if is_cache_full || self.pending_bytes >= PENDING_BYTES_MAX || self.writer.is_round_full() {
            self.publish()?;
        }
        if is_cache_full {
            self.cache.clear();
            self.cache_bytes = 0;
        }
        Ok(())
    }

    /// Creates the current batch, which consumes the content of its files.
    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        self.batch_bytes = 0;
        let outcomes = self.writer.stage(|bytes| self.progress.add(0, bytes))?;
        for (key, outcome) in self.batch.drain(..).zip(outcomes) {
            if let Created::Failed = outcome {
                self.staged.remove(&key);
                self.failed.insert(key);
            }
        }
        self.report.failed.append(&mut self.writer.builder.errors);
        Ok(())
    }

    /// Moves all staged entries into place.
    pub(crate) fn publish(&mut self) -> Result<(), Failure> {
        self.flush()?;
        // Directories get their metadata before they become visible. Otherwise a killed run would
        // leave them accessible only to their owner, and the next run would not repair those that
        // have no archive member of their own.
        keep_last(&mut self.writer.builder.directories, |directory| directory.ino);
        self.writer.builder.finish()?;
        let mut refused = Vec::new();
        for (rename, status) in self.writer.publish() {
            let retried = match status {
                Status::IsDirectory => self.replace_directory(&rename),
                status => Err(status),
            };
            refused.extend(retried.err().map(|status| (rename, status)));
        }
        self.writer.discard(&refused)?;
        self.report.failed.append(&mut self.writer.builder.errors);
        for (Move { to, .. }, _) in refused {
            if self.staged.remove(&to).is_some() {
                self.failed.insert(to);
            } else {
                self.cache.remove(&to);
                self.refused_directories.insert(to);
            }
        }
        self.staged.retain(|(parent, _), _| !self.writer.is_discarded(*parent));
        self.staged.drain().for_each(|(_, file)| self.report.record_copied(file.size));
        self.writer.builder.links.clear();
        self.pending_bytes = 0;
        Ok(())
    }

    fn replace_directory(&self, rename: &Move) -> Result<(), Status> {
        let (parent, name) = rename.to.clone();
        self.client.call(Call::Op(Op::Rmdir { parent, name }))?;
        self.client.call(rename.call(RenameMode::Replace)).map(drop)
    }

    /// Discards anything unpublished.
    pub(crate) fn clean_up(&self) {
        if let Err(status) = self.writer.clean_up() {
            tracing::warn!(%status, "could not remove the staging directory");
        }
    }

    pub(crate) fn into_report(mut self) -> Report {
        self.report.shortage = self.writer.builder.shortage.take();
        self.report
    }

    /// Call this after [`Target::clean_up`], which modifies the cluster's root directory.
    pub(crate) fn set_directory_times(&mut self) -> Result<(), Failure> {
        keep_last(&mut self.directory_times, |(ino, _)| *ino);
        let calls = self.directory_times.drain(..).map(|(ino, mtime)| {
            let set = SetAttributes { mtime: Some(SetTime::At(mtime)), ..SetAttributes::default() };
            ((), 0, Call::Op(Op::SetAttributes { ino, set, required_owner: None }))
        });
        for ((), reply) in pipelined(self.client, CtrlC::Cancels, calls) {
            match reply {
                // A later member may have replaced the directory.
                Ok(_) | Err(Status::NotFound | Status::Stale) => {}
                // Already reported when the directory's other metadata was refused.
                Err(Status::ReadOnly | Status::NotPermitted) => {}
                Err(status) => return Err(Failure::status("cannot set directory times", status)),
            }
        }
        Ok(())
    }
}

fn existing_directory(Details { attributes, xattrs, .. }: &Details) -> Directory {
    let Attributes { ino, mode, uid, gid, .. } = *attributes;
    let default_acl = xattrs.iter().find(|(name, _)| name == DEFAULT_ACL);
    let default_acl = default_acl.and_then(|(_, value)| Acl::parse(value).ok()?).map(Rc::new);
    let access = DirectoryAccess { mode, owner: (uid, gid), default_acl };
    Directory { handle: Parent::preexisting(ino), access }
}

/// Keeps only the last update of each inode, because pipelined calls may be reordered.
fn keep_last<T>(updates: &mut Vec<T>, ino: fn(&T) -> InodeId) {
    updates.reverse();
    updates.sort_by_key(ino);
    updates.dedup_by_key(|update| ino(update));
}
