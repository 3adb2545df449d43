//! Checks readdir under concurrent changes in the model test: an entry that exists throughout a
//! listing must appear exactly once.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::random::Random;
use dfs_proto::types::{Cookie, InodeId};
use dfs_proto::wire::listing::ListingBound;
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::ModelTest;

type Entries = BTreeMap<Vec<u8>, u64>;

/// Lists one directory at a time, reading one or two entries between operations.
pub(super) struct Lister {
    random: Random,
    listing: Option<Listing>,
    /// Coverage counters: completed listings, and files listed exactly once despite a concurrent
    /// rename.
    pub ended: u64,
    pub renamed: u64,
}

struct Listing {
    directory: u64,
    after: Cookie,
    bound: ListingBound,
    seen: Vec<(Vec<u8>, u64)>,
    /// Number of entries when the listing began.
    initial_count: usize,
    /// The directory as it was after the last operation.
    latest: Entries,
    /// Names that existed throughout the listing.
    names: BTreeSet<Vec<u8>>,
    /// Files that had exactly one name in the directory throughout the listing. The name may
    /// change: a file renamed to an unused name must also be listed once.
    files: BTreeSet<u64>,
    renamed: BTreeSet<u64>,
}

/// The files that have exactly one name in the directory, each with that name.
fn files_with_one_name(entries: &Entries) -> BTreeMap<u64, &Vec<u8>> {
    let mut names: BTreeMap<u64, Vec<&Vec<u8>>> = BTreeMap::new();
    entries.iter().for_each(|(name, ino)| names.entry(*ino).or_default().push(name));
    names
        .into_iter()
        .filter(|(_, names)| names.len() == 1)
        .map(|(ino, names)| (ino, names[0]))
        .collect()
}

impl Listing {
    fn begin(directory: u64, entries: &Entries) -> Self {
        Listing {
            directory,
            after: Cookie(0),
            bound: ListingBound::default(),
            seen: Vec::new(),
            initial_count: entries.len(),
            latest: entries.clone(),
            names: entries.keys().cloned().collect(),
            files: files_with_one_name(entries).into_keys().collect(),
            renamed: BTreeSet::new(),
        }
    }

    /// Updates the expectations after an operation.
    fn watch(&mut self, entries: &Entries) {
        self.names.retain(|name| entries.contains_key(name));
        let before = files_with_one_name(&self.latest);
        let now = files_with_one_name(entries);
        let latest = &self.latest;
        let renamed = &mut self.renamed;
        self.files.retain(|ino| match (before.get(ino), now.get(ino)) {
            (Some(old), Some(new)) if old == new => true,
            (Some(_), Some(new)) => {
                renamed.insert(*ino);
                !latest.contains_key(*new)
            }
            _ => false,
        });
        self.latest = entries.clone();
    }

    fn check(&self) {
        assert!(
            self.seen.len() <= self.initial_count,
            "new entries must not be listed: {:?}",
            self.seen
        );
        for name in &self.names {
            let count = self.seen.iter().filter(|(seen, _)| seen == name).count();
            assert_eq!(count, 1, "name {name:?} must be listed once: {:?}", self.seen);
        }
        for ino in &self.files {
            let count = self.seen.iter().filter(|(_, seen)| seen == ino).count();
            assert_eq!(count, 1, "file {ino} must be listed once: {:?}", self.seen);
        }
    }
}

impl Lister {
    pub(crate) fn new(seed: u64) -> Self {
        Lister { random: Random::new(seed ^ 0x6c73), listing: None, ended: 0, renamed: 0 }
    }

    /// Called after each operation. Continues the listing, or begins the next one.
    pub(crate) fn step(&mut self, test: &ModelTest) {
        let entries =
            |directory: u64| test.inodes.get(&directory).and_then(|inode| inode.entries());
        let Some(mut listing) = self.listing.take() else {
            let all: Vec<u64> =
                test.inodes.keys().copied().filter(|ino| entries(*ino).is_some()).collect();
            let directory = all[self.random.below(all.len() as u64) as usize];
            self.listing = Some(Listing::begin(directory, entries(directory).unwrap()));
            return self.read(test);
        };
        // Abandon the listing if the directory was freed.
        let Some(now) = entries(listing.directory) else { return };
        listing.watch(now);
        self.listing = Some(listing);
        if self.random.chance(1, 2) {
            self.read(test);
        }
    }

    fn read(&mut self, test: &ModelTest) {
        let Some(mut listing) = self.listing.take() else { return };
        let query = Query::ReadDirectory {
            ino: InodeId(listing.directory),
            after: listing.after,
            limit: 1 + self.random.below(2) as u32,
        };
        let Ok(QueryReply::Directory { mut entries, newest_cookie, end, .. }) =
            test.world.namespace.query(&query)
        else {
            panic!("cannot list an existing directory")
        };
        let end = listing.bound.cut(&mut entries, newest_cookie, end);
        listing.after = entries.last().map_or(listing.after, |entry| entry.cookie);
        listing.seen.extend(
            entries
                .into_iter()
                .map(|entry| (entry.name.as_bytes().to_vec(), entry.attributes.ino.0)),
        );
        if end {
            listing.check();
            self.ended += 1;
            self.renamed += listing.renamed.intersection(&listing.files).count() as u64;
        } else {
            self.listing = Some(listing);
        }
    }
}
