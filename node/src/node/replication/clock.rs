//! Cluster time, the source of file timestamps.
//!
//! Cluster time must not jump when a machine with a different wall clock becomes the leader. Within
//! a term, it therefore advances with the leader's monotonic clock. A new leader continues from the
//! last time it saw in the log, and catches up to its wall clock if that clock is less than a
//! second ahead.
//!
//! Only the first leader starts from its wall clock, which may be wrong: many machines start
//! services before NTP has synchronized. Cluster time therefore converges on the members' wall
//! clocks once they have been stable for [`STEADY_AFTER`], which filters out brief errors. The
//! reference is their median, so one bad clock has no effect. With fewer than three clocks, the
//! reference is the leader's clock. If cluster time is behind, it steps forward. If it is ahead, it
//! is slewed (runs slower), so that it never runs backwards. Clocks more than [`SLEW_MAX`] behind
//! are ignored, because slewing would take too long.
//!
//! While the namespace is empty, no file has a timestamp, so cluster time steps to the reference
//! immediately, in either direction. Most clocks are correct before the first file is created.
//!
//! Leases and failure detection never use wall clocks.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::Timestamp;

/// Tolerated difference between a machine's wall clock and cluster time.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);
/// How long the reference clock must run without a step before cluster time follows it. NTP
/// corrects a clock within minutes of boot.
const STEADY_AFTER: Duration = Duration::from_secs(300);
/// Largest offset that is corrected by slewing. It covers a wrong time zone.
const SLEW_MAX: Duration = Duration::from_hours(24);
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// Computes cluster time.
#[derive(Debug)]
pub(crate) struct ClusterClock {
    /// A reading of this node's monotonic clock, and the cluster time at that instant.
    anchor: (Time, Timestamp),
    /// Whether cluster time is being slewed. Only set on the leader.
    is_slewing: bool,
    leads: bool,
    /// On the leader: the reference clock, and the time of its last step.
    steady: (WallClock, Time),
    /// Whether the last check found too large a difference, so that it is logged only once.
    was_skewed: bool,
}

impl ClusterClock {
    pub(crate) fn new(now: Time) -> Self {
        ClusterClock {
            anchor: (now, Timestamp::default()),
            is_slewing: false,
            leads: false,
            steady: (WallClock(0), now),
            was_skewed: false,
        }
    }

    /// Called when this node becomes the leader. Cluster time continues from the log. It is set to
    /// the wall clock only if the cluster is new or the wall clock is slightly ahead. A small lead
    /// is expected, because the log's timestamps reached this node with a delay.
    pub(crate) fn begin_term(&mut self, now: Time, wall: Timestamp, is_new_cluster: bool) {
        let expected = self.time(now);
        let is_close = wall > expected && wall <= expected.after(CLOCK_SKEW_MAX);
        self.anchor = (now, if is_new_cluster || is_close { wall } else { expected });
        self.leads = true;
        self.steady = (WallClock::new(now, wall), now);
        self.was_skewed = false;
    }

    /// Called after this process was paused. The reference clock was not observed meanwhile, so the
    /// pause does not count toward [`STEADY_AFTER`].
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.steady.1 = self.steady.1 + pause;
    }

    pub(crate) fn end_term(&mut self) {
        (self.leads, self.is_slewing) = (false, false);
    }

    /// Cluster time, as far as this node knows it. This never falls back to the local wall clock,
    /// because a newly elected leader may timestamp commands before [`Self::begin_term`] is called.
    pub(crate) fn time(&self, now: Time) -> Timestamp {
        let (at, time) = self.anchor;
        let elapsed = now.since(at);
        time.after(if self.is_slewing { slewed(elapsed) } else { elapsed })
    }

    /// Called after applying an entry with the timestamp `entry_time`. An entry much older than
    /// expected was delayed, for example by a pause, and is ignored. A slightly older one is
    /// accepted, because the leader may be slewing.
    ///
    /// On the leader, this matters only for entries of earlier terms that were unapplied at its
    /// election. Cluster time then continues from `entry_time`.
    ///
    /// `is_unused` means that no file has a timestamp yet, so the leader may have set the clock
    /// back.
    pub(crate) fn on_applied(&mut self, now: Time, entry_time: Timestamp, is_unused: bool) {
        let (at, before) = self.anchor;
        let earliest = if self.leads {
            self.time(now)
        } else {
            before.after(now.since(at) * 2 / 3) // A little less than `slewed`.
        };
        let is_set_back = is_unused && !self.leads && entry_time.after(CLOCK_SKEW_MAX) < earliest;
        if entry_time > earliest || is_set_back {
            self.anchor = (now, entry_time);
        }
    }

    /// The reference time: the median of the members' wall clocks, or `own` if there are fewer than
    /// three.
    pub(crate) fn reference_wall(
        &self,
        now: Time,
        own: Timestamp,
        others: impl Iterator<Item = WallClock>,
    ) -> Timestamp {
        let mut clocks: Vec<WallClock> = others.chain([WallClock::new(now, own)]).collect();
        if clocks.len() < 3 {
            return own;
        }
        clocks.sort_unstable();
        clocks[clocks.len() / 2].time(now)
    }

    /// Called periodically on the leader. Steps or slews cluster time toward `wall`, and warns once
    /// if they differ too much. Returns whether a log entry is needed to publish the corrected
    /// time. For `is_unused`, see [`Self::on_applied`].
    pub(crate) fn follow_wall(&mut self, now: Time, wall: Timestamp, is_unused: bool) -> bool {
        let time = self.time(now);
        let clock = WallClock::new(now, wall);
        let has_stepped = clock.0.abs_diff(self.steady.0.0) > CLOCK_SKEW_MAX.as_nanos();
        self.steady = (clock, if has_stepped { now } else { self.steady.1 });
        let is_steady = now.since(self.steady.1) >= STEADY_AFTER;

        let is_behind = wall > time.after(CLOCK_SKEW_MAX);
        let is_ahead = time > wall.after(CLOCK_SKEW_MAX);
        let is_wrong = is_behind || is_ahead;
        if is_wrong && !self.was_skewed && !is_unused {
            tracing::warn!(
                seconds = wall.seconds - time.seconds,
                "the machines' clocks differ from cluster time, which file timestamps use; if \
                 this persists, cluster time will converge on them"
            );
        }
        self.was_skewed = is_wrong;
        let have_caught_up = self.is_slewing && wall >= time;
        let jumps = is_behind && is_steady || is_wrong && is_unused;
        self.anchor = (now, if jumps || have_caught_up { wall } else { time });
        self.is_slewing = (is_ahead || self.is_slewing && !have_caught_up)
            && is_steady
            && !jumps
            && time <= wall.after(SLEW_MAX);
        self.is_slewing || jumps
    }
}

/// Scales elapsed time while slewing. Clients fetch cluster time once a second and extrapolate at
/// full speed, so two clients may then differ by a quarter of a second.
fn slewed(elapsed: Duration) -> Duration {
    elapsed * 3 / 4
}

/// A machine's wall clock, as an offset in nanoseconds from this node's monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WallClock(i128);

impl WallClock {
    /// The clock that shows `wall` at `now`.
    pub(crate) fn new(now: Time, wall: Timestamp) -> Self {
        let wall_nanos = i128::from(wall.seconds) * NANOS_PER_SECOND + i128::from(wall.nanos);
        WallClock(wall_nanos - i128::from(now.0))
    }

    fn time(self, now: Time) -> Timestamp {
        let wall_nanos = self.0 + i128::from(now.0);
        Timestamp {
            seconds: i64::try_from(wall_nanos.div_euclid(NANOS_PER_SECOND)).unwrap_or(i64::MAX),
            nanos: wall_nanos.rem_euclid(NANOS_PER_SECOND) as u32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const HOUR: i64 = 3600;

    fn timestamp(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    /// The clock of a bootstrap node whose wall clock reads `initial`. In these tests, the
    /// monotonic clock shows the true time.
    fn first_leader(initial: i64) -> ClusterClock {
        let mut clock = ClusterClock::new(Time(0));
        clock.begin_term(Time(0), timestamp(initial), true);
        clock
    }

    /// Once a second, feeds the leader a wall clock that is off by `wrong_by` seconds, and checks
    /// that cluster time never runs backwards. Returns its final error in seconds.
    fn error_after(
        clock: &mut ClusterClock,
        seconds: std::ops::Range<i64>,
        wrong_by: impl Fn(i64) -> i64,
    ) -> i64 {
        let mut last = timestamp(i64::MIN);
        let end = seconds.end;
        for second in seconds {
            let now = Time(second as u64 * 1_000_000_000);
            clock.follow_wall(now, timestamp(second + wrong_by(second)), false);
            for now in [now, now + SECOND / 2] {
                assert!(clock.time(now) > last, "cluster time did not advance at {now:?}");
                last = clock.time(now);
            }
        }
        clock.time(Time(end as u64 * 1_000_000_000)).seconds - end
    }

    #[test]
    fn only_the_first_leader_starts_with_its_wall_clock() {
        let mut clock = ClusterClock::new(Time(0));
        clock.begin_term(Time(0), timestamp(1000), true);
        assert_eq!(clock.time(Time(0) + 5 * SECOND), timestamp(1005));
        let mut next = ClusterClock::new(Time(0));
        next.on_applied(Time(0), timestamp(1000), false);
        next.begin_term(Time(0) + 5 * SECOND, timestamp(9000), false);
        assert_eq!(next.time(Time(0) + 6 * SECOND), timestamp(1006));
    }

    #[test]
    fn leader_catches_up_with_a_wall_clock_that_is_slightly_ahead() {
        for (wall, expected) in [(1001, 1001), (1002, 1000), (999, 1000)] {
            let mut clock = ClusterClock::new(Time(0));
            clock.on_applied(Time(0), timestamp(1000), false);
            clock.begin_term(Time(0), timestamp(wall), false);
            assert_eq!(clock.time(Time(0)), timestamp(expected), "{wall}");
        }
    }

    #[test]
    fn delayed_entries_do_not_rewind_time() {
        let mut clock = ClusterClock::new(Time(0));
        clock.on_applied(Time(0), timestamp(1000), false);
        clock.on_applied(Time(0) + 10 * SECOND, timestamp(1003), false);
        clock.begin_term(Time(0) + 10 * SECOND, timestamp(0), false);
        assert_eq!(clock.time(Time(0) + 10 * SECOND), timestamp(1010));
        clock.on_applied(Time(0) + 11 * SECOND, timestamp(2000), false);
        assert_eq!(
            clock.time(Time(0) + 12 * SECOND),
            timestamp(2001),
            "an entry with a later timestamp must advance cluster time"
        );
    }

    #[test]
    fn converges_after_ntp_correction() {
        for initial in [-2 * HOUR, -50 * 365 * 24 * HOUR, HOUR, 14 * HOUR] {
            let mut clock = first_leader(initial);
            let wall = |second| if second < 30 { initial } else { 0 };
            let soon = error_after(&mut clock, 0..300, wall);
            assert_eq!(soon, initial, "no correction may start before STEADY_AFTER");
            let later = error_after(&mut clock, 300..400, wall);
            assert!(later.abs() < initial.abs(), "{initial} s, then {later} s");
            assert_eq!(error_after(&mut clock, 400..60 * HOUR, wall), 0, "{initial}");
        }
    }

    #[test]
    fn steps_immediately_before_first_file() {
        for initial in [-2 * HOUR, HOUR, 9 * 365 * 24 * HOUR] {
            let mut leader = first_leader(initial);
            let mut follower = ClusterClock::new(Time(0));
            let now = Time(0) + SECOND;
            follower.on_applied(now, leader.time(now), true);
            assert!(
                leader.follow_wall(now, timestamp(1), true),
                "a clock step must be published in a log entry"
            );
            assert_eq!(leader.time(now), timestamp(1));
            follower.on_applied(now, leader.time(now), true);
            assert_eq!(follower.time(now), timestamp(1));
            assert!(!leader.follow_wall(now, timestamp(1), true));
        }
    }

    #[test]
    fn ignores_transient_and_huge_offsets() {
        let mut clock = first_leader(0);
        let jumps = |second: i64| [5, -5, 0, 26, -9][second as usize / 200 % 5] * HOUR;
        assert_eq!(error_after(&mut clock, 0..2 * HOUR, jumps), 0);
        // A wall clock that is years behind, as with a dead RTC battery, is ignored.
        let years = 9 * 365 * 24 * HOUR;
        assert_eq!(error_after(&mut first_leader(years), 0..HOUR, |_| 0), years);
    }

    #[test]
    fn median_ignores_one_wrong_clock() {
        let clock = first_leader(0);
        let now = Time(7_000_000_000);
        let all = [-HOUR, 7, 9 * HOUR].map(timestamp);
        for own in all {
            let others = all.into_iter().filter(|&other| other != own);
            let others = others.map(|other| WallClock::new(now, other));
            assert_eq!(clock.reference_wall(now, own, others), timestamp(7));
        }
        let other = WallClock::new(now, timestamp(7));
        let own = timestamp(HOUR);
        assert_eq!(
            clock.reference_wall(now, own, [other].into_iter()),
            own,
            "with only two clocks, the leader's own is the reference"
        );
    }

    #[test]
    fn correction_survives_leader_change() {
        let mut leader = first_leader(HOUR);
        let mut follower = ClusterClock::new(Time(0));
        for second in 0..1000 {
            error_after(&mut leader, second..second + 1, |_| 0);
            let now = Time(second as u64 * 1_000_000_000);
            if second % 10 == 0 {
                follower.on_applied(now, leader.time(now), false);
            }
        }
        let now = Time(0) + 1000 * SECOND;
        follower.begin_term(now, timestamp(1000), false);
        let difference = follower.time(now).seconds - leader.time(now).seconds;
        assert!((0..=3).contains(&difference), "{difference} s");
        assert!(leader.time(now) < timestamp(1000 + HOUR - 150));
    }
}
