//! A timeout that counts only the time during which this process was running.
//!
//! If this process was stopped, swapped out or suspended, the delay is not the peer's fault. A
//! [`Countdown`] is therefore polled at short intervals, and a longer gap between two checks is
//! treated as a stall. Do not use a countdown for a lease, which must expire in real time because
//! other processes rely on that.

use std::time::Duration;

use crate::time::Time;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A longer gap between two clock readings is a stall, and only this much of it is counted.
pub const STALL_MIN: Duration = CHECK_INTERVAL.saturating_mul(2);

/// The remaining running time of a timeout. Drivers use it through `dfs_runtime::timeout`.
#[derive(Clone, Copy, Debug)]
pub struct Countdown {
    left: Duration,
    checked: Time,
    /// Maximum time counted between two checks.
    gap_max: Duration,
}

impl Countdown {
    pub fn new(now: Time, length: Duration) -> Self {
        Countdown { left: length, checked: now, gap_max: STALL_MIN }
    }

    /// Allows the caller to block for up to `step` between checks without that counting as a stall.
    pub fn with_step(self, step: Duration) -> Self {
        Countdown { gap_max: self.gap_max.saturating_add(step), ..self }
    }

    /// The time by which [`Self::is_over`] must be called again.
    pub fn next_check(&self) -> Time {
        self.checked + self.left.min(CHECK_INTERVAL)
    }

    /// Subtracts the time since the last check and returns whether the timeout has expired.
    pub fn is_over(&mut self, now: Time) -> bool {
        self.left = self.left.saturating_sub(now.since(self.checked).min(self.gap_max));
        self.checked = now;
        self.left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_millis(1050);

    fn end(mut countdown: Countdown) -> Time {
        while !countdown.is_over(countdown.next_check()) {}
        countdown.checked
    }

    #[test]
    fn a_stall_counts_as_one_late_check() {
        let mut countdown = Countdown::new(Time(0), LENGTH);
        assert_eq!(end(countdown), Time(0) + LENGTH);
        assert!(countdown.with_step(LENGTH).is_over(Time(0) + LENGTH));
        let resumed = Time(0) + 100 * LENGTH;
        assert!(!countdown.is_over(resumed));
        assert_eq!(end(countdown), resumed + LENGTH - STALL_MIN);
    }
}
