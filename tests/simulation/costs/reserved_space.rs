//! Reserved writes in a full cluster. Chunks are uploaded before the leader checks
//! for space, so the uploads of refused operations compete with them for the nodes' memory.

use super::*;
use crate::with_seeds;

const ROUNDS: usize = 16;
const ROUND_BYTES: usize = 256 << 10;

fn write_call(ino: InodeId, offset: usize, bytes: Bytes) -> Call {
    Call::Write { ino, at: WriteAt::Offset(offset as u64), bytes, kill_privileges: false }
}

/// A cluster in which one client has reserved space for a mapping.
struct Reserved {
    cluster: Cluster,
    writer: Pid,
    ino: InodeId,
}

impl Reserved {
    /// With only two nodes, there is no repair reserve to absorb refused uploads.
    fn new(seed: u64) -> Self {
        let mut cluster = Cluster::with_memory(seed, vec![""; 2], 32 << 20);
        let writer = cluster.writeback_client();
        let (ino, _) = cluster.create_for_writeback(writer);
        cluster.call(writer, Call::ReserveMapped { bytes: (ROUNDS * ROUND_BYTES) as u64 });
        let world = &cluster.run.world;
        let now = world.processes[&writer].clock.local(world.now);
        let mut reserved = Reserved { cluster, writer, ino };
        assert!(reserved.core().keep_exclusive_write(now, ino));
        reserved
    }

    fn core(&mut self) -> &mut dfs_client::Core {
        match &mut self.cluster.run.world.processes.get_mut(&self.writer).unwrap().program {
            Program::Client(core) => core,
            _ => unreachable!("the writer is a client"),
        }
    }
}

/// A client that always has a write of new data in flight.
struct Filler {
    client: Pid,
    ino: InodeId,
    length: usize,
    offset: usize,
    pending: Option<u64>,
    was_refused: bool,
}

impl Filler {
    fn new(cluster: &mut Cluster, length: usize) -> Self {
        let client = cluster.client();
        let (ino, _) = cluster.create(client);
        Filler { client, ino, length, offset: 0, pending: None, was_refused: false }
    }

    fn poll(&mut self, run: &mut Run) {
        if let Some(token) = self.pending.take_if(|token| run.is_complete(*token))
            && let Err(status) = run.wait(token)
        {
            assert_eq!(status, Status::NoSpace);
            self.was_refused = true;
        }
        if self.pending.is_none() {
            let bytes = content(run.world.random.next(), self.length);
            self.pending = Some(run.send(self.client, write_call(self.ino, self.offset, bytes)));
            self.offset += self.length;
        }
    }
}

/// Two fragmented files share their chunks, so compacting a slot would free nothing.
#[test]
fn readers_start_no_compactions_that_cannot_fit() {
    const PIECE: usize = (64 << 10) - TRAILER;
    // Long pieces alone would not be worth a compaction.
    const TRAILER: usize = 16;
    let mut reserved = Reserved::new(1);
    let cluster = &mut reserved.cluster;
    let filler = cluster.client();
    let files = [(); 2].map(|()| cluster.create(filler).0);
    let mut size = 0;
    while files.iter().all(|&ino| {
        [(size, PIECE), (size + PIECE, TRAILER)].into_iter().all(|(at, length)| {
            cluster.run.call(filler, write_call(ino, at, content(at as u64 + 2, length))).is_ok()
        })
    }) {
        size += PIECE + TRAILER;
    }
    let reader = cluster.client();
    for _ in 0..3 {
        cluster.read(reader, files[0], 0, size / MIB * MIB);
        cluster.run.run_for(10 * SECOND);
    }
    assert_eq!(cluster.sent(reader, "Put"), Sent::default());
    assert_eq!(cluster.locate(reader, files[0]).extents[0].length, PIECE as u64);

    // With space, the next client to fetch the layout does compact.
    reserved.core().free_mapped((ROUNDS * ROUND_BYTES) as u64);
    let cluster = &mut reserved.cluster;
    cluster.run.run_for(10 * SECOND);
    let reader = cluster.client();
    cluster.read(reader, files[0], 0, MIB);
    cluster.run.run_for(10 * SECOND);
    assert!(cluster.locate(reader, files[0]).extents.iter().any(|it| it.length == MIB as u64));
}

/// Other programs keep writing although they get `ENOSPC`.
#[test]
fn refused_writes_do_not_starve_reserved_ones() {
    with_seeds(6, |seed| {
        let mut reserved = Reserved::new(seed);
        let Reserved { writer, ino, .. } = reserved;
        let length = [MIB, MIB / 4][seed as usize % 2];
        let mut fillers = [(); 4].map(|()| Filler::new(&mut reserved.cluster, length));
        let mut step = |run: &mut Run| {
            fillers.iter_mut().for_each(|filler| filler.poll(run));
            run.run_for(20 * MILLISECOND);
        };
        let bytes = content(1, ROUNDS * ROUND_BYTES);
        for at in (0..bytes.len()).step_by(ROUND_BYTES) {
            reserved.cluster.run.run_for(700 * MILLISECOND);
            (0..5).for_each(|_| step(&mut reserved.cluster.run));
            reserved.core().free_mapped(ROUND_BYTES as u64);
            let cluster = &mut reserved.cluster;
            cluster.write(writer, ino, at as u64, &bytes.slice(at..at + ROUND_BYTES));
            let sync = cluster.run.send(writer, Call::Sync { ino });
            while !cluster.run.is_complete(sync) {
                step(&mut cluster.run);
            }
            assert_eq!(cluster.run.wait(sync).map(drop), Ok(()), "at {at}");
        }
        assert!(fillers.iter().all(|filler| filler.was_refused));
        assert!(reserved.cluster.read(fillers[0].client, ino, 0, bytes.len()) == bytes);
    });
}

/// Nodes round each chunk up to a size class, for which `fallocate` sets no space aside.
#[test]
fn large_odd_sized_writes_fit_into_preallocated_space() {
    for (nodes, part) in [(1, 528_384), (2, 528_384), (2, 1_000_000), (2, 131_073), (2, 70_000)] {
        let mut cluster = Cluster::with_memory(1, vec![""; nodes], 32 << 20);
        let writer = cluster.writeback_client();
        let (ino, _) = cluster.create_for_writeback(writer);
        let length = cluster.leader().namespace().space().available as usize;
        let range = ByteRange { offset: 0, length: length as u64 };
        let mode = AllocateMode::Reserve { keep_size: false };
        cluster.call(writer, Call::Allocate { ino, range, mode, kill_privileges: false });
        let data = content(1, length);
        for offset in (0..length).step_by(part) {
            let call = write_call(ino, offset, data.slice(offset..length.min(offset + part)));
            let written = cluster.run.call(writer, call);
            assert_eq!(written.err(), None, "{part} bytes at {offset}, on {nodes} nodes");
        }
        cluster.call(writer, Call::Sync { ino });
        let reader = cluster.client();
        for (index, expected) in data.chunks(MIB).enumerate() {
            assert!(cluster.read(reader, ino, (index * MIB) as u64, expected.len()) == expected);
        }
    }
}
