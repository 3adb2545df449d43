//! `dfs debug`: injects faults into nodes that were started with `--debug-faults`.

use dfs_proto::cluster::map::{ClusterMap, Member};
use dfs_proto::status::Status;
use dfs_proto::types::ChunkHash;
use dfs_proto::wire::message::DebugAction;

use crate::args::Debug;
use crate::failure::Failure;
use crate::store::Store;

/// Performs the action. Returns one line of output per affected node.
pub(crate) fn run(store: &Store, action: &Debug) -> Result<String, Failure> {
    let map = store.map()?;
    match action {
        Debug::Flip { hash, bit, node } => {
            let action = DebugAction::Flip { hash: *hash, bit: *bit };
            inject_fault(
                store,
                &map,
                hash,
                action,
                node.as_deref(),
                &format!("flipped bit {bit} of"),
            )
        }
        Debug::Drop { hash, node } => inject_fault(
            store,
            &map,
            hash,
            DebugAction::Drop { hash: *hash },
            node.as_deref(),
            "dropped",
        ),
        Debug::Scrub { node } => {
            let mut output = String::new();
            for member in select_members(&map, node.as_deref())? {
                store
                    .debug(member.id, DebugAction::Scrub)
                    .map_err(|status| refused(member, status))?;
                output += &format!("scrubbing {}@{}\n", member.id, member.address);
            }
            Ok(output)
        }
    }
}

/// Damages the replica on the first node that has one. `done` is the start of the success message.
fn inject_fault(
    store: &Store,
    map: &ClusterMap,
    hash: &ChunkHash,
    action: DebugAction,
    node: Option<&str>,
    done: &str,
) -> Result<String, Failure> {
    for member in select_members(map, node)? {
        match store.debug(member.id, action) {
            Ok(()) => return Ok(format!("{done} {hash} on {}@{}\n", member.id, member.address)),
            Err(Status::UnknownChunk) => {}
            Err(status) => return Err(refused(member, status)),
        }
    }
    let reason = node.map_or("no node holds that chunk".to_string(), |node| {
        format!("{node} does not hold that chunk")
    });
    Err(Failure::new(format!("{hash}: {reason}; `dfs locate PATH` shows chunks and holders")))
}

/// Returns the live member with the ID or address `node`, or all live members if it is `None`.
fn select_members<'map>(
    map: &'map ClusterMap,
    node: Option<&str>,
) -> Result<Vec<&'map Member>, Failure> {
    let matches = |member: &&Member| node.is_none_or(|node| member.is_named(node));
    let members: Vec<&Member> =
        map.members.iter().filter(|member| map.is_live(member.id)).filter(matches).collect();
    match node {
        Some(node) if members.is_empty() => Err(Failure::new(format!(
            "{node}: no live node has that ID or address; see `dfs status`"
        ))),
        _ => Ok(members),
    }
}

fn refused(member: &Member, status: Status) -> Failure {
    let name = format!("{}@{}", member.id, member.address);
    match status {
        Status::NotPermitted => Failure::new(format!(
            "{name}: fault injection is disabled; start the node with `dfs-node --debug-faults`"
        )),
        status => Failure::status(name, status),
    }
}
