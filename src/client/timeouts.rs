//! Resolves the one timeout that users choose into the times for each kind of wait.
//!
//! No time shrinks as that timeout grows, so a longer timeout never fails a call that a shorter one
//! completes.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::wire::namespace::Op;
use dfs_proto::wire::patience::MOUNT_OP_TIMEOUT;

/// How long a client waits without progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// For an application's call, and for the transfer of a chunk. This is `op_timeout`.
    pub call: Duration,
    /// For an operation on a whole subtree, which all mounts must flush first.
    pub subtree: Duration,
    /// For the flush before a session ends, while the cluster responds.
    pub last_flush: Duration,
    /// For space that is being freed. It is enough to free deleted files and recall reservations.
    pub space: Duration,
    /// For work that is optional or repeated anyway, and must not pile up during an outage.
    pub background: Duration,
    /// For the cluster at startup, and for the other process while a mount is replaced.
    pub startup: Duration,
    /// The length of an outage after which `df`, unmounting and a machine's shutdown stop waiting.
    pub operator: Duration,
    /// The length of an outage after which all calls of a mount fail at once.
    pub outage: Duration,
    /// Whether calls wait beyond `call` for a silent client. The leader bounds that wait.
    pub outwaits_silent_clients: bool,
}

impl Timeouts {
    pub(crate) fn new(op_timeout: Duration) -> Self {
        let brief = op_timeout.min(limits::OP_TIMEOUT);
        // A timeout that does not even outlast a failover bounds every wait.
        let is_patient = op_timeout >= limits::OP_TIMEOUT;

        Timeouts {
            call: op_timeout,
            subtree: if is_patient { op_timeout.max(limits::FLUSH_WAIT_MAX) } else { op_timeout },
            last_flush: op_timeout,
            space: brief,
            background: brief,
            startup: op_timeout,
            operator: brief,
            outage: op_timeout.max(MOUNT_OP_TIMEOUT),
            outwaits_silent_clients: is_patient,
        }
    }

    /// For a mount, with the `op_timeout` that was given, if any. The default is long only to
    /// outlast outages, which neither the start nor the end has to.
    pub fn of_mount(op_timeout: Option<Duration>) -> Self {
        let (last_flush, startup) = (limits::OP_TIMEOUT, limits::OP_TIMEOUT);
        op_timeout
            .map_or(Timeouts { last_flush, startup, ..Self::new(MOUNT_OP_TIMEOUT) }, Self::new)
    }

    /// For a mount's last flush, which waits out neither an outage nor a silent client. While the
    /// cluster responds, a timeout that was chosen for a slow link still applies.
    pub(crate) fn at_exit(self) -> Self {
        let (call, outage) = (self.last_flush, self.operator);
        Timeouts { call, outage, outwaits_silent_clients: false, ..self }
    }

    pub(crate) fn for_op(&self, op: &Op) -> Duration {
        if is_on_subtree(op) { self.subtree } else { self.call }
    }
}

pub(crate) fn is_on_subtree(op: &Op) -> bool {
    matches!(op, Op::Fork(_) | Op::RemoveTree(_) | Op::Measure(_) | Op::SetQuota(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn library(seconds: u64) -> Timeouts {
        Timeouts::new(Duration::from_secs(seconds))
    }

    fn mount(seconds: u64) -> Timeouts {
        Timeouts::of_mount(Some(Duration::from_secs(seconds)))
    }

    fn seconds(timeouts: Timeouts) -> [u64; 8] {
        let Timeouts { call, subtree, last_flush, space, background, startup, .. } = timeouts;
        [call, subtree, last_flush, space, background, startup, timeouts.operator, timeouts.outage]
            .map(|time| time.as_secs())
    }

    #[test]
    fn times_by_kind_of_client_and_timeout() {
        let table = [
            (library(2), [2, 2, 2, 2, 2, 2, 2, 120]),
            (library(10), [10, 120, 10, 10, 10, 10, 10, 120]),
            (library(30), [30, 120, 30, 10, 10, 30, 10, 120]),
            (Timeouts::of_mount(None), [120, 120, 10, 10, 10, 10, 10, 120]),
            (mount(120), [120, 120, 120, 10, 10, 120, 10, 120]),
            (mount(300), [300, 300, 300, 10, 10, 300, 10, 300]),
            (mount(300).at_exit(), [300, 300, 300, 10, 10, 300, 10, 10]),
        ];
        for (timeouts, expected) in table {
            assert_eq!(seconds(timeouts), expected);
        }
    }

    #[test]
    fn no_time_shrinks_as_the_timeout_grows() {
        for resolve in [library, mount, |seconds| mount(seconds).at_exit()] {
            for (short, long) in (0..700).map(|it| (resolve(it), resolve(it + 1))) {
                let mut pairs = seconds(short).into_iter().zip(seconds(long));
                assert!(pairs.all(|(short, long)| short <= long), "{short:?}, {long:?}");
                assert!(long.outwaits_silent_clients || !short.outwaits_silent_clients);
                assert!(short.space.max(short.last_flush) <= short.call);
            }
        }
    }
}
