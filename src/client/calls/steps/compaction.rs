//! Starts the [compactions](crate::calls::compaction) that are due, and resumes the calls that wait
//! for them. [`super::read`] reads the slot, and [`super::write`] commits the result on condition
//! that the slot is unchanged.

use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::wire::message::Request;

use crate::calls::data_path::{DataPath, Finished};
use crate::calls::read::machine::Read;
use crate::calls::table::{Compaction, Work};
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller, Token};
use crate::io::Timer;
use crate::requests::{RequestPurpose, Target};

/// A client counts as busy for this long after a call.
const BUSY_AFTER_CALL: Duration = Duration::from_millis(100);
/// Time budget for compactions at the end of a session. An unmount waits for them.
const FINAL_COMPACTION_TIME: Duration = Duration::from_millis(500);

impl DataPath {
    /// Ends the session. A mount first spends up to [`FINAL_COMPACTION_TIME`] moving its inline
    /// data into chunks, because other clients would do so only when they read those files.
    pub(crate) fn end_session(&mut self, cluster: &mut Cluster, id: CallId, token: Token) {
        self.register_call(cluster, Caller::application(id, token), Work::EndSession);
        let is_mount = cluster.io.config.writeback;
        let until = cluster.now() + if is_mount { FINAL_COMPACTION_TIME } else { Duration::ZERO };
        cluster.report_reads();
        self.planner.begin_shutdown();
        self.session_end = Some((id, until));
        cluster.io.arm(until, Timer::Call(id));
    }

    /// Starts the next due compaction, or ends the session after the last one. Returns whether it
    /// did either.
    pub(crate) fn start_compaction(&mut self, cluster: &mut Cluster) -> bool {
        let now = cluster.now();
        let is_over = |(_, until): &mut (CallId, Time)| now >= *until || self.planner.is_done();
        if let Some((id, _)) = self.session_end.take_if(is_over) {
            cluster.send_request(Request::EndSession, Target::Leader, RequestPurpose::Call(id));
            return true;
        }
        if !cluster.io.is_ready() {
            return false;
        }
        let busy = now.since(self.last_call) < BUSY_AFTER_CALL
            || self.table.application_calls().next().is_some();
        // This runs after every input, and usually nothing is due.
        if !self.planner.has_jobs() {
            let next = self.planner.next_start(busy);
            if next.is_none_or(|at| now < at) {
                cluster.io.set_timer(next, Timer::Compaction);
                return false;
            }
        }
        if self.start_small_files(cluster, busy) {
            return true;
        }
        let Some((ino, slot, waiting_call)) = self.planner.next(now, busy) else {
            cluster.io.set_timer(self.planner.next_start(busy), Timer::Compaction);
            return false;
        };
        let id = cluster.io.next_id();
        let mut read = Read::whole_slot(ino, slot);
        read.query_extents(cluster, id, None);
        let compaction = Box::new(Compaction { slot, waiting_call, read });
        self.register_call(cluster, Caller::internal(id), Work::Compaction(compaction));
        true
    }

    /// Resumes a call after the compaction that blocked it has succeeded or failed.
    pub(crate) fn on_compacted(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<(), Status>,
    ) -> Finished {
        // A sealed slot can only have lost to another client's compaction, which is as good.
        if result == Err(Status::Conflict) {
            self.table.stall_mut(id)?.on_others_progress();
        }

        match &mut self.table.get_mut(id)?.work {
            Work::Write(write) => {
                let step = write.on_compacted(result);
                self.on_write_step(cluster, id, step)
            }
            Work::Range(work) => {
                let step = work.on_compacted(result);
                self.on_range_step(cluster, id, step)
            }
            _ => None,
        }
    }
}
