//! A light workload that knows the contents of every file that it has synced.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use dfs_proto::random::Random;
use dfs_test_support::{mixed_bytes, names};

/// Half of the files are written only once, so that they go through every operation.
const FILES: u64 = 48;

/// The seed of each file's contents, by file number.
#[derive(Default)]
pub struct Files(BTreeMap<u64, u64>);

/// From one byte, which is stored inline, to two chunks.
fn contents(seed: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    let length_max = 1 << (12 + random.below(10));
    mixed_bytes(seed, 1 + random.below(length_max) as usize)
}

impl Files {
    pub fn create(mount: &Path, random: &mut Random) -> Self {
        let mut files = Files::default();
        (0..FILES).for_each(|number| files.write(mount, number, random.next()));
        files
    }

    /// Replaces one file through `writer`, and checks it and one more through `reader`.
    pub fn step(&mut self, writer: &Path, reader: &Path, random: &mut Random) {
        let number = random.below(FILES / 2);
        self.write(writer, number, random.next());
        self.check(reader, number);
        self.check(reader, random.below(FILES));
    }

    pub fn check_all(&self, mount: &Path) {
        assert_eq!(names(mount).len(), self.0.len());
        self.0.keys().for_each(|&number| self.check(mount, number));
    }

    fn write(&mut self, mount: &Path, number: u64, seed: u64) {
        let mut file = File::create(mount.join("new")).expect("create");
        file.write_all(&contents(seed)).expect("write");
        file.sync_all().expect("fsync");
        fs::rename(mount.join("new"), mount.join(number.to_string())).expect("rename");
        self.0.insert(number, seed);
    }

    fn check(&self, mount: &Path, number: u64) {
        let bytes = fs::read(mount.join(number.to_string())).expect("read");
        assert!(bytes == contents(self.0[&number]), "file {number} has the wrong contents");
    }
}
