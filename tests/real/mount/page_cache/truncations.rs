//! Once another mount's truncation has returned, open descriptors see the new size, with or without
//! a lock.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use dfs_test_support::posix::flock;
use dfs_test_support::{require, wait_until};
use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount, umount};

use super::contention::{Actor, race, rounds};
use super::{Mounts, assert_same, open, read};

const READERS: usize = 3;
const READ_BYTES: usize = 64 << 10;

fn content(version: u8) -> Vec<u8> {
    vec![version; 1 + usize::from(version) * 7777 % 12_000]
}

fn rewrite(writer: &File, version: u8) {
    writer.set_len(0).unwrap();
    writer.write_all_at(&content(version), 0).unwrap();
}

/// Like [`Mounts::new_cached_file`], in the root directory, whose lock the mount may need.
fn new_file_in_root(mounts: &Mounts) -> [PathBuf; 2] {
    let paths = mounts.new_cached_file(&content(1));
    let moved = paths.clone().map(|path| path.parent().unwrap().with_extension("file"));
    fs::rename(&paths[0], &moved[0]).unwrap();
    moved
}

fn read_after_rewrites(mounts: &Mounts) {
    rounds(&["subdirectory", "root"], |place, random| {
        let paths = match *place {
            "root" => new_file_in_root(mounts),
            _ => mounts.new_cached_file(&content(1)),
        };
        let readers = [(); READERS].map(|()| open(&paths[1], OFlag::O_RDONLY).unwrap());
        let writer = open(&paths[0], OFlag::O_WRONLY).unwrap();
        let (started, completed) = (&AtomicU8::new(1), &AtomicU8::new(1));
        let seen: [AtomicU8; READERS] = Default::default();
        let others = readers.iter().zip(&seen).map(|(mut reader, seen)| -> Actor {
            Box::new(move |random| {
                let version = completed.load(SeqCst);
                let end = random.chance(1, 4).then(|| reader.seek(SeekFrom::End(0)).unwrap());
                let found = read(reader, 0, READ_BYTES).unwrap();
                if started.load(SeqCst) == version {
                    seen.store(version, SeqCst);
                    assert_same(&found, &content(version), "a read after a rewrite");
                    assert_eq!(end.unwrap_or(found.len() as u64), found.len() as u64, "lseek");
                }
            })
        });
        race(random, &paths[1..], others.collect(), |_| {
            for version in 2..30 {
                started.store(version, SeqCst);
                rewrite(&writer, version);
                completed.store(version, SeqCst);
                wait_until(Duration::from_secs(15), "all readers have read", || {
                    seen.iter().all(|seen| seen.load(SeqCst) == version)
                });
            }
        });
    });
}

#[test]
fn readers_see_completed_rewrites() {
    require!(Fuse);
    read_after_rewrites(&Mounts::new());
}

#[test]
fn hidden_readers_see_completed_rewrites() {
    require!(Fuse);
    read_after_rewrites(&Mounts::blind());
}

#[test]
fn size_is_lowered_without_a_name_and_despite_a_busy_writer() {
    require!(Fuse);
    let mounts = Mounts::blind();
    rounds(&[OFlag::O_RDWR, OFlag::O_WRONLY], |flags, random| {
        let paths = mounts.new_cached_file(&[1; 20_000]);
        let mut reader = open(&paths[1], OFlag::O_RDONLY).unwrap();
        let local = open(&paths[1], *flags).unwrap();
        let remote = open(&paths[0], OFlag::O_WRONLY).unwrap();
        fs::remove_file(&paths[0]).unwrap();
        let write: Actor = Box::new(|_| (0..50).for_each(|_| local.write_all_at(&[1], 0).unwrap()));
        race(random, &[], vec![write], |_| {
            for size in (1..20).rev().map(|step| step * 1000) {
                remote.set_len(size).unwrap();
                assert_eq!(reader.seek(SeekFrom::End(0)).unwrap(), size);
                assert_same(
                    &read(&reader, 0, READ_BYTES).unwrap(),
                    &vec![1; size as usize],
                    "read",
                );
            }
        });
    });
    assert!(!mounts.mounts[1].log_text().contains("cannot reach"));
}

/// The mount cannot tell that the hidden writer has finished, so each grant awaits the inode lock.
#[test]
fn hidden_lock_holders_see_rewrites() {
    require!(Fuse);
    let mounts = Mounts::blind();
    let files = new_file_in_root(&mounts).map(|path| open(&path, OFlag::O_RDWR).unwrap());
    for (version, file) in (1..40).zip(files.iter().cycle()) {
        flock(file, libc::LOCK_EX).unwrap();
        assert_same(&read(file, 0, READ_BYTES).unwrap(), &content(version), "a locked read");
        rewrite(file, version + 1);
        flock(file, libc::LOCK_UN).unwrap();
    }
    assert!(mounts.mounts.iter().all(|mount| !mount.log_text().contains("cannot reach")));
    assert!(mounts.mounts[1].report()["removexattr"] > 0, "the lock was never awaited");
}

#[test]
fn descriptors_keep_working_below_a_covered_mount_point() {
    require!(Fuse);
    let mounts = Mounts::new();
    let paths = mounts.new_cached_file(&content(1));
    let reader = open(&paths[1], OFlag::O_RDONLY).unwrap();
    let writer = open(&paths[0], OFlag::O_WRONLY).unwrap();
    let point = mounts.mounts[1].path();
    mount(Some("tmpfs"), point, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    let results = Vec::from_iter((2..10).map(|version| {
        rewrite(&writer, version);
        (version, reader.metadata().and_then(|_| read(&reader, 0, READ_BYTES)))
    }));
    umount(point).unwrap();
    for (version, found) in results {
        assert_same(&found.unwrap(), &content(version), "a read after fstat");
    }
}
