//! Diffs written-back pages against shadow copies, so that only the bytes modified through a shared
//! mapping are written. Distributed shared memory systems call this twinning and diffing.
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
//! In both cases, while the file is open for writing, the mount stores a shadow copy of each page
//! that the kernel reads. To bound memory, the oldest shadow copies are evicted, except for pages
//! that a lock covers in part. A page without a shadow copy is written in full, so such pages must
//! be dropped before a lock is granted or a direct write begins; see
//! [`ShadowPages::has_unshadowed`].
//!
//! Storing small integers changes only some bytes of each, which leaves hundreds of runs per page.
//! Such pages go to the client together with their shadow copies, and it merges the changes into
//! the file in one write; see `ShadowPages::diffs`.
//!
//! # Bytes beyond the kernel's size
//!
//! A page fault reads a whole page, even if the file has outgrown the kernel's size. Linux takes
//! the excess for padding, and may zero it without telling the mount: when it writes the page back,
//! and when a write, truncation or `fallocate` raises the size. Applications cannot store there
//! until the size has risen. So there is one rule: a byte that has been beyond the kernel's size is
//! not written back as zero. A page that has data in such bytes is stale, so it is dropped before a
//! lock or the new size lets an application use them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::internal::WRITE_IF_SINCE;
use dfs_proto::level::Level;
use dfs_proto::limits::{SLOT_BYTES, WRITE_PATCHES_MAX};
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{AllocateMode, SetAttributes};

use super::diff::Diff;
use super::lock_edges::LockEdges;
use crate::fs::request_state::PageChange;
use crate::fs::requests::{Handle, OpenMode, Reply, Request, WriteKind};

const PAGE_BYTES: usize = 4096;
/// Maximum number of shadow pages (32 MiB), besides those at the edges of locks.
const SHADOW_PAGES_MAX: usize = (32 << 20) / PAGE_BYTES;
/// Up to this many runs in adjacent pages are written one by one, which needs no read.
const PLAIN_RUNS_MAX: usize = 4;
/// [`ShadowPages::changed`] joins two runs if fewer than this many unchanged bytes separate them,
/// because new bytes often match old ones by chance. It never does so at the edge of a lock, or in
/// a file with a direct writer.
const WORD_BYTES: usize = 4;

/// A page as the kernel last read or wrote it. Bytes beyond the end of `bytes` are zeros.
#[derive(Debug)]
struct ShadowPage {
    /// Newer copies have higher values.
    sequence: u64,
    bytes: Vec<u8>,
    /// Which bytes have been beyond the kernel's size since they last changed. Empty if none has.
    beyond_size: Vec<bool>,
}

impl ShadowPage {
    /// The bytes from `start` on, to compare with `new`. Zeroed padding does not count as a change.
    fn twin(&self, start: usize, new: &[u8]) -> Vec<u8> {
        let mut twin = self.bytes.get(start..).unwrap_or_default().to_vec();
        twin.resize(new.len(), 0);
        for (at, is_beyond) in self.beyond_size.iter().skip(start).take(new.len()).enumerate() {
            if *is_beyond && new[at] == 0 {
                twin[at] = 0;
            }
        }
        twin
    }

    /// Whether the kernel may have replaced data with zeros.
    fn may_be_zeroed(&self) -> bool {
        self.bytes.iter().zip(&self.beyond_size).any(|(byte, is_beyond)| *is_beyond && *byte != 0)
    }
}

/// The file and open flags of a handle that is open for writing.
#[derive(Debug)]
struct WritableFile {
    ino: InodeId,
    mode: OpenMode,
}

/// The state of the kernel's pages of a shadowed file.
#[derive(Debug, PartialEq, Eq)]
enum KernelPages {
    Cached,
    /// [`ShadowPages::take_obsolete`] has already requested their invalidation.
    Invalidated,
}

/// The shadow pages, and the open files that may need them.
#[derive(Debug, Default)]
pub struct ShadowPages {
    /// Handles open for writing. Only these can back a writable shared mapping.
    writable: BTreeMap<Handle, WritableFile>,
    /// The same handles, by inode.
    files: BTreeMap<InodeId, BTreeSet<Handle>>,
    /// Files open for writing that may have cached pages without a shadow copy. The kernel cached
    /// those pages either before the file was opened for writing or under a write delegation, or
    /// their copies were evicted.
    unshadowed: BTreeSet<InodeId>,
    /// Files with shadow copies whose mapped pages have been written back. A file is removed from
    /// this map when a read creates new shadow copies for it.
    modified: BTreeMap<InodeId, KernelPages>,
    /// Files open for writing whose pages have been used since [`Self::on_clean`].
    used: BTreeSet<InodeId>,
    /// Files open for writing that have had no pages before this offset since they were punched or
    /// truncated.
    emptied: BTreeMap<InodeId, u64>,
    /// The pages for [`Self::take_zeroed`].
    zeroed: BTreeSet<(InodeId, u64)>,
    /// By inode and page index.
    shadows: BTreeMap<(InodeId, u64), ShadowPage>,
    /// Eviction order: the same pages by [`ShadowPage::sequence`], oldest first.
    by_sequence: BTreeMap<u64, (InodeId, u64)>,
    /// Pages that were spared from eviction until the next change of a lock.
    pinned: BTreeMap<u64, (InodeId, u64)>,
    last_sequence: u64,
    pub(crate) locks: LockEdges,
}

impl ShadowPages {
    /// Whether the file is open for writing.
    pub fn is_writable(&self, ino: InodeId) -> bool {
        self.files.contains_key(&ino)
    }

    /// Whether the file is open for both reading and writing, as a writable shared mapping
    /// requires.
    pub fn is_mappable(&self, ino: InodeId) -> bool {
        self.files
            .get(&ino)
            .is_some_and(|handles| handles.iter().any(|handle| self.writable[handle].mode.read))
    }

    /// The files that are open for both reading and writing.
    pub fn mappable_files(&self) -> impl Iterator<Item = InodeId> {
        self.writable.values().filter(|file| file.mode.read).map(|file| file.ino)
    }

    pub fn is_open_for_writing(&self, handle: Handle) -> bool {
        self.writable.contains_key(&handle)
    }

    /// The mode of a handle that is open for writing.
    pub(crate) fn mode(&self, handle: Handle) -> Option<OpenMode> {
        self.writable.get(&handle).map(|file| file.mode)
    }

    /// Whether the file may have cached pages without a shadow copy. These must be dropped before a
    /// lock is granted, or their full-page writeback would overwrite bytes that other mounts have
    /// locked.
    pub fn has_unshadowed(&self, ino: InodeId) -> bool {
        self.unshadowed.contains(&ino)
    }

    /// Called for a write that bypasses the page cache, which it may do without `O_DIRECT`.
    pub(crate) fn on_direct_write(&mut self, handle: Handle) {
        self.writable.entry(handle).and_modify(|file| file.mode.direct = true);
    }

    /// Called when the mount makes the kernel write back and drop all pages of the file.
    pub fn on_write_back(&mut self, ino: InodeId) {
        self.unshadowed.remove(&ino);
    }

    /// The files open for writing that may have dirty pages.
    pub(crate) fn used_files(&self) -> Vec<InodeId> {
        self.used.iter().copied().collect()
    }

    /// Omits the file from [`Self::used_files`] until the kernel reads or writes its pages again.
    pub(crate) fn on_clean(&mut self, ino: InodeId) {
        self.used.remove(&ino);
    }

    /// Whether the kernel has discarded the pages of the first `size` bytes, and added none since.
    pub(crate) fn is_emptied(&self, ino: InodeId, size: u64) -> bool {
        self.emptied.get(&ino).is_some_and(|end| size <= *end)
    }

    /// Returns a page whose data the kernel may have replaced with zeros. It must be dropped.
    pub(crate) fn take_zeroed(&mut self) -> Option<(InodeId, Range<u64>)> {
        let (ino, page) = self.zeroed.pop_first()?;
        Some((ino, page * PAGE_BYTES as u64..(page + 1) * PAGE_BYTES as u64))
    }

    /// Returns a file whose writebacks are still being diffed although it no longer needs
    /// shadowing, typically because the mount has gained a write delegation. The caller must
    /// invalidate the file's pages. The shadow copies stay in use until the kernel rereads those
    /// pages.
    pub fn take_obsolete(
        &mut self,
        has_write_delegation: impl Fn(InodeId) -> bool,
    ) -> Option<InodeId> {
        let mut candidates =
            self.modified.iter().filter(|(_, pages)| **pages == KernelPages::Cached);
        let ino = *candidates.find(|(ino, _)| !self.needs_shadows(**ino, &has_write_delegation))?.0;
        self.modified.insert(ino, KernelPages::Invalidated);
        Some(ino)
    }

    /// Observes a kernel request. `has_write_delegation` returns whether the session holds a write
    /// delegation for a file. Pass the result to [`Self::on_reply`].
    pub fn on_request(
        &mut self,
        request: &Request,
        has_write_delegation: impl Fn(InodeId) -> bool,
    ) -> Option<PageChange> {
        if let Request::Read { ino, paged: true, .. } | Request::Write { ino, .. } = request {
            self.emptied.remove(ino);
        }
        Some(match request {
            Request::Open { ino, mode } if mode.write => PageChange::Opened(Some(*ino), *mode),
            Request::Create { mode, .. } if mode.write => PageChange::Opened(None, *mode),
            Request::Release { handle } => {
                self.close(*handle);
                return None;
            }
            Request::SetLock { .. } => {
                self.by_sequence.extend(std::mem::take(&mut self.pinned));
                self.evict();
                return None;
            }
            Request::Read { ino, range, paged: true, .. } if self.is_writable(*ino) => {
                self.used.insert(*ino);
                // The kernel is rereading these pages, so the pages' existing shadow copies are
                // obsolete.
                self.discard_shadows(*ino, range.offset..range.end());
                if !self.needs_shadows(*ino, has_write_delegation) {
                    self.unshadowed.insert(*ino);
                    return None;
                }
                PageChange::Read(*ino, *range)
            }
            Request::Write {
                ino,
                offset,
                bytes,
                kind: kind @ (WriteKind::At | WriteKind::Mapped),
                ..
            } if self.is_writable(*ino) => {
                self.used.extend((*kind == WriteKind::At).then_some(*ino));
                // If write(2) covers a whole page, the kernel caches that page without sending a
                // READ, so the shadow copy has to come from the written data.
                let mut cached = *kind == WriteKind::At && bytes.len() >= PAGE_BYTES;
                if cached && !self.needs_shadows(*ino, has_write_delegation) {
                    self.unshadowed.insert(*ino);
                    cached = false;
                }
                if !cached && !self.has_shadows(*ino) {
                    return None;
                }
                if *kind == WriteKind::Mapped {
                    self.modified.entry(*ino).or_insert(KernelPages::Cached);
                    // Only the size can end a writeback inside a page.
                    let end = offset + bytes.len() as u64;
                    self.mark_beyond_size(*ino, end..end.next_multiple_of(PAGE_BYTES as u64));
                }
                // Not at the reply: until then, a writeback can zero the bytes of a write again.
                for (key, start, part) in split_into_pages(*ino, *offset, bytes) {
                    let Some(shadow) = self.shadows.get_mut(&key) else { continue };
                    let marks = shadow.beyond_size.iter_mut().enumerate().skip(start);
                    for ((index, is_beyond), new) in marks.zip(&bytes[part]) {
                        let is_same = shadow.bytes.get(index).unwrap_or(&0) == new;
                        *is_beyond &= *kind == WriteKind::Mapped && (is_same || *new == 0);
                    }
                }
                PageChange::Written { ino: *ino, offset: *offset, bytes: bytes.clone(), cached }
            }
            Request::Allocate { ino, range, mode, .. }
                if self.is_writable(*ino) && !matches!(mode, AllocateMode::Reserve { .. }) =>
            {
                PageChange::Zeroed(*ino, range.offset..range.end())
            }
            Request::SetAttributes { ino, set: SetAttributes { size: Some(size), .. } }
            | Request::Truncate { ino, set: SetAttributes { size: Some(size), .. }, .. }
                if self.is_writable(*ino) =>
            {
                PageChange::Zeroed(*ino, *size..u64::MAX)
            }
            _ => return None,
        })
    }

    /// The shadow copies in the range, one after another.
    pub(crate) fn contents(&self, ino: InodeId, bytes: Range<u64>) -> Vec<u8> {
        let pages = bytes.start / PAGE_BYTES as u64..bytes.end.div_ceil(PAGE_BYTES as u64);
        let shadows = self.shadows.range((ino, pages.start)..(ino, pages.end));
        Vec::from_iter(shadows.map(|(_, shadow)| &shadow.bytes[..])).concat()
    }

    /// Records that the kernel's size is `bytes.start`, for the pages up to `bytes.end`.
    pub(crate) fn mark_beyond_size(&mut self, ino: InodeId, bytes: Range<u64>) {
        if bytes.is_empty() {
            return;
        }
        let pages =
            (ino, bytes.start / PAGE_BYTES as u64)..(ino, bytes.end.div_ceil(PAGE_BYTES as u64));
        for (key, shadow) in self.shadows.range_mut(pages) {
            let start = bytes.start.saturating_sub(key.1 * PAGE_BYTES as u64) as usize;
            shadow.beyond_size.resize(PAGE_BYTES, false);
            shadow.beyond_size[start..].fill(true);
            self.zeroed.extend(shadow.may_be_zeroed().then_some(*key));
        }
    }

    /// Applies `change` if the request succeeded.
    pub fn on_reply(&mut self, change: Option<PageChange>, reply: &Reply) {
        match (change, reply) {
            (Some(PageChange::Opened(ino, mode)), Reply::Opened(handle)) => {
                self.open(*handle, ino, mode)
            }
            (Some(PageChange::Opened(_, mode)), Reply::Created(handle, attributes)) => {
                self.open(*handle, Some(attributes.ino), mode)
            }
            (Some(PageChange::Read(ino, range)), Reply::Bytes(bytes)) if self.is_writable(ino) => {
                self.modified.remove(&ino);
                let pages = range.length.div_ceil(PAGE_BYTES as u64) as usize;
                for page in 0..pages {
                    let from = (page * PAGE_BYTES).min(bytes.len());
                    let to = (from + PAGE_BYTES).min(bytes.len());
                    let page_index = range.offset / PAGE_BYTES as u64 + page as u64;
                    self.insert((ino, page_index), bytes[from..to].to_vec());
                }
            }
            (Some(PageChange::Zeroed(ino, range)), Reply::Done | Reply::Attributes(_)) => {
                if range.start == 0 && self.is_writable(ino) {
                    self.emptied.insert(ino, range.end - range.end % PAGE_BYTES as u64);
                }
                self.zero(ino, range)
            }
            (Some(PageChange::Written { ino, offset, bytes, cached }), Reply::Written(_))
                if self.is_writable(ino) =>
            {
                for (key, offset_in_page, part) in split_into_pages(ino, offset, &bytes) {
                    if let Some(shadow) = self.shadows.get_mut(&key) {
                        let end = offset_in_page + part.len();
                        shadow.bytes.resize(shadow.bytes.len().max(end), 0);
                        shadow.bytes[offset_in_page..end].copy_from_slice(&bytes[part]);
                        self.zeroed.extend(shadow.may_be_zeroed().then_some(key));
                    } else if cached && part.len() == PAGE_BYTES {
                        self.insert(key, bytes[part].to_vec());
                    }
                }
            }
            _ => {}
        }
    }

    /// Turns written-back data into the writes for a cluster at this level.
    pub(crate) fn diffs(
        &self,
        ino: InodeId,
        offset: u64,
        bytes: &Bytes,
        level: Level,
    ) -> Vec<Diff> {
        let mut diffs = Vec::new();
        for diff in self.changed_pages(ino, offset, bytes) {
            if diff.twin.is_none() {
                diffs.push(diff);
            } else if !diff.has_more_runs_than(PLAIN_RUNS_MAX) {
                diffs.extend(diff.runs());
            } else if level < WRITE_IF_SINCE
                // A merge would need the write delegation, which is not worth it for one commit.
                && let runs = self.changed(ino, diff.offset, &diff.bytes)
                && runs.len() <= WRITE_PATCHES_MAX
            {
                diffs.extend(runs.into_iter().map(Diff::plain));
            } else {
                diffs.push(diff);
            }
        }
        diffs
    }

    /// The ranges of adjacent changed pages. Each has no shadow copies, or lies within one slot.
    fn changed_pages(&self, ino: InodeId, offset: u64, bytes: &Bytes) -> Vec<Diff> {
        let mut ranges: Vec<(Range<usize>, Option<Vec<u8>>)> = Vec::new();
        for (key, start, part) in split_into_pages(ino, offset, bytes) {
            let new = &bytes[part.clone()];
            let twin = self.shadows.get(&key).map(|shadow| shadow.twin(start, new));
            let begins_slot = (offset + part.start as u64).is_multiple_of(SLOT_BYTES);
            match (ranges.last_mut().filter(|(last, _)| last.end == part.start), twin) {
                (_, Some(twin)) if twin == new => {}
                (Some((last, None)), None) => last.end = part.end,
                (Some((last, Some(twins))), Some(twin)) if !begins_slot => {
                    last.end = part.end;
                    twins.extend(twin);
                }
                (_, twin) => ranges.push((part, twin)),
            }
        }
        let whole = Diff::plain((offset, bytes.clone()));
        let diff = |(range, twin): (_, Option<Vec<u8>>)| Diff {
            twin: twin.map(Bytes::from),
            ..whole.slice(range)
        };
        ranges.into_iter().map(diff).collect()
    }

    /// Diffs written-back data against the shadow pages, and returns the modified ranges with their
    /// file offsets. Pages without a shadow copy are returned in full.
    pub fn changed(&self, ino: InodeId, offset: u64, bytes: &Bytes) -> Vec<(u64, Bytes)> {
        let mut parts: Vec<Range<usize>> = Vec::new();
        let is_exact = self.has_mapping_and_direct_writer(ino);
        let edges: BTreeSet<u64> = self.locks.edges(ino).collect();
        let may_merge = |gap: Range<usize>| {
            let around = offset + gap.start as u64..=offset + gap.end as u64;
            gap.is_empty()
                || gap.len() < WORD_BYTES && !is_exact && edges.range(around).next().is_none()
        };
        let mut push = |part: Range<usize>| match parts.last_mut() {
            Some(last) if may_merge(last.end..part.start) => last.end = part.end,
            _ => parts.push(part),
        };
        for run in self.changed_pages(ino, offset, bytes).iter().flat_map(Diff::runs) {
            let start = (run.offset - offset) as usize;
            push(start..start + run.bytes.len());
        }
        parts.into_iter().map(|part| (offset + part.start as u64, bytes.slice(part))).collect()
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        assert_eq!(self.shadows.len(), self.by_sequence.len() + self.pinned.len());
        assert!(self.by_sequence.len() <= SHADOW_PAGES_MAX);
        assert!(self.shadows.keys().all(|(ino, _)| self.is_writable(*ino)));
        assert_eq!(self.writable.len(), self.files.values().map(BTreeSet::len).sum::<usize>());
        assert!(
            self.unshadowed.iter().chain(self.modified.keys()).all(|ino| self.is_writable(*ino))
        );
    }

    fn has_shadows(&self, ino: InodeId) -> bool {
        self.shadows.range((ino, 0)..=(ino, u64::MAX)).next().is_some()
    }

    /// Whether the file can change underneath the page cache, through another mount or local direct
    /// I/O.
    fn needs_shadows(&self, ino: InodeId, has_write_delegation: impl Fn(InodeId) -> bool) -> bool {
        !has_write_delegation(ino) || self.has_mapping_and_direct_writer(ino)
    }

    /// Whether the file may be mapped writable while it is also open for direct writes.
    fn has_mapping_and_direct_writer(&self, ino: InodeId) -> bool {
        self.is_mappable(ino)
            && self.files[&ino].iter().any(|handle| self.writable[handle].mode.direct)
    }

    pub(crate) fn open(&mut self, handle: Handle, ino: Option<InodeId>, mode: OpenMode) {
        let Some(ino) = ino else { return };
        self.writable.insert(handle, WritableFile { ino, mode });
        let handles = self.files.entry(ino).or_default();
        if handles.is_empty() {
            self.unshadowed.insert(ino);
        }
        self.used.insert(ino);
        handles.insert(handle);
    }

    /// Removes a released handle, and discards the file's shadow copies if this was the last
    /// writable handle. No writeback can still need the shadow copies, because the kernel releases
    /// a handle only after all its mappings are gone.
    fn close(&mut self, handle: Handle) {
        let Some(WritableFile { ino, .. }) = self.writable.remove(&handle) else { return };
        let Some(handles) = self.files.get_mut(&ino) else { return };
        handles.remove(&handle);
        if handles.is_empty() {
            self.files.remove(&ino);
            self.unshadowed.remove(&ino);
            self.modified.remove(&ino);
            self.used.remove(&ino);
            self.emptied.remove(&ino);
            self.discard_shadows(ino, 0..u64::MAX);
        }
    }

    fn insert(&mut self, key: (InodeId, u64), bytes: Vec<u8>) {
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        let shadow = ShadowPage { sequence, bytes, beyond_size: Vec::new() };
        if let Some(old) = self.shadows.insert(key, shadow) {
            self.by_sequence.remove(&old.sequence);
            self.pinned.remove(&old.sequence);
        }
        self.by_sequence.insert(sequence, key);
        self.evict();
    }

    fn evict(&mut self) {
        while self.by_sequence.len() > SHADOW_PAGES_MAX
            && let Some((sequence, (ino, page))) = self.by_sequence.pop_first()
        {
            if self.locks.is_near_edge(ino, page) || self.shadows[&(ino, page)].may_be_zeroed() {
                self.pinned.insert(sequence, (ino, page));
            } else {
                self.shadows.remove(&(ino, page));
                self.unshadowed.insert(ino);
            }
        }
    }

    fn zero(&mut self, ino: InodeId, range: Range<u64>) {
        let pages = range.start / PAGE_BYTES as u64..range.end.div_ceil(PAGE_BYTES as u64);
        for ((_, page), shadow) in self.shadows.range_mut((ino, pages.start)..(ino, pages.end)) {
            let clamp_to_page = |offset: u64| {
                (offset.saturating_sub(page * PAGE_BYTES as u64)).min(shadow.bytes.len() as u64)
                    as usize
            };
            let part = clamp_to_page(range.start)..clamp_to_page(range.end);
            shadow.bytes[part].fill(0);
        }
    }

    fn discard_shadows(&mut self, ino: InodeId, bytes: Range<u64>) {
        let pages = bytes.start / PAGE_BYTES as u64..bytes.end.div_ceil(PAGE_BYTES as u64);
        let keys = self.shadows.range((ino, pages.start)..(ino, pages.end)).map(|(key, _)| *key);
        for key in keys.collect::<Vec<_>>() {
            let shadow = self.shadows.remove(&key).expect("the key was found in the same table");
            self.by_sequence.remove(&shadow.sequence);
            self.pinned.remove(&shadow.sequence);
        }
    }
}

/// Splits data at page boundaries. Yields the page key, the offset within the page, and the
/// corresponding range of `bytes`.
fn split_into_pages(
    ino: InodeId,
    offset: u64,
    bytes: &Bytes,
) -> impl Iterator<Item = ((InodeId, u64), usize, Range<usize>)> + use<> {
    let length = bytes.len();
    let mut next = 0;
    std::iter::from_fn(move || {
        let offset_in_page = (offset + next as u64) as usize % PAGE_BYTES;
        let part = next..(next + PAGE_BYTES - offset_in_page).min(length);
        next = part.end;
        (!part.is_empty()).then(|| {
            ((ino, (offset + part.start as u64) / PAGE_BYTES as u64), offset_in_page, part)
        })
    })
}

#[cfg(test)]
mod tests {
    use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
    use dfs_proto::types::ByteRange;
    use dfs_proto::wire::namespace::{LockWait, SetLock};

    use super::*;

    const INO: InodeId = InodeId(5);
    const HANDLE: Handle = Handle(1);

    fn opened() -> ShadowPages {
        let mut shadows = ShadowPages::default();
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let change = shadows.on_request(&Request::Open { ino: INO, mode }, |_| false);
        shadows.on_reply(change, &Reply::Opened(HANDLE));
        assert!(shadows.is_writable(INO));
        shadows
    }

    fn read(
        shadows: &mut ShadowPages,
        offset: u64,
        length: u64,
        bytes: Vec<u8>,
        has_write_delegation: bool,
    ) {
        let range = ByteRange { offset, length };
        let request = Request::Read { ino: INO, handle: HANDLE, range, paged: true };
        let change = shadows.on_request(&request, |_| has_write_delegation);
        shadows.on_reply(change, &Reply::Bytes(bytes.into()));
        shadows.check_invariants();
    }

    fn changed(shadows: &mut ShadowPages, offset: u64, bytes: Vec<u8>) -> Vec<(u64, Vec<u8>)> {
        let bytes = Bytes::from(bytes);
        let parts = shadows.changed(INO, offset, &bytes);
        let request = Request::Write {
            ino: INO,
            handle: HANDLE,
            offset,
            bytes,
            kind: WriteKind::Mapped,
            sync: false,
        };
        let change = shadows.on_request(&request, |_| false);
        shadows.on_reply(change, &Reply::Written(1));
        shadows.check_invariants();
        parts.into_iter().map(|(offset, bytes)| (offset, bytes.to_vec())).collect()
    }

    #[test]
    fn only_changed_bytes_are_written() {
        let mut shadows = opened();
        // The file ends inside the second page.
        read(&mut shadows, 4096, 8192, vec![7; 5000], false);
        let mut pages = vec![7; 5000];
        pages.resize(8192, 0);
        assert_eq!(changed(&mut shadows, 4096, pages.clone()), []);
        (pages[11], pages[16], pages[6000]) = (1, 2, 3);
        let expected = [(4107, vec![1]), (4112, vec![2]), (10096, vec![3])];
        assert_eq!(changed(&mut shadows, 4096, pages.clone()), expected);
        assert_eq!(
            changed(&mut shadows, 4096, pages.clone()),
            [],
            "the first writeback updated the shadow copies"
        );
        pages[4095..4097].fill(9);
        assert_eq!(changed(&mut shadows, 4096, pages), [(8191, vec![9, 9])]);
    }

    #[test]
    fn zeros_beyond_the_size_of_an_earlier_writeback_are_not_stores() {
        let mut shadows = opened();
        // The page is read with an appended record, while the kernel's size is still 10.
        read(&mut shadows, 0, 4096, vec![7; 20], false);
        let mut page = vec![7; 10];
        page[0] = 1;
        assert_eq!(changed(&mut shadows, 0, page.clone()), [(0, vec![1])]);
        page.resize(20, 0);
        (page[0], page[19]) = (0, 2);
        assert_eq!(changed(&mut shadows, 0, page.clone()), [(0, vec![0]), (19, vec![2])]);
        page[19] = 0;
        assert_eq!(changed(&mut shadows, 0, page), [(19, vec![0])]);
    }

    #[test]
    fn unshadowed_page_is_written_in_full() {
        let mut shadows = opened();
        read(&mut shadows, 0, 4096, vec![0; 4096], false);
        assert_eq!(changed(&mut shadows, 0, vec![0; 8192]), [(4096, vec![0; 4096])]);
        read(&mut shadows, 0, 4096, vec![1; 4096], true);
        assert_eq!(
            changed(&mut shadows, 0, vec![1; 4096]).len(),
            1,
            "a page read under a write delegation has no shadow copy"
        );
        read(&mut shadows, 0, 4096, vec![0; 4096], false);
        shadows.on_request(&Request::Release { handle: HANDLE }, |_| false);
        assert!(!shadows.is_writable(INO) && !shadows.has_shadows(INO));
        shadows.check_invariants();
    }

    #[test]
    fn unshadowed_pages_are_tracked_until_writeback() {
        let mut shadows = opened();
        assert!(shadows.has_unshadowed(INO), "pages may have been cached before the open");
        shadows.on_write_back(INO);
        read(&mut shadows, 0, 4096, vec![0; 4096], false);
        assert!(!shadows.has_unshadowed(INO));
        read(&mut shadows, 4096, 4096, vec![0; 4096], true);
        assert!(shadows.has_unshadowed(INO), "a read under a write delegation is not shadowed");
        shadows.on_request(&Request::Release { handle: HANDLE }, |_| false);
        assert!(!shadows.has_unshadowed(INO));
        shadows.check_invariants();
    }

    #[test]
    fn write_delegation_invalidates_shadowed_pages_once() {
        let mut shadows = opened();
        read(&mut shadows, 0, 8192, vec![0; 8192], false);
        assert_eq!(shadows.take_obsolete(|_| true), None, "no page was modified");
        let mut page = vec![0; 4096];
        page[6] = 1;
        assert_eq!(changed(&mut shadows, 0, page.clone()), [(6, vec![1])]);
        assert_eq!(shadows.take_obsolete(|_| false), None);
        assert_eq!(shadows.take_obsolete(|_| true), Some(INO));
        // Until the page is reread it must still be diffed, since another mount may have changed
        // it.
        page[8] = 1;
        assert_eq!(changed(&mut shadows, 0, page.clone()), [(8, vec![1])]);
        assert_eq!(shadows.take_obsolete(|_| true), None, "the file is returned only once");
        read(&mut shadows, 0, 4096, page.clone(), true);
        assert_eq!(changed(&mut shadows, 0, page.clone()).len(), 1, "written in full");
        read(&mut shadows, 0, 4096, page.clone(), false);
        page[16] = 1;
        assert_eq!(changed(&mut shadows, 0, page), [(16, vec![1])]);
        assert_eq!(shadows.take_obsolete(|_| true), Some(INO));
    }

    #[test]
    fn writeback_preserves_direct_writes() {
        let mut shadows = ShadowPages::default();
        for (token, read, direct) in [(7, true, false), (8, false, true)] {
            let mode = OpenMode { read, write: true, direct, ..OpenMode::default() };
            let change = shadows.on_request(&Request::Open { ino: INO, mode }, |_| true);
            shadows.on_reply(change, &Reply::Opened(Handle(token)));
        }
        // The kernel reads the page before the direct write takes effect.
        read(&mut shadows, 0, 4096, vec![0; 4096], true);
        let mut page = vec![0; 4096];
        page[100] = 1;
        assert_eq!(changed(&mut shadows, 0, page), [(100, vec![1])]);
        shadows.on_request(&Request::Release { handle: Handle(8) }, |_| true);
        read(&mut shadows, 0, 4096, vec![0; 4096], true);
        assert_eq!(
            changed(&mut shadows, 0, vec![0; 4096]).len(),
            1,
            "shadowing stops once the direct handle is closed"
        );
    }

    #[test]
    fn punch_and_truncate_zero_the_shadow_page() {
        let range = ByteRange { offset: 100, length: 100 };
        let punch =
            Request::Allocate { ino: INO, handle: HANDLE, range, mode: AllocateMode::Punch };
        let set = SetAttributes { size: Some(100), ..SetAttributes::default() };
        let truncate = Request::SetAttributes { ino: INO, set };
        for request in [punch, truncate] {
            let mut shadows = opened();
            read(&mut shadows, 0, 4096, vec![7; 200], false);
            let change = shadows.on_request(&request, |_| false);
            shadows.on_reply(change, &Reply::Done);
            let mut page = [vec![7; 100], vec![0; 3996]].concat();
            page[152..160].fill(7);
            assert_eq!(changed(&mut shadows, 0, page), [(152, vec![7; 8])]);
        }
    }

    #[test]
    fn nearby_changes_are_merged() {
        let new: Vec<u8> = (0..4096)
            .map(|offset_in_page| u8::from(offset_in_page % 4 == 0 && offset_in_page < 2048))
            .collect();
        let mut shadows = opened();
        read(&mut shadows, 0, 4096, vec![0; 4096], false);
        assert_eq!(changed(&mut shadows, 0, new.clone()), [(0, new[..2045].to_vec())]);
    }

    #[test]
    fn bytes_between_locks_are_never_written() {
        let mut shadows = opened();
        shadows.on_write_back(INO);
        for first in [0, 2] {
            let (kind, mode, wait) = (LockKind::Fcntl, Some(LockMode::Exclusive), LockWait::Never);
            let lock = SetLock {
                kind,
                key: 1,
                range: LockRange { first, last: first },
                mode,
                wait,
                pid: 1,
            };
            shadows.locks.on_request(1, &Request::SetLock { ino: INO, handle: HANDLE, lock });
            shadows.locks.on_reply(1, &Reply::Done);
        }
        read(&mut shadows, 0, (2 * SHADOW_PAGES_MAX * PAGE_BYTES) as u64, Vec::new(), false);
        assert_eq!(changed(&mut shadows, 0, vec![1, 0, 1, 0]), [(0, vec![1]), (2, vec![1])]);
        assert!(shadows.has_unshadowed(INO), "the next lock must drop the evicted pages");
    }

    #[test]
    fn oldest_shadow_pages_are_evicted() {
        let mut shadows = opened();
        for page in 0..SHADOW_PAGES_MAX as u64 + 10 {
            read(&mut shadows, page * 4096, 4096, Vec::new(), false);
        }
        assert_eq!(changed(&mut shadows, 0, vec![0; 1]).len(), 1, "the oldest copy was dropped");
        assert_eq!(changed(&mut shadows, 10 * 4096, vec![0; 1]), []);
    }
}
