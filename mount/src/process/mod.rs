//! The `dfs-mount` process: argument parsing, daemonizing, mounting and unmounting, and signal
//! handling. Start with [`run`], which ties the other modules together.

#[expect(unsafe_code, reason = "system calls")]
pub mod abort_on_exit;
pub mod args;
mod attach;
mod connection;
#[expect(unsafe_code, reason = "system calls")]
pub mod daemonize;
#[expect(unsafe_code, reason = "system calls")]
pub mod dead_mount;
mod dependencies;
mod dirty_limit;
mod earlier_sessions;
pub mod embedded;
pub mod flush_record;
#[expect(unsafe_code, reason = "system calls")]
mod guard;
mod handover;
pub mod http;
pub mod mount_helper;
#[expect(unsafe_code, reason = "system calls")]
pub mod mounting;
mod next_cluster;
pub mod remount;
pub mod run;
pub mod signals;
mod systemd;
mod unused;
