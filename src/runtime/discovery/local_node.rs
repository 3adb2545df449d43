//! Finds a cluster through this machine's nodes and mounts when the user specifies no nodes.
#![allow(clippy::disallowed_methods)] // Driver code may sleep.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::types::{Address, ClusterId};

use super::cluster_record::{LocalCluster, LocalClusters, PUBLISH_TIMEOUT};
use super::installed::{CONFIG_FILE, listen_address};
use super::mount_identity::{mounted_by_root, root_owned_mounts};
use super::probe;
use super::strangers::{refuses_user, stranger_at, without_strangers};
use crate::config_file::settings;
use crate::mountinfo;
use crate::net::private_socket;
use crate::secret::SecretFile;
use crate::text;
use crate::timeout::Timeout;

/// Polling interval while waiting for a starting node to join a cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The seed nodes and the path of the secret file.
pub(super) type Seeds = (Vec<Address>, Option<PathBuf>);

/// Returns the seed nodes and the absolute path of the secret file. Uses the first of:
///
/// 1. the values given by the user;
/// 2. the result of [`find`], if a node that the user may use is listening there;
/// 3. a cluster in which the current user runs a node or mount;
/// 4. a cluster mounted by root.
///
/// Fails if the choice is ambiguous, or if there is no secret and only another user's node.
pub fn choose(nodes: Vec<Address>, secret: Option<PathBuf>) -> Result<Seeds, String> {
    let secret = secret.map(|file| std::path::absolute(&file).unwrap_or(file));
    if !nodes.is_empty() {
        return Ok((nodes, secret));
    }
    let mut timeout = Timeout::new(PUBLISH_TIMEOUT);
    loop {
        let default = defaults(secret.clone());
        if let Some(running) = if_usable(&default) {
            return Ok(running);
        }
        let LocalClusters { mut clusters, is_node_starting } = LocalClusters::find();
        // In `dfs-node & dfs put`, the user means the new node even if another cluster exists.
        if is_node_starting && !timeout.is_over() {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        }
        // The node may have started while we were reading the records.
        if if_usable(&default).is_some() {
            continue;
        }
        clusters.retain(|_, local| secret.is_none() || !local.secrets.is_empty());
        if clusters.len() > 1 {
            // Ignore nodes that have not joined a cluster, and mounts whose cluster has stopped.
            clusters.remove(&ClusterId(0));
            clusters.retain(|_, local| !probe::all_refuse(&local.nodes, Duration::ZERO));
        }
        let user_clusters: Vec<LocalCluster> = clusters.into_values().collect();
        let mounts = || mounted_by_root(&mountinfo::read().unwrap_or_default());
        let mut candidates = if user_clusters.is_empty() { mounts() } else { user_clusters };
        if candidates.len() > 1 {
            candidates = regroup(candidates, |local| {
                let file = secret.as_ref().or_else(|| local.secret());
                probe::clusters(&local.nodes, file.and_then(|file| SecretFile::open(file).ok()))
            });
        }
        return trusted(choose_cluster(candidates, secret)?.unwrap_or(default));
    }
}

/// Leaves out other users' nodes, unless a secret will authenticate them.
pub(super) fn trusted((nodes, secret): Seeds) -> Result<Seeds, String> {
    let nodes = if secret.is_some() { nodes } else { without_strangers(nodes)? };
    Ok((nodes, secret))
}

/// The default seeds, if a node that the user may use is listening there.
fn if_usable(default: &Seeds) -> Option<Seeds> {
    let is_listening = |(nodes, _): &Seeds| nodes.iter().any(probe::is_listening);
    let seeds = without_foreign_port(default.clone());
    (is_listening(&seeds) && !yields_to_own_cluster(&seeds)).then_some(seeds)
}

fn without_foreign_port((mut nodes, secret): Seeds) -> Seeds {
    nodes.retain(|node| secret.is_some() || stranger_at(node).is_none());
    (nodes, secret)
}

/// Whether the seeds are those of a system-wide node that does not admit the user, while the user
/// runs a node or mount.
fn yields_to_own_cluster((nodes, secret): &Seeds) -> bool {
    if secret.is_some() || *nodes == [private_socket::node()] {
        return false;
    }
    if unreadable_secret().is_none() && !refuses_user(nodes) {
        return false;
    }

    let own = LocalClusters::find();
    own.is_node_starting || !own.clusters.is_empty()
}

/// Regroups the nodes by their current cluster ID, as returned by `identify`. A mount's record can
/// be stale, because a restart or recovery puts a new cluster at the same addresses. Clusters with
/// no reachable node are kept unchanged.
fn regroup(
    clusters: Vec<LocalCluster>,
    identify: impl Fn(&LocalCluster) -> BTreeMap<Address, ClusterId>,
) -> Vec<LocalCluster> {
    let mut by_id: BTreeMap<ClusterId, LocalCluster> = BTreeMap::new();
    let mut unreachable = Vec::new();
    for local in &clusters {
        let replies = identify(local);
        if replies.is_empty() {
            unreachable.push(local.clone());
        }
        for (node, cluster) in replies.into_iter().filter(|(_, cluster)| cluster.0 != 0) {
            let group = by_id.entry(cluster).or_default();
            group.nodes.push(node);
            group.secrets.extend(local.secrets.iter().cloned());
        }
    }
    for local in by_id.values_mut() {
        local.nodes.sort_unstable();
        local.nodes.dedup();
    }
    let candidates: Vec<LocalCluster> = by_id.into_values().chain(unreachable).collect();
    if candidates.is_empty() { clusters } else { candidates }
}

/// Returns the nodes and the secret of the only cluster, or `None` if `clusters` is empty. Fails if
/// the choice is ambiguous.
fn choose_cluster(
    mut clusters: Vec<LocalCluster>,
    secret: Option<PathBuf>,
) -> Result<Option<Seeds>, String> {
    if clusters.len() > 1 {
        let option = |cluster: &LocalCluster| {
            let file = cluster.secret().filter(|_| secret.is_none());
            let file = file.map(|file| format!(" --secret-file {}", file.display()));
            Some(format!("--nodes {}{}", cluster.nodes.first()?, file.unwrap_or_default()))
        };
        let options: BTreeSet<String> = clusters.iter().filter_map(option).collect();
        // A restarted cluster has the same addresses as its predecessor, which may still be
        // mounted. That is not ambiguous, since only the new one responds.
        if options.len() > 1 {
            return Err(format!(
                "{} clusters are in use on this machine; unmount any stale mounts, or \
                choose: {}",
                clusters.len(),
                Vec::from_iter(options).join(", or ")
            ));
        }
    }
    let Some(cluster) = clusters.pop() else { return Ok(None) };
    let secret = secret.or_else(|| cluster.secret().cloned());
    Ok(Some((cluster.nodes, secret)))
}

/// Returns the path of a dfs mount that was created by root and whose node addresses are not shown
/// in the mount table. Always `None` if the current user is root.
pub fn opaque_root_mount() -> Option<String> {
    let table = mountinfo::read().ok().filter(|_| private_socket::effective_uid() != 0)?;
    root_owned_mounts(&table)
        .find(|(_, nodes)| nodes.is_none())
        .map(|(point, _)| point.display().to_string())
}

/// Returns the default seed nodes and secret file. In order of precedence: the values given by the
/// user, the node on the user's private Unix socket, the system-wide node, and the default port.
/// Without a secret, the default port is left out if another user's node listens there.
pub fn find(nodes: Vec<Address>, secret: Option<PathBuf>) -> Seeds {
    if !nodes.is_empty() {
        return (nodes, secret);
    }
    match without_foreign_port(defaults(secret)) {
        (nodes, secret) if nodes.is_empty() => (vec![private_socket::node()], secret),
        seeds => seeds,
    }
}

fn defaults(secret: Option<PathBuf>) -> Seeds {
    let nodes = private_socket::default_nodes(secret.as_deref());
    if nodes == [private_socket::node()] {
        return (nodes, secret);
    }
    with_installed_node(nodes, secret)
}

/// Applies the configuration of the system-wide node to the default addresses.
pub(super) fn with_installed_node(nodes: Vec<Address>, secret: Option<PathBuf>) -> Seeds {
    let text = text::read_file(CONFIG_FILE).unwrap_or_default();
    // A user who cannot read the secret connects without it, and gets a clear error if the cluster
    // requires one.
    use_installed_node(&text, nodes, secret, |file| File::open(file).is_ok())
}

/// Returns the system-wide node's secret file if the current user is not allowed to read it.
pub fn unreadable_secret() -> Option<PathBuf> {
    let text = text::read_file(CONFIG_FILE).ok()?;
    let file = PathBuf::from(settings(&text).find(|setting| setting.is("secret-file"))?.value?);
    let is_denied = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    File::open(&file).is_err_and(is_denied).then_some(file)
}

/// Replaces the default address, which is last in `nodes`, with the listen address from the
/// configuration file `text`. If the user gave no secret file, also uses the configured secret
/// file, provided that it is readable.
fn use_installed_node(
    text: &str,
    mut nodes: Vec<Address>,
    secret: Option<PathBuf>,
    is_readable: impl Fn(&Path) -> bool,
) -> Seeds {
    let value = |name: &str| settings(text).find(|setting| setting.is(name))?.value;
    let Some(address) = listen_address(text) else { return (nodes, secret) };
    let installed = || value("secret-file").map(PathBuf::from).filter(|file| is_readable(file));
    let secret = secret.or_else(installed);
    nodes.pop();
    if secret.is_some() {
        nodes.clear(); // The private node never has a secret.
    }
    nodes.push(address);
    (nodes, secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::parse_addresses;

    #[test]
    fn the_installed_node_replaces_the_default_port() {
        let nodes = |text: &str| -> Vec<Address> {
            text.split(' ').map(|address| address.parse().unwrap()).collect()
        };
        let default = nodes("unix:/tmp/dfs-0/node 127.0.0.1:7400");
        let find = |text: &str, secret: Option<&str>, is_readable| {
            use_installed_node(text, default.clone(), secret.map(PathBuf::from), |_| is_readable)
        };
        let text = "# listen = a:1\nlisten = 10.0.0.1:7400\nsecret-file = /etc/dfs/secret\n";
        let alone = nodes("10.0.0.1:7400");
        let both = nodes("unix:/tmp/dfs-0/node 10.0.0.1:7400");
        assert_eq!(find(text, None, true), (alone.clone(), Some("/etc/dfs/secret".into())));
        assert_eq!(find(text, Some("own"), true), (alone, Some("own".into())));
        assert_eq!(find(text, None, false), (both, None));
        assert_eq!(find("", None, true), (default.clone(), None));
        let installed = (nodes("127.0.0.1:7400"), Some("/etc/dfs/secret".into()));
        assert_eq!(find("secret-file = /etc/dfs/secret", None, true), installed);
    }

    #[test]
    fn ambiguous_cluster_is_an_error() {
        let cluster = |node: &str, secrets: &[&str]| LocalCluster {
            nodes: vec![node.parse().unwrap()],
            secrets: secrets.iter().map(PathBuf::from).collect(),
        };
        let open = cluster("10.0.0.1:7400", &[]);
        let closed = cluster("10.0.0.2:7400", &["/none"]);
        assert_eq!(choose_cluster(Vec::new(), None), Ok(None));
        let user_clusters = choose_cluster(vec![open.clone()], None);
        assert_eq!(user_clusters, Ok(Some((open.nodes.clone(), None))));
        let again = choose_cluster(vec![open.clone(), open.clone()], None);
        assert_eq!(again, user_clusters, "two records with the same nodes are not ambiguous");
        let refusal = choose_cluster(vec![open, closed], None).unwrap_err();
        let options = "--nodes 10.0.0.1:7400, or --nodes 10.0.0.2:7400 --secret-file /none";
        assert!(refusal.ends_with(options), "{refusal}");
    }

    #[test]
    fn stale_records_are_regrouped() {
        let cluster = |nodes: &str| LocalCluster {
            nodes: parse_addresses(nodes).unwrap(),
            secrets: BTreeSet::new(),
        };
        let regroup = |recorded: &[&str], replies: &[(&str, u128)]| {
            let identify = |local: &LocalCluster| {
                let replies =
                    replies.iter().map(|&(node, id)| (node.parse().unwrap(), ClusterId(id)));
                replies.filter(|(node, _)| local.nodes.contains(node)).collect()
            };
            regroup(recorded.iter().map(|nodes| cluster(nodes)).collect(), identify)
        };
        let old = "a,b,c";
        let new = "c";
        assert_eq!(
            regroup(&[old, new], &[("c", 2)]),
            [cluster("c")],
            "nodes a and b do not respond, so both records reduce to node c"
        );
        assert_eq!(regroup(&[old, new], &[("a", 1), ("c", 2)]), [cluster("a"), cluster("c")]);
        assert_eq!(
            regroup(&["a", new], &[("c", 2)]),
            [cluster("c"), cluster("a")],
            "a cluster with no reachable node is kept"
        );
        assert_eq!(
            regroup(&["a", new], &[("a", 0), ("c", 2)]),
            [cluster("c")],
            "a node that has not joined a cluster is dropped"
        );
        assert_eq!(regroup(&["a", "b"], &[("a", 0), ("b", 0)]), [cluster("a"), cluster("b")]);
    }

    #[test]
    fn only_root_mounts_are_trusted() {
        let mount = |source: &str, user: u32| {
            format!(
                "36 35 0:42 / /mnt/a rw - fuse.dfs-mount {source} rw,user_id={user},group_id=0\n"
            )
        };
        let table =
            mount("10.0.0.9:7400", 1000) + &mount("10.0.0.1:7400,10.0.0.2:7400", 0).repeat(2);
        let candidates = mounted_by_root(&mountinfo::parse((table + &mount("dfs", 0)).as_bytes()));
        let nodes = parse_addresses("10.0.0.1:7400,10.0.0.2:7400").unwrap();
        assert_eq!(candidates, [LocalCluster { nodes, secrets: BTreeSet::new() }]);
        let unnamed = mountinfo::parse((mount("dfs", 1000) + &mount("dfs", 0)).as_bytes());
        assert_eq!(Vec::from_iter(root_owned_mounts(&unnamed)), [(Path::new("/mnt/a"), None)]);
    }
}
