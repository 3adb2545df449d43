//! Benchmark workloads on small files and metadata. Each file is one page, stamped with the file's
//! index as its page number.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use super::content::{PAGE, Pages, ensure, verify};
use super::run::Run;
use super::trees::count;
use crate::interrupt;

const FILES_PER_DIRECTORY: u64 = 1000;
/// Number of files that `rename` moves back and forth.
const RENAMED: u64 = 100;

pub(crate) fn create(run: &mut Run) -> io::Result<()> {
    create_in_threads(run, 1)
}

pub(crate) fn create_8(run: &mut Run) -> io::Result<()> {
    create_in_threads(run, 8)
}

/// Each thread fills its own directories.
fn create_in_threads(run: &mut Run, threads: u64) -> io::Result<()> {
    let root = run.directory.clone();
    let seed = run.seed;
    run.repeat(threads, run.plan.sizes.created_max / threads, |thread| {
        let mut page = Pages::new(PAGE, seed + thread);
        let mut directory = PathBuf::new();
        let root = &root;
        Ok(move |index| {
            if index % FILES_PER_DIRECTORY == 0 {
                directory = root.join(format!("{thread}-{index}"));
                fs::create_dir(&directory)?;
            }
            create_file(&directory.join(format!("f{index}")), page.stamped(index))
        })
    })?;
    let found = count(&run.directory)?;
    ensure(found == run.sample.operations, || format!("{found} files were created"))
}

fn create_file(path: &Path, content: &[u8]) -> io::Result<()> {
    OpenOptions::new().write(true).create_new(true).open(path)?.write_all(content)
}

pub(crate) fn unlink(run: &mut Run) -> io::Result<()> {
    let mut files = run.plan.sizes.files;
    let mut page = Pages::new(PAGE, run.seed);
    while run.should_continue() {
        let paths: Vec<PathBuf> =
            (0..files).map(|index| run.directory.join(format!("f{index}"))).collect();
        for (path, index) in paths.iter().zip(0..) {
            interrupt::check_io()?;
            create_file(path, page.stamped(index))?;
        }
        run.timed(|| {
            for path in &paths {
                interrupt::check_io()?;
                fs::remove_file(path)?;
            }
            Ok(files)
        })?;
        // Grow the batch, because a small one is too fast to time accurately.
        files = (files * 2).min(run.plan.sizes.created_max);
    }
    let left = count(&run.directory)?;
    ensure(left == 0, || format!("{left} files are left"))
}

pub(crate) fn mkdir(run: &mut Run) -> io::Result<()> {
    let root = run.directory.clone();
    run.repeat(1, u64::MAX, |_| {
        Ok(|index| {
            let directory = root.join(format!("d{index}"));
            fs::create_dir(&directory)?;
            fs::remove_dir(&directory)
        })
    })?;
    let left = fs::read_dir(&run.directory)?.count();
    ensure(left == 0, || format!("{left} directories are left"))
}

pub(crate) fn rename(run: &mut Run) -> io::Result<()> {
    let root = run.directory.clone();
    let paths: Vec<[PathBuf; 2]> = (0..RENAMED)
        .map(|index| [root.join(format!("one{index}")), root.join(format!("two{index}"))])
        .collect();
    paths.iter().try_for_each(|[one, _]| create_file(one, b""))?;
    run.repeat(1, u64::MAX, |_| {
        Ok(|index: u64| {
            let [one, two] = &paths[(index % RENAMED) as usize];
            // Even passes rename all files one way, odd passes rename them back.
            if (index / RENAMED).is_multiple_of(2) {
                fs::rename(one, two)
            } else {
                fs::rename(two, one)
            }
        })
    })?;
    let found = count(&run.directory)?;
    ensure(found == RENAMED, || format!("{found} of {RENAMED} files are left"))
}

/// Returns a directory of small files to read, creating it on first use.
fn fixture_files(run: &Run) -> io::Result<PathBuf> {
    let directory = run.fixtures.join("files");
    if !directory.exists() {
        fs::create_dir(&directory)?;
        let mut page = Pages::new(PAGE, 0);
        for index in 0..run.plan.sizes.files {
            interrupt::check_io()?;
            create_file(&directory.join(format!("f{index}")), page.stamped(index))?;
        }
    }
    Ok(directory)
}

pub(crate) fn stat(run: &mut Run) -> io::Result<()> {
    let directory = fixture_files(run)?;
    run.repeat_reads(1, run.plan.sizes.files, |_| {
        Ok(|index| verify_length(&fs::metadata(directory.join(format!("f{index}")))?))
    })
}

fn verify_length(found: &fs::Metadata) -> io::Result<()> {
    ensure(found.len() == PAGE as u64, || format!("wrong file size: {} bytes", found.len()))
}

pub(crate) fn list(run: &mut Run) -> io::Result<()> {
    let directory = fixture_files(run)?;
    let files = run.plan.sizes.files;
    run.repeat_reads(1, files, |_| {
        let mut listing = fs::read_dir(&directory)?;
        let directory = &directory;
        Ok(move |index| {
            if index == 0 {
                listing = fs::read_dir(directory)?;
            }
            let entry = listing.next().ok_or_else(|| io::Error::other("listing too short"))??;
            verify_length(&entry.metadata()?)?;
            ensure(index + 1 < files || listing.next().is_none(), || "listing too long".to_string())
        })
    })
}

pub(crate) fn read_small(run: &mut Run) -> io::Result<()> {
    let directory = fixture_files(run)?;
    run.repeat_reads(1, run.plan.sizes.files, |_| {
        let mut content = Vec::with_capacity(2 * PAGE);
        let directory = &directory;
        Ok(move |index| {
            content.clear();
            File::open(directory.join(format!("f{index}")))?.read_to_end(&mut content)?;
            verify(&content, 0, index)?;
            ensure(content.len() == PAGE, || format!("wrong file size: {} bytes", content.len()))
        })
    })
}
