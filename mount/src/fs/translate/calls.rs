//! Tracks in-flight client calls, each with a continuation that describes how to handle its result.
//!
//! The translator's submodules queue their calls and replies here. [`super::Translator`] receives
//! the results and dispatches them.

use std::collections::VecDeque;

use dfs_client::Call;
use dfs_proto::id_map::IdMap;
use dfs_proto::posix::locks::LockKind;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::{Op, Query, Totals};

use super::readable::ReadableCheck;
use super::replies::ReplyKind;
use crate::fs::requests::{Context, Handle, OpenMode, Privilege, Reply, Request, Token};

/// An action or event for the owner of the translator.
#[derive(Debug)]
pub enum Effect {
    /// Submit the call, and pass its result to `on_done` with the same `id`.
    Call { id: u64, call: Call },
    /// Interrupt the call, because the requesting thread received a signal.
    Interrupt { id: u64 },
    /// Reply to the request.
    Reply { token: u64, reply: Reply },
    /// A write was applied at `offset`, resulting in these attributes. Its reply follows.
    Written { token: u64, offset: u64, attributes: Attributes },
    /// The file's setuid or setgid bit was cleared, and the reply that follows does not carry the
    /// new mode.
    SetIdCleared { ino: InodeId },
}

/// Identifies an in-flight client call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct CallId(pub u64);

/// A lock owner, and the handle through which it acquires a lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct LockAcquirer {
    pub handle: Handle,
    pub kind: LockKind,
    pub key: u64,
}

/// An OPEN or CREATE request that is waiting for a client call; see `opens`.
#[derive(Debug)]
pub(super) struct PendingOpen {
    pub token: Token,
    pub thread: u32,
    /// The caller, if the file must be truncated.
    pub truncate: Option<Context>,
    /// For a create: the attributes to reply with.
    pub create_reply: Option<Attributes>,
    /// For a create that found an existing file: the request to retry if that file is deleted
    /// before it can be opened.
    pub creation: Option<Box<PendingCreate>>,
}

/// A CREATE request in progress.
#[derive(Clone, Debug)]
pub(super) struct PendingCreate {
    pub context: Context,
    pub mode: OpenMode,
    pub op: Op,
    pub attempts: u32,
}

/// An attribute change that is conditional on the caller owning the inode; see `owner_only`.
#[derive(Debug)]
pub(super) struct OwnerOnlyChange {
    pub context: Context,
    pub ino: InodeId,
    pub op: Op,
    /// The privilege required if the caller is not the owner.
    pub privilege: Privilege,
}

/// A `RENAME_WHITEOUT` in progress; see `whiteout`.
#[derive(Debug)]
pub(super) struct Whiteout {
    /// The whiteout's directory and temporary name.
    pub temporary: (InodeId, Name),
    /// The remaining operations, in reverse order.
    pub remaining: Vec<Op>,
}

/// The steps of a snapshot directory lookup, in order.
#[derive(Clone, Copy, Debug)]
pub(super) enum SnapdirStep {
    /// Look for a real entry with the `snapdir=` name.
    Name,
    /// Look for the snapshot directory under its internal name.
    Snapshots,
    /// The snapshot directory does not exist: fetch the parent's owner.
    Owner,
    /// Create the snapshot directory.
    Create,
}

/// A snapshot directory lookup in progress; see `snapshots`.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapdirLookup {
    pub token: Token,
    pub directory: InodeId,
    pub user: u32,
    pub step: SnapdirStep,
}

/// A rename that promotes a snapshot to an ordinary directory; see `snapshots`.
#[derive(Debug)]
pub(super) struct Promotion {
    pub token: Token,
    /// The user who must own everything in the snapshot.
    pub user: u32,
    pub rename: Op,
}

/// A fork or a measurement in progress; see `subtrees`.
#[derive(Debug)]
pub(super) struct SubtreeCall {
    pub token: Token,
    pub context: Context,
    pub op: Op,
    pub source: InodeId,
    /// The user who must own the source.
    pub owner: Option<u32>,
    /// The remaining paths that must not lead to the source.
    pub unchecked: Vec<Vec<Name>>,
    pub readable: ReadableCheck,
    pub step: SubtreeStep,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SubtreeStep {
    Owner,
    /// Finds the directory to remove, which then is the source.
    Victim,
    MountPoints,
    Readable,
    Op,
    /// Adds the summary of the modes to these totals.
    OwnerAccess(Totals),
    /// Marks this new snapshot directory.
    Mark(InodeId),
}

/// A request that waits for the attributes of `ino`; see `inheritance` and `losses`.
#[derive(Debug)]
pub(super) struct Deferred {
    pub token: Token,
    pub context: Context,
    pub request: Request,
    pub ino: InodeId,
}

/// A permission check that the mount repeats; see `rechecks`.
#[derive(Debug)]
pub(crate) enum Check {
    Open {
        ino: InodeId,
        mode: OpenMode,
    },
    /// Follows if the mode alone does not allow the open.
    Acl {
        file: Attributes,
        mode: OpenMode,
    },
    Removal {
        parent: InodeId,
        name: Name,
    },
}

/// A request that waits for its checks, the last of which is in progress.
#[derive(Debug)]
pub(super) struct Recheck {
    pub token: Token,
    pub context: Context,
    pub request: Request,
    pub checks: Vec<Check>,
}

/// How to handle the result of a call.
#[derive(Debug)]
pub(super) enum Continuation {
    Reply {
        token: Token,
        kind: ReplyKind,
    },
    /// Reply to a read. The read fails if a session expired in the meantime and the handle lost
    /// locks or data.
    Read {
        token: Token,
        handle: Handle,
    },
    /// Continue a directory fsync after its flush; see `losses`.
    SyncDirectory {
        token: Token,
    },
    /// Continue a directory fsync with the parent of a directory that contains a loss.
    TraceLoss {
        token: Token,
        directory: InodeId,
    },
    /// Likewise, for a create, link or rename that has yet to start.
    TraceBeforeChange(Box<Deferred>),
    /// Reply to a GETATTR. If it fails with `ESTALE`, record the thread: the GETATTR may be part of
    /// an open, which the kernel retries only once; see `create_race`.
    Attributes {
        token: Token,
        thread: u32,
    },
    /// Reply to an operation on a directory entry.
    EntryOpReply {
        token: Token,
        kind: ReplyKind,
    },
    /// Look up the parent of the returned directory.
    FindParent {
        token: Token,
    },
    Write {
        token: Token,
        length: u32,
        /// The file to sync before replying, if any.
        sync: Option<InodeId>,
        /// The file, if this is an append; see `appends`.
        appends_to: Option<InodeId>,
    },
    /// Setgid was cleared; submit the actual modification, `then`.
    ClearSetgid {
        then: Box<(Continuation, Call)>,
    },
    /// One range of a writeback; see `partial_writes`.
    WritePart {
        token: Token,
    },
    /// Reply to a synchronous write once its data is committed.
    SyncWrite {
        token: Token,
        length: u32,
    },
    /// Continue a FLUSH once the file is committed.
    SyncClose {
        token: Token,
        ino: InodeId,
        handle: Handle,
        key: u64,
    },
    Create {
        token: Token,
        creation: Box<PendingCreate>,
    },
    /// Check the parent of an existing file that a create found; see `create_race`.
    CheckDirectory {
        token: Token,
        creation: Box<PendingCreate>,
        found: Box<Attributes>,
    },
    /// Likewise for its ACL.
    CheckAcl {
        token: Token,
        creation: Box<PendingCreate>,
        found: Box<Attributes>,
    },
    /// Reply to an owner-only change, or check privileges if it was rejected.
    ChangeAsOwner {
        token: Token,
        kind: ReplyKind,
        change: Box<OwnerOnlyChange>,
    },
    /// Check an owner-only change against the inode's current owner and group.
    FindOwner {
        token: Token,
        kind: ReplyKind,
        change: Box<OwnerOnlyChange>,
    },
    /// Continue a `RENAME_WHITEOUT`.
    Whiteout {
        token: Token,
        whiteout: Whiteout,
    },
    Subtree(Box<SubtreeCall>),
    /// Take or promote a snapshot, by the rules that the mark of its `.snap` selects.
    ReadMark {
        token: Token,
        context: Context,
        op: Box<Op>,
    },
    /// Reply with a snapshot, or take it `uncharged` if the cluster lacks `CONFINED_ROOT`.
    ChargeSnapshot {
        token: Token,
        uncharged: Box<Op>,
    },
    Inspect(Box<Deferred>),
    Recheck(Box<Recheck>),
    LookUpSnapdir(SnapdirLookup),
    /// Continue the ownership check for a snapshot promotion: look up the snapshot, then fetch its
    /// subtree totals, which show whether one user owns all of it.
    PromoteSnapshot(Box<Promotion>),
    /// Reply with the stored usage xattr, or compute the usage if none is stored.
    Usage {
        token: Token,
        ino: InodeId,
    },
    /// Continue an open for writing, unless the file is still in a snapshot; see `read_only`.
    CheckWritable {
        ino: InodeId,
        open: PendingOpen,
    },
    Open {
        ino: InodeId,
        open: PendingOpen,
    },
    Truncate {
        ino: InodeId,
        open: PendingOpen,
    },
    /// Ignore the result.
    Background,
    List {
        token: Token,
        handle: Handle,
        offset: u64,
        plus: bool,
    },
    /// Reply to a lock or unlock request.
    Lock {
        token: Token,
        /// Set if the request acquires a lock.
        acquirer: Option<LockAcquirer>,
    },
    /// Ignore the result of unlocking a closed file. The client retries until it succeeds.
    Unlock,
}

impl Continuation {
    /// The request that waits for the call.
    fn token(&self) -> Option<Token> {
        use Continuation::*;
        match self {
            Reply { token, .. }
            | Read { token, .. }
            | SyncDirectory { token, .. }
            | TraceLoss { token, .. }
            | Attributes { token, .. }
            | EntryOpReply { token, .. }
            | FindParent { token, .. }
            | Write { token, .. }
            | WritePart { token, .. }
            | SyncWrite { token, .. }
            | SyncClose { token, .. }
            | Create { token, .. }
            | CheckDirectory { token, .. }
            | CheckAcl { token, .. }
            | ChangeAsOwner { token, .. }
            | FindOwner { token, .. }
            | Whiteout { token, .. }
            | ReadMark { token, .. }
            | ChargeSnapshot { token, .. }
            | Usage { token, .. }
            | List { token, .. }
            | Lock { token, .. } => Some(*token),
            CheckWritable { open, .. } | Open { open, .. } | Truncate { open, .. } => {
                Some(open.token)
            }
            ClearSetgid { then } => then.0.token(),
            Subtree(call) => Some(call.token),
            Inspect(deferred) | TraceBeforeChange(deferred) => Some(deferred.token),
            Recheck(recheck) => Some(recheck.token),
            LookUpSnapdir(lookup) => Some(lookup.token),
            PromoteSnapshot(promotion) => Some(promotion.token),
            Background | Unlock => None,
        }
    }
}

/// The in-flight calls and the queue of pending effects.
#[derive(Debug)]
pub(super) struct CallQueue {
    continuations: IdMap<CallId, Continuation>,
    next_id: u64,
    effects: VecDeque<Effect>,
    /// Incremented on every possible local or remote modification. Buffered READDIRPLUS attributes
    /// are used only while this counter is unchanged.
    changes: u64,
}

impl Default for CallQueue {
    fn default() -> Self {
        Self { continuations: IdMap::default(), next_id: 1, effects: VecDeque::new(), changes: 0 }
    }
}

impl CallQueue {
    /// Submits a call. Returns its id.
    pub(crate) fn call(&mut self, continuation: Continuation, call: Call) -> CallId {
        self.changes += u64::from(matches!(call, Call::Op(_) | Call::Write { .. }));
        let id = self.next_id;
        self.next_id += 1;
        self.continuations.insert(CallId(id), continuation);
        self.effects.push_back(Effect::Call { id, call });
        CallId(id)
    }

    /// Submits a query and replies with its result.
    pub(crate) fn query(&mut self, token: Token, kind: ReplyKind, query: Query) {
        self.call(Continuation::Reply { token, kind }, Call::Query(query));
    }

    /// Submits an operation and replies with its result.
    pub(crate) fn op(&mut self, token: Token, kind: ReplyKind, op: Op) {
        self.call(Continuation::Reply { token, kind }, Call::Op(op));
    }

    /// Like [`CallQueue::op`], for an operation on a directory entry. Maps `Stale` to `NotFound`.
    pub(crate) fn entry_op(&mut self, token: Token, kind: ReplyKind, op: Op) {
        self.call(Continuation::EntryOpReply { token, kind }, Call::Op(op));
    }

    pub(crate) fn reply(&mut self, token: Token, reply: Reply) {
        self.effect(Effect::Reply { token: token.0, reply });
    }

    pub(crate) fn effect(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub(crate) fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    pub(crate) fn is_write_next(&self) -> bool {
        matches!(self.effects.front(), Some(Effect::Call { call: Call::Write { .. }, .. }))
    }

    /// Removes a completed call and returns its continuation.
    pub(crate) fn end(
        &mut self,
        id: CallId,
        result: &Result<dfs_client::Reply, Status>,
    ) -> Option<Continuation> {
        let continuation = self.continuations.remove(&id)?;
        self.changes += u64::from(!matches!(result, Ok(dfs_client::Reply::Query(_))));
        Some(continuation)
    }

    pub(crate) fn continuation(&self, id: CallId) -> Option<&Continuation> {
        self.continuations.get(&id)
    }

    /// The calls that the request waits for.
    pub(crate) fn of_request(&self, token: Token) -> Vec<CallId> {
        let calls = self.continuations.select(|_, it| it.token() == Some(token));
        calls.map(|(id, _)| *id).collect()
    }

    /// Number of calls in flight.
    pub(crate) fn len(&self) -> usize {
        self.continuations.len()
    }

    /// Called when another mount may have changed something.
    pub(crate) fn on_change(&mut self) {
        self.changes += 1;
    }

    /// Number of possible changes so far.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }
}
