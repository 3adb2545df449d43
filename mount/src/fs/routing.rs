//! Routes outputs between the translator, the kernel cache and the client.

use dfs_client::mount_core::Submission;
use dfs_client::{Call, Event, Invalidation, Output};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{LockWait, OpReply, Query, QueryReply};
use dfs_proto::wire::patience::Freshness;

use super::call_owner::CallOwner;
use super::kernel_cache::{CacheOutput, Timeout};
use super::mmap::barriers::Barriers;
use super::mmap::block_counts::cover_stores;
use super::requests::{Reply, Token};
use super::tracked_request::TrackedRequest;
use super::translate::{Effect, PathQuery};
use super::{Fs, FsOutput, with_leases};

type CallResult = Result<dfs_client::Reply, Status>;

impl Fs {
    /// Starts a client call, whose result goes to `owner`.
    pub(super) fn call(&mut self, now: Time, owner: CallOwner, call: Call) {
        self.core.submit(now, owner.token(), call);
    }

    /// Starts the translator's call `id`.
    pub(super) fn start_call(&mut self, now: Time, id: u64, call: Call) {
        if is_retryable(&call) {
            self.retryable_calls.insert(id, call.clone());
        }
        self.core.free_mapped(self.mappings.pass_on_space(&call));

        // Before Linux 6.16, a writeback can outlast the `munmap` that has started it.
        let has_late_writes =
            self.kernel_cache.queues_writebacks() && !self.mappings.writebacks().is_empty();
        let submission = match (self.visited_file(id), call) {
            // A visit must not wait for a silent mount, because it holds the root directory's lock.
            (Some(ino), _) => Submission::Inspect { ino, freshness: Freshness::Current },
            (None, Call::Query(Query::Lookup { parent, name })) if self.is_part_of_visit(id) => {
                Submission::InspectEntry { parent, name }
            }
            (None, Call::Query(Query::Attributes { ino }))
                if self.is_part_of_visit(id)
                    && !self.kernel_cache.permissions.is_directory(ino) =>
            {
                Submission::Inspect { ino, freshness: Freshness::Current }
            }
            (None, Call::Flush) if !has_late_writes => Submission::FlushBuffers,
            (None, call) => self.translator.submission(id, call),
        };
        self.core.submit(now, CallOwner::Translator { id }.token(), submission);
    }

    /// The file that the translator's call looks up for a visit.
    fn visited_file(&self, id: u64) -> Option<InodeId> {
        self.kernel_cache.visited_file(self.translator.entry_request(id)?)
    }

    /// Whether the translator's call is for a visit's path, which may be outdated, or its target.
    fn is_part_of_visit(&self, id: u64) -> bool {
        matches!(self.translator.path_query(id),
            Some(PathQuery::Lookup(token) | PathQuery::Attributes { token, .. })
                if self.kernel_cache.permissions.is_own_request(token))
    }

    /// Routes outputs until all parts are idle.
    pub(super) fn drain(&mut self, now: Time) {
        self.watch_lease(now);
        loop {
            while let Some(effect) = self.translator.poll_effect() {
                self.on_effect(now, effect);
            }
            let mut has_work = self.advance_mappings(now);
            if !self.name_checks.is_empty() {
                has_work |= self.advance_name_checks(now);
            }
            while let Some(output) = self.kernel_cache.poll() {
                has_work |= self.on_cache_output(now, output);
            }
            self.review_risk(now);
            let mut is_session_lost = false;
            while let Some(output) = self.core.poll_output() {
                has_work = true;
                is_session_lost |= matches!(output, Output::Event(Event::SessionLost));
                self.on_client_output(now, output);
            }
            if is_session_lost {
                self.begin_session(now);
            }
            // Calls are left over only if the mount closed the session itself, in which case there
            // is no new session to retry them in.
            if !self.calls_to_retry.is_empty() {
                for (id, _) in std::mem::take(&mut self.calls_to_retry) {
                    self.translator.on_done(id, Err(Status::SessionGone));
                }
            }
            if !has_work {
                return self.update_ledger(now);
            }
        }
    }

    fn on_effect(&mut self, now: Time, effect: Effect) {
        match effect {
            Effect::Call { id, call } => {
                if let Call::Query(query) = &call {
                    if let Some(result) = self.core.query_cache(now, query) {
                        return self.translator.on_done(id, result);
                    }
                    if self.try_search(now, id, query) {
                        return;
                    }
                }
                self.start_call(now, id, call);
            }
            Effect::Written { token, offset, attributes } => {
                with_leases(&self.core, now, |leases| {
                    self.kernel_cache.on_written(now, token, offset, &attributes, leases)
                });
            }
            Effect::SetIdCleared { ino } => self.kernel_cache.on_set_id_cleared(now, ino),
            Effect::Reply { token, reply } if self.mappings.writebacks().contains(token) => {
                let result = if let Reply::Error(status) = reply { Err(status) } else { Ok(()) };
                let unwritten = self.translator.take_unwritten(Token(token));
                self.with_mappings(now, |it, facts| it.on_written(facts, token, result, unwritten))
            }
            Effect::Reply { token, reply } => self.finish_request(now, token, reply),
            Effect::Interrupt { id } => {
                self.core.interrupt(now, CallOwner::Translator { id }.token())
            }
        }
    }

    /// Returns whether the translator may have new work.
    fn on_cache_output(&mut self, now: Time, output: CacheOutput) -> bool {
        match output {
            CacheOutput::Reply { token: id, reply, .. } if Barriers::is_barrier(id) => {
                if let Some(token) = self.grants.take_barrier(id) {
                    let error = (reply != Reply::Done).then_some(Status::TimedOut);
                    self.end_grant(now, token, error);
                }
                true
            }
            CacheOutput::Reply { token, mut reply, mut policy } => {
                cover_stores(&mut reply, &mut policy, |file| {
                    self.mappings.twins().may_have_stores(file.ino, file.size)
                        && self.kernel_cache.had_pages(file.ino)
                });
                self.rename_races.on_sent(now, token, &reply, &mut policy);
                self.recorder.iter_mut().for_each(|it| it.on_reply(now, token, &reply));
                if !self.order.abandoned_closes.remove(&token) {
                    self.outputs.push_back(FsOutput::Reply { token, reply, policy });
                }
                self.start_followers(now, token)
            }
            CacheOutput::Invalidate { id, invalidation } => {
                self.outputs.push_back(FsOutput::Invalidate { id, invalidation });
                false
            }
            CacheOutput::RecallDone { id } => {
                if !Barriers::is_barrier(id) {
                    tracing::debug!(recall = id, "the recall is complete");
                    self.core.on_invalidated(now, id);
                } else if let Some(token) = self.grants.take_barrier(id) {
                    self.query_for_grant(now, token);
                } else {
                    self.with_mappings(now, |mappings, facts| mappings.on_drained(facts, id));
                }
                true
            }
        }
    }

    pub(super) fn on_timeout(&mut self, now: Time, timeout: Timeout) {
        match timeout {
            Timeout::Drain { id } => match self.grants.take_barrier(id) {
                Some(token) => self.end_grant(now, token, Some(Status::TimedOut)),
                None => self.with_mappings(now, |it, facts| it.on_drain_stalled(facts, id)),
            },
            Timeout::Deadlock { id } => {
                let buffered = self.core.dirty_files();
                self.with_mappings(now, |it, facts| it.on_deadlock(facts, id, &buffered));
            }
            Timeout::Reply { thread, ino, reply } => self.on_reply_replaced(thread, ino, reply),
        }
    }

    /// The kernel has got an error, so it will never release the reply's handle or lookup.
    fn on_reply_replaced(&mut self, thread: u32, ino: Option<InodeId>, reply: Reply) {
        if let Reply::Opened(handle) | Reply::Created(handle, _) = reply {
            self.mappings.discard_handle(handle);
            self.translator.discard_handle(handle);
        }

        match reply {
            Reply::Entry(file) | Reply::Created(_, file) => self.on_forget(file.ino, 1),
            Reply::Written(_) => {
                let state = TrackedRequest { thread, written: ino, ..TrackedRequest::default() };
                self.failed_writes.on_reply(&state, &Reply::Error(Status::TimedOut));
            }
            _ => {}
        }
    }

    fn on_client_output(&mut self, now: Time, output: Output) {
        match output {
            Output::Link(action) => self.on_link_action(action),
            Output::Invalidate { id, what } => self.on_recall(now, id, what),
            Output::Done { token, result } => self.on_call_done(now, CallOwner::of(token), result),
            Output::Event(event) => {
                match event {
                    Event::Ready { cluster } => self.cluster = Some(cluster),
                    Event::DataLost(_) => self.on_data_lost(),
                    _ => {}
                }
                self.outputs.push_back(FsOutput::Event(event));
            }
        }
    }

    /// Takes over the reporting of the changes that the cluster has refused.
    fn on_data_lost(&mut self) {
        self.recorder.iter_mut().for_each(|it| it.sweep_now());

        for (ino, status) in self.core.take_lost_inodes() {
            self.translator.losses.record(ino, status);
            self.fail_closes(ino, status);
        }
    }

    fn on_call_done(&mut self, now: Time, owner: CallOwner, result: CallResult) {
        tracing::trace!(?owner, error = ?result.as_ref().err(), "a client call has finished");
        match owner {
            CallOwner::Translator { id } => self.on_translator_result(id, result),
            CallOwner::Process { token } => {
                self.outputs.push_back(FsOutput::Done { token, result })
            }
            CallOwner::Probe => {
                if let Ok(dfs_client::Reply::Query(QueryReply::Attributes(attributes))) = result {
                    with_leases(&self.core, now, |leases| {
                        self.kernel_cache.on_attributes(now, &attributes, leases)
                    });
                }
            }
            CallOwner::Mappings(purpose) => {
                self.with_mappings(now, |it, facts| it.on_call_done(facts, purpose, result))
            }
            CallOwner::Grant { request } => self.on_grant_attributes(now, request, result),
            CallOwner::LateSize => self.on_late_size(now, result),
            CallOwner::NameCheck { request } => self.on_name_verified(now, request, result),
        }
    }

    fn on_translator_result(&mut self, id: u64, mut result: CallResult) {
        // To apply the attributes, the kernel might wait for pages that wait for the silent mount.
        if let Ok(dfs_client::Reply::Query(QueryReply::Incomplete(file))) = result
            && (self.translator.entry_request(id).is_some() || self.is_part_of_visit(id))
        {
            self.kernel_cache.on_visit_refused(file.ino);
            self.grants.late_sizes.add(file.ino);
            result = Err(Status::Busy);
        }
        if let Some(recorder) = &mut self.recorder
            && let Ok(dfs_client::Reply::Op(OpReply::Written { attributes, .. })) = &result
        {
            recorder.touched.push(attributes.ino);
        }
        match (self.retryable_calls.remove(&id), &result) {
            (Some(call), Err(Status::SessionGone)) => self.calls_to_retry.push((id, call)),
            _ => self.translator.on_done(id, result),
        }
    }

    fn on_recall(&mut self, now: Time, id: u64, what: Invalidation) {
        let (Invalidation::Inode { ino }
        | Invalidation::Name { directory: ino, .. }
        | Invalidation::Names { directory: ino }) = what;
        self.translator.on_foreign_change(ino);
        self.grants.on_recall(ino);

        let awaits_stores = self.with_mappings(now, |it, facts| it.on_recall(facts, id, ino));
        tracing::debug!(recall = id, ?what, awaits_stores, "recalling from the kernel");
        if !awaits_stores && !self.recall_attributes(now, id, ino) {
            self.recall(now, id, what);
        }
    }

    pub(super) fn recall(&mut self, now: Time, id: u64, what: Invalidation) {
        self.kernel_cache.on_recall(now, id, what, |ino| self.translator.lookups(ino));
    }

    /// Handles the recall without dropping the file's pages, or returns false.
    fn recall_attributes(&mut self, now: Time, id: u64, ino: InodeId) -> bool {
        let data = self.core.surviving_data(id);
        data.is_some_and(|data| self.kernel_cache.recall_attributes(now, id, ino, data))
    }
}

/// Whether a call is safe to retry in a new session. That holds for read-only calls, and for
/// blocking lock requests, since any lock granted to the old session was released with it. A
/// flush is repeated so that a directory fsync fails only for the losses below that directory.
fn is_retryable(call: &Call) -> bool {
    match call {
        Call::Lock { lock, .. } => lock.mode.is_some() && lock.wait != LockWait::Never,
        call => matches!(
            call,
            Call::Query(_)
                | Call::Open { .. }
                | Call::Read { .. }
                | Call::Seek { .. }
                | Call::Flush
        ),
    }
}
