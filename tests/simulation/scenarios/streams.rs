//! A file that is written as a stream is always a prefix of its data.

use std::collections::VecDeque;

use bytes::Bytes;
use dfs_client::{Call, Reply, WriteStream};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId};
use dfs_proto::wire::namespace::WriteAt;

use crate::calls::create_file;
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

const MIB: usize = 1 << 20;
const WINDOW: usize = 32;

/// Returns three nodes, which are older for some seeds, and two clients without caches.
fn cluster(seed: u64, node_mib: u64) -> (Run, Pid, Pid) {
    let speed = Speed { latency_ns: 50_000, jitter_ns: 100_000, ns_per_byte: 1 };
    let (nodes, drawn) = (vec![node_mib << 20; 3], Plan::basic(seed).without_faults());
    let plan = Plan { nodes, replicas: 2, speed, metadata_nodes: 3, clients: 0, ..drawn };
    let mut run = Run::new(plan, None);
    run.form();
    (run.world.caches, run.world.revoke_after) = (false, None);
    let (writer, reader) = (run.start_client(0), run.start_client(1));
    run.run_for(2 * SECOND);
    (run, writer, reader)
}

/// An application that keeps its window full, even after an error.
struct Writer {
    ino: InodeId,
    stream: WriteStream,
    data: Vec<u8>,
    unsent: VecDeque<Bytes>,
    /// Tokens, and where their pieces end.
    in_flight: VecDeque<(u64, usize)>,
    acknowledged: usize,
    failure: Option<Status>,
    /// How much a reader has verified.
    seen: usize,
}

impl Writer {
    fn new(ino: InodeId, pieces: impl Iterator<Item = Vec<u8>>) -> Writer {
        Writer {
            ino,
            stream: WriteStream::default(),
            data: Vec::new(),
            unsent: pieces.map(Bytes::from).collect(),
            in_flight: VecDeque::new(),
            acknowledged: 0,
            failure: None,
            seen: 0,
        }
    }

    /// Returns whether there is more to do.
    fn advance(&mut self, run: &mut Run, client: Pid) -> bool {
        while let Some(&(token, end)) = self.in_flight.front().filter(|it| run.is_complete(it.0)) {
            self.in_flight.pop_front();
            match (run.wait(token), self.failure) {
                (Ok(_), None) => self.acknowledged = end,
                (Ok(_), Some(status)) => panic!("a piece was committed after {status:?}"),
                (Err(status), first) => self.failure = first.or(Some(status)),
            }
        }
        while self.in_flight.len() < WINDOW
            && let Some(bytes) = self.unsent.pop_front()
        {
            let piece = self.stream.piece(self.ino, self.data.len() as u64, bytes.clone());
            self.data.extend_from_slice(&bytes);
            let token = run.send(client, Call::WritePiece(piece));
            self.in_flight.push_back((token, self.data.len()));
        }
        !self.in_flight.is_empty()
    }

    /// Reads what is new, like `tail -f`.
    fn follow(&mut self, run: &mut Run, reader: Pid) {
        let range = ByteRange { offset: self.seen as u64, length: 64 << 20 };
        if let Ok(Reply::Bytes(bytes)) = run.call(reader, Call::Read { ino: self.ino, range }) {
            assert!(self.data[self.seen..].starts_with(&bytes), "wrong data after {}", self.seen);
            self.seen += bytes.len();
        }
    }
}

fn advance_all(writers: &mut [Writer], run: &mut Run, client: Pid) -> bool {
    writers.iter_mut().fold(false, |is_busy, writer| is_busy | writer.advance(run, client))
}

/// Short pieces, holes and repeated chunks all finish their uploads early.
fn random_piece(random: &mut Random) -> Vec<u8> {
    let length = [1, 100, 20_000, 300_000, MIB, MIB, MIB][random.below(7) as usize];
    match random.below(8) {
        byte @ 0..2 => vec![byte as u8; length],
        _ => random.bytes(length),
    }
}

#[test]
fn readers_see_prefixes_despite_faults_and_shortages() {
    with_seeds(24, |seed| {
        let random = &mut Random::new(seed);
        let is_short = seed % 3 == 0;
        let (ref mut run, client, reader) = cluster(seed, if is_short { 12 } else { 160 });
        let mut writers = Vec::from_iter((0..1 + random.below(3)).map(|index| {
            let ino = create_file(run, client, &index.to_string());
            Writer::new(ino, (0..50).map(|_| random_piece(random)))
        }));
        let (fault, fault_round) = (random.below(7), random.below(4));
        let (host, death) = (random.below(3) as usize, Death::Killed);
        let length = (1 + random.below(3000)) * MILLISECOND;
        let deadline = run.world.now + 120 * SECOND;
        for round in 0.. {
            if !advance_all(&mut writers, run, client) {
                break;
            }
            assert!(run.world.now < deadline, "the streams are stuck");
            run.run_for(random.below(4 + round) * MILLISECOND);
            match fault {
                _ if round != fault_round => {}
                0 => {
                    run.world.kill(client, death);
                    break;
                }
                1 => run.begin(Fault::Crash { host: LEADER, death, restart_after: length }),
                2 => run.begin(Fault::Crash { host, death, restart_after: length }),
                3 => run.begin(Fault::Pause { host, length }),
                4 => run.begin(Fault::Resets { count: 8 }),
                5 => run.begin(Fault::Slow { host, by: 20 * MILLISECOND, length }),
                _ => {}
            }
            writers.iter_mut().for_each(|writer| writer.follow(run, reader));
        }
        run.run_for(5 * SECOND);
        for writer in &mut writers {
            writer.follow(run, reader);
            assert_eq!(writer.seen as u64, run.namespace().attributes(writer.ino).unwrap().size);
            assert!(writer.seen >= writer.acknowledged);
            let is_excused = is_short && writer.failure == Some(Status::NoSpace);
            assert!(writer.failure.is_none() || is_excused, "{:?}", writer.failure);
        }
    });
}

/// Together, the windows exceed `AHEAD_BYTES_MAX`, and what a node accepts from one session.
#[test]
fn many_streams_survive_a_stalled_node() {
    let (ref mut run, client, _) = cluster(1, 160);
    let random = &mut Random::new(1);
    let mut writers = ["a", "b", "c"].map(|name| {
        Writer::new(create_file(run, client, name), (0..WINDOW).map(|_| random.bytes(MIB)))
    });
    run.begin(Fault::Pause { host: LEADER, length: 20 * SECOND });
    while advance_all(&mut writers, run, client) {
        run.run_for(10 * MILLISECOND);
    }
    assert_eq!(writers.map(|writer| writer.failure), [None; 3]);
}

#[test]
fn pieces_share_commits_even_if_they_repeat() {
    let (ref mut run, client, reader) = cluster(2, 160);
    for distinct in [1, 64] {
        let ino = create_file(run, client, &distinct.to_string());
        let pieces = (0..64).map(|index| Random::new(index % distinct).bytes(MIB));
        let mut writer = Writer::new(ino, pieces);
        while writer.advance(run, client) {
            run.run_for(MILLISECOND / 10);
        }
        let commits = run.namespace().attributes(ino).unwrap().data_version;
        assert!(commits <= 5, "{commits} commits for {distinct} chunks");
        // By now, the nodes have dropped the uploads that no commit claimed.
        run.run_for(20 * SECOND);
        writer.follow(run, reader);
        assert_eq!(writer.seen, 64 * MIB);
    }
}

/// In simulated time, with the window of the blocking client.
#[test]
fn a_stream_is_as_fast_as_unordered_writes() {
    let [ordered, unordered] = [true, false].map(|is_ordered| {
        let (ref mut run, client, _) = cluster(2, 160);
        let (ino, mut stream) = (create_file(run, client, "file"), WriteStream::default());
        let (began, mut in_flight) = (run.world.now, VecDeque::new());
        for slot in 0..100 {
            let (offset, bytes) = (slot << 20, Random::new(slot).bytes(MIB).into());
            let at = WriteAt::Offset(offset);
            let call = match is_ordered {
                true => Call::WritePiece(stream.piece(ino, offset, bytes)),
                false => Call::Write { ino, at, bytes, kill_privileges: false },
            };
            in_flight.push_back(run.send(client, call));
            if in_flight.len() == WINDOW {
                run.wait(in_flight.pop_front().unwrap()).unwrap();
            }
        }
        in_flight.into_iter().for_each(|token| _ = run.wait(token).unwrap());
        run.world.now - began
    });
    println!("{ordered} ns, and {unordered} ns without ordering");
    assert!(ordered * 95 <= unordered * 100);
}

/// Otherwise an interrupted writer would leave holes in the file of its next attempt.
#[test]
fn a_dropped_stream_commits_nothing_more() {
    let (ref mut run, client, _) = cluster(3, 48);
    let ino = create_file(run, client, "file");
    let mut writer = Writer::new(ino, (1..5).map(|byte| vec![byte; MIB]));
    writer.advance(run, client);
    drop(writer.stream);
    for (token, _) in writer.in_flight {
        assert_eq!(run.wait(token).err(), Some(Status::Interrupted));
    }
    assert_eq!(run.namespace().attributes(ino).unwrap().size, 0);
}

#[test]
fn a_stream_continues_in_another_session_only_in_order() {
    let (ref mut run, old, new) = cluster(4, 48);
    let ino = create_file(run, old, "file");
    let mut stream = WriteStream::default();
    let pieces = [0, 1, 2].map(|offset| stream.piece(ino, offset, Bytes::from_static(b"x")));
    let gone = Some(Status::SessionGone);
    for (client, index, error) in [(old, 0, None), (new, 2, gone), (new, 1, None), (new, 2, None)] {
        let token = run.send(client, Call::WritePiece(pieces[index].clone()));
        assert_eq!(run.wait(token).err(), error);
    }
}
