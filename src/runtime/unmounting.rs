//! Marks file system calls as part of an unmount, so that they do not wait out an outage.

use std::{io, panic, thread};

/// Runs `work` in a thread that is named like umount(8). A mount recognizes that name, and fails
/// the thread's calls once an outage has lasted for 10 s.
///
/// A timeout here would not do. It would also end a long flush that is making progress, and the
/// blocked call would keep the mount busy.
#[allow(clippy::disallowed_methods)] // Driver code may use threads.
pub fn as_umount<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("umount".into()).spawn_scoped(scope, work)?;
        Ok(thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload)))
    })
}
