//! Finds the nodes that a shutdown may have missed.

use dfs_proto::types::{Address, ClusterId};

use super::probe::greet;
use crate::secret::SecretFile;

/// Returns the addresses at which a node of `cluster` answers, or nothing does.
pub fn may_be_running(
    nodes: &[Address],
    cluster: ClusterId,
    secret: Option<SecretFile>,
) -> Vec<Address> {
    let answers = greet(nodes, secret);
    let may_run = |node: &&Address| answers.get(node).is_none_or(|found| *found == Some(cluster));
    nodes.iter().filter(may_run).cloned().collect()
}
