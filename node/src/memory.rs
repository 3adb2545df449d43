//! Keeps the process within `--memory`, and returns memory that the node no longer needs.
//!
//! The allocator retains freed pages, because page faults are expensive. A *purge* returns them to
//! the system. It cannot return a slab (a run of pages for small objects) while any object in it is
//! in use, so deleting most small files frees little. A *defragmentation pass* therefore
//! reallocates all small chunks and records, which moves them into the allocator's oldest slabs.

use std::ptr::null_mut;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_runtime::clock;

use crate::dense_map::Pass;
use crate::node::Node;

/// The interval between purges while the process exceeds `--memory`.
const PURGE_INTERVAL: Duration = Duration::from_millis(100);
/// A change matters if it exceeds both 1/64 of the whole and this many bytes.
const SIGNIFICANT_SHARE: u64 = 64;
const SIGNIFICANT_BYTES_MIN: u64 = 2 << 20;
/// Freed memory is returned once the memory in use has not grown significantly for this long.
const IDLE_AFTER: Duration = Duration::from_secs(45);
/// How long one event loop iteration defragments.
const SLICE: Duration = Duration::from_millis(2);

/// Memory use of the process, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryUsage {
    pub resident: u64,
    /// Used by chunks and metadata.
    pub used: u64,
}

/// Decides when to purge and when to defragment.
#[derive(Debug, Default)]
pub(crate) struct MemoryPolicy {
    /// The value of `--memory`; 0 for no limit.
    limit: u64,
    next_purge: Time,
    resident_after_purge: u64,
    pass: Pass,
    /// When the current pass began, if one is running.
    pass_began: Option<Time>,
    /// No pass begins before this time, so that passes take at most half of the node's time.
    next_pass: Time,
    /// The lowest resident size since the last pass.
    resident_min: u64,
    /// When the memory in use last grew significantly, and its minimum since.
    grew_at: Time,
    used_min: u64,
    /// The maximum of the memory in use since the node last was idle.
    used_max: u64,
}

impl MemoryPolicy {
    pub(crate) fn new(limit: u64) -> Self {
        MemoryPolicy { limit, ..MemoryPolicy::default() }
    }

    fn is_over_limit(&self, resident: u64) -> bool {
        self.limit > 0 && resident > self.limit
    }

    /// Called with each measurement. Returns whether to purge and call [`Self::on_purged`].
    pub(crate) fn is_purge_due(
        &mut self,
        now: Time,
        MemoryUsage { resident, used }: MemoryUsage,
    ) -> bool {
        let significant = significant_part(self.limit);
        self.resident_min = self.resident_min.min(resident);
        (self.used_min, self.used_max) = (self.used_min.min(used), self.used_max.max(used));
        if used > self.used_min + significant {
            (self.grew_at, self.used_min) = (now, used);
        }
        // A pass takes time in proportion to the memory in use, so an empty node can be thorough.
        let is_worthwhile = self.used_max > used + significant_part(used);
        if now >= self.grew_at + IDLE_AFTER && is_worthwhile {
            (self.grew_at, self.used_max) = (now, used);
            self.begin_pass(now);
            return true;
        }
        let has_grown = resident > self.resident_after_purge + 2 * significant;
        self.is_over_limit(resident) && (now >= self.next_purge || has_grown)
    }

    /// `resident`: the resident size after the purge.
    pub(crate) fn on_purged(&mut self, now: Time, resident: u64) {
        (self.resident_after_purge, self.next_purge) = (resident, now + PURGE_INTERVAL);
        // Another pass cannot help a node that has stayed above its limit since the last one.
        let has_grown = resident > self.resident_min + significant_part(self.limit);
        if self.is_over_limit(resident) && has_grown && now >= self.next_pass {
            self.begin_pass(now);
        }
    }

    /// Called when a whole namespace is freed. Its replacement hides that in the memory in use.
    pub(crate) fn on_namespace_freed(&mut self, now: Time) {
        (self.grew_at, self.used_max) = (now, u64::MAX);
    }

    fn begin_pass(&mut self, now: Time) {
        if self.pass_began.is_none() {
            (self.pass, self.pass_began) = (self.pass.next(), Some(now));
        }
    }

    pub(crate) fn is_defragmenting(&self) -> bool {
        self.pass_began.is_some()
    }

    /// Continues the current pass, if any. Returns whether the pass has just ended, which calls for
    /// a purge.
    pub(crate) fn defragment(&mut self, now: Time, node: &mut Node) -> bool {
        if !self.is_defragmenting() {
            return false;
        }
        if self.is_over_limit(self.resident_after_purge) {
            node.delay_repair(now + PURGE_INTERVAL);
        }
        // The thread cache would hand each freed object to the next allocation.
        set_thread_cache(false);
        let mut is_unfinished = true;
        let until = clock::now() + SLICE;
        while is_unfinished && clock::now() < until {
            is_unfinished = node.defragment(self.pass);
        }
        set_thread_cache(true);
        if !is_unfinished {
            self.end_pass(now);
        }
        !is_unfinished
    }

    fn end_pass(&mut self, now: Time) {
        let took = self.pass_began.take().map_or(Duration::ZERO, |began| now.since(began));
        tracing::debug!(?took, "defragmented memory");
        (self.next_pass, self.resident_min) = (now + took, u64::MAX >> 1);
    }
}

fn significant_part(whole: u64) -> u64 {
    (whole / SIGNIFICANT_SHARE).max(SIGNIFICANT_BYTES_MIN)
}

/// Turns jemalloc's cache for this thread on or off. Has no effect on other allocators.
fn set_thread_cache(mut is_enabled: bool) {
    let name = c"thread.tcache.enabled".as_ptr();
    let value = (&raw mut is_enabled).cast();
    // SAFETY: the name ends with NUL, and this control takes a `bool`.
    unsafe { tikv_jemalloc_sys::mallctl(name, null_mut(), null_mut(), value, size_of::<bool>()) };
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Measures once a second, and returns the seconds at which the policy purged.
    fn purges(policy: &mut MemoryPolicy, used_mib: impl Fn(u64) -> u64) -> Vec<u64> {
        let is_purged = |second: &u64| {
            let now = Time(0) + Duration::from_secs(*second);
            let memory = MemoryUsage { resident: 500 * MIB, used: used_mib(*second) * MIB };
            policy.is_purge_due(now, memory)
        };
        (0..300).filter(is_purged).collect()
    }

    #[test]
    fn freed_memory_is_returned_once_when_idle() {
        for limit in [0, 1024 * MIB] {
            let mut policy = MemoryPolicy::new(limit);
            assert_eq!(purges(&mut policy, |second| if second < 10 { 400 } else { 0 }), [45]);
            assert!(policy.is_defragmenting());
        }
    }

    #[test]
    fn memory_that_is_reused_or_was_never_freed_is_kept() {
        let policy = || MemoryPolicy::new(1024 * MIB);
        assert_eq!(purges(&mut policy(), |second| second / 20 % 2 * 400), [0; 0]);
        assert_eq!(purges(&mut policy(), |second| second.min(100)), [0; 0]);
    }

    #[test]
    fn last_part_of_a_long_deletion_is_returned() {
        let mut policy = MemoryPolicy::new(9216 * MIB);
        assert_eq!(purges(&mut policy, |second| 500 - (second * 5).min(500)), [45, 90, 135]);
    }

    #[test]
    fn replaced_namespace_is_returned() {
        let mut policy = MemoryPolicy::new(1024 * MIB);
        policy.on_namespace_freed(Time(0));
        assert_eq!(purges(&mut policy, |_| 100), [45]);
    }

    #[test]
    fn node_over_its_limit_defragments_only_after_growing() {
        let mut policy = MemoryPolicy::new(256 * MIB);
        let mut defragments = |resident: u64| {
            let memory = MemoryUsage { resident: resident * MIB, used: 0 };
            policy.is_purge_due(Time(0), memory);
            policy.on_purged(Time(0), memory.resident);
            let is_defragmenting = policy.is_defragmenting();
            if is_defragmenting {
                policy.end_pass(Time(0));
            }
            is_defragmenting
        };
        let found = [256, 260, 260, 263, 265, 200, 257].map(&mut defragments);
        assert_eq!(found, [false, true, false, false, true, false, true]);
    }
}
