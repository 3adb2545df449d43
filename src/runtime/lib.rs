//! The operating system layer shared by all dfs programs: sockets, encryption, clocks, HTTP,
//! cluster discovery and command-line options.
#![deny(unsafe_code)]

mod cgroup;
pub mod clock;
pub mod config_file;
pub mod discovery;
pub mod entropy;
mod escapes;
pub mod http;
mod job_secret;
#[cfg(feature = "programs")]
pub mod man_pages;
mod monitor_key;
pub mod mountinfo;
pub mod net;
mod oom;
pub mod options;
mod own_description;
mod own_hosts;
pub mod secret;
pub mod text;
pub mod timeout;
mod unmounting;
mod version;

/// Shared between the dfs programs. Not offered to users: it may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::cgroup::has_cpu_quota;
    pub use crate::discovery::fuse_server::{resolve_parent, serves};
    pub use crate::discovery::host_name::{loopback_warning, resolve_name};
    pub use crate::discovery::large_packets::drops_large_packets;
    pub use crate::discovery::mount_identity::{
        CLUSTER_ATTRIBUTE, cluster_of, listed_nodes, own_process_of,
    };
    pub use crate::discovery::mounted::{
        admits, choose_from_here, choose_mounted, passed_over, secret_in, working_mount,
    };
    pub use crate::discovery::published::published_by;
    pub use crate::discovery::running::may_be_running;
    pub use crate::discovery::strangers::check_discovered;
    pub use crate::escapes::unescape;
    pub use crate::http::server::keep_pages_private;
    pub use crate::http::status::state_text;
    pub use crate::job_secret::{inherited_job, is_among, job_variables, secret_for};
    pub use crate::monitor_key::{monitor_key, write_monitor_key};
    pub use crate::net::connect::{is_refusal, keep_private};
    pub use crate::net::fork::{Process, close_sockets_in_children};
    pub use crate::net::inherited::known_hosts;
    pub use crate::net::liveness::{Liveness, TcpState, Verdict};
    pub use crate::net::resolver::inherit_hosts;
    pub use crate::net::unreachable::{
        log_unreachable_nodes, unreachable_nodes, user_refusal, version_refusal,
    };
    pub use crate::oom::{adjust_oom_score, avoid_oom_killer};
    #[cfg(feature = "programs")]
    pub use crate::options::{
        log_file::LogLocation,
        log_level::log_warning,
        logging::init_syslog,
        memory::machine_memory,
        unused::{UnusedOptions, means_off},
    };
    pub use crate::own_description::own_description;
    pub use crate::own_hosts::{own_hosts, own_machine};
    pub use crate::unmounting::as_umount;
    pub use crate::version::{expose_version, set_commit, version_text};
}
