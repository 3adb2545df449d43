//! Finds the snapshots that users have taken, and puts restored ones in place. Listings and forks
//! omit `.snap`, so a save has them apart from its tree.

use std::ffi::OsStr;

use dfs_client::blocking::queries::attributes;
use dfs_client::{Call, Client, ReadDir};
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{
    NewKind, Op, Query, QueryReply, SetAttributes, SetTime, WithSnapshots,
};

use super::format::{Entry, Kind, Xattr};
use super::snapshot::is_temporary;
use crate::failure::Failure;
use crate::store::{Store, TreePath};
use crate::tree::{read, staging, write};

/// Maximum number of searches for the path of a directory that keeps being moved.
const ATTEMPTS_MAX: u32 = 16;

pub(crate) struct UserSnapshot {
    pub path: TreePath,
    /// See [`Entry::snapshot_of`].
    pub of: Vec<Name>,
    pub name: Name,
    pub top: Attributes,
}

#[derive(Default)]
pub(crate) struct Found {
    pub snapshots: Vec<UserSnapshot>,
    /// See [`super::format::Manifest::emptied`].
    pub emptied: Vec<Entry>,
}

pub(crate) fn components(path: &TreePath) -> Vec<Name> {
    path.with_parents().filter_map(|part| part.name().cloned()).collect()
}

/// Lists the snapshots of `top` and the directories below it, by directory and then by age.
pub(crate) fn list(store: &Store, top: &TreePath) -> Result<Found, Failure> {
    let failed = |status| Failure::status("cannot list snapshots", status);
    let mut all = Found::default();
    let mut after = Some(InodeId(0));
    while let Some(ino) = after {
        let reply = store.client().query(Query::Snapshots(ino)).map_err(failed)?;
        let QueryReply::Snapshots(page) = reply else {
            return Err(failed(Status::Malformed));
        };
        after = page.last().map(|last| last.snapshots);
        for item in page {
            match list_directory(store, &item, top, &mut all) {
                Err(Status::NotFound | Status::Stale) => {} // Removed concurrently.
                listed => listed.map_err(failed)?,
            }
        }
    }
    all.snapshots.sort_by(|a, b| (&a.of, a.top.ctime).cmp(&(&b.of, b.top.ctime)));
    Ok(all)
}

fn list_directory(
    store: &Store,
    item: &WithSnapshots,
    top: &TreePath,
    found: &mut Found,
) -> Result<(), Status> {
    let directory = path_of(store.client(), item)?;
    let names = components(&directory);
    let is_staged =
        directory.bytes().get(1..).is_some_and(|it| it.starts_with(staging::PUT_PREFIX.as_bytes()));
    let Some(of) = names.strip_prefix(&components(&top.absolute())[..]).filter(|_| !is_staged)
    else {
        return Ok(());
    };
    let mut entries = store.entries(item.snapshots)?;
    entries.retain(|entry| !is_temporary(&entry.name));
    let attributes = trusted_xattrs(store.client(), item.snapshots)?;
    if entries.is_empty() || !attributes.is_empty() {
        let mut entry = Entry::default();
        entry.attributes = attributes;
        entry.kind = Kind::Directory;
        entry.set_snapshot_of(of);
        found.emptied.push(entry);
    }
    let snapshots = entries.into_iter().map(|entry| UserSnapshot {
        path: directory.join(&Name::snapshots()).join(&entry.name),
        of: of.to_vec(),
        name: entry.name,
        top: entry.attributes,
    });
    found.snapshots.extend(snapshots);
    Ok(())
}

/// A mount marks a `.snap` with these if it must restrict its use.
fn trusted_xattrs(client: &Client, ino: InodeId) -> Result<Vec<Xattr>, Status> {
    let xattrs = read::details_of(client, attributes(client, ino)?)?.xattrs;
    let trusted = xattrs.iter().filter(|(name, _)| name.starts_with(b"trusted."));
    Ok(trusted.map(|(name, value)| Xattr::new(name, value)).collect())
}

/// The exact path of the directory. The leader's may be abbreviated, or have lost odd characters.
fn path_of(client: &Client, item: &WithSnapshots) -> Result<TreePath, Status> {
    if let Ok(path) = TreePath::root().resolve(OsStr::new(&item.path))
        && client.find(&path.bytes()).is_ok_and(|found| found.ino == item.directory)
    {
        return Ok(path);
    }
    let (mut ino, mut names, mut attempts) = (item.directory, Vec::new(), 0);
    while ino != ROOT {
        let parent = match client.query(Query::Attributes { ino })? {
            QueryReply::Attributes(found) if found.links > 0 => found.parent,
            _ => return Err(Status::NotFound),
        };
        let is_other = |entry: &Result<dfs_proto::wire::namespace::DirectoryEntry, Status>| {
            entry.as_ref().is_ok_and(|it| it.attributes.ino != ino)
        };
        match ReadDir::new(client, parent).find(|entry| !is_other(entry)).transpose()? {
            Some(entry) => names.push(entry.name),
            None if read::look_up(client, parent, &Name::snapshots()) == Ok(ino) => {
                names.push(Name::snapshots())
            }
            None if attempts == ATTEMPTS_MAX => return Err(Status::Busy),
            None => {
                attempts += 1;
                continue;
            }
        }
        ino = parent;
    }
    Ok(names.iter().rev().fold(TreePath::root(), |path, name| path.join(name)))
}

/// Makes a copy of `source` the saved `snapshot`, whose path starts at the directory `top`.
pub(crate) fn attach(
    client: &Client,
    source: InodeId,
    top: InodeId,
    snapshot: &Entry,
) -> Result<(), Status> {
    let mut directory = top;
    for name in snapshot.snapshot_of().map_err(|_| Status::Malformed)? {
        directory = match read::look_up(client, directory, &name) {
            // The directory was created or moved while the save began.
            Err(Status::NotFound) => {
                let owner = (snapshot.uid, snapshot.gid);
                write::created(client.call(write::create(
                    directory,
                    name,
                    NewKind::Directory,
                    0o700,
                    owner,
                )))?
            }
            found => found?,
        };
    }
    let name = Name::new(snapshot.name().map_err(|_| Status::Malformed)?)?;
    let ino = write::snapshot_into(client, source, directory, name)?;
    let set =
        SetAttributes { ctime: Some(SetTime::At(snapshot.ctime.0)), ..SetAttributes::default() };
    match client.call(Call::Op(Op::SetAttributes { ino, set, required_owner: None })) {
        // Only a cluster without other files lets a snapshot keep its age.
        Ok(_) | Err(Status::ReadOnly) => Ok(()),
        Err(status) => Err(status),
    }
}

/// Restores an `emptied` `.snap`, whose path starts at the directory `top`. The cluster keeps only
/// one that has held a snapshot, so this briefly adds one, of an empty directory in `staging`.
pub(crate) fn attach_none(
    client: &Client,
    staging: InodeId,
    top: InodeId,
    emptied: &Entry,
) -> Result<(), Status> {
    let names = emptied.snapshot_of().map_err(|_| Status::Malformed)?;
    let name = Name::new(format!("{}-{}", staging::RESTORE, staging.0))?;
    let create = write::create(staging, name.clone(), NewKind::Directory, 0o700, (0, 0));
    let empty = write::created(client.call(create))?;
    let directory = names.iter().try_fold(top, |ino, name| read::look_up(client, ino, name));
    let attached = directory.and_then(|directory| {
        write::snapshot_into(client, empty, directory, name.clone())?;
        let snapshots = read::look_up(client, directory, &Name::snapshots())?;
        client.remove_tree_at(snapshots, name.clone())?;
        for xattr in &emptied.attributes {
            let (key, value) = xattr.bytes().map_err(|_| Status::Malformed)?;
            client.call(write::set_xattr(snapshots, XattrName::new(key)?, value.into()))?;
        }
        Ok(())
    });
    client.call(Call::Op(Op::Rmdir { parent: staging, name }))?;
    match attached {
        // The directory was moved while the save began, or the name is taken.
        Err(Status::NotFound | Status::NotDirectory | Status::Exists) => Ok(()),
        attached => attached,
    }
}
