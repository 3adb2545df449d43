//! Executes a writeback of mapped pages as one write per modified range, and sends the kernel a
//! single reply when all have completed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use dfs_client::Call;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{OpReply, WriteAt};

use super::calls::{Calls, Continuation, Effect};
use crate::fs::requests::{Reply, Token};

/// Maximum number of concurrent writes per writeback.
const IN_FLIGHT_MAX: usize = 64;

/// The kernel's writeback of `length` bytes at `offset`, reduced to its modified ranges.
#[derive(Debug)]
pub(crate) struct Writeback {
    pub ino: InodeId,
    pub offset: u64,
    pub length: u32,
    /// Commit the data before replying.
    pub sync: bool,
    /// The ranges that are not submitted yet, each with its file offset.
    pub parts: VecDeque<(u64, Bytes)>,
}

#[derive(Debug)]
struct Progress {
    writeback: Writeback,
    in_flight: usize,
    failed: Option<Status>,
}

/// The writebacks in progress, by token.
#[derive(Debug, Default)]
pub(super) struct PartialWrites(BTreeMap<Token, Progress>);

impl PartialWrites {
    pub fn begin(&mut self, calls: &mut Calls, token: Token, writeback: Writeback) {
        self.0.insert(token, Progress { writeback, in_flight: 0, failed: None });
        self.advance(calls, token);
    }

    /// Handles the result of writing one range.
    pub fn on_part(
        &mut self,
        calls: &mut Calls,
        token: Token,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let Some(progress) = self.0.get_mut(&token) else { return };
        progress.in_flight -= 1;
        match result {
            Ok(dfs_client::Reply::Op(OpReply::Written { attributes, .. })) => {
                let offset = progress.writeback.offset;
                calls.effect(Effect::Written { token: token.0, offset, attributes });
            }
            result => {
                progress.failed = Some(result.err().unwrap_or(Status::Internal));
                progress.writeback.parts.clear();
            }
        }
        self.advance(calls, token);
    }

    fn advance(&mut self, calls: &mut Calls, token: Token) {
        let progress = self.0.get_mut(&token).expect("the writeback is in progress");
        while progress.in_flight < IN_FLIGHT_MAX
            && let Some((offset, bytes)) = progress.writeback.parts.pop_front()
        {
            progress.in_flight += 1;
            let ino = progress.writeback.ino;
            let at = WriteAt::Offset(offset);
            // Storing to a mapped page does not clear setuid or setgid.
            let call = Call::Write { ino, at, bytes, kill_privileges: false };
            calls.call(Continuation::WritePart { token }, call);
        }
        if progress.in_flight > 0 {
            return;
        }
        let Progress { writeback, failed, .. } = self.0.remove(&token).expect("looked up above");
        let Writeback { ino, length, sync, .. } = writeback;
        match failed {
            Some(status) => calls.reply(token, Reply::Error(status)),
            None if sync => {
                calls.call(Continuation::SyncWrite { token, length }, Call::Sync { ino });
            }
            None => calls.reply(token, Reply::Written(length)),
        }
    }
}
