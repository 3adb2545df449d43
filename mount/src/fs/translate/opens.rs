//! Opens and creates files.
//!
//! The leader keeps an unlinked file while any session holds an open reference to it. This module
//! acquires that reference on an inode's first open and releases it on the last close.

use std::collections::BTreeSet;

use dfs_client::Call;
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrFlags, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, Query, QueryReply, SetAttributes};

use super::calls::{CallQueue, Continuation, PendingCreate, PendingOpen};
use super::create_race::{Decision, MayOpen, StaleRetries, decide, is_protected};
use super::read_only::SnapshotInodes;
use super::replies::{attributes_of, stale_to_not_found};
use super::set_id::SetIdBits;
use crate::fs::requests::{Context, OpenMode, Reply, Request, Token};
use crate::fs::translate::handles::Handles;

/// Maximum number of attempts for a create that keeps finding a file that is then deleted.
pub(super) const CREATE_ATTEMPTS_MAX: u32 = 64;

/// The open files and pending opens.
#[derive(Debug, Default)]
pub(super) struct Opens {
    pub handles: Handles,
    pub snapshot_inodes: SnapshotInodes,
    /// Whether an earlier process served this mount. The lookup counts are then lower bounds.
    pub is_inherited: bool,
    /// The inodes of inherited handles whose attributes this process has not fetched yet.
    pub unseen: BTreeSet<InodeId>,
    /// For create races; see `create_race`.
    stale_retries: StaleRetries,
    pub may_open: MayOpen,
}

impl Opens {
    pub(crate) fn new(may_open: MayOpen) -> Self {
        Opens { may_open, ..Opens::default() }
    }

    /// See [`StaleRetries::on_request`].
    pub(crate) fn on_request(&mut self, thread: u32, request: &Request) {
        self.stale_retries.on_request(thread, request);
    }

    pub(crate) fn open(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        ino: InodeId,
        token: Token,
        context: Context,
        mode: OpenMode,
    ) {
        let thread = context.pid;
        let truncate = mode.truncate.then_some(context);
        let open = PendingOpen { token, thread, truncate, create_reply: None, creation: None };
        if mode.write && self.snapshot_inodes.may_contain(ino) {
            // Check whether the file is still in a snapshot. An empty `SetAttributes` fails there,
            // and has no effect anywhere else.
            let op = Op::SetAttributes { ino, set: SetAttributes::default(), required_owner: None };
            calls.call(Continuation::CheckWritable { ino, open }, Call::Op(op));
        } else {
            self.begin(calls, set_id, ino, open);
        }
    }

    /// Continues an open once the cluster has confirmed that the file has left its snapshot.
    pub(crate) fn on_writable(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        ino: InodeId,
        open: PendingOpen,
    ) {
        self.snapshot_inodes.forget(ino);
        self.begin(calls, set_id, ino, open);
    }

    fn begin(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        ino: InodeId,
        open: PendingOpen,
    ) {
        if self.handles.add_ref(ino) {
            return self.proceed(calls, set_id, ino, open);
        }
        calls.call(Continuation::Open { ino, open }, Call::Open { ino });
    }

    /// Handles the result of the client's open call.
    pub(crate) fn on_opened(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        ino: InodeId,
        open: PendingOpen,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let Err(status) = result else { return self.proceed(calls, set_id, ino, open) };
        // Release the reference first, because a retried create may find the same inode.
        self.drop_ref(calls, ino);
        self.on_open_failed(calls, open, status);
    }

    /// Opens a directory without waiting for the open reference. That is safe because the cluster
    /// keeps a removed directory for a short while.
    pub(crate) fn open_directory(&mut self, calls: &mut CallQueue, token: Token, ino: InodeId) {
        calls.reply(token, Reply::Opened(self.handles.open_stream(ino)));
        if !self.handles.add_ref(ino) {
            self.handles.on_held(ino);
            calls.call(Continuation::Background, Call::Hold { ino });
        }
    }

    /// Continues an open once the open reference is held, truncating the file if requested.
    fn proceed(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        ino: InodeId,
        open: PendingOpen,
    ) {
        self.handles.on_held(ino);
        let Some(context) = open.truncate else { return self.finish(calls, ino, open) };
        let kill_privileges = context.uid != 0;
        let kill_setgid = set_id.must_kill_setgid(ino, context);
        let set = SetAttributes {
            size: Some(0),
            kill_privileges,
            kill_setgid,
            ..SetAttributes::default()
        };
        let op = Op::SetAttributes { ino, set, required_owner: None };
        calls.call(Continuation::Truncate { ino, open }, Call::Op(op));
    }

    /// Handles the result of the `O_TRUNC` truncation.
    pub(crate) fn on_truncated(
        &mut self,
        calls: &mut CallQueue,
        ino: InodeId,
        mut open: PendingOpen,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let attributes = result.and_then(attributes_of);
        match attributes {
            Ok(attributes) => {
                open.create_reply = open.create_reply.map(|_| attributes);
                self.finish(calls, ino, open);
            }
            Err(status) => {
                calls.reply(open.token, Reply::Error(status));
                self.drop_ref(calls, ino);
            }
        }
    }

    fn finish(&mut self, calls: &mut CallQueue, ino: InodeId, open: PendingOpen) {
        let handle = self.handles.finish_open(ino);
        if open.create_reply.is_some() || open.truncate.is_some() {
            self.handles.on_changed(ino);
        }
        match open.create_reply {
            Some(attributes) => {
                self.handles.count_lookup(ino);
                self.handles.creators.insert(handle);
                calls.reply(open.token, Reply::Created(handle, attributes));
            }
            None => calls.reply(open.token, Reply::Opened(handle)),
        }
    }

    /// Drops a reference after a close or a failed open.
    pub(crate) fn drop_ref(&mut self, calls: &mut CallQueue, ino: InodeId) {
        if self.handles.drop_ref(ino) {
            calls.call(Continuation::Background, Call::Close { ino });
        }
    }

    pub(crate) fn create(
        &mut self,
        calls: &mut CallQueue,
        token: Token,
        creation: Box<PendingCreate>,
    ) {
        let op = creation.op.clone();
        calls.call(Continuation::Create { token, creation }, Call::Op(op));
    }

    /// Handles the result of a create, which may have found an existing file.
    pub(crate) fn on_created(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        token: Token,
        creation: Box<PendingCreate>,
        result: Result<dfs_client::Reply, Status>,
    ) {
        match result {
            Ok(dfs_client::Reply::Op(OpReply::Entry { attributes, created: true, .. })) => {
                self.handles.add_ref(attributes.ino);
                // The thread ID is needed only on failure, and this open can no longer fail.
                let thread = 0;
                let create_reply = Some(attributes);
                let open =
                    PendingOpen { token, thread, truncate: None, create_reply, creation: None };
                self.proceed(calls, set_id, attributes.ino, open);
            }
            Ok(dfs_client::Reply::Op(OpReply::Entry { attributes, created: false, .. })) => {
                self.on_existing(calls, set_id, token, creation, attributes)
            }
            Ok(_) => calls.reply(token, Reply::Error(Status::Internal)),
            Err(status) => calls.reply(token, Reply::Error(status)),
        }
    }

    /// Handles a create that lost the race against another mount.
    fn on_existing(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        token: Token,
        creation: Box<PendingCreate>,
        found: Attributes,
    ) {
        let PendingCreate { context, mode, .. } = *creation;
        let allowed = (self.may_open.0)(&context, &found, mode);
        let has_acl = found.xattrs.has(XattrFlags::ACCESS_ACL) && found.uid != context.uid;
        if !allowed && has_acl && self.stale_retries.has_retried(context.pid) {
            let name = XattrName::new(ACCESS_ACL).expect("a valid name");
            let query = Call::Query(Query::Xattr { ino: found.ino, name });
            calls.call(Continuation::CheckAcl { token, creation, found: Box::new(found) }, query);
        } else {
            self.on_checked(calls, set_id, token, creation, found, allowed);
        }
    }

    /// Called with the access ACL of the existing file.
    pub(crate) fn on_acl(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        token: Token,
        mut creation: Box<PendingCreate>,
        found: Attributes,
        result: Result<dfs_client::Reply, Status>,
    ) {
        match result {
            Ok(dfs_client::Reply::Query(QueryReply::Xattr(acl))) => {
                let allowed = self.may_open.by_acl(&acl, &creation.context, &found, creation.mode);
                self.on_checked(calls, set_id, token, creation, found, allowed)
            }
            // The file or its ACL was removed in the meantime.
            Err(Status::Stale | Status::NoData) if creation.attempts < CREATE_ATTEMPTS_MAX => {
                self.handles.add_ref(found.ino);
                self.drop_ref(calls, found.ino);
                creation.attempts += 1;
                self.create(calls, token, creation)
            }
            other => {
                let status = other.err().unwrap_or(Status::Internal);
                self.reject_existing(calls, token, &creation, found, status)
            }
        }
    }

    fn on_checked(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        token: Token,
        creation: Box<PendingCreate>,
        found: Attributes,
        allowed: bool,
    ) {
        let PendingCreate { context, mode, .. } = *creation;
        let retried = self.stale_retries.has_retried(context.pid);
        match decide(&found, context, mode, allowed, retried) {
            Decision::Open => self.open_existing(calls, set_id, token, creation, found),
            Decision::Retry => self.reject_existing(calls, token, &creation, found, Status::Stale),
            Decision::Reject(status) => {
                self.reject_existing(calls, token, &creation, found, status)
            }
            Decision::CheckDirectory => {
                let Op::Create { parent: ino, .. } = creation.op else {
                    unreachable!("a CREATE request holds an `Op::Create`")
                };
                let found = Box::new(found);
                let query = Call::Query(Query::Attributes { ino });
                calls.call(Continuation::CheckDirectory { token, creation, found }, query);
            }
        }
    }

    /// Called with the attributes of the directory that contains the existing file.
    pub(crate) fn on_directory(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        token: Token,
        creation: Box<PendingCreate>,
        found: Attributes,
        directory: Result<Attributes, Status>,
    ) {
        match directory {
            Ok(directory) if !is_protected(&directory, &found) => {
                self.open_existing(calls, set_id, token, creation, found)
            }
            Ok(_) => self.reject_existing(calls, token, &creation, found, Status::AccessDenied),
            Err(status) => {
                self.reject_existing(calls, token, &creation, found, stale_to_not_found(status))
            }
        }
    }

    fn open_existing(
        &mut self,
        calls: &mut CallQueue,
        set_id: &SetIdBits,
        token: Token,
        creation: Box<PendingCreate>,
        found: Attributes,
    ) {
        // The create took an open reference, but an earlier close may still be in flight and would
        // release that reference. Open the file again to be safe.
        let open = PendingOpen {
            token,
            thread: creation.context.pid,
            truncate: creation.mode.truncate.then_some(creation.context),
            create_reply: Some(found),
            creation: Some(creation),
        };
        self.begin(calls, set_id, found.ino, open);
    }

    fn reject_existing(
        &mut self,
        calls: &mut CallQueue,
        token: Token,
        creation: &PendingCreate,
        found: Attributes,
        status: Status,
    ) {
        // Release the open reference that the create took.
        self.handles.add_ref(found.ino);
        self.drop_ref(calls, found.ino);
        self.fail_open(calls, token, creation.context.pid, status);
    }

    /// Called when a thread receives `ESTALE` for an inode that it had looked up.
    pub(crate) fn on_stale(&mut self, thread: u32) {
        self.stale_retries.add(thread);
    }

    /// Handles a failed open, for example of a deleted file or after a timeout.
    pub(crate) fn on_open_failed(
        &mut self,
        calls: &mut CallQueue,
        open: PendingOpen,
        status: Status,
    ) {
        match open.creation {
            // The existing file was deleted, so retry the create.
            Some(mut creation) if status == Status::Stale => {
                creation.attempts += 1;
                if creation.attempts < CREATE_ATTEMPTS_MAX {
                    self.create(calls, open.token, creation)
                } else {
                    calls.reply(open.token, Reply::Error(Status::Busy))
                }
            }
            _ => self.fail_open(calls, open.token, open.thread, status),
        }
    }

    fn fail_open(&mut self, calls: &mut CallQueue, token: Token, thread: u32, status: Status) {
        if status == Status::Stale {
            self.stale_retries.add(thread);
        }
        calls.reply(token, Reply::Error(status));
    }
}

/// The system call that creates the inode.
#[derive(Clone, Copy)]
pub(super) enum CreateOrigin {
    /// mknod, mkdir or symlink.
    Node,
    /// open(2), which also keeps the file open.
    Open { exclusive: bool, write: bool },
}

/// Builds the operation that creates an inode.
pub(super) fn create_op(
    parent: InodeId,
    name: Name,
    kind: NewKind,
    mode: u16,
    umask: u16,
    context: Context,
    origin: CreateOrigin,
) -> Op {
    let (exclusive, keep_open, write) = match origin {
        CreateOrigin::Open { exclusive, write } => (exclusive, true, write),
        // Request a delegation for a new directory, so that this mount can modify it locally until
        // another mount accesses it.
        CreateOrigin::Node => (true, false, kind == NewKind::Directory),
    };
    Op::Create {
        parent,
        name,
        kind,
        mode,
        uid: context.uid,
        gid: context.gid,
        exclusive,
        keep_open,
        acquire_write: write,
        umask,
    }
}
