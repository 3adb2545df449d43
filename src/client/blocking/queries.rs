//! Typed queries by inode number, for the library and the `dfs` command.

use bytes::Bytes;
use dfs_proto::posix::xattr::{XattrFlags, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Client;

/// Fails with `NotFound` if the directory has no such entry.
pub fn lookup(client: &Client, parent: InodeId, name: &Name) -> Result<Attributes, Status> {
    match client.query(Query::Lookup { parent, name: name.clone() })? {
        QueryReply::Attributes(found) => Ok(found),
        QueryReply::Absent => Err(Status::NotFound),
        _ => Err(Status::Malformed),
    }
}

pub fn attributes(client: &Client, ino: InodeId) -> Result<Attributes, Status> {
    match client.query(Query::Attributes { ino })? {
        QueryReply::Attributes(found) => Ok(found),
        _ => Err(Status::Malformed),
    }
}

/// Returns `None` if the inode has no such extended attribute.
pub fn xattr(client: &Client, ino: InodeId, name: XattrName) -> Result<Option<Bytes>, Status> {
    match client.query(Query::Xattr { ino, name }) {
        Ok(QueryReply::Xattr(value)) => Ok(Some(value)),
        Ok(_) => Err(Status::Malformed),
        Err(Status::NoData) => Ok(None),
        Err(status) => Err(status),
    }
}

/// The `.snap` that holds a directory's snapshots, if both exist.
pub fn snapshot_directory(client: &Client, directory: InodeId) -> Result<Option<InodeId>, Status> {
    match lookup(client, directory, &Name::snapshots()) {
        Ok(found) => Ok(found.xattrs.has(XattrFlags::SNAPSHOTS).then_some(found.ino)),
        Err(Status::NotFound | Status::Stale) => Ok(None),
        Err(status) => Err(status),
    }
}
