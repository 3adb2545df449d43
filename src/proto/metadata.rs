//! The methods of the standard library's `Metadata`, for users of [`Attributes`].

use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::types::{Attributes, FileKind};

impl Attributes {
    pub fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    pub fn is_file(&self) -> bool {
        self.kind == FileKind::File
    }

    pub fn is_symlink(&self) -> bool {
        self.kind == FileKind::Symlink
    }

    /// The size in bytes.
    #[expect(clippy::len_without_is_empty, reason = "as in the standard library")]
    pub fn len(&self) -> u64 {
        self.size
    }

    /// The modification time. Fails if it is outside the range of [`SystemTime`].
    pub fn modified(&self) -> io::Result<SystemTime> {
        let whole = Duration::from_secs(self.mtime.seconds.unsigned_abs());
        let second = match self.mtime.seconds {
            0.. => UNIX_EPOCH.checked_add(whole),
            _ => UNIX_EPOCH.checked_sub(whole),
        };
        let nanos = Duration::from_nanos(self.mtime.nanos.into());
        second.and_then(|time| time.checked_add(nanos)).ok_or(io::ErrorKind::InvalidData.into())
    }
}
