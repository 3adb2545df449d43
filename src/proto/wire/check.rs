//! Validates decoded messages beyond what their types guarantee: list lengths, file names and chunk
//! ranges.
//!
//! An invalid message is `Malformed`, and its sender is disconnected. Errors that an application
//! can cause, such as `EFBIG` or `ENOENT`, are left to the request handlers.

use crate::cluster::map::{ClusterMap, Member};
use crate::limits;
use crate::posix::xattr::XattrName;
use crate::status::Status;
use crate::types::{Address, ByteRange, Delegation, InodeId, Name, Timestamp};
use crate::wire::access_times::{MARKED_FILES_MAX, RenewAfter};
use crate::wire::activity::{NodeActivity, Operation};
use crate::wire::batch::{Batch, Change, JournalEntry, NewContent, NewName, StoredName};
use crate::wire::compressed::CompressedPart;
use crate::wire::conditional_write::replaced_range;
use crate::wire::fsck::{Check, Checked, Position};
use crate::wire::message::{
    Body, ClusterState, Failure, Grant, Notice, RaftMessage, Recall, Relay, Request, Response,
    StatusReport,
};
use crate::wire::namespace::{
    ChunkClaim, ChunkLocation, Extent, FileLayout, Fork, NewKind, Op, Patch, Query, QueryReply,
    RemoveTree, SetAttributes, SetTime, Source, WriteAt, WriteCondition, WriteIf, WritebackCommit,
};
use crate::wire::snapshots::SNAPSHOT_BATCH_MAX;

/// Maximum number of hashes in a Merkle proof: two per level of the chunk's hash tree.
const PROOF_HASHES_MAX: usize = 2
    * (usize::BITS - (limits::CHUNK_BYTES_MAX / limits::VERIFY_GROUP_BYTES).leading_zeros())
        as usize;

/// Maximum number of directories modified by one operation (a cross-directory rename).
const CHANGED_DIRECTORIES_MAX: usize = 2;
/// Maximum number of other inodes that such an operation changes: the source and the target.
const RELINKED_INODES_MAX: usize = 2;

/// Checks the body of a frame.
pub fn body(body: &Body) -> Result<(), Status> {
    match body {
        Body::Request(request) => self::request(request),
        Body::Response(Ok(response)) => self::response(response),
        Body::Response(Err(failure)) => self::failure(failure),
        Body::Notice(notice) => self::notice(notice),
    }
}

/// Validates a namespace operation. Nodes can safely apply any operation, so this only keeps
/// garbage out of the Raft log.
pub fn op(op: &Op) -> Result<(), Status> {
    match op {
        Op::Create { name, kind, .. } => {
            new_kind(kind)?;
            self::name(name)
        }
        Op::Link { name, .. } | Op::Unlink { name, .. } | Op::Rmdir { name, .. } => {
            self::name(name)
        }
        Op::StageFile(new) => name(&new.name),
        Op::Publish(file) => name(&file.name),
        Op::StageTree => Ok(()),
        Op::Pipelined(pipelined) => self::op(&pipelined.op()),
        Op::Rename { from_name, to_name, .. } => {
            name(from_name)?;
            name(to_name)
        }
        Op::SetAttributes { set, .. } => times(set),
        Op::Write { patches, chunks, .. } => content(patches, chunks, limits::WRITE_PATCHES_MAX),
        Op::WriteIf(WriteIf { patches, chunks, condition, .. }) => match condition {
            WriteCondition::None => content(patches, chunks, limits::WRITE_PATCHES_MAX),
            WriteCondition::Digest(_) => {
                content(patches, chunks, limits::WRITE_PATCHES_MAX)?;
                require(replaced_range(patches).is_some())
            }
            WriteCondition::Rewrite(_) | WriteCondition::Split(_) => {
                content(patches, chunks, limits::SLOT_EXTENTS_MAX)?;
                require(patches.iter().all(|patch| patch.at != WriteAt::End))
            }
        },
        Op::Compact { patches, chunks, .. } => content(patches, chunks, limits::SLOT_EXTENTS_MAX),
        Op::CompactFiles(files) => {
            let patches: usize = files.iter().map(|file| file.patches.len()).sum();
            require(
                (1..=limits::LAYOUTS_ANSWER_MAX).contains(&files.len())
                    && patches <= limits::COMMAND_VISITS_MAX
                    && files.iter().all(|file| file.chunks.len() <= 1),
            )?;
            files.iter().try_for_each(|file| {
                content(&file.patches, &file.chunks, limits::WRITE_PATCHES_MAX)
            })
        }
        Op::MarkRead(files) => require(files.len() <= MARKED_FILES_MAX),
        Op::Commit(commits) => self::commits(commits),
        Op::SetXattr { name, value, .. } => {
            require(value.len() <= limits::XATTR_VALUE_BYTES_MAX)?;
            xattr_name(name)
        }
        Op::RemoveXattr { name, .. } => xattr_name(name),
        Op::AcquireWrite { .. }
        | Op::ClaimStores(_)
        | Op::ReleaseStores(_)
        | Op::ReturnWrite { .. }
        | Op::SetReservation { .. }
        | Op::BeginSave
        | Op::AdjustCredit(_) => Ok(()),
        Op::AcquireWrites(inos) => require((1..=limits::ACQUIRED_INODES_MAX).contains(&inos.len())),
        Op::Fork(Fork { name, .. }) | Op::RemoveTree(RemoveTree { name, .. }) => self::name(name),
        Op::Measure(_) | Op::OpenSnapshots(_) | Op::SetQuota(_) => Ok(()),
        Op::Batch(batch) => self::batch(batch),
        Op::XattrBatch { batch, xattrs } => {
            require(xattrs.len() <= batch.steps.len())?;
            xattrs.iter().flatten().try_for_each(|xattr| xattr_name(&xattr.name))?;
            self::batch(batch)
        }
        Op::SetLock { lock, .. } => require(lock.range.is_well_formed()),
        Op::Allocate { range, .. } => no_overflow(range.offset, range.length),
        Op::Copy { from_offset, to_offset, length, .. } => {
            no_overflow(*from_offset, *length)?;
            no_overflow(*to_offset, *length)
        }
    }
}

fn batch(batch: &Batch) -> Result<(), Status> {
    let places: usize = batch.steps.iter().map(|journal_entry| journal_entry.change.places()).sum();
    require(
        places <= limits::BATCH_ENTRIES_MAX
            && batch.open_orphans.len() <= limits::BATCH_ENTRIES_MAX
            && batch.first.checked_add(limits::BATCH_ENTRIES_MAX as u64).is_some(),
    )?;
    batch.steps.iter().try_for_each(journal_entry)
}

fn commits(commits: &[WritebackCommit]) -> Result<(), Status> {
    let patches: usize = commits.iter().map(|commit| commit.patches.len()).sum();
    let chunks: usize = commits.iter().map(|commit| commit.chunks.len()).sum();
    require(
        commits.len() <= limits::COMMIT_FILES_MAX
            && patches <= limits::COMMIT_PATCHES_MAX
            && chunks <= limits::COMMIT_PATCHES_MAX,
    )?;
    commits.iter().try_for_each(|commit| {
        commit.written_at.iter().try_for_each(timestamp)?;
        // Limit each patch to one slot (1 MiB). A patch that punches a hole carries no data, so a
        // small commit with long holes in many files could otherwise keep every node busy for
        // seconds.
        require(commit.patches.iter().all(|patch| patch.length <= limits::SLOT_BYTES))?;
        content(&commit.patches, &commit.chunks, limits::WRITE_PATCHES_MAX)
    })
}

fn content(patches: &[Patch], chunks: &[ChunkClaim], patches_max: usize) -> Result<(), Status> {
    require(patches.len() <= patches_max && chunks.len() <= limits::WRITE_PATCHES_MAX)?;
    patches.iter().try_for_each(patch)?;
    chunks.iter().try_for_each(chunk_claim)
}

fn journal_entry(journal_entry: &JournalEntry) -> Result<(), Status> {
    timestamp(&journal_entry.at)?;
    match &journal_entry.change {
        Change::Create { name, kind, .. } => {
            new_kind(kind)?;
            self::name(name)
        }
        Change::Unlink { name, .. } | Change::Rmdir { name, .. } => self::name(name),
        Change::Rename { from_name, to_name, .. } => {
            name(from_name)?;
            name(to_name)
        }
        Change::SetAttributes { set, .. } => times(set),
        Change::ReturnWrite { .. } => Ok(()),
        Change::Name(new) => new_name(new),
        Change::StoredName(StoredName { name, chunk }) => {
            chunk_claim(chunk)?;
            new_name(name)
        }
        Change::Undone(coalesced) => {
            require((1..=limits::JOURNAL_ENTRIES_MAX).contains(&(coalesced.steps as usize)))?;
            coalesced.directories.iter().try_for_each(|directory| {
                require(directory.changes <= coalesced.steps)?;
                timestamp(&directory.at)
            })
        }
    }
}

fn new_name(new: &NewName) -> Result<(), Status> {
    if let Some(NewContent { bytes, written_at, .. }) = &new.content {
        require(bytes.len() <= limits::INLINE_WRITE_BYTES_MAX)?;
        written_at.iter().try_for_each(timestamp)?;
    }
    new.from.iter().try_for_each(|(_, from)| name(from))?;
    name(&new.name)
}

fn new_kind(kind: &NewKind) -> Result<(), Status> {
    match kind {
        NewKind::Symlink { target } => require(target.len() <= limits::SYMLINK_BYTES_MAX),
        _ => Ok(()),
    }
}

fn times(set: &SetAttributes) -> Result<(), Status> {
    [set.atime, set.mtime, set.ctime].iter().flatten().try_for_each(|time| match time {
        SetTime::Now => Ok(()),
        SetTime::At(timestamp) => self::timestamp(timestamp),
    })
}

fn request(request: &Request) -> Result<(), Status> {
    match request {
        Request::Namespace { op, .. } => self::op(op),
        Request::Query(query) | Request::Inspect { query, .. } => self::query(query),
        Request::SetRevokeDelay(millis) => {
            require(u128::from(*millis) <= limits::SESSION_EXPIRY_DELAY.as_millis())
        }
        Request::Get { range, .. } => chunk_range(range),
        Request::Join { member } => self::member(member),
        Request::Rejoin { join_at, .. } => address(join_at),
        Request::Claim(claim) | Request::Rival(claim) => address(&claim.join_at),
        Request::ClaimFormer { claim, addresses: known } => {
            require(known.len() <= limits::NODES_MAX).and_then(|()| address(&claim.join_at))
        }
        Request::DeleteUploads { items }
        | Request::Audit { items }
        | Request::LostCopies { items } => require(items.len() <= limits::CHUNK_ITEMS_MAX),
        Request::Copied { copies } | Request::Keep(copies) | Request::Compress(copies) => {
            require(copies.len() <= limits::CHUNK_ITEMS_MAX)
        }
        Request::Stored(copies) => require(copies.len() <= limits::CHUNK_ITEMS_MAX),
        Request::PutCompressed(upload) | Request::PutGranted(upload) => {
            require(upload.length as usize <= limits::CHUNK_BYTES_MAX)
        }
        Request::Copy(orders) => require(
            orders.len() <= limits::CHUNK_ITEMS_MAX
                && orders.iter().all(|order| order.holders.len() <= limits::HOLDERS_MAX),
        ),
        Request::Crowded(nodes) => require(nodes.len() <= limits::NODES_MAX),
        Request::Ping { low_on_space, .. } => require(low_on_space.len() <= limits::NODES_MAX),
        Request::ReturnDelegations { delegations } => self::delegations(delegations),
        Request::Renew { committing_recalls, .. }
        | Request::RecallProgress { numbers: committing_recalls, .. }
        | Request::RenewAfter(RenewAfter { committing_recalls, .. }) => {
            require(committing_recalls.len() <= limits::CLIENT_RECALLS_MAX)
        }
        Request::Fsck(check) => self::check(check),
        Request::Describe(description) => require(description.sanitized() == **description),
        Request::Map { .. }
        | Request::Status
        | Request::Activity
        | Request::Sessions(_)
        | Request::Evict(_)
        | Request::WriteRefused
        | Request::OpenSession { .. }
        | Request::OpenEarlySession
        | Request::OpenLibrarySession(_)
        | Request::SetReconnecting
        | Request::Saver(_)
        | Request::Recalled { .. }
        | Request::EndSession
        | Request::Resume(_)
        | Request::Shutdown
        | Request::ShutdownUnsaved
        | Request::Drain { .. }
        | Request::Put { .. }
        | Request::PutExisting { .. }
        | Request::Suspect { .. }
        | Request::Probe
        | Request::SlowNode(_)
        | Request::Pressure(_)
        | Request::PaceRebalancing
        | Request::Identify
        | Request::Leave
        | Request::Recover { .. }
        | Request::Debug(_)
        | Request::Survey => Ok(()),
    }
}

/// Validates a namespace query.
pub fn query(query: &Query) -> Result<(), Status> {
    match query {
        Query::Lookup { name, .. } | Query::LookupFile { name, .. } => self::name(name),
        // Allow twice the real path limit, so that a slightly overlong path gets `NameTooLong`
        // instead of a disconnect. Some bound is needed here, because a frame full of short names
        // takes several times its size in memory.
        Query::Resolve { path } | Query::Find(path) => {
            require(path.len() <= 2 * limits::PATH_NAMES_MAX)?;
            path.iter().try_for_each(name)
        }
        Query::Extents { range, .. } => no_overflow(range.offset, range.length),
        Query::Layouts { files } | Query::XattrSets(files) => {
            require(files.len() <= limits::LAYOUTS_ANSWER_MAX)
        }
        Query::Xattr { name, .. } => xattr_name(name),
        Query::SnapshotSizes(inos) => require(inos.len() <= SNAPSHOT_BATCH_MAX),
        Query::Compare(pending) => {
            require(pending.len() <= SNAPSHOT_BATCH_MAX)?;
            require(pending.iter().flat_map(|item| &item.after).all(|name| name.check().is_ok()))
        }
        Query::OwnEntries(directories) => require(directories.len() <= limits::READDIR_ENTRIES_MAX),
        Query::Origins(inos) | Query::QuotaPolicies(inos) => {
            require(inos.len() <= limits::READDIR_ENTRIES_MAX)
        }
        Query::Attributes { .. }
        | Query::ReadLink { .. }
        | Query::ReadDirectory { .. }
        | Query::Open { .. }
        | Query::Release { .. }
        | Query::Space
        | Query::Sync(_)
        | Query::Seek { .. }
        | Query::Snapshots(_)
        | Query::Files { .. }
        | Query::SaveNow(_)
        | Query::Breakdown(_)
        | Query::ChunkExtents { .. }
        | Query::OwnerAccess(_)
        | Query::AwaitSilentWriters(_)
        | Query::MountsAtRisk
        | Query::Xattrs { .. }
        | Query::Quota(_)
        | Query::SpaceIn(_) => Ok(()),
        Query::Reclaim { open, delegations, .. } => {
            require(open.len() <= limits::RECLAIM_ITEMS_MAX)?;
            self::delegations(delegations)
        }
        Query::TestLock { range, .. } | Query::LeaveLockQueue { range, .. } => {
            require(range.is_well_formed())
        }
    }
}

fn delegations(delegations: &[(InodeId, Delegation)]) -> Result<(), Status> {
    require(
        delegations.len() <= limits::RECLAIM_ITEMS_MAX
            && delegations.iter().all(|(_, delegation)| delegation.is_well_formed()),
    )
}

fn grants(grants: &[Grant]) -> Result<(), Status> {
    require(
        grants.len() <= limits::GRANTS_MAX
            && grants.iter().all(|grant| grant.delegation.is_well_formed()),
    )
}

fn response(response: &Response) -> Result<(), Status> {
    match response {
        Response::Map(Some(map)) | Response::Joined { map } => self::map(map),
        Response::Status(report) => self::report(report),
        Response::Activity(activity) => self::activity(activity),
        Response::ClusterActivity(cluster) => {
            report(&cluster.status)?;
            require(cluster.nodes.len() <= limits::OVERVIEW_NODES_MAX + 1)?;
            cluster.nodes.iter().try_for_each(self::activity)
        }
        Response::QueryReply { answer, grants, .. } => {
            self::grants(grants)?;
            self::query_reply(answer)
        }
        Response::OpReply { directories, grants, .. } => {
            require(directories.len() <= CHANGED_DIRECTORIES_MAX)?;
            self::grants(grants)
        }
        Response::Relinked { grants: granted, relinks, .. } => {
            require(relinks.directories.len() <= CHANGED_DIRECTORIES_MAX)?;
            require(relinks.inodes.len() <= RELINKED_INODES_MAX)?;
            grants(granted)
        }
        Response::Backlogged { grants: granted, .. } => grants(granted),
        Response::Renewed { time, .. } => timestamp(time),
        Response::RenewedWith { lease, updates } => {
            timestamp(&lease.time)?;
            updates.batches.iter().flatten().try_for_each(|batch| timestamp(&batch.time))
        }
        Response::Suspended(suspension) => {
            require(suspension.revoked.len() <= limits::SESSION_WRITERS_MAX)
        }
        Response::Bytes { range, total, proof }
        | Response::Compressed(CompressedPart { range, total, proof }) => {
            chunk_range(range)?;
            require(
                *total as usize <= limits::CHUNK_BYTES_MAX
                    && range.end() <= u64::from(*total)
                    && proof.len() <= PROOF_HASHES_MAX,
            )
        }
        Response::Identity { address, .. } => self::address(address),
        Response::Crowded(nodes) => require(nodes.len() <= limits::NODES_MAX),
        Response::Counterclaim(claim) => address(&claim.join_at),
        Response::Sessions(sessions) => require(sessions.len() <= limits::SESSIONS_MAX),
        Response::Fsck(checked) => self::fsck_reply(checked),
        Response::Surveyed { state: ClusterState::None { peers }, .. }
        | Response::SurveyedSaver { state: ClusterState::None { peers }, .. } => {
            require(peers.len() <= limits::NODES_MAX)?;
            peers.iter().try_for_each(self::address)
        }
        Response::Surveyed { .. } | Response::SurveyedSaver { .. } | Response::SaverOrder(_) => {
            Ok(())
        }
        Response::Pong { stored, memory, resident, free_bytes, wall, .. } => {
            timestamp(wall)?;
            let sizes = [stored, memory, resident, free_bytes];
            require(sizes.iter().all(|&&bytes| bytes <= limits::NODE_MEMORY_MAX))
        }
        Response::Audited { verdicts, .. } => require(verdicts.len() <= limits::CHUNK_ITEMS_MAX),
        Response::Done
        | Response::Map(None)
        | Response::Receipt { .. }
        | Response::Copied { .. } => Ok(()),
    }
}

fn check(check: &Check) -> Result<(), Status> {
    let max = limits::COMMAND_VISITS_MAX;
    match check {
        Check::Tables { after: Some(Position::Entry(_, name) | Position::Xattr(_, name)) } => {
            require(name.len() <= limits::NAME_BYTES_MAX)
        }
        Check::Tables { .. }
        | Check::Unreadable { .. }
        | Check::Missing { .. }
        | Check::Unreferenced { .. }
        | Check::Audit
        | Check::RecordedOn { .. } => Ok(()),
        Check::Stamps { inos } => require(inos.len() <= max),
        Check::Weak { hashes } | Check::Untouched { hashes, .. } => require(hashes.len() <= max),
        Check::Names { after, wanted } | Check::VisibleNames { after, wanted } => {
            require(wanted.len() <= max)?;
            after.iter().try_for_each(|(_, name)| self::name(name))
        }
        Check::Recorded { items, .. }
        | Check::ReportMissing { items }
        | Check::StillUnreferenced { items } => require(items.len() <= max),
    }
}

/// Validates an fsck reply. Record counts are not checked here: the frame size bounds each reply,
/// and fsck bounds the total.
fn fsck_reply(checked: &Checked) -> Result<(), Status> {
    match checked {
        Checked::Names { names, next } => {
            names.iter().try_for_each(|found| name(&found.name))?;
            next.iter().try_for_each(|(_, name)| self::name(name))
        }
        Checked::Tables(_)
        | Checked::Stamps(_)
        | Checked::Untouched(_)
        | Checked::Weak { .. }
        | Checked::Unreadable { .. }
        | Checked::Items(_)
        | Checked::Missing { .. }
        | Checked::Unreferenced { .. }
        | Checked::Done => Ok(()),
    }
}

fn failure(failure: &Failure) -> Result<(), Status> {
    failure.leader.iter().try_for_each(|(_, address)| self::address(address))
}

fn notice(notice: &Notice) -> Result<(), Status> {
    match notice {
        Notice::Raft(message) => raft(message),
        Notice::Map(map) => self::map(map),
        Notice::Recall { items, .. } => {
            require(items.len() <= limits::RECALL_ITEMS_MAX)?;
            items.iter().try_for_each(|item| match item {
                Recall::Inode { keep, .. } => require(keep.is_well_formed()),
                Recall::Name { name, .. } => self::name(name),
            })
        }
        Notice::Snapshot { .. }
        | Notice::SnapshotProgress { .. }
        | Notice::SpaceShort
        | Notice::Stop
        | Notice::LockFree { .. }
        | Notice::Leader { .. } => Ok(()),
    }
}

/// Checks only sizes. The Raft group validates the term and sender.
fn raft(message: &RaftMessage) -> Result<(), Status> {
    if let Relay::To(others) | Relay::Later(others) = &message.relay {
        require(others.len() <= limits::METADATA_NODES_MAX)?;
    }
    require(message.entries.iter().all(|entry| entry.data.len() <= limits::RECORD_BYTES_MAX))
}

fn query_reply(answer: &QueryReply) -> Result<(), Status> {
    match answer {
        QueryReply::LinkTarget(target) => require(target.len() <= limits::SYMLINK_BYTES_MAX),
        QueryReply::Directory { entries, .. } => {
            require(entries.len() <= limits::READDIR_ENTRIES_MAX)?;
            entries.iter().try_for_each(|entry| name(&entry.name))
        }
        QueryReply::Extents { extents, chunks, compactable, .. } => {
            let max = limits::EXTENTS_ANSWER_MAX;
            require(extents.len() <= max && chunks.len() <= max && compactable.len() <= max)?;
            extents.iter().try_for_each(extent)?;
            chunks.iter().try_for_each(chunk_location)
        }
        QueryReply::ChunkExtents(page) => {
            require(page.extents.len() <= 2 * limits::SLOT_EXTENTS_MAX)?;
            page.extents.iter().try_for_each(extent)
        }
        QueryReply::XattrSets(sets) => require(sets.len() <= limits::LAYOUTS_ANSWER_MAX),
        QueryReply::Layouts(files) => {
            require(files.len() <= limits::LAYOUTS_ANSWER_MAX)?;
            files.iter().try_for_each(file_layout)
        }
        // Rows are validated when they are decoded.
        QueryReply::Files(page) => require(
            page.entries as usize <= limits::READDIR_ENTRIES_MAX
                && page.nodes.len() <= limits::NODES_MAX,
        ),
        QueryReply::File { layout, .. } => file_layout(layout),
        QueryReply::Xattr(value) => require(value.len() <= limits::XATTR_VALUE_BYTES_MAX),
        QueryReply::Xattrs(names) => require(names.len() <= limits::XATTR_LIST_BYTES_MAX),
        QueryReply::Lock(found) => require(found.is_none_or(|(range, ..)| range.is_well_formed())),
        QueryReply::Done
        | QueryReply::Absent
        | QueryReply::Attributes(_)
        | QueryReply::Incomplete(_)
        | QueryReply::Breakdown(_)
        | QueryReply::Unchanged { .. }
        | QueryReply::Space(_)
        | QueryReply::Quota(_)
        | QueryReply::Sought { .. }
        | QueryReply::Origins(_)
        | QueryReply::OwnEntries(_)
        | QueryReply::OwnerAccess(_)
        | QueryReply::MountsAtRisk(_)
        | QueryReply::QuotaPolicies(_)
        | QueryReply::SnapshotSizes(_)
        | QueryReply::Compared(_)
        | QueryReply::Snapshots(_) => Ok(()),
    }
}

pub(super) fn file_layout(file: &FileLayout) -> Result<(), Status> {
    let max = limits::EXTENTS_ANSWER_MAX;
    require(file.extents.len() <= max && file.chunks.len() <= max)?;
    file.extents.iter().try_for_each(extent)?;
    file.chunks.iter().try_for_each(chunk_location)
}

fn patch(patch: &Patch) -> Result<(), Status> {
    match patch.at {
        WriteAt::Offset(offset) => no_overflow(offset, patch.length)?,
        WriteAt::End => require(patch.length <= limits::FILE_BYTES_MAX)?,
    }
    source(&patch.source, patch.length)
}

fn extent(extent: &Extent) -> Result<(), Status> {
    no_overflow(extent.offset, extent.length)?;
    source(&extent.source, extent.length)
}

fn source(source: &Source, length: u64) -> Result<(), Status> {
    match source {
        Source::Hole => Ok(()),
        Source::Inline(bytes) => {
            require(bytes.len() as u64 == length && bytes.len() <= limits::CHUNK_BYTES_MAX)
        }
        Source::Chunk { offset, .. } => {
            chunk_range(&ByteRange { offset: u64::from(*offset), length })
        }
    }
}

fn chunk_claim(chunk_claim: &ChunkClaim) -> Result<(), Status> {
    require(chunk_claim.receipts.len() <= limits::HOLDERS_MAX)?;
    chunk_length(chunk_claim.length)
}

fn chunk_location(chunk_location: &ChunkLocation) -> Result<(), Status> {
    require(chunk_location.holders.len() <= limits::HOLDERS_MAX)?;
    chunk_length(chunk_location.length)
}

fn map(map: &ClusterMap) -> Result<(), Status> {
    require(map.is_well_formed())?;
    map.awaited.iter().try_for_each(address)?;
    map.members.iter().try_for_each(member)
}

fn member(member: &Member) -> Result<(), Status> {
    require(member.zone.len() <= limits::ZONE_BYTES_MAX)?;
    address(&member.address)
}

fn address(address: &Address) -> Result<(), Status> {
    require(address.is_well_formed())
}

fn report(report: &StatusReport) -> Result<(), Status> {
    require(report.members.len() <= limits::NODES_MAX)?;
    require(report.findings.slow_nodes.len() <= limits::NODES_MAX)?;
    require(report.findings.departed.len() <= limits::NODES_MAX)?;
    require(report.findings.contended.len() <= limits::BUSY_DIRECTORIES_MAX)?;
    report.findings.conflicting_cluster.iter().try_for_each(|(_, at)| address(at))?;
    let recovery = &report.recovery;
    require(
        recovery.voter_sets.len() <= 2
            && recovery.voter_sets.iter().all(|voters| voters.len() <= limits::NODES_MAX),
    )?;
    require(recovery.lineage.len() <= limits::LINEAGE_MAX)?;
    report.members.iter().try_for_each(|one| member(&one.member))
}

fn activity(activity: &NodeActivity) -> Result<(), Status> {
    require(
        activity.operations.len() <= Operation::ALL.len()
            && activity
                .operations
                .iter()
                .all(|(_, tally)| tally.failures.len() <= Status::ALL.len())
            && activity.clients.len() <= limits::ACTIVITY_CLIENTS_MAX
            && activity
                .clients
                .iter()
                .all(|client| client.host.len() <= limits::ACTIVITY_HOST_BYTES_MAX)
            && activity.directories.len() <= limits::BUSY_DIRECTORIES_MAX
            && activity
                .directories
                .iter()
                .all(|directory| directory.path.len() <= limits::BUSY_PATH_BYTES_MAX)
            && activity.history.len() <= limits::ACTIVITY_SAMPLES_MAX,
    )
}

fn name(name: &Name) -> Result<(), Status> {
    name.check().map_err(|_| Status::Malformed)
}

fn xattr_name(name: &XattrName) -> Result<(), Status> {
    name.check().map_err(|_| Status::Malformed)
}

fn timestamp(timestamp: &Timestamp) -> Result<(), Status> {
    require(timestamp.nanos < 1_000_000_000)
}

fn chunk_length(length: u32) -> Result<(), Status> {
    require((1..=limits::CHUNK_BYTES_MAX).contains(&(length as usize)))
}

fn chunk_range(range: &ByteRange) -> Result<(), Status> {
    no_overflow(range.offset, range.length)?;
    require(range.end() <= limits::CHUNK_BYTES_MAX as u64)
}

fn no_overflow(offset: u64, length: u64) -> Result<(), Status> {
    require(offset.checked_add(length).is_some())
}

fn require(condition: bool) -> Result<(), Status> {
    if condition { Ok(()) } else { Err(Status::Malformed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_length_is_bounded() {
        let resolve = |names| Query::Resolve { path: vec![Name::new("d").unwrap(); names] };
        assert_eq!(query(&resolve(limits::PATH_NAMES_MAX + 1)), Ok(()));
        assert_eq!(query(&resolve(2 * limits::PATH_NAMES_MAX + 1)), Err(Status::Malformed));
    }

    #[test]
    fn commit_patches_are_limited_to_a_slot() {
        let commit = |length| {
            let patches = vec![Patch { at: WriteAt::Offset(0), length, source: Source::Hole }];
            Op::Commit(vec![WritebackCommit {
                ino: InodeId(2),
                after_step: 0,
                patches,
                chunks: Vec::new(),
                kill_privileges: false,
                written_at: None,
                returns_delegation: false,
            }])
        };
        assert_eq!(op(&commit(limits::SLOT_BYTES)), Ok(()));
        assert_eq!(op(&commit(limits::SLOT_BYTES + 1)), Err(Status::Malformed));
    }
}
