//! Model test operations on write delegations and journal batches.

use dfs_proto::wire::batch::{Batch, Change, JournalEntry};

use super::*;

impl ModelTest {
    /// Acquires or returns the write delegation on a random file, or sends a writeback commit,
    /// which must fail without the delegation.
    pub(super) fn exercise_delegation(&mut self) {
        let ino = self.pick_file();
        let is_delegated = self.delegations.contains(&ino);
        let exists = self.inodes.contains_key(&ino);
        match self.random.below(3) {
            0 => match self.op(Op::AcquireWrite { ino: InodeId(ino) }) {
                Ok(OpReply::WriteDelegation { granted, .. }) => {
                    assert!(granted && exists);
                    self.delegations.insert(ino);
                }
                outcome => assert!(!exists && outcome == Err(Status::Stale)),
            },
            1 => {
                assert_eq!(self.op(Op::ReturnWrite { ino: InodeId(ino) }), Ok(OpReply::Done));
                self.delegations.remove(&ino);
            }
            _ => {
                // An empty patch is enough: `ModelTest::write` covers data changes.
                let patches =
                    vec![Patch { at: WriteAt::Offset(0), length: 0, source: Source::Hole }];
                let commit = WritebackCommit {
                    ino: InodeId(ino),
                    after_step: self.world.namespace.session(SESSION).unwrap().last_step,
                    patches,
                    chunks: Vec::new(),
                    kill_privileges: false,
                    written_at: Some(Timestamp { seconds: 3, nanos: 0 }),
                    returns_delegation: true,
                };
                let expected = match (exists, is_delegated) {
                    (false, _) => Err(Status::Stale),
                    (true, false) => Err(Status::RightLost),
                    (true, true) => Ok(()),
                };
                let Ok(OpReply::Committed { outcomes, .. }) = self.op(Op::Commit(vec![commit]))
                else {
                    panic!("a commit reports errors per file")
                };
                assert_eq!(outcomes, [expected]);
                self.delegations.remove(&ino);
            }
        }
    }

    /// Converts the operation to a journal entry, if the session's delegations allow it.
    pub(super) fn as_change(&mut self, op: &Op) -> Option<Change> {
        let next_inode = self.world.next_inode(SESSION);
        let is_delegated = |directory: &InodeId| self.delegations.contains(&directory.0);
        // True if the name does not exist, or no other session can have cached its inode.
        let is_private = |parent: &InodeId, name: &Name| {
            self.entry(parent.0, name).is_none_or(|ino| match self.inodes[&ino].entries() {
                Some(_) => self.delegations.contains(&ino),
                None => self.inodes[&ino].links == 1,
            })
        };
        match op.clone() {
            Op::Create {
                parent,
                name,
                kind,
                mode,
                uid,
                gid,
                exclusive,
                acquire_write: true,
                ..
            } if is_delegated(&parent) && (exclusive || self.entry(parent.0, &name).is_none()) => {
                Some(Change::Create { ino: next_inode, parent, name, kind, mode, uid, gid })
            }
            Op::Unlink { parent, name } if is_delegated(&parent) && is_private(&parent, &name) => {
                Some(Change::Unlink { parent, name })
            }
            Op::Rmdir { parent, name } if is_delegated(&parent) && is_private(&parent, &name) => {
                Some(Change::Rmdir { parent, name })
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, mode }
                if is_delegated(&from_parent)
                    && is_delegated(&to_parent)
                    && mode != RenameMode::Exchange
                    && is_private(&from_parent, &from_name)
                    && is_private(&to_parent, &to_name) =>
            {
                Some(Change::Rename { from_parent, from_name, to_parent, to_name, mode })
            }
            _ => None,
        }
    }

    /// Sends the change as a journal batch. Sometimes prepends an entry whose number was already
    /// applied, which must be skipped.
    pub(super) fn batch(&mut self, change: Change) -> Result<OpReply, Status> {
        let last = self.world.namespace.session(SESSION).unwrap().last_step;
        let at = Timestamp { seconds: 5, nanos: 0 };
        let new_inode = if let Change::Create { ino, .. } = &change { Some(*ino) } else { None };
        let mut steps = vec![JournalEntry { at, change }];
        let mut first = last + 1;
        if last > 0 && self.random.chance(1, 3) {
            // This rmdir is invalid, so the batch fails unless the entry is skipped.
            let parent = InodeId(777_777);
            let name = Name::new("x").unwrap();
            let change = Change::Rmdir { parent, name };
            (first, steps) = (last, [vec![JournalEntry { at, change }], steps].concat());
        }
        let batch = Batch { first, steps, open_orphans: Vec::new() };
        match self.world.op(Op::Batch(batch)) {
            Ok(OpReply::Batch { last_applied, refused: Some(status) }) => {
                assert_eq!(last_applied, last);
                Err(status)
            }
            Ok(OpReply::Batch { last_applied, refused: None }) => {
                assert_eq!(last_applied, last + 1);
                Ok(match new_inode {
                    Some(ino) => OpReply::Entry {
                        attributes: self.world.namespace.attributes(ino).unwrap(),
                        created: true,
                        write_granted: self.world.namespace.writer(ino) == Some(SESSION),
                    },
                    None => OpReply::Done,
                })
            }
            outcome => panic!("{outcome:?}"),
        }
    }
}
