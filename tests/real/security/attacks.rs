//! Unauthenticated peers abuse a cluster that has no secret: connection churn, foreign protocols,
//! slowloris, forged sessions, and joins with false or unresolvable addresses. An active mount must
//! stay responsive, and node memory must stay bounded.
//!
//! Request floods are in `flood.rs`.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::link::{Hello, Lane};
use dfs_proto::types::{ByteRange, ChunkHash};
use dfs_proto::wire::frame::{self, HEADER_BYTES};
use dfs_proto::wire::message::Request;
use dfs_test_support::raw_client::{RawClient, handshake, hello};
use dfs_test_support::{
    Cluster, Mount, StartingNode, TempDir, probe_latency, random_bytes, require, resident_bytes,
    run_with_timeout, wait_until,
};

/// How long each attack lasts.
const ATTACK_DURATION: Duration = Duration::from_secs(5);
/// Latency limit for a small operation during an attack. An idle machine needs less than a second.
const LATENCY_MAX: Duration = Duration::from_secs(3);
/// Maximum growth of a node's resident memory per attack.
const GROWTH_MAX: u64 = 32 << 20;
/// Open file limit for each node: the usual shell default.
const OPEN_FILES_MAX: u64 = 1024;
/// The address of a name server that never answers.
const DEAD_RESOLVER: &str = "127.0.0.99";

/// Attacks the node at an address until the flag is set. Returns the number of attempts.
type Attack = fn(&str, &AtomicBool) -> u64;

const ATTACKS: [(&str, Attack); 7] = [
    ("connection churn", |node, stop| repeat(stop, || drop(TcpStream::connect(node)))),
    ("foreign protocols", |node, stop| {
        let mut round = 0;
        repeat(stop, || {
            round += 1;
            let garbage = random_bytes(round, 3000);
            let handshakes: [&[u8]; 4] = [
                b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
                // The first bytes of a TLS ClientHello.
                b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
                b"SSH-2.0-OpenSSH_9.9\r\n",
                &garbage,
            ];
            let Ok(mut stream) = TcpStream::connect(node) else { return };
            drop(stream.write_all(handshakes[round as usize % 4]));
            drop(stream.set_read_timeout(Some(Duration::from_millis(20))));
            drop(stream.read(&mut [0; 100]));
        })
    }),
    ("slow handshakes", |node, stop| {
        let mut bytes = Vec::new();
        frame::append_hello(&mut bytes, &hello(1, Lane::Control), 0).unwrap();
        slowloris(stop, 200, &bytes, || TcpStream::connect(node).ok())
    }),
    ("slow frames", |node, stop| {
        let raw = RawClient::connect(node, 1, Lane::Bulk);
        let mut bytes = Vec::new();
        let range = ByteRange { offset: 0, length: 1 };
        raw.encode(&mut bytes, 1, Request::Get { hash: ChunkHash([1; 32]), range });
        assert!(bytes.len() > HEADER_BYTES);
        slowloris(stop, 50, &bytes, || Some(RawClient::connect(node, 1, Lane::Bulk).stream))
    }),
    ("unread replies", |node, stop| {
        let mut raw = RawClient::connect(node, 2, Lane::Control);
        raw.stream.set_nonblocking(true).unwrap();
        let mut bytes = Vec::new();
        (0..100).for_each(|number| raw.encode(&mut bytes, number, Request::Status));
        repeat(stop, || match raw.stream.write(&bytes) {
            // A partial write breaks the framing, so reconnect after one.
            Ok(count) if count == bytes.len() => {}
            _ => {
                std::thread::sleep(Duration::from_millis(5));
                raw = RawClient::connect(node, 2, Lane::Control);
                raw.stream.set_nonblocking(true).unwrap();
            }
        })
    }),
    ("1,100 idle connections", |node, stop| {
        let mut idle = Vec::new();
        repeat(stop, || {
            if idle.len() < 1100
                && let Ok(stream) = TcpStream::connect(node)
            {
                let mut bytes = Vec::new();
                let hello = hello(idle.len() as u128, Lane::Control);
                frame::append_hello(&mut bytes, &hello, 0).unwrap();
                drop((&stream).write_all(&bytes));
                idle.push(stream);
            } else {
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        // The node must evict idle connections to admit a new client.
        dfs_test_support::dfs_with(node, &["--op-timeout", "4s", "ls"], None).ok();
        idle.len() as u64
    }),
    ("forged sessions", |node, stop| {
        let mut number = 0;
        repeat(stop, || {
            number += 1;
            // The session ID does not match the token.
            let hello = Hello { sender: number, ..hello(number.into(), Lane::Control) };
            if let Ok((mut stream, _)) = handshake(node, &hello) {
                // An accepted connection would stay silent until the idle timeout.
                stream.set_read_timeout(Some(limits::LINK_IDLE_MAX / 2)).unwrap();
                let is_refused = match stream.read(&mut [0; 100]) {
                    Ok(count) => count == 0,
                    Err(error) => error.kind() != ErrorKind::WouldBlock,
                };
                assert!(is_refused, "forged session accepted");
            }
        })
    }),
];

fn repeat(stop: &AtomicBool, mut what: impl FnMut()) -> u64 {
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        what();
        count += 1;
    }
    count
}

/// Slowloris: keeps `count` connections open and sends `message` on each, one byte at a time.
fn slowloris(
    stop: &AtomicBool,
    count: usize,
    message: &[u8],
    mut dial: impl FnMut() -> Option<TcpStream>,
) -> u64 {
    let mut streams: Vec<(Option<TcpStream>, usize)> = (0..count).map(|_| (None, 0)).collect();
    repeat(stop, || {
        for (stream, sent) in &mut streams {
            let alive = stream.as_mut().is_some_and(|stream| {
                *sent + 1 < message.len() && stream.write_all(&message[*sent..=*sent]).is_ok()
            });
            if alive { *sent += 1 } else { (*stream, *sent) = (dial(), 0) }
        }
        std::thread::sleep(Duration::from_millis(50));
    })
}

/// Asserts that small operations on the mount stay fast while `attack` runs.
fn assert_responsive_during(
    cluster: &Cluster,
    mount: &Mount,
    what: &str,
    attack: impl Fn(&AtomicBool) -> u64,
) {
    dfs_test_support::assert_fast(LATENCY_MAX, what, || {
        max_latency_during(cluster, mount, what, &attack)
    });
}

fn max_latency_during(
    cluster: &Cluster,
    mount: &Mount,
    what: &str,
    attack: &dyn Fn(&AtomicBool) -> u64,
) -> Duration {
    let memory = || cluster.nodes.iter().map(|node| resident_bytes(node.pid())).max().unwrap_or(0);
    let before = memory();
    let stop = Arc::new(AtomicBool::new(false));
    let path = mount.path().to_path_buf();
    let end = stop.clone();
    let calls = std::thread::spawn(move || {
        let calls = move || probe_latency(&path, ATTACK_DURATION);
        let result = std::panic::catch_unwind(|| {
            run_with_timeout(10 * ATTACK_DURATION, "small calls", calls).0
        });
        end.store(true, Ordering::Relaxed);
        result.expect("no call failed")
    });
    let count = attack(&stop);
    let (longest, calls) = calls.join().expect("no call failed");
    let grown = memory().saturating_sub(before);
    println!(
        "{what}: {count}; {} calls/s meanwhile, the longest {longest:?}; {} KiB more memory",
        calls / ATTACK_DURATION.as_secs(),
        grown >> 10
    );
    assert!(grown < GROWTH_MAX, "{what}: {} MiB more memory", grown >> 20);
    longest
}

/// Starts nodes in a mount namespace whose resolv.conf points to an unresponsive name server.
fn start_without_resolver(temp: &TempDir) -> Cluster {
    let list = temp.file("resolv.conf", format!("nameserver {DEAD_RESOLVER}\n").as_bytes());
    let start = move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("needs root");
        let mount = |arguments: &[&str]| {
            assert!(Command::new("mount").args(arguments).status().expect("mount runs").success());
        };
        mount(&["--make-rprivate", "/"]);
        mount(&["--bind", list.to_str().expect("UTF-8"), "/etc/resolv.conf"]);
        Cluster::start(3)
    };
    std::thread::spawn(start).join().expect("the cluster starts")
}

#[test]
fn p8_unauthenticated_peers_do_not_stall_mounts() {
    require!(Fuse);
    let temp = TempDir::new();
    let _silent = UdpSocket::bind((DEAD_RESOLVER, 53)).expect("binding port 53, which needs root");
    let mut cluster = start_without_resolver(&temp);
    let mount = Mount::new(&cluster);
    let leader = cluster.leader();
    let address = cluster.node(&leader).address.clone();
    for node in &cluster.nodes {
        let limit = libc::rlimit { rlim_cur: OPEN_FILES_MAX, rlim_max: OPEN_FILES_MAX };
        let none = std::ptr::null_mut();
        // SAFETY: the limit outlives the call, and the process is a child of ours.
        let set = unsafe { libc::prlimit(node.pid() as i32, libc::RLIMIT_NOFILE, &limit, none) };
        assert_eq!(set, 0);
    }
    assert_responsive_during(&cluster, &mount, "nothing", |stop| {
        repeat(stop, || std::thread::sleep(Duration::from_millis(10)))
    });
    for (what, attack) in ATTACKS {
        assert_responsive_during(&cluster, &mount, what, |stop| attack(&address, stop));
    }

    // Joining nodes that advertise another member's address, or one that cannot be resolved.
    let addresses = cluster.addresses();
    let victim = cluster.nodes.iter().find(|node| node.id != leader).expect("three nodes");
    for (what, own) in [
        ("the address of a member", victim.address.as_str()),
        ("an unresolvable host", "a.silent:7400"),
    ] {
        assert_responsive_during(&cluster, &mount, what, |stop| {
            let listen = ["--listen", "127.0.0.1:0", "--advertise", own, "--join", &addresses];
            let impostor = StartingNode::spawn(&listen, &temp.path().join("liar.log"));
            assert!(
                !impostor.is_ready_within(ATTACK_DURATION),
                "a node that advertises {what} was allowed to join"
            );
            repeat(stop, || std::thread::sleep(Duration::from_millis(10)))
        });
    }
    assert_cluster_intact(&mut cluster, mount.path());
}

fn assert_cluster_intact(cluster: &mut Cluster, mounted: &Path) {
    wait_until(Duration::from_secs(30), "new clients are accepted", || {
        cluster.dfs(&["ls"]).code() == 0
    });
    let status = cluster.dfs_json(&["status"]);
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(3), "{status}");
    assert!(cluster.nodes.iter_mut().all(dfs_test_support::Node::is_running));
    fs::write(mounted.join("last"), "bytes").unwrap();
    assert_eq!(cluster.dfs_ok(&["cat", "/last"]), b"bytes");
    let gone = fs::read(mounted.join("small-0")).unwrap_err();
    assert_eq!(gone.kind(), ErrorKind::NotFound);
}
