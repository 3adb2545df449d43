//! Makes saves give way to writers. A save's temporary snapshot pins all data that is replaced
//! while it runs. When that space is needed, the leader ends the save's session, which frees the
//! snapshot even if the save hangs on its disk. The next attempt reuses what has been written.

use super::open_files::OpenFiles;
use crate::namespace::{Command, Namespace};
use crate::node::io::Io;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// Freeing a large snapshot takes longer than writers retry, so a save gives way early: once less
/// than this part of the capacity is free, and less than half of what was free at its start.
const MARGIN_DIVISOR: u64 = 8;

#[derive(Default)]
pub struct SaveSnapshots {
    /// The free space when the first of the current snapshots was noticed.
    free_at_start: Option<u64>,
    /// Whether an operation has been refused since then.
    is_space_needed: bool,
}

impl SaveSnapshots {
    /// Called when a command was refused for lack of space. Returns whether a save will give way.
    pub fn on_refusal(&mut self, namespace: &Namespace, command: &Command) -> bool {
        let gives_way = namespace.save_snapshots().next().is_some()
            && matches!(command, Command::Request { op, .. } if !namespace.is_part_of_saving(op));
        self.is_space_needed |= gives_way;
        gives_way
    }

    /// Called periodically. Returns whether a save is giving way.
    pub fn advance(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        open_files: &OpenFiles,
    ) -> bool {
        let namespace = &metadata.namespace;
        let mut snapshots = Vec::from_iter(namespace.save_snapshots());
        if snapshots.is_empty() {
            *self = Self::default();
            return false;
        }
        let space = namespace.space();
        let free_at_start = *self.free_at_start.get_or_insert(space.available);
        let margin = (space.capacity / MARGIN_DIVISOR).min(free_at_start / 2);
        if space.available >= margin && !self.is_space_needed {
            return false;
        }
        // A closed snapshot is freed anyway, and its save is about to finish.
        snapshots.retain(|&(session, root)| {
            namespace.is_orphan(root)
                && (open_files.is_open(root) || !open_files.has_reclaimed(session))
        });
        for &(session, _) in &snapshots {
            tracing::warn!("a save gives way, because writers need the space of its snapshot");
            metadata.propose_task(io, LeaderTask::Evict(session), Command::EndSession { session });
        }
        !snapshots.is_empty()
    }
}
