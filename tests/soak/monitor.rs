//! State shared by the soak workers: the clock, the stop flag, failures and latency samples.
//!
//! A system call fails the test if it returns an unexpected error or exceeds the operation timeout.
//! Calls in flight are tracked too, so that a hung call can be reported without waiting for it.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dfs_proto::limits;

/// A system call that takes longer is considered hung.
const HANG_AFTER: Duration = Duration::from_secs(30);
/// An external program that runs longer is considered hung.
pub const PROGRAM_TIMEOUT: Duration = Duration::from_secs(180);
/// The p99.9 is checked only if there are this many samples.
const SAMPLES_MIN: usize = 2000;
/// Limit on p99.9 latency during a node crash.
const CRASH_LATENCY_MAX: Duration = Duration::from_secs(3);
/// Delay that a busy machine may add to a call.
const SLACK: Duration = Duration::from_secs(3);
/// Start time that means "no call in flight".
const IDLE: u64 = u64::MAX;

/// One system call of a worker, in nanoseconds since the soak began.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub started: u64,
    pub ended: u64,
    pub what: &'static str,
}

/// A worker or program that is monitored for hangs.
struct Watched {
    worker_name: String,
    limit: Duration,
    /// Start time of the call in flight, or [`IDLE`].
    since: Arc<AtomicU64>,
}

pub struct Run {
    started: Instant,
    over: AtomicBool,
    failures: Mutex<Vec<String>>,
    watched: Mutex<Vec<Watched>>,
    samples: Mutex<Vec<Sample>>,
    /// The periods in which calls are expected to wait.
    outages: Mutex<Vec<std::ops::Range<u64>>>,
    /// How often each program and check has run.
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl Run {
    pub fn new() -> Arc<Self> {
        Arc::new(Run {
            started: Instant::now(),
            over: AtomicBool::new(false),
            failures: Mutex::default(),
            watched: Mutex::default(),
            samples: Mutex::default(),
            outages: Mutex::default(),
            counts: Mutex::default(),
        })
    }

    /// Nanoseconds since the start of the run, comparable across workers.
    pub fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    pub fn begin_outage(&self, duration: Duration) {
        let outage = self.now()..self.now() + duration.as_nanos() as u64;
        self.outages.lock().expect("the lock is not poisoned").push(outage);
    }

    /// The time since `started`, apart from outages.
    fn age(&self, started: u64) -> Duration {
        let now = self.now();
        let outages = self.outages.lock().expect("the lock is not poisoned");
        let overlaps =
            outages.iter().map(|it| it.end.min(now).saturating_sub(it.start.max(started)));
        Duration::from_nanos(now.saturating_sub(started).saturating_sub(overlaps.sum()))
    }

    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Asks the workers to stop.
    pub fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    /// Records and prints a failure, and ends the soak.
    pub fn fail(&self, what: String) {
        println!("{:>8.3} s  FAILED  {what}", self.started.elapsed().as_secs_f64());
        self.failures.lock().expect("the lock is not poisoned").push(what);
        self.end();
    }

    /// Prints a timestamped line.
    pub fn log(&self, what: &str) {
        println!("{:>8.3} s  {what}", self.started.elapsed().as_secs_f64());
    }

    pub fn failures(&self) -> Vec<String> {
        self.failures.lock().expect("the lock is not poisoned").clone()
    }

    pub fn count(&self, what: &'static str) {
        *self.counts.lock().expect("the lock is not poisoned").entry(what).or_default() += 1;
    }

    pub fn counted(&self) -> BTreeMap<&'static str, u64> {
        self.counts.lock().expect("the lock is not poisoned").clone()
    }

    /// Creates the call recorder for one worker.
    pub fn calls(self: &Arc<Self>, worker_name: &str) -> Calls {
        Calls {
            run: self.clone(),
            worker_name: worker_name.to_string(),
            since: self.watch(worker_name, HANG_AFTER),
            samples: Vec::new(),
        }
    }

    /// Registers a watchdog. The caller stores each call's start time, or [`IDLE`], in the returned
    /// cell.
    fn watch(&self, worker_name: &str, limit: Duration) -> Arc<AtomicU64> {
        let since = Arc::new(AtomicU64::new(IDLE));
        self.watched.lock().expect("the lock is not poisoned").push(Watched {
            worker_name: worker_name.to_string(),
            limit,
            since: since.clone(),
        });
        since
    }

    /// Runs `work` under the watchdog for external programs.
    pub fn watch_program<T>(&self, worker_name: &str, work: impl FnOnce() -> T) -> T {
        let since = self.watch(worker_name, PROGRAM_TIMEOUT);
        since.store(self.now(), Ordering::Relaxed);
        let result = work();
        since.store(IDLE, Ordering::Relaxed);
        self.watched
            .lock()
            .expect("the lock is not poisoned")
            .retain(|watched| !Arc::ptr_eq(&watched.since, &since));
        result
    }

    /// Describes the calls and programs that are overdue.
    pub fn hung(&self) -> Vec<String> {
        let watched = self.watched.lock().expect("the lock is not poisoned");
        let age = |watched: &Watched| self.age(watched.since.load(Ordering::Relaxed));
        watched
            .iter()
            .filter(|one| age(one) > one.limit)
            .map(|one| format!("{}: running for {:?}", one.worker_name, age(one)))
            .collect()
    }

    /// The samples of all finished workers.
    pub fn samples(&self) -> Vec<Sample> {
        self.samples.lock().expect("the lock is not poisoned").clone()
    }
}

/// Times and checks the system calls of one worker.
pub struct Calls {
    pub run: Arc<Run>,
    pub worker_name: String,
    since: Arc<AtomicU64>,
    samples: Vec<Sample>,
}

/// A worker has failed. The run has already recorded why.
#[derive(Debug)]
pub struct Failed;

impl Calls {
    /// Runs and times a system call. Returns (result, start time, end time). An errno listed in
    /// `expected` is returned as the result; any other error fails the soak test.
    pub fn call<T>(
        &mut self,
        what: &'static str,
        expected: &[i32],
        work: impl FnOnce() -> io::Result<T>,
    ) -> Result<(Result<T, i32>, u64, u64), Failed> {
        let started = self.run.now();
        self.since.store(started, Ordering::Relaxed);
        let result = work();
        let ended = self.run.now();
        self.since.store(IDLE, Ordering::Relaxed);
        self.samples.push(Sample { started, ended, what });
        let took = self.run.age(started);
        if took > limits::OP_TIMEOUT + SLACK {
            self.run.fail(format!("{}: {what} took {took:?}", self.worker_name));
        }
        match result {
            Ok(value) => Ok((Ok(value), started, ended)),
            Err(error) => match error.raw_os_error().filter(|errno| expected.contains(errno)) {
                Some(errno) => Ok((Err(errno), started, ended)),
                None => self.fail(format!("{what} after {took:?}: {error}")),
            },
        }
    }

    /// Like [`Calls::call`], with no expected errors.
    pub fn succeed<T>(
        &mut self,
        what: &'static str,
        work: impl FnOnce() -> io::Result<T>,
    ) -> Result<T, Failed> {
        let (result, ..) = self.call(what, &[], work)?;
        Ok(result.expect("any error has already failed the soak"))
    }

    /// Fails the run on behalf of this worker.
    pub fn fail<T>(&self, what: String) -> Result<T, Failed> {
        self.run.fail(format!("{}: {what}", self.worker_name));
        Err(Failed)
    }
}

impl Drop for Calls {
    fn drop(&mut self) {
        self.run.samples.lock().expect("the lock is not poisoned").append(&mut self.samples);
    }
}

/// The time from the beginning of a fault until the cluster has recovered, in nanoseconds since the
/// soak began.
#[derive(Clone, Debug)]
pub struct Window {
    pub kind: &'static str,
    pub started: u64,
    pub ended: u64,
}

/// Prints latency percentiles by concurrent fault and by system call. Returns the violated limits.
pub fn report(samples: &[Sample], windows: &[Window]) -> Vec<String> {
    let mut by_fault: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    let mut by_call: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for sample in samples {
        let first = windows.partition_point(|window| window.ended < sample.started);
        let kind = windows
            .get(first)
            .filter(|window| window.started <= sample.ended)
            .map_or("(none)", |window| window.kind);
        by_fault.entry(kind).or_default().push(sample.ended - sample.started);
        by_call.entry(sample.what).or_default().push(sample.ended - sample.started);
    }
    let head = format!("{:>9} {:>12} {:>12} {:>12} {:>12}", "count", "p50", "p99", "p99.9", "max");
    let mut violations = Vec::new();
    // Double the limit for a short run, where a single slow election dominates the p99.9.
    let is_long = dfs_test_support::env_number("DFS_SOAK_SECONDS").is_some();
    let pause_max = if is_long { CRASH_LATENCY_MAX } else { 2 * CRASH_LATENCY_MAX };
    println!("\n{:<16} {:>7} {head}", "fault", "times");
    for (kind, mut times) in by_fault {
        let injected = windows.iter().filter(|window| window.kind == kind).count();
        let line = Percentiles::of(&mut times);
        println!("{kind:<16} {injected:>7} {}", line.text());
        if kind == "kill" && line.count >= SAMPLES_MIN && line.p999 > pause_max {
            violations.push(format!(
                "p99.9 of {} calls while a node died is {:?}, more than {pause_max:?}",
                line.count, line.p999
            ));
        }
    }
    println!("\n{:<24} {head}", "call");
    for (what, mut times) in by_call {
        println!("{what:<24} {}", Percentiles::of(&mut times).text());
    }
    println!();
    violations
}

struct Percentiles {
    count: usize,
    p50: Duration,
    p99: Duration,
    p999: Duration,
    max: Duration,
}

impl Percentiles {
    fn of(times: &mut [u64]) -> Self {
        times.sort_unstable();
        let at = |share: f64| {
            Duration::from_nanos(
                times[((times.len() as f64 * share) as usize).min(times.len() - 1)],
            )
        };
        Percentiles {
            count: times.len(),
            p50: at(0.5),
            p99: at(0.99),
            p999: at(0.999),
            max: at(1.0),
        }
    }

    fn text(&self) -> String {
        let millis = |time: Duration| format!("{:.2} ms", time.as_secs_f64() * 1000.0);
        format!(
            "{:>9} {:>12} {:>12} {:>12} {:>12}",
            self.count,
            millis(self.p50),
            millis(self.p99),
            millis(self.p999),
            millis(self.max)
        )
    }
}
