//! Keeps the child of a fork(2) away from its parent's connections.
//!
//! The child closes its copies of the sockets, so that they end with the parent. That leaves the
//! epoll set, which the two share, as it is. Nothing here takes a lock, which another thread might
//! hold at the time of the fork.
#![allow(unsafe_code, reason = "a fork handler")]

use std::cell::Cell;
use std::mem::MaybeUninit;
use std::os::fd::RawFd;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

/// By descriptor, the inode number of the socket that was last connected there, or 0. Sockets with
/// higher descriptors stay open in a child, but unused.
static SOCKETS: [AtomicU64; 4096] = [const { AtomicU64::new(0) }; 4096];
static FORKS: AtomicU32 = AtomicU32::new(0);
static HAS_HANDLER: AtomicBool = AtomicBool::new(false);

thread_local! {
    static IS_TRACKING: Cell<bool> = const { Cell::new(false) };
}

/// Tells a process from its ancestors, even if it has the PID of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pid: u32,
    forks: u32,
}

impl Process {
    pub fn current() -> Process {
        if !HAS_HANDLER.load(SeqCst) && !HAS_HANDLER.swap(true, SeqCst) {
            // SAFETY: the handler is async-signal-safe.
            unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        }
        Process { pid: std::process::id(), forks: FORKS.load(SeqCst) }
    }
}

/// Makes children close the sockets that this thread connects. They must never use or drop them.
pub fn close_sockets_in_children() {
    IS_TRACKING.set(true);
}

pub(super) fn on_connect(socket: RawFd) {
    if let Some(slot) = SOCKETS.get(socket as usize).filter(|_| IS_TRACKING.get()) {
        slot.store(socket_inode(socket).unwrap_or(0), SeqCst);
    }
}

fn socket_inode(descriptor: RawFd) -> Option<u64> {
    let mut stat = MaybeUninit::uninit();
    // SAFETY: fstat(2) takes any number, and fills `stat` if it succeeds.
    let stat =
        unsafe { (libc::fstat(descriptor, stat.as_mut_ptr()) == 0).then(|| stat.assume_init()) }?;
    (stat.st_mode & libc::S_IFMT == libc::S_IFSOCK).then_some(stat.st_ino)
}

extern "C" fn in_child() {
    FORKS.fetch_add(1, SeqCst);
    for (descriptor, slot) in (0..).zip(&SOCKETS).filter(|(_, slot)| slot.load(SeqCst) != 0) {
        if socket_inode(descriptor) == Some(slot.swap(0, SeqCst)) {
            // SAFETY: the thread that owns the socket does not exist in the child.
            unsafe { libc::close(descriptor) };
        }
    }
}
