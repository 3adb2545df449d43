//! What [`Mappings`](super::Mappings) must know of a request when its reply is ready.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::types::{ByteRange, InodeId};

use crate::fs::requests::OpenMode;

/// The state of in-flight requests, by token.
pub(crate) type PageRequests = BTreeMap<u64, PageRequest>;

#[derive(Debug, Default, PartialEq)]
pub struct PageRequest {
    /// The requesting thread.
    pub thread: u32,
    pub pages: Option<PageChange>,
    /// The range being read, if a writable mapping may cover it.
    pub read: Option<(InodeId, ByteRange)>,
    /// The file whose mapped pages are being written back.
    pub written_back: Option<InodeId>,
}

/// How a successful reply affects the twins.
#[derive(Debug, PartialEq)]
pub enum PageChange {
    /// A file was opened for writing. The inode is `None` for a create, whose reply supplies it.
    Opened(Option<InodeId>, OpenMode),
    /// The kernel has read these pages.
    Read(InodeId, ByteRange),
    /// Data was written. If `cached`, the write may have added new pages to the page cache.
    Written { ino: InodeId, offset: u64, bytes: Bytes, cached: bool },
    /// A range was punched, zeroed or truncated. The kernel zeroes that range in partially covered
    /// pages, so their twins must be zeroed too.
    Zeroed(InodeId, Range<u64>),
}
