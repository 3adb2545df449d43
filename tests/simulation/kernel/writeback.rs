//! The kernel model's writeback of pages that were dirtied through a mapping (fs/fuse/file.c).

use std::ops::Range;

use dfs_mount::fs::requests::{Reply, Request, WriteKind};
use dfs_proto::types::InodeId;

use super::Kernel;
use super::state::{Fields, PAGE, Page, State};

impl State {
    /// `fuse_range_is_writeback`.
    pub fn is_writing_back(&self, ino: InodeId, pages: &Range<u64>) -> bool {
        self.inodes[&ino].writeback.pages.range(pages.clone()).next().is_some()
    }

    /// Copies a page for writeback if it is dirty.
    fn queue_writeback(&mut self, page: &Page) {
        if page.is_dirty.replace(false) {
            self.trace(format_args!("queues page {} of {} for writeback", page.index, page.ino));
            // `iomap_writeback_handle_eof`.
            let size = self.size(page.ino);
            if self.linux.zeroes_beyond_size() && size / PAGE == page.index {
                page.bytes.borrow_mut()[(size % PAGE) as usize..].fill(0);
                page.zeroed_at_size.update(|first| first.or(Some(size)));
            }
            let writeback = &mut self.inode(page.ino).writeback;
            assert!(writeback.pages.insert(page.index), "stores wait for the previous writeback");
            writeback.queued.insert(page.index, page.bytes.borrow().clone());
        }
    }

    /// `fuse_flush_writepages`: sends a request for each run of adjacent pages, cropped to the
    /// current size.
    fn send_writebacks(&mut self, ino: InodeId) {
        let size = self.size(ino);
        while !self.inode(ino).writeback.is_blocked {
            let writeback = &mut self.inode(ino).writeback;
            let Some((first, mut bytes)) = writeback.queued.pop_first() else { return };
            let mut pages = first..first + 1;
            while let Some(next) = writeback.queued.remove(&pages.end) {
                bytes.extend(next);
                pages.end += 1;
            }
            let offset = first * PAGE;
            bytes.truncate(size.saturating_sub(offset) as usize);
            if bytes.is_empty() {
                writeback.pages.retain(|index| !pages.contains(index));
                continue;
            }
            let handle = *writeback.handles.last().expect("a dirty page is mapped");
            let (bytes, kind) = (bytes.into(), WriteKind::Mapped);
            let request = Request::Write { ino, handle, offset, bytes, kind, sync: false };
            let complete = move |state: &mut State, reply| {
                let inode = state.inode(ino);
                inode.keep_only(Fields::Size);
                inode.writeback.pages.retain(|index| !pages.contains(index));
                if let Reply::Error(status) = reply {
                    inode.writeback.error = Some(status);
                }
            };
            self.send_background(handle, request, Box::new(complete));
        }
    }

    /// `fuse_release_nowrite`.
    pub fn unblock_writeback(&mut self, ino: InodeId) {
        self.inode(ino).writeback.is_blocked = false;
        self.send_writebacks(ino);
    }
}

impl Kernel {
    /// `fuse_wait_on_page_writeback`: waits for the daemon's replies.
    pub(super) async fn wait_for_writeback(&self, ino: InodeId, pages: Range<u64>) {
        self.wait_until(|state| !state.is_writing_back(ino, &pages)).await;
    }

    /// `folio_wait_writeback`, which does not wait for temporary pages.
    pub(super) async fn wait_for_writeback_flag(&self, ino: InodeId, pages: Range<u64>) {
        if !self.linux().has_temporary_pages() {
            self.wait_for_writeback(ino, pages).await;
        }
    }

    /// `filemap_write_and_wait_range`.
    pub(super) async fn write_back(&self, ino: InodeId, pages: Range<u64>) {
        for page in self.state(|state| state.pages(ino, pages.clone())) {
            if page.is_locked.get() {
                self.state(|state| state.send_writebacks(ino));
            }
            if page.is_dirty.get() && self.lock_page(&page).await {
                self.state(|state| state.queue_writeback(&page));
                page.unlock();
            }
        }
        self.state(|state| state.send_writebacks(ino));
        self.wait_for_writeback_flag(ino, pages).await;
    }

    /// `fuse_launder_folio`. The caller holds the page lock.
    pub(super) async fn launder(&self, page: &Page) {
        if page.is_dirty.get() {
            self.state(|state| state.queue_writeback(page));
            self.state(|state| state.send_writebacks(page.ino));
            self.wait_for_writeback(page.ino, page.indexes()).await;
            self.preempt().await;
        }
    }

    /// `fuse_set_nowrite`: holds back new writebacks, and waits for those that were sent. The
    /// caller holds the inode lock.
    pub(super) async fn block_writeback(&self, ino: InodeId) {
        self.state(|state| state.inode(ino).writeback.is_blocked = true);
        self.wait_until(|state| {
            let writeback = &state.inodes[&ino].writeback;
            writeback.pages.len() == writeback.queued.len()
        })
        .await;
    }

    /// `fuse_sync_writes`. The caller holds the inode lock.
    pub(super) async fn sync_writes(&self, ino: InodeId) {
        self.block_writeback(ino).await;
        self.preempt().await;
        self.state(|state| state.unblock_writeback(ino));
    }
}
