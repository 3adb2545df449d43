//! Generates and verifies the data of benchmark files.
//!
//! The data is random, to defeat compression. Each page starts with a unique stamp (file ID and
//! page number), which defeats deduplication and makes reads cheap to verify.

use std::io;

use dfs_proto::random::Random;

/// Size of a small file, and of one page of a large file.
pub(crate) const PAGE: usize = 4096;
/// I/O size for large files.
pub(crate) const BLOCK: usize = 1 << 20;

const STAMP: usize = 16;

/// A reusable write buffer for one file.
pub(crate) struct Pages {
    bytes: Vec<u8>,
    pub file: u64,
}

impl Pages {
    /// Creates a buffer of `length` bytes, a multiple of [`PAGE`]. `file` is the ID in its stamps.
    pub(crate) fn new(length: usize, file: u64) -> Self {
        Pages { bytes: Random::new(file).bytes(length), file }
    }

    /// Returns a copy of the buffer with another file ID.
    pub(crate) fn for_file(&self, file: u64) -> Self {
        Pages { bytes: self.bytes.clone(), file }
    }

    /// Stamps the buffer with page numbers starting at `first`, and returns it.
    pub(crate) fn stamped(&mut self, first: u64) -> &[u8] {
        for (page, number) in self.bytes.chunks_mut(PAGE).zip(first..) {
            page[..STAMP].copy_from_slice(&stamp(self.file, number));
        }
        &self.bytes
    }
}

/// Checks that `bytes` holds consecutive pages of `file`, starting at page `first`.
pub(crate) fn verify(bytes: &[u8], file: u64, first: u64) -> io::Result<()> {
    for (page, number) in bytes.chunks(PAGE).zip(first..) {
        ensure(page.len() == PAGE && page[..STAMP] == stamp(file, number), || {
            format!("read returned wrong data in page {number} of a file")
        })?;
    }
    Ok(())
}

/// Returns an error with the given message unless `condition` holds.
pub(crate) fn ensure(condition: bool, message: impl FnOnce() -> String) -> io::Result<()> {
    if condition { Ok(()) } else { Err(io::Error::other(message())) }
}

fn stamp(file: u64, page: u64) -> [u8; STAMP] {
    let mut stamp = [0; STAMP];
    stamp[..8].copy_from_slice(&file.to_le_bytes());
    stamp[8..].copy_from_slice(&page.to_le_bytes());
    stamp
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_wrong_pages() {
        let mut pages = Pages::new(2 * PAGE, 7);
        let bytes = pages.stamped(3).to_vec();
        assert!(verify(&bytes, 7, 3).is_ok());
        assert!(verify(&bytes, 8, 3).is_err(), "another file's pages must fail");
        assert!(verify(&bytes, 7, 4).is_err(), "misplaced pages must fail");
        assert!(verify(&bytes[..PAGE + 1], 7, 3).is_err(), "a partial page must fail");
    }
}
