//! Kills a node and measures how fast its chunks are re-replicated, and how much this slows a
//! client down.
//!
//! `--rate` throttles each node, so that the machine's CPUs are not the bottleneck. The repair time
//! is then compared to the ideal, in which all survivors send and receive equal shares: `2 x lost /
//! (survivors x rate)`.
//!
//! With `--load`, a client reads or writes continuously. Its throughput is measured before the
//! failure, during the repair, and afterward.
//!
//! A run with 100 nodes needs `--rate`, and its copying takes about 2.5 times the ideal. The work
//! is uneven: a test in `src/proto/cluster/placement.rs` computes that the busiest survivor moves
//! 1.6 times the mean, or 3.4 times with only 4,096 placement groups.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use dfs_client::{Client, Error, Options as ClientOptions};
use dfs_proto::cluster::map::MemberState;
use dfs_proto::random::Random;
use dfs_proto::types::{Address, NodeId};
use dfs_proto::wire::message::MemberReport;
use dfs_test_support::Node;

use crate::harness::{median, start_throttled_nodes};

const FILE_MIB: u64 = 64;
/// How long client throughput is sampled before the failure and after the repair.
const WINDOW: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub struct Options {
    /// Number of nodes.
    #[arg(long, default_value_t = 4)]
    nodes: u64,
    /// MiB stored on the node that is killed.
    #[arg(long, default_value_t = 1024)]
    mib: u64,
    /// Bandwidth limit per node in MiB/s, for both directions combined.
    #[arg(long)]
    rate: Option<f64>,
    /// File size. Small files give a cluster a realistic number of chunks with little memory.
    #[arg(long, default_value_t = 64 << 10, value_parser = clap::value_parser!(u64).range(5..))]
    file_kib: u64,
    /// Client workload to run during the repair.
    #[arg(long)]
    load: Option<Load>,
    /// Number of rounds.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Load {
    Read,
    Write,
}

/// A reader that generates unique chunks and counts the bytes.
struct Source<'a> {
    left: u64,
    random: Random,
    transferred: &'a AtomicU64,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        // One random word per page is a cheap way to defeat deduplication.
        for page in buffer[..length].chunks_mut(4096).filter(|page| page.len() >= 8) {
            page[..8].copy_from_slice(&self.random.next().to_le_bytes());
        }
        self.left -= length as u64;
        self.transferred.fetch_add(length as u64, Ordering::Relaxed);
        Ok(length)
    }
}

/// A writer that counts and discards its input.
struct Sink<'a>(&'a AtomicU64);

impl Write for Sink<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.0.fetch_add(buffer.len() as u64, Ordering::Relaxed);
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The results of one round: seconds until the failure was detected and repaired, and the client's
/// MiB/s before, during and after the repair.
struct RoundResult {
    detected: f64,
    repaired: f64,
    /// MiB gained by the busiest survivor.
    busiest: f64,
    before: f64,
    during: f64,
    after: f64,
}

pub fn run(options: &Options) -> Result<(), Error> {
    let mut results = Vec::new();
    println!("detected repaired  bandwidth    before    during     after   kept");
    for round in 0..options.rounds {
        let result = measure(options, round as u64)?;
        let bandwidth = options.mib as f64 / (result.repaired - result.detected);
        print!("{:7.2}s  {:6.2}s {bandwidth:5.0}MiB/s", result.detected, result.repaired);
        if options.load.is_some() {
            print!(
                "  {:8.0}  {:8.0}  {:8.0}  {:5.2}",
                result.before,
                result.during,
                result.after,
                relative_throughput(&result)
            );
        }
        println!();
        results.push(result);
    }
    let detected = median(results.iter().map(|result| result.detected));
    let repaired = median(results.iter().map(|result| result.repaired));
    println!(
        "medians: detected after {detected:.2} s, {} MiB re-replicated after {repaired:.2} s",
        options.mib
    );
    if options.load.is_some() {
        println!(
            "the client kept {:.2} of its throughput (median; against the mean of before and \
            after)",
            median(results.iter().map(relative_throughput))
        );
    } else if let Some(rate) = options.rate {
        let share = options.mib as f64 / (options.nodes - 1) as f64;
        let ideal = 2.0 * share / rate;
        println!(
            "ideal transfer: {ideal:.2} s; repair {:.2} times as long, with detection {:.2}",
            (repaired - detected) / ideal,
            repaired / ideal
        );
        let busiest = median(results.iter().map(|result| result.busiest));
        println!("the busiest survivor fetched {:.1} times the mean", busiest / share);
    }
    Ok(())
}

/// Client throughput during the repair, as a fraction of its normal throughput.
fn relative_throughput(result: &RoundResult) -> f64 {
    result.during / ((result.before + result.after) / 2.0)
}

/// Starts and fills a cluster, and kills one of its nodes.
fn measure(options: &Options, round: u64) -> Result<RoundResult, Error> {
    // Every chunk has two replicas, and the survivors need space for the lost ones.
    let stored = options.mib * options.nodes / 2;
    let memory = (options.mib * 2 + 1024) << 20;
    let rate = options.rate.map_or(0, |mib| (mib * f64::from(1 << 20)) as u64);
    let (mut nodes, addresses) = start_throttled_nodes(options.nodes, memory, rate);
    let client = Client::connect(&addresses, ClientOptions::default())?;
    let stop = AtomicBool::new(false);
    let transferred = AtomicU64::new(0);
    let ignored = AtomicU64::new(0);
    let files = (stored << 10) / options.file_kib;
    // One writer per node, because the nodes may be throttled.
    let fill = |first: u64| {
        (first..files).step_by(options.nodes as usize).try_for_each(|number| {
            let left = options.file_kib << 10;
            let random = Random::new(round << 32 | number);
            let mut source = Source { left, random, transferred: &ignored };
            client.put(format!("/{number}").as_bytes(), &mut source).map(drop)
        })
    };
    thread::scope(|scope| {
        let threads: Vec<_> =
            (0..options.nodes).map(|first| scope.spawn(move || fill(first))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("thread panicked"))
    })?;
    client.sync()?;
    thread::scope(|scope| {
        let load = options.load.map(|load| {
            let stop = &stop;
            let transferred = &transferred;
            let addresses = &addresses;
            scope.spawn(move || run_load(load, addresses, files, round, stop, transferred))
        });
        let result = kill_and_measure(&client, &mut nodes, &transferred, load.is_some());
        stop.store(true, Ordering::Relaxed);
        load.map_or(Ok(()), |thread| thread.join().expect("the load does not panic"))?;
        result
    })
}

/// Reads all files round-robin, or overwrites four extra files, until stopped.
fn run_load(
    load: Load,
    nodes: &[Address],
    files: u64,
    round: u64,
    stop: &AtomicBool,
    transferred: &AtomicU64,
) -> Result<(), Error> {
    let client = Client::connect(nodes, ClientOptions::default())?;
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        match load {
            Load::Read => {
                _ = client.get(format!("/{}", number % files).as_bytes(), &mut Sink(transferred))?
            }
            Load::Write => {
                let random = Random::new(1 << 63 | round << 32 | number);
                client.put(
                    format!("/load{}", number % 4).as_bytes(),
                    &mut Source { left: FILE_MIB << 20, random, transferred },
                )?;
            }
        }
    }
    Ok(())
}

/// Kills the last node and waits until every chunk has two replicas again.
fn kill_and_measure(
    client: &Client,
    nodes: &mut [Node],
    transferred: &AtomicU64,
    load: bool,
) -> Result<RoundResult, Error> {
    let rate = |window: Duration| {
        if !load {
            return 0.0;
        }
        let from = transferred.load(Ordering::Relaxed);
        let started = Instant::now();
        thread::sleep(window);
        (transferred.load(Ordering::Relaxed) - from) as f64
            / started.elapsed().as_secs_f64()
            / f64::from(1 << 20)
    };
    // Warm up.
    rate(Duration::from_secs(1));
    let before = rate(WINDOW);
    let stored = stored_mib(client)?;
    nodes.last_mut().expect("there are nodes").kill();
    let killed = Instant::now();
    let mut detected: Option<(f64, u64)> = None;
    let (repaired, moved) = loop {
        let report = client.status()?;
        let live =
            report.members.iter().filter(|member| member.member.state == MemberState::Live).count()
                as u64;
        if live < nodes.len() as u64 && detected.is_none() {
            detected = Some((killed.elapsed().as_secs_f64(), transferred.load(Ordering::Relaxed)));
        }
        if let Some((_, from)) = detected
            && report.from_leader
            && report.repair.known
            && report.repair.weak_chunks == 0
        {
            break (killed.elapsed().as_secs_f64(), transferred.load(Ordering::Relaxed) - from);
        }
        thread::sleep(Duration::from_millis(50));
    };
    let detected = detected.map_or(0.0, |(after, _)| after);
    let during = moved as f64 / (repaired - detected) / f64::from(1 << 20);
    let after = rate(WINDOW);
    let gained = stored_mib(client)?.into_iter().map(|(node, mib)| mib - stored[&node]);
    Ok(RoundResult {
        detected,
        repaired,
        busiest: gained.fold(0.0, f64::max),
        before,
        during,
        after,
    })
}

/// MiB stored on each node.
fn stored_mib(client: &Client) -> Result<BTreeMap<NodeId, f64>, Error> {
    // The leader learns these values through heartbeats. Wait for twice the maximum heartbeat
    // interval, so that they are current.
    thread::sleep(Duration::from_secs(1));
    let mib = |one: &MemberReport| (one.member.id, one.stored as f64 / f64::from(1 << 20));
    Ok(client.status()?.members.iter().map(mib).collect())
}
