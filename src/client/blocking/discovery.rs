//! Connects to the cluster that the `dfs` command would use.

use std::path::PathBuf;

use dfs_proto::status::Status;
use dfs_proto::types::Address;
use dfs_runtime::discovery::mounted::{choose_from_here, secret_in, working_mount};
use dfs_runtime::discovery::probe;
use dfs_runtime::discovery::strangers::check_discovered;
use dfs_runtime::job_secret::secret_for;
use dfs_runtime::options::parse_addresses;
use dfs_runtime::secret::SecretFile;

use super::error::{Error, failure};
use super::{Client, Opening, Options, interruption};

impl Client {
    /// Connects as the `dfs` command does without options: to the nodes in `DFS_NODES`, or else to
    /// the cluster of the mount that holds the working directory, or else to the one that runs or
    /// is mounted on this machine. Unless `options` has a secret, uses `DFS_SECRET_FILE` or that
    /// cluster's secret.
    pub fn discover(options: Options) -> Result<Client, Error> {
        Client::discover_as(None, None, options, Opening::Ordinary)
    }

    /// `nodes` and `secret` take precedence over the environment.
    pub(super) fn discover_as(
        nodes: Option<String>,
        secret: Option<PathBuf>,
        options: Options,
        opening: Opening,
    ) -> Result<Client, Error> {
        // The search can block for seconds. On another thread, it can be abandoned.
        let (sender, found) = crossbeam_channel::bounded(1);
        std::thread::Builder::new()
            .spawn(move || _ = sender.send(search(nodes, secret, options)))
            .map_err(|error| failure(&format!("start a thread: {error}"))(Status::Internal))?;
        let (nodes, options) =
            interruption::receive(&found, None).map_err(failure("connect"))??;
        Client::connect_as(&nodes, options, opening)
    }
}

fn search(
    nodes: Option<String>,
    secret: Option<PathBuf>,
    mut options: Options,
) -> Result<(Vec<Address>, Options), Error> {
    let invalid = |context| Error { status: Status::InvalidArgument, context };
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let source = if nodes.is_some() { "nodes" } else { "DFS_NODES" };
    let nodes = nodes.or_else(|| Some(variable("DFS_NODES")?.to_string_lossy().into()));
    let nodes = nodes.as_deref().map(parse_addresses);
    let nodes = nodes.transpose().map_err(|why| invalid(format!("{source}: {why}")))?;
    let nodes = nodes.unwrap_or_default();
    let secret = secret.or_else(|| {
        let inherited = secret_for(&nodes, variable("DFS_SECRET_FILE")?.into())?;
        match nodes.is_empty().then(working_mount) {
            Some(Ok(Some(mount))) => secret_in(&mount, &nodes, inherited),
            _ => Some(inherited),
        }
    });
    let is_named = !nodes.is_empty();
    // A key authenticates the node, so the search need not avoid other users' nodes.
    let secret = secret.or_else(|| Some(options.secret.as_ref()?.path().into()));
    let (nodes, secret) = choose_from_here(nodes, secret).map_err(invalid)?;
    if options.secret.is_none() {
        options.secret = secret.as_deref().map(SecretFile::open).transpose().map_err(invalid)?;
    }
    if let Some(found) = probe::why_unreachable(&nodes, options.op_timeout) {
        return Err(Error { status: Status::Unavailable, context: found.why });
    }
    if !is_named && options.secret.is_none() {
        check_discovered(&nodes).map_err(invalid)?;
    }
    Ok((nodes, options))
}
