//! Group commit: sends the writeback commits of many files in one request, and dispatches each
//! file's outcome to its call. See [`crate::writeback`].

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{Op, OpReply, Source};

use crate::calls::Calls;
use crate::cluster::Cluster;
use crate::ids::CallId;
use crate::requests::RequestPurpose;

impl Calls {
    /// Sends the commits that are due, as many as fit into one request. Returns whether there were
    /// any.
    pub(crate) fn send_commits(&mut self, cluster: &mut Cluster) -> bool {
        let due = self.data.writeback.due_commits(cluster);
        let mut calls = Vec::new();
        let mut commits = Vec::new();
        let mut patches = 0;
        let mut inline_bytes = 0;
        for &call in &due {
            let is_full = patches + limits::WRITE_PATCHES_MAX > limits::COMMIT_PATCHES_MAX
                || inline_bytes >= limits::COMMIT_BYTES_MAX;
            if is_full {
                break;
            }
            self.data.writeback.commit_queue.remove(call);
            let Some(Op::Commit(file_commits)) = self.data.next_commit(cluster, call) else {
                continue;
            };
            for patch in file_commits.iter().flat_map(|commit| &commit.patches) {
                patches += 1;
                inline_bytes +=
                    if let Source::Inline(bytes) = &patch.source { bytes.len() } else { 0 };
            }
            calls.push(call);
            commits.extend(file_commits);
        }
        // Empty if all of these writes are re-uploading their chunks after a refusal.
        if !commits.is_empty() {
            self.data.writeback.commit_queue.on_sent();
            cluster.send_op(Op::Commit(commits), RequestPurpose::Commits(calls));
        }
        !due.is_empty()
    }

    /// Handles the result of a group commit. `calls` is in request order.
    pub(crate) fn on_group_commit_reply(
        &mut self,
        cluster: &mut Cluster,
        calls: Vec<CallId>,
        result: Result<Response, Status>,
    ) {
        self.data.writeback.commit_queue.on_finished();
        let (outcomes, attributes) = match result {
            Ok(Response::OpReply {
                replied: OpReply::Committed { outcomes, attributes }, ..
            }) if outcomes.len() == calls.len() => (outcomes, attributes),
            Ok(_) => (vec![Err(Status::Malformed); calls.len()], Vec::new()),
            // The leader was overloaded until the deadline. Do not pass `Busy` on: for a single
            // file it means "too many extents", and would trigger a needless compaction.
            Err(Status::Busy) => (vec![Err(Status::Unavailable); calls.len()], Vec::new()),
            Err(status) => (vec![Err(status); calls.len()], Vec::new()),
        };
        for (call, outcome) in calls.into_iter().zip(outcomes) {
            let Some(ino) = self.data.table.write(call).map(|write| write.ino) else {
                continue;
            };
            let committed = attributes.iter().find(|committed| committed.ino == ino);
            let replied = committed
                .map_or(OpReply::Done, |&attributes| OpReply::Written { offset: 0, attributes });
            let finished = self.data.on_commit_outcome(cluster, call, outcome.map(|()| replied));
            self.finish_if_done(cluster, finished);
            if outcome.is_err() {
                self.continue_readers(cluster, ino);
            } else {
                for call in self.data.writeback.waits.end_memory_waits(ino) {
                    self.resume(cluster, call);
                }
            }
        }
    }

    /// Resumes the file's blocked reads after a failed commit. A commit can also return the write
    /// delegation, so reads wait for its outcome. They stay blocked if the delegation may have been
    /// returned despite the error.
    fn continue_readers(&mut self, cluster: &mut Cluster, ino: InodeId) {
        if cluster.write_state(ino).may_be_gone() {
            return;
        }
        for call in self.data.writeback.waits.readers_of(ino) {
            self.resume(cluster, call);
        }
    }
}
