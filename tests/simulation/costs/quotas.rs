//! Cost of quota accounting, in Raft log entries, while usage is far below the limit.

use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use super::*;

/// The log entries needed for four clients to write `files` files of `pages` pages each.
fn entries(limits: Option<QuotaLimits>, files: u64, pages: u64) -> u64 {
    let mut cluster = Cluster::new(1, 3);
    let admin = cluster.client();
    let top = cluster.add_inode(admin, create_op(ROOT, "top", NewKind::Directory, false));
    cluster.call(admin, Call::Op(Op::SetQuota(SetQuota { ino: top, limits, user: None })));
    cluster.run.world.writeback = true;
    let clients = ["a", "b", "c", "d"].map(|text| (cluster.caching_client(), text));
    let before = cluster.entries();
    let writers = clients.map(|(client, text)| {
        cluster.call(client, Call::Query(Query::Attributes { ino: top }));
        (client, cluster.add_inode(client, create_op(top, text, NewKind::Directory, true)))
    });
    let page = Bytes::from(vec![7; 4096]);
    for file in 0..files {
        let open = writers.map(|(client, directory)| {
            let create = create_op(directory, &file.to_string(), NewKind::File, true);
            (client, cluster.add_inode(client, create))
        });
        for index in 0..pages {
            open.iter().for_each(|&(client, ino)| cluster.write(client, ino, index * 4096, &page));
        }
        open.iter().for_each(|&(client, ino)| cluster.close(client, ino));
    }
    writers.iter().for_each(|&(client, _)| _ = cluster.call(client, Call::Flush));
    cluster.entries() - before
}

#[test]
fn quota_adds_few_log_entries() {
    let limits = [None, Some(QuotaLimits { bytes: Some(50 << 20), files: Some(5000) })];
    let large_files = limits.map(|limits| entries(limits, 1, 2000));
    let small_files = limits.map(|limits| entries(limits, 500, 1));
    assert_eq!((large_files, small_files), ([39, 49], [95, 102]));
}
