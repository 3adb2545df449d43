//! Waits until application threads that a reply has woken have had a CPU.
#![allow(clippy::disallowed_methods)] // This module is not simulated, so it may sleep.

use std::time::Duration;

use dfs_proto::limits;

const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// A thread that starves for this long is given up on, so that it cannot make others' calls fail.
const WAIT_MAX: Duration = Duration::from_secs(limits::OP_TIMEOUT.as_secs() / 4);

/// Blocks until each thread has been seen asleep, has used CPU time, or is gone.
pub(super) fn until_run(threads: Vec<u32>) {
    let mut runnable: Vec<(u32, u64)> =
        threads.into_iter().filter_map(|thread| Some((thread, cpu_time(thread)?))).collect();
    let mut waited = Duration::ZERO;
    while !runnable.is_empty() && waited < WAIT_MAX {
        let pause = POLL_INTERVAL + waited / 4;
        std::thread::sleep(pause);
        waited += pause;
        runnable.retain(|&(thread, before)| cpu_time(thread) == Some(before));
    }
}

/// The CPU time of a thread in clock ticks, if it is runnable.
fn cpu_time(thread: u32) -> Option<u64> {
    // Unlike `status`, `stat` blocks while its process is in exec(2), which may wait for the mount.
    let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
    String::from_utf8_lossy(&status).contains("\nState:\tR").then_some(())?;
    let stat = std::fs::read(format!("/proc/{thread}/task/{thread}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let user_and_system = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
    user_and_system.map(|ticks| ticks.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_runnable_threads_are_awaited() {
        let own = nix::unistd::gettid().as_raw() as u32;
        let before = cpu_time(own).expect("this thread is running");
        let waiter = std::thread::spawn(move || until_run(vec![own, u32::MAX]));
        while cpu_time(own) == Some(before) {}
        waiter.join().unwrap();
        let observer = std::thread::spawn(move || while cpu_time(own).is_some() {});
        observer.join().unwrap();
        assert!(cpu_time(own) > Some(before));
    }
}
