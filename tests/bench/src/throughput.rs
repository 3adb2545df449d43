//! Measures the aggregate throughput of 1 to 16 nodes that are each throttled to 20 MiB/s.
//!
//! With two or more nodes every byte is stored twice, so N nodes can accept at most N x 20 / 2
//! MiB/s.

use std::thread;
use std::time::Instant;

use dfs_client::{Client, Error, Options};
use dfs_proto::random::Random;
use dfs_proto::types::Address;

use crate::harness::start_throttled_nodes;

/// Limit of each node's data traffic in bytes per second.
const RATE: u64 = 20 << 20;
const MEMORY: u64 = 512 << 20;
/// Number of concurrent clients.
const CLIENTS: u64 = 16;
/// Duration of the write phase at the full rate. In shorter runs, random placement loads the nodes
/// too unevenly.
const SECONDS: u64 = 10;

pub fn run() -> Result<(), Error> {
    println!("nodes  write MiB/s  (limit)  read MiB/s  (limit)");
    for count in [1, 2, 4, 8, 16] {
        let replicas = count.min(2);
        let file_bytes = RATE * count / replicas * SECONDS / CLIENTS;
        let (write, read) = measure(count, file_bytes as usize)?;
        let limit = |bytes: u64| format!("({})", bytes >> 20);
        println!(
            "{count:5}  {write:11.1}  {:>7}  {read:10.1}  {:>7}",
            limit(RATE * count / replicas),
            limit(RATE * count)
        );
    }
    Ok(())
}

/// Returns the aggregate write and read throughput in MiB/s. Each client uses its own file.
fn measure(count: u64, file_bytes: usize) -> Result<(f64, f64), Error> {
    let (_nodes, addresses) = start_throttled_nodes(count, MEMORY, RATE);
    let files: Vec<Vec<u8>> =
        (0..CLIENTS).map(|seed| Random::new(seed).bytes(file_bytes)).collect();
    let write = run_clients(&addresses, &files, |client, path, bytes| {
        client.put(path.as_bytes(), &mut &bytes[..]).map(drop)
    })?;
    // New clients, so that nothing comes from a cache.
    let read = run_clients(&addresses, &files, |client, path, bytes| {
        let mut received = Vec::with_capacity(bytes.len());
        client.get(path.as_bytes(), &mut received)?;
        assert!(received == bytes, "{path} has wrong data");
        Ok(())
    })?;
    Ok((write, read))
}

/// Runs `work` in one client per file, all at the same time. Returns their total MiB/s.
fn run_clients(
    addresses: &[Address],
    files: &[Vec<u8>],
    work: impl Fn(&Client, &str, &[u8]) -> Result<(), Error> + Sync,
) -> Result<f64, Error> {
    let clients = files
        .iter()
        .map(|_| Client::connect(addresses, Options::default()))
        .collect::<Result<Vec<_>, _>>()?;
    let work = &work;
    let started = Instant::now();
    thread::scope(|scope| {
        let pairs = clients.iter().zip(files).enumerate();
        let running: Vec<_> = pairs
            .map(|(number, (client, bytes))| {
                scope.spawn(move || work(client, &format!("/file{number}"), bytes))
            })
            .collect();
        running.into_iter().try_for_each(|one| one.join().expect("a client thread"))
    })?;
    let bytes: usize = files.iter().map(Vec::len).sum();
    Ok(bytes as f64 / (1 << 20) as f64 / started.elapsed().as_secs_f64())
}
