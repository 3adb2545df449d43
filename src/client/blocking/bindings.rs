//! What bindings for other languages need besides the public interface.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dfs_proto::level::Needs;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::Name;
use dfs_proto::wire::internal::library::temporary_name;
use dfs_proto::wire::namespace::{Op, RemoveTree, RenameMode, SetAttributes, SetTime};

use super::error::{Error, context};
use super::file_system::{FileSystem, bytes};
use super::{Client, NEW_FILE_MODE, Opening, Options, unique_number};
use crate::interface::Call;

/// How to [`connect`]. Whatever is missing is as for [`FileSystem::discover`].
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Addresses, separated by commas.
    pub nodes: Option<String>,
    pub secret_file: Option<PathBuf>,
    pub options: Options,
    pub compress: bool,
    /// The number of worker threads, unless `DFS_THREADS` is set.
    pub threads: Option<usize>,
    /// The mode of new files, before the umask.
    pub file_mode: Option<u16>,
}

pub fn connect(settings: Settings) -> io::Result<FileSystem> {
    let Settings { nodes, secret_file, options, compress, threads, file_mode } = settings;
    let opening = Opening::Reconnecting { threads };
    let mut fs = FileSystem::from(Client::discover_as(nodes, secret_file, options, opening)?);
    fs.client().set_compression(compress);
    fs.file_mode = file_mode.unwrap_or(NEW_FILE_MODE);
    Ok(fs)
}

/// The errno that a mount would return in place of this error of the library.
pub fn errno(error: &io::Error) -> i32 {
    let status = error.get_ref().and_then(|inner| {
        inner.downcast_ref::<Error>().map(|error| error.status).or(inner.downcast_ref().copied())
    });
    error.raw_os_error().unwrap_or(status.unwrap_or(Status::Internal).errno())
}

/// Removes a file, link or subtree. As with `dfs rm -r`, other users may own parts of it.
pub fn remove_all(fs: &FileSystem, path: impl AsRef<Path>) -> io::Result<()> {
    let client = fs.client();
    fs.remove_with(bytes(&path), |path| {
        let context = context("remove", path);
        if !client.metadata(path)?.is_dir() {
            return client.remove(path);
        }
        let (parent, name) = client.parent_of(path).map_err(&context)?;
        // Only its owner can remove a snapshot from a directory that stays.
        if parent.xattrs.has(XattrFlags::SNAPSHOTS) || name == Name::snapshots() {
            return client.remove_tree(path);
        }
        let tree = RemoveTree { parent: parent.ino, name, required_owner: None };
        client.call(Call::Op(Op::RemoveTree(Needs(tree)))).map(drop).map_err(context)
    })
}

/// Like [`FileSystem::rename`], but fails if `to` exists.
pub fn rename_new(fs: &FileSystem, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    fs.rename_with(bytes(&from), bytes(&to), RenameMode::NoReplace)
}

/// Sets the access and modification times of an existing file to now.
pub fn touch(fs: &FileSystem, path: impl AsRef<Path>) -> io::Result<()> {
    let (ino, now) = (fs.target_metadata(&path)?.ino, Some(SetTime::Now));
    let set = SetAttributes { atime: now, mtime: now, ..SetAttributes::default() };
    let op = Op::SetAttributes { ino, set, required_owner: None };
    Ok(fs.client().call(Call::Op(op)).map(drop).map_err(context("touch", bytes(&path)))?)
}

/// A new path beside `path`, which `dfs fsck` lists if a file is left there.
pub fn temporary_path(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    let name = Name::new(path.as_ref().file_name().ok_or(Status::IsDirectory)?.as_bytes())?;
    let temporary = temporary_name(&name, unique_number()?);
    Ok(path.as_ref().with_file_name(OsStr::from_bytes(temporary.as_bytes())))
}
