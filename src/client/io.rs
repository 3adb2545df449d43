//! State shared by all components of the client: links to nodes, timers, the random generator, the
//! cluster map and the output queue.
//!
//! This is the bottom layer, and it never calls upward. Each request carries a [`Waiter`] and each
//! timer a [`Timer`] tag, by which [`crate::Core`] dispatches the event.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::id_map::IdMap;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::link::ProcessKind;
use dfs_proto::peers::channel::Channel;
use dfs_proto::peers::{Peer, Peers, Ticket};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, NodeId};
use dfs_proto::wire::message::Request;
use dfs_proto::wire::namespace::Op;

use crate::config::Config;
use crate::environment::{Durability, Environment};
use crate::ids::{CallId, RequestId, TransferId};
use crate::interface::{Counters, Output};
use crate::jobs::Jobs;
use crate::shortage::Shortage;
use crate::timeouts::Timeouts;
use crate::wait_state::WaitState;

/// The state of the client's connection to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Looking for a node that knows the cluster.
    Discovering,
    /// Opening the session.
    Opening,
    /// The session is open.
    Ready,
    /// The client has terminated with this status.
    Terminated(Status),
}

/// The component that receives the reply to a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// Cluster discovery, which probed this address.
    Probe(Address),
    /// A control request.
    Request(RequestId),
    /// A read of a chunk.
    Fetch(TransferId),
    /// An upload of a chunk.
    Upload(TransferId),
    /// The reply is ignored. Used for notifications and standby keepalives.
    Ignored,
}

/// Identifies a timer by the work that it triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Timer {
    Probe,
    OpenSession,
    RenewSession,
    Standby,
    Map,
    Request(RequestId),
    Fetch(TransferId),
    Upload(TransferId),
    Outliers,
    Call(CallId),
    Lock(CallId),
    Compaction,
    Writeback,
    /// A commit has waited long enough for more chunks.
    HeldCommits,
    /// A stream stops waiting for uploads to fill its commit.
    Streams,
    Journal,
}

impl Timer {
    /// Numbers the timers that the client recomputes after every input.
    fn recomputed_index(self) -> Option<usize> {
        match self {
            Timer::Compaction => Some(0),
            Timer::Writeback => Some(1),
            Timer::HeldCommits => Some(2),
            Timer::Journal => Some(3),
            _ => None,
        }
    }
}

pub(crate) struct Io {
    /// The time of the input being processed.
    pub(crate) now: Time,
    pub(crate) config: Config,
    pub(crate) timeouts: Timeouts,
    pub(crate) environment: Environment,
    pub(crate) phase: Phase,
    /// Requests to nodes, and the links that carry them.
    pub(crate) links: Peers,
    /// The newest cluster map that this client has received.
    pub(crate) map: Option<ClusterMap>,
    /// Whether to request the cluster map, because there may be a newer one.
    pub(crate) needs_map_refresh: bool,
    /// How long the leader's last reply took.
    pub(crate) round_trip: Duration,
    pub(crate) random: Random,
    pub(crate) counters: Counters,
    pub(crate) jobs: Jobs,
    pub(crate) patience: WaitState,
    pub(crate) shortage: Shortage,
    waiters: IdMap<Ticket, Waiter>,
    timers: IdMap<Timer, Time>,
    /// A copy of some `timers`, by [`Timer::recomputed_index`].
    recomputed: [Option<Time>; 4],
    timers_by_time: BTreeSet<(Time, Timer)>,
    next_id: u64,
    outputs: VecDeque<Output>,
}

impl Io {
    pub(crate) fn new(config: Config, now: Time, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut links = Peers::new(ProcessKind::Client, config.session.0, random.fork());
        links.set_token(config.token);
        Io {
            now,
            timeouts: Timeouts::new(config.op_timeout),
            config,
            environment: Environment::default(),
            phase: Phase::Discovering,
            links,
            map: None,
            needs_map_refresh: false,
            round_trip: Duration::ZERO,
            random,
            counters: Counters::default(),
            jobs: Jobs::default(),
            patience: WaitState::default(),
            shortage: Shortage::default(),
            waiters: IdMap::default(),
            timers: IdMap::default(),
            recomputed: [None; 4],
            timers_by_time: BTreeSet::new(),
            next_id: 1,
            outputs: VecDeque::new(),
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    pub(crate) fn is_terminated(&self) -> bool {
        matches!(self.phase, Phase::Terminated(_))
    }

    /// Whether close, rename and link wait for replication. See [`Durability::Safe`].
    pub(crate) fn is_safe(&self) -> bool {
        self.environment.durability != Durability::Buffered
    }

    /// Whether the operation returns only once it is replicated, with all earlier journal entries.
    pub(crate) fn publishes(&self, op: &Op) -> bool {
        self.is_safe() && matches!(op, Op::Rename { .. } | Op::Link { .. })
    }

    /// Whether a test has injected this bug.
    pub(crate) fn has_injected_bug(&self, bug: InjectedBug) -> bool {
        self.config.injected_bug == Some(bug)
    }

    /// Returns the deadline of a call that begins or makes progress now.
    pub(crate) fn op_deadline(&self) -> Time {
        self.now + self.timeouts.call
    }

    /// Allocates an identifier. All identifier types share one counter.
    pub(crate) fn next_id<Id: From<u64>>(&mut self) -> Id {
        self.next_id += 1;
        Id::from(self.next_id - 1)
    }

    /// Returns the delay before attempt `attempt`, doubled each time and jittered.
    pub(crate) fn backoff(&mut self, attempt: u32) -> Duration {
        let timing = &self.config.timing;
        let full = timing.backoff_min.saturating_mul(1 << attempt.min(10)).min(timing.backoff_max);
        full / 2 + Duration::from_nanos(self.random.below(full.as_nanos() as u64 / 2 + 1))
    }

    // --- timers

    /// Sets or reschedules a timer.
    pub(crate) fn arm(&mut self, at: Time, timer: Timer) {
        self.reschedule(Some(at), timer);
    }

    /// Arms or disarms a timer. Takes no lookup if a recomputed timer is unchanged.
    #[inline]
    pub(crate) fn set_timer(&mut self, at: Option<Time>, timer: Timer) {
        if timer.recomputed_index().is_none_or(|index| self.recomputed[index] != at) {
            self.reschedule(at, timer);
        }
    }

    fn reschedule(&mut self, at: Option<Time>, timer: Timer) {
        if let Some(index) = timer.recomputed_index() {
            self.recomputed[index] = at;
        }
        let before = match at {
            Some(at) => self.timers.insert(timer, at),
            None => self.timers.remove(&timer),
        };
        if before != at {
            if let Some(before) = before {
                self.timers_by_time.remove(&(before, timer));
            }
            self.timers_by_time.extend(at.map(|at| (at, timer)));
        }
    }

    /// Sets a timer unless it is already set.
    pub(crate) fn arm_once(&mut self, at: Time, timer: Timer) {
        if !self.timers.contains_key(&timer) {
            self.arm(at, timer);
        }
    }

    /// Brings a timer forward to `at` if it is set for later.
    pub(crate) fn advance_timer(&mut self, at: Time, timer: Timer) {
        if self.timers.get(&timer).is_some_and(|set| *set > at) {
            self.arm(at, timer);
        }
    }

    pub(crate) fn disarm(&mut self, timer: Timer) {
        self.reschedule(None, timer);
    }

    /// Extends link and lock timeouts after a process pause. Other timers may safely fire early,
    /// because their handlers recheck their own deadlines.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.links.on_pause(pause);
        self.patience.on_pause(pause);
        let locks = self.timers.select(|timer, _| matches!(timer, Timer::Lock(_)));
        for (timer, at) in locks.map(|(timer, at)| (*timer, *at)).collect::<Vec<_>>() {
            self.arm(at + pause, timer);
        }
    }

    /// Removes and returns the next timer that is due.
    pub(crate) fn take_due(&mut self) -> Option<Timer> {
        let &(_, timer) = self.timers_by_time.first().filter(|(at, _)| *at <= self.now)?;
        self.disarm(timer);
        Some(timer)
    }

    pub(crate) fn next_deadline(&self) -> Time {
        let next_timer = self.timers_by_time.first().map_or(Time::NEVER, |&(at, _)| at);
        next_timer.min(self.links.next_deadline())
    }

    // --- messages

    /// Returns the node as a peer, if it is alive according to the map.
    pub(crate) fn peer(&self, node: NodeId) -> Option<Peer> {
        let map = self.map.as_ref()?;
        let member = map.member(node)?;
        map.is_live(node).then(|| Peer { address: member.address.clone(), node: Some(node) })
    }

    /// Whether the member's process is known to have exited; see [`Peers::has_exited`].
    pub(crate) fn has_exited(&mut self, node: NodeId) -> bool {
        let Some(member) = self.map.as_ref().and_then(|map| map.member(node)) else { return false };
        self.links.has_exited(self.now, &Peer { address: member.address.clone(), node: Some(node) })
    }

    /// Whether the node belongs to this client's cluster. True for every node while the client
    /// would still accept any cluster.
    pub(crate) fn is_cluster_member(&self, node: NodeId) -> bool {
        match &self.map {
            Some(map) => map.member(node).is_some(),
            None => self.config.cluster.0 == 0,
        }
    }

    pub(crate) fn send(
        &mut self,
        to: &Peer,
        request: Request,
        payload: Bytes,
        timeout: Duration,
        waiter: Waiter,
    ) -> Ticket {
        self.send_on(Channel::Main, to, request, payload, timeout, waiter)
    }

    pub(crate) fn send_on(
        &mut self,
        channel: Channel,
        to: &Peer,
        request: Request,
        payload: Bytes,
        timeout: Duration,
        waiter: Waiter,
    ) -> Ticket {
        match request {
            Request::Renew { .. } | Request::RenewAfter(_) => self.counters.renewals += 1,
            Request::Identify if waiter == Waiter::Ignored => {} // Keepalives are not counted.
            // No call causes this.
            Request::Describe(_) => {}
            Request::Put { .. }
            | Request::PutExisting { .. }
            | Request::PutCompressed(_)
            | Request::PutGranted(_)
            | Request::Get { .. }
            | Request::Suspect { .. } => {
                self.counters.bulk_requests += 1;
                self.counters.bulk_bytes_sent += payload.len() as u64;
            }
            _ => self.counters.control_requests += 1,
        }
        let ticket = self.links.request_on(channel, self.now, to, request, payload, timeout);
        self.waiters.insert(ticket, waiter);
        ticket
    }

    /// Extends a request's timeout if its node has replied to other requests in the meantime. Does
    /// so for each ticket, and returns the latest new deadline, or time 0 if no timeout was
    /// extended.
    ///
    /// A node serves a client's requests in order. With a deep queue and a slow network, the last
    /// reply can exceed the timeout even though the node is healthy.
    pub(crate) fn extend_timeouts<'a>(
        &mut self,
        tickets: impl Iterator<Item = &'a Ticket>,
    ) -> Time {
        let timeout = self.timeouts.call;
        let deadlines = tickets.filter_map(|ticket| self.links.postpone(*ticket, timeout));
        deadlines.max().unwrap_or(Time(0))
    }

    /// Abandons a request whose reply is no longer needed.
    pub(crate) fn cancel(&mut self, ticket: Ticket) {
        self.links.cancel(ticket);
        self.waiters.remove(&ticket);
    }

    pub(crate) fn cancel_all(&mut self) {
        for ticket in std::mem::take(&mut self.waiters).keys() {
            self.links.cancel(*ticket);
        }
    }

    /// Removes and returns the waiter of a completed or failed request.
    pub(crate) fn take_waiter(&mut self, ticket: Ticket) -> Waiter {
        self.waiters.remove(&ticket).unwrap_or(Waiter::Ignored)
    }

    /// Whether a probe of this address is in flight.
    pub(crate) fn is_probing(&self, address: &Address) -> bool {
        self.waiters.values().any(|waiter| matches!(waiter, Waiter::Probe(at) if at == address))
    }

    // --- outputs

    pub(crate) fn output(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Whether any result, invalidation or event has yet to be polled.
    pub(crate) fn has_outputs(&self) -> bool {
        !self.outputs.is_empty()
    }

    #[inline]
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        if let Some(action) = self.links.poll_action() {
            return Some(Output::Link(action));
        }
        self.outputs.pop_front()
    }

    pub(crate) fn check_invariants(&self) {
        self.links.check_invariants();
        assert_eq!(self.timers_by_time.len(), self.timers.len());
        let recomputed = [Timer::Compaction, Timer::Writeback, Timer::HeldCommits, Timer::Journal];
        assert_eq!(recomputed.map(|timer| self.timers.get(&timer).copied()), self.recomputed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Io {
        /// Requests in flight, oldest first.
        pub(crate) fn unanswered(&self) -> Vec<(Ticket, Waiter)> {
            self.waiters.iter().map(|(ticket, waiter)| (*ticket, waiter.clone())).collect()
        }
    }
}
