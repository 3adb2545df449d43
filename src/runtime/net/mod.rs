//! The single-threaded network driver, built on mio: dials, accepts and transfers frames.
//!
//! [`Net`] owns the connections, and the node's or client's state machine sees each one only as a
//! *link*, identified by a [`LinkId`]. Outgoing frames are queued and written at the end of each
//! event loop iteration, with as few system calls as possible. A peer that sends invalid data is
//! disconnected before it can consume many resources.
//!
//! Every queue is bounded so that no peer can starve the others. Without these limits, eight
//! clients that never read their replies can slow all others to one call per second and make a
//! 256 MiB node use 642 MiB.
//!
//! - A node reads at most 64 KiB per iteration from a client's control connection, and stops while
//!   1 MiB of replies is queued for that client. This backpressure also slows a client with very
//!   many parallel calls. From half of that on, large replies to queries become `Busy`.
//! - A peer that stops reading is disconnected after a timeout, which drops to one second when all
//!   clients' send queues together exceed 256 MiB.
//! - At the connection limit, the longest-idle connections are closed.

pub mod connect;
mod connection;
mod counters;
mod encryption;
pub mod fork;
pub mod inherited;
pub mod liveness;
pub mod name_service;
mod parked;
pub(crate) mod peer_user;
pub mod private_socket;
mod rate_limit;
mod receive;
mod refusal_log;
pub mod resolver;
mod secret_watch;
mod send;
mod socket_diag;
pub(crate) mod stream;
mod transfer;
pub mod unreachable;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::countdown::STALL_MIN;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{Frame, Hello, LinkAction, LinkEvent, LinkId, ProcessKind};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, NodeId};
use dfs_proto::wire::message::Body;
use mio::{Events, Poll, Registry, Token, Waker};

use crate::net::connection::{Connection, Fault, Phase, Rejection};
use crate::net::counters::Counters;
use crate::net::liveness::Verdict;
use crate::net::parked::Parked;
use crate::net::rate_limit::TokenBucket;
use crate::net::refusal_log::RefusalLog;
use crate::net::resolver::{Resolver, Resolving};
use crate::net::secret_watch::SecretWatch;
use crate::net::stream::{Listener, Stream};
use crate::secret::{Secret, SecretFile};

pub use crate::net::receive::{RawFrame, Receiver};

/// Maximum number of accepts per event loop iteration. This gives each connection a few iterations
/// to finish its handshake before newer ones can evict it.
const ACCEPTS_PER_POLL_MAX: usize = limits::UNAUTHENTICATED_MAX / 4;
/// Maximum number of connections of one thread, in any state.
const CONNECTIONS_MAX: usize = 8192;

const WAKER: Token = Token(0);
/// Connections use higher tokens, which are never reused.
const LISTENER: Token = Token(1);
/// Size of the buffer that all connections share for reading.
const SCRATCH_BYTES: usize = 256 << 10;
/// Maximum number of readiness events per poll.
const EVENTS_MAX: usize = 1024;
/// Backoff after accept(2) fails, typically for lack of descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Maximum number of addresses whose last connect error is remembered.
const DIAL_ERRORS_MAX: usize = 2 * limits::NODES_MAX;
/// All clients' send queues together may use 1/8 of the node's memory, within fixed bounds.
/// Partially received client frames have a separate budget of the same size.
const CLIENT_QUEUES_SHARE: u64 = 8;

/// The side that is left waiting for a response if a message cannot be sent.
enum Waiter {
    StateMachine,
    Peer,
    Nobody,
}

impl Waiter {
    fn of(body: &Body) -> Waiter {
        match body {
            Body::Request(_) => Waiter::StateMachine,
            Body::Response(_) => Waiter::Peer,
            Body::Notice(_) => Waiter::Nobody,
        }
    }
}

/// The blocking part of an event loop iteration, which needs no access to the [`Net`].
#[derive(Debug)]
pub struct Wait {
    poll: Poll,
    events: Events,
    timeout: Option<Duration>,
    was_interrupted: bool,
}

impl Wait {
    /// Blocks until a socket is ready, the waker is triggered or the timeout expires.
    pub fn block(&mut self) -> io::Result<()> {
        let result = self.poll.poll(&mut self.events, self.timeout);
        self.was_interrupted =
            result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted);
        if self.was_interrupted { Ok(()) } else { result }
    }
}

/// All sockets of one thread.
#[derive(Debug)]
pub struct Net {
    /// `None` between [`Net::begin_poll`] and [`Net::end_poll`].
    wait: Option<Wait>,
    /// The timeout of the wait in progress, or zero.
    planned_wait: Duration,
    registry: Registry,
    waker: Arc<Waker>,
    listener: Option<Listener>,
    /// When to call accept next. `NEVER` while the backlog is empty. After an accept error, this is
    /// the end of the backoff.
    accept_at: Time,
    connections: BTreeMap<Token, Connection>,
    parked: Parked,
    /// Links that the state machine may use. Excludes closing links.
    links: BTreeMap<LinkId, Token>,
    /// Accepted connections that have not finished their handshake; the oldest has the lowest
    /// token.
    unauthenticated: BTreeSet<Token>,
    /// Work queues: connections to read (`ready`), to write (`unsent`), and blocked by the rate
    /// limiter (`throttled`). They may contain tokens of closed connections.
    ready: VecDeque<Token>,
    unsent: VecDeque<Token>,
    throttled: VecDeque<Token>,
    /// Events not yet delivered to the state machine.
    reports: Vec<LinkEvent>,
    identity: Option<Hello>,
    resolver: Resolver,
    /// Links waiting for name resolution.
    resolving: Vec<Resolving>,
    /// See [`Net::dial_error`]. By address, at most `DIAL_ERRORS_MAX`.
    dial_errors: BTreeMap<String, String>,
    secret: Option<SecretWatch>,
    /// See [`connect::keep_private`].
    is_private: bool,
    rate: Option<TokenBucket>,
    counters: Counters,
    /// Total size of the clients' send queues.
    reply_bytes: usize,
    /// Total size of the clients' partially received frames.
    partial_bytes: usize,
    /// Limits for those two totals; see [`Net::set_memory`].
    reply_bytes_max: usize,
    partial_bytes_max: usize,
    refusals: RefusalLog,
    /// The earliest time at which a shortage of file descriptors is logged again.
    shortage_log_at: Time,
    /// See [`Net::take_outdated_node`].
    outdated_node: Option<(String, Level)>,
    scratch: Vec<u8>,
    last_token: Token,
    /// Counter for the [`LinkId`] of the next incoming link.
    next_incoming: u64,
    /// A lower bound on the earliest connection deadline.
    sweep_at: Time,
    /// The monotonic clock minus `stalled`. All deadlines of connections use it.
    now: Time,
    /// Total time that this process has been stalled.
    stalled: Duration,
}

impl Net {
    /// Creates a network without a listener or links.
    pub fn new() -> io::Result<Net> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let events = Events::with_capacity(EVENTS_MAX);
        Ok(Net {
            registry: poll.registry().try_clone()?,
            wait: Some(Wait { poll, events, timeout: None, was_interrupted: false }),
            planned_wait: Duration::ZERO,
            resolver: Resolver::new(waker.clone()),
            resolving: Vec::new(),
            dial_errors: BTreeMap::new(),
            waker,
            listener: None,
            accept_at: Time::NEVER,
            connections: BTreeMap::new(),
            parked: Parked::default(),
            links: BTreeMap::new(),
            unauthenticated: BTreeSet::new(),
            ready: VecDeque::new(),
            unsent: VecDeque::new(),
            throttled: VecDeque::new(),
            reports: Vec::new(),
            identity: None,
            secret: None,
            is_private: false,
            rate: None,
            counters: Counters::default(),
            reply_bytes: 0,
            partial_bytes: 0,
            reply_bytes_max: limits::UNREAD_ANSWERS_BYTES_MAX,
            partial_bytes_max: limits::UNFINISHED_FRAMES_BYTES_MAX,
            refusals: RefusalLog::default(),
            shortage_log_at: Time(0),
            outdated_node: None,
            scratch: vec![0; SCRATCH_BYTES],
            last_token: LISTENER,
            next_incoming: 1,
            sweep_at: Time::NEVER,
            now: crate::clock::now(),
            stalled: Duration::ZERO,
        })
    }

    /// Starts listening, replacing any earlier listener, and returns the bound address. Port 0
    /// selects a free port.
    pub fn listen(&mut self, address: &Address) -> io::Result<Address> {
        let (mut listener, actual) = Listener::bind(address)?;
        listener.raise_backlog()?;
        listener.register(&self.registry, LISTENER)?;
        self.listener = Some(listener);
        Ok(actual)
    }

    /// Sets the identity presented to future dialers. Until it is set, incoming handshakes fail.
    /// Its `lane` and `expect` fields are ignored, because the dialer chooses those. Established
    /// links are unaffected.
    pub fn set_identity(&mut self, identity: Hello) {
        self.identity = Some(identity);
    }

    /// Requires the secret and encrypts all future links. With `None`, only peers without a secret
    /// can connect.
    pub fn set_secret(&mut self, secret: Option<SecretFile>) {
        self.secret = secret.map(|file| SecretWatch::start(file, self.waker.clone()));
    }

    /// Uses the same secret as `other`, including future reloads.
    pub fn share_secret(&mut self, other: &Net) {
        self.secret = other.secret.as_ref().map(|watch| watch.subscribe(self.waker.clone()));
    }

    /// Shares resolved host names with `other`, so that both can reach them during a DNS outage.
    pub fn share_known_hosts(&mut self, other: &Net) {
        self.resolver.share_known_hosts(&other.resolver);
    }

    /// The most recently loaded secret.
    pub fn secret(&self) -> Option<&Secret> {
        self.secret.as_ref().map(|watch| &**watch.secret())
    }

    /// Limits the traffic of `Lane::Bulk` (chunks), both directions together, to this number of
    /// bytes per second.
    pub fn set_rate(&mut self, bytes_per_second: Option<u64>) {
        self.rate = bytes_per_second.map(|rate| TokenBucket::new(rate, self.now));
    }

    /// Scales down the client buffer limits for a process with little memory.
    pub fn set_memory(&mut self, bytes: u64) {
        let share = usize::try_from(bytes / CLIENT_QUEUES_SHARE);
        let share = share.unwrap_or(usize::MAX).max(limits::CLIENT_QUEUES_BYTES_MIN);
        self.reply_bytes_max = limits::UNREAD_ANSWERS_BYTES_MAX.min(share);
        self.partial_bytes_max = limits::UNFINISHED_FRAMES_BYTES_MAX.min(share);
    }

    /// Returns a waker that lets another thread interrupt [`Net::poll`].
    pub fn waker(&self) -> Arc<Waker> {
        self.waker.clone()
    }

    /// Cumulative traffic counters.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The host at the other end of a link, for reports; `local` for a Unix socket.
    pub fn host(&self, link: LinkId) -> Option<&str> {
        let connection = self.connections.get(self.links.get(&link)?)?;
        match connection.stream {
            Stream::Unix(_) => Some("local"),
            Stream::Tcp(_) => connection.peer.rsplit_once(':').map(|(host, _)| host),
        }
    }

    /// The error from the last failed attempt to connect to `address`.
    pub fn dial_error(&self, address: &Address) -> Option<&str> {
        self.dial_errors.get(&address.to_string()).map(String::as_str)
    }

    /// Returns the host and protocol level of a node that has connected since the last call, and
    /// was refused as too old.
    pub fn take_outdated_node(&mut self) -> Option<(String, Level)> {
        self.outdated_node.take()
    }

    /// Number of connections in any state, for tests and reports.
    pub fn connections(&self) -> usize {
        self.connections.len()
    }

    /// Number of accepted connections that have not finished their handshake.
    pub fn unauthenticated(&self) -> usize {
        self.unauthenticated.len()
    }

    /// Executes an action from the state machine. Writing may wait until the next [`Net::poll`]
    /// or [`Net::flush`].
    pub fn act(&mut self, action: LinkAction) {
        match action {
            LinkAction::Connect { link, address, hello } => self.dial(link, &address, hello),
            LinkAction::Send { link, frame } => self.send(link, frame),
            LinkAction::Close { link } => self.close(link),
        }
    }

    /// Runs one event loop iteration: flushes the send queues, waits up to `timeout` (indefinitely
    /// if `None`), reads, and appends the resulting events to `reports`.
    pub fn poll(
        &mut self,
        timeout: Option<Duration>,
        reports: &mut Vec<LinkEvent>,
    ) -> io::Result<()> {
        let mut wait = self.begin_poll(timeout);
        let result = wait.block();
        self.end_poll(wait, reports);
        result
    }

    /// The part of [`Net::poll`] before the wait. The result must be passed to [`Net::end_poll`].
    pub fn begin_poll(&mut self, timeout: Option<Duration>) -> Wait {
        self.flush();
        let timeout = self.poll_timeout(timeout);
        self.planned_wait = timeout.unwrap_or(Duration::MAX);
        Wait {
            timeout,
            ..self.wait.take().expect("`end_poll` must be called before the next poll")
        }
    }

    /// The part of [`Net::poll`] after the wait.
    pub fn end_poll(&mut self, wait: Wait, reports: &mut Vec<LinkEvent>) {
        let planned = std::mem::take(&mut self.planned_wait);
        // Linux interrupts the wait of a process that is stopped or frozen, so treat the elapsed
        // time as a possible stall.
        self.advance_clock(if wait.was_interrupted { Duration::ZERO } else { planned });
        self.refresh_secret();
        self.on_events(&wait.events);
        self.wait = Some(wait);
        if self.resolver.poll_results(self.now) {
            self.dial_resolved();
        }
        self.serve_throttled();
        self.serve_ready();
        self.limit_partial_frames();
        // Accept last, because new connections evict connections whose Hello has not been read yet.
        self.accept();
        if self.now >= self.sweep_at {
            self.sweep();
        }
        self.write_unsent();
        self.note_established();
        self.release_parked();
        reports.append(&mut self.reports);
    }

    /// Closes the parked connections to nodes that have moved the session to a new one.
    fn release_parked(&mut self) {
        for report in &self.reports {
            if let LinkEvent::Received { link, frame } = report
                && parked::has_moved_session(&frame.body)
                && let Some(connection) =
                    self.links.get(link).and_then(|it| self.connections.get(it))
                && connection.carries_session
            {
                self.parked.release(&connection.peer);
            }
        }
    }

    /// Executes and flushes actions while another thread may be in [`Wait::block`]. Returns whether
    /// that thread must be woken, because it now has work or an earlier deadline.
    pub fn act_now(&mut self, actions: impl Iterator<Item = LinkAction>) -> bool {
        self.advance_clock(self.planned_wait);
        let timeout = |net: &Net| net.poll_timeout(None).unwrap_or(Duration::MAX);
        let before = timeout(self);
        actions.for_each(|action| self.act(action));
        self.write_unsent();
        timeout(self) < before
    }

    /// After a change to the secret file, closes all connections that use a removed key. This
    /// includes outgoing ones, since a revoked peer would keep them open. Legitimate peers
    /// reconnect with a current key.
    fn refresh_secret(&mut self) {
        let Some(watch) = &mut self.secret else { return };
        if !watch.refresh() {
            return;
        }
        let secret = watch.secret().clone();
        let revoked = self.connections.iter().filter(|(_, conn)| conn.has_revoked_key(&secret));
        for (token, link) in revoked.map(|(&token, conn)| (token, conn.link)).collect::<Vec<_>>() {
            // Report `Disconnected` for an outgoing link, because the state machine would take
            // `WrongSecret` to mean that the peer rejected our key.
            let is_incoming = link.is_incoming();
            let reason = if is_incoming { Status::WrongSecret } else { Status::Disconnected };
            self.disconnect(token, reason.into());
        }
    }

    /// Writes as much queued data as possible without blocking.
    pub fn flush(&mut self) {
        self.advance_clock(Duration::ZERO);
        self.write_unsent();
    }

    /// Reads the clock after a wait of at most `planned`. If much more time has passed, this
    /// process was stalled, and peers must not be disconnected for that.
    fn advance_clock(&mut self, planned: Duration) {
        let now = crate::clock::now();
        let gap = (now - self.stalled).since(self.now);
        if gap > planned.saturating_add(STALL_MIN) {
            self.stalled += gap - STALL_MIN;
        }
        self.now = now - self.stalled;
    }

    /// Flushes the send queues before a clean shutdown, waiting up to `at_most`. Incoming frames
    /// are discarded.
    pub fn finish(&mut self, at_most: Duration) -> io::Result<()> {
        let mut timeout = crate::timeout::Timeout::new(at_most);
        let mut ignored = Vec::new();
        loop {
            self.flush();
            if timeout.is_over()
                || self.connections.values().all(|connection| connection.sender.queued_bytes() == 0)
            {
                return Ok(());
            }
            self.poll(Some(timeout.next_wait()), &mut ignored)?;
            ignored.clear();
        }
    }

    /// Returns the poll timeout: `timeout`, capped by the next internal deadline.
    fn poll_timeout(&self, timeout: Option<Duration>) -> Option<Duration> {
        if !self.ready.is_empty() || !self.unsent.is_empty() || !self.reports.is_empty() {
            return Some(Duration::ZERO);
        }
        let mut until = self.sweep_at.min(self.accept_at);
        if !self.throttled.is_empty() {
            until = until.min(self.rate.as_ref().map_or(self.now, TokenBucket::ready_at));
        }
        let internal_timeout = (until != Time::NEVER).then(|| until.since(self.now));
        match (timeout, internal_timeout) {
            (Some(timeout), Some(internal_timeout)) => Some(timeout.min(internal_timeout)),
            (timeout, internal_timeout) => timeout.or(internal_timeout),
        }
    }

    fn on_events(&mut self, events: &Events) {
        for event in events {
            let token = match event.token() {
                WAKER => continue,
                LISTENER => {
                    // Do not cut short the backoff after an accept error.
                    if self.accept_at == Time::NEVER {
                        self.accept_at = self.now;
                    }
                    continue;
                }
                token => token,
            };
            let Some(connection) = self.connections.get_mut(&token) else { continue };
            let is_closed = event.is_error() || event.is_read_closed() || event.is_write_closed();
            connection.read_closed |= is_closed;
            connection.readable |= event.is_readable() || is_closed;
            connection.writable |= event.is_writable() || is_closed;
            let readable = connection.readable;
            let queued = connection.sender.queued_bytes();
            if matches!(connection.phase, Phase::Connecting { .. }) {
                self.on_connecting(token);
                continue;
            }
            if readable {
                self.mark_ready(token);
            }
            if queued > 0 {
                self.mark_unsent(token);
            }
        }
    }

    // ---- actions from the state machine

    fn send(&mut self, link: LinkId, mut frame: Frame) {
        // The link may already be down, in which case a `Down` event has been or will be delivered.
        let Some(&token) = self.links.get(&link) else { return };
        if self.must_shed(token, &frame.body) {
            frame.body = Body::Response(Err(Status::Busy.into()));
        }
        let Some(connection) = self.connections.get_mut(&token) else { return };
        let request = frame.request;
        let waiting = Waiter::of(&frame.body);
        match connection.send(frame, &mut self.counters, self.now) {
            Ok(()) => {
                if connection.is_watched() {
                    connection.liveness.on_sent(self.now, matches!(waiting, Waiter::StateMachine));
                    self.sweep_at = self.sweep_at.min(connection.liveness.next_deadline());
                }
                connection.update_reply_bytes(&mut self.reply_bytes);
                // Disconnect this client if the clients' send queues together exceed twice their
                // limit. The total may already have been too high before this send, because
                // connections queue `RoleTooLow` replies without checking the total. A node is
                // never disconnected here, since its `reply_bytes` is always 0.
                let is_client_with_backlog = connection.reply_bytes > 0;
                self.mark_unsent(token);
                if is_client_with_backlog && self.reply_bytes > 2 * self.reply_bytes_max {
                    self.disconnect(token, Status::Busy.into());
                }
            }
            Err(Status::NotSupported) => self.on_unsupported(link, request, waiting),
            Err(status) => {
                tracing::error!(peer = %connection.peer, reason = %status, "cannot queue a frame");
                self.disconnect(token, status.into());
            }
        }
    }

    /// Handles a message that the peer's protocol level does not support. The link stays up, and
    /// the side waiting for a response gets `NotSupported`.
    fn on_unsupported(&mut self, link: LinkId, request: u64, waiting: Waiter) {
        tracing::debug!(link = link.0, request, "message not supported by the peer's release");
        let body = Body::Response(Err(Status::NotSupported.into()));
        let frame = Frame { request, body, payload: Bytes::new() };
        match waiting {
            Waiter::StateMachine => self.reports.push(LinkEvent::Received { link, frame }),
            Waiter::Peer => self.send(link, frame),
            Waiter::Nobody => {}
        }
    }

    /// Whether the clients' combined send queues exceed their limit.
    fn is_congested(&self) -> bool {
        self.reply_bytes > self.reply_bytes_max
    }

    /// Closes a link at the state machine's request. No further events are reported for it.
    fn close(&mut self, link: LinkId) {
        self.resolving.retain(|waiting| waiting.link != link);
        let Some(token) = self.links.remove(&link) else { return };
        let Some(connection) = self.connections.get_mut(&token) else { return };
        if connection.is_up() && !connection.needs_parking() {
            self.begin_close(token);
        } else if let Some(connection) = self.remove(token) {
            self.close_or_park(connection);
        }
    }

    fn close_or_park(&mut self, connection: Connection) {
        if connection.needs_parking() {
            self.parked.add(connection.peer, connection.stream);
        }
    }

    /// Starts a graceful close, which flushes the send queue before removing the connection.
    fn begin_close(&mut self, token: Token) {
        let Some(connection) = self.connections.get_mut(&token) else { return };
        connection.close(self.now);
        connection.paused = false;
        self.sweep_after(limits::CLOSE_LINGER);
        self.mark_unsent(token);
        self.mark_ready(token);
    }

    // ---- timeouts and teardown

    /// Checks the deadlines of all connections. This runs only when `sweep_at` is reached. Progress
    /// on a connection can only extend its deadline, so it never requires an earlier sweep.
    fn sweep(&mut self) {
        self.close_dead();
        let now = self.now;
        let congested = self.is_congested();
        let mut timed_out = Vec::new();
        let mut next = Time::NEVER;
        for (&token, connection) in &mut self.connections {
            match connection.check_deadlines(now, congested) {
                Ok(deadline) => next = next.min(deadline),
                Err(_) => timed_out.push(token),
            }
        }
        self.sweep_at = next.min(self.expire_unresolved());
        for token in timed_out {
            let Some(connection) = self.connections.get(&token) else { continue };
            // Another of the host's addresses may respond sooner.
            if matches!(&connection.phase, Phase::Connecting { others, .. } if !others.is_empty()) {
                self.connect_in_parallel(token);
            } else {
                self.disconnect(token, Status::TimedOut.into());
            }
        }
    }

    /// Closes the connections that have died silently.
    fn close_dead(&mut self) {
        let (mut dead, mut any_silent) = (Vec::new(), false);
        for (&token, connection) in &mut self.connections {
            let verdict = connection.liveness.check(self.now, || connection.stream.tcp_state());
            any_silent |= verdict != Verdict::Alive;
            if verdict == Verdict::Dead {
                tracing::info!(peer = %connection.peer, "closing a dead connection");
                dead.push(token);
            }
        }
        dead.into_iter().for_each(|token| self.disconnect(token, Status::Disconnected.into()));
        if any_silent {
            let watched = self.connections.values_mut().filter(|it| it.is_watched());
            watched.for_each(|connection| connection.liveness.suspect(self.now));
        }
    }

    /// Schedules a deadline sweep no later than `after` from now.
    fn sweep_after(&mut self, after: Duration) {
        self.sweep_at = self.sweep_at.min(self.now + after);
    }

    /// Closes a connection after a fault, and notifies the state machine if it knows the link.
    fn disconnect(&mut self, token: Token, fault: Fault) {
        let (reason, wrong_node) = match fault {
            Fault::Down { reason, wrong_node } => (reason, wrong_node),
            Fault::Refused(reason) => (reason, None),
        };
        self.note_failed_setup(token, reason);
        let Some(connection) = self.connections.get(&token) else { return };
        if let (Phase::Outdated { .. }, Some(Rejection::Level(level))) =
            (&connection.phase, &connection.rejection)
            && !connection.is_client
        {
            let host = connection.peer.rsplit_once(':').map_or("this machine", |(host, _)| host);
            self.outdated_node = Some((host.into(), *level));
        }
        if !matches!(connection.phase, Phase::Closing { .. }) {
            self.log_disconnect(token, reason);
        }
        match fault {
            // The connection counts as unauthenticated until the refusal is delivered.
            Fault::Refused(_) => self.begin_close(token),
            Fault::Down { .. } => {
                let Some(connection) = self.remove(token) else { return };
                // A node takes `Disconnected` as evidence that a client's process has exited.
                let is_network_fault = reason == Status::Disconnected
                    && connection.is_client
                    && connection.was_unreachable();
                let reason = if is_network_fault { Status::TimedOut } else { reason };
                if connection.is_known_to_state_machine() {
                    self.report_down(connection.link, reason, wrong_node);
                }
                self.close_or_park(connection);
            }
        }
    }

    fn log_disconnect(&mut self, token: Token, reason: Status) {
        let Some(connection) = self.connections.get(&token) else { return };
        // A client reports these failures to the user itself.
        let is_reported = (reason.is_about_secret() || reason == Status::WrongVersion)
            && matches!(&connection.phase, Phase::AwaitingReply { hello, .. }
                if hello.kind == ProcessKind::Client);
        if matches!(connection.phase, Phase::Connecting { .. })
            || reason == Status::Disconnected
            || is_reported
        {
            let peer = &connection.peer;
            let link = connection.link.0;
            tracing::debug!(%peer, link, %reason, "connection ended");
            return;
        }
        self.counters.refused += 1;
        match &connection.rejection {
            Some(rejection) => {
                self.refusals.log_with(self.now, &connection.peer, reason, rejection)
            }
            None => self.refusals.log(self.now, &connection.peer, reason),
        }
    }

    /// Removes a connection and its link. Dropping the result closes the socket.
    fn remove(&mut self, token: Token) -> Option<Connection> {
        let connection = self.connections.remove(&token)?;
        self.reply_bytes -= connection.reply_bytes;
        self.partial_bytes -= connection.partial_bytes;
        self.unauthenticated.remove(&token);
        if self.links.get(&connection.link) == Some(&token) {
            self.links.remove(&connection.link);
        }
        Some(connection)
    }

    fn report_down(&mut self, link: LinkId, reason: Status, wrong_node: Option<NodeId>) {
        self.reports.push(LinkEvent::Down { link, reason, wrong_node });
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;
    use crate::net::encryption::Handshake;
    use crate::secret::{self, Encryption, Key};
    use dfs_proto::level::Level;
    use dfs_proto::link::{Lane, SessionToken};
    use dfs_proto::types::ClusterId;
    use dfs_proto::wire::codec;
    use dfs_proto::wire::frame::{self, Endpoints, FrameKind, HEADER_BYTES, Header};
    use dfs_proto::wire::message::Request;

    /// Returns a listening `Net` with its identity and address.
    fn listening() -> (Net, Hello, Address) {
        let mut net = Net::new().unwrap();
        let hello = Hello {
            cluster: ClusterId(1),
            kind: ProcessKind::Node,
            sender: 7,
            lane: Lane::Control,
            expect: None,
            token: SessionToken::default(),
            level: Level::OLDEST,
        };
        net.set_identity(hello);
        let address = net.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
        (net, hello, address)
    }

    /// Loads a new secret from a temporary file.
    fn secret_file() -> SecretFile {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        secret::write_new(&path, &Key::generate(Encryption::Secure).unwrap()).unwrap();
        SecretFile::open(&path).unwrap()
    }

    #[test]
    fn local_stall_does_not_time_out_handshake() {
        let (mut net, _, address) = listening();
        let _peer = std::net::TcpStream::connect(address.to_string()).unwrap();
        while net.connections.is_empty() {
            net.poll(None, &mut Vec::new()).unwrap();
        }
        // Pretend that the last poll was long ago.
        let then = net.now - 2 * limits::HANDSHAKE_TIMEOUT;
        net.now = then;
        net.sweep_at = then;
        net.connections.values_mut().for_each(|connection| connection.since = then);
        net.poll(Some(Duration::ZERO), &mut Vec::new()).unwrap();
        assert_eq!(net.connections.len(), 1);
    }

    #[test]
    fn partial_frame_memory_is_bounded() {
        let (mut net, hello, address) = listening();
        let token = SessionToken::new(1);
        let sender = token.session().0;
        let client = Hello { kind: ProcessKind::Client, sender, token, ..hello };
        let names = Endpoints { cluster: hello.cluster, sender, receiver: hello.sender };
        let kind = FrameKind::Message;
        let body_bytes = limits::CONTROL_BODY_BYTES_MAX;
        let header = Header { kind, body_bytes, payload_bytes: 0, request: 1, names };
        let mut bytes = Vec::new();
        frame::append_hello(&mut bytes, &client, 0).unwrap();
        bytes.extend_from_slice(&header.to_bytes());
        bytes.extend_from_slice(&[0; 1000]);
        let mut stream = std::net::TcpStream::connect(address.to_string()).unwrap();
        stream.write_all(&bytes).unwrap();
        let mut events = Vec::new();
        while net.partial_bytes == 0 {
            net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
        }
        assert!((1000..100_000).contains(&net.partial_bytes), "{} bytes", net.partial_bytes);
        net.set_memory(64 << 20);
        let others = 2 * limits::CLIENT_QUEUES_BYTES_MIN;
        net.partial_bytes += others;
        net.poll(Some(Duration::ZERO), &mut events).unwrap();
        assert!(matches!(events[..], [LinkEvent::Up { .. }, LinkEvent::Down { .. }]), "{events:?}");
        assert_eq!(net.partial_bytes, others);
    }

    #[test]
    fn first_handshake_message_omits_token() {
        let file = secret_file();
        let (mut net, hello, _) = listening();
        net.set_secret(Some(file.clone()));
        let token = SessionToken::new(1);
        let hello = Hello { kind: ProcessKind::Client, sender: token.session().0, token, ..hello };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        net.act(LinkAction::Connect { link: LinkId(1), address, hello });
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_nonblocking(true).unwrap();
        let mut message = [0; 400];
        let mut length = 0;
        while length == 0 {
            net.poll(Some(Duration::from_millis(10)), &mut Vec::new()).unwrap();
            length = stream.read(&mut message).unwrap_or(0);
        }
        let body = &message[HEADER_BYTES..length];
        let (_, _, payload) = Handshake::accept(file.secret(), body).unwrap();
        let seen: Hello = codec::decode(&payload, payload.len()).unwrap();
        assert_eq!((seen.sender, seen.token), (hello.sender, SessionToken::default()));
    }

    /// Connects a `Net` to itself. Returns the outgoing and the incoming link.
    fn linked() -> (Net, [LinkId; 2]) {
        let (mut net, hello, address) = listening();
        let link = LinkId(1);
        let mut events = Vec::new();
        net.act(LinkAction::Connect { link, address, hello });
        while events.len() < 2 {
            net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
        }
        let mut ups = events.iter().filter_map(|event| match event {
            LinkEvent::Up { link, .. } => Some(*link),
            _ => None,
        });
        let incoming = ups.find(|link| link.is_incoming()).unwrap();
        (net, [link, incoming])
    }

    #[test]
    fn unsupported_message_fails_the_requester() {
        let (mut net, [link, incoming]) = linked();
        net.on_unsupported(link, 5, Waiter::StateMachine);
        net.on_unsupported(incoming, 6, Waiter::Peer);
        net.on_unsupported(link, 0, Waiter::Nobody);
        let mut events = Vec::new();
        while events.len() < 2 {
            net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
        }
        let refusal = Body::Response(Err(Status::NotSupported.into()));
        for (event, request) in events.iter().zip([5, 6]) {
            let LinkEvent::Received { link: at, frame } = event else { panic!("{event:?}") };
            assert_eq!((*at, frame.request, &frame.body), (link, request, &refusal));
        }
        assert_eq!(net.links.len(), 2);
    }

    #[test]
    fn handshake_exchanges_levels() {
        for secret in [None, Some(secret_file())] {
            for (acceptor, dialer) in [(31, 33), (32, 32), (33, 31)] {
                let (mut net, hello, address) = listening();
                let [acceptor, dialer] = [acceptor, dialer].map(Level::new);
                net.set_secret(secret.clone());
                net.set_identity(Hello { level: acceptor, ..hello });
                let token = SessionToken::new(1);
                let kind = ProcessKind::Client;
                let sender = token.session().0;
                let hello = Hello { kind, sender, token, level: dialer, ..hello };
                net.act(LinkAction::Connect { link: LinkId(1), address, hello });
                let mut events = Vec::new();
                while events.len() < 2 {
                    net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
                }
                for event in events {
                    let LinkEvent::Up { link, peer } = event else { panic!("{event:?}") };
                    let level = if link.is_incoming() { dialer } else { acceptor };
                    assert_eq!(peer.level, level);
                }
            }
        }
    }

    #[test]
    fn outdated_peers_are_refused_and_named() {
        let old = Level::new(Level::OLDEST.number() - 1);
        let poll = |net: &mut Net| {
            let mut events = Vec::new();
            while events.is_empty() {
                net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
            }
            assert_eq!(events.len(), 1, "the acceptor's state machine must see nothing");
            events.remove(0)
        };

        for secret in [None, Some(secret_file())] {
            let (mut net, hello, address) = listening();
            net.set_secret(secret);

            let (link, dialer) = (LinkId(1), Hello { level: old, ..hello });
            net.act(LinkAction::Connect { link, address: address.clone(), hello: dialer });
            assert!(matches!(poll(&mut net), LinkEvent::Up { .. }));
            let body = Body::Request(Request::Identify);
            net.act(LinkAction::Send {
                link,
                frame: Frame { request: 1, body, payload: Bytes::new() },
            });
            assert!(matches!(poll(&mut net), LinkEvent::Down { reason: Status::WrongVersion, .. }));
            assert_eq!(net.take_outdated_node(), Some(("127.0.0.1".into(), old)));

            net.set_identity(Hello { level: old, ..hello });
            net.act(LinkAction::Connect { link: LinkId(2), address: address.clone(), hello });
            let mut events = Vec::new();
            while !events.iter().any(|event| {
                matches!(
                    event,
                    LinkEvent::Down { link: LinkId(2), reason: Status::WrongVersion, .. }
                )
            }) {
                net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
            }
            assert_eq!(
                net.dial_error(&address),
                Some(&*format!("it {}", dfs_proto::level::Unsupported(old)))
            );
        }
    }

    #[test]
    fn client_backlog_does_not_disconnect_nodes() {
        let (mut net, [link, _]) = linked();
        net.reply_bytes = 2 * limits::UNREAD_ANSWERS_BYTES_MAX + 1;
        let body = Body::Request(Request::Status);
        let frame = Frame { request: 1, body, payload: Bytes::new() };
        net.act(LinkAction::Send { link, frame });
        assert!(net.links.contains_key(&link));
    }
}
