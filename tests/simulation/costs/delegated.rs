//! Cost of metadata operations in directories for which the client holds a write delegation. The
//! client executes them locally, records them in its journal, and soon flushes the whole batch to
//! the leader.
//!
//! Costs are tuples of (control requests, chunk transfer requests, Raft log entries). A lease
//! renewal carries the session's watermarks: every request or upload with a sequence number below
//! its watermark is complete. Recording new watermarks takes a log entry, so tests wait for that
//! entry before they measure.

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::types::Timestamp;
use dfs_proto::wire::namespace::{LockWait, RenameMode, SetLock, SetTime};

use super::writeback::COMMIT_WITHIN;
use super::*;

/// The journal is flushed within this time.
const FLUSH_WITHIN: u64 = 250 * MILLISECOND;

fn rename(parent: InodeId, from: &str, to: &str) -> Call {
    Call::Op(Op::Rename {
        from_parent: parent,
        from_name: name(from),
        to_parent: parent,
        to_name: name(to),
        mode: RenameMode::Replace,
    })
}

impl Cluster {
    /// Creates a file or directory and requests a write delegation. A file stays open.
    fn create_delegated(
        &mut self,
        client: Pid,
        parent: InodeId,
        text: &str,
        kind: NewKind,
    ) -> InodeId {
        self.add_inode(client, create_op(parent, text, kind, true))
    }

    /// Creates, writes and closes a file of 4 KiB.
    fn create_file(&mut self, client: Pid, parent: InodeId, text: &str) -> InodeId {
        let ino = self.create_delegated(client, parent, text, NewKind::File);
        self.write(client, ino, 0, &content(ino.0, 4096));
        self.close(client, ino);
        ino
    }

    /// Returns the [`Cluster::costs`] of `work` itself, and of the journal flush that follows.
    fn costs_with_flush(
        &mut self,
        client: Pid,
        work: impl FnOnce(&mut Cluster),
    ) -> [(u64, u64, u64); 2] {
        let now = self.costs(client, work);
        [now, self.costs(client, |cluster| cluster.run.run_for(FLUSH_WITHIN))]
    }
}

/// No immediate cost, then one request and one log entry.
const ONE_FLUSH: [(u64, u64, u64); 2] = [(0, 0, 0), (1, 0, 1)];

#[test]
fn metadata_changes_share_one_flush() {
    let mut cluster = Cluster::new(40, 3);
    cluster.run.world.durability = Durability::Buffered;
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    cluster.run.run_for(COMMIT_WITHIN); // Let the session's watermarks be logged.
    let mut files = Vec::new();
    let cost = cluster.costs_with_flush(client, |cluster| {
        files.extend((0..10).map(|n| cluster.create_file(client, own, &format!("f{n}"))));
    });
    assert_eq!(cost, ONE_FLUSH, "ten files, created, written and closed");
    let (commits, uploads, entries) =
        cluster.costs(client, |cluster| cluster.run.run_for(COMMIT_WITHIN));
    let watermarks = 2; // Two renewals report completed requests and uploads.
    assert_eq!(
        (uploads, entries),
        (20, commits + watermarks),
        "expected two uploads per file, and log entries for commits and watermarks"
    );
    // The first file is committed alone. Files whose uploads finish before its reply share the next
    // commit.
    assert!((1..=5).contains(&commits), "ten files took {commits} commits");
    let rename = |cluster: &mut Cluster| _ = cluster.call(client, rename(own, "f0", "g0"));
    assert_eq!(cluster.costs_with_flush(client, rename), ONE_FLUSH, "rename");
    let unlink = |cluster: &mut Cluster| {
        cluster.call(client, Call::Op(Op::Unlink { parent: own, name: name("g0") }));
    };
    let cost = cluster.costs_with_flush(client, unlink);
    assert_eq!(cost[0], (0, 0, 0), "unlink");
    let cost = cluster.costs_with_flush(client, |cluster| {
        cluster.create_delegated(client, own, "d", NewKind::Directory);
        cluster.call(client, Call::Op(Op::Rmdir { parent: own, name: name("d") }));
    });
    assert_eq!(cost[0], (0, 0, 0), "mkdir and rmdir");
    assert_eq!(cost[1].1, 0);
    cluster.run.run_for(2 * COMMIT_WITHIN); // Let the removed inodes be freed.
    let stat = cluster.costs_with_flush(client, |cluster| {
        cluster.call(client, Call::Query(Query::Lookup { parent: own, name: name("f1") }));
        cluster.call(client, Call::Query(Query::Attributes { ino: files[1] }));
    });
    assert_eq!(stat, [(0, 0, 0); 2], "stat of a cached file");
}

#[test]
fn inline_files_share_commits() {
    let mut cluster = Cluster::new(49, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let files = limits::COMMIT_FILES_MAX as u64 + 10;
    let cost = cluster.costs_with_flush(client, |cluster| {
        for n in 0..files {
            let ino = cluster.create_delegated(client, own, &format!("f{n}"), NewKind::File);
            cluster.write(client, ino, 0, &content(n, 500));
            cluster.close(client, ino);
        }
    });
    assert_eq!(cost[0], (0, 0, 0));
    let (commits, uploads, _) = cluster.costs(client, |cluster| cluster.run.run_for(COMMIT_WITHIN));
    assert_eq!((commits, uploads), (2, 0), "one full commit, and one for the remaining files");
    assert_eq!(cluster.inline_bytes(), files * 500);
}

/// Databases, editors and package managers often create, write and sync a file.
#[test]
fn syncing_a_new_file_takes_one_round_trip() {
    let mut cluster = Cluster::new(51, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    cluster.run.run_for(COMMIT_WITHIN); // Let the session's watermarks be logged.
    let create_delegated = |cluster: &mut Cluster, text: &str| {
        let ino = cluster.create_delegated(client, own, text, NewKind::File);
        // SQLite changes the owner of its journal file like this when it runs as root.
        let set = SetAttributes { uid: Some(7), gid: Some(7), ..SetAttributes::default() };
        cluster.call(client, Call::Op(Op::SetAttributes { ino, set, required_owner: None }));
        cluster.write(client, ino, 0, &content(1, 4096));
        ino
    };
    let cost = cluster.costs(client, |cluster| {
        let ino = create_delegated(cluster, "near");
        cluster.call(client, Call::Sync { ino });
    });
    assert_eq!(cost, (2, 0, 2), "one request to create, one to commit the data");
    let host = cluster.run.world.processes[&client].host;
    cluster.run.world.network.slow.insert(host, 100 * MILLISECOND);
    let ino = create_delegated(&mut cluster, "far");
    let began = cluster.run.world.now;
    cluster.call(client, Call::Sync { ino });
    let took = cluster.run.world.now - began;
    assert!(took < 300 * MILLISECOND, "{} ms for one round trip", took / MILLISECOND);
    assert_eq!(cluster.leader().namespace().attributes(ino).unwrap().size, 4096);
}

#[test]
fn a_synced_rename_does_not_wait_for_the_commits_of_other_files() {
    let mut cluster = Cluster::new(50, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let [other, new] =
        ["other", "new"].map(|text| cluster.create_delegated(client, own, text, NewKind::File));
    cluster.write(client, other, 0, &content(1, 100));
    cluster.run.run_for(FLUSH_WITHIN);
    cluster.write(client, new, 0, &content(2, 100));
    let host = cluster.run.world.processes[&client].host;
    cluster.run.world.network.slow.insert(host, 100 * MILLISECOND);
    let before = cluster.counters(client);
    while cluster.requests_since(client, before).0 == 0 {
        cluster.run.run_for(MILLISECOND);
    }
    // The other file's commit is in flight.
    cluster.call(client, rename(own, "new", "final"));
    let began = cluster.run.world.now;
    cluster.call(client, Call::Sync { ino: own });
    let took = cluster.run.world.now - began;
    assert!(took < 500 * MILLISECOND, "{} ms for two round trips", took / MILLISECOND);
}

/// Models unpacking a tree and removing an older one.
#[test]
fn file_delegations_do_not_evict_directory_delegations() {
    let mut cluster = Cluster::new(49, 3);
    let client = cluster.writeback_client();
    let [old, new] =
        ["old", "new"].map(|text| cluster.create_delegated(client, ROOT, text, NewKind::Directory));
    cluster.create_file(client, old, "file");
    cluster.run.run_for(COMMIT_WITHIN);
    for n in 0..limits::IDLE_WRITERS_MAX + 100 {
        cluster.create_file(client, new, &format!("f{n}"));
    }
    cluster.run.run_for(2 * COMMIT_WITHIN);
    let cost = cluster.costs_with_flush(client, |cluster| {
        cluster.call(client, Call::Op(Op::Unlink { parent: old, name: name("file") }));
    });
    assert_eq!(cost[0], (0, 0, 0));
}

#[test]
fn untar_metadata_is_batched() {
    let mut cluster = Cluster::new(41, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    cluster.run.run_for(COMMIT_WITHIN); // Let the session's watermarks be logged.
    let cost = cluster.costs_with_flush(client, |cluster| {
        // The calls that tar makes for each file.
        let ino = cluster.create_delegated(client, own, "file", NewKind::File);
        cluster.write(client, ino, 0, &content(1, 4096));
        let time = Some(SetTime::At(Default::default()));
        for set in [
            SetAttributes { atime: time, mtime: time, ..SetAttributes::default() },
            SetAttributes { uid: Some(7), gid: Some(7), ..SetAttributes::default() },
            SetAttributes { mode: Some(0o600), ..SetAttributes::default() },
        ] {
            cluster.call(client, Call::Op(Op::SetAttributes { ino, set, required_owner: None }));
        }
        cluster.close(client, ino);
    });
    assert_eq!(cost, ONE_FLUSH);
}

/// `make` and others compare the times of files that were changed one right after the other.
#[test]
fn mtimes_increase_monotonically() {
    let mut cluster = Cluster::new(48, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let source = cluster.create_delegated(client, own, "source", NewKind::File);
    // A slow renewal makes the client's estimate of cluster time lag.
    let host = cluster.run.world.processes[&client].host;
    cluster.run.world.network.slow.insert(host, 100 * MILLISECOND);
    let mut last = Timestamp::default();
    for step in 0..200 {
        if step == 150 {
            cluster.run.world.network.slow.remove(&host);
        }
        let change = match step % 5 {
            0 => Call::Op(create_op(own, &format!("target{step}"), NewKind::File, true)),
            // The leader assigns this timestamp.
            4 if step > 150 => {
                let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
                Call::Op(Op::SetAttributes { ino: source, set, required_owner: None })
            }
            _ => {
                let at = WriteAt::End;
                let bytes = content(step, 10);
                Call::Write { ino: source, at, bytes, kill_privileges: false }
            }
        };
        let Reply::Op(
            OpReply::Entry { attributes, .. }
            | OpReply::Written { attributes, .. }
            | OpReply::Attributes(attributes),
        ) = cluster.call(client, change)
        else {
            panic!("each change returns attributes")
        };
        assert!(attributes.mtime > last, "step {step}: {:?} after {last:?}", attributes.mtime);
        last = attributes.mtime;
        cluster.run.run_for(10 * MILLISECOND);
    }
}

/// Editors and build tools replace files by rename while other processes read them.
#[test]
fn file_replaced_after_lookup_is_still_readable() {
    let mut cluster = Cluster::new(47, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let old = cluster.create_file(client, own, "file");
    cluster.create_file(client, own, "new");
    cluster.call(client, rename(own, "new", "file"));
    cluster.call(client, Call::Query(Query::Open { ino: old, sequence: 1 << 41 }));
    for _ in 0..2 {
        assert_eq!(cluster.read(client, old, 0, 8192), content(old.0, 4096));
        cluster.run.run_for(COMMIT_WITHIN);
    }
    // A new file that is unlinked while nobody has it open is never uploaded.
    cluster.create_file(client, own, "brief");
    let cost = cluster.costs(client, |cluster| {
        cluster.call(client, Call::Op(Op::Unlink { parent: own, name: name("brief") }));
        cluster.run.run_for(COMMIT_WITHIN);
    });
    assert_eq!(cost.1, 0, "bulk requests");
}

/// Models tmpfile(3), which unlinks a file before it is written.
#[test]
fn closed_unlinked_file_is_not_uploaded() {
    let mut cluster = Cluster::new(52, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let cost = cluster.costs(client, |cluster| {
        let ino = cluster.create_delegated(client, own, "brief", NewKind::File);
        cluster.call(client, Call::Op(Op::Unlink { parent: own, name: name("brief") }));
        cluster.write(client, ino, 0, &content(1, 4096));
        cluster.close(client, ino);
        cluster.run.run_for(2 * COMMIT_WITHIN);
    });
    assert_eq!(cost.1, 0, "bulk requests");
}

#[test]
fn write_after_rename_does_not_block_flush() {
    let mut cluster = Cluster::new(44, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let log = cluster.create_delegated(client, own, "log", NewKind::File);
    cluster.write(client, log, 0, &content(1, 100));
    cluster.run.run_for(FLUSH_WITHIN);
    cluster.call(client, rename(own, "log", "log.1"));
    // The data is committed before the rename is flushed.
    cluster.run.run_for(3 * MILLISECOND);
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    cluster.call(client, Call::Op(Op::SetAttributes { ino: log, set, required_owner: None }));
    cluster.write(client, log, 100, &content(2, 100));
    cluster.call(client, Call::Flush);
}

/// Another mount can link the file without looking it up in the delegated directory, if it has a
/// file handle from name_to_handle_at(2).
#[test]
fn unlink_preserves_link_from_another_client() {
    let mut cluster = Cluster::new(53, 3);
    let other = cluster.client();
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let ino = cluster.create_file(client, own, "file");
    cluster.run.run_for(COMMIT_WITHIN);
    cluster.call(other, Call::Op(Op::Link { ino, parent: ROOT, name: name("link") }));
    cluster.call(client, Call::Op(Op::Unlink { parent: own, name: name("file") }));
    cluster.call(client, Call::Flush);
    assert_eq!(cluster.leader().namespace().attributes(ino).unwrap().links, 1);
}

#[test]
fn first_lookup_needs_no_recall_retry() {
    let mut cluster = Cluster::new(45, 3);
    let other = cluster.client();
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let ino = cluster.create_delegated(client, own, "empty", NewKind::File);
    cluster.close(client, ino);
    let began = cluster.run.world.now;
    cluster.call(other, Call::Query(Query::Lookup { parent: own, name: name("empty") }));
    let took = cluster.run.world.now - began;
    assert!(took < 50 * MILLISECOND, "{} ms", took / MILLISECOND);
}

/// Models git, which writes each object to a temporary file and then links or renames it.
#[test]
fn links_and_renames_of_small_files_are_batched() {
    let mut cluster = Cluster::new(54, 3);
    cluster.run.world.durability = Durability::Buffered;
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    cluster.run.run_for(COMMIT_WITHIN); // Let the session's watermarks be logged.
    let mut files = Vec::new();
    let cost = cluster.costs_with_flush(client, |cluster| {
        for n in 0..20 {
            let ino = cluster.create_delegated(client, own, "new", NewKind::File);
            cluster.write(client, ino, 0, &content(n, 500));
            cluster.close(client, ino);
            let final_name = format!("f{n}");
            if n % 2 == 0 {
                let link = Op::Link { ino, parent: own, name: name(&final_name) };
                cluster.call(client, Call::Op(link));
                cluster.call(client, Call::Op(Op::Unlink { parent: own, name: name("new") }));
            } else {
                cluster.call(client, rename(own, "new", &final_name));
            }
            files.push(ino);
        }
    });
    // There are two flushes: one for the changes, and one that returns the files' delegations.
    assert_eq!(cost, [(0, 0, 0), (2, 0, 2)]);
    let (requests, uploads, _) =
        cluster.costs(client, |cluster| cluster.run.run_for(2 * COMMIT_WITHIN));
    assert_eq!((requests, uploads), (0, 0), "nothing is left to commit or to compact");
    for (n, ino) in files.into_iter().enumerate() {
        let known = cluster.leader().namespace().attributes(ino).unwrap();
        assert_eq!((known.links, known.size, known.blocks), (1, 500, 8), "file {n}");
    }
}

/// Models `rsync`. The data is on two nodes before the rename returns.
#[test]
fn renaming_a_large_new_file_adds_no_log_entry() {
    let mut cluster = Cluster::new(56, 3);
    cluster.run.world.durability = Durability::Buffered;
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    cluster.run.run_for(COMMIT_WITHIN); // Let the session's watermarks be logged.
    let cost = cluster.costs_with_flush(client, |cluster| {
        for n in 0..10 {
            let ino = cluster.create_delegated(client, own, "new", NewKind::File);
            cluster.write(client, ino, 0, &content(n, 100_000));
            cluster.close(client, ino);
            cluster.call(client, rename(own, "new", &format!("f{n}")));
        }
    });
    assert_eq!((cost[0].1, cost[1].1), (20, 0), "uploads");
    assert!(cost[0].0 + cost[1].0 <= 4 && cost[0].2 + cost[1].2 <= 4, "{cost:?}");
    let left = cluster.costs(client, |cluster| cluster.run.run_for(COMMIT_WITHIN));
    assert_eq!((left.0, left.1), (0, 0), "nothing is left to commit");
}

/// Inline data is stored in the metadata rather than in chunks. If sessions left it behind, short
/// jobs would fill the metadata nodes.
#[test]
fn a_session_leaves_few_bytes_inline() {
    let mut cluster = Cluster::new(57, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    for n in 0..1100 {
        cluster.create_file(client, own, "new");
        cluster.call(client, rename(own, "new", &format!("f{n}")));
    }
    cluster.call(client, Call::Flush);
    let inline = cluster.inline_bytes();
    assert!((1 << 20..=1024 * 4096).contains(&inline), "{inline} bytes");
    cluster.call(client, Call::EndSession);
    assert_eq!(cluster.inline_bytes(), 0);
}

/// The same for a client without caches, such as `dfs put -r`.
#[test]
fn a_bulk_copy_leaves_few_bytes_inline() {
    let mut cluster = Cluster::new(57, 3);
    let client = cluster.client();
    for n in 0..1200 {
        let create = create_op(ROOT, &format!("f{n}"), NewKind::File, false);
        let ino = cluster.add_inode(client, create);
        cluster.write(client, ino, 0, &content(n, 2048));
    }
    let inline = cluster.inline_bytes();
    assert!((1 << 20..=1024 * 2048).contains(&inline), "{inline} bytes");
}

/// Models an application that rewrites its output file.
#[test]
fn truncate_to_zero_is_batched() {
    let mut cluster = Cluster::new(55, 3);
    let client = cluster.writeback_client();
    let own = cluster.create_delegated(client, ROOT, "own", NewKind::Directory);
    let ino = cluster.create_delegated(client, own, "file", NewKind::File);
    cluster.write(client, ino, 0, &content(0, 4096));
    cluster.call(client, Call::Sync { ino });
    cluster.run.run_for(COMMIT_WITHIN); // Let the session's watermarks be logged.
    let cost = cluster.costs_with_flush(client, |cluster| {
        cluster.write(client, ino, 0, &content(1, 100));
        let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
        cluster.call(client, Call::Op(Op::SetAttributes { ino, set, required_owner: None }));
        cluster.write(client, ino, 0, &content(2, 50));
    });
    assert_eq!(cost, ONE_FLUSH);
    cluster.call(client, Call::Flush);
    assert_eq!(cluster.leader().namespace().attributes(ino).unwrap().size, 50);
}

/// The journal is flushed in order, and a directory delegation is returned only after all earlier
/// journal entries. If a rename waited in the journal for its file's upload, it would therefore
/// block the recall of unrelated directories.
#[test]
fn stalled_rename_does_not_block_other_directories() {
    let mut cluster = Cluster::new(46, 3);
    cluster.run.world.use_short_times();
    let other = cluster.client();
    let client = cluster.writeback_client();
    let busy = cluster.create_delegated(client, ROOT, "busy", NewKind::Directory);
    let quiet = cluster.create_delegated(client, ROOT, "quiet", NewKind::Directory);
    let ino = cluster.create_delegated(client, busy, "new", NewKind::File);
    cluster.write(client, ino, 0, &content(1, MIB));
    cluster.run.run_for(FLUSH_WITHIN);
    cluster.run.world.dropped_kind = Some("Put");
    let renamed = cluster.run.send(client, rename(busy, "new", "final"));
    let began = cluster.run.world.now;
    let lookup = Call::Query(Query::Lookup { parent: quiet, name: name("x") });
    assert_eq!(cluster.run.call(other, lookup).err(), Some(Status::NotFound));
    let took = cluster.run.world.now - began;
    assert!(took < 50 * MILLISECOND, "{} ms", took / MILLISECOND);
    assert_eq!(cluster.run.wait(renamed).err(), Some(Status::TimedOut), "uploads are dropped");
    cluster.run.world.dropped_kind = None;
    cluster.run.run_for(15 * SECOND);
    cluster.call(client, rename(busy, "new", "final"));
}

#[test]
fn second_create_acquires_directory_delegation() {
    let mut cluster = Cluster::new(42, 3);
    let other = cluster.client();
    let client = cluster.writeback_client();
    let shared = cluster.create_delegated(other, ROOT, "shared", NewKind::Directory);
    cluster.create_file(other, shared, "old");
    let create_delegated = |text: &'static str| {
        move |cluster: &mut Cluster| {
            _ = cluster.create_delegated(client, shared, text, NewKind::File)
        }
    };
    assert_eq!(
        cluster.costs(client, create_delegated("a")),
        (1, 0, 1),
        "the first create goes to the leader"
    );
    cluster.costs(client, create_delegated("b"));
    let (requests, _, entries) = cluster.costs_with_flush(client, create_delegated("c"))[0];
    assert!(
        requests <= 2 && entries <= 1,
        "acquiring and listing the directory: {requests} requests, {entries} entries"
    );
    assert_eq!(cluster.costs_with_flush(client, create_delegated("d")), ONE_FLUSH);
    // Other clients may have the old file open, so the client first requests its delegation.
    let unlink = Call::Op(Op::Unlink { parent: shared, name: name("old") });
    let cost = cluster.costs(client, |cluster| _ = cluster.call(client, unlink));
    assert!(cost.0 >= 1, "{cost:?}");
    let lookup = Call::Query(Query::Lookup { parent: shared, name: name("d") });
    assert!(matches!(cluster.call(other, lookup), Reply::Query(QueryReply::Attributes(_))));
    // The lookup recalled the delegation. For a while, each create goes to the leader.
    for text in ["e", "f", "g", "h"] {
        let cost = cluster.costs(client, |cluster| {
            cluster.create_delegated(client, shared, text, NewKind::File);
        });
        assert_eq!(cost, (1, 0, 1), "{text}");
    }
}

#[test]
fn locks_do_not_grant_directory_delegation() {
    let mut cluster = Cluster::new(43, 3);
    let other = cluster.client();
    let client = cluster.writeback_client();
    let shared = cluster.create_delegated(other, ROOT, "shared", NewKind::Directory);
    let range = LockRange::WHOLE;
    for mode in [Some(LockMode::Exclusive), None, Some(LockMode::Exclusive), None] {
        let kind = LockKind::Flock;
        let wait = LockWait::Never;
        let lock = SetLock { kind, key: 1, range, mode, wait, pid: 1 };
        cluster.call(client, Call::Lock { ino: shared, lock });
    }
    cluster.run.run_for(SECOND);
    cluster.create_delegated(client, shared, "file", NewKind::File);
    // If the client changed the mode locally, the leader would reject the journal entry.
    let set = SetAttributes { mode: Some(0o700), ..SetAttributes::default() };
    let set = Call::Op(Op::SetAttributes { ino: shared, set, required_owner: None });
    assert_eq!(cluster.costs(client, |cluster| _ = cluster.call(client, set)), (1, 0, 1));
}
