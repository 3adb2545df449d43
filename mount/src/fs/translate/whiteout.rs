//! Emulates `RENAME_WHITEOUT`, which renames a file and leaves a whiteout in its place. A whiteout
//! is a 0/0 character device that overlayfs uses to hide a file in a lower layer.
//!
//! The cluster has no such operation, so the mount creates the whiteout under a temporary name,
//! renames the file, and then renames the whiteout. The kernel keeps both directories locked, so
//! only other mounts could see the intermediate states, and overlayfs does not permit such access.
//! A full cluster rejects the first step, before anything has changed.
//!
//! A crash between the steps is harmless: overlayfs shows the lower file under the old name next to
//! the renamed one, and never shows the temporary name.

use dfs_client::Call;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::namespace::{NewKind, Op, RenameMode};

use super::calls::{CallQueue, Continuation, Whiteout};
use super::replies::stale_to_not_found;
use crate::fs::requests::{Context, Reply, Token};

/// Starts `rename`, whose source is `name` in `parent`.
pub(super) fn begin(
    calls: &mut CallQueue,
    token: Token,
    context: Context,
    parent: InodeId,
    name: Name,
    rename: Op,
) -> Result<(), Status> {
    let temporary = Name::new(format!(".dfs-whiteout-{}", token.0))?;
    let create = Op::Create {
        parent,
        name: temporary.clone(),
        kind: NewKind::CharDevice { rdev: 0 },
        mode: 0,
        uid: context.uid,
        gid: context.gid,
        exclusive: true,
        keep_open: false,
        umask: 0,
        acquire_write: false,
    };
    let rename_whiteout = Op::Rename {
        from_parent: parent,
        from_name: temporary.clone(),
        to_parent: parent,
        to_name: name,
        mode: RenameMode::Replace,
    };
    let whiteout =
        Whiteout { temporary: (parent, temporary), remaining: vec![rename_whiteout, rename] };
    calls.call(Continuation::Whiteout { token, whiteout }, Call::Op(create));
    Ok(())
}

/// Handles the result of one step and starts the next.
pub(super) fn on_step(
    calls: &mut CallQueue,
    token: Token,
    mut whiteout: Whiteout,
    result: Result<dfs_client::Reply, Status>,
) {
    let is_created = whiteout.remaining.len() < 2;
    match result.map_err(stale_to_not_found) {
        // Reuse a whiteout left behind by a crashed mount.
        Err(Status::Exists) if !is_created => {}
        Err(status) => {
            if is_created {
                let (parent, name) = whiteout.temporary;
                calls.call(Continuation::Background, Call::Op(Op::Unlink { parent, name }));
            }
            return calls.reply(token, Reply::Error(status));
        }
        Ok(_) => {}
    }
    match whiteout.remaining.pop() {
        Some(op) => _ = calls.call(Continuation::Whiteout { token, whiteout }, Call::Op(op)),
        None => calls.reply(token, Reply::Done),
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ROOT;
    use dfs_proto::wire::namespace::OpReply;

    use super::*;
    use crate::fs::requests::Request;
    use crate::fs::translate::tests::{Harness, INO};

    /// Runs a rename whose steps complete with `results`. Returns the steps and the reply.
    fn rename(results: &[Result<(), Status>]) -> (Vec<Op>, Reply) {
        let mut harness = Harness::new();
        let token = harness.submit(Request::Rename {
            from_parent: ROOT,
            from_name: b"old".to_vec(),
            to_parent: INO,
            to_name: b"new".to_vec(),
            mode: RenameMode::NoReplace,
            leaves_whiteout: true,
        });
        let mut steps = Vec::new();
        for result in results {
            let (id, call) = harness.expect_call();
            let Call::Op(op) = call else { panic!("{call:?}") };
            steps.push(op);
            harness.complete(id, result.map(|()| dfs_client::Reply::Op(OpReply::Done)));
        }
        if results.last().is_some_and(Result::is_err) && results.len() > 1 {
            let (_, call) = harness.expect_call();
            assert!(matches!(call, Call::Op(Op::Unlink { parent: ROOT, .. })), "{call:?}");
        }
        let (got, reply) = harness.expect_reply();
        assert_eq!(got, token);
        harness.assert_idle();
        (steps, reply)
    }

    #[test]
    fn whiteout_is_created_first_and_renamed_last() {
        // A leftover whiteout is reused.
        for first in [Ok(()), Err(Status::Exists)] {
            let (steps, reply) = rename(&[first, Ok(()), Ok(())]);
            assert_eq!(reply, Reply::Done);
            let [
                Op::Create { name: created, kind, .. },
                Op::Rename { to_parent, mode, .. },
                rename_whiteout,
            ] = &steps[..]
            else {
                panic!("{steps:?}")
            };
            assert_eq!(*kind, NewKind::CharDevice { rdev: 0 });
            assert_eq!((*to_parent, *mode), (INO, RenameMode::NoReplace));
            assert!(
                matches!(rename_whiteout, Op::Rename { from_name, to_name, .. }
                    if from_name == created && to_name.as_bytes() == b"old"),
                "{rename_whiteout:?}"
            );
        }
    }

    #[test]
    fn failed_rename_removes_whiteout() {
        for results in [&[Err(Status::NoSpace)][..], &[Ok(()), Err(Status::NoSpace)]] {
            assert_eq!(rename(results).1, Reply::Error(Status::NoSpace));
        }
    }
}
