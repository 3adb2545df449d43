//! Ends the sessions of the processes that served the mount before this one.
//!
//! The cluster cannot tell a dead process from a disconnected one. It would apply that process's
//! late messages, and keep its quota credit, write delegations and open files for ten minutes.
//!
//! A session may end once this process has reported the open files as its own, and the kernel's
//! caches no longer rely on the session's delegations. It stays in the ledger until the cluster has
//! confirmed its end, so a successor that dies too leaves both sessions to the next one.
#![allow(clippy::disallowed_methods)] // Driver code may use threads and sleep.

use std::thread;
use std::time::Duration;

use dfs_proto::status::Status;
use dfs_runtime::clock;
use dfs_runtime::secret::SecretFile;

use super::handover::retry;
use crate::fs::recorder::CACHE_TIME_MAX;
use crate::fuse::remote::Remote;

/// How long a retired process gets to compact its files and end its session itself.
const RETIREMENT: Duration = CACHE_TIME_MAX.saturating_add(Duration::from_secs(2));

/// Blocks until all earlier sessions have ended.
pub(super) fn end(remote: &Remote, secret: Option<&SecretFile>) -> Result<(), Status> {
    let sessions = remote.run(|server, _| server.fs.earlier_sessions());
    for (config, cached_until) in sessions.ok_or(Status::ShuttingDown)? {
        // The limit matters only if the other process had a different time namespace.
        thread::sleep(cached_until.since(clock::now()).min(RETIREMENT));
        let holds_files = || remote.run(|server, _| server.fs.holds_inherited_files());
        retry(config.op_timeout, || holds_files().filter(|holds| *holds))
            .ok_or(Status::TimedOut)?;
        let session = config.session;
        dfs_client::succession::end_session(config, secret.cloned())?;
        remote.run(move |server, _| server.fs.on_earlier_session_ended(session));
        tracing::info!(%session, "the session of an earlier process has ended");
    }
    Ok(())
}

/// Ends the session of a retired process in the background, in case that is killed first.
pub(super) fn end_after_retirement(remote: Remote, secret: Option<SecretFile>) {
    let _ = thread::Builder::new().name("end-sessions".into()).spawn(move || {
        thread::sleep(RETIREMENT);
        if let Err(status) = end(&remote, secret.as_ref()) {
            tracing::info!(%status, "cannot end the previous process's session; it will expire");
        }
    });
}
