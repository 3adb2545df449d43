//! Tests that the writeback of memory-mapped pages can always use the space reserved for it, even
//! on a full cluster. An application that writes through a mapping has no way to receive `ENOSPC`.

use super::metadata::name;
use super::writeback::{COMMITTED_AFTER, is_commit, is_write_through, write_at};
use super::*;

const MIB: usize = 1 << 20;

fn reserve(bytes: usize) -> Call {
    Call::ReserveMapped { bytes: bytes as u64 }
}

/// The write queues behind a call that waits for the file's dirty data to be committed. No other
/// call may take the write's reserved space meanwhile.
#[test]
fn space_is_kept_while_write_is_blocked() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"dirty");
    world.space_available = 200_000;
    while world.call(reserve(32 << 10)).is_ok() {}
    while world.call(reserve(4096)).is_ok() {}
    world.space_available = 0;
    world.held_replies = Some(Vec::new());
    let change = world.submit(touch(ino));
    world.core.free_mapped(32 << 10);
    let stored = random_bytes(32 << 10, 1);
    let another = world.next_token + 1;
    let write = world.submit(write_at(ino, 0, &stored));
    world.submit(reserve(32 << 10));
    world.release_replies();
    world.wait(change).unwrap();
    world.wait(write).unwrap();
    assert!(matches!(world.wait(another), Err(Status::NoSpace)));
    world.run_for(COMMITTED_AFTER);
    assert_eq!(world.committed(ino), stored);
}

/// The kernel does not repeat a failed writeback, so the write must not time out with the call that
/// it has queued behind.
#[test]
fn write_overtakes_a_call_that_waits_for_full_nodes() {
    let (mut world, ino) = World::with_file();
    let bytes = random_bytes(MIB, 1);
    let (dirty, stored) = bytes.split_at(MIB - 4096);
    world.put(ino, 0, dirty);
    world.call(reserve(4096)).unwrap();
    world.nodes.iter_mut().for_each(|node| node.full = true);
    let locate = world.submit(Call::Locate { ino, range: ByteRange { offset: 0, length: 1 } });
    world.core.free_mapped(4096);
    world.call(write_at(ino, dirty.len() as u64, stored)).unwrap();
    assert!(matches!(world.wait(locate), Err(Status::TimedOut)));
    world.nodes.iter_mut().for_each(|node| node.full = false);
    world.call(Call::Sync { ino }).unwrap();
    assert!(world.committed(ino) == bytes);
}

/// The kernel writes back faster than the client commits.
#[test]
fn space_is_kept_while_write_buffer_is_full() {
    let (mut world, ino) = World::with_file();
    let count = 3 * limits::WRITEBACK_BYTES_MAX / MIB;
    world.call(reserve(count * MIB)).unwrap();
    world.space_available = 0;
    let writes: Vec<u64> = (0..count)
        .map(|n| {
            world.core.free_mapped(MIB as u64);
            world.submit(write_at(ino, (n * MIB) as u64, random_bytes(MIB, n as u64)))
        })
        .collect();
    for write in writes {
        world.wait(write).unwrap();
    }
    assert_eq!(world.count(is_write_through), 0);
}

/// A write can be buffered only if the client knows the file's attributes. The test makes them
/// unknown by dropping a commit's reply. The reply to the retry is not cached, because it may
/// predate another session's change.
#[test]
fn space_is_kept_while_attributes_are_unknown() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"dirty");
    world.replies_to_drop = 1;
    world.call(Call::Sync { ino }).unwrap();
    assert!(world.count(is_commit) > 1, "the dropped reply must cause a retry");
    world.call(reserve(4096)).unwrap();
    world.space_available = 0;
    world.core.free_mapped(4096);
    world.call(write_at(ino, 0, random_bytes(4096, 1))).unwrap();
    assert_eq!(world.count(is_write_through), 0);
}

/// A write that bypasses the buffer must wait for the buffered writes. Otherwise their older data
/// would be committed over it.
#[test]
fn write_through_fallback_follows_buffered_writes() {
    let (mut world, ino) = World::with_file();
    world.call(reserve(4096)).unwrap();
    world.put(ino, 0, b"old, old");
    world.held_replies = Some(Vec::new());
    // The attributes are unknown while the unlink is in flight.
    let unlink = world.submit(Call::Op(Op::Unlink { parent: DIRECTORY, name: name("f") }));
    let write = world.submit(write_at(ino, 0, b"new"));
    world.drain();
    let (link, frame) = world.held_replies.as_mut().unwrap().pop().unwrap();
    world.deliver(link, frame);
    world.release_replies();
    world.wait(unlink).unwrap();
    world.wait(write).unwrap();
    world.run_for(COMMITTED_AFTER);
    assert_eq!(world.committed(ino), b"new, old");
}

/// While a mapped page is written back, ordinary writes are waiting for a reservation that will be
/// refused. They must not take the page's space.
#[test]
fn space_is_kept_while_other_write_reserves() {
    let (mut world, ino) = World::with_file();
    world.space_available = 200_000;
    while world.call(reserve(4096)).is_ok() {}
    world.space_available = 0;
    world.run_for(limits::RESERVE_PAUSE);
    world.held_replies = Some(Vec::new());
    let unreserved = |at| write_at(ino, at, random_bytes(8192, at));
    world.submit(unreserved(1 << 20));
    world.core.free_mapped(4096);
    let stored = world.submit(write_at(ino, 0, random_bytes(4096, 1)));
    world.submit(unreserved(2 << 20));
    world.release_replies();
    world.wait(stored).unwrap();
    world.call(Call::Sync { ino }).unwrap();
    assert_eq!(world.committed(ino), random_bytes(4096, 1));
}

/// A write waits for the file's attributes, and another change invalidates them again before they
/// arrive. In practice, back-to-back compactions cause this.
#[test]
fn space_is_kept_if_change_starts_during_attribute_query() {
    let (mut world, ino) = World::with_file();
    world.put(ino, 0, b"dirty");
    world.replies_to_drop = 1;
    world.call(Call::Sync { ino }).unwrap();
    world.call(reserve(4096)).unwrap();
    world.space_available = 0;
    world.held_replies = Some(Vec::new());
    world.core.free_mapped(4096);
    let write = world.submit(write_at(ino, 0, random_bytes(4096, 1)));
    world.drain();
    let change = world.submit(touch(ino));
    world.drain();
    world.release_replies();
    world.wait(change).unwrap();
    world.wait(write).unwrap();
    world.call(Call::Sync { ino }).unwrap();
    assert_eq!(world.committed(ino), random_bytes(4096, 1));
}
