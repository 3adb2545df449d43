//! Reports the result of the final flush to `dfs umount` through a memfd. `dfs umount` opens the
//! file via `/proc` before it unmounts, and reads it after the mount process exits. `dfs run` does
//! the same with a second record, which also counts the losses that an fsync has reported.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use dfs_proto::status::Status;
use nix::sys::memfd::{MFdFlags, memfd_create};

/// `dfs umount` looks for this name.
const NAME: &CStr = c"dfs-unflushed";
/// `dfs run` and `dfs down` look for this one.
const LIFETIME_NAME: &CStr = c"dfs-losses";
/// The file's contents until the final flush completes.
const KILLED: &str = "its process was killed before it had flushed everything";

/// A memfd that holds the reason why data may be lost, or is empty if everything was flushed.
#[derive(Debug)]
pub struct FlushRecord(File);

impl FlushRecord {
    pub fn create() -> io::Result<FlushRecord> {
        Self::with_name(NAME)
    }

    /// Creates the record that covers the mount's whole lifetime.
    pub(crate) fn for_lifetime() -> io::Result<FlushRecord> {
        Self::with_name(LIFETIME_NAME)
    }

    fn with_name(name: &CStr) -> io::Result<FlushRecord> {
        let mut file = File::from(memfd_create(name, MFdFlags::MFD_CLOEXEC)?);
        file.write_all(KILLED.as_bytes())?;
        Ok(FlushRecord(file))
    }

    /// Rewrites the file as a heartbeat during a flush, so that `dfs umount` keeps waiting.
    pub fn touch(&self) {
        // On failure `dfs umount` stops waiting early, but no data is lost.
        let _ = self.0.write_all_at(KILLED.as_bytes(), 0);
    }

    /// Records the result of the final flush.
    pub fn finish(&self, failure: Option<Status>) -> io::Result<()> {
        let text = failure.map_or("", |status| status.text());
        // Write before truncating, because an empty file means success. In the other order, a kill
        // or a failed allocation after the truncation would hide the data loss.
        self.0.write_all_at(text.as_bytes(), 0)?;
        self.0.set_len(text.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use nix::fcntl::{FcntlArg, SealFlag, fcntl};

    use super::*;

    #[test]
    fn failure_is_recorded_without_growing_the_file() {
        let file = File::from(memfd_create(NAME, MFdFlags::MFD_ALLOW_SEALING).unwrap());
        file.write_all_at(KILLED.as_bytes(), 0).unwrap();
        // Simulate a kernel that has no memory to extend the file.
        fcntl(&file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_GROW)).unwrap();
        let record = FlushRecord(file);
        record.finish(Some(Status::NoSpace)).unwrap();
        let mut text = [0; 100];
        let length = record.0.read_at(&mut text, 0).unwrap();
        assert_eq!(&text[..length], Status::NoSpace.text().as_bytes());
    }
}
