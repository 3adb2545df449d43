//! Translates kernel requests into client calls, and call results into replies.
//!
//! This is a state machine with no clock or I/O. Its inputs are [`Translator::on_request`] and
//! [`Translator::on_done`], and its outputs are [`Effect`]s. Every request gets exactly one reply.
//!
//! Submodules own the state for open files, locks, partial writes and setuid/setgid bits. They
//! submit calls through `CallQueue`, and [`Translator`] dispatches each result to the submodule
//! that made the call.

mod appends;
mod calls;
mod create_race;
pub(crate) mod handles;
mod inheritance;
mod locks;
mod losses;
mod opens;
mod owner_only;
mod parents;
mod partial_writes;
mod pending_errors;
mod quotas;
mod ranges;
mod read_only;
mod readable;
pub(crate) mod rechecks;
mod rename_guard;
mod replies;
mod set_id;
mod snapshots;
pub mod subtrees;
mod whiteout;

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_client::Call;
use dfs_client::mount_core::Submission;
use dfs_proto::posix::locks::LockKind;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, Cookie, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, Query, QueryReply, WriteAt};
use dfs_proto::wire::patience::Freshness;
use dfs_proto::{limits, mount_commands};

use crate::fs::ledger::{Entry, Mark};
use crate::fs::mmap::diff::{Diff, Writeback};
use crate::fs::mmap::reservations::UsesMapping;
use crate::fs::requests::{
    Context, DOT_ENTRIES, Handle, Listing, Reply, Request, Token, WriteKind,
};
use appends::{Append, Appends};
use calls::{CallId, CallQueue, Continuation, Deferred, PendingCreate};
use handles::{Batch, Handles};
use locks::HandleLocks;
use losses::Losses;
use opens::{CreateOrigin, Opens, create_op};
use partial_writes::PartialWrites;
use replies::{
    ReplyKind, USAGE_XATTR, attributes_of, linked_attributes, stale_to_not_found, to_reply,
};
use set_id::{SetIdBits, parse_xattr_name};
use snapshots::Snapshots;
use subtrees::Subtrees;

pub use calls::Effect;
pub use create_race::MayOpen;
pub use owner_only::HasPrivilege;
pub use set_id::KeepsSetgid;
pub(crate) use snapshots::ReadOnlyProbe;
pub(crate) use subtrees::{Caller, Identify};

/// The file system's mount options, and callbacks that inspect the calling process.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// `relaxed=`: how long the kernel may cache dentries and attributes without a delegation.
    pub relaxed: Duration,
    /// `snapdir=`: the name under which every directory exposes its snapshots.
    pub snapdir: Option<Name>,
    /// `ro`, as given at mount time.
    pub read_only: bool,
    pub keeps_setgid: KeepsSetgid,
    pub may_open: MayOpen,
    pub has_privilege: HasPrivilege,
    pub uses_mapping: UsesMapping,
}

/// A request of the kinds that Linux sends for each directory on a path.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PathQuery {
    Lookup(Token),
    Attributes { token: Token, thread: u32 },
}

/// The fields of [`Request::Write`].
struct WriteRequest {
    ino: InodeId,
    handle: Handle,
    offset: u64,
    bytes: bytes::Bytes,
    kind: WriteKind,
    sync: bool,
}

/// Turns kernel requests into client calls, and tracks open handles and lookup counts.
#[derive(Debug)]
pub struct Translator {
    calls: CallQueue,
    opens: Opens,
    locks: HandleLocks,
    appends: Appends,
    parts: PartialWrites,
    set_id: SetIdBits,
    snapshots: Snapshots,
    subtrees: Subtrees,
    has_privilege: HasPrivilege,
    /// Files whose mapped stores were lost. Linux fails their next fsync without a request, but
    /// only for as long as it keeps the inode.
    lost_stores: BTreeSet<InodeId>,
    pub(crate) losses: Losses,
}

impl Translator {
    pub fn new(options: Options) -> Self {
        Translator {
            calls: CallQueue::default(),
            opens: Opens::new(options.may_open),
            locks: HandleLocks::default(),
            appends: Appends::default(),
            parts: PartialWrites::default(),
            set_id: SetIdBits::new(options.keeps_setgid),
            snapshots: Snapshots::new(options.snapdir, options.read_only),
            subtrees: Subtrees::default(),
            has_privilege: options.has_privilege,
            lost_stores: BTreeSet::new(),
            losses: Losses::default(),
        }
    }

    pub(crate) fn set_read_only_probe(&mut self, probe: ReadOnlyProbe) {
        self.snapshots.read_only_probe = Some(probe);
    }

    pub(crate) fn set_identify(&mut self, identify: Identify) {
        self.subtrees.identify = identify;
    }

    /// Starts a kernel request. Its reply carries the same `token`.
    pub fn on_request(&mut self, token: u64, context: Context, request: Request) {
        let token = Token(token);
        self.opens.on_request(context.pid, &request);
        self.losses.on_request(token, context.pid, &request);
        self.start_when_seen(token, context, request);
    }

    /// Starts a request once the marks for the losses that it may have to report are in place.
    fn start_when_traced(&mut self, token: Token, context: Context, request: Request) {
        if let Some(ino) = self.losses.untraced_before(token) {
            let deferred = Box::new(Deferred { token, context, request, ino });
            let query = Call::Query(Query::Attributes { ino });
            self.calls.call(Continuation::TraceBeforeChange(deferred), query);
            return;
        }

        let admitted = self.losses.admit(token, &request, &mut self.opens.handles);
        let started = admitted.and_then(|()| self.start(token, context, request));
        if let Err(status) = started {
            self.calls.reply(token, Reply::Error(status));
        }
    }

    pub(crate) fn handles(&self) -> &Handles {
        &self.opens.handles
    }

    pub(crate) fn handles_mut(&mut self) -> &mut Handles {
        &mut self.opens.handles
    }

    /// Starts a FLUSH that first commits the file.
    pub(crate) fn sync_and_close(&mut self, token: Token, ino: InodeId, handle: Handle, key: u64) {
        self.calls.call(Continuation::SyncClose { token, ino, handle, key }, Call::Sync { ino });
    }

    /// Processes the result of a call.
    pub fn on_done(&mut self, id: u64, result: Result<dfs_client::Reply, Status>) {
        let Some(continuation) = self.calls.end(CallId(id), &result) else { return };
        if let Ok(reply) = &result
            && let Some(ino) = self.record_attributes(reply)
            && reply_lacks_mode(&continuation)
        {
            self.calls.effect(Effect::SetIdCleared { ino });
        }
        let Translator { calls, opens, set_id, .. } = self;
        match continuation {
            Continuation::Reply { token, kind } => self.send_result(token, kind, result),
            // The lock that protects this read may have been lost in the meantime.
            Continuation::Read { token, handle } => {
                let result = self.locks.check(handle).and(result);
                self.send_result(token, ReplyKind::Bytes, result)
            }
            Continuation::SyncDirectory { token } => {
                self.losses.on_flushed(calls, token, result.err())
            }
            Continuation::TraceLoss { token, directory } => {
                match self.losses.on_traced(directory, result) {
                    Ok(()) => self.losses.trace_next(calls, token),
                    Err(status) => calls.reply(token, Reply::Error(status)),
                }
            }
            Continuation::TraceBeforeChange(deferred) => {
                let Deferred { token, context, request, ino } = *deferred;
                match self.losses.on_traced(ino, result) {
                    Ok(()) => self.start_when_traced(token, context, request),
                    Err(status) => calls.reply(token, Reply::Error(status)),
                }
            }
            Continuation::Attributes { token, thread } => {
                if matches!(result, Err(Status::Stale)) {
                    opens.on_stale(thread);
                }
                self.send_result(token, ReplyKind::Attributes, result)
            }
            Continuation::EntryOpReply { token, kind } => {
                self.send_result(token, kind, result.map_err(stale_to_not_found))
            }
            Continuation::FindParent { token } => match result.and_then(linked_attributes) {
                Ok(directory) => calls.query(
                    token,
                    ReplyKind::LookupByNumber,
                    Query::Attributes { ino: directory.parent },
                ),
                Err(status) => calls.reply(token, Reply::Error(status)),
            },
            Continuation::Write { token, length, sync, appends_to } => {
                self.on_written(token, length, sync, appends_to, result)
            }
            Continuation::ClearSetgid { then } => _ = calls.call(then.0, then.1),
            Continuation::WritePart { token } => {
                self.parts.on_part(calls, token, CallId(id), result)
            }
            Continuation::SyncWrite { token, length } => {
                calls.reply(token, result.map_or_else(Reply::Error, |_| Reply::Written(length)))
            }
            Continuation::SyncClose { token, ino, handle, key } => {
                self.locks.flush(calls, token, ino, handle, key, result.err())
            }
            Continuation::Create { token, creation } => {
                opens.on_created(calls, set_id, token, creation, result.map_err(stale_to_not_found))
            }
            Continuation::CheckDirectory { token, creation, found } => {
                let directory = result.and_then(attributes_of);
                opens.on_directory(calls, set_id, token, creation, *found, directory)
            }
            Continuation::CheckAcl { token, creation, found } => {
                opens.on_acl(calls, set_id, token, creation, *found, result)
            }
            Continuation::ChangeAsOwner { token, kind, change } => match result {
                Err(Status::NotPermitted) => owner_only::find_owner(calls, token, kind, change),
                result => self.send_result(token, kind, result),
            },
            Continuation::FindOwner { token, kind, change } => {
                let found = result.and_then(attributes_of);
                owner_only::on_owner(calls, self.has_privilege, token, kind, *change, found)
            }
            Continuation::Whiteout { token, whiteout } => {
                whiteout::on_step(calls, token, whiteout, result)
            }
            Continuation::Subtree(call) => {
                let token = call.token;
                if let Some(result) = self.subtrees.on_step(calls, call, result).transpose() {
                    self.send_result(token, ReplyKind::Entry, result);
                }
            }
            Continuation::ReadMark { token, context, op } => {
                let started = match result {
                    Ok(_) => self.start_by_keyless_rules(token, context, *op),
                    Err(Status::NoData) => {
                        self.start_by_user_id(token, context, *op);
                        Ok(())
                    }
                    Err(status) => Err(status),
                };
                if let Err(status) = started {
                    self.send_result(token, ReplyKind::Snapshot, Err(status));
                }
            }
            Continuation::ChargeSnapshot { token, uncharged } => match result {
                Err(Status::NotPermitted) => calls.op(token, ReplyKind::Snapshot, *uncharged),
                result => self.send_result(token, ReplyKind::Snapshot, result),
            },
            Continuation::Recheck(recheck) => self.on_rechecked(*recheck, result),
            Continuation::Inspect(deferred) => self.on_inspected(*deferred, result),
            Continuation::LookUpSnapdir(lookup) => {
                if let Some(found) = snapshots::on_step(&self.snapshots, calls, lookup, result) {
                    self.send_result(lookup.token, ReplyKind::Lookup, Ok(found));
                }
            }
            Continuation::PromoteSnapshot(promotion) => {
                snapshots::on_promotion_step(calls, promotion, result)
            }
            Continuation::Usage { token, ino } => match result {
                Err(Status::NoData) => calls.op(token, ReplyKind::Usage, Op::Measure(ino)),
                result => self.send_result(token, ReplyKind::Xattr, result),
            },
            Continuation::CheckWritable { ino, open } => match result {
                Ok(_) => opens.on_writable(calls, set_id, ino, open),
                Err(status) => opens.on_open_failed(calls, open, status),
            },
            Continuation::Open { ino, open } => opens.on_opened(calls, set_id, ino, open, result),
            Continuation::Truncate { ino, open } => opens.on_truncated(calls, ino, open, result),
            Continuation::Background | Continuation::Unlock => {}
            Continuation::Lock { token, acquirer } => {
                self.locks.on_set(calls, token, acquirer, result)
            }
            Continuation::List { token, handle, offset, plus } => {
                self.on_listed(token, handle, offset, plus, result)
            }
        }
    }

    /// Returns the IDs of the request's calls, for the client to end. An unlock continues, but the
    /// request stops waiting for it.
    pub(super) fn abandon(&mut self, token: u64) -> Vec<u64> {
        let mut ids = Vec::new();
        for id in self.calls.of_request(Token(token)) {
            match self.calls.continuation(id) {
                Some(Continuation::Lock { acquirer: None, .. }) => {
                    self.on_done(id.0, Err(Status::TimedOut))
                }
                _ => ids.push(id.0),
            }
        }
        ids
    }

    /// Handles a signal to the requesting thread. Only blocking lock requests are interruptible.
    pub fn on_interrupt(&mut self, token: u64) {
        self.locks.on_interrupt(&mut self.calls, Token(token));
    }

    /// Fences handles after the session's locks were lost. Handles that held a lock, or might write
    /// under a lock, fail until they are closed. Returns the files that had locks.
    ///
    /// `held_lock` returns whether a lock owner held a lock on the inode, and `is_writable` whether
    /// a handle is open for writing.
    pub fn on_locks_lost(
        &mut self,
        held_lock: impl Fn(InodeId, LockKind, u64) -> bool,
        is_writable: impl Fn(Handle) -> bool,
    ) -> BTreeSet<InodeId> {
        let files: Vec<(Handle, InodeId)> = self.opens.handles.files().collect();
        self.locks.on_locks_lost(&files, held_lock, is_writable)
    }

    /// Whether a call may be retried in a new session. Returns `false` only for a lock request
    /// through a handle that lost locks or data with the old session.
    pub fn may_repeat(&self, id: u64) -> bool {
        match self.calls.continuation(CallId(id)) {
            Some(Continuation::Lock { acquirer: Some(acquirer), .. }) => {
                self.locks.check(acquirer.handle).is_ok()
            }
            _ => true,
        }
    }

    /// Records the changes lost with a session: the data of `files`, and the directory entries or
    /// attributes of `others`. Applications see the loss in two ways:
    ///
    /// - I/O on open handles of `files` fails until they are closed, and so does closing a writable
    ///   one.
    /// - The requests that `losses` selects fail. An error from close(2) does not count as a
    ///   report, because shells and exiting processes ignore it.
    pub(crate) fn on_inodes_lost(
        &mut self,
        files: &BTreeSet<InodeId>,
        others: &BTreeSet<InodeId>,
        is_writable: impl Fn(Handle) -> bool,
    ) {
        for &ino in files.union(others) {
            self.losses.record(ino, Status::SessionGone);
        }
        for (handle, _) in self.opens.handles.files().filter(|(_, ino)| files.contains(ino)) {
            self.locks.fence(handle, is_writable(handle) || self.opens.handles.is_creator(handle));
        }
    }

    /// Records that a writeback of mapped pages has failed. Linux reports that only to the first
    /// close(2), which may be a reader's.
    pub(crate) fn on_stores_lost(
        &mut self,
        ino: InodeId,
        status: Status,
        is_writable: impl Fn(Handle) -> bool,
    ) {
        self.losses.record_except_fsync(ino, status);
        self.lost_stores.insert(ino);
        self.fail_closes(ino, status, is_writable);
    }

    /// Reports a loss when the file's current writers close it.
    pub(crate) fn fail_closes(
        &mut self,
        ino: InodeId,
        status: Status,
        is_writable: impl Fn(Handle) -> bool,
    ) {
        let is_writer = |handle| is_writable(handle) || self.opens.handles.is_creator(handle);
        let handles = self.opens.handles.files().filter(|it| it.1 == ino && is_writer(it.0));
        self.locks.close_errors.extend(handles.map(|(handle, _)| (handle, status)));
    }

    /// The kernel takes these stores for written, so the next `fsync` must report their loss.
    pub(crate) fn on_detached_stores_lost(&mut self, ino: InodeId, status: Status) {
        self.losses.record(ino, status);
    }

    /// The rest of a writeback whose reply is an error.
    pub(crate) fn take_unwritten(&mut self, token: Token) -> Option<Vec<Diff>> {
        self.parts.unwritten.remove(&token)
    }

    /// The cause of any data loss that no fsync of the root directory has reported.
    pub fn lost_changes(&self) -> Option<Status> {
        self.losses.errors.at_root()
    }

    /// How to submit the call of the [`Effect::Call`] that was polled last. The effect cannot say
    /// so itself, because its fields are released.
    pub(crate) fn submission(&self, id: u64, call: Call) -> Submission {
        let inspect = |ino| Submission::Inspect { ino, freshness: Freshness::Current };
        match (self.calls.continuation(CallId(id)), self.parts.twin(CallId(id))) {
            // An fsync must not revoke anything just to locate another directory's loss.
            (Some(Continuation::TraceLoss { directory, .. }), _) => inspect(*directory),
            (Some(Continuation::TraceBeforeChange(deferred)), _) => inspect(deferred.ino),
            (_, Some(twin)) => Submission::Merge { call, twin },
            _ if self.calls.is_write_next() => Submission::WithNext(call),
            _ => Submission::Plain(call),
        }
    }

    /// The GETATTR or LOOKUP to which this call's result goes straight.
    pub(crate) fn path_query(&self, id: u64) -> Option<PathQuery> {
        match *self.calls.continuation(CallId(id))? {
            Continuation::Attributes { token, thread } => {
                Some(PathQuery::Attributes { token, thread })
            }
            Continuation::EntryOpReply { token, kind: ReplyKind::Lookup, .. } => {
                Some(PathQuery::Lookup(token))
            }
            _ => None,
        }
    }

    /// The request that this call answers with an entry, without resolving a name.
    pub(crate) fn entry_request(&self, id: u64) -> Option<Token> {
        match self.calls.continuation(CallId(id))? {
            Continuation::Reply { token, kind: ReplyKind::Entry | ReplyKind::LookupByNumber } => {
                Some(*token)
            }
            _ => None,
        }
    }

    /// Starts a writeback of mapped pages that writes only the modified ranges.
    pub(crate) fn write_back(&mut self, token: Token, handle: Handle, writeback: Writeback) {
        match self.check_handle(handle, writeback.ino) {
            Ok(()) => self.parts.begin(&mut self.calls, token, writeback),
            Err(status) => self.calls.reply(token, Reply::Error(status)),
        }
    }

    /// Records that the first `taken` entries of a listing fit into the kernel's buffer.
    pub fn on_listing_taken(&mut self, listing: &Listing, taken: usize) {
        if listing.plus {
            for entry in listing.iter().take(taken).filter(|entry| !entry.dot) {
                self.opens.handles.count_lookup(entry.attributes.ino);
                self.losses
                    .on_found(Entry::new(listing.directory.ino, entry.name), &entry.attributes);
                self.set_id.record(&entry.attributes);
                self.opens.snapshot_inodes.record(&entry.attributes);
            }
        }
    }

    /// Increments an inode's lookup count without a lookup. For tests only.
    pub fn count_lookup(&mut self, ino: InodeId) {
        self.opens.handles.count_lookup(ino);
    }

    /// Handles FORGET. Returns whether the lookup count reached zero.
    pub fn on_forget(&mut self, ino: InodeId, count: u64) -> bool {
        self.forget(ino, count, |_| false)
    }

    /// Like [`Self::on_forget`], but remembers where the inodes with buffered changes are.
    pub(crate) fn forget(
        &mut self,
        ino: InodeId,
        count: u64,
        is_unflushed: impl Fn(InodeId) -> bool,
    ) -> bool {
        let gone = self.opens.handles.forget(ino, count);
        if gone && self.opens.is_inherited && self.opens.handles.is_inode_open(ino) {
            // `count` included lookups that an earlier process answered, and the kernel has looked
            // the inode up again since.
            self.opens.handles.count_lookup(ino);
            return false;
        }
        if gone {
            if self.lost_stores.remove(&ino) {
                self.losses.errors.mark(Mark::Sync(ino), Status::SessionGone);
            }
            let is_needed = |ino| is_unflushed(ino) || self.opens.handles.lookups(ino) > 0;
            self.losses.parents.forget(ino, is_needed);
            self.set_id.forget(ino);
            self.snapshots.forget(ino);
            self.opens.snapshot_inodes.forget(ino);
        }
        gone
    }

    /// Closes a handle whose reply never reached the kernel.
    pub(super) fn discard_handle(&mut self, handle: Handle) {
        if let Some(ino) = self.opens.handles.close(handle) {
            self.losses.errors.take_handle(handle);
            self.opens.drop_ref(&mut self.calls, ino);
        }
    }

    /// Called when another mount changes the inode.
    pub fn on_foreign_change(&mut self, ino: InodeId) {
        self.on_change();
        self.set_id.forget(ino);
    }

    /// Called when another mount may have changed something.
    pub fn on_change(&mut self) {
        self.calls.on_change();
    }

    /// The directory that this handle lists.
    pub fn listed_directory(&self, handle: Handle) -> Option<InodeId> {
        self.opens.handles.stream(handle)
    }

    /// The kernel's lookup count for the inode.
    pub fn lookups(&self, ino: InodeId) -> u64 {
        self.opens.handles.lookups(ino)
    }

    /// Inodes that are open or being opened.
    pub fn open_inodes(&self) -> impl Iterator<Item = InodeId> {
        self.opens.handles.open_inodes()
    }

    /// Reacquires the open references of all open inodes after a new session has replaced a lost
    /// one.
    pub fn on_new_session(&mut self) {
        self.on_change();
        for ino in self.opens.handles.open_inodes() {
            self.calls.call(Continuation::Background, Call::Hold { ino });
        }
    }

    pub fn poll_effect(&mut self) -> Option<Effect> {
        let mut effect = self.calls.poll_effect()?;
        if let Effect::Reply { token, reply } = &mut effect {
            if let Some(handle) = self.losses.on_reply(Token(*token), reply, &self.opens.handles) {
                self.discard_handle(handle);
            }
            self.subtrees.rename_guard.on_reply(Token(*token));
        }
        Some(effect)
    }

    /// Number of calls in flight.
    pub fn in_flight(&self) -> usize {
        self.calls.len()
    }

    /// Panics if an invariant is violated. For tests and simulation.
    pub fn check_invariants(&self) {
        self.opens.handles.check_invariants();
        self.losses.parents.check_invariants();
    }

    /// Takes or promotes a snapshot for an ordinary `mkdir` or `rename`; see `subtrees`.
    fn start_in_snapdir(&mut self, token: Token, context: Context, snapdir: InodeId, op: Op) {
        if self.snapshots.are_offered_everywhere() || self.subtrees.is_administrator(context) {
            return self.start_by_user_id(token, context, op);
        }
        let query = Query::Xattr { ino: snapdir, name: subtrees::keyless_mark() };
        let continuation = Continuation::ReadMark { token, context, op: Box::new(op) };
        self.calls.call(continuation, Call::Query(query));
    }

    fn start_by_user_id(&mut self, token: Token, context: Context, op: Op) {
        match op {
            Op::Fork(_) => self.subtrees.snapshot(&mut self.calls, token, context, op),
            _ => self.rename(token, op, snapshots::required_owner(context)),
        }
    }

    fn start_by_keyless_rules(
        &mut self,
        token: Token,
        context: Context,
        op: Op,
    ) -> Result<(), Status> {
        match op {
            Op::Fork(_) => {
                self.subtrees.begin(&mut self.calls, &self.snapshots, token, context, op)?
            }
            _ => self.rename(token, op, self.subtrees.required_owner(context)),
        }
        Ok(())
    }

    /// If the rename promotes a snapshot, `owner` must own all of that.
    fn rename(&mut self, token: Token, op: Op, owner: Option<u32>) {
        let Op::Rename { from_parent, to_parent, .. } = op else { unreachable!("not a rename") };
        if !self.snapshots.begin_promotion(&mut self.calls, token, owner, &op) {
            let kind = self.opens.snapshot_inodes.rename_reply(from_parent, to_parent);
            self.calls.entry_op(token, kind, op);
        }
    }

    fn start(&mut self, token: Token, context: Context, request: Request) -> Result<(), Status> {
        if self.subtrees.handle(&mut self.calls, &self.snapshots, token, context, &request)? {
            return Ok(());
        }
        match request {
            _ if quotas::handle_xattr(&mut self.calls, token, &request)? => {}
            Request::Lookup { parent, name } => {
                let name = Name::new(name)?;
                if self.snapshots.look_up(&mut self.calls, token, context, parent, &name) {
                    return Ok(());
                }
                let query = Query::Lookup { parent, name };
                self.calls.call(
                    Continuation::EntryOpReply { token, kind: ReplyKind::Lookup },
                    Call::Query(query),
                );
            }
            Request::LookupNumber { ino } => {
                // The mount's own threads must find an open file even if it is unlinked.
                let is_open = self.opens.handles.is_inode_open(ino);
                if is_open {
                    self.losses.on_visit(context.pid, ino);
                }
                let kind = if is_open { ReplyKind::Entry } else { ReplyKind::LookupByNumber };
                self.calls.query(token, kind, Query::Attributes { ino })
            }
            Request::LookupParent { ino } => {
                self.calls.call(
                    Continuation::FindParent { token },
                    Call::Query(Query::Attributes { ino }),
                );
            }
            Request::GetAttributes { ino } | Request::Revalidate { ino } => {
                let continuation = Continuation::Attributes { token, thread: context.pid };
                self.calls.call(continuation, Call::Query(Query::Attributes { ino }));
            }
            Request::ReadLink { ino } => {
                self.calls.query(token, ReplyKind::Target, Query::ReadLink { ino })
            }
            Request::Space { ino } => quotas::statfs(&mut self.calls, token, ino),
            Request::SetAttributes { ino, set } => {
                let set = self.set_id.complete_setattr(ino, context, set);
                if set.size.is_some_and(|size| size > limits::FILE_BYTES_MAX) {
                    return Err(Status::FileTooLarge);
                }
                let op = Op::SetAttributes { ino, set, required_owner: None };
                owner_only::submit(&mut self.calls, token, ReplyKind::Attributes, context, ino, op);
            }
            Request::Truncate { ino, handle, set } => {
                self.check_handle(handle, ino)?;
                return self.start(token, context, Request::SetAttributes { ino, set });
            }
            Request::MakeNode { parent, name, kind, mode, umask } => {
                kind.check()?;
                let name = Name::new(name)?;
                if let Some(fork) = self.snapshots.fork_op(parent, &name, &kind, context) {
                    self.start_in_snapdir(token, context, parent, fork);
                    return Ok(());
                }
                let op = create_op(parent, name, kind, mode, umask, context, CreateOrigin::Node);
                self.calls.entry_op(token, ReplyKind::Entry, op);
            }
            Request::Unlink { parent, name } => self.calls.entry_op(
                token,
                ReplyKind::Done,
                Op::Unlink { parent, name: Name::new(name)? },
            ),
            Request::RemoveDirectory { parent, name } => {
                let name = Name::new(name)?;
                let remove_subtree = self.snapshots.remove_op(parent, &name, context);
                let op = remove_subtree.unwrap_or(Op::Rmdir { parent, name });
                self.calls.entry_op(token, ReplyKind::Done, op);
            }
            Request::Rename {
                from_parent,
                from_name,
                to_parent,
                to_name,
                mode,
                leaves_whiteout,
            } => {
                let from_name = Name::new(from_name)?;
                let to_name = Name::new(to_name)?;
                let whiteout = leaves_whiteout.then(|| from_name.clone());
                let op = Op::Rename { from_parent, from_name, to_parent, to_name, mode };
                if let Some(name) = whiteout {
                    return whiteout::begin(&mut self.calls, token, context, from_parent, name, op);
                }
                match self.snapshots.promoted_by(&op) {
                    Some((snapdir, _)) => self.start_in_snapdir(token, context, snapdir, op),
                    None => self.rename(token, op, None),
                }
            }
            Request::Link { ino, parent, name } => self.calls.entry_op(
                token,
                self.opens.snapshot_inodes.link_reply(ino, parent),
                Op::Link { ino, parent, name: Name::new(name)? },
            ),
            Request::Open { ino, mode } => {
                self.opens.open(&mut self.calls, &self.set_id, ino, token, context, mode);
            }
            Request::Create { parent, name, permissions, umask, mode } => {
                let origin = CreateOrigin::Open { exclusive: mode.exclusive, write: mode.write };
                let op = create_op(
                    parent,
                    Name::new(name)?,
                    NewKind::File,
                    permissions,
                    umask,
                    context,
                    origin,
                );
                let creation = Box::new(PendingCreate { context, mode, op, attempts: 0 });
                self.opens.create(&mut self.calls, token, creation);
            }
            Request::Xattr { name, .. } if name == mount_commands::HEALTH.as_bytes() => {
                let reply = Continuation::Reply { token, kind: ReplyKind::Health };
                self.calls.call(reply, Call::Status(None));
            }
            Request::Xattr { name, .. } if name == mount_commands::NODES.as_bytes() => {
                self.calls.call(Continuation::Reply { token, kind: ReplyKind::Nodes }, Call::Map);
            }
            Request::Xattr { ino, name } if name == mount_commands::ORIGIN.as_bytes() => {
                self.calls.query(token, ReplyKind::Origin, Query::Origins(vec![ino]))
            }
            Request::Xattr { ino, name } if name == mount_commands::INODE.as_bytes() => {
                self.calls.query(token, ReplyKind::Inode, Query::Attributes { ino })
            }
            Request::Xattr { ino, name } if name == mount_commands::SETTLED.as_bytes() => {
                self.calls.query(token, ReplyKind::Settled, Query::AwaitSilentWriters(ino))
            }
            Request::Xattr { ino, name } if name.starts_with(mount_commands::LAYOUT.as_bytes()) => {
                let range = replies::layout_range(&name).ok_or(Status::NoData)?;
                let query = Query::Extents { ino, range, known_version: None };
                self.calls.query(token, ReplyKind::Layout, query)
            }
            Request::Xattr { ino, name } if name == mount_commands::QUOTA.as_bytes() => {
                self.calls.query(token, ReplyKind::QuotaUsage, Query::Quota(ino))
            }
            Request::Xattr { ino, name } => {
                let is_usage = name == USAGE_XATTR;
                let continuation = if is_usage {
                    Continuation::Usage { token, ino }
                } else {
                    Continuation::Reply { token, kind: ReplyKind::Xattr }
                };
                let query = Query::Xattr { ino, name: parse_xattr_name(name)? };
                self.calls.call(continuation, Call::Query(query));
            }
            Request::Xattrs { ino } => {
                self.calls.query(token, ReplyKind::Xattr, Query::Xattrs { ino })
            }
            Request::SetXattr { ino, new } => {
                let op = self.set_id.set_xattr(context, ino, new)?;
                owner_only::submit(&mut self.calls, token, ReplyKind::Done, context, ino, op);
            }
            Request::RemoveXattr { ino, name } => {
                let op =
                    Op::RemoveXattr { ino, name: parse_xattr_name(name)?, required_owner: None };
                owner_only::submit(&mut self.calls, token, ReplyKind::Done, context, ino, op);
            }
            Request::Read { ino, handle, range, .. } => {
                return self.read(token, ino, handle, range);
            }
            Request::Write { ino, handle, offset, bytes, kind, sync } => {
                let request = WriteRequest { ino, handle, offset, bytes, kind, sync };
                return self.write(token, context, request);
            }
            Request::Sync { ino, handle, directory: false } => {
                // Linux has reported any lost stores before it sends this, except detached ones.
                self.lost_stores.remove(&ino);
                if let Some(handle) = handle {
                    self.locks.close_errors.remove(&handle);
                    self.check_handle(handle, ino)?;
                }
                let continuation = Continuation::Reply { token, kind: ReplyKind::Done };
                self.calls.call(continuation, Call::Sync { ino });
            }
            // `Call::Flush` commits the client's journal and the dirty data of all files.
            Request::Sync { directory: true, .. } => {
                self.calls.call(Continuation::SyncDirectory { token }, Call::Flush);
            }
            Request::Release { handle } => {
                let ino = self.opens.handles.close(handle).ok_or(Status::BadHandle)?;
                self.losses.errors.take_handle(handle);
                self.locks.release(&mut self.calls, ino, handle);
                self.calls.reply(token, Reply::Done);
                self.opens.drop_ref(&mut self.calls, ino);
            }
            Request::Flush { ino, handle, key } => {
                self.locks.flush(&mut self.calls, token, ino, handle, key, None)
            }
            Request::SetLock { ino, handle, lock } => {
                self.check_handle(handle, ino)?;
                self.locks.set(&mut self.calls, token, ino, handle, lock);
            }
            Request::TestLock { ino, key, range, mode } => {
                let query = Query::TestLock { ino, kind: LockKind::Fcntl, key, range, mode };
                self.calls.query(token, ReplyKind::Lock, query);
            }
            Request::OpenDirectory { ino } => {
                self.opens.open_directory(&mut self.calls, token, ino)
            }
            Request::Allocate { ino, handle, range, mode } => {
                self.check_handle(handle, ino)?;
                match ranges::allocate(ino, range, mode, context.uid != 0)? {
                    Some(call) => self.modify_range(token, ReplyKind::Done, context, ino, call),
                    None => self.calls.reply(token, Reply::Done),
                }
            }
            Request::Seek { ino, handle, offset, what } => {
                self.check_handle(handle, ino)?;
                let call = Call::Seek { ino, offset, what };
                self.calls.call(Continuation::Reply { token, kind: ReplyKind::Range }, call);
            }
            Request::Copy {
                from: (from, source),
                from_offset,
                to: (to, target),
                to_offset,
                length,
            } => {
                self.check_handle(source, from)?;
                self.check_handle(target, to)?;
                match ranges::copy(from, from_offset, to, to_offset, length, context.uid != 0)? {
                    Some(call) => self.modify_range(token, ReplyKind::Range, context, to, call),
                    None => self.calls.reply(token, Reply::Written(0)),
                }
            }
            Request::ReadDirectory { handle, offset, plus } => {
                return self.list(token, handle, offset, plus);
            }
            Request::ReleaseDirectory { handle } => {
                let ino = self.opens.handles.close_stream(handle).ok_or(Status::BadHandle)?;
                self.losses.errors.take_handle(handle);
                self.calls.reply(token, Reply::Done);
                self.opens.drop_ref(&mut self.calls, ino);
            }
        }
        Ok(())
    }

    fn read(
        &mut self,
        token: Token,
        ino: InodeId,
        handle: Handle,
        range: ByteRange,
    ) -> Result<(), Status> {
        self.check_handle(handle, ino)?;
        // A read beyond the maximum file size returns EOF.
        let length = range.length.min(limits::FILE_BYTES_MAX.saturating_sub(range.offset));
        if length == 0 {
            self.calls.reply(token, Reply::Bytes(bytes::Bytes::new()));
            return Ok(());
        }
        let range = ByteRange { length, ..range };
        self.calls.call(Continuation::Read { token, handle }, Call::Read { ino, range });
        Ok(())
    }

    fn write(
        &mut self,
        token: Token,
        context: Context,
        request: WriteRequest,
    ) -> Result<(), Status> {
        let WriteRequest { ino, handle, offset, bytes, kind, sync } = request;
        self.check_handle(handle, ino)?;
        if offset.saturating_add(bytes.len() as u64) > limits::FILE_BYTES_MAX {
            return Err(Status::FileTooLarge);
        }
        if bytes.is_empty() {
            self.calls.reply(token, Reply::Written(0));
            return Ok(());
        }
        let at = if kind == WriteKind::Append { WriteAt::End } else { WriteAt::Offset(offset) };
        // With direct I/O, the kernel leaves clearing setuid and setgid to the file system. Writes
        // through a mapping clear neither bit.
        let kill_privileges = kind != WriteKind::Mapped && context.uid != 0;
        let length = bytes.len() as u32;
        let sync = sync.then_some(ino);
        let appends_to = (kind == WriteKind::Append).then_some(ino);
        let continuation = Continuation::Write { token, length, sync, appends_to };
        let call = Call::Write { ino, at, bytes, kill_privileges };
        let (continuation, call) = match kind {
            WriteKind::Mapped => (continuation, call),
            // The write itself clears setgid only on group-executable files. Other setgid files may
            // need a separate call first.
            _ => self.set_id.clear_setgid_first(ino, context, continuation, call),
        };
        if appends_to.is_some() {
            self.appends.begin(&mut self.calls, ino, Append { token, continuation, call });
        } else {
            self.calls.call(continuation, call);
        }
        Ok(())
    }

    fn on_written(
        &mut self,
        token: Token,
        length: u32,
        sync: Option<InodeId>,
        appends_to: Option<InodeId>,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let failure = result.as_ref().err().copied();
        match result {
            Ok(dfs_client::Reply::Op(OpReply::Written { offset, attributes })) => {
                self.calls.effect(Effect::Written { token: token.0, offset, attributes });
                match sync {
                    Some(ino) => {
                        let call = Call::Sync { ino };
                        self.calls.call(Continuation::SyncWrite { token, length }, call);
                    }
                    None => self.calls.reply(token, Reply::Written(length)),
                }
            }
            result => {
                let status = result.err().unwrap_or(Status::Internal);
                self.calls.reply(token, Reply::Error(status));
            }
        }
        if let Some(ino) = appends_to {
            self.appends.on_done(&mut self.calls, ino, failure);
        }
    }

    /// Submits a fallocate or copy call, clearing setgid first if necessary.
    fn modify_range(
        &mut self,
        token: Token,
        kind: ReplyKind,
        context: Context,
        ino: InodeId,
        call: Call,
    ) {
        let reply = Continuation::Reply { token, kind };
        let (continuation, call) = self.set_id.clear_setgid_first(ino, context, reply, call);
        self.calls.call(continuation, call);
    }

    /// Checks that the handle is open on that inode and has not lost locks or data.
    fn check_handle(&self, handle: Handle, ino: InodeId) -> Result<(), Status> {
        if !self.opens.handles.is_open(handle, ino) {
            return Err(Status::BadHandle);
        }
        self.locks.check(handle)
    }

    /// Records the attributes in a call result. Returns the inode if its setuid or setgid bit was
    /// cleared.
    fn record_attributes(&mut self, reply: &dfs_client::Reply) -> Option<InodeId> {
        let cleared = self.set_id.record_reply(reply);
        let handles = &self.opens.handles;
        // Without a delegation, another mount may have extended this file without a recall. A
        // buffered listing must not revert the kernel to the old size, or a process that maps the
        // file would get SIGBUS.
        if let dfs_client::Reply::Query(QueryReply::Attributes(found)) = reply
            && found.kind == FileKind::File
            && handles.is_inode_open(found.ino)
        {
            self.calls.on_change();
        }
        self.set_id.trim(handles.inodes_looked_up(), |ino| handles.lookups(ino) > 0);
        cleared
    }

    fn list(
        &mut self,
        token: Token,
        handle: Handle,
        offset: u64,
        plus: bool,
    ) -> Result<(), Status> {
        let ino = self.opens.handles.stream(handle).ok_or(Status::BadHandle)?;
        if offset == 0 {
            self.opens.handles.rewind(handle);
        }
        if let Some(listing) =
            self.opens.handles.listing(handle, offset, plus, self.calls.changes())
        {
            self.calls.reply(token, Reply::Listing(listing));
            return Ok(());
        }
        let after = Cookie(offset.saturating_sub(DOT_ENTRIES));
        let query = Query::ReadDirectory { ino, after, limit: limits::READDIR_ENTRIES_MAX as u32 };
        self.calls.call(Continuation::List { token, handle, offset, plus }, Call::Query(query));
        Ok(())
    }

    fn on_listed(
        &mut self,
        token: Token,
        handle: Handle,
        offset: u64,
        plus: bool,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let reply = match result {
            Ok(dfs_client::Reply::Query(QueryReply::Directory {
                entries,
                newest_cookie,
                end,
                attributes,
            })) => {
                let after = Cookie(offset.saturating_sub(DOT_ENTRIES));
                let changes = self.calls.changes();
                let batch =
                    Batch { after, entries: entries.into(), end, directory: attributes, changes };
                self.opens.handles.set_batch(handle, batch, newest_cookie);
                let listing = self.opens.handles.listing(handle, offset, plus, changes);
                listing.map_or(Reply::Error(Status::BadHandle), Reply::Listing)
            }
            Ok(_) => Reply::Error(Status::Internal),
            // `Stale` means that the directory was removed while it was open.
            Err(status) => Reply::Error(stale_to_not_found(status)),
        };
        self.calls.reply(token, reply);
    }

    fn send_result(
        &mut self,
        token: Token,
        kind: ReplyKind,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let reply = match result.and_then(|reply| to_reply(kind, reply)) {
            Ok(reply) => reply,
            Err(Status::NotFound) if matches!(kind, ReplyKind::Lookup) => Reply::Absent,
            // An unused snapshot directory can vanish at any time. ESTALE makes Linux look it up
            // again.
            Err(Status::NotFound) if matches!(kind, ReplyKind::Snapshot) => {
                Reply::Error(Status::Stale)
            }
            // Crossing a snapshot's boundary must fail with EXDEV; see `read_only`. No quota is
            // involved, but `OtherQuota` is the status that maps to that errno.
            Err(Status::ReadOnly)
                if matches!(
                    kind,
                    ReplyKind::CrossSnapshotLink | ReplyKind::CrossSnapshotRename
                ) =>
            {
                Reply::Error(Status::OtherQuota)
            }
            // Only directories have the usage xattr.
            Err(Status::NotDirectory) if matches!(kind, ReplyKind::Usage) => {
                Reply::Error(Status::NoData)
            }
            Err(status) => Reply::Error(status),
        };
        if let Reply::Entry(attributes) = &reply {
            self.opens.handles.count_lookup(attributes.ino);
        }
        // The kernel may know the inode from an earlier process, and never look it up again.
        if let Reply::Entry(attributes) | Reply::Attributes(attributes) = &reply {
            self.record_snapshot_flags(attributes);
            if self.opens.is_inherited && attributes.kind == FileKind::Directory {
                self.losses.parents.on_directory_used(attributes.ino);
            }
        }
        self.calls.reply(token, reply);
    }

    fn record_snapshot_flags(&mut self, attributes: &Attributes) {
        self.snapshots.record(attributes);
        self.opens.snapshot_inodes.record(attributes);
    }
}

/// Whether the FUSE reply that follows this call omits the file mode.
fn reply_lacks_mode(continuation: &Continuation) -> bool {
    matches!(
        continuation,
        Continuation::Write { .. }
            | Continuation::ClearSetgid { .. }
            | Continuation::Background
            | Continuation::Reply { kind: ReplyKind::Done | ReplyKind::Range, .. }
            | Continuation::ChangeAsOwner { kind: ReplyKind::Done, .. }
    )
}

#[cfg(test)]
pub(crate) use tests::test_attributes;

#[cfg(test)]
mod tests;
