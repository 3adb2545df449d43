//! Executes the steps of [reads](crate::calls::read), including those of compactions.

use std::collections::BTreeSet;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, Delegation, FileKind, InodeId};
use dfs_proto::wire::message::Response;

use crate::calls::data_path::{DataPath, Finished, schedule_retry};
use crate::calls::read::chunk_prefetch::prefetch_chunks;
use crate::calls::read::extents::ExtentMap;
use crate::calls::read::machine::{Read, ReadStep};
use crate::calls::read::prefetch::{prefetch_on_miss, prefetch_on_read};
use crate::calls::table::{Compaction, Work};
use crate::calls::write::machine::WritePurpose;
use crate::calls::write::patches::plan_compaction;
use crate::chunks::Fetched;
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller, Token};
use crate::interface::{Located, Reply};
use crate::io::Timer;
use crate::jobs::{JobKind, join};
use crate::requests::RequestPurpose;
use crate::writeback::dirty::{DirtySnapshot, copy_over, covers};

/// Maximum length of one read.
const READ_BYTES_MAX: u64 = 64 << 20;

impl DataPath {
    /// Starts an application's read.
    pub(crate) fn read(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        token: Token,
        ino: InodeId,
        range: ByteRange,
    ) -> Finished {
        if range.length > READ_BYTES_MAX || range.end() > limits::FILE_BYTES_MAX {
            cluster.complete_call(token, Err(Status::InvalidArgument));
            return None;
        }
        let now = cluster.now();
        let mut dirty = DirtySnapshot::default();
        if self.writeback.dirty.is_dirty(ino) {
            dirty = self.writeback.dirty.snapshot(ino, range);
            // Without the write delegation, another session may have changed the file, so the
            // leader must be consulted even if the whole range is dirty.
            if cluster.cache.delegations.is_valid(now, ino, Delegation::WRITE)
                && covers(range, &dirty.segments)
            {
                let mut bytes = vec![0; range.length as usize];
                copy_over(&mut bytes, range.offset, &dirty.segments);
                cluster.complete_call(token, Ok(Reply::Bytes(bytes.into())));
                return None;
            }
        }
        prefetch_on_read(cluster, ino, range);
        self.begin_read(cluster, Caller::application(id, token), ino, range, dirty)
    }

    /// Reads committed data, and overlays `dirty`.
    pub(crate) fn begin_read(
        &mut self,
        cluster: &mut Cluster,
        caller: Caller,
        ino: InodeId,
        range: ByteRange,
        dirty: DirtySnapshot,
    ) -> Finished {
        let id = caller.id;
        if cluster.layouts.take_compactable(ino) {
            self.planner.on_hint(&mut cluster.io, ino, &[0]);
        }
        let cached_layout = cluster.layouts.find(ino, range);
        cluster.layouts.mark_used(ino);
        let attributes = cluster.attributes(ino);
        let mut read = Box::new(Read::new(ino, range, dirty));

        // Skip the leader if the attributes are valid and the cached layout matches their version.
        if let Some(attributes) = attributes.filter(|attrs| attrs.kind == FileKind::File) {
            let length = range.end().min(attributes.size).saturating_sub(range.offset);
            let wanted = ByteRange { offset: range.offset, length };
            let layout = cached_layout.clone().or_else(|| cluster.layouts.find(ino, wanted));
            let layout = layout.filter(|layout| layout.version.data == attributes.data_version);
            if layout.is_some() || length == 0 {
                cluster.on_layout_hit(ino);
                read.map.fill_from(layout.as_deref(), attributes);
                let step = read.fetch(cluster, &mut self.chunks, &mut self.read_ahead, id);
                self.register_call(cluster, caller, Work::Read(read));
                return self.on_read_step(cluster, id, step);
            }
        }

        if let Some(layout) = &cached_layout {
            // The layout is probably still valid and chunks are immutable, so fetch them while it
            // is revalidated.
            let budget = self.chunks.prefetch_budget();
            prefetch_chunks(cluster, &mut self.chunks, layout, range, budget);
        }

        // Each write invalidates the layout, so strided reads would keep refetching inline data.
        let allows_gap = !cluster.layouts.has_changed(ino);
        read.run_bytes = self.read_ahead.run_bytes(ino, range, allows_gap);

        let is_cold = cached_layout.is_none();
        read.query_extents(cluster, id, cached_layout);
        self.register_call(cluster, caller, Work::Read(read));
        if is_cold {
            prefetch_on_miss(cluster, ino);
        }
        None
    }

    /// Starts a read that gets its layout from the leader, never from the cache.
    pub(crate) fn read_current(&mut self, cluster: &mut Cluster, caller: Caller, mut read: Read) {
        read.query_extents(cluster, caller.id, None);
        self.register_call(cluster, caller, Work::Read(Box::new(read)));
    }

    /// See [`crate::calls::read::drop_behind`].
    pub(crate) fn drop_behind(&mut self, cluster: &Cluster, ino: InodeId, read: ByteRange) {
        let cache = &mut self.chunks.cache;
        self.drop_behind.on_paged_read(cluster, cache, &mut self.read_ahead, ino, read);
    }

    /// Handles the reply to an extent query.
    pub(crate) fn on_extents_reply(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<Response, Status>,
    ) -> Finished {
        let answer = match result {
            Ok(Response::QueryReply { answer, .. }) => answer,
            Ok(_) => return Some((id, Err(Status::Malformed))),
            Err(status) => return Some((id, Err(status))),
        };
        let running = self.table.get_mut(id)?;
        let (read, compacted_slot) = match &mut running.work {
            Work::Locate(map) => {
                // A one-off query, so nothing is cached or prefetched.
                return match map.on_reply(answer, false) {
                    // The whole range is located.
                    Ok((true, _)) => Some((id, located(cluster, map).map(Reply::Located))),
                    Ok((false, _)) => {
                        let query = map.next_query(None, 0);
                        cluster.query(query, RequestPurpose::Call(id));
                        None
                    }
                    Err(status) => Some((id, Err(status))),
                };
            }
            Work::Read(read) => (&mut **read, None),
            Work::Compaction(compaction) => {
                let Compaction { slot, waiting_call, read } = &mut **compaction;
                // An unlinked file that is still being overwritten must not grow without bound.
                let is_overwritten = self.planner.overwrites.is_running(read.map.ino, *slot);
                (read, Some((*slot, waiting_call.is_some() || is_overwritten)))
            }
            _ => return None,
        };
        let step = match read.on_reply(cluster, &mut self.planner, id, answer) {
            Ok(false) => return None,
            Ok(true)
                if compacted_slot
                    .is_some_and(|(slot, awaited)| !read.map.should_compact(slot, awaited)) =>
            {
                return Some((id, Ok(Reply::Done)));
            }
            Ok(true) => read.fetch(cluster, &mut self.chunks, &mut self.read_ahead, id),
            Err(status) => ReadStep::Done(Err(status)),
        };
        self.on_read_step(cluster, id, step)
    }

    pub(crate) fn on_fetched(&mut self, cluster: &mut Cluster, fetched: Fetched) -> Finished {
        let id = fetched.call;
        let now = cluster.now();
        let is_progress =
            fetched.result.is_ok() && self.table.read_mut(id)?.is_missing(&fetched.hash);
        let running = self.table.get_mut(id)?;
        if is_progress {
            running.deadline = cluster.io.op_deadline();
        }
        let late = now >= running.deadline;

        let read = self.table.read_mut(id)?;
        let step = read.on_fetched(fetched, late);
        if step != ReadStep::Wait {
            self.read_ahead.set_waiting(read.map.ino, read.map.range, false);
        }
        self.on_read_step(cluster, id, step)
    }

    pub(crate) fn on_read_step(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        step: ReadStep,
    ) -> Finished {
        let running = self.table.get_mut(id)?;
        let (bytes, missing) = match (step, &running.work) {
            (ReadStep::Wait | ReadStep::Fetch(_), _) => return None,
            (ReadStep::Retry(0), _) => {
                cluster.io.arm(cluster.now(), Timer::Call(id));
                return None;
            }
            (ReadStep::Retry(attempt), _) => {
                schedule_retry(cluster, id, attempt, running.deadline);
                return None;
            }
            // Part of the slot is lost or unreachable. Compact the readable part anyway: a call is
            // waiting for this compaction, and it does not need the missing bytes.
            (ReadStep::Done(Err(Status::Unavailable)), Work::Compaction(compaction))
                if compaction.waiting_call.is_some() =>
            {
                compaction.read.partial_result()
            }
            (ReadStep::Join(parts), _) => {
                if cluster.io.jobs.accepts(parts.iter().map(|(length, _)| length).sum()) {
                    cluster.io.jobs.push(JobKind::Join { call: id, parts });
                    return None;
                }
                (join(&parts), BTreeSet::new())
            }
            (ReadStep::Done(Err(status)), _) => return Some((id, Err(status))),
            (ReadStep::Done(Ok(bytes)), _) => (bytes, BTreeSet::new()),
        };
        match &mut running.work {
            Work::Read(read) => {
                if read.restart_if_committed(&self.writeback.dirty) {
                    read.reload_extents(cluster, id);
                    return None;
                }
                Some((id, Ok(Reply::Bytes(read.add_dirty(bytes)))))
            }
            Work::Compaction(compaction) => {
                let Compaction { slot, waiting_call, ref read } = **compaction;
                let ino = read.map.ino;
                let start = slot * limits::SLOT_BYTES;
                // There are no pieces if the slot contains only space preallocated by fallocate.
                // The leader then merges the preallocated extents.
                let pieces = plan_compaction(start, &bytes, &read.map.extents, &missing);
                // `on_extents_reply` has checked that there is a version.
                let version = read.map.compactable_version(slot).unwrap_or(0);
                let purpose = WritePurpose::Compaction { slot, version, waiting_call };
                self.write(cluster, Caller::internal(id), ino, purpose, pieces)
            }
            _ => None,
        }
    }
}

fn located(cluster: &Cluster, map: &mut ExtentMap) -> Result<Located, Status> {
    let attributes = map.attributes.ok_or(Status::Malformed)?;
    let chunks = std::mem::take(&mut map.locations).into_values().collect();
    let members = cluster.io.map.as_ref().map(|map| map.members.clone()).unwrap_or_default();
    Ok(Located { attributes, extents: std::mem::take(&mut map.extents), chunks, members })
}
