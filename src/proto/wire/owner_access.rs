//! A summary of the modes in a subtree, which nodes cache beside its totals.

use std::ops::BitAnd;

use serde::{Deserialize, Serialize};

use crate::types::FileKind;

/// What the owners of all inodes in a subtree are known to be allowed without changing a mode.
/// The default promises nothing, and so also stands for totals from an earlier level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerAccess(pub u8);

impl OwnerAccess {
    /// Every directory can be listed and searched, and every file can be read.
    pub const READ: Self = Self(1);
    /// Every directory can be listed and emptied.
    pub const REMOVE: Self = Self(2);

    /// The access to a single inode. The owner's bits apply even if there is an ACL.
    pub fn of(kind: FileKind, mode: u16) -> Self {
        let (to_read, to_remove) = match kind {
            FileKind::Directory => (0o500, 0o700),
            FileKind::File => (0o400, 0),
            _ => (0, 0),
        };
        let grant = |access: Self, needed: u16| if mode & needed == needed { access.0 } else { 0 };
        Self(grant(Self::READ, to_read) | grant(Self::REMOVE, to_remove))
    }

    pub fn allows(self, wanted: Self) -> bool {
        self & wanted == wanted
    }
}

impl BitAnd for OwnerAccess {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}
