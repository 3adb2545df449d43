//! Atomic writes: a file is filled while it has no name, and then published. The cluster frees it
//! if it is closed before that, or if its session ends.

use std::sync::Arc;

use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::internal::library::{Publish, temporary_name};
use dfs_proto::wire::namespace::{Op, OpReply, RenameMode};
use dfs_runtime::entropy;

use super::Client;
use super::access::Access;
use super::connection::FileHandle;
use super::lookup::{path_components, requires_directory, retry_if_stale};
use super::machine::{FileUse, Request};
use super::process::Uninherited;
use crate::interface::{Call, Reply};

/// A file that has not been published yet. Dropping it discards the file.
pub struct Staged {
    pub(super) handle: Arc<FileHandle>,
    parent: InodeId,
    name: Name,
    /// Known once the file is created.
    pub(super) ino: InodeId,
    /// Below protocol level 28, the file needs a name, and remains if this process is killed.
    temporary: Option<Uninherited<Name>>,
}

impl Staged {
    pub(super) fn new(client: &Client, parent: InodeId, name: Name) -> Staged {
        let handle = client.connection.new_handle().into();
        Staged { handle, parent, name, ino: InodeId(0), temporary: None }
    }

    pub(super) fn create_request(&self, access: &Access) -> Request {
        FileUse::Opens(self.handle.id).with(Call::Op(access.stage(self.parent, &self.name)))
    }

    pub(super) fn on_created(&mut self, reply: Reply) -> Result<Attributes, Status> {
        let Reply::Op(OpReply::Entry { attributes, .. }) = reply else {
            return Err(Status::Malformed);
        };
        self.ino = attributes.ino;
        Ok(attributes)
    }

    fn temporary(&self) -> Option<Name> {
        self.temporary.as_ref()?.get().cloned()
    }

    pub(super) fn publish_request(&self, replaces: bool) -> Request {
        let (ino, parent, name) = (self.ino, self.parent, self.name.clone());
        let Some(from_name) = self.temporary() else {
            let publish = Op::Publish(Publish { ino, parent, name, replaces });
            return FileUse::Needs(self.handle.id, ino).with(Call::Op(publish));
        };
        let mode = if replaces { RenameMode::Replace } else { RenameMode::NoReplace };
        let (from_parent, to_parent, to_name) = (parent, parent, name);
        Request::new(Call::Op(Op::Rename { from_parent, from_name, to_parent, to_name, mode }))
    }

    /// Gives the file its name. All its writes must have completed.
    pub fn publish(&mut self, replaces: bool) -> Result<(), Status> {
        self.handle.run(self.publish_request(replaces))?;
        self.temporary = None;
        Ok(())
    }
}

impl Drop for Staged {
    /// A temporary name may exist even if the create failed: the cluster can still apply a call
    /// after Ctrl-C or a timeout. The unlink cannot overtake the create, because the leader applies
    /// changes to one name in arrival order.
    fn drop(&mut self) {
        let Some(name) = self.temporary() else { return };
        let call = Call::Op(Op::Unlink { parent: self.parent, name });
        let unlink = || self.handle.run(Request::new(call.clone()));
        let removed = match unlink() {
            // The Ctrl-C that aborted the put may have interrupted the unlink too.
            Err(Status::Interrupted) => unlink(),
            removed => removed,
        };
        // `RoleTooLow` means that this client has read-only access, so nothing was created.
        if let Err(status) = removed
            && !matches!(status, Status::NotFound | Status::RoleTooLow)
        {
            tracing::warn!(%status, "could not remove the temporary file of a failed put");
        }
    }
}

impl Client {
    /// Creates the empty file that is to appear at `path`. See [`Client::put_with_mode`].
    pub(super) fn stage(&self, path: &[u8], mode: u16) -> Result<(Staged, Attributes), Status> {
        if requires_directory(path) && !path_components(path)?.is_empty() {
            return Err(Status::IsDirectory);
        }
        let (parent, name) = self.parent_of(path)?;
        let (mut staged, access) = (Staged::new(self, parent.ino, name), Access::of_new_file(mode));
        let created = match staged.handle.run(staged.create_request(&access)) {
            Err(Status::NotSupported) => self.create_temporary(&mut staged, path, access)?,
            reply => staged.on_created(reply?)?,
        };
        Ok((staged, created))
    }

    fn create_temporary(
        &self,
        staged: &mut Staged,
        path: &[u8],
        new: Access,
    ) -> Result<Attributes, Status> {
        let old = retry_if_stale(|| {
            let old = self.resolve(path)?;
            Ok((old, self.acl_of(&old)?))
        });
        let access = Access::for_put(old, new)?;
        // The children of a fork would all continue a counter in the same way.
        let unique = entropy::draw().map(u64::from_ne_bytes).map_err(|_| Status::Internal)?;
        let name = temporary_name(&staged.name, unique);
        let create = Call::Op(access.create(staged.parent, &name));
        staged.temporary = Some(Uninherited::new(name));
        let mut created = staged.on_created(staged.handle.open(create)?)?;
        for change in access.remaining_ops(&created) {
            let Reply::Op(OpReply::Attributes(changed)) = self.call(Call::Op(change))? else {
                return Err(Status::Malformed);
            };
            created = changed;
        }
        Ok(created)
    }
}
