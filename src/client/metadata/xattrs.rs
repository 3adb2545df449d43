//! The cached extended attributes of one inode: ACLs that were read, and attributes that this
//! session has prefetched or set locally. The inode's [`XattrFlags`] say which ACLs exist.

use bytes::Bytes;
use dfs_proto::posix::acl::CACHED_ACL_BYTES_MAX;
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrFlags};
use dfs_proto::posix::xattr_rules::{acl_with_mode, record_bytes, replace_presence};

pub(crate) const ACL_NAMES: [&[u8]; 2] = [ACCESS_ACL, DEFAULT_ACL];

pub(crate) fn is_cacheable_acl(name: &[u8], value: &[u8]) -> bool {
    ACL_NAMES.contains(&name) && value.len() <= CACHED_ACL_BYTES_MAX
}

#[derive(Debug, Default)]
pub(crate) struct CachedXattrs {
    /// Names and values. There are too few for a map.
    values: Vec<(Box<[u8]>, Bytes)>,
    /// Whether the inode has no other attributes, except perhaps ACLs.
    pub(crate) is_complete: bool,
    /// Whether they were prefetched, and have not been used.
    pub(crate) is_unused: bool,
}

impl CachedXattrs {
    pub(crate) fn prefetched(all: &[(Bytes, Bytes)]) -> Self {
        let values = all.iter().map(|(name, value)| (name[..].into(), value.clone())).collect();
        CachedXattrs { values, is_complete: true, is_unused: true }
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&Bytes> {
        self.values.iter().find(|(other, _)| **other == *name).map(|(_, value)| value)
    }

    pub(crate) fn put(&mut self, name: &[u8], value: Option<Bytes>) {
        self.values.retain(|(other, _)| **other != *name);
        if let Some(value) = value {
            self.values.reserve_exact(1);
            self.values.push((name.into(), value));
        }
    }

    /// Applies a local change, which requires that all names are known. Returns the new flags.
    pub(crate) fn change(
        &mut self,
        flags: XattrFlags,
        name: &[u8],
        value: Option<Bytes>,
    ) -> XattrFlags {
        let own = if value.is_some() { XattrFlags::of_name(name) } else { XattrFlags::default() };
        self.is_complete = true;
        self.put(name, value);
        let others = self.names(flags).filter(|other| *other != name);
        replace_presence(flags, others.map(XattrFlags::of_name).fold(own, XattrFlags::with))
    }

    /// Applies a local `chmod`.
    pub(crate) fn change_mode(&mut self, mode: u16) {
        self.put(ACCESS_ACL, self.get(ACCESS_ACL).and_then(|acl| acl_with_mode(acl, mode)));
    }

    /// The size of the cached attributes other than `name`.
    pub(crate) fn bytes_without(&self, name: &[u8]) -> usize {
        let others = self.values.iter().filter(|(other, _)| **other != *name);
        others.map(|(name, value)| record_bytes(name, value)).sum()
    }

    /// The result of listxattr(2), in the leader's order, if all names are known.
    pub(crate) fn list(&self, flags: XattrFlags) -> Option<Bytes> {
        let mut names = self.is_complete.then(|| Vec::from_iter(self.names(flags)))?;
        names.sort_unstable();
        Some(names.into_iter().flat_map(|name| name.iter().copied().chain([0])).collect())
    }

    fn names(&self, flags: XattrFlags) -> impl Iterator<Item = &[u8]> {
        let cached = self.values.iter().map(|(name, _)| &**name);
        let acls = ACL_NAMES.into_iter().filter(move |acl| flags.has(XattrFlags::of_name(acl)));
        cached.filter(|name| !ACL_NAMES.contains(name)).chain(acls)
    }
}
