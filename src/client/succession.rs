//! Lets a mount take the place of another process's session: it reports the files that it has
//! inherited as open, and then ends that session.

use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_runtime::secret::SecretFile;

use crate::blocking::{Client, Opening};
use crate::config::Config;
use crate::core::Core;
use crate::interface::Call;

/// Reports all open files to the leader with a reclaim. Unlike single reports, that does not wait
/// for the write delegations of other sessions.
pub fn report_open_files(core: &mut Core, now: Time) {
    core.set_time(now);
    core.cluster.reclaim_again();
    core.pump();
}

/// Whether the leader has acknowledged [`report_open_files`].
pub fn are_open_files_reported(core: &Core) -> bool {
    core.cluster.has_reclaimed()
}

/// Joins the session that `config` has the token of, and ends it. Nodes cannot tell this from the
/// session's own client, so it works at every protocol level, and only for the token's holder.
/// Blocks for up to the operation timeout.
pub fn end_session(config: Config, secret: Option<SecretFile>) -> Result<(), Status> {
    let client =
        Client::start_session(config, secret, Opening::Command).map_err(|error| error.status)?;
    match client.call(Call::EndSession) {
        Ok(_) | Err(Status::SessionGone) => Ok(()),
        Err(status) => Err(status),
    }
}
