//! Staging directories, where `dfs put` and `dfs restore` build their output. That of `dfs put` is
//! outside the namespace, and ends with its session. The others are hidden directories in the
//! cluster root.
//!
//! A command holds an `flock` on such a directory, so a directory that can be locked has been
//! abandoned. A later command normally removes such a directory. But if the killed command had
//! already started renaming the finished entries into place, the renames are rolled forward, so
//! that the destination is not left with half a tree.

use std::collections::BTreeMap;
use std::process;
use std::time::Duration;

use dfs_client::blocking::queries::{attributes, lookup, xattr};
use dfs_client::{Call, Client, ReadDir, Reply};
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name, ROOT};
use dfs_proto::wire::library::staged_tree_name;
use dfs_proto::wire::namespace::{
    DirectoryEntry, LockWait, NewKind, Op, OpReply, RenameMode, SetAttributes, SetLock,
};

use super::write;
use crate::pipelined::{CtrlC, pipelined};

/// Name prefix of the staging directories of `dfs put`.
pub(crate) const PUT_PREFIX: &str = ".dfs-put-";
/// Name of the staging directory of `dfs restore`.
pub(crate) const RESTORE: &str = dfs_proto::wire::saves::RESTORE_DIRECTORY;
/// The sticky bit marks a staging directory whose creator holds an `flock` on it while running.
/// Older releases set neither the bit nor the lock, so their directories may be in use even though
/// they are unlocked.
const STICKY: u16 = 0o1000;
/// Grace period for a command to lock the directory that it just created.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Extended attribute that records the destination's inode number before the final renames start.
const TARGET_XATTR: &[u8] = b"trusted.dfs.moves-to";

/// A staging directory of this session.
pub(crate) struct StagingDir<'a> {
    client: &'a Client,
    parent: InodeId,
    pub name: Name,
    pub ino: InodeId,
    /// Where to stage files for each replica count: this directory or a subdirectory.
    by_replicas: BTreeMap<Replicas, InodeId>,
}

impl<'a> StagingDir<'a> {
    /// Creates a staging directory that no listing shows.
    pub(crate) fn create_unnamed(client: &'a Client) -> Result<Self, Status> {
        let parent = write::created(client.call(Call::Op(Op::StageTree)))?;
        let name = staged_tree_name();
        let found = lookup(client, parent, &name)?;
        let by_replicas = [(found.replicas, found.ino)].into();
        Ok(StagingDir { client, parent, name, ino: found.ino, by_replicas })
    }

    /// Creates and locks a staging directory.
    pub(crate) fn create(client: &'a Client, name: Name) -> Result<Self, Status> {
        let call = write::create(ROOT, name.clone(), NewKind::Directory, STICKY | 0o700, (0, 0));
        let Reply::Op(OpReply::Entry { attributes, .. }) = client.call(call)? else {
            return Err(Status::Malformed);
        };
        let by_replicas = [(attributes.replicas, attributes.ino)].into();
        let staging_dir =
            StagingDir { client, parent: ROOT, name, ino: attributes.ino, by_replicas };
        let ready = lock(client, attributes.ino);
        match ready.and_then(|()| write::remove_acls(client, attributes.ino)) {
            Ok(()) => Ok(staging_dir),
            Err(status) => {
                let _ = staging_dir.clean_up();
                Err(status)
            }
        }
    }

    /// Returns a directory whose new files get the given replica count. A file keeps its count when
    /// it is renamed, so it must be staged with the count of its destination.
    pub(crate) fn directory_for(&mut self, replicas: Replicas) -> Result<InodeId, Status> {
        if let Some(known) = self.by_replicas.get(&replicas) {
            return Ok(*known);
        }
        let name = Name::new(format!("replicas-{}", replicas.chosen().unwrap_or(0)))?;
        let call = write::create(self.ino, name, NewKind::Directory, 0o700, (0, 0));
        let ino = write::created(self.client.call(call))?;
        write::set_replicas(self.client, ino, replicas)?;
        self.by_replicas.insert(replicas, ino);
        Ok(ino)
    }

    /// Removes the staging directory and its remaining contents.
    pub(crate) fn clean_up(&self) -> Result<(), Status> {
        // Garbage collection would correct the link counts of published files only later.
        let removed = write::remove_all(self.client, self.parent, self.name.clone(), self.ino);
        if self.parent != ROOT {
            self.client.call(Call::Close { ino: self.parent })?;
        }
        removed
    }
}

/// Whether this entry of the root is a staging directory.
pub(crate) fn is_staging_dir(entry: &DirectoryEntry) -> bool {
    let name = entry.name.as_bytes();
    let Attributes { kind, mode, .. } = entry.attributes;
    kind == FileKind::Directory
        && (name == RESTORE.as_bytes()
            || mode & STICKY != 0 && name.starts_with(PUT_PREFIX.as_bytes()))
}

/// Moves all entries of a staging directory to `into`. If an entry cannot be moved, rolls back and
/// returns that entry's name. If the command is killed midway, [`remove_abandoned`] completes the
/// move.
pub(crate) fn move_all(
    client: &Client,
    from: InodeId,
    into: InodeId,
) -> Result<(), (String, Status)> {
    let failed = |status| ("the restored entries".to_string(), status);
    let mut entries = list(client, from).map_err(failed)?;
    if entries.len() > 1 {
        record_target(client, from, into).map_err(failed)?;
    }
    let moved = move_entries(client, from, into, &entries);
    if moved.is_err() {
        entries.retain(|entry| contains_entry(client, into, entry));
        let _ = move_entries(client, into, from, &entries);
    }
    moved
}

fn list(client: &Client, directory: InodeId) -> Result<Vec<DirectoryEntry>, Status> {
    ReadDir::new(client, directory).collect()
}

/// Marks a staging directory as complete by recording its destination.
fn record_target(client: &Client, staging_dir: InodeId, target: InodeId) -> Result<(), Status> {
    let value = target.0.to_string().into();
    client.call(write::set_xattr(staging_dir, XattrName::new(TARGET_XATTR)?, value))?;
    // Clear the sticky bit. Releases that predate `TARGET_XATTR` delete any abandoned staging
    // directory that has the bit, instead of completing its renames.
    let set = SetAttributes { mode: Some(0o700), ..SetAttributes::default() };
    client
        .call(Call::Op(Op::SetAttributes { ino: staging_dir, set, required_owner: None }))
        .map(drop)
}

/// Returns the recorded destination, if the staging directory is complete.
fn target_of(client: &Client, staging_dir: InodeId) -> Result<Option<InodeId>, Status> {
    let name = XattrName::new(TARGET_XATTR)?;
    match xattr(client, staging_dir, name) {
        Ok(Some(value)) => {
            let number = std::str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
            number.map(|number| Some(InodeId(number))).ok_or(Status::Malformed)
        }
        Ok(None) | Err(Status::NotFound | Status::Stale) => Ok(None),
        Err(status) => Err(status),
    }
}

/// Tries to move each entry. The error names one that could not be moved.
fn move_entries(
    client: &Client,
    from: InodeId,
    into: InodeId,
    entries: &[DirectoryEntry],
) -> Result<(), (String, Status)> {
    let calls = entries.iter().map(|entry| {
        let name = &entry.name;
        (entry, 0, write::rename(from, name.clone(), into, name.clone(), RenameMode::NoReplace))
    });
    let mut result = Ok(());
    for (entry, moved) in pipelined(client, CtrlC::Ignored, calls) {
        // A rename that returned an error may still have been applied.
        if let Err(status) = moved
            && !contains_entry(client, into, entry)
        {
            result = Err((entry.name.to_string(), status));
        }
    }
    result
}

/// Whether `directory` contains this name with the same inode.
fn contains_entry(client: &Client, directory: InodeId, entry: &DirectoryEntry) -> bool {
    lookup(client, directory, &entry.name).is_ok_and(|found| found.ino == entry.attributes.ino)
}

fn lock(client: &Client, ino: InodeId) -> Result<(), Status> {
    let kind = LockKind::Flock;
    let range = LockRange::WHOLE;
    let mode = Some(LockMode::Exclusive);
    let lock = SetLock { kind, key: 1, range, mode, wait: LockWait::Never, pid: process::id() };
    client.call(Call::Lock { ino, lock }).map(drop)
}

/// Whether the staging directory is abandoned. If so, this session takes its lock.
fn is_abandoned(client: &Client, directory: &Attributes) -> Result<bool, Status> {
    let is_complete = target_of(client, directory.ino)?.is_some();
    if directory.mode & STICKY == 0 && !is_complete {
        return Ok(false); // Created by an older release without locking; may be in use.
    }
    let Reply::ClusterTime(now) = client.call(Call::ClusterTime)? else {
        return Err(Status::Malformed);
    };
    if directory.ctime.after(GRACE_PERIOD) > now && !is_complete {
        return Ok(false);
    }
    match lock(client, directory.ino) {
        // Still in use, or just removed.
        Err(Status::WouldBlock | Status::NotFound | Status::Stale) => Ok(false),
        locked => locked.map(|()| true),
    }
}

/// Removes abandoned staging directories whose names start with `prefix`, first completing any
/// interrupted [`move_all`]. Returns whether an interrupted move was completed.
pub(crate) fn remove_abandoned(client: &Client, prefix: &[u8]) -> Result<bool, Status> {
    let mut has_moved = false;
    for DirectoryEntry { name, attributes, .. } in list(client, ROOT)? {
        if !name.as_bytes().starts_with(prefix) || !is_abandoned(client, &attributes)? {
            continue;
        }
        // If the destination was removed, discard the remaining entries.
        let target = target_of(client, attributes.ino)?;
        if let Some(target) = target.filter(|target| exists(client, *target)) {
            let entries = list(client, attributes.ino)?;
            if move_entries(client, attributes.ino, target, &entries).is_err() {
                continue; // A name is taken at the destination; leave that conflict to the user.
            }
            has_moved = true;
        }
        let is_restore = name.as_bytes() == RESTORE.as_bytes();
        let remove = if is_restore { write::remove_tree } else { write::remove_all };
        match remove(client, ROOT, name, attributes.ino) {
            // The staging directory contains a directory that the command replaced, and that
            // directory has snapshots. Leave it, because only the user may remove snapshots.
            Err(Status::NotEmpty) => {}
            removed => removed?,
        }
    }
    Ok(has_moved)
}

fn exists(client: &Client, ino: InodeId) -> bool {
    let found = attributes(client, ino);
    // After errors other than `NotFound` and `Stale`, assume that the destination exists, so that
    // the staged entries are not discarded.
    !matches!(found, Err(Status::NotFound | Status::Stale))
        && !matches!(found, Ok(found) if found.links == 0)
}
