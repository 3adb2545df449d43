//! Extended attributes: get, set, list and remove, the rules for each class (`user.`, `trusted.`,
//! ...), and ACLs, which must stay consistent with the inode's mode.
//!
//! Only the total size is limited, so an inode may have thousands of attributes. To avoid scanning
//! them, the store tracks their total size, and the inode's flags record which kinds exist.

use bytes::Bytes;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits;
use dfs_proto::posix::xattr::{
    ACCESS_ACL, CAPABILITY, DEFAULT_ACL, XattrClass, XattrCondition, XattrFlags, XattrName,
};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, SET_GROUP_ID, Timestamp};
use dfs_proto::wire::namespace::{NewKind, OpReply, QueryReply};

use super::acl::Acl;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Inode, XATTR_RECORD_BYTES};

/// The mode and ACLs of a new inode, from its directory and the caller's umask.
pub(super) struct Inherited {
    pub mode: u16,
    access: Option<Acl>,
    default: Option<Acl>,
}

impl Inherited {
    /// The size of the ACLs' records.
    pub fn record_bytes(&self) -> usize {
        let bytes = |name: &[u8], acl: &Option<Acl>| {
            acl.as_ref().map_or(0, |acl| XATTR_RECORD_BYTES + name.len() + acl.to_bytes().len())
        };
        bytes(ACCESS_ACL, &self.access) + bytes(DEFAULT_ACL, &self.default)
    }

    /// The memory that the ACLs take, as an approximate upper bound.
    pub fn memory_bytes(&self) -> u64 {
        let acls = self.access.iter().chain(&self.default);
        acls.map(|acl| (2 * XATTR_RECORD_BYTES + acl.to_bytes().len()) as u64).sum()
    }
}

/// An attribute to be set.
#[derive(Clone, Copy)]
pub(in crate::namespace) struct NewXattr<'a> {
    pub name: &'a XattrName,
    pub value: &'a [u8],
    pub condition: XattrCondition,
    /// Whether setting an access ACL removes the setgid bit.
    pub kill_setgid: bool,
}

/// Checks whether inodes of that kind can have attributes of that class.
fn check_kind(class: XattrClass, kind: FileKind) -> Result<(), Status> {
    match class {
        XattrClass::User if !matches!(kind, FileKind::File | FileKind::Directory) => {
            Err(Status::NotPermitted)
        }
        XattrClass::AccessAcl | XattrClass::DefaultAcl if kind == FileKind::Symlink => {
            Err(Status::NotSupported)
        }
        _ => Ok(()),
    }
}

impl Namespace {
    pub(in crate::namespace) fn set_xattr(
        &mut self,
        ino: InodeId,
        new: NewXattr,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let inode = self.store.inode(ino).ok_or(Status::Stale)?;
        new.name.check()?;
        let class = new.name.class()?;
        check_kind(class, inode.kind())?;
        match class {
            XattrClass::AccessAcl => self.set_access_acl(ino, new, now)?,
            XattrClass::DefaultAcl => self.set_default_acl(ino, new, now)?,
            _ if self.is_replicas_attribute(new.name) => {
                self.set_replicas(ino, Replicas::parse(new.value)?, new.condition, now)?
            }
            _ => {
                let exists = self.store.xattr(ino, new.name.as_bytes()).is_some();
                if exists && new.condition.create {
                    return Err(Status::Exists);
                }
                if !exists && new.condition.replace {
                    return Err(Status::NoData);
                }
                self.check_xattr_space(ino, new.name.as_bytes(), new.value.len())?;
                self.store.put_xattr(ino, new.name.as_bytes(), Some(new.value));
                self.on_xattrs_changed(ino, now, |_| {});
            }
        }
        Ok(OpReply::Attributes(self.attributes(ino)?))
    }

    pub(in crate::namespace) fn remove_xattr(
        &mut self,
        ino: InodeId,
        name: &XattrName,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let inode = self.store.inode(ino).ok_or(Status::Stale)?;
        name.check()?;
        let class = name.class()?;
        check_kind(class, inode.kind())?;
        if self.is_replicas_attribute(name) && inode.replicas.0.chosen().is_some() {
            self.set_replicas(ino, Replicas::default(), XattrCondition::default(), now)?;
            return Ok(OpReply::Attributes(self.attributes(ino)?));
        }
        if self.store.xattr(ino, name.as_bytes()).is_none() {
            // Removing an ACL that does not exist succeeds. The kernel leaves that to the file
            // system.
            let is_acl = matches!(class, XattrClass::AccessAcl | XattrClass::DefaultAcl);
            return if is_acl {
                Ok(OpReply::Attributes(self.attributes(ino)?))
            } else {
                Err(Status::NoData)
            };
        }
        self.store.put_xattr(ino, name.as_bytes(), None);
        self.on_xattrs_changed(ino, now, |_| {});
        Ok(OpReply::Attributes(self.attributes(ino)?))
    }

    pub(in crate::namespace) fn xattr(
        &self,
        ino: InodeId,
        name: &XattrName,
    ) -> Result<QueryReply, Status> {
        self.store.inode(ino).ok_or(Status::Stale)?;
        name.check()?;
        name.class()?;
        if self.is_replicas_attribute(name)
            && let Some(count) = self.replicas_of(ino).chosen()
        {
            return Ok(QueryReply::Xattr(count.to_string().into()));
        }
        let value = self.store.xattr(ino, name.as_bytes()).ok_or(Status::NoData)?;
        Ok(QueryReply::Xattr(Bytes::copy_from_slice(value)))
    }

    pub(in crate::namespace) fn xattrs(&self, ino: InodeId) -> Result<QueryReply, Status> {
        self.store.inode(ino).ok_or(Status::Stale)?;
        let mut names = Vec::new();
        for (name, _) in self.store.xattrs(ino) {
            names.extend_from_slice(name);
            names.push(0);
        }
        Ok(QueryReply::Xattrs(names.into()))
    }

    /// Sets the access ACL and copies its permission bits to the mode. The ACL is stored only if
    /// the mode cannot express it.
    fn set_access_acl(
        &mut self,
        ino: InodeId,
        new: NewXattr,
        now: Timestamp,
    ) -> Result<(), Status> {
        let acl = Acl::parse(new.value)?;
        let stored = acl.as_ref().filter(|acl| !acl.is_minimal()).map(Acl::to_bytes);
        if let Some(value) = &stored {
            self.check_xattr_space(ino, ACCESS_ACL, value.len())?;
        }
        self.store.put_xattr(ino, ACCESS_ACL, stored.as_deref());
        self.on_xattrs_changed(ino, now, |inode| {
            let Some(acl) = &acl else { return };
            inode.mode = acl.apply_to_mode(inode.mode);
            if new.kill_setgid {
                inode.mode &= !SET_GROUP_ID;
            }
        });
        Ok(())
    }

    fn set_default_acl(
        &mut self,
        ino: InodeId,
        new: NewXattr,
        now: Timestamp,
    ) -> Result<(), Status> {
        let acl = Acl::parse(new.value)?;
        if !self.is_directory(ino) {
            return if acl.is_some() { Err(Status::AccessDenied) } else { Ok(()) };
        }
        let stored = acl.as_ref().map(Acl::to_bytes);
        if let Some(value) = &stored {
            self.check_xattr_space(ino, DEFAULT_ACL, value.len())?;
        }
        self.store.put_xattr(ino, DEFAULT_ACL, stored.as_deref());
        self.on_xattrs_changed(ino, now, |_| {});
        Ok(())
    }

    /// Adjusts the access ACL after the permission bits of the mode were set.
    pub(super) fn change_acl_mode(&mut self, ino: InodeId) {
        let Some(inode) =
            self.store.inode(ino).filter(|inode| inode.xattrs.has(XattrFlags::ACCESS_ACL))
        else {
            return;
        };
        let mode = inode.mode;
        let Some(mut acl) = self.acl(ino, ACCESS_ACL) else { return };
        acl.change_mode(mode);
        self.store.put_xattr(ino, ACCESS_ACL, Some(&acl.to_bytes()));
    }

    /// Removes file capabilities after a change of content or owner, regardless of the user.
    pub(super) fn remove_capability_xattr(&mut self, ino: InodeId) {
        if self
            .store
            .inode(ino)
            .is_some_and(|inode| inode.xattrs.has(XattrFlags::CAPABILITY) && !inode.is_directory())
        {
            self.store.put_xattr(ino, CAPABILITY, None);
            self.update_xattr_flags(ino);
        }
    }

    /// Computes the mode and ACLs of a new inode in `parent`. A default ACL overrides the umask.
    pub(super) fn inherit(
        &self,
        parent: InodeId,
        kind: &NewKind,
        mode: u16,
        umask: u16,
    ) -> Inherited {
        let without_acls = |mode| Inherited { mode, access: None, default: None };
        if matches!(kind, NewKind::Symlink { .. }) {
            return without_acls(mode);
        }
        let has_default =
            self.store.inode(parent).is_some_and(|inode| inode.xattrs.has(XattrFlags::DEFAULT_ACL));
        let Some(default) = has_default.then(|| self.acl(parent, DEFAULT_ACL)).flatten() else {
            return without_acls(mode & !(umask & 0o777));
        };
        let (access, mode) = default.inherit(mode);
        let access = Some(access).filter(|access| !access.is_minimal());
        Inherited {
            mode,
            access,
            default: Some(default).filter(|_| matches!(kind, NewKind::Directory)),
        }
    }

    /// The permissions of a file that replaces `old`. They must not expose a private file's data.
    pub(super) fn inherit_from_replaced(&self, old: &Attributes) -> Inherited {
        Inherited { mode: old.mode & 0o777, access: self.acl(old.ino, ACCESS_ACL), default: None }
    }

    /// Stores the ACLs that a new inode inherits.
    pub(super) fn store_inherited(&mut self, ino: InodeId, inherited: &Inherited) {
        for (name, acl) in [(ACCESS_ACL, &inherited.access), (DEFAULT_ACL, &inherited.default)] {
            if let Some(acl) = acl {
                self.store.put_xattr(ino, name, Some(&acl.to_bytes()));
            }
        }
        if inherited.access.is_some() || inherited.default.is_some() {
            self.update_xattr_flags(ino);
        }
    }

    /// Frees extended attributes of an inode that is being freed, until the command has visited the
    /// maximum number of records. Returns whether all are freed.
    pub(super) fn free_xattrs(&mut self, ino: InodeId, visits: &mut usize) -> bool {
        if !self.store.inode(ino).is_some_and(|inode| inode.xattrs.has(XattrFlags::ANY)) {
            return true;
        }
        let budget = limits::COMMAND_VISITS_MAX.saturating_sub(*visits);
        let names: Vec<Vec<u8>> =
            self.store.xattrs(ino).take(budget).map(|(name, _)| name.to_vec()).collect();
        *visits += names.len();
        names.iter().for_each(|name| self.store.put_xattr(ino, name, None));
        self.update_xattr_flags(ino);
        self.store.xattrs(ino).next().is_none()
    }

    fn acl(&self, ino: InodeId, name: &[u8]) -> Option<Acl> {
        Acl::parse(self.store.xattr(ino, name)?).ok().flatten()
    }

    /// Checks whether there is space for a value of that length. An old value of the same name does
    /// not count, because it is replaced.
    fn check_xattr_space(&self, ino: InodeId, name: &[u8], length: usize) -> Result<(), Status> {
        if length > limits::XATTR_VALUE_BYTES_MAX {
            return Err(Status::TooLong);
        }
        let old = self.store.xattr(ino, name);
        let mut sums = self.store.xattr_sums(ino);
        if let Some(old) = old {
            sums = sums.without(name, old);
        }
        if sums.list + name.len() + 1 > limits::XATTR_LIST_BYTES_MAX
            || sums.content + name.len() + length > limits::XATTR_INODE_BYTES_MAX
        {
            return Err(Status::TooManyAttributes);
        }
        let old = old.map_or(0, |value| XATTR_RECORD_BYTES + name.len() + value.len());
        let bytes = self.metadata_bytes(ino) - old + XATTR_RECORD_BYTES + name.len() + length;
        self.check_metadata_quota(ino, bytes)?;
        self.check_space((XATTR_RECORD_BYTES + name.len() + length).saturating_sub(old) as u64)
    }

    /// Updates the inode after a change of its extended attributes. `change` makes further changes.
    fn on_xattrs_changed(&mut self, ino: InodeId, now: Timestamp, change: impl FnOnce(&mut Inode)) {
        self.update_xattr_flags(ino);
        let blocks = self.metadata_blocks(self.metadata_bytes(ino));
        self.store.update_inode(ino, |inode| {
            inode.version += 1;
            inode.ctime = now.into();
            inode.metadata_blocks.0 = blocks;
            change(inode);
        });
    }

    /// Makes the inode's flags agree with its extended attributes.
    fn update_xattr_flags(&mut self, ino: InodeId) {
        let flags = self.store.xattr_flags(ino);
        if self.store.inode(ino).is_some_and(|inode| inode.xattrs != flags) {
            self.store.update_inode(ino, |inode| inode.xattrs = flags);
        }
    }
}
