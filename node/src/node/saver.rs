//! The state of a node with `--saves`: what it reports to the leader, and when it runs the task
//! that the leader has ordered. In between, it inspects its directory. The driver runs the tasks,
//! one at a time.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::wire::saves::{Order, SaveId, SaveNotes, SaverReport, Task, TaskProgress};

/// How often a saver reports to the leader, and gets an order.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest pause before a task is repeated, unless it has succeeded.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest pause before a saver checks its directory again.
const INSPECT_INTERVAL: Duration = Duration::from_secs(60);
/// A save is overdue if it runs this much longer than two intervals.
const OVERDUE_MARGIN: Duration = Duration::from_secs(60);

/// Schedules the tasks of one saver.
#[derive(Default)]
pub struct Saver {
    /// The time between two saves.
    every: Duration,
    report: SaverReport,
    report_at: Time,
    /// The leader's latest order, until it is started.
    order: Option<Order>,
    /// The running task, and when it started.
    running: Option<(Order, Time)>,
    /// The log index of the last save that it has tried since it was put in charge.
    tried: Option<u64>,
    /// Whether the directory has had a current save, and has not lost it since.
    was_current: bool,
    /// When the last task may be repeated if it has not had the desired result.
    retry_at: Time,
    save_at: Time,
    inspect_at: Time,
    scrub_at: Time,
    /// When the first of the current run of attempts to heal has failed.
    unhealed_since: Option<Time>,
}

impl Saver {
    pub(crate) fn new(directory: String, every: Duration, is_listed: bool) -> Self {
        let report = SaverReport { directory, is_listed, ..SaverReport::default() };
        Saver { every, report, ..Saver::default() }
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.report_at
    }

    /// Returns a report if one is due.
    pub(crate) fn poll_report(&mut self, now: Time) -> Option<SaverReport> {
        if now < self.report_at {
            return None;
        }
        self.report_at = now + REPORT_INTERVAL;
        Some(SaverReport { is_overdue: self.is_overdue(now), ..self.report.clone() })
    }

    fn is_overdue(&self, now: Time) -> bool {
        let limit = 2 * self.every + OVERDUE_MARGIN;
        self.running.as_ref().is_some_and(|(_, start)| now.since(*start) > limit)
    }

    pub(crate) fn on_order(&mut self, order: Option<Order>) {
        self.order = order.filter(|_| self.running.is_none());
    }

    /// Called at a stop signal. The machine may lose power before the final save, so save now too.
    pub(crate) fn hurry(&mut self) {
        self.save_at = Time(0);
    }

    /// Returns the task to start now, if any.
    pub fn poll_task(&mut self, now: Time) -> Option<Order> {
        let mut order = self.order.take()?;
        if self.report.last.take_if(|last| last.cluster != order.cluster).is_some() {
            (self.tried, self.was_current) = (None, false);
        }
        self.tried.take_if(|_| !matches!(order.task, Task::Save(_)));
        let lacks_save = match &order.task {
            Task::Save(save) | Task::Copy(save) => {
                self.was_current |= self.has(save);
                !self.has(save)
            }
            Task::Inspect | Task::Restore => false,
        };
        self.report.is_behind = lacks_save && !self.was_current;
        order.task = self.due_task(now, &order, lacks_save)?;
        self.running = Some((order.clone(), now));
        self.on_progress(TaskProgress::default());
        Some(order)
    }

    /// Whether the last task found this save intact, or a later one of this cluster.
    fn has(&self, save: &SaveId) -> bool {
        let SaverReport { last: Some(last), newest: Some(newest), error: None, notes, .. } =
            &self.report
        else {
            return false;
        };
        let is_later = newest.name > save.name && newest.cluster == last.cluster;
        (newest.name == save.name || is_later) && !newest.name.is_empty() && !notes.is_damaged
    }

    fn due_task(&self, now: Time, order: &Order, lacks_save: bool) -> Option<Task> {
        let Some(last) = &self.report.last else { return Some(order.task.clone()) };
        let is_new = (&last.task, last.version) != (&order.task, order.version);
        let may_retry = now >= self.retry_at;
        let is_due = match order.task {
            Task::Inspect => is_new || may_retry && self.report.error.is_some(),
            Task::Restore => is_new || may_retry,
            Task::Copy(_) => lacks_save && (is_new || may_retry),
            Task::Save(_) => {
                self.tried < Some(order.wanted) || now >= self.save_at || lacks_save && may_retry
            }
        };
        if is_due {
            return Some(order.task.clone());
        }
        // An inspection replaces the last result, so that must have been recorded, and not be an
        // error that only a write would meet again.
        let may_inspect = match order.task {
            Task::Restore => false,
            Task::Save(_) => !lacks_save && last.task != order.task,
            Task::Inspect | Task::Copy(_) => !lacks_save,
        };
        // Only a standby that has looked since the state last changed can take over.
        let is_outdated = matches!(order.task, Task::Copy(_)) && last.version != order.version;
        (may_inspect && (now >= self.inspect_at || is_outdated)).then_some(Task::Inspect)
    }

    /// Whether the running task should scrub. A directory is scrubbed once per interval even if
    /// nothing is saved.
    pub fn should_scrub(&self) -> bool {
        let running = self.running.as_ref();
        running.is_some_and(|(order, start)| order.task != Task::Inspect || *start >= self.scrub_at)
    }

    /// Whether an inspection should retry the healing. More saves would displace older ones.
    pub fn should_heal(&self) -> bool {
        self.report.notes.needs_healing
    }

    pub(crate) fn on_progress(&mut self, progress: TaskProgress) {
        self.report.progress = Some(progress);
    }

    /// Takes the result of the running task: the newest save in the directory, or an error.
    pub fn on_finished(&mut self, now: Time, result: Result<(SaveId, SaveNotes), String>) {
        if self.should_scrub() {
            self.scrub_at = now + self.every;
        }
        let was_overdue = self.is_overdue(now);
        let Some((order, start)) = self.running.take() else { return };
        // Pause for as long as the attempt took, which leaves room for a restore by hand.
        self.retry_at = now + RETRY_DELAY.max(now.since(start));
        self.inspect_at = now + self.every.clamp(RETRY_DELAY, INSPECT_INTERVAL);
        if let Task::Save(_) = order.task {
            self.tried = Some(order.index);
            self.save_at = if result.is_ok() { now + self.every } else { self.retry_at };
        }
        let error = result.map(|(save, notes)| self.on_success(&order, save, notes)).err();
        if let Some(text) = error.as_ref().filter(|_| error != self.report.error) {
            let action = match order.task {
                Task::Inspect => "read the saves",
                Task::Restore => "restore the files",
                Task::Save(_) | Task::Copy(_) => "save the files",
            };
            tracing::error!("cannot {action}, retrying: {text}");
        }
        if was_overdue {
            // Other savers may have gone on meanwhile. The next order shows that.
            (self.was_current, self.report.is_behind) = (false, true);
        }
        self.unhealed_since = self.should_heal().then(|| self.unhealed_since.unwrap_or(now));
        if let Some(since) = self.unhealed_since {
            // Exponential backoff.
            self.inspect_at = self.inspect_at.min(self.retry_at + now.since(since));
        }
        self.report.error = error;
        (self.report.last, self.report.progress) = (Some(order), None);
        self.report_at = now;
    }

    fn on_success(&mut self, order: &Order, save: SaveId, mut notes: SaveNotes) {
        let report = &mut self.report;
        let name = &save.name;
        let is_same = report.newest.as_ref() == Some(&save);
        match order.task {
            Task::Restore if name.is_empty() => {
                tracing::warn!("{} has no saves, so nothing is restored", report.directory)
            }
            Task::Restore => tracing::info!(save = name, "the files are in place"),
            Task::Save(_) if save.cluster == order.cluster => {
                tracing::info!(save = name, "saved the files")
            }
            Task::Copy(_) if notes.is_copy => tracing::info!(save = name, "saved a copy"),
            _ => {}
        }
        if let Some(lost) = report.newest.as_ref().filter(|before| before.name > *name) {
            tracing::error!("save {} has disappeared from {}", lost.name, report.directory);
            self.was_current = false;
        }
        let before = &report.notes;
        if let Some(warning) = notes.warning.as_ref().filter(|_| !is_same || notes != *before) {
            tracing::warn!("save {name} {warning}");
        }
        // Only the task that wrote the save knows whether it fits into the cluster.
        if is_same && order.task != Task::Restore && !before.is_damaged {
            notes.warning = notes.warning.or(before.warning.clone());
        }
        report.is_behind &= order.task == Task::Inspect || save.cluster != order.cluster;
        (report.newest, report.notes) = (Some(save), notes);
    }
}
