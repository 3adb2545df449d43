//! Decides the owner, mode and ACLs of extracted entries.
//!
//! Root restores what the archive records. Other users own what they extract, their umask applies,
//! and the archive's setuid, setgid and sticky bits are ignored. Entries are created in a staging
//! directory, so inheritance from the real parent is computed here instead of by the cluster.

use std::rc::Rc;

use dfs_proto::posix::acl::Acl;
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrClass, XattrName};
use dfs_proto::types::SET_GROUP_ID;
use dfs_proto::wire::namespace::NewKind;

use crate::store::ids_and_umask;
use crate::tree::metadata::EntryMetadata;

const PERMISSION_BITS: u16 = 0o777;

/// The state of a directory before the archive's metadata is applied to it. New entries inherit
/// from this state, as with tar, which sets a directory's metadata only after extracting its
/// contents.
#[derive(Clone)]
pub(crate) struct DirectoryAccess {
    pub mode: u16,
    pub owner: (u32, u32),
    pub default_acl: Option<Rc<Acl>>,
}

/// The user who extracts the archive.
#[derive(Clone, Copy)]
pub(crate) struct Caller {
    uid: u32,
    gid: u32,
    umask: u16,
}

impl Caller {
    pub(crate) fn current() -> Self {
        let (uid, gid, umask) = ids_and_umask();
        Caller { uid, gid, umask }
    }

    pub(crate) fn is_root(self) -> bool {
        self.uid == 0
    }

    /// Returns the reason to skip an extended attribute, or `None` if it should be restored.
    pub(crate) fn skip_reason(self, name: &XattrName) -> Option<&'static str> {
        match name.class() {
            _ if name.as_bytes() == b"security.selinux" => Some("each machine assigns its own"),
            Ok(XattrClass::Trusted | XattrClass::Security) if !self.is_root() => {
                Some("only root can set them")
            }
            Ok(_) => None,
            Err(_) => Some("not supported"),
        }
    }

    /// Returns the mode, owner and default ACL that `mkdir` in `parent` would give a directory.
    pub(crate) fn mkdir(self, parent: &DirectoryAccess) -> DirectoryAccess {
        let set_group = parent.mode & SET_GROUP_ID;
        let allowed = parent.default_acl.as_ref().map_or(!self.umask, |acl| acl.apply_to_mode(0));
        DirectoryAccess {
            mode: allowed & PERMISSION_BITS | set_group,
            owner: (self.uid, if set_group == 0 { self.gid } else { parent.owner.1 }),
            default_acl: parent.default_acl.clone(),
        }
    }

    /// Adjusts the archive's metadata for a new entry in `parent`.
    pub(crate) fn adjust_new(self, metadata: &mut EntryMetadata, parent: &DirectoryAccess) {
        let is_symlink = matches!(metadata.kind, NewKind::Symlink { .. });
        if !self.is_root() {
            let DirectoryAccess { mode, owner, .. } = self.mkdir(parent);
            metadata.owner = owner;
            if !is_symlink {
                metadata.mode &= mode & PERMISSION_BITS;
            }
            if metadata.is_directory() {
                metadata.mode |= mode & SET_GROUP_ID;
            }
        }
        if let Some(acl) = parent.default_acl.as_ref().filter(|_| !is_symlink && !has_acl(metadata))
        {
            let xattr =
                |name, acl: &Acl| XattrName::new(name).map(|name| (name, acl.to_bytes().into()));
            let mut access = Acl::clone(acl);
            access.change_mode(metadata.mode);
            metadata.xattrs.extend(xattr(ACCESS_ACL, &access));
            if metadata.is_directory() {
                metadata.xattrs.extend(xattr(DEFAULT_ACL, acl));
            }
            metadata.xattrs.sort();
        }
    }

    pub(crate) fn may_change(self, directory: &DirectoryAccess) -> bool {
        self.is_root() || directory.owner.0 == self.uid
    }

    /// Adjusts the archive's metadata for a directory that already exists.
    pub(crate) fn adjust_existing(self, metadata: &mut EntryMetadata, current: &DirectoryAccess) {
        if !self.is_root() {
            metadata.owner = current.owner;
            metadata.mode &= PERMISSION_BITS & !self.umask;
            metadata.mode |= current.mode & !PERMISSION_BITS;
        }
    }
}

pub(crate) fn has_acl(metadata: &EntryMetadata) -> bool {
    metadata.xattrs.iter().any(|(name, _)| [ACCESS_ACL, DEFAULT_ACL].contains(&name.as_bytes()))
}
