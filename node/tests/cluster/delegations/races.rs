//! Requests of several sessions that reach the leader at the same time or in an unusual order.

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::wire::batch::{Batch, Change, JournalEntry};
use dfs_proto::wire::namespace::{LockOutcome, LockWait, RenameMode, SetLock, SyncStage};

use super::*;

/// Delivers (session, request) pairs in one event loop iteration. Returns the last request ID.
fn send_together(leader: &mut Leader, requests: impl IntoIterator<Item = (u64, Request)>) -> u64 {
    for (session, request) in requests {
        leader.deliver(leader.links[&session], request);
    }
    leader.drain();
    leader.last_request
}

/// Creates a directory in the root, with a directory delegation if `write` is set.
fn mkdir(leader: &mut Leader, session: u64, text: &str, write: bool) -> InodeId {
    match leader.op(session, create_in(ROOT, text, NewKind::Directory, write)).unwrap().0 {
        OpReply::Entry { attributes, .. } => attributes.ino,
        other => panic!("{other:?}"),
    }
}

/// Flushes `change` as journal entry number `step`. `open_orphans` lists the open inodes that lose
/// their last link, each with the sequence number of its last open.
fn flush_change(
    leader: &mut Leader,
    session: u64,
    step: u64,
    change: Change,
    open_orphans: Vec<(InodeId, u64)>,
) {
    let steps = vec![JournalEntry { at: Timestamp::default(), change }];
    let (reported, _) =
        leader.op(session, Op::Batch(Batch { first: step, steps, open_orphans })).unwrap();
    assert_eq!(reported, OpReply::Batch { last_applied: step, refused: None });
}

/// Creates a file in a delegated directory, as the session's first journal entry.
fn create_in_delegated(leader: &mut Leader, session: u64, parent: InodeId, name: Name) -> InodeId {
    let (_, last_inode) = leader.reserve(session, 1 << 20);
    let ino = InodeId(last_inode.0 + 1);
    let kind = NewKind::File;
    let mode = 0o644;
    let uid = 0;
    let gid = 0;
    let change = Change::Create { ino, parent, name, kind, mode, uid, gid };
    flush_change(leader, session, 1, change, Vec::new());
    ino
}

#[test]
fn only_operations_on_same_entry_are_serialized() {
    let mut leader = Leader::with(&[A, B, C]);
    leader.query(B, lookup("x")).unwrap();
    let reply = leader.send_op(A, create("x", false));
    let gone = leader.send_op(C, unlink("x"));
    assert_eq!(leader.recalls(B).len(), 1, "a queued operation sends no recalls");
    let other = leader.send_op(C, create("other", false));
    assert_eq!(leader.recalls(B).len(), 2);
    leader.acknowledge(B);
    leader.acknowledge(B);
    // The unlink recalls the creator's delegation on the new file.
    leader.acknowledge(A);
    leader.acknowledge(B);
    for (session, request) in [(A, reply), (C, gone), (C, other)] {
        assert!(matches!(leader.response(session, request), Some(Ok(_))), "{session:x}");
    }
}

/// Before granting a write delegation, the leader recalls other sessions' cached data. If one of
/// those sessions has a mutation pending, its kernel may be unable to drop the data until the
/// mutation returns. Queuing the mutation behind the delegation request could therefore deadlock,
/// so the leader refuses the delegation instead.
#[test]
fn write_delegation_request_yields_to_mutation() {
    let mut leader = Leader::with(&[A, B, C]);
    let file = leader.create(A, "x", false);
    leader.query(C, Query::Attributes { ino: file.ino }).unwrap();
    let request = leader.send_op(A, Op::AcquireWrite { ino: file.ino });
    let (refused, _) = leader.op(B, Op::AcquireWrite { ino: file.ino }).unwrap();
    assert!(matches!(refused, OpReply::WriteDelegation { granted: false, .. }));
    assert_eq!(leader.response(A, request), None, "the first request stays pending");
    let change = leader.send_op(B, chmod(file.ino, 0o600));
    let (refused, _) =
        op_reply(leader.response(A, request).expect("the leader has replied").unwrap());
    assert!(matches!(refused, OpReply::WriteDelegation { granted: false, .. }));
    leader.acknowledge(A);
    leader.acknowledge(C);
    assert!(leader.response(B, change).is_some());
    assert_eq!(leader.node.namespace().writer(file.ino), None);
}

#[test]
fn entry_is_resolved_again_after_directory_recall() {
    let mut leader = Leader::with(&[A, C]);
    let parent = mkdir(&mut leader, A, "d", false);
    let x = name("x");
    let acquire = leader.request(A, Op::AcquireWrite { ino: parent });
    let removal = leader.request(C, Op::Unlink { parent, name: x.clone() });
    let removal = send_together(&mut leader, [(A, acquire), (C, removal)]);
    // `A` has the directory delegation, and creates the file before returning it.
    let ino = create_in_delegated(&mut leader, A, parent, x);
    leader.op(A, Op::ReturnWrite { ino: parent }).unwrap();
    leader.acknowledge(A);
    assert!(leader.recalls(A).contains(&Recall::Inode { ino, keep: Delegation::NONE }));
    assert_eq!(leader.response(C, removal), None, "`A` may have the file open");
    leader.op(A, Op::ReturnWrite { ino }).unwrap();
    leader.acknowledge(A);
    assert!(matches!(leader.response(C, removal), Some(Ok(_))));
}

/// A correct client sends no operations until its session is open. An operation that arrives
/// earlier must still wait for recalls, or other mounts would keep stale data.
#[test]
fn operation_pipelined_with_session_open_waits_for_recalls() {
    let mut leader = Leader::with(&[B]);
    let ino = leader.create(B, "x", false).ino;
    leader.query(B, Query::Attributes { ino }).unwrap();
    leader.connect(A);
    let change = leader.request(A, chmod(ino, 0o600));
    let open = Request::OpenSession { is_caching: false };
    let change = send_together(&mut leader, [(A, open), (A, change)]);
    assert_eq!(leader.response(A, change), None);
    leader.acknowledge(B);
    assert!(matches!(leader.response(A, change), Some(Ok(_))));
}

/// The directory may be a process's working directory. A recall would make the kernel drop its
/// dentry, and `getcwd` would then fail.
#[test]
fn failed_rmdir_does_not_recall_entry() {
    let mut leader = Leader::with(&[A, B]);
    let directory = mkdir(&mut leader, B, "d", true);
    leader.query(B, lookup("d")).unwrap();
    let removal = leader.send_op(A, Op::Rmdir { parent: ROOT, name: name("d") });
    // Only `B` knows whether the directory is empty. It creates a file before returning the
    // delegation.
    let keep = Delegation::READ.with(Delegation::NAMES);
    assert_eq!(leader.recalls(B), [Recall::Inode { ino: directory, keep }]);
    create_in_delegated(&mut leader, B, directory, name("x"));
    leader.op(B, Op::ReturnWrite { ino: directory }).unwrap();
    leader.acknowledge(B);
    assert_eq!(leader.response(A, removal), Some(Err(Status::NotEmpty)));
    assert!(leader.recalls(B).is_empty());
}

/// `B` renames a directory to itself just as `A` acquires the delegation of the parent directory.
/// Applying any rename there, even this no-op, would end `A`'s delegation. The rename must
/// therefore wait until `A` returns the delegation.
#[test]
fn noop_rename_preserves_directory_delegation() {
    let mut leader = Leader::with(&[A, B]);
    let directory = mkdir(&mut leader, B, "d", false);
    leader.op(B, create_in(directory, "x", NewKind::File, false)).unwrap();
    let acquire = leader.request(A, Op::AcquireWrite { ino: ROOT });
    let from_name = name("d");
    let to_name = name("d");
    let mode = RenameMode::Replace;
    let rename = Op::Rename { from_parent: ROOT, from_name, to_parent: ROOT, to_name, mode };
    let rename = leader.request(B, rename);
    send_together(&mut leader, [(A, acquire), (B, rename)]);
    assert_eq!(leader.node.namespace().writer(ROOT), Some(SessionId(A)));
}

/// `B` opens a file locally under a delegation, without telling the leader, and then loses contact.
/// If the file is unlinked, the leader must keep it until `B` has sent a reclaim (a report of its
/// open files and delegations).
#[test]
fn orphan_waits_for_partitioned_session_to_reclaim() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(A, "x", false).ino;
    leader.query(B, lookup("x")).unwrap();
    leader.advance_renewing(limits::SESSION_LEASE + Duration::from_secs(1), &[A]);
    leader.op(A, unlink("x")).unwrap();
    leader.advance_renewing(Duration::from_secs(10), &[A]);
    assert!(leader.node.namespace().exists(ino));
    let term = leader.node.leader_term().expect("the node is the leader");
    let report = Query::Reclaim { term, open: vec![(ino, 1)], delegations: Vec::new(), last: true };
    leader.query(B, report).unwrap();
    for is_open in [true, false] {
        leader.advance_renewing(Duration::from_secs(60), &[A, B]);
        assert_eq!(leader.node.namespace().exists(ino), is_open);
        leader.query(B, Query::Release { ino, sequence: 2 }).unwrap();
    }
}

/// `A` unlinks a file locally in its delegated directory. `B` has opened that file by handle, which
/// neither recalled the directory delegation nor notified the leader. The leader must recall `B`'s
/// delegation on the file, and so learn of the open, before freeing it.
#[test]
fn file_opened_by_handle_survives_unlink() {
    let mut leader = Leader::with(&[A, B]);
    let parent = mkdir(&mut leader, A, "d", true);
    let ino = create_in_delegated(&mut leader, A, parent, name("x"));
    leader.op(A, Op::ReturnWrite { ino }).unwrap();
    leader.query(B, Query::Attributes { ino }).unwrap();
    flush_change(&mut leader, A, 2, Change::Unlink { parent, name: name("x") }, Vec::new());
    leader.advance_renewing(3 * limits::REAP_GRACE, &[A, B]);
    assert!(leader.recalls(B).contains(&Recall::Inode { ino, keep: Delegation::NONE }));
    assert!(leader.recalls(A).is_empty(), "`A` unlinked the file, so it needs no recall");
    leader.query(B, Query::Open { ino, sequence: 1 }).unwrap();
    leader.acknowledge(B);
    leader.advance_renewing(Duration::from_secs(70), &[A, B]);
    assert!(leader.node.namespace().exists(ino));
    leader.query(B, Query::Release { ino, sequence: 2 }).unwrap();
    leader.advance_renewing(Duration::from_secs(1), &[A, B]);
    assert!(!leader.node.namespace().exists(ino));
}

/// The session closes a file, then reopens and unlinks it locally. The leader must keep the file,
/// because the reopen reported with the unlink has a higher sequence number than the close.
#[test]
fn reopened_file_survives_unlink() {
    let mut leader = Leader::with(&[A]);
    let parent = mkdir(&mut leader, A, "d", true);
    let ino = create_in_delegated(&mut leader, A, parent, name("x"));
    leader.query(A, Query::Open { ino, sequence: 1 }).unwrap();
    leader.query(A, Query::Release { ino, sequence: 2 }).unwrap();
    flush_change(&mut leader, A, 2, Change::Unlink { parent, name: name("x") }, vec![(ino, 3)]);
    // The release with sequence number 2 is a late duplicate and is ignored. Number 4 is newer than
    // the reopen (3), so it closes the file.
    for (is_open, sequence) in [(true, 2), (true, 4), (false, 4)] {
        leader.advance_renewing(3 * limits::REAP_GRACE, &[A]);
        assert_eq!(leader.node.namespace().exists(ino), is_open);
        leader.query(A, Query::Release { ino, sequence }).unwrap();
    }
}

/// A session loses its locks when it ends. Its reads must fail, because the application may still
/// rely on a lock that another client now holds.
#[test]
fn ended_session_cannot_read() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(A, "x", false).ino;
    assert!(leader.query(B, Query::Attributes { ino }).is_ok());
    leader.call(B, Request::EndSession).unwrap();
    assert_eq!(leader.query(B, Query::Attributes { ino }).err(), Some(Status::SessionGone));
}

#[test]
fn deadlock_fails_only_one_waiter() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(A, "x", false).ino;
    let mut lock = |session, key, byte, mode, wait| {
        let kind = LockKind::Fcntl;
        let range = LockRange { first: byte, last: byte };
        let pid = 1;
        let lock = SetLock { kind, key, range, mode, wait, pid };
        leader.op(session, Op::SetLock { ino, lock }).map(|(replied, _)| replied)
    };
    let exclusive = Some(LockMode::Exclusive);
    let granted = Ok(OpReply::Lock(LockOutcome::Granted));
    let refused = Ok(OpReply::Lock(LockOutcome::Refused));
    assert_eq!(lock(A, 1, 0, exclusive, LockWait::Never), granted);
    assert_eq!(lock(A, 2, 1, exclusive, LockWait::Never), granted);
    assert_eq!(lock(A, 1, 1, exclusive, LockWait::UnlessDeadlock), refused);
    assert_eq!(lock(B, 1, 0, exclusive, LockWait::UnlessDeadlock), refused);
    // While `B`'s process waits for byte 0, another of its threads locks byte 1. That completes a
    // cycle, because the holder of byte 0 is waiting for byte 1.
    assert_eq!(lock(A, 2, 1, None, LockWait::Never), Ok(OpReply::Done));
    assert_eq!(lock(B, 1, 1, exclusive, LockWait::Never), granted);
    assert_eq!(lock(A, 1, 1, exclusive, LockWait::UnlessDeadlock), Err(Status::Deadlock));
    assert_eq!(lock(B, 1, 0, exclusive, LockWait::UnlessDeadlock), refused);
}

/// The unresponsive writer may still reconnect and commit its dirty data, so the sync fails instead
/// of evicting it.
#[test]
fn sync_does_not_evict_unresponsive_writer() {
    let mut leader = Leader::with(&[A, B]);
    leader.shorten_grace_periods();
    let file = leader.create(A, "x", true);
    let sync = leader.send(B, Request::Query(Query::Sync(SyncStage::Begin)));
    assert_eq!(leader.recalls(A).len(), 1);
    leader.advance_renewing(limits::SESSION_LEASE + Duration::from_secs(1), &[B]);
    assert_eq!(leader.response(B, sync), Some(Err(Status::SilentWriter)));
    let sync = Request::Query(Query::Sync(SyncStage::Begin));
    assert_eq!(leader.call(B, sync), Err(Status::SilentWriter), "a retry fails immediately");
    assert!(leader.renew(A).is_ok());
    assert_eq!(leader.node.namespace().writer(file.ino), Some(SessionId(A)));
    // Unlike a sync, a getattr on the file does evict the unresponsive writer.
    let getattr = Request::Query(Query::Attributes { ino: file.ino });
    assert!(matches!(leader.keep_asking(B, getattr, 2 * limits::SESSION_LEASE), Some(Ok(_))));
}

/// A session that cannot renew its lease loses its cache, and eventually its dirty data.
#[test]
fn blocked_queries_do_not_starve_renewals() {
    let mut leader = Leader::with(&[A, B, C]);
    let ino = leader.create(A, "x", true).ino;
    let getattr = Request::Query(Query::Attributes { ino });
    send_together(&mut leader, (0..limits::NODE_READS_MAX).map(|_| (B, getattr.clone())));
    leader.advance(Duration::from_secs(2));
    assert!(leader.renew(C).is_ok());
    assert_eq!(leader.call(B, getattr.clone()), Err(Status::Busy), "the session's queue is full");
    let waiting = leader.send(C, getattr);
    assert_eq!(leader.response(C, waiting), None, "other sessions can still queue");
}

/// The queries of one client arrive faster than the leader answers them.
#[test]
fn query_flood_does_not_starve_renewals() {
    let mut leader = Leader::with(&[A, B]);
    let getattr = |session| (session, Request::Query(Query::Attributes { ino: ROOT }));
    let many = (0..limits::NODE_READS_MAX).map(|_| getattr(B));
    let last = send_together(&mut leader, many.chain([getattr(A), getattr(A), (A, renewal(1))]));
    let renewed = leader.response(A, last);
    assert!(matches!(renewed, Some(Ok(Response::Renewed { .. }))), "{renewed:?}");
    for (session, request) in [(A, last - 1), (B, last - 3)] {
        assert_eq!(leader.response(session, request), Some(Err(Status::Busy)), "{session:x}");
    }
}

/// Clients retry unanswered requests. Logging each retry would add load exactly when the log is
/// slow.
#[test]
fn retries_share_a_log_entry() {
    let mut leader = Leader::with(&[A]);
    let entries =
        |leader: &Leader| leader.node.group().expect("the node is in the Raft group").last_index();
    let before = entries(&leader);
    let reserve = leader.request(A, Op::SetReservation { bytes: 1 << 20, numbers: 0 });
    let requests = [reserve, Request::OpenSession { is_caching: true }];
    let repeated = (0..100).flat_map(|_| requests.clone());
    let last = send_together(&mut leader, repeated.map(|request| (A, request)));
    assert!(matches!(leader.response(A, last - 1), Some(Ok(Response::OpReply { .. }))));
    assert!(matches!(leader.response(A, last), Some(Ok(Response::Renewed { .. }))));
    assert!(entries(&leader) < before + 50, "{} entries", entries(&leader) - before);
}

/// A session alternates between two connections. Resending its recalls on every switch would be
/// expensive, since it may have a thousand of them.
#[test]
fn connection_flapping_resends_recalls_once() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(B, "x", false).ino;
    leader.query(A, Query::Attributes { ino }).unwrap();
    leader.send_op(B, chmod(ino, 0o600));
    let old = leader.links[&A];
    leader.connect(A);
    let links = [old, leader.links[&A]];
    let before = leader.recalls(A).len();
    for link in links.repeat(50) {
        leader.deliver(link, Request::Recalled { term: Term(0), number: 0 });
    }
    leader.drain();
    assert_eq!(leader.recalls(A).len(), before + 1);
}

/// Each lock request is checked against all waiters, so the queue must be bounded.
#[test]
fn lock_wait_queue_is_bounded() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(A, "x", false).ino;
    let lock = |key, mode| {
        let kind = LockKind::Fcntl;
        let range = LockRange::WHOLE;
        let lock = SetLock { kind, key, range, mode, wait: LockWait::Always, pid: 1 };
        Op::SetLock { ino, lock }
    };
    leader.op(A, lock(1, Some(LockMode::Exclusive))).unwrap();
    let waiting = (0..3000).map(|key| (B, leader.request(B, lock(key, Some(LockMode::Shared)))));
    let waiting: Vec<(u64, Request)> = waiting.collect();
    send_together(&mut leader, waiting);
    let before = leader.messages;
    leader.op(A, lock(1, None)).unwrap();
    assert!((1000..2000).contains(&(leader.messages - before)), "only queued waiters are woken");
}

/// Load shedding: otherwise an overloaded leader would only reply to requests that have already
/// timed out.
#[test]
fn overdue_queries_are_shed() {
    let mut leader = Leader::with(&[A]);
    let list = Query::ReadDirectory { ino: ROOT, after: Cookie(0), limit: 10 };
    let last = send_together(&mut leader, (0..80).map(|_| (A, Request::Query(list.clone()))));
    assert!(matches!(leader.response(A, last - 79), Some(Ok(_))));
    assert_eq!(leader.response(A, last), None, "one iteration does not serve them all");
    leader.now = leader.now + Duration::from_millis(600);
    leader.send(A, Request::Query(lookup("x")));
    assert_eq!(leader.response(A, last), Some(Err(Status::Busy)));
}

/// A reclaim (a session's report of its open files and delegations) may list a file that no longer
/// exists. It must succeed even if the leader's open file table is full: the application may keep
/// that file open for days, and no orphan is freed until the reclaim succeeds.
#[test]
fn reclaim_of_freed_file_succeeds_with_full_table() {
    let mut leader = Leader::with(&[A, B]);
    let term = leader.node.leader_term().expect("the node is the leader");
    let (_, last_inode) = leader.reserve(B, 1 << 20);
    // `B` fills the open file table with files that it created locally and has not flushed.
    let new = (1..=limits::DELEGATIONS_MIN as u64).map(|n| (InodeId(last_inode.0 + n), 1));
    let new: Vec<(InodeId, u64)> = new.collect();
    for open in new.chunks(limits::RECLAIM_ITEMS_MAX) {
        let open = open.to_vec();
        let delegations = Vec::new();
        let query = Query::Reclaim { term, open, delegations, last: false };
        leader.deliver(leader.links[&B], Request::Query(query));
    }
    // Avoid `drain`, whose invariant checks are slow with a table this large.
    loop {
        let wall = leader.wall();
        leader.node.on_deadline(leader.now, wall);
        while leader.node.poll_output().is_some() {}
        if leader.node.next_deadline() > leader.now {
            break;
        }
    }
    let report =
        |ino| Query::Reclaim { term, open: vec![(ino, 1)], delegations: Vec::new(), last: true };
    let more = leader.query(B, report(InodeId(last_inode.0 + (1 << 20))));
    assert_eq!(more.err(), Some(Status::Busy), "the table is full");
    assert!(leader.query(A, report(InodeId(1 << 20))).is_ok());
}

/// Messages from an abandoned TCP connection can arrive after the client has switched to a new one.
#[test]
fn stale_return_keeps_regranted_delegation() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(B, "x", false).ino;
    let old = leader.links[&A];
    leader.connect(A);
    let (_, grants) = leader.query(A, Query::Attributes { ino }).unwrap();
    assert_eq!(grants, [grant(ino, Delegation::READ)]);
    let new = leader.links.insert(A, old).unwrap();
    // Simulate a renewal and a delegation return that were sent before the query, and therefore
    // have lower request IDs.
    let newest = std::mem::take(&mut leader.last_request);
    leader.renew(A).unwrap();
    leader
        .call(A, Request::ReturnDelegations { delegations: vec![(ino, Delegation::READ)] })
        .unwrap();
    leader.last_request = newest;
    leader.links.insert(A, new);
    leader.renew(A).unwrap();
    leader.send_op(B, chmod(ino, 0o600));
    assert_eq!(leader.recalls(A).len(), 1, "the session still caches the file");
}

/// After an outage, TCP can deliver the requests and the end of an abandoned connection much later.
/// If the client is silent by then, it must not be taken for one whose process has exited.
#[test]
fn late_end_of_an_abandoned_connection_is_no_exit() {
    for has_exited in [false, true] {
        let mut leader = Leader::with(&[A, B]);
        let ino = leader.create(A, "x", true).ino;
        let old = leader.links[&A];
        let late_request = leader.last_request + 1;
        leader.last_request = late_request;
        leader.connect(A);
        leader.renew(A).unwrap();
        if has_exited {
            leader.disconnect(A);
        }

        let body = Body::Request(renewal(1));
        let frame = Frame { request: late_request, body, payload: Bytes::new() };
        leader.feed(LinkEvent::Received { link: old, frame });
        leader.feed(LinkEvent::Down { link: old, reason: Status::Disconnected, wrong_node: None });

        let change = leader.request(B, chmod(ino, 0o600));
        leader.keep_asking(B, change, 2 * limits::SESSION_LEASE);
        assert_eq!(leader.node.namespace().writer(ino).is_none(), has_exited);
    }
}

/// The kernel of a process that has exited goes on retransmitting what it had sent on an abandoned
/// connection. That is no sign of life, whether or not the session has expired by then.
#[test]
fn late_request_does_not_hide_an_exit() {
    for request in [renewal(1), Request::OpenSession { is_caching: true }] {
        for leases in 0..4 {
            let mut leader = Leader::with(&[A, B]);
            let ino = leader.create(A, "x", true).ino;
            let old = leader.links[&A];
            let late_request = leader.last_request + 1;
            leader.last_request = late_request;
            leader.connect(A);
            leader.renew(A).unwrap();
            leader.disconnect(A);
            leader.advance_renewing(leases * limits::SESSION_LEASE, &[B]);

            let body = Body::Request(request.clone());
            let frame = Frame { request: late_request, body, payload: Bytes::new() };
            leader.feed(LinkEvent::Received { link: old, frame });
            leader.advance_renewing(limits::SESSION_RENEW_INTERVAL, &[B]);
            let reason = Status::Disconnected;
            leader.feed(LinkEvent::Down { link: old, reason, wrong_node: None });

            let change = leader.request(B, chmod(ino, 0o600));
            leader.keep_asking(B, change, 2 * limits::SESSION_LEASE);
            assert!(leader.node.namespace().writer(ino).is_none(), "{request:?} after {leases}");
        }
    }
}

/// The session switches back to its older connection and returns a delegation there. If the leader
/// ignored such returns, the session would eventually reach its delegation limit and get no new
/// ones.
#[test]
fn fresh_return_on_older_connection_is_accepted() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(B, "x", false).ino;
    let old = leader.links[&A];
    leader.connect(A);
    leader.query(A, Query::Attributes { ino }).unwrap();
    leader.links.insert(A, old);
    leader
        .call(A, Request::ReturnDelegations { delegations: vec![(ino, Delegation::READ)] })
        .unwrap();
    leader.op(B, chmod(ino, 0o600)).unwrap();
    assert!(leader.recalls(A).is_empty());
}

/// `B`'s operations wait for `A` to flush, which may take a minute, but `B` abandons them after ten
/// seconds. They must then stop counting toward its limit of pending requests.
#[test]
fn abandoned_operations_free_request_window() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(A, "x", true).ino;
    let changes = 0..limits::SESSION_WINDOW;
    let changes: Vec<(u64, Request)> =
        changes.map(|_| (B, leader.request(B, chmod(ino, 0o600)))).collect();
    send_together(&mut leader, changes);
    assert_eq!(leader.op(B, create("y", false)).err(), Some(Status::Busy));
    leader.call(B, renewal(leader.numbers[&B] + 1)).unwrap();
    assert!(leader.op(B, create("y", false)).is_ok());
}

/// `B` is killed while its rename waits for `A` to flush the file, which may take minutes. Once
/// `B`'s session expires, the rename must stop blocking operations on its target name.
#[test]
fn expired_session_does_not_block_entries() {
    let mut leader = Leader::with(&[A, B, C]);
    leader.create(A, "x", true);
    let from_name = name("x");
    let to_name = name("y");
    let mode = RenameMode::Replace;
    let rename = Op::Rename { from_parent: ROOT, from_name, to_parent: ROOT, to_name, mode };
    leader.send_op(B, rename);
    let (term, number, _) = leader.recalls[&A][0];
    let creation = leader.send_op(C, create("y", false));
    let end = leader.now + 2 * limits::SESSION_LEASE;
    while leader.now < end {
        assert!(leader.renew_committing(A, term, vec![number]).is_ok() && leader.renew(C).is_ok());
        leader.advance(Duration::from_millis(500));
    }
    assert!(matches!(leader.response(C, creation), Some(Ok(_))));
}

/// A client cancels an operation by sending a no-op with the same request number, which frees a
/// place in its request window. The original request may still arrive afterward.
#[test]
fn canceled_operation_never_executes() {
    let mut leader = Leader::with(&[A, B]);
    let ino = leader.create(A, "x", true).ino;
    let change = leader.request(B, chmod(ino, 0o600));
    let waiting = leader.send(B, change.clone());
    let mut cancellation = change.clone();
    if let Request::Namespace { op, .. } = &mut cancellation {
        *op = Op::nothing();
    }
    for request in [cancellation, change] {
        assert!(op_reply(leader.call(B, request).unwrap()).0.is_noop());
    }
    leader.op(A, Op::ReturnWrite { ino }).unwrap();
    leader.acknowledge(A);
    assert_eq!(leader.response(B, waiting), None);
    assert_eq!(leader.node.namespace().attributes(ino).unwrap().mode, 0o644);
}

#[test]
fn completed_retry_bypasses_admission_queue() {
    let mut leader = Leader::with(&[A, B, C]);
    let make = leader.request(A, create("x", false));
    let reply = op_reply(leader.call(A, make.clone()).unwrap()).0;
    leader.query(B, lookup("x")).unwrap();
    let removal = leader.send_op(C, unlink("x"));
    assert_eq!(op_reply(leader.call(A, make).unwrap()).0, reply);
    assert_eq!(leader.response(C, removal), None, "the unlink must still be waiting for a recall");
}

/// `A` has only a read delegation, but tries to extend the recall deadline by reporting that it is
/// still flushing writes.
#[test]
fn false_flush_reports_do_not_delay_mutation() {
    let mut leader = Leader::with(&[A, B]);
    let file = leader.create(B, "x", false);
    leader.query(A, Query::Attributes { ino: file.ino }).unwrap();
    let change = leader.send_op(B, chmod(file.ino, 0o600));
    let (term, number, _) = leader.recalls[&A][0];
    let end = leader.now + limits::OP_TIMEOUT;
    while leader.now < end {
        leader.renew_committing(A, term, vec![number]).unwrap();
        leader.renew(B).unwrap();
        leader.advance(Duration::from_millis(500));
    }
    assert!(leader.response(B, change).is_some(), "the chmod exceeded the operation timeout");
}
