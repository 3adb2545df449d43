//! Checks the undocumented raft-rs behavior on which the wrapper relies.

use ::raft::StateRole;
use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::wire::message::{RaftKind, RaftMessage};

use super::super::convert::message_from_wire;
use super::scenarios::{message, three_voters};

#[test]
fn election_elapsed_decides_when_a_follower_votes_and_campaigns() {
    let (mut world, [_, follower, candidate]) = three_voters(20);
    let raft = &mut world.group(follower).node.raft;
    let term = raft.term;
    let timeout = raft.election_timeout();
    for (elapsed, expected) in [(timeout - 1, term), (timeout, term + 1)] {
        raft.election_elapsed = elapsed;
        let vote = message(RaftKind::Vote, term + 1);
        raft.step(message_from_wire(follower, candidate, vote)).unwrap();
        assert_eq!(raft.term, expected);
    }
    raft.election_elapsed = raft.randomized_election_timeout() - 2;
    for expected in [StateRole::Follower, StateRole::PreCandidate] {
        raft.tick();
        assert_eq!(raft.state, expected);
    }
}

#[test]
fn message_that_is_pushed_to_the_queue_is_sent() {
    let (mut world, [leader, follower, _]) = three_voters(21);
    let group = world.group(follower);
    let answer = RaftMessage { index: 7, ..message(RaftKind::AppendResponse, group.term().0) };
    group.node.raft.msgs.push(message_from_wire(leader, follower, answer));
    assert_eq!(group.poll_message().map(|(to, sent)| (to, sent.index)), Some((leader, 7)));
}

#[test]
fn closed_window_blocks_entries() {
    let (mut world, [leader, closed, open]) = three_voters(22);
    let now = world.now;
    let group = world.group(leader);
    group.node.raft.adjust_max_inflight_msgs(closed.0, 0);
    group.propose(now, Bytes::from_static(b"x")).unwrap();
    let receivers = std::iter::from_fn(|| group.poll_message()).map(|(to, _)| to);
    assert_eq!(receivers.collect::<Vec<_>>(), [open]);
}

/// With `batch_append`, raft-rs adds entries to a queued empty append message even if they do not
/// follow that message's index.
#[test]
fn misbatched_append_is_rejected_and_resent() {
    let (mut world, [leader, follower, _]) = three_voters(23);
    world.has_stragglers = false;
    world.run(world.now + limits::ELECTION_TIMEOUT);
    let now = world.now;
    let group = world.group(leader);
    group.propose(now, Bytes::from_static(b"lost")).unwrap();
    while group.poll_message().is_some() {}
    group.node.raft.send_append(follower.0);
    let index = group.last_index();
    let answer = message(RaftKind::AppendResponse, group.term().0);
    let rejection = RaftMessage { reject: true, index, reject_hint: index - 1, ..answer };
    group.node.step(message_from_wire(leader, follower, rejection)).unwrap();
    let (_, batched) = group.poll_message().unwrap();
    assert_eq!((batched.index, batched.entries[0].index), (index, index));
    assert_eq!(world.group(follower).receive(now, leader, batched), Err(Status::Malformed));
    world.run(now + limits::ELECTION_TIMEOUT);
    assert_eq!(world.members[&follower].state.index, index);
}
