//! Conditional writes, with which clients merge mapped pages and rewrite slots.

use dfs_proto::internal::WriteCondition;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{SessionId, Timestamp};
use dfs_proto::wire::namespace::{OpReply, Patch, WriteAt, WriteIf};

use super::WriteContext;
use super::plan::{Purpose, by_slot};
use crate::namespace::state::Namespace;

impl Namespace {
    pub(in crate::namespace) fn write_if(
        &mut self,
        session: SessionId,
        write: &WriteIf,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let WriteIf { ino, ref patches, ref chunks, kill_privileges, .. } = *write;
        let written = self.check_condition(write).and_then(|purpose| {
            let context = WriteContext {
                purpose,
                kill_privileges,
                writeback: None,
                is_journaled: false,
                now,
            };
            self.write(session, ino, patches, chunks, context)
        });
        // The client's next attempt has other chunks, which may need the memory of these.
        if let Err(Status::Conflict | Status::Full) = written {
            self.discard_uploads(session, chunks);
        }
        written.map(|(offset, attributes)| OpReply::Written { offset, attributes })
    }

    /// Checks the condition of a write, and returns its purpose. Errors: `Conflict`.
    fn check_condition(&self, write: &WriteIf) -> Result<Purpose, Status> {
        let WriteIf { ino, patches, .. } = write;
        match write.condition {
            WriteCondition::Digest(digest) if self.replaced_digest(*ino, patches)? != digest => {
                Err(Status::Conflict)
            }
            WriteCondition::Rewrite(layout) => {
                let file = self.file(*ino)?;
                // A missing slot may have had data that the patches would bring back.
                let is_unchanged = |index| {
                    self.store.slot(*ino, index).is_some_and(|slot| {
                        slot.version <= layout
                            && !file.is_slot_truncated(index, slot.created_layout)
                    })
                };
                let is_current = |patch: &Patch| match patch.at {
                    WriteAt::Offset(at) if patch.length <= limits::SLOT_BYTES => {
                        by_slot(at, at.saturating_add(patch.length))
                            .all(|part| is_unchanged(part.0))
                    }
                    _ => false,
                };
                let holds = file.layout == layout || patches.iter().all(is_current);
                if holds { Ok(Purpose::Rewrite) } else { Err(Status::Conflict) }
            }
            _ if write.can_rewrite => Ok(Purpose::FirstAttempt),
            _ => Ok(Purpose::Write),
        }
    }
}
