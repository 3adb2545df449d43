//! Sends cache invalidations to the kernel. It uses dedicated threads, because an invalidation can
//! block on a kernel lock held by a request that this mount has yet to complete.
//!
//! The threads write directly to a duplicate of the FUSE descriptor. fuser's own notifier is
//! unsuitable, because it does not report whether the kernel knows the inode, and lacks
//! FUSE_NOTIFY_INC_EPOCH.

use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::types::{InodeId, ROOT};
use nix::errno::Errno;

use crate::fs::kernel_cache::SizeExtension;
use crate::fs::requests::KernelInvalidation;

/// Size of each pool for blocking invalidations, so that one blocked invalidation does not delay
/// the others.
const BLOCKING_THREADS: usize = 4;

// Codes of FUSE notifications (`enum fuse_notify_code`).
const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const STORE: i32 = 4;
const INC_EPOCH: i32 = 8;

#[derive(Debug, PartialEq)]
enum Notification {
    Invalidate(KernelInvalidation),
    Extend { ino: InodeId, size: u64 },
}

/// The queues of the notifier threads. Dropping it stops the threads.
pub struct Notifier {
    // The queues are bounded in practice, because `kernel_cache::invalidations` limits the number
    // of invalidations in flight.
    /// Dentry invalidations, which may block on a directory lock.
    dentries: Sender<(u64, Notification)>,
    /// Page invalidations, which may block on page locks. Queuing them behind dentry invalidations
    /// could deadlock: `unlink` holds a directory lock and waits for a file lock, while `lseek` to
    /// the end holds that file lock and waits for the page invalidation.
    pages: Sender<(u64, Notification)>,
    /// Invalidations that never block.
    nonblocking: Sender<(u64, Notification)>,
}

impl Notifier {
    /// Starts the threads. After each invalidation they call `report` with its ID and whether the
    /// kernel knew the inode. A thread exits when `report` returns `false`.
    pub fn start(
        device: OwnedFd,
        report: impl Fn(u64, bool) -> bool + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let device = Arc::new(std::fs::File::from(device));
        let (dentries, dentries_queue) = unbounded();
        let (pages, pages_queue) = unbounded();
        let (nonblocking, nonblocking_queue) = unbounded();
        let spawn = |name: &str, queue: Receiver<(u64, Notification)>| {
            let device = device.clone();
            let report = report.clone();
            std::thread::Builder::new().name(name.into()).spawn(move || {
                for (id, notification) in queue {
                    let is_known = match notification {
                        Notification::Invalidate(what) => {
                            has_inode(&device, &what, write(&device, &what))
                        }
                        Notification::Extend { ino, size } => {
                            extend_size(&device, ino, size);
                            true
                        }
                    };
                    if !report(id, is_known) {
                        return;
                    }
                }
            })
        };
        for _ in 0..BLOCKING_THREADS {
            spawn("notify-names", dentries_queue.clone())?;
            spawn("notify-pages", pages_queue.clone())?;
        }
        spawn("notify-attrs", nonblocking_queue)?;
        Ok(Notifier { dentries, pages, nonblocking })
    }

    /// Queues an invalidation without blocking.
    pub fn send(&self, id: u64, invalidation: KernelInvalidation) {
        let sender = match &invalidation {
            KernelInvalidation::Entry { .. } => &self.dentries,
            KernelInvalidation::Inode { .. } | KernelInvalidation::Pages { .. } => &self.pages,
            KernelInvalidation::Attributes { .. } | KernelInvalidation::AllNames => {
                &self.nonblocking
            }
        };
        // Ignore the error: a send fails only if the notifier threads have already exited.
        let _ = sender.send((id, Notification::Invalidate(invalidation)));
    }

    /// Queues a size extension without blocking.
    pub(super) fn extend_size(&self, SizeExtension { id, ino, size }: SizeExtension) {
        let _ = self.pages.send((id, Notification::Extend { ino, size }));
    }
}

/// Whether this connection's superblock still exists, mounted or detached. `None` if unknown: newer
/// kernels reject all invalidations before the handshake and after the connection is closed or
/// aborted.
pub fn has_file_system(connection: &std::fs::File) -> Option<bool> {
    // The root inode lives as long as the file system.
    let root = KernelInvalidation::Attributes { ino: ROOT };
    match write(connection, &root).map_err(|error| error.raw_os_error()) {
        Err(Some(libc::ENOENT | libc::ENODEV)) => Some(false),
        Err(Some(libc::EINVAL)) => None,
        _ => Some(true),
    }
}

/// Writes an invalidation to the kernel.
fn write(device: &std::fs::File, invalidation: &KernelInvalidation) -> io::Result<()> {
    let (code, body) = match invalidation {
        KernelInvalidation::Entry { parent, name } => (INVAL_ENTRY, entry(*parent, name)),
        KernelInvalidation::Inode { ino } => (INVAL_INODE, inode(*ino, 0, 0)),
        KernelInvalidation::Pages { ino, first, end } => {
            let [from, to] = [first, end].map(|page| page.saturating_mul(PAGE_BYTES) as i64);
            (INVAL_INODE, inode(*ino, from, to - from))
        }
        // A negative offset skips the pages, so no page locks are needed.
        KernelInvalidation::Attributes { ino } => (INVAL_INODE, inode(*ino, -1, 0)),
        KernelInvalidation::AllNames => (INC_EPOCH, Vec::new()),
    };
    (&mut &*device).write(&message(code, &body, 0)).map(drop)
}

/// Raises the kernel's size of an open file to `size`, which must not be 0.
///
/// Only FUSE_NOTIFY_STORE can do that, and only if it carries data. But any data could overwrite a
/// newer write in the page cache. This function therefore stores the file's last byte from a null
/// pointer: `fuse_notify_store` sets the size first, then fails with EFAULT and leaves the page's
/// contents unchanged. `cached_reads_reach_the_end_of_a_growing_file` tests this on a real kernel.
#[allow(unsafe_code)]
fn extend_size(device: &std::fs::File, ino: InodeId, size: u64) {
    // `struct fuse_notify_store_out`: inode, offset, length and padding.
    let body = [&ino.0.to_ne_bytes()[..], &(size - 1).to_ne_bytes(), &1u32.to_ne_bytes(), &[0; 4]];
    let mut message = message(STORE, &body.concat(), 1);
    let parts = [
        libc::iovec { iov_base: message.as_mut_ptr().cast(), iov_len: message.len() },
        libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
    ];
    // SAFETY: the kernel only reads the buffers, and checks their addresses.
    let written = unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), 2) };
    let result = Errno::result(written);
    if result != Err(Errno::EFAULT) && has_file_system(device) == Some(true) {
        tracing::error!(?result, %ino, size, "cannot update the kernel's file size");
    }
}

/// Encodes a notification that is followed by `data_bytes` of data.
fn message(code: i32, body: &[u8], data_bytes: u32) -> Vec<u8> {
    let length = 16 + body.len() as u32 + data_bytes;
    [&length.to_ne_bytes()[..], &code.to_ne_bytes(), &0u64.to_ne_bytes(), body].concat()
}

/// Interprets the result of an invalidation. Returns `false` if the kernel did not know the inode.
fn has_inode(
    device: &std::fs::File,
    invalidation: &KernelInvalidation,
    written: io::Result<()>,
) -> bool {
    match written {
        Ok(()) => true,
        // For a dentry, ENOENT means that it is not cached, which counts as success. No lookup can
        // be about to add it, because lookups and this invalidation take the same directory lock.
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {
            matches!(invalidation, KernelInvalidation::Entry { .. })
        }
        // The file system is unmounted.
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::ENODEV | libc::ENOTCONN | libc::ECONNABORTED)
            ) =>
        {
            true
        }
        Err(_) if has_file_system(device).is_none() => true,
        Err(error) => {
            tracing::error!(%error, ?invalidation, "the kernel rejected an invalidation");
            true
        }
    }
}

/// The body of FUSE_NOTIFY_INVAL_INODE. A `length` of 0 extends to the end of the file.
fn inode(ino: InodeId, offset: i64, length: i64) -> Vec<u8> {
    [ino.0.to_ne_bytes(), offset.to_ne_bytes(), length.to_ne_bytes()].concat()
}

/// The body of FUSE_NOTIFY_INVAL_ENTRY.
fn entry(parent: InodeId, name: &[u8]) -> Vec<u8> {
    let mut body = parent.0.to_ne_bytes().to_vec();
    body.extend_from_slice(&(name.len() as u32).to_ne_bytes());
    body.extend_from_slice(&0u32.to_ne_bytes());
    body.extend_from_slice(name);
    body.push(0);
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_and_dentries_use_separate_queues() {
        let (dentries, dentries_queue) = unbounded();
        let (pages, pages_queue) = unbounded();
        let (nonblocking, _nonblocking_queue) = unbounded();
        let notifier = Notifier { dentries, pages, nonblocking };
        for id in 0..=BLOCKING_THREADS as u64 {
            let name = id.to_string().into_bytes();
            notifier.send(id, KernelInvalidation::Entry { parent: ROOT, name });
        }
        let drop_pages = KernelInvalidation::Inode { ino: InodeId(5) };
        notifier.send(9, drop_pages.clone());
        assert_eq!(dentries_queue.len(), BLOCKING_THREADS + 1);
        assert_eq!(pages_queue.try_recv(), Ok((9, Notification::Invalidate(drop_pages))));
    }
}
