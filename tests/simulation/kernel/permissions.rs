//! The kernel model's permission checks and ACL cache (fs/fuse/dir.c and fs/posix_acl.c).

use bytes::Bytes;
use dfs_mount::fs::requests::{NewXattr, Reply, Request};
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrCondition};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId};

use super::Kernel;
use super::state::{CachedAcl, Fields, Mode};

impl Kernel {
    /// `fuse_permission` on a directory, which precedes every use of its dentries.
    pub(super) async fn check_directory(&self, ino: InodeId) -> Result<(), Status> {
        match self.revalidate(ino, Fields::Permissions).await {
            // The workload names directories by number. A repeated path walk would not find it.
            Err(Status::Stale) => Err(Status::NotFound),
            result => result.map(drop),
        }
    }

    /// The attributes whose owner and mode `fuse_permission` applies. They are those of the inode,
    /// even if the kernel has just ignored a reply with others.
    pub async fn permissions(&self, ino: InodeId) -> Result<Attributes, Status> {
        self.revalidate(ino, Fields::Permissions).await?;
        self.preempt().await;
        Ok(self.state(|state| state.inodes[&ino].attributes))
    }

    /// What `may_linkat` applies. It runs under the lock of the new name's directory.
    pub async fn permissions_for_link(
        &self,
        ino: InodeId,
        parent: InodeId,
    ) -> Result<Attributes, Status> {
        let _lock = self.lock_for_change(parent).await?;
        self.permissions(ino).await
    }

    /// The ACL that `fuse_permission` applies to a user other than the owner. Empty if there is
    /// none.
    pub async fn effective_acl(&self, ino: InodeId) -> Result<Bytes, Status> {
        self.revalidate(ino, Fields::Permissions).await?;
        let sentinel = CachedAcl::Fetching(self.state(|state| state.next_id()));
        let cached = self.state(|state| state.acls.entry(ino).or_insert(sentinel.clone()).clone());
        if let CachedAcl::Known(acl) = cached {
            return Ok(acl);
        }
        let acl = match self.reply_to(Request::Xattr { ino, name: ACCESS_ACL.to_vec() }).await {
            Ok(Reply::Xattr(acl)) => acl,
            Ok(_) | Err(Status::NoData) => Bytes::new(),
            Err(status) => return Err(status),
        };
        self.state(|state| {
            if state.acls.get(&ino) == Some(&sentinel) {
                state.acls.insert(ino, CachedAcl::Known(acl.clone()));
            }
        });
        Ok(acl)
    }

    /// `fuse_set_acl`.
    pub async fn set_acl(&self, ino: InodeId, value: Bytes) -> Result<(), Status> {
        let new =
            NewXattr { name: ACCESS_ACL.to_vec(), value, condition: XattrCondition::default() };
        self.change_xattr(ino, Request::SetXattr { ino, new }).await
    }

    /// getxattr(2). For the access ACL, returns the one that a permission check would use.
    pub(super) async fn get_xattr(&self, ino: InodeId, name: &[u8]) -> Result<Bytes, Status> {
        if name == ACCESS_ACL {
            let acl = self.effective_acl(ino).await?;
            return if acl.is_empty() { Err(Status::NoData) } else { Ok(acl) };
        }
        match self.reply_to(Request::Xattr { ino, name: name.to_vec() }).await? {
            Reply::Xattr(value) => Ok(value),
            other => panic!("getxattr returned {other:?}"),
        }
    }

    /// Sets or removes an extended attribute, which is treated like an ACL.
    pub(super) async fn change_xattr(&self, ino: InodeId, request: Request) -> Result<(), Status> {
        let _lock = self.lock(ino, Mode::Exclusive).await;
        let reply = self.reply_to(request).await;
        self.state(|state| {
            state.acls.remove(&ino);
            state.inode(ino).keep_only(Fields::None);
        });
        reply.map(drop)
    }
}
