//! What bindings for other languages need besides the public interface.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;

use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::Name;
use dfs_proto::wire::namespace::{Op, Query, SetAttributes, SetTime};

use super::error::{Error, context, failure};
use super::file::{ClientRef, File, OpenOptions};
use super::file_system::{FileSystem, bytes};
use super::links::LastLink;
use super::removal::{Removal, Snapshots, Target};
use super::staged::Staged;
use super::{Client, NEW_FILE_MODE, Opening, Options};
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
        let found = client.metadata(path)?;
        if !found.is_dir() {
            return client.remove(path);
        }
        let (parent, name) = client.parent_of(path).map_err(&context)?;
        // Only its owner can remove a snapshot from a directory that stays.
        if parent.xattrs.has(XattrFlags::SNAPSHOTS) || name == Name::snapshots() {
            return client.remove_tree(path);
        }

        let root = Target { parent: parent.ino, name, ino: found.ino, path: PathBuf::new() };
        Removal::new(client, Snapshots::RemoveAll).tree(root).map_err(|it| context(it.status))
    })
}

/// Sets the access and modification times of an existing file to now.
pub fn touch(fs: &FileSystem, path: impl AsRef<Path>) -> io::Result<()> {
    let (ino, now) = (fs.target_metadata(&path)?.ino, Some(SetTime::Now));
    let set = SetAttributes { atime: now, mtime: now, ..SetAttributes::default() };
    let op = Op::SetAttributes { ino, set, required_owner: None };
    Ok(fs.client().call(Call::Op(op)).map(drop).map_err(context("touch", bytes(&path)))?)
}

/// Begins an atomic write. The file is open for reading and writing.
pub fn stage(fs: &FileSystem, path: impl AsRef<Path>) -> io::Result<(Staged, File<'static>)> {
    let path = bytes(&path);
    let stage = |real: &[u8]| fs.client.stage(real, fs.file_mode).map_err(context("put", path));
    let (staged, _) = fs.client.following(path, LastLink::Follow, stage)?;
    let (client, handle) = (ClientRef::Shared(fs.client.clone()), staged.handle.clone());
    let file = OpenOptions::new().read(true).write(true).file(client, path, staged.ino, handle);
    Ok((staged, file))
}

/// Whether the leader has replied lately. This sends nothing.
pub fn is_responsive(fs: &FileSystem) -> bool {
    !fs.client.is_over() && fs.client.connection.is_leader_responsive()
}

/// Whether `new` may take the place of `old`. In an outage, discovery can find an unrelated
/// cluster.
pub fn may_replace(old: &FileSystem, new: &FileSystem) -> bool {
    old.client.is_over() || old.client.connection.shares_seeds_with(&new.client.connection)
}

/// Whether there is any sign that the cluster has ended. Finding out from a failed change would be
/// too late, because that cannot safely be repeated.
pub fn needs_probe(fs: &FileSystem) -> bool {
    !is_responsive(fs)
        || fs.client.connection.session().is_ok_and(|it| it.state.has_lost_link.load(SeqCst))
}

/// Finds out whether the cluster still exists. Fails in an outage.
pub fn probe(fs: &FileSystem) -> io::Result<bool> {
    let reply = fs.client.query(Query::Space);
    if fs.client.is_over() {
        return Ok(false);
    }
    reply.map_err(failure("reach the cluster"))?;
    fs.client.connection.session()?.state.has_lost_link.store(false, SeqCst);
    Ok(true)
}
