//! Garbage collection of removed directory trees.

use dfs_proto::wire::namespace::{NewKind, RemoveTree};

use super::*;

/// Creates a top-level directory with `entries` hard links to one file.
fn directory_with(world: &mut World, text: &str, entries: usize) {
    let mut mkdir = create(text, false);
    if let Op::Create { kind, .. } = &mut mkdir {
        *kind = NewKind::Directory;
    }
    world.op(mkdir).unwrap();
    let parent = world.lookup(text).unwrap();
    let ino = world.create("file", false);
    for number in 0..entries {
        world.op(Op::Link { ino, parent, name: name(&number.to_string()) }).unwrap();
    }
    world.op(Op::Unlink { parent: ROOT, name: name("file") }).unwrap();
}

#[test]
fn removed_directories_are_freed_whatever_their_size() {
    const BUDGET: usize = limits::COMMAND_VISITS_MAX;
    let mut world = world_with_nodes(1, 1);
    world.run_until("the newest level", |world| world.node(1).namespace().level() == Level::OWN);
    for sizes in [&[BUDGET - 1][..], &[BUDGET], &[BUDGET + 1], &[BUDGET / 2; 3], &[1; 70]] {
        for (number, &entries) in sizes.iter().enumerate() {
            directory_with(&mut world, &format!("tree{number}"), entries);
        }
        for number in 0..sizes.len() {
            let name = name(&format!("tree{number}"));
            let removal = RemoveTree { parent: ROOT, name, required_owner: None };
            world.op(Op::RemoveTree(removal)).unwrap();
        }
        let is_empty = |world: &World| world.node(1).namespace().usage().inodes == 1;
        world.run_until(&format!("freeing directories of {sizes:?} entries"), is_empty);
    }
}

/// Creates the top-level directory `tree`, with this many directories of 1,000 files.
pub fn create_tree(world: &mut World, directories: u32, file_kind: NewKind) {
    let mut add = |parent, text: &str, kind| match world.op(Op::create(
        (parent, name(text)),
        kind,
        (0o755, 0),
        (0, 0),
    )) {
        Ok(OpReply::Entry { attributes, .. }) => attributes.ino,
        other => panic!("{other:?}"),
    };
    let tree = add(ROOT, "tree", NewKind::Directory);
    for directory in 0..directories {
        let parent = add(tree, &directory.to_string(), NewKind::Directory);
        (0..1000).for_each(|file| _ = add(parent, &file.to_string(), file_kind.clone()));
    }
}

pub fn remove_tree(world: &mut World) {
    let removal = RemoveTree { parent: ROOT, name: name("tree"), required_owner: None };
    world.op(Op::RemoveTree(removal)).unwrap();
}

/// Most of these files are in their grace period when the leader first visits them.
#[test]
fn freeing_a_large_tree_does_not_wait_for_heartbeats() {
    let mut world = World::three_nodes(1);
    world.checks_invariants = false;
    super::memory::wait_for_level(&mut world);
    create_tree(&mut world, 20, NewKind::Fifo);
    remove_tree(&mut world);
    let since = world.now;
    world.run_until("the tree is freed", |world| world.node(1).namespace().usage().inodes == 1);
    assert!(world.now.since(since) < Duration::from_secs(2), "{:?}", world.now.since(since));
}

#[test]
fn removal_returns_after_outside_link_counts_are_updated() {
    let mut world = world_with_nodes(1, 1);
    world.run_until("the newest level", |world| world.node(1).namespace().level() == Level::OWN);
    let ino = world.create("kept", false);
    let mut parent = ROOT;
    for _ in 0..5 {
        let mkdir = Op::create((parent, name("tree")), NewKind::Directory, (0o755, 0), (0, 0));
        let Ok(OpReply::Entry { attributes, .. }) = world.op(mkdir) else { panic!() };
        parent = attributes.ino;
        world.op(Op::Link { ino, parent, name: name("link") }).unwrap();
    }
    let removal = RemoveTree { parent: ROOT, name: name("tree"), required_owner: None };
    world.op(Op::RemoveTree(removal)).unwrap();
    assert_eq!(world.node(1).namespace().attributes(ino).unwrap().links, 1);
}
