//! Stores, retrieves and patches a file through `dfs::Client`.
//!
//! Start a node (`cargo run --release --bin dfs-node`), then: `cargo run --example put_get`

use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;

use dfs::Client;
use dfs::client::{OpenOptions, Options};

fn main() -> io::Result<()> {
    let client = Client::discover(Options::default())?; // Finds the cluster as `dfs` does.
    let text = "a stream of bytes, kept in the memory of other machines\n".repeat(100_000);

    // Returns once the data is replicated.
    let stored = client.put(b"/stream", &mut text.as_bytes())?;
    println!("stored {} bytes", stored.size);

    let mut back = Vec::new();
    client.get(b"/stream", &mut back)?; // Verifies each chunk against its hash.
    assert!(back == text.as_bytes());
    println!("fetched {} bytes, the same", back.len());

    let file = OpenOptions::new().read(true).write(true).open(&client, b"/stream")?;
    file.write_all_at(b"A", 0)?;
    let mut line = String::new();
    BufReader::new(file).read_line(&mut line)?;
    print!("patched the first line: {line}");
    Ok(client.remove(b"/stream")?)
}
