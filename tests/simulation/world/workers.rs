//! Simulated worker threads: each piece of work finishes after a random delay, so work can complete
//! out of order.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_client::Job;
use dfs_mount::fs::requests::{CachePolicy, Context, Reply, Request};
use dfs_proto::random::Random;
use dfs_proto::time::Time;

/// Upper bound on the delay of most work. Longer delays model a preempted thread.
const USUAL_DELAY_MAX: Duration = Duration::from_micros(500);

#[derive(Clone, Copy, Debug)]
pub struct WorkerOptions {
    /// Minimum size of work that is offloaded to a worker. Much lower than in production, so that
    /// small workloads use the workers too.
    pub bytes_min: usize,
    pub delay_max: Duration,
    pub bug: Option<WorkerBug>,
}

impl Default for WorkerOptions {
    fn default() -> Self {
        WorkerOptions { bytes_min: 8, delay_max: Duration::from_millis(30), bug: None }
    }
}

/// A bug injected to prove that the simulator detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerBug {
    /// A read reply is reported as sent before the kernel has it.
    ReplyReportedEarly,
    /// A chunk gets the hash of another one.
    HashesSwapped,
}

/// Work that a thread does without holding the state machine's lock.
pub enum Work {
    Job(Job),
    /// Copies a write request and passes it to the file system.
    Request(u64, Context, Request),
    /// Sends a read reply to the kernel.
    Reply(u64, Reply, CachePolicy),
    /// Reacquires the lock to report that the reply was sent.
    ReplySent(u64),
}

/// The workers of one process. They stay idle unless the process has called `enable_jobs`.
pub struct Workers {
    pub options: Option<WorkerOptions>,
    running: BTreeMap<Time, Work>,
    random: Random,
}

impl Workers {
    pub fn new(options: Option<WorkerOptions>, seed: u64) -> Self {
        Workers { options, running: BTreeMap::new(), random: Random::new(seed ^ 0x776f_726b) }
    }

    pub fn has_bug(&self, bug: WorkerBug) -> bool {
        self.options.is_some_and(|options| options.bug == Some(bug))
    }

    pub fn start(&mut self, now: Time, mut work: Work) {
        if self.has_bug(WorkerBug::HashesSwapped)
            && let (Work::Job(job), Some(Work::Job(other))) =
                (&mut work, self.running.values_mut().next())
        {
            job.swap_hashes(other);
        }
        let options = self.options.expect("jobs are enabled");
        let limit = if self.random.chance(1, 10) { options.delay_max } else { USUAL_DELAY_MAX };
        let mut at = Time(now.0 + self.random.below(limit.as_nanos() as u64));
        while self.running.contains_key(&at) {
            at.0 += 1;
        }
        self.running.insert(at, work);
    }

    pub fn next_deadline(&self) -> Time {
        self.running.keys().next().copied().unwrap_or(Time::NEVER)
    }

    pub fn take_finished(&mut self, now: Time) -> Option<Work> {
        self.running.first_entry().filter(|first| *first.key() <= now).map(|first| first.remove())
    }
}
