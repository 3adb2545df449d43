//! Directory operation rules shared by the namespace and clients.
//!
//! In a delegated directory, a client completes operations locally before the cluster sees them.
//! Both sides must apply the same rules, or the cluster could reject an operation that has already
//! succeeded for the application.

use crate::limits;
use crate::status::Status;
use crate::types::{Cookie, FileKind, SET_GROUP_ID};

use super::inode::NewKind;

/// The size that `stat` shows for a directory.
pub const DIRECTORY_BYTES: u64 = 4096;
/// Maximum link count of an inode.
pub const LINKS_MAX: u32 = 1_000_000;

impl NewKind {
    /// Checks the target of a symbolic link, as Linux does.
    pub fn check(&self) -> Result<(), Status> {
        match self {
            NewKind::Symlink { target } if target.is_empty() => Err(Status::NotFound),
            NewKind::Symlink { target } if target.len() > limits::SYMLINK_BYTES_MAX => {
                Err(Status::NameTooLong)
            }
            NewKind::Symlink { target } if target.contains(&0) => Err(Status::InvalidArgument),
            _ => Ok(()),
        }
    }

    /// The target of a symbolic link. Empty for all other kinds.
    pub fn target(&self) -> &[u8] {
        if let NewKind::Symlink { target } = self { target } else { &[] }
    }

    /// The device number, or 0 for other kinds.
    pub fn rdev(&self) -> u32 {
        match self {
            NewKind::CharDevice { rdev } | NewKind::BlockDevice { rdev } => *rdev,
            _ => 0,
        }
    }

    /// Returns the `(mode, gid)` of a new inode, given the requested pair and that of its parent. A
    /// setgid directory passes on its group, and subdirectories also inherit the setgid bit.
    pub fn mode_and_group(&self, wanted: (u16, u32), directory: (u16, u32)) -> (u16, u32) {
        match (directory.0 & SET_GROUP_ID, self.file_kind()) {
            (0, _) => wanted,
            (_, FileKind::Directory) => (wanted.0 | SET_GROUP_ID, directory.1),
            _ => (wanted.0, directory.1),
        }
    }
}

/// Checks the type of an inode that is being removed or replaced. `expects_directory` is true for
/// `rmdir` and when renaming a directory.
pub fn check_removed(is_directory: bool, expects_directory: bool) -> Result<(), Status> {
    match (is_directory, expects_directory) {
        (true, false) => Err(Status::IsDirectory),
        (false, true) => Err(Status::NotDirectory),
        _ => Ok(()),
    }
}

/// Returns the cookie (readdir position) of a rename's destination entry. `replaced` is the cookie
/// of the overwritten entry, if any, and `moved` is the source's cookie if it is in the same
/// directory.
///
/// If a name or file exists for the whole duration of a listing, readdir must return it exactly
/// once. An overwritten name therefore keeps its cookie, and so does a file renamed within its
/// directory. With a fresh cookie (`next`), an application that renames files as it lists them
/// would loop forever.
pub fn renamed_cookie(replaced: Option<Cookie>, moved: Option<Cookie>, next: Cookie) -> Cookie {
    replaced.or(moved).unwrap_or(next)
}
