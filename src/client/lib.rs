//! The dfs client. A [`Client`] is a session with a cluster. It transfers whole files, changes
//! directories, and opens a [`File`] for random access. Errors convert to [`std::io::Error`].
//! [`FileSystem`] wraps a client in the interface of [`std::fs`].
#![deny(unsafe_code)]
#![warn(unreachable_pub)]

pub mod blocking;
mod calls;
mod chunks;
mod cluster;
mod config;
mod core;
mod delegation_policy;
pub mod driver;
pub mod environment;
mod ids;
mod interface;
mod io;
mod jobs;
mod locks;
mod lru;
mod metadata;
pub mod mount_core;
mod patience;
mod requests;
mod shortage;
pub mod succession;
pub mod timeouts;
mod wait_state;
mod write_stream;
mod writeback;

pub use self::blocking::error::Error;
pub use self::blocking::file::{File, OpenOptions};
pub use self::blocking::file_system::FileSystem;
pub use self::blocking::writer::Writer;
pub use self::blocking::{Client, Options, ReadDir, Walk, WalkEntry};
pub use self::config::{Config, Timing};
pub use self::core::Core;
pub use self::interface::Located;
pub use self::interface::{Call, Counters, Event, Invalidation, Output, Reply};
pub use self::jobs::{Job, JobResult};
pub use self::metadata::revocations::SurvivingData;
pub use self::write_stream::WriteStream;

#[cfg(test)]
mod tests;
