//! Finds the requests that change a `.snap` directory as a side effect. A `.snap` mirrors its
//! parent's owner, mode and ACL, but the kernel does not know that, and the mount that makes the
//! change gets no recall.

use std::collections::BTreeMap;

use dfs_proto::posix::xattr::{ACCESS_ACL, XattrFlags};
use dfs_proto::types::{Attributes, InodeId};

use crate::fs::requests::{Request, Token};

#[derive(Debug, Default)]
pub(super) struct SnapDirs {
    /// The `.snap` that the kernel last saw in each directory.
    by_parent: BTreeMap<InodeId, InodeId>,
    /// The `.snap` that each in-flight request may change.
    changing: BTreeMap<Token, InodeId>,
}

impl SnapDirs {
    pub(crate) fn on_attributes(&mut self, attributes: &Attributes) {
        if attributes.xattrs.has(XattrFlags::SNAPSHOTS) && attributes.links > 0 {
            self.by_parent.insert(attributes.parent, attributes.ino);
        }
    }

    pub(crate) fn forget(&mut self, ino: InodeId) {
        self.by_parent.remove(&ino);
    }

    pub(crate) fn on_request(&mut self, token: Token, request: &Request) {
        let parent = match request {
            Request::SetAttributes { ino, .. } => ino,
            Request::SetXattr { ino, new } if new.name == ACCESS_ACL => ino,
            Request::RemoveXattr { ino, name } if name == ACCESS_ACL => ino,
            _ => return,
        };
        self.changing.extend(self.by_parent.get(parent).map(|snap_dir| (token, *snap_dir)));
    }

    /// Returns the `.snap` whose attributes must be invalidated before the reply is sent.
    pub(crate) fn on_reply(&mut self, token: Token) -> Option<InodeId> {
        self.changing.remove(&token)
    }
}
