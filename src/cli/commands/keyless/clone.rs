//! `dfs fork` and `dfs snapshot` through a mount.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use dfs_proto::internal::mount_commands::{FORK, OUTCOME, SNAPDIR, SNAPSHOT};
use dfs_proto::types::Name;

use super::attributes::{announce, explain, read};
use crate::commands::fork::warn_of_partial;
use crate::failure::Failure;
use crate::host::mounts::directory_of;

/// A change to the directory can remove its `.snap` before that holds the first snapshot.
const ATTEMPTS_MAX: usize = 10;

pub fn fork(source: &Path, target: &Path) -> Result<(), Failure> {
    let what = format!("cannot fork {} to {}", source.display(), target.display());
    create(FORK, source, target).map_err(|error| explain(what, &error))
}

pub fn snapshot(directory: &Path, name: &OsStr) -> Result<(), Failure> {
    Name::new(name.as_bytes()).map_err(|status| Failure::status(name.display(), status))?;
    let snapdir = directory.join(".snap");
    let target = snapdir.join(name);
    let attempt = || match create(SNAPDIR, directory, &snapdir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => create(SNAPSHOT, directory, &target),
    };
    let is_final = |result: &io::Result<()>| {
        let errno = result.as_ref().err().and_then(io::Error::raw_os_error);
        !matches!(errno, Some(libc::ENOENT | libc::ESTALE))
    };
    let result = (1..ATTEMPTS_MAX).map(|_| attempt()).find(is_final).unwrap_or_else(attempt);
    result.map_err(|error| match error.kind() {
        ErrorKind::InvalidInput => Failure::new(format!(
            "{}: exists but is not a snapshot directory; rename it first",
            snapdir.display()
        )),
        _ => explain(format!("cannot create {}", target.display()), &error),
    })
}

fn create(attribute: &str, source: &Path, target: &Path) -> io::Result<()> {
    announce(attribute, target)?;
    let _source = fs::read_dir(source)?;
    fs::create_dir(target)?;
    match read(directory_of(target), OUTCOME)?.as_deref() {
        Some("partial") => warn_of_partial(&target.to_string_lossy()),
        Some(_) => {}
        None => {
            fs::remove_dir(target)?;
            return Err(io::Error::other("the mount or the path has changed meanwhile; try again"));
        }
    }
    Ok(())
}
