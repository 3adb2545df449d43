//! Schedules the deletion of unreferenced chunk uploads on the nodes that hold them.
//!
//! The queue is not replicated. If a deletion is lost, the node finds the upload in a later
//! *audit*, in which it asks the leader which of its uploads are still needed.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, NodeId, UploadId};

/// Maximum number of queued deletions. Any excess is left to audits.
const DELETIONS_MAX: usize = 1 << 20;
/// Maximum number of times a deletion is sent before it is left to the audit.
const ATTEMPTS_MAX: u32 = 3;
/// The grace period while writers wait for the memory. A late reader reloads the file's layout.
const HURRIED_GRACE: Duration = Duration::from_millis(10);

struct Deletion {
    holder: NodeId,
    item: (ChunkHash, UploadId),
    attempts: u32,
}

/// A batch of deletions for one holder.
pub(crate) struct DeletionRequest {
    pub holder: NodeId,
    /// How many times these deletions have been sent.
    pub attempts: u32,
    pub items: Vec<(ChunkHash, UploadId)>,
}

/// The queue of scheduled deletions.
#[derive(Default)]
pub(crate) struct Deletions {
    /// Ordered by due time; the number distinguishes deletions with equal times.
    queue: BTreeMap<(Time, u64), Deletion>,
    last_number: u64,
    hurried_until: Time,
}

impl Deletions {
    /// Schedules a deletion after a grace period that lets current readers finish.
    pub(crate) fn add(&mut self, now: Time, holder: NodeId, item: (ChunkHash, UploadId)) {
        let grace = if now < self.hurried_until { HURRIED_GRACE } else { limits::DELETE_GRACE };
        self.insert(now + grace, Deletion { holder, item, attempts: 0 });
    }

    /// Called when a writer may have found the nodes full. Overwrites then proceed only as fast as
    /// the old data is deleted.
    pub(crate) fn hurry(&mut self, now: Time) {
        self.hurried_until = now + limits::FULL_WAIT_MAX;
    }

    /// Called when the holder did not confirm these deletions. Schedules them again if they have
    /// been sent fewer than `ATTEMPTS_MAX` times.
    pub(crate) fn retry(&mut self, now: Time, request: DeletionRequest) {
        let DeletionRequest { holder, attempts, items } = request;
        if attempts < ATTEMPTS_MAX {
            items.into_iter().for_each(|item| {
                self.insert(now + limits::DELETE_RETRY, Deletion { holder, item, attempts })
            });
        }
    }

    fn insert(&mut self, at: Time, deletion: Deletion) {
        if self.queue.len() < DELETIONS_MAX {
            self.last_number += 1;
            self.queue.insert((at, self.last_number), deletion);
        }
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.queue.first_key_value().map_or(Time::NEVER, |(&(at, _), _)| at)
    }

    /// Removes and returns the deletions that are due, grouped by holder and number of attempts.
    pub(crate) fn take_due(&mut self, now: Time) -> Vec<DeletionRequest> {
        let mut due: BTreeMap<(NodeId, u32), Vec<(ChunkHash, UploadId)>> = BTreeMap::new();
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= now) {
            let Deletion { holder, item, attempts } = entry.remove();
            due.entry((holder, attempts)).or_default().push(item);
        }
        let mut requests = Vec::new();
        for ((holder, attempts), items) in due {
            for items in items.chunks(limits::CHUNK_ITEMS_MAX) {
                requests.push(DeletionRequest { holder, attempts, items: items.to_vec() });
            }
        }
        requests
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.queue.len() <= DELETIONS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::SessionId;

    use super::*;

    const HOLDER: NodeId = NodeId(1);

    fn upload(counter: u64) -> (ChunkHash, UploadId) {
        (ChunkHash([0; 32]), UploadId { session: SessionId(1), counter })
    }

    #[test]
    fn retries_are_bounded() {
        let mut deletions = Deletions::default();
        let mut now = Time(0);
        deletions.add(now, HOLDER, upload(1));
        deletions.add(now, HOLDER, upload(2));
        deletions.add(now, NodeId(2), upload(1));
        assert!(deletions.take_due(now).is_empty(), "clients may still be reading");
        for attempts in 0..ATTEMPTS_MAX {
            now = deletions.next_deadline();
            let mut requests = deletions.take_due(now).into_iter();
            let sent = requests.next().expect("a deletion request is due");
            assert_eq!((sent.holder, sent.attempts, sent.items.len()), (HOLDER, attempts, 2));
            deletions.retry(now, DeletionRequest { attempts: attempts + 1, ..sent });
        }
        assert_eq!(deletions.next_deadline(), Time::NEVER);
    }

    #[test]
    fn deletions_beyond_the_limit_are_left_to_the_audit() {
        let mut deletions = Deletions::default();
        let max = DELETIONS_MAX as u64;
        (1..=max + 1).for_each(|counter| deletions.add(Time(0), HOLDER, upload(counter)));
        assert!(deletions.queue.values().map(|deletion| deletion.item).eq((1..=max).map(upload)));
    }
}
