//! `dfs put`: uploads individual files. `put -r` and `put --tar` are in [`super::copy`].

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use dfs_client::blocking::NEW_FILE_MODE;
use dfs_client::blocking::links::LastLink;
use dfs_client::{Call, WriteStream};
use dfs_proto::status::Status;
use dfs_proto::types::FileKind;
use dfs_proto::wire::namespace::{Op, SetAttributes, SetTime};

use super::copy::local;
use super::copy::local_reader::DataReader;
use super::mkdir::missing_directory;
use crate::failure::Failure;
use crate::interrupt::{self, Input};
use crate::pipelined::{CtrlC, in_bursts, pipelined};
use crate::shortage;
use crate::store::{Store, TreePath};

pub(crate) fn run(store: &Store, sources: &[PathBuf], path: &TreePath) -> Result<(), Failure> {
    sources.iter().try_for_each(|src| refuse_directory(src))?;
    let mut names = BTreeSet::new();
    if let Some(second) = sources.iter().find(|src| !names.insert(src.file_name())) {
        return Err(Failure::new(format!(
            "{}: would overwrite another source file with the same name; put them into \
            different directories",
            second.display()
        )));
    }
    if sources.len() > 1 && store.find(path)?.kind != FileKind::Directory {
        return Err(Failure::new(format!(
            "{}: not a directory; multiple files need a destination directory (`dfs mkdir`)",
            path.display()
        )));
    }
    let mut failures = Vec::new();
    for src in sources {
        let target = put_target(store, path, src)?;
        if let Err(failure) = put(store, src, &target) {
            let failure = shortage::name_limit(store, failure, &target, || 1);
            failures.push(shortage::name_resource(store, failure).to_string());
            // Continue, unless the command was canceled or the cluster is gone.
            if interrupt::check().is_err() || sources.len() == 1 || store.lookup(path).is_err() {
                break;
            }
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::new(failures.join(", "))) }
}

fn refuse_directory(src: &Path) -> Result<(), Failure> {
    if src != Path::new("-") && src.is_dir() {
        return Err(Failure::new(format!(
            "{}: is a directory; use `dfs put -r` to copy it recursively",
            src.display()
        )));
    }
    Ok(())
}

fn put(store: &Store, src: &Path, target: &TreePath) -> Result<(), Failure> {
    let unreadable = |error| Failure::local(format!("cannot read {}", src.display()), &error);
    let mut source = Input::open(src).map_err(unreadable)?;
    // After a signal, end the session, which frees the staged data at once.
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let regular_file = source.regular_file().map_err(unreadable)?;
    let Some((file, stat)) = regular_file.filter(|_| src != Path::new("-")) else {
        return store.put(target, NEW_FILE_MODE, &mut source, &src.display().to_string());
    };
    let mode = stat.mode() as u16;
    // Files in /proc and /sys report a false size, so they must be read as streams.
    let has_byte = |offset| file.read_exact_at(&mut [0], offset).is_ok();
    let is_size_real = stat.len().checked_sub(1).map_or_else(|| !has_byte(0), has_byte);
    if !is_size_real {
        return store.put(target, mode, &mut source, &src.display().to_string());
    }
    store.parent_and_name(target)?;
    let client = store.client();
    let mut read_error = None;
    let stored = client.put_with(&target.bytes(), mode, |ino| {
        let mut stream = WriteStream::default();
        let writes = DataReader::new(file, &stat).map_while(|piece| {
            let (offset, bytes) = piece.map_err(|error| read_error = Some(error)).ok()?;
            Some(((), bytes.len(), Call::WritePiece(stream.piece(ino, offset, bytes))))
        });
        pipelined(client, CtrlC::Cancels, in_bursts(writes))
            .try_for_each(|((), reply)| reply.map(drop))?;
        if read_error.is_some() {
            return Err(Status::Interrupted);
        }
        let mtime = Some(SetTime::At(local::mtime(&stat)));
        let set = SetAttributes { size: Some(stat.len()), mtime, ..SetAttributes::default() };
        client.call(Call::Op(Op::SetAttributes { ino, set, required_owner: None }))?;
        Ok(stat.len())
    });
    stored.map(drop).map_err(|error| match read_error {
        Some(error) => unreadable(error),
        None => Failure::status(format!("cannot write {}", target.display()), error.status),
    })
}

/// Returns the destination of `put`: `path`, or the source's file name inside `path` if that is a
/// directory.
fn put_target(store: &Store, path: &TreePath, src: &Path) -> Result<TreePath, Failure> {
    match store.lookup(path) {
        Ok(found) if found.kind == FileKind::Directory => {
            let name = src.file_name().filter(|_| src != Path::new("-")).ok_or_else(|| {
                Failure::new(format!(
                    "{}: is a directory; specify a file name when uploading standard input",
                    path.display()
                ))
            })?;
            let entry = Path::new(OsStr::from_bytes(&path.bytes())).join(name);
            store.resolve(
                &TreePath::root(),
                Path::new("/").join(entry).as_os_str(),
                LastLink::Follow,
            )
        }
        // A trailing slash requires a directory. If this created a file, repeated uploads to that
        // path would overwrite each other.
        Ok(_) | Err(Status::NotFound) if path.means_directory() => Err(missing_directory(path)),
        Ok(_) | Err(Status::NotFound) => Ok(path.clone()),
        Err(status) => Err(Failure::status(path.display(), status)),
    }
}
