//! Readers that take no lock and keep their descriptors open while a file changes, like `tail -f`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU8, AtomicUsize};
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_test_support::{require, wait_until};
use nix::fcntl::OFlag;

use super::contention::{Actor, pause, race, rounds};
use super::{APPEND, Mounts, assert_same, open, read};

const READERS: usize = 3;
/// Larger than any file here.
const READ_BYTES: usize = 64 << 10;

/// The writer is always on mount 0.
#[derive(Debug)]
struct Variant {
    writer: OFlag,
    reader_mount: usize,
}

impl Variant {
    fn all(writers: &[OFlag], reader_mounts: &[usize]) -> Vec<Self> {
        let on = |&reader_mount| writers.iter().map(move |&writer| Self { writer, reader_mount });
        reader_mounts.iter().flat_map(on).collect()
    }

    /// Opens the writer and the readers. The last reader comes after the writer, which may change
    /// how it is cached.
    fn open(&self, paths: &[PathBuf; 2], reader_flags: OFlag) -> (File, Vec<File>) {
        let reader = || open(&paths[self.reader_mount], reader_flags).unwrap();
        let mut readers: Vec<File> = (1..READERS).map(|_| reader()).collect();
        let writer = open(&paths[0], self.writer).unwrap();
        readers.push(reader());
        (writer, readers)
    }

    fn watched<'a>(&self, paths: &'a [PathBuf; 2]) -> &'a [PathBuf] {
        std::slice::from_ref(&paths[self.reader_mount])
    }
}

/// Near the end, the log is rotated by renaming a new file over it.
fn follow_appends(mounts: &Mounts, variant: &Variant, random: &mut Random) {
    const RECORDS: usize = 80;
    let content: &Vec<u8> = &(1..=251).cycle().take(READ_BYTES).collect();
    let written = &AtomicUsize::new(10);
    let paths = mounts.new_cached_file(&content[..10]);
    let [replacement, _] = mounts.new_file(b"");
    let (writer, readers) = variant.open(&paths, OFlag::O_RDONLY);
    let followers = readers.iter().map(|reader| -> Actor {
        let mut offset = 0;
        Box::new(move |_| {
            let completed = written.load(SeqCst);
            let found = read(reader, offset, READ_BYTES).unwrap();
            let end = completed.max(offset + found.len());
            assert_same(&found, &content[offset..end], &format!("read from {offset}"));
            offset = end;
        })
    });
    race(random, variant.watched(&paths), followers.collect(), |random| {
        for record in 0..RECORDS {
            let start = written.load(SeqCst);
            let end = start + 20 + random.below(200) as usize;
            writer.write_all_at(&content[start..end], start as u64).unwrap();
            written.store(end, SeqCst);
            if record == RECORDS * 7 / 8 {
                fs::rename(&replacement, &paths[0]).unwrap();
            }
            pause(random);
        }
    });
    for reader in &readers {
        let found = read(reader, 0, READ_BYTES).unwrap();
        assert_same(&found, &content[..written.load(SeqCst)], "the whole log");
    }
}

#[test]
fn followers_see_local_appends() {
    require!(Fuse);
    let mounts = Mounts::new();
    let variants = Variant::all(&[APPEND, OFlag::O_WRONLY, OFlag::O_RDWR], &[0]);
    rounds(&variants, |variant, random| follow_appends(&mounts, variant, random));
}

#[test]
fn followers_see_remote_appends() {
    require!(Fuse);
    let mounts = Mounts::new();
    let variants = Variant::all(&[APPEND, OFlag::O_RDWR], &[1]);
    rounds(&variants, |variant, random| follow_appends(&mounts, variant, random));
}

/// Reads a file whose bytes hold the number of the version that wrote them. Each must come from the
/// last version that was `completed` before the read, or from one that was started by its end.
fn read_current(reader: &File, completed: &AtomicU8) -> Vec<u8> {
    let oldest = completed.load(SeqCst);
    let found = read(reader, 0, READ_BYTES).unwrap();
    let allowed = oldest..=completed.load(SeqCst) + 1;
    if let Some(at) = found.iter().position(|byte| !allowed.contains(byte)) {
        panic!("byte {at} of {} is {}, expected {allowed:?}", found.len(), found[at]);
    }
    found
}

#[test]
fn readers_see_completed_overwrites() {
    require!(Fuse);
    const SIZE: usize = 10_000;
    let mounts = Mounts::new();
    rounds(&Variant::all(&[OFlag::O_WRONLY, OFlag::O_RDWR], &[0, 1]), |variant, random| {
        let paths = mounts.new_cached_file(&[1; SIZE]);
        let (writer, readers) = variant.open(&paths, OFlag::O_RDONLY);
        let completed = &AtomicU8::new(1);
        let check = |reader| assert_eq!(read_current(reader, completed).len(), SIZE);
        let others = readers.iter().map(|reader| -> Actor { Box::new(move |_| check(reader)) });
        race(random, variant.watched(&paths), others.collect(), |random| {
            for version in 2..40 {
                writer.write_all_at(&[version; SIZE], 0).unwrap();
                completed.store(version, SeqCst);
                check(&readers[0]);
                pause(random);
            }
        });
    });
}

/// Rotates a log by truncating it, as logrotate's `copytruncate` does. No read may fail, and all
/// followers must catch up. Only cached reads may return stale data until they have.
fn follow_truncations(mounts: &Mounts, reader_flags: OFlag) {
    const RECORDS: usize = 3;
    let is_exact = mounts.is_uncached || reader_flags.contains(OFlag::O_DIRECT);
    let record = |version: u8| vec![version; 1 + usize::from(version) * 1777 % 3000];
    rounds(&Variant::all(&[APPEND], &[0, 1]), |variant, random| {
        let paths = mounts.new_cached_file(&record(1));
        let (writer, readers) = variant.open(&paths, reader_flags);
        let current = &AtomicU8::new(1);
        let caught_up: [AtomicU8; READERS] = Default::default();
        let followers = readers.iter().zip(&caught_up).map(|(reader, caught_up)| -> Actor {
            Box::new(move |_| {
                let version = current.load(SeqCst);
                let found = if is_exact {
                    read_current(reader, current)
                } else {
                    read(reader, 0, READ_BYTES).unwrap()
                };
                if found == record(version).repeat(RECORDS) {
                    caught_up.store(version, SeqCst);
                }
            })
        });
        race(random, variant.watched(&paths), followers.collect(), |random| {
            for version in 2..=16 {
                writer.set_len(0).unwrap();
                current.store(version, SeqCst);
                for _ in 0..RECORDS {
                    writer.write_all_at(&record(version), 0).unwrap();
                    pause(random);
                }
                if version % 4 == 0 {
                    wait_until(Duration::from_secs(15), "all followers have read the log", || {
                        caught_up.iter().all(|seen| seen.load(SeqCst) == version)
                    });
                }
            }
        });
    });
}

#[test]
fn followers_survive_truncation() {
    require!(Fuse);
    follow_truncations(&Mounts::new(), OFlag::O_RDONLY);
}

#[test]
fn direct_reads_are_exact_during_truncation() {
    require!(Fuse);
    follow_truncations(&Mounts::new(), OFlag::O_DIRECT);
}

#[test]
fn nocache_reads_are_exact_during_truncation() {
    require!(Fuse);
    follow_truncations(&Mounts::uncached(), OFlag::O_RDONLY);
}
