//! A synthetic source tree for `dfs bench`, with the same names and file sizes on every machine.

use std::path::PathBuf;

use dfs_proto::random::Random;

/// Files per directory on average.
const FILES_PER_DIRECTORY: usize = 10;
/// Maximum directory depth.
const DEPTH_MAX: usize = 6;
const LENGTH_MAX: usize = 256 << 10;

/// In-memory description of the source tree.
pub(crate) struct SourceTree {
    /// Parents come before their children.
    pub directories: Vec<PathBuf>,
    pub files: Vec<SourceFile>,
    /// Each file's data is a slice of this text.
    text: Vec<u8>,
}

pub(crate) struct SourceFile {
    pub path: PathBuf,
    pub mode: u32,
    length: usize,
    offset: usize,
}

impl SourceTree {
    pub(crate) fn new(files: usize) -> Self {
        let mut random = Random::new(files as u64);
        let mut directories = vec![PathBuf::from("project")];
        while directories.len() * FILES_PER_DIRECTORY < files {
            let parent = &directories[random.below(directories.len() as u64) as usize];
            if parent.components().count() < DEPTH_MAX {
                directories.push(parent.join(format!("part{}", directories.len())));
            }
        }
        let mut text = Vec::with_capacity(2 * LENGTH_MAX);
        while text.len() < 2 * LENGTH_MAX {
            // Real source code is compressible. Hex digits mimic that: they compress to half their
            // size.
            text.extend_from_slice(format!("{:016x}\n", random.next()).as_bytes());
        }
        let file = |number| {
            let directory = &directories[random.below(directories.len() as u64) as usize];
            SourceFile {
                path: directory.join(format!("file{number}.c")),
                mode: if random.chance(1, 20) { 0o755 } else { 0o644 },
                length: length(&mut random),
                offset: random.below(LENGTH_MAX as u64) as usize,
            }
        };
        let files = (0..files).map(file).collect();
        SourceTree { directories, files, text }
    }

    /// Fills `buffer` with a file's data. The first line is `salt`, which makes each copy of the
    /// tree unique.
    pub(crate) fn content(&self, file: &SourceFile, salt: u64, buffer: &mut Vec<u8>) {
        buffer.clear();
        buffer.extend_from_slice(format!("{salt:016x}\n").as_bytes());
        buffer.extend_from_slice(&self.text[file.offset..file.offset + file.length]);
    }
}

/// Draws a realistic file size: the median is 4 KiB, with a long tail.
fn length(random: &mut Random) -> usize {
    let sum: u64 = (0..4).map(|_| random.below(3000)).sum();
    (64.0 * f64::exp2(sum as f64 / 1000.0)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_is_realistic_and_deterministic() {
        let tree = SourceTree::new(1500);
        assert_eq!((tree.files.len(), tree.directories.len()), (1500, 150));
        let mut lengths: Vec<usize> = tree.files.iter().map(|file| file.length).collect();
        lengths.sort();
        assert!((3000..6000).contains(&lengths[750]), "median {}", lengths[750]);
        assert!(lengths[1499] < LENGTH_MAX);
        let total: usize = lengths.iter().sum();
        assert!((8 << 20..20 << 20).contains(&total), "{total} bytes");
        let again = SourceTree::new(1500);
        let mut one = Vec::new();
        let mut other = Vec::new();
        for (file, same) in tree.files.iter().zip(&again.files) {
            tree.content(file, 1, &mut one);
            again.content(same, 1, &mut other);
            assert!(file.path == same.path && one == other);
        }
    }

    #[test]
    fn parents_come_first() {
        let tree = SourceTree::new(300);
        for (index, directory) in tree.directories.iter().enumerate().skip(1) {
            let parent = directory.parent().expect("a subdirectory has a parent");
            assert!(tree.directories[..index].iter().any(|earlier| earlier == parent));
        }
    }
}
