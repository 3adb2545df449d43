//! Reports readiness and progress to whoever started `dfs-node`: a script or systemd.

use std::io::{self, Write};
use std::time::Duration;

use dfs_node::args::{Progress, Watchdog};
use dfs_proto::types::{Address, ClusterId, NodeId};
use sd_notify::NotifyState;

/// Number of notifications sent per systemd watchdog timeout.
const PER_WATCHDOG_TIMEOUT: u32 = 4;

/// A stopping node asks for more time than this only because of `--linger`.
const ROUTINE_EXTENSION_MAX: Duration = Duration::from_secs(20);

/// systemd's watchdog, if it is enabled for this process.
pub fn watchdog() -> Option<Watchdog> {
    sd_notify::watchdog_enabled().map(|timeout| Watchdog {
        interval: timeout / PER_WATCHDOG_TIMEOUT,
        notify: || systemd(NotifyState::Watchdog),
    })
}

/// Prints the line that scripts wait for on a pipe; the node keeps serving if the reader is gone.
/// Unlike the systemd notification, the line must not wait for full replication: a full cluster may
/// need several new nodes before the missing replicas fit.
pub fn ready(address: &Address, cluster: ClusterId, node: NodeId) {
    let mut out = io::stdout();
    let _ = writeln!(out, "ready listen={address} cluster={cluster} node={node}")
        .and_then(|()| out.flush());
}

/// Forwards progress to systemd. A rolling restart moves on when `systemctl restart` returns, so
/// readiness is reported only once all chunks are fully replicated. A draining node extends its
/// stop timeout as needed.
pub fn progress(progress: Progress) {
    match progress {
        Progress::Member { cluster } => {
            systemd(NotifyState::Status(&format!("member of cluster {cluster}")));
        }
        Progress::Settled => systemd(NotifyState::Ready),
        Progress::HandingOver { within, chunks } => {
            // Without a leader, dfs-poweroff.service waits only while this text keeps changing.
            let mut status = format!("handing over: {chunks} chunks left");
            if within > ROUTINE_EXTENSION_MAX {
                status += &format!("; may linger for {} s", within.as_secs());
            }
            systemd(NotifyState::Status(&status));
            let microseconds = u32::try_from(within.as_micros()).unwrap_or(u32::MAX);
            systemd(NotifyState::ExtendTimeoutUsec(microseconds));
        }
    }
}

/// Notifies systemd if it started this process. Failures are harmless.
pub fn systemd(state: NotifyState<'_>) {
    let _ = sd_notify::notify(&[state]);
}
