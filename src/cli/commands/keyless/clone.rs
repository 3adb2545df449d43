//! `dfs fork` and `dfs snapshot` through a mount.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use dfs_proto::mount_commands::{FORK, OUTCOME, SNAPDIR, SNAPSHOT, TOTALS};
use dfs_proto::types::Name;

use super::attributes::{announce, explain, read};
use super::copy;
use crate::commands::fork::{NOT_OWNER, TOO_DEEP, warn_of_partial};
use crate::failure::Failure;
use crate::host::mounts::directory_of;

/// A change to the directory can remove its `.snap` before that holds the first snapshot.
const ATTEMPTS_MAX: usize = 10;

pub(crate) fn fork(source: &Path, target: &Path) -> Result<(), Failure> {
    // Linux locks the target's directory during the fork, and delays signals. Measuring the source
    // first does the waiting for other mounts, and finds other users' files, without that lock.
    let forked = match read(source, TOTALS) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => Err(error),
        _ => create(FORK, source, target),
    };
    let Err(error) = forked else { return Ok(()) };

    let reason = match error.raw_os_error().unwrap_or_default() {
        libc::EPERM => NOT_OWNER,
        libc::ELOOP => TOO_DEEP,
        libc::ENXIO => "the mount cannot identify you, as in a user namespace",
        libc::EDEADLK => "it may contain a mount point",
        libc::EXDEV => "the paths are on different mounts, or their quotas would be nested",
        libc::EACCES => "a read-only mount shows it, and you may not be able to read all of it",
        _ => {
            let what = format!("cannot fork {} to {}", source.display(), target.display());
            return Err(Failure::local(what, &error));
        }
    };
    copy::run(source, target, reason)
}

pub(crate) fn snapshot(directory: &Path, name: &OsStr) -> Result<(), Failure> {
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
        _ if error.raw_os_error() == Some(libc::EACCES) => Failure::new(format!(
            "cannot create {}: permission denied; you must own the directory, and be able to write \
             to it",
            target.display()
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
