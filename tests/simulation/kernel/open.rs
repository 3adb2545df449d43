//! The kernel model's open(2) with `O_CREAT` but without `O_EXCL`. Linux sends a lookup and then a
//! separate create, so another mount can create the file in between.

use dfs_client::Reply;
use dfs_mount::fs::requests::{OpenMode, Request};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::OpReply;

use super::Kernel;
use super::attributes::ANY_VERSION;
use super::connection::user;
use super::replies::{created, opened};
use super::state::Mode;

/// Whether Linux lets the user open the file. Only the owner and the bits for others matter,
/// because the workload uses no groups.
fn may_open(uid: u32, file: &Attributes, mode: OpenMode) -> bool {
    uid == 0 || uid == file.uid || (!mode.write && file.mode & 0o4 != 0)
}

impl Kernel {
    /// Creates a file or opens an existing one. The workload uses a different user for each create
    /// and expects `Exists` for an existing file, so this returns `Exists` even if the open
    /// succeeds. For `choice`, see [`Kernel::call`].
    pub(super) async fn open_or_create(
        &self,
        parent: InodeId,
        name: &Name,
        permissions: u16,
        uid: u32,
        choice: u64,
    ) -> Result<Reply, Status> {
        let attempt =
            |is_retry| self.open_or_create_once(parent, name, permissions, uid, is_retry, choice);
        let first = attempt(false).await;
        if !matches!(first, Err(Status::Stale)) {
            return first;
        }
        // On ESTALE, `do_filp_open` retries once with LOOKUP_REVAL and returns that result.
        self.state(|state| state.drop_dentry(parent, name.as_bytes()));
        match attempt(true).await {
            Err(Status::Stale) => panic!("open(2) with O_CREAT returned ESTALE"),
            result => result,
        }
    }

    async fn open_or_create_once(
        &self,
        parent: InodeId,
        name: &Name,
        permissions: u16,
        uid: u32,
        is_retry: bool,
        choice: u64,
    ) -> Result<Reply, Status> {
        let mode = OpenMode { read: true, write: choice.is_multiple_of(3), ..OpenMode::default() };
        let text = name.as_bytes().to_vec();
        self.check_directory(parent).await?;
        let lock = self.lock(parent, Mode::Exclusive).await;
        if let Some(ino) = self.lookup_locked(parent, &text).await? {
            drop(lock);
            return Err(match self.open_existing(ino, uid, mode).await {
                // The file was removed before it could be opened. Applications can see this after a
                // node or mount was stopped, or after a leader change.
                Status::Stale if is_retry => Status::Exists,
                status => status,
            });
        }
        let epoch = self.state(|state| state.epoch);
        let request = Request::Create { parent, name: text.clone(), permissions, umask: 0, mode };
        let (reply, at) = self.send_request(user(uid), request).await;
        self.state(|state| state.on_directory_changed(parent));
        let (found, opened) = match created(reply) {
            // The file exists, and the daemon denied this user access to it. The workload expects
            // `Exists` for any existing file.
            Err(Status::AccessDenied) => return Err(Status::Exists),
            result => result?,
        };
        let new_inode = found.attributes.ok_or(Status::Internal)?;
        assert!(
            new_inode.kind == FileKind::File && may_open(uid, &new_inode, mode),
            "create bypassed the permission check: {uid} got {new_inode:?}"
        );
        self.count_lookup(&found.attributes);
        self.state(|state| {
            state.instantiate(parent, &text, Some(new_inode.ino), at + found.name_lifetime, epoch)
        });
        self.update_attributes(new_inode, found.attributes_lifetime, ANY_VERSION).await;
        drop(lock);
        self.put_file(self.finish_open(new_inode.ino, mode, opened).await, choice).await;
        if new_inode.uid != uid {
            return Err(Status::Exists);
        }
        Ok(Reply::Op(OpReply::Entry { attributes: new_inode, created: true, write_granted: false }))
    }

    /// Opens and closes the file found by a lookup. Returns `Exists`, or the error that occurred.
    async fn open_existing(&self, ino: InodeId, uid: u32, mode: OpenMode) -> Status {
        match self.getattr(ino).await {
            Ok(found) if !may_open(uid, &found, mode) => return Status::Exists,
            Ok(_) => {}
            Err(status) => return status,
        }
        let (reply, _) = self.send_request(user(uid), Request::Open { ino, mode }).await;
        match opened(reply) {
            Ok(opened) => {
                self.release(self.finish_open(ino, mode, opened).await).await;
                Status::Exists
            }
            Err(status) => status,
        }
    }
}
