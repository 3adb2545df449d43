//! The kernel model's cached and direct writes (fs/fuse/file.c).

use std::rc::Rc;

use bytes::Bytes;
use dfs_mount::fs::requests::{Reply, Request, WriteKind};
use dfs_proto::posix::xattr::CAPABILITY;
use dfs_proto::status::Status;
use dfs_proto::types::ByteRange;
use dfs_proto::wire::namespace::{AllocateMode, WriteAt};

use super::Kernel;
use super::pages::{ALL_PAGES, pages_of};
use super::races::Race;
use super::state::{Mode, OpenFile, PAGE, Page};

/// The arguments of a write, at the offset that the kernel chose.
struct Write {
    file: OpenFile,
    kind: WriteKind,
    offset: u64,
    bytes: Bytes,
}

impl Write {
    fn range(&self) -> std::ops::Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }
}

impl Kernel {
    /// pwrite(2), or write(2) with `O_APPEND`.
    pub async fn write(&self, file: OpenFile, at: WriteAt, bytes: Bytes) -> Result<(), Status> {
        if let WriteAt::Offset(offset) = at {
            let write = Write { file, kind: WriteKind::At, offset, bytes: bytes.clone() };
            if let Some(result) = self.try_parallel_write(write).await {
                return result;
            }
        }

        let _lock = self.lock(file.ino, Mode::Exclusive).await;
        let (offset, kind) = match at {
            WriteAt::Offset(offset) => (offset, WriteKind::At),
            WriteAt::End => (self.state(|state| state.size(file.ino)), WriteKind::Append),
        };
        let write = Write { file, kind, offset, bytes };
        if file.direct { self.write_direct(write).await } else { self.write_cached(write).await }
    }

    /// fallocate(2) without flags.
    pub async fn allocate(&self, file: OpenFile, range: ByteRange) -> Result<(), Status> {
        let OpenFile { ino, handle, .. } = file;
        let _lock = self.lock(ino, Mode::Exclusive).await;
        self.state(|state| state.inode(ino).is_size_unstable = true);
        let mode = AllocateMode::Reserve { keep_size: false };
        let result = self.reply_to(Request::Allocate { ino, handle, range, mode }).await;
        if result.is_ok() {
            self.zero_gap(ino, self.state(|state| state.size(ino))..range.end()).await;
            self.state(|state| state.on_written(ino, range.end()));
        }
        self.state(|state| state.inode(ino).is_size_unstable = false);
        result.map(drop)
    }

    /// copy_file_range(2) between the beginnings of two files.
    pub async fn copy(&self, from: OpenFile, to: OpenFile, length: u64) -> Result<(), Status> {
        let mut lock = None;
        for ino in [from.ino, to.ino] {
            drop(lock);
            lock = Some(self.lock(ino, Mode::Exclusive).await);
            self.write_back(ino, ALL_PAGES).await;
            self.sync_writes(ino).await;
        }
        let (ino, from, to) = (to.ino, (from.ino, from.handle), (to.ino, to.handle));
        let request = Request::Copy { from, from_offset: 0, to, to_offset: 0, length };
        assert_eq!(self.reply_to(request).await?, Reply::Written(length as u32), "short copy");
        self.drop_pages(ino, pages_of(&(0..length))).await;
        self.state(|state| state.on_written(ino, length));
        Ok(())
    }

    /// `fuse_dio_lock`. Returns `None` if the write needs the exclusive lock.
    async fn try_parallel_write(&self, write: Write) -> Option<Result<(), Status>> {
        let (ino, end) = (write.file.ino, write.range().end);
        let may_share = || {
            self.state(|state| {
                let is_mapped = !state.inodes[&ino].writeback.handles.is_empty();
                state.has_parallel_writes && !is_mapped && end <= state.size(ino)
            })
        };
        if !may_share() {
            return None;
        }

        let _lock = self.lock(ino, Mode::Shared).await;
        if !may_share() {
            return None;
        }

        self.state(|state| state.inode(ino).parallel_writes += 1);
        let result = self.write_direct(write).await;
        self.state(|state| state.inode(ino).parallel_writes -= 1);
        Some(result)
    }

    /// `fuse_direct_write_iter`.
    async fn write_direct(&self, write: Write) -> Result<(), Status> {
        let (ino, range) = (write.file.ino, write.range());
        if self.linux().maps_direct_files() {
            self.write_back(ino, pages_of(&range)).await;
        }
        if self.state(|state| state.is_writing_back(ino, &pages_of(&range))) {
            self.sync_writes(ino).await;
        }
        if self.linux().maps_direct_files() {
            self.drop_pages(ino, pages_of(&range)).await;
        }
        self.preempt().await;
        let result = self.send_write(write).await;
        if result.is_ok() && self.linux().drops_pages_after_direct_write() {
            self.drop_pages(ino, pages_of(&range)).await;
        }
        self.state(|state| state.on_written(ino, result.map_or(0, |()| range.end)));
        result
    }

    /// `fuse_perform_write`.
    async fn write_cached(&self, write: Write) -> Result<(), Status> {
        let (ino, mut rest) = (write.file.ino, write.range());
        if self.state(|state| state.asks_for_capabilities) {
            _ = self.reply_to(Request::Xattr { ino, name: CAPABILITY.to_vec() }).await;
        }
        self.zero_gap(ino, self.state(|state| state.size(ino))..rest.start).await;
        self.state(|state| {
            let inode = state.inode(ino);
            inode.is_size_unstable = inode.attributes.size < rest.end;
            inode.has_cached_write = true;
        });
        let mut result = Ok(());
        while result.is_ok() && !rest.is_empty() {
            result = self.write_pages(&write, rest.start).await.map(|end| rest.start = end);
        }
        self.preempt().await;
        self.state(|state| {
            state.on_written(ino, if rest.start > write.offset { rest.start } else { 0 });
            let inode = state.inode(ino);
            (inode.is_size_unstable, inode.has_cached_write) = (false, false);
            inode.failed_writes += u64::from(result.is_err());
        });
        result
    }

    /// `fuse_fill_write_pages` and `fuse_send_write_pages`: copies the data from `offset` on into
    /// the cache, where readers see it at once, and sends one request. Returns where that ended.
    async fn write_pages(&self, write: &Write, offset: u64) -> Result<u64, Status> {
        let (ino, range) = (write.file.ino, offset..write.range().end);
        let is_covered = |page: &Page| page.clamp(&range).count() as u64 == PAGE;
        let (mut pages, mut locked): (Vec<Rc<Page>>, Vec<Rc<Page>>) = Default::default();
        for index in pages_of(&range) {
            let page = self.grab_page(ino, index).await;
            self.trace(format_args!("writes into page {index} of {ino}"));
            page.copy_from(write.offset, &write.bytes);
            page.zeroed_at_size.set(None);
            page.is_being_added.set(!page.is_up_to_date.get());
            pages.push(page.clone());
            if self.linux().locks_written_pages() {
                locked.push(page);
            } else if is_covered(&page) || page.is_up_to_date.get() {
                page.is_up_to_date.set(true);
                page.unlock();
            } else {
                locked.push(page);
                break;
            }
        }
        self.wait_for_writeback(ino, offset / PAGE..offset / PAGE + pages.len() as u64).await;
        self.preempt().await;
        // The daemon gets what the pages contain by now.
        let mut bytes = Vec::new();
        for page in &pages {
            let part = page.clamp(&range);
            page.copy_to(&range, &mut bytes);
            self.state(|state| {
                let cached = state.inodes[&ino].pages.get(&page.index);
                if cached.is_some_and(|new| !Rc::ptr_eq(page, new)) {
                    state.record_race(Race::RereadPage, ino, part.clone());
                }
                if let Some(size) = page.zeroed_at_size.get().filter(|size| *size < part.end) {
                    state.record_race(Race::ZeroedWrite, ino, part.start.max(size)..part.end);
                }
            });
        }
        let end = offset + bytes.len() as u64;
        let result = self.send_write(Write { offset, bytes: bytes.into(), ..*write }).await;
        for page in pages.iter().filter(|page| result.is_err() || is_covered(page)) {
            page.is_up_to_date.set(result.is_ok());
        }
        pages.iter().for_each(|page| page.is_being_added.set(false));
        locked.iter().for_each(|page| page.unlock());
        result.map(|()| end)
    }

    async fn send_write(&self, Write { file, kind, offset, bytes }: Write) -> Result<(), Status> {
        let OpenFile { ino, handle, .. } = file;
        let complete = Reply::Written(bytes.len() as u32);
        let request = Request::Write { ino, handle, offset, bytes, kind, sync: false };
        assert_eq!(self.reply_to(request).await?, complete, "short write");
        Ok(())
    }
}
