//! Standby connections, for fast leader failover.
//!
//! A leader that loses power does not close its connections. A client would notice only after a
//! one-second timeout, or later if it is idle, and the new leader blocks mutations until all
//! clients have reported their delegations to it. Each client therefore stays connected to the two
//! voters most likely to lead next, which announce the new leader as soon as they know it. This
//! also saves the new leader a thousand handshakes.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{NodeId, Term};
use dfs_proto::wire::message::Request;

use super::{Requests, Target};
use crate::io::{Io, Timer, Waiter};

/// Keepalive interval. Busy nodes close idle connections.
const STANDBY_INTERVAL: Duration = Duration::from_secs(limits::LINK_IDLE_MAX.as_secs() / 2);

impl Requests {
    /// Opens the standby connections, or sends keepalives on them.
    pub(crate) fn keep_standby_links(&mut self, io: &mut Io) {
        let standbys =
            io.map.as_ref().map(|map| self.router.choose_standbys(map)).unwrap_or_default();
        for &node in standbys {
            let Some(peer) = io.peer(node) else { continue };
            let timeout = limits::ATTEMPT_TIMEOUT;
            io.send(&peer, Request::Identify, Bytes::new(), timeout, Waiter::Ignored);
        }
        io.arm(io.now + STANDBY_INTERVAL, Timer::Standby);
    }

    /// Schedules the standby connections after a random delay. Short commands then never open them,
    /// and mounts that start together spread their handshakes out.
    pub(super) fn open_standby_links_later(&self, io: &mut Io) {
        let half = STANDBY_INTERVAL / 2;
        let jitter =
            Duration::from_nanos(Random::new(self.session.id.0).below(half.as_nanos() as u64));
        io.arm(io.now + half + jitter, Timer::Standby);
    }

    /// Handles the announcement of a new leader by redirecting pending requests to it.
    pub(crate) fn on_leader_announced(&mut self, io: &mut Io, node: NodeId, term: Term) {
        let is_newer = term > self.session.term.max(self.announced);
        let Some(leader) = io.peer(node).filter(|_| is_newer) else { return };
        self.announced = term;
        self.router.on_announced(leader.clone());
        let mut repeated = Vec::new();
        for (id, pending) in &mut self.pending {
            if !matches!(pending.target, Target::Leader) {
                continue;
            }
            let abandoned = pending.sent.take_if(|(_, peer, _)| peer.address != leader.address);
            if let Some((ticket, ..)) = abandoned {
                io.cancel(ticket);
                pending.uncertain |= pending.number.is_some();
                pending.attempts += 1;
                pending.last_failure = Status::TimedOut;
            }
            repeated.extend((pending.attempts > 0).then_some(*id));
        }
        repeated.into_iter().for_each(|id| self.send(io, id));
        io.advance_timer(io.now, Timer::RenewSession);
    }
}
