//! The `.snap` directory, which exposes directory snapshots through ordinary system calls, as in
//! CephFS:
//!
//! - `mkdir DIR/.snap/NAME` creates a snapshot of DIR.
//! - `mv DIR/.snap/NAME ELSEWHERE` promotes the snapshot to an ordinary directory.
//! - `rmdir DIR/.snap/NAME` removes the snapshot recursively.
//!
//! The cluster flags snapshot directories in their attributes and hides them from listings. The
//! first `dfs snapshot` of a directory creates its `.snap`. A `.snap` that never held a snapshot is
//! removed when a mount modifies the parent under a directory delegation.
//!
//! With `-o snapdir`, every directory appears to have a `.snap`. A writable mount creates the
//! `.snap` when the directory's owner or root looks it up. If the caller is unknown (`-o idmap`),
//! any lookup creates it, and only the kernel's permission checks apply.
//!
//! The option is off by default, because it would break applications that `mkdir` this name
//! themselves. Directories that applications create are not flagged and stay ordinary on every
//! mount. A real entry with the `snapdir=` name always takes precedence. Whatever name the option
//! sets, the cluster stores the directory as `.snap`, its *internal name*.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use dfs_client::Call;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::{Fork, NewKind, Op, OpReply, Query, RemoveTree, RenameMode};

use super::calls::{CallQueue, Continuation, Promotion, SnapdirLookup, SnapdirStep};
use super::replies::{ReplyKind, attributes_of};
use crate::fs::requests::{Context, Reply, Token};

/// Callback that reads the mount's current `ro` flag. FUSE does not report remounts, and the kernel
/// permits lookups on a read-only mount, including those that would create a `.snap`.
#[derive(Debug)]
pub(crate) struct ReadOnlyProbe {
    pub point: PathBuf,
    pub is_read_only: fn(&Path) -> Option<bool>,
}

/// Recognizes requests that involve a snapshot directory.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The `snapdir=` name.
    name: Option<Name>,
    /// Used if the probe is missing or has no result.
    was_mounted_read_only: bool,
    pub read_only_probe: Option<ReadOnlyProbe>,
    /// Maps each snapshot directory that the kernel knows to its parent.
    snapdir_parents: BTreeMap<InodeId, InodeId>,
}

impl Snapshots {
    pub(crate) fn new(name: Option<Name>, was_mounted_read_only: bool) -> Self {
        Snapshots { name, was_mounted_read_only, ..Snapshots::default() }
    }

    fn is_read_only(&self) -> bool {
        self.read_only_probe
            .as_ref()
            .and_then(|probe| (probe.is_read_only)(&probe.point))
            .unwrap_or(self.was_mounted_read_only)
    }

    /// Records a looked-up inode if it is a snapshot directory.
    pub(crate) fn record(&mut self, found: &Attributes) {
        if is_snapshot_directory(found) {
            self.snapdir_parents.insert(found.ino, found.parent);
        }
    }

    /// The directory whose snapshots `ino` holds, if it is a snapshot directory.
    pub(crate) fn directory_of(&self, ino: InodeId) -> Option<InodeId> {
        self.snapdir_parents.get(&ino).copied()
    }

    /// Called when the kernel evicts the inode.
    pub(crate) fn forget(&mut self, ino: InodeId) {
        self.snapdir_parents.remove(&ino);
    }

    /// Starts a snapshot directory lookup, or returns `false` if `name` is not the `snapdir=` name.
    pub(crate) fn look_up(
        &self,
        calls: &mut CallQueue,
        token: Token,
        context: Context,
        directory: InodeId,
        name: &Name,
    ) -> bool {
        let matches = self.name.as_ref() == Some(name);
        if matches {
            let user = context.uid;
            let lookup = SnapdirLookup { token, directory, user, step: SnapdirStep::Name };
            let query = Query::Lookup { parent: directory, name: name.clone() };
            calls.call(Continuation::LookUpSnapdir(lookup), Call::Query(query));
        }
        matches
    }

    /// The operation for a `mkdir` in a snapshot directory: a fork (copy-on-write clone) of that
    /// directory's parent. `None` for any other create.
    pub(crate) fn fork_op(
        &self,
        parent: InodeId,
        name: &Name,
        kind: &NewKind,
        context: Context,
    ) -> Option<Op> {
        let source = *self.snapdir_parents.get(&parent).filter(|_| *kind == NewKind::Directory)?;
        Some(Op::Fork(Fork::new(source, (parent, name.clone()), required_owner(context))))
    }

    /// The recursive removal for an `rmdir` in a snapshot directory. `None` elsewhere.
    pub(crate) fn remove_op(&self, parent: InodeId, name: &Name, context: Context) -> Option<Op> {
        self.snapdir_parents.get(&parent)?;
        let name = name.clone();
        let required_owner = required_owner(context);
        Some(Op::RemoveTree(RemoveTree { parent, name, required_owner }))
    }

    /// Whether owners can create a snapshot directory just by looking it up.
    pub(crate) fn are_offered_everywhere(&self) -> bool {
        self.name.is_some()
    }

    /// The entry that `rename` moves out of a snapshot directory, if any.
    pub(crate) fn promoted_by(&self, rename: &Op) -> Option<(InodeId, Name)> {
        let Op::Rename { from_parent, from_name, to_parent, to_name, mode } = rename else {
            return None;
        };
        let is_exchange = *mode == RenameMode::Exchange;
        let is_snapdir = |parent: &InodeId| self.snapdir_parents.contains_key(parent);
        match (is_snapdir(from_parent), is_snapdir(to_parent)) {
            (true, false) => Some((*from_parent, from_name.clone())),
            (false, true) if is_exchange => Some((*to_parent, to_name.clone())),
            _ => None,
        }
    }

    /// Starts the ownership check for a rename out of a snapshot directory, or returns `false` if
    /// none is needed. `owner` must own every file in the snapshot, or the rename would create a
    /// directory that the user cannot remove. The check is not atomic with the rename, but winning
    /// that race harms only the user who does it.
    pub(crate) fn begin_promotion(
        &self,
        calls: &mut CallQueue,
        token: Token,
        owner: Option<u32>,
        rename: &Op,
    ) -> bool {
        let Some(((parent, name), user)) = self.promoted_by(rename).zip(owner) else {
            return false;
        };
        let promotion = Box::new(Promotion { token, user, rename: rename.clone() });
        let query = Query::Lookup { parent, name };
        calls.call(Continuation::PromoteSnapshot(promotion), Call::Query(query));
        true
    }
}

/// Handles the result of a call made for [`Snapshots::begin_promotion`].
pub(super) fn on_promotion_step(
    calls: &mut CallQueue,
    promotion: Box<Promotion>,
    result: Result<dfs_client::Reply, Status>,
) {
    let Promotion { token, user, .. } = *promotion;
    let status = match result {
        Ok(dfs_client::Reply::Op(OpReply::Totals(totals))) if totals.owner == Some(user) => {
            return calls.entry_op(token, ReplyKind::Done, promotion.rename);
        }
        Ok(dfs_client::Reply::Op(_)) => Status::NotPermitted,
        Ok(found) => match attributes_of(found) {
            Ok(found) => {
                let measure = Call::Op(Op::Measure(found.ino));
                calls.call(Continuation::PromoteSnapshot(promotion), measure);
                return;
            }
            Err(status) => status,
        },
        Err(status) => status,
    };
    calls.reply(token, Reply::Error(status));
}

/// Advances a snapshot directory lookup. Returns the entry once it is found.
pub(super) fn on_step(
    snapshots: &Snapshots,
    calls: &mut CallQueue,
    lookup: SnapdirLookup,
    result: Result<dfs_client::Reply, Status>,
) -> Option<dfs_client::Reply> {
    let mut next = |step, call| {
        calls.call(Continuation::LookUpSnapdir(SnapdirLookup { step, ..lookup }), call);
        None
    };
    let directory = lookup.directory;
    let status = match (lookup.step, result) {
        (SnapdirStep::Name, Ok(found)) => return Some(found),
        (SnapdirStep::Name, Err(Status::NotFound)) => {
            let query = Query::Lookup { parent: directory, name: Name::snapshots() };
            return next(SnapdirStep::Snapshots, Call::Query(query));
        }
        (SnapdirStep::Snapshots, Err(Status::NotFound)) if !snapshots.is_read_only() => {
            let query = Query::Attributes { ino: directory };
            return next(SnapdirStep::Owner, Call::Query(query));
        }
        (SnapdirStep::Owner, Ok(reply)) => {
            let is_owner = attributes_of(reply)
                .is_ok_and(|found| [0, Context::UNKNOWN_ID, found.uid].contains(&lookup.user));
            if is_owner {
                let open = Call::Op(Op::OpenSnapshots(directory));
                return next(SnapdirStep::Create, open);
            }
            Status::NotFound
        }
        (SnapdirStep::Snapshots | SnapdirStep::Create, Ok(reply)) => {
            if attributes_of(reply.clone()).is_ok_and(|found| is_snapshot_directory(&found)) {
                return Some(reply);
            }
            Status::NotFound
        }
        // The internal name is taken, or the cluster will not create the directory for this mount.
        (
            SnapdirStep::Create,
            Err(
                Status::Exists
                | Status::NotPermitted
                | Status::ReadOnly
                | Status::RoleTooLow
                | Status::NoSpace,
            ),
        )
        | (_, Err(Status::Stale)) => Status::NotFound,
        (_, Err(status)) => status,
    };
    // Reply with an error instead of a cacheable negative dentry, because the lookup may succeed
    // for other users.
    calls.reply(lookup.token, Reply::Error(status));
    None
}

fn is_snapshot_directory(found: &Attributes) -> bool {
    found.xattrs.has(XattrFlags::SNAPSHOTS)
}

/// The user who must own everything in a subtree in order to snapshot or remove it. `None` for
/// root, who is exempt. Also `None` for an unknown caller: the kernel has then checked write access
/// to the snapshot directory, which only the directory's owner has.
pub(super) fn required_owner(context: Context) -> Option<u32> {
    Some(context.uid).filter(|user| ![0, Context::UNKNOWN_ID].contains(user))
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::FileKind;
    use dfs_proto::wire::namespace::{QueryReply, Totals};

    use super::*;
    use crate::fs::requests::Request;
    use crate::fs::translate::tests::{Harness, attributes};
    use crate::fs::translate::{Options, Translator};

    const DIRECTORY: InodeId = InodeId(20);
    const SNAPSHOTS: InodeId = InodeId(21);
    const OWNER: u32 = 1000;

    fn snapshots() -> Attributes {
        let found = attributes(SNAPSHOTS, FileKind::Directory);
        let xattrs = found.xattrs.with(XattrFlags::SNAPSHOTS);
        Attributes { parent: DIRECTORY, xattrs, ..found }
    }

    fn look_up(harness: &mut Harness, name: &[u8]) -> u64 {
        harness.submit(Request::Lookup { parent: DIRECTORY, name: name.to_vec() })
    }

    fn harness() -> Harness {
        let mut harness = Harness::new();
        let snapdir = Some(Name::new(b".old".to_vec()).unwrap());
        harness.translator = Translator::new(Options { snapdir, ..Options::default() });
        harness
    }

    /// Runs a lookup up to the call that creates the snapshot directory, and returns that call.
    fn begin(harness: &mut Harness, owner: u32) -> (u64, u64, Call) {
        let token = look_up(harness, b".old");
        for _ in 0..2 {
            let (id, _) = harness.expect_call();
            harness.complete(id, Err(Status::NotFound));
        }
        let (id, _) = harness.expect_call();
        let found = attributes(DIRECTORY, FileKind::Directory);
        harness.complete_query(id, QueryReply::Attributes(Attributes { uid: owner, ..found }));
        let (id, call) = harness.expect_call();
        (token, id, call)
    }

    #[test]
    fn mkdir_forks_and_rmdir_removes_subtree() {
        let mut harness = harness();
        let create = |name: &[u8], kind| Request::MakeNode {
            parent: SNAPSHOTS,
            name: name.to_vec(),
            kind,
            mode: 0o755,
            umask: 0,
        };
        let (token, id, call) = begin(&mut harness, OWNER);
        assert!(matches!(call, Call::Op(Op::OpenSnapshots(DIRECTORY))), "{call:?}");
        let opened =
            OpReply::Entry { attributes: snapshots(), created: true, write_granted: false };
        harness.complete(id, Ok(dfs_client::Reply::Op(opened)));
        assert_eq!(harness.expect_reply(), (token, Reply::Entry(snapshots())));
        harness.submit(create(b"one", NewKind::Directory));
        assert!(matches!(harness.expect_call().1, Call::Op(Op::Fork(fork))
            if fork.source == DIRECTORY && fork.required_owner == Some(OWNER)));
        harness.submit(create(b"file", NewKind::File));
        assert!(matches!(harness.expect_call().1, Call::Op(Op::Create { .. })));
        let remove = Request::RemoveDirectory { parent: SNAPSHOTS, name: b"one".to_vec() };
        harness.submit(remove.clone());
        assert!(matches!(harness.expect_call().1, Call::Op(Op::RemoveTree(_))));
        assert!(harness.translator.on_forget(SNAPSHOTS, 1));
        harness.submit(remove);
        assert!(matches!(harness.expect_call().1, Call::Op(Op::Rmdir { .. })));
    }

    #[test]
    fn snapshots_work_with_idmap() {
        let mut harness = harness();
        let unknown = Context { uid: Context::UNKNOWN_ID, gid: Context::UNKNOWN_ID, pid: 1 };
        let submit =
            |harness: &mut Harness, request| harness.translator.on_request(1, unknown, request);
        submit(&mut harness, Request::Lookup { parent: DIRECTORY, name: b".old".to_vec() });
        for _ in 0..2 {
            let (id, _) = harness.expect_call();
            harness.complete(id, Err(Status::NotFound));
        }
        let (id, _) = harness.expect_call();
        let found = attributes(DIRECTORY, FileKind::Directory);
        harness.complete_query(id, QueryReply::Attributes(Attributes { uid: OWNER, ..found }));
        let (id, call) = harness.expect_call();
        assert!(matches!(call, Call::Op(Op::OpenSnapshots(_))), "{call:?}");
        let opened =
            OpReply::Entry { attributes: snapshots(), created: true, write_granted: false };
        harness.complete(id, Ok(dfs_client::Reply::Op(opened)));
        harness.expect_reply();
        submit(&mut harness, Request::RemoveDirectory { parent: SNAPSHOTS, name: b"one".to_vec() });
        let (_, call) = harness.expect_call();
        assert!(
            matches!(&call, Call::Op(Op::RemoveTree(removed))
                if removed.required_owner.is_none()),
            "{call:?}"
        );
    }

    #[test]
    fn snapdir_lookup_handles_name_conflicts() {
        let mut harness = harness();
        // In the first case, an ordinary directory occupies the internal name.
        let other = attributes(SNAPSHOTS, FileKind::Directory);
        for (found, reply) in
            [(other, Reply::Error(Status::NotFound)), (snapshots(), Reply::Entry(snapshots()))]
        {
            let token = look_up(&mut harness, b".old");
            let (id, _) = harness.expect_call();
            harness.complete(id, Err(Status::NotFound));
            let (id, call) = harness.expect_call();
            assert!(matches!(call, Call::Query(Query::Lookup { .. })), "{call:?}");
            harness.complete_query(id, QueryReply::Attributes(found));
            assert_eq!(harness.expect_reply(), (token, reply));
        }
        for status in [Status::Exists, Status::RoleTooLow] {
            let (token, id, _) = begin(&mut harness, OWNER);
            harness.complete(id, Err(status));
            assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::NotFound)));
        }
        for name in [&b".old"[..], b".snap"] {
            let token = look_up(&mut harness, name);
            let (id, _) = harness.expect_call();
            harness.complete_query(id, QueryReply::Attributes(other));
            assert_eq!(harness.expect_reply(), (token, Reply::Entry(other)));
        }
    }

    #[test]
    fn creating_snapdir_requires_owner_and_writable_mount() {
        let snapdir = Some(Name::snapshots());
        for (read_only, owner) in [(true, OWNER), (false, OWNER + 1)] {
            let mut harness = Harness::new();
            let options = Options { snapdir: snapdir.clone(), read_only, ..Options::default() };
            harness.translator = Translator::new(options);
            let token = look_up(&mut harness, b".snap");
            for _ in 0..2 {
                let (id, _) = harness.expect_call();
                harness.complete(id, Err(Status::NotFound));
            }
            if !read_only {
                let (id, _) = harness.expect_call();
                let found = attributes(DIRECTORY, FileKind::Directory);
                harness
                    .complete_query(id, QueryReply::Attributes(Attributes { uid: owner, ..found }));
            }
            assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::NotFound)));
        }
    }

    #[test]
    fn promotion_requires_owning_whole_snapshot() {
        let mut harness = harness();
        let token = look_up(&mut harness, b".old");
        let (id, _) = harness.expect_call();
        harness.complete_query(id, QueryReply::Attributes(snapshots()));
        assert_eq!(harness.expect_reply(), (token, Reply::Entry(snapshots())));
        for (owner, may) in [(Some(OWNER), true), (None, false), (Some(0), false)] {
            let token = harness.submit(Request::Rename {
                from_parent: SNAPSHOTS,
                from_name: b"one".to_vec(),
                to_parent: DIRECTORY,
                to_name: b"copy".to_vec(),
                mode: RenameMode::NoReplace,
                leaves_whiteout: false,
            });
            let (id, _) = harness.expect_call();
            let one = attributes(InodeId(30), FileKind::Directory);
            harness.complete_query(id, QueryReply::Attributes(one));
            let (id, call) = harness.expect_call();
            assert!(matches!(call, Call::Op(Op::Measure(InodeId(30)))), "{call:?}");
            let totals = Totals { owner, ..Totals::default() };
            harness.complete(id, Ok(dfs_client::Reply::Op(OpReply::Totals(totals))));
            if may {
                let (id, call) = harness.expect_call();
                assert!(matches!(call, Call::Op(Op::Rename { .. })), "{call:?}");
                harness.complete(id, Ok(dfs_client::Reply::Op(OpReply::Done)));
                assert_eq!(harness.expect_reply(), (token, Reply::Done));
            } else {
                assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::NotPermitted)));
            }
        }
    }
}
