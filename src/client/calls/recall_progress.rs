//! Lets the progress of a recall count for the calls that wait for it.
//!
//! The holder reports its progress after each renewal, since a single commit can take longer than
//! a call's timeout. The leader passes that on to the sessions that are waiting.

use dfs_proto::wire::message::Request;

use super::data_path::DataPath;
use crate::cluster::Cluster;
use crate::requests::{RequestPurpose, Target};

impl DataPath {
    pub(super) fn report_recall_progress(&mut self, cluster: &mut Cluster) {
        // The changes to a recalled inode queue behind all other uploads and journal entries.
        let has_flushed = std::mem::take(&mut self.has_flushed);
        let dirty = &self.writeback.dirty;
        let is_advancing = |ino| {
            has_flushed
                && dirty.failure([ino].into_iter()).is_none()
                && (dirty.is_dirty(ino)
                    || self.table.is_changing(ino)
                    || cluster.requests.journal.last_entry_of(ino).is_some())
        };
        let term = cluster.requests.session.term;
        let numbers = cluster.revocations.take_progress(term, is_advancing);
        if !numbers.is_empty() {
            let request = Request::RecallProgress { term, numbers };
            cluster.send_request(request, Target::Leader, RequestPurpose::Ignored);
        }
    }

    /// Restarts the timeouts of all calls, because any may depend on the requests that are waiting.
    pub(crate) fn on_recall_progress(&mut self, cluster: &mut Cluster) {
        tracing::debug!("a recall that this session waits for is making progress");
        self.progress_count += 1;
        self.table.extend_deadlines(cluster.io.op_deadline());
        cluster.requests.extend_waits_for_leader(cluster.io.op_deadline());
    }
}
