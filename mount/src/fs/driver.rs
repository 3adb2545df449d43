//! The calls with which a driver serves the kernel's caches: FUSE, or the simulator's kernel model.

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::Fs;
use super::kernel_cache::notifications::{KernelTask, Visited};
use super::profile::KernelProfile;
use super::requests::Token;
use super::threads::Threads;

impl Fs {
    /// Enables every mechanism that this kernel needs. Must precede the first request.
    pub fn configure(&mut self, kernel: KernelProfile) {
        self.kernel_cache.configure(kernel);
    }

    /// Returns the next task, with an ID that the driver passes to [`Fs::on_invalidated`]
    /// afterward.
    pub fn poll_task(&mut self) -> Option<(u64, KernelTask)> {
        self.kernel_cache.poll_task()
    }

    /// Reports the result of a successful visit, before its completion.
    pub fn on_visited(&mut self, now: Time, id: u64, ino: InodeId, visited: Visited) {
        self.kernel_cache.on_visited(now, id, ino, visited);
    }

    /// Returns the inodes whose attributes the driver must invalidate before it sends this reply.
    /// The request keeps them in use, so that cannot block.
    pub fn take_outdated(&mut self, token: u64) -> Vec<InodeId> {
        self.kernel_cache.late_replies.take_outdated(Token(token))
    }

    /// Lets the mount examine the threads that send requests.
    pub fn set_threads(&mut self, threads: impl Threads + 'static) {
        self.threads = Some(Box::new(threads));
    }

    /// Lets the mount ask whether the threads of its slow notifications are asleep in the kernel.
    /// Must precede each [`Fs::on_deadline`].
    pub fn observe_notifiers(&mut self, now: Time, is_blocked: impl Fn(u64) -> bool) {
        self.kernel_cache.observe_notifiers(now, is_blocked);
    }

    /// Applies the `nocache` option.
    pub fn disable_kernel_caches(&mut self) {
        self.kernel_cache.disable();
    }

    /// Whether direct files are opened with `FOPEN_PARALLEL_DIRECT_WRITES`.
    pub fn allows_parallel_writes(&self) -> bool {
        self.kernel_cache.allows_parallel_writes()
    }
}
