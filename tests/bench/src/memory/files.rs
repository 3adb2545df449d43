//! Measures the cost of many small files: the memory of a voter and of a mount that stats them all,
//! the latency during a Raft snapshot transfer, and the time to rebalance and repair.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dfs_client::Client;
use dfs_proto::cluster::map::MemberState;
use dfs_test_support::{Mount, Node, TempDir};

use super::latency::LatencyProbe;
use super::sampler::Sampler;
use crate::harness::{
    ANY_PORT, Result, peak_resident_mib, resident_mib, start_mount, start_node, start_nodes,
    unmount,
};

const DIRECTORY_FILES: u64 = 5000;
const THREADS: u64 = 4;
/// How long latency is sampled on the idle cluster, and after a node has joined.
const SAMPLE_TIME: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 1_000_000)]
    count: u64,
    /// File size. Files of up to 1024 bytes are stored inline, larger ones in chunks.
    #[arg(long, default_value_t = 0)]
    bytes: usize,
    #[arg(long, default_value = "4GiB")]
    memory: String,
    #[arg(long, default_value = "256MiB")]
    cache: String,
}

pub fn run(options: &Options) -> Result<()> {
    let temp = TempDir::new();
    let mut nodes = start_nodes(&options.memory, 3, &[]);
    let first = nodes[0].address.clone();
    let cache = ["--cache", options.cache.as_str()];
    let client = Client::connect(&[first.parse()?], dfs_client::Options::default())?;
    let before: Vec<f64> = nodes.iter().map(|node| resident_mib(node.pid())).collect();
    let mount = start_mount(&first, &cache, &temp.path().join("maker"));
    create(&mount, mount.path(), &nodes, options.count, options.bytes)?;
    let report = client.status()?;
    println!(
        "{} inodes, {} accounted bytes each",
        report.inodes,
        report.namespace_bytes / report.inodes.max(1)
    );
    for (node, before) in nodes.iter().zip(&before) {
        let grown = resident_mib(node.pid()) - before;
        println!(
            "a voter has grown by {grown:.0} MiB, {:.0} MiB per million files",
            grown * 1e6 / options.count as f64
        );
    }
    unmount(mount)?;

    walk(&first, &cache, &temp.path().join("walker"))?;

    let measured = start_mount(&first, &cache, &temp.path().join("measured"));
    let probe = LatencyProbe::start(&measured);
    std::thread::sleep(SAMPLE_TIME);
    probe.stop("while idle")?;
    let probe = LatencyProbe::start(&measured);
    let started = Instant::now();
    nodes.push(start_node(ANY_PORT, &options.memory, Some(&first), &[]));
    println!(
        "a fourth node has joined and caught up after {:.1} s",
        started.elapsed().as_secs_f64()
    );
    std::thread::sleep(SAMPLE_TIME);
    probe.stop("while a node joins")?;
    for (index, node) in nodes.iter().enumerate() {
        println!(
            "node {}: resident {:.0} MiB, {:.0} MiB at most",
            index + 1,
            resident_mib(node.pid()),
            peak_resident_mib(node.pid())
        );
    }
    wait_for_repair(&client, "rebalanced", |repair| repair.misplaced_chunks == 0, 4)?;
    let probe = LatencyProbe::start(&measured);
    drop(nodes.remove(2));
    wait_for_repair(&client, "repaired after a node failure", |repair| repair.weak_chunks == 0, 3)?;
    probe.stop("during repair")?;
    unmount(measured)
}

/// Creates the files on several threads, each in its own directories.
pub fn create(mount: &Mount, root: &Path, nodes: &[Node], count: u64, bytes: usize) -> Result<()> {
    let created = Arc::new(AtomicU64::new(0));
    let counted = created.clone();
    let progress = move || vec![counted.load(Ordering::Relaxed) as f64];
    let sampler = Sampler::start(nodes, mount, &["files"], progress);
    let started = Instant::now();
    let threads: Vec<_> = (0..THREADS)
        .map(|thread| {
            let root = root.to_path_buf();
            let created = created.clone();
            let numbers = (thread..count).step_by(THREADS as usize);
            std::thread::spawn(move || create_some(&root, thread, numbers, bytes, &created))
        })
        .collect();
    for thread in threads {
        thread.join().map_err(|_| "a thread panicked")??;
    }
    File::open(mount.path())?.sync_all()?;
    println!("created {count} files of {bytes} bytes in {:.0} s", started.elapsed().as_secs_f64());
    sampler.stop().map(drop)
}

fn create_some(
    root: &Path,
    thread: u64,
    numbers: impl Iterator<Item = u64>,
    bytes: usize,
    created: &AtomicU64,
) -> Result<()> {
    let mut content = vec![7; bytes];
    let mut directory = PathBuf::new();
    for (index, number) in (0..).zip(numbers) {
        if index % DIRECTORY_FILES == 0 {
            directory = root.join(format!("directory-{thread}-{}", index / DIRECTORY_FILES));
            std::fs::create_dir(&directory)?;
        }
        let mut file = File::create_new(directory.join(format!("file-{number:09}")))?;
        if bytes > 0 {
            let head = bytes.min(8);
            content[..head].copy_from_slice(&number.to_le_bytes()[..head]);
            file.write_all(&content)?;
        }
        created.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Stats every file through a fresh mount.
fn walk(nodes: &str, cache: &[&str], directory: &Path) -> Result<()> {
    let mount = start_mount(nodes, cache, directory);
    let seen = Arc::new(AtomicU64::new(0));
    let counted = seen.clone();
    let count = move || vec![counted.load(Ordering::Relaxed) as f64];
    let sampler = Sampler::start(&[], &mount, &["files"], count);
    let started = Instant::now();
    for entry in std::fs::read_dir(mount.path())? {
        for file in std::fs::read_dir(entry?.path())? {
            file?.metadata()?;
            seen.fetch_add(1, Ordering::Relaxed);
        }
    }
    println!(
        "walked over {} files in {:.0} s",
        seen.load(Ordering::Relaxed),
        started.elapsed().as_secs_f64()
    );
    sampler.stop()?;
    unmount(mount)
}

/// Waits until `live` nodes are live and `done` holds. Prints the duration, labeled with `what`.
fn wait_for_repair(
    client: &Client,
    what: &str,
    done: impl Fn(&dfs_proto::wire::message::RepairReport) -> bool,
    live: usize,
) -> Result<()> {
    let started = Instant::now();
    let mut peak = 0;
    loop {
        let report = client.status()?;
        let repair = &report.repair;
        let known =
            report.members.iter().filter(|member| member.member.state == MemberState::Live).count()
                == live
                && repair.known;
        peak = peak.max(if known { repair.weak_chunks + repair.misplaced_chunks } else { 0 });
        if known && report.from_leader && done(repair) {
            println!(
                "replicas {what} after {:.1} s; of {} chunks, at most {peak} were \
                 under-replicated or misplaced",
                started.elapsed().as_secs_f64(),
                report.referenced_chunks
            );
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}
