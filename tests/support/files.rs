//! Temporary directories, test data and simple file workloads.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};

/// A temporary directory that is unmounted, if necessary, and removed on drop.
pub struct TempDir(tempfile::TempDir);

impl TempDir {
    /// Creates a directory with default permissions. Its name is short, because it may hold Unix
    /// sockets, whose paths are limited to 107 bytes.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        TempDir(tempfile::TempDir::with_prefix("dfs-test-").expect("temporary directory"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Creates a file in the directory and returns its path.
    pub fn file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.path().join(name);
        fs::write(&path, bytes).expect("test file");
        path
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // Unmount first, so that removal does not descend into a mounted file system. Mounts on
        // subdirectories are detached earlier, when their `Mount` is dropped.
        while detach(self.0.path()) {}
    }
}

/// Unmounts the topmost mount at `directory`. Returns whether it succeeded.
///
/// The unmount is lazy, so that a failed test never leaves a busy mount behind, and forced, so that
/// nothing waits for a killed daemon, not even its own threads. Avoids umount(8), which accesses
/// the mount first.
pub fn detach(directory: &Path) -> bool {
    let flags = MntFlags::MNT_FORCE | MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
    umount2(directory, flags).is_ok()
}

/// Deterministic pseudorandom bytes, which cannot be compressed or deduplicated.
pub fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    dfs_proto::random::Random::new(seed).bytes(length)
}

/// Like [`random_bytes`], but each run of 64 bytes occurs `repeats` times in a row. LZ4 shrinks it
/// by nearly that factor.
pub fn compressible_bytes(seed: u64, length: usize, repeats: usize) -> Vec<u8> {
    let runs = random_bytes(seed, length.div_ceil(64 * repeats) * 64);
    let mut bytes = Vec::with_capacity(runs.len() * repeats);
    for run in runs.chunks(64) {
        (0..repeats).for_each(|_| bytes.extend_from_slice(run));
    }
    bytes.truncate(length);
    bytes
}

/// Bytes that compress well, a little or not at all, depending on the seed.
pub fn mixed_bytes(seed: u64, length: usize) -> Vec<u8> {
    let repeats = [1, 2, 4, 32][dfs_proto::random::Random::new(!seed).below(4) as usize];
    compressible_bytes(seed, length, repeats)
}

/// The names in a directory, sorted.
pub fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory)
        .expect("readable")
        .map(|entry| entry.expect("an entry").file_name());
    let mut names: Vec<String> = entries.map(|name| name.to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

/// Runs small file operations sequentially for `length`. Returns the maximum latency and the number
/// of operations.
pub fn probe_latency(directory: &Path, length: Duration) -> (Duration, u64) {
    let started = Instant::now();
    let mut longest = Duration::ZERO;
    let mut calls = 0;
    let mut round = 0;
    let mut timed = |call: &dyn Fn() -> std::io::Result<()>| {
        let started = Instant::now();
        call().expect("operation succeeds");
        longest = longest.max(started.elapsed());
        calls += 1;
    };
    while started.elapsed() < length {
        let path = directory.join(format!("small-{}", round % 10));
        let bytes = random_bytes(round, 4096);
        timed(&|| fs::write(&path, &bytes));
        timed(&|| File::open(&path)?.sync_all());
        timed(&|| fs::metadata(&path).map(drop));
        timed(&|| fs::read(&path).map(|read| assert!(read == bytes)));
        timed(&|| fs::remove_file(&path));
        round += 1;
    }
    (longest, calls)
}
