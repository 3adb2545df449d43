//! Works out which saved entries were shared between forks and snapshots. As plain copies, they
//! might not fit into the same cluster.
//!
//! Forking preserves every attribute, even the ctime, so entries that are equal in all of them have
//! a common source.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use dfs_proto::types::{ChunkHash, Timestamp};

use super::check::read_list;
use super::format::{Entry, Kind, ObjectName};
use super::packs::Packs;

/// Entries are counted in so many passes, which keeps the table small.
const PARTITIONS: u8 = 16;
/// The memory that a reference to a chunk typically takes.
const EXTENT_BYTES: u64 = 64;

/// A truncated BLAKE3 hash.
pub(crate) type Digest = [u8; 16];

/// Stands for a directory entry with everything below it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Item {
    /// The latest ctime in it, in nanoseconds.
    pub time: i64,
    /// See [`Forks::digest`].
    pub digest: Digest,
    /// The number of paths at which it occurs.
    pub paths: u32,
}

/// What a directory's list objects contain.
#[derive(Clone, Copy, Default)]
struct Listing {
    /// The key in [`Forks::contents`].
    digest: Digest,
    /// That of the newest [`Item`].
    time: i64,
    height: u32,
    has_links: bool,
}

/// The contents of one or more equal directories.
struct Contents {
    items: Rc<[Item]>,
    /// The total [`payload`] of the entries.
    payload: u64,
}

/// What one list object adds to its directory.
#[derive(Clone, Default)]
struct Part {
    items: Vec<Item>,
    payload: u64,
    subdirectories: Vec<Listing>,
    has_links: bool,
}

/// A directory that is being read.
#[derive(Default)]
struct Visit {
    key: Digest,
    lists: Vec<ObjectName>,
    /// One for each list so far. The last still lacks the `unread` entries.
    parts: Vec<Part>,
    unread: Vec<Entry>,
}

#[derive(Default)]
pub(crate) struct Forks {
    listings: HashMap<Digest, Listing>,
    contents: HashMap<Digest, Contents>,
    /// Why a list object could not be read. It counts as empty.
    pub damage: Option<String>,
    /// The parts of large directories, whose versions share most of them. Emptied after reading.
    parts: HashMap<ObjectName, Part>,
    /// The contents of a directory and of one in it, from the bottom up. Emptied after reading.
    edges: Vec<(Digest, Digest)>,
}

impl Forks {
    /// Reads the tree at `top` and its snapshots.
    pub(crate) fn find(packs: &mut Packs, top: &Entry, snapshots: &[Entry]) -> Self {
        let mut forks = Forks::default();
        let mut paths = HashMap::new();
        for top in snapshots.iter().chain([top]) {
            forks.read(packs, top);
            add_count(&mut paths, forks.listing(top).digest, 1);
        }
        forks.parts = HashMap::new();

        for (parent, child) in std::mem::take(&mut forks.edges).into_iter().rev() {
            let count = paths[&parent];
            add_count(&mut paths, child, count);
        }
        forks.count_paths(&paths);
        forks
    }

    /// Identifies an entry with everything below it, except for hard links.
    pub(crate) fn digest(&self, entry: &Entry) -> Digest {
        let mut bare = entry.clone();
        (bare.seen, bare.link, bare.names) = (None, None, Vec::new());
        join(self.listing(entry).digest, bare.to_json_line().as_bytes())
    }

    /// Identifies what a directory has in common with an untouched fork of it.
    pub(crate) fn image_digest(&self, directory: &Entry) -> Digest {
        let Entry { mode, uid, gid, mtime, attributes, replicas, quota, .. } = directory;
        let metadata = serde_json::to_vec(&(mode, uid, gid, mtime, attributes, replicas, quota));
        join(self.listing(directory).digest, &metadata.expect("an entry serializes to JSON"))
    }

    /// A directory's entries, oldest first.
    pub(crate) fn items(&self, directory: &Entry) -> Rc<[Item]> {
        let contents = self.contents.get(&self.listing(directory).digest);
        contents.map(|contents| contents.items.clone()).unwrap_or_default()
    }

    /// Whether the entry or anything below it has hard links.
    pub(crate) fn has_links(&self, entry: &Entry) -> bool {
        entry.link.is_some() || self.listing(entry).has_links
    }

    /// The number of levels of subdirectories.
    pub(crate) fn height(&self, directory: &Entry) -> u32 {
        self.listing(directory).height
    }

    /// The mean [`payload`] of the entries that occur in several different directories, which are
    /// those that a restore may duplicate.
    pub(crate) fn repeated_payload(&self) -> u64 {
        let mut seen = HashSet::new();
        let (mut count, mut bytes) = (0, 0);
        for Contents { items, payload } in self.contents.values() {
            let repeated = items.iter().filter(|item| !seen.insert(&item.digest)).count() as u64;
            count += repeated;
            bytes += repeated * (payload / items.len().max(1) as u64);
        }
        bytes / count.max(1)
    }

    fn listing(&self, entry: &Entry) -> Listing {
        self.listings.get(&key(entry)).copied().unwrap_or_default()
    }

    fn visit(&self, entry: &Entry) -> Option<Visit> {
        let key = key(entry);
        let has_lists = entry.kind == Kind::Directory && !entry.names.is_empty();
        let is_new = has_lists && !self.listings.contains_key(&key);
        is_new.then(|| Visit { key, lists: entry.names.clone(), ..Visit::default() })
    }

    /// Reads each distinct directory once, children first.
    fn read(&mut self, packs: &mut Packs, top: &Entry) {
        let mut stack = Vec::from_iter(self.visit(top));
        while let Some(visit) = stack.last_mut() {
            if let Some((entry, part)) = visit.unread.last().zip(visit.parts.last_mut()) {
                if let Some(child) = self.visit(entry) {
                    stack.push(child);
                    continue;
                }
                self.add_entry(part, entry);
                visit.unread.pop();
            } else if let Some(list) = visit.lists.get(visit.parts.len()) {
                let known = self.parts.get(list).cloned();
                if known.is_none() {
                    match read_list(packs, *list) {
                        Ok(entries) => visit.unread = entries,
                        Err(reason) => self.damage = Some(reason),
                    }
                }
                visit.parts.push(known.unwrap_or_default());
            } else if let Some(visit) = stack.pop() {
                self.finish(visit);
            }
        }
    }

    fn add_entry(&self, part: &mut Part, entry: &Entry) {
        let listing = self.listing(entry);
        if entry.kind == Kind::Directory {
            part.subdirectories.push(listing);
        }

        let time = nanoseconds(entry.ctime.0).max(listing.time);
        part.items.push(Item { time, digest: self.digest(entry), paths: 0 });
        part.payload += payload(entry);
        part.has_links |= self.has_links(entry);
    }

    fn finish(&mut self, Visit { key, lists, parts, .. }: Visit) {
        let mut items = Vec::from_iter(parts.iter().flat_map(|part| &part.items).copied());
        items.sort_unstable();
        // A save of the live tree can list an entry twice.
        items.dedup();

        let digest = hash(Vec::from_iter(items.iter().map(|item| item.digest)).as_flattened());
        let time = items.last().map_or(0, |newest| newest.time);
        let children = parts.iter().flat_map(|part| &part.subdirectories);
        let height = children.clone().map(|child| child.height + 1).max().unwrap_or(0);
        let has_links = parts.iter().any(|part| part.has_links);
        self.listings.insert(key, Listing { digest, time, height, has_links });

        self.contents.entry(digest).or_insert_with(|| {
            self.edges.extend(children.map(|child| (digest, child.digest)));
            Contents { items: items.into(), payload: parts.iter().map(|part| part.payload).sum() }
        });
        if lists.len() > 1 {
            self.parts.extend(lists.into_iter().zip(parts));
        }
    }

    /// Sets [`Item::paths`], given the number of paths of each directory's contents.
    fn count_paths(&mut self, directories: &HashMap<Digest, u32>) {
        for partition in 0..PARTITIONS {
            let is_in_partition = |item: &Item| item.digest[0] % PARTITIONS == partition;
            let mut paths = HashMap::new();
            for (digest, contents) in &self.contents {
                for item in contents.items.iter().filter(|item| is_in_partition(item)) {
                    add_count(&mut paths, item.digest, directories[digest]);
                }
            }

            let items = self.contents.values_mut().flat_map(|it| Rc::make_mut(&mut it.items));
            for item in items.filter(|item| is_in_partition(item)) {
                item.paths = paths[&item.digest];
            }
        }
    }
}

fn add_count(counts: &mut HashMap<Digest, u32>, digest: Digest, count: u32) {
    let sum = counts.entry(digest).or_default();
    *sum = sum.saturating_add(count);
}

fn nanoseconds(time: Timestamp) -> i64 {
    time.seconds.saturating_mul(1_000_000_000).saturating_add(time.nanos.into())
}

/// The bytes of variable length that an entry adds to the metadata.
fn payload(entry: &Entry) -> u64 {
    let strings = [entry.name().ok(), entry.target().ok(), entry.inline_data().ok().flatten()];
    let xattrs = entry.attributes.iter().filter_map(|xattr| xattr.bytes().ok());
    let strings = strings.into_iter().flatten().chain(xattrs.flat_map(<[_; 2]>::from));
    let extents = entry.data.iter().map(|it| if it.inline { it.length } else { EXTENT_BYTES });
    strings.map(|bytes| bytes.len() as u64).chain(extents).sum()
}

fn hash(bytes: &[u8]) -> Digest {
    let ChunkHash(hash) = ChunkHash::of(bytes);
    std::array::from_fn(|at| hash[at])
}

/// Enough of a digest for estimates and heuristics.
pub(crate) fn short(digest: &Digest) -> u64 {
    u128::from_le_bytes(*digest) as u64
}

pub(crate) fn join(digest: Digest, bytes: &[u8]) -> Digest {
    hash(&[&digest, bytes].concat())
}

/// Identifies a directory's list objects.
pub(crate) fn key(directory: &Entry) -> Digest {
    directory.names.iter().fold(Digest::default(), |key, list| join(key, &list.0.0))
}
