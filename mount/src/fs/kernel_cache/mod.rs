//! Keeps the kernel's dentry, attribute and page caches coherent with the cluster.
//!
//! This state machine sits between the kernel and the translator, which turns kernel requests into
//! client calls. It assigns a TTL to each reply and turns each delegation recall into kernel
//! invalidations. A *lease* is a delegation together with its expiry time; see [`Leases`]. Unless
//! the `relaxed=` option is set, a TTL never outlasts the lease that covers it.
//!
//! The design relies on this behavior of Linux 5.10 to 7.3 (fs/fuse):
//!
//! - The kernel ignores the attributes in a reply if the inode was invalidated, written or given
//!   other attributes after the request was sent. We call such a request *superseded*. Replies to
//!   SETATTR, LINK and CREATE are always applied, so they get a zero TTL if the kernel may already
//!   know the inode.
//! - A permission check uses the inode's cached owner and mode, even if the reply that should have
//!   replaced them was superseded; see `permissions.rs`.
//! - A lookup, listing or directory modification holds the directory lock until its reply arrives.
//!   Invalidating a dentry takes the same lock, so it cannot race with a reply that adds the
//!   dentry.
//! - Revalidating an expired dentry takes no lock, and a renamed dentry keeps its TTL.
//! - Once the attributes have expired, a cached read first sends GETATTR ([`Request::Revalidate`]).
//!   Unlike for stat and fstat, that request carries a file handle. An open also sends GETATTR, to
//!   check permissions. `files.rs` holds these replies until the pages and size are current.
//! - Invalidating an inode that the kernel does not know has no effect. The mount retries until the
//!   kernel has processed the reply that introduces the inode, or a FORGET for it arrives.
//! - An open without FOPEN_KEEP_CACHE drops the pages some time after the reply.
//!
//! Symlink targets can be cached forever, because they are immutable and inode numbers are never
//! reused.

mod acls;
mod detours;
mod drains;
mod file;
mod files;
mod grants;
mod held;
mod in_flight;
mod inheritance;
mod invalidations;
mod late_replies;
mod listings;
pub(super) mod names;
pub mod notifications;
mod page_use;
mod permission_updates;
mod permissions;
mod refresh;
mod replies;
mod rereads;
mod snap_dirs;
mod span;
mod ttl;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use dfs_client::{Invalidation, SurvivingData};
use dfs_proto::countdown::Countdown;
use dfs_proto::limits;
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId, ROOT};

use crate::fs::profile::KernelProfile;
use crate::fs::requests::{CachePolicy, KernelInvalidation, Reply, Request, Token, WriteKind};
use acls::Acls;
use detours::Detours;
use drains::Drains;
use file::Source;
use files::Files;
use held::HeldReplies;
use in_flight::{InFlight, InFlightRequests};
use invalidations::{
    InvalidationId, InvalidationOutput, Invalidations, RecallConditions, RecallId,
};
use late_replies::LateReplies;
use listings::Listings;
use names::{NameEvent, Names};
use notifications::{KernelTask, Notification, Notifications};
use permissions::Delivery;
use snap_dirs::SnapDirs;
use span::Span;
use ttl::Ttls;

pub(crate) use drains::{BACKGROUND_MAX, CONGESTION_THRESHOLD, DrainScope, TRANSFERS_IN_A_ROW};
pub(crate) use names::{DentryId, REMOVAL_MARKER_WAIT_MAX};
pub use notifications::{Permissions, SizeExtension};
pub(crate) use notifications::{Visit, Visited};
pub(crate) use permissions::KernelPermissions;
pub use ttl::Leases;

/// A wait for the kernel that has taken too long.
#[derive(Debug, PartialEq)]
pub(super) enum Timeout {
    /// The drain continues nevertheless.
    Drain { id: u64 },
    /// The drain waits for a write that waits for the recall. It continues nevertheless.
    Deadlock { id: u64 },
    /// `thread` was sent an error instead of `reply`.
    Reply { thread: u32, ino: Option<InodeId>, reply: Reply },
}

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
    pub(super) names: Names,
    pub(super) acls: Acls,
    pub(crate) permissions: KernelPermissions,
    pub(crate) late_replies: LateReplies,
    files: Files,
    listings: Listings,
    held: HeldReplies,
    drains: Drains,
    detours: Detours,
    notifications: Notifications,
    invalidations: Invalidations,
    requests: InFlightRequests,
    snap_dirs: SnapDirs,
    /// Replies that are held until the kernel's cached mode of an inode is invalidated. A mode
    /// changes without the kernel's knowledge when a write clears setuid or setgid, and when a
    /// `.snap` directory inherits a change to its parent (see `snap_dirs`). The invalidation
    /// also supersedes a reply that must not lower the link count.
    awaiting_mode_invalidation: BTreeMap<InodeId, Vec<(Token, Reply)>>,
    /// Whether the mount may use [`KernelInvalidation::AllNames`].
    has_epochs: bool,
    /// Upcoming recalls that must wait for the writeback of dirty mapped pages.
    pub(crate) write_back_recalls: BTreeSet<u64>,
    /// Whether the kernel allows shared mappings of files opened with `FOPEN_DIRECT_IO`.
    can_map_uncached: bool,
    /// See [`KernelProfile::has_io_modes`].
    has_io_modes: bool,
    /// Read replies of at least this size are sent asynchronously.
    async_reply_bytes_min: Option<usize>,
    /// The reads whose asynchronous replies are not sent yet. Their pages are still locked.
    unsent_replies: BTreeMap<Token, InFlight>,
    /// `nocache`: give no TTLs, and open everything direct.
    is_disabled: bool,
    /// Whether an earlier process served this mount; see `inheritance`.
    is_inherited: bool,
    /// Directories that the kernel seems to have evicted, but whose dentries are still tracked.
    evicted_directories: Vec<InodeId>,
    /// Whether a later process serves this mount.
    is_retired: bool,
    /// Overrides the default operation timeout.
    timeout: Option<Duration>,
    /// `None` if the driver does not send size extensions.
    extensions: Option<VecDeque<SizeExtension>>,
    /// The driver's tasks, with their IDs.
    tasks: VecDeque<(u64, KernelTask)>,
    can_visit: bool,
    timeouts: VecDeque<Timeout>,
    outputs: VecDeque<CacheOutput>,
}

impl KernelCache {
    /// Creates the state for a new mount. `relaxed` is the minimum TTL for dentries and attributes,
    /// which applies even without a lease.
    pub fn new(relaxed: Duration) -> Self {
        let ttls = Ttls::new(relaxed);
        let mut names = Names::default();
        names.is_relaxed = !ttls.is_strict();
        KernelCache { ttls, names, can_map_uncached: true, ..KernelCache::default() }
    }

    /// Returns the inode whose data version must be fetched from the client before this request
    /// starts. Without the version, the request's pages would be considered stale.
    pub fn inode_to_probe(&self, now: Time, request: &Request, leases: &Leases) -> Option<InodeId> {
        let ino = match request {
            Request::Read { ino, .. } | Request::Write { ino, .. } => *ino,
            Request::Open { ino, mode } if !mode.direct && self.has_pages(*ino) => *ino,
            _ => return None,
        };
        (!self.is_version_known(now, ino) && (leases.content)(ino).is_some()).then_some(ino)
    }

    /// Whether a lease guarantees that no other mount has changed the file since it was observed.
    pub(super) fn is_version_known(&self, now: Time, ino: InodeId) -> bool {
        self.files.is_leased(now, ino)
    }

    /// Whether the kernel caches only what a lease covers.
    pub(super) fn is_strict(&self) -> bool {
        self.ttls.is_strict()
    }

    pub(super) fn is_under_quota(&self, ino: InodeId) -> bool {
        self.files.get(ino).is_some_and(|file| file.is_under_quota)
    }

    /// Whether the kernel takes a page for clean as soon as it has queued a copy.
    pub(super) fn queues_writebacks(&self) -> bool {
        self.drains.uses_markers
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
        self.names.on_request(now, token, thread, request, directory);
        if self.names.sees_permission_checks {
            let subdirectory = |parent, name: &[u8]| self.names.subdirectory(parent, name);
            self.late_replies.on_request(token, thread, request, subdirectory);
        }
        if !request.may_be_background() {
            self.permissions.on_request(thread);
        }
        self.track_writes(token, request);
        match (request, directory) {
            (Request::Lookup { parent, .. }, _) => self.listings.on_lookup(now, *parent),
            (Request::GetAttributes { ino } | Request::Revalidate { ino }, _) => {
                self.acls.on_refresh(*ino)
            }
            (Request::Release { handle }, _) => self.files.on_closed(*handle),
            (Request::ReleaseDirectory { handle }, Some(ino)) => self.listings.close(ino, *handle),
            (Request::ReadDirectory { handle, .. }, Some(ino))
                if self.listings.is_cached(ino, *handle) && (leases.listing)(ino).is_none() =>
            {
                self.listings.invalidate(ino);
            }
            _ => {}
        }
        let in_flight =
            InFlight::from_request(request, directory, |&handle| match (request, directory) {
                (Request::ReadDirectory { .. }, Some(ino)) => self.listings.is_cached(ino, handle),
                _ => self.files.is_cached(handle),
            });
        if let Some(in_flight) = in_flight {
            self.files.on_request(now, token, thread, &in_flight, leases.content);
            self.drains.on_request(&in_flight);
            self.requests.begin(token, thread, in_flight);
        }
        self.advance(now);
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
        self.observe(now, token, attributes, leases);
        if let Some((thread, request)) = self.requests.get(Token(token)) {
            self.files.on_written(*thread, request, offset);
        }
    }

    /// Records the attributes fetched for [`KernelCache::inode_to_probe`].
    pub fn on_attributes(&mut self, now: Time, attributes: &Attributes, leases: &Leases) {
        let lease = (leases.content)(attributes.ino);
        let source = lease.map_or(Source::Request(Token::MIN), Source::Leased);
        self.files.observe(now, attributes, source);
    }

    /// Records attributes that were fetched during the request `token`.
    pub(super) fn observe(&mut self, now: Time, token: u64, found: &Attributes, leases: &Leases) {
        let lease = (leases.attributes)(found.ino, found.version);
        self.files.observe(now, found, lease.map_or(Source::Request(Token(token)), Source::Leased));
    }

    /// Invalidates the attributes after a write cleared setuid or setgid. Called before the reply
    /// to that write. Linux refreshes only times and size after a write, so it would keep reporting
    /// the old mode, and use it for exec.
    pub fn on_set_id_cleared(&mut self, now: Time, ino: InodeId) {
        self.awaiting_mode_invalidation.entry(ino).or_default();
        self.invalidations.invalidate_attributes(ino);
        self.advance(now);
    }

    /// Lets the driver send read replies of at least `bytes_min` bytes asynchronously.
    pub(super) fn enable_async_replies(&mut self, bytes_min: usize) {
        self.async_reply_bytes_min = Some(bytes_min);
    }

    pub(super) fn enable_size_extensions(&mut self) {
        self.extensions.get_or_insert_default();
    }

    pub(super) fn poll_size_extension(&mut self) -> Option<SizeExtension> {
        self.extensions.as_mut()?.pop_front()
    }

    pub(crate) fn configure(&mut self, kernel: KernelProfile) {
        self.enable_size_extensions();
        self.has_epochs = kernel.has_epochs;
        self.names.sees_permission_checks = true;
        self.permissions.is_enabled = self.ttls.is_strict();
        self.names.unleased.keeps_invalid_names = kernel.keeps_invalid_names;
        self.names.can_expire = kernel.can_expire_dentries;
        // No flag shows this, and stable kernels get features of that time as backports.
        self.names.drops_missing_sources = !kernel.queues_writebacks;
        self.can_map_uncached = kernel.can_map_uncached;
        self.has_io_modes = kernel.has_io_modes;
        self.can_visit = kernel.can_visit;
        self.files.is_old_kernel = !kernel.copies_raise_size;
        self.drains.uses_markers = kernel.queues_writebacks;
        self.drains.background_max = Some(kernel.background_max);
    }

    pub(crate) fn poll_task(&mut self) -> Option<(u64, KernelTask)> {
        self.tasks.pop_front()
    }

    /// Reports the success of a visit, before its completion.
    pub(crate) fn on_visited(&mut self, now: Time, id: u64, ino: InodeId, visited: Visited) {
        match visited {
            Visited::Applied { size, permissions } => {
                self.files.on_visited(id, ino, size);
                self.permissions.on_visited(now, id, ino, permissions);
            }
            Visited::Flushed => self.drains.on_visited(id),
        }
    }

    /// Starts a [`KernelTask::AwaitSleep`], and returns its ID.
    pub(super) fn await_sleep(&mut self, thread: u32) -> u64 {
        let id = self.notifications.new_id();
        self.tasks.push_back((id, KernelTask::AwaitSleep(thread)));
        id
    }

    pub(crate) fn disable(&mut self) {
        self.is_disabled = true;
    }

    /// Whether files are opened with `FOPEN_PARALLEL_DIRECT_WRITES`, so that writes within the size
    /// share the inode lock.
    ///
    /// This needs `nocache`, because a cached open waits for those writes. A recall may need such
    /// an open for its visit, while the writes wait for another mount in the same position.
    pub(crate) fn allows_parallel_writes(&self) -> bool {
        self.is_disabled && self.has_io_modes
    }

    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = Some(timeout);
    }

    pub(super) fn poll_timeout(&mut self) -> Option<Timeout> {
        self.timeouts.pop_front()
    }

    /// Returns a request whose reply has begun to wait for a refresh.
    pub(super) fn poll_held(&mut self) -> Option<u64> {
        self.held.poll_new().map(|token| token.0)
    }

    /// Records an inode that the kernel took from a READDIRPLUS reply.
    pub(super) fn on_listed(&mut self, attributes: &Attributes) {
        if attributes.kind == FileKind::File {
            self.files.on_listed(attributes);
        }
        if self.permissions.get(attributes.ino).is_none() {
            self.permissions.observe(Time::default(), attributes, Delivery::default(), true);
        }
        self.late_replies.on_ttl(attributes.ino, late_replies::ANY_THREAD);
    }

    pub(super) fn is_async_reply(&self, token: u64) -> bool {
        self.unsent_replies.contains_key(&Token(token))
    }

    /// Called when the kernel has received an asynchronous reply.
    pub(super) fn on_reply_sent(&mut self, now: Time, token: u64) {
        if let Some(request) = self.unsent_replies.remove(&Token(token)) {
            self.unlock_pages(&request);
            self.advance(now);
        }
    }

    fn unlock_pages(&mut self, request: &InFlight) {
        if let Some(ino) = self.requests.unlock_pages(request) {
            self.files.on_pages_unlocked(ino);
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
        self.files.on_lease_lost(now, ino);
        self.acls.on_lease_lost(ino);
        let had_listing = self.listings.invalidate(ino);
        let may_be_known = self.is_inherited || lookups(ino) > 0;
        let inodes = Vec::from_iter((ino == ROOT || may_be_known).then_some(ino));
        self.permissions.on_recall(ino);
        let conditions = RecallConditions {
            pages_locked: self.is_retired || self.requests.locks_pages(ino),
            writeback_timeout: self
                .write_back_recalls
                .remove(&id)
                .then_some(limits::MAPPED_RECALL_WAIT_MAX),
            awaits_names: match what {
                Invalidation::Inode { .. } => false,
                Invalidation::Name { name, .. } => self.names.recall(now, id, ino, Some(&name)),
                Invalidation::Names { .. } => self.names.recall(now, id, ino, None),
            },
        };
        let pages_remain = self.invalidations.begin_recall(now, RecallId(id), inodes, conditions);
        if pages_remain && had_listing {
            self.invalidations.drop_pages(ino);
        } else if pages_remain {
            self.files.refresh(ino, None);
        }
        self.advance(now);
    }

    /// Handles a recall by invalidating only the file's attributes. Returns false, and does
    /// nothing, if its pages must go too.
    pub(super) fn recall_attributes(
        &mut self,
        now: Time,
        id: u64,
        ino: InodeId,
        data: SurvivingData,
    ) -> bool {
        if self.is_retired || !self.files.keep_pages(ino, data) {
            return false;
        }
        self.permissions.on_recall(ino);
        // This selects the fallback, which leaves the pages alone.
        let conditions = RecallConditions { pages_locked: true, ..RecallConditions::default() };
        self.invalidations.begin_recall(now, RecallId(id), vec![ino], conditions);
        self.advance(now);
        true
    }

    /// Makes the kernel write back and drop these pages. Emits [`CacheOutput::RecallDone`] with
    /// `id` on completion or after `timeout`.
    pub fn drop_parts(
        &mut self,
        now: Time,
        id: u64,
        parts: Vec<KernelInvalidation>,
        timeout: Duration,
    ) {
        self.invalidations.begin_drop(RecallId(id), parts, Countdown::new(now, timeout));
        self.advance(now);
    }

    /// Drains the file, and emits [`CacheOutput::RecallDone`] with `id` once all earlier
    /// stores have been written. Unlike [`KernelCache::drop_parts`], it never gives up.
    pub(super) fn drain(&mut self, now: Time, id: u64, ino: InodeId, scope: DrainScope) {
        let countdown = self.countdown(now);
        self.drains.begin(id, ino, scope, self.files.clock(), countdown, &mut self.notifications);
        self.advance(now);
    }

    /// Declares that the drain `id` delays a recall. See [`Drains::watch`].
    pub(super) fn on_recall_delayed(&mut self, now: Time, id: u64, ino: InodeId) {
        if self.is_under_quota(ino) {
            self.drains.watch(now, id);
        }
    }

    pub(super) fn can_visit(&self) -> bool {
        self.can_visit
    }

    /// Whether the kernel may have dirty pages or queued writebacks, if the file is mapped.
    pub(super) fn may_be_dirty(&self, ino: InodeId) -> bool {
        self.has_pages(ino) || self.drains.uses_markers && self.files.is_undrained(ino)
    }

    /// Whether direct I/O on these bytes could miss dirty pages. Linux writes them back itself in
    /// the versions that can map direct files.
    pub(super) fn misses_dirty_pages(&self, ino: InodeId, start: u64, end: u64) -> bool {
        !self.can_map_uncached && self.files.pages(ino).overlaps(Span::of_bytes(start, end))
    }

    /// Ends a copy within one file at its size, which the kernel may overestimate. The copy would
    /// otherwise run on into the hole that it has just created.
    pub(super) fn clamp_copy(&self, request: &mut Request) {
        if let Request::Copy { from, from_offset, to, length, .. } = request
            && let Some(file) =
                self.files.get(from.0).filter(|file| from.0 == to.0 && file.is_oversized())
        {
            *length = file.size().saturating_sub(*from_offset).min(*length);
        }
    }

    /// The write that a read must wait for. The kernel has dropped a page with that write's data,
    /// and the read would replace it with the old data.
    pub(super) fn preceding_write(&self, request: &Request) -> Option<u64> {
        let Request::Read { ino, range, paged: true, .. } = *request else { return None };
        self.files.cached_write(ino, Span::of_bytes(range.offset, range.end())).map(|token| token.0)
    }

    /// Whether the request is a write that bypasses the kernel's page cache.
    pub fn bypasses_pages(&self, request: &Request) -> bool {
        matches!(request, Request::Write { handle, kind, .. }
            if *kind != WriteKind::Mapped && !self.files.is_cached(*handle))
    }

    /// The kernel's size of a file, if it is known, and the file's latest known size.
    pub(super) fn sizes(&self, now: Time, ino: InodeId) -> Option<(u64, u64)> {
        self.files.sizes(now, ino)
    }

    /// Has these bytes dropped soon, and before the next lock grant or reply with attributes.
    pub(super) fn mark_stale(&mut self, now: Time, ino: InodeId, bytes: Range<u64>) {
        self.files.mark_stale(now, ino, Span::of_bytes(bytes.start, bytes.end));
    }

    /// Whether the kernel has had pages of the file at any time.
    pub(super) fn had_pages(&self, ino: InodeId) -> bool {
        self.has_pages(ino) || self.files.get(ino).is_some_and(|file| file.last_fill() > Token::MIN)
    }

    /// Whether the kernel may have cached pages of the file.
    pub fn has_pages(&self, ino: InodeId) -> bool {
        !self.files.pages(ino).is_empty()
    }

    /// An upper bound on the size of those pages.
    pub(super) fn cached_bytes(&self, ino: InodeId) -> u64 {
        self.files.get(ino).map_or(0, |file| file.page_count() * PAGE_BYTES)
    }

    /// Whether the kernel may have stale pages of the file. `leased` is whether the lease under
    /// which pages were read is still valid.
    pub fn may_have_old_pages(&self, ino: InodeId, leased: bool) -> bool {
        self.files.has_stale_pages(ino) || (!leased && self.has_pages(ino))
    }

    /// Called when an invalidation or a [`SizeExtension`] completes.
    pub fn on_invalidated(&mut self, now: Time, id: u64) {
        tracing::debug!(id, "the kernel has processed the notification");
        if Notifications::owns(id) {
            self.names.on_notified(now, id);
            self.files.on_notified(id);
            self.permissions.on_notified(now, id, |ino| self.files.is_open(ino));
            self.drains.advance(now, Some(id), &self.requests, &mut self.notifications);
        } else {
            self.invalidations.on_invalidated(InvalidationId(id));
        }
        if let Some(whole) = self.detours.on_notified(id) {
            self.on_invalidated(now, whole);
        }
        self.advance(now);
    }

    /// Called when invalidation `id` fails because the kernel does not know the inode.
    pub fn on_unknown_inode(&mut self, now: Time, id: u64) {
        match Notifications::owns(id) {
            true => self.on_invalidated(now, id),
            false => self.invalidations.on_unknown_inode(now, InvalidationId(id)),
        }
    }

    /// Called when the kernel evicts an inode.
    pub fn on_forget(&mut self, ino: InodeId) {
        self.files.forget(ino);
        self.listings.invalidate(ino);
        self.snap_dirs.forget(ino);
        self.acls.forget(ino);
        self.permissions.forget(ino);
        self.late_replies.forget(ino);
        if self.is_inherited && self.ttls.expiry(ino).is_some() {
            return self.evicted_directories.push(ino);
        }
        self.ttls.forget(ino);
        self.names.forget(ino);
    }

    /// Called when the session, and with it every lease, is lost.
    pub fn on_session_lost(&mut self, now: Time) {
        self.invalidations.discard_recalls();
        self.names.on_session_lost(now);
        self.acls.on_all_leases_lost();
        self.permissions.on_all_leases_lost();
        self.write_back_recalls.clear();
        self.files.on_all_leases_lost(now);
        self.listings.invalidate_all().for_each(|ino| self.invalidations.drop_pages(ino));
        self.advance(now);
    }

    /// Invalidates all dentries and the attributes of the `open` inodes after a system suspend.
    /// Other attributes are refreshed by the next lookup.
    pub fn on_wake(&mut self, now: Time, open: impl Iterator<Item = InodeId>) {
        self.names.on_wake(now);
        if self.has_epochs {
            self.invalidations.invalidate_all_dentries();
        }
        open.for_each(|ino| self.invalidations.invalidate_attributes(ino));
        self.advance(now);
    }

    pub(crate) fn observe_notifiers(&mut self, now: Time, is_blocked: impl Fn(u64) -> bool) {
        self.detours.observe(now, is_blocked);
    }

    /// Handles expired timers.
    pub fn on_deadline(&mut self, now: Time, lookups: impl Fn(InodeId) -> u64) {
        self.invalidations.retry(now, |ino| !self.is_retired && lookups(ino) > 0);
        self.forget_evicted_directories(now, &lookups);
        self.invalidations.on_deadline(now);
        self.names.sweep(now);
        self.files.on_deadline(now);
        let KernelCache { detours, files, requests, held, notifications, .. } = self;
        for id in detours.on_deadline(now, files, requests, held, notifications) {
            self.on_invalidated(now, id);
        }
        self.timeouts.extend(self.drains.take_stalled(now).map(|id| Timeout::Drain { id }));
        let deadlocked = self.drains.take_deadlocked(now, &self.requests);
        self.timeouts.extend(deadlocked.into_iter().map(|id| Timeout::Deadlock { id }));
        self.expire_held_replies(now);
        self.advance(now);
    }

    /// When to call [`KernelCache::on_deadline`].
    pub fn next_deadline(&self) -> Time {
        let waits = self.held.next_deadline().min(self.drains.next_deadline());
        let waits = waits.min(self.permissions.next_deadline());
        let recalls = self.invalidations.next_deadline().min(self.names.next_deadline());
        recalls.min(self.files.next_deadline()).min(waits).min(self.detours.next_deadline())
    }

    pub fn poll(&mut self) -> Option<CacheOutput> {
        self.outputs.pop_front()
    }

    /// Number of inodes whose page cache state is tracked.
    pub fn len(&self) -> usize {
        self.files.len() + self.listings.len()
    }

    /// Whether no inode is tracked.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        self.invalidations.check_invariants();
        self.names.check_invariants();
        self.files.check_invariants();
        self.permissions.check_invariants();
    }

    fn countdown(&self, now: Time) -> Countdown {
        Countdown::new(now, self.timeout.unwrap_or(limits::OP_TIMEOUT))
    }

    /// Processes the outputs of all parts until they are idle.
    pub(super) fn advance(&mut self, now: Time) {
        // Every request gets here twice, and rarely finds any work.
        if self.drains.has_work()
            || self.invalidations.has_work()
            || self.names.next_deadline() <= now
            || self.files.has_work()
            || self.notifications.has_work()
            || self.permissions.has_work()
        {
            self.advance_parts(now);
        }
    }

    #[inline(never)]
    fn advance_parts(&mut self, now: Time) {
        self.drains.advance(now, None, &self.requests, &mut self.notifications);
        loop {
            if let Some(output) = self.invalidations.poll() {
                self.on_invalidation_output(now, output);
            } else if let Some(event) = self.names.events.pop_front() {
                match event {
                    NameEvent::Recalled { id } => {
                        self.invalidations.on_names_recalled(RecallId(id))
                    }
                    NameEvent::Contention(directory) => self.ttls.on_contention(now, directory),
                }
            } else if self.names.next_deadline() <= now {
                self.names.advance(now, &mut self.notifications);
            } else if let Some(released) =
                self.files.poll(now, &self.requests, &mut self.notifications)
            {
                self.release(now, released);
            } else if let Some((id, notification)) = self.notifications.poll() {
                self.notify(now, id, notification);
            } else if let Some((id, drain)) = self.drains.poll_finished() {
                if drain.scope.drops_all_pages() {
                    self.files.on_drained(drain.ino, drain.began);
                }
                self.outputs.push_back(CacheOutput::RecallDone { id });
            } else if !self.advance_permissions(now) {
                return;
            }
        }
    }

    fn on_invalidation_output(&mut self, now: Time, output: InvalidationOutput) {
        match output {
            InvalidationOutput::Send { id, invalidation } => {
                self.notify(now, id.0, Notification::Invalidate(invalidation))
            }
            InvalidationOutput::RecallDone { id } => {
                self.outputs.push_back(CacheOutput::RecallDone { id: id.0 })
            }
            InvalidationOutput::Done { id } => {
                self.detours.on_notified(id.0);
                self.files.on_notified(id.0)
            }
            InvalidationOutput::Settled(KernelInvalidation::Attributes { ino }) => {
                for (token, reply) in
                    self.awaiting_mode_invalidation.remove(&ino).unwrap_or_default()
                {
                    self.reply_late(now, token, reply, Default::default());
                }
            }
            InvalidationOutput::Settled(_) => {}
        }
    }

    /// Passes a notification to the driver.
    fn notify(&mut self, now: Time, id: u64, notification: Notification) {
        tracing::debug!(id, ?notification, "notifying the kernel");
        self.files.on_notification(id, &notification);
        if let Notification::Visit(ino, Visit::Size | Visit::Permissions) = notification {
            self.permissions.on_visit(id, ino);
        }
        if !self.detours.admit(now, id, &notification, &self.files, &mut self.notifications) {
            return;
        }

        match notification {
            Notification::Invalidate(invalidation) => {
                self.outputs.push_back(CacheOutput::Invalidate { id, invalidation })
            }
            Notification::Extend { ino, size } => match &mut self.extensions {
                Some(extensions) => extensions.push_back(SizeExtension { id, ino, size }),
                None => {
                    self.detours.on_notified(id);
                    self.files.on_notified(id)
                }
            },
            Notification::Visit(ino, visit) => match (self.can_visit, visit) {
                (true, _) => self.tasks.push_back((id, KernelTask::Visit(ino, visit))),
                (false, Visit::Lock) => {
                    self.notify(now, id, Notification::wait_for_inode_lock(ino))
                }
                (false, _) => {
                    self.files.on_notified(id);
                    self.permissions.on_notified(now, id, |ino| self.files.is_open(ino));
                }
            },
            Notification::Expire { parent, names } => {
                self.tasks.push_back((id, KernelTask::Expire { parent, names }))
            }
            Notification::QueueMarker => self.tasks.push_back((id, KernelTask::QueueMarker)),
            Notification::RemovalMarker(directory) => {
                self.tasks.push_back((id, KernelTask::RemovalMarker(directory)))
            }
        }
    }
}

#[cfg(test)]
mod tests;
