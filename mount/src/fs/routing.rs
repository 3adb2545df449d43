//! Routes outputs between the translator, the kernel cache and the client.

use dfs_client::internal::{
    flush_buffers, holds_write_delegation, inspect_attributes, submit_merge, submit_with_next,
    surviving_data, take_lost_inodes,
};
use dfs_client::{Call, Event, Invalidation, Output};
use dfs_proto::level::Needs;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::internal::Freshness;
use dfs_proto::wire::namespace::{LockWait, OpReply, QueryReply};

use super::call_owner::CallOwner;
use super::kernel_cache::{CacheOutput, DrainScope};
use super::mmap::barriers::{Barriers, Blocked};
use super::mmap::block_counts::cover_stores;
use super::requests::Reply;
use super::translate::Effect;
use super::{Fs, FsOutput, with_leases};

type CallResult = Result<dfs_client::Reply, Status>;

impl Fs {
    /// Starts a client call, whose result goes to `owner`.
    pub(super) fn call(&mut self, now: Time, owner: CallOwner, call: Call) {
        self.core.submit(now, owner.token(), call);
    }

    pub(super) fn call_for_translator(&mut self, now: Time, id: u64, call: Call) {
        self.pass_on_space(&call);
        let token = CallOwner::Translator { id }.token();
        // An fsync must not revoke anything just to locate another directory's loss. A visit must
        // not wait for a silent mount, because it holds the root directory's lock.
        if let Some(ino) = self.translator.traced_inode(id).or_else(|| self.visited_file(id)) {
            return inspect_attributes(&mut self.core, now, token, ino, Freshness::Current);
        }

        // Before Linux 6.16, a writeback can outlast the `munmap` that has started it.
        let has_late_writes = self.kernel_cache.queues_writebacks() && !self.writebacks.is_empty();
        if matches!(call, Call::Flush) && !has_late_writes {
            return flush_buffers(&mut self.core, now, token);
        }

        match self.translator.twin(id) {
            Some(twin) => submit_merge(&mut self.core, now, token, call, twin),
            None if self.translator.is_write_next() => {
                submit_with_next(&mut self.core, now, token, call)
            }
            None => self.core.submit(now, token, call),
        }
    }

    /// The file that the translator's call looks up for a visit.
    fn visited_file(&self, id: u64) -> Option<InodeId> {
        self.kernel_cache.visited_file(self.translator.entry_request(id)?)
    }

    /// Routes outputs until all parts are idle.
    pub(super) fn drain(&mut self, now: Time) {
        self.watch_lease(now);
        loop {
            while let Some(effect) = self.translator.poll_effect() {
                self.on_effect(now, effect);
            }
            let mut has_work = self.advance_writebacks(now);
            while let Some((ino, page)) = self.shadow_pages.take_zeroed() {
                self.kernel_cache.mark_stale(now, ino, page);
            }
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
                if is_retryable(&call) {
                    self.retryable_calls.insert(id, call.clone());
                }
                self.call_for_translator(now, id, call);
            }
            Effect::Written { token, offset, attributes } => {
                with_leases(&self.core, now, |leases| {
                    self.kernel_cache.on_written(now, token, offset, &attributes, leases)
                });
            }
            Effect::SetIdCleared { ino } => self.kernel_cache.on_set_id_cleared(now, ino),
            Effect::Reply { token, reply } if self.writebacks.get(token).is_some() => {
                self.on_writeback_result(now, token, reply)
            }
            Effect::Reply { token, mut reply } => {
                self.apply_overlay(token, &mut reply);
                self.finish_request(now, token, reply)
            }
            Effect::Interrupt { id } => {
                self.core.interrupt(now, CallOwner::Translator { id }.token())
            }
        }
    }

    /// Returns whether the translator may have new work.
    fn on_cache_output(&mut self, now: Time, output: CacheOutput) -> bool {
        match output {
            CacheOutput::Reply { token: id, reply, .. } if Barriers::is_barrier(id) => {
                if let Some(Blocked::Grant { token }) = self.barriers.take(id) {
                    let error = (reply != Reply::Done).then_some(Status::TimedOut);
                    self.end_grant(now, token, error);
                }
                true
            }
            CacheOutput::Reply { token, mut reply, mut policy } => {
                cover_stores(&mut reply, &mut policy, |file| {
                    self.shadow_pages.is_mappable(file.ino)
                        && self.kernel_cache.had_pages(file.ino)
                        && !self.shadow_pages.is_emptied(file.ino, file.size)
                });
                self.rename_races.on_sent(now, token, &reply, &mut policy);
                self.recorder.iter_mut().for_each(|it| it.on_reply(now, token, &reply));
                if !self.abandoned_closes.remove(&token) {
                    self.outputs.push_back(FsOutput::Reply { token, reply, policy });
                }
                let has_followers = self.after_reply.contains_key(&token);
                if has_followers {
                    self.start_followers(now, token);
                }
                has_followers
            }
            CacheOutput::Invalidate { id, invalidation } => {
                self.outputs.push_back(FsOutput::Invalidate { id, invalidation });
                false
            }
            CacheOutput::RecallDone { id } => {
                self.shadow_pages.on_drained(id);
                match self.barriers.take(id) {
                    Some(blocked) => self.resume(now, blocked),
                    // Nothing waits for this writeback: it timed out, or the session ended.
                    None if Barriers::is_barrier(id) => {}
                    None => {
                        tracing::debug!(recall = id, "the recall is complete");
                        self.core.on_invalidated(now, id)
                    }
                }
                true
            }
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

        let lost = take_lost_inodes(&mut self.core);
        for (&ino, &status) in &lost {
            self.translator.losses.record_among(ino, status, |it| lost.contains_key(&it));
            if self.environment.is_durable {
                let is_writable = |handle| self.shadow_pages.is_open_for_writing(handle);
                self.translator.fail_closes(ino, status, is_writable);
            }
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
            CallOwner::Reservation { request } => self.on_reservation(now, request, result),
            CallOwner::Grant { request } => self.on_grant_attributes(now, request, result),
            CallOwner::LateStores { request } => self.on_late_stores_checked(now, request, result),
            CallOwner::Claim { number } => self.on_claim_result(now, number, result),
            CallOwner::LateSize => self.on_late_size(now, result),
            CallOwner::NameCheck { request } => self.on_name_verified(now, request, result),
        }
    }

    fn on_translator_result(&mut self, id: u64, mut result: CallResult) {
        // To apply the attributes, the kernel might wait for pages that wait for the silent mount.
        if let Ok(dfs_client::Reply::Query(QueryReply::Incomplete(Needs(file)))) = result
            && self.translator.entry_request(id).is_some()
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
        // The client also returns delegations that it only might have. Writebacks without one can
        // wait for another mount's recall, so waiting for them here could deadlock.
        let flushes = (self.may_be_dirty(ino) || self.writebacks.has_detached(ino))
            && self.core.is_write_recalled(ino)
            && holds_write_delegation(&self.core, ino);
        tracing::debug!(recall = id, ?what, flushes, "recalling from the kernel");
        if flushes {
            self.require_twins_for_reads(ino);
            let recall = Blocked::Recall { id: Some(id), ino, is_claimed: false };
            self.drain_first(now, ino, DrainScope::File, recall);
        } else if !self.recall_attributes(now, id, ino) {
            self.recall(now, id, what);
        }
    }

    pub(super) fn recall(&mut self, now: Time, id: u64, what: Invalidation) {
        self.kernel_cache.on_recall(now, id, what, |ino| self.translator.lookups(ino));
    }

    /// Handles the recall without dropping the file's pages, or returns false.
    fn recall_attributes(&mut self, now: Time, id: u64, ino: InodeId) -> bool {
        let data = surviving_data(&self.core, id);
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
