//! Outlier detection: finds nodes that transfer chunks much more slowly than the others.
//!
//! For each node, the client compares the time spent waiting with the work done. A node is an
//! outlier if it took several times as long as the median of the others would have. The test is
//! relative, so a slow network or a uniformly slow cluster has no outliers. It uses service time
//! instead of latency, so a long queue does not count against a node.
//!
//! If the client's own link is the bottleneck, TCP shares it very unevenly. A node must therefore
//! also stand out when its time is divided by the number of busy nodes. One that really is slow
//! soon has all requests in flight. Nodes on the client's machine do not use the link, and are no
//! yardstick for the others.
//!
//! An outlier is avoided for a while and then measured again, with exponential backoff.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

/// How often nodes are compared while requests are in flight.
pub(super) const REVIEW_INTERVAL: Duration = Duration::from_millis(15);
/// An outlier takes `SLOWDOWN_MIN` times as long as the other nodes, after subtracting a fixed
/// allowance for scheduling noise and a per-request allowance for network latency.
const SLOWDOWN_MIN: f64 = 4.0;
const ALLOWANCE: Duration = Duration::from_millis(40);
const ALLOWANCE_PER_REQUEST: Duration = Duration::from_millis(3);
/// The same factor on the [`SharedClock`].
const SHARED_SLOWDOWN_MIN: f64 = 2.0;
/// The fixed overhead of a request. A request's *work* is its payload size plus this many bytes.
const REQUEST_BYTES: u64 = 64 << 10;
/// A measurement is halved when it reaches this many requests, so that old ones fade.
const WINDOW_REQUESTS: u32 = 32;
/// Measurements are discarded after a node has been idle for this long.
const FORGET_AFTER: Duration = Duration::from_secs(20);
const AVOID_MIN: Duration = Duration::from_secs(1);
const AVOID_MAX: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug, Default)]
struct Measurement {
    /// The time in which at least one request was in flight.
    busy: Duration,
    /// The same time on the [`SharedClock`].
    shared: Duration,
    /// Completed requests, and their work in bytes.
    requests: u32,
    work: u64,
}

/// Virtual time, as in fair queuing: it runs at 1/n of the speed while n nodes are busy.
#[derive(Debug, Default)]
struct SharedClock {
    time: Time,
    updated: Time,
    busy_nodes: u32,
}

impl SharedClock {
    fn read(&mut self, now: Time) -> Time {
        let elapsed = now.since(std::mem::replace(&mut self.updated, now));
        self.time = self.time + elapsed.min(2 * REVIEW_INTERVAL) / self.busy_nodes.max(1);
        self.time
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    measured: Measurement,
    /// `measured` is complete up to this time, by each clock.
    updated: Time,
    updated_shared: Time,
    /// Requests in flight, and the work of the newest one.
    in_flight: u32,
    last_work: u64,
    /// When the node was last found to be an outlier, and how long it is avoided from then.
    avoided_since: Time,
    avoided_for: Duration,
}

impl Progress {
    fn update(&mut self, now: Time, shared: Time) {
        if self.in_flight > 0 && !self.is_avoided(now) {
            // Cap the elapsed time. A longer gap between two reviews means that this process was
            // not running, which must not count against the node.
            self.measured.busy += now.since(self.updated).min(2 * REVIEW_INTERVAL);
            self.measured.shared += shared.since(self.updated_shared);
        }
        (self.updated, self.updated_shared) = (now, shared);
    }

    fn is_avoided(&self, now: Time) -> bool {
        now < self.avoided_since + self.avoided_for
    }

    /// Seconds per byte of work, if any request has completed.
    fn cost(&self) -> Option<f64> {
        let Measurement { busy, work, .. } = self.measured;
        (work > 0).then(|| busy.as_secs_f64() / work as f64)
    }

    fn is_outlier(&self, usual_cost: f64) -> bool {
        let Measurement { busy, shared, requests, work } = self.measured;
        let expected = usual_cost * (work + self.last_work) as f64;
        let excess = busy.saturating_sub(ALLOWANCE + ALLOWANCE_PER_REQUEST * requests);
        excess.as_secs_f64() > SLOWDOWN_MIN * expected
            && shared.as_secs_f64() > SHARED_SLOWDOWN_MIN * expected
    }
}

#[derive(Debug, Default)]
pub(super) struct Outliers {
    nodes: BTreeMap<NodeId, Progress>,
    clock: SharedClock,
}

impl Outliers {
    pub(super) fn on_request(&mut self, now: Time, node: NodeId, bytes: u64) {
        let progress = self.nodes.entry(node).or_default();
        progress.update(now, self.clock.read(now));
        self.clock.busy_nodes += u32::from(progress.in_flight == 0);
        progress.in_flight += 1;
        progress.last_work = bytes + REQUEST_BYTES;
    }

    /// Called when a request succeeds, fails or is canceled.
    pub(super) fn on_end(&mut self, now: Time, node: NodeId) {
        if let Some(progress) = self.nodes.get_mut(&node) {
            progress.update(now, self.clock.read(now));
            progress.in_flight -= 1;
            self.clock.busy_nodes -= u32::from(progress.in_flight == 0);
        }
    }

    /// Records a successful transfer of `bytes`.
    pub(super) fn on_transferred(&mut self, now: Time, node: NodeId, bytes: u64) {
        let Some(progress) = self.nodes.get_mut(&node).filter(|progress| !progress.is_avoided(now))
        else {
            return;
        };
        let Measurement { busy, shared, requests, work } = &mut progress.measured;
        *requests += 1;
        *work += bytes + REQUEST_BYTES;
        if *requests >= WINDOW_REQUESTS {
            *busy /= 2;
            *shared /= 2;
            *requests /= 2;
            *work /= 2;
            progress.avoided_for = Duration::ZERO;
        }
    }

    /// When the client started avoiding the node, or `None` if the node is not being avoided.
    pub(super) fn avoided_since(&self, now: Time, node: NodeId) -> Option<Time> {
        self.nodes
            .get(&node)
            .filter(|progress| progress.is_avoided(now))
            .map(|progress| progress.avoided_since)
    }

    /// Compares the nodes, and returns the new outliers.
    pub(super) fn review(&mut self, now: Time, off_network: &[NodeId]) -> Vec<NodeId> {
        self.nodes.retain(|_, progress| {
            progress.in_flight > 0 || now.since(progress.updated) < FORGET_AFTER
        });
        self.nodes
            .values_mut()
            .filter(|progress| progress.in_flight > 0)
            .for_each(|progress| progress.update(now, self.clock.read(now)));
        let yardsticks = self.nodes.iter().filter(|(node, _)| !off_network.contains(node));
        let mut costs: Vec<f64> = yardsticks.filter_map(|(_, progress)| progress.cost()).collect();
        costs.sort_unstable_by(f64::total_cmp);
        // Avoid at most half of the nodes. If more seem slow, the problem is probably on the
        // client's side.
        let avoided = self.nodes.values().filter(|progress| progress.is_avoided(now)).count();
        let allowed = (self.nodes.len() / 2).saturating_sub(avoided);
        let is_outlier = |node: &NodeId, progress: &Progress| {
            // An outlier's cost is above the median, so dropping the highest cost gives the median
            // of the other nodes.
            let is_yardstick = progress.cost().is_some() && !off_network.contains(node);
            let others = &costs[..costs.len() - usize::from(is_yardstick)];
            others.get(others.len() / 2).is_some_and(|&median| progress.is_outlier(median))
        };
        let mut found = Vec::new();
        for (&node, progress) in self
            .nodes
            .iter_mut()
            .filter(|(node, progress)| is_outlier(node, progress))
            .take(allowed)
        {
            progress.measured = Measurement::default();
            progress.avoided_since = now;
            progress.avoided_for = (2 * progress.avoided_for).clamp(AVOID_MIN, AVOID_MAX);
            found.push(node);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second of load on nodes with the given service times, in milliseconds per MiB.
    /// Returns each outlier and when it was detected.
    fn outliers_among(service_times: &[u64]) -> Vec<(u64, u64)> {
        let mut outliers = Outliers::default();
        let mut found = Vec::new();
        for millis in 0..1000 {
            let now = Time(0) + Duration::from_millis(millis);
            for (node, _) in (0..).zip(service_times).filter(|(_, time)| millis % **time == 0) {
                if millis > 0 {
                    outliers.on_end(now, NodeId(node));
                    outliers.on_transferred(now, NodeId(node), 1 << 20);
                }
                outliers.on_request(now, NodeId(node), 1 << 20);
            }
            if millis % REVIEW_INTERVAL.as_millis() as u64 == 0 {
                found.extend(outliers.review(now, &[]).iter().map(|node| (node.0, millis)));
            }
        }
        found
    }

    #[test]
    fn slow_nodes_are_detected_before_first_reply() {
        assert_eq!(outliers_among(&[2, 2, 125, 2, 2]), [(2, 60)]);
        assert_eq!(outliers_among(&[2, 5000, 125, 2, 2]), [(1, 60), (2, 60)]);
    }

    #[test]
    fn uniformly_slow_nodes_are_not_outliers() {
        assert_eq!(outliers_among(&[125; 5]), []);
        assert_eq!(outliers_among(&[10, 10, 30]), []);
        assert_eq!(outliers_among(&[500]), []);
    }

    #[test]
    fn uneven_shares_of_one_link_are_not_outliers() {
        assert_eq!(outliers_among(&[50, 50, 50, 60, 60, 200, 400, 500]), []);
    }

    #[test]
    fn at_most_half_of_nodes_are_avoided() {
        assert_eq!(outliers_among(&[2, 5000, 5000, 5000, 5000]).len(), 2);
    }
}
