//! Tests of `dfs-node --count`, which runs a group of nodes under one supervisor process. Each
//! loopback address stands for a machine.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::process::Stdio;
use std::time::Duration;

use dfs_test_support::{
    Cluster, KillOnDrop, Node, StartingNode, TempDir, free_port, program, random_bytes, run,
    send_signal, wait_child, wait_until,
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn spawn(cluster: &Cluster, listen: &str, options: &[&str]) -> StartingNode {
    let arguments = [&["--listen", listen, "--memory", "192MiB"], options].concat();
    StartingNode::spawn(&arguments, &cluster.temp.path().join(format!("{listen}.log")))
}

/// The PIDs of a supervisor's nodes, oldest first.
fn children(pid: u32) -> Vec<u32> {
    let text = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    text.split_whitespace().map(|pid| pid.parse().unwrap()).collect()
}

/// Calls `stop`, and waits until all processes of the group have exited.
fn stop_with(group: &mut Node, stop: impl FnOnce(&Node, &[u32])) -> Option<i32> {
    let nodes = children(group.pid());
    stop(group, &nodes);
    let is_running =
        |pid| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|s| !s.contains(") Z "));
    wait_until(TIMEOUT, "the nodes exit", || !nodes.iter().any(is_running));
    group.wait(TIMEOUT).code()
}

fn wait_until_healthy(cluster: &Cluster, nodes: usize) {
    wait_until(TIMEOUT, "a healthy cluster", || {
        cluster.dfs(&["status"]).stdout().starts_with(&format!("Healthy: {nodes} nodes"))
    });
}

#[test]
fn stopping_or_killing_a_group_loses_nothing() {
    let mut cluster = Cluster::start(0);
    let port = free_port();
    let hosts = [1, 2, 3].map(|host| format!("127.0.50.{host}:{port}"));
    let options = ["--count", "3", "--peers", &hosts.join(",")];
    let groups = hosts.each_ref().map(|host| spawn(&cluster, host, &options));
    cluster.nodes.extend(groups.map(StartingNode::ready));
    let bytes = random_bytes(1, 16 << 20);
    cluster.dfs_input(&["put", "-", "/file"], &bytes).ok();
    let stops: [fn(&Node, &[u32]); 3] = [
        |group, _| group.signal(libc::SIGTERM),
        |group, _| group.signal(libc::SIGKILL),
        |_, nodes| nodes.iter().for_each(|&node| send_signal(node, libc::SIGKILL)),
    ];
    for (host, code) in [Some(0), None, Some(1)].into_iter().enumerate() {
        wait_until_healthy(&cluster, 9);
        assert_eq!(stop_with(&mut cluster.nodes[host], stops[host]), code);
        assert!(cluster.dfs_ok(&["cat", "/file"]) == bytes);
        cluster.nodes[host] = spawn(&cluster, &hosts[host], &options).ready();
    }
    cluster.dfs_ok(&["shutdown", "--yes"]);
    assert!(cluster.nodes.iter_mut().all(|group| group.wait(TIMEOUT).success()));
}

#[test]
fn group_hands_over_sole_replicas_and_rejoins() {
    let mut cluster = Cluster::start(0);
    let first = format!("127.0.51.1:{}", free_port());
    let options = ["--count", "3", "--bootstrap", "--replicas", "1"];
    cluster.nodes.push(spawn(&cluster, &first, &options).ready());
    cluster.nodes.push(spawn(&cluster, "127.0.51.2:0", &["--count=2", "--join", &first]).ready());
    let bytes = random_bytes(2, 16 << 20);
    cluster.dfs_input(&["put", "-", "/file"], &bytes).ok();
    // As with Ctrl-C on a busy machine, the supervisor forwards a signal that the nodes have
    // already received.
    let interrupt = |group: &Node, nodes: &[u32]| {
        group.pause();
        group.signal(libc::SIGINT);
        nodes.iter().for_each(|&node| send_signal(node, libc::SIGINT));
        wait_until(TIMEOUT, "the drain", || group.log_text().contains("leaving the cluster"));
        group.resume();
    };
    assert_eq!(stop_with(&mut cluster.nodes[0], interrupt), Some(0));
    cluster.nodes[0] = spawn(&cluster, &first, &options).ready();
    assert_eq!(cluster.nodes[0].cluster, cluster.nodes[1].cluster);
    stop_with(&mut cluster.nodes[1], |group, _| group.signal(libc::SIGKILL));
    assert!(cluster.dfs_ok(&["cat", "/file"]) == bytes);
    // The last group would wait for the other one to return, but a second signal ends the wait.
    let last = &mut cluster.nodes[0];
    wait_until(TIMEOUT, "the group exits", || {
        last.signal(libc::SIGTERM);
        !last.is_running()
    });
    assert!(last.wait(TIMEOUT).success() && !last.log_text().contains("discarding 1 file"));
}

#[test]
fn group_lingers_and_warns_of_the_files_that_it_discards() {
    let mut cluster = Cluster::start(0);
    let config = cluster.temp.file("node.conf", b"count = 2\nlinger = 2s\n");
    let options = ["--config", config.to_str().unwrap()];
    cluster.nodes.push(spawn(&cluster, "127.0.55.1:0", &options).ready());
    ["/a", "/b", "/c"]
        .iter()
        .for_each(|path| _ = cluster.dfs_input(&["put", "-", path], b"x").ok());
    let group = &mut cluster.nodes[0];
    let signalled = std::time::Instant::now();
    assert_eq!(stop_with(group, |group, _| group.signal(libc::SIGTERM)), Some(0));
    assert!(signalled.elapsed() >= Duration::from_secs(2));
    let log = group.log_text();
    assert!(log.lines().any(|line| line.contains("WARN") && line.contains("discarding 3 files")));
}

#[test]
fn crashed_node_is_restarted_and_drained_node_is_not() {
    let mut cluster = Cluster::start(0);
    cluster.nodes.push(spawn(&cluster, "127.0.52.1:0", &["--count", "4"]).ready());
    let group = &cluster.nodes[0];
    cluster.dfs_input(&["put", "-", "/file"], b"kept").ok();
    let status = cluster.dfs_json(&["status"]);
    let mut nodes = status["nodes"].as_array().unwrap().iter();
    let other = nodes.find(|node| node["address"] != *group.address).unwrap();
    cluster.dfs_ok(&["drain", other["address"].as_str().unwrap()]);
    wait_until_healthy(&cluster, 3);
    send_signal(children(group.pid())[0], libc::SIGKILL);
    wait_until(TIMEOUT, "a restart", || group.log_text().matches("started a node").count() == 5);
    wait_until_healthy(&cluster, 3);
    assert_eq!(cluster.dfs_ok(&["cat", "/file"]), b"kept");
    assert_eq!(children(group.pid()).len(), 3);
    let log = group.log_text();
    assert!(log.contains("node 1: killed by SIGKILL") && log.contains("node{number=4}"));
    cluster.dfs_ok(&["shutdown", "--yes"]);
    assert!(cluster.nodes[0].wait(TIMEOUT).success());
}

#[test]
fn group_fails_if_a_port_is_in_use() {
    let port = free_port();
    let _taken = TcpListener::bind(("127.0.53.1", port + 2)).unwrap();
    let listen = format!("--listen=127.0.53.1:{port}");
    // `run` returns only after every process has closed the output pipes.
    let error = run("dfs-node", &[&listen, "--count=3", "--log=error"], None).failed();
    assert!(
        error.contains(&format!("node 3: cannot listen on 127.0.53.1:{}", port + 2)),
        "{error}"
    );
    assert_eq!(run("dfs-node", &["--listen=127.0.53.1:65535", "--count=2"], None).code(), 2);
}

#[test]
fn group_is_one_systemd_service() {
    let temp = TempDir::new();
    let path = temp.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let config = temp.file("node.conf", b"listen = 127.0.54.1:0\ncount = 3\nmemory = 96MiB\n");
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", "WATCHDOG_PID=$$ exec \"$@\"", "sh"]).arg(program("dfs-node"));
    shell.args(["--log=off", "--config"]).arg(config).env_clear().stdout(Stdio::piped());
    shell.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "4000000");
    let mut group = KillOnDrop(shell.spawn().unwrap());
    let receives = |start: &str| {
        let mut buffer = [0; 1000];
        socket.recv(&mut buffer).expect("a notification");
        buffer.starts_with(start.as_bytes())
    };
    wait_until(TIMEOUT, "readiness", || receives("READY=1"));
    // Stall one node for longer than the watchdog's timeout. Heartbeats come twice a second.
    let nodes = children(group.0.id());
    send_signal(nodes[2], libc::SIGSTOP);
    (0..14).for_each(|_| wait_until(TIMEOUT, "a heartbeat", || receives("WATCHDOG=1")));
    assert_eq!(children(group.0.id()), nodes, "a stalled node must keep its data");
    send_signal(nodes[2], libc::SIGCONT);
    drop(socket);
    send_signal(group.0.id(), libc::SIGTERM);
    assert!(wait_child(&mut group.0, TIMEOUT, "the group exits").success());
    let output = std::io::read_to_string(group.0.stdout.take().unwrap()).unwrap();
    assert_eq!(output.matches("ready listen=").count(), 3);
}
