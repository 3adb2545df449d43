//! Subtree operations for users without a key; [`mount_commands`] describes the calls.
//!
//! A request names no user, path or inode. The operation rides on a `mkdir` or `rmdir`, and its
//! source on an `opendir`. So Linux has already checked that the caller can reach them, and their
//! modes, ACLs, sticky bits, read-only mounts and security modules. It also updates its caches.
//!
//! That leaves the inside of the subtree. The cluster checks that the caller owns all of it, and so
//! could grant itself any access. A snapshot keeps all permissions and is read-only, so owning its
//! root is enough. Mount points in the subtree may hide or protect files, and are checked here.
//! So are the modes, if a read-only mount may keep the owner from changing them.
//!
//! In a `.snap` that an administrator provides, with a key or `-o snapdir`, an ordinary `mkdir` or
//! `rename` is checked by user ID alone. A caller must not gain that by creating a `.snap` here, so
//! those get a mark, which subjects the ordinary calls to the rules above.

use std::collections::VecDeque;

use dfs_client::Call;
use dfs_proto::mount_commands;
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, XattrFlags};
use dfs_proto::wire::namespace::{Fork, NewKind, Op, OpReply, Query, RemoveTree, Totals};
use dfs_proto::wire::owner_access::OwnerAccess;
use dfs_proto::wire::quota::CONFINED_ROOT;

use super::calls::{CallQueue, Continuation, SubtreeCall, SubtreeStep};
use super::readable::{ReadableCheck, owner_access};
use super::rename_guard::RenameGuard;
use super::replies::{ReplyKind, attributes_of, stale_to_not_found};
use super::snapshots::Snapshots;
use crate::fs::requests::{Context, Reply, Request, Token};

/// The oldest announcement is dropped beyond this. Its call then has its ordinary effect.
const ANNOUNCEMENTS_MAX: usize = 1024;
/// These have the error numbers that `mount_commands` specifies.
const UNKNOWN_CALLER: Status = Status::NoSuchDeviceAddress;
const HAS_MOUNT_POINT: Status = Status::Deadlock;

/// What /proc says about the caller.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// Whether its capabilities override the owners and modes of all files.
    pub is_privileged: bool,
    /// The paths in the cluster of the roots of its read-only mounts.
    pub read_only_roots: Vec<Vec<Name>>,
    /// The paths in the cluster of all directories below which it has a mount point.
    pub above_mount_points: Vec<Vec<Name>>,
}

/// Callbacks that inspect the calling process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identify {
    /// Returns `None` if the caller cannot be identified.
    pub caller: fn(&Context) -> Option<Caller>,
    /// Whether the caller could lift a quota. Root in an ordinary container cannot.
    pub controls_quotas: fn(&Context) -> bool,
}

impl Default for Identify {
    fn default() -> Self {
        Identify { caller: |_| None, controls_quotas: |context| context.uid == 0 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Fork,
    Snapdir,
    Snapshot,
    Remove,
}

#[derive(Debug)]
struct Announcement {
    verb: Verb,
    parent: InodeId,
    name: Name,
    source: Option<InodeId>,
}

#[derive(Debug)]
enum State {
    Announced(Announcement),
    Done { is_partial: bool },
}

#[derive(Debug, Default)]
pub(super) struct Subtrees {
    pub identify: Identify,
    pub rename_guard: RenameGuard,
    threads: VecDeque<(Context, State)>,
}

impl Subtrees {
    /// Handles a request, or returns `false` if it has its ordinary meaning.
    pub(crate) fn handle(
        &mut self,
        calls: &mut CallQueue,
        snapshots: &Snapshots,
        token: Token,
        context: Context,
        request: &Request,
    ) -> Result<bool, Status> {
        let op = match request {
            Request::SetXattr { ino, new } => {
                let verb = match str::from_utf8(&new.name) {
                    Ok(mount_commands::FORK) => Verb::Fork,
                    Ok(mount_commands::SNAPDIR) => Verb::Snapdir,
                    Ok(mount_commands::SNAPSHOT) => Verb::Snapshot,
                    Ok(mount_commands::REMOVE) => Verb::Remove,
                    _ => return Ok(false),
                };
                check_is_named(context)?;
                let name = Name::new(&new.value[..])?;
                let announcement = Announcement { verb, parent: *ino, name, source: None };
                self.set(context, State::Announced(announcement));
                calls.reply(token, Reply::Done);
                return Ok(true);
            }
            Request::Rename { from_name, to_name, mode, .. } => {
                let names = [&from_name[..], &to_name[..]];
                self.rename_guard.begin_rename(token, names, *mode)?;
                return Ok(false);
            }
            Request::OpenDirectory { ino } => {
                if let Some(State::Announced(announcement)) = self.state(context) {
                    announcement.source = Some(*ino);
                }
                return Ok(false);
            }
            Request::Xattr { name, .. } if name == mount_commands::OUTCOME.as_bytes() => {
                let Some(State::Done { is_partial }) = self.state(context) else {
                    return Err(Status::NoData);
                };
                let outcome = if *is_partial { "partial" } else { "complete" };
                calls.reply(token, Reply::Xattr(outcome.into()));
                return Ok(true);
            }
            Request::Xattr { ino, name } if name == mount_commands::TOTALS.as_bytes() => {
                Op::Measure(*ino)
            }
            Request::MakeNode { parent, name, kind: NewKind::Directory, .. }
            | Request::RemoveDirectory { parent, name } => {
                let removes = matches!(request, Request::RemoveDirectory { .. });
                match self.take(context) {
                    Some(State::Announced(it))
                        if (it.parent, it.name.as_bytes()) == (*parent, name)
                            && removes == (it.verb == Verb::Remove) =>
                    {
                        it.into_op(snapshots)?
                    }
                    _ => return Ok(false),
                }
            }
            _ => return Ok(false),
        };
        self.begin(calls, snapshots, token, context, op).map(|()| true)
    }

    /// Whether the caller is known to be able to remove mounts and marks.
    pub(crate) fn is_administrator(&self, context: Context) -> bool {
        check_is_named(context).is_ok() && (self.identify.controls_quotas)(&context)
    }

    /// The caller's user, unless it is known to be privileged.
    pub(crate) fn required_owner(&self, context: Context) -> Option<u32> {
        let is_privileged = self.caller(context).is_ok_and(|caller| caller.is_privileged);
        (!is_privileged).then_some(context.uid)
    }

    fn caller(&self, context: Context) -> Result<Caller, Status> {
        check_is_named(context)?;
        (self.identify.caller)(&context).ok_or(UNKNOWN_CALLER)
    }

    pub(crate) fn begin(
        &mut self,
        calls: &mut CallQueue,
        snapshots: &Snapshots,
        token: Token,
        context: Context,
        mut op: Op,
    ) -> Result<(), Status> {
        let caller = self.caller(context)?;
        let owner = (!caller.is_privileged).then_some(context.uid);
        // The cluster exempts root's snapshots and removed trees from quotas.
        let is_confined_root =
            owner.unwrap_or(0) == 0 && !(self.identify.controls_quotas)(&context);
        // A snapshot is created inside its source, so Linux has found that mount writable.
        let is_snapshot = match &op {
            Op::Fork(fork) => snapshots.directory_of(fork.parent).is_some(),
            op => matches!(op, Op::OpenSnapshots(_)),
        };

        let source = match &mut op {
            Op::RemoveTree(removal) => {
                removal.required_owner = if is_confined_root { Some(context.uid) } else { owner };
                if caller.above_mount_points.is_empty() {
                    calls.entry_op(token, ReplyKind::Done, op);
                    return Ok(());
                }
                if !self.rename_guard.begin_removal(token, &caller.above_mount_points) {
                    return Err(HAS_MOUNT_POINT);
                }
                removal.parent
            }
            Op::Fork(fork) => {
                let is_charged = is_confined_root && is_snapshot;
                fork.required_owner = if is_charged { Some(CONFINED_ROOT) } else { owner };
                fork.source
            }
            Op::Measure(source) | Op::OpenSnapshots(source) => *source,
            _ => unreachable!("not a subtree operation"),
        };

        let may_be_read_only = !is_snapshot && !matches!(op, Op::RemoveTree(_));
        let readable = match owner {
            Some(_) if may_be_read_only => ReadableCheck::new(source, caller.read_only_roots),
            _ => ReadableCheck::default(),
        };
        let (step, query) = match &op {
            Op::RemoveTree(RemoveTree { parent, name, .. }) => {
                (SubtreeStep::Victim, Query::Lookup { parent: *parent, name: name.clone() })
            }
            _ => (SubtreeStep::Owner, Query::Attributes { ino: source }),
        };

        let unchecked = caller.above_mount_points;
        let call = SubtreeCall { token, context, op, source, owner, unchecked, readable, step };
        calls.call(Continuation::Subtree(Box::new(call)), Call::Query(query));
        Ok(())
    }

    /// Takes the snapshot for a `mkdir` that was not announced. Since root in a container can
    /// create a snapshot directory, these must count against its quota too.
    pub(crate) fn snapshot(&self, calls: &mut CallQueue, token: Token, context: Context, op: Op) {
        match &op {
            Op::Fork(fork) if context.uid == 0 && !(self.identify.controls_quotas)(&context) => {
                let charged =
                    Op::Fork(Fork { required_owner: Some(CONFINED_ROOT), ..fork.clone() });
                let continuation = Continuation::ChargeSnapshot { token, uncharged: Box::new(op) };
                calls.call(continuation, Call::Op(charged));
            }
            _ => calls.op(token, ReplyKind::Snapshot, op),
        }
    }

    /// Continues with the result of a call. Returns the new entry, if that is to be the reply.
    pub(crate) fn on_step(
        &mut self,
        calls: &mut CallQueue,
        mut call: Box<SubtreeCall>,
        result: Result<dfs_client::Reply, Status>,
    ) -> Result<Option<dfs_client::Reply>, Status> {
        let require = |owner| match call.owner {
            Some(required) if owner != Some(required) => Err(Status::NotPermitted),
            _ => Ok(()),
        };

        // On ESTALE, Linux would repeat the `mkdir`, which is no longer announced.
        match (call.step, result.map_err(stale_to_not_found)) {
            // The mount table has an outdated path, so the mount point may be anywhere.
            (SubtreeStep::MountPoints, Err(Status::NotFound)) => return Err(HAS_MOUNT_POINT),
            (SubtreeStep::Readable, result) => call.readable.on_result(result)?,
            (SubtreeStep::OwnerAccess(totals), result) => {
                let Totals { names, directories, bytes, blocks, .. } = totals;
                let is_removable =
                    call.owner.is_none() || owner_access(result)?.allows(OwnerAccess::REMOVE);
                let text =
                    format!("{names} {directories} {bytes} {blocks} {}", u8::from(is_removable));
                calls.reply(call.token, Reply::Xattr(text.into()));
                return Ok(None);
            }
            (SubtreeStep::Mark(_), Err(status)) if status != Status::NotFound => {
                let undo = Op::Rmdir { parent: call.source, name: Name::snapshots() };
                calls.call(Continuation::Background, Call::Op(undo));
                return Err(status);
            }
            (_, Err(status)) => return Err(status),
            (SubtreeStep::Victim, Ok(found)) => call.source = attributes_of(found)?.ino,
            (SubtreeStep::Owner, Ok(found)) => require(Some(attributes_of(found)?.uid))?,
            (SubtreeStep::MountPoints, Ok(found)) => {
                if attributes_of(found)?.ino == call.source {
                    return Err(HAS_MOUNT_POINT);
                }
            }
            (SubtreeStep::Op, Ok(dfs_client::Reply::Op(OpReply::Totals(totals)))) => {
                require(totals.owner)?;
                call.step = SubtreeStep::OwnerAccess(totals);
                let query = Query::OwnerAccess(call.source);
                calls.call(Continuation::Subtree(call), Call::Query(query));
                return Ok(None);
            }
            (SubtreeStep::Op, Ok(_)) if matches!(call.op, Op::RemoveTree(_)) => {
                calls.reply(call.token, Reply::Done);
                return Ok(None);
            }
            (
                SubtreeStep::Op,
                Ok(dfs_client::Reply::Op(OpReply::Entry { attributes, created: true, .. })),
            ) if matches!(call.op, Op::OpenSnapshots(_)) => {
                call.step = SubtreeStep::Mark(attributes.ino);
                calls.call(Continuation::Subtree(call), Call::Op(mark(attributes.ino)));
                return Ok(None);
            }
            (SubtreeStep::Mark(ino), Ok(_)) => {
                call.step = SubtreeStep::Op;
                calls.call(Continuation::Subtree(call), Call::Query(Query::Attributes { ino }));
                return Ok(None);
            }
            (SubtreeStep::Op, Ok(entry)) => {
                let is_partial = attributes_of(entry.clone())?.xattrs.has(XattrFlags::PARTIAL);
                self.set(call.context, State::Done { is_partial });
                return Ok(Some(entry));
            }
        }

        let (step, next) = if let Some(path) = call.unchecked.pop() {
            (SubtreeStep::MountPoints, Call::Query(Query::Find(path)))
        } else if let Some(next) = call.readable.next_call() {
            (SubtreeStep::Readable, next)
        } else {
            (SubtreeStep::Op, Call::Op(call.op.clone()))
        };
        call.step = step;
        calls.call(Continuation::Subtree(call), next);
        Ok(None)
    }

    fn state(&mut self, context: Context) -> Option<&mut State> {
        self.threads.iter_mut().find(|(thread, _)| *thread == context).map(|(_, state)| state)
    }

    fn take(&mut self, context: Context) -> Option<State> {
        let index = self.threads.iter().position(|(thread, _)| *thread == context)?;
        self.threads.remove(index).map(|(_, state)| state)
    }

    fn set(&mut self, context: Context, state: State) {
        self.take(context);
        self.threads.truncate(ANNOUNCEMENTS_MAX - 1);
        self.threads.push_front((context, state));
    }
}

/// The attribute of a `.snap` that was created without a key. Removing it needs `CAP_SYS_ADMIN`.
pub(super) fn keyless_mark() -> XattrName {
    XattrName::new("trusted.dfs.keyless").expect("a valid name")
}

fn mark(snapdir: InodeId) -> Op {
    Op::SetXattr {
        ino: snapdir,
        name: keyless_mark(),
        value: "1".into(),
        condition: Default::default(),
        kill_setgid: false,
        required_owner: None,
    }
}

/// Linux names no user on a mount with `idmap`, and no thread outside our PID namespace.
fn check_is_named(context: Context) -> Result<(), Status> {
    if context.uid == Context::UNKNOWN_ID || context.pid == 0 {
        Err(UNKNOWN_CALLER)
    } else {
        Ok(())
    }
}

impl Announcement {
    /// The operation, still without its required owner.
    fn into_op(self, snapshots: &Snapshots) -> Result<Op, Status> {
        let Announcement { verb, parent, name, source } = self;
        let fork = |source| Op::Fork(Fork::new(source, (parent, name.clone()), None));
        Ok(match (verb, source, snapshots.directory_of(parent)) {
            (Verb::Remove, ..) => Op::RemoveTree(RemoveTree { parent, name, required_owner: None }),
            // The source was opened on another mount. This status stands for EXDEV.
            (_, None, _) => return Err(Status::OtherQuota),
            (Verb::Fork, Some(source), None) => fork(source),
            (Verb::Snapshot, Some(source), Some(directory)) if source == directory => fork(source),
            (Verb::Snapdir, Some(source), _) if source == parent && name == Name::snapshots() => {
                Op::OpenSnapshots(source)
            }
            _ => return Err(Status::InvalidArgument),
        })
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ROOT;

    use super::*;
    use crate::fs::requests::NewXattr;
    use crate::fs::translate::tests::Harness;

    const ANN: Context = Context { uid: 7, gid: 7, pid: 1 };

    fn harness() -> Harness {
        let mut harness = Harness::new();
        harness.translator.set_identify(Identify {
            caller: |_| Some(Caller::default()),
            controls_quotas: |_| false,
        });
        harness
    }

    fn announce(harness: &mut Harness, context: Context) -> Reply {
        let name = mount_commands::REMOVE.into();
        let new = NewXattr { name, value: "tree".into(), condition: Default::default() };
        harness.translator.on_request(0, context, Request::SetXattr { ino: ROOT, new });
        harness.expect_reply().1
    }

    fn is_recursive(harness: &mut Harness, context: Context, parent: InodeId, name: &str) -> bool {
        let request = Request::RemoveDirectory { parent, name: name.into() };
        harness.translator.on_request(0, context, request);
        let Call::Op(Op::RemoveTree(removal)) = harness.expect_call().1 else {
            return false;
        };
        assert_eq!(removal.required_owner, Some(context.uid));
        true
    }

    #[test]
    fn an_announcement_affects_one_call_of_one_thread() {
        for (context, parent, name, expected) in [
            (ANN, ROOT, "tree", true),
            (Context { pid: 2, ..ANN }, ROOT, "tree", false),
            (Context { uid: 8, ..ANN }, ROOT, "tree", false),
            (ANN, InodeId(9), "tree", false),
            (ANN, ROOT, "other", false),
        ] {
            let mut harness = harness();
            announce(&mut harness, ANN);
            assert_eq!(is_recursive(&mut harness, context, parent, name), expected);
            assert!(!is_recursive(&mut harness, context, ROOT, "tree"));
        }
    }

    #[test]
    fn an_older_cluster_still_takes_the_snapshots_of_confined_root() {
        let mut harness = harness();
        let found = crate::fs::translate::test_attributes();
        let snapdir = dfs_proto::types::Attributes { xattrs: XattrFlags::SNAPSHOTS, ..found };
        harness.translator.snapshots.record(&snapdir);
        let (parent, kind) = (found.ino, NewKind::Directory);
        let mkdir = Request::MakeNode { parent, name: "one".into(), kind, mode: 0o755, umask: 0 };
        harness.translator.on_request(0, Context { uid: 0, ..ANN }, mkdir);
        let (read_mark, _) = harness.expect_call();
        harness.complete(read_mark, Err(Status::NoData));
        for owner in [Some(CONFINED_ROOT), None] {
            let (id, call) = harness.expect_call();
            assert!(matches!(call, Call::Op(Op::Fork(it)) if it.required_owner == owner));
            harness.complete(id, Err(Status::NotPermitted));
        }
    }

    #[test]
    fn a_removal_and_a_rename_above_a_mount_point_exclude_each_other() {
        let removal = || Request::RemoveDirectory { parent: ROOT, name: "tree".into() };
        let rename = |name: &str| Request::Rename {
            from_parent: ROOT,
            from_name: name.into(),
            to_parent: InodeId(9),
            to_name: "moved".into(),
            mode: dfs_proto::wire::namespace::RenameMode::Replace,
            leaves_whiteout: false,
        };
        let mut harness = harness();
        harness.translator.subtrees.identify.caller = |_| {
            let above_mount_points = vec![vec![], vec![Name::new("data").unwrap()]];
            Some(Caller { above_mount_points, ..Caller::default() })
        };

        harness.translator.on_request(1, ANN, rename("data"));
        let (renaming, _) = harness.expect_call();
        announce(&mut harness, ANN);
        harness.translator.on_request(2, ANN, removal());
        assert_eq!(harness.expect_reply().1, Reply::Error(HAS_MOUNT_POINT));
        harness.complete(renaming, Err(Status::NotFound));
        harness.expect_reply();

        announce(&mut harness, ANN);
        harness.translator.on_request(3, ANN, removal());
        harness.expect_call();
        harness.translator.on_request(4, ANN, rename("data"));
        assert_eq!(harness.expect_reply().1, Reply::Error(Status::Busy));
        harness.translator.on_request(5, ANN, rename("unrelated"));
        assert!(matches!(harness.expect_call().1, Call::Op(Op::Rename { .. })));
    }

    #[test]
    fn unnamed_callers_are_refused() {
        for context in [Context { pid: 0, ..ANN }, Context { uid: Context::UNKNOWN_ID, ..ANN }] {
            assert_eq!(announce(&mut harness(), context), Reply::Error(UNKNOWN_CALLER));
        }
    }

    #[test]
    fn the_oldest_announcement_is_dropped() {
        let mut harness = harness();
        for pid in 1..=ANNOUNCEMENTS_MAX as u32 + 1 {
            announce(&mut harness, Context { pid, ..ANN });
        }
        assert!(!is_recursive(&mut harness, ANN, ROOT, "tree"));
        assert!(is_recursive(&mut harness, Context { pid: 2, ..ANN }, ROOT, "tree"));
    }
}
