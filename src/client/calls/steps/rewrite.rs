//! Executes the steps of [rewrites](crate::calls::rewrites): overwrites in a full cluster. Writes
//! enter at [`DataPath::on_write_failed`].

use std::ops::Range;

use bytes::Bytes;
use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{OpReply, WriteAt, WriteCondition};

use crate::calls::Calls;
use crate::calls::data_path::{DataPath, Finished};
use crate::calls::read::extents::ExtentMap;
use crate::calls::read::machine::Read;
use crate::calls::refusals::{Decision, Purpose, Refusal, Stall};
use crate::calls::rewrites::chunk_splits::{SplitStep, Splits};
use crate::calls::rewrites::plan::{Selection, plan_rewrite, select_chunks, select_ranges};
use crate::calls::rewrites::queue::{Member, Rewrite, Rewrites};
use crate::calls::table::Work;
use crate::calls::write::machine::{Failure, Scope, Write, WritePurpose};
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller};
use crate::interface::Reply;
use crate::io::Timer;
use crate::requests::RequestPurpose;

/// Maximum number of concurrent rewrites.
const RUNNING_MAX: usize = 8;
/// A write is repeated as it is after every so many failed rewrites, and for the last time after
/// `FAILURES_MAX`.
const FAILURES_PER_REPEAT: u32 = 4;
const FAILURES_MAX: u32 = 256;

impl DataPath {
    /// Queues a failed write for a rewrite if that may help, or else finishes it.
    pub(super) fn on_write_failed(
        &mut self,
        cluster: &mut Cluster,
        call: CallId,
        status: Status,
    ) -> Finished {
        // A rewrite would overtake the earlier pieces.
        if self.streams.is_behind(call) {
            return Some((call, Err(status)));
        }
        let write = self.table.write_mut(call)?;
        let original = match write.failure(status) {
            Failure::NeedsRewrite => write.take_for_rewrite(&mut cluster.requests.session),
            _ => None,
        };
        let Some(original) = original else {
            if status == Status::NoSpace
                && matches!(write.purpose, WritePurpose::WriteThrough { .. })
            {
                cluster.io.shortage.on_write_failed(cluster.io.now, write.ino);
            }
            return Some((call, Err(status)));
        };
        let ino = write.ino;
        tracing::debug!(%ino, at = ?original.at, %status, "no space beside the old data");
        self.chunks.cancel_uploads(&mut cluster.io, call);
        cluster.io.disarm(Timer::Call(call));
        self.planner.overwrites.reclaim();
        let WriteAt::Offset(offset) = original.at else {
            return self.repeat_write(cluster, call, original, false);
        };
        self.rewrites.waiting.push_back(Member { call, ino, offset, original });
        if !self.rewrites.running.contains_key(&ino) {
            self.start_rewrites(cluster);
        }
        None
    }

    fn start_rewrites(&mut self, cluster: &mut Cluster) {
        while self.rewrites.running.len() < RUNNING_MAX {
            let Rewrites { waiting, running, .. } = &mut self.rewrites;
            let Some(next) = waiting.iter().find(|it| !running.contains_key(&it.ino)) else {
                return;
            };
            let call = cluster.io.next_id();
            let Range { start, end } = next.next_range();
            let mut read = Read::whole_slot(next.ino, start / SLOT_BYTES);
            read.map.range.length = end.next_multiple_of(SLOT_BYTES) - read.map.range.offset;
            match next.original.failures {
                0 => read.query_extents(cluster, call, None),
                failures => {
                    let due = cluster.now() + cluster.io.backoff(failures - 1);
                    cluster.io.arm(due, Timer::Call(call));
                }
            }
            running
                .insert(next.ino, Rewrite { call, members: Vec::new(), splits: Splits::default() });
            self.register_call(cluster, Caller::internal(call), Work::Read(Box::new(read)));
        }
    }

    /// Applies the waiting writes to the slots that were read, and stores the result.
    fn write_slots(&mut self, cluster: &mut Cluster, map: &ExtentMap, old: &Bytes) -> Finished {
        let base = map.range.offset;
        let within = |range: Range<u64>| (range.start - base) as usize..(range.end - base) as usize;
        let mut first_scope = None;
        let members = self.rewrites.take_waiting(|member| {
            let Range { start, end } = member.next_range();
            if member.ino != map.ino || start < base || end > map.range.end() {
                return false;
            }
            let scope = member.original.scope;
            let is_taken = first_scope.is_none_or(|first| scope.max(first) < Scope::Alone);
            first_scope.get_or_insert(scope);
            is_taken
        });
        let written = Vec::from_iter(members.iter().map(Member::next_range));
        let scope = members.iter().map(|member| member.original.scope).max().unwrap_or_default();
        let Selection { kept, to_split } = select_chunks(map, &written, scope);
        let mut changed = Vec::new();
        let mut bytes = old.to_vec();
        for member in &members {
            let range = within(member.next_range());
            let skipped = member.original.committed;
            let mut new = member.original.bytes.slice(skipped..skipped + range.len());
            let current = &bytes[range.start.min(bytes.len())..range.end.min(bytes.len())];
            new = self.merges.merged_into(member.call, current, &new, skipped).unwrap_or(new);
            let range = range.start..range.start + new.len();
            bytes.resize(bytes.len().max(range.end), 0);
            bytes[range.clone()].copy_from_slice(&new);
            changed.push(range);
        }
        bytes.resize(map.range.length as usize, 0);
        let pieces = plan_rewrite(base, &bytes, select_ranges(map, &kept, &bytes, changed), scope);
        let kill_privileges = members.iter().any(|member| member.original.kill_privileges);
        let condition = WriteCondition::Rewrite(map.first_layout);
        let purpose = WritePurpose::Rewrite { condition, kill_privileges };
        let call = cluster.io.next_id();
        let splits = Splits::new(map.ino, base..map.range.end(), to_split);
        self.rewrites.running.insert(map.ino, Rewrite { call, members: members.into(), splits });
        self.write(cluster, Caller::internal(call), map.ino, purpose, pieces)
    }
}

impl Calls {
    pub(crate) fn on_slots_read(
        &mut self,
        cluster: &mut Cluster,
        map: &ExtentMap,
        result: Result<Reply, Status>,
    ) {
        if let Ok(Reply::Bytes(old)) = &result {
            let finished = self.data.write_slots(cluster, map, old);
            return self.finish_if_done(cluster, finished);
        }
        self.data.rewrites.running.remove(&map.ino);
        for member in self.data.rewrites.take_waiting(|member| member.ino == map.ino) {
            match result {
                // A plain write works even next to lost data.
                Ok(_) | Err(Status::Unavailable) => self.repeat(cluster, member, false),
                Err(status) => self.finish(cluster, member.call, Err(status)),
            }
        }
        self.continue_rewrites(cluster);
    }

    /// Handles the end of a write of slots, or of a split.
    pub(crate) fn on_rewrite_committed(
        &mut self,
        cluster: &mut Cluster,
        call: CallId,
        write: &Write,
        result: Result<Reply, Status>,
    ) {
        let io = &mut cluster.io;
        let rewrites = &mut self.data.rewrites;
        let result = match result {
            Ok(reply) => {
                rewrites.on_success(io);
                Ok(reply)
            }
            Err(Status::NoSpace) if write.found_nodes_full => {
                let began = rewrites.on_nodes_full(io, write.ino);
                let mut stall = Stall::after_shortage(io.now.since(began));
                match stall.on_refused(io, write.ino, Purpose::Application, Refusal::NodesFull) {
                    Decision::Fail(status) => Err(Failure::Other(status)),
                    Decision::Wait | Decision::Retry(_) => Err(Failure::NodesFull),
                }
            }
            Err(status) => Err(write.failure(status)),
        };
        self.on_rewrite_result(cluster, call, result);
    }

    /// Handles the result of any step after the slots were read, and starts the next.
    pub(crate) fn on_rewrite_result(
        &mut self,
        cluster: &mut Cluster,
        call: CallId,
        result: Result<Reply, Failure>,
    ) {
        let Some(ino) = self.data.rewrites.file_of(call) else { return };
        let rewrite = self.data.rewrites.running.get_mut(&ino).expect("it was just found");
        let step = match result {
            _ if rewrite.splits.is_running() => rewrite.splits.on_result(result),
            Err(Failure::NeedsSplit) => rewrite.splits.next_chunk(),
            _ => return self.end_rewrite(cluster, ino, result),
        };
        rewrite.call = cluster.io.next_id();
        let caller = Caller::internal(rewrite.call);
        match step {
            SplitStep::Query(query) => {
                cluster.query(query, RequestPurpose::Call(caller.id));
                self.data.register_call(cluster, caller, Work::Request);
            }
            SplitStep::Read(offset) => {
                self.data.read_current(cluster, caller, Read::whole_chunk(ino, offset));
            }
            SplitStep::Write(condition, pieces) => {
                let purpose = WritePurpose::Rewrite { condition, kill_privileges: false };
                let finished = self.data.write(cluster, caller, ino, purpose, pieces);
                self.finish_if_done(cluster, finished);
            }
            SplitStep::Done(failure) => self.end_rewrite(cluster, ino, Err(failure)),
        }
    }

    fn end_rewrite(&mut self, cluster: &mut Cluster, ino: InodeId, result: Result<Reply, Failure>) {
        let rewrites = &mut self.data.rewrites;
        let Some(Rewrite { mut members, splits, .. }) = rewrites.running.remove(&ino) else {
            return;
        };
        if splits.has_changed() {
            members.iter_mut().for_each(|member| member.original.scope = Scope::WholeChunks);
        }
        let can_narrow = members.iter().all(|member| member.original.scope < Scope::Alone);
        let may_succeed = match result {
            Ok(Reply::Op(OpReply::Written { attributes, .. })) => {
                for mut member in members {
                    let Member { call, offset, .. } = member;
                    member.original.committed = (member.next_range().end - offset) as usize;
                    // The next slots of a long write get their own attempts.
                    (member.original.failures, member.original.scope) = (0, Scope::All);
                    if member.next_range().is_empty() {
                        let written = OpReply::Written { offset, attributes };
                        self.finish(cluster, call, Ok(Reply::Op(written)));
                    } else {
                        self.data.rewrites.waiting.push_back(member);
                    }
                }
                return self.continue_rewrites(cluster);
            }
            Err(Failure::NeedsSmallerScope) if can_narrow => {
                for Member { original, .. } in &mut members {
                    let is_narrow = original.scope == Scope::Overwritten;
                    original.scope = if is_narrow { Scope::Alone } else { Scope::Overwritten };
                }
                true
            }
            Err(Failure::NeedsSmallerScope) => false,
            Err(Failure::NodesFull | Failure::Other(Status::Conflict)) => true,
            Err(Failure::Other(Status::NoSpace | Status::QuotaExceeded | Status::Damaged)) => false,
            // The commit may have been applied, so its writes must not be repeated. The file's
            // other writes would time out one after the other.
            _ => {
                let status = if let Err(Failure::Other(status)) = result {
                    status
                } else {
                    Status::Malformed
                };
                members.extend(rewrites.take_waiting(|member| member.ino == ino));
                members.iter().for_each(|member| self.finish(cluster, member.call, Err(status)));
                return self.continue_rewrites(cluster);
            }
        };
        for mut member in members {
            member.original.failures += 1;
            let may_retry = may_succeed && member.original.failures < FAILURES_MAX;
            if may_retry && !member.original.failures.is_multiple_of(FAILURES_PER_REPEAT) {
                self.data.rewrites.waiting.push_back(member);
            } else {
                self.repeat(cluster, member, may_retry);
            }
        }
        self.continue_rewrites(cluster);
    }

    fn repeat(&mut self, cluster: &mut Cluster, member: Member, may_rewrite: bool) {
        let finished = self.data.repeat_write(cluster, member.call, member.original, may_rewrite);
        self.finish_if_done(cluster, finished);
    }

    fn continue_rewrites(&mut self, cluster: &mut Cluster) {
        if cluster.io.is_ready() {
            self.data.start_rewrites(cluster);
        }
    }
}
