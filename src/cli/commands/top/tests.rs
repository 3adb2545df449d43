//! Tests the rate computation and rendering of `dfs top` with synthetic activity reports.

use std::time::Duration;

use dfs_proto::activity::{Latency, Tally};
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::activity::{ClientActivity, DirectoryActivity, NodeActivity, Operation};
use dfs_proto::wire::message::ClusterActivity;
use ratatui::Terminal;
use ratatui::backend::TestBackend;

use super::draw::{View, draw};
use super::render_text;
use super::stats::{SortOrder, Stats};
use crate::commands::can_stop::tests::report;

/// Counters of node `id` after `seconds`. Each second adds 10 lookups of 200 us, and 1 MiB written
/// by client 7.
fn activity(id: u64, seconds: u64) -> NodeActivity {
    let mut lookups = Tally::default();
    (0..10 * seconds).for_each(|_| lookups.add(Duration::from_micros(200), None));
    let client = |client: u32, requests: u64| ClientActivity {
        client,
        host: "10.0.0.9".to_string(),
        requests: requests * seconds,
        written: if client == 7 { seconds << 20 } else { 0 },
        read: 0,
    };
    NodeActivity {
        node: NodeId(id),
        measured_at: Time(0) + Duration::from_secs(seconds),
        operations: vec![(Operation::Lookup, lookups)],
        written: seconds << 20,
        clients: vec![client(7, 10), client(8, 20)],
        directories: vec![DirectoryActivity { path: "/busy".to_string(), per_minute: 600 }],
        ..NodeActivity::default()
    }
}

/// Three nodes. The last does not report its activity.
fn cluster(seconds: u64) -> ClusterActivity {
    let mut status = report();
    status.findings.contended = vec![DirectoryActivity { path: "/db".into(), per_minute: 60 }];
    ClusterActivity { status, nodes: vec![activity(1, seconds), activity(2, seconds)] }
}

fn stats() -> Stats {
    let mut stats = Stats::between(&cluster(1), &cluster(3));
    stats.sort(SortOrder::Operations);
    stats
}

#[test]
fn computes_rates_from_counter_deltas() {
    let stats = stats();
    assert_eq!(stats.total.operations, 20.0);
    assert_eq!(stats.total.latency.mean(), Duration::from_micros(200));
    assert_eq!(stats.total.written, f64::from(2 << 20));
    let rates = stats.nodes.iter().map(|row| row.rates.map(|rates| rates.operations));
    assert_eq!(rates.collect::<Vec<_>>(), [Some(10.0), Some(10.0), None]);
    let clients = stats.clients.iter().map(|row| (row.client, row.rates.operations));
    assert_eq!(
        clients.collect::<Vec<_>>(),
        [(8, 40.0), (7, 20.0)],
        "client rates must be summed over both nodes, and sorted busiest first"
    );
    assert_eq!(stats.json()["nodes"][0]["work"]["operations_per_second"], 10.0);
    assert_eq!(stats.json()["contended"][0]["path"], "/db");
}

#[test]
fn new_or_reset_client_counters_count_as_zero() {
    let mut later = cluster(3);
    later.nodes[0].clients[0].client = 9; // Missing from the earlier report.
    later.nodes[0].clients[1].requests = 1; // One of its connections has closed.
    let stats = Stats::between(&cluster(1), &later);
    let rates = stats.clients.iter().map(|row| (row.client, row.rates.operations));
    assert_eq!(rates.collect::<Vec<_>>(), [(7, 10.0), (8, 20.0), (9, 0.0)]);
}

#[test]
fn sorts_clients_by_bytes_written() {
    let mut stats = stats();
    stats.sort(SortOrder::Written);
    assert_eq!(stats.clients[0].client, 7);
}

#[test]
fn name_order_ignores_missing_activity() {
    let mut stats = stats();
    stats.nodes[0].rates = None;
    stats.sort(SortOrder::Name);
    let addresses = stats.nodes.iter().map(|row| row.report.member.address.to_string());
    assert_eq!(addresses.collect::<Vec<_>>(), ["h:1", "h:2", "h:3"]);
}

#[test]
fn large_screen_shows_all_tables() {
    let text = render_text(&stats(), 100, 40);
    for part in [
        "Healthy: 3 nodes",
        "20/s, mean 200us, 99% within 300us",
        "h:1 (leader)",
        "10.0.0.9 00000008",
        "lookup",
        "/busy",
        "/db",
    ] {
        assert!(text.contains(part), "{part} is missing from\n{text}");
    }
}

#[test]
fn wide_characters_are_not_truncated() {
    let mut stats = stats();
    let path = format!("/{}", "\u{6f22}".repeat(20));
    stats.directories = vec![(path.clone(), 600)];
    let text = render_text(&stats, 100, 40);
    assert!(text.contains(&path), "{text}");
}

#[test]
fn shows_latency_in_overflow_bucket() {
    let mut stats = stats();
    for (seconds, shown) in [(3, "99% within 3.0s"), (4, "99% within over 3 s")] {
        stats.total.latency = Latency::default();
        stats.total.latency.add(Duration::from_secs(seconds));
        let text = render_text(&stats, 100, 40);
        assert!(text.contains(shown), "{shown} is missing from\n{text}");
    }
}

fn screen(width: u16, height: u16, view: &View) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(frame, Some(&stats()), view, None)).unwrap();
    terminal.backend().to_string()
}

#[test]
fn small_screen_drops_lower_tables() {
    let small = screen(40, 10, &View::default());
    assert!(
        small.contains("NODE") && small.contains("CLIENT") && !small.contains("busy"),
        "{small}"
    );
    for width in 1..60 {
        for height in 1..20 {
            screen(width, height, &View::default());
        }
    }
}

#[test]
fn one_client_can_be_followed() {
    let view = View { selected: Some(7), follows: true, ..View::default() };
    let text = screen(100, 30, &view);
    assert!(text.contains("10.0.0.9 00000007, all nodes"), "{text}");
    assert!(text.contains("on h:2") && !text.contains("00000008"), "{text}");
}

#[test]
fn help_replaces_tables() {
    let help = screen(100, 30, &View { shows_help: true, ..View::default() });
    assert!(help.contains("follow it") && !help.contains("OPS/S"));
}

#[test]
fn long_paths_keep_their_counts() {
    let mut stats = stats();
    let long = |letter: &str| format!("/start{}/end", letter.repeat(150));
    stats.contended = Vec::from(["x", "\u{6f22}", "\u{202e}"].map(|letter| (long(letter), 4711)));
    for width in [40, 80, 120] {
        let text = render_text(&stats, width, 60);
        let is_whole = |row: &&str| {
            row.starts_with("/start") && row.contains("/end ") && row.ends_with("4711")
        };
        assert_eq!(text.lines().filter(is_whole).count(), 3, "{text}");
        assert!(!text.contains('\u{202e}'));
    }
}
