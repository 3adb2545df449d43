//! Tests the accounting and enforcement of directory quotas.

use dfs_proto::wire::batch::NewName;
use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use super::*;
use crate::namespace::tables::DIRECTORIES_MAX;

/// 512-byte blocks per page.
const PAGE: u64 = 8;

impl World {
    pub(super) fn set_quota(
        &mut self,
        ino: InodeId,
        limits: Option<QuotaLimits>,
    ) -> Result<OpReply, Status> {
        self.op(Op::SetQuota(SetQuota { ino, limits, user: None }))
    }

    /// The usage of the quota that applies to the directory, as `(entries, blocks)`.
    pub(super) fn quota_usage(&self, ino: InodeId) -> (u64, u64) {
        self.namespace.check_invariants();
        match self.namespace.query(&Query::Quota(ino)) {
            Ok(QueryReply::Quota(Some(quota))) => (quota.counted.names, quota.counted.blocks),
            other => panic!("{other:?}"),
        }
    }

    /// Creates a file that occupies `pages` pages.
    fn file_of(&mut self, parent: InodeId, text: &str, pages: u64) -> InodeId {
        let ino = self.create(parent, text, NewKind::File).unwrap().ino;
        for page in 0..pages {
            self.write(ino, WriteAt::Offset(page * 4096), b"content").unwrap();
        }
        ino
    }
}

fn unlimited() -> Option<QuotaLimits> {
    Some(QuotaLimits::default())
}

#[test]
fn quota_tracks_entries_and_blocks() {
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top");
    let below = world.directory(quota_dir, "below");
    let file = world.file_of(below, "file", 3);
    world.set_quota(quota_dir, unlimited()).unwrap();
    assert_eq!(world.quota_usage(below), (2, 3 * PAGE), "existing files count");
    world.write(file, WriteAt::Offset(9 * 4096), b"behind a hole").unwrap();
    assert_eq!(world.quota_usage(quota_dir), (2, 4 * PAGE));
    world.op(Op::Link { ino: file, parent: quota_dir, name: name("link") }).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (3, 8 * PAGE), "each hard link counts");
    world.op(Op::Link { ino: file, parent: ROOT, name: name("outside") }).unwrap();
    world.write(file, WriteAt::Offset(20 * 4096), b"x").unwrap();
    assert_eq!(world.quota_usage(quota_dir), (3, 10 * PAGE));
    world.truncate(file, 4096).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (3, 2 * PAGE));
    let range = ByteRange { offset: 0, length: 4 * 4096 };
    let mode = AllocateMode::Reserve { keep_size: true };
    world.op(Op::Allocate { ino: file, range, mode, kill_privileges: false }).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (3, 8 * PAGE), "reserved space counts");
    world.op(Op::Unlink { parent: below, name: name("file") }).unwrap();
    world.rename((quota_dir, "link"), (ROOT, "moved"), RenameMode::Replace).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (1, 0));
    world.rename((ROOT, "moved"), (below, "back"), RenameMode::Replace).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (2, 4 * PAGE));
    world.op(Op::Unlink { parent: below, name: name("back") }).unwrap();
    world.op(Op::Rmdir { parent: quota_dir, name: name("below") }).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (0, 0));
    world.set_quota(quota_dir, None).unwrap();
    assert_eq!(world.namespace.query(&Query::Quota(quota_dir)), Ok(QueryReply::Quota(None)));
}

#[test]
fn forks_count_in_full_and_snapshots_are_exempt() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    let quota_dir = world.directory(ROOT, "top");
    let below = world.directory(source, "below");
    for at in 0..20 {
        world.file_of(below, &format!("file-{at}"), 1);
    }
    world.set_quota(quota_dir, unlimited()).unwrap();
    let fork = |source, parent, text| {
        let name = name(text);
        Op::Fork(Fork { source, parent, name, required_owner: None, is_partial: false })
    };
    world.op(fork(source, quota_dir, "copy")).unwrap();
    let all = (22, 20 * PAGE);
    assert_eq!(world.quota_usage(quota_dir), all);
    let copy = world.namespace.child(quota_dir, &name("copy")).unwrap();
    let inner = world.namespace.child(copy, &name("below")).unwrap();
    let file = world.namespace.child(inner, &name("file-7")).unwrap();
    world.write(file, WriteAt::Offset(4096), b"more").unwrap();
    assert_eq!(
        world.quota_usage(inner),
        (22, 21 * PAGE),
        "a write in the fork adds only its new page"
    );
    // A snapshot does not count until it is moved out of `.snap`.
    let opened = world.op(Op::OpenSnapshots(quota_dir)).unwrap();
    let OpReply::Entry { attributes: snapshots, .. } = opened else { panic!() };
    world.op(fork(quota_dir, snapshots.ino, "old")).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (22, 21 * PAGE));
    let removed = RemoveTree { parent: quota_dir, name: name("copy"), required_owner: None };
    world.op(Op::RemoveTree(removed)).unwrap();
    assert_eq!(
        world.quota_usage(quota_dir),
        (0, 0),
        "a removed subtree stops counting even before it is freed"
    );
    world.write(file, WriteAt::Offset(9 * 4096), b"still open").unwrap();
    assert_eq!(world.quota_usage(quota_dir), (0, 0));
    world.rename((snapshots.ino, "old"), (quota_dir, "again"), RenameMode::NoReplace).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (23, 21 * PAGE));
    world.reap_all();
    assert_eq!(world.quota_usage(quota_dir), (23, 21 * PAGE));
}

#[test]
fn rename_transfers_usage_and_quotas_do_not_nest() {
    let mut world = World::new();
    let [one, two] = ["one", "two"].map(|text| world.directory(ROOT, text));
    let below = world.directory(one, "below");
    world.set_quota(one, unlimited()).unwrap();
    world.set_quota(two, unlimited()).unwrap();
    let refused = Err(Status::InvalidArgument);
    assert_eq!(
        (world.set_quota(below, unlimited()), world.set_quota(ROOT, unlimited())),
        (refused.clone(), refused)
    );
    world.rename((one, "below"), (two, "empty"), RenameMode::Replace).unwrap();
    assert_eq!((world.quota_usage(one), world.quota_usage(below)), ((0, 0), (1, 0)));
    world.file_of(below, "file", 1);
    let inner = world.directory(below, "inner");
    let file = world.file_of(inner, "more", 2);
    assert_eq!(world.quota_usage(inner), (4, 3 * PAGE));
    world.rename((two, "empty"), (one, "moved"), RenameMode::Replace).unwrap();
    assert_eq!((world.quota_usage(inner), world.quota_usage(two)), ((4, 3 * PAGE), (0, 0)));
    world.write(file, WriteAt::Offset(9 * 4096), b"more").unwrap();
    assert_eq!(world.quota_usage(one), (4, 4 * PAGE), "descendants use the new quota");
    world.rename((one, "moved"), (ROOT, "moved"), RenameMode::Replace).unwrap();
    assert_eq!(world.quota_usage(one), (0, 0));
    world.set_quota(inner, unlimited()).unwrap();
    let moved = world.rename((ROOT, "moved"), (two, "empty"), RenameMode::Replace);
    assert_eq!(moved, Err(Status::OtherQuota), "the subtree contains a quota");
    world.set_quota(inner, None).unwrap();
    // A subtree that contains a write delegation cannot move under a different quota, because the
    // delegation's holder would not learn of the change.
    world.op(Op::AcquireWrite { ino: file }).unwrap();
    let moved = world.rename((ROOT, "moved"), (two, "empty"), RenameMode::Replace);
    assert_eq!(moved, Err(Status::OtherQuota));
    world.op(Op::ReturnWrite { ino: file }).unwrap();
    world.op(Op::Unlink { parent: inner, name: name("more") }).unwrap();
    world.op(Op::Rmdir { parent: below, name: name("inner") }).unwrap();
    world.rename((ROOT, "moved"), (two, "empty"), RenameMode::Replace).unwrap();
    assert_eq!(
        world.rename((ROOT, "one"), (two, "one"), RenameMode::Replace),
        Err(Status::OtherQuota),
        "the directory has its own quota"
    );
    world.rename((two, "empty"), (two, "renamed"), RenameMode::Replace).unwrap();
    world.rename((ROOT, "two"), (ROOT, "three"), RenameMode::Replace).unwrap();
    assert_eq!(world.quota_usage(below), (2, PAGE));
}

#[test]
fn non_root_manages_only_own_quotas() {
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top"); // Owned by user 10.
    let mut set = |user, limits| world.op(Op::SetQuota(SetQuota { ino: quota_dir, limits, user }));
    assert_eq!(set(Some(11), unlimited()), Err(Status::NotPermitted));
    set(Some(10), unlimited()).unwrap();
    set(Some(10), None).unwrap();
    set(Some(10), unlimited()).unwrap();
    set(None, unlimited()).unwrap();
    assert_eq!(
        set(Some(10), None),
        Err(Status::NotPermitted),
        "the owner cannot remove a quota that root has set"
    );
    set(None, None).unwrap();
}

#[test]
fn rename_into_snap_dir_never_returns_exdev() {
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top");
    let fork = world.directory(quota_dir, "fork");
    let file = world.file_of(fork, "file", 1);
    world.set_quota(quota_dir, unlimited()).unwrap();
    let opened = world.op(Op::OpenSnapshots(quota_dir)).unwrap();
    let OpReply::Entry { attributes: snapshots, .. } = opened else { panic!() };
    world.op(Op::AcquireWrite { ino: file }).unwrap();
    let moved = world.rename((quota_dir, "fork"), (snapshots.ino, "old"), RenameMode::NoReplace);
    assert_eq!(
        moved,
        Err(Status::NotPermitted),
        "on `EXDEV`, `mv` would start copying, and its mkdir would take a snapshot"
    );
    world.op(Op::ReturnWrite { ino: file }).unwrap();
    let moved = world.rename((quota_dir, "fork"), (snapshots.ino, "old"), RenameMode::NoReplace);
    assert_eq!(moved, Err(Status::NotPermitted));
}

#[test]
fn cross_quota_rename_with_delegation_fails_before_measuring() {
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top");
    world.set_quota(quota_dir, unlimited()).unwrap();
    let out = world.directory(quota_dir, "out");
    let files: Vec<InodeId> = (0..300).map(|at| world.file_of(out, &format!("{at}"), 0)).collect();
    world.op(Op::AcquireWrite { ino: files[299] }).unwrap();
    let from_name = name("out");
    let to_name = name("out");
    let mode = RenameMode::Replace;
    let rename = Op::Rename { from_parent: quota_dir, from_name, to_parent: ROOT, to_name, mode };
    assert_eq!(world.op_once(rename), Err(Status::OtherQuota));
}

#[test]
fn usage_overflow_saturates() {
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top");
    world.set_quota(quota_dir, unlimited()).unwrap();
    world.namespace.store.change_quota_usage(quota_dir, |counted| counted.blocks = u64::MAX - 1);
    assert_eq!(world.namespace.space_in(quota_dir).used, u64::MAX);
    let file = world.file_of(quota_dir, "file", 1);
    world.op(Op::Link { ino: file, parent: quota_dir, name: name("link") }).unwrap();
    world.namespace.check_tables(None, 1000);
}

#[test]
fn new_directory_has_quota_flag() {
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top");
    world.set_quota(quota_dir, unlimited()).unwrap();
    let new_inode = world.create(quota_dir, "new", NewKind::Directory).unwrap();
    assert!(new_inode.xattrs.has(dfs_proto::posix::xattr::XattrFlags::LIMITED));
}

#[test]
fn delegation_follows_inode_into_quota() {
    let mut world = World::new();
    let [quota_dir, other] = ["top", "other"].map(|text| world.directory(ROOT, text));
    world.set_quota(quota_dir, unlimited()).unwrap();
    let [linked, exchanged] = ["linked", "exchanged"].map(|text| world.file_of(other, text, 1));
    world.file_of(quota_dir, "old", 1);
    for ino in [linked, exchanged] {
        world.op(Op::AcquireWrite { ino }).unwrap();
    }
    world.op(Op::Link { ino: linked, parent: quota_dir, name: name("link") }).unwrap();
    assert_eq!(world.namespace.delegations_in_quota(quota_dir), [(SESSION, linked)]);
    world.rename((other, "exchanged"), (quota_dir, "old"), RenameMode::Exchange).unwrap();
    assert_eq!(
        world.namespace.delegations_in_quota(quota_dir),
        [(SESSION, linked), (SESSION, exchanged)]
    );
    // Set a quota without recalling the delegations under it, as happens if their holder is
    // unresponsive.
    let late = world.directory(ROOT, "late");
    let file = world.file_of(late, "file", 1);
    for ino in [late, file] {
        world.op(Op::AcquireWrite { ino }).unwrap();
    }
    world.set_quota(late, unlimited()).unwrap();
    let patch = inline_patch(WriteAt::Offset(9 * 4096), b"more");
    assert_eq!(world.commit(vec![commit_of(file, vec![patch], Vec::new())]), [Ok(())]);
    assert_eq!(world.namespace.delegations_in_quota(late), [(SESSION, file)]);
    let unlink = Change::Unlink { parent: late, name: name("file") };
    let link = NewName { ino: file, parent: late, name: name("b"), from: None, content: None };
    assert_eq!(world.batch(1, vec![Change::Name(link), unlink]), (2, None));
    assert_eq!(world.namespace.delegations_in_quota(late), [(SESSION, late), (SESSION, file)]);
}

#[test]
fn heavily_linked_file_is_not_delegated_while_quotas_exist() {
    let mut world = World::new();
    let file = world.file_of(ROOT, "file", 1);
    for at in 0..DIRECTORIES_MAX {
        let parent = world.directory(ROOT, &format!("directory-{at}"));
        world.op(Op::Link { ino: file, parent, name: name("link") }).unwrap();
    }
    assert!(world.namespace.quota_allows_delegation(SESSION, file));
    let quota_dir = world.directory(ROOT, "top");
    world.set_quota(quota_dir, unlimited()).unwrap();
    assert!(!world.namespace.quota_allows_delegation(SESSION, file));
}

fn limits(bytes: u64, files: u64) -> Option<QuotaLimits> {
    Some(QuotaLimits { bytes: Some(bytes), files: Some(files) })
}

#[test]
fn quota_is_enforced_and_freed_immediately() {
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top");
    let outside = world.file_of(ROOT, "outside", 5);
    world.set_quota(quota_dir, limits(4 * 4096, 3)).unwrap();
    let file = world.file_of(quota_dir, "file", 4);
    let full = Err(Status::QuotaExceeded);
    assert_eq!(world.write(file, WriteAt::End, &[1; 5000]).map(|_| ()), full);
    world.write(file, WriteAt::Offset(100), b"over what is there").unwrap();
    let range = ByteRange { offset: 0, length: 5 * 4096 };
    let mode = AllocateMode::Reserve { keep_size: true };
    let allocate = Op::Allocate { ino: file, range, mode, kill_privileges: false };
    assert_eq!(world.op(allocate).map(|_| ()), full);
    world.truncate(file, 3 * 4096).unwrap();
    let small = world.file_of(quota_dir, "small", 1);
    assert_eq!(world.write(small, WriteAt::Offset(9000), b"x").map(|_| ()), full);
    world.directory(quota_dir, "below");
    assert_eq!(world.create(quota_dir, "fourth", NewKind::File).map(|_| ()), full);
    assert_eq!(world.create(quota_dir, "file", NewKind::File).map(|_| ()), Err(Status::Exists));
    world.op(Op::Unlink { parent: quota_dir, name: name("small") }).unwrap();
    assert_eq!(
        world.rename((ROOT, "outside"), (quota_dir, "moved"), RenameMode::Replace),
        full.map(|()| OpReply::Done)
    );
    let link = Op::Link { ino: outside, parent: quota_dir, name: name("link") };
    assert_eq!(world.op(link).map(|_| ()), full);
    let copy = name("copy");
    let fork = Fork {
        source: ROOT,
        parent: quota_dir,
        name: copy,
        required_owner: None,
        is_partial: false,
    };
    assert_eq!(world.op(Op::Fork(fork)).map(|_| ()), full);
    // A limit below the current usage blocks only operations that add to it.
    world.set_quota(quota_dir, limits(4096, 1)).unwrap();
    assert_eq!(world.write(file, WriteAt::Offset(9 * 4096), b"x").map(|_| ()), full);
    world.truncate(file, 4096).unwrap();
    world.op(Op::Rmdir { parent: quota_dir, name: name("below") }).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (1, PAGE));
    let space = world.namespace.space_in(file);
    assert_eq!((space.capacity, space.used, space.available), (4096, 4096, 0));
    assert_eq!((space.inodes, space.inodes_available), (1, 0));
}

#[test]
fn write_delegation_requires_quota_headroom() {
    const MIB: u64 = 1 << 20;
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top");
    let file = world.create(quota_dir, "file", NewKind::File).unwrap().ino;
    let acquire = |world: &mut World, ino| match world.op(Op::AcquireWrite { ino }) {
        Ok(OpReply::WriteDelegation { granted, .. }) => granted,
        other => panic!("{other:?}"),
    };
    world.set_quota(quota_dir, limits(300 * MIB, 1 << 20)).unwrap();
    assert!(!acquire(&mut world, file));
    world.set_quota(quota_dir, limits(500 * MIB, 1 << 20)).unwrap();
    assert!(acquire(&mut world, file) && acquire(&mut world, quota_dir));
    world.namespace.drain_effects();
    let reserve = |length| {
        let range = ByteRange { offset: 0, length };
        let mode = AllocateMode::Reserve { keep_size: true };
        Op::Allocate { ino: file, range, mode, kill_privileges: false }
    };
    world.op(reserve(200 * MIB)).unwrap();
    assert_eq!(world.namespace.drain_effects(), []);
    assert_eq!(world.op_once(reserve(400 * MIB)).map(|_| ()), Err(Status::QuotaInUse));
    // Lower the quota until too little is free to grant write delegations. Operations journaled
    // under the existing delegations are still accepted.
    world.set_quota(quota_dir, limits(250 * MIB, 1 << 20)).unwrap();
    assert_eq!(world.namespace.drain_effects(), [Effect::Crowded(quota_dir)]);
    assert_eq!(
        world.namespace.delegations_in_quota(quota_dir),
        [(SESSION, quota_dir), (SESSION, file)]
    );
    let new = world.next_inode(SESSION);
    let create = Change::Create {
        ino: new,
        parent: quota_dir,
        name: name("new"),
        kind: NewKind::File,
        mode: 0o600,
        uid: 1,
        gid: 1,
    };
    assert_eq!(world.batch(1, vec![create]), (1, None));
    assert_eq!(world.namespace.drain_effects(), [Effect::Crowded(quota_dir)]);
    for ino in [quota_dir, file, new] {
        world.op(Op::ReturnWrite { ino }).unwrap();
    }
    assert!(!acquire(&mut world, file));
    world.op(reserve(240 * MIB)).unwrap();
    assert_eq!(world.op(reserve(260 * MIB)).map(|_| ()), Err(Status::QuotaExceeded));
    assert_eq!(world.quota_usage(quota_dir).0, 2);
}

#[test]
fn unlinked_file_counts_again_if_it_grows() {
    let mut world = World::new();
    let quota_dir = world.directory(ROOT, "top");
    let limits = QuotaLimits { bytes: Some(4 * 4096), files: None };
    world.set_quota(quota_dir, Some(limits)).unwrap();
    let file = world.file_of(quota_dir, "file", 2);
    let at = |page: u64| WriteAt::Offset(page * 4096);
    world.op(Op::Unlink { parent: quota_dir, name: name("file") }).unwrap();
    world.write(file, at(0), b"again").unwrap();
    assert_eq!(world.quota_usage(quota_dir), (0, 0));
    let other = world.file_of(quota_dir, "other", 2);
    assert_eq!(world.write(file, at(2), b"x").err(), Some(Status::QuotaExceeded));
    world.truncate(other, 4096).unwrap();
    world.write(file, at(2), b"x").unwrap();
    assert_eq!(world.quota_usage(quota_dir), (2, 4 * PAGE));
    for ino in [file, other] {
        assert_eq!(world.write(ino, at(3), b"x").err(), Some(Status::QuotaExceeded));
    }
    world.set_quota(quota_dir, None).unwrap();
    world.write(file, at(3), b"x").unwrap();
    world.set_quota(quota_dir, unlimited()).unwrap();
    assert_eq!(world.quota_usage(quota_dir), (2, 5 * PAGE));
    world.reap_all();
    assert_eq!(world.quota_usage(quota_dir), (1, PAGE));
}
