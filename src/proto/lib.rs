//! The dfs protocol: the types, messages and rules that nodes and clients must agree on.
//!
//! This crate does no I/O and reads no clock, so all of it runs in the deterministic simulation.
#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

pub mod activity;
pub mod address;
pub mod chunk_tree;
pub mod cluster;
pub mod compression;
pub mod countdown;
pub mod delegation_costs;
pub mod fsck;
pub mod health;
pub mod id_map;
pub mod injected_bug;
pub mod level;
pub mod limits;
pub mod link;
pub mod machine;
mod metadata;
pub mod mount_commands;
pub mod peers;
pub mod posix;
pub mod random;
pub mod sparse_maps;
pub mod status;
pub mod time;
pub mod types;
pub mod wire;
