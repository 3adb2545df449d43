//! Grows clusters from the first protocol level to the newest. At each stop, they store everything
//! that this level can.

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrCondition};
use dfs_proto::wire::internal::SizedReplica;
use dfs_proto::wire::internal::library::StageFile;
use dfs_proto::wire::internal::mount_risks::{MountOrigin, MountProcess, RiskReport};
use dfs_proto::wire::internal::store_claims::StoreClaim;
use dfs_proto::wire::quota::{AdjustCredit, QuotaLimits, QuotaUsage};
use dfs_test_support::posix::acl_with_user;

use super::*;

/// A name, the number of nodes, and the levels between the first and the newest.
const CLUSTERS: [(&str, u64, &[u16]); 3] = [
    // The last level before each change to the stored state.
    ("stepwise", 4, &[15, 16, 23, 24, 25, 27, 28, 29, 30]),
    ("direct", 4, &[]),
    // It switches to more placement groups.
    ("large", 20, &[22]),
];

fn grow(nodes: u64, levels: &[u16]) -> World {
    let mut world = World::at_level(Level::FIRST.number());
    (3..=nodes).for_each(|node| world.join(node));

    let mut previous = world.add_contents(None);
    for &level in levels.iter().chain([&Level::OWN.number()]) {
        world.raise_to(level);
        previous = world.add_contents(Some(previous));
        world.namespace.check_invariants();
    }
    world
}

impl World {
    /// Fills a new directory, also from the plain files of the `previous` level. Returns its own.
    fn add_contents(&mut self, previous: Option<InodeId>) -> InodeId {
        let level = self.namespace.level().number();
        let top = self.directory(ROOT, &level.to_string());
        let plain = self.directory(top, "plain");
        self.add_plain_files(plain);

        if let Some(previous) = previous {
            let ino = self.namespace.child(previous, &name("linked")).unwrap();
            self.op(Op::Link { ino, parent: top, name: name("link-to-older") }).unwrap();
        }
        // Below level 16, these are an ordinary attribute and an ordinary name.
        let triple = self.directory(top, "triple");
        self.set_replicas(triple, "3").unwrap();
        self.add_chunk_file(triple, "chunk", &[1, 2, 3]);
        if level < 16 {
            self.directory(triple, ".snap");
        }

        let limited = self.directory(top, "limited");
        self.add_chunk_file(limited, "chunk", &[1, 2]);
        if let Some(previous) = previous.filter(|_| level >= 16) {
            self.add_forks(top, limited, previous);
        }
        if let Some(previous) = previous.filter(|_| level >= 25) {
            let preallocated = self.namespace.child(previous, &name("preallocated")).unwrap();
            let compressed = self.add_chunk_file(top, "compressed", &[1, 2]);
            [preallocated, compressed].into_iter().for_each(|ino| self.report_compressed(ino));
        }
        self.add_session(top, limited);
        plain
    }

    fn add_plain_files(&mut self, parent: InodeId) {
        let linked = self.create(parent, "linked", NewKind::File).unwrap().ino;
        self.write(linked, WriteAt::End, b"inline").unwrap();
        let below = self.directory(parent, "below");
        self.op(Op::Link { ino: linked, parent: below, name: name("link") }).unwrap();

        let sparse = self.add_chunk_file(parent, "sparse", &[1, 2]);
        self.write(sparse, WriteAt::Offset(100), b"overwritten").unwrap();
        self.write(sparse, WriteAt::Offset(3 * SLOT), b"after a hole").unwrap();
        let ino = self.add_chunk_file(parent, "preallocated", &[1, 2]);
        let (range, keep_size) = (ByteRange { offset: 0, length: SLOT + 1 }, true);
        let mode = AllocateMode::Reserve { keep_size };
        self.op(Op::Allocate { ino, range, mode, kill_privileges: false }).unwrap();

        self.create(parent, "symlink", NewKind::Symlink { target: b"linked".to_vec() }).unwrap();
        self.create(parent, "device", NewKind::CharDevice { rdev: 259 }).unwrap();

        let acl = acl_with_user(7, 11, 6, 5, 7, 0);
        for (ino, name, value) in
            [(sparse, ACCESS_ACL, &acl[..]), (below, DEFAULT_ACL, &acl), (linked, b"user.a", b"b")]
        {
            self.op(Op::SetXattr {
                ino,
                name: XattrName::new(name).unwrap(),
                value: Bytes::copy_from_slice(value),
                condition: XattrCondition::default(),
                kill_setgid: false,
                required_owner: None,
            })
            .unwrap();
        }
        self.create(below, "inherits", NewKind::File).unwrap();
    }

    /// Creates a file with a chunk of its own.
    fn add_chunk_file(&mut self, parent: InodeId, text: &str, holders: &[u64]) -> InodeId {
        let ino = self.create(parent, text, NewKind::File).unwrap().ino;
        let hash = ChunkHash::of(&ino.0.to_le_bytes());
        let claim = ChunkClaim { hash, length: 1 << 16, ..claim(0, self.number, holders) };
        self.write_chunk(ino, 0, claim).unwrap();
        ino
    }

    fn report_compressed(&mut self, ino: InodeId) {
        let hash = ChunkHash::of(&ino.0.to_le_bytes());
        let placed = self.namespace.placed_chunk(&hash).unwrap();
        let (upload_id, length) = (placed.upload_id, placed.length);
        for node in [1, 2] {
            let copies = vec![SizedReplica { hash, upload_id, length, size: length / 4 }];
            self.apply(Command::Stored(Needs((NodeId(node), copies)))).unwrap();
        }
    }

    /// Adds a quota, and forks and snapshots of the directory `older`.
    fn add_forks(&mut self, top: InodeId, limited: InodeId, older: InodeId) {
        let limits = QuotaLimits { bytes: Some(1 << 30), files: Some(1000) };
        self.set_quota(limited, Some(limits)).unwrap();
        let snapshots = self.op(Op::OpenSnapshots(Needs(limited))).unwrap();
        let snapshots = snapshots.attributes().unwrap().ino;
        let snapshot = self.fork(limited, snapshots, "snapshot").unwrap();
        self.fork(snapshot, top, "from-snapshot").unwrap();

        let fork = self.fork(older, limited, "fork").unwrap();
        let changed = self.namespace.child(fork, &name("sparse")).unwrap();
        self.write(changed, WriteAt::Offset(0), b"changed").unwrap();
        self.op(Op::Unlink { parent: fork, name: name("device") }).unwrap();

        if self.namespace.level().number() < 24 {
            let moved = self.directory(limited, "moved");
            self.add_chunk_file(moved, "chunk", &[1, 2]);
            self.rename((limited, "moved"), (snapshots, "moved"), RenameMode::Replace).unwrap();
        }
    }

    /// Leaves a mount in the middle of its work.
    fn add_session(&mut self, top: InodeId, limited: InodeId) {
        let level = self.namespace.level().number();
        let session = SessionId(level.into());
        self.open(session);
        let parent = self.directory(top, "delegated");
        let op = |world: &mut World, op| world.op_of(session, op).unwrap();
        op(self, Op::AcquireWrite { ino: parent });

        let numbers = Since(if level >= 14 { 10 } else { 0 });
        let ino = match op(self, Op::SetReservation { bytes: 1 << 20, numbers }) {
            OpReply::Reserved { block: Since(block), .. } if level >= 14 => block.last,
            _ => self.next_inode(session),
        };
        let (name, kind) = (name("journaled"), NewKind::File);
        let change =
            Change::Create { ino, parent, name: name.clone(), kind, mode: 0o600, uid: 1, gid: 2 };
        let steps = vec![JournalEntry { at: self.namespace.time(), change }];
        let reply = op(self, Op::Batch(Batch { first: 1, steps, open_orphans: Vec::new() }));
        assert_eq!(reply, OpReply::Batch { last_applied: 1, refused: None });

        let (range, mode) = (LockRange { first: 0, last: 9 }, Some(LockMode::Exclusive));
        let (kind, wait) = (LockKind::Fcntl, LockWait::Never);
        op(self, Op::SetLock { ino, lock: SetLock { kind, key: 1, range, mode, wait, pid: 1 } });

        if level >= 24 {
            let (keep, more) = (QuotaUsage::ZERO, QuotaUsage { names: 5, blocks: 80 });
            op(self, Op::AdjustCredit(Needs(AdjustCredit { quota: limited, keep, more })));
        }
        if level >= 28 {
            let file = StageFile { parent: top, name, mode: 0o600, umask: 0, uid: 1, gid: 2 };
            op(self, Op::StageFile(Needs(file)));
        }
        if level >= 29 {
            op(self, Op::ClaimStores(Needs(StoreClaim { ino, number: 1 })));
        }
        if level >= 30 {
            let process = MountProcess { host_name: "worker".into(), pid: 1 };
            let origin = MountOrigin { process, address: "10.0.0.1".into() };
            let described = (session, origin, RiskReport::default());
            self.apply(Command::DescribeMount(Needs(described))).unwrap();
        }
        if level == 25 {
            self.apply(Command::ExpireSession { session }).unwrap();
            self.apply(Command::Revoke(Needs((session, vec![ino])))).unwrap();
        }
    }
}

#[test]
fn grown_clusters_stay_usable() {
    for (_, nodes, levels) in CLUSTERS {
        let mut world = grow(nodes, levels);
        assert_eq!(world.namespace.map().has_many_groups.0, nodes > 16);
        world.assert_consistent();
        world.use_up();
    }
}

#[test]
fn record_grown_clusters() {
    if std::env::var_os("DFS_RECORD").is_none() {
        return;
    }
    let directory = recordings().join(format!("{}.grown", Level::OWN.number()));
    fs::create_dir(&directory).expect("this level has no recording yet");

    for (name, nodes, levels) in CLUSTERS {
        let (mut world, path) = (grow(nodes, levels), directory.join(name));
        fs::write(path.with_extension("snapshot"), take_snapshot(&mut world.namespace)).unwrap();
        fs::write(path.with_extension("txt"), world.describe()).unwrap();
    }
}
