//! Tests journal batches, in which a client reports the changes that it made locally under a
//! delegation: hard links, truncation, attached file data, and changes that cancel out.

use dfs_proto::cluster::capacity::writeback_charge;
use dfs_proto::wire::batch::{Coalesced, CoalescedDirectory, NewContent, NewName, StoredName};

use super::*;

/// Creates a delegated directory containing `file`, which is also linked as `/other`.
fn with_two_names(mut world: World) -> (World, InodeId, InodeId) {
    let parent = world.directory(ROOT, "own");
    let file = world.create(parent, "file", NewKind::File).unwrap().ino;
    world.op(Op::Link { ino: file, parent: ROOT, name: name("other") }).unwrap();
    world.op(Op::AcquireWrite { ino: parent }).unwrap();
    (world, parent, file)
}

#[test]
fn changing_hard_link_requires_file_delegation() {
    let (mut world, parent, file) = with_two_names(World::new());
    let rename = Change::Rename {
        from_parent: parent,
        from_name: name("file"),
        to_parent: parent,
        to_name: name("new"),
        mode: RenameMode::Replace,
    };
    let changes = vec![rename, Change::Unlink { parent, name: name("new") }];
    let refused = (0, Some(Status::Conflict));
    assert_eq!(world.batch(1, changes.clone()), refused);
    world.op(Op::AcquireWrite { ino: file }).unwrap();
    assert_eq!(world.batch(1, changes), (2, None));
    assert_eq!(world.attributes(file).links, 1);
    world.namespace.check_invariants();
}

#[test]
fn journal_can_only_empty_or_extend_a_file() {
    let (mut world, _, ino) = with_two_names(World::new());
    let size = |size| {
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        vec![Change::SetAttributes { ino, set }]
    };
    world.op(Op::AcquireWrite { ino }).unwrap();
    let patches = vec![inline_patch(WriteAt::Offset(0), b"bytes")];
    assert_eq!(world.commit(vec![commit_of(ino, patches, Vec::new())]), [Ok(())]);
    assert_eq!(world.batch(1, size(1)), (0, Some(Status::NotSupported)));
    assert_eq!(world.attributes(ino).size, 5);
    assert_eq!(world.batch(1, size(0)), (1, None));
    assert_eq!((world.attributes(ino).size, world.attributes(ino).blocks), (0, 0));
    assert_eq!(world.batch(2, size(9)), (2, None));
    assert_eq!((world.attributes(ino).size, world.attributes(ino).blocks), (9, 0));
    world.namespace.check_invariants();
}

#[test]
fn link_and_rename_carry_file_data() {
    for is_link in [true, false] {
        let (mut world, parent, ino) = with_two_names(World::new());
        let new = |text: &str| {
            let bytes = Bytes::from_static(b"bytes");
            vec![Change::Name(NewName {
                ino,
                parent,
                name: name(text),
                from: (!is_link).then(|| (parent, name("file"))),
                content: Some(NewContent { bytes, written_at: None, kill_privileges: false }),
            })]
        };
        assert_eq!(world.batch(1, new("new")), (0, Some(Status::RightLost)));
        assert_eq!((world.attributes(ino).size, world.attributes(ino).links), (0, 2));
        world.op(Op::AcquireWrite { ino }).unwrap();
        assert_eq!(world.batch(1, new("new")), (1, None));
        let links = if is_link { 3 } else { 2 };
        assert_eq!((world.attributes(ino).size, world.attributes(ino).links), (5, links));
        assert_eq!(world.batch(1, new("new")), (1, None), "a resent batch changes nothing");
        assert_eq!((world.attributes(ino).size, world.attributes(ino).links), (5, links));
        world.namespace.check_invariants();
    }
}

/// Replica holders may die between the upload and the journal flush. The application has already
/// seen success by then, so the journal entry is accepted even with a single replica.
#[test]
fn journaled_chunk_needs_only_one_holder() {
    let (mut world, parent, ino) = with_two_names(World::new());
    world.op(Op::AcquireWrite { ino }).unwrap();
    world.op(Op::SetReservation { bytes: 1 << 20, numbers: 0 }).unwrap();
    let stored = |receipts: &[u64]| {
        let content = NewContent { bytes: Bytes::new(), written_at: None, kill_privileges: false };
        let from = Some((parent, name("file")));
        let content = Some(content);
        let name = NewName { ino, parent, name: name("new"), from, content };
        let chunk = claim(1, 1, receipts);
        vec![Change::StoredName(StoredName { name, chunk })]
    };
    assert_eq!(world.batch(1, stored(&[])), (0, Some(Status::MissingReceipts)));
    assert_eq!(world.attributes(ino).size, 0);
    let before = world.namespace.reserved(SESSION);
    assert_eq!(world.batch(1, stored(&[1])), (1, None));
    assert_eq!(world.attributes(ino).size, 1000);
    let used = before - world.namespace.reserved(SESSION);
    assert!(
        (1000..=writeback_charge(1000, 1)).contains(&used),
        "the chunk used {used} bytes of the reservation"
    );
    world.namespace.check_invariants();
}

#[test]
fn batch_over_inline_limit_applies_but_reports_no_space() {
    let limits = SpaceLimits { inline_bytes_max: 4, ..SpaceLimits::default() };
    let mut world = World::with_limits(limits);
    let parent = world.directory(ROOT, "own");
    let ino = world.create(parent, "file", NewKind::File).unwrap().ino;
    world.op(Op::AcquireWrite { ino: parent }).unwrap();
    world.op(Op::AcquireWrite { ino }).unwrap();
    world.op(Op::SetReservation { bytes: 1 << 20, numbers: 0 }).unwrap();
    let bytes = Bytes::from_static(b"bytes");
    let content = Some(NewContent { bytes, written_at: None, kill_privileges: false });
    let new = NewName { ino, parent, name: name("new"), from: None, content };
    assert_eq!(world.batch(1, vec![Change::Name(new)]), (1, Some(Status::NoSpace)));
    let unlink = vec![Change::Unlink { parent, name: name("new") }];
    assert_eq!(world.batch(2, unlink), (2, None));
}

#[test]
fn coalesced_entries_require_delegation_and_apply_once() {
    let (mut world, delegated_dir, _) = with_two_names(World::new());
    let coalesced = |ino, last_inode| {
        let directories = vec![CoalescedDirectory { ino, changes: 4, at: Timestamp::default() }];
        vec![Change::Undone(Coalesced { steps: 6, last_inode, directories })]
    };
    let before = world.attributes(delegated_dir).version;
    assert_eq!(world.batch(1, coalesced(ROOT, InodeId(0))), (0, Some(Status::RightLost)));
    assert_eq!(
        world.batch(1, coalesced(delegated_dir, delegated_dir)),
        (0, Some(Status::InvalidArgument))
    );
    for _ in 0..2 {
        assert_eq!(world.batch(1, coalesced(delegated_dir, InodeId(0))), (6, None));
        assert_eq!(world.attributes(delegated_dir).version, before + 4);
    }
    world.namespace.check_invariants();
}

#[test]
fn batch_cannot_replace_directory_delegated_to_another_session() {
    let mut world = World::new();
    let parent = world.directory(ROOT, "parent");
    world.directory(parent, "moved");
    let owned = world.directory(parent, "owned");
    world.open(OTHER);
    world.namespace.acquire(OTHER, owned).unwrap();
    world.op(Op::AcquireWrite { ino: parent }).unwrap();
    let change = Change::Rename {
        from_parent: parent,
        from_name: name("moved"),
        to_parent: parent,
        to_name: name("owned"),
        mode: RenameMode::Replace,
    };
    assert_eq!(world.batch(1, vec![change]), (0, Some(Status::RightLost)));
}

#[test]
fn commit_requires_preceding_journal_entry() {
    let mut world = World::new();
    let parent = world.directory(ROOT, "parent");
    let old = world.file("old");
    for ino in [parent, old] {
        world.op(Op::AcquireWrite { ino }).unwrap();
    }
    let new = world.next_inode(SESSION);
    let commit = |ino, after_step| {
        let patches = vec![inline_patch(WriteAt::Offset(0), b"bytes")];
        WritebackCommit { after_step, ..commit_of(ino, patches, Vec::new()) }
    };
    let early = Err(Status::TooEarly);
    assert_eq!(world.commit(vec![commit(new, 1), commit(old, 0)]), [early, Ok(())]);
    let create = Change::Create {
        ino: new,
        parent,
        name: name("new"),
        kind: NewKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
    };
    // Only the first entry of this batch can be applied.
    let changes = vec![create, Change::Unlink { parent, name: name("missing") }];
    assert_eq!(world.batch(1, changes), (1, Some(Status::NotFound)));
    assert_eq!(world.commit(vec![commit(new, 2), commit(new, 1)]), [early, Ok(())]);
    assert_eq!(world.attributes(new).size, 5);
    world.namespace.check_invariants();
}

#[test]
fn highest_journal_numbers_do_not_overflow() {
    let mut world = World::new();
    let change = Change::ReturnWrite { ino: ROOT };
    let steps = vec![JournalEntry { at: Timestamp::default(), change }; limits::BATCH_ENTRIES_MAX];
    let first = u64::MAX - limits::BATCH_ENTRIES_MAX as u64;
    let op = Op::Batch(Batch { first, steps, open_orphans: Vec::new() });
    assert_eq!(dfs_proto::wire::check::op(&op), Ok(()), "the leader would propose this batch");
    assert_eq!(world.op(op), Ok(OpReply::Batch { last_applied: u64::MAX - 1, refused: None }));
}
