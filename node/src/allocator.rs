//! Configures jemalloc for `dfs-node`, and returns freed memory to the system on request.
//!
//! Chunks vary in size, which fragments the C library's allocator, so nodes and mounts use
//! jemalloc. Page faults are expensive in virtual machines, so the allocator retains freed pages
//! until the node releases them all. `memory.rs` decides when.

use std::ptr::null_mut;

/// jemalloc replaces the C library's allocator to limit fragmentation. A node allocates and frees
/// chunks of all sizes for weeks. Under such a load, the C library's allocator grew to 1.35 times
/// the memory in use within a minute.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// - `narenas`: one arena suffices for a single-threaded process. jemalloc adds another for
///   allocations of 8 MiB or more.
/// - `cache_oblivious`: large allocations are page-aligned, because a random offset costs an extra
///   page per chunk.
/// - `dirty_decay_ms`: freed memory is retained for the next chunk. Releasing it after ten seconds
///   cost a quarter of the write throughput in page faults.
/// - `slab_sizes`: the 1 and 2 KiB size classes, used by small files, get four-page slabs, because
///   creating a slab is expensive.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static ALLOCATOR_SETTINGS: &[u8] = b"narenas:1,cache_oblivious:false,dirty_decay_ms:-1,\
    slab_sizes:1024-1024:4|2048-2048:4\0";

/// Returns all freed pages to the system. This takes a few milliseconds per 100 MiB; faulting the
/// pages back in costs more.
pub fn return_memory() {
    // 4096 stands for all arenas (`MALLCTL_ARENAS_ALL`).
    let name = c"arena.4096.purge";
    // SAFETY: the name ends with NUL, and this control has no value. If the allocator refuses the
    // call, nothing happens.
    unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of resident pages of this process.
    fn resident() -> u64 {
        let text = std::fs::read_to_string("/proc/self/statm").unwrap();
        text.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn large_allocations_are_returned_too() {
        let before = resident();
        let large = std::hint::black_box(vec![1_u8; 64 << 20]);
        let full = resident();
        drop(large);
        return_memory();
        assert!(resident().saturating_sub(before) < (full - before) / 2);
    }
}
