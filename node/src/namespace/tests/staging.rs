//! Tests files and trees that have no name until they are published.

use dfs_proto::wire::library::{Publish, StageFile, staged_tree_name};
use dfs_proto::wire::quota::QuotaLimits;

use super::*;

fn stage(world: &mut World, parent: InodeId, text: &str) -> Result<InodeId, Status> {
    let new = StageFile { parent, name: name(text), mode: 0o666, umask: 0o022, uid: 5, gid: 6 };
    Ok(world.op(Op::StageFile(new))?.attributes().unwrap().ino)
}

fn publish(world: &mut World, ino: InodeId, parent: InodeId, replaces: bool) -> Result<(), Status> {
    let result = world.op(Op::Publish(Publish { ino, parent, name: name("f"), replaces }));
    world.namespace.check_invariants();
    result.map(drop)
}

fn limit(world: &mut World, directory: InodeId, pages: u64) {
    let limits = QuotaLimits { bytes: Some(pages * 4096), files: None };
    world.set_quota(directory, Some(limits)).unwrap();
}

#[test]
fn replacement_in_a_fork_keeps_the_permissions_and_spares_the_source() {
    let world = &mut World::new();
    let source = world.directory(ROOT, "source");
    let old = world.create_with(source, "f", NewKind::File, 0o4600, 0).unwrap();
    let fork = world.op(Op::Fork(Fork::new(source, (ROOT, name("fork")), None))).unwrap();
    let fork = fork.attributes().unwrap().ino;
    let ino = stage(world, fork, "f").unwrap();
    assert_eq!(publish(world, ino, fork, false), Err(Status::Exists));
    publish(world, ino, fork, true).unwrap();
    let new = world.attributes(ino);
    assert_eq!((new.mode, new.uid, new.gid, new.links), (0o600, old.uid, old.gid, 1));
    let children = [source, fork].map(|parent| world.namespace.child(parent, &name("f")));
    assert_eq!(children, [Some(old.ino), Some(ino)]);
    assert_eq!(publish(world, ino, ROOT, true), Err(Status::Stale));
}

#[test]
fn staged_data_counts_once_toward_the_quota() {
    let world = &mut World::new();
    let top = world.directory(ROOT, "top");
    let early = stage(world, top, "f").unwrap();
    world.write(early, WriteAt::End, &[1; 3 * 4096]).unwrap();
    limit(world, top, 2);
    assert_eq!(publish(world, early, top, true), Err(Status::QuotaExceeded));
    let ino = stage(world, top, "f").unwrap();
    world.write(ino, WriteAt::End, &[1; 2 * 4096]).unwrap();
    assert_eq!(world.write(ino, WriteAt::End, b"x"), Err(Status::QuotaExceeded));
    publish(world, ino, top, true).unwrap();
    let space = world.namespace.space_in(top);
    assert_eq!((space.inodes, space.used), (1, 2 * 4096));
}

#[test]
fn only_a_whole_file_is_published_and_never_over_a_directory() {
    let world = &mut World::new();
    let ino = stage(world, ROOT, "f").unwrap();
    let directory = world.directory(ROOT, "f");
    assert_eq!(stage(world, ROOT, "f"), Err(Status::IsDirectory));
    assert_eq!(publish(world, ino, ROOT, true), Err(Status::IsDirectory));
    for slot in 0..limits::COMMAND_VISITS_MAX as u64 {
        world.write(ino, WriteAt::Offset(slot * SLOT), b"x").unwrap();
    }
    world.apply(Command::Reap { inos: vec![ino] }).unwrap();
    assert!(world.namespace.exists(ino));
    assert_eq!(publish(world, ino, directory, true), Err(Status::Stale));
}

#[test]
fn a_staged_tree_is_freed_except_for_what_has_left_it() {
    let world = &mut World::new();
    let root = world.op(Op::StageTree).unwrap().attributes().unwrap().ino;
    let inner = world.namespace.child(root, &staged_tree_name()).unwrap();
    let [kept, dropped] = ["kept", "dropped"].map(|text| world.directory(inner, text));
    let (from_name, to_name, mode) = (name("kept"), name("kept"), RenameMode::Replace);
    world.op(Op::Rename { from_parent: inner, from_name, to_parent: ROOT, to_name, mode }).unwrap();
    assert_eq!([kept, dropped].map(|ino| world.namespace.is_in_staged_tree(ino)), [false, true]);
    world.namespace.check_invariants();
    world.apply(Command::Reap { inos: vec![root, inner, dropped] }).unwrap();
    assert_eq!(world.namespace.usage().inodes, 2);
}

#[test]
fn writers_of_staged_files_are_recorded_up_to_a_limit() {
    // `staging::STAGED_MAX` is part of the log's format.
    const STAGED_MAX: usize = 4096;
    let world = &mut World::new();
    let inos = Vec::from_iter((0..=STAGED_MAX).map(|_| stage(world, ROOT, "f").unwrap()));
    let recorded =
        |world: &World| inos.iter().filter_map(|it| world.namespace.staged_by(*it)).count();
    assert_eq!(recorded(world), STAGED_MAX);

    publish(world, inos[0], ROOT, true).unwrap();
    publish(world, inos[STAGED_MAX], ROOT, true).unwrap();
    world.apply(Command::Reap { inos: vec![inos[1]] }).unwrap();
    assert_eq!(recorded(world), STAGED_MAX - 2);
}
