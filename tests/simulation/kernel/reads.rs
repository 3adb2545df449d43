//! The kernel model's cached and direct reads (mm/filemap.c and fs/fuse/file.c).

use std::ops::Range;
use std::rc::Rc;

use dfs_mount::fs::requests::{Reply, Request};
use dfs_proto::status::Status;
use dfs_proto::types::ByteRange;

use super::Kernel;
use super::connection::user;
use super::pages::pages_of;
use super::replies::data;
use super::state::{Fields, Mode, OpenFile, PAGE, Page, State};

/// Maximum number of pages in a read request.
const READ_PAGES_MAX: u64 = 32;
/// Maximum number of pages that read-ahead adds to those that a thread needs.
const EXTRA_PAGES_MAX: u64 = 3;

/// The result of a read.
#[derive(Default)]
pub struct Data {
    pub bytes: Vec<u8>,
    /// File ranges that were copied from the padding of a dropped page: the reader took the last
    /// page, the page was dropped, the size grew, and only then did the reader check the size. No
    /// FUSE server can prevent or observe that.
    pub padding: Vec<Range<u64>>,
}

/// The request that fills these adjacent pages.
fn paged_read(file: OpenFile, pages: &[Rc<Page>]) -> Request {
    let range = ByteRange { offset: pages[0].index * PAGE, length: pages.len() as u64 * PAGE };
    Request::Read { ino: file.ino, handle: file.handle, range, paged: true }
}

impl State {
    /// `fuse_readpages_end`: fills and unlocks the pages. They stay unfilled after an error.
    fn fill_pages(&mut self, pages: &[Rc<Page>], version: u64, reply: Reply) -> Result<(), Status> {
        let Page { ino, index, .. } = *pages[0];
        pages.iter().for_each(|page| page.unlock());
        // The access time is no longer valid.
        self.inode(ino).keep_only(Fields::Size);
        let bytes = data(reply)?;
        if bytes.len() < pages.len() * PAGE as usize {
            let end = index * PAGE + bytes.len() as u64;
            self.on_short_read(ino, end, version);
        }
        for page in pages {
            page.bytes.borrow_mut().fill(0);
            page.copy_from(index * PAGE, &bytes);
            page.is_up_to_date.set(true);
        }
        Ok(())
    }

    /// `filemap_get_read_batch`: adjacent pages, of which only the last may be unfilled.
    fn read_batch(&self, file: OpenFile, range: Range<u64>) -> Vec<Rc<Page>> {
        let mut batch = Vec::new();
        for page in range.map_while(|index| self.inodes[&file.ino].pages.get(&index)) {
            batch.push(page.clone());
            if !page.is_up_to_date.get() {
                break;
            }
        }
        batch
    }
}

impl Kernel {
    /// pread(2).
    pub async fn read(&self, file: OpenFile, range: Range<u64>) -> Result<Data, Status> {
        if file.direct {
            return self.read_direct(file, range).await;
        }
        self.revalidate(file.ino, Fields::Size).await?;
        self.read_cached(file, range).await
    }

    /// sendfile(2) from this file. Newer kernels do not revalidate the size for it.
    pub async fn send_file(&self, file: OpenFile, range: Range<u64>) -> Result<Data, Status> {
        match self.linux().splices_from_pages() && !file.direct {
            true => self.read_cached(file, range).await,
            false => self.read(file, range).await,
        }
    }

    /// `filemap_read`. It holds no lock between taking pages, checking the size and copying.
    async fn read_cached(&self, file: OpenFile, mut range: Range<u64>) -> Result<Data, Status> {
        let size = || self.state(|state| state.size(file.ino));
        let mut data = Data::default();
        self.preempt().await;
        while range.start < range.end.min(size()) {
            let batch = self.get_pages(file, pages_of(&range)).await?;
            self.trace(format_args!("takes {} pages from {}", batch.len(), batch[0].index));
            self.preempt().await;
            range.end = range.end.min(size());
            self.trace(format_args!("reads up to {}", range.end));
            data.padding.extend(batch.iter().filter_map(|page| {
                let padding = page.clamp(&(page.dropped_at_size.get()?..range.end));
                (!padding.is_empty()).then_some(padding)
            }));
            self.preempt().await;
            for page in batch {
                page.copy_to(&range, &mut data.bytes);
                range.start = (page.index + 1) * PAGE;
            }
        }
        Ok(data)
    }

    /// `filemap_get_pages`. Returns at least the first page of the range.
    pub(super) async fn get_pages(
        &self,
        file: OpenFile,
        range: Range<u64>,
    ) -> Result<Vec<Rc<Page>>, Status> {
        loop {
            self.read_ahead(file, range.clone()).await;
            self.state(|state| state.page(file.ino, range.start));
            let mut batch = self.state(|state| state.read_batch(file, range.clone()));
            let Some(last) = batch.pop_if(|page| !page.is_up_to_date.get()) else {
                return Ok(batch);
            };
            if last.is_locked.replace(true) {
                self.wait_for_page(&last).await;
            } else {
                // `fuse_do_readpage`. Unlike with read-ahead, this thread applies the reply.
                self.wait_for_writeback(file.ino, last.indexes()).await;
                let version = self.request_version().await;
                let pages = [last];
                let ((reply, _), _) = self.send_request(user(0), paged_read(file, &pages)).await;
                self.state(|state| state.fill_pages(&pages, version, reply))?;
                batch.extend(pages);
            }
            if !batch.is_empty() {
                return Ok(batch);
            }
        }
    }

    /// `fuse_readahead`: requests the missing pages at the start of the range, and maybe some more.
    async fn read_ahead(&self, file: OpenFile, range: Range<u64>) {
        let pages: Vec<Rc<Page>> = self.state(|state| {
            let end = (range.end + state.random.below(EXTRA_PAGES_MAX + 1))
                .min(range.start + READ_PAGES_MAX)
                .min(state.size(file.ino).div_ceil(PAGE));
            let is_cached = |index: &u64| state.inodes[&file.ino].pages.contains_key(index);
            let end = (range.start..end).find(is_cached).unwrap_or(end);
            (range.start..end).map(|index| state.page(file.ino, index)).collect()
        });
        let Some(last) = pages.last() else { return };
        pages.iter().for_each(|page| page.is_locked.set(true));
        self.wait_for_writeback(file.ino, range.start..last.index + 1).await;
        let version = self.request_version().await;
        let request = paged_read(file, &pages);
        // After an error, the thread that needs a page requests it again.
        let complete = move |state: &mut State, reply| _ = state.fill_pages(&pages, version, reply);
        self.state(|state| state.send_background(file.handle, request, Box::new(complete)));
    }

    /// `fuse_direct_io` for a read.
    async fn read_direct(&self, file: OpenFile, range: Range<u64>) -> Result<Data, Status> {
        let OpenFile { ino, handle, .. } = file;
        if self.linux().maps_direct_files() {
            self.write_back(ino, pages_of(&range)).await;
        }
        if self.state(|state| state.is_writing_back(ino, &pages_of(&range))) {
            let _lock = self.lock(ino, Mode::Exclusive).await;
            self.sync_writes(ino).await;
        }
        let mut bytes = Vec::new();
        for offset in range.clone().step_by((READ_PAGES_MAX * PAGE) as usize) {
            let length = (range.end - offset).min(READ_PAGES_MAX * PAGE);
            let range = ByteRange { offset, length };
            let request = Request::Read { ino, handle, range, paged: false };
            let part = data(self.reply_to(request).await?)?;
            bytes.extend_from_slice(&part);
            if (part.len() as u64) < length {
                break;
            }
        }
        self.state(|state| state.inode(ino).keep_only(Fields::Size));
        Ok(Data { bytes, ..Data::default() })
    }
}
