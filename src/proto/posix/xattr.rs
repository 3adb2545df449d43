//! Extended attribute names, and the flags in [`Attributes`](crate::types::Attributes) that record
//! which attributes an inode has.
//!
//! Linux reads ACLs on permission checks and `security.capability` before writes, but few files
//! have either. A client with cached flags can report their absence without a round trip.
//! It also caches ACLs, and small attributes that it has prefetched or set locally.
//!
//! The kernel checks who may read or set an attribute, and the nodes interpret the values.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::status::Status;
pub use crate::types::XattrFlags;

/// The POSIX ACL that controls access to an inode.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// The POSIX ACL of a directory that new files and directories in it inherit.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// File capabilities. Any change to the file's data removes them.
pub const CAPABILITY: &[u8] = b"security.capability";
/// Attributes in this namespace are visible only to privileged processes.
pub const TRUSTED_PREFIX: &[u8] = b"trusted.";

/// Maximum length of an attribute name.
const NAME_BYTES_MAX: usize = 255;

/// Name of an extended attribute: 1 to 255 bytes without NUL. Checked by [`XattrName::new`] and
/// again after decoding.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct XattrName(#[serde(with = "serde_bytes")] Vec<u8>);

/// The class of an extended attribute, determined by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrClass {
    /// `user.*`, allowed only on regular files and directories.
    User,
    Trusted,
    Security,
    AccessAcl,
    DefaultAcl,
}

/// The flags of setxattr(2). Linux allows setting both, which always fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrCondition {
    /// XATTR_CREATE: fails with `Exists` if the attribute exists.
    pub create: bool,
    /// XATTR_REPLACE: fails with `NoData` if the attribute does not exist.
    pub replace: bool,
}

impl XattrFlags {
    /// The inode has at least one extended attribute.
    pub const ANY: XattrFlags = XattrFlags(1);
    /// `security.capability`.
    pub const CAPABILITY: XattrFlags = XattrFlags(2);
    /// An access ACL that the mode bits cannot express.
    pub const ACCESS_ACL: XattrFlags = XattrFlags(4);
    /// A default ACL.
    pub const DEFAULT_ACL: XattrFlags = XattrFlags(8);
    /// Inode flag: this is a `.snap` directory, as returned by `Op::OpenSnapshots`.
    pub const SNAPSHOTS: XattrFlags = XattrFlags(16);
    /// Inode flag: this fork (a copy-on-write clone of a directory) is missing the unflushed
    /// changes of an unresponsive session.
    pub const PARTIAL: XattrFlags = XattrFlags(32);
    /// Inode flag: the directory's contents count toward a quota.
    pub const LIMITED: XattrFlags = XattrFlags(64);
    /// Inode flag: the inode is part of a snapshot, and therefore read-only. A cached copy of this
    /// flag can be stale: moving a snapshot out of `.snap` makes it writable without recalling the
    /// delegations on its inodes.
    pub const IN_SNAPSHOT: XattrFlags = XattrFlags(128);

    /// The flags that an attribute with this name sets.
    pub fn of_name(name: &[u8]) -> Self {
        XattrFlags::ANY.with(match name {
            CAPABILITY => XattrFlags::CAPABILITY,
            ACCESS_ACL => XattrFlags::ACCESS_ACL,
            DEFAULT_ACL => XattrFlags::DEFAULT_ACL,
            _ => XattrFlags::ANY,
        })
    }

    /// The union of both sets.
    pub fn with(self, other: XattrFlags) -> Self {
        XattrFlags(self.0 | other.0)
    }

    /// Whether all of `other` are set.
    pub fn has(self, other: XattrFlags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether no flag other than `LIMITED` and `IN_SNAPSHOT` is set.
    pub fn is_plain(self) -> bool {
        XattrFlags::LIMITED.with(XattrFlags::IN_SNAPSHOT).has(self)
    }

    /// The raw bits, for the namespace checksum.
    pub fn bits(self) -> u8 {
        self.0
    }
}

impl XattrName {
    /// Validates a name. Fails with `Range` above 255 bytes, and with `InvalidArgument` if it is
    /// empty or contains NUL.
    pub fn new(bytes: impl Into<Vec<u8>>) -> Result<Self, Status> {
        let name = XattrName(bytes.into());
        name.check()?;
        Ok(name)
    }

    /// Validates a decoded name as [`XattrName::new`] does.
    pub fn check(&self) -> Result<(), Status> {
        match self.0.len() {
            0 => Err(Status::InvalidArgument),
            length if length > NAME_BYTES_MAX => Err(Status::Range),
            _ if self.0.contains(&0) => Err(Status::InvalidArgument),
            _ => Ok(()),
        }
    }

    /// The name's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Classifies the attribute. Fails with `NotSupported` for an unknown prefix, and with
    /// `InvalidArgument` if nothing follows the prefix.
    pub fn class(&self) -> Result<XattrClass, Status> {
        match &self.0[..] {
            ACCESS_ACL => return Ok(XattrClass::AccessAcl),
            DEFAULT_ACL => return Ok(XattrClass::DefaultAcl),
            _ => {}
        }
        let prefixes: [(&[u8], XattrClass); 3] = [
            (b"user.", XattrClass::User),
            (TRUSTED_PREFIX, XattrClass::Trusted),
            (b"security.", XattrClass::Security),
        ];
        for (prefix, class) in prefixes {
            match self.0.strip_prefix(prefix) {
                Some([]) => return Err(Status::InvalidArgument),
                Some(_) => return Ok(class),
                None => {}
            }
        }
        Err(Status::NotSupported)
    }
}

impl fmt::Debug for XattrName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_namespaces() {
        let class = |name: &[u8]| XattrName::new(name).and_then(|name| name.class());
        assert_eq!(class(b"user.a"), Ok(XattrClass::User));
        assert_eq!(class(b"user./ \xff"), Ok(XattrClass::User));
        assert_eq!(class(b"trusted.overlay.opaque"), Ok(XattrClass::Trusted));
        assert_eq!(class(CAPABILITY), Ok(XattrClass::Security));
        assert_eq!(class(ACCESS_ACL), Ok(XattrClass::AccessAcl));
        assert_eq!(class(DEFAULT_ACL), Ok(XattrClass::DefaultAcl));
        for unknown in [&b"user"[..], b"system.other", b"other.a", b"."] {
            assert_eq!(class(unknown), Err(Status::NotSupported), "{unknown:?}");
        }
        for empty in [&b"user."[..], b"security.", b"trusted.", b"", b"user.a\0b"] {
            assert_eq!(class(empty), Err(Status::InvalidArgument), "{empty:?}");
        }
        assert_eq!(XattrName::new(vec![b'a'; 256]), Err(Status::Range));
        assert!(XattrName::new([&b"user."[..], &[b'a'; 250]].concat()).is_ok());
    }

    #[test]
    fn flags_reflect_attribute_names() {
        let flags = XattrFlags::of_name(b"user.a");
        assert!(flags.has(XattrFlags::ANY) && !flags.has(XattrFlags::CAPABILITY));
        let flags = flags.with(XattrFlags::of_name(CAPABILITY));
        assert!(flags.has(XattrFlags::CAPABILITY) && !flags.has(XattrFlags::ACCESS_ACL));
        assert!(!XattrFlags::default().has(XattrFlags::ANY));
    }
}
