//! Reads and sets the attributes of `mount_commands`, and explains their errors.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fmt, io};

use dfs_proto::mount_commands::INODE;

use crate::failure::Failure;
use crate::host::mounts::directory_of;

/// Anybody who can read a directory can measure it with this attribute. Mounts then flush their
/// changes below it.
pub(crate) const USAGE: &str = "user.dfs.usage";

pub(crate) fn read(path: &Path, attribute: &str) -> io::Result<Option<String>> {
    Ok(xattr::get_deref(path, attribute)?.map(|value| String::from_utf8_lossy(&value).into()))
}

/// The first `N` fields of a value. A field that is no number is `None`.
pub(crate) fn numbers<const N: usize>(value: &str) -> [Option<u64>; N] {
    let mut fields = value.split(' ');
    [(); N].map(|()| fields.next()?.parse().ok())
}

/// Like [`numbers`], for an attribute that the path may lack.
pub(crate) fn read_numbers<const N: usize>(path: &Path, attribute: &str) -> [Option<u64>; N] {
    numbers(&read(path, attribute).ok().flatten().unwrap_or_default())
}

/// Whether a directory holds snapshots.
pub(crate) fn is_snapdir(path: &Path) -> bool {
    matches!(read_numbers(path, INODE), [_, Some(1)])
}

/// Gives this thread's next `mkdir` or `rmdir` of `path` the meaning of `attribute`.
pub(crate) fn announce(attribute: &str, path: &Path) -> io::Result<()> {
    let name = path.file_name().ok_or(io::Error::from_raw_os_error(libc::EEXIST))?;
    xattr::set_deref(directory_of(path), attribute, name.as_bytes())
}

pub(crate) fn explain(what: impl fmt::Display, error: &io::Error) -> Failure {
    let cause = match error.raw_os_error().unwrap_or_default() {
        libc::EOPNOTSUPP => "this needs a key",
        libc::ENXIO => {
            "this needs a key, because the mount cannot identify you: you are in a user \
             namespace, or it has the option idmap, or cannot see your process or its mounts"
        }
        libc::EDEADLK => "this needs a key, because the directory may contain a mount point",
        libc::EPERM => "operation not permitted; you must own the directory",
        _ => return Failure::local(what, error),
    };
    Failure::new(format!("{what}: {cause}"))
}
