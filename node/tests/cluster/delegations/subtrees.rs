//! Forks (copy-on-write copies of a directory) and subtree removals must first recall the write
//! delegations inside the subtree, so that they see all buffered changes.

use dfs_proto::types::ByteRange;
use dfs_proto::wire::namespace::{AllocateMode, Fork, RemoveTree};
use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use super::*;

/// The delegations that a session retains when a fork recalls its write delegation.
const RETAINED: Delegation = Delegation(Delegation::READ.0 | Delegation::NAMES.0);

/// A cluster at the latest protocol level, with a directory `/d`.
pub(super) fn with_directory(sessions: &[u64]) -> (Leader, InodeId) {
    let mut leader = Leader::with(sessions);
    leader.advance_renewing(Duration::from_secs(12), sessions);
    assert_eq!(leader.node.namespace().level(), Level::OWN);
    let reply = leader.op(sessions[0], create_in(ROOT, "d", NewKind::Directory, false)).unwrap();
    let OpReply::Entry { attributes, .. } = reply.0 else { panic!("{reply:?}") };
    let delegations = vec![(attributes.ino, RETAINED)];
    leader.call(sessions[0], Request::ReturnDelegations { delegations }).unwrap();
    (leader, attributes.ino)
}

impl Leader {
    fn create_at(&mut self, session: u64, parent: InodeId, text: &str) -> (InodeId, bool) {
        match self.op(session, create_in(parent, text, NewKind::File, true)).unwrap().0 {
            OpReply::Entry { attributes, write_granted, .. } => (attributes.ino, write_granted),
            other => panic!("{other:?}"),
        }
    }

    fn return_write(&mut self, session: u64, ino: InodeId) {
        self.op(session, Op::ReturnWrite { ino }).unwrap();
        self.acknowledge(session);
    }
}

fn fork(source: InodeId, text: &str) -> Op {
    Op::Fork(Fork::new(source, (ROOT, name(text)), None))
}

fn remove_tree(text: &str) -> Op {
    Op::RemoveTree(RemoveTree { parent: ROOT, name: name(text), required_owner: None })
}

fn recall(ino: InodeId) -> Recall {
    Recall::Inode { ino, keep: RETAINED }
}

/// Whether the new fork is marked as partial, meaning that it may lack buffered changes.
fn is_partial(answer: Option<Result<Response, Status>>) -> bool {
    match answer {
        Some(Ok(Response::OpReply { replied: OpReply::Entry { attributes, .. }, .. })) => {
            attributes.xattrs.has(dfs_proto::posix::xattr::XattrFlags::PARTIAL)
        }
        other => panic!("{other:?}"),
    }
}

fn is_entry(answer: Option<Result<Response, Status>>) -> bool {
    matches!(answer, Some(Ok(Response::OpReply { replied: OpReply::Entry { .. }, .. })))
}

#[test]
fn fork_recalls_write_delegations() {
    let (mut leader, directory) = with_directory(&[A, B]);
    let ((own, _), (other, _)) =
        (leader.create_at(A, directory, "a"), leader.create_at(B, directory, "b"));
    let fork_request = leader.send_op(A, fork(directory, "copy"));
    assert_eq!(leader.recalls(A), [recall(own)], "the forking session is recalled too");
    assert_eq!(leader.recalls(B), [recall(other)]);
    // Other operations continue, but synchronously: no write delegations are granted in the
    // subtree.
    let (new, write_granted) = leader.create_at(B, directory, "new");
    assert!(!write_granted);
    let refused = leader.op(B, Op::AcquireWrite { ino: new }).unwrap().0;
    assert!(matches!(refused, OpReply::WriteDelegation { granted: false, .. }), "{refused:?}");
    leader.return_write(A, own);
    assert_eq!(leader.response(A, fork_request), None);
    leader.return_write(B, other);
    assert!(!is_partial(leader.response(A, fork_request)));
    let granted = leader.op(B, Op::AcquireWrite { ino: new }).unwrap().0;
    assert!(matches!(granted, OpReply::WriteDelegation { granted: true, .. }), "{granted:?}");
}

#[test]
fn fork_does_not_evict_file_writer() {
    let (mut leader, directory) = with_directory(&[A, B]);
    let (file, _) = leader.create_at(B, directory, "b");
    // `B` renews its lease but ignores the recall.
    let request = leader.request(A, fork(directory, "copy"));
    let mut fork_request = leader.send(A, request.clone());
    for _ in 0..4 {
        leader.advance_renewing(limits::SESSION_LEASE, &[A, B]);
        assert_eq!(leader.response(A, fork_request), None);
        fork_request = leader.send(A, request.clone());
    }
    // `B` stops renewing.
    leader.advance_renewing(2 * limits::SESSION_LEASE, &[A]);
    assert!(is_partial(leader.response(A, fork_request)), "the fork is marked partial");
    assert!(leader.renew(B).is_ok());
    assert_eq!(leader.node.namespace().writer(file), Some(SessionId(B)));
    // Now that `B` is back, the next fork recalls its delegation again.
    leader.recalls.clear();
    leader.send_op(A, fork(directory, "second"));
    assert_eq!(leader.recalls(B), [recall(file)]);
}

#[test]
fn fork_does_not_evict_directory_holder() {
    let (mut leader, directory) = with_directory(&[A, B]);
    leader.op(B, Op::AcquireWrite { ino: directory }).unwrap();
    assert_eq!(leader.node.namespace().writer(directory), Some(SessionId(B)));
    let find =
        |path: &[&str]| Request::Query(Query::Find(path.iter().map(|text| name(text)).collect()));
    let found = leader.send(A, find(&["d"]));
    assert_eq!((leader.response(A, found), leader.recalls(B)), (None, vec![recall(directory)]));
    leader.advance_renewing(2 * limits::SESSION_LEASE, &[A]);
    let answer = leader.response(A, found);
    assert!(matches!(answer, Some(Ok(Response::QueryReply { .. }))), "{answer:?}");
    assert_eq!(leader.call(A, find(&["d", "unknown"])), Err(Status::NotFound));
    let fork_request = leader.send_op(A, fork(directory, "copy"));
    assert!(is_entry(leader.response(A, fork_request)));
    assert!(leader.renew(B).is_ok());
}

#[test]
fn abandoned_fork_times_out() {
    let (mut leader, directory) = with_directory(&[A, B]);
    leader.create_at(B, directory, "b");
    let fork_request = leader.send_op(A, fork(directory, "copy"));
    leader.advance_renewing(3 * limits::SESSION_LEASE, &[A, B]);
    assert_eq!(
        leader.response(A, fork_request),
        Some(Err(Status::Busy)),
        "a fork must time out if its client stops retrying"
    );
    let (_, write_granted) = leader.create_at(A, directory, "new");
    assert!(write_granted, "the fork no longer blocks delegations");
}

#[test]
fn create_in_removed_subtree_fails() {
    let (mut leader, directory) = with_directory(&[A, B]);
    let reply = leader.op(A, create_in(directory, "inner", NewKind::Directory, false)).unwrap();
    let OpReply::Entry { attributes: inner, .. } = reply.0 else { panic!("{reply:?}") };
    leader.query(B, Query::Lookup { parent: directory, name: name("inner") }).unwrap();
    let removal = leader.send_op(A, remove_tree("d"));
    leader.acknowledge(B);
    assert!(leader.response(A, removal).is_some_and(|answer| answer.is_ok()));
    assert!(leader.node.namespace().exists(inner.ino), "the subtree must not have been freed yet");
    let reply = leader.send_op(B, create_in(inner.ino, "new", NewKind::File, false));
    leader.acknowledge(A);
    assert_eq!(leader.response(B, reply), Some(Err(Status::NotFound)));
}

#[test]
fn deep_directory_is_not_treated_as_removed() {
    let (mut leader, mut directory) = with_directory(&[A]);
    for _ in 0..600 {
        let reply = leader.op(A, create_in(directory, "d", NewKind::Directory, false));
        let Ok((OpReply::Entry { attributes, .. }, _)) = reply else { panic!("{reply:?}") };
        directory = attributes.ino;
        leader.renew(A).unwrap();
    }
    assert!(leader.create_at(A, directory, "file").1, "write delegations are granted too");
}

#[test]
fn pending_quota_check_blocks_write_delegations() {
    let (mut leader, directory) = with_directory(&[A, B]);
    let limits = Some(QuotaLimits { bytes: Some(500 << 20), files: None });
    leader.op(A, Op::SetQuota(SetQuota { ino: directory, limits, user: None })).unwrap();
    let reply = leader.op(A, create_in(directory, "large", NewKind::File, false)).unwrap();
    let OpReply::Entry { attributes: large, .. } = reply.0 else { panic!("{reply:?}") };
    // The quota charges a file's size once per hard link. With 90 links, a 5 MiB file nearly fills
    // the 500 MiB quota and still fits on this 64 MiB node.
    for link in 1..90 {
        let name = name(&link.to_string());
        leader.op(A, Op::Link { ino: large.ino, parent: directory, name }).unwrap();
    }
    leader
        .call(A, Request::ReturnDelegations { delegations: vec![(directory, RETAINED)] })
        .unwrap();
    let (first, is_granted) = leader.create_at(B, directory, "first");
    assert!(is_granted);
    let range = ByteRange { offset: 0, length: 5 << 20 };
    let mode = AllocateMode::Reserve { keep_size: false };
    let allocate = Op::Allocate { ino: large.ino, range, mode, kill_privileges: false };
    let waiting = leader.send_op(A, allocate);
    assert_eq!(leader.response(A, waiting), None, "the quota check needs B's dirty data");
    assert!(!leader.create_at(B, directory, "second").1);
    leader.return_write(B, first);
    assert!(leader.response(A, waiting).is_some_and(|answer| answer.is_ok()));
}

#[test]
fn removal_suspends_unresponsive_writer() {
    let (mut leader, directory) = with_directory(&[A, B]);
    leader.shorten_grace_periods();
    leader.create_at(B, directory, "b");
    let inodes = leader.node.namespace().usage().inodes;
    let removal = leader.request(A, remove_tree("d"));
    let answer = leader.keep_asking(A, removal, 2 * limits::SESSION_LEASE);
    assert!(matches!(answer, Some(Ok(Response::Relinked { replied: OpReply::Done, .. }))));
    assert_eq!(leader.renew(B), Err(Status::RightLost));
    leader.advance_renewing(Duration::from_secs(5), &[A]);
    assert_eq!(leader.node.namespace().usage().inodes, inodes - 1, "B may have the file open");
    leader.advance_renewing(Duration::from_secs(60), &[A]);
    assert_eq!(leader.node.namespace().usage().inodes, inodes - 2);
}

#[test]
fn removed_subtree_is_recalled_before_freeing() {
    let (mut leader, directory) = with_directory(&[A, B]);
    let reply = leader.op(A, create_in(directory, "a", NewKind::File, false)).unwrap();
    let OpReply::Entry { attributes: file, .. } = reply.0 else { panic!("{reply:?}") };
    leader.query(B, Query::Lookup { parent: directory, name: name("a") }).unwrap();
    let removal = leader.send_op(A, remove_tree("d"));
    leader.acknowledge(B);
    assert!(leader.response(A, removal).is_some_and(|answer| answer.is_ok()));
    leader.advance_renewing(Duration::from_secs(1), &[A, B]);
    let recalled = Recall::Inode { ino: file.ino, keep: Delegation::NONE };
    assert_eq!(leader.recalls(B).first(), Some(&recalled));
    assert!(leader.node.namespace().child(directory, &name("a")).is_some());
    leader.query(B, Query::Open { ino: file.ino, sequence: 1 }).unwrap();
    leader.acknowledge(B);
    leader.acknowledge(A);
    leader.advance_renewing(Duration::from_secs(2), &[A, B]);
    let namespace = leader.node.namespace();
    assert!(namespace.child(directory, &name("a")).is_none());
    assert!(namespace.is_orphan(file.ino), "the open file must survive until it is closed");
}

/// Removes `top` from the root, and checks that it is freed although `poll` runs every 20 ms.
fn assert_freed_despite(mut leader: Leader, top: &str, mut poll: impl FnMut(&mut Leader)) {
    let directory = leader.node.namespace().child(ROOT, &name(top)).unwrap();
    let removal = leader.send_op(A, remove_tree(top));
    assert!(leader.response(A, removal).is_some_and(|answer| answer.is_ok()));
    for _ in 0..100 {
        poll(&mut leader);
        leader.advance_renewing(Duration::from_millis(20), &[A, B]);
        for ino in Vec::from_iter(leader.node.namespace().written_by(SessionId(B))) {
            leader.op(B, Op::ReturnWrite { ino }).unwrap();
        }
        leader.acknowledge(A);
        leader.acknowledge(B);
        if !leader.node.namespace().exists(directory) {
            return;
        }
    }
    panic!("the removed directory was not freed");
}

/// Creates 100 entries of this kind in `parent`.
fn fill(leader: &mut Leader, parent: InodeId, kind: NewKind) -> Vec<InodeId> {
    let create = |n: u32| {
        let text = n.to_string();
        leader.op(A, create_in(parent, &text, kind.clone(), false)).unwrap();
        leader.node.namespace().child(parent, &name(&text)).unwrap()
    };
    (0..100).map(create).collect()
}

#[test]
fn reader_does_not_keep_removed_subtree_alive() {
    for kind in [NewKind::File, NewKind::Directory] {
        let (mut leader, directory) = with_directory(&[A, B]);
        let mut inos = fill(&mut leader, directory, kind);
        assert_freed_despite(leader, "d", |leader| {
            leader.query(B, Query::Attributes { ino: inos.pop().unwrap() }).unwrap();
        });
    }
}

#[test]
fn reader_does_not_keep_removed_fork_alive() {
    let (mut leader, directory) = with_directory(&[A, B]);
    let inner = fill(&mut leader, directory, NewKind::Directory)[0];
    fill(&mut leader, inner, NewKind::File);
    leader.op(A, fork(directory, "copy")).unwrap();
    let child = |parent, text: &str| leader.node.namespace().child(parent, &name(text)).unwrap();
    let shared = child(child(ROOT, "copy"), "0");
    let mut inos = Vec::from_iter((0..100).map(|n| child(shared, &n.to_string())));
    assert_freed_despite(leader, "copy", |leader| {
        leader.query(B, Query::Attributes { ino: inos.pop().unwrap() }).unwrap();
    });
}

#[test]
fn writer_does_not_keep_removed_subtree_alive() {
    let (mut leader, directory) = with_directory(&[A, B]);
    let ino = fill(&mut leader, directory, NewKind::File)[0];
    leader.call(A, Request::ReturnDelegations { delegations: vec![(ino, RETAINED)] }).unwrap();
    assert_freed_despite(leader, "d", |leader| _ = leader.op(B, Op::AcquireWrite { ino }).unwrap());
}

/// A client does not report a close while it holds a delegation on the file.
#[test]
fn open_files_of_removed_fork_are_recalled_until_closed() {
    let (mut leader, directory) = with_directory(&[A, B]);
    leader.op(A, create_in(directory, "f", NewKind::File, false)).unwrap();
    leader.op(A, fork(directory, "copy")).unwrap();
    let copy = leader.node.namespace().child(ROOT, &name("copy")).unwrap();
    let ino = leader.node.namespace().child(copy, &name("f")).unwrap();
    leader.query(B, Query::Open { ino, sequence: 1 }).unwrap();
    leader.op(A, remove_tree("copy")).unwrap();
    for _ in 0..2 {
        leader.acknowledge(B);
        let (_, grants) = leader.query(B, Query::Attributes { ino }).unwrap();
        assert_eq!(grants, [grant(ino, Delegation::READ)], "an open file can still be cached");
        let is_recalled = (0..12).any(|_| {
            leader.advance_renewing(Duration::from_millis(500), &[A, B]);
            leader.recalls(B).contains(&Recall::Inode { ino, keep: Delegation::NONE })
        });
        assert!(is_recalled && leader.node.namespace().exists(ino));
    }
    leader.query(B, Query::Release { ino, sequence: 2 }).unwrap();
    for session in [B, A] {
        leader.acknowledge(session);
        leader.advance_renewing(Duration::from_secs(1), &[A, B]);
    }
    assert!(!leader.node.namespace().exists(copy));
}

/// `B` may have opened the file locally. It has no record of its own, and disappears with its fork.
#[test]
fn removed_fork_waits_a_minute_for_partitioned_session() {
    let (mut leader, source) = with_directory(&[A, B]);
    leader.shorten_grace_periods();
    leader.op(A, create_in(source, "x", NewKind::File, false)).unwrap();
    leader.op(A, fork(source, "fork")).unwrap();
    let ino = ["fork", "x"].into_iter().fold(ROOT, |parent, text| {
        match leader.query(A, Query::Lookup { parent, name: name(text) }) {
            Ok((QueryReply::Attributes(found), _)) => found.ino,
            other => panic!("{other:?}"),
        }
    });
    leader.query(B, Query::Attributes { ino }).unwrap();
    leader.send_op(A, remove_tree("fork"));
    for (seconds, exists) in [(1, true), (50, true), (20, false)] {
        leader.advance_renewing(Duration::from_secs(seconds), &[A]);
        leader.acknowledge(A);
        assert_eq!(leader.node.namespace().exists(ino), exists);
    }
}
