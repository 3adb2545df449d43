//! Repair and rebalancing under load: lost replicas are restored, and nodes join, drain and restart
//! without failing any operation.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

use dfs_proto::limits::METADATA_NODES_MAX;
use dfs_test_support::{
    Cluster, Mount, StartingNode, random_bytes, require, run_with_timeout, wait_until,
};

const MIB: usize = 1 << 20;
/// Covers failure detection (2 s), voter replacement (5 s) and re-replication on a loaded machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Writes `files` files of about `mib` MiB each, with data derived from `seed`.
fn fill(directory: &Path, seed: u64, files: u64, mib: usize) {
    for number in 0..files {
        let bytes = random_bytes(seed << 16 | number, mib * MIB + number as usize);
        std::fs::write(directory.join(format!("{seed}-{number}")), bytes).expect("written");
    }
}

fn check(directory: &Path, seed: u64, files: u64, mib: usize) {
    for number in 0..files {
        let found = std::fs::read(directory.join(format!("{seed}-{number}"))).expect("read");
        assert!(
            found == random_bytes(seed << 16 | number, mib * MIB + number as usize),
            "file {seed}-{number} differs"
        );
    }
}

/// Waits until `live_nodes` nodes are live, the voter set is complete, and no chunk is
/// under-replicated or misplaced.
fn wait_until_recovered(cluster: &Cluster, live_nodes: usize) {
    wait_until(RECOVERY_TIMEOUT, "the cluster has recovered", || {
        let finished = cluster.dfs(&["--json", "status"]);
        let Ok(status) = serde_json::from_slice::<serde_json::Value>(&finished.output.stdout)
        else {
            return false;
        };
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let live: Vec<_> = nodes.iter().filter(|node| node["state"] == "live").collect();
        let repair = &status["repair"];
        status["from_leader"] == true
            && live.len() == live_nodes
            && live.iter().filter(|node| node["voter"] == true).count()
                == dfs_proto::cluster::map::voters_wanted(live_nodes)
            && status["degraded"].is_null()
            && repair["known"] == true
            && repair["weak_chunks"] == 0
            && repair["misplaced_chunks"] == 0
    });
}

/// A background thread that writes, syncs and reads small files until `keep_running` is dropped, by
/// [`Load::end`] or by a panic. It returns the maximum latency and the number of rounds.
struct Load {
    keep_running: mpsc::Sender<()>,
    thread: std::thread::JoinHandle<(Duration, u64)>,
}

impl Load {
    fn start(directory: &Path) -> Self {
        let (keep_running, end) = mpsc::channel();
        let directory = directory.to_path_buf();
        let thread = std::thread::spawn(move || {
            let mut longest = Duration::ZERO;
            let mut rounds = 0u64;
            while end.try_recv() == Err(TryRecvError::Empty) {
                let started = Instant::now();
                let path = directory.join(format!("load-{}", rounds % 20));
                let bytes = random_bytes(rounds, 20_000 + rounds as usize % 3000);
                std::fs::write(&path, &bytes).expect("write");
                std::fs::File::open(&path).and_then(|file| file.sync_all()).expect("fsync");
                assert!(std::fs::read(&path).expect("read") == bytes, "wrong data");
                longest = longest.max(started.elapsed());
                rounds += 1;
            }
            (longest, rounds)
        });
        Load { keep_running, thread }
    }

    fn end(self) {
        drop(self.keep_running);
        let last_round = move || self.thread.join().expect("no call failed");
        let ((longest, rounds), _) =
            run_with_timeout(Duration::from_secs(60), "the last round", last_round);
        println!("{rounds} rounds meanwhile, the longest took {longest:?}");
        assert!(rounds > 0);
    }
}

fn follower(cluster: &Cluster) -> String {
    let leader = cluster.leader();
    let mut ids = cluster.nodes.iter().map(|node| node.id.clone());
    ids.find(|id| *id != leader).expect("several nodes")
}

#[test]
fn p6_repair_protects_against_second_failure() {
    require!(Fuse);
    let mut cluster = Cluster::start(4);
    let mount = Mount::new(&cluster);
    fill(mount.path(), 1, 12, 4);
    cluster.dfs_ok(&["sync"]);
    wait_until_recovered(&cluster, 4);
    let load = Load::start(mount.path());
    let first = follower(&cluster);
    cluster.node(&first).kill();
    wait_until_recovered(&cluster, 3);
    let second = cluster.leader();
    cluster.node(&second).kill();
    let path = mount.path().to_path_buf();
    run_with_timeout(Duration::from_secs(60), "reading after the second death", move || {
        check(&path, 1, 12, 4)
    });
    load.end();
}

#[test]
fn p6_join_rebalances_and_drain_moves_data() {
    require!(Fuse);
    let mut cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    fill(mount.path(), 2, 12, 4);
    cluster.dfs_ok(&["sync"]);
    let load = Load::start(mount.path());
    let index = cluster.add();
    let joined = cluster.nodes[index].id.clone();
    wait_until_recovered(&cluster, 4);
    let status = cluster.dfs_json(&["status"]);
    let nodes = status["nodes"].as_array().expect("nodes");
    let replicas = |node: &serde_json::Value| node["recorded"].as_u64().expect("a number");
    let total: u64 = nodes.iter().map(replicas).sum();
    let moved =
        replicas(nodes.iter().find(|node| node["node"] == joined.as_str()).expect("the new node"));
    // The new node gets a quarter of the replicas on average. The variance is high, because there
    // are few chunks.
    assert!(
        (total / 16..total * 7 / 16).contains(&moved),
        "{moved} of {total} replicas moved to a fourth node"
    );

    let leaving = cluster.nodes[0].address.clone();
    let message = String::from_utf8(cluster.dfs_ok(&["drain", &leaving])).expect("text");
    assert!(message.starts_with(&format!("{leaving} has left")), "{message}");
    assert!(cluster.nodes[0].wait(Duration::from_secs(60)).success(), "the drained node exits");
    wait_until_recovered(&cluster, 3);
    check(mount.path(), 2, 12, 4);
    let refusal = cluster.dfs(&["can-stop", &leaving]).failed();
    assert!(refusal.contains("no live node"), "{refusal}");
    load.end();
}

#[test]
fn p6_rolling_restart_of_three_nodes() {
    require!(Fuse);
    rolling_restart(3);
}

#[test]
fn p6_rolling_restart_of_five_nodes() {
    require!(Fuse);
    rolling_restart(5);
}

fn rolling_restart(nodes: usize) {
    let mut cluster = Cluster::start(nodes);
    let mount = Mount::new(&cluster);
    fill(mount.path(), 3, 8, 4);
    cluster.dfs_ok(&["sync"]);
    let load = Load::start(mount.path());
    for index in 0..nodes {
        wait_until_recovered(&cluster, nodes);
        let address = cluster.nodes[index].address.clone();
        let may_stop = || cluster.dfs(&["can-stop", &address]).code() == 0;
        wait_until(RECOVERY_TIMEOUT, "the node may be stopped", may_stop);
        cluster.nodes[index].signal(libc::SIGTERM);
        assert!(cluster.nodes[index].wait(Duration::from_secs(40)).success());
        let log = cluster.temp.path().join(format!("again{index}.log"));
        let memory = cluster.options.memory;
        let join = cluster.addresses();
        let arguments = ["--listen", &address, "--memory", memory, "--join", &join];
        cluster.nodes[index] = StartingNode::spawn(&arguments, &log).ready();
    }
    wait_until_recovered(&cluster, nodes);
    check(mount.path(), 3, 8, 4);
    load.end();
}

#[test]
fn drain_refuses_to_leave_too_few_nodes() {
    let cluster = Cluster::start(2);
    let address = cluster.nodes[1].address.clone();
    let refusal = cluster.dfs(&["drain", &address]).failed();
    assert!(refusal.contains("too few nodes would remain for 2 replicas"), "{refusal}");
    let needed = cluster.dfs(&["can-stop", &cluster.nodes[0].address]).failed();
    assert!(needed.contains("no quorum"), "{needed}");
    assert!(cluster.dfs(&["drain", "nowhere:1"]).failed().contains("unknown node"));
}

/// A suspended node is declared dead, then rejoins with the same ID and its chunks.
#[test]
fn p6_suspended_node_rejoins_with_chunks() {
    require!(Fuse);
    let mut cluster = Cluster::start(4);
    let mount = Mount::new(&cluster);
    fill(mount.path(), 4, 8, 4);
    cluster.dfs_ok(&["sync"]);
    wait_until_recovered(&cluster, 4);
    let victim = follower(&cluster);
    cluster.node(&victim).pause();
    wait_until_recovered(&cluster, 3);
    cluster.node(&victim).resume();
    wait_until_recovered(&cluster, 4);
    let status = cluster.dfs_json(&["status"]);
    let nodes = status["nodes"].as_array().expect("nodes");
    let back =
        nodes.iter().find(|node| node["node"] == victim.as_str()).expect("the node keeps its ID");
    assert!(back["recorded"].as_u64().expect("a number") > 0, "{back}");
    check(mount.path(), 4, 8, 4);
}

/// The files that `dfs fsck` reports as lost.
fn listed_as_lost(cluster: &Cluster) -> BTreeSet<String> {
    let finished = cluster.dfs(&["--op-timeout", "2s", "fsck"]);
    finished
        .stdout()
        .lines()
        .filter_map(|line| line.strip_prefix('/'))
        .map(str::to_string)
        .collect()
}

#[test]
fn double_failure_loses_only_affected_files() {
    require!(Fuse);
    const FILES: u64 = 30;
    let mut cluster = Cluster::start(5);
    let mount = Mount::new(&cluster);
    let cold = Mount::new(&cluster); // `cold` has nothing cached.
    let content = |number: u64| random_bytes(9000 + number, 300_000 + number as usize);
    (0..FILES).for_each(|number| {
        std::fs::write(mount.path().join(format!("f{number}")), content(number)).expect("written")
    });
    cluster.dfs_ok(&["sync"]);
    wait_until_recovered(&cluster, 5);
    wait_until(RECOVERY_TIMEOUT, "no surplus replicas", || {
        super::is_placed_by_hash(&cluster.dfs_json(&["status"]))
    });
    let holders: Vec<Vec<String>> =
        (0..FILES).map(|number| cluster.holders(&format!("/f{number}"))).collect();
    let pair = holders.iter().find(|nodes| nodes.len() == 2).expect("a file with two holders");
    let lost: BTreeSet<String> = (0..FILES)
        .filter(|&number| holders[number as usize] == *pair)
        .map(|number| format!("f{number}"))
        .collect();
    assert!((1..FILES as usize / 2).contains(&lost.len()), "{} files share two nodes", lost.len());
    pair.iter().for_each(|node| cluster.node(node).signal(libc::SIGKILL));
    pair.iter().for_each(|node| cluster.node(node).kill());

    // With cold caches, exactly the lost files fail, and within the timeout.
    let readers: Vec<_> = (0..FILES)
        .map(|number| {
            let path = cold.path().join(format!("f{number}"));
            std::thread::spawn(move || {
                run_with_timeout(Duration::from_secs(20), "a read", move || std::fs::read(path))
            })
        })
        .collect();
    for (number, reader) in (0..FILES).zip(readers) {
        let (read, took) = reader.join().expect("the read does not hang");
        match read {
            Ok(bytes) => {
                assert!(bytes == content(number), "f{number} has wrong data");
                assert!(!lost.contains(&format!("f{number}")), "f{number} had a third replica");
            }
            Err(error) => {
                assert!(lost.contains(&format!("f{number}")), "f{number}: {error} after {took:?}");
                assert_eq!(error.raw_os_error(), Some(libc::EIO), "f{number}: {error}");
            }
        }
    }
    wait_until(RECOVERY_TIMEOUT, "fsck lists exactly the lost files", || {
        listed_as_lost(&cluster) == lost
    });

    // The cluster keeps working. Lost files still have their metadata and can be removed.
    let path = cold.path().to_path_buf();
    let names: Vec<String> = lost.iter().cloned().collect();
    let rest = move || {
        std::fs::write(path.join("new"), content(77)).expect("a new file");
        std::fs::File::open(path.join("new")).and_then(|file| file.sync_all()).expect("fsync");
        assert!(std::fs::read(path.join("new")).expect("readable") == content(77));
        std::fs::rename(path.join("new"), path.join("renamed")).expect("renamed");
        for name in &names {
            assert!(std::fs::metadata(path.join(name)).expect("attributes").len() >= 300_000);
            std::fs::remove_file(path.join(name)).expect("a lost file can be removed");
        }
    };
    run_with_timeout(Duration::from_secs(60), "operations after the data loss", rest);
    wait_until(RECOVERY_TIMEOUT, "clean without the lost files", || {
        cluster.dfs(&["--op-timeout", "2s", "fsck"]).code() == 0
    });
}

/// Three of five voters crash. The ten survivors include data nodes, which store chunks but no
/// metadata. Some of them keep that role after recovery.
#[test]
fn recovers_cluster_with_data_nodes() {
    let mut cluster = Cluster::start(13);
    let nodes = |cluster: &Cluster, kind: &str| {
        let status = cluster.dfs_json(&["status"]);
        let nodes = status["nodes"].as_array().expect("nodes").iter();
        let found = nodes.filter(|node| node["state"] == "live" && node[kind] == true);
        found.map(|node| node["address"].as_str().expect("text").to_string()).collect::<Vec<_>>()
    };
    wait_until(RECOVERY_TIMEOUT, "there are eight metadata nodes", || {
        nodes(&cluster, "tree").len() == METADATA_NODES_MAX && nodes(&cluster, "voter").len() == 5
    });
    cluster.dfs_input(&["put", "-", "/small"], b"inline data").ok();
    let voters = nodes(&cluster, "voter");
    let dead = |address: &String| voters[..3].contains(address);
    cluster.nodes.iter_mut().filter(|node| dead(&node.address)).for_each(|node| node.kill());
    wait_until(RECOVERY_TIMEOUT, "recovery succeeds", || {
        let result = cluster.dfs(&["recover", "--yes"]);
        let refused = result.code() != 0;
        // A surviving leader takes a moment to notice the quorum loss.
        let is_early = |why: String| why.contains("a moment ago") || why.contains("has a leader");
        assert!(!refused || is_early(result.failed()), "{}", result.stderr());
        !refused
    });
    wait_until_recovered(&cluster, 10);
    assert_eq!(nodes(&cluster, "tree").len(), METADATA_NODES_MAX);
    assert_eq!(cluster.dfs_ok(&["cat", "/small"]), b"inline data");
}
