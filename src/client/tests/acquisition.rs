//! Tests of the side effects of acquiring write delegations in an existing directory.

use super::metadata::{name, stat};
use super::*;
use crate::metadata::dentries::Entry;

const PARENT: InodeId = InodeId(2);

fn child(index: u64) -> InodeId {
    InodeId(10_000 + index)
}

/// A client of a cluster in which `PARENT` has `count` empty files, named by their index.
fn with_children(count: u64) -> World {
    let mut world = World::with_writeback();
    world.files.insert(PARENT, File::default());
    for index in 0..count {
        world.names.insert(name(&index.to_string()), child(index));
        world.files.insert(child(index), File::default());
    }
    world
}

/// Reports changes to `PARENT` to the policy until the client has acquired the directory.
fn acquire_parent(world: &mut World) {
    for _ in 0..1000 {
        let cluster = &mut world.core.cluster;
        if cluster.cache.delegated_dirs.contains(PARENT) {
            return;
        }
        cluster.acquisitions.on_changed_by_leader(world.now, PARENT);
        cluster.request_write(PARENT, FileKind::Directory);
        world.drain();
        world.run_for(Duration::from_millis(20));
        while !world.confirm_invalidations().is_empty() {}
    }
    panic!("the directory was not acquired");
}

#[test]
fn acquiring_large_directory_keeps_working_set() {
    let mut world = with_children(8000);
    world.delegations_max = 5000;
    world.run_for(limits::SESSION_RENEW_INTERVAL);
    assert_eq!(world.cost(stat(INO)), 1);
    acquire_parent(&mut world);
    assert_eq!(world.cost(stat(INO)), 0);
    let cache = &world.core.cluster.cache;
    assert!(cache.delegations.volatile().len() <= 5000);
    assert_eq!(cache.peek_entry(PARENT, &name("7999")), Entry::Present(child(7999)));
    assert_eq!(
        cache.dentries.peek(PARENT, &name("7999")),
        Entry::Unknown,
        "the entry cache must not duplicate the delegated directory's listing"
    );
}

#[test]
fn large_siblings_are_skipped() {
    let mut world = with_children(30);
    let [at_limit, large] = [20, 21].map(child);
    world.files.get_mut(&at_limit).unwrap().size = 1 << 20;
    world.files.get_mut(&large).unwrap().size = (1 << 20) + 1;
    acquire_parent(&mut world);
    for index in 0..10 {
        world.core.cluster.acquire(vec![child(index)], PARENT);
        world.drain();
    }
    let was_requested = |ino| {
        world.log.iter().any(|(_, request)| {
            matches!(request, Request::Namespace { op: Op::AcquireWrites(inos), .. }
                if inos.contains(&ino))
        })
    };
    assert!(was_requested(at_limit));
    assert!(!was_requested(large));
}
