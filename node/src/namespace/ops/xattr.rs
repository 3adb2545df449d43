//! Stores extended attributes and ACLs. The rules for changing them are shared with clients; see
//! [`XattrRequest`].
//!
//! Only the total size is limited, so an inode may have thousands of attributes. To avoid scanning
//! them, the store tracks their total size, and the inode's flags record which kinds exist.

use bytes::Bytes;
use dfs_proto::cluster::replicas::REPLICAS_ATTRIBUTE;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits;
use dfs_proto::posix::acl::CACHED_ACL_BYTES_MAX;
use dfs_proto::posix::xattr::{ACCESS_ACL, CAPABILITY, DEFAULT_ACL, XattrFlags, XattrName};
use dfs_proto::posix::xattr_rules::{
    Inherited, XattrOutcome, XattrRequest, acl_with_mode, record_bytes,
};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Timestamp};
use dfs_proto::wire::inode::XattrSet;
use dfs_proto::wire::namespace::{NewKind, OpReply, QueryReply};

use super::quota_charges::metadata_blocks;
use crate::namespace::state::Namespace;

impl Namespace {
    /// Sets or removes an attribute. For a journaled change, `reserved` is what is left of the
    /// session's reservation.
    pub(in crate::namespace) fn change_xattr(
        &mut self,
        ino: InodeId,
        request: XattrRequest,
        reserved: Option<u64>,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let inode = self.store.inode(ino).ok_or(Status::Stale)?;
        request.check(inode.kind())?;
        let name = request.name.as_bytes();
        let exists = self.store.xattr(ino, name).is_some();
        if request.name.as_bytes() == REPLICAS_ATTRIBUTE
            && (request.value.is_some() || inode.replicas.chosen().is_some())
        {
            let replicas = request.value.map_or(Ok(Replicas::default()), Replicas::parse)?;
            self.set_replicas(ino, replicas, request.condition, now)?;
        } else if let Some(XattrOutcome { value, mode }) =
            request.outcome(inode.kind(), inode.mode, exists)?
        {
            if let Some(value) = &value {
                self.check_xattr_space(ino, name, value, reserved)?;
            }
            self.store.put_xattr(ino, name, value.as_deref());
            self.on_xattrs_changed(ino, mode, now);
        }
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
        if name.as_bytes() == REPLICAS_ATTRIBUTE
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

    /// The inode's attributes, if they take no more of a client's cache than two ACLs may.
    pub(in crate::namespace) fn small_xattr_set(&self, ino: InodeId) -> Option<XattrSet> {
        let version = self.attributes(ino).ok()?.version;
        let values = self
            .store
            .xattrs(ino)
            .map(|(name, value)| (Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)));
        let is_small = self.metadata_bytes(ino) <= 2 * CACHED_ACL_BYTES_MAX;
        is_small.then(|| XattrSet { ino, version, values: values.collect() })
    }

    /// Adjusts the access ACL after the permission bits of the mode were set.
    pub(super) fn change_acl_mode(&mut self, ino: InodeId) {
        let Some(inode) =
            self.store.inode(ino).filter(|inode| inode.xattrs.has(XattrFlags::ACCESS_ACL))
        else {
            return;
        };
        let old = self.store.xattr(ino, ACCESS_ACL);
        if let Some(acl) = old.and_then(|old| acl_with_mode(old, inode.mode)) {
            self.store.put_xattr(ino, ACCESS_ACL, Some(&acl));
        }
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
        let default = self.has_default_acl(parent).then(|| self.store.xattr(parent, DEFAULT_ACL));
        Inherited::new(default.flatten(), kind.file_kind(), mode, umask)
    }

    pub(crate) fn has_default_acl(&self, ino: InodeId) -> bool {
        self.store.inode(ino).is_some_and(|inode| inode.xattrs.has(XattrFlags::DEFAULT_ACL))
    }

    /// The permissions of a file that replaces `old`. They must not expose a private file's data.
    pub(super) fn inherit_from_replaced(&self, old: &Attributes) -> Inherited {
        let acl = self.store.xattr(old.ino, ACCESS_ACL).map(Bytes::copy_from_slice);
        Inherited { mode: old.mode & 0o777, acls: Vec::from_iter(acl.map(|acl| (ACCESS_ACL, acl))) }
    }

    /// Stores the ACLs that a new inode inherits.
    pub(super) fn store_inherited(&mut self, ino: InodeId, inherited: &Inherited) {
        for (name, acl) in &inherited.acls {
            self.store.put_xattr(ino, name, Some(acl));
        }
        if !inherited.acls.is_empty() {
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

    /// Checks whether there is space for the value. An old value of the same name does not count,
    /// because it is replaced.
    fn check_xattr_space(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        reserved: Option<u64>,
    ) -> Result<(), Status> {
        let length = value.len();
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
        let old = old.map_or(0, |old| record_bytes(name, old));
        let new = record_bytes(name, value);
        let growth = new.saturating_sub(old) as u64;
        match reserved {
            // The application has seen a journaled change succeed, so a quota must not reject it.
            Some(reserved) if growth <= reserved => return Ok(()),
            Some(_) => {}
            None => self.check_metadata_quota(ino, self.metadata_bytes(ino) - old + new)?,
        }
        self.check_space(growth)
    }

    /// Updates the inode after a change of its extended attributes.
    fn on_xattrs_changed(&mut self, ino: InodeId, mode: u16, now: Timestamp) {
        self.update_xattr_flags(ino);
        let blocks = metadata_blocks(self.metadata_bytes(ino));
        self.store.update_inode(ino, |inode| {
            inode.version += 1;
            inode.ctime = now.into();
            inode.metadata_blocks = blocks;
            inode.mode = mode;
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
