//! Extracts a save (a backup written by `dfs save`) into the cluster: reads directory entries and
//! file data from the pack files, and creates the files in batches.

use std::collections::BTreeMap;
use std::rc::Rc;

use dfs_client::Client;
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::types::{InodeId, Name, Replicas};
use dfs_proto::wire::namespace::NewKind;

use super::check::{child_path, read_list};
use super::forks::Forks;
use super::format::{Entry, Extent, Kind, ObjectName};
use super::packs::Packs;
use super::quotas::PendingQuota;
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::tree::builder::{self, FilePiece, LinkId, NewEntry};
use crate::tree::metadata::EntryMetadata;
use crate::tree::write;

/// List objects are added to a batch until it has this many entries.
const BATCH_ENTRIES: usize = 512;

/// A list object (a stored part of a directory listing) whose entries have yet to be created.
struct List {
    parent: InodeId,
    /// The final path of `parent`, for messages.
    display_path: Rc<str>,
    list: ObjectName,
}

/// Entries to create, each with its parent and the parent's final path.
type Batch = Vec<(InodeId, Rc<str>, Entry)>;

/// What is left to do or report after an extraction.
pub struct Extracted {
    /// A message for each damaged entry.
    pub damaged: Vec<String>,
    pub quotas: Vec<PendingQuota>,
}

pub struct Extractor<'a> {
    client: &'a Client,
    /// The replica count of the directory to extract into, and of entries without a saved count.
    default_replicas: Replicas,
    /// The replica count of each extracted directory for which the save specifies one.
    replicas: BTreeMap<InodeId, Replicas>,
    quotas: Vec<PendingQuota>,
    packs: Packs,
    pending: Vec<List>,
    /// `None` if identical subtrees are to be copied.
    pub forks: Option<Forks>,
    builder: builder::TreeBuilder<'a>,
    progress: Progress,
}

fn malformed(display_path: &str, reason: &str) -> Failure {
    Failure::new(format!("{display_path}: invalid entry in the save ({reason})"))
}

impl<'a> Extractor<'a> {
    pub fn new(
        client: &'a Client,
        packs: Packs,
        default_replicas: Replicas,
        progress: Progress,
    ) -> Self {
        Extractor {
            client,
            default_replicas,
            replicas: BTreeMap::new(),
            quotas: Vec::new(),
            packs,
            pending: Vec::new(),
            forks: None,
            builder: builder::TreeBuilder::new(client),
            progress,
        }
    }

    /// Recursively extracts `lists` into `directory`, along with any directories queued earlier.
    /// `display_path` is the directory's final path.
    pub fn extract_lists(
        &mut self,
        directory: InodeId,
        display_path: &str,
        lists: &[ObjectName],
    ) -> Result<(), Failure> {
        self.push(directory, display_path, lists);
        let mut batch = Vec::new();
        while let Some(List { parent, display_path, list }) = self.pending.pop() {
            match read_list(&mut self.packs, list) {
                Ok(mut entries) => {
                    if let Some(forks) = &mut self.forks {
                        entries
                            .retain(|it| !forks.defer(&mut self.packs, parent, &display_path, it));
                    }
                    batch.extend(entries.into_iter().map(|it| (parent, display_path.clone(), it)));
                }
                Err(reason) => {
                    self.builder.errors.push(format!("entries of {display_path} ({reason})"))
                }
            }
            if batch.len() >= BATCH_ENTRIES || self.pending.is_empty() {
                self.create_batch(std::mem::take(&mut batch))?;
            }
        }
        Ok(())
    }

    /// Creates `entries` in `directory`, and queues the contents of any subdirectories.
    pub fn extract_entries(
        &mut self,
        directory: InodeId,
        display_path: &str,
        entries: Vec<Entry>,
    ) -> Result<(), Failure> {
        let display_path: Rc<str> = display_path.into();
        self.create_batch(
            entries.into_iter().map(|entry| (directory, display_path.clone(), entry)).collect(),
        )
    }

    /// Applies the directory metadata, and creates the forks.
    pub fn finish(mut self) -> Result<Extracted, Failure> {
        self.builder.finish()?;
        for fork in self.forks.map(Forks::into_pending).unwrap_or_default() {
            let (ino, entry) = (fork.create(self.client)?, &fork.entry);
            set_metadata(self.client, ino, entry)?;
            self.quotas.extend(PendingQuota::of(entry, ino, &fork.display_path));
            self.progress.add(entry.files.unwrap_or(0), entry.bytes.unwrap_or(0));
        }
        Ok(Extracted { damaged: self.builder.errors, quotas: self.quotas })
    }

    fn push(&mut self, parent: InodeId, display_path: &str, lists: &[ObjectName]) {
        let display_path: Rc<str> = display_path.into();
        let lists = lists.iter().rev();
        self.pending.extend(lists.map(|&list| List {
            parent,
            display_path: display_path.clone(),
            list,
        }));
    }

    fn replicas_of(&self, directory: InodeId) -> Replicas {
        self.replicas.get(&directory).copied().unwrap_or(self.default_replicas)
    }

    /// Creates the entries with their saved replica counts. A file always inherits its count from
    /// its parent directory, so the parent's count is changed temporarily where it differs.
    fn create_batch(&mut self, batch: Batch) -> Result<(), Failure> {
        let mut groups = BTreeMap::<Replicas, Batch>::new();
        for (parent, path, entry) in batch {
            let replicas = entry.replicas.unwrap_or(self.default_replicas);
            groups.entry(replicas).or_default().push((parent, path, entry));
        }
        for (replicas, group) in groups {
            let differing =
                group.iter().filter(|(parent, ..)| self.replicas_of(*parent) != replicas);
            let parents: BTreeMap<_, _> =
                differing.map(|(parent, path, _)| (*parent, path)).collect();
            for (&parent, path) in &parents {
                set_replicas(self.client, parent, path, replicas)?;
            }
            self.create_entries(&group)?;
            for (parent, path) in parents {
                set_replicas(self.client, parent, path, self.replicas_of(parent))?;
            }
        }
        Ok(())
    }

    fn create_entries(&mut self, batch: &Batch) -> Result<(), Failure> {
        let names = batch
            .iter()
            .map(|(parent, display_path, entry)| new_entry(*parent, display_path, entry));
        let mut names = names.collect::<Result<Vec<_>, _>>()?;
        let packs = &mut self.packs;
        let progress = &mut self.progress;
        self.builder.create_batch(&mut names, |files| {
            let extents = files.into_iter().flat_map(|index| {
                let entry = &batch[index].2;
                let text = entry.inline_data().transpose().map(|_| None);
                let data = entry.data.iter().map(Some);
                text.into_iter().chain(data).map(move |extent| (index, entry, extent))
            });
            extents.map(|(index, entry, extent)| -> FilePiece {
                let read = read_extent(packs, entry, extent);
                progress.add(0, read.as_ref().map_or(0, |(_, bytes)| bytes.len() as u64));
                (index, read)
            })
        })?;
        let files = batch.iter().filter(|(_, _, entry)| entry.kind != Kind::Directory);
        self.progress.add(files.count() as u64, 0);
        for (NewEntry { ino, display_path, .. }, (_, _, entry)) in names.iter().zip(batch) {
            if let Some(ino) = ino.filter(|_| entry.kind == Kind::Directory) {
                self.push(ino, display_path, &entry.names);
                self.replicas.extend(entry.replicas.map(|count| (ino, count)));
                self.quotas.extend(PendingQuota::of(entry, ino, display_path));
            }
        }
        Ok(())
    }
}

pub fn set_replicas(
    client: &Client,
    directory: InodeId,
    display_path: &str,
    replicas: Replicas,
) -> Result<(), Failure> {
    write::set_replicas(client, directory, replicas).map_err(|status| {
        Failure::status(format!("cannot restore the replica counts in {display_path}"), status)
    })
}

/// Applies a saved entry's metadata to an existing inode.
pub fn set_metadata(client: &Client, ino: InodeId, entry: &Entry) -> Result<(), Failure> {
    let display_path = entry.display();
    let metadata = entry_metadata(entry).map_err(|reason| malformed(&display_path, &reason))?;
    builder::set_metadata(client, [(ino, &display_path[..], &metadata, 0)].into_iter())
}

fn new_entry(parent: InodeId, display_path: &str, entry: &Entry) -> Result<NewEntry, Failure> {
    let display_path = child_path(display_path, entry);
    let name = entry.name().and_then(|name| Name::new(name).map_err(|status| status.to_string()));
    let parsed = name.and_then(|name| Ok((name, entry_metadata(entry)?)));
    let (name, metadata) = parsed.map_err(|reason| malformed(&display_path, &reason))?;
    Ok(NewEntry { parent, name, display_path, metadata, link: entry.link.map(LinkId), ino: None })
}

fn entry_metadata(entry: &Entry) -> Result<EntryMetadata, String> {
    let kind = match entry.kind {
        Kind::File => NewKind::File,
        Kind::Directory => NewKind::Directory,
        Kind::Symlink => NewKind::Symlink { target: entry.target()? },
        Kind::Fifo => NewKind::Fifo,
        Kind::Socket => NewKind::Socket,
        Kind::CharDevice => NewKind::CharDevice { rdev: entry.device()? },
        Kind::BlockDevice => NewKind::BlockDevice { rdev: entry.device()? },
    };
    let xattrs = entry.attributes.iter().map(|xattr| {
        let (name, value) = xattr.bytes()?;
        let name = XattrName::new(name).map_err(|status| status.to_string())?;
        Ok((name, value.into()))
    });
    let mode = entry.mode.0;
    let owner = (entry.uid, entry.gid);
    let mtime = entry.mtime.0;
    let (size, xattrs) = (entry.size.unwrap_or(0), xattrs.collect::<Result<_, String>>()?);
    Ok(EntryMetadata { kind, mode, owner, mtime, size, xattrs })
}

/// Returns the file offset and data of an extent or, given `None`, of the entry's inline contents.
fn read_extent(
    packs: &mut Packs,
    entry: &Entry,
    extent: Option<&Extent>,
) -> Result<(u64, bytes::Bytes), String> {
    let Some(&Extent { at, length, object, skip }) = extent else {
        return Ok((0, entry.inline_data()?.unwrap_or_default().into()));
    };
    let mut bytes = packs.read(object)?;
    let end = skip.saturating_add(length);
    if end > bytes.len() as u64 {
        return Err(format!("object {} is too short", object.0));
    }
    bytes.truncate(end as usize);
    bytes.drain(..skip as usize);
    Ok((at, bytes.into()))
}
