//! A cluster without a secret serves only its own user and root, and discovery never chooses
//! another user's node.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;

use dfs_client::{Client, Options as ClientOptions};
use dfs_proto::level::Level;
use dfs_proto::link::{Hello, Lane, ProcessKind, SessionToken};
use dfs_proto::status::Status;
use dfs_proto::types::{Address, ClusterId};
use dfs_proto::wire::frame;
use dfs_test_support::posix::{ROOT, User, as_user};
use dfs_test_support::{
    Cluster, CommandResult, READY_TIMEOUT, StartingNode, TempDir, program, require, wait_until,
};

use super::site::PRELUDE;
use crate::cli::DETACH_OTHER_MOUNTS;

const OTHER_USER: User = User { uid: 1001, gid: 1001, ..ROOT };

/// Hides the files by which dfs could find another cluster. Defines `start USER OPTION...` for a
/// node, whose process ID is then in the file `pid`, and `get ADDRESS PATH USER` for HTTP.
const MACHINE: &str = r#"
    mount -t tmpfs -o mode=755 none /run
    mkdir /run/bin
    for file; do touch "/run/bin/${file##*/}"; mount --bind "$file" "/run/bin/${file##*/}"; done
    mount -t tmpfs none /tmp
    mount -t tmpfs -o mode=755 none /etc
    mkdir /etc/dfs /tmp/mnt
    echo 127.0.0.1 localhost here >/etc/hosts
    ip link set lo up
    cd /tmp
    umask 022

    root() { "$@"; }
    await() { for _ in {1..600}; do if (set +x; "$@"); then return; fi; sleep 0.05; done; false; }
    start() {
        rm -f ready pid
        $1 sh -c 'echo $$ >pid; exec "$@"' sh dfs-node --memory 128MiB "${@:2}" >ready 2>>log &
        await grep -qs ^ready ready
    }
    get() {
        $3 bash -c 'exec <>/dev/tcp/${0/:/\/}; printf "GET $1 HTTP/1.1\r\n\r\n" >&0; cat' $1 $2
    }
    PRIVATE='serves only its own user and root; to share it'
    trap 'cat log >&2' EXIT
"#;

/// Runs a script as root on a machine of its own, whose processes and mounts end with the script.
fn run_on_machine(script: &str) {
    let mut bash = Command::new("unshare");
    bash.args(["--net", "--mount", "--pid", "--kill-child", "--mount-proc", "bash", "-exc"]);
    bash.arg(format!("{DETACH_OTHER_MOUNTS}\n{PRELUDE}{MACHINE}{script}")).arg("bash");
    let tests = std::env::current_exe().unwrap();
    bash.args(["dfs", "dfs-node", "dfs-mount"].map(program)).arg(&tests);
    bash.env_clear().env("PATH", "/run/bin:/usr/bin:/usr/sbin:/bin:/sbin");
    bash.env("TESTS", tests.file_name().unwrap());
    CommandResult { line: script.into(), output: bash.output().unwrap() }.ok();
}

#[test]
fn p8_node_without_secret_serves_only_its_user_and_root() {
    require!(Root, NetworkNamespaces, Ip, UtilLinux);
    run_on_machine(
        r#"
        check() {
            echo text | ann dfs --nodes $1 put - /private
            says text dfs --nodes $1 cat /private
            refuses "$PRIVATE" bob dfs --nodes $1 cat /private
            refuses "$PRIVATE" bob dfs --nodes $1 status
        }
        start ann --listen 127.0.0.1:7400 --count 2
        check 127.0.0.1:7400
        check localhost:7401
        grep 'another user (UID 1002)' log

        start ann --listen 127.9.8.7:7400
        check 127.9.8.7:7400
        start ann --listen unix:/tmp/socket
        chmod 777 /tmp/socket
        check unix:/tmp/socket
        if [[ -e /proc/net/if_inet6 ]]; then
            check '[::ffff:127.0.0.1]:7400'
            start ann --listen '[::1]:7400'
            check '[::1]:7400'
        fi

        start ann --listen 127.0.0.1:7500 --count 2 --insecure
        bob dfs --nodes 127.0.0.1:7501 mkdir /shared
        "#,
    );
}

#[test]
fn library_error_says_how_to_share() {
    require!(Root);
    let cluster = Cluster::start(1);
    let nodes: [Address; 1] = [cluster.addresses().parse().unwrap()];

    let connect = || Client::connect(&nodes, ClientOptions::default()).map(drop);
    let error = as_user(OTHER_USER, connect).unwrap_err();
    assert_eq!(error.status, Status::AccessDenied);
    assert!(error.to_string().contains("--insecure"), "{error}");
    connect().unwrap();
}

fn hello(kind: ProcessKind) -> Hello {
    let token = SessionToken::new(1);
    let (cluster, sender, lane) = (ClusterId(0), token.session().0, Lane::Control);
    Hello { cluster, kind, sender, lane, expect: None, token, level: Level::OWN }
}

/// Linux reports UID 0 for a socket that its process has closed.
#[test]
fn closed_socket_does_not_pass_for_root() {
    require!(Root);
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut bytes = Vec::new();
    frame::append_hello(&mut bytes, &hello(ProcessKind::Client), 0).unwrap();
    // A node that has accepted the Hello would complain about this.
    bytes.extend([0xff; 100]);
    let send = || {
        let mut stream = TcpStream::connect(&node.address).unwrap();
        stream.write_all(&bytes).unwrap();
        stream
    };

    node.pause();
    drop(as_user(OTHER_USER, send));
    node.resume();
    cluster.dfs_ok(&["mkdir", "/later"]);
    assert!(!node.log_text().contains("Malformed"), "{}", node.log_text());

    let own = send();
    own.shutdown(Shutdown::Write).unwrap();
    wait_until(READY_TIMEOUT, "root is admitted", || node.log_text().contains("Malformed"));
}

#[test]
fn node_does_not_talk_to_another_users_listener() {
    require!(Root);
    let temp = TempDir::new();
    let listener = as_user(OTHER_USER, || TcpListener::bind("127.0.0.1:0").unwrap());
    let address = listener.local_addr().unwrap().to_string();
    let options = ["--listen", "127.0.0.1:0", "--memory", "64MiB", "--join", &address];
    let _node = StartingNode::spawn(&options, &temp.path().join("log"));

    let (mut stream, _) = as_user(OTHER_USER, || listener.accept().unwrap());
    stream.set_read_timeout(Some(READY_TIMEOUT)).unwrap();
    let mut header = [0; frame::HEADER_BYTES];
    stream.read_exact(&mut header).unwrap();
    let header = frame::Header::parse(&header, &frame::Rules::Hello).unwrap();
    stream.read_exact(&mut vec![0; header.body_bytes]).unwrap();
    let mut reply = Vec::new();
    let answer = dfs_proto::wire::handshake::answer(&hello(ProcessKind::Node), Lane::Control);
    frame::append_hello(&mut reply, &answer, header.names.sender).unwrap();
    stream.write_all(&reply).unwrap();

    assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the node has sent a request");
    let log = || std::fs::read_to_string(temp.path().join("log")).unwrap();
    wait_until(READY_TIMEOUT, "the node says why", || log().contains("another user (UID 1001)"));
}

#[test]
fn other_users_node_cannot_join() {
    require!(Root, NetworkNamespaces, Ip, UtilLinux);
    run_on_machine(
        r#"
        start ann --listen 127.0.0.1:7400
        bob dfs-node --memory 64MiB --listen 127.0.0.1:7401 --insecure --join 127.0.0.1 2>joiner &
        await grep -q "no cluster yet.*$PRIVATE" joiner
        [[ $(ann dfs status) != *:7401* ]]
        "#,
    );
}

#[test]
fn unmapped_users_are_not_mistaken_for_the_nodes_own() {
    require!(Root, NetworkNamespaces, UserNamespaces, Ip, UtilLinux);
    run_on_machine(
        r#"
        mapped() { ann unshare --map-root-user "$@"; }
        start mapped --listen 127.0.0.1:7400
        ann dfs mkdir /own
        refuses "$PRIVATE" bob dfs --nodes 127.0.0.1 ls /
        grep 'not mapped into this user namespace' log

        # Here every user, including the node's, has the overflow UID.
        overflowing() { ann unshare --map-user=65534 "$@"; }
        refuses 'not mapped' overflowing timeout 60 dfs-node --memory 64MiB --listen 127.0.0.1:7401
        start overflowing
        overflowing dfs mkdir /own

        # Outside a user namespace, that UID is an ordinary one.
        nobody() { setpriv --reuid=65534 "$@"; }
        start nobody --listen 127.0.0.1:7402
        nobody dfs --nodes 127.0.0.1:7402 mkdir /own
        "#,
    );
}

#[test]
fn p8_pages_without_secret_are_private() {
    require!(Fuse, NetworkNamespaces, Ip, UtilLinux);
    run_on_machine(
        r#"
        start ann --listen 127.0.0.1 --http 127.0.0.1:7480
        dfs-mount --http 127.0.0.1:7481 here mnt
        for server in 127.0.0.1:7480 127.0.0.1:7481; do
            for page in / /status.json /metrics; do
                says '200 OK' get $server $page root
                says '403 Forbidden' get $server $page bob
            done
            says "$PRIVATE" get $server / bob
            says '200 OK' get $server /healthz bob
            says '200 OK' get $server /readyz bob
        done
        says '200 OK' get 127.0.0.1:7480 /status.json ann
        umount mnt

        start ann --listen 127.0.0.1:7500 --http 127.0.0.1:7580 --insecure
        dfs-mount --http 127.0.0.1:7581 --insecure 127.0.0.1:7500 mnt
        says '200 OK' get 127.0.0.1:7580 /status.json bob
        says '200 OK' get 127.0.0.1:7581 /status.json bob
        umount mnt
        "#,
    );
}

#[test]
fn p8_discovery_skips_other_users_nodes() {
    require!(Fuse, NetworkNamespaces, Ip, UtilLinux);
    run_on_machine(
        r#"
        FOREIGN='belongs to another user (UID 1002)'
        dfs-mount --wait 60s mnt 2>waiting &
        mount=$!
        await grep -q 'waiting for a node' waiting
        start bob --listen 127.0.0.1 --insecure
        await grep -qF "$FOREIGN" waiting
        if wait $mount; then false; fi

        refuses "$FOREIGN" ann dfs put /etc/hosts /stray
        refuses "$FOREIGN" dfs put /etc/hosts /stray
        refuses "$FOREIGN" dfs-mount mnt
        silent bob dfs ls /
        ann dfs --nodes 127.0.0.1 mkdir /named
        DFS_NODES=127.0.0.1 ann dfs mkdir /inherited

        start ann --listen 127.0.0.1:7500
        ann dfs mkdir /own
        says own ann dfs --nodes 127.0.0.1:7500 ls /

        echo 'listen = 127.0.0.1:7400' >/etc/dfs/node.conf
        says named dfs ls /
        "#,
    );
}

#[test]
fn mounted_node_is_trusted_until_another_cluster_takes_its_address() {
    require!(Fuse, NetworkNamespaces, Ip, UtilLinux);
    run_on_machine(
        r#"
        start bob --listen 127.0.0.1:7500 --insecure
        first=$(<pid)
        start bob --listen 127.0.0.1:7501 --insecure --join 127.0.0.1:7500
        second=$(<pid)
        # The second address keeps the mount waiting for its cluster.
        dfs-mount 127.0.0.1:7500,127.0.0.1:7501 mnt
        ann dfs mkdir /mounted
        dfs mkdir /mounted/too

        kill -KILL $first $second
        wait
        start bob --listen 127.0.0.1:7500 --insecure
        refuses 'belongs to another user' ann dfs mkdir /stray
        refuses 'belongs to another user' dfs mkdir /stray
        silent bob dfs --nodes 127.0.0.1:7500 ls /
        "#,
    );
}

/// Runs itself again on the machine, where no other cluster can be found.
#[test]
fn library_discovery_skips_other_users_nodes() {
    if std::env::var_os("TESTS_ON_MACHINE").is_some() {
        let error = Client::discover(ClientOptions::default()).map(drop).unwrap_err();
        return assert!(error.to_string().contains("another user (UID 1002)"), "{error}");
    }

    require!(Root, NetworkNamespaces, Ip, UtilLinux);
    run_on_machine(
        r#"
        start bob --listen 127.0.0.1 --insecure
        TESTS_ON_MACHINE=1 says '1 passed' ann $TESTS library_discovery_skips_other_users_nodes
        "#,
    );
}

#[test]
fn other_users_work_through_the_mount_of_an_installed_node() {
    require!(Fuse, NetworkNamespaces, Ip, UtilLinux);
    run_on_machine(
        r#"
        printf 'listen = 127.0.0.1:7400\none-release\n' >/etc/dfs/node.conf
        start ann --config /etc/dfs/node.conf
        refuses "$PRIVATE" bob dfs ls /
        dfs-mount 127.0.0.1:7400 mnt
        (umask 077; echo text >mnt/private)
        install -d -o 1002 mnt/bob

        bob sh -c 'mkdir mnt/bob/a; echo text >mnt/bob/a/file'
        bob dfs fork /tmp/mnt/bob/a /tmp/mnt/bob/b
        bob dfs fork /bob/a /bob/c
        bob dfs rm -r /tmp/mnt/bob/a
        says text bob cat mnt/bob/b/file
        bob dfs status
        refuses "$PRIVATE" bob dfs cat /private
        refuses "$PRIVATE" bob dfs cat /tmp/mnt/private
        (cd mnt; refuses "$PRIVATE" bob dfs cat /private; bob dfs du ./bob)

        # A user who is locked out there means the cluster that they run.
        start bob --listen 127.0.0.1:7500
        bob dfs mkdir /own
        says own bob dfs --nodes 127.0.0.1:7500 ls /
        umount mnt
        "#,
    );
}
