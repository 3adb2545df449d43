//! Cold-cache read workloads for `dfs-bench compare --cold`. Every run uses a fresh mount.
//!
//! `dfs bench --cold`, in contrast, drops only the kernel's caches. The data is in RAM on the nodes
//! and in the baseline's tmpfs, and the constants below give its shape.
//!
//! A random read travels from the application through the mount to a node and back, waking a
//! process at each hop. On a virtual machine, waking an idle CPU can dominate.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use dfs_proto::random::Random;
use dfs_test_support::Mount;

use crate::harness::{Result, median, unmount};

/// How often each workload runs on each file system.
const ROUNDS: usize = 5;
/// Number and size of the files in the flat directory.
const FILES: usize = 4000;
const FILE_BYTES: usize = 4 << 10;
/// Shape of the directory tree. File sizes are uniformly distributed below the limit.
const DIRECTORIES: usize = 400;
const FILES_PER_DIRECTORY: usize = 10;
const TREE_FILE_BYTES: u64 = 12_000;
/// Shape of the data set that is visited in random order, without a listing.
const SHUFFLED_FILES: usize = 1500;
const SHUFFLED_DIRECTORIES: usize = 50;
const LARGE_MIB: usize = 512;
/// Number of random page reads in the large file.
const PAGES: usize = 8000;
const PAGE_BYTES: usize = 4 << 10;

/// A file system to measure: its name, and how to mount it.
pub type Target<'a> = (&'a str, Box<dyn Fn() -> Mount + 'a>);

/// A label, a unit, and a function that runs the workload and returns the number of units.
type Workload = (&'static str, &'static str, fn(&Path) -> Result<usize>);

const WORKLOADS: [Workload; 9] = [
    ("stat small files", "files/s", stat_all),
    ("open, read, close small files", "files/s", |root| read_files(root, 1)),
    ("the same, 8 threads", "files/s", |root| read_files(root, 8)),
    ("read all files of a tree", "files/s", |root| read_tree(&root.join("tree"))),
    ("stat shuffled files", "files/s", |root| visit_shuffled(root, fs::metadata)),
    ("read shuffled files", "files/s", |root| visit_shuffled(root, fs::read)),
    ("read 4 KiB at random offsets", "pages/s", |root| read_pages(root, 1)),
    ("the same, 16 threads", "pages/s", |root| read_pages(root, 16)),
    ("read a large file", "MiB/s", read_large),
];

/// Writes the same files to all targets, then runs each workload on them alternately. Prints the
/// median throughput, and the first target's speedup over each of the others.
pub fn measure(targets: &[Target]) -> Result<()> {
    for (_, mount) in targets {
        let mount = mount();
        fill(mount.path())?;
        unmount(mount)?;
    }
    let names: String = targets.iter().map(|(name, _)| format!("{name:>14}")).collect();
    println!("{:<32}{names}{:8}{}", "", "", "   ratio".repeat(targets.len() - 1));
    for (name, unit, run) in WORKLOADS {
        let mut speeds = vec![Vec::new(); targets.len()];
        for _ in 0..ROUNDS {
            for ((_, mount), speeds) in targets.iter().zip(&mut speeds) {
                let mount = mount();
                let started = Instant::now();
                let count = run(mount.path())? as f64;
                speeds.push(count / started.elapsed().as_secs_f64());
                unmount(mount)?;
            }
        }
        let cells = speeds.iter().map(|speeds| format!("{:>14.0}", median(speeds.iter().copied())));
        let ratios = speeds[1..].iter().map(|others| {
            let ratios: Vec<f64> = speeds[0].iter().zip(others).map(|(a, b)| a / b).collect();
            format!("{:>8.2}", median(ratios))
        });
        let cells = cells.collect::<String>();
        let ratios = ratios.collect::<String>();
        println!("{name:<32}{cells} {unit:<7}{ratios}");
    }
    Ok(())
}

fn fill(root: &Path) -> Result<()> {
    let mut random = Random::new(1);
    fs::create_dir(root.join("small"))?;
    for number in 0..FILES {
        fs::write(small(root, number), random.bytes(FILE_BYTES))?;
    }
    for directory in 0..DIRECTORIES {
        let directory = root.join(format!("tree/{directory:03}"));
        fs::create_dir_all(&directory)?;
        for number in 0..FILES_PER_DIRECTORY {
            let length = random.below(TREE_FILE_BYTES) as usize;
            fs::write(directory.join(number.to_string()), random.bytes(length))?;
        }
    }
    for directory in 0..SHUFFLED_DIRECTORIES {
        fs::create_dir_all(root.join(format!("shuffled/{directory}")))?;
    }
    for number in 0..SHUFFLED_FILES {
        fs::write(shuffled(root, number), random.bytes(FILE_BYTES))?;
    }
    let large = File::create(root.join("large"))?;
    for number in 0..LARGE_MIB {
        large.write_all_at(&random.bytes(1 << 20), (number as u64) << 20)?;
    }
    large.sync_all()?;
    Ok(())
}

fn small(root: &Path, number: usize) -> PathBuf {
    root.join(format!("small/{number:04}"))
}

fn shuffled(root: &Path, number: usize) -> PathBuf {
    root.join(format!("shuffled/{}/{number}", number % SHUFFLED_DIRECTORIES))
}

fn visit_shuffled<T>(root: &Path, visit: fn(PathBuf) -> std::io::Result<T>) -> Result<usize> {
    let mut random = Random::new(1);
    let mut order = Vec::from_iter(0..SHUFFLED_FILES);
    order.sort_by_cached_key(|_| random.next());
    order.into_iter().try_for_each(|number| visit(shuffled(root, number)).map(drop))?;
    Ok(SHUFFLED_FILES)
}

fn stat_all(root: &Path) -> Result<usize> {
    (0..FILES).try_for_each(|number| fs::metadata(small(root, number)).map(drop))?;
    Ok(FILES)
}

fn read_files(root: &Path, threads: usize) -> Result<usize> {
    // Like a real application, list the directory first.
    let mut names: Vec<PathBuf> =
        fs::read_dir(root.join("small"))?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    names.sort();
    in_threads(threads, |thread| {
        names.iter().skip(thread).step_by(threads).try_for_each(|name| fs::read(name).map(drop))
    })?;
    Ok(names.len())
}

fn read_tree(directory: &Path) -> Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            count += read_tree(&entry.path())?;
        } else {
            fs::read(entry.path())?;
            count += 1;
        }
    }
    Ok(count)
}

fn read_pages(root: &Path, threads: usize) -> Result<usize> {
    let large = File::open(root.join("large"))?;
    in_threads(threads, |thread| {
        let mut random = Random::new(thread as u64);
        let mut page = [0; PAGE_BYTES];
        (0..PAGES / threads).try_for_each(|_| {
            let at = random.below((LARGE_MIB << 20) as u64 / PAGE_BYTES as u64);
            large.read_exact_at(&mut page, at * PAGE_BYTES as u64)
        })
    })?;
    Ok(PAGES)
}

fn read_large(root: &Path) -> Result<usize> {
    let mut large = File::open(root.join("large"))?;
    let mut buffer = vec![0; 1 << 20];
    while large.read(&mut buffer)? > 0 {}
    Ok(LARGE_MIB)
}

/// Runs `work` on `threads` threads, passing each its index.
fn in_threads(
    threads: usize,
    work: impl Fn(usize) -> std::io::Result<()> + Sync,
) -> std::io::Result<()> {
    thread::scope(|scope| {
        let work = &work;
        let running: Vec<_> =
            (0..threads).map(|thread| scope.spawn(move || work(thread))).collect();
        running.into_iter().try_for_each(|thread| thread.join().expect("a reader panicked"))
    })
}
