//! `dfs mv`: renames a file or directory, or moves it into an existing directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use dfs_client::blocking::links::LastLink;
use dfs_proto::status::Status;
use dfs_proto::types::FileKind;

use super::mkdir::missing_directory;
use crate::failure::Failure;
use crate::output::warn;
use crate::store::{Store, TreePath};

pub(crate) fn run(store: &Store, from: &TreePath, to: &TreePath) -> Result<(), Failure> {
    let source = store.find(from)?;
    let is_directory = match store.lookup(to) {
        Ok(found) => found.kind == FileKind::Directory,
        Err(Status::NotFound) => false,
        Err(status) => return Err(Failure::status(to.display(), status)),
    };
    // Only a directory may get a new name that ends with a slash.
    if !is_directory && to.means_directory() && source.kind != FileKind::Directory {
        return Err(missing_directory(to));
    }
    match from.name() {
        // Compare absolute paths, because the same directory may be written in two ways, such as
        // `/d` and `/d/`.
        Some(name) if is_directory && from.absolute() != to.absolute() => {
            store.rename(from, &to.join(name))
        }
        _ => {
            // Replacing one link with another is the usual way to switch it.
            let surprises =
                source.kind != FileKind::Symlink && !is_directory && leads_to_directory(store, to);
            store.rename(from, to)?;
            if surprises {
                let to = to.display();
                warn(format!("replaced the link {to}; to move into its directory, write {to}/"));
            }
            Ok(())
        }
    }
}

fn leads_to_directory(store: &Store, link: &TreePath) -> bool {
    match store.resolve(&TreePath::root(), OsStr::from_bytes(&link.bytes()), LastLink::Follow) {
        Ok(target) => store.lookup(&target).is_ok_and(|found| found.is_dir()),
        // Only a mount can follow an absolute link.
        Err(_) => std::path::Path::new(link.display()).is_dir(),
    }
}
