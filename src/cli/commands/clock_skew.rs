//! Detects skew between this machine's clock and cluster time, the shared clock from which the
//! cluster takes file timestamps. Skew misleads tools such as `make` when files are copied with
//! their timestamps preserved.

use std::time::Duration;

use dfs_proto::types::Timestamp;
use dfs_runtime::clock;

use crate::output::format::duration_text;

/// Tolerated skew. Cluster time itself can be a second off the leader's clock.
const SKEW_MAX: Duration = Duration::from_secs(2);

/// Returns a warning if the skew exceeds [`SKEW_MAX`].
pub(crate) fn warning(cluster: Timestamp) -> Option<String> {
    describe(clock::wall(), cluster)
}

fn describe(wall: Timestamp, cluster: Timestamp) -> Option<String> {
    let is_ahead = wall > cluster;
    let (earlier, later) = if is_ahead { (cluster, wall) } else { (wall, cluster) };
    let seconds = later.seconds.abs_diff(earlier.seconds);
    (later > earlier.after(SKEW_MAX)).then(|| {
        format!(
            "the clock of this machine is {} {} cluster time, which is used for file timestamps",
            duration_text(Duration::from_secs(seconds)),
            if is_ahead { "ahead of" } else { "behind" }
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_above_threshold() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        assert_eq!(describe(at(10), at(12)), None);
        let ahead = describe(at(7210), at(10)).unwrap();
        assert!(ahead.contains("is 2h00m ahead of cluster time"), "{ahead}");
        assert!(describe(at(0), at(1_700_000_000)).unwrap().contains(" behind "));
    }
}
