//! A caching host name resolver. Lookups run on a background thread, because the system resolver
//! can block for many seconds.
//!
//! The thread starts on first use. Cached addresses stay in use while they are refreshed, so a DNS
//! outage does not affect known hosts.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use dfs_proto::link::{Hello, LinkId};
use dfs_proto::time::Time;
use dfs_proto::types::Address;
use mio::Waker;

use crate::net::stream::Target;

/// Maximum number of queued lookups. Further names are temporarily treated as unresolvable.
const LOOKUPS_MAX: usize = 64;
/// Maximum number of cached names.
const NAMES_MAX: usize = 1024;
/// TTL of a successful lookup.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// TTL of a failed lookup.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A host name and its addresses. Their port is 0.
type LookupResult = (String, Vec<SocketAddr>);

/// The addresses of hosts, by name.
pub type KnownHosts = BTreeMap<String, Vec<SocketAddr>>;

/// What every resolver of this process knows from the start.
static INHERITED: OnceLock<KnownHosts> = OnceLock::new();

/// Takes over the known hosts of the parent process. Call this before connecting.
pub fn inherit_hosts(hosts: KnownHosts) {
    let _ = INHERITED.set(hosts);
}

/// The state of the lookups of one host name.
#[derive(Debug, Default)]
struct LookupState {
    /// Whether any lookup has completed.
    has_result: bool,
    /// Whether a lookup is in progress.
    is_pending: bool,
    expires_at: Time,
}

/// A link waiting for name resolution.
#[derive(Debug)]
pub struct Resolving {
    pub link: LinkId,
    pub address: Address,
    pub hello: Hello,
    pub since: Time,
}

/// The name cache and its lookup thread.
#[derive(Debug)]
pub struct Resolver {
    waker: Arc<Waker>,
    lookup: fn(&str) -> Vec<SocketAddr>,
    thread: Option<(SyncSender<String>, Receiver<LookupResult>)>,
    names: BTreeMap<String, LookupState>,
    /// The last successful result for each host, from any resolver that shares this table.
    known_hosts: Arc<Mutex<KnownHosts>>,
}

impl Resolver {
    /// Creates a resolver that triggers `waker` whenever a lookup completes.
    pub fn new(waker: Arc<Waker>) -> Self {
        Self::with_lookup(waker, system_lookup)
    }

    fn with_lookup(waker: Arc<Waker>, lookup: fn(&str) -> Vec<SocketAddr>) -> Self {
        Resolver {
            waker,
            lookup,
            thread: None,
            names: BTreeMap::new(),
            known_hosts: Arc::new(Mutex::new(INHERITED.get().cloned().unwrap_or_default())),
        }
    }

    pub fn known_hosts(&self) -> KnownHosts {
        self.known_hosts.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The cached IP addresses of the host in `host:port`, for messages.
    pub(super) fn describe(&self, address: &str) -> Option<String> {
        let known_hosts = self.known_hosts.lock().unwrap_or_else(PoisonError::into_inner);
        let targets = known_hosts.get(address.rsplit_once(':')?.0)?;
        Some(Vec::from_iter(targets.iter().map(|target| target.ip().to_string())).join(", "))
    }

    pub fn share_known_hosts(&mut self, other: &Resolver) {
        self.known_hosts = other.known_hosts.clone();
    }

    /// Returns the resolved targets, an empty list for an unknown host, or `None` while the first
    /// lookup is pending.
    pub fn resolve(&mut self, now: Time, address: &Address) -> Option<Vec<Target>> {
        let (host, port) = match address {
            Address::Unix(path) => return Some(vec![Target::Unix(path.clone())]),
            Address::Tcp { host, port } => (host, *port),
        };
        if let Ok(literal) = host.parse::<IpAddr>() {
            return Some(vec![Target::Tcp(SocketAddr::new(literal, port))]);
        }
        if !self.names.contains_key(host) && self.names.len() >= NAMES_MAX {
            self.names.retain(|_, name| name.is_pending);
        }
        let needs_lookup =
            self.names.get(host).is_none_or(|name| !name.is_pending && now >= name.expires_at);
        if needs_lookup && self.queue_lookup(host) {
            self.names.entry(host.clone()).or_default().is_pending = true;
        }
        let known_hosts = self.known_hosts.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(addresses) = known_hosts.get(host) else {
            return self.names.get(host).is_none_or(|name| name.has_result).then(Vec::new);
        };
        // Set only the port, to preserve the scope ID of a link-local address.
        let target = |&(mut address): &SocketAddr| {
            address.set_port(port);
            Target::Tcp(address)
        };
        Some(addresses.iter().map(target).collect())
    }

    /// Moves completed lookups into the cache. Returns whether there were any.
    pub fn poll_results(&mut self, now: Time) -> bool {
        let Some((_, results)) = &self.thread else { return false };
        let mut any = false;
        while let Ok((host, addresses)) = results.try_recv() {
            any = true;
            let name = self.names.entry(host.clone()).or_default();
            name.has_result = true;
            name.is_pending = false;
            name.expires_at =
                now + if addresses.is_empty() { RETRY_INTERVAL } else { REFRESH_INTERVAL };
            // An empty result may just be a resolver failure, so keep the cached addresses.
            if !addresses.is_empty() {
                let mut known = self.known_hosts.lock().unwrap_or_else(PoisonError::into_inner);
                if !known.contains_key(&host) && known.len() >= NAMES_MAX {
                    known.pop_first();
                }
                known.insert(host, addresses);
            }
        }
        any
    }

    /// Queues a lookup. Returns false if it could not be queued.
    fn queue_lookup(&mut self, host: &str) -> bool {
        if self.thread.is_none() {
            self.thread = start(self.waker.clone(), self.lookup);
        }
        let Some((lookups, _)) = &self.thread else { return false };
        lookups.try_send(host.to_string()).is_ok()
    }
}

fn start(
    waker: Arc<Waker>,
    lookup: fn(&str) -> Vec<SocketAddr>,
) -> Option<(SyncSender<String>, Receiver<LookupResult>)> {
    let (lookup_sender, lookups) = sync_channel::<String>(LOOKUPS_MAX);
    let (sender, results) = sync_channel(LOOKUPS_MAX);
    // When the resolver is dropped, the thread exits after its current lookup.
    let run = move || {
        for host in lookups {
            let addresses = lookup(&host);
            if sender.send((host, addresses)).is_err() || waker.wake().is_err() {
                return;
            }
        }
    };
    match std::thread::Builder::new().name("resolver".into()).spawn(run) {
        Ok(_) => Some((lookup_sender, results)),
        Err(error) => {
            tracing::warn!(%error, "cannot start the thread that resolves host names");
            None
        }
    }
}

fn system_lookup(host: &str) -> Vec<SocketAddr> {
    match (host, 0).to_socket_addrs() {
        Ok(addresses) => addresses.collect(),
        Err(error) => {
            tracing::debug!(host, %error, "cannot resolve");
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;
    use crate::net::Net;
    use dfs_proto::level::Level;
    use dfs_proto::link::{Lane, LinkAction, LinkEvent, ProcessKind, SessionToken};
    use dfs_proto::types::ClusterId;

    /// A fake lookup that hangs for the host `silent`.
    fn lookup(host: &str) -> Vec<SocketAddr> {
        match host {
            "silent" => loop {
                std::thread::park();
            },
            "known" => vec![SocketAddr::from(([127, 0, 0, 1], 0))],
            _ => Vec::new(),
        }
    }

    #[test]
    fn hanging_lookup_does_not_block_cached_hosts() {
        let mut net = Net::new().unwrap();
        net.resolver = Resolver::with_lookup(net.waker(), lookup);
        let lane = Lane::Control;
        let hello = |kind, sender| {
            let token = SessionToken::new(9);
            Hello {
                cluster: ClusterId(1),
                kind,
                sender,
                lane,
                expect: None,
                token,
                level: Level::OLDEST,
            }
        };
        let client = hello(ProcessKind::Client, SessionToken::new(9).session().0);
        net.set_identity(hello(ProcessKind::Node, 7));
        let Address::Tcp { port, .. } = net.listen(&"127.0.0.1:0".parse().unwrap()).unwrap() else {
            unreachable!()
        };
        let mut events = Vec::new();
        let mut until = |net: &mut Net, link: u64, host: &str, expect_down: bool| {
            let link = LinkId(link);
            let address = Address::Tcp { host: host.into(), port };
            net.act(LinkAction::Connect { link, address, hello: client });
            while !events.iter().any(|event| match event {
                LinkEvent::Up { link: up, .. } => !expect_down && *up == link,
                LinkEvent::Down { link: down, .. } => expect_down && *down == link,
                _ => false,
            }) {
                net.poll(Some(Duration::from_millis(10)), &mut events).unwrap();
            }
        };
        until(&mut net, 1, "unknown", true);
        until(&mut net, 2, "known", false);
        let link = LinkId(3);
        let address = Address::Tcp { host: "silent".into(), port };
        net.act(LinkAction::Connect { link, address, hello: hello(ProcessKind::Client, 9) });
        until(&mut net, 4, "127.0.0.1", false);
        until(&mut net, 5, "known", false);
        // A link that needs the hanging lookup times out, and so does one queued behind it.
        until(&mut net, 6, "silent", true);
        until(&mut net, 7, "another", true);
        assert!(net.resolving.is_empty());
    }

    #[test]
    fn shared_hosts_stay_known_during_dns_outage() {
        let [mut first, mut second] = [(); 2].map(|()| Net::new().unwrap());
        first.resolver = Resolver::with_lookup(first.waker(), lookup);
        second.resolver = Resolver::with_lookup(second.waker(), |_| Vec::new());
        second.share_known_hosts(&first);
        let address = "known:7400".parse().unwrap();
        for mut net in [first, second] {
            net.resolver.resolve(clock::now(), &address);
            while !net.resolver.names["known"].has_result {
                net.poll(Some(Duration::from_millis(10)), &mut Vec::new()).unwrap();
            }
            assert_eq!(net.resolver.resolve(clock::now(), &address).unwrap().len(), 1);
        }
    }

    #[test]
    fn a_link_local_address_keeps_its_interface() {
        let mut net = Net::new().unwrap();
        let address = "[fe80::1%1]:7400".parse().unwrap();
        let targets = loop {
            if let Some(targets) = net.resolver.resolve(clock::now(), &address) {
                break targets;
            }
            net.poll(Some(Duration::from_millis(10)), &mut Vec::new()).unwrap();
        };
        let [Target::Tcp(SocketAddr::V6(found))] = targets[..] else { panic!("{targets:?}") };
        assert_eq!((found.scope_id(), found.port()), (1, 7400));
    }
}
