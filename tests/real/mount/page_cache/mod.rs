//! File data stays correct in the kernel's page cache, whichever descriptors and mappings are used.
//! Kernels differ here, so `tests/kernels/run` repeats these tests on older ones.

mod arrays;
mod calls;
mod contention;
mod differential;
mod followers;
mod handover;
mod locks;
mod records;
mod truncations;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_test_support::{Cluster, Mount, extra_mount_options};
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

const APPEND: OFlag = OFlag::O_WRONLY.union(OFlag::O_APPEND);

/// Two mounts of one cluster.
struct Mounts {
    mounts: [Mount; 2],
    _cluster: Cluster,
    /// Whether the mounts bypass the kernel's caches.
    is_uncached: bool,
    files: AtomicU64,
}

impl Mounts {
    fn new() -> Self {
        Self::with(Mount::with, &[])
    }

    /// Mounts that cannot tell the test's threads apart, or see them in /proc.
    fn blind() -> Self {
        Self::with(Mount::blind, &[])
    }

    fn uncached() -> Self {
        Self::with(Mount::with, &["-o", "nocache"])
    }

    fn with(mount: fn(&[&str]) -> Mount, arguments: &[&str]) -> Self {
        let cluster = Cluster::start(1);
        let mount = || mount(&[&["--nodes", &cluster.addresses()], arguments].concat());
        let is_uncached = arguments.contains(&"nocache")
            || extra_mount_options().is_some_and(|options| options.contains("nocache"));
        Mounts { mounts: [mount(), mount()], _cluster: cluster, is_uncached, files: 0.into() }
    }

    /// Creates a file in a new directory on the first mount, and returns its path on both.
    fn new_file(&self, content: &[u8]) -> [PathBuf; 2] {
        let name = format!("{}/file", self.files.fetch_add(1, Ordering::Relaxed));
        let paths = self.mounts.each_ref().map(|mount| mount.path().join(&name));
        fs::create_dir(paths[0].parent().unwrap()).unwrap();
        fs::write(&paths[0], content).unwrap();
        paths
    }

    /// Like [`Mounts::new_file`], and both mounts have read the file. They have no reason yet to
    /// bypass the page cache for it.
    fn new_cached_file(&self, content: &[u8]) -> [PathBuf; 2] {
        let paths = self.new_file(content);
        for mount in [1, 0, 1, 0] {
            assert_same(&fs::read(&paths[mount]).unwrap(), content, "a new file");
        }
        paths
    }
}

fn open(path: &Path, flags: OFlag) -> io::Result<File> {
    Ok(nix::fcntl::open(path, flags | OFlag::O_CLOEXEC, Mode::S_IRWXU)?.into())
}

/// A single pread(2). A second call could hide a short or stale result.
fn read(file: &File, offset: usize, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let count = file.read_at(&mut bytes, offset as u64)?;
    bytes.truncate(count);
    Ok(bytes)
}

/// Describes the first difference, if there is one.
fn compare(found: &[u8], expected: &[u8]) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    let at = found.iter().zip(expected).take_while(|(a, b)| a == b).count();
    let show = |bytes: &[u8]| {
        format!("{} bytes with {:?}", bytes.len(), &bytes[at..bytes.len().min(at + 8)])
    };
    Err(format!("at byte {at}: found {}, expected {}", show(found), show(expected)))
}

#[track_caller]
fn assert_same(found: &[u8], expected: &[u8], what: &str) {
    if let Err(difference) = compare(found, expected) {
        panic!("{what}: {difference}");
    }
}
