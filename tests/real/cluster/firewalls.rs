//! Real TCP behind a firewall that drops packets silently.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::limits::{OP_TIMEOUT, SEND_STALL_TIMEOUT};
use dfs_proto::link::{ProcessKind, SessionToken};
use dfs_proto::peers::{Peer, Peers};
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_proto::wire::message::Request;
use dfs_runtime::net::Net;
use dfs_runtime::timeout::Timeout;
use dfs_test_support::{Cluster, KillOnDrop, Mount, READY_TIMEOUT, require, run, wait_until};
use nix::sched::{CloneFlags, unshare};

fn shell(script: &str) -> String {
    let script = format!("PATH=$PATH:/usr/sbin; {script}");
    let output = Command::new("sh").args(["-ec", &script]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs the test in a new network namespace, with one node and its port.
fn behind_firewall(test: fn(&Cluster, &str)) {
    let isolated = move || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        shell(
            "ip link set lo mtu 1500 up
            nft 'add table wall; add chain wall in { type filter hook input priority 0; }'",
        );
        let cluster = Cluster::start(1);
        test(&cluster, cluster.addresses().rsplit(':').next().unwrap());
    };
    thread::spawn(isolated).join().unwrap();
}

/// Drops all further packets of the connections to `port` that exist now.
fn forget_connections(port: &str) {
    let list = shell(&format!("ss -Htn state established dport = :{port}"));
    let ports = list.lines().filter_map(|line| line.split_whitespace().nth(2)?.split_once(':'));
    let ports = Vec::from_iter(ports.map(|(_, port)| port)).join(",");
    let rule = |end| format!("add rule wall in tcp {end} {{ {ports} }} drop");
    shell(&format!("nft '{}; {}'", rule("sport"), rule("dport")));
}

fn checkpoint(mount: &Mount, number: u8, length: usize) {
    let path = mount.path().join("checkpoint");
    let mut file = File::options().create(true).append(true).open(path).unwrap();
    file.write_all(&vec![number; length]).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn fsync_survives_forgotten_connections() {
    require!(Fuse, NetworkNamespaces, Ip, Nft);
    behind_firewall(|cluster, port| {
        let mount = Mount::new(cluster);
        checkpoint(&mount, 1, 1 << 20);
        forget_connections(port);
        checkpoint(&mount, 2, 1 << 20);
        let stored = cluster.dfs_ok(&["cat", "/checkpoint"]);
        assert!(stored == [1, 2].map(|number| vec![number; 1 << 20]).concat());
    });
}

/// With the request acknowledged, only keepalive probes can find out.
#[test]
fn connection_that_dies_before_the_response_is_closed() {
    require!(NetworkNamespaces, Ip, Nft);
    behind_firewall(|cluster, port| {
        let (mut net, mut events) = (Net::new().unwrap(), Vec::new());
        let token = SessionToken::new(1);
        let mut peers = Peers::new(ProcessKind::Client, token.session().0, Random::new(1));
        peers.set_token(token);
        let node = Peer { address: cluster.addresses().parse().unwrap(), node: None };
        // `Peers` sees no time pass, so that only the transport can end a request.
        let mut is_completed_within = |seconds, request: Option<Request>| {
            request.map(|it| peers.request(Time(0), &node, it, Bytes::new(), OP_TIMEOUT));
            let mut timeout = Timeout::new(Duration::from_secs(seconds));
            while peers.waiting() > 0 && !timeout.is_over() {
                std::iter::from_fn(|| peers.poll_action()).for_each(|action| net.act(action));
                net.poll(Some(timeout.next_wait()), &mut events).unwrap();
                events.drain(..).for_each(|event| peers.on_event(Time(0), event));
            }
            peers.waiting() == 0
        };
        assert!(is_completed_within(30, Some(Request::Identify)));
        cluster.nodes[0].pause();
        assert!(!is_completed_within(5, Some(Request::Identify)), "a slow node was disconnected");
        forget_connections(port);
        assert!(is_completed_within(OP_TIMEOUT.as_secs(), None));
    });
}

/// Stops a mount that has a lock and a buffered write, and calls `outage`, which must leave it
/// stopped. Checks that it keeps both, although another mount then asks for the lock.
fn check_grace_period_after(cluster: &Cluster, port: &str, outage: impl FnOnce(&Mount)) {
    let stopped = Mount::new(cluster);
    let mut holder = Command::new("sh");
    holder.args(["-ec", "exec 3>lock; flock 3; echo >&3; echo; read -r _; sync lock"]);
    holder.current_dir(stopped.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut holder = KillOnDrop(holder.spawn().unwrap());
    holder.0.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    checkpoint(&stopped, 1, 1);

    stopped.signal(libc::SIGSTOP);
    // With data in flight, the node would notice the outage itself.
    wait_until(READY_TIMEOUT, "the node's packets are acknowledged", || {
        let list = shell(&format!("ss -Htn state established sport = :{port}"));
        list.lines().all(|line| line.split_whitespace().nth(1) == Some("0"))
    });
    outage(&stopped);

    let other = Mount::new(cluster);
    let mut rival = Command::new("timeout");
    rival.args(["-sKILL", "8", "flock", "lock", "true"]).current_dir(other.path());
    let has_taken_lock = rival.status().unwrap().success();
    stopped.signal(libc::SIGCONT);
    assert!(!has_taken_lock);

    writeln!(holder.0.stdin.take().unwrap()).unwrap();
    assert!(holder.0.wait().unwrap().success());
    assert_eq!(cluster.dfs_ok(&["cat", "/lock"]), b"\n");
}

/// A stopped process cannot keep its kernel from giving up on a connection. The node's next packet
/// would then get a reset, like one to a process that has exited.
#[test]
fn mount_that_is_stopped_through_an_outage_keeps_its_locks() {
    require!(Fuse, NetworkNamespaces, Ip, Nft, UtilLinux);
    behind_firewall(|cluster, port| {
        check_grace_period_after(cluster, port, |_| {
            forget_connections(port);
            thread::sleep(2 * SEND_STALL_TIMEOUT);
            shell("nft flush chain wall in");
        });
    });
}

/// No socket option keeps a kernel from giving up on a connection on which it cannot send.
#[test]
fn mount_whose_kernel_has_given_up_keeps_its_locks() {
    require!(Fuse, NetworkNamespaces, Ip, Nft, UtilLinux);
    behind_firewall(|cluster, port| {
        check_grace_period_after(cluster, port, |mount| {
            shell("tc qdisc add dev lo root pfifo limit 0");
            mount.signal(libc::SIGCONT);
            wait_until(READY_TIMEOUT, "the mount's kernel has given up", || {
                shell(&format!("ss -Htn state established dport = :{port}")).is_empty()
            });
            mount.signal(libc::SIGSTOP);
            shell("tc qdisc del dev lo root");
        });
    });
}

#[test]
fn doctor_finds_a_path_that_drops_large_packets() {
    require!(NetworkNamespaces, Ip, Nft);
    behind_firewall(|cluster, port| {
        assert!(!cluster.dfs(&["doctor"]).stdout().contains("large packets"));
        for direction in ["sport", "dport"] {
            let rule = format!("tcp {direction} {port} meta length > 1400 drop");
            shell(&format!("nft 'flush chain wall in; add rule wall in {rule}'"));
            let doctor = cluster.dfs(&["doctor"]);
            assert!(doctor.stdout().contains("large packets"), "{direction}: {}", doctor.stdout());
            assert_eq!(doctor.code(), 1);
        }
    });
}

#[test]
fn doctor_does_not_blame_the_mtu_for_closed_connections() {
    let cluster = Cluster::start(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (proxy, node) = (listener.local_addr().unwrap().to_string(), cluster.addresses());
    // The limit is ample for a handshake.
    let forward = |from: &TcpStream, to: &TcpStream| {
        let (from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        thread::spawn(move || {
            _ = io::copy(&mut from.take(16 << 10), &mut to);
            _ = to.shutdown(Shutdown::Both);
        });
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(node) = TcpStream::connect(&node) else { return };
            forward(&client, &node);
            forward(&node, &client);
        }
    });
    let shown = run("dfs", &["--nodes", &proxy, "doctor"], None).stdout();
    assert!(shown.contains("closed after the handshake") && !shown.contains("MTU"), "{shown}");
}
