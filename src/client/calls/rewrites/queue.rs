//! The writes that wait for [`crate::calls::rewrites`], and the rewrites in progress.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::chunk_splits::Splits;
use crate::calls::write::machine::{Original, REWRITE_SLOTS_MAX};
use crate::ids::CallId;
use crate::io::Io;

/// A write that waits for a rewrite. Its call stays in the table meanwhile.
pub(crate) struct Member {
    pub(crate) call: CallId,
    pub(crate) ino: InodeId,
    pub(crate) offset: u64,
    pub(crate) original: Original,
}

impl Member {
    fn end(&self) -> u64 {
        self.offset + self.original.bytes.len() as u64
    }

    /// The bytes of the file that this write's next rewrite must cover.
    pub(crate) fn next_range(&self) -> Range<u64> {
        let start = self.offset + self.original.committed as u64;
        start..self.end().min((start / SLOT_BYTES + REWRITE_SLOTS_MAX) * SLOT_BYTES)
    }
}

pub(crate) struct Rewrite {
    /// The internal call that performs the current step.
    pub(crate) call: CallId,
    /// Empty until the slots have been read.
    pub(crate) members: Vec<Member>,
    pub(crate) splits: Splits,
}

#[derive(Default)]
pub(crate) struct Rewrites {
    pub(crate) waiting: VecDeque<Member>,
    pub(crate) running: BTreeMap<InodeId, Rewrite>,
    last_success: Time,
}

impl Rewrites {
    pub(crate) fn on_success(&mut self, io: &mut Io) {
        io.shortage.on_rewritten();
        self.last_success = io.now;
    }

    /// Called when full nodes have refused the file's rewrite. Returns when the shortage began.
    pub(crate) fn on_nodes_full(&mut self, io: &mut Io, ino: InodeId) -> Time {
        let now = io.now;
        let mut began = io.shortage.on_rewrite_refused(now);
        // Waits for the leader's grant can space the refusals so widely that each looks new.
        for member in self.running.get_mut(&ino).into_iter().flat_map(|it| &mut it.members) {
            began = began.min(*member.original.refused_at.get_or_insert(now));
        }
        for member in &mut self.waiting {
            member.original.refused_at.get_or_insert(now);
        }
        began.max(self.last_success)
    }

    pub(crate) fn is_reading_slots(&self, ino: InodeId, call: CallId) -> bool {
        self.running.get(&ino).is_some_and(|it| it.call == call && it.members.is_empty())
    }

    /// The file whose rewrite waits for this internal call.
    pub(crate) fn file_of(&self, call: CallId) -> Option<InodeId> {
        self.running.iter().find(|(_, rewrite)| rewrite.call == call).map(|(ino, _)| *ino)
    }

    /// Whether the write is part of a rewrite, or waits for one.
    pub(crate) fn includes(&self, call: CallId) -> bool {
        let running = self.running.values().flat_map(|rewrite| &rewrite.members);
        running.chain(&self.waiting).any(|member| member.call == call)
    }

    pub(crate) fn take_waiting(
        &mut self,
        is_taken: impl FnMut(&Member) -> bool,
    ) -> VecDeque<Member> {
        let (taken, rest) = std::mem::take(&mut self.waiting).into_iter().partition(is_taken);
        self.waiting = rest;
        taken
    }
}
