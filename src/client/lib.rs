//! The dfs client. A [`Client`] is a session with a cluster. It transfers whole files, changes
//! directories, and opens a [`File`] for random access. Errors convert to [`std::io::Error`].
//! [`FileSystem`] wraps a client in the interface of [`std::fs`].
#![deny(unsafe_code)]

pub mod blocking;
mod calls;
mod chunks;
mod cluster;
mod config;
mod core;
mod delegation_policy;
#[doc(hidden)]
pub mod driver;
mod environment;
mod ids;
mod interface;
mod io;
mod jobs;
mod locks;
mod lru;
mod metadata;
mod mount_core;
mod patience;
mod requests;
mod shortage;
mod succession;
mod timeouts;
mod wait_state;
mod writeback;

#[doc(inline)]
pub use self::blocking::error::Error;
#[doc(inline)]
pub use self::blocking::file::{File, OpenOptions};
#[doc(inline)]
pub use self::blocking::file_system::FileSystem;
#[doc(inline)]
pub use self::blocking::writer::Writer;
#[doc(inline)]
pub use self::blocking::{Client, Options, ReadDir, Walk, WalkEntry};
#[doc(hidden)]
pub use self::config::{Config, InjectedBug, Timing};
#[doc(hidden)]
pub use self::core::Core;
pub use self::interface::Located;
#[doc(hidden)]
pub use self::interface::{Call, Counters, Event, Invalidation, LossScope, Output, Reply};
#[doc(hidden)]
pub use self::jobs::{Job, JobResult};
pub use dfs_proto::cluster::map::MemberState;
pub use dfs_proto::posix::xattr::XattrFlags;
pub use dfs_proto::wire::message::StatusReport;
pub use dfs_proto::wire::namespace::{DirectoryEntry, Space, Totals};
pub use dfs_proto::wire::quota::{Quota, QuotaLimits};

/// For this project's other crates and tests. Not offered to users: it may change in any release.
#[doc(hidden)]
pub mod internal {
    use dfs_proto::status::Status;
    use dfs_proto::time::Time;
    use dfs_proto::types::Address;

    pub use crate::blocking::bindings::{
        Settings, connect, errno, is_responsive, may_replace, needs_probe, probe, remove_all,
        stage, touch,
    };
    pub use crate::blocking::interruption::interruptible;
    pub use crate::blocking::links::{LastLink, real_path};
    pub use crate::blocking::queries::{attributes, lookup, snapshot_directory, xattr};
    pub use crate::blocking::removal::{Removal, RemovalError, Snapshots, Target};
    pub use crate::blocking::staged::Staged;
    pub use crate::blocking::writer::{abandon, into_file, writer};
    use crate::blocking::{Opening, Pending};
    pub use crate::calls::whole_chunks::DataCall;
    pub use crate::calls::write::stream_queue::{StreamPiece, WriteStream};
    pub use crate::core::{evictions, set_environment};
    pub use crate::environment::{Environment, Placement, SessionKind};
    pub use crate::metadata::revocations::SurvivingData;
    pub use crate::mount_core::{MountCore, Submission};
    pub use crate::succession::end_session;
    pub use crate::timeouts::Timeouts;
    use crate::{Client, Error, Options};

    /// Like `Client::connect`, but may take a session that is reserved for mounts and commands.
    pub fn connect_reserved(nodes: &[Address], options: Options) -> Result<Client, Error> {
        Client::connect_as(nodes, options, Opening::Command)
    }

    /// Combines [`connect_reserved`] and `Client::connect_in_background`.
    pub fn connect_reserved_in_background(
        nodes: &[Address],
        options: Options,
    ) -> Result<Client, Error> {
        Client::start(nodes, options, Opening::Command)
    }

    /// Like [`connect_reserved`], but does not wait until a new cluster has restored its files.
    pub fn connect_early(nodes: &[Address], options: Options) -> Result<Client, Error> {
        Client::connect_as(nodes, options, Opening::Early)
    }

    /// Combines [`connect_early`] and `Client::connect_in_background`.
    pub fn connect_early_in_background(
        nodes: &[Address],
        options: Options,
    ) -> Result<Client, Error> {
        Client::start(nodes, options, Opening::Early)
    }

    /// Like [`connect_early`], for a client without a driver. Call this before its first input.
    pub fn open_early(core: &mut crate::Core) {
        core.cluster.requests.may_open_early = true;
    }

    /// Like `Client::submit`.
    pub fn submit_data(client: &Client, call: DataCall) -> Result<Pending, Status> {
        client.submit_data(call)
    }

    /// Like `Core::submit`.
    pub fn submit_data_to(core: &mut crate::Core, now: Time, token: u64, call: DataCall) {
        core.submit_data(now, token, call);
    }

    /// Sets [`Environment::inspects`] for the calls that follow.
    pub fn set_inspecting(client: &Client, is_on: bool) {
        client.set_inspecting(is_on);
    }

    /// Makes this process's clients act for root, whichever user it runs as.
    pub fn act_as_root() {
        crate::blocking::ACTS_AS_ROOT.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
