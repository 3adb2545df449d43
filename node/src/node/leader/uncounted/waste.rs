//! Bounds each quota's *waste*: the unused bytes of the chunks that its files refer to.
//!
//! A quota counts only the bytes that files use, and compaction cannot free a chunk that a fork,
//! snapshot or copy shares. A file of one byte could thus hold 1 MiB. The leader therefore measures
//! the waste in the background, each time half of the quota's size has been written. If there is
//! too much, it restricts writes, and measures again until the waste is gone.
//!
//! A new leader knows of no restrictions until its first measurement.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::batch::Change;
use dfs_proto::wire::namespace::{ChunkClaim, Op, WriteIf};

use crate::namespace::{Namespace, WasteScan};
use crate::node::leader::coherence::lock_set;

/// Smaller quotas are treated as if they had this size, because a few chunks would exceed them.
const QUOTA_BYTES_MIN: u64 = 8 << 20;
/// All scans together visit this many entries and extents per `STEP_INTERVAL`.
const STEP_BUDGET: usize = 4096;
const STEP_INTERVAL: Duration = Duration::from_millis(5);
/// A quota that is restricted but still writable is measured only once per this many refreshes.
const REFRESHES_PER_SCAN: u64 = 30;

/// What the leader does about a quota's waste. Under either restriction, it grants no write
/// delegations, so that it sees each write before the application gets a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Restriction {
    /// Clients must compact a wasteful slot before they write to it. Random overwrites, as in a
    /// database, therefore stop adding waste well before `Refuse`.
    CompactFirst,
    Refuse,
}

impl Restriction {
    fn of(waste: u64, quota_size: u64) -> Option<Self> {
        match waste / quota_size {
            0..2 => None,
            2..4 => Some(Restriction::CompactFirst),
            4.. => Some(Restriction::Refuse),
        }
    }
}

/// The measurements of waste, and the restrictions that follow from them.
#[derive(Default)]
pub(crate) struct WasteLimits {
    /// The chunk bytes added under each quota since its last scan began.
    written: BTreeMap<InodeId, u64>,
    /// At most one scan per quota. They take turns.
    scans: VecDeque<(InodeId, WasteScan)>,
    restrictions: BTreeMap<InodeId, Restriction>,
    next_step: Time,
    refreshes: u64,
}

fn quota_size(namespace: &Namespace, quota: InodeId) -> Option<u64> {
    namespace.quota_size(quota).map(|size| size.max(QUOTA_BYTES_MIN))
}

impl WasteLimits {
    /// Called when an operation has succeeded.
    pub(crate) fn on_applied(&mut self, namespace: &Namespace, op: &Op) {
        let length = |chunks: &[ChunkClaim]| chunks.iter().map(|new| u64::from(new.length)).sum();
        let mut count = |ino, bytes| self.count_written(namespace, ino, bytes);
        match op {
            Op::Write { ino, chunks, .. } | Op::WriteIf(WriteIf { ino, chunks, .. }) => {
                count(*ino, length(chunks))
            }
            Op::Commit(commits) => {
                commits.iter().for_each(|commit| count(commit.ino, length(&commit.chunks)))
            }
            Op::Batch(batch) | Op::XattrBatch { batch, .. } => {
                for step in &batch.steps {
                    if let Change::StoredName(stored) = &step.change {
                        count(stored.name.ino, stored.chunk.length.into());
                    }
                }
            }
            // A copy of any length can keep a whole chunk of another quota's file allocated.
            Op::Copy { to, .. } => count(*to, limits::CHUNK_BYTES_MAX as u64),
            _ => {}
        }
    }

    fn count_written(&mut self, namespace: &Namespace, ino: InodeId, bytes: u64) {
        for quota in namespace.quotas_of(&[ino]).into_iter().chain(namespace.former_quota(ino)) {
            let Some(size) = quota_size(namespace, quota) else { continue };
            let written = self.written.entry(quota).or_default();
            *written = written.saturating_add(bytes);
            if *written >= size / 2 {
                self.begin_scan(namespace, quota);
            }
        }
    }

    fn begin_scan(&mut self, namespace: &Namespace, quota: InodeId) {
        if self.scans.iter().all(|(scanned, _)| *scanned != quota) {
            self.written.remove(&quota);
            self.scans.push_back((quota, WasteScan::new(namespace, quota)));
        }
    }

    /// Called periodically. Forgets removed quotas, and measures the restricted ones again.
    pub(crate) fn refresh(&mut self, namespace: &Namespace) {
        self.written.retain(|quota, _| namespace.has_quota(*quota));
        self.refreshes += 1;
        let scans_all = self.refreshes.is_multiple_of(REFRESHES_PER_SCAN);
        for (quota, restriction) in self.restrictions.clone() {
            if scans_all || restriction == Restriction::Refuse {
                self.begin_scan(namespace, quota);
            }
        }
    }

    /// When [`Self::advance`] has to be called next.
    pub(crate) fn next_deadline(&self) -> Time {
        if self.scans.is_empty() { Time::NEVER } else { self.next_step }
    }

    /// Continues the scans. Returns the quotas whose write delegations must be recalled.
    pub(crate) fn advance(
        &mut self,
        now: Time,
        namespace: &Namespace,
        is_open: impl Fn(InodeId) -> bool,
    ) -> Vec<InodeId> {
        let mut restricted = Vec::new();
        if now < self.next_deadline() {
            return restricted;
        }
        self.next_step = now + STEP_INTERVAL;
        let mut budget = STEP_BUDGET;
        while budget > 0
            && let Some((quota, mut scan)) = self.scans.pop_front()
        {
            let Some(waste) = scan.advance(namespace, &mut budget, &is_open) else {
                self.scans.push_back((quota, scan));
                continue;
            };
            let previous = self.restrictions.remove(&quota);
            let size = quota_size(namespace, quota);
            if let Some(restriction) = size.and_then(|size| Restriction::of(waste, size)) {
                if restriction == Restriction::Refuse && previous != Some(restriction) {
                    let directory = quota.0;
                    tracing::warn!(directory, waste, "partly used chunks exceed a quota");
                }
                self.restrictions.insert(quota, restriction);
                restricted.push(quota);
            }
        }
        restricted
    }

    fn strictest(&self, quotas: impl IntoIterator<Item = InodeId>) -> Option<Restriction> {
        quotas.into_iter().filter_map(|quota| self.restrictions.get(&quota).copied()).max()
    }

    fn restriction_on(&self, namespace: &Namespace, ino: InodeId) -> Option<Restriction> {
        self.strictest(namespace.quotas_of(&[ino]).into_iter().chain(namespace.former_quota(ino)))
    }

    pub(crate) fn denies_delegation(&self, namespace: &Namespace, ino: InodeId) -> bool {
        !self.restrictions.is_empty() && self.restriction_on(namespace, ino).is_some()
    }

    /// Errors: `QuotaExceeded`; `Busy`, which makes a client compact the slots and retry; or
    /// `NotSupported`, which makes the kernel copy the bytes instead of sharing their chunk.
    pub(crate) fn check(&self, namespace: &Namespace, op: &Op) -> Result<(), Status> {
        let restriction = match op {
            _ if self.restrictions.is_empty() => None,
            Op::Write { ino, .. } | Op::WriteIf(WriteIf { ino, .. }) | Op::Copy { to: ino, .. } => {
                self.restriction_on(namespace, *ino)
            }
            // These could bring in more waste, or move it out of the way of the next scan.
            Op::Link { parent, .. } | Op::Rename { to_parent: parent, .. } => {
                self.restriction_on(namespace, *parent)
            }
            Op::Fork(_) => self.strictest(lock_set::charged_quotas(namespace, op)),
            _ => None,
        };
        match (restriction, op) {
            (Some(Restriction::Refuse), _) => Err(Status::QuotaExceeded),
            (
                Some(Restriction::CompactFirst),
                Op::Write { ino, patches, .. } | Op::WriteIf(WriteIf { ino, patches, .. }),
            ) if patches.iter().any(|patch| namespace.overwrites_wasteful_slot(*ino, patch)) => {
                Err(Status::Busy)
            }
            (Some(Restriction::CompactFirst), Op::Copy { length, .. })
                if *length < limits::SLOT_BYTES =>
            {
                Err(Status::NotSupported)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restrictions_begin_at_multiples_of_the_quota() {
        let (compact, refuse) = (Some(Restriction::CompactFirst), Some(Restriction::Refuse));
        let found = [199, 200, 399, 400].map(|waste| Restriction::of(waste, 100));
        assert_eq!(found, [None, compact, compact, refuse]);
    }
}
