//! The session's view of the cluster. Combines the RPC layer with the metadata cache, and keeps the
//! cache coherent as replies and recalls arrive. [`crate::Core`] passes it to the components that
//! read, write and lock files.

mod access_times;
mod acquire;
mod busy_directories;
mod covered_files;
mod opens;
mod prefetch;
mod recalls;
mod scans;

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, Delegation, FileKind, InodeId, ROOT};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{Op, OpReply, Query, QueryReply};
use dfs_proto::wire::patience::Freshness;
use dfs_proto::wire::pipelining::SentCommit;

use crate::delegation_policy::{DelegationPolicy, DirectoryEvent};
use crate::environment::Durability;
use crate::ids::{CallId, Token};
use crate::interface::{Event, Output, Reply};
use crate::io::Io;
use crate::metadata::acquisitions::DirectoryAcquisitions;
use crate::metadata::allowance::Allowance;
use crate::metadata::cache::{MetadataCache, attributes_in};
use crate::metadata::covering::Covering;
use crate::metadata::delegations::Retention;
use crate::metadata::file_pages::{self, FilePages};
use crate::metadata::in_flight::unlinked_by;
use crate::metadata::layouts::Layouts;
use crate::metadata::open_inodes::{AwaitingReports, OpenInodes};
use crate::metadata::read_times::Reads;
use crate::metadata::reclaim::Reclaim;
use crate::metadata::revocations::Revocations;
use crate::metadata::scans::Scans;
use crate::metadata::write_state::WriteState;
use crate::requests::{Body, Completed, RequestPurpose, Requests, Target};

/// The interface through which higher layers send requests and access cached metadata.
pub(crate) struct Cluster {
    pub(crate) io: Io,
    pub(crate) requests: Requests,
    pub(crate) cache: MetadataCache,
    pub(crate) layouts: Layouts,
    pub(crate) file_pages: FilePages,
    covering: Covering,
    /// Limits read-ahead and the prefetching of small files.
    pub(crate) data_allowance: Allowance,
    pub(crate) open_inodes: OpenInodes,
    pub(crate) revocations: Revocations,
    reclaim: Reclaim,
    scans: Scans,
    reads: Reads,
    /// When the leader may next be told of a refused write.
    next_refusal_report: Time,
    /// Decides when to request and return write delegations.
    pub(crate) policy: DelegationPolicy,
    pub(crate) acquisitions: DirectoryAcquisitions,
    awaiting_open_reports: Vec<AwaitingReports>,
    /// Files to commit before their write delegation is returned.
    pub(crate) write_returns: VecDeque<InodeId>,
    /// Whether the last renewal extended the `READ` and `NAMES` delegations.
    lease_extended: bool,
    /// Whether a barrier is in flight: a no-op after which the cluster refuses all operations that
    /// this client abandoned earlier.
    pub(crate) barrier: bool,
    /// Whether a journal batch reply that was waiting for kernel invalidations can be processed.
    pub(crate) batch_reply_due: bool,
    /// The inodes whose buffered changes were lost, and why, until a mount takes them.
    pub(crate) lost_inodes: BTreeMap<InodeId, Status>,
}

impl Cluster {
    /// `bytes_max` applies separately to the directory entry cache and the layout cache.
    pub(crate) fn new(io: Io, bytes_max: usize) -> Self {
        let mut cache = MetadataCache::new(bytes_max);
        cache.delegations.keeps_old_acls = io.has_injected_bug(InjectedBug::OldAclKept);
        cache.ignores_own_chmod = io.has_injected_bug(InjectedBug::OwnChmodIgnored);
        cache.delegations.kept_names.ignores_recalls =
            io.has_injected_bug(InjectedBug::SearchedNameKept);
        Cluster {
            requests: Requests::new(io.config.session, io.config.nodes.clone()),
            io,
            cache,
            layouts: Layouts::new(bytes_max),
            file_pages: FilePages::new(file_pages::TABLES * bytes_max),
            covering: Covering::default(),
            data_allowance: Allowance::for_data(bytes_max),
            open_inodes: OpenInodes::default(),
            revocations: Revocations::default(),
            reclaim: Reclaim::default(),
            scans: Scans::default(),
            reads: Reads::default(),
            next_refusal_report: Time(0),
            policy: DelegationPolicy::default(),
            acquisitions: DirectoryAcquisitions::default(),
            awaiting_open_reports: Vec::new(),
            write_returns: VecDeque::new(),
            lease_extended: true,
            barrier: false,
            batch_reply_due: false,
            lost_inodes: BTreeMap::new(),
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.io.now
    }

    /// Whether the session may change names and attributes locally.
    pub(crate) fn journals_changes(&self) -> bool {
        self.io.config.writeback && self.io.environment.durability != Durability::Durable
    }

    /// Reports that a buffered change to these inodes was lost, while the session continues.
    pub(crate) fn report_loss(&mut self, inos: &[InodeId], status: Status) {
        self.lost_inodes.extend(inos.iter().map(|ino| (*ino, status)));
        self.io.output(Output::Event(Event::DataLost(status)));
    }

    /// Delivers the result of a call.
    pub(crate) fn complete_call(&mut self, token: Token, result: Result<Reply, Status>) {
        self.io.output(Output::Done { token: token.0, result });
    }

    /// Sends a query to the leader.
    pub(crate) fn query(&mut self, query: Query, purpose: RequestPurpose) {
        if let Query::Lookup { parent, name } = &query
            && let Some(child) = self.cache.delegated_dirs.child(*parent, name)
        {
            return self.requests.send_lookup(&mut self.io, query, child.ino, purpose);
        }
        let query = self.with_layout(query);
        self.requests.send_request(&mut self.io, Request::Query(query), Target::Leader, purpose);
    }

    /// Like [`Self::query`], for a call that is not worth an unresponsive writer's buffered data.
    pub(crate) fn inspect(&mut self, query: Query, freshness: Freshness, call: CallId) {
        self.requests.send_inspection(&mut self.io, query, freshness, RequestPurpose::Call(call));
    }

    /// Sends a request to the leader or to a specific node.
    pub(crate) fn send_request(
        &mut self,
        request: Request,
        target: Target,
        purpose: RequestPurpose,
    ) {
        self.requests.send_request(&mut self.io, request, target, purpose);
    }

    /// Like [`Self::send_request`], but gives up after the timeout of a single attempt.
    pub(crate) fn send_briefly(&mut self, request: Request, to: Target, purpose: RequestPurpose) {
        let timeout = self.io.config.timing.attempt;
        self.requests.send_request_within(&mut self.io, request, to, purpose, timeout);
    }

    /// Sets the session's total space reservation to `bytes`, and requests more inode numbers if
    /// needed. Does nothing if `bytes` is `None`.
    pub(crate) fn reserve(&mut self, bytes: Option<u64>) {
        if let Some(bytes) = bytes {
            let numbers = self.inode_numbers_needed();
            self.send_op(Op::SetReservation { bytes, numbers }, RequestPurpose::Reservation);
        }
    }

    /// Tells the leader that an application's write has failed with `NoSpace`.
    pub(crate) fn report_refused_write(&mut self) {
        if self.io.now >= self.next_refusal_report {
            self.next_refusal_report = self.io.now + self.io.config.timing.renew;
            let request = Request::WriteRefused;
            self.send_request(request, Target::Leader, RequestPurpose::Ignored);
        }
    }

    /// How many inode numbers to request now.
    pub(crate) fn inode_numbers_needed(&self) -> u32 {
        self.requests.journal.inode_numbers_needed()
    }

    /// Whether the session holds a valid write delegation on the inode and has not started
    /// returning it.
    pub(crate) fn has_write_delegation(&self, ino: InodeId) -> bool {
        self.cache.delegations.is_valid(self.now(), ino, Delegation::WRITE)
            && self.io.is_ready()
            && !self.write_state(ino).is_ending()
    }

    pub(crate) fn write_state(&self, ino: InodeId) -> WriteState {
        self.cache.delegations.write_state(ino)
    }

    pub(crate) fn update_write_state(&mut self, ino: InodeId, edit: impl FnOnce(&mut WriteState)) {
        self.cache.delegations.update_write_state(ino, edit);
    }

    /// The cached attributes, if they are valid now. Ignores buffered writes.
    pub(crate) fn attributes(&mut self, ino: InodeId) -> Option<Attributes> {
        self.cache.attributes(self.io.now, ino)
    }

    /// Serves a query from the cache if possible. Ignores buffered writes.
    pub(crate) fn cached_reply(&mut self, query: &Query) -> Option<Result<QueryReply, Status>> {
        if !self.io.config.caches || !self.io.is_ready() {
            return None;
        }
        let served = self.cache.serve(self.io.now, query);
        let Query::Lookup { parent, name } = query else { return served };
        match &served {
            None => return self.find_covered(*parent, name).map(QueryReply::Attributes).map(Ok),
            Some(Ok(QueryReply::Attributes(found))) => self.on_lookup_hit(*parent, name, found),
            Some(_) => {}
        }
        served
    }

    /// Sends a namespace mutation.
    pub(crate) fn send_op(&mut self, op: Op, purpose: RequestPurpose) {
        self.send_op_after(op, None, purpose);
    }

    /// Like [`Self::send_op`]. The cluster refuses the operation unless the commit has succeeded.
    fn send_op_after(&mut self, op: Op, commit: Option<SentCommit>, purpose: RequestPurpose) {
        let write_set = self.io.config.caches.then(|| self.cache.begin_change(self.io.now, &op));
        self.requests.send_op(&mut self.io, op, write_set, commit, purpose);
    }

    /// Updates the cache from a completed request. Returns the inodes that it unlinked or renamed.
    pub(crate) fn on_completed(&mut self, completed: &mut Completed) -> Vec<InodeId> {
        self.take_layout(completed);
        self.settle_allowance(completed);
        self.note_opened(completed);
        self.cache.record_replicas(completed);
        if !self.io.config.caches {
            let seen = completed.result.iter_mut().flat_map(attributes_in);
            seen.for_each(|attributes| self.open_inodes.observe(attributes));
            return Vec::new();
        }
        let leaders_attributes = attributes_of_layout(completed).copied();
        if let Ok(response) = &mut completed.result {
            for attributes in attributes_in(response) {
                self.overlay_unflushed(attributes);
                self.open_inodes.observe(attributes);
            }
        }
        match &completed.result {
            Ok(Response::Renewed { term, era, delegations_max, time, .. })
                if completed.is_current =>
            {
                if let Some(updates) = completed.access_updates.take() {
                    self.apply_access_updates(updates, *time);
                }
                self.cache.delegations.set_inodes_max(*delegations_max);
                if self.cache.delegations.on_renewed(completed.sent, *term, *era) {
                    self.void_delegations();
                }
                self.lease_extended = *era != 0; // `era` is 0 if the lease was not extended.
            }
            Ok(response)
                if completed.is_current && !self.may_be_outdated_xattr(&completed.body) =>
            {
                self.cache.on_reply(&completed.body, response, self.retention(&completed.purpose));
                self.note_changed_directories(response);
            }
            _ => {}
        }
        self.charge_prefetched_listing(completed);
        self.follow_reader(completed);
        self.update_pages(completed);
        self.follow_scan(completed);
        self.settle_data_request(completed);
        self.layouts.store_commits(completed);
        // Only the cache may see the overlay, because a read needs the size that belongs to its
        // extents. The query waited for the file's earlier entries, so the others overlap the read.
        if let Some((overlaid, original)) = attributes_of_layout(completed).zip(leaders_attributes)
        {
            *overlaid = original;
        }

        let (Body::Op(op), Some(mut write_set)) = (&completed.body, completed.write_set.take())
        else {
            return Vec::new();
        };
        let was_applied = matches!(completed.result, Ok(Response::OpReply { .. }));
        if let Some(inodes) = completed.relinked.take() {
            self.cache.identify_inodes(&mut write_set, inodes);
        }
        let (unlinked, has_unknown) =
            if was_applied { unlinked_by(op, &write_set) } else { (Vec::new(), false) };
        // If the operation was applied after all, nothing else would prompt the deferred closes.
        let in_doubt = match completed.is_uncertain.then(|| unlinked_by(op, &write_set)) {
            Some((_, true)) => self.open_inodes.closed(),
            Some((inos, false)) => inos,
            None => Vec::new(),
        };
        self.cache.end_change(op, write_set, completed);
        self.release_unlinked(&in_doubt, false);
        self.return_if_uncertain(op.footprint().acquired, completed);
        if let Ok(Response::OpReply { replied, .. }) = &completed.result
            && let OpReply::Entry { attributes, created, write_granted: true } = replied
        {
            if *created {
                self.policy.on_held(self.io.now, attributes.ino);
            }
            self.return_if_uncertain(&[attributes.ino], completed);
        }
        self.release_unlinked(&unlinked, has_unknown);
        for directory in op.footprint().directories().filter(|_| was_applied) {
            self.acquisitions.on_changed_by_leader(self.io.now, directory);
            self.policy.on_directory(self.io.now, directory, DirectoryEvent::RemoteChange);
        }
        if let Op::Create { parent, .. } = *op
            && was_applied
            && self.policy.wants_directory(self.io.now, parent)
        {
            self.request_write(parent, FileKind::Directory);
        }
        unlinked
    }

    fn charge_prefetched_listing(&mut self, completed: &Completed) {
        if let RequestPurpose::PrefetchListing = completed.purpose
            && let Ok(Response::QueryReply { answer, .. }) = &completed.result
            && let QueryReply::Directory { entries, attributes, .. } = answer
        {
            let event = DirectoryEvent::Prefetched(entries.len());
            self.policy.on_directory(self.io.now, attributes.ino, event);
        }
    }

    /// Whether this is a query for an extended attribute that a local change may have overtaken.
    fn may_be_outdated_xattr(&self, body: &Body) -> bool {
        let Body::Plain(Request::Query(Query::Xattr { ino, .. })) = body else { return false };
        self.requests.journal.last_before_write(*ino).is_some()
    }

    /// The cache priority of a reply. To use a directory's write delegation, the session must list
    /// the whole directory. A long listing of that kind is evicted first, because the application
    /// may use few of its files.
    fn retention(&self, purpose: &RequestPurpose) -> Retention {
        match *purpose {
            RequestPurpose::ListDelegated(ino) if self.acquisitions.is_long_listing(ino) => {
                Retention::EvictFirst
            }
            RequestPurpose::PrefetchListing => Retention::Prefetched,
            _ => Retention::Normal,
        }
    }

    /// Overlays pending journal entries on attributes from the leader.
    fn overlay_unflushed(&mut self, attributes: &mut Attributes) {
        if !self.requests.overlay_unflushed(self.io.now, attributes) {
            return;
        }
        // With the overlay, these attributes are up to date, but their versions do not count
        // the unflushed changes. Raise the versions so that the cache does not reject the
        // reply, which may include the effect of a data commit.
        if let Some(cached) = self.cache.delegations.cached_attributes(attributes.ino) {
            attributes.version = attributes.version.max(cached.version);
            attributes.data_version = attributes.data_version.max(cached.data_version);
            // An unflushed rename or link may have brought the file under a quota.
            attributes.set_quota(cached.quota().or(attributes.quota()));
        }
    }

    /// Called after a renewal. Returns whether to renew again soon because the lease was not
    /// extended. That happens while the leader waits for this session to acknowledge a recall, or
    /// to report its delegations after a leader change.
    pub(crate) fn on_renewed(&mut self) -> bool {
        self.report_due_reads();
        self.cache.allowance.refill();
        self.data_allowance.refill();
        // This bucket is too large to refill while a data set that does not fit is being read.
        if self.covering.read_misses(self.io.now) == 0 {
            self.file_pages.allowance.refill();
        }
        if self.cache.in_flight.has_uncertain() && !self.barrier {
            self.barrier = true;
            // This has no effect, because no session has `WRITE` on the root.
            self.send_op(Op::ReturnWrite { ino: ROOT }, RequestPurpose::Barrier);
        }
        self.io.config.caches && !self.lease_extended
    }

    pub(crate) fn check_invariants(&self) {
        self.cache.check_invariants();
        self.layouts.check_invariants();
        let delegations = &self.cache.delegations;
        self.file_pages.check_invariants(|ino| delegations.held(ino).contains(Delegation::FILES));
        self.open_inodes.check_invariants();
        self.revocations.check_invariants();
        let is_in_transit =
            delegations.write_states().any(|(_, state)| state.is_requested || state.is_returning);
        assert!(
            is_in_transit || self.acquisitions.waiting.is_empty(),
            "calls are waiting for a delegation, but none is being requested or returned"
        );
    }
}

/// The attributes in the reply to a query for extents.
fn attributes_of_layout(completed: &mut Completed) -> Option<&mut Attributes> {
    let Ok(Response::QueryReply { answer, .. }) = &mut completed.result else { return None };
    match answer {
        QueryReply::Extents { attributes, .. } | QueryReply::Unchanged { attributes } => {
            Some(attributes)
        }
        _ => None,
    }
}
