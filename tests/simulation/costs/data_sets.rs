//! Data loaders on many clients read a data set that exceeds their delegation limit. In each epoch,
//! the files are shuffled and dealt to the clients again.

use dfs_proto::posix::xattr::DEFAULT_ACL;

use super::speculation::{Load, sample};
use super::*;
use crate::calls::{acl, fork, get_acl, rename, set_xattr};

struct DataSet {
    cluster: Cluster,
    /// Forks of one directory.
    directories: Vec<InodeId>,
    per_directory: u64,
    size: usize,
    /// The files' ACL, which the kernel reads when another user opens one.
    acl: Option<Bytes>,
    random: Random,
}

impl DataSet {
    fn new(directories: u64, per_directory: u64, size: usize) -> Self {
        let mut cluster = Cluster::new(91, 3);
        let source = cluster.fill("source", 0..per_directory, size);
        DataSet::of_forks(cluster, source, directories, per_directory, size)
    }

    fn of_forks(
        mut cluster: Cluster,
        source: InodeId,
        directories: u64,
        per_directory: u64,
        size: usize,
    ) -> Self {
        let client = cluster.client();
        let copy = |at: u64| match cluster.call(client, fork(source, ROOT, name(&at.to_string()))) {
            Reply::Op(OpReply::Entry { attributes, .. }) => attributes.ino,
            other => panic!("fork returned {other:?}"),
        };
        let directories = (0..directories).map(copy).collect();
        DataSet { cluster, directories, per_directory, size, acl: None, random: Random::new(1) }
    }

    /// Opens, reads and closes `count` different files, dealt to the clients in turn.
    fn epoch(&mut self, clients: &[Pid], count: u64) -> Load {
        let DataSet { cluster, directories, per_directory, size, acl, random } = self;
        let mut order = Vec::from_iter(0..directories.len() as u64 * *per_directory);
        order.sort_by_cached_key(|_| random.next());
        let load = cluster.load(clients, |cluster| {
            for (file, &client) in order[..count as usize].iter().zip(clients.iter().cycle()) {
                let number = file % *per_directory;
                let directory = directories[(file / *per_directory) as usize];
                let ino = cluster.look_up(client, directory, &sample(number));
                if let Some(acl) = acl {
                    let found = cluster.call(client, get_acl(ino));
                    assert!(
                        matches!(found, Reply::Query(QueryReply::Xattr(found)) if found == *acl)
                    );
                }
                cluster.call(client, Call::Open { ino });
                assert_eq!(cluster.read(client, ino, 0, *size), content(number, *size));
                cluster.call(client, Call::Close { ino });
            }
        });
        println!("{count} files: {load:?}");
        load
    }
}

#[test]
fn file_costs_one_request_if_the_metadata_does_not_fit() {
    const READS: u64 = 6000;
    for size in [100, 4096] {
        let mut set = DataSet::new(100, 1000, size);
        set.cluster.run.world.cache_bytes = Some(4 << 20);
        set.cluster.run.world.delegations_max = 4096;
        let clients = set.cluster.readers(1);
        set.epoch(&clients, READS);
        let load = set.epoch(&clients, READS);
        assert!(10 * load.requests <= 11 * READS && load.metadata_bytes <= 600 * READS, "{load:?}");
    }
}

/// The metadata would fit, but fetching all of it would cost far more than these reads.
#[test]
fn default_cache_fetches_only_the_pages_that_it_has_earned() {
    const READS: u64 = 6000;
    let mut set = DataSet::new(200, 1000, 100);
    let clients = set.cluster.readers(1);
    set.epoch(&clients, READS);
    let load = set.epoch(&clients, READS);
    assert!(load.metadata_bytes <= 800 * READS, "{load:?}");
}

fn assert_warm(load: Load, reads: u64) {
    assert!(100 * load.requests <= reads, "{load:?} for {reads} files");
}

#[test]
fn hundred_clients_need_no_leader_from_the_second_epoch() {
    const FILES: u64 = 10_000;
    let mut set = DataSet::new(10, 1000, 4096);
    set.cluster.run.world.delegations_max = 512;
    set.cluster.run.world.cache_bytes = Some(1 << 30);
    let clients = set.cluster.readers(100);
    set.epoch(&clients, FILES);
    assert_warm(set.epoch(&clients, FILES), FILES);
}

/// Each client reads its hundredth of 1.3 million files, with the default delegation limit.
#[test]
#[ignore = "takes a minute"]
fn full_size_data_set() {
    const READS: u64 = 2 * 13_000;
    let mut set = DataSet::new(1300, 1000, 4096);
    set.cluster.run.world.cache_bytes = Some(1 << 30);
    let clients = set.cluster.readers(2);
    set.epoch(&clients, READS);
    assert_warm(set.epoch(&clients, READS), READS);
}

/// A loader lists the data set first, which fills the delegation table with files without layouts.
#[test]
fn listed_files_need_no_leader_either() {
    const READS: u64 = 2000;
    let mut set = DataSet::new(20, 1000, 4096);
    set.cluster.run.world.delegations_max = 8192;
    set.cluster.run.world.cache_bytes = Some(1 << 30);
    let clients = set.cluster.readers(1);
    for &directory in &set.directories {
        set.cluster.run.list(clients[0], directory).expect("a listing");
    }
    set.epoch(&clients, READS);
    assert_warm(set.epoch(&clients, READS), READS);
}

/// Writes the files one by one through the leader, and exits before it has compacted them.
fn write_inline(cluster: &mut Cluster, directory: InodeId, files: u64, size: usize) {
    let writer = cluster.client();
    for number in 0..files {
        let create = create_op(directory, &sample(number), NewKind::File, false);
        let ino = cluster.add_inode(writer, create);
        cluster.write(writer, ino, 0, &content(number, size));
        cluster.close(writer, ino);
    }
    cluster.call(writer, Call::EndSession);
    cluster.run.world.kill(writer, Death::Killed);
}

#[test]
fn files_that_were_forked_while_inline_need_no_leader_either() {
    const FILES: u64 = 200;
    const SIZE: usize = 4096;
    let mut cluster = Cluster::new(92, 3);
    let client = cluster.client();
    let source = cluster.add_inode(client, create_op(ROOT, "source", NewKind::Directory, false));
    write_inline(&mut cluster, source, FILES, SIZE);
    let mut set = DataSet::of_forks(cluster, source, 10, FILES, SIZE);
    assert!(set.cluster.inline_bytes() >= FILES * SIZE as u64 / 2);
    set.cluster.run.world.delegations_max = 512;
    set.cluster.run.world.cache_bytes = Some(1 << 30);
    let clients = set.cluster.readers(1);
    set.epoch(&clients, 5 * FILES);
    assert_warm(set.epoch(&clients, 5 * FILES), 5 * FILES);
}

#[test]
fn files_with_an_acl_need_no_leader_either() {
    const FILES: u64 = 200;
    let mut cluster = Cluster::new(93, 3);
    let client = cluster.client();
    let source = cluster.add_inode(client, create_op(ROOT, "source", NewKind::Directory, false));
    cluster.call(client, set_xattr(source, DEFAULT_ACL, acl(0o755, 1000)));
    write_inline(&mut cluster, source, FILES, 100);
    let mut set = DataSet::of_forks(cluster, source, 10, FILES, 100);
    set.acl = Some(acl(0o644, 1000));
    set.cluster.run.world.delegations_max = 512;
    let clients = set.cluster.readers(1);
    set.epoch(&clients, 5 * FILES);
    assert_warm(set.epoch(&clients, 5 * FILES), 5 * FILES);

    // This file is in no page.
    let (cluster, reader) = (&mut set.cluster, clients[0]);
    let ino = cluster.add_inode(client, create_op(source, "new", NewKind::File, false));
    cluster.call(reader, Call::Query(Query::Attributes { ino }));
    assert_eq!(cluster.requests_for(reader, &[get_acl(ino), get_acl(ino)]), (1, 0));
}

#[test]
fn failover_reclaims_directories_instead_of_files() {
    const FILES: u64 = 8000;
    let mut set = DataSet::new(8, 1000, 100);
    set.cluster.run.world.delegations_max = 4096;
    let clients = set.cluster.readers(1);
    set.epoch(&clients, FILES);
    set.epoch(&clients, FILES);
    let cluster = &mut set.cluster;
    let before = cluster.sent(clients[0], "Query").bytes;
    cluster.run.world.kill(cluster.pid_of(cluster.leader().id()), Death::Killed);
    cluster.run.run_for(10 * SECOND);
    let reclaimed = cluster.sent(clients[0], "Query").bytes - before;
    assert!(reclaimed < 4096, "{reclaimed} bytes; each cached file would take 9");
    assert_warm(set.epoch(&clients, FILES), FILES);
}

#[test]
fn flat_directory_stays_cached_under_a_slow_writer() {
    const FILES: u64 = 4000;
    let mut set = DataSet::new(1, FILES, 100);
    set.cluster.run.world.delegations_max = 512;
    let clients = set.cluster.readers(2);
    set.epoch(&clients, FILES);
    let (cluster, directory) = (&mut set.cluster, set.directories[0]);
    let writer = cluster.client();
    let load = cluster.load(&clients, |cluster| {
        for number in 0..12 {
            let ino = cluster.look_up(writer, directory, &sample(number));
            (0..5).for_each(|_| cluster.write(writer, ino, 0, &content(number, 100)));
            let create = create_op(directory, &format!("new{number}"), NewKind::File, false);
            cluster.add_inode(writer, create);
        }
    });
    assert!(load.recalls <= 2 * 12 * 2, "a file is recalled once: {load:?}");
    assert_warm(set.epoch(&clients, FILES), FILES);
}

#[test]
fn own_changes_keep_the_other_files_cached() {
    const FILES: u64 = 2000;
    let mut set = DataSet::new(1, FILES, 100);
    set.cluster.run.world.delegations_max = 512;
    let clients = set.cluster.readers(1);
    set.epoch(&clients, FILES);
    let (cluster, client, parent) = (&mut set.cluster, clients[0], set.directories[0]);
    for number in 0..4 {
        let ino = cluster.add_inode(client, create_op(parent, "new", NewKind::File, false));
        cluster.close(client, ino);
        cluster.call(client, rename(parent, name("new"), name("index")));
        let ino = cluster.look_up(client, parent, &sample(number));
        cluster.call(client, Call::Op(Op::Link { ino, parent, name: name("link") }));
        cluster.call(client, Call::Op(Op::Unlink { parent, name: name("link") }));
    }
    let pages = cluster.sent(client, "Files").frames;
    assert_warm(set.epoch(&clients, FILES), FILES);
    assert_eq!(set.cluster.sent(client, "Files").frames, pages);
}

#[test]
fn many_own_changes_trade_the_pages_for_a_write_delegation() {
    const FILES: u64 = 200;
    let mut set = DataSet::new(1, FILES, 100);
    set.cluster.run.world.delegations_max = 512;
    let client = set.cluster.writeback_client();
    set.epoch(&[client], FILES);
    let (cluster, parent) = (&mut set.cluster, set.directories[0]);
    assert!(cluster.sent(client, "Files").frames > 0);
    for number in 0..FILES / 8 {
        let create = create_op(parent, &format!("new{number}"), NewKind::File, true);
        let ino = cluster.add_inode(client, create);
        cluster.close(client, ino);
    }
    assert!(cluster.leader().namespace().writer(parent).is_some());
}

#[test]
fn pages_are_refetched_after_the_chunks_have_moved() {
    const FILES: u64 = 3000;
    let mut set = DataSet::new(1, FILES, 4096);
    set.cluster.run.world.delegations_max = 512;
    set.cluster.run.world.cache_bytes = Some(8 << 20);
    let clients = set.cluster.readers(1);
    set.epoch(&clients, FILES);
    // A restarted node has a new ID.
    for host in 0..3 {
        let run = &mut set.cluster.run;
        let pid = run.world.nodes().min_by_key(|(pid, _)| *pid).expect("a node").0;
        run.world.kill(pid, Death::Killed);
        run.start_node(host, Start::Join((0..3).map(address).collect()));
        run.run_for(25 * SECOND);
    }
    set.epoch(&clients, FILES);
    assert_warm(set.epoch(&clients, FILES), FILES);
}
