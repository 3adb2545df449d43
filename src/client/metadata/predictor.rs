//! Predicts the inodes that an application will read, list or change next, by assuming a
//! depth-first traversal of the recently listed directories. The client requests several of them at
//! a time, so that a traversal does not pay a round trip per inode.

use std::collections::BTreeSet;

use dfs_proto::types::InodeId;

/// Maximum number of inodes in the listings that the client remembers.
const LISTED_MAX: usize = 1 << 14;
/// Maximum number of inodes examined per prediction. Callers skip cached inodes, and could
/// otherwise scan thousands of them.
const SEARCHED_MAX: usize = 1 << 10;

/// Classifies a listed inode by what can be prefetched for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListedKind {
    Directory,
    SmallFile,
    Other,
}

/// Recently listed inodes as (inode, parent, kind), in the depth-first order in which `rm -r` and
/// `cp -r` visit them.
#[derive(Debug, Default)]
pub(crate) struct Listings(Vec<(InodeId, InodeId, ListedKind)>);

impl Listings {
    /// Adds one page of a directory listing. `is_first` marks the first page.
    pub(crate) fn add(
        &mut self,
        directory: InodeId,
        is_first: bool,
        new: Vec<(InodeId, ListedKind)>,
    ) {
        if is_first {
            self.0.retain(|(_, parent, _)| *parent != directory);
        }
        let last = self.0.iter().rposition(|(ino, parent, _)| [*ino, *parent].contains(&directory));
        let at = last.map_or(self.0.len(), |last| last + 1);
        self.0.splice(at..at, new.into_iter().map(|(ino, kind)| (ino, directory, kind)));
        // Evict from the front first: the traversal has already passed those inodes.
        self.0.drain(..self.0.len().saturating_sub(LISTED_MAX).min(at));
        self.0.truncate(LISTED_MAX);
    }

    /// The inodes that follow `ino`, optionally filtered by `kind`.
    pub(crate) fn after(
        &self,
        ino: InodeId,
        kind: Option<ListedKind>,
    ) -> impl Iterator<Item = InodeId> {
        let following = self.0.iter().skip(self.position(ino).unwrap_or(self.0.len()) + 1);
        let wanted = following.filter(move |(.., listed)| kind.is_none_or(|kind| kind == *listed));
        wanted.map(|(ino, ..)| *ino).take(SEARCHED_MAX)
    }

    /// The inodes that follow `ino` in its own directory, other than subdirectories.
    pub(crate) fn files_after(&self, ino: InodeId) -> impl Iterator<Item = InodeId> {
        let from_ino = &self.0[self.position(ino).unwrap_or(self.0.len())..];
        let following = from_ino.iter().skip(1).take(SEARCHED_MAX);
        let files = following.filter(|(_, parent, kind)| {
            *parent == from_ino[0].1 && ![*kind, from_ino[0].2].contains(&ListedKind::Directory)
        });
        files.map(|(ino, ..)| *ino)
    }

    /// The inodes that follow `ino` in the tree at `top`. `None` if `ino` is not part of that tree.
    pub(crate) fn after_in_tree(
        &self,
        top: InodeId,
        ino: InodeId,
    ) -> Option<impl Iterator<Item = InodeId>> {
        let at = self.position(ino)?;
        let path = Vec::from_iter(self.path(at));
        let depth = path.iter().position(|above| *above == top)?;

        let mut inside = BTreeSet::from_iter(path.into_iter().take(depth + 1));
        let following = self.0[at + 1..].iter().take_while(move |(next, parent, kind)| {
            inside.extend((*kind == ListedKind::Directory).then_some(*next));
            inside.contains(parent)
        });
        Some(following.map(|(ino, ..)| *ino).take(SEARCHED_MAX))
    }

    /// If a traversal that goes from `previous` to `ino` skips nothing, and enters a directory
    /// from the entry beside it, returns that directory.
    pub(crate) fn entered_tree(&self, previous: InodeId, ino: InodeId) -> Option<InodeId> {
        let mut at = self.position(ino)?;
        while at > 0 && self.0[at - 1].0 == self.0[at].1 {
            at -= 1;
        }

        let (top, parent, kind) = self.0[at];
        let mut just_left = self.path(at.checked_sub(1)?).take_while(|above| *above != parent);
        let is_beside = self.path(at - 1).any(|above| above == parent);
        (kind == ListedKind::Directory && is_beside && just_left.any(|it| it == previous))
            .then_some(top)
    }

    fn position(&self, ino: InodeId) -> Option<usize> {
        self.0.iter().rposition(|(listed, ..)| *listed == ino)
    }

    /// The inode at this position and its known ancestors, innermost first.
    fn path(&self, at: usize) -> impl Iterator<Item = InodeId> {
        let (ino, mut wanted, _) = self.0[at];
        let known = [ino, wanted];
        let further = self.0[..at].iter().rev().filter_map(move |&(listed, parent, _)| {
            if listed != wanted {
                return None;
            }
            wanted = parent;
            Some(parent)
        });
        known.into_iter().chain(further)
    }
}

/// An adaptive prefetch window over inodes.
#[derive(Debug, Default)]
pub(crate) struct PrefetchWindow {
    /// Size of the last request. `unused` lists its inodes that have not been accessed yet.
    requested: usize,
    pub(crate) unused: Vec<InodeId>,
    /// Requests in flight.
    pub(crate) requests_in_flight: usize,
}

impl PrefetchWindow {
    /// Records an access. Returns true when half of the window is used, which is the time to
    /// prefetch more.
    pub(crate) fn on_used(&mut self, ino: InodeId) -> bool {
        let Some(at) = self.unused.iter().position(|unused| *unused == ino) else { return false };
        self.unused.swap_remove(at);
        self.unused.len() == self.requested / 2
    }

    /// The size of the next window: doubled if at least half of the last one was used, and halved
    /// otherwise. 0 while a request is in flight.
    pub(crate) fn count(&self, limit: usize) -> usize {
        let were_useful = 2 * self.unused.len() <= self.requested;
        let count = if were_useful { 2 * self.requested.max(1) } else { self.requested / 2 };
        if self.requests_in_flight > 0 { 0 } else { count.clamp(1, limit) }
    }

    /// Records a request for these inodes.
    pub(crate) fn on_requested(&mut self, next: &[InodeId]) {
        self.begin(next);
        self.requests_in_flight += 1;
    }

    /// Makes these inodes the window.
    pub(crate) fn begin(&mut self, next: &[InodeId]) {
        self.requested = next.len();
        self.unused = next.to_vec();
    }
}

/// A sliding window of directories to prefetch, starting after the one that the application listed
/// last. Each directory takes one request, and each reply may reveal more directories.
#[derive(Debug, Default)]
pub(crate) struct DirectoryPrefetch {
    pub(crate) last: InodeId,
    pub(crate) width: usize,
    pub(crate) window: Vec<InodeId>,
    /// Requests in flight.
    pub(crate) requests_in_flight: usize,
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn files(range: Range<u64>) -> Vec<(InodeId, ListedKind)> {
        range.map(|number| (InodeId(number), ListedKind::SmallFile)).collect()
    }

    fn after(listings: &Listings, number: u64) -> Vec<u64> {
        listings.after(InodeId(number), None).map(|ino| ino.0).collect()
    }

    #[test]
    fn listings_are_in_depth_first_order() {
        let mut listings = Listings::default();
        listings.add(InodeId(1), true, files(10..14));
        listings.add(InodeId(12), true, files(30..32));
        listings.add(InodeId(11), true, files(20..22));
        listings.add(InodeId(11), false, files(22..23));
        assert_eq!(after(&listings, 10), [11, 20, 21, 22, 12, 30, 31, 13]);
        listings.add(InodeId(11), true, files(21..22));
        assert_eq!(
            after(&listings, 10),
            [11, 21, 12, 30, 31, 13],
            "a new listing replaces the old"
        );
        assert_eq!(after(&listings, 99), [0; 0]);
    }

    #[test]
    fn window_grows_during_full_scan() {
        let mut listings = Listings::default();
        let mut next = PrefetchWindow::default();
        listings.add(InodeId(1), true, files(100..200));
        listings.add(InodeId(2), true, files(300..500));
        let mut known = vec![];
        let mut window_sizes = vec![];
        let mut misses = 0;
        for ino in (100..200).chain(300..500).map(InodeId) {
            let is_due = next.on_used(ino);
            misses += usize::from(!known.contains(&ino));
            if is_due || !known.contains(&ino) {
                let unknown = listings.after(ino, None).filter(|ino| !known.contains(ino));
                let chosen: Vec<InodeId> = unknown.take(next.count(64)).collect();
                window_sizes.push(chosen.len());
                next.on_requested(&chosen);
                assert_eq!(next.count(64), 0, "one request at a time");
                next.requests_in_flight -= 1;
                known.extend(chosen);
            }
        }
        assert_eq!(window_sizes, [2, 4, 8, 16, 32, 64, 64, 64, 45, 0]);
        assert_eq!(misses, 1, "all other inodes are prefetched in time");
    }

    #[test]
    fn window_stays_small_for_sparse_access() {
        let mut files = PrefetchWindow::default();
        let mut requested = 0;
        for first in (0..100).map(|directory| 1000 * directory) {
            files.on_used(InodeId(first));
            let following = (first + 1..first + 50).map(InodeId);
            let chosen: Vec<InodeId> = following.take(files.count(64)).collect();
            files.on_requested(&chosen);
            files.requests_in_flight -= 1;
            requested += chosen.len();
        }
        assert!(requested <= 101, "{requested}");
    }

    #[test]
    fn searches_and_memory_are_bounded() {
        let mut listings = Listings::default();
        for first in (100..2 * LISTED_MAX as u64).step_by(512) {
            listings.add(InodeId(1), false, files(first..first + 512));
            assert!(listings.0.len() <= LISTED_MAX);
        }
        assert_eq!(after(&listings, 100), [0; 0], "old listings are forgotten");
        assert_eq!(after(&listings, LISTED_MAX as u64 + 1000).len(), SEARCHED_MAX);
    }
}
