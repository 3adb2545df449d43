//! Restores identical subtrees as forks of the first one. They were forks when they were saved, and
//! as plain copies their metadata might not fit into the same cluster.

use std::collections::HashMap;

use dfs_client::{Call, Client, Reply};
use dfs_proto::level::Needs;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::{Fork, Op, OpReply, Query, QueryReply, SetAttributes, SetTime};

use super::check::{child_path, is_worth_forking, read_list};
use super::format::{Entry, Kind, ObjectName};
use super::packs::Packs;
use crate::failure::Failure;

/// Deeper subtrees are copied, which bounds the recursion.
const HEIGHT_MAX: u32 = 256;

/// The list objects of a directory, which identify everything below it.
type Contents = Vec<ObjectName>;

/// A directory that is still to be created.
pub struct PendingFork {
    /// The parent and the entry of the directory with the same contents.
    source: (InodeId, Entry),
    height: u32,
    parent: InodeId,
    pub display_path: String,
    pub entry: Entry,
}

#[derive(Default)]
pub struct Forks {
    /// The parent and the entry of the first directory with these contents.
    sources: HashMap<Contents, (InodeId, Entry)>,
    /// The results of [`Forks::height`].
    heights: HashMap<Contents, Option<u32>>,
    pending: Vec<PendingFork>,
}

impl Forks {
    /// Returns whether the entry is left to [`Forks::into_pending`].
    pub fn defer(&mut self, packs: &mut Packs, parent: InodeId, path: &str, entry: &Entry) -> bool {
        if !is_worth_forking(entry) {
            return false;
        }
        let Some(source) = self.sources.get(&entry.names).cloned() else {
            self.sources.insert(entry.names.clone(), (parent, entry.clone()));
            return false;
        };
        // A fork begins with these, and they cannot simply be overwritten.
        let is_alike =
            (&source.1.attributes, source.1.replicas) == (&entry.attributes, entry.replicas);
        let height = self.height(packs, &entry.names, HEIGHT_MAX).filter(|_| is_alike);
        let Some(height) = height else { return false };
        let (display_path, entry) = (child_path(path, entry), entry.clone());
        self.pending.push(PendingFork { source, height, parent, display_path, entry });
        true
    }

    /// The forks to create, each after those that are inside its source.
    pub fn into_pending(mut self) -> Vec<PendingFork> {
        self.pending.sort_by_key(|fork| fork.height);
        self.pending
    }

    /// The number of levels in a subtree. `None` if it cannot be forked: a fork would split its
    /// hard links, and would lack its quotas, which are restored last.
    fn height(&mut self, packs: &mut Packs, contents: &Contents, limit: u32) -> Option<u32> {
        if let Some(known) = self.heights.get(contents) {
            return known.filter(|height| *height <= limit);
        }
        let mut measure = || {
            let (limit, mut below) = (limit.checked_sub(1)?, 0);
            for &list in contents {
                for entry in read_list(packs, list).ok()? {
                    if entry.link.is_some() || entry.quota.is_some() {
                        return None;
                    } else if entry.kind == Kind::Directory {
                        below = below.max(self.height(packs, &entry.names, limit)?);
                    }
                }
            }
            Some(below + 1)
        };
        let height = measure();
        self.heights.insert(contents.clone(), height);
        height
    }
}

impl PendingFork {
    /// Creates the fork, and keeps the modification time of its parent.
    pub fn create(&self, client: &Client) -> Result<InodeId, Failure> {
        let name_of = |entry: &Entry| Name::new(entry.name().map_err(|_| Status::Malformed)?);
        let attributes = |query| match client.query(query)? {
            QueryReply::Attributes(found) => Ok(found),
            _ => Err(Status::NotFound),
        };
        let create = || {
            let (parent, source) = &self.source;
            let source = attributes(Query::Lookup { parent: *parent, name: name_of(source)? })?;
            let Attributes { ino, mtime, .. } = attributes(Query::Attributes { ino: self.parent })?;
            let fork = Fork::new(source.ino, (ino, name_of(&self.entry)?), None);
            let Reply::Op(OpReply::Entry { attributes: fork, .. }) =
                client.call(Call::Op(Op::Fork(Needs(fork))))?
            else {
                return Err(Status::Malformed);
            };
            let set = SetAttributes { mtime: Some(SetTime::At(mtime)), ..SetAttributes::default() };
            client.call(Call::Op(Op::SetAttributes { ino, set, required_owner: None }))?;
            Ok(fork.ino)
        };
        let what = format!("cannot create {}", self.display_path);
        create().map_err(|status| Failure::status(what, status))
    }
}
