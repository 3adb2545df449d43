//! Keeps the kernel's dentry, attribute and page caches coherent with the cluster.
//!
//! This state machine sits between the kernel and the translator, which turns kernel requests into
//! client calls. It assigns a TTL to each reply and turns each delegation recall into kernel
//! invalidations. A *lease* is a delegation together with its expiry time; see [`Leases`]. Unless
//! the `relaxed=` option is set, a TTL never outlasts the lease that covers it.
//!
//! The design relies on this behavior of Linux 6.18 (fs/fuse/dir.c, inode.c, file.c, readdir.c):
//!
//! - The kernel ignores the attributes in a reply if the inode was invalidated after the request
//!   was sent. We call such a request *superseded*. Replies to SETATTR, LINK and CREATE are always
//!   applied, so they get a zero TTL if the kernel may already know the inode.
//! - A lookup, listing or directory modification holds the directory lock until its reply arrives.
//!   Invalidating a dentry takes the same lock, so it cannot race with a reply that adds the
//!   dentry.
//! - The kernel keeps a dentry *epoch* per mount (unrelated to the cluster map's epoch).
//!   Incrementing it ([`KernelInvalidation::AllNames`]) invalidates all dentries. A dentry from a
//!   lookup or create gets the epoch in which the request began, but a dentry from READDIRPLUS gets
//!   the epoch in which the reply is processed. An increment therefore misses READDIRPLUS replies
//!   in flight.
//! - A renamed dentry keeps its TTL and epoch.
//! - Once the attributes have expired, a cached read first sends GETATTR ([`Request::Revalidate`]).
//!   Unlike for stat and fstat, that request carries a file handle. If the size or mtime changed,
//!   the kernel drops all pages before reading. Stale pages are therefore harmless as long as the
//!   attributes have a zero TTL, each reply shows a new mtime, and the request is not superseded.
//!   `ReaderQueue` handles the last condition, and [`Sizes`] keeps the size current.
//! - Invalidating an inode that the kernel does not know has no effect. The mount retries until the
//!   kernel has processed the reply that introduces the inode, or a FORGET for it arrives.
//! - An open without FOPEN_KEEP_CACHE drops the pages some time after the reply.
//!
//! Symlink targets can be cached forever, because they are immutable and inode numbers are never
//! reused.

mod in_flight;
mod invalidations;
mod page_drops;
mod pages;
mod reader_queue;
mod sizes;
mod snap_dirs;
mod ttl;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_client::Invalidation;
use dfs_proto::countdown::Countdown;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId};

use crate::fs::requests::{
    CachePolicy, ContentCache, Handle, KernelInvalidation, Reply, Request, Token, WriteKind,
};
use in_flight::{InFlight, InFlightRequests, supersedes};
use invalidations::{
    InvalidationId, InvalidationOutput, Invalidations, RecallConditions, RecallId,
};
use page_drops::PageDrops;
use pages::{Access, Pages, StaleMark};
use reader_queue::{Delayed, QueueOutput, ReaderQueue, ReaderReply};
use sizes::Sizes;
use snap_dirs::SnapDirs;
use ttl::Ttls;

pub use sizes::SizeExtension;
pub use ttl::Leases;

/// If the kernel revalidated a file this recently, we expect it to do so again before the next
/// read, and to drop stale pages itself.
const REVALIDATION_AGE_MAX: Duration = Duration::from_secs(1);

/// An action for the owner of the [`KernelCache`].
#[derive(Debug, PartialEq)]
pub enum CacheOutput {
    Reply {
        token: u64,
        reply: Reply,
        policy: CachePolicy,
    },
    Invalidate {
        id: u64,
        invalidation: KernelInvalidation,
    },
    /// The recall or writeback with this ID is complete.
    RecallDone {
        id: u64,
    },
}

/// Tracks what the kernel has cached, assigns TTLs and issues invalidations.
#[derive(Debug, Default)]
pub struct KernelCache {
    ttls: Ttls,
    pages: Pages,
    sizes: Sizes,
    invalidations: Invalidations,
    requests: InFlightRequests,
    /// Handles whose reads and writes go through the kernel's page cache.
    caching_handles: BTreeSet<Handle>,
    /// The one handle per directory that may fill the kernel's readdir cache. A listing includes
    /// only entries that existed when it began. If two handles filled the cache alternately, the
    /// older one would mark it complete too early, hiding newer entries from later readers.
    listing_handles: BTreeMap<InodeId, Handle>,
    page_drops: PageDrops,
    /// *Readers*: threads that are revalidating attributes before a cached read.
    readers: ReaderQueue,
    /// Files whose readers are waiting for a page invalidation. Each value is the logical time at
    /// which the readers began to wait. An invalidation sent before then does not release them.
    readers_await_drop: BTreeMap<InodeId, StaleMark>,
    /// A counter that makes each result of [`KernelCache::fake_mtime`] differ from the previous
    /// one.
    fake_mtimes: u32,
    /// Inodes whose pages are dropped as soon as the current reply is sent.
    drop_after_reply: Vec<InodeId>,
    snap_dirs: SnapDirs,
    /// Replies that are held until the kernel's cached mode of an inode is invalidated. A mode
    /// changes without the kernel's knowledge when a write clears setuid or setgid, and when a
    /// `.snap` directory inherits a change to its parent (see `snap_dirs`).
    awaiting_mode_invalidation: BTreeMap<InodeId, Vec<(Token, Reply)>>,
    /// Upcoming recalls that must wait for the writeback of dirty mapped pages.
    write_back_recalls: BTreeSet<u64>,
    /// Whether the kernel allows shared mappings of files opened with `FOPEN_DIRECT_IO`.
    can_map_uncached: bool,
    /// Read replies of at least this size are sent asynchronously.
    async_reply_bytes_min: Option<usize>,
    /// The reads whose asynchronous replies are not sent yet. Their pages are still locked.
    unsent_replies: BTreeMap<Token, InFlight>,
    outputs: VecDeque<CacheOutput>,
}

impl KernelCache {
    /// Creates the state for a new mount. `relaxed` is the minimum TTL for dentries and attributes,
    /// which applies even without a lease.
    pub fn new(relaxed: Duration) -> Self {
        let ttls = Ttls::new(relaxed);
        KernelCache {
            ttls,
            invalidations: Invalidations::new(false),
            can_map_uncached: true,
            ..KernelCache::default()
        }
    }

    /// Sets whether the kernel supports [`KernelInvalidation::AllNames`]. If not, a recall may have
    /// to wait for dentries to expire.
    pub fn set_can_forget_all_names(&mut self, supported: bool) {
        self.invalidations.set_can_forget_all_names(supported);
        self.ttls.set_can_forget_all_names(supported);
    }

    /// Sets whether the kernel allows shared mappings of files opened with `FOPEN_DIRECT_IO`. If
    /// not, every mappable file uses the page cache.
    pub fn set_can_map_uncached(&mut self, supported: bool) {
        self.can_map_uncached = supported;
    }

    /// Returns the inode whose data version must be fetched from the client before this request
    /// starts. Without the version, the request's pages would be considered stale.
    pub fn inode_to_probe(&self, now: Time, request: &Request, leases: &Leases) -> Option<InodeId> {
        let ino = match request {
            Request::Read { ino, .. } | Request::Write { ino, .. } => *ino,
            Request::Open { ino, mode } if !mode.direct && self.pages.has_valid_pages(*ino) => *ino,
            _ => return None,
        };
        ((leases.content)(ino).is_some() && !self.pages.is_version_known(now, ino)).then_some(ino)
    }

    /// Injects a bug for tests: attribute TTLs are derived from leases that were already lost.
    pub fn inject_bug(&mut self) {
        self.ttls.inject_bug();
    }

    /// Observes a kernel request before it is processed. `directory` is the handle's inode if the
    /// request reads or releases a directory handle.
    pub fn on_request(
        &mut self,
        now: Time,
        token: u64,
        thread: u32,
        request: &Request,
        directory: Option<InodeId>,
        leases: &Leases,
    ) {
        let token = Token(token);
        self.snap_dirs.on_request(token, request);
        // A new request proves that the kernel has processed the thread's previous reply. A
        // writeback of mapped pages is the exception, because processing that reply can trigger it.
        if !matches!(request, Request::Write { kind: WriteKind::Mapped, .. }) {
            if let Some((ino, size)) = self.readers.on_thread_request(now, thread) {
                self.sizes.on_accepted(ino, size);
            }
            self.run_reader_queue(now);
        }
        match request {
            Request::Revalidate { ino } => {
                if self.pages.is_stale(*ino) || (leases.content)(*ino).is_none() {
                    self.page_drops.on_revalidate(now, *ino);
                }
                self.readers.on_request(*ino, token);
                self.sizes.on_revalidate(*ino, token);
            }
            Request::Read { ino, .. } | Request::Write { ino, .. } => self.pages.begin_io(
                now,
                *ino,
                token,
                (leases.content)(*ino),
                Access::from_request(request),
            ),
            Request::ReadDirectory { .. } => {
                let Some(ino) = directory else { return };
                let lease = (leases.listing)(ino);
                // Listings have no data version, so pass 0. A cached listing is valid as long as
                // the lease is held.
                self.pages.on_attributes(now, ino, 0, lease);
                self.pages.begin_io(now, ino, token, lease, Access::Nothing);
            }
            Request::Rename { from_parent, to_parent, mode, .. } => {
                let is_unleased = self.ttls.on_rename(now, *from_parent, *to_parent, *mode, leases);
                if is_unleased {
                    self.invalidations.invalidate_all_dentries(self.pages.last_stale_mark());
                    self.advance(now);
                }
            }
            Request::Release { handle } | Request::ReleaseDirectory { handle } => {
                self.caching_handles.remove(handle);
                if let Some(ino) = directory
                    && self.listing_handles.get(&ino) == Some(handle)
                {
                    self.listing_handles.remove(&ino);
                }
            }
            _ => {}
        }
        if let Some(in_flight) = InFlight::from_request(request, directory, |handle| {
            self.caching_handles.contains(handle)
        }) {
            self.requests.begin(token, thread, in_flight);
        }
    }

    /// Records that the write `token` was applied at `offset`. Called before its reply.
    pub fn on_written(
        &mut self,
        now: Time,
        token: u64,
        offset: u64,
        attributes: &Attributes,
        leases: &Leases,
    ) {
        let token = Token(token);
        let Some(&(_, InFlight::Write { ino, offset: kernel_offset, paged, .. })) =
            self.requests.get(token)
        else {
            return;
        };
        self.pages.on_attributes(now, ino, attributes.data_version, (leases.content)(ino));
        self.pages.on_written(ino, token);
        if paged && offset != kernel_offset {
            // An append landed at a different offset than where the kernel cached it.
            self.pages.mark_stale(ino);
            self.page_drops.schedule_check(now, ino);
        }
    }

    /// Records the attributes fetched for [`KernelCache::inode_to_probe`].
    pub fn on_attributes(&mut self, now: Time, attributes: &Attributes, leases: &Leases) {
        let Attributes { ino, data_version, .. } = *attributes;
        self.pages.on_attributes(now, ino, data_version, (leases.content)(ino));
    }

    /// Sends or queues the reply to a request. `lookups` returns the kernel's lookup count for an
    /// inode.
    pub fn on_reply(
        &mut self,
        now: Time,
        token: u64,
        reply: Reply,
        lookups: impl Fn(InodeId) -> u64,
        leases: &Leases,
    ) {
        let token = Token(token);
        if let Some(ino) = self.snap_dirs.on_reply(token).filter(|ino| lookups(*ino) > 0) {
            self.awaiting_mode_invalidation.entry(ino).or_default().push((token, reply));
            self.invalidations.invalidate_attributes(ino, self.pages.last_stale_mark());
            return self.advance(now);
        }
        match (self.requests.get(token), &reply) {
            (Some(&(thread, InFlight::Revalidate { ino })), Reply::Attributes(attributes))
                if attributes.kind == FileKind::File =>
            {
                self.attributes(now, attributes, leases);
                let has_grown = self.sizes.on_size_known(ino, token, attributes.size);
                // The kernel already has this size if it has used it to read valid pages.
                let is_current =
                    self.pages.has_valid_pages(ino) && self.sizes.was_read_at(ino, attributes.size);
                if self.must_revalidate(ino, leases) || has_grown && !is_current {
                    if has_grown || self.requests.may_resize(ino, attributes.size) {
                        self.readers.supersede(now, ino, None);
                    }
                    self.readers
                        .add_reply(now, ReaderReply { token, thread, attributes: *attributes });
                    return self.run_reader_queue(now);
                }
            }
            (Some(&(_, InFlight::SetAttributes { ino, truncates: true })), _)
                if self.sizes.is_extending(ino) =>
            {
                let until = now + sizes::EXTENSION_WAIT_MAX;
                self.readers.delay(now, ino, until, Delayed::Reply { token, reply });
                return self.run_reader_queue(now);
            }
            (Some((_, in_flight)), _) => {
                if let Some((ino, timeout)) = supersedes(in_flight, &reply)
                    && self.readers.has_reader(ino)
                    && self.must_revalidate(ino, leases)
                {
                    self.readers.delay(now, ino, now + timeout, Delayed::Reply { token, reply });
                    return self.run_reader_queue(now);
                }
            }
            _ => {}
        }
        self.reply(now, token, reply, lookups, leases);
        self.run_reader_queue(now);
    }

    /// Whether the kernel must revalidate the file and drop its pages before each cached read.
    fn must_revalidate(&self, ino: InodeId, leases: &Leases) -> bool {
        self.pages.is_stale(ino) || (self.ttls.is_strict() && (leases.content)(ino).is_none())
    }

    /// Processes the outputs of the `ReaderQueue`.
    fn run_reader_queue(&mut self, now: Time) {
        while let Some(output) = self.readers.poll() {
            match output {
                QueueOutput::Reply(ReaderReply { token, mut attributes, .. }) => {
                    self.fake_mtime(&mut attributes);
                    let reply = Reply::Attributes(attributes);
                    if let Some((_, request)) = self.requests.end(token) {
                        self.sizes.on_reply(token, &request, &reply, |_| false);
                    }
                    self.outputs.push_back(CacheOutput::Reply {
                        token: token.0,
                        reply,
                        policy: CachePolicy::default(),
                    });
                }
                QueueOutput::DropPages(ino) => {
                    self.sizes.on_dropping(ino);
                    self.pages.mark_stale(ino);
                    self.readers_await_drop.insert(ino, self.pages.last_stale_mark());
                    self.drop_pages(now, ino);
                }
                QueueOutput::Release(Delayed::Reply { token, reply }) => {
                    self.reply_uncached(now, token, reply)
                }
                QueueOutput::Release(Delayed::Recall { id, what, kernel_has_inode }) => {
                    self.recall(now, id, what, kernel_has_inode)
                }
            }
            self.advance(now);
        }
    }

    /// Sends a delayed reply as if no lease were held, because the leases may have expired since.
    fn reply_uncached(&mut self, now: Time, token: Token, reply: Reply) {
        self.reply(now, token, reply, |_| u64::MAX, &Leases::NONE);
    }

    /// Invalidates the attributes after a write cleared setuid or setgid. Called before the reply
    /// to that write. Linux refreshes only times and size after a write, so it would keep reporting
    /// the old mode, and use it for exec.
    pub fn on_set_id_cleared(&mut self, now: Time, ino: InodeId) {
        self.awaiting_mode_invalidation.entry(ino).or_default();
        self.invalidations.invalidate_attributes(ino, self.pages.last_stale_mark());
        self.advance(now);
    }

    /// Called before sending `thread` a reply that supersedes the file's pending revalidations,
    /// making the kernel ignore their replies. `paged` is set for the reply to a write through the
    /// page cache.
    fn supersede(&mut self, now: Time, ino: InodeId, thread: u32, paged: bool, leases: &Leases) {
        if paged && self.readers.has_active_reader(ino) {
            // One reader was sent a reply that should make the kernel drop the stale pages. If the
            // kernel processes this write first, it will ignore that reply, so drop the pages
            // explicitly.
            self.pages.mark_stale(ino);
            self.invalidations.drop_pages(ino, self.pages.last_stale_mark());
            self.advance(now);
        }
        let must_revalidate = self.must_revalidate(ino, leases);
        self.readers.supersede(now, ino, must_revalidate.then_some(thread));
    }

    /// Sends a reply with its cache policy. A write reply is held while the kernel may still cache
    /// a cleared setuid or setgid bit.
    fn reply(
        &mut self,
        now: Time,
        token: Token,
        reply: Reply,
        lookups: impl Fn(InodeId) -> u64,
        leases: &Leases,
    ) {
        // Writebacks of mapped pages are exempt, because no application waits for their replies.
        let written_file = match self.requests.get(token) {
            Some((_, InFlight::Write { ino, mapped: false, .. })) => Some(ino),
            Some((_, InFlight::ModifyRange { ino, .. })) => Some(ino),
            _ => None,
        };
        if let Some(waiting) =
            written_file.and_then(|ino| self.awaiting_mode_invalidation.get_mut(ino))
        {
            return waiting.push((token, reply));
        }
        let request = self.requests.end(token);
        let policy = request
            .as_ref()
            .map(|(thread, request)| {
                self.policy(now, token, *thread, request, &reply, lookups, leases)
            })
            .unwrap_or_default();
        let is_async = matches!(&reply, Reply::Bytes(bytes)
            if self.async_reply_bytes_min.is_some_and(|min| bytes.len() >= min));
        self.outputs.push_back(CacheOutput::Reply { token: token.0, reply, policy });
        match request {
            Some((_, request)) if is_async => _ = self.unsent_replies.insert(token, request),
            Some((_, request)) => self.unlock_pages(&request),
            None => {}
        }
        while let Some(ino) = self.drop_after_reply.pop() {
            self.drop_pages(now, ino);
        }
        self.advance(now);
    }

    /// Lets the driver send read replies of at least `bytes_min` bytes asynchronously.
    pub(super) fn enable_async_replies(&mut self, bytes_min: usize) {
        self.async_reply_bytes_min = Some(bytes_min);
    }

    pub(super) fn enable_size_extensions(&mut self) {
        self.sizes.is_enabled = true;
    }

    pub(super) fn poll_size_extension(&mut self) -> Option<SizeExtension> {
        self.sizes.poll_extension()
    }

    /// Records a file size that the kernel got without a lookup, such as from READDIRPLUS.
    pub(super) fn on_size_offered(&mut self, ino: InodeId, size: u64) {
        self.sizes.on_offered(ino, size);
    }

    pub(super) fn is_async_reply(&self, token: u64) -> bool {
        self.unsent_replies.contains_key(&Token(token))
    }

    /// Called when the kernel has received an asynchronous reply.
    pub(super) fn on_reply_sent(&mut self, now: Time, token: u64) {
        if let Some(request) = self.unsent_replies.remove(&Token(token)) {
            self.unlock_pages(&request);
            self.advance(now);
            self.run_reader_queue(now);
        }
    }

    fn unlock_pages(&mut self, request: &InFlight) {
        if let Some(ino) = self.requests.unlock_pages(request) {
            self.send_postponed(ino);
        }
    }

    /// Handles a recall by invalidating everything that the kernel cached under the lease.
    pub fn on_recall(
        &mut self,
        now: Time,
        id: u64,
        what: Invalidation,
        lookups: impl Fn(InodeId) -> u64,
    ) {
        let (Invalidation::Inode { ino }
        | Invalidation::Name { directory: ino, .. }
        | Invalidation::Names { directory: ino }) = what;
        self.pages.on_lease_lost(ino);
        let kernel_has_inode = lookups(ino) > 0 || ino == dfs_proto::types::ROOT;
        if matches!(what, Invalidation::Inode { .. }) && self.readers.has_active_reader(ino) {
            let until = now + limits::READER_WAIT_MAX;
            self.readers.delay(now, ino, until, Delayed::Recall { id, what, kernel_has_inode });
        } else {
            self.recall(now, id, what, kernel_has_inode);
        }
        self.run_reader_queue(now);
    }

    /// Marks the upcoming recall `id` as the recall of a write delegation. Such a recall waits for
    /// the page writeback even if requests hold page locks. That cannot deadlock, because none of
    /// this mount's requests waits for the recall.
    pub fn mark_write_recall(&mut self, id: u64) {
        self.write_back_recalls.insert(id);
    }

    /// Makes the kernel write back and drop the file's pages. Emits [`CacheOutput::RecallDone`]
    /// with `id` on completion or after `timeout`.
    pub fn write_back(&mut self, now: Time, id: u64, ino: InodeId, timeout: Duration) {
        let conditions =
            RecallConditions { writeback_timeout: Some(timeout), ..RecallConditions::default() };
        let mark = self.pages.last_stale_mark();
        self.invalidations.begin_recall(now, RecallId(id), mark, vec![ino], None, conditions);
        self.advance(now);
    }

    /// Like [`KernelCache::write_back`], but for page ranges ([`KernelInvalidation::Pages`]).
    pub fn drop_parts(
        &mut self,
        now: Time,
        id: u64,
        parts: Vec<KernelInvalidation>,
        timeout: Duration,
    ) {
        let mark = self.pages.last_stale_mark();
        self.invalidations.begin_drop(RecallId(id), mark, parts, Countdown::new(now, timeout));
        self.advance(now);
    }

    /// Whether the request is a write that bypasses the kernel's page cache.
    pub fn bypasses_pages(&self, request: &Request) -> bool {
        matches!(request, Request::Write { handle, kind, .. }
            if *kind != WriteKind::Mapped && !self.caching_handles.contains(handle))
    }

    /// Whether the kernel may have cached pages of the file.
    pub fn has_pages(&self, ino: InodeId) -> bool {
        self.pages.has_pages(ino)
    }

    /// Whether the kernel may have stale pages of the file. `leased` is whether the lease under
    /// which pages were read is still valid.
    pub fn may_have_old_pages(&self, ino: InodeId, leased: bool) -> bool {
        self.pages.is_stale(ino)
            || self.pages.may_receive_stale(ino)
            || (!leased && self.has_pages(ino))
    }

    /// Starts a recall. `kernel_has_inode` is whether the kernel has the inode cached.
    fn recall(&mut self, now: Time, id: u64, what: Invalidation, kernel_has_inode: bool) {
        let (ino, name) = match what {
            Invalidation::Inode { ino } => (ino, None),
            Invalidation::Name { directory, name } => (directory, Some(Some(name))),
            Invalidation::Names { directory } => (directory, Some(None)),
        };
        let inodes = if kernel_has_inode { vec![ino] } else { Vec::new() };
        let mut conditions = RecallConditions::default();
        if name.is_some() {
            conditions.dentry_expiry = self.ttls.dentry_expiry(now, ino);
            conditions.directory_locked = self.requests.locks_directory(ino);
            conditions.just_listed = self.ttls.was_just_listed(now, ino);
            if conditions.directory_locked || name == Some(None) {
                self.ttls.on_contention(now, ino);
            }
        }
        conditions.pages_locked = self.requests.locks_pages(ino);
        conditions.writeback_timeout =
            self.write_back_recalls.remove(&id).then_some(limits::MAPPED_RECALL_WAIT_MAX);
        let name = name
            .flatten()
            .map(|name| KernelInvalidation::Entry { parent: ino, name: name.as_bytes().to_vec() });
        let mark = self.pages.last_stale_mark();
        let pages_remain =
            self.invalidations.begin_recall(now, RecallId(id), mark, inodes, name, conditions);
        if pages_remain && self.pages.is_stale(ino) {
            self.drop_pages(now, ino);
        }
        self.advance(now);
    }

    /// Called when an invalidation or a [`SizeExtension`] completes.
    pub fn on_invalidated(&mut self, now: Time, id: u64) {
        if let Some(ino) = self.sizes.on_extended(id) {
            // The extension also superseded requests that have yet to arrive, which matters only
            // if pages were read since the invalidation.
            let unknown_thread = self.pages.has_pages(ino).then_some(0);
            self.readers.supersede(now, ino, unknown_thread);
            self.readers.on_dropped(now, ino);
        }
        self.invalidations.on_invalidated(InvalidationId(id), self.pages.last_stale_mark());
        self.advance(now);
        self.run_reader_queue(now);
    }

    /// Called when invalidation `id` fails because the kernel does not know the inode.
    pub fn on_unknown_inode(&mut self, now: Time, id: u64) {
        self.invalidations.on_unknown_inode(now, InvalidationId(id));
    }

    /// Called when the kernel evicts an inode.
    pub fn on_forget(&mut self, ino: InodeId) {
        self.pages.forget(ino);
        self.sizes.forget(ino);
        self.ttls.forget(ino);
        self.snap_dirs.forget(ino);
        self.page_drops.forget(ino);
        self.invalidations.on_forget(ino);
    }

    /// Called when the session, and with it every lease, is lost.
    pub fn on_session_lost(&mut self, now: Time) {
        self.invalidations.discard_recalls();
        self.write_back_recalls.clear();
        self.readers.discard_recalls();
        self.pages.on_all_leases_lost();
        self.pages
            .stale_inodes()
            .into_iter()
            .for_each(|ino| self.page_drops.schedule_check(now, ino));
    }

    /// Invalidates all dentries and the attributes of the `open` inodes after a system suspend.
    /// Other attributes are refreshed by the next lookup.
    pub fn on_wake(&mut self, now: Time, open: impl Iterator<Item = InodeId>) {
        self.ttls.on_wake(now);
        let mark = self.pages.last_stale_mark();
        self.invalidations.invalidate_all_dentries(mark);
        open.for_each(|ino| self.invalidations.invalidate_attributes(ino, mark));
        self.advance(now);
        self.run_reader_queue(now);
    }

    /// Handles expired timers.
    pub fn on_deadline(&mut self, now: Time, lookups: impl Fn(InodeId) -> u64) {
        self.invalidations.retry(now, self.pages.last_stale_mark(), |ino| lookups(ino) > 0);
        self.invalidations.on_deadline(now, self.pages.last_stale_mark());
        while let Some(ino) = self.page_drops.next_check(now) {
            // As long as the kernel keeps revalidating the file, it drops stale pages itself.
            if self.page_drops.was_revalidated(now, ino, limits::STALE_PAGES_AGE_MAX)
                || self.invalidations.in_flight() >= limits::INVALIDATIONS_IN_FLIGHT_MAX / 2
            {
                self.page_drops.skip_check(now, ino);
            } else if self.pages.is_stale(ino) && !self.invalidations.is_dropping(ino) {
                self.drop_pages(now, ino);
            }
        }
        self.page_drops.overdue(now).into_iter().for_each(|ino| self.send_postponed(ino));
        self.readers.on_deadline(now);
        self.advance(now);
        self.run_reader_queue(now);
    }

    /// When to call [`KernelCache::on_deadline`].
    pub fn next_deadline(&self) -> Time {
        let pages = self.page_drops.next_deadline();
        self.invalidations.next_deadline().min(pages).min(self.readers.next_deadline())
    }

    pub fn poll(&mut self) -> Option<CacheOutput> {
        self.outputs.pop_front()
    }

    /// Number of inodes whose page cache state is tracked.
    pub fn len(&self) -> usize {
        self.pages.len()
    }

    /// Whether no inode is tracked.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        self.invalidations.check_invariants();
        self.readers.check_invariants();
        self.page_drops.check_invariants(|ino| self.requests.locks_pages(ino));
    }

    /// Perturbs the mtime by changing its nanoseconds, so that the kernel drops all pages before it
    /// reads. An invalidation would not work here: it would supersede this reply, and the read
    /// would miss a truncation.
    fn fake_mtime(&mut self, attributes: &mut Attributes) {
        self.fake_mtimes = self.fake_mtimes % 999_999 + 1;
        attributes.mtime.nanos = (attributes.mtime.nanos + self.fake_mtimes) % 1_000_000_000;
    }

    /// Invalidates the inode's pages. If in-flight requests have some of the pages locked, first
    /// waits briefly for those requests.
    fn drop_pages(&mut self, now: Time, ino: InodeId) {
        if self.requests.locks_pages(ino) {
            self.page_drops.postpone(now, ino);
        } else {
            self.invalidations.drop_pages(ino, self.pages.last_stale_mark());
        }
    }

    /// Sends the invalidation that [`KernelCache::drop_pages`] postponed, if any.
    fn send_postponed(&mut self, ino: InodeId) {
        if self.page_drops.take_postponed(ino) {
            self.invalidations.drop_pages(ino, self.pages.last_stale_mark());
        }
    }

    /// Processes the outputs of [`Invalidations`].
    fn advance(&mut self, now: Time) {
        while let Some(output) = self.invalidations.poll() {
            match output {
                InvalidationOutput::Send { id: InvalidationId(id), invalidation } => {
                    if let KernelInvalidation::Inode { ino }
                    | KernelInvalidation::Pages { ino, .. }
                    | KernelInvalidation::Attributes { ino } = invalidation
                    {
                        self.readers.supersede(now, ino, None);
                    }
                    self.outputs.push_back(CacheOutput::Invalidate { id, invalidation });
                }
                InvalidationOutput::RecallDone { id: RecallId(id) } => {
                    self.outputs.push_back(CacheOutput::RecallDone { id })
                }
                InvalidationOutput::AttributesDropped { ino } => {
                    for (token, reply) in
                        self.awaiting_mode_invalidation.remove(&ino).unwrap_or_default()
                    {
                        self.reply_uncached(now, token, reply);
                    }
                }
                InvalidationOutput::PagesDropped { ino, mark } => {
                    self.pages.on_pages_dropped(ino, mark);
                    if self.readers_await_drop.get(&ino).is_some_and(|&since| since <= mark) {
                        self.readers_await_drop.remove(&ino);
                        // An extension could arrive after the truncation has set the size.
                        if self.requests.truncates(ino) || !self.sizes.extend(ino) {
                            self.readers.on_dropped(now, ino);
                        }
                    }
                    if self.pages.is_stale(ino) {
                        self.page_drops.schedule_check(now, ino);
                    }
                }
            }
        }
    }

    /// Records a reply's effect on the kernel's caches and returns its cache policy.
    fn policy(
        &mut self,
        now: Time,
        token: Token,
        thread: u32,
        request: &InFlight,
        reply: &Reply,
        lookups: impl Fn(InodeId) -> u64,
        leases: &Leases,
    ) -> CachePolicy {
        if let Some((ino, _)) = supersedes(request, reply) {
            let paged = matches!(request, InFlight::Write { paged: true, .. });
            self.supersede(now, ino, thread, paged, leases);
        }
        self.sizes.on_reply(token, request, reply, |ino| (leases.content)(ino).is_some());
        let mut policy = CachePolicy::default();
        match (request, reply) {
            (InFlight::Attributes, Reply::Attributes(attributes) | Reply::Entry(attributes)) => {
                policy.attributes = self.attributes(now, attributes, leases)
            }
            (&InFlight::Revalidate { ino }, reply) => {
                self.readers.remove_request(now, ino, token);
                if let Reply::Attributes(attributes) = reply {
                    policy.attributes = self.attributes(now, attributes, leases);
                    self.readers.supersede(now, ino, None);
                }
            }
            // Zero TTL, because the kernel applies these attributes even if they are outdated.
            (InFlight::SetAttributes { .. }, Reply::Attributes(attributes)) => {
                _ = self.attributes(now, attributes, leases)
            }
            (
                InFlight::Name { parents: [parent, _], name, cacheable },
                Reply::Entry(attributes),
            ) => {
                let ttl = self.attributes(now, attributes, leases);
                policy.entry =
                    self.ttls.name(now, *parent, name.as_ref(), Some(attributes.ino), leases);
                policy.attributes = if *cacheable { ttl } else { Duration::ZERO };
            }
            (InFlight::Name { parents: [parent, _], name, .. }, Reply::Absent) => {
                policy.entry = self.ttls.name(now, *parent, name.as_ref(), None, leases);
            }
            (InFlight::Create { parent, name, direct }, Reply::Created(handle, attributes)) => {
                let ttl = self.attributes(now, attributes, leases);
                // The count includes this reply, so 1 means that the inode is new to the kernel.
                if lookups(attributes.ino) <= 1 {
                    policy.entry = self
                        .ttls
                        .name(now, *parent, name.as_ref(), Some(attributes.ino), leases)
                        .min(ttl);
                    policy.attributes = policy.entry;
                }
                policy.content = self.content_cache(now, attributes.ino, *direct, leases);
                self.on_opened(*handle, policy.content);
            }
            (&InFlight::Open { ino, direct, truncate }, Reply::Opened(handle)) => {
                policy.content = self.content_cache(now, ino, direct, leases);
                if truncate && policy.content == ContentCache::Keep {
                    policy.content = ContentCache::Refill;
                }
                self.on_opened(*handle, policy.content);
            }
            (&InFlight::OpenDirectory { ino }, Reply::Opened(handle)) => {
                policy.content = self.listing_cache(ino, *handle, leases);
                self.on_opened(*handle, policy.content);
            }
            _ => policy.entries = self.on_io_completed(now, token, thread, request, reply, leases),
        }
        policy
    }

    /// Records what a completed read, write or listing added to the page cache. Returns the entry
    /// TTLs for READDIRPLUS.
    fn on_io_completed(
        &mut self,
        now: Time,
        token: Token,
        thread: u32,
        request: &InFlight,
        reply: &Reply,
        leases: &Leases,
    ) -> Vec<Duration> {
        match (request, reply) {
            (&InFlight::Read { ino, paged: true, .. }, Reply::Bytes(_)) => {
                self.on_pages_filled(now, ino, token, (leases.content)(ino))
            }
            // Schedule a check instead of invalidating now. If the writer reads next, an
            // invalidation could supersede the revalidation that fetches the file size; see
            // `on_pages_filled`.
            (&InFlight::Write { ino, paged: true, .. }, Reply::Written(_)) => {
                let are_valid = self.pages.end_io(ino, token, (leases.content)(ino));
                if !are_valid {
                    self.page_drops.schedule_check(now, ino);
                }
            }
            (&InFlight::List { ino, paged }, Reply::Listing(listing)) => {
                if paged {
                    self.on_pages_filled(now, ino, token, (leases.listing)(ino));
                } else {
                    self.pages.cancel_io(ino, token);
                }
                if listing.plus {
                    let pages = &self.pages;
                    let mut ttls = self.ttls.entries(now, ino, listing, leases, |attributes| {
                        let Attributes { ino, data_version, .. } = *attributes;
                        pages.would_be_stale(now, ino, data_version, (leases.content)(ino))
                    });
                    // The kernel may block on a page lock partway through this reply. A recall
                    // during that wait would miss the entries not yet cached, so give those a zero
                    // TTL.
                    let cacheable_count =
                        self.requests.entries_before_wait(&listing.entries[listing.start..]);
                    ttls[cacheable_count..].fill(Duration::ZERO);
                    for entry in &listing.entries[listing.start..] {
                        self.supersede(now, entry.attributes.ino, thread, false, leases);
                    }
                    return ttls;
                }
            }
            (
                &(InFlight::Read { ino, .. }
                | InFlight::Write { ino, .. }
                | InFlight::List { ino, .. }),
                _,
            ) => {
                let has_stale_pages = self.pages.cancel_io(ino, token);
                if has_stale_pages {
                    self.page_drops.schedule_check(now, ino);
                }
            }
            _ => {}
        }
        Vec::new()
    }

    /// Records the attributes in a reply and returns their TTL.
    fn attributes(&mut self, now: Time, attributes: &Attributes, leases: &Leases) -> Duration {
        let ino = attributes.ino;
        if attributes.kind == FileKind::File {
            self.pages.on_attributes(now, ino, attributes.data_version, (leases.content)(ino));
            if self.pages.is_stale(ino) {
                return Duration::ZERO;
            }
        }
        self.snap_dirs.on_attributes(attributes);
        self.ttls.attributes(now, attributes, leases)
    }

    /// Chooses the page cache mode for a file being opened.
    fn content_cache(
        &mut self,
        now: Time,
        ino: InodeId,
        direct: bool,
        leases: &Leases,
    ) -> ContentCache {
        let is_leased = (leases.content)(ino).is_some() || !self.ttls.is_strict();
        // Without a lease the pages are dropped before each read, so caching is pure overhead.
        // Older kernels still need the page cache for shared mappings.
        if direct || (!is_leased && self.can_map_uncached) {
            return ContentCache::Bypass;
        }
        if self.pages.is_stale(ino) {
            self.drop_pages(now, ino);
        }
        if self.pages.are_current(now, ino) { ContentCache::Keep } else { ContentCache::Refill }
    }

    /// Chooses the readdir cache mode for a directory being opened.
    fn listing_cache(&mut self, ino: InodeId, handle: Handle, leases: &Leases) -> ContentCache {
        let content = match (leases.listing)(ino) {
            Some(_) if self.listing_handles.contains_key(&ino) => ContentCache::Bypass,
            Some(_) if self.pages.is_stale(ino) => ContentCache::Refill,
            Some(_) => ContentCache::Keep,
            None => ContentCache::Bypass,
        };
        if content != ContentCache::Bypass {
            self.listing_handles.insert(ino, handle);
        }
        content
    }

    fn on_opened(&mut self, handle: Handle, content_cache: ContentCache) {
        if content_cache != ContentCache::Bypass {
            self.caching_handles.insert(handle);
        }
    }

    /// Called when a reply adds file data or directory entries to the page cache. Without a lease
    /// the new pages are stale immediately and must be dropped here: no recall will cover them, and
    /// a mapping would expose them without any request.
    fn on_pages_filled(&mut self, now: Time, ino: InodeId, token: Token, lease: Option<Time>) {
        if self.pages.end_io(ino, token, lease) {
            // The new pages are valid, but older ones may still be stale. While the file is marked
            // stale, the kernel drops all its pages before each read. Only an invalidation clears
            // the mark, but `page_drops.rs` defers invalidations for as long as reads continue.
            // Therefore send one here, as soon as no revalidation is pending.
            let may_invalidate = self.pages.is_stale(ino) && !self.readers.has_reader(ino);
            if may_invalidate && self.page_drops.take_skipped(ino) {
                self.drop_after_reply.push(ino);
            }
            return;
        }
        // An invalidation could supersede an in-flight revalidation, and the read would use an old
        // size. Defer the invalidation: while the kernel keeps revalidating, it drops the pages
        // itself.
        if self.page_drops.was_revalidated(now, ino, REVALIDATION_AGE_MAX)
            || self.invalidations.in_flight() >= limits::INVALIDATIONS_IN_FLIGHT_MAX / 2
        {
            self.page_drops.schedule_check(now, ino);
        } else {
            self.drop_after_reply.push(ino);
        }
    }
}

#[cfg(test)]
mod tests;
