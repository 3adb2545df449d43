//! The dfs protocol: the types, messages and rules that nodes and clients must agree on.
//!
//! This crate does no I/O and reads no clock, so all of it runs in the deterministic simulation.
#![forbid(unsafe_code)]

pub mod activity;
pub mod address;
pub mod chunk_tree;
pub mod cluster;
#[doc(hidden)]
pub mod compression;
pub mod countdown;
mod delegation_costs;
pub mod fsck;
pub mod health;
mod id_map;
#[doc(hidden)]
pub mod internal;
pub mod level;
pub mod limits;
pub mod link;
mod machine;
mod metadata;
mod mount_commands;
pub mod peers;
pub mod posix;
pub mod random;
mod sharing_bug;
mod sparse_maps;
pub mod status;
pub mod time;
pub mod types;
pub mod wire;
