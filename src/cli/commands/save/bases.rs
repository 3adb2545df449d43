//! Plans the order in which a restore builds the bases of forks, and counts the inodes it creates.
//!
//! The cluster shares unchanged files only between successive images of one directory. Bases that
//! are versions of each other thus form a *family*, through which a single directory is taken.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use dfs_proto::types::Timestamp;

use super::check::{child_path, read_list, snapshot_directory, snapshot_path};
use super::forks::{self, Base, Digest, Forks};
use super::format::{Entry, Kind};
use super::packs::Packs;

/// A base, and one of the directories that are forked from it.
pub struct Member {
    pub base: Base,
    pub path: String,
    pub entry: Entry,
    /// The ctime of the base's newest entry.
    time: Timestamp,
}

#[derive(Default)]
pub struct Plan {
    /// Subdirectories come before their parents, and older versions before newer ones.
    pub families: Vec<Vec<Member>>,
    /// An estimate of the inodes that remain after the restore.
    pub inodes: u64,
}

impl Plan {
    /// Plans to restore `top` and its snapshots at `path`.
    pub fn new(
        packs: &mut Packs,
        forks: &Forks,
        path: &str,
        top: &Entry,
        snapshots: &[Entry],
    ) -> Self {
        let frozen_tops = snapshots.iter().map(|snapshot| {
            (snapshot_path(&snapshot_directory(path, snapshot), snapshot), snapshot.clone(), false)
        });
        let mut pending = Vec::from_iter(frozen_tops.chain([(path.into(), top.clone(), true)]));
        let (mut visited, mut bases, mut members) = (HashSet::new(), HashSet::new(), Vec::new());
        let (mut live, mut links, mut frozen) = (1, BTreeSet::new(), BTreeSet::new());
        let mut frozen_lists = HashSet::new();
        while let Some((path, directory, is_live)) = pending.pop() {
            if !visited.insert((forks::key(&directory), is_live)) {
                continue;
            }
            let base = forks.base(&directory, is_live);
            let is_new_base = base.is_some_and(|base| bases.insert(base));
            let (shared, own) = forks.entries(&directory).split_at(base.map_or(0, |it| it.length));
            if own.is_empty() && !is_new_base {
                continue;
            }
            if !is_live {
                // Snapshots share an entry only while its directory keeps its path.
                let place = forks.place(&directory);
                frozen.extend(own.iter().map(|entry| forks::short(entry) ^ place));
            }
            let shared: HashSet<&Digest> = shared.iter().collect();
            let mut time = Timestamp::default();
            // Without a base, a snapshot's entries only lead to its subdirectories.
            let is_needed = |list: &&_| is_live || base.is_some() || frozen_lists.insert(**list);
            let lists = directory.names.iter().filter(is_needed).map(|it| read_list(packs, *it));
            for entry in lists.flat_map(Result::unwrap_or_default) {
                let is_shared = base.is_some() && shared.contains(&forks.digest(&entry));
                if is_shared {
                    time = time.max(entry.ctime.0);
                } else if is_live && entry.link.is_none_or(|link| links.insert(link)) {
                    live += 1;
                }
                if entry.kind == Kind::Directory {
                    pending.push((child_path(&path, &entry), entry, is_live && !is_shared));
                }
            }
            if let Some(base) = base.filter(|_| is_new_base) {
                members.push(Member { base, path, entry: directory, time });
            }
        }
        let mut plan = Plan { families: Vec::new(), inodes: live + frozen.len() as u64 };
        plan.group(forks, members);
        plan
    }

    /// Adds each base to the family whose newest member has most of its entries, if any has half.
    fn group(&mut self, forks: &Forks, mut members: Vec<Member>) {
        members.sort_by_key(|member| (member.time, Reverse(member.base.length)));
        let entries =
            |it: &Member| forks.entries(&it.entry)[..it.base.length].iter().map(forks::short);
        // The entries of each family's newest member.
        let mut newest = BTreeMap::<u64, usize>::new();
        for member in members {
            let mut votes = BTreeMap::<usize, usize>::new();
            for family in entries(&member).filter_map(|entry| newest.get(&entry)) {
                *votes.entry(*family).or_default() += 1;
            }
            let best = votes.into_iter().max_by_key(|(_, shared)| *shared);
            let best = best.filter(|(_, shared)| 2 * shared >= member.base.length);
            let (family, shared) = best.unwrap_or_else(|| {
                self.families.push(Vec::new());
                (self.families.len() - 1, 0)
            });
            for entry in self.families[family].last().into_iter().flat_map(entries) {
                newest.remove(&entry);
            }
            newest.extend(entries(&member).map(|entry| (entry, family)));
            self.inodes += (member.base.length - shared) as u64;
            self.families[family].push(member);
        }
        let height = |member: &Member| forks.height(&member.entry);
        self.families.sort_by_cached_key(|family| family.iter().map(height).max());
    }
}
