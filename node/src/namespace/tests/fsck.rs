//! Tests `dfs fsck`: violates each invariant in turn, and asserts that fsck reports it.

use std::time::Duration;

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::fsck::{self, Probe, Report};
use dfs_proto::wire::fsck::{Check, Checked, Position};

use super::*;
use crate::namespace::tables::{ChunkRecord, Content, Entry, Key, Record, Slot};

struct IdleProbe<'a>(&'a mut Namespace);

impl Probe for IdleProbe<'_> {
    fn map(&mut self) -> Result<ClusterMap, Status> {
        Ok(self.0.map().clone())
    }

    fn check(&mut self, _: Option<NodeId>, check: Check) -> Result<Checked, Status> {
        match check {
            Check::Missing { .. } => {
                Ok(Checked::Missing { visited: 0, missing: Vec::new(), next: None })
            }
            Check::Unreferenced { .. } => Ok(Checked::Unreferenced {
                visited: 0,
                pending: 0,
                unreferenced: Vec::new(),
                next: None,
            }),
            check => self.0.check(&check),
        }
    }

    fn pause(&mut self, _: Duration) {}
}

pub(super) fn check(world: &mut World) -> Report {
    fsck::run(&mut IdleProbe(&mut world.namespace), Duration::ZERO).unwrap()
}

/// Scans one record at a time, and frees the fork `/copy` after `slices` of them.
struct RemovingProbe<'a> {
    world: &'a mut World,
    slices: i32,
}

impl Probe for RemovingProbe<'_> {
    fn map(&mut self) -> Result<ClusterMap, Status> {
        Ok(self.world.namespace.map().clone())
    }

    fn check(&mut self, node: Option<NodeId>, check: Check) -> Result<Checked, Status> {
        let Check::Tables { after } = check else {
            return IdleProbe(&mut self.world.namespace).check(node, check);
        };
        self.slices -= 1;
        if self.slices == 0 {
            self.world.remove_tree(ROOT, "copy").unwrap();
            self.world.reap_all();
        }
        self.world.namespace.record_touched_chunks();
        Ok(Checked::Tables(Box::new(self.world.namespace.check_tables(after.as_ref(), 1))))
    }

    fn pause(&mut self, _: Duration) {}
}

/// Creates `/file` with one chunk, its hard link `/link`, `/dir/inner`, and `/small` with a few
/// bytes. Also returns the inodes of `/file` and `/dir`.
fn world() -> (World, InodeId, InodeId) {
    let mut world = World::new();
    let file = world.file("file");
    world.write_chunk(file, 0, claim(1, 1, &[1, 2])).unwrap();
    world.op(Op::Link { ino: file, parent: ROOT, name: name("link") }).unwrap();
    let directory = world.directory(ROOT, "dir");
    world.create(directory, "inner", NewKind::File).unwrap();
    let small = world.file("small");
    world.write(small, WriteAt::Offset(0), b"bytes").unwrap();
    (world, file, directory)
}

fn changed(mut chunk: ChunkRecord, change: fn(&mut ChunkRecord)) -> ChunkRecord {
    change(&mut chunk);
    chunk
}

#[test]
fn detects_every_kind_of_corruption() {
    let hash = upload(1, 1).0;
    let gone = InodeId(99);
    type Damage = Box<dyn Fn(&mut Namespace, InodeId, InodeId)>;
    let damages: Vec<(&str, Damage)> = vec![
        (
            "+1 names",
            Box::new(|namespace, file, _| {
                namespace.store.update_inode(file, |inode| inode.links -= 1)
            }),
        ),
        ("-1 names", Box::new(|namespace, _, _| namespace.store.put_entry(ROOT, b"link", None))),
        (
            "-1 entries",
            Box::new(|namespace, _, directory| {
                namespace.store.put_entry(directory, b"inner", None)
            }),
        ),
        (
            "+1 subdirectories",
            Box::new(|namespace, _, _| {
                namespace.store.update_inode(ROOT, |inode| inode.links -= 1)
            }),
        ),
        (
            "blocks of 512 bytes",
            Box::new(|namespace, file, _| {
                namespace.store.update_inode(file, |inode| inode.file_mut().unwrap().blocks += 3);
            }),
        ),
        (
            "points to a missing inode",
            Box::new(move |namespace, _, _| {
                namespace.store.put_entry(ROOT, b"x", Some(Entry { ino: gone, cookie: Cookie(1) }))
            }),
        ),
        (
            "wrong or missing parent",
            Box::new(|namespace, _, directory| {
                namespace.store.update_inode(directory, |inode| {
                    inode.directory_mut().unwrap().parent = directory
                });
            }),
        ),
        (
            "cycle",
            // The directory contains itself, but all link and entry counts are correct.
            Box::new(|namespace, _, directory| {
                let entry = namespace.store.entry(ROOT, b"dir").unwrap();
                for (parent, change, entry) in [(ROOT, -1, None), (directory, 1, Some(entry))] {
                    namespace.store.put_entry(parent, b"dir", entry);
                    namespace.store.update_inode(parent, |inode| {
                        inode.links = inode.links.wrapping_add_signed(change);
                        let inside = inode.directory_mut().unwrap();
                        inside.entries = inside.entries.wrapping_add_signed(i64::from(change));
                        inside.cookie += 100;
                    });
                }
                namespace.store.update_inode(directory, |inode| {
                    inode.directory_mut().unwrap().parent = directory
                });
            }),
        ),
        (
            "cookie",
            Box::new(|namespace, file, _| {
                namespace.store.put_entry(
                    ROOT,
                    b"link",
                    Some(Entry { ino: file, cookie: Cookie(1 << 40) }),
                )
            }),
        ),
        (
            "-1 references",
            Box::new(move |namespace, _, _| {
                let chunk = namespace.store.chunk(&hash).unwrap().clone();
                namespace
                    .store
                    .put_chunk(hash, Some(changed(chunk, |chunk| chunk.references += 1)));
            }),
        ),
        (
            "chunk that is unknown",
            Box::new(move |namespace, _, _| namespace.store.put_chunk(hash, None)),
        ),
        (
            "data beyond the end",
            Box::new(|namespace, file, _| {
                namespace.store.update_inode(file, |inode| inode.file_mut().unwrap().size = 10)
            }),
        ),
        (
            "does not belong to a file",
            Box::new(move |namespace, _, _| {
                let mut slot = Slot::new(1);
                slot.splice(
                    0,
                    5,
                    Some(Content::Inline(Bytes::from_static(b"stray"))),
                    &mut Default::default(),
                );
                namespace.store.put_slot(gone, 0, Some(slot));
            }),
        ),
        (
            "extended attribute belongs to a missing inode",
            Box::new(move |namespace, _, _| namespace.store.put_xattr(gone, b"user.x", Some(b"1"))),
        ),
        (
            "flags do not match",
            Box::new(|namespace, file, _| namespace.store.put_xattr(file, b"user.x", Some(b"1"))),
        ),
        (
            "holder list is unsorted",
            Box::new(move |namespace, _, _| {
                let chunk = namespace.store.chunk(&hash).unwrap().clone();
                namespace.store.put_chunk(
                    hash,
                    Some(changed(chunk, |chunk| chunk.set_holders(vec![NodeId(2), NodeId(1)]))),
                );
            }),
        ),
        (
            "missing inode or session",
            Box::new(move |namespace, file, _| {
                namespace.store.put_writer(file, Some(SessionId(12345)))
            }),
        ),
        (
            "request window",
            Box::new(|namespace, _, _| {
                let Some((Key::Outcome(_, number), Record::Outcome(outcome))) =
                    namespace.store.first_after(Some(&Key::Outcome(SESSION, 0)))
                else {
                    panic!("expected a cached outcome")
                };
                namespace.store.put_outcome(SessionId(12345), number, Some(*outcome));
            }),
        ),
        ("never allocated", Box::new(|namespace, _, _| namespace.header.last_inode = 3)),
        ("sums", Box::new(|namespace, _, _| namespace.store.skew_for_test())),
    ];
    let (mut intact, ..) = world();
    let report = check(&mut intact);
    assert!(report.is_clean() && report.sums_compared, "{report:?}");
    assert_eq!((report.inodes, report.names, report.chunks), (5, 5, 1));
    for (expected, damage) in damages {
        let (mut world, file, directory) = world();
        damage(&mut world.namespace, file, directory);
        let report = check(&mut world);
        let found = report
            .flaws
            .iter()
            .any(|flaw| format!("{} {}", flaw.about, flaw.what).contains(expected));
        assert!(found && !report.is_clean(), "{expected}: {:?}", report.flaws);
    }
}

#[test]
fn lists_files_without_live_holder() {
    let (mut world, file, directory) = world();
    let healthy = world.file("healthy");
    world.write_chunk(healthy, 0, claim(2, 2, &[1, 2])).unwrap();
    let deep = world.directory(directory, "deep");
    let lost = world.create(deep, "lost", NewKind::File).unwrap().ino;
    world.write_chunk(lost, 5000, claim(3, 3, &[1, 2])).unwrap();
    assert!(check(&mut world).is_clean());
    // One chunk has lost one of its holders, two have lost both.
    for (node, fill) in [(1, 1), (2, 1), (1, 2), (1, 3), (2, 3)] {
        world.report_loss(node, upload(fill, u64::from(fill)));
    }
    let report = check(&mut world);
    assert_eq!(report.lost_files, [&b"/dir/deep/lost"[..], b"/file", b"/link"]);
    assert_eq!((report.unreadable_chunks, report.weak, report.weak_left), (2, 1, 1));
    assert!(report.flaws.is_empty() && !report.is_clean());
    // Truncated data does not count as lost. Unlinked files with lost data are counted, but have no
    // path to list.
    world.truncate(lost, 0).unwrap();
    world.unlink("file").unwrap();
    world.unlink("link").unwrap();
    let report = check(&mut world);
    assert!(report.lost_files.is_empty(), "{:?}", report.lost_files);
    assert_eq!((report.lost_orphans, report.orphans), (1, 1));
    assert_eq!(world.attributes(file).links, 0);
}

#[test]
fn slices_are_bounded_and_resumable() {
    let mut world = World::new();
    for number in 0..3000 {
        world.file(&format!("f{number}"));
    }
    let mut after = None;
    let mut inodes = 0;
    let mut names = 0;
    let mut count = 0;
    loop {
        let Ok(Checked::Tables(slice)) = world.namespace.check(&Check::Tables { after }) else {
            panic!()
        };
        let visited = slice.inode_counts.len() as u64 + slice.names + slice.chunks;
        assert!(visited <= 3 * limits::COMMAND_VISITS_MAX as u64, "{visited} in one slice");
        (inodes, names, count) = (inodes + slice.inodes, names + slice.names, count + 1);
        after = slice.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!((inodes, names), (3001, 3000));
    assert!((6..12).contains(&count), "{count} slices");
    // A check can continue after a position that has no record, even in an empty table.
    for position in [
        Position::Entry(InodeId(1), b"f25x".to_vec()),
        Position::Writer(InodeId(7)),
        Position::Xattr(InodeId(u64::MAX), vec![255; 255]),
    ] {
        assert!(matches!(
            world.namespace.check(&Check::Tables { after: Some(position) }),
            Ok(Checked::Tables(_))
        ));
    }
}

#[test]
fn freeing_a_fork_during_the_scan_is_no_error() {
    for slices in 1..12 {
        let mut world = super::World::new();
        let source = world.directory(ROOT, "source");
        world.create(source, "file", NewKind::File).unwrap();
        for text in ["copy", "other"] {
            world.fork(source, ROOT, text).unwrap();
        }
        let probe = &mut RemovingProbe { world: &mut world, slices };
        let report = fsck::run(probe, Duration::ZERO).unwrap();
        assert!(report.is_clean() && report.uncounted == 0, "after {slices}: {report:?}");
    }
}

#[test]
fn names_lost_files_in_forks_and_snapshots() {
    let (mut world, file, directory) = world();
    let deep = world.directory(directory, "deep");
    world.op(Op::Link { ino: file, parent: deep, name: name("f") }).unwrap();
    let snapshot = world.take_snapshot(directory, "s");
    let [_, changed, repaired] =
        ["shared", "changed", "repaired"].map(|text| world.fork(snapshot, ROOT, text).unwrap());
    world.op(Op::Unlink { parent: changed, name: name("inner") }).unwrap();
    world.fork(changed, changed, "nested").unwrap();
    world.op(Op::Unlink { parent: world.at(repaired, "deep"), name: name("f") }).unwrap();
    world.reap_all();
    for node in [1, 2] {
        world.report_loss(node, upload(1, 1));
    }
    let report = check(&mut world);
    let expected = [
        "/changed/deep/f",
        "/changed/nested/deep/f",
        "/dir/.snap/s/deep/f",
        "/dir/deep/f",
        "/file",
        "/link",
        "/shared/deep/f",
    ];
    assert_eq!(report.lost_files, expected.map(str::as_bytes));
    assert_eq!(report.lost_orphans, 0);
}
