//! Tracks the two long waits of a client, and logs when they start and end: for a cluster that does
//! not respond, and for a silent client that holds something.
//!
//! A mount's calls outlast an outage of two minutes. They stop waiting once the cluster counts as
//! *gone*: after that time, or sooner if the mount is exiting. Refused connections do not shorten
//! the wait, because a firewall causes them too.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;

use crate::io::Io;

/// While a wait lasts, the leader repeats its notice more often than this.
const NOTICE_GAP: Duration = limits::ATTEMPT_TIMEOUT.saturating_mul(3);

impl Io {
    /// Until when a call with this deadline waits for space. A full cluster does answer, so the
    /// call gets only the time for space, from its last progress or the end of a long wait.
    pub(crate) fn space_deadline(&self, deadline: Time) -> Time {
        let space = self.timeouts.space;
        let after_progress = deadline - (self.timeouts.call - space);
        after_progress.max(self.patience.waited_until + space).min(deadline)
    }

    /// Whether calls are to keep waiting, because the leader has just asked for that.
    pub(crate) fn awaits_silent_client(&self) -> bool {
        self.timeouts.outwaits_silent_clients && self.patience.notices.is_some()
    }

    /// See [`crate::Core::begin_exit`].
    pub(crate) fn begin_exit(&mut self) {
        self.timeouts = self.timeouts.at_exit();
        self.patience.exit_began_at.get_or_insert(self.now);
    }

    pub(crate) fn leader_silence(&self) -> Duration {
        self.patience.heard_at.map_or(Duration::ZERO, |at| self.now.since(at))
    }

    /// Updates the state of both waits. Returns whether the cluster is gone.
    pub(crate) fn check_waits(&mut self) -> bool {
        let now = self.now;
        let is_over = |(_, last): &mut (Time, Time)| now.since(*last) > NOTICE_GAP;
        if let Some((first, last)) = self.patience.notices.take_if(is_over) {
            let seconds = last.since(first).as_secs();
            tracing::warn!(seconds, "stopped waiting for a client that was not responding");
        }

        let silence = self.leader_silence();
        let is_outage = silence > limits::SESSION_LEASE && self.config.caches && self.is_ready();
        if is_outage {
            self.patience.waited_until = now;
            if !std::mem::replace(&mut self.patience.is_in_outage, true) {
                let timeout = self.timeouts.call;
                tracing::warn!(?timeout, "the cluster is not responding; calls are waiting for it");
            }
        }

        match self.patience.exit_began_at {
            // The last flush gets its time even if the outage began long before.
            Some(began) => {
                let heard_at = self.patience.heard_at.unwrap_or(began);
                now.since(heard_at.max(began)) >= self.timeouts.outage
            }
            None => is_outage && silence >= self.timeouts.outage,
        }
    }
}
