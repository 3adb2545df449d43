//! Tests the calculation of how much space each snapshot retains.

use std::collections::BTreeMap;

use dfs_proto::random::Random;
use dfs_proto::wire::snapshots::{Comparison, SNAPSHOT_BATCH_MAX};

use super::*;

/// For each snapshot, the number of 512-byte blocks that it does not share with directory `live`.
fn retained(world: &World, snapshots: &[InodeId], live: InodeId) -> Vec<i64> {
    let mut previous = None;
    let mut total = 0;
    let measure = |&root| {
        let mut pending =
            vec![Comparison::new(root, [previous.replace(root), Some(root)], Some(live))];
        while !pending.is_empty() {
            assert!(pending.len() <= SNAPSHOT_BATCH_MAX);
            let compared = world.namespace.compare_snapshots(pending);
            total += compared.changes.iter().map(|(_, change)| change).sum::<i64>();
            pending = compared.pending;
        }
        total
    };
    snapshots.iter().map(measure).collect()
}

#[test]
fn retained_blocks_match_a_model() {
    for seed in dfs_test_support::seeds(0..10) {
        let mut random = Random::new(seed);
        let mut world = World::new();
        let top = world.directory(ROOT, "top");
        // The step that last wrote each page, by directory, file and offset.
        let mut pages = BTreeMap::new();
        let (mut snapshots, mut models) = (Vec::new(), Vec::new());
        for step in 1..120 {
            let [directory, file] = [3, 4].map(|count| random.below(count).to_string());
            _ = world.create(top, &directory, NewKind::Directory);
            let parent = world.at(top, &directory);
            _ = world.create(parent, &file, NewKind::File);
            let ino = world.at(parent, &file);
            match random.below(16) {
                0 => {
                    world.remove_tree(top, &directory).unwrap();
                    pages.retain(|(other, _, _), _| *other != directory);
                }
                1 => {
                    world.truncate(ino, 0).unwrap();
                    pages.retain(|(d, f, _), _| (d, f) != (&directory, &file));
                }
                2..5 => {
                    snapshots.push(world.take_snapshot(top, &step.to_string()));
                    models.push(pages.clone());
                }
                _ => {
                    let offset = random.below(3) * SLOT;
                    world.write(ino, WriteAt::Offset(offset), &[step; 4096]).unwrap();
                    pages.insert((directory, file, offset), step);
                }
            }
        }
        let expected = models.iter().map(|model| {
            8 * model.iter().filter(|(page, step)| pages.get(*page) != Some(*step)).count() as i64
        });
        assert_eq!(retained(&world, &snapshots, top), expected.collect::<Vec<_>>(), "seed {seed}");
    }
}

/// The directory is large enough to exceed the limits `usage::CHILDREN_MAX` and `usage::WORK_MAX`.
#[test]
fn large_directory_takes_several_queries() {
    let mut world = World::new();
    let top = world.directory(ROOT, "top");
    for index in 0..1500 {
        let ino = world.create(top, &index.to_string(), NewKind::File).unwrap().ino;
        world.write(ino, WriteAt::Offset(0), b"old").unwrap();
    }
    let snapshot = world.take_snapshot(top, "s");
    let empty = world.directory(ROOT, "empty");
    world.namespace.budget_divisor = 2;
    let start = Comparison::new(snapshot, [None, Some(snapshot)], Some(empty));
    assert!(!world.namespace.compare_snapshots(vec![start]).pending.is_empty());
    assert_eq!(retained(&world, &[snapshot], empty), [1500 * 8]);
}
