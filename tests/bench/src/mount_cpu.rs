//! Measures how much of a mount's work on large files is serial. It compares CPU times, so the
//! results do not need many cores.
//!
//! Four streams write and then read large files, without workers and with three. The benchmark
//! prints the CPU time per GiB under the mount's lock, relative to hashing a GiB with BLAKE3, and
//! the busiest thread's share of the mount's CPU time. `--call-kib 128` uses smaller calls, whose
//! writes are merged under the lock.
//!
//! The ceilings assume that the busiest thread has a core to itself. With more than three workers,
//! the lock would limit reads to 20 GB/s and writes to 11 GB/s, if contention adds no cost. Writes
//! may reach another limit first, because the kernel copies them to the mount one at a time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hint::black_box;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::thread;

use dfs_proto::types::ChunkHash;
use dfs_runtime::clock::thread_cpu_time as own_cpu_time;
use dfs_test_support::http::get;
use dfs_test_support::{TempDir, free_port, random_bytes};

use crate::harness::{Result, median, start_mount, start_nodes, thread_cpu_time, unmount};

const MIB: usize = 1 << 20;

#[derive(clap::Args)]
pub struct Options {
    /// The numbers of worker threads to compare.
    #[arg(long, value_delimiter = ',', default_value = "0,3")]
    threads: Vec<usize>,
    /// Number of files that are written and read concurrently.
    #[arg(long, default_value_t = 4)]
    streams: usize,
    /// Size of each file.
    #[arg(long, default_value_t = 256)]
    file_mib: usize,
    /// Size of each read and write call.
    #[arg(long, default_value_t = 1024)]
    call_kib: usize,
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

/// CPU seconds per GiB.
struct Sample {
    blake3: f64,
    mount: f64,
    under_lock: f64,
    busiest_thread: f64,
}

pub fn run(options: &Options) -> Result<()> {
    println!("CPU time in ms per GiB; medians of {} rounds", options.rounds);
    println!("workers  phase  BLAKE3  mount  under lock  lock/BLAKE3  busiest thread's share");
    for &threads in &options.threads {
        let rounds: Vec<_> =
            (0..options.rounds).map(|_| run_round(options, threads)).collect::<Result<_>>()?;
        for (index, phase) in ["write", "read"].into_iter().enumerate() {
            let of =
                |value: fn(&Sample) -> f64| median(rounds.iter().map(|all| value(&all[index])));
            println!(
                "{threads:7}  {phase:5}  {:6.0}  {:5.0}  {:10.0}  {:11.2}  {:22.2}",
                of(|sample| sample.blake3 * 1e3),
                of(|sample| sample.mount * 1e3),
                of(|sample| sample.under_lock * 1e3),
                of(|sample| sample.under_lock / sample.blake3),
                of(|sample| sample.busiest_thread / sample.mount),
            );
        }
    }
    Ok(())
}

/// Writes the files to a new cluster through one mount, and reads them through another.
fn run_round(options: &Options, threads: usize) -> Result<[Sample; 2]> {
    let nodes = start_nodes(&format!("{}MiB", options.streams * options.file_mib + 256), 3, &[]);
    let calls = options.file_mib * 1024 / options.call_kib;
    let write = measure(options, threads, &nodes[0].address, |path, buffer| {
        let mut file = File::create(path)?;
        for call in 0..calls {
            // Identical chunks would be deduplicated.
            buffer.chunks_mut(MIB).for_each(|part| part[..8].copy_from_slice(&call.to_le_bytes()));
            file.write_all(buffer)?;
        }
        file.sync_all()
    })?;
    let read = measure(options, threads, &nodes[0].address, |path, buffer| {
        let mut file = File::open(path)?;
        (0..calls).try_for_each(|_| file.read_exact(buffer))
    })?;
    Ok([write, read])
}

/// Runs `work` for each stream in a new mount, with a path and a page-aligned buffer.
fn measure(
    options: &Options,
    threads: usize,
    nodes: &str,
    work: impl Fn(&Path, &mut [u8]) -> io::Result<()> + Sync,
) -> Result<Sample> {
    let temp = TempDir::new();
    let http = format!("127.0.0.1:{}", free_port());
    let extra = ["--threads", &threads.to_string(), "--http", &http];
    let mount = start_mount(nodes, &extra, &temp.path().join("mnt"));
    let lock_before = lock_seconds(&http)?;
    let before = thread_seconds(mount.pid())?;
    let run_stream = &|stream: usize| {
        let length = options.call_kib << 10;
        let mut buffer = random_bytes(stream as u64, length + 4096);
        let start = buffer.as_ptr().align_offset(4096);
        work(&mount.path().join(stream.to_string()), &mut buffer[start..start + length])
    };
    thread::scope(|scope| {
        let streams: Vec<_> =
            (0..options.streams).map(|stream| scope.spawn(move || run_stream(stream))).collect();
        streams.into_iter().try_for_each(|stream| stream.join().expect("a stream's thread"))
    })?;
    let gib = (options.streams * options.file_mib) as f64 / 1024.0;
    let after = thread_seconds(mount.pid())?;
    let used = after.iter().map(|(thread, time)| (time - before.get(thread).unwrap_or(&0.0)) / gib);
    let under_lock = (lock_seconds(&http)? - lock_before) / gib;
    unmount(mount)?;
    Ok(Sample {
        blake3: blake3_seconds(),
        mount: used.clone().sum(),
        under_lock,
        busiest_thread: used.fold(0.0, f64::max),
    })
}

fn lock_seconds(http: &str) -> Result<f64> {
    let metrics = get(http, "/metrics", &[]).2;
    let value =
        metrics.lines().find_map(|line| line.strip_prefix("dfs_mount_lock_cpu_seconds_total "));
    Ok(value.ok_or("the mount does not report its lock time")?.parse()?)
}

/// The CPU time of each thread of a process. Skips threads that exit meanwhile.
fn thread_seconds(pid: u32) -> Result<BTreeMap<PathBuf, f64>> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let time = |path: PathBuf| thread_cpu_time(&path).ok().map(|time| (path, time.as_secs_f64()));
    Ok(threads.filter_map(|thread| time(thread.path())).collect())
}

/// The CPU time to hash a GiB of chunks that are not in the CPU's caches.
fn blake3_seconds() -> f64 {
    const SAMPLE_MIB: usize = 256;
    let data = vec![1; SAMPLE_MIB * MIB];
    let started = own_cpu_time();
    data.chunks(MIB).for_each(|chunk| _ = black_box(ChunkHash::of(chunk)));
    (own_cpu_time() - started).as_secs_f64() * (1024 / SAMPLE_MIB) as f64
}
