//! `dfs drain`: marks a member as draining if the cluster can spare it, or retires a dead one.

use dfs_proto::cluster::capacity::{capacity, namespace_charge};
use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;

use crate::namespace::Command;
use crate::node::data::repair::Repair;
use crate::node::io::{Io, ReplyTo};
use crate::node::replication::store::MetadataStore;

/// Called when a client asks to drain a node, or to retire a dead one. Only the leader does this.
pub(crate) fn on_drain(
    io: &mut Io,
    metadata: &mut MetadataStore,
    repair: &Repair,
    reply_to: ReplyTo,
    node: NodeId,
) {
    if metadata.leader_term().is_none() {
        return metadata.fail(io, reply_to, Status::NotLeader);
    }
    if metadata.namespace.was_removed(node) {
        return io.reply_done(reply_to);
    }
    let Some(member) = io.map.member(node).cloned() else {
        return metadata.fail(io, reply_to, Status::NotMember);
    };
    if member.state == MemberState::Dead {
        if repair.may_need(&metadata.namespace, node) {
            return metadata.fail(io, reply_to, Status::Degraded);
        }
        metadata.propose_for(io, reply_to, Command::Retire(node));
        return;
    }
    if member.state == MemberState::Leaving {
        return io.reply_done(reply_to);
    }
    // Wait for the pending membership change. Otherwise two nodes could each be drained on the
    // assumption that the other stays.
    if metadata.is_member_changing() {
        return metadata.fail(io, reply_to, Status::Busy);
    }
    match check_removable(metadata, |member| member.id == node) {
        Err(status) => metadata.fail(io, reply_to, status),
        Ok(()) => {
            tracing::info!(%node, "draining a node");
            let command = Command::SetMember(Member { state: MemberState::Leaving, ..member });
            _ = metadata.propose_for(io, reply_to, command);
        }
    }
}

/// Checks whether the cluster has enough storage nodes and enough space without some members.
pub(super) fn check_removable(
    metadata: &MetadataStore,
    is_removed: impl Fn(&Member) -> bool,
) -> Result<(), Status> {
    let current_map = metadata.namespace.map();
    let mut map = current_map.clone();
    map.members.retain(|member| !is_removed(member));
    let storage_nodes = map.storage_nodes().count();
    if storage_nodes < usize::from(map.replicas)
        && current_map.storage_nodes().count() > storage_nodes
    {
        return Err(Status::Degraded);
    }
    let usage = metadata.namespace.usage();
    let namespace = namespace_charge(&map, usage.namespace_bytes);
    let used =
        metadata.namespace.content_charge(&map) + namespace + metadata.namespace.reserved_charge();
    if used > capacity(&map) { Err(Status::NoSpace) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use dfs_proto::time::Time;
    use dfs_proto::types::{Address, ClusterId, Timestamp};

    use super::*;
    use crate::namespace::LogEntry;

    #[test]
    fn not_removable_without_space_for_namespace() {
        let mut metadata = MetadataStore::new(Time(0));
        let bytes = metadata.namespace.usage().namespace_bytes;
        let cluster = ClusterId(9);
        let awaited = Vec::new();
        let mut commands = vec![Command::CreateCluster { cluster, replicas: 2, awaited }];
        commands.extend((1..=5).map(|id| {
            Command::SetMember(Member {
                id: NodeId(id),
                address: Address::Tcp { host: "n".into(), port: id as u16 },
                // Less than the namespace, of which every node keeps a copy.
                memory: bytes / 4 * 3,
                zone: String::new(),
                state: MemberState::Live,
            })
        }));
        for (index, command) in (1..).zip(commands) {
            let entry = LogEntry { time: Timestamp::default(), command, ..LogEntry::empty() };
            metadata.namespace.apply(index, &entry).unwrap();
        }
        let is_first = |member: &Member| member.id == NodeId(1);
        assert_eq!(check_removable(&metadata, is_first), Err(Status::NoSpace));
    }
}
