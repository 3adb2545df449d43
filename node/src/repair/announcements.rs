//! Batches the announcements by which this node tells the leader about replicas that it created.
//!
//! A deletion that was decided before an announcement may arrive after the announcement. Obeying
//! the deletion would leave this node recorded as the holder of a replica that it no longer has. A
//! new replica is therefore tracked here, and protected from deletion, until this node has applied
//! the log entry that records it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits::{
    COMMAND_VISITS_MAX, REPAIR_ANNOUNCE_AFTER, REPAIR_ANNOUNCE_PER_MEMBER, REPAIR_ANNOUNCED_MAX,
};
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, UploadId};

type Item = (ChunkHash, UploadId);

/// New replicas, from their creation until this node applies the log entry that records them.
#[derive(Debug, Default)]
pub(crate) struct Announcements {
    /// Not announced yet, or due for a retry.
    waiting: BTreeSet<Item>,
    /// In the outstanding request.
    in_flight: Vec<Item>,
    /// Acknowledged by the leader, each with the log index that this node must apply before it
    /// stops tracking the replica.
    recorded: BTreeMap<Item, u64>,
    /// When to announce the waiting replicas.
    due: Option<Time>,
    /// The earliest time for which [`Self::hurry`] may schedule a request.
    hurry_from: Time,
    /// Number of nodes that may send announcements. The batching delay grows with it.
    pub nodes: u32,
}

impl Announcements {
    /// Queues a replica for announcement. Returns false if the queue is full.
    pub(crate) fn add(&mut self, now: Time, item: Item) -> bool {
        if self.contains(&item) {
            return true;
        }
        if self.len() >= REPAIR_ANNOUNCED_MAX {
            return false;
        }
        self.waiting.insert(item);
        let batching_delay = self.batching_delay();
        let due = self.due.get_or_insert(now + batching_delay);
        if self.waiting.len() == COMMAND_VISITS_MAX {
            // Send a full batch immediately. If even more replicas are waiting, leave `due` alone:
            // it may be the retry time of a failed request.
            *due = now;
        }
        true
    }

    /// Shortens the batching delay when no more replicas are expected. Takes effect at most once
    /// per batching interval, so the request rate at most doubles.
    pub(crate) fn hurry(&mut self, now: Time) {
        let soon = self.hurry_from.max(now + REPAIR_ANNOUNCE_AFTER);
        if self.due.is_some_and(|due| soon < due) {
            (self.due, self.hurry_from) = (Some(soon), soon + self.batching_delay());
        }
    }

    fn batching_delay(&self) -> Duration {
        REPAIR_ANNOUNCE_AFTER.max(REPAIR_ANNOUNCE_PER_MEMBER * self.nodes)
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.in_flight.len() + self.recorded.len()
    }

    /// Whether the replica is still tracked, and therefore must not be deleted.
    pub(crate) fn contains(&self, item: &Item) -> bool {
        self.waiting.contains(item)
            || self.recorded.contains_key(item)
            || self.in_flight.contains(item)
    }

    /// When [`Self::take`] will next return replicas.
    pub(crate) fn next_deadline(&self) -> Time {
        match self.due {
            Some(due) if self.in_flight.is_empty() => due,
            _ => Time::NEVER,
        }
    }

    /// Returns the replicas to announce now. Only one request is in flight at a time.
    pub(crate) fn take(&mut self, now: Time) -> Vec<Item> {
        if now < self.next_deadline() {
            return Vec::new();
        }
        while self.in_flight.len() < COMMAND_VISITS_MAX
            && let Some(item) = self.waiting.pop_first()
        {
            self.in_flight.push(item);
        }
        self.due = (!self.waiting.is_empty()).then_some(now);
        self.in_flight.clone()
    }

    /// Handles the leader's reply: the announced replicas are recorded at or before log index
    /// `index`.
    pub(crate) fn on_answer(&mut self, index: u64) {
        self.recorded.extend(self.in_flight.drain(..).map(|item| (item, index)));
    }

    /// Requeues the replicas of a failed request.
    pub(crate) fn on_failure(&mut self, retry_at: Time) {
        if !self.in_flight.is_empty() {
            self.waiting.extend(self.in_flight.drain(..));
            (self.due, self.hurry_from) = (Some(retry_at), retry_at);
        }
    }

    /// After an election, announces again the replicas that are waiting for their log entry. The
    /// new leader's log may lack that entry, and in an idle cluster the log may take hours to reach
    /// the awaited index.
    pub(crate) fn on_new_leader(&mut self, now: Time) {
        if !self.recorded.is_empty() {
            self.waiting.extend(std::mem::take(&mut self.recorded).into_keys());
            self.due.get_or_insert(now);
        }
    }

    /// Announces a replica again if the leader has acknowledged it but it is still tracked here.
    pub(crate) fn repeat(&mut self, now: Time, item: Item) {
        if self.recorded.remove(&item).is_some() {
            self.waiting.insert(item);
            self.due.get_or_insert(now);
        }
    }

    /// Stops tracking the replicas recorded up to `index`, which this node has applied.
    pub(crate) fn on_applied(&mut self, index: u64) {
        self.recorded.retain(|_, recorded_index| *recorded_index > index);
    }

    /// Panics if the state is inconsistent.
    pub(crate) fn check_invariants(&self) {
        assert!(self.len() <= REPAIR_ANNOUNCED_MAX);
        assert!(self.waiting.is_empty() || self.due.is_some());
    }
}
