//! `dfs up`, `dfs run` and `dfs down`: a temporary cluster for one job, started over ssh without
//! root.
//!
//! The command that the user runs is the *coordinator*. It starts a `helper` (`dfs job-helper`) on
//! each host and sends it `protocol` messages over a `session`. While the cluster is up, each host
//! stores the job's files in a `state_dir`.

mod allocation;
mod binaries;
mod connections;
pub(crate) mod down;
mod environment;
pub(crate) mod helper;
pub(crate) mod host_list;
mod hosts;
mod mapped_stores;
mod network;
mod oom;
pub(crate) mod parallel;
mod protocol;
pub(crate) mod run;
mod save;
mod scheduler;
mod session;
mod ssh;
mod state_dir;
mod stop;
pub(crate) mod up;
mod verdict;
