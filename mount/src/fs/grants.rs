//! Delays the reply that grants a lock until the kernel shows all completed writes, in every open
//! file. Applications often lock one file to protect another, and a mapping sends no request that
//! could be delayed instead.
//!
//! Creating a name exclusively counts as a grant too, because `mkdir`, `link`, `symlink` and
//! `O_EXCL` serve as locks.
//!
//! So does rereading a mapped page that another mount has changed, because it may announce writes
//! to another file. SQLite's readers learn of a checkpoint that way, after taking their lock.
//!
//! A grant has two steps, and skips the files that have had a lease since an earlier grant:
//!
//! 1. Fetch the attributes, which shows whether the file has changed.
//! 2. Refresh the files that have.
//!
//! Step 1 recalls the delegation of the file's writer, but waits for a silent one only in the
//! locked file. Any other loses its pages instead, so that only its own users wait; see also
//! `kernel_cache/detours.rs`. A file without pages is *idle* if nobody has used it since the last
//! time. It is then recalled only if its writer may have released the lock, and a lock that cannot
//! have come from another mount skips it.
//!
//! A delayed read keeps its pages locked, so two of them would block each other's refreshes. Only
//! one is therefore delayed at a time. The others are held, and repeated after it. In their files,
//! step 2 drops just the remaining pages.

use dfs_client::Call;
use dfs_client::mount_core::Submission;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Query, QueryReply};
use dfs_proto::wire::patience::Freshness;

use super::call_owner::CallOwner;
use super::grant_state::Grant;
use super::mmap::barriers::{Pending, parts_around};
use super::requests::{KernelInvalidation, Reply};
use super::tracked_request::Reread;
use super::{Fs, with_leases};

impl Fs {
    /// Completes a request that has acquired a lock in `locked`.
    pub(super) fn grant(&mut self, now: Time, token: u64, locked: InodeId, mut reply: Reply) {
        let created = reply.attributes().map(|found| found.ino);
        let is_exclusive = self.core.has_exclusive_write(now, locked);
        if created.is_some() && is_exclusive && self.grants.exclusive_directory == Some(locked) {
            return self.send_reply(now, token, reply);
        }
        let mut files = self.kernel_cache.unverified_files(self.core.has_lease(now));
        let acquisitions = Some(self.core.acquisitions());
        let is_local = self.grants.checked == acquisitions;
        if is_local {
            files.retain(|&ino| ino == locked || !self.is_idle_file(ino));
        }
        if let Some(created) = created {
            self.grants.exclusive_directory = is_exclusive.then_some(locked);
            // The reply to a link refreshes its own file.
            files.retain(|&ino| ino != created);
        } else if !files.contains(&locked) {
            files.insert(0, locked);
        }
        tracing::debug!(token, %locked, is_local, ?files, "a grant checks open files");
        self.begin_grant(now, token, Grant { acquisitions, ..Grant::new(reply, locked, files) });
    }

    fn is_idle_file(&mut self, ino: InodeId) -> bool {
        self.kernel_cache.page_use(ino).is_some_and(|it| it.is_idle)
            && !self.kernel_cache.has_pages(ino)
    }

    /// Completes a read that shows changes to mapped pages.
    pub(super) fn grant_pages(&mut self, now: Time, token: u64, read: Box<Reread>, reply: Reply) {
        let mut files = self.kernel_cache.unverified_files(self.core.has_lease(now));
        files.retain(|&ino| ino != read.ino && self.kernel_cache.has_pages(ino));
        let Some(delayed) = self.grants.delayed_read().filter(|_| !files.is_empty()) else {
            return self.begin_grant(now, token, Grant::new(reply, read.ino, files));
        };
        self.start_after(delayed, Pending::new(token, read.context, read.request.clone()));
        self.tracked_requests.entry(token).or_default().reread = Some(read);
        // Its step 2 may be blocked on the pages of this read, so start that again.
        if self.grants.take_barrier_of(delayed) {
            let grant = self.pending_grant(delayed);
            grant.files.append(&mut grant.partly_locked);
            self.refresh_for_grant(now, delayed);
        }
    }

    fn begin_grant(&mut self, now: Time, token: u64, grant: Grant) {
        self.grants.by_token.insert(token, grant);
        self.query_for_grant(now, token);
        self.newly_blocked.extend(self.grants.by_token.contains_key(&token).then_some(token));
    }

    /// Starts step 1.
    pub(super) fn query_for_grant(&mut self, now: Time, token: u64) {
        let grant = self.grants.by_token.get_mut(&token).expect("the grant is in progress");
        (grant.barrier, grant.partly_locked) = (None, Vec::new());
        for &ino in &grant.files {
            if self.kernel_cache.is_version_known(now, ino) {
                continue;
            }
            let has_pages = self.kernel_cache.has_pages(ino);
            let mut freshness = Freshness::Current;
            if self.core.data_lifetime(ino).is_none()
                && let Some(page_use) = self.kernel_cache.page_use(ino)
            {
                tracing::debug!(token, %ino, "a grant queries a file that has no delegation");
                if page_use.is_idle && !has_pages {
                    freshness = Freshness::Released;
                }
                page_use.is_idle = true;
            }
            grant.unknown.insert(ino);
            grant.queries += 1;
            let submission = match ino == grant.locked {
                true => Submission::Plain(Call::Query(Query::Attributes { ino })),
                false => Submission::Inspect { ino, freshness },
            };
            self.core.submit(now, CallOwner::Grant { request: token }.token(), submission);
        }
        self.refresh_for_grant(now, token);
    }

    pub(super) fn on_grant_attributes(
        &mut self,
        now: Time,
        token: u64,
        result: Result<dfs_client::Reply, Status>,
    ) {
        if let Ok(dfs_client::Reply::Query(reply)) = &result
            && let QueryReply::Attributes(found) | QueryReply::Incomplete(found) = reply
        {
            if let QueryReply::Incomplete(_) = reply {
                self.grants.late_sizes.add(found.ino);
                self.kernel_cache.mark_stale(now, found.ino, 0..u64::MAX);
            }
            with_leases(&self.core, now, |leases| {
                self.kernel_cache.observe(now, token, found, leases)
            });
            self.kernel_cache.on_inspected(now, found.ino);
            self.pending_grant(token).unknown.remove(&found.ino);
        }
        let grant = self.pending_grant(token);
        grant.queries -= 1;
        grant.error = result.err().or(grant.error);
        self.refresh_for_grant(now, token);
    }

    pub(super) fn poll_late_size(&mut self, now: Time) {
        if let Some(ino) = self.grants.late_sizes.take_due(now) {
            let owner = CallOwner::LateSize.token();
            let submission = Submission::Inspect { ino, freshness: Freshness::Current };
            self.core.submit(now, owner, submission);
        }
    }

    pub(super) fn on_late_size(&mut self, now: Time, result: Result<dfs_client::Reply, Status>) {
        let Ok(dfs_client::Reply::Query(QueryReply::Attributes(found))) = result else {
            let exists = !matches!(result, Err(Status::NotFound | Status::Stale));
            let is_late = |ino| exists && self.kernel_cache.is_open(ino);
            return self.grants.late_sizes.on_reply(now, is_late);
        };
        self.grants.late_sizes.on_reply(now, |_| false);
        if self.kernel_cache.is_open(found.ino) {
            with_leases(&self.core, now, |leases| {
                self.kernel_cache.on_attributes(now, &found, leases)
            });
            self.kernel_cache.refresh_file(now, found.ino);
        }
    }

    /// Starts step 2 once all queries are answered.
    fn refresh_for_grant(&mut self, now: Time, token: u64) {
        let grant = self.grants.by_token.get_mut(&token).expect("the grant is in progress");
        if grant.queries > 0 {
            return;
        }
        if grant.unknown.contains(&grant.locked) {
            let error = grant.error;
            return self.end_grant(now, token, error);
        }
        // A problem with another file does not fail the lock. Without its pages, using it does.
        grant.unknown.iter().for_each(|ino| self.kernel_cache.mark_stale(now, *ino, 0..u64::MAX));
        // The reply itself waits for the refresh of the locked file.
        grant.files.retain(|ino| *ino != grant.locked);
        let id = self.mappings.next_barrier_id();
        grant.barrier = Some(id);
        if grant.is_read() {
            let parts = self.parts_around_held_reads(token);
            if !parts.is_empty() {
                return self.kernel_cache.drop_parts(now, id, parts, self.config.op_timeout);
            }
        }

        let grant = &self.grants.by_token[&token];
        let directory = (grant.reply != Reply::Done).then_some(grant.locked);
        if !self.kernel_cache.refresh_files(now, id, &grant.files, directory) {
            self.end_grant(now, token, None);
        }
    }

    /// Sets aside the grant's files whose refresh would block on held reads. Returns their other
    /// pages.
    fn parts_around_held_reads(&mut self, token: u64) -> Vec<KernelInvalidation> {
        let is_blocked = |ino: &InodeId| {
            self.kernel_cache.may_have_old_pages(*ino, true) && !self.held_pages(*ino).is_empty()
        };
        let (blocked, others): (Vec<_>, _) =
            self.grants.by_token[&token].files.iter().copied().partition(is_blocked);
        let grant = self.pending_grant(token);
        grant.files = others;
        grant.partly_locked.extend(blocked);

        let files = self.grants.by_token[&token].partly_locked.iter();
        files.flat_map(|&ino| parts_around(ino, self.held_pages(ino))).collect()
    }

    /// Sends the reply. An `error` does not replace that of a new name, which exists regardless.
    pub(super) fn end_grant(&mut self, now: Time, token: u64, error: Option<Status>) {
        let grant = self.grants.by_token.remove(&token).expect("it is in progress");
        match error.or(grant.error) {
            Some(status) => tracing::debug!(token, %status, "a grant could not check all files"),
            None => self.grants.checked = self.grants.checked.max(grant.acquisitions),
        }
        let reply = grant.reply;
        let error = error.filter(|_| reply == Reply::Done);
        self.finish_request(now, token, error.map_or(reply, Reply::Error));
    }

    fn pending_grant(&mut self, token: u64) -> &mut Grant {
        self.grants.by_token.get_mut(&token).expect("the grant is in progress")
    }
}
