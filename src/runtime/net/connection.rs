//! The state of a single connection: handshake, framing and deadlines. [`crate::net::Net`] owns the
//! connections and dispatches readiness events to them.
//!
//! In the handshake, each side identifies itself with a [`Hello`], starting with the dialer.

use std::collections::VecDeque;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use dfs_proto::level::{Level, Unsupported};
use dfs_proto::limits;
use dfs_proto::link::{Frame, Hello, Lane, LinkEvent, LinkId, ProcessKind, SessionToken};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::access::{self, Access};
use dfs_proto::wire::codec;
use dfs_proto::wire::frame::{Endpoints, FrameKind, HEADER_BYTES, HELLO_BODY_BYTES_MAX, Rules};
use dfs_proto::wire::handshake;
use dfs_proto::wire::message::{Body, Failure};

use crate::net::counters::Counters;
use crate::net::encryption::{Handshake, LinkKeys};
use crate::net::liveness::Liveness;
use crate::net::peer_user::{self, Refusal, Stranger};
use crate::net::receive::{RawFrame, Receiver};
use crate::net::send::Sender;
use crate::net::stream::{Stream, Target};
use crate::secret::{Key, Secret};

/// A peer that has sent nothing for this long is idle. Active clients renew their sessions more
/// often.
const IDLE_AFTER: Duration = limits::SESSION_RENEW_INTERVAL.saturating_mul(2);

/// The state of a connection.
#[derive(Debug)]
pub(crate) enum Phase {
    /// Connecting. `others` are the host's untried addresses, and `pending` are earlier attempts
    /// that may still succeed.
    Connecting { hello: Hello, others: VecDeque<Target>, pending: Vec<Stream> },
    /// We have sent our Hello and await the acceptor's. With a secret, the acceptor's reply
    /// completes `handshake`.
    AwaitingReply { hello: Hello, handshake: Option<Handshake> },
    /// Accepted, and waiting for the dialer's Hello.
    AwaitingHello,
    /// The dialer's first message used a valid key but could be a replay. The dialer must repeat
    /// its Hello, with its session token, under the per-connection keys.
    Authenticating { answer: Hello, dialer: Hello },
    /// Established. Our frame headers carry the IDs in `outgoing`, and the peer's must match
    /// `incoming`.
    Up { outgoing: Endpoints, incoming: Endpoints },
    /// The dialer's release is too old. With a secret, it shows its level only once it takes the
    /// connection for established, so the refusal is the response to its first request.
    Outdated { outgoing: Endpoints, incoming: Endpoints },
    /// Incoming data is ignored. Queued frames are still sent.
    Closing { finished_writing: bool },
}

/// The reason for closing a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// As in [`LinkEvent::Down`].
    Down { reason: Status, wrong_node: Option<NodeId> },
    /// The dialer is rejected. The send queue is still flushed, because it contains the reason.
    Refused(Status),
}

impl From<Status> for Fault {
    fn from(reason: Status) -> Self {
        Fault::Down { reason, wrong_node: None }
    }
}

/// Why two processes do not connect, where a status would not say enough.
#[derive(Clone, Debug)]
pub(super) enum Rejection {
    /// This side has refused the peer's user.
    Peer(Stranger),
    /// The peer has refused this side's user.
    Refused(Refusal),
    /// The peer has this protocol level, which is too old or too new.
    Level(Level),
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::Peer(stranger) => write!(
                f,
                "that process belongs to {stranger}, and without --secret-file or --insecure, this \
                 node works only with its own user and root"
            ),
            Rejection::Refused(refusal) => refusal.fmt(f),
            Rejection::Level(level) => write!(f, "it {}", Unsupported(*level)),
        }
    }
}

/// The parts of `Net` that a connection needs to process incoming data.
pub(crate) struct ReadContext<'a> {
    pub now: Time,
    /// The shared receive buffer for small frames. The connection yields once it has read this
    /// much.
    pub scratch: &'a mut [u8],
    /// The identity that this process presents to dialers.
    pub identity: Option<&'a Hello>,
    pub secret: Option<&'a Secret>,
    /// Whether peers without a secret must belong to this process's user or to root.
    pub is_private: bool,
    pub counters: &'a mut Counters,
    pub events: &'a mut Vec<LinkEvent>,
}

/// A connection and its state.
#[derive(Debug)]
pub(crate) struct Connection {
    pub link: LinkId,
    /// The peer's address, for the log.
    pub peer: String,
    pub stream: Stream,
    pub phase: Phase,
    /// The traffic class, control or bulk. An incoming connection has `Control` until its handshake
    /// completes.
    pub lane: Lane,
    /// The negotiated protocol level, and the peer's own. Both are known after the handshake.
    level: Level,
    peer_level: Level,
    /// Whether the peer identified itself as a client.
    pub is_client: bool,
    /// Whether this is the established control connection of a client, at the client's end.
    pub(super) carries_session: bool,
    /// Last accounted size of this client's send queue; 0 for a node.
    pub reply_bytes: usize,
    /// Last accounted size of this client's partially received frame; 0 for a node.
    pub partial_bytes: usize,
    /// When the partial frame started to arrive.
    pub frame_since: Time,
    /// The peer's role. Unrestricted unless it connected with a role key.
    access: Access,
    /// The pre-shared key used in the handshake, if any.
    key: Option<Key>,
    /// Set if the handshake has failed because of a user or a release.
    pub(super) rejection: Option<Rejection>,
    pub receiver: Receiver,
    pub sender: Sender,
    /// Set by a readiness event and cleared by a short read.
    pub readable: bool,
    /// Set by a readiness event and cleared by `WouldBlock`.
    pub writable: bool,
    /// The peer has shut down its sending side, so reading must continue until EOF even after a
    /// short read.
    pub read_closed: bool,
    /// Backpressure: reading is suspended until the send queue drains.
    pub paused: bool,
    /// Blocked by the rate limiter.
    pub throttled: bool,
    /// Whether the connection is already in `Net::ready`.
    pub in_read_queue: bool,
    /// Whether the connection is already in `Net::unsent`.
    pub in_write_queue: bool,
    /// When the phase began.
    pub since: Time,
    pub read_progress: Time,
    pub write_progress: Time,
    pub liveness: Liveness,
    /// The last value passed to [`Stream::set_probing`].
    is_probing: bool,
    /// Whether the socket has failed for another reason than a reset by the peer.
    has_network_error: bool,
}

impl Connection {
    pub(crate) fn new(link: LinkId, peer: String, stream: Stream, phase: Phase, now: Time) -> Self {
        let lane = match &phase {
            Phase::Connecting { hello, .. } => hello.lane,
            _ => Lane::Control,
        };
        Connection {
            link,
            peer,
            stream,
            phase,
            lane,
            level: Level::default(),
            peer_level: Level::default(),
            is_client: false,
            carries_session: false,
            reply_bytes: 0,
            partial_bytes: 0,
            frame_since: now,
            access: Access::Node,
            key: None,
            rejection: None,
            receiver: Receiver::default(),
            sender: Sender::default(),
            readable: false,
            writable: false,
            read_closed: false,
            paused: false,
            throttled: false,
            in_read_queue: false,
            in_write_queue: false,
            since: now,
            read_progress: now,
            write_progress: now,
            liveness: Liveness::default(),
            is_probing: false,
            has_network_error: false,
        }
    }

    /// Whether [`Liveness`] applies. Only the dialer can replace a connection.
    pub(crate) fn is_watched(&self) -> bool {
        self.is_up() && !self.link.is_incoming() && matches!(self.stream, Stream::Tcp(_))
    }

    /// Whether the connection must be [parked](super::parked) if this side gives up on it now.
    pub(super) fn needs_parking(&self) -> bool {
        let is_late = self.liveness.needs_probes();
        self.carries_session && self.is_watched() && is_late && !self.read_closed
    }

    /// Whether the state machine knows about this link and must be told when it goes down.
    pub(crate) fn is_known_to_state_machine(&self) -> bool {
        !matches!(
            self.phase,
            Phase::AwaitingHello
                | Phase::Authenticating { .. }
                | Phase::Outdated { .. }
                | Phase::Closing { .. }
        )
    }

    /// Send queue size above which reading from the peer pauses. `congested` is true if the
    /// clients' combined send queues exceed their limit.
    pub(crate) fn queue_bytes_max(&self, congested: bool) -> usize {
        match self.lane {
            _ if !self.is_client => limits::SEND_QUEUE_BYTES_MAX,
            Lane::Bulk if !congested => limits::CLIENT_CHUNKS_BYTES_MAX,
            _ => limits::CLIENT_ANSWERS_BYTES_MAX,
        }
    }

    /// Updates `reply_bytes`, and the sum over all clients.
    pub(crate) fn update_reply_bytes(&mut self, sum: &mut usize) {
        let reply_bytes = if self.is_client { self.sender.queued_bytes() } else { 0 };
        *sum = *sum - std::mem::replace(&mut self.reply_bytes, reply_bytes) + reply_bytes;
    }

    /// Updates `partial_bytes`, and the sum over all clients.
    pub(crate) fn update_partial_bytes(&mut self, sum: &mut usize) {
        let partial_bytes = if self.is_client { self.receiver.partial_bytes() } else { 0 };
        *sum = *sum - std::mem::replace(&mut self.partial_bytes, partial_bytes) + partial_bytes;
    }

    /// Maximum bytes read into the scratch buffer per event loop iteration, given that `waiting`
    /// other connections are ready. This limits small frames such as requests, but not chunk data.
    /// An unauthenticated peer is treated as a client.
    pub(crate) fn scratch_bytes_max(&self, waiting: usize) -> usize {
        if self.is_up() && !self.is_client {
            return usize::MAX;
        }
        let share = limits::CLIENTS_TURN_BYTES_MAX / (waiting + 1);
        share.clamp(limits::CLIENT_TURN_BYTES_MIN, limits::CLIENT_TURN_BYTES_MAX)
    }

    /// Maximum bytes read per event loop iteration.
    pub(crate) fn read_bytes_max(&self) -> usize {
        if self.is_client && self.lane == Lane::Control {
            limits::CLIENT_TURN_BYTES_MAX
        } else {
            limits::CONNECTION_TURN_BYTES_MAX
        }
    }

    /// Whether the handshake is complete.
    pub(crate) fn is_up(&self) -> bool {
        matches!(self.phase, Phase::Up { .. })
    }

    /// Whether the peer has been silent for `IDLE_AFTER` and no data is pending in either
    /// direction.
    pub(crate) fn is_idle(&self, now: Time) -> bool {
        self.is_up()
            && !self.readable
            && !self.receiver.is_amid_frame()
            && self.sender.queued_bytes() == 0
            && now.since(self.read_progress) >= IDLE_AFTER
    }

    /// Whether the connection's key has been removed from `secret`.
    pub(crate) fn has_revoked_key(&self, secret: &Secret) -> bool {
        let is_accepted = |key: &Key| secret.accepted().iter().any(|allowed| allowed == key);
        self.key.as_ref().is_some_and(|key| !is_accepted(key))
    }

    /// Whether any connection attempt has succeeded, in which case it becomes `stream`. Returns an
    /// error if the latest attempt failed.
    pub(crate) fn is_connected(&mut self) -> io::Result<bool> {
        if let Phase::Connecting { pending, .. } = &mut self.phase {
            // Drop failed attempts now, because the kernel reports each error only once.
            pending.retain(|stream| stream.is_connected().is_ok());
            let has_connected = |stream: &Stream| matches!(stream.is_connected(), Ok(true));
            if let Some(at) = pending.iter().position(has_connected) {
                self.stream = pending.swap_remove(at);
            }
        }
        self.stream.is_connected()
    }

    /// Sends our Hello once the socket is connected.
    pub(crate) fn on_connected(&mut self, secret: Option<&Secret>, now: Time) -> Result<(), Fault> {
        let Phase::Connecting { hello, .. } = &self.phase else { return Ok(()) };
        let hello = *hello;
        let handshake = match secret {
            Some(secret) => {
                // Omit the session token. An eavesdropper with the same pre-shared key can read
                // this message and could use the token to hijack the session. The token is sent
                // later, under the per-connection keys.
                let first = Hello { token: SessionToken::default(), ..hello };
                let payload = codec::encode(&first, HELLO_BODY_BYTES_MAX)?;
                let (handshake, message) = Handshake::begin(secret.own(), &payload)?;
                self.sender.push_handshake(&message);
                self.key = Some(secret.own().clone());
                Some(handshake)
            }
            None => {
                self.sender.push_hello(&hello, hello.expect.map_or(0, |node| node.0))?;
                None
            }
        };
        self.phase = Phase::AwaitingReply { hello, handshake };
        self.since = now;
        Ok(())
    }

    /// Queues a frame. Fails with `NotSupported` if the peer's protocol level is too low; nothing
    /// is queued then, and the connection stays usable.
    pub(crate) fn send(
        &mut self,
        frame: Frame,
        counters: &mut Counters,
        now: Time,
    ) -> Result<(), Status> {
        // The state machine must not send before it has seen the `Up` event.
        let Phase::Up { outgoing, .. } = &self.phase else { return Err(Status::Internal) };
        if self.sender.queued_bytes() == 0 {
            self.write_progress = now;
        }
        let length = self.level.on_link(|| self.sender.push(*outgoing, self.lane, frame))?;
        let lane = counters.lane_mut(self.lane);
        lane.frames_out += 1;
        lane.bytes_out += length as u64;
        if self.sender.queued_bytes() > 2 * limits::SEND_QUEUE_BYTES_MAX {
            return Err(Status::Busy);
        }
        Ok(())
    }

    /// Starts a graceful close: queued frames are still sent, and incoming data is ignored.
    pub(crate) fn close(&mut self, now: Time) {
        self.phase = Phase::Closing { finished_writing: false };
        self.since = now;
    }

    fn on_socket_error(&mut self, error: &io::Error) -> Fault {
        self.has_network_error =
            !matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe);
        Status::Disconnected.into()
    }

    /// Whether the peer's machine was out of reach when the connection ended. If only one direction
    /// fails, the peer can still close the connection.
    pub(super) fn was_unreachable(&self) -> bool {
        self.has_network_error || self.stream.tcp_state().was_unreachable()
    }

    /// Writes until the queue is empty, the socket would block, or `limit` is reached. Returns the
    /// number of bytes written.
    pub(crate) fn write_queued(&mut self, limit: usize, now: Time) -> Result<usize, Fault> {
        let mut total = 0;
        while self.writable && total < limit && self.sender.queued_bytes() > 0 {
            match self.sender.write(&self.stream, limit - total) {
                Ok(0) => return Err(Status::Disconnected.into()),
                Ok(count) => {
                    total += count;
                    self.write_progress = now;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.writable = false,
                Err(error) => return Err(self.on_socket_error(&error)),
            }
        }
        if self.sender.queued_bytes() == 0
            && let Phase::Closing { finished_writing } = &mut self.phase
            && !*finished_writing
        {
            *finished_writing = true;
            self.stream.finish_writing();
        }
        Ok(total)
    }

    /// Reads and processes frames until the socket is drained, `limit` is reached, or the scratch
    /// buffer is used up. Returns the number of bytes read.
    pub(crate) fn read_frames(
        &mut self,
        limit: usize,
        context: &mut ReadContext<'_>,
    ) -> Result<usize, Fault> {
        if !self.receiver.is_amid_frame() {
            self.frame_since = context.now;
        }
        let mut total = 0;
        let mut scratch_left = context.scratch.len();
        while self.readable && total < limit && scratch_left > 0 {
            let requested = limit - total;
            let scratch = &mut context.scratch[..scratch_left];
            let count = match self.receiver.read(&self.stream, scratch, requested) {
                Ok(count) if count.bytes == 0 => return Err(Status::Disconnected.into()),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.readable = false;
                    break;
                }
                Err(error) => return Err(self.on_socket_error(&error)),
            };
            total += count.bytes;
            scratch_left -= count.in_scratch;
            self.read_progress = context.now;
            // Events are edge-triggered. Reading can stop after a short read, because new data
            // triggers a new event. An EOF that was already signaled triggers no further event, so
            // in that case keep reading.
            self.readable = count.filled || self.read_closed;
            if matches!(self.phase, Phase::Closing { .. }) {
                continue;
            }
            // Take the buffer out of the context, because `handle` borrows both the buffer and the
            // context.
            let scratch = std::mem::take(&mut context.scratch);
            let handled = self.handle(&scratch[..count.in_scratch], context);
            context.scratch = scratch;
            handled?;
        }
        Ok(total)
    }

    /// Processes all complete frames. `input` is the data just read into the scratch buffer.
    fn handle(&mut self, mut input: &[u8], context: &mut ReadContext<'_>) -> Result<(), Fault> {
        loop {
            let rules = match &self.phase {
                Phase::Up { incoming, .. } | Phase::Outdated { incoming, .. } => {
                    Rules::Messages { lane: self.lane, names: *incoming }
                }
                _ => Rules::Hello,
            };
            match self.receiver.next(&mut input, &rules) {
                Ok(Some(frame)) => {
                    self.frame_since = context.now;
                    self.on_frame(frame, context)?
                }
                Ok(None) => return Ok(()),
                Err(Status::WrongVersion) => return Err(self.on_wrong_version(context)),
                Err(status) => return Err(status.into()),
            }
        }
    }

    fn on_frame(
        &mut self,
        frame: RawFrame<'_>,
        context: &mut ReadContext<'_>,
    ) -> Result<(), Fault> {
        match &mut self.phase {
            Phase::AwaitingHello => self.on_dialer_hello(&frame, context),
            Phase::AwaitingReply { hello, handshake } => {
                let hello = *hello;
                let handshake = handshake.take();
                self.on_acceptor_hello(&hello, handshake, &frame, context)
            }
            Phase::Authenticating { answer, dialer } => {
                let answer = *answer;
                let first = *dialer;
                let repeated = decode_hello(&frame, |_| answer.sender)?;
                if frame.header.kind != FrameKind::Hello
                    || first != (Hello { token: first.token, ..repeated })
                {
                    return Err(Status::Malformed.into());
                }
                if !repeated.owns_session() {
                    return Err(Status::AccessDenied.into());
                }
                self.establish(answer, repeated.of_dialer(frame.header.request), context)
            }
            Phase::Up { .. } => self.on_message(frame, context),
            Phase::Outdated { outgoing, .. } => {
                // Every release can decode this.
                let body = Body::Response(Err(Status::WrongVersion.into()));
                let refusal = Frame { request: frame.header.request, body, payload: Bytes::new() };
                self.sender.push(*outgoing, self.lane, refusal)?;
                Err(Fault::Refused(Status::WrongVersion))
            }
            Phase::Connecting { .. } | Phase::Closing { .. } => Err(Status::Malformed.into()),
        }
    }

    fn on_message(
        &mut self,
        frame: RawFrame<'_>,
        context: &mut ReadContext<'_>,
    ) -> Result<(), Fault> {
        // Clients only send requests. Reject anything else before decoding it, because some
        // responses expand to many times their encoded size.
        if self.is_client && !codec::is_request(frame.body()) {
            return Err(Status::Malformed.into());
        }
        let body = self.level.on_link(|| codec::decode_body(frame.body(), self.lane))?;
        // On an encrypted connection, a plaintext payload is allowed only if it will be verified
        // against a hash.
        if frame.clear_payload && !body.payload_is_hashed() {
            return Err(Status::Malformed.into());
        }
        if matches!(body, Body::Response(Err(Failure { status: Status::WrongVersion, .. }))) {
            return Err(self.reject_level(self.peer_level));
        }
        let lane = context.counters.lane_mut(self.lane);
        lane.frames_in += 1;
        lane.bytes_in += (HEADER_BYTES + frame.body().len() + frame.payload.len()) as u64;
        self.liveness.on_received(context.now, &body);
        let request = frame.header.request;
        if let Body::Request(received) = &body
            && access::needed(received) > self.access
        {
            let body = Body::Response(Err(Status::RoleTooLow.into()));
            let refusal = Frame { request, body, payload: Bytes::new() };
            return self.send(refusal, context.counters, context.now).map_err(Fault::from);
        }
        let frame = Frame { request, body, payload: frame.payload };
        context.events.push(LinkEvent::Received { link: self.link, frame });
        Ok(())
    }

    /// Processes the first frame of a dialer.
    fn on_dialer_hello(
        &mut self,
        frame: &RawFrame<'_>,
        context: &mut ReadContext<'_>,
    ) -> Result<(), Fault> {
        let Some(identity) = context.identity else { return Err(Status::NotMember.into()) };
        match (frame.header.kind, context.secret) {
            (FrameKind::Hello, None) => {
                if context.is_private {
                    self.check_dialer_user()?;
                }
                let dialer = decode_hello(frame, |hello| hello.expect.map_or(0, |node| node.0))?;
                self.is_client = dialer.kind == ProcessKind::Client;
                let answer = handshake::answer(identity, dialer.lane);
                self.sender.push_hello(&answer, dialer.sender)?;
                handshake::check_dialer(identity, &dialer).map_err(Fault::Refused)?;
                if !dialer.owns_session() {
                    return Err(Fault::Refused(Status::AccessDenied));
                }
                self.establish(answer, dialer.of_dialer(frame.header.request), context)
            }
            (FrameKind::Handshake, Some(secret)) => {
                let (handshake, key, payload) = match Handshake::accept(secret, frame.body()) {
                    Ok(accepted) => accepted,
                    Err(status) => return Err(self.refuse(status)),
                };
                let dialer: Hello = codec::decode(&payload, HELLO_BODY_BYTES_MAX)?;
                self.is_client = dialer.kind == ProcessKind::Client;
                let answer = handshake::answer(identity, dialer.lane);
                let payload = codec::encode(&answer, HELLO_BODY_BYTES_MAX)?;
                let (message, keys) = handshake.answer(&payload)?;
                self.sender.push_handshake(&message);
                handshake::check_dialer(identity, &dialer).map_err(Fault::Refused)?;
                if dialer.kind == ProcessKind::Node && key.access != Access::Node {
                    return Err(Fault::Refused(Status::RoleTooLow));
                }
                self.access = key.access;
                self.key = Some(key.clone());
                self.enable_encryption(keys);
                self.phase = Phase::Authenticating { answer, dialer };
                Ok(())
            }
            // A probe from `dfs doctor`. Closing with `Disconnected` avoids a warning in the log.
            (FrameKind::VersionQuestion, _) => {
                self.sender.push_refusal(Status::WrongVersion);
                Err(Fault::Refused(Status::Disconnected))
            }
            (FrameKind::Hello, Some(_)) => Err(self.refuse(Status::SecretMissing)),
            (FrameKind::Handshake, None) => Err(self.refuse(Status::NoSecret)),
            _ => Err(Status::Malformed.into()),
        }
    }

    fn check_dialer_user(&mut self) -> Result<(), Fault> {
        let Err(stranger) = peer_user::check_peer(&self.stream) else { return Ok(()) };
        // A dialer that gave up while this node was stalled is not worth a warning.
        if stranger == Stranger::NoOwner && self.read_closed {
            return Err(Status::Disconnected.into());
        }

        self.sender.push_user_refusal(Refusal::of(&stranger));
        self.rejection = Some(Rejection::Peer(stranger));
        Err(Fault::Refused(Status::SecretMissing))
    }

    /// Once a node has exited, another user can listen at its address and answer in its name.
    fn check_acceptor_user(&mut self) -> Result<(), Fault> {
        let is_remote = matches!(&self.stream, Stream::Tcp(stream)
            if stream.peer_addr().is_ok_and(|peer| !peer.ip().to_canonical().is_loopback()));
        if is_remote {
            return Ok(());
        }

        match peer_user::check_peer(&self.stream) {
            Ok(()) => Ok(()),
            Err(Stranger::NoOwner) if self.read_closed => Err(Status::Disconnected.into()),
            Err(stranger) => {
                self.rejection = Some(Rejection::Peer(stranger));
                Err(Status::SecretMissing.into())
            }
        }
    }

    /// Queues a rejection with its reason.
    fn refuse(&mut self, reason: Status) -> Fault {
        self.sender.push_refusal(reason);
        Fault::Refused(reason)
    }

    fn enable_encryption(&mut self, keys: LinkKeys) {
        self.sender.enable_encryption(keys.send);
        self.receiver.expect_sealed(keys.receive);
    }

    /// Processes the acceptor's reply to our Hello. If we have a secret, no reply can downgrade the
    /// connection to plaintext.
    fn on_acceptor_hello(
        &mut self,
        local: &Hello,
        handshake: Option<Handshake>,
        frame: &RawFrame<'_>,
        context: &mut ReadContext<'_>,
    ) -> Result<(), Fault> {
        let check = |acceptor: &Hello| {
            handshake::check_acceptor(local, acceptor).map_err(|mismatch| Fault::Down {
                reason: mismatch.reason,
                wrong_node: mismatch.wrong_node,
            })
        };
        match (frame.header.kind, handshake) {
            (FrameKind::Hello, None) => {
                let acceptor = decode_hello(frame, |_| local.sender)?;
                check(&acceptor)?;
                if context.is_private {
                    self.check_acceptor_user()?;
                }
                self.establish(*local, acceptor.of_acceptor(), context)
            }
            (FrameKind::Handshake, Some(handshake)) => {
                let (payload, keys) = handshake.finish(frame.body())?;
                let acceptor: Hello = codec::decode(&payload, HELLO_BODY_BYTES_MAX)?;
                check(&acceptor)?;
                self.enable_encryption(keys);
                self.sender.push_hello(local, acceptor.sender)?;
                self.establish(*local, acceptor.of_acceptor(), context)
            }
            (FrameKind::Refusal, _) => {
                self.rejection = Refusal::decode(frame.body()).map(Rejection::Refused);
                Err(refusal_reason(frame.header.request).into())
            }
            (FrameKind::Hello, Some(_)) => Err(Status::NoSecret.into()),
            (FrameKind::Handshake, None) => Err(Status::SecretMissing.into()),
            (FrameKind::Message | FrameKind::VersionQuestion, _) => Err(Status::Malformed.into()),
        }
    }

    fn reject_level(&mut self, level: Level) -> Fault {
        self.rejection = Some(Rejection::Level(level));
        Status::WrongVersion.into()
    }

    fn establish(
        &mut self,
        local: Hello,
        peer: Hello,
        context: &mut ReadContext<'_>,
    ) -> Result<(), Fault> {
        let endpoints = |from: &Hello, to: &Hello| Endpoints {
            cluster: from.cluster,
            sender: from.sender,
            receiver: to.sender,
        };
        let (outgoing, incoming) = (endpoints(&local, &peer), endpoints(&peer, &local));
        self.lane = local.lane;
        self.peer_level = peer.level;

        if peer.level < Level::OLDEST {
            let fault = self.reject_level(peer.level);
            if !self.link.is_incoming() {
                return Err(fault);
            }
            self.phase = Phase::Outdated { outgoing, incoming };
            return Ok(());
        }

        self.phase = Phase::Up { outgoing, incoming };
        self.liveness = Liveness::new(&local);
        self.level = handshake::link_level(&local, &peer);
        self.is_client = peer.kind == ProcessKind::Client;
        self.carries_session = local.kind == ProcessKind::Client && local.lane == Lane::Control;
        if self.carries_session {
            self.stream.outlast_outages();
        }
        self.since = context.now;
        context.events.push(LinkEvent::Up { link: self.link, peer });
        Ok(())
    }

    /// Replies to a dialer with a different protocol version, so that it can read our version from
    /// the header.
    fn on_wrong_version(&mut self, context: &ReadContext<'_>) -> Fault {
        match (&self.phase, context.identity) {
            (Phase::AwaitingHello, _) if context.secret.is_some() => {
                self.refuse(Status::WrongVersion)
            }
            (Phase::AwaitingHello, Some(identity)) => {
                let answer = handshake::answer(identity, Lane::Control);
                match self.sender.push_hello(&answer, 0) {
                    Ok(_) => Fault::Refused(Status::WrongVersion),
                    Err(status) => status.into(),
                }
            }
            _ => Status::WrongVersion.into(),
        }
    }

    /// Returns the time by which the connection must make progress, or an error if that time has
    /// passed.
    pub(crate) fn check_deadlines(&mut self, now: Time, congested: bool) -> Result<Time, Status> {
        // Delays that this side causes do not count against the peer.
        if self.throttled {
            self.write_progress = now;
        }
        if self.throttled || self.paused || self.readable {
            self.read_progress = now;
        }
        if self.is_probing != self.liveness.needs_probes() {
            self.is_probing = !self.is_probing;
            self.stream.set_probing(self.is_probing);
        }
        let mut deadline = match &self.phase {
            Phase::Connecting { others, .. } => self.since + connect_timeout(others),
            Phase::AwaitingReply { .. }
            | Phase::AwaitingHello
            | Phase::Authenticating { .. }
            | Phase::Outdated { .. } => self.since + limits::HANDSHAKE_TIMEOUT,
            Phase::Closing { .. } => self.since + limits::CLOSE_LINGER,
            Phase::Up { .. } => self.liveness.next_deadline(),
        };
        if self.is_up() && self.receiver.is_amid_frame() {
            deadline = deadline.min(self.read_progress + limits::FRAME_TIMEOUT);
        }
        if self.is_up() && self.sender.queued_bytes() > 0 {
            let use_short_timeout = congested && self.is_client;
            deadline = deadline.min(self.write_progress + stall_timeout(use_short_timeout));
        }
        if now >= deadline { Err(Status::TimedOut) } else { Ok(deadline) }
    }
}

/// Timeout for one of a host's addresses. It is short while `others` remain, so that an
/// unresponsive address does not use up the whole dial timeout.
pub(crate) fn connect_timeout(others: &VecDeque<Target>) -> Duration {
    if others.is_empty() { limits::HANDSHAKE_TIMEOUT } else { limits::NEXT_ADDRESS_AFTER }
}

/// How long a send queue may go without progress.
pub(crate) fn stall_timeout(congested: bool) -> Duration {
    if congested { limits::CONGESTED_STALL_TIMEOUT } else { limits::SEND_STALL_TIMEOUT }
}

/// Decodes the status in a refusal frame. The frame is unauthenticated, so only the statuses that
/// an acceptor really sends are allowed. Anything else is `Malformed`.
fn refusal_reason(number: u64) -> Status {
    let allowed =
        [Status::SecretMissing, Status::WrongSecret, Status::NoSecret, Status::WrongVersion];
    let reason = allowed.into_iter().find(|status| u64::from(status.number()) == number);
    reason.unwrap_or(Status::Malformed)
}

/// Decodes a Hello and checks it against the cluster, sender and receiver in the frame header.
fn decode_hello(
    frame: &RawFrame<'_>,
    expected_receiver: impl FnOnce(&Hello) -> u64,
) -> Result<Hello, Status> {
    let hello: Hello = codec::decode(frame.body(), HELLO_BODY_BYTES_MAX)?;
    let receiver = expected_receiver(&hello);
    let names = Endpoints { cluster: hello.cluster, sender: hello.sender, receiver };
    if frame.header.names == names { Ok(hello) } else { Err(Status::Malformed) }
}
