//! Keeps stores into preallocated space while the nodes refuse their chunks.
//!
//! `fallocate` guarantees that the cluster's capacity includes the data, but not that enough nodes
//! have space at every moment. Without a repair reserve, other clients' refused uploads can occupy
//! it, or it can all be on one node. A write-through then fails, and the kernel does not repeat a
//! failed writeback. While nodes refuse uploads, the first writeback of a preallocated page may
//! therefore enter the write buffer without a reservation. Its commit is retried like any other.
//!
//! Overwrites may not, even of stored zeros: the capacity does not include them, and a commit that
//! keeps failing blocks the file for other mounts.

use std::collections::BTreeMap;
use std::ops::Range;

use dfs_client::Call;
use dfs_proto::posix::pages::touched;
use dfs_proto::types::InodeId;

use super::page_bitmap::{Pages, contains, set};
use crate::fs::requests::{Request, WriteKind};

/// Buffering needs the write delegation. It is requested with the first retry of a refused
/// write-through, and has arrived by the second.
const RETRIES_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(crate) struct Preallocated {
    /// For each file that may be mapped, the preallocated pages that the kernel has read and not
    /// written since.
    files: BTreeMap<InodeId, Pages>,
    /// The running writebacks of those files, by token.
    writebacks: BTreeMap<u64, (InodeId, Range<u64>)>,
    /// Their covered writes and the number of retries so far, by call ID.
    calls: BTreeMap<u64, (Call, u32)>,
}

fn pages_of(offset: u64, length: u64) -> Range<u64> {
    let (first, end) = touched(offset, offset.saturating_add(length));
    first..end
}

impl Preallocated {
    pub(super) fn add(&mut self, ino: InodeId, pages: &[u64]) {
        let file = self.files.entry(ino).or_default();
        pages.iter().for_each(|page| _ = set(file, ino, *page, true));
    }

    fn remove(&mut self, ino: InodeId, pages: Range<u64>) {
        if let Some(file) = self.files.get_mut(&ino) {
            pages.for_each(|page| _ = set(file, ino, page, false));
        }
    }

    pub(super) fn has_pages(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|file| !file.is_empty())
    }

    pub(super) fn contains(&self, ino: InodeId, page: u64) -> bool {
        self.files.get(&ino).is_some_and(|file| contains(file, ino, page))
    }

    /// Whether this write is part of the first writeback of preallocated pages.
    pub(crate) fn covers(&self, ino: InodeId, offset: u64, length: usize) -> bool {
        self.writebacks.values().any(|(other, _)| *other == ino)
            && pages_of(offset, length as u64).all(|page| self.contains(ino, page))
    }

    pub(crate) fn on_request(
        &mut self,
        token: u64,
        request: &Request,
        is_mappable: impl Fn(InodeId) -> bool,
    ) {
        match request {
            // The file may have changed. The reply adds the pages that are still preallocated.
            Request::Read { ino, range, paged: true, .. } => {
                self.remove(*ino, pages_of(range.offset, range.length))
            }
            Request::Write { ino, offset, bytes, kind, .. } if self.has_pages(*ino) => {
                let pages = pages_of(*offset, bytes.len() as u64);
                match kind {
                    // The pages stay until the reply, because one may be written in several parts.
                    WriteKind::Mapped => _ = self.writebacks.insert(token, (*ino, pages)),
                    _ => self.remove(*ino, pages),
                }
            }
            Request::Release { .. } if !self.files.is_empty() => {
                self.files.retain(|ino, _| is_mappable(*ino))
            }
            _ => {}
        }
    }

    pub(crate) fn on_reply(&mut self, token: u64) {
        if let Some((ino, pages)) = self.writebacks.remove(&token) {
            self.remove(ino, pages);
        }
    }

    /// Keeps a covered write for a retry.
    pub(crate) fn on_call(&mut self, id: u64, call: &Call) {
        self.calls.entry(id).or_insert_with(|| (call.clone(), 0));
    }

    /// Handles the end of a call. Returns the call if it is to be submitted again.
    pub(crate) fn on_done(&mut self, id: u64, lacked_space: bool) -> Option<Call> {
        let (call, retries) = self.calls.remove(&id)?;
        (lacked_space && retries < RETRIES_MAX).then(|| {
            self.calls.insert(id, (call.clone(), retries + 1));
            call
        })
    }
}
