//! `dfs shutdown`: stops the whole cluster and prints a summary to stderr.
//!
//! It asks for confirmation only on a terminal, and never writes to stdout.

use std::io::{self, Write};
use std::time::Duration;

use dfs_proto::cluster::map::MemberState;
use dfs_proto::health::count;
use dfs_proto::types::Address;
use dfs_proto::wire::message::StatusReport;
use dfs_runtime::discovery::probe;
use dfs_runtime::timeout::Timeout;

use crate::failure::Failure;
use crate::interrupt;
use crate::output::format::size_text;
use crate::prompt::confirm;
use crate::store::Store;

/// How long to wait for the nodes to exit. They do so shortly after acknowledging the request.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stops the cluster. `yes` skips the confirmation prompt.
pub fn run(store: &Store, yes: bool) -> Result<(), Failure> {
    // A failed status request must not prevent the shutdown.
    let (summary, nodes) = match store.report() {
        Ok(report) => (describe(&report), live_addresses(&report).cloned().collect()),
        Err(_) => ("the cluster".to_string(), Vec::new()),
    };
    if !yes && !confirm(&format!("This shuts down {summary}. All its data will be lost."))? {
        return Err(Failure::new("nothing was shut down"));
    }
    store.shutdown()?;
    await_exit(&nodes);
    // The shutdown succeeded even if stderr is closed.
    let _ = writeln!(io::stderr(), "dfs: shut down {summary}");
    Ok(())
}

/// Waits until the nodes have stopped listening, so that new nodes can reuse their addresses.
fn await_exit(nodes: &[Address]) {
    let mut timeout = Timeout::new(EXIT_TIMEOUT);
    while !probe::all_refuse(nodes, Duration::ZERO)
        && !timeout.is_over()
        && interrupt::pause(POLL_INTERVAL).is_ok()
    {}
}

/// Returns the addresses of all live and draining nodes.
fn live_addresses(report: &StatusReport) -> impl Iterator<Item = &Address> {
    let members = report.members.iter().map(|report| &report.member);
    members.filter(|member| member.state != MemberState::Dead).map(|member| &member.address)
}

/// Summarizes the nodes, files and clients that the shutdown affects.
fn describe(report: &StatusReport) -> String {
    // The root directory and the session of this command do not count.
    let inodes = report.inodes.saturating_sub(1);
    let others = report.sessions.saturating_sub(1);
    format!(
        "cluster {}: {}, {} ({}), {}",
        report.cluster,
        count(live_addresses(report).count() as u64, "node", "nodes"),
        count(inodes, "file or directory", "files and directories"),
        size_text(report.space.used),
        count(others, "mount or other client", "mounts and other clients"),
    )
}
