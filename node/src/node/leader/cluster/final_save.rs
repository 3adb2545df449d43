//! Holds back the release of the saver, and the steps of a shutdown, until the files are saved.
//!
//! A shutdown saves twice. The first save leaves the cluster usable if it fails. The second, after
//! writes have stopped, has little left to do.
//!
//! A save skips a silent mount, so the shutdown waits for that mount's grace period, and saves
//! again if it returns. Otherwise `dfs shutdown` fails. Signalled nodes cannot refuse to stop, so
//! they exit with a save that is marked as partial.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::{NodeId, SessionId};
use dfs_proto::wire::saves::{SavesReport, Task};

use crate::namespace::{Namespace, Shutdown, ShutdownStep};
use crate::node::io::Io;
use crate::node::leader::coherence::caching::Caching;

/// How often the leader logs why it waits.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// What has become of the mounts that a save has skipped. If they differ, the last variant counts.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Absence {
    #[default]
    None,
    /// The process has exited, so waiting would save nothing.
    Exited,
    /// The grace period is over, but the mount may still have its changes.
    Overdue,
    Awaited,
}

#[derive(Default)]
pub(crate) struct FinalSave {
    /// The saver and the step that wait for a save, which must be ordered at this log index or
    /// later.
    release: Option<(NodeId, u64)>,
    shutdown: Option<(ShutdownStep, u64)>,
    /// Whether `dfs shutdown --no-save` has been run.
    pub is_waived: bool,
    report_at: Time,
    /// The sessions that a snapshot has skipped, for as long as the next one would too.
    skipped: BTreeSet<SessionId>,
    absence: Absence,
    /// Whether a shutdown has waited for them in the last round.
    is_waiting: bool,
}

impl FinalSave {
    /// See `Order::wanted`.
    pub(crate) fn wanted(&self) -> u64 {
        let release = self.release.map_or(0, |(_, index)| index);
        release.max(self.shutdown.map_or(0, |(_, index)| index))
    }

    /// Called in each round, before [`Self::may_take`].
    pub(crate) fn watch_skipped(&mut self, io: &Io, namespace: &Namespace, caching: &mut Caching) {
        self.skipped.append(&mut caching.newly_skipped);
        let leases = &mut caching.leases;
        let count = self.skipped.len();
        self.skipped.retain(|it| leases.is_expired(io.now, *it) && namespace.may_buffer_any(*it));
        if self.skipped.len() < count {
            // The next step then orders a new save, which recalls the changes.
            self.shutdown = None;
        }

        let is_waiting = std::mem::take(&mut self.is_waiting);
        self.absence = Absence::None;
        for &session in &self.skipped {
            let left = leases.grace_left(io, namespace, session);
            let absence = match left {
                _ if io.absent_clients.has_exited(io.now, session) => Absence::Exited,
                Duration::ZERO => Absence::Overdue,
                _ => Absence::Awaited,
            };
            if is_waiting && absence == Absence::Awaited {
                leases.record_wait(io.now, session, left);
            }
            self.absence = self.absence.max(absence);
        }
    }

    /// Whether the saver `node`, which has handed over everything, may exit. It may after a failed
    /// or overdue save too, because the nodes that remain keep the files.
    pub(crate) fn may_release(
        &mut self,
        namespace: &Namespace,
        saves: &SavesReport,
        node: NodeId,
    ) -> bool {
        if saves.state.base.is_none() {
            return true;
        }
        self.release.take_if(|(earlier, _)| *earlier != node);
        let wanted = self.release.get_or_insert((node, namespace.applied())).1;
        let failed = saves.report.as_ref().filter(|report| report.error.is_some());
        let failed = failed.and_then(|report| report.last.as_ref());
        saves.state.saved >= Some(wanted)
            || saves.report.as_ref().is_some_and(|report| report.is_overdue)
            || failed.is_some_and(|last| matches!(last.task, Task::Save(_)) && last.index >= wanted)
    }

    /// Whether `dfs shutdown` must fail, because it would have to wait for the operator.
    pub(crate) fn blocks_shutdown(&self, saves: &SavesReport) -> bool {
        let lacks_mount = self.is_needed(saves) && self.absence == Absence::Overdue;
        lacks_mount || self.obstacle(saves).is_some()
    }

    /// Why the files cannot be saved for a shutdown, if that is known.
    fn obstacle(&self, saves: &SavesReport) -> Option<String> {
        let saver = saves.saver.as_ref().filter(|_| self.is_needed(saves))?;
        if saves.is_away {
            return Some(format!("{saver}, which saves them, is down"));
        }
        saves.report.as_ref()?.error.clone()
    }

    fn is_needed(&self, saves: &SavesReport) -> bool {
        let has_files = !saves.state.savers.is_empty() && !saves.state.is_closed;
        has_files && !self.is_waived && (saves.has_unsaved_changes || !saves.is_away)
    }

    /// Whether the shutdown may take this step.
    pub(crate) fn may_take(
        &mut self,
        now: Time,
        namespace: &Namespace,
        saves: &SavesReport,
        Shutdown { step, is_requested }: Shutdown,
    ) -> bool {
        if !self.is_needed(saves) {
            return true;
        }

        self.shutdown.take_if(|(earlier, _)| *earlier != step);
        let mut wanted = self.shutdown.get_or_insert((step, namespace.applied())).1;
        // Mounts may still flush. That ends, because a save recalls their delegations.
        if step == ShutdownStep::Released {
            wanted = wanted.max(namespace.last_change());
            self.shutdown = Some((step, wanted));
        }

        let obstacle = self.obstacle(saves);
        if let Some(obstacle) = obstacle.as_ref().filter(|_| now >= self.report_at) {
            self.report_at = now + REPORT_INTERVAL;
            tracing::error!(
                "cannot stop yet: the files are not saved: {obstacle}. A second signal or `dfs \
                 shutdown --no-save` discards the changes since the last save"
            );
        }

        // Signalled nodes may lose power at any time, so they stop writes and save before they
        // wait.
        self.is_waiting = match self.absence {
            Absence::None | Absence::Exited => false,
            Absence::Overdue => is_requested,
            Absence::Awaited => is_requested || step == ShutdownStep::Released,
        };
        let is_ready = obstacle.is_none() && saves.state.saved >= Some(wanted) && !self.is_waiting;

        let is_partial = step == ShutdownStep::Released && self.absence != Absence::None;
        if is_ready && is_partial && now >= self.report_at {
            self.report_at = now + REPORT_INTERVAL;
            let risks = namespace.mount_risks();
            let processes = self.skipped.iter().filter_map(|session| risks.process(*session));
            let hosts = Vec::from_iter(processes.map(|process| &process.host_name));
            tracing::warn!(?hosts, "the final save is partial, because mounts do not respond");
        }
        is_ready
    }
}
