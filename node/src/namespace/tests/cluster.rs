//! Tests membership changes, Raft snapshots, and recovery from quorum loss.

use dfs_proto::level::Level;

use super::*;

#[test]
fn new_incarnation_replaces_old_permanently() {
    let mut world = World::new();
    let epoch = world.namespace.map().epoch;
    world.apply(Command::SetMember(member(9, 1))).unwrap();
    let map = world.namespace.map();
    assert!(map.epoch > epoch && map.is_well_formed());
    assert_eq!(
        (map.member(NodeId(1)), map.member(NodeId(9)).map(|member| member.id)),
        (None, Some(NodeId(9)))
    );
    assert_eq!(
        world.apply(Command::SetMember(member(1, 1))),
        Err(Status::Conflict),
        "a delayed join must not bring back the replaced node"
    );
    world.join(3);
    world.apply(Command::MarkDead { node: NodeId(3) }).unwrap();
    assert!(!world.namespace.map().is_live(NodeId(3)));
    world.join(3);
    assert!(world.namespace.map().is_live(NodeId(3)), "a dead node may rejoin");
    let epoch = world.namespace.map().epoch;
    let index = world.namespace.applied() + 1;
    world.namespace.set_voters(index, vec![NodeId(9), NodeId(2)], Default::default());
    assert_eq!(world.namespace.map().voters, [NodeId(2), NodeId(9)]);
    assert!(world.namespace.map().epoch > epoch);
}

#[test]
fn shutdown_refuses_changes_and_never_goes_back() {
    use crate::namespace::{Shutdown, ShutdownStep};

    let mut world = World::new();
    let ino = world.file("a");
    let step = |step, is_requested| Shutdown { step, is_requested };
    world.apply(Command::Shutdown(step(ShutdownStep::Closed, true))).unwrap();
    assert_eq!(world.write(ino, WriteAt::Offset(0), b"late"), Err(Status::ReadOnly));
    for next in [ShutdownStep::Released, ShutdownStep::Closed] {
        world.apply(Command::Shutdown(step(next, false))).unwrap();
        assert_eq!(world.namespace.shutdown(), Some(step(ShutdownStep::Released, true)));
    }
}

#[test]
fn only_a_draining_member_can_be_paused() {
    let mut world = World::new();
    let pause = Command::PauseDrain(NodeId(1));
    world.leave(1);
    world.apply(pause.clone()).unwrap();
    assert!(world.namespace.map().member(NodeId(1)).unwrap().takes_chunks());
    world.apply(Command::MarkDead { node: NodeId(1) }).unwrap();
    assert_eq!(world.apply(pause), Err(Status::Conflict));
}

#[test]
fn member_with_implausible_memory_is_rejected() {
    let vast = Member { memory: u64::MAX, ..member(3, 3) };
    assert_eq!(World::new().apply(Command::SetMember(vast)), Err(Status::InvalidArgument));
}

#[test]
fn member_with_invalid_address_is_rejected() {
    // Linux limits socket paths to 107 bytes.
    let path = "/".repeat(108);
    for address in [Address::Unix(path.into()), Address::Tcp { host: String::new(), port: 1 }] {
        let member = Member { address, ..member(3, 3) };
        assert_eq!(World::new().apply(Command::SetMember(member)), Err(Status::InvalidArgument));
    }
}

#[test]
fn corrupt_raft_snapshot_is_rejected() {
    let mut world = World::new();
    let ino = world.file("a");
    world.write(ino, WriteAt::Offset(0), b"some bytes that are kept inline").unwrap();
    world.namespace.begin_snapshot();
    let (bytes, last) = world.namespace.next_snapshot_slice(1 << 20).unwrap();
    assert!(last);
    let load = |bytes: &[u8]| {
        let mut loader = SnapshotLoader::new(Level::OWN);
        loader.push(bytes)?;
        loader.finish().map(|namespace| namespace.state_hash())
    };
    assert_eq!(load(&bytes), Ok(world.namespace.state_hash()));
    for length in 0..bytes.len() {
        assert!(load(&bytes[..length]).is_err());
    }
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        if let Ok(hash) = load(&damaged) {
            panic!(
                "corruption at byte {at} of {} went undetected; state hash {hash:x}",
                bytes.len()
            );
        }
    }
}

#[test]
fn raft_snapshot_with_excessive_reservations_is_rejected() {
    let mut world = World::new();
    world.namespace.change_session(SESSION, |session| session.reserved = u64::MAX);
    world.namespace.begin_snapshot();
    let (bytes, _) = world.namespace.next_snapshot_slice(1 << 20).unwrap();
    assert_eq!(SnapshotLoader::new(Level::OWN).push(&bytes), Err(Status::Malformed));
}

#[test]
fn recovery_keeps_files_and_drops_members_and_sessions() {
    let mut world = World::new();
    let ino = world.file("file");
    let kept = claim(1, 1, &[1, 2]);
    world.write_chunk(ino, 0, kept.clone()).unwrap();
    let applied = world.namespace.applied();
    let epoch = world.namespace.map().epoch;
    let time = world.namespace.time();
    world.namespace.continue_as_new_cluster(ClusterId(10), member(5, 1), Epoch(epoch.0 + 3));
    world.namespace.check_invariants();
    let map = world.namespace.map();
    assert_eq!(
        (map.cluster, map.epoch, &map.voters[..], map.replicas),
        (ClusterId(10), Epoch(epoch.0 + 3), &[NodeId(5)][..], 2)
    );
    assert_eq!(map.members, [member(5, 1).with_default_zone()]);
    assert_eq!(world.namespace.sessions().len(), 0);
    assert_eq!((world.namespace.applied(), world.namespace.time()), (applied + 1, time));
    assert!(
        world.namespace.lineage().eq([ClusterId(9)]) && world.namespace.drain_effects().is_empty()
    );
    // Recovery gave the survivor a new ID (5), so all recorded holders are gone. The survivor's
    // replica stays `Pending` (kept) until it is announced under that ID. Uncommitted uploads are
    // garbage.
    let items = [upload(1, 1), upload(2, 2)];
    assert_eq!(world.namespace.verdicts(NodeId(5), &items), [Verdict::Pending, Verdict::Garbage]);
    world.announce_replica(5, &kept);
    assert_eq!(world.namespace.verdicts(NodeId(5), &items[..1]), [Verdict::Live(kept.upload_id)]);
    // A node ID from the old cluster cannot join. A new ID at the same address can, and that node's
    // replica is recorded too.
    assert_eq!(world.apply(Command::SetMember(member(2, 2))), Err(Status::Conflict));
    world.apply(Command::SetMember(member(6, 2))).unwrap();
    assert_eq!(world.namespace.verdicts(NodeId(6), &items[..1]), [Verdict::Pending]);
    world.announce_replica(6, &kept);
    assert_eq!(world.namespace.placed_chunk(&kept.hash).unwrap().holders, [NodeId(5), NodeId(6)]);
    world.namespace.check_invariants();
}

#[test]
fn full_lineage_drops_oldest_cluster() {
    let mut world = World::new();
    let last = 10 + limits::LINEAGE_MAX as u128;
    for id in 10..=last {
        let epoch = Epoch(world.namespace.map().epoch.0 + 1);
        world.namespace.continue_as_new_cluster(ClusterId(id), member(id as u64, 1), epoch);
    }
    assert!(world.namespace.lineage().eq((10..last).map(ClusterId)));
    world.namespace.check_invariants();
}
