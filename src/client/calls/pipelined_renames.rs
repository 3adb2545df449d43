//! Sends the rename of a dirty file right behind the file's last commit, instead of waiting for
//! that commit's reply.
//!
//! A new name must never have incomplete data, so the cluster refuses the rename unless the commit
//! has succeeded. The call keeps waiting for the file meanwhile. It therefore fails if the data is
//! lost, and after a refusal it starts again once the file is clean.

use dfs_proto::status::Status;
use dfs_proto::wire::message::Response;
use dfs_proto::wire::pipelining::SentCommit;

use super::Calls;
use super::table::{Resume, Work, reply_of};
use crate::cluster::Cluster;
use crate::ids::CallId;
use crate::interface::Call;
use crate::io::Timer;

impl Calls {
    /// Sends a waiting rename whose commit is in flight. Returns whether there was one.
    pub(crate) fn send_pipelined_rename(&mut self, cluster: &mut Cluster) -> bool {
        let mut renames = self.unsent_renames.iter();
        let ready = renames.find_map(|&id| Some((id, self.last_commit_before(cluster, id)?)));
        let Some((id, commit)) = ready else { return false };
        self.unsent_renames.remove(&id);

        if let Some(running) = self.data.table.get_mut(id)
            && let Work::Deferred(call, _) = &running.work
            && let Call::Op(op) = &**call
        {
            let op = op.clone();
            running.work = Work::PipelinedRename(Box::new(op.clone()));
            cluster.send_op_for_call(op, id, Some(commit));
        }
        true
    }

    /// The commit in flight whose success would end the call's wait.
    fn last_commit_before(&self, cluster: &Cluster, id: CallId) -> Option<SentCommit> {
        let writeback = &self.data.writeback;
        let mut files = writeback.waits.files_of(id);
        let (Some(ino), None) = (files.next(), files.next()) else { return None };

        let commit = self.data.table.writeback_of(ino)?;
        let is_last = self.data.table.write(commit)?.is_last_part();
        cluster
            .requests
            .sent_commit(commit)
            .filter(|_| is_last && writeback.dirty.is_all_taken(ino))
    }

    pub(super) fn on_pipelined_reply(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<Response, Status>,
    ) {
        let Some(running) = self.data.table.get_mut(id) else { return };
        let (Work::PipelinedRename(op), Err(Status::TooEarly)) = (&running.work, &result) else {
            return self.finish(cluster, id, result.and_then(reply_of));
        };

        tracing::debug!("a rename has missed its file's commit, and waits for it");
        running.work = Work::Deferred(Box::new(Call::Op((**op).clone())), Resume::Begin);
        match self.data.writeback.waits.is_waiting(id) {
            true => cluster.io.arm(running.deadline, Timer::Call(id)),
            false => self.resume(cluster, id),
        }
    }
}
