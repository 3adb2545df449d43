//! `dfs restore`: restores a save (a backup written by `dfs save`) into any cluster, without
//! overwriting anything.
//!
//! The tree is built in a staging directory and renamed into place once it is complete. If the
//! destination directory exists, the top-level entries are renamed one by one. If the command is
//! killed during those renames, the next save or restore completes them.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use dfs_client::Client;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::compression;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::Space;

use super::check::{self, Depth, Summary};
use super::extract::{self, Extracted, Extractor, Target};
use super::fork_map::ForkMap;
use super::forks::Forks;
use super::format::{Entry, Kind, Manifest};
use super::image::Forking;
use super::packs::Packs;
use super::plan::{Plan, Sharing};
use super::privacy::{self, Access, Guard};
use super::quotas::PendingQuota;
use super::report::Restored;
use super::repository::{Repository, is_save_name};
use super::rules::{Ancestry, original_name};
use super::selection::{self, Selection};
use super::user_snapshots::{self, components};
use super::{fit, history, scrub, snapshot};
use crate::failure::{Failure, short_list};
use crate::host::mounts;
use crate::interrupt;
use crate::output;
use crate::output::format::size_text;
use crate::output::progress::Progress;
use crate::shortage;
use crate::store::{Store, TreePath};
use crate::tree::builder::cannot_create;
use crate::tree::staging::{self, StagingDir};
use crate::tree::write;

/// The path of the staging directory.
pub(crate) const STAGING_PATH: &str = "/.dfs-restore";

pub(crate) struct Options<'a> {
    pub target: &'a Path,
    /// The name of the save to restore. By default, [`choose_save`] picks one.
    pub save: Option<&'a str>,
    /// Where to restore to, instead of the saved path.
    pub to: Option<&'a TreePath>,
    /// Skip damaged or missing entries instead of failing.
    pub partial: bool,
    /// Verify the save without restoring it.
    pub check: bool,
    /// Whether the client compresses the data.
    pub compress: bool,
    /// Whether a saver runs this, and repeats it until it succeeds.
    pub is_automatic: bool,
}

/// Maximum number of alternative saves to suggest.
const OTHERS_MAX: usize = 5;

/// How many polls without progress end the wait for the memory of removed directories.
const RELEASE_POLLS_MAX: u32 = 100;
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The save to restore.
struct Source<'a> {
    repository: &'a Repository,
    name: &'a str,
    save: &'a Manifest,
}

/// A restore that lacks memory is repeated with more sharing. Only trying tells, because estimates
/// are too rough for a cluster that was full.
#[derive(Clone, Copy)]
enum Attempt {
    AsSaved,
    Compact,
}

/// The state of the destination path.
enum Destination {
    /// The path does not exist.
    New,
    /// An existing directory. If it is empty, it also gets the saved directory's metadata.
    Into { directory: Attributes, takes_metadata: bool },
}

impl Destination {
    /// Whether the saved directory's entries arrive without the directory itself.
    fn is_merge(&self) -> bool {
        matches!(self, Destination::Into { takes_metadata: false, .. })
    }

    /// The directory at which a snapshot's path starts. An existing destination gets its own
    /// snapshots directly, because a `.snap` cannot be moved.
    fn top_for(&self, snapshot: &Entry, staged: InodeId) -> InodeId {
        let names = snapshot.snapshot_of().unwrap_or_default();
        let is_of_top = names.first().is_none_or(|name| *name == Name::snapshots());
        match self {
            Destination::Into { directory, .. } if is_of_top => directory.ino,
            _ => staged,
        }
    }
}

/// Restores `path`, or the whole save if it is `None`.
pub(crate) fn run(
    store: &Store,
    path: Option<&TreePath>,
    options: &Options,
) -> Result<Restored, Failure> {
    let repository = Repository::open(options.target)?;
    let cluster = store.map()?.cluster.to_string();
    let (name, save, mut notes) = choose_save(&repository, &cluster, path, options)?;
    notes.extend(
        save.restore_warning().map(|it| Failure::new(format!("save {name} {it}")).to_string()),
    );
    let source = Source { repository: &repository, name: &name, save: &save };
    let restored = restore(store, path, options, &source, Attempt::AsSaved, &mut notes)?;
    // Print these only on success, because a failing command prints exactly one line.
    for note in notes {
        output::note(note);
    }
    Ok(restored)
}

fn restore(
    store: &Store,
    path: Option<&TreePath>,
    options: &Options,
    from: &Source,
    attempt: Attempt,
    notes: &mut Vec<String>,
) -> Result<Restored, Failure> {
    let (repository, name, save) = (from.repository, from.name.to_string(), from.save);
    let earlier_notes = notes.len();
    let retry_compactly = |notes: &mut Vec<String>| {
        tracing::debug!("restoring again with more sharing");
        notes.truncate(earlier_notes);
        notes.push(
            "warning: for lack of memory, directories that have snapshots or forks were restored \
             as forks, in which reads do not update access times"
                .into(),
        );
        restore(store, path, options, from, Attempt::Compact, notes)
    };

    let malformed = |reason: String| Failure::new(format!("save {name}: {reason}"));
    let root = TreePath::root().resolve(OsStr::from_bytes(&save.path().map_err(malformed)?))?;
    let wanted = path.unwrap_or(&root).absolute();
    let (mut packs, missing) = repository.packs_of(save);
    let relative: Vec<Name> = components(&wanted).split_off(components(&root).len());
    let found = Selection::find(&mut packs, save, &relative).map_err(malformed)?;
    let mut selection = found.ok_or_else(|| not_found_error(&wanted, &name, options))?;
    if options.to.is_none() && !options.check {
        let whole = Selection::whole_snapshots(&mut packs, save, &relative).map_err(malformed)?;
        selection = whole.unwrap_or(selection);
    }

    let source = selection.names.iter().fold(root.clone(), |path, name| path.join(name)).absolute();
    let path = choose_path(store, source.clone(), &selection.entry, options.to)?;
    let Selection { names: relative, entry: mut saved_entry, mut snapshots, is_only_snapshots } =
        selection;
    if is_only_snapshots && !options.check {
        drop_existing_snapshots(store, &path, &mut snapshots.entries)?;
    }

    let mut check =
        |depth: Depth| check::check(&mut packs, &saved_entry, &snapshots, path.display(), depth);
    let mut summary = check(Depth::Existence);
    // A restore reads shared files only once, and could not name all that it leaves out.
    if options.check || options.partial {
        summary = check(Depth::Bytes(&mut Progress::on_terminal(Some(summary.stored))));
    }
    let mut shown_path = path.display().to_string();
    if is_only_snapshots {
        summary.files = snapshots.entries.iter().filter_map(|it| it.files).sum();
        summary.bytes = snapshots.entries.iter().filter_map(|it| it.bytes).sum();
        shown_path = match &snapshots.entries[..] {
            [snapshot] => check::snapshot_path(path.display(), snapshot),
            _ => path.join(&Name::snapshots()).display().into(),
        };
    }
    let fork_map = ForkMap::read(&mut packs, &save.forks, &relative);
    if options.check {
        summary.damaged.extend(fork_map.err().map(|reason| format!("map of forks ({reason})")));
        return check_result(name, &wanted, summary);
    }
    let fork_map = fork_map.unwrap_or_else(|reason| {
        notes.push(format!(
            "save {name}: forks may have become copies, because their map is damaged ({reason})"
        ));
        ForkMap::default()
    });

    recover_killed_restore(store)?;
    let mut destination = inspect_destination(store, &path, &saved_entry, &mut packs)?;
    if let Destination::Into { takes_metadata, .. } = &mut destination {
        *takes_metadata &= !is_only_snapshots;
    }
    let ancestors = match options.to {
        Some(_) => Vec::new(),
        None => saved_ancestors(&mut packs, save, &relative).map_err(malformed)?,
    };
    let parents = missing_ancestors(store, &path, ancestors);
    if !summary.damaged.is_empty() && !options.partial {
        return Err(damaged_error(&name, &summary.damaged, &missing));
    }

    let mut is_exposed = false;
    if options.to.is_some() {
        let mut old = saved_guards(store, &mut packs, save, &root, &relative)?;
        if privacy::are_siblings(store, &source, &path) {
            // The directories above protect the copy just as they do the original.
            old.retain(|guard| guard.path.bytes() == source.bytes());
        }
        if let Some(private) = lost_guard(store, old, &path, &saved_entry, &destination)? {
            is_exposed = true;
            privacy::restrict(&mut saved_entry);
            notes.push(format!(
                "{}: only the owner can access what was restored, because {} was private",
                path.display(),
                private.display()
            ));
        }
    }
    let restricts_entries = is_exposed && destination.is_merge();
    if restricts_entries {
        let is_of_top = |it: &&mut Entry| it.snapshot_of().is_ok_and(|names| names.is_empty());
        snapshots.entries.iter_mut().filter(is_of_top).for_each(privacy::restrict);
    }

    let forks = Forks::find(&mut packs, &saved_entry, &snapshots.entries);
    if let Some(reason) = forks.damage.clone().filter(|_| summary.damaged.is_empty()) {
        return Err(malformed(reason));
    }

    let forking = match destination {
        Destination::New => Forking::All,
        Destination::Into { .. } => Forking::BelowTop,
    };
    let (nearest, replicas) = inherited_policy(store, &path, save)?;
    let space = store.space()?;
    // The free inodes are only estimated, as in `check_space`.
    let copies_max = space.inodes_available.saturating_mul(2);
    let sharing = match attempt {
        Attempt::AsSaved => Sharing::AsSaved { map: &fork_map, copies_max },
        Attempt::Compact => Sharing::Everything,
    };
    let plan =
        Plan::new(&mut packs, &forks, path.display(), &saved_entry, &snapshots, forking, sharing);
    let Some(plan) = plan else {
        drop((packs, forks));
        return retry_compactly(notes);
    };
    let Plan { inodes, image_inodes, could_share_more, .. } = plan;
    let has_images = !plan.images.is_empty();
    tracing::debug!(inodes, images = plan.images.len(), "planned the sharing");
    let stored = fit::data_bytes(&summary, replicas, &store.map()?);
    if let Err(failure) = check_space(store, space, save, stored, inodes, options) {
        drop((packs, forks, plan));
        return if could_share_more { retry_compactly(notes) } else { Err(failure) };
    }

    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let client = store.client();
    let ino = create_staging_dir(client)?;
    if let Err(status) = write::set_replicas(client, ino, replicas) {
        return Err(clean_up(client, ino, Failure::status(STAGING_PATH, status)));
    }
    let target = Target { staging: ino, nearest, replicas };
    let progress = Progress::on_terminal(Some(summary.bytes.max(summary.stored)));
    let mut extractor = Extractor::new(client, packs, forks, plan, target, progress);
    let mut built = extractor.build_images(snapshots.entries);
    if built.is_ok() && has_images {
        // The live tree may need the memory of the directories that the images were built in.
        built = wait_for_release(store, space.inodes + image_inodes);
    }
    let staged = built.and_then(|()| match destination {
        // Missing ancestors are staged too, so that they are never visible with looser permissions
        // than they were saved with.
        Destination::New => {
            let all = parents.iter().cloned().chain([(path.absolute(), saved_entry.clone())]);
            let named = all.map(|(path, entry)| {
                let name = path.name().map_or(&[][..], Name::as_bytes);
                (path.display().to_string(), entry.with_name(name))
            });
            extractor.extract_nested(named.collect())
        }
        Destination::Into { .. } => extractor.extract_contents(path.display(), saved_entry.clone()),
    });

    let (mut attached, mut is_publishing) = (Vec::new(), false);
    let restored = staged.and_then(|mut extracted| {
        if !extracted.damaged.is_empty() || !summary.damaged.is_empty() {
            // Mark the damaged packs, or this save would supersede the intact ones before it.
            let _ = scrub::scrub(repository, save, u64::MAX);
        }
        if !extracted.damaged.is_empty() && !options.partial {
            return Err(damaged_error(&name, &extracted.damaged, &[]));
        }
        if restricts_entries {
            privacy::restrict_entries(store, ino).map_err(cannot_create(path.display()))?;
        }
        attach_snapshots(client, &mut extracted, &destination, &path, &mut attached)?;
        write::remove(client, extracted.cleanup.take()).map_err(cannot_create(path.display()))?;
        for entry in &snapshots.emptied {
            let top = destination.top_for(entry, extracted.top);
            let attached = user_snapshots::attach_none(client, ino, top, entry);
            attached.map_err(|status| Failure::status("cannot restore an empty .snap", status))?;
        }
        notes.extend(extracted.notes);
        let path = parents.first().map_or(&path, |(path, _)| path);
        let is_everything = wanted.name().is_none() && options.to.is_none();
        let mut ancestry = Ancestry::default();
        if is_everything && summary.damaged.is_empty() && extracted.damaged.is_empty() {
            ancestry = Ancestry::after_restoring(&name, save);
            // A user's name for a save does not tell which saves came before it.
            ancestry.base.take_if(|base| !is_save_name(&base.name));
        }
        is_publishing = true;
        publish(store, ino, path, &saved_entry, &destination, options.target, ancestry)?;
        Ok(extracted.damaged)
    });

    match restored {
        Ok(damaged) => {
            match destination {
                Destination::Into { directory, takes_metadata: true } => {
                    notes.extend(set_policy(client, directory.ino, path.display(), &saved_entry)?)
                }
                Destination::Into { .. } if saved_entry.has_policy() && !is_only_snapshots => notes
                    .push(format!(
                        "{}: was not empty, so its quota and replica count were left unchanged",
                        path.display()
                    )),
                _ => {}
            }
            let damaged = summary.damaged.into_iter().chain(damaged).collect::<BTreeSet<_>>();
            let files = summary.files;
            let bytes = summary.bytes;
            let damaged = damaged.into_iter().collect();
            Ok(Restored { save: name, path: shown_path, files, bytes, damaged, is_check: false })
        }
        Err(failure) if failure.is_lack_of_space() && could_share_more && !is_publishing => {
            remove_staging_dir(client, ino)?;
            detach_snapshots(client, &destination, attached)
                .map_err(cannot_create(path.display()))?;
            wait_for_release(store, space.inodes)?;
            retry_compactly(notes)
        }
        Err(failure) => {
            let failure = shortage::name_limit(store, failure, &path, || inodes);
            Err(clean_up(client, ino, shortage::name_resource(store, failure)))
        }
    }
}

fn not_found_error(path: &TreePath, save: &str, options: &Options) -> Failure {
    let path = path.display();
    let advice = match mounts::path_in_cluster(path) {
        Some((_, cluster_path)) if cluster_path != path => {
            format!("in the cluster, it is {cluster_path}")
        }
        _ if options.save.is_some() => "without --save, all saves are searched".to_string(),
        _ => "no other readable save has it".to_string(),
    };
    Failure::new(format!("{path}: is not in save {save}; {advice}"))
}

fn exists_error(path: &str) -> Failure {
    let advice = "restore to another path (--to), move it away, or restore a more specific path";
    Failure::new(format!("{path}: exists and will not be overwritten; {advice}"))
}

/// Returns the path that the saved entry at `source` gets. As with `cp`, a file goes into a
/// directory under its own name.
fn choose_path(
    store: &Store,
    source: TreePath,
    entry: &Entry,
    to: Option<&TreePath>,
) -> Result<TreePath, Failure> {
    let Some(to) = to else { return Ok(source) };
    if components(&to.absolute()).contains(&Name::snapshots()) {
        let reason = "snapshots are read-only; choose a path outside .snap";
        return Err(Failure::new(format!("{}: {reason}", to.display())));
    }
    let is_directory =
        to.means_directory() || store.lookup(to).is_ok_and(|it| it.kind == FileKind::Directory);
    Ok(match source.name() {
        Some(name) if is_directory && entry.kind != Kind::Directory => to.join(name).absolute(),
        _ => to.absolute(),
    })
}

/// The directories down to and including the saved entry at `relative`. The save lacks those above
/// its `root`, so the cluster's stand in for them. A directory also counts with its current mode,
/// since its owner may have closed it after the save.
fn saved_guards(
    store: &Store,
    packs: &mut Packs,
    save: &Manifest,
    root: &TreePath,
    relative: &[Name],
) -> Result<Vec<Guard>, Failure> {
    let failed = |status| Failure::status(root.display(), status);
    let mut guards = privacy::guards_above(store, root).map_err(failed)?;
    let has_lost_ancestors = guards.len() < root.with_parents().count();
    if save.private && has_lost_ancestors {
        guards.push(Guard { path: root.absolute(), access: Access::ONLY_ROOT });
    }

    for length in 0..=relative.len() {
        let names = &relative[..length];
        if let Some(found) = Selection::find(packs, save, names).map_err(Failure::new)? {
            let path = found.names.iter().fold(root.clone(), |path, name| path.join(name));
            if found.entry.kind == Kind::Directory {
                match store.lookup(&path) {
                    Ok(live) if live.kind == FileKind::Directory => {
                        guards
                            .push(Guard { path: path.absolute(), access: Access::current(&live) });
                    }
                    Ok(_) | Err(Status::NotFound | Status::NotDirectory) => {}
                    Err(status) => return Err(failed(status)),
                }
                guards.push(Guard { path: path.absolute(), access: Access::saved(&found.entry) });
            }
        }
    }
    Ok(guards)
}

/// A private directory whose protection a restore to `path` would lose.
fn lost_guard(
    store: &Store,
    mut old: Vec<Guard>,
    path: &TreePath,
    saved_entry: &Entry,
    destination: &Destination,
) -> Result<Option<TreePath>, Failure> {
    let failed = |status| Failure::status(path.display(), status);
    let mut new = privacy::guards_above(store, path).map_err(failed)?;

    let keeps_own_mode = saved_entry.kind == Kind::Directory && !destination.is_merge();
    if keeps_own_mode {
        new.extend(old.pop());
    }
    if let Destination::Into { directory, takes_metadata } = destination {
        let guard = Guard { path: path.clone(), access: Access::current(directory) };
        if *takes_metadata { old.push(guard) } else { new.push(guard) }
    }
    Ok(privacy::lost_guard(old, &new))
}

/// Leaves out the snapshots that the directory has already. Fails if it has all of them.
fn drop_existing_snapshots(
    store: &Store,
    directory: &TreePath,
    snapshots: &mut Vec<Entry>,
) -> Result<(), Failure> {
    let path_of = |snapshot: &Entry| {
        let names = selection::path_of(snapshot).unwrap_or_default();
        names.iter().fold(directory.absolute(), |path, name| path.join(name))
    };
    let Some(first) = snapshots.first().map(path_of) else { return Ok(()) };
    snapshots.retain(|snapshot| store.lookup(&path_of(snapshot)).is_err());
    if snapshots.is_empty() { Err(exists_error(first.display())) } else { Ok(()) }
}

/// Returns the destination or its nearest existing ancestor, and the replica count for entries that
/// were saved without one.
fn inherited_policy(
    store: &Store,
    path: &TreePath,
    save: &Manifest,
) -> Result<(InodeId, Replicas), Failure> {
    let nearest = path.with_parents().filter_map(|part| store.lookup(&part).ok()).last();
    let nearest = nearest.map_or_else(|| store.find(&TreePath::root()), Ok)?;
    let replicas = match save.policy {
        // This save records replica counts, so an entry without one had the cluster's default.
        // Inherit the destination's count only if it is higher.
        true => Replicas::default().or_more(nearest.replicas, &store.map()?),
        false => nearest.replicas,
    };
    Ok((nearest.ino, replicas))
}

/// Gives an existing directory the saved replica count and quota. May return a note for the user.
fn set_policy(
    client: &Client,
    ino: InodeId,
    display_path: &str,
    entry: &Entry,
) -> Result<Option<String>, Failure> {
    if let Some(count) = entry.replicas {
        extract::set_replicas(client, ino, display_path, count)?;
    }
    PendingQuota::of(entry, ino, display_path).map_or(Ok(None), |quota| quota.restore(client, ino))
}

fn check_result(save: String, path: &TreePath, summary: Summary) -> Result<Restored, Failure> {
    let Summary { files, bytes, damaged, .. } = summary;
    if !damaged.is_empty() {
        return Err(Failure::new(format!("save {save} is damaged: {}", short_list(&damaged))));
    }
    Ok(Restored { save, path: path.display().to_string(), files, bytes, damaged, is_check: true })
}

/// Selects the requested save, or else the newest that contains `path`. Returns its name, its
/// manifest, and notes for the user about alternatives.
///
/// Without a path, saves of other clusters are preferred: after a power failure, a scheduled save
/// may already have captured the new, nearly empty cluster. In a saver's directory, a check takes
/// the newest save of the whole tree, as the next boot would.
fn choose_save(
    repository: &Repository,
    cluster: &str,
    path: Option<&TreePath>,
    options: &Options,
) -> Result<(String, Manifest, Vec<String>), Failure> {
    let display_path = options.target.display();
    let failed = |error: io::Error| Failure::local(&display_path, &error);
    let mut saves = repository.restorable_saves().map_err(failed)?;
    if let Some(save_name) = options.save {
        saves.retain(|name| name == save_name || original_name(name) == save_name);
        if saves.is_empty() {
            return Err(Failure::new(format!(
                "{display_path}: has no save {save_name}; see {display_path}/saves"
            )));
        }
    }
    let mut found = Vec::new();
    for name in saves.into_iter().rev() {
        match repository.read(&name) {
            Ok(save) if covers_path(&save, path) => found.push((name, save)),
            Err(failure) if found.is_empty() => return Err(failure),
            _ => {}
        }
    }
    if found.is_empty() {
        let what = path.map_or(String::new(), |path| format!(" of {}", path.display()));
        return Err(Failure::new(format!("{display_path}: has no save{what}")));
    }
    let checks_next_boot = options.check && found.iter().any(|(_, save)| save.series.is_some());
    let chosen = found.iter().position(|(_, save)| match path {
        Some(path) => contains(repository, save, &path.absolute()),
        None if checks_next_boot => save.is_of_root(),
        None => save.cluster != cluster,
    });
    let chosen = chosen.unwrap_or(0);
    let notes = describe_others(&found, chosen);
    let (name, save) = found.swap_remove(chosen);
    Ok((name, save, notes))
}

/// Whether `path` is at or below the saved directory.
fn covers_path(save: &Manifest, path: Option<&TreePath>) -> bool {
    let root = save.path().unwrap_or_default();
    path.is_none_or(|path| {
        path.bytes().strip_prefix(&root[..]).is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
    })
}

/// Whether the save has an entry at `path`.
fn contains(repository: &Repository, save: &Manifest, path: &TreePath) -> bool {
    let root = save.path().unwrap_or_default();
    let Ok(root) = TreePath::root().resolve(OsStr::from_bytes(&root)) else { return false };
    let (mut packs, _) = repository.packs_of(save);
    let relative = components(path).split_off(components(&root).len());
    matches!(Selection::find(&mut packs, save, &relative), Ok(Some(_)))
}

/// Describes the newest save of every other combination of cluster and path, if there are any.
fn describe_others(found: &[(String, Manifest)], chosen: usize) -> Vec<String> {
    let path = |save: &Manifest| save.path().unwrap_or_default();
    let line = |(name, save): &(String, Manifest)| {
        let path = path(save);
        let files = save.top.files.unwrap_or(0);
        let path = if path.is_empty() { "/".into() } else { String::from_utf8_lossy(&path) };
        let line = format!("{name} has {path} of cluster {}, files: {files}", save.cluster);
        line.replace(char::is_control, "?")
    };
    let (name, save) = &found[chosen];
    let mut seen = BTreeSet::from([(&save.cluster, path(save))]);
    let others = found.iter().filter(|(_, save)| seen.insert((&save.cluster, path(save))));
    let others: Vec<String> = others.map(|other| format!("  {}", line(other))).collect();
    if others.is_empty() {
        return others;
    }
    let mut lines = vec![format!("save {}", line(&found[chosen]))];
    if found.iter().any(|(_, other)| other.path() != save.path()) {
        lines.push(format!("several paths were saved, and {name} has only this one"));
    }
    lines.push("--save selects another, such as".to_string());
    let more = others.len().saturating_sub(OTHERS_MAX);
    lines.extend(others.into_iter().take(OTHERS_MAX));
    lines.extend((more > 0).then(|| format!("  and {more} more")));
    lines
}

/// Inspects the destination. Fails if the restore would overwrite anything.
fn inspect_destination(
    store: &Store,
    path: &TreePath,
    saved_entry: &Entry,
    packs: &mut Packs,
) -> Result<Destination, Failure> {
    let failed = |status| Failure::status(path.display(), status);
    let directory = match store.lookup(path) {
        Err(Status::NotFound) => return Ok(Destination::New),
        found => found.map_err(failed)?,
    };
    if directory.kind != FileKind::Directory || saved_entry.kind != Kind::Directory {
        return Err(exists_error(path.display()));
    }
    let existing = store.entries(directory.ino).map_err(failed)?;
    if !existing.is_empty() {
        let saved = check::names_in(packs, saved_entry);
        if let Some(conflict) = existing.iter().find(|entry| saved.contains(entry.name.as_bytes()))
        {
            return Err(exists_error(path.join(&conflict.name).display()));
        }
    }
    Ok(Destination::Into { directory, takes_metadata: existing.is_empty() })
}

/// Returns the saved ancestors of the relative path `relative`, outermost first, without their
/// contents.
fn saved_ancestors(
    packs: &mut Packs,
    save: &Manifest,
    relative: &[Name],
) -> Result<Vec<Entry>, String> {
    let found = (0..relative.len()).filter_map(|count| {
        let found = check::find(packs, &save.top, &relative[..count]).transpose()?;
        Some(found.map(|mut directory| {
            directory.names.clear();
            directory
        }))
    });
    found.collect()
}

/// Returns the saved ancestors of `path` that do not exist in the cluster, outermost first.
fn missing_ancestors(
    store: &Store,
    path: &TreePath,
    ancestors: Vec<Entry>,
) -> Vec<(TreePath, Entry)> {
    let parts: Vec<TreePath> = path.with_parents().collect();
    let ancestors = parts.into_iter().rev().skip(1).zip(ancestors.into_iter().rev());
    let is_missing = |part: &TreePath| matches!(store.lookup(part), Err(Status::NotFound));
    let mut missing: Vec<_> = ancestors.take_while(|(part, _)| is_missing(part)).collect();
    missing.reverse();
    missing
}

fn damaged_error(save: &str, damaged: &[String], packs: &[String]) -> Failure {
    let packs = if packs.is_empty() { String::new() } else { format!(" [{}]", short_list(packs)) };
    Failure::new(format!(
        "nothing was restored, because save {save} is damaged; --partial skips {}{packs}",
        short_list(damaged)
    ))
}

/// Fails early if a restore of `stored` bytes cannot fit. Turns compression on if the save needs
/// it.
fn check_space(
    store: &Store,
    space: Space,
    save: &Manifest,
    stored: u64,
    inodes: u64,
    options: &Options,
) -> Result<(), Failure> {
    let Space { capacity, used, available, inodes_available, .. } = space;
    // Chunks that the cluster has take no more space, and the save may have any of them. A saver
    // does not count on that, because each of its attempts would fill the cluster.
    let room = if options.is_automatic { available } else { available + used };
    // An empty cluster lets a restore exceed the usual limits, as writers may have done.
    let (bytes_max, inodes_max) = match store.entries(ROOT).is_ok_and(|root| root.is_empty()) {
        true => (capacity + capacity / 8, inodes_available.saturating_mul(2)),
        false => (room, inodes_available),
    };

    // Records and rounding can take as much space as the data itself.
    let compresses =
        options.compress || save.compressed && stored + inodes * fit::INODE_BYTES > available / 2;
    store.client().set_compression(compresses);

    let smallest = if compresses { stored / compression::RATIO_MAX as u64 } else { stored };
    let (needed, free) = (size_text(stored), size_text(available));
    // The free inodes are only estimated, and a cluster of the same size may well have held more.
    let has_inodes = options.is_automatic || inodes <= inodes_max;
    if smallest <= bytes_max && has_inodes {
        // What the cluster still has of a compressed save can exceed the space that it takes.
        let may_be_present = !options.is_automatic && save.compressed && used >= smallest;
        if compresses && stored > room && !may_be_present {
            let warning = format!("the save fits only if its {needed} compress to {free}");
            output::warn(warning);
        }
        return Ok(());
    }
    Err(Failure::new(format!(
        "the save needs {needed} and {inodes} inodes, but only {free} and {inodes_available} \
         inodes are free; start more nodes, {}or restore only part of it",
        if compresses { "" } else { "try --compress, " },
    )))
}

/// Empties a closed cluster, in which only an unfinished restore can have left files.
pub(crate) fn remove_leftovers(store: &Store) -> Result<(), Failure> {
    let failed = |status| Failure::status("cannot undo an interrupted restore", status);
    let snapshots = snapshot::snapshots_of(store.client(), ROOT).map_err(failed)?;
    for parent in snapshots.into_iter().chain([ROOT]) {
        for entry in store.entries(parent).map_err(failed)? {
            let Attributes { ino, kind, .. } = entry.attributes;
            match kind {
                FileKind::Directory => write::remove_tree(store.client(), parent, entry.name, ino),
                _ => store.remove_entry(parent, &entry.name, kind),
            }
            .map_err(failed)?;
        }
    }
    Ok(())
}

/// Cleans up after a killed restore, whose leftovers would be mistaken for user files. Fails if a
/// restore is still running. Also fails if the cleanup finished the killed restore's renames, so
/// that the user can check the result first.
pub(crate) fn recover_killed_restore(store: &Store) -> Result<(), Failure> {
    let failed = |status| Failure::status(STAGING_PATH, status);
    let has_moved = staging::remove_abandoned(store.client(), staging::RESTORE.as_bytes());
    if has_moved.map_err(failed)? {
        let line = "completed an earlier `dfs restore` that was killed in its last step; check the \
                    result before restoring more";
        return Err(Failure::new(line));
    }
    match store.lookup(&TreePath::root().resolve(OsStr::new(STAGING_PATH))?) {
        Err(Status::NotFound) => Ok(()),
        Err(status) => Err(failed(status)),
        Ok(_) => Err(in_progress_error()),
    }
}

fn create_staging_dir(client: &Client) -> Result<InodeId, Failure> {
    match StagingDir::create(client, staging_name()) {
        Ok(staging_dir) => Ok(staging_dir.ino),
        Err(Status::Exists) => Err(in_progress_error()),
        Err(status) => Err(Failure::status(format!("cannot create {STAGING_PATH}"), status)),
    }
}

/// The error for a save or restore that conflicts with a running restore.
pub(crate) fn in_progress_error() -> Failure {
    Failure::new(format!(
        "a `dfs restore` is in progress; try again in a minute. If none is running, a killed one \
         left {STAGING_PATH} behind: move out anything you need, then remove it"
    ))
}

fn staging_name() -> Name {
    Name::new(staging::RESTORE).expect("a name")
}

/// Gives the staged directories their snapshots, and an existing destination its own. The names of
/// the latter are added to `attached`.
fn attach_snapshots(
    client: &Client,
    extracted: &mut Extracted,
    destination: &Destination,
    path: &TreePath,
    attached: &mut Vec<Vec<u8>>,
) -> Result<(), Failure> {
    for (source, snapshot) in &extracted.snapshots {
        let top = destination.top_for(snapshot, extracted.top);
        let path =
            check::snapshot_path(&check::snapshot_directory(path.display(), snapshot), snapshot);
        match user_snapshots::attach(client, *source, top, snapshot) {
            Err(Status::Exists | Status::NotDirectory) => {
                extracted
                    .notes
                    .insert(format!("{path}: was not restored, because its name is taken"));
            }
            Ok(()) if snapshot.snapshot_of().is_ok_and(|names| names.is_empty()) => {
                attached.extend(snapshot.name().ok())
            }
            outcome => outcome.map_err(cannot_create(&path))?,
        }
    }
    Ok(())
}

/// Removes the snapshots that a failed attempt has given to an existing destination.
fn detach_snapshots(
    client: &Client,
    destination: &Destination,
    names: Vec<Vec<u8>>,
) -> Result<(), Status> {
    let Destination::Into { directory, .. } = destination else { return Ok(()) };
    let Some(snapshots) = snapshot::snapshots_of(client, directory.ino)? else { return Ok(()) };
    names.into_iter().try_for_each(|name| client.remove_tree_at(snapshots, Name::new(name)?))
}

/// Waits while the cluster frees removed inodes, until at most `inodes_max` are left. Other
/// clients may keep that from happening.
fn wait_for_release(store: &Store, inodes_max: u64) -> Result<(), Failure> {
    let (mut fewest, mut idle_polls) = (u64::MAX, 0);
    while fewest > inodes_max && idle_polls < RELEASE_POLLS_MAX {
        interrupt::pause(RELEASE_POLL_INTERVAL)?;
        let inodes = store.space()?.inodes;
        idle_polls = if inodes < fewest { 0 } else { idle_polls + 1 };
        fewest = fewest.min(inodes);
    }
    Ok(())
}

/// Moves the staged entries to the destination.
fn publish(
    store: &Store,
    staging_dir: InodeId,
    path: &TreePath,
    saved_entry: &Entry,
    destination: &Destination,
    repository: &Path,
    ancestry: Ancestry,
) -> Result<(), Failure> {
    let client = store.client();
    let into = match destination {
        Destination::New => create_parents(store, path)?,
        Destination::Into { directory, .. } => directory.ino,
    };
    let empty_directory = match destination {
        Destination::Into { directory, takes_metadata: true } => Some(directory),
        _ => None,
    };
    // Set the directory's permissions first, so that its contents are never exposed.
    empty_directory.map_or(Ok(()), |_| extract::set_metadata(client, into, saved_entry))?;
    staging::move_all(client, staging_dir, into).map_err(|(name, status)| {
        if let Some(old) = empty_directory {
            let undo = write::set_attributes(into, old.mode, old.uid, old.gid, old.mtime, None);
            let _ = client.call(undo);
        }
        Failure::status(format!("cannot create {name}"), status)
    })?;
    // Do this while the staging directory still keeps an automatic restore from starting over.
    if let Err(status) = history::record_restore(store, history::location(repository), ancestry) {
        tracing::warn!(%status, "cannot record this restore in the cluster");
    }
    remove_staging_dir(client, staging_dir)?;
    // Set the metadata again, because the steps above changed the directory's mtime.
    empty_directory.map_or(Ok(()), |_| extract::set_metadata(client, into, saved_entry))
}

/// Creates missing ancestors of `path` that are not part of the save. Returns its parent.
fn create_parents(store: &Store, path: &TreePath) -> Result<InodeId, Failure> {
    let mut parent = ROOT;
    let count = path.with_parents().count().saturating_sub(1);
    for part in path.with_parents().take(count) {
        if matches!(store.lookup(&part), Err(Status::NotFound)) {
            store.make_directory(&part)?;
        }
        parent = store.find(&part)?.ino;
    }
    Ok(parent)
}

fn remove_staging_dir(client: &Client, ino: InodeId) -> Result<(), Failure> {
    write::remove_tree(client, ROOT, staging_name(), ino)
        .map_err(|status| Failure::status(format!("cannot remove {STAGING_PATH}"), status))
}

/// Removes the staging directory after `failure`. Returns the error to report.
fn clean_up(client: &Client, ino: InodeId, failure: Failure) -> Failure {
    match write::remove_tree(client, ROOT, staging_name(), ino) {
        Ok(()) => failure,
        Err(status) => Failure::new(format!(
            "{failure}. Cleanup failed ({status}): run `dfs rm -r {STAGING_PATH}`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use crate::commands::save::disk::Disk;
    use crate::commands::save::format::Mode;
    use crate::commands::save::packs::PackWriter;
    use crate::commands::save::repository::{WorkDir, now};

    use super::*;

    fn parse(path: &str) -> TreePath {
        TreePath::root().resolve(OsStr::new(path)).unwrap()
    }

    #[test]
    fn prefers_saves_of_a_lost_cluster() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().join("repository");
        let disk = Disk::new(|_| Ok(()));
        let repository = Repository::prepare(&root, &disk).unwrap();
        let work = WorkDir::create(&repository, &disk).unwrap();
        let publish = |cluster: &str, path: &str, files| {
            let mut root_entry = Entry::default();
            root_entry.files = Some(files);
            let save = Manifest::new(now(), cluster.into(), path.as_bytes(), root_entry);
            repository.publish(&disk, &work, &save).unwrap()
        };
        let chosen = |cluster: &str, path: Option<&str>, save: Option<&str>| {
            let options = Options {
                target: &root,
                save,
                to: None,
                partial: false,
                check: false,
                compress: false,
                is_automatic: false,
            };
            let (name, _, notes) =
                choose_save(&repository, cluster, path.map(parse).as_ref(), &options).unwrap();
            (name, notes.join("\n"))
        };
        publish("lost", "", 8);
        let damaged = publish("lost", "", 9);
        assert_eq!(chosen("lost", None, None), (damaged.clone(), String::new()));
        publish("new", "", 1);
        let new = publish("new", "", 2);
        let (name, notes) = chosen("new", None, None);
        assert_eq!(name, damaged);
        let expected = format!(
            "save {damaged} has / of cluster lost, files: 9\n--save selects another, such as\n  \
            {new} has / of cluster new, files: 2"
        );
        assert_eq!(notes, expected);
        assert_eq!(chosen("new", None, Some(&new)), (new.clone(), String::new()));
        let part = publish("lost", "/part", 3);
        let (name, notes) = chosen("new", None, None);
        assert!(name == part && notes.contains("several paths were saved"), "{notes}");
        let packs = Packs::new(repository.packs_path());
        let mut writer = PackWriter::new(packs, Disk::new(|_| Ok(())), work.path.clone());
        let mut root_entry = Entry::default();
        root_entry.names = vec![writer.put(br#"{"name":"removed","type":"file"}"#).unwrap()];
        let mut save = Manifest::new(now(), "new".into(), b"", root_entry);
        save.packs = writer.finish().unwrap();
        let whole = repository.publish(&disk, &work, &save).unwrap();
        let newest = publish("new", "", 1);
        assert_eq!(chosen("new", Some("/removed"), None).0, whole);
        assert_eq!(chosen("new", Some("/never"), None).0, newest);
    }

    #[test]
    fn ancestors_get_their_saved_metadata() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().join("repository");
        let disk = Disk::new(|_| Ok(()));
        let repository = Repository::prepare(&root, &disk).unwrap();
        let work = WorkDir::create(&repository, &disk).unwrap();
        let mut writer =
            PackWriter::new(Packs::new(repository.packs_path()), disk, work.path.clone());
        let list = writer.put(br#"{"name":"file","type":"file"}"#).unwrap().0;
        let line = r#"{"name":"alice","type":"directory","mode":"700","uid":7,"names":["LIST"]}"#;
        let line = line.replace("LIST", &list.to_string());
        let mut root_entry = Entry::default();
        root_entry.names = vec![writer.put(line.as_bytes()).unwrap()];
        writer.finish().unwrap();
        let save = Manifest::new(now(), "cluster".into(), b"/home", root_entry);
        let relative = components(&parse("/alice/file"));
        let ancestors = saved_ancestors(&mut writer.packs, &save, &relative).unwrap();
        assert_eq!(ancestors.len(), 2);
        assert_eq!((ancestors[1].mode, ancestors[1].uid), (Mode(0o700), 7));
        assert!(ancestors.iter().all(|directory| directory.names.is_empty()));
    }
}
