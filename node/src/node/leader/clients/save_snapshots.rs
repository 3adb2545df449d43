//! Makes saves give way to writers. A save keeps replaced data from being freed, through its
//! temporary snapshot, its pin file or the live files that it has open. When that space is needed,
//! the leader ends the save's session, which works even if the save hangs on its disk. The next
//! attempt reuses what has been written.

use std::collections::BTreeSet;

use dfs_proto::types::SessionId;

use super::open_files::OpenFiles;
use crate::namespace::{Command, Namespace};
use crate::node::io::Io;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// Freeing a large snapshot takes longer than writers retry, so a save gives way early: once less
/// than this part of the capacity is free, and less than half of what was free at its start.
const MARGIN_DIVISOR: u64 = 8;
/// Less is not worth a save, or a full cluster in which small files are replaced would get none.
const HELD_BYTES_MIN: u64 = 256 << 10;

#[derive(Default)]
pub(crate) struct SaveSnapshots {
    /// The free space when the first of the current holders was noticed.
    free_at_start: Option<u64>,
    /// Whether an operation has been refused since then.
    is_space_needed: bool,
}

impl SaveSnapshots {
    /// Called when a command was refused for lack of space. Returns whether a save will give way.
    pub(crate) fn on_refusal(
        &mut self,
        namespace: &Namespace,
        open_files: &OpenFiles,
        command: &Command,
    ) -> bool {
        let gives_way = !holders(namespace, open_files).is_empty()
            && matches!(command, Command::Request { op, .. } if !namespace.is_part_of_saving(op));
        self.is_space_needed |= gives_way;
        gives_way
    }

    /// Called periodically. Returns whether a save is giving way.
    pub(crate) fn advance(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        open_files: &OpenFiles,
    ) -> bool {
        let namespace = &metadata.namespace;
        let sessions = holders(namespace, open_files);
        if sessions.is_empty() {
            *self = Self::default();
            return false;
        }
        let space = namespace.space();
        let free_at_start = *self.free_at_start.get_or_insert(space.available);
        let margin = (space.capacity / MARGIN_DIVISOR).min(free_at_start / 2);
        if space.available >= margin && !self.is_space_needed {
            return false;
        }
        for session in sessions {
            tracing::warn!("a save gives way, because writers need the space that it holds");
            metadata.propose_task(io, LeaderTask::Evict(session), Command::EndSession { session });
        }
        true
    }
}

/// The saves that have unlinked data open, or have not told this leader yet.
fn holders(namespace: &Namespace, open_files: &OpenFiles) -> BTreeSet<SessionId> {
    let holds_data = |&session: &SessionId| {
        let open = open_files.opened_by(session).map(|ino| namespace.enclosing_fork(ino));
        let mut bytes = 0;
        !open_files.has_reclaimed(session)
            || open.filter(|ino| namespace.is_orphan(*ino)).any(|ino| {
                bytes += namespace.attributes(ino).map_or(0, |file| file.blocks * 512);
                bytes >= HELD_BYTES_MIN || namespace.refers_to_inodes(ino)
            })
    };
    let saves = namespace.save_snapshots().filter(|(_, ino)| namespace.is_orphan(*ino));
    saves.map(|(session, _)| session).filter(holds_data).collect()
}
