//! Orders the images of a [plan](super::plan), so that they share their files.
//!
//! The cluster shares a frozen file only between successive images of one directory. Images with
//! common entries therefore form a *family*, through which a single working directory is taken. An
//! entry that this directory loses and regains is stored twice, so the order matters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use super::forks;
use super::image::{Image, ImageId, digests};

/// Roughly limits the entries of all working directories, which take memory beside the images.
const WORKING_ENTRIES_MAX: usize = 2048;

/// Changes a family's working directory into an image, and freezes it.
#[derive(Clone, Copy)]
pub(crate) struct Step {
    pub image: ImageId,
    pub family: usize,
    /// Whether the working directory is no longer needed afterwards.
    pub is_last: bool,
}

pub(crate) struct Schedule {
    /// The steps of a batch are independent. An image without a step is built inside its parent.
    pub batches: Vec<Vec<Step>>,
    /// The number of frozen inodes.
    pub inodes: u64,
}

/// What a step adds to its working directory.
struct Change {
    step: Step,
    previous: Option<ImageId>,
    files: usize,
    subdirectories: Vec<ImageId>,
}

impl Schedule {
    pub(crate) fn new(images: &[Image]) -> Self {
        let mut families = Vec::new();
        for mut members in family_trees(images) {
            while !members.is_empty() {
                let detours = remove_detours(images, &mut members);
                families.push(std::mem::replace(&mut members, detours));
            }
        }

        let changes = changes(images, &families);
        let files: usize = changes.iter().map(|change| change.files).sum();
        let inodes = (files + images.len()) as u64;
        Schedule { batches: batches(images, &changes), inodes }
    }
}

/// The entries of an image that others may have too.
fn repeated(image: &Image) -> impl Iterator<Item = u64> {
    let items = image.version.items.iter();
    items.filter(|item| item.paths > 1).map(|item| forks::short(&item.digest))
}

/// Reconstructs how the images derive from each other, and lists each such tree in preorder. In the
/// order of time, branches that diverge would keep undoing each other's changes.
fn family_trees(images: &[Image]) -> Vec<Vec<ImageId>> {
    let mut by_age = Vec::from_iter(0..images.len());
    by_age.sort_by_key(|&id| {
        let items = &images[id].version.items;
        (items.last().map(|newest| newest.time), Reverse(items.len()), items)
    });

    // An image derives from the last one that has introduced any of its entries.
    let mut introduced = HashMap::new();
    let (mut roots, mut derived) = (Vec::new(), vec![Vec::new(); images.len()]);
    for (age, &id) in by_age.iter().enumerate() {
        let sources = repeated(&images[id]).map(|entry| *introduced.entry(entry).or_insert(age));
        let source = sources.filter(|source| *source < age).max();
        // Images that differ only in the directory's own attributes stay together.
        let is_twin =
            |other: &usize| images[by_age[*other]].version.items == images[id].version.items;
        match source.map(|source| Some(age - 1).filter(is_twin).unwrap_or(source)) {
            Some(source) => derived[by_age[source]].push(id),
            None => roots.push(id),
        }
    }

    let preorder = |root| {
        let (mut order, mut pending) = (Vec::new(), Vec::<ImageId>::from([root]));
        while let Some(id) = pending.pop() {
            order.push(id);
            pending.extend(derived[id].iter().rev());
        }
        order
    };
    roots.into_iter().map(preorder).collect()
}

/// Removes and returns the members that would cost later ones more shared entries than they gain,
/// such as a fork from which most files were deleted.
fn remove_detours(images: &[Image], members: &mut Vec<ImageId>) -> Vec<ImageId> {
    let mut last_use = HashMap::new();
    for (position, &id) in members.iter().enumerate() {
        last_use.extend(repeated(&images[id]).map(|entry| (entry, position)));
    }

    let (mut detours, mut present) = (Vec::new(), HashSet::<u64>::new());
    for (position, id) in std::mem::take(members).into_iter().enumerate() {
        let wanted = HashSet::from_iter(repeated(&images[id]));
        let gained = present.intersection(&wanted).count();
        let lost = present.difference(&wanted).filter(|entry| last_use[*entry] > position).count();
        if lost > gained {
            detours.push(id);
        } else {
            members.push(id);
            present = wanted;
        }
    }
    detours
}

/// Puts each image after its subdirectories. It also follows its predecessor in the family, unless
/// that contains it, as it can after a directory was forked into itself.
fn build_order(images: &[Image], families: &[Vec<ImageId>]) -> Vec<ImageId> {
    let pairs = families.iter().flat_map(|members| members.windows(2));
    let predecessors: HashMap<_, _> = pairs.map(|pair| (pair[1], pair[0])).collect();
    let (mut is_begun, mut is_done) = (vec![false; images.len()], vec![false; images.len()]);
    let mut pending = Vec::from_iter(families.iter().flatten().copied().rev());
    let mut order = Vec::new();

    while let Some(id) = pending.pop() {
        if is_done[id] {
            continue;
        }
        is_begun[id] = true;

        let children = images[id].children.iter().map(|(_, child)| *child);
        let mut awaited = Vec::from_iter(children.filter(|child| !is_done[*child]));
        awaited.extend(predecessors.get(&id).filter(|predecessor| !is_begun[**predecessor]));
        if awaited.is_empty() {
            is_done[id] = true;
            order.push(id);
        } else {
            pending.push(id);
            pending.extend(awaited);
        }
    }
    order
}

fn changes(images: &[Image], families: &[Vec<ImageId>]) -> Vec<Change> {
    let mut family_of = HashMap::new();
    for (family, members) in families.iter().enumerate() {
        family_of.extend(members.iter().map(|&id| (id, family)));
    }

    let mut built = vec![Vec::<ImageId>::new(); families.len()];
    let mut changes = Vec::new();
    for image in build_order(images, families) {
        let family = family_of[&image];
        let previous = built[family].last().copied();
        built[family].push(image);
        let step = Step { image, family, is_last: built[family].len() == families[family].len() };

        let present = previous.map(|id| digests(&images[id].version.items)).unwrap_or_default();
        let Image { version, children, .. } = &images[image];
        let added = version.items.iter().filter(|item| !present.contains(&item.digest)).count();
        let children = children.iter().filter(|(digest, _)| !present.contains(digest));
        let subdirectories = Vec::from_iter(children.map(|(_, child)| *child));
        let files = added.saturating_sub(subdirectories.len());
        changes.push(Change { step, previous, files, subdirectories });
    }
    changes
}

/// Saves round trips, by leaving out the steps that would share nothing and batching the others.
fn batches(images: &[Image], changes: &[Change]) -> Vec<Vec<Step>> {
    let mut uses = vec![0; images.len()];
    for &child in changes.iter().flat_map(|change| &change.subdirectories) {
        uses[child] += 1;
    }

    // For each image, the first batch that can use it, and the entries that its parent creates.
    let (mut ready, mut deferred) = (vec![0; images.len()], vec![0; images.len()]);
    let mut batches = BTreeMap::<usize, Vec<Step>>::new();
    let (mut first_open, mut working_entries) = (0, 0);
    for Change { step, previous, files, subdirectories } in changes {
        let awaited = subdirectories.iter().chain(previous);
        let earliest = awaited.map(|id| ready[*id]).max().unwrap_or(0);
        let entries = files + subdirectories.iter().map(|id| 1 + deferred[*id]).sum::<usize>();

        let has_relatives = previous.is_some() || !step.is_last;
        let is_forked = has_relatives || uses[step.image] > 1 || entries > WORKING_ENTRIES_MAX;
        if !is_forked && !images[step.image].is_top {
            (ready[step.image], deferred[step.image]) = (earliest, entries);
            continue;
        }

        working_entries += 1 + entries;
        if working_entries > WORKING_ENTRIES_MAX {
            (first_open, working_entries) = (batches.len(), 1 + entries);
        }
        let batch = earliest.max(first_open);
        batches.entry(batch).or_default().push(*step);
        ready[step.image] = batch + 1;
    }
    batches.into_values().collect()
}
