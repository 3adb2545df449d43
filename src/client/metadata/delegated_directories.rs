//! The complete contents of the directories on which this session holds a write delegation.
//!
//! A Raft round for every create would make `tar`, `git clone` and `rm -r` slow, especially over a
//! network. The session that creates a directory therefore gets a write delegation on it, and it
//! may also acquire one on an existing directory (see [`crate::delegation_policy`]). It then
//! changes entries locally and journals the changes. Before another session can access the
//! directory, the leader recalls the delegation and this session flushes its journal.
//!
//! While the session holds the delegation, this table is authoritative. It assigns readdir cookies
//! by the same rules as the leader's namespace, so the cookies stay valid when the leader applies
//! the journal. Attributes are kept in [`super::delegations`].
//!
//! The costs: the most recent changes are lost if the client crashes, another session's access
//! takes a recall until the directory has become idle, and the session allocates inode numbers.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::limits;
use dfs_proto::types::{Cookie, FileKind, InodeId, Name};
use dfs_proto::wire::names::renamed_cookie;
use dfs_proto::wire::namespace::DirectoryEntry;

use super::dentries::{Entry, ListedEntry};
use super::directory_contents::{Child, DirectoryContents};
use crate::lru::Lru;

/// Identifies a directory entry, such as the source or target of a rename.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryName<'a> {
    pub(crate) parent: InodeId,
    pub(crate) name: &'a Name,
}

/// The delegated directories, in LRU order of their last change.
#[derive(Debug, Default)]
pub(crate) struct DelegatedDirectories {
    directories: Lru<InodeId, DirectoryContents>,
    /// For each inode that no other session can reach: the delegated directory that holds all links
    /// to the inode, and the number of links.
    ///
    /// An inode is omitted if it predates the delegation or is linked from several directories,
    /// because other sessions may have opened or cached it. A very large directory stores only
    /// hashes of its names to save memory, and only its recently added children appear here.
    parents: BTreeMap<InodeId, (InodeId, u32)>,
    bytes: usize,
    bytes_max: usize,
}

impl DelegatedDirectories {
    pub(super) fn new(bytes_max: usize) -> Self {
        DelegatedDirectories { bytes_max, ..Self::default() }
    }

    /// Adds a directory that this session has just created.
    pub(crate) fn add_empty(&mut self, directory: InodeId, parent: InodeId) {
        self.directories.use_or_insert(directory, DirectoryContents::default).parent = parent;
    }

    /// Adds an existing directory, given a complete listing that is valid under the new delegation.
    pub(crate) fn add_existing(
        &mut self,
        directory: InodeId,
        parent: InodeId,
        entries: &[DirectoryEntry],
        newest_cookie: Cookie,
    ) {
        let mut contents = DirectoryContents::default();
        contents.parent = parent;
        contents.newest_cookie = newest_cookie;
        contents.extend(entries);
        self.add(directory, contents);
    }

    /// Like [`Self::add_existing`], for a listing that was collected page by page.
    pub(crate) fn add(&mut self, directory: InodeId, contents: DirectoryContents) {
        self.take(directory);
        self.bytes += contents.bytes();
        self.directories.use_or_insert(directory, || contents);
        self.shrink(directory);
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The delegated subdirectories of `parent`.
    pub(crate) fn directories_in(&self, parent: InodeId) -> Vec<InodeId> {
        let all = self.directories.select(|contents| contents.parent == parent);
        all.map(|(directory, _)| directory).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.directories.len()
    }

    pub(crate) fn contains(&self, directory: InodeId) -> bool {
        self.directories.get(&directory).is_some()
    }

    /// The delegated directory that contains the inode, if no other session can reach the inode.
    pub(crate) fn parent(&self, ino: InodeId) -> Option<InodeId> {
        self.parents.get(&ino).map(|(directory, _)| *directory)
    }

    /// Whether the inode has a single link and no other session can reach it.
    pub(crate) fn is_private(&self, ino: InodeId) -> bool {
        self.parents.get(&ino).is_some_and(|(_, names)| *names == 1)
    }

    /// Looks up a name. `None` if it does not exist or the directory is not delegated.
    pub(crate) fn child(&self, directory: InodeId, name: &Name) -> Option<Child> {
        self.directories.get(&directory)?.get(name)
    }

    /// Looks up a name. `None` if the directory is not delegated.
    pub(crate) fn entry(&self, directory: InodeId, name: &Name) -> Option<Entry> {
        let contents = self.directories.get(&directory)?;
        Some(contents.get(name).map_or(Entry::Absent, |child| Entry::Present(child.ino)))
    }

    /// See [`DirectoryContents::children`]. Empty if the directory is not delegated.
    pub(crate) fn children(&self, directory: InodeId) -> Vec<InodeId> {
        self.directories.get(&directory).map(DirectoryContents::children).unwrap_or_default()
    }

    /// The files at any depth below the directory, if this table lists the whole tree.
    pub(crate) fn files_below(&self, top: InodeId) -> Option<BTreeSet<InodeId>> {
        let (mut unvisited, mut files) = (vec![top], BTreeSet::new());
        while let Some(directory) = unvisited.pop() {
            for child in self.directories.get(&directory)?.all_children()? {
                match child.kind {
                    FileKind::Directory => unvisited.push(child.ino),
                    _ => _ = files.insert(child.ino),
                }
            }
        }
        Some(files)
    }

    /// Whether `ino` is known to be in the directory, and not to be a directory itself.
    pub(crate) fn has_file(&self, directory: InodeId, ino: InodeId) -> bool {
        self.directories.get(&directory).is_some_and(|contents| contents.files.contains(ino))
    }

    /// The directory's other files by inode number, starting after `ino` and wrapping around.
    pub(crate) fn files_after(
        &self,
        directory: InodeId,
        ino: InodeId,
    ) -> Option<impl Iterator<Item = InodeId>> {
        Some(self.directories.get(&directory)?.files.cycle_after(ino))
    }

    /// The number of entries. `None` if the directory is not delegated.
    pub(crate) fn entry_count(&self, directory: InodeId) -> Option<usize> {
        self.directories.get(&directory).map(DirectoryContents::len)
    }

    pub(crate) fn is_empty(&self, directory: InodeId) -> bool {
        self.entry_count(directory) == Some(0)
    }

    /// The directory's link count. `None` if it is not delegated.
    pub(crate) fn links(&self, directory: InodeId) -> Option<u32> {
        self.directories.get(&directory).map(|contents| 2 + contents.subdirectories)
    }

    /// Returns up to `limit` entries after the cookie, whether they reach the end, and the
    /// directory's newest cookie. `None` if the directory is not delegated, or is so large that
    /// only hashes of its names are stored.
    pub(crate) fn list(
        &self,
        directory: InodeId,
        after: Cookie,
        limit: usize,
    ) -> Option<(Vec<ListedEntry>, bool, Cookie)> {
        let contents = self.directories.get(&directory)?;
        let (listing, end) = contents.list(after, limit)?;
        Some((listing, end, contents.newest_cookie))
    }

    // --- changes

    pub(crate) fn create(&mut self, directory: InodeId, name: &Name, ino: InodeId, kind: FileKind) {
        self.parents.insert(ino, (directory, 0));
        self.link(directory, name, ino, kind);
    }

    /// Adds a hard link.
    pub(crate) fn link(&mut self, directory: InodeId, name: &Name, ino: InodeId, kind: FileKind) {
        self.change(directory, |contents| {
            let cookie = contents.next_cookie();
            contents.insert(name, Child { ino, kind, cookie });
        });
        match self.parents.get_mut(&ino) {
            Some((parent, names)) if *parent == directory => *names += 1,
            _ => _ = self.parents.remove(&ino),
        }
        self.shrink(directory);
    }

    pub(crate) fn remove(&mut self, directory: InodeId, name: &Name) -> Option<Child> {
        let child = self.change(directory, |contents| {
            contents.next_cookie();
            contents.remove(name)
        })??;
        self.drop_link(child);
        Some(child)
    }

    fn drop_link(&mut self, child: Child) {
        match self.parents.get_mut(&child.ino) {
            Some((_, names)) if *names > 1 => *names -= 1,
            _ => _ = self.parents.remove(&child.ino),
        }
        self.take(child.ino);
    }

    /// Renames `from` to `to`. Returns the replaced inode, if any.
    pub(crate) fn rename(&mut self, from: EntryName, to: EntryName) -> Option<Child> {
        let moved = self.change(from.parent, |contents| {
            contents.next_cookie();
            contents.remove(from.name)
        })??;
        let replaced = self.change(to.parent, |contents| {
            let next = contents.next_cookie();
            let replaced = contents.remove(to.name);
            let old_cookie = (from.parent == to.parent).then_some(moved.cookie);
            let cookie = renamed_cookie(replaced.map(|replaced| replaced.cookie), old_cookie, next);
            contents.insert(to.name, Child { cookie, ..moved });
            replaced
        })?;
        match self.parents.get_mut(&moved.ino) {
            Some((parent, 1)) => *parent = to.parent,
            Some((parent, _)) if *parent == to.parent => {}
            _ => _ = self.parents.remove(&moved.ino),
        }
        replaced.into_iter().for_each(|replaced| self.drop_link(replaced));
        self.shrink(to.parent);
        replaced
    }

    /// Called after an entry was added, to keep the directory within the memory limit.
    fn shrink(&mut self, directory: InodeId) {
        let bytes_max = self.bytes_max;
        let dropped = self.change(directory, |contents| contents.shrink(bytes_max));
        self.forget_parent(directory, dropped.unwrap_or_default());
    }

    fn forget_parent(&mut self, directory: InodeId, children: Vec<InodeId>) {
        for child in children {
            if self.parent(child) == Some(directory) {
                self.parents.remove(&child);
            }
        }
    }

    fn change<R>(
        &mut self,
        directory: InodeId,
        change: impl FnOnce(&mut DirectoryContents) -> R,
    ) -> Option<R> {
        let contents = self.directories.use_mut(&directory)?;
        let before = contents.bytes();
        let result = change(contents);
        self.bytes = self.bytes + contents.bytes() - before;
        Some(result)
    }

    // --- returning delegations

    /// Removes the directory from the table. Returns its complete listing and its last cookie, or
    /// `None` if only hashes of its names were stored.
    pub(crate) fn take(&mut self, directory: InodeId) -> Option<(Vec<ListedEntry>, Cookie)> {
        let contents = self.directories.remove(&directory)?;
        self.bytes -= contents.bytes();
        self.forget_parent(directory, contents.children());
        Some((contents.list(Cookie(0), usize::MAX)?.0, contents.newest_cookie))
    }

    /// The least recently changed directory, if the table exceeds its limits.
    pub(crate) fn surplus(&self) -> Option<InodeId> {
        let is_full = self.directories.len() > limits::DELEGATED_DIRECTORIES_MAX;
        if self.bytes <= self.bytes_max && !is_full {
            return None;
        }
        self.directories.oldest_first().next().map(|(directory, _)| directory)
    }

    pub(crate) fn check_invariants(&self) {
        self.directories.check_invariants();
        let mut bytes = 0;
        let mut names = 0;
        for (directory, contents) in self.directories.iter() {
            bytes += contents.bytes();
            let is_private_child = |child: &InodeId| self.parent(*child) == Some(directory);
            names += contents.check_invariants().into_iter().filter(is_private_child).count();
        }
        let private = self.parents.values().map(|(_, names)| *names as usize).sum::<usize>();
        assert_eq!((bytes, names), (self.bytes, private));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(5);
    const B: InodeId = InodeId(6);

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn at(parent: InodeId, name: &Name) -> EntryName<'_> {
        EntryName { parent, name }
    }

    fn table() -> DelegatedDirectories {
        let mut table = DelegatedDirectories::new(1 << 20);
        table.add_empty(A, InodeId(1));
        table.create(A, &name("b"), B, FileKind::Directory);
        table.add_empty(B, A);
        for (ino, text) in [(10, "x"), (11, "y"), (12, "z")] {
            table.create(A, &name(text), InodeId(ino), FileKind::File);
        }
        table
    }

    fn listed(table: &DelegatedDirectories, directory: InodeId) -> Vec<(u64, u64)> {
        let (listing, end, _) = table.list(directory, Cookie(0), 100).unwrap();
        assert!(end);
        listing.iter().map(|listed| (listed.cookie.0, listed.ino.0)).collect()
    }

    #[test]
    fn rename_keeps_cookie_or_inherits_replaced_one() {
        let mut table = table();
        assert_eq!(table.rename(at(A, &name("x")), at(A, &name("w"))), None);
        assert_eq!(listed(&table, A), [(1, 6), (2, 10), (3, 11), (4, 12)]);
        let replaced = table.rename(at(A, &name("w")), at(A, &name("z"))).unwrap();
        assert_eq!((replaced.ino, table.parent(InodeId(12))), (InodeId(12), None));
        assert_eq!(listed(&table, A), [(1, 6), (3, 11), (4, 10)]);
        table.rename(at(A, &name("y")), at(B, &name("y")));
        assert_eq!((listed(&table, B), table.parent(InodeId(11))), (vec![(1, 11)], Some(B)));
        table.check_invariants();
    }

    #[test]
    fn inode_is_private_while_linked_in_one_directory() {
        let mut table = table();
        let x = InodeId(10);
        table.link(A, &name("linked"), x, FileKind::File);
        assert!(!table.is_private(x) && table.parent(x) == Some(A));
        table.check_invariants();
        table.remove(A, &name("x"));
        assert!(table.is_private(x));
        table.link(B, &name("x"), x, FileKind::File);
        assert_eq!(table.parent(x), None);
        table.check_invariants();
        table.remove(B, &name("x"));
        assert!(!table.is_private(x), "other sessions may have seen the second link");
        table.check_invariants();
    }

    #[test]
    fn hashed_directories_match_listed_ones() {
        for seed in dfs_test_support::seeds(0..20) {
            let mut random = dfs_proto::random::Random::new(seed);
            let mut tables = [usize::MAX, 8 << 10].map(DelegatedDirectories::new);
            for table in &mut tables {
                table.add_empty(A, InodeId(1));
                table.add_empty(B, InodeId(1));
            }
            for new in (100..900).map(InodeId) {
                let names = [(); 2].map(|()| name(&random.below(80).to_string()));
                let [from, to] =
                    names.each_ref().map(|name| at([A, B][random.below(2) as usize], name));
                let choice = random.below(4);
                let [listed, hashed] = tables.each_mut().map(|table| {
                    let found = [from, to].map(|at| Some(table.child(at.parent, at.name)?.ino));
                    match (found, choice) {
                        ([None, _], _) => table.create(from.parent, from.name, new, FileKind::File),
                        ([Some(ino), None], 0) => {
                            table.link(to.parent, to.name, ino, FileKind::File)
                        }
                        ([source, target], 1 | 2) if source != target => _ = table.rename(from, to),
                        _ => _ = table.remove(from.parent, from.name),
                    }
                    table.check_invariants();
                    (found, table.entry_count(A), table.is_private(new))
                });
                assert_eq!(listed, hashed, "seed {seed}");
            }
            let [listed, hashed] = &mut tables;
            assert!(hashed.parents.iter().all(|(ino, parent)| listed.parents[ino] == *parent));
            assert_eq!((hashed.take(A), hashed.take(B)), (None, None));
            assert_eq!((hashed.bytes, hashed.parents.len()), (0, 0));
        }
    }

    #[test]
    fn removed_or_returned_directory_is_dropped() {
        let mut table = table();
        table.remove(A, &name("b"));
        assert!(!table.contains(B) && table.entry(A, &name("b")) == Some(Entry::Absent));
        let (listing, newest_cookie) = table.take(A).unwrap();
        assert_eq!((listing.len(), newest_cookie), (3, Cookie(5)));
        assert_eq!((table.entry(A, &name("x")), table.parent(InodeId(10))), (None, None));
        table.check_invariants();
    }
}
