//! Starts three nodes, kills one with SIGKILL, and keeps reading and writing.
//!
//! `cargo build --release && cargo run --release --example three_nodes`

#![allow(clippy::disallowed_methods)]

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use dfs::Client;
use dfs::client::{Error, Options};
use dfs::types::Address;

const MEMORY: u64 = 256 << 20;

fn main() -> Result<(), Error> {
    let mut nodes = Vec::new();
    for _ in 0..3 {
        nodes.push(Node::start(MEMORY, nodes.first()));
    }
    let addresses: Vec<Address> = nodes.iter().map(|node| node.address.clone()).collect();
    println!("started three nodes: {}, {}, {}", addresses[0], addresses[1], addresses[2]);

    let client = Client::connect(&addresses, Options::default())?;
    let bytes = Vec::from_iter((0..8_u32 << 20).flat_map(u32::to_le_bytes));
    client.put(b"/file", &mut bytes.as_slice())?;
    println!("stored {} MiB, each chunk on two nodes", bytes.len() >> 20);

    nodes[0].kill();
    println!("killed {}", nodes[0].address);

    let started = Instant::now();
    let mut back = Vec::new();
    client.get(b"/file", &mut back)?;
    assert!(back == bytes, "data mismatch");
    println!("read all of it back in {:.2?}", started.elapsed());

    let started = Instant::now();
    client.put(b"/after", &mut &bytes[..1 << 20])?;
    println!("and stored another MiB in {:.2?}", started.elapsed());
    Ok(())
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
