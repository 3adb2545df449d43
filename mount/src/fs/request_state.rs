//! Per-request state for the *safeguards*, the parts of [`crate::fs::Fs`] that work around the
//! kernel's handling of shared mappings and failed writes. The state is recorded when a request
//! arrives and consumed when its reply is sent. Most requests need no such state.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::types::{ByteRange, InodeId};

use super::requests::{Context, OpenMode, Request};

/// The state of in-flight requests, by token.
pub type RequestStates = BTreeMap<u64, RequestState>;

/// The details of a request that the safeguards need when its reply is ready.
#[derive(Debug, Default, PartialEq)]
pub struct RequestState {
    /// The requesting thread.
    pub thread: u32,
    /// The file being written. The kernel may truncate it if the write fails; see
    /// `failed_writes.rs`.
    pub written: Option<InodeId>,
    /// The file being locked, or the directory of a new name; see `grants.rs`.
    pub locked: Option<InodeId>,
    pub reread: Option<Box<Reread>>,
    /// How the reply affects the shadow pages. These are copies of the pages that the kernel has
    /// read, kept to detect which bytes a mapping modified; see [`crate::fs::mmap::shadow_pages`].
    pub pages: Option<PageChange>,
    /// The range being read, if a writable mapping may cover it; see
    /// [`crate::fs::mmap::reservations`].
    pub read: Option<(InodeId, ByteRange)>,
    /// The file whose mapped pages are being written back; see [`crate::fs::mmap::reservations`].
    pub written_back: Option<InodeId>,
}

/// A read into pages that may be mapped; see `grants.rs`.
#[derive(Debug, PartialEq)]
pub struct Reread {
    pub ino: InodeId,
    pub context: Context,
    pub request: Request,
    /// What the pages held before.
    pub old: Vec<u8>,
}

/// How a successful reply affects the shadow pages.
#[derive(Debug, PartialEq)]
pub enum PageChange {
    /// A file was opened for writing. The inode is `None` for a create, whose reply supplies it.
    Opened(Option<InodeId>, OpenMode),
    Read(InodeId, ByteRange),
    /// Data was written. If `cached`, the write may have added new pages to the page cache.
    Written {
        ino: InodeId,
        offset: u64,
        bytes: Bytes,
        cached: bool,
    },
    /// A range was punched, zeroed or truncated. The kernel zeroes that range in partially covered
    /// pages, so the shadow pages must be zeroed too.
    Zeroed(InodeId, Range<u64>),
}
