//! Infers what was live where a save has no [map of its forks](super::fork_map), as up to 0.6.0.
//!
//! A file's fingerprint names the inode that it was frozen from, and that was live in at most one
//! directory, its *owner*. Directories claim their entries in the order of their [`Rank`], and
//! share those that are taken. An untouched fork looks exactly like its source, so if nothing else
//! tells them apart, they may swap roles.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use dfs_proto::types::Timestamp;

use super::check::read_list;
use super::forks::{self, Digest, Forks, Item};
use super::format::{Entry, Fingerprint, Kind};
use super::packs::Packs;

/// Unrelated directories may well hold a few forks of the same sources, under the same names. With
/// so many subdirectories in common, one of them is taken for a fork itself.
const COMMON_SUBDIRECTORIES_MIN: usize = 8;

/// What it takes to decide whether a directory entry was shared.
pub struct Member {
    pub name: Vec<u8>,
    /// See [`Item::digest`].
    pub digest: Digest,
    identity: u64,
    is_directory: bool,
    has_links: bool,
}

impl Member {
    pub fn new(forks: &Forks, entry: &Entry) -> Self {
        let digest = forks.digest(entry);
        Member {
            name: entry.name().unwrap_or_default(),
            digest,
            identity: identity(digest, entry),
            is_directory: entry.kind == Kind::Directory,
            has_links: forks.has_links(entry),
        }
    }
}

/// Orders directories so that a source tends to precede its forks.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// Directories without rivals go first, because a source may be below them.
    is_contested: bool,
    /// A fork has a higher number than its source, but only a save of the live tree has them.
    ino: u64,
    is_derived: bool,
    /// Forks are often made from snapshots, and do not inherit them.
    lacks_snapshots: bool,
    first_snapshot: Option<Timestamp>,
    /// The directory has been in its parent since this time at the latest.
    placed: Timestamp,
}

/// Directories and entries are known here by their [`identity`].
#[derive(Default)]
pub struct Owners {
    /// The directories that have an entry in common with another.
    contested: HashSet<u64>,
    /// The directories with a file in or below them that evidently comes from forking.
    derived: HashSet<u64>,
    claimed: HashSet<u64>,
}

impl Owners {
    /// Searches the tree at `top` for evidence by which to rank its directories.
    pub fn examine(packs: &mut Packs, forks: &Forks, top: &Entry) -> Self {
        // Directories contain lists, which contain entries and directories. Each is visited once.
        let mut containers = HashMap::<u64, Vec<u64>>::new();
        let mut is_new_in = |container: u64, id: u64| {
            let known = containers.entry(id).or_default();
            known.push(container);
            known.len() == 1
        };
        let (mut pending, mut files) = (vec![top.clone()], Vec::new());
        let (mut holders, mut contested_lists) = (HashMap::new(), HashSet::new());
        let mut owners = Owners::default();

        while let Some(directory) = pending.pop() {
            let id = directory_identity(forks, &directory);
            for object in directory.names {
                let list = u64::from_le_bytes(std::array::from_fn(|at| object.0.0[at]));
                if !is_new_in(id, list) {
                    contested_lists.insert(list);
                    continue;
                }

                for entry in read_list(packs, object).unwrap_or_default() {
                    let digest = forks.digest(&entry);
                    if let Some(rival) = holders.insert(identity(digest, &entry), list) {
                        contested_lists.extend([rival, list]);
                    }
                    if entry.kind != Kind::Directory {
                        files.extend(Sighting::new(list, digest, &entry));
                    } else if is_new_in(list, directory_identity(forks, &entry)) {
                        pending.push(entry);
                    } else {
                        owners.contested.insert(directory_identity(forks, &entry));
                    }
                }
            }
        }

        owners.contested.extend(contested_lists.iter().flat_map(|list| &containers[list]));
        let mut derived = Vec::from_iter(lists_with_forked_files(files));
        while let Some(id) = derived.pop() {
            owners.derived.insert(id);
            derived.extend(containers.remove(&id).unwrap_or_default());
        }
        owners
    }

    /// Ranks a subdirectory of `parent`, which has the rank `above`. `first_snapshot` is the time
    /// of the oldest snapshot in or below the subdirectory.
    pub fn rank(
        &self,
        forks: &Forks,
        directory: &Entry,
        first_snapshot: Option<Timestamp>,
        parent: &Entry,
        above: Rank,
    ) -> Rank {
        let id = directory_identity(forks, directory);
        let ino = match directory.seen {
            Some(Fingerprint::Live { ino, .. }) => ino,
            _ => 0,
        };
        let is_derived = self.derived.contains(&id);

        // This keeps the parts of a source together.
        if above.is_contested {
            return Rank { ino, is_derived: is_derived || above.is_derived, ..above };
        }
        Rank {
            is_contested: self.contested.contains(&id),
            ino,
            is_derived,
            lacks_snapshots: first_snapshot.is_none(),
            first_snapshot,
            placed: parent.mtime.0,
        }
    }

    /// Returns false if the directory is an untouched fork of an earlier one.
    pub fn claim_directory(&mut self, forks: &Forks, directory: &Entry) -> bool {
        self.claimed.insert(directory_identity(forks, directory))
    }

    /// Claims the entries that a directory owns, and returns the other `items`.
    pub fn claim_entries(&mut self, members: &[&Member], items: &[Item]) -> Vec<Item> {
        let mut own: HashMap<_, _> =
            members.iter().map(|member| (member.digest, *member)).collect();
        let is_file = |item: &Item| own.get(&item.digest).is_some_and(|it| !it.is_directory);
        let is_taken = |item: &Item| {
            let member = own.get(&item.digest);
            member.is_some_and(|it| !it.has_links && self.claimed.contains(&it.identity))
        };

        // A fork's additions are newer than all files that it has inherited, including those that
        // its source has since lost.
        let last_inherited = items.iter().rposition(|item| is_file(item) && is_taken(item));
        let (older, newer) = items.split_at(last_inherited.map_or(0, |last| last + 1));
        let mut shared =
            Vec::from_iter(older.iter().copied().filter(|it| is_file(it) || is_taken(it)));
        shared.extend(newer.iter().copied().filter(is_taken));
        if older.is_empty() && shared.len() < COMMON_SUBDIRECTORIES_MIN {
            shared.clear();
        }

        for item in &shared {
            own.remove(&item.digest);
        }
        self.claimed.extend(own.values().map(|member| member.identity));
        shared
    }
}

/// One occurrence of a file in a save that was read from a snapshot.
struct Sighting {
    list: u64,
    /// The [`forks::short`] form of [`Item::digest`].
    digest: u64,
    origin: u64,
    /// Grows with each change of the inode.
    version: u64,
    has_links: bool,
}

impl Sighting {
    fn new(list: u64, digest: Digest, file: &Entry) -> Option<Self> {
        let Fingerprint::Snapshot { origin, versions: [metadata, data] } = file.seen? else {
            return None;
        };
        Some(Sighting {
            list,
            digest: forks::short(&digest),
            origin: origin?.get(),
            version: metadata.saturating_add(data),
            has_links: file.link.is_some(),
        })
    }
}

/// The lists with a file that evidently comes from forking.
fn lists_with_forked_files(mut files: Vec<Sighting>) -> HashSet<u64> {
    let mut lists = HashSet::new();

    // The source has a file's newest version, and its hard links.
    let state = |file: &Sighting| (file.version, file.has_links);
    files.sort_unstable_by_key(|file| (file.origin, Reverse(state(file))));
    for versions in files.chunk_by(|a, b| a.origin == b.origin) {
        let outdated = versions.iter().filter(|file| state(file) < state(&versions[0]));
        lists.extend(outdated.map(|file| file.list));
    }

    // A change in a fork gives the file's siblings their own inodes, which have higher numbers.
    files.sort_unstable_by_key(|file| (file.digest, file.origin));
    for twins in files.chunk_by(|a, b| a.digest == b.digest) {
        let copies = twins.iter().filter(|file| file.origin > twins[0].origin);
        lists.extend(copies.map(|file| file.list));
    }
    lists
}

/// Tells apart entries that have the same `digest`, but were separate inodes.
fn identity(digest: Digest, entry: &Entry) -> u64 {
    match entry.seen {
        Some(Fingerprint::Snapshot { origin: Some(origin), .. }) => {
            forks::short(&digest) ^ origin.get()
        }
        _ => forks::short(&digest),
    }
}

/// Like [`identity`], but regardless of the directory's name. Only a source has its hard links.
fn directory_identity(forks: &Forks, directory: &Entry) -> u64 {
    let has_links = u8::from(forks.has_links(directory));
    identity(forks::join(forks.image_digest(directory), &[has_links]), directory)
}
