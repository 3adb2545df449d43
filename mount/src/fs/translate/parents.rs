//! Remembers the directories in which the kernel has found each inode, so that a loss can be
//! reported there. The cluster cannot be asked: it does not know a file whose creation was lost.

use std::collections::BTreeSet;

use dfs_proto::id_map::IdMap;
use dfs_proto::types::{Attributes, FileKind, InodeId, ROOT};

use crate::fs::ledger::{Entry, Link};

/// Maximum number of remembered hard links per file.
const KNOWN_LINKS_MAX: usize = 256;
/// Stands for the directories of all further links.
pub(super) const UNKNOWN: InodeId = InodeId(0);

#[derive(Debug)]
struct Inode {
    /// Most inodes have no other link, and need no search.
    link: Link,
    has_further_links: bool,
}

/// The links of the inodes that the kernel holds or that have buffered changes, and of the
/// directories above them. A removed link stays, because its removal may be lost.
#[derive(Debug, Default)]
pub(crate) struct Parents {
    inodes: IdMap<InodeId, Inode>,
    further_links: BTreeSet<Link>,
    /// The current link of each entry. A rename request does not name its inodes.
    by_entry: IdMap<Entry, InodeId>,
    /// The number of links in each directory.
    children: IdMap<InodeId, usize>,
    /// Inodes that the kernel has forgotten, but whose links were still needed.
    forgotten: BTreeSet<InodeId>,
    /// The size of `forgotten` at which it is checked again.
    prune_at: usize,
}

impl Parents {
    pub(crate) fn links_of(&self, ino: InodeId) -> impl Iterator<Item = Link> {
        let inode = self.inodes.get(&ino);
        let further = inode.filter(|it| it.has_further_links).map(|_| self.further_links_of(ino));
        inode.map(|inode| inode.link).into_iter().chain(further.into_iter().flatten())
    }

    fn further_links_of(&self, ino: InodeId) -> impl Iterator<Item = Link> {
        self.further_links.range(first_link(ino)..).copied().take_while(move |link| link.ino == ino)
    }

    pub(crate) fn inode_at(&self, entry: Entry) -> Option<InodeId> {
        self.by_entry.get(&entry).copied()
    }

    /// Whether the kernel has found the inode below the directory, or by an unknown path.
    pub(crate) fn may_be_below(&self, ino: InodeId, directory: InodeId) -> bool {
        let (mut unvisited, mut visited) = (vec![ino], BTreeSet::from([ROOT]));
        while let Some(next) = unvisited.pop() {
            if next == directory || self.named_link(next).is_none() {
                return true;
            }
            let parents = self.links_of(next).map(|link| link.entry.directory);
            unvisited.extend(parents.filter(|parent| visited.insert(*parent)));
        }
        false
    }

    /// A link of the inode, unless it is only [presumed](Self::on_directory_used).
    pub(crate) fn named_link(&self, ino: InodeId) -> Option<Link> {
        self.links_of(ino).find(|link| link.entry.name_hash != 0)
    }

    /// The directory, the root, and those between them as far as they are known.
    pub(crate) fn path_to_root(&self, mut directory: InodeId) -> BTreeSet<InodeId> {
        // Outdated links can form a cycle.
        let mut path = BTreeSet::from([ROOT]);
        while path.insert(directory) {
            directory = self.links_of(directory).next().map_or(ROOT, |link| link.entry.directory);
        }
        path
    }

    pub(crate) fn is_directory(&self, ino: InodeId) -> bool {
        ino == ROOT || self.links_of(ino).any(|link| link.is_directory)
    }

    pub(crate) fn directories(&self) -> impl Iterator<Item = InodeId> {
        self.inodes.select(|_, inode| inode.link.is_directory).map(|(ino, _)| *ino)
    }

    /// Records the result of a lookup, listing or creation. Returns whether the link is new.
    pub(crate) fn on_found(&mut self, entry: Entry, found: &Attributes) -> bool {
        let ino = found.ino;
        if self.by_entry.get(&entry) == Some(&ino) {
            return false;
        }

        let is_directory = found.kind == FileKind::Directory;
        if is_directory || found.links <= 1 {
            self.remove_inode(ino);
        } else if self.links_of(ino).count() >= KNOWN_LINKS_MAX {
            let entry = Entry { directory: UNKNOWN, name_hash: 0 };
            return self.add(Link { ino, entry, is_directory });
        }
        self.insert(Link { ino, entry, is_directory });
        true
    }

    /// Records that the inode is a directory. The kernel may have looked it up through an earlier
    /// process, in which case only the root is known to be above it.
    pub(crate) fn on_directory_used(&mut self, ino: InodeId) {
        if !self.is_directory(ino) {
            let entry = Entry { directory: ROOT, name_hash: 0 };
            self.add(Link { ino, entry, is_directory: true });
        }
    }

    pub(crate) fn insert(&mut self, link: Link) {
        self.add(link);
        self.by_entry.insert(link.entry, link.ino);
    }

    /// Removes the link of an entry that is being renamed.
    pub(crate) fn take(&mut self, entry: Entry) -> Option<Link> {
        let ino = self.by_entry.remove(&entry)?;
        let link = self.links_of(ino).find(|link| link.entry == entry)?;
        self.remove(link);
        Some(link)
    }

    /// Drops the links of an inode that the kernel has forgotten, once they are not needed.
    pub(crate) fn forget(&mut self, ino: InodeId, is_needed: impl Fn(InodeId) -> bool) {
        if is_needed(ino) || self.children.contains_key(&ino) {
            self.forgotten.insert(ino);
        } else {
            return self.discard(ino, &is_needed);
        }

        if self.forgotten.len() >= self.prune_at {
            for ino in self.forgotten.clone() {
                self.discard(ino, &is_needed);
            }
            self.prune_at = 2 * self.forgotten.len();
        }
    }

    /// Drops an unneeded inode, and the forgotten directories that were kept only for it.
    fn discard(&mut self, ino: InodeId, is_needed: impl Fn(InodeId) -> bool) {
        let mut next = Some(ino);
        while let Some(ino) = next.filter(|it| !is_needed(*it) && !self.children.contains_key(it)) {
            next = self
                .links_of(ino)
                .map(|it| it.entry.directory)
                .find(|it| self.forgotten.contains(it));
            self.forgotten.remove(&ino);
            self.remove_inode(ino);
        }
    }

    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.children.values().sum::<usize>(), self.len());
        assert!(self.further_links.iter().all(|link| self.inodes[&link.ino].has_further_links));
        for (entry, ino) in &*self.by_entry {
            assert!(self.links_of(*ino).any(|link| link.entry == *entry), "{ino} lacks {entry:?}");
        }
    }

    fn len(&self) -> usize {
        self.inodes.len() + self.further_links.len()
    }

    fn add(&mut self, link: Link) -> bool {
        let is_new = match self.inodes.get_mut(&link.ino) {
            Some(inode) if inode.link == link => false,
            Some(inode) => {
                inode.has_further_links = true;
                self.further_links.insert(link)
            }
            None => {
                let inode = Inode { link, has_further_links: false };
                self.inodes.insert(link.ino, inode).is_none()
            }
        };
        *self.children.entry(link.entry.directory).or_default() += usize::from(is_new);
        is_new
    }

    fn remove(&mut self, link: Link) {
        let successor = self.links_of(link.ino).nth(1);
        let inode = self.inodes.get_mut(&link.ino).expect("the link is known");
        if inode.link != link {
            self.further_links.remove(&link);
        } else if let Some(successor) = successor {
            self.further_links.remove(&successor);
            inode.link = successor;
        } else {
            self.inodes.remove(&link.ino);
        }

        let count = self.children.get_mut(&link.entry.directory).expect("the link was counted");
        *count -= 1;
        if *count == 0 {
            self.children.remove(&link.entry.directory);
        }
    }

    fn remove_inode(&mut self, ino: InodeId) {
        loop {
            let Some(link) = self.links_of(ino).next() else { return };
            self.remove(link);
            if self.by_entry.get(&link.entry) == Some(&ino) {
                self.by_entry.remove(&link.entry);
            }
        }
    }
}

/// A lower bound for the inode's links.
fn first_link(ino: InodeId) -> Link {
    Link { ino, entry: Entry { directory: UNKNOWN, name_hash: 0 }, is_directory: false }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::translate::test_attributes;

    fn find(parents: &mut Parents, name: usize, ino: InodeId, links: u32) {
        let file = Attributes { ino, links, ..test_attributes() };
        parents.on_found(Entry::new(ROOT, &name.to_le_bytes()), &file);
        parents.check_invariants();
    }

    #[test]
    fn links_beyond_the_limit_are_unknown() {
        let (mut parents, ino) = (Parents::default(), InodeId(7));
        for count in 1..KNOWN_LINKS_MAX + 3 {
            find(&mut parents, count, ino, 1000);

            let has_unknown = parents.links_of(ino).any(|link| link.entry.directory == UNKNOWN);
            assert_eq!(has_unknown, count > KNOWN_LINKS_MAX);
            assert_eq!(parents.len(), count.min(KNOWN_LINKS_MAX + 1));
        }
    }

    #[test]
    fn forgotten_inodes_stay_only_while_needed() {
        let mut parents = Parents::default();
        for number in 10..1000 {
            find(&mut parents, number as usize, InodeId(number), 1);
            parents.forget(InodeId(number), |ino| ino.0 + 5 > number);

            assert_eq!(parents.links_of(InodeId((number - 4).max(10))).count(), 1);
            assert!(parents.len() <= 10);
        }
    }
}
