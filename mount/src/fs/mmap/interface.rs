//! What [`Mappings`](super::Mappings) is told with each event, and what it asks for in return.

use std::ops::Range;

use dfs_client::Call;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::barriers::Pending;
use super::diff::Writeback;
use crate::fs::kernel_cache::DrainScope;
use crate::fs::requests::{Handle, KernelInvalidation, Reply, Request};

/// What the rest of the mount knows when an event occurs.
pub(crate) struct Facts<'a> {
    pub now: Time,
    /// Whether the session's lease is valid. It expires a few seconds into an outage.
    pub has_lease: bool,
    /// Whether the kernel takes a page for clean as soon as it has queued a copy. `munmap` then
    /// does not wait for the mount. That is so before Linux 6.16.
    pub queues_writebacks: bool,
    pub file: &'a dyn Fn(InodeId) -> FileFacts,
    /// Whether the request is a write that bypasses the page cache.
    pub is_direct_write: &'a dyn Fn(&Request) -> bool,
    /// Whether direct I/O on these bytes could miss dirty pages, as it can before Linux 6.6.
    pub misses_dirty_pages: &'a dyn Fn(InodeId, Range<u64>) -> bool,
    /// Whether the request renames a directory above the file.
    pub moves_file: &'a dyn Fn(&Request, InodeId) -> bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileFacts {
    pub delegation: WriteDelegation,
    /// Whether the write delegation can end only with a recall, or with the session.
    pub is_pinned: bool,
    /// Whether any delegation shows that no other mount has changed the file since it was seen.
    pub is_leased: bool,
    pub may_have_holes: bool,
    /// See [`dfs_client::Core::syncs_at_close`].
    pub syncs_at_close: bool,
    /// Whether the kernel may have pages, or writebacks that it has yet to send.
    pub has_pages: bool,
    /// An upper bound on the size of its pages.
    pub cached_bytes: u64,
    /// The kernel's size of the file, if it is known, and the latest known size.
    pub sizes: Option<(u64, u64)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriteDelegation {
    #[default]
    None,
    Requested,
    /// Any access by another session has to wait for a recall.
    Valid,
    /// The lease has expired, or the session is giving the delegation up.
    Unusable,
    Recalled,
}

impl WriteDelegation {
    pub(crate) fn is_held(self) -> bool {
        !matches!(self, WriteDelegation::None | WriteDelegation::Requested)
    }
}

/// Why a client call was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The read waits for space for the stores into its pages.
    Reservation { request: u64 },
    /// The writeback looks for later writes to its bytes.
    LateStores { request: u64 },
    /// A claim is requested or released.
    Claim { number: u64 },
}

#[derive(Debug)]
pub(crate) enum Action {
    /// The request has begun to wait for the kernel, and thus for later requests.
    Waiting { token: u64 },
    /// Start a request that was held.
    Start(Pending),
    /// Send a reply.
    Reply { token: u64, reply: Reply },
    /// Start the mount process's flush, or fail it.
    Flush { token: u64, result: Result<(), Status> },

    /// Drain the file. This `id` and the next two come back in `on_drained`.
    Drain { id: u64, ino: InodeId, scope: DrainScope },
    /// Like `Drain`, but the pages may stay. A bystander is a file other than the locked one.
    DrainForUnlock { id: u64, ino: InodeId, is_bystander: bool },
    /// Have these pages written back and dropped.
    DropParts { id: u64, parts: Vec<KernelInvalidation> },
    /// Call `on_deadlock` if the drain waits for a write that may be waiting for its recall.
    WatchDrain { id: u64, ino: InodeId },
    /// Drop these pages soon, and before any reply that opens or locks the file.
    MarkStale { ino: InodeId, bytes: Range<u64> },

    /// Make a client call. The result comes back in `on_call_done`.
    Call(Purpose, Call),
    /// Write the changes of a writeback. The result comes back in `on_written`.
    Write { token: u64, handle: Handle, writeback: Writeback },
    /// Release reserved space.
    FreeSpace { bytes: u64 },
    /// Request the write delegation, unless another session has the file open.
    RequestDelegation(InodeId),
    /// Keep the write delegation until it is recalled.
    PinDelegation(InodeId),
    /// Go on with the recall of the write delegation.
    Recall { id: u64, ino: InodeId },
    /// Keep the leader from giving up on the recall.
    RecallProgress { id: u64 },

    /// From now on, the loss of this machine could lose stores.
    MayHaveStores,
    /// The mount holds stores that the kernel takes for written.
    Detached(InodeId),
    /// Such stores have been written, or have failed.
    DetachedDone(InodeId),
    /// Fail the file's next sync.
    StoresLost { ino: InodeId, status: Status, is_detached: bool },
    /// A safeguard has intervened. This is its label in the metrics.
    Count(&'static str),
}
