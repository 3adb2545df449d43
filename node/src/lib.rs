//! The dfs storage node: single-threaded, with non-blocking sockets and all data in RAM.
//!
//! [`node`] is the sans-I/O state machine, and [`event_loop`] is its driver. The state machine
//! combines [`raft`] (consensus), [`namespace`] (replicated metadata), [`chunk`] (file data) and
//! `repair` (re-replication).
#![deny(unsafe_code)]
#![warn(unreachable_pub)]

pub mod args;
pub mod chunk;
pub mod config_file;
mod dense_map;
#[expect(unsafe_code, reason = "system calls")]
pub mod event_loop;
#[expect(unsafe_code, reason = "controls the allocator")]
mod memory;
pub mod namespace;
pub mod node;
#[expect(unsafe_code, reason = "system calls")]
mod prefault;
pub mod raft;
mod repair;
mod save_tasks;
mod web_pages;

use dfs_workspace_hack as _;

#[cfg(test)]
mod random_tests;
