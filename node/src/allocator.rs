//! The allocator of `dfs-node`, and how it returns memory to the system.
//!
//! Chunks have all sizes, and the C library's allocator wastes memory on them. So nodes and mounts
//! use jemalloc. The first touch of a page is expensive in virtual machines, so a node does not
//! give back each page that it frees. Freed pages stay until the process uses more than `--memory`;
//! then all go back. The price: a node that was once full stays large.

use std::ptr::null_mut;

/// A node allocates and frees chunks of all sizes for weeks. Under such a load, the C library's
/// allocator grew to 1.35 times the memory in use within a minute.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// There is one arena, because the process has one thread, and the allocator adds one for
/// allocations from 8 MiB on. Freed memory is kept for the next chunk, because the first access to
/// new memory is expensive, especially in virtual machines (returning memory after ten seconds cost
/// a quarter of the write throughput). Large allocations begin at the start of a page, because a
/// random start within a page costs one more page for each chunk. Blocks of 1 and 2 KiB, which
/// small files take, lie in slabs of four pages: each slab is costly to make.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static ALLOCATOR_SETTINGS: &[u8] = b"narenas:1,cache_oblivious:false,dirty_decay_ms:-1,\
    slab_sizes:1024-1024:4|2048-2048:4\0";

/// Returns all freed pages to the system. This takes some milliseconds for 100 MiB; the next access
/// to the pages costs more.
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

    /// Number of pages of this process in memory.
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
