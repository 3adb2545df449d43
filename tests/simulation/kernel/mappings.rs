//! The kernel model's shared mappings. An error from a load or store stands for SIGBUS.

use std::ops::Range;
use std::rc::Rc;

use dfs_proto::status::Status;

use super::Kernel;
use super::pages::{ALL_PAGES, pages_of};
use super::state::{OpenFile, PAGE, Page};

/// A shared mapping of a whole file. Its handle must not be released before it is unmapped.
#[derive(Clone, Copy, Debug)]
pub struct Mapping(OpenFile);

impl Kernel {
    /// mmap(2). Returns `None` for ENODEV.
    pub async fn map(&self, file: OpenFile) -> Option<Mapping> {
        assert!(file.mode.read && file.mode.write, "a writable mapping needs O_RDWR");
        if file.direct {
            if !self.linux().maps_direct_files() {
                return None;
            }
            self.drop_pages(file.ino, ALL_PAGES).await;
        }
        self.state(|state| state.inode(file.ino).writeback.handles.insert(file.handle));

        // `fuse_file_cached_io_open`.
        self.wait_until(|state| state.inodes[&file.ino].parallel_writes == 0).await;
        Some(Mapping(file))
    }

    /// munmap(2).
    pub async fn unmap(&self, Mapping(file): Mapping) {
        self.write_back(file.ino, ALL_PAGES).await;
    }

    pub async fn load(&self, mapping: Mapping, range: Range<u64>) -> Result<Vec<u8>, Status> {
        let mut bytes = Vec::new();
        for index in pages_of(&range) {
            let page = self.fault(mapping, index).await?;
            page.copy_to(&range, &mut bytes);
            page.unlock();
        }
        Ok(bytes)
    }

    pub async fn store(&self, mapping: Mapping, offset: u64, bytes: &[u8]) -> Result<(), Status> {
        for index in pages_of(&(offset..offset + bytes.len() as u64)) {
            self.change_page(mapping, index, |page| page.copy_from(offset, bytes)).await?;
        }
        Ok(())
    }

    /// Makes any number of loads and stores in one page.
    pub async fn change_page(
        &self,
        mapping: Mapping,
        index: u64,
        change: impl FnOnce(&Page),
    ) -> Result<(), Status> {
        let page = self.fault(mapping, index).await?;
        // `fuse_page_mkwrite`.
        self.wait_for_writeback(page.ino, page.indexes()).await;
        self.trace(format_args!("stores into page {index} of {}", page.ino));
        change(&page);
        page.is_dirty.set(true);
        page.unlock();

        // The daemon cannot know of a page that a write is adding. Whatever it writes back before
        // that request arrives is complete before the write returns.
        if !page.is_being_added.get() {
            self.state(|state| state.stores.push(page));
        }
        Ok(())
    }

    /// `filemap_fault`, which never revalidates the size. Returns the page locked.
    async fn fault(&self, Mapping(file): Mapping, index: u64) -> Result<Rc<Page>, Status> {
        let is_in_file = || index * PAGE < self.state(|state| state.size(file.ino));
        while is_in_file() {
            let page = self.get_pages(file, index..index + 1).await?.remove(0);
            self.preempt().await;
            if is_in_file() && self.lock_page(&page).await {
                return Ok(page);
            }
        }
        Err(Status::InvalidArgument)
    }
}
