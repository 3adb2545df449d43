//! Defers calls until files are committed, the journal is flushed, or space is reserved.
//!
//! # Wait-for graph
//!
//! Read this before adding a wait anywhere in the client: a cycle is a deadlock.
//!
//! - An application call may wait for its requests and chunks, file commits, the journal, a space
//!   reservation, quota credit, or requested delegations. A rename or link of a new file may wait
//!   for the upload of its data. A link, rename or unlink may wait until the kernel has dropped its
//!   files, if a directory's delegation covers them. Calls time out without progress.
//! - A close, rename or link waits for the whole journal, and the last two hold the kernel's locks
//!   on their directories meanwhile. So does a writeback of mapped pages that may follow the last
//!   close.
//! - A create may wait for its directory's default ACL.
//! - While memory mappings are being written, a write to a delegated file may also wait for calls
//!   of this session that change only that file. It must not wait for directory changes or
//!   `copy_file_range`, which may be blocked at the leader behind sessions that want this file.
//! - A blocking lock (`F_SETLKW`) waits for the lock's holder, until a signal arrives. Under a
//!   delegation, any lock may first wait for the session's lock requests in flight on the file.
//! - A request to the leader may wait for the session to open, for journal entries on the same
//!   inodes, for one of 1,024 request numbers, and for its reply. It times out, unless the journal
//!   or [a recall](super::recall_progress) makes progress, or the leader asks it to wait.
//! - Reads, writes and commits may wait for [jobs](crate::jobs) such as hashing. Jobs never wait.
//! - A journal batch waits only for the previous batch. If that has got no delegation on an inode
//!   that it created, its reply waits for the kernel's invalidation, whose waits are bounded.
//! - A commit may wait for its chunks, for the batch that creates the file or sets its attributes,
//!   for a compaction if that part of the file has too many extents, and for the limit of 256
//!   concurrent commits. It is retried until the session ends.
//! - A write-through may wait for up to a second for the uploads of others to the same file.
//!   In a full cluster, it may wait for the [rewrites](super::rewrites) that were queued before its
//!   own. These wait only for their requests and chunks.
//! - A piece of a [stream](super::steps::streams) waits for the earlier pieces, and fails with
//!   them.
//! - A [merge](super::write::page_merges) waits for its read. For about 4 s, it may also wait for
//!   other changes to the file, or for its delegation.
//! - A compaction may wait for the limit of 4 concurrent compactions, and for journal entries on
//!   the file. It times out without progress.
//! - A recall may wait for the kernel, the file's commit, its locks and the journal. The leader
//!   evicts the session after two minutes without a commit.
//! - An unlock, the reply that grants a lock, and `SEEK_DATA` may wait up to `op_timeout` for the
//!   kernel to write back mapped pages.
//!
//! Almost everything may wait for the journal, so a journal entry must never wait for anything. If
//! a name must not become visible before the file's data, either the entry carries the data or the
//! call waits for the commit first. A call that waits for all commits, or for all directory
//! acquisitions, must ignore those that start later.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::posix::xattr::{DEFAULT_ACL, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::Query;

use super::Calls;
use super::table::{
    Changed, FlushScope, LocalChange, Resume, Running, StagedChunk, Submitted, Work,
};
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller, Token};
use crate::interface::{Call, Invalidation, Reply};
use crate::io::Timer;
use crate::requests::RequestPurpose;
use crate::writeback::dirty::CommitScope;
use crate::writeback::{JOURNAL, ReserveOutcome, WaitPurpose};

impl Calls {
    /// Defers a call until each of `files` is committed up to the given write number, or until
    /// [`Self::resume`] is called. The pseudo-inode [`JOURNAL`] stands for the journal.
    pub(super) fn defer(
        &mut self,
        cluster: &mut Cluster,
        new: Submitted,
        files: BTreeMap<InodeId, u64>,
        then: Resume,
    ) {
        let purpose = WaitPurpose::for_deferred(&new.call);
        self.defer_for(cluster, new, files, then, purpose);
    }

    pub(super) fn defer_for(
        &mut self,
        cluster: &mut Cluster,
        Submitted { id, token, call }: Submitted,
        files: BTreeMap<InodeId, u64>,
        then: Resume,
        purpose: WaitPurpose,
    ) {
        let changed = Changed::of(&call);
        let work = Work::Deferred(Box::new(call), then);
        self.data.register_change(cluster, Caller::application(id, token), changed, work);
        self.await_files(cluster, id, files, purpose);
    }

    /// Defers a call until [`Self::resume`] is called.
    pub(super) fn postpone(&mut self, cluster: &mut Cluster, new: Submitted) {
        self.defer(cluster, new, BTreeMap::new(), Resume::Begin);
    }

    /// Makes the call wait for these files, and starts to commit them immediately.
    fn await_files(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        files: BTreeMap<InodeId, u64>,
        purpose: WaitPurpose,
    ) {
        cluster.io.arm(cluster.io.op_deadline(), Timer::Call(id));
        let inos: Vec<InodeId> = files.keys().copied().collect();
        self.data.writeback.waits.add(id, files, purpose);
        for ino in inos {
            if ino == JOURNAL {
                cluster.requests.journal.flush_now(cluster.io.now);
            } else {
                self.start_commit(cluster, ino, CommitScope::All);
            }
        }
    }

    /// Defers a call until the cluster has reserved space.
    pub(super) fn await_space(&mut self, cluster: &mut Cluster, new: Submitted) {
        let id = new.id;
        self.postpone(cluster, new);
        self.data.writeback.awaiting_space.insert(id);
    }

    /// Defers a call until the file's dirty data is committed.
    pub(super) fn await_commit(&mut self, cluster: &mut Cluster, new: Submitted, ino: InodeId) {
        let last = self.data.writeback.dirty.newest_write(ino).into_iter();
        let files = last.map(|last| (ino, last)).collect();
        self.defer(cluster, new, files, Resume::Begin);
    }

    /// Defers a call until the file's dirty data is uploaded as a chunk.
    pub(super) fn await_chunk(&mut self, cluster: &mut Cluster, new: Submitted, ino: InodeId) {
        let Some(chunk) = self.data.stage_chunk(cluster, ino) else {
            return self.await_commit(cluster, new, ino);
        };
        let id = new.id;
        self.postpone(cluster, new);
        self.data.table.await_calls(id, [chunk].into());
    }

    /// Defers a create until the directory's default ACL is fetched.
    pub(super) fn await_default_acl(
        &mut self,
        cluster: &mut Cluster,
        new: Submitted,
        ino: InodeId,
    ) {
        let name = XattrName::new(DEFAULT_ACL).expect("a valid name");
        cluster.query(Query::Xattr { ino, name }, RequestPurpose::Call(new.id));
        self.defer(cluster, new, BTreeMap::new(), Resume::WithAttributes);
    }

    /// Resumes the rename or link that was waiting for this upload, whether or not it succeeded.
    pub(super) fn on_chunk_staged(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        staged: StagedChunk,
    ) {
        self.data.chunks.cancel_uploads(&mut cluster.io, id);
        self.data.staged = Some(staged);
        self.on_finished(cluster, id);
        // The call did not use the chunk, or is waiting for something else first.
        if let Some(unused) = self.data.staged.take() {
            cluster.requests.session.close_upload(unused.upload_id);
        }
    }

    /// Handles a write that cannot be buffered right now. If the buffer is full and the file is
    /// being committed, the write waits for the memory that this frees. Otherwise it normally
    /// becomes a write-through.
    ///
    /// While memory mappings are being written, however, the write may be the kernel flushing a
    /// mapped page, which must not fail with `ENOSPC`. Only buffered writes can use the space
    /// reserved for the mapping, so the write keeps that space and waits until it can be buffered.
    pub(super) fn defer_blocked_write(&mut self, cluster: &mut Cluster, new: Submitted) {
        let Call::Write { ino, at, ref bytes, .. } = new.call else { return };
        let id = new.id;
        let length = bytes.len();
        let file = self.data.writeback.blocking_file(ino, length);
        let calls = match file {
            Some(_) => BTreeSet::new(),
            None => self.data.table.calls_changing(ino),
        };
        let needs_attributes = file.is_none() && calls.is_empty();
        let is_known = cluster.attributes(ino).is_some();
        let dirty = &self.data.writeback.dirty;
        let awaits_memory = !dirty.has_space(length) && dirty.is_committing(ino);
        match self.data.writeback.reserve_for_blocked_write(cluster, at, length) {
            ReserveOutcome::Reserved if !(needs_attributes && is_known) => {
                let then = if needs_attributes { Resume::WithAttributes } else { Resume::Begin };
                self.data.writeback.keep_space(id, at, length);
                self.defer(cluster, new, file.into_iter().collect(), then);
                self.data.table.await_calls(id, calls);
                if needs_attributes {
                    cluster.query(Query::Attributes { ino }, RequestPurpose::Call(id));
                }
            }
            ReserveOutcome::Requested => {
                self.data.writeback.keep_space(id, at, length);
                self.await_space(cluster, new);
            }
            _ if awaits_memory => {
                let files = file.into_iter().collect();
                self.defer_for(cluster, new, files, Resume::Begin, WaitPurpose::Memory)
            }
            _ => self.begin_write_through(cluster, new, ino),
        }
    }

    /// Resumes a deferred call under the same ID.
    pub(crate) fn resume(&mut self, cluster: &mut Cluster, id: CallId) {
        let Some((new, then)) = self.data.table.take_deferred(id) else { return };
        self.data.writeback.stop_waiting(id);
        self.unsent_renames.remove(&id);
        cluster.io.disarm(Timer::Call(id));
        match (then, &new.call) {
            (Resume::WriteThrough, _) => self.write_through(cluster, new),
            // The query did not leave usable attributes in the cache, and there is no other call on
            // the file to wait for. Write through as a last resort, even though a write-through
            // cannot use the reserved space.
            (Resume::WithAttributes, &Call::Write { ino, .. })
                if cluster.attributes(ino).is_none()
                    && self.data.table.calls_changing(ino).is_empty() =>
            {
                self.begin_write_through(cluster, new, ino)
            }
            (Resume::Begin | Resume::WithAttributes, _) => self.begin(cluster, new),
        }
        if !self.data.table.contains(id) {
            self.on_finished(cluster, id);
        }
    }

    /// Starts flushing one file, or all changes of this session.
    pub(super) fn begin_flush(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        token: Token,
        file: Option<InodeId>,
    ) {
        let changes = self.data.table.changes(file);
        self.flush_with(cluster, id, token, file, changes);
    }

    /// See [`crate::mount_core::Submission::FlushBuffers`].
    pub(crate) fn flush_buffers(&mut self, cluster: &mut Cluster, token: Token) {
        if self.is_full_for(&Call::Flush) {
            return cluster.complete_call(token, Err(Status::Busy));
        }

        self.data.last_call = cluster.now();
        let id = cluster.io.next_id();
        self.flush_with(cluster, id, token, None, BTreeSet::new());
    }

    /// Starts a flush that also waits for these calls.
    fn flush_with(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        token: Token,
        file: Option<InodeId>,
        changes: BTreeSet<CallId>,
    ) {
        let dirty = &self.data.writeback.dirty;
        let journal = &cluster.requests.journal;
        let (mut files, last_entry) = match file {
            Some(ino) => {
                let bytes = dirty.newest_write(ino).map(|last| (ino, last));
                let is_safe = cluster.io.is_safe()
                    && !cluster.io.has_injected_bug(InjectedBug::EarlierChangesLeftBehind);
                let entry =
                    if is_safe { journal.last_change() } else { journal.last_entry_of(ino) };
                (bytes.into_iter().collect(), entry)
            }
            None => (dirty.newest_writes(), journal.last_entry()),
        };
        files.extend(last_entry.map(|last| (JOURNAL, last)));
        let work = Work::Flush(file.map_or(FlushScope::Session, |_| FlushScope::File));
        self.data.register_call(cluster, Caller::application(id, token), work);
        self.data.table.await_calls(id, changes);
        self.await_files(cluster, id, files, WaitPurpose::Flush(file));
        self.end_flush(cluster, id);
    }

    /// Completes a local rename or link once the cluster has applied it.
    pub(super) fn flush_entry(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        token: Token,
        change: LocalChange,
    ) {
        let entry = cluster.requests.journal.last_change().map(|last| (JOURNAL, last));
        let work = Work::Flush(FlushScope::Entry(change.into()));
        self.data.register_call(cluster, Caller::application(id, token), work);
        self.await_files(cluster, id, entry.into_iter().collect(), WaitPurpose::Rename);
        self.end_flush(cluster, id);
    }

    /// Called when a call fails although it has changed names locally. The kernel assumes that it
    /// has not, and no recall would correct that.
    pub(super) fn on_entry_abandoned(&self, cluster: &mut Cluster, change: &LocalChange) {
        for entry in change.op.footprint().names() {
            let (directory, name) = (entry.directory, entry.name.clone().into_owned());
            cluster.invalidate(None, Invalidation::Name { directory, name });
        }
        for &ino in &change.inos {
            cluster.invalidate(None, Invalidation::Inode { ino });
        }
    }

    /// Completes a flush if it has nothing left to wait for.
    pub(super) fn end_flush(&mut self, cluster: &mut Cluster, id: CallId) {
        if !self.data.table.awaits_calls(id)
            && !self.data.writeback.waits.is_waiting(id)
            && let Some(Running { work: Work::Flush(scope), .. }) = self.data.table.get_mut(id)
        {
            let mut result = self.data.writeback.flush_result(id);
            match scope {
                FlushScope::File => {}
                FlushScope::Session => cluster.on_synced(),
                FlushScope::Entry(change) => {
                    result = result.map(|_| Reply::Op(change.replied.clone()))
                }
            }
            self.finish(cluster, id, result);
        }
    }
}
