//! `dfs-mount`: mounts a dfs cluster through FUSE.
//!
//! The crate has three layers, each of which depends only on those listed before it:
//!
//! - [`fs`]: the file system logic, as a sans-I/O state machine.
//! - `fuse`: connects that state machine to the kernel.
//! - [`process`]: the command line, mounting, signals and shutdown.

#![deny(unsafe_code)]
#![warn(unreachable_pub)]

pub mod fs;
mod fuse;
pub mod process;
