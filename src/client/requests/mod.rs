//! The RPC layer for control requests (everything except chunk transfers): leader tracking, retries
//! and at-most-once execution.
//!
//! If a node is unreachable or not the leader, the request is retried, possibly on another node,
//! until its deadline. An operation keeps its request number across attempts so that the cluster
//! can deduplicate it. It gets a new number only if the cluster will never execute it under the old
//! one.
//!
//! At the deadline the client retires the number, which makes the cluster refuse late attempts. An
//! operation that opens a file is first canceled explicitly; see [`cancel`].
//!
//! Every request carries a [`RequestPurpose`], by which its result is dispatched.

mod cancel;
mod inline_budget;
pub(crate) mod journal;
pub(crate) mod pipelining;
mod reconnecting;
mod revoke_delay;
mod router;
pub(crate) mod session;
mod standby;
pub(crate) mod write_set;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::peers::{Peer, Ticket};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{
    Address, Attributes, Epoch, InodeId, RequestNumber, SessionId, Term, Timestamp,
};
use dfs_proto::wire::access_times::{AccessUpdates, RenewedLease};
use dfs_proto::wire::backlog::avoidable_bytes;
use dfs_proto::wire::message::{Failure, Request, Response};
use dfs_proto::wire::namespace::{Op, Query};
use dfs_proto::wire::patience::Freshness;
use dfs_proto::wire::pipelining::SentCommit;
use dfs_proto::wire::relinks::Relinks;

use self::inline_budget::InlineBudget;
use self::journal::Journal;
use self::router::Router;
use self::session::Session;
use self::write_set::WriteSet;
use crate::environment::SessionKind;
use crate::ids::{CallId, RequestId, RevocationId};
use crate::interface::Event;
use crate::io::{Io, Phase, Timer, Waiter};
use crate::timeouts::is_on_subtree;

/// Maximum number of retries after a refusal that may be temporary.
pub(crate) const RETRIES_MAX: u32 = 6;
/// Back off after this many `NotLeader` redirects, because two nodes may point at each other.
const REDIRECTS_BEFORE_BACKOFF: u32 = 4;
/// After this many `Busy` replies a compaction fails, even if an earlier attempt may have been
/// executed. Executing it twice is harmless.
const BUSY_REPLIES_MAX: u32 = 3;
/// The delay between probe rounds equals the backoff after this many failed attempts.
const PROBE_BACKOFF_ATTEMPTS: u32 = 4;

#[derive(Clone, Debug)]
pub(crate) enum Target {
    Leader,
    Node(Peer),
}

/// Why a request was sent, which determines the component that handles its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RequestPurpose {
    Call(CallId),
    Lock(CallId),
    OpenSession,
    RenewSession,
    Describe,
    SetRevokeDelay,
    SetReconnecting,
    Map,
    /// Asks whether the nodes on this machine have room for local replicas.
    Crowded,
    /// Reclaims the session's delegations and open inodes from a new leader.
    Reclaim,
    /// Reports an open that a call or a recall is waiting for.
    ReportOpen(InodeId),
    /// Reports an open or a close in the background.
    Report(InodeId),
    /// Cancels an abandoned operation that might leave a file open.
    Cancel,
    /// Acknowledges a recall, or returns surplus delegations.
    Revocation(RevocationId),
    /// Returns a write delegation.
    ReturnWrite(InodeId),
    /// Requests write delegations.
    Acquire,
    /// Lists a directory whose write delegation was just granted.
    ListDelegated(InodeId),
    /// Prefetches the layouts of small files.
    PrefetchLayouts,
    /// Prefetches the layouts of files that are read in random order.
    PrefetchShuffled,
    /// Prefetches a page of a directory's small files.
    PrefetchFiles,
    /// Prefetches directory entries.
    PrefetchListing,
    /// Checks whether an unlinked file still exists.
    Existence(InodeId),
    /// Reserves space for buffered writes.
    Reservation,
    /// Returns or requests credit: the part of this quota that the session may spend locally.
    Credit(InodeId),
    /// A no-op. Once it is applied, the cluster refuses all operations that the client abandoned
    /// earlier.
    Barrier,
    /// Flushes a batch of journal entries.
    Journal,
    /// Commits buffered writes. Lists the call behind each commit, in request order.
    Commits(Vec<CallId>),
    /// Commits the write-throughs of these calls as one write.
    Writes(Vec<CallId>),
    /// Compacts small files. Lists the call behind each, in request order.
    SmallFiles(Vec<CallId>),
    /// Reports reads, for their access times.
    MarkRead,
    /// The result is ignored.
    Ignored,
}

impl RequestPurpose {
    /// The calls in the call table that get the result.
    fn calls(&self) -> &[CallId] {
        match self {
            RequestPurpose::Call(id) => std::slice::from_ref(id),
            RequestPurpose::Writes(ids) => ids,
            _ => &[],
        }
    }
}

/// The content of a request.
#[derive(Clone, Debug)]
pub(crate) enum Body {
    /// A namespace mutation, which needs a request number.
    Op(Op),
    /// Any other request.
    Plain(Request),
}

/// A finished request and its result.
#[derive(Debug)]
pub(crate) struct Completed {
    pub(crate) purpose: RequestPurpose,
    pub(crate) body: Body,
    pub(crate) result: Result<Response, Status>,
    /// When the successful attempt was sent.
    pub(crate) sent: Time,
    /// Whether the reply came from the leader of the latest known term over the current connection.
    /// If not, it may be older than messages already received. Also false for a commit whose reply
    /// overtook that of the journal batch it depends on.
    pub(crate) is_current: bool,
    pub(crate) is_first_attempt: bool,
    /// Whether the operation failed here but may have been executed, or may still be.
    pub(crate) is_uncertain: bool,
    /// The operation's write set, if the session caches metadata.
    pub(crate) write_set: Option<WriteSet>,
    /// The operation's request number and its [`Pending::refused_below`].
    pub(crate) number: Option<(RequestNumber, RequestNumber)>,
    /// From a `Response::RenewedWith`, which `result` shows as `Renewed`.
    pub(crate) access_updates: Option<AccessUpdates>,
    /// From a `Response::Relinked`, which `result` shows as `OpReply`.
    pub(crate) relinked: Option<Vec<InodeId>>,
}

/// A fatal session error: the status for pending calls, and the event for the application.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Terminated(pub(crate) Status, pub(crate) Event);

/// One request and its attempts.
#[derive(Debug)]
struct Pending {
    body: Body,
    target: Target,
    purpose: RequestPurpose,
    deadline: Time,
    /// The journal entry that must be applied first.
    after_entry: Option<u64>,
    /// Whether the request is sent as soon as that entry is; see [`pipelining`].
    follows_batch: bool,
    /// The commit that must succeed first. Otherwise the result is `TooEarly`.
    after_commit: Option<SentCommit>,
    /// `None` until an operation is first sent, and for other requests.
    number: Option<RequestNumber>,
    /// Whether the operation is being canceled; see [`cancel`].
    is_canceling: bool,
    /// The `answered_below` value sent with the first attempt. Later attempts never send a lower
    /// one. So once any attempt is in the log, the cluster refuses all operations below this
    /// number.
    refused_below: RequestNumber,
    write_set: Option<WriteSet>,
    /// The current attempt, and when it was sent.
    sent: Option<(Ticket, Peer, Time)>,
    /// Number of failed attempts.
    attempts: u32,
    /// Number of `NotLeader` redirects.
    redirects: u32,
    /// Set if a query is sent as `Request::Inspect`, provided that the cluster knows that.
    inspection: Option<Freshness>,
    /// Number of `Busy` replies.
    busy: u32,
    /// Whether an unanswered attempt may have been executed.
    uncertain: bool,
    /// The route of the current attempt, see [`Router::route_to`].
    route: u64,
    last_failure: Status,
}

/// The requests of one session.
#[derive(Default)]
pub(crate) struct Requests {
    pub(crate) session: Session,
    pub(crate) journal: Journal,
    pub(crate) inline_budget: InlineBudget,
    /// Requests held back until a journal entry is applied, ordered by entry number.
    behind_journal: BTreeSet<(u64, RequestId)>,
    router: Router,
    /// The newest term whose leader a member has announced.
    announced: Term,
    /// The newest term whose leader was sent this client's description.
    described: Term,
    /// Whether `SetRevokeDelay` is in flight or has succeeded.
    is_revoke_delay_sent: bool,
    /// Whether `SetReconnecting` is in flight or has succeeded.
    is_reconnecting_sent: bool,
    /// Set from a long pause of a reconnecting client until the next renewal. Operations wait
    /// meanwhile, because one that was never sent can be repeated in a new session.
    pub(crate) may_be_evicted: bool,
    /// Whether the last attempt to open the session met the limit on sessions.
    pub(crate) is_over_limit: bool,
    /// Whether the leader has replied since an attempt to renew the session last failed.
    pub(crate) is_leader_responsive: bool,
    pending: BTreeMap<RequestId, Pending>,
    /// Operations queued because the window of request numbers is full.
    window_queue: VecDeque<RequestId>,
    /// Recalls that have yet to return a write delegation. Sent to the leader with each renewal.
    pub(crate) committing_recalls: Vec<u64>,
    /// Configured nodes whose probes have failed.
    probes_failed: BTreeSet<Address>,
    /// The reason, if one of those nodes refused this client's secret or protocol version.
    refusal: Option<Status>,
    /// Whether the session may be opened in a cluster that has not been restored yet.
    pub(crate) may_open_early: bool,
    /// The newest epoch that any node has mentioned.
    latest_epoch: Epoch,
    is_map_requested: bool,
    /// Calls waiting for the next cluster map refresh.
    awaiting_map: Vec<CallId>,
    /// The cluster time that the leader reported last, and when that arrived.
    cluster_time: Option<(Time, Timestamp)>,
}

impl Requests {
    pub(crate) fn new(session: SessionId, nodes: Vec<Address>) -> Self {
        let router = Router::new(nodes, session.0);
        let journal = Journal::new();
        Requests { session: Session::new(session), journal, router, ..Requests::default() }
    }

    /// Sends a request and retries it until the default timeout. Exactly one [`Completed`] follows.
    pub(crate) fn send_request(
        &mut self,
        io: &mut Io,
        request: Request,
        target: Target,
        purpose: RequestPurpose,
    ) {
        let timeout = match purpose {
            // These are repeated anyway, and must not pile up during an outage.
            RequestPurpose::OpenSession
            | RequestPurpose::RenewSession
            | RequestPurpose::Map
            | RequestPurpose::Ignored => io.timeouts.background,
            _ => io.timeouts.call,
        };
        self.send_request_within(io, request, target, purpose, timeout);
    }

    /// Like [`Self::send_request`], with an explicit timeout.
    pub(crate) fn send_request_within(
        &mut self,
        io: &mut Io,
        request: Request,
        target: Target,
        purpose: RequestPurpose,
        timeout: Duration,
    ) {
        let after_entry = self.journal.last_before_request(&request);
        // The other prefetches recall nothing.
        let inspects = io.environment.inspects || purpose == RequestPurpose::PrefetchListing;
        let inspection = inspects.then_some(Freshness::Current);
        let pending = Pending::new(Body::Plain(request), target, purpose, io.now + timeout);
        self.start(io, Pending { inspection, ..pending }, after_entry);
    }

    /// Like [`Self::send_request`], for a namespace mutation.
    pub(crate) fn send_op(
        &mut self,
        io: &mut Io,
        op: Op,
        write_set: Option<WriteSet>,
        after_commit: Option<SentCommit>,
        purpose: RequestPurpose,
    ) {
        let deadline = io.now + io.timeouts.for_op(&op);
        let mut after_entry = self.journal.last_before_op(&op, write_set.as_ref());
        if io.publishes(&op) && !io.has_injected_bug(InjectedBug::EarlierChangesLeftBehind) {
            after_entry = after_entry.max(self.journal.last_change());
        }
        let follows_batch = after_entry.is_some() && self.may_follow_batch(&op);
        let pending = Pending::new(Body::Op(op), Target::Leader, purpose, deadline);
        self.start(io, Pending { write_set, follows_batch, after_commit, ..pending }, after_entry);
    }

    /// Sends a lookup in a delegated directory, where the name is known to refer to `child`. It
    /// need not wait for the journal entries of other names in that directory.
    pub(crate) fn send_lookup(
        &mut self,
        io: &mut Io,
        query: Query,
        child: InodeId,
        purpose: RequestPurpose,
    ) {
        let body = Body::Plain(Request::Query(query));
        let pending = Pending::new(body, Target::Leader, purpose, io.op_deadline());
        self.start(io, pending, self.journal.last_entry_of(child));
    }

    /// Sends a query that revokes nothing from an unresponsive session.
    pub(crate) fn send_inspection(
        &mut self,
        io: &mut Io,
        query: Query,
        freshness: Freshness,
        purpose: RequestPurpose,
    ) {
        let request = Request::Query(query);
        let after_entry = self.journal.last_before_request(&request);
        let pending = Pending::new(Body::Plain(request), Target::Leader, purpose, io.op_deadline());
        self.start(io, Pending { inspection: Some(freshness), ..pending }, after_entry);
    }

    /// Sends the request once the journal entry `after_entry` is applied.
    fn start(&mut self, io: &mut Io, pending: Pending, after_entry: Option<u64>) {
        let after_entry =
            after_entry.filter(|_| !io.has_injected_bug(InjectedBug::JournalOvertaken));
        let id = io.next_id();
        io.arm(pending.deadline, Timer::Request(id));
        self.pending.insert(id, Pending { after_entry, ..pending });
        self.send(io, id);
    }

    /// Estimates the current cluster time. `None` before the first renewal of the session.
    pub(crate) fn cluster_now(&self, now: Time) -> Option<Timestamp> {
        self.cluster_time.map(|(arrived, time)| time.after(now.since(arrived)))
    }

    /// Overlays pending journal entries on attributes from the leader, and returns whether there
    /// were any. Also ensures that this session's future timestamps are later than the inode's
    /// ctime.
    pub(crate) fn overlay_unflushed(&mut self, now: Time, attributes: &mut Attributes) -> bool {
        // Ignore a ctime far ahead of the estimated cluster time. The estimate lags by at most the
        // latency of the last renewal, so such a ctime came from a wrong clock.
        let latest = self.cluster_now(now).map(|time| time.after(limits::ATTEMPT_TIMEOUT));
        if latest.is_some_and(|latest| attributes.ctime <= latest) {
            self.journal.note_time(attributes.ctime);
        }
        self.journal.overlay_unflushed(attributes)
    }

    /// Whether a pending create may grant a write delegation.
    pub(crate) fn is_creating(&self) -> bool {
        let mut bodies = self.pending.values().map(|pending| &pending.body);
        bodies.any(|body| matches!(body, Body::Op(Op::Create { acquire_write: true, .. })))
    }

    /// Whether a pending query asks for the file's layout at this offset.
    pub(crate) fn is_locating(&self, file: InodeId, offset: u64) -> bool {
        self.pending.values().any(|pending| match pending.body {
            Body::Plain(Request::Query(Query::Extents { ino, range, .. })) => {
                ino == file && (range.offset..range.end()).contains(&offset)
            }
            _ => false,
        })
    }

    /// Sends the requests that were waiting for journal entries that are now applied.
    pub(crate) fn on_journal_applied(&mut self, io: &mut Io) {
        while let Some((step, id)) = self.behind_journal.pop_first() {
            if !self.journal.is_applied(step) {
                self.behind_journal.insert((step, id));
                return;
            }
            self.send(io, id);
        }
    }

    /// Extends the timeouts of requests queued behind the journal to at least `deadline`. Called
    /// whenever the journal makes progress.
    pub(crate) fn extend_waits_for_journal(&mut self, deadline: Time) {
        for (_, id) in &self.behind_journal {
            if let Some(pending) = self.pending.get_mut(id) {
                pending.deadline = pending.deadline.max(deadline);
            }
        }
    }

    /// Extends the timeouts of all requests to the leader to at least `deadline`.
    pub(crate) fn extend_waits_for_leader(&mut self, deadline: Time) {
        for pending in self.pending.values_mut().filter(|it| matches!(it.target, Target::Leader)) {
            pending.deadline = pending.deadline.max(deadline);
        }
    }

    /// The calls that have a request.
    pub(crate) fn calls(&self) -> BTreeSet<CallId> {
        self.pending.values().flat_map(|pending| pending.purpose.calls()).copied().collect()
    }

    /// The calls whose request waits for a silent client.
    pub(crate) fn calls_behind_silent_client(&self) -> BTreeSet<CallId> {
        let refused = self.pending.values().filter(|it| it.last_failure == Status::SilentWriter);
        refused.flat_map(|pending| pending.purpose.calls()).copied().collect()
    }

    /// The requests that serve only these calls.
    pub(crate) fn serving_only(&self, calls: &BTreeSet<CallId>) -> Vec<RequestId> {
        let requests = self.pending.iter().filter(|(_, pending)| {
            let served = pending.purpose.calls();
            !served.is_empty() && served.iter().all(|call| calls.contains(call))
        });
        requests.map(|(id, _)| *id).collect()
    }

    /// Fails the request before its deadline.
    pub(crate) fn time_out(&mut self, io: &mut Io, id: RequestId) -> Option<Completed> {
        self.complete(io, id, Err(Status::TimedOut))
    }

    /// The last pending journal entry that a commit of the file must not overtake.
    pub(crate) fn commit_dependency(&self, io: &Io, ino: InodeId) -> Option<u64> {
        let step = self.journal.last_before_write(ino);
        step.filter(|_| !io.has_injected_bug(InjectedBug::JournalOvertaken))
    }

    // --- attempts

    /// Extends all deadlines by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, io: &mut Io, pause: Duration) {
        self.pending.values_mut().for_each(|pending| pending.deadline = pending.deadline + pause);
        self.journal.on_pause(pause);
        if pause >= limits::SESSION_LEASE && io.environment.kind == SessionKind::Reconnecting {
            self.may_be_evicted = true;
            io.advance_timer(io.now, Timer::RenewSession);
        }
    }

    /// Called when an attempt is due or the request's deadline has passed.
    pub(crate) fn on_timer(&mut self, io: &mut Io, id: RequestId) -> Option<Completed> {
        let pending = self.pending.get(&id)?;
        if io.now < pending.deadline {
            // A renewal's reply can queue behind others for longer than a lease, and the leader
            // must hear from the session meanwhile.
            if pending.purpose == RequestPurpose::RenewSession && pending.sent.is_some() {
                let renewal = self.session.renewal(self.committing_recalls.clone());
                self.send_request(io, renewal, Target::Leader, RequestPurpose::Ignored);
            }
            self.send(io, id);
            return None;
        }

        let status = match pending.last_failure {
            // The caller keeps waiting for the final save, even if the last attempt was cut short.
            _ if pending.is_shutdown() && pending.busy > 0 => Status::Busy,
            _ if pending.uncertain || pending.sent.is_some() => Status::TimedOut,
            status @ (Status::TimedOut
            | Status::WrongCluster
            | Status::Busy
            | Status::SilentWriter) => status,
            Status::FreeingSpace => Status::NoSpace,
            _ => Status::Unavailable,
        };
        self.complete(io, id, Err(status))
    }

    pub(crate) fn on_reply(
        &mut self,
        io: &mut Io,
        id: RequestId,
        mut response: Response,
    ) -> Option<Completed> {
        let pending = self.pending.get_mut(&id)?;
        let (_, peer, sent) = pending.sent.take()?;
        let is_for_leader = matches!(pending.target, Target::Leader) && pending.needs_leader();
        let mut access_updates = None;
        if let Response::RenewedWith { lease, updates } = response {
            let RenewedLease { term, epoch, time, era, delegations_max } = lease;
            response = Response::Renewed { term, epoch, time, era, delegations_max };
            access_updates = Some(updates);
        }
        let mut relinked = None;
        if let Response::Relinked { replied, grants, relinks } = response {
            let Relinks { inodes, directories, term, epoch } = relinks;
            response = Response::OpReply { replied, directories, grants, term, epoch };
            relinked = Some(inodes);
        }
        if let Response::Backlogged { replied, grants, term, epoch } = response {
            response = Response::OpReply { replied, directories: Vec::new(), grants, term, epoch };
            self.inline_budget.on_backlog(io.now, sent);
        } else if let Body::Op(op) = &pending.body {
            self.inline_budget.on_committed(avoidable_bytes(op));
        }
        let mut is_outdated = false;
        let mut is_current = match &pending.body {
            // Do not cache a commit's attributes while the journal entry that it depends on is
            // unacknowledged. `overlay_unflushed` would apply that entry's older timestamps to
            // them.
            Body::Op(Op::Commit(commits)) => {
                commits.iter().all(|commit| self.journal.is_applied(commit.after_step))
            }
            _ => true,
        };
        if let Response::Renewed { term, epoch, .. }
        | Response::QueryReply { term, epoch, .. }
        | Response::OpReply { term, epoch, .. } = &response
        {
            is_outdated = *term < self.session.term;
            is_current &= !is_outdated && self.router.is_current(pending.route);
            self.session.term = self.session.term.max(*term);
            if let Response::Renewed { time, .. } = &response
                && is_current
            {
                self.cluster_time = Some((io.now, *time));
            }
            self.note_epoch(io, *epoch);
        }
        if is_for_leader && is_outdated {
            self.router.on_failure(&peer, io.map.as_ref());
        } else if is_for_leader {
            self.router.on_leader(io.now, &peer);
            self.is_leader_responsive = true;
            io.patience.on_leader_reply(io.now);
        }
        if let Response::QueryReply { grants, .. } = &mut response {
            self.journal.withhold_grants(grants);
        }
        if self.resume_after_cancel(io, id, &response) || is_outdated && self.resend_open(io, id) {
            return None;
        }
        let completed = self.complete(io, id, Ok(response))?;
        if is_for_leader {
            io.round_trip = io.now.since(sent);
        }
        Some(Completed { sent, is_current, access_updates, relinked, ..completed })
    }

    /// Resends an open that a deposed leader replied to. Returns false for other requests.
    ///
    /// The session may already have sent the new leader its list of open files, without this one.
    /// Unless the open is repeated, that leader would free the file when it is unlinked.
    fn resend_open(&mut self, io: &mut Io, id: RequestId) -> bool {
        let Some(pending) = self.pending.get_mut(&id).filter(|pending| pending.opens_file()) else {
            return false;
        };
        pending.attempts += 1;
        pending.uncertain |= pending.number.is_some();
        self.send(io, id);
        true
    }

    /// Handles a failed attempt, and retries unless the failure is permanent.
    pub(crate) fn on_failure(
        &mut self,
        io: &mut Io,
        id: RequestId,
        failure: Failure,
    ) -> Result<Option<Completed>, Terminated> {
        let Some(pending) = self.pending.get_mut(&id) else { return Ok(None) };
        let Some((_, peer, sent)) = pending.sent.take() else { return Ok(None) };
        let status = router::disconnect_as_timeout(io.now.since(sent), failure.status);
        let for_leader = matches!(pending.target, Target::Leader);
        let writes_data = pending.writes_data();
        self.is_leader_responsive &= pending.purpose != RequestPurpose::RenewSession;
        // A disconnect after a timeout adds no information.
        if (pending.last_failure, status) != (Status::TimedOut, Status::Disconnected) {
            pending.last_failure = status;
        }
        pending.attempts += 1;
        let attempts = pending.attempts;
        let deadline = pending.deadline;
        match status {
            Status::NotLeader if for_leader => {
                pending.redirects += 1;
                let must_pause = pending.redirects.is_multiple_of(REDIRECTS_BEFORE_BACKOFF);
                if self.router.on_not_leader(&peer, failure.leader, io.map.as_ref()) && !must_pause
                {
                    self.send(io, id);
                    return Ok(None);
                }
            }
            Status::TimedOut | Status::Disconnected | Status::Unavailable => {
                pending.uncertain |= pending.number.is_some();
                self.router.on_no_reply(io.now, &peer, sent, status, io.map.as_ref());
                // Another node may work, so the second attempt follows without delay.
                if for_leader && pending.attempts == 1 && io.now < deadline {
                    self.send(io, id);
                    return Ok(None);
                }
            }
            // This client or another one has already requested the shutdown.
            Status::ShuttingDown if matches!(pending.body, Body::Plain(Request::Shutdown)) => {
                return Ok(self.complete(io, id, Ok(Response::Done)));
            }
            Status::WrongNode | Status::NotMember | Status::ShuttingDown | Status::WrongVersion => {
                self.router.on_failure(&peer, io.map.as_ref())
            }
            Status::WrongCluster if for_leader => {
                if self.router.on_foreign(&peer, io.map.as_ref()) {
                    return Err(Terminated(Status::WrongCluster, Event::WrongCluster));
                }
            }
            Status::Busy => {
                pending.busy += 1;
                if pending.may_fail_with_busy() {
                    return Ok(self.complete(io, id, Err(status)));
                }
                pending.is_canceling |= writes_data;
            }
            // The cluster is still freeing space. It has cached the refusal under this request
            // number, so the retry needs a new one. Data writes are retried by their caller.
            Status::FreeingSpace if !writes_data => {
                let until = match &pending.body {
                    Body::Op(op) if is_on_subtree(op) => deadline,
                    _ => io.space_deadline(deadline),
                };
                // Stop if another attempt might not finish before the deadline, so that the caller
                // gets `NoSpace` instead of a timeout.
                if io.now + io.config.timing.attempt >= until {
                    return Ok(self.complete(io, id, Err(Status::NoSpace)));
                }
                if let Some(number) = pending.take_number() {
                    self.retire_number(io, number);
                }
            }
            // The batch was lost or refused. This refusal is cached too.
            Status::TooEarly if pending.follows_batch && pending.after_commit.is_none() => {
                pending.follows_batch = false;
                if let Some(number) = pending.take_number() {
                    self.retire_number(io, number);
                }
            }
            // Retry, because the unresponsive delegation holder may recover before the deadline.
            Status::SilentWriter => {
                let is_lookup = matches!(
                    pending.body,
                    Body::Plain(Request::Query(Query::Lookup { .. } | Query::LookupFile { .. }))
                );
                if is_lookup && io.environment.rechecks_lookups {
                    pending.inspection = Some(Freshness::Entry);
                }
            }
            Status::SessionGone if pending.needs_session() => {
                if matches!(pending.body, Body::Plain(Request::EndSession)) {
                    return Ok(self.complete(io, id, Ok(Response::Done)));
                }
                return Err(Terminated(Status::SessionGone, Event::SessionLost));
            }
            _ => return Ok(self.complete(io, id, Err(status))),
        }
        // Check this after any failure. Foreign addresses are not tried again, and the driver may
        // learn of the saves only later.
        if for_leader && io.environment.cluster_has_saves && self.has_foreign_majority(io) {
            return Err(Terminated(Status::WrongCluster, Event::WrongCluster));
        }
        let at = io.now + io.backoff(attempts);
        io.arm(at.min(deadline), Timer::Request(id));
        Ok(None)
    }

    fn send(&mut self, io: &mut Io, id: RequestId) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        let overdue = match pending.purpose {
            RequestPurpose::RenewSession => io.now + io.config.timing.attempt * 5 / 4,
            _ => Time::NEVER,
        };
        io.arm(pending.deadline.min(overdue), Timer::Request(id));
        if pending.sent.is_some() {
            return; // An attempt is still in flight.
        }
        let is_held = self.may_be_evicted && matches!(pending.body, Body::Op(_));
        if is_held || pending.needs_session() && !io.is_ready() {
            return; // `on_session` sends it once the session is open.
        }
        if let Some(step) = pending.blocking_entry(&self.journal) {
            self.journal.flush_now(io.now);
            self.behind_journal.insert((step, id));
            return;
        }
        let peer = match &pending.target {
            Target::Node(peer) => Some(peer.clone()),
            Target::Leader => {
                self.router.set_time(io.now);
                self.router.target(io.map.as_ref())
            }
        };
        let Some(peer) = peer else {
            let at = io.now + io.config.timing.backoff_max;
            return io.arm(at.min(pending.deadline), Timer::Request(id));
        };
        if matches!(pending.target, Target::Leader) {
            pending.route = self.router.route_to(&peer);
        }
        let request = match &pending.body {
            // Each attempt must report the current state, not that of the first attempt.
            Body::Plain(Request::Renew { .. } | Request::RenewAfter(_)) => {
                self.session.renewal(self.committing_recalls.clone())
            }
            Body::Plain(Request::Query(query)) => {
                let is_read = !matches!(query, Query::SaveNow(_) | Query::LeaveLockQueue { .. });
                match pending.inspection.filter(|_| is_read) {
                    Some(freshness) => Request::Inspect { query: query.clone(), freshness },
                    None => Request::Query(query.clone()),
                }
            }
            Body::Plain(request) => request.clone(),
            Body::Op(op) => {
                if pending.number.is_none() {
                    pending.number = self.session.allocate_number();
                }
                let Some(number) = pending.number else {
                    if !self.window_queue.contains(&id) {
                        self.window_queue.push_back(id);
                    }
                    return self.cancel_stragglers(io);
                };
                let answered_below = self.session.answered_below();
                let oldest_open_upload = self.session.oldest_open_upload();
                if pending.refused_below.0 == 0 {
                    pending.refused_below = answered_below;
                }
                let op = match pending.is_canceling {
                    true => Op::nothing(),
                    false => pending.with_dependency(io, &self.journal, op.clone()),
                };
                Request::Namespace { number, answered_below, oldest_open_upload, op }
            }
        };
        let timeout = io.config.timing.attempt.min(pending.deadline.since(io.now));
        let ticket = io.send(&peer, request, Bytes::new(), timeout, Waiter::Request(id));
        pending.sent = Some((ticket, peer, io.now));
    }

    fn complete(
        &mut self,
        io: &mut Io,
        id: RequestId,
        result: Result<Response, Status>,
    ) -> Option<Completed> {
        let pending = self.pending.remove(&id)?;
        io.disarm(Timer::Request(id));
        if let Some((ticket, ..)) = &pending.sent {
            io.cancel(*ticket);
        }
        if let Some(step) = pending.after_entry {
            self.behind_journal.remove(&(step, id));
        }
        let is_uncertain = pending.is_uncertain(&result);
        // Retiring a number has no effect while a lower one is in use. A killed program's write
        // could then be applied after its locks were released.
        let may_run_late =
            |number| io.now < pending.deadline && self.session.answered_below() < number;
        match pending.number {
            Some(number)
                if is_uncertain && (pending.may_leave_file_open() || may_run_late(number)) =>
            {
                self.cancel_abandoned(io, number)
            }
            Some(number) => self.retire_number(io, number),
            None => {}
        }
        Some(Completed {
            is_uncertain,
            purpose: pending.purpose,
            body: pending.body,
            result,
            sent: io.now,
            is_current: true,
            is_first_attempt: pending.attempts == 0,
            write_set: pending.write_set,
            number: pending.number.map(|number| (number, pending.refused_below)),
            access_updates: None,
            relinked: None,
        })
    }

    /// Completes pending shutdown requests when the cluster announces that it is stopping.
    pub(crate) fn on_stop(&mut self, io: &mut Io) -> Vec<Completed> {
        let ids =
            self.pending.iter().filter(|(_, pending)| pending.is_shutdown()).map(|(id, _)| *id);
        let ids: Vec<RequestId> = ids.collect();
        ids.into_iter().filter_map(|id| self.complete(io, id, Ok(Response::Done))).collect()
    }

    /// Drops all requests when the client terminates.
    pub(crate) fn end(&mut self, io: &mut Io) {
        for id in std::mem::take(&mut self.pending).into_keys() {
            io.disarm(Timer::Request(id));
        }
        self.window_queue.clear();
        self.behind_journal.clear();
    }

    // --- session

    /// Requests the cluster map from the seed nodes, skipping those with a probe in flight.
    pub(crate) fn probe(&mut self, io: &mut Io) {
        if io.phase != Phase::Discovering {
            return;
        }
        let mut nodes = self.router.next_probes();
        nodes.retain(|address| !io.is_probing(address));
        for address in nodes {
            let peer = Peer { address: address.clone(), node: None };
            let request = Request::Map { known: Epoch(0) };
            let timeout = io.config.timing.attempt;
            io.send(&peer, request, Bytes::new(), timeout, Waiter::Probe(address));
        }
        let at = io.now + io.backoff(PROBE_BACKOFF_ATTEMPTS);
        io.arm(at, Timer::Probe);
    }

    /// Handles a failed probe. Once all seed nodes have failed, returns the reason if any of them
    /// refused this client's secret or protocol version.
    pub(crate) fn on_probe_failed(&mut self, address: Address, status: Status) -> Option<Status> {
        self.probes_failed.insert(address);
        if status.is_about_secret() || status == Status::WrongVersion {
            self.refusal = Some(status);
        }
        if !self.router.configured().all(|address| self.probes_failed.contains(address)) {
            return None;
        }
        self.probes_failed.clear();
        self.refusal.take()
    }

    /// Handles a probe reply from the wrong cluster. Returns whether all seed addresses belong to
    /// other clusters.
    pub(crate) fn on_foreign_probe(&mut self, address: Address) -> bool {
        self.router.on_foreign(&Peer { address, node: None }, None)
    }

    /// Whether another cluster has responded at the addresses of most voters.
    pub(crate) fn has_foreign_majority(&self, io: &Io) -> bool {
        io.map.as_ref().is_some_and(|map| self.router.has_foreign_majority(map))
    }

    pub(crate) fn open_session(&mut self, io: &mut Io) {
        if io.phase == Phase::Opening {
            let request = match io.environment.kind {
                SessionKind::System => Request::OpenSession { is_caching: io.config.caches },
                kind => Request::OpenLibrarySession(kind == SessionKind::Reconnecting),
            };
            self.send_request(io, request, Target::Leader, RequestPurpose::OpenSession);
        }
    }

    pub(crate) fn open_early_session(&mut self, io: &mut Io) {
        let request = Request::OpenEarlySession;
        self.send_request(io, request, Target::Leader, RequestPurpose::OpenSession);
    }

    /// Sends the requests that were waiting for the session to open.
    pub(crate) fn on_session(&mut self, io: &mut Io) {
        for id in self.pending.keys().copied().collect::<Vec<_>>() {
            self.send(io, id);
        }
        self.open_standby_links_later(io);
    }

    pub(crate) fn renew_session(&mut self, io: &mut Io) {
        if io.is_ready() {
            let renewal = self.session.renewal(self.committing_recalls.clone());
            self.send_request(io, renewal, Target::Leader, RequestPurpose::RenewSession);
        }
    }

    /// Sends this client's description once per term, because the log has only a part of it.
    pub(crate) fn describe(&mut self, io: &mut Io) {
        if self.described < self.session.term
            && let Some(description) = &io.environment.description
        {
            self.described = self.session.term;
            let mut description = Box::new(description.sanitized());
            description.risk_report = io.environment.risk_report;
            let request = Request::Describe(description);
            self.send_request(io, request, Target::Leader, RequestPurpose::Describe);
        }
    }

    /// Lets the next renewal repeat a description that did not reach the leader.
    pub(crate) fn on_described(&mut self, result: Result<Response, Status>) {
        if result.is_err() {
            self.describe_again();
        }
    }

    pub(crate) fn describe_again(&mut self) {
        self.described = Term(0);
    }

    /// Sends `Resume` or `EndSession` in place of the next renewal. It bypasses the journal, which
    /// may be blocked by a revoked delegation.
    pub(crate) fn end_suspension(&mut self, io: &mut Io, request: Request) {
        let purpose = RequestPurpose::RenewSession;
        let pending = Pending::new(Body::Plain(request), Target::Leader, purpose, io.op_deadline());
        self.start(io, pending, None);
    }

    // --- cluster map

    /// Records that a node knows a map of this epoch.
    pub(crate) fn note_epoch(&mut self, io: &mut Io, epoch: Epoch) {
        self.latest_epoch = self.latest_epoch.max(epoch);
        io.needs_map_refresh |= io.map.as_ref().is_some_and(|map| map.epoch < self.latest_epoch);
    }

    pub(crate) fn has_latest_map(&self, io: &Io) -> bool {
        io.map.as_ref().is_some_and(|map| map.epoch >= self.latest_epoch)
    }

    /// Suspends the call until the cluster map has been refreshed.
    pub(crate) fn await_cluster_map(&mut self, io: &mut Io, call: CallId) {
        self.awaiting_map.push(call);
        io.needs_map_refresh = true;
    }

    pub(crate) fn request_map(&mut self, io: &mut Io) {
        if self.is_map_requested || io.is_terminated() {
            return;
        }
        self.is_map_requested = true;
        io.disarm(Timer::Map);
        let known = io.map.as_ref().map_or(Epoch(0), |map| map.epoch);
        self.send_request(io, Request::Map { known }, Target::Leader, RequestPurpose::Map);
    }

    /// Handles the end of a cluster map refresh. Returns the calls that were waiting for it.
    pub(crate) fn on_map_request_finished(&mut self, io: &mut Io) -> Vec<CallId> {
        self.is_map_requested = false;
        // Ask again later if the map is still outdated. The node that answered may lag behind the
        // node that mentioned the newest epoch.
        if io.map.as_ref().is_some_and(|map| map.epoch < self.latest_epoch) {
            let at = io.now + io.config.timing.backoff_max;
            io.arm(at, Timer::Map);
        }
        std::mem::take(&mut self.awaiting_map)
    }

    /// Installs the map if it belongs to this cluster and is newer. Returns whether it was
    /// installed.
    pub(crate) fn install_map(&mut self, io: &mut Io, map: ClusterMap) -> bool {
        if !map.is_well_formed() {
            return false;
        }
        if let Some(old_map) = &io.map {
            if old_map.cluster != map.cluster || old_map.epoch >= map.epoch {
                return false;
            }
            // Close the connections to dead nodes, so that requests to them fail over immediately.
            let has_live_member_at = |address: &Address| {
                map.members
                    .iter()
                    .any(|member| member.address == *address && map.is_live(member.id))
            };
            let dead_members = old_map.members.iter().filter(|member| !map.is_live(member.id));
            for address in
                dead_members.map(|member| &member.address).filter(|at| !has_live_member_at(at))
            {
                io.links.forget(address);
            }
        }
        self.router.on_map(&map);
        self.latest_epoch = self.latest_epoch.max(map.epoch);
        io.map = Some(map);
        self.set_reconnecting(io);
        true
    }
}

impl Pending {
    fn new(body: Body, target: Target, purpose: RequestPurpose, deadline: Time) -> Self {
        Pending {
            body,
            target,
            purpose,
            deadline,
            after_entry: None,
            follows_batch: false,
            after_commit: None,
            number: None,
            is_canceling: false,
            refused_below: RequestNumber(0),
            write_set: None,
            sent: None,
            attempts: 0,
            redirects: 0,
            inspection: None,
            busy: 0,
            uncertain: false,
            route: 0,
            last_failure: Status::Unavailable,
        }
    }

    /// Whether an operation with this result may have been executed, or may still be.
    fn is_uncertain(&self, result: &Result<Response, Status>) -> bool {
        match result {
            Ok(_) => false,
            Err(Status::TimedOut) => true,
            Err(Status::Unavailable | Status::Busy | Status::Disconnected) => self.uncertain,
            Err(_) => false,
        }
    }

    /// Whether the operation writes or allocates file data, in which case the caller handles
    /// refusals. `Op::Commit` is excluded, because it reports refusals inside its reply.
    fn writes_data(&self) -> bool {
        matches!(
            self.body,
            Body::Op(
                Op::Write { .. }
                    | Op::WriteIf(_)
                    | Op::Compact { .. }
                    | Op::Allocate { .. }
                    | Op::Copy { .. }
            )
        )
    }

    fn is_shutdown(&self) -> bool {
        matches!(self.body, Body::Plain(Request::Shutdown | Request::ShutdownUnsaved))
    }

    /// Whether `Busy` may be returned to the caller. The caller then compacts the affected slot (a
    /// 1 MiB section of the file) and retries under a new request number.
    ///
    /// `Busy` means either that the slot has too many extents or that the leader is overloaded. An
    /// overloaded leader replies `Busy` even to a retransmission of an operation that it has
    /// already executed. If that operation is an append, a retry under a new number would append
    /// twice. The client therefore first settles an unknown outcome; see [`cancel`]. Only a
    /// compaction is safe to run twice, because the second run finds that the slot has changed.
    fn may_fail_with_busy(&self) -> bool {
        let may_run_twice = matches!(self.body, Body::Op(Op::Compact { .. }));
        self.writes_data() && (!self.uncertain || may_run_twice && self.busy >= BUSY_REPLIES_MAX)
    }

    fn opens_file(&self) -> bool {
        matches!(
            self.body,
            Body::Op(Op::Create { keep_open: true, .. } | Op::StageFile(_) | Op::StageTree)
                | Body::Plain(Request::Query(Query::Open { .. }))
        )
    }

    /// Whether only the leader answers this request.
    fn needs_leader(&self) -> bool {
        !matches!(self.body, Body::Plain(Request::Map { .. } | Request::Status))
    }

    /// Whether the session must be open before this request is sent.
    fn needs_session(&self) -> bool {
        !matches!(
            self.body,
            Body::Plain(
                Request::Map { .. }
                    | Request::Status
                    | Request::OpenSession { .. }
                    | Request::OpenEarlySession
                    | Request::OpenLibrarySession(_)
                    | Request::Shutdown
                    | Request::ShutdownUnsaved
                    | Request::Recover { .. }
                    | Request::Rejoin { .. }
            )
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use dfs_proto::wire::batch::{Change, JournalEntry};

    #[test]
    fn timed_out_request_stops_waiting_for_journal() {
        let mut io = Io::new(Config::new(Vec::new(), SessionId(1)), Time(1 << 40), 1);
        io.phase = Phase::Ready;
        let mut requests = Requests::new(SessionId(1), Vec::new());
        let change = Change::ReturnWrite { ino: InodeId(7) };
        let step = JournalEntry { at: Timestamp::default(), change };
        requests.journal.push(io.now, step, &[], None);
        requests.send_request(
            &mut io,
            Request::EndSession,
            Target::Leader,
            RequestPurpose::Ignored,
        );
        assert_eq!(requests.behind_journal.len(), 1);
        io.now = io.now + limits::OP_TIMEOUT;
        let Some(Timer::Request(id)) = io.take_due() else {
            panic!("expected the request's timer to be due")
        };
        assert!(requests.on_timer(&mut io, id).is_some());
        assert!(requests.behind_journal.is_empty(), "a timed-out request must leave the queue");
    }
}
