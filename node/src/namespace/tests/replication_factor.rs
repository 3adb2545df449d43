//! Tests per-directory replication factors.

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::cluster::replicas::REPLICAS_ATTRIBUTE;
use dfs_proto::posix::xattr::{XattrCondition, XattrName};

use super::*;

fn attribute() -> XattrName {
    XattrName::new(REPLICAS_ATTRIBUTE).unwrap()
}

/// Four nodes, and the directories `one` and `three` with those replication factors.
fn world() -> (World, [InodeId; 2]) {
    let mut world = World::new();
    (3..=4).for_each(|node| world.join(node));
    let directories = [("one", "1"), ("three", "3")].map(|(text, value)| {
        let directory = world.directory(ROOT, text);
        world.set_replicas(directory, value).unwrap();
        directory
    });
    (world, directories)
}

impl World {
    pub(super) fn set_replicas(
        &mut self,
        ino: InodeId,
        value: &'static str,
    ) -> Result<OpReply, Status> {
        let name = attribute();
        let value = value.into();
        let condition = XattrCondition::default();
        self.op(Op::SetXattr {
            ino,
            name,
            value,
            condition,
            kill_setgid: false,
            required_owner: None,
        })
    }

    fn replicas(&self, ino: InodeId) -> Option<Bytes> {
        match self.namespace.query(&Query::Xattr { ino, name: attribute() }) {
            Ok(QueryReply::Xattr(value)) => Some(value),
            Err(Status::NoData) => None,
            other => panic!("{other:?}"),
        }
    }

    fn file_in(&mut self, parent: InodeId, text: &str) -> InodeId {
        self.create(parent, text, NewKind::File).unwrap().ino
    }

    /// The chunk's actual and required number of holders.
    fn holders(&self, claim: &ChunkClaim) -> (usize, usize) {
        self.namespace.check_invariants();
        let placed = self.namespace.placed_chunk(&claim.hash).unwrap();
        (placed.holders.len(), placed.replicas.needed(self.namespace.map()))
    }

    fn content_charge(&self) -> u64 {
        self.namespace.content_charge(self.namespace.map())
    }
}

#[test]
fn replication_factor_is_inherited_at_creation() {
    let (mut world, [one, three]) = world();
    let below = world.directory(three, "below");
    let file = world.file_in(below, "file");
    assert_eq!((world.replicas(file), world.replicas(ROOT)), (Some("3".into()), None));
    assert_eq!(world.set_replicas(file, "1"), Err(Status::NotDirectory));
    assert_eq!(world.set_replicas(below, "0"), Err(Status::InvalidArgument));
    let listed = world.namespace.query(&Query::Xattrs { ino: three });
    assert_eq!(
        listed,
        Ok(QueryReply::Xattrs(Bytes::new())),
        "the attribute must not be listed, or `cp -a` would copy it"
    );
    let remove = Op::RemoveXattr { ino: below, name: attribute(), required_owner: None };
    world.op(remove.clone()).unwrap();
    assert_eq!(world.op(remove), Err(Status::NoData));
    let later = world.file_in(below, "later");
    world.rename((below, "file"), (one, "file"), RenameMode::Replace).unwrap();
    assert_eq!((world.replicas(file), world.replicas(later)), (Some("3".into()), None));
    let fork = Fork::new(one, (ROOT, name("fork")), None);
    let Ok(OpReply::Entry { attributes, .. }) = world.op(Op::Fork(fork)) else { panic!() };
    let copied = world.namespace.child(attributes.ino, &name("file")).unwrap();
    let new = world.file_in(attributes.ino, "new");
    assert_eq!((world.replicas(copied), world.replicas(new)), (Some("3".into()), Some("1".into())));
}

#[test]
fn repair_corrects_wrong_replica_count() {
    let (mut world, [one, three]) = world();
    let scratch = world.file_in(one, "file");
    let precious = world.file_in(three, "file");
    world.write_chunk(scratch, 0, claim(1, 1, &[1])).unwrap();
    assert_eq!(world.write_chunk(precious, 0, claim(2, 2, &[1])), Err(Status::MissingReceipts));
    world.write_chunk(precious, 0, claim(2, 2, &[1, 2, 3])).unwrap();
    assert!(!world.namespace.drain_effects().contains(&Effect::WrongReplicas { is_weak: true }));
    // Older clients ignore the directory's factor.
    let surplus = claim(3, 3, &[1, 2]);
    let weak = claim(4, 4, &[1, 2]);
    world.write_chunk(scratch, SLOT, surplus.clone()).unwrap();
    world.write_chunk(precious, SLOT, weak.clone()).unwrap();
    let wrong = [false, true].map(|is_weak| Effect::WrongReplicas { is_weak });
    assert_eq!(world.namespace.drain_effects(), wrong);
    world.announce_replica(1, &surplus);
    world.announce_replica(4, &weak);
    assert_eq!((world.holders(&surplus), world.holders(&weak)), ((1, 1), (3, 3)));
    let unreplicated = (1..=4).map(|node| world.namespace.unreplicated_on(NodeId(node)));
    assert_eq!(unreplicated.sum::<u64>(), 2);
}

#[test]
fn shared_chunk_uses_highest_factor() {
    let (mut world, [one, _]) = world();
    let scratch = world.file_in(one, "file");
    let ordinary = world.file("file");
    let chunk = claim(1, 1, &[1]);
    world.write_chunk(scratch, 0, chunk.clone()).unwrap();
    assert_eq!(world.content_charge(), chunk_charge(1000) / 2);
    let copy = |from, to| Op::Copy {
        from,
        from_offset: 0,
        to,
        to_offset: SLOT,
        length: 1000,
        kill_privileges: false,
    };
    assert_eq!(
        world.op(copy(scratch, ordinary)),
        Err(Status::NotSupported),
        "the source's chunk has too few replicas for the target to share it"
    );
    assert_eq!(world.write_chunk(ordinary, 0, claim(1, 2, &[1])), Err(Status::MissingReceipts));
    world.write_chunk(ordinary, 0, claim(1, 2, &[1, 2])).unwrap();
    world.op(copy(ordinary, scratch)).unwrap();
    world.write_chunk(scratch, 2 * SLOT, claim(1, 3, &[1])).unwrap();
    world.announce_replica(1, &chunk);
    assert_eq!((world.holders(&chunk), world.content_charge()), ((2, 2), chunk_charge(1000)));
    assert_eq!(world.namespace.unreplicated_on(NodeId(1)), 0);
}

#[test]
fn single_replica_saves_space_only_with_enough_nodes() {
    let (mut world, [one, _]) = world();
    let ino = world.file_in(one, "file");
    let range = ByteRange { offset: 0, length: world.namespace.capacity() / 2 * 3 };
    let mode = AllocateMode::Reserve { keep_size: true };
    world.op(Op::Allocate { ino, range, mode, kill_privileges: false }).unwrap();
    let half = world.content_charge();
    (3..=4).for_each(|node| world.leave(node));
    assert_eq!(world.content_charge(), 2 * half);
}

#[test]
fn reservations_are_charged_for_all_replicas() {
    let (mut world, [one, three]) = world();
    let mut charges = Vec::new();
    for parent in [one, ROOT, three] {
        let ino = world.file_in(parent, "file");
        let range = ByteRange { offset: 0, length: 8 * SLOT };
        let mode = AllocateMode::Reserve { keep_size: true };
        let before = world.content_charge();
        world.op(Op::Allocate { ino, range, mode, kill_privileges: false }).unwrap();
        charges.push(world.content_charge() - before);
    }
    assert_eq!(charges, [charges[0], 2 * charges[0], 3 * charges[0]]);
    world.namespace.check_invariants();
    let spare = world.namespace.spare();
    world.op(Op::SetReservation { bytes: spare, numbers: 0 }).unwrap();
    assert!(world.namespace.reserved(SESSION) <= spare / 3 * 2, "charged for three replicas");
    assert_eq!(world.set_replicas(ROOT, "4"), Err(Status::NoSpace));
}
