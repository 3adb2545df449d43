//! `dfs-mount`: mounts a cluster as a directory through FUSE.
//!
//! The file system itself ([`fs::Fs`]) is a state machine without input or output. The code around
//! it handles FUSE, threads, processes and mounts.
#![deny(unsafe_code)]

pub mod args;
pub mod caller;
pub mod convert;
#[expect(unsafe_code, reason = "system calls")]
pub mod daemonize;
#[expect(unsafe_code, reason = "system calls")]
pub mod dead_mount;
pub mod embedded;
#[expect(unsafe_code, reason = "system calls")]
pub mod flush_record;
pub mod fs;
pub mod fuse;
#[expect(unsafe_code, reason = "system calls")]
pub mod guard;
mod guarded;
pub mod kernel_cache;
#[expect(unsafe_code, reason = "reads what a library keeps to itself")]
pub mod lock_request;
pub mod mapped_pages;
pub mod mapped_space;
pub mod metrics;
pub mod mount_helper;
#[expect(unsafe_code, reason = "system calls")]
pub mod mounting;
pub mod notifier;
#[expect(unsafe_code, reason = "system calls")]
pub mod remount;
pub mod replies;
pub mod requests;
pub mod run;
pub mod server;
pub mod signal_watch;
#[expect(unsafe_code, reason = "system calls")]
pub mod signals;
pub mod translate;
pub mod web_pages;
