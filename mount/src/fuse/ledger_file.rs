//! Stores the [`Ledger`] in a file that other processes share, after a header that it leaves alone.
//!
//! Most requests change a record, and a system call for each costs 5 % of the mount's CPU time.
//! Records are therefore overwritten through a mapping.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};

use crate::fs::ledger::Ledger;

pub(crate) const HEADER_BYTES: usize = 4096;
/// Records beyond this offset are written with system calls.
const MAPPED_BYTES: usize = 16 << 20;

pub(crate) struct LedgerFile {
    file: File,
    mapping: AtomicPtr<AtomicU64>,
    /// How much of the mapping is known to be within the file. A store beyond its end would raise
    /// SIGBUS.
    backed_bytes: usize,
}

impl LedgerFile {
    pub(crate) fn new(file: File) -> io::Result<Self> {
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
        // SAFETY: the kernel chooses an unused address range.
        let address = unsafe {
            libc::mmap(std::ptr::null_mut(), MAPPED_BYTES, access, libc::MAP_SHARED, fd, 0)
        };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(LedgerFile { file, mapping: AtomicPtr::new(address.cast()), backed_bytes: 0 })
    }

    pub(crate) fn load(&self) -> io::Result<Ledger> {
        let length = (self.file.metadata()?.len() as usize).checked_sub(HEADER_BYTES);
        let incomplete = || io::Error::other("the previous process could not record its state");
        let mut bytes = vec![0; length.ok_or_else(incomplete)?];
        self.file.read_exact_at(&mut bytes, HEADER_BYTES as u64)?;
        Ok(Ledger::load(&bytes))
    }

    /// Writes one record. A failure empties the file, so that nobody relies on it. The file must
    /// not be written after that.
    pub(crate) fn write(&mut self, offset: u64, record: &[u8]) -> io::Result<()> {
        let start = HEADER_BYTES + offset as usize;
        let end = start + record.len();
        if end > self.backed_bytes {
            let written = self.file.write_all_at(record, start as u64);
            self.backed_bytes = if written.is_ok() { end.min(MAPPED_BYTES) } else { 0 };
            return written.inspect_err(|_| _ = self.file.set_len(0));
        }
        let (words, _) = record.as_chunks();
        // SAFETY: the range is mapped and within the file, which only its writer truncates.
        let slot = unsafe {
            std::slice::from_raw_parts(self.mapping.get_mut().add(start / 8), words.len())
        };
        // The process may be killed between any two stores. The first word makes a record valid, so
        // it is cleared first and set last.
        let store =
            |index: usize| slot[index].store(u64::from_ne_bytes(words[index]), Ordering::Release);
        match words[0] == [0; 8] {
            true => (0..words.len()).for_each(store),
            false => (0..words.len()).rev().for_each(store),
        }
        Ok(())
    }
}

impl Drop for LedgerFile {
    fn drop(&mut self) {
        // SAFETY: no reference into the mapping outlives `write`.
        unsafe { libc::munmap(self.mapping.get_mut().cast(), MAPPED_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_reach_the_file_below_and_above_the_end_of_the_mapping() {
        let file = tempfile::tempfile().unwrap();
        let mut ledger = LedgerFile::new(file.try_clone().unwrap()).unwrap();
        let limit = (MAPPED_BYTES - HEADER_BYTES) as u64;
        for byte in [1, 2, 0] {
            for offset in [0, 32, limit - 32, limit] {
                ledger.write(offset, &[byte; 32]).unwrap();
                let mut found = [9; 32];
                file.read_exact_at(&mut found, HEADER_BYTES as u64 + offset).unwrap();
                assert_eq!(found, [byte; 32]);
            }
        }
    }
}
