//! Changes the attributes, ACLs and extended attributes of a write-delegated inode
//! [locally](super::local).
//!
//! These changes go to the leader instead:
//!
//! - A new size other than zero, unless it extends a file without data.
//! - Any change to a file with capabilities, which a commit or a journal entry would remove.
//! - A change to extended attributes that are large, or whose names this session does not all know.
//!   It could not check their limits.
//! - New permissions for an acquired directory, which must be known if the session vanishes. See
//!   `node/src/namespace/ops/open_paths.rs`.

use dfs_proto::cluster::replicas::REPLICAS_ATTRIBUTE;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::posix::xattr::{CAPABILITY, XattrFlags};
use dfs_proto::posix::xattr_rules::{XATTR_RECORD_BYTES, XattrOutcome, XattrRequest, record_bytes};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use dfs_proto::wire::batch::{Change, JournalEntry, XattrChange};
use dfs_proto::wire::namespace::{OpReply, SetAttributes, SetTime};
use dfs_proto::wire::quota::QuotaUsage;

use super::local::{Outcome, WaitReason, require};
use crate::calls::data_path::DataPath;
use crate::cluster::Cluster;

/// Maximum size of an inode's cached extended attributes after a local change.
const LOCAL_XATTR_BYTES_MAX: usize = 2 << 10;

/// Whether the inode's attributes can be changed locally, given its write delegation.
pub(crate) fn can_journal_attributes(of: &Attributes) -> bool {
    let special = [XattrFlags::CAPABILITY, XattrFlags::SNAPSHOTS, XattrFlags::PARTIAL];
    of.links > 0 && !special.into_iter().any(|flag| of.xattrs.has(flag))
}

/// Whether `set` gives a directory another owner or mode.
pub(crate) fn changes_directory_permissions(of: &Attributes, set: &SetAttributes) -> bool {
    let mut changed = *of;
    set.apply_to(&mut changed, of.ctime);
    let permissions = |it: &Attributes| (it.mode, it.uid, it.gid);
    of.kind == FileKind::Directory && permissions(&changed) != permissions(of)
}

/// Like [`can_journal_attributes`], for storing this extended attribute.
pub(crate) fn can_journal_xattr(
    cluster: &Cluster,
    of: &Attributes,
    name: &[u8],
    value: &[u8],
) -> bool {
    let cached = cluster.cache.delegations.xattrs(of.ino);
    let others = cached.map_or(0, |cached| cached.bytes_without(name));
    ![CAPABILITY, REPLICAS_ATTRIBUTE].contains(&name)
        && (!of.xattrs.has(XattrFlags::ANY) || cached.is_some_and(|cached| cached.is_complete))
        && others + record_bytes(name, value) <= LOCAL_XATTR_BYTES_MAX
}

impl DataPath {
    pub(super) fn set_attributes(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        set: &SetAttributes,
        required_owner: Option<u32>,
    ) -> Outcome {
        let committed = self.changeable_attributes(cluster, ino, required_owner)?;
        let is_invalid =
            |update| matches!(update, Some(SetTime::At(time)) if time.nanos >= 1_000_000_000);
        require(![set.atime, set.mtime, set.ctime].into_iter().any(is_invalid))?;
        require(*set != SetAttributes::default())?;
        require(set.size.is_none_or(|size| self.may_resize(cluster, &committed, size)))?;
        self.journal_attributes(cluster, committed, set, None)
    }

    pub(super) fn change_xattr(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        request: XattrRequest,
        required_owner: Option<u32>,
    ) -> Outcome {
        let name = request.name.as_bytes();
        require(name != REPLICAS_ATTRIBUTE)?;
        let committed = self.changeable_attributes(cluster, ino, required_owner)?;
        let mut current = committed;
        self.writeback.dirty.overlay(&mut current);
        let exists =
            cluster.cache.delegations.has_xattr(&current, name).ok_or(WaitReason::Leader)?;
        let outcome = request.outcome(current.kind, current.mode, exists)?;
        let Some(XattrOutcome { value, mode }) = outcome else {
            return Ok(OpReply::Attributes(current));
        };
        // GNU tools set the mode through an ACL that is not stored.
        let mut xattr = None;
        if exists || value.is_some() {
            require(can_journal_xattr(cluster, &current, name, value.as_deref().unwrap_or(&[])))?;
            xattr = Some(XattrChange { name: request.name.clone(), value });
        }
        let set = SetAttributes { mode: Some(mode), ..SetAttributes::default() };
        self.journal_attributes(cluster, committed, &set, xattr)
    }

    /// Returns the attributes without buffered writes, if they may be changed locally now.
    fn changeable_attributes(
        &self,
        cluster: &mut Cluster,
        ino: InodeId,
        required_owner: Option<u32>,
    ) -> Result<Attributes, WaitReason> {
        // A commit in flight could be applied after this change and overwrite it. Data carried by
        // a journal entry does not count, because the journal is applied in order.
        require(!self.writeback.dirty.is_committing(ino) || self.writeback.is_in_journal(ino))?;
        require(cluster.has_write_delegation(ino))?;
        require(!self.writeback.waits.blocks_writes(ino))?;
        let committed = cluster.attributes(ino).ok_or(WaitReason::Leader)?;
        // No other session can change the owner while this one holds the write delegation.
        if required_owner.is_some_and(|owner| owner != committed.uid) {
            return Err(Status::NotPermitted.into());
        }
        require(can_journal_attributes(&committed))?;
        Ok(committed)
    }

    /// Whether the size can be set locally. Either way, the file is then left without data.
    fn may_resize(&self, cluster: &Cluster, file: &Attributes, size: u64) -> bool {
        let writeback = &self.writeback;
        match size {
            _ if file.kind != FileKind::File => false,
            // This must not discard dirty data that is in flight (even in the journal), or that a
            // call or a recall is waiting for.
            0 => {
                !writeback.dirty.is_committing(file.ino)
                    && !writeback.must_become_clean(cluster, file.ino)
            }
            _ => {
                (file.size + 1..=limits::FILE_BYTES_MAX).contains(&size)
                    && file.blocks == 0
                    && !writeback.dirty.is_dirty(file.ino)
            }
        }
    }

    /// Applies a valid change to the cache, and appends it to the journal.
    fn journal_attributes(
        &mut self,
        cluster: &mut Cluster,
        committed: Attributes,
        set: &SetAttributes,
        xattr: Option<XattrChange>,
    ) -> Outcome {
        let Attributes { ino, mut size, mut blocks, mut data_version, .. } = committed;
        if committed.kind == FileKind::Directory
            && cluster.cache.delegations.is_acquired(ino)
            && !cluster.io.has_injected_bug(InjectedBug::PermissionsBuffered)
        {
            require(xattr.is_none() && !changes_directory_permissions(&committed, set))?;
        }

        let charge = match &xattr {
            Some(XattrChange { name, value: Some(value) }) => {
                (XATTR_RECORD_BYTES + record_bytes(name.as_bytes(), value)) as u64
            }
            _ => 0,
        };
        let time = self.admit_with(cluster, &Change::SetAttributes { ino, set: *set }, charge)?;
        if let Some(quota) = committed.quota().filter(|_| charge > 0) {
            let links = if committed.kind == FileKind::Directory { 1 } else { committed.links };
            let blocks = charge.div_ceil(512) * u64::from(links);
            self.charge_quota(cluster, quota, QuotaUsage { names: 0, blocks })?;
        }
        // Buffered writes have changed the timestamps, and possibly the mode.
        let mut new_attrs = committed;
        self.writeback.dirty.overlay(&mut new_attrs);
        let time = time.max(new_attrs.ctime);
        set.apply_to(&mut new_attrs, time);
        if let Some(new_size) = set.size {
            // A new data version keeps reads from using the cached extents of the old contents.
            data_version += u64::from(size != new_size || blocks > 0);
            (size, blocks) = (new_size, 0);
            (new_attrs.size, new_attrs.blocks) = (size, blocks);
            self.writeback.dirty.forget(ino);
            self.planner.cancel_file(ino);
        }
        let delegations = &mut cluster.cache.delegations;
        if xattr.is_some() || set.mode.is_some() && committed.xattrs.has(XattrFlags::ACCESS_ACL) {
            let cached = delegations.xattrs_mut(ino).expect("the inode is delegated");
            match &xattr {
                Some(XattrChange { name, value }) => {
                    new_attrs.xattrs =
                        cached.change(new_attrs.xattrs, name.as_bytes(), value.clone())
                }
                None => cached.change_mode(new_attrs.mode),
            }
        }
        // The cluster counts the extended attribute as a change of its own.
        let version = committed.version + 1 + u64::from(xattr.is_some());
        let cached = Attributes { size, blocks, data_version, version, ..new_attrs };
        delegations.update_attributes(ino, |attributes| *attributes = cached);
        // Normally the commit of buffered writes updates the timestamps and clears setuid. Those
        // updates would overwrite the values set here, so `on_attributes_set` below removes them
        // from the commit. The journal entry must make the updates instead, and therefore carries
        // all attributes. The exception is the access time, which readers update without a recall.
        let full_update = SetAttributes {
            mode: Some(new_attrs.mode),
            uid: Some(new_attrs.uid),
            gid: Some(new_attrs.gid),
            size: set.size,
            atime: set.atime.and(Some(SetTime::At(new_attrs.atime))),
            mtime: Some(SetTime::At(new_attrs.mtime)),
            ctime: Some(SetTime::At(new_attrs.ctime)),
            ..SetAttributes::default()
        };
        self.writeback.dirty.on_attributes_set(ino);
        let journal = &mut cluster.requests.journal;
        let change = Change::SetAttributes { ino, set: full_update };
        journal.push(cluster.io.now, JournalEntry { at: time, change }, &[], None);
        if let Some(xattr) = xattr {
            journal.add_charge(charge);
            journal.attach_xattr(xattr, &new_attrs);
        }
        Ok(OpReply::Attributes(new_attrs))
    }
}
