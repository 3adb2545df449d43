//! Access to a file's pages without `read` or `write`: mappings and `sendfile`.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use nix::sched::{CloneFlags, clone};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{SIGBUS, SIGSEGV, SigHandler, signal};
use nix::sys::wait::{WaitStatus, waitpid};

use crate::posix::checked;

/// The protection and visibility of a [`Mapping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapMode {
    SharedWrite,
    SharedRead,
    PrivateRead,
}

/// A mapping of the first bytes of a file. A load or store whose page fault fails gives `EFAULT`.
pub struct Mapping {
    address: *mut libc::c_void,
    length: usize,
}

impl Mapping {
    pub fn new(file: &File, length: usize, mode: MapMode) -> io::Result<Self> {
        let (protection, flags) = match mode {
            MapMode::SharedWrite => (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED),
            MapMode::SharedRead => (libc::PROT_READ, libc::MAP_SHARED),
            MapMode::PrivateRead => (libc::PROT_READ, libc::MAP_PRIVATE),
        };
        // SAFETY: a new mapping at an address that the kernel chooses.
        let address = unsafe {
            libc::mmap(std::ptr::null_mut(), length, protection, flags, file.as_raw_fd(), 0)
        };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Mapping { address, length })
    }

    pub fn load(&self, offset: usize, length: usize) -> io::Result<Vec<u8>> {
        assert!(offset + length <= self.length);
        let mut bytes = vec![0; length];
        // SAFETY: the ranges are inside the mapping and the vector.
        unsafe { copy(self.address.add(offset).cast(), bytes.as_mut_ptr(), length)? };
        Ok(bytes)
    }

    pub fn store(&self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        assert!(offset + bytes.len() <= self.length);
        // SAFETY: the range is inside the mapping, and there are no references to it.
        unsafe { copy(bytes.as_ptr(), self.address.add(offset).cast(), bytes.len()) }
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

/// Copies in a child process that shares our memory, because SIGBUS here would end all tests and
/// leave their mounts behind. It also shares our descriptors: closing copies would flush the files.
///
/// # Safety
/// Both ranges must be mapped and must not overlap, and nothing may refer to the destination.
unsafe fn copy(from: *const u8, to: *mut u8, length: usize) -> io::Result<()> {
    extern "C" fn on_fault(_signal: i32) {
        // SAFETY: ends only the child.
        unsafe { libc::_exit(1) }
    }
    // SAFETY: the child has its own signal handlers, and the caller vouches for the ranges.
    let run = Box::new(|| unsafe {
        for fault in [SIGBUS, SIGSEGV] {
            let _ = signal(fault, SigHandler::Handler(on_fault));
        }
        std::ptr::copy_nonoverlapping(from, to, length);
        0
    });
    let flags = CloneFlags::CLONE_VM | CloneFlags::CLONE_FILES | CloneFlags::CLONE_VFORK;
    // SAFETY: the stack has room for a signal frame, and this thread sleeps until the child exits.
    let child = unsafe { clone(run, &mut [0; 64 << 10], flags, Some(libc::SIGCHLD))? };
    match waitpid(child, None)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        _ => Err(nix::Error::EFAULT.into()),
    }
}

fn memory_file() -> io::Result<File> {
    Ok(memfd_create("buffer", MFdFlags::MFD_CLOEXEC)?.into())
}

fn first_bytes(file: &File, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}
