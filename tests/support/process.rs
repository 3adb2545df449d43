//! Child processes: signals, cleanup, logs and memory usage.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::wait::{POLL_INTERVAL, wait_until};

/// A child process that is killed on drop, so that a failed test does not leak it.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        // Bounded wait: a process stuck in the kernel must not keep the test from reporting its
        // failure.
        let end = Instant::now() + Duration::from_secs(10);
        while matches!(self.0.try_wait(), Ok(None)) && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Runs `test` on a thread with its own descriptor table, which starts with only the standard
/// streams. `test` must not use descriptors that were opened outside it.
///
/// For tests that need a `close` to be the file's last. In the shared table, any child process that
/// another test starts keeps the file open until its `exec`.
pub fn with_private_descriptors<T: Send>(test: impl FnOnce() -> T + Send) -> T {
    let isolated = move || {
        // SAFETY: closes only this new thread's copies of the descriptors, which nothing owns.
        // Before Linux 5.9 the call fails, and the table stays shared.
        unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
        test()
    };
    let result = std::thread::scope(|scope| scope.spawn(isolated).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Streams the lines of the process's stdout.
pub(crate) fn stdout_lines(process: &mut KillOnDrop) -> mpsc::Receiver<String> {
    let stdout = process.0.stdout.take().expect("piped");
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            let _ = sender.send(line);
        }
    });
    lines
}

/// Sends a signal to a child process. For SIGSTOP, also waits until all its threads have stopped:
/// kill(2) does not, and on a busy machine they can run for milliseconds longer.
pub fn send_signal(pid: u32, signal: i32) {
    // SAFETY: no pointers are passed. The child has not been reaped, so its PID is still valid.
    unsafe { libc::kill(pid as libc::pid_t, signal) };
    if signal == libc::SIGSTOP {
        wait_until(Duration::from_secs(10), "every thread has stopped", || {
            all_threads_stopped(pid)
        });
    }
}

/// Whether every thread is stopped, dead or in uninterruptible sleep.
fn all_threads_stopped(pid: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return true };
    threads.flatten().all(|thread| {
        // The format is "id (name) state ...", where the name may contain any character. The text
        // is empty if the thread just exited.
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['T', 't', 'D', 'Z', 'X']))
    })
}

/// Waits for a process to exit without closing its stdin. Kills it and panics on timeout.
pub fn wait_child(child: &mut Child, timeout: Duration, what: &str) -> ExitStatus {
    let end = Instant::now() + timeout;
    loop {
        if let Some(status) = child.try_wait().expect("child status") {
            return status;
        }
        if Instant::now() >= end {
            let _ = child.kill();
            let _ = child.wait();
            panic!("timed out after {timeout:?} waiting until: {what}");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints the tail of a log if the test is failing, before the log is deleted.
pub(crate) fn print_log_on_panic(name: &str, log: &Path) {
    if std::thread::panicking() {
        let text = fs::read_to_string(log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let end = &lines[lines.len().saturating_sub(40)..];
        eprintln!("--- log tail of {name}:\n{}", end.join("\n"));
    }
}

/// The resident set size of a process.
pub fn resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

/// The peak resident set size of a process.
pub fn peak_resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("process exists");
    let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("process is alive");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
}
