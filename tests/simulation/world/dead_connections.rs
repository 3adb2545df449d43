//! Connections whose packets are dropped without notice, while new ones work.
//!
//! The product's `Liveness` decides when the dialer gives up. This models the kernel beneath it.

use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_runtime::net::liveness::{TcpState, Verdict};

use super::network::{Arrival, ConnectionId, EndState, Host, Pid};
use super::{Event, MILLISECOND, SECOND, World};

/// TCP's first retransmission timeout, which doubles each time.
const RETRANSMIT_AFTER: u64 = 200 * MILLISECOND;

/// The dialer's kernel on a dead connection.
#[derive(Debug, Default)]
pub struct DeadPath {
    since: u64,
    sending_since: Option<u64>,
    probing_since: Option<u64>,
    /// Whether a proxy acknowledges the packets, and then drops their data.
    is_acknowledged: bool,
    /// Whether the kernel has given up on the connection, and answers its packets with a reset.
    is_given_up: bool,
}

impl DeadPath {
    /// The reason that the acceptor's transport reports, if sending this many bytes gets a reset.
    pub(super) fn reset_reason(&self, now: u64, queued_bytes: usize) -> Option<Status> {
        let silence = Duration::from_nanos(now - self.since);
        let tcp = TcpState { silence, queued_bytes, ..TcpState::default() };
        let reason = if tcp.was_unreachable() { Status::TimedOut } else { Status::Disconnected };
        self.is_given_up.then_some(reason)
    }

    fn state(&self, now: u64) -> TcpState {
        if self.is_acknowledged {
            return TcpState::default();
        }

        let unanswered = match (self.sending_since, self.probing_since) {
            (Some(since), _) => u64::from(((now - since) / RETRANSMIT_AFTER + 1).ilog2()),
            (None, Some(since)) => (now - since).div_ceil(SECOND),
            (None, None) => 0,
        };
        TcpState {
            silence: Duration::from_nanos(now - self.since),
            unanswered: unanswered.min(u8::MAX.into()) as u8,
            queued_bytes: self.sending_since.is_some().into(),
            ..TcpState::default()
        }
    }
}

impl World {
    /// Silently drops each connection of the host with this probability.
    pub fn drop_connections(&mut self, host: Host, percent: u64) {
        self.record("drop connections", host as u64, percent);
        let ends = self.pid_on(host).map(|pid| self.network.ends_of(pid));
        for (id, _) in ends.unwrap_or_default() {
            if self.random.chance(percent, 100) {
                let connection = self.network.connections.get_mut(&id).expect("just listed");
                connection.dead.get_or_insert(DeadPath { since: self.now, ..DeadPath::default() });
                self.schedule(self.now, Event::LivenessCheck(id));
            }
        }
    }

    /// Makes the kernel on this host give up on its dead connections, without a word to the nodes.
    pub fn give_up_connections(&mut self, host: Host) {
        self.record("give up connections", host as u64, 0);
        let dialed = self.network.connections.values_mut().filter(|it| it.ends[0].host == host);
        dialed.filter_map(|it| it.dead.as_mut()).for_each(|path| path.is_given_up = true);
    }

    /// Delivers what the kernel on this host is still retransmitting on dead connections, including
    /// their end if it has closed them. Returns the number of frames.
    pub fn retransmit_from(&mut self, host: Host) -> usize {
        self.record("retransmit", host as u64, 0);
        let mut late = Vec::new();
        for (id, connection) in &mut self.network.connections {
            if connection.ends[0].host == host && connection.dead.take().is_some() {
                late.extend(connection.ends[1].stalled.drain(..).map(|arrival| (*id, arrival)));
            }
        }

        let frames = late.iter().filter(|(_, it)| matches!(it, Arrival::Frame(_))).count();
        late.into_iter().for_each(|(id, arrival)| self.send(id, 1, arrival, 0));
        frames
    }

    /// Makes a proxy stop forwarding the present connections of the process.
    pub fn stall_proxy(&mut self, pid: Pid) {
        for (id, _) in self.network.ends_of(pid) {
            let connection = self.network.connections.get_mut(&id).expect("just listed");
            connection.dead = Some(DeadPath { is_acknowledged: true, ..DeadPath::default() });
            self.schedule(self.now, Event::LivenessCheck(id));
        }
    }

    pub(super) fn on_dialer_sent(&mut self, id: ConnectionId, is_request: bool) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        connection.liveness.on_sent(Time(self.now), is_request);
        if let Some(path) = connection.dead.as_mut().filter(|path| path.sending_since.is_none()) {
            path.sending_since = Some(self.now);
            self.schedule(self.now, Event::LivenessCheck(id));
        }
    }

    pub(super) fn check_liveness(&mut self, id: ConnectionId) {
        let now = self.now;
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        let is_up = connection.ends[0].state == EndState::Up;
        let Some(path) = connection.dead.as_mut().filter(|_| is_up) else { return };
        let verdict = connection.liveness.check(Time(now), || path.state(now));
        if connection.liveness.needs_probes() {
            path.probing_since.get_or_insert(now);
        }
        let (dialer, next) = (connection.ends[0].pid, connection.liveness.next_deadline());
        if verdict == Verdict::Dead {
            self.deliver(id, 0, Arrival::Down(Status::Disconnected, None));
        } else if next != Time::NEVER {
            self.schedule(next.0, Event::LivenessCheck(id));
        }
        if verdict != Verdict::Alive {
            self.suspect_connections(dialer);
        }
    }

    /// Skips the connections that work, whose probes would be answered.
    fn suspect_connections(&mut self, dialer: Pid) {
        for (id, end) in self.network.ends_of(dialer) {
            let connection = self.network.connections.get_mut(&id).expect("just listed");
            if end == 0 && connection.dead.is_some() && !connection.liveness.needs_probes() {
                connection.liveness.suspect(Time(self.now));
                self.schedule(self.now, Event::LivenessCheck(id));
            }
        }
    }
}
