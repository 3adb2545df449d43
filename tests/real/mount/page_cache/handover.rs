//! Writers that share a file: each sees what the previous one left, and no write is undone.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Barrier, Mutex};
use std::thread::sleep;
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_test_support::mapping::{MapMode, Mapping, send_from};
use dfs_test_support::posix::flock;
use dfs_test_support::{SetOnDrop, kernel_is_at_least, require};
use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::contention::{Actor, pause, race, rounds, starve};
use super::{APPEND, Mounts, assert_same, open, read};

const REWRITE_BYTES: usize = 6000;

#[derive(Clone, Copy, Debug)]
enum Lock {
    Flock,
    /// An open file description lock on the whole file.
    Range,
}

impl Lock {
    fn hold(self, file: &File) -> Held<'_> {
        self.set(file, libc::F_WRLCK);
        Held(self, file)
    }

    fn set(self, file: &File, mode: i32) {
        let range = libc::flock { l_type: mode as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
        match self {
            Lock::Flock if mode == libc::F_UNLCK => flock(file, libc::LOCK_UN).unwrap(),
            Lock::Flock => flock(file, libc::LOCK_EX).unwrap(),
            Lock::Range => _ = fcntl(file, FcntlArg::F_OFD_SETLKW(&range)).unwrap(),
        }
    }
}

/// Unlocks on drop, so that a failed assertion does not block the other threads.
struct Held<'a>(Lock, &'a File);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.set(self.1, libc::F_UNLCK);
    }
}

/// A way to observe a file. A round uses only one, because each refreshes the cache for the others.
#[derive(Clone, Copy, Debug)]
enum Probe {
    Read,
    Stat,
    SeekEnd,
    Sendfile,
    Load,
}

const PROBES: [Probe; 5] = [Probe::Read, Probe::Stat, Probe::SeekEnd, Probe::Sendfile, Probe::Load];

impl Probe {
    fn check(self, mut file: &File, content: &[u8]) {
        let size = content.len();
        let found = match self {
            Probe::Stat => return assert_eq!(file.metadata().unwrap().len(), size as u64),
            Probe::SeekEnd => return assert_eq!(file.seek(SeekFrom::End(0)).unwrap(), size as u64),
            Probe::Read => read(file, 0, 2 * REWRITE_BYTES),
            Probe::Sendfile => send_from(file, 0, 2 * REWRITE_BYTES),
            Probe::Load => Mapping::new(file, size, MapMode::PrivateRead).unwrap().load(0, size),
        };
        assert_same(&found.unwrap(), content, "the previous rewrite");
    }
}

/// Replaces the file's `content` with other bytes of another length.
fn rewrite(file: &File, content: &mut Vec<u8>, random: &mut Random) {
    *content = vec![content[0] % 255 + 1; 1 + random.below(REWRITE_BYTES as u64) as usize];
    file.set_len(if random.chance(3, 4) { 0 } else { content.len() as u64 }).unwrap();
    file.write_all_at(content, 0).unwrap();
    if random.chance(1, 2) {
        file.sync_all().unwrap();
    }
}

fn rewrite_under_locks(mounts: &Mounts, probes: &[Probe]) {
    rounds(probes, |probe, random| {
        let lock = if random.chance(1, 2) { Lock::Flock } else { Lock::Range };
        let paths = mounts.new_cached_file(&[1; 3000]);
        let content = Mutex::new(vec![1; 3000]);
        let files = [0, 1, 0, 1].map(|mount| open(&paths[mount], OFlag::O_RDWR).unwrap());
        let update = &|file: &File, random: &mut Random| {
            let _held = lock.hold(file);
            let mut content = content.try_lock().expect("the previous holder has finished");
            probe.check(file, &content);
            rewrite(file, &mut content, random);
        };
        let others =
            files[1..].iter().map(|file| -> Actor { Box::new(move |random| update(file, random)) });
        race(random, &paths, others.collect(), |random| {
            (0..10).for_each(|_| update(&files[0], random));
        });
        for path in &paths {
            assert_same(&fs::read(path).unwrap(), &content.lock().unwrap(), "at the end");
        }
    });
}

#[test]
fn lock_holder_sees_previous_rewrite() {
    require!(Fuse);
    rewrite_under_locks(&Mounts::new(), &[Probe::Read]);
}

#[test]
fn lock_holder_sees_previous_size() {
    require!(Fuse);
    rewrite_under_locks(
        &Mounts::new(),
        &[Probe::Stat, Probe::SeekEnd, Probe::Sendfile, Probe::Load],
    );
}

/// The holder's write makes the file due again, so that another thread's `stat` could start a
/// refresh, which would supersede the reply that lowers the size.
#[test]
fn lock_holder_sees_lowered_size_after_its_own_write() {
    require!(Fuse);
    let mounts = Mounts::new();
    rounds(&[false, true], |&is_starved, random| {
        let paths = mounts.new_cached_file(&[1; 3000]);
        let [first, second] = [0, 1].map(|mount| open(&paths[mount], OFlag::O_RDWR).unwrap());
        race(random, &[], Vec::new(), |_| {
            for _ in 0..10 {
                first.write_all_at(&[1; 11_000], 0).unwrap();
                assert_eq!(second.metadata().unwrap().len(), 11_000);
                first.set_len(100).unwrap();
                let _held = Lock::Flock.hold(&second);
                second.write_all_at(&[1; 10], 100).unwrap();
                let start = Barrier::new(2);
                let prepare = || (is_starved.then(starve), start.wait());
                std::thread::scope(|scope| {
                    scope.spawn(|| (prepare(), fs::metadata(&paths[1]).unwrap()));
                    scope.spawn(|| (prepare(), Probe::SeekEnd.check(&second, &[1; 110])));
                });
            }
        });
    });
}

#[test]
fn nocache_lock_holder_sees_previous_rewrite() {
    require!(Fuse);
    rewrite_under_locks(&Mounts::uncached(), &PROBES);
}

#[test]
fn open_sees_previous_rewrite() {
    require!(Fuse);
    let mounts = Mounts::new();
    rounds(&PROBES, |probe, random| {
        let mut content = vec![1; 3000];
        let paths = mounts.new_cached_file(&content);
        // Unlocked readers keep filling the cache with pages that are about to be stale.
        let readers = paths[..random.below(3) as usize].iter().map(|path| -> Actor {
            let file = File::open(path).unwrap();
            Box::new(move |_| _ = read(&file, 0, REWRITE_BYTES).unwrap())
        });
        race(random, &paths, readers.collect(), |random| {
            for path in paths.iter().cycle().take(20) {
                let file = open(path, OFlag::O_RDWR).unwrap();
                probe.check(&file, &content);
                rewrite(&file, &mut content, random);
            }
        });
    });
}

/// Before Linux 6.16, neither `munmap` nor an invalidation waits for writeback. Scattered pages
/// need one request each, so most are still queued in the kernel at the unlock.
#[test]
fn lock_holder_sees_scattered_stores() {
    require!(Fuse);
    const STRIDE: usize = 8192;
    const SIZE: usize = 600 * STRIDE;
    let mounts = Mounts::new();
    rounds(&[Lock::Range, Lock::Flock], |lock, _| {
        let mut content = vec![1; SIZE];
        let paths = mounts.new_file(&content);
        let [first, second] = paths.each_ref().map(|path| open(path, OFlag::O_RDWR).unwrap());
        // Once both mounts write the file, neither buffers its writes.
        for file in [&second, &first].repeat(4) {
            file.write_all_at(&[1], 0).unwrap();
        }
        let held = lock.hold(&first);
        let mapping = Mapping::new(&first, SIZE, MapMode::SharedWrite).unwrap();
        for offset in (0..SIZE).step_by(STRIDE) {
            mapping.store(offset, &[2]).unwrap();
            content[offset] = 2;
        }
        drop(mapping);
        drop(held);

        let _held = lock.hold(&second);
        let last = SIZE - STRIDE;
        assert_eq!(read(&second, last, 1).unwrap(), [2], "the last store");
        second.write_all_at(&[3], last as u64).unwrap();
        content[last] = 3;
        drop(first);
        assert_same(&fs::read(&paths[1]).unwrap(), &content, "after all writeback");
        fs::remove_file(&paths[0]).unwrap();
    });
}

/// A journal whose header is mapped, and whose records are written to the same page. Another mount
/// writes to later pages instead, because machines cannot share one without a lock.
#[test]
fn mapped_stores_keep_concurrent_writes() {
    require!(Fuse);
    const HEADER: usize = 8;
    const STORES: u8 = 60;
    let mounts = Mounts::new();
    let writers = [(0, APPEND), (0, OFlag::O_WRONLY), (0, OFlag::O_RDWR), (1, APPEND)];
    rounds(&writers, |&(mount, flags), random| {
        let mut content = vec![0; if mount == 0 { HEADER } else { 64 << 10 }];
        let paths = mounts.new_file(&content);
        let file = open(&paths[0], OFlag::O_RDWR).unwrap();
        let writer = open(&paths[mount], flags).unwrap();

        // From Linux 6.17, a writeback can zero the data of a cached, extending write before the
        // mount receives it; see src/doc/reference/caches.md. So the test must start none
        // meanwhile, as `stat`, `msync` and `munmap` do. Neither must the mount.
        let is_exposed = kernel_is_at_least(6, 17) && flags == OFlag::O_RDWR;
        let watched = if is_exposed { &[] } else { &paths[..1] };
        let turns = Mutex::new(());
        let take_turn = || is_exposed.then(|| turns.lock().unwrap());

        let append = |random: &mut Random| {
            let record = [1 + random.below(255) as u8; 21];
            let _turn = take_turn();
            writer.write_all_at(&record, content.len() as u64).unwrap();
            content.extend(record);
        };
        race(random, watched, vec![Box::new(append)], |random| {
            let header = Mapping::new(&file, HEADER, MapMode::SharedWrite).unwrap();
            for version in 1..=STORES {
                assert_eq!(header.load(0, HEADER).unwrap(), [version - 1; HEADER]);
                header.store(0, &[version; HEADER]).unwrap();
                if random.chance(1, 4) {
                    let _turn = take_turn();
                    header.sync().unwrap();
                }
                pause(random);
            }

            let _turn = take_turn();
            drop(header);
        });
        file.sync_all().unwrap();
        content[..HEADER].fill(STORES);
        for (mount, path) in paths.iter().enumerate() {
            assert_same(&fs::read(path).unwrap(), &content, &format!("mount {mount}"));
        }
    });
}

/// A page can be read with a record whose writer has yet to raise the size, and writing that page
/// back zeroes the record. Opening the file for each store leaves times without a mappable handle.
#[test]
fn mapped_stores_keep_appends_of_a_starved_writer() {
    require!(Fuse);
    let mounts = Mounts::new();
    let (cached, direct) = (OFlag::O_RDWR, OFlag::O_RDWR | OFlag::O_DIRECT);
    rounds(&[(cached, false), (direct, false), (cached, true)], |&(flags, reopens), random| {
        let mut content = vec![1; 8];
        let paths = mounts.new_file(&content);
        let writer = open(&paths[0], APPEND).unwrap();
        let kept = (!reopens).then(|| open(&paths[0], flags).unwrap());
        // Before Linux 6.6, a direct handle cannot back a shared mapping.
        let probe =
            kept.as_ref().and_then(|file| Mapping::new(file, 8, MapMode::SharedWrite).err());
        if flags == direct && probe.is_some_and(|error| error.raw_os_error() == Some(libc::ENODEV))
        {
            return;
        }
        let is_done = AtomicBool::new(false);
        let brief_pause = |random: &mut Random| sleep(Duration::from_micros(random.below(500)));
        let mut stores = random.fork();
        std::thread::scope(|scope| {
            // This thread does not share the writer's CPU, so that it can overtake the writer.
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    let opened = reopens.then(|| open(&paths[0], flags).unwrap());
                    let file = kept.as_ref().or(opened.as_ref()).unwrap();
                    let header = Mapping::new(file, 8, MapMode::SharedWrite).unwrap();
                    for _ in 0..=stores.below(6) {
                        header.store(0, &[1 + stores.below(255) as u8]).unwrap();
                        if !reopens && stores.chance(1, 4) {
                            header.sync().unwrap();
                        }
                        brief_pause(&mut stores);
                    }
                    drop((header, opened));
                    pause(&mut stores);
                }
            });
            let _done = SetOnDrop(&is_done);
            race(random, &[&paths[..1]; 3].concat(), Vec::new(), |random| {
                starve();
                for _ in 0..150 {
                    writer.write_all_at(&[2; 21], content.len() as u64).unwrap();
                    content.extend([2; 21]);
                    brief_pause(random);
                }
            });
        });
        assert_same(&fs::read(&paths[1]).unwrap()[1..], &content[1..], "the records");
    });
}

/// A reader of SQLite learns from its mapped index, without another lock, that the database file
/// has changed.
#[test]
fn changed_mapping_shows_earlier_writes_to_other_files() {
    require!(Fuse);
    const LAST: u8 = 100;
    let mounts = Mounts::new();
    let [index, data] = [(); 2].map(|()| {
        mounts.new_cached_file(&[0; 4096]).map(|path| open(&path, OFlag::O_RDWR).unwrap())
    });
    let [index_view, data_view] =
        [&index, &data].map(|files| Mapping::new(&files[1], 4096, MapMode::SharedWrite).unwrap());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for value in 1..=LAST {
                [&data, &index].iter().for_each(|it| it[0].write_all_at(&[value], 0).unwrap());
            }
        });
        while !writer.is_finished() {
            // After a read(2), the mount leaves the file's pages in place for a while.
            read(&data[1], 0, 1).unwrap();
            for _ in 0..20 {
                let [announced, found] = [&index_view, &data_view].map(|it| it.load(0, 1).unwrap());
                assert!(found >= announced, "{found:?} after {announced:?}");
            }
        }
    });
}
