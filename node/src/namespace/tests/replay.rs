//! Replays logs recorded by earlier releases. Each entry must produce the recorded reply, effects
//! and state, because nodes of different releases apply the same log.
//!
//! The recordings are in `tests/frozen/`. `LEVEL.logs` is encoded at that protocol level. Each log
//! starts from a Raft snapshot at its level, so that replaying it needs none of the earlier rules.
//!
//! Before each release, run the command below. It records the logs of the other namespace tests and
//! messages of every kind (`tests/fuzz/recorded.rs`), and never overwrites a recording.
//!
//!     DFS_RECORD=LEVEL cargo test -p dfs -p dfs-node --lib --test fuzz record_

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use dfs_proto::level::Level;
use dfs_proto::status::Status;
use dfs_proto::wire::codec;
use dfs_proto::wire::namespace::OpReply;
use serde::{Deserialize, Serialize};

use crate::namespace::*;

const RECORDING_BYTES_MAX: usize = 4 << 20;
/// Maximum number of entries recorded per log, and per kind of entry. Randomized tests get more,
/// because they take a while to reach interesting states.
const ENTRIES_MAX: usize = 60;
const ENTRIES_OF_KIND_MAX: usize = 20;
const RANDOM_ENTRIES_MAX: usize = 800;
/// Maximum compressed size of a recorded entry.
const ENTRY_BYTES_MAX: usize = 500;
/// Environment variable with the file to which tests append their logs during recording.
const RUNS: &str = "DFS_RUNS";

/// One recorded log.
#[derive(Serialize, Deserialize)]
struct RecordedLog {
    /// The test that produced the log.
    test: String,
    limits: SpaceLimits,
    steps: Vec<RecordedEntry>,
    /// Length and hash of a Raft snapshot of the final state.
    snapshot: (u64, u64),
    /// A Raft snapshot of the initial state.
    start: Bytes,
}

impl RecordedLog {
    fn initial_state(&self) -> Namespace {
        let namespace = super::load_snapshot(Level::present(), &self.start);
        assert_eq!(namespace.level(), Level::present());
        namespace
    }
}

/// An encoded log entry and its recorded results.
#[derive(Serialize, Deserialize)]
struct RecordedEntry {
    #[serde(with = "serde_bytes")]
    entry: Vec<u8>,
    result: Hashes,
    level: Level,
}

/// Hashes of an entry's results. Two bytes each are enough, because a regression affects many
/// entries.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Hashes {
    reply: u16,
    effects: u16,
    state: u16,
    /// The usage totals, and the space that `df` shows.
    space: u16,
}

fn hash(bytes: &[u8]) -> u64 {
    let hash = blake3::hash(bytes);
    u64::from_le_bytes(hash.as_bytes()[..8].try_into().expect("eight bytes"))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    codec::encode(value, RECORDING_BYTES_MAX).expect("the value fits into a recording")
}

/// Encodes an effect with a fixed numeric tag, so that renaming a variant keeps recordings valid.
fn effect_bytes(effect: &Effect) -> Vec<u8> {
    match effect {
        Effect::Deleted { hash, upload_id, holders } => encode(&(0, hash, upload_id, holders)),
        Effect::MapChanged => encode(&1),
        Effect::SessionOpened(session) => encode(&(2, session)),
        Effect::SessionEnded(session) => encode(&(3, session)),
        Effect::Orphaned(ino) => encode(&(4, ino)),
        Effect::Truncated(ino) => encode(&(5, ino)),
        Effect::Unlocked(ino) => encode(&(6, ino)),
        Effect::Crowded(ino) => encode(&(7, ino)),
        Effect::WrongReplicas { is_weak } => encode(&(8, is_weak)),
    }
}

/// The results of an entry, in full for diagnostics and as hashes.
struct Applied {
    entry: LogEntry,
    reply: Result<OpReply, Status>,
    effects: Vec<Effect>,
    usage: Usage,
    result: Hashes,
}

fn apply(namespace: &mut Namespace, step: &RecordedEntry) -> Applied {
    let entry = codec::decode(&step.entry, RECORDING_BYTES_MAX).expect("a valid entry");
    let entry = LogEntry { level: step.level, ..entry };
    assert_eq!(encode(&entry), step.entry, "the encoding of an entry changed: {entry:?}");
    let reply = namespace.apply(namespace.applied() + 1, &entry);
    let effects = namespace.drain_effects();
    let usage = namespace.usage();
    let charges = [
        usage.inodes,
        usage.referenced_bytes,
        usage.referenced_chunks,
        usage.charged_bytes,
        usage.namespace_bytes,
        usage.inline_bytes,
        usage.reserved_bytes,
    ];
    let result = Hashes {
        reply: hash(&encode(&reply)) as u16,
        effects: hash(&effects.iter().flat_map(effect_bytes).collect::<Vec<_>>()) as u16,
        state: namespace.state_hash() as u16,
        space: hash(&encode(&(charges, namespace.space(), namespace.spare()))) as u16,
    };
    Applied { entry, reply, effects, usage, result }
}

/// Returns the length and hash of a Raft snapshot, and checks that it loads.
fn snapshot(namespace: &mut Namespace) -> (u64, u64) {
    let bytes = super::take_snapshot(namespace);
    let loaded = super::load_snapshot(namespace.level(), &bytes);
    assert_eq!(loaded.state_hash(), namespace.state_hash());
    (bytes.len() as u64, hash(&bytes))
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/frozen")
}

/// Run-length encodes zeros, which make up most of an entry.
fn compress(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    for run in bytes.chunk_by(|one, next| (*one == 0) == (*next == 0)) {
        if run[0] != 0 {
            compressed.extend(run);
        } else {
            run.chunks(255).for_each(|zeros| compressed.extend([0, zeros.len() as u8]));
        }
    }
    compressed
}

/// The inverse of [`compress`].
fn decompress(compressed: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = compressed.iter();
    while let Some(&byte) = rest.next() {
        match byte {
            0 => {
                bytes.extend(vec![
                    0;
                    usize::from(*rest.next().expect("a run length follows each zero"))
                ])
            }
            byte => bytes.push(byte),
        }
    }
    bytes
}

#[test]
fn recorded_entries_have_the_same_results() {
    let mut count = 0;
    for file in fs::read_dir(directory()).expect("recordings") {
        let path = file.expect("readable").path();
        let recording = path.file_name().expect("a name").to_string_lossy().into_owned();
        let level = match recording.rsplit_once('.') {
            Some((level, "logs")) => {
                Level::new(level.parse().expect("a `.logs` file is named after its level"))
            }
            _ => continue,
        };
        let bytes = decompress(&fs::read(&path).expect("readable"));
        count += level.in_cluster(|| replay(&recording, &bytes));
    }
    assert!(count > 1000, "only {count} entries were found");
}

/// Replays one recording and returns its number of entries.
fn replay(recording: &str, bytes: &[u8]) -> usize {
    let location_to_print = std::env::var("DFS_ENTRY").ok();
    let runs: Vec<RecordedLog> = codec::decode(bytes, RECORDING_BYTES_MAX).expect("a recording");
    for (number, run) in runs.iter().enumerate() {
        let mut namespace = run.initial_state();
        for (index, step) in (1..).zip(&run.steps) {
            let location = format!("{recording}.{number}.{index}");
            let applied = apply(&mut namespace, step);
            if location_to_print.as_ref() == Some(&location) {
                println!("{}", applied.text());
            }
            assert!(
                applied.result == step.result,
                "{}",
                applied.describe_mismatch(step, run, &location)
            );
        }
        assert_eq!(
            snapshot(&mut namespace),
            run.snapshot,
            "the Raft snapshot differs from the one in {recording} for test {}, although the \
             state is the same; older nodes could not read it",
            run.test
        );
    }
    runs.iter().map(|run| run.steps.len()).sum()
}

impl Applied {
    fn text(&self) -> String {
        let Applied { entry, reply, effects, usage, .. } = self;
        format!("{entry:?}\n  answer: {reply:?}\n  effects: {effects:?}\n  {usage:?}")
    }

    /// Describes the mismatch, and how to print the recorded results.
    fn describe_mismatch(&self, step: &RecordedEntry, run: &RecordedLog, location: &str) -> String {
        let now = self.result;
        let then = step.result;
        let differing = [
            ("answer", now.reply != then.reply),
            ("effects", now.effects != then.effects),
            ("state", now.state != then.state),
            ("charges", now.space != then.space),
        ];
        let differing: Vec<&str> =
            differing.iter().filter(|(_, differs)| *differs).map(|(what, _)| *what).collect();
        format!(
            "the results of an entry differ from the recording: {}.\n{}\n\
             Older releases still produce the recorded results, so a mixed cluster would \
             diverge. Keep the old behavior. The entry comes from the test {}. To print the \
             recorded results, check out a commit where this test passes and run\n    \
             DFS_ENTRY={location} cargo test -p dfs-node --lib recorded -- --nocapture",
            differing.join(", "),
            self.text(),
            run.test
        )
    }
}

/// The variant tags of an entry's command, of a request's operation, and of a batch's first change.
fn kind(entry: &[u8]) -> (u8, Option<u8>, Option<u8>) {
    const BATCH: u8 = 17;
    let operation = entry.get(48).copied();
    (entry[12], operation, entry.get(80).copied().filter(|_| operation == Some(BATCH)))
}

/// Receives each test's log, and saves a sample of it during recording. Any subset works, because
/// the recorder computes the results by replaying the sample.
pub(super) fn offer(limits: SpaceLimits, log: &[(u64, LogEntry)]) {
    let Some(path) = std::env::var_os(RUNS) else { return };
    let test = std::thread::current().name().unwrap_or_default().to_string();
    let is_random = ["::model::", "arbitrary_commands", "fork_differential", "::upgrades::"]
        .iter()
        .any(|word| test.contains(word));
    let entries_max = if is_random { RANDOM_ENTRIES_MAX } else { ENTRIES_MAX };

    let mut namespace = super::with_small_budget(Namespace::new(limits));
    let mut log = log.iter().map(|(_, entry)| entry);
    while namespace.level() < Level::OWN {
        let Some(entry) = log.next() else { return };
        let _ = namespace.apply(namespace.applied() + 1, entry);
    }
    let start = super::take_snapshot(&mut namespace).into();

    let mut run = RecordedLog { test, limits, steps: Vec::new(), snapshot: (0, 0), start };
    let mut of_kind = BTreeMap::<_, usize>::new();
    // A leader's first entry is a no-op.
    let noop = LogEntry::empty();
    for entry in [&noop].into_iter().chain(log) {
        let level = entry.level;
        let entry = Level::OWN.in_cluster(|| encode(entry));
        let count = of_kind.entry(kind(&entry)).or_default();
        *count += 1;
        if (*count <= ENTRIES_OF_KIND_MAX || is_random)
            && compress(&entry).len() <= ENTRY_BYTES_MAX
            && run.steps.len() < entries_max
        {
            run.steps.push(RecordedEntry { entry, result: Hashes::default(), level });
        }
    }
    let mut file = OpenOptions::new().append(true).open(path).expect("the recorder's file");
    let run = Level::OWN.in_cluster(|| encode(&run));
    file.write_all(&(run.len() as u32).to_le_bytes()).and_then(|()| file.write_all(&run)).unwrap();
}

#[test]
fn record_entries() {
    if std::env::var_os("DFS_RECORD").is_some() {
        Level::OWN.in_cluster(record);
    }
}

fn record() {
    let path = directory().join(format!("{}.logs", Level::OWN.number()));
    assert!(!path.exists(), "a recording is never replaced");
    let runs = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    // Run the tests serially, so that the recording is reproducible.
    let tests = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["namespace::", "--skip", "tests::replay", "--test-threads=1"])
        .env(RUNS, &runs)
        .env_remove("DFS_RECORD")
        .status()
        .unwrap();
    assert!(tests.success(), "the namespace tests must pass before their logs are recorded");
    let bytes = fs::read(&runs).unwrap();

    // Randomized tests produce hundreds of logs. Keep the one with the most kinds of entries.
    let mut best = BTreeMap::<String, (usize, RecordedLog)>::new();
    let mut rest = &bytes[..];
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let (run, after) = after.split_at(u32::from_le_bytes(*length) as usize);
        rest = after;
        let run: RecordedLog = codec::decode(run, RECORDING_BYTES_MAX).unwrap();
        let mut of_kind = BTreeMap::<_, usize>::new();
        run.steps.iter().for_each(|step| *of_kind.entry(kind(&step.entry)).or_default() += 1);
        let score = of_kind.values().map(|count| count.min(&10)).sum();
        if best.get(&run.test).is_none_or(|(other, _)| score > *other) {
            best.insert(run.test.clone(), (score, run));
        }
    }
    let mut runs = Vec::new();
    let mut statuses = BTreeSet::new();
    for (_, mut run) in best.into_values() {
        let mut namespace = run.initial_state();
        for step in &mut run.steps {
            let applied = apply(&mut namespace, step);
            step.result = applied.result;
            statuses.extend(applied.reply.err());
        }
        run.snapshot = snapshot(&mut namespace);
        runs.push(run);
    }
    fs::write(&path, compress(&encode(&runs))).unwrap();
    println!("recorded {} logs, with these errors: {statuses:?}", runs.len());
}
