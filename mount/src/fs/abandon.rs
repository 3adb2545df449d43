//! Ends a request whose program should wait no longer, usually because it has been killed.
//!
//! Each wait ends as it would at its deadline, so no other part needs to know about signals.

use dfs_proto::status::Status;
use dfs_proto::time::Time;

use super::call_owner::CallOwner;
use super::mmap::barriers::Pending;
use super::mmap::interface::Purpose;
use super::requests::{CachePolicy, Reply, Request};
use super::{Fs, FsOutput};

impl Fs {
    /// See [`dfs_client::Core::begin_exit`].
    pub(crate) fn begin_exit(&mut self, now: Time) {
        self.core.begin_exit(now);
    }

    /// Ends the request's current wait. Another may follow, so the driver repeats this until it has
    /// the reply.
    pub fn abandon(&mut self, now: Time, request: u64) {
        // A writeback carries stores of any program.
        if self.mappings.writebacks().contains(request) {
            return;
        }

        let ids = self.translator.abandon(request).into_iter();
        let others = [
            CallOwner::Mappings(Purpose::Reservation { request }),
            CallOwner::Grant { request },
            CallOwner::NameCheck { request },
        ];
        for owner in ids.map(|id| CallOwner::Translator { id }).chain(others) {
            self.core.time_out(now, owner.token());
        }

        self.kernel_cache.expire_held_reply(now, request);
        if self.grants.take_barrier_of(request) {
            self.end_grant(now, request, Some(Status::TimedOut));
        } else if self.order.abandon(request) || self.mappings.abandon(request) {
            self.send_reply(now, request, Reply::Error(Status::TimedOut));
        } else {
            self.abandon_close(request);
        }
        self.on_deadline(now);
    }

    /// Answers a close that waits for stores. It still releases its locks after them.
    fn abandon_close(&mut self, token: u64) {
        let is_close =
            |it: &Pending| it.token == token && matches!(it.request, Request::Flush { .. });
        if !self.held_requests().any(is_close) {
            return;
        }

        if self.order.abandoned_closes.insert(token) {
            let (reply, policy) = (Reply::Error(Status::TimedOut), CachePolicy::default());
            self.outputs.push_back(FsOutput::Reply { token, reply, policy });
        }
    }
}
