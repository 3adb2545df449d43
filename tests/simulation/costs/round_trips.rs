//! How many round trips everyday work waits for. Calls take no CPU time here, so elapsed time
//! divided by the network's delay is an exact count.

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrName};
use dfs_proto::types::FileKind;
use dfs_proto::wire::namespace::{DirectoryEntry, LockWait, RenameMode, SetLock, SetTime};

use super::*;
use crate::calls::{acl, get_acl, get_xattr, minimal_acl, rename, set_xattr};

const ROUND_TRIP: u64 = 4 * MILLISECOND;

fn set_attributes(ino: InodeId, set: SetAttributes) -> Call {
    Call::Op(Op::SetAttributes { ino, set, required_owner: None })
}

fn lookup(parent: InodeId, text: &str) -> Call {
    Call::Query(Query::Lookup { parent, name: name(text) })
}

impl Cluster {
    fn distant(seed: u64) -> Cluster {
        let mut cluster = Cluster::new(seed, 3);
        cluster.run.world.network.speed =
            Speed { latency_ns: ROUND_TRIP / 2, jitter_ns: 1, ns_per_byte: 0 };
        cluster
    }

    fn round_trips(&mut self, work: impl FnOnce(&mut Cluster)) -> u64 {
        (self.time_of(work) + ROUND_TRIP / 2) / ROUND_TRIP
    }

    fn add(&mut self, client: Pid, parent: InodeId, text: &str, kind: NewKind) -> InodeId {
        self.add_inode(client, create_op(parent, text, kind, true))
    }

    /// A directory that another client has given a default ACL.
    fn team_directory(&mut self) -> InodeId {
        let admin = self.client();
        let team = self.add(admin, ROOT, "team", NewKind::Directory);
        self.call(admin, set_xattr(team, DEFAULT_ACL, acl(0o770, 7)));
        team
    }

    /// Creates ten directories with ten files each. `finish` gives the last calls on each inode.
    fn copy_tree(&mut self, client: Pid, top: InodeId, finish: fn(InodeId) -> Vec<Call>) {
        for number in 0..10 {
            let directory = self.add(client, top, &number.to_string(), NewKind::Directory);
            for number in 0..10 {
                let ino = self.add(client, directory, &number.to_string(), NewKind::File);
                self.write(client, ino, 0, &content(ino.0, 2000));
                self.requests_for(client, &finish(ino));
                self.close(client, ino);
            }
            self.requests_for(client, &finish(directory));
        }
    }

    /// Lists a tree, and looks up each entry. Then makes the calls that `visit` returns for it.
    fn walk_tree(
        &mut self,
        client: Pid,
        ino: InodeId,
        visit: fn(InodeId, &DirectoryEntry) -> Vec<Call>,
    ) {
        let list = Call::Query(Query::ReadDirectory { ino, after: Cookie(0), limit: 512 });
        let Reply::Query(QueryReply::Directory { entries, .. }) = self.call(client, list) else {
            panic!("not a listing")
        };
        for entry in entries {
            self.call(client, Call::Query(Query::Lookup { parent: ino, name: entry.name.clone() }));
            if entry.attributes.kind == FileKind::Directory {
                self.walk_tree(client, entry.attributes.ino, visit);
            }
            self.requests_for(client, &visit(ino, &entry));
        }
    }

    fn xattr_value(&mut self, client: Pid, call: Call) -> Bytes {
        let Reply::Query(QueryReply::Xattr(value)) = self.call(client, call) else {
            panic!("not a value")
        };
        value
    }
}

fn like_tar(ino: InodeId) -> Vec<Call> {
    let none = SetAttributes::default();
    vec![
        set_attributes(ino, SetAttributes { mtime: Some(SetTime::At(Default::default())), ..none }),
        set_attributes(ino, SetAttributes { uid: Some(7), gid: Some(7), ..none }),
        set_attributes(ino, SetAttributes { mode: Some(0o750), ..none }),
    ]
}

/// `cp -a`, `mv`, `install` and `sed -i`.
fn like_cp(ino: InodeId) -> Vec<Call> {
    let name = XattrName::new(DEFAULT_ACL).unwrap();
    let remove = Call::Op(Op::RemoveXattr { ino, name, required_owner: None });
    [like_tar(ino), vec![set_xattr(ino, ACCESS_ACL, minimal_acl(0o755)), remove]].concat()
}

/// `rsync -aAX` and `shutil.copytree`.
fn like_rsync(ino: InodeId) -> Vec<Call> {
    let xattrs = vec![
        Call::Query(Query::Xattrs { ino }),
        set_xattr(ino, b"user.origin", content(1, 100)),
        set_xattr(ino, ACCESS_ACL, acl(0o755, 8)),
    ];
    [xattrs, like_tar(ino), vec![get_acl(ino), get_xattr(ino, b"user.origin")]].concat()
}

#[test]
fn copies_with_attributes_do_not_wait() {
    let mut cluster = Cluster::distant(1);
    let team = cluster.team_directory();
    for (number, tool) in [like_tar, like_cp, like_rsync].into_iter().enumerate() {
        // The one round trip fetches the top directory's default ACL.
        for (parent, expected) in [(ROOT, 0), (team, 1)] {
            let client = cluster.writeback_client();
            let top = cluster.add(client, parent, &number.to_string(), NewKind::Directory);
            let trips = cluster.round_trips(|cluster| cluster.copy_tree(client, top, tool));
            assert_eq!(trips, expected, "tool {number} in {parent}");
            cluster.call(client, Call::Flush);
        }
    }
}

#[test]
fn extending_a_new_file_does_not_wait() {
    let mut cluster = Cluster::distant(2);
    let (reader, client) = (cluster.client(), cluster.writeback_client());
    let (ino, _) = cluster.create_for_writeback(client);
    let trips = cluster.round_trips(|cluster| {
        let set = SetAttributes { size: Some(5), ..SetAttributes::default() };
        cluster.call(client, set_attributes(ino, set));
        cluster.write(client, ino, 1, &Bytes::from("ab"));
    });
    assert_eq!((trips, cluster.read(reader, ino, 0, 100)), (0, Bytes::from("\0ab\0\0")));
}

#[test]
fn a_call_that_waits_does_not_slow_later_ones() {
    let mut cluster = Cluster::distant(3);
    let team = cluster.team_directory();
    let client = cluster.writeback_client();
    let top = cluster.add(client, team, "top", NewKind::Directory);
    let ino = cluster.add(client, top, "array", NewKind::File);
    let (range, mode) =
        (ByteRange { offset: 0, length: 1 << 20 }, AllocateMode::Reserve { keep_size: true });
    cluster.call(client, Call::Allocate { ino, range, mode, kill_privileges: false });
    let trips = cluster.round_trips(|cluster| {
        cluster.write(client, ino, 0, &content(1, 100_000));
        cluster.requests_for(client, &like_rsync(ino));
    });
    assert_eq!(trips, 0, "after fallocate");
    cluster.call(client, set_xattr(top, b"user.large", content(1, 10_000)));
    let trips = cluster.round_trips(|cluster| cluster.copy_tree(client, top, like_cp));
    assert_eq!(trips, 1, "only the default ACL is fetched again");
}

#[test]
fn revoked_permissions_take_effect_at_once() {
    let mut cluster = Cluster::distant(5);
    let team = cluster.team_directory();
    let (other, client) = (cluster.writeback_client(), cluster.writeback_client());
    let top = cluster.add(client, team, "top", NewKind::Directory);
    let ino = cluster.add(client, top, "first", NewKind::File);
    cluster.call(client, set_xattr(ino, ACCESS_ACL, acl(0o640, 8)));
    cluster.call(other, lookup(top, "first"));
    assert_eq!(cluster.xattr_value(other, get_acl(ino)), acl(0o640, 8));
    cluster.call(other, set_xattr(ino, ACCESS_ACL, acl(0o600, 9)));
    assert_eq!(cluster.xattr_value(client, get_acl(ino)), acl(0o600, 9));
    cluster.call(other, set_xattr(top, DEFAULT_ACL, acl(0o700, 9)));
    for number in 0..10 {
        let ino = cluster.add(client, top, &number.to_string(), NewKind::File);
        assert_eq!(cluster.xattr_value(client, get_acl(ino)), acl(0o600, 9));
        cluster.run.run_for(200 * MILLISECOND);
    }
    assert!(cluster.leader().namespace().writer(top).is_some(), "the last files were local");
}

#[test]
fn a_reply_does_not_undo_a_local_chmod() {
    let mut cluster = Cluster::distant(6);
    let team = cluster.team_directory();
    let client = cluster.writeback_client();
    let ino = cluster.add(client, team, "file", NewKind::File);
    let query = cluster.run.send(client, get_acl(ino));
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    cluster.call(client, set_attributes(ino, set));
    cluster.run.wait(query).expect("the old ACL");
    assert_eq!(cluster.xattr_value(client, get_acl(ino)), acl(0o600, 7));
}

#[test]
fn a_finished_writer_costs_others_nothing() {
    for tool in [like_tar, like_cp, |ino| vec![Call::Sync { ino }]] {
        let mut cluster = Cluster::distant(7);
        let team = cluster.team_directory();
        let (reader, writer) = (cluster.writeback_client(), cluster.writeback_client());
        cluster.copy_tree(writer, team, tool);
        cluster.run.run_for(15 * SECOND);
        assert_eq!(cluster.leader().namespace().writers().count(), 0);
        let mut walk =
            |visit| cluster.round_trips(|cluster| cluster.walk_tree(reader, team, visit));
        let list = walk(|_, _| Vec::new());
        let read = walk(|_, DirectoryEntry { attributes, .. }| match attributes.kind {
            FileKind::File => vec![Call::Read {
                ino: attributes.ino,
                range: ByteRange { offset: 0, length: 4096 },
            }],
            _ => Vec::new(),
        });
        let remove = walk(|parent, entry| match (entry.name.clone(), entry.attributes.kind) {
            (name, FileKind::File) => vec![Call::Op(Op::Unlink { parent, name })],
            (name, _) => vec![Call::Op(Op::Rmdir { parent, name })],
        });

        // Most of the removal is for the entries of `team`, which is on the writer's path.
        assert!(list <= 6 && read <= 30 && remove <= 80, "100 files: {list}, {read} and {remove}");
    }
}

#[test]
fn one_recall_returns_all_idle_files() {
    let mut cluster = Cluster::distant(8);
    let (reader, writer) = (cluster.writeback_client(), cluster.writeback_client());
    for _ in 0..50 {
        let (ino, _) = cluster.create_for_writeback(writer);
        cluster.close(writer, ino);
    }
    let recalls = cluster.sent_by_all("recall notice").frames;
    let trips = cluster.round_trips(|cluster| cluster.walk_tree(reader, ROOT, |_, _| Vec::new()));
    assert_eq!(cluster.sent_by_all("recall notice").frames - recalls, 1);
    assert!(trips <= 20, "{trips} round trips for 50 files");
}

#[test]
fn a_synced_write_takes_two_round_trips() {
    let mut cluster = Cluster::distant(9);
    let client = cluster.writeback_client();
    let own = cluster.add(client, ROOT, "own", NewKind::Directory);
    let ino = cluster.add(client, own, "log", NewKind::File);
    cluster.call(client, Call::Flush);
    let trips = cluster.round_trips(|cluster| {
        for number in 0..10 {
            cluster.write(client, ino, number * 2000, &content(number, 2000));
            cluster.call(client, Call::Sync { ino });
        }
    });
    assert_eq!(trips, 20);
}

/// Three Raft commits take six round trips. The first permission check and the first lookup add
/// two, and the rename's lookups overlap the commit of the data.
#[test]
fn publishing_in_turns_takes_eight_round_trips() {
    let mut cluster = Cluster::distant(10);
    let clients = [cluster.writeback_client(), cluster.writeback_client()];
    let shared = cluster.add(clients[0], ROOT, "shared", NewKind::Directory);
    let check = || Call::Query(Query::Attributes { ino: shared });
    let trips = Vec::from_iter((0..30).map(|turn| {
        let (client, old, new) = (clients[turn % 2], format!("{turn}.tmp"), turn.to_string());
        cluster.round_trips(|cluster| {
            cluster.requests_for(client, &[check(), check(), lookup(shared, &old)]);
            let ino = cluster.add(client, shared, &old, NewKind::File);
            cluster.write(client, ino, 0, &content(ino.0, 2000));
            cluster.close(client, ino);
            cluster.requests_for(
                client,
                &[check(), check(), lookup(shared, &old), lookup(shared, &new)],
            );
            cluster
                .requests_for(client, &[check(), check(), rename(shared, name(&old), name(&new))]);
        })
    }));
    // The simulated network occasionally delays a message.
    assert!(trips[10..].iter().filter(|trips| **trips == 8).count() >= 16, "{trips:?}");
}

#[test]
fn locking_in_turns_takes_four_round_trips() {
    let mut trips = [11, 12, 13].map(round_trips_of_60_turns);
    trips.sort();
    assert!(trips[1] <= 60 * 9 / 2, "{trips:?} round trips for 60 turns");
}

fn round_trips_of_60_turns(seed: u64) -> u64 {
    let mut cluster = Cluster::distant(seed);
    let clients = [cluster.writeback_client(), cluster.writeback_client()];
    let (ino, _) = cluster.create(clients[0]);
    let lock = |mode| {
        let (kind, range, wait) = (LockKind::Fcntl, LockRange::WHOLE, LockWait::Never);
        Call::Lock { ino, lock: SetLock { kind, key: 1, range, mode, wait, pid: 1 } }
    };
    let calls =
        [lock(Some(LockMode::Exclusive)), Call::Query(Query::Attributes { ino }), lock(None)];
    let mut trips = 0;
    for turn in 0..60 {
        cluster.run.run_for(200 * MILLISECOND);
        trips += cluster.round_trips(|cluster| _ = cluster.requests_for(clients[turn % 2], &calls));
    }
    trips
}

/// `ls -l` and `cp -a` ask for each file's ACL and other attributes.
#[test]
fn extended_attributes_are_prefetched() {
    let mut cluster = Cluster::distant(12);
    let team = cluster.team_directory();
    let (reader, writer) = (cluster.writeback_client(), cluster.writeback_client());
    cluster.copy_tree(writer, team, like_rsync);
    cluster.run.run_for(15 * SECOND);
    let trips = cluster.round_trips(|cluster| {
        cluster.walk_tree(reader, team, |_, entry| {
            let ino = entry.attributes.ino;
            vec![Call::Query(Query::Xattrs { ino }), get_acl(ino), get_xattr(ino, b"user.origin")]
        })
    });
    assert!(trips <= 15, "{trips} round trips for 100 files");
}

/// Package managers unpack into a temporary directory, move that into place, and then use it.
#[test]
fn moving_a_new_directory_keeps_its_files_cached() {
    let mut cluster = Cluster::distant(13);
    let client = cluster.writeback_client();
    let from_parent = cluster.add(client, ROOT, "cache", NewKind::Directory);
    let unpacked = cluster.add(client, from_parent, "temporary", NewKind::Directory);
    cluster.copy_tree(client, unpacked, like_tar);
    let to_parent = cluster.add(client, from_parent, "archive", NewKind::Directory);
    let (from_name, to_name, mode) = (name("temporary"), name("final"), RenameMode::Replace);
    cluster.call(client, Call::Op(Op::Rename { from_parent, from_name, to_parent, to_name, mode }));
    let trips =
        cluster.round_trips(|cluster| cluster.walk_tree(client, unpacked, |_, _| Vec::new()));
    assert!(trips <= 2, "{trips} round trips");
}

#[test]
fn directory_rename_takes_few_round_trips_and_skips_unrelated_writes() {
    let mut cluster = Cluster::distant(97);
    let client = cluster.writeback_client();
    let job = cluster.add(client, ROOT, "job", NewKind::Directory);
    let sibling = cluster.add(client, job, "sibling", NewKind::Directory);
    let unrelated = [(ROOT, "a"), (job, "b"), (sibling, "c")]
        .map(|(parent, text)| cluster.add(client, parent, text, NewKind::File));
    // With two links, a file could be anywhere.
    cluster
        .call(client, Call::Op(Op::Link { ino: unrelated[2], parent: sibling, name: name("d") }));

    // This opens the connections for uploads.
    let warm = cluster.add(client, job, "warm", NewKind::File);
    cluster.write(client, warm, 0, &content(1, 4 << 20));
    cluster.call(client, Call::Flush);

    // The first rename is journaled, and the second goes to the leader.
    for to_parent in [job, ROOT] {
        cluster.run.run_for(10 * ROUND_TRIP);
        let attempt = cluster.add(client, job, "attempt", NewKind::Directory);
        for number in 0..4 {
            let ino = cluster.add(client, attempt, &number.to_string(), NewKind::File);
            cluster.write(client, ino, 0, &content(ino.0, 50_000));
            cluster.close(client, ino);
        }
        unrelated.iter().for_each(|ino| cluster.write(client, *ino, 0, &content(ino.0, 50_000)));

        let (from_name, to_name, mode) = (name("attempt"), name("task"), RenameMode::Replace);
        let op = Op::Rename { from_parent: job, from_name, to_parent, to_name, mode };
        let trips = cluster.round_trips(|cluster| _ = cluster.call(client, Call::Op(op)));

        // The creates, the data and the rename each take one to the leader and one for Raft.
        assert!(trips <= 7, "{trips} round trips to {to_parent}");
        let namespace = cluster.leader().namespace();
        assert_eq!(unrelated.map(|ino| namespace.attributes(ino).unwrap().size), [0; 3]);
    }
}

#[test]
fn directory_rename_skips_a_file_whose_directory_another_mount_has_changed() {
    let mut cluster = Cluster::distant(99);
    let [client, other] = [(); 2].map(|()| cluster.writeback_client());
    let [logs, job] = ["logs", "job"].map(|it| cluster.add(other, ROOT, it, NewKind::Directory));
    cluster.add(other, job, "attempt", NewKind::Directory);
    cluster.call(other, Call::Flush);

    for text in ["logs", "job"] {
        cluster.call(client, lookup(ROOT, text));
    }
    let unrelated = cluster.add(client, logs, "mine", NewKind::File);
    cluster.add(other, logs, "theirs", NewKind::File);
    cluster.write(client, unrelated, 0, &content(1, 50_000));

    let (from_name, to_name, mode) = (name("attempt"), name("task"), RenameMode::Replace);
    let op = Op::Rename { from_parent: job, from_name, to_parent: job, to_name, mode };
    cluster.call(client, Call::Op(op));
    assert_eq!(cluster.leader().namespace().attributes(unrelated).unwrap().size, 0);
}

#[test]
fn program_that_keeps_syncing_its_directory_keeps_the_delegation() {
    let mut cluster = Cluster::distant(98);
    let client = cluster.writeback_client();
    let table = cluster.add(client, ROOT, "table", NewKind::Directory);
    for number in 0..20 {
        cluster.add(client, table, &number.to_string(), NewKind::File);
        cluster.call(client, Call::Flush);
        cluster.run.run_for(300 * MILLISECOND);
        assert!(cluster.leader().namespace().writer(table).is_some());
    }
}

/// A Raft commit takes two round trips.
#[test]
fn safe_calls_wait_for_one_commit() {
    let mut cluster = Cluster::distant(14);
    let (client, other) = (cluster.writeback_client(), cluster.client());
    let own = cluster.add(client, ROOT, "own", NewKind::Directory);
    let foreign = cluster.add(other, ROOT, "foreign", NewKind::Directory);
    (0..20).for_each(|it| _ = cluster.add(other, foreign, &it.to_string(), NewKind::File));
    cluster.run.run_for(3 * SECOND);
    let mut trips_of_20 = |work: &dyn Fn(&mut Cluster, &str)| {
        cluster.round_trips(|cluster| (0..20).for_each(|it| work(cluster, &it.to_string())))
    };

    let closes = trips_of_20(&|cluster, text| {
        let ino = cluster.add(client, own, text, NewKind::File);
        cluster.write(client, ino, 0, &content(ino.0, 4000));
        cluster.call(client, Call::Sync { ino });
        cluster.close(client, ino);
    });
    let renames = [own, foreign].map(|parent| {
        trips_of_20(&|cluster, text| {
            cluster.call(client, rename(parent, name(text), name(&format!("{text}.new"))));
        })
    });
    assert!(closes <= 44 && renames.iter().all(|it| *it <= 44), "{closes}, {renames:?}");
}
