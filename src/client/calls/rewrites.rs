//! Overwrites in a full cluster. A partial overwrite normally adds a chunk and keeps the old one
//! until a compaction. If there is no space for that, the leader refuses it with `Full`, and the
//! client *rewrites* the slot: it reads it, applies all writes that wait for it, and commits the
//! result on condition that the slot is unchanged. That frees as much space as it takes. If
//! the slot also has shared data, a second attempt rewrites only the chunks that are overwritten.
//!
//! A rewrite covers up to two slots, so that writes of up to 1 MiB stay atomic. Each file has one
//! at a time. A write that cannot be rewritten is repeated as it is, and the leader then admits it
//! if at all possible: an append, a write next to lost data, or one that keeps losing
//! the race for its slot.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::status::Status;
use dfs_proto::wire::namespace::{Extent, OpReply, Source, WriteAt};

use super::Calls;
use super::data_path::{DataPath, Finished};
use super::extents::ExtentMap;
use super::patches::plan_rewrite;
use super::read::Read;
use super::rewrite_queue::{Member, Rewrite, Rewrites};
use super::table::Work;
use super::write::{Write, WritePurpose};
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller};
use crate::interface::Reply;
use crate::io::Timer;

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
        let write = self.table.write_mut(call)?;
        let Some(original) = write.take_for_rewrite(status, &mut cluster.requests.session) else {
            if status == Status::NoSpace
                && matches!(write.purpose, WritePurpose::WriteThrough { .. })
            {
                self.space_waits.on_failed(cluster.now(), write.ino);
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
            running.insert(next.ino, Rewrite { call, members: Vec::new() });
            self.register_call(cluster, Caller::internal(call), Work::Read(Box::new(read)));
        }
    }

    /// Applies the waiting writes to the slots that were read, and stores the result.
    fn write_slots(&mut self, cluster: &mut Cluster, map: &ExtentMap, old: &Bytes) -> Finished {
        let base = map.range.offset;
        let within = |range: Range<u64>| (range.start - base) as usize..(range.end - base) as usize;
        let members = self.rewrites.take_waiting(|member| {
            let Range { start, end } = member.next_range();
            member.ino == map.ino && start >= base && end <= map.range.end()
        });
        let is_overwritten = |extent: &&Extent| {
            let mut ranges = members.iter().map(Member::next_range);
            ranges.any(|it| it.start < extent.offset + extent.length && extent.offset < it.end)
        };
        let chunk_of = |extent: &Extent| match extent.source {
            Source::Chunk { hash, .. } => Some(hash),
            _ => None,
        };
        let overwritten =
            BTreeSet::from_iter(map.extents.iter().filter(is_overwritten).filter_map(chunk_of));
        let takes_all = !members.iter().any(|member| member.original.is_beside_shared);
        let data = map.extents.iter().filter(|extent| match chunk_of(extent) {
            Some(hash) => takes_all || overwritten.contains(&hash),
            None => extent.source != Source::Hole,
        });
        let mut ranges = Vec::from_iter(data.map(|it| within(it.offset..it.offset + it.length)));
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
            ranges.push(range);
        }
        bytes.resize(map.range.length as usize, 0);
        let pieces = plan_rewrite(base, &bytes, ranges);
        let kill_privileges = members.iter().any(|member| member.original.kill_privileges);
        let purpose = WritePurpose::Rewrite { layout: map.first_layout, kill_privileges };
        let call = cluster.io.next_id();
        self.rewrites.running.insert(map.ino, Rewrite { call, members: members.into() });
        self.write(cluster, Caller::internal(call), map.ino, purpose, pieces)
    }
}

impl Calls {
    pub(super) fn on_slots_read(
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

    pub(super) fn on_slots_written(
        &mut self,
        cluster: &mut Cluster,
        write: &Write,
        result: Result<Reply, Status>,
    ) {
        let now = cluster.now();
        let rewrites = &mut self.data.rewrites;
        let Some(Rewrite { mut members, .. }) = rewrites.running.remove(&write.ino) else { return };
        let may_succeed = match result {
            Ok(Reply::Op(OpReply::Written { attributes, .. })) => {
                rewrites.shortage.end();
                for mut member in members {
                    let Member { call, offset, .. } = member;
                    member.original.committed = (member.next_range().end - offset) as usize;
                    if member.next_range().is_empty() {
                        let written = OpReply::Written { offset, attributes };
                        self.finish(cluster, call, Ok(Reply::Op(written)));
                    } else {
                        self.data.rewrites.waiting.push_back(member);
                    }
                }
                return self.continue_rewrites(cluster);
            }
            Err(Status::Full) if !members.iter().any(|it| it.original.is_beside_shared) => {
                members.iter_mut().for_each(|member| member.original.is_beside_shared = true);
                true
            }
            Err(Status::Conflict | Status::MissingReceipts) => true,
            // Other clients may be using the memory that nodes keep for this.
            Err(Status::NoSpace) if write.found_nodes_full => {
                now < rewrites.shortage.on_refused(now) + cluster.io.config.op_timeout
            }
            Err(Status::Full | Status::NoSpace | Status::QuotaExceeded | Status::Damaged) => false,
            // The commit may have been applied, so its writes must not be repeated. The file's
            // other writes would time out one after the other.
            _ => {
                let status = result.err().unwrap_or(Status::Malformed);
                members.extend(rewrites.take_waiting(|member| member.ino == write.ino));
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
