//! A global allocator with per-thread counters. Tests use it to check that malicious input cannot
//! cause large allocations, and that operations do not copy data needlessly.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use dfs_proto::limits;

thread_local! {
    /// Bytes allocated and not yet freed.
    static LIVE: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
    static ALLOCATED: Cell<Allocated> = const { Cell::new(Allocated { count: 0, bytes: 0 }) };
}

/// Cumulative allocations, including freed ones. A growing `realloc` counts as an allocation of the
/// added bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allocated {
    pub count: usize,
    pub bytes: usize,
}

/// Memory that a decoder may preallocate based on length prefixes alone: one string, plus 1 MiB for
/// each enclosing list. This also allows for the empty namespace that a Raft snapshot loader starts
/// with.
const PREALLOCATED_BYTES_MAX: usize = limits::CONTROL_BODY_BYTES_MAX + (4 << 20);
/// Memory allowed per input byte. Small enum variants are much larger in memory than on the wire,
/// and buffers have spare capacity.
const PER_BYTE: usize = 64;

/// Wraps the system allocator. Install it with `#[global_allocator]`.
pub struct CountingAllocator;

fn count(bytes: isize) {
    // The counters may already be destroyed during thread exit.
    let _ = LIVE.try_with(|live_bytes| {
        live_bytes.set(live_bytes.get() + bytes);
        PEAK.with(|peak| peak.set(peak.get().max(live_bytes.get())));
        if let Ok(bytes @ 1..) = usize::try_from(bytes) {
            let before = ALLOCATED.get();
            ALLOCATED.set(Allocated { count: before.count + 1, bytes: before.bytes + bytes });
        }
    });
}

// SAFETY: every call is passed on unchanged to the system's allocator. Counting allocates nothing.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size as isize - layout.size() as isize);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// Bytes currently allocated by this thread.
pub fn live_bytes() -> usize {
    LIVE.with(Cell::get).max(0) as usize
}

/// Cumulative allocations of this thread.
pub fn allocated() -> Allocated {
    ALLOCATED.get()
}

/// Runs `call`, which processes `received` bytes of input, and asserts that its peak additional
/// memory is at most linear in the input size.
pub fn assert_bounded_memory<T>(received: usize, call: impl FnOnce() -> T) -> T {
    let before = LIVE.with(Cell::get);
    PEAK.with(|peak| peak.set(before));
    let result = call();
    let used_bytes = (PEAK.with(Cell::get) - before).max(0) as usize;
    let limit = PREALLOCATED_BYTES_MAX + PER_BYTE * received;
    assert!(used_bytes <= limit, "allocated {used_bytes} bytes for {received} bytes of input");
    result
}
