//! Reads a data set of small files as data loaders do: several mounts share the files out in a new
//! random order in each epoch. Prints what a file costs the leader.
//!
//! `tests/simulation/costs/data_sets.rs` checks the counts, also for 100 mounts.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use dfs_proto::random::Random;
use dfs_test_support::http::get;
use dfs_test_support::{Mount, Node, TempDir, free_port};

use crate::harness::{
    ANY_PORT, Result, resident_mib, start_mount, start_node, thread_cpu_time, unmount,
};

/// The shape of ImageNet: one directory per class.
const DIRECTORY_FILES: usize = 1300;
const THREADS_PER_MOUNT: usize = 4;

#[derive(clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 1_300_000)]
    count: usize,
    /// File size, at least 8. Files of up to 1024 bytes are stored inline, larger ones in chunks.
    #[arg(long, default_value_t = 2048)]
    bytes: usize,
    #[arg(long, default_value_t = 2)]
    mounts: usize,
    #[arg(long, default_value_t = 3)]
    epochs: u64,
    /// How many files an epoch reads. By default, all.
    #[arg(long)]
    samples: Option<usize>,
    /// `--cache` of each mount. Several sizes are measured in turn.
    #[arg(long, value_delimiter = ',', default_value = "64MiB,1GiB")]
    cache: Vec<String>,
}

/// What the node has done so far, besides serving file data.
#[derive(Clone, Copy)]
struct Costs {
    requests: f64,
    bytes: f64,
    /// This does include serving file data.
    cpu_seconds: f64,
    /// The delegations that mounts hold now, and would have to reclaim after a failover.
    delegations: f64,
}

pub fn run(options: &Options) -> Result<()> {
    let temp = TempDir::new();
    let http = format!("127.0.0.1:{}", free_port());
    let extra = ["--one-release", "--replicas", "1", "--http", &http];
    let node = start_node(ANY_PORT, "12GiB", None, &extra);
    let writer = start_mount(&node.address, &[], &temp.path().join("writer"));
    fill(writer.path(), options)?;
    unmount(writer)?;

    println!(
        "cache    epoch  files/s  requests/file  bytes/file  node µs/file  mount MiB  delegations"
    );
    for cache in &options.cache {
        let start = |index| {
            let directory = temp.path().join(format!("{cache}-{index}"));
            start_mount(&node.address, &["--cache", cache], &directory)
        };
        let mounts = Vec::from_iter((0..options.mounts).map(start));
        for epoch in 1..=options.epochs {
            let mut random = Random::new(epoch);
            let mut order = Vec::from_iter(0..options.count);
            order.sort_by_cached_key(|_| random.next());
            order.truncate(options.samples.unwrap_or(options.count));
            let (before, started) = (costs(&node, &http)?, Instant::now());
            read(&mounts, &order)?;
            let (seconds, after) = (started.elapsed().as_secs_f64(), costs(&node, &http)?);
            let files = order.len() as f64;
            println!(
                "{cache:<8} {epoch:>5} {:>8.0} {:>14.3} {:>11.0} {:>13.0} {:>10.0} {:>12.0}",
                files / seconds,
                (after.requests - before.requests) / files,
                (after.bytes - before.bytes) / files,
                (after.cpu_seconds - before.cpu_seconds) / files * 1e6,
                resident_mib(mounts[0].pid()),
                after.delegations / options.mounts as f64,
            );
        }
        mounts.into_iter().try_for_each(unmount)?;
    }
    Ok(())
}

fn sample(root: &Path, number: usize) -> PathBuf {
    root.join(format!("class{:04}/sample_{number:08}.jpeg", number / DIRECTORY_FILES))
}

fn fill(root: &Path, options: &Options) -> Result<()> {
    let mut content = Random::new(0).bytes(options.bytes.max(8));
    for number in 0..options.count {
        let path = sample(root, number);
        if number % DIRECTORY_FILES == 0 {
            fs::create_dir(path.parent().expect("a sample is in a directory"))?;
        }
        content[..8].copy_from_slice(&(number as u64).to_le_bytes());
        fs::write(path, &content)?;
    }
    Ok(File::open(root)?.sync_all()?)
}

fn read(mounts: &[Mount], order: &[usize]) -> Result<()> {
    let readers = mounts.len() * THREADS_PER_MOUNT;
    let read_share = |root: &Path, reader: usize| -> Result<()> {
        for &number in order.iter().skip(reader).step_by(readers) {
            if !fs::read(sample(root, number))?.starts_with(&(number as u64).to_le_bytes()) {
                return Err(format!("sample {number} has the wrong content").into());
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        let start = |reader: usize| {
            let root = mounts[reader % mounts.len()].path();
            scope.spawn(move || read_share(root, reader))
        };
        let running = Vec::from_iter((0..readers).map(start));
        running.into_iter().try_for_each(|thread| thread.join().expect("a reader panicked"))
    })
}

fn costs(node: &Node, http: &str) -> Result<Costs> {
    let metrics = get(http, "/metrics", &[]).2;
    let sum = |prefix: &str| -> f64 {
        let lines = metrics.lines().filter(|line| line.starts_with(prefix));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    const REQUESTS: &str = "dfs_node_request_duration_seconds_count";
    Ok(Costs {
        requests: sum(REQUESTS) - sum(&format!("{REQUESTS}{{operation=\"fetch\"")),
        bytes: sum("dfs_node_network_sent_bytes_total") - sum("dfs_node_read_bytes_total"),
        delegations: sum("dfs_node_client_rights"),
        cpu_seconds: thread_cpu_time(Path::new(&format!("/proc/{}", node.pid())))?.as_secs_f64(),
    })
}
