//! Tracks the threads that must run before an open file may grow.
//!
//! A *straggler* was woken by a reply, and may not have had a CPU since. Two kinds would combine
//! the file's old size with its new one:
//!
//! - A thread that was sent a smaller size. It will zero or drop the pages beyond that size. No
//!   notification may supersede its reply either, or `lseek` would use the old size.
//! - Before Linux 5.12, a reader that was waiting for the last page. It keeps the page even if that
//!   is dropped, and only then reads the size, so it would return the padding as data.
//!
//! A thread's next request proves that it has run. For the others, the driver asks the scheduler.

use std::collections::{BTreeMap, VecDeque};

/// Maximum number of readers, and of stragglers, per file.
const THREADS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Stragglers {
    /// The threads that have read the file. A reader sends no request for a page that another one
    /// is already reading.
    readers: VecDeque<u32>,
    /// The stragglers, each with the first wait that covers it.
    threads: BTreeMap<u32, Option<u64>>,
}

impl Stragglers {
    pub fn add(&mut self, thread: u32) {
        // ID 0 stands for all threads outside the mount's PID namespace.
        if thread != 0 {
            if self.threads.len() == THREADS_MAX {
                self.threads.pop_first();
            }
            self.threads.insert(thread, None);
        }
    }

    pub fn remove(&mut self, thread: u32) {
        self.threads.remove(&thread);
    }

    pub fn on_reader(&mut self, thread: u32) {
        if !self.readers.contains(&thread) {
            self.readers.push_front(thread);
            self.readers.truncate(THREADS_MAX);
        }
    }

    pub fn on_last_page_read(&mut self) {
        self.readers.clone().into_iter().for_each(|reader| self.add(reader));
    }

    /// If there are stragglers, passes them to `start`, which returns the ID of the wait.
    pub fn wait(&mut self, start: impl FnOnce(Vec<u32>) -> u64) -> Option<u64> {
        let id =
            (!self.threads.is_empty()).then(|| start(self.threads.keys().copied().collect()))?;
        self.threads.values_mut().for_each(|wait| _ = wait.get_or_insert(id));
        Some(id)
    }

    pub fn on_waited(&mut self, id: u64) {
        self.threads.retain(|_, wait| wait.is_none_or(|wait| wait > id));
    }
}
