//! Tests repair planning, throttling and replica announcements.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::limits::{
    COMMAND_VISITS_MAX, REPAIR_ANNOUNCE_AFTER, REPAIR_ANNOUNCE_PER_MEMBER, REPAIR_ANNOUNCED_MAX,
    REPAIR_CLIENT_QUIET, REPAIR_RATE_BUSY,
};
use dfs_proto::time::Time;
use dfs_proto::types::{
    Address, ChunkHash, ClusterId, Epoch, NodeId, SessionId, Timestamp, UploadId,
};
use dfs_proto::wire::message::{HeldReplica, ReplicationOrder};

use super::planner::{Findings, TASKS_MAX, plan_chunk};
use super::*;
use crate::namespace::{Command, LogEntry, Namespace, PlacedChunk, SpaceLimits};

fn item(number: usize) -> (ChunkHash, UploadId) {
    (
        ChunkHash::of(&number.to_le_bytes()),
        UploadId { session: SessionId(1), counter: number as u64 },
    )
}

/// The bytes that repair may send within ten seconds from `start`, while a client uses the node.
fn admitted_with_busy_client(budget: &mut Budget, start: Time) -> u64 {
    let mut now = start;
    let mut admitted = 0;
    while now < start + Duration::from_secs(10) {
        budget.on_client_transfer(now);
        if budget.admit(now, 100_000) {
            admitted += 100_000;
        } else {
            now = now + budget.wait_after_refusal();
        }
    }
    admitted
}

#[test]
fn repair_is_throttled_only_while_clients_are_active() {
    let mut budget = Budget::new(None);
    let start = Time(1_000_000_000);
    assert!((0..10_000).all(|_| budget.admit(start, 1 << 20)), "no limit without clients");
    let admitted = admitted_with_busy_client(&mut budget, start);
    let share = REPAIR_RATE_BUSY * 10;
    assert!((share * 9 / 10..=share * 11 / 10).contains(&admitted), "{admitted} of {share}");
    // There is no burst after a pause, and no limit once clients are idle.
    let mut now = start + Duration::from_secs(10) + REPAIR_CLIENT_QUIET / 2;
    budget.on_client_transfer(now);
    let burst = (0..1000).take_while(|_| budget.admit(now, 1 << 20)).count() as u64;
    assert!(burst << 20 <= REPAIR_RATE_BUSY / 10 + (1 << 20), "burst of {burst} MiB");
    now = now + REPAIR_CLIENT_QUIET + Duration::from_millis(1);
    assert!((0..1000).all(|_| budget.admit(now, 1 << 20)));
}

#[test]
fn repair_gets_quarter_of_rate_limit() {
    let admitted = admitted_with_busy_client(&mut Budget::new(Some(4 << 20)), Time(5_000_000_000));
    assert!((9 << 20..=11 << 20).contains(&admitted), "{admitted}");
}

#[test]
fn announcements_are_batched_and_tracked_until_applied() {
    let mut all = Announcements::default();
    let start = Time(1000);
    assert!(all.add(start, item(1)) && all.add(start, item(2)) && all.add(start, item(1)));
    assert!(all.take(start).is_empty(), "the batching delay has not passed");
    let due = start + REPAIR_ANNOUNCE_AFTER;
    assert_eq!(all.next_deadline(), due);
    assert_eq!(all.take(due).len(), 2);
    assert!(all.add(due, item(3)));
    assert!(all.take(due + Duration::from_secs(1)).is_empty(), "one request at a time");
    all.on_failure(due + Duration::from_secs(2));
    let retry = all.take(due + Duration::from_secs(2));
    assert_eq!(retry.len(), 3, "the retry includes newer replicas");
    all.on_answer(70);
    assert!(all.contains(&item(1)), "tracked until the entry is applied locally");
    all.on_applied(69);
    assert!(all.contains(&item(3)));
    all.on_applied(70);
    assert!(!all.contains(&item(3)) && all.next_deadline() == Time::NEVER);
    all.on_answer(71);
    all.on_failure(due);
    assert!(all.take(due + Duration::from_secs(9)).is_empty(), "no request was in flight");
    all.check_invariants();
}

#[test]
fn announcement_queue_and_batches_are_bounded() {
    let mut all = Announcements::default();
    let added =
        (0..REPAIR_ANNOUNCED_MAX + 10).filter(|&number| all.add(Time(1), item(number))).count();
    assert_eq!(added, REPAIR_ANNOUNCED_MAX);
    let mut announced = 0;
    while announced < added {
        let batch = all.take(Time(1));
        assert!(!batch.is_empty() && batch.len() <= COMMAND_VISITS_MAX);
        announced += batch.len();
        all.on_answer(5);
        all.check_invariants();
    }
    all.on_applied(5);
    assert!(all.add(Time(2), item(0)));
}

#[test]
fn full_queue_does_not_shorten_retry_delay() {
    let mut all = Announcements::default();
    assert!((0..2 * COMMAND_VISITS_MAX).all(|number| all.add(Time(1), item(number))));
    assert_eq!(all.take(Time(1)).len(), COMMAND_VISITS_MAX, "a full batch is sent immediately");
    let retry_at = Time(1) + Duration::from_secs(1);
    all.on_failure(retry_at);
    assert!(all.add(Time(2), item(2 * COMMAND_VISITS_MAX)));
    all.hurry(Time(2));
    assert_eq!(all.next_deadline(), retry_at);
    assert!(all.take(Time(2)).is_empty(), "a failed batch must wait for its retry time");
    assert_eq!(all.take(retry_at).len(), COMMAND_VISITS_MAX);
}

#[test]
fn repair_keeps_zones_distinct_when_target_is_full() {
    let member = |(id, zone): (u64, &str)| Member {
        id: NodeId(id),
        address: Address::Tcp { host: "n".into(), port: id as u16 },
        memory: 1 << 30,
        zone: zone.into(),
        state: MemberState::Live,
    };
    let members = [(1, "east"), (2, "west"), (3, "west"), (4, "east")].map(member).to_vec();
    let map = ClusterMap { replicas: 2, members, ..ClusterMap::default() };
    let order = [1, 2, 3, 4].map(NodeId);
    let (hash, upload_id) = item(1);
    let chunk = PlacedChunk {
        hash,
        length: 1000,
        upload_id,
        holders: &[NodeId(2)],
        replicas: Default::default(),
    };
    let low_on_space = BTreeMap::from([(NodeId(1), 0)]);
    let contains = |_: &ChunkHash| false;
    let has_task = |id: &NodeId| {
        let local = LocalNode {
            id: *id,
            is_leader: false,
            room: low_on_space.get(id).copied().unwrap_or(1 << 30),
            low_on_space: &low_on_space,
            contains: &contains,
            without_tree: &BTreeSet::new(),
        };
        let mut findings = Findings::default();
        plan_chunk(Time(1), &map, &order, &chunk, 0, &local, &mut findings).is_some()
    };
    let chosen: Vec<NodeId> = order.into_iter().filter(has_task).collect();
    assert_eq!(chosen, [NodeId(4)]);
}

#[test]
fn second_new_replica_ranks_after_the_first() {
    let member = |id: u64| Member {
        id: NodeId(id),
        address: Address::Tcp { host: id.to_string(), port: 1 },
        memory: 1 << 30,
        zone: String::new(),
        state: if id == 3 { MemberState::Leaving } else { MemberState::Live },
    };
    let map =
        ClusterMap { replicas: 2, members: (1..=3).map(member).collect(), ..ClusterMap::default() };
    let (hash, upload_id) = item(1);
    let holders = &[NodeId(3)];
    let chunk =
        PlacedChunk { hash, length: 1000, upload_id, holders, replicas: Default::default() };
    let order = [2, 1].map(NodeId);
    let rank_on = |id| {
        let local = LocalNode { id, room: 1 << 30, contains: &|_| false, ..LOCAL };
        let mut findings = Findings::default();
        plan_chunk(Time(1), &map, &order, &chunk, 0, &local, &mut findings).unwrap().0
    };
    assert_eq!(order.map(rank_on), [1, 2]);
}

#[test]
fn leader_plans_for_data_nodes() {
    let member = |id: u64| Member {
        id: NodeId(id),
        address: Address::Tcp { host: "n".into(), port: id as u16 },
        memory: 1 << 30,
        zone: String::new(),
        state: if id == 2 { MemberState::Leaving } else { MemberState::Live },
    };
    let members = (1..=5).map(member).collect();
    let map = ClusterMap { replicas: 2, members, ..ClusterMap::default() };
    let order = [4, 5, 3, 1].map(NodeId);
    let (hash, upload_id) = item(1);
    let without_tree = [2, 3, 4, 5].map(NodeId).into();
    let local = LocalNode { contains: &|_| false, without_tree: &without_tree, ..LOCAL };
    let orders = |holders: &[u64]| {
        let holders: Vec<NodeId> = holders.iter().copied().map(NodeId).collect();
        let chunk = PlacedChunk {
            hash,
            length: 1000,
            upload_id,
            holders: &holders,
            replicas: Default::default(),
        };
        let mut findings = Findings::default();
        plan_chunk(Time(1), &map, &order, &chunk, 0, &local, &mut findings);
        let ordered = findings.orders.into_keys().map(|node| node.0).collect::<Vec<u64>>();
        (ordered, findings.only_on.get(&NodeId(2)).copied())
    };
    assert_eq!(orders(&[4, 5]), (vec![], None));
    assert_eq!(orders(&[1, 4]), (vec![5], None), "a placement target lacks its replica");
    assert_eq!(orders(&[1]), (vec![4], None));
    assert_eq!(orders(&[2]), (vec![4, 5], Some(1)), "the only holder is draining");
    assert_eq!(
        orders(&[2, 4, 5]),
        (vec![4], None),
        "node 4 must announce its replica again, so that node 2's extra one is dropped"
    );
    assert_eq!(orders(&[9]), (vec![], None), "there is no live holder");
}

/// A node without free space that has the bytes of every chunk.
const LOCAL: LocalNode = LocalNode {
    id: NodeId(1),
    is_leader: false,
    room: 0,
    low_on_space: &BTreeMap::new(),
    contains: &|_| true,
    without_tree: &BTreeSet::new(),
};

#[test]
fn requeued_task_survives_map_change() {
    let (hash, upload_id) = item(1);
    let task = Task {
        hash,
        upload_id,
        length: 1000,
        holders: Box::default(),
        replicas: Default::default(),
    };
    let mut planner = Planner::default();
    planner.put_back(task.clone());
    let mut namespace = Namespace::new(SpaceLimits::default());
    let command =
        Command::CreateCluster { cluster: ClusterId(9), replicas: 2, awaited: Vec::new() };
    namespace
        .apply(1, &LogEntry { time: Timestamp::default(), command, ..LogEntry::empty() })
        .unwrap();
    planner.walk(Time(1), &namespace, &LOCAL);
    assert_eq!(planner.pop(Time(1)), Some(task));
}

#[test]
fn data_node_drops_orders_on_map_change() {
    let (hash, upload_id) = item(1);
    let copy = HeldReplica { hash, upload_id, length: 1000 };
    let order =
        ReplicationOrder { copy, holders: vec![NodeId(2)], rank: 1, replicas: Default::default() };
    let mut planner = Planner::default();
    planner.forget_old_orders(Epoch(5));
    planner.add_order(order.clone());
    planner.forget_old_orders(Epoch(5));
    assert!(planner.pop(Time(1)).is_some());
    planner.add_order(order);
    planner.forget_old_orders(Epoch(6));
    assert_eq!(planner.pop(Time(1)), None);
}

/// Only the leader counts the chunks whose replicas are all on draining data nodes.
#[test]
fn drain_counts_require_full_scan_as_leader() {
    let mut planner = Planner::default();
    let namespace = Namespace::new(SpaceLimits::default());
    planner.walk(Time(1), &namespace, &LOCAL);
    assert_eq!((planner.backlog().is_some(), planner.only_on(NodeId(2))), (true, None));
    let leader = LocalNode { is_leader: true, ..LOCAL };
    planner.walk(planner.next_deadline(), &namespace, &leader);
    assert_eq!(planner.only_on(NodeId(2)), Some(0));
}

#[test]
fn scans_return_to_idle_after_queue_overflow() {
    let mut planner = Planner::default();
    for (hash, upload_id) in (0..=TASKS_MAX).map(item) {
        planner.put_back(Task {
            hash,
            upload_id,
            length: 1000,
            holders: Box::default(),
            replicas: Default::default(),
        });
    }
    let now = Time(1);
    while planner.pop(now).is_some() {}
    let namespace = Namespace::new(SpaceLimits::default());
    planner.walk(now, &namespace, &LOCAL);
    assert_eq!(planner.pop(now), None);
    assert!(
        planner.next_deadline() > now + Duration::from_secs(10),
        "with no work left, scans must return to the idle interval"
    );
}

#[test]
fn lost_replica_counts_before_next_scan() {
    let mut planner = Planner::default();
    let namespace = Namespace::new(SpaceLimits::default());
    let weak = |planner: &Planner| planner.backlog().map(|findings| findings.weak);
    planner.walk(Time(1), &namespace, &LOCAL);
    assert_eq!(weak(&planner), Some(0));
    planner.on_replicas_lost(Time(2), 1);
    assert_eq!(weak(&planner), Some(1));
    planner.walk(planner.next_deadline(), &namespace, &LOCAL);
    assert_eq!(weak(&planner), Some(0), "the next scan finds no chunks and must reset the count");
}

#[test]
fn expedited_announcements_are_rate_limited() {
    let mut announcements = Announcements::default();
    announcements.nodes = 100;
    let pause = REPAIR_ANNOUNCE_PER_MEMBER * 100;
    let soon = REPAIR_ANNOUNCE_AFTER;
    announcements.add(Time(0), item(1));
    assert_eq!(announcements.next_deadline(), Time(0) + pause);
    announcements.hurry(Time(0));
    let first = Time(0) + soon;
    assert_eq!(announcements.take(first), [item(1)]);
    announcements.on_answer(1);
    announcements.add(first + soon, item(2));
    announcements.hurry(first + soon);
    assert_eq!(announcements.next_deadline(), first + pause);
    assert_eq!(announcements.take(first + pause), [item(2)]);
    announcements.on_answer(2);
    // After an announcement has waited for the full batching delay, `hurry` works again.
    let later = first + 3 * pause;
    announcements.add(later, item(3));
    assert_eq!(announcements.take(later + pause), [item(3)]);
    announcements.on_answer(3);
    announcements.add(later + pause, item(4));
    announcements.hurry(later + pause);
    assert_eq!(announcements.next_deadline(), later + pause + soon);
}
