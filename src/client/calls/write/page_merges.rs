//! *Merges*: writes that change only the bytes in which their data differs from an older copy, the
//! *twin*. A mount uses them for mapped pages, whose changes can be millions of short runs.
//!
//! A merge is an atomic read-modify-write of a range within one slot, so its cost does not depend
//! on the number of runs. Under a write delegation the result is buffered. Otherwise it is
//! committed with `Op::WriteIf`, on condition that the range has not changed since it was read.
//!
//! A merge fails with `Conflict` if it may be repeated, and with `NotSupported` if the caller must
//! write the runs one by one.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::conditional_write::{extents_digest, replaced_range};
use dfs_proto::wire::namespace::{Patch, WriteCondition};

use crate::calls::read::extents::ExtentMap;
use crate::cluster::Cluster;
use crate::ids::CallId;
use crate::interface::Reply;
use crate::writeback::dirty::{DirtySnapshot, copy_over};

/// How often a merge waits or reads again in order to be buffered.
const ATTEMPTS_MAX: u32 = 32;

/// The committed data of a merge's range, and its layout.
struct Base {
    bytes: Bytes,
    map: ExtentMap,
}

#[derive(Default)]
struct Merge {
    twin: Bytes,
    base: Option<Base>,
    attempts: u32,
    is_paused: bool,
}

/// What a merge has to do next.
pub(crate) enum MergeStep {
    /// Read the range under this call ID.
    Read(CallId),
    /// Try again after the backoff for this attempt.
    Pause(u32),
    /// Buffer the merged data now, or ask again later.
    Buffer,
    WriteThrough,
}

/// The merges in progress. Each belongs to a `Call::Write`, which keeps the unmerged data.
#[derive(Default)]
pub(crate) struct Merges {
    by_call: BTreeMap<CallId, Merge>,
    /// The merge that waits for each read.
    reads: BTreeMap<CallId, CallId>,
}

impl Merges {
    pub(crate) fn add(&mut self, id: CallId, twin: Bytes) {
        self.by_call.insert(id, Merge { twin, ..Merge::default() });
    }

    pub(crate) fn remove(&mut self, id: CallId) {
        self.by_call.remove(&id);
    }

    pub(crate) fn contains(&self, id: CallId) -> bool {
        self.by_call.contains_key(&id)
    }

    pub(crate) fn is_paused(&self, id: CallId) -> bool {
        self.by_call.get(&id).is_some_and(|merge| merge.is_paused)
    }

    /// `is_changing` tells whether other calls are changing the file without using the buffer.
    /// Buffering the bytes that were read could then undo their changes. `has_space` tells whether
    /// the buffer can get a reservation.
    pub(crate) fn next_step(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        ino: InodeId,
        is_changing: bool,
        has_space: bool,
    ) -> MergeStep {
        let merge = self.by_call.get_mut(&id).expect("the call is a merge");
        let may_buffer = cluster.has_write_delegation(ino)
            && cluster.io.config.writeback
            && has_space
            && merge.attempts < ATTEMPTS_MAX;
        merge.is_paused = may_buffer && is_changing;
        if merge.is_paused {
            merge.attempts += 1;
            return MergeStep::Pause(merge.attempts - 1);
        }
        if let Some(base) = &merge.base {
            if !may_buffer {
                return MergeStep::WriteThrough;
            }
            // Without attributes, the buffer makes the write wait for them.
            if cluster.attributes(ino).is_none_or(|file| file.data_version == base.version()) {
                return MergeStep::Buffer;
            }
            merge.attempts += 1;
        }
        let read = cluster.io.next_id();
        self.reads.insert(read, id);
        MergeStep::Read(read)
    }

    pub(crate) fn awaits(&self, read: CallId) -> bool {
        self.reads.contains_key(&read)
    }

    /// Takes the result of a read. If that has failed, returns the merge and its error.
    pub(crate) fn on_read(
        &mut self,
        read: CallId,
        map: ExtentMap,
        result: &Result<Reply, Status>,
    ) -> Option<(CallId, Status)> {
        let id = self.reads.remove(&read)?;
        match result {
            Ok(Reply::Bytes(bytes)) => {
                self.by_call.get_mut(&id)?.base = Some(Base { bytes: bytes.clone(), map });
                None
            }
            // Plain writes work even next to lost data.
            Ok(_) | Err(Status::Unavailable) => Some((id, Status::NotSupported)),
            Err(status) => Some((id, *status)),
        }
    }

    /// Applies `dirty`, and then the changes in `new`, to the data that was read.
    pub(crate) fn merged(&self, id: CallId, new: &Bytes, dirty: &DirtySnapshot) -> Option<Bytes> {
        let Merge { twin, base, .. } = self.by_call.get(&id)?;
        let base = base.as_ref()?;
        if dirty.segments.is_empty() && base.bytes == twin {
            return Some(new.clone());
        }
        let mut bytes = base.bytes.to_vec();
        bytes.resize(new.len(), 0);
        copy_over(&mut bytes, base.map.range.offset, &dirty.segments);
        Some(apply_changes(bytes, base.bytes.len(), new, twin))
    }

    /// Applies the changes in `new` to `current`. Both begin `skipped` bytes into the merge.
    pub(crate) fn merged_into(
        &self,
        id: CallId,
        current: &[u8],
        new: &[u8],
        skipped: usize,
    ) -> Option<Bytes> {
        let twin = &self.by_call.get(&id)?.twin[skipped..];
        Some(apply_changes(current.to_vec(), current.len(), new, twin))
    }

    /// The condition for a commit of the call.
    pub(crate) fn condition(&self, id: CallId, patches: &[Patch]) -> WriteCondition {
        let Some(Merge { base: Some(base), .. }) = self.by_call.get(&id) else {
            return WriteCondition::None;
        };
        let range = replaced_range(patches).expect("a merge lies within one slot");
        WriteCondition::Digest(extents_digest(&base.map.extents, range))
    }
}

/// Copies what differs between `new` and `twin` into `bytes`, of which the file has `existing`.
fn apply_changes(mut bytes: Vec<u8>, existing: usize, new: &[u8], twin: &[u8]) -> Bytes {
    bytes.resize(new.len(), 0);
    for ((byte, new), old) in bytes.iter_mut().zip(new).zip(twin) {
        *byte = if new == old { *byte } else { *new };
    }
    // Unchanged bytes must not extend a file that has been truncated.
    let last_change = new.iter().zip(twin).rposition(|(new, old)| new != old);
    bytes.truncate(last_change.map_or(0, |last| last + 1).max(existing));
    bytes.into()
}

impl Base {
    fn version(&self) -> u64 {
        self.map.attributes.map_or(0, |file| file.data_version)
    }
}
