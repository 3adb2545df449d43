//! The table of all directory entries, indexed by name and by readdir cookie.
//!
//! Frozen directories (the immutable directories that forks share) are stored separately. Their
//! name order equals their cookie order, and entries are only appended while the directory is built
//! and removed from the front while it is freed. One deque per directory is therefore enough, at
//! half the memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use dfs_proto::types::{Cookie, InodeId};

use super::inode::is_frozen;
use super::record::{Entry, NameBytes};
use crate::dense_map::{DenseMap, Pass};

/// The entries of all directories.
#[derive(Debug, Default)]
pub(crate) struct EntryTable {
    /// Entries of ordinary directories.
    entries: DenseMap<NameKey, Entry>,
    /// Derived from `entries`.
    cookies: DenseMap<(InodeId, Cookie), NameBytes>,
    /// Entries of frozen directories. No list is empty.
    frozen: BTreeMap<InodeId, List>,
}

type List = VecDeque<(NameBytes, Entry)>;

/// The directory, the first eight bytes of the name, and the full name. The prefix does not change
/// the order. It decides most comparisons without the cache miss of following the name pointer.
type NameKey = (InodeId, u64, NameBytes);

fn key(directory: InodeId, name: NameBytes) -> NameKey {
    let mut first = [0; 8];
    let length = name.len().min(8);
    first[..length].copy_from_slice(&name[..length]);
    (directory, u64::from_be_bytes(first), name)
}

impl EntryTable {
    pub(crate) fn get(&self, directory: InodeId, name: &[u8]) -> Option<Entry> {
        if is_frozen(directory) {
            let list = self.frozen.get(&directory)?;
            return position(list, name).ok().map(|index| list[index].1);
        }
        self.entries.get(&key(directory, name.into())).copied()
    }

    /// Returns the replaced entry, if any.
    pub(crate) fn insert(
        &mut self,
        directory: InodeId,
        name: NameBytes,
        entry: Entry,
    ) -> Option<Entry> {
        if is_frozen(directory) {
            let list = self.frozen.entry(directory).or_default();
            let index = match position(list, &name) {
                Ok(index) => return Some(std::mem::replace(&mut list[index].1, entry)),
                Err(index) => index,
            };
            reserve(list, 1);
            list.insert(index, (name, entry));
            return None;
        }
        let old = self.entries.insert(key(directory, name.clone()), entry);
        // When an entry is replaced, the map keeps its old key. The cookie index must share that
        // allocation, or the name would be stored twice.
        let shared = old.and_then(|old| self.cookies.remove(&(directory, old.cookie)));
        self.cookies.insert((directory, entry.cookie), shared.unwrap_or(name));
        old
    }

    /// Appends entries to a frozen directory. They must be sorted and follow all existing entries.
    pub(crate) fn append(
        &mut self,
        directory: InodeId,
        names: impl ExactSizeIterator<Item = (NameBytes, Entry)>,
    ) {
        if names.len() > 0 {
            let list = self.frozen.entry(directory).or_default();
            reserve(list, names.len());
            list.extend(names);
        }
    }

    pub(crate) fn remove(&mut self, directory: InodeId, name: NameBytes) -> Option<Entry> {
        if is_frozen(directory) {
            let list = self.frozen.get_mut(&directory)?;
            let (_, old) = list.remove(position(list, &name).ok()?)?;
            if list.is_empty() {
                self.frozen.remove(&directory);
            }
            return Some(old);
        }
        let old = self.entries.remove(&key(directory, name))?;
        self.cookies.remove(&(directory, old.cookie));
        Some(old)
    }

    /// A directory's entries in name order, starting after `after`.
    pub(crate) fn after(
        &self,
        directory: InodeId,
        after: &[u8],
    ) -> impl Iterator<Item = (&NameBytes, Entry)> + use<'_> {
        let all = self.all_after(Some((directory, after.into())));
        all.map_while(move |(owner, name, entry)| (owner == directory).then_some((name, entry)))
    }

    /// The entries of all directories, starting after `after`.
    pub(crate) fn all_after(
        &self,
        after: Option<(InodeId, NameBytes)>,
    ) -> impl Iterator<Item = (InodeId, &NameBytes, Entry)> {
        let start = after.clone().map(|(directory, name)| key(directory, name));
        let ordinary = self.entries.after(start);
        let first = after.as_ref().map_or(InodeId(0), |(directory, _)| *directory);
        let frozen = self.frozen.range(first..).flat_map(move |(&directory, list)| {
            let skipped = after.as_ref().filter(|_| directory == first);
            let skipped =
                skipped.map_or(0, |(_, last)| list.partition_point(|item| item.0 <= *last));
            list.range(skipped..).map(move |(name, entry)| (directory, name, *entry))
        });
        ordinary.map(|((directory, _, name), entry)| (*directory, name, *entry)).chain(frozen)
    }

    /// A directory's entries with `after < cookie <= last`, in cookie order.
    pub(crate) fn in_cookie_range(
        &self,
        directory: InodeId,
        after: Cookie,
        last: Cookie,
    ) -> impl DoubleEndedIterator<Item = (&NameBytes, Entry)> {
        let ordinary = (!is_frozen(directory))
            .then(|| self.cookies.between((directory, after), (directory, last)));
        let ordinary = ordinary.into_iter().flatten().filter_map(move |(_, name)| {
            Some((name, *self.entries.get(&key(directory, name.clone()))?))
        });
        let list = is_frozen(directory).then(|| self.frozen.get(&directory)).flatten();
        let frozen = list.into_iter().flat_map(move |list| {
            let end = |cookie| list.partition_point(|(_, entry)| entry.cookie <= cookie);
            let start = end(after);
            list.range(start..end(last).max(start)).map(|(name, entry)| (name, *entry))
        });
        ordinary.chain(frozen)
    }

    /// Reallocates a few entries of ordinary directories. Returns false once the pass has covered
    /// all. A frozen directory's list is one allocation, which is freed as a whole.
    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        let cookies = &mut self.cookies;
        let relocate = |(directory, _, name): &mut NameKey, entry: &mut Entry| {
            // Copying a name that another directory shares would only take more memory.
            if Arc::strong_count(name) == 2
                && let Some(indexed) = cookies.get_mut(&(*directory, entry.cookie))
            {
                *name = name[..].into();
                *indexed = name.clone();
            }
        };
        self.entries.defragment(pass, relocate) || self.cookies.defragment(pass, |_, _| {})
    }

    /// Asserts that the name index and the cookie index agree.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.entries.len(), self.cookies.len(), "each entry has exactly one cookie");
        for ((directory, _, name), entry) in self.entries.iter() {
            assert_eq!(self.cookies.get(&(*directory, entry.cookie)), Some(name), "cookie index");
        }
        for list in self.frozen.values() {
            let mut pairs = list.iter().zip(list.iter().skip(1));
            assert!(
                pairs.all(|(a, b)| a.0 < b.0 && a.1.cookie < b.1.cookie),
                "frozen entries are sorted"
            );
            assert!(!list.is_empty());
        }
    }
}

/// Ensures capacity for `more` entries, growing by at least a quarter.
fn reserve(list: &mut List, more: usize) {
    if list.len() + more > list.capacity() {
        list.reserve_exact(more.max(list.len() / 4 + list.len().clamp(1, 4)));
    }
}

/// Binary search by name, with a fast path for appending.
fn position(list: &List, name: &[u8]) -> Result<usize, usize> {
    match list.back() {
        Some((last, _)) if **last < *name => Err(list.len()),
        _ => list.binary_search_by(|(other, _)| (**other).cmp(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_entry_shares_name_allocation() {
        let mut names = EntryTable::default();
        for number in [2, 3] {
            let entry = Entry { ino: InodeId(number), cookie: Cookie(number) };
            names.insert(InodeId(1), b"name"[..].into(), entry);
        }
        while names.defragment(Pass::default().next()) {}
        let ((_, _, name), _) = names.entries.iter().next().expect("it was just added");
        let (_, indexed) = names.cookies.iter().next().expect("every entry is indexed");
        assert!(Arc::ptr_eq(name, indexed));
        assert_eq!((names.entries.len(), names.cookies.len()), (1, 1));
    }
}
