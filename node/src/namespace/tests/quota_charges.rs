//! Tests quota credit, the part of a quota that a session may use without asking the leader. Also
//! tests how extended attributes, symlinks, snapshots and removed files count against a quota.

use dfs_proto::posix::xattr::XattrName;
use dfs_proto::wire::namespace::RemoveTree;
use dfs_proto::wire::quota::{AdjustCredit, CONFINED_ROOT, QuotaLimits, QuotaUsage};

use super::*;

/// Creates a directory with a quota of this many blocks, and a file of one page in it.
fn limited(world: &mut World, blocks: u64) -> (InodeId, InodeId) {
    let top = world.directory(ROOT, "top");
    world.set_quota(top, Some(QuotaLimits { bytes: Some(blocks * 512), files: None })).unwrap();
    let file = world.create(top, "file", NewKind::File).unwrap().ino;
    world.write(file, WriteAt::End, b"x").unwrap();
    (top, file)
}

/// Sets an extended attribute that takes this many blocks.
fn label(world: &mut World, ino: InodeId, blocks: usize) -> Result<(), Status> {
    let name = XattrName::new("user.label").unwrap();
    let (value, condition) = (vec![1; blocks * 512].into(), Default::default());
    world
        .op(Op::SetXattr { ino, name, value, condition, kill_setgid: false, required_owner: None })
        .map(drop)
}

/// Takes a snapshot, and returns the `.snap` directory.
fn snapshot(
    world: &mut World,
    ino: InodeId,
    text: &str,
    user: Option<u32>,
) -> Result<InodeId, Status> {
    let snap_dir = world.op(Op::OpenSnapshots(ino))?.attributes().unwrap().ino;
    world.op(Op::Fork(Fork::new(ino, (snap_dir, name(text)), user))).map(|_| snap_dir)
}

/// Gives up all but `keep` blocks of the session's credit, and requests as much more as possible.
/// Returns the number of additional blocks granted.
fn request(world: &mut World, session: SessionId, quota: InodeId, keep: u64) -> u64 {
    let [keep, more] = [keep, u64::MAX].map(|blocks| QuotaUsage { names: 0, blocks });
    match world.op_of(session, Op::AdjustCredit(AdjustCredit { quota, keep, more })) {
        Ok(OpReply::Credit(granted)) => granted.blocks,
        other => panic!("{other:?}"),
    }
}

#[test]
fn credit_is_a_share_of_what_is_left() {
    let mut world = World::new();
    world.open(OTHER);
    let (top, file) = limited(&mut world, 72);
    assert!(!world.namespace.quota_allows_delegation(SESSION, file), "it may be an older mount");
    assert_eq!(request(&mut world, SESSION, top, 0), 16);
    world.op(Op::AcquireWrite { ino: file }).unwrap();
    assert_eq!(request(&mut world, OTHER, top, 0), 12);
    let patch = inline_patch(WriteAt::Offset(4096), b"x");
    assert_eq!(world.commit(vec![commit_of(file, vec![patch], Vec::new())]), [Ok(())]);
    assert_eq!(request(&mut world, OTHER, top, 0), 12, "the commit came out of the credit");
    assert_eq!(label(&mut world, file, 50), Err(Status::QuotaInUse));
    world.op(Op::ReturnWrite { ino: file }).unwrap();
    label(&mut world, file, 50).unwrap();
    assert!(!world.namespace.quota_allows_delegation(SESSION, file), "its credit no longer fits");
    assert_eq!(request(&mut world, SESSION, top, 0), 1);
    assert!(world.namespace.quota_allows_delegation(SESSION, file));
    world.apply(Command::EndSession { session: OTHER }).unwrap();
    world.namespace.check_invariants();
}

#[test]
fn metadata_counts_in_forks_too() {
    let mut world = World::new();
    let (top, _) = limited(&mut world, 40);
    let source = world.directory(top, "source");
    let below = world.directory(source, "below");
    let file = world.create(below, "file", NewKind::File).unwrap().ino;
    world.create(below, "link", NewKind::Symlink { target: vec![b'x'; 1024] }).unwrap();
    [source, below, file].into_iter().for_each(|ino| label(&mut world, ino, 4).unwrap());
    assert_eq!(world.quota_usage(top), (5, 8 + 14));
    let fork = world.fork(source, top, "fork").unwrap();
    assert_eq!(world.quota_usage(top), (9, 8 + 28));
    let shared = world.namespace.child(fork, &name("below")).unwrap();
    assert_eq!(label(&mut world, shared, 9), Err(Status::QuotaExceeded));
    label(&mut world, shared, 8).unwrap();
    label(&mut world, file, 0).unwrap();
    world.remove_tree(top, "fork").unwrap();
    assert_eq!(world.quota_usage(top), (5, 8 + 10));
}

#[test]
fn snapshots_of_confined_root_count() {
    let mut world = World::new();
    let (top, _) = limited(&mut world, 16);
    snapshot(&mut world, top, "first", Some(CONFINED_ROOT)).unwrap();
    assert_eq!(
        snapshot(&mut world, top, "second", Some(CONFINED_ROOT)),
        Err(Status::QuotaExceeded)
    );
    world.namespace.check_invariants();
}

#[test]
fn only_snapshots_of_users_count() {
    let mut world = World::new();
    let (top, _) = limited(&mut world, 16);
    let snap_dir = snapshot(&mut world, top, "first", Some(10)).unwrap();
    assert_eq!(snapshot(&mut world, top, "second", Some(10)), Err(Status::QuotaExceeded));
    snapshot(&mut world, top, "root", None).unwrap();
    let by_root = world.namespace.child(snap_dir, &name("root")).unwrap();
    assert!(snapshot(&mut world, by_root, "nested", Some(10)).is_err());
    assert!(label(&mut world, snap_dir, 1).is_err());
    world.rename((snap_dir, "first"), (snap_dir, "renamed"), RenameMode::NoReplace).unwrap();
    assert_eq!(world.quota_usage(top), (3, 16));
    world.remove_tree(snap_dir, "renamed").unwrap();
    assert_eq!(world.quota_usage(top), (1, 8));
}

#[test]
fn restored_snapshot_counts_once() {
    let mut world = World::new();
    let (top, _) = limited(&mut world, 16);
    let below = world.directory(top, "below");
    world.rename((top, "file"), (below, "file"), RenameMode::NoReplace).unwrap();
    let snap_dir = snapshot(&mut world, below, "old", Some(10)).unwrap();
    world.rename((snap_dir, "old"), (top, "restored"), RenameMode::NoReplace).unwrap();
    assert_eq!(world.quota_usage(top), (4, 16));
}

#[test]
fn open_file_of_removed_subtree_counts() {
    let mut world = World::new();
    let (top, file) = limited(&mut world, 8);
    let below = world.directory(top, "below");
    world.rename((top, "file"), (below, "file"), RenameMode::NoReplace).unwrap();
    world.remove_tree(top, "below").unwrap();
    world.apply(Command::Reap { inos: vec![below] }).unwrap();
    world.apply(Command::ChargeOrphans(vec![file])).unwrap();
    assert_eq!(world.quota_usage(top), (1, 8));
    assert_eq!(world.write(file, WriteAt::Offset(4096), b"x"), Err(Status::QuotaExceeded));
    world.reap_all();
    assert_eq!(world.quota_usage(top), (0, 0));
}

#[test]
fn byte_limit_implies_a_file_limit() {
    let mut world = World::new();
    let (top, file) = limited(&mut world, 16);
    assert_eq!(world.attributes(file).quota(), Some(top));
    assert_eq!(world.namespace.space_in(top).inodes_available, 4095);
}

/// A removed subtree is pinned while it is open. If the pinned subtrees do not fit into the quota,
/// only root may remove another subtree. Also tests `quota_charges::ORPHANS_SEARCHED_MAX`.
#[test]
fn pinned_tree_restricts_removals_by_users() {
    let mut world = World::new();
    let older: Vec<String> = (0..1 << 14).map(|number| number.to_string()).collect();
    older.iter().for_each(|text| _ = world.file(text));
    let (top, file) = limited(&mut world, 40);
    let tree = world.directory(top, "tree");
    let below = world.directory(tree, "below");
    label(&mut world, below, 20).unwrap();
    let removal = |required_owner| {
        Op::RemoveTree(RemoveTree { parent: top, name: name("tree"), required_owner })
    };
    let check = |world: &World, user, open| {
        world.namespace.check_pinned_trees(&removal(user), |ino| ino == open)
    };
    world.op(removal(None)).unwrap();
    assert_eq!(check(&world, Some(7), tree), Ok(()), "it still fits");
    label(&mut world, file, 20).unwrap();
    assert_eq!((check(&world, None, tree), check(&world, Some(7), file)), (Ok(()), Ok(())));
    for text in &older[1..] {
        world.op(Op::Unlink { parent: ROOT, name: name(text) }).unwrap();
    }
    assert_eq!(check(&world, Some(7), tree), Err(Status::NotPermitted));
    world.op(Op::Unlink { parent: ROOT, name: name(&older[0]) }).unwrap();
    assert_eq!(check(&world, Some(7), tree), Ok(()), "the search ends before the tree");
}

#[test]
fn change_does_not_hide_pinned_tree() {
    let mut world = World::new();
    let (top, file) = limited(&mut world, 40);
    let tree = world.directory(top, "tree");
    let below = world.directory(tree, "below");
    label(&mut world, below, 20).unwrap();
    world.remove_tree(top, "tree").unwrap();
    label(&mut world, file, 20).unwrap();
    label(&mut world, below, 19).unwrap();
    let removal = RemoveTree { parent: top, name: name("next"), required_owner: Some(7) };
    let checked = world.namespace.check_pinned_trees(&Op::RemoveTree(removal), |_| true);
    assert_eq!(checked, Err(Status::NotPermitted));
}

#[test]
fn waste_is_found_wherever_the_quota_counts() {
    let waste = |world: &World, quota, is_open| {
        let [stepwise, at_once] = [1, usize::MAX].map(|budget| {
            let mut scan = crate::namespace::WasteScan::new(&world.namespace, quota);
            (0..1000).find_map(|_| scan.advance(&world.namespace, &mut { budget }, |_| is_open))
        });
        assert_eq!(stepwise, at_once);
        at_once.unwrap()
    };
    let mut world = World::new();
    let (top, _) = limited(&mut world, 1000);
    let tree = world.directory(top, "tree");
    let file = world.create(tree, "file", NewKind::File).unwrap().ino;
    world.write_chunk(file, 3 * SLOT, claim(1, 1, &[1, 2])).unwrap();
    assert_eq!(waste(&world, top, false), 0);
    world.truncate(file, 3 * SLOT + 100).unwrap();
    assert_eq!(waste(&world, top, false), 900);
    snapshot(&mut world, tree, "root", None).unwrap();
    assert_eq!(waste(&world, top, false), 400, "root's snapshot accounts for half of the chunk");
    snapshot(&mut world, tree, "user", Some(10)).unwrap();
    world.fork(tree, top, "fork").unwrap();
    assert_eq!(waste(&world, top, false), 1200);
    world.remove_tree(top, "fork").unwrap();
    assert_eq!([false, true].map(|is_open| waste(&world, top, is_open)), [800, 1200]);
}
