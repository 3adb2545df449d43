//! `dfs save`: writes an incremental backup, called a save, to a local directory, called the
//! repository. Takes a snapshot, has [`super::walk`] store it, publishes the manifest and prunes.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::time::Duration;

use dfs_client::StatusReport;
use dfs_proto::health;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, ROOT};
use dfs_proto::wire::internal::saves::SaveId;

use super::directory::warn_of_bypassed;
use super::disk::{self, ActingUser, Disk};
use super::format::Manifest;
use super::incremental::EarlierVersions;
use super::packs::{PackWriter, Packs};
use super::pins::{self, Pins};
use super::report::Saved;
use super::repository::{self, Repository, SAVES, WorkDir};
use super::snapshot::TempSnapshot;
use super::walk::Saver;
use super::{check, fit, history, safeguards, user_snapshots};
use crate::failure::Failure;
use crate::host::mounts;
use crate::interrupt;
use crate::output::progress::{self, Progress};
use crate::store::{Store, TreePath};
use crate::tree::read;

pub struct Options<'a> {
    pub target: &'a Path,
    /// Number of saves to retain.
    pub keep: Option<usize>,
    /// Skip unreadable files instead of failing. An automatic save keeps their previous version.
    pub partial: bool,
    /// The expected interval between saves.
    pub every: Option<Duration>,
    /// Save an empty directory even over the files of another cluster.
    pub allows_empty: bool,
    /// For an automatic save, the one before it.
    pub previous: Option<&'a SaveId>,
    /// Take no snapshot, because writers need the space that it would hold.
    pub live: bool,
    /// Publish under the name of `previous`. See [`Manifest::copy`].
    pub is_copy: bool,
}

/// Saves the directory at `path`.
pub fn run(store: &Store, path: &TreePath, options: &Options) -> Result<Saved, Failure> {
    let top = store.find_source(path)?;
    if top.kind != FileKind::Directory {
        let reason = "not a directory; use `dfs get` for a single file";
        return Err(Failure::new(format!("{}: {reason}", path.display())));
    }
    if mounts::leads_into_cluster(options.target) {
        return Err(Failure::new(format!(
            "{}: is on a dfs mount, which is in memory; choose a directory on a disk",
            options.target.display()
        )));
    }
    safeguards::check_no_restore(store)?;
    let location = history::location(options.target);
    safeguards::check_repository_present(store, path, options.target, &location)?;
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let disk = Disk::new(|_| interrupt::check_io());
    let report = store.report().map_err(|error| Failure::status("status", error.status))?;
    let _user = options.previous.is_none().then(|| act_as_saver(options.target, &report));
    let repository = match options.previous {
        // A node has just found its directory. If that is gone now, its disk may be unmounted.
        Some(_) => Repository::prepare_existing(options.target, &disk)?,
        None => Repository::prepare(options.target, &disk)?,
    };
    let expects_loss = options.partial && health::lost_chunks(&report) > 0;
    let pin_file = Cell::new(pins::begin_save(store)?.filter(|_| !expects_loss));
    let job = Job {
        store,
        path,
        top,
        options,
        repository,
        report,
        pin_file,
        is_disk_full: Cell::new(false),
    };
    let saved = job.save_making_room(&disk)?;
    if let Err(status) = history::record(store, path.absolute().display(), &location, options.every)
        && options.every.is_some()
    {
        tracing::warn!(%status, "cannot record this save in the cluster for `dfs status`");
    }
    Ok(saved)
}

/// Makes root write as the user who saves into `target`, who could not read root's files. Merely
/// owning the directory is not enough, because a save reveals everybody's files.
fn act_as_saver(target: &Path, report: &StatusReport) -> Option<ActingUser> {
    ActingUser::owner_of(&target.join(SAVES)).or_else(|| {
        let saver = report.findings.0.saves.0.as_ref()?.report.as_ref()?;
        let is_same =
            Path::new(&saver.directory).canonicalize().ok()? == target.canonicalize().ok()?;
        is_same.then(|| ActingUser::owner_of(target))?
    })
}

struct Job<'a> {
    store: &'a Store,
    path: &'a TreePath,
    top: Attributes,
    options: &'a Options<'a>,
    repository: Repository,
    /// The state of the cluster before the save.
    report: StatusReport,
    /// Given up if a chunk cannot be pinned or read, because only a walk that reads the data itself
    /// can tell which files are affected.
    pin_file: Cell<Option<InodeId>>,
    /// Whether the current attempt has run out of disk space.
    is_disk_full: Cell<bool>,
}

impl Job<'_> {
    fn failed(&self, error: io::Error) -> Failure {
        self.is_disk_full.set(self.is_disk_full.get() || disk::is_full(&error));
        Failure::local(format!("cannot save into {}", self.options.target.display()), &error)
    }

    /// Saves. If the disk is full, prunes and tries again. An automatic save then keeps half as
    /// many saves each time, because current files matter more than their history.
    fn save_making_room(&self, disk: &Disk) -> Result<Saved, Failure> {
        let series = self.options.previous.map(|save| save.series.to_string());
        let mut count = self.options.keep.unwrap_or(0);
        loop {
            let failure = match self.save() {
                Err(failure) if self.is_disk_full.take() => failure,
                result => return result,
            };
            if let Some(obstacle) = self.repository.pruning_obstacle() {
                return Err(Failure::new(format!("{failure}; {obstacle}")));
            }
            let Some(keep) = self.options.keep else { return Err(failure) };
            let kept = |other: &str| if series.as_deref() == Some(other) { count } else { keep };
            let pruned =
                self.repository.remove_saves(disk, &self.path.bytes(), kept).and_then(|()| {
                    self.repository.remove_packs(disk, &WorkDir::create(&self.repository, disk)?)
                });
            if let Err(error) = pruned {
                tracing::debug!(%error, "cannot free disk space");
            }
            if count == 0 {
                return Err(failure);
            }
            count = if series.is_some() { count / 2 } else { 0 };
        }
    }

    fn save(&self) -> Result<Saved, Failure> {
        let Job { store, path, options, repository, .. } = self;
        let failed = |error| self.failed(error);
        let time = repository::now_after(options.previous.map_or("", |save| &save.name));
        let (space, map) = (store.space()?, store.map()?);
        // Taking the snapshot can be slow, so do it before creating the `WorkDir`. Other commands
        // delete a `WorkDir` whose heartbeat stops.
        let snapshot = match options.live {
            true => Err(Status::NoSpace),
            false => TempSnapshot::create(store, path, self.top.ino)?,
        };
        let snapshots = user_snapshots::list(store, path)?;
        let disk = Disk::new(|_| interrupt::check_io());
        let work = WorkDir::create(repository, &disk).map_err(failed)?;
        let mut packs = Packs::new(repository.packs_path());
        packs.load_all().map_err(failed)?;
        let last = repository.last_save(&path.bytes()).map_err(failed)?;
        let mut writer = PackWriter::new(packs, disk, work.path.clone());
        let pin_file = self.pin_file.get();
        let (mut save, mut saved) =
            match self.walk(&mut writer, &work, snapshot, snapshots, last.as_ref()) {
                Err(failure) if store.is_over() && !self.is_disk_full.get() => {
                    let _ = writer.finish(); // The next save need not copy this data again.
                    return Err(Failure::new(format!(
                        "{failure}. The save may have given way to writers that needed \
                         the space of replaced files"
                    )));
                }
                Err(failure) if self.pin_file.get() != pin_file => {
                    tracing::debug!(%failure, "saving again without pins");
                    writer.finish().map_err(failed)?;
                    drop((writer, work));
                    return self.save();
                }
                walked => walked?,
            };
        (saved.files, saved.bytes) = (save.top.files.unwrap_or(0), save.top.bytes.unwrap_or(0));
        safeguards::check_no_restore(store)?;
        safeguards::check_unreadable(path, options.partial, &saved.unreadable)?;
        if let Some(last) = last.filter(|it| it.cluster != save.cluster && !options.allows_empty) {
            if saved.files == 0 {
                safeguards::check_empty_save(path, options.target, last.top.files.unwrap_or(0))?;
            } else if options.every.is_some_and(|every| !every.is_zero()) {
                safeguards::check_scheduled_save(store, options.target, &last, saved.files)?;
            }
        }
        let saving =
            store.report().as_ref().unwrap_or(&self.report).findings.0.compression_saving.0;
        let saving = saving.max(self.report.findings.0.compression_saving.0);
        save.time = time;
        save.series = options.previous.map(|save| save.series.to_string());
        save.compressed = saving > 0;
        save.flaw = saved.flaw();
        if self.top.ino == ROOT && save.flaw.is_none() {
            save.includes = super::ancestry::of_save(store, &self.report);
        }
        save.left_out = (saved.unreadable.len() + saved.outdated.len()) as u64;
        save.copy = options.is_copy;
        let packs = if options.keep.is_some() { writer.finish_repacked() } else { writer.finish() };
        save.packs = packs.map_err(failed)?;
        saved.bytes_written = writer.bytes_written;
        let PackWriter { ref disk, packs, .. } = writer;
        drop(packs);
        let published = match options.previous.filter(|_| options.is_copy) {
            Some(original) => repository.publish_as(disk, &work, &save, Some(&original.name)),
            None => repository.publish(disk, &work, &save),
        };
        saved.name = published.map_err(failed)?;
        if let Some(count) = options.keep {
            let pruned = repository.remove_saves(disk, &path.bytes(), |_| count);
            pruned.and_then(|()| repository.remove_packs(disk, &work)).map_err(|error| {
                let name = &saved.name;
                Failure::local(format!("{name} is saved, but old saves cannot be removed"), &error)
            })?;
            let obstacle = repository.pruning_obstacle();
            saved.warnings.extend(obstacle.map(|it| format!("is written, but {it}")));
            for name in repository.bypassed_saves().map_err(failed)? {
                saved.warnings.push(warn_of_bypassed(&name));
            }
        }
        drop(work);
        saved.warnings.extend(fit::warning(repository, &save, space, saving, &map));
        Ok(saved)
    }

    /// Stores the tree from `snapshot`, or else the live one, and then users' `snapshots`.
    fn walk(
        &self,
        writer: &mut PackWriter,
        work: &WorkDir,
        snapshot: Result<TempSnapshot, Status>,
        snapshots: Vec<user_snapshots::UserSnapshot>,
        last: Option<&Manifest>,
    ) -> Result<(Manifest, Saved), Failure> {
        let Job { store, path, top, options, .. } = *self;
        let failed = |error| self.failed(error);
        let cluster = self.report.cluster.to_string();
        // Fingerprints hold inode numbers and versions, which even a recovered cluster may reuse.
        let previous = last.filter(|last| last.cluster == cluster && last.chunks);
        let previous_snapshots =
            previous.map(|it| check::snapshots(&mut writer.packs, it, &[]).entries);
        let total = snapshot.as_ref().ok().map(|snapshot| snapshot.totals.bytes);
        let count = |is_needed: &dyn Fn() -> bool| {
            total.or_else(|| read::total_size(store.client(), &top, &|_, _| false, is_needed))
        };
        progress::with_total(Progress::on_terminal(None), count, |progress| {
            let mut saver = Saver::new(store, writer, work, progress, &failed);
            let source = snapshot.as_ref().map_or(top, |snapshot| snapshot.top);
            if top.ino == ROOT {
                saver.root = source.ino;
            }
            saver.is_snapshot = snapshot.is_ok();
            saver.holds_files = !options.live;
            saver.earlier = last
                .filter(|last| self.may_fill_in(last))
                .map(|last| EarlierVersions::new(&last.top));
            saver.report.snapshot_error = snapshot.as_ref().err().copied();
            saver.report.is_partial = snapshot.as_ref().is_ok_and(|snapshot| snapshot.is_partial);
            if let Some(ino) = self.pin_file.get().filter(|_| snapshot.is_ok()) {
                saver.pins = Some(Pins::new(store.client(), ino, store.space()?));
            }
            let entry = saver.save_root(path, source, previous.map(|last| last.top.clone()))?;
            if let Err(status) = saver.copy_deferred(snapshot.ok())? {
                if status != Status::Interrupted && store.lookup(&TreePath::root()).is_ok() {
                    self.pin_file.set(None);
                }
                return Err(Failure::status(format!("cannot read {}", path.display()), status));
            }
            let mut save = Manifest::new(String::new(), cluster, &path.bytes(), entry);
            save.snapshots =
                saver.save_snapshots(snapshots, previous_snapshots.unwrap_or_default())?;
            Ok((save, saver.report))
        })
    }

    /// Whether unreadable files are taken from this save.
    fn may_fill_in(&self, last: &Manifest) -> bool {
        let Some(previous) = self.options.previous.filter(|_| self.options.partial) else {
            return false;
        };
        let own = [self.report.cluster, previous.cluster, previous.series];
        let mut own = own.iter().chain(&self.report.recovery.lineage).map(ToString::to_string);
        own.any(|id| id == last.cluster || id == last.series())
    }
}
