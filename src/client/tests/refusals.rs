//! Tests of how long changes to data wait: for `op_timeout` while their fate is unknown, but only
//! briefly for space.

use dfs_proto::wire::namespace::AllocateMode;

use super::*;
use crate::timeouts::Timeouts;

/// Makes a call that must fail. Returns its error, and its duration rounded to seconds.
fn failure(world: &mut World, op_timeout: u64, call: Call) -> (Status, u64) {
    world.core.cluster.io.timeouts = Timeouts::new(Duration::from_secs(op_timeout));
    let began = world.now;
    let status = world.call(call).expect_err("the call must fail");
    (status, world.now.since(began).as_secs_f64().round() as u64)
}

fn chunk_write() -> Call {
    write_to(INO, WriteAt::Offset(0), vec![1; 20_000])
}

#[test]
fn only_unknown_outcomes_take_the_whole_timeout() {
    let range = ByteRange { offset: 0, length: 10 };
    let punch =
        Call::Allocate { ino: INO, range, mode: AllocateMode::Punch, kill_privileges: false };
    for timeout in [5, 10, 120] {
        let table = [
            (chunk_write(), Status::MissingReceipts, Status::MissingReceipts, timeout),
            (chunk_write(), Status::Busy, Status::Busy, timeout),
            (chunk_write(), Status::FreeingSpace, Status::NoSpace, timeout.min(10)),
            (chunk_write(), Status::NoSpace, Status::NoSpace, 0),
            (chunk_write(), Status::QuotaExceeded, Status::QuotaExceeded, 0),
            (punch.clone(), Status::Busy, Status::Busy, timeout),
            (punch.clone(), Status::FreeingSpace, Status::NoSpace, timeout.min(10)),
        ];
        for (call, refusal, error, seconds) in table {
            let mut world = World::new();
            world.refusals = vec![refusal; 10_000];
            assert_eq!(failure(&mut world, timeout, call), (error, seconds), "{refusal}");
        }
    }
}

/// Other clients may have appended whole slots since this one last wrote.
#[test]
fn refused_append_compacts_the_slot_at_the_current_end() {
    let mut world = World::new();
    world.write(WriteAt::End, b"first").unwrap();
    world.files.get_mut(&INO).unwrap().size = 3 * limits::SLOT_BYTES + 5;
    world.refusals = vec![Status::Busy];

    world.write(WriteAt::End, b"second").unwrap();

    let queried = world.log.iter().find_map(|(_, request)| match request {
        Request::Query(Query::Extents { range, .. }) => Some(range.offset),
        _ => None,
    });
    assert_eq!(queried, Some(3 * limits::SLOT_BYTES));
}

#[test]
fn sync_reports_lack_of_space_long_before_the_timeout() {
    let (mut world, ino) = World::with_file();
    world.call(write_to(ino, WriteAt::Offset(0), b"bytes")).unwrap();
    world.refusals = vec![Status::FreeingSpace; 10_000];

    assert_eq!(failure(&mut world, 120, Call::Sync { ino }), (Status::NoSpace, 10));
}

#[test]
fn upload_waits_for_unreachable_nodes_but_not_for_full_ones() {
    let mut world = World::new();
    world.nodes.iter_mut().for_each(|node| node.full = true);
    // The leader grants space, so the client gives the nodes time to free it.
    assert_eq!(failure(&mut world, 120, chunk_write()), (Status::NoSpace, 13));
    world.space_available = 0;
    assert_eq!(failure(&mut world, 120, chunk_write()), (Status::NoSpace, 0));

    let mut world = World::new();
    world.kill(1);
    world.kill(2);
    assert_eq!(failure(&mut world, 120, chunk_write()), (Status::Unavailable, 120));
}
