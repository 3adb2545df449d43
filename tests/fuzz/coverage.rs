//! Checks that the fuzzers can generate every kind of message and log entry, in a form that passes
//! validation and so reaches the code behind it.

use std::fmt::Debug;

use dfs_node::namespace::{Command, LogEntry};
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::wire::check;
use dfs_proto::wire::message::Body;
use dfs_test_support::arbitrary::{Coverage, Source};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::decoders::generate;

const ATTEMPTS_MAX: usize = 2_000_000;
const INPUT_BYTES: usize = 96;

/// Returns the variants that no valid value had. Like a fuzzer, it changes the inputs that have
/// found something, because random ones rarely reach deeply nested enums.
fn missing_variants<T>(is_valid: impl Fn(&T) -> bool) -> Vec<String>
where
    T: DeserializeOwned + Serialize + PartialEq + Debug,
{
    let mut random = Random::new(1);
    let mut coverage = Coverage::default();
    let mut inputs = vec![vec![0; INPUT_BYTES]];

    for _ in 0..ATTEMPTS_MAX {
        let mut input = inputs[random.below(inputs.len() as u64) as usize].clone();
        let at = random.below(INPUT_BYTES as u64) >> random.below(4);
        for byte in input.iter_mut().skip(at as usize).take(1 << random.below(6)) {
            *byte = random.below(128) as u8;
        }

        let mut source = Source::new(&input);
        let value = Level::OWN.on_link(|| generate::<T>(&mut source));
        if value.is_some_and(|it| is_valid(&it)) && coverage.add(&source) {
            if coverage.missing().is_empty() {
                break;
            }
            inputs.push(input);
        }
    }
    coverage.missing()
}

#[test]
fn every_kind_of_message_is_generated() {
    assert_eq!(missing_variants(|body: &Body| check::body(body).is_ok()), [""; 0]);
}

#[test]
fn every_kind_of_log_entry_is_generated() {
    let is_valid = |entry: &LogEntry| match &entry.command {
        Command::Request { op, .. } => check::op(op).is_ok(),
        _ => true,
    };
    assert_eq!(missing_variants(is_valid), [""; 0]);
}
