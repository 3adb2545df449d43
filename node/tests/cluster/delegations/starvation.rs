//! A busy session must not keep other requests waiting forever.

use dfs_proto::types::ByteRange;
use dfs_proto::wire::namespace::{AllocateMode, Fork, SyncStage};
use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use super::space::write_chunk;
use super::subtrees::with_directory;
use super::*;

fn with_quota(bytes: u64) -> (Leader, InodeId) {
    let (mut leader, ino) = with_directory(&[A, B]);
    let limits = Some(QuotaLimits { bytes: Some(bytes), files: None });
    leader.op(A, Op::SetQuota(SetQuota { ino, limits, user: None })).unwrap();
    (leader, ino)
}

fn add_entry(leader: &mut Leader, parent: InodeId, text: &str, kind: NewKind) -> InodeId {
    leader.op(A, create_in(parent, text, kind, false)).unwrap();
    leader.node.namespace().child(parent, &name(text)).unwrap()
}

fn allocate(ino: InodeId, length: u64) -> Op {
    let mode = AllocateMode::Reserve { keep_size: false };
    Op::Allocate { ino, range: ByteRange { offset: 0, length }, mode, kill_privileges: false }
}

#[test]
fn sync_ignores_recalls_of_later_delegations() {
    let mut leader = Leader::with(&[A, B, C]);
    let earlier = leader.create(A, "earlier", true).ino;
    let sync = leader.send(B, Request::Query(Query::Sync(SyncStage::Begin)));
    let later = leader.create(C, "later", true).ino;
    leader.send(A, Request::Query(Query::Attributes { ino: later }));
    assert_eq!((leader.recalls(C).len(), leader.response(B, sync)), (1, None));
    leader.op(A, Op::ReturnWrite { ino: earlier }).unwrap();
    leader.acknowledge(A);
    assert!(leader.response(B, sync).is_some_and(|answer| answer.is_ok()));
}

#[test]
fn lock_file_delays_quota_error_only_if_its_space_suffices() {
    let (mut leader, parent) = with_quota(1 << 19);
    let [file, lock] =
        ["f", "lock"].map(|text| add_entry(&mut leader, parent, text, NewKind::File));
    leader.query(A, Query::Open { ino: lock, sequence: 1 }).unwrap();
    leader.op(A, write(lock, "1234")).unwrap();
    leader.op(A, Op::Unlink { parent, name: name("lock") }).unwrap();
    leader.query(A, Query::Release { ino: lock, sequence: 2 }).unwrap();
    assert_eq!(leader.op(A, allocate(file, 1 << 19)), Err(Status::FreeingSpace));
    for op in [allocate(file, 1 << 20), write_chunk(&leader, A, file, 1)] {
        assert_eq!(leader.op(A, op), Err(Status::QuotaExceeded));
    }
}

#[test]
fn other_garbage_does_not_cause_an_early_quota_error() {
    let (mut leader, parent) = with_quota(1 << 19);
    for session in 100..104 {
        // The leader keeps only so many results for one session.
        leader.connect(session);
        leader.call(session, Request::OpenSession { is_caching: false }).unwrap();
        for _ in 0..=limits::COMMAND_VISITS_MAX / 4 {
            leader.op(session, create("garbage", false)).unwrap();
            leader.op(session, unlink("garbage")).unwrap();
        }
    }

    // A write that is flushed after the unlink makes the file count again.
    let [file, removed] =
        ["f", "removed"].map(|text| add_entry(&mut leader, parent, text, NewKind::File));
    leader.op(A, Op::Unlink { parent, name: name("removed") }).unwrap();
    leader.op(A, write(removed, "1234")).unwrap();

    assert_eq!(leader.op(A, allocate(file, 1 << 19)), Err(Status::FreeingSpace));
    assert_eq!(leader.op(A, allocate(file, 1 << 20)), Err(Status::QuotaExceeded));
    leader.advance_renewing(Duration::from_secs(2), &[A, B]);
    leader.op(A, allocate(file, 1 << 19)).unwrap();
}

#[test]
fn lock_directories_do_not_hide_a_shortage() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "f", false).ino;
    for text in ["first", "second"] {
        add_entry(&mut leader, ROOT, text, NewKind::Directory);
    }
    leader.reserve(B, u64::MAX);
    leader.op(A, Op::Rmdir { parent: ROOT, name: name("first") }).unwrap();
    assert_eq!(leader.op(A, allocate(file, 1 << 20)), Err(Status::FreeingSpace));
    assert!(leader.space_requests.contains_key(&B), "B is asked to return its reservation");
    leader.advance_renewing(limits::SPACE_ASK_TIME, &[A, B]);
    leader.op(A, Op::Rmdir { parent: ROOT, name: name("second") }).unwrap();
    assert_eq!(leader.op(A, write_chunk(&leader, A, file, 1)), Err(Status::NoSpace));
}

#[test]
fn writer_does_not_starve_fork_into_its_quota() {
    let (mut leader, parent) = with_quota(500 << 20);
    let source = add_entry(&mut leader, ROOT, "source", NewKind::Directory);
    let large = add_entry(&mut leader, source, "large", NewKind::File);
    leader.op(A, write_chunk(&leader, A, large, 1)).unwrap();
    // Each link counts against the quota, but takes no space on this small node.
    for link in 1..400 {
        let name = name(&link.to_string());
        leader.op(A, Op::Link { ino: large, parent: source, name }).unwrap();
    }
    let ino = add_entry(&mut leader, parent, "log", NewKind::File);
    leader
        .call(A, Request::ReturnDelegations { delegations: vec![(ino, Delegation::READ)] })
        .unwrap();
    let acquires = |leader: &mut Leader| {
        leader.op(B, Op::AcquireWrite { ino }).unwrap();
        leader.node.namespace().writer(ino).is_some()
    };
    assert!(acquires(&mut leader));
    let fork = Op::Fork(Fork::new(source, (parent, name("copy")), None));
    let is_refused = |leader: &mut Leader| {
        assert_eq!(leader.op(A, fork.clone()), Err(Status::Busy));
        leader.advance_renewing(Duration::from_millis(100), &[A, B]);
        leader.op(B, Op::ReturnWrite { ino }).unwrap();
        leader.acknowledge(B);
        !acquires(leader)
    };
    assert!(is_refused(&mut leader));
    leader.advance_renewing(Duration::from_secs(3), &[A, B]);
    assert!(acquires(&mut leader), "delegations resume if the client gives up");
    assert!(is_refused(&mut leader));
    leader.op(A, fork).unwrap();
}
