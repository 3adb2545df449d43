//! The `dfs-mount` process: argument parsing, daemonizing, mounting and unmounting, and signal
//! handling. Start with [`run`], which ties the other modules together.

#[expect(unsafe_code, reason = "system calls")]
pub(crate) mod abort_on_exit;
pub mod args;
mod attach;
mod connection;
#[expect(unsafe_code, reason = "system calls")]
pub(crate) mod daemonize;
#[expect(unsafe_code, reason = "system calls")]
pub(crate) mod dead_mount;
mod dependencies;
mod dirty_limit;
mod earlier_sessions;
pub(crate) mod embedded;
pub mod flush_record;
#[expect(unsafe_code, reason = "system calls")]
mod guard;
mod handover;
pub(crate) mod http;
pub(crate) mod mount_helper;
#[expect(unsafe_code, reason = "system calls")]
pub(crate) mod mounting;
mod next_cluster;
pub(crate) mod remount;
pub mod run;
pub(crate) mod signals;
mod systemd;
mod unused;
