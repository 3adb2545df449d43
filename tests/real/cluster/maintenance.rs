//! `dfs status`, `dfs drain` and `dfs can-stop` with failed hosts, dead members and full nodes.

use std::time::Duration;

use dfs_test_support::http::{get, http_address};
use dfs_test_support::{
    Cluster, Node, Options, StartingNode, TempDir, dfs_with, free_port, random_bytes, wait_until,
};
use serde_json::Value;

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);

fn start_node(cluster: &mut Cluster, listen: &str, options: &[&str]) {
    let log = cluster.temp.path().join(format!("node{}.log", cluster.nodes.len()));
    let others = cluster.addresses();
    let start: &[&str] = if others.is_empty() { &["--bootstrap"] } else { &["--join", &others] };
    let arguments = [&["--listen", listen], start, options].concat();
    cluster.nodes.push(StartingNode::spawn(&arguments, &log).ready());
}

/// Starts a node at 127.0.0.N for each N, so that each N counts as a host.
fn on_hosts(hosts: &[u8]) -> Cluster {
    let mut cluster = Cluster::start(0);
    for host in hosts {
        start_node(&mut cluster, &format!("127.0.0.{host}:0"), &["--memory", "64MiB"]);
    }
    cluster
}

/// The text of the problem with this code, if the leader reports it.
fn problem(status: &Value, code: &str) -> Option<String> {
    let found = status["problems"].as_array()?.iter().find(|problem| problem["code"] == code)?;
    Some(found["text"].as_str()?.to_string())
}

fn wait_for_status(cluster: &Cluster, what: &str, holds: impl Fn(&Value) -> bool) {
    wait_until(TIMEOUT, what, || {
        let status = cluster.dfs_json(&["status"]);
        status["from_leader"] == true && status["repair"]["known"] == true && holds(&status)
    });
}

#[test]
fn p3_data_survives_loss_of_multi_node_host() {
    for hosts in [&[1, 1, 2, 2, 3, 3][..], &[1, 1, 1, 1, 1, 2, 3]] {
        let mut cluster = on_hosts(hosts);
        let bytes = random_bytes(1, 24 * MIB);
        cluster.dfs_input(&["put", "-", "/file"], &bytes).ok();
        wait_for_status(&cluster, "a safe layout", |status| status["health"] == "healthy");
        assert_eq!(
            cluster.dfs_json(&["status"])["nodes"][0]["zone"],
            "",
            "a node started without --zone reports no zone"
        );
        let lost = cluster.nodes.iter_mut().filter(|node| node.address.starts_with("127.0.0.1:"));
        lost.for_each(|node| node.kill());
        assert!(cluster.dfs_ok(&["cat", "/file"]) == bytes);
    }
}

#[test]
fn status_warns_about_critical_host() {
    let cluster = on_hosts(&[1, 1, 2]);
    cluster.dfs_ok(&["mkdir", "/used"]);
    wait_for_status(&cluster, "the warning", |status| {
        problem(status, "HOST_RISK").is_some_and(|text| text.contains("127.0.0.1"))
    });
}

#[test]
fn save_warns_that_it_may_not_fit_once_a_node_is_gone_for_good() {
    let start =
        |count| Cluster::start_with(count, Options { memory: "32MiB", ..Options::default() });
    let (mut cluster, temp) = (start(4), TempDir::new());
    let saves = temp.path().to_str().unwrap();
    // Three nodes can barely hold these 21 MiB, and only in small chunks, which spread evenly.
    let files = TempDir::new();
    for seed in 0..21 * 16 {
        files.file(&seed.to_string(), &random_bytes(seed, MIB / 16));
    }
    cluster.dfs_ok(&["put", "-r", files.path().to_str().unwrap(), "/files"]);

    cluster.nodes[3].kill();
    wait_for_status(&cluster, "a dead node", |status| problem(status, "NODE_DOWN").is_some());
    let saved = cluster.dfs(&["save", saves]).text();
    assert!(!saved.contains("may not fit"), "{saved}");

    cluster.dfs_ok(&["drain", &cluster.nodes[3].address]);
    let saved = cluster.dfs(&["save", saves]).text();
    assert!(saved.contains("may not fit") && saved.contains("room for 16.0MiB"), "{saved}");
    let refusal = start(3).dfs(&["restore", saves]).failed();
    assert!(refusal.contains("needs"), "{refusal}");
}

#[test]
fn drain_removes_a_dead_member() {
    let mut cluster = Cluster::start(4);
    cluster.dfs_input(&["put", "-", "/file"], &random_bytes(2, 8 * MIB)).ok();
    cluster.nodes[3].kill();
    wait_for_status(&cluster, "a dead node", |status| problem(status, "NODE_DOWN").is_some());
    cluster.dfs_ok(&["drain", &cluster.nodes[3].address]);
    wait_for_status(&cluster, "three members", |status| {
        status["nodes"].as_array().unwrap().len() == 3 && problem(status, "NODE_DOWN").is_none()
    });
}

#[test]
fn drain_fails_if_the_node_crashes_with_the_only_replicas() {
    for restarts in [false, true] {
        let mut cluster = Cluster::start(0);
        start_node(&mut cluster, "127.0.0.1:0", &["--memory", "256MiB", "--replicas", "1"]);
        cluster.add();
        cluster.add();
        cluster.dfs_input(&["put", "-", "/file"], &random_bytes(3, 40 * MIB)).ok();
        // No other test listens at this host, so the port is still free after the crash.
        start_node(&mut cluster, "127.0.46.1:0", &["--memory", "1GiB", "--rate", "2MiB"]);
        let nodes = cluster.addresses();
        let address = cluster.nodes[3].address.clone();
        wait_for_status(&cluster, "chunks on the fourth node", |status| {
            let mut nodes = status["nodes"].as_array().unwrap().iter();
            nodes.any(|node| node["address"] == *address && node["recorded"].as_u64() >= Some(8))
        });
        let error = std::thread::scope(|scope| {
            let drain =
                scope.spawn(|| dfs_test_support::dfs_with(&nodes, &["drain", &address], None));
            wait_for_status(&cluster, "the drain", |status| {
                problem(status, "NODE_LEAVING").is_some()
            });
            cluster.nodes[3].kill();
            if restarts {
                start_node(&mut cluster, &address, &["--memory", "256MiB"]);
            }
            drain.join().unwrap().failed()
        });
        assert!(error.contains("`dfs fsck`"), "{error}");
        wait_for_status(&cluster, "the loss", |status| problem(status, "DATA_LOST").is_some());
    }
}

#[test]
fn status_and_can_stop_report_insufficient_space() {
    let mut cluster = Cluster::start(0);
    for memory in ["128MiB", "16MiB", "16MiB", "128MiB"] {
        start_node(&mut cluster, "127.0.0.1:0", &["--memory", memory]);
    }
    cluster.dfs_input(&["put", "-", "/file"], &random_bytes(4, 30 * MIB)).ok();
    wait_until(TIMEOUT, "a refusal", || {
        cluster.dfs(&["can-stop", &cluster.nodes[3].address]).failed().contains("lack space")
    });
    cluster.nodes[3].kill();
    wait_for_status(&cluster, "blocked repair", |status| {
        problem(status, "COPIES_MISSING").is_some_and(|text| text.contains("no node has space"))
    });
}

#[test]
fn shutdown_names_the_node_that_it_missed() {
    let mut cluster = on_hosts(&[1, 2, 3, 4]);
    let crashed = cluster.nodes[2].address.clone();
    wait_for_status(&cluster, "three voters", |status| problem(status, "TOO_FEW_NODES").is_none());
    cluster.nodes[2].kill();
    wait_for_status(&cluster, "a new voter", |status| {
        problem(status, "NODE_DOWN").is_some_and(|text| text.contains("taken over"))
    });
    cluster.nodes[3].pause();
    let error = cluster.dfs(&["shutdown", "--yes"]).failed();
    assert!(error.contains(&cluster.nodes[3].address) && !error.contains(&crashed), "{error}");
    assert!(cluster.nodes[..2].iter_mut().all(|node| node.wait(TIMEOUT).success()));
}

#[test]
fn conflicting_clusters_halt_a_rolling_restart() {
    let mut cluster = Cluster::start(0);
    let port = free_port();
    let hosts = [1, 2].map(|host| format!("127.0.58.{host}:{port}"));
    let options = ["--memory", "64MiB", "--http", "127.0.0.1:0"];
    hosts.iter().for_each(|host| start_node(&mut cluster, host, &options));
    cluster.dfs_input(&["put", "-", "/file"], b"first").ok();
    cluster.nodes[0].signal(libc::SIGTERM);
    assert!(cluster.nodes[0].wait(TIMEOUT).success());
    // The bootstrap node restarts, and is written to before it hears from its cluster.
    cluster.nodes[1].pause();
    let mut second = Cluster::start(0);
    start_node(&mut second, &hosts[0], &options);
    second.dfs_input(&["put", "-", "/file"], b"second").ok();
    cluster.nodes[1].resume();
    let readiness = |node: &Node| get(&http_address(node), "/readyz", &[]);
    for (node, content) in [(&cluster.nodes[1], "first"), (&second.nodes[0], "second")] {
        wait_until(TIMEOUT, "a conflict", || readiness(node).2.contains("another cluster"));
        assert_eq!(readiness(node).0, 503);
        let dfs = |arguments: &[&str]| dfs_with(&node.address, arguments, None);
        assert!(dfs(&["status"]).stdout().starts_with("Critical: another cluster"));
        assert!(dfs(&["can-stop", &node.address]).failed().contains("another cluster"));
        assert_eq!(dfs(&["cat", "/file"]).stdout(), content);
    }
}
