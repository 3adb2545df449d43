//! Decides whether a change to the Helm release is safe. The chart runs these checks as hooks.
//!
//! They ask the dfs cluster instead of Kubernetes, so they need no permissions, and work wherever
//! the chart was rendered.

use std::time::Duration;

use dfs::Client;
use dfs::client::{Error, Options};
use dfs::secret::SecretFile;
use dfs::status::Status;
use dfs::types::{Address, NodeId};
use dfs_client::blocking::Opening;
use dfs_proto::cluster::capacity::{capacity, usable_memory};
use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::level::{Level, Unsupported};
use dfs_proto::wire::message::StatusReport;

use crate::args::{Cluster, Upgrade};
use crate::layout::{Kind, ROOT};

/// The maximum number of paths that a refusal lists.
const LISTED_MAX: usize = 10;

/// Fails with the reason if the new settings could lose data or cut pods off from their volumes.
pub fn upgrade(new: &Upgrade, driver_name: &str, timeout: Duration) -> Result<(), String> {
    if let Some(installed) = new.installed_driver_name.as_ref().filter(|old| *old != driver_name) {
        return Err(format!(
            "csi.driverName cannot change from {installed} to {driver_name}, because volumes refer \
            to it"
        ));
    }
    let nodes = &new.cluster.nodes;
    let client = connect(&new.cluster, timeout);
    if let Ok(Err(error @ Error { status: Status::WrongVersion, .. })) = &client {
        return Err(format!("nodes with this image could not join: {error}"));
    }
    let report = client.and_then(|client| {
        let client = client.map_err(|error| error.to_string())?;
        let report = client.status().map_err(|error| error.to_string())?;
        report.from_leader.then_some(report).ok_or("the cluster has no leader".into())
    });
    match report {
        Ok(report) => check_cluster(&report, nodes, usable_memory(new.memory)),
        Err(cause) if new.installed_count.is_some_and(|count| count > nodes.len()) => {
            Err(unverifiable("nodes.count can be lowered", &cause))
        }
        // Argo CD also runs this before the first installation, and an upgrade may be the repair.
        Err(cause) => {
            tracing::warn!(cause, "skipping the checks that need the cluster");
            Ok(())
        }
    }
}

/// Fails with the reason unless the cluster is empty.
pub fn uninstall(cluster: &Cluster, timeout: Duration) -> Result<(), String> {
    let paths = connect(cluster, timeout)
        .and_then(|client| client.and_then(|it| contents(&it)).map_err(|error| error.to_string()))
        .map_err(|cause| unverifiable("the cluster is empty", &cause))?;
    if paths.is_empty() {
        return Ok(());
    }
    let more = if paths.len() > LISTED_MAX { ", ..." } else { "" };
    Err(format!(
        "uninstalling would erase {}{more}, and pods that use them could not be deleted; delete \
        the pods, claims and snapshots first, and anything else with `dfs rm -r`",
        paths[..paths.len().min(LISTED_MAX)].join(", ")
    ))
}

/// The outer error is for an unusable secret.
fn connect(cluster: &Cluster, op_timeout: Duration) -> Result<Result<Client, Error>, String> {
    let secret = cluster.secret_file.as_deref().map(SecretFile::open).transpose()?;
    let options = Options { secret, op_timeout, cache_bytes: 0 };
    Ok(Client::connect_as(&cluster.nodes, options, Opening::Command))
}

fn unverifiable(claim: &str, cause: &str) -> String {
    format!(
        "cannot check that {claim}: {cause}; to proceed anyway, use Helm's --no-hooks, or set \
        checks.enabled=false"
    )
}

/// The volumes, the snapshots and the other top-level entries, which may be static volumes.
fn contents(client: &Client) -> Result<Vec<String>, Error> {
    let mut paths = Vec::new();
    for directory in [Kind::Volume.directory(), Kind::Snapshot.directory(), String::new()] {
        match client.read_dir(format!("{directory}/").as_bytes()) {
            Err(Error { status: Status::NotFound, .. }) => {}
            entries => {
                paths.extend(entries?.iter().map(|entry| format!("{directory}/{}", entry.name)));
            }
        }
    }
    // `dfs save` leaves the snapshot directory behind.
    paths.retain(|path| path != ROOT && path != "/.snap");
    Ok(paths)
}

/// Checks that the cluster can change to `nodes`, each of which contributes `memory` bytes.
fn check_cluster(report: &StatusReport, nodes: &[Address], memory: u64) -> Result<(), String> {
    let level = report.metadata.level;
    if !(Level::OLDEST..=Level::OWN).contains(&level) {
        return Err(format!(
            "nodes with this image could not join: the cluster {}",
            Unsupported(level)
        ));
    }
    let members = report.members.iter().map(|node| &node.member);
    let running = members.filter(|member| member.state != MemberState::Dead);
    // Nodes from outside the release have another domain, and stay as they are.
    let (ours, others): (Vec<_>, Vec<_>) = running
        .partition(|member| nodes.iter().any(|node| domain(node) == domain(&member.address)));
    let (kept, removed): (Vec<&Member>, Vec<_>) =
        ours.into_iter().partition(|member| nodes.contains(&member.address));
    match removed[..] {
        [] if kept.iter().all(|member| member.memory <= memory) => return Ok(()),
        [] => {}
        [removed] => check_removal(report, nodes, &kept)
            .map_err(|reason| format!("cannot remove {} now: {reason}", removed.address))?,
        _ => {
            return Err(format!(
                "this would stop {} nodes together, which can lose data; lower nodes.count by one \
                at a time, and wait until each pod is gone",
                removed.len()
            ));
        }
    }
    let resized = nodes.iter().map(|address| Member {
        id: NodeId(0),
        address: address.clone(),
        memory,
        zone: String::new(),
        state: MemberState::Live,
    });
    let members = resized.chain(others.into_iter().cloned()).collect();
    let space = capacity(&ClusterMap { members, replicas: report.replicas, ..Default::default() });
    // Every voter holds the whole namespace, in up to half of its memory.
    for (what, used, limit) in
        [("files", report.space.used, space), ("metadata", report.namespace_bytes, memory / 2)]
    {
        if used > limit {
            return Err(format!(
                "{} MiB of {what} would not fit in the remaining {} MiB; remove files, or raise \
                nodes.count or nodes.memory",
                used.div_ceil(1 << 20),
                limit >> 20
            ));
        }
    }
    Ok(())
}

fn check_removal(report: &StatusReport, nodes: &[Address], kept: &[&Member]) -> Result<(), String> {
    let is_live = |node: &Address| {
        kept.iter().any(|member| member.address == *node && member.state == MemberState::Live)
    };
    if let Some(node) = nodes.iter().find(|node| !is_live(node)) {
        return Err(format!("{node} is down or stopping"));
    }
    if !report.repair.known || report.repair.weak_chunks > 0 {
        return Err("repair has not finished; see `dfs status`".into());
    }
    Ok(())
}

/// The service's part of a pod's host name.
fn domain(address: &Address) -> Option<&str> {
    let Address::Tcp { host, .. } = address else { return None };
    Some(host.split_once('.')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_old_image_and_large_namespace_but_ignores_foreign_nodes() {
        let cluster = dfs_test_support::Cluster::start(2);
        let nodes = [cluster.nodes[0].address.parse().unwrap()];
        let mut report = Client::connect(&nodes, Options::default()).unwrap().status().unwrap();
        let memory = report.members[0].member.memory;
        let foreign = report.members.iter_mut().find(|node| node.member.address != nodes[0]);
        foreign.unwrap().member.address = "node.elsewhere:7400".parse().unwrap();
        report.repair.known = false;
        assert_eq!(check_cluster(&report, &nodes, memory), Ok(()));
        report.namespace_bytes = memory / 2;
        assert!(check_cluster(&report, &nodes, memory - 2).unwrap_err().contains("of metadata"));
        report.metadata.level = Level::new(Level::OWN.number() + 1);
        assert!(check_cluster(&report, &nodes, memory).unwrap_err().contains("newer release"));
        report.metadata.level = Level::new(Level::OLDEST.number() - 1);
        assert!(check_cluster(&report, &nodes, memory).unwrap_err().contains("0.8.0 first"));
    }
}
