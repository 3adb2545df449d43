//! Plans how a restore shares metadata, by choosing the *images* to build.
//!
//! As in the cluster, an image is a frozen directory, and its subdirectories are images too. Each
//! snapshot is an image. A live directory starts as a fork of an image, its *base*, which has those
//! of its entries that also occur elsewhere. The rest is added afterwards. Only additions leave a
//! fork's entries shared, so a base never has an entry that the restore would have to change.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;

use super::check::{Snapshots, child_path, read_list, snapshot_directory, snapshot_path};
use super::forks::{self, Digest, Forks, Item};
use super::format::{Entry, Kind, ObjectName};
use super::image::{Forking, Image, ImageId, Version, digests};
use super::packs::Packs;
use super::schedule::{Schedule, Step};

/// The cluster forks no deeper trees.
const HEIGHT_MAX: u32 = 998;
/// The approximate memory of a live entry, of an image's entry, and of an empty image.
const LIVE_ENTRY_BYTES: usize = 256;
const IMAGE_ENTRY_BYTES: usize = 64;
const IMAGE_BYTES: usize = 512;

#[derive(Default)]
pub struct Plan {
    pub images: Vec<Image>,
    /// See [`Schedule::batches`].
    pub batches: Vec<Vec<Step>>,
    /// At most so many inodes remain after the restore.
    pub inodes: u64,
    /// The images of whole directories, by [`Forks::image_digest`].
    whole: HashMap<Digest, ImageId>,
    /// The bases of live directories, by [`live_key`].
    bases: HashMap<Digest, ImageId>,
}

impl Plan {
    /// Plans to restore `top` and its snapshots at `path`.
    pub fn new(
        packs: &mut Packs,
        forks: &Forks,
        path: &str,
        top: &Entry,
        snapshots: &Snapshots,
        forking: Forking,
    ) -> Self {
        let mut planner = Planner {
            packs,
            forks,
            plan: Plan::default(),
            by_items: HashMap::new(),
            outlines: HashMap::new(),
            visited: HashSet::new(),
            with_snapshots: paths_with_snapshots(path, snapshots),
        };
        for snapshot in &snapshots.entries {
            let path = snapshot_path(&snapshot_directory(path, snapshot), snapshot);
            let version = Version { entry: snapshot.clone().into(), items: forks.items(snapshot) };
            let id = planner.add_image_tree(path, version);
            planner.plan.images[id].is_top = true;
        }
        let live_inodes = planner.add_live_tree(path, top, forking);

        let Schedule { batches, inodes } = Schedule::new(&planner.plan.images, forking);
        // Each snapshot has a live top, and may be alone in its `.snap`.
        let tops = 2 * snapshots.entries.len() + snapshots.emptied.len();
        let inodes = inodes + live_inodes + tops as u64;
        Plan { batches, inodes, ..planner.plan }
    }

    /// The image of a snapshot, or of a subdirectory of an image.
    pub fn image_of(&self, forks: &Forks, directory: &Entry) -> Option<ImageId> {
        self.whole.get(&forks.image_digest(directory)).copied()
    }

    pub fn base_of(&self, path: &str, directory: &Entry) -> Option<ImageId> {
        self.bases.get(&live_key(path, directory)).copied()
    }
}

/// The entries of a directory that need attention, each with its [`Item::digest`].
#[derive(Clone, Default)]
struct Outline {
    subdirectories: Vec<(Digest, Rc<Entry>)>,
    links: Vec<(Digest, u64)>,
}

struct Planner<'a> {
    packs: &'a mut Packs,
    forks: &'a Forks,
    plan: Plan,
    /// An image for each set of items, by the last of its [`prefix_sums`].
    by_items: HashMap<u128, ImageId>,
    /// Those of the lists of large directories, whose versions share most of them.
    outlines: HashMap<ObjectName, Outline>,
    /// The [`forks::key`] of each live directory with shared entries so far.
    visited: HashSet<Digest>,
    /// The directories that have a `.snap` in or below them.
    with_snapshots: HashSet<String>,
}

impl Planner<'_> {
    /// Chooses the bases of the live directories. Returns the number of live inodes.
    fn add_live_tree(&mut self, path: &str, top: &Entry, forking: Forking) -> u64 {
        let (mut inodes, mut links, mut found) = (1, HashSet::new(), 0);
        // Small and old directories go first, because the others may be forks of them.
        let mut pending = BTreeMap::new();
        pending.insert((0, top.mtime.0, found), (path.to_string(), Rc::new(top.clone())));
        let mut may_fork = forking == Forking::All;

        while let Some((_, (path, directory))) = pending.pop_first() {
            let base = if may_fork { self.choose_base(&path, &directory) } else { None };
            may_fork = forking != Forking::None;
            let mut shared = Rc::<[Item]>::default();
            if let Some(base) = base {
                self.plan.bases.insert(live_key(&path, &directory), base);
                self.plan.images[base].is_top = true;
                shared = self.plan.images[base].version.items.clone();
            }
            let own = self.forks.items(&directory).len() - shared.len();
            if own == 0 {
                continue;
            }

            let outline = self.outline(&directory);
            let further_links = outline.links.iter().filter(|(_, id)| !links.insert(*id)).count();
            inodes += own.saturating_sub(further_links) as u64;

            let shared = digests(&shared);
            for (digest, child) in outline.subdirectories {
                if !shared.contains(&digest) {
                    found += 1;
                    let order = (self.forks.items(&child).len(), child.mtime.0, found);
                    pending.insert(order, (child_path(&path, &child), child));
                }
            }
        }
        inodes
    }

    fn choose_base(&mut self, path: &str, directory: &Rc<Entry>) -> Option<ImageId> {
        let all = self.forks.items(directory);
        let mut items = Vec::from_iter(all.iter().copied().filter(|item| item.paths > 1));
        if items.is_empty() || self.forks.height(directory) > HEIGHT_MAX {
            return None;
        }
        let private = self.private_entries(path, directory);
        items.retain(|item| !private.contains(&item.digest));

        // What a fork has added is newer than what it shares. If that occurs elsewhere too, a live
        // copy of it may still be cheaper than another image of the whole directory.
        let sums = prefix_sums(&items);
        let cost = |&length: &usize| {
            let live = (items.len() - length) * LIVE_ENTRY_BYTES;
            if length == 0 || self.by_items.contains_key(&sums[length]) {
                return live;
            }
            let other_users = items[length - 1].paths as usize - 1;
            live + (IMAGE_BYTES + length * IMAGE_ENTRY_BYTES) / other_users
        };
        // Copying at most once keeps the restore within the bound that `dfs save` computes.
        let shortest = if self.visited.insert(forks::key(directory)) { 0 } else { items.len() };
        let length = (shortest..=items.len()).min_by_key(cost).filter(|length| *length > 0)?;

        let is_whole = length == all.len();
        let identical = self.plan.image_of(self.forks, directory).filter(|_| is_whole);
        if let Some(existing) = identical.or(self.by_items.get(&sums[length]).copied()) {
            return Some(existing);
        }
        let items = if is_whole { all } else { items[..length].into() };
        Some(self.add_image_tree(path.into(), Version { entry: directory.clone(), items }))
    }

    /// The entries with hard links or snapshots in them, neither of which a fork inherits.
    fn private_entries(&mut self, path: &str, directory: &Entry) -> HashSet<Digest> {
        if !self.forks.has_links(directory) && !self.with_snapshots.contains(path) {
            return HashSet::new();
        }

        let Outline { mut subdirectories, links } = self.outline(directory);
        subdirectories.retain(|(_, child)| {
            self.forks.has_links(child) || self.with_snapshots.contains(&child_path(path, child))
        });
        let subdirectories = subdirectories.into_iter().map(|(digest, _)| digest);
        subdirectories.chain(links.into_iter().map(|(digest, _)| digest)).collect()
    }

    /// Adds an image and those below it, unless they exist.
    fn add_image_tree(&mut self, path: String, version: Version) -> ImageId {
        let mut next = self.plan.images.len();
        let top = self.add_image(path, version);

        while let Some(Image { version, path, .. }) = self.plan.images.get(next) {
            let (directory, path) = (version.entry.clone(), path.clone());
            if self.forks.height(&directory) > 0 {
                let included = digests(&version.items);
                for (digest, entry) in self.outline(&directory).subdirectories {
                    if included.contains(&digest) {
                        let (path, items) = (child_path(&path, &entry), self.forks.items(&entry));
                        let child = self.add_image(path, Version { entry, items });
                        self.plan.images[next].children.push((digest, child));
                    }
                }
            }
            next += 1;
        }
        top
    }

    fn add_image(&mut self, path: String, version: Version) -> ImageId {
        let id = self.plan.images.len();
        let is_whole = version.items.len() == self.forks.items(&version.entry).len();
        if is_whole {
            let digest = self.forks.image_digest(&version.entry);
            let known = *self.plan.whole.entry(digest).or_insert(id);
            if known != id {
                return known;
            }
        }

        self.by_items.entry(prefix_sums(&version.items)[version.items.len()]).or_insert(id);
        self.plan.images.push(Image { version, path, children: Vec::new(), is_top: false });
        id
    }

    fn outline(&mut self, directory: &Entry) -> Outline {
        let mut whole = Outline::default();
        if self.forks.height(directory) == 0 && !self.forks.has_links(directory) {
            return whole;
        }

        for &list in &directory.names {
            let part = self.outlines.remove(&list).unwrap_or_else(|| self.read_outline(list));
            whole.subdirectories.extend_from_slice(&part.subdirectories);
            whole.links.extend_from_slice(&part.links);
            if directory.names.len() > 1 {
                self.outlines.insert(list, part);
            }
        }
        whole
    }

    fn read_outline(&mut self, list: ObjectName) -> Outline {
        let mut outline = Outline::default();
        for entry in read_list(self.packs, list).unwrap_or_default() {
            if entry.kind == Kind::Directory {
                outline.subdirectories.push((self.forks.digest(&entry), entry.into()));
            } else if let Some(link) = entry.link {
                outline.links.push((self.forks.digest(&entry), link));
            }
        }
        outline
    }
}

/// Identifies each prefix of the items, starting with the empty one.
fn prefix_sums(items: &[Item]) -> Vec<u128> {
    let mut sums = vec![0u128];
    for (length, item) in items.iter().enumerate() {
        sums.push(sums[length].wrapping_add(u128::from_le_bytes(item.digest)));
    }
    sums
}

/// The path alone is ambiguous for names that are not UTF-8.
fn live_key(path: &str, directory: &Entry) -> Digest {
    forks::join(forks::key(directory), path.as_bytes())
}

fn paths_with_snapshots(top: &str, snapshots: &Snapshots) -> HashSet<String> {
    let mut paths = HashSet::new();
    for snapshot in snapshots.entries.iter().chain(&snapshots.emptied) {
        let path = snapshot_directory(top, snapshot);
        paths.extend(path.match_indices('/').map(|(end, _)| path[..end].to_string()));
        paths.insert(path);
    }
    paths
}
