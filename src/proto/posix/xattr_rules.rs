//! What `setxattr`, `removexattr`, `chmod` and creating an inode do to extended attributes and the
//! mode. The namespace applies these rules, and so does a client that holds the write delegation.

use bytes::Bytes;

use super::acl::Acl;
use super::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrClass, XattrCondition, XattrFlags, XattrName};
use crate::status::Status;
use crate::types::{FileKind, SET_GROUP_ID};

/// Memory of an extended attribute in addition to its name and value.
pub const XATTR_RECORD_BYTES: usize = 128;

/// The size of an attribute's record, which counts toward quotas.
pub fn record_bytes(name: &[u8], value: &[u8]) -> usize {
    XATTR_RECORD_BYTES + name.len() + value.len()
}

/// A request to set or remove an attribute.
#[derive(Clone, Copy, Debug)]
pub struct XattrRequest<'a> {
    pub name: &'a XattrName,
    /// `None` removes the attribute.
    pub value: Option<&'a [u8]>,
    pub condition: XattrCondition,
    /// Whether setting an access ACL removes the setgid bit.
    pub kill_setgid: bool,
}

/// The attribute's stored value and the inode's mode after a request.
#[derive(Debug)]
pub struct XattrOutcome {
    pub value: Option<Bytes>,
    pub mode: u16,
}

impl<'a> XattrRequest<'a> {
    /// An unconditional request.
    pub fn new(name: &'a XattrName, value: Option<&'a [u8]>) -> Self {
        XattrRequest { name, value, condition: XattrCondition::default(), kill_setgid: false }
    }

    /// Checks whether inodes of that kind can have the attribute.
    pub fn check(&self, kind: FileKind) -> Result<XattrClass, Status> {
        self.name.check()?;
        match self.name.class()? {
            XattrClass::User if !matches!(kind, FileKind::File | FileKind::Directory) => {
                Err(Status::NotPermitted)
            }
            XattrClass::AccessAcl | XattrClass::DefaultAcl if kind == FileKind::Symlink => {
                Err(Status::NotSupported)
            }
            class => Ok(class),
        }
    }

    /// Computes the effect on an inode. `None` means that not even its change time changes.
    pub fn outcome(
        &self,
        kind: FileKind,
        mut mode: u16,
        exists: bool,
    ) -> Result<Option<XattrOutcome>, Status> {
        let value = match (self.check(kind)?, self.value) {
            (_, None) if exists => None,
            // Removing an ACL that does not exist succeeds. The kernel leaves that to the file
            // system.
            (XattrClass::AccessAcl | XattrClass::DefaultAcl, None) => return Ok(None),
            (_, None) => return Err(Status::NoData),
            (XattrClass::AccessAcl, Some(value)) => Acl::parse(value)?.and_then(|acl| {
                mode = acl.apply_to_mode(mode);
                if self.kill_setgid {
                    mode &= !SET_GROUP_ID;
                }
                stored_access_acl(&acl)
            }),
            (XattrClass::DefaultAcl, Some(value)) => match Acl::parse(value)? {
                acl if kind == FileKind::Directory => acl.map(|acl| acl.to_bytes().into()),
                Some(_) => return Err(Status::AccessDenied),
                None => return Ok(None),
            },
            _ if exists && self.condition.create => return Err(Status::Exists),
            _ if !exists && self.condition.replace => return Err(Status::NoData),
            (_, Some(value)) => Some(Bytes::copy_from_slice(value)),
        };
        Ok(Some(XattrOutcome { value, mode }))
    }
}

/// An access ACL is stored only if the mode cannot express it.
fn stored_access_acl(acl: &Acl) -> Option<Bytes> {
    (!acl.is_minimal()).then(|| acl.to_bytes().into())
}

/// Adjusts a stored access ACL to a new mode. `None` if it is malformed.
pub fn acl_with_mode(acl: &[u8], mode: u16) -> Option<Bytes> {
    let mut acl = Acl::parse(acl).ok()??;
    acl.change_mode(mode);
    Some(acl.to_bytes().into())
}

/// Combines the flags that describe the inode itself with those for a new set of attributes.
pub fn replace_presence(flags: XattrFlags, present: XattrFlags) -> XattrFlags {
    let acls = XattrFlags::ACCESS_ACL.with(XattrFlags::DEFAULT_ACL);
    let mask = acls.with(XattrFlags::ANY).with(XattrFlags::CAPABILITY).0;
    XattrFlags(flags.0 & !mask | present.0 & mask)
}

/// The mode and ACLs of a new inode.
#[derive(Debug)]
pub struct Inherited {
    pub mode: u16,
    /// Names and values.
    pub acls: Vec<(&'static [u8], Bytes)>,
}

impl Inherited {
    /// Applies the directory's default ACL, or else the umask.
    pub fn new(default_acl: Option<&[u8]>, kind: FileKind, mode: u16, umask: u16) -> Self {
        let mut acls = Vec::new();
        if kind == FileKind::Symlink {
            return Inherited { mode, acls };
        }
        let Some(default) = default_acl.and_then(|acl| Acl::parse(acl).ok()?) else {
            return Inherited { mode: mode & !(umask & 0o777), acls };
        };
        let (access, mode) = default.inherit(mode);
        if let Some(access) = stored_access_acl(&access) {
            acls.push((ACCESS_ACL, access));
        }
        if kind == FileKind::Directory {
            acls.push((DEFAULT_ACL, default.to_bytes().into()));
        }
        Inherited { mode, acls }
    }

    /// The size of the ACLs' records.
    pub fn record_bytes(&self) -> usize {
        self.acls.iter().map(|(name, acl)| record_bytes(name, acl)).sum()
    }

    /// The memory that the ACLs take, as an approximate upper bound.
    pub fn memory_bytes(&self) -> u64 {
        self.acls.iter().map(|(_, acl)| (2 * XATTR_RECORD_BYTES + acl.len()) as u64).sum()
    }
}
