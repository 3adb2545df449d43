//! Reads directory quotas for `dfs save`, and sets them for `dfs restore`.

use std::collections::BTreeMap;

use dfs_client::{Call, Client};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use dfs_proto::wire::namespace::{Op, Query, QueryReply};
use dfs_proto::wire::quota::{QuotaPolicy, SetQuota};

use super::format::Entry;
use crate::failure::Failure;

/// Returns the quotas set on `inodes`. Pass at most one page of a directory listing.
pub(crate) fn read<'a>(
    client: &Client,
    inodes: impl Iterator<Item = &'a Attributes>,
) -> Result<BTreeMap<InodeId, QuotaPolicy>, Failure> {
    let directories = inodes.filter(|inode| inode.kind == FileKind::Directory);
    let inos: Vec<InodeId> = directories.map(|directory| directory.ino).collect();
    if inos.is_empty() {
        return Ok(BTreeMap::new());
    }
    match client.query(Query::QuotaPolicies(inos)) {
        Ok(QueryReply::QuotaPolicies(found)) => Ok(found.into_iter().collect()),
        other => {
            Err(Failure::status("cannot read quotas", other.err().unwrap_or(Status::Malformed)))
        }
    }
}

pub(crate) fn removal(ino: InodeId) -> Call {
    Call::Op(Op::SetQuota(SetQuota { ino, limits: None, user: None }))
}

/// A quota to set once its directory is complete, because the contents may exceed it.
pub(crate) struct PendingQuota {
    display_path: String,
    set: SetQuota,
}

impl PendingQuota {
    /// The quota of `entry`, which was restored as `ino`.
    pub(crate) fn of(entry: &Entry, ino: InodeId, display_path: &str) -> Option<Self> {
        let QuotaPolicy { limits, user } = entry.quota?;
        // If a previous owner of the directory set the quota, restore it as set by root.
        let user = Some(user).filter(|user| *user != 0 && *user == entry.uid);
        let set = SetQuota { ino, limits: Some(limits), user };
        Some(PendingQuota { display_path: display_path.to_string(), set })
    }

    /// Sets the quota. If another quota applies, or the tree is nested too deeply to compute its
    /// usage, returns a note for the user instead: one tenant's files must not block a whole
    /// restore.
    pub(crate) fn restore(
        self,
        client: &Client,
        destination: InodeId,
    ) -> Result<Option<String>, Failure> {
        let PendingQuota { display_path, set } = self;
        let outcome = client.query(Query::Quota(destination)).and_then(|reply| match reply {
            QueryReply::Quota(Some(existing)) => {
                Ok(existing.directory == set.ino && Some(existing.limits) == set.limits)
            }
            _ => client.call(Call::Op(Op::SetQuota(set))).map(|_| true),
        });
        match outcome {
            Ok(true) => Ok(None),
            Ok(false) | Err(Status::InvalidArgument) => Ok(Some(format!(
                "{display_path}: its quota was not restored, because another quota applies there"
            ))),
            Err(Status::Loop) => Ok(Some(format!(
                "{display_path}: its quota was not restored, because its directories are nested \
                too deeply; remove the deepest, then set the quota with `dfs quota`"
            ))),
            Err(status) => {
                Err(Failure::status(format!("cannot set a quota on {display_path}"), status))
            }
        }
    }
}
