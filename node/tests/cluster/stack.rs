//! The stack that a node needs for the deepest subtrees.

use dfs_proto::wire::namespace::{Fork, NewKind};

use super::*;

#[test]
fn deepest_subtrees_fit_on_the_stack_of_an_embedded_node() {
    // Such a node has 2 MiB, so this leaves a margin.
    let thread = std::thread::Builder::new().stack_size(3 << 19);
    thread.spawn(fork_and_measure_deep_subtrees).unwrap().join().unwrap();
}

fn fork_and_measure_deep_subtrees() {
    let mut world = world_with_nodes(1, 1);
    world.checks_invariants = false; // Only tests run these checks, which recurse too.
    world.run_until("the newest level", |world| world.node(1).namespace().level() == Level::OWN);
    let mut directories = vec![ROOT];
    for depth in 0..1002 {
        directories.push(mkdir(&mut world, directories[depth]));
    }
    let fork = |source| Op::Fork(Fork::new(source, (ROOT, name("copy")), None));

    assert_eq!(world.op(fork(directories[1])), Err(Status::Loop));
    assert_eq!(world.op(Op::Measure(directories[1])), Err(Status::Loop));

    world.op(fork(directories[7])).unwrap();
    let copy = world.lookup("copy").unwrap();
    let child = |parent: &InodeId| world.node(1).namespace().child(*parent, &name("d"));
    let deepest = std::iter::successors(Some(copy), child).last().unwrap();
    mkdir(&mut world, deepest);
    assert!(matches!(world.op(Op::Measure(copy)), Ok(OpReply::Totals(_))));
}

fn mkdir(world: &mut World, directory: InodeId) -> InodeId {
    let mut op = create("d", false);
    if let Op::Create { parent, kind, .. } = &mut op {
        (*parent, *kind) = (directory, NewKind::Directory);
    }

    match world.op(op) {
        Ok(OpReply::Entry { attributes, .. }) => attributes.ino,
        other => panic!("{other:?}"),
    }
}
