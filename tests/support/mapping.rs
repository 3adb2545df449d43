//! Access to a file's pages without `read` or `write`: mappings and `sendfile`.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::posix::checked;

/// The protection and visibility of a [`Mapping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapMode {
    SharedWrite,
    SharedRead,
    PrivateRead,
}

/// A mapping of the first bytes of a file.
///
/// Loads and stores are made by system calls, so that a failed page fault returns `EFAULT`. SIGBUS
/// would end all tests in the process and leave their mounts behind.
pub struct Mapping {
    address: *mut libc::c_void,
    length: usize,
    buffer: File,
}

impl Mapping {
    pub fn new(file: &File, length: usize, mode: MapMode) -> io::Result<Self> {
        let (protection, flags) = match mode {
            MapMode::SharedWrite => (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED),
            MapMode::SharedRead => (libc::PROT_READ, libc::MAP_SHARED),
            MapMode::PrivateRead => (libc::PROT_READ, libc::MAP_PRIVATE),
        };
        let buffer = memory_file()?;
        // SAFETY: a new mapping at an address that the kernel chooses.
        let address = unsafe {
            libc::mmap(std::ptr::null_mut(), length, protection, flags, file.as_raw_fd(), 0)
        };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Mapping { address, length, buffer })
    }

    pub fn load(&self, offset: usize, length: usize) -> io::Result<Vec<u8>> {
        assert!(offset + length <= self.length);
        // SAFETY: the range is inside the mapping.
        let count =
            unsafe { libc::pwrite(self.buffer.as_raw_fd(), self.address.add(offset), length, 0) };
        check_copied(count, length)?;
        first_bytes(&self.buffer, length)
    }

    pub fn store(&self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let length = bytes.len();
        assert!(offset + length <= self.length);
        self.buffer.write_all_at(bytes, 0)?;
        // SAFETY: the range is inside the mapping, and there are no references to it.
        let count =
            unsafe { libc::pread(self.buffer.as_raw_fd(), self.address.add(offset), length, 0) };
        check_copied(count, length)
    }

    /// msync(2).
    pub fn sync(&self) -> io::Result<()> {
        // SAFETY: the address and length are those of the live mapping.
        checked(unsafe { libc::msync(self.address, self.length, libc::MS_SYNC) }).map(drop)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: mapped by `new`, and not used after.
        unsafe { libc::munmap(self.address, self.length) };
    }
}

/// Reads with one sendfile(2).
pub fn send_from(file: &File, offset: usize, length: usize) -> io::Result<Vec<u8>> {
    let buffer = memory_file()?;
    first_bytes(&buffer, sendfile(file, offset, &buffer, length)?)
}

/// Writes with one sendfile(2), and returns the number of bytes written.
pub fn send_to(mut file: &File, offset: usize, bytes: &[u8]) -> io::Result<usize> {
    let buffer = memory_file()?;
    buffer.write_all_at(bytes, 0)?;
    file.seek(SeekFrom::Start(offset as u64))?;
    sendfile(&buffer, 0, file, bytes.len())
}

fn sendfile(from: &File, offset: usize, to: &File, length: usize) -> io::Result<usize> {
    let mut offset = offset as libc::off_t;
    // SAFETY: both descriptors are open, and the offset outlives the call.
    let count = unsafe { libc::sendfile(to.as_raw_fd(), from.as_raw_fd(), &mut offset, length) };
    Ok(checked(count)? as usize)
}

/// A copy is short if a page fault fails after the first byte.
fn check_copied(count: isize, length: usize) -> io::Result<()> {
    if checked(count)? as usize == length { Ok(()) } else { Err(nix::Error::EFAULT.into()) }
}

fn memory_file() -> io::Result<File> {
    Ok(memfd_create("buffer", MFdFlags::MFD_CLOEXEC)?.into())
}

fn first_bytes(file: &File, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}
