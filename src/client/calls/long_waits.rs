//! Prolongs calls that wait for a silent client, and ends calls before their deadline.

use std::collections::BTreeSet;

use dfs_proto::status::Status;

use super::Calls;
use super::table::Work;
use crate::cluster::Cluster;
use crate::ids::{CallId, Token};
use crate::interface::Call;

impl Calls {
    pub(crate) fn on_wait_notice(&mut self, cluster: &mut Cluster) {
        cluster.io.patience.on_wait_notice(cluster.io.now);
        if cluster.io.awaits_silent_client() {
            self.data.on_recall_progress(cluster);
        }

        // In a mount, the blocked calls belong to other programs and have not returned, so its
        // final flush need not cover them.
        if cluster.io.config.caches {
            let blocked = cluster.requests.calls_behind_silent_client();
            for flush in self.data.table.release_flushes(&blocked) {
                self.end_flush(cluster, flush);
            }
        }
    }

    /// The application calls with a matching token.
    pub(crate) fn select(&self, matches: impl Fn(Token) -> bool) -> BTreeSet<CallId> {
        self.data.table.select(matches)
    }

    /// Fails those of the calls that have no request in flight.
    pub(crate) fn time_out(&mut self, cluster: &mut Cluster, calls: BTreeSet<CallId>) {
        cluster.forget_unsent_ops(&calls);

        // Newest first, because finishing a call may start the later ones that wait for it.
        for &id in (&calls - &cluster.requests.calls()).iter().rev() {
            let Some(running) = self.data.table.get_mut(id) else { continue };
            match &running.work {
                Work::Lock => self.data.locks.time_out(cluster, id),
                // An unlock must never be dropped.
                Work::Deferred(call, _) if is_unlock(call) => {}
                Work::Write(_) if self.data.rewrites.includes(id) => {}
                Work::EndSession => {}
                _ => self.finish(cluster, id, Err(Status::TimedOut)),
            }
        }
    }
}

fn is_unlock(call: &Call) -> bool {
    matches!(call, Call::Lock { lock, .. } if lock.mode.is_none())
}
