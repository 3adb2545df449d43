//! Finds the directories with the most lookups, listings and changes.

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::wire::activity::DirectoryActivity;
use dfs_proto::wire::batch::Change;
use dfs_proto::wire::namespace::{Op, Query};

use crate::namespace::Namespace;
use crate::node::leader::hot_inodes::HotInodes;

/// Maximum number of directory entries that one report visits to resolve paths.
const VISITS_MAX: usize = 4096;

/// Approximate operation counts of the most active directories.
#[derive(Debug, Default)]
pub(crate) struct HotDirectories(HotInodes);

impl HotDirectories {
    pub(crate) fn on_op(&mut self, now: Time, op: &Op) {
        op.footprint().directories().for_each(|ino| self.0.count(now, ino));
        if let Op::Batch(batch) | Op::XattrBatch { batch, .. } = op {
            let directories = batch.steps.iter().map(|step| &step.change);
            directories.flat_map(Change::directories).for_each(|ino| self.0.count(now, ino));
        }
    }

    pub(crate) fn on_query(&mut self, now: Time, query: &Query) {
        if let Query::Lookup { parent: ino, .. }
        | Query::LookupFile { parent: ino, .. }
        | Query::ReadDirectory { ino, .. } = query
        {
            self.0.count(now, *ino);
        }
    }

    /// The busiest directories of the last full period.
    pub(crate) fn report(&self, now: Time, namespace: &Namespace) -> Vec<DirectoryActivity> {
        let mut visits = VISITS_MAX;
        let hot_directories = self.0.rates(now).take(limits::BUSY_DIRECTORIES_MAX);
        let live = hot_directories.filter(|(ino, _)| namespace.is_directory(*ino));
        let report = live.map(|(ino, per_minute)| DirectoryActivity {
            path: namespace.path_of(ino, &mut visits, limits::BUSY_PATH_BYTES_MAX),
            per_minute,
        });
        report.collect()
    }
}
