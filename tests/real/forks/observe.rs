//! Reads the properties of files that can be compared between file systems.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dfs_test_support::names;
use dfs_test_support::posix::{xattr, xattrs};

/// Tests set mtimes only below this value. Larger ones come from the clock and are not compared.
pub const EXPLICIT_TIMES: u64 = 1_000_000;

/// The properties of a file that `dfs diff` compares.
#[derive(Debug, PartialEq)]
pub struct Content {
    mode: u32,
    owner: (u32, u32),
    data: blake3::Hash,
    xattrs: Vec<(Vec<u8>, String)>,
}

#[derive(Debug, PartialEq)]
pub struct Observed {
    pub content: Content,
    links: u64,
    mtime: u64,
}

pub fn observe(path: &Path) -> Option<Observed> {
    let found = fs::symlink_metadata(path).ok()?;
    let data = if found.is_symlink() {
        fs::read_link(path).unwrap().into_os_string().into_vec()
    } else if found.is_file() && found.len() > 0 {
        fs::read(path).unwrap()
    } else {
        Vec::new()
    };
    let xattrs = xattrs(path).unwrap().into_iter().map(|name| (xattr(path, &name).unwrap(), name));
    let content = Content {
        mode: found.mode(),
        owner: (found.uid(), found.gid()),
        data: blake3::hash(&data),
        xattrs: xattrs.collect(),
    };
    Some(Observed {
        content,
        links: found.nlink(),
        mtime: (found.mtime() as u64).min(EXPLICIT_TIMES),
    })
}

/// Observes a whole tree, by relative path.
pub fn observe_all(root: &Path) -> BTreeMap<PathBuf, Observed> {
    let mut all = BTreeMap::new();
    let mut left = vec![PathBuf::new()];
    while let Some(path) = left.pop() {
        let found = observe(&root.join(&path)).expect("a listed entry exists");
        if found.content.mode & libc::S_IFMT == libc::S_IFDIR {
            left.extend(names(&root.join(&path)).iter().map(|name| path.join(name)));
        }
        assert!(all.insert(path, found).is_none(), "an entry is listed twice");
    }
    all
}
