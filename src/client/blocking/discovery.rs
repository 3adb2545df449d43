//! Connects to the cluster that the `dfs` command would use.

use dfs_proto::status::Status;
use dfs_runtime::discovery::probe;
use dfs_runtime::internal::choose_from_here;
use dfs_runtime::options::parse_addresses;
use dfs_runtime::secret::SecretFile;

use super::error::Error;
use super::{Client, Options};

impl Client {
    /// Connects as the `dfs` command does without options: to the nodes in `DFS_NODES`, or else to
    /// the cluster of the mount that holds the working directory, or else to the one that runs or
    /// is mounted on this machine. Unless `options` has a secret, uses `DFS_SECRET_FILE` or that
    /// cluster's secret.
    pub fn discover(mut options: Options) -> Result<Client, Error> {
        let invalid = |context| Error { status: Status::InvalidArgument, context };
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let nodes = variable("DFS_NODES").map(|list| parse_addresses(&list.to_string_lossy()));
        let nodes = nodes.transpose().map_err(|why| invalid(format!("DFS_NODES: {why}")))?;
        let secret = variable("DFS_SECRET_FILE").map(Into::into);
        let (nodes, secret) =
            choose_from_here(nodes.unwrap_or_default(), secret).map_err(invalid)?;
        if options.secret.is_none() {
            options.secret =
                secret.as_deref().map(SecretFile::open).transpose().map_err(invalid)?;
        }
        match probe::why_unreachable(&nodes, options.op_timeout) {
            Some(found) => Err(Error { status: Status::Unavailable, context: found.why }),
            None => Client::connect(&nodes, options),
        }
    }
}
