//! Measures what more nodes cost: the processor time of the leader for each operation, in clusters
//! of the given sizes. All nodes and mounts run on this machine, so only processor time counts,
//! and what an idle leader takes is subtracted.
//!
//!     cargo build --release --workspace
//!     cargo run --release --example many_nodes -- 3 10 32 100
//!     cargo run --release --example many_nodes -- --mounts 32 --memory 1GiB 3 100
#![allow(clippy::disallowed_methods)]

#[path = "common/programs.rs"]
mod programs;

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;

use dfs::Client;
use dfs::client::Options as ClientOptions;
use dfs::level::Level;
use dfs::types::Address;
use dfs::wire::message::StatusReport;

use programs::{Mount, Node, Result, Scratch, resident_mib};

/// Nodes that start at the same time.
const STARTS_AT_ONCE: usize = 8;
/// The cluster is at rest when its map has not changed for this long.
const REST: Duration = Duration::from_secs(3);
/// How long the idle leader is watched.
const IDLE: Duration = Duration::from_secs(4);
/// What mounts send within this time after the last operation counts, too.
const AFTERMATH: Duration = Duration::from_millis(1500);

/// What to measure.
#[derive(Parser)]
struct Options {
    /// How many nodes each cluster has.
    #[arg(default_values_t = [3, 10, 32])]
    nodes: Vec<usize>,
    /// How many operations are made of each kind.
    #[arg(long, default_value_t = 1000)]
    count: usize,
    /// So many mounts work at once, each with as many operations. The leader then finds several
    /// requests each time that it wakes, as when it carries many machines.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    mounts: u16,
    /// What each node lends.
    #[arg(long, default_value = "64MiB")]
    memory: String,
}

fn main() -> Result<()> {
    let options = Options::parse();
    println!(
        "| nodes | append + `fsync` | create in a directory that two mounts use | file of 1 kB in \
        an owned directory | the same, removed at once | most `fsync`s a second | idle leader | \
        resident: leader, median, least |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- | --- |");
    options.nodes.iter().try_for_each(|&count| measure(count, &options))
}

/// Starts a cluster, and prints a line about it.
fn measure(count: usize, options: &Options) -> Result<()> {
    let nodes = start_all(count, &options.memory)?;
    let addresses: Vec<Address> = nodes
        .iter()
        .take(3)
        .map(|node| node.address.parse())
        .collect::<std::result::Result<_, _>>()?;
    let client = Client::connect(&addresses, ClientOptions::default())?;
    let leader = wait_for_rest(&client, &nodes)?;
    let scratch = Scratch::new("many-nodes")?;
    let names = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let start = |number: u16| Mount::start(&names, &[], &scratch.path().join(number.to_string()));
    let mounts = (0..options.mounts.max(2)).map(start).collect::<Result<Vec<Mount>>>()?;
    fs::create_dir(mounts[0].directory.join("shared"))?;
    thread::sleep(REST);

    let (began, before) = (Instant::now(), processor_time(leader)?);
    thread::sleep(IDLE);
    let idle = (processor_time(leader)? - before).as_secs_f64() / began.elapsed().as_secs_f64();
    // Microseconds of the leader for each operation.
    let cost = |work: fn(Worker) -> Result<()>| -> Result<f64> {
        let (began, before) = (Instant::now(), processor_time(leader)?);
        let worker = |number: usize| {
            let [own, other] = [number, number + 1].map(|of| &*mounts[of % mounts.len()].directory);
            Worker { number, own, other, count: options.count }
        };
        thread::scope(|scope| {
            let workers = (0..options.mounts.into()).map(worker);
            let threads: Vec<_> = workers.map(|one| scope.spawn(move || work(one))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
        })?;
        thread::sleep(AFTERMATH);
        let used = (processor_time(leader)? - before).as_secs_f64();
        let idle = idle * began.elapsed().as_secs_f64();
        Ok((used - idle) * 1e6 / (options.count * usize::from(options.mounts)) as f64)
    };
    let (synced, shared) = (cost(append)?, cost(create_shared)?);
    let (owned, short) = (cost(write_small)?, cost(write_and_remove)?);
    if wait_for_rest(&client, &nodes)? != leader {
        return Err("another node leads now, so the machine is too busy; try fewer mounts".into());
    }
    let mut resident: Vec<f64> = nodes.iter().map(|node| resident_mib(node.pid())).collect();
    resident.sort_by(f64::total_cmp);
    println!(
        "| {count} | {synced:.0} us | {shared:.0} us | {owned:.1} us | {short:.1} us | {:.0} | \
        {:.2} % | {:.0}, {:.0}, {:.0} MiB |",
        1e6 / synced,
        idle * 100.0,
        resident_mib(leader),
        resident[count / 2],
        resident[0],
    );
    mounts.into_iter().try_for_each(Mount::unmount)
}

/// Starts the first node, then the others, some at a time.
fn start_all(count: usize, memory: &str) -> Result<Vec<Node>> {
    let mut nodes = vec![Node::start(memory, None)?];
    let first = nodes[0].address.clone();
    while nodes.len() < count {
        let more = (count - nodes.len()).min(STARTS_AT_ONCE);
        let started: Vec<Result<Node>> = thread::scope(|scope| {
            let starts: Vec<_> =
                (0..more).map(|_| scope.spawn(|| Node::start(memory, Some(&first)))).collect();
            starts.into_iter().map(|start| start.join().expect("it does not panic")).collect()
        });
        for node in started {
            nodes.push(node?);
        }
    }
    Ok(nodes)
}

/// Waits until the cluster uses all that this release brings. Returns the process of the leader.
fn wait_for_rest(client: &Client, nodes: &[Node]) -> Result<u32> {
    let (mut epoch, mut since) = (0, Instant::now());
    loop {
        let report: Box<StatusReport> = client.status()?;
        let is_raised = report.from_leader && report.trees.0.level == Level::OWN;
        if report.epoch.0 != epoch || !is_raised {
            (epoch, since) = (report.epoch.0, Instant::now());
        } else if since.elapsed() >= REST {
            let leading = report.members.iter().find(|member| member.leader);
            let address = leading.ok_or("no leader")?.member.address.to_string();
            let node = nodes.iter().find(|node| node.address == address);
            return Ok(node.ok_or("an unknown leader")?.pid());
        }
        thread::sleep(Duration::from_millis(100));
    }
}

/// The processor time that all threads of a process have used.
fn processor_time(pid: u32) -> Result<Duration> {
    let mut nanos = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let times = fs::read_to_string(thread?.path().join("schedstat"))?;
        nanos += times.split(' ').next().unwrap_or_default().parse::<u64>()?;
    }
    Ok(Duration::from_nanos(nanos))
}

/// A program that makes `count` operations on its own mount.
#[derive(Clone, Copy)]
struct Worker<'a> {
    number: usize,
    own: &'a Path,
    other: &'a Path,
    count: usize,
}

impl Worker<'_> {
    fn make_directory(&self, name: &str) -> Result<PathBuf> {
        let directory = self.own.join(format!("{name}{}", self.number));
        fs::create_dir(&directory)?;
        Ok(directory)
    }
}

fn append(worker: Worker) -> Result<()> {
    let path = worker.make_directory("synced")?.join("log");
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    for _ in 0..worker.count {
        file.write_all(&[b'x'; 100])?;
        file.sync_all()?;
    }
    Ok(())
}

/// Two mounts make files in one directory, in turn, so that none can own it.
fn create_shared(worker: Worker) -> Result<()> {
    for number in 0..worker.count {
        let root = if number % 2 == 0 { worker.own } else { worker.other };
        File::create(root.join(format!("shared/{}-{number}", worker.number)))?;
    }
    Ok(())
}

fn write_small(worker: Worker) -> Result<()> {
    let directory = worker.make_directory("owned")?;
    for number in 0..worker.count {
        fs::write(directory.join(number.to_string()), [b'x'; 1000])?;
    }
    Ok(File::open(worker.own)?.sync_all()?)
}

fn write_and_remove(worker: Worker) -> Result<()> {
    let directory = worker.make_directory("temporary")?;
    for number in 0..worker.count {
        let path = directory.join(number.to_string());
        fs::write(&path, [b'x'; 1000])?;
        fs::remove_file(path)?;
    }
    Ok(())
}
