//! The path of a reply through the [`KernelCache`]: it is observed, held if necessary, and sent
//! with its cache policy.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::countdown::Countdown;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId};

use super::file::{File, Source};
use super::files::Released;
use super::held::HeldReply;
use super::in_flight::InFlight;
use super::names::SentReply;
use super::span::Span;
use super::{CacheOutput, KernelCache, Leases, Timeout};
use crate::fs::requests::{CachePolicy, ContentCache, Listing, Reply, Request, Token};

impl KernelCache {
    /// Sends or queues the reply to a request. `lookups` returns the kernel's lookup count for an
    /// inode.
    pub fn on_reply(
        &mut self,
        now: Time,
        token: u64,
        mut reply: Reply,
        lookups: impl Fn(InodeId) -> u64,
        leases: &Leases,
    ) {
        let mut unlinked = None;
        if let Some(found) = reply.attributes() {
            self.observe(now, token, found, leases);
            if self.awaits_unlink(now, token, found) && self.is_getattr(token) {
                unlinked = Some(found.ino);
            }
        }
        let token = Token(token);
        if let Some(ino) =
            self.snap_dirs.on_reply(token).or(unlinked).filter(|ino| lookups(*ino) > 0)
        {
            self.awaiting_mode_invalidation.entry(ino).or_default().push((token, reply));
            self.invalidations.invalidate_attributes(ino);
            return self.advance(now);
        }
        let content = self.open_handle(now, token, &reply, leases).unwrap_or_default();
        let mut countdown = self.countdown(now);
        let waits = match (self.requests.get(token), &mut reply) {
            (_, Reply::Listing(listing)) if listing.plus => self.hold_listing(now, token, listing),
            (Some((thread, request)), reply) => {
                if let InFlight::SetAttributes { truncates: true, .. } = request {
                    countdown = Countdown::new(now, limits::MAPPED_RECALL_WAIT_MAX);
                }
                let notifications = &mut self.notifications;
                self.files.hold(now, token, *thread, request, reply, notifications).into()
            }
            _ => 0,
        };
        match waits {
            0 => self.reply(now, token, reply, content, lookups, leases),
            _ => self.held.add(token, HeldReply { reply, content, waits, countdown }),
        }
        self.advance(now);
    }

    /// Returns the read `token` and its thread if an invalidation has skipped it. Its data may then
    /// be too old.
    pub(crate) fn read_to_repeat(&mut self, now: Time, token: u64) -> Option<(u32, Request)> {
        let &(thread, InFlight::Read { ino, handle, range, paged }) =
            self.requests.get(Token(token))?
        else {
            return None;
        };
        if !self.detours.take_skipped(now, Token(token)) {
            return None;
        }

        self.files.on_read_repeated(now, ino, Span::of_bytes(range.offset, range.end()));
        Some((thread, Request::Read { ino, handle, range, paged }))
    }

    /// The file that this request looks up for a visit.
    pub(crate) fn visited_file(&self, token: Token) -> Option<InodeId> {
        let &(_, InFlight::Visit(ino)) = self.requests.get(token)? else { return None };
        (self.files.is_visited(ino) || self.permissions.is_own_request(token)).then_some(ino)
    }

    pub(crate) fn is_getattr(&self, token: u64) -> bool {
        matches!(self.requests.get(Token(token)), Some((_, InFlight::Attributes)))
    }

    /// Whether the request's thread is outside the mount's PID namespace.
    pub(crate) fn is_from_hidden_thread(&self, token: u64) -> bool {
        matches!(self.requests.get(Token(token)), Some((0, _)))
    }

    /// Whether an unlinking thread may lower the link count in this reply again.
    pub(crate) fn awaits_unlink(&mut self, now: Time, token: u64, file: &Attributes) -> bool {
        match self.requests.get(Token(token)) {
            // These hold the inode lock, as the unlink did.
            Some((_, InFlight::SetAttributes { .. } | InFlight::Name { cacheable: false, .. })) => {
                self.names.unlinks.finish(file.ino);
                false
            }
            Some(&(thread, _)) => {
                self.names.unlinks.is_pending(now, thread, file, &mut self.notifications)
            }
            None => false,
        }
    }

    /// Drops the dentry that a directory has under another parent. Returns that parent until the
    /// dentry is gone.
    pub(crate) fn drop_alias(&mut self, ino: InodeId, parent: InodeId) -> Option<InodeId> {
        self.names.drop_alias(ino, parent, &mut self.notifications)
    }

    /// Records a directory that the kernel took from a READDIRPLUS reply.
    pub(crate) fn on_directory_listed(&mut self, ino: InodeId, parent: InodeId, name: &[u8]) {
        self.names.on_listed(ino, parent, name, &mut self.notifications);
    }

    /// Sends the dentry removals that are due, and then a marker. Returns the marker's ID.
    pub(crate) fn mark_removals(&mut self, now: Time, directory: InodeId) -> u64 {
        self.names.mark_removals(now, directory, &mut self.notifications)
    }

    /// Records the handle that a reply opens, and chooses its cache mode.
    fn open_handle(
        &mut self,
        now: Time,
        token: Token,
        reply: &Reply,
        leases: &Leases,
    ) -> Option<ContentCache> {
        let (ino, handle, mode) = match (&self.requests.get(token)?.1, reply) {
            (&InFlight::Open { ino, mode }, &Reply::Opened(handle)) => (ino, handle, mode),
            (&InFlight::Create { mode, .. }, Reply::Created(handle, file)) => {
                (file.ino, *handle, mode)
            }
            (&InFlight::OpenDirectory { ino }, &Reply::Opened(handle)) if !self.is_disabled => {
                let is_leased = (leases.listing)(ino).is_some();
                let expiry = self.ttls.expiry(ino);
                return Some(self.listings.open(now, ino, handle, is_leased, expiry));
            }
            _ => return None,
        };
        // Another reader that is mistaken for the visit only loses the optimizations below.
        let is_visit = !mode.write && self.drains.is_visiting(ino);
        // Caching a file that is changing would cost a refresh per read. Older kernels need the
        // page cache for shared mappings nevertheless.
        let is_changing = (leases.content)(ino).is_none() && self.ttls.is_strict()
            || !mode.write && !is_visit && self.files.has_direct_writer(ino);
        // Refilling writes the stores back. If SEEK_DATA did that later, the new mtime would make
        // tar report that the file changed while it was read.
        let is_current = self.files.is_leased(now, ino)
            && !self.files.has_stale_pages(ino)
            && (is_visit || !self.files.may_have_stores_in_holes(ino));
        let content = if mode.direct || self.is_disabled || is_changing && self.can_map_uncached {
            ContentCache::Bypass
        } else if is_current && self.has_pages(ino) && !mode.truncate {
            ContentCache::Keep
        } else {
            ContentCache::Refill
        };
        self.files.on_opened(ino, handle, mode, content);
        Some(content)
    }

    /// Observes the known files in a READDIRPLUS reply. Returns how many it must wait for.
    fn hold_listing(&mut self, now: Time, token: Token, listing: &mut Listing) -> usize {
        let mut waits = 0;
        for index in listing.start..listing.entries.len() {
            let found = &listing.entries[index].attributes;
            let ino = found.ino;
            if self.files.get(ino).is_none() {
                continue;
            }
            // The entries may have been fetched for an earlier request, so they can be outdated
            // although this one is not superseded.
            self.files.observe(now, found, Source::Request(Token::MIN));
            if let Some(size) =
                self.files.get(ino).map(File::size).filter(|size| *size != found.size)
            {
                let entry = &mut Arc::make_mut(&mut listing.entries)[index];
                (entry.attributes.size, entry.attributes_valid) = (size, false);
            }
            waits += usize::from(self.files.refresh(ino, Some(token)));
        }
        waits
    }

    pub(super) fn release(&mut self, now: Time, Released { token, size }: Released) {
        let Some(HeldReply { mut reply, content, .. }) = self.held.release(token) else { return };
        if let (Some(size), Some(found)) = (size, reply.attributes())
            && self.requests.get(token).is_some_and(|(_, request)| request.always_sets_size())
        {
            found.size = size;
        }
        self.reply_late(now, token, reply, content);
    }

    /// Makes the request time out at once, if its reply is held.
    pub(crate) fn expire_held_reply(&mut self, now: Time, token: u64) {
        self.held.expire(now, Token(token));
    }

    /// Fails the requests whose refresh makes no progress.
    pub(super) fn expire_held_replies(&mut self, now: Time) {
        while let Some((token, HeldReply { mut reply, content, .. })) = self.held.pop_expired(now) {
            // A truncation is let through. The extension sets the size first, and can then block
            // on a page whose writeback waits for this reply.
            if let Some(&(thread, ref request)) = self.requests.get(token)
                && !matches!(request, InFlight::SetAttributes { truncates: true, .. })
            {
                let ino = request.inode();
                tracing::warn!(?ino, "failing a call: the kernel has not dropped its stale pages");
                let reply = std::mem::replace(&mut reply, Reply::Error(Status::TimedOut));
                if let Reply::Opened(handle) | Reply::Created(handle, _) = reply {
                    self.files.on_closed(handle);
                }
                self.timeouts.push_back(Timeout::Reply { thread, ino, reply });
            }
            self.reply_late(now, token, reply, content);
        }
    }

    /// Sends a delayed reply as if no lease were held, because the leases may have expired since.
    pub(super) fn reply_late(
        &mut self,
        now: Time,
        token: Token,
        reply: Reply,
        content: ContentCache,
    ) {
        self.reply(now, token, reply, content, |_| u64::MAX, &Leases::NONE);
    }

    /// Sends a reply, unless the kernel's permissions must be updated first. A write reply is also
    /// held while the kernel may still cache a cleared setuid or setgid bit.
    fn reply(
        &mut self,
        now: Time,
        token: Token,
        mut reply: Reply,
        content: ContentCache,
        lookups: impl Fn(InodeId) -> u64,
        leases: &Leases,
    ) {
        match self.requests.get(token) {
            Some(&(_, InFlight::Write { ino, mapped: true, .. })) => self.on_written_back(now, ino),
            Some((_, InFlight::Write { ino, .. } | InFlight::ModifyRange { ino, .. })) => {
                if let Some(waiting) = self.awaiting_mode_invalidation.get_mut(ino) {
                    return waiting.push((token, reply));
                }
            }
            _ => {}
        }
        if self.awaits_permissions(now, token, &mut reply, leases) {
            let countdown = self.countdown(now);
            return self.held.add(token, HeldReply { reply, content, waits: 1, countdown });
        }
        self.send(now, token, reply, content, lookups, leases);
    }

    /// Sends a reply with its cache policy.
    pub(super) fn send(
        &mut self,
        now: Time,
        token: Token,
        mut reply: Reply,
        content: ContentCache,
        lookups: impl Fn(InodeId) -> u64,
        leases: &Leases,
    ) {
        self.late_replies.on_reply(token);
        let mut policy = CachePolicy::default();
        if let Some((thread, mut request)) = self.requests.end(token) {
            self.detours.on_reply(token);
            self.files.on_reply(now, token, thread, &request, &mut reply);
            if !self.is_disabled {
                policy = self.policy(now, &request, &reply, &lookups, leases);
                policy.content = content;
            }
            self.restrict(now, thread, &request, &mut reply, &mut policy);
            let is_known = matches!(&reply, Reply::Entry(found) if lookups(found.ino) > 1);
            let sent = SentReply { token, thread, reply: &reply, policy: &policy, is_known };
            self.names.on_reply(now, &mut request, &sent, leases);
            let is_async = matches!(&reply, Reply::Bytes(bytes)
                if self.async_reply_bytes_min.is_some_and(|min| bytes.len() >= min));
            if is_async {
                self.unsent_replies.insert(token, request);
            } else {
                self.unlock_pages(&request);
            }
        }
        self.outputs.push_back(CacheOutput::Reply { token: token.0, reply, policy });
    }

    /// Takes the TTL from attributes that the kernel must fetch again, and covers pending unlinks.
    fn restrict(
        &mut self,
        now: Time,
        thread: u32,
        request: &InFlight,
        reply: &mut Reply,
        policy: &mut CachePolicy,
    ) {
        if let Reply::Listing(listing @ Listing { plus: true, .. }) = reply {
            policy.entries.resize(listing.entries.len() - listing.start, Duration::ZERO);
            self.observe_listed_permissions(now, listing, &policy.entries);
        }

        // Returns the links to add.
        let mut restrict = |found: &Attributes, ttl: &mut Duration| {
            let is_unlinking =
                self.names.unlinks.is_pending(now, thread, found, &mut self.notifications);
            if is_unlinking
                || !ttl.is_zero()
                    && self.ttls.is_strict()
                    && !self.may_cache_permissions(now, found)
            {
                *ttl = Duration::ZERO;
            }
            if !ttl.is_zero() && !matches!(request, InFlight::List { .. }) {
                self.late_replies.on_ttl(found.ino, thread);
            }
            u32::from(is_unlinking && !matches!(request, InFlight::Attributes))
        };
        if let Some(found) = reply.attributes() {
            found.links += restrict(found, &mut policy.attributes);
        } else if let Reply::Listing(listing @ Listing { plus: true, .. }) = reply {
            for (index, ttl) in (listing.start..).zip(&mut policy.entries) {
                if let links @ 1.. = restrict(&listing.entries[index].attributes, ttl) {
                    Arc::make_mut(&mut listing.entries)[index].attributes.links += links;
                }
            }
        }
    }

    /// Whether the kernel may check permissions without a request. If not, removes the cause.
    fn may_cache_permissions(&mut self, now: Time, found: &Attributes) -> bool {
        let has_unleased_dentries =
            found.kind == FileKind::Directory && self.names.unleased.hurry(now, found.ino);
        self.acls.allow_ttl(found.ino) && !has_unleased_dentries
    }

    /// Restarts the timeouts of whatever waits for the file's dirty pages.
    fn on_written_back(&mut self, now: Time, ino: InodeId) {
        let countdown = self.countdown(now);
        self.drains.on_written_back(now, ino, self.requests.background(), countdown);
        self.files.on_written_back(ino, &mut self.notifications);
        self.restart_held_replies(ino, countdown);
    }

    /// Restarts the timeouts of whatever waits for the locked pages of a file that `progresses`.
    pub(crate) fn on_progress(&mut self, now: Time, progresses: impl Fn(InodeId) -> bool) {
        let countdown = self.countdown(now);
        let files = self.requests.files_with_locked_pages().filter(|ino| progresses(*ino));
        for ino in Vec::from_iter(files) {
            self.drains.restart_timeouts(ino, countdown);
            self.restart_held_replies(ino, countdown);
        }
    }

    fn restart_held_replies(&mut self, ino: InodeId, countdown: Countdown) {
        for (token, held) in self.held.iter_mut() {
            let file = match self.requests.get(*token) {
                // A grant can wait for any file.
                None | Some((_, InFlight::Lock { .. })) => None,
                Some((_, request)) => request.inode(),
            };
            if file
                .or(held.reply.attributes().map(|found| found.ino))
                .is_none_or(|file| file == ino)
            {
                held.countdown = countdown;
            }
        }
    }

    /// Returns the TTLs for a reply, and records them.
    fn policy(
        &mut self,
        now: Time,
        request: &InFlight,
        reply: &Reply,
        lookups: impl Fn(InodeId) -> u64,
        leases: &Leases,
    ) -> CachePolicy {
        let mut policy = CachePolicy::default();
        let is_strict = self.ttls.is_strict();
        if let Reply::Attributes(found) | Reply::Entry(found) | Reply::Created(_, found) = reply {
            self.snap_dirs.on_attributes(found);
            // The count includes this reply, so 1 means that the inode is new to the kernel.
            let is_new = matches!(reply, Reply::Created(..)) && lookups(found.ino) <= 1;
            // The reply to a visit may have an older size.
            let is_exact = !request.always_sets_size()
                && !matches!(*request, InFlight::Visit(ino) if self.files.is_open(ino));
            if (is_new || is_exact) && self.files.may_cache(found.ino, is_strict) {
                policy.attributes = self.ttls.attributes(now, found, leases);
            }
        }
        match (request, reply) {
            (InFlight::Name { parents: [parent, _], name, .. }, Reply::Entry(found)) => {
                policy.entry = self.ttls.name(now, *parent, name.as_ref(), Some(found.ino), leases);
            }
            (InFlight::Name { parents: [parent, _], name, .. }, Reply::Absent)
                if !self.names.unleased.keeps_invalid_names || !is_strict =>
            {
                policy.entry = self.ttls.name(now, *parent, name.as_ref(), None, leases);
            }
            (InFlight::Create { parent, name, .. }, Reply::Created(_, found))
                if !policy.attributes.is_zero() =>
            {
                let ttl = self.ttls.name(now, *parent, name.as_ref(), Some(found.ino), leases);
                policy.entry = ttl.min(policy.attributes);
                policy.attributes = policy.entry;
            }
            (&InFlight::List { ino, paged }, Reply::Listing(listing)) => {
                // No recall will cover these entries, and the handle can be rewound.
                if paged && !(self.listings.is_valid(ino) && (leases.listing)(ino).is_some()) {
                    self.listings.invalidate(ino);
                    self.invalidations.drop_pages(ino);
                }
                if listing.offset == 0 {
                    self.listings.on_listed(ino, listing.entries.len());
                }
                if listing.plus {
                    let may_cache = |file| self.files.may_cache(file, is_strict);
                    policy.entries = self.ttls.entries(now, ino, listing, leases, may_cache);
                    let count =
                        self.requests.entries_before_wait(&listing.entries[listing.start..]);
                    policy.entries[count..].fill(Duration::ZERO);
                }
            }
            _ => {}
        }
        policy
    }
}
