//! Lists what directories do not share with a frozen image, so that a save can record its forks.

use dfs_proto::types::{Cookie, InodeId, Name};
use dfs_proto::wire::own_entries::OwnEntries;

use crate::namespace::state::Namespace;

/// Maximum number of entries visited for one reply.
const VISITS_MAX: usize = 8192;
/// A listed entry counts as so many further visits, which bounds the size of the reply.
const VISITS_PER_NAME: usize = 15;

impl Namespace {
    /// Returns a page for each of the first few directories, or `None` for one that is gone.
    pub(in crate::namespace) fn own_entries(
        &self,
        directories: &[(InodeId, Cookie)],
    ) -> Vec<Option<OwnEntries>> {
        let mut budget = self.work_budget(VISITS_MAX);
        let mut pages = Vec::new();
        for &(ino, after) in directories {
            pages.push(self.own_page(ino, after, &mut budget));
            if budget == 0 {
                break;
            }
        }
        pages
    }

    fn own_page(&self, ino: InodeId, after: Cookie, budget: &mut usize) -> Option<OwnEntries> {
        if self.store.shared(ino).is_some() {
            return Some(OwnEntries { is_fork: true, ..OwnEntries::default() });
        }

        let inode = self.store.directory(ino).filter(|inode| inode.links > 0)?;
        let shared_up_to = inode.sharing().map_or(0, |sharing| sharing.shared_up_to);
        let mut page = OwnEntries { is_fork: shared_up_to > 0, ..OwnEntries::default() };
        let has_subdirectories = inode.links > 2;
        if !page.is_fork && !has_subdirectories {
            return Some(page);
        }

        // Shared entries have lower cookies than the others.
        for dirent in self.store.entries_after_cookie(ino, after.max(Cookie(shared_up_to))) {
            let name = || Name::new(dirent.name.to_vec()).expect("stored names were checked");
            let mut cost = 1 + VISITS_PER_NAME;
            match self.store.directory(dirent.backing_ino) {
                Some(child) if !child.is_snap_dir() => {
                    page.directories.push((name(), dirent.entry.ino));
                }
                None if page.is_fork => page.files.push(name()),
                _ => cost = 1,
            }

            *budget = budget.saturating_sub(cost);
            if *budget == 0 {
                page.next = Some(dirent.entry.cookie);
                break;
            }
        }
        Some(page)
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ROOT;

    use super::*;
    use crate::namespace::tests::World;

    #[test]
    fn pages_are_limited_and_cover_every_directory() {
        let mut world = World::new();
        let page_length = world.namespace.work_budget(VISITS_MAX).div_ceil(1 + VISITS_PER_NAME);
        let all =
            Vec::from_iter((0..=page_length).map(|it| world.directory(ROOT, &it.to_string())));
        let list = |after| world.namespace.own_entries(&[(ROOT, after), (all[0], Cookie(0))]);

        let [Some(first)] = &list(Cookie(0))[..] else { panic!("expected one page") };
        let [Some(rest), Some(_)] = &list(first.next.unwrap())[..] else { panic!("expected two") };

        assert_eq!((first.directories.len(), rest.next), (page_length, None));
        let listed = first.directories.iter().chain(&rest.directories).map(|(_, ino)| *ino);
        assert_eq!(Vec::from_iter(listed), all);
    }
}
