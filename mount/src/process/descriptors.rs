//! Closes the descriptors that a forked process inherited.

use std::ops::Range;
use std::os::fd::RawFd;

use nix::sys::resource::{Resource, getrlimit};

/// The default of `fs.nr_open`. Containers may allow a billion descriptors, too many to try.
const TRIED_DESCRIPTORS: libc::rlim_t = 1 << 20;

/// Closes the open descriptors in `range`. It does not allocate, so the child of a multithreaded
/// process may call it.
///
/// # Safety
/// None of them may be used afterward.
pub(super) unsafe fn close_range(range: Range<RawFd>) {
    // SAFETY: the caller gives up these descriptors.
    if unsafe { libc::syscall(libc::SYS_close_range, range.start, range.end - 1, 0) } == 0 {
        return;
    }
    // Linux before 5.9 has no close_range(2), and some sandboxes reject it.
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(TRIED_DESCRIPTORS, |(soft, _)| soft);
    for descriptor in range.start..range.end.min(limit.min(TRIED_DESCRIPTORS) as RawFd) {
        // SAFETY: as above.
        unsafe { libc::close(descriptor) };
    }
}
