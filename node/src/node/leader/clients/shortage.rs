//! Reclaims reserved space when the cluster is nearly full. Sessions reserve more than their
//! buffered writes need, so a request fails with `NoSpace` only after they have had time to return
//! the surplus. Likewise, holders get time to report that the latest chunks are compressed.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::cluster::capacity;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::SessionId;
use dfs_proto::wire::membership::MemoryPressure;
use dfs_proto::wire::message::Notice;
use dfs_proto::wire::namespace::Op;

use crate::namespace::{Command, Namespace};
use crate::node::data::storage::claims_of;
use crate::node::io::Io;
use crate::node::leader::coherence::caching::Caching;

/// Before failing a request with `NoSpace`, the leader sends `Notice::SpaceShort` to ask clients to
/// release unneeded reservations. It repeats the notice at this interval for
/// `limits::SPACE_ASK_TIME` after the first refusal.
const SPACE_ASK_INTERVAL: Duration = Duration::from_millis(300);
/// The interval between `SpaceShort` notices if the shortage outlasts `limits::SPACE_ASK_TIME`.
const SPACE_ASK_SLOW_INTERVAL: Duration = Duration::from_secs(5);
/// How long holders take to report the size of a committed chunk, besides their batching delay.
const SIZE_REPORT_TIME: Duration = Duration::from_millis(500);
/// How long a stuck node takes to notice freed space, and to report that.
const RELIEF_TIME: Duration = Duration::from_secs(2);

/// Tracks requests that were refused for lack of space while sessions still hold reservations.
#[derive(Debug, Default)]
pub(crate) struct Shortage {
    waits: BTreeMap<Waiter, Wait>,
    /// When the clients were last asked to return reserved space.
    asked: Option<Time>,
    /// Until then, the charge for recent commits, or the pressure on a node, may still drop.
    savings_until: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Waiter {
    /// A session whose operation was refused. Each session has its own timeout, so it may retry for
    /// the full period even if the shortage began much earlier.
    Session(SessionId),
    /// All requests for a larger reservation. Refusing them only makes writes synchronous.
    Reservations,
}

/// A series of refusals in quick succession.
#[derive(Clone, Copy, Debug)]
struct Wait {
    began: Time,
    last_refusal: Time,
    /// The total of all reservations at `last_refusal`.
    reserved: u64,
}

impl Wait {
    fn is_recent(&self, now: Time) -> bool {
        now.since(self.last_refusal) <= 2 * limits::SPACE_ASK_TIME
    }

    fn is_over(&self, now: Time) -> bool {
        now.since(self.began) >= limits::SPACE_ASK_TIME
    }
}

impl Shortage {
    /// Records a refusal. Returns whether the sessions may still need time to return space.
    fn on_refusal(&mut self, now: Time, waiter: Waiter, reserved: u64) -> bool {
        self.waits.retain(|_, wait| wait.is_recent(now));
        let new = Wait { began: now, last_refusal: now, reserved };
        let wait = self.waits.entry(waiter).or_insert(new);
        // Restart an expired wait if reservations have grown since the last refusal, because the
        // sessions have not yet been asked to return the additional space.
        let restart =
            wait.is_over(now) && reserved > wait.reserved && waiter != Waiter::Reservations;
        *wait = if restart { new } else { Wait { began: wait.began, ..new } };
        !wait.is_over(now)
    }

    /// Restarts all waits if a session with a reservation has missed a lease renewal. That session
    /// cannot return space while it is stalled, but it will soon resume or be
    /// [evictable](super::evictions).
    pub(crate) fn wait_for_stalled(&mut self, now: Time, namespace: &Namespace, caching: &Caching) {
        let late = limits::SESSION_RENEW_INTERVAL + SPACE_ASK_INTERVAL;
        let stalled = late..super::evictions::SILENCE_MIN;
        let mut reserving = namespace.sessions().filter(|(_, record)| record.reserved > 0);
        if reserving.any(|(session, _)| stalled.contains(&caching.leases.silence(now, session))) {
            self.waits.values_mut().for_each(|wait| wait.began = now);
        }
    }

    /// Called for a command that succeeded.
    pub(crate) fn on_success(&mut self, io: &Io, namespace: &Namespace, command: &Command) {
        if namespace.compression_saving() > 0 && !claims_of(command).is_empty() {
            let batching = limits::REPAIR_ANNOUNCE_PER_MEMBER * io.map.members.len() as u32;
            self.savings_until = io.now + SIZE_REPORT_TIME + batching;
        }
    }

    /// Called when the log releases a chunk. That may relieve a node that is stuck over its budget.
    pub(crate) fn on_chunk_freed(&mut self, now: Time, namespace: &Namespace) {
        if namespace.pressure() == MemoryPressure::Stuck {
            self.savings_until = now + RELIEF_TIME;
        }
    }

    pub(crate) fn expects_savings(&self, now: Time) -> bool {
        now < self.savings_until
    }

    /// Handles a request that was refused for lack of space. Asks all sessions to return the
    /// reserved space that they do not need. The requesting session is asked too, unless it was
    /// requesting a reservation. Returns whether the client should retry, because the sessions may
    /// still return space.
    pub(crate) fn ask_for_reserved_space(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        session: SessionId,
        op: &Op,
    ) -> bool {
        let usage = namespace.usage();
        let limit = namespace.limits();
        let exempt = matches!(op, Op::SetReservation { .. }).then_some(session);
        // Estimate the space that the operation needs. Returned reservations cannot help if that
        // much is already free, or if an allocation exceeds all free and reserved space together.
        let needed = match op {
            Op::Compact { .. } | Op::CompactFiles(_) => {
                capacity::chunk_charge(limits::CHUNK_BYTES_MAX as u64)
            }
            Op::SetReservation { bytes, .. } => *bytes,
            Op::Allocate { ino, range, .. }
                if namespace.replicas_of(*ino).charge(range.length, namespace.nominal_map())
                    > namespace.spare_for_new() + namespace.reserved_charge() =>
            {
                return false;
            }
            Op::Allocate { range, .. } => range.length + range.length / 8,
            _ => capacity::writeback_charge(
                (limits::WRITE_CHUNKS_MAX * limits::CHUNK_BYTES_MAX) as u64,
                limits::WRITE_PATCHES_MAX as u64,
            ),
        };
        if namespace.reservable(namespace.spare_for_new()) >= needed {
            return false;
        }
        let is_metadata_full = usage.namespace_bytes >= namespace.metadata_limit()
            || usage.inline_bytes + limits::INLINE_WRITE_BYTES_MAX as u64 > limit.inline_bytes_max;
        let exempt_bytes = exempt.map_or(0, |session| namespace.reserved(session));
        if is_metadata_full || usage.reserved_bytes == exempt_bytes {
            return false;
        }
        let waiter = if exempt.is_some() { Waiter::Reservations } else { Waiter::Session(session) };
        let should_wait = self.on_refusal(io.now, waiter, usage.reserved_bytes);
        let interval = if should_wait { SPACE_ASK_INTERVAL } else { SPACE_ASK_SLOW_INTERVAL };
        self.ask(io, namespace, interval, exempt);
        should_wait
    }

    /// Asks for unused reservations while metadata is at its limit. A change within a reservation
    /// is never refused, so they could otherwise take metadata far beyond the limit.
    pub(crate) fn ask_at_metadata_limit(&mut self, io: &mut Io, namespace: &Namespace) {
        let usage = namespace.usage();
        if usage.reserved_bytes > 0 && usage.namespace_bytes >= namespace.metadata_limit() {
            self.ask(io, namespace, SPACE_ASK_INTERVAL, None);
        }
    }

    /// Sends `SpaceShort` to the sessions with reservations, at most once per `interval`.
    fn ask(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        interval: Duration,
        exempt: Option<SessionId>,
    ) {
        if self.asked.is_none_or(|asked| io.now.since(asked) >= interval) {
            self.asked = Some(io.now);
            let reserving = namespace
                .sessions()
                .filter(|(other, record)| Some(*other) != exempt && record.reserved > 0);
            for (other, _) in reserving {
                io.notify_session(other, Notice::SpaceShort);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_restarts_only_if_reservations_have_grown() {
        let mut shortage = Shortage::default();
        let mut now = Time(0);
        for (reserved, should_wait) in [(90, true), (10, false), (20, true), (20, false)] {
            let waiter = Waiter::Session(SessionId(1));
            assert_eq!(shortage.on_refusal(now, waiter, reserved), should_wait);
            now = now + limits::SPACE_ASK_TIME;
        }
    }
}
