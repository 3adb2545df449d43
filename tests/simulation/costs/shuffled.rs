//! Models a data loader for ML training: a new client looks up and reads another client's files in
//! random order.

use super::*;

/// What the writer does between closing its last file and the reader's first call.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Writer {
    Unmounts,
    Flushes,
    KeepsDirtyData,
}

struct DataSet {
    cluster: Cluster,
    reader: Pid,
    top: InodeId,
    /// The directory name and file name of each file, shuffled.
    paths: Vec<[String; 2]>,
    size: usize,
}

/// The reader's costs per 100 files.
#[derive(Debug)]
struct Cost {
    queries: u64,
    fetches: u64,
    /// Calls that waited for the network.
    waits: u64,
}

impl DataSet {
    fn new(files: usize, directories: usize, size: usize, then: Writer) -> Self {
        let mut cluster = Cluster::new(61, 3);
        let reader = cluster.caching_client();
        let writer = cluster.writeback_client();
        let mut mkdir = |parent, text: &str| {
            cluster.add_inode(writer, create_op(parent, text, NewKind::Directory, true))
        };
        let top = mkdir(ROOT, "top");
        let parents = Vec::from_iter((0..directories).map(|at| mkdir(top, &format!("d{at}"))));
        let mut paths = Vec::new();
        for number in 0..files {
            let at = number % directories;
            let text = format!("f{number}");
            let ino = cluster.add_inode(writer, create_op(parents[at], &text, NewKind::File, true));
            cluster.write(writer, ino, 0, &content(ino.0, size));
            cluster.close(writer, ino);
            paths.push([format!("d{at}"), text]);
        }
        match then {
            Writer::Unmounts => unmount(&mut cluster, writer),
            Writer::Flushes => _ = cluster.call(writer, Call::Flush),
            Writer::KeepsDirtyData => {}
        }
        let mut random = Random::new(1);
        paths.sort_by_cached_key(|_| random.next());
        DataSet { cluster, reader, top, paths, size }
    }

    fn list(&mut self) {
        for directory in prefetch::list(&mut self.cluster, self.reader, self.top) {
            prefetch::list(&mut self.cluster, self.reader, directory);
        }
    }

    /// Looks up the first `count` files. If `read_size` is set, also reads each file in calls of
    /// that size.
    fn visit(&mut self, count: usize, read_size: Option<usize>) -> Cost {
        let DataSet { cluster, reader, .. } = self;
        let before = cluster.counters(*reader);
        let mut waits = 0;
        let mut call = |call| {
            let began = cluster.run.world.now;
            let reply = cluster.call(*reader, call);
            waits += u64::from(cluster.run.world.now > began);
            // The time that the kernel and the application take.
            cluster.run.run_for(MILLISECOND / 50);
            reply
        };
        for path in &self.paths[..count] {
            let ino = path.iter().fold(self.top, |parent, text| {
                match call(Call::Query(Query::Lookup { parent, name: name(text) })) {
                    Reply::Query(QueryReply::Attributes(found)) => found.ino,
                    other => panic!("lookup returned {other:?}"),
                }
            });
            let Some(length) = read_size else { continue };
            for (index, piece) in content(ino.0, self.size).chunks(length).enumerate() {
                let range = ByteRange { offset: (index * length) as u64, length: length as u64 };
                let reply = call(Call::Read { ino, range });
                assert!(matches!(reply, Reply::Bytes(bytes) if bytes == piece));
            }
        }
        let (queries, fetches) = cluster.requests_since(*reader, before);
        let [queries, fetches, waits] = [queries, fetches, waits].map(|n| 100 * n / count as u64);
        Cost { queries, fetches, waits }
    }
}

pub(super) fn unmount(cluster: &mut Cluster, client: Pid) {
    let now = cluster.run.world.now;
    let process = cluster.run.world.processes.get_mut(&client).expect("it is running");
    let Program::Client(core) = &mut process.program else { panic!("not a client") };
    core.prepare_final_flush(process.clock.local(now));
    cluster.call(client, Call::Flush);
    cluster.call(client, Call::EndSession);
}

/// The final flush must store small files in chunks. If it left them inline in the metadata, each
/// would need a compaction later, which would slow down the next mount.
#[test]
fn unmount_commits_small_files_in_batches() {
    let cluster = DataSet::new(600, 20, 4096, Writer::Unmounts).cluster;
    assert_eq!(cluster.inline_bytes(), 0);
    assert!(cluster.entries() <= 100, "{} log entries", cluster.entries());
}

#[test]
fn shuffled_stat_lists_directories() {
    for (directories, writer, queries_max, waits_max) in [
        (50, Writer::Unmounts, 7, 4),
        (50, Writer::Flushes, 8, 5),
        (50, Writer::KeepsDirtyData, 12, 7),
        (1, Writer::Unmounts, 3, 3),
    ] {
        let cost = DataSet::new(1500, directories, 4096, writer).visit(1500, None);
        assert!(cost.queries <= queries_max && cost.waits <= waits_max, "{writer:?}: {cost:?}");
    }
}

#[test]
fn shuffled_small_files_are_fetched_in_batches() {
    for writer in [Writer::Unmounts, Writer::Flushes] {
        let cost = DataSet::new(1500, 50, 4096, writer).visit(1500, Some(4096));
        assert!(cost.queries <= 20 && cost.fetches <= 100 && cost.waits <= 12, "{cost:?}");
    }
}

#[test]
fn shuffled_images_take_one_round_trip_after_a_listing() {
    for read_size in [256 << 10, 16 << 10] {
        let mut set = DataSet::new(100, 25, 150_000, Writer::Unmounts);
        set.list();
        let cost = set.visit(100, Some(read_size));
        assert!(cost.queries + cost.fetches <= 115, "reads of {read_size}: {cost:?}");
    }
}

#[test]
fn a_few_files_of_a_listed_tree_prefetch_little() {
    let mut set = DataSet::new(600, 20, 4096, Writer::Unmounts);
    set.list();
    let cost = set.visit(20, Some(4096));
    assert!(cost.queries <= 210 && cost.fetches <= 220, "{cost:?}");
}

#[test]
fn a_rank_fetches_little_more_than_its_share_of_a_directory() {
    for (is_strided, is_listed) in [(true, false), (true, true), (false, false)] {
        let mut set = DataSet::new(1200, 1, 4000, Writer::Unmounts);
        if is_strided {
            set.paths = (0..100).map(|index| ["d0".into(), format!("f{}", 12 * index)]).collect();
        }
        if is_listed {
            let directory = prefetch::list(&mut set.cluster, set.reader, set.top)[0];
            set.cluster.run.list(set.reader, directory).expect("a listing");
        }
        set.visit(100, None);
        let cost = set.visit(100, Some(4096));
        assert!(cost.fetches <= 300, "strided: {is_strided}, listed: {is_listed}, {cost:?}");
    }
}
