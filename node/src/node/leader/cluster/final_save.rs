//! Holds back the release of the saver, and the steps of a shutdown, until the files are saved.
//!
//! A shutdown saves twice. The first save leaves the cluster usable if it fails. The second, after
//! writes have stopped, has little left to do.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::internal::saves::{SavesReport, Task};

use crate::namespace::{Namespace, ShutdownStep};

/// How often the leader logs why it waits.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct FinalSave {
    /// The saver and the step that wait for a save, which must be ordered at this log index or
    /// later.
    release: Option<(NodeId, u64)>,
    shutdown: Option<(ShutdownStep, u64)>,
    /// Whether `dfs shutdown --no-save` has been run.
    pub is_waived: bool,
    report_at: Time,
}

impl FinalSave {
    /// See `Order::wanted`.
    pub fn wanted(&self) -> u64 {
        let release = self.release.map_or(0, |(_, index)| index);
        release.max(self.shutdown.map_or(0, |(_, index)| index))
    }

    /// Whether the saver `node`, which has handed over everything, may exit. It may after a failed
    /// or overdue save too, because the nodes that remain keep the files.
    pub fn may_release(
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

    /// Why the files cannot be saved for a shutdown, if that is known.
    pub fn obstacle(&self, saves: &SavesReport) -> Option<String> {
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
    pub fn may_take(
        &mut self,
        now: Time,
        namespace: &Namespace,
        saves: &SavesReport,
        step: ShutdownStep,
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
        obstacle.is_none() && saves.state.saved >= Some(wanted)
    }
}
