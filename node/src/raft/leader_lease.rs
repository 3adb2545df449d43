//! The leader lease, which allows linearizable reads without extra messages.
//!
//! A leader that was suspended may not know that it was deposed, and must not serve stale reads.
//!
//! Every leader message carries a *stamp*, its send time on the leader's clock. Followers echo the
//! newest stamp of their leader. Once a quorum has echoed stamp `s`, no other node was the leader
//! at `s`. Those followers also reject candidates for at least two heartbeat intervals after a
//! leader message, so no other node can be elected before `s` plus two intervals. Stamps are only
//! ever compared with the clock that produced them.
//!
//! The leader therefore serves reads while a quorum has echoed a stamp less than 1.5 intervals old.
//! If the echoed stamps are older, as after a pause, reads wait for one round trip.
//!
//! Monotonic clocks may differ in rate by a third, but must not stop. A leader whose clock stops
//! with its virtual machine can serve stale reads for the rest of its lease when it resumes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

use super::convert::Configuration;

/// How long a leader answers reads after an echoed stamp, in percent of the heartbeat interval.
pub(super) const LEASE_PERCENT: u32 = 150;
/// How long a follower rejects candidates after a message of its leader, in the same unit.
pub(super) const PROMISE_PERCENT: u32 = 200;

// All releases depend on these bounds: a leader serves reads for at most
// 300 ms after a stamp, and a follower rejects candidates for at least 400 ms.
const _: () = assert!(limits::HEARTBEAT_INTERVAL.as_millis() * LEASE_PERCENT as u128 <= 300 * 100);
const _: () =
    assert!(limits::HEARTBEAT_INTERVAL.as_millis() * PROMISE_PERCENT as u128 >= 400 * 100);

/// The leader's latest contact with one peer in this term.
#[derive(Clone, Copy, Debug, Default)]
struct PeerContact {
    /// The newest of the leader's stamps that the peer has echoed; 0 if none.
    echo: Time,
    /// When the last message of this term arrived from the peer.
    at: Time,
}

/// Both sides of the lease: the echoes received as leader, and the stamp to echo as follower.
#[derive(Debug, Default)]
pub(super) struct LeaderLease {
    /// The term that this node leads; 0 if it does not lead.
    leader_term: u64,
    /// Emptied whenever `leader_term` changes.
    heard: BTreeMap<NodeId, PeerContact>,
    /// Set when this node starts to transfer its leadership to another voter in this term. That
    /// voter may be elected before the lease expires. So this node may answer a read only after a
    /// majority has echoed a stamp that was sent after the read arrived.
    lease_dropped: bool,
    /// The term and the leader that this node follows.
    followed: (u64, NodeId),
    /// Newest stamp of `followed`.
    stamp: Time,
}

impl LeaderLease {
    /// Sets the term that this node leads, or 0 if it is not the leader. Called after each step of
    /// the Raft state machine.
    pub(super) fn set_leading(&mut self, term: u64) {
        if self.leader_term != term {
            self.leader_term = term;
            self.heard.clear();
            self.lease_dropped = false;
        }
    }

    /// Disables the lease until the end of this term. Each read then needs echoes of a stamp that
    /// was sent after the read arrived.
    pub(super) fn drop_lease(&mut self) {
        self.lease_dropped = true;
    }

    /// Records a follower's message in the term that this node leads.
    pub(super) fn on_follower(&mut self, now: Time, from: NodeId, echo: Time) {
        let heard = self.heard.entry(from).or_default();
        heard.at = heard.at.max(now);
        // Ignore an echo that is later than this node's clock: this node cannot have sent that
        // stamp.
        if echo <= now {
            heard.echo = heard.echo.max(echo);
        }
    }

    /// Records the stamp of a message from this node's leader.
    pub(super) fn on_leader(&mut self, term: u64, from: NodeId, sent: Time) {
        if self.followed != (term, from) {
            self.followed = (term, from);
            self.stamp = Time(0);
        }
        self.stamp = self.stamp.max(sent);
    }

    /// The stamp to echo in a message of `term` to `to`.
    pub(super) fn echo_for(&self, term: u64, to: NodeId) -> Time {
        if self.followed == (term, to) { self.stamp } else { Time(0) }
    }

    /// When the last message of a peer arrived in the term that this node leads.
    pub(super) fn heard_at(&self, node: NodeId) -> Option<Time> {
        self.heard.get(&node).map(|heard| heard.at)
    }

    /// Forgets peers that are no longer members.
    pub(super) fn retain(&mut self, configuration: &Configuration) {
        self.heard.retain(|&node, _| configuration.contains(node));
    }

    /// Returns the newest time at which a majority of the voters still followed this node; in a
    /// joint configuration, a majority of the old and of the new voters. `None` if no majority has
    /// echoed a stamp.
    fn confirmed(&self, now: Time, me: NodeId, configuration: &Configuration) -> Option<Time> {
        let newest = |voters: &BTreeSet<NodeId>| {
            let echo = |&node: &NodeId| {
                if node == me {
                    now
                } else {
                    self.heard.get(&node).map_or(Time(0), |heard| heard.echo)
                }
            };
            let mut echoes: Vec<Time> = voters.iter().map(echo).collect();
            echoes.sort_unstable();
            echoes.reverse();
            echoes.get(echoes.len() / 2).copied().filter(|&time| time > Time(0))
        };
        let incoming = newest(&configuration.voters)?;
        if configuration.is_joint() {
            newest(&configuration.outgoing).map(|outgoing| incoming.min(outgoing))
        } else {
            Some(incoming)
        }
    }

    /// Whether a read that arrived at `received` may be answered from the state as of `now`.
    pub(super) fn covers(
        &self,
        now: Time,
        received: Time,
        me: NodeId,
        configuration: &Configuration,
        lease: Duration,
    ) -> bool {
        let Some(confirmed) = self.confirmed(now, me, configuration) else { return false };
        self.leader_term != 0
            && (confirmed >= received || (!self.lease_dropped && now < confirmed + lease))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_nanos(90);

    fn configuration(voters: &[u64], outgoing: &[u64]) -> Configuration {
        let set = |ids: &[u64]| ids.iter().map(|&id| NodeId(id)).collect();
        Configuration { voters: set(voters), outgoing: set(outgoing), ..Default::default() }
    }

    #[test]
    fn lease_needs_echoes_from_every_quorum() {
        let three = configuration(&[1, 2, 3], &[]);
        let mut leader_lease = LeaderLease::default();
        leader_lease.set_leading(7);
        let covers = |leader_lease: &LeaderLease, now, received, c: &Configuration| {
            leader_lease.covers(Time(now), Time(received), NodeId(1), c, LEASE)
        };
        assert!(!covers(&leader_lease, 100, 50, &three), "no follower has echoed a stamp");
        leader_lease.on_follower(Time(100), NodeId(2), Time(80));
        assert!(covers(&leader_lease, 100, 99, &three));
        assert!(covers(&leader_lease, 169, 169, &three));
        assert!(!covers(&leader_lease, 170, 170, &three), "the lease counts from the send time");
        assert!(
            covers(&leader_lease, 500, 80, &three),
            "a read needs no lease if it arrived no later than the echoed stamp"
        );
        let joint = configuration(&[1, 2, 3], &[1, 4, 5]);
        assert!(!covers(&leader_lease, 100, 80, &joint));
        leader_lease.on_follower(Time(100), NodeId(5), Time(70));
        assert!(
            covers(&leader_lease, 159, 100, &joint) && !covers(&leader_lease, 160, 100, &joint)
        );
        leader_lease.on_follower(Time(100), NodeId(3), Time(101));
        assert!(
            !covers(&leader_lease, 180, 100, &three),
            "a stamp that is later than now is ignored"
        );
        leader_lease.drop_lease();
        assert!(!covers(&leader_lease, 101, 100, &three) && covers(&leader_lease, 101, 80, &three));
        leader_lease.set_leading(8);
        assert!(!covers(&leader_lease, 101, 80, &three), "echoes of an earlier term prove nothing");
        assert!(
            covers(&leader_lease, 101, 101, &configuration(&[1], &[])),
            "a single voter needs no echoes"
        );
    }

    #[test]
    fn only_the_leader_of_the_term_is_echoed() {
        let mut leader_lease = LeaderLease::default();
        leader_lease.on_leader(3, NodeId(1), Time(50));
        leader_lease.on_leader(3, NodeId(1), Time(40));
        assert_eq!(leader_lease.echo_for(3, NodeId(1)), Time(50));
        assert_eq!(
            (leader_lease.echo_for(4, NodeId(1)), leader_lease.echo_for(3, NodeId(2))),
            (Time(0), Time(0))
        );
        leader_lease.on_leader(4, NodeId(2), Time(10));
        assert_eq!(
            (leader_lease.echo_for(3, NodeId(1)), leader_lease.echo_for(4, NodeId(2))),
            (Time(0), Time(10))
        );
    }
}
