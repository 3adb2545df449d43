//! `dfs fork` and `dfs snapshot`: create a writable or read-only copy-on-write clone of a
//! directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, Name};

use crate::failure::Failure;
use crate::interrupt;
use crate::output;
use crate::store::{Store, TreePath, subtrees};

pub(crate) const NOT_OWNER: &str = "other users own some of its files";
pub(crate) const TOO_DEEP: &str = "its directories are nested too deeply";

pub(crate) enum Outcome {
    Forked,
    /// The cluster has refused, but a copy through a mount could succeed.
    NotInstant {
        reason: &'static str,
        failure: Failure,
    },
}

/// Creates a fork: a writable copy-on-write clone of a directory.
pub(crate) fn fork(
    store: &Store,
    source: &TreePath,
    target: &TreePath,
) -> Result<Outcome, Failure> {
    store.find_source(source)?;
    store.parent_and_name(target)?;
    interrupt::check().map_err(|status| Failure::status("fork", status))?;
    let what = || format!("cannot fork {} to {}", source.display(), target.display());

    let status = match store.client().fork(&source.bytes(), &target.bytes()) {
        Ok(forked) => {
            warn_if_partial(target.display(), &forked);
            return Ok(Outcome::Forked);
        }
        Err(error) => error.status,
    };

    let failure = subtrees::explain(what(), status);
    let (reason, failure) = match status {
        Status::NotPermitted => {
            (NOT_OWNER, Failure::new(format!("{failure}, or write both as paths in a mount")))
        }
        Status::Loop => (TOO_DEEP, failure),
        Status::OtherQuota => {
            let reason = "a subdirectory has a quota, and so does the destination";
            (reason, Failure::new(format!("{}: {reason}; quotas cannot be nested", what())))
        }
        _ => return Err(failure),
    };
    Ok(Outcome::NotInstant { reason, failure })
}

/// Creates the read-only snapshot `directory/.snap/name`.
pub(crate) fn snapshot(store: &Store, directory: &TreePath, name: &OsStr) -> Result<(), Failure> {
    store.find_source(directory)?;
    let display_path =
        format!("{}/.snap/{}", directory.display().trim_end_matches('/'), name.display());
    let name =
        Name::new(name.as_bytes()).map_err(|status| Failure::status(&display_path, status))?;
    interrupt::check().map_err(|status| Failure::status("snapshot", status))?;
    let what = || format!("cannot create {display_path}");
    let snapshot = store.client().snapshot(&directory.bytes(), name).map_err(|error| error.status);
    let snapshot = snapshot.map_err(|status| match status {
        Status::Exists if !has_snapshot_directory(store, directory) => Failure::new(format!(
            "{}/.snap: exists but is not a snapshot directory; rename it first",
            directory.display().trim_end_matches('/')
        )),
        Status::NotPermitted => {
            Failure::new(format!("{}: {status}; only its owner may do this", what()))
        }
        status => subtrees::explain(what(), status),
    })?;
    warn_if_partial(&display_path, &snapshot);
    Ok(())
}

fn warn_if_partial(display_path: &str, copy: &Attributes) {
    if copy.xattrs.has(XattrFlags::PARTIAL) {
        warn_of_partial(display_path);
    }
}

pub(crate) fn warn_of_partial(display_path: &str) {
    let why = "a mount is unreachable, so its unflushed changes are missing";
    output::note(format!("{display_path}: {why}; try again when it reconnects"));
}

fn has_snapshot_directory(store: &Store, directory: &TreePath) -> bool {
    let found = store.lookup(&directory.join(&Name::snapshots()));
    found.is_ok_and(|found| found.xattrs.has(XattrFlags::SNAPSHOTS))
}
