//! Replays the committed corpus through the fuzz targets. The corpus holds small inputs with high
//! coverage, and every input that found a bug. `tests/fuzz/run` searches for new inputs.

mod apply;
mod archive;
mod compression;
mod coverage;
mod decoders;
mod frames;
mod hosts;
mod node;
mod recorded;
mod snapshots;
mod targets;

use std::fs;
use std::panic;
use std::path::Path;

use dfs_proto::random::Random;
use dfs_test_support::allocator;

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

/// Number of random inputs per target, in addition to the corpus.
const RANDOM_INPUTS: u64 = 100;

fn replay(name: &str) {
    let run = targets::find(name);
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus").join(name);
    let mut count = 0;
    for entry in fs::read_dir(&directory).expect("a corpus") {
        let path = entry.expect("readable").path();
        let bytes = fs::read(&path).expect("readable");
        if let Err(panic) = panic::catch_unwind(|| run(&bytes)) {
            eprintln!("the input was {}", path.display());
            panic::resume_unwind(panic);
        }
        count += 1;
    }
    assert!(count > 0, "the corpus is empty");
    let mut random = Random::new(1);
    for _ in 0..RANDOM_INPUTS {
        let length = random.below(400);
        run(&(0..length).map(|_| random.next() as u8).collect::<Vec<_>>());
    }
}

#[test]
fn the_frame_reader_withstands_any_bytes() {
    replay("frames");
}

#[test]
fn the_archive_reader_withstands_any_bytes() {
    replay("archive");
}

#[test]
fn compressed_chunks_withstand_any_bytes() {
    replay("compression");
}

#[test]
fn decoders_withstand_any_bytes() {
    replay("decoders");
}

#[test]
fn the_snapshot_loader_withstands_any_bytes() {
    replay("snapshots");
}

#[test]
fn the_host_list_parser_withstands_any_bytes() {
    replay("hosts");
}

#[test]
fn any_log_entry_can_be_applied() {
    replay("apply");
}

#[test]
fn a_node_withstands_any_valid_frame() {
    replay("node");
}
