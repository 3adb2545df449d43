//! `dfs put -r`: copies local directory trees into the cluster.
//!
//! Walks each source, compares it with the destination, and hands new and changed entries to a
//! [`StagedWriter`]. `--delete` takes effect at the end, and only if everything was copied.

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use dfs_client::{Call, Client};
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::Op;
use dfs_runtime::mountinfo;

use super::destination::{
    MARKER_XATTR, copies_into, is_marker, marker_for, reject_copy_into_itself,
    reject_duplicate_names, selects_contents,
};
use super::filter::Filter;
use super::local::{self, Credentials, FileId, file_id};
use super::local_reader::open_all;
use super::plan::{self, Action, HardLinks};
use super::report::Report;
use crate::args::copy::Options;
use crate::failure::{Failure, short_list};
use crate::interrupt;
use crate::output::progress::{self, Progress};
use crate::pipelined::{CtrlC, pipelined};
use crate::store::{Store, TreePath};
use crate::tree::builder::{LinkId, PendingMetadata, is_refusal};
use crate::tree::content::batch_weight;
use crate::tree::metadata::EntryMetadata;
use crate::tree::read::{self, Details};
use crate::tree::staged_writer::{Created, EntrySpec, Move, Parent, StagedWriter};
use crate::tree::write;

/// How many entries may fail for lack of space without stopping the copy. One failure may just mean
/// that a single file is too large for the cluster.
const NO_SPACE_ENTRIES_MAX: usize = 1;
/// The copy also stops once this many batches have run out of space or quota, so that a source that
/// is far too large is not read to its end.
const FULL_BATCHES_MAX: usize = 8;
const HAS_SNAPSHOTS: &str = "it contains snapshots; remove it with `dfs rm -r`";

/// A source directory waiting to be scanned.
struct Directory {
    local: PathBuf,
    /// Relative to the root of the copy.
    path: PathBuf,
    /// Its counterpart in the cluster. `None` for a new directory in a dry run.
    copy: Option<Parent>,
    device: u64,
}

/// A cluster entry that is missing from the source, and so a candidate for `--delete`.
struct Extraneous {
    parent: InodeId,
    name: Name,
    ino: InodeId,
    kind: FileKind,
    path: PathBuf,
    /// The path that it would have in the source.
    local: PathBuf,
}

/// An entry waiting to be uploaded.
struct Source {
    spec: EntrySpec,
    local: PathBuf,
    path: PathBuf,
    device: u64,
}

/// A directory that will replace a non-directory, or vice versa. Deferred until the end.
struct TypeChange {
    new: Source,
    old: Attributes,
    /// See [`Upload::root`].
    root: String,
}

/// The state of one `dfs put -r`.
struct Upload<'a> {
    client: &'a Client,
    options: &'a Options,
    filter: &'a Filter,
    hard_links: HardLinks,
    credentials: Credentials,
    writer: StagedWriter<'a>,
    report: Report,
    progress: &'a mut Progress,
    /// The destination path of the current source.
    root: String,
    /// Device numbers of dfs mounts.
    dfs_devices: Vec<u64>,
    to_scan: Vec<Directory>,
    sources: Vec<Source>,
    type_changes: Vec<TypeChange>,
    /// The weight of the current batch; see [`batch_weight`].
    bytes: u64,
    /// See [`FULL_BATCHES_MAX`].
    full_batches: usize,
    /// Non-directories that only need a metadata update.
    outdated: Vec<PendingMetadata>,
    /// Calls that remove extended attributes, each with a description for messages.
    removed_xattrs: Vec<(String, Call)>,
    /// The ID assigned to each hard-linked source file.
    links: HashMap<FileId, LinkId>,
    extraneous: Vec<Extraneous>,
    /// If sources may overlap, the destination entries that they provide. `--delete` spares these.
    provided: HashSet<(InodeId, Name)>,
    has_multiple_sources: bool,
    /// Whether two sources can provide the same entry, because one of them is `SRC/.`.
    sources_may_overlap: bool,
    /// The source directories from the command line. They are held open, because some file systems
    /// renumber inodes that are not in use.
    roots: Vec<(PathBuf, File)>,
}

/// Copies the local `sources` to `path` in the cluster.
pub(crate) fn run(
    store: &Store,
    sources: &[PathBuf],
    path: &TreePath,
    options: &Options,
) -> Result<Report, Failure> {
    reject_duplicate_names(sources)?;
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let filter = Filter::new(&options.exclude);
    let copy = |progress: &mut Progress| {
        let mut upload = Upload::new(store.client(), options, &filter, progress);
        upload.has_multiple_sources = sources.len() > 1;
        upload.sources_may_overlap =
            sources.len() > 1 && sources.iter().any(|source| selects_contents(source.as_os_str()));
        let copied = sources.iter().try_for_each(|source| upload.put(store, source, path));
        let copied = copied.and_then(|()| upload.finish());
        if let Err(status) = upload.writer.clean_up() {
            tracing::warn!(%status, "could not remove the temporary files of a failed put");
        }
        upload.report.shortage = upload.writer.builder.shortage.take();
        copied.map(|()| upload.report)
    };
    if options.dry_run {
        return copy(&mut Progress::silent());
    }
    progress::with_total(
        Progress::new(None),
        |is_needed| sources.iter().map(|source| total_size(source, &filter, is_needed)).sum(),
        copy,
    )
}

impl<'a> Upload<'a> {
    fn new(
        client: &'a Client,
        options: &'a Options,
        filter: &'a Filter,
        progress: &'a mut Progress,
    ) -> Self {
        let mounted = mountinfo::read().unwrap_or_default().into_iter();
        let mounted = mounted.filter(|mounted| mounted.fs_type.starts_with("fuse.dfs"));
        Upload {
            client,
            options,
            filter,
            hard_links: HardLinks::default(),
            credentials: Credentials::new(),
            writer: StagedWriter::new(client, NO_SPACE_ENTRIES_MAX),
            report: Report::new(options.dry_run),
            progress,
            root: String::new(),
            dfs_devices: mounted.map(|mounted| libc::makedev(0, mounted.minor)).collect(),
            to_scan: Vec::new(),
            sources: Vec::new(),
            type_changes: Vec::new(),
            bytes: 0,
            full_batches: 0,
            outdated: Vec::new(),
            removed_xattrs: Vec::new(),
            links: HashMap::new(),
            extraneous: Vec::new(),
            provided: HashSet::new(),
            has_multiple_sources: false,
            sources_may_overlap: false,
            roots: Vec::new(),
        }
    }

    /// Copies one source.
    fn put(&mut self, store: &Store, source: &Path, path: &TreePath) -> Result<(), Failure> {
        let failed =
            |error: io::Error| Failure::local(format!("cannot read {}", source.display()), &error);
        let stat = match fs::symlink_metadata(source) {
            Err(error) if self.has_multiple_sources => {
                self.report.record_error(source, Err(error));
                return Ok(());
            }
            stat => stat.map_err(failed)?,
        };
        if !stat.is_dir() && self.filter.excludes_file(source) {
            return Ok(());
        }
        let contents_only = stat.is_dir() && selects_contents(source.as_os_str());
        let name = source.file_name().filter(|_| !contents_only);
        let name = name.map(|name| Name::new(name.as_bytes())).transpose();
        let name = name.map_err(|status| Failure::status(source.display(), status))?;
        let mut target = path.clone();
        let mut existing = self.look_up(store, path)?;
        let is_directory = |entry: &Option<Details>| {
            entry.as_ref().is_some_and(|entry| entry.attributes.kind == FileKind::Directory)
        };
        // A marker is an extended attribute that lets a repeated command recognize and update its
        // earlier copy. Several sources need no marker, because they always go inside the target.
        let has_marker = stat.is_dir() && !contents_only && !self.has_multiple_sources;
        let mut marker = has_marker.then(|| marker_for(source)).transpose().map_err(failed)?;
        if is_directory(&existing) {
            let old = existing
                .iter()
                .flat_map(|entry| &entry.xattrs)
                .find(|(name, _)| name == MARKER_XATTR);
            let old = old.map(|(_, value)| &value[..]).filter(|_| marker.is_some());
            if let Some(name) = name.as_ref().filter(|_| copies_into(marker.as_deref(), old)) {
                target = path.join(name);
                existing = self.look_up(store, &target)?;
                marker = None;
            }
        } else if path.means_directory() && !stat.is_dir() || self.has_multiple_sources {
            return Err(Failure::new(format!(
                "{}: not a directory; create it with `dfs mkdir`",
                path.display()
            )));
        }
        if stat.is_dir() && existing.is_some() && !is_directory(&existing) && !self.options.delete {
            let reason = "not a directory; --delete replaces it";
            return Err(Failure::new(format!("{}: {reason}", target.display())));
        }
        if stat.is_dir() {
            reject_copy_into_itself(store, source, &stat, &target)?;
            self.roots.push((source.to_path_buf(), local::open_path(source).map_err(failed)?));
        }
        if self.sources_may_overlap
            && let Ok((parent, name)) = store.parent_and_name(&target)
        {
            self.provided.insert((parent, name.clone()));
        }
        self.root = target.absolute().display().to_string();
        if is_directory(&existing) && stat.is_dir() {
            if self.options.delete {
                self.reject_empty_source(source, &existing, &target)?;
            }
            let copy = existing.as_ref().map(|entry| Parent::preexisting(entry.attributes.ino));
            let local = source.to_path_buf();
            let path = PathBuf::new();
            if let Some(existing) = existing {
                let metadata = self.entry_metadata(source, &stat).map_err(failed)?;
                self.update_root(source, &metadata, existing);
            }
            self.to_scan.push(Directory { local, path, copy, device: stat.dev() });
        } else {
            // Treat the source like any other entry of its parent directory.
            let (parent, name) = store.parent_and_name(&target)?;
            let parent = Directory {
                local: source.parent().unwrap_or(Path::new("")).to_path_buf(),
                path: PathBuf::new(),
                copy: Some(Parent::preexisting(parent)),
                device: stat.dev(),
            };
            self.sync_entry(&parent, name, source, PathBuf::new(), &stat, existing)?;
            self.flush()?;
            let created = self.to_scan.last().and_then(|directory| Some(directory.copy?.ino));
            if let Some(marker) = marker {
                let failed = |status| Failure::status(target.display(), status);
                let name = XattrName::new(MARKER_XATTR).map_err(failed)?;
                let value = Bytes::from(marker);
                if let Some(change) = self.type_changes.last_mut() {
                    change.new.spec.metadata.xattrs.push((name, value));
                } else if let Some(ino) = created {
                    self.client.call(write::set_xattr(ino, name, value)).map_err(failed)?;
                }
            }
        }
        self.copy_all()
    }

    /// Queues the metadata update for the existing directory that `source` is copied onto.
    fn update_root(&mut self, source: &Path, metadata: &EntryMetadata, mut existing: Details) {
        if selects_contents(source.as_os_str()) {
            let old = EntryMetadata::from(&existing);
            if self.has_multiple_sources
                || !plan::adopts_metadata(metadata, &old, &self.credentials)
            {
                return;
            }
            // Hide the extended attributes that only the target has, such as a default ACL, so that
            // `update` does not remove them.
            let in_source =
                |name: &[u8]| metadata.xattrs.iter().any(|(new, _)| new.as_bytes() == name);
            existing.xattrs.retain(|(name, _)| in_source(name));
        }
        let action = plan::action(metadata, Some(&(&existing).into()));
        self.update(action, &PathBuf::from(&self.root), metadata, &existing);
    }

    fn copy_all(&mut self) -> Result<(), Failure> {
        while let Some(directory) = self.to_scan.pop() {
            self.scan(&directory)?;
            if self.to_scan.is_empty() {
                self.flush()?;
            }
        }
        // Rename the staged entries into place before returning, because the next source may merge
        // into the same directories and must see them.
        self.publish()
    }

    fn publish(&mut self) -> Result<(), Failure> {
        let failed = self.writer.publish();
        self.discard(&failed)
    }

    /// Reports entries that were uploaded but could not be renamed into place.
    fn discard(&mut self, failed: &[(Move, Status)]) -> Result<(), Failure> {
        let discarded = self.writer.discard(failed)?;
        self.report.copied = self.report.copied.saturating_sub(discarded.files);
        self.report.bytes = self.report.bytes.saturating_sub(discarded.bytes);
        self.report.failed.append(&mut self.writer.builder.errors);
        Ok(())
    }

    fn look_up(&self, store: &Store, path: &TreePath) -> Result<Option<Details>, Failure> {
        let failed = |status| Failure::status(path.display(), status);
        match store.lookup(path) {
            Err(Status::NotFound) => Ok(None),
            result => result
                .and_then(|attributes| read::details_of(self.client, attributes))
                .map(Some)
                .map_err(failed),
        }
    }

    /// Rejects `--delete` with an empty source, which may be the mount point of an unmounted disk.
    fn reject_empty_source(
        &self,
        source: &Path,
        existing: &Option<Details>,
        target: &TreePath,
    ) -> Result<(), Failure> {
        let is_empty = fs::read_dir(source).is_ok_and(|mut names| names.next().is_none());
        let ino = existing.as_ref().map(|entry| entry.attributes.ino);
        let existing = ino.map(|ino| read::directory(self.client, ino));
        match existing.filter(|_| is_empty) {
            Some(Ok(names)) if !names.is_empty() => Err(Failure::new(format!(
                "{}: is empty, so --delete would remove everything in {}; if you want that, use \
                `dfs rm -r`",
                source.display(),
                target.display()
            ))),
            _ => Ok(()),
        }
    }

    fn entry_metadata(&self, path: &Path, stat: &Metadata) -> io::Result<EntryMetadata> {
        let mut metadata = local::entry_metadata(path, stat)?;
        self.credentials.restrict(&mut metadata);
        Ok(metadata)
    }

    /// Compares a directory with its copy.
    fn scan(&mut self, directory: &Directory) -> Result<(), Failure> {
        interrupt::check().map_err(|_| Failure::Interrupted)?;
        let names = fs::read_dir(&directory.local).and_then(|names| {
            names.map(|name| Ok(name?.file_name())).collect::<io::Result<Vec<OsString>>>()
        });
        let mut names = match names {
            Err(error) => {
                self.fail(&directory.local, error);
                return Ok(());
            }
            Ok(names) => names,
        };
        names.sort();
        match fs::symlink_metadata(&directory.local) {
            // The device changed, so the file system was unmounted. Its empty mount point must not
            // be mistaken for a directory whose files were deleted.
            Ok(now) if now.dev() != directory.device => {
                let reason = "unmounted during the copy";
                self.report.failed.push(format!("{}: {reason}", directory.local.display()));
                return Ok(());
            }
            Ok(_) => {}
            Err(error) => {
                self.fail(&directory.local, error);
                return Ok(());
            }
        }
        let old = directory.copy.filter(Parent::is_preexisting);
        let old = old.map_or(Ok(Default::default()), |copy| read::directory(self.client, copy.ino));
        let failed = |status| Failure::status(format!("{}", directory.path.display()), status);
        let mut old = old.map_err(failed)?;
        for name in names {
            let local = directory.local.join(&name);
            let path = directory.path.join(&name);
            let name = match Name::new(name.as_bytes()) {
                Ok(name) => name,
                Err(status) => {
                    self.report.record_unsupported(&local, &status.to_string());
                    continue;
                }
            };
            // Only entries left in `old` become candidates for `--delete`. Take this entry out of
            // `old` first, so that the cluster's copy is kept even if the source entry vanishes
            // later.
            let existing = old.remove(&name);
            if let Some(copy) = directory.copy.filter(|_| self.sources_may_overlap) {
                self.provided.insert((copy.ino, name.clone()));
            }
            let stat = match fs::symlink_metadata(&local) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => {
                    self.fail(&local, error);
                    continue;
                }
                Ok(stat) => stat,
            };
            if !self.filter.excludes(&path, stat.is_dir()) {
                self.sync_entry(directory, &name, &local, path, &stat, existing)?;
            }
        }
        if let Some(copy) = directory.copy.filter(|_| self.options.delete) {
            for (name, details) in old {
                let last = OsStr::from_bytes(name.as_bytes());
                let path = directory.path.join(last);
                let local = directory.local.join(last);
                let Attributes { ino, kind, .. } = details.attributes;
                if !self.filter.excludes(&path, kind == FileKind::Directory) {
                    self.extraneous.push(Extraneous {
                        parent: copy.ino,
                        name,
                        ino,
                        kind,
                        path,
                        local,
                    });
                }
            }
        }
        Ok(())
    }

    /// Records a read error, unless the entry was simply removed concurrently.
    fn fail(&mut self, local: &Path, error: io::Error) {
        if error.kind() != io::ErrorKind::NotFound {
            self.report.record_error(local, Err(error));
        }
    }

    /// Compares one source entry with the existing cluster entry, and queues the resulting work.
    fn sync_entry(
        &mut self,
        directory: &Directory,
        name: &Name,
        local: &Path,
        path: PathBuf,
        stat: &Metadata,
        existing: Option<Details>,
    ) -> Result<(), Failure> {
        let metadata = match self.entry_metadata(local, stat) {
            Err(error) => {
                self.fail(local, error);
                return Ok(());
            }
            Ok(metadata) => metadata,
        };
        let device = stat.dev();
        if device != directory.device && self.dfs_devices.contains(&device) {
            self.report.skipped.push(format!("{} (a mounted cluster)", local.display()));
            return Ok(());
        }
        if let Some(reason) = plan::skip_reason(&metadata.kind, self.credentials.is_root) {
            self.report.record_unsupported(local, reason);
            return Ok(());
        }
        let mut link = None;
        if stat.nlink() > 1 && !stat.is_dir() {
            let next = LinkId(self.links.len() as u64);
            link = Some(*self.links.entry(file_id(stat)).or_insert(next));
        }
        let mut action =
            plan::action(&metadata, existing.as_ref().map(EntryMetadata::from).as_ref());
        if !stat.is_dir() {
            let inode = existing.as_ref().map(|old| (&old.attributes).into());
            action = self.hard_links.adjust(action, stat.into(), inode);
        }
        let local = local.to_path_buf();
        if let (Action::Keep | Action::UpdateMetadata, Some(existing)) = (action, &existing) {
            self.update(action, &path, &metadata, existing);
            let ino = existing.attributes.ino;
            if metadata.is_directory() {
                self.to_scan.push(Directory {
                    local,
                    path,
                    copy: Some(Parent::preexisting(ino)),
                    device,
                });
            } else {
                self.writer.builder.links.extend(link.map(|link| (link, ino)));
                self.progress.add(1, metadata.size);
            }
            return Ok(());
        }
        let changes_type = action == Action::ChangeType;
        if changes_type
            && let Some(existing) = &existing
            && let Some(reason) = self.type_change_obstacle(&path, &existing.attributes)?
        {
            let kind = if metadata.is_directory() { "not a directory" } else { "a directory" };
            let message = format!("{}: is {kind} in the cluster; {reason}", local.display());
            self.report.failed.push(message);
            return Ok(());
        }
        self.report.record(action, &path, &metadata);
        if self.options.dry_run && metadata.is_directory() {
            self.to_scan.push(Directory { local, path, copy: None, device });
        } else if let Some(parent) = directory.copy.filter(|_| !self.options.dry_run) {
            let display_path = format!("{}/{}", self.root.trim_end_matches('/'), path.display());
            let display_path = display_path.trim_end_matches('/').to_string();
            let spec = EntrySpec {
                parent,
                name: name.clone(),
                display_path,
                metadata,
                link,
                changes_type,
            };
            let source = Source { spec, local, path, device };
            let Some(old) = existing.filter(|_| changes_type) else { return self.add(source) };
            let root = self.root.clone();
            self.type_changes.push(TypeChange { new: source, old: old.attributes, root });
        }
        Ok(())
    }

    /// Adds an entry to the current batch, and uploads the batch if it is full.
    fn add(&mut self, source: Source) -> Result<(), Failure> {
        self.bytes += batch_weight(source.spec.metadata.size);
        self.sources.push(source);
        if StagedWriter::is_batch_full(self.sources.len(), self.bytes) {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Returns the reason, if any, why `old` must not change from directory to non-directory or
    /// vice versa. `path` is relative to the root of the copy.
    fn type_change_obstacle(&self, path: &Path, old: &Attributes) -> Result<Option<&str>, Failure> {
        let is_directory = old.kind == FileKind::Directory;
        if self.filter.excludes(path, is_directory) {
            return Ok(Some("not replaced, because it is excluded"));
        }
        if self.sources_may_overlap {
            // The entry may have come from another source.
            return Ok(Some("copy this source alone to replace it"));
        }
        let failed = |status| Failure::status(format!("cannot read {}", path.display()), status);
        if is_directory && write::contains_snapshots(self.client, old.ino).map_err(failed)? {
            return Ok(Some(HAS_SNAPSHOTS));
        }
        if !is_directory || self.options.delete && self.options.exclude.is_empty() {
            return Ok(None);
        }
        let is_protected = |path: &Path, is_directory| {
            !self.options.delete || self.filter.excludes(path, is_directory)
        };
        let contains_protected =
            write::contains_protected(self.client, old.ino, path, &is_protected).map_err(failed)?;
        Ok(contains_protected.then_some(match self.options.delete {
            true => "not replaced, because it contains excluded files",
            false => "--delete replaces it",
        }))
    }

    /// Queues a metadata update for an existing entry whose data need not be copied.
    fn update(
        &mut self,
        action: Action,
        path: &Path,
        metadata: &EntryMetadata,
        existing: &Details,
    ) {
        self.report.record(action, path, metadata);
        let ino = existing.attributes.ino;
        for (name, _) in EntryMetadata::from(existing).xattrs {
            if !is_marker(name.as_bytes()) && metadata.xattrs.iter().all(|(new, _)| *new != name) {
                let what = format!("{} of {}", name.as_bytes().escape_ascii(), path.display());
                self.removed_xattrs.push((what, write::remove_xattr(ino, name)));
            }
        }
        let pending = PendingMetadata {
            ino,
            display_path: path.display().to_string(),
            metadata: metadata.clone(),
        };
        if metadata.is_directory() {
            self.writer.builder.directories.push(pending);
        } else if action == Action::UpdateMetadata {
            self.outdated.push(pending);
        }
    }

    /// Uploads the current batch.
    fn flush(&mut self) -> Result<(), Failure> {
        self.bytes = 0;
        let mut sources = std::mem::take(&mut self.sources);
        sources.retain(|source| !self.writer.is_discarded(source.spec.parent.ino));
        let files = sources
            .iter_mut()
            .map(|entry| (&mut entry.spec.metadata, entry.local.as_path()))
            .collect();
        let contents = open_all(files);
        let mut created = Vec::new();
        for (source, content) in sources.into_iter().zip(contents) {
            match content {
                Err(error) => self.fail(&source.local, error),
                Ok((content, is_torn)) => {
                    let size = source.spec.metadata.size;
                    self.progress.add(u64::from(!source.spec.metadata.is_directory()), 0);
                    self.writer.add(source.spec, content)?;
                    created.push((source.local, source.path, source.device, size, is_torn));
                }
            }
        }
        let progress = &mut self.progress;
        let copies = self.writer.stage(|bytes| progress.add(0, bytes))?;
        self.report.failed.append(&mut self.writer.builder.errors);
        for ((local, path, device, size, is_torn), copy) in created.into_iter().zip(copies) {
            if is_torn.get() {
                self.report.torn.push(local.display().to_string());
            }
            match copy {
                Created::Directory(copy) => {
                    self.to_scan.push(Directory { local, path, copy: Some(copy), device });
                }
                Created::NonDirectory => self.report.record_copied(size),
                Created::Failed => {}
            }
        }
        if self.writer.is_round_full() {
            self.publish()?;
        }
        self.stop_if_full()
    }

    fn stop_if_full(&mut self) -> Result<(), Failure> {
        let Some(status) = self.writer.builder.space_error.take() else { return Ok(()) };
        self.full_batches += 1;
        if self.full_batches == FULL_BATCHES_MAX {
            self.publish()?;
            let failure =
                self.writer.builder.failure(format!("stopped copying to {}", self.root), status);
            let failed = short_list(&self.report.failed);
            return Err(Failure::new(format!("{failure}; not copied: {failed}")));
        }
        Ok(())
    }

    /// Replaces files with directories and vice versa. The old entries stay until all replacements
    /// are complete.
    fn apply_type_changes(&mut self) -> Result<(), Failure> {
        let not_replaced =
            |path: &str| format!("{path}: not replaced, because the copy is incomplete");
        let mut changes = std::mem::take(&mut self.type_changes);
        if self.options.delete && self.report.errors() > 0 {
            let deletions = changes.extract_if(.., |change| change.old.kind == FileKind::Directory);
            self.report
                .failed
                .extend(deletions.map(|held| not_replaced(&held.new.spec.display_path)));
        }
        let errors = self.report.errors();
        let counts = (self.report.copied, self.report.bytes);
        let others = std::mem::take(&mut self.writer.builder.directories);
        let mut staged = Vec::new();
        for TypeChange { new, old, root } in changes {
            staged.push((new.spec.display_path.clone(), new.local.clone(), new.path.clone(), old));
            self.root = root;
            self.add(new)?;
            self.flush()?;
            self.copy_all()?;
        }
        self.writer.builder.finish()?;
        self.report.failed.append(&mut self.writer.builder.errors);
        self.writer.builder.directories = others;
        self.check_roots();
        let mut is_safe = self.report.errors() == errors;
        for (_, local, path, old) in &staged {
            // Recheck both sides. A source directory that vanished during the copy would have been
            // staged as empty, and the directory being replaced may now contain protected entries.
            let was_directory = old.kind == FileKind::Directory;
            is_safe &= fs::symlink_metadata(local).is_ok_and(|now| now.is_dir() != was_directory)
                && self.type_change_obstacle(path, old)?.is_none();
        }
        if is_safe {
            let failed = self.writer.publish_type_changes();
            return self.discard(&failed);
        }
        (self.report.copied, self.report.bytes) = counts;
        self.report.failed.extend(staged.iter().map(|(path, ..)| not_replaced(path)));
        Ok(())
    }

    /// Records an error for each source that was moved or unmounted, and so may have appeared
    /// empty.
    fn check_roots(&mut self) {
        for (root, opened) in &self.roots {
            let original = opened.metadata().map(|stat| file_id(&stat)).ok();
            if original.is_none()
                || fs::symlink_metadata(root).map(|now| file_id(&now)).ok() != original
            {
                let reason = "moved or unmounted during the copy";
                self.report.failed.push(format!("{}: {reason}", root.display()));
            }
        }
    }

    /// Runs the deferred steps: type changes, deletions and metadata updates.
    fn finish(&mut self) -> Result<(), Failure> {
        self.apply_type_changes()?;
        self.delete_extraneous()?;
        if self.options.dry_run {
            return Ok(());
        }
        let removals = std::mem::take(&mut self.removed_xattrs).into_iter();
        let removals = removals.map(|(what, call)| (what, 0, call));
        for (what, removed) in pipelined(self.client, CtrlC::Cancels, removals) {
            match removed {
                Ok(_) | Err(Status::NoData) => {}
                Err(status) if is_refusal(status) => {
                    self.report.failed.push(format!("cannot remove {what}: {status}"));
                }
                Err(status) => {
                    return Err(Failure::status(format!("cannot remove {what}"), status));
                }
            }
        }
        let outdated = self.outdated.iter().map(|entry| {
            (entry.ino, &entry.display_path[..], &entry.metadata, entry.metadata.size)
        });
        self.writer.builder.set_metadata(outdated)?;
        self.writer.builder.finish()?;
        self.report.failed.append(&mut self.writer.builder.errors);
        Ok(())
    }

    /// Implements `--delete`: removes cluster entries that are missing from every source.
    fn delete_extraneous(&mut self) -> Result<(), Failure> {
        let mut extraneous = std::mem::take(&mut self.extraneous);
        extraneous.retain(|entry| {
            // Confirm each absence, because a listing can miss an entry that is replaced
            // concurrently.
            let stat = fs::symlink_metadata(&entry.local);
            stat.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
                && !self.provided.contains(&(entry.parent, entry.name.clone()))
        });
        if !extraneous.is_empty() && self.report.errors() > 0 {
            self.report.skipped.push("--delete, because the copy is incomplete".to_string());
            return Ok(());
        }
        for Extraneous { parent, name, ino, kind, path, .. } in extraneous {
            self.report.record_removed(&path);
            if self.options.dry_run {
                continue;
            }
            let is_protected = |path: &Path, is_directory| self.filter.excludes(path, is_directory);
            let removed = match kind {
                FileKind::Directory => {
                    write::remove_all_except(self.client, parent, name, ino, &path, &is_protected)
                }
                _ => self.client.call(Call::Op(Op::Unlink { parent, name })).map(drop),
            };
            match removed {
                Ok(()) | Err(Status::NotFound | Status::Stale) => {}
                Err(status) if is_refusal(status) => {
                    self.report.removed -= 1;
                    let has_snapshots = status == Status::NotEmpty
                        && write::contains_snapshots(self.client, ino) == Ok(true);
                    let reason = if has_snapshots { HAS_SNAPSHOTS } else { &status.to_string() };
                    self.report.failed.push(format!("cannot remove {}: {reason}", path.display()));
                }
                Err(status) => {
                    return Err(Failure::status(
                        format!("cannot remove {}", path.display()),
                        status,
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the total file size of a local tree, for the progress display. Gives up with `None` once
/// `is_needed` returns false.
fn total_size(root: &Path, filter: &Filter, is_needed: &dyn Fn() -> bool) -> Option<u64> {
    let mut to_scan = vec![PathBuf::new()];
    let mut bytes = 0;
    while let Some(path) = to_scan.pop() {
        let is_root = path == Path::new("");
        // Joining an empty path would append a slash, which makes lstat(2) follow a symlink.
        let local = if is_root { root.to_path_buf() } else { root.join(&path) };
        let Ok(stat) = fs::symlink_metadata(&local) else { continue };
        if !is_needed() {
            return None;
        }
        if !is_root && filter.excludes(&path, stat.is_dir()) {
            continue;
        }
        if stat.is_dir() {
            let names = fs::read_dir(&local).into_iter().flatten().flatten();
            to_scan.extend(names.map(|name| path.join(name.file_name())));
        } else {
            bytes += if stat.is_file() { stat.size() } else { 0 };
        }
    }
    Some(bytes)
}
