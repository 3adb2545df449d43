//! Client library for dfs, a shared in-memory file system: a `/dev/shm` that spans machines.
//!
//! ```no_run
//! use std::io::{Read, Seek, SeekFrom};
//!
//! use dfs::client::{Client, Options};
//!
//! fn main() -> std::io::Result<()> {
//!     let client = Client::discover(Options::default())?; // Finds the cluster as `dfs` does.
//!     client.put(b"/greeting", &mut "hello, world".as_bytes())?; // Returns once replicated.
//!
//!     let mut file = client.open(b"/greeting")?;
//!     let mut text = String::new();
//!     file.seek(SeekFrom::End(-5))?;
//!     file.read_to_string(&mut text)?;
//!     assert_eq!(text, "world");
//!     Ok(())
//! }
//! ```
//!
//! To name the nodes and the secret yourself:
//!
//! ```no_run
//! # use dfs::client::{Client, Options};
//! let nodes = ["10.0.0.1:7400".parse()?, "10.0.0.2:7400".parse()?];
//! let secret = Some(dfs::secret::SecretFile::open("dfs.secret".as_ref())?);
//! let client = Client::connect(&nodes, Options { secret, ..Options::default() })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`Client`] can also list, rename and remove files, and report the cluster's status. Dropping it
//! closes its session. `examples/put_get.rs` is a complete program.
//!
//! This package also builds the `dfs` command. To leave out the command's dependencies:
//!
//! ```toml
//! dfs = { git = "...", default-features = false }
//! ```
#![forbid(unsafe_code)]

mod compat;

#[doc(hidden)]
pub use compat::*;
#[doc(inline)]
pub use {
    dfs_client::{self as client, Client},
    dfs_proto::{status, types},
    dfs_runtime::secret,
};
