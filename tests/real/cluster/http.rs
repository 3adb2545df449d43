//! The HTTP endpoints of nodes and mounts: metrics, readiness, authentication and abusive
//! connections.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dfs_client::{Client, Options as ClientOptions};
use dfs_test_support::http::{get, http_address};
use dfs_test_support::{Cluster, Mount, Options, TempDir, free_port, require, run, wait_until};

/// The value in the first line of `text` that begins with `name`.
fn metric(text: &str, name: &str) -> f64 {
    let line = text.lines().find(|line| line.starts_with(name));
    let value = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in\n{text}"))
}

/// Lints the metrics with `promtool`.
fn check_metrics(text: &str) {
    let mut promtool = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("promtool starts");
    promtool.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = promtool.wait_with_output().unwrap();
    let message = [output.stdout, output.stderr].concat();
    assert!(output.status.success() && message.is_empty(), "{}", String::from_utf8_lossy(&message));
}

#[test]
fn serves_metrics_and_status() {
    require!(Fuse);
    // With a spare node, a short delay would make the mount upload an additional replica.
    let extra = vec!["--http", "127.0.0.1:0", "--replicas", "3"];
    let cluster = Cluster::start_with(3, Options { extra, ..Options::default() });
    let http = format!("127.0.0.1:{}", free_port());
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "--http", &http]);
    let started = Instant::now();
    fs::write(mount.path().join("a"), dfs_test_support::random_bytes(1, 3 << 20)).unwrap();
    fs::File::open(mount.path().join("a")).unwrap().sync_all().unwrap();
    let was_fast = started.elapsed() < dfs_proto::limits::ATTEMPT_TIMEOUT;
    fs::metadata(mount.path().join("nothing")).unwrap_err();

    let nodes: Vec<String> = cluster.nodes.iter().map(http_address).collect();
    let texts: Vec<String> = nodes.iter().map(|node| get(node, "/metrics", &[]).2).collect();
    let sum = |name: &str| texts.iter().map(|text| metric(text, name)).sum::<f64>();
    assert_eq!(sum("dfs_node_leader "), 1.0);
    let written = sum("dfs_node_written_bytes_total ");
    let all_copies = 3.0 * f64::from(3 << 20);
    // After a timeout, the mount uploads again.
    assert!(written == all_copies || !was_fast && written > all_copies, "{written}");
    let leader = texts.iter().find(|text| metric(text, "dfs_node_leader ") > 0.0).unwrap();
    assert!(metric(leader, "dfs_cluster_capacity_bytes ") > f64::from(100 << 20));
    assert!(metric(leader, "dfs_node_busy_seconds_total ") > 0.0);
    assert!(metric(leader, "dfs_node_log_entries_total ") > 0.0);
    let text = get(&http, "/metrics", &[]).2;
    assert!(metric(&text, r#"dfs_mount_request_duration_seconds_count{operation="write"}"#) > 0.0);

    for address in nodes.iter().chain([&http]) {
        assert_eq!(get(address, "/healthz", &[]).0, 200);
        assert_eq!(get(address, "/readyz", &[]).0, 200);
        assert_eq!(get(address, "/nothing", &[]).0, 404);
        assert!(get(address, "/", &[]).1.contains("Content-Security-Policy: default-src 'none'"));
        wait_until(Duration::from_secs(10), "the status lists all nodes", || {
            let status: serde_json::Value =
                serde_json::from_str(&get(address, "/status.json", &[]).2).unwrap();
            let nodes = status["nodes"].as_array().unwrap();
            nodes.len() == 3 && nodes.iter().all(|node| node["measured_at"].as_u64() > Some(0))
        });
    }

    // Last, so that the checks above also run without promtool.
    require!(Promtool);
    texts.iter().chain([&text]).for_each(|text| check_metrics(text));
}

#[test]
fn pages_require_monitor_or_reader_key() {
    let temp = TempDir::new();
    let file = |name: &str| temp.path().join(name).to_str().unwrap().to_string();
    let secret = file("secret");
    let reader = file("reader");
    run("dfs", &["keygen", &secret], None).ok();
    run("dfs", &["keygen", "--secret-file", &secret, "--role", "reader", &reader], None).ok();
    let extra = vec!["--http", "127.0.0.1:0", "--secret-file", secret.clone().leak()];
    let cluster = Cluster::start_with(1, Options { extra, ..Options::default() });
    let http = http_address(&cluster.nodes[0]);
    let key = |file: &str| fs::read_to_string(file).unwrap().trim().to_string();
    let basic = |key: &str| {
        format!("Authorization: Basic {}", BASE64_STANDARD.encode(format!("anybody:{key}")))
    };
    let wrong_key = basic("dfs-reader-secure-00");
    let root_key = basic(&key(&secret));
    for path in ["/", "/metrics", "/status.json", "/nothing"] {
        let (code, head, text) = get(&http, path, &[]);
        assert_eq!(code, 401, "{path}");
        assert!(head.contains("WWW-Authenticate: Basic") && text.contains("keygen"), "{head}");
        // The root key is rejected too, to discourage sending it in plaintext.
        assert_eq!([&wrong_key, &root_key].map(|header| get(&http, path, &[header]).0), [401, 401]);
    }
    let bearer = format!("Authorization: Bearer {}", key(&reader));
    for header in [&bearer, &basic(&key(&reader))] {
        assert_eq!(get(&http, "/metrics", &[header]).0, 200);
    }
    assert_eq!(get(&http, "/healthz", &[]).0, 200, "/healthz needs no key");

    // The command in the hint prints the key.
    let hint = get(&http, "/", &[]).2;
    let words = hint.lines().find_map(|line| line.trim().strip_prefix("dfs ")).expect("a command");
    let words = words.replace("SECRET", &secret);
    let printed = run("dfs", &words.split(' ').collect::<Vec<_>>(), None).text();
    assert_eq!(get(&http, "/", &[&basic(printed.trim())]).0, 200);

    // It is the monitor key, which opens the pages but not the files.
    let monitor = file("monitor");
    run("dfs", &["keygen", "--secret-file", &secret, "--role", "monitor", &monitor], None).ok();
    assert_eq!(key(&monitor), printed.trim());
    let bearer = format!("Authorization: Bearer {}", key(&monitor));
    for path in ["/metrics", "/status.json"] {
        assert_eq!(get(&http, path, &[&bearer]).0, 200, "{path}");
    }
    let refusal = cluster.dfs(&["--secret-file", &monitor, "ls"]).failed();
    assert!(refusal.contains("is a monitor key"), "{refusal}");
}

/// DNS rebinding: an attacker's host name resolves to the node's address, which would let the
/// attacker's web page read the responses.
#[test]
fn rejects_dns_rebinding() {
    let extra = vec!["--http", "127.0.0.1:0"];
    let cluster = Cluster::start_with(1, Options { extra, ..Options::default() });
    let http = http_address(&cluster.nodes[0]);
    for (host, code) in [
        ("stranger.example:7480", 421),
        ("localhost:7480", 200),
        ("127.0.0.1", 200),
        ("[::1]", 200),
    ] {
        let mut stream = TcpStream::connect(&http).unwrap();
        write!(stream, "GET / HTTP/1.1\r\nHost: {host}\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {code} ")), "{host}: {answer}");
    }
}

#[test]
fn hostile_connections_do_not_delay_requests() {
    let extra = vec!["--http", "127.0.0.1:0"];
    let cluster = Cluster::start_with(1, Options { extra, ..Options::default() });
    let address = &cluster.nodes[0].address;
    let http = http_address(&cluster.nodes[0]);
    let client = Client::connect(&[address.parse().unwrap()], ClientOptions::default()).unwrap();
    let time_requests = || {
        let started = Instant::now();
        (0..500).for_each(|_| _ = client.space().unwrap());
        started.elapsed()
    };
    let what = "500 requests with hostile connections, minus 3 times the baseline,";
    dfs_test_support::assert_fast(Duration::from_millis(500), what, || {
        let usual = time_requests();
        let hostile = open_hostile_connections(&http);
        let delayed = time_requests();
        println!("500 requests took {usual:?}, and {delayed:?} beside 1000 hostile connections");
        assert_eq!(get(&http, "/healthz", &[]).0, 200, "valid HTTP requests are still served");
        drop(hostile);
        delayed.saturating_sub(3 * usual)
    });
}

/// Opens 1000 connections that are silent, send a partial request, send another protocol, or never
/// read the response.
fn open_hostile_connections(address: &str) -> Vec<TcpStream> {
    let mut hostile: Vec<TcpStream> = Vec::new();
    for number in 0..1000 {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_nonblocking(true).unwrap();
        let bytes: &[u8] = match number % 4 {
            0 => b"",
            1 => b"GET / HTTP/1.1\r\nHost: x\r\n",
            2 => b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\r\n\r\n",
            _ => b"GET /status.json HTTP/1.1\r\n\r\n",
        };
        let _ = stream.write_all(bytes);
        hostile.push(stream);
    }
    hostile
}
