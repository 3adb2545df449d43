//! The entries of one [delegated directory](super::delegated_directories).
//!
//! A directory that exceeds its memory limit switches to [hashed names](super::hashed_names), which
//! take a tenth of the space. Lookups and changes stay local, but listings then come from the
//! leader.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::types::{Cookie, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::DirectoryEntry;

use super::dentries::ListedEntry;
use super::hashed_names::HashedNames;
use super::inode_set::InodeSet;

/// Memory per entry of an unhashed directory, including per-inode bookkeeping but not the name.
const LISTED_BYTES: usize = 256;
/// Memory per recently added child of a hashed directory, including per-inode bookkeeping.
const RECENT_BYTES: usize = 64;
/// Recent children may use 1/32 of a hashed directory's memory limit.
const RECENT_SHARE: usize = 32;

/// The inode behind a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Child {
    pub(crate) ino: InodeId,
    pub(crate) kind: FileKind,
    /// Meaningless in a hashed directory.
    pub(super) cookie: Cookie,
}

#[derive(Debug)]
enum Entries {
    Listed { names: BTreeMap<Name, Child>, by_cookie: BTreeMap<Cookie, Name>, bytes: usize },
    Hashed { names: HashedNames, recent: VecDeque<InodeId> },
}

impl Default for Entries {
    fn default() -> Self {
        Entries::Listed { names: BTreeMap::new(), by_cookie: BTreeMap::new(), bytes: 0 }
    }
}

/// All entries of a directory.
#[derive(Debug, Default)]
pub(crate) struct DirectoryContents {
    pub(crate) parent: InodeId,
    /// The last cookie assigned. Removing an entry also consumes one.
    pub(crate) newest_cookie: Cookie,
    entries: Entries,
    len: usize,
    pub(super) subdirectories: u32,
    /// The children other than directories. Removing a link drops the file from this set, even if
    /// the directory has another link to it.
    pub(super) files: InodeSet,
}

impl DirectoryContents {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        let entries = match &self.entries {
            Entries::Listed { bytes, .. } => *bytes,
            Entries::Hashed { names, recent } => names.bytes() + recent.len() * RECENT_BYTES,
        };
        entries + self.files.bytes()
    }

    pub(super) fn next_cookie(&mut self) -> Cookie {
        self.newest_cookie.0 += 1;
        self.newest_cookie
    }

    pub(super) fn get(&self, name: &Name) -> Option<Child> {
        match &self.entries {
            Entries::Listed { names, .. } => names.get(name).copied(),
            Entries::Hashed { names, .. } => names.get(name).map(hashed_child),
        }
    }

    /// Adds a page of the leader's listing.
    pub(crate) fn extend(&mut self, page: &[DirectoryEntry]) {
        for DirectoryEntry { name, cookie, attributes, .. } in page {
            self.insert(
                name,
                Child { ino: attributes.ino, kind: attributes.kind, cookie: *cookie },
            );
        }
    }

    /// Adds a name that is not in the directory.
    pub(super) fn insert(&mut self, name: &Name, child: Child) {
        match &mut self.entries {
            Entries::Listed { names, by_cookie, bytes } => {
                by_cookie.insert(child.cookie, name.clone());
                names.insert(name.clone(), child);
                *bytes += listed_bytes(name);
            }
            Entries::Hashed { names, recent } => {
                names.insert(name, child.ino, child.kind);
                recent.push_back(child.ino);
            }
        }
        self.len += 1;
        match child.kind {
            FileKind::Directory => self.subdirectories += 1,
            _ => self.files.insert(child.ino),
        }
    }

    pub(super) fn remove(&mut self, name: &Name) -> Option<Child> {
        let child = match &mut self.entries {
            Entries::Listed { names, by_cookie, bytes } => {
                let child = names.remove(name)?;
                by_cookie.remove(&child.cookie);
                *bytes -= listed_bytes(name);
                child
            }
            Entries::Hashed { names, .. } => hashed_child(names.remove(name)?),
        };
        self.len -= 1;
        match child.kind {
            FileKind::Directory => self.subdirectories -= 1,
            _ => self.files.remove(child.ino),
        }
        Some(child)
    }

    /// The children in listing order. A hashed directory returns only those added recently, some of
    /// which may have left it since.
    pub(super) fn children(&self) -> Vec<InodeId> {
        match &self.entries {
            Entries::Listed { names, by_cookie, .. } => {
                by_cookie.values().map(|name| names[name].ino).collect()
            }
            Entries::Hashed { recent, .. } => recent.iter().copied().collect(),
        }
    }

    /// All children. `None` if the names are hashed.
    pub(super) fn all_children(&self) -> Option<impl Iterator<Item = &Child>> {
        let Entries::Listed { names, .. } = &self.entries else { return None };
        Some(names.values())
    }

    /// Returns up to `limit` entries after the cookie, and whether they reach the end. `None` if
    /// the names are hashed.
    pub(super) fn list(&self, after: Cookie, limit: usize) -> Option<(Vec<ListedEntry>, bool)> {
        let Entries::Listed { names, by_cookie, .. } = &self.entries else { return None };
        let mut rest = by_cookie.range(Cookie(after.0.saturating_add(1))..);
        let listed = |(cookie, name): (&Cookie, &Name)| ListedEntry {
            cookie: *cookie,
            name: name.clone(),
            ino: names[name].ino,
        };
        let listing = rest.by_ref().take(limit.max(1)).map(listed).collect();
        Some((listing, rest.next().is_none()))
    }

    /// Hashes the names if the directory exceeds `bytes_max`, and limits the recent children.
    /// Returns the inodes that this drops from [`Self::children`].
    pub(crate) fn shrink(&mut self, bytes_max: usize) -> Vec<InodeId> {
        if self.bytes() > bytes_max
            && let Entries::Listed { names: listed, .. } = &self.entries
        {
            let mut names = HashedNames::default();
            listed.iter().for_each(|(name, child)| names.insert(name, child.ino, child.kind));
            self.entries = Entries::Hashed { names, recent: self.children().into() };
        }
        let Entries::Hashed { recent, .. } = &mut self.entries else { return Vec::new() };
        let excess = recent.len().saturating_sub(bytes_max / RECENT_SHARE / RECENT_BYTES);
        recent.drain(..excess).collect()
    }

    /// Asserts that the indexes agree, and returns the inode of each entry.
    pub(super) fn check_invariants(&self) -> Vec<InodeId> {
        let inodes: Vec<InodeId> = match &self.entries {
            Entries::Listed { names, by_cookie, bytes } => {
                assert_eq!(names.len(), by_cookie.len());
                assert!(by_cookie.keys().next_back() <= Some(&self.newest_cookie));
                assert_eq!(*bytes, names.keys().map(listed_bytes).sum::<usize>());
                names.values().map(|child| child.ino).collect()
            }
            Entries::Hashed { names, .. } => names.inodes().collect(),
        };
        assert_eq!(inodes.len(), self.len);
        inodes
    }
}

fn hashed_child((ino, kind): (InodeId, FileKind)) -> Child {
    Child { ino, kind, cookie: Cookie(0) }
}

fn listed_bytes(name: &Name) -> usize {
    LISTED_BYTES + 2 * name.as_bytes().len()
}
