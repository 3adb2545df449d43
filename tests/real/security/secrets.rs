//! Authentication, roles, wire encryption, and secret rotation under a live mount.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc::{self, TryRecvError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dfs_client::{Client, Options as ClientOptions};
use dfs_proto::random::Random;
use dfs_proto::types::Address;
use dfs_proto::wire::access::{self, Access};
use dfs_proto::wire::message::Request;
use dfs_test_support::posix::{User, as_user};
use dfs_test_support::{Cluster, Mount, Options, TempDir, arbitrary, require, run, wait_until};

const OTHER_USER: User = User { uid: 1001, gid: 2001, groups: &[], umask: 0 };

/// Runs `dfs keygen` and returns the path of the new file.
fn keygen(directory: &Path, name: &str, options: &[&str]) -> String {
    let path = directory.join(name).to_str().unwrap().to_string();
    run("dfs", &[&["keygen"], options, &[&path]].concat(), None).ok();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    path
}

fn with_secret(file: &str) -> Options {
    let file: &'static str = file.to_string().leak();
    Options { extra: vec!["--secret-file", file], ..Options::default() }
}

/// The digits of the key in the file.
fn digits(file: &str) -> String {
    fs::read_to_string(file).unwrap().trim().rsplit('-').next().unwrap().to_string()
}

#[test]
fn p8_cluster_requires_its_secret() {
    require!(Fuse);
    let temp = TempDir::new();
    let secret = keygen(temp.path(), "secret", &[]);
    let other = keygen(temp.path(), "other", &[]);
    let cluster = Cluster::start_with(2, with_secret(&secret));
    let nodes = cluster.addresses();
    let mount = Mount::with(&["--nodes", &nodes, "-o", &format!("secret={secret}")]);
    fs::write(mount.path().join("a"), "from the mount").unwrap();
    assert_eq!(cluster.dfs(&["cat", "/a", "--secret-file", &secret]).ok(), b"from the mount");

    let point = temp.path().join("mnt");
    fs::create_dir(&point).unwrap();
    let point = point.to_str().unwrap();
    let readable = keygen(temp.path(), "readable", &[]);
    fs::set_permissions(&readable, fs::Permissions::from_mode(0o644)).unwrap();
    let missing = temp.path().join("missing").to_str().unwrap().to_string();
    for (file, reason) in [
        (None, "pass it with --secret-file"),
        (Some(&other), "wrong or outdated"),
        (Some(&readable), "chmod 600"),
        (Some(&missing), "cannot read"),
    ] {
        let options: Vec<&str> =
            file.iter().flat_map(|file| ["--secret-file", file.as_str()]).collect();
        for (program, arguments) in
            [("dfs", vec!["ls"]), ("dfs", vec!["status"]), ("dfs-mount", vec![point])]
        {
            let started = Instant::now();
            let all = [&["--nodes", &nodes][..], &options, &arguments].concat();
            let line = run(program, &all, None).failed();
            assert!(line.contains(reason), "{program}: {line}");
            assert!(
                started.elapsed() < Duration::from_secs(9),
                "{reason}: {:?}",
                started.elapsed()
            );
        }
    }

    // The nodes log the reason, but never a key.
    let logs: String = cluster.nodes.iter().map(dfs_test_support::Node::log_text).collect();
    assert!(logs.contains("SecretMissing") && logs.contains("WrongSecret"), "{logs}");
    for file in [&secret, &other] {
        assert!(!format!("{logs}{}", mount.log_text()).contains(&digits(file)[..16]));
    }

    // A client with a secret refuses a cluster that has none.
    let without = Cluster::start(1);
    let line = without.dfs(&["ls", "--secret-file", &secret]).failed();
    assert!(line.contains("start all nodes with --secret-file"), "{line}");
}

#[test]
fn p8_keys_are_limited_to_their_role() {
    require!(Fuse);
    let temp = TempDir::new();
    let secret = keygen(temp.path(), "secret", &[]);
    let role = |name: &str| keygen(temp.path(), name, &["--secret-file", &secret, "--role", name]);
    let reader = role("reader");
    let client = role("client");
    let admin = role("admin");
    let cluster = Cluster::start_with(1, with_secret(&secret));
    let dfs = |file: &str, words: &str| {
        let words = words.split(' ').chain(["--secret-file", file]);
        cluster.dfs_input(&words.collect::<Vec<_>>(), b"text")
    };
    dfs(&client, "put - /a").ok();
    assert_eq!(dfs(&reader, "cat /a").ok(), b"text");
    for (file, words) in [(&reader, "put - /b"), (&reader, "rm /a"), (&client, "shutdown")] {
        let line = dfs(file, words).failed();
        assert!(line.contains("needs a key with a higher role"), "{words}: {line}");
    }
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "--secret-file", &reader]);
    assert_eq!(fs::read(mount.path().join("a")).unwrap(), b"text");
    let refused = fs::write(mount.path().join("b"), "").unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EACCES));
    assert!(mount.unmount().success());
    let line = run("dfs-node", &["--secret-file", &client], None).failed();
    assert!(line.contains("contains a client key"), "{line}");
    dfs(&admin, "shutdown").ok();
}

#[test]
fn p8_default_sockets_reject_other_users() {
    require!(Fuse);
    // Dropping the `TempDir` unmounts it, which stops the embedded nodes.
    let mounted = TempDir::new();
    let temp = TempDir::new();
    let point = mounted.path().to_str().unwrap();
    let ready = run("dfs-mount", &["--embedded", "--memory", "256MiB", point], None).ok();
    let ready = String::from_utf8(ready).unwrap();
    let nodes = ready.trim().rsplit_once("nodes=").expect("the node addresses").1;
    let alone =
        dfs_test_support::StartingNode::spawn(&["--memory", "64MiB"], &temp.path().join("log"))
            .ready();
    let sockets: Vec<&Path> = nodes
        .split(',')
        .chain([alone.address.as_str()])
        .map(|address| Path::new(address.strip_prefix("unix:").expect("a Unix socket")))
        .collect();
    assert_eq!(sockets.len(), 4);
    let refusals = as_user(OTHER_USER, || {
        sockets.iter().map(|socket| UnixStream::connect(socket).map(drop)).collect::<Vec<_>>()
    });
    for refusal in refusals {
        assert_eq!(refusal.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    // The same user can connect.
    dfs_test_support::dfs_with(nodes, &["put", "-", "/a"], Some(b"text")).ok();
    assert_eq!(fs::read(Path::new(point).join("a")).unwrap(), b"text");
    run("dfs", &["umount", point], None).ok();
    run("dfs", &["shutdown"], None).ok();
    wait_until(Duration::from_secs(10), "the sockets are gone", || {
        sockets.iter().all(|socket| !socket.exists())
    });
}

/// A user's last node removes the socket directory on exit. Another user could then recreate it and
/// impersonate the node to mounts that still use the old address.
#[test]
fn p8_other_user_cannot_impersonate_node() {
    require!(Root);
    const VICTIM: User = User { uid: 1004, gid: 2004, groups: &[], umask: 0o022 };
    let directory = Path::new("/tmp/dfs-1004");
    let _ = fs::remove_dir_all(directory); // Left over from a killed test.
    let socket = directory.join("node");
    let listener = as_user(OTHER_USER, || {
        fs::create_dir(directory).unwrap();
        UnixListener::bind(&socket).unwrap()
    });
    let result = as_user(VICTIM, || {
        let op_timeout = Duration::from_secs(1);
        let options = ClientOptions { op_timeout, ..ClientOptions::default() };
        Client::connect(&[Address::Unix(socket.clone())], options).map(drop)
    });
    fs::remove_dir_all(directory).unwrap();
    assert!(result.is_err());
    let mut received = Vec::new();
    listener.set_nonblocking(true).unwrap();
    let (mut connection, _) = listener.accept().expect("the client connected");
    connection.read_to_end(&mut received).unwrap();
    assert!(received.is_empty(), "the impostor received {} bytes", received.len());
}

/// The role that each request requires. Namespace operations are listed by their `Op` variant. Two
/// roles mean that it depends on the request's fields.
const REQUIRED_ROLES: [(&[Access], &str); 5] = [
    (
        &[Access::Reader],
        "Map Status Activity Describe Sessions Identify OpenSession OpenEarlySession \
        OpenLibrarySession SetReconnecting SetRevokeDelay Renew RenewAfter Resume EndSession \
        Inspect Recalled ReturnDelegations Get SlowNode Crowded Suspect ReturnWrite BeginSave \
        Measure",
    ),
    // Readers may take shared locks and send empty commits, and every query but `SaveNow`.
    (&[Access::Reader, Access::Client], "SetLock Commit Query"),
    (
        &[Access::Client],
        "Put PutExisting PutCompressed PutGranted WriteRefused RecallProgress Create Link Unlink \
        Rmdir Rename Pipelined SetAttributes Write WriteIf Compact CompactFiles SetXattr \
        RemoveXattr AcquireWrite AcquireWrites SetReservation AdjustCredit Allocate Copy Batch \
        XattrBatch Fork RemoveTree OpenSnapshots SetQuota MarkRead StageFile StageTree Publish \
        ClaimStores ReleaseStores",
    ),
    (&[Access::Admin], "Shutdown ShutdownUnsaved Drain Evict Debug Fsck Recover Rejoin"),
    (
        &[Access::Node],
        "Join Ping DeleteUploads Audit LostCopies Copied Stored Compress Pressure PaceRebalancing \
        Leave Keep CopyChunks Probe Claim ClaimFormer Rival Saver Survey",
    ),
];

/// Returns the name of an enum variant without formatting its fields, which may be large.
fn variant_name(value: &impl std::fmt::Debug) -> String {
    struct FirstWord(String);
    impl std::fmt::Write for FirstWord {
        fn write_str(&mut self, text: &str) -> std::fmt::Result {
            let word = text.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
            self.0.push_str(word);
            if word.len() == text.len() { Ok(()) } else { Err(std::fmt::Error) }
        }
    }
    let mut word = FirstWord(String::new());
    let _ = std::fmt::write(&mut word, format_args!("{value:?}")); // It fails after the first word.
    word.0
}

#[test]
fn required_role_per_request() {
    let mut random = Random::new(1);
    let mut found = BTreeMap::<String, BTreeSet<Access>>::new();
    for _ in 0..50_000 {
        let bytes: [u8; 64] = std::array::from_fn(|_| random.next() as u8);
        let Some(request) = arbitrary::Source::new(&bytes).value::<Request>() else { continue };
        let what = match &request {
            Request::Namespace { op, .. } => variant_name(op),
            // An operation has the same name.
            Request::Copy(_) => "CopyChunks".into(),
            other => variant_name(other),
        };
        found.entry(what).or_default().insert(access::needed(&request));
    }
    let table = REQUIRED_ROLES.into_iter().flat_map(|(needed, words)| {
        let needed: BTreeSet<Access> = needed.iter().copied().collect();
        words.split(' ').map(move |word| (word.to_string(), needed.clone()))
    });
    assert_eq!(found, table.collect());
}

/// A TCP proxy that records all traffic to and from a node.
struct Tap {
    port: u16,
    seen: Arc<Mutex<Vec<u8>>>,
}

impl Tap {
    fn in_front_of(node_port: u16) -> Tap {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let all = seen.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(node) = TcpStream::connect(("127.0.0.1", node_port)) else { continue };
                let back = (node.try_clone().unwrap(), client.try_clone().unwrap());
                for (from, to) in [(client, node), back] {
                    let all = all.clone();
                    std::thread::spawn(move || forward(from, to, &all));
                }
            }
        });
        Tap { port, seen }
    }

    fn has_seen(&self, text: &[u8]) -> bool {
        self.seen.lock().unwrap().windows(text.len()).any(|part| part == text)
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, seen: &Mutex<Vec<u8>>) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        seen.lock().unwrap().extend_from_slice(&buffer[..count]);
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}

#[test]
fn p8_traffic_is_encrypted() {
    const NAME: &[u8] = b"name-that-nobody-should-see";
    const CONTENT: &[u8] = b"content that nobody should see";
    let temp = TempDir::new();
    let secure = keygen(temp.path(), "secure", &[]);
    let integrity = keygen(temp.path(), "integrity", &["--encryption", "integrity"]);
    // The case without a secret is the control: it proves that the tap works.
    for (secret, name_seen, content_seen) in
        [(None, true, true), (Some(&integrity), false, true), (Some(&secure), false, false)]
    {
        let port = dfs_test_support::free_port();
        let tap = Tap::in_front_of(port);
        let mut options = secret.map_or_else(Options::default, |file| with_secret(file));
        let advertise = format!("127.0.0.1:{}", tap.port).leak();
        let shared = options.extra.clone();
        options.extra.extend(["--listen", format!("127.0.0.1:{port}").leak()]);
        options.extra.extend(["--advertise", advertise]);
        let log = temp.path().join("node.log");
        let arguments = [&["--memory", "256MiB", "--bootstrap"][..], &options.extra].concat();
        let _node = dfs_test_support::StartingNode::spawn(&arguments, &log).ready();
        let second = ["--listen", "127.0.0.1:0", "--memory", "256MiB", "--join", advertise];
        let log = temp.path().join("second.log");
        let _second =
            dfs_test_support::StartingNode::spawn(&[&second[..], &shared].concat(), &log).ready();

        let secret_file = secret.map(|file| ["--secret-file", file.as_str()]);
        let dfs = |words: &[&str], input: &[u8]| {
            let options = secret_file.iter().flatten().copied();
            let words: Vec<&str> = words.iter().copied().chain(options).collect();
            dfs_test_support::dfs_with(advertise, &words, Some(input)).ok()
        };
        let large = CONTENT.repeat((1 << 20) / CONTENT.len());
        let path = format!("/{}", String::from_utf8_lossy(NAME));
        dfs(&["put", "-", &path], &large);
        dfs(&["put", "-", "/small"], &[CONTENT, b"; small files never travel in clear"].concat());
        assert!(dfs(&["cat", &path], b"") == large);
        assert!(dfs(&["ls"], b"").starts_with(NAME));
        assert_eq!(tap.has_seen(NAME), name_seen, "{secret:?}");
        assert_eq!(tap.has_seen(CONTENT), content_seen, "{secret:?}");
        assert_eq!(tap.has_seen(b"; small files never"), secret.is_none(), "{secret:?}");
    }
}

#[test]
fn p8_secret_rotation_under_load() {
    require!(Fuse);
    dfs_test_support::assert_fast(Duration::from_secs(3), "the longest round", rotate_secret);
}

fn rotate_secret() -> Duration {
    let temp = TempDir::new();
    let old = keygen(temp.path(), "old", &[]);
    let new = keygen(temp.path(), "new", &[]);
    let old_line = fs::read_to_string(&old).unwrap();
    let new_line = fs::read_to_string(&new).unwrap();
    // Each process has its own file, as it would on separate machines.
    let files: Vec<String> =
        (0..4).map(|number| format!("{}/{number}", temp.path().display())).collect();
    let install = |file: &str, text: &str| {
        let draft = format!("{file}.draft");
        fs::write(&draft, text).unwrap();
        fs::set_permissions(&draft, fs::Permissions::from_mode(0o600)).unwrap();
        fs::rename(&draft, file).unwrap();
    };
    files.iter().for_each(|file| install(file, &old_line));
    let mut cluster = Cluster::start_with(1, with_secret(&files[0]));
    for file in &files[1..3] {
        cluster.options = with_secret(file);
        cluster.add();
    }
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "--secret-file", &files[3]]);

    // Dropping `keep_running` stops the load, even if the test fails.
    let (keep_running, end) = mpsc::channel::<()>();
    let directory = mount.path().to_path_buf();
    let load = std::thread::spawn(move || {
        let mut longest = Duration::ZERO;
        let mut round = 0;
        while end.try_recv() == Err(TryRecvError::Empty) {
            let started = Instant::now();
            let path = directory.join(format!("file{}", round % 50));
            let bytes = dfs_test_support::random_bytes(round, 100_000);
            let mut file = fs::File::create(&path).unwrap();
            file.write_all(&bytes).unwrap();
            file.sync_all().unwrap();
            assert!(fs::read(&path).unwrap() == bytes);
            longest = longest.max(started.elapsed());
            round += 1;
        }
        longest
    });
    let both = format!("{old_line}{new_line}");
    let swapped = format!("{new_line}{old_line}");
    for (step, text) in [&both, &swapped, &new_line].into_iter().enumerate() {
        files.iter().for_each(|file| install(file, text));
        // Each process polls its file once a second.
        wait_until(Duration::from_secs(20), "every process has read its file", || {
            let logs = cluster
                .nodes
                .iter()
                .map(dfs_test_support::Node::log_text)
                .chain([mount.log_text()]);
            logs.into_iter().all(|log| log.matches("the secret file has changed").count() > step)
        });
    }
    let refused = cluster.dfs(&["ls", "--secret-file", &old]).failed();
    assert!(refused.contains("wrong or outdated"), "{refused}");
    cluster.dfs(&["ls", "--secret-file", &new]).ok();
    drop(keep_running);
    let longest = load.join().unwrap();
    assert!(mount.unmount().success());
    longest
}
