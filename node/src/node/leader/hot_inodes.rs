//! Finds the inodes with the most events, using the Space-Saving algorithm.
//!
//! When the table is full, a new inode replaces the one with the lowest count and inherits that
//! count. Every inode with more than 1/[`INODES_MAX`] of all events is therefore in the table.
//! Reports subtract the inherited count.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

/// Size of the table.
const INODES_MAX: usize = 64;
/// Length of a counting period.
const PERIOD: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
struct Count {
    ino: InodeId,
    /// Events counted, including `inherited`.
    count: u64,
    /// The count of the inode that this one replaced.
    inherited: u64,
}

/// Approximate event counts of the most active inodes.
#[derive(Debug, Default)]
pub(crate) struct HotInodes {
    counts: Vec<Count>,
    /// Start of the current period.
    since: Time,
    /// The counts of the last full period, highest first.
    last: Vec<Count>,
}

impl HotInodes {
    pub(crate) fn count(&mut self, now: Time, ino: InodeId) {
        self.begin_period(now);
        if let Some(counter) = self.counts.iter_mut().find(|counter| counter.ino == ino) {
            counter.count += 1;
            return;
        }
        let new = Count { ino, count: 1, inherited: 0 };
        if self.counts.len() < INODES_MAX {
            return self.counts.push(new);
        }
        if let Some(least) = self.counts.iter_mut().min_by_key(|counter| counter.count) {
            *least = Count { count: least.count + 1, inherited: least.count, ..new };
        }
    }

    fn begin_period(&mut self, now: Time) {
        let length = now.since(self.since);
        if length < PERIOD {
            return;
        }
        self.last.clear();
        // Keep the counts for reports only if they are less than two periods old.
        if length < 2 * PERIOD {
            self.last.append(&mut self.counts);
            self.last.sort_by_key(|count| std::cmp::Reverse(count.count - count.inherited));
        }
        self.counts.clear();
        self.since = now;
    }

    /// The inodes of the last full period with their events per minute, highest first.
    pub(crate) fn rates(&self, now: Time) -> impl Iterator<Item = (InodeId, u64)> {
        let is_recent = now.since(self.since) < 2 * PERIOD;
        let counts = self.last.iter().filter(move |_| is_recent);
        counts.map(|count| (count.ino, (count.count - count.inherited) * 60 / PERIOD.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_hot_inode_among_cold_ones() {
        let mut hot = HotInodes { since: Time(1), ..HotInodes::default() };
        for step in 0..10_000 {
            hot.count(Time(1), InodeId(if step % 10 == 0 { 7 } else { 1000 + step }));
        }
        assert_eq!(hot.counts.len(), INODES_MAX);
        hot.begin_period(Time(1) + PERIOD);
        let first = hot.last[0];
        assert_eq!(first.ino, InodeId(7));
        assert!((900..=1000).contains(&(first.count - first.inherited)), "{first:?}");
        assert!(hot.last[1].count - hot.last[1].inherited < 10);
    }

    #[test]
    fn drops_stale_counts() {
        let mut hot = HotInodes { since: Time(1), ..HotInodes::default() };
        hot.count(Time(1), InodeId(7));
        hot.count(Time(1) + 3 * PERIOD, InodeId(8));
        assert!(hot.last.is_empty());
    }
}
