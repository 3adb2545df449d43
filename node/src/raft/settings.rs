//! Timeouts and log limits of a Raft group, and the raft-rs configuration derived from them.

use std::time::Duration;

use ::raft::Config;
use dfs_proto::limits;
use dfs_proto::types::NodeId;

/// Maximum number of unacknowledged append messages to one follower.
pub(super) const INFLIGHT_APPENDS_MAX: usize = 256;
/// Maximum size of the entries in one append message, unless a single entry is larger. A lagging
/// follower may get `INFLIGHT_APPENDS_MAX` messages in a burst. They must fit into the link's send
/// queue, or the driver would close the link.
const APPEND_BYTES_MAX: usize = limits::SEND_QUEUE_BYTES_MAX / 4 / INFLIGHT_APPENDS_MAX;
/// The log drops applied entries when it exceeds 1/64 of the node's memory, clamped between
/// `limits::RAFT_LOG_BYTES_MIN` and `limits::RAFT_LOG_BYTES_MAX`. While a follower catches up after
/// a snapshot, the log may grow to four times that limit or to the full 1/64, whichever is larger.
const LOG_MEMORY_SHARE: u64 = 64;
/// The log also drops applied entries when it has more entries than this.
const LOG_ENTRIES_MAX: usize = 1 << 16;
/// Smallest value of [`Settings::catch_up_factor`].
const CATCH_UP_FACTOR_MIN: usize = 4;

/// Timeouts and log limits of a group.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The interval at which the library's clock advances.
    pub tick: Duration,
    /// Time between two heartbeats of a leader.
    pub heartbeat: Duration,
    /// The election timeout is drawn between this and twice this. A follower that loses an
    /// established leader campaigns sooner; see `fast_election`.
    pub election: Duration,
    /// When the log exceeds one of these limits, its oldest applied entries are removed.
    pub log_bytes: usize,
    pub log_entries: usize,
    /// The factor by which the log may exceed its limits while a follower catches up.
    pub catch_up_factor: usize,
}

impl Settings {
    /// The settings for a node that contributes `memory` bytes, of which the log may use a fixed
    /// share. On a vote-only node (`memory` 0), the log may use `limits::RAFT_LOG_BYTES_MAX`.
    pub fn for_memory(memory: u64) -> Self {
        let share = usize::try_from(memory / LOG_MEMORY_SHARE).unwrap_or(usize::MAX);
        let log_bytes = if memory == 0 { limits::RAFT_LOG_BYTES_MAX } else { share };
        let log_bytes = log_bytes.clamp(limits::RAFT_LOG_BYTES_MIN, limits::RAFT_LOG_BYTES_MAX);
        // Many entries accumulate during a large snapshot transfer, so allow the whole share then.
        let catch_up_factor = (share / log_bytes).max(CATCH_UP_FACTOR_MIN);
        Settings { log_bytes, catch_up_factor, ..Settings::default() }
    }

    pub(super) fn to_library(self, me: NodeId, applied: u64) -> Config {
        let ticks = |duration: Duration| {
            duration.as_nanos().div_ceil(self.tick.as_nanos().max(1)).max(1) as usize
        };
        Config {
            id: me.0,
            heartbeat_tick: ticks(self.heartbeat),
            // One tick more than `election`, because the first tick after a message may follow
            // immediately.
            election_tick: ticks(self.election) + 1,
            applied,
            max_size_per_msg: APPEND_BYTES_MAX as u64,
            max_inflight_msgs: INFLIGHT_APPENDS_MAX,
            check_quorum: true,
            pre_vote: true,
            // Followers answer no reads, so it is enough that they learn of a commit with the next
            // entry or heartbeat. This saves two messages for each entry.
            skip_bcast_commit: true,
            batch_append: true,
            max_uncommitted_size: limits::RAFT_UNCOMMITTED_BYTES_MAX as u64,
            max_committed_size_per_ready: limits::RAFT_MESSAGE_BYTES_MAX as u64,
            ..Default::default()
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            tick: limits::RAFT_TICK,
            heartbeat: limits::HEARTBEAT_INTERVAL,
            election: limits::ELECTION_TIMEOUT,
            log_bytes: limits::RAFT_LOG_BYTES_MAX,
            log_entries: LOG_ENTRIES_MAX,
            catch_up_factor: CATCH_UP_FACTOR_MIN,
        }
    }
}
