//! Tests of control requests and sessions: lost replies, leader changes, deadlines, the request
//! window, and nodes of a different cluster.

use dfs_proto::wire::namespace::{NewKind, SetTime, SyncStage};

use super::metadata::{create_in, name};
use super::*;

/// The request numbers of all operations that were sent.
fn numbers(world: &World) -> BTreeSet<RequestNumber> {
    let number = |(_, request): &(usize, Request)| {
        if let Request::Namespace { number, .. } = request { Some(*number) } else { None }
    };
    world.log.iter().filter_map(number).collect()
}

#[test]
fn lost_reply_is_retried_under_same_number() {
    let mut world = World::new();
    world.replies_to_drop = 1;
    world.write(WriteAt::End, b"once").unwrap();
    assert!(world.count(is_operation) >= 2);
    assert_eq!(numbers(&world).len(), 1);
    assert_eq!(world.files[&INO].size, 4);
    assert_eq!(&world.read(0, 10).unwrap()[..], b"once");
}

#[test]
fn uncertain_append_is_not_duplicated() {
    let mut world = World::new();
    world.replies_to_drop = 1;
    world.held_replies = Some(Vec::new());
    let write = world.submit(write_to(INO, WriteAt::End, b"once"));
    // The leader briefly refuses all operations, including ones that it has already executed.
    let mut refusals = 5;
    while !world.done.contains_key(&write) {
        world.run_until(|world| {
            let answered = world.held_replies.as_ref().is_some_and(|replies| !replies.is_empty());
            answered || world.done.contains_key(&write)
        });
        for (link, mut frame) in world.held_replies.replace(Vec::new()).unwrap() {
            let is_reply = matches!(frame.body, Body::Response(Ok(Response::OpReply { .. })));
            if is_reply && refusals > 0 {
                refusals -= 1;
                frame.body = Body::Response(Err(Status::Busy.into()));
            }
            world.deliver(link, frame);
        }
    }
    assert_eq!((refusals, world.files[&INO].size), (0, 4));
}

#[test]
fn open_files_are_reclaimed_after_failover() {
    let mut world = World::new();
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.reclaims, 1);
    world.call(Call::Query(Query::Open { ino: INO, sequence: 1 })).unwrap();
    world.kill(0);
    (world.leader, world.term) = (2, 2);
    let started = world.now;
    world.call(touch(INO)).unwrap();
    assert!(world.now.since(started) < Duration::from_secs(1));
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.reclaims, 2);
    let reclaim = |request: &Request| {
        matches!(
        request, Request::Query(Query::Reclaim { open, last: true, .. })
        if *open == [(INO, 1)])
    };
    assert_eq!(world.count(reclaim), 1);
}

/// Starts a new Raft term and holds back all further replies. The client begins a reclaim: it sends
/// its open files and delegations to the new leader.
fn begin_reclaim(world: &mut World) {
    (world.term, world.held_replies) = (2, Some(Vec::new()));
    world.submit(Call::Query(Query::Space));
    world.drain();
    world.deliver_held_replies();
}

/// The new leader records the open itself. Restarting the reclaim instead would never finish while
/// an application keeps opening files.
#[test]
fn open_does_not_restart_reclaim() {
    let mut world = World::new();
    world.run_for(Duration::from_secs(1));
    let before = world.reclaims;
    begin_reclaim(&mut world);
    world.submit(Call::Query(Query::Open { ino: INO, sequence: 1 }));
    world.drain();
    let replies = world.held_replies.take().unwrap();
    assert_eq!(replies.len(), 2);
    for (link, frame) in replies.into_iter().rev() {
        world.deliver(link, frame);
    }
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.reclaims, before + 1);
}

/// The open was first sent to the old leader.
#[test]
fn open_retried_at_new_leader_needs_no_second_reclaim() {
    let mut world = World::new();
    world.run_for(Duration::from_secs(1));
    let before = world.reclaims;
    world.nodes[0].unresponsive = true;
    let open = world.submit(Call::Query(Query::Open { ino: INO, sequence: 1 }));
    world.drain();
    (world.leader, world.term) = (2, 2);
    world.wait(open).unwrap();
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.reclaims, before + 1);
}

/// The reclaim has already completed without this file, so the new leader could free it after an
/// unlink.
#[test]
fn open_acknowledged_by_old_leader_is_resent() {
    let open = Call::Query(Query::Open { ino: INO, sequence: 1 });
    for call in [open, create_in(DIRECTORY, "new", NewKind::File, false)] {
        let mut world = World::new();
        world.run_for(Duration::from_secs(1));
        world.held_replies = Some(Vec::new());
        let opens = world.submit(call);
        world.drain();
        let late = world.held_replies.take().unwrap();
        let (_, request) = world.log.last().unwrap().clone();
        (world.leader, world.term) = (2, 2);
        world.call(Call::Query(Query::Space)).unwrap();
        let before = world.reclaims;
        for (link, frame) in late {
            world.deliver(link, frame);
        }
        world.wait(opens).unwrap();
        assert_eq!((world.log.last(), world.reclaims), (Some(&(2, request)), before));
    }
}

/// A slow reclaim may make the leader void the file's delegation. Nothing would then protect the
/// file from being removed by another session.
#[test]
fn open_during_reclaim_goes_to_leader() {
    let mut world = World::start(true, false);
    world.call(Call::Query(Query::Attributes { ino: INO })).unwrap();
    begin_reclaim(&mut world);
    let open = world.submit(Call::Query(Query::Open { ino: INO, sequence: 1 }));
    world.drain();
    assert!(!world.done.contains_key(&open));
    world.release_replies();
    world.wait(open).unwrap();
    let is_open = |request: &Request| matches!(request, Request::Query(Query::Open { .. }));
    assert_eq!(world.count(is_open), 1);
}

/// Without the close, the open reference would leak until the session ends, and deleting the file
/// would not free its data.
#[test]
fn file_created_by_timed_out_call_is_closed() {
    let mut world = World::new();
    world.replies_to_drop = u32::MAX;
    let created = world.call(create_in(DIRECTORY, "late", NewKind::File, false));
    assert_eq!(created.err(), Some(Status::TimedOut));
    world.run_for(3 * limits::OP_TIMEOUT);
    world.replies_to_drop = 0;
    let released = |request: &Request| match request {
        Request::Query(Query::Release { ino, .. }) => Some(*ino),
        _ => None,
    };
    let find = |world: &World| world.log.iter().find_map(|(_, request)| released(request));
    world.run_until(|world| find(world).is_some());
    assert_eq!(find(&world), Some(world.names[&name("late")]));
    assert_eq!(
        numbers(&world).len(),
        1,
        "retries must keep the request number, or the cluster may forget the result"
    );
}

#[test]
fn unresponsive_leader_costs_each_call_one_attempt() {
    for unresponsive in [0, 1] {
        let mut world = World::new();
        world.leader = unresponsive;
        world.call(touch(INO)).unwrap();
        world.nodes[unresponsive].unresponsive = true;
        (world.leader, world.term) = (2, 2);
        let started = world.now;
        let tokens: Vec<u64> = (0..4).map(|_| world.submit(touch(INO))).collect();
        for token in tokens {
            world.wait(token).unwrap();
        }
        assert!(world.now.since(started) < 2 * limits::ATTEMPT_TIMEOUT, "node {unresponsive}");
    }
}

#[test]
fn calls_time_out_without_nodes() {
    let mut world = World::new();
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    let started = world.now;
    let tokens: Vec<u64> = vec![world.submit(touch(INO)), world.submit(Call::Query(Query::Space))];
    let results: Vec<_> = tokens.into_iter().map(|token| world.wait(token).err()).collect();
    assert_eq!(results, [Some(Status::TimedOut), Some(Status::TimedOut)]);
    assert_eq!(world.now.since(started), limits::OP_TIMEOUT);
    (0..3).for_each(|index| world.kill(index));
    assert!(matches!(world.call(touch(INO)), Err(Status::Unavailable | Status::TimedOut)));
    assert_eq!(
        world.write(WriteAt::Offset(0), random_bytes(1 << 20, 1)).err(),
        Some(Status::Unavailable)
    );
}

/// The error must be `SilentWriter` (a mount with dirty data does not respond). After a plain
/// timeout, `dfs sync` would blame unreachable nodes.
#[test]
fn sync_reports_unresponsive_mount() {
    let mut world = World::new();
    let sync = || Call::Query(Query::Sync(SyncStage::Begin));
    world.silent_writer = true;
    let started = world.now;
    assert_eq!(world.call(sync()).err(), Some(Status::SilentWriter));
    assert_eq!(world.now.since(started), limits::OP_TIMEOUT);
    let token = world.submit(sync());
    world.run_for(limits::OP_TIMEOUT / 2);
    world.silent_writer = false;
    assert!(world.wait(token).is_ok(), "the sync succeeds once the mount responds again");
}

/// A node closes the connection on a malformed request, which would fail all other requests too.
#[test]
fn malformed_calls_are_rejected_locally() {
    let mut world = World::new();
    let time = Timestamp { seconds: 0, nanos: 1_000_000_000 };
    let set = SetAttributes { mtime: Some(SetTime::At(time)), ..SetAttributes::default() };
    let range = ByteRange { offset: u64::MAX, length: 1 };
    for call in [
        Call::Op(Op::SetAttributes { ino: INO, set, required_owner: None }),
        Call::Query(Query::Extents { ino: INO, range, known_version: None }),
    ] {
        assert_eq!(world.call(call).err(), Some(Status::InvalidArgument));
    }
    assert!(numbers(&world).is_empty());
}

#[test]
fn request_window_is_never_exceeded() {
    let mut world = World::new();
    world.nodes[0].unresponsive = true;
    let tokens: Vec<u64> =
        (0..limits::SESSION_WINDOW + 50).map(|_| world.submit(touch(INO))).collect();
    world.drain();
    assert_eq!(numbers(&world).len() as u64, limits::SESSION_WINDOW);
    world.nodes[0].unresponsive = false;
    for token in tokens {
        world.wait(token).unwrap();
    }
    let highest = world.outcomes.keys().next_back().unwrap();
    assert_eq!(world.outcomes.len() as u64, limits::SESSION_WINDOW + 50);
    assert_eq!(highest.0, limits::SESSION_WINDOW + 50);
}

/// Covers two kinds of slow operation: one that the leader has not executed, as when it waits for a
/// recall, and one whose reply was lost.
#[test]
fn slow_operation_does_not_block_others() {
    for is_executed in [false, true] {
        let mut world = World::new();
        let other = InodeId(6);
        world.files.insert(other, File::default());
        let started = world.now;
        (world.nodes[0].unresponsive, world.replies_to_drop) =
            (!is_executed, u32::from(is_executed));
        let append = world.submit(write_to(INO, WriteAt::End, b"once"));
        world.drain();
        world.nodes[0].unresponsive = false;
        let sent = world.log.iter().rfind(|(_, request)| is_operation(request));
        let (_, late) = sent.cloned().expect("the append was sent");
        for _ in 0..limits::SESSION_WINDOW {
            world.call(touch(other)).unwrap();
        }
        assert!(matches!(world.done.get(&append), Some(Ok(_))));
        assert!(world.now.since(started) < limits::ATTEMPT_TIMEOUT);
        // The original request is not executed even if it arrives this late.
        assert!(world.serve(0, late, Bytes::new()).is_some());
        assert_eq!(world.files[&INO].size, 4);
    }
}

#[test]
fn uploads_to_busy_nodes_are_retried() {
    let mut world = World::new();
    world.nodes.iter_mut().for_each(|node| node.busy = true);
    let bytes = vec![3_u8; 100_000];
    let token = world.submit(write_to(INO, WriteAt::End, &bytes));
    world.run_for(Duration::from_secs(5));
    assert!(!world.done.contains_key(&token), "the write keeps retrying");
    let puts = world.count(|request| matches!(request, Request::Put { .. }));
    assert!((15..150).contains(&puts), "{puts} attempts");
    world.nodes.iter_mut().for_each(|node| node.busy = false);
    world.wait(token).unwrap();
    assert_eq!(&world.read(0, 100_000).unwrap()[..], &bytes[..]);
}

#[test]
fn all_calls_fail_after_session_ends() {
    for is_evicted in [false, true] {
        let mut world = World::new();
        if is_evicted {
            world.refusals.push(Status::SessionGone);
            assert_eq!(world.call(touch(INO)).err(), Some(Status::SessionGone));
            assert_eq!(world.events.last(), Some(&Event::SessionLost));
        } else {
            world.call(Call::EndSession).unwrap();
        }
        assert_eq!(world.call(Call::Query(Query::Space)).err(), Some(Status::SessionGone));
    }
}

#[test]
fn client_terminates_when_cluster_is_replaced() {
    for caches in [false, true] {
        let mut world = World::start(caches, caches);
        (0..3).for_each(|index| world.kill(index));
        world.nodes.iter_mut().for_each(|node| node.dead = false);
        world.map.cluster = ClusterId(10);
        let started = world.now;
        assert_eq!(world.call(touch(INO)).err(), Some(Status::WrongCluster));
        assert_eq!(world.events.last(), Some(&Event::WrongCluster));
        assert!(world.now.since(started) < limits::OP_TIMEOUT / 2);
    }
}

/// The client gives up once another cluster has answered at every known address. A new cluster map
/// resets that record, so the client continues if the answers came partly before the map.
#[test]
fn client_continues_while_one_node_may_be_unreachable() {
    let mut world = World::start(true, true);
    let replace = |world: &mut World, replaced: &[usize]| {
        (0..3).for_each(|index| world.kill(index));
        for &index in replaced {
            (world.nodes[index].dead, world.nodes[index].foreign) = (false, true);
        }
        assert!(world.call(touch(INO)).is_err());
        world.nodes.iter_mut().for_each(|node| (node.dead, node.foreign) = (false, false));
        world.leader = 2 - world.leader;
        world.call(touch(INO)).expect("calls succeed once the original cluster is back");
    };
    replace(&mut world, &[0, 1]);
    world.map.epoch = Epoch(2);
    world.notice(Notice::Map(world.map.clone()));
    replace(&mut world, &[2]);
}

#[test]
fn shutdown_fails_calls_immediately() {
    let mut world = World::start(true, true);
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    let waiting = world.submit(touch(INO));
    let started = world.now;
    world.notice(Notice::Stop);
    assert_eq!(world.wait(waiting).err(), Some(Status::ShuttingDown));
    assert_eq!(world.call(touch(INO)).err(), Some(Status::ShuttingDown));
    assert_eq!((world.events.last(), world.now), (Some(&Event::Stopping), started));
}

/// Replaces the client with a new one that knows the cluster ID and the given nodes, as a mount
/// does after losing its session.
fn begin_session(world: &mut World, nodes: impl Iterator<Item = u16>) {
    world.links.clear();
    world.events.clear();
    world.log.clear();
    let nodes = nodes.map(address).collect();
    let config = Config { cluster: ClusterId(9), ..Config::new(nodes, SessionId(78)) };
    world.core = Core::new(config, world.now, 1);
}

#[test]
fn new_session_skips_node_of_other_cluster() {
    let mut world = World::new();
    (world.nodes[0].foreign, world.leader) = (true, 1);
    begin_session(&mut world, 0..3);
    world.run_until(|world| !world.events.is_empty());
    assert_eq!(world.events, [Event::Ready { cluster: ClusterId(9) }]);
}

#[test]
fn queued_calls_never_reach_other_cluster() {
    let mut world = World::new();
    world.nodes.iter_mut().for_each(|node| node.foreign = true);
    begin_session(&mut world, 0..3);
    assert_eq!(world.call(touch(INO)).err(), Some(Status::WrongCluster));
    assert_eq!(world.events, [Event::WrongCluster]);
    assert_eq!(world.count(|request| !matches!(request, Request::Map { .. })), 0);
}

#[test]
fn shutdown_of_other_cluster_is_ignored() {
    let mut world = World::new();
    (world.nodes[0].foreign, world.nodes[1].dead) = (true, true);
    begin_session(&mut world, 0..2);
    world.run_for(Duration::from_secs(1));
    world.notice(Notice::Stop);
    assert_eq!(world.events, []);
    (world.nodes[1].dead, world.leader) = (false, 1);
    world.run_until(|world| !world.events.is_empty());
    assert_eq!(world.events, [Event::Ready { cluster: ClusterId(9) }]);
}

#[test]
fn live_node_is_found_among_many_dead_seeds() {
    let mut world = World::new();
    let dead = || Node { dead: true, ..Node::default() };
    world.nodes.extend((0..64).map(|_| dead()));
    let nodes = (0..world.nodes.len() as u16).rev().take(64).chain([0]);
    begin_session(&mut world, nodes);
    world.run_until(|world| !world.events.is_empty());
    assert_eq!(world.events, [Event::Ready { cluster: ClusterId(9) }]);
}

#[test]
fn version_mismatch_is_reported() {
    let mut core = Core::new(Config::new(vec![address(0)], SessionId(78)), Time(0), 1);
    core.on_deadline(Time(0));
    while let Some(output) = core.poll_output() {
        match output {
            Output::Link(LinkAction::Connect { link, .. }) => {
                let reason = Status::WrongVersion;
                let wrong_node = None;
                core.on_link(Time(0), LinkEvent::Down { link, reason, wrong_node });
            }
            Output::Event(event) => {
                return assert_eq!(event, Event::Refused(Status::WrongVersion));
            }
            _ => {}
        }
    }
    panic!("no event was emitted");
}

/// Hundreds of opens or closes are reported together when a process exits, or when a new session
/// takes over the open files.
#[test]
fn open_reports_are_retried_in_background() {
    let mut world = World::new();
    let inos = || (1000..1300).map(InodeId);
    inos().for_each(|ino| _ = world.files.insert(ino, File::default()));
    inos().for_each(|ino| _ = world.call(Call::Open { ino }).unwrap());
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    inos().for_each(|ino| _ = world.call(Call::Close { ino }).unwrap());
    world.call(Call::Hold { ino: INO }).unwrap();
    assert_eq!(world.core.calls(), 0);
    world.run_for(3 * limits::OP_TIMEOUT);
    world.nodes.iter_mut().for_each(|node| node.unresponsive = false);
    world.log.clear();
    world.run_until(|world| world.core.cluster.open_inodes.reporting == 0);
    let reported = world.log.iter().filter_map(|(_, request)| match request {
        Request::Query(Query::Release { ino, .. } | Query::Open { ino: ino @ INO, .. }) => {
            Some(*ino)
        }
        _ => None,
    });
    assert_eq!(reported.collect::<BTreeSet<_>>(), inos().chain([INO]).collect());
}
