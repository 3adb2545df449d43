//! System calls of the kernel model, which turn the workload's calls into the FUSE requests that
//! Linux would send.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_mount::fs::requests::{Context, Handle, OpenMode, Reply as Fuse, Request, WriteKind};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, InodeId, Name};
use dfs_proto::wire::namespace::{
    DirectoryEntry, NewKind, Op, OpReply, Query, QueryReply, SetAttributes, WriteAt,
};

use super::replies::{LookupResult, Opened, attributes, entry, opened};
use super::state::{Lockable, Mode, OpenFile, PAGE};
use super::{Guard, Kernel};

/// Maximum length of a read request.
const READ_MAX: u64 = 32 * PAGE;

/// Lengths of writes that may use a mapping. Shorter writes target files with several writers,
/// where writing back a whole page could overwrite another client's data. Longer ones could time
/// out: a full cluster rejects each request only after a delay, and the model sends one request per
/// page, whereas Linux combines up to 256 adjacent pages.
const MAPPED_LENGTHS: std::ops::Range<usize> = 17..64 * PAGE as usize;

/// Maximum number of attempts when stat(2) gets ESTALE.
const STALE_TRIES: usize = 4;

/// The inodes that a call refers to by number.
fn inodes_of(call: &Call) -> [Option<InodeId>; 2] {
    match *call {
        Call::Query(
            Query::Attributes { ino } | Query::ReadLink { ino } | Query::ReadDirectory { ino, .. },
        )
        | Call::Read { ino, .. }
        | Call::Lock { ino, .. }
        | Call::Write { ino, .. }
        | Call::Sync { ino }
        | Call::Op(Op::SetAttributes { ino, .. }) => [Some(ino), None],
        Call::Query(Query::Lookup { parent, .. })
        | Call::Op(
            Op::Create { parent, .. } | Op::Unlink { parent, .. } | Op::Rmdir { parent, .. },
        ) => [Some(parent), None],
        Call::Op(Op::Link { ino, parent, .. }) => [Some(ino), Some(parent)],
        Call::Op(Op::Rename { from_parent, to_parent, .. }) => [Some(from_parent), Some(to_parent)],
        _ => [None, None],
    }
}

/// The pages covered by a write of `bytes` at `offset`.
fn pages_of(offset: u64, bytes: &[u8]) -> std::ops::Range<u64> {
    offset / PAGE..(offset + bytes.len() as u64).div_ceil(PAGE)
}

/// Returns the offset within `page`, and the data, of the part of a write that falls in that page.
fn part_in(page: u64, offset: u64, bytes: &[u8]) -> (usize, &[u8]) {
    let start = page * PAGE;
    let end = offset + bytes.len() as u64;
    let from = start.max(offset);
    let to = end.min(start + PAGE);
    ((from - start) as usize, &bytes[(from - offset) as usize..(to - offset) as usize])
}

pub(super) fn user(uid: u32) -> Context {
    Context { uid, gid: 0, pid: 1 }
}

/// Turns a negative lookup result into `NotFound`.
pub(super) fn require_present(result: Result<Option<InodeId>, Status>) -> Result<InodeId, Status> {
    result.and_then(|ino| ino.ok_or(Status::NotFound))
}

impl Kernel {
    /// Runs a call of the workload. The random number `choice` selects among application behaviors,
    /// such as whether to leave a file open.
    pub(super) async fn call(&self, call: Call, choice: u64) -> Result<Reply, Status> {
        // The kernel may have evicted the inode. A real application would first reach it again
        // through a path or a file handle.
        for ino in inodes_of(&call).into_iter().flatten() {
            if choice.is_multiple_of(3) {
                self.look_up_number(ino).await;
            }
            self.state(|state| state.adopt(ino));
        }
        match call {
            Call::Op(op) => self.change(op, choice).await,
            Call::Query(Query::Lookup { parent, name }) => self.stat(parent, &name).await,
            Call::Query(Query::Attributes { ino }) => {
                Ok(Reply::Query(QueryReply::Attributes(self.getattr(ino).await?)))
            }
            Call::Query(Query::ReadDirectory { ino, .. }) => self.list(ino).await,
            Call::Query(Query::ReadLink { ino }) => {
                match self.reply_to(Request::ReadLink { ino }).await? {
                    Fuse::Target(target) => Ok(Reply::Query(QueryReply::LinkTarget(target))),
                    other => panic!("readlink returned {other:?}"),
                }
            }
            Call::Read { ino, range } => {
                let open = self.open(ino, choice, OpenMode::default()).await?;
                let result = self.read(open, range).await;
                self.close(open, choice).await;
                Ok(Reply::Bytes(result?))
            }
            Call::Write { ino, at, bytes, .. } => {
                let open =
                    self.open(ino, choice, OpenMode { write: true, ..OpenMode::default() }).await?;
                let result = match at {
                    WriteAt::Offset(offset)
                        if MAPPED_LENGTHS.contains(&bytes.len()) && choice.is_multiple_of(7) =>
                    {
                        self.write_mapped(open, offset, &bytes).await
                    }
                    _ => self.write(open, at, &bytes).await,
                };
                self.close(open, choice).await;
                result.map(|()| Reply::Done)
            }
            Call::Sync { ino } => {
                let request = Request::Sync { ino, handle: None, directory: false };
                self.reply_to(request).await.map(|_| Reply::Done)
            }
            // Represents the exit of all applications, which closes their files.
            Call::Close { ino: dfs_proto::types::ROOT } => {
                for open in self.state(|state| std::mem::take(&mut state.open)) {
                    self.send_request(user(0), Request::Release { handle: open.handle }).await;
                }
                Ok(Reply::Done)
            }
            Call::Lock { ino, lock } => self.increment_under_lock(ino, lock, choice).await,
            other => panic!("no system call for {other:?}"),
        }
    }

    /// Sends a request as root, for replies that the kernel does not cache.
    pub(super) async fn reply_to(&self, request: Request) -> Result<Fuse, Status> {
        match self.send_request(user(0), request).await.0.0 {
            Fuse::Error(status) => Err(status),
            reply => Ok(reply),
        }
    }

    async fn change(&self, op: Op, choice: u64) -> Result<Reply, Status> {
        match op {
            Op::Create { parent, name, kind, uid, mode, .. } => {
                self.create(parent, &name, kind, mode, uid, choice).await
            }
            Op::Unlink { parent, name } => {
                let request = Request::Unlink { parent, name: name.as_bytes().to_vec() };
                self.remove(parent, &name, request).await
            }
            Op::Rmdir { parent, name } => {
                let request = Request::RemoveDirectory { parent, name: name.as_bytes().to_vec() };
                self.remove(parent, &name, request).await
            }
            Op::Link { ino, parent, name } => self.link(ino, parent, &name).await,
            Op::SetAttributes { ino, set, .. } => self.setattr(ino, set).await,
            Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                self.rename(from_parent, from_name, to_parent, to_name, mode).await
            }
            other => panic!("no system call for {other:?}"),
        }
    }

    /// Finds the inode of a name: from a valid dentry, by revalidating an expired one, or by a
    /// lookup under the directory's lock.
    async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>, Status> {
        if let Some(known) = self.lookup_cached(parent, name).await {
            return Ok(known);
        }
        let _lock = self.lock(Lockable::Inode(parent), Mode::Shared).await;
        self.send_lookup(parent, name).await
    }

    /// Like `lookup`, for a caller that holds the directory lock. Linux locks before the lookup
    /// (lock_rename, do_unlinkat), so it waits for changes in progress.
    pub(super) async fn lookup_locked(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Option<InodeId>, Status> {
        match self.lookup_cached(parent, name).await {
            Some(known) => Ok(known),
            None => self.send_lookup(parent, name).await,
        }
    }

    /// Resolves a name from the dentry cache, revalidating if necessary. Returns `Some(None)` for a
    /// negative dentry and `None` for a miss.
    async fn lookup_cached(&self, parent: InodeId, name: &[u8]) -> Option<Option<InodeId>> {
        if let Some(ino) = self.state(|state| state.dentry(parent, name).map(|dentry| dentry.ino)) {
            return Some(ino);
        }
        let expired = self.state(|state| {
            let dentry = state.dentries.get(&(parent, name.to_vec())).cloned();
            dentry.filter(|dentry| dentry.ino.is_some() && dentry.epoch == state.epoch)
        })?;
        // d_revalidate runs without the directory lock, so its reply applies only if the dentry has
        // not been replaced.
        let version_before = self.state(|state| state.attribute_version);
        let (reply, at) =
            self.send_request(user(0), Request::Lookup { parent, name: name.to_vec() }).await;
        let found = entry(reply)
            .ok()
            .filter(|found| found.attributes.map(|attributes| attributes.ino) == expired.ino);
        let Some(LookupResult { attributes: Some(found), name_lifetime, attributes_lifetime }) =
            found
        else {
            self.state(|state| state.drop_dentry(parent, name));
            return None;
        };
        self.count_lookup(&Some(found));
        let confirmed = self.state(|state| {
            let dentry = state
                .dentries
                .get_mut(&(parent, name.to_vec()))
                .filter(|dentry| dentry.serial == expired.serial)?;
            dentry.valid_until = at + name_lifetime;
            Some(dentry.ino)
        });
        self.update_attributes(found, at + attributes_lifetime, version_before).await;
        confirmed
    }

    /// Sends a lookup to the daemon. The caller holds the directory lock.
    async fn send_lookup(&self, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>, Status> {
        if let Some(ino) = self.state(|state| state.dentry(parent, name).map(|dentry| dentry.ino)) {
            return Ok(ino);
        }
        let (epoch, version_before) = self.state(|state| (state.epoch, state.attribute_version));
        let (reply, at) =
            self.send_request(user(0), Request::Lookup { parent, name: name.to_vec() }).await;
        match entry(reply) {
            Ok(found) => {
                let ino = found.attributes.map(|attributes| attributes.ino);
                self.count_lookup(&found.attributes);
                self.state(|state| {
                    state.instantiate(parent, name, ino, at + found.name_lifetime, epoch)
                });
                if let Some(attributes) = found.attributes {
                    self.update_attributes(
                        attributes,
                        at + found.attributes_lifetime,
                        version_before,
                    )
                    .await;
                }
                Ok(ino)
            }
            Err(Status::NotFound) => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// stat(2): a lookup followed by getattr. If another mount deletes the inode in between, Linux
    /// retries once (`retry_estale` with `LOOKUP_REVAL`). The model retries a few more times,
    /// because the entry may be replaced again.
    async fn stat(&self, parent: InodeId, name: &Name) -> Result<Reply, Status> {
        let mut actual = Err(Status::Stale);
        for _ in 0..STALE_TRIES {
            let ino = require_present(self.lookup(parent, name.as_bytes()).await)?;
            actual = self.getattr(ino).await;
            if actual != Err(Status::Stale) {
                break;
            }
            self.state(|state| state.drop_dentry(parent, name.as_bytes()));
        }
        actual.map(|attributes| Reply::Query(QueryReply::Attributes(attributes)))
    }

    pub(super) fn count_lookup(&self, attributes: &Option<Attributes>) {
        let Some(attributes) = attributes else { return };
        self.state(|state| {
            if let Some(inode) = state.inodes.get_mut(&attributes.ino) {
                inode.lookups += 1;
            }
        });
    }

    /// Looks an inode up by its number if the kernel does not have it, as `fuse_get_dentry` does.
    /// If the inode does not exist, the call that follows fails.
    async fn look_up_number(&self, ino: InodeId) {
        if self.state(|state| state.inodes.contains_key(&ino)) {
            return;
        }
        let version_before = self.state(|state| state.attribute_version);
        let (reply, at) = self.send_request(user(0), Request::LookupNumber { ino }).await;
        if let Ok(LookupResult { attributes: Some(attributes), attributes_lifetime, .. }) =
            entry(reply)
        {
            self.count_lookup(&Some(attributes));
            self.update_attributes(attributes, at + attributes_lifetime, version_before).await;
        }
    }

    pub(super) async fn getattr(&self, ino: InodeId) -> Result<Attributes, Status> {
        if let Some(attributes) = self.state(|state| state.attributes(ino)) {
            return Ok(attributes);
        }
        let version_before = self.state(|state| state.attribute_version);
        let (reply, at) = self.send_request(user(0), Request::GetAttributes { ino }).await;
        let (actual, lifetime) = attributes(reply)?;
        self.update_attributes(actual, at + lifetime, version_before).await;
        Ok(actual)
    }

    /// The file size for a cached read. Linux ignores a reply that was overtaken by an
    /// invalidation, a write or another reply, and keeps its old pages and size. So does the model,
    /// except that it retries if the file has shrunk: the stale size is then a known limitation
    /// (see `mount/README.md`) and must not mask other errors.
    async fn size(&self, ino: InodeId) -> Result<u64, Status> {
        if let Some(attributes) = self.state(|state| state.attributes(ino)) {
            return Ok(attributes.size);
        }
        loop {
            let version_before = self.state(|state| state.attribute_version);
            let largest_size = self.state(|state| state.inodes[&ino].largest_size);
            let (reply, at) = self.send_request(user(0), Request::Revalidate { ino }).await;
            let (actual, lifetime) = attributes(reply)?;
            let taken = self.update_attributes(actual, at + lifetime, version_before).await;
            let size = self.state(|state| state.inodes[&ino].size);
            if taken || size == actual.size {
                return Ok(actual.size);
            }
            if actual.size >= largest_size && size < actual.size {
                return Ok(size);
            }
        }
    }

    async fn setattr(&self, ino: InodeId, set: SetAttributes) -> Result<Reply, Status> {
        let _lock = self.lock(Lockable::Inode(ino), Mode::Exclusive).await;
        let (reply, at) = self.send_request(user(0), Request::SetAttributes { ino, set }).await;
        let (actual, lifetime) = attributes(reply)?;
        // Linux always applies a SETATTR reply, even a stale one (hence `u64::MAX`), and
        // AUTO_INVAL_DATA does not drop pages for it.
        let before = self.state(|state| {
            let before = state.inodes.get(&ino).map(|inode| inode.size);
            state.update_attributes(actual, at + lifetime, u64::MAX);
            before
        });
        if set.size.is_some() && before.is_some_and(|before| before != actual.size) {
            self.drop_pages(ino, 0..u64::MAX).await;
        }
        Ok(Reply::Op(OpReply::Attributes(actual)))
    }

    async fn create(
        &self,
        parent: InodeId,
        name: &Name,
        kind: NewKind,
        mode: u16,
        uid: u32,
        choice: u64,
    ) -> Result<Reply, Status> {
        if matches!(kind, NewKind::File) && uid != 0 && choice.is_multiple_of(5) {
            return self.open_or_create(parent, name, mode, uid, choice).await;
        }
        let lock = self.lock(Lockable::Inode(parent), Mode::Exclusive).await;
        let epoch = self.state(|state| state.epoch);
        let text = name.as_bytes().to_vec();
        // lookup_open: the kernel fails the call itself if it has a positive dentry.
        if self
            .state(|state| state.dentry(parent, &text).is_some_and(|dentry| dentry.ino.is_some()))
        {
            return Err(Status::Exists);
        }
        let version_before = self.state(|state| state.attribute_version);
        let opens = matches!(kind, NewKind::File) && choice.is_multiple_of(2);
        let request = match opens {
            true => {
                let open_mode = OpenMode { exclusive: true, write: true, ..OpenMode::default() };
                Request::Create {
                    parent,
                    name: text.clone(),
                    permissions: mode,
                    umask: 0,
                    mode: open_mode,
                }
            }
            false => Request::MakeNode { parent, name: text.clone(), kind, mode, umask: 0 },
        };
        let (reply, at) = self.send_request(user(uid), request).await;
        self.state(|state| state.invalidate_attributes(parent));
        let (found, open) = match reply {
            (Fuse::Error(status), _) => {
                self.state(|state| state.drop_dentry(parent, &text));
                return Err(status);
            }
            reply if opens => {
                let (found, open) = super::replies::created(reply)?;
                (found, Some(open))
            }
            reply => (entry(reply)?, None),
        };
        let new_inode = found.attributes.ok_or(Status::Internal)?;
        self.count_lookup(&found.attributes);
        self.state(|state| {
            state.instantiate(parent, &text, Some(new_inode.ino), at + found.name_lifetime, epoch)
        });
        self.update_attributes(new_inode, at + found.attributes_lifetime, version_before).await;
        drop(lock);
        if let Some(Opened { handle, direct, .. }) = open {
            let open = OpenFile { handle, ino: new_inode.ino, direct };
            self.state(|state| state.open.push(open));
            self.close(open, choice).await;
        }
        Ok(Reply::Op(OpReply::Entry { attributes: new_inode, created: true, write_granted: false }))
    }

    /// opendir, readdirplus to the end, closedir.
    async fn list(&self, ino: InodeId) -> Result<Reply, Status> {
        let (reply, _) = self.send_request(user(0), Request::OpenDirectory { ino }).await;
        let handle = opened(reply)?.handle;
        let result = self.read_directory(ino, handle).await;
        self.send_request(user(0), Request::ReleaseDirectory { handle }).await;
        result
    }

    async fn read_directory(&self, ino: InodeId, handle: Handle) -> Result<Reply, Status> {
        let mut entries: Vec<DirectoryEntry> = Vec::new();
        let mut offset = 0;
        let attributes = loop {
            let guard = self.lock(Lockable::Inode(ino), Mode::Shared).await;
            let version_before = self.state(|state| state.attribute_version);
            let ((reply, policy), at) = self
                .send_request(user(0), Request::ReadDirectory { handle, offset, plus: true })
                .await;
            let listing = match reply {
                Fuse::Listing(listing) => listing,
                Fuse::Error(status) => return Err(status),
                other => panic!("a listing returned {other:?}"),
            };
            let names = super::replies::listed(&listing, &policy);
            if names.is_empty() {
                break listing.directory;
            }
            for listed in names {
                offset = listed.next;
                let Some(found) = listed.found else { continue };
                let actual = found.attributes.expect("a listed name has an inode");
                let name = Name::new(listed.name.clone()).expect("a valid name");
                self.count_lookup(&found.attributes);
                self.state(|state| {
                    // fuse_direntplus_link uses the current epoch, not the one at the time of the
                    // request.
                    let epoch = state.epoch;
                    state.instantiate(
                        ino,
                        &listed.name,
                        Some(actual.ino),
                        at + found.name_lifetime,
                        epoch,
                    )
                });
                self.update_attributes(actual, at + found.attributes_lifetime, version_before)
                    .await;
                let cookie = dfs_proto::types::Cookie(listed.next);
                entries.push(DirectoryEntry {
                    name,
                    cookie,
                    attributes: actual,
                    attributes_valid: true,
                });
            }
            drop(guard);
        };
        let newest_cookie = entries.last().map_or(dfs_proto::types::Cookie(0), |last| last.cookie);
        Ok(Reply::Query(QueryReply::Directory { entries, newest_cookie, end: true, attributes }))
    }

    /// Returns a descriptor: one that is open already, or a new one.
    pub(super) async fn open(
        &self,
        ino: InodeId,
        choice: u64,
        mode: OpenMode,
    ) -> Result<OpenFile, Status> {
        let held = self.state(|state| state.open.iter().copied().find(|open| open.ino == ino));
        if let Some(open) =
            held.filter(|_| choice.is_multiple_of(3) || self.state(|state| state.keeps_open))
        {
            // Remove it from the table so that no other task closes it meanwhile.
            self.state(|state| state.open.retain(|other| other.handle != open.handle));
            return Ok(open);
        }
        let (reply, _) = self.send_request(user(0), Request::Open { ino, mode }).await;
        let Opened { handle, direct, keep } = opened(reply)?;
        if !direct && !keep {
            self.drop_pages(ino, 0..u64::MAX).await;
        }
        Ok(OpenFile { handle, ino, direct })
    }

    /// Closes a descriptor, or leaves it open for reuse.
    pub(super) async fn close(&self, open: OpenFile, choice: u64) {
        self.state(|state| state.open.retain(|other| other.handle != open.handle));
        if self.state(|state| state.keeps_open || (choice % 5 < 2 && state.open.len() < 6)) {
            return self.state(|state| state.open.push(open));
        }
        self.send_request(user(0), Request::Release { handle: open.handle }).await;
    }

    async fn read(&self, open: OpenFile, range: ByteRange) -> Result<Bytes, Status> {
        if open.direct {
            return self.read_direct(open, range).await;
        }
        // AUTO_INVAL_DATA: the kernel refreshes expired attributes before it uses a page.
        let size = self.size(open.ino).await?;
        let end = range.end().min(size);
        let mut bytes = Vec::new();
        let mut at = range.offset;
        while at < end {
            let page = at / PAGE;
            let content = self.page(open, page).await?;
            let from = (at - page * PAGE) as usize;
            let to = (end - page * PAGE).min(PAGE) as usize;
            bytes.extend_from_slice(&content[from..to]);
            at = page * PAGE + to as u64;
        }
        Ok(bytes.into())
    }

    async fn read_direct(&self, open: OpenFile, range: ByteRange) -> Result<Bytes, Status> {
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < range.length {
            let length = (range.length - bytes.len() as u64).min(READ_MAX);
            let part = ByteRange { offset: range.offset + bytes.len() as u64, length };
            let part = self.read_request(open, part, false).await?;
            bytes.extend_from_slice(&part);
            if (part.len() as u64) < length {
                break;
            }
        }
        Ok(bytes.into())
    }

    async fn read_request(
        &self,
        open: OpenFile,
        range: ByteRange,
        paged: bool,
    ) -> Result<Bytes, Status> {
        let request = Request::Read { ino: open.ino, handle: open.handle, range, paged };
        match self.reply_to(request).await? {
            Fuse::Bytes(bytes) => Ok(bytes),
            other => panic!("a read returned {other:?}"),
        }
    }

    /// Returns a page from the cache, or reads it under the page lock.
    pub(super) async fn page(&self, open: OpenFile, page: u64) -> Result<Vec<u8>, Status> {
        let cached = |kernel: &Kernel| {
            kernel.state(|state| {
                state.inodes.get(&open.ino).and_then(|inode| inode.pages.get(&page).cloned())
            })
        };
        // During a write, Linux already exposes the new data, which no other mount can see yet (a
        // limitation listed in `mount/README.md`). The model still has the old data, which another
        // mount may have seen overwritten, so the reader must wait.
        let locked = self.state(|state| state.is_locked(Lockable::Page(open.ino, page)));
        if let Some(content) = cached(self).filter(|_| !locked) {
            return Ok(content);
        }
        let _lock = self.lock(Lockable::Page(open.ino, page), Mode::Exclusive).await;
        if let Some(content) = cached(self) {
            return Ok(content);
        }
        let bytes =
            self.read_request(open, ByteRange { offset: page * PAGE, length: PAGE }, true).await?;
        // If the file is shorter than the kernel believes, the rest reads as zeros.
        let mut content = bytes.to_vec();
        content.resize(PAGE as usize, 0);
        self.state(|state| {
            state.changes += 1;
            if let Some(inode) = state.inodes.get_mut(&open.ino) {
                inode.pages.insert(page, content.clone());
            }
        });
        Ok(content)
    }

    async fn write(&self, open: OpenFile, at: WriteAt, bytes: &Bytes) -> Result<(), Status> {
        let _lock = self.lock(Lockable::Inode(open.ino), Mode::Exclusive).await;
        let (offset, kind) = match at {
            WriteAt::Offset(offset) => (offset, WriteKind::At),
            // The kernel appends at its cached size.
            WriteAt::End => (
                self.state(|state| state.inodes.get(&open.ino).map_or(0, |inode| inode.size)),
                WriteKind::Append,
            ),
        };
        let mut locks: Vec<Guard> = Vec::new();
        if open.direct {
            // fuse_direct_io drops the pages before the request, but not after it.
            for page in pages_of(offset, bytes) {
                let _lock = self.lock(Lockable::Page(open.ino, page), Mode::Exclusive).await;
                self.launder(open.ino, page).await?;
                self.state(|state| {
                    state.inodes.get_mut(&open.ino).map(|inode| inode.pages.remove(&page))
                });
            }
        } else {
            // The folios are filled and stay locked until the daemon replies.
            for page in pages_of(offset, bytes) {
                locks.push(self.lock(Lockable::Page(open.ino, page), Mode::Exclusive).await);
            }
        }
        let request = Request::Write {
            ino: open.ino,
            handle: open.handle,
            offset,
            bytes: bytes.clone(),
            kind,
            sync: false,
        };
        match self.reply_to(request).await? {
            Fuse::Written(length) => assert_eq!(length as usize, bytes.len(), "short write"),
            other => panic!("a write returned {other:?}"),
        }
        self.state(|state| {
            state.invalidate_attributes(open.ino);
            let Some(inode) = state.inodes.get_mut(&open.ino) else { return };
            inode.size = inode.size.max(offset + bytes.len() as u64);
            if open.direct {
                return;
            }
            for page in pages_of(offset, bytes) {
                let (from, part) = part_in(page, offset, bytes);
                if kind == WriteKind::Append {
                    inode.pages.remove(&page);
                } else if part.len() as u64 == PAGE {
                    inode.pages.insert(page, part.to_vec());
                } else if let Some(content) = inode.pages.get_mut(&page) {
                    content[from..from + part.len()].copy_from_slice(part);
                }
            }
        });
        Ok(())
    }

    /// Writes through a shared mapping, and then calls msync. Writes beyond the end of the file use
    /// write(2).
    async fn write_mapped(&self, open: OpenFile, offset: u64, bytes: &Bytes) -> Result<(), Status> {
        let end = offset + bytes.len() as u64;
        let actual = self.getattr(open.ino).await?.size;
        // If an invalidation overtakes the reply, the application sees the new size but the kernel
        // keeps the old one. A store beyond the old size raises SIGBUS.
        let cached_size =
            self.state(|state| state.inodes.get(&open.ino).map_or(0, |inode| inode.size));
        if actual.min(cached_size) < end {
            return self.write(open, WriteAt::Offset(offset), bytes).await;
        }
        self.state(|state| state.mapped.insert(open.ino, open.handle));
        let result = self.store_and_sync(open, offset, bytes).await;
        if result.is_err() {
            // msync stops at the first error. munmap then writes back the remaining pages while the
            // file is still open.
            for page in pages_of(offset, bytes) {
                let _lock = self.lock(Lockable::Page(open.ino, page), Mode::Exclusive).await;
                let _ = self.launder(open.ino, page).await;
            }
        }
        self.state(|state| state.mapped.remove(&open.ino));
        result
    }

    /// Modifies pages through a shared mapping and marks them dirty, without writing them back.
    pub(super) async fn store(
        &self,
        open: OpenFile,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), Status> {
        for page in pages_of(offset, bytes) {
            let (from, part) = part_in(page, offset, bytes);
            loop {
                self.page(open, page).await?;
                let _lock = self.lock(Lockable::Page(open.ino, page), Mode::Exclusive).await;
                let stored = self.state(|state| {
                    let inode = state.inodes.get_mut(&open.ino)?;
                    let content = inode.pages.get_mut(&page)?;
                    content[from..from + part.len()].copy_from_slice(part);
                    inode.dirty.insert(page);
                    state.changes += 1;
                    Some(())
                });
                // The kernel may have dropped the page between the fault and the store. Then the
                // store faults again.
                if stored.is_some() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Stores through a mapping, and writes the changed pages back, as msync does.
    async fn store_and_sync(
        &self,
        open: OpenFile,
        offset: u64,
        bytes: &Bytes,
    ) -> Result<(), Status> {
        self.store(open, offset, bytes).await?;
        for page in pages_of(offset, bytes) {
            let _lock = self.lock(Lockable::Page(open.ino, page), Mode::Exclusive).await;
            self.launder(open.ino, page).await?;
        }
        let request = Request::Sync { ino: open.ino, handle: Some(open.handle), directory: false };
        let synced = self.reply_to(request).await;
        match self.state(|state| state.write_back_errors.remove(&open.ino)) {
            Some(status) => Err(status),
            None => synced.map(drop),
        }
    }

    /// Writes back a page dirtied through a shared mapping. The caller holds the page lock.
    pub(super) async fn launder(&self, ino: InodeId, page: u64) -> Result<(), Status> {
        let dirty = self.state(|state| {
            let inode = state.inodes.get_mut(&ino)?;
            if !inode.dirty.remove(&page) {
                return None;
            }
            let bytes = inode.pages.get(&page)?.clone();
            let length = inode.size.saturating_sub(page * PAGE).min(PAGE) as usize;
            let handle = state.mapped.get(&ino).copied().expect("a dirty page is mapped");
            Some((handle, Bytes::from(bytes[..length].to_vec())))
        });
        if let Some((handle, bytes)) = dirty.filter(|(_, bytes)| !bytes.is_empty()) {
            let request = Request::Write {
                ino,
                handle,
                offset: page * PAGE,
                bytes,
                kind: WriteKind::Mapped,
                sync: false,
            };
            self.reply_to(request).await?;
        }
        Ok(())
    }
}
