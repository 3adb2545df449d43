//! An early election when the leader's link closes.
//!
//! If the process of the leader dies, its kernel closes its links, and the followers need not wait
//! for a whole election timeout. But a link may also break while the leader lives and answers
//! reads. So a follower still supports no candidate until the lease of that leader has ended, see
//! [`super::proof`]. A living leader has usually dialled again by then, or the other voters still
//! hear it and refuse the pre-vote.

use ::raft::StateRole;

use dfs::level::Level;
use dfs::time::Time;
use dfs::types::NodeId;

use super::RaftGroup;

/// Leaders of older programs rely on their followers for a whole election timeout.
pub const EARLY_ELECTIONS_SINCE: Level = Level::new(18);

impl RaftGroup {
    /// Called when the link has closed over which the leader's messages came.
    pub fn on_leader_link_closed(&mut self, now: Time) {
        self.advance(now);
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Follower || raft.leader_id == 0 {
            return;
        }
        // Two heartbeats, and a tick more, because the first one may follow immediately.
        let ticks_left = 2 * raft.heartbeat_timeout() + 1;
        let skipped = raft.election_timeout().saturating_sub(ticks_left);
        raft.election_elapsed = raft.election_elapsed.max(skipped);
        // The voters have all seen this at the same moment. They ask one after the other, and the
        // first only when the others may support it.
        let leader = NodeId(raft.leader_id);
        let before = self.configuration.voters.range(..self.me).filter(|voter| **voter != leader);
        // The library allows no more than twice the shortest timeout.
        let shortest = raft.election_timeout();
        self.timeout_ticks = (shortest + 1 + before.count()).min(2 * shortest - 1);
        raft.set_randomized_election_timeout(self.timeout_ticks);
        self.is_leader_lost = true;
    }
}
