//! Wire compatibility: messages recorded by earlier releases must decode, and re-encode to the same
//! bytes.
//!
//! The recordings are in `tests/frozen/`. Before each release, a test run with `DFS_RECORD` set
//! adds one message of every kind. A file named `N.bodies` is encoded at protocol level N.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::types::Lane;
use dfs_proto::wire::codec;
use dfs_proto::wire::message::Body;
use dfs_test_support::arbitrary::Source;

const MESSAGE_BYTES_MAX: usize = 400;
/// Number of random candidates from which the recorded messages are chosen.
const ATTEMPTS: u64 = 50_000;

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/frozen")
}

fn encode(body: &Body) -> Option<Vec<u8>> {
    codec::encode(body, MESSAGE_BYTES_MAX).ok()
}

#[test]
fn recorded_messages_are_read_and_written_as_before() {
    let mut count = 0;
    for file in fs::read_dir(directory()).expect("recordings") {
        let path = file.expect("readable").path();
        let level = match path.file_name().and_then(|name| name.to_str()?.rsplit_once('.')) {
            Some((level, "bodies")) => Level::new(level.parse().expect("a level")),
            _ => continue,
        };
        let recording = fs::read(&path).expect("readable");
        let mut rest = &recording[..];
        while let Some((length, after)) = rest.split_first_chunk::<2>() {
            let (message, after) = after.split_at(u16::from_le_bytes(*length).into());
            rest = after;
            count += 1;
            let place = format!("message {count}, recorded in {}: {message:02x?}", path.display());
            let body = level.on_link(|| codec::decode_body(message, Lane::Control));
            let body = body.unwrap_or_else(|status| {
                panic!("rejected a message that old releases send ({status}).\n{place}")
            });
            assert!(
                level.on_link(|| encode(&body)).as_deref() == Some(message),
                "the encoding changed.\n{body:?}\n{place}"
            );
        }
    }
    assert!(count > 100, "only {count} messages were found");
}

/// A coverage signature: the pairs of consecutive type and variant names in the message's `Debug`
/// output.
fn kinds(body: &Body) -> BTreeSet<(String, String)> {
    let text = format!("{body:?}");
    // Skip string literals.
    let text: String = text.split('"').step_by(2).collect();
    let words = text.split(|letter: char| !letter.is_alphanumeric());
    let names = words.filter(|word| word.starts_with(|first: char| first.is_ascii_uppercase()));
    let names: Vec<String> = names.map(str::to_string).collect();
    names.windows(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
}

#[test]
fn record_messages() {
    if std::env::var_os("DFS_RECORD").is_some() {
        Level::OWN.on_link(record);
    }
}

fn record() {
    let path = directory().join(format!("{}.bodies", Level::OWN.number()));
    let mut recording = File::create_new(path).expect("this level has no recording yet");
    let mut random = Random::new(1);
    let mut seen = BTreeSet::new();
    for attempt in 0..ATTEMPTS {
        // Try short inputs first.
        let input = random.bytes(8 + (attempt * 150 / ATTEMPTS) as usize);
        let Some(body) = Source::new(&input).value::<Body>() else { continue };
        // Skip messages that the receiver would reject.
        let valid = |message: &Vec<u8>| codec::decode_body(message, Lane::Control).is_ok();
        let Some(message) = encode(&body).filter(valid) else { continue };
        let kinds = kinds(&body);
        if !kinds.is_subset(&seen) {
            seen.extend(kinds);
            recording.write_all(&(message.len() as u16).to_le_bytes()).unwrap();
            recording.write_all(&message).unwrap();
        }
    }
}
