//! The kernel model's open(2), close(2), fsync(2) and file locks.

use dfs_mount::fs::requests::{OpenMode, Request};
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::SetLock;

use super::Kernel;
use super::connection::user;
use super::pages::ALL_PAGES;
use super::replies::{Opened, opened};
use super::state::{Fields, Mode, OpenFile};

impl Kernel {
    /// open(2) of an inode that was looked up.
    pub async fn open(&self, ino: InodeId, flags: i32) -> Result<OpenFile, Status> {
        self.revalidate(ino, Fields::Permissions).await?;
        let mode = OpenMode::from_flags(flags);
        let (reply, _) = self.send_request(user(0), Request::Open { ino, mode }).await;
        Ok(self.finish_open(ino, mode, opened(reply)?).await)
    }

    pub(super) async fn finish_open(
        &self,
        ino: InodeId,
        mode: OpenMode,
        reply: Opened,
    ) -> OpenFile {
        if !reply.keep {
            self.drop_pages(ino, ALL_PAGES).await;
        }
        OpenFile { handle: reply.handle, ino, mode, direct: reply.direct }
    }

    /// Leaves the file open after its process has ended, which keeps the inode from being evicted.
    pub fn leave_open(&self, file: OpenFile) {
        self.state(|state| state.open.push(file));
    }

    /// close(2) of a file's last descriptor.
    pub async fn close(&self, file: OpenFile) -> Result<(), Status> {
        let result = self.flush(file).await;
        self.release(file).await;
        result
    }

    /// `fuse_flush`, which is all that close(2) does while the file is mapped.
    pub async fn flush(&self, OpenFile { ino, handle, .. }: OpenFile) -> Result<(), Status> {
        self.write_back(ino, ALL_PAGES).await;
        if self.linux().has_temporary_pages() {
            let _lock = self.lock(ino, Mode::Exclusive).await;
            self.sync_writes(ino).await;
        }
        self.check_writeback(ino)?;
        self.reply_to(Request::Flush { ino, handle, key: self.lock_owner() }).await.map(drop)
    }

    /// The owner of the calling process's fcntl locks.
    pub fn lock_owner(&self) -> u64 {
        self.state(|state| state.thread.into())
    }

    /// Sends RELEASE once no read-ahead or writeback uses the file.
    pub async fn release(&self, OpenFile { ino, handle, .. }: OpenFile) {
        self.wait_until(|state| state.inodes[&ino].writeback.queued.is_empty()).await;
        self.state(|state| state.inode(ino).writeback.handles.remove(&handle));
        self.wait_until(|state| !state.connection.uses(handle)).await;
        self.send_request(user(0), Request::Release { handle }).await;
    }

    /// fsync(2) or msync(2).
    pub async fn sync(&self, OpenFile { ino, handle, .. }: OpenFile) -> Result<(), Status> {
        let _lock = self.lock(ino, Mode::Exclusive).await;
        self.write_back(ino, ALL_PAGES).await;
        self.sync_writes(ino).await;
        self.check_writeback(ino)?;
        self.reply_to(Request::Sync { ino, handle: Some(handle), directory: false }).await.map(drop)
    }

    /// `filemap_check_errors`.
    fn check_writeback(&self, ino: InodeId) -> Result<(), Status> {
        self.state(|state| state.inode(ino).writeback.error.take()).map_or(Ok(()), Err)
    }

    /// flock(2) or fcntl(2). Neither touches the kernel's caches.
    pub async fn set_lock(&self, file: OpenFile, lock: SetLock) -> Result<(), Status> {
        let request = Request::SetLock { ino: file.ino, handle: file.handle, lock };
        self.reply_to(request).await.map(drop)
    }
}
