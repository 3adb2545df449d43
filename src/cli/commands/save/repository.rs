//! The repository, a local directory that holds the backups ("saves") of `dfs save`. Each save is a
//! manifest file that refers to shared pack files. This module initializes the repository,
//! publishes a save, and removes saves and packs.
//!
//! Several commands can save to one repository concurrently. Each has its own directory under
//! `work/`, where it regularly rewrites a heartbeat file. Packs are pruned only if no other command
//! is active, and a command that starts during pruning waits for it to finish.
//!
//! Desktops and file servers add files of their own to any directory. Everything that does not have
//! one of our names is ignored and never removed.
#![allow(clippy::disallowed_methods)] // Uses real time for heartbeats and polling.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, SystemTime};

use dfs_proto::time::Time;
use dfs_runtime::clock;
use dfs_runtime::entropy;
use jiff::civil::DateTime;
use jiff::{SignedDuration, Timestamp};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::unistd::{AccessFlags, access};

use super::disk::{self, Disk};
use super::format::{FORMAT, Manifest, ObjectName, README};
use super::packs::{self, Packs};
use super::rules::{Listing, REPLACED, Save, UNRESTORED, original_name, retention};
use crate::failure::Failure;
use crate::host::identity;
use crate::interrupt;

/// A save is named after its start time.
const NAME_FORMAT: &str = "%Y-%m-%dT%H%M%SZ";
const TIME_FORMAT: &str = "%Y-%m-%dT%H:%M:%SZ";
const SECOND: SignedDuration = SignedDuration::from_secs(1);
const README_NAME: &str = "README.txt";
/// The subdirectory with one manifest per save.
pub(crate) const SAVES: &str = "saves";
/// Our own entries, which a partly initialized repository may contain without [`SAVES`].
const OWN_ENTRIES: [&str; 3] = [README_NAME, "packs", "work"];
/// Names of entries that operating systems create automatically.
const SYSTEM_ENTRIES: [&str; 8] = [
    "lost+found",
    "Thumbs.db",
    "ehthumbs.db",
    "desktop.ini",
    "System Volume Information",
    "Network Trash Folder",
    "Temporary Items",
    "Icon\r",
];
/// First characters of other system entries, such as `.DS_Store`, `@eaDir`, `#recycle`,
/// `$RECYCLE.BIN` and `~snapshot`.
const SYSTEM_PREFIXES: [char; 5] = ['.', '@', '#', '$', '~'];
/// Maximum size of an unrecognized file that is parsed to see if it is a renamed manifest.
const MANIFEST_BYTES_MAX: u64 = 16 << 20;

/// The heartbeat period, and the time without a heartbeat after which a command is presumed dead.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(60);
/// The marker file that announces pruning, and how often waiting commands poll it.
const PRUNING_MARKER: &str = "removing";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct Repository {
    root: PathBuf,
}

impl Repository {
    /// Opens an existing repository.
    pub(crate) fn open(root: &Path) -> Result<Self, Failure> {
        let repository = Repository { root: root.to_path_buf() };
        match fs::metadata(repository.saves_path()) {
            Ok(_) => Ok(repository),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Failure::new(format!(
                "{}: no saves found; expected a directory written by `dfs save`",
                root.display()
            ))),
            Err(error) => Err(Failure::local(root.display(), &error)),
        }
    }

    /// Whether the directory has neither saves nor anything that suggests a mistake.
    pub(crate) fn is_unused(root: &Path) -> Result<bool, Failure> {
        let failed = |error| Failure::local(root.display(), &error);
        for entry in fs::read_dir(root).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            if name == README_NAME || is_user_file(&name.to_string_lossy()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Opens a repository for writing, creating it if necessary.
    pub(crate) fn prepare(root: &Path, disk: &Disk) -> Result<Self, Failure> {
        disk.make_directory(root).map_err(|error| match root.parent() {
            // Do not create the parent: it may be missing because a disk is not mounted.
            Some(parent) if error.kind() == io::ErrorKind::NotFound => Failure::new(format!(
                "cannot save into {}: {} does not exist; create it, or mount its disk",
                root.display(),
                parent.display()
            )),
            _ => Failure::local(format!("cannot save into {}", root.display()), &error),
        })?;
        Repository::prepare_existing(root, disk)
    }

    /// Like [`Self::prepare`], for a save that comes much later. Also tries to write.
    pub(crate) fn prepare_ahead(root: &Path) -> Result<(), Failure> {
        let disk = Disk::new(|_| Ok(()));
        let _user = disk::ActingUser::owner_of(&root.join(SAVES));
        let repository = Repository::prepare(root, &disk)?;
        let failed = |error| Failure::local(format!("cannot save into {}", root.display()), &error);
        for path in [repository.saves_path(), repository.packs_path()] {
            access(&path, AccessFlags::W_OK).map_err(|errno| failed(errno.into()))?;
        }
        WorkDir::create(&repository, &disk).map(drop).map_err(failed)
    }

    /// Like [`Self::prepare`], but fails if the directory is missing.
    pub(crate) fn prepare_existing(root: &Path, disk: &Disk) -> Result<Self, Failure> {
        let repository = Repository { root: root.to_path_buf() };
        let failed = |error: io::Error| {
            Failure::local(format!("cannot save into {}", root.display()), &error)
        };
        for entry in fs::read_dir(root).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            if is_user_file(&name.to_string_lossy()) && !repository.saves_path().is_dir() {
                return Err(Failure::new(format!(
                    "{}: has other files and no saves; choose a new directory",
                    root.display()
                )));
            }
        }
        match repository.initialize(disk) {
            // The save can make room, and a later one updates the README.
            Err(error) if disk::is_full(&error) && root.join(README_NAME).exists() => {}
            initialized => initialized.map_err(failed)?,
        }
        Ok(repository)
    }

    fn initialize(&self, disk: &Disk) -> io::Result<()> {
        // Root may have created it to start over. This removes only an empty directory.
        if access(&self.saves_path(), AccessFlags::W_OK).is_err() {
            let _ = fs::remove_dir(self.saves_path());
        }
        for name in ["work", "packs", SAVES] {
            disk.make_directory(&self.root.join(name))?;
        }
        let readme = self.root.join(README_NAME);
        if fs::read(&readme).ok().as_deref() != Some(README.as_bytes()) {
            let work = WorkDir::create(self, disk)?;
            let new = disk.write_file(work.path.join(README_NAME), README.as_bytes())?;
            disk.rename(&new.path, &readme)?;
        }
        disk.sync_directory(&self.root)
    }

    pub(crate) fn saves_path(&self) -> PathBuf {
        self.root.join(SAVES)
    }

    pub(crate) fn packs_path(&self) -> PathBuf {
        self.root.join("packs")
    }

    /// Loads the packs of a save. Also returns why any of them could not be loaded.
    pub(crate) fn packs_of(&self, save: &Manifest) -> (Packs, Vec<String>) {
        let mut packs = Packs::new(self.packs_path());
        let missing = save.packs.iter().filter_map(|&pack| packs.load(pack).err()).collect();
        (packs, missing)
    }

    /// Returns the names of the saves, oldest first.
    pub(crate) fn saves(&self) -> io::Result<Vec<String>> {
        self.files_in_saves(is_save_name)
    }

    /// Returns the names of manifests that were renamed, copied or set aside, followed by
    /// [`Self::saves`]. All of them can be restored, and keep their packs.
    pub(crate) fn restorable_saves(&self) -> io::Result<Vec<String>> {
        let mut names =
            self.files_in_saves(|name| !is_save_name(name) && !name.starts_with('.'))?;
        // What cannot be read may be a manifest too.
        names.retain(|name| {
            is_manifest(&self.saves_path().join(name)).unwrap_or(is_user_file(name))
        });
        names.extend(self.saves()?);
        Ok(names)
    }

    fn files_in_saves(&self, is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.saves_path())? {
            let entry = entry?;
            let name = entry.file_name().into_string().ok();
            names.extend(name.filter(|name| is_wanted(name) && !entry.path().is_dir()));
        }
        names.sort();
        Ok(names)
    }

    /// Returns the newest readable save of `path`.
    pub(crate) fn last_save(&self, path: &[u8]) -> io::Result<Option<Manifest>> {
        let names = self.saves()?;
        let mut saves = names.iter().rev().filter_map(|name| self.read(name).ok());
        Ok(saves.find(|save| save.path().is_ok_and(|saved| saved == path)))
    }

    /// Reads the manifest of a save.
    pub(crate) fn read(&self, name: &str) -> Result<Manifest, Failure> {
        let path = self.saves_path().join(name);
        let text = fs::read(&path).map_err(|error| Failure::local(path.display(), &error))?;
        // Check the version first, because a newer format may change every other field.
        let format = serde_json::from_slice::<serde_json::Value>(&text)
            .ok()
            .and_then(|save| save["format"].as_u64());
        if format.is_some_and(|format| format > u64::from(FORMAT)) {
            return Err(Failure::new(format!(
                "{}: written by a later release of dfs; use that release",
                path.display()
            )));
        }
        serde_json::from_slice(&text).map_err(|error| {
            Failure::new(format!("{}: is damaged ({error}); use another save", path.display()))
        })
    }

    /// Commits a save by writing its manifest, and returns its name. Its packs must already be
    /// durable.
    pub(crate) fn publish(
        &self,
        disk: &Disk,
        work: &WorkDir,
        save: &Manifest,
    ) -> io::Result<String> {
        self.publish_as(disk, work, save, None)
    }

    /// Like [`Self::publish`], but if a name is given, takes it and replaces any save of that name.
    pub(crate) fn publish_as(
        &self,
        disk: &Disk,
        work: &WorkDir,
        save: &Manifest,
        name: Option<&str>,
    ) -> io::Result<String> {
        self.check_packs(save)?;
        let text = serde_json::to_string(save).map_err(io::Error::other)? + "\n";
        let file = disk.write_file(work.path.join("save"), text.as_bytes())?;
        // The directory keeps other users out. This lets its owner read a copy that root makes.
        let _ = fs::set_permissions(&file.path, fs::Permissions::from_mode(0o644));
        let mut time = self.next_time(&save.time)?;
        let name = loop {
            if let Some(name) = name.filter(|name| is_save_name(name)) {
                if retention::displaced_by(&self.list(b"")?, name, save).is_some() {
                    self.set_aside(disk, name, REPLACED)?;
                }
                disk.rename(&file.path, &self.saves_path().join(name))?;
                break name.to_string();
            }
            let name = time.strftime(NAME_FORMAT).to_string();
            match move_no_replace(disk, &file.path, &self.saves_path().join(&name)) {
                // A concurrent save took this name.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    time = time.checked_add(SECOND).map_err(io::Error::other)?;
                }
                moved => break moved.map(|()| name)?,
            }
        };
        disk.sync_directory(&self.saves_path())?;
        // Check again: if our heartbeat lapsed, another command may have pruned our packs.
        if let Err(error) = self.check_packs(save) {
            fs::remove_file(self.saves_path().join(&name))?;
            return Err(error);
        }
        Ok(name)
    }

    /// Gathers what the rules need to know about the saves of `path`.
    pub(crate) fn list(&self, path: &[u8]) -> io::Result<Listing> {
        let mut listing = Listing::default();
        for file_name in self.restorable_saves()? {
            match self.read(&file_name) {
                Ok(_) if !is_save_name(original_name(&file_name)) => {}
                Ok(manifest) if manifest.path().is_ok_and(|saved| saved == path) => {
                    let is_intact = self.seems_intact(&manifest);
                    listing.saves.push(Save { file_name, manifest, is_intact });
                }
                Ok(_) => {}
                Err(failure) => listing.unreadable = Some(failure.to_string()),
            }
        }
        Ok(listing)
    }

    /// The disk space that these packs take.
    pub(crate) fn size_of(&self, packs: &[ObjectName]) -> u64 {
        let paths = packs.iter().map(|&pack| packs::path_in(&self.packs_path(), pack, "pack"));
        paths.filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum()
    }

    /// Whether none of the save's packs is missing or marked as damaged.
    fn seems_intact(&self, save: &Manifest) -> bool {
        save.packs.iter().all(|&pack| {
            let has = |extension| packs::path_in(&self.packs_path(), pack, extension).exists();
            has("list") && has("pack") && !has(packs::DAMAGED)
        })
    }

    /// Fails if any pack of the save is missing.
    fn check_packs(&self, save: &Manifest) -> io::Result<()> {
        let exists = |&pack: &ObjectName| {
            let name = String::from(pack);
            self.packs_path().join(&name[..2]).join(format!("{name}.list")).exists()
        };
        if save.packs.iter().all(exists) {
            return Ok(());
        }
        let why = "another `dfs save --keep` removed data that this save needs; run it again";
        Err(io::Error::other(why))
    }

    /// Returns the time to name a save after. Names must sort in creation order even if the clock
    /// was set back, so this is at least one second after the latest save.
    fn next_time(&self, time: &str) -> io::Result<DateTime> {
        let time = DateTime::strptime(TIME_FORMAT, time).map_err(io::Error::other)?;
        let names = self.saves()?;
        let last = names.iter().filter_map(|name| DateTime::strptime(NAME_FORMAT, name).ok()).max();
        let after = last.and_then(|last| last.checked_add(SECOND).ok());
        Ok(after.map_or(time, |after| after.max(time)))
    }

    /// Explains why nothing can be pruned, if a manifest cannot be read. It could use any pack.
    pub(crate) fn pruning_obstacle(&self) -> Option<String> {
        let failure = self.list(b"").ok()?.unreadable?;
        Some(format!("no old saves are removed until this file is readable or gone: {failure}"))
    }

    /// Gives a save of the root a second name, which ends with `suffix`.
    pub(crate) fn set_aside(&self, disk: &Disk, name: &str, suffix: &str) -> io::Result<()> {
        let listing = self.list(b"")?;
        let save = listing.find(name).ok_or(io::ErrorKind::NotFound)?;
        let Some(second_name) = listing.second_name(save, suffix) else { return Ok(()) };
        tracing::debug!(name, second_name, "setting a save aside");
        let [from, to] = [name, &second_name].map(|name| self.saves_path().join(name));
        // A link fits on a full disk, but some file systems have none.
        if fs::hard_link(&from, &to).is_err() {
            let work = WorkDir::create(self, disk)?;
            let file = disk.write_file(work.path.join("copy"), &fs::read(from)?)?;
            let _ = fs::set_permissions(&file.path, fs::Permissions::from_mode(0o644));
            disk.rename(&file.path, &to)?;
        }
        disk.sync_directory(&self.saves_path())
    }

    /// Returns the saves that a restore has passed over, for example because this disk was absent.
    pub(crate) fn unrestored_saves(&self) -> io::Result<Vec<String>> {
        self.files_in_saves(|name| name.ends_with(UNRESTORED))
    }

    pub(crate) fn remove_save(&self, disk: &Disk, name: &str) -> io::Result<()> {
        disk.remove(&self.saves_path().join(name))
    }

    /// Removes unreferenced packs, unless another command is active.
    pub(crate) fn remove_packs(&self, disk: &Disk, work: &WorkDir) -> io::Result<()> {
        // A removed manifest must not return without its packs after a power failure.
        disk.sync_directory(&self.saves_path())?;
        // A concurrent save may depend on packs that no manifest lists yet. To protect them, we
        // list the packs, create the marker, check for heartbeats and read the manifests, in that
        // order. At the heartbeat check, any other save is in one of three states:
        // - Running: we see its heartbeat and remove nothing.
        // - Finished: we read its manifest and keep its packs.
        // - Not started: it will see our marker and wait before it looks at any pack.
        let packs = packs::files(&self.packs_path())?;
        disk.create(work.path.join(PRUNING_MARKER))?;
        if work.is_another_active(self)? {
            return Ok(());
        }
        let mut used = BTreeSet::new();
        for name in self.restorable_saves()? {
            let Ok(save) = self.read(&name) else { return Ok(()) }; // It could use any pack.
            used.extend(save.packs);
        }
        for (path, _) in packs.iter().filter(|(_, pack)| !used.contains(pack)) {
            if clock::now().since(work.last_heartbeat.get()) >= HEARTBEAT_TIMEOUT {
                return Ok(()); // Our heartbeat lapsed, so other commands have stopped waiting.
            }
            work.heartbeat()?;
            disk.remove(path)?;
        }
        Ok(())
    }
}

/// Whether the entry was created by neither `dfs save` nor the operating system.
fn is_user_file(name: &str) -> bool {
    !OWN_ENTRIES.contains(&name)
        && !name.starts_with(SYSTEM_PREFIXES)
        && !SYSTEM_ENTRIES.iter().any(|system| system.eq_ignore_ascii_case(name))
}

pub(crate) fn is_save_name(name: &str) -> bool {
    DateTime::strptime(NAME_FORMAT, name).is_ok()
}

fn is_manifest(path: &Path) -> io::Result<bool> {
    if !path.is_file() || fs::metadata(path)?.len() > MANIFEST_BYTES_MAX {
        return Ok(false);
    }
    let text = fs::read(path)?;
    Ok(match serde_json::from_slice::<serde_json::Value>(&text) {
        Ok(json) => json["format"].is_u64() && json["packs"].is_array(),
        // A damaged one.
        Err(_) => {
            text.starts_with(b"{\"format\":")
                || String::from_utf8_lossy(&text).contains("\"packs\":[\"")
        }
    })
}

/// Renames a file, but fails with `AlreadyExists` rather than replace `to`.
fn move_no_replace(disk: &Disk, from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Ok(()) => disk.remove(from),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(error),
        Err(_) => rename_no_replace(disk, from, to), // Some file systems lack hard links.
    }
}

fn rename_no_replace(disk: &Disk, from: &Path, to: &Path) -> io::Result<()> {
    match renameat2(AT_FDCWD, from, AT_FDCWD, to, RenameFlags::RENAME_NOREPLACE) {
        // `RENAME_NOREPLACE` is unsupported too. Check and then rename, which can race only with a
        // simultaneous save.
        Err(Errno::EINVAL | Errno::ENOSYS) if to.exists() => {
            Err(io::ErrorKind::AlreadyExists.into())
        }
        Err(Errno::EINVAL | Errno::ENOSYS) => disk.rename(from, to),
        result => Ok(result?),
    }
}

/// Returns the current time in the manifest's format.
pub(crate) fn now() -> String {
    Timestamp::now().strftime(TIME_FORMAT).to_string()
}

/// Like [`now`], but later than the save `name`, which another machine's clock may have dated.
pub(crate) fn now_after(name: &str) -> String {
    let after = DateTime::strptime(NAME_FORMAT, name).and_then(|time| time.checked_add(SECOND));
    after.map_or_else(|_| now(), |after| now().max(after.strftime(TIME_FORMAT).to_string()))
}

/// One command's directory for incomplete files and its heartbeat. Removed on drop.
pub(crate) struct WorkDir {
    pub path: PathBuf,
    /// Not an `Instant`, which ignores a suspend. Other commands count that time.
    last_heartbeat: Cell<Time>,
    /// See [`lock_path`].
    lock: Option<File>,
}

impl WorkDir {
    /// Creates the directory and removes those of dead commands. Waits for any pruning to finish,
    /// so packs found afterward are safe to use.
    pub(crate) fn create(repository: &Repository, disk: &Disk) -> io::Result<Self> {
        let name = format!("{:016x}", u64::from_ne_bytes(entropy::draw()?));
        let path = repository.root.join("work").join(name);
        let mut work = WorkDir { path, last_heartbeat: Cell::new(clock::now()), lock: None };
        let begin = || disk.make_directory(&work.path).and_then(|()| work.write_heartbeat());
        let begun = begin();
        for (path, is_active) in work.others(repository)? {
            if !is_active {
                let _ = fs::remove_dir_all(path); // May race with another command's cleanup.
            }
        }
        begun.or_else(|_| begin())?; // Their files may have filled the disk.
        work.lock = take_lock(&work.path).ok(); // Otherwise only the heartbeat counts.
        let is_pruning =
            |(path, is_active): &(PathBuf, bool)| *is_active && path.join(PRUNING_MARKER).exists();
        while work.others(repository)?.iter().any(is_pruning) {
            interrupt::check_io()?;
            work.heartbeat()?;
            thread::sleep(POLL_INTERVAL);
        }
        Ok(work)
    }

    /// Writes a heartbeat if one is due. Must be called regularly.
    pub(crate) fn heartbeat(&self) -> io::Result<()> {
        if clock::now().since(self.last_heartbeat.get()) >= HEARTBEAT_INTERVAL {
            self.write_heartbeat()?;
        }
        Ok(())
    }

    fn write_heartbeat(&self) -> io::Result<()> {
        self.last_heartbeat.set(clock::now());
        let path = self.path.join("sign");
        match fs::write(&path, "at work\n") {
            // Opening the file has updated its mtime, and pruning must work on a full disk.
            Err(error) if disk::is_full(&error) && path.exists() => Ok(()),
            written => written,
        }
    }

    fn is_another_active(&self, repository: &Repository) -> io::Result<bool> {
        self.write_heartbeat()?;
        Ok(self.others(repository)?.iter().any(|(_, is_active)| *is_active))
    }

    /// Returns the other commands' directories, and whether each is active. Takes the current time
    /// from our own directory's latest mtime, because the file system's clock may differ from this
    /// machine's.
    fn others(&self, repository: &Repository) -> io::Result<Vec<(PathBuf, bool)>> {
        let now = last_change(&self.path).unwrap_or_else(SystemTime::now);
        let mut others = Vec::new();
        for entry in fs::read_dir(repository.root.join("work"))? {
            let path = entry?.path();
            if path != self.path && packs::is_hex_directory(&path, 16) {
                let changed = last_change(&path);
                let is_active = changed.is_some_and(|changed| changed + HEARTBEAT_TIMEOUT > now)
                    && lock_path(&path).and_then(|lock| open_locked(&lock)).is_err();
                others.push((path, is_active));
            }
        }
        Ok(others)
    }
}

/// The file that a command keeps locked. If it is killed, the next one can then free a full disk at
/// once. The name is specific to this kernel and mount, because locks may not reach any further.
fn lock_path(work: &Path) -> io::Result<PathBuf> {
    Ok(work.join(format!("lock-{}-{}", identity::boot_id(), work.metadata()?.dev())))
}

fn take_lock(work: &Path) -> io::Result<File> {
    let path = work.join("lock");
    File::create(&path)?;
    let file = open_locked(&path)?;
    if open_locked(&path).is_ok() {
        return Err(io::ErrorKind::Unsupported.into()); // This file system ignores locks.
    }
    fs::rename(path, lock_path(work)?)?;
    Ok(file)
}

fn open_locked(path: &Path) -> io::Result<File> {
    let file = File::options().write(true).open(path)?;
    file.try_lock()?;
    Ok(file)
}

/// Returns the latest mtime of the directory and its entries.
fn last_change(directory: &Path) -> Option<SystemTime> {
    let modified = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).ok();
    let inside = fs::read_dir(directory).into_iter().flatten().flatten();
    inside.filter_map(|entry| modified(&entry.path())).chain(modified(directory)).max()
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        self.lock = None; // NFS cannot remove a directory with an open file.
        // If this fails, a later save removes the directory.
        let _ = fs::remove_dir_all(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_that_has_disappeared_is_not_created_again() {
        let parent = tempfile::tempdir().unwrap();
        let (root, disk) = (parent.path().join("saves"), Disk::new(|_| Ok(())));
        assert!(Repository::prepare_existing(&root, &disk).is_err() && !root.exists());
        fs::create_dir(&root).unwrap();
        assert!(Repository::prepare_existing(&root, &disk).unwrap().packs_path().is_dir());
    }

    #[test]
    fn a_killed_command_does_not_hold_up_pruning() {
        let (root, disk) = (tempfile::tempdir().unwrap(), Disk::new(|_| Ok(())));
        let repository = Repository::prepare(root.path(), &disk).unwrap();
        let [own, mut other] = [(); 2].map(|()| WorkDir::create(&repository, &disk).unwrap());
        let is_active = || own.is_another_active(&repository).unwrap();
        assert!(is_active());
        other.lock = None;
        // Another test's child process may share the descriptor for a moment.
        dfs_test_support::wait_until(HEARTBEAT_INTERVAL, "the lock is free", || !is_active());
        fs::rename(lock_path(&other.path).unwrap(), other.path.join("lock-elsewhere")).unwrap();
        assert!(is_active(), "only the heartbeat tells of a command on another machine");
    }

    #[test]
    fn no_replace_moves_keep_the_existing_file() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().join("repository");
        let disk = Disk::new(|_| Ok(()));
        disk.make_directory(&root).unwrap();
        let from = root.join("from");
        let to = root.join("to");
        for move_it in [move_no_replace, rename_no_replace] {
            disk.write_file(from.clone(), b"first").unwrap();
            move_it(&disk, &from, &to).unwrap();
            assert!(!from.exists());
            disk.write_file(from.clone(), b"second").unwrap();
            let refused = move_it(&disk, &from, &to).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists);
            assert_eq!(fs::read(&to).unwrap(), b"first");
            fs::remove_file(&to).unwrap();
        }
    }
}
