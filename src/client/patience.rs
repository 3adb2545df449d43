//! Tracks the two long waits of a client, and logs when they start and end: for a cluster that does
//! not respond, and for a silent client that holds something.
//!
//! A mount's calls outlast an outage of two minutes. They stop waiting once the cluster counts as
//! *gone*: after that time, or sooner if its nodes have exited or the mount is exiting.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::wire::internal::patience::{MOUNT_OP_TIMEOUT, brief_timeout};

use crate::io::Io;

/// While a wait lasts, the leader repeats its notice more often than this.
const NOTICE_GAP: Duration = limits::ATTEMPT_TIMEOUT.saturating_mul(3);
/// If the voters were replaced during an outage, the client finds their successors within this
/// time.
const REDISCOVERY_TIME: Duration = Duration::from_secs(5);

impl Io {
    /// See [`brief_timeout`].
    pub(crate) fn brief_timeout(&self) -> Duration {
        if self.config.caches {
            brief_timeout(self.config.op_timeout)
        } else {
            self.config.op_timeout
        }
    }

    pub(crate) fn brief_deadline(&self) -> Time {
        self.now + self.brief_timeout()
    }

    /// Until when a call with this deadline waits for space. A full cluster does answer, so the
    /// call gets only the brief timeout, from its last progress or the end of a long wait.
    pub(crate) fn space_deadline(&self, deadline: Time) -> Time {
        let brief = self.brief_timeout();
        let after_progress = deadline - (self.config.op_timeout - brief);
        after_progress.max(self.patience.waited_until + brief).min(deadline)
    }

    /// Whether the timeout is the default. One that the user has chosen bounds every wait.
    fn has_default_timeout(&self) -> bool {
        let default = if self.config.caches { MOUNT_OP_TIMEOUT } else { limits::OP_TIMEOUT };
        self.config.op_timeout == default
    }

    /// Whether calls are to keep waiting, because the leader has just asked for that.
    pub(crate) fn awaits_silent_client(&self) -> bool {
        self.has_default_timeout() && self.patience.notices.is_some()
    }

    /// See [`crate::core::begin_exit`].
    pub(crate) fn begin_exit(&mut self) {
        if self.config.op_timeout != self.brief_timeout() {
            self.config.op_timeout = self.brief_timeout();
            self.patience.exit_began_at = Some(self.now);
        }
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
        if silence <= limits::SESSION_LEASE || !self.config.caches || !self.is_ready() {
            return false;
        }
        let timeout = self.config.op_timeout;
        self.patience.waited_until = now;
        if !std::mem::replace(&mut self.patience.is_in_outage, true) {
            tracing::warn!(?timeout, "the cluster is not responding; calls are waiting for it");
        }

        if let Some(began) = self.patience.exit_began_at {
            return silence.min(now.since(began)) >= timeout;
        }
        let has_exited = self.has_default_timeout() && self.has_quorum_exited();
        has_exited || (MOUNT_OP_TIMEOUT..=silence).contains(&timeout)
    }

    /// Nodes keep their log in memory, so such a cluster cannot come back.
    fn has_quorum_exited(&mut self) -> bool {
        let voters = self.map.as_ref().map(|map| map.voters.clone()).unwrap_or_default();
        for &voter in &voters {
            if self.has_exited(voter) {
                self.patience.exited.insert(voter);
            }
        }

        let remaining = voters.iter().filter(|it| !self.patience.exited.contains(it)).count();
        if remaining > voters.len() / 2 {
            self.patience.quorum_exited_at = None;
            return false;
        }

        let since = *self.patience.quorum_exited_at.get_or_insert(self.now);
        self.now.since(since) >= REDISCOVERY_TIME
    }
}
