//! Tests of the write buffer: merging segments, commit bookkeeping, and random writes checked
//! against a plain array.

use dfs_proto::random::Random;

use super::*;

const INO: InodeId = InodeId(9);
const NOW: Time = Time(1 << 40);

fn files() -> DirtyFiles {
    DirtyFiles::new(64 << 20)
}

fn write(files: &mut DirtyFiles, offset: u64, bytes: &[u8]) {
    files.write(NOW, INO, offset, Bytes::copy_from_slice(bytes), Timestamp::default(), false);
    files.check_invariants();
}

/// Returns `base` with the dirty data overlaid.
fn read(files: &DirtyFiles, base: &[u8], length: usize) -> Vec<u8> {
    let mut bytes = base.to_vec();
    bytes.resize(length.max(base.len()), 0);
    let range = ByteRange { offset: 0, length: bytes.len() as u64 };
    copy_over(&mut bytes, 0, &files.within(INO, range));
    bytes
}

#[test]
fn small_writes_merge_and_newest_wins() {
    let mut dirty_files = files();
    write(&mut dirty_files, 10, b"aaaa");
    write(&mut dirty_files, 14, b"bb");
    write(&mut dirty_files, 12, b"cccccc");
    write(&mut dirty_files, 8, b"dd");
    assert_eq!(read(&dirty_files, b"0123456789", 18), b"01234567ddaacccccc");
    let taken = dirty_files.take(INO, CommitScope::All).unwrap();
    assert_eq!(taken.segments, [(8, Bytes::from_static(b"ddaacccccc"))], "adjacent writes merge");
    write(&mut dirty_files, 9, b"X");
    assert_eq!(
        read(&dirty_files, b"", 18)[8..12],
        *b"dXaa",
        "a new write overrides the data being committed"
    );
    dirty_files.on_failed(NOW, INO, Status::TimedOut);
    dirty_files.check_invariants();
    assert_eq!(read(&dirty_files, b"", 18)[8..12], *b"dXaa");
    assert_eq!(
        dirty_files.take(INO, CommitScope::All).unwrap().segments,
        [(8, Bytes::from_static(b"dXaacccccc"))]
    );
    dirty_files.on_done(INO);
    assert!(dirty_files.is_empty() && dirty_files.charge() == 0);
    dirty_files.check_invariants();
}

#[test]
fn abandoned_data_is_not_awaited_until_taken() {
    let mut dirty_files = files();
    write(&mut dirty_files, 0, b"old");
    let last = dirty_files.newest_write(INO).unwrap();
    dirty_files.abandon(NOW, INO);
    assert!(dirty_files.newest_writes().is_empty() && dirty_files.is_committed(INO, last));
    dirty_files.take(INO, CommitScope::All).unwrap();
    dirty_files.on_failed(NOW, INO, Status::TimedOut);
    assert!(!dirty_files.is_committed(INO, last), "starting a commit must undo `abandon`");
    dirty_files.check_invariants();
}

#[test]
fn commit_charge_never_exceeds_reservation() {
    for length in [
        1,
        16 << 10,
        (16 << 10) + 1,
        363_279,
        limits::SLOT_BYTES as usize,
        3 * limits::SLOT_BYTES as usize,
    ] {
        let mut dirty_files = files();
        write(&mut dirty_files, 5, &vec![7; length]);
        let dirty = dirty_files.charge();
        assert!(
            dirty <= charge(WriteAt::Offset(5), length),
            "the space reserved before a write must cover its buffered data"
        );
        let segments = dirty_files.take(INO, CommitScope::All).unwrap().segments;
        let stored: u64 = segments
            .iter()
            .map(|(_, bytes)| dfs_proto::cluster::capacity::chunk_charge(bytes.len() as u64))
            .sum();
        assert!(stored <= dirty, "{length} bytes: {stored} charged, {dirty} reserved");
        assert_eq!(dirty_files.on_part_committed(INO, u64::MAX), dirty);
    }
}

#[test]
fn write_counts_as_committed_only_after_earlier_ones() {
    let mut dirty_files = files();
    write(&mut dirty_files, 0, &vec![1; limits::SLOT_BYTES as usize]);
    write(&mut dirty_files, limits::SLOT_BYTES, b"tail");
    let last = dirty_files.newest_write(INO).unwrap();
    assert_eq!(dirty_files.whole_slots(INO), 1);
    assert_eq!(dirty_files.take(INO, CommitScope::WholeSlots).unwrap().segments.len(), 1);
    assert!(dirty_files.take(INO, CommitScope::All).is_none(), "one commit at a time");
    dirty_files.on_part_committed(INO, limits::SLOT_BYTES);
    dirty_files.on_done(INO);
    assert!(!dirty_files.is_committed(INO, last), "the tail is still dirty");
    assert_eq!(
        dirty_files.take(INO, CommitScope::All).unwrap().segments,
        [(limits::SLOT_BYTES, Bytes::from_static(b"tail"))]
    );
    write(&mut dirty_files, 5, b"later");
    let later = dirty_files.newest_write(INO).unwrap();
    dirty_files.on_done(INO);
    assert!(
        dirty_files.is_committed(INO, last)
            && !dirty_files.is_committed(INO, later)
            && dirty_files.is_dirty(INO)
    );
    dirty_files.check_invariants();
}

/// A rename waits for earlier writes, even while the application keeps writing whole slots.
#[test]
fn whole_slot_commit_advances_watermark() {
    let mut dirty_files = files();
    let slot = vec![1; limits::SLOT_BYTES as usize];
    write(&mut dirty_files, 0, &slot);
    let last = dirty_files.newest_write(INO).unwrap();
    dirty_files.take(INO, CommitScope::WholeSlots).unwrap();
    write(&mut dirty_files, limits::SLOT_BYTES, &slot);
    assert!(!dirty_files.is_committed(INO, last), "the commit is still in flight");
    dirty_files.on_done(INO);
    assert!(dirty_files.is_dirty(INO) && dirty_files.is_committed(INO, last));
    dirty_files.check_invariants();
}

#[test]
fn commit_soon_applies_after_commit_in_flight() {
    let mut dirty_files = files();
    write(&mut dirty_files, 0, b"first");
    dirty_files.take(INO, CommitScope::All).unwrap();
    write(&mut dirty_files, 5, b" second");
    dirty_files.commit_soon(NOW, INO);
    dirty_files.check_invariants();
    assert_eq!(dirty_files.first_due(), None);
    dirty_files.on_done(INO);
    dirty_files.check_invariants();
    assert_eq!(dirty_files.first_due(), Some((NOW, INO)));
}

/// Models filling a mapped array with the float 1.0, which changes two of every eight bytes.
#[test]
fn short_gaps_are_filled_with_committed_data() {
    let mut dirty_files = files();
    let start = limits::SLOT_BYTES;
    let few = limits::WRITE_PATCHES_MAX as u64;
    (0..few).for_each(|n| write(&mut dirty_files, start + 8 * n + 6, b"ab"));
    assert_eq!(
        dirty_files.begin_fill(INO),
        None,
        "segments that fit into one commit need no gap filling"
    );
    (few..=few + 1).for_each(|n| write(&mut dirty_files, start + 8 * n + 6, b"ab"));
    write(&mut dirty_files, start + 100_000, b"far");
    assert_eq!(dirty_files.begin_fill(INO), Some(1));
    assert!(dirty_files.is_committing(INO) && dirty_files.take(INO, CommitScope::All).is_none());
    // A write during the fill overrides the committed data. Only 300 bytes are committed, so the
    // gaps beyond them are filled with zeros.
    write(&mut dirty_files, start + 8, b"new");
    dirty_files.end_fill(INO, start, Some(&[b'.'; 300]));
    dirty_files.check_invariants();
    let taken = dirty_files.take(INO, CommitScope::All).unwrap();
    let [(first, joined), (second, far)] = &taken.segments[..] else { panic!("{taken:?}") };
    assert_eq!((*first, *second, &far[..]), (start + 6, start + 100_000, &b"far"[..]));
    assert_eq!(&joined[..18], b"abnew...ab......ab");
    assert_eq!(joined[joined.len() - 8..], *b"\0\0\0\0\0\0ab");
    dirty_files.on_done(INO);
    (0..=few).for_each(|n| write(&mut dirty_files, start + 8 * n, b"ab"));
    dirty_files.begin_fill(INO).unwrap();
    dirty_files.end_fill(INO, start, None);
    assert_eq!(dirty_files.begin_fill(INO), None, "no retry after a failed read");
    assert_eq!(dirty_files.take(INO, CommitScope::All).unwrap().segments.len() as u64, few + 1);
}

/// If each new scattered write caused another gap fill, the commit would never begin.
#[test]
fn slot_is_filled_once_per_commit() {
    let mut dirty_files = files();
    let few = limits::WRITE_PATCHES_MAX as u64;
    let scatter = |dirty_files: &mut DirtyFiles, slot: u64| {
        let start = slot * limits::SLOT_BYTES;
        (0..=few + 1).for_each(|n| write(dirty_files, start + 8 * n, b"ab"));
    };
    [0, 5].into_iter().for_each(|slot| scatter(&mut dirty_files, slot));
    for slot in [0, 5] {
        assert_eq!(dirty_files.begin_fill(INO), Some(slot));
        dirty_files.end_fill(INO, slot * limits::SLOT_BYTES, Some(&[]));
        scatter(&mut dirty_files, slot);
    }
    assert_eq!(dirty_files.begin_fill(INO), None);
    assert!(dirty_files.take(INO, CommitScope::All).is_some());
    scatter(&mut dirty_files, 0);
    dirty_files.on_done(INO);
    assert_eq!(dirty_files.begin_fill(INO), Some(0));
}

#[test]
fn attributes_reflect_dirty_data() {
    let mut dirty_files = files();
    let mut attributes = Attributes { size: 3, mode: 0o6755, ..crate::tests::blank_for_test(INO) };
    dirty_files.overlay(&mut attributes);
    assert_eq!(attributes.size, 3);
    let written = Timestamp { seconds: 7, nanos: 0 };
    dirty_files.write(NOW, INO, 1000, Bytes::from_static(b"x"), written, true);
    dirty_files.overlay(&mut attributes);
    assert_eq!((attributes.size, attributes.mtime, attributes.blocks), (1001, written, 8));
    assert_eq!(attributes.mode, 0o755, "a non-root write clears setuid and setgid immediately");
}

#[test]
fn random_writes_match_array_model() {
    for seed in dfs_test_support::seeds(0..40) {
        let mut random = Random::new(seed);
        let mut dirty_files = files();
        let length = 3 * limits::SLOT_BYTES as usize;
        let mut model = vec![0u8; length];
        let mut committed = vec![0u8; length];
        let mut taken: Option<CommitData> = None;
        for step in 0..60u8 {
            let scale = if random.chance(1, 3) { 2 << 20 } else { 5000 };
            let offset = random.below(length as u64 - 1) as usize;
            let bytes = vec![step + 1; (1 + random.below(scale) as usize).min(length - offset)];
            model[offset..offset + bytes.len()].copy_from_slice(&bytes);
            write(&mut dirty_files, offset as u64, &bytes);
            match random.below(6) {
                0 if taken.is_none() => {
                    let scope = if random.chance(1, 2) {
                        CommitScope::All
                    } else {
                        CommitScope::WholeSlots
                    };
                    taken = dirty_files.take(INO, scope);
                }
                1 => {
                    if let Some(taken) = taken.take() {
                        copy_over(&mut committed, 0, &taken.segments);
                        dirty_files.on_done(INO);
                    }
                }
                2 => {
                    if let Some(taken) = taken.take() {
                        let (first, _) = taken
                            .segments
                            .split_at(random.below(taken.segments.len() as u64 + 1) as usize);
                        copy_over(&mut committed, 0, first);
                        if let Some((at, bytes)) = first.last() {
                            dirty_files.on_part_committed(INO, at + bytes.len() as u64);
                        }
                        dirty_files.on_failed(NOW, INO, Status::TimedOut);
                    }
                }
                _ => {}
            }
            dirty_files.check_invariants();
            assert_eq!(read(&dirty_files, &committed, length), model, "seed {seed}, step {step}");
        }
    }
}
