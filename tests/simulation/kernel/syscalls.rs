//! System calls of the kernel model, which turn the workload's calls into the FUSE requests that
//! Linux would send.

use dfs_client::{Call, Reply};
use dfs_mount::fs::requests::{Handle, NewXattr, OpenMode, Reply as Fuse, Request};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::{DirectoryEntry, NewKind, Op, OpReply, Query, QueryReply};

use super::Kernel;
use super::attributes::ANY_VERSION;
use super::connection::user;
use super::replies::{LookupResult, entry, opened};
use super::state::{Mode, OpenFile};

/// Maximum number of attempts when stat(2) gets ESTALE.
const STALE_TRIES: usize = 4;

/// The inodes that a call refers to by number.
fn inodes_of(call: &Call) -> [Option<InodeId>; 2] {
    match *call {
        Call::Query(
            Query::Attributes { ino }
            | Query::ReadLink { ino }
            | Query::Xattr { ino, .. }
            | Query::Xattrs { ino }
            | Query::ReadDirectory { ino, .. },
        )
        | Call::Read { ino, .. }
        | Call::Lock { ino, .. }
        | Call::Write { ino, .. }
        | Call::Sync { ino }
        | Call::Op(
            Op::SetAttributes { ino, .. } | Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. },
        ) => [Some(ino), None],
        Call::Query(Query::Lookup { parent, .. })
        | Call::Op(
            Op::Create { parent, .. } | Op::Unlink { parent, .. } | Op::Rmdir { parent, .. },
        ) => [Some(parent), None],
        Call::Op(Op::Link { ino, parent, .. }) => [Some(ino), Some(parent)],
        Call::Op(Op::Rename { from_parent, to_parent, .. }) => [Some(from_parent), Some(to_parent)],
        _ => [None, None],
    }
}

/// Turns a negative lookup result into `NotFound`.
pub(super) fn require_present(result: Result<Option<InodeId>, Status>) -> Result<InodeId, Status> {
    result.and_then(|ino| ino.ok_or(Status::NotFound))
}

/// `retry_estale`: Linux repeats a call once.
pub(super) async fn retry_stale<T>(call: impl AsyncFn() -> Result<T, Status>) -> Result<T, Status> {
    match call().await {
        Err(Status::Stale) => call().await,
        result => result,
    }
}

impl Kernel {
    /// Runs a call of the workload. The random number `choice` selects among application behaviors,
    /// such as whether to leave a file open.
    pub async fn call(&self, call: Call, choice: u64) -> Result<Reply, Status> {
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
            Call::Query(Query::Xattr { ino, name }) => {
                Ok(Reply::Query(QueryReply::Xattr(self.get_xattr(ino, name.as_bytes()).await?)))
            }
            Call::Query(Query::Xattrs { ino }) => {
                match self.reply_to(Request::Xattrs { ino }).await? {
                    Fuse::Xattrs(names) => Ok(Reply::Query(QueryReply::Xattrs(names))),
                    other => panic!("listxattr returned {other:?}"),
                }
            }
            Call::Query(Query::ReadLink { ino }) => {
                match self.reply_to(Request::ReadLink { ino }).await? {
                    Fuse::Target(target) => Ok(Reply::Query(QueryReply::LinkTarget(target))),
                    other => panic!("readlink returned {other:?}"),
                }
            }
            Call::Read { ino, range } => self.read_file(ino, range, choice).await.map(Reply::Bytes),
            Call::Write { ino, at, bytes, .. } => {
                self.write_file(ino, at, bytes, choice).await.map(|()| Reply::Done)
            }
            Call::Sync { ino } => {
                let request = Request::Sync { ino, handle: None, directory: false };
                self.reply_to(request).await.map(|_| Reply::Done)
            }
            // Represents the exit of all applications, which closes their files.
            Call::Close { ino: dfs_proto::types::ROOT } => {
                for open in self.state(|state| std::mem::take(&mut state.open)) {
                    self.release(open).await;
                }
                Ok(Reply::Done)
            }
            Call::Lock { ino, lock } => {
                self.increment_under_lock(ino, lock, choice).await.map(|()| Reply::Done)
            }
            other => panic!("no system call for {other:?}"),
        }
    }

    async fn change(&self, op: Op, choice: u64) -> Result<Reply, Status> {
        match op {
            Op::Create { parent, name, kind, uid, mode, .. } => {
                self.create(parent, &name, kind, mode, uid, choice).await
            }
            Op::Unlink { parent, name } => self.unlink(parent, &name).await,
            Op::Rmdir { parent, name } => self.rmdir(parent, &name).await,
            Op::SetXattr { ino, name, value, condition, .. } => {
                let new = NewXattr { name: name.as_bytes().to_vec(), value, condition };
                self.change_xattr(ino, Request::SetXattr { ino, new }).await.map(|()| Reply::Done)
            }
            Op::RemoveXattr { ino, name, .. } => {
                let request = Request::RemoveXattr { ino, name: name.as_bytes().to_vec() };
                self.change_xattr(ino, request).await.map(|()| Reply::Done)
            }
            Op::Link { ino, parent, name } => self.link(ino, parent, &name).await,
            Op::SetAttributes { ino, set, .. } => {
                Ok(Reply::Op(OpReply::Attributes(self.setattr(ino, set).await?)))
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                self.rename(from_parent, &from_name, to_parent, &to_name, mode).await
            }
            other => panic!("no system call for {other:?}"),
        }
    }

    /// Finds the inode of a name: from a valid dentry, by revalidating an expired one, or by a
    /// lookup under the directory's lock.
    async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>, Status> {
        self.check_directory(parent).await?;
        if let Some(known) = self.lookup_cached(parent, name).await {
            return Ok(known);
        }
        let _lock = self.lock(parent, Mode::Shared).await;
        self.send_lookup(parent, name).await
    }

    /// open(2) with `O_PATH`, which keeps whatever inode the lookup yields.
    pub async fn open_path(&self, parent: InodeId, name: &Name) -> Result<Option<InodeId>, Status> {
        retry_stale(async || self.lookup(parent, name.as_bytes()).await).await
    }

    /// Like [`Kernel::open_path`], for a whole path, which gets only one retry.
    pub async fn walk(&self, start: InodeId, path: &[Name]) -> Result<InodeId, Status> {
        retry_stale(async || {
            let mut ino = start;
            for name in path {
                ino = require_present(self.lookup(ino, name.as_bytes()).await)?;
            }
            Ok(ino)
        })
        .await
    }

    /// Identifies the name's dentry.
    pub fn hashed_dentry(&self, parent: InodeId, name: &Name) -> Option<u64> {
        self.state(|state| Some(state.dentries.get(&(parent, name.as_bytes().to_vec()))?.serial))
    }

    /// mkdir(2) or mknod(2), which must succeed.
    pub async fn make(&self, parent: InodeId, name: &Name, kind: NewKind) -> InodeId {
        match self.create(parent, name, kind, 0o755, 0, 1).await {
            Ok(Reply::Op(OpReply::Entry { attributes, .. })) => attributes.ino,
            other => panic!("cannot create {name}: {other:?}"),
        }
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
        let version_before = self.request_version().await;
        let (reply, at) =
            self.send_request(user(0), Request::Lookup { parent, name: name.to_vec() }).await;
        let found = entry(reply)
            .ok()
            .filter(|found| found.attributes.map(|attributes| attributes.ino) == expired.ino);
        let Some(LookupResult { attributes: Some(found), name_lifetime, attributes_lifetime }) =
            found
        else {
            self.state(|state| state.dentries.retain(|_, dentry| dentry.serial != expired.serial));
            return None;
        };
        self.count_lookup(&Some(found));
        self.state(|state| {
            state.acls.remove(&found.ino);
            // A rename may have moved it.
            let dentry = state.dentries.values_mut().find(|dentry| dentry.serial == expired.serial);
            dentry.into_iter().for_each(|dentry| dentry.valid_until = at + name_lifetime);
        });
        self.update_attributes(found, attributes_lifetime, version_before).await;
        Some(expired.ino)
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
                let is_linked = self.state(|state| {
                    found.attributes.is_none_or(|it| state.take_alias(parent, name, &it))
                });
                if is_linked {
                    self.state(|state| {
                        state.instantiate(parent, name, ino, at + found.name_lifetime, epoch)
                    });
                }
                if let Some(attributes) = found.attributes {
                    self.update_attributes(attributes, found.attributes_lifetime, version_before)
                        .await;
                }
                if is_linked { Ok(ino) } else { Err(Status::Stale) }
            }
            Err(Status::NotFound) => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// stat(2): a lookup followed by getattr. If another mount deletes the inode in between, Linux
    /// retries once (`retry_estale` with `LOOKUP_REVAL`). The model retries a few more times,
    /// because the entry may be replaced again.
    pub async fn stat(&self, parent: InodeId, name: &Name) -> Result<Reply, Status> {
        let mut actual = Err(Status::Stale);
        for _ in 0..STALE_TRIES {
            let ino = require_present(self.in_stat(self.open_path(parent, name)).await)?;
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
        let version_before = self.request_version().await;
        let (reply, _) = self.send_request(user(0), Request::LookupNumber { ino }).await;
        if let Ok(LookupResult { attributes: Some(attributes), attributes_lifetime, .. }) =
            entry(reply)
        {
            self.count_lookup(&Some(attributes));
            self.update_attributes(attributes, attributes_lifetime, version_before).await;
        }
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
        let opens = matches!(kind, NewKind::File) && choice.is_multiple_of(2);
        let (attributes, file) = self.create_entry(parent, name, kind, mode, uid, opens).await?;
        if let Some(file) = file {
            self.put_file(file, choice).await;
        }
        Ok(Reply::Op(OpReply::Entry { attributes, created: true, write_granted: false }))
    }

    /// open(2) with `O_CREAT` and `O_EXCL`.
    pub async fn create_file(&self, parent: InodeId, name: &Name) -> Result<OpenFile, Status> {
        self.open_path(parent, name).await?;
        let (_, file) = self.create_entry(parent, name, NewKind::File, 0o644, 0, true).await?;
        Ok(file.expect("a create opens the file"))
    }

    /// Sends CREATE if `opens` is set, and otherwise MKNOD, MKDIR or SYMLINK.
    async fn create_entry(
        &self,
        parent: InodeId,
        name: &Name,
        kind: NewKind,
        mode: u16,
        uid: u32,
        opens: bool,
    ) -> Result<(Attributes, Option<OpenFile>), Status> {
        let lock = self.lock_for_change(parent).await?;
        let epoch = self.state(|state| state.epoch);
        let text = name.as_bytes().to_vec();
        // lookup_open: the kernel fails the call itself if it has a positive dentry.
        if self
            .state(|state| state.dentry(parent, &text).is_some_and(|dentry| dentry.ino.is_some()))
        {
            return Err(Status::Exists);
        }
        let open_mode = OpenMode::from_flags(libc::O_RDWR | libc::O_EXCL);
        let request = match opens {
            true => Request::Create {
                parent,
                name: text.clone(),
                permissions: mode,
                umask: 0,
                mode: open_mode,
            },
            false => Request::MakeNode { parent, name: text.clone(), kind, mode, umask: 0 },
        };
        let (reply, at) = self.send_request(user(uid), request).await;
        self.state(|state| state.on_directory_changed(parent));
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
        self.update_attributes(new_inode, found.attributes_lifetime, ANY_VERSION).await;
        drop(lock);
        let Some(opened) = open else { return Ok((new_inode, None)) };
        Ok((new_inode, Some(self.finish_open(new_inode.ino, open_mode, opened).await)))
    }

    /// opendir, readdirplus to the end, closedir.
    pub async fn list(&self, ino: InodeId) -> Result<Reply, Status> {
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
            let guard = self.lock(ino, Mode::Shared).await;
            let version_before = self.request_version().await;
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
                    // fuse_direntplus_link ignores this failure.
                    if !state.take_alias(ino, &listed.name, &actual) {
                        return;
                    }
                    // It uses the current epoch, not the one at the time of the request.
                    let epoch = state.epoch;
                    state.instantiate(
                        ino,
                        &listed.name,
                        Some(actual.ino),
                        at + found.name_lifetime,
                        epoch,
                    )
                });
                self.update_attributes(actual, found.attributes_lifetime, version_before).await;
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
}
