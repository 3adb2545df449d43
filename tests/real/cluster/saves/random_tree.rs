//! Random trees with shared, overwritten, sparse and compressible data, forks and snapshots.

use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use dfs_proto::random::Random;
use dfs_test_support::posix::{DEFAULT_ACL, acl_with_user, set_xattr};
use dfs_test_support::{CommandResult, compressible_bytes, random_bytes, wait_until};

use super::TIMEOUT;
use crate::cli::fixtures::{describe, is_live};

/// A directory that is neither changed at random nor described.
pub const EXEMPT: &str = "exempt";
/// Keeps forks of forks from growing exponentially.
const ENTRIES_MAX: usize = 250;

/// Runs a `dfs` command line.
pub type Dfs<'a> = &'a dyn Fn(&str) -> CommandResult;

fn children(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| !path.ends_with(EXEMPT) && !path.to_string_lossy().contains(".dfs-save-"));
    paths.sort();
    paths
}

/// The directories and the files of a tree.
pub fn list(root: &Path) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let (mut directories, mut files) = (vec![root.to_path_buf()], Vec::new());
    let mut next = 0;
    while let Some(directory) = directories.get(next) {
        for path in children(directory) {
            if path.is_dir() { directories.push(path) } else { files.push(path) }
        }
        next += 1;
    }
    (directories, files)
}

fn snapshots(directories: &[PathBuf]) -> Vec<PathBuf> {
    directories.iter().flat_map(|directory| children(&directory.join(".snap"))).collect()
}

/// Waits until no link count includes a name in a removed tree, which is freed in the background.
pub fn await_link_counts(root: &Path) {
    let (_, files) = list(root);
    wait_until(TIMEOUT, "the link counts", || {
        let found = files.iter().map(|file| fs::metadata(file).unwrap());
        let inodes: HashSet<_> = found.map(|file| (file.ino(), file.nlink())).collect();
        inodes.iter().map(|(_, links)| links).sum::<u64>() == files.len() as u64
    });
}

/// Describes everything that must come back, one file per line.
pub fn describe_all(root: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for top in [root.to_path_buf()].into_iter().chain(snapshots(&list(root).0)) {
        let name = top.strip_prefix(root).unwrap().display();
        lines.extend(describe(&top).lines().map(|line| format!("{name}{line}")));
    }
    lines.retain(|line| !line.contains(EXEMPT));
    lines
}

/// Describes how each file behaves. Call this after saving, which can make a fork's files live.
pub fn describe_behavior(root: &Path) -> Vec<String> {
    let line = |file: &PathBuf| {
        let behavior = if is_live(file) { "live" } else { "shared" };
        format!("{:?} is {behavior}", file.strip_prefix(root).unwrap())
    };
    list(root).1.iter().map(line).collect()
}

pub fn assert_same(expected: &[String], found: &[String]) {
    let only_in = |one: &[String], other: &[String]| {
        Vec::from_iter(one.iter().filter(|line| !other.contains(line)).take(8).cloned())
    };
    assert!(
        expected == found,
        "lost: {:#?}\nnew: {:#?}",
        only_in(expected, found),
        only_in(found, expected)
    );
}

fn data(random: &mut Random) -> Vec<u8> {
    let length = [10, 3_000, 40_000, 300_000, 1_300_000][random.below(5) as usize];
    match random.chance(1, 3) {
        true => compressible_bytes(random.next(), length, 4),
        false => random_bytes(random.next(), length),
    }
}

/// Attempts a random change. Many fail, for example in a full cluster.
pub fn change(root: &Path, dfs: Dfs, random: &mut Random) -> io::Result<()> {
    let (directories, files) = list(root);
    let mut pick = |all: &[PathBuf]| {
        all.get(random.below(all.len().max(1) as u64) as usize).cloned().unwrap_or(root.join("0"))
    };
    let (file, subdirectory) = (pick(&files), pick(&directories[1..]));
    let (directory, snapshot) = (pick(&directories), pick(&snapshots(&directories)));
    let name = random.below(12).to_string();
    let new = directory.join(&name);
    let inner = |path: &Path| format!("/{}", path.strip_prefix(root).unwrap().display());
    let open = |path: &Path| File::options().write(true).create(true).truncate(false).open(path);
    let offset = random.below(2_000_000) >> random.below(8);
    let may_grow = directories.len() + files.len() < ENTRIES_MAX;
    match random.below(28) {
        0..3 => fs::write(new, data(random))?,
        3..6 => {
            let file = open(&file)?;
            file.sync_all()?;
            file.write_all_at(&data(random), offset)?
        }
        6..9 if new != file => {
            // Shares the chunks, at another alignment.
            let mut to = open(&new)?;
            to.seek(SeekFrom::Start(offset))?;
            let from = File::open(file)?;
            let length = from.metadata()?.len();
            io::copy(&mut io::Read::take(from, length), &mut to)?;
        }
        9 => open(&file)?.set_len(offset)?,
        10 => fs::remove_file(file)?,
        11 => fs::hard_link(file, new)?,
        12 => fs::rename(file, new)?,
        13 => fs::rename(subdirectory, new)?,
        14..17 if may_grow => {
            fs::create_dir(&new)?;
            (0..random.below(14)).try_for_each(|it| fs::write(new.join(format!("f{it}")), &name))?
        }
        17..20 if may_grow => _ = dfs(&format!("fork {} {}", inner(&subdirectory), inner(&new))),
        20 if may_grow && snapshot.parent() != Some(&root.join(".snap")) => {
            _ = dfs(&format!("fork {} {}", inner(&snapshot), inner(&new)))
        }
        21..24 => _ = dfs(&format!("snapshot {} {name}", inner(&directory))),
        24 => {
            _ = dfs(&format!(
                "rm -r {}",
                inner(if random.chance(1, 2) { &snapshot } else { &subdirectory })
            ))
        }
        25 => {
            set_xattr(&subdirectory, DEFAULT_ACL, &acl_with_user(7, offset as u32, 7, 5, 7, 0), 0)?
        }
        26 => _ = dfs(&format!("quota {} 1GiB", inner(&subdirectory))),
        _ => fs::set_permissions(directory, Permissions::from_mode(0o2700 + offset as u32 % 64))?,
    }
    Ok(())
}

/// Writes ever smaller files into a new directory, until none fits.
pub fn fill(directory: &Path, random: &mut Random) {
    let _ = fs::create_dir(directory);
    for length in [1 << 20, 100_000, 5_000] {
        let mut write = || {
            let mut file = File::create(directory.join(random.next().to_string()))?;
            file.write_all(&random_bytes(random.next(), length)).and_then(|()| file.sync_all())
        };
        while write().is_ok() {}
    }
}
