//! `lseek` with `SEEK_DATA` and `SEEK_HOLE`: finds the next data or hole in a sparse file.

use dfs_proto::limits;
use dfs_proto::posix::pages;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{QueryReply, SeekTarget};

use crate::namespace::state::Namespace;

/// Maximum number of slots (1 MiB sections of a file) and extents that one query visits.
const VISITS_MAX: usize = 4 * limits::COMMAND_VISITS_MAX;

impl Namespace {
    /// Finds the next data or hole at or after `offset`. As on local file systems, a page with any
    /// data is all data, and preallocated space counts as a hole.
    ///
    /// The reply is `Sought`. With `found: false`, the search reached `VISITS_MAX`, and the client
    /// repeats the query from the returned offset.
    ///
    /// Errors: `NoSuchDeviceAddress` (`ENXIO`) if `offset` is at or past the end of the file, or if
    /// `SEEK_DATA` finds no more data.
    pub(in crate::namespace) fn seek(
        &self,
        ino: InodeId,
        offset: u64,
        what: SeekTarget,
    ) -> Result<QueryReply, Status> {
        let file = self.file(ino)?;
        if offset >= file.size {
            return Err(Status::NoSuchDeviceAddress);
        }
        let found = |offset: u64| Ok(QueryReply::Sought { offset, found: true });
        // Extents that end at or before this offset are skipped. For `SEEK_HOLE`,
        // `offset..data_end` is known to be data.
        let mut data_end = offset;
        let mut visits = 0;
        for (index, slot) in self.store.slots_from(ino, offset / limits::SLOT_BYTES) {
            let base = index * limits::SLOT_BYTES;
            if base >= file.size || what == SeekTarget::Hole && base > data_end {
                break;
            }
            if visits > VISITS_MAX {
                let offset = if what == SeekTarget::Data { base.max(offset) } else { data_end };
                return Ok(QueryReply::Sought { offset, found: false });
            }
            visits += 1;
            if file.is_slot_truncated(index, slot.created_layout) {
                continue;
            }
            visits += slot.extents().len();
            for extent in slot.extents().iter().filter(|extent| !extent.is_reserved()) {
                let (first, end) = pages::touched(extent.start.into(), extent.end().into());
                let [start, end] = [first, end].map(|page| base + page * pages::PAGE_BYTES);
                match what {
                    _ if end <= data_end => {}
                    SeekTarget::Data => return found(start.max(offset)),
                    SeekTarget::Hole if start > data_end => return found(data_end),
                    SeekTarget::Hole => data_end = end,
                }
            }
        }
        match what {
            SeekTarget::Data => Err(Status::NoSuchDeviceAddress),
            SeekTarget::Hole => found(data_end.min(file.size)),
        }
    }
}
