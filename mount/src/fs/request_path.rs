//! The way of a kernel request through [`Fs`], and that of its reply.

use std::collections::BTreeSet;

use dfs_client::Call;
use dfs_proto::posix::pages::touched;
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::Query;

use super::call_owner::CallOwner;
use super::mmap::barriers::Pending;
use super::requests::{Context, Reply, Request, Token};
use super::tracked_request::{Reread, TrackedRequest};
use super::translate::rechecks;
use super::{Fs, grant_state, max_replicas, with_leases};

impl Fs {
    /// Starts a kernel request. Exactly one reply with `token` follows.
    pub fn on_request(&mut self, now: Time, token: u64, context: Context, mut request: Request) {
        self.newly_blocked.clear();
        self.readers.on_request(token, &request);
        self.kernel_cache.clamp_copy(&mut request);
        self.track_permission_checks(now, token, context, &request);
        self.probe_data_version(now, &request);
        self.track_kernel_cache(now, token, context, &request);
        self.track_writes_and_locks(token, context, &mut request);
        self.track_changes(&request);
        self.track_pages(now, token, context, &request);
        self.recorder.iter_mut().for_each(|recorder| recorder.on_request(token, &request));

        match self.refusal(now, context, &request) {
            Some(status) => self.finish_request(now, token, Reply::Error(status)),
            None => self.start_in_order(now, Pending::new(token, context, request)),
        }
        self.drain(now);
    }

    fn track_permission_checks(
        &mut self,
        now: Time,
        token: u64,
        context: Context,
        request: &Request,
    ) {
        if self.kernel_cache.names.sees_permission_checks {
            self.rename_races.on_request(now, token, context.pid, request);
        }
        if let Request::Xattr { ino, name } = request
            && [ACCESS_ACL, DEFAULT_ACL].contains(&name.as_slice())
        {
            let is_leased = self.core.lifetime(*ino).is_some_and(|until| now < until);
            self.kernel_cache.acls.on_request(*ino, is_leased);
        }
        let permissions = &mut self.kernel_cache.permissions;
        if permissions.is_updating()
            && self.threads.as_ref().is_some_and(|it| it.is_own(context.pid))
        {
            permissions.on_own_request(Token(token));
        }
    }

    /// Fetches a data version that the kernel cache needs before the request starts. The client
    /// then holds a delegation, so it answers from its cache.
    fn probe_data_version(&mut self, now: Time, request: &Request) {
        let probed = with_leases(&self.core, now, |leases| {
            self.kernel_cache.inode_to_probe(now, request, leases)
        });
        if let Some(ino) = probed {
            self.call(now, CallOwner::Probe, Call::Query(Query::Attributes { ino }));
            self.drain(now);
        }
    }

    fn track_kernel_cache(&mut self, now: Time, token: u64, context: Context, request: &Request) {
        let directory = match request {
            Request::ReadDirectory { handle, .. } | Request::ReleaseDirectory { handle } => {
                self.translator.listed_directory(*handle)
            }
            _ => None,
        };
        with_leases(&self.core, now, |leases| {
            self.kernel_cache.on_request(now, token, context.pid, request, directory, leases)
        });
    }

    fn track_writes_and_locks(&mut self, token: u64, context: Context, request: &mut Request) {
        let mut state = TrackedRequest { thread: context.pid, ..TrackedRequest::default() };
        let is_kernel_truncation =
            self.failed_writes.on_request(&mut self.tracked_requests, &mut state, request);
        if is_kernel_truncation && let Request::Truncate { ino, .. } = *request {
            // Skip the truncation and reply with the actual size.
            self.count_safeguard("failed_writes");
            *request = Request::GetAttributes { ino };
        }

        state.locked = grant_state::locked_inode(request);
        if state.written.is_some() || state.locked.is_some() {
            self.tracked_requests.insert(token, state);
        }
    }

    fn track_pages(&mut self, now: Time, token: u64, context: Context, request: &Request) {
        // A write would make the kernel drop the pages.
        if let Request::Read { ino, range, paged: true, .. } = *request
            && !self.mappings.twins().is_writable(ino)
        {
            self.core.on_paged_read(ino, range);
        }
        if let Request::Write { handle, .. } = *request
            && self.kernel_cache.bypasses_pages(request)
        {
            self.mappings.on_direct_write(handle);
        }
        if !self.mappings.involves(request) {
            return;
        }

        let old = self.with_mappings(now, |mappings, facts| {
            mappings.on_request(facts, token, context.pid, request)
        });
        if let (Some(old), &Request::Read { ino, .. }) = (old, request) {
            let reread = Reread { ino, context, request: request.clone(), old };
            self.tracked_requests.entry(token).or_default().reread = Some(reread.into());
        }
    }

    /// The error with which the request fails before it starts.
    fn refusal(&mut self, now: Time, context: Context, request: &Request) -> Option<Status> {
        if self.failed_writes.is_in_doubt(now, context.pid, request) {
            return Some(Status::SessionGone);
        }
        if let Some(decoy) = self.rename_races.decoy_in(request) {
            tracing::debug!(ino = %decoy.real, "a call other than a rename has met a decoy");
            self.kernel_cache.names.unleased.on_walked_to(decoy.real, decoy.sent);
            // The cluster's `ENOENT` would keep Linux from repeating the call.
            if let Request::Link { .. } = request {
                return Some(Status::Stale);
            }
        }

        let is_exceeded = max_replicas::is_exceeded(self.max_replicas?, request, self.core.map());
        is_exceeded.then_some(Status::NotPermitted)
    }

    fn start_in_order(&mut self, now: Time, pending: Pending) {
        let earlier =
            self.order.add_direct_read(&pending).or_else(|| self.preceding_request(&pending));
        if let Some(earlier) = earlier {
            return self.start_after(earlier, pending);
        }

        let admitted = match self.mappings.involves(&pending.request) {
            true => self.with_mappings(now, |mappings, facts| mappings.admit(facts, pending)),
            false => Some(pending),
        };
        if let Some(pending) = admitted {
            self.translate(now, pending);
        }
    }

    /// Starts a request that has nothing left to wait for.
    pub(super) fn translate(&mut self, now: Time, pending: Pending) {
        let Pending { token, context, request, interrupted, .. } = pending;
        match request {
            Request::Flush { ino, handle, key } if self.must_sync(ino, handle) => {
                self.translator.sync_and_close(Token(token), ino, handle, key)
            }
            _ => {
                let checks =
                    rechecks::needed(now, &self.kernel_cache.permissions, context, &request);
                self.translator.start_after_checks(Token(token), context, request, checks)
            }
        }

        if interrupted {
            self.translator.on_interrupt(token);
        }
    }

    pub(super) fn start_after(&mut self, earlier: u64, pending: Pending) {
        self.newly_blocked.push(pending.token);
        self.order.followers.entry(earlier).or_default().push(pending);
    }

    /// Called when the reply to `token` is sent. Returns whether any request was waiting for it.
    pub(super) fn start_followers(&mut self, now: Time, token: u64) -> bool {
        let Some(followers) = self.order.followers.remove(&token) else { return false };
        followers.into_iter().for_each(|pending| self.start_in_order(now, pending));
        true
    }

    /// The requests that have yet to reach the translator.
    pub(super) fn held_requests(&self) -> impl Iterator<Item = &Pending> {
        self.order.followers.values().flatten().chain(self.mappings.barriers().requests())
    }

    /// The ranges of a file's pages that held reads keep locked.
    pub(super) fn held_pages(&self, file: InodeId) -> BTreeSet<(u64, u64)> {
        let pages = |pending: &Pending| match pending.request {
            Request::Read { ino, range, paged: true, .. } if ino == file => {
                Some(touched(range.offset, range.end()))
            }
            _ => None,
        };
        self.held_requests().filter_map(pages).collect()
    }

    /// The request whose reply this one must wait for.
    fn preceding_request(&self, pending: &Pending) -> Option<u64> {
        let closed_file = |close: &Pending| match close.request {
            Request::Release { .. } => self.mappings.unlocked_file(&close.request),
            // A new process may get the killed one's owner ID, and must not lose its locks.
            Request::Flush { ino, .. } if self.order.abandoned_closes.contains(&close.token) => {
                Some(ino)
            }
            _ => None,
        };
        let ino = match pending.request {
            Request::SetLock { ino, .. } | Request::TestLock { ino, .. } => ino,
            Request::Release { .. } => closed_file(pending)?,
            _ => return self.kernel_cache.preceding_write(&pending.request),
        };

        // close(2) does not wait for RELEASE, so the application takes the lock for released.
        let closes = self.held_requests().filter(|it| closed_file(it) == Some(ino));
        closes.map(|close| close.token).filter(|close| *close < pending.token).max()
    }

    /// Called when the reply is ready. It may have to wait for a grant, or for space.
    pub(super) fn finish_request(&mut self, now: Time, token: u64, reply: Reply) {
        if let Some(state) = self.tracked_requests.get_mut(&token) {
            if let Some(ino) = state.locked.take()
                && !matches!(reply, Reply::Error(_))
            {
                return self.grant(now, token, ino, reply);
            }
            if let Reply::Bytes(new) = &reply
                && let Some(reread) = state.reread.take_if(|reread| reread.old != *new)
            {
                return self.grant_pages(now, token, reread, reply);
            }
        }

        let is_held = self.mappings.tracks(token)
            && self
                .with_mappings(now, |mappings, facts| mappings.holds_reply(facts, token, &reply));
        if !is_held {
            self.send_reply(now, token, reply);
        }
    }

    /// Passes the reply to the kernel cache, after `name_checks.rs` has had its turn.
    pub(super) fn send_checked_reply(&mut self, now: Time, token: u64, reply: Reply) {
        if let Reply::Bytes(_) = reply
            && let Some((thread, read)) = self.kernel_cache.read_to_repeat(now, token)
        {
            return self.repeat_read(now, token, thread, read);
        }

        self.readers.on_reply(&mut self.core, now, token, &reply);
        self.order.on_reply(token);
        if let Some(state) = self.tracked_requests.remove(&token) {
            self.failed_writes.on_reply(&state, &reply);
        }
        let twinned = match self.mappings.tracks(token) {
            true => {
                self.with_mappings(now, |mappings, facts| mappings.on_reply(facts, token, &reply))
            }
            false => None,
        };

        let lookups = |ino| self.translator.lookups(ino);
        with_leases(&self.core, now, |leases| {
            self.kernel_cache.on_reply(now, token, reply, lookups, leases)
        });
        // Only now, because an eviction would block on the pages of this request.
        if let Some(ino) = twinned {
            self.with_mappings(now, |mappings, facts| mappings.evict_twins(facts, ino));
        }
    }

    /// Starts a read again as if it had just arrived; see `kernel_cache/detours.rs`.
    fn repeat_read(&mut self, now: Time, token: u64, thread: u32, read: Request) {
        tracing::debug!(token, "repeating a read that an invalidation has skipped");
        // Permissions were checked at the open.
        let context = Context { uid: 0, gid: 0, pid: thread };

        self.tracked_requests.remove(&token);
        self.track_pages(now, token, context, &read);
        self.start_in_order(now, Pending::new(token, context, read));
    }
}
