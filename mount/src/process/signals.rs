//! Delivers the mount process's signals over channels. All threads block these signals, and a
//! dedicated thread calls sigwait(3).
//!
//! SIGTERM, SIGINT and SIGHUP stop the mount. Under `nohup`, SIGHUP is ignored. SIGUSR1 logs
//! statistics.

use std::io;

use crossbeam_channel::{Receiver, bounded};
use dfs_runtime::options::is_ignored;
use nix::sys::signal::{self, SIGHUP, SIGINT, SIGTERM, SIGUSR1, SigSet};

/// A termination signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Signal(pub i32);

const TERMINATION_SIGNALS: [signal::Signal; 3] = [SIGTERM, SIGINT, SIGHUP];

/// Channels on which the signals arrive.
pub(crate) struct Signals {
    pub ending: Receiver<Signal>,
    /// SIGUSR1.
    pub report: Receiver<()>,
}

/// Blocks the signals and starts the receiving thread. Must be called before any other threads are
/// started, so that they inherit the mask.
pub(crate) fn listen() -> io::Result<Signals> {
    let mut set: SigSet = TERMINATION_SIGNALS.into_iter().chain([SIGUSR1]).collect();
    // sigwait(3) returns even ignored signals, so exclude SIGHUP if `nohup` has disabled it. An
    // ignored SIGINT is not excluded: shells ignore it in all background jobs, but it should still
    // stop the mount.
    if is_ignored(libc::SIGHUP) {
        set.remove(SIGHUP);
    }
    set.thread_block()?;
    // `ulimit -f` also limits the ledger's memory file. Let such writes fail instead.
    SigSet::from(signal::SIGXFSZ).thread_block()?;
    let (sender, ending) = bounded(TERMINATION_SIGNALS.len());
    let (reporter, report) = bounded(1);
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        loop {
            let Ok(signal) = set.wait() else { continue };
            // If the channel is full, the signal can be dropped, because a signal with the same
            // effect is already queued.
            match signal {
                SIGUSR1 => drop(reporter.try_send(())),
                _ => drop(sender.try_send(Signal(signal as i32))),
            }
        }
    })?;
    Ok(Signals { ending, report })
}
