//! A node of dfs: one thread, non-blocking sockets, everything in RAM.
#![deny(unsafe_code)]

pub mod args;
pub mod chunk;
pub mod config_file;
#[expect(unsafe_code, reason = "system calls")]
pub mod event_loop;
#[expect(unsafe_code, reason = "system calls")]
mod memory_ahead;
pub mod namespace;
pub mod node;
pub mod raft;
pub mod repair;
mod web_pages;

#[cfg(test)]
mod random_tests;
