//! Request statistics: counts, latencies and failures per operation, and the bytes that clients
//! read and write.
//!
//! Latency is measured until the end of the event loop iteration that produced the reply, so it
//! includes the rest of that iteration's work. The overhead is one or two additions per request.

use std::collections::VecDeque;

use dfs_proto::activity::Tally;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::wire::activity::{Operation, Sample};
use dfs_proto::wire::message::{Failure, Request, Response};
use dfs_proto::wire::namespace::{Op, OpReply, Patch, Query, QueryReply, Source, WriteIf};

/// Maximum number of replies whose latency is recorded together at the end of an iteration.
const ITERATION_REPLIES_MAX: usize = 1 << 12;

/// This node's request counters and their recent history.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// One for each operation, in the order of `Operation::ALL`.
    tallies: Vec<Tally>,
    /// The operation and arrival time of each request answered in this iteration.
    answered: Vec<(Operation, Time)>,
    /// Bytes of file data that clients have written and read.
    pub written: u64,
    pub read: u64,
    /// Completed samples, oldest first.
    history: VecDeque<Sample>,
    /// The totals at the start of the current sample, and the time at which the sample ends.
    totals_before: Sample,
    sample_ends: Time,
}

impl Activity {
    pub(crate) fn new(now: Time) -> Self {
        Activity {
            tallies: vec![Tally::default(); Operation::ALL.len()],
            sample_ends: now + limits::ACTIVITY_SAMPLE_TIME,
            ..Activity::default()
        }
    }

    /// Counts the reply to a request.
    pub(crate) fn on_reply(
        &mut self,
        now: Time,
        operation: Operation,
        received: Time,
        failure: Option<Status>,
    ) {
        // A client may first offer only a chunk's hash. It sends the data if the node lacks it.
        let is_probe = (operation, failure) == (Operation::Store, Some(Status::UnknownChunk));
        if let Some(status) = failure.filter(|_| !is_probe) {
            self.tallies[operation as usize].fail(status);
        }
        // Bounds the list even if the driver never calls `end_iteration`.
        if self.answered.len() >= ITERATION_REPLIES_MAX {
            self.end_iteration(now);
        }
        self.answered.push((operation, received));
    }

    /// Called once the replies of an event loop iteration have been sent.
    pub(crate) fn end_iteration(&mut self, now: Time) {
        for (operation, received) in self.answered.drain(..) {
            self.tallies[operation as usize].latency.add(now.since(received));
        }
        if now < self.sample_ends {
            return;
        }
        let totals = self.totals();
        let sample = Sample {
            operations: totals.operations - self.totals_before.operations,
            nanos: totals.nanos.saturating_sub(self.totals_before.nanos),
            written: totals.written - self.totals_before.written,
            read: totals.read - self.totals_before.read,
        };
        if self.history.len() >= limits::ACTIVITY_SAMPLES_MAX {
            self.history.pop_front();
        }
        self.history.push_back(sample);
        (self.totals_before, self.sample_ends) = (totals, now + limits::ACTIVITY_SAMPLE_TIME);
    }

    /// Totals since startup. Counts only operations that applications wait for.
    fn totals(&self) -> Sample {
        let mut totals = Sample { written: self.written, read: self.read, ..Sample::default() };
        for &operation in
            Operation::ALL.iter().filter(|operation| operation.is_application_traffic())
        {
            let latency = &self.tallies[operation as usize].latency;
            totals.operations += latency.count();
            totals.nanos = totals.nanos.saturating_add(latency.sum().as_nanos() as u64);
        }
        totals
    }

    /// The tallies of all operations that were requested at least once.
    pub(crate) fn operations(&self) -> Vec<(Operation, Tally)> {
        let all = Operation::ALL.iter().copied().zip(self.tallies.iter().cloned());
        all.filter(|(_, tally)| *tally != Tally::default()).collect()
    }

    /// The samples of the last few minutes, oldest first.
    pub(crate) fn history(&self) -> Vec<Sample> {
        self.history.iter().copied().collect()
    }
}

/// The kind of a client's request.
pub(crate) fn operation_of(request: &Request) -> Operation {
    match request {
        Request::Namespace { op, .. } => operation_of_change(op),
        Request::Query(query) | Request::Inspect { query, .. } => operation_of_query(query),
        Request::Put { .. }
        | Request::PutExisting { .. }
        | Request::PutCompressed(_)
        | Request::PutGranted(_) => Operation::Store,
        Request::Get { .. } => Operation::Fetch,
        Request::OpenSession { .. }
        | Request::OpenEarlySession
        | Request::OpenLibrarySession(_)
        | Request::SetReconnecting
        | Request::RecallProgress { .. }
        | Request::Renew { .. }
        | Request::RenewAfter(_)
        | Request::EndSession
        | Request::Resume(_)
        | Request::SetRevokeDelay(_)
        | Request::Describe(_)
        | Request::Recalled { .. }
        | Request::ReturnDelegations { .. } => Operation::Session,
        _ => Operation::Other,
    }
}

fn operation_of_change(op: &Op) -> Operation {
    match op {
        Op::Create { .. } | Op::Link { .. } | Op::Fork(_) | Op::OpenSnapshots(_) => {
            Operation::Create
        }
        Op::Unlink { .. } | Op::Rmdir { .. } | Op::RemoveTree(_) => Operation::Remove,
        Op::Measure(_) => Operation::Attributes,
        Op::Pipelined(pipelined) => operation_of_change(&pipelined.op()),
        Op::StageFile(_) | Op::StageTree => Operation::Create,
        Op::Rename { .. } | Op::Publish(_) => Operation::Rename,
        Op::SetAttributes { .. }
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. }
        | Op::MarkRead(_)
        | Op::SetQuota(_) => Operation::SetAttributes,
        Op::Write { .. }
        | Op::WriteIf(_)
        | Op::Commit(_)
        | Op::Compact { .. }
        | Op::CompactFiles(_)
        | Op::Allocate { .. }
        | Op::Copy { .. } => Operation::Write,
        Op::Batch(_) | Op::XattrBatch { .. } => Operation::Batch,
        Op::SetLock { .. } => Operation::Lock,
        Op::AcquireWrite { .. }
        | Op::AcquireWrites(_)
        | Op::ReturnWrite { .. }
        | Op::ClaimStores(_)
        | Op::ReleaseStores(_)
        | Op::SetReservation { .. }
        | Op::BeginSave
        | Op::AdjustCredit(_) => Operation::Session,
    }
}

fn operation_of_query(query: &Query) -> Operation {
    match query {
        Query::Lookup { .. }
        | Query::LookupFile { .. }
        | Query::Resolve { .. }
        | Query::Find(_) => Operation::Lookup,
        Query::Attributes { .. }
        | Query::Origins(_)
        | Query::OwnEntries(_)
        | Query::OwnerAccess(_)
        | Query::QuotaPolicies(_)
        | Query::SnapshotSizes(_)
        | Query::ReadLink { .. }
        | Query::Space
        | Query::SpaceIn(_)
        | Query::Xattr { .. }
        | Query::Xattrs { .. }
        | Query::XattrSets(_)
        | Query::Quota(_) => Operation::Attributes,
        Query::ReadDirectory { .. }
        | Query::Files { .. }
        | Query::Snapshots(_)
        | Query::Compare(_) => Operation::List,
        Query::Extents { .. }
        | Query::Layouts { .. }
        | Query::Seek { .. }
        | Query::ChunkExtents { .. } => Operation::Layout,
        Query::Open { .. } | Query::Release { .. } => Operation::Open,
        Query::TestLock { .. } | Query::LeaveLockQueue { .. } => Operation::Lock,
        Query::Reclaim { .. } => Operation::Session,
        // Count `Sync` as `Other`, because its latency is mostly time spent waiting for other
        // clients to commit their writes.
        Query::Sync(_)
        | Query::AwaitSilentWriters(_)
        | Query::MountsAtRisk
        | Query::SaveNow(_)
        | Query::Breakdown(_) => Operation::Other,
    }
}

/// Bytes of inline file data in the request, excluding the frame's payload.
pub(crate) fn inline_bytes_of_request(request: &Request) -> u64 {
    let inline = |patches: &[Patch]| -> u64 {
        patches.iter().map(|patch| inline_bytes(&patch.source)).sum()
    };
    match request {
        Request::Namespace {
            op: Op::Write { patches, .. } | Op::WriteIf(WriteIf { patches, .. }),
            ..
        } => inline(patches),
        Request::Namespace { op: Op::Commit(commits), .. } => {
            commits.iter().map(|commit| inline(&commit.patches)).sum()
        }
        _ => 0,
    }
}

/// Bytes of inline file data in the response, excluding the frame's payload.
pub(crate) fn inline_bytes_of_response(response: &Response) -> u64 {
    match response {
        Response::QueryReply { answer: QueryReply::Extents { extents, .. }, .. } => {
            extents.iter().map(|extent| inline_bytes(&extent.source)).sum()
        }
        Response::QueryReply { answer: QueryReply::File { layout: file, .. }, .. } => {
            file.extents.iter().map(|extent| inline_bytes(&extent.source)).sum()
        }
        Response::QueryReply { answer: QueryReply::Layouts(files), .. } => {
            let extents = files.iter().flat_map(|file| &file.extents);
            extents.map(|extent| inline_bytes(&extent.source)).sum()
        }
        _ => 0,
    }
}

/// The status of a failed request. A multi-file commit counts as failed if any file was rejected.
pub(crate) fn failure_of(result: &Result<Response, Failure>) -> Option<Status> {
    match result {
        Err(failure) => Some(failure.status),
        Ok(Response::OpReply { replied: OpReply::Committed { outcomes, .. }, .. }) => {
            outcomes.iter().find_map(|outcome| outcome.err())
        }
        Ok(_) => None,
    }
}

fn inline_bytes(source: &Source) -> u64 {
    if let Source::Inline(bytes) = source { bytes.len() as u64 } else { 0 }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn latency_ends_with_iteration() {
        let begun = Time(0);
        let ended = Time(0) + Duration::from_millis(2);
        let mut activity = Activity::new(begun);
        activity.on_reply(begun, Operation::Store, begun, Some(Status::Full));
        activity.end_iteration(ended);
        let operations = activity.operations();
        let [(Operation::Store, tally)] = &operations[..] else { panic!("{operations:?}") };
        assert_eq!(tally.latency.mean(), Duration::from_millis(2));
        assert_eq!(tally.failures, [(Status::Full, 1)]);
    }

    #[test]
    fn unknown_chunk_is_a_failure_only_for_a_fetch() {
        let mut activity = Activity::new(Time(0));
        for operation in [Operation::Store, Operation::Fetch] {
            activity.on_reply(Time(0), operation, Time(0), Some(Status::UnknownChunk));
        }
        activity.end_iteration(Time(0));
        for (operation, tally) in activity.operations() {
            assert_eq!(tally.failures.len(), usize::from(operation == Operation::Fetch));
        }
    }

    #[test]
    fn history_is_bounded_and_counts_application_requests() {
        let mut activity = Activity::new(Time(0));
        let mut now = Time(0);
        for round in 0..=limits::ACTIVITY_SAMPLES_MAX as u64 {
            activity.read += round;
            activity.on_reply(now, Operation::Fetch, now, None);
            activity.on_reply(now, Operation::Session, now, None);
            now = now + limits::ACTIVITY_SAMPLE_TIME;
            activity.end_iteration(now);
        }
        let history = activity.history();
        assert_eq!(history.len(), limits::ACTIVITY_SAMPLES_MAX);
        assert_eq!((history[0].operations, history[0].read), (1, 1));
        let nanos = limits::ACTIVITY_SAMPLE_TIME.as_nanos() as u64;
        assert!(history.iter().all(|sample| sample.nanos == nanos));
    }

    #[test]
    fn pending_replies_are_bounded() {
        let mut activity = Activity::new(Time(0));
        for _ in 0..=ITERATION_REPLIES_MAX {
            activity.on_reply(Time(0), Operation::Fetch, Time(0), None);
        }
        assert_eq!(activity.answered.len(), 1);
    }
}
