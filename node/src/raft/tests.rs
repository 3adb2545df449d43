//! Runs Raft groups on a simulated network under virtual time. Messages are delayed and lost; nodes
//! pause, crash and are replaced by new incarnations, transfer the leadership, and send snapshots.

mod forged;
mod library;
mod replication;
mod scenarios;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{NodeId, Term};
use dfs_proto::wire::message::{RaftKind, RaftMessage};

use super::{Configuration, Output, RaftGroup, Settings, Start};
use crate::random_tests::{Replay, seeds};

const MS: u64 = 1_000_000;

/// Small bounds, so that compaction and snapshots happen all the time.
fn settings() -> Settings {
    Settings { log_bytes: 1 << 20, log_entries: 40, ..Settings::default() }
}

/// A node's applied state. A snapshot is a copy of it.
#[derive(Clone, Default)]
struct State {
    index: u64,
    term: Term,
    configuration: Configuration,
    /// Hash of all entries applied so far. Nodes that have applied the same number of entries have
    /// the same digest.
    digest: u64,
}

fn mix(digest: u64, index: u64, term: u64, data: &[u8]) -> u64 {
    let step =
        |sum: u64, part: u64| (sum ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
    data.iter().fold(step(step(digest, index), term), |sum, &byte| step(sum, byte as u64 + 1))
}

struct Member {
    group: RaftGroup,
    state: State,
    paused_until: Time,
    /// Reads that wait for the node to confirm its leadership. Each has its arrival time and the
    /// highest index that any node had committed by then.
    reads: Vec<(Time, u64)>,
}

enum Event {
    Message { from: NodeId, to: NodeId, message: RaftMessage },
    Snapshot { from: NodeId, to: NodeId, state: State },
}

/// A simulated Raft group, its network, and the history needed to check safety.
struct World {
    random: Random,
    now: Time,
    sequence: u64,
    members: BTreeMap<NodeId, Member>,
    events: BTreeMap<(Time, u64), Event>,
    /// Nodes that have crashed. Each was replaced by a new one.
    dead: BTreeSet<NodeId>,
    /// Percentage of messages that are lost.
    loss: u64,
    /// Most messages take less than this.
    delay_ms: u64,
    /// Whether a few messages take seconds.
    has_stragglers: bool,
    /// No message passes between these nodes and the others.
    partitioned: BTreeSet<NodeId>,
    /// Messages to or from this node are lost if they carry log entries.
    drops_entries: Option<NodeId>,
    voters_wanted: usize,
    /// Whether [`World::run_workload`] also causes faults.
    faults: bool,
    next_id: u64,
    /// The leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// Each term's `others_led_until`, as computed by its leader.
    others_led_until: BTreeMap<u64, Time>,
    /// The arrival time of the last lease renewal granted in each term.
    renewed: BTreeMap<u64, Time>,
    /// The digest after each committed entry, from the node that applied the entry first.
    history: BTreeMap<u64, u64>,
    proposals: u64,
    reads_served: u64,
    /// Number of reads that had to wait for a leadership confirmation.
    reads_delayed: u64,
    snapshots: u64,
}

impl World {
    fn new(seed: u64, nodes: usize) -> Self {
        let mut world = World {
            random: Random::new(seed),
            now: Time(1_000 * MS),
            sequence: 0,
            members: BTreeMap::new(),
            events: BTreeMap::new(),
            dead: BTreeSet::new(),
            loss: 0,
            delay_ms: 2,
            has_stragglers: true,
            partitioned: BTreeSet::new(),
            drops_entries: None,
            voters_wanted: nodes,
            faults: false,
            next_id: 0,
            leaders: BTreeMap::new(),
            others_led_until: BTreeMap::new(),
            renewed: BTreeMap::new(),
            history: BTreeMap::new(),
            proposals: 0,
            reads_served: 0,
            reads_delayed: 0,
            snapshots: 0,
        };
        world.start(Start::Founder);
        for _ in 1..nodes {
            world.start(Start::Joiner);
        }
        world
    }

    fn start(&mut self, start: Start) -> NodeId {
        self.next_id += 1;
        let id = NodeId(self.next_id);
        let group = RaftGroup::new(id, start, self.random.fork(), self.now, settings());
        let state = State::default();
        self.members.insert(id, Member { group, state, paused_until: Time(0), reads: Vec::new() });
        self.drain(id);
        id
    }

    fn group(&mut self, id: NodeId) -> &mut RaftGroup {
        &mut self.members.get_mut(&id).expect("the node is a member").group
    }

    fn schedule(&mut self, at: Time, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }

    fn passes(&mut self, from: NodeId, to: NodeId) -> bool {
        self.partitioned.contains(&from) == self.partitioned.contains(&to)
            && !self.random.chance(self.loss, 100)
    }

    fn arrival(&mut self) -> Time {
        // Occasionally delay a message long enough to arrive after an election.
        let ms = if self.has_stragglers && self.random.chance(1, 200) {
            self.random.below(3000)
        } else {
            self.random.below(self.delay_ms)
        };
        self.now + Duration::from_nanos(ms * MS + self.random.below(MS) + 1)
    }

    /// Executes the group's outputs, and applies committed entries immediately.
    fn drain(&mut self, id: NodeId) {
        while let Some(output) =
            self.members.get_mut(&id).and_then(|member| member.group.poll_output())
        {
            match output {
                Output::Send { to, message } => {
                    let is_dropped = !message.entries.is_empty()
                        && self.drops_entries.is_some_and(|node| node == id || node == to);
                    if !is_dropped && self.passes(id, to) {
                        let at = self.arrival();
                        self.schedule(at, Event::Message { from: id, to, message });
                    }
                }
                Output::Commit { index, term, data } => self.apply(id, index, term, None, &data),
                Output::Configured { index, term, configuration } => {
                    self.apply(id, index, term, Some(configuration), &[])
                }
                Output::NeedSnapshot { to } => self.send_snapshot(id, to),
                Output::LeaderChanged { leader, term } => {
                    let group = &self.members[&id].group;
                    assert!(term.0 <= group.term().0 && leader != Some(NodeId(0)));
                }
            }
        }
        self.check(id);
    }

    fn apply(
        &mut self,
        id: NodeId,
        index: u64,
        term: Term,
        configuration: Option<Configuration>,
        data: &[u8],
    ) {
        let member = self.members.get_mut(&id).expect("a member caused this output");
        if index == member.state.index && configuration.is_some() {
            // The group reports the configuration of an installed snapshot, which `deliver` has
            // already applied.
            assert_eq!(Some(&member.state.configuration), configuration.as_ref());
            return;
        }
        assert_eq!(index, member.state.index + 1, "{id} skipped or repeated an entry");
        member.state.index = index;
        member.state.term = term;
        member.state.digest = mix(member.state.digest, index, term.0, data);
        if let Some(configuration) = configuration {
            member.state.configuration = configuration;
        }
        let first = *self.history.entry(index).or_insert(member.state.digest);
        assert_eq!(first, member.state.digest, "{id} diverged from the others at {index}");
        member.group.applied_to(index);
    }

    fn send_snapshot(&mut self, from: NodeId, to: NodeId) {
        self.snapshots += 1;
        let delivered = self.passes(from, to) && self.random.chance(2, 3);
        let at = self.now + Duration::from_nanos((20 + self.random.below(400)) * MS);
        let member = self.members.get_mut(&from).expect("a member caused this output");
        let state = member.state.clone();
        member.group.snapshot_begun(to, state.index);
        if delivered {
            self.schedule(at, Event::Snapshot { from, to, state });
        } else {
            member.group.snapshot_ended(to, false);
        }
    }

    fn check(&mut self, id: NodeId) {
        let group = &self.members[&id].group;
        if group.is_leader() {
            let first = *self.leaders.entry(group.term().0).or_insert(id);
            assert_eq!(first, id, "two leaders in term {}", group.term());
            assert_eq!(group.leader(), Some(id));
            let term = group.term().0;
            let until = group.others_led_until();
            if self.others_led_until.insert(term, until).is_none() {
                self.check_leases();
            }
        }
        assert!(group.commit_index() <= group.last_index());
    }

    /// Asserts that each leader's `others_led_until` covers all leases that earlier leaders
    /// granted.
    fn check_leases(&self) {
        for (term, received) in &self.renewed {
            for (later, until) in self.others_led_until.range(term + 1..) {
                assert!(
                    *received <= *until + settings().heartbeat * 3 / 2,
                    "a lease of term {term} began at {received:?}, but term {later} assumes \
                     {until:?}"
                );
            }
        }
    }

    fn is_running(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|member| member.paused_until <= self.now)
    }

    fn deliver(&mut self, event: Event) {
        match event {
            Event::Message { from, to, message } => {
                if let Some(member) = self.members.get(&to) {
                    if member.paused_until > self.now {
                        let at = member.paused_until + Duration::from_nanos(1);
                        return self.schedule(at, Event::Message { from, to, message });
                    }
                    let now = self.now;
                    let refused = self.group(to).receive(now, from, message.clone()).err();
                    assert_ne!(
                        refused,
                        Some(Status::Malformed),
                        "an honest message was refused: {message:?}"
                    );
                    let is_append = matches!(message.kind, RaftKind::Append | RaftKind::Heartbeat);
                    let is_from_leader = self.group(to).leader() == Some(from);
                    if is_append && refused.is_none() && is_from_leader {
                        self.group(to).on_leader_heard();
                    }
                    self.drain(to);
                }
            }
            Event::Snapshot { from, to, state } => {
                if self.is_running(to) {
                    let member = self.members.get_mut(&to).expect("the receiver is running");
                    let installed = member.group.install_snapshot(
                        self.now,
                        state.index,
                        state.term,
                        state.configuration.clone(),
                    );
                    if installed == Ok(true) {
                        assert!(
                            state.index >= member.state.index,
                            "a snapshot rolled back applied entries"
                        );
                        member.state = state;
                    }
                    self.drain(to);
                }
                if let Some(member) = self.members.get_mut(&from) {
                    member.group.snapshot_ended(to, true);
                }
            }
        }
    }

    /// Delivers all messages and deadlines that are due until `until`.
    fn run(&mut self, until: Time) {
        loop {
            let wake = |member: &Member| member.group.next_deadline().max(member.paused_until);
            let (due, id) = self
                .members
                .iter()
                .map(|(&id, member)| (wake(member), id))
                .min()
                .expect("there is at least one member");
            let next = self.events.first_key_value().map_or(Time::NEVER, |(&(at, _), _)| at);
            if due.min(next) > until {
                self.now = until;
                return;
            }
            self.now = self.now.max(due.min(next));
            if next <= due {
                let (_, event) = self.events.pop_first().expect("an event is due");
                self.deliver(event);
            } else {
                let now = self.now;
                self.group(id).on_deadline(now);
                self.drain(id);
            }
        }
    }

    /// Makes each leader replace dead voters, until there are `voters_wanted` live ones.
    fn manage(&mut self) {
        let live: BTreeSet<NodeId> = self.members.keys().copied().collect();
        for id in live.clone() {
            let group = &mut self.members.get_mut(&id).expect("the node is a member").group;
            if !self.partitioned.contains(&id) && group.is_leader() && !group.is_changing() {
                let mut voters: BTreeSet<NodeId> =
                    group.configuration().voters.intersection(&live).copied().collect();
                let before = voters.len();
                let standbys = live.iter().filter(|&&node| {
                    !group.configuration().voters.contains(&node) && group.caught_up(node)
                });
                voters.extend(standbys.take(self.voters_wanted.saturating_sub(before)));
                if before < group.configuration().voters.len() && voters.len() == before {
                    // Keep the dead voters until a standby is ready to replace one.
                    voters = group.configuration().voters.clone();
                }
                let learners = live.difference(&voters).copied().collect();
                if voters.contains(&id) {
                    let proposed = group.propose_voters(self.now, &voters, &learners);
                    assert!(matches!(proposed, Ok(()) | Err(Status::Busy)), "{proposed:?}");
                }
                self.drain(id);
            }
        }
    }

    fn propose(&mut self) {
        let ids: Vec<NodeId> =
            self.members.keys().copied().filter(|&id| self.is_running(id)).collect();
        for id in ids {
            let count = 1 + self.random.below(4);
            for _ in 0..count {
                self.proposals += 1;
                let times = if self.random.chance(1, 8) { 1100 } else { 1 };
                let data = Bytes::from(self.proposals.to_le_bytes().repeat(times));
                let now = self.now;
                let group = self.group(id);
                let proposed = group.propose(now, data);
                assert!(matches!(proposed, Ok(()) | Err(Status::NotLeader | Status::Busy)));
                assert!(proposed != Ok(()) || group.is_leader());
            }
            self.drain(id);
        }
    }

    /// Lets a read arrive at each node. Asserts that a node which may answer has applied everything
    /// that was committed before the read arrived.
    fn read(&mut self) {
        let committed = self.history.last_key_value().map_or(0, |(&index, _)| index);
        let ids: Vec<NodeId> =
            self.members.keys().copied().filter(|&id| self.is_running(id)).collect();
        for id in ids {
            let member = self.members.get_mut(&id).expect("the node is running");
            if !member.group.is_leader() {
                member.reads.clear();
                continue;
            }
            member.reads.push((self.now, committed));
            let now = self.now;
            let group = &member.group;
            let state = &member.state;
            let mut served = 0;
            let mut delayed = 0;
            let renewed = member.reads.iter().map(|(received, _)| *received);
            let renewed = renewed.filter(|received| group.can_read(now, *received)).max();
            let term = group.term().0;
            member.reads.retain(|&(received, committed)| {
                let ready = group.can_read(now, received);
                if ready {
                    assert!(
                        state.index >= committed,
                        "{id} served a read at index {} although {committed} was committed",
                        state.index
                    );
                    served += 1;
                    delayed += u64::from(received < now);
                }
                !ready
            });
            if !member.reads.is_empty() {
                member.group.confirm(self.now);
            }
            self.reads_served += served;
            self.reads_delayed += delayed;
            if let Some(renewed) = renewed {
                self.renewed.insert(term, renewed);
                self.check_leases();
            }
            self.drain(id);
        }
    }

    fn leader(&self) -> Option<NodeId> {
        let leading = self.members.iter().filter(|(_, member)| member.group.is_leader());
        leading.max_by_key(|(_, member)| member.group.term()).map(|(&id, _)| id)
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.leader()
            .map(|id| self.members[&id].group.configuration().voters.clone())
            .unwrap_or_default()
    }

    /// Whether a majority of the voters stays alive without this node, according to the
    /// configuration of every member.
    fn may_crash(&self, id: NodeId) -> bool {
        self.members.len() > 1
            && self
                .members
                .values()
                .filter(|member| !member.state.configuration.voters.is_empty())
                .all(|member| {
                    let configuration = &member.group.configuration();
                    let lives = |voters: &BTreeSet<NodeId>| {
                        let left = voters
                            .iter()
                            .filter(|&&voter| voter != id && self.members.contains_key(&voter))
                            .count();
                        voters.is_empty() || left > voters.len() / 2
                    };
                    lives(&configuration.voters) && lives(&configuration.outgoing)
                })
    }

    fn random_member(&mut self) -> NodeId {
        let ids: Vec<NodeId> = self.members.keys().copied().collect();
        ids[self.random.below(ids.len() as u64) as usize]
    }

    fn close_links_of_leader(&mut self) {
        let now = self.now;
        let ids = self.members.keys().copied().collect::<Vec<_>>();
        for id in ids {
            if self.is_running(id) {
                self.group(id).on_leader_link_closed(now);
                self.drain(id);
            }
        }
    }

    fn fault(&mut self) {
        let id = self.random_member();
        match self.random.below(12) {
            // The leader stays alive, and must stop serving reads before another is elected.
            10 | 11 => {
                self.partitioned = BTreeSet::from_iter(self.leader());
                self.close_links_of_leader();
            }
            0 | 1 => self.loss = self.random.below(30),
            2 => self.delay_ms = 1 + self.random.below(60),
            3 => self.partitioned = BTreeSet::from([id]),
            4 => self.partitioned = BTreeSet::from_iter(self.leader()),
            5 => self.partitioned.clear(),
            6 => {
                let pause = Duration::from_nanos(self.random.below(4000) * MS);
                self.members.get_mut(&id).expect("the chosen node is a member").paused_until =
                    self.now + pause;
            }
            7 | 8 => {
                let is_healthy = self.partitioned.is_empty()
                    && self.dead.iter().all(|dead| !self.voters().contains(dead));
                if is_healthy && self.leader().is_some() && self.may_crash(id) {
                    self.members.remove(&id);
                    self.dead.insert(id);
                    self.start(Start::Joiner);
                }
            }
            _ => {
                if let Some(leader) = self.leader().filter(|&leader| self.is_running(leader)) {
                    let now = self.now;
                    let _ = self.group(leader).transfer_leadership(now, id);
                    self.drain(leader);
                }
            }
        }
    }

    /// Runs proposals and reads for `duration` of virtual time, in steps of 50 ms.
    fn run_workload(&mut self, duration: Duration) {
        let until = self.now + duration;
        while self.now < until {
            self.propose();
            self.read();
            if self.faults && self.random.chance(1, 8) {
                self.fault();
            }
            if self.random.chance(1, 4) {
                self.manage();
            }
            let next = self.now + Duration::from_nanos(50 * MS);
            self.run(next);
        }
    }

    fn heal(&mut self) {
        self.faults = false;
        self.partitioned.clear();
        self.loss = 0;
        self.delay_ms = 2;
        self.members.values_mut().for_each(|member| member.paused_until = Time(0));
    }

    /// Asserts that all members follow one leader and have applied its entries, and that there are
    /// `voters_wanted` voters.
    fn assert_converged(&mut self) {
        let leader = self.leader().expect("a healed group has a leader");
        let committed = self.members[&leader].state.index;
        self.run(self.now + Duration::from_nanos(1500 * MS));
        let configuration = &self.members[&leader].state.configuration;
        assert_eq!(
            configuration.voters.len(),
            self.voters_wanted,
            "voters after healing: {configuration:?}"
        );
        assert!(!configuration.is_joint());
        for (id, member) in &self.members {
            assert!(
                member.state.index >= committed,
                "{id} stays behind at {} of {committed}",
                member.state.index
            );
            assert_eq!(member.group.leader(), Some(leader), "{id} does not follow the leader");
            assert!(member.group.node.store().len() <= 4 * settings().log_entries + 8);
        }
    }
}

/// Forms a group, causes faults, ends them, and asserts that the group recovers.
fn run_with_faults(seed: u64) -> World {
    let nodes = [1, 3, 5][(seed % 3) as usize];
    // Some groups also have learners.
    let mut world = World::new(seed, nodes + if seed % 6 == 5 { 3 } else { 0 });
    world.voters_wanted = nodes;
    world.run_workload(Duration::from_secs(4));
    assert_eq!(world.voters().len(), nodes, "seed {seed}: the group did not grow");
    world.faults = true;
    world.run_workload(Duration::from_secs(12));
    world.heal();
    world.run_workload(Duration::from_secs(8));
    let before = world.history.len();
    world.run_workload(Duration::from_secs(1));
    assert!(world.history.len() > before, "seed {seed}: nothing commits after healing");
    world.assert_converged();
    world
}

#[test]
fn groups_stay_consistent_through_faults_and_heal() {
    let mut reads = 0;
    let mut delayed = 0;
    let mut snapshots = 0;
    let mut replaced = 0;
    let seeds = seeds(0..120);
    for seed in seeds.clone() {
        let _replay = Replay("raft::tests::groups", seed);
        let world = run_with_faults(seed);
        reads += world.reads_served;
        delayed += world.reads_delayed;
        snapshots += world.snapshots;
        replaced += world.dead.len();
    }
    println!(
        "{reads} reads, {delayed} of them waited for proof, {snapshots} snapshots, {replaced} \
        nodes replaced"
    );
    assert!(
        seeds.end - seeds.start < 100
            || (reads > 1000 && delayed > 100 && snapshots > 100 && replaced > 20)
    );
}

#[test]
fn same_seed_gives_the_same_history() {
    let end = |seed| {
        let world = run_with_faults(seed);
        (world.now, world.sequence, world.history)
    };
    assert_eq!(end(4), end(4));
}

#[test]
fn survivor_leads_alone_from_its_index() {
    let start = Start::Survivor { index: 40, term: Term(5) };
    let mut group = RaftGroup::new(NodeId(7), start, Random::new(1), Time(1_000 * MS), settings());
    assert!(group.is_leader() && group.term() == Term(6));
    assert_eq!((group.position(), group.applied_index()), ((Term(6), 41), 40));
    assert_eq!(group.tail(), [(41, Term(6), Some(Bytes::new()))]);
    let mut committed = Vec::new();
    while let Some(output) = group.poll_output() {
        match output {
            Output::Commit { index, term, .. } => committed.push((index, term)),
            Output::Send { .. } | Output::Configured { .. } => panic!("{output:?}"),
            _ => {}
        }
    }
    assert_eq!(committed, [(41, Term(6))]);
    group.applied_to(41);
    assert!(group.tail().is_empty());
}
