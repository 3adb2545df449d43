//! Benchmark workloads that unpack, copy and remove source trees.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{
    DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, symlink,
};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use nix::sys::stat::{Mode, SFlag, mknod};
use nix::unistd::{getegid, geteuid};

use super::content::ensure;
use super::run::{Plan, Run};
use crate::interrupt;

/// Buffer size of the `copy` workload, the same as in `cp`.
const COPY_BUFFER_BYTES: usize = 128 << 10;
/// Maximum number of trees that `remove` deletes in one timed batch.
const BATCH_TREES_MAX: u64 = 8;

pub(crate) fn untar(run: &mut Run) -> io::Result<()> {
    let plan = run.plan;
    let files = count(&fixture_tree(run)?)?;
    while run.should_continue() {
        let into = run.directory.join("unpacked");
        let salt = run.seed + run.sample.operations;
        fs::create_dir(&into)?;
        run.timed(|| unpack(plan, &into, salt).map(|()| files))?;
        expect_files(&into, files)?;
        fs::remove_dir_all(&into)?;
    }
    Ok(())
}

pub(crate) fn copy(run: &mut Run) -> io::Result<()> {
    let from = fixture_tree(run)?;
    let files = count(&from)?;
    while run.should_continue() {
        let into = run.directory.join("copy");
        run.timed(|| copy_tree(&from, &into))?;
        expect_files(&into, files)?;
        fs::remove_dir_all(&into)?;
    }
    Ok(())
}

pub(crate) fn remove(run: &mut Run) -> io::Result<()> {
    let mut trees = 1;
    while run.should_continue() {
        let roots: Vec<PathBuf> =
            (0..trees).map(|tree| run.directory.join(format!("tree{tree}"))).collect();
        for (root, salt) in roots.iter().zip(run.seed + run.sample.operations..) {
            fs::create_dir(root)?;
            unpack(run.plan, root, salt)?;
        }
        let files = count(&run.directory)?;
        run.timed(|| roots.iter().try_for_each(fs::remove_dir_all).map(|()| files))?;
        let left = fs::read_dir(&run.directory)?.count();
        ensure(left == 0, || format!("{left} trees are left"))?;
        // Grow the batch, because a single removal is too fast to time accurately.
        trees = (trees * 2).min(BATCH_TREES_MAX);
    }
    Ok(())
}

/// Counts all entries below `directory` that are not directories.
pub(crate) fn count(directory: &Path) -> io::Result<u64> {
    let mut files = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        files += if entry.file_type()?.is_dir() { count(&entry.path())? } else { 1 };
    }
    Ok(files)
}

pub(crate) fn expect_files(directory: &Path, expected: u64) -> io::Result<()> {
    let found = count(directory)?;
    ensure(found == expected, || format!("found {found} files, expected {expected}"))
}

/// Returns a source tree to copy, creating it on first use.
fn fixture_tree(run: &Run) -> io::Result<PathBuf> {
    let directory = run.fixtures.join("tree");
    if !directory.exists() {
        fs::create_dir(&directory)?;
        unpack(run.plan, &directory, 0)?;
    }
    Ok(directory)
}

/// Unpacks the `--tar` archive, or else writes the built-in tree with the system calls that `tar`
/// would use.
pub(crate) fn unpack(plan: &Plan, into: &Path, salt: u64) -> io::Result<()> {
    if let Some(archive) = &plan.archive {
        let status = Command::new("tar").arg("xf").arg(archive).arg("-C").arg(into).status()?;
        interrupt::check_io()?;
        return ensure(status.success(), || format!("tar failed ({status})"));
    }
    for directory in &plan.tree.directories {
        DirBuilder::new().mode(0o755).create(into.join(directory))?;
    }
    let uid = geteuid().as_raw();
    let gid = getegid().as_raw();
    let mut content = Vec::new();
    for file in &plan.tree.files {
        interrupt::check_io()?;
        plan.tree.content(file, salt, &mut content);
        let mut unpacked = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(into.join(&file.path))?;
        unpacked.write_all(&content)?;
        unpacked.set_modified(SystemTime::UNIX_EPOCH)?;
        fchown(&unpacked, Some(uid), Some(gid))?;
        unpacked.set_permissions(Permissions::from_mode(file.mode))?;
    }
    Ok(())
}

/// Copies a directory as `cp -r` does. Returns the number of files.
pub(crate) fn copy_tree(from: &Path, into: &Path) -> io::Result<u64> {
    copy_with(from, into, &mut vec![0; COPY_BUFFER_BYTES])
}

fn copy_with(from: &Path, into: &Path, buffer: &mut [u8]) -> io::Result<u64> {
    DirBuilder::new().mode(fs::metadata(from)?.mode() & 0o777).create(into)?;
    let mut files = 0;
    for entry in fs::read_dir(from)? {
        interrupt::check_io()?;
        let entry = entry?;
        let kind = entry.file_type()?;
        let target = into.join(entry.file_name());
        if kind.is_dir() {
            files += copy_with(&entry.path(), &target, buffer)?;
            continue;
        }
        files += 1;
        if kind.is_symlink() {
            symlink(fs::read_link(entry.path())?, target)?;
        } else if kind.is_file() {
            copy_file(&entry.path(), &target, buffer)?;
        } else {
            make_special_file(&target, &entry.metadata()?)?;
        }
    }
    Ok(files)
}

fn copy_file(from: &Path, into: &Path, buffer: &mut [u8]) -> io::Result<()> {
    let mut from = File::open(from)?;
    let found = from.metadata()?;
    let mode = found.mode() & 0o777;
    let mut into = OpenOptions::new().write(true).create_new(true).mode(mode).open(into)?;
    let mut copied = 0;
    loop {
        let length = from.read(buffer)?;
        if length == 0 {
            break;
        }
        into.write_all(&buffer[..length])?;
        copied += length as u64;
    }
    into.set_permissions(Permissions::from_mode(mode))?;
    ensure(copied == found.len(), || format!("{copied} of {} bytes were read", found.len()))
}

/// Recreates a FIFO, socket or device node from its metadata. Reading the original could block
/// forever.
fn make_special_file(path: &Path, like: &Metadata) -> io::Result<()> {
    let kind = SFlag::from_bits_truncate(like.mode());
    Ok(mknod(path, kind, Mode::from_bits_truncate(like.mode()), like.rdev())?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileTypeExt;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn copies_special_file_without_reading_it() {
        let root = tempfile::tempdir().unwrap();
        let from = root.path().join("from");
        let into = root.path().join("into");
        fs::create_dir_all(&from).unwrap();
        fs::write(from.join("file"), "text").unwrap();
        // Use a socket: reading it by mistake fails the test, whereas a FIFO would hang it.
        drop(UnixListener::bind(from.join("socket")).unwrap());
        assert_eq!(copy_tree(&from, &into).unwrap(), 2);
        assert!(fs::symlink_metadata(into.join("socket")).unwrap().file_type().is_socket());
        assert_eq!(fs::read_to_string(into.join("file")).unwrap(), "text");
    }
}
