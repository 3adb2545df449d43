//! Prefaults memory while the node is idle, so that storing chunks causes no page faults.
//!
//! In a virtual machine, the first access to a page takes up to ten times as long as later ones,
//! because the host has to back it. Storing the first gigabytes in a new cluster would therefore be
//! several times slower, and most jobs write no more than that. An idle node fills buffers and then
//! frees them all; the allocator retains the pages.
//!
//! To protect other processes, the pages are marked `MADV_FREE`. The kernel reclaims them before it
//! swaps or runs the OOM killer, including within a cgroup. Once the kernel has reclaimed pages,
//! the node stops prefaulting permanently. The cost is up to 2 GiB of extra resident memory.

use std::time::Duration;

use dfs_proto::time::Time;
use nix::unistd::{SysconfVar, sysconf};

use crate::memory::MemoryUsage;

/// Target amount of prefaulted memory beyond the memory in use. Prefaulting starts only when more
/// than an eighth of this amount is missing.
const PREFAULT_BYTES: u64 = 2 << 30;
/// The last 1/8 of `--memory` is not prefaulted, because a node that exceeds `--memory` returns all
/// freed pages to the kernel.
const HEADROOM_SHARE: u64 = 8;
/// Bytes prefaulted per event loop iteration, which takes up to a millisecond.
const BUFFER_BYTES: usize = 256 << 10;
/// After each buffer, the node pauses for as long as filling the buffer took. If filling took
/// longer than this limit, the machine is busy or short of memory, and the pause is multiplied by
/// `SLOW_PAUSES`.
const BUFFER_TIME_MAX: Duration = Duration::from_millis(20);
const SLOW_PAUSES: u32 = 20;
/// A node is idle if, within this interval, its memory use changed by less than one buffer and it
/// received at most `MESSAGES_IDLE_MAX` messages.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MESSAGES_IDLE_MAX: usize = 200;

/// Decides when to prefault, and owns the buffers filled so far.
#[derive(Debug, Default)]
pub(crate) struct Prefaulter {
    /// Prefaulting never raises the resident size above this.
    limit: u64,
    /// Peak resident size.
    resident_peak: u64,
    buffers: Vec<Vec<u8>>,
    /// Whether, at the last check, the node was idle and the machine had plenty of free memory.
    is_active: bool,
    /// Memory in use at the last check, and messages received since.
    used: u64,
    messages: usize,
    check_at: Time,
    /// Earliest time for the next buffer.
    next: Time,
}

impl Prefaulter {
    /// `memory` is the value of `--memory`.
    pub(crate) fn new(now: Time, memory: u64) -> Self {
        Prefaulter {
            limit: memory - memory / HEADROOM_SHARE,
            check_at: now + IDLE_CHECK_INTERVAL,
            next: now,
            ..Prefaulter::default()
        }
    }

    /// Called in each event loop iteration with the number of messages received. Returns whether to
    /// call [`Self::fill_buffer`]. `has_free_memory` reports whether most of the machine's memory
    /// is free.
    pub(crate) fn is_due(
        &mut self,
        now: Time,
        messages: usize,
        memory: MemoryUsage,
        has_free_memory: impl FnOnce() -> bool,
    ) -> bool {
        self.messages += messages;
        self.resident_peak = self.resident_peak.max(memory.resident);
        // Stop for good if the kernel has reclaimed pages, which normally shows as a drop from the
        // peak resident size. There is no drop if pages are reclaimed as fast as they are filled,
        // so also check whether the buffers exceed the resident size.
        let held = (self.buffers.len() * BUFFER_BYTES) as u64;
        if self.resident_peak.max(held) - memory.resident > PREFAULT_BYTES / 32 {
            self.limit = 0;
        }
        let threshold =
            if self.buffers.is_empty() { PREFAULT_BYTES / 8 } else { PREFAULT_BYTES / 256 };
        let is_wanted = memory.resident + threshold < self.limit.min(memory.used + PREFAULT_BYTES);
        // Stop as soon as the node has work. Stopping frees the buffers, so that new chunks can
        // reuse their pages.
        let is_idle = self.messages <= MESSAGES_IDLE_MAX
            && memory.used.abs_diff(self.used) < BUFFER_BYTES as u64;
        self.is_active &= is_wanted && is_idle;
        if now >= self.check_at {
            self.is_active = is_wanted && is_idle && has_free_memory();
            (self.used, self.messages, self.check_at) = (memory.used, 0, now + IDLE_CHECK_INTERVAL);
        }
        if !self.is_active {
            self.buffers = Vec::new();
        }
        self.is_active && messages == 0 && now >= self.next
    }

    /// Called after the node has returned its free memory, which is no sign of memory pressure.
    pub(crate) fn on_purged(&mut self) {
        self.resident_peak = 0;
    }

    /// Fills one buffer, and uses `clock` to measure how long that took.
    pub(crate) fn fill_buffer(&mut self, now: Time, clock: impl FnOnce() -> Time) {
        let mut buffer = std::hint::black_box(vec![1; BUFFER_BYTES]);
        mark_reclaimable(&mut buffer);
        self.buffers.push(buffer);
        let took = clock().since(now);
        self.next = now + took + took * if took > BUFFER_TIME_MAX { SLOW_PAUSES } else { 1 };
    }

    /// When the next buffer is due. Idle checks need no deadline, because heartbeats wake the loop.
    pub(crate) fn next_deadline(&self) -> Time {
        if self.is_active { self.next } else { Time::NEVER }
    }
}

pub(crate) fn page_size() -> usize {
    sysconf(SysconfVar::PAGE_SIZE).ok().flatten().expect("Linux reports its page size") as usize
}

/// Lets the kernel reclaim the whole pages within the buffer, until they are written again.
fn mark_reclaimable(buffer: &mut [u8]) {
    let page = page_size();
    let Some(pages) = buffer.get_mut(buffer.as_ptr().align_offset(page)..) else { return };
    // SAFETY: the pages are inside the buffer, which is never read again. The allocator stores no
    // metadata in them, and their next user writes before reading.
    unsafe { libc::madvise(pages.as_mut_ptr().cast(), pages.len() / page * page, libc::MADV_FREE) };
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A node under virtual time. Its buffers are empty, and only counted.
    struct Loop {
        prefaulter: Prefaulter,
        now: Time,
        memory: MemoryUsage,
        /// The kernel reclaims pages above this size.
        resident_max: u64,
    }

    impl Loop {
        fn new(mib: u64) -> Loop {
            let memory = MemoryUsage { resident: 0, used: 0 };
            Loop {
                prefaulter: Prefaulter::new(Time(0), mib * MIB),
                now: Time(0),
                memory,
                resident_max: u64::MAX,
            }
        }

        /// Runs for half a minute. Returns the resident MiB.
        fn run(&mut self, messages: usize, has_free_memory: bool, buffer_time: Duration) -> u64 {
            let Loop { prefaulter, now, memory, resident_max } = self;
            for _ in 0..30_000 {
                if prefaulter.is_due(*now, messages, *memory, || has_free_memory) {
                    match buffer_time {
                        Duration::ZERO => prefaulter.buffers.push(Vec::new()),
                        _ => prefaulter.fill_buffer(*now, || *now + buffer_time),
                    }
                    let held = memory.used + (prefaulter.buffers.len() * BUFFER_BYTES) as u64;
                    memory.resident = memory.resident.max(held).min(*resident_max);
                }
                *now = *now + Duration::from_millis(1);
            }
            memory.resident / MIB
        }

        fn idle(&mut self) -> u64 {
            let resident = self.run(0, true, Duration::ZERO);
            assert!(
                self.prefaulter.buffers.is_empty()
                    && self.prefaulter.next_deadline() == Time::NEVER
            );
            resident
        }
    }

    #[test]
    fn idle_node_prefaults_within_limit() {
        let mut node = Loop::new(4096);
        assert_eq!(node.idle(), 2040);
        node.memory.used = 1000 * MIB;
        assert_eq!(node.idle(), 3040);
        node.memory.used = 3000 * MIB;
        assert_eq!(node.idle(), 3576);
        assert_eq!(Loop::new(256).idle(), 0, "a node this small must not prefault");
    }

    #[test]
    fn backs_off_under_load_or_memory_pressure() {
        assert_eq!(
            Loop::new(4096).run(1, true, Duration::ZERO),
            0,
            "a busy node must not prefault"
        );
        assert_eq!(Loop::new(4096).run(0, false, Duration::ZERO), 0, "memory is short");
        assert_eq!(Loop::new(4096).run(0, true, Duration::from_secs(1)), 0, "the host is slow");
        let mut node = Loop::new(4096);
        node.idle();
        node.memory.resident = 500 * MIB;
        assert_eq!(node.idle(), 500, "prefaulting must stop once the kernel has reclaimed pages");
        let mut node = Loop::new(4096);
        node.idle();
        node.memory.resident = 0;
        node.prefaulter.on_purged();
        assert_eq!(node.idle(), 2040, "prefaulting must continue after the node's own purge");
        let mut node = Loop { resident_max: 100 * MIB, ..Loop::new(4096) };
        assert_eq!(node.idle(), 100, "the node gives up when memory is capped");
    }
}
