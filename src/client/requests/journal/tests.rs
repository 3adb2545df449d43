//! Unit tests of the journal: batching, retries, request ordering and inode numbers.

use dfs_proto::types::{ChunkHash, Delegation, Name, SessionId, UploadId};
use dfs_proto::wire::namespace::{ChunkClaim, NewKind};

use super::*;

const NOW: Time = Time(1 << 40);
const DIRECTORY: InodeId = InodeId(5);

fn create(ino: u64) -> JournalEntry {
    let name = Name::new(ino.to_string()).unwrap();
    let change = Change::Create {
        ino: InodeId(ino),
        parent: DIRECTORY,
        name,
        kind: NewKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
    };
    JournalEntry { at: Timestamp::default(), change }
}

fn journal(steps: u64) -> Journal {
    let mut journal = Journal::new();
    (0..steps).for_each(|n| journal.push(NOW, create(100 + n), &[], None));
    journal.check_invariants();
    journal
}

fn take(journal: &mut Journal, now: Time) -> Option<Batch> {
    let Op::Batch(batch) = journal.take(now)? else { panic!("not a plain batch") };
    Some(batch)
}

#[test]
fn timestamps_follow_clock_that_was_set_back() {
    let at = |seconds| Timestamp { seconds, nanos: 0 };
    let mut journal = Journal::new();
    journal.note_time(at(3600));
    assert_eq!(journal.next_timestamp(at(3595)), at(3600).after(Duration::from_nanos(1)));
    assert_eq!(journal.next_timestamp(at(7)), at(7));
}

#[test]
fn inode_numbers_are_requested_before_they_run_out() {
    let mut journal = Journal::new();
    let mut after = 10;
    for size in [256, 1024, 4096, 16384, 65536, 65536] {
        assert_eq!(journal.inode_numbers_needed(), size);
        let last = after + u64::from(size);
        journal.add_inode_numbers(InodeBlock { after: InodeId(after), last: InodeId(last) });
        while journal.inode_numbers_needed() == 0 {
            assert_eq!(journal.next_inode(), Some(InodeId(after + 1)));
            after += 1;
        }
        while journal.next_inode().is_some() {}
        after = last;
    }
    assert!(!journal.has_inode_numbers());
}

#[test]
fn batches_are_sent_in_order_and_retried() {
    let mut journal = journal(300);
    let later = NOW + BATCH_DELAY;
    let first = take(&mut journal, later).unwrap();
    assert_eq!((first.first, first.steps.len()), (1, limits::BATCH_ENTRIES_MAX));
    assert!(take(&mut journal, later).is_none(), "one batch at a time");
    assert!(journal.is_sent(256) && !journal.is_sent(257) && !journal.is_applied(256));
    assert!(journal.on_reply(later, Err(Status::TimedOut)).is_empty());
    let later = later + BATCH_RETRY;
    assert_eq!(take(&mut journal, later), Some(first));
    assert_eq!(journal.on_reply(later, Ok((10, Some(Status::NoSpace)))).len(), 10);
    let later = later + BATCH_RETRY;
    assert_eq!(take(&mut journal, later).unwrap().first, 11);
    journal.check_invariants();
    assert_eq!(journal.on_reply(later, Ok((266, None))).len(), 256);
    assert_eq!(take(&mut journal, later).unwrap().steps.len(), 34);
    assert_eq!(journal.on_reply(later, Ok((300, None))).len(), 34);
    assert!(journal.due().is_none() && journal.charge() == 0 && journal.by_inode.is_empty());
}

#[test]
fn batching_delay_applies_while_batch_is_in_flight() {
    let mut journal = journal(1);
    let sent = NOW + BATCH_DELAY;
    assert_eq!(take(&mut journal, sent).unwrap().steps.len(), 1);
    journal.push(sent, create(200), &[], None);
    journal.on_reply(sent, Ok((1, None)));
    assert_eq!(journal.due(), Some((sent + BATCH_DELAY).next_multiple_of(limits::FLUSH_ALIGNMENT)));
    journal.flush_now(sent);
    assert_eq!(journal.due(), Some(sent));
    journal.check_invariants();
}

/// If the client accepted `READ` on a new directory, it would skip the invalidation after the batch
/// reply, and the kernel would cache the directory's entries without a `NAMES` delegation.
#[test]
fn grants_on_locally_changed_inodes_are_dropped() {
    let journal = journal(1);
    let grant = |ino| Grant { ino, delegation: Delegation::READ };
    let mut grants = [InodeId(100), DIRECTORY, InodeId(9)].map(grant).to_vec();
    journal.withhold_grants(&mut grants);
    assert_eq!(grants, [grant(InodeId(9))]);
}

#[test]
fn requests_wait_for_entries_on_their_inodes() {
    let mut journal = journal(2);
    let set = Change::SetAttributes { ino: InodeId(100), set: Default::default() };
    journal.push(NOW, JournalEntry { at: Timestamp::default(), change: set }, &[], None);
    let last = |ino| {
        let query = Query::Attributes { ino };
        journal.last_before_request(&Request::Query(query))
    };
    assert_eq!(
        (last(InodeId(100)), last(InodeId(101)), last(InodeId(9))),
        (Some(3), Some(2), None)
    );
    assert_eq!(last(DIRECTORY), Some(2));
    let op = Op::ReturnWrite { ino: DIRECTORY };
    assert_eq!(
        journal.last_before_op(&op, None),
        Some(3),
        "a delegation return waits for all journal entries"
    );
    assert!(journal.is_applied(0) && !journal.is_applied(1));
}

#[test]
fn full_batches_are_sent_immediately_and_remainder_waits() {
    let full = limits::BATCH_ENTRIES_MAX as u64;
    let mut journal = journal(HELD_ENTRIES_MAX as u64 + 3);
    for last in (full..=HELD_ENTRIES_MAX as u64).step_by(full as usize) {
        assert_eq!(take(&mut journal, NOW).unwrap().steps.len() as u64, full);
        journal.on_reply(NOW, Ok((last, None)));
    }
    assert_eq!(take(&mut journal, NOW), None);
    assert_eq!(take(&mut journal, NOW + BATCH_DELAY).unwrap().steps.len(), 3);
}

#[test]
fn own_pause_does_not_use_up_the_wait_for_a_chunk() {
    let upload_id = UploadId { session: SessionId(1), counter: 1 };
    let chunk = ChunkClaim { hash: ChunkHash([1; 32]), length: 1, upload_id, receipts: Vec::new() };
    let name = Name::new("new").unwrap();
    let name = NewName { ino: InodeId(9), parent: DIRECTORY, name, from: None, content: None };
    let change = Change::StoredName(StoredName { name, chunk });
    let mut journal = Journal::new();
    journal.push(NOW, JournalEntry { at: Timestamp::default(), change }, &[], None);
    assert!(journal.should_retry(NOW, Status::MissingReceipts));
    journal.on_pause(CHUNK_WAIT);
    assert!(journal.should_retry(NOW + CHUNK_WAIT, Status::MissingReceipts));
    assert!(!journal.should_retry(NOW + 2 * CHUNK_WAIT, Status::MissingReceipts));
}
