//! Connection setup: builds the client options from the command line, and explains to the user why
//! a cluster cannot be reached.

use std::time::Duration;

use dfs_client::{Client, Error, Options};
use dfs_proto::health::{self, Code};
use dfs_proto::status::Status;
use dfs_proto::types::Address;
use dfs_runtime::discovery::strangers::check_discovered;
use dfs_runtime::discovery::{local_node, probe};
use dfs_runtime::net::unreachable::{unreachable_nodes, user_refusal, version_refusal};
use dfs_runtime::secret::SecretFile;

use crate::args::Global;
use crate::failure::Failure;

/// How long a command that could not connect tries to find out why.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn options(global: &Global) -> Result<Options, Failure> {
    let secret = secret(global)?;
    Ok(Options { op_timeout: global.op_timeout, secret, ..Options::default() })
}

/// Reads the file given with `--secret-file`.
pub(crate) fn secret(global: &Global) -> Result<Option<SecretFile>, Failure> {
    global.secret_file.as_deref().map(SecretFile::open).transpose().map_err(Failure::new)
}

/// Explains a connection error, if the cluster refuses clients until it has restored its files.
pub(super) fn restoring(global: &Global, error: &Error) -> Option<Failure> {
    if error.status != Status::Unavailable {
        return None;
    }
    let options = Options { op_timeout: DIAGNOSIS_TIMEOUT, ..options(global).ok()? };
    let report = Client::connect_in_background(&global.nodes, options).ok()?.status().ok()?;
    let mut problems = health::problems(&report, None).into_iter();
    let found = problems.find(|it| matches!(it.code, Code::Restoring | Code::RestoreFailed))?;
    Some(Failure::new(found.text))
}

/// Turns a connection error into a message with advice.
pub(crate) fn unreachable(global: &Global, error: Error) -> Failure {
    let list = list(&global.nodes);
    match error.status {
        Status::Unavailable | Status::TimedOut | Status::Disconnected | Status::NotMember => {
            let why = probe::unknown_hosts(&global.nodes).or_else(unreachable_nodes);
            Failure::new(format!(
                "no cluster answers at {list} ({}); run `dfs status` for details, or specify \
                 other nodes with --nodes or DFS_NODES",
                why.unwrap_or_else(|| error.status.to_string())
            ))
        }
        Status::SecretMissing | Status::AccessDenied
            if let Some(refusal) = user_refusal(&global.nodes) =>
        {
            Failure::new(format!("cannot use the cluster at {list}: {refusal}"))
        }
        Status::SecretMissing if global.named.is_empty() => match local_node::unreadable_secret() {
            Some(file) => Failure::new(format!(
                "cannot use the cluster at {list}: you cannot read its secret, {}; run this as \
                root, or pass your own key with --secret-file",
                file.display()
            )),
            None => Failure::status(format!("cannot use the cluster at {list}"), error.status),
        },
        Status::WrongVersion if let Some(refusal) = version_refusal(&global.nodes) => {
            Failure::new(refusal)
        }
        Status::WrongVersion => Failure::new(format!("cannot {}", error.context)),
        // The client could not start, for example because of a bad environment variable.
        Status::InvalidArgument | Status::Internal => Failure::status(error.context, error.status),
        status => Failure::status(format!("cannot use the cluster at {list}"), status),
    }
}

/// Fails early if every node address is unresolvable, unreachable or has no listener. Allows time
/// for a node that is still starting, but does not accept another user's by default.
pub(crate) fn check_listeners(global: &Global) -> Result<(), Failure> {
    let Some(found) = probe::why_unreachable(&global.nodes, global.op_timeout) else {
        let is_trusted = !global.named.is_empty() || global.secret_file.is_some();
        return if is_trusted {
            Ok(())
        } else {
            check_discovered(&global.nodes).map_err(Failure::new)
        };
    };
    let advice = match local_node::opaque_root_mount().filter(|_| global.named.is_empty()) {
        Some(directory) => format!(
            "to use the cluster that root mounted at {directory}, pass a node with --nodes and, \
             if it has a secret, a key with --secret-file; root can create one with `dfs keygen \
             --role client`"
        ),
        None => "start a node with dfs-node, or specify one with --nodes or DFS_NODES".to_string(),
    };
    Err(Failure::new(format!("{}; {advice}", found.why)))
}

pub(crate) fn list(nodes: &[Address]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
