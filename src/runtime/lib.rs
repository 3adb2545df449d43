//! The operating system layer shared by all dfs programs: sockets, encryption, clocks, HTTP,
//! cluster discovery and command-line options.
#![deny(unsafe_code)]
#![warn(unreachable_pub)]

pub mod cgroup;
pub mod clock;
pub mod config_file;
pub mod discovery;
pub mod entropy;
pub mod escapes;
pub mod http;
pub mod job_secret;
#[cfg(feature = "programs")]
pub mod man_pages;
pub mod monitor_key;
pub mod mountinfo;
pub mod net;
pub mod oom;
pub mod options;
pub mod own_description;
pub mod own_hosts;
pub mod secret;
pub mod text;
pub mod timeout;
pub mod unmounting;
pub mod version;
