//! `dfs get -r`: copies a directory tree from the cluster to this machine.
//!
//! Files appear atomically and unchanged files are skipped, so rerunning an interrupted copy
//! resumes it. `--delete` takes effect at the end, and only if everything was copied.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dfs_client::blocking::queries::attributes;
use dfs_client::{Call, Client, Reply};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::{Query, QueryReply};
use dfs_runtime::mountinfo;

use super::destination::{Origin, is_marker, selects_contents};
use super::fetch::{Fetcher, FileRequest, unless_fatal};
use super::filter::Filter;
use super::local::{self, Credentials};
use super::plan::{self, Action, HardLinks};
use super::report::Report;
use super::temporary::{Replacement, TempFile};
use super::timestamps::Timestamps;
use crate::args::copy::Options;
use crate::commands::save::format::Version;
use crate::failure::{Failure, error_text};
use crate::host::mounts;
use crate::interrupt;
use crate::output::progress::{self, Progress};
use crate::pipelined::{CtrlC, pipelined};
use crate::store::{Store, TreePath};
use crate::tree::metadata::EntryMetadata;
use crate::tree::read::{self, Details};

/// A cluster directory waiting to be scanned.
struct Directory {
    ino: InodeId,
    local: PathBuf,
    /// Relative to the root of the copy.
    path: PathBuf,
    is_new: bool,
}

/// A local entry that is missing from the source, and so a candidate for `--delete`.
struct Extraneous {
    parent: InodeId,
    name: Name,
    local: PathBuf,
    path: PathBuf,
}

/// A directory that will replace a non-directory, or vice versa. Deferred until the end.
struct TypeChange {
    details: Details,
    metadata: EntryMetadata,
    local: PathBuf,
    /// Relative to the root of the copy.
    path: PathBuf,
}

/// The state of one `dfs get -r`.
struct Download<'a> {
    client: &'a Client,
    options: &'a Options,
    filter: &'a Filter,
    hard_links: HardLinks,
    timestamps: Timestamps,
    credentials: Credentials,
    report: Report,
    progress: &'a mut Progress,
    to_scan: Vec<Directory>,
    fetcher: Fetcher<'a>,
    /// Directories get their mode and mtime last, once they are fully populated.
    directories: Vec<(PathBuf, EntryMetadata)>,
    extraneous: Vec<Extraneous>,
    type_changes: Vec<TypeChange>,
    /// Mount points below the target, by relative path. The value is true for dfs mounts.
    mounted: HashMap<PathBuf, bool>,
}

/// Copies `path` in the cluster to the local path `target`.
pub(crate) fn run(
    store: &Store,
    path: &TreePath,
    target: &Path,
    options: &Options,
) -> Result<Report, Failure> {
    if target == Path::new("-") {
        let reason = "-: -r needs a target directory; `dfs get --tar PATH -` writes an archive";
        return Err(Failure::Usage(reason.to_string()));
    }
    let client = store.client();
    let found = store.find(path)?;
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let filter = Filter::new(&options.exclude);
    let copy = |progress: &mut Progress| {
        let mut download = Download {
            client,
            options,
            filter: &filter,
            hard_links: HardLinks::default(),
            timestamps: Timestamps::new(options.dry_run),
            credentials: Credentials::new(),
            report: Report::new(options.dry_run),
            progress,
            to_scan: Vec::new(),
            fetcher: Fetcher::new(client),
            directories: Vec::new(),
            extraneous: Vec::new(),
            type_changes: Vec::new(),
            mounted: HashMap::new(),
        };
        download.get(store, path, found, target).map(|()| download.report)
    };
    if options.dry_run {
        return copy(&mut Progress::silent());
    }
    let is_excluded = |path: &Path, is_directory| filter.excludes(path, is_directory);
    let count =
        |is_needed: &dyn Fn() -> bool| read::total_size(client, &found, &is_excluded, is_needed);
    progress::with_total(Progress::new(None), count, copy)
}

/// Lists the mount points below `target`; see [`Download::mounted`].
fn mounted_below(target: &Path) -> Result<HashMap<PathBuf, bool>, Failure> {
    let mounts = mountinfo::read().map_err(|error| Failure::local("cannot list mounts", &error))?;
    let Ok(target) = fs::canonicalize(target) else { return Ok(HashMap::new()) };
    let below = mounts.into_iter().filter_map(|mounted| {
        let path = mounted.point.strip_prefix(&target).ok()?.to_path_buf();
        (path != Path::new("")).then(|| (path, mounted.fs_type.starts_with("fuse.dfs")))
    });
    Ok(below.collect())
}

/// Returns the destination path, and whether to set the marker on it (see [`super::destination`]).
/// `name` is the source's base name, or `None` if only its contents are copied. `origin` is set if
/// the source is a directory and `name` is set.
fn choose_destination(
    store: &Store,
    name: Option<&Name>,
    origin: Option<&Origin>,
    target: &Path,
) -> Result<(PathBuf, bool), Failure> {
    if !target.is_dir() {
        let is_directory = target.as_os_str().as_bytes().ends_with(b"/");
        if is_directory && origin.is_none() && name.is_some() {
            let reason = "not a directory; create it, or omit the trailing slash";
            return Err(Failure::new(format!("{}: {reason}", target.display())));
        }
        return Ok((target.to_path_buf(), true));
    }
    let Some(name) = name else { return Ok((target.to_path_buf(), false)) };
    match origin {
        Some(origin) if origin.is_source_of(store, target)? => Ok((target.to_path_buf(), true)),
        // The target was downloaded from a cluster that this one has replaced. It may be the only
        // remaining copy of that cluster's files.
        Some(origin) if origin.is_lost_source_of(target) => Err(Failure::new(format!(
            "{}: refusing to overwrite a copy from a cluster that is gone; choose another \
             directory, or append `/.` to the source path to copy into this one",
            target.display()
        ))),
        _ => Ok((target.join(OsStr::from_bytes(name.as_bytes())), false)),
    }
}

impl Download<'_> {
    fn get(
        &mut self,
        store: &Store,
        path: &TreePath,
        found: Attributes,
        target: &Path,
    ) -> Result<(), Failure> {
        let failed = |status| Failure::status(path.display(), status);
        let is_tree = found.kind == FileKind::Directory;
        let contents_only = selects_contents(OsStr::new(path.display()));
        if contents_only && !is_tree {
            return Err(failed(Status::NotDirectory));
        }
        let name = path.written_name().filter(|_| !contents_only);
        if !is_tree && self.filter.excludes_file(Path::new(OsStr::from_bytes(&path.bytes()))) {
            return Ok(());
        }
        let map = store.map()?;
        let origin = name.filter(|_| is_tree).map(|_| Origin::new(&map, path));
        let (target, is_marked) = choose_destination(store, name, origin.as_ref(), target)?;
        // Follow symlinks in the path that the user gave, but none from here on.
        let target = resolve_symlinks(&target).map_err(|error| {
            Failure::local(format!("cannot copy to {}", target.display()), &error)
        })?;
        self.mounted = mounted_below(&target)?;
        if is_tree {
            reject_copy_into_itself(path, &target)?;
        }
        let details = read::details_of(self.client, found).map_err(failed)?;
        if is_tree && self.options.delete {
            self.reject_empty_source(store, path, &found, &target)?;
        }
        let mut own_mode = None;
        let existing = stat_existing(&target)
            .map_err(|error| Failure::local(format!("cannot read {}", target.display()), &error))?;
        if contents_only
            && let Some((_, old)) = &existing
            && old.is_directory()
        {
            let mut metadata = self.entry_metadata(&details);
            if plan::adopts_metadata(&metadata, old, &self.credentials) {
                // The target keeps its other attributes, such as a default ACL.
                let merged: BTreeMap<_, _> =
                    old.xattrs.iter().cloned().chain(metadata.xattrs).collect();
                metadata.xattrs = merged.into_iter().collect();
                let action = plan::action(&metadata, Some(old));
                self.report.record(action, Path::new(""), &metadata);
                self.update(action, &target, &metadata);
            } else {
                own_mode = self.make_writable(&target);
            }
            let ino = found.ino;
            let local = target.clone();
            self.to_scan.push(Directory { ino, local, path: PathBuf::new(), is_new: false });
        } else {
            let is_obstacle = |(_, old): &(Metadata, EntryMetadata)| is_tree && !old.is_directory();
            if !self.options.delete && existing.as_ref().is_some_and(is_obstacle) {
                let reason = "not a directory; --delete replaces it";
                return Err(Failure::new(format!("{}: {reason}", target.display())));
            }
            self.sync_entry(PathBuf::new(), &target, &details, existing)?;
        }
        // Mark the target before copying, so that rerunning an interrupted command resumes in it.
        let origin = origin.filter(|_| is_marked && !self.options.dry_run);
        let mark = |version| {
            let Some(origin) = &origin else { return Ok(()) };
            let mode = local::grant_owner_access(&target);
            origin.mark(&target, version).and(local::restore_mode(&target, mode))
        };
        let _ = mark(None);
        let copied = self.copy_all().and_then(|()| {
            if is_tree && !store.lookup(path).is_ok_and(|now| now.ino == found.ino) {
                let reason = "moved or removed during the copy";
                self.report.failed.push(format!("{}: {reason}", path.display()));
            }
            self.finish(&target)
        });
        self.report.record_error(&target, local::restore_mode(&target, own_mode));
        // Mark the target again: if it was a file, it only became a directory in `finish`.
        let is_finished = origin.is_some() && copied.is_ok();
        if mark(is_finished.then(|| Version::current(store)).flatten()).is_err() {
            let reason = "cannot record its source; to update it, append `/.` to the source path";
            self.report.skipped.push(format!("{} ({reason})", target.display()));
        }
        copied
    }

    fn entry_metadata(&self, details: &Details) -> EntryMetadata {
        let mut metadata = EntryMetadata::from(details);
        metadata.xattrs.retain(|(name, _)| !is_marker(name.as_bytes()));
        self.credentials.restrict(&mut metadata);
        metadata
    }

    /// Makes an existing directory writable during the copy. Returns its previous mode, if changed.
    fn make_writable(&self, local: &Path) -> Option<u16> {
        if self.options.dry_run { None } else { local::grant_owner_access(local) }
    }

    fn copy_all(&mut self) -> Result<(), Failure> {
        while let Some(directory) = self.to_scan.pop() {
            self.scan(&directory)?;
            if self.to_scan.is_empty() || self.fetcher.is_full() {
                self.fetcher.fetch(&mut self.report, self.progress)?;
            }
        }
        self.fetcher.fetch(&mut self.report, self.progress)
    }

    /// Rejects `--delete` with an empty source. A restarted cluster is empty, and mirroring it
    /// would wipe the local copy.
    fn reject_empty_source(
        &self,
        store: &Store,
        path: &TreePath,
        found: &Attributes,
        target: &Path,
    ) -> Result<(), Failure> {
        let failed = |status| Failure::status(path.display(), status);
        let is_empty = store.first_entries(found.ino, 1).map_err(failed)?.is_empty();
        let has_entries = fs::read_dir(target).is_ok_and(|mut names| names.next().is_some());
        if is_empty && has_entries {
            let path = path.display();
            let target = target.display();
            return Err(Failure::new(format!(
                "{path}: is empty, so --delete would remove everything in {target}; if you want \
                 that, use `rm -r`"
            )));
        }
        Ok(())
    }

    /// Compares a directory with its copy.
    fn scan(&mut self, directory: &Directory) -> Result<(), Failure> {
        interrupt::check().map_err(|_| Failure::Interrupted)?;
        let names = match read::directory(self.client, directory.ino) {
            Err(Status::NotFound | Status::Stale) => return Ok(()), // Removed concurrently.
            names => names.map_err(|status| {
                Failure::status(format!("cannot read {}", directory.path.display()), status)
            })?,
        };
        if !directory.is_new {
            let listed = self.scan_local(directory, &names);
            if self.options.delete {
                self.report.record_error(&directory.local, listed);
            }
        }
        for (name, details) in names {
            let name = OsStr::from_bytes(name.as_bytes());
            let path = directory.path.join(name);
            let local = directory.local.join(name);
            if self.filter.excludes(&path, details.attributes.kind == FileKind::Directory) {
                continue;
            }
            let existing = if directory.is_new { Ok(None) } else { stat_existing(&local) };
            match existing {
                Ok(existing) => self.sync_entry(path, &local, &details, existing)?,
                Err(error) => self.report.record_error(&local, Err(error)),
            }
            if self.fetcher.is_full() {
                self.fetcher.fetch(&mut self.report, self.progress)?;
            }
        }
        Ok(())
    }

    /// Collects candidates for `--delete`, and removes temporary files left by killed commands.
    fn scan_local(
        &mut self,
        directory: &Directory,
        names: &BTreeMap<Name, Details>,
    ) -> io::Result<()> {
        for entry in fs::read_dir(&directory.local)? {
            let entry = entry?;
            let Ok(name) = Name::new(entry.file_name().as_bytes()) else { continue };
            if names.contains_key(&name) {
                continue;
            }
            let local = entry.path();
            let path = directory.path.join(entry.file_name());
            if TempFile::is_temporary_name(&entry.file_name()) {
                if !self.options.dry_run {
                    TempFile::remove_abandoned(&local);
                }
            } else if self.options.delete {
                if self.mounted.contains_key(&path) {
                    self.report.skipped.push(format!("{} (a mount point)", local.display()));
                } else if !self.filter.excludes(&path, entry.file_type()?.is_dir()) {
                    self.extraneous.push(Extraneous { parent: directory.ino, name, local, path });
                }
            }
        }
        Ok(())
    }

    /// Compares one source entry with the existing local entry, and queues the resulting work.
    fn sync_entry(
        &mut self,
        path: PathBuf,
        local: &Path,
        details: &Details,
        mut existing: Option<(Metadata, EntryMetadata)>,
    ) -> Result<(), Failure> {
        let metadata = self.entry_metadata(details);
        let is_dfs_mount = self.mounted.get(&path) == Some(&true);
        let reason = plan::skip_reason(&metadata.kind, self.credentials.is_root);
        if let Some(reason) = reason.or(is_dfs_mount.then_some("a cluster is mounted there")) {
            self.report.record_unsupported(local, reason);
            return Ok(());
        }
        let Attributes { ino, links, .. } = details.attributes;
        if let Some((found, old)) = &mut existing
            && !old.is_directory()
            && old.size == metadata.size
            && old.mtime != metadata.mtime
            && self.timestamps.precision(found.dev(), local).rounds_to(metadata.mtime, old.mtime)
        {
            old.mtime = metadata.mtime;
        }
        let old = existing.as_ref().map(|(_, old)| old);
        let mut action = plan::action(&metadata, old);
        if !metadata.is_directory() {
            let inode = existing.as_ref().map(|(found, _)| found.into());
            action = self.hard_links.adjust(action, (&details.attributes).into(), inode);
        }
        let local = local.to_path_buf();
        if let (Action::ChangeType, Some(old)) = (action, old) {
            if let Err(reason) = self.check_replaceable(&local, &path, old) {
                self.report.failed.push(format!("{}: {reason}", local.display()));
                return Ok(());
            }
            if !self.options.dry_run {
                self.type_changes.push(TypeChange {
                    details: details.clone(),
                    metadata,
                    local,
                    path,
                });
                return Ok(());
            }
        }
        self.report.record(action, &path, &metadata);
        if matches!(action, Action::Keep | Action::UpdateMetadata) {
            self.update(action, &local, &metadata);
            if metadata.is_directory() {
                self.to_scan.push(Directory { ino, local, path, is_new: false });
            } else if links > 1 {
                self.fetcher.links.insert(ino, local);
            }
        } else if self.options.dry_run {
            if metadata.is_directory() {
                self.to_scan.push(Directory { ino, local, path, is_new: true });
            }
        } else if metadata.is_directory() {
            if let Err(error) = local::make_directory(&local) {
                self.report.record_error(&local, Err(unless_fatal(&local, error)?));
                return Ok(());
            }
            self.directories.push((local.clone(), metadata));
            self.to_scan.push(Directory { ino, local, path, is_new: true });
        } else {
            self.fetcher.add(FileRequest { attributes: details.attributes, metadata, local });
        }
        Ok(())
    }

    /// Whether the entry at this relative path is protected from `--delete`.
    fn is_protected(&self, path: &Path, is_directory: bool) -> bool {
        self.filter.excludes(path, is_directory) || self.mounted.contains_key(path)
    }

    /// Checks that an existing directory may be replaced by a non-directory, or vice versa.
    /// Excluded entries and mount points must survive, and replacing a non-empty directory needs
    /// `--delete`.
    fn check_replaceable(
        &self,
        local: &Path,
        path: &Path,
        old: &EntryMetadata,
    ) -> Result<(), String> {
        if self.is_protected(path, old.is_directory()) {
            return Err("not replaced, because it is excluded or a mount point".into());
        }
        if !old.is_directory() || fs::read_dir(local).map_err(text)?.next().is_none() {
            return Ok(());
        }
        if !self.options.delete {
            return Err("is a directory; --delete replaces it".into());
        }
        let is_protected = |path: &Path, is_directory| self.is_protected(path, is_directory);
        match local::contains_protected(local, path, &is_protected).map_err(text)? {
            true => Err("not replaced, because it contains excluded files or mounts".into()),
            false => Ok(()),
        }
    }

    /// Replaces files with directories and vice versa. Each old entry stays until its replacement
    /// is complete.
    fn apply_type_changes(&mut self) -> Result<(), Failure> {
        for TypeChange { details, metadata, local, path } in std::mem::take(&mut self.type_changes)
        {
            let errors = self.report.errors();
            let deletes_files = self.options.delete && !metadata.is_directory();
            let started = match errors == 0 || !deletes_files {
                true => Replacement::create(&local, metadata.is_directory()),
                false => Err(io::Error::other("not replaced, because the copy is incomplete")),
            };
            let (replacement, new) = match started {
                Ok(started) => started,
                Err(error) => {
                    self.report.record_error(&local, Err(error));
                    continue;
                }
            };
            let ino = details.attributes.ino;
            let counts = (self.report.copied, self.report.bytes);
            let first = self.directories.len();
            if metadata.is_directory() {
                self.directories.push((new.clone(), metadata));
                self.to_scan.push(Directory {
                    ino,
                    local: new.clone(),
                    path: path.clone(),
                    is_new: true,
                });
            } else {
                self.fetcher.add(FileRequest {
                    attributes: details.attributes,
                    metadata,
                    local: new.clone(),
                });
            }
            self.copy_all()?;
            self.finish_directories(first);
            self.fetcher.rename(&new, &local);
            self.report.rename(&new, &local);
            // Also keep the old entry if the source vanished during the copy.
            let is_complete = self.report.errors() == errors && fs::symlink_metadata(&new).is_ok();
            let should_install = is_complete && self.is_linked(ino)?;
            if should_install {
                let replaced = self.install(replacement, &local, &path);
                self.report.record_error(&local, replaced);
            }
            if !should_install || self.report.errors() > errors {
                self.fetcher.forget(&local);
                (self.report.copied, self.report.bytes) = counts;
            }
        }
        Ok(())
    }

    /// Whether the inode is still linked in the cluster.
    fn is_linked(&self, ino: InodeId) -> Result<bool, Failure> {
        match attributes(self.client, ino) {
            Ok(now) => Ok(now.links > 0),
            Err(Status::NotFound | Status::Stale) => Ok(false),
            Err(status) => Err(Failure::status("cannot recheck the source", status)),
        }
    }

    fn install(&self, new: Replacement, local: &Path, path: &Path) -> io::Result<()> {
        let old = local::basic_metadata(local, &fs::symlink_metadata(local)?)?;
        // Check again: protected entries may have appeared since the scan.
        self.check_replaceable(local, path, &old).map_err(io::Error::other)?;
        let old = new.finish()?;
        let is_protected = |path: &Path, is_directory| self.is_protected(path, is_directory);
        local::remove_all_except(&old, path, &is_protected).map(drop)
    }

    /// Implements `--delete`: removes local entries that are missing from the source.
    fn delete_extraneous(&mut self) -> Result<(), Failure> {
        if self.extraneous.is_empty() {
            return Ok(());
        }
        // Confirm each absence, because a listing can miss an entry that is replaced concurrently.
        let queries = std::mem::take(&mut self.extraneous).into_iter().map(|entry| {
            let query = Query::Lookup { parent: entry.parent, name: entry.name.clone() };
            (entry, 0, Call::Query(query))
        });
        let mut extraneous = Vec::new();
        for (entry, found) in pipelined(self.client, CtrlC::Cancels, queries) {
            match found {
                Ok(Reply::Query(QueryReply::Absent)) | Err(Status::NotFound) => {
                    extraneous.push(entry)
                }
                Ok(_) | Err(Status::Stale) => {}
                Err(status) => return Err(Failure::status("cannot recheck the source", status)),
            }
        }
        extraneous.retain(|entry| !self.mounted.contains_key(&entry.path));
        if !extraneous.is_empty() && self.report.errors() > 0 {
            self.report.skipped.push("--delete, because the copy is incomplete".to_string());
            return Ok(());
        }
        for Extraneous { local, path, .. } in extraneous {
            self.report.record_removed(&path);
            if !self.options.dry_run {
                let is_protected =
                    |path: &Path, is_directory| self.is_protected(path, is_directory);
                let removed = local::remove_all_except(&local, &path, &is_protected).map(drop);
                if !matches!(&removed, Err(error) if error.kind() == ErrorKind::NotFound) {
                    self.report.record_error(&local, removed);
                }
            }
        }
        Ok(())
    }

    /// Updates the metadata of an existing entry whose data need not be copied.
    fn update(&mut self, action: Action, local: &Path, metadata: &EntryMetadata) {
        self.progress.add(u64::from(!metadata.is_directory()), metadata.size);
        if metadata.is_directory() {
            self.make_writable(local);
            self.directories.push((local.to_path_buf(), metadata.clone()));
        } else if action == Action::UpdateMetadata && !self.options.dry_run {
            self.report.record_unset_attributes(local, &local::set_metadata(local, metadata));
        }
    }

    /// Applies the deferred metadata of the directories from index `first` on.
    fn finish_directories(&mut self, first: usize) {
        // Children first, because a parent's final mode may deny access to them.
        for (local, metadata) in self.directories.split_off(first).into_iter().rev() {
            let found = fs::symlink_metadata(&local);
            match found.and_then(|found| local::entry_metadata(&local, &found)) {
                Ok(old) if old == metadata => {}
                Ok(_) => self
                    .report
                    .record_unset_attributes(&local, &local::set_metadata(&local, &metadata)),
                Err(error) => self.report.record_error(&local, Err(error)),
            }
        }
    }

    /// Runs the deferred steps: type changes, deletions, directory metadata and `syncfs`.
    fn finish(&mut self, target: &Path) -> Result<(), Failure> {
        // List the mount points again, because file systems may have been mounted during the copy.
        self.mounted.extend(mounted_below(target)?);
        self.apply_type_changes()?;
        self.delete_extraneous()?;
        if self.options.dry_run {
            return Ok(());
        }
        self.finish_directories(0);
        // Some file systems report `ENOSPC` only on sync. Call `syncfs` on a directory, because the
        // target may be a FIFO, and opening a FIFO would block.
        let directory = if target.is_dir() { target } else { target.parent().unwrap_or(target) };
        let synced = File::open(directory).and_then(|target| Ok(nix::unistd::syncfs(target)?));
        match synced {
            // Ignore `PermissionDenied` and `NotFound`: the target may be unreadable for this user,
            // or a dangling symlink.
            Err(error)
                if !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) =>
            {
                Err(Failure::local(format!("cannot write {}", target.display()), &error))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the metadata of the local entry, if it exists.
fn stat_existing(local: &Path) -> io::Result<Option<(Metadata, EntryMetadata)>> {
    let found = match fs::symlink_metadata(local) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        found => found?,
    };
    let metadata =
        local::entry_metadata(local, &found).or_else(|_| local::basic_metadata(local, &found))?;
    Ok(Some((found, metadata)))
}

fn text(error: io::Error) -> String {
    error_text(&error)
}

/// Returns an absolute path with symlinks resolved. If the last component is a symlink to a
/// non-directory, that symlink is kept.
fn resolve_symlinks(target: &Path) -> io::Result<PathBuf> {
    if target.is_dir() {
        return fs::canonicalize(target);
    }
    let target = std::path::absolute(target)?;
    let (Some(parent), Some(name)) = (target.parent(), target.file_name()) else {
        return Ok(target);
    };
    Ok(fs::canonicalize(parent)?.join(name))
}

/// Rejects a target that is inside the source, by way of a dfs mount.
fn reject_copy_into_itself(path: &TreePath, target: &Path) -> Result<(), Failure> {
    let Some((_, cluster_path)) = mounts::path_in_cluster(&target.to_string_lossy()) else {
        return Ok(());
    };
    let source_path = String::from_utf8_lossy(&path.bytes()).into_owned();
    match cluster_path.strip_prefix(&source_path) {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => Err(Failure::new(format!(
            "{}: cannot copy a directory into itself; choose another target",
            target.display()
        ))),
        _ => Ok(()),
    }
}
