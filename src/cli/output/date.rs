//! Formats timestamps in the local time zone.

use dfs_proto::types::Timestamp;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

/// `ls` shows the time of day for files less than six months old, and the year for others.
const RECENT_SECONDS: u64 = 31_556_952 / 2;

/// Returns this machine's wall-clock time.
pub(crate) fn now() -> Timestamp {
    let now = jiff::Timestamp::now();
    Timestamp { seconds: now.as_second(), nanos: now.subsec_nanosecond().unsigned_abs() }
}

/// Formats like `ls -l`: `Dec 17 08:30`, or `Dec 17  2024` if the time is not recent.
pub(crate) fn short(time: Timestamp, now: Timestamp) -> String {
    let recent = time.seconds.abs_diff(now.seconds) < RECENT_SECONDS;
    format(time, TimeZone::system(), if recent { "%b %e %H:%M" } else { "%b %e  %Y" })
}

/// Formats like `stat`: `2026-12-17 08:30:00.123456789 +0000`.
pub(crate) fn full(time: Timestamp) -> String {
    format(time, TimeZone::system(), "%Y-%m-%d %H:%M:%S%.9f %z")
}

/// Timestamps outside the calendar's range are formatted as `@SECONDS`, the syntax of `date -d`.
fn format(time: Timestamp, zone: TimeZone, pattern: &str) -> String {
    // Nanoseconds are a positive offset, even before 1970.
    let Ok(moment) = jiff::Timestamp::new(time.seconds, time.nanos as i32) else {
        return format!("@{}", time.seconds);
    };
    ZonedDateTime::new(moment, zone).strftime(pattern).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expected: `date -u -d @SECONDS '+%F %T'`.
    #[test]
    fn formatting_matches_date() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00.000000005 +0000"),
            (-1, "1969-12-31 23:59:59.000000005 +0000"),
            (1_797_496_200, "2026-12-17 08:30:00.000000005 +0000"),
            (i64::MAX, "@9223372036854775807"),
        ] {
            let pattern = "%Y-%m-%d %H:%M:%S%.9f %z";
            assert_eq!(format(Timestamp { seconds, nanos: 5 }, TimeZone::UTC, pattern), text);
        }
    }

    #[test]
    fn old_files_show_their_year() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let now = at(1_797_496_200);
        assert!(short(now, now).contains(':'));
        assert!(short(at(0), now).ends_with("  1970") || short(at(0), now).ends_with("  1969"));
    }
}
