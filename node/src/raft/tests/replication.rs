//! Tests of log replication through snapshots and learner batches.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{RaftKind, RaftMessage};

use super::scenarios::message;
use super::{Event, MS, Output, RaftGroup, Settings, Start, World};
use crate::raft::batching::INTERVAL as BATCH_INTERVAL;

/// The only follower of [`sending_snapshot`].
const LEARNER: NodeId = NodeId(99);

/// Returns a single voter that has begun sending a snapshot to a learner, and the snapshot's index.
fn sending_snapshot(settings: Settings) -> (RaftGroup, u64) {
    let leader = NodeId(1);
    let now = Time(1_000 * MS);
    let mut group = RaftGroup::new(leader, Start::Founder, Random::new(1), now, settings);
    apply(&mut group);
    group.propose_voters(now, &BTreeSet::from([leader]), &BTreeSet::from([LEARNER])).unwrap();
    apply(&mut group);
    // The learner's log is empty, so it rejects the leader's probe. The leader's log begins after
    // the first entry, which the learner needs.
    let begun = group.applied_index();
    let empty = RaftMessage { reject: true, ..accepted(&group, begun - 1) };
    assert_eq!(group.receive(now, LEARNER, empty), Ok(()));
    let needs = std::iter::from_fn(|| group.poll_output())
        .filter(|output| matches!(output, Output::NeedSnapshot { to: LEARNER }));
    assert_eq!(needs.count(), 1);
    group.snapshot_begun(LEARNER, begun);
    (group, begun)
}

/// The response of a follower that has all entries up to `index`.
fn accepted(group: &RaftGroup, index: u64) -> RaftMessage {
    RaftMessage { index, ..message(RaftKind::AppendResponse, group.term().0) }
}

/// Applies the committed entries. Returns the index and length of each entry that the group sends.
fn apply(group: &mut RaftGroup) -> Vec<(u64, usize)> {
    let mut sent = Vec::new();
    while let Some(output) = group.poll_output() {
        match output {
            Output::Commit { index, .. } | Output::Configured { index, .. } => {
                group.applied_to(index)
            }
            Output::Send { message, .. } => {
                sent.extend(message.entries.iter().map(|entry| (entry.index, entry.data.len())))
            }
            _ => {}
        }
    }
    sent
}

#[test]
fn log_retention_during_snapshot_is_bounded() {
    let settings = super::settings();
    let (mut group, begun) = sending_snapshot(settings);
    let now = group.now;
    let propose = |group: &mut RaftGroup, count: usize| {
        for _ in 0..count {
            group.propose(now, Bytes::from_static(b"entry")).unwrap();
            apply(group);
        }
    };
    propose(&mut group, 2 * settings.log_entries);
    assert!(group.node.store().first() <= begun + 1, "the entries after the snapshot are kept");
    let answer = accepted(&group, begun);
    assert_eq!(group.receive(now, LEARNER, answer), Ok(()));
    group.on_deadline(now + BATCH_INTERVAL);
    let next = apply(&mut group).first().map(|(index, _)| *index);
    assert_eq!(next, Some(begun + 1), "the next entry is the first one after the snapshot");
    propose(&mut group, 5 * settings.log_entries);
    assert!(
        group.node.store().first() > begun + settings.log_entries as u64,
        "the log does not grow without limit for a follower that never catches up"
    );
}

#[test]
fn log_retention_during_snapshot_fits_into_free_memory() {
    let settings = Settings { log_bytes: 1 << 20, ..Settings::default() };
    let (mut group, begun) = sending_snapshot(settings);
    group.set_catch_up_room(1 << 20);
    for count in 1..=40 {
        group.propose(group.now, Bytes::from(vec![0; 64 << 10])).unwrap();
        apply(&mut group);
        assert!(group.node.store().bytes() <= 2 << 20);
        assert!(count > 30 || group.node.store().first() <= begun + 1);
    }
}

#[test]
fn learner_that_is_removed_and_added_again_requests_another_snapshot() {
    let (mut group, begun) = sending_snapshot(Settings::default());
    let (now, voters) = (group.now, BTreeSet::from([NodeId(1)]));
    for learners in [BTreeSet::new(), BTreeSet::from([LEARNER])] {
        group.propose_voters(now, &voters, &learners).unwrap();
        apply(&mut group);
    }
    assert!(group.transfers.is_empty(), "the transfer from index {begun} is over");
}

#[test]
fn learners_get_entries_in_batches() {
    let (mut group, begun) = sending_snapshot(Settings::default());
    let now = group.now;
    let answer = accepted(&group, begun);
    assert_eq!(group.receive(now, LEARNER, answer), Ok(()));
    for _ in 0..200 {
        group.propose(now, Bytes::from_static(b"entry")).unwrap();
        assert_eq!(apply(&mut group), [], "nothing may be sent before the batch is due");
    }
    assert!(group.next_deadline() <= now + BATCH_INTERVAL);
    group.on_deadline(now + BATCH_INTERVAL);
    let messages = std::iter::from_fn(|| group.poll_output()).filter_map(|output| match output {
        Output::Send { message, .. } if !message.entries.is_empty() => Some(message.entries.len()),
        _ => None,
    });
    assert_eq!(messages.collect::<Vec<_>>(), [200]);
    // A large entry is sent immediately.
    let large = Bytes::from(vec![0; 300 << 10]);
    group.propose(group.now, large.clone()).unwrap();
    assert_eq!(apply(&mut group), [(begun + 201, large.len())]);
}

#[test]
fn learner_behind_compaction_gets_snapshot() {
    let (mut group, begun) = sending_snapshot(super::settings());
    let now = group.now;
    let answer = accepted(&group, begun);
    assert_eq!(group.receive(now, LEARNER, answer), Ok(()));
    // After the next tick, the log no longer retains entries for the snapshot transfer.
    let now = now + limits::RAFT_TICK;
    group.on_deadline(now);
    for _ in 0..10 * super::settings().log_entries {
        group.propose(now, Bytes::from_static(b"entry")).unwrap();
        apply(&mut group);
    }
    assert!(group.node.store().first() > begun + 1);
    group.on_deadline(now + limits::ELECTION_TIMEOUT / 2);
    let outputs: Vec<Output> = std::iter::from_fn(|| group.poll_output()).collect();
    assert!(outputs.iter().any(|output| matches!(output, Output::NeedSnapshot { to: LEARNER })));
}

#[test]
fn catch_up_bursts_fit_send_queue() {
    let (mut group, begun) = sending_snapshot(Settings::for_memory(64 << 30));
    let mut now = group.now;
    let data = Bytes::from(vec![0; 100 << 10]);
    for _ in 0..2_000 {
        group.propose(now, data.clone()).unwrap();
        apply(&mut group);
    }
    // Clients keep writing while the follower catches up.
    let mut received = begun;
    while received < group.last_index() {
        now = now + limits::RAFT_TICK;
        group.propose(now, data.clone()).unwrap();
        let answer = accepted(&group, received);
        assert_eq!(group.receive(now, LEARNER, answer), Ok(()));
        let sent = apply(&mut group);
        assert_eq!(
            sent.first().map(|(index, _)| *index),
            Some(received + 1),
            "sending must resume right after the last acknowledged entry"
        );
        let bytes: usize = sent.iter().map(|(_, length)| length).sum();
        assert!(bytes <= limits::SEND_QUEUE_BYTES_MAX, "a burst of {bytes} bytes is too large");
        received = sent[sent.len() - 1].0;
    }
}

/// Five voters and three learners, all caught up. Also returns the leader.
fn eight_members(seed: u64) -> (World, NodeId) {
    let mut world = World::new(seed, 8);
    (world.voters_wanted, world.has_stragglers) = (5, false);
    world.run_workload(Duration::from_secs(6));
    world.run(world.now + Duration::from_secs(1));
    let leader = world.leader().expect("healthy nodes have a leader");
    assert_eq!(world.voters().len(), 5);
    (world, leader)
}

/// Proposes an entry of `length` bytes. Returns the nodes that receive it immediately.
fn receivers_of(world: &mut World, leader: NodeId, length: usize) -> Vec<NodeId> {
    let now = world.now;
    world.group(leader).propose(now, vec![7; length].into()).unwrap();
    let mut receivers = Vec::new();
    while let Some((to, message)) = world.group(leader).poll_message() {
        receivers.extend((!message.entries.is_empty()).then_some(to));
        if world.passes(leader, to) {
            world.schedule(now, Event::Message { from: leader, to, message });
        }
    }
    receivers
}

#[test]
fn only_learners_wait_for_batch() {
    let (mut world, leader) = eight_members(14);
    for length in [100, 20_000] {
        assert_eq!(receivers_of(&mut world, leader, length).len(), 4, "{length} bytes");
        world.run(world.now + 2 * BATCH_INTERVAL);
        let last = world.group(leader).last_index();
        assert!(world.members.values().all(|member| member.group.last_index() == last));
    }
}

#[test]
fn lost_batch_is_resent() {
    let (mut world, leader) = eight_members(14);
    world.partitioned = world.group(leader).configuration().learners.clone();
    receivers_of(&mut world, leader, 100);
    world.run(world.now + 2 * BATCH_INTERVAL);
    world.partitioned.clear();
    world.run(world.now + Duration::from_secs(1));
    let last = world.group(leader).last_index();
    assert!(world.members.values().all(|member| member.group.last_index() == last));
}

/// Tests the boundary of `batching::BYTES_MAX`.
#[test]
fn full_batch_is_sent_immediately() {
    let (mut group, begun) = sending_snapshot(Settings::default());
    let now = group.now;
    let answer = accepted(&group, begun);
    assert_eq!(group.receive(now, LEARNER, answer), Ok(()));
    let almost = (256 << 10) - 1;
    for (length, entries_sent) in [(almost, 0), (1, 2), (almost, 0), (2, 2)] {
        group.propose(now, vec![0; length].into()).unwrap();
        assert_eq!(apply(&mut group).len(), entries_sent, "{length} bytes");
    }
}
