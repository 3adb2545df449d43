//! `dfs save`: writes an incremental backup, called a save, to a local directory, called the
//! repository. Takes a snapshot, has [`super::walk`] store it, publishes the manifest and prunes.

use std::path::Path;
use std::time::Duration;

use dfs_proto::health;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, ROOT};
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::saves::SaveId;

use super::attempt::AttemptError;
use super::directory::warn_of_unrestored;
use super::disk::{self, ActingUser, Disk};
use super::format::Manifest;
use super::incremental::{EarlierVersions, ListTotals};
use super::packs::{PackWriter, Packs};
use super::pins::{self, Pins};
use super::report::Saved;
use super::repository::{self, Repository, SAVES, WorkDir};
use super::rules::retention::Keep;
use super::rules::tasks::Cluster;
use super::snapshot::TempSnapshot;
use super::walk::Saver;
use super::{check, fit, history, privacy, prune, safeguards, user_snapshots};
use crate::failure::Failure;
use crate::host::mounts;
use crate::interrupt;
use crate::output::progress::{self, Progress};
use crate::store::{Store, TreePath};
use crate::tree::read;

pub(crate) struct Options<'a> {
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
pub(crate) fn run(store: &Store, path: &TreePath, options: &Options) -> Result<Saved, Failure> {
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
    let cluster = history::cluster(store)?;
    let _user = options.previous.is_none().then(|| act_as_saver(options.target, &cluster.report));
    let repository = match options.previous {
        // A node has just found its directory. If that is gone now, its disk may be unmounted.
        Some(_) => Repository::prepare_existing(options.target, &disk)?,
        None => Repository::prepare(options.target, &disk)?,
    };
    let expects_loss = options.partial && health::lost_chunks(&cluster.report) > 0;
    let pin_file = pins::begin_save(store)?.filter(|_| !expects_loss);
    let saved = SaveRun { store, path, top, options, repository, cluster, pin_file }.save(&disk)?;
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
        let saver = report.findings.saves.as_ref()?.report.as_ref()?;
        let is_same =
            Path::new(&saver.directory).canonicalize().ok()? == target.canonicalize().ok()?;
        is_same.then(|| ActingUser::owner_of(target))?
    })
}

struct SaveRun<'a> {
    store: &'a Store,
    path: &'a TreePath,
    top: Attributes,
    options: &'a Options<'a>,
    repository: Repository,
    /// The state of the cluster before the save.
    cluster: Cluster,
    pin_file: Option<InodeId>,
}

impl SaveRun<'_> {
    /// Makes attempts until one succeeds, or nothing is left to do differently.
    fn save(mut self, disk: &Disk) -> Result<Saved, Failure> {
        let mut next_keep = self.options.keep.map(Keep::newest);
        loop {
            let error = match self.attempt() {
                Ok(saved) => return Ok(saved),
                Err(AttemptError::Other(failure)) => return Err(failure),
                Err(AttemptError::PinsFailed(failure)) => {
                    tracing::debug!(%failure, "saving again without pins");
                    self.pin_file = None;
                    continue;
                }
                Err(AttemptError::Disk(error)) => error,
            };
            let target = self.options.target.display();
            let failure = Failure::local(format!("cannot save into {target}"), &error);
            if !disk::is_full(&error) {
                return Err(failure);
            }
            // Even after the last attempt, this removes the packs that it has written.
            if let Some(keep) = next_keep.or(self.options.keep.map(Keep::newest)) {
                let pruned = prune::run(&self.repository, disk, None, &self.path.bytes(), keep);
                tracing::debug!(?keep, ?pruned, "the disk is full");
            }
            if next_keep.is_none() || self.repository.pruning_obstacle().is_some() {
                return Err(match prune::describe_space(&self.repository) {
                    Ok(holders) => Failure::new(format!("{failure}; {holders}")),
                    Err(_) => failure,
                });
            }
            let is_automatic = self.options.previous.is_some();
            next_keep = if is_automatic { next_keep.and_then(Keep::fewer) } else { None };
        }
    }

    fn attempt(&self) -> Result<Saved, AttemptError> {
        let SaveRun { store, path, options, repository, cluster, .. } = self;
        let time = repository::now_after(options.previous.map_or("", |save| &save.name));
        let space = store.space()?;
        let map = fit::expected_map(store.map()?, &cluster.report.members);
        // Taking the snapshot can be slow, so do it before creating the `WorkDir`. Other commands
        // delete a `WorkDir` whose heartbeat stops.
        let snapshot = match options.live {
            true => Err(Status::NoSpace),
            false => TempSnapshot::create(store, path, self.top.ino)?,
        };
        let snapshots = user_snapshots::list(store, path)?;
        let disk = Disk::new(|_| interrupt::check_io());
        let work = WorkDir::create(repository, &disk)?;
        let mut packs = Packs::new(repository.packs_path());
        packs.load_all()?;
        let last = repository.last_save(&path.bytes())?;
        let mut writer = PackWriter::new(packs, disk, work.path.clone());
        let (mut save, mut saved, bound) =
            match self.walk(&mut writer, &work, snapshot, snapshots, last.as_ref()) {
                Err(AttemptError::Other(failure)) if store.is_over() => {
                    let _ = writer.finish(); // The next save need not copy this data again.
                    return Err(Failure::new(format!(
                        "{failure}. The save may have given way to writers that needed \
                         the space of replaced files"
                    ))
                    .into());
                }
                Err(error @ AttemptError::PinsFailed(_)) => {
                    writer.finish()?;
                    return Err(error);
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
                safeguards::check_scheduled_save(cluster, options.target, &last, saved.files)?;
            }
        }
        let saving = store.report().as_ref().unwrap_or(&cluster.report).findings.compression_saving;
        let saving = saving.max(cluster.report.findings.compression_saving);
        save.time = time;
        save.compressed = saving > 0;
        save.copy = options.is_copy;
        cluster.describe(&mut save, &saved, options.previous.map(|save| save.series));
        let packs = if options.keep.is_some() { writer.finish_repacked() } else { writer.finish() };
        save.packs = packs?;
        saved.bytes_written = writer.bytes_written;
        let PackWriter { ref disk, packs, .. } = writer;
        drop(packs);
        let published = match options.previous {
            Some(original) if options.is_copy => {
                repository.publish_as(disk, &work, &save, Some(&original.name))
            }
            Some(previous) if cluster.is_overtaken(previous, &repository.list(b"")?) => {
                tracing::debug!("dropping the save, because a later one has overtaken it");
                return Ok(Saved { is_overtaken: true, ..saved });
            }
            _ => repository.publish(disk, &work, &save),
        };
        saved.name = published?;
        if let Some(count) = options.keep {
            let keep = Keep::newest(count);
            prune::run(repository, disk, Some(&work), &path.bytes(), keep).map_err(|error| {
                let name = &saved.name;
                Failure::local(format!("{name} is saved, but old saves cannot be removed"), &error)
            })?;
            let obstacle = repository.pruning_obstacle();
            saved.warnings.extend(obstacle.map(|it| format!("is written, but {it}")));
            for name in repository.unrestored_saves()? {
                saved.warnings.push(warn_of_unrestored(&name));
            }
        }
        drop(work);
        saved.warnings.extend(fit::warning(repository, &save, bound, space, saving, &map));
        Ok(saved)
    }

    /// Stores the tree from `snapshot`, or else the live one, and then users' `snapshots`.
    fn walk(
        &self,
        writer: &mut PackWriter,
        work: &WorkDir,
        snapshot: Result<TempSnapshot, Status>,
        snapshots: user_snapshots::Found,
        last: Option<&Manifest>,
    ) -> Result<(Manifest, Saved, ListTotals), AttemptError> {
        let SaveRun { store, path, top, options, .. } = *self;
        let cluster = self.cluster.report.cluster.to_string();
        // Fingerprints hold inode numbers and versions, which even a recovered cluster may reuse.
        let previous = last.filter(|last| last.cluster == cluster && last.chunks);
        let previous_snapshots =
            previous.map(|it| check::snapshots(&mut writer.packs, it, &[]).entries);
        let total = snapshot.as_ref().ok().map(|snapshot| snapshot.totals.bytes);
        let count = |is_needed: &dyn Fn() -> bool| {
            total.or_else(|| read::total_size(store.client(), &top, &|_, _| false, is_needed))
        };
        progress::with_total(Progress::on_terminal(None), count, |progress| {
            let mut saver = Saver::new(store, writer, work, progress);
            let source = snapshot.as_ref().map_or(top, |snapshot| snapshot.top);
            if top.ino == ROOT {
                saver.root = source.ino;
            }
            saver.is_snapshot = snapshot.is_ok();
            saver.holds_files = !options.live;
            if let Some((previous, last)) = options.previous.zip(last)
                && options.partial
                && self.cluster.may_fill_in(previous, last)
            {
                saver.earlier = Some(EarlierVersions::new(&last.top));
            }
            saver.report.snapshot_error = snapshot.as_ref().err().copied();
            saver.report.is_partial = snapshot.as_ref().is_ok_and(|snapshot| snapshot.is_partial);
            if let Some(ino) = self.pin_file.filter(|_| snapshot.is_ok()) {
                saver.pins = Some(Pins::new(store.client(), ino, store.space()?));
            }
            let entry = saver.save_root(path, source, previous.map(|last| last.top.clone()))?;
            if let Err(status) = saver.copy_deferred(snapshot.ok())? {
                let failure = Failure::status(format!("cannot read {}", path.display()), status);
                if status != Status::Interrupted && store.lookup(&TreePath::root()).is_ok() {
                    return Err(AttemptError::PinsFailed(failure));
                }
                return Err(failure.into());
            }
            let mut save = Manifest::new(String::new(), cluster, &path.bytes(), entry);
            save.private = privacy::may_be_guarded(store, path);
            save.snapshots = saver
                .save_snapshots(snapshots.snapshots, previous_snapshots.unwrap_or_default())?;
            save.emptied = saver.put_entries(&snapshots.emptied)?;
            save.forks = saver.put_fork_map()?;
            saver.used_lists.add_top(&save.top);
            Ok((save, saver.report, saver.used_lists.restore_bound()))
        })
    }
}
