//! Cost of changing another client's files in an unpredictable order, or in a large directory.

use dfs_proto::wire::namespace::RenameMode;

use super::*;

/// Creates `count` empty files, round-robin over new directories. Returns their parents and names.
fn spread_files(
    cluster: &mut Cluster,
    creator: Pid,
    directories: u64,
    count: u64,
) -> Vec<(InodeId, String)> {
    let mkdir = |n| create_op(ROOT, &format!("d{n}"), NewKind::Directory, true);
    let parents: Vec<_> = (0..directories).map(|n| cluster.add_inode(creator, mkdir(n))).collect();
    let files: Vec<_> =
        parents.into_iter().cycle().zip((0..count).map(|n| format!("f{n}"))).collect();
    files.iter().for_each(|(parent, text)| touch(cluster, creator, *parent, text));
    cluster.run.run_for(5 * SECOND);
    files
}

fn touch(cluster: &mut Cluster, client: Pid, parent: InodeId, text: &str) {
    let ino = cluster.add_inode(client, create_op(parent, text, NewKind::File, true));
    cluster.close(client, ino);
}

/// Executes the operation after the lookups that the kernel would send.
fn change(cluster: &mut Cluster, client: Pid, op: Op) {
    for entry in op.footprint().names() {
        let parent = entry.directory;
        let lookup = Query::Lookup { parent, name: entry.name.clone().into_owned() };
        cluster.requests_for(client, &[Query::Attributes { ino: parent }, lookup].map(Call::Query));
    }
    cluster.call(client, Call::Op(op));
}

#[test]
fn scattered_changes_cost_a_few_requests_per_directory() {
    for (action, is_shuffled, creator_exits) in
        [("unlink", true, true), ("rename", false, true), ("move", true, false)]
    {
        let mut cluster = Cluster::new(72, 3);
        cluster.run.world.durability = Durability::Buffered;
        let [creator, client] = [(); 2].map(|()| cluster.writeback_client());
        let mut files = spread_files(&mut cluster, creator, 50, 1500);
        if creator_exits {
            cluster.call(creator, Call::EndSession);
        }
        if is_shuffled {
            let mut random = Random::new(1);
            files.sort_by_cached_key(|_| random.next());
        }
        let (requests, _, entries) = cluster.costs(client, |cluster| {
            let list = Query::ReadDirectory { ino: ROOT, after: Cookie(0), limit: 512 };
            cluster.call(client, Call::Query(list));
            for ((parent, text), (other, _)) in files.iter().zip(files.iter().rev()) {
                let op = match action {
                    "unlink" => Op::Unlink { parent: *parent, name: name(text) },
                    _ => Op::Rename {
                        from_parent: *parent,
                        from_name: name(text),
                        to_parent: if action == "move" { *other } else { *parent },
                        to_name: name(&format!("{text}.new")),
                        mode: RenameMode::Replace,
                    },
                };
                change(cluster, client, op);
            }
            cluster.call(client, Call::Flush);
        });
        println!("{action}: {requests} requests and {entries} log entries");
        // A running creator adds a recall for each directory.
        let (requests_max, entries_max) = if creator_exits { (150, 80) } else { (280, 160) };
        assert!(
            requests <= requests_max && entries <= entries_max,
            "{action}: {requests}, {entries}"
        );
    }
}

/// The baseline, without delegations, is one log entry per unlinked file.
#[test]
fn scattered_changes_in_shared_directories_do_not_thrash() {
    let mut cluster = Cluster::new(73, 3);
    let clients = [(); 2].map(|()| cluster.writeback_client());
    let mut files = spread_files(&mut cluster, clients[0], 10, 1000);
    let mut random = Random::new(1);
    files.sort_by_cached_key(|_| random.next());
    let (_, _, entries) = cluster.costs(clients[0], |cluster| {
        for ((parent, text), client) in files.iter().zip(clients.iter().cycle()) {
            change(cluster, *client, Op::Unlink { parent: *parent, name: name(text) });
        }
    });
    println!("{entries} log entries");
    assert!(entries <= 1200, "{entries} log entries");
}

/// Clients store files under random names, as in a compiler cache.
#[test]
fn shared_cache_is_rarely_listed_or_acquired() {
    const STORES: u64 = 400;
    let mut cluster = Cluster::new(76, 3);
    let creator = cluster.writeback_client();
    let files = spread_files(&mut cluster, creator, 16, 16 * 200);
    cluster.call(creator, Call::EndSession);
    let clients = [(); 4].map(|()| cluster.writeback_client());
    let mut random = Random::new(1);
    let mut store = |cluster: &mut Cluster, number: u64| {
        let (client, parent) = (clients[number as usize % 4], files[random.below(16) as usize].0);
        let (key, temporary) = (number.to_string(), format!("{number}.tmp"));
        let lookup = |text| Call::Query(Query::Lookup { parent, name: name(text) });
        cluster.requests_for(client, &[lookup(&key), lookup(&temporary)]);
        let ino = cluster.add_inode(client, create_op(parent, &temporary, NewKind::File, true));
        cluster.write(client, ino, 0, &content(number, 100));
        cluster.close(client, ino);
        let (from_name, to_name, mode) = (name(&temporary), name(&key), RenameMode::Replace);
        let rename =
            Op::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode };
        change(cluster, client, rename);
    };
    let sent = |cluster: &Cluster| {
        let traffic = cluster.run.world.traffic.iter();
        traffic.map(|(_, sent)| sent.bytes).sum::<u64>()
    };
    (0..100).for_each(|number| store(&mut cluster, number));
    let before = (sent(&cluster), cluster.entries());
    (100..100 + STORES).for_each(|number| store(&mut cluster, number));
    let (bytes, entries) = ((sent(&cluster) - before.0) / STORES, cluster.entries() - before.1);
    println!("{bytes} bytes per store, {entries} log entries");
    assert!(
        bytes <= 8000 && entries <= 7 * STORES / 2,
        "{bytes} bytes each, {entries} log entries"
    );
}

#[test]
fn large_directory_is_delegated_after_enough_changes() {
    let mut cluster = Cluster::new(74, 3);
    let [creator, client] = [(); 2].map(|()| cluster.writeback_client());
    let files = spread_files(&mut cluster, creator, 1, 4200);
    let parent = files[0].0;
    let unlink = |cluster: &mut Cluster, files: &[(InodeId, String)]| {
        for (_, text) in files {
            change(cluster, client, Op::Unlink { parent, name: name(text) });
        }
    };
    let is_delegated = |cluster: &Cluster| cluster.leader().namespace().writer(parent).is_some();
    unlink(&mut cluster, &files[..50]);
    assert!(
        !is_delegated(&cluster),
        "50 changes do not justify a delegation, which requires a full listing"
    );
    (0..250).for_each(|n| touch(&mut cluster, client, parent, &format!("new{n}")));
    assert!(is_delegated(&cluster));
    let (requests, ..) = cluster.costs(client, |cluster| unlink(cluster, &files[50..2050]));
    assert!(requests <= 60, "{requests} requests for 2000 files");
}

#[test]
fn directory_that_outgrows_the_cache_stays_delegated() {
    let mut cluster = Cluster::new(75, 3);
    let other = cluster.writeback_client();
    // This leaves room for about 500 names.
    cluster.run.world.cache_bytes = Some(1 << 20);
    let client = cluster.writeback_client();
    let mut files = Vec::new();
    let (requests, ..) =
        cluster.costs(client, |cluster| files = spread_files(cluster, client, 1, 1200));
    assert!(requests <= 60, "{requests} requests for 1200 files");
    let parent = files[0].0;
    let first_name = |cluster: &mut Cluster, pid| {
        let query = Query::ReadDirectory { ino: parent, after: Cookie(0), limit: 8 };
        let Reply::Query(QueryReply::Directory { entries, .. }) =
            cluster.call(pid, Call::Query(query))
        else {
            panic!("not a listing")
        };
        entries[0].name.clone()
    };
    for (_, text) in &files[..3] {
        assert_eq!(first_name(&mut cluster, client), name(text));
        change(&mut cluster, client, Op::Unlink { parent, name: name(text) });
    }
    assert!(cluster.leader().namespace().writer(parent).is_some());
    for pid in [other, client] {
        let lookup = Call::Query(Query::Lookup { parent, name: name("f2") });
        assert_eq!(cluster.run.call(pid, lookup).err(), Some(Status::NotFound));
        assert_eq!(first_name(&mut cluster, pid), name("f3"));
    }
}
