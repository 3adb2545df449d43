//! The races inside Linux that the mount cannot prevent. The model records when one happens, so
//! that a test can tell its consequences from a bug. `caches.md` describes them for users.

use std::ops::Range;

use dfs_proto::types::InodeId;

/// A race that has happened, and the bytes that it can have affected.
#[derive(Clone, Debug)]
pub struct RaceRecord {
    pub race: Race,
    pub ino: InodeId,
    pub bytes: Range<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Race {
    /// A thread accepted a smaller size, and erased cached data that was added before it got to
    /// `truncate_pagecache`.
    LateTruncation,
    /// A page was dropped and requested again after a writer had updated it, but before the write
    /// was queued.
    RereadPage,
    /// A writeback zeroed the bytes that a cached write had placed beyond the size, before the
    /// write was sent. Reported as "fuse: update i_size before unlocking the EOF folio in
    /// write-through writes".
    ZeroedWrite,
    /// A reply that cannot be superseded, other than to a truncation, lowered the size.
    RevertedSize,
}
