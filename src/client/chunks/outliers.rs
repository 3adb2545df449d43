//! Outlier detection: finds nodes that transfer chunks much more slowly than the others.
//!
//! For each node, the client compares the time spent waiting with the work done. A node is an
//! outlier if it took several times as long as the median of the others would have. The test is
//! relative, so a slow network or a uniformly slow cluster has no outliers. It uses service time
//! instead of latency, so a long queue does not count against a node.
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
    /// Completed requests, and their work in bytes.
    requests: u32,
    work: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    measured: Measurement,
    /// `measured.busy` is complete up to this time.
    updated: Time,
    /// Requests in flight, and the work of the newest one.
    in_flight: u32,
    last_work: u64,
    /// When the node was last found to be an outlier, and how long it is avoided from then.
    avoided_since: Time,
    avoided_for: Duration,
}

impl Progress {
    fn update(&mut self, now: Time) {
        if self.in_flight > 0 && !self.is_avoided(now) {
            // Cap the elapsed time. A longer gap between two reviews means that this process was
            // not running, which must not count against the node.
            self.measured.busy += now.since(self.updated).min(2 * REVIEW_INTERVAL);
        }
        self.updated = now;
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
        let Measurement { busy, requests, work } = self.measured;
        let expected = usual_cost * (work + self.last_work) as f64;
        let excess = busy.saturating_sub(ALLOWANCE + ALLOWANCE_PER_REQUEST * requests);
        excess.as_secs_f64() > SLOWDOWN_MIN * expected
    }
}

#[derive(Debug, Default)]
pub(super) struct Outliers {
    nodes: BTreeMap<NodeId, Progress>,
}

impl Outliers {
    pub(super) fn on_request(&mut self, now: Time, node: NodeId, bytes: u64) {
        let progress = self.nodes.entry(node).or_default();
        progress.update(now);
        progress.in_flight += 1;
        progress.last_work = bytes + REQUEST_BYTES;
    }

    /// Called when a request succeeds, fails or is canceled.
    pub(super) fn on_end(&mut self, now: Time, node: NodeId) {
        if let Some(progress) = self.nodes.get_mut(&node) {
            progress.update(now);
            progress.in_flight -= 1;
        }
    }

    /// Records a successful transfer of `bytes`.
    pub(super) fn on_transferred(&mut self, now: Time, node: NodeId, bytes: u64) {
        let Some(progress) = self.nodes.get_mut(&node).filter(|progress| !progress.is_avoided(now))
        else {
            return;
        };
        let Measurement { busy, requests, work } = &mut progress.measured;
        *requests += 1;
        *work += bytes + REQUEST_BYTES;
        if *requests >= WINDOW_REQUESTS {
            *busy /= 2;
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
    pub(super) fn review(&mut self, now: Time) -> Vec<NodeId> {
        self.nodes.retain(|_, progress| {
            progress.in_flight > 0 || now.since(progress.updated) < FORGET_AFTER
        });
        self.nodes
            .values_mut()
            .filter(|progress| progress.in_flight > 0)
            .for_each(|progress| progress.update(now));
        let mut costs: Vec<f64> = self.nodes.values().filter_map(Progress::cost).collect();
        costs.sort_unstable_by(f64::total_cmp);
        // Avoid at most half of the nodes. If more seem slow, the problem is probably on the
        // client's side.
        let avoided = self.nodes.values().filter(|progress| progress.is_avoided(now)).count();
        let allowed = (self.nodes.len() / 2).saturating_sub(avoided);
        let is_outlier = |progress: &Progress| {
            // An outlier's cost is above the median, so dropping the highest cost gives the median
            // of the other nodes.
            let others = &costs[..costs.len() - usize::from(progress.cost().is_some())];
            others.get(others.len() / 2).is_some_and(|&median| progress.is_outlier(median))
        };
        let mut found = Vec::new();
        for (&node, progress) in
            self.nodes.iter_mut().filter(|(_, progress)| is_outlier(progress)).take(allowed)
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
                found.extend(outliers.review(now).iter().map(|node| (node.0, millis)));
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
    fn at_most_half_of_nodes_are_avoided() {
        assert_eq!(outliers_among(&[2, 5000, 5000, 5000, 5000]).len(), 2);
    }
}
