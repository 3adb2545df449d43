//! Decides which replies wait for a refresh, and runs the refreshes.
//!
//! While an open file is due, the mount holds every reply after which an application could use the
//! old pages or size: opens, lock grants, direct writes and all replies with attributes. Reads,
//! cached writes, writebacks and truncations never wait for a refresh, because they hold page locks
//! or block writeback. A closed file stays due until it is opened.
//!
//! A mapping uses pages without any request. Pages that are stale, or that no lease covers, are
//! therefore also dropped after [`limits::STALE_PAGES_AGE_MAX`], or at once if a page fault seems
//! to have read them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_client::SurvivingData;
use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId};

use super::file::{File, Source};
use super::in_flight::{InFlight, InFlightRequests};
use super::notifications::{Notification, Notifications, Visit};
use super::page_use::PageUse;
use super::refresh::{Refresh, Refreshed};
use super::rereads::Rereads;
use super::span::Span;
use crate::fs::requests::{ContentCache, Handle, OpenMode, Reply, Token};

/// A paged read this soon after a revalidation is attributed to read(2), not to a page fault.
const REVALIDATION_AGE_MAX: Duration = Duration::from_secs(1);
/// An invalidation writes dirty pages back one at a time, and waits for each. After this many, a
/// [`Visit::WriteBack`] runs ahead of it.
const SERIAL_WRITEBACKS_MAX: u64 = 32;

#[derive(Debug)]
struct FileHandle {
    ino: InodeId,
    is_cached: bool,
    is_direct_writer: bool,
    /// Whether the handle can back a writable shared mapping.
    is_mappable: bool,
}

/// The additional state of an open file.
#[derive(Debug, Default)]
struct OpenFile {
    handles: u32,
    cached_handles: u32,
    direct_writers: u32,
    mappable_handles: u32,
    is_inherited: bool,
    /// Whether the kernel has read pages. That is the only sign of a mapping of an uncached handle.
    has_read_pages: bool,
    revalidated_at: Option<Time>,
    /// The cached write in flight. The kernel sends one at a time.
    cached_write: Option<(Token, Span)>,
    /// The direct write that waits for a refresh.
    held_write: Option<Token>,
    rereads: Rereads,
    /// When to drop pages that a mapping must not keep.
    check_at: Option<Time>,
    /// When the last completed drain began; see [`super::drains`].
    drained: Token,
    page_use: PageUse,
}

impl OpenFile {
    /// Other mounts see a direct write before its pages are dropped here. A cached read must
    /// therefore ask for the attributes, which are ordered after that write.
    fn is_written_past_cache(&self) -> bool {
        self.direct_writers > 0 && self.cached_handles > 0
    }
}

#[derive(Debug)]
struct SentNotification {
    ino: InodeId,
    at: Token,
    dropped: Option<Span>,
    /// Number of writebacks of the file since.
    writebacks: u64,
}

/// A request that has stopped waiting for a file. `size` is safe to give to the kernel.
#[derive(Debug)]
pub(super) struct Released {
    pub token: Token,
    pub size: Option<u64>,
}

/// The regular files that the kernel knows.
#[derive(Debug, Default)]
pub(super) struct Files {
    /// Set for kernels before Linux 5.17, whose copy_file_range(2) may not raise the size.
    pub is_old_kernel: bool,
    /// The newest request.
    clock: Token,
    /// Boxed, because a hash table has many empty slots.
    files: IdMap<InodeId, Box<File>>,
    open: IdMap<InodeId, OpenFile>,
    /// The open files that a lock grant must check. A recall ends the lease of any other.
    unverified: BTreeSet<InodeId>,
    handles: IdMap<Handle, FileHandle>,
    refreshes: BTreeMap<InodeId, Refresh>,
    /// Files whose refresh may be able to advance.
    ready: Vec<InodeId>,
    sent: BTreeMap<u64, SentNotification>,
    /// The opens and lock grants that wait for an inode lock, by notification ID.
    lock_waits: BTreeMap<u64, (InodeId, Vec<Token>)>,
    checks: BTreeSet<(Time, InodeId)>,
    released: VecDeque<Released>,
}

impl Files {
    pub(crate) fn get(&self, ino: InodeId) -> Option<&File> {
        self.files.get(&ino).map(Box::as_ref)
    }

    pub(crate) fn len(&self) -> usize {
        self.files.len()
    }

    pub(crate) fn clock(&self) -> Token {
        self.clock
    }

    pub(crate) fn is_open(&self, ino: InodeId) -> bool {
        self.open.contains_key(&ino)
    }

    pub(crate) fn is_cached(&self, handle: Handle) -> bool {
        self.handles.get(&handle).is_some_and(|handle| handle.is_cached)
    }

    pub(crate) fn has_direct_writer(&self, ino: InodeId) -> bool {
        self.open.get(&ino).is_some_and(|open| open.direct_writers > 0)
    }

    pub(crate) fn may_have_stores_in_holes(&self, ino: InodeId) -> bool {
        self.get(ino).is_some_and(|file| file.is_sparse)
            && self.open.get(&ino).is_some_and(|open| open.mappable_handles > 0)
    }

    pub(crate) fn pages(&self, ino: InodeId) -> Span {
        self.get(ino).map(File::pages).unwrap_or_default()
    }

    pub(crate) fn is_leased(&self, now: Time, ino: InodeId) -> bool {
        self.get(ino).is_some_and(|file| file.is_leased(now))
    }

    pub(crate) fn has_stale_pages(&self, ino: InodeId) -> bool {
        self.get(ino).is_some_and(File::has_stale_pages) || self.refreshes.contains_key(&ino)
    }

    pub(crate) fn sizes(&self, now: Time, ino: InodeId) -> Option<(u64, u64)> {
        let file = self.get(ino)?;
        Some((file.known_kernel_size(now, self.refreshes.contains_key(&ino))?, file.size()))
    }

    pub(crate) fn mark_stale(&mut self, now: Time, ino: InodeId, span: Span) {
        self.files.entry(ino).and_modify(|file| file.mark_stale(span));
        self.schedule_check(now, ino);
    }

    pub(crate) fn unverified_files(&mut self, has_lease: bool) -> Vec<InodeId> {
        if !has_lease {
            self.unverified.extend(self.open.keys());
        }
        let is_readable =
            |open: &OpenFile| open.handles + open.mappable_handles > open.direct_writers;
        self.unverified.retain(|ino| is_readable(&self.open[ino]));
        self.unverified.iter().copied().collect()
    }

    pub(crate) fn page_use(&mut self, ino: InodeId) -> Option<&mut PageUse> {
        self.open.get_mut(&ino).map(|open| &mut open.page_use)
    }

    /// The cached write in flight to any of these pages.
    pub(crate) fn cached_write(&self, ino: InodeId, span: Span) -> Option<Token> {
        let (token, written) = self.open.get(&ino)?.cached_write?;
        written.overlaps(span).then_some(token)
    }

    /// Whether the open file has had pages since its last drain.
    pub(crate) fn is_undrained(&self, ino: InodeId) -> bool {
        let both = self.get(ino).zip(self.open.get(&ino));
        both.is_some_and(|(file, open)| file.last_fill() > open.drained)
    }

    pub(crate) fn on_drained(&mut self, ino: InodeId, began: Token) {
        self.open.entry(ino).and_modify(|open| open.drained = open.drained.max(began));
    }

    /// Records attributes from the client.
    pub(crate) fn observe(&mut self, now: Time, attributes: &Attributes, source: Source) {
        let ino = attributes.ino;
        if attributes.kind != FileKind::File {
            return;
        }
        let file =
            self.files.entry(ino).or_insert_with(|| File::new(attributes, self.clock).into());
        file.observe(now, self.clock, attributes, source);
        self.refreshes.entry(ino).and_modify(|refresh| refresh.limit(file.size()));
        self.schedule_check(now, ino);
    }

    /// Records an entry that the kernel took from a READDIRPLUS reply.
    pub(crate) fn on_listed(&mut self, attributes: &Attributes) {
        let new = || File::new(attributes, self.clock).into();
        let file = self.files.entry(attributes.ino).or_insert_with(new);
        if !self.open.contains_key(&attributes.ino) {
            file.on_size_found(Token::MAX, attributes.size);
        }
    }

    /// Whether a reply may give the attributes a TTL. `is_strict` is unset with `relaxed=`.
    pub(crate) fn may_cache(&self, ino: InodeId, is_strict: bool) -> bool {
        let Some(open) = self.open.get(&ino) else { return true };
        let must_order_reads = is_strict && open.is_written_past_cache();
        !must_order_reads && !self.get(ino).is_some_and(File::is_due)
    }

    pub(crate) fn on_opened(
        &mut self,
        ino: InodeId,
        handle: Handle,
        mode: OpenMode,
        how: ContentCache,
    ) {
        self.on_closed(handle);
        let cached = self.files.entry(ino).or_default().pages();
        let is_cached = how != ContentCache::Bypass;
        let is_direct_writer = mode.write && !is_cached;
        let is_mappable = mode.read && mode.write;
        let new = || OpenFile { rereads: Rereads::new(cached), ..OpenFile::default() };
        let open = self.open.entry(ino).or_insert_with(new);
        // A write that did not wait for a refresh may have yet to raise the size.
        let may_lack_size = open.direct_writers > 0 && (is_cached || is_mappable);
        let ends_ttl = is_direct_writer && open.cached_handles > 0;
        if may_lack_size || ends_ttl {
            self.files.entry(ino).and_modify(|file| file.mark_resized());
        }
        // One more reader of a mappable file, such as a visit, gives a grant nothing new to check.
        if mode.write || open.mappable_handles == 0 || open.direct_writers > 0 {
            self.unverified.insert(ino);
        }
        open.page_use.is_idle = false;
        open.handles += 1;
        open.mappable_handles += u32::from(is_mappable);
        open.cached_handles += u32::from(is_cached);
        open.direct_writers += u32::from(is_direct_writer);
        self.handles.insert(handle, FileHandle { ino, is_cached, is_direct_writer, is_mappable });
        if is_direct_writer {
            // The kernel drops the pages on this open anyway. Once the mount knows that they are
            // gone, the writes need not wait.
            self.files.entry(ino).and_modify(|file| file.mark_stale(Span::ALL));
        }
    }

    /// Adds a handle that an earlier process opened, and drops the file's pages.
    pub(crate) fn inherit(
        &mut self,
        ino: InodeId,
        handle: Handle,
        mode: OpenMode,
        how: ContentCache,
    ) {
        self.files.insert(ino, File::inherited().into());
        self.on_opened(ino, handle, mode, how);
        self.open.entry(ino).and_modify(|open| open.is_inherited = true);
        self.refresh(ino, None);
    }

    /// Whether an earlier process opened the file.
    pub(crate) fn is_inherited(&self, ino: InodeId) -> bool {
        self.open.get(&ino).is_some_and(|open| open.is_inherited)
    }

    pub(crate) fn is_refreshing(&self) -> bool {
        !self.refreshes.is_empty()
    }

    pub(crate) fn on_closed(&mut self, handle: Handle) {
        let Some(handle) = self.handles.remove(&handle) else { return };
        let open = self.open.get_mut(&handle.ino).expect("the file of a handle is open");
        open.handles -= 1;
        open.mappable_handles -= u32::from(handle.is_mappable);
        open.cached_handles -= u32::from(handle.is_cached);
        open.direct_writers -= u32::from(handle.is_direct_writer);
        if open.handles == 0 {
            self.cancel_check(handle.ino);
            self.open.remove(&handle.ino);
            self.unverified.remove(&handle.ino);
        }
    }

    /// Observes a request. `lease` returns the lease on a file's data.
    pub(crate) fn on_request(
        &mut self,
        now: Time,
        token: Token,
        thread: u32,
        request: &InFlight,
        lease: impl Fn(InodeId) -> Option<Time>,
    ) {
        self.clock = self.clock.max(token);
        let Some(ino) = request.inode() else { return };
        let Some(file) = self.files.get_mut(&ino) else { return };
        // A thread can start a writeback while it applies a reply.
        if !matches!(request, InFlight::Write { mapped: true, .. }) {
            file.on_thread_seen(thread);
        }
        if let InFlight::Visit(_) = request {
            let visits = self.sent.iter().filter(|(_, it)| it.ino == ino && it.dropped.is_none());
            let visits = visits.map(|(id, _)| *id);
            self.refreshes.entry(ino).and_modify(|refresh| refresh.on_visit_arrived(visits));
        }
        let Some(open) = self.open.get_mut(&ino) else { return };
        match *request {
            InFlight::Read { range, paged: true, .. } => {
                let span = Span::of_bytes(range.offset, range.end());
                file.on_fill(token, span);
                open.has_read_pages = true;
                open.page_use.on_read(span.end - span.first);
                open.rereads.on_read(span, thread);
            }
            InFlight::Write { offset, end, paged: true, mapped: false, .. } => {
                let span = Span::of_bytes(offset, end);
                file.on_fill(token, span);
                open.cached_write = Some((token, span));
                open.rereads.on_write(offset, end);
                open.page_use.on_write();
            }
            InFlight::Write { .. } => open.page_use.on_write(),
            _ => return,
        }
        file.renew(now, lease(ino));
        self.schedule_check(now, ino);
    }

    /// Records pages that are filled after all invalidations so far.
    pub(crate) fn on_read_repeated(&mut self, now: Time, ino: InodeId, span: Span) {
        let next = Token(self.clock.0 + 1);
        self.files.entry(ino).and_modify(|file| file.on_fill(next, span));
        self.schedule_check(now, ino);
    }

    pub(crate) fn is_visited(&self, ino: InodeId) -> bool {
        self.sent.values().any(|sent| sent.ino == ino && sent.dropped.is_none())
    }

    pub(crate) fn on_visit_refused(&mut self, ino: InodeId) {
        self.files.entry(ino).and_modify(|file| file.is_visit_refused = true);
    }

    /// Records that a write took effect at `actual` offset.
    pub(crate) fn on_written(&mut self, thread: u32, request: &InFlight, actual: u64) {
        let &InFlight::Write { ino, offset, end, paged, mapped: false } = request else { return };
        let (Some(file), Some(open)) = (self.files.get_mut(&ino), self.open.get_mut(&ino)) else {
            return;
        };
        let span = Span::of_bytes(offset, end);
        if actual != offset {
            file.mark_stale(Span::from_byte(actual.min(offset)));
        } else if !paged {
            file.mark_stale(span);
        } else {
            let reread = open.rereads.on_written(offset, end, thread);
            if reread.is_empty() {
                return;
            }
            file.mark_stale(reread);

            let raises_size = end > file.kernel_size() && end == file.size();
            if raises_size && open.mappable_handles > 0 {
                self.refreshes.entry(ino).or_insert_with(|| Refresh::after_extending_write(end));
            }
            self.refresh(ino, None);
        }
    }

    /// Returns whether a reply must wait for a refresh. Its attributes must have been observed.
    pub(crate) fn hold(
        &mut self,
        now: Time,
        token: Token,
        thread: u32,
        request: &InFlight,
        reply: &mut Reply,
        notifications: &mut Notifications,
    ) -> bool {
        let Some(ino) = request.inode().or(reply.attributes().map(|found| found.ino)) else {
            return false;
        };
        let Some(file) = self.files.get_mut(&ino) else { return false };
        if let Some(found) = reply.attributes() {
            if let InFlight::Visit(_) = request
                && let Some(size) =
                    self.refreshes.get_mut(&ino).and_then(|it| it.answer_visit(file))
            {
                found.size = size;
                return false;
            }
            match request.always_sets_size() {
                true => found.size = file.size_to_set(thread),
                false => file.on_size_found(token, found.size),
            }
        }
        let Some(open) = self.open.get_mut(&ino) else { return false };
        let refresh = self.refreshes.get(&ino);
        match (request, reply) {
            (InFlight::Revalidate { .. }, Reply::Attributes(_)) => {
                open.revalidated_at = Some(now);
                // This request may hold the inode lock, so it cannot wait until an outdated reply
                // is applied. It sets the size again instead.
                if file.take_may_shrink() {
                    let id = notifications.send(Notification::Visit(ino, Visit::Lock));
                    self.lock_waits.insert(id, (ino, Vec::new()));
                }
                if self.lock_waits.values().any(|(awaited, _)| *awaited == ino) {
                    file.mark_resized();
                }
                // The refresh, if any, does the work of the check.
                self.cancel_check(ino);
                self.schedule_check(now, ino);
                self.refresh(ino, Some(token))
            }
            (InFlight::SetAttributes { truncates: true, .. }, _) => {
                let resizing = self.refreshes.get_mut(&ino).filter(|it| it.is_resizing());
                resizing.map(|refresh| refresh.truncation = Some(token)).is_some()
            }
            // Without another handle, the kernel may not know the inode yet.
            (_, Reply::Created(..)) => open.handles > 1 && self.refresh(ino, Some(token)),
            (_, Reply::Attributes(_) | Reply::Entry(_)) => self.refresh(ino, Some(token)),
            (InFlight::Open { .. }, Reply::Opened(_)) | (InFlight::Lock { .. }, Reply::Done) => {
                if file.take_may_revert() {
                    let id = notifications.send(Notification::Visit(ino, Visit::Lock));
                    self.lock_waits.insert(id, (ino, Vec::new()));
                }
                if let Some((_, waiters)) = self.lock_waits.values_mut().rfind(|it| it.0 == ino) {
                    waiters.push(token);
                    return true;
                }
                match request {
                    InFlight::Lock { .. } => self.verify(now, ino, token),
                    _ => self.refresh(ino, Some(token)),
                }
            }
            (&InFlight::ModifyRange { size_min, .. }, &mut Reply::Written(length @ 1..))
                if self.is_old_kernel =>
            {
                file.infer_size(self.clock, file.size().max(size_min + u64::from(length)));
                (open.cached_handles > 0 || open.handles > 1) && self.refresh(ino, Some(token))
            }
            // The kernel would zero the range that it adds, where another mount may have written.
            (&InFlight::ModifyRange { size_min, .. }, Reply::Done)
                if open.mappable_handles > 0
                    && size_min > file.kernel_size()
                    && (file.is_due() || refresh.is_some() || !file.is_leased(now)) =>
            {
                file.infer_size(self.clock, file.size().max(size_min));
                self.refresh(ino, Some(token))
            }
            (&InFlight::Write { end, paged: false, .. }, Reply::Written(_)) => {
                // Keep another thread's reply from raising the size before the writer does: that
                // thread would later zero the rest of the last page, which may hold newer data.
                let uses_pages =
                    open.cached_handles > 0 || open.has_read_pages && open.mappable_handles > 0;
                let extends = uses_pages && end >= file.size();
                if extends {
                    file.mark_resized();
                }
                // A mapping can fault the new data in before the writer has raised the size, and
                // a writeback then zeroes it. Within a refresh, the mount knows when that can be.
                let may_be_zeroed = extends && open.mappable_handles > 0;
                let is_current =
                    !file.has_stale_pages() && (refresh.is_none() || file.pages().is_empty());
                if is_current && !may_be_zeroed {
                    return self.refreshes.get_mut(&ino).is_some_and(|it| it.hold_write(token));
                }
                // Concurrent writes are asynchronous. Holding them all could fill the kernel's
                // background queue, and block the read-ahead that the refresh waits for.
                let waits = *open.held_write.get_or_insert(token) == token;
                self.refresh(ino, waits.then_some(token)) && waits
            }
            (InFlight::Write { mapped: false, .. }, _) => {
                self.refreshes.get_mut(&ino).is_some_and(|it| it.hold_write(token))
            }
            _ => false,
        }
    }

    /// Starts a refresh if the file is open and due. Returns whether one is running, in which case
    /// `waiter` is released after it.
    pub(crate) fn refresh(&mut self, ino: InodeId, waiter: Option<Token>) -> bool {
        let Some(file) = self.files.get(&ino).filter(|_| self.is_open(ino)) else { return false };
        let is_needed = file.is_due() || self.refreshes.contains_key(&ino);
        if is_needed {
            self.refreshes.entry(ino).or_default().join(file, waiter);
            self.ready.push(ino);
        }
        is_needed
    }

    /// Makes sure that a refresh of the open file ends with a visit. Returns whether that is new.
    pub(crate) fn refresh_with_visit(&mut self, ino: InodeId) -> bool {
        let Some(file) = self.files.get_mut(&ino) else { return false };
        if file.is_oversized() && self.refreshes.contains_key(&ino) {
            return false;
        }
        file.doubt_size();
        self.refresh(ino, None)
    }

    /// Like [`Files::refresh`], as the last step of a grant. Later grants skip a current file.
    pub(crate) fn verify(&mut self, now: Time, ino: InodeId, waiter: Token) -> bool {
        let is_held = self.refresh(ino, Some(waiter));
        if !is_held && self.is_leased(now, ino) {
            self.unverified.remove(&ino);
        }
        is_held
    }

    /// Records the effect of a reply that is being sent.
    pub(crate) fn on_reply(
        &mut self,
        now: Time,
        token: Token,
        thread: u32,
        request: &InFlight,
        reply: &mut Reply,
    ) {
        let found = reply.attributes().map(|found| (found.ino, found.size));
        let Some(ino) = request.inode().or(found.map(|(ino, _)| ino)) else { return };
        let Some(file) = self.files.get_mut(&ino) else { return };
        let truncates = matches!(request, InFlight::SetAttributes { truncates: true, .. });
        match found {
            Some((_, size)) if request.always_sets_size() => {
                return file.on_size_set(thread, size, truncates);
            }
            Some((_, size)) => return file.on_size_sent(token, size),
            None => {}
        }
        if let (&InFlight::ModifyRange { size_min, .. }, Reply::Done | Reply::Written(1..)) =
            (request, &*reply)
        {
            let end =
                size_min + if let Reply::Written(length) = *reply { length.into() } else { 0 };
            // See `KernelCache::clamp_copy`, which needs the size before the next attributes come.
            if file.is_oversized() && end > file.size() {
                file.infer_size(self.clock, end);
            }
        }
        match (request, &*reply) {
            (&InFlight::Read { range, paged: true, .. }, Reply::Bytes(bytes)) => {
                if (bytes.len() as u64) < range.length {
                    file.on_short_read(self.clock, token, range.offset + bytes.len() as u64);
                    self.refreshes.entry(ino).and_modify(|refresh| refresh.limit(file.size()));
                }
                let revalidated_at = self.open.get(&ino).and_then(|open| open.revalidated_at);
                let is_fault = revalidated_at.is_none_or(|at| at + REVALIDATION_AGE_MAX <= now);
                if is_fault && !file.is_leased(now) {
                    file.mark_stale(Span::ALL);
                    self.refresh(ino, None);
                }
            }
            (
                &InFlight::Write { offset, mapped: false, paged: false, .. },
                &Reply::Written(length @ 1..),
            ) => file.on_direct_write(thread, offset.saturating_add(length.into())),
            (
                &(InFlight::Write { offset, mapped: false, .. }
                | InFlight::ModifyRange { size_min: offset, .. }),
                &Reply::Written(length @ 1..),
            ) => file.on_size_raised(thread, offset.saturating_add(length.into())),
            (&InFlight::ModifyRange { size_min, .. }, Reply::Done) => {
                file.on_size_raised(thread, size_min)
            }
            // The change may have taken effect in part, or may still do so.
            (
                InFlight::Write { .. }
                | InFlight::ModifyRange { .. }
                | InFlight::SetAttributes { truncates: true, .. },
                Reply::Error(_),
            ) => file.on_lease_lost(),
            _ => return,
        }
        if let Some(open) = self.open.get_mut(&ino) {
            open.cached_write.take_if(|(write, _)| *write == token);
            open.held_write.take_if(|write| *write == token);
        }
        self.schedule_check(now, ino);
    }

    pub(crate) fn on_pages_unlocked(&mut self, ino: InodeId) {
        self.ready.extend(self.refreshes.contains_key(&ino).then_some(ino));
    }

    /// Returns whether the file has pages that survive a recall. Without a lease, only those of a
    /// closed file do: the next open compares the versions, whereas a mapping would just use them.
    pub(crate) fn keep_pages(&mut self, ino: InodeId, data: SurvivingData) -> bool {
        let Some(file) = self.files.get_mut(&ino).filter(|file| !file.pages().is_empty()) else {
            return false;
        };
        match data {
            SurvivingData::Delegated => true,
            SurvivingData::AtVersion(version) => {
                !self.open.contains_key(&ino) && file.end_lease_at(version)
            }
        }
    }

    pub(crate) fn on_lease_lost(&mut self, now: Time, ino: InodeId) {
        self.files.entry(ino).and_modify(|file| file.on_lease_lost());
        self.schedule_check(now, ino);
    }

    pub(crate) fn on_all_leases_lost(&mut self, now: Time) {
        self.files.values_mut().for_each(|file| file.on_lease_lost());
        for ino in self.open.keys().copied().collect::<Vec<_>>() {
            self.schedule_check(now, ino);
        }
    }

    /// Observes a notification that is being sent, for any reason.
    pub(crate) fn on_notification(&mut self, id: u64, notification: &Notification) {
        if let Some((ino, dropped)) = notification.target()
            && self.files.contains_key(&ino)
        {
            self.sent.insert(id, SentNotification { ino, at: self.clock, dropped, writebacks: 0 });
        }
    }

    /// Called when a writeback of the file completes.
    pub(crate) fn on_written_back(&mut self, ino: InodeId, notifications: &mut Notifications) {
        let mut drops = self.sent.values_mut().filter(|sent| sent.dropped.is_some());
        let Some(oldest) = drops.find(|sent| sent.ino == ino) else { return };
        oldest.writebacks += 1;
        // The application may keep dirtying pages, so this is repeated.
        if oldest.writebacks >= SERIAL_WRITEBACKS_MAX && oldest.writebacks.is_power_of_two() {
            notifications.send(Notification::Visit(ino, Visit::WriteBack));
        }
    }

    pub(crate) fn on_visited(&mut self, id: u64, ino: InodeId, size: u64) {
        if let Some((file, refresh)) = self.files.get_mut(&ino).zip(self.refreshes.get_mut(&ino)) {
            refresh.on_visited(id, file, size);
        }
    }

    pub(crate) fn on_notified(&mut self, id: u64) {
        if let Some((ino, waiters)) = self.lock_waits.remove(&id) {
            self.files.entry(ino).and_modify(|file| file.on_reverted());
            for token in waiters {
                if !self.refresh(ino, Some(token)) {
                    self.released.push_back(Released { token, size: None });
                }
            }
        }
        let Some(SentNotification { ino, at, dropped, .. }) = self.sent.remove(&id) else { return };
        if let Some((file, dropped)) = self.files.get_mut(&ino).zip(dropped) {
            file.on_invalidated(at, dropped);
        }
        if let Some((file, refresh)) = self.files.get_mut(&ino).zip(self.refreshes.get_mut(&ino)) {
            refresh.on_notified(id, file);
            refresh.limit(file.size());
            self.ready.push(ino);
            if !refresh.is_resizing() {
                let truncation = refresh.truncation.take();
                self.released.extend(truncation.map(|token| Released { token, size: None }));
            }
        }
    }

    /// Whether [`Files::poll`] may have anything to do.
    pub(crate) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.released.is_empty()
    }

    /// Advances the refreshes, and returns the next request that has stopped waiting.
    pub(crate) fn poll(
        &mut self,
        now: Time,
        requests: &InFlightRequests,
        notifications: &mut Notifications,
    ) -> Option<Released> {
        while self.released.is_empty()
            && let Some(ino) = self.ready.pop()
        {
            let Some(refresh) = self.refreshes.get_mut(&ino) else { continue };
            let file = self.files.get_mut(&ino).expect("only known files are refreshed");
            let unblocked = refresh.unblock(now, requests);
            self.released.extend(unblocked.into_iter().map(|token| Released { token, size: None }));
            let (is_open, is_busy) = (self.open.contains_key(&ino), requests.locks_pages(ino));
            let Some(Refreshed { waiters, size, next }) =
                refresh.advance(now, ino, file, is_open, is_busy, notifications)
            else {
                continue;
            };
            let size = Some(size);
            self.released.extend(waiters.into_iter().map(|token| Released { token, size }));
            self.refreshes.remove(&ino);
            self.refreshes.extend(next.map(|next| (ino, next)));
            self.ready.push(ino);
            self.schedule_check(now, ino);
        }
        self.released.pop_front()
    }

    pub(crate) fn on_deadline(&mut self, now: Time) {
        while let Some(&(at, ino)) = self.checks.first()
            && at <= now
        {
            self.cancel_check(ino);
            let Some(file) = self.files.get_mut(&ino) else { continue };
            if !file.is_leased(now) {
                file.mark_stale(Span::ALL);
            }
            if file.has_stale_pages() {
                self.refresh(ino, None);
            }
        }
        self.ready.extend(self.refreshes.keys());
    }

    pub(crate) fn next_deadline(&self) -> Time {
        let postponed = self.refreshes.values().filter_map(Refresh::deadline);
        postponed.chain(self.checks.first().map(|&(at, _)| at)).min().unwrap_or(Time::NEVER)
    }

    /// Called when the kernel evicts the inode.
    pub(crate) fn forget(&mut self, ino: InodeId) {
        self.files.remove(&ino);
        let waiters = self.refreshes.remove(&ino).into_iter().flat_map(Refresh::into_waiters);
        self.released.extend(waiters.map(|token| Released { token, size: None }));
    }

    pub(crate) fn check_invariants(&self) {
        let handles: u32 = self.open.values().map(|open| open.handles).sum();
        assert_eq!(handles as usize, self.handles.len());
        let checks = self.open.iter().filter_map(|(ino, open)| Some((open.check_at?, *ino)));
        assert_eq!(checks.collect::<BTreeSet<_>>(), self.checks);
        assert!(self.refreshes.keys().all(|ino| self.files.contains_key(ino)));
    }

    fn schedule_check(&mut self, now: Time, ino: InodeId) {
        if self.is_open(ino) && (self.has_stale_pages(ino) || !self.is_leased(now, ino)) {
            self.unverified.insert(ino);
        }
        if let Some(open) = self.open.get_mut(&ino).filter(|open| open.check_at.is_none())
            && let Some(file) = self.files.get(&ino)
            && (file.has_stale_pages() || !file.pages().is_empty() && !file.is_leased(now))
        {
            self.checks.insert((*open.check_at.insert(now + limits::STALE_PAGES_AGE_MAX), ino));
        }
    }

    fn cancel_check(&mut self, ino: InodeId) {
        if let Some(at) = self.open.get_mut(&ino).and_then(|open| open.check_at.take()) {
            self.checks.remove(&(at, ino));
        }
    }
}
