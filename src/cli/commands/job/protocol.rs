//! Messages between the coordinator (`dfs up`, `dfs run` or `dfs down`) and its helper on each
//! host. Each message is one line of JSON. Both ends run the same binary.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use dfs_proto::types::Address;
use dfs_proto::wire::mount_risks::{MountAtRisk, MountProcess};
use serde::{Deserialize, Serialize};

use super::hosts::Host;
use super::ssh::Ssh;

/// The coordinator sends an empty line as a heartbeat after this much idle time.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The helper considers the coordinator dead after this long without input. sshd would take hours
/// to notice a machine or network failure.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The information needed to stop a job's cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobSpec {
    /// The mount point on every host. With `--no-mount`, it only names the job.
    pub directory: PathBuf,
    pub hosts: Vec<Host>,
    #[serde(flatten)]
    pub ssh: Ssh,
    /// `--no-mount`. Absent from the records of old jobs, which may still be running.
    #[serde(default)]
    pub no_mount: bool,
}

/// A request to the helper. At EOF, the helper undoes all its work unless it has received `Keep`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Check the host's prerequisites, lock the state directory, and store the job's record.
    Claim {
        job: JobSpec,
        /// This machine's index in `job.hosts`, if it is one of the hosts.
        own: Option<usize>,
        secret: String,
        /// Whether to mount here later.
        mounts: bool,
    },
    /// Start this host's nodes.
    Lend {
        /// The node to join, or `None` to bootstrap the cluster.
        join: Option<Address>,
        /// Further arguments of `dfs-node`.
        arguments: Vec<String>,
        network: Option<String>,
        port: u16,
        /// Another host's address, used to choose a local address that routes to it.
        peer: Option<IpAddr>,
    },
    /// Check that clients on this machine can reach these nodes.
    Connect {
        nodes: Vec<Address>,
        /// Also give the root directory to this machine's user, as git and snapshots require.
        owns_root: bool,
    },
    /// Mount the cluster of these nodes.
    Mount {
        nodes: Vec<Address>,
        /// Further arguments of `dfs-mount`.
        arguments: Vec<String>,
        /// Whether they name a log file. Otherwise the log goes to the state directory.
        has_log: bool,
    },
    /// Attach the node and the mount to this PBS job.
    Attach { pbs_job: String },
    /// Commit: all hosts are ready, so leave the node and the mount running after EOF.
    Keep { nodes: Vec<Address> },
    /// Write the mount's mapped pages back, and leave it running.
    WriteBack,
    /// Flush and unmount. The rest of the teardown follows at EOF.
    Unmount { directory: PathBuf },
    /// Ask the cluster which mounts may have changes that it lacks.
    Audit,
    /// Have the cluster stop all nodes and mounts that it can reach.
    Shutdown,
    /// Likewise, but only if it still has clients.
    ShutdownIfUsed,
}

/// A message from the helper.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The first message.
    Hello(Greeting),
    Done,
    /// The nodes have started, and the first listens on this address.
    Lends(Address),
    /// The cluster is mounted. Holds the warnings about the options.
    Mounted(Vec<String>),
    WrittenBack(Vec<MountProcess>),
    Unmounted(MountEnd),
    AtRisk(Vec<MountAtRisk>),
    Failed(String),
    /// Final message: cleanup succeeded.
    Gone,
    /// Final message: cleanup failed for this reason.
    Left(String),
}

/// What has become of a host's mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MountEnd {
    /// These processes have committed every change that they ever acknowledged.
    Flushed {
        pids: Vec<u32>,
    },
    LostChanges,
    /// It was unmounted earlier, or the job never had one here.
    NotMounted,
    Died,
    /// The host has no record of the job from its current boot.
    Missing,
    /// The host has not answered, or has failed to unmount.
    Unknown,
}

/// Identifies the helper's machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Greeting {
    /// Unique per boot and mount namespace. Detects a host that is listed under two names.
    pub machine: String,
    /// The machine's host name.
    pub name: String,
    /// The address that ssh connected to, unless it is a loopback address.
    pub address: Option<IpAddr>,
    /// Whether the machine has a record of the job.
    pub has_record: bool,
    /// Whether it runs a node or a mount of the job.
    pub is_running: bool,
}
