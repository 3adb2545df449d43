//! The pipelined data path: streaming writes, with worker jobs and replies completing out of order.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::types::{ByteRange, InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, WriteAt};

use crate::calls::{create_delegated, create_file, read, write};
use crate::plan::Plan;
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::workers::{WorkerBug, WorkerOptions};
use crate::world::{Death, MILLISECOND, SECOND};

const MIB: usize = 1 << 20;

/// Starts a healthy cluster, and two clients or mounts with writeback.
fn start(seed: u64, mounts: bool, workers: Option<WorkerOptions>) -> (Run, [Pid; 2]) {
    let speed = Speed { latency_ns: 50_000, jitter_ns: 100_000, ns_per_byte: 0 };
    let base = Plan::basic(0).without_faults();
    let nodes = vec![1 << 30; base.nodes.len()];
    let mut run = Run::new(Plan { seed, nodes, clients: 2, mounts, speed, workers, ..base }, None);
    (run.world.caches, run.world.writeback) = (true, true);
    run.form();
    let clients = [run.start_client(0), run.start_client(1)];
    run.run_for(3 * SECOND);
    (run, clients)
}

fn write_at(run: &mut Run, client: Pid, ino: InodeId, offset: usize, bytes: Vec<u8>) {
    let at = WriteAt::Offset(offset as u64);
    let call = Call::Write { ino, at, bytes: bytes.into(), kill_privileges: false };
    run.call(client, call).expect("the stream is stored");
}

fn assert_content(run: &mut Run, client: Pid, ino: InodeId, offset: usize, expected: &[u8]) {
    let range = ByteRange { offset: offset as u64, length: expected.len() as u64 };
    let reply = run.call(client, Call::Read { ino, range });
    assert!(matches!(reply, Ok(Reply::Bytes(bytes)) if bytes == expected), "wrong data: {range:?}");
}

/// A client writes more than its buffer holds, mostly in order, while a node may crash. The client
/// dies right after its `fsync`, and another client must find all the data.
pub fn stream_and_crash(seed: u64, workers: Option<WorkerOptions>) {
    let (mut run, [writer, reader]) = start(seed, false, workers);
    let ino = create_delegated(&mut run, writer, ROOT, "stream", NewKind::File);
    let mut random = Random::new(seed);
    let mut model = Vec::new();
    let mut victim = run.world.nodes().map(|(pid, _)| pid).nth(seed as usize % 5);
    while model.len() < limits::WRITEBACK_BYTES_MAX * 3 / 2 {
        let earlier = model.len().saturating_sub(random.below(8 * MIB as u64) as usize);
        let offset = if random.chance(1, 40) { earlier } else { model.len() };
        let length = 1 + random.below(2 * MIB as u64) as usize;
        let bytes = match random.below(8) {
            fill @ 0..2 => vec![fill as u8; length], // Holes and duplicate chunks.
            _ => random.bytes(length),
        };
        model.resize(model.len().max(offset + length), 0);
        model[offset..offset + length].copy_from_slice(&bytes);
        write_at(&mut run, writer, ino, offset, bytes);
        match random.below(100) {
            0 => assert_content(&mut run, reader, ino, earlier, &model[earlier..]),
            1..4 => assert_content(&mut run, writer, ino, earlier, &model[earlier..]),
            4..6 => victim.take().into_iter().for_each(|node| run.world.kill(node, Death::Killed)),
            6..25 => run.run_for(random.below(MILLISECOND)),
            _ => {}
        }
    }
    run.call(writer, Call::Sync { ino }).expect("the stream is stored");
    run.world.kill(writer, Death::Killed);
    run.run_for(10 * SECOND);
    for (index, expected) in model.chunks(3 * MIB).enumerate() {
        assert_content(&mut run, reader, ino, index * 3 * MIB, expected);
    }
}

/// A delegation is recalled from a mount while a worker still has a read reply to send.
/// Invalidating the pages before that reply would block a thread in the kernel, where even SIGKILL
/// cannot end it.
pub fn recall_during_reply(seed: u64, bug: Option<WorkerBug>) {
    // Short delays, because the mount stops waiting for locked pages after `RECALL_WAIT_MAX`.
    let workers = WorkerOptions { delay_max: Duration::from_millis(2), bug, ..Default::default() };
    let (mut run, [writer, reader]) = start(seed, true, Some(workers));
    for round in 0..20 {
        let ino = create_file(&mut run, writer, &format!("file{round}"));
        let [old, new] = [1, 2].map(|fill| Bytes::from(vec![fill; 12_000]));
        run.call(writer, write(ino, &old)).expect("a write");
        run.run_for(3 * SECOND);
        let range = ByteRange { offset: 0, length: old.len() as u64 };
        let racing = run.send(reader, Call::Read { ino, range });
        run.run_for(round * MILLISECOND / 10);
        run.call(writer, write(ino, &new)).expect("a write");
        run.wait(racing).expect("a read");
        assert_eq!(read(&mut run, reader, ino), new);
    }
    assert_eq!(run.world.mount(reader).early_invalidations, 0, "invalidated locked pages");
}

#[test]
fn synced_streams_survive_the_writer() {
    with_seeds(4, |seed| stream_and_crash(seed, (seed % 4 < 3).then(WorkerOptions::default)));
}

#[test]
fn invalidations_wait_for_unsent_replies() {
    with_seeds(3, |seed| recall_during_reply(seed, None));
}

#[test]
fn one_writer_stores_twelve_mib_per_round_trip() {
    const ROUND_TRIP: u64 = 100 * MILLISECOND;
    const TOTAL_MIB: usize = 384;
    for (length, workers) in [(MIB, None), (MIB / 8, Some(WorkerOptions::default()))] {
        let (mut run, [writer, _]) = start(1, false, workers);
        let ino = create_delegated(&mut run, writer, ROOT, "stream", NewKind::File);
        run.world.network.slow.insert(run.plan.client_host(0), ROUND_TRIP / 2);
        let started = run.world.now;
        for offset in (0..TOTAL_MIB * MIB).step_by(length) {
            write_at(&mut run, writer, ino, offset, (!offset).to_le_bytes().repeat(length / 8));
        }
        run.call(writer, Call::Sync { ino }).expect("an fsync");
        let rate = TOTAL_MIB as f64 * ROUND_TRIP as f64 / (run.world.now - started) as f64;
        println!("writes of {length} bytes: {rate:.1} MiB per round trip");
        assert!(rate >= 12.0);
    }
}
