//! Starts four nodes, stores some data (256 MiB by default), kills one node, and prints the
//! progress of re-replication.
//!
//! `cargo build --release && cargo run --release --example watch_repair -- [MIB]`

#![allow(clippy::disallowed_methods)]

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use dfs::Client;
use dfs::client::{Error, MemberState, Options};
use dfs::types::Address;

const NODES: usize = 4;
const FILE_MIB: usize = 16;

fn main() -> Result<(), Error> {
    let mib: usize = std::env::args().nth(1).and_then(|text| text.parse().ok()).unwrap_or(256);
    let memory = (mib as u64 * 2 + 256) << 20;
    let mut nodes = Vec::new();
    for _ in 0..NODES {
        nodes.push(Node::start(memory, nodes.first()));
    }
    let addresses: Vec<Address> = nodes.iter().map(|node| node.address.clone()).collect();
    let client = Client::connect(&addresses, Options::default())?;
    // Equal chunks would be stored only once.
    let mut counter = (0_u64..).flat_map(u64::to_le_bytes);
    for file in 0..mib.div_ceil(FILE_MIB) {
        let bytes = Vec::from_iter(counter.by_ref().take(FILE_MIB << 20));
        client.put(format!("/{file}").as_bytes(), &mut bytes.as_slice())?;
    }
    println!(
        "{NODES} nodes, {} MiB stored, each chunk on two of them",
        mib.div_ceil(FILE_MIB) * FILE_MIB
    );

    nodes[NODES - 1].kill();
    let started = Instant::now();
    println!(
        "killed {}\n   time  nodes  chunks on two  on one  to copy   left",
        nodes[NODES - 1].address
    );
    loop {
        let report = client.status()?;
        let live =
            report.members.iter().filter(|member| member.member.state == MemberState::Live).count();
        let repair = report.repair;
        let chunks = report.referenced_chunks;
        // Progress is only known once the leader has declared the node dead and scanned all chunks.
        let known = live < NODES && repair.known && report.from_leader;
        let left = repair.seconds_left.map_or("-".to_string(), |seconds| format!("{seconds} s"));
        let [on_two, on_one, to_copy] = match live {
            NODES => [chunks.to_string(), "0".into(), "0 MiB".into()],
            _ if known => [
                (chunks - repair.weak_chunks).to_string(),
                repair.weak_chunks.to_string(),
                format!("{} MiB", repair.weak_bytes >> 20),
            ],
            _ => ["-"; 3].map(String::from),
        };
        let note = if live == NODES { "  (failure not detected yet)" } else { "" };
        println!(
            "{:6.2}s  {live:5}  {on_two:>13}  {on_one:>6}  {to_copy:>8}  {left:>5}{note}",
            started.elapsed().as_secs_f64()
        );
        if known && repair.weak_chunks == 0 {
            println!("all chunks are on two nodes again after {:.2?}", started.elapsed());
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// A `dfs-node` process, killed on drop.
struct Node {
    process: Child,
    address: Address,
}

impl Node {
    /// Starts a node and waits for its `ready` line. Without `join`, it bootstraps a new cluster.
    fn start(memory: u64, join: Option<&Node>) -> Node {
        let example = std::env::current_exe().expect("path of the executable");
        let mut command = Command::new(example.with_file_name("../dfs-node"));
        command.args(["--listen", "127.0.0.1:0", "--log", "error"]).stdout(Stdio::piped());
        command.args(["--memory", &memory.to_string()]);
        if let Some(node) = join {
            command.args(["--join", &node.address.to_string()]);
        }
        let mut process = command.spawn().expect("cannot start dfs-node; build it first");
        let stdout = BufReader::new(process.stdout.take().expect("stdout is piped"));
        let line =
            stdout.lines().next().and_then(Result::ok).expect("dfs-node prints a ready line");
        let address = line.split(' ').find_map(|word| word.strip_prefix("listen=")?.parse().ok());
        Node { process, address: address.expect("the ready line has a listen address") }
    }

    fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}
