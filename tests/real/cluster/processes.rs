//! Node processes and basic `dfs` commands: cluster formation, signals, crashes, quorum loss and
//! error messages.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use dfs_client::{Client, Options as ClientOptions};
use dfs_test_support::{
    Cluster, KillOnDrop, Mount, Options, READY_TIMEOUT, StartingNode, TempDir, dfs_with, free_port,
    program, random_bytes, require, resident_bytes, run, wait_until,
};

const MIB: usize = 1 << 20;
/// The operation timeout, plus slack for a loaded machine.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Puts, lists, fetches, moves and removes on a cluster of any size.
fn exercise(cluster: &Cluster) {
    let small = random_bytes(1, 700);
    let large = random_bytes(2, 5 * MIB + 333);
    let at = |name: &str| cluster.temp.path().join(name).to_str().expect("UTF-8").to_string();
    cluster.temp.file("large.bin", &large);
    cluster.dfs_ok(&["mkdir", "/dir"]);
    cluster.dfs_input(&["put", "-", "/dir/small"], &small).ok();
    cluster.dfs_ok(&["put", &at("large.bin"), "/dir"]);
    assert_eq!(cluster.dfs_ok(&["ls", "/dir"]), b"large.bin\nsmall\n");
    assert!(cluster.dfs_ok(&["cat", "/dir/small"]) == small);
    cluster.dfs_ok(&["get", "/dir/large.bin", &at("back")]);
    assert!(std::fs::read(at("back")).expect("fetched") == large);
    std::fs::create_dir(at("into")).expect("directory");
    cluster.dfs_ok(&["get", "/dir/small", &at("into")]);
    assert!(std::fs::read(at("into/small")).expect("fetched by name") == small);

    let listed = cluster.dfs_json(&["ls", "--where", "/dir"]);
    assert_eq!(listed[0]["name"], "large.bin");
    assert_eq!(listed[0]["size"], large.len());
    let replicas = cluster.nodes.len().min(2);
    let located = cluster.dfs_json(&["locate", "/dir/large.bin"]);
    for extent in located["extents"].as_array().expect("extents") {
        if extent["kind"] == "chunk" {
            assert!(extent["holders"].as_array().expect("holders").len() >= replicas, "{extent}");
        }
    }
    assert!(cluster.dfs_json(&["df"])["used"].as_u64().expect("bytes") > 0);

    cluster.dfs_ok(&["mv", "/dir/small", "/moved"]);
    assert!(cluster.dfs(&["stat", "/moved"]).text().contains("size   700"));
    cluster.dfs_input(&["put", "-", "/moved"], b"shorter").ok();
    assert_eq!(cluster.dfs_ok(&["cat", "/moved"]), b"shorter");
    assert!(
        cluster
            .dfs(&["cat", "/dir/small"])
            .failed()
            .contains("/dir/small: no such file or directory")
    );
    assert!(cluster.dfs(&["rm", "/dir"]).failed().contains("rm -r"));
    cluster.dfs_ok(&["rm", "-r", "/dir"]);
    cluster.dfs_ok(&["rm", "/moved"]);
    cluster.dfs_ok(&["sync"]);
    assert!(cluster.dfs_ok(&["ls"]).is_empty());
}

/// Waits for three voters, so that the cluster tolerates one failure.
fn wait_for_three_voters(cluster: &Cluster) {
    wait_until(Duration::from_secs(60), "three nodes vote", || {
        cluster.dfs_json(&["status"])["degraded"].is_null()
    });
}

#[test]
fn single_node_cluster_works() {
    exercise(&Cluster::start(1));
}

#[test]
fn three_single_threaded_nodes_work() {
    let cluster = Cluster::start(3);
    exercise(&cluster);
    assert!(cluster.nodes.iter().all(|node| node.cluster == cluster.nodes[0].cluster));
    for node in &cluster.nodes {
        let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid()))
            .expect("a running node")
            .count();
        assert_eq!(threads, 1, "a node is one operating-system thread");
    }
    let status = cluster.dfs_json(&["status"]);
    assert_eq!(status["nodes"].as_array().expect("nodes").len(), 3);
    assert!(status["leader"].is_string());
    wait_for_three_voters(&cluster);
    assert!(cluster.dfs(&["status"]).text().contains("leader"));
}

#[test]
fn unix_socket_cluster_works() {
    let cluster = Cluster::start_with(2, Options { unix: true, ..Options::default() });
    assert!(cluster.nodes[0].address.starts_with("unix:/"));
    exercise(&cluster);
}

/// Data survives the crash of either replica holder immediately after `dfs put` returns.
#[test]
fn p3_acknowledged_data_is_replicated() {
    for victim in 0..2 {
        let mut cluster = Cluster::start(3);
        let bytes = random_bytes(10 + victim as u64, 3 * MIB + 17);
        wait_for_three_voters(&cluster);
        cluster.dfs_input(&["put", "-", "/file"], &bytes).ok();
        let holders = cluster.holders("/file");
        assert!(holders.len() >= 2, "replicated on {holders:?}");
        cluster.node(&holders[victim]).kill();
        assert!(
            cluster.dfs_ok(&["cat", "/file"]) == bytes,
            "the bytes survive the death of holder {victim}"
        );
    }
}

/// Uploads succeed while the leader is killed, and again while its successor is suspended.
#[test]
fn p4_no_hang_when_the_leader_dies() {
    let mut cluster = Cluster::start(4);
    wait_for_three_voters(&cluster);
    let leader = cluster.leader();
    let addresses = cluster.addresses();
    let uploader = std::thread::spawn(move || {
        for number in 0..20u64 {
            let started = Instant::now();
            dfs_with(
                &addresses,
                &["put", "-", &format!("/f{number}")],
                Some(&random_bytes(number, 200_000)),
            )
            .ok();
            assert!(started.elapsed() < OPERATION_TIMEOUT, "a put took {:?}", started.elapsed());
        }
    });
    wait_until(Duration::from_secs(10), "puts are under way", || {
        cluster.dfs(&["stat", "/f1"]).code() == 0
    });
    cluster.node(&leader).kill();
    uploader.join().expect("every put succeeded");
    for number in 0..20u64 {
        assert!(
            cluster.dfs_ok(&["cat", &format!("/f{number}")]) == random_bytes(number, 200_000),
            "/f{number}"
        );
    }

    let is_dead = |status: &serde_json::Value| {
        status["nodes"]
            .as_array()
            .expect("nodes")
            .iter()
            .any(|node| node["node"] == leader.as_str() && node["state"] == "dead")
    };
    wait_until(Duration::from_secs(60), "a standby replaces the dead voter", || {
        let status = cluster.dfs_json(&["status"]);
        is_dead(&status) && status["degraded"].is_null()
    });
    // The status already lists the new voters during joint consensus, when Raft still needs a
    // quorum of the old voters too. This write commits after the membership change is complete, so
    // the leader can then be suspended safely.
    cluster.dfs_input(&["put", "-", "/after"], b"three vote again").ok();
    let leader = cluster.leader();
    cluster.node(&leader).pause();
    let started = Instant::now();
    cluster.dfs_input(&["put", "-", "/while-stopped"], b"still served").ok();
    assert!(started.elapsed() < OPERATION_TIMEOUT);
    cluster.node(&leader).resume();
    assert_eq!(cluster.dfs_ok(&["cat", "/while-stopped"]), b"still served");
}

/// A full cluster returns ENOSPC, keeps its data, and accepts writes again after deletions.
#[test]
fn p7_full_cluster_returns_enospc() {
    let cluster = Cluster::start_with(2, Options { memory: "32MiB", ..Options::default() });
    let mut stored = Vec::new();
    let refused = loop {
        let number = stored.len() as u64;
        assert!(number < 64, "two nodes of 32 MiB accepted 64 files of 4 MiB");
        let path = format!("/f{number}");
        let put = cluster.dfs_input(&["put", "-", &path], &random_bytes(number, 4 * MIB));
        if put.code() != 0 {
            break put;
        }
        stored.push(path);
    };
    assert!(refused.failed().contains("no space left"), "{}", refused.stderr());
    assert!(stored.len() >= 2, "only {} files of 4 MiB fit", stored.len());
    for (number, path) in stored.iter().enumerate() {
        assert!(
            cluster.dfs_ok(&["cat", path]) == random_bytes(number as u64, 4 * MIB),
            "{path} is intact"
        );
    }
    for path in &stored {
        cluster.dfs_ok(&["rm", path]);
    }
    wait_until(Duration::from_secs(15), "deleted space is free", || {
        cluster.dfs_json(&["df"])["used"].as_u64().expect("bytes") < MIB as u64
    });
    wait_until(Duration::from_secs(30), "a put fits again", || {
        cluster.dfs_input(&["put", "-", "/again"], &random_bytes(99, 4 * MIB)).code() == 0
    });
}

#[test]
fn identical_data_is_deduplicated() {
    let cluster = Cluster::start(2);
    let bytes = random_bytes(5, 6 * MIB);
    cluster.dfs_input(&["put", "-", "/one"], &bytes).ok();
    let once = cluster.dfs_json(&["status"])["referenced_bytes"].as_u64().expect("bytes");
    assert_eq!(once, bytes.len() as u64);
    cluster.dfs_input(&["put", "-", "/two"], &bytes).ok();
    assert_eq!(cluster.dfs_json(&["status"])["referenced_bytes"].as_u64(), Some(once));
    wait_until(Duration::from_secs(10), "each node stores it once", || {
        let status = cluster.dfs_json(&["status"]);
        status["nodes"]
            .as_array()
            .expect("nodes")
            .iter()
            .all(|node| node["stored"].as_u64() == Some(once))
    });
    cluster.dfs_ok(&["rm", "/one"]);
    assert!(cluster.dfs_ok(&["cat", "/two"]) == bytes);
}

/// On a slow network, each thread soon reaches the per-file limit of uploads in flight.
#[test]
fn concurrent_large_puts_share_one_client() {
    let extra = vec!["--rate", "20MiB"];
    let cluster = Cluster::start_with(1, Options { memory: "1GiB", unix: false, extra });
    let node = cluster.addresses().parse().expect("an address");
    let client = Client::connect(&[node], ClientOptions::default()).expect("a session");
    std::thread::scope(|scope| {
        for number in 0..48 {
            let client = &client;
            scope.spawn(move || {
                let mut bytes = std::io::repeat(7).take(8 * MIB as u64);
                client
                    .put(format!("/{number}").as_bytes(), &mut bytes)
                    .expect("the put waits instead of failing")
            });
        }
    });
}

#[test]
fn join_waits_for_bootstrap_node() {
    let temp = TempDir::new();
    let bootstrap = format!("127.0.0.1:{}", free_port());
    let own = format!("127.0.0.1:{}", free_port());
    let join = format!("{bootstrap},{own},127.0.0.1:1"); // The last address is unused.
    let log = temp.path().join("joiner.log");
    let joiner =
        StartingNode::spawn(&["--listen", &own, "--join", &join, "--memory", "64MiB"], &log);
    let log_contains = |text: &str| fs::read_to_string(&log).unwrap().contains(text);
    let refused = format!("{bootstrap}: connection refused");
    wait_until(READY_TIMEOUT, "the join failure is logged", || log_contains(&refused));
    assert!(!joiner.is_ready_within(Duration::ZERO), "--join never forms a cluster");
    let bootstrap = StartingNode::spawn(
        &["--listen", &bootstrap, "--memory", "64MiB"],
        &temp.path().join("bootstrap.log"),
    )
    .ready();
    let joiner = joiner.ready();
    assert!(log_contains("joined"), "success is logged");
    assert_eq!(joiner.cluster, bootstrap.cluster);
    dfs_with(&joiner.address, &["put", "-", "/a"], Some(b"through the joiner")).ok();
    assert_eq!(dfs_with(&bootstrap.address, &["cat", "/a"], None).ok(), b"through the joiner");
}

#[test]
fn node_startup_errors_are_one_line() {
    let cluster = Cluster::start(1);
    let taken = cluster.nodes[0].address.as_str();
    for (option, value, message) in [
        ("--listen", taken, "in use"),
        ("--listen", "10.0.0.1:7400", "dfs keygen"),
        ("--http", "10.0.0.1:7480", "--secret-file"),
        ("--secret-file", "/no/such/file", "/no/such/file"),
    ] {
        let refused = run("dfs-node", &[option, value, "--memory", "64MiB"], None);
        assert!(refused.failed().contains(message), "{option} {value}: {}", refused.stderr());
    }
}

/// The first signal starts a drain that cannot finish, because the other node is too small.
#[test]
fn second_sigterm_aborts_drain() {
    let options = Options { unix: true, extra: vec!["--replicas", "1"], ..Options::default() };
    let mut cluster = Cluster::start_with(1, options);
    cluster.dfs_input(&["put", "-", "/a"], &random_bytes(1, 48 * MIB)).ok();
    cluster.options.memory = "32MiB";
    cluster.add();
    let node = &mut cluster.nodes[0];
    node.signal(libc::SIGTERM);
    wait_until(Duration::from_secs(20), "the node has begun to leave", || {
        node.log_text().contains("leaving the cluster")
    });
    // Repeat the signal. The node treats signals in quick succession as one, because timeout(1)
    // sends two.
    wait_until(Duration::from_secs(10), "a second signal stops the node", || {
        node.signal(libc::SIGTERM);
        !node.is_running()
    });
    assert!(node.wait(Duration::from_secs(1)).success());
    let socket = node.address.strip_prefix("unix:").expect("a socket");
    assert!(!std::path::Path::new(socket).exists());
}

/// A manual rolling restart of nodes that run in terminals.
#[test]
fn sigint_and_sighup_drain_node() {
    let options = Options { extra: vec!["--replicas", "1"], ..Options::default() };
    let mut cluster = Cluster::start_with(1, options);
    let bytes = random_bytes(3, 8 * MIB);
    cluster.dfs_input(&["put", "-", "/a"], &bytes).ok();
    for (index, signal) in [libc::SIGINT, libc::SIGHUP].into_iter().enumerate() {
        cluster.add();
        cluster.nodes[index].signal(signal);
        assert!(cluster.nodes[index].wait(Duration::from_secs(40)).success());
        assert!(cluster.dfs_ok(&["cat", "/a"]) == bytes, "after signal {signal}");
    }
}

#[test]
fn notifies_systemd_of_readiness_and_drain() {
    let temp = TempDir::new();
    let path = temp.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(READY_TIMEOUT)).expect("a timeout");
    let mut node = dfs_test_support::command("dfs-node");
    node.args(["--listen", "127.0.0.1:0", "--memory", "64MiB"]).env("NOTIFY_SOCKET", &path);
    let mut node = KillOnDrop(node.stdout(Stdio::null()).spawn().expect("a node"));
    let expect_notification = |start: &str| {
        let mut buffer = [0; 1000];
        while !buffer.starts_with(start.as_bytes()) {
            socket.recv(&mut buffer).unwrap_or_else(|error| panic!("no {start}: {error}"));
        }
    };
    expect_notification("READY=1");
    dfs_test_support::send_signal(node.0.id(), libc::SIGTERM);
    expect_notification("STATUS=handing over: 0 chunks left");
    expect_notification("EXTEND_TIMEOUT_USEC=");
    assert!(node.0.wait().expect("the process exits").success());
}

#[test]
fn json_log_format() {
    let options = Options { extra: vec!["--log-format", "json"], ..Options::default() };
    let mut cluster = Cluster::start_with(1, options);
    let finished = cluster.dfs(&["--log", "debug", "--log-format", "json", "ls"]);
    cluster.nodes[0].signal(libc::SIGINT);
    cluster.nodes[0].wait(Duration::from_secs(10));
    let node_log = cluster.nodes[0].log_text();
    assert!(!node_log.is_empty(), "a node logs its start");
    for line in node_log.lines().chain(finished.stderr().lines()) {
        let value: serde_json::Value =
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        assert!(value["level"].is_string() && value["timestamp"].is_string(), "{line}");
    }
}

#[test]
fn file_commands_behave_like_coreutils() {
    let cluster = Cluster::start(1);
    let file = |name: &str, bytes: &[u8]| {
        cluster.temp.file(name, bytes).to_str().expect("UTF-8").to_string()
    };
    let one = file("one", b"1\n");
    let two = file("two", b"22\n");
    cluster.dfs_ok(&["mkdir", "-p", "/a/b/c", "/a/d"]);
    cluster.dfs_ok(&["mkdir", "-p", "/a/b/c"]);
    assert!(cluster.dfs(&["mkdir", "/a"]).failed().contains("exists"));
    cluster.dfs_ok(&["put", &one, &two, "/a/d"]);
    assert!(cluster.dfs(&["put", &one, &two, "/a/d/one"]).failed().contains("not a directory"));
    assert!(cluster.dfs(&["mkdir", "-p", "/a/d/one/x"]).failed().contains("not a directory"));
    assert_eq!(cluster.dfs_ok(&["cat", "/a/d/one", "/a/d/two"]), b"1\n22\n");
    let listed = cluster.dfs(&["ls", "-la", "/a/d"]).text();
    assert!(
        listed.starts_with("-rw-r--r-- 1 ") && listed.contains(" 3 ") && listed.ends_with(" two\n"),
        "{listed}"
    );
    let shown = cluster.dfs(&["stat", "/a/d/one", "/a"]).text();
    assert!(shown.contains("mtime  20") && shown.matches(" +0000\n").count() == 6, "{shown}");
    let stat = cluster.dfs_json(&["stat", "/a/d/two"]);
    assert_eq!((stat["size"].as_u64(), stat["blocks"].as_u64()), (Some(3), Some(8)));
    cluster.dfs_ok(&["rm", "-rf", "/a", "/missing"]);
    assert!(cluster.dfs(&["rm", "/missing"]).failed().contains("no such file"));
    assert!(cluster.dfs_ok(&["ls"]).is_empty());
}

#[test]
fn replicas_and_zone_options_take_effect() {
    let options =
        Options { extra: vec!["--replicas", "3", "--zone", "rack7"], ..Options::default() };
    let mut cluster = Cluster::start_with(4, options);
    let bytes = random_bytes(5, 3 * MIB);
    cluster.dfs_input(&["put", "-", "/a"], &bytes).ok();
    let located = cluster.dfs(&["locate", "/a"]).text();
    assert!(
        located.lines().count() >= 3 && located.lines().all(|line| line.matches('@').count() == 3),
        "{located}"
    );
    let status = cluster.dfs(&["status"]).text();
    assert!(
        status.contains("each on 3 nodes") && status.contains("ZONE") && status.contains("rack7"),
        "{status}"
    );
    // Three replicas tolerate two successive failures.
    for index in [3, 2] {
        cluster.nodes[index].kill();
        assert!(cluster.dfs_ok(&["cat", "/a"]) == bytes);
        wait_until(Duration::from_secs(20), "the failure is detected", || {
            let status = cluster.dfs(&["status"]).text();
            status.lines().filter(|line| line.contains(" dead ")).count() == 4 - index
        });
    }
    let status = cluster.dfs(&["status"]).text();
    assert!(
        status.starts_with("Degraded: 2 nodes store data, but each chunk needs 3 replicas;"),
        "{status}"
    );
}

#[test]
fn usage_errors_exit_with_2() {
    for line in [
        "nonsense",
        "put a",
        "ls --frm",
        "--nodes nowhere:port ls",
        "--op-timeout soon df",
        "--json mkdir /a",
    ] {
        let finished = run("dfs", &line.split(' ').collect::<Vec<_>>(), None);
        assert_eq!(finished.code(), 2, "{line}");
        assert!(finished.output.stdout.is_empty() && !finished.stderr().is_empty(), "{line}");
    }
    for line in ["--replicas 0", "--replicas 9", "--replicas two", "--zone="] {
        let finished = run("dfs-node", &line.split(' ').collect::<Vec<_>>(), None);
        assert_eq!(finished.code(), 2, "{line}");
        let option = line.split([' ', '=']).next().expect("a word");
        assert!(
            finished.output.stdout.is_empty() && finished.stderr().contains(option),
            "{line}: {}",
            finished.stderr()
        );
    }
    for program in ["dfs-node", "dfs-mount"] {
        assert_eq!(run(program, &["--nonsense"], None).code(), 2, "{program}");
    }
}

#[test]
fn missing_node_fails_fast_with_hint() {
    let address = format!("127.0.0.1:{}", free_port());
    let started = Instant::now();
    for command in ["ls", "status"] {
        let finished = dfs_with(&address, &[command], None);
        assert!(finished.failed().contains("dfs-node"), "{}", finished.stderr());
    }
    // A refused connection must fail fast instead of being retried until the timeout.
    assert!(started.elapsed() < Duration::from_secs(10));
}

/// A mistyped host name must not be retried. The DNS lookup itself may take a second.
#[test]
fn unknown_host_fails_fast() {
    require!(Fuse);
    let temp = TempDir::new();
    let unknown = "nodee1.invalid";
    let point = temp.path().to_str().expect("UTF-8");
    for (program, arguments) in
        [("dfs", ["--nodes", unknown, "ls"]), ("dfs-mount", ["--nodes", unknown, point])]
    {
        let started = Instant::now();
        let message = run(program, &arguments, None).failed();
        assert!(message.contains("cannot resolve nodee1.invalid;"), "{message}");
        assert!(started.elapsed() < Duration::from_secs(5), "{program}: {:?}", started.elapsed());
    }
    let log = temp.path().join("log");
    let own = format!("127.0.0.1:{}", free_port());
    let peers = format!("{own},{unknown}");
    for arguments in [["--join", unknown], ["--peers", &peers]] {
        let arguments = [&["--listen", &own, "--memory", "64MiB"], &arguments[..]].concat();
        let _waits = StartingNode::spawn(&arguments, &log);
        wait_until(Duration::from_secs(20), "the node logs the host name", || {
            let log = std::fs::read_to_string(&log).unwrap_or_default();
            log.contains("cannot resolve nodee1.invalid;")
        });
    }
}

#[test]
fn mount_errors_are_one_line() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let path = |name: &str| cluster.temp.path().join(name).to_str().expect("UTF-8").to_string();
    let nodes = cluster.addresses();
    let mount = |nodes: &str, point: &str| {
        run("dfs-mount", &["--nodes", nodes, "--op-timeout", "10s", point], None).failed()
    };
    assert!(mount(&nodes, &path("missing")).contains("missing"));
    let file = cluster.temp.file("plain", b"x").to_str().expect("UTF-8").to_string();
    assert!(mount(&nodes, &file).contains("plain"));
    let mounted = Mount::new(&cluster);
    assert!(mount(&nodes, mounted.path().to_str().expect("UTF-8")).contains("mount"));
    let nobody = format!("127.0.0.1:{}", free_port());
    std::fs::create_dir(path("free")).expect("a directory");
    assert!(
        mount(&nobody, &path("free")).contains("dfs-node"),
        "the error must suggest starting dfs-node"
    );
    let mounts = std::fs::read_to_string("/proc/mounts").expect("mounts");
    assert!(!mounts.contains(&path("free")), "a failed mount leaves nothing mounted");
}

#[test]
fn path_errors_are_one_line() {
    let cluster = Cluster::start(1);
    let directory = cluster.temp.path().to_str().expect("UTF-8").to_string();
    assert!(cluster.dfs(&["put", &directory, "/x"]).failed().contains("put -r"));
    assert!(cluster.dfs(&["put", "/no/such/file", "/x"]).failed().contains("no such file"));
    assert!(cluster.dfs(&["cat", "/"]).failed().contains("directory"));
    assert!(cluster.dfs(&["rm", "/"]).failed().contains("root"));
    assert!(cluster.dfs(&["get", "/missing", "-"]).failed().contains("no such file"));
    assert!(cluster.dfs(&["put", &"x".repeat(256), "/"]).failed().contains("long"));
    assert!(cluster.dfs_ok(&["ls"]).is_empty(), "no partial files remain");
}

#[test]
fn broken_pipe_exits_quietly() {
    let cluster = Cluster::start(1);
    cluster.dfs_input(&["put", "-", "/big"], &random_bytes(3, 8 * MIB)).ok();
    let mut command = Command::new(program("dfs"));
    command
        .args(["--nodes", &cluster.addresses(), "cat", "/big"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().expect("dfs starts");
    let mut first = [0u8; 10];
    child.stdout.take().expect("piped").read_exact(&mut first).expect("the first bytes");
    let output = child.wait_with_output().expect("dfs ends");
    assert!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(141));
}

/// Malformed input closes its own connection and has no other effect.
#[test]
fn p8_garbage_input_is_harmless() {
    let mut cluster = Cluster::start(1);
    let address = cluster.nodes[0].address.clone();
    let before = resident_bytes(cluster.nodes[0].pid());
    for round in 0..60u64 {
        let mut socket = std::net::TcpStream::connect(&address).expect("the node accepts");
        let _ = socket.set_write_timeout(Some(Duration::from_secs(5)));
        let bytes = match round % 4 {
            0 => random_bytes(round, 100_000),
            1 => vec![0xff; 4096],
            2 => b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
            _ => vec![0; 3],
        };
        let _ = socket.write_all(&bytes); // The node may close at any byte.
        if round % 10 == 0 {
            cluster
                .dfs_input(&["put", "-", &format!("/f{round}")], &random_bytes(round, 50_000))
                .ok();
        }
    }
    for round in (0..60u64).step_by(10) {
        assert!(cluster.dfs_ok(&["cat", &format!("/f{round}")]) == random_bytes(round, 50_000));
    }
    assert!(cluster.nodes[0].is_running());
    let grown = resident_bytes(cluster.nodes[0].pid()).saturating_sub(before);
    assert!(grown < 64 * MIB as u64, "garbage made the node grow by {grown} bytes");
}

/// Unmounting and shutting down leave no files, mounts or processes.
#[test]
fn p9_shutdown_leaves_nothing_behind() {
    require!(Fuse);
    let mut cluster = Cluster::start_with(3, Options { unix: true, ..Options::default() });
    let mut mount = Mount::new(&cluster);
    std::fs::write(mount.path().join("file"), b"through the mount").expect("written");
    assert_eq!(cluster.dfs_ok(&["cat", "/file"]), b"through the mount");

    let held = std::fs::File::open(mount.path().join("file")).expect("opened");
    let shown = mount.path().to_str().expect("UTF-8").to_string();
    assert!(run("dfs", &["umount", &shown], None).failed().contains("in use"));
    drop(held);
    run("dfs", &["umount", &shown], None).ok();
    assert!(
        mount.wait(Duration::from_secs(10)).success(),
        "the process has ended when dfs umount returns"
    );
    assert!(run("dfs", &["umount", &shown], None).failed().contains("not a mount point"));

    cluster.dfs_ok(&["shutdown"]);
    for node in &mut cluster.nodes {
        assert!(node.wait(Duration::from_secs(10)).success(), "{}", node.log_text());
    }
    let sockets = std::fs::read_dir(cluster.temp.path()).expect("directory").flatten();
    let left: Vec<_> = sockets
        .map(|entry| entry.file_name())
        .filter(|name| name.to_string_lossy().ends_with(".sock"))
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

/// A corrupt replica is detected even if nobody reads it, and is never returned to a reader.
#[test]
fn p5_scrubber_detects_bit_flip() {
    let cluster =
        Cluster::start_with(3, Options { extra: vec!["--debug-faults"], ..Options::default() });
    let bytes = random_bytes(7, 3 * MIB + 5);
    cluster.dfs_input(&["put", "-", "/file"], &bytes).ok();
    let located = cluster.dfs_json(&["locate", "/file"]);
    let chunk = |at: usize| located["extents"][at]["chunk"].as_str().expect("a chunk");
    let holder = located["extents"][1]["holders"][1]["node"].as_str().expect("two holders");
    let flip = ["debug", "flip", chunk(1), "--node", holder, "--bit", "4000001"];
    let message = cluster.dfs(&flip).text();
    assert!(message.contains(holder), "{message}");
    assert!(cluster.dfs_ok(&["cat", "/file"]) == bytes, "corrupt data was returned");
    // The read may have detected that replica. Corrupt another one that only the scrubber can find.
    let message = cluster.dfs(&["debug", "flip", chunk(2)]).text();
    assert!(message.starts_with("flipped bit 0"), "{message}");
    cluster.dfs_ok(&["debug", "scrub"]);
    wait_until(Duration::from_secs(10), "both corrupt replicas are detected", || {
        let status = cluster.dfs_json(&["status"]);
        let nodes = status["nodes"].as_array().expect("nodes").iter();
        nodes.map(|node| node["corrupt"].as_u64().expect("a count")).sum::<u64>() == 2
    });
    assert!(cluster.dfs_ok(&["cat", "/file"]) == bytes);
    assert!(cluster.dfs(&["debug", "flip", &"0".repeat(64)]).failed().contains("no node holds"));
    assert!(cluster.dfs(&["debug", "scrub", "--node", "nobody"]).failed().contains("no live node"));
}

#[test]
fn fault_injection_requires_flag() {
    let cluster = Cluster::start(1);
    cluster.dfs_input(&["put", "-", "/file"], &random_bytes(8, MIB)).ok();
    let located = cluster.dfs_json(&["locate", "/file"]);
    let hash = located["extents"][0]["chunk"].as_str().expect("a chunk");
    assert!(cluster.dfs(&["debug", "flip", hash]).failed().contains("--debug-faults"));
    assert!(cluster.dfs(&["debug", "scrub"]).failed().contains("--debug-faults"));
    for program in ["dfs", "dfs-node"] {
        let help = run(program, &["--help"], None).text();
        assert!(!help.contains("debug-faults") && !help.contains("Inject faults"), "{help}");
    }
    assert_eq!(cluster.dfs(&["debug", "flip", "xyz"]).code(), 2);
}

/// Nodes with the same `--peers` list can start in any order, and rejoin after a crash.
#[test]
fn peers_form_cluster_and_rejoin() {
    let temp = TempDir::new();
    let mut free: Vec<u16> = (0..3).map(|_| free_port()).collect();
    // The lowest address is the bootstrap node, which reports the peers that are missing.
    free.sort_unstable();
    let ports: Vec<String> = free.into_iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let list = ports.join(",");
    let spawn = |at: usize, round: usize| {
        let arguments = [
            "--listen",
            &ports[at],
            "--peers",
            &list,
            "--memory",
            "64MiB",
            "--zone",
            ["a", "b", "c"][at],
        ];
        StartingNode::spawn(&arguments, &temp.path().join(format!("node{at}-{round}.log")))
    };
    let last = spawn(2, 0);
    let first = spawn(0, 0);
    wait_until(READY_TIMEOUT, "the missing peer is reported", || {
        let status = dfs_with(&ports[0], &["status"], None).stdout();
        status.contains("no cluster yet") && status.contains(&ports[1])
    });
    dfs_with(&ports[0], &["--op-timeout", "2s", "put", "-", "/early"], Some(b"x")).failed();
    assert!(!last.is_ready_within(Duration::ZERO), "no cluster may form until all peers are up");
    let mut nodes =
        vec![first, spawn(1, 0), last].into_iter().map(StartingNode::ready).collect::<Vec<_>>();
    assert!(nodes.iter().all(|node| node.cluster == nodes[0].cluster));
    dfs_with(&ports[1], &["put", "-", "/a"], Some(b"in a formed cluster")).ok();
    // After formation, the bootstrap node has no special role.
    nodes[0].kill();
    let again = spawn(0, 1).ready();
    assert_eq!(again.cluster, nodes[1].cluster);
    assert_eq!(dfs_with(&ports[0], &["cat", "/a"], None).ok(), b"in a formed cluster");

    let own = format!("127.0.0.1:{}", free_port());
    let refused = run("dfs-node", &["--listen", &own, "--peers", &list], None);
    assert_eq!(refused.code(), 2);
    assert!(
        refused.stderr().contains(&own) && refused.stderr().contains(&list),
        "{}",
        refused.stderr()
    );
    assert_eq!(refused.stderr().lines().count(), 1, "{}", refused.stderr());
}

/// After quorum loss, `dfs status` reports it, `dfs recover` forms a new cluster from the survivor,
/// and the old mount returns errors.
#[test]
fn quorum_loss_is_reported_and_recoverable() {
    require!(Fuse);
    let mut cluster = Cluster::start(3);
    assert!(cluster.dfs(&["recover", "--yes"]).failed().contains("has a leader"));
    let files: Vec<(String, Vec<u8>)> =
        (0..12).map(|number| (format!("/f{number}"), random_bytes(number, 200_000))).collect();
    files.iter().for_each(|(path, bytes)| _ = cluster.dfs_input(&["put", "-", path], bytes).ok());
    cluster.dfs_input(&["put", "-", "/small"], b"inline data").ok();
    let survivor = cluster.nodes[0].id.clone();
    let kept: Vec<bool> =
        files.iter().map(|(path, _)| cluster.holders(path).contains(&survivor)).collect();
    let address = cluster.nodes[0].address.clone();
    let old = cluster.nodes[0].cluster.clone();
    let mount = Mount::impatient(&cluster);
    assert_eq!(std::fs::read(mount.path().join("small")).expect("read"), b"inline data");
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();

    let mut status = String::new();
    wait_until(Duration::from_secs(60), "quorum loss is reported", || {
        status = dfs_with(&address, &["status"], None).text();
        status.contains("no quorum: 1 of 3 voters reachable, no leader for ")
    });
    assert!(
        status.contains("1 node holds the metadata up to entry ")
            && status.contains("`dfs recover`"),
        "{status}"
    );
    let message = dfs_with(&address, &["recover"], None).text();
    assert!(
        message.contains(&format!("leads    {address} with the namespace"))
            && message.contains("nothing was done"),
        "{message}"
    );
    // Retry, because the node refuses recovery if it has heard from a leader recently.
    let mut message = String::new();
    wait_until(Duration::from_secs(60), "recovery succeeds", || {
        let asked = dfs_with(&address, &["recover", "--yes"], None);
        message = asked.stdout();
        let refused = asked.code() != 0;
        assert!(!refused || asked.failed().contains("a moment ago"), "{}", asked.stderr());
        !refused
    });
    assert!(
        message.contains("done     cluster ")
            && !message.contains(&format!("done     cluster {old}")),
        "{message}"
    );
    assert!(
        dfs_with(&address, &["recover", "--yes"], None).failed().contains("has a leader"),
        "a second recovery must be refused"
    );
    assert_eq!(dfs_with(&address, &["cat", "/small"], None).ok(), b"inline data");
    for ((path, bytes), kept) in files.iter().zip(kept) {
        if !kept {
            assert!(
                dfs_with(&address, &["--op-timeout", "3s", "cat", path], None).code() == 1,
                "{path}: both holders are gone"
            );
            continue;
        }
        wait_until(Duration::from_secs(30), "the surviving replica is found", || {
            let fetched = dfs_with(&address, &["cat", path], None);
            fetched.code() == 0 && fetched.ok() == *bytes
        });
    }
    dfs_with(&address, &["put", "-", "/new"], Some(b"goes on")).ok();
    std::fs::read(mount.path().join("f0")).expect_err("the old mount belongs to the old cluster");
    let again = Mount::with(&["--nodes", &address]);
    assert_eq!(std::fs::read(again.path().join("new")).expect("read"), b"goes on");
    assert!(again.unmount().success());
}
