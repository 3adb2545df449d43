//! `dfs fsck`: detection of lost data and missing replicas, and no false positives under concurrent
//! writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dfs::Client;
use dfs_test_support::{Cluster, Options, random_bytes, wait_until};

const MIB: usize = 1 << 20;

/// Starts three nodes with fault injection enabled, and waits until all have joined.
fn start_cluster() -> Cluster {
    let options = Options { extra: vec!["--debug-faults"], ..Options::default() };
    let cluster = Cluster::start_with(3, options);
    wait_until(Duration::from_secs(60), "not degraded", || {
        cluster.dfs_json(&["status"])["degraded"].is_null()
    });
    cluster
}

/// The chunk hash of the file's extent number `index`.
fn chunk(cluster: &Cluster, path: &str, index: usize) -> String {
    cluster.dfs_json(&["locate", path])["extents"][index]["chunk"]
        .as_str()
        .expect("a chunk")
        .to_string()
}

/// Returns the JSON report and the exit code.
fn fsck(cluster: &Cluster, arguments: &[&str]) -> (serde_json::Value, i32) {
    let finished = cluster.dfs(&[&["--json", "fsck"][..], arguments].concat());
    let code = finished.code();
    assert!(
        code == 0 || finished.stderr().lines().count() == 1,
        "expected a one-line error: {}",
        finished.stderr()
    );
    (
        serde_json::from_slice(&finished.output.stdout)
            .unwrap_or_else(|_| serde_json::json!({ "failed": finished.stderr() })),
        code,
    )
}

#[test]
fn healthy_cluster_is_clean() {
    let cluster = start_cluster();
    cluster.dfs_ok(&["mkdir", "/dir"]);
    for number in 0..20u64 {
        cluster
            .dfs_input(
                &["put", "-", &format!("/dir/f{number}")],
                &random_bytes(number, 10_000 * number as usize),
            )
            .ok();
    }
    let (report, code) = fsck(&cluster, &[]);
    assert_eq!(code, 0, "{report}");
    assert_eq!(report["clean"], true);
    assert_eq!((report["inodes"].as_u64(), report["names"].as_u64()), (Some(22), Some(21)));
    assert_eq!(report["copies"].as_u64(), report["chunks"].as_u64().map(|chunks| 2 * chunks));
    assert_eq!(report["sums_compared"], true);
    let text = String::from_utf8(cluster.dfs_ok(&["fsck"])).expect("text");
    assert!(text.starts_with("checked ") && text.ends_with("clean\n"), "{text}");
}

#[test]
fn lists_exactly_the_lost_files() {
    let cluster = start_cluster();
    cluster.dfs_ok(&["mkdir", "/dir"]);
    cluster.dfs_input(&["put", "-", "/dir/lost"], &random_bytes(1, 2 * MIB + 7)).ok();
    cluster.dfs_input(&["put", "-", "/whole"], &random_bytes(2, 2 * MIB)).ok();
    let hash = chunk(&cluster, "/dir/lost", 1);
    for holder in cluster.holders("/dir/lost") {
        // Not every holder of the file holds this chunk.
        cluster.dfs(&["debug", "flip", &hash, "--node", &holder]);
    }
    cluster.dfs_ok(&["debug", "scrub"]);
    wait_until(Duration::from_secs(60), "the lost chunks are reported", || {
        fsck(&cluster, &["--op-timeout", "2s"]).0["unreadable_chunks"] == 1
    });
    let finished = cluster.dfs(&["--op-timeout", "2s", "fsck"]);
    assert_eq!(finished.code(), 1);
    assert!(finished.stderr().contains("no live node holds it"), "{}", finished.stderr());
    let listed: Vec<String> = finished
        .stdout()
        .lines()
        .filter(|line| line.starts_with('/'))
        .map(str::to_string)
        .collect();
    assert_eq!(listed, ["/dir/lost"], "{}", finished.stdout());
    assert_eq!(cluster.dfs_ok(&["cat", "/whole"]), random_bytes(2, 2 * MIB));
    cluster.dfs_ok(&["rm", "/dir/lost"]);
    wait_until(Duration::from_secs(60), "clean after the lost file is removed", || {
        fsck(&cluster, &["--op-timeout", "2s"]).1 == 0
    });
}

#[test]
fn reports_missing_replica() {
    let cluster = start_cluster();
    let bytes = random_bytes(3, 3 * MIB);
    cluster.dfs_input(&["put", "-", "/file"], &bytes).ok();
    let hash = chunk(&cluster, "/file", 1);
    cluster.dfs_ok(&["debug", "drop", &hash]);
    let (report, _) = fsck(&cluster, &[]);
    assert_eq!(report["missing_copies"], 1, "{report}");
    assert_eq!(
        report["missing_copies_left"], 0,
        "fsck must tell the leader about the missing replica: {report}"
    );
    assert!(
        report["flaws"].as_array().expect("flaws").is_empty() && report["unreadable_chunks"] == 0,
        "{report}"
    );
    let (again, code) = fsck(&cluster, &[]);
    assert_eq!(again["missing_copies"], 0, "{again}");
    // fsck fails for as long as the chunk is under-replicated.
    assert_eq!(code, i32::from(again["short_chunks_left"] != 0), "{again}");
    assert!(cluster.dfs_ok(&["cat", "/file"]) == bytes);
}

#[test]
fn no_false_positives_under_writes() {
    let cluster = start_cluster();
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let nodes: Vec<_> =
        cluster.nodes.iter().map(|node| node.address.parse().expect("an address")).collect();
    let writers: Vec<_> = (0..3u64)
        .map(|writer| {
            let stop = stop.clone();
            let written = written.clone();
            let nodes = nodes.clone();
            std::thread::spawn(move || {
                let client = Client::connect(&nodes, Default::default()).expect("a session");
                let path = |name: u64| format!("/w{writer}-{name}").into_bytes();
                let mut round = 0;
                while !stop.load(Ordering::Relaxed) {
                    round += 1;
                    // Repeat the data so that several files share chunks.
                    client
                        .put(&path(round % 7), &mut &random_bytes(round % 5, 30_000)[..])
                        .expect("a put");
                    client.rename(&path(round % 7), &path(round % 3 + 10)).expect("a rename");
                    if round % 4 == 0 {
                        client.remove(&path(round % 3 + 10)).expect("a removal");
                    }
                    written.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    wait_until(Duration::from_secs(60), "clients write", || written.load(Ordering::Relaxed) > 20);
    for round in 0..8 {
        let before = written.load(Ordering::Relaxed);
        let (report, code) = fsck(&cluster, &[]);
        assert_eq!(code, 0, "round {round}: {report}");
        wait_until(Duration::from_secs(60), "clients make progress", || {
            written.load(Ordering::Relaxed) > before + 10
        });
    }
    stop.store(true, Ordering::Relaxed);
    writers.into_iter().for_each(|writer| writer.join().expect("no operation failed"));
    let (report, code) = fsck(&cluster, &[]);
    assert_eq!(
        (code, &report["sums_compared"], &report["moving"]),
        (0, &true.into(), &0.into()),
        "{report}"
    );
}
