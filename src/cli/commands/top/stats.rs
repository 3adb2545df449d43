//! Computes the per-second rates that `dfs top` shows from two successive activity reports, which
//! contain cumulative counters.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::activity::{Latency, Tally};
use dfs_proto::health;
use dfs_proto::types::NodeId;
use dfs_proto::wire::activity::{ClientActivity, NodeActivity, Operation};
use dfs_proto::wire::message::{ClusterActivity, MemberReport};
use serde_json::{Value, json};

/// Time between two reports.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// Per-second rates and latency over the interval between two reports.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    /// For a node, counts only operations that applications wait for (see
    /// [`Operation::is_application_traffic`]). For a client, counts all requests.
    pub operations: f64,
    /// Latency histogram for the interval.
    pub latency: Latency,
    /// Bytes of file data per second.
    pub written: f64,
    pub read: f64,
}

impl Rates {
    fn add(&mut self, other: &Rates) {
        self.operations += other.operations;
        self.latency.merge(&other.latency);
        self.written += other.written;
        self.read += other.read;
    }
}

/// One node.
#[derive(Clone, Debug)]
pub(crate) struct NodeRow {
    pub report: MemberReport,
    /// `None` if the node did not report its activity.
    pub rates: Option<Rates>,
}

/// One operation type, summed over all nodes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct OperationRow {
    pub operation: Operation,
    pub per_second: f64,
    pub latency: Latency,
    /// Failures per second.
    pub failures: f64,
}

/// One client, summed over all nodes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ClientRow {
    /// As in [`ClientActivity::client`].
    pub client: u32,
    pub host: String,
    /// The latency is empty, because nodes do not track it per client.
    pub rates: Rates,
    /// Breakdown by node.
    pub nodes: Vec<(NodeId, Rates)>,
}

/// Sort order of nodes and clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SortOrder {
    #[default]
    Operations,
    Written,
    Read,
    Name,
}

/// The data for one refresh of the screen.
#[derive(Clone, Debug)]
pub(crate) struct Stats {
    /// A one-sentence summary of the cluster's health.
    pub sentence: String,
    pub severity: health::Severity,
    pub total: Rates,
    pub nodes: Vec<NodeRow>,
    /// Most frequent first.
    pub operations: Vec<OperationRow>,
    pub clients: Vec<ClientRow>,
    /// Paths, each with its lookups, listings and changes per minute. Busiest first.
    pub directories: Vec<(String, u64)>,
    /// Paths, each with its conflicts between clients per minute. Most contended first.
    pub contended: Vec<(String, u64)>,
}

impl Stats {
    /// Computes the rates between two reports.
    pub(crate) fn between(earlier: &ClusterActivity, later: &ClusterActivity) -> Self {
        let pairs: Vec<ReportPair> = later
            .nodes
            .iter()
            .filter_map(|later| {
                let earlier = earlier.nodes.iter().find(|node| node.node == later.node)?;
                let seconds = later.measured_at.since(earlier.measured_at).as_secs_f64();
                (seconds > 0.0).then_some(ReportPair { earlier, later, seconds })
            })
            .collect();
        let node_rates: BTreeMap<NodeId, Rates> =
            pairs.iter().map(|pair| (pair.later.node, pair.rates())).collect();
        let mut total = Rates::default();
        node_rates.values().for_each(|rates| total.add(rates));
        let members = later.status.members.iter().cloned();
        let node = |report: MemberReport| {
            let rates = node_rates.get(&report.member.id).copied();
            NodeRow { report, rates }
        };
        let problems = health::problems(&later.status, None);
        let directories = later.nodes.iter().flat_map(|node| &node.directories);
        let contended = later.status.findings.contended.iter();
        Stats {
            sentence: health::sentence(&later.status, &problems),
            severity: health::severity(&problems),
            total,
            nodes: members.map(node).collect(),
            operations: operations(&pairs),
            clients: clients(&pairs),
            directories: directories.map(|one| (one.path.clone(), one.per_minute)).collect(),
            contended: contended.map(|one| (one.path.clone(), one.per_minute)).collect(),
        }
    }

    /// Sorts nodes and clients by name, or the busiest first.
    pub(crate) fn sort(&mut self, order: SortOrder) {
        let rate = |rates: Option<&Rates>| match (order, rates) {
            (SortOrder::Name, _) | (_, None) => -1.0,
            (SortOrder::Operations, Some(rates)) => rates.operations,
            (SortOrder::Written, Some(rates)) => rates.written,
            (SortOrder::Read, Some(rates)) => rates.read,
        };
        // Break ties by name, so that rows do not jump between refreshes.
        self.nodes.sort_by(|a, b| {
            let by_rate = rate(b.rates.as_ref()).total_cmp(&rate(a.rates.as_ref()));
            by_rate.then(a.report.member.address.cmp(&b.report.member.address))
        });
        self.clients.sort_by(|a, b| {
            let by_rate = rate(Some(&b.rates)).total_cmp(&rate(Some(&a.rates)));
            by_rate.then((&a.host, a.client).cmp(&(&b.host, b.client)))
        });
    }

    /// The output of `dfs top --json`. Times are in seconds, sizes in bytes.
    pub(crate) fn json(&self) -> Value {
        let node = |row: &NodeRow| {
            let member = &row.report.member;
            json!({
                "address": member.address.to_string(),
                "node": member.id.to_string(),
                "leader": row.report.leader,
                "work": row.rates.as_ref().map(rates_json),
            })
        };
        let operation = |row: &OperationRow| {
            json!({
                "operation": row.operation.word(),
                "operations_per_second": row.per_second,
                "failures_per_second": row.failures,
                "latency": latency_json(&row.latency),
            })
        };
        let client = |row: &ClientRow| {
            json!({
                "client": format!("{:08x}", row.client),
                "host": row.host,
                "requests_per_second": row.rates.operations,
                "written_per_second": row.rates.written,
                "read_per_second": row.rates.read,
            })
        };
        let directory =
            |(path, per_minute): &(String, u64)| json!({ "path": path, "per_minute": per_minute });
        json!({
            "sentence": self.sentence,
            "total": rates_json(&self.total),
            "nodes": self.nodes.iter().map(node).collect::<Value>(),
            "operations": self.operations.iter().map(operation).collect::<Value>(),
            "clients": self.clients.iter().map(client).collect::<Value>(),
            "directories": self.directories.iter().map(directory).collect::<Value>(),
            "contended": self.contended.iter().map(directory).collect::<Value>(),
        })
    }
}

/// Two reports of one node.
struct ReportPair<'a> {
    earlier: &'a NodeActivity,
    later: &'a NodeActivity,
    /// The time between them.
    seconds: f64,
}

impl ReportPair<'_> {
    /// Returns a counter's increase per second. A decrease counts as zero; it happens when one of a
    /// client's connections closes.
    fn rate(&self, earlier: u64, later: u64) -> f64 {
        later.saturating_sub(earlier) as f64 / self.seconds
    }

    /// Returns the earlier and later counters of each operation type.
    fn tallies(&self) -> impl Iterator<Item = (Operation, Option<&Tally>, &Tally)> {
        self.later.operations.iter().map(|(operation, tally)| {
            let before = self.earlier.operations.iter().find(|(other, _)| other == operation);
            (*operation, before.map(|(_, tally)| tally), tally)
        })
    }

    fn rates(&self) -> Rates {
        let mut rates = Rates {
            written: self.rate(self.earlier.written, self.later.written),
            read: self.rate(self.earlier.read, self.later.read),
            ..Rates::default()
        };
        let tallies = self.tallies().filter(|(operation, ..)| operation.is_application_traffic());
        for (_, before, now) in tallies {
            rates.latency.merge(&latency_since(before, now));
        }
        rates.operations = rates.latency.count() as f64 / self.seconds;
        rates
    }

    /// Returns a client's rates on this node.
    fn client(&self, later: &ClientActivity) -> Rates {
        let earlier = self.earlier.clients.iter().find(|earlier| earlier.client == later.client);
        // A node reports only its busiest clients, so a client missing from the earlier report is
        // not necessarily new. Its counters may cover a much longer time, so report no activity.
        let Some(earlier) = earlier else { return Rates::default() };
        Rates {
            operations: self.rate(earlier.requests, later.requests),
            written: self.rate(earlier.written, later.written),
            read: self.rate(earlier.read, later.read),
            ..Rates::default()
        }
    }
}

/// The latencies of the operations that happened after `before`.
fn latency_since(before: Option<&Tally>, now: &Tally) -> Latency {
    before.map_or(now.latency, |before| now.latency.since(&before.latency))
}

/// Sums each operation type over all nodes, omitting idle types.
fn operations(pairs: &[ReportPair]) -> Vec<OperationRow> {
    let failed = |tally: &Tally| tally.failures.iter().map(|(_, count)| count).sum::<u64>();
    let mut rows: BTreeMap<Operation, OperationRow> = BTreeMap::new();
    for pair in pairs {
        for (operation, before, now) in pair.tallies() {
            let latency = latency_since(before, now);
            let new = OperationRow {
                operation,
                per_second: 0.0,
                latency: Latency::default(),
                failures: 0.0,
            };
            let row = rows.entry(operation).or_insert(new);
            row.per_second += latency.count() as f64 / pair.seconds;
            row.latency.merge(&latency);
            row.failures += pair.rate(before.map_or(0, failed), failed(now));
        }
    }
    let mut rows: Vec<OperationRow> =
        rows.into_values().filter(|row| row.per_second > 0.0).collect();
    rows.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    rows
}

/// Adds up each client over all nodes.
fn clients(pairs: &[ReportPair]) -> Vec<ClientRow> {
    let mut rows: BTreeMap<u32, ClientRow> = BTreeMap::new();
    for pair in pairs {
        for client in &pair.later.clients {
            let new = ClientRow {
                client: client.client,
                host: client.host.clone(),
                rates: Rates::default(),
                nodes: Vec::new(),
            };
            let row = rows.entry(client.client).or_insert(new);
            let rates = pair.client(client);
            row.rates.add(&rates);
            row.nodes.push((pair.later.node, rates));
        }
    }
    rows.into_values().collect()
}

fn latency_json(latency: &Latency) -> Value {
    json!({
        "count": latency.count(),
        "mean": latency.mean().as_secs_f64(),
        "p50": latency.quantile(0.5).as_ref().map(Duration::as_secs_f64),
        "p99": latency.quantile(0.99).as_ref().map(Duration::as_secs_f64),
    })
}

fn rates_json(rates: &Rates) -> Value {
    json!({
        "operations_per_second": rates.operations,
        "written_per_second": rates.written,
        "read_per_second": rates.read,
        "latency": latency_json(&rates.latency),
    })
}
