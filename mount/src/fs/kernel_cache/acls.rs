//! Keeps the kernel from using an ACL that no lease covers.
//!
//! Linux caches an ACL, or its absence, without a timeout. It drops it when the inode is
//! invalidated, and before it refreshes expired attributes. But the lookup of a new dentry renews
//! the attributes and keeps the ACL. The attributes therefore get no TTL until such an ACL is gone.
//!
//! An invalidation would be quicker, but it can make the kernel ignore the reply that is on its
//! way, and check permissions with the old mode.

use dfs_proto::id_map::IdMap;
use dfs_proto::types::InodeId;

use super::invalidations::Invalidations;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Acl {
    /// A recall will drop it before it changes.
    Leased,
    Unleased,
    /// The attributes have a lease again, but no TTL, so the kernel is about to refresh them.
    Dropping,
}

/// The inodes whose ACL the kernel has asked for.
#[derive(Debug, Default)]
pub(crate) struct Acls(IdMap<InodeId, Acl>);

impl Acls {
    /// Called when the request arrives. Any later invalidation keeps its reply out of the cache.
    pub(crate) fn on_request(&mut self, ino: InodeId, is_leased: bool) {
        self.0.entry(ino).or_insert(Acl::Leased);
        if !is_leased {
            self.on_lease_lost(ino);
        }
    }

    pub(super) fn on_lease_lost(&mut self, ino: InodeId) {
        self.0.entry(ino).and_modify(|acl| *acl = Acl::Unleased);
    }

    pub(super) fn on_all_leases_lost(&mut self) {
        self.0.values_mut().for_each(|acl| *acl = Acl::Unleased);
    }

    /// Whether the inode's attributes may get a TTL. If not, starts to drop its ACL.
    pub(super) fn allow_ttl(&mut self, ino: InodeId) -> bool {
        let Some(acl) = self.0.get_mut(&ino) else { return true };
        if *acl == Acl::Unleased {
            tracing::debug!(%ino, "dropping an ACL that was cached without a lease");
            *acl = Acl::Dropping;
        }
        *acl == Acl::Leased
    }

    /// Called when the kernel asks for the attributes, before which it has dropped the ACL.
    pub(super) fn on_refresh(&mut self, ino: InodeId) {
        if let Some(acl @ Acl::Dropping) = self.0.get_mut(&ino) {
            *acl = Acl::Leased;
        }
    }

    /// Drops all ACLs, for a successor that does not know of them.
    pub(super) fn drop_all(&mut self, invalidations: &mut Invalidations) {
        self.0.keys().for_each(|ino| invalidations.invalidate_attributes(*ino));
    }

    pub(super) fn forget(&mut self, ino: InodeId) {
        self.0.remove(&ino);
    }
}
