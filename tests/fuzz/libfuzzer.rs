//! Entry point for coverage-guided fuzzing with libFuzzer. `DFS_FUZZ` selects the target. Build and
//! run it with `tests/fuzz/run`.
#![no_main]

mod apply;
mod archive;
mod compression;
mod decoders;
mod frames;
mod hosts;
mod node;
mod snapshots;
mod targets;

use std::sync::LazyLock;

use dfs_test_support::allocator;

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

static TARGET: LazyLock<fn(&[u8])> =
    LazyLock::new(|| targets::find(&std::env::var("DFS_FUZZ").unwrap_or_default()));

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET(bytes));
