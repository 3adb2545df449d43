//! The kernel model's directory descriptors.

use dfs_mount::fs::requests::{Handle, Request};
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use super::Kernel;
use super::connection::user;
use super::replies::opened;

#[derive(Clone, Copy)]
pub struct OpenDirectory {
    ino: InodeId,
    handle: Handle,
}

impl Kernel {
    pub async fn open_directory(&self, ino: InodeId) -> Result<OpenDirectory, Status> {
        let (reply, _) = self.send_request(user(0), Request::OpenDirectory { ino }).await;
        Ok(OpenDirectory { ino, handle: opened(reply)?.handle })
    }

    pub async fn close_directory(&self, OpenDirectory { handle, .. }: OpenDirectory) {
        self.send_request(user(0), Request::ReleaseDirectory { handle }).await;
    }

    /// fsync(2) followed by close(2).
    pub async fn sync_and_close(&self, directory: OpenDirectory) -> Result<(), Status> {
        let OpenDirectory { ino, handle } = directory;
        let synced =
            self.reply_to(Request::Sync { ino, handle: Some(handle), directory: true }).await;
        self.close_directory(directory).await;
        synced.map(drop)
    }

    /// Evicts an unused inode and its dentries, as under memory pressure.
    pub fn reclaim(&self, ino: InodeId) {
        self.state(|state| state.evict(ino));
    }
}
