//! Executes metadata operations on the client, without waiting for the leader. This requires write
//! delegations (exclusive access, as in NFSv4): on a directory to create, remove or rename files in
//! it, and on an inode to change its attributes.
//!
//! An operation updates the cache, appends an entry to the [journal](crate::requests::journal) and
//! completes, unless it is a rename or link that waits for its entry. The journal is sent to the
//! leader in batches within a second, or sooner if a call depends on it. An error from the leader
//! would come too late for the application, so this module makes the same checks in advance.
//!
//! Operations that are rare or need global knowledge always go to the leader: `RENAME_EXCHANGE`,
//! moving a directory to another parent, and some [attribute changes](super::local_attributes). So
//! do those that would block others' paths.
//!
//! The kernel may cache a locally created inode right away, because no other session knows of it
//! yet. [`Cluster::on_batch_applied`] describes what happens once the leader has the inode.

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::posix::xattr::{DEFAULT_ACL, XattrFlags};
use dfs_proto::posix::xattr_rules::{Inherited, XattrRequest};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, MODE_BITS, Name, Timestamp};
use dfs_proto::wire::batch::{Change, JournalEntry, NewName};
use dfs_proto::wire::names::{DIRECTORY_BYTES, LINKS_MAX, check_removed};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, RenameMode};
use dfs_proto::wire::quota::QuotaUsage;

use crate::calls::data_path::DataPath;
use crate::cluster::Cluster;
use crate::delegation_policy::DirectoryEvent;
use crate::metadata::delegated_directories::EntryName;
use crate::metadata::dentries::Entry;
use crate::metadata::directory_contents::Child;
use crate::metadata::open_inodes::ReportedToLeader;
use crate::requests::journal::{Journal, Removed, SHORT_LIVED_AGE};
use crate::writeback::ReserveOutcome;

/// Why an operation did not complete locally.
#[derive(Debug)]
pub(crate) enum WaitReason {
    /// The operation fails with this error; there is nothing to wait for.
    Refused(Status),
    /// The operation waits for the cluster to grant space, inode numbers or quota credit.
    Space,
    /// The operation waits for a journal flush, usually because too many changes are pending.
    Journal,
    /// The operation waits until this file's dirty data is committed.
    Commit(InodeId),
    /// The operation waits until this file's dirty data is uploaded as a chunk.
    Chunk(InodeId),
    /// The operation waits for this directory's default ACL.
    DefaultAcl(InodeId),
    /// The operation must be sent to the leader.
    Leader,
}

impl From<Status> for WaitReason {
    fn from(status: Status) -> Self {
        WaitReason::Refused(status)
    }
}

pub(crate) type Outcome = Result<OpReply, WaitReason>;

/// Falls back to the leader unless the condition holds.
pub(super) fn require(condition: bool) -> Result<(), WaitReason> {
    if condition { Ok(()) } else { Err(WaitReason::Leader) }
}

fn require_reserved(outcome: ReserveOutcome) -> Result<(), WaitReason> {
    match outcome {
        ReserveOutcome::Reserved => Ok(()),
        ReserveOutcome::Requested => Err(WaitReason::Space),
        ReserveOutcome::Refused => Err(WaitReason::Leader),
    }
}

impl DataPath {
    /// Executes the operation locally if the session's delegations allow it.
    pub(crate) fn run_locally(&mut self, cluster: &mut Cluster, op: &Op) -> Outcome {
        require(cluster.journals_changes() && cluster.io.is_ready())?;
        let footprint = op.footprint();
        require(footprint.directories().all(|ino| is_delegated_directory(cluster, ino)))?;

        let outcome = self.execute(cluster, op);
        if outcome.is_ok() {
            for directory in footprint.directories() {
                cluster.policy.on_directory(cluster.io.now, directory, DirectoryEvent::LocalChange);
            }
        }
        outcome
    }

    fn execute(&mut self, cluster: &mut Cluster, op: &Op) -> Outcome {
        match op {
            Op::Create { parent, name, .. } => {
                match cluster.cache.delegated_dirs.child(*parent, name) {
                    Some(child) => self.open_existing(cluster, op, child),
                    None => self.create(cluster, op),
                }
            }
            Op::Unlink { parent, name } => self.remove(cluster, *parent, name, false),
            Op::Rmdir { parent, name } => self.remove(cluster, *parent, name, true),
            Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                let from = EntryName { parent: *from_parent, name: from_name };
                let to = EntryName { parent: *to_parent, name: to_name };
                self.rename(cluster, from, to, *mode)
            }
            Op::Link { ino, parent, name } => self.link(cluster, *ino, *parent, name),
            Op::SetAttributes { ino, set, required_owner } => {
                self.set_attributes(cluster, *ino, set, *required_owner)
            }
            &Op::SetXattr { ino, ref name, ref value, condition, kill_setgid, required_owner } => {
                let request = XattrRequest { name, value: Some(value), condition, kill_setgid };
                self.change_xattr(cluster, ino, request, required_owner)
            }
            Op::RemoveXattr { ino, name, required_owner } => {
                self.change_xattr(cluster, *ino, XattrRequest::new(name, None), *required_owner)
            }
            _ => Err(WaitReason::Leader),
        }
    }

    // --- directory entries

    /// Handles a `Create` of an existing name: opens the file, or fails if the create is exclusive.
    fn open_existing(&mut self, cluster: &mut Cluster, op: &Op, child: Child) -> Outcome {
        let Op::Create { kind: NewKind::File, exclusive: false, keep_open, .. } = op else {
            return Err(Status::Exists.into());
        };
        let mut attributes = cluster.attributes(child.ino).ok_or(WaitReason::Leader)?;
        self.writeback.dirty.overlay(&mut attributes);
        if *keep_open {
            cluster.open_inodes.open(child.ino, ReportedToLeader::No);
        }
        let write_granted = cluster.cache.delegations.holds_write(child.ino);
        Ok(OpReply::Entry { attributes, created: false, write_granted })
    }

    fn create(&mut self, cluster: &mut Cluster, op: &Op) -> Outcome {
        let &Op::Create { parent, ref name, ref kind, mode, uid, gid, keep_open, umask, .. } = op
        else {
            return Err(WaitReason::Leader);
        };
        kind.check()?;
        let directory = cluster.attributes(parent).ok_or(WaitReason::Leader)?;
        let file_kind = kind.file_kind();
        let target = kind.target();
        let is_directory = file_kind == FileKind::Directory;
        require(!is_directory || directory.links < LINKS_MAX)?;
        let cached = cluster.cache.delegations.xattrs(parent);
        let default_acl = cached.and_then(|xattrs| xattrs.get(DEFAULT_ACL)).map(|acl| &acl[..]);
        if default_acl.is_none() && directory.xattrs.has(XattrFlags::DEFAULT_ACL) {
            return Err(WaitReason::DefaultAcl(parent));
        }
        let inherited = Inherited::new(default_acl, file_kind, mode & MODE_BITS, umask);
        let (mode, acl_charge) = (inherited.mode, inherited.memory_bytes());
        let mut change = Change::Create {
            ino: InodeId(0),
            parent,
            name: name.clone(),
            kind: kind.clone(),
            mode,
            uid,
            gid,
        };
        let time = self.admit_with(cluster, &change, acl_charge)?;
        if let Some(quota) = directory.quota() {
            let blocks = (target.len() + inherited.record_bytes()) as u64 / 512;
            self.charge_quota(cluster, quota, QuotaUsage { names: 1, blocks })?;
        }
        let ino = cluster.requests.journal.next_inode().ok_or(WaitReason::Leader)?;
        if let Change::Create { ino: placeholder, .. } = &mut change {
            *placeholder = ino;
        }
        let (mode, gid) = kind.mode_and_group((mode, gid), (directory.mode, directory.gid));
        // A directory inherits its parent's quota.
        let has_quota = is_directory && directory.xattrs.has(XattrFlags::LIMITED);
        let mut attributes = Attributes {
            ino,
            kind: file_kind,
            mode,
            uid,
            gid,
            links: if is_directory { 2 } else { 1 },
            size: if is_directory { DIRECTORY_BYTES } else { target.len() as u64 },
            blocks: 0,
            atime: time,
            mtime: time,
            ctime: time,
            rdev: kind.rdev(),
            version: 1,
            data_version: 0,
            parent: if is_directory { parent } else { InodeId(0) },
            xattrs: if has_quota { XattrFlags::LIMITED } else { XattrFlags::default() },
            replicas: directory.replicas,
        };
        attributes.set_quota(directory.quota());
        let cache = &mut cluster.cache;
        cache.delegations.add_new(ino);
        cluster.policy.on_held(cluster.io.now, ino);
        for (name, acl) in inherited.acls {
            let xattrs = cache.delegations.xattrs_mut(ino).expect("a new inode is delegated");
            attributes.xattrs = xattrs.change(attributes.xattrs, name, Some(acl));
        }
        cache.delegations.store_attributes(&attributes);
        cache.store_entry(parent, name, &attributes);
        match file_kind {
            FileKind::Symlink => cache.delegations.store_target(ino, target),
            FileKind::Directory => cache.delegated_dirs.add_empty(ino, parent),
            _ => {}
        }
        cache.delegated_dirs.create(parent, name, ino, file_kind);
        cache.touch_directory(parent, time);
        if keep_open {
            cluster.open_inodes.open(ino, ReportedToLeader::No);
        }
        cluster.requests.journal.push(cluster.now(), JournalEntry { at: time, change }, &[], None);
        cluster.requests.journal.add_charge(acl_charge);
        note_links(cluster, parent);
        Ok(OpReply::Entry { attributes, created: true, write_granted: true })
    }

    fn remove(
        &mut self,
        cluster: &mut Cluster,
        parent: InodeId,
        name: &Name,
        is_rmdir: bool,
    ) -> Outcome {
        let child = cluster.cache.delegated_dirs.child(parent, name).ok_or(Status::NotFound)?;
        require(may_unlink(cluster, child))?;
        check_removable(cluster, child, is_rmdir)?;
        let change = match is_rmdir {
            true => Change::Rmdir { parent, name: name.clone() },
            false => Change::Unlink { parent, name: name.clone() },
        };
        let time = self.admit(cluster, &change)?;
        cluster.cache.delegated_dirs.remove(parent, name);
        cluster.cache.touch_directory(parent, time);
        let (links, removed) = self.drop_link(cluster, child, time);
        if removed.is_some_and(|removed| removed.is_short_lived) {
            cluster.requests.journal.hold_for_coalescing(cluster.now());
        }
        let entry = JournalEntry { at: time, change };
        cluster.requests.journal.push(cluster.now(), entry, &[(child.ino, Some(links))], removed);
        note_links(cluster, parent);
        Ok(OpReply::Done)
    }

    fn link(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        parent: InodeId,
        name: &Name,
    ) -> Outcome {
        if cluster.cache.delegated_dirs.child(parent, name).is_some() {
            return Err(Status::Exists.into());
        }
        let attrs = cluster.cache.delegations.cached_attributes(ino);
        let &Attributes { kind, links, .. } = attrs.ok_or(WaitReason::Leader)?;
        require(kind != FileKind::Directory && (1..LINKS_MAX).contains(&links))?;
        require(!cluster.cache.in_flight.is_changing_inode(ino))?;
        require(cluster.has_write_delegation(ino))?;
        self.check_dirty_data(cluster, ino)?;
        let new = NewName { ino, parent, name: name.clone(), from: None, content: None };
        let time = self.admit(cluster, &Change::Name(new.clone()))?;
        self.charge_quota_for_link(cluster, None, parent, ino)?;
        let entry = JournalEntry { at: time, change: self.build_name_change(cluster, new) };
        cluster.cache.delegated_dirs.link(parent, name, ino, kind);
        cluster.cache.touch_directory(parent, time);
        cluster.cache.update_links(ino, time, Some(links + 1));
        cluster.requests.journal.push(cluster.now(), entry, &[(ino, Some(links + 1))], None);
        let cached = cluster.cache.delegations.cached_attributes(ino);
        let mut attributes = *cached.expect("the attributes were cached when the link began");
        self.writeback.dirty.overlay(&mut attributes);
        Ok(OpReply::Entry { attributes, created: true, write_granted: true })
    }

    fn rename(
        &mut self,
        cluster: &mut Cluster,
        from: EntryName,
        to: EntryName,
        mode: RenameMode,
    ) -> Outcome {
        let source =
            cluster.cache.delegated_dirs.child(from.parent, from.name).ok_or(Status::NotFound)?;
        let target = cluster.cache.delegated_dirs.child(to.parent, to.name);
        let is_directory = source.kind == FileKind::Directory;
        let moves_directory = is_directory && from.parent != to.parent;
        // A directory must not be moved into itself. Only the leader can rule that out.
        require(mode != RenameMode::Exchange && !moves_directory)?;
        // Other sessions may have paths through it.
        require(!is_directory || !cluster.cache.delegations.is_acquired(source.ino))?;
        require(target.into_iter().chain([source]).all(|child| may_unlink(cluster, child)))?;
        match target {
            Some(_) if mode == RenameMode::NoReplace => return Err(Status::Exists.into()),
            Some(target) if target.ino == source.ino => return Ok(OpReply::Done),
            Some(target) => check_removable(cluster, target, is_directory)?,
            None => {}
        }
        self.check_dirty_data(cluster, source.ino)?;
        let mut change = Change::Rename {
            from_parent: from.parent,
            from_name: from.name.clone(),
            to_parent: to.parent,
            to_name: to.name.clone(),
            mode,
        };
        let time = self.admit(cluster, &change)?;
        self.charge_quota_for_link(cluster, Some(from.parent), to.parent, source.ino)?;
        if self.has_unjournaled_data(cluster, source.ino) {
            let name = to.name.clone();
            let from = Some((from.parent, from.name.clone()));
            let new = NewName { ino: source.ino, parent: to.parent, name, from, content: None };
            change = self.build_name_change(cluster, new);
        }
        cluster.cache.delegated_dirs.rename(from, to);
        cluster.cache.touch_directory(from.parent, time);
        cluster.cache.touch_directory(to.parent, time);
        cluster.cache.update_links(source.ino, time, None);
        let mut link_changes = vec![(source.ino, None)];
        let mut removed = None;
        if let Some(target) = target {
            let links;
            (links, removed) = self.drop_link(cluster, target, time);
            link_changes.push((target.ino, Some(links)));
        }
        let entry = JournalEntry { at: time, change };
        cluster.requests.journal.push(cluster.now(), entry, &link_changes, removed);
        note_links(cluster, to.parent);
        Ok(OpReply::Done)
    }

    /// Decrements the inode's link count. Returns the new count and, if that is 0, a description of
    /// the removed inode for the journal.
    ///
    /// Once the last link is gone, the file's dirty data is needed only while the file is open:
    ///
    /// - If the file is open on this client, the data is kept.
    /// - If another session may have the file open, writeback will check whether the file still
    ///   exists before committing the data.
    /// - Otherwise the data is scheduled to be dropped, and pending compactions are canceled.
    fn drop_link(
        &mut self,
        cluster: &mut Cluster,
        child: Child,
        time: Timestamp,
    ) -> (u32, Option<Removed>) {
        let ino = child.ino;
        let attrs = cluster.cache.delegations.cached_attributes(ino);
        let links = match child.kind {
            FileKind::Directory => 0,
            _ => attrs.map_or(0, |attrs| attrs.links.saturating_sub(1)),
        };
        // Inodes have no creation time, but all times of a new one are recent.
        let is_short_lived = attrs.is_some_and(|attrs| {
            attrs.blocks == 0 && time < attrs.atime.min(attrs.mtime).after(SHORT_LIVED_AGE)
        });
        cluster.cache.update_links(ino, time, Some(links));
        if links > 0 {
            return (links, None);
        }
        cluster.release_before_unlink(ino);
        let open = cluster.open_inodes.last_open(ino);
        if open.is_some() {
            // The journal batch with this unlink will tell the leader that the file is open. The
            // leader then keeps the file until this client reports the close.
            cluster.open_inodes.note_reported(ino, ReportedToLeader::Maybe);
        } else if cluster.cache.delegations.is_acquired(ino)
            && !cluster.io.has_injected_bug(InjectedBug::OthersForgotten)
        {
            self.writeback.note_unlinked(&[ino]);
        } else {
            self.writeback.drop_unlinked(cluster, ino);
            self.planner.cancel_file(ino);
        }
        (links, Some(Removed { ino, open, is_short_lived }))
    }

    /// Handles the last close of an inode whose creation and unlink are both still unsent in the
    /// journal. Neither the open nor the close then needs to be reported to the leader. Returns
    /// false, and does nothing, for any other inode.
    pub(crate) fn close_unflushed(&mut self, cluster: &mut Cluster, ino: InodeId) -> bool {
        // After a leader change, the session sends the new leader all its open inodes, even
        // unflushed ones. A leader that has learned of the open must also be told of the close.
        if cluster.open_inodes.reported(ino) == ReportedToLeader::Yes
            || !cluster.requests.journal.forget_open(ino)
        {
            return false;
        }
        cluster.open_inodes.close(ino);
        self.writeback.drop_unlinked(cluster, ino);
        true
    }

    // --- limits

    /// Checks that the journal is not full, and that cluster space and (for a create) an inode
    /// number are reserved for the change. Returns the timestamp to give the change.
    fn admit(&mut self, cluster: &mut Cluster, change: &Change) -> Result<Timestamp, WaitReason> {
        self.admit_with(cluster, change, 0)
    }

    /// Like [`Self::admit`], for a change that also needs space for extended attributes.
    pub(super) fn admit_with(
        &mut self,
        cluster: &mut Cluster,
        change: &Change,
        xattr_charge: u64,
    ) -> Result<Timestamp, WaitReason> {
        let time = cluster.requests.cluster_now(cluster.now()).ok_or(WaitReason::Leader)?;
        if cluster.requests.journal.is_full() {
            return Err(WaitReason::Journal);
        }
        let creates = matches!(change, Change::Create { .. });
        let charge = Journal::charge_of(change) + xattr_charge;
        if charge > 0 {
            // Each new inode adds a write delegation, and their number is limited.
            require(
                !creates
                    || cluster.cache.delegations.write_delegation_count()
                        < limits::CLIENT_WRITERS_MAX,
            )?;
            require_reserved(self.writeback.reserve(cluster, charge))?;
        }
        if creates {
            let is_requesting = self.writeback.request_inode_numbers(cluster);
            if !cluster.requests.journal.has_inode_numbers() {
                return Err(if is_requesting { WaitReason::Space } else { WaitReason::Leader });
            }
        }
        Ok(cluster.requests.journal.next_timestamp(time))
    }

    /// Spends quota credit on the next journal entry. Credit is the part of a quota that the
    /// cluster has granted to this session in advance.
    pub(super) fn charge_quota(
        &mut self,
        cluster: &mut Cluster,
        quota: InodeId,
        cost: QuotaUsage,
    ) -> Result<(), WaitReason> {
        require_reserved(self.writeback.spend_on_entry(cluster, quota, cost))
    }

    /// Spends quota credit on linking or moving the file into the directory `to`. `from` is the
    /// source directory of a move, and `None` for a link.
    fn charge_quota_for_link(
        &mut self,
        cluster: &mut Cluster,
        from: Option<InodeId>,
        to: InodeId,
        ino: InodeId,
    ) -> Result<(), WaitReason> {
        let attrs = |ino| cluster.cache.delegations.cached_attributes(ino).copied();
        if from == Some(to) {
            return Ok(());
        }
        let Some(quota) = attrs(to).ok_or(WaitReason::Leader)?.quota() else { return Ok(()) };
        if from.and_then(attrs).is_some_and(|from| from.quota() == Some(quota)) {
            return Ok(());
        }
        let mut file = attrs(ino).ok_or(WaitReason::Leader)?;
        // Fall back to the leader if the file has extended attributes, whose size the client does
        // not know, or if the file already counts toward a different quota.
        require(file.xattrs.is_plain() && file.quota().is_none_or(|old| old == quota))?;
        self.writeback.dirty.overlay(&mut file);
        let blocks = if file.kind == FileKind::Symlink { file.size / 512 } else { file.blocks };
        self.charge_quota(cluster, quota, QuotaUsage { names: 1, blocks })?;
        cluster.cache.delegations.update_attributes(ino, |file| file.set_quota(Some(quota)));
        Ok(())
    }
}

/// The directory delegations to return before the leader executes `op`, because it changes those
/// directories or exposes their contents to other sessions.
pub(crate) fn directories_to_return(cluster: &Cluster, op: &Op) -> Vec<InodeId> {
    let cache = &cluster.cache;
    let footprint = op.footprint();
    let mut directories: Vec<InodeId> = footprint.directories().collect();
    let may_be_directory = !matches!(op, Op::Unlink { .. });
    for dentry in footprint.names().filter(|dentry| dentry.changes_inode() && may_be_directory) {
        match cache.peek_entry(dentry.directory, &dentry.name) {
            Entry::Present(ino) => directories.push(ino),
            Entry::Absent => {}
            Entry::Unknown => {
                directories.extend(cache.delegated_dirs.directories_in(dentry.directory))
            }
        }
    }
    if let Op::Link { ino, .. } = op {
        directories.extend(cache.delegated_dirs.parent(*ino));
    }
    directories.retain(|ino| cache.delegated_dirs.contains(*ino));
    directories
}

/// Records the directory's new link count in the journal, so that replies from the leader can be
/// corrected until the change is applied. `delegated_dirs` also has the count, but a recall may
/// remove the directory from that table too early.
fn note_links(cluster: &mut Cluster, directory: InodeId) {
    cluster.requests.journal.note_links(directory, cluster.cache.delegated_dirs.links(directory));
}

/// Whether the session may change the directory's entries locally.
fn is_delegated_directory(cluster: &Cluster, directory: InodeId) -> bool {
    cluster.cache.delegated_dirs.contains(directory) && cluster.has_write_delegation(directory)
}

/// Whether the session may change the inode locally, including its entries if it is a directory.
pub(crate) fn may_change(cluster: &Cluster, ino: InodeId) -> bool {
    let attrs = cluster.cache.delegations.cached_attributes(ino);
    let is_directory = attrs.is_some_and(|attrs| attrs.kind == FileKind::Directory);
    cluster.has_write_delegation(ino)
        && (!is_directory || cluster.cache.delegated_dirs.contains(ino))
}

/// Whether the session may locally unlink or rename `child`, which is in a delegated directory.
///
/// The directory's delegation is enough for a private file: this session created it under that
/// delegation, and it has a single link. Another session cannot look it up without causing a recall
/// of the directory. (Access through open_by_handle_at(2) is handled in `Cluster::revoke_inode`.)
///
/// Any other inode may be cached or open in other sessions, and so may a file whose delegation this
/// session gave up and acquired again. The session then needs a write delegation on the inode
/// itself. For a file it must also be able to compute the new link count: the attributes must be
/// cached, and no request in flight may change them.
fn may_unlink(cluster: &Cluster, child: Child) -> bool {
    if child.kind == FileKind::Directory {
        return cluster.has_write_delegation(child.ino);
    }

    let cache = &cluster.cache;
    let is_private =
        cache.delegated_dirs.is_private(child.ino) && !cache.delegations.is_acquired(child.ino);
    let can_update_link_count = !cache.in_flight.is_changing_inode(child.ino)
        && cache.delegations.cached_attributes(child.ino).is_some();
    is_private || can_update_link_count && cluster.has_write_delegation(child.ino)
}

/// Checks that `child` may be removed or replaced.
fn check_removable(cluster: &Cluster, child: Child, is_rmdir: bool) -> Result<(), WaitReason> {
    check_removed(child.kind == FileKind::Directory, is_rmdir)?;
    require(!is_rmdir || is_delegated_directory(cluster, child.ino))?;
    let is_empty = !is_rmdir || cluster.cache.delegated_dirs.is_empty(child.ino);
    if is_empty { Ok(()) } else { Err(Status::NotEmpty.into()) }
}
