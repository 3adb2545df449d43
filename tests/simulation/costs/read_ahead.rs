//! Read-ahead: the bytes fetched for short reads, and the round trips that long reads take.

use super::*;

/// A cluster with one file, and a caching client that has not read it.
pub(super) fn cold_file(mebibytes: usize) -> (Cluster, Pid, InodeId) {
    let mut cluster = Cluster::with_memory(1, vec![""; 3], 1 << 30);
    let writer = cluster.client();
    let (ino, _) = cluster.create(writer);
    let mut bytes = content(1, MIB).to_vec();
    for index in 0..mebibytes {
        bytes[..8].copy_from_slice(&(index as u64).to_le_bytes());
        cluster.write(writer, ino, (index * MIB) as u64, &Bytes::copy_from_slice(&bytes));
    }
    let reader = cluster.caching_client();
    (cluster, reader, ino)
}

#[test]
fn two_adjacent_reads_fetch_little_more_than_their_size() {
    let (mut cluster, reader, ino) = cold_file(32);
    for (index, length) in [4096, 4096, 4096, 4096, 64 << 10, 256 << 10].into_iter().enumerate() {
        let before = cluster.sent_by_all("Bytes").bytes;
        let offset = index * (5 * MIB + 4096);
        cluster.read(reader, ino, offset as u64, length);
        cluster.read(reader, ino, (offset + length) as u64, length);
        cluster.run.run_for(SECOND);
        let fetched = cluster.sent_by_all("Bytes").bytes - before;
        assert!(fetched <= 4 * 2 * length as u64 + 1024, "{fetched} bytes for 2 x {length}");
    }
}

#[test]
fn sequential_reads_take_few_round_trips() {
    const ROUND_TRIP: u64 = 40 * MILLISECOND;
    // With several interleaved readers, each read-ahead window ramps up separately, which adds
    // round trips.
    for (readers, round_trips_max) in [(1, 16), (8, 32)] {
        let (mut cluster, reader, ino) = cold_file(256);
        cluster.run.world.network.speed.latency_ns = ROUND_TRIP / 2;
        let began = cluster.run.world.now;
        for index in 0..256 {
            let chunk = index % readers * (256 / readers) + index / readers;
            let bytes = cluster.read(reader, ino, chunk * MIB as u64, MIB);
            assert_eq!(bytes[..8], chunk.to_le_bytes());
        }
        let round_trips = (cluster.run.world.now - began) / ROUND_TRIP;
        let fetches = cluster.sent(reader, "Get").frames;
        assert!(round_trips <= round_trips_max, "{readers} readers: {round_trips} round trips");
        assert!(fetches <= 256, "{readers} readers: {fetches} fetches");
    }
}

/// Reads a block in the pieces that the kernel would request.
fn read_block(cluster: &mut Cluster, reader: Pid, ino: InodeId, offset: usize, length: usize) {
    const PIECE: usize = 256 << 10;
    for at in (0..length).step_by(PIECE) {
        cluster.read(reader, ino, (offset + at) as u64, PIECE.min(length - at));
    }
}

/// The allowance would permit twice as much, and 16 MiB more for each rank.
#[test]
fn ranks_fetch_little_of_each_others_blocks() {
    const RANKS: usize = 4;
    let (mut cluster, _, ino) = cold_file(64);
    for block in [600_000, MIB + 4000, 5 * MIB / 2] {
        let ranks = cluster.readers(RANKS);
        let blocks = 64 * MIB / block;
        let load = cluster.load(&ranks, |cluster| {
            for index in 0..blocks {
                read_block(cluster, ranks[index % RANKS], ino, index * block, block);
            }
            cluster.run.run_for(SECOND);
        });
        println!("blocks of {block}: {load:?}");
        assert!(2 * load.data_bytes <= 3 * (blocks * block) as u64, "blocks of {block}: {load:?}");
    }
}

#[test]
fn long_stream_after_short_blocks_still_reads_ahead() {
    const ROUND_TRIP: u64 = 40 * MILLISECOND;
    let (mut cluster, reader, ino) = cold_file(96);
    (1..4).for_each(|index| read_block(&mut cluster, reader, ino, index * 4 * MIB + 4000, MIB));
    cluster.run.world.network.speed.latency_ns = ROUND_TRIP / 2;
    let began = cluster.run.world.now;
    read_block(&mut cluster, reader, ino, 20 * MIB + 4000, 72 * MIB);
    let round_trips = (cluster.run.world.now - began) / ROUND_TRIP;
    assert!(round_trips <= 30, "{round_trips} round trips");
}
