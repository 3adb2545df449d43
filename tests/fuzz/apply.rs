//! Fuzz target: applies arbitrary log entries to the namespace. No entry may cause a panic or break
//! an invariant, real memory use must track the accounted bytes, and a Raft snapshot must restore
//! the same state.

use dfs_node::namespace::{Command, LogEntry, Namespace, Raise, SnapshotLoader, SpaceLimits};
use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::level::Level;
use dfs_proto::types::{Address, ClusterId, NodeId, RequestNumber, SessionId, Timestamp, UploadId};
use dfs_proto::wire::check;
use dfs_proto::wire::fsck::Check;
use dfs_proto::wire::namespace::{ChunkClaim, Op, Patch, Query, Source as Content, WriteIf};
use dfs_test_support::allocator::live_bytes;
use dfs_test_support::arbitrary::Source;

const SESSIONS: u64 = 3;
/// Maximum number of commands per input. More would only slow the fuzzer down.
const COMMANDS_MAX: usize = 120;
/// If the input byte drawn for a write is below this threshold, the write gets valid chunk claims
/// (the length and replica holders of each chunk).
const HONEST_BELOW: u8 = 200;
/// Memory allowed per accounted byte, on top of `SLACK_BYTES`.
const PER_BYTE: usize = 4;
const SLACK_BYTES: usize = 4 << 20;

pub fn run(bytes: &[u8]) {
    let before = live_bytes();
    let mut state = State::new();
    let mut source = Source::new(bytes);
    for _ in 0..COMMANDS_MAX {
        if source.is_empty() {
            break;
        }
        state.step(&mut source);
        state.namespace.check_invariants();
        let used = state.namespace.usage().namespace_bytes as usize;
        let used_bytes = live_bytes().saturating_sub(before);
        assert!(
            used_bytes <= SLACK_BYTES + PER_BYTE * used,
            "{used_bytes} bytes are allocated, but the namespace accounts for {used}"
        );
    }
}

/// A namespace at the newest level, with three nodes and three sessions.
pub struct State {
    pub namespace: Namespace,
    /// The number of each session's last request.
    numbers: [u64; SESSIONS as usize],
}

impl State {
    pub fn new() -> State {
        let limits = SpaceLimits { namespace_bytes_max: 1 << 20, inline_bytes_max: 1 << 18 };
        let mut state =
            State { namespace: Namespace::new(limits), numbers: [1; SESSIONS as usize] };
        state.apply(Command::CreateCluster {
            cluster: ClusterId(9),
            replicas: 2,
            awaited: Vec::new(),
        });
        let raise = Raise { level: Level::OWN, epoch: state.namespace.map().epoch };
        state.apply(Command::Raise(raise));
        assert_eq!(state.namespace.level(), Level::OWN);

        for id in 1..=3 {
            state.apply(Command::SetMember(Member {
                id: NodeId(id),
                address: Address::Tcp { host: "node".into(), port: id as u16 },
                memory: 64 << 20,
                zone: String::new(),
                state: MemberState::Live,
            }));
        }
        for id in 1..=SESSIONS {
            state.apply(Command::OpenSession { session: SessionId(id), is_caching: id != 3 });
        }
        state
    }

    fn apply(&mut self, command: Command) {
        let index = self.namespace.applied() + 1;
        let time = Timestamp { seconds: index as i64, nanos: 0 };
        let level = self.namespace.level();
        let _ = self.namespace.apply(index, &LogEntry { time, command, level });
        drop(self.namespace.drain_effects());
    }

    /// Runs one step: usually a client operation, otherwise a command, query, fsck check or
    /// snapshot round trip.
    pub fn step(&mut self, source: &mut Source) {
        match source.byte() {
            0..160 => self.request(source),
            160..200 => {
                if let Some(command) = source.value::<Command>() {
                    self.apply(command);
                }
            }
            200..225 => {
                if let Some(query) = source.value::<Query>() {
                    let _ = self.namespace.query(&query);
                }
            }
            225..245 => {
                if let Some(check) = source.value::<Check>() {
                    let _ = self.namespace.check(&check);
                }
            }
            _ => self.snapshot_round_trip(),
        }
    }

    fn request(&mut self, source: &mut Source) {
        let session = u64::from(source.byte()) % SESSIONS;
        let Some(mut op) = source.value::<Op>() else { return };
        make_plausible(&mut op, source);
        // The leader only proposes valid operations.
        if check::op(&op).is_err() {
            return;
        }
        let number = &mut self.numbers[session as usize];
        *number += 1;
        let command = Command::Request {
            session: SessionId(session + 1),
            number: RequestNumber(*number),
            answered_below: RequestNumber(number.saturating_sub(8)),
            oldest_open_upload: 1,
            op,
        };
        self.apply(command);
    }

    fn snapshot_round_trip(&mut self) {
        self.namespace.begin_snapshot();
        let mut loader = SnapshotLoader::new(self.namespace.level());
        while let Some((slice, _)) = self.namespace.next_snapshot_slice(5000) {
            loader.push(&slice).expect("a valid slice");
        }
        self.namespace.end_snapshot();
        let loaded = loader.finish().expect("a complete snapshot");
        assert_eq!(loaded.state_hash(), self.namespace.state_hash());
        self.namespace = loaded;
    }
}

/// Fixes up most writes to look like a real client's, with correct lengths and a claim for each
/// chunk.
fn make_plausible(op: &mut Op, source: &mut Source) {
    match op {
        Op::Write { patches, chunks, .. }
        | Op::WriteIf(WriteIf { patches, chunks, .. })
        | Op::Compact { patches, chunks, .. } => {
            make_content_plausible(patches, chunks, source.byte())
        }
        Op::CompactFiles(files) => {
            for file in files {
                make_content_plausible(&mut file.patches, &mut file.chunks, source.byte());
            }
        }
        Op::Commit(commits) => {
            for commit in commits {
                let byte = source.byte();
                if byte < HONEST_BELOW {
                    commit.after_step = 0;
                }
                make_content_plausible(&mut commit.patches, &mut commit.chunks, byte);
            }
        }
        _ => {}
    }
}

fn make_content_plausible(patches: &mut [Patch], chunks: &mut Vec<ChunkClaim>, byte: u8) {
    for patch in patches {
        match &mut patch.source {
            Content::Inline(bytes) => patch.length = bytes.len() as u64,
            Content::Chunk { hash, offset } if byte < HONEST_BELOW => {
                let length = (u32::from(hash.0[0]) + 1) << 12;
                *offset = 0;
                patch.length = patch.length.clamp(1, u64::from(length));
                let upload_id = UploadId { session: SessionId(1), counter: u64::from(byte % 4) };
                let receipts = vec![NodeId(1), NodeId(2)];
                chunks.push(ChunkClaim { hash: *hash, length, upload_id, receipts });
            }
            _ => {}
        }
    }
}
