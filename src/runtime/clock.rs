//! System clocks. Only drivers read them; state machines receive the time with each input.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::Timestamp;
use nix::sys::time::TimeSpec;
use nix::time::ClockId;

/// Nanoseconds since boot, including suspend. This clock never steps, so deadlines and leases stay
/// correct when a laptop sleeps.
pub fn now() -> Time {
    nanoseconds(ClockId::CLOCK_BOOTTIME)
}

/// Total time that this machine has spent suspended since boot. `now` must be a fresh reading,
/// because any time that has passed since then is subtracted from the result.
pub fn suspended(now: Time) -> Duration {
    now.since(nanoseconds(ClockId::CLOCK_MONOTONIC))
}

/// CPU time of the calling thread. Unlike the other clocks, this one costs a system call.
pub fn thread_cpu_time() -> Duration {
    read(ClockId::CLOCK_THREAD_CPUTIME_ID).into()
}

/// Wall-clock time, for file times only.
pub fn wall() -> Timestamp {
    let value = read(ClockId::CLOCK_REALTIME);
    Timestamp { seconds: value.tv_sec(), nanos: value.tv_nsec() as u32 }
}

fn nanoseconds(clock: ClockId) -> Time {
    let value = read(clock);
    Time(value.tv_sec() as u64 * 1_000_000_000 + value.tv_nsec() as u64)
}

fn read(clock: ClockId) -> TimeSpec {
    clock.now().expect("Linux has had these clocks since 2.6.39")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_run() {
        let earlier = now();
        assert!(now() >= earlier);
        assert!(wall().seconds > 1_600_000_000);
    }
}
