//! Walks a directory tree for `dfs save`, and stores the objects that the repository does not have
//! yet. File data is stored as the cluster's own chunks, even where a file uses only part of one,
//! so that a restore can share them again and a lost chunk can be found by its hash.
//!
//! The tree is normally read from a temporary directory snapshot, so the save is consistent, and
//! subtrees unchanged since the previous save are skipped. Changes are detected by comparing
//! fingerprints, which are stored in [`Entry::seen`].
//!
//! If no snapshot can be taken, the live tree is read, as `tar` would. A
//! file that is moved during the save may then be missed, but a path that keeps existing is saved
//! even if its file is replaced. A file that changes while it is read is read again. A file that
//! keeps changing may be saved in an inconsistent state.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use dfs_client::{Call, Client, ReadDir, Reply};
use dfs_proto::limits::READDIR_ENTRIES_MAX;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, Cookie, FileKind, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{DirectoryEntry, Query, QueryReply};

use super::attempt::AttemptError;
use super::fork_map::Survey;
use super::format::{Entry, Extent, Fingerprint, ObjectName, Xattr};
use super::incremental::{
    EarlierVersions, EntryKey, LARGE_DIRECTORY_ENTRIES, ListTotals, PreviousEntries, UsedLists,
    is_compact,
};
use super::known_lists::{KnownLists, Listed, Match, Signature, StoredList};
use super::packs::PackWriter;
use super::pins::Pins;
use super::report::Saved;
use super::repository::WorkDir;
use super::snapshot::TempSnapshot;
use super::user_snapshots::UserSnapshot;
use super::{quotas, restore};
use crate::failure::Failure;
use crate::interrupt;
use crate::output::progress::Progress;
use crate::pipelined::{CtrlC, pipelined};
use crate::store::{Store, TreePath};
use crate::tree::read::{self, DataExtent, ExtentData};
use crate::tree::{compare, staging};

/// When a list object reaches this size, the directory's remaining entries go into a new one.
const LIST_BYTES_MAX: usize = 1 << 20;
/// Files up to this size are stored inline in their directory entry.
const INLINE_BYTES_MAX: u64 = 1 << 10;
/// Maximum number of attempts to read a file that keeps changing.
const ATTEMPTS_MAX: u32 = 3;
/// Maximum number of retries for a path whose file keeps being replaced.
const LOOKUPS_MAX: u32 = 8;
/// Number of failed lookups after which an entry counts as deleted. Some applications replace a
/// file by unlinking it first.
const ABSENCES_MAX: u32 = 4;
const SNAPSHOTS_PER_LIST: usize = 512;
/// Number of directory listings to prefetch.
const LISTINGS_PREFETCHED: usize = 16;

pub(crate) struct Saver<'a> {
    store: &'a Store,
    writer: &'a mut PackWriter,
    work: &'a WorkDir,
    progress: &'a mut Progress,
    /// Collects the files that could not be saved as they are.
    pub report: Saved,
    /// The number of retries for each path.
    lookups: BTreeMap<String, u32>,
    /// The snapshot directories saved so far. Unmodified forks share a fingerprint, so only one of
    /// them is walked.
    saved_subtrees: HashMap<Fingerprint, Subtree>,
    /// `Some` while users' snapshots are saved.
    known_lists: Option<KnownLists>,
    pub used_lists: UsedLists,
    survey: Survey,
    /// Whether the source is a snapshot rather than the live tree.
    pub is_snapshot: bool,
    /// Whether live files are held open, which keeps the space of replaced ones from writers.
    pub holds_files: bool,
    /// Takes the chunks that can be copied after the walk.
    pub pins: Option<Pins<'a>>,
    /// What to save in place of unreadable files.
    pub earlier: Option<EarlierVersions>,
    /// The names that lead from the top to the current directory.
    position: Vec<Vec<u8>>,
    /// The inode of the cluster root, or of its snapshot. It may contain the staging directories of
    /// `dfs put` and `dfs restore`, which are not saved.
    pub root: InodeId,
}

/// The fields of a directory's [`Entry`] that describe its contents.
struct Subtree {
    names: Vec<ObjectName>,
    files: u64,
    bytes: u64,
}

/// An entry that could not be read.
struct FailedEntry {
    name: Name,
    cookie: Cookie,
    /// The inode that the name referred to at the time.
    ino: InodeId,
    status: Status,
}

/// An entry that is ready to be written, once its children (if any) have been saved.
struct Item<'a> {
    cookie: Cookie,
    key: EntryKey,
    entry: Entry,
    children: Option<(ReadDir<'a>, PreviousEntries)>,
}

/// A list object that is being built.
#[derive(Default)]
struct OpenList {
    lines: Vec<u8>,
    totals: ListTotals,
    signature: Signature,
    files: u64,
    bytes: u64,
}

/// A directory that is being saved.
struct Directory<'a> {
    item: Item<'a>,
    display_path: String,
    listing: ReadDir<'a>,
    previous: PreviousEntries,
    /// Entries of the current page that have yet to be appended to `list`.
    items: VecDeque<Item<'a>>,
    /// Stored lists that go between the `items`, each with the cookie of its first entry.
    reused: VecDeque<(Cookie, StoredList)>,
    /// The end of the last page, if it may be the start of a stored list.
    undecided: Vec<Listed>,
    list: OpenList,
    /// The totals of the finished lists.
    entries: usize,
    files: u64,
    bytes: u64,
    /// Whether listed entries vanished before they were read. The whole directory may have been
    /// replaced.
    entries_vanished: bool,
    /// The value of [`Saver::problem_count`] when this directory was entered.
    problem_count: usize,
}

impl<'a> Directory<'a> {
    fn new(
        mut item: Item<'a>,
        display_path: String,
        listing: ReadDir<'a>,
        previous: PreviousEntries,
        problem_count: usize,
    ) -> Self {
        item.entry.names.clear();
        Directory {
            item,
            display_path,
            listing,
            previous,
            items: VecDeque::new(),
            reused: VecDeque::new(),
            undecided: Vec::new(),
            list: OpenList::default(),
            entries: 0,
            files: 0,
            bytes: 0,
            entries_vanished: false,
            problem_count,
        }
    }

    fn append(&mut self, list: StoredList) {
        self.item.entry.names.push(list.object);
        self.entries += list.entries;
        self.files += list.files;
        self.bytes += list.bytes;
    }

    /// Returns the directory's finished entry. `problem_count` is the current value of
    /// [`Saver::problem_count`].
    fn finish(mut self, problem_count: usize) -> Item<'a> {
        let entry = &mut self.item.entry;
        (entry.files, entry.bytes) = (Some(self.files), Some(self.bytes));
        if problem_count > self.problem_count
            && let Some(Fingerprint::Snapshot { origin, .. }) = &mut entry.seen
        {
            // A file in this subtree was unreadable or kept changing. Invalidate the snapshot
            // fingerprint, so that the next save rescans the subtree.
            *origin = None;
        }
        self.item
    }

    /// Prefetches the listings of the next subdirectories, except for forks of earlier ones.
    fn prefetch_after(&mut self, current: &Entry) {
        let mut earlier = vec![current.seen];
        let next =
            self.items.iter_mut().filter_map(|it| Some((it.entry.seen, it.children.as_mut()?)));
        for (seen, (listing, _)) in next.take(LISTINGS_PREFETCHED) {
            if !earlier.contains(&seen) {
                listing.prefetch();
                earlier.push(seen);
            }
        }
    }

    fn child_path(&self, name: &str) -> String {
        format!("{}/{name}", self.display_path.trim_end_matches('/'))
    }
}

/// The reads needed for one page of files. Files are identified by their index in the page.
#[derive(Default)]
struct ReadPlan {
    /// Files that changed while they were being read.
    changed: BTreeSet<usize>,
    /// Files with data that is not in the repository.
    incomplete: Vec<(usize, InodeId)>,
    /// The chunks to read, each with the error of that read, if any.
    chunks: HashMap<ObjectName, Option<Status>>,
    calls: Vec<(ObjectName, usize, Call)>,
}

impl<'a> Saver<'a> {
    /// Prepares to save the live tree.
    pub(crate) fn new(
        store: &'a Store,
        writer: &'a mut PackWriter,
        work: &'a WorkDir,
        progress: &'a mut Progress,
    ) -> Self {
        Saver {
            store,
            writer,
            work,
            progress,
            report: Saved::default(),
            lookups: BTreeMap::new(),
            saved_subtrees: HashMap::new(),
            known_lists: None,
            used_lists: UsedLists::default(),
            survey: Survey::default(),
            is_snapshot: false,
            holds_files: true,
            pins: None,
            earlier: None,
            position: Vec::new(),
            root: ROOT,
        }
    }

    /// Releases the snapshot and copies the deferred chunks. After an inner error, the entries
    /// saved so far refer to missing data.
    pub(crate) fn copy_deferred(
        &mut self,
        snapshot: Option<TempSnapshot>,
    ) -> Result<Result<(), Status>, AttemptError> {
        let Some(mut pins) = self.pins.take() else { return Ok(Ok(())) };
        if let Err(status) = pins.pin() {
            return Ok(Err(status));
        }
        drop(snapshot);
        for read in pins.take() {
            let Ok((chunk, bytes)) = read else { return Ok(read.map(drop)) };
            self.work.heartbeat()?;
            self.progress.add(0, bytes.len() as u64);
            if self.writer.put(&bytes)? != chunk {
                return Ok(Err(Status::Damaged));
            }
        }
        Ok(Ok(()))
    }

    /// Saves users' snapshots, and returns the list objects with their entries. `previous` has
    /// those of the previous save.
    pub(crate) fn save_snapshots(
        &mut self,
        snapshots: Vec<UserSnapshot>,
        previous: Vec<Entry>,
    ) -> Result<Vec<ObjectName>, AttemptError> {
        (self.is_snapshot, self.root) = (true, ROOT);
        let key = |entry: &Entry| Some((entry.snapshot_of().ok()?, entry.name().ok()?));
        let mut previous: BTreeMap<_, _> =
            previous.into_iter().filter_map(|entry| Some((key(&entry)?, entry))).collect();
        self.earlier = None;
        let mut entries = Vec::new();
        let mut snap_directory = None;
        for UserSnapshot { path, of, name, top } in snapshots {
            if snap_directory.replace(top.parent) != Some(top.parent) {
                self.known_lists = Some(KnownLists::default());
            }
            let similar = previous.remove(&(of.clone(), name.as_bytes().to_vec()));
            let similar = similar.or_else(|| entries.last().cloned());
            let unreadable = self.report.unreadable.len();
            let saved = self.save_tree(&path, top, similar);
            // The snapshot is not held open, because its user may need the space back.
            match self.client().query(Query::Attributes { ino: top.ino }) {
                Ok(QueryReply::Attributes(now)) if now.links > 0 && now.parent == top.parent => {}
                Err(status) if !is_gone(status) => {
                    return Err(Failure::status(path.display(), status).into());
                }
                _ => {
                    self.saved_subtrees.clear(); // Some may have been cut short.
                    self.known_lists = Some(KnownLists::default());
                    self.report.unreadable.truncate(unreadable);
                    continue;
                }
            }
            let mut entry = saved?.with_name(name.as_bytes());
            entry.set_snapshot_of(&of);
            entry.ctime.0 = top.ctime;
            entries.push(entry);
        }
        self.put_entries(&entries)
    }

    /// Stores entries that belong to no directory.
    pub(crate) fn put_entries(
        &mut self,
        entries: &[Entry],
    ) -> Result<Vec<ObjectName>, AttemptError> {
        entries.iter().for_each(|entry| self.used_lists.add_top(entry));
        let lists = entries.chunks(SNAPSHOTS_PER_LIST);
        let lists = lists.map(|list| String::from_iter(list.iter().map(Entry::to_json_line)));
        lists.map(|list| Ok(self.writer.put(list.as_bytes())?)).collect()
    }

    /// Stores the map of the forks that [`Self::save_root`] has found.
    pub(crate) fn put_fork_map(&mut self) -> Result<Vec<ObjectName>, AttemptError> {
        self.survey.objects().map(|object| Ok(self.writer.put(object.as_bytes())?)).collect()
    }

    fn client(&self) -> &'a Client {
        self.store.client()
    }

    /// Saves the directory at `path`, by reading it or its snapshot at `source`.
    pub(crate) fn save_root(
        &mut self,
        path: &TreePath,
        source: Attributes,
        previous: Option<Entry>,
    ) -> Result<Entry, AttemptError> {
        // This comes first, while the live tree still matches the snapshot.
        let client = self.client();
        match client.find(&path.bytes()).and_then(|live| Survey::take(client, live.ino)) {
            Ok(survey) => self.survey = survey,
            Err(status) if is_gone(status) => {}
            Err(status) => return Err(Failure::status(path.display(), status).into()),
        }

        self.save_tree(path, source, previous)
    }

    /// Saves a directory recursively. `previous` is its entry in the previous save.
    fn save_tree(
        &mut self,
        path: &TreePath,
        attributes: Attributes,
        previous: Option<Entry>,
    ) -> Result<Entry, AttemptError> {
        let details = read::details_of(self.client(), attributes);
        let details = details.map_err(|status| Failure::status(path.display(), status))?;
        let key = self.keys(&[(Cookie(0), attributes)])?.remove(0);
        let mut item = self.item(Cookie(0), key, b"", &details);
        item.entry.quota =
            quotas::read(self.client(), [attributes].iter())?.remove(&attributes.ino);
        let lists = previous.as_ref().map(|previous| previous.names.clone()).unwrap_or_default();
        if let Some(previous) = previous
            && self.is_snapshot
            && previous.seen.is_some()
            && previous.seen == item.entry.seen
            && self.mark_all_used(&previous.names)?
        {
            self.cache_subtree(&previous);
            return Ok(previous);
        }
        if self.reuse_subtree(&mut item) {
            return Ok(item.entry);
        }
        let listing = match self.is_snapshot {
            true => ReadDir::new(self.client(), attributes.ino).allow_unlinked(),
            false => ReadDir::new(self.client(), attributes.ino).include_recreated(),
        };
        let display_path = path.absolute().display().to_string();
        let top = Directory::new(
            item,
            display_path,
            listing,
            PreviousEntries::new(lists),
            self.problem_count(),
        );
        let top = self.walk(top)?;
        let still_exists = || self.store.lookup(path).is_ok_and(|now| now.ino == attributes.ino);
        if top.entries_vanished && !still_exists() {
            let reason = "was replaced or removed during the save; save it again";
            return Err(Failure::new(format!("{} {reason}", path.display())).into());
        }
        let entry = top.finish(self.problem_count()).entry;
        self.cache_subtree(&entry);
        Ok(entry)
    }

    /// Returns the number of unreadable or inconsistently read files so far.
    fn problem_count(&self) -> usize {
        self.report.unreadable.len() + self.report.outdated.len() + self.report.torn.len()
    }

    /// Walks the tree depth-first, with an explicit stack because recursion could overflow on a
    /// deep tree.
    fn walk(&mut self, top: Directory<'a>) -> Result<Directory<'a>, AttemptError> {
        let mut stack = vec![top];
        while let Some(directory) = stack.last_mut() {
            if let Some(mut item) = directory.items.pop_front() {
                if item.children.is_some() {
                    // An identical directory may have been saved since this one was listed.
                    self.reuse_subtree(&mut item);
                }
                let Some((listing, previous)) = item.children.take() else {
                    self.add(directory, &item)?;
                    continue;
                };
                directory.prefetch_after(&item.entry);
                let display_path = directory.child_path(&item.entry.display());
                self.position.push(item.entry.name().unwrap_or_default());
                stack.push(Directory::new(
                    item,
                    display_path,
                    listing,
                    previous,
                    self.problem_count(),
                ));
                continue;
            }
            interrupt::check()
                .map_err(|status| Failure::status(&directory.display_path, status))?;
            self.work.heartbeat()?;
            let error = match directory.listing.next_page() {
                Ok(Some(mut entries)) => {
                    if directory.listing.ino() == self.root {
                        let restores = staging::RESTORE.as_bytes();
                        let mut names = entries.iter().map(|entry| entry.name.as_bytes());
                        if self.is_snapshot && names.any(|name| name == restores) {
                            // A restore started just before the snapshot was taken.
                            return Err(restore::in_progress_error().into());
                        }
                        entries.retain(|entry| !staging::is_staging_dir(entry));
                    }
                    let entries = self.reuse_lists(directory, self.with_keys(entries)?);
                    self.save_page(directory, entries)?;
                    continue;
                }
                Ok(None) if !directory.undecided.is_empty() => {
                    let entries = std::mem::take(&mut directory.undecided);
                    self.save_page(directory, entries)?;
                    continue;
                }
                end => end.err(),
            };
            self.append_reused(directory, Cookie(u64::MAX))?;
            self.end_list(directory)?;
            let Some(directory) = stack.pop() else { break };
            self.position.pop();
            match (stack.last_mut(), error) {
                (Some(parent), error) => self.end_directory(parent, directory, error)?,
                (None, None) => return Ok(directory),
                (None, Some(status)) if is_gone(status) => break,
                (None, Some(status)) => {
                    return Err(Failure::status(directory.display_path, status).into());
                }
            }
        }
        Err(Failure::new("the directory was removed during the save").into())
    }

    /// Adds a finished directory to its parent or, if it was replaced concurrently, queues the
    /// replacement. `error` is set if listing it failed.
    fn end_directory(
        &mut self,
        parent: &mut Directory<'a>,
        directory: Directory<'a>,
        error: Option<Status>,
    ) -> Result<(), AttemptError> {
        if error.is_some() || directory.entries_vanished {
            let cookie = directory.item.cookie;
            let ino = directory.listing.ino();
            let name = directory.item.entry.name().map_err(Failure::new)?;
            let name = Name::new(name)
                .map_err(|reason| Failure::status(&directory.display_path, reason))?;
            let status = error.unwrap_or(Status::Stale);
            let now = self.look_up(parent, vec![FailedEntry { name, cookie, ino, status }])?;
            if error.is_some() || now.iter().any(|now| now.attributes.ino != ino) {
                return self.save_page(parent, self.with_keys(now)?);
            }
        }
        let item = directory.finish(self.problem_count());
        self.cache_subtree(&item.entry);
        self.add(parent, &item)
    }

    /// Appends an entry to the directory's current list object.
    fn add(&mut self, directory: &mut Directory<'a>, item: &Item) -> Result<(), AttemptError> {
        self.progress.add(u64::from(item.entry.files.is_none()), 0);
        self.append_reused(directory, item.cookie)?;
        let (list, name) = (&mut directory.list, item.entry.name().unwrap_or_default());
        list.files += item.entry.files.unwrap_or(1);
        list.bytes += item.entry.bytes.or(item.entry.size).unwrap_or(0);
        list.lines.extend_from_slice(item.entry.to_json_line().as_bytes());
        list.totals.add_entry(&item.entry.data);
        self.used_lists.add_directory(&item.entry.names);
        if self.known_lists.is_some() {
            list.signature.add_saved(&name, &item.entry, &self.writer.packs);
        }
        let position = directory.entries + list.totals.entries as usize;
        if item.key.ends_list(&name, position) || list.lines.len() >= LIST_BYTES_MAX {
            self.end_list(directory)?;
        }
        Ok(())
    }

    fn end_list(&mut self, directory: &mut Directory<'a>) -> Result<(), AttemptError> {
        let OpenList { lines, mut totals, signature, files, bytes } =
            std::mem::take(&mut directory.list);
        if lines.is_empty() {
            return Ok(());
        }
        let object = self.writer.put(&lines)?;
        totals.bytes += lines.len() as u64;
        self.used_lists.insert(object, totals);
        let list = StoredList { object, entries: totals.entries as usize, files, bytes };
        directory.append(list);
        if let Some(known) = &mut self.known_lists
            && directory.entries >= LARGE_DIRECTORY_ENTRIES
        {
            known.insert(list, &signature);
        }
        Ok(())
    }

    /// Queues the stored lists that match parts of a page. Returns the entries that must be saved.
    fn reuse_lists(&mut self, directory: &mut Directory, page: Vec<Listed>) -> Vec<Listed> {
        let Some(known) = &self.known_lists else { return page };
        directory.undecided.extend(page);
        let (mut rest, mut unknown) = (&directory.undecided[..], Vec::new());
        while let [first, others @ ..] = rest {
            match known.find(rest) {
                Match::NeedsMore => break,
                Match::None => {
                    unknown.push(first.clone());
                    rest = others;
                }
                Match::List(list) => {
                    self.progress.add(list.files, list.bytes);
                    directory.previous.skipped.insert(list.object);
                    directory.reused.push_back((first.0.cookie, list));
                    rest = &rest[list.entries..];
                }
            }
        }
        directory.undecided = rest.to_vec();
        unknown
    }

    /// Appends the queued lists whose entries come before `end`.
    fn append_reused(
        &mut self,
        directory: &mut Directory<'a>,
        end: Cookie,
    ) -> Result<(), AttemptError> {
        while let Some((_, list)) = directory.reused.pop_front_if(|(first, _)| *first < end) {
            self.end_list(directory)?;
            directory.append(list);
        }
        Ok(())
    }

    /// Saves one page of entries. Vanished entries are looked up again, because applications often
    /// replace a file under the same name.
    fn save_page(
        &mut self,
        directory: &mut Directory<'a>,
        mut entries: Vec<Listed>,
    ) -> Result<(), AttemptError> {
        while !entries.is_empty() {
            let rest = entries.split_off(entries.len().min(READDIR_ENTRIES_MAX));
            let failures = self.save_entries(directory, entries)?;
            let retries = self.look_up(directory, failures)?;
            entries = self.with_keys(retries)?;
            entries.extend(rest);
        }
        directory.items.make_contiguous().sort_by_key(|item| item.cookie);
        Ok(())
    }

    /// Looks up failed entries again, and returns those to retry.
    fn look_up(
        &mut self,
        directory: &mut Directory<'a>,
        mut names: Vec<FailedEntry>,
    ) -> Result<Vec<DirectoryEntry>, Failure> {
        let parent = directory.listing.ino();
        let mut retries = Vec::new();
        for _ in 0..ABSENCES_MAX {
            let calls = std::mem::take(&mut names).into_iter().map(|failure| {
                let query = Query::Lookup { parent, name: failure.name.clone() };
                (failure, 0, Call::Query(query))
            });
            for (failure, reply) in pipelined(self.client(), CtrlC::Cancels, calls) {
                match reply {
                    Ok(Reply::Query(QueryReply::Attributes(now))) => {
                        retries.extend(self.retry_entry(directory, failure, now));
                    }
                    Ok(Reply::Query(QueryReply::Absent))
                    | Err(Status::NotFound | Status::Stale) => names.push(failure),
                    other => {
                        let display_path = directory.child_path(&failure.name.to_string());
                        let status = other.err().unwrap_or(Status::Malformed);
                        return Err(Failure::status(format!("cannot read {display_path}"), status));
                    }
                }
            }
        }
        directory.entries_vanished |= !names.is_empty();
        Ok(retries)
    }

    /// Returns the entry to retry, or records it as unreadable if a retry is pointless.
    fn retry_entry(
        &mut self,
        directory: &Directory,
        failure: FailedEntry,
        attributes: Attributes,
    ) -> Option<DirectoryEntry> {
        let FailedEntry { name, cookie, ino, status } = failure;
        let display_path = directory.child_path(&name.to_string());
        let lookups = self.lookups.entry(display_path.clone()).or_default();
        *lookups += 1;
        if attributes.ino == ino && !is_gone(status) {
            self.report.unreadable.push(format!("{display_path}: {status}"));
        } else if *lookups > LOOKUPS_MAX {
            self.report.unreadable.push(format!("{display_path}: keeps being replaced"));
        } else {
            return Some(DirectoryEntry { name, cookie, attributes, attributes_valid: true });
        }
        None
    }

    /// Saves the data of `entries` and queues them in `directory`, reusing unchanged entries of the
    /// previous save. Returns the entries that could not be read.
    fn save_entries(
        &mut self,
        directory: &mut Directory<'a>,
        entries: Vec<Listed>,
    ) -> Result<Vec<FailedEntry>, AttemptError> {
        let mut items = Vec::new();
        let mut changed = Vec::new();
        // Unchanged files whose layout is read again. If that fails, the saved one is as good.
        let mut rechecked = BTreeMap::new();
        let (entries, keys): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
        for (dir_entry, &key) in entries.iter().zip(&keys) {
            let cookie = dir_entry.cookie;
            let attributes = dir_entry.attributes;
            let previous = directory.previous.find(self.writer, key, dir_entry.name.as_bytes());
            let is_same_inode =
                |seen| !matches!(seen, Fingerprint::Live { ino, .. } if ino != attributes.ino.0);
            let previous = previous.filter(|previous| previous.seen.is_some_and(is_same_inode));
            let lists =
                previous.as_ref().map(|previous| previous.names.clone()).unwrap_or_default();
            let mut unchanged_entry = previous.filter(|previous| {
                dir_entry.attributes_valid
                    && previous.seen == key.fingerprint(&attributes)
                    && previous.name().is_ok_and(|name| name == dir_entry.name.as_bytes())
            });
            if let Some(entry) = unchanged_entry.take_if(|it| !is_compact(it, &self.writer.packs)) {
                rechecked.insert(cookie, entry);
            }
            let unchanged_entry = unchanged_entry.filter(|entry| self.mark_data_used(entry));
            let is_directory = attributes.kind == FileKind::Directory;
            if self.is_snapshot
                && is_directory
                && let Some(entry) = unchanged_entry.clone()
                && self.mark_all_used(&entry.names)?
            {
                self.cache_subtree(&entry);
                self.progress.add(entry.files.unwrap_or(0), entry.bytes.unwrap_or(0));
                items.push(Ok(Item { cookie, key, entry, children: None }));
                continue;
            }
            let children = is_directory.then(|| {
                let listing = ReadDir::new(self.client(), attributes.ino);
                let listing = if self.is_snapshot { listing } else { listing.include_recreated() };
                (listing, PreviousEntries::new(lists))
            });
            match unchanged_entry {
                Some(mut entry) => {
                    // Recompute the hard link ID. The directory may have been replaced by a fork of
                    // itself, whose files have the same fingerprints but no hard links.
                    entry.link = key.link(&attributes);
                    // The previous save may be from a release that did not record replica counts.
                    entry.replicas = attributes.replicas.chosen().and(Some(attributes.replicas));
                    self.progress.add(0, entry.size.unwrap_or(0));
                    items.push(Ok(Item { cookie, key, entry, children }));
                }
                None => {
                    changed.push((items.len(), dir_entry, key, children));
                    items.push(Err(Status::Internal)); // Placeholder, filled in below.
                }
            }
        }
        let names = changed
            .iter()
            .map(|(_, dir_entry, ..)| (dir_entry.attributes, dir_entry.attributes_valid));
        let details = read::details(self.client(), names);
        let mut files = Vec::new();
        for ((index, dir_entry, key, children), details) in changed.into_iter().zip(details) {
            match details {
                Ok(details) => {
                    let item =
                        self.item(dir_entry.cookie, key, dir_entry.name.as_bytes(), &details);
                    let mut item = Item { children, ..item };
                    if item.children.is_some() {
                        self.reuse_subtree(&mut item);
                    }
                    items[index] = Ok(item);
                    if details.attributes.kind == FileKind::File {
                        files.push((index, details.attributes.ino));
                    }
                }
                Err(status) => self.fail(directory, &mut items[index], status)?,
            }
        }
        self.save_data(directory, &mut items, files)?;
        let mut quotas =
            quotas::read(self.client(), entries.iter().map(|entry| &entry.attributes))?;
        let mut failures = Vec::new();
        for ((dir_entry, item), key) in entries.into_iter().zip(items).zip(keys) {
            let DirectoryEntry { name, cookie, attributes, .. } = dir_entry;
            let ino = attributes.ino;
            let item = item.or_else(|status| {
                if is_gone(status) || attributes.kind != FileKind::File {
                    return Err(status);
                }
                let same = rechecked.remove(&cookie).filter(|entry| self.mark_data_used(entry));
                let link = same.as_ref().and(key.link(&attributes));
                let mut entry =
                    same.or_else(|| self.earlier_version(directory, &name)).ok_or(status)?;
                entry.link = link;
                Ok(Item { cookie, key, entry, children: None })
            });
            match item {
                Ok(mut item) => {
                    item.entry.quota = quotas.remove(&ino);
                    directory.items.push_back(item);
                }
                Err(status) => failures.push(FailedEntry { name, cookie, ino, status }),
            }
        }
        Ok(failures)
    }

    /// Marks a file's objects as used. Returns false if one is missing.
    fn mark_data_used(&mut self, entry: &Entry) -> bool {
        entry.data.iter().all(|extent| self.writer.mark_used(extent.object))
    }

    /// Takes the previous save's version of an unreadable file.
    fn earlier_version(&mut self, directory: &Directory, name: &Name) -> Option<Entry> {
        let found = self.earlier.as_mut()?.find(self.writer, &self.position, name.as_bytes());
        let mut entry = found.filter(|it| it.size.is_some() && self.mark_data_used(it))?;
        entry.seen = None;
        self.report.outdated.push(directory.child_path(&name.to_string()));
        Some(entry)
    }

    fn with_keys(&self, entries: Vec<DirectoryEntry>) -> Result<Vec<Listed>, Failure> {
        let inodes: Vec<_> = entries.iter().map(|entry| (entry.cookie, entry.attributes)).collect();
        Ok(entries.into_iter().zip(self.keys(&inodes)?).collect())
    }

    /// Returns, for each inode, the key under which to look it up in the previous save.
    fn keys(&self, inodes: &[(Cookie, Attributes)]) -> Result<Vec<EntryKey>, Failure> {
        if !self.is_snapshot {
            return Ok(inodes.iter().map(|(cookie, _)| EntryKey::Live(*cookie)).collect());
        }
        let origins =
            compare::origins(self.client(), inodes.iter().map(|(_, attributes)| attributes.ino));
        let origins = origins.map_err(|status| Failure::status("cannot read the snapshot", status));
        Ok(origins?.into_iter().map(EntryKey::Snapshot).collect())
    }

    /// Gives a directory the contents of an identical one in this save, if there is one.
    fn reuse_subtree(&mut self, Item { entry, children, .. }: &mut Item) -> bool {
        let known = entry.seen.and_then(|fingerprint| self.saved_subtrees.get(&fingerprint));
        let Some(Subtree { names, files, bytes }) = known else { return false };
        entry.names = names.clone();
        entry.files = Some(*files);
        entry.bytes = Some(*bytes);
        *children = None;
        self.progress.add(*files, *bytes);
        true
    }

    /// Adds a completely saved directory to [`Saver::saved_subtrees`].
    fn cache_subtree(&mut self, entry: &Entry) {
        if let Some(fingerprint @ Fingerprint::Snapshot { origin: Some(_), .. }) = entry.seen
            && let Some((files, bytes)) = entry.files.zip(entry.bytes)
        {
            let subtree = Subtree { names: entry.names.clone(), files, bytes };
            self.saved_subtrees.insert(fingerprint, subtree);
        }
    }

    /// Marks a subtree of the previous save as used. Returns false if any of its objects is
    /// missing.
    fn mark_all_used(&mut self, lists: &[ObjectName]) -> Result<bool, AttemptError> {
        let work = &self.work;
        let on_list = || interrupt::check_io().and_then(|()| work.heartbeat());
        Ok(self.used_lists.mark_all(self.writer, lists, on_list)?)
    }

    fn item(
        &self,
        cookie: Cookie,
        key: EntryKey,
        name: &[u8],
        details: &read::Details,
    ) -> Item<'a> {
        let mut entry = Entry::new(name, &details.attributes);
        // The fingerprint uses attributes that were fetched before the file's data. If the file
        // changes while it is being read, the next save sees a different fingerprint and rereads
        // it.
        entry.seen = key.fingerprint(&details.attributes);
        entry.link = key.link(&details.attributes);
        if details.attributes.kind == FileKind::Symlink {
            entry.set_target(&details.target);
        }
        let xattrs = details.xattrs.iter();
        entry.attributes = xattrs.map(|(name, value)| Xattr::new(name, value)).collect();
        Item { cookie, key, entry, children: None }
    }

    /// Saves the data of `files`, retrying those that change while they are read.
    fn save_data(
        &mut self,
        directory: &Directory,
        items: &mut [Result<Item<'a>, Status>],
        mut files: Vec<(usize, InodeId)>,
    ) -> Result<(), AttemptError> {
        for attempt in 1..=ATTEMPTS_MAX {
            if files.is_empty() {
                return Ok(());
            }
            let changed = self.read_files(directory, items, &files, attempt)?;
            files.retain(|(index, _)| changed.contains(index));
        }
        let torn = files.iter().filter_map(|(index, _)| items[*index].as_ref().ok());
        self.report.torn.extend(torn.map(|item| directory.child_path(&item.entry.display())));
        Ok(())
    }

    /// Makes one attempt to save the data of `files`. Returns the files that changed during the
    /// attempt.
    fn read_files(
        &mut self,
        directory: &Directory,
        items: &mut [Result<Item<'a>, Status>],
        files: &[(usize, InodeId)],
        attempt: u32,
    ) -> Result<BTreeSet<usize>, AttemptError> {
        let ReadPlan { mut changed, incomplete, mut chunks, calls } =
            self.plan_reads(directory, items, files)?;
        let is_last = attempt == ATTEMPTS_MAX;
        let held = if self.holds_files || is_last { &incomplete[..] } else { &[] };
        self.open(directory, items, held)?;
        for (chunk, read) in pipelined(self.client(), CtrlC::Cancels, calls.into_iter()) {
            match bytes_of(read) {
                Ok(bytes) => {
                    self.progress.add(0, bytes.len() as u64);
                    self.writer.put(&bytes)?;
                }
                Err(status) => {
                    self.check_cluster(directory, status)?;
                    chunks.insert(chunk, Some(status));
                }
            }
        }
        for &(index, ino) in &incomplete {
            let Ok(Item { entry, .. }) = &mut items[index] else { continue };
            let missing = entry.data.iter_mut().filter(|it| !self.writer.mark_used(it.object));
            let missing: Vec<&mut Extent> = missing.collect();
            // Otherwise the file through which a chunk was read has changed or is gone.
            let mut errors = missing.iter().filter_map(|extent| *chunks.get(&extent.object)?);
            let mut error = errors.find(|status| !is_gone(*status));
            if error.is_none() && !missing.is_empty() {
                changed.insert(index);
                if is_last {
                    error = self.read_extents(ino, missing)?;
                }
            }
            if let Some(status) = error {
                self.fail(directory, &mut items[index], status)?;
            }
        }
        self.close(held);
        Ok(changed)
    }

    /// Saves whatever a file that keeps changing now has at these extents. Returns any read error.
    fn read_extents(
        &mut self,
        ino: InodeId,
        extents: Vec<&mut Extent>,
    ) -> Result<Option<Status>, AttemptError> {
        let calls = extents.into_iter().map(|extent| {
            let range = ByteRange { offset: extent.at, length: extent.length };
            (extent, range.length as usize, Call::Read { ino, range })
        });
        for (extent, read) in pipelined(self.client(), CtrlC::Cancels, calls) {
            let bytes = match bytes_of(read) {
                Ok(bytes) => bytes,
                Err(status) => return Ok(Some(status)),
            };
            extent.object = self.writer.put(&bytes)?;
            (extent.skip, extent.length) = (0, bytes.len() as u64);
        }
        Ok(None)
    }

    /// Opens the files. Otherwise a concurrent unlink would free their data, which would read as
    /// zeros.
    fn open(
        &mut self,
        directory: &Directory,
        items: &mut [Result<Item<'a>, Status>],
        files: &[(usize, InodeId)],
    ) -> Result<(), Failure> {
        if self.is_snapshot {
            return Ok(()); // A snapshot's files cannot be unlinked.
        }
        let opens = files.iter().map(|&(index, ino)| (index, 0, Call::Open { ino }));
        for (index, reply) in pipelined(self.client(), CtrlC::Cancels, opens) {
            let status = match reply {
                Ok(Reply::Query(QueryReply::Attributes(now))) if now.links > 0 => continue,
                other => other.err().unwrap_or(Status::Stale),
            };
            self.fail(directory, &mut items[index], status)?;
        }
        Ok(())
    }

    fn close(&mut self, files: &[(usize, InodeId)]) {
        if self.is_snapshot {
            return;
        }
        let releases = files.iter().map(|&(_, ino)| ((), 0, Call::Close { ino }));
        pipelined(self.client(), CtrlC::Cancels, releases).for_each(drop);
    }

    /// Records the extents of `files`, and plans reads for the data that the repository lacks.
    fn plan_reads(
        &mut self,
        directory: &Directory,
        items: &mut [Result<Item<'a>, Status>],
        files: &[(usize, InodeId)],
    ) -> Result<ReadPlan, AttemptError> {
        let mut plan = ReadPlan::default();
        let requests: Vec<_> = files.iter().map(|&(index, ino)| ((index, ino), ino)).collect();
        for ((index, ino), layout) in read::layouts(self.client(), requests.into_iter()) {
            let Ok(Item { entry, .. }) = &mut items[index] else { continue };
            let layout = match layout {
                Ok(layout) => layout,
                Err(status) => {
                    self.fail(directory, &mut items[index], status)?;
                    continue;
                }
            };
            entry.reset_content(&layout.attributes);
            plan.changed.extend(layout.is_torn.then_some(index));
            let mut is_complete = true;
            for DataExtent { range, content } in layout.extents {
                let ByteRange { offset: at, length } = range;
                let (object, skip, total) = match content {
                    ExtentData::Inline(bytes) => {
                        self.put(entry, at, &bytes)?;
                        continue;
                    }
                    ExtentData::Chunk { hash, skip, total } => (ObjectName(hash), skip, total),
                };
                entry.data.push(Extent { at, length, object, skip: skip.into(), inline: false });
                let is_stored = self.writer.mark_used(object);
                if !is_stored && self.pins.as_mut().is_some_and(|pins| pins.defer(object, total)) {
                    continue;
                }
                is_complete &= is_stored;
                if is_stored || plan.chunks.insert(object, None).is_some() {
                    self.progress.add(0, length);
                    continue;
                }
                let call = match length == u64::from(total) {
                    true => Call::Read { ino, range },
                    false => Call::ReadChunk { ino, offset: at },
                };
                plan.calls.push((object, total as usize, call));
            }
            if !is_complete {
                plan.incomplete.push((index, ino));
            }
        }
        Ok(plan)
    }

    /// Stores inline data that arrived with the file's layout.
    fn put(&mut self, entry: &mut Entry, at: u64, bytes: &[u8]) -> Result<(), AttemptError> {
        let length = bytes.len() as u64;
        self.progress.add(0, length);
        if entry.size == Some(length) && length <= INLINE_BYTES_MAX {
            entry.set_inline_data(bytes);
        } else {
            let object = self.writer.put(bytes)?;
            entry.data.push(Extent { at, length, object, skip: 0, inline: true });
        }
        Ok(())
    }

    /// Marks an entry as failed.
    fn fail(
        &self,
        directory: &Directory,
        item: &mut Result<Item<'a>, Status>,
        status: Status,
    ) -> Result<(), Failure> {
        *item = Err(status);
        self.check_cluster(directory, status)
    }

    /// Aborts the save if an error is due to Ctrl-C, or the whole cluster is unavailable.
    fn check_cluster(&self, directory: &Directory, status: Status) -> Result<(), Failure> {
        let is_fatal =
            || status == Status::Interrupted || self.store.lookup(&TreePath::root()).is_err();
        if !is_gone(status) && is_fatal() {
            return Err(Failure::status(format!("cannot read {}", directory.display_path), status));
        }
        Ok(())
    }
}

fn bytes_of(read: Result<Reply, Status>) -> Result<bytes::Bytes, Status> {
    let Reply::Bytes(bytes) = read? else { return Err(Status::Malformed) };
    Ok(bytes)
}

/// Whether the status means that the file was removed or replaced.
fn is_gone(status: Status) -> bool {
    matches!(status, Status::NotFound | Status::Stale)
}
