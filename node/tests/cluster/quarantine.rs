//! Background commands that panic deterministically are quarantined, so that they do not halt the
//! cluster repeatedly.

use dfs_node::namespace::Command;
use dfs_proto::health;
use dfs_proto::wire::namespace::SetAttributes;

use super::divergence::{states_match, upgraded_world};
use super::*;

fn inject_panic(world: &mut World, matches: Option<fn(&Command) -> bool>) {
    world.nodes.values_mut().for_each(|(node, _)| node.inject_panic(matches));
}

fn quarantined(world: &World) -> Vec<String> {
    let report = world.leader().map(|port| world.node(port).report());
    report.map_or(Vec::new(), |report| report.findings.quarantined)
}

/// Asserts that no node halts again, not even when quarantined work is retried.
fn assert_no_more_halts(world: &mut World) {
    world.run(Duration::from_secs(3));
    let end = world.now + Duration::from_secs(70);
    while world.now < end {
        world.step();
        assert!(world.nodes.values().all(|(node, _)| !node.group().unwrap().is_halted()));
    }
    world.run_until("equal states", states_match);
}

fn create_and_remove(world: &mut World, count: usize) -> Vec<InodeId> {
    let one = |_| {
        let ino = world.create("file", false);
        world.op(Op::Unlink { parent: ROOT, name: name("file") }).unwrap();
        ino
    };
    (0..count).map(one).collect()
}

#[test]
fn files_that_cannot_be_freed_block_neither_the_cluster_nor_other_files() {
    let mut world = upgraded_world(340);
    let has_even_inode = |command: &Command| match command {
        Command::Reap { inos } => inos.iter().any(|ino| ino.0 % 2 == 0),
        _ => false,
    };
    inject_panic(&mut world, Some(has_even_inode));
    // More files fail than fit in one `Reap` command.
    let files = create_and_remove(&mut world, 200);
    assert_no_more_halts(&mut world);
    assert!(files.iter().all(|&ino| world.exists(ino) == (ino.0 % 2 == 0)));
    let skipped = world.node(1).report().metadata.skipped;

    world.replace_leader();
    world.reclaim(0, &[], &[]);
    assert_no_more_halts(&mut world);
    let report = world.node(world.leader().unwrap()).report();
    assert_eq!((report.metadata.skipped, report.findings.quarantined_count), (skipped, 100));
    world.run(Duration::from_secs(130));
    let problems = health::problems(&world.node(world.leader().unwrap()).report(), None);
    assert!(problems.iter().any(|problem| problem.code == health::Code::GarbageStuck));

    inject_panic(&mut world, None);
    world.run(Duration::from_secs(60));
    world.run_until("all are freed", |world| files.iter().all(|&ino| !world.exists(ino)));
    assert!(quarantined(&world).is_empty());
}

#[test]
fn files_that_panic_only_together_are_freed_separately() {
    let mut world = upgraded_world(341);
    inject_panic(
        &mut world,
        Some(|command| matches!(command, Command::Reap { inos } if inos.len() > 1)),
    );
    let files = create_and_remove(&mut world, 10);
    assert_no_more_halts(&mut world);
    assert!(files.iter().all(|&ino| !world.exists(ino)));
}

/// Makes the matching commands panic, runs `cause`, and asserts that `action` is reported as
/// quarantined.
fn assert_quarantined(action: &str, matches: fn(&Command) -> bool, cause: fn(&mut World)) {
    let mut world = upgraded_world(342);
    inject_panic(&mut world, Some(matches));
    cause(&mut world);
    assert_no_more_halts(&mut world);
    let problems = health::problems(&world.node(world.leader().unwrap()).report(), None);
    let problem = problems.iter().find(|problem| problem.code == health::Code::WorkQuarantined);
    assert!(format!("{problem:?}").contains(action), "{action}: {problems:?}");
    world.create("next", false);
}

fn lose_a_replica(world: &mut World) {
    let bytes = Bytes::from(vec![7; 5000]);
    let hash = ChunkHash::of(&bytes);
    let (owners, _) = owners(world, &hash);
    let claim = upload(world, &owners, 1, &bytes).unwrap();
    let ino = world.create("data", false);
    assert!(world.node_mut(owners[0]).chunks_mut().forget(&hash));
    commit(world, ino, claim);
}

fn truncate_a_long_file(world: &mut World) {
    let ino = world.create("long", false);
    let claim = upload(world, &[1, 2], 1, &Bytes::from(vec![7; 5000])).unwrap();
    for slot in 0..limits::COMMAND_VISITS_MAX as u64 {
        let source = Source::Chunk { hash: claim.hash, offset: 0 };
        let patches = vec![Patch { at: WriteAt::Offset(slot << 20), length: 5000, source }];
        world
            .op(Op::Write { ino, patches, chunks: vec![claim.clone()], kill_privileges: false })
            .unwrap();
    }
    let set = SetAttributes { size: Some(0), ..Default::default() };
    world.op(Op::SetAttributes { ino, set, required_owner: None }).unwrap();
}

#[test]
fn other_background_work_that_panics_is_quarantined_and_named() {
    use Command::*;
    assert_quarantined("trimming", |cmd| matches!(cmd, Trim { .. }), truncate_a_long_file);
    assert_quarantined("recording chunk", |cmd| matches!(cmd, Copied { .. }), lose_a_replica);
    assert_quarantined(
        "recording the loss",
        |cmd| matches!(cmd, LostCopies { .. }),
        lose_a_replica,
    );
    let fall_silent = |world: &mut World| world.run(2 * limits::SESSION_LEASE);
    assert_quarantined("expiring", |cmd| matches!(cmd, ExpireSession { .. }), fall_silent);
    let stay_silent = |world: &mut World| world.run(limits::SESSION_EXPIRY_DELAY);
    assert_quarantined("evicting", |cmd| matches!(cmd, EvictSession { .. }), stay_silent);
    assert_quarantined(
        "recording the death",
        |cmd| matches!(cmd, MarkDead { .. }),
        |world| {
            world.kill(3);
            world.run(limits::NODE_DEAD_AFTER);
        },
    );
}
