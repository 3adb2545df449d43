//! Fuzz target: the archive reader of `dfs put --tar`, including decompression.

use dfs_cli::parse_archive;
use dfs_test_support::allocator::assert_bounded_memory;

/// Limits the time spent on highly compressed input.
const UNCOMPRESSED_BYTES_MAX: usize = 4 << 20;

/// The input is an archive. It is parsed as it is, and again with valid header checksums.
pub fn run(bytes: &[u8]) {
    // This first pass has no memory check, because a decompressor may allocate its whole window
    // even for a short input.
    let _ = parse_archive(bytes, UNCOMPRESSED_BYTES_MAX);
    let mut plain = bytes.to_vec();
    plain.resize(bytes.len().max(512), 0);
    for (index, block) in plain.as_chunks_mut::<512>().0.iter_mut().enumerate() {
        if index == 0 || block[257..].starts_with(b"ustar") {
            block[148..156].fill(b' ');
            let sum: u32 = block.iter().map(|&byte| u32::from(byte)).sum();
            block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        }
    }
    let _ = assert_bounded_memory(plain.len(), || parse_archive(&plain, UNCOMPRESSED_BYTES_MAX));
}
