//! The directory of a node with `--saves`: whether it is there, and which save a restore would use.

use std::fs::{self, DirBuilder, DirEntry, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::format::Manifest;
use super::repository::{Repository, SAVES};
use super::rules::tasks::Newest;
use super::scrub::scrub;
use crate::failure::Failure;
use crate::output::format::duration_text;

/// One scrub reads this part of a save, which covers it in a week at the default interval.
const SCRUB_DIVISOR: u64 = 1000;
const SCRUB_BYTES_MIN: u64 = 64 << 20;

/// How much of a save an inspection reads.
#[derive(PartialEq)]
pub(crate) enum Depth {
    /// Only checks that its packs and top-level lists exist.
    Packs,
    Scrub,
}

/// Finds the newest save, and checks it for damage.
pub(crate) fn inspect(directory: &Path, depth: Depth) -> Result<Newest, Failure> {
    let mut newest = Newest::default();
    let Some((name, save)) = find_newest(directory)? else {
        newest.notes.is_damaged = check_no_save_is_missing(directory).is_err();
        return Ok(newest);
    };
    let repository = Repository::open(directory)?;
    // The name of an unreadable save is enough for the leader to find another copy.
    newest.id.name = name;
    let checked = save.map_err(|failure| failure.to_string()).and_then(|save| {
        newest = Newest::of(&newest.id.name, &save);
        let share = SCRUB_BYTES_MIN.max(repository.size_of(&save.packs) / SCRUB_DIVISOR);
        scrub(&repository, &save, if depth == Depth::Scrub { share } else { 0 })
    });
    if let Err(why) = checked {
        newest.notes.is_damaged = true;
        newest.notes.warning = Some(format!("cannot be restored: {why}"));
    } else if let Some(name) = repository.unrestored_saves().unwrap_or_default().first() {
        newest.notes.warning.get_or_insert(warn_of_unrestored(name));
    }
    Ok(newest)
}

/// What to say of a later save, if a restore has passed over the save `name`.
pub(crate) fn warn_of_unrestored(name: &str) -> String {
    format!(
        "may lack files of save {name}, which was never restored; get them with `dfs restore \
         --save`, then delete or rename that save"
    )
}

/// A file beside the directory, which shows that it has existed. It is empty until the first save.
fn marker_of(directory: &Path) -> Option<PathBuf> {
    Some(directory.with_file_name(format!(".{}.dfs-saves", directory.file_name()?.display())))
}

/// Tells the directory from others at its path, such as the mount point beneath its disk. The
/// device number is left out, because it can change with a reboot.
fn identity_of(directory: &Path) -> io::Result<String> {
    let metadata = fs::metadata(directory)?;
    let born = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(format!("inode {}, created at {}\n", metadata.ino(), born.unwrap_or_default().as_nanos()))
}

/// Records in the marker, if there is one, which directory has the saves.
pub(crate) fn mark_as_used(directory: &Path) {
    if let Some(marker) = marker_of(directory)
        && marker.symlink_metadata().is_ok_and(|file| file.is_file())
        && let Ok(identity) = identity_of(directory)
        && fs::read(&marker).is_ok_and(|recorded| recorded != identity.as_bytes())
        && let Ok(mut file) = File::create(marker)
    {
        // The next task tries again.
        let _ = file.write_all(identity.as_bytes()).and_then(|()| file.sync_all());
    }
}

/// Creates the directory on a first start, but not if it may be unreachable: a marker beside it
/// shows that it has existed, and an empty parent may be the mount point of an unmounted disk.
pub(crate) fn find_or_create(directory: &Path) -> io::Result<()> {
    let (Some(parent), Some(marker)) = (directory.parent(), marker_of(directory)) else {
        return fs::read_dir(directory).map(drop);
    };
    if !directory.try_exists()? && !marker.try_exists()? {
        let is_mounted = fs::metadata(parent)?.dev() != fs::metadata(parent.join(".."))?.dev();
        if is_mounted || fs::read_dir(parent)?.flatten().any(|entry| !is_placeholder(&entry)) {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }
    }
    fs::read_dir(directory)?;
    // Without write access to the parent, this process cannot create the directory either.
    let _ = File::create_new(marker);
    Ok(())
}

/// Whether this is a file such as `.keep`, which tools put into otherwise empty directories.
fn is_placeholder(entry: &DirEntry) -> bool {
    entry.file_name().as_encoded_bytes().starts_with(b".")
        && entry.metadata().is_ok_and(|file| file.is_file() && file.len() == 0)
}

/// The name and manifest of the newest save of the whole tree. Fails rather than pass over a save
/// that it cannot read.
pub(crate) fn newest_save(directory: &Path) -> Result<Option<(String, Manifest)>, Failure> {
    let Some((name, save)) = find_newest(directory)? else { return Ok(None) };
    let save = save.map_err(|failure| advise(failure, directory, &name))?;
    Ok(Some((name, save)))
}

/// A save's name, and the result of reading its manifest.
type Found = (String, Result<Manifest, Failure>);

fn find_newest(directory: &Path) -> Result<Option<Found>, Failure> {
    if Repository::is_unused(directory)? {
        return Ok(None);
    }
    let repository = Repository::open(directory)?;
    let failed = |error| Failure::local(directory.join(SAVES).display(), &error);
    for name in repository.saves().map_err(failed)?.into_iter().rev() {
        match repository.read(&name) {
            Ok(save) if !save.path().map_err(Failure::new)?.is_empty() => {}
            save => return Ok(Some((name, save))),
        }
    }
    Ok(None)
}

/// For a directory without a save to restore: fails if it has had one. Its disk may be absent, or
/// the next save would prune the data that is left.
pub(crate) fn check_no_save_is_missing(directory: &Path) -> Result<(), Failure> {
    if Repository::is_unused(directory)? {
        let Some(marker) = marker_of(directory) else { return Ok(()) };
        let recorded = fs::read_to_string(&marker).unwrap_or_default();
        // Emptying the directory itself is how an operator asks for an empty cluster.
        if recorded.is_empty() || identity_of(directory).is_ok_and(|found| found == recorded) {
            return Ok(());
        }
        return Err(Failure::new(format!(
            "{} has had saves, but is empty; mount its disk, or delete {} to start without them",
            directory.display(),
            marker.display()
        )));
    }
    let repository = Repository::open(directory)?;
    let failed = |error| Failure::local(directory.display(), &error);
    let has_packs = fs::read_dir(repository.packs_path()).map_err(failed)?.next().is_some();
    if !has_packs || !repository.saves().map_err(failed)?.is_empty() {
        return Ok(());
    }
    let directory = directory.display();
    Err(Failure::new(format!(
        "{directory} has saved data, but {directory}/{SAVES} has no save under its original name. \
         Put one back, or run `dfs restore {directory} --save NAME`; to start empty, move \
         everything out of {directory}"
    )))
}

pub(crate) fn advise(failure: Failure, directory: &Path, name: &str) -> Failure {
    let directory = directory.display();
    Failure::new(format!(
        "{failure}. To do without this save, move {directory}/{SAVES}/{name} elsewhere, and the \
         one before is used; or run `dfs restore {directory}` with options of your choice"
    ))
}

/// Names a save, with its age by this machine's clock.
pub(crate) fn describe_save(name: &str) -> String {
    let Ok(time) = jiff::Timestamp::strptime("%Y-%m-%dT%H%M%SZ%z", format!("{name}+0000")) else {
        return format!("save {name}");
    };
    let seconds = dfs_runtime::clock::wall().seconds.saturating_sub(time.as_second()).max(0);
    format!("save {name} ({} old)", duration_text(Duration::from_secs(seconds as u64)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_created_only_on_a_first_start() {
        let disk = tempfile::tempdir().unwrap();
        let directory = disk.path().join("saves");
        assert!(find_or_create(&directory).is_err(), "the disk may not be mounted");
        fs::write(disk.path().join(".keep"), "").unwrap();
        assert!(find_or_create(&directory).is_err(), "a placeholder proves nothing");
        fs::write(disk.path().join("other"), "").unwrap();
        assert!(find_or_create(&directory.join("below")).is_err());
        find_or_create(&directory).unwrap();
        fs::remove_dir(&directory).unwrap();
        assert!(find_or_create(&directory).is_err(), "it has disappeared");
        fs::create_dir(&directory).unwrap();
        find_or_create(&directory).unwrap();
    }
}
