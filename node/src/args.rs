//! Parses and validates the `dfs-node` command line. Each error states the problem and how to fix
//! it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Command, CommandFactory, Parser};
use dfs_proto::limits;
use dfs_proto::types::{Address, ClusterId};
use dfs_runtime::net::private_socket;
use dfs_runtime::options::{self, LogFormat, Size};
use dfs_runtime::secret::SecretFile;

use crate::node::Start;
use crate::save_tasks::SaveOptions;

/// Contribute this machine's RAM to a dfs cluster.
///
/// Without options, the node forms a new, empty local cluster. With --join, it joins an existing
/// cluster. With --peers, it forms or joins one as needed, so it can be restarted with the same
/// command line.
#[derive(Debug, Parser)]
#[command(name = "dfs-node", about, max_term_width = 100)]
#[command(version = dfs_runtime::version::version_text())]
#[command(override_usage = "dfs-node [OPTIONS]")]
pub struct Args {
    /// Read additional options from this file: one `name = value` per line, using the option names
    /// listed here; `#` starts a comment
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Listen address: host:port (the default port is 7400; 0 picks a free one) or unix:/path
    /// [default: 127.0.0.1:7400 with --secret-file, --peers or --advertise; otherwise a socket
    /// private to your account]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<Address>,
    /// Address at which clients and other nodes reach this node, if it differs from --listen
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<Address>,
    /// Form a new cluster, or rejoin the previous one if it is still running on other nodes
    /// (implied on loopback unless --join or --peers is given)
    #[arg(long, conflicts_with_all = ["join", "peers"])]
    pub bootstrap: bool,
    /// Join the cluster of any of these nodes; the list may include dead nodes and this node
    #[arg(long, value_name = "ADDR,...", value_parser = options::parse_addresses,
          conflicts_with = "peers")]
    pub join: Vec<Vec<Address>>,
    /// List of nodes, including this one, identical on every machine. They form a cluster once all
    /// are up; if one already belongs to a cluster, the others join it
    #[arg(long, value_name = "ADDR,...", value_parser = options::parse_addresses)]
    pub peers: Vec<Vec<Address>>,
    /// RAM to use, such as 8GiB; the node reserves 24 MiB plus 1/32 of it for overhead. With 0, the
    /// node only votes. If SIZE exceeds the machine's RAM, 90% of the RAM is used [default: a
    /// quarter of the RAM]
    #[arg(long, value_name = "SIZE", value_parser = options::parse_node_memory)]
    pub memory: Option<Size>,
    /// Run K nodes, 1 to 64, to use more cores. They divide --memory and use consecutive ports from
    /// --listen, --advertise and --http. --peers needs only each machine's first address
    #[arg(long, value_name = "K", env = "DFS_COUNT", hide_env_values = true, default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=64))]
    pub count: u16,
    /// Once all nodes have been told to stop, wait this long for a new or restarted node before
    /// discarding the files. On spot machines, set it to the warning time [default: 8s, or 0 if
    /// this process runs the whole cluster]
    #[arg(long, value_name = "TIME", value_parser = options::parse_duration)]
    pub linger: Option<Duration>,
    /// Save the cluster's files to this directory, periodically and when it stops. A new cluster
    /// restores them before it serves. Set it on at least one of the --peers
    #[arg(long, value_name = "DIR")]
    pub saves: Option<PathBuf>,
    /// Time between two periodic saves with --saves
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_interval)]
    pub save_every: Duration,
    /// Number of saves to keep with --saves
    #[arg(long, value_name = "N", default_value_t = 6,
          value_parser = clap::value_parser!(u32).range(1..))]
    pub save_keep: u32,
    /// Replicas per chunk, 1 to 8; set by the node that forms the cluster. With 1, losing any node
    /// loses data
    #[arg(long, value_name = "N", default_value_t = limits::REPLICAS_DEFAULT,
          value_parser = clap::value_parser!(u8).range(1..=limits::HOLDERS_MAX as i64))]
    pub replicas: u8,
    /// Failure domain of this node, such as its rack. Replicas and voters are spread over the zones
    /// [default: the host in its address]
    #[arg(long, value_name = "NAME", value_parser = parse_zone)]
    pub zone: Option<String>,
    /// Serve a status page and metrics over HTTP at this address. If the cluster has a secret,
    /// access requires a monitor key (`dfs keygen --role monitor`)
    #[arg(long, value_name = "ADDR", value_parser = options::parse_http_address)]
    pub http: Option<Address>,
    /// Limit bulk traffic to this many bytes per second, to simulate a slow node
    #[arg(long, value_name = "SIZE", value_parser = options::parse_rate)]
    pub rate: Option<Size>,
    /// File with the cluster secret, created by `dfs keygen` and identical on all nodes; reloaded
    /// when it changes
    #[arg(long, value_name = "FILE", env = "DFS_SECRET_FILE", hide_env_values = true)]
    pub secret_file: Option<PathBuf>,
    /// Serve everybody without a secret: anyone who can reach the port can read and write all data.
    /// Otherwise a node without a secret must be on loopback, and serves only its own user and root
    #[arg(long)]
    pub insecure: bool,
    /// Let clients corrupt chunks on this node (`dfs debug`), to test repair
    #[arg(long, hide = true)]
    pub debug_faults: bool,
    /// Assume that all nodes run this release, as with `dfs up`: do not wait for older ones to join
    #[arg(long, hide = true)]
    pub one_release: bool,
    /// Print a suitable systemd or container memory limit for these options, and exit
    #[arg(long = "memory-limit")]
    pub print_memory_limit: bool,
    /// What to log to stderr: error, warn, info, debug, trace, or a filter as in RUST_LOG
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub log: String,
    /// Log format: text or json
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Log to this file instead of stderr
    #[arg(long, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
    #[arg(skip)]
    pub is_replicas_given: bool,
    /// About options that have no effect.
    #[arg(skip)]
    pub warnings: Vec<String>,
}

/// The clap definition, for the man page and the reference.
pub fn command() -> Command {
    Args::command()
}

/// `--memory-limit` prints 1.25 times `--memory`, plus this many bytes per node. The fixed part is
/// needed because small nodes exceed `--memory` by more than a quarter.
pub const LIMIT_HEADROOM: u64 = 128 << 20;

/// Options for [`crate::event_loop::serve`].
#[derive(Clone, Debug)]
pub struct Options {
    pub listen: Address,
    /// The address that peers dial. Defaults to the listen address.
    pub advertise: Option<Address>,
    pub start: Start,
    /// Total RAM that the node may use, in bytes. With 0, it only votes.
    pub memory: u64,
    pub zone: String,
    /// The number of nodes in this one's group.
    pub count: u16,
    pub linger: Option<Duration>,
    pub saves: Option<SaveOptions>,
    /// `--replicas`, if it was given.
    pub replicas: Option<u8>,
    /// Without a secret, serve other users too.
    pub is_insecure: bool,
    /// Where to serve the status page and metrics.
    pub http: Option<Address>,
    /// Limit of bulk traffic in bytes per second.
    pub rate: Option<u64>,
    /// Whether clients may corrupt chunks, for testing.
    pub debug_faults: bool,
    /// Assume that no node of an older release will join.
    pub one_release: bool,
    /// If set, the node authenticates its peers and encrypts all traffic. Otherwise, on loopback or
    /// a Unix socket, it serves only its own user and root.
    pub secret: Option<SecretFile>,
    /// Returns freed memory to the system. Set this only if the node has the process to itself.
    pub return_memory: Option<fn()>,
    /// The supervisor that the node must notify, if there is one.
    pub watchdog: Option<Watchdog>,
    /// Receives startup and shutdown progress, for the supervisor.
    pub on_progress: Option<fn(Progress)>,
}

/// Startup and shutdown progress, reported to a supervisor such as systemd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The node is a member. Reported again if it switches clusters after finding that its previous
    /// cluster is still running.
    Member { cluster: ClusterId },
    /// The node is a member and all surviving chunks are fully replicated, so another node may
    /// stop. Reported once.
    Settled,
    /// The node is draining and has `chunks` chunks left. It will exit or report again before
    /// `within` elapses.
    HandingOver { within: Duration, chunks: u64 },
}

/// A supervisor, such as systemd, that kills the process unless it is notified regularly.
#[derive(Clone, Copy, Debug)]
pub struct Watchdog {
    /// Time between two notifications.
    pub interval: Duration,
    /// Notifies the supervisor.
    pub notify: fn(),
}

impl Options {
    /// Options for an embedded or test node. With a secret, it listens on loopback, where all local
    /// accounts can reach it. Without a secret, it uses a socket private to its own account.
    pub fn embedded(start: Start, memory: u64, secret: Option<SecretFile>) -> Self {
        let loopback = Address::Tcp { host: "127.0.0.1".into(), port: 0 };
        Options {
            listen: if secret.is_some() { loopback } else { private_socket::unused_address() },
            advertise: None,
            start,
            memory,
            zone: String::new(),
            count: 1,
            linger: None,
            saves: None,
            replicas: None,
            is_insecure: false,
            http: None,
            rate: None,
            debug_faults: false,
            one_release: false,
            secret,
            return_memory: None,
            watchdog: None,
            on_progress: None,
        }
    }
}

impl Args {
    /// The listen address. Defaults to a private socket unless a secret, peers or an advertised
    /// address are given.
    fn listen(&self) -> Address {
        let is_alone =
            self.secret_file.is_none() && self.peers.is_empty() && self.advertise.is_none();
        self.listen.clone().unwrap_or_else(|| {
            if is_alone {
                private_socket::node()
            } else {
                options::DEFAULT_ADDRESS.parse().expect("the default address is valid")
            }
        })
    }

    /// Checks for usage errors, which depend only on the command line and have their own exit code.
    pub fn check_usage(&self) -> Result<(), String> {
        let listen = self.listen();
        let own_address = self.advertise.as_ref().unwrap_or(&listen);
        let peers = self.peers.concat();
        if peers.len() > limits::NODES_MAX {
            return Err(format!(
                "--peers lists {} nodes; a cluster has at most {}",
                peers.len(),
                limits::NODES_MAX
            ));
        }
        if !peers.is_empty() && !peers.contains(own_address) {
            let list = peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            return Err(format!(
                "--peers {list} does not contain this node's own address {own_address}; \
                 use the same complete list on every machine, and pass this node's entry to \
                 --listen or --advertise"
            ));
        }
        Ok(())
    }

    /// Validates the arguments, loads the secret and applies defaults.
    pub fn options(&self) -> Result<Options, String> {
        self.check_usage()?;
        let listen = self.listen();
        let is_beyond_loopback = !listen.is_local();
        let secret = self.secret_file.as_deref().map(open_secret).transpose()?;
        if is_beyond_loopback && secret.is_none() && !self.insecure {
            return Err(format!(
                "{listen} can be reached from other machines; create a secret with `dfs keygen \
                 FILE`, copy FILE to all machines and add --secret-file FILE, or add --insecure if \
                 everybody on that network may read and write everything"
            ));
        }
        let is_http_beyond_loopback = self.http.as_ref().is_some_and(|http| !http.is_local());
        if is_http_beyond_loopback && secret.is_none() && !self.insecure {
            return Err("--http can be reached from other machines; add --secret-file FILE, or \
                --insecure if everybody on that network may use the cluster"
                .to_string());
        }
        if let (Address::Tcp { host, .. }, None) = (&listen, &self.advertise)
            && host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_unspecified())
        {
            return Err(format!(
                "{listen} is a wildcard address that peers cannot dial; add --advertise HOST:PORT"
            ));
        }
        let start = if !self.join.is_empty() {
            Start::Join(self.join.concat())
        } else if !self.peers.is_empty() {
            Start::Peers { peers: self.peers.concat(), replicas: self.replicas }
        } else if self.bootstrap || !is_beyond_loopback {
            Start::Bootstrap { replicas: self.replicas }
        } else {
            return Err(format!(
                "{listen} is not a loopback address; add --bootstrap to form a new cluster, --join \
                ADDR,... or --peers ADDR,..."
            ));
        };
        Ok(Options {
            listen,
            advertise: self.advertise.clone(),
            start,
            memory: self.memory(),
            zone: self.zone.clone().unwrap_or_default(),
            count: self.count,
            linger: self.linger,
            saves: self.saves.clone().map(|directory| SaveOptions {
                directory,
                every: self.save_every,
                keep: self.save_keep,
            }),
            replicas: self.is_replicas_given.then_some(self.replicas),
            is_insecure: self.insecure,
            http: self.http.clone(),
            rate: self.rate.map(|size| size.0).filter(|&rate| rate > 0),
            debug_faults: self.debug_faults,
            one_release: self.one_release,
            secret,
            return_memory: None,
            watchdog: None,
            on_progress: None,
        })
    }

    fn memory(&self) -> u64 {
        self.memory.map_or_else(options::memory_default, |size| options::node_memory(size.0))
    }

    /// A memory limit, in bytes, that a healthy node with these options stays below. `None` for a
    /// vote-only node, whose memory use depends on the size of the namespace.
    pub fn memory_limit(&self) -> Option<u64> {
        let memory = self.memory();
        (memory > 0).then_some(memory + memory / 4 + LIMIT_HEADROOM)
    }
}

/// Reads the secret of a node.
pub fn open_secret(path: &Path) -> Result<SecretFile, String> {
    let file = SecretFile::open(path)?;
    if !file.secret().is_root() {
        return Err(format!(
            "secret file {} contains a client key; copy the secret file from another node",
            path.display()
        ));
    }
    Ok(file)
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = options::parse_duration(text)?;
    if interval.is_zero() {
        Err("expected a positive time, such as 10m".into())
    } else {
        Ok(interval)
    }
}

/// A zone is one printable word, so that it fits into the columns of `dfs status`.
fn parse_zone(text: &str) -> Result<String, String> {
    if text.is_empty()
        || text.len() > limits::ZONE_BYTES_MAX
        || text.chars().any(|c| c.is_whitespace() || c.is_control())
    {
        return Err(format!(
            "invalid zone '{text}': expected one word of at most {} bytes, such as rack7",
            limits::ZONE_BYTES_MAX
        ));
    }
    Ok(text.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(line: &str) -> Result<Options, String> {
        Args::try_parse_from(std::iter::once("dfs-node").chain(line.split_whitespace()))
            .map_err(|error| error.to_string())?
            .options()
    }

    #[test]
    fn defaults_to_private_cluster() {
        let alone = options("").unwrap();
        assert_eq!(alone.listen, private_socket::node());
        assert!(matches!(alone.start, Start::Bootstrap { replicas: 2 }));
        let shared = options("--advertise 127.0.0.1:7400").unwrap();
        assert_eq!(shared.listen.to_string(), options::DEFAULT_ADDRESS);
    }

    #[test]
    fn join_does_not_bootstrap() {
        let options = options(
            "--listen 127.0.0.1:0 --join 127.0.0.1:7400,unix:/tmp/x --memory 64MiB --rate 20MiB",
        )
        .unwrap();
        assert!(matches!(options.start, Start::Join(addresses) if addresses.len() == 2));
        assert_eq!((options.memory, options.rate), (64 << 20, Some(20 << 20)));
    }

    #[test]
    fn non_loopback_needs_security_and_start_mode() {
        let refusal = options("--listen 10.0.0.1:7400").unwrap_err();
        assert!(refusal.contains("dfs keygen") && refusal.contains("--insecure"), "{refusal}");
        assert!(options("--listen 10.0.0.1:7400 --insecure").unwrap_err().contains("--bootstrap"));
        assert!(options("--listen 10.0.0.1:7400 --insecure --bootstrap").is_ok());
        assert!(
            options("--listen 0.0.0.0:7400 --insecure --bootstrap")
                .unwrap_err()
                .contains("--advertise")
        );
    }

    #[test]
    fn peers_must_include_own_address() {
        let peers = "10.0.0.1:7400,10.0.0.2:7400";
        let line = format!("--listen 10.0.0.2:7400 --insecure --replicas 3 --peers {peers}");
        assert!(matches!(options(&line).unwrap().start, Start::Peers { peers, replicas: 3 }
                if peers.len() == 2));
        assert!(
            options(&format!(
                "--listen 0.0.0.0:7400 --advertise 10.0.0.1:7400 --insecure --peers {peers}"
            ))
            .is_ok()
        );
        // All these addresses have the default port.
        assert!(options("--listen 10.0.0.2 --insecure --peers 10.0.0.1,10.0.0.2:7400,").is_ok());
        for own_address in ["10.0.0.3:7400", "10.0.0.1:7401", "localhost:0"] {
            let error =
                options(&format!("--listen {own_address} --insecure --peers {peers}")).unwrap_err();
            assert!(error.contains(own_address) && error.contains(peers), "{error}");
        }
        for other in ["--bootstrap", "--join 10.0.0.1:7400"] {
            assert!(
                options(&format!("--listen 10.0.0.2:7400 --insecure {other} --peers {peers}"))
                    .is_err(),
                "{other}"
            );
        }
    }

    #[test]
    fn address_list_allows_spaces() {
        let join = |list| Args::try_parse_from(["dfs-node", "--join", list]).map(|args| args.join);
        let both = join("10.0.0.1:7400, 10.0.0.2:7400").unwrap();
        assert_eq!(both, join("10.0.0.1:7400,10.0.0.2:7400").unwrap());
        assert!(join("10.0.0.1:7400 10.0.0.2:7400").is_err(), "commas are required");
    }

    #[test]
    fn replicas_range_is_one_to_eight() {
        for (line, copies) in [("--replicas 1", 1), ("--replicas 3", 3), ("--replicas 8", 8)] {
            assert!(
                matches!(options(line).unwrap().start, Start::Bootstrap { replicas }
                    if replicas == copies),
                "{line}"
            );
        }
        for number in ["0", "9", "256", "-1", "two"] {
            let error = Args::try_parse_from(["dfs-node", "--replicas", number]).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{number}");
        }
        assert!(
            Args::try_parse_from(["dfs-node", "--replicas", "9"])
                .unwrap_err()
                .to_string()
                .contains("1..=8")
        );
    }

    #[test]
    fn count_has_a_range() {
        let is_valid = |count: i64| {
            command().try_get_matches_from(["dfs-node", &format!("--count={count}")]).is_ok()
        };
        assert_eq!([0, 1, 64, 65].map(is_valid), [false, true, true, false]);
    }

    #[test]
    fn memory_limit_scales_with_memory() {
        let limit = |line: &str| {
            Args::try_parse_from(std::iter::once("dfs-node").chain(line.split(' ')))
                .unwrap()
                .memory_limit()
        };
        assert_eq!(limit("--memory 1GiB"), Some((1280 + 128) << 20));
        assert_eq!(limit("--memory 0"), None);
    }

    #[test]
    fn zone_is_one_word() {
        assert_eq!(options("--zone rack7").unwrap().zone, "rack7");
        assert_eq!(options("").unwrap().zone, "");
        for zone in ["", "two words", "tab\there", &"x".repeat(256)] {
            let error = Args::try_parse_from(["dfs-node", "--zone", zone]).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{zone}");
        }
    }

    #[test]
    fn non_loopback_http_needs_secret() {
        assert!(options("--http 127.0.0.1:7480").unwrap().http.is_some());
        assert!(options("--http 10.0.0.1:7480").unwrap_err().contains("--secret-file"));
        assert!(options("--http 10.0.0.1:7480 --insecure").is_ok());
    }
}
