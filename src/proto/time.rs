//! Monotonic time for the node, client and mount state machines. They never read a clock: the
//! driver passes the time in, which lets the simulator run them in virtual time.

use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Nanoseconds on a monotonic clock that keeps running during suspend (`CLOCK_BOOTTIME` in the
/// drivers). The origin is arbitrary.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Time(pub u64);

impl Time {
    /// A deadline that never expires.
    pub const NEVER: Time = Time(u64::MAX);

    /// The time since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Rounds up to a multiple of `interval`.
    pub fn next_multiple_of(self, interval: Duration) -> Time {
        Time(self.0.next_multiple_of(interval.as_nanos() as u64))
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    #[inline]
    fn add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(duration.as_nanos().min(u64::MAX as u128) as u64))
    }
}

impl Sub<Duration> for Time {
    type Output = Time;
    #[inline]
    fn sub(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(duration.as_nanos().min(u64::MAX as u128) as u64))
    }
}
