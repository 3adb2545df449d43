//! Blocking reachability probes: whether a node is listening at an address, and which cluster it
//! belongs to. They let commands fail fast instead of retrying for many seconds.
#![allow(clippy::disallowed_methods)] // Driver code may sleep.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use crossbeam_channel::unbounded;
use dfs_proto::level::Level;
use dfs_proto::link::{
    Hello, Lane, LinkAction, LinkEvent, LinkId, NO_LISTENER, ProcessKind, SessionToken,
};
use dfs_proto::types::{Address, ClusterId};
use mio::net::UnixStream;

use super::cluster_record::NODE_START_TIMEOUT;
use crate::entropy;
use crate::net::Net;
use crate::net::connect::is_refusal;
use crate::options::error_text;
use crate::secret::SecretFile;
use crate::timeout::Timeout;

/// Timeout for a quick connect. Only a distant or dead host takes longer.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// Time after which an unresponsive host is considered down. It allows for three SYNs and half a
/// second of latency.
const SILENCE_MAX: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// With more addresses than this, the first few are tried before probing them all. This avoids a
/// connection flood in a large job, where all mounts start together and each has the full address
/// list.
const FIRST_PROBES_MAX: usize = 8;
/// Timeout for the handshake that reveals a node's cluster.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a process is listening at `address`.
pub(super) fn is_listening(address: &Address) -> bool {
    connect(address, CONNECT_TIMEOUT).is_ok()
}

/// Whether all addresses keep refusing connections for `time`. Returns false as soon as one does
/// not.
pub fn all_refuse(addresses: &[Address], time: Duration) -> bool {
    let mut timeout = Timeout::new(time);
    while addresses.iter().all(refuses) {
        if timeout.is_over() {
            return true;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    false
}

/// The reason why no node is reachable.
#[derive(Debug, PartialEq, Eq)]
pub struct Unreachable {
    pub why: String,
    /// Whether any host refused the connection, in which case a node may still be starting there.
    pub is_refused: bool,
}

/// Returns `None` as soon as one node accepts a connection. Otherwise explains how each address
/// failed: its name does not resolve, it refused connections for longer than a node takes to start,
/// or it did not respond for several seconds.
pub fn why_unreachable(addresses: &[Address], op_timeout: Duration) -> Option<Unreachable> {
    if addresses.len() > FIRST_PROBES_MAX && any_listening(&addresses[..FIRST_PROBES_MAX]) {
        return None;
    }
    let startup_timeout = NODE_START_TIMEOUT.min(op_timeout);
    let silence_max = SILENCE_MAX.min(op_timeout).max(CONNECT_TIMEOUT);
    let (sender, receiver) = unbounded();
    for (index, address) in addresses.iter().cloned().enumerate() {
        let sender = sender.clone();
        let is_named = has_name(&address);
        // Use threads so that a dead host or a hanging DNS lookup does not delay the other probes.
        std::thread::spawn(move || match targets(&address) {
            Ok(targets) => {
                for target in targets {
                    let sender = sender.clone();
                    std::thread::spawn(move || {
                        let (outcome, error) = probe_target(&target, startup_timeout, silence_max);
                        let resolved = is_named.then(|| target.to_string());
                        let detail = Vec::from_iter(resolved.into_iter().chain(error)).join(": ");
                        sender.send((index, outcome, detail))
                    });
                }
            }
            // The receiver is gone if another probe has already succeeded.
            Err(_) => _ = sender.send((index, Outcome::Unresolved, String::new())),
        });
    }
    drop(sender);
    let mut timeout = Timeout::new(silence_max.max(startup_timeout) + CONNECT_TIMEOUT);
    let mut outcomes = vec![Outcome::NoResponse; addresses.len()];
    let mut details = vec![String::new(); addresses.len()];
    // Runs until all threads finish or the timeout expires.
    while let Some((index, outcome, detail)) = timeout.receive(&receiver) {
        if outcome == Outcome::Listening {
            return None;
        }
        outcomes[index] = outcomes[index].max(outcome);
        if !detail.is_empty() {
            details[index] += &format!(" ({detail})");
        }
    }
    let list_with = |kind: Outcome| {
        let matching = (0..addresses.len()).filter(|&at| outcomes[at] == kind);
        Vec::from_iter(matching.map(|at| format!("{}{}", addresses[at], details[at]))).join(",")
    };
    let refused = list_with(Outcome::Refused);
    let silent = list_with(Outcome::NoResponse);
    let is_refused = !refused.is_empty();
    let unknown =
        addresses.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == Outcome::Unresolved);
    let unknown: Vec<Address> = unknown.map(|(address, _)| address.clone()).collect();
    let parts = [
        is_refused.then(|| format!("no node is listening at {refused}")),
        (!silent.is_empty()).then(|| format!("no response from {silent}")),
        unknown_hosts(&unknown),
    ];
    let why = parts.into_iter().flatten().collect::<Vec<_>>().join(", and ");
    Some(Unreachable { why, is_refused })
}

/// Tries the addresses in order, and returns whether one accepted within `CONNECT_TIMEOUT`.
fn any_listening(addresses: &[Address]) -> bool {
    let (sender, receiver) = unbounded();
    let addresses = addresses.to_vec();
    std::thread::spawn(move || sender.send(addresses.iter().any(is_listening)));
    Timeout::new(CONNECT_TIMEOUT).receive(&receiver) == Some(true)
}

/// The result of probing an address. Variants are ordered from worst to best, and a host with
/// several IP addresses gets its best result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    NoResponse,
    Unresolved,
    Refused,
    Listening,
}

/// Tries to connect until it succeeds or times out. Refusals are retried for `startup_timeout`,
/// since the node may still be starting. Other errors are retried for `silence_max`, since the
/// local network may still be coming up. Also returns the last error, if it says more.
fn probe_target(
    target: &Address,
    startup_timeout: Duration,
    silence_max: Duration,
) -> (Outcome, Option<String>) {
    let mut start = Timeout::new(startup_timeout);
    let mut silence = Timeout::new(silence_max);
    loop {
        let connected = connect(target, silence_max);
        let startup_expired = start.is_over();
        let is_silent = silence.is_over();
        match connected {
            Ok(()) => return (Outcome::Listening, None),
            Err(error) if is_refusal(&error) => {
                if startup_expired {
                    return (Outcome::Refused, None);
                }
            }
            // `TimedOut` is final even if this process was stalled meanwhile, because the kernel
            // kept trying to connect for the whole of `silence_max`.
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                return (Outcome::NoResponse, None);
            }
            Err(error) if is_silent => return (Outcome::NoResponse, Some(error_text(&error))),
            Err(_) => {}
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Resolves a host name to its IP addresses.
fn targets(address: &Address) -> io::Result<Vec<Address>> {
    let Address::Tcp { host, port } = address else { return Ok(vec![address.clone()]) };
    let found = (host.as_str(), *port).to_socket_addrs()?;
    Ok(found.map(|target| Address::Tcp { host: target.ip().to_string(), port: *port }).collect())
}

/// Whether the address needs name resolution.
pub fn has_name(address: &Address) -> bool {
    matches!(address, Address::Tcp { host, .. } if host.parse::<IpAddr>().is_err())
}

/// Returns an error message listing the hosts that cannot be resolved, if any.
pub fn unknown_hosts(addresses: &[Address]) -> Option<String> {
    let unknown = |address: &Address| match address {
        Address::Tcp { host, port } => {
            (host.as_str(), *port).to_socket_addrs().is_err().then(|| host.clone())
        }
        Address::Unix(_) => None,
    };
    let hosts: Vec<String> = addresses.iter().filter_map(unknown).collect();
    (!hosts.is_empty()).then(|| format!("cannot resolve {}", hosts.join(", ")))
}

/// Returns each node's current cluster ID, or 0 if it has no cluster or uses a different secret.
/// Omits unreachable nodes.
pub(super) fn clusters(
    nodes: &[Address],
    secret: Option<SecretFile>,
) -> BTreeMap<Address, ClusterId> {
    let answers = greet(nodes, secret).into_iter();
    answers.filter_map(|(address, cluster)| Some((address, cluster?))).collect()
}

/// Like [`clusters`], but with `None` for the addresses that refuse connections.
pub(super) fn greet(
    nodes: &[Address],
    secret: Option<SecretFile>,
) -> BTreeMap<Address, Option<ClusterId>> {
    let mut found = BTreeMap::new();
    let (Ok(mut net), Ok(hello)) = (Net::new(), client_hello()) else { return found };
    net.set_secret(secret);
    let mut pending: BTreeMap<LinkId, Address> = (1..).map(LinkId).zip(nodes.to_vec()).collect();
    for (&link, address) in &pending {
        net.act(LinkAction::Connect { link, address: address.clone(), hello });
    }
    let mut timeout = Timeout::new(HELLO_TIMEOUT);
    let mut events = Vec::new();
    while !pending.is_empty()
        && !timeout.is_over()
        && net.poll(Some(RETRY_INTERVAL), &mut events).is_ok()
    {
        for event in events.drain(..) {
            let (link, cluster) = match event {
                LinkEvent::Up { link, peer } => (link, Some(Some(peer.cluster))),
                LinkEvent::Down { link, wrong_node: Some(NO_LISTENER), .. } => (link, Some(None)),
                LinkEvent::Down { link, reason, .. } => {
                    (link, reason.is_about_secret().then_some(Some(ClusterId(0))))
                }
                LinkEvent::Received { .. } => continue,
            };
            found.extend(pending.remove(&link).zip(cluster));
        }
    }
    found
}

/// The handshake of a new client that accepts any cluster.
pub(super) fn client_hello() -> io::Result<Hello> {
    let token = SessionToken::new(u128::from_ne_bytes(entropy::draw()?));
    Ok(Hello {
        cluster: ClusterId(0),
        kind: ProcessKind::Client,
        sender: token.session().0,
        lane: Lane::Control,
        expect: None,
        token,
        level: Level::OWN,
    })
}

fn refuses(address: &Address) -> bool {
    connect(address, CONNECT_TIMEOUT).is_err_and(|error| is_refusal(&error))
}

fn connect(address: &Address, time: Duration) -> io::Result<()> {
    match address {
        Address::Unix(path) => match UnixStream::connect(path) {
            // There is a listener, but its backlog is full.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            connected => connected.map(drop),
        },
        Address::Tcp { host, port } => {
            let mut refused = io::ErrorKind::AddrNotAvailable.into();
            for target in (host.as_str(), *port).to_socket_addrs()? {
                match TcpStream::connect_timeout(&target, time) {
                    Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                        refused = error;
                    }
                    connected => return connected.map(drop),
                }
            }
            Err(refused)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::slice;

    use nix::sys::socket::{Backlog, listen};

    use super::*;

    #[test]
    fn long_list_probes_first_nodes_first() {
        let bind = |_| TcpListener::bind("127.0.0.1:0").unwrap();
        let mut listeners: Vec<TcpListener> = (0..20).map(bind).collect();
        let address = |one: &TcpListener| one.local_addr().unwrap().to_string().parse().unwrap();
        let addresses: Vec<Address> = listeners.iter().map(address).collect();
        let last = listeners.pop().unwrap();
        last.set_nonblocking(true).unwrap();
        (0..20).for_each(|_| assert_eq!(why_unreachable(&addresses, SILENCE_MAX), None));
        // On a busy machine, the first probe occasionally times out.
        let tried = std::iter::from_fn(|| last.accept().ok()).count();
        assert!(tried < 10, "the last address was probed in {tried} of 20 calls");
        drop(listeners);
        assert_eq!(
            why_unreachable(&addresses, SILENCE_MAX),
            None,
            "the last address must be probed once all others are closed"
        );
    }

    #[test]
    fn detects_missing_and_late_listeners() {
        // Binding reserves the port for this test.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let free: Address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let missing = Address::Unix(directory.path().join("missing"));
        assert!(is_listening(&free) && !is_listening(&missing));
        assert!(!all_refuse(&[missing.clone(), free.clone()], Duration::from_secs(3600)));
        let unknown: Address = "unknown.invalid:7400".parse().unwrap();
        assert_eq!(unknown_hosts(&[missing.clone(), free.clone()]), None);
        let message = unknown_hosts(&[free.clone(), unknown.clone()]);
        assert_eq!(message.as_deref(), Some("cannot resolve unknown.invalid"));
        let why = |addresses: &[&Address], time| {
            let addresses: Vec<Address> = addresses.iter().copied().cloned().collect();
            why_unreachable(&addresses, time).map(|found| found.why)
        };
        assert_eq!(why(&[&unknown, &free], Duration::ZERO), None);
        assert_eq!(
            why(&[&unknown], Duration::from_secs(3600)),
            message,
            "an unknown host must fail without waiting for the timeout"
        );
        drop(listener);
        let both = format!("no node is listening at {free}, and cannot resolve unknown.invalid");
        assert_eq!(why(&[&free, &unknown], Duration::ZERO), Some(both));
        assert!(all_refuse(&[missing.clone(), free], Duration::ZERO));
        let path = directory.path().join("late");
        let late = Address::Unix(path.clone());
        std::thread::scope(|scope| {
            let refused = scope.spawn(|| all_refuse(&[missing, late], Duration::from_secs(3600)));
            std::thread::sleep(RETRY_INTERVAL);
            let _listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
            assert!(!refused.join().unwrap());
        });
    }

    #[test]
    fn unresponsive_host_is_reported_without_delaying_others() {
        // A listener with a full backlog drops SYNs.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        listen(&silent, Backlog::new(0).unwrap()).unwrap();
        let target = silent.local_addr().unwrap();
        let _queued = TcpStream::connect(target).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let live = listener.local_addr().unwrap().to_string().parse().unwrap();
        let silent: Address = target.to_string().parse().unwrap();
        let start = std::time::Instant::now();
        assert_eq!(why_unreachable(&[silent.clone(), live], Duration::MAX), None);
        assert!(start.elapsed() < SILENCE_MAX);
        let unreachable = why_unreachable(slice::from_ref(&silent), Duration::ZERO).unwrap();
        assert!(!unreachable.is_refused);
        assert_eq!(unreachable.why, format!("no response from {silent}"));
    }
}
