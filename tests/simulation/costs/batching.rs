//! Background work is done once, and in batches.

use super::writeback::COMMIT_WITHIN;
use super::*;

fn write_call(ino: InodeId, at: WriteAt, bytes: Bytes) -> Call {
    Call::Write { ino, at, bytes, kill_privileges: false }
}

impl Cluster {
    /// The committed attributes. Looking at them recalls nothing.
    fn committed(&self, ino: InodeId) -> dfs_proto::types::Attributes {
        self.leader().namespace().attributes(ino).expect("the file exists")
    }

    /// Writes more slowly than the network carries the data.
    fn stream(&mut self, client: Pid, ino: InodeId, offset: usize, bytes: &Bytes) {
        for at in (0..bytes.len()).step_by(MIB) {
            self.write(client, ino, (offset + at) as u64, &bytes.slice(at..at + MIB));
            self.run.run_for(10 * MILLISECOND);
        }
    }
}

#[test]
fn streams_fill_their_commits() {
    for (header, commits) in [(0, 2), (100, 3)] {
        let mut cluster = Cluster::new(130, 3);
        let client = cluster.writeback_client();
        let (ino, _) = cluster.create_for_writeback(client);
        let bytes = content(1, 32 * MIB);
        cluster.stream(client, ino, header, &bytes);
        cluster.call(client, Call::Sync { ino });
        assert_eq!(cluster.committed(ino).data_version, commits);
        let reader = cluster.client();
        assert!(cluster.read(reader, ino, header as u64, bytes.len()) == bytes);
    }
}

#[test]
fn partial_commit_of_a_stream_is_sent_when_due_or_needed() {
    let mut cluster = Cluster::new(131, 3);
    let client = cluster.writeback_client();
    let reader = cluster.client();
    type End<'a> = &'a dyn Fn(&mut Cluster, InodeId);
    let ends: [End; 3] = [
        &|cluster, _| cluster.run.run_for(COMMIT_WITHIN),
        &|cluster, ino| _ = cluster.call(client, Call::Sync { ino }),
        &|cluster, ino| _ = cluster.read(reader, ino, 0, 1),
    ];
    for (index, end) in ends.into_iter().enumerate() {
        let (ino, _) = cluster.create_for_writeback(client);
        cluster.stream(client, ino, 0, &content(index as u64, 5 * MIB));
        assert_eq!(cluster.committed(ino).size, 0);
        let began = cluster.run.world.now;
        end(&mut cluster, ino);
        assert_eq!(cluster.committed(ino).size, 5 << 20);
        assert!(index == 0 || cluster.run.world.now - began < 100 * MILLISECOND);
    }
}

#[test]
fn concurrent_write_throughs_share_commits() {
    let mut cluster = Cluster::new(132, 3);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    let bytes = content(1, 20 * MIB);
    let mut send = |at: usize| {
        let call = write_call(ino, WriteAt::Offset(at as u64), bytes.slice(at..at + MIB));
        (at as u64, cluster.run.send(client, call))
    };
    for (at, token) in Vec::from_iter((0..bytes.len()).step_by(MIB).map(&mut send)) {
        let reply = cluster.run.wait(token);
        assert!(matches!(reply, Ok(Reply::Op(OpReply::Written { offset, .. })) if offset == at));
    }
    assert_eq!(cluster.committed(ino).data_version, 2);
    assert!(cluster.read(client, ino, 0, bytes.len()) == bytes);
}

#[test]
fn write_throughs_that_do_not_fit_together_fail_separately() {
    let mut cluster = Cluster::with_memory(133, vec![""; 3], 12 << 20);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    let Reply::Query(QueryReply::Space(space)) = cluster.call(client, Call::Query(Query::Space))
    else {
        panic!("no space report")
    };
    let fitting = space.available / MIB as u64;
    let write = |slot: u64| write_call(ino, WriteAt::Offset(slot << 20), content(slot, MIB));
    let tokens = Vec::from_iter((0..fitting + 2).map(|slot| cluster.run.send(client, write(slot))));
    let written =
        tokens.into_iter().filter(|token| cluster.run.wait(*token).is_ok()).count() as u64;
    assert!((fitting - 1..=fitting + 1).contains(&written), "{written} of {fitting}");
    assert_eq!(cluster.committed(ino).blocks * 512, written << 20);
}

/// Twelve clients write `rounds` records each to one file, at the position that `at` returns for
/// the bytes so far. Each write also repeats `overlap` bytes of the previous record. Returns the
/// uploads as a percentage of the replicas, and the remaining extents.
fn write_together(
    record: usize,
    overlap: usize,
    rounds: usize,
    at: fn(u64) -> WriteAt,
) -> (u64, usize) {
    let mut cluster = Cluster::new(5, 3);
    let writers = Vec::from_iter((0..12).map(|_| cluster.client()));
    let (ino, _) = cluster.create(writers[0]);
    let mut records: Vec<Bytes> = Vec::new();
    for _ in 0..rounds {
        let mut tokens = Vec::new();
        for writer in &writers {
            let (offset, bytes) = (records.len() * record, content(records.len() as u64, record));
            let repeated = records.last().map_or(&[][..], |previous| &previous[..overlap]);
            let written = [&bytes[..], repeated].concat().into();
            records.push(bytes);
            tokens.push(cluster.run.send(*writer, write_call(ino, at(offset as u64), written)));
        }
        tokens.into_iter().for_each(|token| _ = cluster.run.wait(token).expect("a write"));
    }
    cluster.run.run_for(10 * SECOND);
    let total = records.len() * record;
    let uploaded = cluster.sent_by_all("Put").bytes + cluster.sent_by_all("PutExisting").bytes;
    let extents = cluster.locate(writers[0], ino).extents.len();
    let bytes = cluster.read(writers[0], ino, 0, total);
    let mut found = Vec::from_iter(bytes.chunks(record));
    found.sort();
    records.sort();
    assert!(found == records, "the file does not hold the records");
    (uploaded * 100 / (2 * total as u64), extents)
}

#[test]
fn one_appender_compacts_for_all() {
    let (percent, extents) = write_together(4000, 0, 80, |_| WriteAt::End);
    assert!(percent <= 130 && extents == 4, "{percent} %, {extents} extents");
}

/// The writers fill holes, as those that lag behind another do. The records themselves are uploaded
/// as chunks, which makes 100 %. Only an overlap, which adds 25 %, leaves waste to compact.
#[test]
fn one_interleaved_writer_compacts_for_all() {
    let backwards = |done| WriteAt::Offset(359 * 47_008 - done);
    let (percent, _) = write_together(47_008, 0, 30, backwards);
    assert!(percent <= 101, "{percent} %");

    let (percent, extents) = write_together(47_008, 47_008 / 4, 30, backwards);
    // It varies from 270 to 320 with the seed. If each writer compacted, it would be near 1,000.
    assert!(percent <= 330 && extents <= 25, "{percent} %, {extents} extents");
}

#[test]
fn renamed_small_files_are_compacted_in_batches() {
    const FILES: u64 = 150;
    let mut cluster = Cluster::new(135, 3);
    cluster.run.world.durability = Durability::Buffered;
    let client = cluster.writeback_client();
    let parent = cluster.add_inode(client, create_op(ROOT, "own", NewKind::Directory, true));
    let mut files = Vec::new();
    let (requests, uploads, entries) = cluster.costs(client, |cluster| {
        for index in 0..FILES {
            let ino = cluster.add_inode(client, create_op(parent, "new", NewKind::File, true));
            cluster.write(client, ino, 0, &content(index, 4000));
            cluster.close(client, ino);
            let rename = Op::Rename {
                from_parent: parent,
                from_name: name("new"),
                to_parent: parent,
                to_name: name(&index.to_string()),
                mode: dfs_proto::wire::namespace::RenameMode::Replace,
            };
            cluster.call(client, Call::Op(rename));
            cluster.run.run_for(10 * MILLISECOND);
            files.push(ino);
        }
        cluster.run.run_for(5 * SECOND);
    });
    assert!(
        requests <= FILES / 5 && entries <= FILES / 5,
        "{requests} requests, {entries} entries"
    );
    assert_eq!((uploads, cluster.inline_bytes()), (2 * FILES, 0));
    let reader = cluster.client();
    for (index, ino) in (0..).zip(files) {
        assert_eq!(cluster.read(reader, ino, 0, 4096), content(index, 4000));
    }
}

#[test]
fn batch_skips_files_that_change_or_are_forked_meanwhile() {
    for forks in [false, true] {
        let mut cluster = Cluster::new(136, 3);
        let (writer, other) = (cluster.client(), cluster.client());
        let directory = cluster.add_inode(writer, create_op(ROOT, "d", NewKind::Directory, false));
        let files =
            [(directory, "changed"), (ROOT, "second"), (ROOT, "third")].map(|(parent, text)| {
                cluster.add_inode(writer, create_op(parent, text, NewKind::File, false))
            });
        files.iter().for_each(|ino| cluster.write(writer, *ino, 0, &content(ino.0, 4000)));
        // Stop the writer between its query and its commit.
        while cluster.sent(writer, "Put").frames == 0 {
            cluster.run.run_for(MILLISECOND / 100);
        }
        cluster.run.world.pause(writer);
        let mut expected = content(files[0].0, 4000).to_vec();
        if forks {
            let fork = dfs_proto::wire::namespace::Fork::new(directory, (ROOT, name("fork")), None);
            cluster.call(other, Call::Op(Op::Fork(fork)));
        } else {
            cluster.write(other, files[0], 10, &Bytes::from_static(b"new"));
            expected[10..13].copy_from_slice(b"new");
        }
        cluster.run.world.resume(writer);
        cluster.run.run_for(10 * SECOND);
        assert_eq!(cluster.read(other, files[0], 0, 4096), expected);
        for ino in &files[1..] {
            assert_eq!(cluster.locate(other, *ino).chunks.len(), 1);
            assert_eq!(cluster.read(other, *ino, 0, 4096), content(ino.0, 4000));
        }
        assert!(forks || cluster.inline_bytes() == 0, "the changed file is compacted alone");
    }
}
