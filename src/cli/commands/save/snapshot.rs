//! The temporary directory snapshot that gives `dfs save` a point-in-time view.
//!
//! Like an anonymous temporary file, the snapshot is open but unlinked, so the cluster frees it
//! when the session ends, even if the command is killed. It is created that way if the save
//! has a pin file. Otherwise the command unlinks it, or the next save if the command dies first.

use std::time::Duration;

use dfs_client::{Call, Client, Reply};
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::{Query, QueryReply, Totals};
use dfs_proto::wire::saves::SNAPSHOT_PREFIX;
use dfs_runtime::entropy;

use crate::failure::Failure;
use crate::interrupt;
use crate::store::{Store, TreePath};

/// Grace period for a command to open the snapshot that it just created.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of attempts if the cluster is busy or the directory changes concurrently.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct TempSnapshot<'a> {
    client: &'a Client,
    /// The root directory of the snapshot.
    pub top: Attributes,
    pub totals: Totals,
    /// Whether the unflushed changes of an unresponsive mount are missing.
    pub is_partial: bool,
}

impl<'a> TempSnapshot<'a> {
    /// Creates the snapshot. An inner error means that the caller should save the live tree
    /// instead: for example, the cluster is out of memory, or the user does not own the
    /// directory or has a read-only key.
    pub(crate) fn create(
        store: &'a Store,
        path: &TreePath,
        directory: InodeId,
    ) -> Result<Result<Self, Status>, Failure> {
        let mut attempts = 1;
        loop {
            match Self::try_create(store, directory) {
                Err(status @ (Status::Interrupted | Status::SessionGone)) => {
                    return Err(Failure::status(path.display(), status));
                }
                Err(Status::Busy | Status::Unavailable | Status::NotFound | Status::Stale)
                    if attempts < ATTEMPTS_MAX =>
                {
                    attempts += 1;
                    interrupt::pause(RETRY_DELAY)?;
                }
                made => return Ok(made),
            }
        }
    }

    fn try_create(store: &'a Store, directory: InodeId) -> Result<Self, Status> {
        let client = store.client();
        let number = entropy::draw().map_err(|_| Status::Internal)?;
        let name = Name::new(format!("{SNAPSHOT_PREFIX}{:016x}", u64::from_ne_bytes(number)))?;
        // Do this first, because abandoned snapshots may pin enough data to fill the cluster.
        let existing = snapshots_of(client, directory)?;
        existing.map_or(Ok(()), |snapshots| remove_abandoned(store, snapshots))?;
        let opened = client.snapshot_at(directory, name.clone()).and_then(|(_, top)| {
            let is_partial = top.xattrs.has(XattrFlags::PARTIAL);
            // Create the guard first, because even a failed `Open` needs a `Close`.
            let mut snapshot = TempSnapshot { client, top, totals: Totals::default(), is_partial };
            client.call(Call::Open { ino: top.ino })?;
            // This also fails if a new leader had begun to free the snapshot before the `Open`.
            snapshot.totals = client.totals_at(top.ino)?;
            Ok(snapshot)
        });
        // Unlink the snapshot even after an error: the cluster may still create it after our
        // request has timed out or been interrupted.
        let removed = match remove(client, directory, &name) {
            // One Ctrl-C may have interrupted both the creation and the removal, so retry once.
            Err(Status::Interrupted) => remove(client, directory, &name),
            removed => removed,
        };
        if existing.is_none() && matches!(snapshots_of(client, directory), Ok(Some(_))) {
            // Remove the `.snap` that we created, because it would keep mounts from getting a
            // delegation on the directory. This fails harmlessly if it now holds other snapshots.
            let _ = store.remove_entry(directory, &Name::snapshots(), FileKind::Directory);
        }
        let snapshot = opened?;
        removed.map(|()| snapshot)
    }
}

impl Drop for TempSnapshot<'_> {
    fn drop(&mut self) {
        // If this fails, the snapshot is closed when the session ends.
        let _ = self.client.call(Call::Close { ino: self.top.ino });
    }
}

/// Whether a save could have chosen this name for its snapshot.
pub(crate) fn is_temporary(name: &Name) -> bool {
    let number = name.as_bytes().strip_prefix(SNAPSHOT_PREFIX.as_bytes());
    number.is_some_and(|digits| digits.len() == 16 && digits.iter().all(u8::is_ascii_hexdigit))
}

/// Looks up the `.snap` of `directory`.
pub(crate) fn snapshots_of(client: &Client, directory: InodeId) -> Result<Option<InodeId>, Status> {
    match client.query(Query::Lookup { parent: directory, name: Name::snapshots() }) {
        Ok(QueryReply::Attributes(attributes)) if attributes.xattrs.has(XattrFlags::SNAPSHOTS) => {
            Ok(Some(attributes.ino))
        }
        Ok(_) | Err(Status::NotFound) => Ok(None),
        Err(status) => Err(status),
    }
}

/// Unlinks a snapshot if it exists. The cluster applies changes to one name in order, so this waits
/// for a snapshot that is still being created.
fn remove(client: &Client, directory: InodeId, name: &Name) -> Result<(), Status> {
    let Some(snapshots) = snapshots_of(client, directory)? else { return Ok(()) };
    match client.remove_tree_at(snapshots, name.clone()) {
        Err(Status::NotFound | Status::Stale) => Ok(()),
        removed => removed,
    }
}

/// Removes snapshots left by killed commands.
fn remove_abandoned(store: &Store, snapshots: InodeId) -> Result<(), Status> {
    let client = store.client();
    let Reply::ClusterTime(now) = client.call(Call::ClusterTime)? else {
        return Err(Status::Malformed);
    };
    for entry in store.entries(snapshots)? {
        if is_temporary(&entry.name) && entry.attributes.ctime.after(GRACE_PERIOD) < now {
            match client.remove_tree_at(snapshots, entry.name) {
                // Already removed, or owned by another user.
                Err(Status::NotFound | Status::Stale | Status::NotPermitted) => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}
