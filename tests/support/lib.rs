//! Code shared by the tests and benchmarks.
//!
//! The crate root exports a harness for real processes: [`Cluster`], [`Mount`] and [`run`].
//! Processes, mounts and directories are cleaned up on drop, even if a test fails. The public
//! modules provide input generators, reference models and fault injection.
#![allow(clippy::disallowed_methods)]

pub mod allocator;
pub mod arbitrary;
pub mod fsx;
pub mod http;
pub mod linearizability;
pub mod mapping;
pub mod posix;
pub mod proxy;
pub mod raw_client;

mod binaries;
mod cluster;
mod files;
mod mount;
mod prerequisites;
mod process;
mod wait;

pub use binaries::*;
pub use cluster::*;
pub use files::*;
pub use mount::*;
pub use prerequisites::*;
pub use process::*;
pub use wait::*;

/// Parses a numeric environment variable. Returns `None` if it is not set.
pub fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| {
        value.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {value:?}"))
    })
}
