//! Which mounts have acknowledged changes that the cluster may lack.
//!
//! A running mount knows exactly what it has lost, but a vanished one cannot be asked. The cluster
//! therefore keeps a conservative record, from which `dfs run` and `dfs down` take their exit code.

use serde::{Deserialize, Serialize};

/// What a mount's write delegations and store claims do not show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Risk {
    #[default]
    None,
    /// Its kernel has pages that programs may have stored into.
    MappedStores,
    /// It has lost changes, perhaps in an earlier session or process.
    LostChanges,
}

/// A mount's own assessment, which it sends with its description.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RiskReport {
    /// Orders the reports of one session, which may overtake each other.
    pub revision: u64,
    pub risk: Risk,
}

/// Identifies a mount across its sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountProcess {
    pub host_name: String,
    pub pid: u32,
}

/// Where a mount runs. The log has this, so that a later leader can name a mount that has vanished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountOrigin {
    pub process: MountProcess,
    /// The address of its machine.
    pub address: String,
}

/// An item of the reply to `Query::MountsAtRisk`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountAtRisk {
    /// The upper half of the session ID, as in `dfs sessions`.
    pub client: u32,
    /// `None` if its description is not in the log.
    pub process: Option<MountProcess>,
    pub state: MountState,
}

/// Why the cluster may lack a mount's changes. The first variant that applies is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountState {
    /// It may buffer changes, and does not respond. Snapshots are partial meanwhile.
    Silent { grace_left_ms: u64 },
    /// It has reported a loss, or was evicted or suspended while it could have unsynced changes.
    Lost,
    /// See [`Risk::MappedStores`].
    Mapping,
    /// It may buffer changes, which a sync would commit.
    Buffering,
}
