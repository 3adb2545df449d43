//! Answers permission checks from the search delegation on a busy directory.
//!
//! That delegation does not cover the times and the link count, and Linux sends the same GETATTR
//! for `stat` as for a permission check. So it is used only if the thread is known to be in a
//! system call that returns no attributes. A lookup can always use it: its attributes get no TTL,
//! so a `stat` asks again.

use dfs_client::Call;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::time::Time;
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Fs;
use super::threads::{Activity, Probing};
use super::translate::PathQuery;

impl Fs {
    /// Returns whether the translator's call has been answered, or now waits for its thread.
    pub(super) fn try_search(&mut self, now: Time, call: u64, query: &Query) -> bool {
        match self.answer_from_search(now, call, query) {
            Ok(()) => true,
            Err(Some(thread)) => {
                let id = self.kernel_cache.await_sleep(thread);
                self.probing.insert(id, Probing { call, query: query.clone() });
                true
            }
            Err(None) => false,
        }
    }

    /// Called when the notification `id` completes. There is only one wait, which is brief.
    pub(super) fn resume_search(&mut self, now: Time, id: u64) {
        let Some(Probing { call, query }) = self.probing.remove(&id) else { return };
        if self.answer_from_search(now, call, &query).is_err() {
            self.start_call(now, call, Call::Query(query));
        }
    }

    /// Fails with the thread if that is still running.
    fn answer_from_search(
        &mut self,
        now: Time,
        call: u64,
        query: &Query,
    ) -> Result<(), Option<u32>> {
        // With `relaxed=`, the attributes would get a TTL.
        let origin = self.translator.path_query(call).filter(|_| self.kernel_cache.is_strict());
        let origin = origin.ok_or(None)?;
        let attributes = self.core.query_busy_directory(now, query).ok_or(None)?;

        if let PathQuery::Attributes { thread, .. } = origin
            && self.config.injected_bug != Some(InjectedBug::OldTimesReported)
        {
            match self.threads.as_mut().map(|threads| threads.activity(now, thread)) {
                Some(Activity::UsesPath) => {}
                Some(Activity::Running) => return Err(Some(thread)),
                Some(Activity::Unknown) | None => return Err(None),
            }
        }

        self.core.count_hit();
        let reply = dfs_client::Reply::Query(QueryReply::Attributes(attributes));
        self.translator.on_done(call, Ok(reply));
        Ok(())
    }
}
