//! Benchmark workloads on large files: sequential writes, sequential reads and random reads.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use dfs_proto::random::Random;
use dfs_proto::time::Time;

use super::content::{BLOCK, PAGE, Pages, ensure, verify};
use super::run::{Run, in_threads};

/// Number of large files, and of streams in the parallel workloads.
const FILES: u64 = 4;
const PAGES_PER_BLOCK: u64 = (BLOCK / PAGE) as u64;
/// Number of pages that each random reader reads before its sequence repeats.
const RANDOM_READS: u64 = 4096;

pub(crate) fn write(run: &mut Run) -> io::Result<()> {
    write_streams(run, 1, FILES * run.plan.sizes.blocks)
}

pub(crate) fn write_4(run: &mut Run) -> io::Result<()> {
    write_streams(run, FILES, run.plan.sizes.blocks)
}

fn write_streams(run: &mut Run, streams: u64, blocks: u64) -> io::Result<()> {
    while run.should_continue() {
        let directory = run.directory.clone();
        let content = Pages::new(BLOCK, run.seed + run.sample.operations);
        run.timed(|| write_files(&directory, streams, blocks, &content))?;
        for stream in 0..streams {
            let path = path(&directory, stream);
            let length = fs::metadata(&path)?.len();
            ensure(length == blocks * BLOCK as u64, || format!("wrong file size: {length} bytes"))?;
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Writes and syncs `files` files in parallel. Returns the total number of blocks written.
fn write_files(directory: &Path, files: u64, blocks: u64, content: &Pages) -> io::Result<u64> {
    in_threads(files, blocks, Time::NEVER, |stream| {
        let mut file = File::create_new(path(directory, stream))?;
        let mut content = content.for_file(content.file + stream);
        Ok(move |block| {
            file.write_all(content.stamped(block * PAGES_PER_BLOCK))?;
            if block + 1 == blocks { file.sync_all() } else { Ok(()) }
        })
    })
}

fn path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("large{number}"))
}

/// Opens the large files for reading, creating them on first use.
fn fixture_files(run: &Run) -> io::Result<Vec<File>> {
    let directory = run.fixtures.join("large");
    if !directory.exists() {
        fs::create_dir(&directory)?;
        write_files(&directory, FILES, run.plan.sizes.blocks, &Pages::new(BLOCK, 0))?;
    }
    (0..FILES).map(|number| File::open(path(&directory, number))).collect()
}

/// Reads all files one after the other.
pub(crate) fn read(run: &mut Run) -> io::Result<()> {
    let files = fixture_files(run)?;
    let blocks = run.plan.sizes.blocks;
    run.repeat_reads(1, FILES * blocks, |_| {
        let mut buffer = vec![0; BLOCK];
        let files = &files;
        Ok(move |index| {
            read_at(files, index / blocks, index % blocks * PAGES_PER_BLOCK, &mut buffer)
        })
    })
}

/// Reads the files in parallel, one stream per file.
pub(crate) fn read_4(run: &mut Run) -> io::Result<()> {
    let files = fixture_files(run)?;
    run.repeat_reads(FILES, run.plan.sizes.blocks, |stream| {
        let mut buffer = vec![0; BLOCK];
        let files = &files;
        Ok(move |block| read_at(files, stream, block * PAGES_PER_BLOCK, &mut buffer))
    })
}

pub(crate) fn random(run: &mut Run) -> io::Result<()> {
    read_randomly(run, 1)
}

pub(crate) fn random_16(run: &mut Run) -> io::Result<()> {
    read_randomly(run, 16)
}

fn read_randomly(run: &mut Run, readers: u64) -> io::Result<()> {
    let files = fixture_files(run)?;
    let pages = run.plan.sizes.blocks * PAGES_PER_BLOCK;
    run.repeat_reads(readers, RANDOM_READS, |reader| {
        let mut buffer = vec![0; PAGE];
        let files = &files;
        Ok(move |index| {
            // Seed with the index, so that the timed pass reads the same pages as the warm-up.
            let mut random = Random::new(reader * RANDOM_READS + index);
            read_at(files, random.below(FILES), random.below(pages), &mut buffer)
        })
    })
}

fn read_at(files: &[File], file: u64, page: u64, buffer: &mut [u8]) -> io::Result<()> {
    files[file as usize].read_exact_at(buffer, page * PAGE as u64)?;
    verify(buffer, file, page)
}
