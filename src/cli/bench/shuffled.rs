//! Benchmark workloads that visit another mount's files in random order, as a data loader does.
//! Every pass gets new files, so the measured mount has cached nothing about them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use dfs_proto::random::Random;

use super::content::{PAGE, Pages, ensure, verify};
use super::run::{Run, write_back};
use super::trees::expect_files;
use crate::interrupt;

const DIRECTORIES: u64 = 50;
/// About 150 kB, a typical size for a training image.
const IMAGE_BYTES: usize = 37 * PAGE;

/// The files of one pass.
#[derive(Clone, Copy)]
struct DataSet {
    files: u64,
    file_bytes: usize,
    /// Whether the directories are listed before the timing starts.
    is_listed: bool,
}

impl DataSet {
    fn small(run: &Run) -> Self {
        DataSet { files: run.plan.sizes.tree_files as u64, file_bytes: PAGE, is_listed: false }
    }
}

/// One file of a data set.
struct Item {
    path: PathBuf,
    /// The ID written into each page of the file, which reads verify.
    id: u64,
    bytes: usize,
}

impl Item {
    fn verify_length(&self, length: u64) -> io::Result<()> {
        ensure(length == self.bytes as u64, || format!("wrong file size: {length} bytes"))
    }

    fn read(&self) -> io::Result<()> {
        let content = fs::read(&self.path)?;
        self.verify_length(content.len() as u64)?;
        verify(&content, self.id, 0)
    }
}

pub(crate) fn stat(run: &mut Run) -> io::Result<()> {
    let set = DataSet::small(run);
    visit(run, set, set.files, |item| item.verify_length(fs::metadata(&item.path)?.len()))
}

pub(crate) fn read(run: &mut Run) -> io::Result<()> {
    let set = DataSet::small(run);
    visit(run, set, set.files, Item::read)
}

pub(crate) fn images(run: &mut Run) -> io::Result<()> {
    let set = DataSet { files: run.plan.sizes.files / 2, file_bytes: IMAGE_BYTES, is_listed: true };
    visit(run, set, set.files, Item::read)
}

pub(crate) fn rename(run: &mut Run) -> io::Result<()> {
    let set = DataSet::small(run);
    visit(run, set, set.files, |item| fs::rename(&item.path, item.path.with_extension("done")))
}

pub(crate) fn unlink(run: &mut Run) -> io::Result<()> {
    let set = DataSet::small(run);
    visit(run, set, 0, |item| fs::remove_file(&item.path))
}

/// Times `work` on every file of new data sets, and checks that `files_left` files remain in each.
fn visit(
    run: &mut Run,
    set: DataSet,
    files_left: u64,
    work: fn(&Item) -> io::Result<()>,
) -> io::Result<()> {
    while run.should_continue() {
        let first = run.seed + run.sample.operations;
        let name = format!("set{first}");
        let local = run.directory.join(&name);
        create(&run.remote()?.join(&name), set, first)?;
        let item = |id| Item { path: path_of(&local, id), id, bytes: set.file_bytes };
        let mut items: Vec<Item> = (first..first + set.files).map(item).collect();
        let mut random = Random::new(first);
        items.sort_by_cached_key(|_| random.next());
        if set.is_listed {
            expect_files(&local, set.files)?;
        }
        run.timed(|| {
            items.iter().try_for_each(|item| interrupt::check_io().and_then(|()| work(item)))?;
            Ok(set.files)
        })?;
        expect_files(&local, files_left)?;
        fs::remove_dir_all(local)?;
    }
    Ok(())
}

/// Writes and flushes a data set whose file IDs start at `first`.
fn create(root: &Path, set: DataSet, first: u64) -> io::Result<()> {
    fs::create_dir(root)?;
    (0..DIRECTORIES).try_for_each(|index| fs::create_dir(root.join(format!("d{index}"))))?;
    let mut pages = Pages::new(set.file_bytes, first);
    for id in first..first + set.files {
        interrupt::check_io()?;
        pages.file = id;
        fs::write(path_of(root, id), pages.stamped(0))?;
    }
    write_back(root)
}

fn path_of(root: &Path, id: u64) -> PathBuf {
    root.join(format!("d{}/f{id}", id % DIRECTORIES))
}
