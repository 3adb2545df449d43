//! The directory of a node with `--saves`: whether it is there, and which save a restore would use.

use std::fs::{self, DirBuilder, DirEntry, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use dfs_proto::types::ClusterId;
use dfs_proto::wire::internal::saves::{SaveId, SaveNotes};

use super::format::Manifest;
use super::repository::{Repository, SAVES};
use super::scrub::scrub;
use crate::failure::Failure;
use crate::output::format::duration_text;

/// One scrub reads this part of a save, which covers it in a week at the default interval.
const SCRUB_DIVISOR: u64 = 1000;
const SCRUB_BYTES_MIN: u64 = 64 << 20;

/// The newest save in a directory. The default stands for none.
#[derive(Default)]
pub struct Newest {
    pub id: SaveId,
    pub notes: SaveNotes,
}

impl Newest {
    pub fn of(name: &str, save: &Manifest) -> Newest {
        let parse = |text| ClusterId(u128::from_str_radix(text, 16).unwrap_or(0));
        let id = SaveId {
            name: name.into(),
            cluster: parse(&save.cluster),
            series: parse(save.series()),
        };
        let notes = SaveNotes { warning: save.flaw.clone(), is_copy: save.copy, is_damaged: false };
        Newest { id, notes }
    }
}

/// How much of a save an inspection reads.
#[derive(PartialEq)]
pub enum Depth {
    /// Only checks that its packs exist.
    Packs,
    Scrub,
}

/// Finds the newest save, and checks it for damage.
pub fn inspect(directory: &Path, depth: Depth) -> Result<Newest, Failure> {
    let Some((name, save)) = newest_save(directory)? else { return Ok(Newest::default()) };
    let share = SCRUB_BYTES_MIN.max(save.top.bytes.unwrap_or(0) / SCRUB_DIVISOR);
    let bytes = if depth == Depth::Scrub { share } else { 0 };
    let mut newest = Newest::of(&name, &save);
    if let Err(why) = scrub(&Repository::open(directory)?, &save, bytes) {
        newest.notes.is_damaged = true;
        newest.notes.warning = Some(format!("cannot be restored: {why}"));
    }
    Ok(newest)
}

/// Creates the directory on a first start, but not if it may be unreachable: a marker beside it
/// shows that it has existed, and an empty parent may be the mount point of an unmounted disk.
pub fn find_or_create(directory: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (directory.parent(), directory.file_name()) else {
        return fs::read_dir(directory).map(drop);
    };
    let marker = parent.join(format!(".{}.dfs-saves", name.display()));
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
pub fn newest_save(directory: &Path) -> Result<Option<(String, Manifest)>, Failure> {
    if Repository::is_unused(directory)? {
        return Ok(None);
    }
    let repository = Repository::open(directory)?;
    let failed = |error| Failure::local(directory.join(SAVES).display(), &error);
    for name in repository.saves().map_err(failed)?.into_iter().rev() {
        let save = repository.read(&name).map_err(|failure| advise(failure, directory, &name))?;
        if save.path().map_err(Failure::new)?.is_empty() {
            return Ok(Some((name, save)));
        }
    }
    Ok(None)
}

/// Fails if the directory has saved data but no save to restore it from. Starting empty would let
/// the next save prune that data.
pub fn check_no_save_is_missing(directory: &Path) -> Result<(), Failure> {
    if Repository::is_unused(directory)? {
        return Ok(());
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

pub fn advise(failure: Failure, directory: &Path, name: &str) -> Failure {
    let directory = directory.display();
    Failure::new(format!(
        "{failure}. To do without this save, move {directory}/{SAVES}/{name} elsewhere, and the \
         one before is used; or run `dfs restore {directory}` with options of your choice"
    ))
}

/// Names a save, with its age by this machine's clock.
pub fn describe_save(name: &str) -> String {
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
