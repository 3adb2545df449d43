//! Tests the memory that forks and snapshots use, and deleting them in a full cluster. Forks share
//! an *image*, which is an immutable copy of the source's metadata.

use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use super::*;

const FILES: u64 = 200;

impl World {
    /// Creates `/source` with `FILES` files of inline data.
    fn wide_directory(&mut self) -> InodeId {
        let source = self.directory(ROOT, "source");
        for number in 0..FILES {
            let file = self.create(source, &number.to_string(), NewKind::File).unwrap().ino;
            self.write(file, WriteAt::Offset(0), &[1; 1000]).unwrap();
        }
        source
    }

    fn metadata_bytes(&self) -> u64 {
        self.namespace.usage().namespace_bytes
    }

    fn limit_metadata(&mut self, namespace_bytes_max: u64) {
        let limits = SpaceLimits { namespace_bytes_max, ..SpaceLimits::default() };
        self.apply(Command::SetLimits(limits)).unwrap();
    }

    fn append_to_first(&mut self, directory: InodeId) -> Result<Attributes, Status> {
        let file = self.namespace.child(directory, &name("0")).unwrap();
        self.write(file, WriteAt::Offset(self.attributes(file).size), b"x")
    }

    fn unlink_in(&mut self, parent: InodeId, text: &str) -> Result<OpReply, Status> {
        self.op(Op::Unlink { parent, name: name(text) })
    }
}

#[test]
fn images_share_unchanged_files() {
    let mut world = World::new();
    let source = world.wide_directory();
    let cost = |world: &mut World, text| {
        world.append_to_first(source).unwrap();
        let before = world.metadata_bytes();
        world.fork(source, ROOT, text).unwrap();
        world.namespace.check_invariants();
        (world.metadata_bytes() - before) / FILES
    };
    assert!(cost(&mut world, "c") > 1000);
    assert!(cost(&mut world, "d") < 100);
    world.remove_tree(ROOT, "d").unwrap();
    world.reap_all();
    assert!(cost(&mut world, "e") < 100, "with `d` removed, the image of `c` is reused");
    assert!(fsck::check(&mut world).is_clean());
}

#[test]
fn unsharing_stays_within_node_memory() {
    const MEMORY: u64 = 8 << 20;
    for nodes in [2, 3] {
        let mut world = World::new();
        for node in 1..=nodes {
            let small = Member { memory: MEMORY, ..member(node + 10, node as u16) };
            world.apply(Command::SetMember(small)).unwrap();
        }
        let source = world.wide_directory();
        let forks: Vec<InodeId> =
            (0..30).map(|number| world.fork(source, ROOT, &number.to_string()).unwrap()).collect();
        let ino = world.file("filler");
        let mode = AllocateMode::Reserve { keep_size: false };
        let range = ByteRange { offset: 0, length: 7 * SLOT };
        world.op(Op::Allocate { ino, range, mode, kill_privileges: false }).unwrap();

        let changed = forks.iter().filter(|fork| world.append_to_first(**fork).is_ok()).count();
        let deleted = forks.iter().filter(|fork| world.unlink_in(**fork, "0").is_ok()).count();
        assert!(
            changed > 0 && deleted < forks.len(),
            "{changed} appends and {deleted} unlinks succeeded"
        );
        assert!(nodes == 2 || deleted > changed, "deletions may use the repair reserve");
        let per_node = world.namespace.usage().charged_bytes * 2 / nodes + world.metadata_bytes();
        assert!(per_node < MEMORY + MEMORY / 64, "{per_node}");
        for number in 0..forks.len() {
            world.remove_tree(ROOT, &number.to_string()).unwrap();
        }
    }
}

#[test]
fn deletions_may_exceed_metadata_limit() {
    let mut world = World::new();
    let source = world.wide_directory();
    let fork = world.fork(source, ROOT, "fork").unwrap();
    let inodes = world.namespace.usage().inodes;
    world.limit_metadata(world.metadata_bytes() + 10_000);
    assert_eq!(world.append_to_first(fork), Err(Status::NoSpace));
    assert_eq!(
        world.namespace.usage().inodes,
        inodes,
        "copy-on-write must not start without enough space to finish"
    );
    world.unlink_in(fork, "0").unwrap();
    assert_eq!(world.namespace.space().available, 0);
}

#[test]
fn partly_unshared_fork_can_be_measured_and_removed() {
    let mut world = World::new();
    let source = world.wide_directory();
    let home = world.directory(ROOT, "home");
    let limits = Some(QuotaLimits::default());
    world.op(Op::SetQuota(SetQuota { ino: home, limits, user: None })).unwrap();
    let fork = world.fork(source, home, "fork").unwrap();
    world.op(Op::OpenSnapshots(fork)).unwrap();
    let snapshots = world.namespace.snap_dir(fork).unwrap();
    world.fork(fork, snapshots, "snapshot").unwrap();
    world.fork(source, fork, "nested").unwrap();
    let output = world.create(fork, "output", NewKind::File).unwrap().ino;
    let unlink = Op::Unlink { parent: fork, name: name("0") };
    assert_eq!(world.op_once(unlink), Err(Status::Unfinished));
    world.limit_metadata(1);
    assert_eq!(world.repeat(), Err(Status::NoSpace));

    world.truncate(output, 0).unwrap();
    world.unlink_in(fork, "output").unwrap();
    world.op(Op::Measure(ROOT)).unwrap();
    for (parent, text) in [(snapshots, "snapshot"), (fork, "nested"), (home, "fork")] {
        let removed = RemoveTree { parent, name: name(text), required_owner: Some(10) };
        assert_eq!(world.op(Op::RemoveTree(removed)), Ok(OpReply::Done), "{text}");
        world.namespace.check_invariants();
    }
}

/// Tests a subtree with exactly `remove::SEARCHED_MAX` entries, then with one more. A hard link
/// that the search does not reach counts as outside the subtree.
#[test]
fn search_for_outside_links_is_bounded() {
    let mut world = World::new();
    let parent = world.directory(ROOT, "tree");
    let ino = world.create(parent, "file", NewKind::File).unwrap().ino;
    for number in 1..1 << 14 {
        world.op(Op::Link { ino, parent, name: name(&number.to_string()) }).unwrap();
    }
    assert_eq!(world.namespace.directories_with_outside_links(parent), []);
    world.op(Op::Link { ino, parent, name: name("last") }).unwrap();
    assert_eq!(world.namespace.directories_with_outside_links(parent), [parent]);
}
