//! Plans how a restore shares metadata, by choosing the *images* to build.
//!
//! As in the cluster, an image is a frozen directory, and its subdirectories are images too. Each
//! snapshot is an image. What was a fork starts as a fork of an image, its *base*, which has the
//! entries that it shared. The rest is added afterwards. Only additions leave a fork's entries
//! shared, so a base never has an entry that the restore would have to change.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;

use super::check::{Snapshots, child_path, read_list, snapshot_directory, snapshot_path};
use super::fork_map::{ForkMap, Position, Role};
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

/// Which entries of the live tree a restore shares.
#[derive(Clone, Copy)]
pub(crate) enum Sharing<'a> {
    /// Those that the saved cluster shared. What the map does not cover becomes live, so any forks
    /// in it become copies, of up to `copies_max` entries in all.
    AsSaved { map: &'a ForkMap, copies_max: u64 },
    /// All that occur elsewhere too, even if they were live.
    Everything,
}

#[derive(Default)]
pub(crate) struct Plan {
    pub images: Vec<Image>,
    /// See [`Schedule::batches`].
    pub batches: Vec<Vec<Step>>,
    /// At most so many inodes remain after the restore.
    pub inodes: u64,
    /// At most so many inodes are in the images, or hold them while the live tree is built.
    pub image_inodes: u64,
    /// Whether [`Sharing::Everything`] would share more.
    pub could_share_more: bool,
    /// The images of whole directories, by [`Forks::image_digest`].
    whole: HashMap<Digest, ImageId>,
    /// The bases of live directories, by [`live_key`].
    bases: HashMap<Digest, ImageId>,
}

impl Plan {
    /// Plans to restore `top` and its snapshots at `path`. Returns `None` if that takes too many
    /// copies.
    pub(crate) fn new(
        packs: &mut Packs,
        forks: &Forks,
        path: &str,
        top: &Entry,
        snapshots: &Snapshots,
        forking: Forking,
        sharing: Sharing,
    ) -> Option<Self> {
        let mut planner = Planner {
            packs,
            forks,
            sharing,
            members: HashMap::new(),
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
        let live_inodes = planner.add_live_tree(path, top, forking)?;

        let Schedule { batches, inodes } = Schedule::new(&planner.plan.images);
        // Each step leaves a fork in a `.snap` of a directory in the staging directory.
        let image_inodes = inodes + batches.iter().flatten().count() as u64 + 3;
        // Each snapshot has a live top, and may be alone in its `.snap`.
        let tops = 2 * snapshots.entries.len() + snapshots.emptied.len();
        let inodes = inodes + live_inodes + tops as u64;
        Some(Plan { batches, inodes, image_inodes, ..planner.plan })
    }

    /// The image of a snapshot, or of a subdirectory of an image.
    pub(crate) fn image_of(&self, forks: &Forks, directory: &Entry) -> Option<ImageId> {
        self.whole.get(&forks.image_digest(directory)).copied()
    }

    pub(crate) fn base_of(&self, path: &str, directory: &Entry) -> Option<ImageId> {
        self.bases.get(&live_key(path, directory)).copied()
    }
}

/// The entries of a directory that need attention, each with its [`Item::digest`].
#[derive(Clone, Default)]
struct Outline {
    subdirectories: Vec<(Digest, Rc<Entry>)>,
    links: Vec<(Digest, u64)>,
}

/// A directory entry, as the map and an [`Item`] know it.
struct Member {
    name: Vec<u8>,
    digest: Digest,
}

/// A directory of the live tree.
struct Directory {
    path: String,
    entry: Rc<Entry>,
    position: Position,
}

struct Planner<'a> {
    packs: &'a mut Packs,
    forks: &'a Forks,
    sharing: Sharing<'a>,
    plan: Plan,
    /// An image for each set of items, by the last of its [`prefix_sums`].
    by_items: HashMap<u128, ImageId>,
    /// Those of the lists of large directories, whose versions share most of them.
    outlines: HashMap<ObjectName, Outline>,
    /// Likewise.
    members: HashMap<ObjectName, Rc<[Member]>>,
    /// The [`forks::key`] of each live directory with shared entries so far.
    visited: HashSet<Digest>,
    /// The directories that have a `.snap` in or below them.
    with_snapshots: HashSet<String>,
}

impl Planner<'_> {
    /// Chooses the bases of the live directories. Returns the number of live inodes.
    fn add_live_tree(&mut self, path: &str, top: &Entry, forking: Forking) -> Option<u64> {
        let (mut inodes, mut links, mut found) = (1, HashSet::new(), 0);
        let mut may_fork = forking == Forking::All;
        let no_map = ForkMap::default();
        let (map, mut copies_left) = match self.sharing {
            Sharing::AsSaved { map, copies_max } => (map, copies_max),
            Sharing::Everything => (&no_map, 0),
        };

        // Small and old directories go first: the others may be forks of them.
        let first = Directory { path: path.into(), entry: top.clone().into(), position: map.top };
        let mut pending = BTreeMap::from([((0, top.mtime.0, found), first)]);
        while let Some((_, next)) = pending.pop_first() {
            let inherited = self.shared_items(&next);
            let repeated = |items: &[Item]| items.iter().filter(|item| item.paths > 1).count();
            let unshared = repeated(&self.forks.items(&next.entry)) - repeated(&inherited);
            self.plan.could_share_more |= may_fork && unshared > 0;
            if may_fork && next.position.role.is_none() {
                // Forks can have far more paths than the cluster has inodes, so stop early.
                copies_left = copies_left.checked_sub(unshared as u64)?;
            }

            let base = if may_fork { self.choose_base(&next, inherited) } else { None };
            let Directory { path, entry: directory, position } = next;
            may_fork = true;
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
                    let path = child_path(&path, &child);
                    let position = map.child(position, &child.name().unwrap_or_default());
                    let order = (self.forks.items(&child).len(), child.mtime.0, found);
                    pending.insert(order, Directory { path, entry: child, position });
                }
            }
        }
        Some(inodes)
    }

    /// The entries that the directory should not have its own inodes for.
    fn shared_items(&mut self, Directory { entry, position, .. }: &Directory) -> Vec<Item> {
        let all = self.forks.items(entry);
        let Sharing::AsSaved { map, .. } = self.sharing else {
            return all.iter().copied().filter(|item| item.paths > 1).collect();
        };

        match position.role {
            Some(Role::Live) | None => Vec::new(),
            Some(Role::Fork) => all.to_vec(),
            Some(Role::ExtendedFork) => {
                let lists = self.members(entry);
                let members = lists.iter().flat_map(|list| list.iter());
                let own = members.filter(|member| map.is_own(*position, &member.name));
                let own: HashSet<_> = own.map(|member| member.digest).collect();
                all.iter().copied().filter(|item| !own.contains(&item.digest)).collect()
            }
        }
    }

    fn choose_base(&mut self, directory: &Directory, mut items: Vec<Item>) -> Option<ImageId> {
        let Directory { path, entry, position } = directory;
        if items.is_empty() || self.forks.height(entry) > HEIGHT_MAX {
            return None;
        }

        let private = self.private_entries(path, entry);
        items.retain(|item| !private.contains(&item.digest));
        if position.role.is_none() {
            items.truncate(self.cheapest_prefix(entry, &items));
        }
        if items.is_empty() {
            return None;
        }

        let all = self.forks.items(entry);
        let is_whole = items.len() == all.len();
        let identical = self.plan.image_of(self.forks, entry).filter(|_| is_whole);
        let similar = self.by_items.get(&prefix_sums(&items)[items.len()]);
        if let Some(existing) = identical.or(similar.copied()) {
            return Some(existing);
        }
        let items = if is_whole { all } else { items.into() };
        Some(self.add_image_tree(path.into(), Version { entry: entry.clone(), items }))
    }

    /// How many of these repeated entries are worth sharing under [`Sharing::Everything`].
    fn cheapest_prefix(&mut self, directory: &Entry, items: &[Item]) -> usize {
        // What a fork has added is newer than what it shares. If that occurs elsewhere too, a live
        // copy of it may still be cheaper than another image of the whole directory.
        let sums = prefix_sums(items);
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
        (shortest..=items.len()).min_by_key(cost).unwrap_or(0)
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

    /// The entries in each of the directory's lists.
    fn members(&mut self, directory: &Entry) -> Vec<Rc<[Member]>> {
        let mut lists = Vec::new();
        for &list in &directory.names {
            let members = self.members.get(&list).cloned().unwrap_or_else(|| {
                let entries = read_list(self.packs, list).unwrap_or_default();
                let member = |entry: &Entry| Member {
                    name: entry.name().unwrap_or_default(),
                    digest: self.forks.digest(entry),
                };
                entries.iter().map(member).collect()
            });
            if directory.names.len() > 1 {
                self.members.insert(list, members.clone());
            }
            lists.push(members);
        }
        lists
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

/// The path alone is ambiguous, because an escaped name can equal another.
fn live_key(path: &str, directory: &Entry) -> Digest {
    forks::join(forks::key(directory), path.as_bytes())
}

fn paths_with_snapshots(top: &str, snapshots: &Snapshots) -> HashSet<String> {
    let mut paths = HashSet::new();
    for snapshot in snapshots.entries.iter().chain(&snapshots.emptied) {
        let path = snapshot_directory(top, snapshot);
        for end in path.match_indices('/').map(|(end, _)| end).chain([path.len()]) {
            paths.insert(path[..end].to_string());
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::save::disk::Disk;
    use crate::commands::save::packs::PackWriter;
    use crate::commands::save::repository::{Repository, WorkDir};

    /// Plans a save without a map, whose top directory `build` returns.
    fn plan(sharing: Sharing, build: impl FnOnce(&mut PackWriter) -> Entry) -> Option<Plan> {
        let (temp, disk) = (tempfile::tempdir().unwrap(), Disk::new(|_| Ok(())));
        let repository = Repository::prepare(&temp.path().join("saves"), &disk).unwrap();
        let work = WorkDir::create(&repository, &disk).unwrap();
        let mut writer =
            PackWriter::new(Packs::new(repository.packs_path()), disk, work.path.clone());
        let top = build(&mut writer);
        writer.finish().unwrap();

        let (packs, snapshots) = (&mut writer.packs, Snapshots::default());
        let forks = Forks::find(packs, &top, &[]);
        Plan::new(packs, &forks, "", &top, &snapshots, Forking::All, sharing)
    }

    fn file(name: &str, ctime: i64) -> Entry {
        let mut file = Entry::default().with_name(name.as_bytes());
        file.ctime.0.seconds = ctime;
        file
    }

    fn directory(writer: &mut PackWriter, name: &str, entries: &[Entry]) -> Entry {
        let list = String::from_iter(entries.iter().map(Entry::to_json_line));
        let mut directory = Entry::default().with_name(name.as_bytes());
        directory.kind = Kind::Directory;
        directory.names = vec![writer.put(list.as_bytes()).unwrap()];
        directory
    }

    /// The inodes for `levels` directories that each have two forks of the next, and a last file.
    fn plan_nested_forks(levels: u32, sharing: Sharing) -> Option<u64> {
        let build = |writer: &mut PackWriter| {
            let mut top = directory(writer, "top", &[file("file", 0)]);
            for _ in 0..levels {
                let forks = [b"a", b"b"].map(|name| top.clone().with_name(name));
                top = directory(writer, "top", &forks);
            }
            top
        };
        plan(sharing, build).map(|plan| plan.inodes)
    }

    /// An image for each fork would take memory that the saved cluster did not need.
    #[test]
    fn forks_share_a_base_even_if_their_additions_occur_elsewhere() {
        let template = Vec::from_iter((0..100).map(|number| file(&format!("{number:02}"), 0)));
        let build = |writer: &mut PackWriter| {
            let mut all = vec![directory(writer, "template", &template)];
            for job in 0..10 {
                let output = [file("output", 1 + job)];
                all.push(directory(writer, &format!("{job}"), &[&template[..], &output].concat()));
                all.push(directory(writer, &format!("{job}-kept"), &output));
            }
            directory(writer, "top", &all)
        };

        let images = plan(Sharing::Everything, build).unwrap().images;

        assert_eq!(images.iter().filter(|it| it.version.items.len() >= template.len()).count(), 1);
    }

    #[test]
    fn copies_are_limited() {
        let map = &ForkMap::default();
        let plan = |copies_max| plan_nested_forks(1, Sharing::AsSaved { map, copies_max });

        assert_eq!([1, 2, 3].map(plan), [None, Some(5), Some(5)]);
    }

    #[test]
    fn planning_does_not_visit_every_path_of_nested_forks() {
        let map = &ForkMap::default();

        assert_eq!(plan_nested_forks(40, Sharing::AsSaved { map, copies_max: 1000 }), None);
        assert!(plan_nested_forks(40, Sharing::Everything).unwrap() < 100);
    }
}
