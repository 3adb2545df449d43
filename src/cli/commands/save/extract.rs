//! Extracts a save (a backup written by `dfs save`) into a staging directory, with the sharing that
//! the cluster had.
//!
//! The basic step changes a directory from one saved version into another, and touches only the
//! entries that differ. A new directory starts empty, or as a fork of its [`Base`]. A directory
//! with snapshots replays its history: it takes the contents of each snapshot in turn, and then its
//! own. Bases and snapshots are kept in the `.snap` of the staging directory meanwhile.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem;
use std::rc::Rc;

use dfs_client::{Call, Client};
use dfs_proto::level::Needs;
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, Replicas};
use dfs_proto::wire::namespace::{NewKind, Op, RemoveTree};

use super::bases::Plan;
use super::check::{child_path, read_list, snapshot_directory, snapshot_path};
use super::data::DataWriter;
use super::forks::{Base, Digest, Forks};
use super::format::{Entry, Kind, ObjectName};
use super::packs::Packs;
use super::quotas::{self, PendingQuota};
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::pipelined::{CtrlC, pipelined};
use crate::tree::builder::{self, LinkId, NewEntry, PendingMetadata, TreeBuilder, cannot_create};
use crate::tree::metadata::EntryMetadata;
use crate::tree::{read, staging, write};

/// The number of entries that are created together.
const BATCH_ENTRIES: usize = 512;

/// A saved entry. For a directory that stands for its base, only the base's entries count.
#[derive(Clone)]
struct Version {
    entry: Rc<Entry>,
    only: Option<Base>,
}

impl From<Entry> for Version {
    fn from(entry: Entry) -> Self {
        Version { entry: Rc::new(entry), only: None }
    }
}

/// A directory entry in the cluster.
#[derive(Clone)]
struct Place {
    parent: InodeId,
    name: Name,
    /// The final path, for messages.
    path: String,
}

/// A directory whose entries have yet to be changed.
struct Update {
    ino: InodeId,
    path: String,
    old: Option<Version>,
    new: Version,
}

/// The work that is left on one tree: the live one, a snapshot or a base.
#[derive(Default)]
struct Pass {
    /// Only the live tree has hard links and snapshots.
    is_live: bool,
    updates: Vec<Update>,
    /// The next batch. Removals go first, because they free names.
    removals: Vec<Op>,
    creations: Vec<(Place, Version)>,
    forks: Vec<(Place, Version, Base)>,
    /// These are set last, because they would affect the changes below them.
    metadata: Vec<PendingMetadata>,
    quotas: Vec<PendingQuota>,
}

/// What is left to do or report after an extraction.
pub struct Extracted {
    /// The staged directory that corresponds to the restored path.
    pub top: InodeId,
    /// A message for each damaged entry.
    pub damaged: Vec<String>,
    pub notes: BTreeSet<String>,
    /// Each saved snapshot, with a directory that has its contents.
    pub snapshots: Vec<(InodeId, Entry)>,
}

/// Where to extract to.
#[derive(Clone, Copy)]
pub struct Target {
    pub staging: InodeId,
    /// The destination or its nearest existing ancestor.
    pub nearest: InodeId,
    /// The replica count of `staging`, and of entries without a saved count.
    pub replicas: Replicas,
}

pub struct Extractor<'a> {
    client: &'a Client,
    target: Target,
    /// The replica count of each extracted directory for which the save specifies one.
    replicas: BTreeMap<InodeId, Replicas>,
    packs: Packs,
    forks: Forks,
    /// The bases that have been built.
    bases: HashMap<Base, (InodeId, Version)>,
    /// The snapshots that are still to be built, by the path of their directory.
    snapshots: BTreeMap<String, Vec<Entry>>,
    temporary_names: u64,
    pass: Pass,
    result: Extracted,
    builder: TreeBuilder<'a>,
    progress: Progress,
}

fn malformed(display_path: &str, reason: &str) -> Failure {
    Failure::new(format!("{display_path}: invalid entry in the save ({reason})"))
}

impl Place {
    fn of(parent: InodeId, path: String, entry: &Entry) -> Result<Self, Failure> {
        let name = entry.name().and_then(|name| Name::new(name).map_err(|it| it.to_string()));
        Ok(Place { parent, name: name.map_err(|reason| malformed(&path, &reason))?, path })
    }

    fn removal(&self, kind: Kind) -> Op {
        let (parent, name) = (self.parent, self.name.clone());
        match kind {
            Kind::Directory => {
                Op::RemoveTree(Needs(RemoveTree { parent, name, required_owner: None }))
            }
            _ => Op::Unlink { parent, name },
        }
    }
}

impl<'a> Extractor<'a> {
    pub fn new(
        client: &'a Client,
        packs: Packs,
        forks: Forks,
        target: Target,
        progress: Progress,
    ) -> Self {
        Extractor {
            client,
            target,
            replicas: BTreeMap::new(),
            packs,
            forks,
            bases: HashMap::new(),
            snapshots: BTreeMap::new(),
            temporary_names: 0,
            pass: Pass { is_live: true, ..Pass::default() },
            result: Extracted {
                top: target.staging,
                damaged: Vec::new(),
                notes: BTreeSet::new(),
                snapshots: Vec::new(),
            },
            builder: TreeBuilder::new(client),
            progress,
        }
    }

    /// Adds the snapshots of the tree at `path`.
    pub fn add_snapshots(&mut self, path: &str, snapshots: Vec<Entry>) {
        for snapshot in snapshots {
            self.snapshots.entry(snapshot_directory(path, &snapshot)).or_default().push(snapshot);
        }
    }

    /// Stages the contents of the saved directory at `path`.
    pub fn extract_contents(mut self, path: &str, mut entry: Entry) -> Result<Extracted, Failure> {
        let ino = self.target.staging;
        if !self.snapshots.contains_key(path) {
            self.pass.updates.push(Update { ino, path: path.into(), old: None, new: entry.into() });
            return self.finish();
        }
        // The staging directory must stay private, so it cannot take the modes of the snapshots.
        let place = self.temporary_place(path);
        entry.quota = None;
        self.place(place.clone(), None, entry.into())?;
        self.complete_pass()?;
        staging::move_staged(self.client, self.look_up(&place)?, ino)
            .map_err(cannot_create(path))?;
        self.pass.removals.push(place.removal(Kind::Directory));
        self.finish()
    }

    /// Stages entries with the given paths, each inside the one before.
    pub fn extract_nested(mut self, entries: Vec<(String, Entry)>) -> Result<Extracted, Failure> {
        for (path, entry) in entries {
            let place = Place::of(self.result.top, path, &entry)?;
            let is_directory = entry.kind == Kind::Directory;
            self.place(place.clone(), None, entry.into())?;
            self.flush()?;
            if is_directory {
                self.result.top = self.look_up(&place)?;
            }
        }
        self.finish()
    }

    fn finish(mut self) -> Result<Extracted, Failure> {
        self.complete_pass()?;
        // These belong to other snapshots, or to directories that the saved tree lacks.
        while let Some(path) = self.snapshots.keys().next().cloned() {
            let place = self.temporary_place(&path);
            self.replay_snapshots(&place, None)?;
            self.pass.removals.push(place.removal(Kind::Directory));
            self.flush()?;
        }
        Ok(Extracted { damaged: self.builder.errors, ..self.result })
    }

    fn complete_pass(&mut self) -> Result<(), Failure> {
        self.flush()?;
        while let Some(update) = self.pass.updates.pop() {
            self.update(update)?;
            if self.pass.updates.is_empty() {
                self.flush()?;
            }
        }
        self.builder.directories = mem::take(&mut self.pass.metadata);
        self.builder.finish()?;
        for quota in mem::take(&mut self.pass.quotas) {
            self.result.notes.extend(quota.restore(self.client, self.target.nearest)?);
        }
        Ok(())
    }

    /// Changes a directory from `old` to `new` in a pass of its own, and returns a snapshot of it.
    fn capture(
        &mut self,
        place: Place,
        old: Option<Version>,
        new: Version,
    ) -> Result<InodeId, Failure> {
        self.remove()?;
        let outer = mem::take(&mut self.pass);
        self.place(place.clone(), old, new)?;
        self.complete_pass()?;
        self.pass = outer;
        let Place { parent, name, path } = self.temporary_place(&place.path);
        write::snapshot_into(self.client, self.look_up(&place)?, parent, name)
            .map_err(cannot_create(&path))
    }

    /// Takes a directory through its snapshots. Returns the version that it is left with.
    fn replay_snapshots(
        &mut self,
        place: &Place,
        mut old: Option<Version>,
    ) -> Result<Option<Version>, Failure> {
        for snapshot in self.snapshots.remove(&place.path).unwrap_or_default() {
            let place = Place { path: snapshot_path(&place.path, &snapshot), ..place.clone() };
            let new = Version::from(snapshot.clone());
            let ino = self.capture(place, old.replace(new.clone()), new)?;
            self.result.snapshots.push((ino, snapshot));
        }
        Ok(old)
    }

    /// Queues the work that puts `new` where the cluster has `old`.
    fn place(
        &mut self,
        place: Place,
        mut old: Option<Version>,
        new: Version,
    ) -> Result<(), Failure> {
        let is_directory = new.entry.kind == Kind::Directory;
        if is_directory && self.pass.is_live {
            old = self.replay_snapshots(&place, old)?;
        }
        let base = self.forks.base(&new.entry, self.pass.is_live).filter(|_| new.only.is_none());
        if let Some(old) = old {
            if is_directory && (base.is_none() || base == self.forks.base(&old.entry, false)) {
                return self.enter(self.look_up(&place)?, place.path, old, new);
            }
            self.pass.removals.push(place.removal(old.entry.kind));
        }
        match base {
            Some(base) => {
                self.build_family([(base, place.path.clone(), new.entry.clone())])?;
                self.pass.forks.push((place, new, base));
            }
            None => self.pass.creations.push((place, new)),
        }
        if self.pass.creations.len() + self.pass.forks.len() >= BATCH_ENTRIES {
            self.flush()?;
        }
        Ok(())
    }

    /// Builds the bases before any other files, because each needs a temporary copy.
    pub fn build_bases(&mut self, plan: Plan) -> Result<(), Failure> {
        plan.families.into_iter().try_for_each(|family| {
            self.build_family(family.into_iter().map(|it| (it.base, it.path, it.entry.into())))
        })
    }

    /// Takes a temporary directory through those of the bases that are still missing.
    fn build_family(
        &mut self,
        members: impl IntoIterator<Item = (Base, String, Rc<Entry>)>,
    ) -> Result<(), Failure> {
        let place = self.temporary_place("");
        let mut old = None;
        for (base, path, entry) in members {
            if !self.bases.contains_key(&base) {
                let (place, new) =
                    (Place { path, ..place.clone() }, Version { entry, only: Some(base) });
                let ino = self.capture(place, old.replace(new.clone()), new.clone())?;
                self.bases.insert(base, (ino, new));
            }
        }
        if old.is_some() {
            self.pass.removals.push(place.removal(Kind::Directory));
        }
        Ok(())
    }

    /// Whether the live tree has more here than a snapshot or a fork provides.
    fn needs_visit(&self, path: &str, entry: &Entry) -> bool {
        let has_snapshots = || {
            let prefix = format!("{}/", path.trim_end_matches('/'));
            let next = self.snapshots.range(prefix.clone()..).next();
            self.snapshots.contains_key(path) || next.is_some_and(|(it, _)| it.starts_with(&prefix))
        };
        self.pass.is_live
            && (self.forks.has_links(entry) || entry.kind == Kind::Directory && has_snapshots())
    }

    fn digests(&self, version: &Version) -> &[Digest] {
        let all = self.forks.entries(&version.entry);
        &all[..version.only.map_or(all.len(), |base| base.length)]
    }

    fn is_whole(&self, version: &Version) -> bool {
        self.digests(version).len() == self.forks.entries(&version.entry).len()
    }

    /// Starts changing an existing directory. Leaves it alone if possible, which keeps it shared.
    fn enter(
        &mut self,
        ino: InodeId,
        path: String,
        old: Version,
        new: Version,
    ) -> Result<(), Failure> {
        let parse = |entry| entry_metadata(entry).map_err(|reason| malformed(&path, &reason));
        let (before, metadata) = (parse(&old.entry)?, parse(&new.entry)?);
        if before == metadata
            && (old.entry.quota, old.entry.replicas) == (new.entry.quota, new.entry.replicas)
            && self.digests(&old) == self.digests(&new)
            && !self.needs_visit(&path, &new.entry)
        {
            return Ok(());
        }
        // New entries must not inherit an ACL, and may exceed a quota.
        let xattrs = before.xattrs.into_iter().map(|(name, _)| write::remove_xattr(ino, name));
        let calls: Vec<Call> =
            old.entry.quota.map(|_| quotas::removal(ino)).into_iter().chain(xattrs).collect();
        for call in calls {
            self.client.call(call).map_err(cannot_create(&path))?;
        }
        if old.entry.replicas != new.entry.replicas {
            set_replicas(
                self.client,
                ino,
                &path,
                new.entry.replicas.unwrap_or(self.target.replicas),
            )?;
        }
        self.pass.metadata.push(PendingMetadata { ino, display_path: path.clone(), metadata });
        self.queue(Update { ino, path, old: Some(old), new });
        Ok(())
    }

    fn queue(&mut self, update: Update) {
        let entry = &update.new.entry;
        self.replicas.remove(&update.ino);
        self.replicas.extend(entry.replicas.map(|count| (update.ino, count)));
        self.pass.quotas.extend(PendingQuota::of(entry, update.ino, &update.path));
        self.pass.updates.push(update);
    }

    fn update(&mut self, Update { ino, path, old, new }: Update) -> Result<(), Failure> {
        let is_plain = old.is_none() && new.only.is_none();
        let set = |version: Option<&Version>| -> HashSet<Digest> {
            version.into_iter().flat_map(|version| self.digests(version)).copied().collect()
        };
        let (present, wanted) = (set(old.as_ref()), set(Some(&new).filter(|_| !is_plain)));
        let mut changed_directories = BTreeMap::new();
        // Versions of a large directory share most of their list objects.
        let mut unchanged = HashSet::<ObjectName>::new();
        if let Some(old) = &old
            && self.is_whole(old)
            && self.is_whole(&new)
            && !self.needs_visit(&path, &new.entry)
        {
            let lists: HashSet<_> = old.entry.names.iter().collect();
            unchanged.extend(new.entry.names.iter().filter(|list| lists.contains(list)));
        }
        let is_changed = |list: &&ObjectName| !unchanged.contains(*list);
        for &list in old.iter().flat_map(|old| &old.entry.names).filter(is_changed) {
            for entry in self.read_list(list, &path) {
                let digest = self.forks.digest(&entry);
                if present.contains(&digest) && !wanted.contains(&digest) {
                    let place = Place::of(ino, child_path(&path, &entry), &entry)?;
                    match entry.kind {
                        Kind::Directory => {
                            _ = changed_directories.insert(place.name, Version::from(entry))
                        }
                        kind => self.pass.removals.push(place.removal(kind)),
                    }
                }
            }
        }
        for &list in new.entry.names.iter().filter(is_changed) {
            for entry in self.read_list(list, &path) {
                let place = Place::of(ino, child_path(&path, &entry), &entry)?;
                let new = Version::from(entry);
                match (!is_plain).then(|| self.forks.digest(&new.entry)) {
                    Some(digest) if !wanted.contains(&digest) => {}
                    Some(digest) if present.contains(&digest) => {
                        if self.needs_visit(&place.path, &new.entry) {
                            self.place(place, Some(new.clone()), new)?;
                        }
                    }
                    _ => {
                        let old = changed_directories.remove(&place.name);
                        self.place(place, old, new)?;
                    }
                }
            }
        }
        for name in changed_directories.into_keys() {
            let place = Place { parent: ino, name, path: String::new() };
            self.pass.removals.push(place.removal(Kind::Directory));
        }
        Ok(())
    }

    fn read_list(&mut self, list: ObjectName, path: &str) -> Vec<Entry> {
        read_list(&mut self.packs, list).unwrap_or_else(|reason| {
            self.builder.errors.push(format!("entries of {path} ({reason})"));
            Vec::new()
        })
    }

    fn look_up(&self, place: &Place) -> Result<InodeId, Failure> {
        read::look_up(self.client, place.parent, &place.name).map_err(cannot_create(&place.path))
    }

    fn temporary_place(&mut self, path: &str) -> Place {
        self.temporary_names += 1;
        let parent = self.target.staging;
        let name = format!("{}-{}-{}", staging::RESTORE, parent.0, self.temporary_names);
        Place { parent, name: Name::new(name).expect("a valid name"), path: path.into() }
    }

    fn replicas_of(&self, directory: InodeId) -> Replicas {
        self.replicas.get(&directory).copied().unwrap_or(self.target.replicas)
    }

    fn remove(&mut self) -> Result<(), Failure> {
        write::remove(self.client, mem::take(&mut self.pass.removals))
            .map_err(|status| Failure::status("cannot restore forks and snapshots", status))
    }

    /// Runs the current batch.
    fn flush(&mut self) -> Result<(), Failure> {
        self.remove()?;
        let calls = mem::take(&mut self.pass.forks).into_iter().map(|(place, new, base)| {
            let (source, old) = self.bases[&base].clone();
            ((place.path, old, new), 0, write::fork(source, place.parent, place.name))
        });
        let calls: Vec<_> = calls.collect();
        for ((path, old, new), reply) in pipelined(self.client, CtrlC::Cancels, calls.into_iter()) {
            match write::created(reply) {
                Ok(ino) => self.enter(ino, path, old, new)?,
                Err(Status::Exists) => {} // A save of the live tree can list a name twice.
                Err(status) => return Err(cannot_create(&path)(status)),
            }
        }
        // A file always inherits its replica count from its parent directory, so the parent's count
        // is changed temporarily where it differs.
        let mut groups = BTreeMap::<Replicas, Vec<_>>::new();
        for (place, new) in mem::take(&mut self.pass.creations) {
            let replicas = new.entry.replicas.unwrap_or(self.target.replicas);
            groups.entry(replicas).or_default().push((place, new));
        }
        for (replicas, group) in groups {
            let mut parents: BTreeMap<_, _> =
                group.iter().map(|(place, _)| (place.parent, &place.path)).collect();
            parents.retain(|parent, _| self.replicas_of(*parent) != replicas);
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

    fn create_entries(&mut self, batch: &[(Place, Version)]) -> Result<(), Failure> {
        let mut names = Vec::new();
        for (Place { parent, name, path }, Version { entry, .. }) in batch.iter().cloned() {
            let metadata = entry_metadata(&entry).map_err(|reason| malformed(&path, &reason))?;
            let link = entry.link.filter(|_| self.pass.is_live).map(LinkId);
            names.push(NewEntry { parent, name, display_path: path, metadata, link, ino: None });
        }
        let mut writer = DataWriter {
            client: self.client,
            packs: &mut self.packs,
            progress: &mut self.progress,
        };
        self.builder.create_batch_with(&mut names, |builder, names, files| {
            let files: Vec<_> = files.into_iter().map(|at| (at, &*batch[at].1.entry)).collect();
            writer.write(builder, names, &files)
        })?;
        self.pass.metadata.append(&mut self.builder.directories);
        for (NewEntry { ino, display_path: path, .. }, (_, new)) in names.into_iter().zip(batch) {
            match ino.filter(|_| new.entry.kind == Kind::Directory) {
                Some(ino) => self.queue(Update { ino, path, old: None, new: new.clone() }),
                None => self.progress.add(1, 0),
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
        Failure::status(format!("cannot restore the replica count of {display_path}"), status)
    })
}

/// Applies a saved entry's metadata to an existing inode.
pub fn set_metadata(client: &Client, ino: InodeId, entry: &Entry) -> Result<(), Failure> {
    let display_path = entry.display();
    let metadata = entry_metadata(entry).map_err(|reason| malformed(&display_path, &reason))?;
    builder::set_metadata(client, [(ino, &display_path[..], &metadata, 0)].into_iter())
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
