//! Keeps a *twin* of each cached page of a mappable file: the page as the kernel last read or wrote
//! it. A writeback is compared with the twin, and only the bytes that differ are written.
//! Distributed shared memory systems call this twinning and diffing.
//!
//! The kernel writes back whole pages, including bytes that the application never touched. If those
//! bytes have changed in the file since the page was read, the writeback would overwrite them with
//! old data. That can happen in two cases:
//!
//! - This mount has no write delegation for the file, so applications on other mounts may lock and
//!   modify different bytes of the same page (false sharing).
//! - One local process maps the file while another writes it with direct I/O, which this mount uses
//!   for `O_WRONLY`, `O_APPEND` and `O_DIRECT`. The affected pages are dropped before and after
//!   a direct write, but in between a page fault can reread the old data.
//!
//! Pages need no twins while neither can happen; see [`super::pages`].
//!
//! Storing small integers changes only some bytes of each, which leaves hundreds of runs per page.
//! Such pages go to the client together with their twins, and it merges the changes into the file
//! in one write; see `Diff::writes`.
//!
//! # Bytes beyond the kernel's size
//!
//! A page fault reads a whole page, even if the file has outgrown the kernel's size. Linux takes
//! the excess for padding, and may zero it without telling the mount: when it writes the page back,
//! and when a write, truncation or `fallocate` raises the size. Applications cannot store there
//! until the size has risen. So there is one rule: a byte that has been beyond the kernel's size is
//! not written back as zero. A page that has data in such bytes is stale, so it is dropped before a
//! lock or the new size lets an application use them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::sparse_maps::remove_member;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{AllocateMode, SetAttributes};

use super::diff::Diff;
use super::page_request::PageChange;
use super::twin_table::{PAGE_BYTES, PageKey, TwinTable};
use crate::fs::requests::{Handle, OpenMode, Reply, Request, WriteKind};

/// The file and open flags of a handle that is open for writing.
#[derive(Debug)]
struct WritableFile {
    ino: InodeId,
    mode: OpenMode,
    /// Whether one of its descriptors has been closed.
    is_flushed: bool,
    /// Whether a write through it has bypassed the page cache.
    has_written_directly: bool,
}

/// Twins that can be discarded once the kernel has dropped their pages.
#[derive(Debug)]
pub(crate) struct Eviction {
    pub ino: InodeId,
    pub bytes: Range<u64>,
    /// Later twins may belong to pages that the kernel has read again.
    last_sequence: u64,
}

/// The twins, and the open files that may need them.
#[derive(Debug, Default)]
pub(crate) struct Twins {
    /// The handles that are open for writing.
    writable: BTreeMap<Handle, WritableFile>,
    /// The same handles, by inode.
    files: BTreeMap<InodeId, BTreeSet<Handle>>,
    /// Mappable files that may have cached pages without a twin.
    incomplete: BTreeSet<InodeId>,
    /// Files that are no longer mappable, but whose pages all still have their twins.
    closed: BTreeSet<InodeId>,
    /// Mappable files whose pages have been used since [`Self::on_clean`].
    used: BTreeSet<InodeId>,
    /// Mappable files that have had no pages before this offset since a punch or truncation.
    emptied: BTreeMap<InodeId, u64>,
    /// The pages for [`Self::take_zeroed`].
    zeroed: BTreeSet<(InodeId, u64)>,
    table: TwinTable,
}

impl Twins {
    /// Whether the file is open for writing.
    pub(crate) fn is_writable(&self, ino: InodeId) -> bool {
        self.files.contains_key(&ino)
    }

    /// Whether the file is open for both reading and writing, as a writable shared mapping
    /// requires.
    pub(crate) fn is_mappable(&self, ino: InodeId) -> bool {
        self.files
            .get(&ino)
            .is_some_and(|handles| handles.iter().any(|handle| self.writable[handle].mode.read))
    }

    /// Whether the file may have a writable mapping whose descriptor is closed.
    pub(crate) fn may_outlive_descriptor(&self, ino: InodeId) -> bool {
        let mut handles = self.files.get(&ino).into_iter().flatten().map(|it| &self.writable[it]);
        handles.any(|handle| handle.mode.read && handle.is_flushed)
    }

    /// The files that are open for both reading and writing.
    pub(crate) fn mappable_files(&self) -> impl Iterator<Item = InodeId> {
        self.writable.values().filter(|file| file.mode.read).map(|file| file.ino)
    }

    pub(crate) fn is_open_for_writing(&self, handle: Handle) -> bool {
        self.writable.contains_key(&handle)
    }

    /// The mode of a handle that is open for writing.
    pub(crate) fn mode(&self, handle: Handle) -> Option<OpenMode> {
        self.writable.get(&handle).map(|file| file.mode)
    }

    /// Whether the file may have cached pages without twins.
    pub(crate) fn lacks_twins(&self, ino: InodeId) -> bool {
        self.incomplete.contains(&ino)
    }

    /// Whether the file's pages may have twins.
    pub(super) fn tracks(&self, ino: InodeId) -> bool {
        self.is_mappable(ino) || self.closed.contains(&ino)
    }

    /// Discards the file's twins if it is closed.
    pub(super) fn forget(&mut self, ino: InodeId) {
        if self.closed.remove(&ino) {
            self.discard_twins(ino, 0..u64::MAX);
        }
    }

    pub(super) fn forget_closed(&mut self) {
        self.closed.clone().into_iter().for_each(|ino| self.forget(ino));
    }

    pub(super) fn table(&self) -> &TwinTable {
        &self.table
    }

    pub(crate) fn has_twin(&self, ino: InodeId, offset: u64) -> bool {
        self.table.get((ino, offset / PAGE_BYTES as u64)).is_some()
    }

    /// Takes over a handle from the previous process, which may have seen its descriptor closed.
    pub(super) fn inherit_handle(&mut self, handle: Handle, ino: InodeId, mode: OpenMode) {
        self.open(handle, Some(ino), mode);
        self.writable.entry(handle).and_modify(|file| file.is_flushed = true);
    }

    /// Takes over the twins of all pages of the open files from the previous process.
    pub(crate) fn inherit(&mut self, encoded: &[u8]) {
        let files = BTreeSet::from_iter(self.mappable_files());
        if self.table.load(encoded, |ino| files.contains(&ino)) {
            self.incomplete.clear();
        }
    }

    /// If the twins exceed `budget`, chooses the oldest quarter for eviction.
    pub(crate) fn evict(&mut self, budget: usize) -> Vec<Eviction> {
        if self.table.kept_memory() <= budget {
            return Vec::new();
        }

        let mut evictions = BTreeMap::new();
        let last_sequence = self.table.last_sequence();
        while self.table.kept_memory() > budget / 4 * 3
            && let Some((ino, page)) = self.table.choose_oldest()
        {
            let bytes = page * PAGE_BYTES as u64..(page + 1) * PAGE_BYTES as u64;
            let new = Eviction { ino, bytes: bytes.clone(), last_sequence };
            let eviction = evictions.entry(ino).or_insert(new);
            eviction.bytes = hull(&eviction.bytes, &bytes);
        }
        evictions.into_values().collect()
    }

    /// Called when the kernel has dropped the pages, and their writebacks have arrived.
    pub(crate) fn on_evicted(&mut self, Eviction { ino, bytes, last_sequence }: Eviction) {
        let old = self.table.range(ino, bytes).filter(|(_, it)| it.sequence <= last_sequence);
        for key in Vec::from_iter(old.map(|(key, _)| *key)) {
            self.table.remove(key);
        }
    }

    /// Called for a write that bypasses the page cache. The file's new pages get twins from now on,
    /// and the write waits until the kernel has dropped those without; see `ordering.rs`.
    pub(crate) fn on_direct_write(&mut self, handle: Handle) {
        self.writable.entry(handle).and_modify(|file| file.has_written_directly = true);
    }

    /// Called when none of the pages without twins can be stored into any more.
    pub(crate) fn on_write_back(&mut self, ino: InodeId) {
        self.incomplete.remove(&ino);
    }

    /// The files open for writing that may have dirty pages.
    pub(crate) fn used_files(&self) -> Vec<InodeId> {
        self.used.iter().copied().collect()
    }

    /// Omits the file from [`Self::used_files`] until the kernel reads or writes its pages again.
    pub(crate) fn on_clean(&mut self, ino: InodeId) {
        self.used.remove(&ino);
    }

    /// Whether the first `size` bytes may have stores, if the kernel has ever had their pages.
    pub(crate) fn may_have_stores(&self, ino: InodeId, size: u64) -> bool {
        self.is_mappable(ino) && self.emptied.get(&ino).is_none_or(|end| size > *end)
    }

    /// Returns a page whose data the kernel may have replaced with zeros. It must be dropped.
    pub(crate) fn take_zeroed(&mut self) -> Option<(InodeId, Range<u64>)> {
        let (ino, page) = self.zeroed.pop_first()?;
        Some((ino, page * PAGE_BYTES as u64..(page + 1) * PAGE_BYTES as u64))
    }

    /// Observes a kernel request. `has_write_delegation` returns whether the session holds a write
    /// delegation for a file. Pass the result to [`Self::on_reply`].
    pub(crate) fn on_request(
        &mut self,
        request: &Request,
        has_write_delegation: impl Fn(InodeId) -> bool,
    ) -> Option<PageChange> {
        request.accessed_files().for_each(|ino| self.forget(ino));
        if let Request::Read { ino, paged: true, .. } | Request::Write { ino, .. } = request {
            self.emptied.remove(ino);
        }
        Some(match request {
            Request::Open { ino, mode } if mode.write => PageChange::Opened(Some(*ino), *mode),
            Request::Create { mode, .. } if mode.write => PageChange::Opened(None, *mode),
            Request::Flush { handle, .. } => {
                self.writable.get_mut(handle)?.is_flushed = true;
                return None;
            }
            Request::Release { handle } => {
                self.close(*handle);
                return None;
            }
            Request::Read { ino, range, paged: true, .. } if self.is_mappable(*ino) => {
                self.used.insert(*ino);
                // The kernel is rereading these pages, so their twins are obsolete.
                self.discard_twins(*ino, range.offset..range.end());
                if !self.needs_twins(*ino, has_write_delegation) {
                    self.incomplete.insert(*ino);
                    return None;
                }
                PageChange::Read(*ino, *range)
            }
            Request::Write { ino, offset, bytes, kind, .. } if self.is_mappable(*ino) => {
                let is_call = *kind != WriteKind::Mapped;
                if is_call {
                    self.used.insert(*ino);
                }
                // If write(2) covers a whole page, the kernel caches that page without sending a
                // READ, so the twin has to come from the written data.
                let mut cached = is_call && bytes.len() >= PAGE_BYTES;
                if cached && !self.needs_twins(*ino, has_write_delegation) {
                    self.incomplete.insert(*ino);
                    cached = false;
                }
                if cached {
                    self.add_written_pages(*ino, *offset, bytes);
                } else if !self.has_twins(*ino) {
                    return None;
                }
                if *kind == WriteKind::Mapped {
                    // Only the size can end a writeback inside a page.
                    let end = offset + bytes.len() as u64;
                    self.mark_beyond_size(*ino, end..end.next_multiple_of(PAGE_BYTES as u64));
                }
                // Not at the reply: until then, a writeback can zero the bytes of a write again.
                for (key, start, part) in split_into_pages(*ino, *offset, bytes) {
                    self.table.change(key, |twin| {
                        let marks = twin.beyond_size.iter_mut().enumerate().skip(start);
                        for ((index, is_beyond), new) in marks.zip(&bytes[part]) {
                            let is_same = twin.bytes.get(index).unwrap_or(&0) == new;
                            *is_beyond &= *kind == WriteKind::Mapped && (is_same || *new == 0);
                        }
                    });
                }
                PageChange::Written { ino: *ino, offset: *offset, bytes: bytes.clone(), cached }
            }
            Request::Allocate { ino, range, mode, .. }
                if self.is_mappable(*ino) && !matches!(mode, AllocateMode::Reserve { .. }) =>
            {
                PageChange::Zeroed(*ino, range.offset..range.end())
            }
            Request::SetAttributes { ino, set: SetAttributes { size: Some(size), .. } }
            | Request::Truncate { ino, set: SetAttributes { size: Some(size), .. }, .. }
                if self.is_mappable(*ino) =>
            {
                PageChange::Zeroed(*ino, *size..u64::MAX)
            }
            _ => return None,
        })
    }

    /// Applications can store into these pages before the write has its reply.
    fn add_written_pages(&mut self, ino: InodeId, offset: u64, bytes: &Bytes) {
        let pages = split_into_pages(ino, offset, bytes);
        for (key, _, part) in pages.filter(|(.., part)| part.len() == PAGE_BYTES) {
            match self.table.get(key) {
                // The write may have replaced a page that an eviction has dropped.
                Some(_) => self.table.renew(key),
                None => self.table.insert(key, &bytes[part]),
            }
        }
    }

    /// The twins in the range, one after another.
    pub(crate) fn contents(&self, ino: InodeId, bytes: Range<u64>) -> Vec<u8> {
        let twins = self.table.range(ino, bytes);
        Vec::from_iter(twins.map(|(_, twin)| &twin.bytes[..])).concat()
    }

    /// Records that the kernel's size is `bytes.start`, for the pages up to `bytes.end`.
    pub(crate) fn mark_beyond_size(&mut self, ino: InodeId, bytes: Range<u64>) {
        if bytes.is_empty() {
            return;
        }

        for key in self.table.keys(ino, bytes.clone()) {
            self.table.change(key, |twin| {
                let start = bytes.start.saturating_sub(key.1 * PAGE_BYTES as u64) as usize;
                twin.beyond_size.resize(PAGE_BYTES, false);
                twin.beyond_size[start..].fill(true);
                self.zeroed.extend(twin.may_be_zeroed().then_some(key));
            });
        }
    }

    /// Applies `change` if the request succeeded.
    pub(crate) fn on_reply(&mut self, change: Option<PageChange>, reply: &Reply) {
        match (change, reply) {
            (Some(PageChange::Opened(ino, mode)), Reply::Opened(handle)) => {
                self.open(*handle, ino, mode)
            }
            (Some(PageChange::Opened(_, mode)), Reply::Created(handle, attributes)) => {
                self.open(*handle, Some(attributes.ino), mode)
            }
            (Some(PageChange::Read(ino, range)), Reply::Bytes(bytes)) if self.is_mappable(ino) => {
                let pages = range.length.div_ceil(PAGE_BYTES as u64) as usize;
                for page in 0..pages {
                    let from = (page * PAGE_BYTES).min(bytes.len());
                    let to = (from + PAGE_BYTES).min(bytes.len());
                    let page_index = range.offset / PAGE_BYTES as u64 + page as u64;
                    self.table.insert((ino, page_index), &bytes[from..to]);
                }
            }
            (Some(PageChange::Read(ino, _)), _) => self.forget(ino),
            (Some(PageChange::Zeroed(ino, range)), Reply::Done | Reply::Attributes(_)) => {
                if range.start == 0 && self.is_mappable(ino) {
                    self.emptied.insert(ino, range.end - range.end % PAGE_BYTES as u64);
                }
                self.zero(ino, range)
            }
            (Some(PageChange::Written { ino, offset, bytes, .. }), Reply::Written(_)) => {
                for (key, offset_in_page, part) in split_into_pages(ino, offset, &bytes) {
                    self.table.change(key, |twin| {
                        let (new, end) = (&bytes[part.clone()], offset_in_page + part.len());
                        if twin.bytes.get(offset_in_page..end) != Some(new) {
                            let copy = twin.bytes.to_mut();
                            copy.resize(copy.len().max(end), 0);
                            copy[offset_in_page..end].copy_from_slice(new);
                        }
                        self.zeroed.extend(twin.may_be_zeroed().then_some(key));
                    });
                }
            }
            _ => {}
        }
    }

    /// Compares written-back data with the twins; see [`Diff::changed_pages`].
    pub(crate) fn changed_pages(&self, ino: InodeId, offset: u64, bytes: &Bytes) -> Vec<Diff> {
        Diff::plain((offset, bytes.clone())).changed_pages(|offset, new| {
            let twin = self.table.get((ino, offset / PAGE_BYTES as u64))?;
            Some(twin.to_compare(offset as usize % PAGE_BYTES, new))
        })
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        self.table.check_invariants(|ino| self.tracks(ino));
        assert_eq!(self.writable.len(), self.files.values().map(BTreeSet::len).sum::<usize>());
        assert!(self.incomplete.iter().all(|ino| self.is_mappable(*ino)));
    }

    fn has_twins(&self, ino: InodeId) -> bool {
        self.table.range(ino, 0..u64::MAX).next().is_some()
    }

    /// Whether the file can change underneath the page cache, through another mount or local direct
    /// I/O.
    fn needs_twins(&self, ino: InodeId, has_write_delegation: impl Fn(InodeId) -> bool) -> bool {
        !has_write_delegation(ino) || self.has_mapping_and_direct_writer(ino)
    }

    /// Whether the file may be mapped writable while another handle writes to it directly.
    fn has_mapping_and_direct_writer(&self, ino: InodeId) -> bool {
        self.is_mappable(ino)
            && self.files[&ino].iter().any(|handle| self.writable[handle].has_written_directly)
    }

    pub(crate) fn open(&mut self, handle: Handle, ino: Option<InodeId>, mode: OpenMode) {
        let Some(ino) = ino else { return };
        if mode.read && !self.is_mappable(ino) && !self.closed.remove(&ino) {
            self.incomplete.insert(ino);
        }
        if mode.read {
            self.used.insert(ino);
        }

        let file = WritableFile { ino, mode, is_flushed: false, has_written_directly: false };
        self.writable.insert(handle, file);
        self.files.entry(ino).or_default().insert(handle);
    }

    /// Removes a released handle. The kernel releases one only after all its mappings are gone.
    fn close(&mut self, handle: Handle) {
        let Some(WritableFile { ino, mode, .. }) = self.writable.remove(&handle) else { return };
        remove_member(&mut self.files, &ino, &handle);

        if mode.read && !self.is_mappable(ino) {
            self.used.remove(&ino);
            self.emptied.remove(&ino);
            self.closed.insert(ino);
            if self.incomplete.remove(&ino) || !self.has_twins(ino) {
                self.forget(ino);
            }
        }
    }

    fn zero(&mut self, ino: InodeId, range: Range<u64>) {
        for key in self.table.keys(ino, range.clone()) {
            self.table.change(key, |twin| {
                let (start, length) = (key.1 * PAGE_BYTES as u64, twin.bytes.len() as u64);
                let clamp = |offset: u64| offset.saturating_sub(start).min(length) as usize;
                if let Cow::Owned(bytes) = &mut twin.bytes {
                    bytes[clamp(range.start)..clamp(range.end)].fill(0);
                }
            });
        }
    }

    fn discard_twins(&mut self, ino: InodeId, bytes: Range<u64>) {
        for key in self.table.keys(ino, bytes) {
            self.table.remove(key);
        }
    }
}

fn hull(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.min(b.start)..a.end.max(b.end)
}

/// Splits data at page boundaries. Yields the page key, the offset within the page, and the
/// corresponding range of `bytes`.
fn split_into_pages(
    ino: InodeId,
    offset: u64,
    bytes: &Bytes,
) -> impl Iterator<Item = (PageKey, usize, Range<usize>)> + use<> {
    let pages = Diff::plain((offset, bytes.clone())).pages();
    pages.map(move |(at, part)| ((ino, at / PAGE_BYTES as u64), at as usize % PAGE_BYTES, part))
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ByteRange;

    use super::*;

    const INO: InodeId = InodeId(5);
    const HANDLE: Handle = Handle(1);

    fn opened() -> Twins {
        let mut twins = Twins::default();
        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        let change = twins.on_request(&Request::Open { ino: INO, mode }, |_| false);
        twins.on_reply(change, &Reply::Opened(HANDLE));
        assert!(twins.is_writable(INO));
        twins
    }

    fn read(
        twins: &mut Twins,
        offset: u64,
        length: u64,
        bytes: Vec<u8>,
        has_write_delegation: bool,
    ) {
        let range = ByteRange { offset, length };
        let request = Request::Read { ino: INO, handle: HANDLE, range, paged: true };
        let change = twins.on_request(&request, |_| has_write_delegation);
        twins.on_reply(change, &Reply::Bytes(bytes.into()));
        twins.check_invariants();
    }

    fn changed(twins: &mut Twins, offset: u64, bytes: Vec<u8>) -> Vec<(u64, Vec<u8>)> {
        let bytes = Bytes::from(bytes);
        let pages = twins.changed_pages(INO, offset, &bytes);
        let parts: Vec<_> =
            pages.iter().flat_map(Diff::runs).map(|run| (run.offset, run.bytes)).collect();
        let request = Request::Write {
            ino: INO,
            handle: HANDLE,
            offset,
            bytes,
            kind: WriteKind::Mapped,
            sync: false,
        };
        let change = twins.on_request(&request, |_| false);
        twins.on_reply(change, &Reply::Written(1));
        twins.check_invariants();
        parts.into_iter().map(|(offset, bytes)| (offset, bytes.to_vec())).collect()
    }

    #[test]
    fn only_changed_bytes_are_written() {
        let mut twins = opened();
        // The file ends inside the second page.
        read(&mut twins, 4096, 8192, vec![7; 5000], false);
        let mut pages = vec![7; 5000];
        pages.resize(8192, 0);
        assert_eq!(changed(&mut twins, 4096, pages.clone()), []);
        (pages[11], pages[16], pages[6000]) = (1, 2, 3);
        let expected = [(4107, vec![1]), (4112, vec![2]), (10096, vec![3])];
        assert_eq!(changed(&mut twins, 4096, pages.clone()), expected);
        assert_eq!(
            changed(&mut twins, 4096, pages.clone()),
            [],
            "the first writeback updated the twins"
        );
        pages[4095..4097].fill(9);
        assert_eq!(changed(&mut twins, 4096, pages), [(8191, vec![9, 9])]);
    }

    #[test]
    fn zeros_beyond_the_size_of_an_earlier_writeback_are_not_stores() {
        let mut twins = opened();
        // The page is read with an appended record, while the kernel's size is still 10.
        read(&mut twins, 0, 4096, vec![7; 20], false);
        let mut page = vec![7; 10];
        page[0] = 1;
        assert_eq!(changed(&mut twins, 0, page.clone()), [(0, vec![1])]);
        page.resize(20, 0);
        (page[0], page[19]) = (0, 2);
        assert_eq!(changed(&mut twins, 0, page.clone()), [(0, vec![0]), (19, vec![2])]);
        page[19] = 0;
        assert_eq!(changed(&mut twins, 0, page), [(19, vec![0])]);
    }

    #[test]
    fn page_without_twin_is_written_in_full() {
        let mut twins = opened();
        read(&mut twins, 0, 4096, vec![0; 4096], false);
        assert_eq!(changed(&mut twins, 0, vec![0; 8192]), [(4096, vec![0; 4096])]);
        read(&mut twins, 0, 4096, vec![1; 4096], true);
        assert_eq!(
            changed(&mut twins, 0, vec![1; 4096]).len(),
            1,
            "a page read under a write delegation has no twin"
        );
        read(&mut twins, 0, 4096, vec![0; 4096], false);
        twins.on_request(&Request::Release { handle: HANDLE }, |_| false);
        assert!(!twins.is_writable(INO) && !twins.has_twins(INO));
        twins.check_invariants();
    }

    #[test]
    fn pages_without_twins_are_tracked_until_writeback() {
        let mut twins = opened();
        assert!(twins.lacks_twins(INO), "pages may have been cached before the open");
        twins.on_write_back(INO);
        read(&mut twins, 0, 4096, vec![0; 4096], false);
        assert!(!twins.lacks_twins(INO));
        read(&mut twins, 4096, 4096, vec![0; 4096], true);
        assert!(twins.lacks_twins(INO), "a read under a write delegation gets no twin");
        twins.on_request(&Request::Release { handle: HANDLE }, |_| false);
        assert!(!twins.lacks_twins(INO));
        twins.check_invariants();
    }

    #[test]
    fn writeback_preserves_direct_writes() {
        let mut twins = Twins::default();
        for (token, read, direct) in [(7, true, false), (8, false, true)] {
            let mode = OpenMode { read, write: true, direct, ..OpenMode::default() };
            let change = twins.on_request(&Request::Open { ino: INO, mode }, |_| true);
            twins.on_reply(change, &Reply::Opened(Handle(token)));
        }
        // The kernel reads the page before the direct write takes effect.
        twins.on_direct_write(Handle(8));
        read(&mut twins, 0, 4096, vec![0; 4096], true);
        let mut page = vec![0; 4096];
        page[100] = 1;
        assert_eq!(changed(&mut twins, 0, page), [(100, vec![1])]);
        twins.on_request(&Request::Release { handle: Handle(8) }, |_| true);
        read(&mut twins, 0, 4096, vec![0; 4096], true);
        assert_eq!(
            changed(&mut twins, 0, vec![0; 4096]).len(),
            1,
            "pages get no twins once the direct handle is closed"
        );
    }

    #[test]
    fn punch_and_truncate_zero_the_twin() {
        let range = ByteRange { offset: 100, length: 100 };
        let punch =
            Request::Allocate { ino: INO, handle: HANDLE, range, mode: AllocateMode::Punch };
        let set = SetAttributes { size: Some(100), ..SetAttributes::default() };
        let truncate = Request::SetAttributes { ino: INO, set };
        for request in [punch, truncate] {
            let mut twins = opened();
            read(&mut twins, 0, 4096, vec![7; 200], false);
            let change = twins.on_request(&request, |_| false);
            twins.on_reply(change, &Reply::Done);
            let mut page = [vec![7; 100], vec![0; 3996]].concat();
            page[152..160].fill(7);
            assert_eq!(changed(&mut twins, 0, page), [(152, vec![7; 8])]);
        }
    }

    #[test]
    fn a_twin_lives_as_long_as_its_page() {
        let mut twins = opened();
        read(&mut twins, 0, 4 * 4096, vec![7; 4 * 4096], false);
        assert!(twins.evict(twins.table().memory()).is_empty());

        let eviction = twins.evict(twins.table().memory() - 1).remove(0);
        assert_eq!(eviction.bytes, 0..2 * 4096);
        assert_eq!(changed(&mut twins, 0, vec![7; 4 * 4096]), []);

        read(&mut twins, 4096, 4096, vec![7; 4096], false);
        twins.on_evicted(eviction);
        assert_eq!(changed(&mut twins, 0, vec![7; 4 * 4096]), [(0, vec![7; 4096])]);
    }

    #[test]
    fn a_successor_gets_the_newer_twins_in_a_stable_format() {
        let (mut old, mut new) = (opened(), opened());
        read(&mut old, 0, 4096, vec![7; 4096], false);
        let sequence = old.table().last_sequence();
        read(&mut old, 4096, 4096, vec![8, 9], false);

        let encoded = old.table().encode_since(sequence);
        let [count, ino, page, length, marks] = [1, 5, 1, 2, 0].map(u64::to_le_bytes);
        assert_eq!(encoded, [&count[..], &ino, &page, &length, &[8, 9], &marks].concat());

        new.inherit(&encoded[..3]);
        assert!(new.lacks_twins(INO));
        new.inherit(&encoded);
        assert!(!new.lacks_twins(INO));
        assert_eq!(changed(&mut new, 4096, vec![8, 1]), [(4097, vec![1])]);
    }

    #[test]
    fn zeros_take_little_memory() {
        let mut twins = opened();
        read(&mut twins, 0, 1 << 20, vec![0; 1 << 20], false);
        assert!(twins.table().memory() < 64 << 10);
    }
}
