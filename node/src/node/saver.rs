//! The state of a node with `--saves`: what it reports to the leader, and when it runs the task
//! that the leader has ordered. The driver runs the tasks, one at a time.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::wire::internal::saves::{Order, SaveId, SaverReport, Task, TaskProgress};

/// How often a saver reports to the leader, and gets an order.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest pause before a task is repeated, unless it has succeeded.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest pause before a saver that is not in charge checks its directory again.
const INSPECT_INTERVAL: Duration = Duration::from_secs(60);
/// A save is overdue if it runs this much longer than two intervals.
const OVERDUE_MARGIN: Duration = Duration::from_secs(60);

pub(crate) struct Saver {
    /// The time between two saves.
    every: Duration,
    report: SaverReport,
    report_at: Time,
    /// The leader's latest order, until it is started.
    order: Option<Order>,
    /// The running task, and when it started.
    running: Option<(Order, Time)>,
    /// When the last task may be repeated.
    repeat_at: Time,
    has_met_old_leader: bool,
}

impl Saver {
    pub fn new(directory: String, every: Duration, is_listed: bool) -> Self {
        let report = SaverReport { directory, is_listed, ..SaverReport::default() };
        Saver {
            every,
            report,
            report_at: Time(0),
            order: None,
            running: None,
            repeat_at: Time(0),
            has_met_old_leader: false,
        }
    }

    pub fn next_deadline(&self) -> Time {
        self.report_at
    }

    /// Returns a report if one is due.
    pub fn poll_report(&mut self, now: Time) -> Option<SaverReport> {
        if now < self.report_at {
            return None;
        }
        self.report_at = now + REPORT_INTERVAL;
        let limit = 2 * self.every + OVERDUE_MARGIN;
        let is_overdue = self.running.as_ref().is_some_and(|(_, start)| now.since(*start) > limit);
        Some(SaverReport { is_overdue, ..self.report.clone() })
    }

    pub fn on_order(&mut self, order: Option<Order>) {
        self.order = order.filter(|_| self.running.is_none());
    }

    /// Called when the leader's release has no automatic saves, so that its status cannot warn.
    pub fn on_old_leader(&mut self) {
        if !std::mem::replace(&mut self.has_met_old_leader, true) {
            tracing::warn!("nothing is saved or restored until all nodes run this release");
        }
    }

    /// Called at a stop signal. The machine may lose power before the final save, so save now too.
    pub fn hurry(&mut self) {
        self.repeat_at = Time(0);
    }

    /// Returns the task to start now, if any.
    pub fn poll_task(&mut self, now: Time) -> Option<Order> {
        let order = self.order.take()?;
        let is_repeat = self.report.last.as_ref().is_some_and(|last| {
            last.cluster == order.cluster
                && match (&last.task, &order.task) {
                    (Task::Save(_), Task::Save(_)) => last.index >= order.wanted,
                    (before, task) => before == task && last.version == order.version,
                }
        });
        if is_repeat && now < self.repeat_at {
            return None;
        }
        self.running = Some((order.clone(), now));
        self.on_progress(TaskProgress::default());
        Some(order)
    }

    pub fn on_progress(&mut self, progress: TaskProgress) {
        self.report.progress = Some(progress);
    }

    pub fn on_finished(&mut self, now: Time, result: Result<SaveId, String>) {
        let Some((order, start)) = self.running.take() else { return };
        // Pause for as long as the attempt took, which leaves room for a restore by hand.
        self.repeat_at = now + RETRY_DELAY.max(now.since(start));
        match (&order.task, &result) {
            (Task::Save(_), Ok(save)) => {
                tracing::info!(save = save.name, "saved the files");
                self.repeat_at = now + self.every;
            }
            (Task::Inspect, Ok(_)) => self.repeat_at = now + self.every.min(INSPECT_INTERVAL),
            (Task::Restore, Ok(save)) => tracing::info!(save = save.name, "the files are in place"),
            (task, Err(error)) if self.report.error.as_ref() != Some(error) => {
                let action = if matches!(task, Task::Save(_)) { "save" } else { "restore" };
                tracing::error!("cannot {action} the files, retrying: {error}");
            }
            _ => {}
        }
        let report = &mut self.report;
        (report.last, report.progress) = (Some(order), None);
        report.error = result.map(|newest| report.newest = Some(newest)).err();
        self.report_at = now;
    }
}
