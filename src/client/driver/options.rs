//! Driver settings: the number of worker threads, and the measurement of serial CPU time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dfs_proto::random::Random;

/// Maximum number of worker threads.
pub const THREADS_MAX: usize = 32;
/// The environment variable that overrides the default number of worker threads.
pub const THREADS_VARIABLE: &str = "DFS_THREADS";
/// With fewer cores, handing work to another thread costs more than it gains.
const CORES_MIN: usize = 4;
const DEFAULT_THREADS_MAX: usize = 8;
/// [`LockTime`] measures one in this many acquisitions.
const SAMPLING_PERIOD: u32 = 16;

/// Settings for [`super::spawn_with`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Number of worker threads, capped at [`THREADS_MAX`]. If they cannot all be started, the
    /// driver logs a warning and uses none.
    pub threads: usize,
    /// Estimates the CPU time under the state machine's lock. Costs two system calls for one in 16
    /// acquisitions.
    pub lock_time: Option<LockTime>,
}

/// Total CPU time spent under a state machine's lock. No number of threads can speed up this part
/// of the work. Clones share one counter.
#[derive(Clone, Debug, Default)]
pub struct LockTime(Arc<AtomicU64>);

impl LockTime {
    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }

    /// Whether to measure the next acquisition. The choice is random, because workloads are
    /// periodic: a fixed stride could always hit the same kind of request.
    pub(super) fn takes_sample(random: &mut Random) -> bool {
        random.chance(1, SAMPLING_PERIOD.into())
    }

    pub(super) fn add_sample(&self, time: Duration) {
        self.0.fetch_add((time * SAMPLING_PERIOD).as_nanos() as u64, Ordering::Relaxed);
    }
}

/// Parses a number of worker threads.
pub fn parse_threads(text: &str) -> Result<usize, String> {
    let threads = text.parse().ok().filter(|threads| *threads <= THREADS_MAX);
    threads.ok_or_else(|| format!("expected a number of threads from 0 to {THREADS_MAX}"))
}

/// The default number of worker threads, given the value of [`THREADS_VARIABLE`]. If the variable
/// is unset, the number depends on how many cores the CPU affinity and cgroup quota allow.
pub fn default_threads(variable: Option<String>) -> Result<usize, String> {
    match variable.filter(|text| !text.is_empty()) {
        Some(text) => {
            parse_threads(&text).map_err(|error| format!("{THREADS_VARIABLE}={text}: {error}"))
        }
        None => Ok(threads_for(std::thread::available_parallelism().map_or(1, usize::from))),
    }
}

fn threads_for(cores: usize) -> usize {
    if cores < CORES_MIN { 0 } else { (cores / 2).min(DEFAULT_THREADS_MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_samples_estimate_the_lock_time() {
        let (time, mut random) = (LockTime::default(), Random::new(1));
        let samples = (0..160_000).filter(|_| LockTime::takes_sample(&mut random));
        let mut count = 0;
        for index in samples {
            time.add_sample(Duration::from_micros(if index % 16 == 0 { 17 } else { 1 }));
            count += 1;
        }
        assert!(count < 11_000, "{count} samples");
        assert!((288..352).contains(&time.total().as_millis()), "{time:?} instead of 320 ms");
    }

    #[test]
    fn default_follows_cores_unless_overridden() {
        assert_eq!([1, 2, 3, 4, 8, 16, 192].map(threads_for), [0, 0, 0, 2, 4, 8, 8]);
        let with = |text: &str| default_threads(Some(text.into())).ok();
        assert_eq!(["0", "32", "33", "-1", "all"].map(with), [Some(0), Some(32), None, None, None]);
        assert_eq!(with(""), default_threads(None).ok());
    }
}
