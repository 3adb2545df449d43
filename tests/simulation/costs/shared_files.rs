//! Ranks of a parallel job write parts of one file, at unequal speeds. With space and without
//! faults, no call fails or stalls, and data that is written once is uploaded once.

use super::*;

/// Each rank owns one cell of every row.
#[derive(Clone, Copy, Debug)]
struct Matrix {
    cell: usize,
    columns: usize,
    rows: usize,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Write,
    Punch,
    Copy,
    /// Preallocates the whole matrix, which fills every hole with an extent.
    Allocate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pattern {
    /// Goes through the rows once, which adds extents.
    Column,
    /// Keeps changing this row until all columns are done, which adds none.
    Row(usize),
}

#[derive(Debug)]
struct Rank {
    client: Pid,
    change: Change,
    pattern: Pattern,
    pause: u64,
    done: usize,
    call: Option<u64>,
    /// When the call began, or when the next one will.
    began: u64,
}

struct Job {
    cluster: Cluster,
    ino: InodeId,
    /// What copies copy.
    source: InodeId,
    matrix: Matrix,
    ranks: Vec<Rank>,
    expected: Vec<u8>,
}

impl Job {
    fn new(seed: u64, matrix: Matrix) -> Self {
        let mut cluster = Cluster::new(seed, 3);
        let client = cluster.client();
        let [ino, source] = [(); 2].map(|()| cluster.create(client).0);
        cluster.write(client, source, 0, &content(0, matrix.cell));
        cluster.run.run_for(10 * SECOND);
        cluster.run.world.network.speed =
            Speed { latency_ns: MILLISECOND, jitter_ns: MILLISECOND / 2, ns_per_byte: 40 };
        Job { cluster, ino, source, matrix, ranks: Vec::new(), expected: Vec::new() }
    }

    fn add_rank(&mut self, client: Pid, change: Change, pattern: Pattern, pause: u64) {
        self.ranks.push(Rank { client, change, pattern, pause, done: 0, call: None, began: 0 });
    }

    /// Returns the rank's next call, and applies it to the expected data.
    fn next_call(&mut self, column: usize) -> Call {
        let Rank { change, pattern, done, .. } = self.ranks[column];
        let Matrix { cell, columns, rows } = self.matrix;
        let row = if let Pattern::Row(row) = pattern { row } else { done };
        let start = (row * columns + column) * cell;
        let (ino, offset, length, kill_privileges) = (self.ino, start as u64, cell as u64, false);

        self.expected.resize(self.expected.len().max(start + cell), 0);
        let expected = &mut self.expected[start..][..cell];
        match change {
            Change::Write => {
                let bytes = content(self.cluster.run.world.random.next(), cell);
                expected.copy_from_slice(&bytes);
                Call::Write { ino, at: WriteAt::Offset(offset), bytes, kill_privileges }
            }
            Change::Punch => {
                expected.fill(0);
                let range = ByteRange { offset, length };
                Call::Allocate { ino, range, mode: AllocateMode::Punch, kill_privileges }
            }
            Change::Copy => {
                expected.copy_from_slice(&content(0, cell));
                let (from, to_offset) = (self.source, offset);
                Call::Copy { from, from_offset: 0, to: ino, to_offset, length, kill_privileges }
            }
            Change::Allocate => {
                let range = ByteRange { offset: 0, length: (rows * columns * cell) as u64 };
                let mode = AllocateMode::Reserve { keep_size: true };
                Call::Allocate { ino, range, mode, kill_privileges }
            }
        }
    }

    /// Runs until all columns are done. Every call must succeed within two seconds.
    fn run(&mut self) {
        let matrix = self.matrix;
        let has_rows = |rank: &Rank| rank.pattern == Pattern::Column && rank.done < matrix.rows;
        while self.ranks.iter().any(|rank| has_rows(rank) || rank.call.is_some()) {
            let now = self.cluster.run.world.now;
            let is_running = self.ranks.iter().any(has_rows);
            for column in 0..self.ranks.len() {
                let rank = &mut self.ranks[column];
                if let Some(token) = rank.call.take_if(|it| self.cluster.run.is_complete(*it)) {
                    assert_eq!(self.cluster.run.wait(token).err(), None, "{rank:?} in {matrix:?}");
                    (rank.done, rank.began) = (rank.done + 1, now + rank.pause);
                }

                let has_work = rank.pattern != Pattern::Column || has_rows(rank);
                if rank.call.is_some() {
                    assert!(now < rank.began + 2 * SECOND, "{rank:?} stalls in {matrix:?}");
                } else if is_running && has_work && now >= rank.began {
                    let call = self.next_call(column);
                    let rank = &mut self.ranks[column];
                    (rank.call, rank.began) = (Some(self.cluster.run.send(rank.client, call)), now);
                }
            }
            self.cluster.run.run_for(MILLISECOND);
        }

        for rank in &self.ranks {
            self.cluster.call(rank.client, Call::Sync { ino: self.ino });
        }
    }

    fn check_data(&mut self) {
        let reader = self.cluster.client();
        let mut found = self.cluster.read(reader, self.ino, 0, self.expected.len()).to_vec();
        // A hole does not extend the file.
        found.resize(self.expected.len(), 0);
        assert!(found == self.expected, "wrong data from {:?}", self.ranks);
    }
}

/// The slower rank's cells join those of the faster one, so only the latter runs out of extents.
#[test]
fn slower_neighbor_does_not_stall_a_column() {
    let mut job = Job::new(1, Matrix { cell: 256, columns: 4, rows: 700 });
    for pause in [0, 15 * MILLISECOND] {
        let client = job.cluster.client();
        job.add_rank(client, Change::Write, Pattern::Column, pause);
    }

    job.run();
    job.check_data();
}

#[test]
fn no_change_fails_among_ranks_of_unequal_speeds() {
    const CHANGES: [Change; 4] = [Change::Write, Change::Punch, Change::Copy, Change::Allocate];
    crate::with_seeds(24, |seed| {
        let mut random = Random::new(seed);
        let cell = 8 + random.below(300) as usize;
        let mut job = Job::new(seed, Matrix { cell, columns: 6, rows: 560 });
        for column in 0..2 + random.below(4) {
            let (change, pattern) = match column {
                0 => (Change::Write, Pattern::Column),
                1 => (CHANGES[seed as usize % 4], Pattern::Row(0)),
                // Another slot, whose writer may get the whole file's delegation.
                _ if random.chance(1, 3) => (Change::Write, Pattern::Row(MIB / cell / 3)),
                _ => (CHANGES[random.below(3) as usize], Pattern::Column),
            };
            let may_buffer = matches!(change, Change::Write) && random.chance(1, 2);
            let client =
                if may_buffer { job.cluster.writeback_client() } else { job.cluster.client() };
            job.add_rank(client, change, pattern, random.below(8 * MILLISECOND));
        }

        job.run();
        job.check_data();
    });
}

/// Filling the holes would double the extents of a slot that still accepts writes.
#[test]
fn busy_writer_does_not_stall_preallocation() {
    let mut job = Job::new(1, Matrix { cell: 100, columns: 4, rows: 300 });
    let [first, second] = [(); 2].map(|()| job.cluster.client());
    job.add_rank(first, Change::Write, Pattern::Column, 0);
    job.add_rank(second, Change::Write, Pattern::Row(0), 0);
    job.run();

    job.add_rank(first, Change::Allocate, Pattern::Column, 0);
    job.run();
    job.check_data();
}

#[test]
fn interleaved_records_are_uploaded_once() {
    for cell in [limits::INLINE_WRITE_BYTES_MAX + 1, 47_008, 100_000] {
        let mut job = Job::new(1, Matrix { cell, columns: 4, rows: MIB / cell });
        let before = job.cluster.sent_by_all("Put").bytes;
        for column in 0..4 {
            let client = job.cluster.writeback_client();
            job.add_rank(client, Change::Write, Pattern::Column, column * 3 * MILLISECOND);
        }

        job.run();
        // Readers compact, too.
        job.check_data();
        job.cluster.run.run_for(15 * SECOND);

        let per_replica = (job.cluster.sent_by_all("Put").bytes - before) / 2;
        let percent = per_replica * 100 / job.expected.len() as u64;
        assert!((95..=102).contains(&percent), "{percent} % with records of {cell} bytes");
    }
}
