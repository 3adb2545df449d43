//! Scripted Raft scenarios that each test one property: leases, elections, configuration changes
//! and halts (a member stops applying the log).
//!
//! A follower whose leader goes silent normally campaigns before the election timeout. It does not
//! do so during a *hold-off*, which follows a leader change or a long gap between heartbeats.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::raft::leader_lease::PROMISE_PERCENT;
use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{RaftEntry, RaftKind, RaftMessage};

use super::{MS, Output, RaftGroup, World};

/// A group of three voters. Returns the leader first, then the followers.
pub(super) fn three_voters(seed: u64) -> (World, [NodeId; 3]) {
    let mut world = World::new(seed, 3);
    world.run_workload(Duration::from_secs(4));
    let leader = world.leader().expect("three healthy nodes have a leader");
    let mut others = world.voters();
    others.remove(&leader);
    let others: Vec<NodeId> = others.into_iter().collect();
    (world, [leader, others[0], others[1]])
}

pub(super) fn message(kind: RaftKind, term: u64) -> RaftMessage {
    RaftMessage {
        kind,
        term,
        log_term: 0,
        index: 0,
        commit: 0,
        commit_term: 0,
        reject: false,
        reject_hint: 0,
        entries: Vec::new(),
        context: Bytes::new(),
        sent: Time(0),
        echo: Time(0),
        silent_ms: 0,
        relay: Default::default(),
    }
}

#[test]
fn single_voter_commits_and_reads_immediately() {
    let mut world = World::new(1, 1);
    let id = NodeId(1);
    let now = world.now;
    let before = world.members[&id].state.index;
    let group = world.group(id);
    assert!(group.can_read(now, now));
    group.propose(now, Bytes::from_static(b"x")).unwrap();
    world.drain(id);
    assert_eq!(world.members[&id].state.index, before + 1);
}

#[test]
fn proposals_are_batched_and_split_into_frames() {
    let (mut world, [leader, ..]) = three_voters(2);
    let now = world.now;
    let group = world.group(leader);
    // The lengths of the entries in each message.
    let mut propose_all = |lengths: &[usize]| -> Vec<Vec<usize>> {
        for &length in lengths {
            group.propose(now, Bytes::from(vec![7; length])).unwrap();
        }
        let sent = std::iter::from_fn(|| group.poll_message());
        sent.map(|(_, message)| message.entries.iter().map(|entry| entry.data.len()).collect())
            .collect()
    };
    assert_eq!(propose_all(&[5; 10]), [[5; 10]; 2], "one message for each follower");
    let large = limits::RAFT_MESSAGE_BYTES_MAX / 3 * 2;
    assert_eq!(propose_all(&[large; 5]), [[large]; 10], "each large entry needs its own frame");
    let too_long = Bytes::from(vec![7; limits::RAFT_MESSAGE_BYTES_MAX + 1]);
    assert_eq!(group.propose(now, too_long), Err(Status::TooLong));
}

#[test]
fn leader_is_busy_when_too_much_is_uncommitted() {
    let (mut world, [leader, ..]) = three_voters(3);
    let now = world.now;
    let group = world.group(leader);
    let data = Bytes::from(vec![0; limits::RAFT_MESSAGE_BYTES_MAX]);
    let accepted = (0..100).take_while(|_| group.propose(now, data.clone()).is_ok()).count();
    assert_eq!(accepted, limits::RAFT_UNCOMMITTED_BYTES_MAX / limits::RAFT_MESSAGE_BYTES_MAX);
    assert_eq!(group.propose(now, data), Err(Status::Busy));
}

#[test]
fn partitioned_leader_loses_lease_before_failover() {
    let (mut world, [old, ..]) = three_voters(5);
    world.partitioned = BTreeSet::from([old]);
    let start = world.now;
    while world.members[&old].group.can_read(world.now, world.now) {
        world.run(world.now + Duration::from_nanos(10 * MS));
        assert!(
            world.now.since(start) <= limits::ELECTION_TIMEOUT,
            "the partitioned leader's lease did not expire"
        );
    }
    assert!(world.now > start, "the leader had no lease when the partition began");
    assert!(world.members[&old].group.is_leader(), "the lease ends before leadership does");
    assert_eq!(world.leader(), Some(old), "a new leader was elected during the old lease");
    world.run(start + Duration::from_secs(4));
    assert!(world.leader().is_some_and(|leader| leader != old));
    assert!(!world.members[&old].group.is_leader());
}

#[test]
fn closed_links_trigger_election_after_lease() {
    for seed in dfs_test_support::seeds(0..30) {
        let (mut world, [old, ..]) = three_voters(seed);
        world.partitioned = BTreeSet::from([old]);
        // Nothing arrives over a link after it has closed.
        world.events.clear();
        let start = world.now;
        while world.leader() == Some(old) {
            // Reporting the closed links repeatedly must not delay the election.
            if world.now.since(start) < limits::HEARTBEAT_INTERVAL {
                world.close_links_of_leader();
            }
            world.run(world.now + Duration::from_nanos(MS));
        }
        assert!(!world.members[&old].group.can_read(world.now, world.now), "seed {seed}");
        let took = world.now.since(start);
        assert!(took.as_millis() < 450, "seed {seed}: {took:?}");
    }
}

#[test]
fn silent_leader_is_replaced_early_unless_it_is_new() {
    for (seed, is_new) in (0..30).zip([true, false].into_iter().cycle()) {
        let (mut world, [old, ..]) = three_voters(seed);
        world.run(world.now + Duration::from_millis(if is_new { 0 } else { 5000 + 7 * seed }));
        world.partitioned = BTreeSet::from([old]);
        let start = world.now;
        while world.leader() == Some(old) {
            world.run(world.now + Duration::from_nanos(MS));
        }
        assert!(!world.members[&old].group.can_read(world.now, world.now), "seed {seed}");
        let took = world.now.since(start);
        assert_eq!(took.as_millis() >= 800, is_new, "seed {seed}: {took:?}");
    }
}

/// Partitions the leader and another of five voters, as in a rack failure, and calls `prepare` on a
/// survivor. Returns the median failover time in milliseconds. The median excludes outliers caused
/// by simulated message delays.
fn failover_time_after_rack_loss(prepare: impl Fn(&mut RaftGroup, Time)) -> u128 {
    let elect = |seed: u64| {
        let mut world = World::new(seed, 5);
        world.run_workload(Duration::from_secs(12));
        let old = world.leader().expect("five healthy nodes have a leader");
        let others: Vec<NodeId> = world.voters().into_iter().filter(|id| *id != old).collect();
        world.run(world.now + Duration::from_nanos(seed * 10 * MS));
        world.partitioned = BTreeSet::from([old, others[3]]);
        let start = world.now;
        prepare(world.group(others[2]), start);
        while world.leader().is_none_or(|leader| leader == old) {
            world.run(world.now + Duration::from_nanos(MS));
        }
        world.now.since(start).as_millis()
    };
    let mut times: Vec<u128> = (0..15).map(elect).collect();
    times.sort_unstable();
    times[times.len() / 2]
}

#[test]
fn voter_in_hold_off_grants_votes() {
    let took =
        failover_time_after_rack_loss(|group, _| group.detector.hold_off_until = Time::NEVER);
    assert!(took <= 510, "{took} ms");
}

#[test]
fn voter_in_hold_off_campaigns_if_its_log_is_longest() {
    let took = failover_time_after_rack_loss(|group, now| {
        group.detector.hold_off_until = Time::NEVER;
        let term = group.term().0;
        let index = group.last_index();
        let entries =
            vec![RaftEntry { term, index: index + 1, configuration: false, data: Bytes::new() }];
        let append =
            RaftMessage { index, log_term: term, entries, ..message(RaftKind::Append, term) };
        let leader = group.leader().unwrap();
        let heard = group.leader_contact;
        assert_eq!(group.receive(now, leader, append), Ok(()));
        group.leader_contact = heard;
    });
    assert!(took <= 710, "{took} ms");
}

#[test]
fn failed_pre_vote_is_retried_soon() {
    let took = failover_time_after_rack_loss(|group, now| {
        group.leader_contact = now + Duration::from_millis(300);
        group.node.raft.election_elapsed = 0;
    });
    assert!((750..1000).contains(&took), "{took} ms");
}

#[test]
fn split_vote_retries_are_staggered() {
    for seed in dfs_test_support::seeds(0..20) {
        let (mut world, [old, first, second]) = three_voters(seed);
        world.has_stragglers = false;
        // Let both followers receive the whole log.
        world.run(world.now + Duration::from_secs(4));
        world.partitioned = BTreeSet::from([old]);
        world.events.clear();
        for id in [first, second] {
            world.group(id).detector.hold_off_until = Time::NEVER;
        }
        world.run(world.now + 2 * limits::HEARTBEAT_INTERVAL);
        let term = world.group(old).term();
        let start = world.now;
        for id in [first, second] {
            world.group(id).node.campaign().unwrap();
        }
        // Each grants the other's pre-vote before learning that its own was granted.
        for _ in 0..2 {
            let outputs = [first, second].map(|id| {
                (id, std::iter::from_fn(|| world.group(id).poll_output()).collect::<Vec<_>>())
            });
            for (from, all) in outputs {
                for output in all {
                    if let Output::Send { to, message } = output
                        && to != old
                    {
                        world.group(to).receive(start, from, message).unwrap();
                    }
                }
            }
        }
        [first, second].into_iter().for_each(|id| world.drain(id));
        world.run(start + Duration::from_millis(650));
        assert_eq!(world.leader(), Some(first), "seed {seed}");
        assert_eq!(
            world.group(first).term().0,
            term.0 + 2,
            "the split vote must cost exactly one extra term"
        );
    }
}

#[test]
fn learner_never_campaigns() {
    let mut world = World::new(3, 4);
    world.voters_wanted = 3;
    world.run_workload(Duration::from_secs(10));
    let leader = world.leader().expect("healthy nodes have a leader");
    let learner = *world.group(leader).configuration().learners.first().expect("a learner exists");
    world.partitioned = BTreeSet::from([learner]);
    world.run(world.now + Duration::from_secs(3));
    assert_eq!(world.group(learner).leader(), Some(leader));
}

#[test]
fn leader_keeps_only_the_entries_that_a_member_lacks() {
    let (mut world, [leader, behind, _]) = three_voters(13);
    let kept_after_ten = |world: &mut World| {
        for _ in 0..10 {
            let now = world.now;
            world.group(leader).propose(now, Bytes::from_static(b"x")).unwrap();
            world.drain(leader);
            world.run(now + Duration::from_nanos(10 * MS));
        }
        world.group(leader).node.store().len()
    };
    assert!(kept_after_ten(&mut world) <= 1);
    world.partitioned = BTreeSet::from([behind]);
    assert!(kept_after_ten(&mut world) >= 10);
}

#[test]
fn late_leader_triggers_hold_off() {
    for seed in dfs_test_support::seeds(0..30) {
        let mut world = World::new(seed, 3);
        // If a delayed message arrived during the first partition, the follower would see no long
        // gap between heartbeats and would not start a hold-off.
        world.has_stragglers = false;
        world.run_workload(Duration::from_secs(4));
        let old = world.leader().expect("three healthy nodes have a leader");
        let term = world.members[&old].group.term();
        for _ in 0..10 {
            world.partitioned = BTreeSet::from([old]);
            world.run(world.now + Duration::from_millis(600));
            world.partitioned.clear();
            world.run(world.now + Duration::from_secs(7));
        }
        assert_eq!((world.leader(), world.members[&old].group.term()), (Some(old), term));
    }
}

#[test]
fn leader_counts_as_followed_for_longer_than_its_lease() {
    let (mut world, [old, ..]) = three_voters(5);
    world.partitioned = BTreeSet::from([old]);
    let mut after_half_a_timeout = || {
        world.run(world.now + limits::ELECTION_TIMEOUT / 2);
        let group = &world.members[&old].group;
        let now = world.now;
        (group.can_read(now, now), group.is_followed(now))
    };
    assert_eq!([after_half_a_timeout(), after_half_a_timeout()], [(false, true), (false, false)]);
}

#[test]
fn flapping_links_cause_no_election() {
    let (mut world, [old, ..]) = three_voters(5);
    let term = world.members[&old].group.term();
    for _ in 0..20 {
        world.close_links_of_leader();
        world.run(world.now + Duration::from_nanos(330 * MS));
    }
    assert_eq!((world.leader(), world.members[&old].group.term()), (Some(old), term));
}

#[test]
fn leadership_transfer_drops_lease() {
    let (mut world, [old, to, _]) = three_voters(6);
    let now = world.now;
    let group = world.group(old);
    assert!(group.can_read(now, now));
    assert_eq!(group.transfer_leadership(now, NodeId(99)), Err(Status::InvalidArgument));
    group.transfer_leadership(now, to).unwrap();
    assert!(!group.can_read(now, now), "the lease is dropped before the transfer starts");
    assert_eq!(group.propose(now, Bytes::new()), Err(Status::Busy));
    world.drain(old);
    world.run(now + Duration::from_nanos(100 * MS));
    assert_eq!(world.leader(), Some(to));
}

#[test]
fn rejects_invalid_configuration_changes() {
    let mut world = World::new(7, 3);
    let founder = NodeId(1);
    let now = world.now;
    let set = |ids: &[u64]| ids.iter().map(|&id| NodeId(id)).collect::<BTreeSet<_>>();
    let group = world.group(founder);
    assert_eq!(group.propose_voters(now, &set(&[]), &set(&[1])), Err(Status::InvalidArgument));
    assert_eq!(group.propose_voters(now, &set(&[1, 2]), &set(&[2])), Err(Status::InvalidArgument));
    assert_eq!(group.propose_voters(now, &set(&[2]), &set(&[])), Err(Status::InvalidArgument));
    group.propose_voters(now, &set(&[1]), &set(&[])).unwrap();
    assert!(!group.is_changing(), "nothing to change");
    group.propose_voters(now, &set(&[1]), &set(&[2, 3])).unwrap();
    assert_eq!(group.propose_voters(now, &set(&[1]), &set(&[2])), Err(Status::Busy));
    world.drain(founder);
    let joiner = world.group(NodeId(2));
    assert_eq!(joiner.propose_voters(now, &set(&[1]), &set(&[2])), Err(Status::NotLeader));
    assert_eq!(joiner.propose(now, Bytes::new()), Err(Status::NotLeader));
    assert_eq!(joiner.transfer_leadership(now, NodeId(1)), Err(Status::NotLeader));
}

#[test]
fn follower_pause_causes_no_election() {
    let (mut world, [leader, sleeper, _]) = three_voters(8);
    let term = world.members[&leader].group.term();
    world.members.get_mut(&sleeper).unwrap().paused_until = world.now + Duration::from_secs(60);
    world.run(world.now + Duration::from_secs(61));
    assert_eq!((world.leader(), world.members[&leader].group.term()), (Some(leader), term));
    let group = &world.members[&sleeper].group;
    assert!(group.next_deadline() > world.now && group.leader() == Some(leader));
}

/// Simulates suspending a machine that runs the whole cluster. The nodes wake one after the other.
#[test]
fn cluster_pause_causes_no_election() {
    let (mut world, [leader, follower, _]) = three_voters(9);
    // Wait out the period after an election in which followers do not campaign early.
    world.run(world.now + Duration::from_secs(5));
    let woken = world.now + Duration::from_secs(3600);
    let group = world.group(follower);
    // Use the shortest possible randomized election timeout.
    group.timeout_ticks = group.node.raft.election_timeout();
    group.node.raft.set_randomized_election_timeout(group.timeout_ticks);
    group.on_deadline(woken);
    assert_eq!(group.leader(), Some(leader), "the follower must not campaign");
    group.on_deadline(woken + limits::HEARTBEAT_INTERVAL / 4);
    assert!(
        group.next_watch() > woken + limits::HEARTBEAT_INTERVAL,
        "the follower must give the leader time to send a heartbeat"
    );
    // The leader has just run its quorum check, and has no newer responses.
    let group = world.group(leader);
    group.node.raft.election_elapsed = 0;
    group.node.raft.mut_prs().quorum_recently_active(leader.0);
    group.on_deadline(woken);
    assert!(group.is_leader(), "the leader must not step down");
    let sent = std::iter::from_fn(|| group.poll_message()).count();
    assert!((2..=10).contains(&sent), "each follower gets a few heartbeats, not {sent}");
}

#[test]
fn leader_rejects_forged_responses_and_rival_leader() {
    let (mut world, [leader, follower, _]) = three_voters(10);
    let now = world.now;
    let group = world.group(leader);
    let term = group.term().0;
    let index = group.last_index() + 1;
    let forged = RaftMessage { index, ..message(RaftKind::AppendResponse, term) };
    assert_eq!(group.receive(now, follower, forged.clone()), Err(Status::Malformed));
    let from_non_member = RaftMessage { index: 1, ..forged };
    assert_eq!(group.receive(now, NodeId(99), from_non_member), Err(Status::NotMember));
    for (from, kind) in [(leader, RaftKind::Heartbeat), (follower, RaftKind::Append)] {
        assert_eq!(group.receive(now, from, message(kind, term)), Err(Status::NotMember));
    }
}

#[test]
fn follower_abandons_active_leader_only_for_newer_one() {
    let (mut world, [leader, follower, candidate]) = three_voters(11);
    let now = world.now;
    let group = world.group(follower);
    let term = group.term().0;
    for kind in [
        RaftKind::PreVoteResponse,
        RaftKind::VoteResponse,
        RaftKind::AppendResponse,
        RaftKind::HeartbeatResponse,
    ] {
        let late = RaftMessage { reject: true, ..message(kind, term + 1) };
        assert_eq!(group.receive(now, candidate, late), Err(Status::Conflict));
    }
    let order = message(RaftKind::TimeoutNow, term);
    assert_eq!(group.receive(now, candidate, order), Err(Status::Conflict));
    assert_eq!(group.receive(now, candidate, message(RaftKind::Vote, term + 1)), Ok(()));
    assert_eq!((group.term().0, group.leader()), (term, Some(leader)));
    assert_eq!(group.receive(now, candidate, message(RaftKind::Heartbeat, term + 1)), Ok(()));
    assert_eq!((group.term().0, group.leader()), (term + 1, Some(candidate)));
}

#[test]
fn leader_that_commits_its_own_removal_steps_down() {
    let (mut world, [old, removed, behind]) = three_voters(12);
    let now = world.now;
    // Only the voter that is to be removed receives the change, so no other node can be elected.
    // The leader that proposed the change is paused.
    world.members.get_mut(&behind).unwrap().paused_until = now + Duration::from_nanos(50 * MS);
    let kept = BTreeSet::from([old, behind]);
    world.group(old).propose_voters(now, &kept, &BTreeSet::new()).unwrap();
    world.drain(old);
    world
        .events
        .retain(|_, event| !matches!(event, super::Event::Message { to, .. } if *to == behind));
    world.members.get_mut(&old).unwrap().paused_until = now + Duration::from_secs(6);
    let mut led = false;
    while world.now < now + Duration::from_secs(5) {
        world.propose();
        world.run(world.now + Duration::from_nanos(MS / 2));
        let member = &world.members[&removed];
        led |= member.group.is_leader();
        assert!(
            !member.group.is_leader() || member.state.configuration.is_voter(removed),
            "the removed voter is still the leader"
        );
    }
    assert!(led, "the scenario requires the voter to be elected before its removal commits");
    assert_eq!(world.members[&removed].state.configuration.voters, kept);
    world.run_workload(Duration::from_secs(4));
    assert!(!world.members[&removed].group.is_leader() && world.leader().is_some());
}

#[test]
fn heartbeat_after_pause_restarts_election_timeout() {
    let (mut world, [leader, follower, candidate]) = three_voters(13);
    let woken = world.now + Duration::from_secs(2);
    let group = world.group(follower);
    let term = group.term().0;
    let last = group.last_index();
    let log_term = group.node.raft.raft_log.last_term();
    let vote = RaftMessage { index: last + 9, log_term, ..message(RaftKind::Vote, term + 1) };
    assert_eq!(group.receive(woken, leader, message(RaftKind::Heartbeat, term)), Ok(()));
    let until = woken + limits::HEARTBEAT_INTERVAL * (PROMISE_PERCENT - 1) / 100;
    while group.next_deadline() <= until {
        group.on_deadline(group.next_deadline());
        let _ = group.receive(group.now, candidate, vote.clone());
        assert_eq!(
            (group.term().0, group.leader()),
            (term, Some(leader)),
            "the follower abandoned its leader only {:?} after the heartbeat",
            group.now.since(woken)
        );
    }
    let later = woken + limits::ELECTION_TIMEOUT;
    while group.next_deadline() <= later {
        group.on_deadline(group.next_deadline());
    }
    let _ = group.receive(later, candidate, vote);
    assert_eq!(
        group.term().0,
        term + 1,
        "the follower must accept a candidate after the election timeout"
    );
}

#[test]
fn halted_leader_snapshots_applied_configuration() {
    let (mut world, [leader, ..]) = three_voters(14);
    let now = world.now;
    let group = world.group(leader);
    let old = group.configuration().clone();
    group.propose_voters(now, &old.voters, &BTreeSet::from([NodeId(9)])).unwrap();
    group.halt(None);
    world.run(now + limits::ELECTION_TIMEOUT);
    let group = world.group(leader);
    assert!(group.configuration().contains(NodeId(9)));
    assert_eq!(group.applied_configuration(), &old);
    assert_eq!(group.propose_voters(now, &old.voters, &old.learners), Err(Status::Busy));
    assert!(!group.can_read(group.now, now), "a halted leader must not serve stale reads");
    group.resume();
    world.drain(leader);
    assert!(world.group(leader).applied_configuration().contains(NodeId(9)));
}

#[test]
fn leader_that_cannot_replicate_is_replaced() {
    for (seed, nodes) in (0..20).zip([3, 5].into_iter().cycle()) {
        let mut world = World::new(seed, nodes);
        world.has_stragglers = false;
        world.run_workload(Duration::from_secs(4 + seed / 2));
        let old = world.leader();
        let committed = world.history.len();
        world.drops_entries = old;
        world.run_workload(limits::OP_TIMEOUT / 2);
        assert!(world.history.len() > committed, "seed {seed}: nothing commits");
        let leaders = world.leaders.clone();
        world.run_workload(limits::OP_TIMEOUT);
        assert_ne!(world.leader(), old);
        assert_eq!(world.leaders, leaders, "seed {seed}");
    }
}

#[test]
fn leader_without_progress_stays_if_an_election_would_not_help() {
    for is_sending_snapshot in [false, true] {
        let (mut world, [leader, follower, _]) = three_voters(15);
        let group = world.group(leader);
        let term = group.term();
        let now = group.now;
        group.propose(now, Bytes::from_static(b"x")).unwrap();
        if is_sending_snapshot {
            group.snapshot_begun(follower, group.applied_index());
        } else {
            world.partitioned = BTreeSet::from([follower]);
        }
        world.drops_entries = Some(leader);
        world.run(now + limits::OP_TIMEOUT);
        assert_eq!((world.leader(), world.group(leader).term()), (Some(leader), term));
    }
}

/// Announces one halt more than `halt::LEADER_HALTS_MAX`, so the oldest must be forgotten.
#[test]
fn remembered_leader_halts_are_bounded() {
    let mut world = World::new(1, 1);
    let group = world.group(NodeId(1));
    let index = group.applied_index() + 1;
    for term in 1..=65 {
        group.note_leader_halt(&RaftMessage { index, ..message(RaftKind::Heartbeat, term) });
    }
    assert!(group.leader_halts.iter().map(|(_, term)| *term).eq(2..=65));
}
