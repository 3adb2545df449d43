//! Progress reporting on stderr for bulk copies: a live status line on a terminal, or periodic log
//! lines otherwise.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::wire::saves::{TaskOutput, TaskProgress};
use dfs_runtime::clock;
use indicatif::{ProgressBar, ProgressStyle};

use crate::interrupt;
use crate::output::format::{files_text, size_text};

/// Interval between log lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
const DRAW_INTERVAL: Duration = Duration::from_millis(200);

static REPORTS_TO_NODE: AtomicBool = AtomicBool::new(false);

/// Makes this process print its progress for the node that started it.
pub(crate) fn report_to_node() {
    REPORTS_TO_NODE.store(true, Ordering::Relaxed);
}

pub(crate) fn print_for_node(output: &TaskOutput) {
    let _ = writeln!(io::stdout(), "{}", serde_json::to_string(output).unwrap_or_default());
}

pub(crate) struct Progress {
    /// Hidden if stderr is not a terminal.
    bar: ProgressBar,
    files: u64,
    bytes: u64,
    total: Option<u64>,
    started: Time,
    last_logged: Time,
}

impl Progress {
    /// `total` is the number of bytes to copy, if known.
    pub(crate) fn new(total: Option<u64>) -> Self {
        let bar = ProgressBar::new_spinner();
        if !bar.is_hidden() {
            draw(&bar, total);
        }
        let now = clock::now();
        Progress { bar, files: 0, bytes: 0, total, started: now, last_logged: now }
    }

    /// Reports progress only on a terminal. For commands that run from cron, which mails any output
    /// to the user.
    pub(crate) fn on_terminal(total: Option<u64>) -> Self {
        let mut progress = Self::new(total);
        let is_reported = REPORTS_TO_NODE.load(Ordering::Relaxed);
        progress.last_logged = if is_reported { Time(0) } else { Time::NEVER };
        progress
    }

    /// Shows nothing.
    pub(crate) fn silent() -> Self {
        Progress {
            bar: ProgressBar::hidden(),
            files: 0,
            bytes: 0,
            total: None,
            started: clock::now(),
            last_logged: Time::NEVER,
        }
    }

    /// Records additional completed files and bytes.
    pub(crate) fn add(&mut self, files: u64, bytes: u64) {
        self.files += files;
        self.bytes += bytes;
        self.bar.inc(bytes);
        if !self.bar.is_hidden() {
            self.bar.set_message(self.files.to_string());
            return;
        }
        let now = clock::now();
        if REPORTS_TO_NODE.load(Ordering::Relaxed) && now.since(self.last_logged) >= DRAW_INTERVAL {
            self.last_logged = now;
            let (files, bytes, total_bytes) = (self.files, self.bytes, self.total);
            print_for_node(&TaskOutput::Progress(TaskProgress { files, bytes, total_bytes }));
        } else if now.since(self.last_logged) >= LINE_INTERVAL {
            self.last_logged = now;
            let rate = self.bytes as f64 / now.since(self.started).as_secs_f64();
            let done = files_text(self.files, self.bytes);
            let rate = size_text(rate as u64);
            // Failing to log progress must not fail the command.
            let _ = writeln!(io::stderr(), "dfs: {done} so far, {rate}/s");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Runs `work`. If progress is shown on a terminal, `count` computes the total bytes on another
/// thread. `count` receives a function that tells whether the total is still needed, and should
/// give up with `None` once it is not.
pub(crate) fn with_total<R>(
    mut progress: Progress,
    count: impl Fn(&dyn Fn() -> bool) -> Option<u64> + Sync,
    work: impl FnOnce(&mut Progress) -> R,
) -> R {
    let bar = progress.bar.clone();
    if bar.is_hidden() {
        return work(&mut progress);
    }
    thread::scope(|scope| {
        let counter =
            scope.spawn(|| count(&|| !bar.is_finished()).map(|total| draw(&bar, Some(total))));
        let done = work(&mut progress);
        // Stop the counting thread, which may be blocked on an unresponsive cluster.
        bar.finish_and_clear();
        if !counter.is_finished() {
            interrupt::cancel_calls();
        }
        done
    })
}

fn draw(bar: &ProgressBar, total: Option<u64>) {
    let line = match total {
        Some(_) => "{msg} files, {bytes} of {total_bytes}, {binary_bytes_per_sec}, {eta} left",
        None => "{msg} files, {bytes}, {binary_bytes_per_sec}",
    };
    if let Some(total) = total {
        bar.set_length(total);
    }
    if let Ok(style) = ProgressStyle::with_template(line) {
        bar.set_style(style);
    }
    bar.enable_steady_tick(DRAW_INTERVAL);
}
