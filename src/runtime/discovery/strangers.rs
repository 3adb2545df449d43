//! Keeps discovery from choosing another user's node. Anyone can listen on loopback, and without a
//! secret nothing else tells such a node from the user's own.

use std::net::ToSocketAddrs;
use std::slice;

use dfs_proto::types::{Address, ClusterId};
use mio::net::UnixStream;

use super::cluster_record::LocalClusters;
use super::installed::installed_address;
use super::mount_identity::{cluster_of, listed_nodes};
use super::probe;
use crate::mountinfo;
use crate::net::peer_user::{Stranger, check_tcp_listener, check_unix_peer};
use crate::net::private_socket;
use crate::net::unreachable::user_refusal;

/// Fails if another user's node is among `nodes`, which the user has not named and has no key for.
/// Call this again after waiting for a node to start.
pub fn check_discovered(nodes: &[Address]) -> Result<(), String> {
    nodes.iter().try_for_each(check)
}

/// Leaves out other users' nodes. Fails if that leaves none that is running.
pub(super) fn without_strangers(mut nodes: Vec<Address>) -> Result<Vec<Address>, String> {
    let mut refusal = None;
    nodes.retain(|node| check(node).map_err(|why| refusal = Some(why)).is_ok());
    match refusal {
        Some(why) if !nodes.iter().any(probe::is_listening) => Err(why),
        _ => Ok(nodes),
    }
}

/// Whether a node without a secret refuses this user at one of the addresses.
pub(super) fn refuses_user(nodes: &[Address]) -> bool {
    // Most commands can skip the handshake.
    if private_socket::effective_uid() == 0 || !nodes.iter().all(Address::is_local) {
        return false;
    }

    probe::greet(nodes, None);
    user_refusal(nodes).is_some()
}

/// Who listens at the address, unless that is this user or root, or the system-wide node.
pub(super) fn stranger_at(node: &Address) -> Option<Stranger> {
    if installed_address().as_ref() == Some(node) {
        return None;
    }
    // The first answer is also negative if nothing listens, and a node may start at any moment.
    check_listener(node).err()?;
    probe::is_listening(node).then(|| check_listener(node).err())?
}

fn check(node: &Address) -> Result<(), String> {
    match stranger_at(node) {
        Some(stranger) if !is_mounted(node) => Err(format!(
            "the node at {node} belongs to {stranger}; start your own with dfs-node, or name that \
             one with --nodes or DFS_NODES if its owner shares it"
        )),
        _ => Ok(()),
    }
}

/// Passes for addresses of other machines.
fn check_listener(node: &Address) -> Result<(), Stranger> {
    match node {
        // Each connection to a private socket is checked.
        Address::Unix(path) if private_socket::is_private(path) => Ok(()),
        Address::Unix(path) => {
            let stream = UnixStream::connect(path);
            check_unix_peer(&stream.map_err(|error| Stranger::Unknown(error.to_string()))?)
        }
        // Other names are not resolved, because the name service can block for long.
        Address::Tcp { .. } if !node.is_local() => Ok(()),
        Address::Tcp { host, port } => {
            let targets = (host.as_str(), *port).to_socket_addrs().into_iter().flatten();
            // A node listens at only one of the addresses of `localhost`.
            let verdicts = targets.map(check_tcp_listener);
            let found = Vec::from_iter(verdicts.filter(|it| *it != Err(Stranger::NoOwner)));
            if found.is_empty() { Err(Stranger::NoOwner) } else { found.into_iter().collect() }
        }
    }
}

/// Whether this user or root has named the node for a mount, and no other cluster has taken its
/// address since.
fn is_mounted(node: &Address) -> bool {
    let own = LocalClusters::find().clusters.into_iter();
    let own = Vec::from_iter(own.filter(|(_, it)| it.nodes.contains(node)).map(|(id, _)| id));
    let mut by_root = mountinfo::read().unwrap_or_default();
    by_root.retain(|mount| listed_nodes(mount).contains(node));
    if own.is_empty() && by_root.is_empty() {
        return false;
    }

    match probe::clusters(slice::from_ref(node), None).remove(node) {
        // It refuses this user, whose commands then go through the mount.
        Some(ClusterId(0)) => true,
        Some(cluster) => {
            own.contains(&cluster)
                || by_root.iter().any(|it| cluster_of(it).is_ok_and(|id| id == Some(cluster)))
        }
        None => false,
    }
}
