//! Cost of byte range operations: `copy_file_range`, `fallocate`, hole punching and `SEEK_DATA`.

use super::*;

#[test]
fn large_copy_transfers_no_data_and_needs_few_log_entries() {
    let mut cluster = Cluster::new(11, 3);
    let writer = cluster.client();
    let copier = cluster.client();
    let ((from, _), (to, _)) = (cluster.create(writer), cluster.create(copier));
    // Write 16 MiB, then double it by copying until it reaches 1 GiB.
    let bytes = content(11, 16 * MIB);
    cluster.write(writer, from, 0, &bytes);
    for doubling in 0..6 {
        let length = (16 * MIB as u64) << doubling;
        let call = Call::Copy {
            from,
            from_offset: 0,
            to: from,
            to_offset: length,
            length,
            kill_privileges: false,
        };
        cluster.call(writer, call);
    }
    cluster.run.run_for(3 * SECOND);
    let payload = |cluster: &Cluster| -> u64 {
        ["Put", "PutExisting", "Get", "Bytes"]
            .iter()
            .map(|kind| cluster.sent_by_all(kind).bytes)
            .sum()
    };
    let before = cluster.counters(copier);
    let moved = payload(&cluster);
    let entries = cluster.entries();
    let stored = cluster.stored();
    let inline = cluster.inline_bytes();
    let charged = cluster.leader().namespace().usage().charged_bytes;
    let call = Call::Copy {
        from,
        from_offset: 0,
        to,
        to_offset: 3,
        length: 1 << 40,
        kill_privileges: false,
    };
    match cluster.call(copier, call) {
        Reply::Op(OpReply::AllocatedOrCopied { done, attributes, .. }) => {
            assert_eq!((done, attributes.size), (1 << 30, (1 << 30) + 3))
        }
        other => panic!("a copy returned {other:?}"),
    }
    assert_eq!(payload(&cluster), moved, "no file data is transferred");
    let (control, bulk) = cluster.requests_since(copier, before);
    assert!(bulk == 0 && control <= 6, "{control} control and {bulk} bulk requests");
    assert!(cluster.entries() - entries <= 6);
    assert_eq!((cluster.stored(), cluster.inline_bytes()), (stored, inline));
    assert_eq!(cluster.leader().namespace().usage().charged_bytes, charged);
    assert_eq!(cluster.read(writer, to, 3 + (700 << 20), MIB), bytes.slice(12 * MIB..13 * MIB));
}

/// Models `cp -r` on small files. The client refuses `copy_file_range`, so that the caller falls
/// back to a read and a buffered write.
#[test]
fn small_copy_to_delegated_file_falls_back() {
    let mut cluster = Cluster::new(14, 3);
    let client = cluster.writeback_client();
    let other = cluster.client();
    let [from, to] = [(); 2].map(|()| cluster.create_for_writeback(client).0);
    let copy = || Call::Copy {
        from,
        from_offset: 0,
        to,
        to_offset: 0,
        length: 1 << 30,
        kill_privileges: false,
    };
    let small = content(14, 64 << 10);
    let last = content(15, 1);
    cluster.write(client, from, 0, &small);
    let cost = cluster.costs(client, |cluster| {
        assert!(matches!(cluster.run.call(client, copy()), Err(Status::NotSupported)));
    });
    assert_eq!(cost, (0, 0, 0));
    cluster.write(client, from, small.len() as u64, &last);
    cluster.call(client, copy());
    assert_eq!(
        cluster.read(other, to, 0, MIB),
        [small, last].concat(),
        "a copy above 64 KiB works"
    );
    // Without a write delegation for the target, even a small copy is accepted.
    let set = SetAttributes { size: Some(10), ..SetAttributes::default() };
    cluster.call(other, Call::Op(Op::SetAttributes { ino: from, set, required_owner: None }));
    cluster.call(other, copy());
}

#[test]
fn ranges_are_reserved_punched_and_searched_in_a_few_requests() {
    let mut cluster = Cluster::new(12, 3);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    let request = |cluster: &mut Cluster, call: Call| {
        let before = cluster.counters(client);
        let reply = cluster.run.call(client, call);
        (reply, cluster.requests_since(client, before))
    };
    let allocate = |range: ByteRange, mode: AllocateMode| Call::Allocate {
        ino,
        range,
        mode,
        kill_privileges: false,
    };
    let whole = ByteRange { offset: 0, length: 1 << 40 };
    let grow = AllocateMode::Reserve { keep_size: false };
    let (refused, costs) = request(&mut cluster, allocate(whole, grow));
    assert!(
        matches!(refused, Err(Status::NoSpace)) && costs == (1, 0),
        "{refused:?} after {costs:?}"
    );
    let size = SetAttributes { size: Some(1 << 40), ..SetAttributes::default() };
    cluster.call(client, Call::Op(Op::SetAttributes { ino, set: size, required_owner: None }));
    cluster.write(client, ino, 1 << 39, &content(12, MIB));
    let (found, costs) =
        request(&mut cluster, Call::Seek { ino, offset: 0, what: SeekTarget::Data });
    assert!(
        matches!(found, Ok(Reply::Query(QueryReply::Sought { offset, found: true }))
            if offset == 1 << 39)
            && costs == (1, 0)
    );
    let (reserved, costs) =
        request(&mut cluster, allocate(ByteRange { offset: 7, length: 200 << 20 }, grow));
    assert!(reserved.is_ok() && costs == (1, 0), "{reserved:?} after {costs:?}");
    let (punched, costs) = request(&mut cluster, allocate(whole, AllocateMode::Punch));
    assert!(punched.is_ok() && costs == (1, 0), "{punched:?} after {costs:?}");
    assert_eq!(cluster.leader().namespace().usage().charged_bytes, 0);
    let (nothing, costs) =
        request(&mut cluster, Call::Seek { ino, offset: 0, what: SeekTarget::Data });
    assert!(matches!(nothing, Err(Status::NoSuchDeviceAddress)) && costs == (1, 0));
}

#[test]
fn punch_and_truncate_free_partial_chunks() {
    let mut cluster = Cluster::new(13, 3);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    let slot = MIB as u64;
    let bytes = content(13, 2 * MIB);
    cluster.write(client, ino, 0, &bytes);
    let range = ByteRange { offset: 4096, length: slot - 4096 };
    let mode = AllocateMode::Punch;
    cluster.call(client, Call::Allocate { ino, range, mode, kill_privileges: false });
    let set = SetAttributes { size: Some(slot + 5000), ..SetAttributes::default() };
    cluster.call(client, Call::Op(Op::SetAttributes { ino, set, required_owner: None }));
    assert_eq!(cluster.stored(), 4 * slot);
    cluster.run.run_for(10 * SECOND);
    assert_eq!(cluster.stored(), 2 * (4096 + 5000));
    assert_eq!(cluster.read(client, ino, 0, 4096), bytes.slice(..4096));
    assert_eq!(cluster.read(client, ino, slot, MIB), bytes.slice(MIB..MIB + 5000));
}
