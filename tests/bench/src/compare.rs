//! Runs `dfs bench` on a local three-node cluster, optionally against a baseline:
//!
//! - `--baseline`: a FUSE passthrough over tmpfs. Use libfuse's example `passthrough_ll`, or any
//!   daemon that accepts `-f -o source=DIR MOUNTPOINT`.
//! - `--round-trip`: two clusters behind proxies. One proxy delays every message by half the
//!   round-trip time, and the other adds no delay.
//! - `--encryption`: one cluster with a secret and one without.
//!
//! The proxy's overhead makes even the undelayed cluster slower than one without a proxy. On an
//! otherwise idle machine, the two ping times differ by the requested delay. Use `--round-trip 0`
//! to compare two identical clusters and estimate the noise. Both modes of `--encryption` encrypt
//! small messages.
//!
//! Unlike dfs, the baseline does not have the kernel check permissions. To enable the checks, point
//! `--baseline` at this executable script:
//!
//! ```text
//! #!/bin/sh
//! exec ./passthrough_ll -o default_permissions "$@"
//! ```
//!
//! Where the time goes:
//!
//! - `fsync` takes four messages (mount to leader to another voter, and back), and each wakes a
//!   process. In `perf record` of the nodes and the mount, dfs's own code takes 45 % of the CPU
//!   time, and none of its functions more than 2 %.
//! - In large writes, hashing takes a third of dfs's CPU time, and copying a quarter. Nodes hash a
//!   chunk before acknowledging it, so that a corrupt replica never counts; this is two thirds of
//!   the hashing.
//! - Because the kernel checks permissions, it refetches the directory's attributes after each new
//!   entry.
//! - With `--also`, each ten-file directory in the tree costs three to seven round trips while its
//!   delegations move between the mounts. Passing a new file costs about eight: the create waits
//!   for a recall of the reader's cached directory, the data is committed, and the reader fetches
//!   the directory, the entry and the layout.
//! - The two mounts that write to one file do not wait for each other. It is not known why they are
//!   faster with a delay.
//! - In the shuffled workloads of `--also`, unlike in `--cold`, the writer still holds its
//!   delegations.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use dfs_runtime::options::parse_duration;
use dfs_test_support::proxy::{Proxy, Route};
use dfs_test_support::{Mount, Node, TempDir, command};

use crate::cold_reads;
use crate::harness::{Result, start_mount, start_node, start_nodes};

const NODES: usize = 3;
/// Number of round-trip time samples.
const PINGS: usize = 501;

#[derive(clap::Args)]
pub struct Options {
    /// Memory per node.
    #[arg(long, default_value = "4GiB")]
    memory: String,
    /// Compare a cluster with this added round-trip time, such as 500us, to one without.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    round_trip: Option<Duration>,
    /// Compare a cluster with a secret to one without. LEVEL is secure or integrity, as in `dfs
    /// keygen`.
    #[arg(long, value_name = "LEVEL", conflicts_with = "round_trip")]
    encryption: Option<String>,
    /// A FUSE passthrough daemon to compare with.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Measure cold-cache reads instead of running `dfs bench`.
    #[arg(long, conflicts_with = "bench")]
    cold: bool,
    /// Mount each cluster twice, and include the two-mount workloads. For the baseline, its tmpfs
    /// serves as the second mount.
    #[arg(long, conflicts_with = "cold")]
    also: bool,
    /// Options for `dfs bench`.
    #[arg(last = true)]
    bench: Vec<OsString>,
}

pub fn run(options: &Options) -> Result<()> {
    let temp = TempDir::new();
    let source = tempfile::tempdir_in("/dev/shm")?;
    let secret = match &options.encryption {
        Some(level) => generate_secret(level, &temp.path().join("cluster.secret"))?,
        None => String::new(),
    };
    let with_secret: &[&str] = &["--secret-file", &secret];
    let no_secret: &[&str] = &[];
    // The name of each cluster, its nodes, and the options of its mount.
    let clusters = match options.round_trip {
        Some(round_trip) => vec![
            ("far", start_with_latency(&options.memory, round_trip)?, no_secret),
            ("close", start_with_latency(&options.memory, Duration::ZERO)?, no_secret),
        ],
        None if options.encryption.is_some() => vec![
            ("secret", start_nodes(&options.memory, NODES, with_secret), with_secret),
            ("clear", start_nodes(&options.memory, NODES, &[]), no_secret),
        ],
        None => vec![("dfs", start_nodes(&options.memory, NODES, &[]), no_secret)],
    };
    let mut targets: Vec<cold_reads::Target> = Vec::new();
    for (name, nodes, extra) in &clusters {
        let directory = temp.path().join(name);
        targets.push((name, Box::new(move || start_mount(&nodes[0].address, extra, &directory))));
    }
    if let Some(daemon) = &options.baseline {
        let directory = temp.path().join("passthrough");
        let source = source.path();
        let mount = move || {
            let mut command = Command::new(daemon);
            command.arg("-f").arg("-o").arg(format!("source={}", source.display()));
            command.arg(&directory);
            Mount::from_command(command, &directory)
        };
        targets.push(("passthrough", Box::new(mount)));
    }
    if let Some(round_trip) = options.round_trip {
        let far = ping(round_trip)?;
        let close = ping(Duration::ZERO)?;
        eprintln!("round-trip time: {far:.0?} with the delay, {close:.0?} without");
    }
    if options.cold {
        return cold_reads::measure(&targets);
    }
    let mounts = targets.iter().map(|(_, mount)| mount()).collect::<Vec<Mount>>();
    let mut bench = command("dfs");
    bench.arg("bench").args(mounts.iter().map(|mount| mount.path())).args(&options.bench);
    let mut others = Vec::new();
    for (name, nodes, extra) in clusters.iter().filter(|_| options.also) {
        let directory = temp.path().join(format!("{name}-also"));
        others.push(start_mount(&nodes[0].address, extra, &directory));
        bench.arg("--also").arg(directory);
    }
    if options.also && options.baseline.is_some() {
        bench.arg("--also").arg(source.path());
    }
    let status = bench.status()?;
    if status.success() { Ok(()) } else { Err(format!("dfs bench failed: {status}").into()) }
}

/// Generates a cluster secret and returns its path.
fn generate_secret(level: &str, file: &Path) -> Result<String> {
    let created = command("dfs").args(["keygen", "--encryption", level]).arg(file).status()?;
    if !created.success() {
        return Err("dfs keygen failed".into());
    }
    Ok(file.display().to_string())
}

/// Starts a cluster behind a proxy that adds `round_trip` of latency to all its connections.
fn start_with_latency(memory: &str, round_trip: Duration) -> Result<Vec<Node>> {
    let routes = (0..NODES).map(|_| route()).collect::<Result<Vec<Route>>>()?;
    let mut addresses = Vec::new();
    for (listener, node) in &routes {
        addresses.push((node.to_string(), listener.local_addr()?.to_string()));
    }
    Proxy::start(routes)?.delay(round_trip / 2);
    let mut nodes: Vec<Node> = Vec::new();
    for (listen, advertise) in &addresses {
        let join = nodes.first().map(|first| first.address.as_str());
        let mut node = start_node(listen, memory, join, &["--advertise", advertise]);
        node.address.clone_from(advertise);
        nodes.push(node);
    }
    Ok(nodes)
}

/// Binds a proxy listener. The node gets the same port on 127.0.0.2, which is otherwise unused.
fn route() -> Result<Route> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let node = SocketAddr::from(([127, 0, 0, 2], listener.local_addr()?.port()));
    Ok((listener, node))
}

/// Measures the median round-trip time through a proxy. It includes the constant cost of waking the
/// proxy and this thread.
fn ping(round_trip: Duration) -> Result<Duration> {
    let (listener, node) = route()?;
    let address = listener.local_addr()?;
    let target = TcpListener::bind(node)?;
    Proxy::start(vec![(listener, node)])?.delay(round_trip / 2);
    let mut client = TcpStream::connect(address)?;
    let (mut server, _) = target.accept()?;
    let mut byte = [0u8];
    let mut times = Vec::new();
    for _ in 0..PINGS {
        let started = Instant::now();
        client.write_all(&byte)?;
        server.read_exact(&mut byte)?;
        server.write_all(&byte)?;
        client.read_exact(&mut byte)?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(times[PINGS / 2])
}
