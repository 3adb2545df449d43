//! Works out which saved directories shared their metadata as forks. As plain copies, they might
//! not fit into the same cluster.
//!
//! Forking preserves every attribute, even the ctime, so entries that are equal in all of them were
//! shared. A fork keeps sharing its entries when others are added, and those have later ctimes. In
//! ctime order, the directories that were forked from one *base* thus start with the same entries.

use std::collections::{HashMap, HashSet};

use dfs_proto::types::{ChunkHash, Timestamp};

use super::check::read_list;
use super::format::{Entry, Kind, ObjectName};
use super::packs::Packs;

/// Deeper subtrees are copied, which bounds the recursion of a restore.
const HEIGHT_MAX: u32 = 128;
/// A base that is only part of a directory is not worth a fork with fewer entries.
const PARTIAL_BASE_MIN: usize = 8;
const PARTITIONS: u8 = 16;
/// The memory that a reference to a chunk typically takes.
const EXTENT_BYTES: u64 = 64;

/// A truncated BLAKE3 hash.
pub type Digest = [u8; 16];

/// The `length` oldest entries of several directories.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Base {
    digest: Digest,
    pub length: usize,
}

/// What a directory's list objects contain.
#[derive(Clone, Copy, Default)]
struct Listing {
    /// The key in [`Forks::contents`].
    digest: Digest,
    height: u32,
    has_links: bool,
}

/// The contents of one or more equal directories.
#[derive(Default)]
struct Contents {
    /// The [`Forks::digest`] of each entry, oldest first.
    entries: Vec<Digest>,
    /// The total [`payload`] of the entries.
    payload: u64,
    places: Places,
    base: Option<Base>,
}

/// The paths at which something occurs. A snapshot has the path of its directory.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Places {
    #[default]
    None,
    One(Digest),
    Several,
}

impl Places {
    fn and(self, other: Places) -> Places {
        if self == Places::None || self == other { other } else { Places::Several }
    }
}

/// What one list object adds to its directory.
#[derive(Clone, Default)]
struct Part {
    entries: Vec<(Timestamp, Digest)>,
    payload: u64,
    /// The name and contents of each subdirectory.
    children: Vec<(Vec<u8>, Listing)>,
    has_links: bool,
}

/// A directory that is being read.
#[derive(Default)]
struct Visit {
    key: Digest,
    path: Digest,
    lists: Vec<ObjectName>,
    /// One for each list so far. The last still lacks the `unread` entries.
    parts: Vec<Part>,
    unread: Vec<Entry>,
}

#[derive(Default)]
pub struct Forks {
    listings: HashMap<Digest, Listing>,
    contents: HashMap<Digest, Contents>,
    /// The parts of large directories, whose versions share most of them. Emptied after reading.
    parts: HashMap<ObjectName, Part>,
}

impl Forks {
    /// Reads the tree at `top` and its snapshots. Damaged list objects count as empty.
    pub fn find(packs: &mut Packs, top: &Entry, snapshots: &[Entry]) -> Self {
        let mut forks = Forks::default();
        forks.read(packs, top, Digest::default());
        for snapshot in snapshots {
            let names = snapshot.snapshot_of().unwrap_or_default();
            let path =
                names.iter().fold(Digest::default(), |path, name| join(path, name.as_bytes()));
            forks.read(packs, snapshot, path);
        }
        forks.parts = HashMap::new();
        forks.choose_bases();
        forks.add_versions();
        forks
    }

    /// Identifies an entry with everything below it, except for hard links.
    pub fn digest(&self, entry: &Entry) -> Digest {
        let mut bare = entry.clone();
        (bare.seen, bare.link, bare.names) = (None, None, Vec::new());
        join(self.listing(entry).digest, bare.to_json_line().as_bytes())
    }

    /// The digests of a directory's entries, oldest first.
    pub fn entries(&self, directory: &Entry) -> &[Digest] {
        self.contents.get(&self.listing(directory).digest).map_or(&[], |it| &it.entries)
    }

    /// Whether the entry or anything below it has hard links.
    pub fn has_links(&self, entry: &Entry) -> bool {
        entry.link.is_some() || self.listing(entry).has_links
    }

    /// The base to fork a directory from. A live one with hard links has none, as forks split them.
    pub fn base(&self, directory: &Entry, is_live: bool) -> Option<Base> {
        let Listing { digest, height, has_links } = self.listing(directory);
        self.contents.get(&digest)?.base.filter(|_| height <= HEIGHT_MAX && !(has_links && is_live))
    }

    pub fn has_bases(&self) -> bool {
        self.contents.values().any(|contents| contents.base.is_some())
    }

    /// Makes a restore copy everything.
    pub fn forget_bases(&mut self) {
        self.contents.values_mut().for_each(|contents| contents.base = None);
    }

    pub fn height(&self, directory: &Entry) -> u32 {
        self.listing(directory).height
    }

    /// Identifies the directory's path, or its contents if they occur at several.
    pub fn place(&self, directory: &Entry) -> u64 {
        let digest = self.listing(directory).digest;
        match self.contents.get(&digest).map(|contents| contents.places) {
            Some(Places::One(path)) => short(&path),
            _ => short(&digest),
        }
    }

    /// The mean [`payload`] of the entries that occur in several different directories, which are
    /// those that a restore may duplicate.
    pub fn repeated_payload(&self) -> u64 {
        let mut seen = HashSet::new();
        let (mut count, mut bytes) = (0, 0);
        for Contents { entries, payload, .. } in self.contents.values() {
            let repeated = entries.iter().filter(|entry| !seen.insert(*entry)).count() as u64;
            count += repeated;
            bytes += repeated * (payload / entries.len().max(1) as u64);
        }
        bytes / count.max(1)
    }

    fn listing(&self, entry: &Entry) -> Listing {
        self.listings.get(&key(entry)).copied().unwrap_or_default()
    }

    fn visit(&self, entry: &Entry, path: Digest) -> Option<Visit> {
        let key = key(entry);
        let is_new = !entry.names.is_empty() && !self.listings.contains_key(&key);
        is_new.then(|| Visit { key, path, lists: entry.names.clone(), ..Visit::default() })
    }

    /// Reads each distinct directory once, children first.
    fn read(&mut self, packs: &mut Packs, top: &Entry, path: Digest) {
        let mut stack = Vec::from_iter(self.visit(top, path));
        while let Some(visit) = stack.last_mut() {
            if let Some((entry, part)) = visit.unread.last().zip(visit.parts.last_mut()) {
                if entry.kind == Kind::Directory {
                    let name = entry.name().unwrap_or_default();
                    if let Some(child) = self.visit(entry, join(visit.path, &name)) {
                        stack.push(child);
                        continue;
                    }
                    part.children.push((name, self.listing(entry)));
                }
                part.payload += payload(entry);
                part.has_links |= self.has_links(entry);
                part.entries.push((entry.ctime.0, self.digest(entry)));
                visit.unread.pop();
            } else if let Some(list) = visit.lists.get(visit.parts.len()) {
                let known = self.parts.get(list).cloned();
                if known.is_none() {
                    visit.unread = read_list(packs, *list).unwrap_or_default();
                }
                visit.parts.push(known.unwrap_or_default());
            } else if let Some(visit) = stack.pop() {
                self.finish(visit);
            }
        }
        self.add_place(self.listing(top).digest, path);
    }

    fn finish(&mut self, Visit { key, path, lists, parts, .. }: Visit) {
        let mut entries = Vec::from_iter(parts.iter().flat_map(|part| &part.entries));
        entries.sort_unstable();
        let entries: Vec<Digest> = entries.iter().map(|(_, digest)| *digest).collect();
        let digest = hash(entries.as_flattened());
        let children = parts.iter().flat_map(|part| &part.children);
        let height = children.clone().map(|(_, child)| child.height + 1).max().unwrap_or(0);
        let has_links = parts.iter().any(|part| part.has_links);
        self.listings.insert(key, Listing { digest, height, has_links });
        // The subdirectories of a repeated directory come with its fork, and need none of their
        // own.
        if !self.contents.contains_key(&digest) {
            children.for_each(|(name, child)| self.add_place(child.digest, join(path, name)));
            let payload = parts.iter().map(|part| part.payload).sum();
            self.contents.insert(digest, Contents { entries, payload, ..Contents::default() });
        }
        if lists.len() > 1 {
            self.parts.extend(lists.into_iter().zip(parts));
        }
    }

    fn add_place(&mut self, digest: Digest, path: Digest) {
        if let Some(contents) = self.contents.get_mut(&digest) {
            contents.places = contents.places.and(Places::One(path));
        }
    }

    /// Gives each directory the longest start that it shares with one at another path, provided
    /// that one chooses the same.
    fn choose_bases(&mut self) {
        let mut all: Vec<&mut Contents> = self.contents.values_mut().collect();
        all.sort_unstable_by(|a, b| a.entries.cmp(&b.entries));
        let mut users = HashMap::<Base, Places>::new();
        for index in 0..all.len() {
            let Contents { entries, places, .. } = &*all[index];
            let is_elsewhere = |other: &usize| places.and(all[*other].places) == Places::Several;
            let nearest = [(0..index).rfind(is_elsewhere), (index..all.len()).find(is_elsewhere)];
            let shared = |other: usize| {
                entries.iter().zip(&all[other].entries).take_while(|(a, b)| a == b).count()
            };
            let length = nearest.into_iter().flatten().map(shared).max().unwrap_or(0);
            if length >= entries.len().clamp(1, PARTIAL_BASE_MIN) {
                let base = Base { digest: hash(entries[..length].as_flattened()), length };
                let known = users.entry(base).or_default();
                *known = known.and(*places);
                all[index].base = Some(base);
            }
        }
        for contents in all {
            contents.base.take_if(|base| users[base] != Places::Several);
        }
    }

    /// Makes a directory a base of its own if it would otherwise copy many entries that also occur
    /// at another path. It can then share them with the other versions; see [`super::bases`].
    fn add_versions(&mut self) {
        let mut all = Vec::from_iter(&mut self.contents);
        let mut copies = vec![0; all.len()];
        // Partitioning by digest keeps the table small.
        for part in 0..PARTITIONS {
            let is_in_part = |entry: &&Digest| entry[0] % PARTITIONS == part;
            let mut places = HashMap::<&Digest, Places>::new();
            for (_, contents) in &all {
                for entry in contents.entries.iter().filter(is_in_part) {
                    let known = places.entry(entry).or_default();
                    *known = known.and(contents.places);
                }
            }
            for ((_, contents), copies) in all.iter().zip(&mut copies) {
                let own = contents.entries[contents.base.map_or(0, |base| base.length)..].iter();
                *copies +=
                    own.filter(is_in_part).filter(|it| places[it] == Places::Several).count();
            }
        }
        for ((digest, contents), copies) in all.iter_mut().zip(copies) {
            if copies >= PARTIAL_BASE_MIN {
                contents.base = Some(Base { digest: **digest, length: contents.entries.len() });
            }
        }
    }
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
pub fn short(digest: &Digest) -> u64 {
    u128::from_le_bytes(*digest) as u64
}

fn join(digest: Digest, bytes: &[u8]) -> Digest {
    hash(&[&digest, bytes].concat())
}

/// Identifies a directory's list objects.
pub fn key(directory: &Entry) -> Digest {
    directory.names.iter().fold(Digest::default(), |key, list| join(key, &list.0.0))
}
