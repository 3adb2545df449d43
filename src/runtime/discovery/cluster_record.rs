//! Local cluster discovery. Each node and mount publishes its cluster in a memfd, which the same
//! user's other processes find through `/proc`. The record disappears with the process, even after
//! a crash.
//!
//! Only the current user's records are trusted. The memfd itself must belong to that user, not just
//! the process, because anyone can start a privileged program that inherits their descriptors.
//! Processes in other network or mount namespaces are ignored, since their addresses and paths are
//! meaningless here.
#![allow(clippy::disallowed_methods)] // Compares a file's mtime with the system clock.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{SysconfVar, sysconf};

use crate::clock;
use crate::net::private_socket::effective_uid;
use crate::secret::SecretFile;
use crate::text::read_lossy;

const NAME: &CStr = c"dfs-cluster";
/// The link target of the memfd in `/proc/PID/fd`.
const LINK: &str = "/memfd:dfs-cluster (deleted)";
const BYTES_MAX: u64 = 1 << 20;

/// Time allowed for a new node to start listening and, if it is the bootstrap node, to form its
/// cluster.
pub(super) const NODE_START_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for a new node to publish its record on a heavily loaded machine.
pub(super) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed between a shell's fork and exec.
const EXEC_TIMEOUT: Duration = Duration::from_millis(500);

/// This process's discovery record, removed on drop. Line 1 is the cluster ID, line 2 the path of
/// the secret file, and each further line a node address. Other releases read this format too, and
/// skip lines that are not addresses.
#[derive(Debug)]
pub struct ClusterRecord(File);

impl ClusterRecord {
    /// Publishes a record. `cluster` is 0 until the process has joined a cluster. `secret` must be
    /// an absolute path.
    pub fn create<'a>(
        cluster: ClusterId,
        nodes: impl IntoIterator<Item = &'a Address>,
        secret: Option<&Path>,
    ) -> io::Result<ClusterRecord> {
        let mut file = File::from(memfd_create(NAME, MFdFlags::MFD_CLOEXEC)?);
        let secret = secret.and_then(Path::to_str).unwrap_or_default();
        let nodes: String = nodes.into_iter().map(|node| format!("{node}\n")).collect();
        file.write_all(format!("{cluster}\n{secret}\n{nodes}").as_bytes())?;
        Ok(ClusterRecord(file))
    }

    /// Updates the record once the process has joined a cluster.
    pub fn set_cluster(&self, cluster: ClusterId) -> io::Result<()> {
        // Cluster IDs have a fixed width, so overwrite in place.
        self.0.write_all_at(cluster.to_string().as_bytes(), 0)
    }
}

/// A cluster in which the current user runs a node or a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LocalCluster {
    pub(super) nodes: Vec<Address>,
    /// Paths of its secret files, with root or role keys.
    pub(super) secrets: BTreeSet<PathBuf>,
}

impl LocalCluster {
    /// The secret file with the most privileged key.
    pub(super) fn secret(&self) -> Option<&PathBuf> {
        let access = |file: &&PathBuf| Some(SecretFile::open(file).ok()?.secret().own().access);
        self.secrets.iter().max_by_key(access)
    }
}

/// The merged records of the current user's processes.
#[derive(Debug, Default)]
pub(super) struct LocalClusters {
    pub(super) clusters: BTreeMap<ClusterId, LocalCluster>,
    /// Whether a node may be starting, or has just started and not joined a cluster yet.
    pub(super) is_node_starting: bool,
}

impl LocalClusters {
    /// Reads the records of all of the current user's processes.
    pub(super) fn find() -> LocalClusters {
        let mut found =
            LocalClusters { is_node_starting: is_shell_spawning(), ..LocalClusters::default() };
        for process in own_dfs_processes() {
            let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
            let records: Vec<_> = files.filter_map(|file| read(&file.path())).collect();
            found.is_node_starting |= records.is_empty()
                && name(&process).as_deref() == Some("dfs-node")
                && age(&process).is_some_and(|age| age < PUBLISH_TIMEOUT);
            records.iter().for_each(|(text, is_new)| found.add(text, *is_new));
        }
        found
    }

    fn add(&mut self, text: &str, is_new: bool) {
        let mut lines = text.lines();
        let cluster = lines.next().and_then(|line| u128::from_str_radix(line, 16).ok());
        self.is_node_starting |= is_new && cluster.unwrap_or(0) == 0;
        let (Some(cluster), Some(secret)) = (cluster, lines.next()) else { return };
        let local_cluster = self.clusters.entry(ClusterId(cluster)).or_default();
        local_cluster.nodes.extend(lines.filter_map(|line| line.parse().ok()));
        local_cluster.nodes.sort_unstable();
        local_cluster.nodes.dedup();
        local_cluster
            .secrets
            .extend(Some(PathBuf::from(secret)).filter(|secret| secret.is_absolute()));
    }
}

/// The `/proc/PID` directories of the processes whose records are trusted.
pub(super) fn own_dfs_processes() -> impl Iterator<Item = PathBuf> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.map(|entry| entry.path()).filter(|process| is_own_dfs_process(process))
}

/// Whether the `/proc/PID` directory belongs to a dfs process of the current user, in our network
/// and mount namespaces.
fn is_own_dfs_process(process: &Path) -> bool {
    let shares = |namespace: &str| {
        let our_namespace = fs::read_link(Path::new("/proc/self/ns").join(namespace));
        our_namespace.is_ok_and(|our_namespace| {
            fs::read_link(process.join("ns").join(namespace))
                .is_ok_and(|other| other == our_namespace)
        })
    };
    name(process).is_some_and(|name| name.contains("dfs"))
        && fs::metadata(process).is_ok_and(|found| found.uid() == effective_uid())
        && shares("net")
        && shares("mnt")
}

/// Whether our shell has just forked a child that has not called exec yet. In
/// `dfs-node & dfs put`, that child may become the node.
fn is_shell_spawning() -> bool {
    let process = |id: u32| PathBuf::from(format!("/proc/{id}"));
    let caller = std::os::unix::process::parent_id();
    let shell_name = name(&process(caller));
    let is_shell = |id: &u32| name(&process(*id)) == shell_name;

    // In `dfs-node & x=$(dfs put)`, our parent is a subshell, and the node is its sibling.
    let ancestors = std::iter::successors(Some(caller), |id| parent(&process(*id)));
    let forked = ancestors.take_while(is_shell).flat_map(children);
    // A child with children of its own is a subshell, so it does not count.
    forked.filter(|id| *id != std::process::id() && is_shell(id)).any(|id| {
        age(&process(id)).is_some_and(|age| age < EXEC_TIMEOUT) && children(id).is_empty()
    })
}

/// The children of a single-threaded process.
fn children(process: u32) -> Vec<u32> {
    let text = fs::read_to_string(format!("/proc/{process}/task/{process}/children"));
    text.unwrap_or_default().split(' ').filter_map(|id| id.parse().ok()).collect()
}

/// A numeric field of `/proc/PID/stat`, numbered as in `proc_pid_stat(5)`.
fn stat_field(process: &Path, number: usize) -> Option<u64> {
    let text = read_lossy(process.join("stat")).ok()?;
    // The command name is field 2, and can contain anything.
    text.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

fn parent(process: &Path) -> Option<u32> {
    u32::try_from(stat_field(process, 4)?).ok().filter(|id| *id != 0)
}

/// Time since the process started.
fn age(process: &Path) -> Option<Duration> {
    let ticks_since_boot = stat_field(process, 22)?;
    let ticks = u64::try_from(sysconf(SysconfVar::CLK_TCK).ok()??).ok()?.max(1);
    Some(clock::now().since(Time(ticks_since_boot * (1_000_000_000 / ticks))))
}

fn name(process: &Path) -> Option<String> {
    read_lossy(process.join("comm")).ok().map(|name| name.trim_end().to_string())
}

/// Reads a `/proc/PID/fd` entry if it is a record owned by the current user. Also returns whether
/// it was written within `NODE_START_TIMEOUT`.
pub(super) fn read(file: &Path) -> Option<(String, bool)> {
    if fs::read_link(file).ok()?.as_os_str() != LINK {
        return None;
    }
    let file = File::open(file).ok()?;
    let metadata = file.metadata().ok()?;
    if metadata.uid() != effective_uid() {
        return None;
    }
    let is_new = metadata.modified().ok()?.elapsed().is_ok_and(|age| age < NODE_START_TIMEOUT);
    let mut text = String::new();
    file.take(BYTES_MAX).read_to_string(&mut text).ok()?;
    Some((text, is_new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_visible_until_dropped() {
        let cluster = ClusterId(u128::from(std::process::id()) << 64 | 7);
        let nodes = ["10.0.0.1:7400", "unix:/a b"].map(|node| node.parse::<Address>().unwrap());
        let secret = Path::new("/etc/dfs/secret");
        let record = ClusterRecord::create(ClusterId(0), &nodes, Some(secret)).unwrap();
        assert!(
            LocalClusters::find().is_node_starting,
            "a new record without a cluster ID means that a node is starting"
        );
        record.set_cluster(cluster).unwrap();
        let found = LocalClusters::find().clusters.remove(&cluster).unwrap();
        assert_eq!(found.nodes, nodes);
        assert_eq!(found.secrets, BTreeSet::from([secret.to_path_buf()]));
        drop(record);
        assert!(!LocalClusters::find().clusters.contains_key(&cluster));
    }
}
