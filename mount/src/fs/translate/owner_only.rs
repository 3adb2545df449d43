//! Permission checks for changes that only an inode's owner may make: mode, owner, group, times and
//! ACLs.
//!
//! The kernel checks against its cached owner, which another mount may have changed since. The
//! operation therefore carries the caller's UID as a precondition. The precondition is enforced by
//! the leader, or by this client if it holds a write delegation.
//!
//! Linux also allows such changes by privileged processes, and on behalf of any writer of a setuid
//! file, since writing clears that bit. FUSE requests do not identify these cases and reading /proc
//! is slow, so the mount checks for these cases only after the precondition fails. It recognizes a
//! change on behalf of a writer by the requested mode; see [`is_implied_by_write`]. A privileged
//! non-root process thus needs three requests instead of one to change another user's file.
//!
//! Setgid has the same race: the kernel strips the bit from a new mode unless the caller is in the
//! inode's cached group. Few modes include setgid, so here the mount fetches the current group up
//! front. On a chown the cluster clears setuid and setgid itself, in case the old owner just set
//! them through another mount.
//!
//! # Limitations
//!
//! The kernel may reject a new owner without consulting the mount. A recall invalidates a file's
//! attributes but not its dentries, and Linux uses the old owner until the next GETATTR or LOOKUP.
//! The mount does not know a file's names, so fixing this would mean invalidating all dentries on
//! every recall.

use dfs_client::Call;
use dfs_proto::posix::xattr::XattrClass;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, SET_GROUP_ID};
use dfs_proto::wire::namespace::{Op, Query, SetAttributes, SetTime};

use super::calls::{CallQueue, Continuation, OwnerOnlyChange};
use super::replies::ReplyKind;
use crate::fs::requests::{Context, Privilege, Reply, Token};

/// Callback that checks whether the caller has a privilege over an inode. Used only for non-root
/// callers that set the setgid bit or whose change was rejected.
#[derive(Clone, Copy, Debug)]
pub struct HasPrivilege(pub fn(&Context, &Attributes, Privilege) -> bool);

impl Default for HasPrivilege {
    fn default() -> Self {
        // The default does not consult /proc.
        HasPrivilege(|_, _, _| false)
    }
}

/// Submits an attribute change, with an ownership precondition if it needs one.
pub(super) fn submit(
    calls: &mut CallQueue,
    token: Token,
    kind: ReplyKind,
    context: Context,
    ino: InodeId,
    op: Op,
) {
    match needed_privilege(&op) {
        // Root almost always has the privilege, so skip the precondition. An unknown caller may be
        // ID-mapped, in which case only the kernel can compare IDs.
        Some(privilege) if ![0, Context::UNKNOWN_ID].contains(&context.uid) => {
            let op = require_owner(op, context.uid);
            let change = Box::new(OwnerOnlyChange { context, ino, op: op.clone(), privilege });
            if sets_setgid(&op) {
                return find_owner(calls, token, kind, change);
            }
            calls.call(Continuation::ChangeAsOwner { token, kind, change }, Call::Op(op));
        }
        _ => calls.op(token, kind, op),
    }
}

/// Fetches the inode's current owner and group, either before setting setgid or after the ownership
/// precondition failed.
pub(super) fn find_owner(
    calls: &mut CallQueue,
    token: Token,
    kind: ReplyKind,
    change: Box<OwnerOnlyChange>,
) {
    let query = Query::Attributes { ino: change.ino };
    calls.call(Continuation::FindOwner { token, kind, change }, Call::Query(query));
}

/// Handles the result of [`find_owner`]. Submits the change if the caller is the owner, is
/// privileged, or is only clearing setuid by writing.
pub(super) fn on_owner(
    calls: &mut CallQueue,
    has_privilege: HasPrivilege,
    token: Token,
    kind: ReplyKind,
    change: OwnerOnlyChange,
    inode: Result<Attributes, Status>,
) {
    let OwnerOnlyChange { context, ino, mut op, privilege } = change;
    match inode {
        Ok(inode) if inode.uid != context.uid && is_implied_by_write(&op, &inode) => {
            let set = SetAttributes { kill_privileges: true, ..SetAttributes::default() };
            calls.op(token, kind, Op::SetAttributes { ino, set, required_owner: None });
        }
        Ok(inode) if inode.uid == context.uid || (has_privilege.0)(&context, &inode, privilege) => {
            if sets_setgid(&op) {
                let may_set = (has_privilege.0)(&context, &inode, Privilege::SetSetgid);
                limit_setgid(&mut op, inode.gid, may_set);
            }
            // The privilege may depend on the owner, so require that the owner has not changed
            // again.
            calls.op(token, kind, require_owner(op, inode.uid));
        }
        Ok(_) => calls.reply(token, Reply::Error(Status::NotPermitted)),
        Err(status) => calls.reply(token, Reply::Error(status)),
    }
}

/// The privilege that a non-owner needs for this change. `None` if ownership is irrelevant, because
/// the kernel checked write permission or another privilege instead.
fn needed_privilege(op: &Op) -> Option<Privilege> {
    match op {
        // Truncating needs only write permission.
        Op::SetAttributes { set: SetAttributes { size: Some(_), .. }, .. } => None,
        Op::SetAttributes { set, .. } if set.uid.is_some() || set.gid.is_some() => {
            Some(Privilege::ChangeOwner)
        }
        Op::SetAttributes { set, .. } => {
            // Setting both times to the current time needs only write permission.
            let sets_times = !matches!(
                (set.atime, set.mtime),
                (None, None) | (Some(SetTime::Now), Some(SetTime::Now))
            );
            (set.mode.is_some() || sets_times).then_some(Privilege::ActAsOwner)
        }
        Op::SetXattr { name, .. } | Op::RemoveXattr { name, .. } => {
            let is_acl = matches!(name.class(), Ok(XattrClass::AccessAcl | XattrClass::DefaultAcl));
            is_acl.then_some(Privilege::ActAsOwner)
        }
        _ => None,
    }
}

/// Whether the operation sets the setgid bit without changing the group.
fn sets_setgid(op: &Op) -> bool {
    matches!(op, Op::SetAttributes { set: SetAttributes { mode: Some(mode), gid: None, .. }, .. }
        if mode & SET_GROUP_ID != 0)
}

/// If `may_set`, makes the setgid bit conditional on the inode still belonging to `group`.
/// Otherwise strips the bit from the new mode.
fn limit_setgid(op: &mut Op, group: u32, may_set: bool) {
    let Op::SetAttributes { set, .. } = op else { return };
    if may_set {
        set.setgid_group = Some(group);
    } else {
        set.mode = set.mode.map(|mode| mode & !SET_GROUP_ID);
    }
}

/// Adds the precondition that `owner` owns the inode.
fn require_owner(mut op: Op, owner: u32) -> Op {
    if let Op::SetAttributes { required_owner, .. }
    | Op::SetXattr { required_owner, .. }
    | Op::RemoveXattr { required_owner, .. } = &mut op
    {
        *required_owner = Some(owner);
    }
    op
}

/// Whether this looks like the SETATTR that Linux sends to clear setuid and setgid on a write: it
/// sets only the mode, to the current mode minus those bits. The file need not still have the bits,
/// because a write on another mount may have cleared them. A chmod by a former owner could look the
/// same, but allowing that chmod is harmless, since it can only clear setuid and setgid.
fn is_implied_by_write(op: &Op, file: &Attributes) -> bool {
    let mut cleared = *file;
    cleared.kill_privileges();
    let clears = SetAttributes { mode: Some(cleared.mode), ..SetAttributes::default() };
    file.kind == FileKind::File && matches!(op, Op::SetAttributes { set, .. } if *set == clears)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrCondition};
    use dfs_proto::types::Timestamp;
    use dfs_proto::wire::namespace::QueryReply;

    use super::*;
    use crate::fs::requests::{NewXattr, Request};
    use crate::fs::translate::tests::{Harness, INO, attributes};
    use crate::fs::translate::{Options, Translator};

    /// The UID of the harness's requests.
    const USER: u32 = 1000;
    const OTHER: u32 = 1001;

    fn set(change: impl FnOnce(&mut SetAttributes)) -> Request {
        let mut set = SetAttributes::default();
        change(&mut set);
        Request::SetAttributes { ino: INO, set }
    }

    fn set_xattr(name: &[u8]) -> Request {
        let name = name.to_vec();
        let condition = XattrCondition::default();
        Request::SetXattr { ino: INO, new: NewXattr { name, value: Bytes::new(), condition } }
    }

    /// The operation's ownership precondition.
    fn required_owner(call: &Call) -> Option<u32> {
        match call {
            Call::Op(
                Op::SetAttributes { required_owner, .. }
                | Op::SetXattr { required_owner, .. }
                | Op::RemoveXattr { required_owner, .. },
            ) => *required_owner,
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request that is rejected because another user owns the file, which has `mode`.
    /// Returns the request's token.
    fn submit_as_non_owner(harness: &mut Harness, request: Request, mode: u16) -> u64 {
        let token = harness.submit(request);
        let (id, call) = harness.expect_call();
        assert_eq!(required_owner(&call), Some(USER));
        harness.complete(id, Err(Status::NotPermitted));
        let (id, call) = harness.expect_call();
        assert!(matches!(call, Call::Query(Query::Attributes { ino: INO })), "{call:?}");
        let inode = Attributes { uid: OTHER, mode, ..attributes(INO, FileKind::File) };
        harness.complete_query(id, QueryReply::Attributes(inode));
        token
    }

    #[test]
    fn owner_only_changes_carry_precondition() {
        let now = Some(SetTime::Now);
        let then = Some(SetTime::At(Timestamp::default()));
        let remove = |name: &[u8]| Request::RemoveXattr { ino: INO, name: name.to_vec() };
        let owner_only = [
            set(|set| set.mode = Some(0o600)),
            set(|set| set.uid = Some(USER)),
            set(|set| set.gid = Some(100)),
            set(|set| (set.atime, set.mtime) = (then, then)),
            set(|set| (set.atime, set.mtime) = (now, then)),
            set(|set| set.mtime = now),
            set_xattr(ACCESS_ACL),
            set_xattr(DEFAULT_ACL),
            remove(ACCESS_ACL),
        ];
        let unrestricted = [
            set(|_| {}),
            set(|set| set.size = Some(0)),
            set(|set| (set.size, set.mode) = (Some(0), Some(0o755))),
            set(|set| (set.atime, set.mtime) = (now, now)),
            set_xattr(b"user.a"),
            set_xattr(b"trusted.a"),
            remove(b"security.capability"),
        ];
        let owner_only = owner_only.into_iter().map(|request| (request, Some(USER)));
        for (request, user) in
            owner_only.chain(unrestricted.into_iter().map(|request| (request, None)))
        {
            let mut harness = Harness::new();
            harness.submit(request.clone());
            assert_eq!(required_owner(&harness.expect_call().1), user, "{request:?}");
            harness.translator.on_request(0, Context::default(), request);
            assert_eq!(
                required_owner(&harness.expect_call().1),
                None,
                "root may make every change"
            );
        }
    }

    #[test]
    fn former_owner_is_rejected_unless_privileged() {
        for request in [set(|set| set.mode = Some(0o600)), set_xattr(ACCESS_ACL)] {
            let mut harness = Harness::new();
            let token = submit_as_non_owner(&mut harness, request.clone(), 0o644);
            assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::NotPermitted)));
            let has_privilege = HasPrivilege(|_, file, privilege| {
                file.uid == OTHER && privilege == Privilege::ActAsOwner
            });
            harness.translator = Translator::new(Options { has_privilege, ..Options::default() });
            submit_as_non_owner(&mut harness, request, 0o644);
            assert_eq!(required_owner(&harness.expect_call().1), Some(OTHER));
        }
    }

    /// The caller may be in the kernel's cached group but not in the inode's current one.
    #[test]
    fn setgid_requires_membership_in_current_group() {
        for (may_set, mode, setgid_group) in [(true, 0o2755, Some(7)), (false, 0o755, None)] {
            let mut harness = Harness::new();
            if may_set {
                let has_privilege = HasPrivilege(|_, file, privilege| {
                    file.gid == 7 && privilege == Privilege::SetSetgid
                });
                harness.translator =
                    Translator::new(Options { has_privilege, ..Options::default() });
            }
            harness.submit(set(|set| set.mode = Some(0o2755)));
            let (id, call) = harness.expect_call();
            assert!(matches!(call, Call::Query(Query::Attributes { ino: INO })), "{call:?}");
            let inode = Attributes { uid: USER, gid: 7, ..attributes(INO, FileKind::File) };
            harness.complete_query(id, QueryReply::Attributes(inode));
            let (_, call) = harness.expect_call();
            assert_eq!(required_owner(&call), Some(USER));
            let expected =
                SetAttributes { mode: Some(mode), setgid_group, ..SetAttributes::default() };
            assert!(
                matches!(&call, Call::Op(Op::SetAttributes { set, .. })
                    if *set == expected),
                "{call:?}"
            );
        }
    }

    #[test]
    fn write_by_non_owner_clears_setuid() {
        // In the second case, a write on another mount has just cleared the bits.
        for mode in [0o6775, 0o775] {
            let mut harness = Harness::new();
            submit_as_non_owner(&mut harness, set(|set| set.mode = Some(0o775)), mode);
            let (_, call) = harness.expect_call();
            assert_eq!(required_owner(&call), None);
            assert!(
                matches!(call, Call::Op(Op::SetAttributes { set, .. })
                    if set.kill_privileges && set.mode.is_none()),
                "the operation must only clear the bits, because the mode may have changed"
            );
        }
        let mut harness = Harness::new();
        let token = submit_as_non_owner(&mut harness, set(|set| set.mode = Some(0o777)), 0o6775);
        assert_eq!(harness.expect_reply(), (token, Reply::Error(Status::NotPermitted)));
    }
}
