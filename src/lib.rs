//! Store and read files of a dfs cluster from Rust. dfs is a `/dev/shm` that spans machines: one
//! shared directory, kept in the RAM of several machines.
//!
//! ```no_run
//! use std::path::Path;
//!
//! use dfs::client::{Client, Options};
//! use dfs::secret::SecretFile;
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let nodes = ["10.0.0.1:7400".parse()?, "10.0.0.2:7400".parse()?];
//!     let secret = Some(SecretFile::open(Path::new("dfs.secret"))?); // None if there is none.
//!     let client = Client::connect(&nodes, Options { secret, ..Options::default() })?;
//!     client.put(b"/greeting", &mut "hello".as_bytes())?; // Returns when it is replicated.
//!     let mut back = Vec::new();
//!     client.get(b"/greeting", &mut back)?;
//!     assert_eq!(back, b"hello");
//!     Ok(())
//! }
//! ```
//!
//! [`Client`] also lists, renames and removes, and tells how the cluster is. Its session ends when
//! it is dropped. `examples/put_get.rs` is a complete program.
//!
//! The command `dfs` is in the same package. Leave out what only it needs:
//!
//! ```toml
//! dfs = { git = "...", default-features = false }
//! ```
//!
//! Nodes, mounts and the command line share the rest of this library. `src/README.md` explains it.
#![deny(unsafe_code)]

// What a program that stores files needs.
pub mod client;
pub mod secret;
pub mod status;
pub mod types;

pub use client::Client;

// What nodes, mounts and the command line share with it.
#[doc(hidden)]
pub mod activity;
#[doc(hidden)]
pub mod address;
#[doc(hidden)]
pub mod args;
#[doc(hidden)]
pub mod capacity;
#[doc(hidden)]
pub mod chunk_tree;
#[doc(hidden)]
pub mod cluster_map;
#[doc(hidden)]
pub mod config_file;
#[doc(hidden)]
pub mod countdown;
#[doc(hidden)]
pub mod entropy;
#[doc(hidden)]
pub mod fsck;
#[doc(hidden)]
pub mod health;
#[doc(hidden)]
pub mod level;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod link;
#[doc(hidden)]
pub mod listing;
#[doc(hidden)]
pub mod locks;
#[doc(hidden)]
#[cfg(feature = "programs")]
pub mod manuals;
#[doc(hidden)]
#[expect(unsafe_code, reason = "system calls")]
pub mod net;
#[doc(hidden)]
pub mod pages;
#[doc(hidden)]
pub mod peers;
#[doc(hidden)]
pub mod placement;
#[doc(hidden)]
pub mod random;
#[doc(hidden)]
pub mod recovery;
#[doc(hidden)]
pub mod replicas;
#[doc(hidden)]
pub mod time;
#[doc(hidden)]
pub mod web;
#[doc(hidden)]
pub mod wire;
#[doc(hidden)]
pub mod xattr;
