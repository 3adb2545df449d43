//! Computes an operation's *lock set*, the directory entries and inodes it needs, and the
//! delegations of other sessions that conflict with an operation or query. Lock sets order
//! operations in the leader's admission queue, and are unrelated to POSIX file locks.

use std::collections::BTreeSet;

use dfs_proto::limits;
use dfs_proto::types::{Delegation, FileKind, InodeId, Name, ROOT, SessionId};
use dfs_proto::wire::footprint::AffectedEntry;
use dfs_proto::wire::message::Recall;
use dfs_proto::wire::namespace::{Fork, Op, Query, RemoveTree, RenameMode, WriteIf};
use dfs_proto::wire::quota::SetQuota;

use super::busy_directories::BusyDirectories;
use super::delegations::{DelegationTable, Held};
use crate::namespace::Namespace;

/// A directory entry: the parent directory and the name.
pub(crate) type EntryKey = (InodeId, Name);

/// The directory entries and inodes that an operation needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LockSet {
    /// Inodes that the operation changes, and the delegations that other sessions may keep on each.
    /// `Delegation::NAMES` lets them keep a directory's cached entries, but not its attributes.
    /// `Delegation::DATA` does the same for a file's data, and `Delegation::SEARCH` for
    /// permissions.
    pub changes: Vec<(InodeId, Delegation)>,
    /// Inodes whose current state the operation reads.
    pub reads: Vec<InodeId>,
    /// Directory entries that the operation creates, removes or moves.
    pub names: Vec<EntryKey>,
    /// Inodes on which the operation requests a write delegation.
    pub acquires: Vec<InodeId>,
    /// The file on which the operation requests a store claim.
    pub claims: Option<InodeId>,
}

/// Whether the operation needs no recall, because it changes nothing that other sessions may cache.
pub(crate) fn needs_no_recall(op: &Op) -> bool {
    // Compaction moves data without changing it: a client with the old layout can still read it for
    // a while, and then fetches the new layout. Journal batches and commits are rejected unless
    // their session has the write delegation. Unlocking conflicts with nothing.
    let unlocks = matches!(op, Op::SetLock { lock, .. } if lock.mode.is_none());
    unlocks
        || matches!(
            op,
            Op::Compact { .. }
                | Op::CompactFiles(_)
                | Op::ReturnWrite { .. }
                | Op::SetReservation { .. }
                | Op::BeginSave
                | Op::StageTree
                | Op::MarkRead(_)
                | Op::ReleaseStores(_)
                | Op::AdjustCredit(_)
                | Op::Commit(_)
                | Op::Batch(_)
                | Op::XattrBatch { .. }
        )
}

/// The directory entries that an operation creates, removes or moves, sorted and deduplicated.
pub(crate) fn names(op: &Op) -> Vec<EntryKey> {
    let key = |entry: &AffectedEntry| (entry.directory, entry.name.clone().into_owned());
    let mut names: Vec<EntryKey> = op.footprint().names().map(key).collect();
    names.sort();
    names.dedup();
    names
}

/// The directories whose entries the operation may change.
pub(crate) fn directories(op: &Op) -> Vec<InodeId> {
    let mut directories: Vec<InodeId> = op.footprint().directories().collect();
    directories.sort();
    directories
}

/// Computes the operation's lock set. Called once no earlier operation can change its directory
/// entries.
pub(crate) fn compute(namespace: &Namespace, op: &Op) -> LockSet {
    let child = |parent: &InodeId, name: &Name| namespace.child(*parent, name);
    // What others may keep if the data stays as it is, and the file loses this many links.
    let data = |ino: InodeId, unlinks: u32| match namespace.attributes(ino) {
        Ok(file) if file.kind == FileKind::File && file.links > unlinks => Delegation::DATA,
        _ => Delegation::NONE,
    };
    let contents = |ino: InodeId| Delegation::NAMES.with(data(ino, 0));
    let mut lock_set = LockSet::default();
    match op {
        Op::Create { parent, name, .. } => match child(parent, name) {
            Some(ino) => lock_set.reads.push(ino),
            None => lock_set.change_entries(op),
        },
        Op::StageFile(new) => lock_set.reads.extend(child(&new.parent, &new.name)),
        Op::Publish(file) => {
            lock_set.change_entries(op);
            lock_set.change(file.ino, Delegation::NONE);
            if let Some(ino) = child(&file.parent, &file.name) {
                lock_set.change(ino, data(ino, 1));
            }
        }
        Op::Link { ino, .. } => {
            lock_set.change_entries(op);
            lock_set.change(*ino, contents(*ino));
        }
        // The `subtrees` module recalls the write delegations inside the source.
        Op::Fork(_) | Op::OpenSnapshots(_) => lock_set.change_entries(op),
        Op::Measure(_) => {}
        Op::Unlink { parent, name }
        | Op::Rmdir { parent, name }
        | Op::RemoveTree(RemoveTree { parent, name, .. }) => {
            lock_set.change_entries(op);
            child(parent, name).into_iter().for_each(|ino| lock_set.change(ino, data(ino, 1)));
        }
        Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
            lock_set.change_entries(op);
            // Other sessions may keep the cached entries of a moved directory. They may keep
            // nothing of a replaced directory.
            child(from_parent, from_name)
                .into_iter()
                .for_each(|ino| lock_set.change(ino, contents(ino)));
            if let Some(ino) = child(to_parent, to_name) {
                let is_moved = *mode == RenameMode::Exchange;
                lock_set.change(ino, if is_moved { contents(ino) } else { data(ino, 1) });
            }
        }
        Op::SetAttributes { ino, set, .. } if set.size.is_none() => {
            lock_set.change(*ino, contents(*ino))
        }
        Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. } => {
            lock_set.change(*ino, contents(*ino))
        }
        Op::SetAttributes { ino, .. }
        | Op::Write { ino, .. }
        | Op::WriteIf(WriteIf { ino, .. })
        | Op::Allocate { ino, .. }
        | Op::SetQuota(SetQuota { ino, .. }) => lock_set.change(*ino, Delegation::NAMES),
        Op::Copy { from, to, .. } => {
            lock_set.change(*to, Delegation::NAMES);
            lock_set.reads.push(*from);
        }
        Op::AcquireWrite { ino } => {
            lock_set.change(*ino, Delegation::NONE);
            lock_set.acquires.push(*ino);
        }
        Op::ClaimStores(claim) => {
            lock_set.change(claim.ino, Delegation::NAMES);
            lock_set.claims = Some(claim.ino);
        }
        // These serve to change attributes and links. Files whose data stays delegated to others
        // are dropped from the request before it is proposed.
        Op::AcquireWrites(inos) => {
            lock_set.acquires = inos.iter().copied().filter(|ino| *ino != InodeId(0)).collect();
            lock_set.changes = lock_set.acquires.iter().map(|ino| (*ino, data(*ino, 0))).collect();
        }
        // Treat locking as a read, which recalls the write delegation. Its holder may have granted
        // file locks that are not in the log.
        Op::SetLock { ino, .. } => lock_set.reads.push(*ino),
        Op::Commit(_)
        | Op::Compact { .. }
        | Op::CompactFiles(_)
        | Op::ReturnWrite { .. }
        | Op::SetReservation { .. }
        | Op::BeginSave
        | Op::StageTree
        | Op::MarkRead(_)
        | Op::ReleaseStores(_)
        | Op::AdjustCredit(_)
        | Op::Batch(_)
        | Op::XattrBatch { .. } => {}
        Op::Pipelined(_) => unreachable!("it was unwrapped when it arrived"),
    }
    if let Some(ino) = op.updates_snap_dir_of().and_then(|ino| child(&ino, &Name::snapshots())) {
        lock_set.change(ino, Delegation::NAMES);
    }
    lock_set
}

impl LockSet {
    fn change(&mut self, ino: InodeId, retained: Delegation) {
        match self.changes.iter_mut().find(|(changed, _)| *changed == ino) {
            Some((_, keep)) => *keep = Delegation(keep.0 & retained.0),
            None => self.changes.push((ino, retained)),
        }
    }

    /// Adds the operation's directory entries and their parents. Sessions that cache a parent only
    /// have to invalidate these entries.
    fn change_entries(&mut self, op: &Op) {
        self.names = names(op);
        for (directory, _) in self.names.clone() {
            self.change(directory, Delegation::NAMES.with(Delegation::SEARCH));
        }
    }

    /// Returns the known delegations that other sessions must return before the operation.
    /// `invalidated` has the directory entries that those sessions have already invalidated for
    /// this operation.
    pub(crate) fn conflicts(
        &self,
        session: SessionId,
        invalidated: &BTreeSet<(SessionId, Recall)>,
        delegations: &DelegationTable,
        busy: &BusyDirectories,
        namespace: &Namespace,
    ) -> Vec<(SessionId, Recall)> {
        let other_writer = |ino: InodeId| namespace.writer(ino).filter(|&writer| writer != session);
        let mut recalls = Vec::new();
        for &(ino, retained) in &self.changes {
            let writer = other_writer(ino);
            recalls.extend(
                writer.map(|writer| (writer, Recall::Inode { ino, keep: Delegation::NONE })),
            );
            for (other, mut held) in delegations
                .sessions_with(ino)
                .filter(|&(other, _)| other != session && Some(other) != writer)
            {
                // More changes will follow, so one recall is cheaper than one for each entry.
                if busy.is_writer(other, ino) {
                    held.name_recalls = limits::NAME_RECALLS_MAX;
                }
                self.add_conflicts_of(other, held, ino, retained, invalidated, &mut recalls);
            }
        }
        let recall = |ino: &InodeId| recall_for_reader(namespace, session, *ino);
        recalls.extend(self.reads.iter().filter_map(recall));
        recalls
    }

    /// Adds the recalls for one other session and one changed inode.
    fn add_conflicts_of(
        &self,
        other: SessionId,
        held: Held,
        ino: InodeId,
        retained: Delegation,
        invalidated: &BTreeSet<(SessionId, Recall)>,
        recalls: &mut Vec<(SessionId, Recall)>,
    ) {
        let search = Delegation(retained.0 & Delegation::SEARCH.0);
        if search.contains(held.delegation) {
            return;
        }

        let names: Vec<(SessionId, Recall)> = self
            .names
            .iter()
            .filter(|(directory, _)| *directory == ino)
            .map(|(directory, name)| {
                (other, Recall::Name { directory: *directory, name: name.clone() })
            })
            .collect();
        // Files are recalled one by one, so `FILES` survives changes to the directory.
        let files = match retained.contains(Delegation::NAMES) {
            true => Delegation(held.delegation.0 & Delegation::FILES.0),
            false => Delegation::NONE,
        };
        let keeps_entries =
            held.delegation.contains(Delegation::NAMES) && retained.contains(Delegation::NAMES);
        if keeps_entries && !names.is_empty() {
            let left: Vec<_> =
                names.into_iter().filter(|name| !invalidated.contains(name)).collect();
            if held.name_recalls < limits::NAME_RECALLS_MAX || left.is_empty() {
                recalls.extend(left);
            } else {
                // The session has invalidated many entries in this directory since its last lookup
                // there, so recall the whole directory.
                recalls.push((other, Recall::Inode { ino, keep: files.with(search) }));
            }
        } else if keeps_entries
            && held.delegation.intersects(Delegation::READ.with(Delegation::SEARCH))
        {
            recalls.push((other, Recall::Inode { ino, keep: Delegation::NAMES.with(files) }));
        } else if !keeps_entries {
            let keep = files.with(search).with(Delegation(retained.0 & Delegation::DATA.0));
            if !keep.contains(held.delegation) {
                recalls.push((other, Recall::Inode { ino, keep }));
            }
        }
    }
}

/// The delegations that a writer keeps when it is recalled for a reader.
const KEPT_FOR_READERS: Delegation = Delegation(Delegation::READ.0 | Delegation::NAMES.0);

/// The root of the subtree that the operation reads, removes or moves to another quota, if any.
pub(crate) fn subtree_root(namespace: &Namespace, op: &Op) -> Option<InodeId> {
    let directory = match op {
        Op::Fork(Fork { source, .. }) => Some(*source),
        Op::Measure(ino) => Some(*ino),
        // A new quota needs the subtree's usage. Changing an existing limit does not.
        Op::SetQuota(set) => Some(set.ino).filter(|ino| !namespace.has_quota(*ino)),
        Op::RemoveTree(RemoveTree { parent, name, .. }) => namespace.child(*parent, name),
        Op::Rename { from_parent, from_name, to_parent, mode, .. }
            if *mode != RenameMode::Exchange
                && namespace.crosses_quota(*from_parent, *to_parent) =>
        {
            namespace.child(*from_parent, from_name)
        }
        _ => None,
    };
    directory.filter(|ino| namespace.is_directory(*ino))
}

/// The source and destination directory of each move. For a hard link, the source is the inode
/// itself.
pub(crate) fn moves(op: &Op) -> Vec<(InodeId, InodeId)> {
    match op {
        Op::Link { ino, parent, .. } => vec![(*ino, *parent)],
        Op::Rename { from_parent, to_parent, mode, .. } => match mode {
            RenameMode::Exchange => vec![(*from_parent, *to_parent), (*to_parent, *from_parent)],
            RenameMode::Replace | RenameMode::NoReplace => vec![(*from_parent, *to_parent)],
        },
        _ => Vec::new(),
    }
}

/// The directory that gains an entry, if any.
pub(crate) fn target_directory(op: &Op) -> Option<InodeId> {
    op.footprint().names().find(|entry| entry.is_target()).map(|entry| entry.directory)
}

/// The quotas whose usage the operation may increase.
pub(crate) fn charged_quotas(namespace: &Namespace, op: &Op) -> BTreeSet<InodeId> {
    let inos = match op {
        Op::Write { ino, .. }
        | Op::WriteIf(WriteIf { ino, .. })
        | Op::Allocate { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::Copy { to: ino, .. } => vec![*ino],
        Op::Rename { from_parent, to_parent, .. } => vec![*from_parent, *to_parent],
        Op::Fork(fork) => vec![namespace.snapshot_quota(fork).unwrap_or(fork.parent)],
        op => target_directory(op).into_iter().collect(),
    };
    namespace.quotas_of(&inos)
}

/// The directory that the operation removes or replaces, which must be empty for it to succeed.
fn removed_directory(namespace: &Namespace, op: &Op) -> Option<InodeId> {
    let (parent, name) = match op {
        Op::Rmdir { parent, name } => (parent, name),
        // A rename to the same name removes nothing.
        Op::Rename { from_parent, from_name, to_parent, to_name, mode: RenameMode::Replace }
            if (from_parent, from_name) != (to_parent, to_name) =>
        {
            (to_parent, to_name)
        }
        _ => return None,
    };
    namespace.child(*parent, name).filter(|ino| namespace.is_directory(*ino))
}

/// The directory that the operation removes or replaces, if it is not empty. The operation will
/// then fail, unless another pending operation empties the directory first.
pub(crate) fn nonempty_directory(namespace: &Namespace, op: &Op) -> Option<InodeId> {
    let ino = removed_directory(namespace, op).filter(|ino| namespace.has_entries(*ino))?;
    // If any of these directories is delegated, the outcome is uncertain: the holder's changes may
    // be in the log but not yet applied.
    let mut directories = op.footprint().directories().chain([ino]);
    directories.all(|ino| namespace.writer(ino).is_none()).then_some(ino)
}

/// Returns recalls for the delegated directories that the operation touches. Their holders may have
/// changed directory entries locally. Until the delegations are returned, the leader knows neither
/// which inodes are affected nor whether a directory to be removed is empty.
pub(crate) fn directory_recalls(
    namespace: &Namespace,
    session: SessionId,
    op: &Op,
) -> Vec<(SessionId, Recall)> {
    let mut directories = directories(op);
    directories.extend(removed_directory(namespace, op));
    directories.sort();
    directories.dedup();
    let recall = |ino| recall_for_reader(namespace, session, ino);
    directories.into_iter().filter_map(recall).collect()
}

/// What a query needs to know of an inode.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Needed {
    /// Its owner, mode and extended attributes. The other attributes may be outdated.
    Permissions,
    /// That this inode is still the directory's entry.
    Child(InodeId),
    Everything,
}

/// Returns the first `recall` of an inode whose current state the query needs, since only the
/// holder of a write delegation knows it. Further recalls may follow.
pub(crate) fn first_recall(
    namespace: &Namespace,
    query: &Query,
    recall: impl Fn(InodeId, Needed) -> Option<(SessionId, Recall)>,
) -> Option<(SessionId, Recall)> {
    let recall_parent =
        |parent, child: Option<_>| recall(parent, child.map_or(Needed::Everything, Needed::Child));
    match query {
        Query::Lookup { parent, name } | Query::LookupFile { parent, name } => {
            let child = namespace.child(*parent, name);
            recall_parent(*parent, child).or_else(|| recall(child?, Needed::Permissions))
        }
        Query::Resolve { path } | Query::Find(path) => {
            let mut ino = ROOT;
            for name in path.iter().take(limits::PATH_NAMES_MAX) {
                let child = namespace.child(ino, name);
                if let Some(recall) = recall_parent(ino, child) {
                    return Some(recall);
                }
                ino = child?;
            }
            recall(ino, Needed::Everything)
        }
        // On a file, extended attributes need the recall too, because the writer's commit clears
        // the file capabilities attribute.
        Query::Attributes { ino } | Query::Xattr { ino, .. } | Query::Xattrs { ino } => {
            recall(*ino, Needed::Permissions)
        }
        // A listing recalls only the directory, not its children. The reply marks the children
        // whose attributes may be outdated.
        Query::ReadDirectory { ino, .. }
        | Query::Extents { ino, .. }
        | Query::Seek { ino, .. }
        | Query::TestLock { ino, .. } => recall(*ino, Needed::Everything),
        // An open needs no recall: unless the reply grants a delegation, the client ignores the
        // attributes in the reply.
        _ => None,
    }
}

/// Returns a recall of the inode's write delegation, if another session holds it.
pub(crate) fn recall_for_reader(
    namespace: &Namespace,
    session: SessionId,
    ino: InodeId,
) -> Option<(SessionId, Recall)> {
    let writer = namespace.writer(ino).filter(|writer| *writer != session)?;
    Some((writer, recall_of_writer(ino)))
}

/// A recall that downgrades a write delegation to a read delegation.
pub(crate) fn recall_of_writer(ino: InodeId) -> Recall {
    Recall::Inode { ino, keep: KEPT_FOR_READERS }
}
