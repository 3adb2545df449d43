//! Limits rebalancing to a share of the link while clients are active, whatever the link's speed.
//!
//! A node cannot see the traffic between a mount on its machine and other nodes. Those nodes
//! therefore tell it when they serve clients. It then pulls about one chunk at a time, and pauses
//! in proportion to how long that took. Missing replicas are never paced.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

/// A pause is this many times as long as the pull, which leaves clients 4/5 of the link.
const PAUSE_FACTOR: u32 = 4;
/// No paced pull starts while this much is in flight.
const WINDOW_BYTES: u64 = 1 << 20;
/// For how long a sign of client traffic counts.
const ACTIVE_FOR: Duration = Duration::from_secs(1);
/// How often a pulling node is told of client traffic.
const NOTICE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// Until when this node counts as serving clients.
    serves_until: Time,
    paced_until: Time,
    pause_until: Time,
    /// The nodes that need no further notice before `notified_until`.
    notified: BTreeSet<NodeId>,
    notified_until: Time,
}

impl Pacing {
    pub(crate) fn on_client_transfer(&mut self, now: Time) {
        self.serves_until = now + ACTIVE_FOR;
        self.on_notice(now);
    }

    /// Called when a source reports that it serves clients. Only a pull brings the next notice, so
    /// this one must outlast a pause.
    pub(crate) fn on_notice(&mut self, now: Time) {
        self.paced_until = now + 2 * ACTIVE_FOR;
    }

    /// Whether to tell a node that pulls from this one to pace itself.
    pub(crate) fn should_notify(&mut self, now: Time, puller: NodeId) -> bool {
        if now >= self.notified_until {
            self.notified.clear();
            self.notified_until = now + NOTICE_INTERVAL;
        }
        now < self.serves_until && self.notified.insert(puller)
    }

    pub(crate) fn on_pulled(&mut self, now: Time, took: Duration) {
        self.pause_until = self.pause_until.max(now + (took * PAUSE_FACTOR).min(ACTIVE_FOR));
    }

    /// When the next misplaced chunk may be pulled.
    pub(crate) fn next_pull(&self, bytes_in_flight: u64) -> Time {
        let paced = if bytes_in_flight < WINDOW_BYTES { self.pause_until } else { Time::NEVER };
        paced.min(self.paced_until)
    }
}
