//! Items that the simulator needs. They are not offered to users, and may change in any release.

use crate::fs::Fs;

/// Declares that the kernel queues writebacks without waiting for them, and that the driver uses
/// [`poll_queue_marker`].
pub fn enable_queue_markers(fs: &mut Fs) {
    fs.kernel_cache.enable_queue_markers();
}

/// Returns the ID of the next marker. The driver passes it to [`Fs::on_invalidated`] after all
/// requests that are now in the kernel's queue.
pub fn poll_queue_marker(fs: &mut Fs) -> Option<u64> {
    fs.kernel_cache.poll_queue_marker()
}

/// Applies the `nocache` option.
pub fn disable_kernel_caches(fs: &mut Fs) {
    fs.kernel_cache.disable();
}
