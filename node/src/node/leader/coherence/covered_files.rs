//! Files that sessions cache through a `FILES` delegation on their directory. One entry in the
//! delegation table then *covers* thousands of files, which the session gets as packed
//! [pages](dfs_proto::wire::file_page).
//!
//! A page has rows only for singly linked files on which a read delegation could be granted. Before
//! such a file changes, it is recalled from all holders of `FILES` on its directory, like any other
//! inode. The leader remembers that, so further changes recall nothing until the file is in a page
//! again. Once the recalls have cost as much as listing the directory, `FILES` itself is recalled.
//!
//! Changes in a delegated directory recall nothing, so `FILES` excludes a write delegation on the
//! directory. A session's own changes recall nothing either: it discards the rows itself, and
//! stops caching a covered file before it changes the file's links.
//!
//! Many sessions load the same pages at about the same time, so the leader keeps them encoded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, Cookie, Delegation, InodeId, SessionId};
use dfs_proto::wire::message::Recall;
use dfs_proto::wire::namespace::FilePage;

use super::delegations::DelegationTable;
use super::lock_set::LockSet;
use crate::namespace::Namespace;

/// `FILES` survives this many changes in the directory, plus one per `ENTRIES_PER_CHANGE` entries.
const CHANGES_MIN: u64 = 8;
const ENTRIES_PER_CHANGE: u64 = 64;
/// Maximum number of remembered recalls. Forgetting them only repeats recalls.
const RECALLED_MAX: usize = limits::DELEGATIONS_MIN;
/// How long a page stays encoded. Chunks move without a recall, so its replica holders get stale.
const PAGE_LIFETIME: Duration = Duration::from_secs(60);

struct EncodedPage {
    page: FilePage,
    /// The directory's attributes at the time. They change with its entries, and also with the
    /// quota and snapshot flag that the files inherit from their ancestors.
    directory: Attributes,
    expires: Time,
}

/// The covered files that were recalled, and the pages that were encoded recently.
#[derive(Default)]
pub(crate) struct CoveredFiles {
    /// (session, directory, file): the session has no row for the file.
    recalled: BTreeSet<(SessionId, InodeId, InodeId)>,
    /// By directory, and by the cookie that precedes the page.
    pages: BTreeMap<(InodeId, Cookie), EncodedPage>,
    bytes: usize,
}

impl CoveredFiles {
    /// Returns the page to send to a session that was just granted `FILES`. It omits the files for
    /// which `is_cacheable` is false. Encoded pages take up to `bytes_max`.
    pub(crate) fn page(
        &mut self,
        now: Time,
        namespace: &Namespace,
        directory: Attributes,
        after: Cookie,
        bytes_max: usize,
        is_cacheable: impl Fn(InodeId) -> bool,
    ) -> FilePage {
        let key = (directory.ino, after);
        match self.pages.get(&key) {
            Some(encoded) if encoded.directory == directory => return encoded.page.clone(),
            Some(_) => self.discard_pages(directory.ino),
            None => {}
        }
        let mut is_complete = true;
        let page = namespace.file_page(directory.ino, after, |ino| {
            let is_admitted = is_cacheable(ino);
            is_complete &= is_admitted;
            is_admitted
        });
        if is_complete && self.bytes + charge(&page) <= bytes_max {
            self.bytes += charge(&page);
            let expires = now + PAGE_LIFETIME;
            self.pages.insert(key, EncodedPage { page: page.clone(), directory, expires });
        }
        page
    }

    /// Records that the page covers its files again.
    pub(crate) fn on_page_sent(&mut self, session: SessionId, directory: InodeId, page: &FilePage) {
        let all = (session, directory, InodeId(0))..=(session, directory, InodeId(u64::MAX));
        if self.recalled.range(all).next().is_some() {
            for (_, row) in page.rows() {
                self.recalled.remove(&(session, directory, row.attributes.ino));
            }
        }
    }

    /// Discards the pages that may have rows for these inodes.
    pub(crate) fn discard_changed_pages(
        &mut self,
        namespace: &Namespace,
        inos: impl Iterator<Item = InodeId>,
    ) {
        if !self.pages.is_empty() {
            let directories = inos.filter_map(|ino| covering_directory(namespace, ino));
            directories.for_each(|directory| self.discard_pages(directory));
        }
    }

    fn discard_pages(&mut self, directory: InodeId) {
        let all = (directory, Cookie(0))..=(directory, Cookie(u64::MAX));
        for key in Vec::from_iter(self.pages.range(all).map(|(key, _)| *key)) {
            self.bytes -= self.pages.remove(&key).map_or(0, |encoded| charge(&encoded.page));
        }
    }

    pub(crate) fn expire_pages(&mut self, now: Time) {
        self.pages.retain(|_, encoded| now < encoded.expires);
        self.bytes = self.pages.values().map(|encoded| charge(&encoded.page)).sum();
    }

    /// Returns what holders of `FILES` must give up before an operation of the session `by`.
    /// `invalidated` has the recalls that they have acknowledged for this operation.
    pub(crate) fn conflicts(
        &self,
        by: SessionId,
        lock_set: &LockSet,
        invalidated: &BTreeSet<(SessionId, Recall)>,
        delegations: &DelegationTable,
        namespace: &Namespace,
    ) -> Vec<(SessionId, Recall)> {
        let mut recalls = Vec::new();
        for &(ino, retained) in lock_set.changes.iter().filter(|_| delegations.covers_any_files()) {
            let has_new_entries = lock_set.names.iter().any(|(directory, _)| *directory == ino);
            let directory = match covering_directory(namespace, ino) {
                // The file was recalled when its write delegation was granted.
                Some(_) if namespace.writer(ino).is_some() => continue,
                Some(directory) => directory,
                None if has_new_entries => ino,
                None => continue,
            };
            let changes_max = CHANGES_MIN + namespace.entries_added(directory) / ENTRIES_PER_CHANGE;
            let changes_max = u16::try_from(changes_max).unwrap_or(u16::MAX);
            for (other, held) in delegations.sessions_with(directory) {
                let file =
                    (other, Recall::Inode { ino, keep: retained.without(Delegation::NAMES) });
                if other == by
                    || !held.delegation.contains(Delegation::FILES)
                    || self.recalled.contains(&(other, directory, ino))
                    || ino != directory && invalidated.contains(&file)
                {
                    continue;
                }
                if held.covered_changes >= changes_max {
                    let keep = Delegation::READ.with(Delegation::NAMES).with(Delegation::WRITE);
                    recalls.push((other, Recall::Inode { ino: directory, keep }));
                } else if ino != directory {
                    recalls.push(file);
                }
            }
        }
        recalls
    }

    /// Called when the session has given up everything that it cached of the inode.
    pub(crate) fn on_recalled(
        &mut self,
        namespace: &Namespace,
        delegations: &mut DelegationTable,
        session: SessionId,
        ino: InodeId,
    ) {
        if delegations.covers_any_files()
            && let Some(directory) = covering_directory(namespace, ino)
            && delegations.held(session, directory).contains(Delegation::FILES)
        {
            if self.recalled.len() >= RECALLED_MAX {
                self.recalled.clear();
            }
            self.recalled.insert((session, directory, ino));
            delegations.count_covered_change(session, directory);
        }
    }
}

/// The only directory that links to the inode, unless the inode is a directory.
fn covering_directory(namespace: &Namespace, ino: InodeId) -> Option<InodeId> {
    let mut parents = namespace.parents(ino);
    parents.next().filter(|_| parents.next().is_none() && !namespace.is_directory(ino))
}

fn charge(page: &FilePage) -> usize {
    page.bytes() + size_of::<EncodedPage>()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use dfs_proto::types::ROOT;

    use super::*;
    use crate::namespace::tests::World;

    const SESSION: SessionId = SessionId(77);

    #[test]
    fn page_is_encoded_once_until_it_changes_or_expires() {
        let mut world = World::new();
        let file = world.file("file");
        let encodings = Cell::new(0);
        let request = |covered: &mut CoveredFiles, world: &World, bytes_max| {
            let root = world.namespace.attributes(ROOT).unwrap();
            let before = encodings.get();
            covered.page(Time(0), &world.namespace, root, Cookie(0), bytes_max, |_| {
                encodings.set(encodings.get() + 1);
                true
            });
            encodings.get() > before
        };
        let covered = &mut CoveredFiles::default();
        assert!(request(covered, &world, 0) && request(covered, &world, usize::MAX));
        assert!(!request(covered, &world, usize::MAX));
        let lock_set = LockSet { changes: vec![(file, Delegation::NAMES)], ..LockSet::default() };
        covered.discard_changed_pages(&world.namespace, lock_set.changes.iter().map(|it| it.0));
        assert!(request(covered, &world, usize::MAX));
        world.file("new");
        assert!(request(covered, &world, usize::MAX));
        covered.expire_pages(Time(0) + PAGE_LIFETIME);
        assert_eq!(covered.bytes, 0);
    }

    #[test]
    fn file_is_recalled_once_unless_the_record_overflows() {
        let mut world = World::new();
        let [file, other] = ["file", "other"].map(|name| world.file(name));
        let namespace = &world.namespace;
        let mut table = DelegationTable::new(limits::DELEGATIONS_MIN);
        table.begin(SESSION);
        table.grant(SESSION, ROOT, Delegation::FILES);
        let lock_set = LockSet { changes: vec![(file, Delegation::NAMES)], ..LockSet::default() };
        let recalls = |covered: &CoveredFiles, table: &DelegationTable| {
            covered.conflicts(SessionId(1), &lock_set, &BTreeSet::new(), table, namespace).len()
        };
        let mut covered = CoveredFiles::default();
        assert_eq!(recalls(&covered, &table), 1);
        covered.on_recalled(namespace, &mut table, SESSION, file);
        assert_eq!(recalls(&covered, &table), 0);
        covered.recalled.extend((1..RECALLED_MAX as u64).map(|n| (SessionId(n), file, file)));
        covered.on_recalled(namespace, &mut table, SESSION, other);
        assert_eq!((recalls(&covered, &table), covered.recalled.len()), (1, 1));
    }
}
