//! Tests forks (copy-on-write clones of a subtree), directory snapshots and subtree removal.
//!
//! Forks share an *image*: an immutable copy of the source subtree, made of *frozen* inodes. Before
//! a fork changes an entry, it *unshares* the entry by making a private copy. See
//! `tables/sharing.rs`.

use super::*;
use crate::namespace::ops::usage::SUBTREE_DEPTH_MAX;
use crate::namespace::tables::{PACKED_AFTER, frozen_inode};

impl World {
    pub(super) fn fork(
        &mut self,
        source: InodeId,
        parent: InodeId,
        text: &str,
    ) -> Result<InodeId, Status> {
        let fork = Fork::new(source, (parent, name(text)), None);
        match self.op(Op::Fork(fork))? {
            OpReply::Entry { attributes, created: true, .. } => Ok(attributes.ino),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn remove_tree(&mut self, parent: InodeId, text: &str) -> Result<OpReply, Status> {
        let removed = RemoveTree { parent, name: name(text), required_owner: None };
        self.op(Op::RemoveTree(removed))
    }

    /// Frees all orphans and unused images, as the leader does.
    pub(super) fn reap_all(&mut self) {
        loop {
            let unused: Vec<InodeId> = self.namespace.store.unused_images().take(1).collect();
            let inos: Vec<InodeId> = self.namespace.orphans().take(1).collect();
            match (&unused[..], &inos[..]) {
                ([], []) => break,
                ([], _) => self.apply(Command::Reap { inos }).unwrap(),
                _ => self.apply(Command::Trim { inos: unused }).unwrap(),
            };
            self.namespace.check_invariants();
        }
    }

    fn child(&self, parent: InodeId, text: &str) -> InodeId {
        self.namespace.child(parent, &name(text)).unwrap()
    }
}

#[test]
fn fork_is_complete_and_independent() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    let below = world.directory(source, "below");
    let file = world.create(below, "file", NewKind::File).unwrap().ino;
    let written = world.write_chunk(file, 5000, claim(1, 1, &[1, 2])).unwrap();
    let link = Op::Link { ino: file, parent: source, name: name("link") };
    world.op(link).unwrap();
    let reserve = AllocateMode::Reserve { keep_size: true };
    let range = ByteRange { offset: 0, length: SLOT };
    let allocate = Op::Allocate { ino: file, range, mode: reserve, kill_privileges: false };
    world.op(allocate).unwrap();

    let fork = world.fork(source, ROOT, "copy").unwrap();
    world.namespace.check_invariants();
    let copied = world.child(world.child(fork, "below"), "file");
    let old = world.attributes(file);
    let new = world.attributes(copied);
    assert_eq!(
        (new.size, new.mtime, new.mode, new.links, new.blocks),
        (old.size, old.mtime, old.mode, 1, written.blocks)
    );
    assert_ne!(copied, world.child(fork, "link"), "forking breaks hard links");
    assert_eq!(world.layout(copied).0, world.layout(file).0);
    assert_eq!(world.attributes(fork).links, 3);

    world.write(copied, WriteAt::Offset(0), b"new").unwrap();
    assert_ne!(world.layout(copied).0, world.layout(file).0);
    world.remove_tree(ROOT, "source").unwrap();
    world.reap_all();
    assert!(!world.namespace.exists(below));
    assert_eq!(world.attributes(copied).size, 6000);
    world.remove_tree(ROOT, "copy").unwrap();
    world.reap_all();
    assert_eq!(world.namespace.usage().referenced_chunks, 0);
    assert_eq!(world.namespace.usage().inodes, 1);
}

#[test]
fn snapshots_are_hidden_and_block_rmdir() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    world.create(source, "file", NewKind::File).unwrap();
    let open = Op::OpenSnapshots(source);
    let Ok(OpReply::Entry { attributes, created: true, .. }) = world.op(open.clone()) else {
        panic!()
    };
    let snapshots = attributes.ino;
    assert!(attributes.xattrs.has(dfs_proto::posix::xattr::XattrFlags::SNAPSHOTS));
    assert!(matches!(world.op(open), Ok(OpReply::Entry { created: false, .. })));
    let first = world.fork(source, snapshots, "first").unwrap();
    assert_eq!(world.namespace.child(first, &name(".snap")), None);
    let query = Query::ReadDirectory { ino: source, after: Cookie(0), limit: 10 };
    let Ok(QueryReply::Directory { entries, .. }) = world.namespace.query(&query) else { panic!() };
    assert_eq!(entries.len(), 1);
    world.op(Op::Unlink { parent: source, name: name("file") }).unwrap();
    let remove = Op::Rmdir { parent: ROOT, name: name("source") };
    assert_eq!(world.op(remove.clone()), Err(Status::NotEmpty));
    world.remove_tree(snapshots, "first").unwrap();
    assert_eq!(world.op(remove), Ok(OpReply::Done));
    world.reap_all();
    assert_eq!(world.namespace.usage().inodes, 1);
}

#[test]
fn non_root_must_own_subtree_to_fork_or_remove_it() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    let file = world.create(source, "file", NewKind::File).unwrap().ino;
    let fork = |parent, user| Op::Fork(Fork::new(source, (parent, name("copy")), Some(user)));
    assert_eq!(world.op(fork(ROOT, 11)), Err(Status::NotPermitted));
    world.op(fork(ROOT, 10)).unwrap();
    world.set_attributes(file, SetAttributes { uid: Some(11), ..Default::default() }).unwrap();
    let remove = |text| {
        let required_owner = Some(10);
        Op::RemoveTree(RemoveTree { parent: ROOT, name: name(text), required_owner })
    };
    assert_eq!(world.op(remove("source")), Err(Status::NotPermitted));
    assert_eq!(world.op(remove("copy")), Ok(OpReply::Done));
    assert_eq!(world.op(fork(ROOT, 10)), Err(Status::NotPermitted));
    let Ok(OpReply::Entry { attributes, .. }) = world.op(Op::OpenSnapshots(source)) else {
        panic!()
    };
    assert!(world.op(fork(attributes.ino, 10)).is_ok(), "the owner may still take a snapshot");
}

#[test]
fn unlink_in_fork_frees_space() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    // Create more files than one log entry can unshare. Unsharing runs in reverse name order, so
    // `large` is unlinked from the fork while some of the `a*` files are still shared.
    for text in (0..30).map(|at| format!("a{at}")).chain(["large".into(), "z".into()]) {
        world.create(source, &text, NewKind::File).unwrap();
    }
    let large = world.child(source, "large");
    world.write_chunk(large, 0, claim(1, 1, &[1, 2])).unwrap();
    let fork = world.fork(source, ROOT, "copy").unwrap();
    world.remove_tree(ROOT, "source").unwrap();
    world.reap_all();
    assert_eq!(world.namespace.usage().referenced_chunks, 1);
    world.op(Op::Unlink { parent: fork, name: name("large") }).unwrap();
    world.reap_all();
    assert_eq!(world.namespace.usage().referenced_chunks, 0);
    assert_eq!((world.attributes(fork).links, world.namespace.usage().inodes), (2, 33));
    assert!(world.namespace.exists(world.child(fork, "a1")));
}

#[test]
fn unlink_in_fork_subdirectory_frees_space() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    for at in 0..30 {
        world.create(source, &format!("a{at}"), NewKind::File).unwrap();
    }
    let below = world.directory(source, "z");
    let large = world.create(below, "large", NewKind::File).unwrap().ino;
    world.write_chunk(large, 0, claim(1, 1, &[1, 2])).unwrap();
    let fork = world.fork(source, ROOT, "copy").unwrap();
    world.remove_tree(ROOT, "source").unwrap();
    let below = world.child(fork, "z");
    world.op(Op::Unlink { parent: below, name: name("large") }).unwrap();
    world.reap_all();
    assert_eq!(world.namespace.usage().referenced_chunks, 0);
}

#[test]
fn large_fork_cannot_exhaust_metadata_memory() {
    let namespace_bytes_max = 8 << 20;
    let mut world = World::with_limits(SpaceLimits { namespace_bytes_max, ..Default::default() });
    let source = world.directory(ROOT, "source");
    let mut at = 0;
    while world.namespace.usage().namespace_bytes < namespace_bytes_max / 8 * 5 {
        let file = world.create(source, &format!("{at}"), NewKind::File).unwrap().ino;
        world.write(file, WriteAt::Offset(0), &[1; 4000]).unwrap();
        at += 1;
    }
    assert_eq!(world.fork(source, ROOT, "copy"), Err(Status::NoSpace));
    assert!(world.create(ROOT, "other", NewKind::File).is_ok());
    assert!(
        world.namespace.truncations_pending().next().is_some(),
        "the partial image is queued to be freed"
    );
}

#[test]
fn ancestry_follows_all_hard_links() {
    let mut world = World::new();
    let a = world.directory(ROOT, "a");
    let b = world.directory(ROOT, "b");
    let inner = world.directory(a, "inner");
    let file = world.create(inner, "file", NewKind::File).unwrap().ino;
    let within = |world: &World, of| {
        [ROOT, a, inner, b].map(|wanted| world.namespace.is_in(of, |directory| directory == wanted))
    };
    assert_eq!(within(&world, file), [true, true, true, false]);
    assert_eq!(within(&world, inner), [true, true, true, false]);
    world.op(Op::Link { ino: file, parent: b, name: name("file") }).unwrap();
    assert_eq!(within(&world, file), [true; 4]);
    let fork = world.fork(a, b, "copy").unwrap();
    let copied = world.child(world.child(fork, "inner"), "file");
    assert_eq!(within(&world, copied), [true, false, false, true]);
    world.op(Op::Unlink { parent: inner, name: name("file") }).unwrap();
    assert_eq!(within(&world, file), [true, false, false, true]);
}

#[test]
fn frozen_inodes_reject_direct_changes() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    world.create(source, "file", NewKind::File).unwrap();
    world.fork(source, ROOT, "copy").unwrap();
    let frozen = |count| frozen_inode(PACKED_AFTER + count);
    let directory = frozen(1);
    let file = frozen(2);
    assert!(world.namespace.is_directory(directory) && world.namespace.exists(file));
    let parent = directory;
    let text = name("file");
    let required_owner = None;
    let from_name = text.clone();
    let to_name = name("moved");
    let set = SetAttributes { uid: Some(3), ..SetAttributes::default() };
    let mode = RenameMode::Replace;
    for op in [
        Op::create((parent, name("new")), NewKind::File, (0o644, 0), (0, 0)),
        Op::Unlink { parent, name: text.clone() },
        Op::Link { ino: file, parent: ROOT, name: name("link") },
        Op::Rename { from_parent: parent, from_name, to_parent: ROOT, to_name, mode },
        Op::SetAttributes { ino: file, set, required_owner },
        Op::OpenSnapshots(directory),
        Op::RemoveTree(RemoveTree { parent, name: text, required_owner }),
        Op::Fork(Fork::new(source, (parent, name("new")), required_owner)),
    ] {
        assert_eq!(world.op(op.clone()), Err(Status::ReadOnly), "{op:?}");
    }
    assert_eq!(world.fork(directory, ROOT, "other"), Err(Status::Stale));
    let granted = world.op(Op::AcquireWrite { ino: file });
    assert!(matches!(granted, Ok(OpReply::WriteDelegation { granted: false, .. })));
    world.namespace.check_invariants();
}

#[test]
fn chown_transfers_snapshots() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    let opened = world.op(Op::OpenSnapshots(source));
    let Ok(OpReply::Entry { attributes: Attributes { ino, .. }, .. }) = opened else { panic!() };
    world.fork(source, ino, "first").unwrap();
    let set = SetAttributes { uid: Some(11), mode: Some(0o750), ..Default::default() };
    world.set_attributes(source, set).unwrap();
    assert_eq!((world.attributes(ino).uid, world.attributes(ino).mode), (11, 0o750));
    let remove = |user| {
        let required_owner = Some(user);
        Op::RemoveTree(RemoveTree { parent: ino, name: name("first"), required_owner })
    };
    assert_eq!(world.op(remove(12)), Err(Status::NotPermitted));
    assert_eq!(world.op(remove(11)), Ok(OpReply::Done));
}

#[test]
fn query_lists_directories_with_snapshots() {
    let mut world = World::new();
    let after = |world: &World, after| match world.namespace.query(&Query::Snapshots(after)) {
        Ok(QueryReply::Snapshots(found)) => found,
        other => panic!("{other:?}"),
    };
    assert_eq!(after(&world, InodeId(0)), []);
    let parent = world.directory(ROOT, "a");
    let source = world.directory(parent, "source");
    for ino in [source, ROOT] {
        world.op(Op::OpenSnapshots(ino)).unwrap();
    }
    let found = after(&world, InodeId(0));
    let paths: Vec<&str> = found.iter().map(|one| one.path.as_str()).collect();
    assert_eq!((paths, found[0].directory), (vec!["/a/source", "/"], source));
    assert_eq!(after(&world, found[0].snapshots), found[1..]);
    world.remove_tree(ROOT, "a").unwrap();
    assert_eq!(after(&world, InodeId(0)), found[1..]);
}

#[test]
fn unchanged_directories_keep_origin_across_forks() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    let a = world.directory(source, "a");
    let b = world.directory(source, "b");
    let file = world.create(a, "file", NewKind::File).unwrap().ino;
    let link = Op::Link { ino: file, parent: b, name: name("link") };
    world.op(link).unwrap();
    let origin = |world: &World, ino| match world.namespace.query(&Query::Origins(vec![ino])) {
        Ok(QueryReply::Origins(origins)) => origins[0],
        other => panic!("{other:?}"),
    };
    assert_eq!(origin(&world, a).number, 0, "a directory has no origin until it is forked");
    let first = world.fork(source, ROOT, "first").unwrap();
    let numbers = [source, a, b].map(|ino| origin(&world, ino).number);
    assert_eq!(origin(&world, first).number, numbers[0]);
    let copied = world.child(world.child(first, "a"), "file");
    assert_eq!(origin(&world, copied), Origin { number: file.0, had_links: true });
    // Free the fork and the cached image.
    world.remove_tree(ROOT, "first").unwrap();
    world.reap_all();
    assert_eq!(world.namespace.usage().inodes, 5);
    let second = world.fork(source, ROOT, "second").unwrap();
    assert_eq!(
        ["a", "b"].map(|text| origin(&world, world.child(second, text)).number),
        numbers[1..]
    );
    world.reap_all();
    let new = world.create(a, "new", NewKind::File).unwrap().ino;
    assert_eq!([source, a].map(|ino| origin(&world, ino).number), [0, 0]);
    assert_eq!(origin(&world, b).number, numbers[2]);
    // A write through one hard link changes both directories.
    world.write(file, WriteAt::Offset(0), b"x").unwrap();
    world.write(file, WriteAt::Offset(0), b"y").unwrap();
    assert_eq!(origin(&world, b).number, 0);
    world.namespace.check_invariants();
    let third = world.fork(source, ROOT, "third").unwrap();
    assert!(!numbers.contains(&origin(&world, third).number));
    // A file in a fork reports its source's inode number as its origin. After a write, it reports
    // its own.
    let unshared = world.child(world.child(third, "a"), "new");
    assert_eq!(origin(&world, unshared).number, new.0);
    world.write(unshared, WriteAt::Offset(0), b"x").unwrap();
    assert_eq!(origin(&world, unshared), Origin { number: unshared.0, had_links: false });
}

#[test]
fn fork_of_fork_takes_one_log_entry_and_one_inode() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    for directory in 0..10 {
        let parent = world.directory(source, &format!("{directory}"));
        for file in 0..20 {
            world.create(parent, &format!("{file}"), NewKind::File).unwrap();
        }
    }
    let first = world.fork(source, ROOT, "first").unwrap();
    let before = world.namespace.usage();
    let applied = world.namespace.applied();
    for fork in 0..100 {
        world.fork(first, ROOT, &format!("copy-{fork}")).unwrap();
    }
    let usage = world.namespace.usage();
    assert_eq!(usage.inodes - before.inodes, 100);
    assert!(usage.namespace_bytes - before.namespace_bytes < 100 * 700);
    assert_eq!(world.namespace.applied() - applied, 100);
    assert_eq!(world.child(world.child(first, "7"), "13").0 - first.0, 7 * 21 + 1 + 6);
}

#[test]
fn subtree_depth_is_limited() {
    // Unit tests are not optimized. node/tests/cluster/stack.rs checks the stack of a real build.
    let thread = std::thread::Builder::new().stack_size(16 << 20);
    thread.spawn(fork_and_measure_deep_subtrees).unwrap().join().unwrap();
}

fn fork_and_measure_deep_subtrees() {
    let mut world = World::new();
    let top = world.directory(ROOT, "top");
    let mut directories = Vec::new();
    let mut parent = top;
    for _ in 0..=SUBTREE_DEPTH_MAX {
        parent = world.directory(parent, "d");
        directories.push(parent);
    }
    assert_eq!(world.fork(top, ROOT, "copy"), Err(Status::Loop));
    assert_eq!(world.op(Op::Measure(top)), Err(Status::Loop));
    let fork = world.fork(directories[5], ROOT, "copy").unwrap();
    let mut last = fork;
    while let Some(next) = world.namespace.child(last, &name("d")) {
        last = next;
    }
    assert_eq!(last.0 - fork.0, u64::from(SUBTREE_DEPTH_MAX) - 5);
    world.create(last, "file", NewKind::File).unwrap();
    assert!(matches!(world.op(Op::Measure(fork)), Ok(OpReply::Totals(_))));
}
