//! A fuzzer that forges Raft messages of every kind. `RaftGroup` must reject any message that would
//! make the library (raft-rs) panic.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_proto::types::{NodeId, Term};
use dfs_proto::wire::message::{RaftEntry, RaftKind, RaftMessage, Relay};

use super::{Configuration, MS, Output, RaftGroup, Start, settings};
use crate::random_tests::{Replay, seeds};

fn forged_number(random: &mut Random, near: u64) -> u64 {
    match random.below(8) {
        0 => random.next(),
        1 => u64::MAX - random.below(3),
        2 => random.below(4),
        3 => 1 << random.below(64),
        _ => near.saturating_add(random.below(7)).saturating_sub(3),
    }
}

fn forged_entry(random: &mut Random, index: u64, term: u64) -> RaftEntry {
    let configuration = random.chance(1, 3);
    let mut data = Vec::new();
    for _ in 0..random.below(4) {
        let kinds = if random.chance(1, 20) { 256 } else { 3 };
        data.push((1 + random.below(kinds)) as u8);
        data.extend_from_slice(&(1 + random.below(6)).to_le_bytes());
    }
    RaftEntry { term, index, configuration, data: data.into() }
}

/// A message that a correct peer might send to the group in its current state.
fn draft(random: &mut Random, group: &RaftGroup) -> RaftMessage {
    const KINDS: [RaftKind; 9] = [
        RaftKind::Append,
        RaftKind::AppendResponse,
        RaftKind::Vote,
        RaftKind::VoteResponse,
        RaftKind::PreVote,
        RaftKind::PreVoteResponse,
        RaftKind::Heartbeat,
        RaftKind::HeartbeatResponse,
        RaftKind::TimeoutNow,
    ];
    let mut kind = KINDS[random.below(KINDS.len() as u64) as usize];
    if random.chance(1, 4) {
        kind = RaftKind::Append;
    }
    let ahead = u64::from(random.chance(1, 4))
        + u64::from(matches!(kind, RaftKind::Vote | RaftKind::PreVote | RaftKind::PreVoteResponse));
    let term = (group.term().0 + ahead).max(1);
    let index = group.last_index().saturating_sub(random.below(4).saturating_sub(1));
    let known = group.node.raft.raft_log.term(index).unwrap_or(0);
    let log_term = if random.chance(4, 5) { known } else { random.below(term) };
    let mut entry_term = log_term.max(1);
    let mut entries = Vec::new();
    if kind == RaftKind::Append {
        for place in 1..=random.below(5) {
            entry_term = entry_term.max(term - random.below(term.min(3)));
            entries.push(forged_entry(random, index + place, entry_term));
        }
    }
    RaftMessage {
        kind,
        term,
        log_term,
        index,
        commit: (group.commit_index() + random.below(3)).min(group.last_index()).min(index),
        commit_term: random.below(log_term + 1),
        reject: random.chance(1, 2),
        reject_hint: random.below(group.last_index() + 1),
        entries,
        context: if random.chance(1, 5) {
            Bytes::from_static(b"CampaignTransfer")
        } else {
            Bytes::new()
        },
        sent: Time(random.next()),
        echo: Time(random.next()),
        silent_ms: random.next(),
        relay: match random.below(12) {
            0 => Relay::Passed,
            1 => Relay::To((0..random.below(4)).map(NodeId).collect()),
            2 => Relay::Later((0..random.below(4)).map(NodeId).collect()),
            3 => Relay::Gathered,
            _ => Relay::None,
        },
    }
}

/// A plausible message from [`draft`], with up to two random corruptions.
fn forge(random: &mut Random, group: &RaftGroup) -> RaftMessage {
    let mut message = draft(random, group);
    for _ in 0..random.below(4).saturating_sub(1) {
        match random.below(9) {
            0 => message.term = forged_number(random, message.term),
            1 => message.log_term = forged_number(random, message.log_term),
            2 => message.index = forged_number(random, message.index),
            3 => message.commit = forged_number(random, message.commit),
            4 => message.commit_term = forged_number(random, message.commit_term),
            5 => message.reject_hint = forged_number(random, message.reject_hint),
            6 => message.entries.push(forged_entry(
                random,
                message.index.wrapping_add(1),
                message.term,
            )),
            7 => drop(message.entries.pop()),
            _ => {
                if let Some(entry) = message.entries.last_mut() {
                    entry.index = forged_number(random, entry.index);
                    entry.term = forged_number(random, entry.term);
                }
            }
        }
    }
    message
}

/// Sends forged messages from all nodes to one group. Returns how many of them it accepted.
fn send_forged(seed: u64, messages: usize) -> usize {
    let mut random = Random::new(seed);
    let me = NodeId(1 + random.below(5));
    let mut now = Time(MS);
    let start = if random.chance(1, 3) { Start::Founder } else { Start::Joiner };
    let mut group = RaftGroup::new(me, start, random.fork(), now, settings());
    let mut accepted = 0;
    for _ in 0..messages {
        now = now + Duration::from_nanos(random.below(60 * MS));
        let from = NodeId(random.below(6));
        let message = forge(&mut random, &group);
        accepted += usize::from(group.receive(now, from, message).is_ok());
        let set = |random: &mut Random| {
            (0..random.below(4)).map(|_| NodeId(random.below(6))).collect::<BTreeSet<_>>()
        };
        match random.below(12) {
            0 => {
                let _ = group.propose(now, Bytes::from_static(b"data"));
            }
            1 => {
                let _ = group.propose_voters(now, &set(&mut random), &set(&mut random));
            }
            2 => {
                let _ = group.transfer_leadership(now, NodeId(random.below(6)));
            }
            3 => group.confirm(now),
            4 => {
                let voters = set(&mut random);
                let outgoing = set(&mut random);
                let learners = set(&mut random);
                let learners_next = set(&mut random);
                let configuration = Configuration { voters, outgoing, learners, learners_next };
                let index = forged_number(&mut random, group.commit_index());
                let term = Term(forged_number(&mut random, group.term().0));
                let _ = group.install_snapshot(now, index, term, configuration);
            }
            _ => {}
        }
        if random.chance(1, 50) {
            now = now + Duration::from_secs(random.below(20));
        }
        group.on_deadline(now);
        while let Some(output) = group.poll_output() {
            match output {
                Output::Commit { index, .. } | Output::Configured { index, .. }
                    if random.chance(9, 10) =>
                {
                    group.applied_to(index)
                }
                Output::NeedSnapshot { to } => {
                    group.snapshot_begun(to, group.applied_index());
                    group.snapshot_ended(to, random.chance(1, 2));
                }
                _ => {}
            }
        }
        let _ = group.can_read(now, now);
    }
    accepted
}

#[test]
fn forged_messages_cannot_make_the_library_panic() {
    let mut accepted = 0;
    let seeds = seeds(0..150);
    for seed in seeds.clone() {
        let _replay = Replay("raft::tests::forged", seed);
        accepted += send_forged(seed, 200);
    }
    let count = (seeds.end - seeds.start) as usize;
    println!("{accepted} of {} forged messages passed the check", count * 200);
    assert!(
        count < 100 || accepted > count * 20,
        "nearly everything is refused, so nothing is tested: {accepted}"
    );
}
