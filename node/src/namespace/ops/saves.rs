//! The replicated state of automatic saves, and which operations make a save out of date.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, InodeId, Name, ROOT, Replicas, SessionId, Timestamp};
use dfs_proto::wire::batch::Change;
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, RemoveTree};
use dfs_proto::wire::saves::{HISTORY_ATTRIBUTE, SNAPSHOT_PREFIX, SaveId, SavesState};

use crate::namespace::state::Namespace;
use crate::namespace::tables::Inode;

impl Namespace {
    pub(crate) fn saves(&self) -> &SavesState {
        &self.header.saves
    }

    /// The log index of the last change to the files. Tracked only while there is a saver.
    pub(crate) fn last_change(&self) -> u64 {
        self.header.last_change
    }

    /// Whether the cluster has a saver, and files that a restore would not bring back.
    pub(crate) fn has_unsaved_changes(&self) -> bool {
        let saves = self.saves();
        !saves.savers.is_empty() && !saves.is_closed && saves.saved < Some(self.last_change())
    }

    /// Whether the save has been written by this cluster.
    pub(crate) fn has_written(&self, save: &SaveId) -> bool {
        self.lineage().chain([self.map().cluster]).any(|cluster| cluster == save.cluster)
    }

    /// Whether the files are still those of the save that a new cluster would restore too.
    pub(crate) fn is_as_restored(&self) -> bool {
        let saves = self.saves();
        let is_unchanged = !saves.savers.is_empty() && saves.saved >= Some(self.last_change());
        saves.is_closed || is_unchanged && !self.has_written(&saves.newest)
    }

    /// Errors: `Conflict` if `next` was derived from an older state.
    pub(in crate::namespace) fn set_saves(&mut self, next: &SavesState) -> Result<OpReply, Status> {
        let mut names = next.base.iter().chain([&next.newest.name]);
        if next.savers.len() > limits::NODES_MAX
            || !next.savers.iter().all(Address::is_well_formed)
            || names.any(|name| name.len() > limits::NAME_BYTES_MAX)
        {
            return Err(Status::InvalidArgument);
        }
        if next.version != self.saves().version + 1 {
            return Err(Status::Conflict);
        }
        // A cluster that is in use stays open, because a closed one has nothing worth keeping.
        let is_unused = self.sessions().len() == 0 && self.usage().inodes == 1;
        let is_closed = next.is_closed && (self.saves().is_closed || is_unused);
        self.header.saves = SavesState { is_closed, ..next.clone() };
        Ok(OpReply::Done)
    }

    /// The temporary snapshot and the pin file of each session that saves.
    pub(crate) fn save_snapshots(&self) -> impl Iterator<Item = (SessionId, InodeId)> {
        let all = self.header.save_snapshots.iter().copied();
        all.filter(|(session, root)| self.session(*session).is_some() && self.exists(*root))
    }

    pub(crate) fn is_save_snapshot(&self, ino: InodeId) -> bool {
        self.save_snapshots().any(|(_, root)| root == ino)
    }

    fn pin_file(&self, session: SessionId) -> Option<InodeId> {
        let mut own = self.save_snapshots().filter(|it| it.0 == session).map(|(_, ino)| ino);
        own.find(|ino| !self.is_directory(*ino))
    }

    /// Returns the session's pin file. Creates it even in a full cluster, which needs saves too.
    pub(in crate::namespace) fn begin_save(
        &mut self,
        session: SessionId,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let existing = self.pin_file(session);
        let ino = existing.map_or_else(|| self.header.assign_inode(), Ok)?;
        if existing.is_none() {
            let mut inode = Inode::new(NewKind::File, ROOT, 0o600, 0, 0, now);
            // A chunk keeps the highest replica count of any file that has referred to it.
            (inode.links, inode.replicas) = (0, Replicas::parse(b"1")?);
            self.store.put_inode(ino, inode);
            self.header.save_snapshots.insert((session, ino));
        }
        let attributes = self.attributes(ino)?;
        Ok(OpReply::Entry { attributes, created: existing.is_none(), write_granted: false })
    }

    /// Records the temporary snapshot that a successful operation has taken, if any. Also unlinks
    /// it, as `O_TMPFILE` would, so that it cannot outlive its session.
    pub(in crate::namespace) fn record_save_snapshot(
        &mut self,
        session: SessionId,
        op: &Op,
        reply: &OpReply,
        now: Timestamp,
    ) {
        if let (Op::Fork(fork), OpReply::Entry { attributes, .. }) = (op, reply)
            && self.is_part_of_saving(op)
            && self.session(session).is_some_and(|record| !record.is_caching)
        {
            let kept =
                self.save_snapshots().filter(|it| it.0 != session || !self.is_directory(it.1));
            self.header.save_snapshots = kept.chain([(session, attributes.ino)]).collect();
            let removal =
                RemoveTree { parent: fork.parent, name: fork.name.clone(), required_owner: None };
            // Otherwise this may be a user's snapshot.
            if self.pin_file(session).is_some() {
                // If this fails, the client's own removal reports why.
                let _ = self.remove_tree(&removal, now);
            }
            // Free the image together with the snapshot, since writers may be waiting for that.
            self.last_fork_at = Timestamp::default();
        }
    }

    /// Whether `dfs save` sends such operations: they manage its temporary snapshot or its pins, or
    /// record the history.
    pub(crate) fn is_part_of_saving(&self, op: &Op) -> bool {
        let is_temporary = |name: &Name| name.as_bytes().starts_with(SNAPSHOT_PREFIX.as_bytes());
        match op {
            Op::OpenSnapshots(_) | Op::Measure(_) | Op::BeginSave => true,
            Op::Write { ino, .. } | Op::SetAttributes { ino, .. } => {
                self.is_save_snapshot(*ino) && self.is_orphan(*ino)
            }
            Op::Fork(fork) => self.is_snap_dir(fork.parent) && is_temporary(&fork.name),
            Op::RemoveTree(removed) => {
                self.is_snap_dir(removed.parent) && is_temporary(&removed.name)
            }
            Op::Rmdir { name, .. } => *name == Name::snapshots(),
            Op::SetXattr { ino, name, .. } => *ino == ROOT && name.as_bytes() == HISTORY_ATTRIBUTE,
            _ => false,
        }
    }

    /// Whether the operation may change something that a save contains.
    pub(in crate::namespace) fn outdates_save(&self, op: &Op) -> bool {
        match op {
            _ if self.saves().savers.is_empty() => false,
            Op::AcquireWrite { .. }
            | Op::AcquireWrites(_)
            | Op::ReturnWrite { .. }
            | Op::SetReservation { .. }
            | Op::AdjustCredit(_)
            | Op::SetLock { .. }
            | Op::MarkRead(_)
            | Op::ClaimStores(_)
            | Op::ReleaseStores(_)
            | Op::CompactFiles(_)
            | Op::Compact { .. } => false,
            Op::Batch(batch) | Op::XattrBatch { batch, .. } => {
                batch.steps.iter().any(|step| !matches!(step.change, Change::ReturnWrite { .. }))
            }
            _ => !op.is_nothing() && !self.is_part_of_saving(op),
        }
    }
}
