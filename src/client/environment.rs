//! What a client knows about the place where it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use dfs_proto::cluster::map::Member;
use dfs_proto::machine::MachineKey;
use dfs_proto::types::NodeId;
use dfs_proto::wire::mount_risks::RiskReport;
use dfs_proto::wire::sessions::ClientDescription;

use crate::timeouts::Timeouts;

/// Settings that may change during a session, unlike `Config`. The default is right for any client.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    /// The IP addresses and names of this machine, for [`Member::host`] and [`MachineKey`].
    pub hosts: Vec<String>,
    /// By default, only chunks with several replicas keep one on this machine.
    pub placement: Option<Placement>,
    /// Whether the client leaves the compaction of files that it reads to others.
    pub is_read_only: bool,
    /// Whether the client compresses the chunks that it uploads.
    pub compresses: bool,
    pub durability: Durability,
    /// Whether a cluster that replaces this one restores its files. The client then gives up its
    /// cluster once that has lost its quorum to another, even if some members never respond again.
    pub cluster_has_saves: bool,
    /// What `dfs sessions` shows about this client.
    pub description: Option<ClientDescription>,
    /// Is sent with the description.
    pub risk_report: RiskReport,
    /// Whether queries leave out what unresponsive sessions have buffered, instead of revoking
    /// their delegations. Only for clients without a cache.
    pub inspects: bool,
    /// Whether a lookup leaves out what a silent session has buffered for the inode that it finds.
    /// The kernel locks the directory during a lookup, so waiting there would block its other
    /// users. It asks for the attributes again before it uses them.
    pub rechecks_lookups: bool,
    /// Whether reads and copies count for the access time. Mounts use `note_read` instead.
    pub counts_reads: bool,
    /// For how long this client may be silent before it loses locks and buffered writes to others.
    pub revoke_after: Option<Duration>,
    /// Replaces those that follow from `Config::op_timeout`.
    pub timeouts: Option<Timeouts>,
    pub kind: SessionKind,
}

/// Which calls wait until their change is replicated, if the client buffers changes at all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Only fsync, for its own file, and the rename of a directory.
    Buffered,
    /// The calls with which programs publish a result: fsync, the close of a written file, rename
    /// and link. They also wait for all earlier changes of names and attributes.
    #[default]
    Safe,
    /// All changes of names and attributes too. Only the data of open files is buffered.
    Durable,
}

/// Decides when the leader admits a session, and when it evicts it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionKind {
    /// A mount or a command. Some sessions are reserved for these.
    #[default]
    System,
    Library,
    /// Like `Library`, for a client that replaces a lost session.
    Reconnecting,
}

/// Where a client stores the chunks that it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Placement {
    /// One replica stays on this machine, while its node is not much fuller than the others.
    Local,
    /// The chunk's hash decides on all replicas.
    Spread,
}

/// How far a node is from this client, nearest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    Host,
    /// In the zone of a node on this machine.
    Zone,
    #[default]
    Other,
}

impl Environment {
    /// The members that are nearer than [`Distance::Other`].
    pub(crate) fn near_members(&self, members: &[Member]) -> BTreeMap<NodeId, Distance> {
        let keys = Vec::from_iter(self.hosts.iter().map(|name| MachineKey::of(name)));
        let is_here = |member: &Member| {
            keys.iter().any(|key| key.runs(member.id)) || self.is_own_host(&member.host())
        };
        let zones = members.iter().filter(|member| !member.zone.is_empty() && is_here(member));
        let zones: BTreeSet<&str> = zones.map(|member| member.zone.as_str()).collect();
        let near = |member: &Member| match is_here(member) {
            true => Some((member.id, Distance::Host)),
            false => zones.contains(member.zone.as_str()).then_some((member.id, Distance::Zone)),
        };
        members.iter().filter_map(near).collect()
    }

    /// A name matches with or without its domain.
    fn is_own_host(&self, host: &str) -> bool {
        let is_short_form = |short: &str, long: &str| {
            long.parse::<IpAddr>().is_err() && long.split('.').next() == Some(short)
        };
        self.hosts
            .iter()
            .any(|own| own == host || is_short_form(own, host) || is_short_form(host, own))
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::cluster::map::MemberState;

    use super::*;

    #[test]
    fn members_are_near_by_address_name_or_zone() {
        let nodes = [
            ("10.0.0.1:1", "a"),
            ("Gpu1.example.org.:1", ""),
            ("10.0.0.2:1", "a"),
            ("10.0.0.11:1", "b"),
            ("gpu10:1", ""),
        ];
        let member = |(id, (address, zone)): (u64, (&str, &str))| Member {
            id: NodeId(id),
            address: address.parse().unwrap(),
            memory: 1,
            zone: zone.into(),
            state: MemberState::Live,
        };
        let members = Vec::from_iter((1..).zip(nodes).map(member));
        let hosts = vec!["10.0.0.1".into(), "gpu1".into()];
        let near = Environment { hosts, ..Environment::default() }.near_members(&members);
        let expected = [(1, Distance::Host), (2, Distance::Host), (3, Distance::Zone)];
        assert_eq!(near, expected.map(|(id, distance)| (NodeId(id), distance)).into());
    }
}
