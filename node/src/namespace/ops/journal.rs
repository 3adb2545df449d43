//! Applies journal batches. A client changes its delegated directories locally, records each change
//! as a numbered journal entry (a `step` in the protocol), and later sends the entries in batches.
//!
//! The checks here stop a session from changing anything that another session may have cached. The
//! session needs a write delegation on:
//! - every directory that it removes, or in which it adds or removes a name;
//! - every inode that it links, or whose attributes it sets;
//! - every file with several hard links that it renames, replaces or unlinks.

use dfs_proto::posix::xattr_rules::XattrRequest;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, SessionId, Timestamp};
use dfs_proto::wire::batch::{
    Batch, Change, Coalesced, JournalEntry, NewContent, NewName, StoredName, XattrChange,
};
use dfs_proto::wire::namespace::{
    ChunkClaim, OpReply, Patch, RenameMode, SetAttributes, SetTime, Source, WriteAt,
    WritebackCommit,
};

use super::data::{Purpose, WriteContext};
use super::directory::NewInode;
use super::inode_allocator::SessionInodeNumbers;
use crate::namespace::state::{DirName, Namespace};

impl Namespace {
    /// Applies the journal entries that have not been applied yet, stopping at the first failure.
    ///
    /// Space comes from the session's reservation. Within the reservation, no entry fails for lack
    /// of space, even if the cluster has since shrunk: applications have already seen the
    /// operations succeed, and a failing entry blocks all later ones, including unlinks that would
    /// free space.
    pub(in crate::namespace) fn apply_batch(
        &mut self,
        session: SessionId,
        batch: &Batch,
        xattrs: &[Option<XattrChange>],
    ) -> Result<OpReply, Status> {
        let session_record = self.store.session(session).ok_or(Status::SessionGone)?;
        let mut last_applied = session_record.last_step;
        let reserved = session_record.reserved;
        let mut numbers = SessionInodeNumbers {
            last: session_record.last_inode,
            blocks: session_record.blocks.clone(),
        };
        // The batch draws on the session's reservation, so count that space as free meanwhile.
        self.change_session(session, |session| session.reserved = 0);
        let before = self.usage().namespace_bytes;
        // Space consumed by chunks. Everything else that the batch adds is metadata.
        let mut chunk_charge: u64 = 0;
        let mut refused = None;
        let mut next = batch.first;
        for (index, journal_entry) in batch.steps.iter().enumerate() {
            let number = next.saturating_add(journal_entry.change.numbers().saturating_sub(1));
            next = number.saturating_add(1);
            if number <= last_applied {
                continue;
            }
            let used = self.usage().namespace_bytes.saturating_sub(before);
            let left = reserved.saturating_sub(used + chunk_charge);
            let xattr = xattrs.get(index).and_then(Option::as_ref);
            let result = self.begin_part().and_then(|()| {
                self.apply_journal_entry(session, journal_entry, xattr, &mut numbers, left)
            });
            match result {
                Ok(charge) => chunk_charge += charge,
                Err(status) => {
                    refused = Some(status);
                    break;
                }
            }
            last_applied = number;
        }
        batch.open_orphans.iter().for_each(|(ino, _)| self.charge_orphan(*ino));
        // If the batch carries file data and inline data is over its limit, report `NoSpace`. The
        // journal entries up to `last_applied` remain applied.
        let carries_data = |journal_entry: &JournalEntry| {
            matches!(&journal_entry.change, Change::Name(NewName { content: Some(_), .. }))
        };
        let usage = self.usage();
        if usage.inline_bytes > self.header.limits.inline_bytes_max
            && batch.steps.iter().any(carries_data)
        {
            refused.get_or_insert(Status::NoSpace);
        }
        let added = usage.namespace_bytes.saturating_sub(before);
        self.change_session(session, |session| {
            session.reserved = reserved.saturating_sub(added + chunk_charge);
            (session.last_step, session.last_inode) = (last_applied, numbers.last);
        });
        Ok(OpReply::Batch { last_applied, refused })
    }

    /// Applies one journal entry, with `reserved` bytes left in the session's reservation. Returns
    /// the bytes charged for a chunk, if the entry commits one.
    fn apply_journal_entry(
        &mut self,
        session: SessionId,
        JournalEntry { at, change }: &JournalEntry,
        xattr: Option<&XattrChange>,
        numbers: &mut SessionInodeNumbers,
        reserved: u64,
    ) -> Result<u64, Status> {
        let client_time = *at;
        let at = self.clamp_client_time(*at);
        for ino in change.directories() {
            self.require_delegation(session, ino)?;
        }
        match change {
            Change::Create { ino, parent, name, kind, mode, uid, gid } => {
                if !numbers.may_choose(*ino) {
                    return Err(Status::InvalidArgument);
                }
                if !self.can_hold_more_delegations(session) {
                    return Err(Status::Busy);
                }
                let new = NewInode {
                    ino: Some(*ino),
                    kind,
                    mode: *mode,
                    umask: 0,
                    uid: *uid,
                    gid: *gid,
                    exclusive: true,
                    reserved,
                };
                self.create(DirName { parent: *parent, name }, new, at)?;
                self.store.put_writer(*ino, Some(session));
                numbers.last = *ino;
            }
            Change::Unlink { parent, name } => {
                self.require_no_foreign_links(session, *parent, name)?;
                self.unlink(DirName { parent: *parent, name }, at)?;
            }
            Change::Rmdir { parent, name } => {
                self.require_subdirectory_delegation(session, *parent, name)?;
                self.rmdir(DirName { parent: *parent, name }, at)?;
            }
            Change::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                let from = DirName { parent: *from_parent, name: from_name };
                self.rename_delegated(
                    session,
                    from,
                    DirName { parent: *to_parent, name: to_name },
                    *mode,
                    at,
                )?
            }
            Change::SetAttributes { ino, set } => {
                // The client's clock may run ahead, so clamp timestamps that may have come from it.
                // A timestamp later than the journal entry's own time must have been chosen by the
                // application, so leave it unchanged.
                let clamp = |time: SetTime| match time {
                    SetTime::At(time) if time <= client_time => {
                        SetTime::At(self.clamp_client_time(time))
                    }
                    other => other,
                };
                let set = SetAttributes {
                    atime: set.atime.map(clamp),
                    mtime: set.mtime.map(clamp),
                    ctime: set.ctime.map(clamp),
                    ..*set
                };
                self.require_delegation(session, *ino)?;
                if set.size.is_some_and(|size| !self.may_journal_size(*ino, size)) {
                    return Err(Status::NotSupported);
                }
                if let Some(XattrChange { name, value }) = xattr {
                    let request = XattrRequest::new(name, value.as_deref());
                    self.change_xattr(*ino, request, Some(reserved), at)?;
                }
                self.set_attributes(*ino, &set, at)?;
            }
            Change::ReturnWrite { ino } => _ = self.return_delegation(session, *ino)?,
            Change::Name(new) => {
                return self.link_or_rename(session, new, None, reserved, at);
            }
            Change::StoredName(StoredName { name, chunk }) => {
                return self.link_or_rename(session, name, Some(chunk), reserved, at);
            }
            Change::Undone(coalesced) => self.apply_coalesced(coalesced, numbers)?,
        }
        Ok(0)
    }

    /// Applies the remaining effects of journal entries that the client dropped because they cancel
    /// out, such as a create and its unlink. They still advance directory versions, timestamps and
    /// readdir cookies, and use up inode numbers.
    fn apply_coalesced(
        &mut self,
        coalesced: &Coalesced,
        numbers: &mut SessionInodeNumbers,
    ) -> Result<(), Status> {
        for changed in &coalesced.directories {
            self.live_directory(changed.ino)?;
        }
        if coalesced.last_inode != InodeId(0) {
            if !numbers.may_choose(coalesced.last_inode) {
                return Err(Status::InvalidArgument);
            }
            numbers.last = coalesced.last_inode;
        }
        for changed in &coalesced.directories {
            let at = self.clamp_client_time(changed.at);
            self.store.update_inode(changed.ino, |inode| {
                inode.version += u64::from(changed.changes);
                (inode.mtime, inode.ctime) = (at.into(), at.into());
                if let Some(directory) = inode.directory_mut() {
                    directory.cookie += u64::from(changed.changes);
                }
            });
        }
        Ok(())
    }

    /// Links or renames a file, after writing any data that the entry carries inline or as a chunk.
    /// Returns the reserved bytes that the chunk consumed.
    fn link_or_rename(
        &mut self,
        session: SessionId,
        NewName { ino, parent, name, from, content }: &NewName,
        chunk: Option<&ChunkClaim>,
        reserved: u64,
        at: Timestamp,
    ) -> Result<u64, Status> {
        self.require_delegation(session, *ino)?;
        // If the link or rename then fails, the retry writes the same data again.
        let charge = match content {
            Some(content) => self.write_content(session, *ino, content, chunk, reserved, at)?,
            None => 0,
        };
        let to = DirName { parent: *parent, name };
        match from {
            Some((parent, name)) => {
                let from = DirName { parent: *parent, name };
                let mode = RenameMode::Replace;
                self.rename_delegated(session, from, to, mode, at)?
            }
            None => _ = self.link(*ino, to, reserved, at)?,
        }
        Ok(charge)
    }

    fn rename_delegated(
        &mut self,
        session: SessionId,
        from: DirName,
        to: DirName,
        mode: RenameMode,
        at: Timestamp,
    ) -> Result<(), Status> {
        self.require_no_foreign_links(session, from.parent, from.name)?;
        self.require_no_foreign_links(session, to.parent, to.name)?;
        self.require_subdirectory_delegation(session, to.parent, to.name)?;
        if mode == RenameMode::Exchange {
            return Err(Status::NotSupported);
        }
        self.rename(from, to, mode, at).map(|_| ())
    }

    /// Writes a file's initial data against the session's reservation. Returns the reserved bytes
    /// that the chunk consumed, or 0 for inline data.
    fn write_content(
        &mut self,
        session: SessionId,
        ino: InodeId,
        content: &NewContent,
        chunk: Option<&ChunkClaim>,
        reserved: u64,
        now: Timestamp,
    ) -> Result<u64, Status> {
        let NewContent { bytes, written_at, kill_privileges } = content;
        let (length, source) = match chunk {
            Some(chunk) => (u64::from(chunk.length), Source::Chunk { hash: chunk.hash, offset: 0 }),
            None => (bytes.len() as u64, Source::Inline(bytes.clone())),
        };
        let patch = Patch { at: WriteAt::Offset(0), length, source };
        let commit = WritebackCommit {
            ino,
            after_step: 0,
            patches: vec![patch],
            chunks: chunk.cloned().into_iter().collect(),
            kill_privileges: *kill_privileges,
            written_at: *written_at,
            returns_delegation: false,
        };
        let context = WriteContext {
            purpose: Purpose::Write,
            kill_privileges: *kill_privileges,
            writeback: Some(&commit),
            is_journaled: true,
            now,
        };
        let before = self.usage().namespace_bytes;
        self.change_session(session, |session| session.reserved = reserved);
        let written = self.write(session, ino, &commit.patches, &commit.chunks, context);
        let used = reserved.saturating_sub(self.reserved(session));
        let added = self.usage().namespace_bytes.saturating_sub(before);
        // Reset the reservation to 0 for the rest of the batch. The caller charges the session for
        // the metadata growth of the whole batch.
        self.change_session(session, |session| session.reserved = 0);
        written.map(|_| if chunk.is_some() { used.saturating_sub(added) } else { 0 })
    }

    fn may_journal_size(&self, ino: InodeId, size: u64) -> bool {
        size == 0 || self.attributes(ino).is_ok_and(|file| size > file.size)
    }

    /// Errors: `Busy`, on which the client keeps the entry and all later ones in its journal.
    fn require_not_revoked(&self, session: SessionId, ino: InodeId) -> Result<(), Status> {
        if self.store.is_revoked(session, ino) { Err(Status::Busy) } else { Ok(()) }
    }

    fn require_delegation(&self, session: SessionId, ino: InodeId) -> Result<(), Status> {
        self.require_not_revoked(session, ino)?;
        if self.store.writer(ino) == Some(session) { Ok(()) } else { Err(Status::RightLost) }
    }

    /// If the name refers to a directory, requires a delegation on it. Otherwise another session
    /// might hold the delegation and have unflushed entries there. Errors: `RightLost`.
    fn require_subdirectory_delegation(
        &self,
        session: SessionId,
        parent: InodeId,
        name: &Name,
    ) -> Result<(), Status> {
        match self.child(parent, name).filter(|ino| self.is_directory(*ino)) {
            Some(directory) => self.require_delegation(session, directory),
            None => Ok(()),
        }
    }

    /// If the name refers to a hard-linked inode, requires this session to hold the inode's write
    /// delegation. Other sessions could otherwise have cached the inode under another name. Errors:
    /// `Conflict`.
    fn require_no_foreign_links(
        &self,
        session: SessionId,
        parent: InodeId,
        name: &Name,
    ) -> Result<(), Status> {
        let Some(ino) = self.child(parent, name) else { return Ok(()) };
        self.require_not_revoked(session, ino)?;
        let is_hard_linked =
            self.store.inode(ino).is_some_and(|inode| !inode.is_directory() && inode.links != 1);
        let is_delegated = self.store.writer(ino) == Some(session);
        if is_hard_linked && !is_delegated { Err(Status::Conflict) } else { Ok(()) }
    }
}
