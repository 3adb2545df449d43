//! The writes that wait for [`super::rewrites`], and the rewrites in progress.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::types::InodeId;

use super::patches::REWRITE_SLOTS_MAX;
use super::write::Original;
use crate::chunks::Shortage;
use crate::ids::CallId;

/// A write that waits for a rewrite. Its call stays in the table meanwhile.
pub(super) struct Member {
    pub(super) call: CallId,
    pub(super) ino: InodeId,
    pub(super) offset: u64,
    pub(super) original: Original,
}

impl Member {
    fn end(&self) -> u64 {
        self.offset + self.original.bytes.len() as u64
    }

    /// The bytes of the file that this write's next rewrite must cover.
    pub(super) fn next_range(&self) -> Range<u64> {
        let start = self.offset + self.original.committed as u64;
        start..self.end().min((start / SLOT_BYTES + REWRITE_SLOTS_MAX) * SLOT_BYTES)
    }
}

pub(super) struct Rewrite {
    /// The internal call that reads the slots, and then writes them.
    pub(super) call: CallId,
    /// Empty until the slots have been read.
    pub(super) members: Vec<Member>,
}

#[derive(Default)]
pub(super) struct Rewrites {
    pub(super) waiting: VecDeque<Member>,
    pub(super) running: BTreeMap<InodeId, Rewrite>,
    pub(super) shortage: Shortage,
}

impl Rewrites {
    pub(super) fn is_running(&self, ino: InodeId, call: CallId) -> bool {
        self.running.get(&ino).is_some_and(|rewrite| rewrite.call == call)
    }

    pub(super) fn take_waiting(&mut self, is_taken: impl Fn(&Member) -> bool) -> VecDeque<Member> {
        let (taken, rest) = std::mem::take(&mut self.waiting).into_iter().partition(is_taken);
        self.waiting = rest;
        taken
    }
}
