//! Tests of what the namespace does for saves and restores.

use dfs_proto::wire::namespace::{Fork, SetTime};
use dfs_proto::wire::saves::SavesState;

use super::*;

#[test]
fn exemptions_need_roots_staging_directory_and_nothing_else() {
    let mut world = World::new();
    let staging = world.directory(ROOT, ".dfs-restore");
    let mut created = |op| world.op(op).unwrap().attributes().unwrap().ino;
    let snapshots = created(Op::OpenSnapshots(staging));
    let snapshot = created(Op::Fork(Fork::new(staging, (snapshots, name("s")), None)));
    let ctime = Some(SetTime::At(Timestamp { seconds: 5, nanos: 0 }));
    let backdate = SetAttributes { ctime, ..SetAttributes::default() };
    let exemptions = |world: &mut World| {
        let chmod = SetAttributes { mode: Some(0), ..backdate };
        assert_eq!(world.set_attributes(snapshot, chmod), Err(Status::ReadOnly));
        [
            world.set_attributes(snapshot, backdate).is_ok_and(|it| it.ctime.seconds == 5),
            world.namespace.spare_for_new() > world.namespace.spare(),
        ]
    };
    assert_eq!(exemptions(&mut world), [false; 2], "any user can create that directory");
    world
        .set_attributes(staging, SetAttributes { uid: Some(0), ..SetAttributes::default() })
        .unwrap();
    assert_eq!(exemptions(&mut world), [true; 2]);
    world.file("other");
    assert_eq!(exemptions(&mut world), [false; 2]);
}

#[test]
fn a_panic_rolls_back_what_the_header_records_for_saves() {
    const SAVER: SessionId = SessionId(77);
    let mut world = World::new();
    let savers = vec![member(1, 1).address];
    let state = SavesState { version: 1, savers, ..SavesState::default() };
    world.apply(Command::SetSaves(state)).unwrap();
    world.apply(Command::OpenSession { session: SAVER, is_caching: false }).unwrap();
    let snapshots = world.op(Op::OpenSnapshots(ROOT)).unwrap().attributes().unwrap().ino;
    let recorded = |it: &Namespace| (it.last_change(), it.header.save_snapshots.clone());
    for text in ["monday", ".dfs-save-1"] {
        let op = Op::Fork(Fork::new(ROOT, (snapshots, name(text)), None));
        let command = Command::Request {
            session: SAVER,
            number: RequestNumber(world.namespace.applied()),
            answered_below: RequestNumber(1),
            oldest_open_upload: 1,
            op,
        };
        let entry = LogEntry { command, ..LogEntry::empty() };
        let before = recorded(&world.namespace);
        let mut outcome = Err(Status::Unfinished);
        while outcome == Err(Status::Unfinished) {
            let namespace = &mut world.namespace;
            let hash = namespace.state_hash();
            namespace.inject_panic(Some(|_| true));
            assert!(namespace.try_apply(namespace.applied() + 1, &entry, false).is_err());
            namespace.inject_panic(None);
            assert_eq!(namespace.state_hash(), hash, "{text}");
            outcome = world.apply(entry.command.clone());
        }
        assert_ne!(recorded(&world.namespace), before, "{outcome:?}");
    }
}
