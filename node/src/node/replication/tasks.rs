//! Schedules and deduplicates the commands that the leader proposes on its own initiative.
//!
//! The leader derives these tasks from the replicated state in periodic rounds. A proposed task is
//! not proposed again until its command is applied or `RETRY_AFTER` has passed.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, NodeId, SessionId};

use crate::namespace::Command;

/// A command that was not applied within this time is proposed again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Identifies a background task of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaderTask {
    FormCluster,
    /// Set the namespace's memory limits.
    SetLimits,
    /// Raise the cluster's protocol level.
    RaiseLevel,
    /// Make the leader itself a live member.
    AddSelf,
    /// Change the Raft configuration. Raft reports the completion.
    ChangeVoters,
    MarkDead(NodeId),
    /// Record a node's memory pressure.
    SetPressure(NodeId),
    /// Retire a dead member, so that it no longer counts toward the capacity. Members are retired
    /// one at a time, because each retirement changes the capacity.
    Retire,
    /// Record that a session's lease has expired.
    Expire(SessionId),
    /// End an expired session.
    Evict(SessionId),
    /// Revoke what a session holds on a list of inodes that starts with this one.
    Revoke(SessionId, InodeId),
    /// Reopen an expired session whose client has renewed its lease.
    Revive(SessionId),
    /// Record which cached results and uploads the session no longer needs.
    Progress(SessionId),
    /// Record what a session's mount has said about itself.
    DescribeMount(SessionId),
    /// Free truncated data.
    Trim,
    /// Count open, unlinked files against their quotas.
    ChargeOrphans,
    /// Release the locks of an ended session.
    DropLocks(SessionId),
    /// Update the state of automatic saves.
    SetSaves,
    /// Publish the cluster time, at most once a second.
    PublishTime,
}

impl LeaderTask {
    /// The task that an applied command completes. Never `ChangeVoters` or `PublishTime`.
    pub(crate) fn completed_by(command: &Command) -> Option<Self> {
        match command {
            Command::CreateCluster { .. } => Some(Self::FormCluster),
            Command::SetLimits(_) => Some(Self::SetLimits),
            Command::Raise(_) => Some(Self::RaiseLevel),
            Command::SetMember(_) => Some(Self::AddSelf),
            Command::MarkDead { node } => Some(Self::MarkDead(*node)),
            Command::SetPressure { node, .. } => Some(Self::SetPressure(*node)),
            Command::SetSaves(_) => Some(Self::SetSaves),
            Command::Retire(_) => Some(Self::Retire),
            Command::ExpireSession { session } => Some(Self::Expire(*session)),
            Command::EvictSession { session } => Some(Self::Evict(*session)),
            Command::Revoke { session, inos } => Some(Self::Revoke(*session, *inos.first()?)),
            Command::OpenSession { session, .. } => Some(Self::Revive(*session)),
            Command::Progress { session, .. } => Some(Self::Progress(*session)),
            Command::DescribeMount { session, .. } => Some(Self::DescribeMount(*session)),
            Command::Trim { .. } => Some(Self::Trim),
            Command::ChargeOrphans(_) => Some(Self::ChargeOrphans),
            Command::DropLocks { session } => Some(Self::DropLocks(*session)),
            _ => None,
        }
    }
}

/// The tasks whose commands are in the log, and the time of the next round.
#[derive(Debug, Default)]
pub(crate) struct LeaderTasks {
    /// Tasks whose command is in the log, and when it may be proposed again.
    proposed: BTreeMap<LeaderTask, Time>,
    next_round: Time,
}

impl LeaderTasks {
    pub(crate) fn new(now: Time) -> Self {
        LeaderTasks { proposed: BTreeMap::new(), next_round: now }
    }

    /// When the leader has to look for tasks again.
    pub(crate) fn next_round(&self) -> Time {
        self.next_round
    }

    /// Whether it is time to look for tasks. If so, schedules the next round for the next
    /// heartbeat, so that an idle leader wakes once for both. [`Self::run_round_at`] starts the
    /// round earlier when the state changes.
    pub(crate) fn begin_round(&mut self, now: Time, next_heartbeat: Time) -> bool {
        let is_due = self.next_round <= now;
        if is_due {
            self.next_round = next_heartbeat;
            // Forget tasks whose retry time has passed. Otherwise the tasks of ended sessions would
            // stay in the map forever.
            self.proposed.retain(|_, until| now < *until);
        }
        is_due
    }

    /// Starts the next round immediately, because the state has changed.
    pub(crate) fn run_round_at(&mut self, now: Time) {
        self.next_round = now;
    }

    /// Whether the task may be proposed now. If so, records it as proposed.
    pub(crate) fn begin(&mut self, now: Time, task: LeaderTask) -> bool {
        if self.proposed.get(&task).is_some_and(|&until| now < until) {
            return false;
        }
        self.proposed.insert(task, now + RETRY_AFTER);
        true
    }

    /// The sessions that are about to lose something, and the first inode of each revocation.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = (SessionId, InodeId)> {
        self.proposed.keys().filter_map(|task| match *task {
            LeaderTask::Revoke(session, ino) => Some((session, ino)),
            _ => None,
        })
    }

    /// Called when the task's command was applied.
    pub(crate) fn complete(&mut self, task: LeaderTask) {
        self.proposed.remove(&task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncompleted_tasks_expire() {
        let mut tasks = LeaderTasks::new(Time(0));
        assert!(tasks.begin(Time(0), LeaderTask::Evict(SessionId(1))));
        assert!(tasks.begin_round(Time(0), Time(0)) && tasks.proposed.len() == 1);
        assert!(tasks.begin_round(Time(0) + RETRY_AFTER, Time::NEVER) && tasks.proposed.is_empty());
    }
}
