//! `dfs shutdown`: stops the whole cluster and prints a summary to stderr.
//!
//! It asks for confirmation only on a terminal, and never writes to stdout.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::thread;
use std::time::Duration;

use dfs_client::Call;
use dfs_proto::cluster::map::MemberState;
use dfs_proto::health::{self, Code, count};
use dfs_proto::status::Status;
use dfs_proto::types::Address;
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::mount_risks::MountState;
use dfs_runtime::discovery::running::may_be_running;
use dfs_runtime::secret::SecretFile;
use dfs_runtime::timeout::Timeout;

use super::mount_risks::{self, SilentMounts};
use crate::args::Global;
use crate::failure::Failure;
use crate::interrupt;
use crate::output::format::size_text;
use crate::output::warn;
use crate::prompt::confirm;
use crate::store::{self, Store};

/// How long to wait for the nodes to exit. The leader keeps telling them for three seconds.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const HANG_UP_TIMEOUT: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stops the cluster, and fails unless all its nodes have exited. `yes` skips the confirmation
/// prompt.
pub(crate) fn run(store: &Store, global: &Global, yes: bool, no_save: bool) -> Result<(), Failure> {
    // A failed status request must not prevent the shutdown.
    let report = store.report().ok();
    let summary = report.as_ref().map_or("the cluster".to_string(), describe);
    let has_saver = report.as_ref().is_some_and(|report| report.findings.saves.is_some());
    let (call, effect) = match (has_saver, no_save) {
        (false, _) => (Call::Shutdown, "All its data will be lost"),
        (true, false) => (Call::Shutdown, "Its files will be saved"),
        (true, true) => (Call::ShutdownUnsaved, "All changes since its last save will be lost"),
    };
    if !yes && !confirm(&format!("This shuts down {summary}. {effect}."))? {
        return Err(Failure::new("nothing was shut down"));
    }

    if has_saver && !no_save {
        warn_of_missing_changes(store);
    }
    store.shutdown(call).map_err(|status| explain(store, status))?;

    // A pipe cannot be read again. Without the secret, only silent nodes are noticed.
    let can_reread = global.secret_file.as_deref().is_some_and(Path::is_file);
    let secret = can_reread.then(|| store::secret(global).ok()).flatten().flatten();
    report.map_or(Ok(()), |report| await_exit(&report, secret))?;

    // The shutdown succeeded even if stderr is closed.
    let _ = writeln!(io::stderr(), "dfs: shut down {summary}");
    Ok(())
}

/// Says in advance what the final save may lack, and why the leader waits.
fn warn_of_missing_changes(store: &Store) {
    let mounts = mount_risks::list_after_sync(store.client()).unwrap_or_default();
    let names_of = |state| mount_risks::names(mounts.iter().filter(|it| it.state == state));
    if let Some(names) = names_of(MountState::Lost) {
        warn(format!("the mount on {names} may have lost unsynced changes earlier"));
    }
    if let Some(names) = names_of(MountState::Mapping) {
        warn(format!("programs on {names} may have mapped files; the save lacks unsynced stores"));
    }

    let Some(SilentMounts { names, seconds_left }) = SilentMounts::among(&mounts) else { return };

    let condition = match seconds_left {
        0 => String::new(),
        _ => format!(" unless it returns within {seconds_left} s"),
    };
    warn(format!("the mount on {names} does not respond, so the save is partial{condition}"));
}

fn explain(store: &Store, status: Status) -> Failure {
    if status != Status::Unsaved {
        return Failure::status("shutdown", status);
    }

    let problems = store.report().map_or(Vec::new(), |report| health::problems(&report, None));
    let cause =
        problems.iter().find(|it| matches!(it.code, Code::SaveFailed | Code::RestoreFailed));
    let silent = SilentMounts::among(&mount_risks::list(store.client()).unwrap_or_default());
    let cause = match (cause, silent) {
        (Some(problem), _) => problem.text.clone(),
        (None, Some(SilentMounts { names, .. })) => format!(
            "the mount on {names} may have unsynced changes, and must return or be removed with \
             `dfs evict`"
        ),
        (None, None) => status.text().to_string(),
    };

    Failure::new(format!(
        "the cluster keeps running, because {cause}. Fix that and try again, or add --no-save to \
         discard the changes since the last save. If writes already fail, the cluster stops by \
         itself once it has saved"
    ))
}

/// Waits until the nodes have exited, so that new nodes can reuse their addresses. This includes
/// the members that were declared dead, because they may only be cut off.
pub(crate) fn await_exit(report: &StatusReport, secret: Option<SecretFile>) -> Result<(), Failure> {
    let members = report.members.iter().map(|report| &report.member);
    let members = members.filter(|member| !report.findings.departed.contains(&member.id));
    let mut nodes: Vec<Address> = members.map(|member| member.address.clone()).collect();
    let mut timeout = Timeout::new(EXIT_TIMEOUT).with_step(EXIT_TIMEOUT);
    loop {
        nodes = may_be_running(&nodes, report.cluster, secret.clone());
        nodes = without_dead_forwards(nodes);
        if nodes.is_empty() {
            return Ok(());
        }
        if timeout.is_over() || interrupt::pause(POLL_INTERVAL).is_err() {
            let nodes = nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            return Err(Failure::new(format!(
                "the cluster was shut down, but {nodes} may still be running; stop dfs-node there, \
                 or it will keep a new cluster from forming"
            )));
        }
    }
}

/// Drops the addresses at which a port forwarder closes connections because its node has exited. A
/// node would wait for the handshake.
fn without_dead_forwards(nodes: Vec<Address>) -> Vec<Address> {
    let hangs_up = |address: &Address| {
        let Address::Tcp { host, port } = address else { return None };
        let target = (host.as_str(), *port).to_socket_addrs().ok()?.next()?;
        let mut stream = TcpStream::connect_timeout(&target, HANG_UP_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(HANG_UP_TIMEOUT)).ok()?;
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        Some(matches!(read, Ok(0) | Err(io::ErrorKind::ConnectionReset)))
    };
    thread::scope(|scope| {
        let checks = Vec::from_iter(nodes.iter().map(|node| scope.spawn(move || hangs_up(node))));
        let results = checks.into_iter().map(|check| check.join().ok().flatten());
        let remaining = nodes.iter().zip(results).filter(|(_, result)| *result != Some(true));
        remaining.map(|(node, _)| node.clone()).collect()
    })
}

/// Summarizes the nodes, files and clients that the shutdown affects.
fn describe(report: &StatusReport) -> String {
    // The root directory and the session of this command do not count.
    let inodes = report.inodes.saturating_sub(1);
    let others = report.sessions.saturating_sub(1);
    let nodes = report.members.iter().filter(|report| report.member.state != MemberState::Dead);
    format!(
        "cluster {}: {}, {} ({}), {}",
        report.cluster,
        count(nodes.count() as u64, "node", "nodes"),
        count(inodes, "file or directory", "files and directories"),
        size_text(report.space.used),
        count(others, "mount or other client", "mounts and other clients"),
    )
}
