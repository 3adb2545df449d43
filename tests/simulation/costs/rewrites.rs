//! Overwrites in a full cluster without a repair reserve, by clients that do not buffer.

use super::*;

fn write_call(ino: InodeId, at: WriteAt, bytes: Bytes) -> Call {
    Call::Write { ino, at, bytes, kill_privileges: false }
}

/// A full cluster, and a file in it.
struct Full {
    cluster: Cluster,
    writer: Pid,
    ino: InodeId,
    expected: Vec<u8>,
}

impl Full {
    /// `prepare` returns the file's content.
    fn new(prepare: impl FnOnce(&mut Cluster, Pid, InodeId) -> Bytes) -> Self {
        let mut cluster = Cluster::with_memory(1, vec![""; 2], 32 << 20);
        let writer = cluster.client();
        let [ino, ballast] = [(); 2].map(|()| cluster.create(writer).0);
        let expected = prepare(&mut cluster, writer, ino).to_vec();
        for length in [MIB, MIB / 32] {
            loop {
                let bytes = content(cluster.run.world.random.next(), length);
                if let Err(status) =
                    cluster.run.call(writer, write_call(ballast, WriteAt::End, bytes))
                {
                    assert_eq!(status, Status::NoSpace);
                    break;
                }
            }
        }
        Full { cluster, writer, ino, expected }
    }

    fn with_data(length: usize) -> Self {
        Full::new(|cluster, writer, ino| {
            let bytes = content(1, length);
            cluster.write(writer, ino, 0, &bytes);
            bytes
        })
    }

    fn send(&mut self, client: Pid, offset: usize, length: usize) -> u64 {
        let bytes = content(self.cluster.run.world.random.next(), length);
        self.expected[offset..][..length].copy_from_slice(&bytes);
        self.cluster.run.send(client, write_call(self.ino, WriteAt::Offset(offset as u64), bytes))
    }

    fn wait(&mut self, tokens: impl IntoIterator<Item = u64>) {
        tokens.into_iter().for_each(|token| assert_eq!(self.cluster.run.wait(token).err(), None));
    }

    fn check(mut self) {
        let reader = self.cluster.client();
        assert!(self.cluster.read(reader, self.ino, 0, 32 * MIB) == self.expected);
    }
}

#[test]
fn overwrite_may_be_larger_than_all_free_memory() {
    let mut full = Full::with_data(20 * MIB);
    let token = full.send(full.writer, 12_345, 19 * MIB);
    full.wait([token]);
    full.check();
}

#[test]
fn concurrent_small_writes_share_a_rewrite() {
    let mut full = Full::with_data(4 * MIB);
    let before = full.cluster.sent(full.writer, "Put").bytes;
    let tokens = Vec::from_iter((0..512).map(|n| full.send(full.writer, n * 8192, 4096)));
    full.wait(tokens);
    // Each of two replicas is sent before and after its grant, and a slot may take two rewrites.
    let sent = full.cluster.sent(full.writer, "Put").bytes - before;
    assert!(sent <= 8 * 4 * MIB as u64, "{sent}");
    full.check();
}

/// They compete for each slot, and for the memory that nodes keep for granted uploads.
#[test]
fn many_clients_overwrite_at_once() {
    for length in [100_000, 400_000, 700_000, MIB] {
        let mut full = Full::with_data(10 * MIB);
        let clients = [(); 8].map(|()| full.cluster.client());
        let sends = clients.into_iter().enumerate();
        let tokens =
            Vec::from_iter(sends.map(|(n, client)| full.send(client, 777 + n * length, length)));
        full.wait(tokens);
        full.check();
    }
}

/// The chunks of odd-sized appends reach into the next slot.
#[test]
fn appended_data_can_be_overwritten() {
    let mut full = Full::new(|cluster, writer, ino| {
        let bytes = content(1, 8 * MIB);
        for part in bytes.chunks(320 << 10) {
            cluster.call(writer, write_call(ino, WriteAt::End, bytes.slice_ref(part)));
        }
        bytes
    });
    for offset in (0..8 * MIB).step_by(MIB / 4) {
        let token = full.send(full.writer, offset, MIB / 8);
        full.wait([token]);
    }
    full.check();
}

/// Buffered pieces of distant slots share a chunk. Beyond `admission::SEARCH_VISITS_MAX`, only the
/// client's search can tell that from sharing with another file.
#[test]
fn pieces_of_a_packed_chunk_can_be_overwritten() {
    const PIECE: usize = 64 << 10;
    for (slot, overwritten) in [(1000, 0), (100_000, 0), (100_000, 1)] {
        let offsets = [0, slot << 20];
        let mut pieces = [content(7, PIECE), content(8, PIECE)];
        let Full { mut cluster, writer, ino, .. } = Full::new(|cluster, _, ino| {
            let mount = cluster.writeback_client();
            // Repeated writes get the delegation.
            for seed in 0..8 {
                cluster.write(mount, ino, 0, &content(seed, PIECE));
            }
            cluster.write(mount, ino, offsets[1], &pieces[1]);
            cluster.call(mount, Call::Sync { ino });
            cluster.call(mount, Call::EndSession);
            Bytes::new()
        });
        pieces[overwritten] = content(9, PIECE);
        cluster.write(writer, ino, offsets[overwritten], &pieces[overwritten]);
        for (offset, piece) in offsets.into_iter().zip(pieces) {
            assert!(cluster.read(writer, ino, offset, PIECE) == piece);
        }
    }
}

/// Each chunk has a piece of every slot, and the file is much larger than all headroom.
#[test]
fn file_that_was_written_by_columns_can_be_overwritten() {
    const SLOTS: usize = 12;
    crate::with_seeds(3, |seed| {
        let piece = [64 << 10, 50_001, 20_000][seed as usize % 3];
        let mut full = Full::new(|cluster, _, ino| {
            let mount = cluster.writeback_client();
            let bytes = content(1, SLOTS * MIB);
            for column in (0..MIB).step_by(piece) {
                for at in (column..bytes.len()).step_by(MIB) {
                    let end = at + piece.min(MIB - column);
                    cluster.write(mount, ino, at as u64, &bytes.slice(at..end));
                }
                cluster.call(mount, Call::Sync { ino });
            }
            cluster.run.world.kill(mount, crate::world::Death::Killed);
            cluster.run.run_for(15 * SECOND);
            bytes
        });
        let mut random = dfs_proto::random::Random::new(seed);
        let length = [100_000, 300_000, MIB][random.below(3) as usize];
        let clients = [(); 3].map(|()| full.cluster.client());
        let mut offsets = Vec::from_iter((0..=SLOTS * MIB - length).step_by(length));
        offsets.sort_by_cached_key(|_| random.next());
        offsets.truncate(offsets.len() / 2);
        for offsets in offsets.chunks(clients.len()) {
            let sends = clients.into_iter().zip(offsets);
            let tokens = Vec::from_iter(sends.map(|(client, at)| full.send(client, *at, length)));
            full.wait(tokens);
        }
        full.check();
    });
}

/// With 690 pieces, a split takes several commits.
#[test]
fn scattered_copy_of_a_removed_file_can_be_overwritten() {
    const PIECE: usize = 1500;
    for count in [400, 690] {
        let bytes = content(1, count * PIECE);
        let Full { mut cluster, writer, ino, .. } = Full::new(|cluster, writer, to| {
            let (from, _) = cluster.create(writer);
            cluster.write(writer, from, 0, &bytes);
            let (length, kill_privileges) = (PIECE as u64, false);
            for n in 0..count as u64 {
                let (from_offset, to_offset) = (n * length, n << 20);
                let copy = Call::Copy { from, from_offset, to, to_offset, length, kill_privileges };
                cluster.call(writer, copy);
            }
            cluster.write(writer, from, 0, &vec![0; bytes.len()].into());
            Bytes::new()
        });
        let new = |n| content(2 + n, PIECE);
        (0..count as u64).step_by(2).for_each(|n| cluster.write(writer, ino, n << 20, &new(n)));
        let source = dfs_proto::types::ChunkHash::of(&bytes);
        assert!(cluster.run.namespace().chunk_locations().all(|chunk| chunk.hash != source));
        for (n, old) in (0..).zip(bytes.chunks(PIECE)) {
            let found = cluster.read(writer, ino, n << 20, PIECE);
            assert!(if n % 2 == 0 { found == new(n) } else { found == old }, "piece {n}");
        }
    }
}

/// A mapping writes whole pages, which must not fill the holes beside a narrow column.
#[test]
fn zeros_around_overwritten_bytes_take_no_space() {
    let column = |seed: u64| {
        let mut bytes = content(seed, 12 * MIB).to_vec();
        bytes.chunks_mut(8192).for_each(|row| row[8..].fill(0));
        bytes.truncate(12 * MIB - 8184);
        bytes
    };
    let mut full = Full::new(|cluster, writer, ino| {
        for (n, row) in (0..).zip(column(1).chunks(8192)) {
            cluster.write(writer, ino, n * 8192, &row[..8].to_vec().into());
        }
        column(2).into()
    });
    let mut tokens = Vec::new();
    for (n, row) in (0..).zip(full.expected.chunks(8192)) {
        let page = row[..row.len().min(4096)].to_vec().into();
        let call = write_call(full.ino, WriteAt::Offset(n * 8192), page);
        tokens.push(full.cluster.run.send(full.writer, call));
    }
    full.wait(tokens);
    assert!(full.cluster.run.namespace().spare() > 0);
    full.check();
}

#[test]
fn own_data_beside_shared_data_can_be_overwritten() {
    let mut full = Full::new(|cluster, writer, ino| {
        let mut bytes = content(1, 8 * MIB).to_vec();
        for file in [ino, cluster.create(writer).0] {
            cluster.write(writer, file, 0, &bytes.clone().into());
        }
        for offset in (0..8 * MIB).step_by(MIB) {
            let own = content(2 + offset as u64, MIB / 2);
            cluster.write(writer, ino, offset as u64, &own);
            bytes[offset..][..own.len()].copy_from_slice(&own);
        }
        bytes.into()
    });
    for offset in (0..8 * MIB).step_by(MIB) {
        let token = full.send(full.writer, offset, MIB / 4);
        full.wait([token]);
    }
    full.check();
}

#[test]
fn preallocated_array_keeps_its_space_when_filled_with_a_constant() {
    for length in [MIB, 300_000] {
        let mut full = Full::new(|cluster, writer, ino| {
            let range = ByteRange { offset: 0, length: 8 * MIB as u64 };
            let mode = AllocateMode::Reserve { keep_size: false };
            cluster.call(writer, Call::Allocate { ino, range, mode, kill_privileges: false });
            let ones = Bytes::from(vec![1; 8 * MIB]);
            cluster.write(writer, ino, 0, &ones);
            ones
        });
        for offset in (0..8 * MIB).step_by(length) {
            let token = full.send(full.writer, offset, length.min(8 * MIB - offset));
            full.wait([token]);
        }
        full.check();
    }
}

#[test]
fn appends_fill_space_beyond_the_end() {
    let mut full = Full::new(|cluster, writer, ino| {
        let range = ByteRange { offset: 0, length: 24 * MIB as u64 };
        let mode = AllocateMode::Reserve { keep_size: true };
        cluster.call(writer, Call::Allocate { ino, range, mode, kill_privileges: false });
        content(1, 24 * MIB)
    });
    for part in full.expected.chunks(528_384) {
        full.cluster.call(full.writer, write_call(full.ino, WriteAt::End, part.to_vec().into()));
    }
    full.check();
}

#[test]
fn overwrite_of_a_copy_is_refused_at_once_and_takes_no_headroom() {
    let mut full = Full::new(|cluster, writer, to| {
        let (from, _) = cluster.create(writer);
        let bytes = content(1, 2 * MIB);
        cluster.write(writer, from, 0, &bytes);
        let (length, kill_privileges) = (bytes.len() as u64, false);
        cluster.call(
            writer,
            Call::Copy { from, from_offset: 0, to, to_offset: 0, length, kill_privileges },
        );
        bytes
    });
    let began = full.cluster.run.world.now;
    for length in [MIB / 16, MIB] {
        let call = write_call(full.ino, WriteAt::Offset(0), content(2, length));
        assert_eq!(full.cluster.run.call(full.writer, call).err(), Some(Status::NoSpace));
    }
    assert!(full.cluster.run.world.now - began < SECOND);
    full.check();
}
