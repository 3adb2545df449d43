//! Compacts small files in batches. One query fetches their inline data, each file is uploaded as a
//! chunk of its own, and one operation commits them all.
//!
//! Anything unusual, such as a conflict, is left to an ordinary compaction of that file.

use std::collections::BTreeSet;

use bytes::BytesMut;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{FileLayout, Op, OpReply, Query, QueryReply, Source};

use crate::calls::Calls;
use crate::calls::data_path::DataPath;
use crate::calls::table::Work;
use crate::calls::write::machine::WritePurpose;
use crate::calls::write::patches::{Piece, plan_compaction};
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller};
use crate::interface::Reply;
use crate::requests::RequestPurpose;
use crate::writeback::dirty::freeze_trimmed;

impl DataPath {
    /// Starts a batch if one is due, and returns whether it did.
    pub(crate) fn start_small_files(&mut self, cluster: &mut Cluster, busy: bool) -> bool {
        // The query does not wait for the journal, which may still hold a file's data.
        let is_flushed = |ino| cluster.requests.journal.last_entry_of(ino).is_none();
        let Some(files) = self.planner.next_batch(cluster.now(), busy, is_flushed) else {
            return false;
        };
        let id = cluster.io.next_id();
        self.register_call(cluster, Caller::internal(id), Work::SmallFiles(files.clone()));
        cluster.query(Query::Layouts { files }, RequestPurpose::Call(id));
        true
    }

    /// Commits the files whose chunks are uploaded.
    pub(crate) fn send_small_files(&mut self, cluster: &mut Cluster, members: Vec<CallId>) {
        let mut calls = Vec::new();
        let mut files = Vec::new();
        for id in members {
            if let Some(Op::CompactFiles(file)) = self.leave_group(id) {
                calls.push(id);
                files.extend(file);
            }
        }
        if !calls.is_empty() {
            cluster.send_op(Op::CompactFiles(files), RequestPurpose::SmallFiles(calls));
        }
    }
}

impl Calls {
    /// Handles the reply to the query of a batch, and starts a write for each file that needs one.
    pub(crate) fn on_small_layouts(
        &mut self,
        cluster: &mut Cluster,
        files: Vec<InodeId>,
        result: Result<Reply, Status>,
    ) {
        let mut unneeded = BTreeSet::from_iter(files);
        if let Ok(Reply::Query(QueryReply::Layouts(layouts))) = result {
            for layout in layouts.iter().filter(|layout| layout.is_compactable) {
                if !unneeded.remove(&layout.ino) {
                    continue;
                }
                let Some(pieces) = plan_small_file(layout) else {
                    let conflict = Err(Status::Conflict);
                    self.data.planner.on_small_file_finished(cluster.now(), layout.ino, conflict);
                    continue;
                };
                let caller = Caller::internal(cluster.io.next_id());
                let purpose = WritePurpose::SmallFile(layout.version);
                let finished = self.data.write(cluster, caller, layout.ino, purpose, pieces);
                self.finish_if_done(cluster, finished);
            }
        }
        for ino in unneeded {
            self.data.planner.on_small_file_finished(cluster.now(), ino, Ok(()));
        }
    }

    /// Handles the result of [`DataPath::send_small_files`].
    pub(crate) fn on_small_files_reply(
        &mut self,
        cluster: &mut Cluster,
        calls: Vec<CallId>,
        result: Result<Response, Status>,
    ) {
        let outcomes = match result {
            Ok(Response::OpReply { replied: OpReply::Committed { outcomes, .. }, .. })
                if outcomes.len() == calls.len() =>
            {
                outcomes
            }
            other => vec![Err(other.err().unwrap_or(Status::Malformed)); calls.len()],
        };
        for (call, outcome) in calls.into_iter().zip(outcomes) {
            self.finish(cluster, call, outcome.map(|()| Reply::Done));
        }
    }
}

/// Plans the compaction of a small file. `None` unless the layout contains all of its data.
fn plan_small_file(layout: &FileLayout) -> Option<Vec<Piece>> {
    let mut bytes = BytesMut::new();
    for extent in &layout.extents {
        let end = extent.offset.checked_add(extent.length)?;
        if extent.offset != bytes.len() as u64 || end > limits::SMALL_FILE_BYTES_MAX {
            return None;
        }
        match &extent.source {
            Source::Inline(data) if data.len() as u64 == extent.length => {
                bytes.extend_from_slice(data)
            }
            Source::Hole => bytes.resize(end as usize, 0),
            _ => return None,
        }
    }
    Some(plan_compaction(0, &freeze_trimmed(bytes), &layout.extents, &BTreeSet::new()))
}
