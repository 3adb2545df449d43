//! Connection setup for [`Net`]: dials a host's addresses with staggered starts (Happy Eyeballs),
//! and accepts incoming connections within fixed limits.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::link::{Hello, LinkEvent, LinkId, NO_LISTENER};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, NodeId};
use mio::{Registry, Token};
use nix::sys::resource::{Resource, getrlimit};

use super::{
    ACCEPT_RETRY, ACCEPTS_PER_POLL_MAX, CONNECTIONS_MAX, DIAL_ERRORS_MAX, Net, unreachable,
};
use crate::net::connection::{Connection, Fault, Phase, connect_timeout};
use crate::net::peer_user;
use crate::net::resolver::Resolving;
use crate::net::stream::{Stream, Target};
use crate::options::error_text;

/// A lasting shortage of file descriptors is logged again after this time.
const SHORTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Returns [`NO_LISTENER`] if a connect error shows that nothing is listening at the address.
fn refusal_marker(error: &io::Error) -> Option<NodeId> {
    is_refusal(error).then_some(NO_LISTENER)
}

/// Whether a connect error shows that nothing is listening at the address. That includes
/// `NotFound`, because a Unix socket does not exist until the node binds it.
pub fn is_refusal(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
}

fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// Makes a `Net` that listens without a secret accept only its own user and root, and dial only
/// their nodes on this machine. Fails if it could not recognize its own user.
pub fn keep_private(net: &mut Net) -> Result<(), String> {
    net.is_private = true;
    net.listener.iter().try_for_each(peer_user::check_self).map_err(|stranger| {
        format!(
            "without a secret, a node serves only its own user and root, but here its own socket \
             seems to belong to {stranger}; fix that, or add --secret-file FILE, or --insecure to \
             admit every user"
        )
    })
}

impl Net {
    /// Starts connecting, after resolving the host name if necessary.
    pub(super) fn dial(&mut self, link: LinkId, address: &Address, hello: Hello) {
        assert!(!link.is_incoming(), "cannot dial with the ID of an incoming link");
        assert!(!self.links.contains_key(&link), "link IDs are never reused");
        match self.resolver.resolve(self.now, address) {
            Some(targets) => self.dial_targets(link, address, hello, targets.into()),
            None => {
                let address = address.clone();
                self.resolving.push(Resolving { link, address, hello, since: self.now });
                self.sweep_after(limits::HANDSHAKE_TIMEOUT);
            }
        }
    }

    /// Dials the links whose host names have been resolved.
    pub(super) fn dial_resolved(&mut self) {
        for waiting in std::mem::take(&mut self.resolving) {
            match self.resolver.resolve(self.now, &waiting.address) {
                Some(targets) => {
                    self.dial_targets(waiting.link, &waiting.address, waiting.hello, targets.into())
                }
                None => self.resolving.push(waiting),
            }
        }
    }

    /// Fails links whose name resolution has timed out. Returns the next such deadline.
    pub(super) fn expire_unresolved(&mut self) -> Time {
        let now = self.now;
        let is_late = |waiting: &mut Resolving| now >= waiting.since + limits::HANDSHAKE_TIMEOUT;
        let late: Vec<Resolving> = self.resolving.extract_if(.., is_late).collect();
        for Resolving { link, address, .. } in late {
            tracing::debug!(%address, "name resolution timed out");
            self.note_unreachable(&address.to_string(), "name resolution timed out");
            self.report_down(link, Status::TimedOut, None);
        }
        let next = self.resolving.iter().map(|waiting| waiting.since).min();
        next.map_or(Time::NEVER, |since| since + limits::HANDSHAKE_TIMEOUT)
    }

    fn dial_targets(
        &mut self,
        link: LinkId,
        address: &Address,
        hello: Hello,
        mut targets: VecDeque<Target>,
    ) {
        let token = self.take_token();
        match connect_first(&self.registry, token, &mut targets) {
            Ok(stream) => {
                self.sweep_after(connect_timeout(&targets));
                let phase = Phase::Connecting { hello, others: targets, pending: Vec::new() };
                self.connections.insert(
                    token,
                    Connection::new(link, address.to_string(), stream, phase, self.now),
                );
                self.links.insert(link, token);
            }
            Err(error) => {
                self.log_descriptor_shortage(address, &error);
                self.note_dial_error(address.to_string(), &error);
                self.report_down(link, Status::Disconnected, refusal_marker(&error));
            }
        }
    }

    /// Logs an error if a dial failed for lack of file descriptors. To the state machines, that
    /// looks like an unreachable node.
    fn log_descriptor_shortage(&mut self, address: &Address, error: &io::Error) {
        // A failed name lookup does not say why, so also try to get a descriptor.
        if self.now >= self.shortage_log_at
            && (is_shortage(error)
                || self.registry.try_clone().is_err_and(|error| is_shortage(&error)))
        {
            self.shortage_log_at = self.now + SHORTAGE_LOG_INTERVAL;
            let limit = descriptors_max();
            tracing::error!(%address, limit, "cannot connect: too many open files; raise the \
                limit on file descriptors (ulimit -n, or LimitNOFILE with systemd)");
        }
    }

    fn note_dial_error(&mut self, address: String, error: &io::Error) {
        if !is_shortage(error) {
            self.note_unreachable(&address, &error_text(error));
        }
        self.set_dial_error(address, error_text(error));
    }

    fn set_dial_error(&mut self, address: String, error: String) {
        if self.dial_errors.len() >= DIAL_ERRORS_MAX {
            self.dial_errors.clear();
        }
        self.dial_errors.insert(address, error);
    }

    /// Records why a connection ends, if it is an outgoing one that was never of use.
    pub(super) fn note_failed_setup(&mut self, token: Token, reason: Status) {
        let Some(connection) = self.connections.get(&token) else { return };
        if let Some(rejection) =
            connection.rejection.as_ref().filter(|_| !connection.link.is_incoming())
        {
            let (address, error) = (connection.peer.clone(), rejection.to_string());
            unreachable::record(&address, &error, Some(rejection.clone()));
            return self.set_dial_error(address, error);
        }

        let error = match (&connection.phase, reason) {
            (Phase::Connecting { .. }, Status::TimedOut) => "connection timed out",
            (Phase::AwaitingReply { .. }, Status::TimedOut) => "connected, but no response",
            (Phase::AwaitingReply { .. }, Status::Disconnected) => "closed during the handshake",
            (Phase::AwaitingReply { .. }, Status::Malformed) => "not a dfs node",
            (Phase::AwaitingReply { .. }, reason) => reason.text(),
            _ => return,
        };
        self.note_unreachable(&connection.peer, error);
    }

    fn note_unreachable(&self, address: &str, error: &str) {
        let targets = self.resolver.describe(address).map(|targets| targets + ": ");
        unreachable::record(address, &(targets.unwrap_or_default() + error), None);
    }

    /// Forgets the failures of the addresses that have just answered.
    pub(super) fn note_established(&self) {
        for report in &self.reports {
            if let LinkEvent::Up { link, .. } = report
                && let Some(connection) =
                    self.links.get(link).and_then(|it| self.connections.get(it))
            {
                unreachable::forget(&connection.peer);
            }
        }
    }

    pub(super) fn on_connecting(&mut self, token: Token) {
        let secret = self.secret.as_ref().map(|watch| watch.secret().as_ref());
        let Some(connection) = self.connections.get_mut(&token) else { return };
        match connection.is_connected() {
            // The event may have been an error on an earlier attempt, which shares this token. That
            // error must not mark the current attempt as closed.
            Ok(false) => connection.read_closed = false,
            Ok(true) => match connection.on_connected(secret, self.now) {
                Ok(()) => {
                    self.dial_errors.remove(&connection.peer);
                    self.sweep_after(limits::HANDSHAKE_TIMEOUT);
                    self.mark_unsent(token);
                    self.mark_ready(token);
                }
                Err(fault) => self.disconnect(token, fault),
            },
            Err(error) => {
                tracing::debug!(peer = %connection.peer, %error, "cannot connect");
                let address = connection.peer.clone();
                self.note_dial_error(address, &error);
                self.connect_next(token, &error);
            }
        }
    }

    /// Handles the failure of the latest attempt. Falls back to the host's next address, or to an
    /// earlier attempt that is still pending.
    fn connect_next(&mut self, token: Token, error: &io::Error) {
        let Some(connection) = self.connections.get_mut(&token) else { return };
        let Phase::Connecting { others, pending, .. } = &mut connection.phase else { return };
        let next = connect_first(&self.registry, token, others).ok();
        let Some(stream) = next.or_else(|| pending.pop()) else {
            let wrong_node = refusal_marker(error);
            return self
                .disconnect(token, Fault::Down { reason: Status::Disconnected, wrong_node });
        };
        let timeout = connect_timeout(others);
        connection.stream = stream;
        connection.readable = false;
        connection.writable = false;
        connection.read_closed = false;
        connection.since = self.now;
        self.sweep_after(timeout);
    }

    /// Dials the next address in parallel when the latest attempt is slow. The slow attempt
    /// continues, because its address may just be far away. The first attempt to succeed wins.
    pub(super) fn connect_in_parallel(&mut self, token: Token) {
        let Some(connection) = self.connections.get_mut(&token) else { return };
        let Phase::Connecting { others, pending, .. } = &mut connection.phase else { return };
        if let Ok(next) = connect_first(&self.registry, token, others) {
            pending.push(std::mem::replace(&mut connection.stream, next));
        }
        let timeout = connect_timeout(others);
        connection.since = self.now;
        self.sweep_after(timeout);
    }

    pub(super) fn accept(&mut self) {
        if self.now < self.accept_at {
            return;
        }
        let limit = connections_max();
        self.evict_idle(limit);
        for _ in 0..ACCEPTS_PER_POLL_MAX {
            let Some(listener) = &self.listener else { return };
            match listener.accept() {
                Ok((stream, peer)) => self.admit(stream, peer, limit),
                Err(error) => match error.kind() {
                    io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted => {}
                    io::ErrorKind::WouldBlock => {
                        self.accept_at = Time::NEVER;
                        return;
                    }
                    _ => {
                        tracing::warn!(%error, "cannot accept connections");
                        self.accept_at = self.now + ACCEPT_RETRY;
                        return;
                    }
                },
            }
        }
    }

    /// Closes idle incoming connections, longest idle first, so that the next batch of accepts
    /// stays within `limit`. Peers reconnect on demand.
    fn evict_idle(&mut self, limit: usize) {
        let excess = (self.connections.len() + ACCEPTS_PER_POLL_MAX).saturating_sub(limit);
        if excess == 0 {
            return;
        }
        let accepted = self.connections.iter().filter(|(_, conn)| conn.link.is_incoming());
        let idle = accepted.filter(|(_, conn)| conn.is_idle(self.now));
        let mut idle: Vec<(Time, Token)> =
            idle.map(|(&token, conn)| (conn.read_progress, token)).collect();
        idle.sort_unstable();
        for (_, token) in idle.into_iter().take(excess) {
            self.disconnect(token, Status::Busy.into());
        }
    }

    /// Picks the unauthenticated connection to evict, normally the oldest that has not presented a
    /// valid key. A connection with a valid key needs only one more round trip and must survive a
    /// connection flood. However, an attacker could replay a valid first message. So if connections
    /// with a valid key are in the majority, the oldest of those is evicted instead.
    fn eviction_candidate(&self) -> Option<Token> {
        let has_valid_key = |token: &Token| {
            let connection = self.connections.get(token);
            connection.is_some_and(|conn| matches!(conn.phase, Phase::Authenticating { .. }))
        };
        let (authenticating, others): (Vec<Token>, Vec<Token>) =
            self.unauthenticated.iter().copied().partition(has_valid_key);
        let replaceable =
            if others.len() >= authenticating.len() { others } else { authenticating };
        replaceable.first().copied()
    }

    fn admit(&mut self, mut stream: Stream, peer: String, limit: usize) {
        if self.connections.len() >= limit {
            self.counters.refused += 1;
            return self.refusals.log(self.now, &peer, Status::Busy);
        }
        if self.unauthenticated.len() >= limits::UNAUTHENTICATED_MAX
            && let Some(replaced) = self.eviction_candidate()
        {
            self.disconnect(replaced, Status::Busy.into());
        }
        let token = self.take_token();
        if let Err(error) = stream.register(&self.registry, token) {
            tracing::warn!(%peer, %error, "cannot register a connection for events");
            return;
        }
        let link = LinkId(LinkId::INCOMING | self.next_incoming);
        self.next_incoming += 1;
        self.connections
            .insert(token, Connection::new(link, peer, stream, Phase::AwaitingHello, self.now));
        self.unauthenticated.insert(token);
        self.sweep_after(limits::HANDSHAKE_TIMEOUT);
    }

    pub(super) fn take_token(&mut self) -> Token {
        self.last_token.0 += 1;
        self.last_token
    }
}

/// Starts connecting to the first target that does not fail immediately. If all fail, returns the
/// last error.
fn connect_first(
    registry: &Registry,
    token: Token,
    targets: &mut VecDeque<Target>,
) -> io::Result<Stream> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
    while let Some(target) = targets.pop_front() {
        let connected = Stream::connect(&target).and_then(|mut stream| {
            stream.register(registry, token)?;
            Ok(stream)
        });
        match connected {
            Ok(stream) => return Ok(stream),
            Err(error) => {
                tracing::debug!(?target, %error, "cannot connect");
                failure = error;
            }
        }
    }
    Err(failure)
}

fn descriptors_max() -> usize {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft as usize)
}

/// Returns the connection limit. It leaves 1/16 of `RLIMIT_NOFILE` for other uses, such as
/// reloading the secret file.
fn connections_max() -> usize {
    let descriptors = descriptors_max();
    CONNECTIONS_MAX.min(descriptors - descriptors / 16)
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, TcpStream};

    use super::*;
    use crate::clock;
    use dfs_proto::level::Level;
    use dfs_proto::link::{Lane, LinkEvent, ProcessKind, SessionToken};
    use dfs_proto::types::ClusterId;
    use nix::sys::socket::{Backlog, listen};

    /// A listener with a full backlog, which looks like a dead host until the queued connections
    /// are accepted.
    fn silent_listener() -> (TcpListener, Vec<TcpStream>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listen(&listener, Backlog::new(1).unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let mut queued = Vec::new();
        // Linux drops SYNs once the backlog is full.
        while let Ok(stream) = TcpStream::connect_timeout(&address, Duration::from_millis(100)) {
            queued.push(stream);
        }
        (listener, queued)
    }

    /// Dials a host with these two addresses.
    fn dial(net: &mut Net, addresses: [SocketAddr; 2]) {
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
        let host = Address::Tcp { host: "host".into(), port: 1 };
        net.dial_targets(LinkId(1), &host, hello, addresses.map(Target::Tcp).into());
    }

    #[test]
    fn unresponsive_address_falls_back_quickly() {
        let (pending, _queued) = silent_listener();
        let start = clock::now();
        let mut net = Net::new().unwrap();
        let address = net.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
        let answering: SocketAddr = address.to_string().parse().unwrap();
        dial(&mut net, [pending.local_addr().unwrap(), answering]);
        let mut events = Vec::new();
        while events.is_empty() {
            net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
        }
        assert!(matches!(events[0], LinkEvent::Up { .. }), "{events:?}");
        assert!(clock::now().since(start) < limits::HANDSHAKE_TIMEOUT);
    }

    #[test]
    fn slow_address_is_used_if_next_refuses() {
        let (late, _queued) = silent_listener();
        late.set_nonblocking(true).unwrap();
        // The listener is dropped immediately, so this port refuses connections.
        let refusing = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut net = Net::new().unwrap();
        dial(&mut net, [late.local_addr().unwrap(), refusing]);
        // Number of addresses not yet tried, or `None` once connected.
        let untried = |net: &Net| match &net.connections.values().next()?.phase {
            Phase::Connecting { others, .. } => Some(others.len()),
            _ => None,
        };
        let mut accepted = Vec::new();
        let mut events = Vec::new();
        while let Some(left) = untried(&net) {
            if left == 0 {
                accepted.extend(std::iter::from_fn(|| late.accept().ok()));
            }
            net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
        }
        assert!(events.is_empty(), "{events:?}");
        assert_eq!(net.connections(), 1, "the slow address connected");
    }
}
