//! Benchmark workloads that call `fsync` after every write.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use super::content::{BLOCK, PAGE, Pages, ensure, verify};
use super::run::Run;

const PAGES: u64 = (BLOCK / PAGE) as u64;

pub(crate) fn overwrite(run: &mut Run) -> io::Result<()> {
    let file = new_file(run, "data", &mut Pages::new(BLOCK, run.seed))?;
    let seed = run.seed + 1;
    run.repeat(1, u64::MAX, |_| {
        let mut page = Pages::new(PAGE, seed);
        let file = &file;
        Ok(move |index| {
            file.write_all_at(page.stamped(index % PAGES), index % PAGES * PAGE as u64)?;
            file.sync_all()
        })
    })?;
    verify_page(&file, seed, 0)
}

pub(crate) fn append(run: &mut Run) -> io::Result<()> {
    let file = new_file(run, "log", &mut Pages::new(0, 0))?;
    let seed = run.seed;
    run.repeat(1, u64::MAX, |_| {
        let mut page = Pages::new(PAGE, seed);
        let mut file = &file;
        Ok(move |index| {
            file.write_all(page.stamped(index))?;
            file.sync_all()
        })
    })?;
    let length = file.metadata()?.len();
    ensure(length == run.sample.operations * PAGE as u64, || format!("wrong file size: {length}"))?;
    verify_page(&file, seed, run.sample.operations - 1)
}

/// Mimics a one-row SQLite update, which first saves the old page in a rollback journal.
pub(crate) fn transaction(run: &mut Run) -> io::Result<()> {
    let database = new_file(run, "database", &mut Pages::new(BLOCK, run.seed))?;
    let journal = run.directory.join("database-journal");
    let seed = run.seed + 1;
    run.repeat(1, u64::MAX, |_| {
        let mut page = Pages::new(PAGE, seed);
        let journal = &journal;
        let database = &database;
        Ok(move |index| {
            let page = page.stamped(index % PAGES);
            let mut saved = OpenOptions::new().write(true).create_new(true).open(journal)?;
            saved.write_all(&page[..512])?;
            saved.write_all(page)?;
            saved.sync_all()?;
            database.write_all_at(page, index % PAGES * PAGE as u64)?;
            database.sync_all()?;
            drop(saved);
            fs::remove_file(journal)
        })
    })?;
    ensure(!journal.exists(), || "removed journal still exists".to_string())?;
    verify_page(&database, seed, 0)
}

fn new_file(run: &Run, name: &str, content: &mut Pages) -> io::Result<File> {
    let path = run.directory.join(name);
    let mut file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
    file.write_all(content.stamped(0))?;
    file.sync_all()?;
    Ok(file)
}

fn verify_page(file: &File, seed: u64, page: u64) -> io::Result<()> {
    let mut bytes = [0; PAGE];
    file.read_exact_at(&mut bytes, page * PAGE as u64)?;
    verify(&bytes, seed, page)
}
