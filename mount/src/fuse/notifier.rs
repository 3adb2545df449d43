//! Sends cache invalidations to the kernel. It uses dedicated threads, because an invalidation can
//! block on a kernel lock held by a request that this mount has yet to complete.
//!
//! The threads write directly to a duplicate of the FUSE descriptor. fuser's own notifier is
//! unsuitable, because it does not report whether the kernel knows the inode, and lacks
//! FUSE_NOTIFY_INC_EPOCH.
//!
//! The threads that can block have their own descriptor table; see `descriptors.rs`. Another thread
//! therefore logs and reports their results.

use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Once};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::types::{InodeId, Name, ROOT};
use nix::errno::Errno;

use crate::fs::kernel_cache::{SizeExtension, Visit, Visited};
use crate::fs::requests::KernelInvalidation;
use crate::fuse::descriptors;
use crate::fuse::node_ids::node_id;
use crate::fuse::own_mount::{Directory, FileHandle, OwnMount};
use crate::fuse::queue_watch::QueueWatch;
use crate::fuse::removal_watch::RemovalWatch;
use crate::fuse::sender_watch::SenderWatch;
use crate::fuse::syscall_probe;

/// Maximum size of each pool. A pool grows whenever all its threads are in the kernel, so that
/// blocked notifications do not delay those for other files.
const THREADS_MAX: usize = 128;
/// Each request that waits for the cluster can block a page invalidation for as long.
const PAGE_THREADS_MAX: usize = THREADS_MAX + dfs_proto::limits::MOUNT_REQUESTS_MAX;

// Codes of FUSE notifications (`enum fuse_notify_code`).
const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const STORE: i32 = 4;
const INC_EPOCH: i32 = 8;
/// A flag of `INVAL_ENTRY`.
const EXPIRE_ONLY: u32 = 1;

#[derive(Debug)]
enum Notification {
    Invalidate(KernelInvalidation),
    Extend { ino: InodeId, size: u64 },
    Expire { parent: InodeId, names: Vec<Name> },
    Apply { mount: Arc<OwnMount>, ino: InodeId, reports: Sender<VisitReport> },
    ApplyByHandle { mount: Arc<OwnMount>, file: FileHandle, reports: Sender<VisitReport> },
    ApplyToDirectory { mount: Arc<OwnMount>, target: Directory, reports: Sender<VisitReport> },
    AwaitSleep(u32),
    AwaitLock { mount: Arc<OwnMount>, ino: InodeId },
    Flush { mount: Arc<OwnMount>, ino: InodeId, reports: Sender<VisitReport> },
    WriteBack(Arc<OwnMount>),
    Marker(Arc<QueueWatch>),
    RemovalMarker(Arc<RemovalWatch>, InodeId),
}

/// The result of the visit `id`.
pub(super) struct VisitReport {
    pub id: u64,
    pub ino: InodeId,
    pub visited: Visited,
}

/// The queues of the notifier threads. Dropping it stops the threads.
pub(crate) struct Notifier {
    // The queues are bounded in practice, because `kernel_cache::invalidations` limits the number
    // of invalidations in flight.
    /// Dentry invalidations and visits, which may block on a directory lock.
    dentries: Sender<(u64, Notification)>,
    /// Page invalidations, which may block on page locks. Queuing them behind dentry invalidations
    /// could deadlock: `unlink` holds a directory lock and waits for a file lock, while `lseek` to
    /// the end holds that file lock and waits for the page invalidation.
    pages: Sender<(u64, Notification)>,
    /// Invalidations that never block.
    nonblocking: Sender<(u64, Notification)>,
    /// Waits for the request queue, for dentry removals, and for threads.
    waits: Sender<(u64, Notification)>,
    removals: Arc<RemovalWatch>,
    senders: Arc<SenderWatch>,
    reports: (Sender<VisitReport>, Receiver<VisitReport>),
    pub(crate) device: Arc<std::fs::File>,
    pub(crate) features: Features,
    pub(crate) own_mount: Option<Arc<OwnMount>>,
}

/// What the FUSE handshake has shown about the kernel.
#[derive(Clone, Debug, Default)]
pub(crate) struct Features {
    /// Set if the kernel needs queue markers.
    pub queue: Option<Arc<QueueWatch>>,
    pub can_expire: bool,
    /// The connection's limit on background requests.
    pub background_max: u16,
    /// Whether it precedes Linux 5.17.
    pub is_old: bool,
    pub has_io_modes: bool,
    pub has_epochs: bool,
    pub can_map_uncached: bool,
    pub keeps_invalid_names: bool,
}

/// A notification that was sent, or a wait that has ended.
struct Completion {
    id: u64,
    notification: Notification,
    result: io::Result<()>,
    /// The error that kept the pool from growing.
    spawn_error: Option<io::Error>,
}

/// The threads that serve one queue.
struct Pool {
    name: &'static str,
    device: Arc<std::fs::File>,
    queue: Receiver<(u64, Notification)>,
    removals: Option<Arc<RemovalWatch>>,
    senders: Arc<SenderWatch>,
    threads_max: usize,
    threads: AtomicUsize,
    busy: AtomicUsize,
    /// Returns `false` to stop the thread.
    complete: Box<dyn Fn(Completion) -> bool + Send + Sync>,
}

impl Pool {
    /// Starts a thread, which runs `prepare` first.
    fn grow(self: &Arc<Self>, prepare: fn(&Pool)) -> io::Result<()> {
        let pool = self.clone();
        let run = move || {
            prepare(&pool);
            for (id, notification) in &pool.queue {
                let busy = pool.busy.fetch_add(1, SeqCst) + 1;
                let is_full = (pool.threads.load(SeqCst)..pool.threads_max).contains(&busy);
                let spawn_error = is_full.then(|| pool.grow(|_| {}).err()).flatten();
                if let Some(removals) = &pool.removals {
                    removals.on_sending(id, pool.threads.load(SeqCst).saturating_sub(busy));
                }
                let result = pool.senders.watch(id, || notify(&pool.device, id, &notification));
                if let Some(removals) = &pool.removals {
                    removals.on_sent(id);
                }
                pool.busy.fetch_sub(1, SeqCst);
                if !(pool.complete)(Completion { id, notification, result, spawn_error }) {
                    return;
                }
            }
        };
        self.threads.fetch_add(1, SeqCst);
        let thread = std::thread::Builder::new().name(self.name.into()).spawn(run);
        thread.map(drop).inspect_err(|_| _ = self.threads.fetch_sub(1, SeqCst))
    }

    fn unshare_descriptors(&self) {
        // If this is not possible, the mount has a watchdog instead of a guard.
        let _ = descriptors::unshare_all_but(Some(self.device.as_raw_fd()));
    }
}

fn notify(device: &std::fs::File, id: u64, notification: &Notification) -> io::Result<()> {
    match notification {
        Notification::Invalidate(what) => return write(device, what),
        Notification::Extend { ino, size } => return extend_size(device, *ino, *size),
        Notification::Expire { parent, names } => {
            for name in names {
                let body = entry(*parent, name.as_bytes(), EXPIRE_ONLY);
                match write_message(device, INVAL_ENTRY, &body) {
                    Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
                    result => result?,
                }
            }
        }
        &Notification::Apply { ref mount, ino, ref reports } => {
            _ = reports.send(VisitReport { id, ino, visited: mount.apply_attributes(ino)? })
        }
        &Notification::ApplyByHandle { ref mount, file, ref reports } => {
            _ = reports.send(VisitReport { id, ino: file.ino, visited: mount.refresh_file(file)? })
        }
        Notification::ApplyToDirectory { mount, target, reports } => {
            let visited = mount.refresh_directory(target)?;
            _ = reports.send(VisitReport { id, ino: target.handle.ino, visited })
        }
        Notification::AwaitSleep(thread) => syscall_probe::await_sleep(*thread),
        Notification::AwaitLock { mount, ino } => {
            return mount.await_inode_lock(*ino).inspect_err(|_| {
                // Most kernels lock the parent before they find that it is not a directory.
                let _ = write_message(device, INVAL_ENTRY, &entry(*ino, b"-", 0));
            });
        }
        Notification::Flush { mount, ino, reports } => {
            mount.flush(*ino)?;
            _ = reports.send(VisitReport { id, ino: *ino, visited: Visited::Flushed })
        }
        Notification::WriteBack(mount) => return mount.write_back(),
        Notification::Marker(queue) => queue.wait(device),
        Notification::RemovalMarker(removals, directory) => removals.wait(*directory),
    }
    Ok(())
}

impl Completion {
    /// Logs any errors, and returns whether the kernel knew the inode.
    fn check(self, device: &std::fs::File) -> bool {
        let Completion { notification, result, spawn_error, .. } = self;
        if let Some(error) = spawn_error {
            tracing::warn!(%error, "cannot start another notifier thread");
        }
        match notification {
            Notification::Invalidate(what) => return has_inode(device, &what, result),
            Notification::Expire { parent, .. } => {
                let name = Vec::new();
                return has_inode(device, &KernelInvalidation::Entry { parent, name }, result);
            }
            Notification::Extend { ino, size }
                if result.is_err() && has_file_system(device) == Some(true) =>
            {
                tracing::error!(?result, ino = ino.0, size, "cannot update the kernel's file size")
            }
            Notification::Apply { ino, .. }
            | Notification::ApplyByHandle { file: FileHandle { ino, .. }, .. }
            | Notification::AwaitLock { ino, .. } => {
                static WARNING: Once = Once::new();
                // The mount itself refuses a visit while the file's writer is silent.
                if let Err(error) = result
                    // A closed file may have been removed since.
                    && !matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ESTALE))
                {
                    WARNING.call_once(|| {
                        tracing::warn!(%error, ino = ino.0, "cannot reach a file through the mount \
                            point; reads may return zeros after another machine's truncation")
                    });
                }
            }
            _ => {}
        }
        true
    }
}

impl Notifier {
    /// Starts the threads. After each invalidation they call `report` with its ID and whether the
    /// kernel knew the inode. A thread exits when `report` returns `false`.
    pub(crate) fn start(
        device: OwnedFd,
        report: impl Fn(u64, bool) -> bool + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let device = Arc::new(std::fs::File::from(device));
        let removals = Arc::new(RemovalWatch::default());
        let senders = Arc::new(SenderWatch::default());
        let reporter = || {
            let removals = removals.clone();
            let (device, report) = (device.clone(), Mutex::new(report.clone()));
            move |done: Completion| {
                let (id, is_known) = (done.id, done.check(&device));
                let goes_on = report.lock().is_ok_and(|report| report(id, is_known));
                removals.on_reported(id);
                goes_on
            }
        };
        let (completed, completions) = unbounded();
        let relay = reporter();
        let relay = move || completions.iter().all(relay);
        std::thread::Builder::new().name("notify-report".into()).spawn(relay)?;
        let start = |name, threads_max, can_block, removals| {
            let (sender, queue) = unbounded();
            let (threads, busy) = Default::default();
            let completed = completed.clone();
            let complete: Box<dyn Fn(_) -> _ + Send + Sync> = match can_block {
                true => Box::new(move |it| completed.send(it).is_ok()),
                false => Box::new(reporter()),
            };
            let prepare = if can_block { Pool::unshare_descriptors } else { |_: &Pool| {} };
            let (device, senders) = (device.clone(), senders.clone());
            let pool = Pool {
                name,
                device,
                queue,
                removals,
                senders,
                threads_max,
                threads,
                busy,
                complete,
            };
            Arc::new(pool).grow(prepare).map(|()| sender)
        };
        Ok(Notifier {
            dentries: start("notify-names", THREADS_MAX, true, Some(removals.clone()))?,
            pages: start("notify-pages", PAGE_THREADS_MAX, true, None)?,
            nonblocking: start("notify-attrs", 1, false, None)?,
            waits: start("notify-waits", THREADS_MAX, false, None)?,
            removals,
            senders,
            reports: unbounded(),
            device,
            features: Features::default(),
            own_mount: None,
        })
    }

    /// Whether a thread has begun to send the notification, and is asleep.
    pub(super) fn is_blocked(&self, id: u64) -> bool {
        self.senders.is_blocked(id)
    }

    /// Makes the kernel look up these names again before it uses their dentries.
    pub(super) fn expire(&self, id: u64, parent: InodeId, names: Vec<Name>) {
        self.removals.on_queued(id, parent);
        let _ = self.dentries.send((id, Notification::Expire { parent, names }));
    }

    /// Reports `id` after a visit. Requires `own_mount`.
    pub(super) fn visit(&self, id: u64, file: FileHandle, visit: Visit) {
        let Some(mount) = self.own_mount.clone() else { return };
        let (ino, reports) = (file.ino, self.reports.0.clone());
        let notification = match visit {
            Visit::Size => Notification::Apply { mount, ino, reports },
            Visit::Permissions => Notification::ApplyByHandle { mount, file, reports },
            Visit::Flush => Notification::Flush { mount, ino, reports },
            Visit::WriteBack => Notification::WriteBack(mount),
            Visit::Lock => Notification::AwaitLock { mount, ino },
        };
        let _ = self.dentries.send((id, notification));
    }

    /// Like [`Self::visit`], for a directory.
    pub(super) fn visit_directory(&self, id: u64, target: Directory) {
        let Some(mount) = self.own_mount.clone() else { return };
        let reports = self.reports.0.clone();
        let _ = self.dentries.send((id, Notification::ApplyToDirectory { mount, target, reports }));
    }

    /// Returns the result of a visit, which is available before its ID is reported.
    pub(super) fn poll_visited(&self) -> Option<VisitReport> {
        self.reports.1.try_recv().ok()
    }

    /// Reports `id` once the thread is asleep, or has stayed runnable for too long.
    pub(super) fn await_sleep(&self, id: u64, thread: u32) {
        let _ = self.waits.send((id, Notification::AwaitSleep(thread)));
    }

    /// Invalidates attributes on the calling thread. A request in flight must keep the inode in
    /// use, because the kernel would wait for its eviction.
    pub(super) fn invalidate_in_use(&self, ino: InodeId) {
        let invalidation = KernelInvalidation::Attributes { ino };
        has_inode(&self.device, &invalidation, write(&self.device, &invalidation));
    }

    /// Reports `id` after the requests that are now in the kernel's queue.
    pub(super) fn mark_queue(&self, id: u64) {
        if let Some(queue) = &self.features.queue {
            let _ = self.waits.send((id, Notification::Marker(queue.clone())));
        }
    }

    /// Reports `id` after the directory's earlier dentry removals, except those that are blocked.
    pub(super) fn mark_removals(&self, id: u64, directory: InodeId) {
        let _ =
            self.waits.send((id, Notification::RemovalMarker(self.removals.clone(), directory)));
    }

    /// Queues an invalidation without blocking.
    pub(crate) fn send(&self, id: u64, invalidation: KernelInvalidation) {
        let sender = match &invalidation {
            KernelInvalidation::Entry { parent, .. } => {
                self.removals.on_queued(id, *parent);
                &self.dentries
            }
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
pub(crate) fn has_file_system(connection: &std::fs::File) -> Option<bool> {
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
        KernelInvalidation::Entry { parent, name } => (INVAL_ENTRY, entry(*parent, name, 0)),
        KernelInvalidation::Inode { ino } => (INVAL_INODE, inode(*ino, 0, 0)),
        KernelInvalidation::Pages { ino, first, end } => {
            // A rejected write can have touched the page that ends just past the largest offset.
            let offset = |page: &u64| page.saturating_mul(PAGE_BYTES).min(i64::MAX as u64) as i64;
            let [from, to] = [first, end].map(offset);
            (INVAL_INODE, inode(*ino, from, to - from))
        }
        // A negative offset skips the pages, so no page locks are needed.
        KernelInvalidation::Attributes { ino } => (INVAL_INODE, inode(*ino, -1, 0)),
        KernelInvalidation::AllNames => (INC_EPOCH, Vec::new()),
    };
    write_message(device, code, &body)
}

fn write_message(mut device: &std::fs::File, code: i32, body: &[u8]) -> io::Result<()> {
    device.write(&message(code, body, 0)).map(drop)
}

/// Raises the kernel's size of an open file to `size`, which must not be 0.
///
/// Only FUSE_NOTIFY_STORE can do that, and only if it carries data. But any data could overwrite a
/// newer write in the page cache. This function therefore stores the file's last byte from a null
/// pointer: `fuse_notify_store` sets the size first, then fails with EFAULT and leaves the page's
/// contents unchanged. `cached_reads_reach_the_end_of_a_growing_file` tests this on a real kernel.
#[allow(unsafe_code)]
fn extend_size(device: &std::fs::File, ino: InodeId, size: u64) -> io::Result<()> {
    // `struct fuse_notify_store_out`: inode, offset, length and padding.
    let body =
        [&node_id(ino).to_ne_bytes()[..], &(size - 1).to_ne_bytes(), &1u32.to_ne_bytes(), &[0; 4]];
    let mut message = message(STORE, &body.concat(), 1);
    let parts = [
        libc::iovec { iov_base: message.as_mut_ptr().cast(), iov_len: message.len() },
        libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
    ];
    // SAFETY: the kernel only reads the buffers, and checks their addresses.
    let written = unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), 2) };
    match Errno::result(written) {
        Err(Errno::EFAULT | Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
        Ok(_) => Err(io::Error::other("the kernel stored data")),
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
        // The parent is a file, whose inode lock was to be awaited.
        Err(error) if error.raw_os_error() == Some(libc::ENOTDIR) => true,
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
    [node_id(ino).to_ne_bytes(), offset.to_ne_bytes(), length.to_ne_bytes()].concat()
}

/// The body of FUSE_NOTIFY_INVAL_ENTRY.
fn entry(parent: InodeId, name: &[u8], flags: u32) -> Vec<u8> {
    let mut body = node_id(parent).to_ne_bytes().to_vec();
    body.extend_from_slice(&(name.len() as u32).to_ne_bytes());
    body.extend_from_slice(&flags.to_ne_bytes());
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
        let (waits, reports, features) = (nonblocking.clone(), unbounded(), Features::default());
        let notifier = Notifier {
            dentries,
            pages,
            nonblocking,
            waits,
            removals: Arc::default(),
            senders: Arc::default(),
            reports,
            device: Arc::new(std::fs::File::open("/dev/null").unwrap()),
            features,
            own_mount: None,
        };
        for id in 0..=THREADS_MAX as u64 {
            let name = id.to_string().into_bytes();
            notifier.send(id, KernelInvalidation::Entry { parent: ROOT, name });
        }
        let drop_pages = KernelInvalidation::Inode { ino: InodeId(5) };
        notifier.send(9, drop_pages.clone());
        assert_eq!(dentries_queue.len(), THREADS_MAX + 1);
        let sent = pages_queue.try_recv();
        assert!(matches!(sent, Ok((9, Notification::Invalidate(what))) if what == drop_pages));
    }
}
