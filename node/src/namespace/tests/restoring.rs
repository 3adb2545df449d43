//! Tests that only a restore into an empty cluster is exempt from the usual limits.

use dfs_proto::wire::namespace::{Fork, SetTime};

use super::*;

#[test]
fn exemptions_need_roots_staging_directory_and_nothing_else() {
    let mut world = World::new();
    world.raise_level();
    let staging = world.directory(ROOT, ".dfs-restore");
    let mut created = |op| world.op(op).unwrap().attributes().unwrap().ino;
    let snapshots = created(Op::OpenSnapshots(Needs(staging)));
    let snapshot = created(Op::Fork(Needs(Fork::new(staging, (snapshots, name("s")), None))));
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
