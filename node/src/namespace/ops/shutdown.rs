//! The shutdown of the whole cluster, which takes two log entries.

use dfs_proto::status::Status;
use dfs_proto::wire::namespace::{Op, OpReply};

use crate::namespace::command::{Shutdown, ShutdownStep};
use crate::namespace::state::Namespace;

impl Namespace {
    pub(in crate::namespace) fn advance_shutdown(
        &mut self,
        next: Shutdown,
    ) -> Result<OpReply, Status> {
        let current = self.shutdown().unwrap_or(next);
        self.header.shutdown = Some(Shutdown {
            step: current.step.max(next.step),
            is_requested: current.is_requested || next.is_requested,
        });
        Ok(OpReply::Done)
    }

    pub(crate) fn shutdown(&self) -> Option<Shutdown> {
        self.header.shutdown
    }

    /// Whether the operation comes too late. Sessions may still flush their buffered changes,
    /// because readers have to recall their delegations, and the final save needs its snapshot.
    pub(in crate::namespace) fn shutdown_blocks_op(&self, op: &Op) -> bool {
        let is_flush = match op {
            Op::Commit(commits) => commits.iter().all(|commit| self.writer(commit.ino).is_some()),
            Op::Write { ino, .. } => self.store_claimants(*ino).next().is_some(),
            Op::WriteIf(write) => self.store_claimants(write.ino).next().is_some(),
            Op::Batch(_)
            | Op::ReleaseStores(_)
            | Op::XattrBatch { .. }
            | Op::Compact { .. }
            | Op::CompactFiles(_)
            | Op::ReturnWrite { .. } => true,
            _ => false,
        };
        self.shutdown().is_some_and(|shutdown| {
            shutdown.step == ShutdownStep::Released || !is_flush && !self.is_part_of_saving(op)
        })
    }
}
