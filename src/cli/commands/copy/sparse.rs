//! Turns runs of zeros into holes, like `rsync --sparse`.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

/// The smallest hole on common file systems.
const BLOCK_BYTES: usize = 4096;

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    bytes.chunks(BLOCK_BYTES).all(|block| *block == ZEROS[..block.len()])
}

/// Writes to a range of the file that holds no data yet, skipping blocks of zeros. Returns the end
/// offset of the last write, or 0. The caller must extend a file that ends with a hole.
pub(crate) fn write_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<u64> {
    let mut end = 0;
    while !bytes.is_empty() {
        let first = bytes.len().min(BLOCK_BYTES - offset as usize % BLOCK_BYTES);
        let is_hole = is_zero(&bytes[..first]);
        let alike = bytes[first..].chunks(BLOCK_BYTES).take_while(|b| is_zero(b) == is_hole);
        let (run, rest) = bytes.split_at(first + alike.map(<[u8]>::len).sum::<usize>());
        if !is_hole {
            file.write_all_at(run, offset)?;
            end = offset + run.len() as u64;
        }
        offset += run.len() as u64;
        bytes = rest;
    }
    Ok(end)
}

/// Streams to an empty file with [`write_at`]. `flush` sets the file's length.
pub(crate) struct Writer<'a> {
    file: &'a File,
    offset: u64,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(file: &'a File) -> Self {
        Writer { file, offset: 0 }
    }
}

impl Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write_at(self.file, bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.set_len(self.offset)
    }
}
