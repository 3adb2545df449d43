//! The generations of Linux that the model distinguishes, and how they differ.

use dfs_mount::fs::profile::KernelProfile;

/// A kernel generation. The order is that of the releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Linux {
    /// As in early releases of RHEL 8.
    V4_18,
    /// Also stands for 5.10 and RHEL 9.
    V6_1,
    /// Before the backports in its late stable releases.
    V6_12,
    V6_18,
    /// Up to 7.1.
    V6_19,
    /// Also stands for later ones.
    V7_2,
}

impl Linux {
    pub const ALL: [Linux; 6] =
        [Linux::V4_18, Linux::V6_1, Linux::V6_12, Linux::V6_18, Linux::V6_19, Linux::V7_2];

    /// What the mount learns from the handshake.
    pub(super) fn profile(self) -> KernelProfile {
        KernelProfile {
            has_epochs: self.has_epochs(),
            can_expire_dentries: self >= Linux::V6_12,
            keeps_invalid_names: !self.locks_any_parent(),
            can_map_uncached: self.maps_direct_files(),
            has_io_modes: self >= Linux::V6_12,
            copies_raise_size: self > Linux::V4_18,
            queues_writebacks: self.has_temporary_pages(),
            background_max: self.background_max(),
            can_visit: true,
        }
    }

    /// `max_background`. The oldest kernel also stands for a connection that release 0.4.0 or an
    /// earlier one has negotiated.
    pub(super) fn background_max(self) -> u16 {
        if self == Linux::V4_18 { 64 } else { u16::MAX }
    }

    /// Whether a cached write keeps all of its pages locked until the reply. Later kernels unlock
    /// those that are up to date before they send the request.
    pub(super) fn locks_written_pages(self) -> bool {
        self == Linux::V4_18
    }

    /// Whether a short read lowers the size only if no other inode has newer attributes.
    pub(super) fn needs_equal_versions(self) -> bool {
        self == Linux::V4_18
    }

    /// FUSE_DIRECT_IO_ALLOW_MMAP. With it, direct I/O first writes back the dirty pages in its
    /// range, and a direct write first drops them.
    pub(super) fn maps_direct_files(self) -> bool {
        self >= Linux::V6_12
    }

    pub(super) fn drops_pages_after_direct_write(self) -> bool {
        self >= Linux::V6_18
    }

    /// Whether invalidating a dentry locks the parent even if that is a file, or has no positive
    /// dentry of that name. If not, it also leaves a negative dentry in place.
    pub(super) fn locks_any_parent(self) -> bool {
        self != Linux::V6_19
    }

    /// Whether a directory's owner and mode stay valid when its entries change, so that the next
    /// permission check sends no request.
    pub(super) fn keeps_permissions_of_changed_directories(self) -> bool {
        self >= Linux::V7_2
    }

    /// Whether sendfile(2) uses `filemap_splice_read` instead of the path of read(2).
    pub(super) fn splices_from_pages(self) -> bool {
        self >= Linux::V6_12
    }

    /// Whether writeback uses temporary pages. Outside fs/fuse, it then counts as complete as soon
    /// as it is queued.
    pub fn has_temporary_pages(self) -> bool {
        self < Linux::V6_18
    }

    /// Whether the cached bytes beyond the size are zeroed by writeback (from Linux 6.17), and when
    /// the file is extended (from 7.3, and in late stable releases).
    pub(super) fn zeroes_beyond_size(self) -> bool {
        self >= Linux::V6_18
    }

    /// FUSE_NOTIFY_INC_EPOCH.
    fn has_epochs(self) -> bool {
        self >= Linux::V6_18
    }
}
