//! Ends the session of another process, whose place a mount has taken.

use dfs_proto::status::Status;
use dfs_runtime::secret::SecretFile;

use crate::blocking::{Client, Opening};
use crate::config::Config;
use crate::interface::Call;

/// Joins the session that `config` has the token of, and ends it. Nodes cannot tell this from the
/// session's own client, so it works only for the token's holder.
/// Blocks for up to the operation timeout.
pub fn end_session(config: Config, secret: Option<SecretFile>) -> Result<(), Status> {
    let client =
        Client::start_session(config, secret, Opening::Command).map_err(|error| error.status)?;
    match client.call(Call::EndSession) {
        Ok(_) | Err(Status::SessionGone) => Ok(()),
        Err(status) => Err(status),
    }
}
