//! Tests that a compressed chunk is charged in full exactly while a preallocated slot refers to it.

use dfs_proto::random::Random;
use dfs_proto::wire::compressed::SizedReplica;

use super::*;
use crate::random_tests::{Replay, seeds};

fn hash_of(content: u8) -> ChunkHash {
    ChunkHash::of(&[content])
}

/// Fills the file's first slot with a chunk.
fn fill(world: &mut World, ino: InodeId, content: u8) {
    let upload = claim(content, world.number + 1, &[1, 2]);
    let claim = ChunkClaim { hash: hash_of(content), length: SLOT as u32, ..upload };
    world.write_chunk(ino, 0, claim).unwrap();
}

fn allocate(world: &mut World, ino: InodeId, mode: AllocateMode) {
    let range = ByteRange { offset: 0, length: SLOT };
    world.op(Op::Allocate { ino, range, mode, kill_privileges: false }).unwrap();
}

fn preallocate(world: &mut World, ino: InodeId) {
    allocate(world, ino, AllocateMode::Reserve { keep_size: false });
}

/// Reports a replica that is compressed to a quarter.
fn report(world: &mut World, node: u64, content: u8) {
    let hash = hash_of(content);
    let Some(placed) = world.namespace.placed_chunk(&hash) else { return };
    let (upload_id, length) = (placed.upload_id, placed.length);
    let copies = vec![SizedReplica { hash, upload_id, length, size: length / 4 }];
    world.apply(Command::Stored { node: NodeId(node), copies }).unwrap();
}

/// Reports the sizes that the namespace lacks, as holders do after an audit.
fn audit(world: &mut World, content: u8) {
    for node in [1, 2] {
        if !world.namespace.knows_size_on(NodeId(node), &hash_of(content)) {
            report(world, node, content);
        }
    }
}

/// Replaces the namespace by one that was loaded from its Raft snapshot.
fn reload(world: &mut World) {
    let bytes = take_snapshot(&mut world.namespace);
    world.namespace = load_snapshot(world.namespace.level(), &bytes);
}

#[test]
fn saving_returns_with_the_last_preallocated_reference() {
    let mut world = World::new();
    let files = ["a", "b", "c"].map(|name| world.file(name));
    files.iter().for_each(|ino| fill(&mut world, *ino, 1));
    let full = world.namespace.usage().charged_bytes;
    audit(&mut world, 1);
    let compressed = world.namespace.usage().charged_bytes;
    assert!(compressed < full / 2);
    files[1..].iter().for_each(|ino| preallocate(&mut world, *ino));
    world.truncate(files[1], 0).unwrap();
    assert!(world.namespace.take_overcharged().is_empty());
    [1, 2].into_iter().for_each(|node| report(&mut world, node, 1));
    assert_eq!(world.namespace.usage().charged_bytes, full);
    world.truncate(files[2], 0).unwrap();
    assert!(world.namespace.take_overcharged().contains(&hash_of(1)));
    report(&mut world, 1, 1);
    assert_eq!(world.namespace.usage().charged_bytes, full, "one holder has yet to report");
    report(&mut world, 2, 1);
    assert_eq!(world.namespace.usage().charged_bytes, compressed);
}

/// The model of a file with one slot.
#[derive(Clone, Copy, Default)]
struct ModelFile {
    content: Option<u8>,
    is_preallocated: bool,
}

#[test]
fn savings_match_model() {
    const CONTENTS: u8 = 3;
    const STEPS: u64 = 80;
    for seed in seeds(0..40) {
        let _replay = Replay("namespace::tests::preallocated_chunks::savings", seed);
        let mut random = Random::new(seed);
        let mut world = World::new();
        let inos = ["a", "b", "c", "d"].map(|name| world.file(name));
        let mut files = [ModelFile::default(); 4];
        for _ in 0..STEPS {
            let index = random.below(inos.len() as u64) as usize;
            let content = random.below(CONTENTS.into()) as u8;
            let mut is_audited = false;
            match random.below(10) {
                0..3 => {
                    fill(&mut world, inos[index], content);
                    files[index].content = Some(content);
                }
                3 => {
                    preallocate(&mut world, inos[index]);
                    files[index].is_preallocated = true;
                }
                4 => {
                    allocate(&mut world, inos[index], AllocateMode::Punch);
                    files[index] = ModelFile::default();
                }
                5 | 6 => report(&mut world, 1 + random.below(2), content),
                7 => reload(&mut world),
                _ => {
                    (0..CONTENTS).for_each(|content| audit(&mut world, content));
                    is_audited = true;
                }
            }
            world.namespace.check_invariants();
            for content in files.iter().filter_map(|file| file.content) {
                let saving = world.namespace.saving_of(&hash_of(content));
                if files.iter().any(|file| file.content == Some(content) && file.is_preallocated) {
                    assert_eq!(saving, 0, "preallocated space stays reserved");
                } else if is_audited {
                    assert!(saving > SLOT / 2, "the saving returns");
                }
            }
        }
    }
}
