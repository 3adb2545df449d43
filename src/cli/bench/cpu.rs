//! Measures system-wide CPU time. A file system's work is spread over the application, the kernel
//! and possibly several daemons, so no single process shows its cost.

use std::time::Duration;
use std::{fs, io};

use nix::unistd::{SysconfVar, sysconf};

/// Sampling period for the background load.
const SAMPLE_PERIOD: Duration = Duration::from_millis(300);

/// Returns the busy time of all CPUs since boot, in seconds. The resolution is 10 ms.
pub(crate) fn busy_seconds() -> io::Result<f64> {
    let ticks_per_second = sysconf(SysconfVar::CLK_TCK)?.ok_or(io::ErrorKind::Unsupported)? as f64;
    let ticks = busy_ticks(&fs::read_to_string("/proc/stat")?);
    Ok(ticks.ok_or_else(|| io::Error::other("cannot parse /proc/stat"))? / ticks_per_second)
}

/// Measures the background load: the average number of busy CPUs while this process sleeps.
#[allow(clippy::disallowed_methods)] // Sleeps in real time.
pub(crate) fn background_load() -> io::Result<f64> {
    let before = busy_seconds()?;
    std::thread::sleep(SAMPLE_PERIOD);
    Ok((busy_seconds()? - before) / SAMPLE_PERIOD.as_secs_f64())
}

/// Sums the user, nice, system, irq and softirq fields of the `cpu` line. Idle, iowait and steal
/// are not busy time, and guest time is already included in user.
fn busy_ticks(stat: &str) -> Option<f64> {
    let line = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let fields: Vec<f64> = line.split_whitespace().map_while(|field| field.parse().ok()).collect();
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = fields[..] else { return None };
    Some(user + nice + system + irq + softirq)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_time_excludes_idle_iowait_and_steal() {
        let stat = "cpu  1 20 300 4000 50000 600000 7000000 80000000 1 1\ncpu0 9 9 9 9 9 9 9 9\n";
        assert_eq!(busy_ticks(stat), Some(7_600_321.0));
        assert_eq!(busy_ticks("cpu 1 2\n"), None);
        assert!(busy_seconds().expect("Linux has /proc/stat") > 0.0);
    }
}
