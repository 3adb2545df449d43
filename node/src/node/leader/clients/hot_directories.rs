//! Finds the hot directories (most lookups, listings and changes) with the Space-Saving algorithm.
//!
//! When the table is full, a new directory replaces the one with the lowest count and inherits that
//! count. Every directory with more than 1/[`DIRECTORIES_MAX`] of all operations is therefore in
//! the table. Reports subtract the inherited count.

use std::time::Duration;

use dfs_proto::level::Needs;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::activity::DirectoryActivity;
use dfs_proto::wire::batch::Change;
use dfs_proto::wire::namespace::{Op, Query};

use crate::namespace::Namespace;

/// Size of the table.
const DIRECTORIES_MAX: usize = 64;
/// Length of a counting period.
const PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of directory entries that one report visits to resolve paths.
const VISITS_MAX: usize = 4096;

#[derive(Clone, Copy, Debug)]
struct Count {
    directory: InodeId,
    /// Operations counted, including `inherited`.
    count: u64,
    /// The count of the directory that this one replaced.
    inherited: u64,
}

/// Approximate operation counts of the most active directories.
#[derive(Debug, Default)]
pub struct HotDirectories {
    counts: Vec<Count>,
    /// Start of the current period.
    since: Time,
    /// The counts of the last full period, highest first.
    last: Vec<Count>,
}

impl HotDirectories {
    pub fn on_op(&mut self, now: Time, op: &Op) {
        op.footprint().directories().for_each(|ino| self.count(now, ino));
        if let Op::Batch(batch) = op {
            let directories = batch.steps.iter().map(|step| &step.change);
            directories.flat_map(Change::directories).for_each(|ino| self.count(now, ino));
        }
    }

    pub fn on_query(&mut self, now: Time, query: &Query) {
        if let Query::Lookup { parent: ino, .. }
        | Query::LookupFile(Needs((ino, _)))
        | Query::ReadDirectory { ino, .. } = query
        {
            self.count(now, *ino);
        }
    }

    fn count(&mut self, now: Time, directory: InodeId) {
        self.begin_period(now);
        if let Some(counter) = self.counts.iter_mut().find(|counter| counter.directory == directory)
        {
            counter.count += 1;
            return;
        }
        let new = Count { directory, count: 1, inherited: 0 };
        if self.counts.len() < DIRECTORIES_MAX {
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

    /// The busiest directories of the last full period.
    pub fn report(&self, now: Time, namespace: &Namespace) -> Vec<DirectoryActivity> {
        if now.since(self.since) >= 2 * PERIOD {
            return Vec::new();
        }
        let mut visits = VISITS_MAX;
        let hot_directories = self.last.iter().take(limits::BUSY_DIRECTORIES_MAX);
        let live = hot_directories.filter(|count| namespace.is_directory(count.directory));
        let report = live.map(|count| DirectoryActivity {
            path: namespace.path_of(count.directory, &mut visits, limits::BUSY_PATH_BYTES_MAX),
            per_minute: (count.count - count.inherited) * 60 / PERIOD.as_secs(),
        });
        report.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_hot_directory_among_cold_ones() {
        let mut hot_directories = HotDirectories { since: Time(1), ..HotDirectories::default() };
        for step in 0..10_000 {
            hot_directories.count(Time(1), InodeId(if step % 10 == 0 { 7 } else { 1000 + step }));
        }
        assert_eq!(hot_directories.counts.len(), DIRECTORIES_MAX);
        hot_directories.begin_period(Time(1) + PERIOD);
        let first = hot_directories.last[0];
        assert_eq!(first.directory, InodeId(7));
        assert!((900..=1000).contains(&(first.count - first.inherited)), "{first:?}");
        assert!(hot_directories.last[1].count - hot_directories.last[1].inherited < 10);
    }

    #[test]
    fn drops_stale_counts() {
        let mut hot_directories = HotDirectories { since: Time(1), ..HotDirectories::default() };
        hot_directories.count(Time(1), InodeId(7));
        hot_directories.count(Time(1) + 3 * PERIOD, InodeId(8));
        assert!(hot_directories.last.is_empty());
    }
}
