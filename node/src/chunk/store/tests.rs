//! Tests the chunk store: uploads, memory budget, corruption, scrubbing, and audits (queries that
//! ask the leader whether an upload is still referenced).

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::chunk_tree::verify;
use dfs_proto::limits::{
    AUDIT_CYCLE, AUDIT_CYCLE_AFTER_RESTART, AUDIT_FIRST_AFTER, AUDIT_RETRY_AFTER, SCRUB_CYCLE_MIN,
};
use dfs_proto::random::Random;
use dfs_proto::types::SessionId;

use dfs_proto::limits::CHUNK_BYTES_MAX;

use super::*;

const OTHERS_KEPT: OtherUploads = OtherUploads::Kept;

fn upload_id(counter: u64) -> UploadId {
    UploadId { session: SessionId(7), counter }
}

fn chunk(seed: u64, length: usize) -> (ChunkHash, Bytes) {
    let mut random = Random::new(seed);
    let bytes: Vec<u8> = (0..length).map(|_| random.next() as u8).collect();
    (ChunkHash::of(&bytes), Bytes::from(bytes))
}

fn at(seconds: u64) -> Time {
    Time(0) + Duration::from_secs(seconds)
}

#[test]
fn chunk_is_freed_with_last_upload() {
    let mut store = ChunkStore::new(1 << 20);
    let (hash, bytes) = chunk(1, 1000);
    assert_eq!(store.put_existing(at(0), hash, upload_id(2)), Err(Status::UnknownChunk));
    store.put(at(0), hash, upload_id(1), bytes.clone()).unwrap();
    store.put(at(0), hash, upload_id(1), bytes.clone()).unwrap();
    store.put_existing(at(0), hash, upload_id(2)).unwrap();
    assert_eq!((store.usage().stored, store.usage().uploads), (1000, 2));
    assert!(store.delete(&hash, upload_id(1), OTHERS_KEPT));
    assert!(!store.delete(&hash, upload_id(1), OTHERS_KEPT), "a repeated deletion changes nothing");
    assert!(store.contains(&hash));
    store.put(at(0), hash, upload_id(3), bytes).unwrap();
    assert!(
        store.delete(&hash, upload_id(2), OTHERS_KEPT)
            && store.delete(&hash, upload_id(3), OTHERS_KEPT)
    );
    assert_eq!(store.usage(), Usage { budget: 1 << 20, ..Usage::default() });
    store.check_invariants();
}

#[test]
fn put_rejects_corrupt_data_and_heals_corrupt_replica() {
    let mut store = ChunkStore::new(1 << 20);
    let (hash, bytes) = chunk(1, 40_000);
    let (_, other) = chunk(2, 40_000);
    assert_eq!(store.put(at(0), hash, upload_id(1), other.clone()), Err(Status::Corrupt));
    assert_eq!(store.put(at(0), hash, upload_id(1), Bytes::new()), Err(Status::InvalidArgument));
    store.put(at(0), hash, upload_id(1), bytes.clone()).unwrap();
    assert_eq!(store.put(at(0), hash, upload_id(2), other), Err(Status::Corrupt));
    assert!(store.flip_bit(&hash, 12345));
    store.put(at(0), hash, upload_id(2), bytes.clone()).unwrap();
    assert!(!store.drop_if_corrupt(&hash), "the upload replaced the corrupt replica");
    assert_eq!(store.get(&hash, ByteRange { offset: 0, length: 40_000 }).unwrap().bytes, bytes);
    store.check_invariants();
}

#[test]
fn corrupt_replica_is_dropped_and_reported_until_acknowledged() {
    let mut store = ChunkStore::new(1 << 20);
    let (hash, bytes) = chunk(1, 5000);
    store.put(at(0), hash, upload_id(1), bytes.clone()).unwrap();
    assert!(!store.drop_if_corrupt(&hash) && !store.drop_if_corrupt(&ChunkHash([0; 32])));
    store.flip_bit(&hash, 9);
    assert!(store.drop_if_corrupt(&hash));
    assert!(!store.contains(&hash));
    assert_eq!(store.lost(10), vec![(hash, upload_id(1))]);
    assert_eq!(store.lost(10).len(), 1);
    store.acknowledge_lost(&[(hash, upload_id(1))]);
    assert!(store.lost(10).is_empty());
    store.put(at(0), hash, upload_id(2), bytes.clone()).unwrap();
    store.flip_bit(&hash, 9);
    store.drop_if_corrupt(&hash);
    store.put(at(0), hash, upload_id(3), bytes).unwrap();
    assert!(store.lost(10).is_empty(), "a chunk that was uploaded again is not lost");
    store.check_invariants();
}

#[test]
fn corrupt_proof_hash_is_recomputed() {
    let mut store = ChunkStore::new(1 << 20);
    let ((hash, bytes), (_, other)) = (chunk(1, 40_000), chunk(2, 40_000));
    store.put(at(0), hash, upload_id(1), bytes).unwrap();
    store.chunks.get_mut(&hash).unwrap().groups = GroupHashes::of(&other);
    let is_readable = |store: &ChunkStore| {
        let part = store.get(&hash, ByteRange { offset: 0, length: 100 }).unwrap();
        verify(&hash, part.total as u64, part.range, &part.bytes, &part.proof).is_ok()
    };
    assert!(!is_readable(&store));
    assert!(!store.drop_if_corrupt(&hash), "the data is intact, so the replica stays");
    assert!(is_readable(&store));
    store.check_invariants();
}

#[test]
fn budget_is_enforced_and_delete_frees_space() {
    let mut store = ChunkStore::new(10_000);
    let chunks: Vec<_> = (0..4).map(|seed| chunk(seed, 3000)).collect();
    for (index, (hash, bytes)) in chunks.iter().enumerate() {
        let expected = if index < 2 { Ok(()) } else { Err(Status::Full) };
        assert_eq!(
            store.put(at(0), *hash, upload_id(index as u64), bytes.clone()),
            expected,
            "{index}"
        );
        store.check_invariants();
    }
    store.delete(&chunks[0].0, upload_id(0), OTHERS_KEPT);
    assert_eq!(store.put(at(0), chunks[3].0, upload_id(9), chunks[3].1.clone()), Ok(()));
    let mut added = 0;
    while store.put_existing(at(0), chunks[3].0, upload_id(100 + added)).is_ok() {
        added += 1;
    }
    assert!(added > 0 && store.usage().charged <= 10_000);
    store.check_invariants();
}

/// The error must not be `Busy`, which would stall the client's other uploads.
#[test]
fn upload_limit_per_chunk_returns_conflict() {
    let mut store = ChunkStore::new(1 << 30);
    let (hash, bytes) = chunk(1, 1000);
    let mut upload = |counter| store.upload(at(0), hash, upload_id(counter), Some(bytes.clone()));
    let max = UPLOADS_PER_CHUNK_MAX as u64;
    assert!((0..max).all(|counter| upload(counter).is_ok()));
    assert_eq!(upload(max), Err(Status::Conflict));
}

#[test]
fn range_proofs_verify() {
    let mut store = ChunkStore::new(4 << 20);
    for length in [1, 16384, 16385, 300_000, CHUNK_BYTES_MAX] {
        let (hash, bytes) = chunk(length as u64, length);
        store.put(at(0), hash, upload_id(1), bytes).unwrap();
        let asked = ByteRange { offset: length as u64 / 2, length: 4096 };
        let part = store.get(&hash, asked).unwrap();
        assert_eq!(verify(&hash, part.total as u64, part.range, &part.bytes, &part.proof), Ok(()));
        assert!(part.range.length <= 32 << 10);
        assert_eq!(
            store.get(&hash, ByteRange { offset: length as u64, length: 1 }).unwrap_err(),
            Status::InvalidArgument
        );
    }
}

#[test]
fn stored_slice_does_not_pin_large_buffer() {
    let (_, large) = chunk(1, 1 << 20);
    let slice = large.slice(100_000..101_000);
    drop(large);
    let kept = owned(slice.clone());
    assert_eq!(kept, slice);
    drop(slice);
    assert!(Vec::from(kept).capacity() < 2000);
    let mut buffer = Vec::with_capacity(1 << 20);
    buffer.extend_from_slice(&[1; 1000]);
    assert!(Vec::from(owned(Bytes::from(buffer))).capacity() < 2000);
}

#[test]
fn new_uploads_are_audited_until_settled() {
    let mut store = ChunkStore::new(1 << 20);
    let (hash, bytes) = chunk(1, 1000);
    store.put(at(10), hash, upload_id(1), bytes).unwrap();
    store.put_existing(at(10), hash, upload_id(2)).unwrap();
    store.put_existing(at(10), hash, upload_id(3)).unwrap();
    let first = at(10) + AUDIT_FIRST_AFTER;
    assert_eq!(store.next_audit(at(10)), first);
    let asked = store.audit_batch(first, 10);
    assert_eq!(asked.len(), 3);
    assert!(
        store.audit_batch(first, 10).is_empty(),
        "uploads are not audited again before the retry delay"
    );
    // Without a reply, all three are audited again. Then each gets a different verdict.
    let second = first + AUDIT_RETRY_AFTER;
    assert_eq!(store.audit_batch(second, 10), asked);
    store.on_verdicts(
        second,
        &asked,
        &[Verdict::Live(upload_id(50)), Verdict::Pending, Verdict::Garbage],
        OTHERS_KEPT,
    );
    store.check_invariants();
    assert_eq!(
        store.uploads().collect::<Vec<_>>(),
        vec![(hash, upload_id(2)), (hash, upload_id(50))]
    );
    let third = second + AUDIT_RETRY_AFTER;
    assert_eq!(store.audit_batch(third, 10), vec![(hash, upload_id(2))]);
    store.on_verdicts(third, &[(hash, upload_id(2))], &[Verdict::Garbage], OTHERS_KEPT);
    assert!(store.contains(&hash));
    // A late verdict does not restore a deleted upload.
    store.delete(&hash, upload_id(50), OTHERS_KEPT);
    store.on_verdicts(third, &[(hash, upload_id(50))], &[Verdict::Pending], OTHERS_KEPT);
    store.on_verdicts(
        third,
        &[(hash, upload_id(50))],
        &[Verdict::Live(upload_id(51))],
        OTHERS_KEPT,
    );
    store.check_invariants();
    assert!(!store.contains(&hash) && store.audit_batch(at(1000), 10).is_empty());
    assert_eq!(store.next_audit(at(1000)), Time::NEVER);
}

/// Runs audits for `length` and confirms every upload. Returns the number of audits per chunk.
fn count_audits(store: &mut ChunkStore, from: Time, length: Duration) -> BTreeMap<ChunkHash, u32> {
    let mut counts = BTreeMap::new();
    let mut now = from;
    while now < from + length {
        let batch = store.audit_batch(now, 64);
        let verdicts: Vec<Verdict> =
            batch.iter().map(|(_, upload_id)| Verdict::Live(*upload_id)).collect();
        batch.iter().for_each(|(hash, _)| *counts.entry(*hash).or_default() += 1);
        store.on_verdicts(now, &batch, &verdicts, OTHERS_KEPT);
        now = now + Duration::from_millis(100);
    }
    counts
}

#[test]
fn all_uploads_are_audited_each_cycle_and_after_restart() {
    let mut store = ChunkStore::new(1 << 20);
    for seed in 0..200 {
        let (hash, bytes) = chunk(seed, 100);
        store.put(at(100), hash, upload_id(seed), bytes).unwrap();
    }
    assert_eq!(count_audits(&mut store, at(100), Duration::from_secs(5)).len(), 200);
    let counts = count_audits(&mut store, at(105), 2 * AUDIT_CYCLE);
    assert_eq!(counts.len(), 200, "every upload is audited");
    assert!(counts.values().all(|&count| (1..=3).contains(&count)));
    store.restart_audit(at(300));
    let counts =
        count_audits(&mut store, at(300), AUDIT_CYCLE_AFTER_RESTART + Duration::from_millis(200));
    assert_eq!(counts.len(), 200);
    assert!(counts.values().all(|&count| count == 1));
    store.check_invariants();
}

#[test]
fn random_operations_preserve_invariants() {
    for seed in dfs_test_support::seeds(0..20) {
        let mut random = Random::new(seed);
        let mut store = ChunkStore::new(60_000);
        let chunks: Vec<_> =
            (0..6).map(|index| chunk(index, 2000 + 5000 * index as usize)).collect();
        for step in 0..400u64 {
            let (hash, bytes) = &chunks[random.below(6) as usize];
            let upload = upload_id(random.below(20));
            let now = at(step / 4);
            match random.below(9) {
                0 | 1 => _ = store.upload(now, *hash, upload, Some(bytes.clone())),
                2 => _ = store.upload(now, *hash, upload, None),
                3 => _ = store.delete(hash, upload, OTHERS_KEPT),
                4 => store.replace_upload(hash, upload, upload_id(random.below(20))),
                5 => _ = store.flip_bit(hash, random.next()),
                6 => _ = store.drop_if_corrupt(hash),
                7 => store.restart_audit(now),
                _ => {
                    let batch = store.audit_batch(now, 5);
                    let verdicts: Vec<Verdict> = batch
                        .iter()
                        .map(|_| match random.below(3) {
                            0 => Verdict::Live(upload_id(random.below(20))),
                            1 => Verdict::Pending,
                            _ => Verdict::Garbage,
                        })
                        .collect();
                    store.on_verdicts(now, &batch, &verdicts, OTHERS_KEPT);
                }
            }
            store.check_invariants();
        }
    }
}

#[test]
fn scrub_drops_and_reports_corrupt_replica() {
    let mut store = ChunkStore::new(1 << 24);
    assert_eq!(store.next_scrub(), Time::NEVER);
    let hashes: Vec<ChunkHash> = (0..50)
        .map(|seed| {
            let (hash, bytes) = chunk(seed, 1000 + seed as usize);
            store.put(at(0), hash, upload_id(seed), bytes).unwrap();
            hash
        })
        .collect();
    assert!(store.flip_bit(&hashes[17], 4321));
    let mut now = at(1);
    let mut found = Vec::new();
    while store.scrubbed().cycles == 0 {
        now = now.max(store.next_scrub());
        found.extend(store.scrub(now));
        // Once the corrupt replica is gone, the cycle is spread over the other 49.
        let cycle = SCRUB_CYCLE_MIN * 50 / 49 + Duration::from_secs(1);
        assert!(now <= at(1) + cycle, "the cycle takes too long");
    }
    assert_eq!(found, [hashes[17]]);
    assert_eq!(store.lost(10), [(hashes[17], upload_id(17))]);
    assert_eq!(store.scrubbed().corrupt, 1);
    assert!(!store.contains(&hashes[17]) && store.usage().chunks == 49);
    store.check_invariants();
    hashes
        .iter()
        .enumerate()
        .for_each(|(seed, hash)| _ = store.delete(hash, upload_id(seed as u64), OTHERS_KEPT));
    assert_eq!(store.next_scrub(), Time::NEVER, "an empty store sets no timer");
}
