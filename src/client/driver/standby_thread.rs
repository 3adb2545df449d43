//! Threads that are spawned first and given their work later. If a worker thread cannot be spawned,
//! the driver can then still fall back to running without workers.

use std::io;
use std::thread::{Builder, JoinHandle};

use crossbeam_channel::{Sender, bounded};

type Work = Box<dyn FnOnce() + Send>;

/// A thread that waits for its work. It exits if this handle is dropped.
pub(super) struct StandbyThread {
    sender: Sender<Work>,
    thread: JoinHandle<()>,
}

impl StandbyThread {
    pub(crate) fn spawn(name: String) -> io::Result<Self> {
        let (sender, receiver) = bounded::<Work>(1);
        let thread = Builder::new().name(name).spawn(move || {
            if let Ok(work) = receiver.recv() {
                work();
            }
        })?;
        Ok(StandbyThread { sender, thread })
    }

    pub(crate) fn run(self, work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
        self.sender
            .send(Box::new(work))
            .expect("the thread cannot exit before it receives its work");
        self.thread
    }

    /// Ends the thread and waits for it, so that it stops counting toward the thread limit.
    pub(crate) fn cancel(self) {
        _ = self.run(|| {}).join();
    }
}
