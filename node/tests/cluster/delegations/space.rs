//! Space reservations: a session reserves space so that committing its buffered writes cannot fail
//! with `NoSpace`. When the cluster runs out, the leader asks sessions to return unused space.

use dfs_proto::types::{ChunkHash, UploadId};
use dfs_proto::wire::namespace::ChunkClaim;

use super::*;

/// Writes a chunk of 1 MiB, a different one for each counter.
pub(super) fn write_chunk(leader: &Leader, session: u64, ino: InodeId, counter: u64) -> Op {
    let hash = ChunkHash::of(&counter.to_le_bytes());
    let length = 1 << 20;
    let upload_id = UploadId { session: SessionId(session), counter };
    let chunks = vec![ChunkClaim { hash, length, upload_id, receipts: vec![leader.node.id()] }];
    let patches = vec![Patch {
        at: WriteAt::Offset(counter << 20),
        length: u64::from(length),
        source: Source::Chunk { hash, offset: 0 },
    }];
    Op::Write { ino, patches, chunks, kill_privileges: false }
}

#[test]
fn reserved_space_is_exclusive() {
    let mut leader = Leader::with(&[A, B]);
    let (all, _) = leader.reserve(A, u64::MAX);
    assert!(all > 32 << 20);
    assert_eq!(leader.reserve(B, 1 << 20).0, 0);
    let QueryReply::Space(space) = leader.query(B, Query::Space).unwrap().0 else {
        panic!("unexpected reply")
    };
    assert!(
        space.available > all - (2 << 20),
        "reserved space must be reported as free, since the leader can ask for it back"
    );
    assert_eq!(leader.reserve(A, 1 << 20).0, 1 << 20);
    assert_eq!(leader.reserve(B, 1 << 20).0, 1 << 20);
    leader.call(A, Request::EndSession).unwrap();
    assert!(leader.reserve(B, u64::MAX).0 > all - (2 << 20));
}

#[test]
fn reserved_commit_succeeds_in_full_cluster() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(A, "x", true);
    let other = leader.create(B, "y", false);
    let (all, _) = leader.reserve(A, u64::MAX);
    let op = write_chunk(&leader, A, file.ino, 1);
    leader.commit(A, op).unwrap();
    let (left, _) = leader.reserve(A, all);
    assert!(left <= all - (1 << 20), "committed data uses up the reservation");
    // `B` has no reservation, so it gets `FreeingSpace` (retry later) while the leader asks `A` to
    // return space. `A` returns none in time, so `B` then gets `NoSpace`.
    let op = write_chunk(&leader, B, other.ino, 2);
    assert_eq!(leader.op(B, op), Err(Status::FreeingSpace));
    assert_eq!(
        (leader.space_requests.contains_key(&A), leader.space_requests.get(&B)),
        (true, None)
    );
    leader.advance_renewing(limits::SPACE_ASK_TIME, &[A, B]);
    let op = write_chunk(&leader, B, other.ino, 3);
    assert_eq!(leader.op(B, op), Err(Status::NoSpace));
    leader.reserve(A, 0);
    let op = write_chunk(&leader, B, other.ino, 4);
    leader.op(B, op).unwrap();
}

/// A create that the leader executes does not use the session's reservation. If no other space is
/// left, the leader asks that same session to return some.
#[test]
fn create_requests_own_reservation_back() {
    let mut leader = Leader::with(&[A]);
    let (bytes, _) = leader.reserve(A, u64::MAX);
    let long = |index: u64| {
        let kind = NewKind::Symlink { target: vec![b'x'; 4000] };
        create_in(ROOT, &index.to_string(), kind, false)
    };
    let refused = (0..).find_map(|index| leader.op(A, long(index)).err());
    assert_eq!((refused, leader.space_requests.get(&A)), (Some(Status::FreeingSpace), Some(&1)));
    leader.reserve(A, bytes / 2);
    leader.op(A, long(1 << 40)).unwrap();
}

#[test]
fn refused_reservations_do_not_shorten_the_wait_of_a_write() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(B, "y", false);
    leader.reserve(A, u64::MAX);
    assert_eq!(leader.reserve(B, 1 << 20).0, 0);
    leader.advance_renewing(limits::SPACE_ASK_TIME, &[A, B]);
    let requests = leader.space_requests[&A];
    let refused = (1..).find_map(|counter| {
        let op = write_chunk(&leader, B, file.ino, counter);
        leader.op(B, op).err()
    });
    assert_eq!((refused, leader.space_requests[&A]), (Some(Status::FreeingSpace), requests + 1));
}

#[test]
fn silent_session_keeps_its_reservation_until_a_write_needs_it() {
    let mut leader = Leader::with(&[A, B]);
    leader.shorten_grace_periods();
    let file = leader.create(B, "y", false);
    leader.reserve(A, u64::MAX);
    leader.advance_renewing(5 * limits::SESSION_LEASE, &[B]);
    let mut counter = 0;
    let mut write = |leader: &mut Leader| {
        counter += 1;
        let op = write_chunk(leader, B, file.ino, counter);
        leader.op(B, op)
    };
    while write(&mut leader).is_ok() {}
    for _ in 0..2 {
        assert!(!leader.node.namespace().has_ended(SessionId(A)));
        assert_eq!(write(&mut leader), Err(Status::FreeingSpace));
        leader.advance_renewing(limits::SPACE_ASK_TIME, &[B]);
    }
    write(&mut leader).unwrap();
}
