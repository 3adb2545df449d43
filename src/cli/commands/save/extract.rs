//! Extracts a save (a backup written by `dfs save`) into a staging directory, with the sharing that
//! the cluster had.
//!
//! The basic step changes a directory from one saved version into another, and touches only the
//! entries that differ. It first builds the images of the [`Plan`], which are kept in the `.snap`
//! of a temporary directory meanwhile. Then it builds the live tree from forks of them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem;
use std::rc::Rc;

use dfs_client::{Call, Client};
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, Replicas};
use dfs_proto::wire::namespace::{NewKind, Op, RemoveTree};

use super::check::{child_path, read_list};
use super::data::DataWriter;
use super::forks::{Digest, Forks};
use super::format::{Entry, Kind, ObjectName};
use super::image::{ImageId, Version, digests};
use super::packs::Packs;
use super::plan::Plan;
use super::quotas::{self, PendingQuota};
use super::schedule::Step;
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::pipelined::{CtrlC, pipelined};
use crate::tree::builder::{LinkId, NewEntry, PendingMetadata, TreeBuilder, cannot_create};
use crate::tree::metadata::EntryMetadata;
use crate::tree::{read, staging, write};

/// The number of entries that are created together.
const BATCH_ENTRIES: usize = 512;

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

/// The directory that is taken through the images of a family.
struct WorkingDirectory {
    place: Place,
    ino: InodeId,
    version: Version,
}

/// The work that is left on the live tree, or on a batch of images.
#[derive(Default)]
struct Pass {
    /// Only the live tree has hard links.
    is_live: bool,
    updates: Vec<Update>,
    /// The next batch. Removals go first, because they free names.
    removals: Vec<Op>,
    creations: Vec<(Place, Version)>,
    forks: Vec<(Place, Version, ImageId)>,
    /// These are set last, because they would affect the changes below them.
    metadata: Vec<PendingMetadata>,
    quotas: Vec<PendingQuota>,
}

/// What is left to do or report after an extraction.
pub(crate) struct Extracted {
    /// The staged directory that corresponds to the restored path.
    pub top: InodeId,
    /// A message for each damaged entry.
    pub damaged: Vec<String>,
    pub notes: BTreeSet<String>,
    /// Each saved snapshot, with a directory that has its contents.
    pub snapshots: Vec<(InodeId, Entry)>,
    /// Removes those directories from the staging directory.
    pub cleanup: Option<Op>,
}

/// Where to extract to.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub staging: InodeId,
    /// The destination or its nearest existing ancestor.
    pub nearest: InodeId,
    /// The replica count of `staging`, and of entries without a saved count.
    pub replicas: Replicas,
}

pub(crate) struct Extractor<'a> {
    client: &'a Client,
    target: Target,
    /// The replica count of each extracted directory for which the save specifies one.
    replicas: BTreeMap<InodeId, Replicas>,
    packs: Packs,
    forks: Forks,
    plan: Plan,
    /// The images that have been built.
    images: HashMap<ImageId, InodeId>,
    /// By family.
    working: BTreeMap<usize, WorkingDirectory>,
    temporary_names: u64,
    pass: Pass,
    result: Extracted,
    builder: TreeBuilder<'a>,
    progress: Progress,
}

fn malformed(display_path: &str, reason: &str) -> Failure {
    Failure::new(format!("{display_path}: invalid entry in the save ({reason})"))
}

fn cannot_share(status: Status) -> Failure {
    Failure::status("cannot restore forks and snapshots", status)
}

impl Place {
    fn of(parent: InodeId, path: String, entry: &Entry) -> Result<Self, Failure> {
        let name = entry.name().and_then(|name| Name::new(name).map_err(|it| it.to_string()));
        Ok(Place { parent, name: name.map_err(|reason| malformed(&path, &reason))?, path })
    }

    fn removal(&self, kind: Kind) -> Op {
        let (parent, name) = (self.parent, self.name.clone());
        match kind {
            Kind::Directory => Op::RemoveTree(RemoveTree { parent, name, required_owner: None }),
            _ => Op::Unlink { parent, name },
        }
    }
}

impl<'a> Extractor<'a> {
    pub(crate) fn new(
        client: &'a Client,
        packs: Packs,
        forks: Forks,
        plan: Plan,
        target: Target,
        progress: Progress,
    ) -> Self {
        Extractor {
            client,
            target,
            replicas: BTreeMap::new(),
            packs,
            forks,
            plan,
            images: HashMap::new(),
            working: BTreeMap::new(),
            temporary_names: 0,
            pass: Pass::default(),
            result: Extracted {
                top: target.staging,
                damaged: Vec::new(),
                notes: BTreeSet::new(),
                snapshots: Vec::new(),
                cleanup: None,
            },
            builder: TreeBuilder::new(client),
            progress,
        }
    }

    /// Builds the images, including those of the `snapshots`. This must come first.
    pub(crate) fn build_images(&mut self, snapshots: Vec<Entry>) -> Result<(), Failure> {
        if !self.plan.batches.is_empty() {
            let store = self.create_image_store().map_err(cannot_share)?;
            for batch in mem::take(&mut self.plan.batches) {
                self.prepare_images(&batch)?;
                self.freeze_images(&batch, store)?;
                self.remove_working(batch.iter().filter(|it| it.is_last).map(|it| it.family))?;
            }
        }
        // Without forks, the last image of a family may have no step.
        self.remove_working(Vec::from_iter(self.working.keys().copied()))?;

        for snapshot in snapshots {
            let image = self.plan.image_of(&self.forks, &snapshot).expect("a planned snapshot");
            self.result.snapshots.push((self.images[&image], snapshot));
        }
        self.pass.is_live = true;
        Ok(())
    }

    /// Gives the working directories the contents of their next images.
    fn prepare_images(&mut self, batch: &[Step]) -> Result<(), Failure> {
        let mut created = Vec::new();
        for step in batch {
            let image = &self.plan.images[step.image];
            let (path, new) = (image.path.clone(), image.version.clone());
            if let Some(working) = self.working.get_mut(&step.family) {
                let (ino, old) = (working.ino, mem::replace(&mut working.version, new.clone()));
                self.enter(ino, path, old, new)?;
            } else {
                let place = Place { parent: self.target.staging, name: self.new_name(), path };
                self.pass.creations.push((place.clone(), new.clone()));
                created.push((step.family, place, new));
            }
        }
        self.complete_pass()?;

        for (family, place, version) in created {
            let ino = self.look_up(&place)?;
            self.working.insert(family, WorkingDirectory { place, ino, version });
        }
        Ok(())
    }

    /// Returns a `.snap` for the images. The staging directory's own would displace a saved entry
    /// of that name.
    fn create_image_store(&mut self) -> Result<InodeId, Status> {
        let place =
            Place { parent: self.target.staging, name: self.new_name(), path: String::new() };
        self.result.cleanup = Some(place.removal(Kind::Directory));

        let create = write::create(place.parent, place.name, NewKind::Directory, 0o700, (0, 0));
        let directory = write::created(self.client.call(create))?;
        write::created(self.client.call(Call::Op(Op::OpenSnapshots(directory))))
    }

    fn freeze_images(&mut self, batch: &[Step], store: InodeId) -> Result<(), Failure> {
        let mut calls = Vec::new();
        for step in batch {
            let source = self.working[&step.family].ino;
            calls.push((step.image, 0, write::fork(source, store, self.new_name())));
        }
        for (image, reply) in pipelined(self.client, CtrlC::Cancels, calls.into_iter()) {
            let path = &self.plan.images[image].path;
            self.images.insert(image, write::created(reply).map_err(cannot_create(path))?);
        }
        Ok(())
    }

    fn remove_working(&mut self, families: impl IntoIterator<Item = usize>) -> Result<(), Failure> {
        let finished = families.into_iter().filter_map(|family| self.working.remove(&family));
        self.pass.removals.extend(finished.map(|working| working.place.removal(Kind::Directory)));
        self.remove()
    }

    /// Stages the contents of the saved directory at `path`.
    pub(crate) fn extract_contents(
        mut self,
        path: &str,
        entry: Entry,
    ) -> Result<Extracted, Failure> {
        let (ino, new) = (self.target.staging, self.whole(entry));
        self.pass.updates.push(Update { ino, path: path.into(), old: None, new });
        self.finish()
    }

    /// Stages entries with the given paths, each inside the one before.
    pub(crate) fn extract_nested(
        mut self,
        entries: Vec<(String, Entry)>,
    ) -> Result<Extracted, Failure> {
        for (path, entry) in entries {
            let place = Place::of(self.result.top, path, &entry)?;
            let is_directory = entry.kind == Kind::Directory;
            self.place(place.clone(), entry)?;
            self.flush()?;
            if is_directory {
                self.result.top = self.look_up(&place)?;
            }
        }
        self.finish()
    }

    fn finish(mut self) -> Result<Extracted, Failure> {
        self.complete_pass()?;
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

    /// Queues the creation of an entry, as a fork if there is an image for it.
    fn place(&mut self, place: Place, entry: Entry) -> Result<(), Failure> {
        let image = match entry.kind {
            Kind::Directory if self.pass.is_live => self.plan.base_of(&place.path, &entry),
            Kind::Directory => self.plan.image_of(&self.forks, &entry),
            _ => None,
        };
        let new = self.whole(entry);
        match image.filter(|image| self.images.contains_key(image)) {
            Some(image) => self.pass.forks.push((place, new, image)),
            None => self.pass.creations.push((place, new)),
        }

        if self.pass.creations.len() + self.pass.forks.len() >= BATCH_ENTRIES {
            self.flush()?;
        }
        Ok(())
    }

    fn whole(&self, entry: Entry) -> Version {
        Version { items: self.forks.items(&entry), entry: Rc::new(entry) }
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
            && old.items == new.items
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
        let is_whole = new.items.len() == self.forks.items(&new.entry).len();
        let locate = |entry: &Entry| Place::of(ino, child_path(&path, entry), entry);
        if old.is_none() && is_whole {
            for &list in &new.entry.names {
                for entry in self.read_list(list, &path) {
                    self.place(locate(&entry)?, entry)?;
                }
            }
            return Ok(());
        }

        let old = old.unwrap_or_else(|| self.whole(Entry::default()));
        self.for_each_only_in(&old, &new, &path, |this, entry| {
            this.pass.removals.push(locate(&entry)?.removal(entry.kind));
            Ok(())
        })?;
        self.for_each_only_in(&new, &old, &path, |this, entry| this.place(locate(&entry)?, entry))
    }

    /// Visits the entries of `version` that `other` lacks.
    fn for_each_only_in(
        &mut self,
        version: &Version,
        other: &Version,
        path: &str,
        visit: impl Fn(&mut Self, Entry) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut wanted: HashSet<Digest> = &digests(&version.items) - &digests(&other.items);
        // Versions of a large directory share most of their lists, which seldom have to be read.
        let common: HashSet<_> = other.entry.names.iter().collect();
        let mut lists = version.entry.names.clone();
        lists.sort_by_key(|list| common.contains(list));

        for list in lists {
            if wanted.is_empty() {
                break;
            }
            for entry in self.read_list(list, path) {
                if wanted.remove(&self.forks.digest(&entry)) {
                    visit(self, entry)?;
                }
            }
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

    fn new_name(&mut self) -> Name {
        self.temporary_names += 1;
        let name = format!("{}-{}", staging::RESTORE, self.temporary_names);
        Name::new(name).expect("a valid name")
    }

    fn replicas_of(&self, directory: InodeId) -> Replicas {
        self.replicas.get(&directory).copied().unwrap_or(self.target.replicas)
    }

    fn remove(&mut self) -> Result<(), Failure> {
        write::remove(self.client, mem::take(&mut self.pass.removals)).map_err(cannot_share)
    }

    /// Runs the current batch.
    fn flush(&mut self) -> Result<(), Failure> {
        self.remove()?;
        let calls = mem::take(&mut self.pass.forks).into_iter().map(|(place, new, image)| {
            let (source, old) = (self.images[&image], self.plan.images[image].version.clone());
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

pub(crate) fn set_replicas(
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
pub(crate) fn set_metadata(client: &Client, ino: InodeId, entry: &Entry) -> Result<(), Failure> {
    let display_path = entry.display();
    let metadata = entry_metadata(entry).map_err(|reason| malformed(&display_path, &reason))?;
    TreeBuilder::new(client).set_metadata([(ino, &display_path[..], &metadata, 0)].into_iter())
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
