//! What it costs to read parts of a large file: tensors, samples and columns.

use std::ops::Range;

use super::*;

const ROUND_TRIP: u64 = 40 * MILLISECOND;
const PAGE: usize = 4096;
/// The kernel's read-ahead window, and so the size of its requests for a mapped file.
const WINDOW: usize = 256 << 10;

#[derive(Debug)]
struct Cost {
    round_trips: u64,
    queries: u64,
    fetches: u64,
    bytes: usize,
}

struct File {
    cluster: Cluster,
    ino: InodeId,
    bytes: Bytes,
}

impl File {
    fn new(mebibytes: usize) -> File {
        let (mut cluster, _, ino) = read_ahead::cold_file(mebibytes);
        let mut bytes = content(1, MIB).repeat(mebibytes);
        for (index, slot) in (0u64..).zip(bytes.chunks_mut(MIB)) {
            slot[..8].copy_from_slice(&index.to_le_bytes());
        }
        cluster.run.world.network.speed.latency_ns = ROUND_TRIP / 2;
        File { cluster, ino, bytes: bytes.into() }
    }

    /// Reads the ranges one after another, in requests of `piece` bytes.
    fn read(&mut self, ranges: impl IntoIterator<Item = Range<usize>>, piece: usize) -> Cost {
        let pieces = |Range { start, end }: Range<usize>| {
            (start..end).step_by(piece).map(move |at| at..end.min(at + piece))
        };
        self.read_concurrently(&Vec::from_iter(ranges.into_iter().flat_map(pieces)), 1)
    }

    /// Reads and checks the ranges with a new client, `threads` at a time.
    fn read_concurrently(&mut self, ranges: &[Range<usize>], threads: usize) -> Cost {
        let (ino, reader) = (self.ino, self.cluster.caching_client());
        self.cluster.call(reader, Call::Query(Query::Attributes { ino }));
        let call = |range: &Range<usize>| {
            let range = ByteRange { offset: range.start as u64, length: range.len() as u64 };
            Call::Read { ino, range }
        };

        let mut round_trips = 0;
        let load = self.cluster.load(&[reader], |Cluster { run, .. }| {
            let began = run.world.now;
            for batch in ranges.chunks(threads) {
                let calls = Vec::from_iter(batch.iter().map(|range| run.send(reader, call(range))));
                for (call, range) in calls.into_iter().zip(batch) {
                    let Ok(Reply::Bytes(bytes)) = run.wait(call) else { panic!("{range:?}") };
                    assert!(bytes == self.bytes[range.clone()], "wrong data in {range:?}");
                }
            }
            round_trips = (run.world.now - began) / ROUND_TRIP;
            run.run_for(SECOND);
        });

        let fetches = self.cluster.sent(reader, "Get").frames;
        let bytes = load.data_bytes as usize;
        let cost = Cost { round_trips, queries: load.requests, fetches, bytes };
        println!("{cost:?}");
        cost
    }

    /// Distinct records in random order.
    fn sample(&self, count: usize, length: usize) -> Vec<Range<usize>> {
        let mut random = Random::new(1);
        let mut numbers = Vec::from_iter(0..self.bytes.len() / length);
        numbers.sort_by_cached_key(|_| random.next());
        numbers[..count].iter().map(|number| number * length..(number + 1) * length).collect()
    }
}

/// The tensors of a transformer with four layers, in the order of use. The file has them in the
/// order of their names.
fn tensors() -> impl Iterator<Item = Range<usize>> {
    let layer = [24..28, 18..20, 28..30, 20..24, 6..12, 12..18, 0..6];
    (0..120).step_by(30).flat_map(move |base| {
        layer.clone().map(|tensor| (base + tensor.start) * MIB..(base + tensor.end) * MIB)
    })
}

#[test]
fn models_load_in_few_round_trips() {
    let mut file = File::new(120);

    let by_layer = file.read(tensors(), WINDOW);
    assert!(by_layer.round_trips <= 25 && by_layer.bytes <= 121 * MIB, "{by_layer:?}");

    let quarter = |all: Range<usize>| all.start + all.len() / 4..all.start + all.len() / 2;
    let one_rank = file.read(tensors().map(quarter), WINDOW);
    assert!(one_rank.round_trips <= 55 && one_rank.bytes <= 45 * MIB, "{one_rank:?}");
}

#[test]
fn no_byte_is_fetched_twice() {
    let mut file = File::new(24);
    let size = file.bytes.len();

    let shuffled = file.read(file.sample(20, 1_200_000), WINDOW);
    assert!(shuffled.bytes <= size + size / 100, "{shuffled:?}");

    let overlapping = file.read_concurrently(&overlapping_ranges(size), 16);
    assert!(overlapping.bytes <= size + size / 100, "{overlapping:?}");
}

fn overlapping_ranges(size: usize) -> Vec<Range<usize>> {
    let mut random = Random::new(2);
    let range = |number: usize| {
        let start = random.below(size as u64) as usize;
        start..size.min(start + (3000 << (number % 10)))
    };
    (0..300).map(range).collect()
}

#[test]
fn reads_keep_their_pieces_when_the_cache_evicts_them() {
    let mut file = File::new(4);
    file.cluster.run.world.cache_bytes = Some(MIB);

    let cost = file.read_concurrently(&overlapping_ranges(4 * MIB), 16);
    assert!(cost.queries <= 16, "a read had to start again: {cost:?}");
}

#[test]
fn a_record_takes_about_one_round_trip() {
    const RECORD: usize = 25 * PAGE;
    let mut file = File::new(64);

    for cache_bytes in [256 * MIB, 16 * MIB] {
        file.cluster.run.world.cache_bytes = Some(cache_bytes);
        let cost = file.read(file.sample(100, RECORD), PAGE);
        assert!(cost.round_trips <= 130 && cost.bytes <= 125 * RECORD, "{cost:?}");
    }
}

/// For a mapped record, the kernel requests the window around it, and then the next one.
#[test]
fn nothing_is_added_to_the_kernels_guesses() {
    let mut file = File::new(96);
    let windows = |record: Range<usize>| record.start + WINDOW / 2..record.start + 5 * WINDOW / 2;

    let cost = file.read(file.sample(40, 2 * MIB).into_iter().map(windows), WINDOW);
    assert!(cost.round_trips <= 50 && cost.bytes <= 42 * 2 * WINDOW, "{cost:?}");
}

#[test]
fn columns_of_a_narrow_matrix_are_read_ahead() {
    let mut file = File::new(8);

    for row in [16 << 10, 20_000, 32 << 10, 64 << 10] {
        let starts = (0..8 * MIB / row).map(|index| index * row + 3 * row / 8);
        let cost = file.read(starts.map(|start| start..start + row / 8), row);
        assert!(cost.round_trips <= 25 && cost.fetches <= 64, "rows of {row}: {cost:?}");
    }
}

#[test]
fn random_and_backward_reads_fetch_what_they_need_and_ask_the_leader_once() {
    const GROUP: usize = limits::VERIFY_GROUP_BYTES;
    let mut file = File::new(64);
    file.cluster.run.world.cache_bytes = Some(16 * MIB);

    let random = file.read(file.sample(500, PAGE), PAGE);
    assert!(random.bytes <= 510 * GROUP && random.queries == 1, "{random:?}");

    let backward = file.read((10..30).rev().map(|slot| slot * MIB..(slot + 1) * MIB), MIB);
    assert!(backward.bytes < 21 * MIB && backward.queries == 1, "{backward:?}");
}

#[test]
fn nearby_reads_of_a_file_that_exceeds_the_cache_fetch_no_gaps() {
    const GROUP: usize = limits::VERIFY_GROUP_BYTES;
    let mut file = File::new(32);
    file.cluster.run.world.cache_bytes = Some(16 * MIB);
    let page_in = |group: usize| group * GROUP..group * GROUP + PAGE;

    let strided = file.read((0..200).map(|index| page_in(100 + 4 * index)), PAGE);
    assert!(strided.bytes <= 210 * GROUP, "{strided:?}");

    let cluster = |base: usize| (0..24).map(move |index| page_in(base + index * 27 % 64));
    let clustered = file.read([900, 300, 1500, 600].into_iter().flat_map(cluster), PAGE);
    assert!(clustered.bytes <= 100 * GROUP, "{clustered:?}");
}

/// The ranks of one host read adjacent blocks, and then skip those of the other hosts.
#[test]
fn a_host_fetches_little_of_the_other_hosts_blocks() {
    const RANKS: usize = 32;
    const BLOCK: usize = 128 << 10;
    let mut file = File::new(96);
    let block = |number: usize| number * BLOCK..(number + 1) * BLOCK;
    let round = |round| (0..RANKS).map(move |rank| block(3 * RANKS * round + rank * 13 % RANKS));

    let cost = file.read_concurrently(&Vec::from_iter((0..8).flat_map(round)), RANKS);
    assert!(cost.bytes <= 10 * RANKS * BLOCK, "{cost:?}");
}
