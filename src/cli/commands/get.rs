//! `dfs get` and `dfs cat`: download one file. `get -r` and `get --tar` are in [`super::copy`].

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dfs_proto::types::{Attributes, FileKind};

use super::copy::local::set_mtime;
use super::copy::sparse;
use crate::failure::Failure;
use crate::host::local_file::LocalFile;
use crate::store::{Store, TreePath};
use crate::tree::content::{data_ranges, read_files};

pub(crate) fn run(store: &Store, path: &TreePath, dst: &Path) -> Result<(), Failure> {
    if store.find(path)?.kind == FileKind::Directory {
        let why = "is a directory; use `dfs get -r` to copy it recursively";
        return Err(Failure::new(format!("{}: {why}", path.display())));
    }
    let source = store.find_file(path)?;
    if dst == Path::new("-") {
        return store.fetch(path, &mut io::stdout().lock(), "standard output");
    }
    let target = local_target(path, dst);
    let display_path = target.display().to_string();
    let failed = |error: io::Error| Failure::local(format!("cannot write {display_path}"), &error);
    let mut local = LocalFile::create(&target, source.mode).map_err(failed)?;
    let Some(file) = local.regular_file() else {
        store.fetch(path, &mut local, &display_path)?;
        return local.finish().map_err(failed);
    };
    if fetch_sparse(store, path, source, file, failed)? {
        file.set_len(source.size).map_err(failed)?;
    } else {
        store.fetch(path, &mut sparse::Writer::new(file), &display_path)?;
    }
    // Setting the mtime is not always possible. For example, we may have overwritten another user's
    // file in place, and only its owner can set its times.
    if let Err(error) = set_mtime(file, source.mtime)
        && !matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported)
    {
        return Err(failed(error));
    }
    local.finish().map_err(failed)
}

/// Downloads a sparse file without reading its holes. Returns false, and leaves `file` empty, if
/// the source has no holes or changed during the download.
fn fetch_sparse(
    store: &Store,
    path: &TreePath,
    source: Attributes,
    file: &File,
    failed: impl Fn(io::Error) -> Failure,
) -> Result<bool, Failure> {
    let Ok(ranges @ Some(_)) = data_ranges(store.client(), &source) else { return Ok(false) };
    let changed = read_files(store.client(), &[(source, ranges)], |_, offset, read| {
        let bytes = read
            .map_err(|status| Failure::status(format!("cannot read {}", path.display()), status))?;
        sparse::write_at(file, &bytes, offset).map(drop).map_err(&failed)
    })?;
    if !changed.is_empty() {
        file.set_len(0).map_err(failed)?;
    }
    Ok(changed.is_empty())
}

/// Returns the destination of `get`: `dst`, or the source's file name inside `dst` if that is a
/// directory.
fn local_target(path: &TreePath, dst: &Path) -> PathBuf {
    match path.written_name() {
        Some(name) if dst.is_dir() => dst.join(OsStr::from_bytes(name.as_bytes())),
        _ => dst.to_path_buf(),
    }
}
