//! The latest updates of access times. They are not replicated, but followers keep them too, so
//! that clients miss none in a failover.

use std::collections::VecDeque;

use dfs_proto::types::Timestamp;
use dfs_proto::wire::access_times::MarkedFiles;

/// Maximum size of the kept updates. They fit in one reply.
const KEPT_BYTES_MAX: usize = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct RecentUpdates {
    /// Each batch, after the log index of its predecessor. Oldest first.
    batches: VecDeque<(u64, MarkedFiles)>,
    bytes: usize,
}

impl RecentUpdates {
    pub(crate) fn push(&mut self, previous: u64, batch: MarkedFiles) {
        self.bytes += bytes_of(&batch);
        self.batches.push_back((previous, batch));
        while self.bytes > KEPT_BYTES_MAX
            && let Some((_, oldest)) = self.batches.pop_front()
        {
            self.bytes -= bytes_of(&oldest);
        }
    }

    /// Forgets the update of a log entry after `last` that is being rolled back.
    pub(crate) fn truncate(&mut self, last: u64) {
        if let Some((_, undone)) = self.batches.pop_back_if(|(_, batch)| batch.index > last) {
            self.bytes -= bytes_of(&undone);
        }
    }

    /// The batches after the log index `known`, unless some are gone, too old or too large.
    pub(crate) fn after(
        &self,
        known: u64,
        bytes_max: usize,
        is_recent: impl Fn(Timestamp) -> bool,
    ) -> Option<Vec<MarkedFiles>> {
        let first = self.batches.partition_point(|(_, batch)| batch.index <= known);
        let (previous, oldest) = self.batches.get(first)?;
        let batches = self.batches.range(first..).map(|(_, batch)| batch);
        let fits = || batches.clone().map(bytes_of).sum::<usize>() <= bytes_max;
        (*previous <= known && is_recent(oldest.time) && fits()).then(|| batches.cloned().collect())
    }
}

fn bytes_of(batch: &MarkedFiles) -> usize {
    size_of::<(u64, MarkedFiles)>() + size_of_val(&batch.files[..])
}
