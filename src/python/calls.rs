//! Runs blocking calls without the GIL, and turns their errors and signals into exceptions.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Mutex, PoisonError};

use dfs_client::blocking::bindings::errno;
use dfs_client::blocking::interruption::interruptible;
use dfs_proto::status::Status;
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;

/// Locked only with the GIL, so it is never contended, nor held during a fork.
static INTERRUPTED: Mutex<Vec<usize>> = Mutex::new(Vec::new());

/// The same as `threading.get_ident`, unless gevent has made that name a greenlet.
#[pyfunction]
pub fn thread_id() -> usize {
    // SAFETY: this call has no preconditions.
    unsafe { libc::pthread_self() as usize }
}

/// Fails the current and future calls of exactly these threads, named as by [`thread_id`].
#[pyfunction]
pub fn interrupt_threads(threads: Vec<usize>) {
    *INTERRUPTED.lock().unwrap_or_else(PoisonError::into_inner) = threads;
}

fn check_thread(_: Python<'_>) -> PyResult<()> {
    if INTERRUPTED.lock().unwrap_or_else(PoisonError::into_inner).contains(&thread_id()) {
        return Err(PyOSError::new_err((libc::ECANCELED, "Python is exiting")));
    }
    Ok(())
}

/// Runs `work` without the GIL. Python's signal handlers run meanwhile, and one that raises an
/// exception abandons the work.
pub fn wait<T: Send>(py: Python<'_>, work: impl FnOnce() -> T + Send) -> PyResult<T> {
    check_thread(py)?;

    py.detach(|| {
        let raised = Rc::new(Cell::new(None));
        let slot = raised.clone();
        let check = |py: Python<'_>| check_thread(py).and_then(|()| py.check_signals());
        let should_stop = move || match Python::try_attach(check) {
            Some(Err(exception)) => {
                slot.set(Some(exception));
                true
            }
            _ => false,
        };
        let result = interruptible(should_stop, work);
        raised.take().map_or(Ok(result), Err)
    })
}

/// Like [`wait`], for work on one path.
pub fn call<T: Send>(
    py: Python<'_>,
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> PyResult<T> {
    wait(py, work)?.map_err(|error| exception(&error, path))
}

/// Python chooses the subclass of `OSError` from the errno.
pub fn exception(error: &io::Error, path: &Path) -> PyErr {
    PyOSError::new_err((errno(error), error.to_string(), path.as_os_str().to_owned()))
}

/// A value that shares a session. The last one to be dropped ends the session, which is a wait.
pub struct Held<T: Send>(Option<T>);

impl<T: Send> Held<T> {
    pub fn new(value: T) -> Self {
        Held(Some(value))
    }

    pub fn get(&self) -> io::Result<&T> {
        Ok(self.0.as_ref().ok_or(Status::BadHandle)?)
    }

    pub fn get_mut(&mut self) -> io::Result<&mut T> {
        Ok(self.0.as_mut().ok_or(Status::BadHandle)?)
    }

    pub fn take(&mut self) -> io::Result<T> {
        Ok(self.0.take().ok_or(Status::BadHandle)?)
    }

    /// Passes the value to `release`, unless it is gone. A destructor cannot raise
    /// `KeyboardInterrupt`, so this gives up at the first check. No data depends on it: the package
    /// flushes first, and the leader evicts a silent session.
    ///
    /// It keeps the GIL. Libraries drop files on their own threads, even while Python exits. Such a
    /// thread would never get the GIL back, and its pool would wait for it forever. Closing a file
    /// only queues a message, so little but the end of a session waits at all.
    pub fn close(&mut self, release: fn(T)) {
        let Some(value) = self.0.take() else { return };
        interruptible(|| true, || release(value));
    }
}

impl<T: Send> Drop for Held<T> {
    fn drop(&mut self) {
        self.close(drop);
    }
}
