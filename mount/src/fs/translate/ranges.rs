//! Builds the client calls for fallocate(2) and copy_file_range(2), enforcing the maximum file
//! size.

use dfs_client::Call;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId};
use dfs_proto::wire::namespace::AllocateMode;

/// The call for fallocate(2); `None` if there is nothing to do.
pub(super) fn allocate(
    ino: InodeId,
    range: ByteRange,
    mode: AllocateMode,
    kill_privileges: bool,
) -> Result<Option<Call>, Status> {
    let range = match mode {
        // There is nothing to punch beyond the maximum file size.
        AllocateMode::Punch => clamp_to_max_size(range),
        _ if range.end() > limits::FILE_BYTES_MAX => return Err(Status::FileTooLarge),
        _ => range,
    };
    Ok((range.length > 0).then_some(Call::Allocate { ino, range, mode, kill_privileges }))
}

/// The call for copy_file_range(2); `None` if there is nothing to do.
pub(super) fn copy(
    from: InodeId,
    from_offset: u64,
    to: InodeId,
    to_offset: u64,
    length: u64,
    kill_privileges: bool,
) -> Result<Option<Call>, Status> {
    let range = clamp_to_max_size(ByteRange { offset: from_offset, length });
    let target = clamp_to_max_size(ByteRange { offset: to_offset, length: range.length });
    if target.length == 0 && range.length > 0 {
        return Err(Status::FileTooLarge);
    }
    // The reply has 32 bits for the number of bytes copied. A program continues after a short copy,
    // so end that at a slot boundary, where chunks can be shared.
    let length = match target.length > u32::MAX.into() {
        true => (1 << 32) - limits::SLOT_BYTES,
        false => target.length,
    };
    let call = Call::Copy { from, from_offset, to, to_offset, length, kill_privileges };
    Ok((length > 0).then_some(call))
}

/// Clamps a range to the maximum file size.
fn clamp_to_max_size(range: ByteRange) -> ByteRange {
    ByteRange {
        length: range.length.min(limits::FILE_BYTES_MAX.saturating_sub(range.offset)),
        ..range
    }
}
