//! Walks a subtree to check that a user owns all of it, and can read it without changing a mode.

use dfs_client::Reply;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, Cookie, FileKind, InodeId};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::replies::attributes_of;

/// The walk is depth-first, so it holds at most one page of entries for each level.
#[derive(Debug, Default)]
pub(super) struct ReadableCheck {
    owner: u32,
    pending: Vec<Query>,
}

impl ReadableCheck {
    pub fn new(root: InodeId, owner: u32) -> Self {
        ReadableCheck { owner, pending: vec![Query::Attributes { ino: root }] }
    }

    /// `None` once the check has passed.
    pub fn next_query(&mut self) -> Option<Query> {
        self.pending.pop()
    }

    pub fn on_reply(&mut self, reply: Reply) -> Result<(), Status> {
        let Reply::Query(QueryReply::Directory { entries, end, attributes, .. }) = reply else {
            return self.visit(&attributes_of(reply)?);
        };
        if !end {
            self.list(attributes.ino, entries.last().ok_or(Status::Internal)?.cookie);
        }
        for entry in entries {
            if entry.attributes_valid {
                self.visit(&entry.attributes)?;
            } else {
                self.pending.push(Query::Attributes { ino: entry.attributes.ino });
            }
        }
        Ok(())
    }

    fn visit(&mut self, found: &Attributes) -> Result<(), Status> {
        // The owner's bits apply even if there is an ACL.
        let needed = match found.kind {
            FileKind::Directory => 0o500,
            FileKind::File => 0o400,
            _ => 0,
        };
        if found.uid != self.owner {
            return Err(Status::NotPermitted);
        }
        if found.mode & needed != needed {
            return Err(Status::AccessDenied);
        }
        if found.is_dir() {
            self.list(found.ino, Cookie(0));
        }
        Ok(())
    }

    fn list(&mut self, ino: InodeId, after: Cookie) {
        // The leader limits the size of a page.
        self.pending.push(Query::ReadDirectory { ino, after, limit: u32::MAX });
    }
}
