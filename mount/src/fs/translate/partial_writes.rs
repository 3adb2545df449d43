//! Executes a writeback of mapped pages as one write per [`Diff`], and sends the kernel a single
//! reply when all have completed.
//!
//! A diff with a twin is a merge, which conflicts with concurrent changes to its range. It is then
//! halved, which isolates the contended pages. Such a page is retried until that has cost as many
//! requests as writing its runs, which cannot conflict.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_client::Call;
use dfs_proto::limits::WRITE_PATCHES_MAX;
use dfs_proto::status::Status;
use dfs_proto::wire::namespace::{OpReply, WriteAt};

use super::calls::{CallId, CallQueue, Continuation, Effect};
use crate::fs::mmap::diff::{Diff, Writeback};
use crate::fs::requests::{Reply, Token};

/// Maximum number of concurrent writes per writeback.
const IN_FLIGHT_MAX: usize = 64;

#[derive(Debug)]
struct Progress {
    writeback: Writeback,
    in_flight: BTreeMap<CallId, Diff>,
    /// Number of conflicts of single pages, by offset.
    conflicts: BTreeMap<u64, usize>,
    failed: Option<Status>,
}

impl Progress {
    /// Queues the writes that replace a failed one, or fails the writeback.
    fn on_failed(&mut self, diff: Diff, status: Status) {
        let (ino, parts) = (self.writeback.ino, &mut self.writeback.parts);
        let (offset, length) = (diff.offset, diff.bytes.len());
        tracing::debug!(%ino, offset, length, %status, "a write of mapped pages was refused");
        let may_retry = diff.twin.is_some() && self.failed.is_none();
        match (status, diff.halves()) {
            (Status::Conflict, Some(halves)) if may_retry => parts.extend(halves),
            (Status::Conflict, None) if may_retry => {
                let conflicts = self.conflicts.entry(offset).or_default();
                *conflicts += 1;
                match diff.has_more_runs_than(*conflicts * WRITE_PATCHES_MAX) {
                    true => parts.push_back(diff),
                    false => parts.extend(diff.runs()),
                }
            }
            // Page by page, because a list of all runs could take 40 times the memory of the data.
            (Status::NotSupported, Some(halves)) if may_retry => {
                halves.into_iter().for_each(|half| parts.push_front(half))
            }
            (Status::NotSupported, None) if may_retry => {
                diff.runs().for_each(|run| parts.push_front(run))
            }
            _ => {
                self.failed.get_or_insert(status);
                parts.push_front(diff);
            }
        }
    }
}

/// The writebacks in progress, by token.
#[derive(Debug, Default)]
pub(super) struct PartialWrites {
    running: BTreeMap<Token, Progress>,
    /// What the writebacks that have just failed may not have written.
    pub unwritten: BTreeMap<Token, Vec<Diff>>,
}

impl PartialWrites {
    pub(crate) fn begin(&mut self, calls: &mut CallQueue, token: Token, writeback: Writeback) {
        let (in_flight, conflicts) = Default::default();
        self.running.insert(token, Progress { writeback, in_flight, conflicts, failed: None });
        self.advance(calls, token);
    }

    /// The twin of a call that is a merge.
    pub(crate) fn twin(&self, id: CallId) -> Option<Bytes> {
        self.running.values().find_map(|progress| progress.in_flight.get(&id))?.twin.clone()
    }

    /// Handles the result of writing one range.
    pub(crate) fn on_part(
        &mut self,
        calls: &mut CallQueue,
        token: Token,
        id: CallId,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let Some(progress) = self.running.get_mut(&token) else { return };
        let Some(diff) = progress.in_flight.remove(&id) else { return };
        match result {
            Ok(dfs_client::Reply::Op(OpReply::Written { attributes, .. })) => {
                let offset = progress.writeback.offset;
                calls.effect(Effect::Written { token: token.0, offset, attributes });
            }
            result => progress.on_failed(diff, result.err().unwrap_or(Status::Internal)),
        }
        self.advance(calls, token);
    }

    fn advance(&mut self, calls: &mut CallQueue, token: Token) {
        let progress = self.running.get_mut(&token).expect("the writeback is in progress");
        while progress.in_flight.len() < IN_FLIGHT_MAX
            && progress.failed.is_none()
            && let Some(diff) = progress.writeback.parts.pop_front()
        {
            let ino = progress.writeback.ino;
            let (at, bytes) = (WriteAt::Offset(diff.offset), diff.bytes.clone());
            // Storing to a mapped page does not clear setuid or setgid.
            let call = Call::Write { ino, at, bytes, kill_privileges: false };
            progress.in_flight.insert(calls.call(Continuation::WritePart { token }, call), diff);
        }
        if !progress.in_flight.is_empty() {
            return;
        }
        let Progress { writeback, failed, .. } =
            self.running.remove(&token).expect("looked up above");
        let Writeback { ino, length, sync, parts, .. } = writeback;
        match failed {
            Some(status) => {
                self.unwritten.insert(token, parts.into());
                calls.reply(token, Reply::Error(status))
            }
            None if sync => {
                calls.call(Continuation::SyncWrite { token, length }, Call::Sync { ino });
            }
            None => calls.reply(token, Reply::Written(length)),
        }
    }
}
