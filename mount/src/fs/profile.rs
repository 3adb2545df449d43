//! Describes the kernel to the file system. The FUSE driver and the simulator both configure
//! [`Fs`](super::Fs) with a profile, so that they run the same mechanisms.

/// What differs between kernels. It has no default, so that each driver must decide on a new field.
///
/// A driver that applies a profile also sends size extensions and runs kernel tasks, and its kernel
/// checks permissions itself (`default_permissions`).
#[derive(Clone, Copy, Debug)]
pub struct KernelProfile {
    /// Whether the mount may use FUSE_NOTIFY_INC_EPOCH.
    pub has_epochs: bool,
    /// FUSE_HAS_EXPIRE_ONLY: a dentry can be expired without being removed.
    pub can_expire_dentries: bool,
    /// Whether invalidations miss negative dentries, and those whose lookup is in progress.
    pub keeps_invalid_names: bool,
    /// Whether files opened with `FOPEN_DIRECT_IO` can have shared mappings.
    pub can_map_uncached: bool,
    /// Whether the kernel keeps `FOPEN_PARALLEL_DIRECT_WRITES` apart from shared mappings, as it
    /// does from Linux 6.9.
    pub has_io_modes: bool,
    /// Whether copy_file_range(2) always raises the size, as it does from Linux 5.17.
    pub copies_raise_size: bool,
    /// Whether an invalidation queues writebacks without waiting for them.
    pub queues_writebacks: bool,
    /// The connection's limit on background requests, which another release may have chosen.
    pub background_max: u16,
    /// Whether the driver can make system calls on its own mount.
    pub can_visit: bool,
}
