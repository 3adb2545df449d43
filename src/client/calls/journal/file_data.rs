//! Crash-safe rename and link of files with dirty data.
//!
//! After a client crash, the new name must not refer to a file whose data was lost. For a file with
//! no committed data, the name and the data therefore go into a single journal entry:
//!
//! - Up to 16 KiB are carried inline, which covers most files that `git` and editors write.
//! - Up to 1 MiB are first uploaded as a chunk, which the entry references. The call waits for the
//!   upload.
//!
//! In all other cases the call waits for a regular commit.

use bytes::Bytes;
use dfs_proto::cluster::map::Member;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId, NodeId};
use dfs_proto::wire::batch::{Change, NewContent, NewName, StoredName};
use dfs_proto::wire::namespace::{ChunkClaim, Extent, Patch, Source, WriteAt};

use super::local::WaitReason;
use crate::calls::data_path::DataPath;
use crate::calls::table::{StagedChunk, Work};
use crate::calls::write::patches::plan_segments;
use crate::chunks::NewChunk;
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller};

impl DataPath {
    /// Checks whether a rename or link must wait because of the file's dirty data.
    pub(super) fn check_dirty_data(
        &self,
        cluster: &Cluster,
        ino: InodeId,
    ) -> Result<(), WaitReason> {
        if !self.has_unjournaled_data(cluster, ino) {
            return Ok(());
        }
        let dirty = &self.writeback.dirty;
        let attrs = cluster.cache.delegations.cached_attributes(ino);
        let is_empty = attrs.is_some_and(|attrs| attrs.size == 0 && attrs.blocks == 0);
        if !is_empty {
            return Err(WaitReason::Commit(ino));
        }
        let inline_max =
            self.within_budget(cluster, self.planner.new_file_inline_max(cluster.now()));
        let staged = self.staged.as_ref().filter(|staged| staged.ino == ino);
        match staged.map(|staged| staged.result.as_ref().err()) {
            _ if dirty.single_segment(ino, inline_max).is_some() => Ok(()),
            // The upload timed out.
            Some(Some(Status::Unavailable)) => Err(Status::TimedOut.into()),
            Some(None) if self.is_staged_chunk_current(ino) => Ok(()),
            None if self.may_stage_chunk(cluster, ino) => Err(WaitReason::Chunk(ino)),
            _ => Err(WaitReason::Commit(ino)),
        }
    }

    /// Whether the file's data may be uploaded as a chunk for the journal entry to reference.
    ///
    /// The cluster refuses a reference to a chunk whose holders are gone. Unless the chunk can be
    /// uploaded again, that loses a rename or link that the application has already seen succeed.
    /// The chunk therefore needs at least two replicas, and the nodes must not be full.
    fn may_stage_chunk(&self, cluster: &Cluster, ino: InodeId) -> bool {
        let replicas = cluster.cache.replicas(ino);
        let is_replicated = cluster.io.map.as_ref().is_some_and(|map| replicas.required(map) > 1);
        is_replicated
            && !cluster.io.shortage.are_nodes_full(cluster.now())
            && self.writeback.dirty.single_segment(ino, limits::CHUNK_BYTES_MAX).is_some()
    }

    /// Whether the staged chunk still contains all of the file's dirty data.
    fn is_staged_chunk_current(&self, ino: InodeId) -> bool {
        let dirty = &self.writeback.dirty;
        self.staged.as_ref().is_some_and(|staged| {
            staged.ino == ino
                && staged.result.is_ok()
                && staged.newest == dirty.newest_write(ino)
                && dirty.single_segment(ino, limits::CHUNK_BYTES_MAX).is_some()
        })
    }

    /// Starts uploading the file's data as one chunk, and returns the internal call that does it.
    /// `None` if the data contains holes, which only a commit preserves.
    pub(crate) fn stage_chunk(&mut self, cluster: &mut Cluster, ino: InodeId) -> Option<CallId> {
        let dirty = &self.writeback.dirty;
        let bytes = Bytes::copy_from_slice(dirty.single_segment(ino, limits::CHUNK_BYTES_MAX)?);
        if plan_segments(&[(0, bytes.clone())], false).len() > 1 {
            return None;
        }
        let id = cluster.io.next_id();
        let upload_id = cluster.requests.session.open_upload();
        // Placeholder until the upload finishes.
        let result = Err(Status::Unavailable);
        let staged = StagedChunk { ino, newest: dirty.newest_write(ino), upload_id, result };
        self.register_call(cluster, Caller::internal(id), Work::StageChunk(Box::new(staged)));
        let hash = ChunkHash::of(&bytes);
        self.chunks.cache.insert(hash, 0, bytes.clone());
        let chunk = NewChunk::new(hash, bytes, upload_id);
        self.chunks.upload(&mut cluster.io, id, vec![chunk], cluster.cache.replicas(ino));
        Some(id)
    }

    /// Uploads the chunks of journal entries again if all their holders have died or begun to
    /// drain, as when several machines restart together. The data is still in the write buffer.
    pub(super) fn restore_chunks(&mut self, cluster: &mut Cluster) {
        let Some(map) = &cluster.io.map else { return };
        let stays = |node: &NodeId| map.member(*node).is_some_and(Member::takes_chunks);
        let mut chunks = Vec::new();
        for (ino, claim) in cluster.requests.journal.claims() {
            let ChunkClaim { hash, length, upload_id, .. } = *claim;
            if claim.receipts.iter().any(stays) || self.restoring.contains(&upload_id) {
                continue;
            }
            let range = ByteRange { offset: 0, length: length.into() };
            if let Some((_, bytes)) = self.writeback.dirty.within(ino, range).into_iter().next() {
                // The session's reservation covers the chunk.
                chunks.push((
                    ino,
                    NewChunk { is_granted: true, ..NewChunk::new(hash, bytes, upload_id) },
                ));
            }
        }
        for (ino, chunk) in chunks {
            let id = cluster.io.next_id();
            self.restoring.insert(chunk.upload_id);
            self.register_call(cluster, Caller::internal(id), Work::RestoreChunk(chunk.upload_id));
            self.chunks.upload(&mut cluster.io, id, vec![chunk], cluster.cache.replicas(ino));
        }
        if !self.restoring.is_empty() {
            cluster.requests.journal.restart_chunk_wait();
        }
    }

    /// Builds the journal entry for a rename or link. Any dirty data is attached to it, and counts
    /// as committed in the cached attributes and layout from then on.
    pub(super) fn build_name_change(&mut self, cluster: &mut Cluster, mut name: NewName) -> Change {
        let Some((content, chunk)) = self.take_data(cluster, name.ino) else {
            return Change::Name(name);
        };
        name.content = Some(content);
        match chunk {
            Some(chunk) => Change::StoredName(StoredName { name, chunk }),
            None => Change::Name(name),
        }
    }

    /// Whether the file has dirty data that must accompany its next rename or link.
    pub(super) fn has_unjournaled_data(&self, cluster: &Cluster, ino: InodeId) -> bool {
        self.writeback.dirty.is_dirty(ino)
            && !self.writeback.is_in_journal(ino)
            && !cluster.io.has_injected_bug(InjectedBug::NamesWithoutBytes)
    }

    fn take_data(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
    ) -> Option<(NewContent, Option<ChunkClaim>)> {
        if !self.has_unjournaled_data(cluster, ino) {
            return None;
        }
        let is_staged = self.is_staged_chunk_current(ino);
        cluster.cache.delegations.update_attributes(ino, |attrs| {
            self.writeback.dirty.overlay(attrs);
            attrs.version += 1;
            attrs.data_version += 1;
        });
        let taken = self.writeback.take_for_journal(ino)?;
        let (_, mut bytes) = taken.segments.into_iter().next()?;
        let length = bytes.len() as u64;
        let staged = self.staged.take_if(|_| is_staged);
        let chunk = staged.and_then(|staged| staged.result.ok());
        let source = match &chunk {
            Some(chunk) => Source::Chunk { hash: chunk.hash, offset: 0 },
            None => Source::Inline(bytes.clone()),
        };
        if let Some(attrs) = cluster.cache.delegations.cached_attributes(ino) {
            let extent = Extent { offset: 0, length, source: source.clone() };
            let chunks = chunk.as_slice();
            cluster.layouts.store_whole_file(ino, attrs.data_version, vec![extent], chunks);
        }
        let patch = Patch { at: WriteAt::Offset(0), length, source };
        self.planner.note_written(cluster.now(), ino, 0, &[patch], length);
        if chunk.is_some() {
            bytes = Bytes::new();
        }
        let written_at = taken.written_at;
        let kill_privileges = taken.kill_privileges;
        Some((NewContent { bytes, written_at, kill_privileges }, chunk))
    }
}
