//! Detects unlinked inodes that garbage collection should have freed long ago.
//!
//! The check only samples the result, and shares no rules with the collector in `orphans`, so it
//! also notices bugs in the collector.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::orphans::is_any_open;
use crate::namespace::Namespace;
use crate::node::leader::clients::open_files::OpenFiles;

/// The time between two samples. It is longer than any grace period of the collector.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(90);
const SAMPLE_MAX: usize = limits::COMMAND_VISITS_MAX;

#[derive(Default)]
pub(crate) struct LeakCheck {
    /// Inodes that were garbage at the last sample.
    sample: Vec<InodeId>,
    /// Inodes that were garbage at two or more samples in a row.
    overdue: Vec<InodeId>,
    /// The next sample begins after this inode.
    position: Option<InodeId>,
    next_sample: Time,
}

impl LeakCheck {
    pub(crate) fn advance(&mut self, now: Time, namespace: &Namespace, open_files: &OpenFiles) {
        // Take no sample until all sessions have reported their open files to this leader. Before
        // its report, a session may have any file open.
        if now < self.next_sample
            || namespace.sessions().any(|(session, _)| !open_files.has_reclaimed(session))
        {
            return;
        }
        self.next_sample = now + SAMPLE_INTERVAL;
        let is_garbage =
            |ino: &InodeId| namespace.is_orphan(*ino) && !is_any_open(namespace, open_files, *ino);
        self.sample.retain(is_garbage);
        self.overdue.clone_from(&self.sample);
        if self.sample.is_empty() {
            self.sample.extend(namespace.orphans_after(self.position).take(SAMPLE_MAX));
            self.position = self.sample.get(SAMPLE_MAX - 1).copied();
            self.sample.retain(is_garbage);
        }
    }

    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.next_sample = self.next_sample + pause;
    }

    /// A lower bound on the number of leaked inodes.
    pub(crate) fn leaked(&self, namespace: &Namespace) -> u64 {
        self.overdue.iter().filter(|ino| namespace.is_orphan(**ino)).count() as u64
    }
}
