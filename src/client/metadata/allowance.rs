//! The feedback rule for all prefetching: it may cost only as much as the application's own demand.
//!
//! An [`Allowance`] is a token bucket, in bytes. What the application uses earns tokens, and what
//! the client prefetches spends them. A *miss* earns at most its cost. A *hit* on a prefetched item
//! earns twice the cost of the miss that it saved. The total is therefore at most twice that of
//! fetching on demand, plus one bucket, whatever the access pattern. The predictors only choose
//! what to prefetch.
//!
//! Metadata and file data have one allowance each, because they load different nodes.
//! [Pages of files](super::file_pages) have a third.

use dfs_proto::limits;

/// Approximate size of the reply to a query about one inode.
pub(crate) const QUERY_BYTES: u64 = 256;
/// Approximate size of an entry in a listing, or of an extent in a layout.
pub(crate) const ITEM_BYTES: u64 = 160;
/// Held back while a listing is in flight, because its size is not known yet.
pub(crate) const LISTING_DEPOSIT: u64 = limits::READDIR_ENTRIES_MAX as u64 * ITEM_BYTES / 2;
/// A recall costs two messages, and delays another client's change.
const RECALL_BYTES: u64 = 8 * QUERY_BYTES;
/// An empty bucket refills in this many lease renewals, so that one application's waste does not
/// slow down the next for long.
const REFILL_RENEWALS: u64 = 64;

/// The bytes that prefetching may still cost.
#[derive(Debug, Default)]
pub(crate) struct Allowance {
    /// Negative if the last prefetch cost more than was left.
    balance: i64,
    bucket: u64,
}

impl Allowance {
    /// The allowance for metadata, given the size of a metadata cache.
    pub(crate) fn for_metadata(table_bytes: usize) -> Self {
        Allowance::new((table_bytes as u64 / 16).clamp(128 << 10, 4 << 20))
    }

    /// The allowance for file data, given the size of a metadata cache.
    pub(crate) fn for_data(table_bytes: usize) -> Self {
        Allowance::new((table_bytes as u64 / 2).clamp(limits::SLOT_BYTES, 32 << 20))
    }

    /// The allowance for pages of files, given the size of their cache. A client that reads a small
    /// share of a data set in each epoch would need many epochs to earn all pages. A cache that was
    /// made larger than the default may therefore be filled in advance.
    pub(crate) fn for_pages(cache_bytes: usize, default_bytes: usize) -> Self {
        let extra = cache_bytes.saturating_sub(default_bytes) as u64;
        Allowance::new(extra.max(limits::SLOT_BYTES))
    }

    fn new(bucket: u64) -> Self {
        Allowance { balance: bucket as i64, bucket }
    }

    /// Whether another prefetch may start.
    pub(crate) fn is_available(&self) -> bool {
        self.balance > 0
    }

    pub(crate) fn spend(&mut self, bytes: u64) {
        self.balance = self.balance.saturating_sub_unsigned(bytes);
    }

    pub(crate) fn earn(&mut self, bytes: u64) {
        self.balance = self.balance.saturating_add_unsigned(bytes).min(self.bucket as i64);
    }

    /// Records a query that the application waited for. It earns only half of its cost, which
    /// leaves the leader more time when nothing can be predicted.
    pub(crate) fn on_miss(&mut self, bytes: u64) {
        self.earn(bytes / 2);
    }

    /// Records the first use of a prefetched item, which saved a miss of `bytes`.
    pub(crate) fn on_hit(&mut self, bytes: u64) {
        self.earn(2 * bytes);
    }

    /// Records the recall of a prefetched delegation that was never used. More recalls usually
    /// follow, so this halves the balance, as in TCP's multiplicative decrease.
    pub(crate) fn on_recall(&mut self) {
        if self.is_available() {
            self.spend(self.balance as u64 / 2 + RECALL_BYTES);
        }
    }

    /// Called after each lease renewal.
    pub(crate) fn refill(&mut self) {
        self.earn(self.bucket / REFILL_RENEWALS);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::random::Random;

    use super::*;

    const BUCKET: u64 = 1 << 20;

    #[test]
    fn greedy_prefetching_at_most_doubles_the_cost() {
        const ACCESSES: u64 = 100_000;
        for hit_percent in [0, 10, 50, 90, 100] {
            let mut random = Random::new(hit_percent);
            let mut allowance = Allowance::new(BUCKET);
            let mut cost = 0;
            for _ in 0..ACCESSES {
                if random.below(100) < hit_percent {
                    allowance.on_hit(QUERY_BYTES);
                } else {
                    allowance.on_miss(QUERY_BYTES);
                    cost += QUERY_BYTES;
                }
                while allowance.is_available() {
                    allowance.spend(LISTING_DEPOSIT);
                    cost += LISTING_DEPOSIT;
                }
            }
            assert!(cost <= 2 * ACCESSES * QUERY_BYTES + BUCKET + LISTING_DEPOSIT, "{cost}");
        }
    }

    #[test]
    fn few_recalls_empty_the_bucket_and_time_refills_it() {
        let mut allowance = Allowance::new(BUCKET);
        (0..10).for_each(|_| allowance.on_recall());
        assert!(!allowance.is_available());
        (0..=REFILL_RENEWALS).for_each(|_| allowance.refill());
        assert_eq!(allowance.balance, BUCKET as i64);
    }
}
