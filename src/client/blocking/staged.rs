//! Atomic writes: a file is filled while it has no name, and then published. The cluster frees it
//! if it is closed before that, or if its session ends.

use std::sync::Arc;

use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::library::Publish;
use dfs_proto::wire::namespace::{Op, OpReply};

use super::Client;
use super::access::Access;
use super::connection::FileHandle;
use super::lookup::{path_components, requires_directory};
use super::machine::{FileUse, Request};
use crate::interface::{Call, Reply};

/// A file that has not been published yet. Dropping it discards the file.
pub struct Staged {
    pub(super) handle: Arc<FileHandle>,
    parent: InodeId,
    name: Name,
    /// Known once the file is created.
    pub(super) ino: InodeId,
}

impl Staged {
    pub(super) fn new(client: &Client, parent: InodeId, name: Name) -> Staged {
        let handle = client.connection.new_handle().into();
        Staged { handle, parent, name, ino: InodeId(0) }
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

    pub(super) fn publish_request(&self, replaces: bool) -> Request {
        let (ino, parent, name) = (self.ino, self.parent, self.name.clone());
        let publish = Op::Publish(Publish { ino, parent, name, replaces });
        FileUse::Needs(self.handle.id, ino).with(Call::Op(publish))
    }

    /// Gives the file its name. All its writes must have completed.
    pub fn publish(&mut self, replaces: bool) -> Result<(), Status> {
        self.handle.run(self.publish_request(replaces)).map(drop)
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
        let reply = staged.handle.run(staged.create_request(&access))?;
        let created = staged.on_created(reply)?;
        Ok((staged, created))
    }
}
