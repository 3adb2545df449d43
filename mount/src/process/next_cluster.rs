//! Keeps a mount in place when its cluster is replaced by one that restores the files from a save.
//!
//! The FUSE connection stays, so applications never see the directory beneath the mount, and bind
//! mounts of its root keep working. Only the [`Fs`] is replaced. Everything that was opened before
//! fails from then on; see `fuse/node_ids.rs`.

use std::time::Duration;
use std::{io, thread};

use dfs_client::Client;
use dfs_proto::health::{self, Code, Problem};
use dfs_proto::types::{Address, ClusterId};
use dfs_proto::wire::message::StatusReport;
use dfs_runtime::secret::SecretFile;

use super::attach::ActiveMount;
use super::handover::retry;
use crate::fs::Fs;
use crate::fuse::node_ids;
use crate::fuse::remote::Remote;

/// Limits each step of an attempt, during which the process does not react to signals.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a mount checks on the cluster that replaces its own.
pub(super) const RETRY: Duration = Duration::from_secs(1);

/// The cluster that now runs at a mount's addresses.
pub(super) enum NextCluster {
    /// It does not respond, or has no leader.
    Unknown,
    WithoutSaves,
    /// It serves no client before it has restored the files.
    WithSaves(ClusterId),
}

pub(super) fn has_saves(report: &StatusReport) -> bool {
    report.findings.saves.is_some()
}

/// Why the cluster does not serve yet, if it has files to restore.
pub(super) fn restore_problem(report: &StatusReport) -> Option<Problem> {
    let mut problems = health::problems(report, None).into_iter();
    problems.find(|problem| matches!(problem.code, Code::Restoring | Code::RestoreFailed))
}

pub(super) fn find(nodes: &[Address], secret: Option<SecretFile>) -> NextCluster {
    let options = dfs_client::Options { op_timeout: STEP_TIMEOUT, secret, ..Default::default() };
    match Client::connect_in_background(nodes, options).and_then(|client| client.status()) {
        Ok(report) if has_saves(&report) => NextCluster::WithSaves(report.cluster),
        Ok(report) if report.from_leader => NextCluster::WithoutSaves,
        _ => NextCluster::Unknown,
    }
}

/// For a mount that has seen no saver, which may have been added since. Once another cluster has
/// the addresses of most voters, asks that one whether it restores the files.
#[allow(clippy::disallowed_methods)] // Driver code may sleep.
pub(super) fn watch_for_saves(
    remote: Remote,
    nodes: Vec<Address>,
    secret: Option<SecretFile>,
) -> io::Result<()> {
    let watch = move || loop {
        thread::sleep(RETRY);
        let is_outvoted = remote.run(|server, _| server.fs.client().has_foreign_majority())?;
        if is_outvoted && matches!(find(&nodes, secret.clone()), NextCluster::WithSaves(_)) {
            return remote.run(|server, _| server.fs.set_cluster_has_saves());
        }
    };
    thread::Builder::new().name("next-cluster".into()).spawn(watch).map(drop)
}

/// Serves the mount from `fs`, a new file system for `cluster`. Returns false, and changes nothing,
/// if the kernel is still busy with the old one.
pub(super) fn switch(
    mounted: &mut ActiveMount,
    remote: &Remote,
    cluster: ClusterId,
    fs: Fs,
) -> bool {
    let ActiveMount { mount, session, shared, .. } = mounted;
    // A request that was read before the switch would reach the new cluster with an old number.
    session.pause(mount.top_path());
    let mut fs = Some(Box::new(fs));
    let switched = retry(STEP_TIMEOUT, || {
        let next = fs.take_if(|_| session.is_paused())?;
        fs = remote.run(|server, now| {
            if !server.is_drained() {
                return Some(next);
            }
            node_ids::set_switches(node_ids::switches().wrapping_add(1));
            server.replace_fs(now, *next);
            None
        })?;
        fs.is_none().then_some(())
    });
    if let (Some(()), Some(shared)) = (switched, shared) {
        shared.on_switched(cluster);
    }
    session.resume();
    switched.is_some()
}
