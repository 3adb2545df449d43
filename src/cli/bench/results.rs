//! Results of `dfs bench`: the raw samples, statistics derived from them, and their JSON form.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::run::Sample;
use super::workloads::{Unit, Workload};
use crate::output::format::put_name;

/// Megabytes in a block of 1 MiB.
const MEGABYTES: f64 = 1.048576;

/// The results of all workloads in all directories.
pub(crate) struct Results {
    pub rounds: u16,
    pub quick: bool,
    pub cold: bool,
    pub cpus: usize,
    /// Number of CPUs that other processes kept busy just before or after the benchmark.
    pub background_load: f64,
    pub targets: Vec<Target>,
    /// One for each workload that ran.
    pub workloads: Vec<WorkloadResult>,
    /// Workloads whose program is not installed.
    pub skipped: Vec<&'static Workload>,
}

/// A directory under test.
pub(crate) struct Target {
    pub path: PathBuf,
    /// File system type, such as `ext4`.
    pub file_system: String,
    /// The same directory on another mount.
    pub also: Option<PathBuf>,
}

/// The results of one workload.
pub(crate) struct WorkloadResult {
    pub workload: &'static Workload,
    /// Indexed by directory, then by round.
    pub samples: Vec<Vec<Sample>>,
}

/// Median, minimum and maximum of a set of values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Summary {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Summary {
    /// `values` must not be empty.
    pub(crate) fn of(mut values: Vec<f64>) -> Self {
        values.sort_by(f64::total_cmp);
        let half = values.len() / 2;
        let last = values.len() - 1;
        let median = if last.is_multiple_of(2) {
            values[half]
        } else {
            (values[half - 1] + values[half]) / 2.0
        };
        Summary { median, min: values[0], max: values[last] }
    }

    /// The largest deviation from the median, as a fraction of the median.
    pub(crate) fn spread(&self) -> f64 {
        (self.max - self.median).max(self.median - self.min) / self.median
    }

    fn json(&self) -> Value {
        json!({ "median": self.median, "lowest": self.min, "highest": self.max })
    }
}

impl WorkloadResult {
    /// Operations or megabytes per second.
    pub(crate) fn speed(&self, target: usize) -> Summary {
        let samples = self.samples[target].iter();
        Summary::of(samples.map(|sample| self.amount(sample) / sample.seconds).collect())
    }

    /// CPU time in microseconds per operation or seconds per gigabyte. Computed over all rounds,
    /// because the kernel's CPU accounting is coarse.
    pub(crate) fn cpu(&self, target: usize) -> f64 {
        let samples = &self.samples[target];
        let seconds: f64 = samples.iter().map(|sample| sample.cpu_seconds).sum();
        let amount: f64 = samples.iter().map(|sample| self.amount(sample)).sum();
        let scale = if self.workload.unit == Unit::Operations { 1e6 } else { 1e3 };
        seconds / amount * scale
    }

    /// Speed of the first directory relative to `target`. The ratio is taken within each round,
    /// which cancels out most drift in the machine's speed.
    pub(crate) fn ratio(&self, target: usize) -> Summary {
        let speed = |sample: &Sample| self.amount(sample) / sample.seconds;
        let rounds = self.samples[0].iter().zip(&self.samples[target]);
        Summary::of(rounds.map(|(first, this)| speed(first) / speed(this)).collect())
    }

    fn amount(&self, sample: &Sample) -> f64 {
        let scale = if self.workload.unit == Unit::Operations { 1.0 } else { MEGABYTES };
        sample.operations as f64 * scale
    }

    fn json(&self) -> Value {
        let (speed, cpu) = match self.workload.unit {
            Unit::Operations => ("operations/s", "us/operation"),
            Unit::Megabytes => ("MB/s", "s/GB"),
        };
        let round = |sample: &Sample| {
            json!({
                "operations": sample.operations,
                "seconds": sample.seconds,
                "cpu_seconds": sample.cpu_seconds,
            })
        };
        let target = |target: usize| {
            json!({
                "speed": self.speed(target).json(),
                "cpu": self.cpu(target),
                "first_is_faster_by": self.ratio(target).json(),
                "rounds": self.samples[target].iter().map(round).collect::<Value>(),
            })
        };
        json!({
            "name": self.workload.name,
            "about": self.workload.about,
            "speed_unit": speed,
            "cpu_unit": cpu,
            "directories": (0..self.samples.len()).map(target).collect::<Value>(),
        })
    }
}

impl Results {
    /// The output of `dfs bench --json`. Each workload lists its directories in the same order as
    /// the top-level `directories` array.
    pub(crate) fn json(&self) -> Value {
        let target = |target: &Target| {
            let mut value = json!({ "file_system": target.file_system });
            put_name(&mut value, "path", target.path.as_os_str().as_bytes());
            if let Some(also) = &target.also {
                put_name(&mut value, "also", also.as_os_str().as_bytes());
            }
            value
        };
        json!({
            "rounds": self.rounds,
            "quick": self.quick,
            "cold": self.cold,
            "processors": self.cpus,
            "kept_busy_by_others": self.background_load,
            "directories": self.targets.iter().map(target).collect::<Value>(),
            "workloads": self.workloads.iter().map(WorkloadResult::json).collect::<Value>(),
            "left_out": self.skipped.iter().map(|workload| workload.name).collect::<Value>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::workloads;

    fn samples(seconds: &[f64]) -> Vec<Sample> {
        let sample = |&seconds| Sample { operations: 1000, seconds, cpu_seconds: 0.5 };
        seconds.iter().map(sample).collect()
    }

    #[test]
    fn medians_and_spreads() {
        let summary = Summary::of(vec![5.0, 1.0, 4.0]);
        assert_eq!(summary, Summary { median: 4.0, min: 1.0, max: 5.0 });
        assert_eq!(summary.spread(), 0.75);
        assert_eq!(Summary::of(vec![1.0, 4.0, 2.0, 8.0]).median, 3.0);
        assert_eq!(Summary::of(vec![7.0]).spread(), 0.0);
    }

    #[test]
    fn ratios_are_taken_within_rounds() {
        let workload = workloads::find("stat").expect("known workload");
        // The machine slows down, but the first directory is twice as fast in every round.
        let samples = vec![samples(&[1.0, 2.0, 4.0]), samples(&[2.0, 4.0, 8.0])];
        let result = WorkloadResult { workload, samples };
        assert_eq!(result.ratio(1), Summary { median: 2.0, min: 2.0, max: 2.0 });
        assert_eq!(result.speed(0), Summary { median: 500.0, min: 250.0, max: 1000.0 });
        assert_eq!(result.cpu(0), 500.0);
        let result =
            WorkloadResult { workload: workloads::find("read").expect("known workload"), ..result };
        assert!((result.speed(0).median - 524.288).abs() < 1e-9, "speed must be in MB/s");
        assert!((result.cpu(0) - 0.5 / 1.048576).abs() < 1e-9, "CPU time must be in s/GB");
    }
}
