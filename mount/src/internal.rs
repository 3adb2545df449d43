//! Items that the simulator needs. They are not offered to users, and may change in any release.

use dfs_client::internal::{Environment, MountCore};
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::fs::Fs;
use crate::fs::handover::Predecessor;
pub use crate::fs::kernel_cache::Permissions;
pub use crate::fs::kernel_cache::notifications::{KernelTask, Visit, Visited};
use crate::fs::ledger::Ledger;
pub use crate::fs::profile::KernelProfile;
use crate::fs::requests::{Context, Token};
pub use crate::fs::threads::{Activity, Threads};
use crate::fs::translate::Identify;
pub use crate::fs::translate::subtrees::Caller;

/// Enables every mechanism that this kernel needs. Must precede the first request.
pub fn configure(fs: &mut Fs, kernel: KernelProfile) {
    fs.kernel_cache.configure(kernel);
}

/// Returns the next task, with an ID that the driver passes to [`Fs::on_invalidated`] afterward.
pub fn poll_task(fs: &mut Fs) -> Option<(u64, KernelTask)> {
    fs.kernel_cache.poll_task()
}

/// Reports the result of a successful visit, before its completion.
pub fn on_visited(fs: &mut Fs, now: Time, id: u64, ino: InodeId, visited: Visited) {
    fs.kernel_cache.on_visited(now, id, ino, visited);
}

/// Returns the inodes whose attributes the driver must invalidate before it sends this reply. The
/// request keeps them in use, so that cannot block.
pub fn take_outdated(fs: &mut Fs, token: u64) -> Vec<InodeId> {
    fs.kernel_cache.late_replies.take_outdated(Token(token))
}

/// Lets the mount examine the threads that send requests.
pub fn set_threads(fs: &mut Fs, threads: impl Threads + 'static) {
    fs.threads = Some(Box::new(threads));
}

/// Lets the mount ask whether the threads of its slow notifications are asleep in the kernel. Must
/// precede each [`Fs::on_deadline`].
pub fn observe_notifiers(fs: &mut Fs, now: Time, is_blocked: impl Fn(u64) -> bool) {
    fs.kernel_cache.observe_notifiers(now, is_blocked);
}

/// Tells the mount's client where it runs, and whether to compress.
pub fn set_environment(fs: &mut Fs, environment: Environment) {
    fs.set_environment(environment);
}

/// Replaces /proc for commands without a key. No caller has `CAP_SYS_ADMIN`.
pub fn identify_callers(fs: &mut Fs, caller: fn(&Context) -> Option<Caller>) {
    fs.set_identify(Identify { caller, controls_quotas: |_| false });
}

/// Ends the current wait of a killed program's request.
pub fn abandon(fs: &mut Fs, now: Time, token: u64) {
    fs.abandon(now, token);
}

/// Applies the `nocache` option.
pub fn disable_kernel_caches(fs: &mut Fs) {
    fs.kernel_cache.disable();
}

/// Whether direct files are opened with `FOPEN_PARALLEL_DIRECT_WRITES`.
pub fn allows_parallel_writes(fs: &Fs) -> bool {
    fs.kernel_cache.allows_parallel_writes()
}

/// Makes the mount record what a successor needs.
pub fn start_ledger(fs: &mut Fs) {
    fs.start_ledger();
}

/// Applies the ledger's latest changes to `file`.
pub fn write_ledger(fs: &mut Fs, file: &mut Vec<u8>) {
    while let Some((offset, bytes)) = fs.poll_ledger_write() {
        let range = offset as usize..offset as usize + bytes.as_ref().len();
        file.resize(file.len().max(range.end), 0);
        file[range].copy_from_slice(bytes.as_ref());
    }
}

/// Takes over from the crashed mount that wrote `file`.
pub fn recover(fs: &mut Fs, now: Time, file: &[u8]) {
    _ = fs.inherit(now, Ledger::load(file), Predecessor::Dead, &[]);
}

/// The files whose stores the mount has accepted in the belief that other mounts wait for them.
pub fn files_with_covered_stores(fs: &Fs) -> Vec<InodeId> {
    fs.mappings.writebacks().files_with_covered().collect()
}

/// Limits the memory of twins, whatever the cache size.
pub fn set_twin_budget(fs: &mut Fs, bytes: usize) {
    fs.mappings.set_twin_budget(bytes);
}

/// Whether a writeback of the page at `offset` would be compared with a twin.
pub fn has_twin(fs: &Fs, ino: InodeId, offset: u64) -> bool {
    fs.mappings.twins().has_twin(ino, offset)
}

/// Injects a bug: twins are evicted while the kernel still has their pages.
pub fn evict_twins_early(fs: &mut Fs) {
    fs.mappings.inject_early_evictions();
}

/// The current session's client.
pub fn client(fs: &Fs) -> &MountCore {
    fs.client()
}
